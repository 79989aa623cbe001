//! The leader's lease table: what each client has cached, and which replies have to wait.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::grace::GracePeriods;
use ebb_dataplane_protocol::hash::{HashMap, HashSet};
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::lease::{
    CACHE_LEASE_DURATION, GRACE_MAX, Lease, RECALLS_PER_REPLY_MAX, SHARD_SHIFT, TERM_SHIFT, Watch,
    WatchReply, shard_of,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

/// The maximum numbers of clients with a metadata cache, of inodes cached by one client, and of
/// inodes cached by all clients. Beyond a limit a client gets replies without a lease, and has to
/// ask each time.
const CLIENTS_MAX: usize = 10_000;
const HELD_PER_CLIENT_MAX: usize = 200_000;
const HELD_MAX: usize = 2_000_000;

/// A recall that the client has not confirmed yet.
struct Recall {
    number: u64,
    inode: InodeId,
    change: u64,
    since: Instant,
}

struct Client {
    epoch: u64,
    /// The number of the client's latest `Watch` call.
    call: u64,
    until: Instant,
    /// The inodes in the client's cache, each with the number of its latest lease.
    held: HashMap<InodeId, u64>,
    recalls: VecDeque<Recall>,
    /// The number of the last recall that has been sent to the client.
    told: u64,
    next: u64,
}

/// A command that changed cached inodes. It is tracked until all clients have removed those inodes
/// from their caches.
struct Change {
    /// The inodes that this command changed, and those changed by later commands whose replies wait
    /// for this one.
    inodes: HashSet<InodeId>,
    /// The inodes that were read by the commands and queries that wait for this change. A command
    /// that changes one of these inodes has to wait, too.
    read: HashSet<InodeId>,
    /// Number of unconfirmed recalls. The timer counts as one.
    recalls: usize,
    /// The end of the change's wait for kernels, which is also in [`Leases::timers`].
    timer: Option<Instant>,
    /// The session whose call waits for the command.
    author: Option<SessionId>,
    /// The inodes that the author has changed, and nobody else since. The change doesn't wait for
    /// the author's kernel to forget them (R171).
    only_by_author: HashSet<InodeId>,
}

/// The inodes that a command needn't recall from the session that sent the command. That client has
/// already dropped what the command changes, and caches nothing new of those inodes until the reply
/// (the client's `Cache::begin_change`).
#[derive(Clone, Copy, Debug)]
pub struct RecallExemption<'a> {
    /// The session that sent the command, and is exempt from its recalls.
    pub session: SessionId,
    /// The exempt inodes, each with the epoch of the client's cache in which the exemption is
    /// valid.
    pub dirs: &'a [(InodeId, u64)],
}

impl RecallExemption<'_> {
    /// An entry of `dirs` that exempts all inodes from recalls. Batches use it, because the client
    /// dropped each inode from its cache when it queued the change (R143).
    pub const ALL: (InodeId, u64) = (InodeId(0), 0);

    /// An entry of `dirs` that exempts no inode. It only says in which epoch the client has sent
    /// its request.
    pub fn sent_in(epoch: u64) -> Option<(InodeId, u64)> {
        (epoch != 0).then_some((InodeId(0), epoch))
    }

    /// Whether this exemption covers `inode` in the cache of `session`, whose cache has this
    /// `epoch`.
    fn has(&self, session: SessionId, inode: InodeId, epoch: u64) -> bool {
        let keeps = |entry: &(InodeId, u64)| *entry == Self::ALL || *entry == (inode, epoch);
        self.session == session && self.dirs.iter().any(keeps)
    }
}

fn without(left_out: Option<InodeId>, inodes: &[InodeId]) -> impl Iterator<Item = InodeId> {
    inodes.iter().copied().filter(move |inode| Some(*inode) != left_out)
}

/// The leases on cached metadata that one leader has granted, and their pending recalls.
#[derive(Default)]
pub struct Leases {
    term: u64,
    clients: HashMap<SessionId, Client>,
    holders: HashMap<InodeId, Vec<SessionId>>,
    held: usize,
    changes: BTreeMap<u64, Change>,
    grace: GracePeriods,
    /// The changes that wait for a kernel, each after the end of that wait.
    timers: BTreeSet<(Instant, u64)>,
    kernel_waits: u64,
    /// The last number that was assigned. Cache epochs, leases and changes take their numbers from
    /// this one counter.
    last: u64,
    /// The directory that all users change, and whose recalls are tracked separately. See
    /// [`Leases::set_apart`].
    apart: Option<InodeId>,
}

impl Leases {
    /// Notes that this voter leads the metadata shard `shard` in `term`. Must come before every
    /// other call. In a new term no client has a lease. If an earlier leader may have granted
    /// leases, the new leader must not serve before [`CACHE_LEASE_DURATION`] has passed.
    pub fn lead(&mut self, shard: u8, term: u64) {
        if self.term != term {
            // The counter starts with the shard's number and the Raft term in its high bits. So
            // lease numbers differ from those of earlier leaders, and of other metadata shards.
            let last =
                u64::from(shard) << SHARD_SHIFT | term << TERM_SHIFT & !(0xff << SHARD_SHIFT);
            *self = Self { term, last, ..Self::default() };
        }
    }

    /// Whether no client has anything cached and no reply waits, so that commands needn't be noted.
    pub fn is_idle(&self) -> bool {
        self.held == 0 && self.changes.is_empty() && self.grace.is_empty()
    }

    /// Whether a client has the inode in its cache.
    pub fn is_held(&self, inode: InodeId) -> bool {
        self.holders.contains_key(&inode) || self.grace.has(inode)
    }

    /// How often a change had to wait for a client's kernel in this term.
    pub fn kernel_waits(&self) -> u64 {
        self.kernel_waits
    }

    /// Returns the number of changes to cached metadata that still have unconfirmed recalls.
    pub fn change_count(&self) -> usize {
        self.changes.len()
    }

    /// Whether a session has a cache.
    pub fn has_client(&self, session: SessionId) -> bool {
        self.clients.contains_key(&session)
    }

    /// Whether a session's lease on its cache is still valid at `now`.
    pub fn has_lease(&self, session: SessionId, now: Instant) -> bool {
        self.clients.get(&session).is_some_and(|client| now < client.until)
    }

    /// Number of cached inodes, each counted once per client.
    pub fn held(&self) -> usize {
        self.held
    }

    /// Whether sessions of one user may get more leases (R122).
    pub fn has_capacity_for(&self, sessions: &[SessionId]) -> bool {
        let own = sessions.iter().filter_map(|s| self.clients.get(s)).map(|c| c.held.len()).sum();
        ebb_dataplane_protocol::share::has_capacity(HELD_MAX, self.held, own)
    }

    fn number(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// Handles a `Watch` call of a live session: renews the client's lease, takes its confirmations
    /// of recalls, and returns new recalls. This voter must have been the leader after the call
    /// arrived.
    pub fn watch(&mut self, session: SessionId, watch: &Watch, now: Instant) -> WatchReply {
        self.expire(now);
        let known = self.clients.get(&session).map(|c| (c.epoch, c.call));
        match known {
            // A late call: the client has sent a newer one, and doesn't wait for this reply.
            Some((epoch, call)) if watch.call_number < call => {
                return WatchReply {
                    epoch,
                    last_recall_number: watch.last_completed_recall,
                    ..WatchReply::default()
                };
            }
            // The client keeps its cache epoch if it knows that epoch, or if it repeats the call
            // that began the epoch.
            Some((epoch, call)) if epoch == watch.epoch || call == watch.call_number => {}
            _ => {
                self.forget(session);
                if self.clients.len() >= CLIENTS_MAX {
                    return WatchReply::default();
                }
                let client = Client {
                    epoch: self.number(),
                    call: watch.call_number,
                    until: now,
                    held: HashMap::default(),
                    recalls: VecDeque::new(),
                    told: 0,
                    next: 1,
                };
                self.clients.insert(session, client);
            }
        }
        let Some(client) = self.clients.get_mut(&session) else { return WatchReply::default() };
        client.call = watch.call_number;
        let forgotten = if client.epoch == watch.epoch { watch.last_completed_recall } else { 0 };
        let mut done = Vec::new();
        while let Some(recall) = client.recalls.pop_front_if(|r| r.number <= forgotten) {
            done.push(recall);
        }
        // The lease isn't extended while the client has unconfirmed recalls from an earlier reply,
        // or is slow to fetch the next recalls. Otherwise other clients could wait for this one
        // without limit.
        let is_slow = client.recalls.front().is_some_and(|r| r.since + CACHE_LEASE_DURATION < now);
        let lease = if forgotten >= client.told && !is_slow {
            CACHE_LEASE_DURATION
        } else {
            Duration::ZERO
        };
        client.until = client.until.max(now + lease);
        let epoch = client.epoch;
        let grace = Duration::from_millis(watch.grace_ms.into()).min(GRACE_MAX);
        for recall in done {
            if !grace.is_zero() {
                self.confirmed_early(session, &recall, now + grace);
            }
            self.recall_done(recall.change);
        }
        let lease_ms = u32::try_from(lease.as_millis()).unwrap_or(0);
        let (recalled_inodes, last_recall_number) = self.recalls(session, epoch);
        WatchReply { epoch, lease_ms, recalled_inodes, last_recall_number, ..WatchReply::default() }
    }

    /// Handles a recall that a client has confirmed, while its kernel uses names until `end`. The
    /// client's own change has left these names valid, so only later changes of others must wait.
    fn confirmed_early(&mut self, session: SessionId, recall: &Recall, end: Instant) {
        let Some(change) = self.changes.get_mut(&recall.change) else { return };
        if change.author == Some(session) && change.only_by_author.contains(&recall.inode) {
            self.grace.begin(session, recall.inode, end);
        } else {
            self.wait_for_kernel(recall.change, end);
        }
    }

    /// Keeps a change pending until `end` at least.
    fn wait_for_kernel(&mut self, number: u64, end: Instant) {
        let Some(change) = self.changes.get_mut(&number) else { return };
        match change.timer {
            Some(earlier) if end <= earlier => return,
            Some(earlier) => _ = self.timers.remove(&(earlier, number)),
            None => {
                change.recalls += 1;
                self.kernel_waits += 1;
            }
        }
        change.timer = Some(end);
        self.timers.insert((end, number));
    }

    /// When the first wait for a kernel ends.
    pub fn first_timer(&self) -> Option<Instant> {
        self.timers.first().map(|(end, _)| *end)
    }

    /// Gives a session a grace period on these inodes (R171). Must come before the command that
    /// lets other sessions change them.
    pub fn begin_grace(&mut self, session: SessionId, inodes: &[InodeId], now: Instant) {
        self.expire_timers(now);
        inodes.iter().for_each(|inode| self.grace.begin(session, *inode, now + GRACE_MAX));
    }

    /// Whether any session has a grace period, so that replies to other sessions may have to wait.
    pub fn has_grace_periods(&self) -> bool {
        !self.grace.is_empty()
    }

    /// Notes that a call of `session` has read these inodes. If another session has a grace period
    /// on one of them, returns a change that the reply must wait for, and that ends with the grace
    /// period (R171). That session's kernel may still show an older state of the inode: the leader
    /// changes delegated inodes by itself, and tells their holder nothing.
    pub fn note_read_in_grace(
        &mut self,
        session: SessionId,
        inodes: &[InodeId],
        now: Instant,
    ) -> Option<u64> {
        let ends = inodes.iter().filter_map(|inode| self.grace.end_of(*inode, Some(session)));
        let grace_end = ends.max().filter(|end| now < *end)?;
        self.begin_change(0, Some(grace_end), None, inodes, &[], self.apart)
    }

    /// The inodes on which a session has a grace period.
    pub fn in_grace(&self, session: SessionId) -> Vec<InodeId> {
        self.grace.inodes_of(session).collect()
    }

    /// The session whose call waits for a command. A client that gives a call up begins a new
    /// epoch (R84). Its kernel never learns of that change, so it counts as another client's.
    fn author(&self, exemption: Option<RecallExemption<'_>>) -> Option<SessionId> {
        let RecallExemption { session, dirs } = exemption?;
        let epoch = self.clients.get(&session).map(|client| client.epoch);
        let is_current =
            |dir: &(InodeId, u64)| *dir == RecallExemption::ALL || Some(dir.1) == epoch;
        dirs.iter().any(is_current).then_some(session)
    }

    /// Returns the recalled inodes that `session` must still drop from its cache, and the number of
    /// the last recall among them.
    pub fn recalls(&mut self, session: SessionId, epoch: u64) -> (Vec<InodeId>, u64) {
        let Some(client) = self.clients.get_mut(&session).filter(|c| c.epoch == epoch) else {
            return (Vec::new(), 0);
        };
        let first = client.recalls.iter().take(RECALLS_PER_REPLY_MAX);
        let recalled: Vec<InodeId> = first.map(|r| r.inode).collect();
        if let Some(last) = recalled.len().checked_sub(1).and_then(|i| client.recalls.get(i)) {
            client.told = client.told.max(last.number);
        }
        (recalled, client.told)
    }

    /// Whether a client may get leases on prefetched inodes, which it didn't ask for. That needs
    /// plenty of space, both in the client's cache and in this table.
    pub fn has_ample_capacity(&self, session: SessionId) -> bool {
        let few = |c: &Client| c.held.len() < HELD_PER_CLIENT_MAX / 4;
        self.clients.get(&session).is_some_and(few) && self.held < HELD_MAX / 2
    }

    /// Gives `session` a lease on the present state of these inodes. No command may be applied
    /// between reading them and this call. `None`: no lease.
    pub fn grant(&mut self, session: SessionId, inodes: &[InodeId], now: Instant) -> Option<Lease> {
        let number = self.last + 1;
        let client = self.clients.get_mut(&session).filter(|c| now < c.until)?;
        if client.held.len() + inodes.len() > HELD_PER_CLIENT_MAX
            || self.held + inodes.len() > HELD_MAX
        {
            return None;
        }
        for &inode in inodes {
            if client.held.insert(inode, number).is_none() {
                self.held += 1;
                self.holders.entry(inode).or_default().push(session);
            }
        }
        self.last = number;
        Some(Lease { epoch: client.epoch, number })
    }

    /// Notes that `session` has removed these inodes from its cache by itself. A lease with a
    /// higher number than the one named stays, because this message may arrive late.
    pub fn dropped(&mut self, session: SessionId, inodes: &[(InodeId, u64)]) {
        for &(inode, number) in inodes {
            let Some(client) = self.clients.get_mut(&session) else { return };
            // A lease is dropped only if the client's number comes from the same metadata shard.
            // Numbers of different shards can't be compared, and the inode may have moved to this
            // shard since.
            let is_ours = |latest: &u64| shard_of(*latest) == shard_of(number) && *latest <= number;
            if client.held.get(&inode).is_some_and(is_ours) {
                client.held.remove(&inode);
                self.remove_holder(inode, session);
            }
        }
    }

    fn remove_holder(&mut self, inode: InodeId, session: SessionId) {
        if let Some(holders) = self.holders.get_mut(&inode) {
            let before = holders.len();
            holders.retain(|s| *s != session);
            self.held -= before - holders.len();
            if holders.is_empty() {
                self.holders.remove(&inode);
            }
        }
    }

    /// Marks the one directory that all users change: the directory of jobs (R122). A reply that
    /// shows this directory waits only for the directory's own recalls, not for recalls of other
    /// inodes that the same or an earlier command has changed. So one user's slow client can't
    /// delay all users.
    pub fn set_apart(&mut self, dir: InodeId) {
        if self.apart.replace(dir) != Some(dir) {
            self.changes.values_mut().for_each(|change| _ = change.read.remove(&dir));
        }
    }

    /// Records a command that changed the inodes `written` and read the inodes `read`, and recalls
    /// `written` from clients' caches. Returns the changes that the command's reply must wait for:
    /// its own, those whose result it has read, and those for which a reader of `written` still
    /// waits. `exemption` names the inodes that stay in the cache of the command's own session.
    pub fn applied(
        &mut self,
        read: &[InodeId],
        written: &[InodeId],
        exemption: Option<RecallExemption<'_>>,
        now: Instant,
    ) -> Vec<u64> {
        self.expire_timers(now);
        let (mut waits, apart, author) = (Vec::new(), self.apart, self.author(exemption));
        for (id, change) in &mut self.changes {
            if change.author != author && !change.only_by_author.is_empty() {
                written.iter().for_each(|inode| _ = change.only_by_author.remove(inode));
            }
            let after = read.iter().chain(written).any(|i| change.inodes.contains(i))
                || written.iter().any(|i| change.read.contains(i));
            if after {
                change.inodes.extend(without(apart, written));
                change.read.extend(without(apart, read));
                waits.push(*id);
            }
        }
        let (recalls, grace_end) = self.recall(without(apart, written), exemption, now);
        waits.extend(self.begin_change(recalls, grace_end, author, read, written, apart));
        let (recalls, grace_end) =
            self.recall(apart.into_iter().filter(|dir| written.contains(dir)), exemption, now);
        waits.extend(self.begin_change(recalls, grace_end, author, read, written, None));
        waits
    }

    /// Queues a recall of these inodes for every client that caches them, on behalf of the change
    /// that will get the next number. Returns the number of recalls, and the end of the grace
    /// periods that the change has to wait for.
    fn recall(
        &mut self,
        inodes: impl Iterator<Item = InodeId>,
        exemption: Option<RecallExemption<'_>>,
        now: Instant,
    ) -> (usize, Option<Instant>) {
        let number = self.last + 1;
        let (mut recalls, mut grace_end, author) = (0, None, self.author(exemption));
        for inode in inodes {
            grace_end = grace_end.max(self.grace.end_of(inode, author));
            let Some(holders) = self.holders.remove(&inode) else { continue };
            self.held -= holders.len();
            for session in holders {
                let Some(client) = self.clients.get_mut(&session) else { continue };
                let Some(told) = client.held.remove(&inode) else { continue };
                if exemption.is_some_and(|exemption| exemption.has(session, inode, client.epoch)) {
                    client.held.insert(inode, told);
                    self.holders.insert(inode, vec![session]);
                    self.held += 1;
                    continue;
                }
                if now < client.until {
                    client.recalls.push_back(Recall {
                        number: client.next,
                        inode,
                        change: number,
                        since: now,
                    });
                    client.next += 1;
                    recalls += 1;
                }
            }
        }
        (recalls, grace_end.filter(|end| now < *end))
    }

    /// Begins a change if it has to wait, and returns its number.
    fn begin_change(
        &mut self,
        recalls: usize,
        grace_end: Option<Instant>,
        author: Option<SessionId>,
        read: &[InodeId],
        written: &[InodeId],
        left_out: Option<InodeId>,
    ) -> Option<u64> {
        let number = (recalls > 0 || grace_end.is_some()).then(|| self.number())?;
        let [inodes, read] = [written, read].map(|inodes| without(left_out, inodes).collect());
        let only_by_author = author.map_or_else(HashSet::default, |_| HashSet::clone(&inodes));
        let change = Change { inodes, read, recalls, timer: None, author, only_by_author };
        self.changes.insert(number, change);
        if let Some(end) = grace_end {
            self.wait_for_kernel(number, end);
        }
        Some(number)
    }

    /// Sessions with unconfirmed recalls.
    pub fn recalled(&self) -> impl Iterator<Item = SessionId> {
        self.clients.iter().filter(|(_, c)| !c.recalls.is_empty()).map(|(s, _)| *s)
    }

    /// Notes that a query has read these inodes. No command may be applied between the read and
    /// this call. Returns the changes that the reply has to wait for.
    pub fn note_read(&mut self, inodes: &[InodeId]) -> Vec<u64> {
        let mut waits = Vec::new();
        for (id, change) in &mut self.changes {
            if inodes.iter().any(|i| change.inodes.contains(i)) {
                change.read.extend(without(self.apart, inodes));
                waits.push(*id);
            }
        }
        waits
    }

    /// Whether an inode's present state may be sent to a client at once, because no change to the
    /// inode has unconfirmed recalls.
    pub fn is_settled(&self, inode: InodeId) -> bool {
        !self.changes.values().any(|c| c.inodes.contains(&inode))
    }

    /// Returns the ids of the changes to these inodes that have unconfirmed recalls. Only the
    /// simulation in `client/src/lease` uses this.
    pub fn changes_of(&self, inodes: &[InodeId]) -> Vec<u64> {
        let about = |c: &Change| inodes.iter().any(|i| c.inodes.contains(i));
        self.changes.iter().filter(|(_, c)| about(c)).map(|(id, _)| *id).collect()
    }

    /// Whether a reply still has to wait for one of these changes.
    pub fn is_pending(&self, changes: &[u64]) -> bool {
        changes.iter().any(|c| self.changes.contains_key(c))
    }

    /// Returns the earliest time at which the lease of a client with unconfirmed recalls expires.
    pub fn next_end(&self) -> Option<Instant> {
        let leases = self.clients.values().filter(|c| !c.recalls.is_empty()).map(|c| c.until);
        leases.chain(self.first_timer()).min()
    }

    fn expire_timers(&mut self, now: Instant) {
        self.grace.expire(now);
        while let Some(&(_, change)) = self.timers.first().filter(|(end, _)| *end <= now) {
            self.timers.pop_first();
            self.changes.entry(change).and_modify(|change| change.timer = None);
            self.recall_done(change);
        }
    }

    /// Deletes clients whose leases have ended, and ends the waits for kernels that are over.
    pub fn expire(&mut self, now: Instant) {
        self.expire_timers(now);
        let ended = self.clients.iter().filter(|(_, c)| c.until <= now);
        for session in ended.map(|(s, _)| *s).collect::<Vec<_>>() {
            self.forget(session);
        }
    }

    /// Deletes a client whose cache is empty: its session has ended, or it said so.
    pub fn forget(&mut self, session: SessionId) {
        let Some(client) = self.clients.remove(&session) else { return };
        for inode in client.held.into_keys() {
            self.remove_holder(inode, session);
        }
        for recall in client.recalls {
            self.recall_done(recall.change);
        }
    }

    fn recall_done(&mut self, change: u64) {
        if let Some(c) = self.changes.get_mut(&change) {
            c.recalls -= 1;
            if c.recalls == 0 {
                self.changes.remove(&change);
            }
        }
    }
}
