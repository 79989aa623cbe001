//! Simulates the leader's part and the client's part together: clients that read, change and pause,
//! idle clients, full tables, late messages, new leaders, and inodes that move between shards.
//!
//! This file has the state, the random steps and the tests. `client` and `leader` have the two
//! parts, and `order` checks a run.

#![expect(clippy::disallowed_methods, reason = "only the clock makes a first `Instant`")]

mod client;
mod leader;
mod order;

use super::*;
use ebb_dataplane_protocol::seeds::seeds_by_form;
use ebb_dataplane_protocol::{ContentId, Generation, InodeId, Lineage, SessionId};
use ebb_metaplane_protocol::attr::{Attr, FileKind, UnixNanos};
use ebb_metaplane_protocol::lease::{
    CACHE_LEASE_DURATION, CacheLease, RecallWatchReply, RecallWatchRequest,
};
use ebb_voter::leases::CacheLeaseTable;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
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
        has_gaps: false,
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
    /// The leader numbers calls as they arrive, so a late call counts as a new one.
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
    /// An idle client takes the reply to its call for a lease.
    LeaseWhileIdle,
    /// A client gets a lease without carrying out the recalls from the time when it had none.
    MissedRecallsSkipped,
}

#[derive(Clone)]
enum Message {
    Query {
        id: usize,
        ticket: CacheStateAtRequestStart,
    },
    Told {
        id: usize,
        ticket: CacheStateAtRequestStart,
        saw: Vec<Version>,
        lease: Option<CacheLease>,
    },
    Op {
        id: usize,
        ticket: CacheStateAtRequestStart,
        dropped: Vec<(InodeId, u64)>,
        exempted: Vec<(InodeId, u64)>,
    },
    Done {
        id: usize,
        ticket: CacheStateAtRequestStart,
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
    /// In every third run the clients take turns at being idle, and then ask for no lease (R173).
    has_idle_clients: bool,
    /// In every second run many commands are late: some errors need one that a move overtakes.
    has_slow_commands: bool,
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

impl Sim {
    fn new(seed: u64, without: Break) -> Self {
        let now = Instant::now();
        let mut leases: [CacheLeaseTable; SHARDS] = Default::default();
        (0..)
            .zip(&mut leases)
            .for_each(|(shard, leases)| leases.reset_if_new_leader_term(shard, 1));
        // In every fifth run the tables are so small that they evict leases all the time (R175).
        if seed % 5 == 2 {
            leases.iter_mut().for_each(|leases| leases.set_leases_max(8));
        }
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
            has_idle_clients: seed % 3 == 1,
            has_slow_commands: seed.is_multiple_of(2),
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
        let is_often_slow = self.has_slow_commands && matches!(message, Message::Op { .. });
        let slow = self.rng.random_range(0..if is_often_slow { 4 } else { 40 }) == 0;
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
}

/// Returns cache hits, recalls, moves and evictions, and the first error.
fn run(seed: u64, without: Break) -> ([u64; 4], Option<String>) {
    let mut sim = Sim::new(seed, without);
    (0..2_500).for_each(|_| sim.step());
    let wrong = sim.check().err().map(|wrong| format!("seed {seed}: {wrong}"));
    let evictions = sim.leases.iter().map(CacheLeaseTable::eviction_count).sum();
    ([sim.hits, sim.recalls, sim.moves, evictions], wrong)
}

#[test]
fn cached_metadata_is_never_old() {
    let (mut all, seeds) = ([0; 4], seeds_by_form(100, 800));
    for seed in seeds.clone() {
        let (counts, wrong) = run(seed, Break::Nothing);
        assert_eq!(wrong, None);
        all.iter_mut().zip(counts).for_each(|(all, n)| *all += n);
    }
    let [hits, recalls, moves, evictions] = all;
    println!("{hits} answers from memory, {recalls} recalls, {moves} moves, {evictions} evictions");
    let in_800_seeds = all.map(|count| count * 800 / (seeds.end - seeds.start));
    let mut with_least = in_800_seeds.into_iter().zip([20_000, 10_000, 5_000, 1_000]);
    assert!(with_least.all(|(count, least)| count > least), "{all:?}");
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
        Break::LeaseWhileIdle,
        Break::MissedRecallsSkipped,
    ] {
        // Few seeds notice some of the parts. The search begins at a seed that did so last time.
        // It tries all seeds, so an outdated first seed costs only time.
        let first_seed = match without {
            Break::ReadsDoNotWait => 1_951,
            Break::ReadsNotNoted => 3_615,
            Break::LateCommand => 247,
            Break::NumbersWithoutShard => 668,
            _ => 0,
        };
        let mut seeds = (first_seed..20_000).chain(0..first_seed);
        let found = seeds.find_map(|seed| run(seed, without).1);
        println!("{without:?}: {found:?}");
        assert!(found.is_some(), "{without:?}: no seed fails without this part");
    }
}

#[test]
fn a_client_that_confirms_recalls_slowly_loses_its_lease() {
    let (mut leader, mut now, session) = (CacheLeaseTable::default(), Instant::now(), SessionId(1));
    leader.reset_if_new_leader_term(0, 1);
    let mut watch = RecallWatchRequest { watch_call_number: 1, ..RecallWatchRequest::default() };
    watch.cache_epoch = leader.renew_lease_and_exchange_recalls(session, &watch, now).cache_epoch;
    let inodes: Vec<InodeId> = (1..20_000).map(InodeId).collect();
    leader.grant(session, &inodes, now).expect("leased");
    let (changes, began) = (leader.invalidate_caches_for_command(&[], &inodes, None, now), now);
    while leader.is_any_invalidation_pending(&changes) {
        watch.watch_call_number += 1;
        watch.completed_recall_number =
            leader.renew_lease_and_exchange_recalls(session, &watch, now).last_recall_number;
        now += CACHE_LEASE_DURATION / 2;
        leader.expire(now);
    }
    assert!(now - began <= 2 * CACHE_LEASE_DURATION, "{:?}", now - began);
}
