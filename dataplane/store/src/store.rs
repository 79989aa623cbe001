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
use crate::journal::{InFlight, Journal, Share};
use crate::record::Record;
use crate::types::*;
use crate::unwritten::Unwritten;
use ebb_dataplane_protocol::*;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

/// RAM that the index may take, unless [`Store::set_memory_limit`] sets another limit.
pub const MEMORY_BYTES_DEFAULT: u64 = 144 << 20;
/// No batch is closed while more than this waits to be written to a checkpoint.
const CAPTURE_BACKLOG_BYTES: usize = 8 << 20;

/// A write that was planned and is not durable yet.
#[derive(Debug)]
pub(crate) struct InFlightWrite {
    pub(crate) op: WriteOp,
    /// The write came from the group's primary, which has already checked it.
    pub(crate) shipped: bool,
    pub(crate) scope: Scope,
    pub(crate) blocks: Range<u32>,
    pub(crate) runs: Vec<BlockRun>,
    pub(crate) in_journal: bool,
    pub(crate) guard: Option<ReadGuard>,
    pub(crate) dropped: bool,
    pub(crate) index_bytes: u64,
    pub(crate) committed: bool,
    pub(crate) journal_pages: u32,
}

/// A fill that was planned and not committed.
#[derive(Debug)]
pub(crate) struct InFlightFill {
    pub(crate) op: FillOp,
    pub(crate) scope: Scope,
    pub(crate) runs: Vec<BlockRun>,
    pub(crate) dropped: bool,
    pub(crate) index_bytes: u64,
}

/// A scope's minimum generation and layout version, including its control records that are appended
/// but not durable yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingControl {
    pub(crate) min_generation: Generation,
    pub(crate) layout: LayoutVersion,
    pub(crate) pending: u32,
    pub(crate) last: Ticket,
}

/// The generations of a scope's writes that are appended but not durable yet.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PendingWrites {
    /// The highest generation of a write since `pending` was last 0.
    pub(crate) highest: Generation,
    pending: u32,
}

impl PendingWrites {
    pub(crate) fn take(&mut self, generation: Generation) {
        self.highest = self.highest.max(generation);
        self.pending += 1;
    }
}

/// A resource that is freed when every read that began before it was released has ended.
#[derive(Debug)]
pub(crate) enum Deferred {
    Blocks(BlockRun),
    JournalTo(u64),
}

/// One core's store. The crate's documentation describes the path of a write.
#[derive(Debug)]
pub struct Store {
    pub(crate) geometry: Geometry,
    pub(crate) identity: Identity,
    /// Number of the live checkpoint.
    pub(crate) number: u64,
    pub(crate) journal: Journal,
    pub(crate) index: Index,
    pub(crate) alloc: Allocator,
    pub(crate) writes: BTreeMap<WriteId, InFlightWrite>,
    pub(crate) fills: BTreeMap<FillId, InFlightFill>,
    /// Blocks locked by writes from begin to durable.
    pub(crate) locks: BTreeMap<ChunkKey, Vec<(Range<u32>, WriteId)>>,
    /// (session, sequence) of the writes in flight.
    pub(crate) sequences: BTreeSet<(SessionId, Sequence)>,
    /// Committed writes by ticket.
    pub(crate) committed: BTreeMap<Ticket, WriteId>,
    pub(crate) pending_controls: BTreeMap<Scope, PendingControl>,
    pub(crate) pending_writes: BTreeMap<Scope, PendingWrites>,
    /// The freeze of each group, including freezes that are appended but not durable.
    pub(crate) frozen: Vec<Option<PgEpoch>>,
    /// Freeze, thaw and release records that are not durable yet, per group.
    pub(crate) pg_pending: Vec<u32>,
    /// Blocks that in-journal writes in flight will need when they are relocated.
    pub(crate) reserved_for_relocation: u32,
    /// Index bytes that writes and fills in flight may add.
    pub(crate) reserved_index: u64,
    pub(crate) memory_bytes_max: u64,
    /// Clean blocks that are being evicted, by ticket.
    pub(crate) evicting: BTreeMap<Ticket, u64>,
    /// A batch that is durable but not applied yet.
    written: Option<InFlight>,
    /// Journal pages that writes and fills in flight will take.
    pub(crate) reserved_pages: u32,
    pub(crate) guards: BTreeSet<u64>,
    pub(crate) next_id: u64,
    pub(crate) deferred: VecDeque<(u64, Deferred)>,
    pub(crate) deferred_blocks: u64,
    pub(crate) checkpoint: Checkpoint,
    pub(crate) durable: Ticket,
    pub(crate) checkpoints: u64,
    pub(crate) failed: bool,
    /// Clean data of groups that other nodes hold now.
    pub(crate) handover_cache: HandoverCache,
}

impl Store {
    /// Recovers the store from superblock, checkpoint and journal, and rebuilds the bitmap. Returns
    /// the reason if the device can't be opened.
    pub fn open(device: &mut dyn OpenDevice, cluster: ClusterId) -> Result<Self, OpenError> {
        let recovered = crate::recovery::recover(device, Some(cluster))?;
        crate::recovery::repair_superblocks(device, &recovered)?;
        let crate::recovery::Recovered { superblock, index, alloc, journal, .. } = recovered;
        let identity = Identity { node: index.node, ..superblock.identity };
        let frozen: Vec<_> = index.pgs.iter().map(|p| p.frozen).collect();
        let pg_pending = vec![0; frozen.len()];
        Ok(Self {
            geometry: superblock.geometry,
            identity,
            number: superblock.number,
            journal,
            index,
            alloc,
            writes: BTreeMap::new(),
            fills: BTreeMap::new(),
            locks: BTreeMap::new(),
            sequences: BTreeSet::new(),
            committed: BTreeMap::new(),
            pending_controls: BTreeMap::new(),
            pending_writes: BTreeMap::new(),
            frozen,
            pg_pending,
            reserved_for_relocation: 0,
            reserved_index: 0,
            memory_bytes_max: MEMORY_BYTES_DEFAULT,
            evicting: BTreeMap::new(),
            written: None,
            reserved_pages: 0,
            guards: BTreeSet::new(),
            next_id: 1,
            deferred: VecDeque::new(),
            deferred_blocks: 0,
            checkpoint: Checkpoint::Idle,
            durable: Ticket(0),
            checkpoints: 0,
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
    /// Declares that the device was never written from byte `hole` on, except where blocks are in
    /// use. The returned value tells the caller which ranges to fill with zeros. `None`: there are
    /// none.
    pub fn leave_unwritten(&mut self, hole: u64) -> Option<Arc<Unwritten>> {
        let start = self.geometry.data_start();
        let end = start + u64::from(self.geometry.data_blocks()) * BLOCK as u64;
        if hole >= end {
            return None;
        }
        let first = (hole.saturating_sub(start) / BLOCK as u64) as u32;
        self.alloc.leave_unwritten(first, |regions| Unwritten::new(start..end, regions))
    }
    /// Marks the store as failed after a failed device write or sync. From now on every mutation is
    /// refused and no batch is returned. Only opening the device again ends this.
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
            self.index.pgs.iter().flat_map(|p| p.pinned.keys().copied()).collect();
        StoreStats { pinned_inodes: pinned.len() as u64, ..self.stats_without_pins() }
    }
    /// [`StoreStats::dirty_permille`], with the blocks of writes in flight. Takes constant time.
    pub fn taken_permille(&self) -> u16 {
        let s = self.stats_without_pins();
        let taken = s.capacity_bytes.saturating_sub(s.free_bytes + s.clean_bytes + s.waiting_bytes);
        StoreStats { dirty_bytes: taken.max(s.dirty_bytes), ..s }.dirty_permille()
    }
    fn stats_without_pins(&self) -> StoreStats {
        const B: u64 = BLOCK as u64;
        StoreStats {
            capacity_bytes: u64::from(self.alloc.capacity()) * B,
            free_bytes: (u64::from(self.available()) + self.handover_cache.blocks()) * B,
            handover_bytes: self.handover_cache.blocks() * B,
            dirty_bytes: self.index.counters.dirty_blocks * B,
            clean_bytes: self.index.counters.clean_blocks * B,
            pinned_inodes: 0,
            in_journal_bytes: self.index.in_journal.len() as u64 * B,
            journal_bytes: self.geometry.journal_bytes,
            journal_used_bytes: u64::from(self.journal.used_pages()) * B,
            inodes: self.index.inodes.len() as u64,
            chunks: self.index.chunks.len() as u64,
            extents: self.index.counters.extents,
            index_bytes: self.index.counters.encoded,
            index_bytes_max: self.index_bytes_max(),
            memory_bytes: self.index.memory_bytes() + self.alloc.memory_bytes() as u64,
            memory_bytes_max: self.memory_bytes_max,
            batches: self.journal.batches,
            records: self.journal.records,
            checkpoints: self.checkpoints,
            waiting_bytes: self.deferred_blocks * B,
        }
    }
    pub(crate) fn index_bytes_max(&self) -> u64 {
        crate::capture::capacity(self.geometry.checkpoint_bytes, self.index.pgs.len())
    }
    /// Free blocks that aren't reserved. Each live in-journal block needs a data block when the
    /// journal wraps, or a full device could never complete a checkpoint.
    pub(crate) fn available(&self) -> u32 {
        self.alloc
            .free_blocks()
            .saturating_sub(self.index.in_journal.len() as u32)
            .saturating_sub(self.reserved_for_relocation)
    }

    // --- the journal ----------------------------------------------------------------------------

    /// Records that wait for a batch, and whether a caller waits for one of them. If not, all are
    /// lazy records such as fills, and their batch may wait for more records.
    pub fn pending(&self) -> Pending {
        let (records, urgent) = self.journal.waiting_counts();
        Pending { records, urgent: urgent > 0 }
    }

    /// Sequence of the next batch. It grows by one per batch, across restarts.
    pub fn batch_sequence(&self) -> u64 {
        self.journal.applied.sequence
    }

    /// Closes the open batch. `None`: no record waits, a batch is in flight, or the journal or the
    /// checkpoint must be driven first.
    pub fn take_batch(&mut self) -> Option<JournalBatch> {
        let backlog = self.index.capture.as_ref().map_or(0, |c| c.out.len());
        if self.failed || backlog > CAPTURE_BACKLOG_BYTES {
            return None;
        }
        let batch = self.journal.take()?;
        self.alloc.batch();
        Some(batch)
    }

    /// Notes that the batch is durable, so that `take_batch` can return the next one to write
    /// meanwhile. No other method may be called before `batch_durable`.
    pub fn batch_written(&mut self, id: BatchId) -> Result<(), CompletionError> {
        let unknown = self.journal.in_flight.as_ref().is_none_or(|b| b.sequence != id.0);
        if unknown || self.written.is_some() {
            return Err(CompletionError::Batch(id));
        }
        self.written = self.journal.complete();
        Ok(())
    }

    /// Applies a durable batch and returns its tickets in order. Send the acks in this order: a
    /// torn batch loses all of its records or none, and never those of an earlier batch.
    pub fn batch_durable(&mut self, id: BatchId) -> Result<Vec<Ticket>, CompletionError> {
        if self.written.as_ref().is_none_or(|b| b.sequence != id.0) {
            self.batch_written(id)?;
        }
        let Some(batch) = self.written.take() else { return Err(CompletionError::Batch(id)) };
        let mut tickets = Vec::with_capacity(batch.entries.len());
        for (ticket, record) in batch.entries {
            let left = self.extents_for_handover(&record);
            self.index.apply(&record, batch.sequence);
            self.update_handover_cache(left, &record);
            self.after_apply(ticket, &record);
            assert!(ticket > self.durable, "tickets become durable in order");
            self.durable = ticket;
            tickets.push(ticket);
        }
        self.collect();
        Ok(tickets)
    }

    fn after_apply(&mut self, ticket: Ticket, record: &Record) {
        match record {
            Record::Write(w) => {
                // From here on the index accounts for the write's generation.
                let scope = self.index.scope_of((w.inode, w.chunk));
                if let Some(pending_writes) = self.pending_writes.get_mut(&scope) {
                    pending_writes.pending -= 1;
                    if pending_writes.pending == 0 {
                        self.pending_writes.remove(&scope);
                    }
                }
                if let Some(id) = self.committed.remove(&ticket) {
                    self.finish_write(id);
                }
            }
            Record::Freeze { pg, .. }
            | Record::Thaw { pg, .. }
            | Record::Release { pg, .. }
            | Record::Discard { pg, .. } => {
                let i = usize::from(pg.0);
                self.pg_pending[i] -= 1;
                if self.pg_pending[i] == 0 {
                    self.frozen[i] = self.index.frozen(*pg);
                }
            }
            Record::EvictChunk { .. } => {
                self.evicting.remove(&ticket);
            }
            _ => {}
        }
        if let Some(scope) = control_scope(record)
            && let Some(head) = self.pending_controls.get_mut(&scope)
        {
            head.pending -= 1;
            if head.pending == 0 {
                self.pending_controls.remove(&scope);
            }
        }
    }

    /// Ends a write: releases its locks and removes its plan.
    pub(crate) fn finish_write(&mut self, id: WriteId) -> Option<InFlightWrite> {
        let w = self.writes.remove(&id)?;
        let key = (w.op.inode, w.op.chunk);
        if let Some(list) = self.locks.get_mut(&key) {
            list.retain(|(_, other)| *other != id);
            if list.is_empty() {
                self.locks.remove(&key);
            }
        }
        if !w.shipped {
            self.sequences.remove(&(w.op.session, w.op.sequence));
        }
        self.reserved_index -= w.index_bytes;
        if !w.committed {
            self.reserved_pages -= w.journal_pages;
        }
        if w.in_journal {
            self.reserved_for_relocation -= w.blocks.len() as u32;
        }
        Some(w)
    }

    // --- freeing space ------------------------------------------------------------------------

    /// Frees the blocks that the last batch released, as soon as no older read can use them (I11).
    pub(crate) fn collect(&mut self) {
        for run in std::mem::take(&mut self.index.released) {
            self.deferred_blocks += u64::from(run.blocks);
            self.deferred.push_back((self.next_id, Deferred::Blocks(run)));
        }
        self.drain_deferred();
    }
    pub(crate) fn drain_deferred(&mut self) {
        let oldest = self.guards.first().copied().unwrap_or(u64::MAX);
        while self.deferred.front().is_some_and(|(tag, _)| *tag <= oldest) {
            match self.deferred.pop_front() {
                Some((_, Deferred::Blocks(run))) => {
                    self.deferred_blocks -= u64::from(run.blocks);
                    self.alloc.release(run);
                }
                Some((_, Deferred::JournalTo(at))) => self.journal.release_to(at),
                None => break,
            }
        }
    }
    pub(crate) fn guard(&mut self) -> ReadGuard {
        let id = self.next_id;
        self.next_id += 1;
        self.guards.insert(id);
        ReadGuard(id)
    }
    /// Ends a read whose device I/O is done.
    pub fn release(&mut self, guard: ReadGuard) {
        assert!(self.guards.remove(&guard.0), "a guard is released once, to its own store");
        self.drain_deferred();
    }

    // --- appending -------------------------------------------------------------------------------

    /// Appends a control record. `head` updates the minimum generation or layout that later
    /// refusals use.
    pub(crate) fn control(
        &mut self,
        record: Record,
        urgent: bool,
        head: impl FnOnce(&mut PendingControl),
    ) -> Result<Ticket, ControlError> {
        if self.failed {
            return Err(ControlError::Failed);
        }
        if !self.journal.has_capacity(Share::Control, 0) {
            return Err(ControlError::Wait(WaitFor::Journal));
        }
        if self.journal.backlogged() {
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
                pending: 0,
                last: ticket,
            });
            entry.pending += 1;
            entry.last = ticket;
            head(entry);
        }
        Ok(ticket)
    }

    pub(crate) fn check_journal_capacity(&self, data_pages: u32) -> Result<(), WriteError> {
        if self.failed {
            return Err(WriteError::Failed);
        }
        if !self.journal.has_capacity(Share::Data, self.reserved_pages + data_pages) {
            return Err(WriteError::Wait(WaitFor::Journal));
        }
        if self.journal.backlogged() {
            return Err(WriteError::Wait(WaitFor::Backlog));
        }
        Ok(())
    }
}

/// The scope whose `PendingControl` counts this record until it is durable.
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
