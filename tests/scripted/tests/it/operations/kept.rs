//! Kept paths (`ebb warm --keep`, R287). `tests/e2e/kept.py` has the commands, and `ebb down`.

use super::rig::{MIB, MINUTE, Rig, only_if, plan, random_bytes, run, run_for, wait_for};
use crate::common::SECOND;
use ebb_bucket::Operation::Get;
use ebb_client::{ClientConfig, Cluster, FileOwner, InodeId};
use ebb_dataplane_protocol::token::Token;
use ebb_metaplane_protocol::keep::KEPT_PATHS_MAX;
use ebb_metaplane_protocol::user_table::{QuotaLimits, UserTable, UserTableChange};
use ebb_metaplane_protocol::warm::WarmProgress;
use ebb_metaplane_protocol::{AdminCall, AdminReply, FsResult, UnixNanos};
use ebb_sim::cluster::{ClusterPlan, SecondBucketPlan};
use ebb_sim::s3::FaultKind;
use std::time::Duration;
use tokio::time::sleep;

const HOUR: Duration = Duration::from_secs(3_600);
const FILE_BYTES: usize = 2 * MIB;
const NODE_BYTES: usize = 64 * MIB;

/// Returns a plan with nodes that can keep about twelve files each.
fn small_nodes(nodes: u32) -> ClusterPlan {
    let mut plan =
        ClusterPlan { nodes, cores: 1, node_capacity_bytes: NODE_BYTES as u64, ..plan() };
    plan.limits.dram_bytes = MIB as u64;
    plan
}

fn put_files(rig: &Rig, dir: &str, count: usize) {
    let body = random_bytes(FILE_BYTES);
    (0..count).for_each(|n| rig.put_in_parts(&format!("{dir}/{n}"), &body));
}

async fn change(rig: &Rig, change: UserTableChange) -> FsResult<AdminReply> {
    Box::pin(rig.cluster().admin(AdminCall::Change(change))).await
}

/// Does what `ebb warm --keep --wait` does.
async fn keep(rig: &Rig, path: &str) -> WarmProgress {
    change(rig, UserTableChange::Keep(path.into())).await.expect("the path is kept");
    result_of(rig, path).await
}

async fn stop_keeping(rig: &Rig, path: &str) {
    change(rig, UserTableChange::StopKeeping(path.into())).await.expect("the path was kept");
}

/// Waits until a kept path's run is done.
async fn result_of(rig: &Rig, path: &str) -> WarmProgress {
    loop {
        let kept = rig.status().await.kept.into_iter().find(|kept| kept.path == path);
        match kept.expect("a kept path").progress {
            progress if progress.is_done => return progress,
            _ => sleep(SECOND / 5).await,
        }
    }
}

#[track_caller]
fn assert_complete(progress: &WarmProgress, file_count: usize) {
    let found = (progress.first_error.as_deref(), progress.fetched_bytes);
    assert_eq!(found, (None, (file_count * FILE_BYTES) as u64), "{progress:?}");
}

/// Reads other files of this many times a node's size. It reads each twice, because the cache
/// resists a plain scan without any mark.
async fn scan(rig: &Rig, node_count: usize) {
    let (client, file_count) = (rig.library().await, node_count * NODE_BYTES / FILE_BYTES);
    for n in 0..file_count {
        let path = format!("scan/{n}");
        client.read(&path).await;
        client.read(&path).await;
    }
}

/// Reads the files of `dir`, and returns the number of GETs for that.
async fn gets_to_read(rig: &Rig, dir: &str) -> usize {
    let client = rig.library().await;
    rig.forget_requests();
    for name in client.names(dir).await {
        let key = format!("{dir}/{name}");
        client.expect(&key, rig.s3.get(&key).expect("an object").body).await;
    }
    rig.seen(Get, dir).len()
}

#[test]
fn kept_data_outlasts_a_scan_of_ten_times_the_cache() {
    run(async |rig| {
        put_files(rig, "kept", 10);
        put_files(rig, "warm", 2);
        put_files(rig, "scan", 320);
        rig.start(small_nodes(1)).await;
        assert_complete(&keep(rig, "kept").await, 10);
        rig.warm(rig.library().await.stat("warm").await.inode).await;
        scan(rig, 10).await;
        assert_eq!(gets_to_read(rig, "kept").await, 0);
        assert!(gets_to_read(rig, "warm").await > 0, "the scan evicted nothing");
    });
}

#[test]
fn kept_files_outlast_a_scan_of_more_files_than_the_metadata_holds() {
    run(async |rig| {
        put_files(rig, "kept", 3);
        (0..600).for_each(|n| rig.put(&format!("scan/{n}"), "text"));
        let mut plan = small_nodes(1);
        plan.limits.inodes_max = 200;
        rig.start(plan).await;
        keep(rig, "kept").await;
        rig.warm(rig.library().await.stat("scan").await.inode).await;
        wait_for("evictions", MINUTE, async || rig.status().await.inodes <= 200).await;
        assert_eq!(gets_to_read(rig, "kept").await, 0);
    });
}

#[test]
fn a_kept_path_with_too_many_files_is_fetched_once_and_the_status_warns() {
    run(async |rig| {
        (0..600).for_each(|n| rig.put(&format!("kept/{n}"), "text"));
        let mut plan = small_nodes(1);
        plan.limits.inodes_max = 200;
        rig.start(plan).await;
        assert_eq!(keep(rig, "kept").await.fetched_bytes, 200 / 8 * 4);
        assert!(rig.has_warning("it has more than 25 files").await);
        rig.forget_requests();
        sleep(3 * MINUTE).await;
        assert_eq!(rig.seen(Get, "kept").len(), 0);
    });
}

#[test]
fn a_kept_symbolic_link_is_an_error() {
    run(async |rig| {
        put_files(rig, "v1", 1);
        rig.start(small_nodes(1)).await;
        let (client, owner) = (rig.library().await, FileOwner { uid: 0, gid: 0 });
        client.fs.symlink(InodeId::ROOT, b"latest", b"v1", owner).await.expect("a link");
        keep(rig, "latest").await;
        assert!(rig.has_warning("/latest is not all in the cache: it is a symbolic link").await);
    });
}

#[test]
fn too_much_kept_data_is_fetched_once_and_the_status_warns() {
    run(async |rig| {
        put_files(rig, "kept", 64);
        put_files(rig, "scan", 64);
        rig.start(small_nodes(1)).await;
        let first = keep(rig, "kept").await;
        let half = rig.status().await.nodes[0].cores[0].capacity_bytes / 2;
        assert!((half - FILE_BYTES as u64..=half).contains(&first.fetched_bytes), "{first:?}");
        assert_eq!(first.total_bytes, 64 * FILE_BYTES as u64, "sizing needs the whole size");
        assert!(rig.has_warning("the kept path /kept is not all in the cache").await);
        assert!(rig.has_warning("only half of each node").await);

        scan(rig, 2).await;
        assert_eq!(rig.seen(Get, "kept").len() as u64, first.fetched_bytes / FILE_BYTES as u64);
        rig.forget_requests();
        assert_eq!(keep(rig, "kept").await.fetched_bytes, first.fetched_bytes);
        sleep(2 * MINUTE).await;
        assert_eq!(rig.seen(Get, "kept").len(), 0);
    });
}

#[test]
fn writers_get_the_space_of_kept_data() {
    run(async |rig| {
        put_files(rig, "kept", 10);
        rig.start(small_nodes(1)).await;
        keep(rig, "kept").await;
        rig.choose_faults(|r| {
            only_if(r.key.starts_with("new"), FaultKind::Refuse(503, "SlowDown"))
        });
        let bytes = rig.status().await.nodes[0].cores[0].capacity_bytes as usize / 4 * 3;
        rig.library().await.write_synced("new", random_bytes(bytes)).await;
        let has_evicted = async || rig.status().await.nodes[0].cores[0].evicted_bytes > 0;
        wait_for("a heartbeat that shows the eviction", MINUTE, has_evicted).await;
        rig.serve_all();
        rig.flush().await;
    });
}

#[test]
fn a_path_that_is_no_longer_kept_leaves_its_space_to_others_at_once() {
    run(async |rig| {
        for (dir, count) in [("old", 9), ("new", 9), ("stays", 2), ("scan", 64)] {
            put_files(rig, dir, count);
        }
        rig.start(small_nodes(1)).await;
        keep(rig, "stays").await;
        keep(rig, "old").await;
        stop_keeping(rig, "old").await;
        assert_complete(&keep(rig, "new").await, 9);
        assert_complete(&result_of(rig, "stays").await, 2);
        scan(rig, 2).await;
        assert_eq!(gets_to_read(rig, "stays").await + gets_to_read(rig, "new").await, 0);
    });
}

#[test]
fn a_path_that_is_no_longer_kept_is_ordinary_data_after_ten_minutes() {
    run_for(HOUR, async |rig| {
        for (dir, count) in [("old", 2), ("stays", 2), ("scan", 64)] {
            put_files(rig, dir, count);
        }
        rig.start(small_nodes(1)).await;
        keep(rig, "old").await;
        keep(rig, "stays").await;
        stop_keeping(rig, "old").await;
        sleep(11 * MINUTE).await;
        scan(rig, 2).await;
        assert_eq!(gets_to_read(rig, "stays").await, 0);
        assert!(gets_to_read(rig, "old").await > 0, "it is still kept");
    });
}

#[test]
fn a_path_stays_kept_while_it_waits_for_its_renewal() {
    run(async |rig| {
        for (dir, count) in [("old", 2), ("stays", 2), ("scan", 64)] {
            put_files(rig, dir, count);
        }
        let slow = ["a", "b", "c", "d", "e"];
        slow.iter().for_each(|dir| rig.put(&format!("{dir}/slow"), "text"));
        rig.start(small_nodes(1)).await;
        keep(rig, "old").await;
        keep(rig, "stays").await;
        let hold_all_but = |free: &'static str| {
            rig.choose_faults(move |request| {
                let is_slow = request.key.ends_with("/slow") && request.key != free;
                only_if(request.operation == Get && is_slow, FaultKind::Hold)
            });
        };
        // Four slow paths take all turns. The fifth is before `stays` in the queue, and its mark
        // tells the core of the removal.
        hold_all_but("");
        for dir in slow {
            change(rig, UserTableChange::Keep(dir.into())).await.expect("the path is kept");
            sleep(SECOND).await;
        }
        stop_keeping(rig, "old").await;
        sleep(3 * SECOND).await;
        hold_all_but("a/slow");
        sleep(SECOND).await;
        scan(rig, 2).await;
        assert_eq!(gets_to_read(rig, "stays").await, 0);
        rig.serve_all();
    });
}

#[test]
fn kept_data_returns_after_a_lost_node_and_after_an_election() {
    run(async |rig| {
        put_files(rig, "kept", 10);
        rig.start(ClusterPlan { servers: 3, ..small_nodes(2) }).await;
        keep(rig, "kept").await;
        rig.forget_requests();
        let node = &rig.cluster().nodes()[0];
        Box::pin(rig.cluster().lose_node_disk(node, true)).await;
        Box::pin(rig.cluster().heal()).await;
        assert_complete(&result_of(rig, "kept").await, 10);
        assert!(!rig.seen(Get, "kept").is_empty(), "nothing came back");
        assert_eq!(gets_to_read(rig, "kept").await, 0);

        rig.admin(AdminCall::Evict { inode: rig.library().await.stat("kept").await.inode }).await;
        let leader = rig.cluster().leader(0).await;
        leader.kill();
        assert_complete(&result_of(rig, "kept").await, 10);
        assert_eq!(gets_to_read(rig, "kept").await, 0);
        leader.start();
    });
}

#[test]
fn kept_data_waits_for_a_node_that_restarts_but_not_for_ever() {
    run_for(HOUR, async |rig| {
        put_files(rig, "kept", 10);
        rig.start(ClusterPlan { starts_substitutes: false, ..small_nodes(3) }).await;
        keep(rig, "kept").await;
        rig.forget_requests();
        for node in rig.cluster().nodes() {
            node.stop().await;
            sleep(MINUTE / 2).await;
            node.start();
            sleep(MINUTE / 2).await;
        }
        assert_complete(&result_of(rig, "kept").await, 10);
        assert_eq!(rig.seen(Get, "kept").len(), 0);

        let node = rig.cluster().nodes().remove(0);
        node.stop().await;
        let is_done = async || rig.status().await.kept[0].progress.is_done;
        wait_for("a run without that node", 6 * MINUTE, is_done).await;
        assert_eq!(gets_to_read(rig, "kept").await, 0);
        node.start();
        Box::pin(rig.cluster().wait_until_settled()).await;
    });
}

#[test]
fn kept_data_stays_kept_if_its_node_restarts_at_once() {
    run_for(HOUR, async |rig| {
        put_files(rig, "kept", 10);
        put_files(rig, "scan", 2 * NODE_BYTES / FILE_BYTES);
        rig.start(ClusterPlan { starts_substitutes: false, ..small_nodes(1) }).await;
        keep(rig, "kept").await;
        let node = rig.cluster().nodes().remove(0);
        node.kill();
        node.start();
        sleep(MINUTE / 2).await;
        scan(rig, 2).await;
        assert_eq!(gets_to_read(rig, "kept").await, 0);
    });
}

#[test]
fn the_line_of_a_kept_path_has_its_age_and_notices_an_eviction() {
    run_for(HOUR, async |rig| {
        put_files(rig, "kept", 3);
        put_files(rig, "other", 1);
        rig.start(small_nodes(1)).await;
        keep(rig, "kept").await;
        let client = rig.library().await;
        sleep(5 * MINUTE).await;
        rig.admin(AdminCall::Evict { inode: client.stat("other").await.inode }).await;
        sleep(5 * SECOND).await;
        assert!((300_000..320_000).contains(&rig.status().await.kept[0].age_ms));
        rig.admin(AdminCall::Evict { inode: client.stat("kept/1").await.inode }).await;
        let progress = rig.status().await.kept.remove(0).progress;
        assert!(!progress.is_done && progress.fetched_bytes < progress.total_bytes, "{progress:?}");
        assert_complete(&result_of(rig, "kept").await, 3);
        assert!(rig.status().await.kept[0].age_ms < 5_000);
        assert_eq!(gets_to_read(rig, "kept").await, 0);
    });
}

#[test]
fn a_warm_succeeds_only_if_its_data_stays_in_the_cache() {
    run(async |rig| {
        put_files(rig, "fits", 20);
        put_files(rig, "large", 40);
        rig.start(small_nodes(1)).await;
        let client = rig.library().await;
        assert_complete(&rig.warm(client.stat("fits").await.inode).await, 20);
        assert_eq!(gets_to_read(rig, "fits").await, 0);
        let error = rig.warm(client.stat("large").await.inode).await.first_error;
        assert!(error.as_ref().is_some_and(|why| why.contains("doesn't fit")), "{error:?}");
    });
}

#[test]
fn kept_data_that_was_too_much_fits_after_growth() {
    run(async |rig| {
        put_files(rig, "kept", 24);
        rig.start(ClusterPlan { pg_count: 64, ..small_nodes(1) }).await;
        assert!(keep(rig, "kept").await.first_error.is_some());
        rig.scale(4).await;
        assert_complete(&result_of(rig, "kept").await, 24);
        assert!(!rig.has_warning("kept path").await);
    });
}

#[test]
fn new_replaced_and_evicted_files_are_kept_within_an_hour() {
    run_for(2 * HOUR, async |rig| {
        put_files(rig, "kept", 10);
        put_files(rig, "scan", 64);
        rig.start(small_nodes(1)).await;
        keep(rig, "kept").await;
        let client = rig.library().await;
        // Both sets of files don't fit, so removed files must free their share.
        for n in 1..10 {
            client.unlink(&format!("kept/{n}")).await;
            client.write_synced(&format!("kept/new-{n}"), random_bytes(FILE_BYTES)).await;
        }
        client.disconnect().await;
        rig.flush().await;
        rig.admin(AdminCall::Evict { inode: ebb_client::InodeId::ROOT }).await;
        sleep(HOUR + MINUTE).await;
        assert_complete(&result_of(rig, "kept").await, 10);
        scan(rig, 2).await;
        assert_eq!(gets_to_read(rig, "kept").await, 0);
    });
}

#[test]
fn a_file_that_is_not_flushed_yet_is_kept_afterwards() {
    run(async |rig| {
        put_files(rig, "scan", 64);
        rig.start(small_nodes(1)).await;
        let client = rig.library().await;
        client.mkdir("kept").await;
        client.write_synced("kept/new", random_bytes(FILE_BYTES)).await;
        assert_complete(&keep(rig, "kept/new").await, 1);
        rig.flush().await;
        scan(rig, 2).await;
        assert_eq!(gets_to_read(rig, "kept").await, 0);
    });
}

#[test]
fn a_missing_kept_path_is_named_and_needs_no_node() {
    run(async |rig| {
        put_files(rig, "kept", 2);
        rig.start(small_nodes(1)).await;
        let client = rig.library().await;
        let missing = client.fs.set_path_kept(b"/missing", true).await;
        assert_eq!(missing.expect_err("there is no such path").errno(), libc::ENOENT);
        keep(rig, "kept").await;
        client.rename("kept", "away").await;
        rig.flush().await;
        rig.scale(0).await;
        let progress = result_of(rig, "kept").await;
        assert!(progress.is_listed && progress.total_bytes == 0, "{progress:?}");
        assert!(rig.has_warning("/kept is not all in the cache: it doesn't exist").await);

        client.rename("away", "kept").await;
        let is_found = async || rig.status().await.kept[0].progress.file_count == 2;
        wait_for("the path to be found", 2 * MINUTE, is_found).await;
        sleep(MINUTE).await;
        assert_eq!(rig.status().await.desired_nodes, 0, "a run has started a node");
        assert_complete(&keep(rig, "kept").await, 2);
    });
}

#[test]
fn kept_paths_cover_all_shards_and_added_buckets() {
    run(async |rig| {
        let second_bucket = Some(SecondBucketPlan { shard: 1, ..Default::default() });
        let plan = ClusterPlan { shards: 2, second_bucket, ..small_nodes(1) };
        let dirs = [0, 1].map(|shard| plan.top_level_name("d", shard));
        dirs.iter().for_each(|dir| put_files(rig, dir, 2));
        rig.start(plan).await;
        let second = rig.cluster().second_bucket().expect("a second bucket");
        second.store.put("file", random_bytes(FILE_BYTES));
        super::buckets::add(rig).await;
        for (path, file_count) in [(&dirs[0], 2), (&dirs[1], 2), (&second.directory, 1)] {
            assert_complete(&keep(rig, path).await, file_count);
            stop_keeping(rig, path).await;
        }
        assert_complete(&keep(rig, "").await, 5);
    });
}

#[test]
fn many_kept_paths_do_not_hold_up_an_ordinary_warm() {
    run(async |rig| {
        for n in 0..40 {
            (0..16).for_each(|file| rig.put(&format!("kept/{n}/{file}"), "text"));
        }
        rig.put("other", "text");
        rig.start(small_nodes(1)).await;
        rig.choose_faults(|r| {
            only_if(r.operation == Get && r.key.starts_with("kept"), FaultKind::Delay { ms: 1_500 })
        });
        for n in 0..40 {
            change(rig, UserTableChange::Keep(format!("kept/{n}"))).await.expect("kept");
        }
        sleep(3 * SECOND).await;
        let inode = rig.library().await.stat("other").await.inode;
        let before = rig.seen(Get, "kept").len();
        rig.warm(inode).await;
        let passed = rig.seen(Get, "kept").len() - before;
        assert!(passed <= 6 * 16 && before + passed < 40 * 16, "it waited for {passed} files");
    });
}

#[test]
fn the_volumes_owner_has_kept_bytes_in_the_bill() {
    run(async |rig| {
        put_files(rig, "ada/model", 4);
        rig.start(small_nodes(1)).await;
        add_user(rig, false).await;
        let (owner, limits) = (Some("ada".into()), QuotaLimits::default());
        let volume = UserTableChange::CreateVolume { path: "ada".into(), owner, limits };
        change(rig, volume).await.expect("a volume");
        keep(rig, "ada/model").await;
        sleep(5 * MINUTE).await;
        change(rig, UserTableChange::DeleteVolume("ada".into())).await.expect("deleted");
        assert_eq!(rig.status().await.kept, [], "a deleted volume keeps nothing");
        sleep(2 * MINUTE).await;
        let usage = rig.admin(AdminCall::Usage { since: UnixNanos(0), user: None }).await;
        let AdminReply::Usage(lines) = usage else { panic!("{usage:?}") };
        let line = lines.iter().find(|line| line.path == "/ada/model").expect("a line");
        let minutes = line.kept / (4 * FILE_BYTES as u128) / MINUTE.as_millis();
        assert!(line.user == "ada" && (4..=6).contains(&minutes), "{lines:?}");
    });
}

async fn add_user(rig: &Rig, is_admin: bool) {
    let (name, is_admin) = ("ada".into(), Some(is_admin));
    let add = UserTableChange::AddUser { name, is_admin, logins: Vec::new(), job_limits: None };
    change(rig, add).await.expect("a user");
}

#[test]
fn not_even_an_admins_token_changes_the_kept_paths() {
    run(async |rig| {
        put_files(rig, "kept", 1);
        rig.start(small_nodes(1)).await;
        keep(rig, "kept").await;
        add_user(rig, true).await;
        let AdminReply::Token(text) = rig.admin(AdminCall::Token("ada".into())).await else {
            panic!("no token");
        };
        let (addresses, token) =
            (rig.cluster().meta_addresses(), Token::parse(&text).expect("valid"));
        let config = ClientConfig { registers_for_shutdown_cleanup: false, ..Default::default() };
        let session = Box::pin(Cluster::connect(addresses, token, "ada", config)).await;
        let ada = ebb_client::FileSystem::new(&session.expect("a session"));
        for is_kept in [true, false] {
            let error = ada.set_path_kept(b"kept", is_kept).await.expect_err("a token");
            assert!(error.to_string().contains("the cluster's key"), "{error}");
        }
    });
}

#[test]
fn kept_paths_are_plain_and_few_and_do_not_nest() {
    let keep =
        |table: &UserTable, path: &str| table.with_change(&UserTableChange::Keep(path.into()), 1);
    let mut table = keep(&UserTable::default(), "a/b").expect("a plain path");
    for wrong in ["a", "a/b/c", "", ".ebb/jobs", "x/../y", "/x"] {
        assert!(keep(&table, wrong).is_err(), "{wrong:?}");
    }
    assert!(table.with_change(&UserTableChange::StopKeeping("a".into()), 1).is_err());
    for n in 1..KEPT_PATHS_MAX {
        table = keep(&table, &format!("a/b{n}")).expect("there is room");
    }
    assert!(keep(&table, "more").is_err() && keep(&table, "a/b").is_ok());
}
