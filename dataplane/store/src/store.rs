//! The store's state, its opening, and the journal's cycle: take a batch, have it written, apply it
//! (I1).

use crate::alloc::Allocator;
use crate::checkpoint::Checkpoint;
use crate::device::OpenDevice;
use crate::error::{CompletionError, ControlError, OpenError, WaitFor, WriteError};
use crate::extent::BlockRun;
use crate::geometry::{Geometry, Identity};
use crate::handover_cache::HandoverCache;
use crate::index::{ChunkKey, Index};
use crate::journal::{InFlightBatch, Journal, JournalQuota};
use crate::record::Record;
use crate::types::*;
use crate::unwritten::Unwritten;
use ebb_dataplane_protocol::*;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

/// Maximum bytes of RAM for the index, unless [`Store::set_memory_limit`] sets another limit.
pub const MEMORY_BYTES_DEFAULT: u64 = 144 << 20;
/// Maximum number of serialised index bytes that may wait to be written to a running checkpoint.
/// Above that, no new journal batch is started.
const CHECKPOINT_BACKLOG_BYTES_MAX: usize = 8 << 20;

/// A write that was planned and is not durable yet.
#[derive(Debug)]
pub(crate) struct InFlightWrite {
    pub(crate) op: WriteOp,
    /// The write came from the placement group's primary, which has already checked it.
    pub(crate) is_from_primary: bool,
    pub(crate) scope: Scope,
    pub(crate) blocks: Range<u32>,
    pub(crate) runs: Vec<BlockRun>,
    pub(crate) in_journal: bool,
    pub(crate) guard: Option<ReadGuard>,
    pub(crate) is_dropped: bool,
    pub(crate) index_bytes: u64,
    pub(crate) is_committed: bool,
    pub(crate) journal_pages: u32,
}

/// A cache fill (a write of blocks fetched from S3) that was planned and is not committed yet.
#[derive(Debug)]
pub(crate) struct InFlightFill {
    pub(crate) op: FillOp,
    pub(crate) scope: Scope,
    pub(crate) runs: Vec<BlockRun>,
    pub(crate) is_dropped: bool,
    pub(crate) index_bytes: u64,
}

/// An inode's minimum write generation and layout version in one placement group, as they will be
/// once its appended control records are durable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingControl {
    pub(crate) min_generation: Generation,
    pub(crate) layout: LayoutVersion,
    pub(crate) pending_records: u32,
    pub(crate) last_ticket: Ticket,
}

/// Tracks an inode's writes in one placement group that are appended to the journal but not durable
/// yet.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PendingWrites {
    /// The highest write generation among the writes that were appended since `write_count` was
    /// last 0.
    pub(crate) highest_generation: Generation,
    write_count: u32,
}

impl PendingWrites {
    pub(crate) fn add_write(&mut self, generation: Generation) {
        self.highest_generation = self.highest_generation.max(generation);
        self.write_count += 1;
    }
}

/// Data blocks or journal space that can be reused only after all reads that were running when it
/// was released have ended.
#[derive(Debug)]
pub(crate) enum DeferredFree {
    Blocks(BlockRun),
    JournalTo(u64),
}

/// One core's store. The crate's documentation describes the path of a write.
#[derive(Debug)]
pub struct Store {
    pub(crate) geometry: Geometry,
    pub(crate) identity: Identity,
    /// Number of the live checkpoint.
    pub(crate) checkpoint_number: u64,
    pub(crate) journal: Journal,
    pub(crate) index: Index,
    pub(crate) alloc: Allocator,
    pub(crate) writes: BTreeMap<WriteId, InFlightWrite>,
    pub(crate) fills: BTreeMap<FillId, InFlightFill>,
    /// For each chunk, the block ranges that writes have locked. A write holds its lock from
    /// `begin_write` until it is durable.
    pub(crate) locked_blocks: BTreeMap<ChunkKey, Vec<(Range<u32>, WriteId)>>,
    /// The session and sequence number of each client write in flight, to detect a duplicate that
    /// arrives meanwhile.
    pub(crate) sequences_in_flight: BTreeSet<(SessionId, Sequence)>,
    /// The writes whose record is appended but not durable yet, by journal ticket.
    pub(crate) committed_writes: BTreeMap<Ticket, WriteId>,
    pub(crate) pending_controls: BTreeMap<Scope, PendingControl>,
    pub(crate) pending_writes: BTreeMap<Scope, PendingWrites>,
    /// For each placement group, the epoch in which it was frozen, if it is. Includes freezes that
    /// are not durable yet.
    pub(crate) freeze_epochs: Vec<Option<PgEpoch>>,
    /// For each placement group, the number of its freeze, thaw, release and discard records that
    /// are not durable yet.
    pub(crate) pending_group_records: Vec<u32>,
    /// Number of data blocks that are reserved for small writes in flight. Their data goes into the
    /// journal first, and needs these blocks when it is moved out.
    pub(crate) blocks_reserved_for_relocation: u32,
    /// Bytes of index space that are reserved for the writes, cache fills and copied blocks in
    /// flight.
    pub(crate) reserved_index_bytes: u64,
    pub(crate) memory_bytes_max: u64,
    /// The number of clean blocks that each eviction frees once it is durable, by journal ticket.
    pub(crate) evicting_blocks: BTreeMap<Ticket, u64>,
    /// A journal batch that is durable but not applied yet.
    unapplied_batch: Option<InFlightBatch>,
    /// Number of journal pages that are reserved for writes and cache fills that are not committed
    /// yet.
    pub(crate) reserved_journal_pages: u32,
    pub(crate) open_read_guards: BTreeSet<u64>,
    pub(crate) next_id: u64,
    pub(crate) deferred_frees: VecDeque<(u64, DeferredFree)>,
    pub(crate) deferred_blocks: u64,
    pub(crate) checkpoint: Checkpoint,
    pub(crate) durable_ticket: Ticket,
    pub(crate) completed_checkpoints: u64,
    pub(crate) failed: bool,
    /// Clean data of placement groups that other nodes hold now.
    pub(crate) handover_cache: HandoverCache,
}

impl Store {
    /// Recovers the store from superblock, checkpoint and journal, and rebuilds the bitmap. Returns
    /// the reason if the device can't be opened.
    pub fn open(device: &mut dyn OpenDevice, cluster: ClusterId) -> Result<Self, OpenError> {
        let recovered = crate::recovery::recover(device, Some(cluster))?;
        crate::recovery::repair_superblocks(device, &recovered)?;
        let crate::recovery::RecoveredStore { superblock, index, alloc, journal, .. } = recovered;
        let identity = Identity { node: index.node, ..superblock.identity };
        let frozen: Vec<_> = index.pgs.iter().map(|p| p.frozen).collect();
        let pg_pending = vec![0; frozen.len()];
        Ok(Self {
            geometry: superblock.geometry,
            identity,
            checkpoint_number: superblock.number,
            journal,
            index,
            alloc,
            writes: BTreeMap::new(),
            fills: BTreeMap::new(),
            locked_blocks: BTreeMap::new(),
            sequences_in_flight: BTreeSet::new(),
            committed_writes: BTreeMap::new(),
            pending_controls: BTreeMap::new(),
            pending_writes: BTreeMap::new(),
            freeze_epochs: frozen,
            pending_group_records: pg_pending,
            blocks_reserved_for_relocation: 0,
            reserved_index_bytes: 0,
            memory_bytes_max: MEMORY_BYTES_DEFAULT,
            evicting_blocks: BTreeMap::new(),
            unapplied_batch: None,
            reserved_journal_pages: 0,
            open_read_guards: BTreeSet::new(),
            next_id: 1,
            deferred_frees: VecDeque::new(),
            deferred_blocks: 0,
            checkpoint: Checkpoint::Idle,
            durable_ticket: Ticket(0),
            completed_checkpoints: 0,
            failed: false,
            handover_cache: HandoverCache::default(),
        })
    }

    /// Cluster, node and id of the store.
    pub fn identity(&self) -> Identity {
        Identity { node: self.index.node, ..self.identity }
    }
    /// The sizes of the store's areas on the device.
    pub fn geometry(&self) -> Geometry {
        self.geometry
    }
    /// Limits the RAM of index and bitmap. At the limit, new data has to wait for evictions.
    pub fn set_memory_limit(&mut self, bytes: u64) {
        self.memory_bytes_max = bytes;
    }
    /// Tells the store that the device was never written from byte `hole` on, except where blocks
    /// are in use. Returns the handle from which a background thread takes the ranges to fill with
    /// zeros, or `None` if there are no such ranges.
    pub fn reserve_for_zero_fill(&mut self, hole: u64) -> Option<Arc<Unwritten>> {
        let start = self.geometry.data_start();
        let end = start + u64::from(self.geometry.data_blocks()) * BLOCK as u64;
        if hole >= end {
            return None;
        }
        let first = (hole.saturating_sub(start) / BLOCK as u64) as u32;
        self.alloc.reserve_for_zero_fill(first, |regions| Unwritten::new(start..end, regions))
    }
    /// Marks the store as failed after a failed device write or sync. From now on every mutation is
    /// refused and no journal batch is returned. Only opening the device again ends this.
    pub fn fail(&mut self) {
        self.failed = true;
    }
    /// Whether [`Store::fail`] was called.
    pub fn failed(&self) -> bool {
        self.failed
    }

    /// How full the store is, and the size of its index.
    pub fn stats(&self) -> StoreStats {
        let pinned: BTreeSet<InodeId> =
            self.index.pgs.iter().flat_map(|p| p.pinned_chunks_by_inode.keys().copied()).collect();
        StoreStats { pinned_inodes: pinned.len() as u64, ..self.stats_without_pins() }
    }
    /// Returns the share of the capacity that can't be evicted, in thousandths: like
    /// [`StoreStats::dirty_permille`], but including the blocks of writes in flight. Takes constant
    /// time.
    pub fn unevictable_permille(&self) -> u16 {
        let s = self.stats_without_pins();
        let taken = s.capacity_bytes.saturating_sub(s.free_bytes + s.clean_bytes + s.waiting_bytes);
        StoreStats { dirty_bytes: taken.max(s.dirty_bytes), ..s }.dirty_permille()
    }
    fn stats_without_pins(&self) -> StoreStats {
        const B: u64 = BLOCK as u64;
        StoreStats {
            capacity_bytes: u64::from(self.alloc.capacity()) * B,
            free_bytes: (u64::from(self.available_blocks()) + self.handover_cache.blocks()) * B,
            handover_bytes: self.handover_cache.blocks() * B,
            dirty_bytes: self.index.counters.dirty_blocks * B,
            clean_bytes: self.index.counters.clean_blocks * B,
            pinned_inodes: 0,
            in_journal_bytes: self.index.live_journal_blocks.len() as u64 * B,
            journal_bytes: self.geometry.journal_bytes,
            journal_used_bytes: u64::from(self.journal.used_pages()) * B,
            inodes: self.index.inodes.len() as u64,
            chunks: self.index.chunks.len() as u64,
            extents: self.index.counters.extents,
            index_bytes: self.index.counters.encoded_bytes,
            index_bytes_max: self.index_bytes_max(),
            memory_bytes: self.index.memory_bytes() + self.alloc.memory_bytes() as u64,
            memory_bytes_max: self.memory_bytes_max,
            batches: self.journal.batches,
            records: self.journal.records,
            checkpoints: self.completed_checkpoints,
            waiting_bytes: self.deferred_blocks * B,
        }
    }
    pub(crate) fn index_bytes_max(&self) -> u64 {
        crate::capture::capacity(self.geometry.checkpoint_bytes, self.index.pgs.len())
    }
    /// Returns the number of free blocks that aren't reserved. One data block is reserved for each
    /// block of file data in the journal; otherwise a full device could never complete a
    /// checkpoint.
    pub(crate) fn available_blocks(&self) -> u32 {
        self.alloc
            .free_blocks()
            .saturating_sub(self.index.live_journal_blocks.len() as u32)
            .saturating_sub(self.blocks_reserved_for_relocation)
    }

    // --- the journal ----------------------------------------------------------------------------

    /// Returns how many records wait for a journal batch, and whether a caller waits for any of
    /// them. If no caller does, as with cache fills, the batch may be delayed to collect more
    /// records.
    pub fn pending(&self) -> Pending {
        let (records, urgent) = self.journal.waiting_counts();
        Pending { records, urgent: urgent > 0 }
    }

    /// Returns the sequence number of the next journal batch. It grows by one per batch, across
    /// restarts.
    pub fn batch_sequence(&self) -> u64 {
        self.journal.applied_position.sequence
    }

    /// Returns the next journal batch for the caller to write. `None`: no record waits, a batch is
    /// in flight, or the checkpoint must make progress first.
    pub fn take_batch(&mut self) -> Option<JournalBatch> {
        let backlog = self.index.capture.as_ref().map_or(0, |c| c.unwritten_bytes.len());
        if self.failed || backlog > CHECKPOINT_BACKLOG_BYTES_MAX {
            return None;
        }
        let batch = self.journal.take_batch()?;
        self.alloc.record_batch_written();
        Some(batch)
    }

    /// Records that a journal batch is durable, so that `take_batch` can return the next batch to
    /// write meanwhile. No other method may be called before `batch_durable`.
    pub fn batch_written(&mut self, id: BatchId) -> Result<(), CompletionError> {
        let unknown = self.journal.in_flight.as_ref().is_none_or(|b| b.sequence != id.0);
        if unknown || self.unapplied_batch.is_some() {
            return Err(CompletionError::Batch(id));
        }
        self.unapplied_batch = self.journal.complete_batch();
        Ok(())
    }

    /// Applies a durable journal batch to the index, and returns the tickets of its records in
    /// order. Send the acks in this order: a torn batch loses all of its records or none, and never
    /// those of an earlier batch.
    pub fn batch_durable(&mut self, id: BatchId) -> Result<Vec<Ticket>, CompletionError> {
        if self.unapplied_batch.as_ref().is_none_or(|b| b.sequence != id.0) {
            self.batch_written(id)?;
        }
        let Some(batch) = self.unapplied_batch.take() else {
            return Err(CompletionError::Batch(id));
        };
        let mut tickets = Vec::with_capacity(batch.entries.len());
        for (ticket, record) in batch.entries {
            let left = self.extents_for_handover(&record);
            self.index.apply(&record, batch.sequence);
            self.update_handover_cache(left, &record);
            self.after_apply(ticket, &record);
            assert!(ticket > self.durable_ticket, "tickets become durable in order");
            self.durable_ticket = ticket;
            tickets.push(ticket);
        }
        self.free_released_blocks();
        Ok(tickets)
    }

    fn after_apply(&mut self, ticket: Ticket, record: &Record) {
        match record {
            Record::Write(w) => {
                // The index now has this write's generation, so the write no longer needs to be
                // tracked as pending.
                let scope = self.index.scope_of((w.inode, w.chunk));
                if let Some(pending_writes) = self.pending_writes.get_mut(&scope) {
                    pending_writes.write_count -= 1;
                    if pending_writes.write_count == 0 {
                        self.pending_writes.remove(&scope);
                    }
                }
                if let Some(id) = self.committed_writes.remove(&ticket) {
                    self.finish_write(id);
                }
            }
            Record::Freeze { pg, .. }
            | Record::Thaw { pg, .. }
            | Record::Release { pg, .. }
            | Record::Discard { pg, .. } => {
                let i = usize::from(pg.0);
                self.pending_group_records[i] -= 1;
                if self.pending_group_records[i] == 0 {
                    self.freeze_epochs[i] = self.index.frozen(*pg);
                }
            }
            Record::EvictChunk { .. } => {
                self.evicting_blocks.remove(&ticket);
            }
            _ => {}
        }
        if let Some(scope) = control_scope(record)
            && let Some(head) = self.pending_controls.get_mut(&scope)
        {
            head.pending_records -= 1;
            if head.pending_records == 0 {
                self.pending_controls.remove(&scope);
            }
        }
    }

    /// Ends a write: releases its locks and removes its plan.
    pub(crate) fn finish_write(&mut self, id: WriteId) -> Option<InFlightWrite> {
        let w = self.writes.remove(&id)?;
        let key = (w.op.inode, w.op.chunk);
        if let Some(list) = self.locked_blocks.get_mut(&key) {
            list.retain(|(_, other)| *other != id);
            if list.is_empty() {
                self.locked_blocks.remove(&key);
            }
        }
        if !w.is_from_primary {
            self.sequences_in_flight.remove(&(w.op.session, w.op.sequence));
        }
        self.reserved_index_bytes -= w.index_bytes;
        if !w.is_committed {
            self.reserved_journal_pages -= w.journal_pages;
        }
        if w.in_journal {
            self.blocks_reserved_for_relocation -= w.blocks.len() as u32;
        }
        Some(w)
    }

    // --- freeing space ------------------------------------------------------------------------

    /// Frees the blocks that the index no longer refers to, as soon as no running read can use them
    /// (I11).
    pub(crate) fn free_released_blocks(&mut self) {
        for run in std::mem::take(&mut self.index.released_runs) {
            self.deferred_blocks += u64::from(run.blocks);
            self.deferred_frees.push_back((self.next_id, DeferredFree::Blocks(run)));
        }
        self.run_deferred_frees();
    }
    pub(crate) fn run_deferred_frees(&mut self) {
        let oldest = self.open_read_guards.first().copied().unwrap_or(u64::MAX);
        while self.deferred_frees.front().is_some_and(|(tag, _)| *tag <= oldest) {
            match self.deferred_frees.pop_front() {
                Some((_, DeferredFree::Blocks(run))) => {
                    self.deferred_blocks -= u64::from(run.blocks);
                    self.alloc.release(run);
                }
                Some((_, DeferredFree::JournalTo(at))) => self.journal.release_to(at),
                None => break,
            }
        }
    }
    pub(crate) fn new_read_guard(&mut self) -> ReadGuard {
        let id = self.next_id;
        self.next_id += 1;
        self.open_read_guards.insert(id);
        ReadGuard(id)
    }
    /// Releases a read's guard once its device I/O is done, so that blocks that were freed
    /// meanwhile can be reused.
    pub fn release(&mut self, guard: ReadGuard) {
        assert!(
            self.open_read_guards.remove(&guard.0),
            "a guard is released once, to its own store"
        );
        self.run_deferred_frees();
    }

    // --- appending -------------------------------------------------------------------------------

    /// Appends a control record to the journal. `head` updates the inode's pending minimum write
    /// generation or layout version, so that later writes are checked against the record before it
    /// is durable.
    pub(crate) fn append_control_record(
        &mut self,
        record: Record,
        urgent: bool,
        head: impl FnOnce(&mut PendingControl),
    ) -> Result<Ticket, ControlError> {
        if self.failed {
            return Err(ControlError::Failed);
        }
        if !self.journal.has_capacity(JournalQuota::Control, 0) {
            return Err(ControlError::Wait(WaitFor::Journal));
        }
        if self.journal.is_backlogged() {
            return Err(ControlError::Wait(WaitFor::Backlog));
        }
        let scope = control_scope(&record);
        let ticket = self.journal.append(record, Vec::new(), urgent, false);
        if let Some(scope) = scope {
            let (min_generation, layout) = self
                .index
                .inodes
                .get(&scope)
                .map_or((Generation(0), LayoutVersion(0)), |i| (i.min_generation, i.layout));
            let entry = self.pending_controls.entry(scope).or_insert(PendingControl {
                min_generation,
                layout,
                pending_records: 0,
                last_ticket: ticket,
            });
            entry.pending_records += 1;
            entry.last_ticket = ticket;
            head(entry);
        }
        Ok(ticket)
    }

    pub(crate) fn check_journal_room(&self, data_pages: u32) -> Result<(), WriteError> {
        if self.failed {
            return Err(WriteError::Failed);
        }
        if !self.journal.has_capacity(JournalQuota::Data, self.reserved_journal_pages + data_pages)
        {
            return Err(WriteError::Wait(WaitFor::Journal));
        }
        if self.journal.is_backlogged() {
            return Err(WriteError::Wait(WaitFor::Backlog));
        }
        Ok(())
    }
}

/// Returns the inode and placement group that a control record changes. The record is counted in
/// their `PendingControl` until it is durable.
fn control_scope(record: &Record) -> Option<Scope> {
    match record {
        Record::Seal { scope, .. }
        | Record::FlushAborted { scope, .. }
        | Record::Layout { scope, .. }
        | Record::MinGeneration { scope, .. }
        | Record::DropInode { scope } => Some(*scope),
        Record::CopyScope { pg, state } => Some(Scope { inode: state.inode, pg: *pg }),
        Record::FlushDone { pg, done } => Some(Scope { inode: done.inode, pg: *pg }),
        _ => None,
    }
}
