//! Bounds the HEADs that one bucket's flush loop has asked for (`flush/attr_fetches.rs`).

use ebb_dataplane_protocol::InodeId;
use ebb_rpc::Mutex;
use std::collections::HashSet;
use tokio::sync::Semaphore;

/// Maximum number of inodes whose attributes the flush loop has asked for, and not yet got. One
/// more batch may be added when the queue is nearly full.
const QUEUED_ATTR_FETCHES_MAX: usize = 4_000;
/// With two batches, the HEADs of one go on while the attributes of the other are committed.
const CONCURRENT_ATTR_FETCH_BATCHES_MAX: usize = 2;

/// The inodes whose attributes are being fetched for one bucket's flush loop.
#[derive(Debug)]
pub(crate) struct AttrFetchQueue {
    pub(crate) inodes: Mutex<HashSet<InodeId>>,
    pub(crate) batch_permits: Semaphore,
}

impl AttrFetchQueue {
    pub(crate) fn new() -> Self {
        let batch_permits = Semaphore::new(CONCURRENT_ATTR_FETCH_BATCHES_MAX);
        Self { inodes: Mutex::default(), batch_permits }
    }

    /// Whether the queue has room for `inode`, and doesn't have it yet.
    pub(crate) fn accepts(&self, inode: InodeId) -> bool {
        let inodes = self.inodes.lock();
        inodes.len() < QUEUED_ATTR_FETCHES_MAX && !inodes.contains(&inode)
    }
}
