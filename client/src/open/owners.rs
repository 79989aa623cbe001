//! Tracks which lock owners of this client may hold file locks (fcntl, flock) on which files
//! (docs/change/PROTOCOL.md, R57 and R74).

use crate::Result;
use crate::base::error::ClientError;
use crate::journal::file::Entry;
use crate::open::inode::OpenInode;
use ebb_dataplane_protocol::InodeId;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::Semaphore;

/// Maximum number of blocking lock requests that wait at the leader, because they share connections
/// with all other requests. Further callers poll instead.
const WAITING_LOCK_REQUESTS_MAX: usize = 32;

/// A lock owner (a process or an open file description), and the open file through which that owner
/// takes file locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LockHolder {
    pub(crate) owner: u64,
    pub(crate) file: u64,
}

/// The record that a lock owner may hold locks on a file.
struct LockHolderRecord {
    /// A number that is renewed before and after each lock request of this owner. The threads of a
    /// process are one owner, so another thread may take a lock while an unlock is in flight. The
    /// unlock's reply proves that the owner has no locks only if this number is older than that
    /// request.
    number: u64,
    entry: Option<Entry>,
}

/// The result of recording a possible lock with [`Locks::note`]: the record's number, and whether
/// the record is new.
#[derive(Clone, Copy)]
pub(crate) struct Note {
    pub(crate) number: u64,
    /// Whether the lock owner had no record for this open file before.
    pub(crate) is_first: bool,
}

type LockHoldersByInode = HashMap<InodeId, BTreeMap<LockHolder, LockHolderRecord>>;

/// The lock owners of this client that may hold file locks, by inode. The locked ranges are only in
/// the metadata plane's log. This table lets a close skip the unlock request if there can be no
/// lock.
pub(crate) struct Locks {
    lock_holders: Mutex<LockHoldersByInode>,
    /// The next number for a record of a possible lock. No number is used twice.
    next: AtomicU64,
    /// Limits the lock requests that wait at the leader.
    pub(crate) waits: Semaphore,
}

impl Default for Locks {
    fn default() -> Self {
        Self {
            lock_holders: Mutex::default(),
            next: 1.into(),
            waits: Semaphore::new(WAITING_LOCK_REQUESTS_MAX),
        }
    }
}

impl Locks {
    fn lock_holders(&self) -> MutexGuard<'_, LockHoldersByInode> {
        self.lock_holders.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether an owner may have locks on a file.
    pub(crate) fn has_locks_of_owner(&self, inode: InodeId, owner: u64) -> bool {
        let own = LockHolder { owner, file: 0 }..=LockHolder { owner, file: u64::MAX };
        self.lock_holders().get(&inode).is_some_and(|all| all.range(own).next().is_some())
    }

    /// Whether any lock owner may hold locks that were taken through the open file with the handle
    /// number `file`.
    pub(crate) fn has_locks_through_file(&self, inode: InodeId, file: u64) -> bool {
        self.lock_holders()
            .get(&inode)
            .is_some_and(|all| all.keys().any(|locker| locker.file == file))
    }

    /// Allocates a number that is higher than those of all lock records so far.
    pub(crate) fn next_number(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Records that a lock owner may hold locks on `inode`. If there was no such record yet,
    /// `entry` is called to write one to the journal.
    pub(crate) fn note(
        &self,
        inode: InodeId,
        locker: LockHolder,
        entry: impl FnOnce() -> Option<Entry>,
    ) -> Note {
        let mut lock_holders = self.lock_holders();
        let (all, number) = (lock_holders.entry(inode).or_default(), self.next_number());
        let known = all.remove(&locker);
        let is_first = known.is_none();
        all.insert(
            locker,
            LockHolderRecord { number, entry: known.map_or_else(entry, |known| known.entry) },
        );
        Note { number, is_first }
    }

    /// Removes the records of the lock owners that are known to hold no locks on `inode`.
    /// `has_none` decides that, from the owner and the number of its record.
    pub(crate) fn forget(&self, inode: &OpenInode, has_none: impl Fn(LockHolder, u64) -> bool) {
        let mut lock_holders = self.lock_holders();
        let Some(all) = lock_holders.get_mut(&inode.id) else { return };
        all.retain(|locker, noted| !has_none(*locker, noted.number));
        if all.is_empty() {
            lock_holders.remove(&inode.id);
            // The inode has no locks left, so an expired session no longer makes it stale. The
            // table's mutex is still held, so no new lock can be recorded in between.
            inode.state().lock_epoch = None;
        }
    }
}

impl OpenInode {
    /// Fails with ESTALE, and marks the inode as stale, if the inode had file locks in a session
    /// before `epoch`. Those locks were lost with that session.
    pub(crate) fn fail_if_locks_lost(&self, epoch: u64) -> Result<()> {
        let mut state = self.state();
        if state.lock_epoch.is_some_and(|of| of != epoch) {
            state.stale = true;
            return Err(ClientError::Stale);
        }
        Ok(())
    }
}
