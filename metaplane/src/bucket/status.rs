//! Reports the state of each bucket, for `ebb bucket list` and the status.

use super::BucketManager;
use super::open::{AddedBucketOwnership, OpenBucket, parse_bucket_config};
use ebb_bucket::BucketConfig;
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::buckets::{BucketPhase, BucketState, BucketStatus};
use ebb_namespace::BucketRecord;

impl BucketManager {
    /// The status of this shard's added buckets, without counts of dirty inodes.
    pub(crate) fn added_bucket_statuses(&self) -> FsResult<Vec<BucketStatus>> {
        let records = self.read_state(|r| r.bucket_records())?;
        let status = |record: &BucketRecord| {
            self.bucket_status(&self.bucket_by_id(record.entry.id), Some(record))
        };
        Ok(records.iter().map(status).collect())
    }

    /// Each bucket's directory, and the encryption that its new objects ask for, or "".
    pub(crate) fn sse_by_bucket_dir(&self) -> FsResult<Vec<(String, String)>> {
        let mut all = vec![(String::new(), self.config.bucket.sse.clone().unwrap_or_default())];
        for entry in &self.user_table()?.buckets {
            let sse = parse_bucket_config(&entry.config_json).ok().and_then(|config| config.sse);
            all.push((entry.directory.clone(), sse.unwrap_or_default()));
        }
        Ok(all)
    }

    /// `record` is `None` for the first bucket.
    pub(crate) fn bucket_status(
        &self,
        bucket: &OpenBucket,
        record: Option<&BucketRecord>,
    ) -> BucketStatus {
        let config = bucket.config();
        let (ownership, phase) =
            (bucket.ownership.lock().clone(), record.map(|record| record.phase));
        let no_view = bucket.why_no_view.get().filter(|_| bucket.capabilities.get().is_none());
        let closed = record.and_then(BucketRecord::why_closed).or(no_view.cloned());
        let has_started = match config.read_only {
            true => bucket.capabilities.get().is_some(),
            false => self.owns(bucket),
        };
        let (state, error) = match (phase, closed, ownership, bucket.present_error()) {
            (Some(BucketPhase::Adding), why, ..) => (BucketState::Adding, why),
            (Some(phase), why, ..) if phase != BucketPhase::Serving => (BucketState::Removing, why),
            (_, Some(why), ..) | (_, _, AddedBucketOwnership::Lost(why), _) => {
                (BucketState::Closed, Some(why))
            }
            _ if record.is_none() && self.ownership.is_lost() => {
                (BucketState::Closed, Some(crate::bucket::owner::BUCKET_LOST_MESSAGE.into()))
            }
            (.., Some((why, _))) => (BucketState::Failing, Some(why)),
            _ if !has_started => (BucketState::Starting, None),
            _ => (BucketState::Ready, None),
        };
        let mut warnings = bucket.capability_warnings();
        let hidden = bucket.hidden_key.lock().clone();
        warnings.extend(hidden.map(|key| format!("it hides the first bucket's key '{key}'")));
        let without_secret = BucketConfig { credentials: None, ..config.clone() };
        BucketStatus {
            id: record.map(|record| record.entry.id),
            directory: record.map(|record| record.entry.directory.clone()).unwrap_or_default(),
            url: config.url(),
            config_json: serde_json::to_string(&without_secret).unwrap_or_default(),
            read_only: config.read_only,
            versioned_time_ms: bucket.server_time_ms_if_versioned().filter(|_| !config.read_only),
            state,
            error,
            warnings,
            ..BucketStatus::default()
        }
    }
}
