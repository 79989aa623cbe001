//! Writes the hourly billing lines to the bucket, and answers `ebb usage` (R124).
//!
//! Each metadata shard writes one JSON object per hour: `.ebb/usage/HOUR-INCARNATION.SHARD`. The
//! incarnation is a number that differs for each successive cluster on the bucket.

use crate::base::ShardContext;
use crate::bucket::{BucketManager, fs_error};
use ebb_bucket::ListRequest;
use ebb_dataplane_protocol::UserId;
use ebb_metaplane_protocol::bill::{BILL_LINES_MAX, BillLine, BillLinesByHour, hours_since_epoch};
use ebb_metaplane_protocol::rights::JOBS_PATH;
use ebb_metaplane_protocol::shards::ShardCall;
use ebb_metaplane_protocol::{Command, FsError, FsResult, UnixNanos};
use ebb_voter::raft::clock::now;
use futures::StreamExt;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

const BILLING_KEY_PREFIX: &str = ".ebb/usage/";
/// Maximum number of bytes that are read of an S3 object with billing lines.
const BILLING_OBJECT_BYTES_MAX: u64 = 32 << 20;
/// The concurrency limit for reading usage data. It applies to the calls that ask data node cores
/// for their stored bytes, and separately to the reads of billing objects from S3.
pub(crate) const CONCURRENT_USAGE_READS_MAX: usize = 16;

/// Returns the S3 key prefix under which the usage records of one hour are stored for billing. The
/// prefixes sort in the order of the hours.
fn billing_prefix_of_hour(hour: u64) -> String {
    format!("{BILLING_KEY_PREFIX}{hour:07}")
}

/// Accumulates billing lines into one total for each pair of user and path.
#[derive(Default)]
struct BillingTotalsByUserAndPath(BTreeMap<(String, String), BillLine>);

impl BillingTotalsByUserAndPath {
    fn add(&mut self, mut line: BillLine) {
        let key = (line.user.clone(), line.path.clone());
        if let Some(sum) = self.0.get(&key) {
            line.add_usage_of(sum);
        }
        self.0.insert(key, line);
        if self.0.len() > 2 * BILL_LINES_MAX {
            self.merge_smallest_jobs();
        }
    }

    /// Merges the billing lines of the smallest jobs into one line for each user, until all lines
    /// fit into a reply.
    fn merge_smallest_jobs(&mut self) {
        let is_job = |line: &&BillLine| line.path.starts_with(&format!("/{JOBS_PATH}/"));
        let mut jobs: Vec<BillLine> = self.0.values().filter(is_job).cloned().collect();
        jobs.sort_by_key(|job| job.used.stored);
        jobs.truncate(self.0.len().saturating_sub(BILL_LINES_MAX));
        for job in &jobs {
            self.0.remove(&(job.user.clone(), job.path.clone()));
        }
        jobs.into_iter()
            .for_each(|job| self.add(BillLine { path: format!("/{JOBS_PATH}"), ..job }));
    }
}

/// Moves the billing lines from the state machine to the bucket, and sums up those of both.
pub(crate) struct Billing {
    context: Arc<ShardContext>,
    bucket_manager: Arc<BucketManager>,
}

impl Billing {
    pub(crate) fn new(context: &Arc<ShardContext>, bucket_manager: &Arc<BucketManager>) -> Self {
        Self { context: Arc::clone(context), bucket_manager: Arc::clone(bucket_manager) }
    }

    fn billing_object_key(&self, hour: u64, shard: u8) -> FsResult<String> {
        let incarnation = self.context.read_state(|r| r.map_without_pgs())?.incarnation;
        Ok(format!("{}-{incarnation}.{shard}", billing_prefix_of_hour(hour)))
    }

    /// Returns this metadata shard's billing lines up to now, grouped by hour.
    pub(crate) async fn shard_billing_lines(&self) -> FsResult<BillLinesByHour> {
        self.context
            .voter
            .read(|r| r.bill_lines_by_hour(now().max(r.latest_log_entry_time()?)))
            .await?
    }

    /// Writes this metadata shard's usage records for billing to the bucket, one object per hour.
    /// Writes only the hour `only_hour` if it is given. Otherwise writes all hours, as a shutdown
    /// needs. Does nothing if the cluster is read-only, or never had a user or a volume.
    pub(crate) async fn upload_billing_lines(&self, only_hour: Option<u64>) -> FsResult<()> {
        if self.context.config.bucket.read_only || self.context.user_table()?.version == 0 {
            return Ok(());
        }
        if !self.bucket_manager.is_bucket_owner() {
            return Err(ebb_namespace::retry_later_error("this leader doesn't own the bucket"));
        }
        for (hour, lines) in self.shard_billing_lines().await? {
            if only_hour.is_none_or(|only_hour| only_hour == hour) {
                let body = serde_json::to_vec(&lines).map_err(|e| FsError::Io(e.to_string()))?;
                self.bucket_manager
                    .replace_internal_s3_object(
                        &self.billing_object_key(hour, self.context.shard.index)?,
                        body,
                    )
                    .await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn upload_past_billing_hours(&self) -> FsResult<()> {
        // A read-only cluster can't write to the bucket, so its billing lines stay in the state
        // machine.
        while !self.context.config.bucket.read_only
            && let Some(hour) = self.context.read_state(|r| r.oldest_completed_billing_hour())?
        {
            self.upload_billing_lines(Some(hour)).await?;
            self.context.submit_server_command(Command::ForgetBillHour(hour)).await?;
        }
        Ok(())
    }

    /// Returns the total billed usage for each user and path, from the start of the hour that
    /// contains `since` until now. If `only_user` is given, returns only that user's totals.
    pub(crate) async fn sum_billing_lines(
        &self,
        since: UnixNanos,
        only_user: Option<UserId>,
    ) -> FsResult<Vec<BillLine>> {
        let (first, mut sums, mut known) =
            (hours_since_epoch(since), BillingTotalsByUserAndPath::default(), HashSet::new());
        let mut add = |lines: Vec<BillLine>| {
            let is_asked = |line: &BillLine| only_user.is_none_or(|user| user == line.owner);
            lines.into_iter().filter(is_asked).for_each(|line| sums.add(line));
        };
        // Read the usage records from the metadata shards first, and from the bucket second. A
        // shard may move an hour's records to the bucket in between, and the opposite order would
        // miss them.
        //
        // In this order the same records may be seen twice. So remember the S3 key of each hour
        // that a shard returns, and skip that key in the bucket.
        for shard in 0..self.context.shard.shard_count {
            let hours = match shard == self.context.shard.index {
                true => self.shard_billing_lines().await?,
                false => {
                    self.context.call_shard_leader(shard, ShardCall::Hours).await?.into_hours()?
                }
            };
            for (hour, lines) in hours.into_iter().filter(|(hour, _)| *hour >= first) {
                known.insert(self.billing_object_key(hour, shard)?);
                add(lines);
            }
        }
        let start_after = Some(billing_prefix_of_hour(first));
        let mut request = ListRequest {
            prefix: BILLING_KEY_PREFIX.into(),
            start_after,
            ..ListRequest::default()
        };
        loop {
            let page = self.bucket_manager.first_bucket.list(&request).await;
            let page = page.map_err(fs_error)?;
            let keys = page.objects.into_iter().map(|object| object.key);
            let reads: Vec<_> = keys
                .filter(|key| !known.contains(key))
                .map(|key| self.read_billing_lines(key))
                .collect();
            let mut reads =
                futures::stream::iter(reads).buffer_unordered(CONCURRENT_USAGE_READS_MAX);
            while let Some(lines) = reads.next().await {
                add(lines?);
            }
            let Some(next) = page.next_continuation_token else { break };
            request.continuation_token = Some(next);
        }
        sums.merge_smallest_jobs();
        Ok(sums.0.into_values().collect())
    }

    async fn read_billing_lines(&self, key: String) -> FsResult<Vec<BillLine>> {
        let found = self
            .bucket_manager
            .first_bucket
            .read_internal_s3_object(&key, BILLING_OBJECT_BYTES_MAX)
            .await;
        let Some((bytes, _)) = found.map_err(fs_error)? else {
            return Ok(Vec::new());
        };
        serde_json::from_slice(&bytes).map_err(|e| {
            FsError::Io(format!(
                "{key} in the bucket is unreadable ({e}): restore it, or rename it"
            ))
        })
    }
}
