//! Tests replies to reads without a majority (PROTOCOL R62) where an error is most likely: clients
//! reach the leader, no other voter does, and the others elect a new one.

use super::runtime::Seeded;
use super::world::{Life, World};
use crate::raft::propose::ProposeError;
use ebb_metaplane_protocol::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How many real ms a clock takes to count 100 ms: the leader's clock, and the others'.
type Clocks = (u64, u64);

/// The settings of a test with an isolated leader.
#[derive(Clone, Copy)]
struct Scene {
    clocks: Clocks,
    /// Some voters have had no contact to the leader for long. The rest has just restarted, and
    /// doesn't know which leader it confirmed last.
    restarted: bool,
    /// The restarted voters vote at once, against the rule.
    hasty: bool,
}

/// The result: reads that the old leader replied to, and changes that the others made meanwhile.
#[derive(Debug, Default)]
struct Outcome {
    reads: u64,
    changes: u64,
}

/// Makes a change at the voter of `lives` that leads.
async fn change(lives: &[Arc<Life>], client: u128) -> Result<(), ProposeError> {
    let leader = lives.iter().find(|l| l.leads().is_some());
    let leader = leader.ok_or(ProposeError::NotLeader(None))?;
    let open = Command::OpenSession { client, label: "sim".into(), holder: None };
    leader.voter.submit(open).await.map(drop)
}

/// Runs one test. Returns an error if a read missed changes that were known before it began.
async fn play(seed: u64, scene: Scene) -> Result<Outcome, String> {
    let world = World::new(seed, None);
    // Disables all other faults.
    world.calm.store(true, Ordering::SeqCst);
    for (id, node) in world.nodes().iter_mut() {
        let (leader, others) = scene.clocks;
        node.pace = world.pace(if *id == 1 { leader } else { others });
        node.pace.quiet_ms *= u64::from(!scene.hasty);
        node.config.lease_reads = true;
    }
    let ids: Vec<u64> = world.nodes().keys().copied().collect();
    ids.iter().for_each(|id| world.start(*id));
    // The founding voter is the first leader.
    let leads = async {
        loop {
            tokio::time::sleep(Duration::from_millis(50)).await;
            if let Some(life) = world.life(1).filter(|l| l.leads().is_some())
                && change(&[Arc::clone(&life)], 0).await.is_ok()
            {
                return life;
            }
        }
    };
    let Ok(old) = timeout(Duration::from_secs(5), leads).await else {
        return Ok(Outcome::default());
    };
    // A random moment between two heartbeats.
    tokio::time::sleep(Duration::from_millis(world.dice.below(500))).await;
    let cut = |ids: &[u64]| {
        let both = ids.iter().flat_map(|id| [(1, *id), (*id, 1)]);
        world.net.weather().cut.extend(both);
    };
    // As many voters as the leader can do without.
    let (some, rest) = ids[1..].split_at(ids.len() / 2);
    cut(some);
    if scene.restarted {
        // They no longer keep to the old leader, and lack one vote.
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    cut(rest);
    for id in rest.iter().filter(|_| scene.restarted) {
        world.crash(*id);
        world.start(*id);
    }
    let mut seen = Outcome::default();
    let end = Instant::now() + Duration::from_secs(3);
    while Instant::now() < end {
        tokio::time::sleep(Duration::from_millis(3)).await;
        let mut others = world.lives();
        others.retain(|l| l.id != 1);
        let moment = Duration::from_millis(20);
        if let Ok(Ok(())) = timeout(moment, change(&others, u128::from(seen.changes) + 1)).await {
            seen.changes += 1;
        }
        let known = others.iter().map(|l| l.sequence()).max().unwrap_or(0);
        let read = old.voter.read(|_, r| r.sequence().unwrap_or(0));
        if let Ok(Ok(read)) = timeout(Duration::from_millis(5), read).await {
            seen.reads += 1;
            if read < known {
                return Err(format!("a read saw {read} commands when {known} were known"));
            }
        }
    }
    Ok(seen)
}

fn run(seed: u64, scene: Scene) -> Result<Outcome, String> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().expect("a runtime");
    runtime.block_on(Seeded::scope(seed, play(seed, scene)))
}

/// The seeds whose groups have several voters.
fn groups() -> impl Iterator<Item = u64> {
    (0..12).filter(|seed| World::new(*seed, None).nodes().len() > 1)
}

#[test]
fn a_leader_with_a_read_lease_reads_nothing_old() {
    for clocks in [(100, 100), (140, 70), (70, 140)] {
        for restarted in [false, true] {
            let (mut reads, mut changes) = (0, 0);
            for seed in groups() {
                let seen = run(seed, Scene { clocks, restarted, hasty: false });
                let seen = seen.unwrap_or_else(|why| panic!("seed {seed}, {clocks:?}: {why}"));
                (reads, changes) = (reads + seen.reads, changes + seen.changes);
            }
            println!("{clocks:?}, restarted: {restarted}: {reads} reads, {changes} changes");
            assert!(reads > 100 && changes > 100, "too few reads or changes: {reads}, {changes}");
        }
    }
}

#[test]
fn it_needs_clocks_that_differ_twofold_at_most_and_voters_that_wait_after_a_start() {
    let scenes = [
        Scene { clocks: (280, 35), restarted: false, hasty: false },
        Scene { clocks: (140, 70), restarted: true, hasty: true },
    ];
    for scene in scenes {
        let caught = groups().find_map(|seed| Some((seed, run(seed, scene).err()?)));
        println!("{:?}", caught.expect("a read returns old data"));
    }
}
