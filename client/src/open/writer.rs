//! Writes: into the buffer, and from there to the nodes in the background.

use crate::Result;
use crate::base::begin::begin;
use crate::base::budget::Budget;
use crate::base::config::Config;
use crate::base::error::ClientError;
use crate::journal::call::{begin_effect, unless_given_up, written_earlier};
use crate::open::buffer::SegmentId;
use crate::open::inode::{OpenInode, State};
use crate::open::transfer;
use bytes::Bytes;
use ebb_dataplane_protocol::ids::FILE_BYTES_MAX;
use futures::FutureExt;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::Semaphore;

/// Largest segment that the writing thread itself sends.
const SEND_HERE_MAX: usize = 64 << 10;

/// Segments to be sent.
pub(crate) type Ready = Vec<(u64, Bytes)>;

/// The part of a client's buffer and window that the files of one user may have. Their writes can
/// wait for a grant as long as that user likes (R126).
#[derive(Debug)]
pub struct WriteShare {
    bytes: Budget,
    window: Semaphore,
}

impl WriteShare {
    /// Three quarters of what a client with these limits has.
    pub fn of(config: &Config) -> Self {
        let part = |all: usize| (all - all / 4).max(1);
        let window = Semaphore::new(part(config.write_window));
        Self { bytes: Budget::new(part(config.write_buffer_bytes)), window }
    }
}

/// Segments that a write made ready. Dropping this sends them, so the writer's reply can go first.
#[must_use]
pub struct Unsent {
    inode: Arc<OpenInode>,
    ready: Ready,
}

impl std::fmt::Debug for Unsent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Unsent").field("segments", &self.ready.len()).finish_non_exhaustive()
    }
}

impl Unsent {
    pub(crate) fn new(inode: &Arc<OpenInode>, ready: Ready) -> Self {
        Self { inode: Arc::clone(inode), ready }
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        let ready = std::mem::take(&mut self.ready);
        self.inode.send_all(ready);
    }
}

impl OpenInode {
    /// Takes room in the buffer, if there is some.
    pub(crate) fn try_take_room(&self, bytes: usize) -> bool {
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

    /// Waits for room in the buffer, and takes it.
    pub(crate) async fn take_room(&self, bytes: usize) -> Result<()> {
        let own = self.share.get().map(|share| &share.bytes);
        // It has nothing while it waits, because its caller may give up.
        while !self.try_take_room(bytes) {
            for budget in own.into_iter().chain([&self.shared.write_budget]) {
                unless_given_up(budget.wait_for(bytes, || self.shared.make_room()).map(Ok)).await?;
            }
        }
        Ok(())
    }

    pub(crate) fn give_room(&self, bytes: usize) {
        self.share.get().inspect(|share| share.bytes.give(bytes));
        self.shared.write_budget.give(bytes);
    }

    /// Copies a write into the buffer if there is room and no truncate runs. Never blocks, so a
    /// FUSE thread may call it and reply at once. `Ok(None)`: use [`Self::write`].
    pub(crate) fn try_write(self: &Arc<Self>, offset: u64, data: &[u8]) -> Result<Option<Unsent>> {
        check_end(offset, data.len())?;
        if written_earlier().is_some() {
            return Ok(Some(Unsent::new(self, Ready::new())));
        }
        let mut state = self.state();
        if state.stale {
            return Err(ClientError::Stale);
        }
        if state.barrier || !self.try_take_room(data.len()) {
            return Ok(None);
        }
        let ready = self.buffer_write(&mut state, offset, data)?;
        Ok(Some(Unsent::new(self, ready)))
    }

    /// Copies a write into the buffer. Waits for room, and for a running truncate.
    pub(crate) async fn write(self: &Arc<Self>, offset: u64, data: &[u8]) -> Result<()> {
        check_end(offset, data.len())?;
        if written_earlier().is_some() {
            return Ok(());
        }
        // In pieces, so that a write can be larger than the buffer.
        for (i, piece) in data.chunks(self.shared.cluster.config.segment_bytes.max(1)).enumerate() {
            let at = offset + (i * self.shared.cluster.config.segment_bytes.max(1)) as u64;
            self.write_piece(at, piece).await?;
        }
        Ok(())
    }

    async fn write_piece(self: &Arc<Self>, offset: u64, data: &[u8]) -> Result<()> {
        self.take_room(data.len()).await?;
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            {
                let mut state = self.state();
                if state.stale {
                    drop(state);
                    self.give_room(data.len());
                    return Err(ClientError::Stale);
                }
                if !state.barrier {
                    let ready = self.buffer_write(&mut state, offset, data)?;
                    drop(state);
                    self.send_all(ready);
                    return Ok(());
                }
            }
            changed.await;
        }
    }

    /// Copies a write for which the budget was already taken. Returns the segments to send now.
    pub(crate) fn buffer_write(
        &self,
        state: &mut State,
        offset: u64,
        data: &[u8],
    ) -> Result<Ready> {
        begin_effect().inspect_err(|_| self.give_room(data.len()))?;
        state.note_writer(offset);
        let grown = state.buffer.write(offset, data, Instant::now());
        state.note_write(crate::base::now());
        // A write after utimes replaces the time that was set.
        state.set.mtime = None;
        if state.fresh && !state.awaits_body {
            state.buffer.begin_early();
        }
        self.give_room(data.len() - grown);
        Ok(state.buffer.launch())
    }

    /// Sends segments from the buffer. Not under the state's lock, because replies need it.
    pub(crate) fn send_all(self: &Arc<Self>, ready: Ready) {
        for (start, data) in ready {
            let len = data.len();
            let sending = Arc::clone(self).send(start, data);
            if len <= SEND_HERE_MAX {
                begin(&self.shared.runtime, sending);
            } else {
                self.shared.runtime.spawn(sending);
            }
        }
    }

    async fn send(self: Arc<Self>, start: u64, data: Bytes) {
        let end = start + data.len() as u64;
        let (result, ticket) = {
            // The semaphores are never closed, so this can't fail.
            let _own = match self.share.get() {
                Some(share) => Some(share.window.acquire().await),
                None => None,
            };
            let _permit = self.shared.window.acquire().await;
            let ticket = self.state().buffer.ticket(start, &self.shared.cluster.data_sequences);
            (transfer::write(&self, start, data, ticket.sequence()).await, ticket)
        };
        let (landed, freed, ready) = {
            let mut state = self.state();
            // Readahead data lacks these bytes, and from now on the buffer doesn't add them.
            let freed = state.blocks.invalidate(start, end);
            match result {
                Ok(generation) => {
                    let known = state.ends.entry(generation).or_default();
                    *known = end.max(*known);
                    state.note_uncommitted();
                    state.last_ack = state.changes;
                }
                Err(e) => {
                    tracing::error!(inode = self.id.0, start, end, error = %e, "a write has failed");
                    state.fail(e);
                }
            }
            // The journal gets the result before it loses the segment.
            state.save();
            (state.buffer.landed(start), freed, state.buffer.launch())
        };
        drop(ticket);
        self.send_all(ready);
        self.give_room(landed);
        self.shared.read_budget.give(freed as usize);
        self.changed.notify_waiters();
    }

    /// Sends everything written so far, and waits until it is acknowledged or has failed.
    pub(crate) async fn drain(self: &Arc<Self>) {
        let (mark, launched): (SegmentId, _) = {
            let mut state = self.state();
            (state.buffer.make_due(), state.buffer.launch())
        };
        self.send_all(launched);
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if !self.state().buffer.pending_upto(mark) {
                return;
            }
            changed.await;
        }
    }
}

/// Refuses a write beyond the largest possible file.
pub(crate) fn check_end(offset: u64, len: usize) -> Result<()> {
    match offset.checked_add(len as u64) {
        Some(end) if end <= FILE_BYTES_MAX => Ok(()),
        _ => Err(ClientError::TooLarge),
    }
}
