//! A voter is added to a large state, while clients fill the log (PROTOCOL R145, R228).

use super::slow_links::{
    CLIENT_BYTES, FAST, SLOW, all_agree, beside, group_with_tuning, load, simulate_seeds, wait_for,
};
use super::world::{Process, World, address};
use crate::raft::environment::RaftTuning;
use ebb_dataplane_protocol::seeds::seeds_by_form;
use ebb_metaplane_protocol::Command;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const CLIENT_COUNT: u128 = 40;
const STATE_BYTES: u64 = CLIENT_COUNT as u64 * CLIENT_BYTES;
const NEW_VOTER: u64 = 4;

/// Each run writes tens of megabytes, so there are few seeds.
fn simulate<F: Future<Output = ()>>(play: impl Fn(u64) -> F) {
    simulate_seeds(seeds_by_form(1, 5), play);
}

/// Three voters whose snapshots have all files. Returns their leader.
async fn group_with_files(seed: u64, tuning: &RaftTuning) -> (Arc<World>, Arc<Process>) {
    let (world, leader) = group_with_tuning(seed, FAST, tuning).await;
    load(&leader, 0..CLIENT_COUNT, 4).await;
    all_agree(&world).await;
    // Lets the last snapshot and purge end.
    sleep(Duration::from_secs(3)).await;
    assert!(leader.voter.log.first_kept_index() > 0, "a new voter needs a snapshot");
    (world, leader)
}

/// Starts a voter that receives slowly, and adds it to the group.
async fn add_voter(world: &Arc<World>, leader: &Process) {
    world.make(NEW_VOTER, BTreeMap::from([(leader.id.to_string(), address(leader.id))]), true);
    world.net.faults().narrow.insert(NEW_VOTER, SLOW.bytes_per_ms);
    if let Some(node) = world.nodes().get_mut(&NEW_VOTER) {
        node.pace = RaftTuning { log_segment_bytes: 1 << 20, ..RaftTuning::default() };
        (node.config.log_bytes_between_snapshots_min, node.is_short) = (STATE_BYTES, false);
    }
    world.start(NEW_VOTER);
    let add = async {
        while leader.voter.add_voter(NEW_VOTER, address(NEW_VOTER)).await.is_err() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(Duration::from_secs(300), add).await.expect("the new voter catches up");
}

/// Waits until the first piece of a snapshot has arrived.
async fn wait_for_snapshot(leader: &Process) {
    wait_for("a snapshot", 30, || leader.voter.sent_snapshot_count() > 0).await;
}

/// Appends this many times the state's size to the log, as fast as the old voters take it.
async fn fill_log(leader: &Process, times: u64) {
    load(leader, 100..104, times * CLIENT_COUNT as u64 / 4).await;
}

fn log_bytes(leader: &Process) -> u64 {
    leader.voter.log.size_between(0, u64::MAX).bytes
}

#[test]
fn snapshots_cost_no_more_bytes_than_the_log() {
    simulate(async |seed| {
        let (_world, leader) = group_with_files(seed, &RaftTuning::default()).await;
        fill_log(&leader, 6).await;
        let (snapshots, log) =
            (leader.voter.built_snapshot_bytes(), leader.voter.log.bytes_appended_since_open());
        // The log that pays for the newest snapshot is still to come.
        assert!(snapshots < log + STATE_BYTES, "{snapshots} bytes of snapshots, {log} of log");
    });
}

#[test]
fn a_voter_that_is_added_under_load_gets_one_snapshot() {
    for has_rule in [true, false] {
        simulate(async |seed| {
            let mut tuning = RaftTuning::default();
            tuning.catch_up_log_factor *= u64::from(has_rule);
            let (world, leader) = group_with_files(seed, &tuning).await;
            let burst = async {
                wait_for_snapshot(&leader).await;
                fill_log(&leader, 5).await;
            };
            let small_command = async || {
                leader.voter.submit(Command::FlushAbort(Vec::new())).await.expect("committed");
            };
            beside(async { tokio::join!(add_voter(&world, &leader), burst) }, small_command).await;
            all_agree(&world).await;
            let sent = leader.voter.sent_snapshot_count();
            assert_eq!(sent == 1, has_rule, "{sent} snapshots");
            wait_for("the extra log to go", 10, || log_bytes(&leader) < 2 * STATE_BYTES).await;
        });
    }
}

#[test]
fn the_log_for_a_new_voter_is_bounded_and_ends_with_that_voter() {
    simulate(async |seed| {
        let (world, leader) = group_with_files(seed, &RaftTuning::default()).await;
        let fill = async {
            wait_for_snapshot(&leader).await;
            let is_bounded = async || {
                assert!(log_bytes(&leader) < 11 * STATE_BYTES, "{} bytes", log_bytes(&leader));
            };
            beside(fill_log(&leader, 14), is_bounded).await;
        };
        tokio::select! { biased; () = fill => {}, () = add_voter(&world, &leader) => {} }
        assert!(log_bytes(&leader) > 4 * STATE_BYTES, "{} bytes", log_bytes(&leader));
        world.crash(NEW_VOTER);
        wait_for("the extra log to go", 60, || log_bytes(&leader) < 3 * STATE_BYTES).await;
    });
}

#[test]
fn a_snapshot_is_not_sent_again_if_the_reply_to_its_installation_is_lost() {
    simulate(async |seed| {
        let (world, leader) = group_with_files(seed, &RaftTuning::default()).await;
        // The latency gives this test the time to cut the link before the last piece arrives.
        world.net.faults().links.insert(leader.id, SLOW);
        let lose_reply = async {
            let is_sent = || world.tally().contains_key("last pieces of snapshots");
            wait_for("the last piece", 60, is_sent).await;
            world.net.faults().cut.insert((NEW_VOTER, leader.id));
            let has_state = || world.process(NEW_VOTER).is_some_and(|new| new.sequence() > 0);
            wait_for("the installation", 10, has_state).await;
            sleep(Duration::from_secs(1)).await;
            assert!(!world.tally().contains_key("snapshots received"), "the reply is lost");
            world.net.faults().cut.clear();
        };
        tokio::join!(add_voter(&world, &leader), lose_reply);
        all_agree(&world).await;
        assert_eq!(leader.voter.sent_snapshot_count(), 1);
    });
}
