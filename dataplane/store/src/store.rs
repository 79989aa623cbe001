//! The `Store` type: its state, how it is opened, and the cycle of the journal. In each cycle the
//! caller takes a batch of records, writes the batch to the device, and has the store apply it to
//! the index. A write may be acknowledged only after that, so that it survives a crash (I1).

use crate::alloc::Allocator;
use crate::checkpoint::CheckpointState;
use crate::device::BlockingDeviceIo;
use crate::error::{
    ControlOperationError, MutationWaitReason, OpenError, UnexpectedCompletionError, WriteError,
};
use crate::extent::BlockRun;
use crate::geometry::{Geometry, StoreIdentity};
use crate::index::{ChunkKey, StoreIndex};
use crate::journal::{InFlightBatch, Journal, JournalRecordPriority};
use crate::record::JournalRecord;
use crate::types::*;
use crate::unwritten::ZeroFillProgress;
use ebb_dataplane_protocol::disk::INDEX_MEMORY_BYTES_DEFAULT;
use ebb_dataplane_protocol::*;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
/// While a checkpoint is being saved, encoded index entries wait in memory for their device write.
/// This limits their total size, in bytes. Each change to the index may encode another entry, so
/// above the limit no new journal batch is started.
const CHECKPOINT_BACKLOG_BYTES_MAX: usize = 8 << 20;

/// A write that `begin_write` has accepted, and that is not durable yet.
#[derive(Debug)]
pub(crate) struct InFlightWrite {
    pub(crate) op: WriteOp,
    /// The write came from the placement group's primary, which has already checked it.
    pub(crate) is_from_primary: bool,
    pub(crate) file_scope: FileScopeInPg,
    pub(crate) blocks_in_chunk: Range<u32>,
    pub(crate) device_runs: Vec<BlockRun>,
    pub(crate) is_data_in_journal: bool,
    pub(crate) block_read_guard: Option<BlockReadGuard>,
    pub(crate) is_inode_dropped: bool,
    pub(crate) reserved_index_bytes: u64,
    pub(crate) is_record_appended: bool,
    pub(crate) reserved_journal_pages: u32,
}

/// A cache fill (a write of blocks fetched from S3) between `begin_cache_fill` and its commit or
/// abort.
#[derive(Debug)]
pub(crate) struct InFlightCacheFill {
    pub(crate) op: CacheFillOp,
    pub(crate) file_scope: FileScopeInPg,
    pub(crate) device_runs: Vec<BlockRun>,
    pub(crate) is_inode_or_pg_dropped: bool,
    pub(crate) reserved_index_bytes: u64,
}

/// Tracks the control operations, such as a truncate or the start of a flush, that are journaled
/// for an inode in one placement group but are not durable yet. New writes are checked against the
/// values here, which the index will have once the records are durable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingInodeChanges {
    pub(crate) min_writable_generation: Generation,
    pub(crate) layout_version: LayoutVersion,
    pub(crate) pending_record_count: u32,
    pub(crate) last_record_ticket: JournalTicket,
}

/// Tracks the writes whose journal records are appended but not durable yet, for one inode in one
/// placement group.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PendingWrites {
    /// The highest write generation among the writes that `write_count` counts. A write's
    /// generation is the number of the flush to S3 that will upload it. The value never falls; the
    /// whole `PendingWrites` is removed when its last write becomes durable.
    pub(crate) highest_write_generation: Generation,
    write_count: u32,
}

impl PendingWrites {
    pub(crate) fn add_write(&mut self, generation: Generation) {
        self.highest_write_generation = self.highest_write_generation.max(generation);
        self.write_count += 1;
    }
}

/// Space that was freed but can't be reused yet: data blocks, or a part of the journal. The space
/// becomes reusable when all reads that began before the freeing have ended.
#[derive(Debug)]
pub(crate) enum DeferredFreeSpace {
    Blocks(BlockRun),
    JournalTo(u64),
}

/// The on-device store of one data node core: file data in blocks, an in-memory index of them, and
/// a journal. The store decides and plans, and its caller does the device I/O. The crate's
/// documentation describes the path of a write.
#[derive(Debug)]
pub struct Store {
    pub(crate) geometry: Geometry,
    pub(crate) identity: StoreIdentity,
    /// Sequence number of the latest complete checkpoint, from which a recovery would start.
    pub(crate) checkpoint_number: u64,
    pub(crate) journal: Journal,
    pub(crate) index: StoreIndex,
    pub(crate) alloc: Allocator,
    pub(crate) writes_in_flight: BTreeMap<WriteId, InFlightWrite>,
    pub(crate) cache_fills_in_flight: BTreeMap<CacheFillId, InFlightCacheFill>,
    /// For each chunk, the block ranges that writes have locked. A write holds its lock from
    /// `begin_write` until it is durable or aborted.
    pub(crate) locked_blocks: BTreeMap<ChunkKey, Vec<(Range<u32>, WriteId)>>,
    /// The session and sequence number of each client write in flight, to detect a duplicate that
    /// arrives meanwhile.
    pub(crate) request_sequences_in_flight: BTreeSet<(SessionId, Sequence)>,
    /// The writes whose journal record is appended but not durable yet. The key is the record's
    /// ticket (sequence number).
    pub(crate) writes_awaiting_durability: BTreeMap<JournalTicket, WriteId>,
    pub(crate) pending_inode_changes: BTreeMap<FileScopeInPg, PendingInodeChanges>,
    pub(crate) pending_writes_by_file_scope: BTreeMap<FileScopeInPg, PendingWrites>,
    /// For each placement group that refuses writes because of a migration, the epoch in which
    /// writes were stopped; `None` for other groups. Unlike the index, this includes journal
    /// records that are not durable yet.
    pub(crate) frozen_epoch_by_pg: Vec<Option<PgEpoch>>,
    /// For each placement group, the number of its `Freeze`, `Thaw`, `Release` and `Discard`
    /// journal records that are not durable yet. These records stop the group's writes, allow them
    /// again, or remove the group.
    pub(crate) pending_record_count_by_pg: Vec<u32>,
    /// Number of data blocks that are reserved for small writes in flight. A small write stores its
    /// data in the journal. A checkpoint later moves the data to data blocks, and must not run out
    /// of space then.
    pub(crate) blocks_reserved_for_relocation: u32,
    /// Bytes of index space that are reserved for operations in flight: client writes, the caching
    /// of fetched blocks, and backfills from other cores.
    pub(crate) reserved_index_bytes: u64,
    pub(crate) index_memory_bytes_max: u64,
    /// The evictions whose journal records are not durable yet. Maps each record's ticket (sequence
    /// number) to the number of clean blocks that the eviction will free.
    pub(crate) evicting_block_count_by_ticket: BTreeMap<JournalTicket, u64>,
    /// A journal batch that is durable but not applied yet.
    unapplied_batch: Option<InFlightBatch>,
    /// Number of journal pages that are reserved for operations that have begun but not yet
    /// appended their record: client writes, and the caching of fetched blocks.
    pub(crate) reserved_journal_pages: u32,
    pub(crate) open_read_guard_ids: BTreeSet<u64>,
    pub(crate) next_operation_id: u64,
    pub(crate) frees_waiting_for_older_reads: VecDeque<(u64, DeferredFreeSpace)>,
    pub(crate) deferred_free_block_count: u64,
    pub(crate) checkpoint: CheckpointState,
    pub(crate) last_durable_record_ticket: JournalTicket,
    pub(crate) completed_checkpoint_count: u64,
    pub(crate) has_device_failed: bool,
    /// The feature bits that all four copies of the superblock have.
    pub(crate) feature_bits: u64,
    /// The feature bits that the next checkpoint writes into the superblock.
    pub(crate) wanted_feature_bits: u64,
}

impl Store {
    /// Recovers the store from superblock, checkpoint and journal, and rebuilds the bitmap of used
    /// device blocks. Returns the reason if the device can't be opened.
    pub fn open(device: &mut dyn BlockingDeviceIo, cluster: ClusterId) -> Result<Self, OpenError> {
        let recovered = crate::recovery::recover(device, Some(cluster))?;
        crate::recovery::repair_superblocks(device, &recovered)?;
        let crate::recovery::RecoveredStore { superblock, index, alloc, journal, .. } = recovered;
        let identity = StoreIdentity { node_id: index.node_id, ..superblock.store_identity };
        let frozen: Vec<_> = index.pgs.iter().map(|p| p.writes_frozen_in_epoch).collect();
        let pg_pending = vec![0; frozen.len()];
        Ok(Self {
            geometry: superblock.geometry,
            identity,
            checkpoint_number: superblock.checkpoint_number,
            journal,
            index,
            alloc,
            writes_in_flight: BTreeMap::new(),
            cache_fills_in_flight: BTreeMap::new(),
            locked_blocks: BTreeMap::new(),
            request_sequences_in_flight: BTreeSet::new(),
            writes_awaiting_durability: BTreeMap::new(),
            pending_inode_changes: BTreeMap::new(),
            pending_writes_by_file_scope: BTreeMap::new(),
            frozen_epoch_by_pg: frozen,
            pending_record_count_by_pg: pg_pending,
            blocks_reserved_for_relocation: 0,
            reserved_index_bytes: 0,
            index_memory_bytes_max: INDEX_MEMORY_BYTES_DEFAULT,
            evicting_block_count_by_ticket: BTreeMap::new(),
            unapplied_batch: None,
            reserved_journal_pages: 0,
            open_read_guard_ids: BTreeSet::new(),
            next_operation_id: 1,
            frees_waiting_for_older_reads: VecDeque::new(),
            deferred_free_block_count: 0,
            checkpoint: CheckpointState::Idle,
            last_durable_record_ticket: JournalTicket(0),
            completed_checkpoint_count: 0,
            has_device_failed: false,
            feature_bits: superblock.feature_bits,
            wanted_feature_bits: superblock.feature_bits,
        })
    }

    /// Cluster, node and id of the store.
    pub fn identity(&self) -> StoreIdentity {
        StoreIdentity { node_id: self.index.node_id, ..self.identity }
    }
    /// The sizes of the store's areas on the device.
    pub fn geometry(&self) -> Geometry {
        self.geometry
    }
    /// Limits the RAM of index and bitmap. At the limit, new data has to wait for evictions.
    pub fn set_memory_limit(&mut self, bytes: u64) {
        self.index_memory_bytes_max = bytes;
    }
    /// Sets aside the never-written part of the device file, so that a background thread can fill
    /// it with zeros. That makes the first real write to each block faster. The part begins at byte
    /// `first_unwritten_offset`, but never includes blocks that are in use.
    ///
    /// Returns the handle from which the thread takes the ranges to fill, or `None` if there is
    /// nothing to fill.
    pub fn reserve_blocks_for_zero_fill(
        &mut self,
        first_unwritten_offset: u64,
    ) -> Option<Arc<ZeroFillProgress>> {
        let start = self.geometry.data_area_byte_offset();
        let end = start + u64::from(self.geometry.data_block_count()) * BLOCK_SIZE as u64;
        if first_unwritten_offset >= end {
            return None;
        }
        let first = (first_unwritten_offset.saturating_sub(start) / BLOCK_SIZE as u64) as u32;
        self.alloc
            .reserve_for_zero_fill(first, |regions| ZeroFillProgress::new(start..end, regions))
    }
    /// Marks the store as failed, after a device write or sync has failed. From now on the store
    /// refuses every change, and `take_journal_batch` returns nothing more to write. The only way
    /// out is to open the device again.
    pub fn mark_device_failed(&mut self) {
        self.has_device_failed = true;
    }
    /// Whether the store refuses all changes because a device write or sync has failed
    /// ([`Store::mark_device_failed`]).
    pub fn has_device_failed(&self) -> bool {
        self.has_device_failed
    }

    /// How full the store is, and the size of its index.
    pub fn stats(&self) -> StoreStats {
        let pinned: BTreeSet<InodeId> = self
            .index
            .pgs
            .iter()
            .flat_map(|p| p.pinned_chunk_count_by_inode.keys().copied())
            .collect();
        StoreStats {
            inodes_pinned_for_flush: pinned.len() as u64,
            ..self.stats_without_pinned_inode_count()
        }
    }
    /// Returns the bytes that are available for file data.
    pub fn capacity_bytes(&self) -> u64 {
        u64::from(self.alloc.capacity_blocks()) * BLOCK_SIZE as u64
    }
    /// Returns the share of the store's capacity that eviction can't free, in thousandths. That
    /// share is the dirty data, as in [`StoreStats::dirty_permille`], plus the blocks of writes in
    /// flight. Takes constant time.
    pub fn unevictable_permille(&self) -> u16 {
        let s = self.stats_without_pinned_inode_count();
        let taken =
            s.capacity_bytes.saturating_sub(s.free_bytes + s.clean_bytes + s.deferred_free_bytes);
        StoreStats { dirty_bytes: taken.max(s.dirty_bytes), ..s }.dirty_permille()
    }
    fn stats_without_pinned_inode_count(&self) -> StoreStats {
        const BLOCK_BYTES_U64: u64 = BLOCK_SIZE as u64;
        StoreStats {
            capacity_bytes: u64::from(self.alloc.capacity_blocks()) * BLOCK_BYTES_U64,
            free_bytes: u64::from(self.available_blocks()) * BLOCK_BYTES_U64,
            dirty_bytes: self.index.usage.dirty_block_count * BLOCK_BYTES_U64,
            clean_bytes: self.index.usage.clean_block_count * BLOCK_BYTES_U64,
            inodes_pinned_for_flush: 0,
            file_bytes_in_journal: self.index.chunk_by_journal_block.len() as u64 * BLOCK_BYTES_U64,
            journal_capacity_bytes: self.geometry.journal_bytes,
            journal_used_bytes: u64::from(self.journal.used_pages()) * BLOCK_BYTES_U64,
            inode_entry_count: self.index.entries_by_inode_and_pg.len() as u64,
            chunk_count: self.index.chunks.len() as u64,
            extent_count: self.index.usage.extent_count,
            encoded_index_bytes: self.index.usage.checkpoint_encoded_bytes,
            encoded_index_bytes_max: self.index_bytes_max(),
            memory_bytes: self.index.memory_bytes() + self.alloc.memory_bytes() as u64,
            memory_bytes_max: self.index_memory_bytes_max,
            journal_batches_written: self.journal.written_batch_count,
            journal_records_written: self.journal.written_record_count,
            checkpoints_completed: self.completed_checkpoint_count,
            deferred_free_bytes: self.deferred_free_block_count * BLOCK_BYTES_U64,
        }
    }
    pub(crate) fn index_bytes_max(&self) -> u64 {
        crate::capture::usable_bytes_of_checkpoint_area(
            self.geometry.checkpoint_area_bytes,
            self.index.pgs.len(),
        )
    }
    /// Returns the number of free data blocks that aren't reserved.
    ///
    /// Small writes store their data in the journal, and a checkpoint must move that data to the
    /// data area. So one data block is reserved for each block of file data in the journal.
    /// Otherwise a full device could never complete a checkpoint.
    pub(crate) fn available_blocks(&self) -> u32 {
        self.alloc
            .free_block_count()
            .saturating_sub(self.index.chunk_by_journal_block.len() as u32)
            .saturating_sub(self.blocks_reserved_for_relocation)
    }

    // --- Writing batches of records to the journal, and applying them to the index ---

    /// Returns how many records wait to be written to the journal, and whether any request waits
    /// for one of them to become durable. Nothing waits for the records of newly cached blocks, for
    /// example. If there are only such records, the caller may delay the journal write to collect
    /// more.
    pub fn journal_backlog(&self) -> JournalBacklog {
        let (record_count, awaited_record_count) = self.journal.queued_and_awaited_record_counts();
        JournalBacklog { record_count, has_durability_waiter: awaited_record_count > 0 }
    }

    /// Returns the sequence number of the next journal batch. It grows by one per batch, across
    /// restarts.
    pub fn next_journal_batch_sequence(&self) -> u64 {
        self.journal.applied_position.next_batch_sequence
    }

    /// Returns the next batch of journal records for the caller to write to the device. Returns
    /// `None` if no record is queued, if the previous batch is still in flight, or if the device
    /// has failed.
    ///
    /// Also returns `None` if a checkpoint must make progress first: the journal is full, or too
    /// much of the checkpoint waits in memory to be written.
    pub fn take_journal_batch(&mut self) -> Option<JournalBatch> {
        let backlog =
            self.index.checkpoint_encoder.as_ref().map_or(0, |c| c.unwritten_encoded_bytes.len());
        if self.has_device_failed || backlog > CHECKPOINT_BACKLOG_BYTES_MAX {
            return None;
        }
        let batch = self.journal.take_batch()?;
        self.alloc.report_batch_to_zero_filler();
        Some(batch)
    }

    /// Records that a journal batch is durable, without applying it to the index yet. The caller
    /// can then get the next batch from `take_journal_batch` and start its write, so that the
    /// device works while this batch is applied. Until `apply_durable_batch`, no method other than
    /// `take_journal_batch` may be called.
    pub fn mark_batch_durable(
        &mut self,
        id: JournalBatchId,
    ) -> Result<(), UnexpectedCompletionError> {
        let unknown =
            self.journal.in_flight_batch.as_ref().is_none_or(|b| b.batch_sequence != id.0);
        if unknown || self.unapplied_batch.is_some() {
            return Err(UnexpectedCompletionError::Batch(id));
        }
        self.unapplied_batch = self.journal.complete_batch();
        Ok(())
    }

    /// Applies a durable journal batch to the index. Returns the tickets (sequence numbers) of the
    /// batch's records, in journal order.
    ///
    /// The caller should acknowledge the waiting requests in that order, which is also the order in
    /// which they survive a crash: a torn batch loses all of its records or none, and never those
    /// of an earlier batch.
    pub fn apply_durable_batch(
        &mut self,
        id: JournalBatchId,
    ) -> Result<Vec<JournalTicket>, UnexpectedCompletionError> {
        if self.unapplied_batch.as_ref().is_none_or(|b| b.batch_sequence != id.0) {
            self.mark_batch_durable(id)?;
        }
        let Some(batch) = self.unapplied_batch.take() else {
            return Err(UnexpectedCompletionError::Batch(id));
        };
        let mut tickets = Vec::with_capacity(batch.records.len());
        for (ticket, record) in batch.records {
            let dirty_block_count = self.index.usage.dirty_block_count;
            self.index.apply_journal_record(&record, batch.batch_sequence);
            if cfg!(debug_assertions) {
                self.assert_effect_of_record(&record, dirty_block_count);
            }
            self.release_in_flight_state_of_record(ticket, &record);
            assert!(ticket > self.last_durable_record_ticket, "tickets become durable in order");
            self.last_durable_record_ticket = ticket;
            tickets.push(ticket);
        }
        self.free_unreferenced_blocks();
        if cfg!(debug_assertions) {
            self.assert_ended_work_holds_nothing();
        }
        Ok(tickets)
    }

    fn release_in_flight_state_of_record(&mut self, ticket: JournalTicket, record: &JournalRecord) {
        match record {
            JournalRecord::Write(w) => {
                // This write is in the index now, so remove it from `pending_writes_by_file_scope`.
                // That map exists only so that the check for outdated writes
                // (`min_writable_generation`) also covers writes that are not in the index yet.
                let scope = self.index.file_scope_of_chunk((w.inode, w.chunk));
                if let Some(pending_writes) = self.pending_writes_by_file_scope.get_mut(&scope) {
                    pending_writes.write_count -= 1;
                    if pending_writes.write_count == 0 {
                        self.pending_writes_by_file_scope.remove(&scope);
                    }
                }
                if let Some(id) = self.writes_awaiting_durability.remove(&ticket) {
                    self.finish_write(id);
                }
            }
            JournalRecord::Freeze { pg, .. }
            | JournalRecord::Thaw { pg, .. }
            | JournalRecord::Release { pg, .. }
            | JournalRecord::Discard { pg, .. } => {
                let i = usize::from(pg.0);
                self.pending_record_count_by_pg[i] -= 1;
                if self.pending_record_count_by_pg[i] == 0 {
                    self.frozen_epoch_by_pg[i] = self.index.pg_frozen_epoch(*pg);
                }
            }
            JournalRecord::EvictChunk { .. } => {
                self.evicting_block_count_by_ticket.remove(&ticket);
            }
            _ => {}
        }
        if let Some(scope) = file_scope_of_control_record(record)
            && let Some(pending) = self.pending_inode_changes.get_mut(&scope)
        {
            pending.pending_record_count -= 1;
            if pending.pending_record_count == 0 {
                self.pending_inode_changes.remove(&scope);
            }
        }
    }

    /// Ends a write: removes it from `writes_in_flight`, unlocks its blocks, and releases the space
    /// that was reserved for it.
    pub(crate) fn finish_write(&mut self, id: WriteId) -> Option<InFlightWrite> {
        let w = self.writes_in_flight.remove(&id)?;
        let key = (w.op.inode, w.op.chunk);
        if let Some(list) = self.locked_blocks.get_mut(&key) {
            list.retain(|(_, other)| *other != id);
            if list.is_empty() {
                self.locked_blocks.remove(&key);
            }
        }
        if !w.is_from_primary {
            self.request_sequences_in_flight.remove(&(w.op.session, w.op.request_sequence));
        }
        self.reserved_index_bytes -= w.reserved_index_bytes;
        if !w.is_record_appended {
            self.reserved_journal_pages -= w.reserved_journal_pages;
        }
        if w.is_data_in_journal {
            self.blocks_reserved_for_relocation -= w.blocks_in_chunk.len() as u32;
        }
        Some(w)
    }

    // --- Freeing device blocks once no running read can use them any more ---

    /// Frees the blocks that the index no longer refers to, as soon as no running read can use them
    /// (I11).
    pub(crate) fn free_unreferenced_blocks(&mut self) {
        for run in std::mem::take(&mut self.index.runs_pending_free) {
            self.deferred_free_block_count += u64::from(run.block_count);
            self.frees_waiting_for_older_reads
                .push_back((self.next_operation_id, DeferredFreeSpace::Blocks(run)));
        }
        self.run_deferred_frees();
    }
    pub(crate) fn run_deferred_frees(&mut self) {
        let oldest = self.open_read_guard_ids.first().copied().unwrap_or(u64::MAX);
        while self.frees_waiting_for_older_reads.front().is_some_and(|(tag, _)| *tag <= oldest) {
            match self.frees_waiting_for_older_reads.pop_front() {
                Some((_, DeferredFreeSpace::Blocks(run))) => {
                    self.deferred_free_block_count -= u64::from(run.block_count);
                    self.alloc.release(run);
                }
                Some((_, DeferredFreeSpace::JournalTo(at))) => {
                    if cfg!(debug_assertions) {
                        self.assert_journal_is_unused_before(at);
                    }
                    self.journal.reclaim_pages_before(at)
                }
                None => break,
            }
        }
    }
    pub(crate) fn new_read_guard(&mut self) -> BlockReadGuard {
        let id = self.next_operation_id;
        self.next_operation_id += 1;
        self.open_read_guard_ids.insert(id);
        BlockReadGuard(id)
    }
    /// Reports that a read has finished its device I/O. The guard kept the read's blocks from being
    /// reused. Blocks that were freed meanwhile become reusable once all reads that began before
    /// their freeing have ended.
    pub fn release_read_guard(&mut self, guard: BlockReadGuard) {
        assert!(
            self.open_read_guard_ids.remove(&guard.0),
            "a guard is released once, to its own store"
        );
        self.run_deferred_frees();
    }

    // --- Appending records to the journal, and checking that it has room for them ---

    /// Appends the journal record of a control operation, such as a truncate or the start of a
    /// flush.
    pub(crate) fn append_control_record(
        &mut self,
        record: JournalRecord,
    ) -> Result<JournalTicket, ControlOperationError> {
        self.append_control_record_with(record, |_| {})
    }

    /// Like [`Self::append_control_record`]. If the record concerns one inode and is not an
    /// eviction, `update_pending` notes its effect in the inode's `PendingInodeChanges`. Later
    /// writes are then checked against the record even before it is durable.
    pub(crate) fn append_control_record_with(
        &mut self,
        record: JournalRecord,
        update_pending: impl FnOnce(&mut PendingInodeChanges),
    ) -> Result<JournalTicket, ControlOperationError> {
        if self.has_device_failed {
            return Err(ControlOperationError::Failed);
        }
        if !self.journal.has_room_for_record(JournalRecordPriority::Control, 0) {
            return Err(ControlOperationError::Wait(MutationWaitReason::Journal));
        }
        if self.journal.is_backlogged() {
            return Err(ControlOperationError::Wait(MutationWaitReason::Backlog));
        }
        let scope = file_scope_of_control_record(&record);
        let ticket = self.journal.append(record, Vec::new(), true, false);
        if let Some(scope) = scope {
            let (min_writable_generation, layout_version) = self
                .index
                .entries_by_inode_and_pg
                .get(&scope)
                .map_or((Generation(0), LayoutVersion(0)), |i| {
                    (i.min_writable_generation, i.layout_version)
                });
            let entry = self.pending_inode_changes.entry(scope).or_insert(PendingInodeChanges {
                min_writable_generation,
                layout_version,
                pending_record_count: 0,
                last_record_ticket: ticket,
            });
            entry.pending_record_count += 1;
            entry.last_record_ticket = ticket;
            update_pending(entry);
        }
        Ok(ticket)
    }

    pub(crate) fn check_journal_room(&self, data_pages: u32) -> Result<(), WriteError> {
        if self.has_device_failed {
            return Err(WriteError::Failed);
        }
        if !self.journal.has_room_for_record(
            JournalRecordPriority::Data,
            self.reserved_journal_pages + data_pages,
        ) {
            return Err(WriteError::Wait(MutationWaitReason::Journal));
        }
        if self.journal.is_backlogged() {
            return Err(WriteError::Wait(MutationWaitReason::Backlog));
        }
        Ok(())
    }
}

/// Returns the inode and placement group that a journal record changes, if the record is a control
/// operation on one inode, such as a truncate. Evictions don't count. Until such a record is
/// durable, it is counted in that inode's `PendingInodeChanges`.
fn file_scope_of_control_record(record: &JournalRecord) -> Option<FileScopeInPg> {
    match record {
        JournalRecord::Seal { scope, .. }
        | JournalRecord::FlushAborted { scope, .. }
        | JournalRecord::Layout { scope, .. }
        | JournalRecord::MinGeneration { scope, .. }
        | JournalRecord::DropInode { scope } => Some(*scope),
        JournalRecord::CopyScope { pg, state } => {
            Some(FileScopeInPg { inode: state.inode, pg: *pg })
        }
        JournalRecord::FlushDone { pg, done } => Some(FileScopeInPg { inode: done.inode, pg: *pg }),
        _ => None,
    }
}
