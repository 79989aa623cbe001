//! What a process takes from the operating system: TCP, token files, threads that may block, and
//! variables that exist once in each process.
//!
//! Clients and servers reach these only through [`current`]. That is the [`OperatingSystem`],
//! unless the thread has entered another [`Host`]. The simulator (`tests/sim`) enters one for each
//! of the processes that it runs in its one thread.

use crate::tcp_counters::TcpCounters;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::any::Any;
use std::cell::Cell;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::pin::Pin;
use std::sync::OnceLock;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;

/// The machine and the process in which the calling code runs.
pub trait Host: Sync {
    /// Returns the machine's name, or an empty text if it has none.
    fn name(&self) -> String;
    /// Identifies the kernel's boot and the calling thread's network namespace, if they are known.
    fn network_namespace(&self) -> Option<String>;
    /// Opens a TCP connection to `address` (host:port).
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>>;
    /// Listens on `address` (host:port). Port 0 takes a free port.
    fn bind<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>>;
    /// Returns the IP addresses of a host name. There are none if the lookup fails.
    fn look_up<'a>(&'a self, host: &'a str) -> BoxFuture<'a, Vec<IpAddr>>;
    /// Returns the counters of all established TCP connections of the network namespace.
    fn tcp_counters(&self) -> BoxFuture<'_, io::Result<Vec<TcpCounters>>>;
    /// Reads a small text file, such as a token file. Fails above 1 MiB.
    fn read_text_file(&self, path: &Path) -> io::Result<String>;
    /// Starts work that may block its thread.
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>);
    /// Returns the variables of this process.
    fn process_locals(&self) -> &ProcessLocals;
}

thread_local! {
    static CURRENT_HOST: Cell<&'static dyn Host> = const { Cell::new(&OperatingSystem) };
}

/// Returns the host of the calling thread.
pub fn current() -> &'static dyn Host {
    CURRENT_HOST.get()
}

/// Makes `host` the host of the calling thread.
pub fn enter(host: &'static dyn Host) {
    CURRENT_HOST.set(host);
}

/// Starts work that may block its thread, and returns a future of its result. The work goes on if
/// the future is dropped. The future fails if the work panics, or if the runtime ends first.
pub fn run_blocking<T, F>(work: F) -> impl Future<Output = io::Result<T>> + Send + use<T, F>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let (sender, result) = oneshot::channel();
    current().spawn_blocking(Box::new(move || drop(sender.send(work()))));
    result.map(|result| result.map_err(|_| io::Error::other("a thread ended without a result")))
}

/// Returns this process's only value of the type `T`. The first call makes the value.
pub fn process_local<T: Any + Default + Send + Sync>() -> &'static T {
    let mut list = current().process_locals();
    loop {
        let (value, rest) =
            &**list.0.get_or_init(|| Box::new((Box::new(T::default()), ProcessLocals::new())));
        match value.downcast_ref() {
            Some(value) => return value,
            None => list = rest,
        }
    }
}

/// The variables of one process: a list with one value of each type. Reading it takes no lock, so
/// it also works after a fork.
#[derive(Default)]
pub struct ProcessLocals(OnceLock<Box<(Box<dyn Any + Send + Sync>, ProcessLocals)>>);

impl ProcessLocals {
    /// Returns an empty list.
    pub const fn new() -> Self {
        Self(OnceLock::new())
    }
}

/// A TCP port that accepts connections until it is dropped.
pub trait Listener: Send + Sync {
    /// Takes the next connection.
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<Stream>>;
    /// Returns the address to which the port is bound.
    fn local_address(&self) -> io::Result<SocketAddr>;
}

impl dyn Listener {
    /// Waits for the next connection.
    pub async fn accept(&self) -> io::Result<Stream> {
        std::future::poll_fn(|cx| self.poll_accept(cx)).await
    }
}

/// The receiving direction of a TCP connection.
pub trait StreamReader: AsyncRead + Send + Sync + Unpin {
    /// Whether the peer is known to have closed its sending direction. Unread bytes may remain.
    fn has_peer_closed(&self) -> bool;
}

/// The sending direction of a TCP connection. Dropping it closes that direction.
pub trait StreamWriter: Send + Sync {
    /// Is ready when the connection may accept more bytes. Only one task may wait at a time.
    fn poll_writable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;
    /// Writes what the connection accepts now, and returns the number of bytes. Fails with
    /// [`ErrorKind::WouldBlock`] if it accepts none.
    fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize>;
}

/// A TCP connection.
pub struct Stream {
    pub reader: Box<dyn StreamReader>,
    pub writer: Box<dyn StreamWriter>,
    pub local_address: SocketAddr,
    pub peer_address: SocketAddr,
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.reader).poll_read(cx, into)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.writer.poll_writable(cx))?;
            match self.writer.try_write(slices) {
                Err(e) if e.kind() == ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Does nothing: the sending direction closes when the stream is dropped.
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// The real machine and process, through tokio.
pub struct OperatingSystem;

impl Host for OperatingSystem {
    fn name(&self) -> String {
        std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
    }

    fn network_namespace(&self) -> Option<String> {
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let namespace = std::fs::read_link("/proc/thread-self/ns/net").ok()?;
        Some(format!("{boot}{}", namespace.display()))
    }

    /// Tries the addresses of a host name in random order, so that a retry can reach another server
    /// if the first server accepts but can't serve.
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let (mut all, hasher) =
                (Vec::from_iter(tokio::net::lookup_host(address).await?), RandomState::new());
            all.sort_by_key(|one| hasher.hash_one(one));
            let stream = TcpStream::connect(&all[..]).await?;
            let peer_address = stream.peer_addr()?;
            from_tokio(stream, peer_address)
        })
    }

    fn bind<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let listener = TcpListener::bind(address).await?;
            crate::limits::maximize_backlog(&listener);
            Ok(Box::new(listener) as Box<dyn Listener>)
        })
    }

    fn look_up<'a>(&'a self, host: &'a str) -> BoxFuture<'a, Vec<IpAddr>> {
        Box::pin(async move {
            let found = tokio::net::lookup_host((host.trim_matches(['[', ']']), 0)).await;
            found.into_iter().flatten().map(|address| address.ip()).collect()
        })
    }

    fn tcp_counters(&self) -> BoxFuture<'_, io::Result<Vec<TcpCounters>>> {
        Box::pin(async { run_blocking(crate::tcp_counters::read_from_kernel).await? })
    }

    fn read_text_file(&self, path: &Path) -> io::Result<String> {
        ebb_values::read_small_file(path)
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }

    fn process_locals(&self) -> &ProcessLocals {
        static LOCALS: ProcessLocals = ProcessLocals::new();
        &LOCALS
    }
}

fn from_tokio(stream: TcpStream, peer_address: SocketAddr) -> io::Result<Stream> {
    // Disables Nagle's algorithm: messages are written whole, so waiting for more bytes would only
    // add 40 ms.
    let _ = stream.set_nodelay(true);
    let local_address = stream.local_addr()?;
    let (reader, writer) = stream.into_split();
    Ok(Stream { reader: Box::new(reader), writer: Box::new(writer), local_address, peer_address })
}

impl Listener for TcpListener {
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<Stream>> {
        let (stream, peer_address) = ready!(TcpListener::poll_accept(self, cx))?;
        Poll::Ready(from_tokio(stream, peer_address))
    }

    fn local_address(&self) -> io::Result<SocketAddr> {
        self.local_addr()
    }
}

impl StreamReader for OwnedReadHalf {
    fn has_peer_closed(&self) -> bool {
        let readiness = self.ready(Interest::READABLE).now_or_never();
        matches!(readiness, Some(Ok(ready)) if ready.is_read_closed())
    }
}

impl StreamWriter for OwnedWriteHalf {
    fn poll_writable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.as_ref().poll_write_ready(cx)
    }

    fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.try_write_vectored(slices)
    }
}
