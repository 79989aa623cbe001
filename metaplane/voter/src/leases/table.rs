//! The leader's lease table: what each client has cached, and which replies have to wait.
//!
//! A client's entry outlasts its lease (R173). While the client has no lease, changes don't wait
//! for it. They still queue their recalls, and the client gets its next lease only after it has
//! confirmed them. So an idle client needs no lease, and still keeps its cache.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::contended::ContendedInodes;
use super::index::LeaseIndex;
use super::invalidations::{AccessedInodes, PendingInvalidations};
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::lease::{
    CACHE_LEASE_DURATION, CacheLease, LEASE_NUMBER_RAFT_TERM_SHIFT, LEASE_NUMBER_SHARD_SHIFT,
    RECALLS_PER_REPLY_MAX, RecallWatchReply, RecallWatchRequest, shard_of_lease_or_cache_epoch,
};
use ebb_namespace::limits::SESSION_TTL_MS;
use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

/// Maximum number of inodes that one client caches. Beyond it the client gets replies without a
/// lease, and has to ask the leader each time.
const LEASED_INODES_PER_CLIENT_MAX: usize = 200_000;
/// A client without a lease is removed if it leaves a recall unconfirmed for this long.
pub(super) const UNAWAITED_RECALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Why an inode is recalled, which decides what its confirmation does.
#[derive(Clone, Copy)]
enum RecallCause {
    /// A command has changed the inode, and the invalidation with this id waits for the client.
    Change(u64),
    /// A command has changed the inode while the client had no lease. No reply waits.
    ChangeWithoutLease,
    /// The table is full. The lease with this number ends when the client confirms.
    Eviction(u64),
}

/// A recall: the leader's request that a client drop an inode from its cache. It is kept until the
/// client confirms it.
struct UnconfirmedRecall {
    recall_number: u64,
    inode: InodeId,
    cause: RecallCause,
    queued_at: Instant,
}

struct ClientCacheState {
    cache_epoch: u64,
    /// The number of the client's latest watch call, the long poll that renews its cache lease.
    /// Lets the leader recognise delayed older calls.
    last_watch_call_number: u64,
    last_watch_call_at: Instant,
    lease_expires_at: Instant,
    unconfirmed_recalls: VecDeque<UnconfirmedRecall>,
    /// How many of `unconfirmed_recalls` have the cause [`RecallCause::Change`].
    awaited_recall_count: usize,
    /// Recalls of cached inodes are numbered consecutively for each client. This is the highest
    /// number that has been sent to the client.
    last_sent_recall_number: u64,
    /// The number of the last recall with the cause [`RecallCause::ChangeWithoutLease`].
    last_missed_recall_number: u64,
    next_recall_number: u64,
    /// The client's key in [`CacheLeaseTable::clients_by_deadline`].
    deadline: Instant,
}

impl ClientCacheState {
    /// Returns when the client is removed from the table, unless it calls before. That is never
    /// before its lease ends.
    fn next_deadline(&self) -> Instant {
        match self.unconfirmed_recalls.front() {
            None => self.last_watch_call_at + Duration::from_millis(SESSION_TTL_MS),
            Some(_) if self.awaited_recall_count > 0 => self.lease_expires_at,
            Some(oldest) => self.lease_expires_at.max(oldest.queued_at + UNAWAITED_RECALL_TIMEOUT),
        }
    }

    /// Whether the client's lease may be renewed, after it has confirmed the recalls up to
    /// `confirmed`. Each of these forbids that:
    /// - It hasn't confirmed all recalls that were sent to it, or a recall has been queued for
    ///   longer than a lease. Otherwise one client could delay others' changes without limit.
    /// - It hasn't confirmed a recall for which no change waited. Its cache is outdated (R173).
    fn may_renew_lease(&self, confirmed: u64, now: Instant) -> bool {
        let is_overdue = |recall: &UnconfirmedRecall| recall.queued_at + CACHE_LEASE_DURATION < now;
        confirmed >= self.last_sent_recall_number.max(self.last_missed_recall_number)
            && !self.unconfirmed_recalls.front().is_some_and(is_overdue)
    }
}

/// Exempts the client that sent a command from the recalls that its own command causes. The client
/// keeps its leases on the listed inodes.
///
/// This is safe, because the client removes the affected entries from its cache before it sends the
/// command. It caches nothing new of these inodes until the reply (see the client's
/// `LeasedMetadataCache::begin_local_mutation`).
#[derive(Clone, Copy, Debug)]
pub struct SenderRecallExemption<'a> {
    /// The exempt client: the session whose request is changing the inodes. All other sessions get
    /// recalls as usual.
    pub session: SessionId,
    /// The inodes, normally directories, on which `session` keeps its lease although its request
    /// changes them. Each comes with the client's cache epoch at the time of the request. The
    /// exemption is void if the client has since reset its cache, which starts a new epoch.
    pub kept_dirs_and_cache_epochs: &'a [(InodeId, u64)],
}

impl SenderRecallExemption<'_> {
    /// A wildcard for the list of exempt inodes: the client that sent a command keeps all its
    /// leases.
    ///
    /// Used when a client sends a batch of queued changes. The client already dropped each affected
    /// inode from its cache when it queued the change (R143).
    pub const ALL_INODES_WILDCARD_ENTRY: (InodeId, u64) = (InodeId(0), 0);

    /// Whether this exemption spares `session` the recall of `inode`. `epoch` is the session's
    /// current cache epoch, which changes whenever the client's cache is reset.
    fn lets_session_keep_lease(&self, session: SessionId, inode: InodeId, epoch: u64) -> bool {
        let keeps = |entry: &(InodeId, u64)| {
            *entry == Self::ALL_INODES_WILDCARD_ENTRY || *entry == (inode, epoch)
        };
        self.session == session && self.kept_dirs_and_cache_epochs.iter().any(keeps)
    }
}

/// The leases on cached metadata that one leader has granted, and their pending recalls.
#[derive(Default)]
pub struct CacheLeaseTable {
    term: u64,
    /// No method walks this map, because it may have tens of thousands of entries (R172).
    clients: HashMap<SessionId, ClientCacheState>,
    /// All clients, by the time at which [`Self::expire`] removes them.
    clients_by_deadline: BTreeSet<(Instant, SessionId)>,
    /// The inodes in each client's cache, each with the number of its latest lease.
    pub(super) leases: LeaseIndex,
    invalidations: PendingInvalidations,
    contended_inodes: ContendedInodes,
    /// The sessions whose watch calls should return, until [`Self::take_sessions_to_wake`].
    sessions_to_wake: BTreeSet<SessionId>,
    eviction_count: u64,
    /// The last id that was handed out. This one counter supplies lease numbers, invalidation ids
    /// and cache epochs. A client gets a new cache epoch each time that it starts over with an
    /// empty cache.
    last_lease_or_invalidation_id: u64,
    /// The directory that holds all jobs' temporary directories. Every user changes it by starting
    /// a job. So it gets cache invalidations of its own, which don't wait for other inodes, and one
    /// user's slow client can't delay all users. See
    /// [`CacheLeaseTable::scope_recall_wait_to_shared_dir`].
    job_temp_root_dir: Option<InodeId>,
}

impl CacheLeaseTable {
    /// Sets the number of leases above which the oldest are recalled (R175).
    pub fn set_leases_max(&mut self, leases_max: usize) {
        self.leases.set_leases_max(leases_max);
    }

    /// Notes that this voter leads the metadata shard `shard` in `term`. Call this before any other
    /// method of the table. A new term starts with an empty table. If an earlier leader may have
    /// granted leases, the new leader must not serve before [`CACHE_LEASE_DURATION`] has passed.
    pub fn reset_if_new_leader_term(&mut self, shard: u8, term: u64) {
        if self.term != term {
            // Each lease gets a unique number from the counter `last_lease_or_invalidation_id`.
            // Start the counter with the shard's number and the Raft term in its high bits. Then
            // the numbers differ from those of earlier leaders and of other metadata shards.
            let last_lease_or_invalidation_id = u64::from(shard) << LEASE_NUMBER_SHARD_SHIFT
                | term << LEASE_NUMBER_RAFT_TERM_SHIFT & !(0xff << LEASE_NUMBER_SHARD_SHIFT);
            let leases = LeaseIndex::new(self.leases.leases_max());
            *self = Self { term, last_lease_or_invalidation_id, leases, ..Self::default() };
        }
    }

    /// Whether no client caches any inode, and no reply is waiting for a cache invalidation. Then
    /// applied commands needn't be reported to this table, because there is nothing to invalidate.
    pub fn has_no_leases_or_waiters(&self) -> bool {
        self.leases.count() == 0 && self.invalidations.count() == 0
    }

    /// Whether any client has a lease on the inode.
    pub fn is_cached_by_any_client(&self, inode: InodeId) -> bool {
        self.leases.holders(inode).next().is_some()
    }

    /// Returns how many leases were recalled in this Raft term because the table was full.
    pub fn eviction_count(&self) -> u64 {
        self.eviction_count
    }

    /// Returns the number of cache invalidations that aren't complete yet.
    pub fn pending_invalidation_count(&self) -> usize {
        self.invalidations.count()
    }

    /// Whether this table has an entry for the session. A session gets one with its first watch
    /// call, even if it caches no inode yet.
    pub fn has_client(&self, session: SessionId) -> bool {
        self.clients.contains_key(&session)
    }

    /// Whether `call_number` is the number of the latest watch call that the session has sent.
    pub fn is_latest_watch_call(&self, session: SessionId, call_number: u64) -> bool {
        self.clients.get(&session).is_some_and(|c| c.last_watch_call_number == call_number)
    }

    /// Whether a session's lease on its cache is still valid at `now`.
    pub fn has_lease(&self, session: SessionId, now: Instant) -> bool {
        self.clients.get(&session).is_some_and(|client| now < client.lease_expires_at)
    }

    /// Number of cached inodes, each counted once per client.
    pub fn lease_count(&self) -> usize {
        self.leases.count()
    }

    /// Whether a user may get more cache leases. `sessions` lists all of that user's sessions.
    /// Together they may fill only a fair share of this table, so that one user can't crowd out the
    /// others (R122).
    pub fn can_grant_more_leases_to(&self, sessions: &[SessionId]) -> bool {
        self.leases.is_within_fair_share(sessions)
    }

    /// Returns the sessions that have got a recall, or were removed, since the last call. The
    /// caller must let their watch calls return.
    pub fn take_sessions_to_wake(&mut self) -> BTreeSet<SessionId> {
        std::mem::take(&mut self.sessions_to_wake)
    }

    /// Returns the ids of the invalidations that have completed since the last call.
    pub fn take_completed_invalidations(&mut self) -> Vec<u64> {
        self.invalidations.take_completed()
    }

    fn allocate_id(&mut self) -> u64 {
        self.last_lease_or_invalidation_id += 1;
        self.last_lease_or_invalidation_id
    }

    /// Moves a client to its place in `clients_by_deadline`, after its state has changed.
    fn update_deadline(&mut self, session: SessionId) {
        let Some(client) = self.clients.get_mut(&session) else { return };
        let deadline = client.next_deadline();
        let earlier = std::mem::replace(&mut client.deadline, deadline);
        self.clients_by_deadline.remove(&(earlier, session));
        self.clients_by_deadline.insert((deadline, session));
    }

    /// Handles a watch call (a client's long poll) of a live session. Processes the client's
    /// confirmations of recalls, renews its cache lease unless it is idle, and returns the pending
    /// recalls.
    ///
    /// Unless the client is idle, the caller must have confirmed this voter's leadership after the
    /// call arrived. Otherwise a deposed leader could renew a lease that the new leader doesn't
    /// wait for.
    pub fn renew_lease_and_exchange_recalls(
        &mut self,
        session: SessionId,
        request: &RecallWatchRequest,
        now: Instant,
    ) -> RecallWatchReply {
        self.expire(now);
        let known = self.clients.get(&session).map(|c| (c.cache_epoch, c.last_watch_call_number));
        match known {
            // This long poll was delayed: a later one from the same client has already arrived. The
            // client no longer waits for this reply, so change nothing.
            Some((cache_epoch, call)) if request.watch_call_number < call => {
                return RecallWatchReply {
                    cache_epoch,
                    last_recall_number: request.completed_recall_number,
                    ..RecallWatchReply::default()
                };
            }
            // The cache epoch is a number that changes whenever the client's cache is reset. The
            // client's leases stay valid if its long poll names the same epoch as this table. They
            // also stay valid if the poll is a retry, whose first attempt may have begun the epoch.
            // Otherwise the client starts over with an empty cache, in a new epoch.
            Some((epoch, call))
                if epoch == request.cache_epoch || call == request.watch_call_number => {}
            _ => {
                self.remove_session(session);
                let client = ClientCacheState {
                    cache_epoch: self.allocate_id(),
                    last_watch_call_number: request.watch_call_number,
                    last_watch_call_at: now,
                    lease_expires_at: now,
                    unconfirmed_recalls: VecDeque::new(),
                    awaited_recall_count: 0,
                    last_sent_recall_number: 0,
                    last_missed_recall_number: 0,
                    next_recall_number: 1,
                    deadline: now,
                };
                self.clients.insert(session, client);
            }
        }
        let Some(client) = self.clients.get_mut(&session) else {
            return RecallWatchReply::default();
        };
        (client.last_watch_call_number, client.last_watch_call_at) =
            (request.watch_call_number, now);
        let cache_epoch = client.cache_epoch;
        let confirmed =
            if cache_epoch == request.cache_epoch { request.completed_recall_number } else { 0 };
        let mut done = Vec::new();
        while let Some(recall) =
            client.unconfirmed_recalls.pop_front_if(|r| r.recall_number <= confirmed)
        {
            client.awaited_recall_count -=
                usize::from(matches!(recall.cause, RecallCause::Change(_)));
            done.push(recall);
        }
        let is_renewed = !request.is_idle && client.may_renew_lease(confirmed, now);
        let is_missed = |r: &UnconfirmedRecall| matches!(r.cause, RecallCause::ChangeWithoutLease);
        debug_assert!(
            !(is_renewed && client.unconfirmed_recalls.iter().any(is_missed)),
            "R173: a lease for a cache that has missed a change"
        );
        let lease = if is_renewed { CACHE_LEASE_DURATION } else { Duration::ZERO };
        client.lease_expires_at = client.lease_expires_at.max(now + lease);
        self.update_deadline(session);
        for recall in done {
            self.finish_recall(session, &recall);
        }
        let cache_lease_ms = u32::try_from(lease.as_millis()).unwrap_or(0);
        let (recalled_inodes, last_recall_number) = self.next_recall_batch(session, cache_epoch);
        RecallWatchReply {
            cache_epoch,
            cache_lease_ms,
            recalled_inodes,
            last_recall_number,
            ..RecallWatchReply::default()
        }
    }

    /// Handles a recall that a client has confirmed.
    fn finish_recall(&mut self, session: SessionId, recall: &UnconfirmedRecall) {
        match recall.cause {
            RecallCause::ChangeWithoutLease => {}
            RecallCause::Change(id) => self.invalidations.count_down(id),
            RecallCause::Eviction(lease_number) => {
                // If the client has got a later lease on the inode, that lease stays (R54).
                if self.leases.number_of(session, recall.inode) == Some(lease_number) {
                    self.leases.remove(session, recall.inode);
                }
            }
        }
    }

    /// Describes a request's inodes for the invalidations, without the directory of all jobs.
    fn accessed<'a>(&self, read: &'a [InodeId], written: &'a [InodeId]) -> AccessedInodes<'a> {
        AccessedInodes { read, written, left_out: self.job_temp_root_dir }
    }

    /// Returns the session that sent a command, if that client still waits for the reply.
    ///
    /// A client that gives up on a request resets its cache, and gets a new cache epoch number
    /// (R84). Therefore returns `None` if the request carries an outdated epoch.
    fn session_of_waiting_requester(
        &self,
        exemption: Option<SenderRecallExemption<'_>>,
    ) -> Option<SessionId> {
        let SenderRecallExemption { session, kept_dirs_and_cache_epochs } = exemption?;
        let epoch = self.clients.get(&session).map(|client| client.cache_epoch);
        let is_current = |dir: &(InodeId, u64)| {
            *dir == SenderRecallExemption::ALL_INODES_WILDCARD_ENTRY || Some(dir.1) == epoch
        };
        kept_dirs_and_cache_epochs.iter().any(is_current).then_some(session)
    }

    /// Returns up to `RECALLS_PER_REPLY_MAX` inodes that `session` must still drop from its cache,
    /// and marks these recalls as sent. Also returns the number of the last recall that was sent,
    /// which the client uses to confirm them all.
    pub fn next_recall_batch(
        &mut self,
        session: SessionId,
        cache_epoch: u64,
    ) -> (Vec<InodeId>, u64) {
        let Some(client) = self.clients.get_mut(&session).filter(|c| c.cache_epoch == cache_epoch)
        else {
            return (Vec::new(), 0);
        };
        let first = client.unconfirmed_recalls.iter().take(RECALLS_PER_REPLY_MAX);
        let recalled: Vec<InodeId> = first.map(|r| r.inode).collect();
        if let Some(last) =
            recalled.len().checked_sub(1).and_then(|i| client.unconfirmed_recalls.get(i))
        {
            client.last_sent_recall_number = client.last_sent_recall_number.max(last.recall_number);
        }
        (recalled, client.last_sent_recall_number)
    }

    /// Whether a client may get leases on prefetched inodes, which it didn't ask for. That needs
    /// plenty of space, both in the client's cache and in this table.
    pub fn has_room_for_prefetch_leases(&self, session: SessionId) -> bool {
        self.has_client(session)
            && self.leases.count_of(session) < LEASED_INODES_PER_CLIENT_MAX / 4
            && !self.leases.is_overfull()
    }

    /// Gives `session` a lease on the present state of these inodes. No command may be applied
    /// between reading them and this call. An idle client gets one, too, and can use it after its
    /// next watch call.
    ///
    /// Returns `None` if the table doesn't know the client, if an inode is contended (R176), or if
    /// there is no room.
    pub fn grant(
        &mut self,
        session: SessionId,
        inodes: &[InodeId],
        now: Instant,
    ) -> Option<CacheLease> {
        self.grant_with_open_files(session, inodes, 0, now)
    }

    /// Like [`Self::grant`], but the first `file_count` inodes get their lease even if they are
    /// contended. They are files to be opened, and a refusal would cost a log entry.
    pub fn grant_with_open_files(
        &mut self,
        session: SessionId,
        inodes: &[InodeId],
        file_count: usize,
        now: Instant,
    ) -> Option<CacheLease> {
        let cache_epoch = self.clients.get(&session)?.cache_epoch;
        let is_denied = |inode: &InodeId| self.contended_inodes.denies_lease(session, *inode, now);
        if self.leases.count_of(session) + inodes.len() > LEASED_INODES_PER_CLIENT_MAX
            || !self.leases.has_room_for(inodes.len())
            || inodes.iter().skip(file_count).any(is_denied)
        {
            return None;
        }
        let lease_number = self.allocate_id();
        for inode in inodes {
            self.leases.insert(session, *inode, lease_number);
        }
        for (number, inode, holder) in self.leases.evict_oldest() {
            self.eviction_count += 1;
            self.queue_recall(holder, inode, RecallCause::Eviction(number), now);
        }
        Some(CacheLease { cache_epoch, lease_number })
    }

    /// Ends the leases on inodes that `session` has evicted from its cache without a recall. Each
    /// inode comes with the number of the lease that the client had. The client's report may arrive
    /// late, so a newer lease on the same inode stays.
    pub fn release_dropped_leases(
        &mut self,
        session: SessionId,
        inodes_with_lease_number: &[(InodeId, u64)],
    ) {
        for &(inode, number) in inodes_with_lease_number {
            // End the lease only if its number isn't higher than the reported one, and both numbers
            // come from the same metadata shard. The inode may have moved here from another shard,
            // and lease numbers of different shards can't be compared.
            let is_ours = |latest: u64| {
                shard_of_lease_or_cache_epoch(latest) == shard_of_lease_or_cache_epoch(number)
                    && latest <= number
            };
            if self.leases.number_of(session, inode).is_some_and(is_ours) {
                self.leases.remove(session, inode);
            }
        }
    }

    /// Marks `dir` as the parent of all jobs' temporary directories. Every user changes this
    /// directory by starting a job (R122).
    ///
    /// Normally cache invalidations are chained: a reply about one inode may also wait for the
    /// recalls of other inodes that were changed together with it. `dir` is left out of these
    /// chains. A reply that contains `dir` waits only for the recalls of `dir` itself. So one
    /// user's slow client can't delay all users.
    pub fn scope_recall_wait_to_shared_dir(&mut self, dir: InodeId) {
        if self.job_temp_root_dir.replace(dir) != Some(dir) {
            self.invalidations.forget_reads_of(dir);
        }
    }

    /// Records an applied command that changed the inodes `written` and read the inodes `read`.
    /// Recalls `written` from the clients' caches, except for the inodes that `exemption` lets the
    /// command's sender keep.
    ///
    /// Returns the ids of the cache invalidations that the command's reply must wait for:
    /// - The command's own invalidations.
    /// - Earlier invalidations of inodes that the command has read or changed.
    /// - Earlier invalidations that are delaying another reply, if that reply shows an inode in
    ///   `written`. This keeps the two replies in order.
    pub fn invalidate_caches_for_command(
        &mut self,
        read: &[InodeId],
        written: &[InodeId],
        exemption: Option<SenderRecallExemption<'_>>,
        now: Instant,
    ) -> Vec<u64> {
        self.contended_inodes.expire(now);
        let accessed = self.accessed(read, written);
        let mut waits = self.invalidations.join_earlier(accessed);
        let jobs_dir = self.job_temp_root_dir;
        let others = written.iter().copied().filter(|inode| Some(*inode) != jobs_dir);
        waits.extend(self.recall_changed_inodes(others, accessed, exemption, now));
        if let Some(dir) = jobs_dir.filter(|dir| written.contains(dir)) {
            let accessed = AccessedInodes { left_out: None, ..accessed };
            waits.extend(self.recall_changed_inodes([dir], accessed, exemption, now));
        }
        waits
    }

    /// Recalls `inodes` from every client that caches them, unless `exemption` spares the client.
    ///
    /// Returns the id of a new invalidation, if the command has to wait for a client with a lease.
    fn recall_changed_inodes(
        &mut self,
        inodes: impl IntoIterator<Item = InodeId>,
        accessed: AccessedInodes<'_>,
        exemption: Option<SenderRecallExemption<'_>>,
        now: Instant,
    ) -> Option<u64> {
        // The id is taken only if it is needed. Most commands don't wait.
        let id = self.last_lease_or_invalidation_id + 1;
        let requester = self.session_of_waiting_requester(exemption);
        let mut recall_count = 0;
        for inode in inodes {
            let mut awaited_count = 0;
            for (holder, _) in Vec::from_iter(self.leases.holders(inode)) {
                let Some(client) = self.clients.get(&holder) else { continue };
                let (epoch, has_lease) = (client.cache_epoch, now < client.lease_expires_at);
                if exemption.is_some_and(|e| e.lets_session_keep_lease(holder, inode, epoch)) {
                    continue;
                }
                let cause = if has_lease {
                    RecallCause::Change(id)
                } else {
                    RecallCause::ChangeWithoutLease
                };
                awaited_count += usize::from(has_lease);
                self.leases.remove(holder, inode);
                self.queue_recall(holder, inode, cause, now);
            }
            self.contended_inodes.record_change(inode, requester, awaited_count, now);
            recall_count += awaited_count;
        }
        if recall_count == 0 {
            return None;
        }
        self.last_lease_or_invalidation_id = id;
        self.invalidations.begin(id, recall_count, accessed);
        Some(id)
    }

    fn queue_recall(
        &mut self,
        session: SessionId,
        inode: InodeId,
        cause: RecallCause,
        now: Instant,
    ) {
        let Some(client) = self.clients.get_mut(&session) else { return };
        let recall_number = client.next_recall_number;
        client.next_recall_number += 1;
        match cause {
            RecallCause::Change(_) => client.awaited_recall_count += 1,
            RecallCause::ChangeWithoutLease => client.last_missed_recall_number = recall_number,
            RecallCause::Eviction(_) => {}
        }
        let recall = UnconfirmedRecall { recall_number, inode, cause, queued_at: now };
        client.unconfirmed_recalls.push_back(recall);
        if client.next_deadline() != client.deadline {
            self.update_deadline(session);
        }
        self.sessions_to_wake.insert(session);
    }

    /// Notes that a query has read these inodes, and returns the ids of their pending cache
    /// invalidations. The query's reply must wait for these, or it would reveal a change while
    /// another client still uses the old version. No command may be applied between the read and
    /// this call.
    pub fn invalidation_ids_blocking_read(&mut self, inodes: &[InodeId]) -> Vec<u64> {
        let accessed = self.accessed(inodes, &[]);
        self.invalidations.join_earlier(accessed)
    }

    /// Whether an inode's current state may be sent to a client at once. That is so unless another
    /// client may still use an older cached version.
    pub fn has_no_pending_invalidation(&self, inode: InodeId) -> bool {
        !self.invalidations.is_hidden(inode)
    }

    /// Returns the ids of the pending cache invalidations that concern any of these inodes. Only
    /// the simulation in `client/src/metadata_cache/lease` uses this.
    pub fn pending_invalidation_ids_of(&self, inodes: &[InodeId]) -> Vec<u64> {
        self.invalidations.ids_hiding(inodes).into_iter().collect()
    }

    /// Whether any of these cache invalidations is still incomplete, so that some client may still
    /// use the old metadata.
    pub fn is_any_invalidation_pending(&self, invalidation_ids: &[u64]) -> bool {
        invalidation_ids.iter().any(|id| self.invalidations.is_pending(*id))
    }

    /// Returns the next time at which [`Self::expire`] may complete a cache invalidation.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.clients_by_deadline.first().map(|(deadline, _)| *deadline)
    }

    /// Removes the clients that haven't confirmed a recall in time by `now`, or have been silent
    /// for as long as a session lasts.
    pub fn expire(&mut self, now: Instant) {
        while let Some(&(_, session)) =
            self.clients_by_deadline.first().filter(|(deadline, _)| *deadline <= now)
        {
            debug_assert!(!self.has_lease(session, now), "R53: a running lease is forgotten");
            self.remove_session(session);
        }
        self.leases.clean_up();
    }

    /// Removes a client with all its leases, and counts its pending recalls as confirmed. Call this
    /// only if the client can't use its cache any more: the session has ended, the lease has
    /// expired, or the client has reset its cache.
    pub fn remove_session(&mut self, session: SessionId) {
        let Some(client) = self.clients.remove(&session) else { return };
        self.clients_by_deadline.remove(&(client.deadline, session));
        self.leases.remove_session(session);
        self.sessions_to_wake.insert(session);
        for recall in client.unconfirmed_recalls {
            if let RecallCause::Change(id) = recall.cause {
                self.invalidations.count_down(id);
            }
        }
    }
}
