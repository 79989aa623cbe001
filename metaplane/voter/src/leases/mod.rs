//! The leader's leases on the metadata that clients cache (docs/change/PROTOCOL.md, R52 to R55).
//! [`ebb_metaplane_protocol::lease`] has the rules.
//!
//! 1. When a client reads an inode, [`CacheLeaseTable`] (`table`) notes that the client caches it.
//! 2. When a command changes the inode, the table queues a recall. The client gets the recall in
//!    the reply to its *watch call*, a long poll that also renews its lease.
//! 3. The command's reply waits until the client has confirmed the recall, or until the client's
//!    lease has expired.
//!
//! `index` stores the leases, and finds the oldest when there are too many (R175). `invalidations`
//! has the changes for which replies wait. `contended` lists the inodes on which readers get no
//! lease for now (R176). `open_leases` lists the files that clients have opened for reading without
//! a Raft log entry (R59).
//!
//! These modules have no I/O and no clock, so `client/src/metadata_cache/lease` can simulate them
//! together with the client's cache. This file adds the lock, the clock and the waiting.

mod contended;
mod index;
mod invalidations;
mod open_leases;
mod table;
#[cfg(test)]
mod tests;

pub use open_leases::OpenFileLeaseTable;
pub use table::{CacheLeaseTable, SenderRecallExemption};

use ebb_dataplane_protocol::hash::{HashMap, HashSet};
use ebb_dataplane_protocol::{InodeId, Sequence, SessionId};
use ebb_metaplane_protocol::lease::{
    CLOCK_DRIFT_MAX, CacheLease, IDLE_WATCH_REPLY_DELAY_MAX, RecallWatchReply, RecallWatchRequest,
    WATCH_REPLY_DELAY_MAX,
};
use ebb_rpc::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, oneshot, watch};

/// The time that clients get to find a leader that has begun to serve, and to renew their leases.
const RECONNECT_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The ids of the cache invalidations that a reply must wait for. An invalidation is complete when
/// no client can still use its cached copy of the changed inodes.
pub type PendingInvalidationIds = Vec<u64>;

/// Links a Raft command to the client request that caused it, so that the lease tables know which
/// client sent the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CommandId(pub SessionId, pub Sequence);

/// The table of clients' leases on cached metadata, shared by the tasks that apply commands and
/// those that reply.
#[derive(Default)]
pub struct SharedCacheLeases {
    lease_tables: Mutex<LeaseTables>,
    /// Set while no client caches any inode and no reply waits for a cache invalidation. Callers
    /// read this flag to avoid taking the mutex.
    has_no_leases_or_waiters: AtomicBool,
    /// Set while some client may still cache the old version of a changed inode. Replies that
    /// contain such an inode have to wait.
    has_pending_invalidations: AtomicBool,
    /// Held by the one waiting reply that watches the table's deadlines for all waiting replies.
    deadline_timer: tokio::sync::Mutex<()>,
    /// Wakes the holder of `deadline_timer` when the table's next deadline has become earlier.
    deadline_moved: Notify,
}

#[derive(Default)]
struct LeaseTables {
    cache_leases: CacheLeaseTable,
    open_leases: OpenFileLeaseTable,
    /// The sessions whose watch call (the client's long poll) is waiting. Dropping an entry wakes
    /// the call.
    waiting_watch_calls: HashMap<SessionId, oneshot::Sender<()>>,
    /// The invalidations for which replies are waiting. Dropping an entry wakes these replies.
    awaited_invalidations: HashMap<u64, watch::Sender<()>>,
    /// Sessions that get no new leases of any kind, because their user has too many (R122).
    sessions_over_lease_quota: HashSet<SessionId>,
    /// For each session, the delegated directories that it must be asked to return. The reply to
    /// the session's next watch call (its long poll) carries these recalls.
    delegation_recalls_by_session: HashMap<SessionId, HashSet<InodeId>>,
    /// A client that changes a directory updates its own cache, so it needs no recall. For each
    /// command in flight, this map has the sender's session and the directories that are exempt in
    /// this way.
    ///
    /// Each directory comes with the client's cache epoch. The exemption is void if the client has
    /// reset its cache since, which starts a new epoch.
    recall_exemptions_by_command: HashMap<CommandId, (SessionId, Vec<(InodeId, u64)>)>,
    /// Until this time, a client may lack a lease only because no leader was serving.
    clients_reconnect_until: Option<Instant>,
}

impl LeaseTables {
    /// Grants a cache lease. The first `file_count` inodes are files that are being opened.
    fn grant(
        &mut self,
        session: SessionId,
        inodes: &[InodeId],
        file_count: usize,
    ) -> Option<CacheLease> {
        if self.sessions_over_lease_quota.contains(&session) {
            return None;
        }
        self.cache_leases.grant_with_open_files(session, inodes, file_count, Instant::now())
    }

    /// Handles the arrival of a watch call. Returns the reply so far, and how long the call may
    /// wait for a recall.
    fn begin_watch_call(
        &mut self,
        session: SessionId,
        request: &RecallWatchRequest,
        now: Instant,
    ) -> (RecallWatchReply, Duration) {
        // The client's lease is renewed only when the reply arrives. So the reply may be delayed
        // only if the present lease lasts that long.
        let can_wait =
            self.cache_leases.has_lease(session, now + WATCH_REPLY_DELAY_MAX + 2 * CLOCK_DRIFT_MAX);
        self.open_leases.release_returned_leases(session, &request.returned_open_leases);
        let reply = self.cache_leases.renew_lease_and_exchange_recalls(session, request, now);
        // A client gets a new cache epoch when its cache is reset, for example by a new leader.
        // With `open_leases_granted_in_epoch` it reports that it has given up all open leases from
        // before that epoch.
        //
        // Accept the report only if it names the client's current epoch at this leader. Any other
        // epoch comes from another leader, or from before the client was removed from the table.
        let has_only_current_leases = request.open_leases_granted_in_epoch != 0
            && request.open_leases_granted_in_epoch == reply.cache_epoch;
        if has_only_current_leases {
            self.open_leases.release_leases_older_than(session, reply.cache_epoch);
        }
        if !self.cache_leases.is_latest_watch_call(session, request.watch_call_number) {
            return (reply, Duration::ZERO);
        }
        // The client no longer waits for its previous call.
        self.waiting_watch_calls.remove(&session);
        let has_news = reply.cache_epoch != request.cache_epoch
            || !reply.recalled_inodes.is_empty()
            || self.open_leases.has_unsent_recalls(session)
            || self.delegation_recalls_by_session.contains_key(&session);
        let needs_lease = !request.is_idle && (!can_wait || reply.cache_lease_ms == 0);
        // A client returns open leases only with its next call. So while the leader waits for any,
        // an idle client has to call as often as others do.
        let owes_leases = !has_only_current_leases || self.open_leases.has_recalls(session);
        let delay = if has_news || needs_lease {
            Duration::ZERO
        } else if request.is_idle && !owes_leases {
            IDLE_WATCH_REPLY_DELAY_MAX
        } else {
            WATCH_REPLY_DELAY_MAX
        };
        (reply, delay)
    }

    /// Adds the recalls of all kinds to the reply of a watch call. Only the latest call of a client
    /// that knows its epoch gets them.
    fn finish_watch_call(
        &mut self,
        session: SessionId,
        request: &RecallWatchRequest,
        reply: &mut RecallWatchReply,
    ) {
        if self.waiting_watch_calls.get(&session).is_some_and(oneshot::Sender::is_closed) {
            self.waiting_watch_calls.remove(&session);
        }
        if reply.cache_epoch != request.cache_epoch
            || !self.cache_leases.is_latest_watch_call(session, request.watch_call_number)
        {
            return;
        }
        if reply.recalled_inodes.is_empty() {
            let (recalled, through) =
                self.cache_leases.next_recall_batch(session, reply.cache_epoch);
            (reply.recalled_inodes, reply.last_recall_number) =
                (recalled, through.max(reply.last_recall_number));
        }
        reply.recalled_open_leases = self.open_leases.next_recalls_to_send(session);
        let recalled_dirs = self.delegation_recalls_by_session.remove(&session);
        reply.recalled_delegations = recalled_dirs.into_iter().flatten().collect();
    }

    /// Wakes the watch calls that have a new recall, and the replies whose wait is over.
    fn wake_waiters(&mut self) {
        for session in self.cache_leases.take_sessions_to_wake() {
            self.waiting_watch_calls.remove(&session);
        }
        for id in self.cache_leases.take_completed_invalidations() {
            self.awaited_invalidations.remove(&id);
        }
    }
}

/// While this guard exists, a command doesn't recall the directories that it changes from its own
/// sender's cache. The sender updates these directories in its cache itself. Returned by
/// [`SharedCacheLeases::exempt_dirs_from_recall`].
pub struct RecallExemptionGuard<'a>(&'a SharedCacheLeases, CommandId);

impl Drop for RecallExemptionGuard<'_> {
    fn drop(&mut self) {
        self.0.lease_tables.lock().recall_exemptions_by_command.remove(&self.1);
    }
}

impl std::fmt::Debug for SharedCacheLeases {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedLeases")
            .field("held", &self.lease_tables.lock().cache_leases.lease_count())
            .finish()
    }
}

impl SharedCacheLeases {
    pub fn new() -> Self {
        Self { has_no_leases_or_waiters: AtomicBool::new(true), ..Self::default() }
    }

    /// Runs `f` on the locked lease tables. Then updates the lock-free flags, and wakes the tasks
    /// for which `f` has made news.
    fn with_locked_tables<T>(&self, f: impl FnOnce(&mut LeaseTables) -> T) -> T {
        let mut state = self.lease_tables.lock();
        let deadline = state.cache_leases.next_deadline();
        let result = f(&mut state);
        let table = &state.cache_leases;
        self.has_no_leases_or_waiters.store(table.has_no_leases_or_waiters(), Ordering::SeqCst);
        self.has_pending_invalidations
            .store(table.pending_invalidation_count() > 0, Ordering::SeqCst);
        if table.next_deadline().is_some_and(|next| deadline.is_none_or(|before| next < before)) {
            self.deadline_moved.notify_one();
        }
        state.wake_waiters();
        result
    }

    /// Sets the number of cache leases, and of open leases, above which the oldest are recalled
    /// (R175).
    pub fn set_leases_max(&self, leases_max: usize) {
        let mut state = self.lease_tables.lock();
        state.cache_leases.set_leases_max(leases_max);
        state.open_leases.set_leases_max(leases_max);
    }

    /// Returns how many cache leases were recalled in this Raft term because the table was full.
    pub fn eviction_count(&self) -> u64 {
        self.lease_tables.lock().cache_leases.eviction_count()
    }

    /// Tells the lease tables that this voter leads the metadata shard in `term`. If the term is
    /// new, they forget all earlier leases.
    pub fn reset_if_new_leader_term(&self, shard: u8, term: u64) {
        self.with_locked_tables(|s| {
            s.cache_leases.reset_if_new_leader_term(shard, term);
            s.open_leases.reset_if_new_leader_term(term);
            s.awaited_invalidations
                .retain(|id, _| s.cache_leases.is_any_invalidation_pending(&[*id]));
        });
    }

    /// Call this when the leader begins to serve, if clients have sessions from before (R164).
    pub fn begin_reconnect_grace_period(&self) {
        self.lease_tables.lock().clients_reconnect_until =
            Some(Instant::now() + RECONNECT_GRACE_PERIOD);
    }

    /// Whether a client without a lease may be healthy, and just hasn't reached this leader yet.
    pub fn is_in_reconnect_grace_period(&self) -> bool {
        self.lease_tables.lock().clients_reconnect_until.is_some_and(|until| Instant::now() < until)
    }

    /// Lets all waiting watch calls return. Call this when the voter stops serving, so that idle
    /// clients look for the next leader at once.
    pub fn end_watch_calls(&self) {
        self.lease_tables.lock().waiting_watch_calls.clear();
    }

    /// Whether no client caches any inode, and no reply is waiting for a cache invalidation. Then
    /// the caller can apply commands without recording which inodes they read and change.
    ///
    /// A `true` answer stays valid while the caller applies commands. Leases are granted only
    /// during reads of the state, and the caller's write lock excludes reads.
    pub fn has_no_leases_or_waiters(&self) -> bool {
        self.has_no_leases_or_waiters.load(Ordering::SeqCst)
    }

    /// Whether any client has a lease on the inode.
    pub fn is_cached_by_any_client(&self, inode: InodeId) -> bool {
        self.lease_tables.lock().cache_leases.is_cached_by_any_client(inode)
    }

    /// Whether some client may still cache the old version of a changed inode. If so, replies that
    /// contain such an inode have to wait.
    pub fn has_pending_invalidations(&self) -> bool {
        self.has_pending_invalidations.load(Ordering::SeqCst)
    }

    /// Keeps `command` from recalling the given directories from `session`, the client that sent
    /// the command. That client updates its cache of these directories itself. The exemption lasts
    /// until the returned guard is dropped. Returns `None` if no directories are given.
    pub fn exempt_dirs_from_recall(
        &self,
        command: CommandId,
        session: SessionId,
        dirs_with_cache_epoch: Vec<(InodeId, u64)>,
    ) -> Option<RecallExemptionGuard<'_>> {
        if dirs_with_cache_epoch.is_empty() {
            return None;
        }
        self.lease_tables
            .lock()
            .recall_exemptions_by_command
            .insert(command, (session, dirs_with_cache_epoch));
        Some(RecallExemptionGuard(self, command))
    }

    /// Marks `dir` as the parent of all jobs' temporary directories, which every user changes by
    /// starting a job.
    ///
    /// A reply that contains `dir` then waits only until clients have dropped `dir` itself from
    /// their caches, not other changed inodes. So one user's slow client can't delay everybody. See
    /// [`CacheLeaseTable::scope_recall_wait_to_shared_dir`].
    pub fn scope_recall_wait_to_shared_dir(&self, dir: InodeId) {
        self.lease_tables.lock().cache_leases.scope_recall_wait_to_shared_dir(dir);
    }

    /// Tells clients to drop from their caches the inodes that an applied command has changed.
    /// Returns the ids of the invalidations that must complete before the command's reply is sent.
    ///
    /// `written` lists the changed inodes, and `read` the inodes that the command has only read.
    /// `command_id` is set if a client's request has caused the command.
    pub fn invalidate_caches_for_command(
        &self,
        read: &[InodeId],
        written: &[InodeId],
        command_id: Option<CommandId>,
    ) -> PendingInvalidationIds {
        self.with_locked_tables(|s| {
            let exemption =
                command_id.and_then(|command_id| s.recall_exemptions_by_command.get(&command_id));
            let exemption = exemption.map(|(session, kept_dirs_and_cache_epochs)| {
                SenderRecallExemption { session: *session, kept_dirs_and_cache_epochs }
            });
            s.cache_leases.invalidate_caches_for_command(read, written, exemption, Instant::now())
        })
    }

    /// Returns the cache invalidations that must complete before a reply with the inodes `seen` may
    /// be sent. Otherwise one client would see a change while another still used the old version.
    /// Call this inside the same read of the state machine that returned the inodes.
    pub fn invalidation_ids_blocking_read(&self, seen: &[InodeId]) -> PendingInvalidationIds {
        if seen.is_empty() {
            return PendingInvalidationIds::new();
        }
        self.with_locked_tables(|s| s.cache_leases.invalidation_ids_blocking_read(seen))
    }

    /// Whether this inode can be sent to a client at once, because no other client can still use an
    /// older cached version. No command may be applied between reading the inode and this call.
    pub fn has_no_pending_invalidation(&self, inode: InodeId) -> bool {
        !self.has_pending_invalidations()
            || self.lease_tables.lock().cache_leases.has_no_pending_invalidation(inode)
    }

    /// Grants a session a lease to cache these inodes. Returns `None` if the client has made no
    /// watch call, if an inode is contended (R176), or if a limit is reached. No command may be
    /// applied between reading the inodes for the client and this call.
    pub fn grant(&self, session: SessionId, inodes: &[InodeId]) -> Option<CacheLease> {
        self.with_locked_tables(|s| s.grant(session, inodes, 0))
    }

    /// Grants a lease to cache `inodes`. The first `file_count` of them also get an *open lease*,
    /// which records that the session has the file open for reading. The caller must have checked
    /// that these files still have a name.
    ///
    /// A limit may allow fewer open leases. Returns the cache lease and the number of open leases
    /// granted. Returns `None` if not even one open lease could be granted.
    pub fn grant_leases_for_file_open(
        &self,
        session: SessionId,
        inodes: &[InodeId],
        file_count: usize,
    ) -> Option<(CacheLease, usize)> {
        self.with_locked_tables(|s| {
            let lease = s.grant(session, inodes, file_count)?;
            let give_open_lease =
                |file: &&InodeId| s.open_leases.try_grant(session, **file, lease.lease_number);
            let leased_count = inodes.iter().take(file_count).take_while(give_open_lease).count();
            s.open_leases
                .recall_oldest_if_full(|holder| drop(s.waiting_watch_calls.remove(&holder)));
            (leased_count > 0).then_some((lease, leased_count))
        })
    }

    /// Whether this leader doesn't know yet which sessions may still have files open under leases
    /// from earlier leaders. Until [`Self::set_prior_term_lease_holders`] is called, no unlinked
    /// file may be deleted.
    pub fn needs_prior_term_lease_holders(&self) -> bool {
        self.lease_tables.lock().open_leases.needs_prior_term_lease_holders()
    }

    /// Records the sessions that may have opened files for reading at a leader before `term`. Such
    /// opens (*open leases*) were only in that leader's memory, so these sessions may have any file
    /// open.
    pub fn set_prior_term_lease_holders(&self, term: u64, sessions: Vec<SessionId>) {
        self.lease_tables.lock().open_leases.set_prior_term_lease_holders(term, sessions);
    }

    /// The sessions that may have files open under a lease.
    pub fn sessions_with_open_leases(&self) -> HashSet<SessionId> {
        self.lease_tables.lock().open_leases.sessions()
    }

    /// Returns the sessions that may still have one of these unlinked files open for reading,
    /// without a handle in the Raft log.
    pub fn sessions_with_open_leases_on(&self, files: &[InodeId]) -> HashSet<SessionId> {
        self.lease_tables.lock().open_leases.holders(files)
    }

    /// Returns those of the unlinked `files` that no client has open, and that may therefore be
    /// deleted. This checks only *open leases*: opens for reading that have no Raft log entry.
    ///
    /// For each remaining file, asks the clients to return their open leases.
    pub fn recall_and_list_deletable_files(&self, files: &[InodeId]) -> Vec<InodeId> {
        let mut state = self.lease_tables.lock();
        let LeaseTables { open_leases, waiting_watch_calls, .. } = &mut *state;
        let mut wake = |session| drop(waiting_watch_calls.remove(&session));
        files
            .iter()
            .copied()
            .filter(|file| open_leases.recall_and_check_file_is_unopened(*file, &mut wake))
            .collect()
    }

    /// Returns those of `files` that no client has open under a lease, and gives no open lease on
    /// them until [`Self::end_evictions`]. Recalls the open leases of the other files.
    pub fn begin_eviction(&self, files: &[InodeId]) -> Vec<InodeId> {
        let mut state = self.lease_tables.lock();
        let LeaseTables { open_leases, waiting_watch_calls, .. } = &mut *state;
        let mut wake = |session| drop(waiting_watch_calls.remove(&session));
        files.iter().copied().filter(|f| open_leases.try_begin_eviction(*f, &mut wake)).collect()
    }

    /// Allows open leases on the files of [`Self::begin_eviction`] again.
    pub fn end_evictions(&self) {
        self.lease_tables.lock().open_leases.end_evictions();
    }

    /// Whether a client has so few leases that it may also get leases on prefetched inodes, which
    /// it didn't ask for.
    pub fn has_room_for_prefetch_leases(&self, session: SessionId) -> bool {
        self.lease_tables.lock().cache_leases.has_room_for_prefetch_leases(session)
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
            s.delegation_recalls_by_session.remove(&session);
        });
    }

    /// Whether the lease table has an entry for the session. Also returns `false` while no client
    /// at all caches anything.
    pub fn has_client(&self, session: SessionId) -> bool {
        !self.has_no_leases_or_waiters()
            && self.lease_tables.lock().cache_leases.has_client(session)
    }

    /// Answers a watch call, the long poll with which a client renews its cache lease and confirms
    /// recalls. Waits until there is a recall for the client, or the poll's time is up.
    ///
    /// The session must be live. Unless the client is idle, the caller must have confirmed this
    /// voter's leadership after the call arrived.
    pub async fn answer_watch_call(
        &self,
        session: SessionId,
        request: &RecallWatchRequest,
    ) -> RecallWatchReply {
        let (mut reply, wait) = self.with_locked_tables(|s| {
            let (reply, delay) = s.begin_watch_call(session, request, Instant::now());
            let wait = (!delay.is_zero()).then(|| {
                let (waker, woken) = oneshot::channel();
                s.waiting_watch_calls.insert(session, waker);
                (delay, woken)
            });
            (reply, wait)
        });
        if let Some((delay, woken)) = wait {
            let _ = tokio::time::timeout(delay, woken).await;
        }
        self.lease_tables.lock().finish_watch_call(session, request, &mut reply);
        reply
    }

    /// Blocks further leases for the users who have used up their fair share of the cache leases or
    /// of the open leases. Unblocks all other users.
    ///
    /// `sessions` lists each session that authenticated with a user's token, together with that
    /// user.
    pub fn enforce_user_lease_quotas(
        &self,
        sessions: &[(SessionId, ebb_dataplane_protocol::UserId)],
    ) {
        let mut users = std::collections::BTreeMap::<_, Vec<_>>::new();
        sessions.iter().for_each(|(session, user)| users.entry(user).or_default().push(*session));
        let mut s = self.lease_tables.lock();
        users.retain(|_, own| {
            !s.cache_leases.can_grant_more_leases_to(own)
                || !s.open_leases.can_grant_more_leases_to(own)
        });
        s.sessions_over_lease_quota = users.into_values().flatten().collect();
    }

    /// Asks a session to return its delegation of `dir` (R49). Returns whether the client's cache
    /// lease is still valid. If it isn't, the client can't be making changes in the directory now.
    pub fn recall_delegation(&self, session: SessionId, dir: InodeId) -> bool {
        let mut state = self.lease_tables.lock();
        if state.cache_leases.has_client(session) {
            state.delegation_recalls_by_session.entry(session).or_default().insert(dir);
            state.waiting_watch_calls.remove(&session);
        }
        state.cache_leases.has_lease(session, Instant::now())
    }

    /// Waits until the given cache invalidations are complete, so that no client can still use the
    /// old metadata. Each affected client has then confirmed its recall, or its lease has expired.
    pub async fn wait_for_invalidations(&self, invalidation_ids: &[u64]) {
        for &id in invalidation_ids {
            let mut completed = {
                let mut state = self.lease_tables.lock();
                if !state.cache_leases.is_any_invalidation_pending(&[id]) {
                    continue;
                }
                state
                    .awaited_invalidations
                    .entry(id)
                    .or_insert_with(|| watch::Sender::new(()))
                    .subscribe()
            };
            tokio::select! {
                biased;
                _ = completed.changed() => {}
                () = self.expire_at_deadlines() => {}
            }
        }
    }

    /// Calls [`CacheLeaseTable::expire`] at each of the table's deadlines, and never returns. Only
    /// one caller does so at a time, so a deadline wakes one task, however many replies wait.
    async fn expire_at_deadlines(&self) {
        let _timer = self.deadline_timer.lock().await;
        loop {
            let next = self.with_locked_tables(|s| {
                s.cache_leases.expire(Instant::now());
                s.cache_leases.next_deadline()
            });
            let moved = self.deadline_moved.notified();
            match next {
                Some(deadline) => _ = tokio::time::timeout_at(deadline.into(), moved).await,
                None => moved.await,
            }
        }
    }
}
