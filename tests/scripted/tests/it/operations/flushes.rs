//! Renames, deletes and writes around flushes, and the cache while S3 is away or a device is full.

use super::rig::{
    MIB, MINUTE, only_if, plan, plan_with_flushes_after, random_bytes, run, wait_for,
};
use crate::common::SECOND;
use ebb_bucket::Operation::{Copy, Delete, DeleteMany, Head};
use ebb_metaplane_protocol::AdminCall;
use ebb_sim::cluster::ClusterPlan;
use ebb_sim::s3::{FaultKind, Object};
use std::cell::Cell;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// objcache lost this file: write a temporary file, rename it over the old one, flush.
#[test]
fn rename_over_then_flush_keeps_the_new_content() {
    run(async |rig| {
        rig.start(plan()).await;
        let m = rig.mount().await;
        for n in 0..10 {
            m.write("ckpt", format!("old {n}")).await;
            m.write("tmp", format!("new {n}")).await;
            m.rename("tmp", "ckpt").await;
            rig.flush().await;
            assert!(rig.has("ckpt", format!("new {n}")), "round {n}");
            assert_eq!(rig.keys(""), ["ckpt"]);
        }
    });
}

/// objcache left the directory's marker, from which the next cluster would import it.
#[test]
fn rmdir_does_not_come_back() {
    run(async |rig| {
        rig.start(plan()).await;
        let m = rig.mount().await;
        m.mkdir("d").await;
        m.mkdir("d/sub").await;
        rig.flush().await;
        assert_eq!(rig.keys(""), ["d/", "d/sub/"]);
        m.try_rmdir("d/sub").await.expect("removed");
        m.try_rmdir("d").await.expect("removed");
        rig.flush().await;
        assert_eq!(rig.keys(""), [""; 0]);
        assert_eq!(rig.mount().await.names("").await, [""; 0]);
    });
}

/// The delete of an old file never removes a new file of the same name. Each round has the unlink
/// at a later moment of the upload.
#[test]
fn unlink_and_recreate_during_upload() {
    run(async |rig| {
        rig.start(plan()).await;
        let m = rig.mount().await;
        for n in 0..15 {
            m.write("f", random_bytes(300_000)).await;
            tokio::join!(rig.flush(), async {
                sleep(Duration::from_millis(4 * n)).await;
                m.unlink("f").await;
                m.write("f", format!("new {n}")).await;
            });
            rig.flush().await;
            assert!(rig.has("f", format!("new {n}")), "round {n}");
        }
    });
}

/// Two clients write the halves of one file, while one flush follows another.
#[test]
fn writes_during_flushes_are_kept() {
    const ROUNDS: u8 = 12;
    run(async |rig| {
        rig.start(ClusterPlan { nodes: 2, ..plan() }).await;
        let mounts = [rig.mount().await, rig.mount().await];
        mounts[0].write("f", vec![0; 2 * MIB]).await;
        let finished = Cell::new(0);
        let write = async |half: usize| {
            let m = &mounts[half];
            for round in 1..=ROUNDS {
                let file = m.open_to_write("f").await;
                for at in (0..MIB).step_by(64 << 10) {
                    m.write_at(file, half * MIB + at, &vec![round; 64 << 10]).await;
                    sleep(Duration::from_millis(2)).await;
                }
                m.fsync(file).await;
                m.close(file).await;
            }
            finished.update(|count| count + 1);
        };
        tokio::join!(write(0), write(1), async {
            while finished.get() < 2 {
                rig.flush().await;
            }
        });
        rig.flush().await;
        let stores = rig.s3.changes().iter().filter(|change| change.key == "f").count();
        assert!(stores > 3, "only {stores} flushes have met the writers");
        mounts[0].expect("f", vec![ROUNDS; 2 * MIB]).await;
        assert!(rig.has("f", vec![ROUNDS; 2 * MIB]));
    });
}

#[test]
fn a_file_that_replaces_another_keeps_its_own_headers() {
    run(async |rig| {
        rig.start(plan()).await;
        for key in ["new", "old"] {
            rig.put(key, "x");
            let headers = [("content-type".to_owned(), format!("text/x-{key}"))].into();
            rig.s3.put_object(key, Object { headers, ..rig.s3.get(key).expect("the object") });
        }
        rig.mount().await.rename("new", "old").await;
        rig.flush().await;
        assert_eq!(rig.s3.get("old").expect("the object").headers["content-type"], "text/x-new");
    });
}

/// Another program replaces one of 450 removed files. The reply to the first batch is lost.
#[test]
fn deletes_go_in_batches_and_spare_another_programs_object() {
    run(async |rig| {
        let odd = ["d/ends with a space ".to_owned(), "d/a&<b>".to_owned()];
        let keys = Vec::from_iter((0..448).map(|n| format!("d/{n:03}")).chain(odd));
        keys.iter().for_each(|key| rig.put(key, "x"));
        let mut plan = plan();
        plan.timings.outside_ms = 600_000;
        rig.start(plan).await;
        let m = rig.mount().await;
        m.attrs_in("d").await;
        rig.forget_requests();
        let (s3, is_replaced, is_lost) = (rig.s3.clone(), Cell::new(false), Cell::new(false));
        rig.choose_faults(move |r| {
            let is_named = r.key == "d/007" || String::from_utf8_lossy(&r.body).contains("d/007");
            let is_for_delete = matches!(r.operation, Head | Delete | DeleteMany);
            if is_named && is_for_delete && !is_replaced.replace(true) {
                s3.put("d/007", "another program's".into());
            }
            only_if(r.operation == DeleteMany && !is_lost.replace(true), FaultKind::LostReply)
        });
        for key in &keys {
            m.unlink(key).await;
        }
        rig.flush().await;
        assert!(rig.has("d/007", "another program's"));
        let left = rig.keys("d/");
        assert!(left.iter().all(|key| key == "d/" || key == "d/007"), "{left:?}");
        let (batches, singles) = (rig.seen(DeleteMany, "").len(), rig.seen(Delete, "").len());
        assert!(batches >= 1 && singles < 100, "{batches} batches and {singles} single DELETEs");
    });
}

/// Cached files can be read, and new data stays dirty until the server is back.
#[test]
fn cached_files_are_served_while_s3_is_down() {
    run(async |rig| {
        rig.start(plan()).await;
        let (m, data) = (rig.mount().await, b"cached".repeat(10_000));
        m.write("f", &data).await;
        rig.flush().await;
        rig.choose_faults(|_| Some(FaultKind::Hold));
        let work = async {
            m.expect("f", &data).await;
            m.write("g", "dirty").await;
            m.expect("g", "dirty").await;
        };
        timeout(5 * SECOND, work).await.expect("no call waits for S3");
        rig.serve_all();
        rig.flush().await;
        assert!(rig.has("g", "dirty"));
    });
}

/// Writes twice the device's space: clean data is evicted, and dirty data is flushed.
#[test]
fn a_full_device_makes_writers_wait_not_fail() {
    run(async |rig| {
        let node_capacity_bytes = 48 << 20;
        rig.start(ClusterPlan { node_capacity_bytes, ..plan_with_flushes_after(1_000) }).await;
        let m = rig.mount().await;
        let files = Vec::from_iter((0..20).map(|n| (format!("f{n}"), random_bytes(5 * MIB))));
        for (name, data) in &files {
            m.write(name, data).await;
        }
        for (name, data) in &files {
            m.expect(name, data).await;
        }
    });
}

/// Found by fsstress. The object of a second name is a copy of the file's object.
#[test]
fn a_hard_link_blames_no_other_program_when_its_file_is_renamed() {
    run(async |rig| {
        rig.start(plan_with_flushes_after(200)).await;
        let m = rig.mount().await;
        m.mkdir("dir").await;
        m.write("dir/old", "text").await;
        m.mkdir("other").await;
        rig.flush().await;
        rig.choose_faults(|r| {
            only_if(r.operation == Copy && r.key == "other/link", FaultKind::Hold)
        });
        m.fs.link(m.stat("dir/old").await.inode, m.stat("other").await.inode, b"link")
            .await
            .expect("linked");
        m.rename("dir/old", "dir/new").await;
        wait_for("the rename in the bucket", MINUTE, async || {
            // The delete of the old key would wait for the link.
            rig.admin(AdminCall::SendDeletes(m.stat("dir").await.inode)).await;
            rig.s3.get("dir/old").is_none()
        })
        .await;
        assert!(!rig.seen(Copy, "other/link").is_empty(), "the script has missed its case");
        rig.serve_all();
        wait_for("the link in the bucket", MINUTE, async || rig.has("other/link", "text")).await;
        assert_eq!(rig.counter("flush_failures").await, 0);
    });
}
