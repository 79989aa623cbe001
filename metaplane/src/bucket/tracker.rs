//! What the leader remembers about its comparisons with the buckets: small caches by inode
//! that save reads of the state machine. Each bucket's table of key ranges is in `open.rs`.

use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::UnixNanos;
use ebb_rpc::Mutex;
use std::collections::HashMap;
use std::time::Instant;
use tokio::sync::Notify;

/// Maximum number of entries in each [`InodeMemo`]. A full one is cleared. That only costs some
/// more reads of the state machine, or requests to S3.
const REVALIDATION_CACHE_INODES_MAX: usize = 100_000;

/// A value for each of some inodes, which may be forgotten at any time.
#[derive(Debug)]
pub(super) struct InodeMemo<T>(Mutex<HashMap<InodeId, T>>);

impl<T: Copy> InodeMemo<T> {
    fn new() -> Self {
        Self(Mutex::default())
    }

    pub(super) fn get(&self, inode: InodeId) -> Option<T> {
        self.0.lock().get(&inode).copied()
    }

    pub(super) fn insert(&self, inode: InodeId, value: T) {
        let mut values = self.0.lock();
        if values.len() >= REVALIDATION_CACHE_INODES_MAX {
            values.clear();
        }
        values.insert(inode, value);
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}

#[derive(Debug)]
pub(super) struct S3RevalidationTracker {
    /// Wakes the calls that wait for a page.
    pub(super) page_finished: Notify,
    /// Until when a file, or the names of a directory, may be used without asking `ranges`.
    pub(super) fresh_until: InodeMemo<Instant>,
    /// The directories that were found to have more entries than a page.
    pub(super) large_dirs: InodeMemo<()>,
    /// For each file, the Last-Modified time that a HEAD has already seen on its S3 object. This is
    /// needed if S3's clock is ahead of the leader's. Without it, an old write would seem newer
    /// than the last check, and be taken for a new change again and again.
    pub(super) seen_last_modified: InodeMemo<UnixNanos>,
}

impl S3RevalidationTracker {
    pub(super) fn new() -> Self {
        Self {
            page_finished: Notify::new(),
            fresh_until: InodeMemo::new(),
            large_dirs: InodeMemo::new(),
            seen_last_modified: InodeMemo::new(),
        }
    }

    pub(super) fn is_fresh(&self, inode: InodeId) -> bool {
        self.fresh_until.get(inode).is_some_and(|until| Instant::now() < until)
    }

    /// Hides an S3 object's Last-Modified time `last_modified` if a HEAD has already seen this time
    /// for the inode. Returns `i64::MIN`, the oldest possible time, in that case, so that the same
    /// write doesn't look like a new change. Otherwise returns `last_modified`.
    pub(super) fn last_modified_unless_seen(
        &self,
        inode: InodeId,
        last_modified: UnixNanos,
    ) -> UnixNanos {
        let is_seen = self.seen_last_modified.get(inode) == Some(last_modified);
        if is_seen { UnixNanos(i64::MIN) } else { last_modified }
    }
}
