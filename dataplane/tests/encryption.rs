//! What a relay without the key can do to a data connection (I12; R110 to R112).

use crate::common::client::*;
use crate::common::*;
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::*;
use ebb_rpc::{CallerIdentity, Connection};
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

const MIB: u64 = 1 << 20;

/// Passes one connection on to a node, and keeps its bytes.
struct Relay {
    port: u16,
    requests: Arc<Mutex<Vec<u8>>>,
    replies: Arc<Mutex<Vec<u8>>>,
    /// Sends bytes of the relay's own to the node.
    inject: mpsc::UnboundedSender<Vec<u8>>,
}

impl Relay {
    async fn before(node: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let port = listener.local_addr().expect("an address").port();
        let (inject, mut injected) = mpsc::unbounded_channel::<Vec<u8>>();
        let relay = Self { port, requests: Arc::default(), replies: Arc::default(), inject };
        let (requests, replies) = (Arc::clone(&relay.requests), Arc::clone(&relay.replies));
        tokio::spawn(async move {
            let (mut caller, _) = listener.accept().await?;
            let mut node = TcpStream::connect(("127.0.0.1", node)).await?;
            let (mut up, mut down) = (vec![0; 1 << 16], vec![0; 1 << 16]);
            loop {
                let (bytes, recorded, to) = tokio::select! {
                    n = caller.read(&mut up) => (up[..n?].to_vec(), &requests, &mut node),
                    n = node.read(&mut down) => (down[..n?].to_vec(), &replies, &mut caller),
                    Some(bytes) = injected.recv() => (bytes, &requests, &mut node),
                };
                if bytes.is_empty() {
                    return std::io::Result::Ok(());
                }
                recorded.lock().expect("sound").extend(&bytes);
                to.write_all(&bytes).await?;
            }
        });
        relay
    }

    fn take_requests(&self) -> Vec<u8> {
        std::mem::take(&mut self.requests.lock().expect("sound"))
    }

    fn has_seen(&self, bytes: &[u8]) -> bool {
        let has = |recorded: &Mutex<Vec<u8>>| {
            recorded.lock().expect("sound").windows(bytes.len()).any(|window| window == bytes)
        };
        has(&self.requests) || has(&self.replies)
    }
}

/// Connects, and offers to go on in the clear.
async fn offer(port: u16, role: CallerRole) -> Connection {
    let identity = CallerIdentity {
        session: SessionId(5),
        should_offer_to_skip_tls: true,
        ..CallerIdentity::new(key(), role)
    };
    Connection::connect(&format!("127.0.0.1:{port}"), &identity, TIMEOUT).await.expect("connects")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_relay_gets_no_connection_into_the_clear() {
    for encrypt in [true, false] {
        let mut world = World::new(64 * MIB, 1).await;
        world.config.encrypt = encrypt;
        let node = world.start().await;
        world.beats(2).await;
        let (mut client, file) = (Client::new(&world, node.port(), 5).await, File::new(1));
        assert!(client.connection.is_encrypted(), "it has made no offer");
        assert!(
            offer(node.port(), CallerRole::Meta).await.is_encrypted(),
            "it is not for file data"
        );
        let relay = Relay::before(node.port()).await;
        for (port, is_direct) in [(relay.port, false), (node.port(), true)] {
            client.connection = offer(port, CallerRole::Client).await;
            let data = pattern(port.into(), 300_000);
            assert_eq!(client.present(&file).await, ReplyStatus::Ok);
            client.write(&file, 0, 100, &data).await;
            assert!(client.read(&file, 0, 100, 300_000).await == data);
            assert!(!relay.has_seen(&data[1000..1016]), "the relay has read the file");
            assert_eq!(client.connection.is_encrypted(), !is_direct);
        }
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bytes_that_a_relay_injects_or_replays_change_nothing() {
    let world = World::new(64 * MIB, 1).await;
    let node = world.start().await;
    world.beats(2).await;
    let meta = MetaPeer::new(&world, node.port()).await;
    let (mut client, file) = (Client::new(&world, node.port(), 5).await, File::new(1));
    let ping = Header::request(Opcode::Ping, 777).with_body(b"").encode().to_vec();
    let mut earlier = Vec::new();
    for attack in ["replay", "alter", "a frame", "from an earlier connection"] {
        let relay = Relay::before(node.port()).await;
        client.connection = offer(relay.port, CallerRole::Client).await;
        assert_eq!(client.present(&file).await, ReplyStatus::Ok);
        let opening = relay.take_requests();
        client.write(&file, 0, 0, b"old").await;
        let write = relay.take_requests();
        client.write(&file, 0, 0, b"new").await;
        let before = meta.stats().await;
        let mut bytes = match attack {
            "a frame" => ping.clone(),
            "from an earlier connection" => earlier,
            _ => write.clone(),
        };
        if attack == "alter" {
            bytes[100] ^= 1;
        }
        relay.inject.send(bytes).expect("the relay runs");
        eventually("the node closes the connection", || client.connection.is_closed()).await;
        // All that the client has said, on a connection of the relay's own.
        let mut own = TcpStream::connect(("127.0.0.1", node.port())).await.expect("connects");
        own.write_all(&[opening, write.clone()].concat()).await.expect("sent");
        let closed = tokio::time::timeout(TIMEOUT, own.read_to_end(&mut Vec::new())).await;
        drop(closed.expect("the node closes it"));
        let after = meta.stats().await;
        assert_eq!(after.refused_frames, before.refused_frames + 1, "{attack}");
        assert_eq!(after.refused_handshakes, before.refused_handshakes + 1, "{attack}");
        assert_eq!(after.writes, before.writes, "{attack}");
        earlier = write;
    }
    client.connection = offer(node.port(), CallerRole::Client).await;
    assert_eq!(client.read(&file, 0, 0, 3).await, b"new");
    node.shutdown().await;
}
