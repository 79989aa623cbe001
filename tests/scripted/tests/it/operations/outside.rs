//! Other tools write to the bucket while the cluster uses it.

use super::client::Client;
use super::rig::{MIB, MINUTE, plan, plan_with_comparisons_after, random_bytes, run, wait_for};
use crate::common::SECOND;
use bytes::Bytes;
use ebb_bucket::Operation::{Head, List};
use ebb_sim::cluster::ClusterPlan;
use ebb_sim::os::{now, rng};
use ebb_sim::s3::FaultKind;
use futures::future::join_all;
use rand::seq::{IndexedRandom, SliceRandom};
use std::time::Duration;
use tokio::time::sleep;

/// Hugging Face's Trainer removes the checkpoint with the oldest directory.
#[test]
fn a_directory_without_a_marker_has_the_time_of_its_first_key() {
    for way in ["by name", "from the parent's listing", "after its own listing"] {
        run(async move |rig| {
            let keys = ["out/c-8/f", "out/c-9/below/f", "out/c-10/f"];
            for key in keys {
                rig.put(key, "1");
                sleep(2 * SECOND).await;
            }
            rig.start(plan()).await;
            let m = rig.library().await;
            if way != "by name" {
                m.names("out").await;
            }
            for (dir, key) in ["out/c-8", "out/c-9", "out/c-10"].into_iter().zip(keys).rev() {
                if way == "after its own listing" {
                    m.names(dir).await;
                }
                let written_s = rig.s3.get(key).expect("the object").last_modified_s;
                assert_eq!(m.stat(dir).await.mtime.0 / 1_000_000_000, written_s, "{dir}, {way}");
            }
        });
    }
}

#[test]
fn existing_objects_appear_lazily() {
    run(async |rig| {
        rig.start(plan()).await;
        (0..1_200).for_each(|n| rig.put(&format!("deep/er/k{n:05}"), n.to_string()));
        let m = rig.mount().await;
        m.expect("deep/er/k00777", "777").await;
        assert_eq!(m.names("deep/er").await.len(), 1_200);
        assert!(!m.exists("deep/er/nope").await);
    });
}

/// The dirty ranges are stored beside the other tool's object, and nothing stays dirty.
#[test]
fn a_partly_dirty_file_whose_object_is_replaced_ends_as_both() {
    run(async |rig| {
        let (at, ours) = (50 * MIB, random_bytes(MIB));
        rig.put_in_parts("f", &Bytes::from(vec![0; 100 * MIB]));
        rig.start(plan()).await;
        let m = rig.mount().await;
        let file = m.open_to_write("f").await;
        m.write_at(file, at, &ours).await;
        m.fsync(file).await;
        m.close(file).await;
        rig.put("f", "theirs");
        rig.try_flush().await;
        rig.flush().await;
        wait_for("two names", MINUTE, async || m.names("").await.len() == 2).await;
        m.expect("f", "theirs").await;
        let (conflict, range) = (m.names("").await.remove(1), format!("{at}-{MIB}"));
        assert!(conflict.starts_with("f.conflict-"), "{conflict}");
        let path = format!("{conflict}/{range}");
        assert_eq!(m.names(&conflict).await, [range]);
        m.expect(&path, &ours).await;
        assert!(rig.has(&path, &ours));
        assert_eq!(rig.try_flush().await.dirty_inode_count, 0);
    });
}

/// A rename reaches the bucket later. Until then the bytes are only in the object at the old key.
#[test]
fn outside_changes_at_a_renamed_files_old_key_do_not_touch_the_file() {
    run(async |rig| {
        rig.start(ClusterPlan { nodes: 2, ..plan() }).await;
        let m = rig.mount().await;
        let files = [
            ("replaced", Bytes::from("ours, replaced")),
            ("deleted", Bytes::from("ours, deleted")),
            ("long", random_bytes(40 * MIB)),
        ];
        for (name, data) in &files {
            m.write(name, data).await;
        }
        rig.flush().await;
        for (name, _) in &files {
            m.rename(name, &format!("{name}.1")).await;
        }
        rig.put("replaced", "theirs");
        rig.put("long", "theirs, too");
        rig.s3.delete("deleted");
        let is_flushed = async || rig.try_flush().await.failed_paths_and_reasons.is_empty();
        wait_for("a flush without failures", MINUTE, is_flushed).await;
        for (name, data) in &files {
            m.expect(&format!("{name}.1"), data).await;
            assert!(rig.has(&format!("{name}.1"), data));
        }
        let are_there = async || m.exists("replaced").await && m.exists("long").await;
        wait_for("the other tool's objects", 20 * SECOND, are_there).await;
        m.expect("replaced", "theirs").await;
        assert_eq!(m.names("").await, ["deleted.1", "long", "long.1", "replaced", "replaced.1"]);
    });
}

/// Its mount has the delegation of both directories, and each has new names all the time.
#[test]
fn a_program_that_writes_below_a_directory_sees_the_objects_of_other_tools_there() {
    run(async |rig| {
        rig.start(plan_with_comparisons_after(1_000)).await;
        let m = rig.mount().await;
        for (top, busy) in [("above", &["parts"][..]), ("beside", &[".", "parts"])] {
            m.mkdir(top).await;
            for n in 0..20 {
                m.mkdir(&format!("{top}/early{n}")).await;
            }
            m.mkdir(&format!("{top}/parts")).await;
            let mut number = 0;
            let mut work = async || {
                for dir in busy {
                    number += 1;
                    m.write(&format!("{top}/{dir}/{number}"), "x").await;
                }
                m.exists(&format!("{top}/STOP")).await
            };
            for _ in 0..20 {
                assert!(!work().await);
            }
            assert!(m.fs.delegated_dir_count() > 0);
            rig.put(&format!("{top}/STOP"), "x");
            wait_for("the object", 20 * SECOND, &mut work).await;
            for _ in 0..20 {
                assert!(work().await);
            }
            assert!(m.names(top).await.contains(&"STOP".to_owned()));
        }
    });
}

/// Eight workers read the files in shuffled order.
async fn epoch(m: &Client, paths: &[String], data: &Bytes) {
    let mut paths = paths.to_vec();
    paths.shuffle(&mut rng());
    let work = async |some: &[String]| {
        for path in some {
            m.expect(path, data).await;
        }
    };
    join_all(paths.chunks(paths.len().div_ceil(8)).map(work)).await;
}

#[test]
fn a_second_shuffled_epoch_waits_for_no_request_to_s3() {
    // The LISTs that the budget can save up, and those that may be under way.
    const EXTRA_LISTS: usize = 128 + 8;
    // Eight pages at one LIST a second, of which a fifth stays free.
    const PLANNED_MS: u64 = 10_000;
    run(async |rig| {
        let keys = Vec::from_iter((0..8_000).map(|n| format!("set/{:04}/{n:07}.jpg", n / 200)));
        let data = random_bytes(4_000);
        keys.iter().for_each(|key| rig.put_in_parts(key, &data));
        let mut plan = plan();
        plan.limits.outside_lists_per_s = 1;
        rig.start(plan).await;
        let used = Vec::from_iter(keys.sample(&mut rng(), 200).cloned());
        let first = rig.mount().await;
        epoch(&first, &used, &data).await;
        let is_older = async || rig.status().await.outside_age_ms >= PLANNED_MS * 7 / 10;
        wait_for("a higher age", MINUTE, is_older).await;
        first.disconnect().await;
        let (m, waits, begun) = (rig.mount().await, rig.counter("outside_waits").await, now());
        rig.forget_requests();
        epoch(&m, &used, &data).await;
        let sent = rig.requests("");
        assert_eq!(rig.counter("outside_waits").await, waits);
        assert!(sent.iter().all(|request| request.operation == List), "{sent:?}");
        assert!(sent.len() <= EXTRA_LISTS + (now() - begun).as_secs() as usize, "{sent:?}");
        rig.s3.delete(&used[0]);
        let age = Duration::from_millis(rig.status().await.outside_age_ms.max(PLANNED_MS));
        wait_for("a removal", age + 5 * SECOND, async || !m.exists(&used[0]).await).await;
    });
}

/// S3 answers when all clients have asked.
#[test]
fn clients_that_ask_for_the_same_cold_name_share_one_request() {
    run(async |rig| {
        rig.put("cold/f", "text");
        rig.put("listed/f", "text");
        rig.start(plan_with_comparisons_after(600_000)).await;
        let first = rig.library().await;
        first.names("listed").await;
        first.stat("cold").await;
        for (path, is_there) in [("cold/f", true), ("cold/none", false), ("listed/f", true)] {
            let clients = join_all((0..12).map(|_| rig.library())).await;
            let answer_at = now() + SECOND / 2;
            rig.choose_faults(move |r| {
                // The listing of `cold` would answer the lookups.
                let is_listing = r.operation == List && r.key == "cold/";
                let is_early = r.key == path && now() < answer_at;
                (is_listing || is_early).then_some(FaultKind::Hold)
            });
            let found = join_all(clients.iter().map(|client| client.exists(path))).await;
            assert_eq!(found, [is_there; 12], "{path}");
            sleep(SECOND / 10).await;
            let (heads, probes) = (rig.seen(Head, path), rig.seen(List, &format!("{path}/")));
            let heads = Vec::from_iter(heads.iter().filter(|head| head.key == path));
            assert!(heads.len() == 1 && probes.len() <= 1, "{heads:?}, {probes:?}");
        }
        rig.serve_all();
    });
}
