//! A simulated cluster survives what it promises to survive, and the simulator's faults are real.

use ebb_bucket::{Bucket, Metadata, Operation};
use ebb_client::{ClientConfig, Cluster, FileOwner, FileSystem, InodeId};
use ebb_metaplane_protocol::xattr::{DURABILITY_XATTR, SetXattrCondition};
use ebb_metaplane_protocol::{AdminCall, AdminReply};
use ebb_sim::cluster::{ClusterPlan, SimCluster};
use ebb_sim::s3::{FaultScope, S3Faults};
use ebb_sim::scale::Scale;
use std::time::Duration;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
/// A file of this size has no inline data, so it goes to a data node.
const LARGE_BYTES: usize = 200 << 10;

/// Connects a client in the test's own process.
pub(crate) async fn connect(cluster: &SimCluster) -> FileSystem {
    let config = ClientConfig { registers_for_shutdown_cleanup: false, ..Default::default() };
    let session = Cluster::connect(cluster.meta_addresses(), cluster.key(), "test", config).await;
    FileSystem::new(&session.expect("a session"))
}

async fn write(fs: &FileSystem, path: &str, byte: u8) {
    let data = vec![byte; LARGE_BYTES];
    fs.write_file(path.as_bytes(), &data, 0o644, FileOwner::default()).await.expect("written");
}

/// Reads a file with a new client, which has no cache.
async fn expect_file(cluster: &SimCluster, path: &str, byte: u8) {
    let data = connect(cluster).await.read_file(path.as_bytes()).await.expect("the file");
    assert!(data == vec![byte; LARGE_BYTES], "{path} has other bytes");
}

/// Returns a plan in which no file is flushed by itself.
fn plan_without_flushes() -> ClusterPlan {
    let mut plan = ClusterPlan::default();
    plan.timings.flush_after_ms = 3_600_000;
    plan.timings.flush_after_max_ms = 3_600_000;
    plan
}

#[test]
fn a_synced_file_survives_a_blackout() {
    ebb_sim::test(|| async {
        let plan = ClusterPlan { servers: 3, shards: 2, ..plan_without_flushes() };
        let cluster = SimCluster::start(plan).await;
        write(&connect(&cluster).await, "/a", 1).await;
        cluster.servers_and_nodes().iter().for_each(|server| server.lose_power());
        cluster.heal().await;
        assert!(cluster.s3().get("a").is_none());
        expect_file(&cluster, "/a", 1).await;
    });
}

#[test]
fn a_cluster_goes_down_to_zero_nodes_and_wakes_for_a_read() {
    ebb_sim::test(|| async {
        let cluster = SimCluster::start(ClusterPlan { nodes: 2, ..plan_without_flushes() }).await;
        write(&connect(&cluster).await, "/a", 1).await;
        cluster.admin(AdminCall::SetDesiredNodes { nodes: 0 }).await.expect("a valid size");
        cluster.wait_until_settled().await;
        assert_eq!(cluster.s3().get("a").map(|object| object.body.len()), Some(LARGE_BYTES));
        expect_file(&cluster, "/a", 1).await;
        cluster.wait_until_settled().await;
        assert_eq!(cluster.nodes().len(), 2);
    });
}

#[test]
fn a_leader_that_loses_its_disk_returns_as_a_new_voter() {
    ebb_sim::test(|| async {
        let plan = ClusterPlan { servers: 3, shards: 2, ..plan_without_flushes() };
        let cluster = SimCluster::start(plan).await;
        write(&connect(&cluster).await, "/a", 1).await;
        assert!(cluster.lose_server_disk(&cluster.leader(0).await));
        cluster.heal().await;
        for shard in 0..2 {
            let reply = cluster.admin_of_shard(shard, AdminCall::Voters).await;
            let Ok(AdminReply::Voters(voters)) = reply else { panic!("{reply:?}") };
            assert_eq!(voters.iter().filter(|voter| voter.id > 10).count(), 1, "{voters:?}");
        }
        expect_file(&cluster, "/a", 1).await;
    });
}

#[test]
fn two_copies_survive_the_loss_of_one_disk_after_another() {
    ebb_sim::test(|| async {
        let plan = ClusterPlan { nodes: 2, replicas: 2, ..plan_without_flushes() };
        let cluster = SimCluster::start(plan).await;
        write(&connect(&cluster).await, "/a", 1).await;
        for node in cluster.nodes() {
            assert!(cluster.lose_node_disk(&node, false).await);
            cluster.heal().await;
            cluster.wait_until_settled().await;
        }
        assert!(!cluster.may_have_lost_data());
        expect_file(&cluster, "/a", 1).await;
    });
}

#[test]
fn the_only_copy_is_given_up_only_by_the_operator() {
    ebb_sim::test(|| async {
        let cluster = SimCluster::start(plan_without_flushes()).await;
        write(&connect(&cluster).await, "/a", 1).await;
        let node = &cluster.nodes()[0];
        assert!(!cluster.lose_node_disk(node, false).await);
        assert!(cluster.lose_node_disk(node, true).await);
        cluster.heal().await;
        assert!(cluster.may_have_lost_data());
        let read = connect(&cluster).await.read_file(b"/a").await;
        assert_eq!(read.map_err(|error| error.errno()).err(), Some(libc::EIO));
    });
}

#[test]
fn the_dirty_bytes_of_an_abandoned_node_count_no_longer() {
    ebb_sim::test(|| async {
        let cluster = SimCluster::start(plan_without_flushes()).await;
        let dirty_bytes =
            async || ebb_sim::oracles::status::counter(&cluster.status().await, "dirty_bytes");
        write(&connect(&cluster).await, "/a", 1).await;
        sleep(2 * SECOND).await;
        assert!(dirty_bytes().await > 0);
        assert!(cluster.lose_node_disk(&cluster.nodes()[0], true).await);
        cluster.heal().await;
        assert_eq!(dirty_bytes().await, 0);
    });
}

#[test]
fn a_server_with_a_full_disk_stops_and_returns_when_there_is_space() {
    ebb_sim::test(|| async {
        let mut plan = plan_without_flushes();
        plan.raft_tuning.log_segment_bytes = 64 << 10;
        let cluster = SimCluster::start(plan).await;
        write(&connect(&cluster).await, "/a", 1).await;
        let server = &cluster.servers()[0];
        let first_process = server.process();
        server.set_free_disk_bytes(Some(0));
        while server.process() == first_process {
            let call = cluster.admin(AdminCall::SetDesiredNodes { nodes: 1 });
            let _ = tokio::time::timeout(SECOND, call).await;
        }
        sleep(5 * SECOND).await;
        cluster.heal().await;
        expect_file(&cluster, "/a", 1).await;
    });
}

/// Starts a cluster, and returns while the PUT of `/d/a` has no reply. Also returns `/d`.
async fn start_with_slow_upload() -> (SimCluster, FileSystem, InodeId) {
    let mut plan = ClusterPlan::default();
    plan.timings.flush_after_ms = 50;
    let cluster = SimCluster::start(plan).await;
    let (fs, s3) = (connect(&cluster).await, cluster.s3());
    let made = fs.mkdir(InodeId::ROOT, b"d", 0o755, FileOwner::default()).await;
    let dir = made.expect("a directory").inode;
    sleep(2 * SECOND).await;
    // The PUT's effect or its reply comes after 10 to 20 s.
    let (scope, delay_max) = (FaultScope::Only(Operation::Put), 20 * SECOND);
    s3.set_faults(S3Faults { scope, slow_share: 1.0, delay_max, ..S3Faults::default() });
    write(&fs, "/d/a", 1).await;
    sleep(2 * SECOND).await;
    s3.set_faults(S3Faults::default());
    (cluster, fs, dir)
}

#[test]
fn a_flush_waits_for_the_upload_of_a_removed_file() {
    ebb_sim::test(|| async {
        let (cluster, fs, dir) = start_with_slow_upload().await;
        let s3 = cluster.s3();
        fs.unlink(dir, b"a").await.expect("removed");
        fs.close().await.expect("closed");
        sleep(2 * SECOND).await;
        let reply = cluster.admin(AdminCall::Flush { inode: InodeId::ROOT, wait: true }).await;
        assert!(
            matches!(&reply, Ok(AdminReply::Flushed(r)) if r.dirty_inode_count == 0),
            "{reply:?}"
        );
        let changes = s3.changes().iter().filter(|change| change.key == "d/a").count();
        assert_eq!((changes, s3.get("d/a").is_some()), (2, false), "a PUT, and then a DELETE");
    });
}

#[test]
fn a_flush_fails_while_the_upload_of_a_removed_file_is_in_doubt() {
    ebb_sim::test(|| async {
        let (cluster, fs, dir) = start_with_slow_upload().await;
        let s3 = cluster.s3();
        fs.unlink(dir, b"a").await.expect("removed");
        fs.close().await.expect("closed");
        // The PUT's reply is lost, and no HEAD can tell whether it has made an object.
        s3.set_faults(S3Faults { is_away: true, ..S3Faults::default() });
        sleep(120 * SECOND).await;
        let reply = cluster.admin(AdminCall::Flush { inode: InodeId::ROOT, wait: true }).await;
        assert!(
            !matches!(&reply, Ok(AdminReply::Flushed(r)) if r.dirty_inode_count == 0),
            "{reply:?}"
        );
    });
}

#[test]
fn the_upload_of_a_removed_file_counts_as_a_pending_key() {
    ebb_sim::test(|| async {
        let (cluster, fs, dir) = start_with_slow_upload().await;
        fs.rename(dir, b"a", dir, b"b", 0).await.expect("renamed");
        fs.unlink(dir, b"b").await.expect("removed");
        fs.close().await.expect("closed");
        sleep(2 * SECOND).await;
        assert_eq!(cluster.status().await.pending_keys, 1);
        sleep(40 * SECOND).await;
        assert_eq!(
            (cluster.status().await.pending_keys, cluster.s3().get("d/a").is_some()),
            (0, false)
        );
    });
}

#[test]
fn a_write_through_unlink_waits_for_the_upload_of_its_file() {
    ebb_sim::test(|| async {
        let (cluster, fs, dir) = start_with_slow_upload().await;
        let how = SetXattrCondition::Any;
        fs.set_xattr(dir, DURABILITY_XATTR, b"through", how).await.expect("set");
        fs.unlink(dir, b"a").await.expect("removed");
        let s3 = cluster.s3();
        let changes = s3.changes().iter().filter(|change| change.key == "d/a").count();
        assert_eq!((changes, s3.get("d/a").is_some()), (2, false), "a PUT, and then a DELETE");
    });
}

#[test]
fn the_uploads_of_a_killed_probe_are_aborted_and_no_others() {
    ebb_sim::test(|| async {
        let cluster = SimCluster::start(ClusterPlan { nodes: 0, ..Default::default() }).await;
        let (s3, server) = (cluster.s3(), &cluster.servers()[0]);
        let bucket = Bucket::connect_through(s3.bucket_config(), Some(s3.http_client())).await;
        bucket.create_multipart("theirs", &Metadata::new()).await.expect("begun");
        let (scope, delay_max) = (FaultScope::Only(Operation::UploadPart), 20 * SECOND);
        s3.set_faults(S3Faults { scope, slow_share: 1.0, delay_max, ..S3Faults::default() });
        server.kill();
        server.start();
        while s3.open_uploads() == 1 {
            sleep(SECOND).await;
        }
        server.kill();
        s3.set_faults(S3Faults::default());
        cluster.heal().await;
        sleep(300 * SECOND).await;
        assert!(s3.open_uploads() > 1, "the probe has left no upload");
        bucket.create_multipart(".ebb/probe/young", &Metadata::new()).await.expect("begun");
        sleep(330 * SECOND).await;
        let left = bucket.list_multipart_uploads("").await.expect("listed");
        let keys = Vec::from_iter(left.iter().map(|upload| upload.key.as_str()));
        assert_eq!(keys, [".ebb/probe/young", "theirs"]);
    });
}

#[test]
fn no_operation_fails_while_a_cluster_resizes_and_changes_its_leader() {
    ebb_sim::test(|| async {
        let load = Scale { nodes: 3, clients: 10, duration: 20 * SECOND }.run().await;
        assert!(load.operations > 30 && load.log_entries > 0, "{load:?}");
    });
}
