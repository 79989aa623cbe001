//! Drives the store's journal and checkpoint, with one batch and one checkpoint step in flight.
//!
//! A journal batch has all records appended since the previous batch, so under load many writes
//! share one sync and one journal write (group commit). The order for a batch: one fdatasync if
//! file data went to the device, the journal write with RWF_DSYNC, then the waiting requests are
//! answered in order (I1).

use super::batch_cache::BatchCache;
use super::io::Io;
use super::pending::{JournalStep, Pending, RelocationRead};
use super::{Buffer, Buffers, Command, Purpose, Token};
use ebb_store::{
    AlignedBuf, BatchId, CheckpointStep, CheckpointToken, JournalBatch, RelocationMove, Store,
    Ticket,
};
use std::sync::Arc;

/// Maximum number of device reads in flight for moving file data from the journal to data blocks.
/// Starting all reads at once would occupy the device for milliseconds, and delay the next journal
/// batch, for which writers wait.
const RELOCATION_READS_MAX: usize = 16;

/// Moves with adjacent targets: they are read one by one and written together.
#[derive(Debug)]
struct MergedWrite {
    target_offset: u64,
    bytes: AlignedBuf,
    /// Number of ranges that must still be read from the journal before this write can start.
    unread_moves: usize,
}

#[derive(Debug, Default)]
pub(crate) struct JournalDriver {
    /// The journal batch that can be written only when the sync of its file data has completed.
    batch_awaiting_sync: Option<JournalBatch>,
    has_batch_in_flight: bool,
    /// The journal batch that is durable, but whose mutations have not taken effect yet.
    unapplied_batch: Option<BatchId>,
    /// The device offset and bytes of the journal batch in flight, if it has file data. They go
    /// into the batch cache once the batch is durable.
    batch_to_cache: Option<(u64, Arc<AlignedBuf>)>,
    cache: BatchCache,
    /// Whether file data is being moved from the journal to data blocks.
    is_relocating: bool,
    checkpoint_step: Option<CheckpointToken>,
    /// The writes that move file data out of the journal in the current checkpoint step. An entry
    /// becomes `None` when its write starts.
    merged_writes: Vec<Option<MergedWrite>>,
    unfinished_writes: usize,
    /// The ranges of file data in the journal whose read has not started yet.
    unread_moves: Vec<RelocationRead>,
    reads_in_flight: usize,
}

/// Groups the relocation moves whose target blocks are adjacent into one write each. Returns the
/// writes, and the reads that fill them.
fn merge_moves(mut moves: Vec<RelocationMove>) -> (Vec<Option<MergedWrite>>, Vec<RelocationRead>) {
    moves.sort_unstable_by_key(|m| m.to);
    let mut lengths: Vec<(u64, usize, usize)> = Vec::new();
    let mut parts = Vec::with_capacity(moves.len());
    for m in &moves {
        let new = lengths.last().is_none_or(|(to, len, _)| to + *len as u64 != m.to);
        if new {
            lengths.push((m.to, 0, 0));
        }
        let merged = lengths.len() - 1;
        let (_, len, count) = &mut lengths[merged];
        parts.push(RelocationRead {
            from: m.from,
            bytes: m.bytes,
            merged_write_index: merged,
            buffer_offset: *len,
        });
        *len += m.bytes as usize;
        *count += 1;
    }
    let merged = |(to, len, unread)| {
        Some(MergedWrite {
            target_offset: to,
            bytes: AlignedBuf::zeroed(len),
            unread_moves: unread,
        })
    };
    (lengths.into_iter().map(merged).collect(), parts)
}

/// Copies bytes that were read from the journal into the write that relocates them. Returns that
/// write once it has all its bytes.
fn copy_into_merged_write(
    merged_writes: &mut [Option<MergedWrite>],
    m: RelocationRead,
    bytes: &[u8],
) -> Option<MergedWrite> {
    let slot = merged_writes.get_mut(m.merged_write_index)?;
    let merged = slot.as_mut()?;
    merged.bytes[m.buffer_offset..m.buffer_offset + bytes.len()].copy_from_slice(bytes);
    merged.unread_moves -= 1;
    if merged.unread_moves == 0 { slot.take() } else { None }
}

/// The result of a journal operation. An error is fatal for the store, and gives the reason.
pub(super) type Result<T> = std::result::Result<T, &'static str>;

fn log_out_of_order(error: impl std::fmt::Display) -> &'static str {
    let why = "steps of the journal or the checkpoint are out of order";
    tracing::error!(%error, "{why}");
    why
}

/// Borrows the fields of a core that journal and checkpoint need. This code doesn't know about
/// requests: it returns the tickets of the records that have become durable, and the core acts on
/// them.
pub(super) struct Journal<'a, B> {
    pub(super) driver: &'a mut JournalDriver,
    pub(super) store: &'a mut Store,
    pub(super) buffers: &'a mut dyn Buffers<B>,
    pub(super) io: &'a mut Io<B>,
    /// Set to true when the store may have freed space, so that the core retries its waiting
    /// writes.
    pub(super) retry_waiting_writes: &'a mut bool,
}

impl<B: Buffer> Journal<'_, B> {
    fn register_step(&mut self, step: JournalStep) -> Token {
        self.io.register_pending(Pending::Journal(step))
    }

    /// If the completed write was a journal batch, starts the next batch. Returns whether a batch
    /// was started.
    pub(super) fn batch_written(&mut self, token: Token) -> Result<bool> {
        match self.io.pending_by_token.get(&token) {
            Some(&Pending::Journal(JournalStep::Batch(id))) if !self.store.failed() => {
                self.advance_to_next_batch(id).map(|()| self.driver.has_batch_in_flight)
            }
            _ => Ok(false),
        }
    }

    /// Records that journal batch `id` is durable, and starts writing the next batch.
    fn advance_to_next_batch(&mut self, id: BatchId) -> Result<()> {
        self.store.batch_written(id).map_err(log_out_of_order)?;
        self.driver.has_batch_in_flight = false;
        self.driver.unapplied_batch = Some(id);
        if let Some((offset, bytes)) = self.driver.batch_to_cache.take() {
            self.driver.cache.insert_batch(offset, bytes);
        }
        self.begin_batch();
        Ok(())
    }

    pub(super) fn drive(&mut self) -> Result<()> {
        if self.store.failed() {
            return Ok(());
        }
        self.begin_batch();
        self.drive_checkpoint()
    }

    fn begin_batch(&mut self) {
        if !self.driver.has_batch_in_flight
            && let Some(batch) = self.store.take_batch()
        {
            self.driver.has_batch_in_flight = true;
            // Closing a batch shortens the queue of unwritten records, so writes that found the
            // queue full may go on.
            *self.retry_waiting_writes = true;
            if batch.sync_data_first {
                self.driver.batch_awaiting_sync = Some(batch);
                let token = self.register_step(JournalStep::Synced);
                self.io.commands.push(Command::Sync { token });
            } else {
                self.write_batch(batch);
            }
        }
    }

    fn write_batch(&mut self, batch: JournalBatch) {
        let JournalBatch { id, offset, in_journal, .. } = batch;
        let bytes = Arc::new(batch.bytes);
        self.driver.batch_to_cache = in_journal.then(|| (offset, Arc::clone(&bytes)));
        let token = self.register_step(JournalStep::Batch(id));
        self.io.commands.push(Command::WriteMeta { token, offset, bytes, durable: true });
    }

    fn drive_checkpoint(&mut self) -> Result<()> {
        if self.store.checkpoint_due() {
            self.store.begin_checkpoint();
        } else if self.driver.cache.needs_relocation() {
            self.store.begin_relocation();
        }
        if self.store.is_relocating() && !self.driver.is_relocating {
            self.driver.is_relocating = true;
            self.driver.cache.begin_relocation();
        }
        self.start_relocation_reads();
        if self.driver.checkpoint_step.is_some() {
            return Ok(());
        }
        let step = self.store.checkpoint_step();
        if self.driver.is_relocating && !self.store.is_relocating() {
            self.driver.is_relocating = false;
            self.driver.cache.end_relocation();
        }
        match step {
            CheckpointStep::Idle | CheckpointStep::Wait => {}
            CheckpointStep::Relocate { token, moves } => {
                self.driver.checkpoint_step = Some(token);
                (self.driver.merged_writes, self.driver.unread_moves) = merge_moves(moves);
                self.driver.unfinished_writes = self.driver.merged_writes.len();
                if self.driver.unfinished_writes == 0 {
                    self.checkpoint_step_done(token)?;
                } else {
                    self.start_relocation_reads();
                }
            }
            CheckpointStep::Write { token, offset, bytes } => {
                self.driver.checkpoint_step = Some(token);
                let token = self.register_step(JournalStep::Checkpoint(token));
                let bytes = Arc::new(bytes);
                self.io.commands.push(Command::WriteMeta { token, offset, bytes, durable: false });
            }
            CheckpointStep::Sync { token } => {
                self.driver.checkpoint_step = Some(token);
                let token = self.register_step(JournalStep::Checkpoint(token));
                self.io.commands.push(Command::Sync { token });
            }
            CheckpointStep::WriteDurable { token, offset, bytes } => {
                self.driver.checkpoint_step = Some(token);
                let token = self.register_step(JournalStep::Checkpoint(token));
                let bytes = Arc::new(bytes);
                self.io.commands.push(Command::WriteMeta { token, offset, bytes, durable: true });
            }
        }
        Ok(())
    }

    fn start_relocation_reads(&mut self) {
        while self.driver.reads_in_flight < RELOCATION_READS_MAX
            && let Some(m) = self.driver.unread_moves.pop()
        {
            let JournalDriver { cache, merged_writes, .. } = &mut *self.driver;
            if let Some(bytes) = cache.get(m.from, m.bytes as usize) {
                if let Some(merged) = copy_into_merged_write(merged_writes, m, bytes) {
                    self.write_merged(merged);
                }
                continue;
            }
            let Some(buf) = self.buffers.take(m.bytes as usize, Purpose::Flush) else {
                self.driver.unread_moves.push(m);
                return;
            };
            self.driver.reads_in_flight += 1;
            let token = self.register_step(JournalStep::MoveRead(m));
            let range = 0..m.bytes as usize;
            self.io.commands.push(Command::Read { token, offset: m.from, buf, range });
        }
    }

    fn write_merged(&mut self, merged: MergedWrite) {
        let token = self.register_step(JournalStep::MergedWriteDone);
        let bytes = Arc::new(merged.bytes);
        self.io.commands.push(Command::WriteMeta {
            token,
            offset: merged.target_offset,
            bytes,
            durable: false,
        });
    }

    /// Handles a completed read of file data that is being moved out of the journal. The data is
    /// not verified here: it keeps its checksum, so later readers will detect damage. A failed read
    /// stops the core.
    pub(super) fn read_done(&mut self, step: JournalStep, buf: B, ok: bool) -> Result<()> {
        let JournalStep::MoveRead(m) = step else {
            debug_assert!(false, "only moves are read");
            return Ok(());
        };
        self.driver.reads_in_flight -= 1;
        if !ok {
            return Err("a device read failed during a checkpoint");
        }
        if let Some(merged) = copy_into_merged_write(
            &mut self.driver.merged_writes,
            m,
            &buf.bytes()[..m.bytes as usize],
        ) {
            self.write_merged(merged);
        }
        drop(buf);
        self.start_relocation_reads();
        Ok(())
    }

    /// Handles a completed write or sync of the journal or the checkpoint. Returns the tickets of
    /// the records that are durable now, in order.
    pub(super) fn step_done(&mut self, step: JournalStep) -> Result<Vec<Ticket>> {
        // Ignore the completion: after a failed device write, nothing may be reported as durable.
        if self.store.failed() {
            return Ok(Vec::new());
        }
        match step {
            JournalStep::Synced => {
                if let Some(batch) = self.driver.batch_awaiting_sync.take() {
                    self.write_batch(batch);
                }
            }
            JournalStep::Batch(id) => {
                if self.driver.unapplied_batch != Some(id) {
                    self.advance_to_next_batch(id)?;
                }
                self.driver.unapplied_batch = None;
                *self.retry_waiting_writes = true;
                return self.store.batch_durable(id).map_err(log_out_of_order);
            }
            JournalStep::Checkpoint(token) => self.checkpoint_step_done(token)?,
            JournalStep::MergedWriteDone => {
                self.driver.unfinished_writes -= 1;
                if self.driver.unfinished_writes == 0
                    && let Some(step) = self.driver.checkpoint_step
                {
                    // Sync the relocated data now. If the sync were left to the journal batch that
                    // records the relocation, all client writes in that batch would wait for it.
                    let token = self.register_step(JournalStep::MovesSynced(step));
                    self.io.commands.push(Command::Sync { token });
                }
            }
            JournalStep::MovesSynced(token) => self.checkpoint_step_done(token)?,
            JournalStep::MoveRead(_) => debug_assert!(false, "a read is not a write"),
        }
        Ok(Vec::new())
    }

    fn checkpoint_step_done(&mut self, token: CheckpointToken) -> Result<()> {
        self.driver.checkpoint_step = None;
        *self.retry_waiting_writes = true;
        self.store.checkpoint_done(token).map_err(log_out_of_order)
    }
}
