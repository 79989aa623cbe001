//! The requests for cold files: one for each file (R296), and prefetch within its credit (R297).

use super::client::Client;
use super::rig::{MIB, MINUTE, Rig, only_if, plan, random_bytes, run, wait_for};
use crate::common::SECOND;
use ebb_bucket::Operation::{self, Get, Head, List, UploadPart};
use ebb_client::{ClientConfig, Cluster, FileSystem};
use ebb_dataplane_protocol::token::Token;
use ebb_metaplane_protocol::user_table::UserTableChange;
use ebb_metaplane_protocol::{AdminCall, AdminReply, FileKind};
use ebb_sim::cluster::{ClusterPlan, Edit};
use ebb_sim::os::now;
use ebb_sim::s3::{ArrivedRequest, FaultKind, Object};
use futures::future::join_all;
use rand::SeedableRng;
use rand::seq::SliceRandom;
use std::time::Duration;
use tokio::time::sleep;

const FAR: FaultKind = FaultKind::Delay { ms: 25 };

/// Stores `dirs` directories of `files` objects below `top`, and returns their keys in order.
fn put_set(rig: &Rig, top: &str, dirs: usize, files: usize, bytes: usize) -> Vec<String> {
    let keys = (0..dirs * files).map(|n| format!("{top}/{:03}/{n:06}", n / files));
    let (keys, body) = (Vec::from_iter(keys), random_bytes(bytes));
    keys.iter().for_each(|key| rig.put_in_parts(key, &body));
    keys
}

fn shuffled(mut keys: Vec<String>) -> Vec<String> {
    keys.shuffle(&mut rand::rngs::StdRng::seed_from_u64(1));
    keys
}

/// Starts a cluster whose S3 is 25 ms away, and returns a mount.
async fn start(rig: &Rig, plan: ClusterPlan) -> Client {
    rig.start(plan).await;
    rig.choose_faults(|_| Some(FAR));
    rig.mount().await
}

/// Lists `top` and its subdirectories, as a data loader does first.
async fn find(client: &Client, top: &str) {
    for dir in client.names(top).await {
        client.names(&format!("{top}/{dir}")).await;
    }
}

async fn read_all(client: &Client, keys: &[String]) {
    for key in keys {
        client.read(key).await;
    }
}

async fn read_with_eight_workers(client: &Client, keys: &[String]) {
    join_all(keys.chunks(keys.len().div_ceil(8)).map(|part| read_all(client, part))).await;
}

/// Returns the most requests that have arrived within `span`, the least time that each one takes.
fn most_in_flight(requests: &[ArrivedRequest], span: Duration) -> usize {
    let count_from = |(n, first): (usize, &ArrivedRequest)| {
        requests[n..].partition_point(|later| later.time < first.time + span)
    };
    requests.iter().enumerate().map(count_from).max().unwrap_or(0)
}

async fn count_when_quiet(rig: &Rig, operation: Operation, prefix: &str) -> usize {
    sleep(3 * SECOND).await;
    rig.seen(operation, prefix).len()
}

#[test]
fn a_shuffled_epoch_takes_one_request_a_file_and_seldom_waits() {
    run(async |rig| {
        let keys = shuffled(put_set(rig, "set", 20, 100, 70_000));
        let m = start(rig, ClusterPlan { pg_count: 64, ..plan() }).await;
        find(&m, "set").await;
        rig.forget_requests();
        let (entries, began) = (rig.counter("log_entries").await, now());
        read_with_eight_workers(&m, &keys).await;
        let (took, gets) = (now() - began, rig.seen(Get, "set/"));
        let entries = rig.counter("log_entries").await - entries;
        let (heads, prefetched) =
            (rig.seen(Head, "set/").len(), rig.counter("prefetched_files").await);
        let said = format!("{heads} HEADs, {entries} entries, {prefetched} prefetched in {took:?}");
        assert!(gets.len() == 2_000 && heads <= 50, "{} GETs, {said}", gets.len());
        assert!(entries <= 200 && prefetched >= 1_750, "{said}");
        assert!(most_in_flight(&gets, Duration::from_millis(25)) >= 64, "{said}");
        sleep(SECOND).await;
        assert_eq!(rig.counter("prefetch_used_bytes").await, prefetched * 70_000);
    });
}

/// A kernel looks each file up before it opens it.
#[test]
fn files_that_are_looked_up_and_read_in_order_take_few_heads() {
    run(async |rig| {
        let keys = put_set(rig, "set", 3, 200, 70_000);
        let m = start(rig, plan()).await;
        find(&m, "set").await;
        for key in &keys {
            m.stat(key).await;
            m.read(key).await;
        }
        let (gets, heads) = (rig.seen(Get, "set/").len(), rig.seen(Head, "set/").len());
        assert!(gets == 600 && heads <= 60, "{gets} GETs, {heads} HEADs");
    });
}

#[test]
fn attributes_from_a_get_equal_those_from_a_head() {
    run(async |rig| {
        let pairs = |pairs: &[(&str, &str)]| {
            pairs.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect()
        };
        for key in ["by-head", "by-get"].iter().flat_map(|dir| (0..40).map(move |n| (dir, n))) {
            let (key, is_link) = (format!("{}/{:02}", key.0, key.1), key.1 >= 38);
            rig.put(&key, "target");
            let mode = if is_link { "0120777" } else { "0100600" };
            let metadata = pairs(&[
                ("file-permissions", mode),
                ("file-owner", "7"),
                ("file-group", "8"),
                ("theirs", "x"),
            ]);
            let headers = pairs(&[("content-type", "text/x-odd"), ("cache-control", "no-cache")]);
            let object = rig.s3.get(&key).expect("the object");
            rig.s3.put_object(&key, Object { metadata, headers, last_modified_s: 1_000, ..object });
        }
        let m = start(rig, plan()).await;
        let by_head = m.attrs_in("by-head").await;
        m.names("by-get").await;
        read_all(&m, &Vec::from_iter((0..10).map(|n| format!("by-get/{n:02}")))).await;
        sleep(SECOND).await;
        let by_get = m.attrs_in("by-get").await;
        assert_eq!(rig.seen(Head, "by-get/").iter().filter(|r| r.key != "by-get/").count(), 0);
        assert_eq!((by_get[0].mode, by_get[39].kind), (0o600, FileKind::Symlink));
        for (a, b) in by_head.iter().zip(&by_get) {
            let shown = |a: &ebb_client::Attr| (a.kind, a.mode, a.uid, a.gid, a.size, a.mtime);
            assert_eq!(shown(a), shown(b));
        }
        for key in ["by-head/20", "by-get/20", "by-get/01"] {
            m.try_chmod(key, 0o640).await.expect("a chmod");
            rig.flush().await;
            let object = rig.s3.get(key).expect("the object");
            assert_eq!(
                [&object.headers["content-type"], &object.metadata["theirs"]],
                ["text/x-odd", "x"]
            );
        }
    });
}

#[test]
fn listings_stats_and_seven_reads_fetch_no_other_file_and_ten_reads_at_most_ninety() {
    run(async |rig| {
        let keys = shuffled(put_set(rig, "set", 100, 30, 100));
        let m = start(rig, plan()).await;
        find(&m, "set").await;
        assert!(count_when_quiet(rig, Head, "set/0").await <= 100, "a listing has sent HEADs");
        m.attrs_in("set/003").await;
        for key in &keys[..100] {
            m.stat(key).await;
        }
        assert_eq!(count_when_quiet(rig, Get, "set/").await, 0);
        read_all(&m, &keys[..7]).await;
        assert_eq!(count_when_quiet(rig, Get, "set/").await, 7);
        read_all(&m, &keys[7..10]).await;
        let gets = count_when_quiet(rig, Get, "set/").await;
        assert!((70..=90).contains(&gets), "{gets}");
    });
}

#[test]
fn a_long_listing_waits_for_few_requests_and_a_short_one_causes_few() {
    run(async |rig| {
        let (long, short) = (put_set(rig, "long", 20, 100, 9), put_set(rig, "brief", 200, 100, 9));
        let m = start(rig, plan()).await;
        let stat_in_order = async |keys: &[String]| {
            for dir in keys.chunks(100) {
                m.names(dir[0].rsplit_once('/').expect("a path").0).await;
                for key in dir {
                    m.stat(key).await;
                }
            }
        };
        m.names("long").await;
        let began = now();
        stat_in_order(&long).await;
        assert!(now() - began < 2 * SECOND, "{:?}", now() - began);
        assert!(rig.seen(Head, "long/0").len() <= 2_020);
        m.names("brief").await;
        stat_in_order(&short[..210]).await;
        assert!(count_when_quiet(rig, Head, "brief/").await <= 9 * 213);
        let pages =
            rig.seen(List, "brief/").into_iter().filter(|l| l.query.contains_key("delimiter"));
        let mut listed = Vec::from_iter(pages.map(|list| list.key));
        listed.sort();
        listed.dedup();
        assert!(listed.len() <= 1 + 9 * 3, "{listed:?}");
    });
}

#[test]
fn prefetch_never_crosses_the_top_of_a_volume() {
    run(async |rig| {
        let (inside, mut outside) = (put_set(rig, "top/mine", 2, 50, 9), Vec::new());
        put_set(rig, "top/other", 2, 50, 9);
        for n in 0..10 {
            outside.extend(put_set(rig, &format!("top/shared{n}"), 1, 20, 9));
        }
        let m = start(rig, plan()).await;
        rig.make_volume("top/mine").await;
        rig.make_volume("top/other").await;
        read_all(&m, &inside).await;
        assert_eq!(count_when_quiet(rig, Get, "top/").await, 100);
        read_all(&m, &shuffled(outside)[..60]).await;
        assert_eq!(count_when_quiet(rig, Get, "top/shared").await, 200);
        assert_eq!(rig.seen(Get, "top/other").len(), 0);
    });
}

#[test]
fn a_data_set_of_ten_times_the_cache_costs_few_more_gets_and_hot_data_stays() {
    run(async |rig| {
        let (hot, cold) =
            (put_set(rig, "hot", 1, 30, MIB / 2), put_set(rig, "cold", 10, 128, MIB / 2));
        let m = start(rig, ClusterPlan { node_capacity_bytes: 64 << 20, ..plan() }).await;
        for _ in 0..3 {
            read_all(&rig.mount().await, &hot).await;
        }
        find(&m, "cold").await;
        read_with_eight_workers(&m, &shuffled(cold)).await;
        let gets = count_when_quiet(rig, Get, "cold/").await;
        assert!(gets <= 1_280 * 5 / 4 && rig.counter("prefetched_files").await > 50, "{gets}");
        read_all(&rig.mount().await, &hot).await;
        assert_eq!(rig.seen(Get, "hot/").len(), 30);
    });
}

#[test]
fn no_read_stat_or_warm_waits_long_behind_prefetches_that_hang() {
    run(async |rig| {
        let (guessed, other) =
            (put_set(rig, "a", 1, 2_000, 70_000), put_set(rig, "b", 1, 2, 70_000));
        let m = start(rig, plan()).await;
        find(&m, "a").await;
        find(&m, "b").await;
        let first_held = guessed[60].clone();
        rig.choose_faults(move |r| {
            let is_held = r.operation == Get && r.key.starts_with("a/") && r.key >= first_held;
            Some(if is_held { FaultKind::Hold } else { FAR })
        });
        read_all(&m, &guessed[..60]).await;
        assert_eq!(count_when_quiet(rig, Get, "a/").await.min(60 + 96), 60 + 96);
        let began = now();
        m.read(&other[0]).await;
        assert!(now() - began < SECOND / 10, "{:?}", now() - began);
        m.stat(&guessed[100]).await;
        rig.warm(m.stat("b").await.inode).await;
        assert!(now() - began < 2 * SECOND, "{:?}", now() - began);
        assert_eq!(rig.seen(Get, "b/").len(), 2);
        rig.serve_all();
    });
}

#[test]
fn a_refusal_or_a_retrieval_fee_ends_prefetch_and_is_no_error() {
    run(async |rig| {
        let (refused, billed) =
            (put_set(rig, "refused", 1, 2_000, 9), put_set(rig, "billed", 1, 2_000, 9));
        for key in &billed {
            let headers = [("x-amz-storage-class".into(), "STANDARD_IA".into())].into();
            rig.s3.put_object(key, Object { headers, ..rig.s3.get(key).expect("the object") });
        }
        let m = start(rig, plan()).await;
        let denied = refused[70].clone();
        rig.choose_faults(move |r| only_if(r.key == denied, FaultKind::Denied).or(Some(FAR)));
        for (top, keys) in [("refused", &refused), ("billed", &billed)] {
            find(&m, top).await;
            read_all(&m, &keys[..8]).await;
            sleep(SECOND).await;
            read_all(&m, &keys[8..60]).await;
            assert!(count_when_quiet(rig, Get, top).await <= 72, "{top}");
        }
        assert!(rig.status().await.nodes.iter().all(|node| node.s3_error.is_none()));
    });
}

#[test]
fn slow_down_pauses_prefetch_and_reads_earn_it_again() {
    run(async |rig| {
        let keys = put_set(rig, "set", 1, 1_000, 9);
        let m = start(rig, plan()).await;
        find(&m, "set").await;
        let first_unread = keys[8].clone();
        rig.choose_faults(move |r| {
            only_if(r.operation == Get && r.key >= first_unread, FaultKind::SlowDown).or(Some(FAR))
        });
        read_all(&m, &keys[..8]).await;
        sleep(20 * SECOND).await;
        let gets = rig.seen(Get, "set/").len();
        assert!((9..=72).contains(&gets), "{gets}");
        rig.choose_faults(|_| Some(FAR));
        sleep(MINUTE).await;
        read_all(&m, &keys[8..]).await;
        assert!(rig.counter("prefetched_files").await > 900);
    });
}

#[test]
fn headers_that_arrive_late_are_not_taken_for_fresh() {
    run(async |rig| {
        let keys = put_set(rig, "set", 1, 20, 9);
        let m = start(rig, plan()).await;
        find(&m, "set").await;
        let (late, slow) = (keys[15].clone(), FaultKind::DelayReply { ms: 5_000 });
        rig.choose_faults(move |r| only_if(r.operation == Get && r.key == late, slow.clone()));
        read_all(&m, &keys[..10]).await;
        sleep(10 * SECOND).await;
        assert_eq!([14, 15].map(|n| rig.seen(Head, &keys[n]).len()), [0, 1]);
    });
}

#[test]
fn a_directory_that_asks_for_a_check_at_each_open_gets_it_after_a_prefetch() {
    run(async |rig| {
        let keys = put_set(rig, "set", 1, 50, 9);
        let m = start(rig, plan()).await;
        m.set_xattr("set", b"user.ebb.outside", b"open").await;
        find(&m, "set").await;
        read_all(&m, &keys[..10]).await;
        assert_eq!(count_when_quiet(rig, Get, &keys[40]).await, 1);
        rig.put(&keys[40], "the other tool's");
        m.expect(&keys[40], "the other tool's").await;
    });
}

#[test]
fn opens_that_are_refused_earn_nothing() {
    run(async |rig| {
        let keys = put_set(rig, "set", 1, 100, 9);
        let m = start(rig, plan()).await;
        find(&m, "set").await;
        let (name, is_admin) = ("ada".into(), None);
        let add = UserTableChange::AddUser { name, is_admin, logins: Vec::new(), job_limits: None };
        rig.admin(AdminCall::Change(add)).await;
        let AdminReply::Token(text) = rig.admin(AdminCall::Token("ada".into())).await else {
            panic!("no token");
        };
        let (addresses, token) =
            (rig.cluster().meta_addresses(), Token::parse(&text).expect("valid"));
        let config = ClientConfig { registers_for_shutdown_cleanup: false, ..Default::default() };
        let session = Box::pin(Cluster::connect(addresses, token, "ada", config)).await;
        let ada = FileSystem::new(&session.expect("a session"));
        let (entries, _) =
            m.fs.readdir_with_partial_attrs(m.stat("set/000").await.inode, b"", 100)
                .await
                .expect("a page");
        assert_eq!(entries.len(), keys.len());
        for entry in entries {
            Box::pin(ada.open(entry.attr.inode, Default::default())).await.expect_err("no right");
        }
        assert_eq!(count_when_quiet(rig, Get, "set/").await, 0);
    });
}

#[test]
fn eight_reads_restart_the_walk_under_a_new_leader() {
    run(async |rig| {
        let keys = put_set(rig, "set", 1, 300, 9);
        let m = start(rig, ClusterPlan { servers: 3, voters: 3, ..plan() }).await;
        find(&m, "set").await;
        read_all(&m, &keys[..8]).await;
        assert_eq!(count_when_quiet(rig, Get, "set/").await, 72);
        let leader = rig.cluster().leader(0).await;
        leader.kill();
        Box::pin(rig.cluster().leader(0)).await;
        leader.start();
        sleep(20 * SECOND).await;
        read_all(&m, &keys[200..207]).await;
        assert_eq!(count_when_quiet(rig, Get, "set/").await, 72 + 7);
        m.read(&keys[207]).await;
        assert_eq!(count_when_quiet(rig, Get, "set/").await, 2 * 72);
    });
}

/// The autoscaler adds a node for `ghost_bytes`: misses that a larger cache would have avoided.
#[test]
fn data_that_was_evicted_unread_is_no_reason_to_add_a_node() {
    run(async |rig| {
        let keys = put_set(rig, "set", 1, 40, MIB / 2);
        let m = start(rig, ClusterPlan { node_capacity_bytes: 64 << 20, ..plan() }).await;
        find(&m, "set").await;
        read_all(&m, &keys[..8]).await;
        assert_eq!(count_when_quiet(rig, Get, "set/").await, 40);
        rig.put_in_parts("flood", &random_bytes(72 * MIB));
        m.read("flood").await;
        let ghost_bytes = async || {
            sleep(3 * SECOND).await;
            let nodes = rig.status().await.nodes;
            nodes.iter().flat_map(|node| &node.cores).map(|core| core.ghost_bytes).sum::<u64>()
        };
        let before = ghost_bytes().await;
        read_all(&m, &keys[20..]).await;
        assert!(rig.seen(Get, "set/").len() >= 60, "the files were not evicted");
        assert_eq!(ghost_bytes().await, before);
        read_all(&rig.mount().await, &keys[..8]).await;
        assert!(ghost_bytes().await > before, "files that were read are a reason");
    });
}

#[test]
fn a_greedy_reader_leaves_another_volume_its_turns() {
    run(async |rig| {
        let (vast, modest) = (put_set(rig, "a", 1, 6_000, 9), put_set(rig, "b", 1, 300, 9));
        let m = start(rig, plan()).await;
        find(&m, "a").await;
        find(&m, "b").await;
        let other = rig.mount().await;
        let modest_seconds = async {
            sleep(SECOND / 2).await;
            let began = now();
            read_all(&other, &modest).await;
            (now() - began, rig.seen(Get, "a/").len())
        };
        let vast = shuffled(vast);
        let (_, (took, vast_gets)) =
            tokio::join!(read_with_eight_workers(&m, &vast), modest_seconds);
        // Without prefetch, 300 reads would take 7.5 s.
        assert!(took < SECOND && vast_gets < 6_000, "{took:?}, {vast_gets} GETs");
    });
}

#[test]
fn a_warm_brings_the_attributes_with_the_bytes() {
    run(async |rig| {
        let keys = put_set(rig, "set", 2, 150, 70_000);
        let m = start(rig, plan()).await;
        rig.warm(m.stat("set").await.inode).await;
        let gets = rig.seen(Get, "set/");
        assert!(most_in_flight(&gets, Duration::from_millis(25)) >= 64);
        read_all(&m, &keys).await;
        let heads = rig.seen(Head, "set/").into_iter().filter(|head| !head.key.ends_with('/'));
        assert_eq!((count_when_quiet(rig, Get, "set/").await, heads.count()), (300, 0));
    });
}

#[test]
fn directories_that_are_looked_up_backwards_wait_for_few_requests() {
    run(async |rig| {
        put_set(rig, "set", 100, 1, 9);
        let m = start(rig, plan()).await;
        let (dirs, began) = (m.names("set").await, now());
        for dir in dirs.iter().rev() {
            m.stat(&format!("set/{dir}")).await;
        }
        // One by one, each would wait for a HEAD and a LIST: 5 s.
        assert!(now() - began < 3 * SECOND / 2, "{:?}", now() - began);
    });
}

#[test]
fn a_file_that_another_tool_replaces_before_its_prefetch_is_read_anew() {
    run(async |rig| {
        let keys = put_set(rig, "set", 1, 100, 9);
        let m = start(rig, plan()).await;
        find(&m, "set").await;
        rig.put(&keys[50], "the other tool's");
        read_all(&m, &keys[..20]).await;
        m.expect(&keys[50], "the other tool's").await;
    });
}

#[test]
fn with_a_factor_of_zero_no_unread_file_is_fetched() {
    run(async |rig| {
        let keys = put_set(rig, "set", 1, 100, 9);
        let edit_meta_config =
            Edit::new(|meta: &mut ebb_metaplane::MetaConfig| meta.prefetch_factor = 0);
        let m = start(rig, ClusterPlan { edit_meta_config, ..plan() }).await;
        find(&m, "set").await;
        read_all(&m, &shuffled(keys)[..50]).await;
        assert_eq!(count_when_quiet(rig, Get, "set/").await, 50);
    });
}

#[test]
fn each_metadata_shard_prefetches_its_own_files() {
    run(async |rig| {
        let sets = ["a", "b", "c", "d"].map(|top| (top, put_set(rig, top, 1, 50, 9)));
        let m = start(rig, ClusterPlan { shards: 3, nodes: 2, ..plan() }).await;
        for (top, keys) in sets {
            read_all(&m, &keys[..10]).await;
            assert_eq!(count_when_quiet(rig, Get, top).await, 50, "{top}");
        }
    });
}

#[test]
fn the_first_shard_of_a_model_fetches_the_others_once() {
    run(async |rig| {
        let (body, shard) = (random_bytes(20 * MIB), |dir, n| {
            format!("m/{dir}/model-0000{n}-of-00003.safetensors")
        });
        for (dir, n) in
            ["used", "unused", "later"].into_iter().flat_map(|dir| [1, 2, 3].map(|n| (dir, n)))
        {
            rig.put_in_parts(&shard(dir, n), &body);
        }
        let m = start(rig, plan()).await;
        m.read(&shard("used", 1)).await;
        let is_fetched = async || rig.counter("prefetched_bytes").await == 40 << 20;
        wait_for("the other shards", MINUTE, is_fetched).await;
        rig.forget_requests();
        m.expect(&shard("used", 3), &body).await;
        assert_eq!(count_when_quiet(rig, Get, "m/").await, 0);
        for (dir, gets) in [("unused", 3), ("later", 0)] {
            m.read(&shard(dir, 1)).await;
            assert_eq!(count_when_quiet(rig, Get, &shard(dir, 2)).await, gets, "{dir}");
        }
    });
}

/// With 50 ms to the first byte and 90 MB/s a connection, a GET of 8 MiB takes 143 ms, and a part
/// 236 ms. Eight cores then need 27 GETs each for 100 Gbit/s, and 5.5 parts each for 25.
#[test]
fn one_core_keeps_27_gets_of_a_fast_reader_in_flight_and_12_parts() {
    run(async |rig| {
        rig.put_in_parts("cold", &vec![0; 1_536 * MIB].into());
        let m = start(rig, ClusterPlan { node_capacity_bytes: 2 << 30, ..plan() }).await;
        let delay = Duration::from_millis(143);
        rig.choose_faults(|r| {
            only_if(matches!(r.operation, Get | UploadPart), FaultKind::Delay { ms: 143 })
        });
        let file = m.open("cold").await;
        for offset in (0..1_024 * MIB).step_by(MIB) {
            m.read_at(file, offset, MIB).await;
        }
        let gets = most_in_flight(&rig.seen(Get, "cold"), delay);
        m.write("written", vec![1; 256 * MIB]).await;
        rig.flush().await;
        let parts = most_in_flight(&rig.seen(UploadPart, "written"), delay);
        assert!(gets >= 27 && parts == 12, "{gets} GETs, {parts} parts");
    });
}
