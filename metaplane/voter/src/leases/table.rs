//! The leader's lease table: what each client has cached, and which replies have to wait.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::grace::ClientKernelCacheDeadlines;
use ebb_dataplane_protocol::hash::{HashMap, HashSet};
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::lease::{
    CACHE_LEASE_DURATION, CacheLease, KERNEL_CACHE_GRACE_PERIOD_MAX, LEASE_NUMBER_RAFT_TERM_SHIFT,
    LEASE_NUMBER_SHARD_SHIFT, RECALLS_PER_REPLY_MAX, RecallWatchReply, RecallWatchRequest,
    shard_of_lease_or_cache_epoch,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

/// Maximum number of clients with a metadata cache. The next two constants limit the inodes that
/// one client caches, and that all clients cache. Beyond any of these limits a client gets replies
/// without a lease, and has to ask the leader each time.
const CACHING_CLIENTS_MAX: usize = 10_000;
const LEASED_INODES_PER_CLIENT_MAX: usize = 200_000;
const LEASED_INODES_TOTAL_MAX: usize = 2_000_000;

/// A recall: the leader's request that a client drop an inode from its cache. It is kept until the
/// client confirms it.
struct UnconfirmedRecall {
    recall_number: u64,
    inode: InodeId,
    invalidation_id: u64,
    queued_at: Instant,
}

struct ClientCacheState {
    cache_epoch: u64,
    /// The number of the client's latest watch call, the long poll that renews its cache lease.
    /// Lets the leader recognise delayed older calls.
    last_watch_call_number: u64,
    lease_expires_at: Instant,
    /// The inodes in the client's cache, each with the number of its latest lease.
    lease_numbers_by_inode: HashMap<InodeId, u64>,
    unconfirmed_recalls: VecDeque<UnconfirmedRecall>,
    /// Recalls of cached inodes are numbered consecutively for each client. This is the highest
    /// number that has been sent to the client.
    last_sent_recall_number: u64,
    next_recall_number: u64,
}

/// A command that changed cached inodes. It is tracked until all clients have removed those inodes
/// from their caches.
struct PendingCacheInvalidation {
    /// The inodes whose new state no client may see until this cache invalidation completes. At
    /// first these are the inodes that the invalidating Raft command changed. A later command that
    /// has to wait for this invalidation adds its changed inodes, too.
    changed_inodes: HashSet<InodeId>,
    /// Some replies are held back until this cache invalidation completes. These are the inodes
    /// that their requests have read.
    ///
    /// A later command that changes one of these inodes is held back, too. Otherwise its reply
    /// could overtake a reply that shows the inode's older state.
    inodes_read_by_blocked_requests: HashSet<InodeId>,
    /// The number of events that this cache invalidation still waits for; at zero it is complete.
    /// Each recall that a client hasn't confirmed counts as one. A wait for kernel caches to expire
    /// (`kernel_cache_expires_at`) also counts as one.
    pending_ack_or_timer_count: usize,
    /// If set, a client's kernel may cache the old metadata until this time, and the invalidation
    /// can't complete earlier. The same time is in
    /// [`CacheLeaseTable::invalidation_ids_by_deadline`].
    kernel_cache_expires_at: Option<Instant>,
    /// The session of the client that sent the command, if that client is still waiting for the
    /// reply.
    waiting_requester_session: Option<SessionId>,
    /// The inodes that only the client `waiting_requester_session` has changed since this cache
    /// invalidation began. That client's kernel requested the changes, so what it caches of these
    /// inodes is current. There is no need to wait for that kernel cache to expire (R171).
    inodes_changed_only_by_requester: HashSet<InodeId>,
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

    /// Returns a placeholder for the list of exempt inodes, which carries only the client's cache
    /// epoch. Returns `None` if `epoch` is 0.
    ///
    /// With this entry, the client gets all recalls as usual. But the entry lets the leader check
    /// that the client hasn't reset its cache, and so still waits for the command's reply.
    pub fn entry_exempting_no_inode(epoch: u64) -> Option<(InodeId, u64)> {
        (epoch != 0).then_some((InodeId(0), epoch))
    }

    /// Whether this exemption spares `session` the recall of `inode`. `epoch` is the session's
    /// current cache epoch, which changes whenever the client's cache is reset.
    fn lets_session_keep_lease(&self, session: SessionId, inode: InodeId, epoch: u64) -> bool {
        let keeps = |entry: &(InodeId, u64)| {
            *entry == Self::ALL_INODES_WILDCARD_ENTRY || *entry == (inode, epoch)
        };
        self.session == session && self.kept_dirs_and_cache_epochs.iter().any(keeps)
    }
}

fn inodes_except(left_out: Option<InodeId>, inodes: &[InodeId]) -> impl Iterator<Item = InodeId> {
    inodes.iter().copied().filter(move |inode| Some(*inode) != left_out)
}

/// The leases on cached metadata that one leader has granted, and their pending recalls.
#[derive(Default)]
pub struct CacheLeaseTable {
    term: u64,
    clients: HashMap<SessionId, ClientCacheState>,
    holders_by_inode: HashMap<InodeId, Vec<SessionId>>,
    lease_count: usize,
    pending_invalidations_by_id: BTreeMap<u64, PendingCacheInvalidation>,
    client_kernel_cache_deadlines: ClientKernelCacheDeadlines,
    /// The invalidations that wait for a client's kernel cache to expire, as pairs of expiry time
    /// and invalidation id. The earliest expiry sorts first.
    invalidation_ids_by_deadline: BTreeSet<(Instant, u64)>,
    kernel_cache_wait_count: u64,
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
            *self = Self { term, last_lease_or_invalidation_id, ..Self::default() };
        }
    }

    /// Whether no client caches any inode, and no reply is waiting for a cache invalidation. Then
    /// applied commands needn't be reported to this table, because there is nothing to invalidate.
    pub fn has_no_leases_or_waiters(&self) -> bool {
        self.lease_count == 0
            && self.pending_invalidations_by_id.is_empty()
            && self.client_kernel_cache_deadlines.is_empty()
    }

    /// Whether any client may cache the inode. This includes a client that has just returned its
    /// lease, but whose kernel cache hasn't expired yet.
    pub fn is_cached_by_any_client(&self, inode: InodeId) -> bool {
        self.holders_by_inode.contains_key(&inode)
            || self.client_kernel_cache_deadlines.has_deadline_for_inode(inode)
    }

    /// Returns how many cache invalidations had to wait for a client's kernel cache to expire, in
    /// this Raft term.
    pub fn kernel_cache_wait_count(&self) -> u64 {
        self.kernel_cache_wait_count
    }

    /// Returns the number of cache invalidations that aren't complete yet.
    pub fn pending_invalidation_count(&self) -> usize {
        self.pending_invalidations_by_id.len()
    }

    /// Whether this table has an entry for the session. A session gets one when its client first
    /// asks for a cache lease, even if it caches no inode yet.
    pub fn has_client(&self, session: SessionId) -> bool {
        self.clients.contains_key(&session)
    }

    /// Whether a session's lease on its cache is still valid at `now`.
    pub fn has_lease(&self, session: SessionId, now: Instant) -> bool {
        self.clients.get(&session).is_some_and(|client| now < client.lease_expires_at)
    }

    /// Number of cached inodes, each counted once per client.
    pub fn lease_count(&self) -> usize {
        self.lease_count
    }

    /// Whether a user may get more cache leases. `sessions` lists all of that user's sessions.
    /// Together they may fill only a fair share of this table, so that one user can't crowd out the
    /// others (R122).
    pub fn can_grant_more_leases_to(&self, sessions: &[SessionId]) -> bool {
        let own = sessions
            .iter()
            .filter_map(|s| self.clients.get(s))
            .map(|c| c.lease_numbers_by_inode.len())
            .sum();
        ebb_dataplane_protocol::share::is_user_within_table_fair_share(
            LEASED_INODES_TOTAL_MAX,
            self.lease_count,
            own,
        )
    }

    fn allocate_id(&mut self) -> u64 {
        self.last_lease_or_invalidation_id += 1;
        self.last_lease_or_invalidation_id
    }

    /// Handles a watch call (a client's long poll) of a live session. Processes the client's
    /// confirmations of recalls, renews its cache lease, and returns the pending recalls.
    ///
    /// The caller must have confirmed this voter's leadership after the call arrived. Otherwise a
    /// deposed leader could renew a lease that the new leader doesn't wait for.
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
                if self.clients.len() >= CACHING_CLIENTS_MAX {
                    return RecallWatchReply::default();
                }
                let client = ClientCacheState {
                    cache_epoch: self.allocate_id(),
                    last_watch_call_number: request.watch_call_number,
                    lease_expires_at: now,
                    lease_numbers_by_inode: HashMap::default(),
                    unconfirmed_recalls: VecDeque::new(),
                    last_sent_recall_number: 0,
                    next_recall_number: 1,
                };
                self.clients.insert(session, client);
            }
        }
        let Some(client) = self.clients.get_mut(&session) else {
            return RecallWatchReply::default();
        };
        client.last_watch_call_number = request.watch_call_number;
        let confirmed_recall_number = if client.cache_epoch == request.cache_epoch {
            request.completed_recall_number
        } else {
            0
        };
        let mut done = Vec::new();
        while let Some(recall) =
            client.unconfirmed_recalls.pop_front_if(|r| r.recall_number <= confirmed_recall_number)
        {
            done.push(recall);
        }
        // Don't extend the lease of a client that is slow to confirm recalls. Otherwise one client
        // could keep other clients' changes waiting without limit. A client is slow if either
        // holds:
        // - It hasn't confirmed all recalls that were sent to it.
        // - One of its recalls has been queued for longer than one lease duration.
        let is_slow = client
            .unconfirmed_recalls
            .front()
            .is_some_and(|r| r.queued_at + CACHE_LEASE_DURATION < now);
        let lease = if confirmed_recall_number >= client.last_sent_recall_number && !is_slow {
            CACHE_LEASE_DURATION
        } else {
            Duration::ZERO
        };
        client.lease_expires_at = client.lease_expires_at.max(now + lease);
        let cache_epoch = client.cache_epoch;
        let grace = Duration::from_millis(request.kernel_cache_grace_ms.into())
            .min(KERNEL_CACHE_GRACE_PERIOD_MAX);
        for recall in done {
            if !grace.is_zero() {
                self.handle_ack_before_kernel_expiry(session, &recall, now + grace);
            }
            self.count_down_invalidation(recall.invalidation_id);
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

    /// Handles a recall that a client has confirmed early: its kernel may still cache the inode
    /// until `end`.
    ///
    /// - If another client changed the inode, the kernel's copy is stale. The invalidation stays
    ///   pending until `end`.
    /// - If this client made the change itself, the kernel's copy is current, and the invalidation
    ///   needn't wait. Only later reads and changes by other clients must wait until `end`.
    fn handle_ack_before_kernel_expiry(
        &mut self,
        session: SessionId,
        recall: &UnconfirmedRecall,
        end: Instant,
    ) {
        let Some(change) = self.pending_invalidations_by_id.get_mut(&recall.invalidation_id) else {
            return;
        };
        if change.waiting_requester_session == Some(session)
            && change.inodes_changed_only_by_requester.contains(&recall.inode)
        {
            self.client_kernel_cache_deadlines.set_or_extend_deadline(session, recall.inode, end);
        } else {
            self.delay_invalidation_until(recall.invalidation_id, end);
        }
    }

    /// Keeps a cache invalidation pending until `end` at least, because a client's kernel may use
    /// the old metadata until then.
    fn delay_invalidation_until(&mut self, invalidation_id: u64, end: Instant) {
        let Some(change) = self.pending_invalidations_by_id.get_mut(&invalidation_id) else {
            return;
        };
        match change.kernel_cache_expires_at {
            Some(earlier) if end <= earlier => return,
            Some(earlier) => {
                _ = self.invalidation_ids_by_deadline.remove(&(earlier, invalidation_id))
            }
            None => {
                change.pending_ack_or_timer_count += 1;
                self.kernel_cache_wait_count += 1;
            }
        }
        change.kernel_cache_expires_at = Some(end);
        self.invalidation_ids_by_deadline.insert((end, invalidation_id));
    }

    /// Some cache invalidations are waiting for a client's kernel cache to expire. Returns the
    /// earliest of these expiry times.
    pub fn earliest_kernel_cache_expiry(&self) -> Option<Instant> {
        self.invalidation_ids_by_deadline.first().map(|(end, _)| *end)
    }

    /// Notes that the session's kernel may still cache these inodes without a lease. For a short
    /// grace period, other sessions' reads and changes of the inodes wait (R171). Call this before
    /// the command that lets other sessions change the inodes, such as the return of a delegation.
    pub fn begin_kernel_cache_grace(
        &mut self,
        session: SessionId,
        inodes: &[InodeId],
        now: Instant,
    ) {
        self.process_passed_kernel_deadlines(now);
        inodes.iter().for_each(|inode| {
            self.client_kernel_cache_deadlines.set_or_extend_deadline(
                session,
                *inode,
                now + KERNEL_CACHE_GRACE_PERIOD_MAX,
            )
        });
    }

    /// Whether any session has a kernel cache grace period, so that replies to other sessions may
    /// have to wait.
    pub fn has_client_kernel_cache_deadlines(&self) -> bool {
        !self.client_kernel_cache_deadlines.is_empty()
    }

    /// Notes that a call of `session` has read these inodes. If another session has a kernel cache
    /// grace period on one of them, returns the id of a new pending invalidation, which ends with
    /// the grace period. The call's reply must wait for it (R171).
    ///
    /// The other session's kernel may still show an older state of the inode, because the leader
    /// changes delegated inodes by itself, and tells their holder nothing.
    pub fn delay_reply_until_kernel_expiry(
        &mut self,
        session: SessionId,
        inodes: &[InodeId],
        now: Instant,
    ) -> Option<u64> {
        let ends = inodes.iter().filter_map(|inode| {
            self.client_kernel_cache_deadlines.latest_deadline_of_inode(*inode, Some(session))
        });
        let grace_end = ends.max().filter(|end| now < *end)?;
        self.begin_invalidation(0, Some(grace_end), None, inodes, &[], self.job_temp_root_dir)
    }

    /// Returns the inodes that the session's kernel may still cache for a short grace period,
    /// although the session has no lease on them.
    pub fn unleased_kernel_cached_inodes(&self, session: SessionId) -> Vec<InodeId> {
        self.client_kernel_cache_deadlines.inodes_of(session).collect()
    }

    /// Returns the session that sent a command, if that client still waits for the reply.
    ///
    /// A client that gives up on a request resets its cache, and gets a new cache epoch number
    /// (R84). Its kernel never learns of the change, and so must be treated like any other client's
    /// kernel. Therefore returns `None` if the request carries an outdated epoch.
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
        let few = |c: &ClientCacheState| {
            c.lease_numbers_by_inode.len() < LEASED_INODES_PER_CLIENT_MAX / 4
        };
        self.clients.get(&session).is_some_and(few)
            && self.lease_count < LEASED_INODES_TOTAL_MAX / 2
    }

    /// Gives `session` a lease on the present state of these inodes. No command may be applied
    /// between reading them and this call.
    ///
    /// Returns `None` if the client's cache lease isn't valid at `now`, or if a limit on the number
    /// of leased inodes would be exceeded.
    pub fn grant(
        &mut self,
        session: SessionId,
        inodes: &[InodeId],
        now: Instant,
    ) -> Option<CacheLease> {
        let lease_number = self.last_lease_or_invalidation_id + 1;
        let client = self.clients.get_mut(&session).filter(|c| now < c.lease_expires_at)?;
        if client.lease_numbers_by_inode.len() + inodes.len() > LEASED_INODES_PER_CLIENT_MAX
            || self.lease_count + inodes.len() > LEASED_INODES_TOTAL_MAX
        {
            return None;
        }
        for &inode in inodes {
            if client.lease_numbers_by_inode.insert(inode, lease_number).is_none() {
                self.lease_count += 1;
                self.holders_by_inode.entry(inode).or_default().push(session);
            }
        }
        self.last_lease_or_invalidation_id = lease_number;
        Some(CacheLease { cache_epoch: client.cache_epoch, lease_number })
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
            let Some(client) = self.clients.get_mut(&session) else { return };
            // End the lease only if its number isn't higher than the reported one, and both numbers
            // come from the same metadata shard. The inode may have moved here from another shard,
            // and lease numbers of different shards can't be compared.
            let is_ours = |latest: &u64| {
                shard_of_lease_or_cache_epoch(*latest) == shard_of_lease_or_cache_epoch(number)
                    && *latest <= number
            };
            if client.lease_numbers_by_inode.get(&inode).is_some_and(is_ours) {
                client.lease_numbers_by_inode.remove(&inode);
                self.remove_holder(inode, session);
            }
        }
    }

    fn remove_holder(&mut self, inode: InodeId, session: SessionId) {
        if let Some(holders) = self.holders_by_inode.get_mut(&inode) {
            let before = holders.len();
            holders.retain(|s| *s != session);
            self.lease_count -= before - holders.len();
            if holders.is_empty() {
                self.holders_by_inode.remove(&inode);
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
            self.pending_invalidations_by_id
                .values_mut()
                .for_each(|change| _ = change.inodes_read_by_blocked_requests.remove(&dir));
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
        self.process_passed_kernel_deadlines(now);
        let (mut waits, jobs_dir, author) =
            (Vec::new(), self.job_temp_root_dir, self.session_of_waiting_requester(exemption));
        for (id, change) in &mut self.pending_invalidations_by_id {
            if change.waiting_requester_session != author
                && !change.inodes_changed_only_by_requester.is_empty()
            {
                written
                    .iter()
                    .for_each(|inode| _ = change.inodes_changed_only_by_requester.remove(inode));
            }
            let after = read.iter().chain(written).any(|i| change.changed_inodes.contains(i))
                || written.iter().any(|i| change.inodes_read_by_blocked_requests.contains(i));
            if after {
                change.changed_inodes.extend(inodes_except(jobs_dir, written));
                change.inodes_read_by_blocked_requests.extend(inodes_except(jobs_dir, read));
                waits.push(*id);
            }
        }
        let (recalls, grace_end) =
            self.queue_lease_recalls(inodes_except(jobs_dir, written), exemption, now);
        waits.extend(self.begin_invalidation(recalls, grace_end, author, read, written, jobs_dir));
        let (recalls, grace_end) = self.queue_lease_recalls(
            jobs_dir.into_iter().filter(|dir| written.contains(dir)),
            exemption,
            now,
        );
        waits.extend(self.begin_invalidation(recalls, grace_end, author, read, written, None));
        waits
    }

    /// Queues a recall of these inodes for every client that caches them, unless `exemption` spares
    /// the client or its cache lease has expired. The recalls belong to the invalidation that the
    /// caller creates next, with `begin_invalidation`.
    ///
    /// Returns the number of recalls, and perhaps a deadline. Until that deadline, some client's
    /// kernel may still cache one of the inodes without a lease. The kernel of the command's sender
    /// doesn't count, as long as the sender waits for the reply.
    fn queue_lease_recalls(
        &mut self,
        inodes: impl Iterator<Item = InodeId>,
        exemption: Option<SenderRecallExemption<'_>>,
        now: Instant,
    ) -> (usize, Option<Instant>) {
        let invalidation_id = self.last_lease_or_invalidation_id + 1;
        let (mut recalls, mut grace_end, author) =
            (0, None, self.session_of_waiting_requester(exemption));
        for inode in inodes {
            grace_end = grace_end
                .max(self.client_kernel_cache_deadlines.latest_deadline_of_inode(inode, author));
            let Some(holders) = self.holders_by_inode.remove(&inode) else { continue };
            self.lease_count -= holders.len();
            for session in holders {
                let Some(client) = self.clients.get_mut(&session) else { continue };
                let Some(lease_number) = client.lease_numbers_by_inode.remove(&inode) else {
                    continue;
                };
                if exemption.is_some_and(|exemption| {
                    exemption.lets_session_keep_lease(session, inode, client.cache_epoch)
                }) {
                    client.lease_numbers_by_inode.insert(inode, lease_number);
                    self.holders_by_inode.insert(inode, vec![session]);
                    self.lease_count += 1;
                    continue;
                }
                if now < client.lease_expires_at {
                    client.unconfirmed_recalls.push_back(UnconfirmedRecall {
                        recall_number: client.next_recall_number,
                        inode,
                        invalidation_id,
                        queued_at: now,
                    });
                    client.next_recall_number += 1;
                    recalls += 1;
                }
            }
        }
        (recalls, grace_end.filter(|end| now < *end))
    }

    /// Creates a pending cache invalidation for a command, and returns its id. Returns `None` if
    /// the command has nothing to wait for: no recall to be confirmed, and no kernel cache to
    /// expire.
    fn begin_invalidation(
        &mut self,
        pending_ack_or_timer_count: usize,
        grace_end: Option<Instant>,
        waiting_requester_session: Option<SessionId>,
        read: &[InodeId],
        written: &[InodeId],
        left_out: Option<InodeId>,
    ) -> Option<u64> {
        let invalidation_id =
            (pending_ack_or_timer_count > 0 || grace_end.is_some()).then(|| self.allocate_id())?;
        let [inodes, read] =
            [written, read].map(|inodes| inodes_except(left_out, inodes).collect());
        let inodes_changed_only_by_requester =
            waiting_requester_session.map_or_else(HashSet::default, |_| HashSet::clone(&inodes));
        let change = PendingCacheInvalidation {
            changed_inodes: inodes,
            inodes_read_by_blocked_requests: read,
            pending_ack_or_timer_count,
            kernel_cache_expires_at: None,
            waiting_requester_session,
            inodes_changed_only_by_requester,
        };
        self.pending_invalidations_by_id.insert(invalidation_id, change);
        if let Some(end) = grace_end {
            self.delay_invalidation_until(invalidation_id, end);
        }
        Some(invalidation_id)
    }

    /// Returns the sessions that must drop inodes from their caches, and haven't confirmed that
    /// yet.
    pub fn sessions_with_unconfirmed_recalls(&self) -> impl Iterator<Item = SessionId> {
        self.clients.iter().filter(|(_, c)| !c.unconfirmed_recalls.is_empty()).map(|(s, _)| *s)
    }

    /// Notes that a query has read these inodes, and returns the ids of their pending cache
    /// invalidations. The query's reply must wait for these, or it would reveal a change while
    /// another client still uses the old version. No command may be applied between the read and
    /// this call.
    pub fn invalidation_ids_blocking_read(&mut self, inodes: &[InodeId]) -> Vec<u64> {
        let mut waits = Vec::new();
        for (id, change) in &mut self.pending_invalidations_by_id {
            if inodes.iter().any(|i| change.changed_inodes.contains(i)) {
                change
                    .inodes_read_by_blocked_requests
                    .extend(inodes_except(self.job_temp_root_dir, inodes));
                waits.push(*id);
            }
        }
        waits
    }

    /// Whether an inode's current state may be sent to a client at once. That is so unless another
    /// client may still use an older cached version.
    pub fn has_no_pending_invalidation(&self, inode: InodeId) -> bool {
        !self.pending_invalidations_by_id.values().any(|c| c.changed_inodes.contains(&inode))
    }

    /// Returns the ids of the pending cache invalidations that concern any of these inodes. Only
    /// the simulation in `client/src/lease` uses this.
    pub fn pending_invalidation_ids_of(&self, inodes: &[InodeId]) -> Vec<u64> {
        let about =
            |c: &PendingCacheInvalidation| inodes.iter().any(|i| c.changed_inodes.contains(i));
        self.pending_invalidations_by_id
            .iter()
            .filter(|(_, c)| about(c))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Whether any of these cache invalidations is still incomplete, so that some client may still
    /// use the old metadata.
    pub fn is_any_invalidation_pending(&self, invalidation_ids: &[u64]) -> bool {
        invalidation_ids.iter().any(|c| self.pending_invalidations_by_id.contains_key(c))
    }

    /// Returns the next time at which [`Self::expire`] may unblock a cache invalidation. That
    /// happens when a client's kernel cache expires, or when the lease expires of a client that
    /// hasn't confirmed its recalls.
    pub fn next_recall_deadline(&self) -> Option<Instant> {
        let leases = self
            .clients
            .values()
            .filter(|c| !c.unconfirmed_recalls.is_empty())
            .map(|c| c.lease_expires_at);
        leases.chain(self.earliest_kernel_cache_expiry()).min()
    }

    fn process_passed_kernel_deadlines(&mut self, now: Instant) {
        self.client_kernel_cache_deadlines.expire(now);
        while let Some(&(_, change)) =
            self.invalidation_ids_by_deadline.first().filter(|(end, _)| *end <= now)
        {
            self.invalidation_ids_by_deadline.pop_first();
            self.pending_invalidations_by_id
                .entry(change)
                .and_modify(|change| change.kernel_cache_expires_at = None);
            self.count_down_invalidation(change);
        }
    }

    /// Handles the deadlines that have passed by `now`. Ends the waits for clients' kernel caches
    /// that have expired by then. Also removes the clients whose cache leases have expired.
    pub fn expire(&mut self, now: Instant) {
        self.process_passed_kernel_deadlines(now);
        let ended = self.clients.iter().filter(|(_, c)| c.lease_expires_at <= now);
        for session in ended.map(|(s, _)| *s).collect::<Vec<_>>() {
            self.remove_session(session);
        }
    }

    /// Removes a client with all its leases, and counts its pending recalls as confirmed. Call this
    /// only if the client can't use its cache any more: the session has ended, the lease has
    /// expired, or the client has reset its cache.
    pub fn remove_session(&mut self, session: SessionId) {
        let Some(client) = self.clients.remove(&session) else { return };
        for inode in client.lease_numbers_by_inode.into_keys() {
            self.remove_holder(inode, session);
        }
        for recall in client.unconfirmed_recalls {
            self.count_down_invalidation(recall.invalidation_id);
        }
    }

    fn count_down_invalidation(&mut self, invalidation_id: u64) {
        if let Some(c) = self.pending_invalidations_by_id.get_mut(&invalidation_id) {
            c.pending_ack_or_timer_count -= 1;
            if c.pending_ack_or_timer_count == 0 {
                self.pending_invalidations_by_id.remove(&invalidation_id);
            }
        }
    }
}
