//! Tracks the directories that must not be delegated to a client for a while, because another
//! request has just had to recall them. A delegation lets one client change a directory locally
//! (PROTOCOL R49). `delegations.rs` consults this table.

use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::batch::ALL_DELEGATED_DIRS_WILDCARD;
use ebb_rpc::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// How long no new delegation is given after a request, such as the rename of a directory, had to
/// recall the delegations of a whole subtree.
const DELEGATION_PAUSE_AFTER_TREE_RECALL: Duration = Duration::from_millis(250);
/// Maximum number of directories that are remembered as temporarily barred from delegation. At the
/// limit, the table is cleared.
const DELEGATION_BACKOFF_TABLE_SIZE_MAX: usize = 65_536;

/// Maps each directory that is temporarily barred from delegation to the time at which it may be
/// delegated again. The key [`ALL_DELEGATED_DIRS_WILDCARD`] stands for all directories.
#[derive(Default)]
pub(crate) struct DelegationBackoff(Mutex<HashMap<InodeId, Instant>>);

impl DelegationBackoff {
    pub(super) fn back_off_dir_for(&self, dir: InodeId, time: Duration) {
        let mut all = self.0.lock();
        if all.len() >= DELEGATION_BACKOFF_TABLE_SIZE_MAX {
            all.clear();
        }
        all.insert(dir, Instant::now() + time);
    }

    /// Gives no new delegations for a moment. Some requests, such as the rename of a directory,
    /// need all delegations in a subtree to be returned. Without this pause such a request could
    /// starve: while a client creates files there, some directory is always delegated.
    pub(crate) fn back_off_all_dirs(&self) {
        self.back_off_dir_for(ALL_DELEGATED_DIRS_WILDCARD, DELEGATION_PAUSE_AFTER_TREE_RECALL);
    }

    pub(crate) fn is_dir_backed_off(&self, dir: InodeId) -> bool {
        let all = self.0.lock();
        all.get(&dir)
            .max(all.get(&ALL_DELEGATED_DIRS_WILDCARD))
            .is_some_and(|until| Instant::now() < *until)
    }
}
