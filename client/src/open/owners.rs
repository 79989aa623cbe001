//! The owners that may have locks on open files (docs/change/PROTOCOL.md, R57 and R74).

use crate::Result;
use crate::base::error::ClientError;
use crate::journal::file::Entry;
use crate::open::inode::OpenInode;
use ebb_dataplane_protocol::InodeId;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::Semaphore;

/// Limit of lock requests that wait at the leader. They share connections with all other requests.
/// Further callers repeat their request after a pause.
const WAITS_MAX: usize = 32;

/// An owner, and the open file through which it locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Locker {
    pub(crate) owner: u64,
    pub(crate) file: u64,
}

/// A locker that may have locks.
struct Noted {
    /// The number of its latest note. The threads of a process are one owner, so another thread may
    /// lock while a request is in flight. A reply proves that an owner has no locks only if no note
    /// was made since the request.
    number: u64,
    entry: Option<Entry>,
}

/// The result of [`Locks::note`].
#[derive(Clone, Copy)]
pub(crate) struct Note {
    pub(crate) number: u64,
    /// The locker had no locks before.
    pub(crate) is_first: bool,
}

type Lockers = HashMap<InodeId, BTreeMap<Locker, Noted>>;

/// The lockers that may have locks. The metadata plane's log has the locked ranges. This table only
/// saves unlock requests.
pub(crate) struct Locks {
    lockers: Mutex<Lockers>,
    /// The next number for a note. No number is used twice.
    next: AtomicU64,
    /// Limits the lock requests that wait at the leader.
    pub(crate) waits: Semaphore,
}

impl Default for Locks {
    fn default() -> Self {
        Self { lockers: Mutex::default(), next: 1.into(), waits: Semaphore::new(WAITS_MAX) }
    }
}

impl Locks {
    fn lockers(&self) -> MutexGuard<'_, Lockers> {
        self.lockers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether an owner may have locks on a file.
    pub(crate) fn has_owner(&self, inode: InodeId, owner: u64) -> bool {
        let own = Locker { owner, file: 0 }..=Locker { owner, file: u64::MAX };
        self.lockers().get(&inode).is_some_and(|all| all.range(own).next().is_some())
    }

    /// Whether there may be locks that were made through an open file.
    pub(crate) fn has_file(&self, inode: InodeId, file: u64) -> bool {
        self.lockers().get(&inode).is_some_and(|all| all.keys().any(|locker| locker.file == file))
    }

    /// A number above those of all earlier notes.
    pub(crate) fn next_number(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Notes that a locker may have locks. `entry` makes its record in the journal, if it has none.
    pub(crate) fn note(
        &self,
        inode: InodeId,
        locker: Locker,
        entry: impl FnOnce() -> Option<Entry>,
    ) -> Note {
        let mut lockers = self.lockers();
        let (all, number) = (lockers.entry(inode).or_default(), self.next_number());
        let known = all.remove(&locker);
        let is_first = known.is_none();
        all.insert(locker, Noted { number, entry: known.map_or_else(entry, |known| known.entry) });
        Note { number, is_first }
    }

    /// Removes the lockers for which `has_none` is true. It gets each locker with the number of its
    /// latest note.
    pub(crate) fn forget(&self, inode: &OpenInode, has_none: impl Fn(Locker, u64) -> bool) {
        let mut lockers = self.lockers();
        let Some(all) = lockers.get_mut(&inode.id) else { return };
        all.retain(|locker, noted| !has_none(*locker, noted.number));
        if all.is_empty() {
            lockers.remove(&inode.id);
            // The table is still locked, so no new note can come between.
            inode.state().lock_epoch = None;
        }
    }
}

impl OpenInode {
    /// Fails if this inode had locks in an earlier session.
    pub(crate) fn check_locks(&self, epoch: u64) -> Result<()> {
        let mut state = self.state();
        if state.lock_epoch.is_some_and(|of| of != epoch) {
            state.stale = true;
            return Err(ClientError::Stale);
        }
        Ok(())
    }
}
