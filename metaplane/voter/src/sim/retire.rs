//! The cluster version rises, and each voter purges the older entries from its log
//! (docs/change/PROTOCOL-VERSIONS.md, V6).

use super::slow_links::{FAST, all_agree, follower_of, group, load, simulate_seeds, wait_for};
use super::world::{Process, World, address};
use crate::raft::VoterNode;
use crate::raft::identity::VoterIdentity;
use ebb_dataplane_protocol::ProtocolVersion;
use ebb_dataplane_protocol::seeds::seeds_by_form;
use ebb_metaplane_protocol::Command;
use openraft::LogIdOptionExt;
use openraft::storage::RaftLogStorage;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const V1: ProtocolVersion = ProtocolVersion(1);
const V2: ProtocolVersion = ProtocolVersion(2);
const LEARNER: u64 = 4;

fn simulate<F: Future<Output = ()>>(play: impl Fn(u64) -> F) {
    simulate_seeds(seeds_by_form(2, 20), play);
}

/// Three voters in version 1, whose log is too short for a snapshot. Returns their leader.
async fn old_group(seed: u64) -> (Arc<World>, Arc<Process>) {
    let (world, leader) = group(seed, FAST).await;
    leader.voter.raise_cluster_version(V1).await.expect("recorded");
    load(&leader, 0..1, 1).await;
    all_agree(&world).await;
    (world, leader)
}

/// Raises the version, and returns the log index after the raise.
async fn raise(leader: &Process) -> u64 {
    leader.voter.raise_cluster_version(V2).await.expect("raised");
    leader.voter.log.last_log_id().next_index()
}

/// Reads a voter's `voter.json`.
fn identity(world: &World, id: u64) -> VoterIdentity {
    let files = world.nodes()[&id].device.files();
    serde_json::from_slice(&files[Path::new("/meta/voter.json")]).expect("valid")
}

async fn start(world: &Arc<World>, id: u64, oldest: ProtocolVersion) -> Arc<Process> {
    world.nodes().get_mut(&id).expect("made").config.oldest_log_version = oldest;
    world.start(id);
    wait_for("a start", 10, || world.process(id).is_some()).await;
    world.process(id).expect("it runs")
}

/// Adds a learner with an empty directory.
async fn add_learner(
    world: &Arc<World>,
    leader: &Process,
    oldest: ProtocolVersion,
) -> Arc<Process> {
    world.make(LEARNER, BTreeMap::from([(leader.id.to_string(), address(leader.id))]), true);
    if let Some(node) = world.nodes().get_mut(&LEARNER) {
        (node.config.log_bytes_between_snapshots_min, node.is_short) = (2 << 20, false);
    }
    let learner = start(world, LEARNER, oldest).await;
    let node = VoterNode { addr: address(LEARNER), store: learner.voter.identity.store.clone() };
    leader.voter.raft.add_learner(LEARNER, node, false).await.expect("added");
    learner
}

async fn first_unpurged_index(process: &Process) -> u64 {
    let state = process.voter.log.clone().get_log_state().await.expect("readable");
    state.last_purged_log_id.next_index()
}

/// Waits until a voter has recorded version 2, and checks that it has no entry before `end`.
async fn expect_purge(world: &World, id: u64, end: u64) {
    wait_for("the record of the purge", 10, || identity(world, id).log_version == V2).await;
    let process = world.process(id).expect("it runs");
    assert!(first_unpurged_index(&process).await >= end, "voter {id} has older entries");
}

#[test]
fn each_voter_and_learner_purges_after_a_raise_and_never_before() {
    simulate(async |seed| {
        let (world, leader) = old_group(seed).await;
        add_learner(&world, &leader, V1).await;
        sleep(Duration::from_secs(10)).await;
        for process in world.processes() {
            assert_eq!(first_unpurged_index(&process).await, 0);
            assert_eq!(process.voter.built_snapshot_bytes(), 0);
            assert_eq!(identity(&world, process.id).log_version, V1);
        }
        let end = raise(&leader).await;
        load(&leader, 1..2, 1).await;
        for id in 1..=LEARNER {
            expect_purge(&world, id, end).await;
        }
        assert_eq!(first_unpurged_index(&leader).await, end, "later entries stay for followers");
        assert_eq!(leader.voter.sent_snapshot_count(), 0);
        all_agree(&world).await;
    });
}

#[test]
fn a_raise_that_is_not_committed_purges_nothing() {
    simulate(async |seed| {
        let (world, leader) = old_group(seed).await;
        (1..=3).filter(|id| *id != leader.id).for_each(|id| world.crash(id));
        let raised = timeout(Duration::from_secs(10), leader.voter.raise_cluster_version(V2)).await;
        assert!(!matches!(raised, Ok(Ok(()))), "a raise without a majority");
        sleep(Duration::from_secs(10)).await;
        let own = identity(&world, leader.id);
        assert_eq!((own.cluster_version, own.log_version), (V2, V1));
        assert_eq!(first_unpurged_index(&leader).await, 0);
    });
}

#[test]
fn a_voter_that_was_down_during_the_raise_delays_no_purge_and_gets_a_snapshot() {
    simulate(async |seed| {
        let (world, leader) = old_group(seed).await;
        let absent = follower_of(&leader);
        world.crash(absent);
        let end = raise(&leader).await;
        expect_purge(&world, leader.id, end).await;
        assert_eq!(identity(&world, absent).log_version, V1);
        start(&world, absent, V1).await;
        expect_purge(&world, absent, end).await;
        assert_eq!(leader.voter.sent_snapshot_count(), 1);
        all_agree(&world).await;
    });
}

#[test]
fn a_leader_that_steps_down_while_its_purge_waits_still_purges() {
    simulate(async |seed| {
        let (world, leader) = old_group(seed).await;
        // The purge waits for the leader's calls to this voter.
        world.crash(follower_of(&leader));
        let end = raise(&leader).await;
        let purge_begins = async {
            while leader.voter.log.first_kept_index() < end {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(Duration::from_secs(10), purge_begins).await.expect("a purge");
        leader.voter.transfer_leadership().await;
        expect_purge(&world, leader.id, end).await;
    });
}

/// Cuts a follower's power in its disk operation with this number, counted from the raise. Returns
/// whether its `voter.json` has the new log version after that.
async fn cut_power_during_purge(seed: u64, operation: u64) -> bool {
    let (world, leader) = old_group(seed).await;
    let id = follower_of(&leader);
    world.process(id).expect("it runs").power.cut_after(operation);
    let end = raise(&leader).await;
    let is_over = || world.process(id).is_none() || identity(&world, id).log_version == V2;
    wait_for("the cut or the purge", 10, is_over).await;
    world.crash(id);
    let is_recorded = identity(&world, id).log_version == V2;
    // Without its leader, the voter has only what its own files have.
    world.net.faults().cut.extend((1..=3).map(|from| (from, id)));
    let process = start(&world, id, if is_recorded { V2 } else { V1 }).await;
    if is_recorded {
        assert!(first_unpurged_index(&process).await >= end, "operation {operation}");
        assert_eq!(process.voter.cluster_version(), V2, "operation {operation}");
    }
    world.net.faults().cut.clear();
    expect_purge(&world, id, end).await;
    all_agree(&world).await;
    is_recorded
}

#[test]
fn after_a_power_cut_at_any_step_the_record_is_true_or_the_purge_is_repeated() {
    for seed in seeds_by_form(1, 5) {
        let is_recorded = std::cell::Cell::new(false);
        for operation in (1..).take_while(|_| !is_recorded.get()) {
            simulate_seeds(seed..seed + 1, async |seed| {
                is_recorded.set(cut_power_during_purge(seed, operation).await);
            });
        }
    }
}

#[test]
fn a_new_voter_of_a_later_release_stops_before_it_applies_an_old_entry() {
    simulate(async |seed| {
        let (world, leader) = old_group(seed).await;
        let learner = add_learner(&world, &leader, V2).await;
        let stop = timeout(Duration::from_secs(10), learner.voter.wait_for_fatal_error());
        let said = stop.await.expect("it stops");
        assert!(said.contains("Run release 0.2.0 first"), "{said}");
        world.crash(LEARNER);
        // The release that it names goes on with these files.
        start(&world, LEARNER, V1).await;
        all_agree(&world).await;
    });
}

#[test]
fn a_new_voter_of_a_later_release_joins_after_the_purge() {
    simulate(async |seed| {
        let (world, leader) = old_group(seed).await;
        let end = raise(&leader).await;
        expect_purge(&world, leader.id, end).await;
        let learner = add_learner(&world, &leader, V2).await;
        leader.voter.submit(Command::FlushAbort(Vec::new())).await.expect("committed");
        all_agree(&world).await;
        expect_purge(&world, LEARNER, end).await;
        assert_eq!(learner.voter.built_snapshot_bytes(), 0, "the leader's snapshot is enough");
    });
}
