//! Requests that S3 holds don't hold back other files, deletes and renames (R146). The held
//! requests are in a volume of their own, because small files and deletes wait (R280).

use super::client::Client;
use super::rig::{
    MIB, MINUTE, Rig, only_if, plan, plan_with_flushes_after, random_bytes, run, wait_for,
};
use crate::common::SECOND;
use bytes::Bytes;
use ebb_bucket::Operation::{Copy, CreateMultipart, Delete, Get, Put, UploadPart, UploadPartCopy};
use ebb_metaplane_protocol::xattr::DURABILITY_XATTR;
use ebb_sim::s3::FaultKind;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::time::Duration;

/// More than the leader stores in parts at once. Their parts are more than a connection to a core
/// has calls, and more than an S3 client has requests.
const FILES: usize = 70;
/// Less than any timeout of a held request.
const STORE_TIME_MAX: Duration = Duration::from_secs(5);

/// The bucket gets small files, a delete and a rename. It has `gone` and `old` at first.
async fn check_small_changes(rig: &Rig, m: &Client) {
    let sizes = [("tiny", 1), ("on-a-node", 300_000), ("a-mib", MIB)];
    let files = sizes.map(|(name, size)| (name, random_bytes(size)));
    for (name, data) in &files {
        m.write(name, data).await;
    }
    m.unlink("gone").await;
    m.rename("old", "new").await;
    wait_for("the small changes in the bucket", STORE_TIME_MAX, async || {
        files.iter().all(|(name, data)| rig.has(name, data))
            && rig.has("new", "old")
            && ["gone", "old"].iter().all(|key| rig.s3.get(key).is_none())
    })
    .await;
}

#[test]
fn slow_uploads_hold_back_no_small_file_delete_or_rename() {
    run(async |rig| {
        rig.start(plan_with_flushes_after(200)).await;
        let (m, model) = (rig.mount().await, random_bytes(17 * MIB));
        m.write("gone", "x").await;
        m.write("old", "old").await;
        m.write("model", &model).await;
        m.mkdir("large").await;
        rig.make_volume("large").await;
        rig.flush().await;
        rig.forget_requests();
        rig.choose_faults(|r| {
            let is_upload = matches!(r.operation, UploadPart | Put);
            only_if(is_upload && r.key.starts_with("large/") && r.key != "large/", FaultKind::Hold)
        });
        let begun =
            || BTreeSet::from_iter(rig.seen(CreateMultipart, "").into_iter().map(|r| r.key));
        // These begin together, so one batch has a small file among large ones.
        let mut files = Vec::new();
        for n in 0..FILES {
            files.push(m.create(&format!("large/{n}")).await);
            m.write_at(files[n], 128 * MIB, b"end").await;
        }
        files.push(m.create("log").await);
        m.write_at(files[FILES], 0, &random_bytes(200_000)).await;
        for file in files.into_iter().rev() {
            m.close(file).await;
        }
        for n in 0..20 {
            m.write(&format!("large/put-{n}"), vec![0; 2 * MIB]).await;
        }
        wait_for("the small file", STORE_TIME_MAX, async || rig.s3.get("log").is_some()).await;
        m.write("log", "again").await;
        wait_for("its next store", STORE_TIME_MAX, async || rig.has("log", "again")).await;
        wait_for("the large uploads", STORE_TIME_MAX, async || begun().len() >= 48).await;
        check_small_changes(rig, &m).await;
        m.rename("model", "renamed").await;
        wait_for("a large rename", STORE_TIME_MAX, async || rig.keys("model").is_empty()).await;
        assert!(rig.has("renamed", &model));
        m.mkdir("other").await;
        m.write("other/model", &model).await;
        let has_begun = async || begun().contains("other/model");
        wait_for("the upload of another directory", STORE_TIME_MAX, has_begun).await;
        assert_eq!(begun().len(), 48 + 2);
    });
}

#[test]
fn slow_copies_hold_back_no_small_file_delete_or_rename() {
    run(async |rig| {
        let large = Bytes::from(vec![0; 128 * MIB]);
        (0..FILES).for_each(|n| rig.put_in_parts(&format!("set/{n}"), &large));
        let mut plan = plan_with_flushes_after(200);
        plan.timings.outside_ms = 600_000;
        rig.start(plan).await;
        let m = rig.mount().await;
        m.write("gone", "x").await;
        m.write("old", "old").await;
        m.stat("set").await;
        rig.make_volume("set").await;
        rig.flush().await;
        rig.choose_faults(|r| {
            only_if(r.operation == UploadPartCopy && r.key.starts_with("set/"), FaultKind::Hold)
        });
        for n in 0..FILES {
            m.rename(&format!("set/{n}"), &format!("set/moved-{n}")).await;
            // This small file must wait: the object of the large one has its key.
            m.write(&format!("set/{n}"), "x").await;
        }
        let are_held = async || rig.seen(UploadPartCopy, "set/").len() >= 48;
        wait_for("the copies", STORE_TIME_MAX, are_held).await;
        check_small_changes(rig, &m).await;
    });
}

#[test]
fn gets_that_s3_holds_hold_back_no_upload() {
    run(async |rig| {
        let (small, data) = (random_bytes(3_000), random_bytes(300_000));
        let paths = Vec::from_iter((0..300).map(|n| format!("d/{n}")));
        paths.iter().for_each(|path| rig.put_in_parts(path, &small));
        rig.start(plan()).await;
        let m = rig.mount().await;
        rig.choose_faults(|r| {
            only_if(r.operation == Get && r.key.starts_with("d/"), FaultKind::Hold)
        });
        let read = async |first: usize| {
            let own = Vec::from_iter(paths.iter().skip(first).step_by(6).map(String::as_bytes));
            for file in Box::pin(rig.library().await.fs.read_files(&own)).await {
                assert!(file.expect("a file") == small);
            }
        };
        let upload = async {
            let held = || rig.seen(Get, "d/").len();
            wait_for("all GETs that a node sends at once", MINUTE, async || held() >= 128).await;
            m.write("upload", &data).await;
            rig.flush().await;
            assert_eq!(held(), 128, "the upload has waited until GETs timed out");
            assert!(rig.has("upload", &data));
            rig.serve_all();
        };
        tokio::join!(join_all((0..6).map(read)), upload);
    });
}

#[test]
fn a_write_through_waits_for_no_other_file() {
    run(async |rig| {
        rig.start(plan_with_flushes_after(200)).await;
        let m = rig.mount().await;
        m.mkdir("out").await;
        m.mkdir("other").await;
        m.write("other/slow", "old").await;
        m.set_xattr("out", DURABILITY_XATTR, b"through").await;
        m.write("gone", "x").await;
        rig.flush().await;
        rig.forget_requests();
        rig.choose_faults(|r| {
            let is_other = matches!(r.key.as_str(), "gone" | "other/slow");
            only_if(is_other && r.operation.is_mutation(), FaultKind::Hold)
        });
        m.unlink("gone").await;
        let is_sent = async || !rig.seen(Delete, "gone").is_empty();
        wait_for("the delete", MINUTE, is_sent).await;
        m.write("other/slow", "x").await;
        let changes = || {
            let all = rig.requests("").into_iter().filter(|r| r.operation.is_mutation());
            Vec::from_iter(all.map(|r| (r.operation, r.key)))
        };
        wait_for("the requests of other files", MINUTE, async || changes().len() == 2).await;
        rig.forget_requests();
        let work = async {
            m.write("out/a", "x").await;
            m.rename("out/a", "out/b").await;
            m.unlink("out/b").await;
        };
        tokio::time::timeout(SECOND, work).await.expect("no call waits");
        let wanted = [(Put, "out/a"), (Copy, "out/b"), (Delete, "out/a"), (Delete, "out/b")];
        let done = Vec::from_iter(changes().into_iter().filter(|(_, key)| key != "out/"));
        assert_eq!(done, wanted.map(|(operation, key)| (operation, key.to_owned())));
    });
}
