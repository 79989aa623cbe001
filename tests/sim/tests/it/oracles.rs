//! Each oracle accepts what SEMANTICS.md allows, and fails when its property is broken.

use crate::cluster::connect;
use bytes::Bytes;
use ebb_client::{ClientError, FileOwner, InodeId};
use ebb_history::client::CallResult;
use ebb_history::history::{Answer, Failure, Kind, Name, Operation};
use ebb_metaplane_protocol::check::Repair;
use ebb_metaplane_protocol::{AdminCall, FsError};
use ebb_sim::cluster::LogReadWatch;
use ebb_sim::cluster::{ClusterPlan, SecondBucketPlan, SimCluster};
use ebb_sim::oracles::calls::{Circumstances, OpenCalls, is_error_allowed};
use ebb_sim::oracles::content::Content;
use ebb_sim::oracles::exclusion::Exclusion;
use ebb_sim::oracles::file::{FileModel, Seen};
use ebb_sim::oracles::history::TreeHistory;
use ebb_sim::oracles::ledger::{Ledger, PathState, Rule};
use ebb_sim::oracles::order::{self, Checkpoint, SavedFile};
use ebb_sim::oracles::receipt::{Moment, Promise, QueuedChanges, Receipt, Window};
use ebb_sim::oracles::{bucket, status};
use ebb_sim::os::{self, RunOptions};
use ebb_sim::s3::{Change, FaultScope, Object, S3Faults};
use ebb_sim::workload::{Activity, ClientPlan, Workload, WorkloadPlan};
use ebb_voter::sim_disk::DeviceObserver;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

fn window() -> Window {
    Window { began: Moment::now(), calm_since: Some(Duration::ZERO), has_lost_data: false }
}

fn receipt(promise: Promise) -> Rc<Receipt> {
    let receipt = Receipt::begin();
    receipt.set(promise);
    receipt
}

fn durable() -> Rc<Receipt> {
    receipt(Promise::Durable(os::now()))
}

#[track_caller]
fn expect_failure(verdict: Result<(), String>, text: &str) {
    let why = verdict.expect_err(text);
    assert!(why.contains(text), "{why}");
}

/// Runs `main`, which must make an oracle fail with this text.
fn expect_failing_run<F: Future<Output = ()> + 'static>(
    text: &str,
    main: impl FnOnce() -> F + Send,
) {
    expect_failure(os::run(RunOptions::new(0), main).result, text);
}

async fn start(activities: &[Activity]) -> (SimCluster, Workload) {
    let cluster = SimCluster::start(ClusterPlan::default()).await;
    let clients = vec![ClientPlan::mount(activities), ClientPlan::library(activities)];
    let workload = Workload::start(&cluster, WorkloadPlan { clients, ..Default::default() }).await;
    (cluster, workload)
}

/// Runs a workload until all is flushed. Then `tamper` changes the bucket at the path of a file
/// that exists, and at one that was removed.
async fn check_after(tamper: fn(&SimCluster, &str, &str)) {
    let (cluster, mut workload) = start(&[Activity::Files]).await;
    os::sleep(5 * SECOND).await;
    workload.stop().await;
    workload.flush().await;
    let (ledger, paths) = (workload.ledger(), workload.ledger().paths(""));
    let has_bytes = |path: &&String| cluster.s3().get(path).is_some_and(|o| !o.body.is_empty());
    let is_removed = |path: &&String| matches!(ledger.state(path), PathState::Absent);
    let (present, removed) = (paths.iter().find(has_bytes), paths.iter().find(is_removed));
    tamper(&cluster, present.expect("a file"), removed.expect("a removed file"));
    workload.check().await;
}

#[test]
fn all_activities_pass_without_faults() {
    ebb_sim::test(|| async {
        let mut plan = ClusterPlan { shards: 2, ..ClusterPlan::default() };
        plan.limits.inline_bytes_max = 1 << 20;
        let (cluster, (hoard, others)) =
            (SimCluster::start(plan).await, Activity::ALL.split_last().expect("some"));
        let clients = vec![
            ClientPlan::library(others),
            ClientPlan { user: Some("ada"), ..ClientPlan::mount(others) },
            ClientPlan { user: Some("bob"), ..ClientPlan::library(&[*hoard]) },
        ];
        let plan = WorkloadPlan {
            clients,
            has_other_writer: true,
            crowd_sessions: 2,
            crowd_calls: 5,
            ..WorkloadPlan::default()
        };
        let workload = Workload::start(&cluster, plan).await;
        workload.stop().await;
        workload.check().await;
    });
}

#[test]
fn a_missing_object_is_found() {
    expect_failing_run("it is missing", || {
        check_after(|cluster, path, _| cluster.s3().delete(path))
    });
}

#[test]
fn one_wrong_byte_in_the_bucket_is_found() {
    expect_failing_run("at offset 0 there is", || {
        check_after(|cluster, path, _| {
            let mut bytes = cluster.s3().get(path).expect("an object").body.to_vec();
            bytes[0] ^= 1;
            cluster.s3().put(path, bytes.into());
        })
    });
}

#[test]
fn a_removed_file_that_comes_back_is_found() {
    expect_failing_run("it exists", || {
        check_after(|cluster, _, removed| drop(cluster.s3().put(removed, Bytes::new())))
    });
}

#[test]
fn a_temporary_object_that_stays_is_found() {
    expect_failing_run("is in the bucket, but not in the tree", || {
        check_after(|cluster, _, _| drop(cluster.s3().put(".ebb/stage/1", Bytes::new())))
    });
}

#[test]
fn a_call_that_fails_without_a_fault_is_found() {
    expect_failing_run("may not fail with", || async {
        let (cluster, workload) = start(&[Activity::Names]).await;
        os::sleep(SECOND).await;
        // The run doesn't know of this fault.
        let server = cluster.servers()[0].machine();
        cluster.client_machines()[0].set_unreachable(server, true);
        workload.stop().await;
    });
}

#[test]
fn a_small_file_that_waits_for_its_upload_is_found() {
    expect_failing_run("is not in the bucket", || async {
        let (cluster, _workload) = start(&[Activity::Uploads]).await;
        let (scope, delay_max) = (FaultScope::Only(ebb_bucket::Operation::Put), 100 * SECOND);
        cluster.s3().set_faults(S3Faults {
            scope,
            slow_share: 1.0,
            delay_max,
            ..Default::default()
        });
        // The first round begins after a random pause.
        os::sleep(300 * SECOND).await;
    });
}

/// In protocol version 2, each new file of a name began to wait anew.
#[test]
fn a_replaced_file_that_never_reaches_the_bucket_is_found() {
    expect_failing_run("is replaced since", || async {
        let mut plan = ClusterPlan { begins_with_oldest_version: true, ..ClusterPlan::default() };
        plan.timings.finish_upgrade_after_ms = 3_600_000;
        let cluster = SimCluster::start(plan).await;
        let clients = vec![ClientPlan::library(&[Activity::Replaces])];
        let _workload =
            Workload::start(&cluster, WorkloadPlan { clients, ..Default::default() }).await;
        os::sleep(300 * SECOND).await;
    });
}

#[test]
fn a_node_that_loses_its_lease_without_a_fault_is_found() {
    expect_failing_run("has lost its lease", || async {
        let (cluster, _workload) = start(&[]).await;
        cluster.nodes()[0].machine().set_unreachable(cluster.servers()[0].machine(), true);
        os::sleep(10 * SECOND).await;
    });
}

/// Checks a history of two checkpoints. `name` stores a file, and `-name` deletes it.
fn check_order(history: &str) -> Result<(), String> {
    let file = |path: String, step| SavedFile { path, content: Content::new(step), size: 8 };
    let checkpoints = [1, 2].map(|step| Checkpoint {
        files: vec![file(format!("shard{step}"), step)],
        marker: Some(file(format!("marker{step}"), step)),
        pointer: Some(file("latest".into(), step)),
        removed_at: None,
    });
    let change = |word: &str| {
        let file = word.trim_start_matches('-');
        let (name, step) = file.split_at(file.len() - 1);
        let body = Content::new(step.parse().expect("a step")).bytes(0..8).into();
        let (etag, metadata, headers) = Default::default();
        let object = Object { body, etag, metadata, headers, last_modified_s: 0 };
        let key = if name == "latest" { name.to_owned() } else { format!("{name}{step}") };
        let after = (!word.starts_with('-')).then_some(object);
        Change { time: Duration::ZERO, key, by: None, before: None, after }
    };
    order::check(&checkpoints, &Vec::from_iter(history.split(' ').map(change))).map(drop)
}

#[test]
fn checkpoints_that_reach_the_bucket_out_of_order_are_found() {
    let after_first = |rest: &str| check_order(&format!("shard1 marker1 latest1 {rest}"));
    assert_eq!(after_first("shard2 marker2 latest2 -shard1 -marker1"), Ok(()));
    expect_failure(after_first("marker2"), "the marker marker2 is before shard2");
    expect_failure(after_first("latest2"), "the pointer latest lacks shard2");
    expect_failure(after_first("shard2 marker2 -shard1"), "the pointer latest lacks shard1");
    expect_failure(after_first("shard2 -marker1"), "no whole checkpoint any more");
}

#[test]
fn a_heap_that_outgrows_its_bounds_is_found() {
    expect_failing_run("the heap of meta-1", || async {
        let (cluster, _workload) = start(&[Activity::Files]).await;
        os::sleep(5 * SECOND).await;
        let server = cluster.servers()[0].process().expect("it runs");
        server.spawn(async { drop(std::hint::black_box(vec![0u8; 100 << 20])) }).await;
        os::sleep(SECOND).await;
    });
}

#[test]
fn a_block_counts_for_the_process_that_has_allocated_it_until_any_frees_it() {
    ebb_sim::test(|| async {
        let process = os::Machine::new("other").start_process("other");
        for _ in 0..3 {
            let block = process.spawn(async { vec![0u8; 8 << 20] }).await;
            drop(std::hint::black_box(block));
        }
        process.spawn(async { os::uncharged(|| vec![0u8; 32 << 20]) }).await;
        assert_eq!(process.heap_peak_bytes() >> 20, 8);
        assert_eq!(os::Process::current().heap_peak_bytes() >> 20, 0);
    });
}

#[test]
fn a_long_read_of_the_log_is_found() {
    let read_entries = |count: usize| async move {
        let (watch, path) = (LogReadWatch::default(), Path::new("/meta/log/1.log"));
        // The task that opens the log reads all of it.
        (0..9).for_each(|_| watch.read(path, 1 << 20));
        let reads = async move {
            for _ in 0..2 {
                watch.begin_blocking_work();
                (0..count).for_each(|_| watch.read(path, 700 << 10));
            }
        };
        os::Process::current().spawn(reads).await;
    };
    ebb_sim::test(|| read_entries(2));
    expect_failing_run("a read of the log goes on", || read_entries(3));
}

#[test]
fn a_follower_that_stays_behind_is_found() {
    ebb_sim::test(|| async {
        let cluster = SimCluster::start(ClusterPlan::default().without_nodes()).await;
        let Ok(ebb_metaplane_protocol::AdminReply::Voters(mut voters)) =
            cluster.admin(AdminCall::Voters).await
        else {
            panic!("no voters");
        };
        let mut watch = status::MildFaultWatch::default();
        voters[0].lag = Some(100);
        watch.check_voters(0, &voters).expect("it may still catch up");
        os::sleep(61 * SECOND).await;
        expect_failure(watch.check_voters(0, &voters), "doesn't catch up");
    });
}

#[test]
fn an_object_in_the_wrong_bucket_is_found_even_after_its_delete() {
    let wrong_keys = [
        (0, "home/a"),
        (0, "s0/a"),
        (0, "\0id/a"),
        (1, "a0/a"),
        (1, "s0/home/a"),
        (1, ".ebb/users"),
    ];
    for (index, key) in wrong_keys {
        ebb_sim::test(move || async move {
            let second_bucket = Some(SecondBucketPlan::default());
            let plan = ClusterPlan { second_bucket, ..ClusterPlan::default().without_nodes() };
            let cluster = SimCluster::start(plan).await;
            let buckets = cluster.buckets();
            for path in ["a0/a", "s0/", "s0/home/a", "s0/.ebb/owner"] {
                buckets.put(path, Bytes::new());
            }
            bucket::check_separation(buckets, &["home/"]).expect("each in its bucket");
            let store = buckets.stores()[index];
            store.put(key, Bytes::new());
            store.delete(key);
            expect_failure(bucket::check_separation(buckets, &["home/"]), "has got the key");
        });
    }
}

#[test]
fn the_checks_of_the_final_state_find_each_damage() {
    ebb_sim::test(|| async {
        let cluster = SimCluster::start(ClusterPlan::default()).await;
        let (fs, buckets) = (connect(&cluster).await, cluster.buckets());
        buckets.put("theirs", Bytes::from_static(b"theirs"));
        fs.write_file(b"/theirs", b"ours", 0o644, FileOwner::default()).await.expect("written");
        let mut status = cluster.status().await;
        let work = status::unfinished_work(&status, &cluster);
        assert!(work.iter().any(|what| what.starts_with("dirty inodes")), "{work:?}");
        status::check_bounds(&status, cluster.plan()).expect("within the bounds");
        status.session_count = u64::MAX;
        expect_failure(status::check_bounds(&status, cluster.plan()), "sessions");

        let tree = bucket::read_tree(&fs).await.expect("a tree");
        expect_failure(
            bucket::check_against_tree(buckets, &tree),
            "has 4 bytes, but 6 in the bucket",
        );
        expect_failure(bucket::check_bytes(buckets, "theirs", b"thens"), "at offset 3");
        bucket::check_other_writers_objects(buckets, &[]).expect("not flushed yet");
        cluster
            .admin(AdminCall::Flush { inode: InodeId::ROOT, wait: true })
            .await
            .expect("flushed");
        expect_failure(bucket::check_other_writers_objects(buckets, &[]), "theirs is damaged");

        status::fsck(&cluster).await.expect("sound");
        let wrong_inode_count = Repair::Count { counter: 8, by: 5, repairs: 0 };
        cluster.admin(AdminCall::Repair(vec![wrong_inode_count])).await.expect("applied");
        expect_failure(status::fsck(&cluster).await, "has found");
    });
}

#[test]
fn a_read_must_show_closed_writes_and_may_show_open_ones() {
    ebb_sim::test(|| async {
        let ledger = Ledger::default();
        let [first, second, never] = [(); 3].map(|()| ledger.new_content());
        let (file, write) = (FileModel::new(first, 100), Receipt::begin());
        ledger.record("f", Some(&file), &durable());
        file.record_write(0..200, second, &write);
        let check = |bytes: &[u8]| ledger.check("f", &[Seen::whole(bytes)], window());
        let mixed = [first.bytes(0..50), second.bytes(50..150), vec![0; 10]].concat();
        for allowed in [first.bytes(0..100), second.bytes(0..200), mixed] {
            check(&allowed).expect("the write is in progress");
        }
        expect_failure(check(&never.bytes(0..100)), "content #3 of offset 0");
        expect_failure(check(&first.bytes(8..108)), "content #1 of offset");
        expect_failure(check(&[0; 100]), "there is zeros");
        expect_failure(ledger.check("f", &[], window()), "it is missing");
        write.set(Promise::Durable(os::now()));
        expect_failure(check(&first.bytes(0..100)), "the size is 100");
        expect_failure(check(&[first.bytes(0..8), second.bytes(8..200)].concat()), "at offset 0");
    });
}

#[test]
fn a_read_must_not_mix_two_puts() {
    ebb_sim::test(|| async {
        let ledger = Ledger::default();
        let [old, new] = [(); 2].map(|()| ledger.new_content());
        ledger.record("f", Some(&FileModel::new(old, 64)), &durable());
        ledger.record("f", Some(&FileModel::new(new, 64)), &Receipt::begin());
        let check = |bytes: &[u8]| ledger.check("f", &[Seen::whole(bytes)], window());
        check(&old.bytes(0..64)).and(check(&new.bytes(0..64))).expect("either");
        expect_failure(check(&[old.bytes(0..32), new.bytes(32..64)].concat()), "f is wrong");
    });
}

#[test]
fn a_read_and_a_change_of_the_same_time_keep_their_order() {
    ebb_sim::test(|| async {
        let (ledger, earlier_read) = (Ledger::default(), window());
        ledger.record("f", Some(&FileModel::empty()), &durable());
        ledger.check("f", &[], earlier_read).expect("the read has begun first");
        expect_failure(ledger.check("f", &[], window()), "it is missing");
    });
}

#[test]
fn a_queued_file_may_be_missing_only_after_its_session() {
    ebb_sim::test(|| async {
        let (ledger, queued) = (Ledger::default(), Rc::new(QueuedChanges::default()));
        let closed = receipt(Promise::Queued(os::now(), Rc::clone(&queued)));
        ledger.record("f", Some(&FileModel::empty()), &closed);
        expect_failure(ledger.check("f", &[], window()), "it is missing");
        os::sleep(30 * SECOND).await;
        ledger.check("f", &[], window()).expect("its client may be dead");
        ledger.set_rule("tree", Some(Rule::Prefix(vec!["f".into(), "g".into()])));
        expect_failure(ledger.check_rules(|path| path == "g"), "f before it is lost");
        queued.durable_at.set(Some(os::now()));
        expect_failure(ledger.check("f", &[], window()), "it is missing");
    });
}

#[test]
fn another_writers_object_is_due_after_five_seconds_without_faults() {
    ebb_sim::test(|| async {
        let ledger = Ledger::default();
        ledger.record("f", Some(&FileModel::empty()), &receipt(Promise::Outside(Some(os::now()))));
        ledger.check("f", &[], window()).expect("not due yet");
        os::sleep(6 * SECOND).await;
        ledger.check("f", &[], Window { calm_since: None, ..window() }).expect("S3 may be away");
        expect_failure(ledger.check("f", &[], window()), "it is missing");
    });
}

#[test]
fn a_lost_directory_is_found_unless_its_client_died_with_it() {
    ebb_sim::test(|| async {
        for is_queued in [false, true] {
            let (tree, parent, name) = (TreeHistory::new([1, 2]), 1, Name(0));
            let seen =
                ebb_history::history::Seen { inode: 3, kind: Kind::Directory, size: 0, links: 2 };
            let queued = is_queued.then(Rc::default);
            let call = tree.begin(Operation::Mkdir { parent, name });
            tree.end(call, CallResult::Answer(Answer::Seen(seen)), queued);
            os::sleep(SECOND).await;
            let call = tree.begin(Operation::Lookup { parent, name });
            tree.end(call, CallResult::Answer(Answer::Failed(Failure::NotFound)), None);
            assert_eq!(tree.check(None, false).is_ok(), is_queued);
        }
    });
}

#[test]
fn a_file_gets_a_new_inode_number_only_when_a_node_is_given_up() {
    ebb_sim::test(|| async {
        let (tree, parent, name) = (TreeHistory::new([1, 2]), 1, Name(0));
        let file =
            |inode| ebb_history::history::Seen { inode, kind: Kind::File, size: 0, links: 1 };
        let start = os::now();
        os::sleep(2 * SECOND).await;
        let call = tree.begin(Operation::Create { parent, name, exclusive: true });
        tree.end(call, CallResult::Answer(Answer::Opened { seen: file(3), created: true }), None);
        os::sleep(3 * SECOND).await;
        let call = tree.begin(Operation::Lookup { parent, name });
        tree.end(call, CallResult::Answer(Answer::Seen(file(4))), None);

        let check_with_loss_at =
            |s| tree.check(Some(&(start + s * SECOND..start + (s + 1) * SECOND)), false);
        check_with_loss_at(3).expect("the file was given up");
        for verdict in [tree.check(None, false), check_with_loss_at(0), check_with_loss_at(6)] {
            expect_failure(verdict, "not linearizable");
        }
    });
}

#[test]
fn overlaps_hangs_and_early_errors_are_found() {
    ebb_sim::test(|| async {
        let appends = Exclusion::default();
        appends.check("appends", 0..5).and(appends.check("appends", 5..9)).expect("in a row");
        expect_failure(appends.check("appends", 8..12), "appends overlap");

        let calls = OpenCalls::default();
        let _open = calls.begin("fsync");
        expect_failure(calls.wait_for_all(SECOND).await, "fsync");

        let outage = ClientError::Metadata("no reply".into());
        let around = Circumstances { took: 60 * SECOND, had_faults: true, ..Default::default() };
        assert!(is_error_allowed(&outage, around));
        assert!(!is_error_allowed(&outage, Circumstances { took: SECOND, ..around }));
        assert!(!is_error_allowed(&outage, Circumstances { had_faults: false, ..around }));
        assert!(!is_error_allowed(&ClientError::Stale, around));
        assert!(!is_error_allowed(&FsError::NotFound.into(), around));
    });
}

#[test]
fn the_workload_reaches_a_late_removal_of_a_claimed_file() {
    let has_claim = |seed| {
        let outcome = os::run(RunOptions::new(seed), || async {
            let cluster = SimCluster::start(ClusterPlan::default().without_nodes()).await;
            let (trees, reads) = ([Activity::Trees], [Activity::Reads]);
            let clients = vec![ClientPlan::mount(&trees), ClientPlan::library(&reads)];
            let plan = WorkloadPlan { clients, strikes_max: 2, ..WorkloadPlan::default() };
            let workload = Workload::start(&cluster, plan).await;
            cluster.record_fault(ebb_sim::cluster::Severity::Severe);
            os::sleep(90 * SECOND).await;
            cluster.heal().await;
            workload.stop().await;
            workload.check().await;
        });
        outcome.result.unwrap_or_else(|why| panic!("seed {seed}: {why}"));
        let has = |what| outcome.counts.get(what).is_some_and(|count| *count > 0);
        println!("seed {seed}: {:?}", outcome.counts);
        has("claimed files") && has("late queues")
    };
    assert!((0..20).any(has_claim));
}
