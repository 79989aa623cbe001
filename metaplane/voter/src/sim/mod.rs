//! Seeded simulations of whole groups of voters with faults. Real voters (Raft, log, vote,
//! identity, state, snapshots, messages, changes of the membership) run on simulated disks, a
//! simulated network and simulated time. Checks I1 and I7 for metadata, and PROTOCOL R20.
//!
//! One thread runs all voters of a group, and time advances when all tasks wait. A seed replays its
//! run exactly: all randomness, including openraft's, comes from it (`rng.rs`, `runtime.rs`). One
//! run:
//!
//! 1. `world.rs` makes the nodes, and `processes.rs` starts a voter on each.
//! 2. A client (`clients.rs`) sends a change through `net.rs`. The voters write it to
//!    [`crate::sim_disk`].
//! 3. Meanwhile `faults.rs` crashes voters, cuts links and changes the membership.
//! 4. `seen.rs` checks each reply against all that was known before the request.
//!
//! The checks: each acknowledged change happened exactly once, in an order that agrees with what
//! was known when it began. Reads see everything that any voter was known to have applied. Voters
//! that applied the same commands have the same state, byte for byte. Raft never stops by itself,
//! and no voter refuses its own directory. After the faults, all clients soon get replies. Not
//! simulated: threads, TCP, and the leader's loops. A pause delays a node's messages and disk, but
//! not its timers. Clocks of different speeds are simulated by timeouts of different lengths.
//! `catch_up.rs`, `silence.rs` and `slow_links.rs` are fixed scenarios.
//!
//! To print the steps of one seed: `EBB_SIM_TRACE=1 EBB_SEED=7 cargo test -p ebb-voter --lib
//! sim::groups -- --nocapture`.

mod catch_up;
mod clients;
mod faults;
mod net;
mod processes;
mod rng;
pub(crate) mod runtime;
mod seen;
mod silence;
mod slow_links;
mod world;

use crate::sim_disk::DiskDefect;
use clients::Client;
use ebb_dataplane_protocol::seeds::{is_long_form, seeds_by_form};
use runtime::Seeded;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;
use world::{Break, World};

/// After the faults end, all requests get their replies within this time.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(60);

/// The events that must occur in a run of many seeds.
const EVENTS: [&str; 24] = [
    "acked changes",
    "crashes",
    "crashes in the middle of an operation",
    "directories lost",
    "duplicates",
    "elections out of turn",
    "leads",
    "leads handed over",
    "lost directories noticed",
    "lost messages",
    "messages",
    "orderly stops",
    "partitions",
    "pauses",
    "pieces of appends",
    "reads",
    "slow disks",
    "slow links",
    "snapshots received",
    "starts",
    "torn writes",
    "unanswered requests",
    "voters added",
    "voters removed",
];

/// The events of a run, and a hash of their order.
#[derive(Debug, PartialEq, Eq)]
struct Run {
    tally: BTreeMap<&'static str, u64>,
    trace: u64,
}

/// Runs a seed. Returns the first violation, if there is one.
fn run(seed: u64, broken: Option<Break>) -> Result<Run, String> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().expect("a runtime");
    runtime.block_on(Seeded::scope(seed, play(seed, broken)))
}

async fn play(seed: u64, broken: Option<Break>) -> Result<Run, String> {
    let world = World::new(seed, broken);
    let mut around = vec![world.rng.spawn(Arc::clone(&world).watch())];
    let ids: Vec<u64> = world.nodes().keys().copied().collect();
    ids.iter().for_each(|id| world.start(*id));
    let dirs = Arc::new(Mutex::default());
    let clients = world.rng.between(2, 4);
    let clients: Vec<_> = (0..clients)
        .map(|id| world.rng.spawn(Client::new(&world, id).run(Arc::clone(&dirs))))
        .collect();
    // The group is founded before the first fault.
    tokio::time::sleep(Duration::from_millis(world.rng.between(100, 2000))).await;
    around.push(world.rng.spawn(Arc::clone(&world).inject_faults()));
    around.push(world.rng.spawn(Arc::clone(&world).revive()));
    around.push(world.rng.spawn(Arc::clone(&world).members()));
    let end = Instant::now() + Duration::from_millis(world.rng.between(1000, 5000));
    while Instant::now() < end && world.failure().is_none() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    world.faults_ended.store(true, Ordering::SeqCst);
    world.clear();
    world.trace(|| "calm".to_owned());
    let faults_ended = Instant::now();
    let done = || clients.iter().all(|c| c.is_finished()) && world.agree();
    while !done() && world.failure().is_none() {
        // Voters with a scheduled crash still crash now.
        world.clear();
        if faults_ended.elapsed() > RECOVERY_TIME_MAX {
            world.fail(format!("clients without a reply, or voters behind: {}", world.state()));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    world.check_voters(true);
    around.iter().for_each(|task| task.abort());
    if let Some(why) = world.failure() {
        return Err(why);
    }
    for client in clients {
        client.await.map_err(|e| e.to_string())?;
    }
    Ok(Run { tally: world.tally(), trace: world.rng.trace() })
}

/// Adds the events of a run.
fn add(all: &mut BTreeMap<&'static str, u64>, run: &Run) {
    run.tally.iter().for_each(|(what, n)| *all.entry(what).or_default() += n);
}

/// Runs seeds on all processors.
fn run_all(seeds: std::ops::Range<u64>) -> (BTreeMap<&'static str, u64>, Vec<String>) {
    let next = AtomicU64::new(seeds.start);
    let found = Mutex::new((BTreeMap::new(), Vec::new()));
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return;
            }
            let ran = run(seed, None);
            let mut found = found.lock().expect("whole");
            match ran {
                Ok(run) => add(&mut found.0, &run),
                Err(why) => found.1.push(format!("seed {seed}: {why}")),
            }
        }
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|s| (0..threads).for_each(|_| drop(s.spawn(work))));
    found.into_inner().expect("whole")
}

#[test]
fn groups_keep_acknowledged_entries_and_agree() {
    let seeds = seeds_by_form(40, 1000);
    let began = std::time::Instant::now();
    let (tally, failed) = run_all(seeds.clone());
    println!("{} seeds in {:?}: {tally:#?}", seeds.end - seeds.start, began.elapsed());
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    for what in EVENTS {
        assert!(!is_long_form() || tally.contains_key(what), "this event never occurred: {what}");
    }
}

#[test]
fn a_seed_replays_its_run_exactly() {
    for seed in 0..10 {
        assert_eq!(run(seed, None), run(seed, None), "seed {seed}");
    }
}

/// Without any of these rules, a run must fail.
#[test]
fn every_rule_that_is_taken_out_is_missed() {
    let rules = [
        Break::Disk(DiskDefect::Log),
        Break::Disk(DiskDefect::Vote),
        Break::Disk(DiskDefect::StateAndSnapshot),
        Break::Replies,
        Break::Reads,
        Break::Lost,
    ];
    for rule in rules {
        let caught = (0..400).find_map(|seed| Some((seed, run(seed, Some(rule)).err()?)));
        let (seed, why) = caught.unwrap_or_else(|| panic!("no run fails without {rule:?}"));
        println!("{rule:?}: seed {seed}: {}", why.chars().take(200).collect::<String>());
    }
}

/// The log begins after the position of both the state and the snapshot, so one of them is enough
/// to continue.
#[test]
fn a_state_or_a_snapshot_may_be_lost_but_not_both() {
    for defect in [DiskDefect::State, DiskDefect::Snapshot] {
        for seed in 0..40 {
            if let Err(why) = run(seed, Some(Break::Disk(defect))) {
                panic!("seed {seed} without {defect:?}: {why}");
            }
        }
    }
}

/// Each of these seeds failed with a defect that has been fixed.
const REGRESSION_SEEDS: [u64; 9] = [
    // A restarted leader continued in its old term. There it didn't know what it had committed, and
    // its reads missed that.
    6, 16, 21, //
    // A voter recorded that it had taken part before its first vote was stable. After a crash in
    // between, it believed that it had lost its directory.
    7, 18, 19, //
    // The power failed while a database was being made, and then it couldn't be opened.
    504, 839, 1073,
];

#[test]
fn seeds_that_found_a_defect_still_pass() {
    for seed in REGRESSION_SEEDS {
        if let Err(why) = run(seed, None) {
            panic!("seed {seed}: {why}");
        }
    }
}
