//! Tracks the requests that wait for file locks, in order to detect deadlocks
//! (docs/change/PROTOCOL.md, R57). A wait that would cause a deadlock is refused with EDEADLK, as
//! in fcntl(2).
//!
//! Also remembers which clients have just closed a file on which they have locks. After the close
//! of the last descriptor, the client releases the locks a moment later. So a conflicting lock
//! request waits briefly instead of failing (R74).
//!
//! Both tables are only in the leader's memory, not in the Raft log. A new leader soon learns of
//! the waiters, because waiting clients repeat their request every second.

use ebb_dataplane_protocol::share::is_user_within_table_fair_share;
use ebb_dataplane_protocol::{InodeId, SessionId, UserId};
use ebb_metaplane_protocol::lock::RangeLockRequest;
use ebb_metaplane_protocol::{FsError, FsResult};
use ebb_rpc::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

/// After a client has closed a locked file, conflicting lock requests wait up to this long for the
/// client to release its locks.
const PENDING_UNLOCK_WAIT_MAX: Duration = Duration::from_millis(500);
/// Maximum number of recent closes of locked files that are remembered.
const PENDING_UNLOCKS_MAX: usize = 10_000;

/// Maximum number of waiting lock requests that one search for a deadlock follows. Linux follows
/// 10.
const DEADLOCK_SEARCH_WAITERS_MAX: usize = 16;
/// Maximum number of owners of conflicting locks that the search for a deadlock follows for one
/// request.
const DEADLOCK_SEARCH_OWNERS_MAX: usize = 64;

/// Identifies an owner of file locks across all clients: the session, and the client's own id for
/// the owner.
pub(crate) type GlobalLockOwner = (SessionId, u64);

/// Notes that a client has just closed a descriptor of a file on which it has locks. If that was
/// the last descriptor, the client will release the locks in a moment, so conflicting lock requests
/// wait briefly instead of failing.
#[derive(Debug)]
struct PendingUnlock {
    user: UserId,
    /// Conflicting lock requests wait until this time for the client to release its locks. After
    /// this time, the close is ignored.
    expires_at: Instant,
}

#[derive(Debug, Default)]
struct LockWaitTable {
    last_waiter_id: u64,
    /// The file and the lock that each request waits for, by the request's lock owner and a unique
    /// number.
    requests_by_owner_and_waiter_id: BTreeMap<(GlobalLockOwner, u64), (InodeId, RangeLockRequest)>,
    pending_unlocks: BTreeMap<(InodeId, SessionId), PendingUnlock>,
    /// The number of entries that each user has in `pending_unlocks`. Each user gets only
    /// a fair share of that table, so that one user can't crowd out the others (R122).
    pending_unlock_count_by_user: BTreeMap<UserId, usize>,
    /// When expired entries were last removed from `pending_unlocks`.
    pending_unlocks_pruned_at: Option<Instant>,
}

/// The table of all requests that wait for a file lock on this leader. It detects deadlocks.
#[derive(Debug, Default)]
pub(crate) struct LockWaits(Mutex<LockWaitTable>);

/// A guard for one request that waits for a file lock. Dropping the guard removes the request from
/// the table.
pub(crate) struct LockWaitGuard<'w>(&'w LockWaits, (GlobalLockOwner, u64));

impl Drop for LockWaitGuard<'_> {
    fn drop(&mut self) {
        self.0.table().requests_by_owner_and_waiter_id.remove(&self.1);
    }
}

impl LockWaits {
    fn table(&self) -> MutexGuard<'_, LockWaitTable> {
        self.0.lock()
    }

    /// Records that a session closed a descriptor of a file on which it has locks. Records nothing
    /// if the table is full, or if the user has used up a fair share of it.
    pub(crate) fn record_locked_file_close(
        &self,
        user: UserId,
        session: SessionId,
        inode: InodeId,
    ) {
        let now = Instant::now();
        let LockWaitTable {
            pending_unlocks: closing,
            pending_unlock_count_by_user: closing_by_user,
            pending_unlocks_pruned_at: swept,
            ..
        } = &mut *self.table();
        if swept.is_none_or(|at| at + PENDING_UNLOCK_WAIT_MAX / 10 < now) {
            closing.retain(|_, close| now < close.expires_at);
            closing_by_user.clear();
            closing.values().for_each(|close| *closing_by_user.entry(close.user).or_default() += 1);
            *swept = Some(now);
        }
        let own = closing_by_user.entry(user).or_default();
        if closing.len() < PENDING_UNLOCKS_MAX
            && is_user_within_table_fair_share(PENDING_UNLOCKS_MAX, closing.len(), *own)
        {
            let close = PendingUnlock { user, expires_at: now + PENDING_UNLOCK_WAIT_MAX };
            *own += usize::from(closing.insert((inode, session), close).is_none());
        }
    }

    /// Returns the time until which a lock request should wait for `lockers`, the owners of the
    /// conflicting locks. Waiting is useful only if every owner has just closed the file, because a
    /// close may release the locks. Returns `None` if some owner hasn't closed the file.
    pub(crate) fn expected_unlock_deadline(
        &self,
        inode: InodeId,
        lockers: &[GlobalLockOwner],
    ) -> Option<Instant> {
        let closing = &self.table().pending_unlocks;
        lockers
            .iter()
            .map(|(session, _)| Some(closing.get(&(inode, *session))?.expires_at))
            .min()?
    }

    /// Registers a request as waiting for a file lock. Returns [`FsError::Deadlock`] if the owner
    /// of a conflicting lock waits, directly or through others, for a lock of the requester.
    /// `in_the_way` returns the owners whose locks currently conflict with a given lock.
    pub(crate) fn begin_wait(
        &self,
        session: SessionId,
        inode: InodeId,
        lock: RangeLockRequest,
        mut in_the_way: impl FnMut(
            SessionId,
            InodeId,
            &RangeLockRequest,
        ) -> FsResult<Vec<GlobalLockOwner>>,
    ) -> FsResult<LockWaitGuard<'_>> {
        // The table stays locked during the whole search. So if two requests complete a cycle at
        // once, exactly one is refused.
        let mut table = self.table();
        let mut next = in_the_way(session, inode, &lock)?;
        next.truncate(DEADLOCK_SEARCH_OWNERS_MAX);
        let (mut seen, mut left) = (BTreeSet::new(), DEADLOCK_SEARCH_WAITERS_MAX);
        while let Some(who) = next.pop() {
            if who == (session, lock.owner) {
                return Err(FsError::Deadlock);
            }
            if !seen.insert(who) {
                continue;
            }
            for (_, (inode, lock)) in
                table.requests_by_owner_and_waiter_id.range((who, 0)..=(who, u64::MAX)).take(left)
            {
                left -= 1;
                next.extend(
                    in_the_way(who.0, *inode, lock)?.into_iter().take(DEADLOCK_SEARCH_OWNERS_MAX),
                );
            }
        }
        table.last_waiter_id += 1;
        let wait = ((session, lock.owner), table.last_waiter_id);
        table.requests_by_owner_and_waiter_id.insert(wait, (inode, lock));
        Ok(LockWaitGuard(self, wait))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_metaplane_protocol::lock::LockMode;

    fn wait_for(
        waits: &LockWaits,
        owner: u64,
        file: u64,
        in_the_way: impl FnMut(SessionId, InodeId, &RangeLockRequest) -> FsResult<Vec<GlobalLockOwner>>,
    ) -> FsResult<LockWaitGuard<'_>> {
        let lock = RangeLockRequest {
            owner,
            first_byte: 0,
            last_byte: u64::MAX,
            mode: LockMode::Exclusive,
            pid: 1,
        };
        waits.begin_wait(SessionId(1), InodeId(file), lock, in_the_way)
    }

    #[test]
    fn only_locks_that_may_end_soon_are_worth_a_wait() {
        let (waits, file) = (LockWaits::default(), InodeId(7));
        let locker = |session| (SessionId(session), 1);
        assert_eq!(waits.expected_unlock_deadline(file, &[locker(1)]), None);
        waits.record_locked_file_close(UserId(1), SessionId(1), file);
        let until = waits.expected_unlock_deadline(file, &[locker(1)]).expect("it may end");
        assert!(until > Instant::now());
        assert_eq!(waits.expected_unlock_deadline(file, &[locker(1), locker(2)]), None, "2 stays");
        assert_eq!(waits.expected_unlock_deadline(InodeId(8), &[locker(1)]), None, "another file");
        waits.record_locked_file_close(UserId(1), SessionId(2), file);
        assert_eq!(waits.expected_unlock_deadline(file, &[locker(1), locker(2)]), Some(until));
    }

    #[test]
    fn one_user_gets_three_quarters_of_the_remembered_closes() {
        let waits = LockWaits::default();
        (0..2 * PENDING_UNLOCKS_MAX as u64)
            .for_each(|n| waits.record_locked_file_close(UserId(1), SessionId(1), InodeId(n)));
        assert!(waits.table().pending_unlocks.len() <= PENDING_UNLOCKS_MAX / 4 * 3);
        waits.record_locked_file_close(UserId(2), SessionId(2), InodeId(1));
        assert!(waits.expected_unlock_deadline(InodeId(1), &[(SessionId(2), 1)]).is_some());
    }

    #[test]
    fn only_the_wait_that_closes_a_circle_is_refused() {
        let waits = LockWaits::default();
        // Owner n has file n; owners 2 and 3 share file 9.
        let held = |_: SessionId, file: InodeId, lock: &RangeLockRequest| {
            let all = if file.0 == 9 { vec![2, 3] } else { vec![file.0] };
            let others = all.into_iter().filter(|o| *o != lock.owner);
            Ok(others.map(|o| (SessionId(1), o)).collect())
        };
        let _one = wait_for(&waits, 1, 9, held).expect("2 and 3 wait for nobody");
        let two = wait_for(&waits, 2, 4, held).expect("4 waits for nobody");
        assert!(matches!(wait_for(&waits, 3, 1, held), Err(FsError::Deadlock)), "3, 1, 3");
        assert!(matches!(wait_for(&waits, 4, 1, held), Err(FsError::Deadlock)), "4, 1, 2, 4");
        let _five = wait_for(&waits, 5, 1, held).expect("nobody waits for 5");
        drop(two);
        let _four = wait_for(&waits, 4, 1, held).expect("2 waits no more");
    }

    #[test]
    fn the_search_for_a_deadlock_is_bounded() {
        let (waits, reads) = (LockWaits::default(), std::cell::Cell::new(0));
        // 1,000 owners share file 1, and wait for file 2.
        let held = |_: SessionId, file: InodeId, _: &RangeLockRequest| {
            reads.set(reads.get() + 1);
            let owners = if file.0 == 1 { 0..1_000 } else { 1_000..2_000 };
            Ok(owners.map(|owner| (SessionId(1), owner)).collect())
        };
        let _all: Vec<_> = (0..1_000).map(|owner| wait_for(&waits, owner, 2, held)).collect();
        reads.set(0);
        wait_for(&waits, 5_000, 1, held).expect("no deadlock");
        assert_eq!(reads.get(), 1 + DEADLOCK_SEARCH_WAITERS_MAX);
    }
}
