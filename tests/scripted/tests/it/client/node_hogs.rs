//! A user who takes all that it can get of a data node, and another one who must still be served
//! (R122, R123).

use super::cluster::{TestCluster, until, until_scanned};
use super::hogs::{ada_is_served, reserve};
use super::proxy::connect_without_tls;
use super::team::{TIMEOUT, Team};
use bytes::Bytes;
use ebb_client::FileOwner;
use ebb_dataplane_protocol::data::DataRequestContext;
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::op::OpenMode;
use ebb_metaplane_protocol::user_table::UserTableChange;
use ebb_metaplane_protocol::*;
use ebb_rpc::{Connection, Frame};
use ebb_sim::cluster::ClusterPlan;
use futures::future::join_all;
use std::time::Duration;
use tokio::io::AsyncWriteExt;

/// A request for the start of a file, as an honest client makes it.
fn request(
    map: &ClusterMap,
    opened: &OpenFileReply,
    opcode: Opcode,
    length_in_chunk: u32,
) -> (Header, DataRequestContext) {
    let grant = opened.grant.decode_unverified().expect("a grant");
    let (pg, entry) = map.pg_of(grant.inode, ChunkIndex(0)).expect("a group");
    let context = DataRequestContext {
        write_generation: grant.write_generation,
        layout_version: grant.layout.version,
        cluster_map_version: map.version,
        pg_epoch: entry.epoch,
        content_id: grant.layout.content_id,
        session: grant.session,
        ..DataRequestContext::default()
    };
    (Header { pg, inode: grant.inode, length_in_chunk, ..Header::request(opcode, 0) }, context)
}

async fn present(core: &Connection, opened: &OpenFileReply) {
    let header = Header { inode: opened.attr.inode, ..Header::request(Opcode::PresentGrant, 0) };
    let grant = codec::encode(&opened.grant, ProtocolVersion::NEWEST).into();
    core.call_expecting_ok(header, grant, Bytes::new(), TIMEOUT).await.expect("its own grant");
}

/// Writes the start of a file. `below` is the first sequence number without a reply.
async fn write(
    core: &Connection,
    map: &ClusterMap,
    file: &OpenFileReply,
    sequence: u64,
    below: u64,
    bytes: usize,
) -> ReplyStatus {
    let (header, context) = request(map, file, Opcode::Write, bytes as u32);
    let context = DataRequestContext {
        request_sequence: Sequence(sequence),
        lowest_unanswered_sequence: Sequence(below),
        ..context
    };
    let data = Bytes::from(vec![1; bytes]);
    let sums = data.chunks(BLOCK_BYTES as usize).flat_map(|block| crc32c(block).to_le_bytes());
    let body: Bytes = context.encode().into_iter().chain(sums).collect();
    let [reply] = core.call_pipelined([Frame::new(header, body, data)]).await.expect("a reply");
    reply.header.status
}

#[test]
fn replies_that_are_never_read_leave_a_core_slots_for_others() {
    ebb_sim::test(|| async {
        let team = Team::start(1).await;
        let data = vec![1; CHUNK_BYTES as usize];
        team.operator
            .write_file(b"/users/bob/f", &data, 0, FileOwner::default())
            .await
            .expect("written");
        let bob = team.liar(team.token("bob").await).await;
        let opened = bob.open(team.inode("users/bob/f").await, OpenMode::default()).await;
        present(&team.core(&bob.identity(0)).await.expect("a connection"), &opened).await;
        let map = team.cluster.status().await.map;
        let address = format!("{}:{}", map.nodes[0].host, map.nodes[0].ports[0]);
        let mut hogs = Vec::new();
        for lane in 1..=32 {
            let (header, context) =
                request(&map, &opened, Opcode::Read, CHUNK_BYTES >> (lane % 2 * 2));
            let frame =
                [&header.with_body(&context.encode()).encode()[..], &context.encode()].concat();
            let mut socket =
                connect_without_tls(&address, bob.identity(lane)).await.expect("its own pass");
            socket.write_all(&frame.repeat(64)).await.expect("sent");
            hogs.push(socket);
        }
        let refused = async || team.cluster.status().await.nodes[0].cores[0].refused_frames;
        ada_is_served(&team).await;
        // Else the other user had to wait until the core had closed them.
        assert_eq!(refused().await, 0);
        until("the core closes them", || async { (refused().await > 0).then_some(()) }).await;
    });
}

#[test]
fn bytes_that_are_never_committed_stop_the_grants() {
    ebb_sim::test(|| async {
        let team = Team::start(1).await;
        let path = "users/bob".into();
        team.change(UserTableChange::Limit { path, bytes: Some(2 << 20), names: None }).await;
        let (bob, dir) = (team.liar(team.token("bob").await).await, team.inode("users/bob").await);
        let (core, map) =
            (team.core(&bob.identity(0)).await.expect("valid"), team.cluster.status().await.map);
        let files = reserve(&bob, dir, 4).await.expect("they are empty");
        for (sequence, file) in (1..).zip(&files) {
            present(&core, file).await;
            assert_eq!(write(&core, &map, file, sequence, 0, 1 << 20).await, ReplyStatus::Ok);
        }
        let is_refused = async || reserve(&bob, dir, 1).await.err() == Some(FsError::QuotaExceeded);
        until_scanned("the usage scan sees them", || async { is_refused().await.then_some(()) })
            .await;
        ada_is_served(&team).await;
        let handles = files.iter().map(|file| file.handle).collect();
        bob.op(Op::Release { handles }).await.expect("released");
        until_scanned("the capacity is back", || async { (!is_refused().await).then_some(()) })
            .await;
    });
}

#[test]
fn bytes_that_an_old_grant_writes_to_a_deleted_file_are_dropped() {
    ebb_sim::test(|| async {
        let mut team = Team::start(1).await;
        let (bob, dir) = (team.liar(team.token("bob").await).await, team.inode("users/bob").await);
        let file = reserve(&bob, dir, 1).await.expect("reserved").remove(0);
        let dirty = async |team: &Team| team.cluster.status().await.nodes[0].cores[0].dirty_bytes;
        team.operator
            .cluster()
            .send_admin_call(AdminCall::Flush { inode: InodeId::ROOT, wait: true }, TIMEOUT)
            .await
            .expect("flushed");
        let write_it = async |team: &Team, sequence, bytes| {
            let (core, map) =
                (team.core(&bob.identity(0)).await.ok()?, team.cluster.status().await.map);
            present(&core, &file).await;
            (write(&core, &map, &file, sequence, sequence, bytes).await == ReplyStatus::Ok)
                .then_some(())
        };
        until("the first write", || write_it(&team, 1, 1 << 20)).await;
        until("the leader sees it", || async { (dirty(&team).await >= 1 << 20).then_some(()) })
            .await;
        bob.op(Op::Release { handles: vec![file.handle] }).await.expect("deleted");
        until("the drop", || async { (dirty(&team).await == 0).then_some(()) }).await;
        // The core forgets which files were deleted.
        team.cluster.restart_node(0, Duration::ZERO).await;
        until("the second write", || write_it(&team, 2, 2 << 20)).await;
        let has_gone = async || {
            let core = team.cluster.status().await.nodes[0].cores.first().cloned()?;
            (core.write_bytes >= 2 << 20 && core.dirty_bytes == 0).then_some(())
        };
        until_scanned("the usage scan finds it", has_gone).await;
    });
}

#[test]
fn a_core_forgets_the_writes_of_a_session_that_has_ended() {
    ebb_sim::test(|| async {
        let plan = ClusterPlan { node_capacity_bytes: 64 << 20, ..TestCluster::plan() };
        let team = Team::of(TestCluster::start_with(plan).await).await;
        let (dir, map) = (team.inode("users/bob").await, team.cluster.status().await.map);
        // Returns how many writes a new session gets in without confirming an answer.
        let fill = async || {
            let bob = team.liar(team.token("bob").await).await;
            let core = team.core(&bob.identity(0)).await.expect("a connection");
            let files = reserve(&bob, dir, 50).await.expect("reserved");
            join_all(files.iter().map(|file| present(&core, file))).await;
            let mut taken = 0;
            for first in (1..1_000).step_by(50) {
                let writes =
                    (first..).zip(&files).map(|(n, file)| write(&core, &map, file, n, 0, 1));
                taken += join_all(writes)
                    .await
                    .iter()
                    .filter(|status| **status == ReplyStatus::Ok)
                    .count();
            }
            (bob, taken)
        };
        let mut sessions = Vec::new();
        while let (bob, 500..) = fill().await {
            sessions.push(bob);
            assert!(sessions.len() < 100, "windows have no limit");
        }
        for bob in sessions {
            bob.call(Request::Session(SessionCall::Close(bob.session))).await;
        }
        until("there is room again", || async { (fill().await.1 >= 500).then_some(()) }).await;
    });
}
