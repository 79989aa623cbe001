//! Simulates the leader's part and the client's part together: clients that read, change and pause,
//! late messages, new leaders, and inodes that move between shards.

#![expect(clippy::disallowed_methods, reason = "only the clock makes a first `Instant`")]

use super::*;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{ContentId, Generation, InodeId, Lineage, SessionId};
use ebb_metaplane_protocol::attr::{Attr, FileKind, UnixNanos};
use ebb_metaplane_protocol::lease::{
    CACHE_LEASE_DURATION, CacheLease, LEASE_NUMBER_SHARD_SHIFT, RecallWatchReply,
    RecallWatchRequest,
};
use ebb_voter::leases::{CacheLeaseTable, SenderRecallExemption};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::time::Duration;
use std::time::Instant;

const INODES: usize = 2;
/// Names in each inode.
const NAMES: usize = 2;
/// Items that have a version: the attributes of each inode, then its names.
const ITEMS: usize = INODES * (1 + NAMES);
const CLIENTS: usize = 3;
const SHARDS: usize = 2;

pub(crate) fn attr(inode: usize, version: u64) -> Attr {
    Attr {
        inode: InodeId(inode as u64),
        kind: FileKind::File,
        mode: 0o644,
        uid: 0,
        gid: 0,
        nlink: 1,
        size: version,
        atime: UnixNanos(0),
        mtime: UnixNanos(0),
        ctime: UnixNanos(0),
        etag: Default::default(),
        is_dir_without_s3_marker: false,
        write_generation: Generation(0),
        content_id: ContentId(0),
        object_lineage: Lineage(0),
        is_dirty: false,
        has_xattrs: false,
        is_in_job_dir: false,
        volume: Default::default(),
    }
}

/// The part of the rules that a test leaves out.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Break {
    Nothing,
    /// Commands are answered before clients have removed the old data.
    OpsDoNotWait,
    /// Queries are answered before that.
    QueriesDoNotWait,
    /// A command doesn't wait for a pending change of what it has read.
    ReadsDoNotWait,
    /// The leader doesn't note what waiting commands and queries have read.
    ReadsNotNoted,
    /// A repeated command is answered although the first one still waits.
    RetriesDoNotWait,
    /// The client counts a lease from the reply's arrival.
    FromArrival,
    /// A new leader serves at once.
    NoHold,
    /// A reply to a request from before a recall is cached.
    CachedThoughRecalled,
    /// A recall is acknowledged but not carried out.
    NotForgotten,
    /// A late command ends leases that were given since.
    LateCommand,
    /// A late call counts as a new one.
    LateCall,
    /// Data of an earlier epoch stays in the cache.
    EpochKept,
    /// An inode moves to another shard while clients have it cached from this one.
    MovesDoNotWait,
    /// Lease numbers of one shard are applied to another's leases.
    NumbersWithoutShard,
    /// A client that keeps the other names of a directory gets no recall for them when another
    /// client changes the directory.
    ExemptThoughOthersChange,
    /// A client caches an inode while its own command for it is in flight.
    CachedWhileChanging,
    /// A client that gives a command up goes on in the same epoch.
    DoubtNotReset,
    /// A reply shows a change that other clients don't know of yet.
    ToldTooSoon,
}

#[derive(Clone)]
enum Message {
    Query {
        id: usize,
        ticket: RequestStartMarker,
    },
    Told {
        id: usize,
        ticket: RequestStartMarker,
        saw: Vec<Version>,
        lease: Option<CacheLease>,
    },
    Op {
        id: usize,
        ticket: RequestStartMarker,
        dropped: Vec<(InodeId, u64)>,
        exempted: Vec<(InodeId, u64)>,
    },
    Done {
        id: usize,
        ticket: RequestStartMarker,
        saw: Vec<Version>,
        lease: Option<CacheLease>,
    },
    Watch {
        shard: usize,
        watch: RecallWatchRequest,
        sent: Instant,
    },
    WatchReply {
        shard: usize,
        watch: RecallWatchRequest,
        sent: Instant,
        answer: RecallWatchReply,
    },
}

/// An item and its version.
type Version = (usize, u64);

/// A query or command of a client: it reads some items, and may change others.
#[derive(Default)]
struct Asked {
    reads: Vec<usize>,
    changes: Vec<usize>,
    called: u64,
    returned: Option<u64>,
    /// Versions that it read, and versions that it made.
    saw: Vec<Version>,
    made: Vec<Version>,
    applied: bool,
    /// While its client waits for a command: that client, and the inodes that it doesn't cache.
    in_flight: Option<(usize, Vec<InodeId>)>,
    /// The shard that carried it out.
    done_at: Option<usize>,
}

struct Sim {
    rng: StdRng,
    without: Break,
    now: Instant,
    /// One per shard.
    leases: [CacheLeaseTable; SHARDS],
    terms: [u64; SHARDS],
    serves_from: [Instant; SHARDS],
    /// The shard that has each inode.
    place: [usize; INODES],
    /// In every fourth run all inodes stay in one shard: some errors need a request that has both.
    has_one_shard: bool,
    /// For inodes on their way to the other shard: the changes that the move waits for.
    moving: [Option<Vec<u64>>; INODES],
    versions: [u64; ITEMS],
    clients: Vec<LeasedMetadataCache>,
    paused: [Instant; CLIENTS],
    /// Each client has at most one call to each shard in flight.
    calling: [[Option<u64>; SHARDS]; CLIENTS],
    asked: Vec<Asked>,
    /// Counts calls and returns.
    clock: u64,
    /// (when, client, message)
    net: Vec<(Instant, usize, Message)>,
    /// Replies that wait: shard, changes, client, message.
    waiting: Vec<(usize, Vec<u64>, usize, Message)>,
    moves: u64,
    hits: u64,
    recalls: u64,
}

fn session(client: usize) -> SessionId {
    SessionId(client as u64 + 1)
}

fn id(inode: usize) -> InodeId {
    InodeId(inode as u64)
}

/// The inode that an item belongs to.
fn inode_of(item: usize) -> usize {
    item / (1 + NAMES)
}

/// An item's name; `None` for the attributes.
fn name_of(item: usize) -> Option<[u8; 1]> {
    match item % (1 + NAMES) {
        0 => None,
        name => Some([name as u8]),
    }
}

fn ids(items: &[usize]) -> Vec<InodeId> {
    let mut all: Vec<InodeId> = items.iter().map(|&item| id(inode_of(item))).collect();
    all.dedup();
    all
}

/// The inode that a name leads to: another one for each version, which never changes.
fn target(of: Version) -> Attr {
    let (item, version) = of;
    attr(1_000_000 * (1 + item) + version as usize, version)
}

/// The inode that stands for a command's remembered reply.
fn reply_of(asked: usize) -> InodeId {
    InodeId((INODES + asked) as u64)
}

impl Sim {
    fn new(seed: u64, without: Break) -> Self {
        let now = Instant::now();
        let mut leases: [CacheLeaseTable; SHARDS] = Default::default();
        (0..)
            .zip(&mut leases)
            .for_each(|(shard, leases)| leases.reset_if_new_leader_term(shard, 1));
        let has_one_shard = seed % 4 == 3;
        Self {
            rng: StdRng::seed_from_u64(seed),
            without,
            now,
            leases,
            terms: [1; SHARDS],
            serves_from: [now; SHARDS],
            place: std::array::from_fn(|inode| if has_one_shard { 0 } else { inode % SHARDS }),
            has_one_shard,
            moving: Default::default(),
            versions: [1; ITEMS],
            clients: (0..CLIENTS).map(|_| LeasedMetadataCache::default()).collect(),
            paused: [now; CLIENTS],
            calling: [[None; SHARDS]; CLIENTS],
            asked: Vec::new(),
            clock: 0,
            net: Vec::new(),
            waiting: Vec::new(),
            moves: 0,
            hits: 0,
            recalls: 0,
        }
    }

    fn send(&mut self, client: usize, message: Message) {
        let slow = self.rng.random_range(0..40) == 0;
        let most = if slow { 2_500 } else { 30 };
        let delay = Duration::from_millis(self.rng.random_range(1..most));
        self.net.push((self.now + delay, client, message));
    }

    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Random items, at most `most`.
    fn some(&mut self, most: usize) -> Vec<usize> {
        let n = self.rng.random_range(1..=most);
        let mut all: Vec<usize> = (0..n).map(|_| self.rng.random_range(0..ITEMS)).collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// Random items that are all in one shard now.
    fn some_of(&mut self, shard: usize, most: usize) -> Vec<usize> {
        let mut all = self.some(most);
        all.retain(|i| self.place[inode_of(*i)] == shard);
        all
    }

    fn begin(&mut self, reads: Vec<usize>, changes: Vec<usize>) -> usize {
        let called = self.tick();
        self.asked.push(Asked { reads, changes, called, ..Asked::default() });
        self.asked.len() - 1
    }

    fn end(&mut self, asked: usize) {
        let now = self.tick();
        self.asked[asked].returned.get_or_insert(now);
    }

    fn ask(&mut self, client: usize) {
        let reads = self.some(3);
        let asked = self.begin(reads.clone(), vec![]);
        let now = self.now;
        let known = reads.iter().map(|&i| {
            let (cache, inode) = (&mut self.clients[client], id(inode_of(i)));
            let attr = match name_of(i) {
                None => cache.attr(inode, now)?,
                Some(name) => cache.lookup(inode, &name, now)??,
            };
            Some((i, attr.size))
        });
        if let Some(saw) = known.collect::<Option<Vec<Version>>>() {
            self.hits += 1;
            self.asked[asked].saw = saw;
            return self.end(asked);
        }
        let shard = self.place[inode_of(reads[0])];
        if reads.iter().any(|i| self.place[inode_of(*i)] != shard) {
            // No shard can answer for both.
            return;
        }
        let ticket = self.clients[client].mark_request_start(self.now);
        self.send(client, Message::Query { id: asked, ticket });
    }

    fn change(&mut self, client: usize) {
        let shard = self.rng.random_range(0..SHARDS);
        let (reads, mut changes) = (self.some_of(shard, 2), self.some_of(shard, 2));
        if changes.is_empty() {
            return;
        }
        let mut dropped = Vec::new();
        let cache = &mut self.clients[client];
        for &item in &changes {
            let inode = id(inode_of(item));
            match name_of(item) {
                None => dropped.extend(cache.invalidate_inodes(&[inode])),
                Some(name) => {
                    let lease = cache
                        .invalidate_dir_entry_and_attr(inode, &name)
                        .filter(|(_, keeps)| !keeps);
                    dropped.extend(lease.map(|(number, _)| (inode, number)));
                }
            }
        }
        let mut inodes = ids(&changes);
        let exempted = inodes.iter().map(|id| cache.begin_local_mutation(*id, shard as u8));
        // Without an epoch, this simulation's first inode would stand for all.
        let exempted = Vec::from_iter(
            exempted
                .filter(|exempted| *exempted != SenderRecallExemption::ALL_INODES_WILDCARD_ENTRY),
        );
        if self.without == Break::CachedWhileChanging {
            cache.end_local_mutation(&std::mem::take(&mut inodes), |_| {});
        }
        // A change of a name also changes the directory's times.
        let times: Vec<usize> = changes.iter().map(|i| inode_of(*i) * (1 + NAMES)).collect();
        changes.extend(times);
        changes.sort_unstable();
        changes.dedup();
        let ticket = cache.mark_request_start(self.now);
        let asked = self.begin(reads, changes);
        self.asked[asked].in_flight = Some((client, inodes));
        let op = Message::Op { id: asked, ticket, dropped, exempted };
        if self.rng.random_range(0..5) == 0 {
            self.send(client, op.clone());
        }
        self.send(client, op);
    }

    /// A client stops waiting for its oldest command, which may still be applied.
    fn give_up(&mut self, client: usize) {
        let is_own = |(own, _): &mut (usize, Vec<InodeId>)| *own == client;
        let oldest = self.asked.iter_mut().find_map(|asked| asked.in_flight.take_if(is_own));
        let Some((_, inodes)) = oldest else { return };
        if self.without != Break::DoubtNotReset {
            self.clients[client].reset_returning_dropped_inodes();
            self.calling[client] = [None; SHARDS];
        }
        self.clients[client].end_local_mutation(&inodes, |_| {});
    }

    /// The present versions.
    fn see(&self, items: &[usize]) -> Vec<Version> {
        items.iter().map(|&i| (i, self.versions[i])).collect()
    }

    /// A lease on the present state of items.
    fn grant(&mut self, shard: usize, client: usize, items: &[usize]) -> Option<CacheLease> {
        let targets = self.see(items).into_iter().filter(|(i, _)| name_of(*i).is_some());
        let all: Vec<InodeId> =
            ids(items).into_iter().chain(targets.map(|v| target(v).inode)).collect();
        self.leases[shard].grant(session(client), &all, self.now)
    }

    fn call(&mut self, client: usize, shard: usize) {
        if self.calling[client][shard].is_some() {
            return;
        }
        let watch = self.clients[client].build_watch_call(shard as u8);
        self.calling[client][shard] = Some(watch.watch_call_number);
        let sent = self.now;
        if self.rng.random_range(0..5) == 0 {
            self.send(client, Message::Watch { shard, watch: watch.clone(), sent });
        }
        self.send(client, Message::Watch { shard, watch, sent });
    }

    /// Begins to move an inode to the other shard (R69).
    fn move_away(&mut self, inode: usize) {
        let from = self.place[inode];
        if self.moving[inode].is_none() && self.now >= self.serves_from[from] {
            let waits =
                self.leases[from].invalidate_caches_for_command(&[], &[id(inode)], None, self.now);
            self.moving[inode] = Some(waits);
        }
    }

    /// Ends the move once no client uses cached data of the old shard.
    fn arrive_elsewhere(&mut self, inode: usize) {
        let (from, to) = (self.place[inode], 1 - self.place[inode]);
        let Some(waits) = &self.moving[inode] else { return };
        let settled = !self.leases[from].is_any_invalidation_pending(waits)
            && self.now >= self.serves_from[from];
        if (settled || self.without == Break::MovesDoNotWait) && self.now >= self.serves_from[to] {
            self.leases[to].invalidate_caches_for_command(&[], &[id(inode)], None, self.now);
            (self.place[inode], self.moving[inode]) = (to, None);
            self.moves += 1;
        }
    }

    /// The shard that answers a client's message; `None`: no shard has all items of the message.
    fn shard_of(&self, message: &Message) -> Option<usize> {
        let asked = match message {
            Message::Watch { shard, .. } => return Some(*shard),
            Message::Query { id, .. } | Message::Op { id, .. } => &self.asked[*id],
            _ => return None,
        };
        // The shard that carried out a command remembers its reply.
        asked.done_at.or_else(|| {
            let items = asked.reads.iter().chain(&asked.changes);
            let mut places = items.map(|i| self.place[inode_of(*i)]);
            let first = places.next()?;
            places.all(|place| place == first).then_some(first)
        })
    }

    fn is_moving(&self, message: &Message) -> bool {
        let (Message::Query { id, .. } | Message::Op { id, .. }) = message else { return false };
        let asked = &self.asked[*id];
        asked.done_at.is_none()
            && asked.reads.iter().chain(&asked.changes).any(|i| self.moving[inode_of(*i)].is_some())
    }

    /// The leader gets a message.
    fn lead(&mut self, client: usize, message: Message) {
        let Some(shard) = self.shard_of(&message) else { return };
        let serves = self.now >= self.serves_from[shard] || self.without == Break::NoHold;
        if !serves || self.is_moving(&message) {
            // The client sends it again.
            return self.send(client, message);
        }
        match message {
            Message::Query { id: asked, ticket } => {
                let reads = self.asked[asked].reads.clone();
                let lease = self.grant(shard, client, &reads);
                let waits = match self.without {
                    Break::QueriesDoNotWait => vec![],
                    Break::ReadsNotNoted => {
                        self.leases[shard].pending_invalidation_ids_of(&ids(&reads))
                    }
                    _ => self.leases[shard].invalidation_ids_blocking_read(&ids(&reads)),
                };
                let told = Message::Told { id: asked, ticket, saw: self.see(&reads), lease };
                self.waiting.push((shard, waits, client, told));
            }
            Message::Op { id: asked, ticket, mut dropped, mut exempted } => {
                if self.without == Break::LateCommand {
                    dropped.iter_mut().for_each(|d| d.1 |= u64::MAX >> 8);
                }
                if self.without == Break::NumbersWithoutShard {
                    let ours = (shard as u64) << LEASE_NUMBER_SHARD_SHIFT;
                    dropped.iter_mut().for_each(|d| d.1 = d.1 & u64::MAX >> 8 | ours);
                }
                self.leases[shard].release_dropped_leases(session(client), &dropped);
                let mut exempt = client;
                if self.without == Break::ExemptThoughOthersChange {
                    // For any session, and for any change.
                    exempt = self.rng.random_range(0..CLIENTS);
                    exempted = vec![SenderRecallExemption::ALL_INODES_WILDCARD_ENTRY];
                }
                let exemption = SenderRecallExemption {
                    session: session(exempt),
                    exempt_dirs_with_cache_epoch: &exempted,
                };
                let mut waits = self.apply(shard, asked, exemption);
                if self.without == Break::OpsDoNotWait {
                    waits.clear();
                }
                let done = Message::Done { id: asked, ticket, saw: Vec::new(), lease: None };
                self.waiting.push((shard, waits, client, done));
            }
            Message::Watch { mut watch, sent, .. } => {
                if self.without == Break::LateCall {
                    watch.watch_call_number += self.rng.random_range(0..1_000_000);
                }
                let mut answer =
                    self.leases[shard].handle_watch_call(session(client), &watch, self.now);
                if answer.recalled_inodes.is_empty() {
                    // Delayed for a while, as in the real server; the reply has the recalls that
                    // came meanwhile.
                    (answer.recalled_inodes, answer.last_recall_number) = self.leases[shard]
                        .next_recalls_and_last_number(session(client), answer.cache_epoch);
                }
                self.recalls += answer.recalled_inodes.len() as u64;
                self.send(client, Message::WatchReply { shard, watch, sent, answer });
            }
            _ => {}
        }
    }

    /// Carries out a command, once. Returns the changes that its reply has to wait for.
    fn apply(
        &mut self,
        shard: usize,
        asked: usize,
        exemption: SenderRecallExemption<'_>,
    ) -> Vec<u64> {
        let Asked { reads, changes, applied, .. } = &self.asked[asked];
        let reply = reply_of(asked);
        if *applied {
            let read_inodes = match self.without {
                Break::RetriesDoNotWait => vec![],
                _ => vec![reply],
            };
            return self.leases[shard].invalidate_caches_for_command(
                &read_inodes,
                &[],
                None,
                self.now,
            );
        }
        let (reads, changes) = (reads.clone(), changes.clone());
        let saw = self.see(&reads);
        let read_inodes = match self.without {
            Break::ReadsDoNotWait => vec![],
            _ => ids(&reads),
        };
        let mut changed = ids(&changes);
        changed.push(reply);
        let waits = self.leases[shard].invalidate_caches_for_command(
            &read_inodes,
            &changed,
            Some(exemption),
            self.now,
        );
        changes.iter().for_each(|&i| self.versions[i] += 1);
        let made = self.see(&changes);
        let asked = &mut self.asked[asked];
        (asked.saw, asked.made, asked.applied) = (saw, made, true);
        asked.done_at = Some(shard);
        waits
    }

    /// Adds the present state of what a command changed to its reply, for the client's cache.
    fn tell(&mut self, shard: usize, client: usize, message: &mut Message) {
        let Message::Done { id: asked, saw, lease, .. } = message else { return };
        let items = self.asked[*asked].changes.clone();
        let here = |i: &usize| {
            let inode = inode_of(*i);
            self.place[inode] == shard
                && self.moving[inode].is_none()
                && (self.leases[shard].has_no_pending_invalidation(id(inode))
                    || self.without == Break::ToldTooSoon)
        };
        if items.iter().all(here) {
            *lease = self.grant(shard, client, &items);
            *saw = self.see(&items);
        }
    }

    /// A client gets a message.
    fn arrive(&mut self, client: usize, message: Message) {
        let cache = &mut self.clients[client];
        match message {
            Message::Told { id: asked, mut ticket, saw, lease } => {
                if self.without == Break::CachedThoughRecalled {
                    ticket = cache.mark_request_start(self.now);
                }
                keep(cache, ticket, lease, &saw);
                if self.asked[asked].returned.is_none() {
                    self.asked[asked].saw = saw;
                }
                self.end(asked);
            }
            Message::Done { id, ticket, saw, lease } => {
                let Some((_, inodes)) = self.asked[id].in_flight.take() else { return };
                cache.end_local_mutation(&inodes, |cache| keep(cache, ticket, lease, &saw));
                self.end(id);
            }
            Message::WatchReply { shard, watch, sent, mut answer } => {
                // The reply to a repetition belongs to the same call.
                if self.calling[client][shard] != Some(watch.watch_call_number)
                    && self.without != Break::LateCall
                {
                    return;
                }
                self.calling[client][shard] = None;
                let sent = if self.without == Break::FromArrival { self.now } else { sent };
                if self.without == Break::NotForgotten {
                    answer.recalled_inodes.clear();
                }
                if self.without == Break::EpochKept {
                    cache.take_epoch(shard as u8, answer.cache_epoch);
                }
                cache.handle_watch_reply(shard as u8, &watch, sent, &answer);
            }
            _ => {}
        }
    }

    fn step(&mut self) {
        let pause = if self.rng.random_range(0..60) == 0 { 700 } else { 6 };
        self.now += Duration::from_millis(self.rng.random_range(0..pause));
        self.leases.iter_mut().for_each(|leases| leases.expire(self.now));
        let client = self.rng.random_range(0..CLIENTS);
        let awake = self.paused[client] <= self.now;
        match self.rng.random_range(0..400) {
            0 => {
                let shard = self.rng.random_range(0..SHARDS);
                self.terms[shard] += 1;
                self.leases[shard].reset_if_new_leader_term(shard as u8, self.terms[shard]);
                self.serves_from[shard] = self.now + CACHE_LEASE_DURATION;
                // Replies of the earlier leader are refused; the clients send their requests again.
                let (refused, rest) =
                    std::mem::take(&mut self.waiting).into_iter().partition(|w| w.0 == shard);
                self.waiting = rest;
                let refused: Vec<(usize, Vec<u64>, usize, Message)> = refused;
                for (_, _, client, message) in refused {
                    match message {
                        Message::Done { id, ticket, .. } => {
                            let (dropped, exempted) = (Vec::new(), Vec::new());
                            self.send(client, Message::Op { id, ticket, dropped, exempted });
                        }
                        Message::Told { id, ticket, .. } => {
                            self.send(client, Message::Query { id, ticket });
                        }
                        _ => {}
                    }
                }
            }
            1 => {
                let pause = Duration::from_millis(self.rng.random_range(0..3_000));
                self.paused[client] = self.now + pause;
            }
            2 if awake => {
                self.clients[client].reset_returning_dropped_inodes();
                self.calling[client] = [None; SHARDS];
            }
            3..20 if awake => self.change(client),
            20..120 if awake => {
                let shard = self.rng.random_range(0..SHARDS);
                self.call(client, shard);
            }
            120..330 if awake => self.ask(client),
            330..335 if !self.has_one_shard => {
                let inode = self.rng.random_range(0..INODES);
                self.move_away(inode);
            }
            335..339 if awake => self.give_up(client),
            _ => {}
        }
        (0..INODES).for_each(|inode| self.arrive_elsewhere(inode));
        for n in (0..self.waiting.len()).rev() {
            let (shard, waits, ..) = &self.waiting[n];
            if !self.leases[*shard].is_any_invalidation_pending(waits) {
                let (shard, _, client, mut message) = self.waiting.swap_remove(n);
                self.tell(shard, client, &mut message);
                self.send(client, message);
            }
        }
        for _ in 0..3 {
            let ready: Vec<usize> = (0..self.net.len())
                .filter(|&i| {
                    let (at, client, message) = &self.net[i];
                    let to_client = !matches!(
                        message,
                        Message::Query { .. } | Message::Op { .. } | Message::Watch { .. }
                    );
                    *at <= self.now && !(to_client && self.paused[*client] > self.now)
                })
                .collect();
            if ready.is_empty() {
                break;
            }
            let next = ready[self.rng.random_range(0..ready.len())];
            let (_, client, message) = self.net.swap_remove(next);
            match message {
                m @ (Message::Query { .. } | Message::Op { .. } | Message::Watch { .. }) => {
                    self.lead(client, m);
                }
                m => self.arrive(client, m),
            }
        }
    }

    /// Whether one order of all queries and commands explains the versions that each of them read,
    /// and puts each after all that had returned before it was called. There is such an order if
    /// the graph has no cycle.
    fn check(&self) -> Result<(), String> {
        // Only those that were carried out or answered.
        let all: Vec<&Asked> =
            self.asked.iter().filter(|a| a.applied || a.returned.is_some()).collect();
        let mut writers = HashMap::default();
        for (n, asked) in all.iter().enumerate() {
            writers.extend(asked.made.iter().map(|v| (*v, n)));
        }
        // The moments of calls and returns form a chain, behind all queries and commands.
        let moment = |at: u64| all.len() + at as usize;
        let mut after: Vec<Vec<usize>> = vec![vec![]; moment(self.clock + 2)];
        for at in 0..=self.clock {
            after[moment(at)].push(moment(at + 1));
        }
        for (n, asked) in all.iter().enumerate() {
            after[moment(asked.called)].push(n);
            if let Some(at) = asked.returned {
                after[n].push(moment(at));
            }
            for &(inode, version) in &asked.saw {
                if let Some(&writer) = writers.get(&(inode, version)) {
                    after[writer].push(n);
                }
                // A reader of a version comes before the next writer, unless it is the same.
                if let Some(&next) = writers.get(&(inode, version + 1)).filter(|w| **w != n) {
                    after[n].push(next);
                }
            }
            for &(inode, version) in &asked.made {
                if let Some(&next) = writers.get(&(inode, version + 1)) {
                    after[n].push(next);
                }
            }
        }
        let mut before = vec![0; after.len()];
        after.iter().flatten().for_each(|&n| before[n] += 1);
        let mut free: Vec<usize> = (0..after.len()).filter(|&n| before[n] == 0).collect();
        let mut ordered = 0;
        while let Some(n) = free.pop() {
            ordered += 1;
            for &next in &after[n] {
                before[next] -= 1;
                if before[next] == 0 {
                    free.push(next);
                }
            }
        }
        if ordered == after.len() {
            return Ok(());
        }
        let stuck = (0..all.len()).find(|&n| before[n] > 0);
        let told = stuck.map(|n| format!("saw {:?}, made {:?}", all[n].saw, all[n].made));
        Err(format!(
            "no order: {} are in a cycle, such as the one that {told:?}",
            after.len() - ordered
        ))
    }
}

/// Puts items of a reply into a client's cache.
fn keep(
    cache: &mut LeasedMetadataCache,
    ticket: RequestStartMarker,
    lease: Option<CacheLease>,
    saw: &[Version],
) {
    let Some(lease) = lease else { return };
    for &(item, version) in saw {
        let inode = inode_of(item);
        match name_of(item) {
            None => cache.store_attr(ticket, lease, &attr(inode, version)),
            Some(name) => {
                let there = target((item, version));
                cache.store_dir_entry(ticket, lease, id(inode), &name, Some(&there));
            }
        }
    }
}

/// Returns cache hits, recalls and moves, and the first error.
fn run(seed: u64, without: Break) -> ([u64; 3], Option<String>) {
    let mut sim = Sim::new(seed, without);
    (0..2_500).for_each(|_| sim.step());
    let wrong = sim.check().err().map(|wrong| format!("seed {seed}: {wrong}"));
    ([sim.hits, sim.recalls, sim.moves], wrong)
}

#[test]
fn cached_metadata_is_never_old() {
    let mut all = [0; 3];
    for seed in 0..800 {
        let (counts, wrong) = run(seed, Break::Nothing);
        assert_eq!(wrong, None);
        all.iter_mut().zip(counts).for_each(|(all, n)| *all += n);
    }
    let [hits, recalls, moves] = all;
    println!("{hits} answers from memory, {recalls} recalls, {moves} moves");
    assert!(hits > 20_000 && recalls > 10_000 && moves > 5_000, "{all:?}");
}

#[test]
fn every_part_of_the_rules_is_needed() {
    for without in [
        Break::OpsDoNotWait,
        Break::QueriesDoNotWait,
        Break::ReadsDoNotWait,
        Break::ReadsNotNoted,
        Break::RetriesDoNotWait,
        Break::FromArrival,
        Break::NoHold,
        Break::CachedThoughRecalled,
        Break::NotForgotten,
        Break::LateCommand,
        Break::LateCall,
        Break::EpochKept,
        Break::MovesDoNotWait,
        Break::NumbersWithoutShard,
        Break::ExemptThoughOthersChange,
        Break::CachedWhileChanging,
        Break::DoubtNotReset,
        Break::ToldTooSoon,
    ] {
        // Few seeds notice some of the parts. The search begins at a seed that did so last time.
        let first_seed = match without {
            Break::ReadsDoNotWait => 743,
            Break::ReadsNotNoted => 959,
            Break::LateCommand => 132,
            Break::LateCall => 4_402,
            Break::NumbersWithoutShard => 3_553,
            _ => 0,
        };
        let found = (first_seed..5_000).chain(0..first_seed).find_map(|seed| run(seed, without).1);
        println!("{without:?}: {found:?}");
        assert!(found.is_some(), "{without:?}: no seed fails without this part");
    }
}

#[test]
fn a_client_that_confirms_recalls_slowly_loses_its_lease() {
    let (mut leader, mut now, session) = (CacheLeaseTable::default(), Instant::now(), SessionId(1));
    leader.reset_if_new_leader_term(0, 1);
    let mut watch = RecallWatchRequest { watch_call_number: 1, ..RecallWatchRequest::default() };
    watch.cache_epoch = leader.handle_watch_call(session, &watch, now).cache_epoch;
    let inodes: Vec<InodeId> = (1..20_000).map(InodeId).collect();
    leader.grant(session, &inodes, now).expect("leased");
    let (changes, began) = (leader.invalidate_caches_for_command(&[], &inodes, None, now), now);
    while leader.is_any_invalidation_pending(&changes) {
        watch.watch_call_number += 1;
        watch.completed_recall_number =
            leader.handle_watch_call(session, &watch, now).last_recall_number;
        now += CACHE_LEASE_DURATION / 2;
        leader.expire(now);
    }
    assert!(now - began <= 2 * CACHE_LEASE_DURATION, "{:?}", now - began);
}
