//! The owners that may have locks on open files (docs/PROTOCOL.md, R57).

use crate::Result;
use crate::base::error::ClientError;
use crate::open::inode::OpenInode;
use ebb_dataplane_protocol::InodeId;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::Semaphore;

/// Limit of lock requests that wait at the leader. They share connections with all other requests.
/// Further callers repeat their request after a pause.
const WAITS_MAX: usize = 32;

/// Owners that may have locks.
pub(crate) struct Locks {
    /// Number of lock requests by file and owner. The threads of a process are one owner. So a
    /// reply proves that an owner has no locks only if there was no request since.
    owners: Mutex<HashMap<InodeId, HashMap<u64, u64>>>,
    pub(crate) waits: Semaphore,
}

impl Default for Locks {
    fn default() -> Self {
        Self { owners: Mutex::default(), waits: Semaphore::new(WAITS_MAX) }
    }
}

impl Locks {
    pub(crate) fn owners(&self) -> MutexGuard<'_, HashMap<InodeId, HashMap<u64, u64>>> {
        self.owners.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Number of an owner's lock requests since it last had no locks.
    pub(crate) fn asked(&self, (inode, owner): (InodeId, u64)) -> u64 {
        self.owners().get(&inode).and_then(|o| o.get(&owner)).copied().unwrap_or(0)
    }

    /// Counts another lock request.
    pub(crate) fn asks(&self, (inode, owner): (InodeId, u64)) -> u64 {
        let mut owners = self.owners();
        let asked = owners.entry(inode).or_default().entry(owner).or_default();
        *asked += 1;
        *asked
    }

    /// Records that an owner has no locks, unless it has sent another request since.
    pub(crate) fn has_none(&self, inode: &OpenInode, owner: u64, asked: u64) {
        let mut owners = self.owners();
        let Some(of_file) = owners.get_mut(&inode.id) else { return };
        if of_file.get(&owner) == Some(&asked) {
            of_file.remove(&owner);
        }
        if of_file.is_empty() {
            owners.remove(&inode.id);
            // The lock on `owners` is still held, so no new request can come between.
            inode.state().locked = None;
        }
    }
}

impl OpenInode {
    /// Fails if this inode had locks in an earlier session.
    pub(crate) fn check_locks(&self, epoch: u64) -> Result<()> {
        let mut state = self.state();
        if state.locked.is_some_and(|of| of != epoch) {
            state.stale = true;
            return Err(ClientError::Stale);
        }
        Ok(())
    }
}
