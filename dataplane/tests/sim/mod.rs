//! The simulator of data nodes: real cores and stores, among simulated devices, links, clients, S3
//! and a metadata plane. A [`Setup`] says what a run has, and its seed decides all else.
//!
//! The path of a write:
//!
//! 1. `clients.rs` chooses a *cell*: a byte range of a file, with a history of the values that it
//!    may have (`files.rs`, `history.rs`).
//! 2. `requests.rs` hands the write to the primary. `node.rs` carries out the core's commands in
//!    random order, with buffers from `memory.rs`. `links.rs` carries its calls to the backups.
//! 3. `leader.rs` seals the file, has it uploaded to `s3.rs`, and checks the object.
//! 4. A read checks the cell. Missing blocks come from S3, or from `former_primary.rs`.
//!
//! Meanwhile `faults.rs` crashes nodes and cuts links, `ballast.rs` fills devices, and `members.rs`
//! changes the groups. `finish.rs` ends the faults, and reads everything. `scenarios/` has scripts
//! for orders of events that random steps seldom reach.
#![allow(unreachable_pub)]

mod ballast;
mod clients;
mod content;
mod faults;
mod files;
mod finish;
mod former_primary;
mod history;
mod leader;
mod links;
mod members;
mod memory;
mod node;
mod requests;
mod s3;
mod scenarios;
mod setup;
mod tally;

pub use setup::Setup;
pub use tally::Tally;

use content::Content;
use ebb_dataplane::core::*;
use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
use ebb_dataplane_protocol::control::*;
use ebb_dataplane_protocol::replica::PgMembershipRequest;
use ebb_dataplane_protocol::*;
use files::{Files, Flush};
use memory::{Memory, Slot};
use node::Node;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use requests::{FileView, Purpose};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::DefaultHasher;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

const CLUSTER: ClusterId = ClusterId(3);
const DRIFT_MS: u64 = 50;

fn key() -> ClusterKey {
    ClusterKey::new([3; 32])
}

fn core(node: u32) -> CoreRef {
    CoreRef { node: NodeId(node), core: CoreId(0) }
}

pub struct World {
    setup: Setup,
    rng: SmallRng,
    now: u64,
    nodes: BTreeMap<u32, Node>,
    links: BTreeMap<(u32, u32), links::Link>,
    /// Calls on links that the caller gave up. They may still arrive, until the next link's first
    /// frame.
    late: BTreeMap<(u32, u32), links::Late>,
    cut_links: BTreeSet<(u32, u32)>,
    /// Links that deliver few messages.
    slow_links: BTreeSet<(u32, u32)>,
    /// Links that end often.
    flaky_links: BTreeSet<(u32, u32)>,
    next_link: u64,
    next_request: u64,
    /// Number of the last event that a client saw.
    event: u64,
    map: ClusterMap,
    /// How many members a group should have.
    copies: usize,
    /// The probability of a node's heartbeat in each turn.
    beat: f64,
    /// Completions and messages per turn at most.
    pace: usize,
    /// Requested changes of members, and when they are handled. `true`: to make in-sync.
    membership_requests: Vec<(u64, bool, PgMembershipRequest)>,
    /// Hand-overs in progress, by group.
    hand_overs: BTreeMap<usize, members::HandOver>,
    /// Faults that follow others, and their times.
    soon: Vec<(u64, faults::Soon)>,
    /// Orders to drop a group: the time of delivery, the node, the group and the epoch.
    discards: Vec<(u64, u32, PgId, PgEpoch)>,
    /// Unanswered requests of clients and the leader, each with its node.
    asked: BTreeMap<u64, (u32, Purpose)>,
    /// Header and body of each reply to [`Purpose::Collected`].
    collected: Vec<(Header, Vec<u8>)>,
    s3: s3::S3,
    files: Files,
    sessions: Vec<clients::Session>,
    /// By node: the file that fills its device.
    ballast: BTreeMap<u32, ballast::Ballast>,
    traced: bool,
    /// A hash of all commands of all cores, if the test compares runs.
    pub commands: Option<DefaultHasher>,
    /// No new faults happen.
    calm: bool,
    /// Add members only if some are missing.
    steady: bool,
    pub tally: Tally,
}

impl World {
    pub fn new(seed: u64, setup: Setup) -> Self {
        println!("seed {seed}");
        let (map, mut s3) = (setup.first_map(), s3::S3::default());
        let mut rng = SmallRng::seed_from_u64(seed);
        let files = Files::new(&setup, &mut s3, &mut rng);
        let mut world = Self {
            copies: if rng.random_bool(0.5) { 3 } else { 2 },
            beat: [0.03, 0.03, 0.01][rng.random_range(0..3)],
            pace: setup.paces[rng.random_range(0..3)],
            rng,
            now: 1,
            nodes: setup.nodes().map(|n| (n, Node::new(n, &setup))).collect(),
            links: BTreeMap::new(),
            late: BTreeMap::new(),
            membership_requests: Vec::new(),
            hand_overs: BTreeMap::new(),
            soon: Vec::new(),
            discards: Vec::new(),
            slow_links: BTreeSet::new(),
            flaky_links: BTreeSet::new(),
            event: 0,
            cut_links: BTreeSet::new(),
            next_link: 1,
            next_request: 1,
            sessions: clients::first_sessions(&map),
            map,
            asked: BTreeMap::new(),
            collected: Vec::new(),
            s3,
            files,
            ballast: BTreeMap::new(),
            traced: std::env::var_os("EBB_SIM_TRACE").is_some(),
            commands: None,
            calm: false,
            steady: false,
            tally: Tally::default(),
            setup,
        };
        world.setup.nodes().for_each(|n| world.start(n));
        world.heartbeats();
        world
    }

    /// Writes to the files' groups now need two in-sync members.
    pub fn require_two(&mut self) {
        self.map.pgs[self.setup.file_groups()].iter_mut().for_each(|e| e.min_in_sync = 2);
        self.heartbeats();
    }

    /// Runs random steps, chosen by the seed.
    pub fn run(&mut self, steps: usize) {
        for _ in 0..steps {
            match self.setup.choose_step(&mut self.rng) {
                setup::Step::Client => self.client_step(),
                setup::Step::Leader => self.leader_step(),
                setup::Step::Fault => self.fault_step(),
                setup::Step::Members => self.meta_step(),
                setup::Step::HandOver => self.hand_over_step(),
                setup::Step::Turn => self.turn(),
            }
        }
    }

    /// Lets a little time pass, in which some completions and messages arrive.
    fn turn(&mut self) {
        self.now += self.rng.random_range(0..self.setup.turn_ms_max);
        for n in self.setup.nodes() {
            let soon = self.nodes[&n].refresh && self.rng.random_bool(0.1);
            if soon || self.rng.random_bool(self.beat) {
                self.heartbeat(n);
            }
        }
        self.what_follows();
        self.send_due_writes();
        if self.rng.random_bool(0.1) {
            self.drive_ballast();
        }
        for _ in 0..self.rng.random_range(1..self.pace) {
            self.one_thing();
        }
        self.time_out();
        for n in self.setup.nodes() {
            if self.nodes[&n].core.is_some() && (self.calm || self.rng.random_bool(0.7)) {
                self.end_turn(n);
            }
        }
        for n in self.setup.nodes() {
            if self.nodes[&n].core.is_none() && self.nodes[&n].back_at <= self.now {
                self.trace(|| format!("node {n} is back"));
                self.start(n);
                self.registered(n);
                self.relapse(n);
            }
        }
    }

    /// Runs a random completion, delivery or reply.
    fn one_thing(&mut self) {
        let n = self.rng.random_range(self.setup.nodes());
        match self.rng.random_bool(0.5) {
            true => self.complete_a_command(n),
            false => self.drive_a_link(),
        }
    }

    /// Whether the next request is one of [`Setup::has_varied_requests`].
    fn varies(&mut self, probability: f64) -> bool {
        self.setup.has_varied_requests && !self.calm && self.rng.random_bool(probability)
    }

    /// The next event number, which orders what clients see.
    fn tick(&mut self) -> u64 {
        self.event += 1;
        self.event
    }

    fn primary(&self, pg: PgId) -> Option<u32> {
        Some(self.map.pgs[usize::from(pg.0)].primary()?.node.0)
    }

    /// Prints what happens, if `EBB_SIM_TRACE` is set.
    fn trace(&self, text: impl FnOnce() -> String) {
        if self.traced {
            println!("    {:6} {}", self.now, text());
        }
    }
}
