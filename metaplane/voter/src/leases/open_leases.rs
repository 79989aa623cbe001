//! The leader's table of open leases: the files that clients have open without a handle in the log
//! (docs/change/PROTOCOL.md, R59).

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use ebb_dataplane_protocol::hash::{HashMap, HashSet};
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::lease::{OPEN_LEASES_PER_SESSION_MAX, RECALLS_PER_REPLY_MAX};
use std::collections::BTreeMap;

/// Maximum number of open leases of all sessions together.
const OPEN_LEASES_MAX: usize = 2_000_000;

#[derive(Default)]
struct SessionOpenLeases {
    files: HashSet<InodeId>,
    /// The lowest lease number that an open lease of this session can still have, as the client
    /// last reported.
    lowest_valid_lease_number: u64,
    /// The files whose open leases are recalled. Each has the number of its latest open lease, and
    /// whether the client has been sent the recall.
    recalls_by_inode: BTreeMap<InodeId, (u64, bool)>,
}

/// The open leases that this leader has granted, and the sessions that may still have open leases
/// from an earlier leader.
///
/// An open lease doesn't expire with the lease on the client's cache. It ends when the session
/// returns the file, or when the session ends.
#[derive(Default)]
pub struct OpenLeaseTable {
    term: u64,
    holders_and_lease_numbers_by_inode: HashMap<InodeId, Vec<(SessionId, u64)>>,
    sessions: HashMap<SessionId, SessionOpenLeases>,
    open_lease_count: usize,
    /// The sessions that may still have open leases from an earlier leader. `None` until this
    /// leader has read that list from the state.
    prior_term_lease_holders: Option<HashSet<SessionId>>,
}

impl OpenLeaseTable {
    /// Notes that this voter leads in `term`. Must come before every other call.
    pub fn reset_if_new_leader_term(&mut self, term: u64) {
        if self.term != term {
            *self = Self { term, ..Self::default() };
        }
    }

    /// Sets the sessions that may have open leases from earlier leaders. These are the sessions
    /// that the state machine listed as allowed to have open leases, at or after the start of this
    /// leadership.
    pub fn set_prior_term_lease_holders(
        &mut self,
        term: u64,
        sessions: impl IntoIterator<Item = SessionId>,
    ) {
        if self.term == term && self.prior_term_lease_holders.is_none() {
            self.prior_term_lease_holders = Some(sessions.into_iter().collect());
        }
    }

    /// Whether this leader doesn't know yet which sessions may have open leases from earlier
    /// leaders ([`Self::set_prior_term_lease_holders`]).
    pub fn are_prior_term_holders_unknown(&self) -> bool {
        self.prior_term_lease_holders.is_none()
    }

    /// Grants `session` an open lease on a file, with the `number` of a lease on its cache. The
    /// file must have a name, and no command may be applied between reading the file and this call.
    /// Returns `false` if there are too many open leases.
    pub fn try_grant_open_lease(
        &mut self,
        session: SessionId,
        inode: InodeId,
        lease_number: u64,
    ) -> bool {
        let has = self.sessions.get(&session).map_or(0, |b| b.files.len());
        if has >= OPEN_LEASES_PER_SESSION_MAX || self.open_lease_count >= OPEN_LEASES_MAX {
            return false;
        }
        let leases = self.sessions.entry(session).or_default();
        let holders = self.holders_and_lease_numbers_by_inode.entry(inode).or_default();
        if leases.files.insert(inode) {
            self.open_lease_count += 1;
            holders.push((session, lease_number));
        } else if let Some(holder) = holders.iter_mut().find(|h| h.0 == session) {
            holder.1 = lease_number;
        }
        true
    }

    /// Whether the sessions of one user may get more open leases (R122).
    pub fn can_grant_more_leases_to(&self, sessions: &[SessionId]) -> bool {
        let own = sessions.iter().filter_map(|s| self.sessions.get(s)).map(|b| b.files.len()).sum();
        ebb_dataplane_protocol::share::fair_share_allows_entry(
            OPEN_LEASES_MAX,
            self.open_lease_count,
            own,
        )
    }

    /// Ends the open leases that `session` returns, because it has closed the files or has got
    /// handles for them. Each file comes with a lease number; a newer open lease on the file stays.
    pub fn release_returned_leases(
        &mut self,
        session: SessionId,
        files_with_lease_number: &[(InodeId, u64)],
    ) {
        for &(inode, number) in files_with_lease_number {
            let holders = self.holders_and_lease_numbers_by_inode.get(&inode).into_iter().flatten();
            if holders.into_iter().any(|h| h.0 == session && h.1 <= number) {
                self.remove(session, inode);
            }
        }
    }

    /// Ends all open leases of `session` with numbers below `since`, whichever leader granted them.
    pub fn release_leases_older_than(
        &mut self,
        session: SessionId,
        lowest_valid_lease_number: u64,
    ) {
        if let Some(unsettled) = &mut self.prior_term_lease_holders {
            unsettled.remove(&session);
        }
        let Some(leases) = self.sessions.get_mut(&session) else { return };
        // Nothing to do if the number is unchanged. That is the usual case, because every `Watch`
        // call reports the number.
        if std::mem::replace(&mut leases.lowest_valid_lease_number, lowest_valid_lease_number)
            == lowest_valid_lease_number
        {
            return;
        }
        let old = |inode: &&InodeId| {
            let holders = self.holders_and_lease_numbers_by_inode.get(inode).into_iter().flatten();
            holders.into_iter().any(|h| h.0 == session && h.1 < lowest_valid_lease_number)
        };
        for inode in leases.files.iter().filter(old).copied().collect::<Vec<_>>() {
            self.remove(session, inode);
        }
    }

    fn remove(&mut self, session: SessionId, inode: InodeId) {
        if let Some(leases) = self.sessions.get_mut(&session) {
            self.open_lease_count -= usize::from(leases.files.remove(&inode));
            leases.recalls_by_inode.remove(&inode);
            if leases.files.is_empty() {
                self.sessions.remove(&session);
            }
        }
        if let Some(holders) = self.holders_and_lease_numbers_by_inode.get_mut(&inode) {
            holders.retain(|h| h.0 != session);
            if holders.is_empty() {
                self.holders_and_lease_numbers_by_inode.remove(&inode);
            }
        }
    }

    /// Deletes the open leases of a session that has ended.
    pub fn remove_session(&mut self, session: SessionId) {
        if let Some(unsettled) = &mut self.prior_term_lease_holders {
            unsettled.remove(&session);
        }
        let files = self.sessions.get(&session).map(|b| b.files.clone()).unwrap_or_default();
        for inode in files {
            self.remove(session, inode);
        }
    }

    /// Sessions that may have an open lease on one of these files.
    pub fn holders(&self, files: &[InodeId]) -> HashSet<SessionId> {
        let holders = files
            .iter()
            .filter_map(|file| self.holders_and_lease_numbers_by_inode.get(file))
            .flatten();
        holders
            .map(|h| &h.0)
            .chain(self.prior_term_lease_holders.iter().flatten())
            .copied()
            .collect()
    }

    /// Sessions that may have any open lease.
    pub fn sessions(&self) -> HashSet<SessionId> {
        self.sessions
            .keys()
            .chain(self.prior_term_lease_holders.iter().flatten())
            .copied()
            .collect()
    }

    /// Whether an unlinked file may be deleted: no session has an open lease on it, and none will
    /// get one. Any existing open lease is recalled, and `wake` is called for each session that
    /// doesn't know of the recall yet.
    pub fn is_deletable_else_recall_leases(
        &mut self,
        inode: InodeId,
        mut wake: impl FnMut(SessionId),
    ) -> bool {
        let Some(holders) = self.holders_and_lease_numbers_by_inode.get(&inode) else {
            return self.prior_term_lease_holders.as_ref().is_some_and(HashSet::is_empty);
        };
        for &(session, number) in holders {
            let Some(leases) = self.sessions.get_mut(&session) else { continue };
            if leases.recalls_by_inode.get(&inode).is_none_or(|w| w.0 != number) {
                leases.recalls_by_inode.insert(inode, (number, false));
                wake(session);
            }
        }
        false
    }

    /// Returns the files whose open leases a session must give back, each with its lease number,
    /// and marks those recalls as sent. The session then closes each file, or opens it with a
    /// handle.
    pub fn next_recalls_to_send(&mut self, session: SessionId) -> Vec<(InodeId, u64)> {
        let Some(leases) = self.sessions.get_mut(&session) else { return Vec::new() };
        let first = leases.recalls_by_inode.iter_mut().take(RECALLS_PER_REPLY_MAX);
        first
            .map(|(inode, (number, told))| {
                *told = true;
                (*inode, *number)
            })
            .collect()
    }

    /// Whether a session has recalls of open leases that it hasn't been sent yet.
    pub fn has_unsent_recalls(&self, session: SessionId) -> bool {
        let wanted = self.sessions.get(&session).map(|b| &b.recalls_by_inode);
        wanted.is_some_and(|w| w.values().take(RECALLS_PER_REPLY_MAX).any(|(_, told)| !told))
    }
}
