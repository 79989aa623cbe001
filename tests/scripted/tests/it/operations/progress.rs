//! Calls that wait in a queue go on while it moves, and wait only for their own work (R264).

use super::client::Client;
use super::rig::{MINUTE, Rig, only_if, plan, run, wait_for};
use crate::common::SECOND;
use ebb_bucket::Operation::{self, Delete, Get, Head, Put};
use ebb_client::InodeId;
use ebb_metaplane_protocol::{AdminCall, AdminReply};
use ebb_sim::cluster::ClusterPlan;
use ebb_sim::os::now;
use ebb_sim::s3::FaultKind;
use futures::future::join_all;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Each server has a `concurrency` of four, and each delete takes a request of its own.
fn narrow_plan() -> ClusterPlan {
    let mut plan = plan();
    (plan.limits.s3_concurrency, plan.timings.outside_ms) = (4, 600_000);
    plan.s3_features.capabilities.delete_many_if_match = false;
    plan
}

/// Stores objects whose content is their key, and returns the keys.
fn put_objects(rig: &Rig, dir: &str, count: usize) -> Vec<String> {
    let keys = Vec::from_iter((0..count).map(|n| format!("{dir}/{n}")));
    keys.iter().for_each(|key| rig.put(key, key.clone()));
    keys
}

fn delay_replies(rig: &Rig, operation: Operation, prefix: &'static str, ms: u64) {
    rig.choose_faults(move |r| {
        let is_slow = r.operation == operation && r.key.starts_with(prefix);
        only_if(is_slow, FaultKind::DelayReply { ms })
    });
}

/// Makes the leader learn all attributes, so that reads of the files need S3 only for their bytes.
async fn import_dir(m: &Client, dir: &str) {
    Box::pin(m.fs.list(m.stat(dir).await.inode)).await.expect("listed");
}

async fn get_many(m: &Client, keys: &[String]) -> Vec<ebb_client::Result<bytes::Bytes>> {
    Box::pin(m.fs.read_files(&Vec::from_iter(keys.iter().map(String::as_bytes)))).await
}

/// Returns the time at which the call has ended.
async fn expect_many(m: &Client, keys: &[String]) -> Duration {
    for (key, got) in keys.iter().zip(get_many(m, keys).await) {
        assert_eq!(got.unwrap_or_else(|error| panic!("{key}: {error}")), key.as_bytes());
    }
    now()
}

/// Removes `slow`, whose deletes keep the bucket's loop busy for 100 s.
async fn begin_slow_deletes(rig: &Rig, m: &Client) {
    delay_replies(rig, Delete, "slow/", 4_000);
    Box::pin(m.fs.remove_tree(InodeId::ROOT, b"slow")).await.expect("removed");
    wait_for("the first deletes", MINUTE, async || rig.seen(Delete, "slow/").len() > 2).await;
}

#[test]
fn a_flush_of_a_path_waits_only_for_its_own_deletes() {
    run(async |rig| {
        put_objects(rig, "slow", 50);
        put_objects(rig, "slo", 3);
        put_objects(rig, "source", 2);
        rig.start(narrow_plan()).await;
        let m = rig.library().await;
        begin_slow_deletes(rig, &m).await;
        m.unlink("slo/0").await;
        m.rename("source/0", "slo/moved").await;
        let flush = rig.admin(AdminCall::Flush { inode: m.stat("slo").await.inode, wait: true });
        let reply = timeout(10 * SECOND, flush).await.expect("no wait for another directory");
        assert!(matches!(&reply, AdminReply::Flushed(r) if r.dirty_inode_count == 0), "{reply:?}");
        let files = |prefix| Vec::from_iter(rig.keys(prefix).into_iter().filter(|k| k != prefix));
        assert_eq!(files("slo/"), ["slo/1", "slo/2", "slo/moved"]);
        assert_eq!(files("source/"), ["source/1"]);
        assert!(rig.keys("slow/").len() > 30);
    });
}

/// The flush of everything stands for the background flush.
#[test]
fn a_flush_of_a_path_waits_for_the_old_keys_of_files_that_were_moved_before() {
    run(async |rig| {
        put_objects(rig, "slow", 50);
        put_objects(rig, "out.tmp", 3);
        rig.start(narrow_plan()).await;
        let m = rig.library().await;
        begin_slow_deletes(rig, &m).await;
        m.rename("out.tmp", "out").await;
        rig.begin_flush().await;
        wait_for("the copies", MINUTE, async || rig.status().await.dirty_inodes == 0).await;
        assert!(!rig.keys("out.tmp/").is_empty(), "the deletes were not late");
        let flush = rig.flush_path(m.stat("out").await.inode);
        timeout(20 * SECOND, flush).await.expect("no wait for another directory");
        assert_eq!(rig.keys("out.tmp/"), [""; 0]);
        assert!(rig.keys("slow/").len() > 20);
    });
}

#[test]
fn a_flush_of_a_path_moves_the_objects_of_files_that_have_left_it() {
    run(async |rig| {
        put_objects(rig, "out", 2);
        put_objects(rig, "out/dir", 2);
        rig.start(plan()).await;
        let m = rig.library().await;
        m.mkdir("other").await;
        m.mkdir("volume").await;
        rig.make_volume("volume").await;
        m.write_synced("volume/unrelated", "text").await;
        m.write_synced("out/uploading", "text").await;
        rig.choose_faults(|r| only_if(r.key == "out/uploading", FaultKind::Delay { ms: 5_000 }));
        let inode = m.stat("out/uploading").await.inode;
        rig.admin(AdminCall::Flush { inode, wait: false }).await;
        wait_for("the PUT", MINUTE, async || !rig.seen(Put, "out/uploading").is_empty()).await;
        for name in ["0", "dir", "uploading"] {
            m.rename(&format!("out/{name}"), &format!("other/{name}")).await;
        }
        rig.flush_path(m.stat("out").await.inode).await;
        let files = |dir| Vec::from_iter(rig.keys(dir).into_iter().filter(|k| !k.ends_with('/')));
        assert_eq!(files("out/"), ["out/1"]);
        assert_eq!(files("other/"), ["other/0", "other/dir/0", "other/dir/1", "other/uploading"]);
        assert_eq!(files("volume/"), [""; 0]);
    });
}

/// The directory has more names than one step of a walk visits.
#[test]
fn a_flush_of_a_path_stores_a_file_that_is_renamed_behind_its_walk() {
    run(async |rig| {
        rig.start(plan()).await;
        let m = rig.mount().await;
        m.mkdir("d").await;
        for n in 0..1_000 {
            m.write(&format!("d/m{n}"), "").await;
        }
        m.write("d/z", "last").await;
        m.sync().await;
        rig.choose_faults(|r| only_if(r.key.starts_with("d/m"), FaultKind::Hold));
        tokio::join!(rig.flush_path(m.stat("d").await.inode), async {
            wait_for("the uploads", MINUTE, async || !rig.seen(Put, "d/m").is_empty()).await;
            m.rename("d/z", "d/a").await;
            m.sync().await;
            rig.serve_all();
        });
        assert!(rig.has("d/a", "last") || rig.has("d/z", "last"));
    });
}

async fn rename_empty_dirs(m: &Client, numbers: Range<u32>) {
    let rename = async |n: u32| m.rename(&format!("empty/{n}"), &format!("empty/{n}.new")).await;
    join_all(numbers.map(rename)).await;
}

/// Renames `p/a` to `p/b`, and flushes `path`. Before that rename's walk has begun, further renames
/// move `p/b/sub` to `to`. The renames of empty directories keep both walks waiting.
async fn flush_beside_a_second_rename(rig: &Rig, path: &str, to: &str) {
    rig.start(plan()).await;
    let m = rig.library().await;
    for dir in ["p", "p/a", "p/a/sub", "empty"] {
        m.mkdir(dir).await;
    }
    m.write_synced("p/a/sub/file", "text").await;
    rig.flush().await;
    for n in 0..240 {
        m.mkdir(&format!("empty/{n}")).await;
    }
    rig.cluster().servers()[0].set_disk_latency_max(Some(Duration::from_millis(50)));
    rename_empty_dirs(&m, 0..200).await;
    m.rename("p/a", "p/b").await;
    tokio::join!(rig.flush_path(m.stat(path).await.inode), async {
        rename_empty_dirs(&m, 200..240).await;
        m.rename("p/b/sub", to).await;
        assert!(rig.counter("moves_pending").await > 41, "the first walk was not late");
    });
    assert!(rig.has(&format!("{to}/file"), "text"));
    assert_eq!(rig.keys("p/a/sub/"), [""; 0]);
}

#[test]
fn a_flush_of_a_path_moves_a_clean_file_whose_directory_is_renamed_again_within_it() {
    run(async |rig| Box::pin(flush_beside_a_second_rename(rig, "p/b", "p/b/new")).await);
}

#[test]
fn a_flush_of_a_path_moves_a_clean_file_whose_directory_is_renamed_again_out_of_it() {
    run(async |rig| Box::pin(flush_beside_a_second_rename(rig, "p", "new")).await);
}

#[test]
fn a_flush_of_a_path_gives_up_on_a_delete_that_keeps_failing() {
    run(async |rig| {
        put_objects(rig, "d", 2);
        rig.start(narrow_plan()).await;
        let m = rig.library().await;
        rig.choose_faults(|r| only_if(r.operation == Delete, FaultKind::InternalError));
        m.unlink("d/0").await;
        let flush = rig.admin(AdminCall::Flush { inode: m.stat("d").await.inode, wait: true });
        let AdminReply::Flushed(report) = timeout(70 * SECOND, flush).await.expect("an end") else {
            panic!("no report");
        };
        assert_eq!(Vec::from_iter(report.failed_paths_and_reasons.iter().map(|f| &f.0)), ["d/0"]);
    });
}

#[test]
fn lookups_outlast_the_timeout_while_older_ones_finish() {
    run(async |rig| {
        let keys = put_objects(rig, "d", 1_200);
        rig.start(narrow_plan()).await;
        let m = rig.library().await;
        m.stat("d").await;
        delay_replies(rig, Head, "d/", 800);
        let began = now();
        join_all(keys.iter().map(|key| m.stat(key))).await;
        assert!(now() > began + 70 * SECOND, "S3 was not slow");
    });
}

fn read_from_a_silent_bucket(call_count: usize) {
    run(async move |rig| {
        let keys = put_objects(rig, "d", 20);
        rig.start(narrow_plan()).await;
        let m = rig.library().await;
        import_dir(&m, "d").await;
        rig.choose_faults(|r| {
            only_if(r.operation == Get && r.key.starts_with("d/"), FaultKind::Hold)
        });
        let calls = join_all((0..call_count).map(|_| get_many(&m, &keys)));
        for got in timeout(100 * SECOND, calls).await.expect("one timeout for all").concat() {
            let error = got.expect_err("no bytes").to_string();
            assert!(error.contains("bucket") || error.contains("S3"), "{error}");
            assert!(!error.contains("metadata"), "{error}");
        }
        rig.serve_all();
    });
}

#[test]
fn reads_of_a_silent_bucket_time_out_together_and_name_the_bucket() {
    read_from_a_silent_bucket(3);
}

#[test]
fn lookups_that_wait_for_a_silent_bucket_do_not_blame_the_leader() {
    run(async |rig| {
        let keys = put_objects(rig, "d", 100);
        rig.start(narrow_plan()).await;
        let m = rig.library().await;
        m.stat("d").await;
        rig.choose_faults(|r| only_if(r.key.starts_with("d/"), FaultKind::Hold));
        let lookups = join_all(keys.iter().map(|key| m.try_stat(key)));
        for found in timeout(70 * SECOND, lookups).await.expect("one timeout for all") {
            let error = found.expect_err("no attributes").to_string();
            assert!(error.contains("bucket") || error.contains("S3"), "{error}");
        }
        rig.serve_all();
    });
}

/// The leader refuses each lookup at first, so that the client repeats it.
#[test]
fn a_repeated_lookup_outlasts_the_timeout_while_older_ones_finish() {
    run(async |rig| {
        let keys = put_objects(rig, "d", 2);
        rig.start(narrow_plan()).await;
        let m = rig.library().await;
        m.stat("d").await;
        let began = now();
        rig.choose_faults(move |r| {
            let seconds = if r.key.starts_with("d/1") { 65 } else { 35 };
            let is_down = r.key.starts_with("d/") && now() < began + SECOND * seconds;
            only_if(is_down, FaultKind::InternalError)
        });
        let later = async {
            sleep(SECOND).await;
            m.stat(&keys[1]).await
        };
        tokio::join!(m.stat(&keys[0]), later);
        assert!(now() > began + 65 * SECOND, "S3 has not failed");
    });
}

/// The second open waits for a lock that the first one holds.
#[test]
fn a_call_outlasts_the_timeout_behind_a_postponed_call_on_the_same_file() {
    run(async |rig| {
        let keys = put_objects(rig, "d", 2);
        rig.start(narrow_plan()).await;
        let m = rig.library().await;
        let dir = m.stat("d").await.inode;
        let began = now();
        rig.choose_faults(move |r| {
            let seconds = if r.key.starts_with("d/1") { 65 } else { 35 };
            let is_down = r.operation == Head && now() < began + SECOND * seconds;
            only_if(is_down, FaultKind::InternalError)
        });
        let (entries, _) = m.fs.readdir_with_partial_attrs(dir, b"", 2).await.expect("listed");
        let append = async || {
            sleep(SECOND).await;
            Box::pin(m.fs.open_to_append(entries[1].attr.inode)).await.expect("opened");
        };
        tokio::join!(m.stat(&keys[0]), append(), append());
        assert!(now() > began + 65 * SECOND, "S3 has not failed");
    });
}

mod long {
    use super::*;

    #[test]
    fn a_rename_outlasts_the_timeout_while_its_listing_makes_progress() {
        run(async |rig| {
            put_objects(rig, "top/d", 10_000);
            rig.start(narrow_plan()).await;
            let m = rig.library().await;
            delay_replies(rig, Operation::List, "top/", 9_000);
            m.stat("top/d").await;
            let began = now();
            m.rename("top/d", "top/e").await;
            assert!(now() > began + 65 * SECOND, "S3 was not slow");
            rig.serve_all();
            m.expect("top/e/9999", "top/d/9999").await;
        });
    }

    #[test]
    fn a_rename_whose_listing_stands_still_fails_after_one_timeout() {
        run(async |rig| {
            put_objects(rig, "top/d", 3_000);
            rig.start(narrow_plan()).await;
            let m = rig.library().await;
            delay_replies(rig, Operation::List, "top/", 9_000);
            let top = m.stat("top").await.inode;
            m.stat("top/d").await;
            rig.choose_faults(|r| {
                only_if(r.operation == Operation::List && r.key == "top/d/", FaultKind::Hold)
            });
            let rename = Box::pin(m.fs.rename(top, b"d", top, b"e", 0));
            timeout(80 * SECOND, rename).await.expect("one timeout").expect_err("no listing");
            rig.serve_all();
        });
    }

    /// The flush's first page of keys is not the one that the bucket's loop works on.
    #[test]
    fn a_flush_of_everything_goes_on_while_deletes_make_progress() {
        run(async |rig| {
            put_objects(rig, "slow", 50);
            put_objects(rig, "many", 1_000);
            rig.start(narrow_plan()).await;
            let m = rig.mount().await;
            import_dir(&m, "many").await;
            begin_slow_deletes(rig, &m).await;
            Box::pin(m.fs.remove_tree(InodeId::ROOT, b"many")).await.expect("removed");
            rig.flush().await;
            assert_eq!(rig.keys(""), [""; 0]);
        });
    }

    #[test]
    fn reads_of_many_cold_files_outlast_the_timeout_and_the_oldest_go_first() {
        run(async |rig| {
            let calls = Vec::from_iter((0..5).map(|n| put_objects(rig, &format!("d/{n}"), 256)));
            rig.start(narrow_plan()).await;
            let m = rig.library().await;
            for n in 0..calls.len() {
                import_dir(&m, &format!("d/{n}")).await;
            }
            delay_replies(rig, Get, "d/", 1_200);
            let began = now();
            let ends = join_all(calls.iter().map(|keys| expect_many(&m, keys))).await;
            assert!(ends[4] > began + 2 * MINUTE, "S3 was not slow");
            let first_end = *ends.iter().min().expect("calls");
            assert!(rig.seen(Get, "d/4/")[0].time >= first_end, "the last call did not wait");
        });
    }

    /// A later client gets no bytes for more than a minute.
    #[test]
    fn reads_outlast_the_timeout_behind_the_reads_of_other_clients() {
        run(async |rig| {
            let keys = put_objects(rig, "d", 480);
            rig.start(narrow_plan()).await;
            import_dir(&rig.library().await, "d").await;
            delay_replies(rig, Get, "d/", 2_000);
            let read = async |(n, keys): (usize, &[String])| {
                sleep(SECOND * n as u32).await;
                expect_many(&rig.library().await, keys).await
            };
            let began = now();
            let ends = join_all(keys.chunks(80).enumerate().map(read)).await;
            assert!(ends.is_sorted() && ends[5] > began + 100 * SECOND, "{ends:?}");
        });
    }

    #[test]
    fn a_read_in_another_top_level_directory_passes_stalled_reads() {
        run(async |rig| {
            let (silent, other) = (put_objects(rig, "d", 16), put_objects(rig, "other", 2));
            rig.start(narrow_plan()).await;
            let m = rig.library().await;
            import_dir(&m, "d").await;
            expect_many(&rig.library().await, &other).await;
            rig.choose_faults(|r| only_if(r.operation == Get, FaultKind::Hold));
            let later = async {
                sleep(SECOND).await;
                timeout(5 * SECOND, expect_many(&m, &other)).await.expect("it passes");
                rig.serve_all();
            };
            tokio::join!(join_all((0..64).map(|_| get_many(&m, &silent))), later);
        });
    }

    /// These are more files than have their turn at once.
    #[test]
    fn reads_of_a_silent_bucket_do_not_wait_for_their_turn() {
        read_from_a_silent_bucket(60);
    }
}
