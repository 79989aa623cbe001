//! Issues the device I/O for the store's journal and checkpoint. At most one journal batch and one
//! checkpoint step are in flight.
//!
//! A journal batch has all records appended since the previous batch, so under load many writes
//! share one sync and one journal write (group commit). So that no acknowledged write can be lost
//! (I1), each batch takes these steps:
//!
//! 1. One fdatasync, if the batch's file data was written to data blocks.
//! 2. The journal write, with RWF_DSYNC.
//! 3. The replies to the waiting requests, in order.

use super::batch_cache::JournalBatchCache;
use super::io::IoTracker;
use super::pending::{DataRelocationRead, JournalIoKind, PendingIo};
use super::{Buffer, BufferAllocator, BufferPurpose, IoCommand, IoCommandToken};
use ebb_store::{
    AlignedBuf, CheckpointIoId, CheckpointStep, JournalBatch, JournalBatchId, JournalTicket,
    JournalToDataAreaCopy, Store,
};
use std::sync::Arc;

/// Maximum number of device reads in flight for moving file data from the journal to data blocks.
/// Starting all reads at once would occupy the device for milliseconds, and delay the next journal
/// batch, for which writers wait.
const RELOCATION_READS_IN_FLIGHT_MAX: usize = 16;

/// One device write that copies file data from the journal to adjacent data blocks. The data is
/// read from the journal range by range, collected in `bytes`, and then written at once.
#[derive(Debug)]
struct DataRelocationWrite {
    device_offset: u64,
    bytes: AlignedBuf,
    /// Number of reads from the journal that must still complete before this write has all its
    /// data. At 0, the write to the data blocks starts.
    pending_journal_read_count: usize,
}

#[derive(Debug, Default)]
pub(crate) struct JournalIoState {
    /// The journal batch that can be written only when the sync of its file data has completed.
    batch_awaiting_sync: Option<JournalBatch>,
    has_batch_in_flight: bool,
    /// The journal batch that is durable, but whose mutations have not taken effect yet.
    durable_batch_awaiting_apply: Option<JournalBatchId>,
    /// The device offset and bytes of the journal batch that is being written, if that batch
    /// contains file data. Once the batch is durable, it is kept in `journal_batch_cache`, so that
    /// its file data needn't be read back from the device.
    in_flight_batch_offset_and_bytes: Option<(u64, Arc<AlignedBuf>)>,
    journal_batch_cache: JournalBatchCache,
    /// Whether file data is being moved from the journal to data blocks.
    is_relocating_journal_data: bool,
    checkpoint_io_in_flight: Option<CheckpointIoId>,
    /// The device writes with which the current checkpoint step copies file data from the journal
    /// to data blocks. An element is replaced by `None` when its write starts.
    data_relocation_writes: Vec<Option<DataRelocationWrite>>,
    data_relocation_writes_left: usize,
    /// The ranges of file data that must still be read from the journal, in order to be copied to
    /// data blocks. Reads that are in flight are not in this list.
    queued_data_relocation_reads: Vec<DataRelocationRead>,
    data_relocation_reads_in_flight: usize,
}

/// Plans the device I/O that copies file data from the journal to data blocks. Copies in `moves`
/// whose target blocks are adjacent share one write. Returns these writes, and one journal read for
/// each copy.
fn plan_journal_data_relocation_io(
    mut moves: Vec<JournalToDataAreaCopy>,
) -> (Vec<Option<DataRelocationWrite>>, Vec<DataRelocationRead>) {
    moves.sort_unstable_by_key(|m| m.target_byte_offset);
    let mut lengths: Vec<(u64, usize, usize)> = Vec::new();
    let mut parts = Vec::with_capacity(moves.len());
    for m in &moves {
        let new =
            lengths.last().is_none_or(|(to, len, _)| to + *len as u64 != m.target_byte_offset);
        if new {
            lengths.push((m.target_byte_offset, 0, 0));
        }
        let merged = lengths.len() - 1;
        let (_, len, count) = &mut lengths[merged];
        parts.push(DataRelocationRead {
            source_device_offset: m.source_byte_offset,
            size_bytes: m.bytes,
            target_write_index: merged,
            offset_in_write_buffer: *len,
        });
        *len += m.bytes as usize;
        *count += 1;
    }
    let merged = |(to, len, unread)| {
        Some(DataRelocationWrite {
            device_offset: to,
            bytes: AlignedBuf::zeroed(len),
            pending_journal_read_count: unread,
        })
    };
    (lengths.into_iter().map(merged).collect(), parts)
}

/// Copies file data that was read from the journal into the buffer of the device write that moves
/// it to data blocks. Returns that write once its buffer is complete.
fn add_data_to_relocation_write(
    merged_writes: &mut [Option<DataRelocationWrite>],
    m: DataRelocationRead,
    bytes: &[u8],
) -> Option<DataRelocationWrite> {
    let slot = merged_writes.get_mut(m.target_write_index)?;
    let merged = slot.as_mut()?;
    merged.bytes[m.offset_in_write_buffer..m.offset_in_write_buffer + bytes.len()]
        .copy_from_slice(bytes);
    merged.pending_journal_read_count -= 1;
    if merged.pending_journal_read_count == 0 { slot.take() } else { None }
}

/// The result of a journal operation. An error is fatal for the store, and gives the reason.
pub(super) type Result<T> = std::result::Result<T, &'static str>;

fn log_out_of_order_journal_io(error: impl std::fmt::Display) -> &'static str {
    let why = "steps of the journal or the checkpoint are out of order";
    tracing::error!(%error, "{why}");
    why
}

/// Writes a core's journal and checkpoint, and borrows only the fields of the core that this needs.
/// A `JournalWriter` knows nothing of requests. It returns the numbers (journal tickets) of the
/// records that have become durable, and the core then resumes the requests that wait for these
/// records.
pub(super) struct JournalWriter<'a, B> {
    pub(super) state: &'a mut JournalIoState,
    pub(super) store: &'a mut Store,
    pub(super) buffers: &'a mut dyn BufferAllocator<B>,
    pub(super) io: &'a mut IoTracker<B>,
    /// Set to true when the store may have freed space, so that the core retries its waiting
    /// writes.
    pub(super) should_retry_waiting_writes: &'a mut bool,
}

impl<B: Buffer> JournalWriter<'_, B> {
    /// Queues a write of the store's own bytes. With `durable`, the write uses RWF_DSYNC.
    fn write(&mut self, kind: JournalIoKind, offset: u64, bytes: Arc<AlignedBuf>, durable: bool) {
        let token = self.io.register_pending_io(PendingIo::Journal(kind));
        self.io.queued_commands.push(IoCommand::WriteMeta { token, offset, bytes, durable });
    }

    /// Queues an fdatasync of the device.
    fn sync(&mut self, kind: JournalIoKind) {
        let token = self.io.register_pending_io(PendingIo::Journal(kind));
        self.io.queued_commands.push(IoCommand::Sync { token });
    }

    /// If the completed write was a journal batch, starts the next batch. Returns whether a batch
    /// was started.
    pub(super) fn try_start_next_batch_after_write(
        &mut self,
        token: IoCommandToken,
    ) -> Result<bool> {
        match self.io.pending_io_by_token.get(&token) {
            Some(&PendingIo::Journal(JournalIoKind::Batch(id)))
                if !self.store.has_device_failed() =>
            {
                self.advance_to_next_batch(id).map(|()| self.state.has_batch_in_flight)
            }
            _ => Ok(false),
        }
    }

    /// Records that journal batch `id` is durable, and starts writing the next batch.
    fn advance_to_next_batch(&mut self, id: JournalBatchId) -> Result<()> {
        self.store.mark_batch_durable(id).map_err(log_out_of_order_journal_io)?;
        self.state.has_batch_in_flight = false;
        self.state.durable_batch_awaiting_apply = Some(id);
        if let Some((offset, bytes)) = self.state.in_flight_batch_offset_and_bytes.take() {
            self.state.journal_batch_cache.insert_batch(offset, bytes);
        }
        self.begin_batch();
        Ok(())
    }

    pub(super) fn advance_journal_and_checkpoint(&mut self) -> Result<()> {
        if self.store.has_device_failed() {
            return Ok(());
        }
        self.begin_batch();
        self.advance_checkpoint()
    }

    fn begin_batch(&mut self) {
        if !self.state.has_batch_in_flight
            && let Some(batch) = self.store.take_journal_batch()
        {
            self.state.has_batch_in_flight = true;
            // `take_journal_batch` has moved records out of the store's bounded queue of unwritten
            // journal records. Writes that were waiting for room in that queue may now continue.
            *self.should_retry_waiting_writes = true;
            if batch.needs_data_sync_first {
                self.state.batch_awaiting_sync = Some(batch);
                self.sync(JournalIoKind::Synced);
            } else {
                self.write_batch(batch);
            }
        }
    }

    fn write_batch(&mut self, batch: JournalBatch) {
        let JournalBatch { id, device_byte_offset, has_file_data, .. } = batch;
        let bytes = Arc::new(batch.bytes);
        self.state.in_flight_batch_offset_and_bytes =
            has_file_data.then(|| (device_byte_offset, Arc::clone(&bytes)));
        self.write(JournalIoKind::Batch(id), device_byte_offset, bytes, true);
    }

    fn advance_checkpoint(&mut self) -> Result<()> {
        if self.store.is_checkpoint_due() {
            self.store.begin_checkpoint();
        } else if self.state.journal_batch_cache.needs_journal_data_relocation() {
            self.store.begin_journal_data_relocation();
        }
        if self.store.is_relocating_journal_data() && !self.state.is_relocating_journal_data {
            self.state.is_relocating_journal_data = true;
            self.state.journal_batch_cache.begin_journal_data_relocation();
        }
        self.start_data_relocation_reads();
        if self.state.checkpoint_io_in_flight.is_some() {
            return Ok(());
        }
        let step = self.store.next_checkpoint_step();
        if self.state.is_relocating_journal_data && !self.store.is_relocating_journal_data() {
            self.state.is_relocating_journal_data = false;
            self.state.journal_batch_cache.end_journal_data_relocation();
        }
        match step {
            CheckpointStep::Idle | CheckpointStep::Wait => {}
            CheckpointStep::Relocate { token, moves } => {
                self.state.checkpoint_io_in_flight = Some(token);
                (self.state.data_relocation_writes, self.state.queued_data_relocation_reads) =
                    plan_journal_data_relocation_io(moves);
                self.state.data_relocation_writes_left = self.state.data_relocation_writes.len();
                if self.state.data_relocation_writes_left == 0 {
                    self.on_checkpoint_step_done(token)?;
                } else {
                    self.start_data_relocation_reads();
                }
            }
            CheckpointStep::Write { token, offset, bytes } => {
                self.state.checkpoint_io_in_flight = Some(token);
                self.write(JournalIoKind::Checkpoint(token), offset, Arc::new(bytes), false);
            }
            CheckpointStep::Sync { token } => {
                self.state.checkpoint_io_in_flight = Some(token);
                self.sync(JournalIoKind::Checkpoint(token));
            }
            CheckpointStep::WriteDurable { token, offset, bytes } => {
                self.state.checkpoint_io_in_flight = Some(token);
                self.write(JournalIoKind::Checkpoint(token), offset, Arc::new(bytes), true);
            }
        }
        Ok(())
    }

    fn start_data_relocation_reads(&mut self) {
        while self.state.data_relocation_reads_in_flight < RELOCATION_READS_IN_FLIGHT_MAX
            && let Some(m) = self.state.queued_data_relocation_reads.pop()
        {
            let JournalIoState { journal_batch_cache, data_relocation_writes, .. } =
                &mut *self.state;
            if let Some(bytes) =
                journal_batch_cache.bytes_at(m.source_device_offset, m.size_bytes as usize)
            {
                if let Some(merged) = add_data_to_relocation_write(data_relocation_writes, m, bytes)
                {
                    self.start_data_relocation_write(merged);
                }
                continue;
            }
            let Some(buf) = self.buffers.try_alloc(m.size_bytes as usize, BufferPurpose::Flush)
            else {
                self.state.queued_data_relocation_reads.push(m);
                return;
            };
            self.state.data_relocation_reads_in_flight += 1;
            let what = PendingIo::Journal(JournalIoKind::RelocationReadDone(m));
            self.io.read_device(what, m.source_device_offset, buf, 0..m.size_bytes as usize);
        }
    }

    fn start_data_relocation_write(&mut self, merged: DataRelocationWrite) {
        let bytes = Arc::new(merged.bytes);
        self.write(JournalIoKind::RelocationWriteDone, merged.device_offset, bytes, false);
    }

    /// Handles a completed read of file data that is being moved out of the journal. The data is
    /// not verified here: it keeps its checksum, so later readers will detect damage. A failed read
    /// stops the core.
    pub(super) fn on_data_relocation_read_done(
        &mut self,
        step: JournalIoKind,
        buf: B,
        ok: bool,
    ) -> Result<()> {
        let JournalIoKind::RelocationReadDone(m) = step else {
            debug_assert!(false, "only moves are read");
            return Ok(());
        };
        self.state.data_relocation_reads_in_flight -= 1;
        if !ok {
            return Err("a device read failed during a checkpoint");
        }
        if let Some(merged) = add_data_to_relocation_write(
            &mut self.state.data_relocation_writes,
            m,
            &buf.bytes()[..m.size_bytes as usize],
        ) {
            self.start_data_relocation_write(merged);
        }
        drop(buf);
        self.start_data_relocation_reads();
        Ok(())
    }

    /// Handles a completed write or sync of the journal or the checkpoint. Returns the numbers
    /// (journal tickets) of the journal records that have now become durable, in order.
    pub(super) fn on_write_or_sync_done(
        &mut self,
        step: JournalIoKind,
    ) -> Result<Vec<JournalTicket>> {
        // Ignore the completion: after a failed device write, nothing may be reported as durable.
        if self.store.has_device_failed() {
            return Ok(Vec::new());
        }
        match step {
            JournalIoKind::Synced => {
                if let Some(batch) = self.state.batch_awaiting_sync.take() {
                    self.write_batch(batch);
                }
            }
            JournalIoKind::Batch(id) => {
                if self.state.durable_batch_awaiting_apply != Some(id) {
                    self.advance_to_next_batch(id)?;
                }
                self.state.durable_batch_awaiting_apply = None;
                *self.should_retry_waiting_writes = true;
                return self.store.apply_durable_batch(id).map_err(log_out_of_order_journal_io);
            }
            JournalIoKind::Checkpoint(token) => self.on_checkpoint_step_done(token)?,
            JournalIoKind::RelocationWriteDone => {
                self.state.data_relocation_writes_left -= 1;
                if self.state.data_relocation_writes_left == 0
                    && let Some(step) = self.state.checkpoint_io_in_flight
                {
                    // All file data of this checkpoint step is now copied from the journal to data
                    // blocks. Sync it right away. If the sync were left to the journal batch that
                    // records the copy, all client writes in that batch would wait for the sync.
                    self.sync(JournalIoKind::Checkpoint(step));
                }
            }
            JournalIoKind::RelocationReadDone(_) => debug_assert!(false, "a read is not a write"),
        }
        Ok(Vec::new())
    }

    fn on_checkpoint_step_done(&mut self, token: CheckpointIoId) -> Result<()> {
        self.state.checkpoint_io_in_flight = None;
        *self.should_retry_waiting_writes = true;
        self.store.complete_checkpoint_io(token).map_err(log_out_of_order_journal_io)
    }
}
