//! A client connects while the leader stops. A stand-in for the leader gives the replies.

use ebb_client::{ClientConfig, Cluster};
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::{
    ClusterId, Opcode, ProtocolVersion, ReplyStatus, SessionId, UserId, codec,
};
use ebb_metaplane_protocol::{FsError, Query, Request, Response, SessionCall, SessionReply};
use ebb_rpc::Frame;
use ebb_rpc::server::{Peer, RpcRequestHandler, serve};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

const FINAL_REFUSAL: &str = "the next leader has decided";

/// Tells the first two requests of each kind to try again. It then opens the session, and refuses
/// the map.
#[derive(Default)]
struct StoppingLeader {
    client_ids: Mutex<Vec<u128>>,
    map_requests: AtomicUsize,
}

impl StoppingLeader {
    fn answer(&self, request: Request) -> Option<Response> {
        let again = FsError::Again { retry_after_ms: 1, why: "the server is stopping".into() };
        match request {
            Request::Session(SessionCall::Open { client, .. }) => {
                let mut client_ids = self.client_ids.lock().expect("no panic");
                client_ids.push(client);
                let opened = SessionReply::Opened {
                    session: SessionId(1),
                    ttl_ms: 30_000,
                    shards: 1,
                    data_node_credential: (UserId(0), [0; 32]),
                };
                Some(Response::Session(if client_ids.len() < 3 { Err(again) } else { Ok(opened) }))
            }
            Request::Query { query: Query::Map { .. }, .. } => {
                let error = match self.map_requests.fetch_add(1, Ordering::Relaxed) {
                    0 | 1 => again,
                    _ => FsError::NotPermitted(FINAL_REFUSAL.into()),
                };
                Some(Response::Query(Err(error)))
            }
            _ => None,
        }
    }
}

impl RpcRequestHandler for StoppingLeader {
    async fn handle(&self, _peer: Peer, frame: Frame) -> Frame {
        let mut body = Vec::new();
        if frame.header.opcode == Opcode::Meta
            && let Ok(request) = codec::decode::<Request>(&frame.body)
            && let Some(response) = self.answer(request)
        {
            body = codec::encode(&response, ProtocolVersion::NEWEST);
        }
        Frame::new(frame.header.reply(ReplyStatus::Ok), body.into(), bytes::Bytes::new())
    }
}

/// Seed 1798839315703: a write failed, because the leader's disk failed while it fetched the map.
#[test]
fn the_session_and_the_map_are_asked_for_again_while_the_leader_stops() {
    ebb_sim::test(|| async {
        let listener = ebb_rpc::host::current().bind("0.0.0.0:0").await.expect("a port");
        let address = listener.local_address().expect("bound").to_string();
        let (key, leader) = (ClusterKey::new([7; 32]), Arc::new(StoppingLeader::default()));
        let (handler, counters, stop) = (Arc::clone(&leader), Arc::default(), Default::default());
        tokio::spawn(serve(listener, key.clone(), ClusterId(7), 1 << 20, handler, counters, stop));
        let connected =
            Cluster::connect(vec![address], key, "client", ClientConfig::default()).await;
        let error = connected.map(drop).expect_err("refused").to_string();
        assert!(error.contains(FINAL_REFUSAL), "{error}");
        let client_ids = leader.client_ids.lock().expect("no panic");
        assert_eq!(*client_ids, [client_ids[0]; 3], "a retry must not open a second session");
    });
}
