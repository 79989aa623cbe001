//! The clean data that stays on a node which has left a group (R284): it is never taken for newer
//! bytes, it costs nothing, and an operator can remove it.

use super::rig::{MIB, MINUTE, Rig, plan, random_bytes, run, wait_for};
use crate::common::SECOND;
use bytes::Bytes;
use ebb_bucket::Operation::{Get, Put};
use ebb_client::SetAttr;
use ebb_dataplane_protocol::{ChunkIndex, InodeId};
use ebb_metaplane_protocol::user_table::{QuotaLimits, UserTableChange};
use ebb_metaplane_protocol::{AdminCall, AdminReply, UnixNanos};
use ebb_sim::cluster::{ClusterPlan, Server};
use ebb_sim::oracles::clean_extents::CleanExtentCheck;
use ebb_sim::s3::FaultKind;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const FILE_BYTES: usize = MIB / 4;

fn fixed_machines(nodes: u32, replicas: u8) -> ClusterPlan {
    ClusterPlan { nodes, replicas, starts_substitutes: false, ..plan() }
}

/// Returns the bytes of a node's clean extents: all, and the parked ones.
fn clean_and_parked_bytes(node: &Server) -> (usize, usize) {
    let extents = node.devices().expect("a node").clean_extents();
    extents.iter().fold((0, 0), |(clean, parked), (_, extent)| {
        let bytes = (extent.file_range.end - extent.file_range.start) as usize;
        (clean + bytes, parked + bytes * usize::from(extent.is_parked))
    })
}

fn clean_bytes_of_all_nodes(rig: &Rig) -> usize {
    rig.cluster().nodes().iter().map(|node| clean_and_parked_bytes(node).0).sum()
}

async fn primary_of(rig: &Rig, inode: InodeId) -> Option<Server> {
    let status = rig.status().await;
    let primary = status.map.pg_of(inode, ChunkIndex(0))?.1.primary()?.node;
    rig.cluster().nodes().into_iter().find(|n| status.nodes_named(n.name()).contains(&primary))
}

async fn wait_for_primary(rig: &Rig, inode: InodeId, node: &Server) {
    let is_primary = async || primary_of(rig, inode).await.is_some_and(|n| n.name() == node.name());
    wait_for("the group to come back", MINUTE, is_primary).await;
}

/// Kills the file's primary, and waits until its group has another.
async fn kill_primary(rig: &Rig, inode: InodeId, node: &Server) {
    node.kill();
    let has_moved = async || primary_of(rig, inode).await.is_some_and(|n| n.name() != node.name());
    wait_for("another primary", MINUTE, has_moved).await;
}

/// Reads `f` with a client that has nothing cached.
async fn expect_file(rig: &Rig, data: &[u8]) {
    let m = rig.mount().await;
    m.expect("f", data).await;
    m.disconnect().await;
    CleanExtentCheck::default().run(rig.cluster()).expect("each extent is right");
}

/// Starts a cluster, and reads the file `f`. Returns it, and the node that has cached it.
async fn start_with_cached_file(rig: &Rig, plan: ClusterPlan) -> (InodeId, Bytes, Server) {
    let data = random_bytes(FILE_BYTES);
    rig.put("f", data.clone());
    rig.start(plan).await;
    expect_file(rig, &data).await;
    let inode = rig.mount().await.stat("f").await.inode;
    let node = primary_of(rig, inode).await.expect("a primary");
    wait_for("the fill", MINUTE, async || clean_and_parked_bytes(&node).0 == FILE_BYTES).await;
    rig.forget_requests();
    (inode, data, node)
}

/// Overwrites the first block of `f`, and returns the file's new bytes.
async fn overwrite(rig: &Rig, old: &[u8]) -> Vec<u8> {
    let (m, block) = (rig.mount().await, random_bytes(4_096));
    let file = m.open_to_write("f").await;
    m.write_at(file, 0, &block).await;
    m.close(file).await;
    m.disconnect().await;
    [&block[..], &old[block.len()..]].concat()
}

/// Has `b` upload `f`, and die before it hears the result. So the notice of the flush stays open.
async fn kill_after_upload(rig: &Rig, b: &Server, new: &[u8]) {
    rig.choose_faults(|request| {
        let is_upload = request.operation == Put && request.key == "f";
        is_upload.then_some(FaultKind::DelayReply { ms: 1_000 })
    });
    rig.begin_flush().await;
    wait_for("the upload", MINUTE, async || rig.has("f", new)).await;
    b.kill();
    wait_for("the notice", 3 * MINUTE, async || {
        rig.status().await.dirty_inodes == 0 && rig.counter("notices_pending").await > 0
    })
    .await;
}

/// A has content 1. The group moves to B, which overwrites and uploads it, and dies. A replaces B,
/// and gets the notice that content 1 has become content 2.
#[test]
fn a_notice_about_a_missed_write_relabels_no_old_block() {
    run(async |rig| {
        let (inode, old, a) = start_with_cached_file(rig, fixed_machines(2, 1)).await;
        a.stop().await;
        let b = primary_of(rig, inode).await.expect("another primary");
        let new = overwrite(rig, &old).await;
        kill_after_upload(rig, &b, &new).await;
        assert_eq!(clean_and_parked_bytes(&a).0, FILE_BYTES, "the script has missed its case");
        a.start();
        wait_for_primary(rig, inode, &a).await;
        wait_for("its delivery", MINUTE, async || rig.counter("notices_pending").await == 0).await;
        expect_file(rig, &new).await;
        b.start();
        rig.cluster().wait_until_settled().await;
    });
}

/// The same, but A was killed, and so has parked nothing. It is a syncing member when B dies.
#[test]
fn a_syncing_member_that_replaces_its_primary_relabels_no_old_block() {
    run(async |rig| {
        let (inode, old, a) = start_with_cached_file(rig, fixed_machines(2, 1)).await;
        kill_primary(rig, inode, &a).await;
        let new = overwrite(rig, &old).await;
        let b = primary_of(rig, inode).await.expect("another primary");
        // So no backfill begins.
        b.machine().set_unreachable(a.machine(), true);
        a.start();
        let is_syncing = async || {
            let map = rig.status().await.map;
            map.pg_of(inode, ChunkIndex(0)).is_some_and(|(_, group)| !group.syncing.is_empty())
        };
        wait_for("a new member", MINUTE, &is_syncing).await;
        kill_after_upload(rig, &b, &new).await;
        let is_the_case = is_syncing().await && clean_and_parked_bytes(&a) == (FILE_BYTES, 0);
        assert!(is_the_case, "the script has missed its case");
        wait_for_primary(rig, inode, &a).await;
        wait_for("its delivery", MINUTE, async || rig.counter("notices_pending").await == 0).await;
        expect_file(rig, &new).await;
        b.machine().set_unreachable(a.machine(), false);
        b.start();
        rig.cluster().wait_until_settled().await;
    });
}

/// The flush ends before, during or after the backfill of the node that returns.
#[test]
fn a_flush_during_the_backfill_relabels_no_old_block() {
    run(async |rig| {
        let (inode, data, _) = start_with_cached_file(rig, fixed_machines(2, 2)).await;
        let mut data = data.to_vec();
        for delay_ms in [0, 1, 2, 4, 8, 16, 50] {
            let a = primary_of(rig, inode).await.expect("a primary");
            data = overwrite(rig, &data).await;
            rig.flush().await;
            expect_file(rig, &data).await;
            a.kill();
            data = overwrite(rig, &data).await;
            a.start();
            let is_syncing = async || {
                let map = rig.status().await.map;
                map.pg_of(inode, ChunkIndex(0)).is_some_and(|(_, g)| g.has_backups())
            };
            timeout(MINUTE, async { while !is_syncing().await {} }).await.expect("a new member");
            sleep(Duration::from_millis(delay_ms)).await;
            rig.flush().await;
            rig.cluster().wait_until_settled().await;
            expect_file(rig, &data).await;
        }
    });
}

#[test]
fn a_truncate_and_an_extension_while_a_node_is_away_leave_no_old_byte() {
    run(async |rig| {
        let (inode, old, a) = start_with_cached_file(rig, fixed_machines(2, 1)).await;
        a.stop().await;
        let m = rig.mount().await;
        for size in [5_000, FILE_BYTES as u64] {
            let set = SetAttr { size: Some(size), ..SetAttr::default() };
            m.fs.setattr(inode, set).await.expect("truncated");
        }
        m.disconnect().await;
        let mut new = old[..5_000].to_vec();
        new.resize(FILE_BYTES, 0);
        a.start();
        wait_for_primary(rig, inode, &a).await;
        expect_file(rig, &new).await;
        rig.flush().await;
        assert!(rig.has("f", &new));
        expect_file(rig, &new).await;
    });
}

#[test]
fn another_tools_write_while_a_node_is_away_is_read() {
    run(async |rig| {
        let (inode, _, a) = start_with_cached_file(rig, fixed_machines(2, 1)).await;
        a.stop().await;
        let new = random_bytes(FILE_BYTES);
        rig.put("f", new.clone());
        let m = rig.mount().await;
        let is_new = async || m.try_read("f").await.is_ok_and(|bytes| bytes == new);
        wait_for("the new object", MINUTE, is_new).await;
        assert_eq!(m.stat("f").await.inode, inode, "the script has missed its case");
        a.start();
        wait_for_primary(rig, inode, &a).await;
        expect_file(rig, &new).await;
    });
}

#[test]
fn a_power_cut_during_a_handover_costs_no_cached_byte() {
    run(async |rig| {
        let (inode, data, a) = start_with_cached_file(rig, fixed_machines(2, 1)).await;
        for delay_ms in [1, 20, 50, 100, 200, 400, 800] {
            let _ = timeout(Duration::from_millis(delay_ms), a.stop()).await;
            a.lose_power();
            sleep(10 * SECOND).await;
            a.start();
            wait_for_primary(rig, inode, &a).await;
            rig.cluster().wait_until_settled().await;
            expect_file(rig, &data).await;
        }
        assert_eq!(rig.seen(Get, "f").len(), 0);
    });
}

/// The new primary's backfill doesn't name the file, which only the old primary has read.
#[test]
fn a_primary_that_becomes_a_backup_keeps_its_cache() {
    run(async |rig| {
        let (inode, data, a) = start_with_cached_file(rig, fixed_machines(2, 2)).await;
        kill_primary(rig, inode, &a).await;
        a.start();
        rig.cluster().wait_until_settled().await;
        assert_eq!(clean_and_parked_bytes(&a), (FILE_BYTES, FILE_BYTES));
        expect_file(rig, &data).await;
        assert_eq!(rig.seen(Get, "f").len(), 0);
    });
}

#[test]
fn a_clear_fails_while_a_node_is_away_and_leaves_no_byte_when_repeated() {
    run(async |rig| {
        rig.put("d/g", random_bytes(FILE_BYTES));
        let (inode, _, a) = start_with_cached_file(rig, fixed_machines(2, 1)).await;
        a.stop().await;
        let m = rig.mount().await;
        let dir = m.stat("d").await.inode;
        for call in [AdminCall::Evict { inode: dir }, AdminCall::Clear { inode: InodeId::ROOT }] {
            rig.mount().await.read("d/g").await;
            wait_for("the fill", MINUTE, async || clean_bytes_of_all_nodes(rig) == 2 * FILE_BYTES)
                .await;
            let refusal = rig.cluster().admin(call).await.expect_err("a node is away");
            assert!(refusal.to_string().contains("may still have the cached data"), "{refusal}");
            assert_eq!(clean_bytes_of_all_nodes(rig), FILE_BYTES, "the other node has evicted");
        }
        // Without the controller, the node gets no group.
        let controller = rig.cluster().controller_machine().processes();
        controller.iter().for_each(|process| process.pause());
        a.start();
        let clear = || rig.cluster().admin(AdminCall::Clear { inode: InodeId::ROOT });
        wait_for("a clear to succeed", MINUTE, async || clear().await.is_ok()).await;
        let primary = primary_of(rig, inode).await.expect("a primary");
        assert_ne!(primary.name(), a.name(), "the script has missed its case");
        assert_eq!(clean_bytes_of_all_nodes(rig), 0);
        controller.iter().for_each(|process| process.resume());
        rig.cluster().wait_until_settled().await;
    });
}

#[test]
fn growth_raises_neither_the_bill_nor_the_cached_bytes_of_sizing() {
    run(async |rig| {
        let files = Vec::from_iter((0..16).map(|n| (format!("v/f{n}"), random_bytes(FILE_BYTES))));
        let mut plan = plan();
        plan.timings.usage_scan_ms = 1_000;
        rig.start(plan).await;
        let m = rig.mount().await;
        m.mkdir("v").await;
        m.sync().await;
        let (name, logins, limits) = ("ada".into(), Vec::new(), QuotaLimits::default());
        for change in [
            UserTableChange::AddUser { name, is_admin: None, logins, job_limits: None },
            UserTableChange::CreateVolume { path: "v".into(), owner: Some("ada".into()), limits },
        ] {
            rig.admin(AdminCall::Change(change)).await;
        }
        for (path, data) in &files {
            m.write_synced(path, data).await;
        }
        rig.flush().await;
        rig.scale(4).await;
        let reader = rig.mount().await;
        for (path, data) in &files {
            reader.expect(path, data).await;
        }
        let bill =
            async || match rig.admin(AdminCall::Usage { since: UnixNanos(0), user: None }).await {
                AdminReply::Usage(lines) => lines.iter().map(|line| line.used.device).sum::<u128>(),
                other => panic!("{other:?}"),
            };
        sleep(5 * SECOND).await;
        let before = bill().await;
        sleep(MINUTE).await;
        let billed = ((bill().await - before) / MINUTE.as_millis()) as usize;
        let one_copy = files.len() * FILE_BYTES;
        assert!(clean_bytes_of_all_nodes(rig) > one_copy * 5 / 4, "the script has missed its case");
        assert!(billed.abs_diff(one_copy) < one_copy / 20, "{billed} bytes are billed");
        let cores = rig.status().await.nodes.into_iter().flat_map(|node| node.cores);
        assert_eq!(cores.map(|core| core.clean_bytes as usize).sum::<usize>(), one_copy);
    });
}
