//! The sending side of a connection. Any task can send whole frames.
//!
//! The caller writes what the socket accepts at once, without another task. A separate task writes
//! the rest, and keeps the lock. So a cancelled caller can't leave half a frame behind. Memory is
//! limited, because each caller waits until its frame is being written, or is in a queue of limited
//! length (I9).
//!
//! **Many callers share system calls.** If many callers are about to send small frames, each adds
//! its frame to a queue. The first one lets the other ready tasks run, and then writes the whole
//! queue in one call. A frame in the queue is as safe as one in the socket's buffer: if it can't be
//! sent, the connection ends, and all calls in flight fail.

use crate::frame::Frame;
use crate::socket::WriteHalf;
use bytes::Bytes;
use std::collections::VecDeque;
use std::io::{Error, ErrorKind, Result};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{Mutex as Lock, OwnedMutexGuard};
use tokio_util::sync::CancellationToken;

/// Largest frame that may be queued.
const SMALL_BYTES_MAX: usize = 16 << 10;
/// Limit of queued bytes. Further callers wait for the socket.
const SEND_QUEUE_BYTES_MAX: usize = 256 << 10;

/// Sends frames. When it is dropped, this direction of the connection is closed.
pub(crate) struct FrameWriter {
    shared: Arc<Shared>,
}

struct Shared {
    half: Arc<Lock<WriteHalf>>,
    queue: Mutex<SendQueue>,
    /// Cancelled when the connection has ended, on either side.
    ended: CancellationToken,
}

/// Frames that wait for the next system call.
#[derive(Default)]
struct SendQueue {
    pieces: VecDeque<Bytes>,
    bytes: usize,
    /// A caller or a task is writing the queue.
    has_writer: bool,
}

type Half = OwnedMutexGuard<WriteHalf>;

fn gone() -> Error {
    Error::from(ErrorKind::ConnectionReset)
}

impl Shared {
    fn queue(&self) -> MutexGuard<'_, SendQueue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a frame. Returns whether another caller is already writing the queue, or `None` if
    /// the queue is full.
    fn enqueue(&self, bytes: usize, pieces: &mut VecDeque<Bytes>) -> Option<bool> {
        let mut queue = self.queue();
        if queue.bytes + bytes > SEND_QUEUE_BYTES_MAX {
            return None;
        }
        queue.bytes += bytes;
        queue.pieces.append(pieces);
        Some(std::mem::replace(&mut queue.has_writer, true))
    }

    /// Takes the queued pieces.
    fn take(&self) -> VecDeque<Bytes> {
        let mut queue = self.queue();
        queue.bytes = 0;
        std::mem::take(&mut queue.pieces)
    }

    /// Like [`Self::take`], for the caller that writes the queue. `None`: the queue is empty, and
    /// the caller stops being its writer.
    fn take_or_resign(&self) -> Option<VecDeque<Bytes>> {
        let mut queue = self.queue();
        queue.has_writer = !queue.pieces.is_empty();
        queue.bytes = 0;
        queue.has_writer.then(|| std::mem::take(&mut queue.pieces))
    }

    fn failed(&self, e: Error) -> Error {
        self.ended.cancel();
        e
    }

    async fn lock(&self) -> Result<Half> {
        let lock = Arc::clone(&self.half).lock_owned();
        self.ended.run_until_cancelled(lock).await.ok_or_else(gone)
    }

    /// Writes all pieces, and waits for the socket if necessary.
    async fn write(&self, half: &mut Half, pieces: &mut VecDeque<Bytes>) -> Result<()> {
        let all = async {
            while !half.try_write(pieces)? {
                half.writable().await?;
            }
            Ok(())
        };
        let written = self.ended.run_until_cancelled(all).await;
        written.unwrap_or_else(|| Err(gone())).map_err(|e| self.failed(e))
    }

    /// Writes the queue until it is empty.
    async fn write_queue(self: Arc<Self>, half: Option<Half>, mut pieces: VecDeque<Bytes>) {
        let mut half = match half {
            Some(half) => half,
            None => match self.lock().await {
                Ok(half) => half,
                Err(_) => return,
            },
        };
        loop {
            if self.write(&mut half, &mut pieces).await.is_err() {
                return;
            }
            match self.take_or_resign() {
                Some(more) => pieces = more,
                None => return,
            }
        }
    }
}

/// Held by the caller that must write the queue. If that caller is cancelled, a task takes over.
struct QueueWriter(Option<Arc<Shared>>);

impl QueueWriter {
    fn write_queue(mut self) -> Result<()> {
        let Some(shared) = self.0.take() else { return Ok(()) };
        let Ok(mut half) = Arc::clone(&shared.half).try_lock_owned() else {
            tokio::spawn(shared.write_queue(None, VecDeque::new()));
            return Ok(());
        };
        while let Some(mut pieces) = shared.take_or_resign() {
            if !half.try_write(&mut pieces).map_err(|e| shared.failed(e))? {
                tokio::spawn(shared.write_queue(Some(half), pieces));
                return Ok(());
            }
        }
        Ok(())
    }
}

impl Drop for QueueWriter {
    fn drop(&mut self) {
        // The caller was cancelled, but other callers rely on the queue being written. If there is
        // no runtime, they have all ended.
        if let Some(shared) = self.0.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(shared.write_queue(None, VecDeque::new()));
        }
    }
}

impl FrameWriter {
    pub(crate) fn new(half: WriteHalf, ended: CancellationToken) -> Self {
        let half = Arc::new(Lock::new(half));
        Self { shared: Arc::new(Shared { half, queue: Mutex::default(), ended }) }
    }

    /// Sends frames together. After an error the connection has ended. `crowded`: other callers
    /// probably send at the same time.
    pub(crate) async fn send<const N: usize>(
        &self,
        frames: [Frame; N],
        crowded: bool,
    ) -> Result<()> {
        let shared = &self.shared;
        let mut pieces: VecDeque<Bytes> =
            frames.into_iter().flat_map(|f| <[_; 2]>::from(f.segments())).collect();
        let bytes: usize = pieces.iter().map(Bytes::len).sum();
        pieces.retain(|piece| !piece.is_empty());
        if crowded && bytes <= SMALL_BYTES_MAX {
            if shared.ended.is_cancelled() {
                return Err(gone());
            }
            match shared.enqueue(bytes, &mut pieces) {
                Some(true) => return Ok(()),
                Some(false) => {
                    let queue_writer = QueueWriter(Some(Arc::clone(shared)));
                    tokio::task::yield_now().await;
                    return queue_writer.write_queue();
                }
                None => {}
            }
        }
        let mut half = shared.lock().await?;
        // Queued frames go first.
        let mut all = shared.take();
        all.append(&mut pieces);
        if half.try_write(&mut all).map_err(|e| shared.failed(e))? {
            return Ok(());
        }
        let shared = Arc::clone(shared);
        let rest = tokio::spawn(async move { shared.write(&mut half, &mut all).await });
        rest.await.map_err(|_| gone())?
    }
}
