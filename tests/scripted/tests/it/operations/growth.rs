//! A cluster that grows keeps its cache: a miss asks the cores that have the data (R286).

use super::client::Client;
use super::rig::{MIB, MINUTE, Rig, plan, random_bytes, range_bytes, run, run_for, wait_for};
use crate::common::SECOND;
use bytes::Bytes;
use ebb_bucket::Operation::Get;
use ebb_dataplane_protocol::{ChunkIndex, CoreRef, PgId};
use ebb_metaplane_protocol::AdminCall;
use ebb_sim::cluster::{ClusterPlan, Edit};
use ebb_sim::os::{Link, now};
use ebb_sim::s3::ArrivedRequest;
use futures::future::join_all;
use std::time::Duration;
use tokio::time::sleep;

/// Within this time the leader hears of newly cached data, and tells the other nodes.
const REPORT_TIME: Duration = Duration::from_secs(2);

type Files = Vec<(String, Bytes)>;

fn new_files(dir: &str, count: usize, size: usize) -> Files {
    Files::from_iter((0..count).map(|n| (format!("{dir}/f{n}"), random_bytes(size))))
}

fn put_files(rig: &Rig, dir: &str, count: usize, size: usize) -> Files {
    let files = new_files(dir, count, size);
    files.iter().for_each(|(key, data)| rig.put_in_parts(key, data));
    files
}

/// Returns the bytes that the recorded GETs have asked for.
fn bytes_from_s3(rig: &Rig) -> usize {
    let bytes = |get: &ArrivedRequest| match get.headers.contains_key("range") {
        true => range_bytes(get),
        false => rig.s3.get(&get.key).expect("the object").body.len(),
    };
    rig.seen(Get, "").iter().map(bytes).sum()
}

/// Reads the files with a new client, 16 at a time. Returns the percentage that S3 has sent.
async fn percent_from_s3(rig: &Rig, files: &[(String, Bytes)]) -> f64 {
    rig.forget_requests();
    let client = rig.library().await;
    for some in files.chunks(16) {
        join_all(some.iter().map(|(path, data)| client.expect(path, data))).await;
    }
    client.disconnect().await;
    sleep(REPORT_TIME).await;
    let sent = bytes_from_s3(rig);
    100.0 * sent as f64 / files.iter().map(|(_, data)| data.len()).sum::<usize>() as f64
}

async fn check_cached(rig: &Rig, files: &[(String, Bytes)]) {
    let percent = percent_from_s3(rig, files).await;
    println!("{percent:.1} % came from S3 again");
    assert!(percent < 5.0, "{percent:.1} % came from S3 again");
}

async fn primaries(rig: &Rig) -> Vec<CoreRef> {
    rig.status().await.map.pgs.iter().filter_map(|group| group.primary()).collect()
}

/// Fills half of the first node, grows in these steps, pauses, and reads under a new leader.
fn grow(plan: fn() -> ClusterPlan, steps: &'static [u32], pause: Duration) {
    run_for(pause + 10 * MINUTE, async move |rig| {
        let files = put_files(rig, "d", 128, 2 * MIB);
        rig.start(plan()).await;
        assert!(percent_from_s3(rig, &files).await >= 100.0);
        for nodes in steps {
            rig.scale(*nodes).await;
        }
        sleep(pause).await;
        // The first node has all data of all groups, and the others have none.
        let (before, leader) = (rig.status().await.map, rig.cluster().leader(0).await);
        leader.kill();
        leader.start();
        sleep(15 * SECOND).await;
        assert_eq!(rig.status().await.map.pgs, before.pgs, "the new leader has moved groups");
        check_cached(rig, &files).await;
    });
}

fn simple_plan() -> ClusterPlan {
    ClusterPlan { pg_count: 64, ..plan() }
}

fn plan_with_cores_shards_and_zones() -> ClusterPlan {
    ClusterPlan { cores: 2, shards: 2, zones: 2, ..simple_plan() }
}

#[test]
fn growth_in_two_steps_keeps_the_cache() {
    grow(simple_plan, &[2, 4], REPORT_TIME);
}

#[test]
fn growth_in_one_step_keeps_the_cache() {
    grow(plan_with_cores_shards_and_zones, &[4], REPORT_TIME);
}

#[test]
fn a_miss_finds_data_that_lies_on_either_of_two_former_primaries() {
    run(async |rig| {
        let (old, new) = (put_files(rig, "old", 128, MIB / 2), new_files("new", 128, MIB / 2));
        rig.start(ClusterPlan { pg_count: 16, ..plan() }).await;
        percent_from_s3(rig, &old).await;
        rig.scale(2).await;
        let m = rig.mount().await;
        m.mkdir("new").await;
        for (path, data) in &new {
            m.write_synced(path, data).await;
        }
        rig.flush().await;
        rig.scale(4).await;
        sleep(REPORT_TIME).await;
        check_cached(rig, &[old, new].concat()).await;
    });
}

/// Each core's fetches take all its buffers for fetches, and wait for the other core.
#[test]
fn two_cores_that_have_swapped_their_groups_read_from_each_other_at_once() {
    run(async |rig| {
        let files = put_files(rig, "d", 128, MIB);
        rig.start(ClusterPlan { nodes: 2, pg_count: 16, ..plan() }).await;
        percent_from_s3(rig, &files).await;
        let before = primaries(rig).await;
        let other = |core: &CoreRef| *before.iter().find(|c| *c != core).expect("two cores");
        let swapped = Vec::from_iter(before.iter().map(other));
        let moves = (0..).zip(&swapped).map(|(pg, to)| (PgId(pg), vec![*to]));
        join_all(moves.map(|(pg, to)| rig.admin(AdminCall::MovePg { pg, to }))).await;
        wait_for("the swap", MINUTE, async || primaries(rig).await == swapped).await;
        rig.cluster().wait_until_settled().await;
        assert_eq!(primaries(rig).await, swapped);
        rig.forget_requests();
        let clients = join_all((0..8).map(|_| rig.library())).await;
        let readers = files.iter().zip(clients.iter().cycle());
        join_all(readers.map(|((path, data), client)| client.expect(path, data))).await;
        let sent = bytes_from_s3(rig);
        assert!(sent < 6 * MIB, "{} of 128 MiB came from S3 again", sent / MIB);
    });
}

/// Warms one node with `warm`, and adds a second one. Returns a client, and of each list the files
/// that the second node serves.
async fn grow_to_two(rig: &Rig, warm: Files, cold: Files) -> (Client, [Files; 2]) {
    // A prefetch would hide the misses, whose times the tests look at.
    let edit_meta_config =
        Edit::new(|meta: &mut ebb_metaplane::MetaConfig| meta.prefetch_factor = 0);
    rig.start(ClusterPlan { pg_count: 8, edit_meta_config, ..plan() }).await;
    percent_from_s3(rig, &warm).await;
    let first = primaries(rig).await[0];
    rig.scale(2).await;
    let (client, map) = (rig.library().await, rig.status().await.map);
    let mut moved = [Files::new(), Files::new()];
    for (files, moved) in [warm, cold].into_iter().zip(&mut moved) {
        for (path, data) in files {
            let inode = client.stat(&path).await.inode;
            let (_, group) = map.pg_of(inode, ChunkIndex(0)).expect("a group");
            moved.extend((group.primary() != Some(first)).then_some((path, data)));
        }
    }
    (client, moved)
}

/// Reads the files one after the other, and returns the time of each.
async fn read_times(client: &Client, files: &[(String, Bytes)]) -> Vec<Duration> {
    let mut times = Vec::new();
    for (path, data) in files {
        let begun = now();
        client.expect(path, data).await;
        times.push(now() - begun);
    }
    times
}

/// The leader hears both nodes, so it goes on naming the first one.
#[test]
fn a_silent_source_delays_few_misses_and_is_asked_again_when_it_answers() {
    run(async |rig| {
        let warm = put_files(rig, "d", 200, MIB / 4);
        let (client, [warm, _]) = grow_to_two(rig, warm, Files::new()).await;
        let [first, second] = [0, 1].map(|n| rig.cluster().nodes()[n].machine());
        first.set_unreachable(second, true);
        let times = read_times(&client, &warm[..20]).await;
        let delayed = Vec::from_iter(times.into_iter().filter(|time| *time > SECOND));
        assert!(delayed.len() == 1 && delayed[0] < 3 * SECOND, "{delayed:?}");
        first.set_unreachable(second, false);
        sleep(MINUTE).await;
        read_times(&client, &warm[20..21]).await;
        check_cached(rig, &warm[21..]).await;
    });
}

#[test]
fn a_source_with_other_data_gets_each_32nd_miss_until_it_has_one() {
    run(async |rig| {
        // The client would fetch smaller files ahead, which hides the time that they take.
        let (warm, cold) = (put_files(rig, "d", 200, MIB / 4), put_files(rig, "e", 400, MIB / 8));
        let (client, [warm, cold]) = grow_to_two(rig, warm, cold).await;
        // A read that asks the first node takes longer than this.
        let latency = SECOND / 5;
        rig.cluster().nodes()[0]
            .machine()
            .set_link(Link { latency: latency / 2, ..Link::default() });
        let times = read_times(&client, &cold).await;
        let asked = times.iter().filter(|time| **time >= latency).count();
        assert_eq!(asked, 32 + (cold.len() - 1) / 32, "of {} misses", cold.len());
        rig.forget_requests();
        read_times(&client, &warm).await;
        let from_s3 = rig.seen(Get, "d/").len();
        assert!(from_s3 < 32 && warm.len() > 64, "{from_s3} of {} from S3", warm.len());
    });
}

/// The leader places the groups when the node registers, and learns of its cache only later.
#[test]
fn a_node_that_returns_after_a_crash_gets_the_groups_that_it_has_cached() {
    run(async |rig| {
        let files = put_files(rig, "d", 200, MIB / 4);
        rig.start(ClusterPlan { nodes: 3, pg_count: 16, ..plan() }).await;
        percent_from_s3(rig, &files).await;
        let (before, node) = (primaries(rig).await, rig.cluster().nodes()[0].clone());
        let id = rig.status().await.nodes_named(node.name()).into_iter().next().expect("its id");
        // Without the controller, no other node takes its place.
        let controllers = rig.cluster().controller_machine().processes();
        controllers.iter().for_each(|process| process.pause());
        node.kill();
        let has_groups = async || primaries(rig).await.iter().any(|core| core.node == id);
        wait_for("its groups to move", MINUTE, async || !has_groups().await).await;
        node.machine().set_link(Link { latency: SECOND / 5, ..Link::default() });
        node.start();
        wait_for("its first group", MINUTE, has_groups).await;
        node.machine().set_link(Link::default());
        controllers.iter().for_each(|process| process.resume());
        rig.cluster().wait_until_settled().await;
        let now = primaries(rig).await;
        let is_own = |(now, before): (&CoreRef, &CoreRef)| now.node != id || before.node == id;
        assert!(now.iter().zip(&before).all(is_own), "{before:?}, and then {now:?}");
    });
}

mod long {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn growth_in_two_steps_keeps_the_cache_for_an_hour() {
        grow(simple_plan, &[2, 4], HOUR);
    }

    #[test]
    fn growth_in_one_step_keeps_the_cache_for_an_hour() {
        grow(simple_plan, &[4], HOUR);
    }
}
