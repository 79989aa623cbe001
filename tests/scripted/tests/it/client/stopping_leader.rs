//! A client makes requests while the leader stops. A stand-in for the leader gives the replies.

use ebb_client::{ClientConfig, Cluster};
use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
use ebb_dataplane_protocol::{
    ClusterId, InodeId, Opcode, ProtocolVersion, ReplyStatus, SessionId, UserId, codec,
};
use ebb_metaplane_protocol::{
    AdminCall, AdminReply, FsError, FsResult, Query, QueryReply, Request, Response, SessionCall,
    SessionReply,
};
use ebb_rpc::server::{Peer, RpcRequestHandler, serve};
use ebb_rpc::{CallerIdentity, Frame, MetaClient};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(10);
const STOPPING: &str = "the server is stopping";

/// Tells the first two requests of each kind to try again, and serves the third. It never gets to
/// an eviction.
#[derive(Default)]
struct StoppingLeader {
    client_ids: Mutex<Vec<u128>>,
    request_counts: Mutex<BTreeMap<&'static str, usize>>,
}

impl StoppingLeader {
    fn third_time<T>(&self, kind: &'static str, reply: T) -> FsResult<T> {
        let mut counts = self.request_counts.lock().expect("no panic");
        let count = counts.entry(kind).or_default();
        *count += 1;
        if *count < 3 { Err(again()) } else { Ok(reply) }
    }

    fn answer(&self, request: Request) -> Option<Response> {
        Some(match request {
            Request::Session(SessionCall::Open { client, .. }) => {
                self.client_ids.lock().expect("no panic").push(client);
                let opened = SessionReply::Opened {
                    session: SessionId(1),
                    ttl_ms: 30_000,
                    shards: 1,
                    data_node_credential: (UserId(0), [0; 32]),
                };
                Response::Session(self.third_time("open", opened))
            }
            Request::Session(SessionCall::Close(_)) => {
                Response::Session(self.third_time("close", SessionReply::Done))
            }
            Request::Session(_) => Response::Session(Err(again())),
            Request::Query { query: Query::Map { .. }, .. } => {
                Response::Query(self.third_time("map", QueryReply::Map(Default::default())))
            }
            Request::Admin(AdminCall::Evict { .. }) => Response::Admin(Err(again())),
            Request::Admin(_) => Response::Admin(self.third_time("admin", AdminReply::Done)),
            _ => return None,
        })
    }
}

fn again() -> FsError {
    FsError::Again { retry_after_ms: 1, why: STOPPING.into() }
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
        let mut header = frame.header.reply(ReplyStatus::Ok);
        header.cluster_version = ProtocolVersion::NEWEST;
        Frame::new(header, body.into(), bytes::Bytes::new())
    }
}

/// Returns the leader's address and the cluster's key.
async fn start(leader: &Arc<StoppingLeader>) -> (String, ClusterKey) {
    let listener = ebb_rpc::host::current().bind("0.0.0.0:0").await.expect("a port");
    let address = listener.local_address().expect("bound").to_string();
    let key = ClusterKey::new([7; 32]);
    let (handler, counters, stop) = (Arc::clone(leader), Arc::default(), Default::default());
    tokio::spawn(serve(listener, key.clone(), ClusterId(7), 1 << 20, handler, counters, stop));
    (address, key)
}

async fn connect_to(leader: &Arc<StoppingLeader>) -> Cluster {
    let (address, key) = start(leader).await;
    let connected = Cluster::connect(vec![address], key, "client", ClientConfig::default());
    connected.await.expect("a session and a map")
}

/// Seed 1798839315703: a write failed, because the leader's disk failed while it fetched the map.
#[test]
fn each_request_is_repeated_while_the_leader_stops() {
    ebb_sim::test(|| async {
        let leader = Arc::new(StoppingLeader::default());
        let cluster = connect_to(&leader).await;
        let client_ids = leader.client_ids.lock().expect("no panic").clone();
        assert_eq!(client_ids, [client_ids[0]; 3], "a retry must not open a second session");
        cluster.send_admin_call(AdminCall::Resume, TIMEOUT).await.expect("an operator's call");
        cluster.close().await.expect("a close");
    });
}

#[test]
fn a_request_that_is_put_off_until_its_timeout_fails_with_the_leaders_reason() {
    ebb_sim::test(|| async {
        let cluster = connect_to(&Arc::default()).await;
        let (evict, began) = (AdminCall::Evict { inode: InodeId::ROOT }, Instant::now());
        let refused = cluster.send_admin_call(evict, TIMEOUT).await;
        let error = refused.expect_err("put off").to_string();
        assert!(error.contains(STOPPING), "{error}");
        assert_eq!(began.elapsed().as_secs_f64().round(), TIMEOUT.as_secs_f64());
    });
}

#[test]
fn a_long_call_that_is_put_off_fails_after_half_a_minute_and_not_at_its_timeout() {
    ebb_sim::test(|| async {
        let (address, key) = start(&Arc::default()).await;
        let meta = MetaClient::new(vec![address], CallerIdentity::new(key, CallerRole::Client));
        let evict = Request::Admin(AdminCall::Evict { inode: InodeId::ROOT });
        let began = Instant::now();
        let reply = meta.call_long(&evict, 100 * TIMEOUT).await.expect("a reply");
        assert_eq!(reply.error(), Some(&again()));
        assert_eq!(began.elapsed().as_secs_f64().round(), 30.0);
    });
}
