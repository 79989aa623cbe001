//! Control mutations: seals, flush results, layouts, fences, drops, placement groups (PROTOCOL
//! §3–4, §6).
//!
//! Each call appends at most one record. Repeated calls are recognised, so that a leader may send
//! everything twice: `Ok(None)` means that the change is durable already.

use crate::error::{ControlError, MutationWaitReason};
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

/// Index entries of inodes without data may take at most the index space for writes divided by this
/// number.
const DATALESS_INODES_SHARE_DIVISOR: u64 = 4;

impl Store {
    /// Persists the node id that the metadata plane assigned.
    pub fn persist_node_id(&mut self, node: NodeId) -> Result<Option<JournalTicket>, ControlError> {
        if self.index.node_id == node {
            return Ok(None);
        }
        self.append_control_record(JournalRecord::Node { node }, true, |_| {}).map(Some)
    }

    /// Returns the lowest write generation that the store accepts for the inode, counting all
    /// appended records, durable or not. It is above every sealed or truncated generation, and not
    /// below the generation of any accepted write (R7).
    pub fn min_writable_generation(&self, scope: FileScope) -> Generation {
        let durable = self
            .index
            .inode_entries
            .get(&scope)
            .map_or(Generation(0), InodeIndexEntry::newest_unflushed_generation);
        let appended = self
            .pending_writes_by_file_scope
            .get(&scope)
            .map_or(Generation(0), |t| t.highest_write_generation);
        self.lowest_unfenced_generation(scope).max(durable).max(appended)
    }
    /// Returns the minimum write generation as raised by seals, truncates and fences alone, not by
    /// writes. Dirty data of lower generations was sealed.
    fn lowest_unfenced_generation(&self, scope: FileScope) -> Generation {
        let durable = self
            .index
            .inode_entries
            .get(&scope)
            .map_or(Generation(0), |i| i.min_writable_generation);
        self.pending_inode_changes.get(&scope).map_or(durable, |h| h.min_writable_generation)
    }
    /// Returns the (inode, placement group) pairs, in ascending order, for which the store has an
    /// index entry, an appended control record, or a write or cache fill in flight.
    pub fn file_scopes_of_inode(&self, inode: InodeId) -> Vec<FileScope> {
        let all = FileScope { inode, pg: PgId(0) }..=FileScope { inode, pg: PgId(u16::MAX) };
        let pending_controls = self.pending_inode_changes.range(all).map(|(scope, _)| *scope);
        let plans = self.writes_in_flight.values().map(|w| w.file_scope);
        let fills = self.cache_fills_in_flight.values().map(|f| f.file_scope);
        let in_flight = plans.chain(fills).filter(|scope| scope.inode == inode);
        let mut known: Vec<FileScope> = self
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
    pub fn file_scope_of_chunk(&self, inode: InodeId, chunk: ChunkIndex) -> FileScope {
        self.index.file_scope_of_chunk((inode, chunk))
    }
    /// Returns the newest content id (the version of the file's S3 object) in any durable layout or
    /// flush result of the inode, in any placement group. A file layout with an older content id
    /// can't tell which bytes are holes: data that was dirty under that layout may be clean now.
    pub fn newest_content_id(&self, inode: InodeId) -> ContentId {
        self.index.newest_content_id(inode)
    }
    /// Returns the version of the inode's newest file layout that was appended to the journal, and
    /// whether that layout is durable.
    pub fn layout_version_and_durability(&self, scope: FileScope) -> (LayoutVersion, bool) {
        let durable =
            self.index.inode_entries.get(&scope).map_or(LayoutVersion(0), |i| i.layout_version);
        match self.pending_inode_changes.get(&scope) {
            Some(h) => (h.layout_version, h.layout_version <= durable),
            None => (durable, true),
        }
    }

    /// Seals write generation `g` of an inode for a flush: refuses further writes of generations up
    /// to `g`, and pins their dirty data. Once the seal is durable, [`Store::sealed_dirty_ranges`] returns the
    /// result.
    ///
    /// The pending truncates of the newest layout must have been appended before (`update_file_layout`).
    /// A truncate after the seal shortens the current data but not the pins, and `record_flush_done` would
    /// then treat both as equal.
    pub fn seal_write_generation(
        &mut self,
        scope: FileScope,
        g: Generation,
    ) -> Result<Option<JournalTicket>, ControlError> {
        self.check_pg_exists(scope.pg)?;
        let seals =
            self.index.inode_entries.get(&scope).map_or(&[][..], |i| i.sealed_end_offsets());
        let known = seals.iter().any(|s| s.0 == g);
        let pending = self
            .pending_inode_changes
            .get(&scope)
            .map(|h| (h.pending_record_count, h.last_journal_ticket));
        match (known, pending) {
            (true, None) => return Ok(None),
            (false, _)
                if seals.len() + pending.map_or(0, |p| p.0 as usize)
                    >= SEALED_GENERATIONS_PER_INODE_MAX =>
            {
                return if pending.is_some() {
                    Err(ControlError::Wait(MutationWaitReason::Control))
                } else {
                    Err(ControlError::TooManySeals { inode: scope.inode })
                };
            }
            _ => {}
        }
        self.append_control_record(JournalRecord::Seal { scope, generation: g }, true, |h| {
            h.min_writable_generation = h.min_writable_generation.max(g.next());
        })
        .map(Some)
    }

    /// Returns the dirty byte ranges that the durable seal of write generation `g` pinned, and
    /// their end offset. `None` if `g` is not sealed here.
    pub fn sealed_dirty_ranges(
        &self,
        scope: FileScope,
        g: Generation,
    ) -> Option<SealedDirtyRanges> {
        let known = self.index.inode_entries.get(&scope)?;
        let written_end_offset = known.sealed_end_offsets().iter().find(|s| s.0 == g)?.1;
        let mut byte_ranges: Vec<ByteRange> = Vec::new();
        for key in self.index.chunk_keys_of_inode_in_pg(scope) {
            for e in self.index.chunks[&key].pinned_extents(g).map_or(&[][..], |l| &l.0) {
                let r = extent_file_byte_range(key.1, e);
                match byte_ranges.last_mut() {
                    Some(last) if last.end == r.start => last.end = r.end,
                    _ => byte_ranges.push(r),
                }
            }
        }
        Some(SealedDirtyRanges { byte_ranges, written_end_offset })
    }

    /// Records that a flush has stored a write generation in S3. Dirty data up to that generation
    /// becomes clean data of the new object, and so does clean data of the old object below
    /// `old_valid_bytes`. Other clean data and the pinned extents up to that generation are
    /// dropped.
    pub fn record_flush_done(
        &mut self,
        pg: PgId,
        done: &FlushCommitNotification,
    ) -> Result<Option<JournalTicket>, ControlError> {
        let scope = FileScope { inode: done.inode, pg };
        if !self.index.inode_entries.contains_key(&scope)
            && !self.pending_inode_changes.contains_key(&scope)
        {
            return Ok(None);
        }
        if self.lowest_unfenced_generation(scope) <= done.flushed_generation
            && self.has_dirty_data_up_to_generation(scope, done.flushed_generation)
        {
            let (inode, generation) = (done.inode, done.flushed_generation);
            return Err(ControlError::NotSealed { inode, generation });
        }
        self.append_control_record(JournalRecord::FlushDone { pg, done: *done }, true, |_| {})
            .map(Some)
    }

    fn has_dirty_data_up_to_generation(&self, scope: FileScope, g: Generation) -> bool {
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

    /// Records that the flush of write generation `g` was aborted: drops the extents that were
    /// pinned for generations up to `g`. The data stays dirty, and the minimum generation doesn't
    /// change.
    pub fn record_flush_aborted(
        &mut self,
        scope: FileScope,
        g: Generation,
    ) -> Result<Option<JournalTicket>, ControlError> {
        let sealed = self
            .index
            .inode_entries
            .get(&scope)
            .is_some_and(|i| i.sealed_end_offsets().iter().any(|s| s.0 <= g));
        if !sealed && !self.pending_inode_changes.contains_key(&scope) {
            return Ok(None);
        }
        self.append_control_record(
            JournalRecord::FlushAborted { scope, generation: g },
            true,
            |_| {},
        )
        .map(Some)
    }

    /// Journals a newer file layout. Applies its pending truncates, each of which also makes the
    /// store refuse writes up to the truncate's write generation. Then drops clean data of older S3
    /// objects, and clean data past `valid_bytes`. `Ok(None)`: there is nothing to wait for,
    /// because the layout is already durable, or changes nothing here.
    pub fn update_file_layout(
        &mut self,
        layout: &FileLayoutUpdate,
    ) -> Result<Option<JournalTicket>, ControlError> {
        if layout.truncates.len() > PENDING_TRUNCATES_MAX {
            return Err(ControlError::Malformed("more truncates than a layout has"));
        }
        let scope = layout.file_scope;
        self.check_pg_exists(scope.pg)?;
        let known = self.index.inode_entries.contains_key(&scope);
        if let Some(head) = self.pending_inode_changes.get(&scope) {
            if layout.version <= head.layout_version {
                return Ok(Some(head.last_journal_ticket));
            }
        } else if layout.version <= self.layout_version_and_durability(scope).0
            || (!known && layout.truncates.is_empty() && !self.has_writes_in_flight(scope))
        {
            return Ok(None);
        }
        let min_generation = layout
            .truncates
            .iter()
            .map(|c| c.last_affected_generation.next())
            .max()
            .unwrap_or_default();
        let record = JournalRecord::Layout {
            scope,
            version: layout.version,
            content: layout.backing_object.content_id,
            valid_bytes: layout.backing_object.object_valid_bytes,
            truncates: layout.truncates.clone(),
        };
        self.append_control_record(record, true, |h| {
            h.layout_version = layout.version;
            h.min_writable_generation = h.min_writable_generation.max(min_generation);
        })
        .map(Some)
    }

    fn has_writes_in_flight(&self, scope: FileScope) -> bool {
        self.writes_in_flight.values().any(|w| w.file_scope == scope)
    }

    /// Raises the lowest write generation that the store accepts for an inode in one placement
    /// group, to fence off older writers.
    pub fn fence_generations_below(
        &mut self,
        scope: FileScope,
        min_generation: Generation,
    ) -> Result<Option<JournalTicket>, ControlError> {
        self.check_pg_exists(scope.pg)?;
        if self.lowest_unfenced_generation(scope) >= min_generation {
            return Ok(self.pending_inode_changes.get(&scope).map(|h| h.last_journal_ticket));
        }
        self.append_control_record(
            JournalRecord::MinGeneration { scope, min_generation },
            true,
            |h| h.min_writable_generation = h.min_writable_generation.max(min_generation),
        )
        .map(Some)
    }

    /// Drops all data and state of a deleted inode in one placement group. The inode's writes and
    /// cache fills in flight are refused when they are committed.
    pub fn drop_inode_in_pg(
        &mut self,
        scope: FileScope,
    ) -> Result<Option<JournalTicket>, ControlError> {
        let busy = self.has_writes_in_flight(scope)
            || self.cache_fills_in_flight.values().any(|f| f.file_scope == scope);
        if !busy
            && !self.index.inode_entries.contains_key(&scope)
            && !self.pending_inode_changes.contains_key(&scope)
        {
            return Ok(None);
        }
        let ticket =
            self.append_control_record(JournalRecord::DropInode { scope }, true, |_| {})?;
        self.writes_in_flight
            .values_mut()
            .filter(|w| w.file_scope == scope)
            .for_each(|w| w.is_inode_dropped = true);
        self.cache_fills_in_flight
            .values_mut()
            .filter(|f| f.file_scope == scope)
            .for_each(|f| f.is_target_dropped = true);
        Ok(Some(ticket))
    }

    /// Removes the index entries of inodes without data (*empty scopes*), which have only a minimum
    /// write generation, a layout version and a content id left. From then on, the caller must
    /// itself refuse all grants that these entries would have refused (R96).
    pub fn forget_dataless_inodes(&mut self) -> Result<Option<JournalTicket>, ControlError> {
        if self.index.usage.dataless_inode_count == 0 {
            return Ok(None);
        }
        self.append_control_record(JournalRecord::ForgetEmptyScopes, true, |_| {}).map(Some)
    }
    /// Whether the store has no durable data, seal or record of unflushed writes for this inode in
    /// this placement group.
    pub fn is_inode_dataless(&self, scope: FileScope) -> bool {
        self.index.inode_entries.get(&scope).is_none_or(InodeIndexEntry::is_dataless)
    }
    /// Whether the entries of inodes without data take too much of the index, on the device or in
    /// RAM.
    pub fn has_too_many_dataless_inodes(&self) -> bool {
        let scaled_count = self.index.usage.dataless_inode_count * DATALESS_INODES_SHARE_DIVISOR;
        // Compare with half of the index space on the device, because the other half is reserved
        // for extents that are pinned for flushes.
        scaled_count * crate::capture::ENCODED_INODE_BYTES as u64 > self.index_bytes_max() / 2
            || scaled_count * crate::memory::INODE_INDEX_ENTRY_BYTES > self.index_memory_bytes_max
    }

    // --- placement groups ------------------------------------------------------------------------

    fn check_pg_exists(&self, pg: PgId) -> Result<(), ControlError> {
        if usize::from(pg.0) < self.index.pgs.len() {
            Ok(())
        } else {
            Err(ControlError::Malformed("no such placement group"))
        }
    }

    /// Freezes a placement group before it moves to other nodes: refuses its writes from now on,
    /// including writes that are already planned.
    pub fn freeze_pg_writes(
        &mut self,
        pg: PgId,
        epoch: PgEpoch,
    ) -> Result<Option<JournalTicket>, ControlError> {
        self.check_pg_exists(pg)?;
        if self.index.pg_frozen_epoch(pg) == Some(epoch) && self.pg_frozen_epoch(pg) == Some(epoch)
        {
            return Ok(None);
        }
        let ticket =
            self.append_control_record(JournalRecord::Freeze { pg, epoch }, true, |_| {})?;
        self.frozen_epoch_by_pg[usize::from(pg.0)] = Some(epoch);
        self.pending_record_count_by_pg[usize::from(pg.0)] += 1;
        Ok(Some(ticket))
    }
    /// Allows writes to a placement group again, if the group was frozen in `epoch`. A freeze of
    /// another epoch stays.
    pub fn thaw_pg_writes(
        &mut self,
        pg: PgId,
        epoch: PgEpoch,
    ) -> Result<Option<JournalTicket>, ControlError> {
        self.check_pg_exists(pg)?;
        if self.pg_frozen_epoch(pg) != Some(epoch) {
            return Ok(None);
        }
        let ticket = self.append_control_record(JournalRecord::Thaw { pg, epoch }, true, |_| {})?;
        self.frozen_epoch_by_pg[usize::from(pg.0)] = None;
        self.pending_record_count_by_pg[usize::from(pg.0)] += 1;
        Ok(Some(ticket))
    }
    /// Drops the clean data and the freeze of a placement group that other nodes hold from `epoch`
    /// on. Refused while the group has dirty data, pinned extents or writes in flight. The group
    /// stays frozen until the release is durable.
    pub fn release_migrated_pg(
        &mut self,
        pg: PgId,
        epoch: PgEpoch,
    ) -> Result<Option<JournalTicket>, ControlError> {
        self.check_pg_exists(pg)?;
        let state = &self.index.pgs[usize::from(pg.0)];
        let pins = state.pinned_chunk_count_by_inode.len() as u64;
        let dirty_bytes = state.dirty_block_count * BLOCK_SIZE as u64;
        if dirty_bytes > 0 || pins > 0 {
            return Err(ControlError::StillDirty { pg, dirty_bytes, pins });
        }
        self.append_pg_removal_record(pg, epoch, JournalRecord::Release { pg, epoch })
    }
    /// Drops a placement group that moved to other nodes as of `epoch` without this node's
    /// acknowledgement (R24). Its data here, even if dirty or pinned, is in S3, at other nodes, or
    /// was given up. Refused only while writes to the group are in flight.
    ///
    /// If `was_in_sync`, this core had a complete copy of the group until that epoch, and the clean
    /// data goes to the handover cache, from which the new primary can read it. An incomplete copy
    /// is not kept, because its clean data may have the wrong content ids.
    pub fn discard_pg(
        &mut self,
        pg: PgId,
        epoch: PgEpoch,
        was_in_sync: bool,
    ) -> Result<Option<JournalTicket>, ControlError> {
        self.check_pg_exists(pg)?;
        let ticket =
            self.append_pg_removal_record(pg, epoch, JournalRecord::Discard { pg, epoch })?;
        if was_in_sync {
            self.migrated_pg_cache.mark_pg_to_keep_clean_data(pg);
        }
        Ok(ticket)
    }
    fn append_pg_removal_record(
        &mut self,
        pg: PgId,
        epoch: PgEpoch,
        record: JournalRecord,
    ) -> Result<Option<JournalTicket>, ControlError> {
        let writes_in_flight =
            self.writes_in_flight.values().filter(|w| w.file_scope.pg == pg).count() as u64;
        if writes_in_flight > 0 {
            return Err(ControlError::StillDirty { pg, dirty_bytes: 0, pins: writes_in_flight });
        }
        let ticket = self.append_control_record(record, true, |_| {})?;
        self.frozen_epoch_by_pg[usize::from(pg.0)] = Some(epoch);
        self.pending_record_count_by_pg[usize::from(pg.0)] += 1;
        self.cache_fills_in_flight
            .values_mut()
            .filter(|f| f.file_scope.pg == pg)
            .for_each(|f| f.is_target_dropped = true);
        Ok(Some(ticket))
    }
    /// Returns the epoch in which the placement group was frozen, whether or not the freeze is
    /// durable yet. `None`: the group is not frozen.
    pub fn pg_frozen_epoch(&self, pg: PgId) -> Option<PgEpoch> {
        self.frozen_epoch_by_pg.get(usize::from(pg.0)).copied().flatten()
    }
    /// Returns how much dirty and pinned data the store has of a placement group, and whether the
    /// group is frozen.
    pub fn pg_status(&self, pg: PgId) -> PgDirtyState {
        let Some(state) = self.index.pgs.get(usize::from(pg.0)) else {
            return PgDirtyState::default();
        };
        PgDirtyState {
            dirty_bytes: state.dirty_block_count * BLOCK_SIZE as u64,
            flush_pinned_inode_count: state.pinned_chunk_count_by_inode.len() as u64,
            dirty_inodes: state
                .dirty_chunk_count_by_inode
                .keys()
                .take(INODES_PER_REQUEST_MAX)
                .copied()
                .collect(),
            is_frozen: self.pg_frozen_epoch(pg).is_some(),
        }
    }

    // --- eviction --------------------------------------------------------------------------------

    /// Evicts about `bytes` of clean chunks, in the eviction policy's order. Returns the bytes
    /// evicted and a journal ticket; the space is free once that ticket is durable and no read uses
    /// the blocks. `None`: no clean data is left that isn't being evicted already.
    pub fn evict_clean_bytes(
        &mut self,
        bytes: u64,
    ) -> Result<Option<(u64, JournalTicket)>, ControlError> {
        const CHUNKS_PER_CALL: usize = 256;
        let want = bytes.div_ceil(BLOCK_SIZE as u64);
        let (mut got, mut last) = (0u64, None);
        for _ in 0..CHUNKS_PER_CALL {
            if got >= want {
                break;
            }
            let (clean, chunks) = (self.index.usage.clean_block_count, &mut self.index.chunks);
            let Some((key, blocks, place)) = self.index.eviction_policy.pop_victim(clean, chunks)
            else {
                break;
            };
            let record = JournalRecord::EvictChunk { inode: key.0, chunk: key.1 };
            match self.append_control_record(record, true, |_| {}) {
                Ok(ticket) => {
                    self.evicting_block_count_by_ticket.insert(ticket, blocks.into());
                    last = Some(ticket);
                }
                Err(e) => {
                    if let Some(c) = self.index.chunks.get_mut(&key) {
                        self.index.eviction_policy.requeue_victim(
                            key,
                            place,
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

    /// Records that a read did not find `bytes` of a chunk in the cache. Returns an estimate of how
    /// many of these bytes a store with `more_bytes` of extra capacity would have had. Only the sum
    /// over many misses is accurate.
    pub fn estimate_larger_cache_hit_bytes(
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
                .estimate_larger_cache_hits(&(inode, chunk), extra_cache_bytes / BLOCK_SIZE as u64)
    }

    /// Drops the clean data of one chunk.
    pub fn evict_chunk(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
    ) -> Result<Option<JournalTicket>, ControlError> {
        if !self.index.chunks.contains_key(&(inode, chunk)) {
            return Ok(None);
        }
        self.append_control_record(JournalRecord::EvictChunk { inode, chunk }, true, |_| {})
            .map(Some)
    }

    /// Drops the clean data of these inodes, or of all inodes if the list is empty.
    pub fn evict_clean_data_of_inodes(
        &mut self,
        inodes: &[InodeId],
    ) -> Result<Option<JournalTicket>, ControlError> {
        if inodes.is_empty() {
            return self.append_control_record(JournalRecord::EvictAll, true, |_| {}).map(Some);
        }
        let mut last = None;
        for inode in inodes
            .iter()
            .filter(|i| self.index.file_scopes_of_inode(**i).next().is_some())
            .copied()
            .collect::<Vec<_>>()
        {
            last = Some(self.append_control_record(
                JournalRecord::EvictInode { inode },
                true,
                |_| {},
            )?);
        }
        Ok(last)
    }
}

fn extent_file_byte_range(chunk: ChunkIndex, e: &ChunkExtent) -> ByteRange {
    let start = chunk.start_offset() + u64::from(e.first_block()) * BLOCK_SIZE as u64;
    let end = chunk.start_offset()
        + u64::from(e.end_block() - 1) * BLOCK_SIZE as u64
        + u64::from(e.last_block_valid_bytes);
    ByteRange { start, end }
}
