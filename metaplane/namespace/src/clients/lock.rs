//! Advisory locks on byte ranges of files, for programs on all clients
//! (docs/change/PROTOCOL.md, R57). This covers both fcntl and flock locks.
//!
//! Locks are recorded in the Raft log, so they survive a change of leader. A lock ends with the
//! first of these events:
//!
//! - It is unlocked.
//! - The open file through which it was taken is closed (R74).
//! - Its session closes its last handle of the file.
//! - Its session ends. The data nodes then also refuse that session's writes, so a client that has
//!   lost its locks can't write any more.
//!
//! Ranges follow POSIX: an owner's new lock replaces the parts of the owner's earlier locks that it
//! overlaps. As with NFS, fcntl locks and flock locks conflict with each other. So a program that
//! uses both kinds on one file can block itself.

use crate::StateReader;
use crate::limits::LOCKS_PER_INODE_MAX;
use crate::state::tables::*;
use ebb_dataplane_protocol::{HandleId, InodeId, ProtocolChange, SessionId};
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::lock::{
    APPEND_LOCK_OPEN_FILE_ID, APPEND_LOCK_OWNER, ConflictingLock, LockMode, RangeLockRequest,
    new_append_lock_request,
};
use ebb_metaplane_protocol::op::OpenMode;
use ebb_metaplane_protocol::{FsError, FsResult, RetryReason};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;

/// One advisory lock on a byte range of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub(crate) struct LockedRange {
    pub(crate) start: u64,
    /// Offset of the last locked byte (inclusive).
    pub(crate) end_inclusive: u64,
    pub(crate) session: SessionId,
    pub(crate) owner: u64,
    /// Identifies the open file description, on the client, through which the range was last
    /// locked. The client chooses this id. Closing that open file releases the range.
    pub(crate) open_file_id: u64,
    pub(crate) is_exclusive: bool,
    pub(crate) pid: u32,
}

impl LockedRange {
    fn is_held_by(&self, session: SessionId, owner: u64) -> bool {
        self.session == session && self.owner == owner
    }
}

/// Returns the locks in `held` that conflict with the session's requested `lock`.
fn conflicting_locks(
    held: &[LockedRange],
    session: SessionId,
    lock: RangeLockRequest,
) -> impl Iterator<Item = &LockedRange> {
    let exclusive = lock.mode == LockMode::Exclusive;
    held.iter().filter(move |h| {
        lock.mode != LockMode::Unlock
            && !h.is_held_by(session, lock.owner)
            && (h.owner == APPEND_LOCK_OWNER) == (lock.owner == APPEND_LOCK_OWNER)
            && h.start <= lock.last_byte
            && lock.first_byte <= h.end_inclusive
            && (h.is_exclusive || exclusive)
    })
}

/// Returns the first lock in `held` that conflicts with the session's requested `lock`.
fn first_conflicting_lock<'h>(
    held: &'h [LockedRange],
    session: SessionId,
    lock: &RangeLockRequest,
) -> Option<&'h LockedRange> {
    conflicting_locks(held, session, *lock).next()
}

/// Extends a locked range over the adjacent ranges that have the same owner and mode, because
/// `F_GETLK` should report them as one lock. Such ranges are stored separately if they were locked
/// through different open files.
fn merge_adjacent_ranges(held: &[LockedRange], mut range: LockedRange) -> LockedRange {
    let LockedRange { session, owner, is_exclusive, .. } = range;
    let alike =
        held.iter().filter(|h| h.is_held_by(session, owner) && h.is_exclusive == is_exclusive);
    for h in alike.clone() {
        if range.end_inclusive.checked_add(1) == Some(h.start) {
            range.end_inclusive = h.end_inclusive;
        }
    }
    for h in alike.rev() {
        if h.end_inclusive.checked_add(1) == Some(range.start) {
            range.start = h.start;
        }
    }
    range
}

/// Applies a lock or unlock request to `held`, the sorted list of a file's locked ranges. Adjacent
/// ranges of an owner are merged if they have the same mode and were locked through the same open
/// file.
fn apply_lock_request(
    held: &mut Vec<LockedRange>,
    session: SessionId,
    open_file_id: u64,
    lock: &RangeLockRequest,
) {
    let (own, mut rest): (Vec<LockedRange>, Vec<LockedRange>) =
        held.iter().partition(|h| h.is_held_by(session, lock.owner));
    let mut after = Vec::with_capacity(own.len() + 2);
    for h in own {
        if h.end_inclusive < lock.first_byte || lock.last_byte < h.start {
            after.push(h);
            continue;
        }
        if let Some(end) = lock.first_byte.checked_sub(1).filter(|end| h.start <= *end) {
            after.push(LockedRange { end_inclusive: end, ..h });
        }
        if let Some(start) = lock.last_byte.checked_add(1).filter(|start| *start <= h.end_inclusive)
        {
            after.push(LockedRange { start, ..h });
        }
    }
    let is_exclusive = lock.mode == LockMode::Exclusive;
    let (RangeLockRequest { first_byte, last_byte, owner, pid, .. }, mode) = (*lock, lock.mode);
    if mode != LockMode::Unlock {
        after.push(LockedRange {
            start: first_byte,
            end_inclusive: last_byte,
            session,
            owner,
            open_file_id,
            is_exclusive,
            pid,
        });
    }
    after.sort_unstable();
    for h in after {
        match rest.last_mut() {
            Some(last)
                if last.is_held_by(session, owner)
                    && (last.open_file_id, last.is_exclusive)
                        == (h.open_file_id, h.is_exclusive)
                    && last.end_inclusive.checked_add(1) == Some(h.start) =>
            {
                last.end_inclusive = h.end_inclusive;
            }
            _ => rest.push(h),
        }
    }
    rest.sort_unstable();
    *held = rest;
}

impl StateReader<'_> {
    pub(crate) fn locks(&self, inode: InodeId) -> FsResult<Vec<LockedRange>> {
        Ok(self.get_record(&key(LOCK_TABLE, &[&be_bytes(inode.0)]), "locks")?.unwrap_or_default())
    }

    /// Whether a session has locks on a file.
    pub(crate) fn has_locks(&self, session: SessionId, inode: InodeId) -> bool {
        self.0.get(&locked_inode_key(session, inode)).is_some()
    }

    /// Fails with the retryable error `Again` if another session holds the file's append lock.
    /// While a session holds that lock, other sessions must wait before they append to the file,
    /// open it for writing or set its size (R71).
    pub(crate) fn check_append_lock(&self, session: SessionId, inode: InodeId) -> FsResult<()> {
        match first_conflicting_lock(
            &self.locks(inode)?,
            session,
            &new_append_lock_request(LockMode::Exclusive),
        ) {
            Some(_) => Err(crate::deferred(RetryReason::Locked)),
            None => Ok(()),
        }
    }

    /// The sessions and owners whose locks conflict with `lock`.
    pub fn conflicting_lock_owners(
        &self,
        session: SessionId,
        inode: InodeId,
        lock: &RangeLockRequest,
    ) -> FsResult<Vec<(SessionId, u64)>> {
        let held = self.locks(inode)?;
        Ok(conflicting_locks(&held, session, *lock).map(|h| (h.session, h.owner)).collect())
    }

    /// The first lock that conflicts with `lock`.
    pub fn conflicting_lock(
        &self,
        session: SessionId,
        inode: InodeId,
        lock: &RangeLockRequest,
    ) -> FsResult<Option<ConflictingLock>> {
        let held = self.locks(inode)?;
        Ok(first_conflicting_lock(&held, session, lock)
            .map(|h| merge_adjacent_ranges(&held, *h))
            .map(|h| ConflictingLock {
                first_byte: h.start,
                last_byte: h.end_inclusive,
                is_exclusive: h.is_exclusive,
                // Report the process id only for a lock of the caller's own session: an id from
                // another host means nothing to the caller.
                holder_pid: if h.session == session { h.pid } else { 0 },
            }))
    }
}

impl CommandContext<'_> {
    /// Locks or unlocks a range of a file that the session has open.
    pub(crate) fn lock_or_unlock_range(
        &mut self,
        session: SessionId,
        inode: InodeId,
        open_file_id: u64,
        lock: &RangeLockRequest,
        wait: bool,
    ) -> FsResult<()> {
        if lock.first_byte > lock.last_byte {
            return Err(FsError::Invalid("the lock ends before it begins".into()));
        }
        if !self.reader().is_open_by_session(session, inode) {
            return Err(FsError::Stale);
        }
        let mut held = self.reader().locks(inode)?;
        if first_conflicting_lock(&held, session, lock).is_some() {
            return Err(match wait {
                true => crate::deferred(RetryReason::Locked),
                false => FsError::Locked,
            });
        }
        let before = held.len();
        apply_lock_request(&mut held, session, open_file_id, lock);
        debug_assert!(
            first_conflicting_lock(&held, session, lock).is_none(),
            "R57: two owners have conflicting locks"
        );
        // The limit also applies to an unlock in the middle of a range, because that splits the
        // range in two.
        let adds = lock.mode != LockMode::Unlock || held.len() > before;
        let is_bounded = adds && lock.owner != APPEND_LOCK_OWNER;
        if held.len() > LOCKS_PER_INODE_MAX && is_bounded {
            return Err(FsError::NoLocks);
        }
        if lock.mode != LockMode::Unlock && lock.owner != APPEND_LOCK_OWNER {
            let made_at = self.change_order_sequence;
            self.update_inode(inode, |n| {
                n.command_sequences.advance_write_or_lock_sequence(made_at)
            })?;
        }
        self.save_locks_changed_by_session(session, inode, &held)
    }

    /// Unlocks the ranges that were locked through an open file of a session.
    pub(crate) fn release_locks_of_open_file(
        &mut self,
        session: SessionId,
        inode: InodeId,
        open_file_id: u64,
    ) -> FsResult<()> {
        let mut held = self.reader().locks(inode)?;
        held.retain(|h| h.session != session || h.open_file_id != open_file_id);
        self.save_locks_changed_by_session(session, inode, &held)
    }

    /// Saves a file's locked ranges after `session` has changed them, and updates the index of the
    /// files on which that session has locks.
    fn save_locks_changed_by_session(
        &mut self,
        session: SessionId,
        inode: InodeId,
        held: &[LockedRange],
    ) -> FsResult<()> {
        self.put_locks(inode, held)?;
        let place = locked_inode_key(session, inode);
        match held.iter().any(|h| h.session == session) {
            true => self.kv.put(&place, &[]),
            false => self.kv.delete(&place),
        }
        Ok(())
    }

    /// Prepares a session to append to a file. Takes the file's append lock, which makes other
    /// sessions' appends wait. Returns the session's permission (access grant) to write the file on
    /// the data nodes. If `handle` is `None`, also opens the file.
    pub(crate) fn lock_and_open_for_append(
        &mut self,
        session: SessionId,
        inode: InodeId,
        handle: Option<HandleId>,
    ) -> FsResult<OpOutcome> {
        self.reader().check_append_lock(session, inode)?;
        if let Some(handle) = handle {
            self.reader().check_handle_in_this_shard(session, handle)?;
            if self.reader().find_open_handle(session, handle)?.is_none_or(|h| h.inode != inode) {
                return Err(FsError::Stale);
            }
        }
        // The append would land on an ended session's last writes (R71).
        if self.reader().has_change(ProtocolChange::AppendWaitsForFence)
            && self.reader().may_grow_by_fence(inode)?
        {
            let why = "data nodes have yet to say where an ended session's writes end";
            return Err(crate::retry_later_error(why));
        }
        let opened = match handle {
            None => {
                self.open_file(session, inode, OpenMode { write: true, ..OpenMode::default() })?
            }
            Some(handle) => self.renew_access_grant_for_handle(session, handle, true, 0)?,
        };
        self.lock_or_unlock_range(
            session,
            inode,
            APPEND_LOCK_OPEN_FILE_ID,
            &new_append_lock_request(LockMode::Exclusive),
            false,
        )?;
        Ok(opened)
    }

    /// Replaces all locked ranges of a file, and updates each session's count of locked ranges.
    pub(crate) fn put_locks(&mut self, inode: InodeId, held: &[LockedRange]) -> FsResult<()> {
        let mut added: BTreeMap<SessionId, i32> = BTreeMap::new();
        // An unreadable old record counts as empty, so that a repair can replace it.
        for (locks, each) in [(&self.reader().locks(inode).unwrap_or_default()[..], -1), (held, 1)]
        {
            locks.iter().for_each(|lock| *added.entry(lock.session).or_default() += each);
        }
        for (session, added) in added.into_iter().filter(|(_, added)| *added != 0) {
            self.update_session(session, |s| {
                s.locked_range_count = s.locked_range_count.saturating_add_signed(added)
            })?;
        }
        let place = key(LOCK_TABLE, &[&be_bytes(inode.0)]);
        match held.is_empty() {
            true => self.kv.delete(&place),
            false => self.kv.put_record(&place, &held.to_vec()),
        }
        Ok(())
    }

    /// Ends a session's locks on a file.
    pub(crate) fn release_locks_of_session(
        &mut self,
        session: SessionId,
        inode: InodeId,
    ) -> FsResult<()> {
        self.kv.delete(&locked_inode_key(session, inode));
        let mut held = self.reader().locks(inode)?;
        held.retain(|h| h.session != session);
        self.put_locks(inode, &held)
    }

    /// Repairs a file's locks for `ebb fsck`: deletes each lock whose session doesn't list the file
    /// as locked.
    pub(crate) fn repair_locks(&mut self, inode: InodeId) -> FsResult<()> {
        let mut held = self.reader().locks(inode)?;
        let r = self.reader();
        held.retain(|h| r.has_locks(h.session, inode));
        self.put_locks(inode, &held)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    const BYTES: usize = 24;

    /// Compares the locks with an array that has the owners and the kind for each byte.
    #[test]
    fn ranges_are_as_posix_has_them() {
        for seed in 0..300 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut held = Vec::new();
            // The last element stands for all bytes behind these.
            let mut bytes = vec![Vec::<(u64, u64, bool)>::new(); BYTES + 1];
            for _ in 0..200 {
                let (session, owner) = (rng.random_range(1..3), rng.random_range(0..2));
                let first_byte = rng.random_range(0..BYTES as u64);
                let last_byte = match rng.random_range(0..8) {
                    0 => u64::MAX,
                    _ => rng.random_range(first_byte..BYTES as u64),
                };
                let mode = match rng.random_range(0..4) {
                    0 => LockMode::Exclusive,
                    1 | 2 => LockMode::Shared,
                    _ => LockMode::Unlock,
                };
                let lock = RangeLockRequest { owner, first_byte, last_byte, mode, pid: 7 };
                let upto = last_byte.min(BYTES as u64) as usize;
                let covered = &mut bytes[first_byte as usize..=upto];
                let exclusive = mode == LockMode::Exclusive;
                let clash = mode != LockMode::Unlock
                    && covered
                        .iter()
                        .flatten()
                        .any(|(s, o, x)| (*s, *o) != (session, owner) && (*x || exclusive));
                let found = first_conflicting_lock(&held, SessionId(session), &lock);
                assert_eq!(found.is_some(), clash, "seed {seed}: {lock:?}, {held:?}");
                if clash {
                    continue;
                }
                let open_file_id = rng.random_range(1..3);
                apply_lock_request(&mut held, SessionId(session), open_file_id, &lock);
                for byte in covered {
                    byte.retain(|(s, o, _)| (*s, *o) != (session, owner));
                    if mode != LockMode::Unlock {
                        byte.push((session, owner, exclusive));
                    }
                }
                for (at, byte) in bytes.iter_mut().enumerate() {
                    let at = if at == BYTES { u64::MAX } else { at as u64 };
                    let here = held.iter().filter(|h| h.start <= at && at <= h.end_inclusive);
                    let mut here: Vec<_> =
                        here.map(|h| (h.session.0, h.owner, h.is_exclusive)).collect();
                    here.sort_unstable();
                    byte.sort_unstable();
                    assert_eq!(here, *byte, "seed {seed}, byte {at}");
                }
                let most = 4 * (BYTES + 1);
                assert!(held.len() <= most && held.is_sorted(), "seed {seed}: {held:?}");
                let is_joined = held.iter().all(|a| {
                    let a = merge_adjacent_ranges(&held, *a);
                    let next = |b: &&LockedRange| {
                        a.end_inclusive.checked_add(1) == Some(b.start)
                            || b.end_inclusive.checked_add(1) == Some(a.start)
                    };
                    let alike = |b: &LockedRange| {
                        b.is_held_by(a.session, a.owner) && b.is_exclusive == a.is_exclusive
                    };
                    !held.iter().filter(next).any(alike)
                });
                assert!(is_joined, "seed {seed}: as shown, {held:?}");
                let is_joined = held.iter().all(|a| {
                    let next = |b: &&LockedRange| a.end_inclusive.checked_add(1) == Some(b.start);
                    let alike = |b: &LockedRange| {
                        *b == LockedRange { start: b.start, end_inclusive: b.end_inclusive, ..*a }
                    };
                    !held.iter().filter(next).any(alike)
                });
                assert!(is_joined, "seed {seed}: {held:?}");
            }
        }
    }
}
