//! What the order does if S3 is away or refuses a file, if a node is lost, and if programs never
//! rest: no other volume waits, nothing is lost, and the status names the cause.

use super::super::client::Client;
use super::super::rig::{MIB, MINUTE, Rig, only_if, random_bytes, run, run_for, wait_for};
use super::{
    METADATA, SHARD, STORE_TIME_MAX, Trainer, beside, disturb, expect_order, finish, plan, start,
    wait_for_delete, wait_until_stored, write_and_rename,
};
use crate::common::SECOND;
use ebb_bucket::Operation::Put;
use ebb_client::{FileOwner, FileReplaceCondition, PublishFileOptions};
use ebb_metaplane_protocol::{AdminCall, AdminReply};
use ebb_sim::cluster::ClusterPlan;
use ebb_sim::os::now;
use ebb_sim::s3::FaultKind::{Delay, Denied, Hold, SlowDown};
use ebb_sim::s3::S3Faults;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

const HOUR: Duration = Duration::from_secs(3_600);

/// Checks that the status says that a change waits, and for which path.
async fn expect_cause(rig: &Rig, path: &str) {
    let (waits, cause) = (rig.status().await.unstored.order.waits, format!("waits for {path}"));
    assert!(waits.iter().any(|wait| wait.contains(&cause)), "nothing {cause}: {waits:#?}");
}

/// Checks that a marker and a delete in the directory `dir` are on time, and its flush, too.
async fn expect_no_wait_in(rig: &Rig, client: &Client, dir: &str) {
    let (flag, inode) = (format!("{dir}/flag"), client.stat(dir).await.inode);
    write_and_rename(client, &flag, "first").await;
    wait_for(&flag, STORE_TIME_MAX, async || rig.has(&flag, "first")).await;
    client.unlink(&flag).await;
    wait_for_delete(rig, &flag, STORE_TIME_MAX).await;
    write_and_rename(client, &flag, "second").await;
    timeout(3 * SECOND, rig.flush_path(inode)).await.expect("a flush on time");
    client.unlink(&flag).await;
    timeout(3 * SECOND, rig.flush_path(inode)).await.expect("a flush of a delete on time");
    assert!(rig.s3.get(&flag).is_none(), "the flush has left a delete");
}

#[test]
fn a_refused_file_holds_back_only_its_own_volume() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        client.mkdir("other").await;
        for path in ["run/ada", "run/bob"] {
            client.mkdir(path).await;
            rig.make_volume(path).await;
        }
        client.write("run/ada/old", SHARD).await;
        rig.flush().await;
        disturb(rig, "shard", Denied);
        client.write("run/ada/shard", SHARD).await;
        client.write("run/ada/_SUCCESS", "").await;
        client.unlink("run/ada/old").await;
        for dir in ["run/bob", "other"] {
            expect_no_wait_in(rig, &client, dir).await;
        }
        sleep(MINUTE).await;
        expect_cause(rig, "/run/ada/shard").await;
        let report = timeout(MINUTE, rig.try_flush()).await.expect("a flush that can't end fails");
        assert!(report.dirty_inode_count > 0 && !report.failed_paths_and_reasons.is_empty());
        assert_eq!(rig.keys("run/ada/"), ["run/ada/", "run/ada/old"]);
        rig.serve_all();
        rig.flush().await;
        assert_eq!(rig.keys("run/ada/"), ["run/ada/", "run/ada/_SUCCESS", "run/ada/shard"]);
    });
}

#[test]
fn the_old_checkpoint_returns_if_the_node_with_the_new_one_is_given_up() {
    run(async |rig| {
        let mut trainer = Trainer::start(rig, plan()).await;
        trainer.save().await;
        let node = rig.status().await.map.nodes[0].id;
        rig.cluster().nodes()[0].lose_power();
        sleep(2 * STORE_TIME_MAX).await;
        let reply = rig.admin(AdminCall::Abandon { node, yes: true }).await;
        let AdminReply::Abandoned(report) = reply else { panic!("no report, but {reply:?}") };
        assert!(report.restored_paths.iter().any(|path| path == "/run/0/shard-0"), "{report:?}");
        sleep(MINUTE).await;
        let (old, client) = (&trainer.checkpoints[0], rig.library().await);
        for file in old.files.iter().chain(&old.marker) {
            assert!(rig.has(&file.path, file.bytes()), "{} is deleted", file.path);
            client.expect(&file.path, file.bytes()).await;
        }
    });
}

#[test]
fn a_file_that_is_given_up_goes_back_to_the_object_at_its_key() {
    for way in ["renamed", "created", "linked"] {
        run(async move |rig| {
            let client = start(rig, plan()).await;
            disturb(rig, "run/o", Denied);
            if way == "linked" {
                client.unlink("run/old").await;
                client.write_synced("run/other", random_bytes(MIB)).await;
                let (file, dir) = (client.stat("run/other").await, client.stat("run").await);
                client.fs.link(file.inode, dir.inode, b"old").await.expect("a link");
            } else if way == "renamed" {
                write_and_rename(&client, "run/old", random_bytes(MIB)).await;
            } else {
                client.unlink("run/old").await;
                client.write("run/old", random_bytes(MIB)).await;
            }
            client.disconnect().await;
            let node = rig.status().await.map.nodes[0].id;
            rig.cluster().nodes()[0].lose_power();
            sleep(2 * STORE_TIME_MAX).await;
            let reply = rig.admin(AdminCall::Abandon { node, yes: true }).await;
            let AdminReply::Abandoned(report) = reply else { panic!("no report, but {reply:?}") };
            assert_eq!(report.reverted, u64::from(way != "linked"), "{report:?}");
            rig.serve_all();
            let client = rig.library().await;
            client.rename("run/old", "run/kept").await;
            client.expect("run/kept", SHARD).await;
            wait_until_stored(rig, MINUTE).await;
            assert!(rig.has("run/kept", SHARD));
        });
    }
}

/// No comparison with the bucket would ever show these names.
#[test]
fn restored_files_have_their_names_when_the_node_is_given_up() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        client.set_xattr("run", b"user.ebb.outside", b"never").await;
        client.mkdir("run/dir").await;
        let removed = ["run/dir/old", "run/old"];
        for path in removed {
            client.write(path, SHARD).await;
        }
        rig.flush().await;
        disturb(rig, "shard", Denied);
        client.write("run/shard", SHARD).await;
        for path in removed {
            client.unlink(path).await;
        }
        client.try_rmdir("run/dir").await.expect("rmdir");
        client.disconnect().await;
        let node = rig.status().await.map.nodes[0].id;
        rig.cluster().nodes()[0].lose_power();
        sleep(2 * STORE_TIME_MAX).await;
        rig.admin(AdminCall::Abandon { node, yes: true }).await;
        let client = rig.library().await;
        for path in removed {
            assert!(client.exists(path).await, "{path} is missing, so a new file would conflict");
        }
    });
}

#[test]
fn files_that_are_removed_while_a_node_is_given_up_stay_in_the_bucket() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        let old = Vec::from_iter((0..40).map(|number| format!("run/old-{number}")));
        for path in &old {
            client.write(path, SHARD).await;
        }
        rig.flush().await;
        disturb(rig, "shard", Denied);
        client.write("run/shard", SHARD).await;
        client.disconnect().await;
        let node = rig.status().await.map.nodes[0].id;
        rig.cluster().nodes()[0].lose_power();
        sleep(2 * STORE_TIME_MAX).await;
        let shard = rig.library().await.stat("run/shard").await.inode;
        // Many clients remove files, so that a delete comes between the leader's two steps.
        let mut removers = Vec::new();
        for paths in old.chunks(4) {
            removers.push((rig.library().await, paths));
        }
        let has_begun = &Notify::new();
        let remove = futures::future::join_all(removers.iter().map(async |(client, paths)| {
            let mut removed_before_loss = Vec::new();
            for path in *paths {
                client.unlink(path).await;
                client.sync().await;
                if client.stat("run/shard").await.inode == shard {
                    removed_before_loss.push(path);
                    has_begun.notify_one();
                }
            }
            removed_before_loss
        }));
        let abandon = async {
            has_begun.notified().await;
            rig.admin(AdminCall::Abandon { node, yes: true }).await
        };
        let (reply, removed_before_loss) = tokio::join!(abandon, remove);
        let AdminReply::Abandoned(report) = reply else { panic!("no report, but {reply:?}") };
        sleep(MINUTE).await;
        for path in removed_before_loss.concat() {
            assert!(rig.has(path, SHARD), "{path} is deleted");
            assert!(report.restored_paths.contains(&format!("/{path}")), "{path}: {report:?}");
        }
    });
}

#[test]
fn a_node_is_not_given_up_while_its_upload_may_have_arrived() {
    run_for(HOUR, async |rig| {
        let client = start(rig, plan()).await;
        rig.choose_faults(|request| only_if(request.key.contains("shard"), Hold));
        client.write("run/shard", SHARD).await;
        client.unlink("run/old").await;
        client.disconnect().await;
        wait_for("the upload", STORE_TIME_MAX, async || !rig.seen(Put, "run/shard").is_empty())
            .await;
        let node = rig.status().await.map.nodes[0].id;
        rig.cluster().nodes()[0].lose_power();
        sleep(2 * STORE_TIME_MAX).await;
        let abandon = AdminCall::Abandon { node, yes: true };
        let error = rig.cluster().admin(abandon.clone()).await.expect_err("the upload is in doubt");
        assert!(error.to_string().contains("still being stored or removed; try again"), "{error}");
        assert!(rig.has("run/old", SHARD));
        rig.serve_all();
        rig.admin(abandon).await;
        rig.library().await.expect("run/old", SHARD).await;
    });
}

/// Makes a new file that needs no data node, so that only its waiters fill the node.
async fn write_inline_shard(rig: &Rig, client: &Client) {
    let (dir, data) = (client.stat("run").await, METADATA.to_vec());
    let (owner, replace_condition) = (FileOwner::default(), FileReplaceCondition::Any);
    let options = PublishFileOptions { mode: 0o644, owner, replace_condition };
    Box::pin(client.fs.put_small_file(&dir, b"shard", data.into(), options, false))
        .await
        .expect("put");
    disturb(rig, "shard", Hold);
}

#[test]
fn the_last_node_leaves_although_its_file_waits_and_the_order_holds() {
    run(async |rig| {
        let (client, since) = (start(rig, plan()).await, now());
        write_inline_shard(rig, &client).await;
        write_and_rename(&client, "run/model", SHARD).await;
        client.disconnect().await;
        timeout(MINUTE, rig.scale(0)).await.expect("the node leaves");
        finish(rig).await;
        expect_order(rig, since, &["run/shard", "run/model"]);
        assert!(rig.has("run/model", SHARD));
    });
}

#[test]
fn a_revert_keeps_a_spilled_file_that_s3_refuses_under_its_name() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        write_inline_shard(rig, &client).await;
        write_and_rename(&client, "run/model", SHARD).await;
        client.disconnect().await;
        rig.scale(0).await;
        disturb(rig, "run/model", Denied);
        sleep(STORE_TIME_MAX).await;
        assert!(rig.try_flush().await.is_refused_by_s3, "the script has missed its case");
        rig.admin(AdminCall::Revert).await;
        rig.serve_all();
        rig.flush().await;
        assert!(rig.has("run/model", SHARD), "the file is lost");
    });
}

#[test]
fn files_that_wait_do_not_fill_a_node_and_the_order_holds() {
    run(async |rig| {
        let plan = ClusterPlan { node_capacity_bytes: 48 * MIB as u64, ..plan() };
        let (client, since) = (start(rig, plan).await, now());
        let data = random_bytes(2 * MIB);
        let paths = Vec::from_iter((0..30).map(|number| format!("run/part-{number}")));
        write_inline_shard(rig, &client).await;
        let write_all = async {
            for path in &paths {
                write_and_rename(&client, path, &data).await;
            }
        };
        timeout(2 * STORE_TIME_MAX, write_all).await.expect("the node has room");
        finish(rig).await;
        for path in &paths {
            expect_order(rig, since, &["run/shard", path]);
            assert!(rig.has(path, &data), "{path} has other bytes");
        }
    });
}

/// Each file lives for 2 s, and the next one is made before it goes.
async fn make_temporary_files(client: &Client) {
    for number in 0..i32::MAX {
        client.write(&format!("run/temporary-{number}"), METADATA).await;
        if number >= 2 {
            client.unlink(&format!("run/temporary-{}", number - 2)).await;
        }
        sleep(SECOND).await;
    }
}

#[test]
fn temporary_files_that_overlap_for_ever_delay_no_delete() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        beside(make_temporary_files(&client), async {
            sleep(3 * SECOND).await;
            client.unlink("run/old").await;
            wait_for_delete(rig, "run/old", STORE_TIME_MAX).await;
        })
        .await;
        finish(rig).await;
    });
}

mod long {
    use super::*;

    /// Saves a checkpoint every five minutes of an hour, in which the bucket takes none.
    async fn save_for_an_hour(trainer: &mut Trainer) {
        for _ in 0..12 {
            trainer.save().await;
            sleep(5 * MINUTE).await;
        }
    }

    #[test]
    fn a_checkpoint_stays_while_s3_is_away_for_an_hour_and_the_newest_follows() {
        run_for(2 * HOUR, async |rig| {
            let mut trainer = Trainer::start(rig, plan()).await;
            rig.s3.set_faults(S3Faults { is_away: true, ..S3Faults::default() });
            save_for_an_hour(&mut trainer).await;
            expect_cause(rig, "/run/12/shard").await;
            disturb(rig, "12/shard", Delay { ms: 5_000 });
            rig.s3.set_faults(S3Faults::default());
            wait_until_stored(rig, 10 * MINUTE).await;
            finish(rig).await;
            trainer.expect_order(rig);
            trainer.expect_only_newest(rig);
        });
    }

    #[test]
    fn the_order_holds_when_credentials_return_after_an_hour() {
        run_for(2 * HOUR, async |rig| {
            let mut trainer = Trainer::start(rig, plan()).await;
            disturb(rig, "", Denied);
            trainer.save().await;
            sleep(HOUR).await;
            disturb(rig, "1/shard", Delay { ms: 5_000 });
            sleep(6 * MINUTE).await;
            // Only a flush tries a delete again that was refused for this long (R98).
            rig.flush().await;
            trainer.expect_order(rig);
            trainer.expect_only_newest(rig);
        });
    }

    #[test]
    fn one_refusal_at_the_end_of_an_outage_frees_no_delete() {
        run_for(HOUR, async |rig| {
            let mut trainer = Trainer::start(rig, plan()).await;
            disturb(rig, "1/shard", SlowDown);
            trainer.save().await;
            sleep(15 * MINUTE).await;
            disturb(rig, "1/shard", Denied);
            sleep(2 * MINUTE).await;
            rig.serve_all();
            wait_until_stored(rig, 10 * MINUTE).await;
            trainer.expect_order(rig);
        });
    }

    /// The index changes more often than a horizon ends, so a faster program would wait no longer.
    #[test]
    fn an_index_that_is_rewritten_for_ever_arrives_and_so_does_a_delete() {
        run_for(HOUR, async |rig| {
            let client = start(rig, plan()).await;
            client.mkdir("other").await;
            rig.make_volume("other").await;
            let rewrite_index = async {
                loop {
                    write_and_rename(&client, "run/index", METADATA).await;
                    sleep(SECOND / 2).await;
                }
            };
            let programs = async { tokio::join!(rewrite_index, make_temporary_files(&client)) };
            beside(programs, async {
                sleep(3 * SECOND).await;
                client.unlink("run/old").await;
                expect_no_wait_in(rig, &client, "other").await;
                sleep(2 * MINUTE).await;
                if rig.s3.get("run/old").is_some() {
                    expect_cause(rig, "/run/").await;
                }
                wait_for_delete(rig, "run/old", 10 * MINUTE).await;
                assert!(rig.has("run/index", METADATA), "the delete has overtaken the index");
            })
            .await;
        });
    }

    /// Each upload of the index ends after the file was replaced again.
    #[test]
    fn an_index_that_s3_can_not_follow_delays_a_delete_by_two_uploads() {
        run(async |rig| {
            let client = start(rig, plan()).await;
            disturb(rig, "index", Delay { ms: 3_000 });
            let rewrite_index = async {
                loop {
                    write_and_rename(&client, "run/index", METADATA).await;
                    sleep(2 * SECOND).await;
                }
            };
            beside(rewrite_index, async {
                sleep(3 * SECOND).await;
                client.unlink("run/old").await;
                wait_for_delete(rig, "run/old", STORE_TIME_MAX + 6 * SECOND).await;
                assert!(rig.has("run/index", METADATA), "the index has never arrived");
                assert_eq!(rig.status().await.unstored.order.last_exception, None);
            })
            .await;
        });
    }

    /// No single handle is open for long, so the file always looks as if its release were late.
    #[test]
    fn a_file_that_is_always_open_through_new_handles_delays_a_delete_for_ten_minutes() {
        run_for(HOUR, async |rig| {
            let (client, other) = (start(rig, plan()).await, rig.library().await);
            client.mkdir("other").await;
            rig.make_volume("other").await;
            let reopen = async {
                let (mut holder, mut next) = (&client, &other);
                let mut handle = holder.create("run/log").await;
                loop {
                    holder.write_at(handle, 0, &METADATA).await;
                    holder.fsync(handle).await;
                    sleep(2 * SECOND).await;
                    let new_handle = next.open_to_write("run/log").await;
                    holder.close(handle).await;
                    (holder, next, handle) = (next, holder, new_handle);
                }
            };
            beside(reopen, async {
                sleep(SECOND).await;
                client.unlink("run/old").await;
                expect_no_wait_in(rig, &client, "other").await;
                wait_for_delete(rig, "run/old", 11 * MINUTE).await;
            })
            .await;
        });
    }
}
