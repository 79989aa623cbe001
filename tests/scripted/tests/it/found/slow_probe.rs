//! A new cluster serves while some of its servers still probe S3. Found by the seed 4664.

use crate::common::{SECOND, connect};
use ebb_bucket::Operation;
use ebb_client::{FileOwner, InodeId};
use ebb_metaplane_protocol::AdminCall;
use ebb_metaplane_protocol::user_table::UserTableChange;
use ebb_sim::cluster::{ClusterPlan, SimCluster};
use ebb_sim::s3::{FaultKind, S3Server};
use std::cell::OnceCell;
use std::collections::BTreeSet;
use tokio::time::{sleep, timeout};

/// Starts three servers. Only the first one's probe is fast.
async fn start_with_slow_probes(shards: u8) -> SimCluster {
    let mut plan = ClusterPlan { servers: 3, shards, nodes: 0, ..ClusterPlan::default() };
    plan.timings.flush_after_ms = 50;
    let (s3, first_folder) = (S3Server::start(), OnceCell::new());
    s3.choose_faults_with(move |request| {
        let (folder, _) = request.key.strip_prefix(".ebb/probe/")?.split_once('/')?;
        let is_first = first_folder.get_or_init(|| folder.to_owned()) == folder;
        (!is_first && request.operation == Operation::UploadPart)
            .then_some(FaultKind::Delay { ms: 40_000 })
    });
    SimCluster::start_on(plan, s3).await
}

async fn make_dir_soon(cluster: &SimCluster) {
    let made = timeout(10 * SECOND, async {
        connect(cluster).await.mkdir(InodeId::ROOT, b"d", 0o755, FileOwner::default()).await
    });
    made.await.expect("a leader serves").expect("made");
}

#[test]
fn a_server_gets_its_share_of_the_leaderships_only_after_its_probe() {
    ebb_sim::test(|| async {
        let cluster = start_with_slow_probes(2).await;
        sleep(10 * SECOND).await;
        make_dir_soon(&cluster).await;
        sleep(5 * SECOND).await;
        assert!(cluster.s3().get("d/").is_some());
        assert_eq!(cluster.leader(0).await.name(), cluster.leader(1).await.name());
        cluster.s3().choose_faults_with(|_| None);
        sleep(60 * SECOND).await;
        assert_ne!(cluster.leader(0).await.name(), cluster.leader(1).await.name());
    });
}

#[test]
fn a_server_that_is_elected_during_its_probe_serves() {
    ebb_sim::test(|| async {
        let cluster = start_with_slow_probes(1).await;
        sleep(SECOND).await;
        cluster.leader(0).await.kill();
        make_dir_soon(&cluster).await;
        cluster.s3().choose_faults_with(|_| None);
        sleep(60 * SECOND).await;
        assert!(cluster.s3().get("d/").is_some());
    });
}

#[test]
fn a_change_of_the_users_waits_until_a_new_leader_has_taken_the_bucket() {
    ebb_sim::test(|| async {
        let plan = ClusterPlan { servers: 3, nodes: 0, ..ClusterPlan::default() };
        let cluster = SimCluster::start(plan).await;
        sleep(10 * SECOND).await;
        cluster.s3().choose_faults_with(|request| {
            (request.key == ".ebb/owner").then_some(FaultKind::Delay { ms: 2_000 })
        });
        cluster.leader(0).await.kill();
        let name = "ada".into();
        let add =
            UserTableChange::AddUser { name, is_admin: None, logins: vec![], job_limits: None };
        cluster.admin(AdminCall::Change(add)).await.expect("added");
        assert!(cluster.s3().get(".ebb/users").is_some());
    });
}

#[test]
fn a_leader_whose_probe_is_slow_hands_over_to_a_server_that_can_flush() {
    ebb_sim::test(|| async {
        let cluster = start_with_slow_probes(1).await;
        sleep(SECOND).await;
        let ready = cluster.leader(0).await;
        ready.pause();
        sleep(4 * SECOND).await;
        ready.resume();
        sleep(SECOND).await;
        assert_ne!(cluster.leader(0).await.name(), ready.name());
        make_dir_soon(&cluster).await;
        sleep(15 * SECOND).await;
        assert!(cluster.s3().get("d/").is_some());
    });
}

#[test]
fn the_objects_of_a_killed_probe_are_deleted_and_no_others() {
    ebb_sim::test(|| async {
        let cluster = SimCluster::start(ClusterPlan { nodes: 0, ..Default::default() }).await;
        let (s3, server) = (cluster.s3(), &cluster.servers()[0]);
        let test_objects =
            || Vec::from_iter(s3.keys().into_iter().filter(|key| key.starts_with(".ebb/probe/")));
        s3.put("theirs", "old".into());
        let slow = ebb_sim::s3::FaultKind::Delay { ms: 20_000 };
        s3.add_rule(ebb_sim::s3::FaultRule::for_every_request(ebb_bucket::Operation::Copy, slow));
        server.kill();
        server.start();
        while test_objects().is_empty() {
            sleep(SECOND).await;
        }
        server.kill();
        s3.clear_rules();
        cluster.heal().await;
        sleep(1_000 * SECOND).await;
        s3.put(".ebb/probe/young", "x".into());
        sleep(230 * SECOND).await;
        assert_eq!(test_objects(), [".ebb/probe/young"]);
        assert!(s3.get("theirs").is_some());
    });
}

/// The first server leads all shards, and the second is the first choice for one of them.
#[test]
fn a_server_whose_probe_is_slow_does_not_stop_the_balancing_among_the_others() {
    ebb_sim::test(|| async {
        let plan = ClusterPlan { servers: 3, shards: 3, nodes: 0, ..ClusterPlan::default() };
        let cluster = SimCluster::start(plan).await;
        let (second, third) = (&cluster.servers()[1], &cluster.servers()[2]);
        second.kill();
        third.kill();
        cluster.s3().choose_faults_with(|request| {
            (request.operation == Operation::UploadPart).then_some(FaultKind::Delay { ms: 50_000 })
        });
        second.start();
        sleep(15 * SECOND).await;
        cluster.s3().choose_faults_with(|_| None);
        third.start();
        sleep(20 * SECOND).await;
        let mut leaders = BTreeSet::new();
        for shard in 0..3 {
            leaders.insert(cluster.leader(shard).await.name());
        }
        assert_eq!(leaders, BTreeSet::from([cluster.servers()[0].name(), third.name()]));
    });
}
