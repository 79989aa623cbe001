//! The bucket keeps up with a program that replaces its output again and again, also if S3 is
//! slower than the program.

use super::super::client::Client;
use super::super::rig::{MINUTE, Rig, run, run_for, wait_for};
use super::{
    METADATA, SHARD, STORE_TIME_MAX, Trainer, beside, disturb, finish, plan, start,
    wait_for_delete, wait_until_stored, write_and_rename,
};
use crate::common::SECOND;
use ebb_bucket::Operation::Put;
use ebb_sim::oracles::order;
use ebb_sim::os::now;
use ebb_sim::s3::FaultKind::{Delay, Hold};
use std::time::Duration;
use tokio::time::sleep;

/// Returns a file's bytes, which begin with the present time.
fn stamped() -> Vec<u8> {
    [&now().as_millis().to_be_bytes()[..], SHARD].concat()
}

/// Checks again and again that the bucket has a file below `run/state` of at most this age.
async fn expect_age(rig: &Rig, age_max: Duration) {
    let (began, time) = (now(), 2 * age_max + MINUTE / 2);
    while now() < began + time {
        let objects = rig.keys("run/state").into_iter().filter_map(|key| rig.s3.get(&key));
        let stamps =
            objects.filter_map(|object| Some(u128::from_be_bytes(*object.body.first_chunk()?)));
        let newest = stamps.max().map_or(began, |ms| Duration::from_millis(ms as u64));
        assert!(now() - newest <= age_max, "the bucket is {:?} behind", now() - newest);
        sleep(SECOND).await;
    }
}

#[test]
fn a_file_that_is_replaced_every_few_seconds_is_in_the_bucket_on_time() {
    for (period, upload_ms) in [(2 * SECOND, 0), (SECOND / 10, 0), (2 * SECOND, 3_000)] {
        run(async move |rig| {
            let client = start(rig, plan()).await;
            disturb(rig, "state", Delay { ms: upload_ms });
            let save = async {
                loop {
                    client.write_synced("run/tmp", stamped()).await;
                    client.rename("run/tmp", "run/state").await;
                    sleep(period).await;
                }
            };
            beside(
                save,
                expect_age(rig, STORE_TIME_MAX + period + 2 * Duration::from_millis(upload_ms)),
            )
            .await;
        });
    }
}

#[test]
fn a_file_that_is_replaced_without_a_pause_waits_for_no_successor() {
    for save_time in [SECOND * 2 / 3, SECOND * 6 / 5, 3 * SECOND] {
        run(async move |rig| {
            let client = start(rig, plan()).await;
            let save = async {
                loop {
                    let handle = client.create("run/tmp").await;
                    // A small file would wait for its predecessor, and so block nothing.
                    client.write_at(handle, 0, &stamped().repeat(25)).await;
                    client.fsync(handle).await;
                    sleep(save_time).await;
                    client.close(handle).await;
                    client.rename("run/tmp", "run/state").await;
                }
            };
            beside(save, expect_age(rig, STORE_TIME_MAX + 2 * save_time)).await;
        });
    }
}

#[test]
fn files_and_directories_with_rotating_names_reach_the_bucket() {
    for (period, in_dir) in [(2 * SECOND, false), (SECOND / 5, false), (2 * SECOND, true)] {
        run(async move |rig| {
            let client = start(rig, plan()).await;
            let save = async {
                for step in 0..i32::MAX {
                    let (new, old) =
                        (format!("run/state-{step}"), format!("run/state-{}", step - 1));
                    if in_dir {
                        client.mkdir(&new).await;
                    }
                    client
                        .write(&format!("{new}{}", if in_dir { "/file" } else { "" }), stamped())
                        .await;
                    if step > 0 {
                        client.remove_tree(&old).await;
                    }
                    sleep(period).await;
                }
            };
            beside(save, expect_age(rig, MINUTE + STORE_TIME_MAX)).await;
        });
    }
}

#[test]
fn a_flush_waits_for_the_file_that_replaces_one_of_its_files() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        disturb(rig, "shard", Hold);
        client.write("run/shard", SHARD).await;
        write_and_rename(&client, "run/state", METADATA).await;
        let replace = async {
            sleep(SECOND).await;
            write_and_rename(&client, "run/state", SHARD).await;
            disturb(rig, "state", Delay { ms: 2_000 });
        };
        let flush = async {
            rig.flush().await;
            assert!(rig.has("run/state", SHARD), "the flush has ended without the file");
        };
        tokio::join!(replace, flush);
    });
}

/// Opens a log, appends to it and closes it, twice a second.
async fn write_log(client: &Client, path: &str) {
    client.write(path, METADATA).await;
    loop {
        client.append(path, METADATA).await;
        sleep(SECOND / 2).await;
    }
}

#[test]
fn a_log_that_stays_in_use_delays_no_delete_and_is_seldom_hurried() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        beside(write_log(&client, "run/log"), async {
            for number in 0..60 {
                client.write(&format!("run/old-{number}"), SHARD).await;
            }
            // By then the log has a long pause between its uploads.
            sleep(3 * MINUTE).await;
            rig.forget_requests();
            client.unlink("run/old").await;
            wait_for_delete(rig, "run/old", STORE_TIME_MAX).await;
            for number in 0..60 {
                client.unlink(&format!("run/old-{number}")).await;
                sleep(SECOND).await;
            }
            wait_for_delete(rig, "run/old-59", 2 * STORE_TIME_MAX).await;
            let uploads = rig.seen(Put, "run/log").len();
            assert!(uploads <= 9, "the log was uploaded {uploads} times in at most 90 s");
        })
        .await;
    });
}

/// S3 takes 12 s for each change of a key that contains `slow`.
fn save_faster_than_s3(
    top: &'static str,
    slow: &'static str,
    period: Duration,
    renames_marker: bool,
) {
    const UPLOAD_TIME: Duration = Duration::from_secs(12);
    run_for(20 * MINUTE, async move |rig| {
        let mut trainer = Trainer::start_in(rig, plan(), top, renames_marker).await;
        let (logger, log) = (rig.library().await, format!("{top}log"));
        disturb(rig, slow, Delay { ms: UPLOAD_TIME.as_millis() as u64 });
        let (began, mut was_behind) = (now(), false);
        let watch_status = async {
            while !was_behind {
                was_behind = rig.status().await.unstored.order.behind_ms > 10_000;
                sleep(SECOND).await;
            }
        };
        beside(async { tokio::join!(write_log(&logger, &log), watch_status) }, async {
            while now() < began + 3 * MINUTE {
                trainer.save().await;
                sleep(period).await;
                let shards = rig.keys(top).iter().filter(|key| key.contains("shard")).count();
                // A fast program removes several checkpoints at once, which are then all stored.
                let shards_max = if period < 5 * SECOND { 40 } else { 10 };
                assert!(shards <= shards_max, "shards pile up: {:?}", rig.keys(top));
            }
        })
        .await;
        assert!(was_behind, "the status never said that the bucket is behind");
        let (ended, changes) = (now(), rig.s3.changes());
        let times = order::times_of_newer_checkpoints(&trainer.checkpoints, &changes);
        for pair in [&times[..], &[ended]].concat().windows(2) {
            assert!(
                pair[1] - pair[0] <= 3 * UPLOAD_TIME,
                "whole checkpoints arrived only at {times:?}"
            );
        }
        finish(rig).await;
        trainer.expect_order(rig);
        trainer.expect_only_newest(rig);
    });
}

#[test]
fn whole_checkpoints_arrive_although_s3_is_slower_than_the_saves() {
    save_faster_than_s3("run/", "shard", 9 * SECOND, true);
}

#[test]
fn whole_checkpoints_arrive_in_the_root_directory_although_s3_is_slower_than_the_saves() {
    save_faster_than_s3("", "shard", 9 * SECOND, false);
}

#[test]
fn the_upload_of_a_removed_tree_ends_if_nothing_takes_its_place() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        disturb(rig, "shard", Delay { ms: 10_000 });
        client.mkdir("run/dir").await;
        client.write("run/dir/shard", SHARD).await;
        client.write("run/dir/last", METADATA).await;
        wait_for("the upload", STORE_TIME_MAX, async || !rig.seen(Put, "run/dir/s").is_empty())
            .await;
        client.remove_tree("run/dir").await;
        wait_until_stored(rig, MINUTE).await;
        assert!(rig.seen(Put, "run/dir/last").is_empty(), "a removed file was uploaded");
    });
}

#[test]
fn the_last_file_of_a_checkpoint_that_is_removed_slowly_never_arrives_alone() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        disturb(rig, "shard", Delay { ms: 10_000 });
        client.mkdir("run/dir").await;
        let paths =
            ["shard-0", "shard-1", "shard-2", "shard-3", "last"].map(|n| format!("run/dir/{n}"));
        for path in &paths {
            client.write(path, if path.ends_with("last") { &METADATA } else { SHARD }).await;
        }
        sleep(6 * SECOND).await;
        for path in &paths {
            client.unlink(path).await;
            sleep(SECOND * 9 / 10).await;
        }
        client.write("run/next", SHARD).await;
        wait_until_stored(rig, MINUTE).await;
        assert!(rig.seen(Put, "run/dir/last").is_empty(), "it has arrived without its shards");
    });
}

mod long {
    use super::*;

    #[test]
    fn whole_checkpoints_arrive_at_each_pace_of_saves() {
        for period_ms in [500, 2_000, 5_500, 6_000, 12_500, 17_000, 25_000] {
            // Small shards go one by one, so with one slow shard a checkpoint takes one upload.
            save_faster_than_s3(
                "run/",
                "shard-0",
                Duration::from_millis(period_ms),
                period_ms % 1_000 == 0,
            );
        }
    }
}
