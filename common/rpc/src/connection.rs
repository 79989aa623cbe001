//! A client connection with many calls in flight. Replies come in any order.
//!
//! One task reads. Callers write their frames themselves, one at a time ([`FrameWriter`]). When the
//! connection breaks, every call in flight fails with `Closed`. The connection stays closed,
//! because only the caller knows which requests may be repeated.

use crate::error::RpcError;
use crate::frame::{CLIENT_READ_BUFFER_BYTES, Frame};
use crate::handshake::{CallerIdentity, HandshakeError};
use crate::socket::{ReadHalf, Socket};
use crate::writer::FrameWriter;
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use ebb_dataplane_protocol::control::{ControlReply, ControlRequest};
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::header::METADATA_SERVER_BODY_BYTES_MAX;
use ebb_dataplane_protocol::{ClusterId, Header, Opcode, ProtocolVersion, ReplyStatus, codec};
use ebb_metaplane_protocol::shards::ShardCall;
use ebb_metaplane_protocol::{Request, Response, SessionCall};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};
use tokio_util::sync::CancellationToken;

/// Maximum number of calls in flight on one connection. Further calls wait (I9).
const CALLS_IN_FLIGHT_MAX: usize = 256;
/// How many of a connection's slots for calls in flight are reserved for lease renewals. So a flood
/// of other metadata requests can't delay a renewal until the lease expires (R150).
const CALLS_RESERVED_FOR_LEASE_RENEWAL: usize = 16;

/// If at least this many calls are already in flight, a new request is queued and not written at
/// once. Requests of several callers can then share one system call.
const WRITE_BATCHING_QUEUE_DEPTH_MIN: usize = 2;

/// Number of times within a ping's timeout that the connection checks whether any bytes have
/// arrived.
const IDLE_CHECKS_PER_PING_TIMEOUT: u32 = 4;

/// A client's connection to one server port. It carries many calls at once.
#[derive(Clone)]
pub struct Connection {
    inner: Arc<ConnectionState>,
}

/// A reference that does not keep the connection open.
pub(crate) struct WeakConnection(std::sync::Weak<ConnectionState>);

impl WeakConnection {
    pub(crate) fn upgrade(&self) -> Option<Connection> {
        self.0.upgrade().map(|inner| Connection { inner })
    }
}

struct ConnectionState {
    address: String,
    cluster: ClusterId,
    /// The highest protocol version that both ends support.
    version: ProtocolVersion,
    is_encrypted: bool,
    writer: FrameWriter,
    pending_calls: Mutex<HashMap<u64, oneshot::Sender<Frame>>>,
    /// How many of the calls in flight are watch calls of an idle client.
    idle_watch_count: AtomicU64,
    next_request_id: AtomicU64,
    /// Number of bytes received from the peer so far.
    received_bytes: Arc<AtomicU64>,
    is_closed: AtomicBool,
    call_permits: Semaphore,
    /// The permits for metadata requests other than lease renewals. There are fewer of them than
    /// `call_permits`, so some call slots always stay free for renewals.
    normal_priority_call_permits: Semaphore,
    stop: CancellationToken,
}

impl Drop for ConnectionState {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl ConnectionState {
    fn pending_calls(&self) -> std::sync::MutexGuard<'_, HashMap<u64, oneshot::Sender<Frame>>> {
        self.pending_calls.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Fails every call in flight by dropping its sender, and refuses new calls.
    fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.pending_calls().clear();
    }

    fn closed_error(&self) -> RpcError {
        RpcError::Closed { address: self.address.clone() }
    }
}

/// When dropped, removes a call from `pending_calls`, because its caller no longer waits.
struct PendingCallGuard<'a>(&'a ConnectionState, u64);
impl Drop for PendingCallGuard<'_> {
    fn drop(&mut self) {
        self.0.pending_calls().remove(&self.1);
    }
}

/// Counts one call in [`ConnectionState::idle_watch_count`] until it is dropped.
struct IdleWatchGuard<'a>(&'a AtomicU64);
impl<'a> IdleWatchGuard<'a> {
    fn new(count: &'a AtomicU64) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}
impl Drop for IdleWatchGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("address", &self.inner.address).finish_non_exhaustive()
    }
}

fn connect_error(address: &str, source: std::io::Error) -> RpcError {
    if source.raw_os_error() == Some(nix::libc::EMFILE) {
        return RpcError::Full(format!(
            "cannot connect to {address}, because this process has too many open files: raise \
             `ulimit -Hn`, or use fewer clients in one process"
        ));
    }
    RpcError::Connect { address: address.to_owned(), source }
}

impl Connection {
    /// Connects, and runs the handshake in which both sides authenticate (I12). `timeout` covers
    /// both steps.
    #[boxed]
    pub async fn connect(
        address: &str,
        identity: &CallerIdentity,
        timeout: Duration,
    ) -> Result<Self, RpcError> {
        let opening = async {
            let stream = crate::host::current().connect(address).await;
            let stream = stream.map_err(|source| connect_error(address, source))?;
            let address = address.to_owned();
            Socket::connect(stream, identity).await.map_err(|e| match e {
                HandshakeError::WrongKey => RpcError::WrongKey { address },
                HandshakeError::Version(theirs) => RpcError::Version { address, theirs },
                HandshakeError::Full(why) => RpcError::Full(format!("{address}: {why}")),
                HandshakeError::InvalidToken => RpcError::Status {
                    status: ebb_dataplane_protocol::ReplyStatus::Forbidden,
                    retry_after_ms: 0,
                    message: e.to_string(),
                },
                e => RpcError::Handshake { address, reason: e.to_string() },
            })
        };
        let (socket, hello_reply) =
            crate::awake::timeout_excluding_stalls(timeout, opening).await.map_err(|_| {
                RpcError::Timeout { address: address.to_owned(), ms: timeout.as_millis() as u64 }
            })??;
        let is_encrypted = socket.is_encrypted();
        let (read, write) = socket.split(CLIENT_READ_BUFFER_BYTES);
        let stop = CancellationToken::new();
        let inner = Arc::new(ConnectionState {
            address: address.to_owned(),
            cluster: hello_reply.cluster,
            version: hello_reply.versions.newest.min(ProtocolVersion::NEWEST),
            is_encrypted,
            writer: FrameWriter::new(write, stop.clone()),
            pending_calls: Mutex::default(),
            idle_watch_count: AtomicU64::new(0),
            next_request_id: AtomicU64::new(1),
            received_bytes: Arc::clone(&read.received_bytes),
            is_closed: AtomicBool::new(false),
            call_permits: Semaphore::new(CALLS_IN_FLIGHT_MAX),
            normal_priority_call_permits: Semaphore::new(
                CALLS_IN_FLIGHT_MAX - CALLS_RESERVED_FOR_LEASE_RENEWAL,
            ),
            stop,
        });
        tokio::spawn(read_replies(Arc::downgrade(&inner), inner.stop.clone(), read));
        Ok(Self { inner })
    }

    /// The peer's address.
    pub fn address(&self) -> &str {
        &self.inner.address
    }

    /// The id of the cluster that the peer belongs to.
    pub fn cluster(&self) -> ClusterId {
        self.inner.cluster
    }

    /// The protocol version that the handshake has agreed on.
    pub fn version(&self) -> ProtocolVersion {
        self.inner.version
    }

    /// Encodes the body of a request in this connection's protocol version.
    ///
    /// # Errors
    /// The server's release doesn't know the request.
    pub fn encode_body(&self, request: &impl codec::Encode) -> Result<Bytes, RpcError> {
        codec::try_encode(request, self.version()).map(Bytes::from).map_err(|e| RpcError::Status {
            status: ReplyStatus::BadRequest,
            retry_after_ms: 0,
            message: format!("{} runs an older release: {e}", self.address()),
        })
    }

    /// Whether the connection's frames are encrypted with TLS. Only a connection for file data may
    /// drop TLS after the handshake: on loopback, or if encryption is turned off (R112).
    pub fn is_encrypted(&self) -> bool {
        self.inner.is_encrypted
    }

    /// Whether the connection broke or was closed.
    pub fn is_closed(&self) -> bool {
        self.inner.is_closed.load(Ordering::Acquire)
    }

    /// A reference that does not keep the connection open.
    pub(crate) fn downgrade(&self) -> WeakConnection {
        WeakConnection(Arc::downgrade(&self.inner))
    }

    /// Whether there are calls in flight. An idle client's watch call doesn't count, because no
    /// program waits for it (R173).
    pub fn has_calls_in_flight(&self) -> bool {
        self.inner.pending_calls().len() as u64
            > self.inner.idle_watch_count.load(Ordering::Relaxed)
    }

    /// Number of bytes received from the peer so far.
    pub(crate) fn received_bytes(&self) -> u64 {
        self.inner.received_bytes.load(Ordering::Relaxed)
    }

    /// Closes the connection. Calls in flight fail with `Closed`.
    pub fn close(&self) {
        self.inner.close();
        self.inner.stop.cancel();
    }

    /// Makes one call. Fills in the header's version, request id, lengths and checksum. The reply
    /// is returned with any status; only failures of the transport are errors.
    pub async fn call(
        &self,
        header: Header,
        body: Bytes,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Frame, RpcError> {
        let call = self.call_pipelined([Frame::new(header, body, payload)]);
        let replies = crate::awake::timeout_excluding_stalls(timeout, call).await;
        replies.map_err(|_| self.timeout_error(timeout))?.map(|[reply]| reply)
    }

    /// The error of a call that had no reply within `timeout`.
    pub fn timeout_error(&self, timeout: Duration) -> RpcError {
        RpcError::Timeout { address: self.inner.address.clone(), ms: timeout.as_millis() as u64 }
    }

    /// Makes a few calls whose requests go out in one system call, in order. So the peer wakes up
    /// once for all of them. There is no timeout: the caller drops the future to stop waiting.
    pub async fn call_pipelined<const N: usize>(
        &self,
        mut frames: [Frame; N],
    ) -> Result<[Frame; N], RpcError> {
        let inner = &*self.inner;
        let permits = inner.call_permits.acquire_many(N as u32).await;
        let _permits = permits.map_err(|_| inner.closed_error())?;
        let (calls, should_batch) = {
            let mut pending_calls = inner.pending_calls();
            let should_batch = pending_calls.len() >= WRITE_BATCHING_QUEUE_DEPTH_MIN;
            let calls = frames.each_mut().map(|frame| {
                let id = inner.next_request_id.fetch_add(1, Ordering::Relaxed);
                let (tx, rx) = oneshot::channel();
                (frame.header.request_id, frame.header.version) = (id, inner.version);
                pending_calls.insert(id, tx);
                (rx, PendingCallGuard(inner, id))
            });
            (calls, should_batch)
        };
        // This check must follow the insert into `pending_calls`. Otherwise a close between the two
        // steps would leave a call that waits for ever.
        if self.is_closed() {
            return Err(inner.closed_error());
        }
        if inner.writer.send(frames, should_batch).await.is_err() {
            self.close();
            return Err(inner.closed_error());
        }
        let mut replies = [const { None }; N];
        for (reply, (rx, _forget)) in replies.iter_mut().zip(calls) {
            *reply = Some(rx.await.map_err(|_| inner.closed_error())?);
        }
        Ok(replies.map(|reply| reply.expect("each call has its reply")))
    }

    /// Makes a call whose reply must be `Ok`. Any other status is an [`RpcError::Status`].
    pub async fn call_expecting_ok(
        &self,
        header: Header,
        body: Bytes,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Frame, RpcError> {
        require_ok(self.call(header, body, payload, timeout).await?)
    }

    /// Checks that the peer is alive, and returns the peer's reply. A metadata server replies with
    /// the addresses of all voters, separated by commas.
    ///
    /// Returns `None` without sending if the limit of calls in flight is reached, because the peer
    /// might then not read the ping.
    ///
    /// `timeout` counts only time in which no byte arrives from the peer (R144). The reason: on a
    /// slow link, the ping and its reply wait behind large frames. A server that is still receiving
    /// a large request sends keepalives meanwhile.
    pub async fn ping(&self, timeout: Duration) -> Result<Option<Frame>, RpcError> {
        let ConnectionState { call_permits, normal_priority_call_permits, .. } = &*self.inner;
        if call_permits.available_permits().min(normal_priority_call_permits.available_permits())
            == 0
        {
            return Ok(None);
        }
        let header = Header::request(Opcode::Ping, 0);
        let mut call = pin!(self.call_pipelined([Frame::new(header, Bytes::new(), Bytes::new())]));
        let mut silent_checks = 0;
        while silent_checks < IDLE_CHECKS_PER_PING_TIMEOUT {
            let before = self.inner.received_bytes.load(Ordering::Relaxed);
            if let Ok(replies) = crate::awake::timeout_excluding_stalls(
                timeout / IDLE_CHECKS_PER_PING_TIMEOUT,
                &mut call,
            )
            .await
            {
                let [reply] = replies?;
                return require_ok(reply).map(Some);
            }
            let is_silent = self.inner.received_bytes.load(Ordering::Relaxed) == before;
            silent_checks = if is_silent { silent_checks + 1 } else { 0 };
        }
        Err(self.timeout_error(timeout))
    }

    /// Sends a control request to a data node core. The core accepts the request only if this
    /// connection has authenticated as a metadata server (role `Meta`).
    pub async fn send_control_request(
        &self,
        control: &ControlRequest,
        timeout: Duration,
    ) -> Result<ControlReply, RpcError> {
        let header = Header::request(Opcode::Control, 0);
        let body = self.encode_body(control)?;
        let reply = self.call_expecting_ok(header, body, Bytes::new(), timeout).await?;
        Ok(codec::decode(&reply.body)?)
    }

    /// Sends a metadata request to this server.
    pub async fn call_metadata_server(
        &self,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, RpcError> {
        let called = self.call_and_get_reply_header(request, ProtocolVersion::default());
        let called = crate::awake::timeout_excluding_stalls(timeout, called).await;
        called.map_err(|_| self.timeout_error(timeout))?.map(|(response, _)| response)
    }

    /// Sends a metadata request like [`Self::call_metadata_server`], but without a timeout. Tells
    /// the server the `cluster_version` that the caller knows. Also returns the reply's header,
    /// which has the server's cluster version and its last membership change.
    pub(crate) async fn call_and_get_reply_header(
        &self,
        request: &Request,
        cluster_version: ProtocolVersion,
    ) -> Result<(Response, Header), RpcError> {
        let mut _permit = None;
        if !is_lease_renewal(request) {
            _permit = self.inner.normal_priority_call_permits.acquire().await.ok();
        }
        let _idle =
            matches!(request, Request::Session(SessionCall::Watch(_, watch)) if watch.is_idle)
                .then(|| IdleWatchGuard::new(&self.inner.idle_watch_count));
        let header = Header { cluster_version, ..Header::request(Opcode::Meta, 0) };
        let body = self.encode_body(request)?;
        let [reply] = self.call_pipelined([Frame::new(header, body, Bytes::new())]).await?;
        let reply = require_ok(reply)?;
        Ok((codec::decode(&reply.body)?, reply.header))
    }
}

fn require_ok(reply: Frame) -> Result<Frame, RpcError> {
    match reply.header.status {
        ReplyStatus::Ok => Ok(reply),
        status => Err(RpcError::Status {
            status,
            retry_after_ms: reply.header.retry_after_ms,
            message: String::from_utf8_lossy(&reply.body).into_owned(),
        }),
    }
}

/// Returns whether a request is a periodic call that must not wait behind other requests. These
/// are:
///
/// - a client's session renewal;
/// - a data node's heartbeat or registration;
/// - a metadata shard's poll for the cluster map and other cluster-wide state.
fn is_lease_renewal(request: &Request) -> bool {
    matches!(
        request,
        Request::Session(SessionCall::Watch(..))
            | Request::Node(_)
            | Request::Shard(ShardCall::Follow(..))
    )
}

async fn read_replies(
    inner: std::sync::Weak<ConnectionState>,
    stop: CancellationToken,
    mut read: ReadHalf,
) {
    loop {
        let frame = tokio::select! {
            biased;
            () = stop.cancelled() => break,
            // A read is cancelled only together with the connection, so a half-read frame doesn't
            // matter.
            frame = Frame::read(&mut read, METADATA_SERVER_BODY_BYTES_MAX) => frame,
        };
        let Some(inner) = inner.upgrade() else { break };
        let is_large = matches!(&frame, Ok(Some(f)) if f.payload.len() > CLIENT_READ_BUFFER_BYTES);
        match frame {
            Ok(Some(frame)) if frame.header.is_reply() => {
                let waiting = inner.pending_calls().remove(&frame.header.request_id);
                if let Some(tx) = waiting {
                    let _ = tx.send(frame);
                }
            }
            Ok(_) => break,
            Err(e) => {
                tracing::debug!(address = inner.address, error = %e, "a connection broke");
                break;
            }
        }
        drop(inner);
        if is_large {
            // The caller gets to use and free this payload before the next one is read. Otherwise
            // the replies to hundreds of reads could be in memory at once (R265).
            tokio::task::yield_now().await;
        }
    }
    if let Some(inner) = inner.upgrade() {
        inner.close();
    }
}
