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
const LINE_BYTES_MAX: usize = 256 << 10;

/// Sends frames. When it is dropped, this direction of the connection is closed.
pub(crate) struct FrameWriter {
    shared: Arc<Shared>,
}

struct Shared {
    half: Arc<Lock<WriteHalf>>,
    line: Mutex<Line>,
    /// Cancelled when the connection has ended, on either side.
    ended: CancellationToken,
}

/// Frames that wait for the next system call.
#[derive(Default)]
struct Line {
    pieces: VecDeque<Bytes>,
    bytes: usize,
    /// A caller or a task is writing the queue.
    led: bool,
}

type Half = OwnedMutexGuard<WriteHalf>;

fn gone() -> Error {
    Error::from(ErrorKind::ConnectionReset)
}

impl Shared {
    fn line(&self) -> MutexGuard<'_, Line> {
        self.line.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a frame. Returns whether another caller writes the queue, or `None` if it is full.
    fn stand_in_line(&self, bytes: usize, pieces: &mut VecDeque<Bytes>) -> Option<bool> {
        let mut line = self.line();
        if line.bytes + bytes > LINE_BYTES_MAX {
            return None;
        }
        line.bytes += bytes;
        line.pieces.append(pieces);
        Some(std::mem::replace(&mut line.led, true))
    }

    /// Takes the queued pieces.
    fn take(&self) -> VecDeque<Bytes> {
        let mut line = self.line();
        line.bytes = 0;
        std::mem::take(&mut line.pieces)
    }

    /// The same for the caller that writes the queue. `None`: the queue is empty, and it may stop.
    fn take_or_leave(&self) -> Option<VecDeque<Bytes>> {
        let mut line = self.line();
        line.led = !line.pieces.is_empty();
        line.bytes = 0;
        line.led.then(|| std::mem::take(&mut line.pieces))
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
    async fn write_line(self: Arc<Self>, half: Option<Half>, mut pieces: VecDeque<Bytes>) {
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
            match self.take_or_leave() {
                Some(more) => pieces = more,
                None => return,
            }
        }
    }
}

/// The duty to write the queue. If its caller is cancelled, a task takes it over.
struct Lead(Option<Arc<Shared>>);

impl Lead {
    fn write_line(mut self) -> Result<()> {
        let Some(shared) = self.0.take() else { return Ok(()) };
        let Ok(mut half) = Arc::clone(&shared.half).try_lock_owned() else {
            tokio::spawn(shared.write_line(None, VecDeque::new()));
            return Ok(());
        };
        while let Some(mut pieces) = shared.take_or_leave() {
            if !half.try_write(&mut pieces).map_err(|e| shared.failed(e))? {
                tokio::spawn(shared.write_line(Some(half), pieces));
                return Ok(());
            }
        }
        Ok(())
    }
}

impl Drop for Lead {
    fn drop(&mut self) {
        // The caller was cancelled, but others rely on the queue. Without a runtime all have ended.
        if let Some(shared) = self.0.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(shared.write_line(None, VecDeque::new()));
        }
    }
}

impl FrameWriter {
    pub(crate) fn new(half: WriteHalf, ended: CancellationToken) -> Self {
        let half = Arc::new(Lock::new(half));
        Self { shared: Arc::new(Shared { half, line: Mutex::default(), ended }) }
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
            match shared.stand_in_line(bytes, &mut pieces) {
                Some(true) => return Ok(()),
                Some(false) => {
                    let lead = Lead(Some(Arc::clone(shared)));
                    tokio::task::yield_now().await;
                    return lead.write_line();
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
