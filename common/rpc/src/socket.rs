//! A TCP connection that runs the handshake, and is then split into a read half and a write half.
//! The halves use TLS unless the handshake agreed to drop it.
//!
//! Both halves share the TLS state behind a mutex. Neither half holds that mutex during a system
//! call.

use crate::handshake::{
    CallerIdentity, ClientHandshake, HANDSHAKE_BYTES_MAX, HandshakeError, ListenerAuth,
};
use crate::handshake_queue::HandshakeQueue;
use crate::host::{Stream, StreamReader, StreamWriter};
use crate::tls::{ENCRYPT_BATCH_BYTES, Tls};
use bytes::{Buf, Bytes};
use ebb_dataplane_protocol::auth::{HelloReply, HelloRequest};
use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncBufRead, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader, ReadBuf};
use tokio::sync::{Notify, oneshot};

/// Maximum number of buffers in one vectored write, or in one batch that TLS encrypts.
const BUFFERS_PER_WRITE_MAX: usize = 128;

/// A socket after its handshake.
pub(crate) struct Socket {
    stream: Stream,
    tls: Option<Tls>,
}

/// Lets each thread of a server do one step of a handshake between two rounds of its other tasks.
/// So a crowd of new connections doesn't delay Raft's messages and heartbeats (R183).
#[derive(Default)]
pub(crate) struct HandshakeTurns {
    queue: Mutex<HandshakeQueue<oneshot::Sender<()>>>,
    queued: Notify,
}

impl HandshakeTurns {
    fn lock_queue(&self) -> MutexGuard<'_, HandshakeQueue<oneshot::Sender<()>>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a handshake's turn. Fails if the queue has dropped the handshake for newer ones.
    async fn wait_for_turn(&self, is_server: bool) -> Result<(), HandshakeError> {
        let (sender, turn) = oneshot::channel();
        self.lock_queue().push(sender, is_server);
        self.queued.notify_one();
        turn.await.map_err(|_| HandshakeError::Refused("too many handshakes wait".into()))
    }

    /// Gives out the turns. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let threads = tokio::runtime::Handle::current().metrics().num_workers();
        loop {
            self.queued.notified().await;
            while self.start_handshakes(threads) > 0 {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Gives at most `count` handshakes their turn, and returns how many got one.
    fn start_handshakes(&self, count: usize) -> usize {
        let mut queue = self.lock_queue();
        std::iter::from_fn(|| queue.pop()).filter_map(|turn| turn.send(()).ok()).take(count).count()
    }
}

/// Sends `output`, and returns the next received bytes of the handshake. The result is empty if the
/// connection has ended.
async fn send_then_receive(stream: &mut Stream, output: &[u8]) -> Vec<u8> {
    let mut input = Vec::with_capacity(HANDSHAKE_BYTES_MAX);
    if stream.write_all(output).await.is_ok() {
        let _ = stream.read_buf(&mut input).await;
    }
    input
}

impl Socket {
    /// Runs the caller's side of the handshake. Returns the socket, and the server's reply.
    pub(crate) async fn connect(
        mut stream: Stream,
        identity: &CallerIdentity,
    ) -> Result<(Self, HelloReply), HandshakeError> {
        let mut handshake =
            ClientHandshake::new(identity, stream.local_address, stream.peer_address)?;
        loop {
            let input = send_then_receive(&mut stream, &handshake.take_outgoing_bytes()).await;
            match handshake.receive(&input) {
                Ok(None) => {}
                Ok(Some(hello_reply)) => {
                    return Ok((Self { stream, tls: handshake.finish(&hello_reply) }, hello_reply));
                }
                Err(e) => {
                    let _ = stream.write_all(&handshake.take_outgoing_bytes()).await;
                    return Err(e);
                }
            }
        }
    }

    /// Runs the server's side of the handshake, and returns once the caller is authenticated and
    /// admitted. The connection stays encrypted.
    ///
    /// `admit` takes the caller's share of the server's limits. Its error says which limit is
    /// reached, and is sent to the caller.
    pub(crate) async fn accept<T>(
        mut stream: Stream,
        listener_auth: &ListenerAuth,
        turns: &HandshakeTurns,
        admit: impl FnOnce(HelloRequest) -> Result<T, String>,
    ) -> Result<(Self, T), HandshakeError> {
        let mut handshake = listener_auth.begin_handshake()?;
        loop {
            let input = send_then_receive(&mut stream, &handshake.take_outgoing_bytes()).await;
            turns.wait_for_turn(handshake.claims_to_be_server(&input)).await?;
            // A caller that has given up meanwhile isn't worth a signature.
            if stream.reader.has_peer_closed() && handshake.needs_signature(&input) {
                return Err(HandshakeError::Closed);
            }
            match handshake.receive(&input) {
                Ok(None) => {}
                Ok(Some(hello)) => match admit(hello) {
                    Ok(admitted) => {
                        let (reply, tls) = handshake.accept_hello(false)?;
                        stream.write_all(&reply).await.map_err(|_| HandshakeError::Closed)?;
                        return Ok((Self { stream, tls }, admitted));
                    }
                    Err(why) => {
                        handshake.refuse_hello_as_full(&why);
                        let _ = stream.write_all(&handshake.take_outgoing_bytes()).await;
                        return Err(HandshakeError::Full(why));
                    }
                },
                Err(e) => {
                    let _ = stream.write_all(&handshake.take_outgoing_bytes()).await;
                    return Err(e);
                }
            }
        }
    }

    /// Whether the connection is encrypted.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.tls.is_some()
    }

    /// Splits the socket into its receiving and its sending half. The receiving half gets a buffer
    /// of `read_buffer_bytes`.
    pub(crate) fn split(self, read_buffer_bytes: usize) -> (ReadHalf, WriteHalf) {
        let Stream { reader: read, writer: socket, .. } = self.stream;
        let tls = self.tls.map(|tls| Arc::new(Mutex::new(tls)));
        let read = BufReader::with_capacity(read_buffer_bytes, read);
        (
            ReadHalf { buffered_socket: read, tls: tls.clone(), received_bytes: Arc::default() },
            WriteHalf { socket, tls, unsent_tls_records: VecDeque::new() },
        )
    }
}

pub(crate) fn lock_tls(tls: &Mutex<Tls>) -> MutexGuard<'_, Tls> {
    tls.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The receiving half of a connection. It decrypts if the connection uses TLS.
pub(crate) struct ReadHalf {
    buffered_socket: BufReader<Box<dyn StreamReader>>,
    tls: Option<Arc<Mutex<Tls>>>,
    /// Number of bytes read so far. While the number grows, a large frame is still arriving.
    pub(crate) received_bytes: Arc<AtomicU64>,
}

impl AsyncRead for ReadHalf {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        plain: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (half, capacity) = (self.get_mut(), plain.remaining());
        ready!(half.poll_decrypted(cx, plain))?;
        half.received_bytes.fetch_add((capacity - plain.remaining()) as u64, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl ReadHalf {
    fn poll_decrypted(
        &mut self,
        cx: &mut Context<'_>,
        plain: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { buffered_socket: read, tls, .. } = self;
        let Some(tls) = tls else { return Pin::new(read).poll_read(cx, plain) };
        let capacity = plain.remaining();
        loop {
            let mut records = read.buffer();
            lock_tls(tls).decrypt(&mut records, plain)?;
            let used = read.buffer().len() - records.len();
            Pin::new(&mut *read).consume(used);
            let is_served = plain.remaining() < capacity || capacity == 0;
            if is_served || ready!(Pin::new(&mut *read).poll_fill_buf(cx))?.is_empty() {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

/// The sending half of a connection. It encrypts if the connection uses TLS.
pub(crate) struct WriteHalf {
    socket: Box<dyn StreamWriter>,
    tls: Option<Arc<Mutex<Tls>>>,
    /// Encrypted TLS records that the socket hasn't accepted yet. They hold at most
    /// [`ENCRYPT_BATCH_BYTES`] of plaintext.
    unsent_tls_records: VecDeque<Bytes>,
}

impl WriteHalf {
    /// Waits until the socket may accept more.
    pub(crate) async fn writable(&self) -> io::Result<()> {
        std::future::poll_fn(|cx| self.socket.poll_writable(cx)).await
    }

    /// Writes as much of `pieces` as the socket accepts without blocking. Returns whether
    /// everything was written. If not, the caller must call again even if `pieces` is empty,
    /// because encrypted records may remain.
    pub(crate) fn try_write_all(&mut self, pieces: &mut VecDeque<Bytes>) -> io::Result<bool> {
        let Some(tls) = &self.tls else { return try_write_all(&*self.socket, pieces) };
        while try_write_all(&*self.socket, &mut self.unsent_tls_records)? {
            if pieces.is_empty() {
                return Ok(true);
            }
            let mut records = Vec::new();
            consume_front_bytes(pieces, ENCRYPT_BATCH_BYTES, |plain| {
                lock_tls(tls).encrypt(plain, &mut records)?;
                Ok(plain.iter().map(|slice| slice.len()).sum())
            })?;
            self.unsent_tls_records.push_back(records.into());
        }
        Ok(false)
    }
}

fn try_write_all(half: &dyn StreamWriter, pieces: &mut VecDeque<Bytes>) -> io::Result<bool> {
    while !pieces.is_empty() {
        match consume_front_bytes(pieces, usize::MAX, |slices| half.try_write(slices)) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(_) => {}
            Err(e) if e.kind() == ErrorKind::WouldBlock => return Ok(false),
            Err(e) => return Err(e),
        }
    }
    Ok(true)
}

/// Calls `take` with the first bytes of the buffer queue `pieces`, at most `bytes_max` bytes.
/// `take` returns how many bytes it has used. Removes those bytes from the queue, and returns their
/// count.
fn consume_front_bytes(
    pieces: &mut VecDeque<Bytes>,
    mut bytes_max: usize,
    take: impl FnOnce(&[IoSlice<'_>]) -> io::Result<usize>,
) -> io::Result<usize> {
    let mut slices = [IoSlice::new(&[]); BUFFERS_PER_WRITE_MAX];
    let mut n = 0;
    for (slice, piece) in slices.iter_mut().zip(pieces.iter()) {
        *slice = IoSlice::new(&piece[..piece.len().min(bytes_max)]);
        (n, bytes_max) = (n + 1, bytes_max - slice.len());
        if bytes_max == 0 {
            break;
        }
    }
    let taken = take(&slices[..n])?;
    let mut left = taken;
    while let Some(front) = pieces.front_mut() {
        let n = left.min(front.len());
        front.advance(n);
        left -= n;
        if front.has_remaining() {
            break;
        }
        pieces.pop_front();
    }
    Ok(taken)
}
