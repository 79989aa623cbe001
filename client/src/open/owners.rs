//! The owners that may have locks on open files (docs/PROTOCOL.md, R57).

use crate::Result;
use crate::base::error::ClientError;
use crate::journal::file::Entry;
use crate::open::inode::OpenInode;
use ebb_dataplane_protocol::InodeId;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::Semaphore;

/// Limit of lock requests that wait at the leader. They share connections with all other requests.
/// Further callers repeat their request after a pause.
const WAITS_MAX: usize = 32;

/// The first and the last byte.
pub(crate) type Range = (u64, u64);

/// An owner that has locked through an open file. It says what the file's release unlocks (R74).
#[derive(Default)]
pub(crate) struct Locker {
    /// Only the file of the owner's last lock has a record in the journal.
    pub(crate) entry: Option<Entry>,
    /// The owner has closed a descriptor of the file since, which ended all its locks.
    pub(crate) has_closed: bool,
    /// Covers all that the owner has locked through other files since.
    pub(crate) spared: Option<Range>,
}

impl Locker {
    /// The ranges to unlock at the file's release.
    pub(crate) fn left(&self) -> Vec<Range> {
        match self.spared {
            _ if self.has_closed => Vec::new(),
            None => vec![(0, u64::MAX)],
            Some((start, end)) => {
                let before = start.checked_sub(1).map(|last| (0, last));
                let after = end.checked_add(1).map(|first| (first, u64::MAX));
                before.into_iter().chain(after).collect()
            }
        }
    }
}

/// Owners that may have locks.
pub(crate) struct Locks {
    /// The number of the last lock request, by file and owner. The threads of a process are one
    /// owner. So a reply proves that an owner has no locks only if there was no request since.
    owners: Mutex<HashMap<InodeId, HashMap<u64, u64>>>,
    /// No number is used twice.
    next: AtomicU64,
    pub(crate) waits: Semaphore,
}

impl Default for Locks {
    fn default() -> Self {
        Self { owners: Mutex::default(), next: 1.into(), waits: Semaphore::new(WAITS_MAX) }
    }
}

impl Locks {
    pub(crate) fn owners(&self) -> MutexGuard<'_, HashMap<InodeId, HashMap<u64, u64>>> {
        self.owners.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number of an owner's last lock request; 0: it has no locks.
    pub(crate) fn asked(&self, (inode, owner): (InodeId, u64)) -> u64 {
        self.owners().get(&inode).and_then(|o| o.get(&owner)).copied().unwrap_or(0)
    }

    /// Notes another lock request, and returns its number.
    pub(crate) fn asks(&self, (inode, owner): (InodeId, u64)) -> u64 {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.owners().entry(inode).or_default().insert(owner, number);
        number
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
