//! The order never gives way by deleting: what a refused file holds back, how an operator makes
//! room, and what happens when too many deletes wait.

use super::super::client::{Client, errno};
use super::super::rig::{MINUTE, Rig, only_if, run, run_for};
use super::{
    METADATA, SHARD, STORE_TIME_MAX, Trainer, disturb, finish, plan, start, wait_for_delete,
};
use crate::common::SECOND;
use ebb_bucket::Operation::{Copy, Put};
use ebb_client::InodeId;
use ebb_metaplane_protocol::AdminCall;
use ebb_sim::cluster::{ClusterPlan, Edit};
use ebb_sim::os::now;
use ebb_sim::s3::FaultKind::{Denied, Hold};
use tokio::time::{sleep, timeout};

#[test]
fn a_full_bucket_keeps_its_checkpoint_until_an_operator_sends_the_deletes() {
    run_for(60 * MINUTE, async |rig| {
        let mut trainer = Trainer::start(rig, plan()).await;
        let s3 = rig.s3.clone();
        rig.choose_faults(move |request| {
            let needs_space = request.operation == Put && request.key.starts_with("run/");
            only_if(needs_space && s3.get("run/0/shard-0").is_some(), Denied)
        });
        trainer.save().await;
        sleep(30 * MINUTE).await;
        trainer.expect_order(rig);
        let waits = rig.status().await.unstored.order.waits;
        let advice = "`ebb flush --deletes-first /run/` makes room";
        assert!(waits.iter().any(|wait| wait.contains(advice)), "{waits:#?}");
        rig.admin(AdminCall::SendDeletes(trainer.client.stat("run").await.inode)).await;
        rig.flush().await;
        trainer.expect_only_newest(rig);
    });
}

/// The new `flag` needs the key of the old one, which can't be copied away.
#[test]
fn an_operator_can_send_the_deletes_although_a_waiting_file_occupies_a_key() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        client.write("run/flag", "tiny").await;
        rig.flush().await;
        let s3 = rig.s3.clone();
        rig.choose_faults(move |request| {
            let is_file = request.key.starts_with("run/") || request.key.contains("/tmp/");
            let needs_space = is_file && matches!(request.operation, Put | Copy);
            only_if(needs_space && s3.get("run/old").is_some(), Denied)
        });
        client.rename("run/flag", "run/former").await;
        client.write("run/flag", METADATA).await;
        client.unlink("run/old").await;
        sleep(MINUTE).await;
        rig.admin(AdminCall::SendDeletes(InodeId::ROOT)).await;
        rig.flush().await;
        assert!(rig.has("run/former", "tiny") && rig.has("run/flag", METADATA));
    });
}

#[test]
fn a_refused_file_holds_back_the_deletes_of_its_directory_and_of_older_files() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        client.mkdir("next").await;
        for path in ["next/younger", "run/younger"] {
            client.write(path, SHARD).await;
        }
        rig.flush().await;
        disturb(rig, "shard", Denied);
        client.write("next/shard", SHARD).await;
        client.write("next/_SUCCESS", "").await;
        client.write("summary", METADATA).await;
        for path in ["next/younger", "run/younger", "run/old"] {
            client.unlink(path).await;
        }
        wait_for_delete(rig, "run/younger", STORE_TIME_MAX).await;
        sleep(MINUTE).await;
        assert!(rig.has("run/old", SHARD) && rig.has("next/younger", SHARD));
        timeout(SECOND, client.unlink("next/shard")).await.expect("the removal doesn't wait");
        wait_for_delete(rig, "run/old", STORE_TIME_MAX).await;
        finish(rig).await;
    });
}

/// Puts `count` objects below `run/many`, and removes them behind an upload that S3 holds.
async fn make_deletes_wait(rig: &Rig, plan: ClusterPlan, count: usize) -> Client {
    (0..count).for_each(|number| rig.put(&format!("run/many/{number}"), "1"));
    rig.put("run/old", "1");
    rig.start(plan).await;
    let client = rig.library().await;
    disturb(rig, "shard", Hold);
    client.write("run/shard", SHARD).await;
    client.remove_tree("run/many").await;
    sleep(STORE_TIME_MAX).await;
    client
}

#[test]
fn beyond_the_limit_of_waiting_deletes_a_removal_waits_and_then_fails() {
    run(async |rig| {
        let edit = Edit::new(|meta: &mut ebb_metaplane::MetaConfig| meta.waiting_deletes_max = 20);
        rig.put("other/old", "1");
        let client =
            make_deletes_wait(rig, ClusterPlan { edit_meta_config: edit, ..plan() }, 20).await;
        timeout(SECOND, client.unlink("other/old")).await.expect("another directory has room");
        let (dir, began) = (client.stat("run").await.inode, now());
        assert_eq!(errno(Box::pin(client.fs.unlink(dir, b"old")).await), libc::ENOSPC);
        assert!((50 * SECOND..61 * SECOND).contains(&(now() - began)), "{:?}", now() - began);
        assert_eq!(rig.keys("run/many/").len(), 20);
        timeout(SECOND, client.unlink("run/shard")).await.expect("the unstored file may go");
        finish(rig).await;
        client.unlink("run/old").await;
    });
}

#[test]
fn an_idle_leader_does_not_read_the_waiting_deletes_again_and_again() {
    const DELETES: usize = 5_000;
    run(async |rig| {
        let client = make_deletes_wait(rig, plan(), DELETES).await;
        let before = rig.counter("deletes_checked").await;
        sleep(30 * SECOND).await;
        let checked = rig.counter("deletes_checked").await - before;
        assert!(checked <= 4 * DELETES as u64, "{checked} deletes were checked in 60 passes");
        client.mkdir("run/many").await;
        client.write("run/many/2x", "1").await;
        finish(rig).await;
        assert_eq!(rig.keys("run/many/"), ["run/many/", "run/many/2x"]);
    });
}
