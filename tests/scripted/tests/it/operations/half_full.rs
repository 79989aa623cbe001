//! Small files on a node that fills up with dirty data: their closes are queued for as long as the
//! node will have room for them (R254), and they are flushed sooner the fuller it is.

use super::client::Client;
use super::rig::{MIB, MINUTE, Rig, only_if, plan, random_bytes, run, wait_for};
use crate::common::SECOND;
use ebb_client::FileHandle;
use ebb_sim::cluster::ClusterPlan;
use ebb_sim::os::now;
use ebb_sim::s3::FaultKind;
use tokio::time::sleep;

async fn start(rig: &Rig, node_mib: u64) -> Client {
    rig.start(ClusterPlan { node_capacity_bytes: node_mib << 20, ..plan() }).await;
    let m = rig.mount().await;
    m.mkdir("d").await;
    m
}

/// Fills the node with an unlinked file, which no flush stores.
async fn fill_to(rig: &Rig, m: &Client, permille: u16) -> FileHandle {
    let (file, data) = (m.create("ballast").await, random_bytes(MIB));
    m.unlink("ballast").await;
    for offset in (0..).step_by(MIB) {
        m.write_at(file, offset, &data).await;
        m.fsync(file).await;
        sleep(SECOND / 2).await;
        if rig.status().await.nodes[0].cores[0].pressure_permille >= permille {
            break;
        }
    }
    file
}

/// Writes files of 128 KiB, and returns how many changes the leader has been asked for.
async fn changes_for_files(rig: &Rig, m: &Client, prefix: &str, count: u64) -> u64 {
    let (before, data) = (rig.counter("mutations").await, random_bytes(128 << 10));
    for number in 0..count {
        m.write(&format!("{prefix}{number}"), &data).await;
    }
    m.sync().await;
    rig.counter("mutations").await - before
}

#[test]
fn small_files_are_queued_on_a_node_that_is_more_than_half_full() {
    run(async |rig| {
        let m = start(rig, 640).await;
        let ballast = fill_to(rig, &m, 600).await;
        let changes = changes_for_files(rig, &m, "d/", 1_000).await;
        assert!(changes < 100, "{changes} changes");
        m.close(ballast).await;
    });
}

#[test]
fn while_s3_is_away_a_half_full_node_gets_no_queued_files_and_rm_frees_it() {
    run(async |rig| {
        let m = start(rig, 128).await;
        rig.choose_faults(|r| only_if(r.operation.is_mutation(), FaultKind::LostRequest));
        m.write_synced("large", random_bytes(70 * MIB)).await;
        sleep(30 * SECOND).await;
        let changes = changes_for_files(rig, &m, "d/full-", 50).await;
        assert!(changes >= 50, "{changes} changes: closes were queued");

        m.unlink("large").await;
        sleep(30 * SECOND).await;
        let changes = changes_for_files(rig, &m, "d/free-", 100).await;
        assert!(changes < 50, "{changes} changes: the node is still full");
        rig.serve_all();
        rig.flush().await;
    });
}

#[test]
fn a_node_that_is_nearly_full_gets_no_queued_files() {
    run(async |rig| {
        let m = start(rig, 128).await;
        // Only the ballast's spill is refused, so that no flush fails.
        rig.choose_faults(|r| only_if(r.key.starts_with(".ebb/tmp"), FaultKind::Hold));
        let ballast = fill_to(rig, &m, 850).await;
        let changes = changes_for_files(rig, &m, "d/", 30).await;
        assert!(changes >= 30, "{changes} changes: closes were queued");
        rig.serve_all();
        m.close(ballast).await;
    });
}

/// Returns after how many whole seconds a new file is in the bucket. The usual delay is 10 minutes.
async fn seconds_until_flush_at(rig: &Rig, permille: u16) -> u64 {
    let m = start(rig, 128).await;
    rig.choose_faults(|r| only_if(r.key.starts_with(".ebb/tmp"), FaultKind::Hold));
    let ballast = fill_to(rig, &m, permille).await;
    let began = now();
    m.write_synced("young", "text").await;
    wait_for("the flush", MINUTE, async || rig.has("young", "text")).await;
    let waited = now() - began;
    rig.serve_all();
    m.close(ballast).await;
    waited.as_secs()
}

#[test]
fn a_young_file_waits_five_seconds_for_its_flush_while_a_node_is_two_thirds_full() {
    run(async |rig| assert_eq!(seconds_until_flush_at(rig, 660).await, 5));
}

#[test]
fn a_young_file_is_flushed_after_a_second_when_a_node_is_seventy_percent_full() {
    run(async |rig| assert_eq!(seconds_until_flush_at(rig, 700).await, 1));
}
