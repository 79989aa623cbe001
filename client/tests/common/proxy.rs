//! A proxy between the clients and a data node. It can drop the reply to a session's next write,
//! and the connection with it, and hold that session's writes until it is released. It passes
//! everything else unchanged. It has the cluster's key, and so is no relay: it makes a handshake
//! with each side.

use ebb_dataplane_protocol::auth::{ClusterKey, HelloRequest};
use ebb_dataplane_protocol::data::DATA_REQUEST_CONTEXT_BYTES;
use ebb_dataplane_protocol::header::HEADER_BYTES;
use ebb_dataplane_protocol::{ClusterId, Opcode, SessionId};
use ebb_rpc::CallerIdentity;
use ebb_rpc::blocking::BlockingConnection;
use ebb_rpc::handshake::ListenerAuth;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// The state of all proxies of a cluster.
#[derive(Clone)]
pub struct Rules {
    state: Arc<Mutex<ProxyState>>,
    changed: watch::Sender<u64>,
}

#[derive(Default)]
struct ProxyState {
    /// The reply to this session's next write is to be dropped.
    lose: Option<SessionId>,
    /// This session's writes are held.
    held: BTreeSet<SessionId>,
}

impl Default for Rules {
    fn default() -> Self {
        Self { state: Arc::default(), changed: watch::Sender::new(0) }
    }
}

impl Rules {
    fn state(&self) -> MutexGuard<'_, ProxyState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
    fn set(&self, f: impl FnOnce(&mut ProxyState)) {
        f(&mut self.state());
        self.changed.send_modify(|n| *n += 1);
    }
    async fn until(&self, f: impl Fn(&ProxyState) -> bool) {
        let mut changed = self.changed.subscribe();
        loop {
            changed.mark_unchanged();
            if f(&self.state()) {
                return;
            }
            changed.changed().await.expect("this side holds the sender");
        }
    }
    /// Drops the reply to the session's next write, and then holds its writes.
    pub fn lose_next_write_of(&self, session: SessionId) {
        self.set(|s| s.lose = Some(session));
    }
    /// Waits until the reply was dropped.
    pub async fn lost(&self, session: SessionId) {
        let dropped = self.until(|s| s.held.contains(&session));
        tokio::time::timeout(super::TIMEOUT, dropped).await.expect("a reply is dropped");
    }
    /// Lets the session's writes pass again.
    pub fn release(&self, session: SessionId) {
        self.set(|s| {
            s.held.remove(&session);
        });
    }

    /// Passes everything from `listener` on to `to`, until the test ends.
    pub fn serve(&self, listener: TcpListener, to: String, key: ClusterKey, cluster: ClusterId) {
        let rules = self.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let (rules, to, key) = (rules.clone(), to.clone(), key.clone());
                tokio::spawn(async move {
                    // Not `spawn_blocking`, for which the end of a test would wait.
                    let (joined, both) = tokio::sync::oneshot::channel();
                    let runtime = tokio::runtime::Handle::current();
                    std::thread::spawn(move || {
                        let _entered = runtime.enter();
                        let _ = joined.send(join(client, &to, key, cluster));
                    });
                    // If the node is not running, the client sees its connection close.
                    if let Ok(Some((client, node))) = both.await {
                        rules.connection(client, node).await;
                    }
                });
            }
        });
    }

    async fn connection(&self, client: TcpStream, node: TcpStream) {
        let _ = (client.set_nodelay(true), node.set_nodelay(true));
        let (from_client, to_client) = client.into_split();
        let (from_node, to_node) = node.into_split();
        let doomed = Arc::new(Mutex::new(None));
        tokio::select! {
            _ = self.requests(from_client, to_node, &doomed) => {}
            _ = self.answers(from_node, to_client, &doomed) => {}
        }
        // The connection ended before the reply came. So the reply to the next attempt is dropped.
        let unanswered = doomed.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some((_, session)) = unanswered {
            self.set(|s| s.lose = Some(session));
        }
    }

    async fn requests(
        &self,
        mut from: OwnedReadHalf,
        mut to: OwnedWriteHalf,
        doomed: &Mutex<Option<(u64, SessionId)>>,
    ) -> std::io::Result<()> {
        loop {
            let frame = Frame::read(&mut from).await?;
            if let Some(session) = frame.writer() {
                self.until(|s| !s.held.contains(&session)).await;
                let mut state = self.state();
                if state.lose == Some(session) {
                    state.lose = None;
                    *doomed.lock().unwrap_or_else(PoisonError::into_inner) =
                        Some((frame.id(), session));
                }
            }
            to.write_all(&frame.0).await?;
        }
    }

    async fn answers(
        &self,
        mut from: OwnedReadHalf,
        mut to: OwnedWriteHalf,
        doomed: &Mutex<Option<(u64, SessionId)>>,
    ) -> std::io::Result<()> {
        loop {
            let frame = Frame::read(&mut from).await?;
            let lost = doomed
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .take_if(|d| d.0 == frame.id() && frame.0[5] == Opcode::Write as u8);
            if let Some((_, session)) = lost {
                if frame.0[24..26] == [0, 0] {
                    self.set(|s| {
                        s.held.insert(session);
                    });
                    return Ok(());
                }
                // The write was refused, so the next reply is dropped.
                self.set(|s| s.lose = Some(session));
            }
            to.write_all(&frame.0).await?;
        }
    }
}

/// Takes a caller's hello, and says the same to the node. Returns both sockets if they go on in the
/// clear. The leader's connections don't, and are passed on by two threads.
fn join(
    client: TcpStream,
    to: &str,
    key: ClusterKey,
    cluster: ClusterId,
) -> Option<(TcpStream, TcpStream)> {
    let (client, node) = (client.into_std().ok()?, std::net::TcpStream::connect(to).ok()?);
    client.set_nonblocking(false).ok()?;
    let (client, hello) =
        BlockingConnection::accept(client, &ListenerAuth::new(key.clone(), cluster), true).ok()?;
    let HelloRequest {
        caller_role,
        session,
        connection_index,
        core_to_core_hello: peer_core_hello,
        ..
    } = hello;
    let should_offer_to_skip_tls = hello.plaintext_proposal_addresses.is_some();
    let identity = CallerIdentity {
        session,
        connection_index,
        peer_core_hello,
        should_offer_to_skip_tls,
        ..CallerIdentity::new(key, caller_role)
    };
    let node = BlockingConnection::connect(node, &identity).ok()?;
    if !should_offer_to_skip_tls {
        let ways = [(client.try_clone().ok()?, node.try_clone().ok()?), (node, client)];
        for (mut from, mut to) in ways {
            std::thread::spawn(move || {
                let _ = std::io::copy(&mut from, &mut to);
                let _ = to.socket().shutdown(std::net::Shutdown::Both);
            });
        }
        return None;
    }
    let of_tokio = |stream: BlockingConnection| {
        let socket = stream.into_plaintext_socket()?;
        socket.set_nonblocking(true).ok()?;
        TcpStream::from_std(socket).ok()
    };
    of_tokio(client).zip(of_tokio(node))
}

/// The bytes of a frame.
struct Frame(Vec<u8>);

impl Frame {
    async fn read(from: &mut OwnedReadHalf) -> std::io::Result<Self> {
        let mut bytes = vec![0; HEADER_BYTES];
        from.read_exact(&mut bytes).await?;
        let len = |at: usize| {
            u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]) as usize
        };
        let rest = len(16) + len(20);
        bytes.resize(HEADER_BYTES + rest, 0);
        from.read_exact(&mut bytes[HEADER_BYTES..]).await?;
        Ok(Self(bytes))
    }
    fn u64_at(&self, at: usize) -> u64 {
        u64::from_le_bytes(self.0[at..at + 8].try_into().expect("eight bytes"))
    }
    fn id(&self) -> u64 {
        self.u64_at(8)
    }
    /// The session, if the frame is a write.
    fn writer(&self) -> Option<SessionId> {
        let write = self.0[5] == Opcode::Write as u8
            && self.0.len() >= HEADER_BYTES + DATA_REQUEST_CONTEXT_BYTES;
        // The session is the sixth field of the context.
        write.then(|| SessionId(self.u64_at(HEADER_BYTES + 40)))
    }
}
