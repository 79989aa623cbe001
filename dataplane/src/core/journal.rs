//! Drives the store's journal and checkpoint, with one batch and one checkpoint step in flight.
//!
//! A batch has everything appended since the last one, so under load many writes share one sync and
//! one journal write (group commit). The order for a batch: one fdatasync if data went to the
//! device, the journal write with RWF_DSYNC, then the tickets in order (I1).

use super::batch_cache::BatchCache;
use super::io::Io;
use super::pending::{JournalStep, MoveTo, Pending};
use super::{Buffer, Buffers, Command, Purpose, Token};
use ebb_store::{
    AlignedBuf, BatchId, CheckpointStep, CheckpointToken, JournalBatch, RelocationMove, Store,
    Ticket,
};
use std::sync::Arc;

/// Limit of the moves that are read at once. Reading all moves of a step would occupy the device
/// for milliseconds, and delay the next journal batch, for which writers wait.
const MOVES_READ_MAX: usize = 16;

/// Moves with adjacent targets: they are read one by one and written together.
#[derive(Debug)]
struct MergedWrite {
    to: u64,
    bytes: AlignedBuf,
    /// Moves not read yet.
    unread: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Driver {
    /// The batch that waits for its sync.
    syncing: Option<JournalBatch>,
    in_flight: bool,
    /// The batch that is durable, but whose mutations have not taken effect yet.
    written: Option<BatchId>,
    /// The batch in flight, to be kept in memory once it is durable.
    to_cache: Option<(u64, Arc<AlignedBuf>)>,
    cache: BatchCache,
    /// In-journal data is being moved.
    relocating: bool,
    step: Option<CheckpointToken>,
    /// The merged writes of the step that have not started yet.
    merged_writes: Vec<Option<MergedWrite>>,
    unwritten: usize,
    /// Moves whose read has not started.
    unread: Vec<MoveTo>,
    reading: usize,
}

/// Merges the moves with adjacent targets into one write each.
fn merge_moves(mut moves: Vec<RelocationMove>) -> (Vec<Option<MergedWrite>>, Vec<MoveTo>) {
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
        parts.push(MoveTo { from: m.from, bytes: m.bytes, merged, at: *len });
        *len += m.bytes as usize;
        *count += 1;
    }
    let merged =
        |(to, len, unread)| Some(MergedWrite { to, bytes: AlignedBuf::zeroed(len), unread });
    (lengths.into_iter().map(merged).collect(), parts)
}

/// Copies a move's bytes into its merged write, and returns that write when it is complete.
fn place(
    merged_writes: &mut [Option<MergedWrite>],
    m: MoveTo,
    bytes: &[u8],
) -> Option<MergedWrite> {
    let slot = merged_writes.get_mut(m.merged)?;
    let merged = slot.as_mut()?;
    merged.bytes[m.at..m.at + bytes.len()].copy_from_slice(bytes);
    merged.unread -= 1;
    if merged.unread == 0 { slot.take() } else { None }
}

/// The error says why the store must stop.
pub(super) type Result<T> = std::result::Result<T, &'static str>;

fn out_of_order(error: impl std::fmt::Display) -> &'static str {
    let why = "steps of the journal or the checkpoint are out of order";
    tracing::error!(%error, "{why}");
    why
}

/// The parts of a core that the journal may touch. It knows no request: it returns the tickets that
/// have become durable, and the core acts on them.
pub(super) struct Journal<'a, B> {
    pub(super) driver: &'a mut Driver,
    pub(super) store: &'a mut Store,
    pub(super) buffers: &'a mut dyn Buffers<B>,
    pub(super) io: &'a mut Io<B>,
    /// Set when the store may have space for waiting writes.
    pub(super) retry_waiting: &'a mut bool,
}

impl<B: Buffer> Journal<'_, B> {
    fn expect(&mut self, step: JournalStep) -> Token {
        self.io.expect(Pending::Journal(step))
    }

    /// If the completed write was a journal batch, starts the next batch. Returns whether a batch
    /// was started.
    pub(super) fn batch_written(&mut self, token: Token) -> Result<bool> {
        match self.io.pending.get(&token) {
            Some(&Pending::Journal(JournalStep::Batch(id))) if !self.store.failed() => {
                self.next_batch(id).map(|()| self.driver.in_flight)
            }
            _ => Ok(false),
        }
    }

    /// The batch is durable: starts the next one.
    fn next_batch(&mut self, id: BatchId) -> Result<()> {
        self.store.batch_written(id).map_err(out_of_order)?;
        self.driver.in_flight = false;
        self.driver.written = Some(id);
        if let Some((offset, bytes)) = self.driver.to_cache.take() {
            self.driver.cache.keep(offset, bytes);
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
        if !self.driver.in_flight
            && let Some(batch) = self.store.take_batch()
        {
            self.driver.in_flight = true;
            // Taking a batch makes room in the backlog.
            *self.retry_waiting = true;
            if batch.sync_data_first {
                self.driver.syncing = Some(batch);
                let token = self.expect(JournalStep::Synced);
                self.io.out.push(Command::Sync { token });
            } else {
                self.write_batch(batch);
            }
        }
    }

    fn write_batch(&mut self, batch: JournalBatch) {
        let JournalBatch { id, offset, in_journal, .. } = batch;
        let bytes = Arc::new(batch.bytes);
        self.driver.to_cache = in_journal.then(|| (offset, Arc::clone(&bytes)));
        let token = self.expect(JournalStep::Batch(id));
        self.io.out.push(Command::WriteMeta { token, offset, bytes, durable: true });
    }

    fn drive_checkpoint(&mut self) -> Result<()> {
        if self.store.checkpoint_due() {
            self.store.begin_checkpoint();
        } else if self.driver.cache.needs_relocation() {
            self.store.begin_relocation();
        }
        if self.store.is_relocating() && !self.driver.relocating {
            self.driver.relocating = true;
            self.driver.cache.relocation_began();
        }
        self.read_moves();
        if self.driver.step.is_some() {
            return Ok(());
        }
        let step = self.store.checkpoint_step();
        if self.driver.relocating && !self.store.is_relocating() {
            self.driver.relocating = false;
            self.driver.cache.relocation_ended();
        }
        match step {
            CheckpointStep::Idle | CheckpointStep::Wait => {}
            CheckpointStep::Relocate { token, moves } => {
                self.driver.step = Some(token);
                (self.driver.merged_writes, self.driver.unread) = merge_moves(moves);
                self.driver.unwritten = self.driver.merged_writes.len();
                if self.driver.unwritten == 0 {
                    self.checkpoint_step_done(token)?;
                } else {
                    self.read_moves();
                }
            }
            CheckpointStep::Write { token, offset, bytes } => {
                self.driver.step = Some(token);
                let token = self.expect(JournalStep::Checkpoint(token));
                let bytes = Arc::new(bytes);
                self.io.out.push(Command::WriteMeta { token, offset, bytes, durable: false });
            }
            CheckpointStep::Sync { token } => {
                self.driver.step = Some(token);
                let token = self.expect(JournalStep::Checkpoint(token));
                self.io.out.push(Command::Sync { token });
            }
            CheckpointStep::WriteDurable { token, offset, bytes } => {
                self.driver.step = Some(token);
                let token = self.expect(JournalStep::Checkpoint(token));
                let bytes = Arc::new(bytes);
                self.io.out.push(Command::WriteMeta { token, offset, bytes, durable: true });
            }
        }
        Ok(())
    }

    fn read_moves(&mut self) {
        while self.driver.reading < MOVES_READ_MAX
            && let Some(m) = self.driver.unread.pop()
        {
            let Driver { cache, merged_writes, .. } = &mut *self.driver;
            if let Some(bytes) = cache.get(m.from, m.bytes as usize) {
                if let Some(merged) = place(merged_writes, m, bytes) {
                    self.write_merged(merged);
                }
                continue;
            }
            let Some(buf) = self.buffers.take(m.bytes as usize, Purpose::Flush) else {
                self.driver.unread.push(m);
                return;
            };
            self.driver.reading += 1;
            let token = self.expect(JournalStep::MoveRead(m));
            let range = 0..m.bytes as usize;
            self.io.out.push(Command::Read { token, offset: m.from, buf, range });
        }
    }

    fn write_merged(&mut self, merged: MergedWrite) {
        let token = self.expect(JournalStep::MergedWriteDone);
        let bytes = Arc::new(merged.bytes);
        self.io.out.push(Command::WriteMeta { token, offset: merged.to, bytes, durable: false });
    }

    /// The data of a move was read. Its checksum moves with it, so readers will find damaged data.
    /// But if the device cannot be read at all, the core stops.
    pub(super) fn read_done(&mut self, step: JournalStep, buf: B, ok: bool) -> Result<()> {
        let JournalStep::MoveRead(m) = step else {
            debug_assert!(false, "only moves are read");
            return Ok(());
        };
        self.driver.reading -= 1;
        if !ok {
            return Err("a device read failed during a checkpoint");
        }
        if let Some(merged) =
            place(&mut self.driver.merged_writes, m, &buf.bytes()[..m.bytes as usize])
        {
            self.write_merged(merged);
        }
        drop(buf);
        self.read_moves();
        Ok(())
    }

    /// A write or a sync has ended. Returns the tickets that are durable now, in order.
    pub(super) fn step_done(&mut self, step: JournalStep) -> Result<Vec<Ticket>> {
        // A failed write has stopped the store.
        if self.store.failed() {
            return Ok(Vec::new());
        }
        match step {
            JournalStep::Synced => {
                if let Some(batch) = self.driver.syncing.take() {
                    self.write_batch(batch);
                }
            }
            JournalStep::Batch(id) => {
                if self.driver.written != Some(id) {
                    self.next_batch(id)?;
                }
                self.driver.written = None;
                *self.retry_waiting = true;
                return self.store.batch_durable(id).map_err(out_of_order);
            }
            JournalStep::Checkpoint(token) => self.checkpoint_step_done(token)?,
            JournalStep::MergedWriteDone => {
                self.driver.unwritten -= 1;
                if self.driver.unwritten == 0
                    && let Some(step) = self.driver.step
                {
                    // The sync is here and not in the batch that records the moves: all writes of
                    // that batch would wait for it.
                    let token = self.expect(JournalStep::MovesSynced(step));
                    self.io.out.push(Command::Sync { token });
                }
            }
            JournalStep::MovesSynced(token) => self.checkpoint_step_done(token)?,
            JournalStep::MoveRead(_) => debug_assert!(false, "a read is not a write"),
        }
        Ok(Vec::new())
    }

    fn checkpoint_step_done(&mut self, token: CheckpointToken) -> Result<()> {
        self.driver.step = None;
        *self.retry_waiting = true;
        self.store.checkpoint_done(token).map_err(out_of_order)
    }
}
