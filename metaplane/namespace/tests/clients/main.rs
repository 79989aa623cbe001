//! Clients with delegations against the state machine (PROTOCOL R49, R142, R143). Each has a real
//! `DelegationTable`. The edges around it and around the state machine are simulated.
//!
//! After each command the log must equal the model, which has a beginning of each client's changes.
//! Each answer must equal the model with all queues on top of it. `EBB_SIM_TRACE` prints the steps.
//!
//! Not simulated: leases and caches, several metadata shards, and late batches (`tests/late.rs`).

mod checks;
mod client;
mod events;
mod leader;
mod model;

use crate::common::{OpenFile, World, seeds_by_form};
use client::Client;
use ebb_client::delegations::DELEGATION_IDLE_TIMER_PAUSE_MAX;
use ebb_dataplane_protocol::{
    BackingObject, HandleId, InlineData, InodeId, Sequence, SessionId, VolumeId,
};
use ebb_metaplane_protocol::attr::SetAttr;
use ebb_metaplane_protocol::batch::{
    ALL_DELEGATED_DIRS_WILDCARD, BatchReply, ChangeBatch, DelegatedChange, DelegatedChangeKind,
};
use ebb_metaplane_protocol::job::JOB_HOLD_DURATION_MS_MAX;
use ebb_metaplane_protocol::query::AttrCompleteness;
use ebb_metaplane_protocol::{
    Attr, Command, FileKind, FsError, FsResult, Op, Query, QueryReply, UnixNanos, user_table,
};
use model::{Call, MODE, Place, Queued, Tree, stamps};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

const MS: i64 = 1_000_000;
const STEPS: usize = 6_000;

/// A rule that is taken out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Break {
    /// A request doesn't wait behind the queue.
    Order,
    /// The `stat` of a file doesn't recall its directory.
    Cover,
    /// A pause of the holder ends its delegations.
    DelegationState,
    /// A directory is returned before its open files have handles.
    Handles,
    /// A removal takes whichever object the file has by then.
    Lineage,
    /// The leader decides the ctime of a new inode.
    Times,
    /// A client counts on beyond its range of numbers.
    Numbers,
    /// Inline data may follow a write by request.
    FirstContent,
    /// The inline data is gone before the flush has stored it.
    InlineDataStays,
    /// An fsync doesn't wait for the queue.
    Sync,
    /// Batches don't see that the table of inline data is full.
    InlineLimit,
    /// Batches don't see the quota.
    Quota,
}

struct Sim {
    w: World,
    rng: StdRng,
    broken: Option<Break>,
    start: Instant,
    /// Longest time of a step.
    pace_ns: i64,
    /// What the log must have.
    model: Tree,
    clients: Vec<Client>,
    /// The hostile session, and its directory.
    outsider: (SessionId, InodeId),
    /// Batches that may arrive again.
    late: Vec<(SessionId, ChangeBatch)>,
    /// Until when directories are not delegated.
    withheld: BTreeMap<InodeId, i64>,
    /// The job, until it ends.
    job: Option<u64>,
    in_job: BTreeSet<InodeId>,
    /// Of [`Self::used`].
    limits: [u64; 2],
    has_long_names: bool,
    has_other_tool: bool,
    has_evictions: bool,
    is_shutting_down: bool,
    /// No more calls and faults begin.
    is_ending: bool,
    counts: BTreeMap<&'static str, usize>,
}

fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into()
}

impl Sim {
    fn new(seed: u64, broken: Option<Break>) -> Self {
        let (mut w, mut rng, mut model) =
            (World::new(), StdRng::seed_from_u64(seed), Tree::default());
        let (s, has_long_names) = (w.session(), seed % 4 == 1);
        w.check_every = 100;
        let mut mkdir = |parent, name: &str| w.mkdir(s, parent, name).expect("made");
        let [mut top, volume, own] = ["t", "v", "own"].map(|name| mkdir(InodeId::ROOT, name));
        if has_long_names {
            top = (0..2).fold(top, |above, _| mkdir(above, &"t".repeat(200)));
        }
        w.volume("v", u64::MAX, u64::MAX).expect("made");
        let job = crate::jobs::begin(&mut w, s, "job", JOB_HOLD_DURATION_MS_MAX).expect("begun");
        for dir in [top, volume, job.dir] {
            model
                .apply(&Call::Make((InodeId::ROOT, String::new()), FileKind::Directory, None), dir);
            model.edit(dir, |node| node.mode = w.attr(dir).mode);
        }
        let clients =
            (0..rng.random_range(2..=3)).map(|_| Client::new(w.session(), &mut rng)).collect();
        Self {
            w,
            rng,
            broken,
            start: Instant::now(),
            pace_ns: if seed % 5 == 2 { 2 * MS } else { MS / 4 },
            model,
            clients,
            outsider: (s, own),
            late: Vec::new(),
            withheld: BTreeMap::new(),
            job: Some(job.id),
            in_job: [job.dir].into(),
            limits: [u64::MAX; 2],
            has_long_names,
            has_other_tool: seed.is_multiple_of(3),
            has_evictions: seed % 2 == 1 && broken.is_none(),
            is_shutting_down: false,
            is_ending: false,
            counts: BTreeMap::new(),
        }
    }

    fn instant(&self) -> Instant {
        self.start + Duration::from_nanos(self.w.now as u64)
    }

    fn note(&mut self, kind: &'static str, detail: impl std::fmt::Debug) {
        *self.counts.entry(kind).or_default() += 1;
        if std::env::var_os("EBB_SIM_TRACE").is_some() {
            println!("{} {kind}: {:.300}", self.w.now, format!("{detail:?}"));
        }
    }

    /// Whether an inode belongs to a job that has ended.
    fn has_ended(&self, inode: InodeId) -> bool {
        self.job.is_none() && self.in_job.contains(&inode)
    }

    fn name(&mut self) -> String {
        let length = if self.has_long_names && self.rng.random_bool(0.3) { 190 } else { 1 };
        self.rng.random_range('a'..='z').to_string().repeat(length)
    }

    /// Only the longest count for the limit of inline data.
    fn bytes(&mut self) -> Vec<u8> {
        let choice = if self.limits[0] == u64::MAX { self.rng.random_range(0..5) } else { 4 };
        vec![self.rng.random_range(1..=255); [0, 2, 5, 9, 2_050][choice]]
    }

    fn step(&mut self) {
        self.w.now += self.rng.random_range(0..self.pace_ns);
        let c = self.rng.random_range(0..self.clients.len());
        if self.clients[c].is_killed && self.w.now >= self.clients[c].paused_until {
            self.end_session(c);
        }
        if self.is_shutting_down && self.recall_all(VolumeId::NONE) {
            self.note("shutdowns", ());
            let mut queued = self.clients.iter().flat_map(|client| &client.queued);
            assert!(queued.all(|q| self.has_ended(q.call.subject())), "a shutdown loses changes");
            self.w.done(Command::SetShutdown(false));
            self.is_shutting_down = false;
        }
        match self.rng.random_range(0..200) {
            0 => self.flush_step(),
            1 if !self.is_ending => self.event(c),
            2..25 => self.take_batch(c),
            25..28 if self.has_other_tool => _ = self.other_tool(),
            _ => self.client_step(c),
        }
    }

    fn run(mut self) -> BTreeMap<&'static str, usize> {
        (0..STEPS).for_each(|_| self.step());
        self.is_ending = true;
        let is_idle = |c: &Client| c.is_drained() && c.programs.iter().all(|p| p.calls.is_empty());
        // A file that stays open keeps its directory delegated for this time.
        let wait =
            DELEGATION_IDLE_TIMER_PAUSE_MAX.as_nanos() as usize / (self.pace_ns as usize / 2);
        let rests = (0..5 * STEPS + wait).any(|_| {
            self.step();
            self.clients.iter().all(|c| is_idle(c) && !c.core.needs_periodic_maintenance())
        });
        let programs = Vec::from_iter(self.clients.iter().map(|client| &client.programs));
        assert!(rests, "a call or a delegation never ends: {programs:?}");
        assert_eq!(
            self.w.read().delegation_holders_and_epochs(VolumeId::NONE),
            Ok(vec![]),
            "a delegation stays"
        );
        self.w.done(Command::EndSessions(self.clients.iter().map(|c| c.session).collect()));
        self.w.settle_all();
        self.check_log(false);
        self.w.expected = self.model.0.iter().map(|(i, node)| (*i, node.bytes.clone())).collect();
        self.w.check_bucket();
        self.counts
    }
}

#[test]
fn clients_with_delegations_see_and_leave_one_tree() {
    let mut counts = BTreeMap::<_, usize>::new();
    for seed in seeds_by_form(25, 400) {
        println!("seed {seed}");
        for (kind, count) in Sim::new(seed, None).run() {
            *counts.entry(kind).or_default() += count;
        }
    }
    println!("{counts:?}");
}

#[test]
fn each_rule_that_is_taken_out_is_noticed() {
    use Break::*;
    let rules = [
        Order,
        Cover,
        DelegationState,
        Handles,
        Lineage,
        Times,
        Numbers,
        FirstContent,
        InlineDataStays,
        Sync,
        InlineLimit,
        Quota,
    ];
    for rule in rules {
        let fails =
            |seed: &u64| std::panic::catch_unwind(|| Sim::new(*seed, Some(rule)).run()).is_err();
        let seed = (0..400).find(fails).unwrap_or_else(|| panic!("{rule:?} is not noticed"));
        println!("{rule:?} is noticed with seed {seed}");
        Sim::new(seed, None).run();
    }
}
