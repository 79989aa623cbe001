//! What one metadata shard keeps in memory for each bucket, and which bucket a key belongs to
//! (PROTOCOL R238, R243). Each bucket has its own queue of requests, table of ranges and loops, so
//! that a bucket which doesn't answer holds up no other.

use super::BucketManager;
use super::attr_fetch_queue::AttrFetchQueue;
use super::fair_queue::S3RequestFairQueue;
use super::ranges::RangeTable;
use crate::config::MetaConfig;
use ebb_bucket::{Bucket, BucketConfig, S3Capabilities};
use ebb_dataplane_protocol::{BucketId, FILE_BYTES_MAX, InodeId, STRIPE_BYTES};
use ebb_metaplane_protocol::buckets::AddedBucket;
use ebb_metaplane_protocol::{FsError, FsResult};
use ebb_namespace::{BucketRecord, StateReader};
use ebb_rpc::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, Semaphore};

/// Maximum number of write-through flushes to one bucket, with those whose callers have given up.
const WRITE_THROUGH_FLUSHES_MAX: usize = 8_192;
/// The multipart uploads to one added bucket together copy from at most this many stripes. The
/// leader keeps checksums for each, and the bucket's server may have made their number up (R259).
const COPIED_STRIPES_MAX: usize = (FILE_BYTES_MAX / STRIPE_BYTES) as usize;
/// How often work that holds a shared resource looks whether its bucket must give way.
const GIVE_WAY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for which a flush waits to hear whether a bucket's versioning is suspended.
const VERSIONING_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether this cluster may write to an added bucket, as this leader has last seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum AddedBucketOwnership {
    #[default]
    Unknown,
    /// The bucket's owner object named this cluster, in this Raft term.
    Owned(u64),
    /// Another cluster has the bucket. The text says which.
    Lost(String),
}

/// The progress of an added bucket's removal, as far as it is only in the leader's memory.
#[derive(Debug)]
pub(crate) struct RemovalProgress {
    /// When `ebb bucket remove` last called, or this leader began to wait for that.
    pub(crate) last_call_at: ebb_rpc::awake::Instant,
    /// Whether clients have sent their queued changes since the removal began.
    pub(crate) has_queued_changes: bool,
}

/// A bucket's client, with all that the leader knows and schedules for that bucket.
pub(crate) struct OpenBucket {
    pub(crate) client: Bucket,
    /// Sends the HEADs and LISTs of `request_queue`, so that no upload or delete waits for them.
    pub(super) client_for_lookups: Bucket,
    /// The entry from which the client was made. `None`: the first bucket, or a removed one.
    entry: Option<AddedBucket>,
    /// The conditional requests and other features that the store supports. Set when the bucket is
    /// probed.
    pub(crate) capabilities: OnceLock<S3Capabilities>,
    /// Why the first check of an added view has found no such past. Counts while `capabilities`
    /// is unset.
    pub(crate) why_no_view: OnceLock<String>,
    pub(super) request_queue: Arc<S3RequestFairQueue>,
    pub(crate) attr_fetches: AttrFetchQueue,
    pub(super) ranges: Mutex<RangeTable>,
    /// Wakes the loop that compares pages of this bucket.
    pub(super) page_due: Notify,
    /// Wakes this bucket's flush loop.
    pub(crate) flush_due: Notify,
    /// Wakes this bucket's loop of deletes and lookups.
    pub(crate) key_ops_due: Notify,
    /// Whether pending deletes must run at once, because a caller waits for them. Otherwise the
    /// loop may delay them.
    pub(crate) are_deletes_urgent: AtomicBool,
    /// The number of objects that this server has deleted in the bucket.
    pub(crate) deleted_count: AtomicU64,
    /// While this is set, each dirty inode of the bucket is flushed, whatever its age.
    pub(crate) is_draining: AtomicBool,
    /// Set when a shutdown has given this added bucket back.
    pub(super) is_released: AtomicBool,
    pub(crate) removal: tokio::sync::Mutex<RemovalProgress>,
    pub(crate) ownership: Mutex<AddedBucketOwnership>,
    /// Held while an added bucket's owner object is read and then written.
    pub(super) owner_object_lock: tokio::sync::Mutex<()>,
    /// A key of the first bucket that this bucket's directory hides (R239).
    pub(crate) hidden_key: Mutex<Option<String>>,
    /// One permit for each stripe of the old objects from which running multipart uploads copy.
    pub(crate) copied_stripe_permits: Semaphore,
    pub(crate) write_through_permits: Arc<Semaphore>,
    pub(crate) link_lists: super::link_list::LinkLists,
}

impl std::ops::Deref for OpenBucket {
    type Target = Bucket;

    fn deref(&self) -> &Bucket {
        &self.client
    }
}

impl OpenBucket {
    pub(super) fn new(
        client: Bucket,
        entry: Option<AddedBucket>,
        request_queue: Arc<S3RequestFairQueue>,
        config: &MetaConfig,
    ) -> Self {
        let age_max = Duration::from_millis(config.timings.outside_ms);
        let last_call_at = ebb_rpc::awake::Instant::now();
        Self {
            client_for_lookups: client
                .with_separate_limit(super::fair_queue::PERMITS_PER_CONCURRENCY),
            client,
            entry,
            capabilities: OnceLock::new(),
            why_no_view: OnceLock::new(),
            request_queue,
            attr_fetches: AttrFetchQueue::new(),
            ranges: Mutex::new(RangeTable::new(
                age_max,
                config.outside_lists_per_s,
                Instant::now(),
            )),
            page_due: Notify::new(),
            flush_due: Notify::new(),
            key_ops_due: Notify::new(),
            are_deletes_urgent: AtomicBool::new(false),
            deleted_count: AtomicU64::new(0),
            is_draining: AtomicBool::new(false),
            is_released: AtomicBool::new(false),
            removal: RemovalProgress { last_call_at, has_queued_changes: false }.into(),
            ownership: Mutex::default(),
            owner_object_lock: Default::default(),
            hidden_key: Mutex::default(),
            copied_stripe_permits: Semaphore::new(COPIED_STRIPES_MAX),
            write_through_permits: Arc::new(Semaphore::new(WRITE_THROUGH_FLUSHES_MAX)),
            link_lists: Default::default(),
        }
    }

    /// Returns which conditional requests the store honours. Until the bucket has been probed,
    /// reports none, which is the safe assumption.
    pub(crate) fn probed_capabilities(&self) -> S3Capabilities {
        self.capabilities.get().copied().unwrap_or_default()
    }

    /// Whether this is an added bucket that another cluster has taken.
    pub(crate) fn is_lost(&self) -> bool {
        matches!(*self.ownership.lock(), AddedBucketOwnership::Lost(_))
    }

    /// Warnings about the features and rights that the store or the credentials lack. There are
    /// none until the probe has ended.
    pub(crate) fn capability_warnings(&self) -> Vec<String> {
        let found = self.capabilities.get().filter(|_| !self.config().read_only);
        let warnings = found.map(|f| super::missing_s3_capability_warnings(f, self.config()));
        warnings.into_iter().flatten().map(|warning| warning.text).collect()
    }

    /// The last error, if the bucket's last requests have failed.
    pub(crate) fn present_error(&self) -> Option<(String, u64)> {
        self.breaker().last_error_with_age_ms().filter(|_| self.breaker().is_failing())
    }
}

/// Whether a configuration has an access key, or an endpoint with a password or a signature.
pub(crate) fn has_secret(config: &BucketConfig) -> bool {
    config.credentials.is_some() || config.endpoint.iter().any(|url| url.contains(['@', '?']))
}

/// Parses the configuration of an added bucket.
pub(crate) fn parse_bucket_config(json: &str) -> FsResult<BucketConfig> {
    let config: BucketConfig = serde_json::from_str(json)
        .map_err(|e| FsError::Invalid(format!("the bucket's configuration is unreadable: {e}")))?;
    config.validate().map(|()| config).map_err(FsError::Invalid)
}

impl BucketManager {
    /// Returns the bucket of a key or a key prefix. Must not be called during a read of the state.
    pub(crate) fn bucket_of(&self, key: &str) -> Arc<OpenBucket> {
        self.bucket_by_id(BucketId::of_key(key))
    }

    /// Returns the bucket that has an inode's own object.
    pub(crate) fn bucket_of_object(&self, inode: InodeId) -> Arc<OpenBucket> {
        let id = self.read_state(|r| r.bucket_of_own_object(inode));
        self.bucket_by_id(id.unwrap_or(BucketId::FIRST))
    }

    /// Returns the bucket of a directory's entries.
    pub(crate) fn bucket_of_entries(&self, dir: InodeId) -> Arc<OpenBucket> {
        self.bucket_by_id(self.read_state(|r| r.bucket_of_inode(dir)).unwrap_or(BucketId::FIRST))
    }

    /// Returns a bucket of this metadata shard. If it was removed, each request to it fails.
    pub(crate) fn bucket_by_id(&self, id: BucketId) -> Arc<OpenBucket> {
        if id == BucketId::FIRST {
            return Arc::clone(&self.first_bucket);
        }
        self.open_added_bucket(id, self.read_state(|r| r.bucket_record(id)).ok().flatten())
    }

    /// Like [`Self::bucket_by_id`], during a read of the state.
    pub(crate) fn bucket_in_state(&self, r: StateReader<'_>, id: BucketId) -> Arc<OpenBucket> {
        if id == BucketId::FIRST {
            return Arc::clone(&self.first_bucket);
        }
        self.open_added_bucket(id, r.bucket_record(id).ok().flatten())
    }

    /// Returns the configuration with which this cluster uses an added bucket. A read-only cluster
    /// only reads it, and a view shows it at the view's time, too (R237).
    pub(crate) fn config_of_added_bucket(&self, entry: &AddedBucket) -> FsResult<BucketConfig> {
        let (config, first) = (parse_bucket_config(&entry.config_json)?, &self.config.bucket);
        let read_only = config.read_only || first.read_only;
        Ok(BucketConfig { read_only, at_unix_ms: config.at_unix_ms.or(first.at_unix_ms), ..config })
    }

    fn open_added_bucket(&self, id: BucketId, record: Option<BucketRecord>) -> Arc<OpenBucket> {
        let Some(record) = record else {
            let config = self.config.bucket.clone();
            let client = self.first_bucket.refuse_other(id, config, "its bucket was removed");
            return self.new_open_bucket(client, None);
        };
        let mut all = self.added_buckets.lock();
        if let Some(open) = all.get(&id).filter(|open| open.entry.as_ref() == Some(&record.entry)) {
            return Arc::clone(open);
        }
        let first = &self.first_bucket;
        let client = match self.config_of_added_bucket(&record.entry) {
            Ok(config) if record.entry.is_unverified => {
                first.refuse_other(id, config, &record.why_closed().unwrap_or_default())
            }
            // Not each store has views.
            Ok(config) => match config.validate() {
                Ok(()) => first.open_other(id, config),
                Err(why) => first.refuse_other(id, config, &why),
            },
            Err(e) => first.refuse_other(id, self.config.bucket.clone(), &e.to_string()),
        };
        let open = self.new_open_bucket(client, Some(record.entry));
        all.insert(id, Arc::clone(&open));
        open
    }

    pub(crate) fn new_open_bucket(
        &self,
        client: Bucket,
        entry: Option<AddedBucket>,
    ) -> Arc<OpenBucket> {
        let connections_max = self.config.client_connections_max();
        let queue = S3RequestFairQueue::new(client.config().concurrency, connections_max);
        Arc::new(OpenBucket::new(client, entry, queue, &self.config))
    }

    /// The first bucket, and the added ones that this process has used.
    pub(crate) fn open_buckets(&self) -> Vec<Arc<OpenBucket>> {
        let added = self.added_buckets.lock();
        [&self.first_bucket].into_iter().chain(added.values()).cloned().collect()
    }

    /// Returns the directories of the buckets at or below `root` whose versioning is suspended. A
    /// flush names no clean cut for these (R237). Asks only the buckets that have shown versions.
    pub(crate) async fn dirs_with_suspended_versioning(&self, root: InodeId) -> Vec<String> {
        let mut buckets = match root {
            InodeId::ROOT => self.open_buckets(),
            _ => vec![self.bucket_of_entries(root)],
        };
        buckets.retain(|b| !b.config().read_only && b.server_time_ms_if_versioned().is_some());
        let mut questions = Vec::new();
        for bucket in &buckets {
            questions.push(tokio::time::timeout(VERSIONING_TIMEOUT, bucket.keeps_versions()));
        }
        let answers = futures::future::join_all(questions).await;
        let mut dirs = Vec::new();
        for (bucket, answer) in buckets.iter().zip(answers) {
            if matches!(answer, Ok(Ok(false))) {
                dirs.push(bucket.entry.as_ref().map(|e| e.directory.clone()).unwrap_or_default());
            }
        }
        dirs
    }

    /// Frees the memory of the added buckets that aren't among `records`.
    pub(crate) fn close_removed_buckets(&self, records: &[BucketRecord]) {
        let mut added = self.added_buckets.lock();
        added.retain(|id, _| records.iter().any(|record| record.entry.id == *id));
    }

    /// Whether this leader may change objects of `bucket`. For an added bucket, the cluster must
    /// own both that one and the first (R240).
    pub(crate) fn owns(&self, bucket: &OpenBucket) -> bool {
        let owned = self.voter.leading_term().map(AddedBucketOwnership::Owned);
        self.is_bucket_owner()
            && (bucket.id() == BucketId::FIRST || Some(&*bucket.ownership.lock()) == owned.as_ref())
    }

    /// Whether this leader may upload files to `bucket`. It must own the bucket, and must have
    /// recorded in the Raft log which S3 requests of the previous leader have an unknown outcome.
    pub(crate) fn can_upload_to(&self, bucket: &OpenBucket) -> bool {
        let settled = self.raft_term_of_s3_request_recovery.load(Ordering::Acquire);
        self.owns(bucket) && self.voter.leading_term() == Some(settled)
    }

    /// Whether the bucket's circuit breaker is open, and the cluster has another bucket that needs
    /// the data nodes, too. The bucket then gets no uploads (R243).
    pub(crate) fn must_give_way(&self, bucket: &OpenBucket) -> bool {
        self.has_added_buckets.load(Ordering::Relaxed) && !bucket.breaker().is_closed()
    }

    /// Runs `work`, which holds something that all buckets share. Drops it, and fails, when
    /// `bucket` must give way.
    pub(crate) async fn run_unless_giving_way<T>(
        &self,
        bucket: &OpenBucket,
        work: impl Future<Output = T>,
    ) -> Result<T, String> {
        let gives_way = async {
            while !self.must_give_way(bucket) {
                tokio::time::sleep(GIVE_WAY_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = gives_way => Err(format!("{} doesn't answer", bucket.config().url())),
            result = work => Ok(result),
        }
    }

    /// Returns why no upload to `bucket` may begin now.
    pub(crate) fn why_no_uploads_to(&self, bucket: &OpenBucket) -> Option<String> {
        if self.must_give_way(bucket) {
            return bucket.breaker().last_error_with_age_ms().map(|(error, _)| error);
        }
        if self.can_upload_to(bucket) {
            return None;
        }
        Some(match &*bucket.ownership.lock() {
            AddedBucketOwnership::Lost(why) => why.clone(),
            _ => "the cluster doesn't own the bucket now".into(),
        })
    }
}
