//! An HTTP listener that limits its number of connections.
//!
//! At the limit, the listener closes another connection to admit a new one (R83). A connection is
//! *unauthenticated* until it has sent a correctly signed request.
//!
//! 1. If unauthenticated connections take at least a quarter of the limit, the listener closes the
//!    oldest of them.
//! 2. Otherwise it prefers to close the longest idle connection. That gives new connections time
//!    for their first request.
//! 3. If all connections are authenticated and busy, the new connection waits.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use ebb_rpc::host::{Listener, Stream};
use futures::future::BoxFuture;
use hyper::{
    body::{Frame, Incoming, SizeHint},
    header::{DATE, HeaderValue},
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use nix::sys::socket::{setsockopt, sockopt::TcpUserTimeout};
use s3s::{
    Body, HttpError, HttpResponse,
    dto::{Timestamp, TimestampFormat},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpSocket,
    sync::{Notify, Semaphore, watch},
    task::JoinSet,
};

use crate::access::OnAuthenticated;

/// Maximum number of connections that wait to be accepted (the backlog of `listen`).
const LISTEN_BACKLOG: u32 = 4_096;
/// Maximum number of bytes in one read from a connection, and so in one piece of a received body.
const READ_BYTES_MAX: usize = 128 * 1024;
/// Maximum size in bytes of a request's line and headers, which are read before the client is
/// authenticated. S3 allows 8 KiB of headers.
const REQUEST_HEADERS_BYTES_MAX: usize = 16 * 1024;
/// An idle connection is closed after this time. Clients close theirs earlier (the AWS SDK after 90
/// s), so a request seldom meets a connection that is being closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// A connection is closed if its client reads no byte of a reply for this time.
const STALLED_REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that an authenticated connection gets to finish its last reply, when it is closed to admit
/// a new connection. An unauthenticated connection is closed at once.
const CONNECTION_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of evicted connections that may finish their last reply at the same time. Further
/// evicted connections are closed at once.
///
/// A connection is evicted to admit a new client at the connection limit. The new client must wait
/// until the evicted connection has ended.
const DRAINING_CONNECTIONS_MAX: usize = 4;
/// How long a shutdown waits for requests in progress.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);
/// The pause after a failed accept, for example for lack of file descriptors. Also the pause
/// between two checks for a free connection slot.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The function with which a server answers each HTTP request.
pub type RequestHandler = Box<
    dyn Fn(hyper::Request<Incoming>) -> BoxFuture<'static, Result<HttpResponse, HttpError>>
        + Send
        + Sync,
>;

/// The settings of an HTTP port: request handler, connection limit and TLS.
pub struct HttpListenerConfig {
    /// The request handler. Each request has two extensions: [`OnAuthenticated`], and the client's
    /// `SocketAddr`.
    pub request_handler: RequestHandler,
    pub connections_max: usize,
    /// Returns the TLS configuration for a new connection. `None`: the port serves plain HTTP.
    pub tls: Option<Box<dyn Fn() -> Arc<rustls::ServerConfig> + Send + Sync>>,
}

/// The connections that the HTTP listener may close to admit a new connection.
#[derive(Default)]
struct ConnectionEvictionQueues {
    last_queue_key: u64,
    /// Two queues, oldest first: unauthenticated connections, and authenticated connections that
    /// are idle. Notifying an entry closes its connection.
    unauthenticated_and_idle_queues: [BTreeMap<u64, Arc<Notify>>; 2],
    /// Counts the connections that were told to close, but are still finishing a reply. Each of
    /// them holds a clone of this `Arc`, so its strong count gives their number.
    draining_connection_refcount: Arc<()>,
}

impl ConnectionEvictionQueues {
    /// Picks the connection to close when the listener has reached `connections_max`, and removes
    /// it from its queue. Picks the oldest unauthenticated connection if those take a quarter of
    /// the limit, or if no other connection is idle. Otherwise picks the longest idle one.
    fn pop_eviction_candidate(&mut self, connections_max: usize) -> Option<Arc<Notify>> {
        let [unauthenticated, idle] = &mut self.unauthenticated_and_idle_queues;
        let queue = if unauthenticated.len() * 4 >= connections_max || idle.is_empty() {
            unauthenticated
        } else {
            idle
        };
        queue.pop_first().map(|(_, evict)| evict)
    }
}

/// One connection's handle on [`ConnectionEvictionQueues`], the queues from which the HTTP listener
/// picks a connection to close when it is at its limit.
struct EvictableConnection {
    eviction_queues: Arc<Mutex<ConnectionEvictionQueues>>,
    eviction_signal: Arc<Notify>,
    /// The connection's state, as a pair:
    ///
    /// - whether the connection has sent a correctly signed request;
    /// - its position in one of the [`ConnectionEvictionQueues`] queues, or `None` while it is busy
    ///   with an authenticated request.
    is_authenticated_and_queue_key: Mutex<(bool, Option<u64>)>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl EvictableConnection {
    /// Marks the connection as authenticated and busy. Until [`Self::enqueue_as_idle`] is called,
    /// the HTTP listener won't close the connection to make room for another.
    fn mark_authenticated_and_busy(&self) {
        let mut state = lock(&self.is_authenticated_and_queue_key);
        if let (was_authenticated, Some(number)) = std::mem::replace(&mut *state, (true, None)) {
            lock(&self.eviction_queues).unauthenticated_and_idle_queues
                [usize::from(was_authenticated)]
            .remove(&number);
        }
    }

    fn enqueue_as_idle(&self) {
        let mut state = lock(&self.is_authenticated_and_queue_key);
        if state.1.is_none() {
            let mut evictable = lock(&self.eviction_queues);
            evictable.last_queue_key += 1;
            let number = evictable.last_queue_key;
            evictable.unauthenticated_and_idle_queues[usize::from(state.0)]
                .insert(number, Arc::clone(&self.eviction_signal));
            state.1 = Some(number);
        }
    }
}

impl Drop for EvictableConnection {
    fn drop(&mut self) {
        self.mark_authenticated_and_busy();
    }
}

/// The body of a reply. Dropping the body marks its connection as idle.
struct ReplyBody(Body, Arc<EvictableConnection>);

impl Drop for ReplyBody {
    fn drop(&mut self) {
        self.1.enqueue_as_idle();
    }
}

impl hyper::body::Body for ReplyBody {
    type Data = Bytes;
    type Error = s3s::StdError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        Pin::new(&mut self.0).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

/// Opens a port of this machine for [`serve`]. Also returns the address that was bound.
pub fn listen(address: SocketAddr) -> io::Result<(Box<dyn Listener>, SocketAddr)> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    // Each connection inherits TCP_USER_TIMEOUT. It also closes the connection of a client that
    // stops reading, and so keeps its receive window closed.
    setsockopt(&socket, TcpUserTimeout, &(STALLED_REPLY_TIMEOUT.as_millis() as u32))?;
    socket.bind(address)?;
    let address = socket.local_addr()?;
    Ok((Box::new(socket.listen(LISTEN_BACKLOG)?), address))
}

/// Serves until `stop` is true. Then gives the requests in progress on authenticated connections up
/// to [`SHUTDOWN_TIMEOUT`] to finish.
pub async fn serve(
    listener: Box<dyn Listener>,
    port: HttpListenerConfig,
    mut stop: watch::Receiver<bool>,
) {
    let permits = Arc::new(Semaphore::new(port.connections_max));
    let (port, evictable) = (Arc::new(port), Arc::<Mutex<ConnectionEvictionQueues>>::default());
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let next = async {
            let stream = listener.accept().await?;
            while permits.available_permits() == 0 {
                if let Some(evict) = lock(&evictable).pop_eviction_candidate(port.connections_max) {
                    evict.notify_one();
                }
                let _ = tokio::time::timeout(ACCEPT_RETRY_DELAY, permits.acquire()).await;
            }
            let permit = Arc::clone(&permits).acquire_owned().await.map_err(io::Error::other)?;
            Ok::<_, io::Error>((stream, permit))
        };
        tokio::select! {
            () = wait_for_stop(&mut stop) => break,
            accepted = next => match accepted {
                Ok((stream, permit)) => {
                    let (eviction_signal, is_authenticated_and_queue_key) = Default::default();
                    let slot = EvictableConnection { eviction_queues: Arc::clone(&evictable), eviction_signal, is_authenticated_and_queue_key };
                    let slot = Arc::new(slot);
                    slot.enqueue_as_idle();
                    let serving = serve_connection(stream, slot, Arc::clone(&port), stop.clone());
                    connections.spawn(async move {
                        if let Err(error) = serving.await {
                            tracing::debug!(%error, "connection ended");
                        }
                        drop(permit);
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
        }
    }
    drop(listener);
    let ended = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, ended).await.is_err() {
        tracing::warn!("connections that are busy at the shutdown are closed");
    }
    connections.shutdown().await;
}

/// Returns when the server must stop, or when the sender of `stop` was dropped.
async fn wait_for_stop(stop: &mut watch::Receiver<bool>) {
    // Drops the watch channel's read guard at once, because the guard can't be held across an
    // await.
    drop(stop.wait_for(|stop| *stop).await);
}

async fn serve_connection(
    stream: Stream,
    slot: Arc<EvictableConnection>,
    port: Arc<HttpListenerConfig>,
    mut stop: watch::Receiver<bool>,
) -> io::Result<()> {
    let from = stream.peer_address;
    let Some(tls) = &port.tls else {
        return serve_http_requests(stream, from, slot, &port, stop).await;
    };
    let handshake =
        tokio::time::timeout(IDLE_TIMEOUT, tokio_rustls::TlsAcceptor::from(tls()).accept(stream));
    let stream = tokio::select! {
        stream = Box::pin(handshake) => stream??,
        () = slot.eviction_signal.notified() => return Ok(()),
        () = wait_for_stop(&mut stop) => return Ok(()),
    };
    Box::pin(serve_http_requests(stream, from, slot, &port, stop)).await
}

async fn serve_http_requests(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    from: SocketAddr,
    slot: Arc<EvictableConnection>,
    port: &HttpListenerConfig,
    mut stop: watch::Receiver<bool>,
) -> io::Result<()> {
    let of_proof = Arc::clone(&slot);
    let proved = OnAuthenticated(Arc::new(move || of_proof.mark_authenticated_and_busy()));
    let handler = service_fn(|mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(proved.clone());
        request.extensions_mut().insert(from);
        let (answered, slot) = ((port.request_handler)(request), Arc::clone(&slot));
        async move {
            answered.await.map(|reply| with_date_header(reply).map(|body| ReplyBody(body, slot)))
        }
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_header_size(REQUEST_HEADERS_BYTES_MAX)
        .max_buf_size(READ_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), handler);
    tokio::pin!(connection);
    let (timeout, graceful_evictions) = tokio::select! {
        ended = connection.as_mut() => return ended.map_err(io::Error::other),
        () = slot.eviction_signal.notified() => {
            (CONNECTION_DRAIN_TIMEOUT, Arc::clone(&lock(&slot.eviction_queues).draining_connection_refcount))
        }
        () = wait_for_stop(&mut stop) => (SHUTDOWN_TIMEOUT, Arc::default()),
    };
    if !lock(&slot.is_authenticated_and_queue_key).0
        || Arc::strong_count(&graceful_evictions) > 1 + DRAINING_CONNECTIONS_MAX
    {
        return Ok(());
    }
    connection.as_mut().graceful_shutdown();
    tokio::time::timeout(timeout, connection).await?.map_err(io::Error::other)
}

/// Sets a reply's `Date` header from the system clock. hyper's own `Date` stands still when the
/// clock goes back. Clients would sign their requests with that wrong time, and be refused.
fn with_date_header(mut reply: HttpResponse) -> HttpResponse {
    let mut text = Vec::new();
    let now = Timestamp::from(std::time::SystemTime::now());
    if now.format(TimestampFormat::HttpDate, &mut text).is_ok()
        && let Ok(now) = HeaderValue::from_bytes(&text)
    {
        reply.headers_mut().insert(DATE, now);
    }
    reply
}

/// Counts the replies of a port, for its metrics.
#[derive(Debug, Default)]
pub struct ReplyCounters {
    /// Number of replies in each status class, from 2xx to 5xx.
    replies_by_status_class: [AtomicU64; 4],
    total_latency_us: AtomicU64,
}

impl ReplyCounters {
    /// Wraps a request handler so that its replies are counted. An error from the handler, which
    /// closes the connection without a reply, counts as 5xx.
    pub fn instrument_handler(self: &Arc<Self>, answer: RequestHandler) -> RequestHandler {
        let replies = Arc::clone(self);
        Box::new(move |request| {
            let (begun, answered, replies) =
                (Instant::now(), answer(request), Arc::clone(&replies));
            Box::pin(async move {
                let reply = answered.await;
                let class = reply.as_ref().map_or(5, |reply| reply.status().as_u16() / 100);
                replies.replies_by_status_class[usize::from(class.clamp(2, 5) - 2)]
                    .fetch_add(1, Relaxed);
                replies.total_latency_us.fetch_add(begun.elapsed().as_micros() as u64, Relaxed);
                reply
            })
        })
    }

    /// Returns each status class ("2xx" to "5xx") with its number of replies.
    pub fn counts_by_status_class(&self) -> impl Iterator<Item = (&'static str, u64)> {
        ["2xx", "3xx", "4xx", "5xx"]
            .into_iter()
            .zip(self.replies_by_status_class.iter().map(|n| n.load(Relaxed)))
    }

    /// Returns the total time from the arrival of a request's headers until the reply's headers
    /// were ready, over all requests.
    pub fn total_latency(&self) -> Duration {
        Duration::from_micros(self.total_latency_us.load(Relaxed))
    }
}
