//! The leader's lease table: what each client has cached, and which replies have to wait.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::grace::KernelCacheGracePeriods;
use ebb_dataplane_protocol::hash::{HashMap, HashSet};
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::lease::{
    CACHE_LEASE_DURATION, CacheLease, KERNEL_CACHE_GRACE_PERIOD_MAX, LEASE_NUMBER_RAFT_TERM_SHIFT,
    LEASE_NUMBER_SHARD_SHIFT, RECALLS_PER_REPLY_MAX, WatchReply, WatchRequest, issuing_shard_of,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

/// The maximum numbers of clients with a metadata cache, of inodes cached by one client, and of
/// inodes cached by all clients. Beyond a limit a client gets replies without a lease, and has to
/// ask each time.
const CACHING_CLIENTS_MAX: usize = 10_000;
const LEASED_INODES_PER_CLIENT_MAX: usize = 200_000;
const LEASED_INODES_TOTAL_MAX: usize = 2_000_000;

/// A recall that the client has not confirmed yet.
struct UnconfirmedRecall {
    recall_number: u64,
    inode: InodeId,
    invalidation_id: u64,
    queued_at: Instant,
}

struct ClientCacheState {
    cache_epoch: u64,
    /// The number of the client's latest `WatchRequest` call.
    last_watch_call_number: u64,
    lease_expires_at: Instant,
    /// The inodes in the client's cache, each with the number of its latest lease.
    lease_numbers_by_inode: HashMap<InodeId, u64>,
    unconfirmed_recalls: VecDeque<UnconfirmedRecall>,
    /// The number of the last recall that has been sent to the client.
    last_sent_recall_number: u64,
    next_recall_number: u64,
}

/// A command that changed cached inodes. It is tracked until all clients have removed those inodes
/// from their caches.
struct PendingCacheInvalidation {
    /// The inodes that this command changed, and those changed by later commands whose replies wait
    /// for this one.
    changed_inodes: HashSet<InodeId>,
    /// The inodes that were read by the commands and queries that wait for this change. A command
    /// that changes one of these inodes has to wait, too.
    inodes_read_by_blocked_requests: HashSet<InodeId>,
    /// Number of unconfirmed recalls. The timer counts as one.
    unconfirmed_recall_count: usize,
    /// The end of the change's wait for kernels, which is also in [`CacheLeaseTable::invalidation_timers`].
    kernel_cache_expires_at: Option<Instant>,
    /// The session whose call waits for the command.
    command_sender_session: Option<SessionId>,
    /// The inodes that the author has changed, and nobody else since. The change doesn't wait for
    /// the author's kernel to forget them (R171).
    inodes_changed_only_by_sender: HashSet<InodeId>,
}

/// The inodes that a command needn't recall from the session that sent the command. That client has
/// already dropped what the command changes, and caches nothing new of those inodes until the reply
/// (the client's `Cache::begin_local_mutation`).
#[derive(Clone, Copy, Debug)]
pub struct RecallExemption<'a> {
    /// The session that sent the command, and is exempt from its recalls.
    pub session: SessionId,
    /// The exempt inodes, each with the epoch of the client's cache in which the exemption is
    /// valid.
    pub dirs_with_cache_epoch: &'a [(InodeId, u64)],
}

impl RecallExemption<'_> {
    /// An entry of `dirs` that exempts all inodes from recalls. Batches use it, because the client
    /// dropped each inode from its cache when it queued the change (R143).
    pub const ALL_INODES: (InodeId, u64) = (InodeId(0), 0);

    /// An entry of `dirs` that exempts no inode. It only says in which epoch the client has sent
    /// its request.
    pub fn entry_exempting_no_inode(epoch: u64) -> Option<(InodeId, u64)> {
        (epoch != 0).then_some((InodeId(0), epoch))
    }

    /// Whether this exemption covers `inode` in the cache of `session`, whose cache has this
    /// `epoch`.
    fn covers_inode(&self, session: SessionId, inode: InodeId, epoch: u64) -> bool {
        let keeps = |entry: &(InodeId, u64)| *entry == Self::ALL_INODES || *entry == (inode, epoch);
        self.session == session && self.dirs_with_cache_epoch.iter().any(keeps)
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
    holders: HashMap<InodeId, Vec<SessionId>>,
    lease_count: usize,
    pending_invalidations_by_id: BTreeMap<u64, PendingCacheInvalidation>,
    kernel_cache_grace_periods: KernelCacheGracePeriods,
    /// The changes that wait for a kernel, each after the end of that wait.
    invalidation_timers: BTreeSet<(Instant, u64)>,
    kernel_cache_expiry_wait_count: u64,
    /// The last number that was assigned. Cache epochs, leases and changes take their numbers from
    /// this one counter.
    last_allocated_id: u64,
    /// The directory that all users change, and whose recalls are tracked separately. See
    /// [`CacheLeaseTable::isolate_recalls_of_shared_dir`].
    shared_dir_with_isolated_recalls: Option<InodeId>,
}

impl CacheLeaseTable {
    /// Notes that this voter leads the metadata shard `shard` in `term`. Must come before every
    /// other call. In a new term no client has a lease. If an earlier leader may have granted
    /// leases, the new leader must not serve before [`CACHE_LEASE_DURATION`] has passed.
    pub fn reset_if_new_leader_term(&mut self, shard: u8, term: u64) {
        if self.term != term {
            // The counter starts with the shard's number and the Raft term in its high bits. So
            // lease numbers differ from those of earlier leaders, and of other metadata shards.
            let last_allocated_id = u64::from(shard) << LEASE_NUMBER_SHARD_SHIFT
                | term << LEASE_NUMBER_RAFT_TERM_SHIFT & !(0xff << LEASE_NUMBER_SHARD_SHIFT);
            *self = Self { term, last_allocated_id, ..Self::default() };
        }
    }

    /// Whether no client has anything cached and no reply waits, so that commands needn't be noted.
    pub fn has_no_leases_or_waiters(&self) -> bool {
        self.lease_count == 0
            && self.pending_invalidations_by_id.is_empty()
            && self.kernel_cache_grace_periods.is_empty()
    }

    /// Whether a client has the inode in its cache.
    pub fn is_cached_by_any_client(&self, inode: InodeId) -> bool {
        self.holders.contains_key(&inode) || self.kernel_cache_grace_periods.contains_inode(inode)
    }

    /// How often a change had to wait for a client's kernel in this term.
    pub fn kernel_cache_expiry_wait_count(&self) -> u64 {
        self.kernel_cache_expiry_wait_count
    }

    /// Returns the number of changes to cached metadata that still have unconfirmed recalls.
    pub fn pending_invalidation_count(&self) -> usize {
        self.pending_invalidations_by_id.len()
    }

    /// Whether a session has a cache.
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

    /// Whether sessions of one user may get more leases (R122).
    pub fn can_grant_more_leases_to(&self, sessions: &[SessionId]) -> bool {
        let own = sessions
            .iter()
            .filter_map(|s| self.clients.get(s))
            .map(|c| c.lease_numbers_by_inode.len())
            .sum();
        ebb_dataplane_protocol::share::fair_share_allows_entry(
            LEASED_INODES_TOTAL_MAX,
            self.lease_count,
            own,
        )
    }

    fn allocate_id(&mut self) -> u64 {
        self.last_allocated_id += 1;
        self.last_allocated_id
    }

    /// Handles a `WatchRequest` call of a live session: renews the client's lease, takes its confirmations
    /// of recalls, and returns new recalls. This voter must have been the leader after the call
    /// arrived.
    pub fn watch(
        &mut self,
        session: SessionId,
        handle_watch_call: &WatchRequest,
        now: Instant,
    ) -> WatchReply {
        self.expire(now);
        let known = self.clients.get(&session).map(|c| (c.cache_epoch, c.last_watch_call_number));
        match known {
            // A late call: the client has sent a newer one, and doesn't wait for this reply.
            Some((cache_epoch, call)) if handle_watch_call.watch_call_number < call => {
                return WatchReply {
                    cache_epoch,
                    last_recall_number: handle_watch_call.completed_recall_number,
                    ..WatchReply::default()
                };
            }
            // The client keeps its cache epoch if it knows that epoch, or if it repeats the call
            // that began the epoch.
            Some((epoch, call))
                if epoch == handle_watch_call.cache_epoch
                    || call == handle_watch_call.watch_call_number => {}
            _ => {
                self.remove_session(session);
                if self.clients.len() >= CACHING_CLIENTS_MAX {
                    return WatchReply::default();
                }
                let client = ClientCacheState {
                    cache_epoch: self.allocate_id(),
                    last_watch_call_number: handle_watch_call.watch_call_number,
                    lease_expires_at: now,
                    lease_numbers_by_inode: HashMap::default(),
                    unconfirmed_recalls: VecDeque::new(),
                    last_sent_recall_number: 0,
                    next_recall_number: 1,
                };
                self.clients.insert(session, client);
            }
        }
        let Some(client) = self.clients.get_mut(&session) else { return WatchReply::default() };
        client.last_watch_call_number = handle_watch_call.watch_call_number;
        let forgotten = if client.cache_epoch == handle_watch_call.cache_epoch {
            handle_watch_call.completed_recall_number
        } else {
            0
        };
        let mut done = Vec::new();
        while let Some(recall) =
            client.unconfirmed_recalls.pop_front_if(|r| r.recall_number <= forgotten)
        {
            done.push(recall);
        }
        // The lease isn't extended while the client has unconfirmed recalls from an earlier reply,
        // or is slow to fetch the next recalls. Otherwise other clients could wait for this one
        // without limit.
        let is_slow = client
            .unconfirmed_recalls
            .front()
            .is_some_and(|r| r.queued_at + CACHE_LEASE_DURATION < now);
        let lease = if forgotten >= client.last_sent_recall_number && !is_slow {
            CACHE_LEASE_DURATION
        } else {
            Duration::ZERO
        };
        client.lease_expires_at = client.lease_expires_at.max(now + lease);
        let cache_epoch = client.cache_epoch;
        let grace = Duration::from_millis(handle_watch_call.kernel_cache_grace_ms.into())
            .min(KERNEL_CACHE_GRACE_PERIOD_MAX);
        for recall in done {
            if !grace.is_zero() {
                self.handle_early_recall_confirmation(session, &recall, now + grace);
            }
            self.decrement_unconfirmed_recalls(recall.invalidation_id);
        }
        let cache_lease_ms = u32::try_from(lease.as_millis()).unwrap_or(0);
        let (recalled_inodes, last_recall_number) = self.next_recalls_to_send(session, cache_epoch);
        WatchReply {
            cache_epoch,
            cache_lease_ms,
            recalled_inodes,
            last_recall_number,
            ..WatchReply::default()
        }
    }

    /// Handles a recall that a client has confirmed, while its kernel uses names until `end`. The
    /// client's own change has left these names valid, so only later changes of others must wait.
    fn handle_early_recall_confirmation(
        &mut self,
        session: SessionId,
        recall: &UnconfirmedRecall,
        end: Instant,
    ) {
        let Some(change) = self.pending_invalidations_by_id.get_mut(&recall.invalidation_id) else {
            return;
        };
        if change.command_sender_session == Some(session)
            && change.inodes_changed_only_by_sender.contains(&recall.inode)
        {
            self.kernel_cache_grace_periods.start_or_extend(session, recall.inode, end);
        } else {
            self.delay_invalidation_until(recall.invalidation_id, end);
        }
    }

    /// Keeps a change pending until `end` at least.
    fn delay_invalidation_until(&mut self, invalidation_id: u64, end: Instant) {
        let Some(change) = self.pending_invalidations_by_id.get_mut(&invalidation_id) else {
            return;
        };
        match change.kernel_cache_expires_at {
            Some(earlier) if end <= earlier => return,
            Some(earlier) => _ = self.invalidation_timers.remove(&(earlier, invalidation_id)),
            None => {
                change.unconfirmed_recall_count += 1;
                self.kernel_cache_expiry_wait_count += 1;
            }
        }
        change.kernel_cache_expires_at = Some(end);
        self.invalidation_timers.insert((end, invalidation_id));
    }

    /// When the first wait for a kernel ends.
    pub fn earliest_kernel_cache_expiry(&self) -> Option<Instant> {
        self.invalidation_timers.first().map(|(end, _)| *end)
    }

    /// Gives a session a grace period on these inodes (R171). Must come before the command that
    /// lets other sessions change them.
    pub fn begin_kernel_cache_grace(
        &mut self,
        session: SessionId,
        inodes: &[InodeId],
        now: Instant,
    ) {
        self.expire_kernel_cache_timers(now);
        inodes.iter().for_each(|inode| {
            self.kernel_cache_grace_periods.start_or_extend(
                session,
                *inode,
                now + KERNEL_CACHE_GRACE_PERIOD_MAX,
            )
        });
    }

    /// The inodes on which a session has a grace period.
    pub fn inodes_in_kernel_cache_grace(&self, session: SessionId) -> Vec<InodeId> {
        self.kernel_cache_grace_periods.inodes_of(session).collect()
    }

    /// The session whose call waits for a command. A client that gives a call up begins a new
    /// epoch (R84). Its kernel never learns of that change, so it counts as another client's.
    fn command_sender_session(&self, exemption: Option<RecallExemption<'_>>) -> Option<SessionId> {
        let RecallExemption { session, dirs_with_cache_epoch } = exemption?;
        let epoch = self.clients.get(&session).map(|client| client.cache_epoch);
        let is_current =
            |dir: &(InodeId, u64)| *dir == RecallExemption::ALL_INODES || Some(dir.1) == epoch;
        dirs_with_cache_epoch.iter().any(is_current).then_some(session)
    }

    /// Returns the recalled inodes that `session` must still drop from its cache, and the number of
    /// the last recall among them.
    pub fn next_recalls_to_send(&mut self, session: SessionId, epoch: u64) -> (Vec<InodeId>, u64) {
        let Some(client) = self.clients.get_mut(&session).filter(|c| c.cache_epoch == epoch) else {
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
    /// between reading them and this call. `None`: no lease.
    pub fn grant(
        &mut self,
        session: SessionId,
        inodes: &[InodeId],
        now: Instant,
    ) -> Option<CacheLease> {
        let lease_number = self.last_allocated_id + 1;
        let client = self.clients.get_mut(&session).filter(|c| now < c.lease_expires_at)?;
        if client.lease_numbers_by_inode.len() + inodes.len() > LEASED_INODES_PER_CLIENT_MAX
            || self.lease_count + inodes.len() > LEASED_INODES_TOTAL_MAX
        {
            return None;
        }
        for &inode in inodes {
            if client.lease_numbers_by_inode.insert(inode, lease_number).is_none() {
                self.lease_count += 1;
                self.holders.entry(inode).or_default().push(session);
            }
        }
        self.last_allocated_id = lease_number;
        Some(CacheLease { cache_epoch: client.cache_epoch, lease_number })
    }

    /// Notes that `session` has removed these inodes from its cache by itself. A lease with a
    /// higher number than the one named stays, because this message may arrive late.
    pub fn release_dropped_leases(
        &mut self,
        session: SessionId,
        inodes_with_lease_number: &[(InodeId, u64)],
    ) {
        for &(inode, number) in inodes_with_lease_number {
            let Some(client) = self.clients.get_mut(&session) else { return };
            // A lease is dropped only if the client's number comes from the same metadata shard.
            // Numbers of different shards can't be compared, and the inode may have moved to this
            // shard since.
            let is_ours = |latest: &u64| {
                issuing_shard_of(*latest) == issuing_shard_of(number) && *latest <= number
            };
            if client.lease_numbers_by_inode.get(&inode).is_some_and(is_ours) {
                client.lease_numbers_by_inode.remove(&inode);
                self.remove_holder(inode, session);
            }
        }
    }

    fn remove_holder(&mut self, inode: InodeId, session: SessionId) {
        if let Some(holders) = self.holders.get_mut(&inode) {
            let before = holders.len();
            holders.retain(|s| *s != session);
            self.lease_count -= before - holders.len();
            if holders.is_empty() {
                self.holders.remove(&inode);
            }
        }
    }

    /// Marks the one directory that all users change: the directory of jobs (R122). A reply that
    /// shows this directory waits only for the directory's own recalls, not for recalls of other
    /// inodes that the same or an earlier command has changed. So one user's slow client can't
    /// delay all users.
    pub fn isolate_recalls_of_shared_dir(&mut self, dir: InodeId) {
        if self.shared_dir_with_isolated_recalls.replace(dir) != Some(dir) {
            self.pending_invalidations_by_id
                .values_mut()
                .for_each(|change| _ = change.inodes_read_by_blocked_requests.remove(&dir));
        }
    }

    /// Records a command that changed the inodes `written` and read the inodes `read`, and recalls
    /// `written` from clients' caches. Returns the changes that the command's reply must wait for:
    /// its own, those whose result it has read, and those for which a reader of `written` still
    /// waits. `exemption` names the inodes that stay in the cache of the command's own session.
    pub fn invalidate_caches_for_command(
        &mut self,
        read: &[InodeId],
        written: &[InodeId],
        exemption: Option<RecallExemption<'_>>,
        now: Instant,
    ) -> Vec<u64> {
        self.expire_kernel_cache_timers(now);
        let (mut waits, apart, author) = (
            Vec::new(),
            self.shared_dir_with_isolated_recalls,
            self.command_sender_session(exemption),
        );
        for (id, change) in &mut self.pending_invalidations_by_id {
            if change.command_sender_session != author
                && !change.inodes_changed_only_by_sender.is_empty()
            {
                written
                    .iter()
                    .for_each(|inode| _ = change.inodes_changed_only_by_sender.remove(inode));
            }
            let after = read.iter().chain(written).any(|i| change.changed_inodes.contains(i))
                || written.iter().any(|i| change.inodes_read_by_blocked_requests.contains(i));
            if after {
                change.changed_inodes.extend(inodes_except(apart, written));
                change.inodes_read_by_blocked_requests.extend(inodes_except(apart, read));
                waits.push(*id);
            }
        }
        let (recalls, grace_end) =
            self.queue_lease_recalls(inodes_except(apart, written), exemption, now);
        waits.extend(self.begin_invalidation(recalls, grace_end, author, read, written, apart));
        let (recalls, grace_end) = self.queue_lease_recalls(
            apart.into_iter().filter(|dir| written.contains(dir)),
            exemption,
            now,
        );
        waits.extend(self.begin_invalidation(recalls, grace_end, author, read, written, None));
        waits
    }

    /// Queues a recall of these inodes for every client that caches them, on behalf of the change
    /// that will get the next number. Returns the number of recalls, and the end of the grace
    /// periods that the change has to wait for.
    fn queue_lease_recalls(
        &mut self,
        inodes: impl Iterator<Item = InodeId>,
        exemption: Option<RecallExemption<'_>>,
        now: Instant,
    ) -> (usize, Option<Instant>) {
        let number = self.last_allocated_id + 1;
        let (mut recalls, mut grace_end, author) =
            (0, None, self.command_sender_session(exemption));
        for inode in inodes {
            grace_end =
                grace_end.max(self.kernel_cache_grace_periods.latest_grace_deadline(inode, author));
            let Some(holders) = self.holders.remove(&inode) else { continue };
            self.lease_count -= holders.len();
            for session in holders {
                let Some(client) = self.clients.get_mut(&session) else { continue };
                let Some(lease_number) = client.lease_numbers_by_inode.remove(&inode) else {
                    continue;
                };
                if exemption.is_some_and(|exemption| {
                    exemption.covers_inode(session, inode, client.cache_epoch)
                }) {
                    client.lease_numbers_by_inode.insert(inode, lease_number);
                    self.holders.insert(inode, vec![session]);
                    self.lease_count += 1;
                    continue;
                }
                if now < client.lease_expires_at {
                    client.unconfirmed_recalls.push_back(UnconfirmedRecall {
                        recall_number: client.next_recall_number,
                        inode,
                        invalidation_id: number,
                        queued_at: now,
                    });
                    client.next_recall_number += 1;
                    recalls += 1;
                }
            }
        }
        (recalls, grace_end.filter(|end| now < *end))
    }

    /// Begins a change if it has to wait, and returns its number.
    fn begin_invalidation(
        &mut self,
        unconfirmed_recall_count: usize,
        grace_end: Option<Instant>,
        command_sender_session: Option<SessionId>,
        read: &[InodeId],
        written: &[InodeId],
        left_out: Option<InodeId>,
    ) -> Option<u64> {
        let number =
            (unconfirmed_recall_count > 0 || grace_end.is_some()).then(|| self.allocate_id())?;
        let [inodes, read] =
            [written, read].map(|inodes| inodes_except(left_out, inodes).collect());
        let inodes_changed_only_by_sender =
            command_sender_session.map_or_else(HashSet::default, |_| HashSet::clone(&inodes));
        let change = PendingCacheInvalidation {
            changed_inodes: inodes,
            inodes_read_by_blocked_requests: read,
            unconfirmed_recall_count,
            kernel_cache_expires_at: None,
            command_sender_session,
            inodes_changed_only_by_sender,
        };
        self.pending_invalidations_by_id.insert(number, change);
        if let Some(end) = grace_end {
            self.delay_invalidation_until(number, end);
        }
        Some(number)
    }

    /// Sessions with unconfirmed recalls.
    pub fn sessions_with_unconfirmed_recalls(&self) -> impl Iterator<Item = SessionId> {
        self.clients.iter().filter(|(_, c)| !c.unconfirmed_recalls.is_empty()).map(|(s, _)| *s)
    }

    /// Notes that a query has read these inodes. No command may be applied between the read and
    /// this call. Returns the changes that the reply has to wait for.
    pub fn invalidations_blocking_read(&mut self, inodes: &[InodeId]) -> Vec<u64> {
        let mut waits = Vec::new();
        for (id, change) in &mut self.pending_invalidations_by_id {
            if inodes.iter().any(|i| change.changed_inodes.contains(i)) {
                change
                    .inodes_read_by_blocked_requests
                    .extend(inodes_except(self.shared_dir_with_isolated_recalls, inodes));
                waits.push(*id);
            }
        }
        waits
    }

    /// Whether an inode's present state may be sent to a client at once, because no change to the
    /// inode has unconfirmed recalls.
    pub fn has_no_pending_invalidation(&self, inode: InodeId) -> bool {
        !self.pending_invalidations_by_id.values().any(|c| c.changed_inodes.contains(&inode))
    }

    /// Returns the ids of the changes to these inodes that have unconfirmed recalls. Only the
    /// simulation in `client/src/lease` uses this.
    pub fn pending_invalidation_ids_of(&self, inodes: &[InodeId]) -> Vec<u64> {
        let about =
            |c: &PendingCacheInvalidation| inodes.iter().any(|i| c.changed_inodes.contains(i));
        self.pending_invalidations_by_id
            .iter()
            .filter(|(_, c)| about(c))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Whether a reply still has to wait for one of these changes.
    pub fn is_any_invalidation_pending(&self, invalidation_ids: &[u64]) -> bool {
        invalidation_ids.iter().any(|c| self.pending_invalidations_by_id.contains_key(c))
    }

    /// Returns the earliest time at which the lease of a client with unconfirmed recalls expires.
    pub fn next_recall_deadline(&self) -> Option<Instant> {
        let leases = self
            .clients
            .values()
            .filter(|c| !c.unconfirmed_recalls.is_empty())
            .map(|c| c.lease_expires_at);
        leases.chain(self.earliest_kernel_cache_expiry()).min()
    }

    fn expire_kernel_cache_timers(&mut self, now: Instant) {
        self.kernel_cache_grace_periods.expire(now);
        while let Some(&(_, change)) =
            self.invalidation_timers.first().filter(|(end, _)| *end <= now)
        {
            self.invalidation_timers.pop_first();
            self.pending_invalidations_by_id
                .entry(change)
                .and_modify(|change| change.kernel_cache_expires_at = None);
            self.decrement_unconfirmed_recalls(change);
        }
    }

    /// Deletes clients whose leases have ended, and ends the waits for kernels that are over.
    pub fn expire(&mut self, now: Instant) {
        self.expire_kernel_cache_timers(now);
        let ended = self.clients.iter().filter(|(_, c)| c.lease_expires_at <= now);
        for session in ended.map(|(s, _)| *s).collect::<Vec<_>>() {
            self.remove_session(session);
        }
    }

    /// Deletes a client whose cache is empty: its session has ended, or it said so.
    pub fn remove_session(&mut self, session: SessionId) {
        let Some(client) = self.clients.remove(&session) else { return };
        for inode in client.lease_numbers_by_inode.into_keys() {
            self.remove_holder(inode, session);
        }
        for recall in client.unconfirmed_recalls {
            self.decrement_unconfirmed_recalls(recall.invalidation_id);
        }
    }

    fn decrement_unconfirmed_recalls(&mut self, invalidation_id: u64) {
        if let Some(c) = self.pending_invalidations_by_id.get_mut(&invalidation_id) {
            c.unconfirmed_recall_count -= 1;
            if c.unconfirmed_recall_count == 0 {
                self.pending_invalidations_by_id.remove(&invalidation_id);
            }
        }
    }
}
