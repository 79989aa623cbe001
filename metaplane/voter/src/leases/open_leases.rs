//! The leader's table of *open leases* (docs/change/PROTOCOL.md, R59). An open lease says that a
//! client has a file open for reading. Unlike a file handle, it is only in the leader's memory, so
//! the open needs no Raft log entry.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::index::LeaseIndex;
use ebb_dataplane_protocol::hash::{HashMap, HashSet};
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::lease::{OPEN_LEASES_PER_SESSION_MAX, RECALLS_PER_REPLY_MAX};
use std::collections::BTreeMap;

#[derive(Default)]
struct SessionOpenFileLeases {
    /// The client has reported that it no longer uses leases with numbers below this one. Lease
    /// numbers rise with each lease that the leader grants.
    lowest_valid_lease_number: u64,
    /// The open files whose leases the session must return. The value is the lease's number, and
    /// whether the recall was already sent to the client.
    recall_state_by_inode: BTreeMap<InodeId, (u64, bool)>,
}

/// The table of open leases. An open lease records in the leader's memory that a session has a file
/// open for reading, so that the file isn't deleted after an unlink. The table also lists the
/// sessions that may still have open leases from an earlier leader.
///
/// An open lease doesn't expire with the client's cache lease. It ends when the session returns it,
/// or when the session ends.
#[derive(Default)]
pub struct OpenFileLeaseTable {
    term: u64,
    leases: LeaseIndex,
    /// Has an entry only for sessions that have an open lease.
    sessions: HashMap<SessionId, SessionOpenFileLeases>,
    /// The sessions that may still have files open for reading under leases from an earlier leader.
    /// This leader doesn't know which files these are. `None` until this leader has read the list
    /// of sessions from the state machine.
    prior_term_lease_holders: Option<HashSet<SessionId>>,
    /// The files that a command is about to evict. They get no open lease (R198).
    files_being_evicted: HashSet<InodeId>,
}

impl OpenFileLeaseTable {
    /// Sets the number of open leases above which the oldest are recalled (R175).
    pub fn set_leases_max(&mut self, leases_max: usize) {
        self.leases.set_leases_max(leases_max);
    }

    /// Empties the table if this voter has become the leader in a new Raft `term`. Call this before
    /// using any other method of the table.
    pub fn reset_if_new_leader_term(&mut self, term: u64) {
        if self.term != term {
            let leases = LeaseIndex::new(self.leases.leases_max());
            *self = Self { term, leases, ..Self::default() };
        }
    }

    /// Records which sessions may still have open leases from earlier leaders, and so may have any
    /// file open for reading.
    ///
    /// The state machine lists the sessions that use open leases. `sessions` must be that list,
    /// read after this leader's `term` began.
    pub fn set_prior_term_lease_holders(
        &mut self,
        term: u64,
        sessions: impl IntoIterator<Item = SessionId>,
    ) {
        if self.term == term && self.prior_term_lease_holders.is_none() {
            self.prior_term_lease_holders = Some(sessions.into_iter().collect());
        }
    }

    /// Whether this leader doesn't know yet which sessions may have files open under leases from
    /// earlier leaders. It learns that through [`Self::set_prior_term_lease_holders`].
    pub fn needs_prior_term_lease_holders(&self) -> bool {
        self.prior_term_lease_holders.is_none()
    }

    /// Records that `session` has a file open for reading (an open lease). `lease_number` is the
    /// number of the cache lease that is granted in the same reply. Returns `false` if there are
    /// too many open leases.
    ///
    /// The caller must have checked that the file still has a name, and no command may be applied
    /// between that check and this call.
    pub fn try_grant(&mut self, session: SessionId, inode: InodeId, lease_number: u64) -> bool {
        if self.leases.count_of(session) >= OPEN_LEASES_PER_SESSION_MAX
            || !self.leases.has_room_for(1)
            || self.files_being_evicted.contains(&inode)
        {
            return false;
        }
        self.leases.insert(session, inode, lease_number);
        // A recall of an earlier lease on the file says nothing about this one.
        self.sessions.entry(session).or_default().recall_state_by_inode.remove(&inode);
        true
    }

    /// If the table is full, recalls its oldest leases (R175), and calls `wake` for the session of
    /// each. Call this after granting leases.
    pub fn recall_oldest_if_full(&mut self, mut wake: impl FnMut(SessionId)) {
        for (number, inode, session) in self.leases.evict_oldest() {
            self.recall(session, inode, number, &mut wake);
        }
    }

    /// Queues the recall of one lease, and calls `wake`, unless that lease is already recalled.
    fn recall(
        &mut self,
        session: SessionId,
        inode: InodeId,
        number: u64,
        wake: &mut impl FnMut(SessionId),
    ) {
        let Some(leases) = self.sessions.get_mut(&session) else { return };
        if leases.recall_state_by_inode.get(&inode).is_none_or(|w| w.0 != number) {
            leases.recall_state_by_inode.insert(inode, (number, false));
            wake(session);
        }
    }

    /// Whether one user's `sessions` are still within their fair share of this table, and so may
    /// get leases on more open files (R122).
    pub fn can_grant_more_leases_to(&self, sessions: &[SessionId]) -> bool {
        self.leases.is_within_fair_share(sessions)
    }

    /// Forgets that `session` has these files open for reading, because it returns its leases on
    /// them. The client has closed each file, or has reopened it with a normal open, which the Raft
    /// log records.
    ///
    /// Each file comes with the number of the returned lease. If the session has since got a lease
    /// with a higher number on the file, that lease stays.
    pub fn release_returned_leases(
        &mut self,
        session: SessionId,
        files_with_lease_number: &[(InodeId, u64)],
    ) {
        self.leases.clean_up();
        for &(inode, number) in files_with_lease_number {
            if self.leases.number_of(session, inode).is_some_and(|latest| latest <= number) {
                self.remove(session, inode);
            }
        }
    }

    /// Ends each open lease of `session` whose lease number is below `lowest_valid_lease_number`.
    /// This includes all open leases that the session got from earlier leaders.
    pub fn release_leases_older_than(
        &mut self,
        session: SessionId,
        lowest_valid_lease_number: u64,
    ) {
        if let Some(prior_term_holders) = &mut self.prior_term_lease_holders {
            prior_term_holders.remove(&session);
        }
        let Some(leases) = self.sessions.get_mut(&session) else { return };
        // Nothing to do if `lowest_valid_lease_number` is unchanged. That is the usual case,
        // because the client reports the number in each of its long polls.
        if std::mem::replace(&mut leases.lowest_valid_lease_number, lowest_valid_lease_number)
            == lowest_valid_lease_number
        {
            return;
        }
        let old = self.leases.leases_of(session).filter(|l| l.1 < lowest_valid_lease_number);
        for (inode, _) in Vec::from_iter(old) {
            self.remove(session, inode);
        }
    }

    fn remove(&mut self, session: SessionId, inode: InodeId) {
        self.leases.remove(session, inode);
        if self.leases.count_of(session) == 0 {
            self.sessions.remove(&session);
        } else if let Some(leases) = self.sessions.get_mut(&session) {
            leases.recall_state_by_inode.remove(&inode);
        }
    }

    /// Forgets which files a session has open for reading, because the session has ended.
    pub fn remove_session(&mut self, session: SessionId) {
        if let Some(prior_term_holders) = &mut self.prior_term_lease_holders {
            prior_term_holders.remove(&session);
        }
        self.sessions.remove(&session);
        self.leases.remove_session(session);
    }

    /// Returns the sessions that may have one of these files open for reading under a lease. This
    /// includes every session that may still have leases from an earlier leader.
    pub fn holders(&self, files: &[InodeId]) -> HashSet<SessionId> {
        let holders = files.iter().flat_map(|file| self.leases.holders(*file)).map(|h| h.0);
        holders.chain(self.prior_term_lease_holders.iter().flatten().copied()).collect()
    }

    /// Returns all sessions that may have at least one file open under a lease, from this leader or
    /// an earlier one.
    pub fn sessions(&self) -> HashSet<SessionId> {
        self.leases
            .sessions()
            .chain(self.prior_term_lease_holders.iter().flatten().copied())
            .collect()
    }

    /// Returns `true` if an unlinked file may be deleted, because no session has it open for
    /// reading under a lease. An unlinked file gets no new leases, so the answer stays true.
    /// Returns `false` for every file while some session may still have leases from an earlier
    /// leader.
    ///
    /// If the file has leases from this leader, queues their recalls, and calls `wake` for each
    /// session whose recall is new.
    pub fn recall_and_check_file_is_unopened(
        &mut self,
        inode: InodeId,
        mut wake: impl FnMut(SessionId),
    ) -> bool {
        let holders = Vec::from_iter(self.leases.holders(inode));
        for &(session, number) in &holders {
            self.recall(session, inode, number, &mut wake);
        }
        holders.is_empty() && self.prior_term_lease_holders.as_ref().is_some_and(HashSet::is_empty)
    }

    /// Like [`Self::recall_and_check_file_is_unopened`], for a file that still has its name. If it
    /// returns `true`, the file gets no open lease until [`Self::end_evictions`]. An open then goes
    /// through the Raft log, which orders it before or after the eviction.
    pub fn try_begin_eviction(&mut self, inode: InodeId, wake: impl FnMut(SessionId)) -> bool {
        let is_unopened = self.recall_and_check_file_is_unopened(inode, wake);
        self.files_being_evicted.extend(is_unopened.then_some(inode));
        is_unopened
    }

    /// Allows open leases on all files again. Call this when an eviction command was applied.
    pub fn end_evictions(&mut self) {
        self.files_being_evicted.clear();
    }

    /// Returns up to `RECALLS_PER_REPLY_MAX` open files whose leases a session must return, each
    /// with its lease number, and marks these recalls as sent. If the client still uses such a
    /// file, it first repeats the open as a Raft command, which keeps the file from being deleted.
    pub fn next_recalls_to_send(&mut self, session: SessionId) -> Vec<(InodeId, u64)> {
        let Some(leases) = self.sessions.get_mut(&session) else { return Vec::new() };
        let first = leases.recall_state_by_inode.iter_mut().take(RECALLS_PER_REPLY_MAX);
        first
            .map(|(inode, (number, told))| {
                *told = true;
                (*inode, *number)
            })
            .collect()
    }

    /// Whether the leader waits for this session to return a lease.
    pub fn has_recalls(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|leases| !leases.recall_state_by_inode.is_empty())
    }

    /// Whether the leader wants a lease on an open file back from this session, and hasn't told the
    /// client yet.
    pub fn has_unsent_recalls(&self, session: SessionId) -> bool {
        let wanted = self.sessions.get(&session).map(|b| &b.recall_state_by_inode);
        wanted.is_some_and(|w| w.values().take(RECALLS_PER_REPLY_MAX).any(|(_, told)| !told))
    }
}
