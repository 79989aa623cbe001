//! Machines that half work: they are cut off from S3 only, lose packets, or are out of one client's
//! reach (R267, R268).

use super::buckets::{add, start_with_second_store};
use super::client::Client;
use super::rig::{MINUTE, Rig, plan_with_flushes_after, random_bytes, run, wait_for};
use crate::common::SECOND;
use ebb_dataplane_protocol::{CoreRef, PgEntry};
use ebb_sim::cluster::{ClusterPlan, Server, SimCluster};
use ebb_sim::os::{Link, Machine};
use ebb_sim::s3::FaultKind;
use tokio::time::{sleep, timeout};

/// Starts three metadata servers, and `nodes` data nodes with two copies.
async fn start(rig: &Rig, nodes: u32, shards: u8) {
    let mut plan = plan_with_flushes_after(1_000);
    // Heartbeats take most of the processor's time.
    plan.raft_tuning.heartbeat_interval_ms *= 2;
    let replicas = if nodes > 1 { 2 } else { 1 };
    rig.start(ClusterPlan { servers: 3, shards, nodes, replicas, pg_count: 6, ..plan }).await;
}

fn set_cut_off(machine: Machine, from: Machine, is_cut_off: bool) {
    machine.set_unreachable(from, is_cut_off);
    from.set_unreachable(machine, is_cut_off);
}

fn set_cut_off_from_s3(rig: &Rig, server: &Server, is_cut_off: bool) {
    set_cut_off(server.machine(), rig.s3.machine(), is_cut_off);
}

async fn primaries(rig: &Rig) -> Vec<Option<CoreRef>> {
    rig.status().await.map.pgs.iter().map(PgEntry::primary).collect()
}

/// Creates empty files, so that later writes need no lookup in S3. Returns their paths.
async fn create_files(client: &Client) -> Vec<String> {
    let paths = Vec::from_iter((0..12).map(|number| format!("file-{number}")));
    for path in &paths {
        client.write(path, "").await;
    }
    paths
}

/// Returns the warnings that begin with `start`.
async fn warnings(rig: &Rig, start: &str) -> String {
    let mut all = rig.warnings().await;
    all.retain(|warning| warning.starts_with(start));
    all.join("\n")
}

async fn wait_for_warning(rig: &Rig, start: &str, machine: &str) {
    let is_named = async || {
        sleep(SECOND).await;
        warnings(rig, start).await.contains(machine)
    };
    wait_for(&format!("`{start}` and {machine}"), MINUTE, is_named).await;
}

#[test]
fn changes_reach_the_bucket_although_the_leaders_machine_is_cut_off_from_it() {
    run(async |rig| {
        start(rig, 3, 1).await;
        let (client, data) = (rig.library().await, random_bytes(100_000));
        let paths = create_files(&client).await;
        rig.flush().await;
        let (leader, node) = (rig.cluster().leader(0).await, rig.cluster().nodes()[0].clone());
        set_cut_off_from_s3(rig, &leader, true);
        set_cut_off_from_s3(rig, &node, true);
        for path in &paths {
            client.write(path, &data).await;
        }
        let are_stored = async || paths.iter().all(|path| rig.has(path, &data));
        wait_for("the files", 4 * MINUTE, are_stored).await;
        assert_ne!(rig.cluster().leader(0).await.name(), leader.name());
        wait_for_warning(rig, "the bucket fails", leader.name()).await;
        wait_for_warning(rig, "the bucket fails", node.name()).await;

        // A new leader doesn't give the groups back.
        let (moved, next) = (primaries(rig).await, rig.cluster().leader(0).await);
        next.stop().await;
        next.start();
        sleep(30 * SECOND).await;
        assert_eq!(primaries(rig).await, moved);
        let status = rig.status().await;
        assert_eq!((status.groups.degraded, status.misplaced_pgs), (0, 0));
        rig.cluster().heal().await;
    });
}

#[test]
fn each_shard_leaves_a_server_that_is_cut_off_and_balancing_brings_none_back() {
    run(async |rig| {
        start(rig, 0, 3).await;
        let cluster = rig.cluster();
        sleep(10 * SECOND).await;
        let (client, victim) = (rig.library().await, cluster.leader(1).await);
        let dir = cluster.plan().top_level_name("d", 1);
        client.mkdir(&dir).await;
        rig.flush().await;
        set_cut_off_from_s3(rig, &victim, true);
        client.mkdir(&format!("{dir}/new")).await;
        let marker = format!("{dir}/new/");
        wait_for("the marker", 2 * MINUTE, async || rig.s3.get(&marker).is_some()).await;
        for _ in 0..15 {
            sleep(SECOND).await;
            for shard in 0..3 {
                assert_ne!(cluster.leader(shard).await.name(), victim.name());
            }
        }
    });
}

#[test]
fn the_status_names_the_machine_that_loses_packets() {
    run(async |rig| {
        start(rig, 1, 1).await;
        let cluster = rig.cluster();
        // A link that is only slow loses nothing.
        let node = cluster.nodes()[0].clone();
        node.machine().set_link(Link { latency: SECOND / 10, ..Link::default() });
        sleep(15 * SECOND).await;
        assert_eq!(rig.warnings().await, [""; 0]);
        for victim in [node, cluster.leader(0).await] {
            victim.machine().set_link(Link { loss_percent: 20, ..Link::default() });
            let place = format!("at the machine {} (", victim.name());
            wait_for_warning(rig, "packets are lost", &place).await;
            victim.machine().set_link(Link::default());
            sleep(40 * SECOND).await;
            assert_eq!(rig.warnings().await, [""; 0]);
        }
    });
}

#[test]
fn the_status_names_the_machine_that_a_client_cannot_reach() {
    run(async |rig| {
        start(rig, 1, 1).await;
        let cluster = rig.cluster();
        for victim in [cluster.nodes()[0].clone(), cluster.leader(0).await] {
            let machine = cluster.new_client_machine(&format!("far-from-{}", victim.name()));
            set_cut_off(machine, victim.machine(), true);
            let (process, of_client) = (machine.start_process("client"), cluster.clone());
            process.spawn_detached(async move {
                let client = Client::connect_like_a_mount(&of_client).await;
                client.write_synced("file", random_bytes(2 << 20)).await;
            });
            wait_for_warning(rig, &format!("clients at {} ", machine.ip()), victim.name()).await;
            process.kill();
            sleep(35 * SECOND).await;
            assert_eq!(warnings(rig, "clients at").await, "");
        }
    });
}

mod long {
    use super::*;

    #[test]
    fn no_work_moves_if_no_server_reaches_the_bucket_or_if_it_refuses() {
        run(async |rig| {
            start(rig, 2, 1).await;
            let (client, data) = (rig.library().await, random_bytes(100_000));
            let paths = create_files(&client).await;
            let before = (rig.counter("term").await, rig.status().await.map.version);
            let leader = rig.cluster().leader(0).await;
            for fault in [FaultKind::Hold, FaultKind::Denied, FaultKind::SlowDown] {
                rig.flush().await;
                // A leader that is cut off stays, too, if S3 refuses the others.
                set_cut_off_from_s3(rig, &leader, fault == FaultKind::Denied);
                rig.choose_faults(move |_| Some(fault.clone()));
                for path in &paths {
                    client.write(path, &data).await;
                }
                sleep(MINUTE).await;
                set_cut_off_from_s3(rig, &leader, false);
                rig.serve_all();
                sleep(25 * SECOND).await;
                assert_eq!((rig.counter("term").await, rig.status().await.map.version), before);
            }
        });
    }

    #[test]
    fn the_leadership_stays_on_a_server_that_is_cut_off_from_an_added_bucket() {
        run(async |rig| {
            let plan = ClusterPlan { servers: 3, nodes: 0, ..plan_with_flushes_after(1_000) };
            let second = start_with_second_store(rig, plan).await;
            add(rig).await;
            let (client, term) = (rig.library().await, rig.counter("term").await);
            client.mkdir(&format!("{}/d", second.directory)).await;
            set_cut_off(rig.cluster().leader(0).await.machine(), second.store.machine(), true);
            sleep(2 * MINUTE).await;
            assert!(second.store.get("d/").is_none(), "the leader reaches the bucket");
            assert_eq!(rig.counter("term").await, term);
        });
    }

    #[test]
    fn the_leadership_moves_at_most_once_in_ten_minutes() {
        ebb_sim::test(|| async {
            let mut plan = ClusterPlan { servers: 3, nodes: 0, ..ClusterPlan::default() };
            plan.raft_tuning.heartbeat_interval_ms *= 2;
            let cluster = SimCluster::start(plan).await;
            let s3 = cluster.s3().machine();
            let wait_for_move_from = async |old: &Server| {
                while cluster.leader(0).await.name() == old.name() {
                    sleep(5 * SECOND).await;
                }
            };
            let first = cluster.leader(0).await;
            set_cut_off(first.machine(), s3, true);
            timeout(MINUTE, wait_for_move_from(&first)).await.expect("the first move");
            let second = cluster.leader(0).await;
            // The server that has moved the leadership forgets that.
            set_cut_off(first.machine(), s3, false);
            first.kill();
            first.start();
            set_cut_off(second.machine(), s3, true);
            let early = timeout(590 * SECOND, wait_for_move_from(&second)).await;
            assert!(early.is_err(), "the second move came too early");
            timeout(MINUTE, wait_for_move_from(&second)).await.expect("the second move");
        });
    }
}
