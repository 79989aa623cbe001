//! Tracks which lock owners of this client may hold file locks (fcntl, flock) on which files
//! (docs/change/PROTOCOL.md, R57 and R74), and which bytes of the local cache they may read (R248).

use crate::Result;
use crate::base::error::ClientError;
use crate::connection::grant::CachedAccessGrant;
use crate::journal::file::JournalRecordGuard;
use crate::open::inode::{InodeState, OpenInode};
use ebb_dataplane_protocol::{ContentId, InodeId};
use ebb_metaplane_protocol::attr::Attr;
use ebb_rpc::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Semaphore;

/// Maximum number of this client's blocking file lock requests that wait at the leader. Further
/// callers poll instead. The limit exists because waiting requests use the same connections as all
/// other requests.
const WAITING_LOCK_REQUESTS_MAX: usize = 32;

/// A lock owner (a process or an open file description), and the open file through which that owner
/// takes file locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LockHolder {
    pub(crate) owner: u64,
    pub(crate) file_handle: u64,
}

/// A table entry which says that one lock owner may hold file locks on one file.
struct LockHolderRecord {
    /// A logical timestamp of this lock owner's latest lock request. It is updated when the request
    /// is sent, and again when the reply arrives.
    ///
    /// All threads of a process are one owner. So one thread may take a lock while another thread's
    /// unlock is in flight. After an unlock, this record may be removed only if the timestamp is
    /// older than the unlock request.
    lock_request_number: u64,
    journal_record: Option<JournalRecordGuard>,
}

/// The result of [`FileLockTracker::record_possible_lock_holder`]: the logical timestamp of the
/// lock owner's table entry, and whether that entry is new.
#[derive(Clone, Copy)]
pub(crate) struct RecordedLockRequest {
    pub(crate) lock_request_number: u64,
    /// Whether the call has added this pair of lock owner and open file to the client's table,
    /// instead of updating an existing entry.
    pub(crate) is_new_holder: bool,
}

type LockHoldersByInode = HashMap<InodeId, BTreeMap<LockHolder, LockHolderRecord>>;

/// Tracks which of this client's lock owners may hold file locks, by inode. A close uses it to skip
/// the unlock request if the owner can't have a lock. The locked ranges are not stored here: only
/// the metadata plane has them.
pub(crate) struct FileLockTracker {
    holders_by_inode: Mutex<LockHoldersByInode>,
    /// The counter that supplies logical timestamps, by which this client orders its file lock and
    /// unlock requests. No value is used twice.
    next_lock_request_number: AtomicU64,
    /// Limits the lock requests that wait at the leader.
    pub(crate) blocking_request_permits: Semaphore,
}

impl Default for FileLockTracker {
    fn default() -> Self {
        Self {
            holders_by_inode: Mutex::default(),
            next_lock_request_number: 1.into(),
            blocking_request_permits: Semaphore::new(WAITING_LOCK_REQUESTS_MAX),
        }
    }
}

impl FileLockTracker {
    /// Whether an owner may have locks on a file.
    pub(crate) fn owner_may_hold_locks(&self, inode: InodeId, owner: u64) -> bool {
        let own =
            LockHolder { owner, file_handle: 0 }..=LockHolder { owner, file_handle: u64::MAX };
        self.holders_by_inode.lock().get(&inode).is_some_and(|all| all.range(own).next().is_some())
    }

    /// Whether any lock owner may hold locks that were taken through the open file with the handle
    /// number `file_handle`.
    pub(crate) fn handle_may_hold_locks(&self, inode: InodeId, file_handle: u64) -> bool {
        self.holders_by_inode
            .lock()
            .get(&inode)
            .is_some_and(|all| all.keys().any(|locker| locker.file_handle == file_handle))
    }

    /// Returns a new logical timestamp, higher than all earlier ones. Comparing timestamps shows
    /// whether a lock request was made after an unlock request.
    pub(crate) fn allocate_lock_request_number(&self) -> u64 {
        self.next_lock_request_number.fetch_add(1, Ordering::Relaxed)
    }

    /// Records that `locker`, a lock owner with one open file, may hold file locks on `inode`. If
    /// that pair wasn't in the table yet, calls `entry`, which must store the same fact in the
    /// mount's crash journal.
    pub(crate) fn record_possible_lock_holder(
        &self,
        inode: InodeId,
        locker: LockHolder,
        entry: impl FnOnce() -> Option<JournalRecordGuard>,
    ) -> RecordedLockRequest {
        let mut lock_holders = self.holders_by_inode.lock();
        let (all, lock_request_number) =
            (lock_holders.entry(inode).or_default(), self.allocate_lock_request_number());
        let known = all.remove(&locker);
        let is_new_holder = known.is_none();
        all.insert(
            locker,
            LockHolderRecord {
                lock_request_number,
                journal_record: known.map_or_else(entry, |known| known.journal_record),
            },
        );
        RecordedLockRequest { lock_request_number, is_new_holder }
    }

    /// Forgets the lock owners that are known to hold no file locks on `inode`. The closure
    /// `has_no_locks` decides that for each owner. Its second argument is the number of the owner's
    /// latest lock request; later requests have higher numbers.
    pub(crate) fn remove_holders_without_locks(
        &self,
        inode: &OpenInode,
        has_no_locks: impl Fn(LockHolder, u64) -> bool,
    ) {
        let mut lock_holders = self.holders_by_inode.lock();
        let Some(all) = lock_holders.get_mut(&inode.id) else { return };
        all.retain(|locker, noted| !has_no_locks(*locker, noted.lock_request_number));
        if all.is_empty() {
            lock_holders.remove(&inode.id);
            // The inode has no file locks left. So if the session expires, no lock is lost, and
            // reads and writes of the file needn't fail with ESTALE. `lock_holders` is still
            // locked, so no new file lock can be recorded in between.
            inode.state().session_epoch_of_file_locks = None;
        }
    }
}

/// What the leader has said about a file since this client's latest lock on it was granted.
///
/// A write grant recalls no lease. So leased attributes may show a clean file, although a holder
/// of the lock has written to it, and has died before its commit. The mount's journal doesn't have
/// this state: after a takeover, the leader is asked again.
#[derive(Default)]
pub(crate) struct VersionSinceLock {
    /// Counts the granted locks, to tell whether a request was sent after the latest one.
    pub(crate) lock_count: u64,
    /// `None`: the file was dirty, or the leader has not answered yet.
    clean_content: Option<ContentId>,
}

impl VersionSinceLock {
    /// Records the reply to a request that was sent when `lock_count` locks had been granted.
    pub(crate) fn record_reply(&mut self, lock_count: u64, attr: &Attr) {
        if lock_count == self.lock_count {
            self.clean_content = (!attr.is_dirty).then_some(attr.content_id);
        }
    }
}

impl InodeState {
    pub(crate) fn record_granted_lock(&mut self, session_epoch: u64) {
        self.session_epoch_of_file_locks = Some(session_epoch);
        let lock_count = self.version_since_lock.lock_count + 1;
        self.version_since_lock = VersionSinceLock { lock_count, clean_content: None };
    }

    /// Whether this client's locks on the file, if it has any, allow a hit of `grant`'s content
    /// under a lease. Locks of another session are lost, and their reads must fail.
    pub(crate) fn locks_allow_leased_hit(&self, grant: &CachedAccessGrant) -> bool {
        let Some(session_epoch) = self.session_epoch_of_file_locks else { return true };
        let content = grant.decoded_grant.layout.content_id;
        let is_checked = self.version_since_lock.clean_content == Some(content);
        let is_held = session_epoch == grant.session_epoch;
        is_checked && is_held
    }
}

impl OpenInode {
    /// Fails with ESTALE, and marks the inode as stale, if its file locks were lost with an expired
    /// session. `session_epoch` is the number of the client's current session; locks from any other
    /// session are lost.
    pub(crate) fn fail_if_file_locks_lost(&self, session_epoch: u64) -> Result<()> {
        let mut state = self.state();
        if state.session_epoch_of_file_locks.is_some_and(|of| of != session_epoch) {
            state.is_stale = true;
            return Err(ClientError::Stale);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_metaplane_protocol::attr::FileKind;

    #[test]
    fn a_reply_counts_only_if_its_request_was_sent_after_the_latest_lock() {
        let clean = Attr::blank(InodeId(7), FileKind::File);
        let mut version = VersionSinceLock { lock_count: 2, clean_content: None };
        version.record_reply(1, &clean);
        assert_eq!(version.clean_content, None);
        version.record_reply(2, &clean);
        assert_eq!(version.clean_content, Some(clean.content_id));
        version.record_reply(2, &Attr { is_dirty: true, ..clean });
        assert_eq!(version.clean_content, None);
    }
}
