//! The write path: copies writes into the inode's buffer, and sends them to the data nodes in the
//! background.

use crate::Result;
use crate::base::begin::begin;
use crate::base::budget::MemoryBudget;
use crate::base::config::Config;
use crate::base::error::ClientError;
use crate::journal::call::{begin_effect, replayed_write_offset, unless_interrupted_before_effect};
use crate::open::buffer::SegmentId;
use crate::open::inode::{InodeState, OpenInode};
use crate::open::transfer;
use bytes::Bytes;
use ebb_dataplane_protocol::ids::FILE_BYTES_MAX;
use futures::FutureExt;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::Semaphore;

/// Maximum size of a segment that the writing thread begins to send itself. For a larger segment a
/// task is spawned.
const SEND_WITHOUT_TASK_BYTES_MAX: usize = 64 << 10;

/// Segments of the write buffer that are ready to be sent, as pairs of file offset and data.
pub(crate) type SendableSegments = Vec<(u64, Bytes)>;

/// A per-user limit on a client's write buffer and on its writes in flight. It protects other users
/// of the same client, because a user can make their own writes wait for a grant indefinitely
/// (R126).
#[derive(Debug)]
pub struct WriteShare {
    bytes: MemoryBudget,
    window: Semaphore,
}

impl WriteShare {
    /// Creates a per-user limit of three quarters of the write buffer and of the writes in flight
    /// that `config` allows.
    pub fn of(config: &Config) -> Self {
        let part = |all: usize| (all - all / 4).max(1);
        let window = Semaphore::new(part(config.write_window));
        Self { bytes: MemoryBudget::new(part(config.write_buffer_bytes)), window }
    }
}

/// The buffered segments that a write has made ready for sending. They are sent when this value is
/// dropped, so the caller can reply to the writing program first.
#[must_use]
pub struct UnsentSegments {
    inode: Arc<OpenInode>,
    ready: SendableSegments,
}

impl std::fmt::Debug for UnsentSegments {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Unsent").field("segments", &self.ready.len()).finish_non_exhaustive()
    }
}

impl UnsentSegments {
    pub(crate) fn new(inode: &Arc<OpenInode>, ready: SendableSegments) -> Self {
        Self { inode: Arc::clone(inode), ready }
    }
}

impl Drop for UnsentSegments {
    fn drop(&mut self) {
        let ready = std::mem::take(&mut self.ready);
        self.inode.send_segments(ready);
    }
}

impl OpenInode {
    /// Reserves `bytes` in the client's write buffer, and in the user's share of that buffer.
    /// Returns `false`, and reserves nothing, if either is full.
    pub(crate) fn try_reserve_buffer(&self, bytes: usize) -> bool {
        let own = self.share.get().map(|share| &share.bytes);
        if !own.is_none_or(|own| own.try_take(bytes)) {
            return false;
        }
        let is_taken = self.shared.write_budget.try_take(bytes);
        if let Some(own) = own.filter(|_| !is_taken) {
            own.give(bytes);
        }
        is_taken
    }

    /// Waits for space in the write buffer, and reserves it.
    pub(crate) async fn reserve_buffer(&self, bytes: usize) -> Result<()> {
        let own = self.share.get().map(|share| &share.bytes);
        // No space is reserved during the wait, so that an interrupted caller leaks no reservation.
        while !self.try_reserve_buffer(bytes) {
            for budget in own.into_iter().chain([&self.shared.write_budget]) {
                unless_interrupted_before_effect(
                    budget.wait_for(bytes, || self.shared.send_all_buffers()).map(Ok),
                )
                .await?;
            }
        }
        Ok(())
    }

    pub(crate) fn release_buffer(&self, bytes: usize) {
        self.share.get().inspect(|share| share.bytes.give(bytes));
        self.shared.write_budget.give(bytes);
    }

    /// Copies a write into the buffer if there is space and no truncate runs. Never blocks, so a
    /// FUSE thread may call it and reply at once. `Ok(None)`: use [`Self::write`].
    pub(crate) fn try_write(
        self: &Arc<Self>,
        offset: u64,
        data: &[u8],
    ) -> Result<Option<UnsentSegments>> {
        check_end_offset(offset, data.len())?;
        if replayed_write_offset().is_some() {
            return Ok(Some(UnsentSegments::new(self, SendableSegments::new())));
        }
        let mut state = self.state();
        if state.stale {
            return Err(ClientError::Stale);
        }
        if state.is_truncating || !self.try_reserve_buffer(data.len()) {
            return Ok(None);
        }
        let ready = self.buffer_write(&mut state, offset, data)?;
        Ok(Some(UnsentSegments::new(self, ready)))
    }

    /// Copies a write into the buffer. Waits for space, and for a running truncate.
    pub(crate) async fn write(self: &Arc<Self>, offset: u64, data: &[u8]) -> Result<()> {
        check_end_offset(offset, data.len())?;
        if replayed_write_offset().is_some() {
            return Ok(());
        }
        // The data is buffered in pieces of one segment, so that a write can be larger than the
        // whole buffer.
        for (i, piece) in data.chunks(self.shared.cluster.config.segment_bytes.max(1)).enumerate() {
            let at = offset + (i * self.shared.cluster.config.segment_bytes.max(1)) as u64;
            self.write_piece(at, piece).await?;
        }
        Ok(())
    }

    async fn write_piece(self: &Arc<Self>, offset: u64, data: &[u8]) -> Result<()> {
        self.reserve_buffer(data.len()).await?;
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            {
                let mut state = self.state();
                if state.stale {
                    drop(state);
                    self.release_buffer(data.len());
                    return Err(ClientError::Stale);
                }
                if !state.is_truncating {
                    let ready = self.buffer_write(&mut state, offset, data)?;
                    drop(state);
                    self.send_segments(ready);
                    return Ok(());
                }
            }
            changed.await;
        }
    }

    /// Copies a write into the buffer. The caller must have reserved `data.len()` bytes of buffer
    /// space. Returns the segments to send now.
    pub(crate) fn buffer_write(
        &self,
        state: &mut InodeState,
        offset: u64,
        data: &[u8],
    ) -> Result<SendableSegments> {
        begin_effect().inspect_err(|_| self.release_buffer(data.len()))?;
        state.record_writing_call(offset);
        let grown = state.buffer.write(offset, data, Instant::now());
        state.note_write(crate::base::now());
        // A write sets the mtime to now, so it cancels a deferred mtime from an earlier utimes.
        state.set.mtime = None;
        if state.is_new {
            state.buffer.send_first_write_early();
        }
        self.release_buffer(data.len() - grown);
        Ok(state.buffer.take_sendable_segments())
    }

    /// Starts to send the `ready` segments to the data nodes. The caller must not hold the lock on
    /// the inode's state, because the sending takes that lock.
    pub(crate) fn send_segments(self: &Arc<Self>, ready: SendableSegments) {
        for (start, data) in ready {
            let len = data.len();
            let sending = Arc::clone(self).send(start, data);
            if len <= SEND_WITHOUT_TASK_BYTES_MAX {
                begin(&self.shared.runtime, sending);
            } else {
                self.shared.runtime.spawn(sending);
            }
        }
    }

    async fn send(self: Arc<Self>, start: u64, data: Bytes) {
        let end = start + data.len() as u64;
        let (result, ticket) = {
            // The results can be ignored: `acquire` fails only on a closed semaphore, and these are
            // never closed.
            let _own = match self.share.get() {
                Some(share) => Some(share.window.acquire().await),
                None => None,
            };
            let _permit = self.shared.window.acquire().await;
            let ticket = self.state().buffer.ticket(start, &self.shared.cluster.data_sequences);
            (transfer::write(&self, start, data, ticket.sequence()).await, ticket)
        };
        let (completed, freed, ready) = {
            let mut state = self.state();
            // Drops the readahead blocks of this range. They may predate the write, and from now on
            // reads no longer get the written bytes from the buffer.
            let freed = state.blocks.invalidate(start, end);
            match result {
                Ok(generation) => {
                    let known = state.ends.entry(generation).or_default();
                    *known = end.max(*known);
                    state.note_uncommitted();
                    state.last_ack_change_number = state.changes;
                }
                Err(e) => {
                    tracing::error!(inode = self.id.0, start, end, error = %e, "a write has failed");
                    state.record_write_failure(e);
                }
            }
            // The write's end offset or failure must be in the journal before the segment is erased
            // from it. Otherwise a crash in between would lose the write unnoticed.
            state.save();
            (state.buffer.complete_segment(start), freed, state.buffer.take_sendable_segments())
        };
        drop(ticket);
        self.send_segments(ready);
        self.release_buffer(completed);
        self.shared.read_budget.give(freed as usize);
        self.changed.notify_waiters();
    }

    /// Sends everything written so far, and waits until it is acknowledged or has failed.
    pub(crate) async fn drain(self: &Arc<Self>) {
        let (mark, ready): (SegmentId, _) = {
            let mut state = self.state();
            (state.buffer.mark_all_due(), state.buffer.take_sendable_segments())
        };
        self.send_segments(ready);
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if !self.state().buffer.has_segments_up_to(mark) {
                return;
            }
            changed.await;
        }
    }
}

/// Refuses a write beyond the largest possible file.
pub(crate) fn check_end_offset(offset: u64, len: usize) -> Result<()> {
    match offset.checked_add(len as u64) {
        Some(end) if end <= FILE_BYTES_MAX => Ok(()),
        _ => Err(ClientError::TooLarge),
    }
}
