//! Tests of connections and ports, over real sockets.

use bytes::Bytes;
use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
use ebb_dataplane_protocol::token::{Claims, Token};
use ebb_dataplane_protocol::{ClusterId, Header, Opcode, ReplyStatus};
use ebb_rpc::server::{Peer, RpcRequestHandler, RpcServerCounters, serve};
use ebb_rpc::{CallerIdentity, Connection, Frame, RpcError};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

const SECOND: Duration = Duration::from_secs(10);
const CLIENT_CONNECTIONS_MAX: usize = 400;

/// Echoes body and payload. A request with the body "hang" never gets a reply, and one with
/// "work" keeps its thread for a millisecond.
struct Echo;
impl RpcRequestHandler for Echo {
    async fn handle(&self, _peer: Peer, frame: Frame) -> Frame {
        if frame.body == "hang" {
            std::future::pending::<()>().await;
        }
        if frame.body == "work" {
            std::thread::sleep(Duration::from_millis(1));
        }
        Frame::new(frame.header.reply(ReplyStatus::Ok), frame.body, frame.payload)
    }

    fn is_token_valid(&self, _: &Claims) -> bool {
        true
    }

    fn client_connections_max(&self) -> usize {
        CLIENT_CONNECTIONS_MAX
    }
}

struct Port {
    address: String,
    counters: Arc<RpcServerCounters>,
    stop: CancellationToken,
}

async fn port(key: [u8; 32], cluster: u128) -> Port {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let address = listener.local_addr().expect("bound").to_string();
    let counters = Arc::new(RpcServerCounters::default());
    let stop = CancellationToken::new();
    let (c, s) = (Arc::clone(&counters), stop.clone());
    tokio::spawn(async move {
        let key = ClusterKey::new(key);
        serve(Box::new(listener), key, ClusterId(cluster), 1 << 20, Arc::new(Echo), c, s).await;
    });
    Port { address, counters, stop }
}

fn me(key: [u8; 32]) -> CallerIdentity {
    CallerIdentity::new(ClusterKey::new(key), CallerRole::Client)
}

async fn echo(c: &Connection, body: &'static [u8], payload: Bytes) -> Result<Frame, RpcError> {
    let header = Header::request(Opcode::Ping, 0);
    c.call(header, Bytes::from_static(body), payload, SECOND).await
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_calls_get_their_own_answers() {
    let port = port([1; 32], 7).await;
    let c = Connection::connect(&port.address, &me([1; 32]), SECOND).await.expect("connects");
    assert_eq!(c.cluster(), ClusterId(7));
    let calls = (0..500u32).map(|i| {
        let c = c.clone();
        tokio::spawn(async move {
            let payload = Bytes::from(vec![i as u8; (i as usize * 997) % 300_000]);
            let reply = echo(&c, b"x", payload.clone()).await.expect("answered");
            assert_eq!(reply.payload, payload);
        })
    });
    for call in calls {
        call.await.expect("no panic");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_call_leaves_the_connection_whole() {
    let port = port([1; 32], 7).await;
    let c = Connection::connect(&port.address, &me([1; 32]), SECOND).await.expect("connects");
    for i in 0..50u64 {
        let big = Bytes::from(vec![i as u8; 4 << 20]);
        // The call is cancelled somewhere in the middle of its 4 MiB.
        let _ = tokio::time::timeout(Duration::from_micros(50 * i), echo(&c, b"big", big)).await;
    }
    let reply = echo(&c, b"after", Bytes::new()).await.expect("still whole");
    assert_eq!(reply.body, "after");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_key_is_refused_on_both_sides_and_counted() {
    let port = port([1; 32], 7).await;
    let refused = Connection::connect(&port.address, &me([2; 32]), SECOND).await;
    assert!(matches!(refused, Err(RpcError::WrongKey { .. })), "{refused:?}");
    let mut other = me([1; 32]);
    other.cluster = ClusterId(8);
    let refused = Connection::connect(&port.address, &other, SECOND).await;
    assert!(matches!(refused, Err(RpcError::Handshake { .. })), "{refused:?}");
    // The server counts only after it has closed the connection, so this waits for the count.
    for _ in 0..1000 {
        if port.counters.refused_handshakes.load(Ordering::Relaxed) == 2 {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("refusals were not counted");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_with_another_key_gets_no_hello() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind");
    let address = listener.local_addr().expect("bound").to_string();
    let impostor = tokio::task::spawn_blocking(move || {
        let (mut socket, _) = listener.accept().expect("a client");
        let config = ebb_rpc::tls::server_config(&ClusterKey::new([2; 32]));
        let mut tls = rustls::ServerConnection::new(config).expect("valid");
        std::io::Read::read(&mut rustls::Stream::new(&mut tls, &mut socket), &mut [0])
    });
    assert!(Connection::connect(&address, &me([1; 32]), SECOND).await.is_err());
    let read = impostor.await.expect("no panic");
    assert!(!matches!(read, Ok(1)), "the client has talked to it");
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_closes_only_its_own_connection() {
    let port = port([1; 32], 7).await;
    let good = Connection::connect(&port.address, &me([1; 32]), SECOND).await.expect("connects");
    for garbage in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0xff; 4096], &[0; 64]] {
        let mut bad = TcpStream::connect(&port.address).await.expect("connects");
        bad.write_all(garbage).await.expect("sends");
        bad.shutdown().await.expect("half-closes");
        let mut rest = Vec::new();
        // A reset is as good as a normal close.
        let _ = bad.read_to_end(&mut rest).await;
        assert!(rest.is_empty(), "an unauthenticated peer gets no data");
    }
    assert_eq!(echo(&good, b"hi", Bytes::new()).await.expect("unharmed").body, "hi");
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_in_flight_fail_when_the_server_goes() {
    let port = port([1; 32], 7).await;
    let c = Connection::connect(&port.address, &me([1; 32]), SECOND).await.expect("connects");
    let hanging = {
        let c = c.clone();
        tokio::spawn(async move { echo(&c, b"hang", Bytes::new()).await })
    };
    echo(&c, b"x", Bytes::new()).await.expect("answered");
    port.stop.cancel();
    let result = hanging.await.expect("no panic");
    assert!(matches!(result, Err(RpcError::Closed { .. })), "{result:?}");
    assert!(result.expect_err("closed").may_have_taken_effect());
    assert!(c.is_closed());
}

/// The first of many callers writes the frames that the others have queued. If some callers are
/// cancelled, all others must still get their replies.
#[tokio::test]
async fn cancelled_callers_keep_no_other_caller_from_its_reply() {
    let port = port([1; 32], 7).await;
    let c = Connection::connect(&port.address, &me([1; 32]), SECOND).await.expect("connects");
    for round in 0..200u32 {
        let calls: Vec<_> = (0..40u32)
            .map(|i| {
                let c = c.clone();
                tokio::spawn(async move {
                    let payload =
                        Bytes::from((round * 1000 + i).to_le_bytes().repeat(1 + i as usize * 99));
                    let reply = echo(&c, b"crowd", payload.clone()).await.expect("answered");
                    assert_eq!(reply.payload, payload);
                })
            })
            .collect();
        // Each task has been polled once, so its frame is queued, but not written.
        tokio::task::yield_now().await;
        let gives_up = |i: usize| (i as u32 + round).is_multiple_of(3);
        calls.iter().enumerate().filter(|(i, _)| gives_up(*i)).for_each(|(_, call)| call.abort());
        for (_, call) in calls.into_iter().enumerate().filter(|(i, _)| !gives_up(*i)) {
            tokio::time::timeout(SECOND, call).await.expect("in time").expect("no panic");
        }
    }
}

/// On one thread, so that only the order of the tasks decides.
#[tokio::test]
async fn a_user_with_many_connections_does_not_come_first_with_all_of_them() {
    let (port, key) = (port([1; 32], 7).await, ClusterKey::new([1; 32]));
    let connect = async |user| {
        let token = Token::new(&key, ebb_rpc::tls::public_key(&key), user, 1);
        let identity = CallerIdentity::new(token, CallerRole::Client);
        Connection::connect(&port.address, &identity, SECOND).await.expect("connects")
    };
    let (ada, mut flood) = (connect("ada").await, tokio::task::JoinSet::new());
    for bob in futures::future::join_all(["bob"; 40].map(connect)).await {
        flood.spawn(async move {
            futures::future::join_all((0..25).map(|_| echo(&bob, b"work", Bytes::new()))).await;
        });
    }
    for _ in 0..5 {
        echo(&ada, b"hi", Bytes::new()).await.expect("served");
    }
    let begun = port.counters.requests.load(Ordering::Relaxed);
    assert!(begun < 500, "she has waited for {begun} of his 1,000 requests");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_to_a_server_of_a_distant_release_fails_at_its_first_attempt() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("its address").to_string();
    // The server takes one connection. A second attempt would end with another error.
    tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.expect("a caller");
        let port = ebb_rpc::handshake::ListenerAuth::new(ClusterKey::new([1; 32]), ClusterId(7));
        let [oldest, newest] = [99, 100].map(ebb_dataplane_protocol::ProtocolVersion);
        let port = port.with_versions(ebb_dataplane_protocol::VersionRange { oldest, newest });
        let (mut handshake, mut bytes) = (port.begin_handshake().expect("begun"), [0; 4096]);
        loop {
            let length = socket.read(&mut bytes).await.expect("read");
            let is_refused = handshake.receive(&bytes[..length]).is_err();
            socket.write_all(&handshake.take_outgoing_bytes()).await.expect("written");
            if is_refused {
                return;
            }
        }
    });
    let client = ebb_rpc::MetaClient::new(vec![address], me([1; 32]));
    let status = ebb_metaplane_protocol::Request::Admin(ebb_metaplane_protocol::AdminCall::Status);
    let refused = client.call(&status, 20 * SECOND).await.expect_err("no common version");
    let own = ebb_dataplane_protocol::Program::own();
    let says = format!("protocol versions 99 to 100, and this program {own}: upgrade this program");
    assert!(matches!(refused, RpcError::Version { .. }), "{refused:?}");
    assert!(refused.to_string().contains(&says), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_beyond_the_limit_is_told_at_once_and_servers_still_connect() {
    ebb_rpc::limits::raise_open_files_limit();
    let port = port([1; 32], 7).await;
    let connect = async |identity| Connection::connect(&port.address, &identity, 6 * SECOND).await;
    let mut held = Vec::new();
    for _ in 0..CLIENT_CONNECTIONS_MAX {
        held.push(connect(me([1; 32])).await.expect("there is room"));
    }
    let client = ebb_rpc::MetaClient::new(vec![port.address.clone()], me([1; 32]));
    let status = ebb_metaplane_protocol::Request::Admin(ebb_metaplane_protocol::AdminCall::Status);
    let refused = client.call(&status, 6 * SECOND).await;
    assert!(matches!(&refused, Err(RpcError::Full(why)) if why.contains("`clients_max`")));
    let accepted = port.counters.accepted_connections.load(Ordering::Relaxed);
    assert_eq!(accepted, CLIENT_CONNECTIONS_MAX as u64 + 1, "it made one attempt");
    for role in [CallerRole::Data, CallerRole::Meta, CallerRole::Controller] {
        connect(CallerIdentity { role, ..me([1; 32]) }).await.expect("a server has room");
    }
}
