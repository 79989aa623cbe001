//! The leases on metadata that clients cache (docs/change/PROTOCOL.md, R52 to R55). Used where
//! commands are applied and where replies wait. [`ebb_metaplane_protocol::lease`] has the rules.
//!
//! When a client reads an inode, [`Leases`] (`table`) notes that the client has cached it. When a
//! command changes the inode, the table queues a recall for that client's next watch call. The
//! command's reply waits until the client has confirmed the recall, or its lease has expired.
//! `grace` lists the inodes that only a client's kernel may still use (R171).
//! `open_leases` lists the files that clients have open without a handle in the log (R59).
//!
//! Those three files have no I/O and no clock. This file adds the lock, the clock and the waiting.
//! `client/src/lease` simulates them together with the client's cache.

mod grace;
mod open_leases;
mod table;

pub use open_leases::OpenLeaseTable;
pub use table::{Leases, RecallExemption};

use ebb_dataplane_protocol::hash::{HashMap, HashSet};
use ebb_dataplane_protocol::{InodeId, Sequence, SessionId};
use ebb_metaplane_protocol::lease::{Lease, WATCH_REPLY_DELAY_MAX, Watch, WatchReply, shard_of};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;
use tokio::sync::Notify;

/// The ids of the changes to cached metadata whose recalls must be confirmed before a reply is
/// sent.
pub type Waits = Vec<u64>;

/// Identifies the commands that are applied for a client's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CommandId {
    /// The command in the metadata shard that got the request.
    Request(SessionId, Sequence),
    /// The commands of a transaction in the shard from which it moves a name.
    Transaction(u128),
}

/// The table of clients' leases on cached metadata, shared by the tasks that apply commands and
/// those that reply.
#[derive(Default)]
pub struct SharedLeases {
    state: Mutex<LeaseState>,
    /// Set while no client has a lease and no reply waits for a recall. Lets callers skip the
    /// mutex.
    idle: AtomicBool,
    /// Set while some change to cached metadata has unconfirmed recalls, or a session has a grace
    /// period. Replies that show those inodes have to wait.
    changes: AtomicBool,
    /// Notified when all recalls of a change are answered, or their leases have ended.
    settled: Notify,
}

#[derive(Default)]
struct LeaseState {
    leases: Leases,
    open_leases: OpenLeaseTable,
    /// For each session with a pending `Watch` call (a long poll), the notification that wakes the
    /// call when there is a recall.
    watch_calls: HashMap<SessionId, Arc<Notify>>,
    /// Sessions that get no new leases of any kind, because their user has too many (R122).
    withheld: HashSet<SessionId>,
    /// The directories whose delegations are recalled, by holding session. The session's next
    /// `Watch` reply carries them.
    names: HashMap<SessionId, HashSet<InodeId>>,
    /// For each command in flight, its session, and the directories whose entries that client
    /// keeps cached.
    recall_exempt: HashMap<CommandId, (SessionId, Vec<(InodeId, u64)>)>,
}

impl LeaseState {
    fn grant(&mut self, session: SessionId, inodes: &[InodeId]) -> Option<Lease> {
        let is_allowed = !self.withheld.contains(&session);
        is_allowed.then(|| self.leases.grant(session, inodes, Instant::now())).flatten()
    }
}

/// The guard of [`SharedLeases::exempt_from_recall`]. Dropping it ends the exemption from recalls.
pub struct ExemptionGuard<'a>(&'a SharedLeases, CommandId);

impl Drop for ExemptionGuard<'_> {
    fn drop(&mut self) {
        self.0.state().recall_exempt.remove(&self.1);
    }
}

impl std::fmt::Debug for SharedLeases {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedLeases").field("held", &self.state().leases.held()).finish()
    }
}

impl SharedLeases {
    pub fn new() -> Self {
        Self { idle: AtomicBool::new(true), ..Self::default() }
    }

    fn state(&self) -> MutexGuard<'_, LeaseState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `f` on the locked lease tables. Then updates the lock-free flags, and wakes waiting
    /// replies if a change has no more recalls.
    fn with<T>(&self, f: impl FnOnce(&mut LeaseState) -> T) -> T {
        let mut state = self.state();
        let (before, timer) = (state.leases.change_count(), state.leases.first_timer());
        let result = f(&mut state);
        let after = state.leases.change_count();
        self.idle.store(state.leases.is_idle(), Ordering::SeqCst);
        self.changes.store(after > 0 || state.leases.has_grace_periods(), Ordering::SeqCst);
        // Replies sleep until the first timer or lease ends, so an earlier timer has to wake them.
        let is_earlier = |first| timer.is_none_or(|timer| first < timer);
        if after < before || state.leases.first_timer().is_some_and(is_earlier) {
            self.settled.notify_waiters();
        }
        result
    }

    /// Tells the lease tables that this voter leads the metadata shard in `term`. If the term is
    /// new, they forget all earlier leases.
    pub fn lead(&self, shard: u8, term: u64) {
        self.with(|s| {
            s.leases.lead(shard, term);
            s.open_leases.lead(term);
        });
    }

    /// Whether no client has a lease, so that commands need no tracking. The answer stays true
    /// while the caller applies commands: a lease is granted only within a read of the state, and
    /// the caller's write lock excludes reads. A grace period may begin meanwhile, but it matters
    /// only after a command that has yet to be proposed.
    pub fn is_idle(&self) -> bool {
        self.idle.load(Ordering::SeqCst)
    }

    /// Whether any client has a lease on the inode.
    pub fn is_held(&self, inode: InodeId) -> bool {
        self.state().leases.is_held(inode)
    }

    /// Whether replies may have to wait: for unconfirmed recalls of cached metadata, or for the end
    /// of a grace period.
    pub fn has_changes(&self) -> bool {
        self.changes.load(Ordering::SeqCst)
    }

    /// Exempts `dirs` from being recalled from a session by that session's own command with this
    /// sequence number, for as long as the returned guard exists. The client updates its cache of
    /// those directories itself.
    pub fn exempt_from_recall(
        &self,
        command: CommandId,
        session: SessionId,
        dirs: Vec<(InodeId, u64)>,
    ) -> Option<ExemptionGuard<'_>> {
        if dirs.is_empty() {
            return None;
        }
        self.state().recall_exempt.insert(command, (session, dirs));
        Some(ExemptionGuard(self, command))
    }

    /// The epoch that a client had in a metadata shard when it sent a request that is still in
    /// flight; 0: none.
    pub fn epoch_of_request(&self, command: CommandId, shard: u8) -> u64 {
        let state = self.state();
        let epochs =
            state.recall_exempt.get(&command).into_iter().flat_map(|(_, dirs)| dirs).map(|d| d.1);
        epochs.filter(|epoch| shard_of(*epoch) == shard).max().unwrap_or(0)
    }

    /// See [`Leases::begin_grace`].
    pub fn begin_grace(&self, session: SessionId, inodes: &[InodeId]) {
        if !inodes.is_empty() {
            self.with(|s| s.leases.begin_grace(session, inodes, Instant::now()));
        }
    }

    /// See [`Leases::in_grace`].
    pub fn in_grace(&self, session: SessionId) -> Vec<InodeId> {
        self.state().leases.in_grace(session)
    }

    /// See [`Leases::kernel_waits`].
    pub fn kernel_waits(&self) -> u64 {
        self.state().leases.kernel_waits()
    }

    /// Marks a directory that all users change, so that replies which show it wait only for its own
    /// recalls. See [`Leases::set_apart`].
    pub fn set_apart(&self, dir: InodeId) {
        self.state().leases.set_apart(dir);
    }

    /// Records an applied command. `by` is set if a client's request has caused it.
    pub fn applied(&self, read: &[InodeId], written: &[InodeId], by: Option<CommandId>) -> Waits {
        self.with(|s| {
            let exemption = by.and_then(|by| s.recall_exempt.get(&by));
            let exemption =
                exemption.map(|(session, dirs)| RecallExemption { session: *session, dirs });
            let now = Instant::now();
            let mut waits = s.leases.applied(read, written, exemption, now);
            if let Some(CommandId::Request(session, _)) = by {
                waits.extend(s.leases.note_read_in_grace(session, read, now));
            }
            for session in s.leases.recalled() {
                if let Some(call) = s.watch_calls.get(&session) {
                    call.notify_one();
                }
            }
            waits
        })
    }

    /// Returns the changes whose recalls a reply that shows these inodes must wait for. Must be
    /// called within the read of the state that returned the inodes. A reply to a session, which is
    /// then given as `reader`, also waits for the grace periods of other sessions.
    pub fn waits_for(&self, reader: Option<SessionId>, seen: &[InodeId]) -> Waits {
        if seen.is_empty() {
            return Waits::new();
        }
        self.with(|s| {
            let mut waits = s.leases.note_read(seen);
            let now = Instant::now();
            waits.extend(reader.and_then(|reader| s.leases.note_read_in_grace(reader, seen, now)));
            waits
        })
    }

    /// Whether a reply that shows this inode can be sent without waiting for recalls. Must be
    /// called within the read of the state that returned the inode.
    pub fn is_settled(&self, inode: InodeId) -> bool {
        !self.has_changes() || self.state().leases.is_settled(inode)
    }

    /// Grants a session a lease to cache these inodes. Must be called within the read of the state
    /// from which the client gets the inodes.
    pub fn grant(&self, session: SessionId, inodes: &[InodeId]) -> Option<Lease> {
        self.with(|s| s.grant(session, inodes))
    }

    /// Grants a cache lease on `inodes`, and open leases on up to the first `files` of those
    /// inodes, which must not be unlinked. Returns the cache lease and the number of leading inodes
    /// that got an open lease, or `None` if no inode got one.
    pub fn grant_open(
        &self,
        session: SessionId,
        inodes: &[InodeId],
        files: usize,
    ) -> Option<(Lease, usize)> {
        self.with(|s| {
            let lease = s.grant(session, inodes)?;
            let give_open_lease =
                |file: &&InodeId| s.open_leases.grant(session, **file, lease.number);
            Some((lease, inodes.iter().take(files).take_while(give_open_lease).count()))
                .filter(|(_, n)| *n > 0)
        })
    }

    /// Whether this leader has yet to call [`Self::record_earlier_open_leases`].
    pub fn needs_earlier_open_leases(&self) -> bool {
        self.state().open_leases.is_new()
    }

    /// Records the sessions that may have open leases from leaders before `term`.
    pub fn record_earlier_open_leases(&self, term: u64, sessions: Vec<SessionId>) {
        self.state().open_leases.earlier(term, sessions);
    }

    /// The sessions that may have files open under a lease.
    pub fn open_lease_holders(&self) -> HashSet<SessionId> {
        self.state().open_leases.sessions()
    }

    /// The sessions that may still have these unlinked files open under a lease.
    pub fn open_lease_holders_of(&self, files: &[InodeId]) -> HashSet<SessionId> {
        self.state().open_leases.holders(files)
    }

    /// Returns those of these files that have no open lease. Recalls the open leases of the others.
    pub fn recall_open_leases(&self, files: &[InodeId]) -> Vec<InodeId> {
        let mut state = self.state();
        let LeaseState { open_leases, watch_calls, .. } = &mut *state;
        let mut wake = |session| {
            if let Some(call) = watch_calls.get(&session) {
                call.notify_one();
            }
        };
        files.iter().copied().filter(|file| open_leases.may_go(*file, &mut wake)).collect()
    }

    /// Whether a client has so few leases that it may also get leases on prefetched inodes, which
    /// it didn't ask for.
    pub fn has_few_leases(&self, session: SessionId) -> bool {
        self.state().leases.has_ample_capacity(session)
    }

    /// Records that a client has dropped these inodes from its cache without a recall.
    pub fn dropped(&self, session: SessionId, inodes: &[(InodeId, u64)]) {
        if !inodes.is_empty() {
            self.with(|s| s.leases.dropped(session, inodes));
        }
    }

    /// Drops all leases, open leases and pending recalls of a session that has ended.
    pub fn forget(&self, session: SessionId) {
        self.with(|s| {
            s.leases.forget(session);
            s.open_leases.forget(session);
            s.watch_calls.remove(&session);
            s.names.remove(&session);
        });
    }

    /// Whether a session caches metadata.
    pub fn has_client(&self, session: SessionId) -> bool {
        !self.is_idle() && self.state().leases.has_client(session)
    }

    /// Handles the first part of a `Watch` call, the long poll with which a client renews its lease
    /// and confirms recalls. The session must be live, and the caller must have confirmed this
    /// voter's leadership after the call arrived.
    pub fn watch(&self, session: SessionId, watch: &Watch) -> WatchReply {
        self.with(|s| {
            s.open_leases.returned(session, &watch.returned_open_leases);
            let answer = s.leases.watch(session, watch, Instant::now());
            // The client's report that its older open leases have ended counts only if it names the
            // present lease epoch. Another epoch belongs to another leader, or to a lease that has
            // ended.
            if watch.open_leases_epoch != 0 && watch.open_leases_epoch == answer.epoch {
                s.open_leases.settled(session, answer.epoch);
            }
            answer
        })
    }

    /// Decides which users have used up their share of leases or open leases, and get no more.
    /// `sessions` lists each session that was opened with a token, with its user.
    pub fn enforce_user_shares(&self, sessions: &[(SessionId, ebb_dataplane_protocol::UserId)]) {
        let mut users = std::collections::BTreeMap::<_, Vec<_>>::new();
        sessions.iter().for_each(|(session, user)| users.entry(user).or_default().push(*session));
        let mut s = self.state();
        users.retain(|_, own| {
            !s.leases.has_capacity_for(own) || !s.open_leases.has_capacity_for(own)
        });
        s.withheld = users.into_values().flatten().collect();
    }

    /// Recalls the delegation of `dir` from a session (R49). Returns `false` if the client has no
    /// live lease, and so can't be making changes now.
    pub fn recall_delegation(&self, session: SessionId, dir: InodeId) -> bool {
        let mut state = self.state();
        if state.leases.has_client(session) {
            state.names.entry(session).or_default().insert(dir);
            if let Some(call) = state.watch_calls.get(&session) {
                call.notify_one();
            }
        }
        state.leases.has_lease(session, Instant::now())
    }

    /// Handles the second part of a `Watch` call (a client's long poll): waits until there is a
    /// recall to report, or until the poll's time is up.
    pub async fn finish_watch(&self, session: SessionId, answer: WatchReply) -> WatchReply {
        let mut answer = self.wait_for_recalls(session, answer).await;
        let names = self.state().names.remove(&session);
        answer.recalled_delegations = names.into_iter().flatten().collect();
        answer
    }

    async fn wait_for_recalls(&self, session: SessionId, mut answer: WatchReply) -> WatchReply {
        if answer.epoch == 0 || !answer.recalled_inodes.is_empty() || answer.lease_ms == 0 {
            return answer;
        }
        let call: Arc<Notify> = Arc::default();
        // Only the latest call of a session gets the recalls.
        if let Some(before) = self.state().watch_calls.insert(session, Arc::clone(&call)) {
            before.notify_one();
        }
        let (recalled, through) = self.with(|s| s.leases.recalls(session, answer.epoch));
        (answer.recalled_inodes, answer.last_recall_number) =
            (recalled, through.max(answer.last_recall_number));
        if answer.recalled_inodes.is_empty() && !self.has_other_recalls(session) {
            let _ = tokio::time::timeout(WATCH_REPLY_DELAY_MAX, call.notified()).await;
            self.with(|s| {
                if s.watch_calls.get(&session).is_some_and(|c| Arc::ptr_eq(c, &call)) {
                    s.watch_calls.remove(&session);
                    let (recalled, through) = s.leases.recalls(session, answer.epoch);
                    (answer.recalled_inodes, answer.last_recall_number) =
                        (recalled, through.max(answer.last_recall_number));
                }
            });
        }
        answer.recalled_open_leases = self.state().open_leases.wanted(session);
        answer
    }

    /// Whether a session has recalls of open leases or of delegations that it must be told about.
    fn has_other_recalls(&self, session: SessionId) -> bool {
        let state = self.state();
        state.open_leases.is_wanted(session) || state.names.contains_key(&session)
    }

    /// Waits until no client can still use what it cached before the changes `waits`: each recall
    /// is confirmed, or its lease has expired.
    pub async fn settle(&self, waits: &[u64]) {
        loop {
            let settled = self.settled.notified();
            tokio::pin!(settled);
            settled.as_mut().enable();
            let end = {
                let state = self.state();
                if !state.leases.is_pending(waits) {
                    return;
                }
                state.leases.next_end()
            };
            let Some(end) = end else { return };
            if tokio::time::timeout_at(end.into(), settled).await.is_err() {
                self.with(|s| s.leases.expire(Instant::now()));
            }
        }
    }
}
