//! The sending side of a connection. Any task can send whole frames.
//!
//! A caller locks the socket, and itself writes as much as the socket accepts at once. If bytes
//! remain, a spawned task takes over the socket's lock and writes the rest. So a cancelled caller
//! can't leave half a frame behind. Memory is bounded (I9), because each caller waits until its
//! frame is being written, or is in a queue of limited length.
//!
//! **Many callers share system calls.** If many callers are about to send small frames, each adds
//! its frame to a queue. The first caller lets the other ready tasks run, and then writes the whole
//! queue in one system call. A queued frame is as safe as a frame in the socket's buffer: if it
//! can't be sent, the connection ends, and all calls in flight fail.

use crate::frame::Frame;
use crate::socket::WriteHalf;
use bytes::Bytes;
use std::collections::VecDeque;
use std::io::{Error, ErrorKind, Result};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{Mutex as Lock, OwnedMutexGuard};
use tokio_util::sync::CancellationToken;

/// Maximum size in bytes of a frame that may be queued to share a system call with other frames.
const QUEUED_FRAME_BYTES_MAX: usize = 16 << 10;
/// Maximum number of bytes in a connection's send queue. If the queue is full, further callers wait
/// for the socket.
const SEND_QUEUE_BYTES_MAX: usize = 256 << 10;

/// Sends frames on a connection. Dropping the writer closes the connection's sending direction.
pub(crate) struct FrameWriter {
    shared: Arc<WriterState>,
}

struct WriterState {
    write_half: Arc<Lock<WriteHalf>>,
    queue: Mutex<SendQueue>,
    /// Cancelled when the connection has ended, on either side.
    connection_ended: CancellationToken,
}

/// Frames that wait for the next system call.
#[derive(Default)]
struct SendQueue {
    frame_buffers: VecDeque<Bytes>,
    queued_bytes: usize,
    /// Whether some task has already taken on writing the queued frames to the socket. If false,
    /// the next caller that queues a frame must write the queue.
    has_writer: bool,
}

type LockedWriteHalf = OwnedMutexGuard<WriteHalf>;

fn connection_reset_error() -> Error {
    Error::from(ErrorKind::ConnectionReset)
}

impl WriterState {
    fn lock_queue(&self) -> MutexGuard<'_, SendQueue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a frame. Returns whether another caller is already writing the queue, or `None` if
    /// the queue is full.
    fn try_enqueue_and_check_has_writer(
        &self,
        bytes: usize,
        pieces: &mut VecDeque<Bytes>,
    ) -> Option<bool> {
        let mut queue = self.lock_queue();
        if queue.queued_bytes + bytes > SEND_QUEUE_BYTES_MAX {
            return None;
        }
        queue.queued_bytes += bytes;
        queue.frame_buffers.append(pieces);
        Some(std::mem::replace(&mut queue.has_writer, true))
    }

    /// Empties the send queue, and returns the buffers of its frames in order.
    fn take_queued(&self) -> VecDeque<Bytes> {
        let mut queue = self.lock_queue();
        queue.queued_bytes = 0;
        std::mem::take(&mut queue.frame_buffers)
    }

    /// Returns the next queued buffers to the task that is writing the send queue to the socket. If
    /// the queue is empty, returns `None` and clears `has_writer`, so that the next sender becomes
    /// the writer.
    fn take_next_write_batch(&self) -> Option<VecDeque<Bytes>> {
        let mut queue = self.lock_queue();
        queue.has_writer = !queue.frame_buffers.is_empty();
        queue.queued_bytes = 0;
        queue.has_writer.then(|| std::mem::take(&mut queue.frame_buffers))
    }

    fn end_with_error(&self, e: Error) -> Error {
        self.connection_ended.cancel();
        e
    }

    async fn lock_write_half(&self) -> Result<LockedWriteHalf> {
        let lock = Arc::clone(&self.write_half).lock_owned();
        self.connection_ended.run_until_cancelled(lock).await.ok_or_else(connection_reset_error)
    }

    /// Writes all the frame buffers in `pieces` to the socket, and waits whenever the socket is
    /// full. An error ends the connection.
    async fn write(&self, half: &mut LockedWriteHalf, pieces: &mut VecDeque<Bytes>) -> Result<()> {
        let all = async {
            while !half.try_write_all(pieces)? {
                half.writable().await?;
            }
            Ok(())
        };
        let written = self.connection_ended.run_until_cancelled(all).await;
        written.unwrap_or_else(|| Err(connection_reset_error())).map_err(|e| self.end_with_error(e))
    }

    /// Writes the queue until it is empty.
    async fn write_queued_frames(
        self: Arc<Self>,
        half: Option<LockedWriteHalf>,
        mut pieces: VecDeque<Bytes>,
    ) {
        let mut half = match half {
            Some(half) => half,
            None => match self.lock_write_half().await {
                Ok(half) => half,
                Err(_) => return,
            },
        };
        loop {
            if self.write(&mut half, &mut pieces).await.is_err() {
                return;
            }
            match self.take_next_write_batch() {
                Some(more) => pieces = more,
                None => return,
            }
        }
    }
}

/// A guard for the caller that must write the send queue to the socket. If that caller is
/// cancelled, dropping the guard spawns a task that takes over.
struct QueueWriterGuard(Option<Arc<WriterState>>);

impl QueueWriterGuard {
    fn write_queued_frames(mut self) -> Result<()> {
        let Some(shared) = self.0.take() else { return Ok(()) };
        let Ok(mut half) = Arc::clone(&shared.write_half).try_lock_owned() else {
            tokio::spawn(shared.write_queued_frames(None, VecDeque::new()));
            return Ok(());
        };
        while let Some(mut pieces) = shared.take_next_write_batch() {
            if !half.try_write_all(&mut pieces).map_err(|e| shared.end_with_error(e))? {
                tokio::spawn(shared.write_queued_frames(Some(half), pieces));
                return Ok(());
            }
        }
        Ok(())
    }
}

impl Drop for QueueWriterGuard {
    fn drop(&mut self) {
        // The caller that had to write the send queue was cancelled. Other callers have frames in
        // the queue, so spawn a task to write them. If there is no tokio runtime any more, those
        // callers have ended too, and nothing needs to be sent.
        if let Some(shared) = self.0.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(shared.write_queued_frames(None, VecDeque::new()));
        }
    }
}

impl FrameWriter {
    pub(crate) fn new(half: WriteHalf, connection_ended: CancellationToken) -> Self {
        let half = Arc::new(Lock::new(half));
        Self {
            shared: Arc::new(WriterState {
                write_half: half,
                queue: Mutex::default(),
                connection_ended,
            }),
        }
    }

    /// Sends frames together, in order. After an error the connection has ended.
    ///
    /// Set `should_batch` if other callers probably send at the same time. Small frames are then
    /// queued, to share one system call.
    pub(crate) async fn send<const N: usize>(
        &self,
        frames: [Frame; N],
        should_batch: bool,
    ) -> Result<()> {
        let shared = &self.shared;
        let mut pieces: VecDeque<Bytes> =
            frames.into_iter().flat_map(|f| <[_; 2]>::from(f.into_head_and_payload())).collect();
        let bytes: usize = pieces.iter().map(Bytes::len).sum();
        pieces.retain(|piece| !piece.is_empty());
        if should_batch && bytes <= QUEUED_FRAME_BYTES_MAX {
            if shared.connection_ended.is_cancelled() {
                return Err(connection_reset_error());
            }
            match shared.try_enqueue_and_check_has_writer(bytes, &mut pieces) {
                Some(true) => return Ok(()),
                Some(false) => {
                    let queue_writer = QueueWriterGuard(Some(Arc::clone(shared)));
                    tokio::task::yield_now().await;
                    return queue_writer.write_queued_frames();
                }
                None => {}
            }
        }
        let mut half = shared.lock_write_half().await?;
        // Frames that are already queued are written first, to keep the order.
        let mut all = shared.take_queued();
        all.append(&mut pieces);
        if half.try_write_all(&mut all).map_err(|e| shared.end_with_error(e))? {
            return Ok(());
        }
        let shared = Arc::clone(shared);
        let rest = tokio::spawn(async move { shared.write(&mut half, &mut all).await });
        rest.await.map_err(|_| connection_reset_error())?
    }
}
