//! The product's data node keeps its promises on simulated devices, also at its limits.

use crate::cluster::connect;
use ebb_client::{FileOwner, FileSystem, OpenFlags};
use ebb_dataplane_protocol::control::CoreStats;
use ebb_sim::cluster::{ClusterPlan, Edit, SimCluster};
use ebb_sim::node::TinyCoreLimits;
use ebb_sim::os::{Link, rng};
use futures::future::join_all;
use rand::RngExt;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const MIB: usize = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);

/// Returns the content of the file `number`. No two blocks of any files are equal.
fn content(number: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![number as u8; length];
    for (index, sector) in bytes.as_chunks_mut::<512>().0.iter_mut().enumerate() {
        sector[..8].copy_from_slice(&(number << 32 | index as u64).to_le_bytes());
    }
    bytes
}

async fn write(fs: &FileSystem, number: u64, length: usize) {
    let (path, data) = (format!("/{number}"), content(number, length));
    fs.write_file(path.as_bytes(), &data, 0o644, FileOwner::default()).await.expect("written");
}

async fn expect_file(fs: &FileSystem, number: u64, length: usize) {
    let data = fs.read_file(format!("/{number}").as_bytes()).await.expect("the file");
    assert!(data == content(number, length), "file {number} has other bytes");
}

/// Returns the sum of a counter over all cores, after their next heartbeat.
async fn sum_of_cores(cluster: &SimCluster, counter: fn(&CoreStats) -> u64) -> u64 {
    sleep(SECOND).await;
    cluster.status().await.nodes.iter().flat_map(|node| &node.cores).map(counter).sum()
}

/// Returns a plan in which only a lack of space makes a file go to S3.
fn plan_without_flushes() -> ClusterPlan {
    let mut plan = ClusterPlan::default();
    (plan.timings.flush_after_ms, plan.timings.flush_after_max_ms) = (3_600_000, 3_600_000);
    plan
}

#[test]
fn each_of_two_copies_has_a_large_file_after_a_power_loss() {
    ebb_sim::test(|| async {
        let plan = ClusterPlan { nodes: 2, replicas: 2, cores: 2, ..plan_without_flushes() };
        let cluster = SimCluster::start(plan).await;
        write(&connect(&cluster).await, 1, 20 * MIB).await;
        let nodes = cluster.nodes();
        nodes.iter().for_each(|node| node.lose_power());
        cluster.heal().await;
        cluster.wait_until_settled().await;
        for node in nodes {
            node.kill();
            expect_file(&connect(&cluster).await, 1, 20 * MIB).await;
            node.start();
            cluster.wait_until_settled().await;
        }
    });
}

#[test]
fn power_losses_amid_writes_lose_no_synced_file() {
    const LENGTH: usize = 300_000;
    ebb_sim::test(|| async {
        let cluster = SimCluster::start(plan_without_flushes()).await;
        let (node, fs) = (&cluster.nodes()[0], connect(&cluster).await);
        node.set_disk_latency_max(Some(SECOND / 20));
        for round in 0..10 {
            let mut writes = Box::pin(join_all((0..8).map(|i| write(&fs, round * 8 + i, LENGTH))));
            let is_done = timeout(SECOND.mul_f32(rng().random()) / 4, &mut writes).await.is_ok();
            node.lose_power();
            node.start();
            if !is_done {
                writes.await;
            }
            sleep(SECOND).await;
        }
        let reader = connect(&cluster).await;
        join_all((0..80).map(|number| expect_file(&reader, number, LENGTH))).await;
        assert!(cluster.s3().get("0").is_none());
    });
}

#[test]
fn a_node_whose_device_fails_stops_and_returns_with_its_data() {
    ebb_sim::test(|| async {
        let cluster = SimCluster::start(plan_without_flushes()).await;
        let (node, fs) = (&cluster.nodes()[0], connect(&cluster).await);
        write(&fs, 1, MIB).await;
        let process = node.process();
        node.fail_next_device_write();
        write(&fs, 2, MIB).await;
        assert_ne!(node.process(), process);
        let reader = connect(&cluster).await;
        join_all((1..=2).map(|number| expect_file(&reader, number, MIB))).await;
    });
}

#[test]
fn writers_get_through_a_node_with_less_space_and_fewer_buffers_than_they_need() {
    ebb_sim::test(|| async {
        let core_limits = TinyCoreLimits {
            device_ops_in_flight: Some(1),
            upload_buffer_bytes: Some(1 << 20),
            uploads_in_flight: Some(1),
            cached_grants: Some(2),
            cached_file_layouts: Some(2),
            ..TinyCoreLimits::default()
        };
        let plan = ClusterPlan { node_capacity_bytes: 32 << 20, core_limits, ..Default::default() };
        let cluster = &SimCluster::start(plan).await;
        cluster.nodes()[0].set_disk_latency_max(Some(SECOND / 50));
        join_all((0..8).map(|n| async move { write(&connect(cluster).await, n, 5 * MIB).await }))
            .await;
        let reader = connect(cluster).await;
        join_all((0..8).map(|number| expect_file(&reader, number, 5 * MIB))).await;
        assert!(sum_of_cores(cluster, |core| core.evicted_bytes).await > 0);
    });
}

#[test]
fn a_full_index_evicts_clean_files_and_refuses_no_writer() {
    const LENGTH: usize = 140 << 10;
    ebb_sim::test(|| async {
        let core_limits = TinyCoreLimits { index_bytes: Some(64 << 10), ..Default::default() };
        let cluster = SimCluster::start(ClusterPlan { core_limits, ..Default::default() }).await;
        let fs = connect(&cluster).await;
        for number in 0..150 {
            write(&fs, number, LENGTH).await;
        }
        assert!(sum_of_cores(&cluster, |core| core.evicted_bytes).await > 0);
        let reader = connect(&cluster).await;
        join_all((0..150).map(|number| expect_file(&reader, number, LENGTH))).await;
    });
}

/// R181, R182.
#[test]
fn a_full_core_refuses_a_reader_and_makes_a_writer_wait() {
    ebb_sim::test(|| async {
        let plan = ClusterPlan {
            edit_node_config: Edit::new(|config: &mut ebb_dataplane::NodeConfig| {
                config.connections_max = 1;
            }),
            ..plan_without_flushes()
        };
        let cluster = SimCluster::start(plan).await;
        let (first, second) = (connect(&cluster).await, connect(&cluster).await);
        write(&first, 1, MIB).await;
        let refused = second.read_file(b"/1").await.map_err(|error| error.errno());
        assert_eq!(refused.err(), Some(libc::EUSERS));
        write(&second, 2, MIB).await;
        expect_file(&second, 1, MIB).await;
    });
}

/// The link is too slow for each transfer to end within one timeout, but it never stands still.
#[test]
fn many_clients_get_through_a_slow_link_of_a_node() {
    ebb_sim::test(|| async {
        let cluster = &SimCluster::start(plan_without_flushes()).await;
        cluster.nodes()[0].machine().set_link(Link { bytes_per_s: 1_000_000, ..Link::default() });
        join_all((0..10).map(|n| async move { write(&connect(cluster).await, n, 4 * MIB).await }))
            .await;
        let read = async |number| expect_file(&connect(cluster).await, number, 4 * MIB).await;
        join_all((0..10).map(read)).await;
    });
}

#[test]
fn a_new_copy_is_completed_through_a_slow_link() {
    ebb_sim::test(|| async {
        let plan = ClusterPlan { nodes: 2, replicas: 2, ..plan_without_flushes() };
        let cluster = SimCluster::start(plan).await;
        let fs = connect(&cluster).await;
        join_all((0..8).map(|number| write(&fs, number, 5 * MIB))).await;
        let nodes = cluster.nodes();
        assert!(cluster.lose_node_disk(&nodes[0], false).await);
        nodes[0].machine().set_link(Link { bytes_per_s: 2_500_000, ..Link::default() });
        nodes[0].start();
        sleep(10 * SECOND).await;
        cluster.wait_until_settled().await;
        nodes[1].kill();
        for number in 0..8 {
            expect_file(&fs, number, 5 * MIB).await;
        }
    });
}

/// R231. The new node would reply to a seal that the file has no dirty data.
#[test]
fn a_new_node_at_the_address_of_a_lost_one_does_not_answer_for_it() {
    ebb_sim::test(|| async {
        let mut plan = ClusterPlan { nodes: 2, replicas: 2, ..ClusterPlan::default() };
        plan.timings.flush_after_ms = 2_000;
        let cluster = SimCluster::start(plan).await;
        let fs = connect(&cluster).await;
        join_all((0..8).map(|number| write(&fs, number, MIB))).await;
        sleep(10 * SECOND).await;
        for number in 0..8 {
            let inode = fs.resolve(format!("/{number}").as_bytes()).await.expect("a file").inode;
            let file = fs.open(inode, OpenFlags { write: true, ..OpenFlags::default() }).await;
            let handle = file.expect("an open file").handle;
            fs.write(handle, 0, &content(number + 8, MIB)).await.expect("written");
            fs.fsync(handle).await.expect("synced");
            fs.release(handle).await.expect("closed");
        }
        // The flushes begin before the lost node's lease has ended.
        let node = &cluster.nodes()[0];
        assert!(cluster.lose_node_disk(node, false).await);
        node.start();
        sleep(30 * SECOND).await;
        for number in 0..8 {
            let object = cluster.s3().get(&number.to_string()).expect("a flushed file");
            assert!(object.body == content(number + 8, MIB), "object {number} lacks a write");
        }
        assert_eq!(sum_of_cores(&cluster, |core| core.pins).await, 0);
    });
}

/// R232.
#[test]
fn a_node_that_has_lost_one_of_its_devices_does_not_serve_without_it() {
    ebb_sim::test(|| async {
        let plan = ClusterPlan { nodes: 2, replicas: 2, cores: 2, ..plan_without_flushes() };
        let cluster = SimCluster::start(plan).await;
        let fs = connect(&cluster).await;
        join_all((0..16).map(|number| write(&fs, number, MIB / 4))).await;
        let node = &cluster.nodes()[0];
        node.lose_one_device(1);
        node.start();
        sleep(10 * SECOND).await;
        let reader = connect(&cluster).await;
        join_all((0..16).map(|number| expect_file(&reader, number, MIB / 4))).await;
    });
}
