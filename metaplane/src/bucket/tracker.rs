//! The leader's memory of when keys, files and directories were last compared with the bucket, and
//! of the scans that are running. `outside.rs` decides from it whether a check is due.

use super::seen::{RevalidatedS3KeyRanges, lexicographic_successor_key};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::UnixNanos;
use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Maximum number of entries in each of the per-inode maps in `S3RevalidationState`, which remember
/// recent checks against S3. A full map is cleared. That only costs some more reads of the state
/// machine, or requests to S3.
pub(super) const REVALIDATION_CACHE_INODES_MAX: usize = 100_000;

/// Records when keys, files and directories were last compared with the bucket.
#[derive(Debug, Default)]
pub(crate) struct S3RevalidationTracker(Mutex<S3RevalidationState>);

#[derive(Debug, Default)]
pub(super) struct S3RevalidationState {
    pub(super) revalidated_key_ranges: RevalidatedS3KeyRanges,
    /// When each inode was last checked against S3. `revalidated_key_ranges` knows this too, but by
    /// S3 key. This cache saves looking up the inode's key.
    pub(super) inode_revalidated_at: HashMap<InodeId, Instant>,
    /// The start time and duration of each large directory's last listing from S3. A directory is
    /// large if its subtree has more than 1,000 keys, so that one recursive LIST can't check it. It
    /// then gets a listing of only its direct entries.
    pub(super) last_listing_timing_by_dir: HashMap<InodeId, (Instant, Duration)>,
    /// For each file, the Last-Modified time that a HEAD has already seen on its S3 object. This is
    /// needed if S3's clock is ahead of the leader's. Without it, an old write would seem newer
    /// than the last check, and be taken for a new change again and again.
    seen_last_modified_by_inode: HashMap<InodeId, UnixNanos>,
    /// The start keys of the background LISTs that are currently looking for changes by other S3
    /// writers.
    pub(super) running_bucket_scan_start_keys: HashSet<String>,
}

impl S3RevalidationTracker {
    pub(super) fn lock_state(&self) -> MutexGuard<'_, S3RevalidationState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the inode's metadata was compared with the bucket less than `limit` ago.
    pub(super) fn is_revalidated_within(&self, inode: InodeId, limit: Duration) -> bool {
        self.lock_state().inode_revalidated_at.get(&inode).is_some_and(|at| at.elapsed() < limit)
    }

    pub(super) fn record_inode_revalidated(&self, inode: InodeId, at: Instant) {
        let inodes = &mut self.lock_state().inode_revalidated_at;
        if inodes.len() >= REVALIDATION_CACHE_INODES_MAX {
            inodes.clear();
        }
        inodes.insert(inode, at);
    }

    pub(super) fn touch_range_and_get_revalidated_at(
        &self,
        from: &str,
        end: Option<&str>,
    ) -> Option<Instant> {
        self.lock_state().revalidated_key_ranges.touch_range_and_get_revalidated_at(
            from,
            end,
            Instant::now(),
        )
    }

    /// Hides an S3 object's Last-Modified time `last_modified` if a HEAD has already seen this time
    /// for the inode. Returns `i64::MIN`, the oldest possible time, in that case, so that the same
    /// write doesn't look like a new change. Otherwise returns `last_modified`.
    pub(super) fn last_modified_unless_seen(
        &self,
        inode: InodeId,
        last_modified: UnixNanos,
    ) -> UnixNanos {
        let known =
            self.lock_state().seen_last_modified_by_inode.get(&inode) == Some(&last_modified);
        if known { UnixNanos(i64::MIN) } else { last_modified }
    }

    /// Records that a HEAD has seen the Last-Modified time `last_modified` on the inode's S3
    /// object. Later listings that show the same time then don't count as a change by another
    /// writer.
    pub(super) fn record_seen_last_modified(&self, inode: InodeId, last_modified: UnixNanos) {
        let written = &mut self.lock_state().seen_last_modified_by_inode;
        if written.len() >= REVALIDATION_CACHE_INODES_MAX {
            written.clear();
        }
        written.insert(inode, last_modified);
    }

    /// Records that the known metadata for one S3 key was checked against the bucket, by a request
    /// that was sent at `at`.
    pub(super) fn record_key_revalidated(&self, s3_key: &str, at: Instant) {
        self.lock_state().revalidated_key_ranges.record_range_revalidated(
            s3_key,
            Some(lexicographic_successor_key(s3_key)),
            at,
        );
    }
}
