//! A client connects while the leader stops. A stand-in for the leader gives the replies.

use ebb_client::{ClientConfig, Cluster};
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::{ClusterId, Opcode, ProtocolVersion, ReplyStatus, codec};
use ebb_metaplane_protocol::{FsError, Request, Response, SessionCall};
use ebb_rpc::Frame;
use ebb_rpc::server::{Peer, RpcRequestHandler, serve};
use std::sync::{Arc, Mutex};

const FINAL_REFUSAL: &str = "the next leader has decided";

/// Tells the first two requests for a session to try again, and refuses the third.
#[derive(Default)]
struct StoppingLeader {
    client_ids: Mutex<Vec<u128>>,
}

impl RpcRequestHandler for StoppingLeader {
    async fn handle(&self, _peer: Peer, frame: Frame) -> Frame {
        let mut body = Vec::new();
        if frame.header.opcode == Opcode::Meta
            && let Ok(Request::Session(SessionCall::Open { client, .. })) =
                codec::decode::<Request>(&frame.body)
        {
            let mut client_ids = self.client_ids.lock().expect("no panic");
            client_ids.push(client);
            let error = match client_ids.len() < 3 {
                true => FsError::Again { retry_after_ms: 1, why: "the server is stopping".into() },
                false => FsError::NotPermitted(FINAL_REFUSAL.into()),
            };
            body = codec::encode(&Response::Session(Err(error)), ProtocolVersion::NEWEST);
        }
        Frame::new(frame.header.reply(ReplyStatus::Ok), body.into(), bytes::Bytes::new())
    }
}

#[test]
fn opening_a_session_is_tried_again_while_the_leader_stops() {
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
