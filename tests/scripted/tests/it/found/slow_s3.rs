//! S3 is slow, or refuses one kind of request.

use crate::common::{SECOND, connect};
use ebb_bucket::{Bucket, Metadata, Operation, WritePrecondition};
use ebb_client::{FileOwner, FileSystem, InodeId, OpenFlags};
use ebb_metaplane_protocol::AdminCall;
use ebb_sim::cluster::{ClusterPlan, SimCluster};
use ebb_sim::os::{self, Link, Machine};
use ebb_sim::s3::{FaultKind, FaultScope, S3Faults, S3Server};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Makes each HEAD take between half of `delay_max` and all of it.
fn slow_down_heads(cluster: &SimCluster, delay_max: Duration) {
    let scope = FaultScope::Only(Operation::Head);
    cluster.s3().set_faults(S3Faults { scope, slow_share: 1.0, delay_max, ..S3Faults::default() });
}

/// Starts a cluster on a bucket that has the objects `d/0`, `d/1` and so on.
async fn start_with_objects(plan: ClusterPlan, count: usize) -> SimCluster {
    let s3 = S3Server::start();
    for number in 0..count {
        s3.put(&format!("d/{number}"), "old".into());
    }
    SimCluster::start_on(plan, s3).await
}

#[test]
fn a_new_file_is_flushed_while_renamed_files_wait_for_slow_heads() {
    ebb_sim::test(|| async {
        let mut plan = ClusterPlan::default();
        (plan.limits.s3_concurrency, plan.timings.flush_after_ms) = (4, 50);
        let cluster = start_with_objects(plan, 100).await;
        let fs = connect(&cluster).await;
        fs.resolve(b"/d").await.expect("found");
        fs.mkdir(InodeId::ROOT, b"other", 0o755, FileOwner::default()).await.expect("made");
        slow_down_heads(&cluster, 2 * SECOND);
        fs.rename(InodeId::ROOT, b"d", InodeId::ROOT, b"e", 0).await.expect("renamed");
        sleep(5 * SECOND).await;
        fs.write_file(b"/other/small", b"x", 0o644, FileOwner::default()).await.expect("written");
        sleep(3 * SECOND).await;
        assert!(cluster.s3().get("other/small").is_some());
        assert!(cluster.s3().get("e/99").is_none(), "the HEADs were not slow");
        cluster.s3().set_faults(S3Faults::default());
        sleep(20 * SECOND).await;
        assert_eq!(cluster.s3().keys().iter().filter(|key| key.starts_with("d/")).count(), 0);
    });
}

#[test]
fn a_listing_ends_when_s3_is_slower_than_the_evictions() {
    ebb_sim::test(|| async {
        let mut plan = ClusterPlan::default();
        plan.limits.inodes_max = 16;
        let cluster = start_with_objects(plan, 60).await;
        let fs = connect(&cluster).await;
        let dir = fs.resolve(b"/d").await.expect("found").inode;
        slow_down_heads(&cluster, 4 * SECOND);
        assert_eq!(fs.list(dir).await.expect("listed").len(), 60);
    });
}

/// Each lookup of a name has the directory listed, and its files are evicted again.
#[test]
fn a_lookup_and_a_create_end_when_s3_is_slower_than_the_evictions() {
    ebb_sim::test(|| async {
        let mut plan = ClusterPlan::default();
        plan.limits.inodes_max = 16;
        let cluster = start_with_objects(plan, 4).await;
        let (fs, owner) = (connect(&cluster).await, FileOwner::default());
        // Directories are never evicted, so they leave no room for files.
        for name in (0..20).map(|number| number.to_string()) {
            fs.mkdir(InodeId::ROOT, name.as_bytes(), 0o755, owner).await.expect("made");
        }
        let dir = fs.resolve(b"/d").await.expect("found").inode;
        fs.list(dir).await.expect("listed");
        sleep(10 * SECOND).await;
        slow_down_heads(&cluster, 6 * SECOND);
        for (new, old) in [(b"a", b"0"), (b"b", b"1"), (b"c", b"2")] {
            let made = timeout(30 * SECOND, fs.mkdir(dir, new, 0o755, owner)).await;
            made.expect("the mkdir ends").expect("made");
            let found = timeout(30 * SECOND, fs.lookup(dir, old)).await;
            found.expect("the lookup ends").expect("found");
            let removed = timeout(30 * SECOND, fs.unlink(dir, old)).await;
            removed.expect("the unlink ends").expect("removed");
        }
    });
}

/// Starts a cluster with a few objects in `d` and in `d/sub`. Its state has no room for files.
pub(super) async fn start_without_room() -> (SimCluster, FileSystem) {
    let mut plan = ClusterPlan::default();
    (plan.limits.inodes_max, plan.timings.flush_after_ms) = (16, 50);
    let s3 = S3Server::start();
    for key in ["d/0", "d/1", "d/sub/0", "d/sub/1"] {
        s3.put(key, "old".into());
    }
    let cluster = SimCluster::start_on(plan, s3).await;
    let fs = connect(&cluster).await;
    for name in (0..20).map(|number| number.to_string()) {
        fs.mkdir(InodeId::ROOT, name.as_bytes(), 0o755, FileOwner::default()).await.expect("made");
    }
    (cluster, fs)
}

/// While the leader lists the directory, evictions overtake its lookup of the new name. While it
/// looks the name up, the listed files are evicted. Found by the seed 4873.
#[test]
fn a_rename_of_a_directory_ends_when_s3_is_slower_than_the_evictions() {
    ebb_sim::test(|| async {
        let (cluster, fs) = start_without_room().await;
        let dir = fs.resolve(b"/d").await.expect("found").inode;
        fs.list(dir).await.expect("listed");
        sleep(10 * SECOND).await;
        cluster.s3().choose_faults_with(|request| match request.key.as_str() {
            "d/sub/" if request.operation == Operation::List => {
                Some(FaultKind::Delay { ms: 3_000 })
            }
            "d/new" => Some(FaultKind::Delay { ms: 3_000 }),
            _ => None,
        });
        let rename = fs.rename(dir, b"sub", dir, b"new", 0);
        timeout(30 * SECOND, rename).await.expect("the rename ends").expect("renamed");
    });
}

/// Each import is older than a file that was made and evicted meanwhile (R200).
#[test]
fn a_lookup_ends_while_new_files_of_its_directory_are_evicted() {
    ebb_sim::test(|| async {
        let (cluster, fs) = start_without_room().await;
        let dir = fs.resolve(b"/d").await.expect("found").inode;
        fs.list(dir).await.expect("listed");
        sleep(10 * SECOND).await;
        cluster.s3().choose_faults_with(|request| {
            (request.key == "d/0").then_some(FaultKind::Delay { ms: 5_000 })
        });
        let write_files = async {
            for number in 0..i32::MAX {
                let (path, owner) = (format!("/d/new{number}"), FileOwner::default());
                fs.write_file(path.as_bytes(), b"x", 0o644, owner).await.expect("written");
                sleep(SECOND / 10).await;
            }
        };
        tokio::select! {
            found = timeout(30 * SECOND, fs.lookup(dir, b"0")) => {
                found.expect("the lookup ends").expect("found");
            }
            () = write_files => {}
        }
    });
}

/// The evictions in `d` make the lookup ask again, and so pin `d` (R206).
#[test]
fn a_slow_lookup_stops_no_eviction_in_a_subdirectory() {
    ebb_sim::test(|| async {
        let (cluster, fs) = start_without_room().await;
        let dir = fs.resolve(b"/d").await.expect("found").inode;
        fs.list(dir).await.expect("listed");
        fs.list(fs.resolve(b"/d/sub").await.expect("found").inode).await.expect("listed");
        sleep(10 * SECOND).await;
        cluster.s3().choose_faults_with(|request| {
            (request.key == "d/0").then_some(FaultKind::Delay { ms: 8_000 })
        });
        // The twelve files that were written last always stay.
        let write_files = async |path: &str| {
            for number in 0..30 {
                let (path, owner) = (format!("{path}/new{number}"), FileOwner::default());
                fs.write_file(path.as_bytes(), b"x", 0o644, owner).await.expect("written");
            }
        };
        let evict_files = async {
            let began = os::now();
            write_files("/d").await;
            sleep(began + 9 * SECOND - os::now()).await;
            let before = cluster.status().await.inodes;
            write_files("/d/sub").await;
            sleep(5 * SECOND).await;
            assert!(cluster.status().await.inodes < before + 30, "no file was evicted");
        };
        tokio::select! {
            found = fs.lookup(dir, b"0") => panic!("the lookup has asked only once: {found:?}"),
            () = evict_files => {}
        }
    });
}

#[test]
fn a_read_of_a_replaced_object_gets_estale_when_heads_are_slow() {
    ebb_sim::test(|| async {
        let cluster = SimCluster::start(ClusterPlan::default()).await;
        cluster.s3().put("a", vec![1; 200 << 10].into());
        let fs = connect(&cluster).await;
        sleep(10 * SECOND).await;
        let inode = fs.resolve(b"/a").await.expect("found").inode;
        let file = fs.open(inode, OpenFlags::default()).await.expect("opened").handle;
        slow_down_heads(&cluster, 4 * SECOND);
        cluster.s3().put("a", vec![2; 200 << 10].into());
        let read = fs.read(file, 0, 4096).await;
        assert_eq!(read.map_err(|error| error.errno()).err(), Some(libc::ESTALE));
    });
}

#[test]
fn an_outside_change_is_seen_when_heads_are_slow() {
    ebb_sim::test(|| async {
        let cluster = start_with_objects(ClusterPlan::default(), 1).await;
        let fs = connect(&cluster).await;
        assert_eq!(fs.resolve(b"/d/0").await.expect("found").size, 3);
        slow_down_heads(&cluster, 4 * SECOND);
        cluster.s3().put("d/0", "longer".into());
        let deadline = os::now() + 20 * SECOND;
        while fs.resolve(b"/d/0").await.expect("found").size == 3 {
            assert!(os::now() < deadline, "the old size stays");
            sleep(SECOND).await;
        }
    });
}

/// The leader takes a PUT for dead 10 s after its signature has expired. A later PUT would bring a
/// removed file back.
#[test]
fn a_small_put_on_a_slow_link_does_not_land_after_its_signature() {
    ebb_sim::test(|| async {
        let s3 = S3Server::start();
        let bucket = Bucket::connect_through(s3.bucket_config(), Some(s3.http_client())).await;
        bucket.head("the time").await.expect_err("no such object");
        Machine::current().set_link(Link { bytes_per_s: 16_000, ..Link::default() });
        let bucket = bucket.with_signature_expiry(bucket.server_time_s().map(|now| now + 40));
        let (none, always) = (Metadata::new(), WritePrecondition::None);
        bucket.put("a", vec![0; 900_000], &none, &always).await.expect_err("too late");
        sleep(100 * SECOND).await;
        assert!(s3.get("a").is_none());
    });
}

#[test]
fn a_delete_that_keeps_failing_hides_no_directory_of_another_program() {
    ebb_sim::test(|| async {
        let cluster = start_with_objects(ClusterPlan::default(), 1).await;
        let (fs, s3) = (connect(&cluster).await, cluster.s3());
        // A subdirectory with several pages of keys makes the leader list `d` with a delimiter.
        for number in 0..5_000 {
            s3.put(&format!("d/sub/{number}"), "x".into());
        }
        let dir = fs.resolve(b"/d").await.expect("found").inode;
        fs.list(dir).await.expect("listed");
        let scope = FaultScope::Only(Operation::Delete);
        s3.set_faults(S3Faults { scope, throttled_share: 1.0, ..S3Faults::default() });
        fs.unlink(dir, b"0").await.expect("removed");
        s3.put("d/0/theirs", "x".into());
        let deadline = os::now() + 300 * SECOND;
        while !fs.list(dir).await.expect("listed").iter().any(|entry| entry.name == b"0") {
            assert!(os::now() < deadline, "the directory stays hidden");
            sleep(SECOND).await;
        }
        assert!(s3.get("d/0").is_some(), "the delete has succeeded");
        s3.set_faults(S3Faults::default());
        cluster.admin(AdminCall::Flush { inode: dir, wait: true }).await.expect("flushed");
        assert!(s3.get("d/0").is_none() && s3.get("d/0/theirs").is_some());
    });
}

#[test]
fn small_files_on_a_slow_link_are_cut_off_only_at_first() {
    ebb_sim::test(|| async {
        let (count, bytes) = (48, 900_000);
        let mut plan = ClusterPlan::default();
        plan.timings.flush_after_ms = 1_000;
        let cluster = SimCluster::start(plan).await;
        let (fs, s3) = (connect(&cluster).await, cluster.s3());
        s3.machine().set_link(Link { bytes_per_s: 200_000, ..Link::default() });
        for number in 0..count {
            let (path, data) = (format!("/f{number}"), vec![1; bytes]);
            fs.write_file(path.as_bytes(), &data, 0o644, FileOwner::default()).await.expect("made");
        }
        while s3.keys().iter().filter(|key| key.starts_with('f')).count() < count {
            assert!(os::now() < 600 * SECOND, "the files don't reach the bucket");
            sleep(SECOND).await;
        }
        let sent = s3.machine().traffic().received_bytes as usize;
        assert!(sent < count * bytes * 3 / 2, "{sent} bytes in {:?}", os::now());
    });
}

/// Each copy finds its source deleted, so its commit needs a HEAD. Meanwhile the next copy of the
/// batch has a permit for its own HEAD. Found by seed 4875.
#[test]
fn flushes_end_when_their_copies_and_their_commits_need_the_same_permits() {
    ebb_sim::test(|| async {
        let mut plan = ClusterPlan::default();
        (plan.limits.s3_concurrency, plan.timings.flush_after_ms) = (4, 50);
        let cluster = start_with_objects(plan, 24).await;
        let (fs, s3) = (connect(&cluster).await, cluster.s3());
        let dir = fs.resolve(b"/d").await.expect("found").inode;
        for number in 0..24 {
            fs.resolve(format!("/d/{number}").as_bytes()).await.expect("found");
        }
        slow_down_heads(&cluster, 2 * SECOND);
        for number in 0..24 {
            let name = number.to_string();
            let renamed = fs.rename(dir, name.as_bytes(), InodeId::ROOT, name.as_bytes(), 0);
            renamed.await.expect("renamed");
            s3.delete(&format!("d/{number}"));
            if number % 6 == 5 {
                // The next files get a batch of their own.
                sleep(SECOND).await;
            }
        }
        sleep(30 * SECOND).await;
        s3.set_faults(S3Faults::default());
        sleep(30 * SECOND).await;
        assert_eq!(cluster.status().await.dirty_inodes, 0);
    });
}
