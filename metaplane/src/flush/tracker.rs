//! What one process remembers about flushes: those that run, and those that have failed.

use super::failures::{FailureCause, FailureTable};
use super::lanes::UploadSizeClass;
use super::order::OrderTracker;
use super::pace::UploadThrottle;
use super::removals::RemovalTracker;
use super::round::VolumeOrTopLevelDir;
use super::uploads::RunningMultipartUploads;
use ebb_dataplane_protocol::share::is_user_within_table_fair_share;
use ebb_dataplane_protocol::{BucketId, InodeId};
use ebb_namespace::UnflushedInodeChange;
use ebb_rpc::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::MutexGuard;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Maximum number of requested flushes that read a point-in-time view. While a view is open, the
/// state's file can't use its freed pages again.
const TREE_VIEWS_MAX: usize = 4;
/// How long a file's flush may keep failing before its PUTs get signatures with S3's full lifetime.
/// By default a PUT's signature expires within seconds, so that S3 can't execute a lost request
/// much later. But that early expiry may be the cause of the failures.
const SHORT_LIVED_SIGNATURE_FALLBACK_DELAY: Duration = Duration::from_secs(60);

/// The record of one inode whose flush is running.
#[derive(Debug)]
pub(super) struct ActiveInodeFlush {
    pub(super) started_at: Instant,
    pub(super) size_class: UploadSizeClass,
    /// Each bucket has its own limits on large uploads (R243).
    pub(super) bucket: BucketId,
    /// The volume or top-level directory that contains the inode. The number of concurrent large
    /// uploads is limited, and each of these subtrees gets a fair share of that limit. `None` if
    /// the upload is expected to be small, and so doesn't count.
    pub(super) volume_or_top_level_dir: Option<VolumeOrTopLevelDir>,
    /// Whether the upload has needed a placement group that has no data node.
    pub(super) lacks_data_node: bool,
}

/// The flush state of this process: the inodes that are being flushed, and the flushes and deletes
/// that have failed.
#[derive(Debug)]
pub(crate) struct FlushTracker {
    active_by_inode: Mutex<HashMap<InodeId, ActiveInodeFlush>>,
    /// The last observed progress of flushes, and when it was seen to rise. Progress is the sum of
    /// the counters `flushed_inodes` and `upload_progress_count`. If the sum stops rising, `ebb
    /// status` warns of stalled flushes.
    pub(super) last_progress_count_and_time: Mutex<(u64, Instant)>,
    pub(super) upload_throttle: Mutex<UploadThrottle>,
    pub(super) order: Mutex<OrderTracker>,
    pub(super) removals: Mutex<RemovalTracker>,
    pub(crate) flush_failures: FailureTable<InodeId>,
    /// For each inode whose flush has failed, the unflushed change that the flush was trying to
    /// write to S3.
    pub(super) failed_change_by_inode: Mutex<HashMap<InodeId, UnflushedInodeChange>>,
    pub(super) share_states: Mutex<super::stuck::ShareStates>,
    /// The failed deletes, and the S3 requests whose outcome is unknown, by S3 key.
    pub(crate) failures_by_s3_key: FailureTable<String>,
    pub(super) multipart_uploads: RunningMultipartUploads,
    /// Limits the memory, one permit per byte, for the upload parts that the leader downloads and
    /// uploads itself because the S3 server can't copy parts.
    pub(super) leader_part_copy_memory_permits: Semaphore,
    /// The most recent conflicts with other writers of the bucket, the newest first.
    pub(super) recent_s3_write_conflicts: Mutex<VecDeque<super::overdue::RecentConflict>>,
    /// The size of the largest PUT that gets a short-lived signature. It falls if the nodes' last
    /// uploads were so slow that the signature might expire during a PUT (`group.rs`).
    pub(super) short_lived_put_bytes_max: AtomicU64,
    /// Limits the temporary objects from which parts of very large files are copied.
    pub(super) temporary_object_permits: Semaphore,
    /// Limits the point-in-time views from which requested flushes read their trees.
    pub(crate) tree_view_permits: Semaphore,
    /// While this is set, every dirty inode is flushed, whatever its age.
    pub(crate) is_flushing_everything: AtomicBool,
    /// When a controller last asked for uploads without a delay (R292).
    pub(super) delay_suspended_at: Mutex<Option<Instant>>,
}

impl FlushTracker {
    pub(crate) fn new() -> Self {
        Self {
            active_by_inode: Mutex::default(),
            last_progress_count_and_time: Mutex::new((0, Instant::now())),
            upload_throttle: Mutex::default(),
            order: Mutex::default(),
            removals: Mutex::default(),
            flush_failures: FailureTable::default(),
            failed_change_by_inode: Mutex::default(),
            share_states: Mutex::default(),
            failures_by_s3_key: FailureTable::default(),
            multipart_uploads: RunningMultipartUploads::default(),
            leader_part_copy_memory_permits: Semaphore::new(
                super::parts::LEADER_PART_COPY_MEMORY_BYTES_MAX,
            ),
            recent_s3_write_conflicts: Mutex::default(),
            short_lived_put_bytes_max: AtomicU64::new(u64::MAX),
            temporary_object_permits: Semaphore::new(super::parts::TEMPORARY_OBJECTS_MAX),
            tree_view_permits: Semaphore::new(TREE_VIEWS_MAX),
            is_flushing_everything: AtomicBool::new(false),
            delay_suspended_at: Mutex::default(),
        }
    }

    /// Resets the in-memory flush state when this process becomes the Raft leader. Forgets the
    /// failures recorded in earlier terms, and any request to flush all dirty inodes. Flushes that
    /// still run end by themselves.
    pub(crate) fn reset_for_new_leadership(&self) {
        self.flush_failures.retain(|_| false);
        self.failures_by_s3_key.retain(|_| false);
        *self.share_states.lock() = Default::default();
        self.is_flushing_everything.store(false, Ordering::Release);
    }

    /// Whether any flush is running. A flush counts as running until its result has been added to
    /// the event counters, such as `flushed_inodes`.
    pub(crate) fn has_active_flushes(&self) -> bool {
        !self.lock_active_flushes().is_empty()
    }

    pub(super) fn lock_active_flushes(&self) -> MutexGuard<'_, HashMap<InodeId, ActiveInodeFlush>> {
        self.active_by_inode.lock()
    }

    /// Marks inodes as being flushed, and returns a guard that removes the marks. Skips inodes that
    /// are already being flushed.
    ///
    /// With `limit_for_nodes`, also applies each size class's limit on concurrent uploads, for that
    /// number of data nodes. An inode is skipped if its class has no free slot. The last quarter of
    /// the slots is reserved for volumes and top-level directories that use less than a quarter
    /// (R122).
    pub(super) fn mark_inodes_flushing(
        &self,
        inodes: Vec<(InodeId, ActiveInodeFlush)>,
        limit_for_nodes: Option<usize>,
    ) -> FlushingInodesGuard<'_> {
        let mut active = self.lock_active_flushes();
        let mut in_lane: HashMap<(UploadSizeClass, BucketId), usize> = HashMap::new();
        let mut of_tree: HashMap<(UploadSizeClass, Option<VolumeOrTopLevelDir>), usize> =
            HashMap::new();
        for flush in active.values().filter(|flush| flush.size_class != UploadSizeClass::Small) {
            *in_lane.entry((flush.size_class, flush.bucket)).or_default() += 1;
            *of_tree.entry((flush.size_class, flush.volume_or_top_level_dir)).or_default() += 1;
        }
        let mut claimed = Vec::new();
        for (inode, flush) in inodes {
            let (uploads_max, all) = (
                flush.size_class.concurrent_uploads_max(limit_for_nodes.unwrap_or(0)),
                in_lane.entry((flush.size_class, flush.bucket)).or_default(),
            );
            let own = of_tree.entry((flush.size_class, flush.volume_or_top_level_dir)).or_default();
            let fits =
                *all < uploads_max && is_user_within_table_fair_share(uploads_max, *all, *own);
            if !active.contains_key(&inode) && (fits || limit_for_nodes.is_none()) {
                (*all, *own) = (*all + 1, *own + 1);
                active.insert(inode, flush);
                claimed.push(inode);
            }
        }
        FlushingInodesGuard(self, claimed)
    }

    fn unmark_inodes_flushing(&self, inodes: &[InodeId]) {
        let mut active = self.lock_active_flushes();
        for id in inodes {
            active.remove(id);
        }
    }
    pub(crate) fn is_inode_being_flushed(&self, inode: InodeId) -> bool {
        self.lock_active_flushes().contains_key(&inode)
    }
    pub(super) fn is_inode_in_backoff(&self, inode: InodeId) -> bool {
        self.flush_failures.is_in_backoff(&inode, std::time::Instant::now())
    }

    /// Whether an inode's next PUT may use a signature that expires within seconds. Returns `false`
    /// if the last PUT failed with an expired signature, or if the inode's flushes have been
    /// failing for a minute.
    pub(super) fn can_use_short_lived_signature(&self, inode: InodeId) -> bool {
        let failure = self.flush_failures.get(&inode);
        failure.is_none_or(|f| {
            f.first_failed_at.elapsed() < SHORT_LIVED_SIGNATURE_FALLBACK_DELAY
                && f.cause != FailureCause::SignatureExpired
        })
    }

    /// Makes all failed uploads and deletes due for a retry at once, because a user asks for that.
    pub(crate) fn retry_all_failures_now(&self) {
        self.flush_failures.end_backoff_where(|_| true);
        self.failures_by_s3_key.end_backoff_where(|_| true);
    }
}

/// A guard for inodes that are marked as being flushed. Dropping the guard removes the marks,
/// however the flush ends.
pub(super) struct FlushingInodesGuard<'a>(pub(super) &'a FlushTracker, pub(super) Vec<InodeId>);
impl Drop for FlushingInodesGuard<'_> {
    fn drop(&mut self) {
        self.0.unmark_inodes_flushing(&self.1);
    }
}
