//! The leases on metadata that clients cache (docs/change/PROTOCOL.md, R52 to R55). Used where
//! commands are applied and where replies wait. [`ebb_metaplane_protocol::lease`] has the rules.
//!
//! When a client reads an inode, [`CacheLeaseTable`] (`table`) notes that the client has cached it. When a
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
pub use table::{CacheLeaseTable, RecallExemption};

use ebb_dataplane_protocol::hash::{HashMap, HashSet};
use ebb_dataplane_protocol::{InodeId, Sequence, SessionId};
use ebb_metaplane_protocol::lease::{
    CacheLease, WATCH_REPLY_DELAY_MAX, WatchReply, WatchRequest, issuing_shard_of,
};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;
use tokio::sync::Notify;

/// The ids of the changes to cached metadata whose recalls must be confirmed before a reply is
/// sent.
pub type PendingInvalidationIds = Vec<u64>;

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
pub struct SharedCacheLeases {
    lease_tables: Mutex<LeaseTables>,
    /// Set while no client has a lease and no reply waits for a recall. Lets callers skip the
    /// mutex.
    has_no_leases_or_waiters: AtomicBool,
    /// Set while some change to cached metadata has unconfirmed recalls, so that replies which show
    /// that change have to wait.
    has_pending_invalidations: AtomicBool,
    /// Notified when all recalls of a change are answered, or their leases have ended.
    invalidation_completed: Notify,
}

#[derive(Default)]
struct LeaseTables {
    cache_leases: CacheLeaseTable,
    open_leases: OpenLeaseTable,
    /// For each session with a pending `WatchRequest` call (a long poll), the notification that wakes the
    /// call when there is a recall.
    watch_call_wakers: HashMap<SessionId, Arc<Notify>>,
    /// Sessions that get no new leases of any kind, because their user has too many (R122).
    sessions_over_lease_quota: HashSet<SessionId>,
    /// The directories whose delegations are recalled, by holding session. The session's next
    /// `WatchRequest` reply carries them.
    delegation_recalls_by_session: HashMap<SessionId, HashSet<InodeId>>,
    /// For each command in flight, its session, and the directories whose entries that client
    /// keeps cached.
    recall_exemptions_by_command: HashMap<CommandId, (SessionId, Vec<(InodeId, u64)>)>,
}

impl LeaseTables {
    fn grant(&mut self, session: SessionId, inodes: &[InodeId]) -> Option<CacheLease> {
        let is_allowed = !self.sessions_over_lease_quota.contains(&session);
        is_allowed.then(|| self.cache_leases.grant(session, inodes, Instant::now())).flatten()
    }
}

/// The guard of [`SharedCacheLeases::exempt_dirs_from_recall`]. Dropping it ends the exemption from recalls.
pub struct RecallExemptionGuard<'a>(&'a SharedCacheLeases, CommandId);

impl Drop for RecallExemptionGuard<'_> {
    fn drop(&mut self) {
        self.0.lock_tables().recall_exemptions_by_command.remove(&self.1);
    }
}

impl std::fmt::Debug for SharedCacheLeases {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedLeases")
            .field("held", &self.lock_tables().cache_leases.lease_count())
            .finish()
    }
}

impl SharedCacheLeases {
    pub fn new() -> Self {
        Self { has_no_leases_or_waiters: AtomicBool::new(true), ..Self::default() }
    }

    fn lock_tables(&self) -> MutexGuard<'_, LeaseTables> {
        self.lease_tables.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `f` on the locked lease tables. Then updates the lock-free flags, and wakes waiting
    /// replies if a change has no more recalls.
    fn with_locked_tables<T>(&self, f: impl FnOnce(&mut LeaseTables) -> T) -> T {
        let mut state = self.lock_tables();
        let (before, timer) = (
            state.cache_leases.pending_invalidation_count(),
            state.cache_leases.earliest_kernel_cache_expiry(),
        );
        let result = f(&mut state);
        let after = state.cache_leases.pending_invalidation_count();
        self.has_no_leases_or_waiters
            .store(state.cache_leases.has_no_leases_or_waiters(), Ordering::SeqCst);
        self.has_pending_invalidations.store(after > 0, Ordering::SeqCst);
        // Replies sleep until the first timer or lease ends, so an earlier timer has to wake them.
        let is_earlier = |first| timer.is_none_or(|timer| first < timer);
        if after < before
            || state.cache_leases.earliest_kernel_cache_expiry().is_some_and(is_earlier)
        {
            self.invalidation_completed.notify_waiters();
        }
        result
    }

    /// Tells the lease tables that this voter leads the metadata shard in `term`. If the term is
    /// new, they forget all earlier leases.
    pub fn reset_if_new_leader_term(&self, shard: u8, term: u64) {
        self.with_locked_tables(|s| {
            s.cache_leases.reset_if_new_leader_term(shard, term);
            s.open_leases.reset_if_new_leader_term(term);
        });
    }

    /// Whether no client has a lease, so that commands need no tracking. The answer stays true
    /// while the caller applies commands: a lease is granted only within a read of the state, and
    /// the caller's write lock excludes reads. A grace period may begin meanwhile, but it matters
    /// only after a command that has yet to be proposed.
    pub fn has_no_leases_or_waiters(&self) -> bool {
        self.has_no_leases_or_waiters.load(Ordering::SeqCst)
    }

    /// Whether any client has a lease on the inode.
    pub fn is_cached_by_any_client(&self, inode: InodeId) -> bool {
        self.lock_tables().cache_leases.is_cached_by_any_client(inode)
    }

    /// Whether some change to cached metadata has unconfirmed recalls, so that replies may have to
    /// wait.
    pub fn has_pending_invalidations(&self) -> bool {
        self.has_pending_invalidations.load(Ordering::SeqCst)
    }

    /// Exempts `dirs` from being recalled from a session by that session's own command with this
    /// sequence number, for as long as the returned guard exists. The client updates its cache of
    /// those directories itself.
    pub fn exempt_dirs_from_recall(
        &self,
        command: CommandId,
        session: SessionId,
        dirs_with_cache_epoch: Vec<(InodeId, u64)>,
    ) -> Option<RecallExemptionGuard<'_>> {
        if dirs_with_cache_epoch.is_empty() {
            return None;
        }
        self.lock_tables()
            .recall_exemptions_by_command
            .insert(command, (session, dirs_with_cache_epoch));
        Some(RecallExemptionGuard(self, command))
    }

    /// The epoch that a client had in a metadata shard when it sent a request that is still in
    /// flight; 0: none.
    pub fn client_cache_epoch_of_request(&self, command: CommandId, shard: u8) -> u64 {
        let state = self.lock_tables();
        let epochs = state
            .recall_exemptions_by_command
            .get(&command)
            .into_iter()
            .flat_map(|(_, dirs)| dirs)
            .map(|d| d.1);
        epochs.filter(|epoch| issuing_shard_of(*epoch) == shard).max().unwrap_or(0)
    }

    /// See [`CacheLeaseTable::begin_kernel_cache_grace`].
    pub fn begin_kernel_cache_grace(&self, session: SessionId, inodes: &[InodeId]) {
        if !inodes.is_empty() {
            self.with_locked_tables(|s| {
                s.cache_leases.begin_kernel_cache_grace(session, inodes, Instant::now())
            });
        }
    }

    /// See [`CacheLeaseTable::inodes_in_kernel_cache_grace`].
    pub fn inodes_in_kernel_cache_grace(&self, session: SessionId) -> Vec<InodeId> {
        self.lock_tables().cache_leases.inodes_in_kernel_cache_grace(session)
    }

    /// See [`CacheLeaseTable::kernel_cache_expiry_wait_count`].
    pub fn kernel_cache_expiry_wait_count(&self) -> u64 {
        self.lock_tables().cache_leases.kernel_cache_expiry_wait_count()
    }

    /// Marks a directory that all users change, so that replies which show it wait only for its own
    /// recalls. See [`CacheLeaseTable::isolate_recalls_of_shared_dir`].
    pub fn isolate_recalls_of_shared_dir(&self, dir: InodeId) {
        self.lock_tables().cache_leases.isolate_recalls_of_shared_dir(dir);
    }

    /// Records an applied command. `by` is set if a client's request has caused it.
    pub fn invalidate_caches_for_command(
        &self,
        read: &[InodeId],
        written: &[InodeId],
        command_id: Option<CommandId>,
    ) -> PendingInvalidationIds {
        self.with_locked_tables(|s| {
            let exemption =
                command_id.and_then(|command_id| s.recall_exemptions_by_command.get(&command_id));
            let exemption = exemption.map(|(session, dirs_with_cache_epoch)| RecallExemption {
                session: *session,
                dirs_with_cache_epoch,
            });
            let waits = s.cache_leases.invalidate_caches_for_command(
                read,
                written,
                exemption,
                Instant::now(),
            );
            for session in s.cache_leases.sessions_with_unconfirmed_recalls() {
                if let Some(call) = s.watch_call_wakers.get(&session) {
                    call.notify_one();
                }
            }
            waits
        })
    }

    /// Returns the changes whose recalls a reply that shows these inodes must wait for. Must be
    /// called within the read of the state that returned the inodes.
    pub fn invalidations_blocking_read(&self, seen: &[InodeId]) -> PendingInvalidationIds {
        if seen.is_empty() {
            PendingInvalidationIds::new()
        } else {
            self.lock_tables().cache_leases.invalidations_blocking_read(seen)
        }
    }

    /// Whether a reply that shows this inode can be sent without waiting for recalls. Must be
    /// called within the read of the state that returned the inode.
    pub fn has_no_pending_invalidation(&self, inode: InodeId) -> bool {
        !self.has_pending_invalidations()
            || self.lock_tables().cache_leases.has_no_pending_invalidation(inode)
    }

    /// Grants a session a lease to cache these inodes. Must be called within the read of the state
    /// from which the client gets the inodes.
    pub fn grant(&self, session: SessionId, inodes: &[InodeId]) -> Option<CacheLease> {
        self.with_locked_tables(|s| s.grant(session, inodes))
    }

    /// Grants a cache lease on `inodes`, and open leases on up to the first `files` of those
    /// inodes, which must not be unlinked. Returns the cache lease and the number of leading inodes
    /// that got an open lease, or `None` if no inode got one.
    pub fn grant_cache_and_open_leases(
        &self,
        session: SessionId,
        inodes: &[InodeId],
        file_count: usize,
    ) -> Option<(CacheLease, usize)> {
        self.with_locked_tables(|s| {
            let lease = s.grant(session, inodes)?;
            let give_open_lease = |file: &&InodeId| {
                s.open_leases.try_grant_open_lease(session, **file, lease.lease_number)
            };
            Some((lease, inodes.iter().take(file_count).take_while(give_open_lease).count()))
                .filter(|(_, n)| *n > 0)
        })
    }

    /// Whether this leader has yet to call [`Self::set_prior_term_lease_holders`].
    pub fn are_prior_term_holders_unknown(&self) -> bool {
        self.lock_tables().open_leases.are_prior_term_holders_unknown()
    }

    /// Records the sessions that may have open leases from leaders before `term`.
    pub fn set_prior_term_lease_holders(&self, term: u64, sessions: Vec<SessionId>) {
        self.lock_tables().open_leases.set_prior_term_lease_holders(term, sessions);
    }

    /// The sessions that may have files open under a lease.
    pub fn sessions_with_open_leases(&self) -> HashSet<SessionId> {
        self.lock_tables().open_leases.sessions()
    }

    /// The sessions that may still have these unlinked files open under a lease.
    pub fn sessions_with_open_leases_on(&self, files: &[InodeId]) -> HashSet<SessionId> {
        self.lock_tables().open_leases.holders(files)
    }

    /// Returns those of these files that have no open lease. Recalls the open leases of the others.
    pub fn recall_open_leases(&self, files: &[InodeId]) -> Vec<InodeId> {
        let mut state = self.lock_tables();
        let LeaseTables { open_leases, watch_call_wakers, .. } = &mut *state;
        let mut wake = |session| {
            if let Some(call) = watch_call_wakers.get(&session) {
                call.notify_one();
            }
        };
        files
            .iter()
            .copied()
            .filter(|file| open_leases.is_deletable_else_recall_leases(*file, &mut wake))
            .collect()
    }

    /// Whether a client has so few leases that it may also get leases on prefetched inodes, which
    /// it didn't ask for.
    pub fn has_room_for_prefetch_leases(&self, session: SessionId) -> bool {
        self.lock_tables().cache_leases.has_room_for_prefetch_leases(session)
    }

    /// Records that a client has dropped these inodes from its cache without a recall.
    pub fn release_dropped_leases(
        &self,
        session: SessionId,
        inodes_with_lease_number: &[(InodeId, u64)],
    ) {
        if !inodes_with_lease_number.is_empty() {
            self.with_locked_tables(|s| {
                s.cache_leases.release_dropped_leases(session, inodes_with_lease_number)
            });
        }
    }

    /// Drops all leases, open leases and pending recalls of a session that has ended.
    pub fn remove_session(&self, session: SessionId) {
        self.with_locked_tables(|s| {
            s.cache_leases.remove_session(session);
            s.open_leases.remove_session(session);
            s.watch_call_wakers.remove(&session);
            s.delegation_recalls_by_session.remove(&session);
        });
    }

    /// Whether a session caches metadata.
    pub fn has_client(&self, session: SessionId) -> bool {
        !self.has_no_leases_or_waiters() && self.lock_tables().cache_leases.has_client(session)
    }

    /// Handles the first part of a `WatchRequest` call, the long poll with which a client renews its lease
    /// and confirms recalls. The session must be live, and the caller must have confirmed this
    /// voter's leadership after the call arrived.
    pub fn watch(&self, session: SessionId, begin_watch_call: &WatchRequest) -> WatchReply {
        self.with_locked_tables(|s| {
            s.open_leases.release_returned_leases(session, &begin_watch_call.returned_open_leases);
            let answer = s.cache_leases.watch(session, begin_watch_call, Instant::now());
            // The client's report that its older open leases have ended counts only if it names the
            // present lease epoch. Another epoch belongs to another leader, or to a lease that has
            // ended.
            if begin_watch_call.cache_epoch_of_open_leases != 0
                && begin_watch_call.cache_epoch_of_open_leases == answer.cache_epoch
            {
                s.open_leases.release_leases_older_than(session, answer.cache_epoch);
            }
            answer
        })
    }

    /// Decides which users have used up their share of leases or open leases, and get no more.
    /// `sessions` lists each session that was opened with a token, with its user.
    pub fn enforce_user_lease_quotas(
        &self,
        sessions: &[(SessionId, ebb_dataplane_protocol::UserId)],
    ) {
        let mut users = std::collections::BTreeMap::<_, Vec<_>>::new();
        sessions.iter().for_each(|(session, user)| users.entry(user).or_default().push(*session));
        let mut s = self.lock_tables();
        users.retain(|_, own| {
            !s.cache_leases.can_grant_more_leases_to(own)
                || !s.open_leases.can_grant_more_leases_to(own)
        });
        s.sessions_over_lease_quota = users.into_values().flatten().collect();
    }

    /// Recalls the delegation of `dir` from a session (R49). Returns `false` if the client has no
    /// live lease, and so can't be making changes now.
    pub fn recall_delegation(&self, session: SessionId, dir: InodeId) -> bool {
        let mut state = self.lock_tables();
        if state.cache_leases.has_client(session) {
            state.delegation_recalls_by_session.entry(session).or_default().insert(dir);
            if let Some(call) = state.watch_call_wakers.get(&session) {
                call.notify_one();
            }
        }
        state.cache_leases.has_lease(session, Instant::now())
    }

    /// Handles the second part of a `WatchRequest` call (a client's long poll): waits until there is a
    /// recall to report, or until the poll's time is up.
    pub async fn finish_watch_call(&self, session: SessionId, answer: WatchReply) -> WatchReply {
        let mut answer = self.wait_for_recalls(session, answer).await;
        let recalled_dirs = self.lock_tables().delegation_recalls_by_session.remove(&session);
        answer.recalled_delegations = recalled_dirs.into_iter().flatten().collect();
        answer
    }

    async fn wait_for_recalls(&self, session: SessionId, mut answer: WatchReply) -> WatchReply {
        if answer.cache_epoch == 0
            || !answer.recalled_inodes.is_empty()
            || answer.cache_lease_ms == 0
        {
            return answer;
        }
        let call: Arc<Notify> = Arc::default();
        // Only the latest call of a session gets the recalls.
        if let Some(before) =
            self.lock_tables().watch_call_wakers.insert(session, Arc::clone(&call))
        {
            before.notify_one();
        }
        let (recalled, through) = self.with_locked_tables(|s| {
            s.cache_leases.next_recalls_to_send(session, answer.cache_epoch)
        });
        (answer.recalled_inodes, answer.last_recall_number) =
            (recalled, through.max(answer.last_recall_number));
        if answer.recalled_inodes.is_empty() && !self.has_open_lease_or_delegation_recalls(session)
        {
            let _ = tokio::time::timeout(WATCH_REPLY_DELAY_MAX, call.notified()).await;
            self.with_locked_tables(|s| {
                if s.watch_call_wakers.get(&session).is_some_and(|c| Arc::ptr_eq(c, &call)) {
                    s.watch_call_wakers.remove(&session);
                    let (recalled, through) =
                        s.cache_leases.next_recalls_to_send(session, answer.cache_epoch);
                    (answer.recalled_inodes, answer.last_recall_number) =
                        (recalled, through.max(answer.last_recall_number));
                }
            });
        }
        answer.recalled_open_leases = self.lock_tables().open_leases.next_recalls_to_send(session);
        answer
    }

    /// Whether a session has recalls of open leases or of delegations that it must be told about.
    fn has_open_lease_or_delegation_recalls(&self, session: SessionId) -> bool {
        let state = self.lock_tables();
        state.open_leases.has_unsent_recalls(session)
            || state.delegation_recalls_by_session.contains_key(&session)
    }

    /// Waits until no client can still use what it cached before the changes `waits`: each recall
    /// is confirmed, or its lease has expired.
    pub async fn wait_for_invalidations(&self, invalidation_ids: &[u64]) {
        loop {
            let settled = self.invalidation_completed.notified();
            tokio::pin!(settled);
            settled.as_mut().enable();
            let end = {
                let state = self.lock_tables();
                if !state.cache_leases.is_any_invalidation_pending(invalidation_ids) {
                    return;
                }
                state.cache_leases.next_recall_deadline()
            };
            let Some(end) = end else { return };
            if tokio::time::timeout_at(end.into(), settled).await.is_err() {
                self.with_locked_tables(|s| s.cache_leases.expire(Instant::now()));
            }
        }
    }
}
