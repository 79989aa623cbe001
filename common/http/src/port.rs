//! The connections of an HTTP port, for the embedded server and for the gateway.
//!
//! A port has a limit of connections. For a further one, the oldest connection without a correctly
//! signed request is closed (R83). If these have less than a quarter of the port, it is the one
//! that has had no request for longest: a new connection needs time for its first request. If all
//! are busy, the further one waits.

use std::{
    collections::BTreeMap,
    io,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::{
    body::{Frame, Incoming, SizeHint},
    header::{DATE, HeaderValue},
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use s3s::{
    Body, HttpError, HttpResponse,
    dto::{Timestamp, TimestampFormat},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    sync::{Notify, Semaphore, watch},
    task::JoinSet,
};

use crate::access::OnProof;

/// Size of one read from a connection, and so of the largest piece of a received body.
const READ_BYTES_MAX: usize = 128 * 1024;
/// Limit of a request's line and headers, which are read before any proof. S3 allows 8 KiB of
/// headers.
const HEAD_BYTES_MAX: usize = 16 * 1024;
/// An idle connection is closed after this time. Clients close theirs earlier (the AWS SDK after 90
/// s), so a request seldom meets a connection that is being closed.
const IDLE: Duration = Duration::from_secs(300);
/// A connection is closed if its client takes nothing of a reply for this time.
const STALL: Duration = Duration::from_secs(60);
/// Time for the rest of its last reply, for a connection that must make room.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);
/// Connections that get this time at once. Each delays the next accept.
const LEAVING_MAX: usize = 4;
/// How long a shutdown waits for requests in progress.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);
/// The pause after a failed accept, for example without file descriptors, and between two checks
/// for a free connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Answers a request.
pub type Answer = Box<
    dyn Fn(hyper::Request<Incoming>) -> BoxFuture<'static, Result<HttpResponse, HttpError>>
        + Send
        + Sync,
>;

/// What a port does.
pub struct Port {
    /// Each request has the extensions [`OnProof`] and `SocketAddr`, its client's.
    pub answer: Answer,
    pub connections_max: usize,
    /// Gives the configuration for a new connection. `None`: plain HTTP.
    pub tls: Option<Box<dyn Fn() -> Arc<rustls::ServerConfig> + Send + Sync>>,
}

/// The connections that may have to make room.
#[derive(Default)]
struct Spare {
    last: u64,
    /// The unauthenticated connections, and the idle ones that had a signed request. Each by age.
    seats: [BTreeMap<u64, Arc<Notify>>; 2],
    /// Each connection that finishes a reply before it makes room has a clone.
    leaving: Arc<()>,
}

impl Spare {
    /// Takes the connection that makes room in a port of this size.
    fn take(&mut self, size: usize) -> Option<Arc<Notify>> {
        let [unauthenticated, idle] = &mut self.seats;
        let seats = if unauthenticated.len() * 4 >= size || idle.is_empty() {
            unauthenticated
        } else {
            idle
        };
        seats.pop_first().map(|(_, leave)| leave)
    }
}

/// One connection's place among the others.
struct Seat {
    spare: Arc<Mutex<Spare>>,
    leave: Arc<Notify>,
    /// Whether it had a signed request, and its number in [`Spare`] if it is there.
    state: Mutex<(bool, Option<u64>)>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Seat {
    /// Takes the connection out of the spare ones, until [`Self::idles`].
    fn proves(&self) {
        let mut state = lock(&self.state);
        if let (was_proved, Some(number)) = std::mem::replace(&mut *state, (true, None)) {
            lock(&self.spare).seats[usize::from(was_proved)].remove(&number);
        }
    }

    fn idles(&self) {
        let mut state = lock(&self.state);
        if state.1.is_none() {
            let mut spare = lock(&self.spare);
            spare.last += 1;
            let number = spare.last;
            spare.seats[usize::from(state.0)].insert(number, Arc::clone(&self.leave));
            state.1 = Some(number);
        }
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.proves();
    }
}

/// The body of a reply. Its connection is idle when it is dropped.
struct Reply(Body, Arc<Seat>);

impl Drop for Reply {
    fn drop(&mut self) {
        self.1.idles();
    }
}

impl hyper::body::Body for Reply {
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

/// Serves until `stop` is true, and then finishes the requests in progress.
pub async fn serve(listener: TcpListener, port: Port, mut stop: watch::Receiver<bool>) {
    let permits = Arc::new(Semaphore::new(port.connections_max));
    let (port, spare) = (Arc::new(port), Arc::<Mutex<Spare>>::default());
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let next = async {
            let stream = listener.accept().await?.0;
            while permits.available_permits() == 0 {
                if let Some(leave) = lock(&spare).take(port.connections_max) {
                    leave.notify_one();
                }
                let _ = tokio::time::timeout(ACCEPT_PAUSE, permits.acquire()).await;
            }
            let permit = Arc::clone(&permits).acquire_owned().await.map_err(io::Error::other)?;
            Ok::<_, io::Error>((stream, permit))
        };
        tokio::select! {
            () = stopped(&mut stop) => break,
            accepted = next => match accepted {
                Ok((stream, permit)) => {
                    let (leave, state) = Default::default();
                    let seat = Arc::new(Seat { spare: Arc::clone(&spare), leave, state });
                    seat.idles();
                    let serving = connection(stream, seat, Arc::clone(&port), stop.clone());
                    connections.spawn(async move {
                        if let Err(error) = serving.await {
                            tracing::debug!(%error, "connection ended");
                        }
                        drop(permit);
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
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

/// Returns when the server must stop, or its handle was dropped.
async fn stopped(stop: &mut watch::Receiver<bool>) {
    // Drops the guard of the value, which cannot be held across an await.
    drop(stop.wait_for(|stop| *stop).await);
}

async fn connection(
    stream: TcpStream,
    seat: Arc<Seat>,
    port: Arc<Port>,
    mut stop: watch::Receiver<bool>,
) -> io::Result<()> {
    use nix::sys::socket::{setsockopt, sockopt::TcpUserTimeout};
    stream.set_nodelay(true)?;
    // Linux also applies this to a peer that keeps its window closed.
    setsockopt(&stream, TcpUserTimeout, &(STALL.as_millis() as u32))?;
    let from = stream.peer_addr()?;
    let Some(tls) = &port.tls else { return requests(stream, from, seat, &port, stop).await };
    let handshake =
        tokio::time::timeout(IDLE, tokio_rustls::TlsAcceptor::from(tls()).accept(stream));
    let stream = tokio::select! {
        stream = Box::pin(handshake) => stream??,
        () = seat.leave.notified() => return Ok(()),
        () = stopped(&mut stop) => return Ok(()),
    };
    Box::pin(requests(stream, from, seat, &port, stop)).await
}

async fn requests(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    from: std::net::SocketAddr,
    seat: Arc<Seat>,
    port: &Port,
    mut stop: watch::Receiver<bool>,
) -> io::Result<()> {
    let of_proof = Arc::clone(&seat);
    let proved = OnProof(Arc::new(move || of_proof.proves()));
    let handler = service_fn(|mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(proved.clone());
        request.extensions_mut().insert(from);
        let (answered, seat) = ((port.answer)(request), Arc::clone(&seat));
        async move { answered.await.map(|reply| dated(reply).map(|body| Reply(body, seat))) }
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE)
        .max_header_size(HEAD_BYTES_MAX)
        .max_buf_size(READ_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), handler);
    tokio::pin!(connection);
    let (timeout, leaving) = tokio::select! {
        ended = connection.as_mut() => return ended.map_err(io::Error::other),
        () = seat.leave.notified() => (LEAVE_TIMEOUT, Arc::clone(&lock(&seat.spare).leaving)),
        () = stopped(&mut stop) => (SHUTDOWN_TIMEOUT, Arc::default()),
    };
    if !lock(&seat.state).0 || Arc::strong_count(&leaving) > 1 + LEAVING_MAX {
        return Ok(());
    }
    connection.as_mut().graceful_shutdown();
    tokio::time::timeout(timeout, connection).await?.map_err(io::Error::other)
}

/// Sets the date of a reply. hyper's own date header stops when the clock goes back. Clients would
/// use that time in their signatures, and be refused.
fn dated(mut reply: HttpResponse) -> HttpResponse {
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
pub struct Replies {
    /// By the first digit of the status, from 2 to 5.
    classes: [AtomicU64; 4],
    waited_us: AtomicU64,
}

impl Replies {
    /// Answers like `answer`, and counts. A connection that is closed instead counts as 5xx.
    pub fn count(self: &Arc<Self>, answer: Answer) -> Answer {
        let replies = Arc::clone(self);
        Box::new(move |request| {
            let (begun, answered, replies) =
                (Instant::now(), answer(request), Arc::clone(&replies));
            Box::pin(async move {
                let reply = answered.await;
                let class = reply.as_ref().map_or(5, |reply| reply.status().as_u16() / 100);
                replies.classes[usize::from(class.clamp(2, 5) - 2)].fetch_add(1, Relaxed);
                replies.waited_us.fetch_add(begun.elapsed().as_micros() as u64, Relaxed);
                reply
            })
        })
    }

    /// The name of each class of statuses, with its replies.
    pub fn by_class(&self) -> impl Iterator<Item = (&'static str, u64)> {
        ["2xx", "3xx", "4xx", "5xx"].into_iter().zip(self.classes.iter().map(|n| n.load(Relaxed)))
    }

    /// The time from a request's head to that of its reply, summed.
    pub fn waited(&self) -> Duration {
        Duration::from_micros(self.waited_us.load(Relaxed))
    }
}
