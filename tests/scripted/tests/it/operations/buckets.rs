//! A second bucket: its addition and removal, and its independence from the first (R241 to R243).

use super::client::{Client, errno};
use super::rig::{
    MIB, MINUTE, Rig, only_if, plan, plan_with_flushes_after, random_bytes, run, wait_for,
};
use crate::common::SECOND;
use ebb_bucket::{BucketConfig, Operation};
use ebb_client::InodeId;
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_metaplane_protocol::admin::UNCONFIRMED_SHUTDOWN_TIMEOUT;
use ebb_metaplane_protocol::buckets::BucketCall;
use ebb_metaplane_protocol::shards::ShardCall;
use ebb_metaplane_protocol::{AdminCall, FsError, Request, Response};
use ebb_rpc::{CallerIdentity, Connection};
use ebb_sim::cluster::{ClusterPlan, SecondBucket, SecondBucketPlan, SimCluster};
use ebb_sim::s3::{FaultKind, FaultRule, S3Server};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Starts the cluster, and the store of a bucket for its last shard.
pub(super) async fn start_with_second_store(rig: &Rig, plan: ClusterPlan) -> &SecondBucket {
    let second = SecondBucketPlan { shard: plan.shards - 1, ..SecondBucketPlan::default() };
    rig.start(ClusterPlan { second_bucket: Some(second), ..plan }).await;
    rig.cluster().second_bucket().expect("a second bucket")
}

pub(super) async fn add(rig: &Rig) {
    Box::pin(rig.cluster().add_second_bucket(2 * MINUTE)).await.expect("the bucket is added");
}

async fn remove(rig: &Rig) {
    Box::pin(rig.cluster().remove_second_bucket(2 * MINUTE)).await.expect("the bucket is removed");
}

fn text_of(store: &S3Server, key: &str) -> String {
    String::from_utf8_lossy(&store.get(key).expect("an object").body).into_owned()
}

/// The first bucket may have the marker of the second one's directory.
fn expect_no_file_in_first_bucket(rig: &Rig, dir: &str) {
    let (keys, marker) = (rig.keys(""), format!("{dir}/"));
    assert!(keys.iter().all(|key| *key == marker), "{keys:?}");
}

#[test]
fn an_unconfirmed_removal_is_undone() {
    run(async |rig| {
        let second = start_with_second_store(rig, plan()).await;
        add(rig).await;
        let client = rig.library().await;
        let [open, new] = ["open", "new"].map(|name| format!("{}/{name}", second.directory));
        let file = client.create(&open).await;
        client.write_at(file, 0, b"before").await;
        client.fsync(file).await;
        let waits = rig.cluster().remove_second_bucket(Duration::ZERO).await;
        assert!(waits.expect_err("a file is open").contains("open for writing"));

        sleep(UNCONFIRMED_SHUTDOWN_TIMEOUT - 2 * SECOND).await;
        assert_eq!(errno(client.try_create_new(&new).await), libc::EROFS);
        wait_for("changes", 5 * SECOND, async || client.try_create_new(&new).await.is_ok()).await;
        client.write_at(file, 6, b", after").await;
        client.close(file).await;
        rig.flush().await;
        assert_eq!(text_of(&second.store, "open"), "before, after");
        assert_eq!(text_of(&second.store, "new"), "");
    });
}

/// The first shard's call for an earlier bucket arrives after the directory has got the next one.
#[test]
fn a_late_removal_spares_the_next_bucket_of_its_directory() {
    run(async |rig| {
        let second = start_with_second_store(rig, plan()).await;
        add(rig).await;
        let table = text_of(&rig.s3, ".ebb/users");
        let version = table.lines().find_map(|line| line.strip_prefix("  \"version\": "));
        let version = version.expect("a version").trim_end_matches(',').parse().expect("a number");
        remove(rig).await;
        add(rig).await;
        let (client, path) = (rig.library().await, format!("{}/file", second.directory));
        client.write_synced(&path, "unflushed").await;

        let identity = CallerIdentity::new(rig.cluster().key(), CallerRole::Meta);
        let address = &rig.cluster().meta_addresses()[0];
        let connection = Connection::connect(address, &identity, MINUTE).await.expect("connected");
        let directory = second.directory.clone();
        let removal = BucketCall::Remove { directory, gives_up_changes: true };
        let late = Request::Shard(ShardCall::Bucket(removal, version));
        let reply = connection.call_metadata_server(&late, MINUTE).await.expect("a reply");
        assert!(matches!(reply, Response::Shard(Err(FsError::Again { .. }))), "{reply:?}");
        client.append(&path, ", and more").await;
        rig.flush().await;
        assert_eq!(text_of(&second.store, "file"), "unflushed, and more");
    });
}

#[test]
fn the_addition_of_a_silent_bucket_delays_no_other_addition() {
    run(async |rig| {
        let second = start_with_second_store(rig, plan()).await;
        second.store.choose_faults_with(|r| only_if(r.key.starts_with("silent"), FaultKind::Hold));
        let config = BucketConfig { prefix: "silent".into(), ..second.store.bucket_config() };
        let call = SimCluster::addition_of("silent", &config);
        let other = async {
            sleep(SECOND).await;
            timeout(10 * SECOND, add(rig)).await.expect("no wait for the silent bucket");
        };
        let (silent, ()) =
            tokio::join!(Box::pin(rig.cluster().admin(AdminCall::Bucket(call))), other);
        assert!(format!("{silent:?}").contains("check --endpoint"), "{silent:?}");
    });
}

/// The silence outlasts the timeout of a request. More files wait for the silent bucket than the
/// flush loop has batches.
fn flush_beside_silent_bucket(is_first_silent: bool) {
    run(async move |rig| {
        let second = start_with_second_store(rig, plan_with_flushes_after(5_000)).await;
        add(rig).await;
        let (client, buckets) = (rig.library().await, rig.cluster().buckets());
        let mut dirs = ["dir".to_owned(), format!("{}/dir", second.directory)];
        if !is_first_silent {
            dirs.reverse();
        }
        let [silent_dir, other_dir] = &dirs;
        client.mkdir(silent_dir).await;
        client.mkdir(other_dir).await;
        let (silent, _) = buckets.locate(silent_dir);
        let data = random_bytes(200_000);
        let waiting = Vec::from_iter((0..6).map(|number| format!("{silent_dir}/{number}")));
        for path in &waiting {
            client.write(path, &data).await;
            // Each file gets into a batch of its own.
            sleep(rig.cluster().plan().timings.idle_loop_interval()).await;
        }
        silent.choose_faults_with(|_| Some(FaultKind::Hold));

        for number in 0..8 {
            sleep(5 * SECOND).await;
            let path = format!("{other_dir}/{number}");
            client.write(&path, &data).await;
            wait_for(&path, 8 * SECOND, async || buckets.get(&path).is_some()).await;
        }
        assert!(waiting.iter().all(|path| buckets.get(path).is_none()), "the store wasn't silent");
        silent.choose_faults_with(|_| None);
        let is_stored = |path: &String| buckets.get(path).is_some_and(|o| o.body == data);
        wait_for("the files that waited", 4 * MINUTE, async || waiting.iter().all(is_stored)).await;
    });
}

#[test]
fn a_silent_second_bucket_does_not_hold_up_the_flushes_of_the_first() {
    flush_beside_silent_bucket(false);
}

#[test]
fn a_silent_first_bucket_does_not_hold_up_the_flushes_of_the_second() {
    flush_beside_silent_bucket(true);
}

/// Adds a bucket for the directory `name`, with that name as its prefix in `store`.
async fn add_with_prefix(rig: &Rig, store: &S3Server, name: &str) {
    let config = BucketConfig { prefix: name.into(), ..store.bucket_config() };
    rig.admin(AdminCall::Bucket(SimCluster::addition_of(name, &config))).await;
}

async fn write_sparse_file(client: &Client, path: &str, size: usize) -> InodeId {
    let file = client.create(path).await;
    client.write_at(file, size - 1, b"x").await;
    client.close(file).await;
    client.stat(path).await.inode
}

/// Four of these uploads fill all memory of the node, and the others wait for it.
#[test]
fn many_silent_buckets_delay_the_flushes_of_another_only_for_seconds() {
    run(async |rig| {
        let store = &start_with_second_store(rig, plan()).await.store;
        let client = rig.library().await;
        add_with_prefix(rig, store, "healthy").await;
        for name in (0..24).map(|number| format!("silent{number}")) {
            add_with_prefix(rig, store, &name).await;
            write_sparse_file(&client, &format!("{name}/file"), 15 * MIB).await;
        }
        store.choose_faults_with(|r| only_if(r.key.starts_with("silent"), FaultKind::Hold));
        rig.begin_flush().await;
        sleep(SECOND).await;
        // Only now, or this upload could get ahead of the others, and leave the delay to the next.
        let inode = write_sparse_file(&client, "healthy/file", 15 * MIB).await;
        timeout(12 * SECOND, rig.flush_path(inode)).await.expect("a short delay");
        assert!(store.get("healthy/file").is_some() && store.get("silent0/file").is_none());

        let inode = write_sparse_file(&client, "first", 15 * MIB).await;
        timeout(3 * SECOND, rig.flush_path(inode)).await.expect("no further delay");
        store.choose_faults_with(|_| None);
        let is_stored = async || rig.try_flush().await.dirty_inode_count == 0;
        wait_for("the files that waited", 4 * MINUTE, is_stored).await;
        assert!((0..24).all(|number| store.get(&format!("silent{number}/file")).is_some()));
    });
}

/// The leader has at most 32 calls for large PUTs on one connection.
#[test]
fn many_uploads_to_a_silent_bucket_leave_the_leader_calls_for_another() {
    run(async |rig| {
        let second = start_with_second_store(rig, plan()).await;
        add(rig).await;
        let (client, mut inodes) = (rig.library().await, Vec::new());
        for number in 0..33 {
            let path = format!("{}/file{number}", second.directory);
            inodes.push(write_sparse_file(&client, &path, MIB + 1).await);
        }
        second.store.choose_faults_with(|r| only_if(r.key.starts_with("file"), FaultKind::Hold));
        for inode in inodes {
            rig.admin(AdminCall::Flush { inode, wait: false }).await;
        }
        sleep(SECOND).await;
        let inode = write_sparse_file(&client, "first", MIB + 1).await;
        timeout(3 * SECOND, rig.flush_path(inode)).await.expect("no delay");
        second.store.choose_faults_with(|_| None);
        rig.flush().await;
    });
}

/// The sole voter is killed while the first bucket has `fault` for each request.
fn restart_without_first_bucket(fault: FaultKind) {
    run(async move |rig| {
        let plan = ClusterPlan { shards: 2, ..plan_with_flushes_after(1_000) };
        let second = start_with_second_store(rig, plan).await;
        second.store.put("cold", "cold".into());
        add(rig).await;
        let (client, data) = (rig.library().await, random_bytes(200_000));
        let [cold, new] = ["cold", "new"].map(|name| format!("{}/{name}", second.directory));
        client.write("cached", &data).await;
        rig.flush().await;

        rig.choose_faults(move |_| Some(fault.clone()));
        let server = &rig.cluster().servers()[0];
        server.kill();
        server.start();
        let calls = async {
            client.expect("cached", &data).await;
            client.expect(&cold, "cold").await;
            client.write_synced(&new, &data).await;
        };
        timeout(20 * SECOND, calls).await.expect("the cluster serves");
        let process = server.process();
        sleep(70 * SECOND).await;
        assert!(process.is_some_and(|process| process.is_alive()), "the server has ended");
        let status = rig.status().await;
        assert!(
            status.s3_failing && rig.has_warning(&status.bucket).await,
            "{:?}",
            status.warnings
        );
        assert!(second.store.get("new").is_none(), "no owner is confirmed yet");

        rig.serve_all();
        let is_stored = async || second.store.get("new").is_some_and(|object| object.body == data);
        wait_for("the flush", MINUTE, is_stored).await;
    });
}

#[test]
fn a_sole_voter_restarts_while_the_first_bucket_is_silent() {
    restart_without_first_bucket(FaultKind::Hold);
}

/// The PUT that ends a step of an addition or a removal: in which bucket, and a part of its key.
/// The steps' commands in the Raft log are between these PUTs.
#[derive(Clone, Copy)]
enum Step {
    InFirst(&'static str),
    InSecond(&'static str),
}

/// A PUT takes effect just before its leader is killed, or when the next leader is at work.
const FATES: [FaultKind; 2] =
    [FaultKind::DelayReply { ms: 5_000 }, FaultKind::Delay { ms: LATE_PUT_MS }];
const LATE_PUT_MS: u64 = 15_000;

/// Returns a plan whose second bucket is in another shard than the user table.
fn plan_for_crashes() -> ClusterPlan {
    let mut plan = ClusterPlan { shards: 2, ..plan() };
    (plan.timings.request_valid_ms, plan.s3_features.request_lifetime) = (20_000, 20 * SECOND);
    plan
}

/// Kills the leader while `work` is at `step`. Returns when the step's PUT has met its `fate`.
async fn crash_during(rig: &Rig, step: Step, fate: FaultKind, work: impl Future<Output = ()>) {
    let stores = rig.cluster().buckets().stores();
    let (store, key) = match step {
        Step::InFirst(key) => (stores[0], key),
        Step::InSecond(key) => (stores[1], key),
    };
    store.add_rule(FaultRule::for_next_requests(Operation::Put, 1, fate).with_key_containing(key));
    let crash = async {
        wait_for(key, MINUTE, async || store.remaining_rules().is_empty()).await;
        let server = &rig.cluster().servers()[0];
        server.kill();
        sleep(SECOND).await;
        server.start();
        sleep(Duration::from_millis(LATE_PUT_MS)).await;
    };
    tokio::join!(work, crash);
}

fn crash_during_addition(step: Step) {
    for fate in FATES {
        run(async move |rig| {
            let second = start_with_second_store(rig, plan_for_crashes()).await;
            second.store.put("theirs", "theirs".into());
            crash_during(rig, step, fate, add(rig)).await;

            assert!(text_of(&rig.s3, ".ebb/users").contains(second.store.machine().name()));
            let (client, dir) = (rig.library().await, &second.directory);
            client.expect(&format!("{dir}/theirs"), "theirs").await;
            client.write(&format!("{dir}/ours"), "ours").await;
            rig.flush().await;
            assert_eq!(text_of(&second.store, "ours"), "ours");
            expect_no_file_in_first_bucket(rig, dir);
        });
    }
}

fn crash_during_removal(step: Step) {
    for fate in FATES {
        run(async move |rig| {
            let second = start_with_second_store(rig, plan_for_crashes()).await;
            second.store.put("theirs", "theirs".into());
            add(rig).await;
            let (client, dir) = (rig.library().await, &second.directory);
            client.expect(&format!("{dir}/theirs"), "theirs").await;
            client.write(&format!("{dir}/ours"), "ours").await;
            client.disconnect().await;
            crash_during(rig, step, fate, remove(rig)).await;

            assert!(!text_of(&rig.s3, ".ebb/users").contains(second.store.machine().name()));
            assert!(text_of(&second.store, ".ebb/owner").contains(r#""asleep":true"#));
            let client = rig.library().await;
            assert!(!client.exists(&format!("{dir}/ours")).await);
            add(rig).await;
            for name in ["ours", "theirs"] {
                client.expect(&format!("{dir}/{name}"), name).await;
            }
            expect_no_file_in_first_bucket(rig, dir);
        });
    }
}

#[test]
fn an_addition_survives_a_crash_of_the_leader_at_each_step() {
    use Step::{InFirst, InSecond};
    for step in [InSecond(".ebb/probe/"), InSecond(".ebb/owner"), InFirst(".ebb/users")] {
        crash_during_addition(step);
    }
}

#[test]
fn a_removal_survives_a_crash_of_the_leader_at_each_step() {
    use Step::{InFirst, InSecond};
    for step in [InSecond("ours"), InSecond(".ebb/owner"), InFirst(".ebb/users")] {
        crash_during_removal(step);
    }
}

mod long {
    use super::*;

    #[test]
    fn a_sole_voter_restarts_while_the_first_bucket_refuses() {
        restart_without_first_bucket(FaultKind::Refuse(503, "ServiceUnavailable"));
        restart_without_first_bucket(FaultKind::Denied);
    }
}
