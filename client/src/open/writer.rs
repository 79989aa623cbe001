//! The write path: copies writes into the inode's buffer, and sends them to the data nodes in the
//! background.

use crate::Result;
use crate::base::begin::poll_inline_then_spawn;
use crate::base::budget::MemoryBudget;
use crate::base::config::ClientConfig;
use crate::base::error::ClientError;
use crate::connection::status::{FailedWrite, WriteFailureCause};
use crate::connection::transfer;
use crate::journal::call::{
    check_interrupt_before_modifying_fs, resent_syscall_write_offset, run_cancel_safe_interruptible,
};
use crate::journal::sequence::UnansweredRequestGuard;
use crate::open::buffer::SegmentId;
use crate::open::inode::{InodeState, OpenInode};
use bytes::Bytes;
use ebb_dataplane_protocol::Generation;
use ebb_dataplane_protocol::ids::FILE_BYTES_MAX;
use ebb_rpc::awake;
use futures::FutureExt;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// A buffered write of up to this many bytes starts its transfer on the calling thread. For a
/// larger write, a task is spawned at once.
const SEND_WITHOUT_SPAWN_BYTES_MAX: usize = 64 << 10;
/// A segment below this size counts in the budget of short segments, too.
const LONG_SEGMENT_BYTES_MIN: usize = 64 << 10;

/// Segments of the write buffer that are ready to be sent, as pairs of file offset and data.
pub(crate) type SendableWriteSegments = Vec<(u64, Bytes)>;

/// The generation under which a node has stored a segment, and the guard of its sequence number.
pub(crate) type SegmentResult =
    (std::result::Result<Generation, FailedWrite>, Option<UnansweredRequestGuard>);

/// Limits one user's part of a client's write buffer and of its writes in flight. One user's writes
/// may wait indefinitely, for example for space in that user's quota. Without this limit, those
/// writes could fill the buffer and block all other users of the same client (R126).
#[derive(Debug)]
pub struct UserWriteBudget {
    buffer_budget: MemoryBudget,
    write_request_permits: Semaphore,
}

impl UserWriteBudget {
    /// Creates the limits for one user. The user may take three quarters of
    /// `config.write_buffer_bytes`, and three quarters of `config.writes_in_flight_max`.
    pub fn from_config(config: &ClientConfig) -> Self {
        let part = |all: usize| (all - all / 4).max(1);
        let write_request_permits = Semaphore::new(part(config.writes_in_flight_max));
        Self {
            buffer_budget: MemoryBudget::new(part(config.write_buffer_bytes)),
            write_request_permits,
        }
    }
}

/// The buffered byte ranges that are ready to be sent to the data nodes after a write. They are
/// sent when this value is dropped, so the caller can reply to the writing program first.
#[must_use]
pub struct UnsentWriteSegments {
    inode: Arc<OpenInode>,
    segments: SendableWriteSegments,
}

impl std::fmt::Debug for UnsentWriteSegments {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Unsent").field("segments", &self.segments.len()).finish_non_exhaustive()
    }
}

impl UnsentWriteSegments {
    pub(crate) fn new(inode: &Arc<OpenInode>, segments: SendableWriteSegments) -> Self {
        Self { inode: Arc::clone(inode), segments }
    }
}

impl Drop for UnsentWriteSegments {
    fn drop(&mut self) {
        let ready = std::mem::take(&mut self.segments);
        self.inode.send_segments(ready);
    }
}

impl OpenInode {
    /// Reserves room for a write of `bytes` at `offset`, unless that write would get stuck.
    pub(crate) fn try_admit_write(&self, state: &InodeState, offset: u64, bytes: usize) -> bool {
        !self.would_get_stuck(state, offset, bytes) && self.try_reserve_buffer(bytes)
    }

    /// Waits until [`Self::try_admit_write`] succeeds.
    pub(crate) async fn admit_write(&self, offset: u64, bytes: usize) -> Result<()> {
        let admitted = async {
            self.wait_for_end_of_obstacle(offset, bytes).await?;
            self.reserve_buffer(bytes).await
        };
        self.wait_unless_stuck(Some(offset), admitted).await
    }

    /// Reserves `bytes` in the client's write buffer, and in the user's share of that buffer.
    /// Returns `false`, and reserves nothing, if either is full.
    pub(crate) fn try_reserve_buffer(&self, bytes: usize) -> bool {
        let own = self.user_write_budget.get().map(|share| &share.buffer_budget);
        if !self.fs_state.short_segment_budget.has_room(bytes)
            || !own.is_none_or(|own| own.try_reserve(bytes))
        {
            return false;
        }
        let is_taken = self.fs_state.write_budget.try_reserve(bytes);
        if let Some(own) = own.filter(|_| !is_taken) {
            own.release(bytes);
        }
        is_taken
    }

    /// Waits for space in the write buffer, and reserves it.
    async fn reserve_buffer(&self, bytes: usize) -> Result<()> {
        let own = self.user_write_budget.get().map(|share| &share.buffer_budget);
        // Wait until both the user's and the client's buffer budget have room, then try again.
        // Nothing is reserved while waiting, so a caller that a signal interrupts leaks no
        // reservation.
        while !self.try_reserve_buffer(bytes) {
            let shared = [&self.fs_state.write_budget, &self.fs_state.short_segment_budget];
            for budget in own.into_iter().chain(shared) {
                run_cancel_safe_interruptible(
                    budget
                        .wait_for_space(bytes, || self.fs_state.send_all_buffered_writes())
                        .map(Ok),
                )
                .await?;
            }
        }
        Ok(())
    }

    pub(crate) fn release_buffer(&self, bytes: usize) {
        self.user_write_budget.get().inspect(|share| share.buffer_budget.release(bytes));
        self.fs_state.write_budget.release(bytes);
    }

    /// Copies a write into the buffer if there is space and no truncate runs. Never blocks, so a
    /// FUSE thread may call it and reply at once. `Ok(None)`: use [`Self::write`].
    pub(crate) fn try_write(
        self: &Arc<Self>,
        offset: u64,
        data: &[u8],
    ) -> Result<Option<UnsentWriteSegments>> {
        check_end_offset(offset, data.len())?;
        if resent_syscall_write_offset().is_some() {
            return Ok(Some(UnsentWriteSegments::new(self, SendableWriteSegments::new())));
        }
        let mut state = self.state();
        if state.is_stale {
            return Err(ClientError::Stale);
        }
        if state.is_truncating || !self.try_admit_write(&state, offset, data.len()) {
            return Ok(None);
        }
        let ready = self.buffer_write(&mut state, offset, data)?;
        Ok(Some(UnsentWriteSegments::new(self, ready)))
    }

    /// Copies a write into the buffer. Waits for space, and for a running truncate.
    pub(crate) async fn write(self: &Arc<Self>, offset: u64, data: &[u8]) -> Result<()> {
        check_end_offset(offset, data.len())?;
        if resent_syscall_write_offset().is_some() {
            return Ok(());
        }
        // Buffer the data in pieces of at most `write_segment_bytes`, so that a write can be larger
        // than the whole buffer.
        let piece_bytes = self.fs_state.cluster.config.write_segment_bytes.max(1);
        for (i, piece) in data.chunks(piece_bytes).enumerate() {
            self.write_up_to_one_segment(offset + (i * piece_bytes) as u64, piece).await?;
        }
        Ok(())
    }

    async fn write_up_to_one_segment(self: &Arc<Self>, offset: u64, data: &[u8]) -> Result<()> {
        let failures_before = self.state().write_failure_count;
        self.admit_write(offset, data.len()).await?;
        loop {
            let changed = self.write_or_truncate_finished.notified();
            {
                let mut state = self.state();
                // After a failure the file may have been cut, and this write would leave a hole.
                let failure = state.check_write_failures_since(failures_before).err();
                if let Some(error) = state.is_stale.then_some(ClientError::Stale).or(failure) {
                    drop(state);
                    self.release_buffer(data.len());
                    return Err(error);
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
    ) -> Result<SendableWriteSegments> {
        check_interrupt_before_modifying_fs().inspect_err(|_| self.release_buffer(data.len()))?;
        state.record_write_syscall(offset);
        state.generation_at_last_write = state.last_known_attr().write_generation;
        let grown = state.buffer.write(offset, data, Instant::now());
        state.uncommitted.record_write();
        if state.uncommitted.includes_create {
            state.buffer.force_send_if_small_first_write();
        }
        self.release_buffer(data.len() - grown);
        Ok(state.buffer.take_sendable_segments())
    }

    /// Starts to send the `ready` segments to the data nodes. The caller must not hold the lock on
    /// the inode's state, because the sending takes that lock.
    pub(crate) fn send_segments(self: &Arc<Self>, ready: SendableWriteSegments) {
        for (start, data) in ready {
            let len = data.len();
            self.fs_state.short_segment_budget.force_reserve(bytes_if_short_segment(len));
            let sending = Arc::clone(self).send_segment_to_node(start, data);
            if len <= SEND_WITHOUT_SPAWN_BYTES_MAX {
                poll_inline_then_spawn(&self.fs_state.runtime, sending);
            } else {
                self.fs_state.runtime.spawn(sending);
            }
        }
    }

    /// Tries for `timeout` to store the segment at `start`. Also returns the guard of its sequence
    /// number, if it has got one. Keep that until the result is in the journal.
    pub(crate) async fn try_store_segment(
        &self,
        start: u64,
        data: &Bytes,
        timeout: Duration,
    ) -> SegmentResult {
        // The first grant may wait for the queue. A sequence number that stayed unanswered
        // meanwhile could fill a node's window, and so block the queue's own writes (R254).
        let (end, deadline) = (start + data.len() as u64, awake::Instant::now() + timeout);
        let granted = self.get_or_request_grant(Some(end), None, deadline).await;
        let sequences = &self.fs_state.cluster.data_request_sequences;
        let guard = self.state().buffer.assign_request_sequence(start, sequences);
        let sequence = guard.request_sequence();
        let result = match granted {
            Ok(_) => {
                transfer::write_chunk_range(self, start, data.clone(), sequence, timeout).await
            }
            Err(error) => Err(FailedWrite::new(error, WriteFailureCause::Outage)),
        };
        (result, Some(guard))
    }

    async fn send_segment_to_node(self: Arc<Self>, start: u64, data: Bytes) {
        let (end, short_bytes) = (start + data.len() as u64, bytes_if_short_segment(data.len()));
        let config = &self.fs_state.cluster.config;
        let (mut result, mut sequence_guard) = {
            // The result of `acquire` can be ignored: it fails only on a closed semaphore.
            let _own = match self.user_write_budget.get() {
                Some(share) => Some(share.write_request_permits.acquire().await),
                None => None,
            };
            // A write that the mount's previous server had in flight needs no permit. A node may
            // hold back newer writes until it has arrived, and these could have all permits (R279).
            let was_in_flight = self.state().buffer.has_restored_sequence(start);
            let _permit = match was_in_flight {
                true => None,
                false => Some(self.fs_state.write_request_permits.acquire().await),
            };
            let obstacle = self.obstacle_at(&self.state(), start).filter(|_| !was_in_flight);
            match obstacle {
                Some(failure) => (Err(failure), None),
                None => self.try_store_segment(start, &data, config.call_timeout).await,
            }
        };
        if config.keeps_writes_in_outage
            && let Err(failure) = &result
            && failure.cause != WriteFailureCause::Refusal
        {
            drop(sequence_guard);
            (result, sequence_guard) =
                Box::pin(self.store_stuck_segment(start, &data, failure)).await;
        }
        let has_failed = result.is_err();
        let (completed, freed, ready) = {
            let mut state = self.state();
            // Drops the readahead blocks of this range. They may predate the write, and from now on
            // reads no longer get the written bytes from the buffer.
            let freed = state.readahead_blocks.drop_range_returning_bytes_freed(start, end);
            match result {
                Ok(generation) => {
                    state.uncommitted.record_write_ack(generation, end);
                    state.record_stored_range(start..end);
                }
                Err(FailedWrite { error, .. }) => {
                    tracing::error!(inode = self.id.0, start, end, %error, "a write has failed");
                    state.record_write_failure(error);
                    state.record_failed_range(start..end);
                }
            }
            // Journal the write's result (its end offset, or its failure) before the written bytes
            // are erased from the journal. Otherwise a crash in between would lose the write
            // unnoticed.
            state.save_to_journal();
            (
                state.buffer.remove_in_flight_segment(start),
                freed,
                state.buffer.take_sendable_segments(),
            )
        };
        drop(sequence_guard);
        self.send_segments(ready);
        self.fs_state.short_segment_budget.release(short_bytes);
        self.release_buffer(completed);
        self.fs_state.read_budget.release(freed as usize);
        self.write_or_truncate_finished.notify_waiters();
        if has_failed {
            // After an error, the next sync or close tries again.
            let _ = self.settle_failed_writes(self.fs_state.cluster.new_call_deadline()).await;
        }
    }

    /// Like [`Self::drain_write_buffer`], for a program's call. Fails if writes are stuck (R290).
    pub(crate) async fn store_writes(self: &Arc<Self>) -> Result<()> {
        self.wait_unless_stuck(None, self.drain_write_buffer().map(Ok)).await
    }

    /// Makes all that was written so far durable, with the file's size and times.
    pub(crate) async fn store_writes_and_commit(self: &Arc<Self>) -> Result<()> {
        self.store_writes().await?;
        self.commit_size_and_attrs().await
    }

    /// Sends everything written so far, and waits until it is acknowledged or has failed. In a
    /// mount, that lasts as long as an outage does.
    pub(crate) async fn drain_write_buffer(self: &Arc<Self>) {
        let last_segment = self.send_buffered_writes();
        self.wait_until(|state| !state.buffer.has_segments_up_to(last_segment)).await;
    }

    /// Starts to send everything written so far. Returns the id of the newest segment.
    pub(crate) fn send_buffered_writes(self: &Arc<Self>) -> SegmentId {
        let mut state = self.state();
        let last_segment = state.buffer.force_send_all_segments();
        let ready = state.buffer.take_sendable_segments();
        drop(state);
        self.send_segments(ready);
        last_segment
    }

    /// Waits until `is_reached`, which is checked again whenever a write or a truncate has ended.
    pub(super) async fn wait_until(&self, is_reached: impl Fn(&InodeState) -> bool) {
        loop {
            let changed = self.write_or_truncate_finished.notified();
            if is_reached(&self.state()) {
                return;
            }
            changed.await;
        }
    }
}

pub(crate) fn bytes_if_short_segment(len: usize) -> usize {
    if len < LONG_SEGMENT_BYTES_MIN { len } else { 0 }
}

/// Refuses a write beyond the largest possible file.
pub(crate) fn check_end_offset(offset: u64, len: usize) -> Result<()> {
    match offset.checked_add(len as u64) {
        Some(end) if end <= FILE_BYTES_MAX => Ok(()),
        _ => Err(ClientError::TooLarge),
    }
}
