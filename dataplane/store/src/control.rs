//! The store's control operations, which are its changes other than writing file data (PROTOCOL
//! R3–R17, R21–R27). They begin and end a file's flush to S3, apply truncates, fence old writers,
//! drop deleted inodes, migrate placement groups, and evict clean data.
//!
//! Repeated calls are recognised, so the metadata leader may send everything twice: `Ok(None)`
//! means that the change is durable already. A call that appends several journal records returns
//! the last one's ticket.

use crate::error::{ControlOperationError, MutationWaitReason};
use crate::extent::ChunkExtent;
use crate::index::InodeIndexEntry;
use crate::record::JournalRecord;
use crate::store::Store;
use crate::types::*;
use ebb_dataplane_protocol::control::{
    FlushCommitNotification, INODES_PER_REQUEST_MAX, PgDirtyState,
};
use ebb_dataplane_protocol::grant::PENDING_TRUNCATES_MAX;
use ebb_dataplane_protocol::*;

/// Limits the index entries of inodes that have no data in this store. The limit is the index space
/// that writes may use, divided by this number.
const INDEX_TO_NO_DATA_ENTRIES_RATIO: u64 = 4;
/// Maximum number of chunks that one call of [`Store::evict_clean_bytes`] evicts.
pub(crate) const CHUNKS_EVICTED_PER_CALL_MAX: usize = 256;

impl Store {
    /// Persists the node id that the metadata plane assigned.
    pub fn persist_node_id(
        &mut self,
        node: NodeId,
    ) -> Result<Option<JournalTicket>, ControlOperationError> {
        if self.index.node_id == node {
            return Ok(None);
        }
        self.append_control_record(JournalRecord::Node { node }).map(Some)
    }

    /// Returns the lowest write generation in which the store still accepts writes to this inode. A
    /// file's write generation is a counter, and each write carries the value that its access grant
    /// named.
    ///
    /// - A flush to S3 or a truncate ends a generation, and raises the minimum past that
    ///   generation.
    /// - An accepted write raises the minimum to that write's generation (R7).
    ///
    /// Journal records that are not durable yet count too.
    pub fn min_writable_generation(&self, scope: FileScopeInPg) -> Generation {
        let durable = self
            .index
            .entries_by_inode_and_pg
            .get(&scope)
            .map_or(Generation(0), InodeIndexEntry::newest_unflushed_generation);
        let appended = self
            .pending_writes_by_file_scope
            .get(&scope)
            .map_or(Generation(0), |t| t.highest_write_generation);
        self.lowest_unfenced_write_generation(scope).max(durable).max(appended)
    }
    /// Returns the inode's lowest write generation that was not explicitly ended. A generation is
    /// ended by a flush to S3, by a truncate, or by fencing off old writers. Dirty data of lower
    /// generations counts as final, and ready for a flush.
    ///
    /// `min_writable_generation` can be higher than this, because an accepted write also raises
    /// that minimum.
    fn lowest_unfenced_write_generation(&self, scope: FileScopeInPg) -> Generation {
        let durable = self
            .index
            .entries_by_inode_and_pg
            .get(&scope)
            .map_or(Generation(0), |i| i.min_writable_generation);
        self.pending_inode_changes.get(&scope).map_or(durable, |h| h.min_writable_generation)
    }
    /// Returns the placement groups in which the store knows this inode, as ascending (inode,
    /// placement group) pairs. The store knows an inode if the inode has any of these:
    /// - an index entry;
    /// - a change, such as a truncate, whose journal record is not durable yet;
    /// - a write or a fetch of missing blocks in flight.
    pub fn file_scopes_of_inode(&self, inode: InodeId) -> Vec<FileScopeInPg> {
        let all =
            FileScopeInPg { inode, pg: PgId(0) }..=FileScopeInPg { inode, pg: PgId(u16::MAX) };
        let pending_controls = self.pending_inode_changes.range(all).map(|(scope, _)| *scope);
        let plans = self.writes_in_flight.values().map(|w| w.file_scope);
        let fills = self.cache_fills_in_flight.values().map(|f| f.file_scope);
        let in_flight = plans.chain(fills).filter(|scope| scope.inode == inode);
        let mut known: Vec<FileScopeInPg> = self
            .index
            .file_scopes_of_inode(inode)
            .chain(pending_controls)
            .chain(in_flight)
            .collect();
        known.sort_unstable();
        known.dedup();
        known
    }
    /// Returns the inode together with the placement group that the chunk belongs to.
    pub fn file_scope_of_chunk(&self, inode: InodeId, chunk: ChunkIndex) -> FileScopeInPg {
        self.index.file_scope_of_chunk((inode, chunk))
    }
    /// Returns the newest content id that the store has durably recorded for the inode, in any
    /// placement group. A content id names one version of the file's bytes in S3.
    ///
    /// A request that names an older version must not be served. Data that was written on top of
    /// that version may have been flushed since, and no longer be dirty. The request could then
    /// mistake that data for a hole.
    pub fn newest_content_id_of_inode(&self, inode: InodeId) -> ContentId {
        self.index.newest_content_id_of_inode(inode)
    }
    /// Returns the version of the newest file layout (the file's backing S3 object and pending
    /// truncates) that was appended to the journal for this inode. The `bool` says whether that
    /// journal record is durable.
    pub fn layout_version_and_is_durable(&self, scope: FileScopeInPg) -> (LayoutVersion, bool) {
        let durable = self
            .index
            .entries_by_inode_and_pg
            .get(&scope)
            .map_or(LayoutVersion(0), |i| i.layout_version);
        match self.pending_inode_changes.get(&scope) {
            Some(h) => (h.layout_version, h.layout_version <= durable),
            None => (durable, true),
        }
    }

    /// Seals an inode's write generation `g`, the set of writes that one flush uploads to S3. This
    /// is the flush's first step. From now on the store refuses writes of generations up to `g`,
    /// and keeps a snapshot of their dirty data for the upload. Once the seal is durable,
    /// [`Store::sealed_dirty_ranges`] returns the snapshot's byte ranges.
    ///
    /// The caller must first journal the file's pending truncates with `update_file_layout`. A
    /// truncate applied after the seal would shorten the current data but not the snapshot.
    /// `record_flush_done` would then wrongly assume that the current data is what was uploaded.
    ///
    /// A repeated seal keeps the snapshot, unless it lacks a chunk (R46). A backfill from a primary
    /// that never got the seal leaves such a snapshot. Then it is taken again.
    pub fn seal_write_generation(
        &mut self,
        scope: FileScopeInPg,
        g: Generation,
    ) -> Result<Option<JournalTicket>, ControlOperationError> {
        self.check_pg_exists(scope.pg)?;
        let entry = self.index.entries_by_inode_and_pg.get(&scope);
        let seals = entry.map_or(&[][..], |i| i.end_offset_by_sealed_generation());
        let is_repeated = seals.iter().any(|s| s.0 == g);
        // The index, which decides below, shows only durable records.
        let writes = self.pending_writes_by_file_scope.get(&scope);
        if self.pending_inode_changes.contains_key(&scope)
            || (is_repeated && writes.is_some_and(|w| w.highest_write_generation <= g))
        {
            return Err(ControlOperationError::Wait(MutationWaitReason::Control));
        }
        if is_repeated {
            if self.has_all_pins(scope, g) {
                return Ok(None);
            }
            // `g` may be a fence, so the snapshot of an older flush may be in use (R18).
            self.amend_inode_state(scope, |state| {
                state.end_offset_by_sealed_generation.retain(|seal| seal.0 != g);
            })?;
        } else if seals.len() >= SEALED_GENERATIONS_PER_INODE_MAX {
            return Err(ControlOperationError::TooManySeals { inode: scope.inode });
        }
        self.append_control_record_with(JournalRecord::Seal { scope, generation: g }, |h| {
            h.min_writable_generation = h.min_writable_generation.max(g.next());
        })
        .map(Some)
    }

    /// Whether each chunk with dirty data of generations up to `g` has a pin for that flush.
    fn has_all_pins(&self, scope: FileScopeInPg, g: Generation) -> bool {
        self.index.chunk_keys_of_inode_in_pg(scope).iter().all(|key| {
            let chunk = &self.index.chunks[key];
            chunk.extents_pinned_for_generation(g).is_some()
                || !chunk.extents.0.iter().any(|e| e.dirty_state.is_dirty_in_generation_or_older(g))
        })
    }

    /// Whether this store has the seal of the inode's flush number `g`, or a pin for it. A backfill
    /// brings the pins first (R46).
    pub fn has_seal_or_pin(&self, scope: FileScopeInPg, g: Generation) -> bool {
        let Some(known) = self.index.entries_by_inode_and_pg.get(&scope) else { return false };
        let has_pin = |key| self.index.chunks[key].extents_pinned_for_generation(g).is_some();
        known.end_offset_by_sealed_generation().iter().any(|seal| seal.0 == g)
            || self.index.chunk_keys_of_inode_in_pg(scope).iter().any(has_pin)
    }

    /// Returns the dirty byte ranges that the inode's flush number `g` must upload from this store
    /// to S3. Also returns the highest file offset written for that flush or earlier ones. Returns
    /// `None` unless `seal_write_generation` has begun that flush here, and its journal record is
    /// durable.
    pub fn sealed_dirty_ranges(
        &self,
        scope: FileScopeInPg,
        g: Generation,
    ) -> Option<DirtyRangesSealedForFlush> {
        let known = self.index.entries_by_inode_and_pg.get(&scope)?;
        let sealed_end = known.end_offset_by_sealed_generation().iter().find(|s| s.0 == g)?.1;
        // A backfill may have brought writes of the flush after its seal (R46).
        let ends = known.written_end_offset_by_generation().iter().filter(|end| end.0 <= g);
        let written_end_offset = ends.map(|end| end.1).fold(sealed_end, u64::max);
        let mut byte_ranges: Vec<ByteRange> = Vec::new();
        for key in self.index.chunk_keys_of_inode_in_pg(scope) {
            for e in
                self.index.chunks[&key].extents_pinned_for_generation(g).map_or(&[][..], |l| &l.0)
            {
                let r = extent_file_byte_range(key.1, e);
                match byte_ranges.last_mut() {
                    Some(last) if last.end == r.start => last.end = r.end,
                    _ => byte_ranges.push(r),
                }
            }
        }
        Some(DirtyRangesSealedForFlush { byte_ranges, written_end_offset })
    }

    /// Records that a flush has uploaded the inode's writes, up to `done.flushed_write_generation`,
    /// as a new S3 object:
    ///
    /// - The uploaded dirty data becomes clean data of the new object.
    /// - Clean data of the old object below `done.old_object_valid_bytes` also becomes clean data
    ///   of the new object, unless it is parked (R284).
    /// - Other clean data is dropped.
    /// - The snapshot of the dirty data, from which the upload was reading, is released.
    pub fn record_flush_done(
        &mut self,
        pg: PgId,
        done: &FlushCommitNotification,
    ) -> Result<Option<JournalTicket>, ControlOperationError> {
        let scope = FileScopeInPg { inode: done.inode, pg };
        if !self.index.entries_by_inode_and_pg.contains_key(&scope)
            && !self.pending_inode_changes.contains_key(&scope)
        {
            return Ok(None);
        }
        if self.lowest_unfenced_write_generation(scope) <= done.flushed_write_generation
            && self.has_dirty_data_up_to_generation(scope, done.flushed_write_generation)
        {
            let (inode, generation) = (done.inode, done.flushed_write_generation);
            return Err(ControlOperationError::NotSealed { inode, generation });
        }
        self.append_control_record(JournalRecord::FlushDone { pg, done: *done }).map(Some)
    }

    fn has_dirty_data_up_to_generation(&self, scope: FileScopeInPg, g: Generation) -> bool {
        let dirty = |key| {
            self.index.chunks[key]
                .extents
                .0
                .iter()
                .any(|e| e.dirty_state.is_dirty_in_generation_or_older(g))
        };
        self.index.chunk_keys_of_inode_in_pg(scope).iter().any(dirty)
            || self
                .writes_in_flight
                .values()
                .any(|w| w.file_scope == scope && w.op.write_generation <= g)
    }

    /// Records that the inode's flush number `g` to S3 was aborted. Releases the snapshots of dirty
    /// data that were taken for the flushes up to `g`. The file's data stays dirty, and the store
    /// still refuses late writes that belong to these flushes.
    pub fn record_flush_aborted(
        &mut self,
        scope: FileScopeInPg,
        g: Generation,
    ) -> Result<Option<JournalTicket>, ControlOperationError> {
        let sealed = self
            .index
            .entries_by_inode_and_pg
            .get(&scope)
            .is_some_and(|i| i.end_offset_by_sealed_generation().iter().any(|s| s.0 <= g));
        if !sealed && !self.pending_inode_changes.contains_key(&scope) {
            return Ok(None);
        }
        self.append_control_record(JournalRecord::FlushAborted { scope, generation: g }).map(Some)
    }

    /// Journals a newer file layout, which names the file's backing S3 object and its pending
    /// truncates. Applying the journal record has these effects:
    ///
    /// - Each truncate cuts off dirty data, and makes the store refuse writes that were authorised
    ///   before the truncate.
    /// - Clean data of older S3 objects is dropped.
    /// - Clean data past `object_valid_bytes` is dropped. Only that many bytes of the backing
    ///   object are still part of the file.
    ///
    /// Returns `Ok(None)` if there is nothing to wait for, because the layout is already durable,
    /// or changes nothing here.
    pub fn update_file_layout(
        &mut self,
        layout: &FileLayoutUpdate,
    ) -> Result<Option<JournalTicket>, ControlOperationError> {
        if layout.truncates.len() > PENDING_TRUNCATES_MAX {
            return Err(ControlOperationError::Malformed("more truncates than a layout has"));
        }
        let scope = layout.file_scope;
        self.check_pg_exists(scope.pg)?;
        let known = self.index.entries_by_inode_and_pg.contains_key(&scope);
        if let Some(head) = self.pending_inode_changes.get(&scope) {
            if layout.version <= head.layout_version {
                return Ok(Some(head.last_record_ticket));
            }
        } else if layout.version <= self.layout_version_and_is_durable(scope).0
            || (!known && layout.truncates.is_empty() && !self.has_writes_in_flight(scope))
        {
            return Ok(None);
        }
        let min_generation = layout
            .truncates
            .iter()
            .map(|c| c.last_truncated_write_generation.next())
            .max()
            .unwrap_or_default();
        let record = JournalRecord::Layout {
            scope,
            version: layout.version,
            content: layout.backing_object.content_id,
            valid_bytes: layout.backing_object.object_valid_bytes,
            truncates: layout.truncates.clone(),
        };
        self.append_control_record_with(record, |h| {
            h.layout_version = layout.version;
            h.min_writable_generation = h.min_writable_generation.max(min_generation);
        })
        .map(Some)
    }

    fn has_writes_in_flight(&self, scope: FileScopeInPg) -> bool {
        self.writes_in_flight.values().any(|w| w.file_scope == scope)
    }

    /// Raises the lowest write generation that the store accepts for an inode in one placement
    /// group, to fence off older writers.
    pub fn fence_generations_below(
        &mut self,
        scope: FileScopeInPg,
        min_generation: Generation,
    ) -> Result<Option<JournalTicket>, ControlOperationError> {
        self.check_pg_exists(scope.pg)?;
        if self.lowest_unfenced_write_generation(scope) >= min_generation {
            return Ok(self.pending_inode_changes.get(&scope).map(|h| h.last_record_ticket));
        }
        self.append_control_record_with(
            JournalRecord::MinGeneration { scope, min_generation },
            |h| h.min_writable_generation = h.min_writable_generation.max(min_generation),
        )
        .map(Some)
    }

    /// Drops all data and state of a deleted inode in one placement group. Writes to the inode and
    /// fetches of its blocks that are still in flight fail when the caller tries to commit them to
    /// the journal.
    pub fn drop_inode_in_pg(
        &mut self,
        scope: FileScopeInPg,
    ) -> Result<Option<JournalTicket>, ControlOperationError> {
        let busy = self.has_writes_in_flight(scope)
            || self.cache_fills_in_flight.values().any(|f| f.file_scope == scope);
        if !busy
            && !self.index.entries_by_inode_and_pg.contains_key(&scope)
            && !self.pending_inode_changes.contains_key(&scope)
        {
            return Ok(None);
        }
        let ticket = self.append_control_record(JournalRecord::DropInode { scope })?;
        self.writes_in_flight
            .values_mut()
            .filter(|w| w.file_scope == scope)
            .for_each(|w| w.is_inode_dropped = true);
        self.cache_fills_in_flight
            .values_mut()
            .filter(|f| f.file_scope == scope)
            .for_each(|f| f.is_inode_or_pg_dropped = true);
        Ok(Some(ticket))
    }

    /// Removes the index entries of inodes that have no data in this store.
    ///
    /// Such an entry has only version numbers, by which the store recognises and refuses requests
    /// with an outdated access grant. After this call the store can't do so for these inodes. So
    /// the caller must itself refuse all outdated grants from now on (R96).
    pub fn forget_inodes_without_data(
        &mut self,
    ) -> Result<Option<JournalTicket>, ControlOperationError> {
        if self.index.usage.inodes_without_data_count == 0 {
            return Ok(None);
        }
        self.append_control_record(JournalRecord::ForgetEmptyScopes).map(Some)
    }
    /// Whether the durable index has no data for this inode in this placement group. That means: no
    /// blocks, no running flush to S3, and no record of how far unflushed writes have extended the
    /// file. An index entry may still exist, with only the counters that identify stale requests.
    pub fn has_no_data_of_inode(&self, scope: FileScopeInPg) -> bool {
        self.index.entries_by_inode_and_pg.get(&scope).is_none_or(InodeIndexEntry::has_no_data)
    }
    /// Whether it is time to call `forget_inodes_without_data`, because too many index entries
    /// belong to inodes without data. These entries are checked against two limits: one for their
    /// size in a checkpoint, and one for their size in RAM.
    pub fn has_too_many_inodes_without_data(&self) -> bool {
        let scaled_count =
            self.index.usage.inodes_without_data_count * INDEX_TO_NO_DATA_ENTRIES_RATIO;
        // The index must fit into a checkpoint, so its size is limited to `index_bytes_max`. Writes
        // may use only half of that, hence the division by 2. The other half is reserved for the
        // snapshots that running flushes to S3 add to the index.
        scaled_count * crate::capture::ENCODED_INODE_BYTES as u64 > self.index_bytes_max() / 2
            || scaled_count * crate::memory::INODE_ENTRY_HEAP_BYTES > self.index_memory_bytes_max
    }

    // --- Freezing, thawing and dropping a placement group, for its migration to other nodes ---

    fn check_pg_exists(&self, pg: PgId) -> Result<(), ControlOperationError> {
        if usize::from(pg.0) < self.index.pgs.len() {
            Ok(())
        } else {
            Err(ControlOperationError::Malformed("no such placement group"))
        }
    }

    /// Freezes a placement group before it migrates to other nodes. From now on the store refuses
    /// writes to the group, including writes that have begun but are not in the journal yet.
    pub fn freeze_pg_writes(
        &mut self,
        pg: PgId,
        epoch: PgEpoch,
    ) -> Result<Option<JournalTicket>, ControlOperationError> {
        self.check_pg_exists(pg)?;
        if self.index.pg_frozen_epoch(pg) == Some(epoch)
            && self.pg_epoch_if_frozen(pg) == Some(epoch)
        {
            return Ok(None);
        }
        let ticket = self.append_control_record(JournalRecord::Freeze { pg, epoch })?;
        self.frozen_epoch_by_pg[usize::from(pg.0)] = Some(epoch);
        self.pending_record_count_by_pg[usize::from(pg.0)] += 1;
        Ok(Some(ticket))
    }
    /// Allows writes to a placement group again, undoing the `freeze_pg_writes` call with the same
    /// `epoch`. If writes were stopped in another epoch, they stay stopped.
    pub fn thaw_pg_writes(
        &mut self,
        pg: PgId,
        epoch: PgEpoch,
    ) -> Result<Option<JournalTicket>, ControlOperationError> {
        self.check_pg_exists(pg)?;
        if self.pg_epoch_if_frozen(pg) != Some(epoch) {
            return Ok(None);
        }
        let ticket = self.append_control_record(JournalRecord::Thaw { pg, epoch })?;
        self.frozen_epoch_by_pg[usize::from(pg.0)] = None;
        self.pending_record_count_by_pg[usize::from(pg.0)] += 1;
        Ok(Some(ticket))
    }
    /// Drops a placement group that has migrated to other nodes as of `epoch`. Its clean data is
    /// parked, if the store can park. Fails while the group has dirty data, data kept for a running
    /// flush, or writes in flight here.
    ///
    /// The store refuses writes to the group until the drop is durable in the journal. Then the
    /// drop also undoes the migration's `freeze_pg_writes`.
    pub fn release_migrated_pg(
        &mut self,
        pg: PgId,
        epoch: PgEpoch,
    ) -> Result<Option<JournalTicket>, ControlOperationError> {
        self.check_pg_exists(pg)?;
        let state = &self.index.pgs[usize::from(pg.0)];
        let pins = state.pinned_chunk_count_by_inode.len() as u64;
        let dirty_bytes = state.dirty_block_count * BLOCK_SIZE as u64;
        if dirty_bytes > 0 || pins > 0 {
            return Err(ControlOperationError::StillDirty { pg, dirty_bytes, pins });
        }
        self.append_pg_removal_record(pg, epoch, JournalRecord::Release { pg, epoch })
    }
    /// Like [`Self::release_migrated_pg`], for a group that was reassigned without this node's
    /// acknowledgement (R24). Even the group's unflushed data may go: it is in S3 or on other nodes
    /// by now, or was abandoned. Fails with `StillDirty` only while writes to the group are in
    /// flight.
    pub fn discard_pg(
        &mut self,
        pg: PgId,
        epoch: PgEpoch,
    ) -> Result<Option<JournalTicket>, ControlOperationError> {
        self.check_pg_exists(pg)?;
        self.append_pg_removal_record(pg, epoch, JournalRecord::Discard { pg, epoch })
    }
    fn append_pg_removal_record(
        &mut self,
        pg: PgId,
        epoch: PgEpoch,
        record: JournalRecord,
    ) -> Result<Option<JournalTicket>, ControlOperationError> {
        let writes_in_flight =
            self.writes_in_flight.values().filter(|w| w.file_scope.pg == pg).count() as u64;
        if writes_in_flight > 0 {
            return Err(ControlOperationError::StillDirty {
                pg,
                dirty_bytes: 0,
                pins: writes_in_flight,
            });
        }
        self.park_clean_data(pg)?;
        let ticket = self.append_control_record(record)?;
        self.frozen_epoch_by_pg[usize::from(pg.0)] = Some(epoch);
        self.pending_record_count_by_pg[usize::from(pg.0)] += 1;
        self.cancel_cache_fills_of_pg(pg);
        Ok(Some(ticket))
    }
    pub(crate) fn cancel_cache_fills_of_pg(&mut self, pg: PgId) {
        self.cache_fills_in_flight
            .values_mut()
            .filter(|f| f.file_scope.pg == pg)
            .for_each(|f| f.is_inode_or_pg_dropped = true);
    }
    /// Returns the epoch in which writes to the placement group were stopped for a migration, even
    /// if that journal record is not durable yet. Returns `None` if the group accepts writes.
    pub fn pg_epoch_if_frozen(&self, pg: PgId) -> Option<PgEpoch> {
        self.frozen_epoch_by_pg.get(usize::from(pg.0)).copied().flatten()
    }
    /// Returns a placement group's dirty bytes in this store, up to `INODES_PER_REQUEST_MAX` of its
    /// inodes with dirty data or pins, and the number of its inodes with pins. Also says whether
    /// the group is frozen (refuses writes).
    pub fn pg_dirty_state(&self, pg: PgId) -> PgDirtyState {
        let Some(state) = self.index.pgs.get(usize::from(pg.0)) else {
            return PgDirtyState::default();
        };
        // A pin can outlast the inode's dirty data, for example if a late seal arrives after the
        // abort of its flush, and a truncate follows. The inode's next flush releases that pin.
        let dirty = &state.dirty_chunk_count_by_inode;
        let only_pinned =
            state.pinned_chunk_count_by_inode.keys().filter(|inode| !dirty.contains_key(inode));
        PgDirtyState {
            dirty_bytes: state.dirty_block_count * BLOCK_SIZE as u64,
            inodes_pinned_for_flush_count: state.pinned_chunk_count_by_inode.len() as u64,
            dirty_inodes: dirty
                .keys()
                .chain(only_pinned)
                .take(INODES_PER_REQUEST_MAX)
                .copied()
                .collect(),
            is_frozen: self.pg_epoch_if_frozen(pg).is_some(),
        }
    }

    // --- Evicting clean data, which S3 also has, to free space on the device ---

    /// Evicts about `bytes` of clean chunks: first those of groups that the core has left, then
    /// others in the eviction policy's order. One call evicts at most 256 chunks, and stops early
    /// if the journal takes no more records. Returns the number of bytes evicted, and the ticket
    /// with which the caller can wait for the eviction's last journal record. The space is free
    /// once that record is durable and no read uses the blocks.
    ///
    /// Returns `Ok(None)` if no clean data is left, or all of it is already being evicted.
    pub fn evict_clean_bytes(
        &mut self,
        bytes: u64,
    ) -> Result<Option<(u64, JournalTicket)>, ControlOperationError> {
        let want = bytes.div_ceil(BLOCK_SIZE as u64);
        let (mut got, mut last) = (0u64, None);
        self.index.list_victims_of_left_pgs();
        for _ in 0..CHUNKS_EVICTED_PER_CALL_MAX {
            if got >= want {
                break;
            }
            let index = &mut self.index;
            let victim = index.pop_victim_of_left_pg().or_else(|| {
                index.eviction_policy.pop_victim(index.usage.clean_block_count, &mut index.chunks)
            });
            let Some((key, blocks, queue_kind)) = victim else { break };
            let record = JournalRecord::EvictChunk { inode: key.0, chunk: key.1 };
            match self.append_control_record(record) {
                Ok(ticket) => {
                    self.evicting_block_count_by_ticket.insert(ticket, blocks.into());
                    last = Some(ticket);
                }
                Err(e) => {
                    if let Some(c) = self.index.chunks.get_mut(&key) {
                        self.index.eviction_policy.requeue_victim(
                            key,
                            queue_kind,
                            &mut c.eviction_state,
                            blocks,
                        );
                    }
                    match last {
                        None => return Err(e),
                        Some(_) => break,
                    }
                }
            }
            got += u64::from(blocks);
        }
        Ok(last.map(|t| (got * BLOCK_SIZE as u64, t)))
    }

    /// Estimates how much a larger cache would help. Call this when a read misses `bytes` of a
    /// chunk. Returns the estimated bytes that would have been hits with `extra_cache_bytes` more
    /// capacity. The estimate uses sampling, so only the sum over many misses is accurate.
    pub fn estimate_avoidable_miss_bytes(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
        bytes: u64,
        extra_cache_bytes: u64,
    ) -> u64 {
        bytes
            * self
                .index
                .eviction_policy
                .estimate_avoidable_misses(&(inode, chunk), extra_cache_bytes / BLOCK_SIZE as u64)
    }

    /// Drops the clean data of one chunk.
    pub fn evict_chunk(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
    ) -> Result<Option<JournalTicket>, ControlOperationError> {
        if !self.index.chunks.contains_key(&(inode, chunk)) {
            return Ok(None);
        }
        self.append_control_record(JournalRecord::EvictChunk { inode, chunk }).map(Some)
    }

    /// Drops the clean data of these inodes, or of all inodes if the list is empty. Returns the
    /// ticket with which the caller can wait until the eviction is durable in the journal, or
    /// `None` if the store knows none of the inodes.
    pub fn evict_clean_data_of_inodes(
        &mut self,
        inodes: &[InodeId],
    ) -> Result<Option<JournalTicket>, ControlOperationError> {
        if inodes.is_empty() {
            return self.append_control_record(JournalRecord::EvictAll).map(Some);
        }
        let mut last = None;
        for inode in inodes
            .iter()
            .filter(|i| self.index.file_scopes_of_inode(**i).next().is_some())
            .copied()
            .collect::<Vec<_>>()
        {
            last = Some(self.append_control_record(JournalRecord::EvictInode { inode })?);
        }
        Ok(last)
    }
}

pub(crate) fn extent_file_byte_range(chunk: ChunkIndex, e: &ChunkExtent) -> ByteRange {
    let start = chunk.start_offset() + u64::from(e.first_block_in_chunk()) * BLOCK_SIZE as u64;
    let end = chunk.start_offset()
        + u64::from(e.end_block_in_chunk() - 1) * BLOCK_SIZE as u64
        + u64::from(e.last_block_valid_bytes);
    ByteRange { start, end }
}
