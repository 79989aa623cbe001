//! Voters behind slow links, while clients fill the log with files (PROTOCOL R144, R145). The
//! timeouts are those of a server.

use super::net::Link;
use super::runtime::Seeded;
use super::world::{Process, World, address};
use crate::raft::environment::RaftTuning;
use crate::raft::propose::ProposeError;
use ebb_dataplane_protocol::seeds::seeds_by_form;
use ebb_dataplane_protocol::{ClusterId, Incarnation, InlineData, InodeId, Sequence, SessionId};
use ebb_metaplane_protocol::admin::{VoterRole, VoterStatus};
use ebb_metaplane_protocol::op::{
    AtomicFilePublishRequest, FileReplaceCondition, NewFileContentSource,
};
use ebb_metaplane_protocol::{Command, CommandReply, Op};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// 20 Mbit/s, and 30 ms in each direction.
pub(super) const SLOW: Link = Link { bytes_per_ms: 2_500, latency_ms: 30 };
pub(super) const FAST: Link = Link { bytes_per_ms: 125_000, latency_ms: 0 };
const FILE_BYTES: usize = 12_500;
/// Each client of [`load`] has so many files, and a session for each.
const FILES_PER_CLIENT: usize = 8;
pub(super) const CLIENT_BYTES: u64 = (FILES_PER_CLIENT * FILE_BYTES) as u64;
/// The least bytes of log between two snapshots.
const INTERVAL: u64 = 2 << 20;

fn simulate<F: Future<Output = ()>>(play: impl Fn(u64) -> F) {
    simulate_seeds(seeds_by_form(2, 20), play);
}

pub(super) fn simulate_seeds<F: Future<Output = ()>>(
    seeds: std::ops::Range<u64>,
    play: impl Fn(u64) -> F,
) {
    for seed in seeds {
        println!("seed {seed}");
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().expect("a runtime");
        runtime.block_on(Seeded::scope(seed, play(seed)));
    }
}

pub(super) async fn wait_for(what: &str, seconds: u64, mut is_true: impl FnMut() -> bool) {
    let wait = async {
        while !is_true() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(seconds), wait).await.expect(what);
}

/// Three voters, each with this link. Returns their leader.
async fn group(seed: u64, link: Link) -> (Arc<World>, Arc<Process>) {
    group_with_tuning(seed, link, &RaftTuning::default()).await
}

pub(super) async fn group_with_tuning(
    seed: u64,
    link: Link,
    tuning: &RaftTuning,
) -> (Arc<World>, Arc<Process>) {
    let world = World::new(seed, None);
    world.faults_ended.store(true, Ordering::SeqCst);
    world.nodes().clear();
    let members = BTreeMap::from_iter((1..=3).map(|id| (id.to_string(), address(id))));
    for id in 1..=3 {
        world.make(id, members.clone(), false);
        world.net.faults().links.insert(id, link);
    }
    for node in world.nodes().values_mut() {
        node.pace = RaftTuning { log_segment_bytes: 1 << 20, ..tuning.clone() };
        (node.config.log_bytes_between_snapshots_min, node.is_short) = (INTERVAL, false);
    }
    (1..=3).for_each(|id| world.start(id));
    wait_for("a leader", 10, || world.leader().is_some()).await;
    let leader = world.leader().expect("a leader");
    world.check_voters(false);
    let (cluster, incarnation, access) = (ClusterId(7), Incarnation(1), Default::default());
    let format = Command::Format {
        cluster,
        pg_count: 1,
        incarnation,
        lists_root_from_s3: false,
        access,
        root_xattrs: Vec::new(),
    };
    leader.voter.submit(format).await.expect("formatted");
    (world, leader)
}

fn follower_of(leader: &Process) -> u64 {
    leader.id % 3 + 1
}

async fn open_session(leader: &Process, client: u128) -> SessionId {
    let open =
        Command::OpenSession { client, label: "sim".into(), holder: None, sessions_max: u64::MAX };
    match leader.voter.submit(open).await {
        Ok(CommandReply::Session(Ok(session))) => session,
        other => panic!("no session: {other:?}"),
    }
}

/// A session's put of its one file.
fn put(session: SessionId, sequence: u64) -> Command {
    let op = Op::Publish(AtomicFilePublishRequest {
        replace_condition: FileReplaceCondition::Any,
        parent_dir: InodeId::ROOT,
        name: session.0.to_string().into_bytes(),
        mode: 0o644,
        uid: 0,
        gid: 0,
        content_source: NewFileContentSource::InlineData(InlineData(vec![
            sequence as u8;
            FILE_BYTES
        ])),
    });
    let sequence = Sequence(sequence);
    Command::Client {
        session,
        sequence,
        lowest_unanswered_sequence: sequence,
        op,
        absent_names: Default::default(),
    }
}

/// Each client replaces its files so many times. Returns the bytes of all files.
pub(super) async fn load(leader: &Process, clients: std::ops::Range<u128>, rounds: u64) -> u64 {
    let client = async |client| {
        let session = open_session(leader, client).await;
        for sequence in 1..=rounds {
            let reply = leader.voter.submit(put(session, sequence)).await;
            assert!(matches!(reply, Ok(CommandReply::Op(Ok(_)))), "{reply:?}");
        }
        rounds * FILE_BYTES as u64
    };
    let clients = clients.flat_map(|id| (0..FILES_PER_CLIENT as u128).map(move |n| n << 64 | id));
    let all = timeout(Duration::from_secs(120), join_all(clients.map(client))).await;
    all.expect("the files are committed").into_iter().sum()
}

/// Runs `check` again and again until `work` is done.
pub(super) async fn beside<T>(work: impl Future<Output = T>, mut check: impl AsyncFnMut()) -> T {
    let checks = async {
        loop {
            check().await;
            sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! { biased; done = work => done, never = checks => never }
}

pub(super) async fn all_agree(world: &Arc<World>) {
    wait_for("all voters to catch up", 60, || world.agree()).await;
    world.check_voters(true);
    assert_eq!(world.failure(), None);
}

#[test]
fn files_on_a_slow_link_are_sent_once_and_hold_up_no_small_command() {
    simulate(async |seed| {
        let (world, leader) = group(seed, SLOW).await;
        let term = leader.leads();
        let probe = async || {
            let begun = Instant::now();
            leader.voter.read(|_| ()).await.expect("a majority confirms the leader");
            assert!(begun.elapsed() < Duration::from_millis(600), "a read: {:?}", begun.elapsed());
            leader.voter.submit(Command::FlushAbort(Vec::new())).await.expect("committed");
            assert!(begun.elapsed() < Duration::from_secs(5), "a command: {:?}", begun.elapsed());
        };
        // The files of all clients take the link eight seconds.
        let bytes = beside(load(&leader, 0..100, 1), probe).await;
        all_agree(&world).await;
        assert_eq!(leader.leads(), term);
        let sent = world.net.sent_by(leader.id);
        assert!(sent < 2 * bytes + bytes / 4, "{sent} bytes for {bytes} and two followers");
    });
}

#[test]
fn a_leader_is_elected_over_slow_links_and_its_snapshot_arrives() {
    simulate(async |seed| {
        let (world, first) = group(seed, FAST).await;
        let away = follower_of(&first);
        world.crash(away);
        load(&first, 0..30, 5).await;
        assert!(first.voter.log.first_kept_index() > 0, "the follower needs a snapshot");
        world.net.faults().links.values_mut().for_each(|link| *link = SLOW);
        world.crash(first.id);
        world.start(away);
        wait_for("another leader", 15, || world.leader().is_some()).await;
        let leader = world.leader().expect("a leader");
        let term = leader.leads();
        wait_for("the first piece", 30, || world.tally().contains_key("snapshots begun")).await;
        let before = world.net.sent_by(leader.id);
        let sent = || world.net.sent_by(leader.id) - before;
        wait_for("a third of the snapshot", 30, || sent() > 10 * CLIENT_BYTES).await;
        // A piece is lost, and with it the connection.
        world.net.faults().cut.insert((leader.id, away));
        sleep(Duration::from_millis(300)).await;
        world.net.faults().cut.clear();
        let has_all = || world.process(away).is_some_and(|l| l.sequence() > 150);
        wait_for("the snapshot", 60, has_all).await;
        assert_eq!(leader.leads(), term);
        assert_eq!(world.tally().get("snapshots begun"), Some(&1), "it continues where it was");
        world.start(first.id);
        all_agree(&world).await;
    });
}

#[test]
fn a_follower_that_is_slow_or_away_does_not_make_the_log_grow() {
    for is_away in [false, true] {
        simulate(async |seed| {
            let (world, leader) = group(seed, FAST).await;
            let behind = follower_of(&leader);
            match is_away {
                true => world.crash(behind),
                false => drop(world.net.faults().narrow.insert(behind, SLOW.bytes_per_ms)),
            }
            let mut appended_at_checks = Vec::new();
            let log_is_bounded = async || {
                let bytes = leader.voter.log.size_between(0, u64::MAX).bytes;
                if !is_away {
                    return assert!(bytes < 4 * INTERVAL, "the log has {bytes} bytes");
                }
                // openraft purges nothing while it waits 200 ms to call an unreachable follower
                // again (R145). So what was appended since the fifth last check comes on top.
                let appended = leader.voter.log.bytes_appended_since_open();
                let recent = appended - appended_at_checks.iter().nth_back(4).unwrap_or(&0);
                appended_at_checks.push(appended);
                assert!(bytes < 3 * INTERVAL + recent, "{bytes} bytes of log, {recent} are recent");
            };
            beside(load(&leader, 0..4, 75), log_is_bounded).await;
            world.start(behind);
            all_agree(&world).await;
        });
    }
}

#[test]
fn large_commands_that_wait_are_bounded_in_bytes() {
    simulate(async |seed| {
        let (_world, leader) = group(seed, SLOW).await;
        let submit = |number| {
            timeout(Duration::from_millis(10), leader.voter.submit(put(SessionId(number), 1)))
        };
        let replies = join_all((0..3_200).map(submit)).await;
        let refused = replies.iter().filter(|r| matches!(r, Ok(Err(ProposeError::Busy)))).count();
        assert_eq!(3_200 - refused, (32usize << 20).div_ceil(FILE_BYTES));
        // The callers are gone, and their bytes no longer count against the limit.
        load(&leader, 0..30, 1).await;
    });
}

#[test]
fn a_group_can_lose_an_old_voter_as_soon_as_it_shows_the_new_one() {
    simulate(async |seed| {
        let (world, leader) = group(seed, SLOW).await;
        let old = follower_of(&leader);
        let removed = old % 3 + 1;
        leader.voter.remove_voter(removed).await.expect("removed");
        world.crash(removed);
        world.make(4, BTreeMap::from([(leader.id.to_string(), address(leader.id))]), true);
        world.start(4);
        let add = async {
            while leader.voter.add_voter(4, address(4)).await.is_err() {
                sleep(Duration::from_millis(50)).await;
            }
        };
        let lose = async {
            let votes = |v: &VoterStatus| v.id == 4 && v.role == VoterRole::Follower;
            wait_for("the new voter", 30, || leader.voter.voters().iter().any(votes)).await;
            world.crash(old);
        };
        let all = async {
            tokio::join!(add, lose);
            open_session(&leader, 1).await
        };
        timeout(Duration::from_secs(60), all).await.expect("the other two are a majority");
    });
}

/// A group of two voters whose leader has stopped adding the voter 4 in the joint membership.
/// Returns the leader and the other old voter.
async fn interrupted_addition(seed: u64) -> (Arc<World>, Arc<Process>, u64) {
    let (world, leader) = group(seed, SLOW).await;
    let old = follower_of(&leader);
    let removed = old % 3 + 1;
    leader.voter.remove_voter(removed).await.expect("removed");
    world.crash(removed);
    world.make(4, BTreeMap::from([(leader.id.to_string(), address(leader.id))]), true);
    world.start(4);
    let add = async {
        loop {
            let _ = leader.voter.add_voter(4, address(4)).await;
            sleep(Duration::from_millis(50)).await;
        }
    };
    let is_joint = wait_for("the joint membership", 30, || leader.voter.has_joint_membership());
    tokio::select! { () = add => {}, () = is_joint => {} }
    open_session(&leader, 1).await;
    assert!(leader.voter.has_joint_membership());
    (world, leader, old)
}

#[test]
fn an_interrupted_addition_lets_no_removal_stop_the_group() {
    simulate(async |seed| {
        let (world, leader, old) = interrupted_addition(seed).await;
        world.crash(4);
        leader.voter.remove_voter(old).await.expect_err("only one of two voters would be left");
        let serves = timeout(Duration::from_secs(60), open_session(&leader, 2));
        serves.await.expect("the old voters are a majority");
    });
}

#[test]
fn a_new_voter_that_leads_completes_its_own_addition() {
    simulate(async |seed| {
        let (world, leader, old) = interrupted_addition(seed).await;
        let new = world.process(4).expect("it runs");
        leader.voter.transfer_leadership_to(4).await;
        wait_for("the new leader", 30, || new.leads().is_some()).await;
        while new.voter.add_voter(4, address(4)).await.is_err() {
            sleep(Duration::from_millis(50)).await;
        }
        world.crash(old);
        let serves = timeout(Duration::from_secs(60), open_session(&new, 2));
        serves.await.expect("the other two are a majority");
    });
}
