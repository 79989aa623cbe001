//! A bounded set of leases, indexed by session, by inode and by age. The table of cache leases and
//! the table of open leases each have one.
//!
//! No operation takes longer because other sessions have leases. When the set is too large, it
//! names the oldest leases, and its table recalls them.
//!
//! **R172 No call and no command walks all clients.** The leader indexes its leases by session, by
//! inode and by age, its clients by deadline, and the changes that replies wait for by inode. A
//! recall wakes only its client's call, and a confirmation only the replies that waited for it. The
//! leases of a removed client are freed in small steps.
//!
//! The state machine keeps the ids of the last 4,096 sessions that ended. A data node gets only the
//! token sessions that have ended or begun since its version of the list (R118). A further metadata
//! shard asks the first about each of its sessions once, and from then on is told the ends. A peer
//! that is further behind, or of another incarnation, starts again with all sessions. *Prevents*:
//! the leader's work grows with the square of the number of clients. *Costs*: each second the
//! leader reads the sessions that have tokens or open leases, and each further shard reads the ids
//! of its own sessions. After a change of the user table, each data node gets the whole list.
//!
//! **R175 A full table recalls its oldest leases.** Above `leases_max` the leader *evicts* the
//! leases that it granted longest ago, of any client, with ordinary recalls. No reply waits for an
//! eviction. But an evicted lease counts until its client has confirmed, so a change in between
//! waits for that client, and for its kernel (R85). A later lease on the same inode stays (R54).
//! Open leases have a table with the same limit, and are evicted as in R167. Both tables have room
//! for half as many again, and refuse leases only beyond that. *Prevents*: some clients keep leases
//! that they no longer use, and each open for reading becomes a log entry. *Costs*: if clients hang
//! while they have the oldest open leases, opens may be logged until their sessions end.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::share::is_user_within_table_fair_share;
use ebb_dataplane_protocol::{InodeId, SessionId};
use std::collections::{BTreeSet, VecDeque, hash_map};

/// The limit of a table that was given none.
const LEASES_MAX_DEFAULT: usize = 2_000_000;
/// How far one eviction goes below the limit, at most. A client then gets many recalls with one
/// reply, and the leader's lock is still held for only a few milliseconds.
const EVICTION_BATCH_MAX: usize = 8_192;
/// How many leases of removed sessions one call of [`LeaseIndex::clean_up`] frees.
const CLEANUP_STEPS_PER_CALL: usize = 256;

/// See the head of this file.
pub(super) struct LeaseIndex {
    /// Above this number the oldest leases are evicted. An evicted lease stays until its client
    /// confirms the recall, so the set has room for half as many again.
    leases_max: usize,
    len: usize,
    /// Each session's leases, with their numbers. Only this map decides whether a lease exists.
    by_session: HashMap<SessionId, HashMap<InodeId, u64>>,
    by_inode: BTreeSet<(InodeId, SessionId)>,
    /// The leases that were not evicted yet, by their numbers, which rise with time.
    by_age: BTreeSet<(u64, InodeId, SessionId)>,
    /// The former leases of removed sessions, which are still in `by_inode` and `by_age`. They are
    /// freed in small steps, because a thousand sessions may end at once.
    abandoned: VecDeque<(SessionId, hash_map::IntoIter<InodeId, u64>)>,
}

impl Default for LeaseIndex {
    fn default() -> Self {
        Self::new(LEASES_MAX_DEFAULT)
    }
}

impl LeaseIndex {
    pub(super) fn new(leases_max: usize) -> Self {
        Self {
            leases_max,
            len: 0,
            by_session: HashMap::default(),
            by_inode: BTreeSet::new(),
            by_age: BTreeSet::new(),
            abandoned: VecDeque::new(),
        }
    }

    pub(super) fn leases_max(&self) -> usize {
        self.leases_max
    }

    pub(super) fn set_leases_max(&mut self, leases_max: usize) {
        self.leases_max = leases_max;
    }

    pub(super) fn count(&self) -> usize {
        self.len
    }

    pub(super) fn count_of(&self, session: SessionId) -> usize {
        self.by_session.get(&session).map_or(0, |leases| leases.len())
    }

    fn capacity(&self) -> usize {
        self.leases_max.saturating_add(self.leases_max / 2)
    }

    pub(super) fn has_room_for(&self, count: usize) -> bool {
        self.len + count <= self.capacity()
    }

    /// Whether the set is well above its limit, because clients are slow to confirm evictions.
    pub(super) fn is_overfull(&self) -> bool {
        self.len.saturating_sub(self.leases_max) > self.leases_max / 8
    }

    /// Whether the user who has these sessions may get more leases (R122).
    pub(super) fn is_within_fair_share(&self, sessions: &[SessionId]) -> bool {
        let own = sessions.iter().map(|session| self.count_of(*session)).sum();
        is_user_within_table_fair_share(self.capacity(), self.len, own)
    }

    /// The number of the session's lease on `inode`, if it has one.
    pub(super) fn number_of(&self, session: SessionId, inode: InodeId) -> Option<u64> {
        self.by_session.get(&session)?.get(&inode).copied()
    }

    /// The sessions that have a lease on `inode`, each with the lease's number.
    pub(super) fn holders(&self, inode: InodeId) -> impl Iterator<Item = (SessionId, u64)> {
        self.by_inode
            .range((inode, SessionId(0))..=(inode, SessionId(u64::MAX)))
            .filter_map(move |(_, session)| Some((*session, self.number_of(*session, inode)?)))
    }

    /// The session's leases, each with its number.
    pub(super) fn leases_of(&self, session: SessionId) -> impl Iterator<Item = (InodeId, u64)> {
        self.by_session.get(&session).into_iter().flatten().map(|(inode, number)| (*inode, *number))
    }

    /// The sessions that have at least one lease.
    pub(super) fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.by_session.keys().copied()
    }

    /// Adds a lease, or gives an existing lease a new number, which makes it the youngest.
    pub(super) fn insert(&mut self, session: SessionId, inode: InodeId, number: u64) {
        // Freeing is faster than adding, so abandoned leases never make the set grow.
        self.free_abandoned(2);
        match self.by_session.entry(session).or_default().insert(inode, number) {
            Some(earlier) => _ = self.by_age.remove(&(earlier, inode, session)),
            None => {
                self.len += 1;
                self.by_inode.insert((inode, session));
            }
        }
        self.by_age.insert((number, inode, session));
    }

    pub(super) fn remove(&mut self, session: SessionId, inode: InodeId) {
        let Some(leases) = self.by_session.get_mut(&session) else { return };
        let Some(number) = leases.remove(&inode) else { return };
        if leases.is_empty() {
            self.by_session.remove(&session);
        }
        self.len -= 1;
        self.by_inode.remove(&(inode, session));
        self.by_age.remove(&(number, inode, session));
    }

    /// Removes all leases of a session, in constant time.
    pub(super) fn remove_session(&mut self, session: SessionId) {
        if let Some(leases) = self.by_session.remove(&session) {
            self.len -= leases.len();
            self.abandoned.push_back((session, leases.into_iter()));
        }
    }

    /// Frees some of the memory that removed sessions have left. Call this regularly.
    pub(super) fn clean_up(&mut self) {
        self.free_abandoned(CLEANUP_STEPS_PER_CALL);
    }

    fn free_abandoned(&mut self, mut steps: usize) {
        while steps > 0
            && let Some((session, leases)) = self.abandoned.front_mut()
        {
            let session = *session;
            let Some((inode, number)) = leases.next() else {
                self.abandoned.pop_front();
                continue;
            };
            steps -= 1;
            self.by_age.remove(&(number, inode, session));
            // The session may have come back, and have a new lease on the inode.
            if self.number_of(session, inode).is_none() {
                self.by_inode.remove(&(inode, session));
            }
        }
    }

    /// If the set is above its limit, returns its oldest leases as (number, inode, session). The
    /// caller must recall them, and remove each one when its client has confirmed that. No lease is
    /// returned twice.
    pub(super) fn evict_oldest(&mut self) -> Vec<(u64, InodeId, SessionId)> {
        // While abandoned leases are left, each new lease takes the place of one of them.
        if self.by_age.len() <= self.leases_max || !self.abandoned.is_empty() {
            return Vec::new();
        }
        let batch = (self.leases_max / 16).min(EVICTION_BATCH_MAX);
        let count = self.by_age.len() - self.leases_max + batch;
        std::iter::from_fn(|| self.by_age.pop_first()).take(count).collect()
    }

    /// The number of entries in the larger index, abandoned leases included.
    #[cfg(test)]
    pub(super) fn stored_count(&self) -> usize {
        self.by_inode.len().max(self.by_age.len())
    }
}
