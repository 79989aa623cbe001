//! No change overtakes one of a lower rank that was closed before it.

use super::super::client::Client;
use super::super::rig::{self, MINUTE, Rig, only_if, run, run_for, wait_for};
use super::{
    METADATA, SHARD, STORE_TIME_MAX, Trainer, disturb, expect_order, finish, plan, start,
    wait_for_delete, write_and_rename,
};
use crate::common::{SECOND, connect};
use ebb_bucket::Operation::Put;
use ebb_client::{FileHandle, FileOwner, FileReplaceCondition, PublishFileOptions};
use ebb_metaplane_protocol::{AdminCall, AdminReply};
use ebb_sim::cluster::ClusterPlan;
use ebb_sim::os::{Machine, Process, now};
use ebb_sim::s3::FaultKind::{Delay, Hold};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

async fn wait_for_put(rig: &Rig, key: &str) {
    wait_for(key, STORE_TIME_MAX, async || !rig.seen(Put, key).is_empty()).await;
}

#[test]
fn each_rank_waits_for_the_one_before_it_and_no_call_waits() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        let (since, large) = (now(), vec![1; 2 << 20]);
        disturb(rig, "shard", Hold);
        let calls = async {
            client.write("run/shard", SHARD).await;
            client.write("run/other", &large).await;
            write_and_rename(&client, "run/.metadata", METADATA).await;
            client.write("run/_SUCCESS", "").await;
            client.unlink("run/old").await;
        };
        timeout(SECOND, calls).await.expect("no call waits");
        sleep(STORE_TIME_MAX).await;
        assert!(rig.has("run/other", large), "a large new file waits for another");
        for key in ["run/.metadata", "run/_SUCCESS"] {
            disturb(rig, key, Hold);
            wait_for_put(rig, key).await;
            sleep(5 * SECOND).await;
        }
        finish(rig).await;
        expect_order(rig, since, &["run/shard", "run/.metadata", "run/_SUCCESS", "-run/old"]);
    });
}

/// The first checkpoint's deletes wait for the second, which is removed after `pause`.
fn remove_a_checkpoint_before_it_is_stored(pause: Duration, has_election: bool) {
    run(async move |rig| {
        let servers = if has_election { 3 } else { 1 };
        let mut trainer = Trainer::start(rig, ClusterPlan { servers, ..plan() }).await;
        disturb(rig, "shard", Hold);
        trainer.save().await;
        sleep(pause).await;
        trainer.save().await;
        if has_election {
            let leader = rig.cluster().leader(0).await;
            leader.kill();
            leader.start();
        }
        // The first checkpoint's deletes mustn't be held.
        disturb(rig, "2/shard", Hold);
        sleep(2 * STORE_TIME_MAX).await;
        finish(rig).await;
        trainer.expect_order(rig);
        trainer.expect_only_newest(rig);
    });
}

#[test]
fn a_checkpoint_stays_if_the_next_is_removed_before_its_upload() {
    remove_a_checkpoint_before_it_is_stored(3 * SECOND, false);
}

#[test]
fn a_checkpoint_stays_if_the_next_is_removed_during_its_upload() {
    remove_a_checkpoint_before_it_is_stored(8 * SECOND, false);
}

#[test]
fn a_checkpoint_stays_if_the_next_is_saved_twice_and_then_removed() {
    for by_rename in [false, true] {
        run(async move |rig| {
            let (client, since) = (start(rig, plan()).await, now());
            disturb(rig, "saved", Hold);
            client.write("run/saved-2", SHARD).await;
            client.unlink("run/old").await;
            sleep(10 * SECOND).await;
            match by_rename {
                true => write_and_rename(&client, "run/saved-2", SHARD).await,
                false => client.write("run/saved-2", SHARD).await,
            }
            sleep(10 * SECOND).await;
            client.write("run/saved-3", SHARD).await;
            client.unlink("run/saved-2").await;
            sleep(STORE_TIME_MAX).await;
            finish(rig).await;
            let mut stored = BTreeSet::from(["run/old".to_owned()]);
            for change in rig.s3.changes().into_iter().filter(|change| change.time > since) {
                match change.after {
                    Some(_) if change.key.contains("saved") => stored.insert(change.key),
                    _ => stored.remove(&change.key),
                };
                assert!(!stored.is_empty(), "the bucket has no checkpoint at {:?}", change.time);
            }
            assert_eq!(Vec::from_iter(stored), ["run/saved-3"]);
        });
    }
}

#[test]
fn a_renamed_marker_waits_for_a_large_file_that_was_put() {
    run(async |rig| {
        let (client, since) = (start(rig, plan()).await, now());
        disturb(rig, "shard", Hold);
        let (owner, replace_condition) = (FileOwner::default(), FileReplaceCondition::Any);
        let options = PublishFileOptions { mode: 0o644, owner, replace_condition };
        let dir = client.stat("run").await;
        let file = Box::pin(client.fs.create_tmpfile_to_publish(&dir, b"shard")).await;
        let file = file.expect("a tmpfile").handle;
        client.write_at(file, 0, SHARD).await;
        let named = client.fs.link_tmpfile_under_name(file, dir.inode, b"shard", options);
        Box::pin(named).await.expect("a name");
        client.close(file).await;
        write_and_rename(&client, "run/manifest", METADATA).await;
        sleep(STORE_TIME_MAX).await;
        finish(rig).await;
        expect_order(rig, since, &["run/shard", "run/manifest"]);
    });
}

#[test]
fn a_new_leader_keeps_the_order() {
    remove_a_checkpoint_before_it_is_stored(3 * SECOND, true);
}

#[test]
fn a_marker_waits_for_the_rest_of_a_file_that_was_flushed_while_open() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        let (since, half) = (now(), SHARD.len() / 2);
        disturb(rig, "shard", Hold);
        let shard = client.create("run/shard").await;
        client.write_at(shard, 0, &SHARD[..half]).await;
        client.fsync(shard).await;
        rig.begin_flush().await;
        wait_for_put(rig, "run/shard").await;
        client.write_at(shard, half, &SHARD[half..]).await;
        client.close(shard).await;
        write_and_rename(&client, "run/.metadata", METADATA).await;
        sleep(3 * SECOND).await;
        rig.choose_faults(|request| only_if(request.body.len() == SHARD.len(), Hold));
        sleep(2 * STORE_TIME_MAX).await;
        assert!(rig.has("run/shard", &SHARD[..half]), "the script has missed its case");
        finish(rig).await;
        expect_order(rig, since, &["run/shard", "run/.metadata"]);
    });
}

/// The leader can't tell a handle that is still open from one whose release is late.
#[test]
fn a_marker_that_was_open_for_long_waits_if_its_rename_overtakes_its_release() {
    run(async |rig| {
        let mut plan = plan();
        (plan.timings.flush_after_ms, plan.timings.flush_after_max_ms) = (60_000, 60_000);
        let client = start(rig, plan).await;
        let since = now();
        disturb(rig, "shard", Hold);
        client.write_synced("run/shard", SHARD).await;
        let marker = client.create("run/.metadata.tmp").await;
        client.write_at(marker, 0, &METADATA).await;
        client.fsync(marker).await;
        sleep(20 * SECOND).await;
        client.rename("run/.metadata.tmp", "run/.metadata").await;
        rig.begin_flush().await;
        sleep(3 * SECOND).await;
        client.close(marker).await;
        finish(rig).await;
        expect_order(rig, since, &["run/shard", "run/.metadata"]);
    });
}

/// Writes the rest of `run/shard`, whose beginning is stored or on its way, and renames a marker.
async fn expect_marker_after_rest_of_shard(rig: &Rig, client: &Client, shard: FileHandle) {
    disturb(rig, "shard", Delay { ms: 3_000 });
    let since = now();
    client.write_at(shard, METADATA.len(), SHARD).await;
    client.close(shard).await;
    write_and_rename(client, "run/.metadata", METADATA).await;
    client.sync().await;
    rig.begin_flush().await;
    sleep(STORE_TIME_MAX).await;
    finish(rig).await;
    expect_order(rig, since, &["run/shard", "run/.metadata"]);
}

async fn begin_shard(client: &Client) -> FileHandle {
    let shard = client.create("run/shard").await;
    client.write_at(shard, 0, &METADATA).await;
    client.fsync(shard).await;
    shard
}

/// Starts a cluster, and returns a mount that has the delegation of `run`.
async fn start_with_holder(rig: &Rig, plan: ClusterPlan) -> Client {
    rig.start(plan).await;
    let mount = rig.mount().await;
    mount.mkdir("run").await;
    for number in 0..20 {
        mount.write(&format!("run/{number}"), METADATA).await;
    }
    assert!(mount.fs.is_delegated(mount.stat("run").await.inode), "the script has missed its case");
    mount
}

/// Cuts the test's clients off from the leader until their sessions have ended.
async fn lose_sessions(rig: &Rig, meanwhile: impl Future<Output = ()>) {
    let leader = rig.cluster().servers()[0].machine();
    Machine::current().set_unreachable(leader, true);
    meanwhile.await;
    sleep(45 * SECOND).await;
    Machine::current().set_unreachable(leader, false);
}

#[test]
fn a_new_file_stays_new_if_it_is_stored_before_its_writer_has_a_handle() {
    run(async |rig| {
        let mount = start_with_holder(rig, rig::plan_with_flushes_after(500)).await;
        let shard = begin_shard(&mount).await;
        while !rig.has("run/shard", METADATA) {
            mount.write("run/busy", "").await;
            mount.unlink("run/busy").await;
            sleep(SECOND / 10).await;
        }
        expect_marker_after_rest_of_shard(rig, &mount, shard).await;
    });
}

#[test]
fn a_new_file_stays_new_if_it_is_stored_after_the_session_of_its_writer_has_ended() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        let shard = begin_shard(&client).await;
        lose_sessions(rig, async {}).await;
        assert!(rig.has("run/shard", METADATA), "the script has missed its case");
        expect_marker_after_rest_of_shard(rig, &client, shard).await;
    });
}

#[test]
fn a_new_file_stays_new_if_its_writer_is_fenced_during_its_upload() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        let shard = begin_shard(&client).await;
        disturb(rig, "shard", Hold);
        rig.begin_flush().await;
        wait_for_put(rig, "run/shard").await;
        client.write_at(shard, 0, &METADATA).await;
        client.fsync(shard).await;
        lose_sessions(rig, async {}).await;
        expect_marker_after_rest_of_shard(rig, &client, shard).await;
    });
}

#[test]
fn a_new_file_stays_new_if_it_is_stored_empty_before_its_bytes_arrive_late() {
    for bytes in [&METADATA[..], SHARD] {
        run(async move |rig| {
            let mount = start_with_holder(rig, plan()).await;
            let shard = mount.create("run/shard").await;
            mount.write_at(shard, 0, bytes).await;
            sleep(SECOND / 5).await;
            lose_sessions(rig, async {
                mount.close(shard).await;
                write_and_rename(&mount, "run/.metadata", METADATA).await;
            })
            .await;
            assert!(rig.has("run/shard", ""), "the script has missed its case");
            let since = now();
            disturb(rig, "shard", Delay { ms: 3_000 });
            mount.sync().await;
            sleep(STORE_TIME_MAX).await;
            finish(rig).await;
            expect_order(rig, since, &["run/shard", "run/.metadata"]);
        });
    }
}

/// Begins a flush whose seals reach the node only after `change`.
async fn change_during_seal(rig: &Rig, change: impl Future<Output = ()>) {
    let (cluster, began) = (rig.cluster(), now());
    let (leader, node) = (cluster.servers()[0].machine(), cluster.nodes()[0].machine());
    leader.set_unreachable(node, true);
    rig.begin_flush().await;
    sleep(SECOND / 5).await;
    change.await;
    leader.set_unreachable(node, false);
    assert!(now() - began < SECOND, "the change has waited for the seal");
}

#[test]
fn a_file_that_is_renamed_into_place_after_its_flush_has_begun_waits() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        let since = now();
        disturb(rig, "shard", Hold);
        client.write("run/shard", SHARD).await;
        wait_for_put(rig, "run/shard").await;
        client.write_synced("run/.metadata.tmp", SHARD).await;
        change_during_seal(rig, client.rename("run/.metadata.tmp", "run/.metadata")).await;
        sleep(STORE_TIME_MAX).await;
        finish(rig).await;
        expect_order(rig, since, &["run/shard", "run/.metadata"]);
    });
}

#[test]
fn a_pointer_that_is_rewritten_after_its_flush_has_begun_waits() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        client.write("run/latest", "0").await;
        rig.flush().await;
        disturb(rig, "shard", Hold);
        let pointer = client.open_to_write("run/latest").await;
        client.write_at(pointer, 0, b"1").await;
        client.fsync(pointer).await;
        // A horizon must be over before its change is chosen.
        sleep(2 * SECOND).await;
        let rewrite = async {
            client.write("run/shard", SHARD).await;
            client.write_at(pointer, 0, b"2").await;
            client.close(pointer).await;
        };
        change_during_seal(rig, rewrite).await;
        sleep(STORE_TIME_MAX).await;
        assert!(!rig.has("run/latest", "2"), "the pointer has overtaken its shard");
        finish(rig).await;
        assert!(rig.has("run/latest", "2"));
    });
}

/// The pointer has been dirty for longer than an open file may be, and a flush asks for it.
#[test]
fn a_waiting_pointer_is_not_stored_in_the_moment_of_its_next_rewrite() {
    run(async |rig| {
        let mut plan = plan();
        plan.timings.flush_after_max_ms = 5_000;
        let client = start(rig, plan).await;
        let since = now();
        disturb(rig, "shard", Hold);
        client.write("run/shard", SHARD).await;
        client.write("run/latest", "1").await;
        sleep(STORE_TIME_MAX).await;
        let pointer = client.create("run/latest").await;
        client.write_at(pointer, 0, b"2").await;
        client.fsync(pointer).await;
        rig.begin_flush().await;
        sleep(2 * SECOND).await;
        client.close(pointer).await;
        finish(rig).await;
        expect_order(rig, since, &["run/shard", "run/latest"]);
    });
}

/// `close` returns after the kernel's FLUSH. The RELEASE comes later, and the leader learns of the
/// close only from that.
fn release_a_shard_late(delay: Duration, is_client_paused: bool) {
    run(async move |rig| {
        let client = start(rig, plan()).await;
        let (since, cluster) = (now(), rig.cluster().clone());
        let (closed, is_closed) = oneshot::channel();
        let process = cluster.new_client_machine("writer").start_process("writer");
        process.spawn_detached(async move {
            let writer = Client { fs: Box::pin(connect(&cluster)).await };
            let shard = writer.create("run/shard").await;
            writer.write_at(shard, 0, SHARD).await;
            Box::pin(writer.fs.flush(shard)).await.expect("closed");
            closed.send(()).expect("the test waits");
            if is_client_paused {
                Process::current().stall(delay);
            }
            sleep(delay).await;
            Box::pin(writer.fs.release(shard)).await.expect("released");
            writer.disconnect().await;
        });
        is_closed.await.expect("the shard is closed");
        disturb(rig, "shard", Delay { ms: 5_000 });
        client.write("run/_SUCCESS", "").await;
        sleep(delay + STORE_TIME_MAX).await;
        finish(rig).await;
        expect_order(rig, since, &["run/shard", "run/_SUCCESS"]);
    });
}

#[test]
fn a_marker_waits_for_a_file_whose_release_is_late() {
    release_a_shard_late(3 * SECOND, false);
    release_a_shard_late(20 * SECOND, true);
}

fn rewrite_a_file_beside_an_open_log(period: Duration) {
    run(async move |rig| {
        let mut plan = plan();
        plan.timings.flush_after_max_ms = 60_000;
        let client = start(rig, plan).await;
        // `old` would count as a new file until its first writer's release has arrived.
        sleep(5 * SECOND).await;
        let log = client.create("run/log").await;
        let program = async {
            for line in 0..usize::MAX {
                client.write_at(log, line * METADATA.len(), &METADATA).await;
                client.fsync(log).await;
                client.write("run/old", METADATA).await;
                sleep(period).await;
            }
        };
        let is_stored = async || rig.has("run/old", METADATA);
        tokio::select! {
            () = program => {}
            () = wait_for("the rewritten file", 2 * STORE_TIME_MAX, is_stored) => {}
        }
    });
}

#[test]
fn a_file_that_is_never_closed_delays_no_file_that_is_often_rewritten() {
    rewrite_a_file_beside_an_open_log(SECOND / 2);
    rewrite_a_file_beside_an_open_log(3 * SECOND);
}

#[test]
fn a_file_that_is_never_closed_delays_no_marker_and_no_delete() {
    run(async |rig| {
        let mut plan = plan();
        plan.timings.flush_after_max_ms = 60_000;
        let client = start(rig, plan).await;
        let log = client.create("run/log").await;
        let write_log = async {
            for line in 0..usize::MAX {
                client.write_at(log, line * METADATA.len(), &METADATA).await;
                client.fsync(log).await;
                sleep(SECOND / 2).await;
            }
        };
        let work = async {
            sleep(SECOND).await;
            let since = now();
            client.write("run/_SUCCESS", "").await;
            client.unlink("run/old").await;
            wait_for_delete(rig, "run/old", 2 * STORE_TIME_MAX).await;
            expect_order(rig, since, &["run/_SUCCESS", "-run/old"]);
            assert!(rig.s3.get("run/log").is_none(), "an open file is stored early");
            wait_for("the open file", MINUTE, async || rig.s3.get("run/log").is_some()).await;
        };
        tokio::select! {
            () = write_log => {}
            () = work => {}
        }
    });
}

#[test]
fn a_marker_waits_for_a_file_that_was_still_in_another_clients_queue() {
    run(async |rig| {
        let (client, mount) = (start(rig, plan()).await, rig.mount().await);
        client.mkdir("run/worker").await;
        for number in 0..20 {
            mount.write(&format!("run/worker/{number}"), METADATA).await;
        }
        mount.sync().await;
        let since = now();
        disturb(rig, "shard", Hold);
        mount.write("run/worker/shard", METADATA).await;
        client.write("run/_SUCCESS", "").await;
        // A busy mount sends its queue only after 0.2 s.
        for number in 20..28 {
            sleep(SECOND / 50).await;
            assert!(mount.fs.stats().queued_batches > 0, "the script has missed its case");
            mount.write(&format!("run/worker/{number}"), METADATA).await;
        }
        sleep(STORE_TIME_MAX).await;
        finish(rig).await;
        expect_order(rig, since, &["run/worker/shard", "run/_SUCCESS"]);
    });
}

#[test]
fn a_delete_ends_the_pause_of_a_pointer() {
    run_for(30 * MINUTE, async |rig| {
        let client = start(rig, plan()).await;
        // Each upload doubles the pause, up to ten minutes.
        for step in (0..8).map(|step| step.to_string()) {
            client.write("run/latest", &step).await;
            wait_for("the pointer", 6 * MINUTE, async || rig.has("run/latest", &step)).await;
        }
        let since = now();
        client.write("run/latest", "new").await;
        sleep(STORE_TIME_MAX).await;
        assert!(!rig.has("run/latest", "new"), "the script has missed its case");
        client.unlink("run/old").await;
        wait_for_delete(rig, "run/old", STORE_TIME_MAX).await;
        expect_order(rig, since, &["run/latest", "-run/old"]);
    });
}

/// Nothing is due by itself, and the shards are slow.
async fn save_for_a_slow_flush(rig: &Rig) -> Trainer {
    let mut trainer = Trainer::start(rig, rig::plan()).await;
    disturb(rig, "2/shard", Delay { ms: 3_000 });
    trainer.save().await;
    trainer.save().await;
    trainer
}

#[test]
fn a_flush_stores_all_ranks_at_once_and_in_order() {
    run(async |rig| {
        let trainer = save_for_a_slow_flush(rig).await;
        for path in ["run/2/.metadata", "run"] {
            let flush = rig.flush_path(trainer.client.stat(path).await.inode);
            timeout(STORE_TIME_MAX, flush).await.expect("the flush waits for no pause");
        }
        trainer.expect_order(rig);
        trainer.expect_only_newest(rig);
    });
}

/// The rig's fsck finds a record that is left.
#[test]
fn a_shutdown_keeps_the_order_and_leaves_none_of_its_records() {
    run(async |rig| {
        let trainer = save_for_a_slow_flush(rig).await;
        wait_for("the shutdown", STORE_TIME_MAX, async || {
            let reply = rig.admin(AdminCall::Shutdown { abandon: false }).await;
            matches!(reply, AdminReply::Flushed(report) if report.dirty_inode_count == 0)
        })
        .await;
        trainer.expect_order(rig);
        trainer.expect_only_newest(rig);
    });
}
