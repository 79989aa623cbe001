//! Data nodes get SIGTERM. They return with their caches, or never (R285).

use super::client::Client;
use super::rig::{MIB, MINUTE, Rig, plan, random_bytes, run, wait_for};
use crate::common::SECOND;
use bytes::Bytes;
use ebb_bucket::Operation::Get;
use ebb_dataplane_protocol::{NodeId, NodeState};
use ebb_metaplane_protocol::{AdminCall, AdminReply, ClusterStatus};
use ebb_sim::cluster::{ClusterPlan, Server, SimCluster};
use ebb_sim::os::now;
use std::time::Duration;
use tokio::time::sleep;

type Files = Vec<(String, Bytes)>;

const FILE_COUNT: usize = 96;
const FILE_BYTES: usize = MIB / 4;

/// Returns a plan in which no machine is added while a node restarts.
fn fixed_machines(nodes: u32, replicas: u8) -> ClusterPlan {
    ClusterPlan { nodes, replicas, pg_count: 24, starts_substitutes: false, ..plan() }
}

async fn check_files(m: Client, files: &Files) {
    for (path, data) in files {
        m.expect(path, data).await;
    }
    m.disconnect().await;
}

/// Starts a cluster whose nodes have all files: they have fetched one half, and flushed the other.
async fn start_warm(rig: &Rig, plan: ClusterPlan) -> Files {
    let file = |n| (format!("f{n}"), random_bytes(FILE_BYTES));
    let files = Files::from_iter((0..FILE_COUNT).map(file));
    let (fetched, written) = files.split_at(FILE_COUNT / 2);
    fetched.iter().for_each(|(path, data)| rig.put(path, data.clone()));
    rig.start(plan).await;
    let m = rig.mount().await;
    for (path, data) in written {
        m.write_synced(path, data).await;
    }
    rig.flush().await;
    check_files(m, &files).await;
    rig.forget_requests();
    files
}

/// Reads all files. Returns the percentage that S3 has sent again, with each GET as a whole file.
async fn percent_fetched_again(rig: &Rig, files: &Files) -> usize {
    check_files(rig.mount().await, files).await;
    100 * rig.seen(Get, "").len() / FILE_COUNT
}

fn node_ids(status: &ClusterStatus) -> Vec<NodeId> {
    status.map.nodes.iter().map(|node| node.id).collect()
}

/// Sends SIGTERM to the first node, and waits until its lease has ended.
async fn stop_first_node(cluster: &SimCluster) -> (Server, NodeId) {
    let node = cluster.nodes().remove(0);
    let id = cluster.status().await.nodes_named(node.name())[0];
    node.stop().await;
    wait_for("the lease to end", MINUTE, async || cluster.status().await.is_node_stopped(id)).await;
    (node, id)
}

/// Restarts each node in turn. The next one stops as soon as the last one has registered again.
/// The controller stands still until then, so that node hasn't got its groups back.
fn check_rolling_restart(nodes: u32, replicas: u8, time_away: Duration) {
    run(async move |rig| {
        let files = start_warm(rig, fixed_machines(nodes, replicas)).await;
        let before = rig.status().await;
        let controller = rig.cluster().controller_machine().processes()[0];
        for node in rig.cluster().nodes() {
            let id = before.nodes_named(node.name())[0];
            tokio::join!(node.stop(), async { controller.resume() });
            let status = rig.status().await;
            assert_eq!(status.map.pgs_of_node(id).count(), 0, "it has handed its groups over");
            sleep(time_away).await;
            controller.pause();
            node.start();
            let is_back = async || !rig.status().await.map.may_node_return(id);
            wait_for("the node to register", MINUTE, is_back).await;
        }
        controller.resume();
        rig.cluster().wait_until_settled().await;
        let percent = percent_fetched_again(rig, &files).await;
        println!("{percent} % came from S3 again");
        assert!(percent < 5, "{percent} % came from S3 again");
        assert_eq!(node_ids(&rig.status().await), node_ids(&before));
    });
}

#[test]
fn a_rolling_restart_keeps_the_cache_with_one_copy() {
    check_rolling_restart(3, 1, SECOND);
}

#[test]
fn a_rolling_restart_keeps_the_cache_with_two_copies() {
    check_rolling_restart(3, 2, SECOND);
}

#[test]
fn rolling_reboots_that_outlast_the_lease_keep_the_cache() {
    check_rolling_restart(3, 2, MINUTE);
}

#[test]
fn the_only_node_keeps_its_cache_over_a_restart() {
    check_rolling_restart(1, 1, 10 * SECOND);
}

#[test]
fn a_node_that_returns_serves_nothing_that_was_overwritten_meanwhile() {
    run(async |rig| {
        let mut files = start_warm(rig, fixed_machines(2, 1)).await;
        let (node, _) = stop_first_node(rig.cluster()).await;
        let m = rig.mount().await;
        for (n, (path, data)) in files.iter_mut().enumerate() {
            let (file, block) = (m.open_to_write(path).await, random_bytes(4_096));
            m.write_at(file, 0, &block).await;
            m.close(file).await;
            *data = [&block[..], &data[block.len()..]].concat().into();
            // The second half stays dirty.
            if n == FILE_COUNT / 2 {
                m.sync().await;
                rig.flush().await;
            }
        }
        m.disconnect().await;
        node.start();
        rig.cluster().wait_until_settled().await;
        check_files(rig.mount().await, &files).await;
        rig.flush().await;
        check_files(rig.mount().await, &files).await;
    });
}

/// A spot machine is taken away, with data that S3 lacks.
#[test]
fn a_node_that_never_returns_loses_nothing_and_is_removed_after_15_minutes() {
    ebb_sim::test(|| async {
        let cluster = Box::pin(SimCluster::start(fixed_machines(2, 1))).await;
        let m = Client::connect_like_a_mount(&cluster).await;
        let files = Files::from_iter((0..24).map(|n| (format!("f{n}"), random_bytes(FILE_BYTES))));
        for (path, data) in &files {
            m.write_synced(path, data).await;
        }
        let (_, id) = stop_first_node(&cluster).await;
        assert!(cluster.status().await.dirty_inodes > 0, "the script has missed its case");
        check_files(m, &files).await;
        sleep(14 * MINUTE).await;
        let status = cluster.status().await;
        assert!(status.is_node_stopped(id), "it may still return");
        assert_eq!(status.warnings, [""; 0]);
        sleep(MINUTE + 10 * SECOND).await;
        assert!(cluster.status().await.map.node(id).is_none());
        cluster.wait_until_settled().await;
        check_files(Client::connect_like_a_mount(&cluster).await, &files).await;
    });
}

#[test]
fn neither_a_shutdown_nor_scaling_to_zero_waits_for_a_stopped_node() {
    run(async |rig| {
        let files = start_warm(rig, fixed_machines(2, 1)).await;
        stop_first_node(rig.cluster()).await;
        let (begun, data) = (now(), random_bytes(FILE_BYTES));
        rig.mount().await.write_synced("last", &data).await;
        wait_for("the shutdown", MINUTE, async || {
            let reply = rig.admin(AdminCall::Shutdown { abandon: false }).await;
            matches!(reply, AdminReply::Flushed(report) if report.dirty_inode_count == 0)
        })
        .await;
        assert!(rig.has("last", &data));
        rig.admin(AdminCall::Resume).await;
        rig.scale(0).await;
        assert!(now() - begun < MINUTE, "it took {:?}", now() - begun);
        check_files(rig.mount().await, &files).await;
    });
}

#[test]
fn a_drained_node_is_removed_at_once() {
    run(async |rig| {
        rig.start(fixed_machines(2, 1)).await;
        let node = node_ids(&rig.status().await)[0];
        rig.admin(AdminCall::SetNodeState { node, state: NodeState::Leaving }).await;
        let is_removed = async || rig.status().await.map.node(node).is_none();
        wait_for("its removal", 10 * SECOND, is_removed).await;
    });
}
