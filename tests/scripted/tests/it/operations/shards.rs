//! Renames between metadata shards, of files that are being uploaded (R64).

use super::client::{Client, errno};
use super::rig::{MIB, MINUTE, Rig, only_if, plan_with_flushes_after, random_bytes, run, wait_for};
use crate::common::SECOND;
use ebb_bucket::Operation::{CreateMultipart, Put, UploadPart};
use ebb_metaplane_protocol::AdminCall;
use ebb_metaplane_protocol::op::{RENAME_KEEP_WRITTEN, RENAME_NOREPLACE};
use ebb_metaplane_protocol::shards::shard_of_root_dir_entry;
use ebb_sim::cluster::ClusterPlan;
use ebb_sim::os::Link;
use ebb_sim::s3::FaultKind;
use tokio::time::{sleep, timeout};

/// Starts two shards, and returns a mount and a top-level directory of each shard.
async fn start(rig: &Rig, flush_after_ms: u64) -> (Client, [String; 2]) {
    rig.start(ClusterPlan { shards: 2, ..plan_with_flushes_after(flush_after_ms) }).await;
    let dirs = [0, 1].map(|shard| {
        let mut names = (0..100).map(|number| format!("d{number}"));
        names.find(|name| shard_of_root_dir_entry(name.as_bytes(), 2) == shard).expect("a name")
    });
    let m = rig.mount().await;
    for dir in &dirs {
        m.mkdir(dir).await;
    }
    (m, dirs)
}

/// Found by seed 1798795892771.
#[test]
fn a_rename_to_another_shard_waits_for_no_multipart_upload() {
    run(async |rig| {
        let (m, [from, to]) = start(rig, 200).await;
        let (old, new) = (format!("{from}/old"), format!("{to}/new"));
        rig.choose_faults(|r| {
            let is_slow = r.operation == UploadPart && r.key.ends_with("/old");
            only_if(is_slow, FaultKind::DelayReply { ms: 40_000 })
        });
        let model = random_bytes(17 * MIB);
        m.write_synced(&old, &model).await;
        wait_for("the upload", MINUTE, async || !rig.seen(UploadPart, &old).is_empty()).await;

        let rename = async {
            sleep(SECOND).await;
            timeout(10 * SECOND, m.rename(&old, &new)).await.expect("the upload gives way");
        };
        // A flush that began before the rename still waits for the file.
        let flush = async {
            rig.flush().await;
            assert!(rig.has(&new, &model));
        };
        tokio::join!(rename, flush);
        sleep(MINUTE).await;
        assert!(rig.s3.get(&old).is_none());
        assert_eq!(rig.counter("flush_failures").await, 0);
    });
}

#[test]
fn an_operator_flushes_warms_and_evicts_a_directory_that_came_from_another_shard() {
    run(async |rig| {
        let (m, [first, second]) = start(rig, 600_000).await;
        for (from, to) in [(&first, &second), (&second, &first)] {
            let (old, new) = (format!("{from}/old"), format!("{to}/new"));
            m.mkdir(&old).await;
            m.write_synced(&format!("{old}/model"), random_bytes(MIB)).await;
            m.rename(&old, &new).await;
            sleep(SECOND).await;
            let inode = m.stat(&new).await.inode;
            rig.flush_path(inode).await;
            assert!(rig.s3.get(&format!("{new}/model")).is_some());
            rig.admin(AdminCall::Evict { inode }).await;
            assert_eq!(rig.warm(inode).await.fetched_bytes, MIB as u64);
        }
    });
}

/// The delete of the old key waits for that upload (R280).
#[test]
fn a_flush_of_a_moved_file_waits_for_a_slow_upload_in_its_former_shard() {
    for is_from_first_shard in [true, false] {
        run(async move |rig| {
            let (m, [first, second]) = start(rig, 200).await;
            let (from, to) = if is_from_first_shard { (first, second) } else { (second, first) };
            let (old, new) = (format!("{from}/old"), format!("{to}/new"));
            m.write_synced(&old, "text").await;
            rig.flush().await;
            // The upload takes longer than a flush waits without progress.
            rig.s3.machine().set_link(Link { bytes_per_s: 400_000, ..Link::default() });
            m.write_synced(&format!("{from}/model"), random_bytes(32 * MIB)).await;
            m.rename(&old, &new).await;
            wait_for("the new key", MINUTE, async || rig.has(&new, "text")).await;
            rig.flush_path(m.stat(&new).await.inode).await;
            assert_eq!(rig.keys(&format!("{from}/"))[1..], [format!("{from}/model")]);
        });
    }
}

#[test]
fn a_directory_goes_to_another_shard_although_its_uploads_overlap() {
    run(async |rig| {
        let (m, [from, to]) = start(rig, 200).await;
        let (old, new) = (format!("{from}/old"), format!("{to}/new"));
        m.mkdir(&old).await;
        rig.choose_faults(|r| {
            let is_slow = r.operation == Put && r.key.contains("/old/f");
            only_if(is_slow, FaultKind::DelayReply { ms: 2_500 })
        });
        let writer = rig.library().await;
        let keep_uploading = async {
            for n in 0..i32::MAX {
                writer.write_synced(&format!("{old}/f{n}"), "text").await;
                sleep(SECOND).await;
            }
        };
        let rename = async {
            sleep(10 * SECOND).await;
            timeout(15 * SECOND, m.rename(&old, &new)).await.expect("no further upload begins");
        };
        tokio::select! { biased; () = rename => {}, () = keep_uploading => {} }
        rig.flush().await;
        assert!((0..9).all(|n| rig.has(&format!("{new}/f{n}"), "text")));
    });
}

#[test]
fn a_flush_of_all_shards_finds_a_file_that_goes_to_a_flushed_one() {
    run(async |rig| {
        let (m, [first, second]) = start(rig, 600_000).await;
        let (old, new) = (format!("{first}/old"), format!("{second}/new"));
        let slow = format!("{second}/slow");
        m.write_synced(&old, "text").await;
        m.write_synced(&slow, "text").await;
        rig.choose_faults(|r| {
            only_if(r.operation == Put && r.key.ends_with("/slow"), FaultKind::Hold)
        });
        let rename = async {
            wait_for("the second shard's flush", MINUTE, async || !rig.seen(Put, &slow).is_empty())
                .await;
            m.rename(&old, &new).await;
            rig.serve_all();
        };
        tokio::join!(rig.flush(), rename);
        assert!(rig.has(&new, "text"));
    });
}

/// `ebb restore` renames like this. A writer may come just after its last question (R261).
#[test]
fn the_rename_of_a_restore_replaces_no_name_of_a_written_file() {
    run(async |rig| {
        let (m, [other, own]) = start(rig, 600_000).await;
        let (restorer, dir) = (rig.library().await, m.stat(&own).await.inode);
        for (source, prefix) in [(&own, "near"), (&other, "far")] {
            let names = ["first", "second"].map(|name| format!("{prefix}-{name}"));
            let path = format!("{own}/{}", names[0]);
            m.write_synced(&path, random_bytes(200_000)).await;
            m.fs.link(m.stat(&path).await.inode, dir, names[1].as_bytes()).await.expect("linked");
            let from = m.stat(source).await.inode;
            let replace = async |name: &String| {
                restorer.write(&format!("{source}/restored"), "old").await;
                let (name, flags) = (name.as_bytes(), RENAME_KEEP_WRITTEN);
                errno(Box::pin(restorer.fs.rename(from, b"restored", dir, name, flags)).await)
            };
            let writer = m.open_to_write(&path).await;
            rig.flush().await;
            for name in &names {
                assert_eq!(replace(name).await, libc::EBUSY, "{name} has an idle writer");
            }
            m.write_at(writer, 0, b"new").await;
            m.close(writer).await;
            m.sync().await;
            sleep(5 * SECOND).await;
            for name in &names {
                assert_eq!(replace(name).await, libc::EBUSY, "{name} has unflushed data");
            }
            rig.flush().await;
            // The loss of the first name makes the file dirty, but its data is in the bucket.
            for name in &names {
                assert_eq!(replace(name).await, 0, "{name} is flushed");
            }
        }
    });
}

#[test]
fn a_flush_of_a_path_moves_the_object_of_a_file_that_has_gone_to_another_shard() {
    run(async |rig| {
        let (m, [from, to]) = start(rig, 600_000).await;
        let (old, new) = (format!("{from}/old"), format!("{to}/new"));
        m.write_synced(&old, "text").await;
        rig.flush().await;
        m.rename(&old, &new).await;
        rig.flush_path(m.stat(&from).await.inode).await;
        assert!(rig.s3.get(&old).is_none() && rig.has(&new, "text"));
    });
}

#[test]
fn a_flush_of_a_path_moves_the_object_of_an_open_file_that_another_shard_has_removed() {
    run(async |rig| {
        let (m, [from, to]) = start(rig, 600_000).await;
        let (old, new) = (format!("{from}/old"), format!("{to}/new"));
        m.write_synced(&old, "text").await;
        rig.flush().await;
        m.rename(&old, &new).await;
        let file = m.open(&new).await;
        m.unlink(&new).await;
        rig.flush_path(m.stat(&from).await.inode).await;
        assert!(rig.s3.get(&old).is_none());
        assert_eq!(m.read_at(file, 0, 4).await, "text");
    });
}

#[test]
fn a_flush_of_a_path_waits_for_a_slow_delete_in_another_shard() {
    run(async |rig| {
        let (m, [from, to]) = start(rig, 600_000).await;
        let (old, new) = (format!("{from}/old"), format!("{to}/new"));
        m.write_synced(&old, "text").await;
        rig.flush().await;
        let key = old.clone();
        rig.choose_faults(move |r| {
            only_if(r.operation.is_mutation() && r.key == key, FaultKind::Delay { ms: 6_000 })
        });
        m.rename(&old, &new).await;
        rig.flush_path(m.stat(&to).await.inode).await;
        assert!(rig.s3.get(&old).is_none() && rig.has(&new, "text"));
    });
}

/// Flushes everything. Each flush of a shard waits for a slow file, and `moves` of them see a file
/// come from the other shard meanwhile. Returns whether the flush succeeds, and whether the bucket
/// then has that file.
async fn flush_beside_moving_file(rig: &Rig, moves: usize, is_file_dirty: bool) -> (bool, bool) {
    let (m, dirs) = start(rig, 600_000).await;
    let file = |step: usize| format!("{}/file", dirs[step % 2]);
    let slow = |step: usize| format!("{}/slow-{step}.", dirs[(step + 1) % 2]);
    m.write_synced(&file(0), "text").await;
    if !is_file_dirty {
        rig.flush().await;
    }
    m.write_synced(&slow(0), "text").await;
    rig.choose_faults(|r| {
        only_if(r.operation == Put && r.key.contains("/slow"), FaultKind::DelayReply { ms: 3_000 })
    });
    let renames = async {
        for step in 0..moves {
            let has_begun = async || !rig.seen(Put, &slow(step)).is_empty();
            wait_for("the next shard's flush", MINUTE, has_begun).await;
            m.write_synced(&slow(step + 1), "text").await;
            let (old, new) = (file(step), file(step + 1));
            if is_file_dirty {
                m.rename(&old, &new).await;
            } else {
                let other = format!("{old}-{step}");
                m.write_synced(&other, "later").await;
                m.rename(&other, &format!("{new}-{step}")).await;
            }
        }
        std::future::pending().await
    };
    let report = tokio::select! {
        report = rig.try_flush() => report,
        report = renames => report,
    };
    (report.failed_paths_and_reasons.is_empty(), (0..2).any(|step| rig.has(&file(step), "text")))
}

#[test]
fn a_flush_of_all_shards_never_succeeds_without_a_file_that_keeps_moving() {
    for (moves, is_stored) in [(8, true), (100, false)] {
        run(async move |rig| {
            assert_eq!(flush_beside_moving_file(rig, moves, true).await, (is_stored, is_stored));
        });
    }
}

#[test]
fn a_flush_of_all_shards_succeeds_while_later_files_keep_moving() {
    run(async |rig| assert_eq!(flush_beside_moving_file(rig, 100, false).await, (true, true)));
}

#[test]
fn a_refused_rename_to_another_shard_gives_up_no_upload() {
    run(async |rig| {
        let (m, [from, to]) = start(rig, 200).await;
        let (old, model) = (format!("{from}/dir/model"), random_bytes(17 * MIB));
        for dir in [format!("{from}/dir"), format!("{to}/full"), format!("{to}/full/inner")] {
            m.mkdir(&dir).await;
        }
        m.write_synced(&format!("{to}/file"), "text").await;
        rig.choose_faults(|r| {
            only_if(r.operation == UploadPart, FaultKind::DelayReply { ms: 20_000 })
        });
        m.write_synced(&old, &model).await;
        wait_for("the upload", MINUTE, async || !rig.seen(UploadPart, &old).is_empty()).await;
        let (from, to) = (m.stat(&from).await.inode, m.stat(&to).await.inode);
        for (name, flags, wanted) in [
            ("full", 0, libc::ENOTEMPTY),
            ("file", 0, libc::ENOTDIR),
            ("file", RENAME_NOREPLACE, libc::EEXIST),
        ] {
            let renamed = Box::pin(m.fs.rename(from, b"dir", to, name.as_bytes(), flags)).await;
            assert_eq!(errno(renamed), wanted);
        }
        wait_for("the object", 2 * MINUTE, async || rig.s3.get(&old).is_some()).await;
        assert_eq!(rig.seen(CreateMultipart, &old).len(), 1);
    });
}
