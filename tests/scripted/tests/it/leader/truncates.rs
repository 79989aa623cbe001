//! R14: if another session may write, a truncate waits until the cores have applied it. Otherwise
//! it returns at once. R18: a later fence waits for it, too.

use super::common::*;
use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
use ebb_dataplane_protocol::control::{ControlReply, ControlRequest, WriteGenerationSealReply};
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::attr::SetAttr;
use ebb_metaplane_protocol::op::OpenMode;
use ebb_metaplane_protocol::*;
use ebb_rpc::server::{Peer, RpcRequestHandler, RpcServerCounters, serve};
use ebb_rpc::{CallerIdentity, Frame, MetaClient};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const CLUSTER: ClusterId = ClusterId(7);
const ROOT: InodeId = InodeId::ROOT;

/// A core that applies pending truncates only while its gate is open. Until then its seals report
/// a write, which the truncate cuts off.
struct FakeCore {
    gate: watch::Receiver<bool>,
    at_closed_gate: AtClosedGate,
    truncates_seen: watch::Sender<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum AtClosedGate {
    Waits,
    Fails,
}

impl RpcRequestHandler for FakeCore {
    async fn handle(&self, _peer: Peer, frame: Frame) -> Frame {
        let reply = match codec::decode::<ControlRequest>(&frame.body).expect("a control request") {
            ControlRequest::Seal(_, items) => {
                let written_end_offset = if *self.gate.borrow() { 0 } else { 100 };
                let sealed = |i: control::WriteGenerationSealRequest| WriteGenerationSealReply {
                    inode: i.inode,
                    sealed_generation: i.generation_to_seal,
                    dirty_ranges: Vec::new(),
                    written_end_offset,
                };
                ControlReply::Sealed(items.into_iter().map(sealed).collect())
            }
            ControlRequest::ApplyLayouts(_)
                if self.at_closed_gate == AtClosedGate::Fails && !*self.gate.borrow() =>
            {
                let empty = bytes::Bytes::new;
                return Frame::new(frame.header.reply(ReplyStatus::Io), empty(), empty());
            }
            ControlRequest::ApplyLayouts(_) => {
                self.truncates_seen.send_modify(|n| *n += 1);
                self.gate.clone().wait_for(|open| *open).await.expect("the test lives");
                ControlReply::Done
            }
            _ => ControlReply::Done,
        };
        let body = codec::encode(&reply, ProtocolVersion::NEWEST);
        Frame::new(frame.header.reply(ReplyStatus::Ok), body.into(), bytes::Bytes::new())
    }
}

/// Starts a core that holds every group.
async fn core(
    meta: &Meta,
    at_closed_gate: AtClosedGate,
) -> (watch::Sender<bool>, watch::Receiver<u64>, CancellationToken) {
    let (listener, _) = listen().await;
    let port = listener.local_address().expect("an address").port();
    let (open, gate) = watch::channel(true);
    let (truncates_seen, seen) = watch::channel(0);
    let stop = CancellationToken::new();
    let (handler, stopped) =
        (Arc::new(FakeCore { gate, at_closed_gate, truncates_seen }), stop.clone());
    tokio::spawn(async move {
        let counters = Arc::new(RpcServerCounters::default());
        serve(listener, ClusterKey::new(KEY), CLUSTER, 1 << 20, handler, counters, stopped).await;
    });
    let identity = CallerIdentity::new(ClusterKey::new(KEY), CallerRole::Data);
    let node = MetaClient::new(vec![meta.address.clone()], identity);
    let call = async |call| match node.call(&Request::Node(call), TIMEOUT).await {
        Ok(Response::Node(Ok(reply))) => reply,
        other => panic!("not a reply to a node: {other:?}"),
    };
    let register = NodeCall::Register {
        name: String::new(),
        store: 1,
        stored_node_id: None,
        host: "test".into(),
        ports: vec![port],
        capacity_bytes: 1 << 30,
        boot: 1,
        program: ebb_dataplane_protocol::Program::own(),
        zone: String::new(),
        machine_id: 0,
    };
    let NodeReply::Registered { node: id, map, .. } = call(register).await else {
        panic!("not registered")
    };
    let operator = meta.session().await;
    let to = vec![CoreRef { node: id, core: CoreId(0) }];
    for pg in 0..map.pgs.len() {
        let pg = PgId(u16::try_from(pg).expect("few"));
        operator.admin(AdminCall::MovePg { pg, to: to.clone() }).await.expect("wanted");
    }
    for _ in 0..1_000 {
        let beat = NodeCall::Heartbeat {
            sessions: None,
            node: id,
            boot: 1,
            map_version: MapVersion(0),
            stats: Vec::new(),
            dirty_groups: Vec::new(),
            membership_requests: Default::default(),
            s3_error: None,
            s3_requests: Default::default(),
            failing_buckets: Vec::new(),
            upload_progress_count: 0,
            wall_clock: UnixNanos(0),
            bucket_reach: Default::default(),
            cached_pgs: Vec::new(),
        };
        let NodeReply::Lease { map: Some(map), .. } = call(beat).await else { panic!("no lease") };
        let map = ebb_dataplane_protocol::ClusterMap::default().updated(map).expect("whole");
        if map.pgs.iter().all(|g| g.members == to) {
            return (open, seen, stop);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("the core didn't get the groups");
}

fn truncate(inode: InodeId) -> Op {
    Op::SetAttr { inode, set: SetAttr { size: Some(0), ..SetAttr::default() } }
}

#[test]
fn a_truncate_under_anothers_grant_is_answered_after_every_ack() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let meta = world.start(CLUSTER.0, "meta").await;
        let (gate, mut seen, core) = core(&meta, AtClosedGate::Waits).await;
        let (a, b) = (meta.session().await, meta.session().await);
        let mine = a.create(ROOT, "f").await.expect("created");
        let inode = mine.attr.inode;
        gate.send_replace(false);

        // No other session writes: the truncate waits for no core, and this one doesn't
        // acknowledge.
        a.op(truncate(inode)).await.expect("answered at once");
        seen.wait_for(|n| *n > 0).await.expect("the core lives");
        gate.send_replace(true);

        let open = OpenMode { write: true, ..OpenMode::default() };
        let theirs = match b.op(Op::Open { inode, open }).await.expect("opened") {
            OpReply::Opened(opened) => opened.handle,
            other => panic!("not opened: {other:?}"),
        };
        let again = OpenMode { write: true, truncate: true, ..OpenMode::default() };
        for op in [truncate(inode), Op::Open { inode, open: again }] {
            gate.send_replace(false);
            let before = *seen.borrow_and_update();
            let mut waiting = Box::pin(a.op(op));
            tokio::select! {
                reply = &mut waiting => panic!("answered before the ack: {reply:?}"),
                _ = seen.wait_for(|n| *n > before) => {}
            }
            // The truncate waits for this ack and for nothing else.
            let early = tokio::time::timeout(Duration::from_millis(200), &mut waiting).await;
            assert!(early.is_err(), "answered before the ack: {early:?}");
            gate.send_replace(true);
            waiting.await.expect("answered");
        }
        b.op(Op::Release { handles: vec![theirs] }).await.expect("released");
        gate.send_replace(false);
        a.op(truncate(inode)).await.expect("answered at once again");
        gate.send_replace(true);
        core.cancel();
        meta.stop().await;
    });
}

#[test]
fn the_fence_of_an_ended_session_undoes_no_earlier_truncate() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let meta = world.start(CLUSTER.0, "meta").await;
        let (gate, _seen, core) = core(&meta, AtClosedGate::Fails).await;
        let (writer, reader) = (meta.session().await, meta.session().await);
        let inode = writer.create(ROOT, "f").await.expect("created").attr.inode;
        gate.send_replace(false);
        writer.op(truncate(inode)).await.expect("truncated");
        let close = Request::Session(SessionCall::Close(writer.session));
        let open_gate_later = async {
            // The leader makes several passes over its notifications meanwhile.
            tokio::time::sleep(Duration::from_secs(2)).await;
            gate.send_replace(true);
        };
        let (closed, ()) = tokio::join!(writer.meta.call(&close, TIMEOUT), open_gate_later);
        assert!(matches!(closed, Ok(Response::Session(Ok(_)))), "{closed:?}");
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(reader.lookup(ROOT, "f").await.expect("there").size, 0);
        core.cancel();
        meta.stop().await;
    });
}
