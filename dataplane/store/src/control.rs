//! Control mutations: seals, flush results, layouts, fences, drops, placement groups (PROTOCOL
//! §3–4, §6).
//!
//! Each call appends at most one record. Repeated calls are recognised, so that a leader may send
//! everything twice: `Ok(None)` means that the change is durable already.

use crate::error::{ControlError, WaitFor};
use crate::extent::Extent;
use crate::index::Inode;
use crate::record::Record;
use crate::store::Store;
use crate::types::*;
use ebb_dataplane_protocol::control::{FlushDone, INODES_PER_REQUEST_MAX, PgDirtyState};
use ebb_dataplane_protocol::grant::PENDING_TRUNCATES_MAX;
use ebb_dataplane_protocol::*;

/// Index entries of inodes without data may take at most the index space for writes divided by this
/// number.
const EMPTY_SCOPES_INDEX_DIVISOR: u64 = 4;

impl Store {
    /// Persists the node id that the metadata plane assigned.
    pub fn set_node(&mut self, node: NodeId) -> Result<Option<Ticket>, ControlError> {
        if self.index.node == node {
            return Ok(None);
        }
        self.append_control_record(Record::Node { node }, true, |_| {}).map(Some)
    }

    /// Returns the lowest write generation that the store accepts for the inode, counting all
    /// appended records, durable or not. It is above every sealed or truncated generation, and not
    /// below the generation of any accepted write (R7).
    pub fn min_generation(&self, scope: Scope) -> Generation {
        let durable =
            self.index.inodes.get(&scope).map_or(Generation(0), Inode::highest_generation);
        let appended =
            self.pending_writes.get(&scope).map_or(Generation(0), |t| t.highest_generation);
        self.fenced_min_generation(scope).max(durable).max(appended)
    }
    /// Returns the minimum write generation as raised by seals, truncates and fences alone, not by
    /// writes. Dirty data of lower generations was sealed.
    fn fenced_min_generation(&self, scope: Scope) -> Generation {
        let durable = self.index.inodes.get(&scope).map_or(Generation(0), |i| i.min_generation);
        self.pending_controls.get(&scope).map_or(durable, |h| h.min_generation)
    }
    /// Returns the (inode, placement group) pairs, in ascending order, for which the store has an
    /// index entry, an appended control record, or a write or cache fill in flight.
    pub fn scopes(&self, inode: InodeId) -> Vec<Scope> {
        let all = Scope { inode, pg: PgId(0) }..=Scope { inode, pg: PgId(u16::MAX) };
        let pending_controls = self.pending_controls.range(all).map(|(scope, _)| *scope);
        let plans = self.writes.values().map(|w| w.scope);
        let fills = self.fills.values().map(|f| f.scope);
        let in_flight = plans.chain(fills).filter(|scope| scope.inode == inode);
        let mut known: Vec<Scope> =
            self.index.scopes(inode).chain(pending_controls).chain(in_flight).collect();
        known.sort_unstable();
        known.dedup();
        known
    }
    /// Returns the inode together with the placement group that the chunk belongs to.
    pub fn scope_of(&self, inode: InodeId, chunk: ChunkIndex) -> Scope {
        self.index.scope_of((inode, chunk))
    }
    /// Returns the newest content id (the version of the file's S3 object) in any durable layout or
    /// flush result of the inode, in any placement group. A file layout with an older content id
    /// can't tell which bytes are holes: data that was dirty under that layout may be clean now.
    pub fn content(&self, inode: InodeId) -> ContentId {
        self.index.content(inode)
    }
    /// Returns the version of the inode's newest file layout that was appended to the journal, and
    /// whether that layout is durable.
    pub fn layout_version(&self, scope: Scope) -> (LayoutVersion, bool) {
        let durable = self.index.inodes.get(&scope).map_or(LayoutVersion(0), |i| i.layout);
        match self.pending_controls.get(&scope) {
            Some(h) => (h.layout, h.layout <= durable),
            None => (durable, true),
        }
    }

    /// Seals write generation `g` of an inode for a flush: refuses further writes of generations up
    /// to `g`, and pins their dirty data. Once the seal is durable, [`Store::sealed`] returns the
    /// result.
    ///
    /// The pending truncates of the newest layout must have been appended before (`apply_layout`).
    /// A truncate after the seal shortens the current data but not the pins, and `flush_done` would
    /// then treat both as equal.
    pub fn seal(&mut self, scope: Scope, g: Generation) -> Result<Option<Ticket>, ControlError> {
        self.check_pg_exists(scope.pg)?;
        let seals = self.index.inodes.get(&scope).map_or(&[][..], |i| i.seals());
        let known = seals.iter().any(|s| s.0 == g);
        let pending = self.pending_controls.get(&scope).map(|h| (h.pending_records, h.last_ticket));
        match (known, pending) {
            (true, None) => return Ok(None),
            (false, _)
                if seals.len() + pending.map_or(0, |p| p.0 as usize) >= SEALS_PER_INODE_MAX =>
            {
                return if pending.is_some() {
                    Err(ControlError::Wait(WaitFor::Control))
                } else {
                    Err(ControlError::TooManySeals { inode: scope.inode })
                };
            }
            _ => {}
        }
        self.append_control_record(Record::Seal { scope, generation: g }, true, |h| {
            h.min_generation = h.min_generation.max(g.next());
        })
        .map(Some)
    }

    /// Returns the dirty byte ranges that the durable seal of write generation `g` pinned, and
    /// their end offset. `None` if `g` is not sealed here.
    pub fn sealed(&self, scope: Scope, g: Generation) -> Option<Sealed> {
        let known = self.index.inodes.get(&scope)?;
        let high_water = known.seals().iter().find(|s| s.0 == g)?.1;
        let mut extents: Vec<ByteRange> = Vec::new();
        for key in self.index.chunk_keys(scope) {
            for e in self.index.chunks[&key].pin(g).map_or(&[][..], |l| &l.0) {
                let r = byte_range(key.1, e);
                match extents.last_mut() {
                    Some(last) if last.end == r.start => last.end = r.end,
                    _ => extents.push(r),
                }
            }
        }
        Some(Sealed { extents, high_water })
    }

    /// Records that a flush has stored a write generation in S3. Dirty data up to that generation
    /// becomes clean data of the new object, and so does clean data of the old object below
    /// `old_valid_bytes`. Other clean data and the pinned extents up to that generation are
    /// dropped.
    pub fn flush_done(
        &mut self,
        pg: PgId,
        done: &FlushDone,
    ) -> Result<Option<Ticket>, ControlError> {
        let scope = Scope { inode: done.inode, pg };
        if !self.index.inodes.contains_key(&scope) && !self.pending_controls.contains_key(&scope) {
            return Ok(None);
        }
        if self.fenced_min_generation(scope) <= done.generation
            && self.has_dirty_up_to(scope, done.generation)
        {
            let (inode, generation) = (done.inode, done.generation);
            return Err(ControlError::NotSealed { inode, generation });
        }
        self.append_control_record(Record::FlushDone { pg, done: *done }, true, |_| {}).map(Some)
    }

    fn has_dirty_up_to(&self, scope: Scope, g: Generation) -> bool {
        let dirty =
            |key| self.index.chunks[key].extents.0.iter().any(|e| e.origin.is_dirty_up_to(g));
        self.index.chunk_keys(scope).iter().any(dirty)
            || self.writes.values().any(|w| w.scope == scope && w.op.generation <= g)
    }

    /// Records that the flush of write generation `g` was aborted: drops the extents that were
    /// pinned for generations up to `g`. The data stays dirty, and the minimum generation doesn't
    /// change.
    pub fn flush_aborted(
        &mut self,
        scope: Scope,
        g: Generation,
    ) -> Result<Option<Ticket>, ControlError> {
        let sealed =
            self.index.inodes.get(&scope).is_some_and(|i| i.seals().iter().any(|s| s.0 <= g));
        if !sealed && !self.pending_controls.contains_key(&scope) {
            return Ok(None);
        }
        self.append_control_record(Record::FlushAborted { scope, generation: g }, true, |_| {})
            .map(Some)
    }

    /// Journals a newer file layout. Applies its pending truncates, each of which also makes the
    /// store refuse writes up to the truncate's write generation. Then drops clean data of older S3
    /// objects, and clean data past `valid_bytes`. `Ok(None)`: there is nothing to wait for,
    /// because the layout is already durable, or changes nothing here.
    pub fn apply_layout(&mut self, layout: &LayoutUpdate) -> Result<Option<Ticket>, ControlError> {
        if layout.truncates.len() > PENDING_TRUNCATES_MAX {
            return Err(ControlError::Malformed("more truncates than a layout has"));
        }
        let scope = layout.scope;
        self.check_pg_exists(scope.pg)?;
        let known = self.index.inodes.contains_key(&scope);
        if let Some(head) = self.pending_controls.get(&scope) {
            if layout.version <= head.layout {
                return Ok(Some(head.last_ticket));
            }
        } else if layout.version <= self.layout_version(scope).0
            || (!known && layout.truncates.is_empty() && !self.has_writes_in_flight(scope))
        {
            return Ok(None);
        }
        let min_generation =
            layout.truncates.iter().map(|c| c.generation.next()).max().unwrap_or_default();
        let record = Record::Layout {
            scope,
            version: layout.version,
            content: layout.base.content,
            valid_bytes: layout.base.valid_bytes,
            truncates: layout.truncates.clone(),
        };
        self.append_control_record(record, true, |h| {
            h.layout = layout.version;
            h.min_generation = h.min_generation.max(min_generation);
        })
        .map(Some)
    }

    fn has_writes_in_flight(&self, scope: Scope) -> bool {
        self.writes.values().any(|w| w.scope == scope)
    }

    /// Raises the lowest write generation that the store accepts for an inode in one placement
    /// group, to fence off older writers.
    pub fn set_min_generation(
        &mut self,
        scope: Scope,
        min_generation: Generation,
    ) -> Result<Option<Ticket>, ControlError> {
        self.check_pg_exists(scope.pg)?;
        if self.fenced_min_generation(scope) >= min_generation {
            return Ok(self.pending_controls.get(&scope).map(|h| h.last_ticket));
        }
        self.append_control_record(Record::MinGeneration { scope, min_generation }, true, |h| {
            h.min_generation = h.min_generation.max(min_generation)
        })
        .map(Some)
    }

    /// Drops all data and state of a deleted inode in one placement group. The inode's writes and
    /// cache fills in flight are refused when they are committed.
    pub fn drop_inode(&mut self, scope: Scope) -> Result<Option<Ticket>, ControlError> {
        let busy =
            self.has_writes_in_flight(scope) || self.fills.values().any(|f| f.scope == scope);
        if !busy
            && !self.index.inodes.contains_key(&scope)
            && !self.pending_controls.contains_key(&scope)
        {
            return Ok(None);
        }
        let ticket = self.append_control_record(Record::DropInode { scope }, true, |_| {})?;
        self.writes.values_mut().filter(|w| w.scope == scope).for_each(|w| w.is_dropped = true);
        self.fills.values_mut().filter(|f| f.scope == scope).for_each(|f| f.is_dropped = true);
        Ok(Some(ticket))
    }

    /// Removes the index entries of inodes without data (*empty scopes*), which have only a minimum
    /// write generation, a layout version and a content id left. From then on, the caller must
    /// itself refuse all grants that these entries would have refused (R96).
    pub fn forget_empty_scopes(&mut self) -> Result<Option<Ticket>, ControlError> {
        if self.index.counters.empty_scopes == 0 {
            return Ok(None);
        }
        self.append_control_record(Record::ForgetEmptyScopes, true, |_| {}).map(Some)
    }
    /// Whether the store has no durable data, seal or record of unflushed writes for this inode in
    /// this placement group.
    pub fn has_no_data_or_seals(&self, scope: Scope) -> bool {
        self.index.inodes.get(&scope).is_none_or(Inode::has_no_data_or_seals)
    }
    /// Whether the entries of inodes without data take too much of the index, on the device or in
    /// RAM.
    pub fn has_many_dataless_inodes(&self) -> bool {
        let empty_scopes = self.index.counters.empty_scopes * EMPTY_SCOPES_INDEX_DIVISOR;
        // Compare with half of the index space on the device, because the other half is reserved
        // for extents that are pinned for flushes.
        empty_scopes * crate::capture::ENCODED_INODE_BYTES as u64 > self.index_bytes_max() / 2
            || empty_scopes * crate::memory::INODE_ENTRY_BYTES > self.memory_bytes_max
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
    pub fn freeze(&mut self, pg: PgId, epoch: PgEpoch) -> Result<Option<Ticket>, ControlError> {
        self.check_pg_exists(pg)?;
        if self.index.frozen(pg) == Some(epoch) && self.frozen(pg) == Some(epoch) {
            return Ok(None);
        }
        let ticket = self.append_control_record(Record::Freeze { pg, epoch }, true, |_| {})?;
        self.freeze_epochs[usize::from(pg.0)] = Some(epoch);
        self.pending_group_records[usize::from(pg.0)] += 1;
        Ok(Some(ticket))
    }
    /// Allows writes to a placement group again, if the group was frozen in `epoch`. A freeze of
    /// another epoch stays.
    pub fn thaw(&mut self, pg: PgId, epoch: PgEpoch) -> Result<Option<Ticket>, ControlError> {
        self.check_pg_exists(pg)?;
        if self.frozen(pg) != Some(epoch) {
            return Ok(None);
        }
        let ticket = self.append_control_record(Record::Thaw { pg, epoch }, true, |_| {})?;
        self.freeze_epochs[usize::from(pg.0)] = None;
        self.pending_group_records[usize::from(pg.0)] += 1;
        Ok(Some(ticket))
    }
    /// Drops the clean data and the freeze of a placement group that other nodes hold from `epoch`
    /// on. Refused while the group has dirty data, pinned extents or writes in flight. The group
    /// stays frozen until the release is durable.
    pub fn release_pg(&mut self, pg: PgId, epoch: PgEpoch) -> Result<Option<Ticket>, ControlError> {
        self.check_pg_exists(pg)?;
        let state = &self.index.pgs[usize::from(pg.0)];
        let pins = state.pinned_chunks_by_inode.len() as u64;
        let dirty_bytes = state.dirty_blocks * BLOCK as u64;
        if dirty_bytes > 0 || pins > 0 {
            return Err(ControlError::StillDirty { pg, dirty_bytes, pins });
        }
        self.append_group_removal(pg, epoch, Record::Release { pg, epoch })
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
    ) -> Result<Option<Ticket>, ControlError> {
        self.check_pg_exists(pg)?;
        let ticket = self.append_group_removal(pg, epoch, Record::Discard { pg, epoch })?;
        if was_in_sync {
            self.handover_cache.keep_on_discard(pg);
        }
        Ok(ticket)
    }
    fn append_group_removal(
        &mut self,
        pg: PgId,
        epoch: PgEpoch,
        record: Record,
    ) -> Result<Option<Ticket>, ControlError> {
        let pins = self.writes.values().filter(|w| w.scope.pg == pg).count() as u64;
        if pins > 0 {
            return Err(ControlError::StillDirty { pg, dirty_bytes: 0, pins });
        }
        let ticket = self.append_control_record(record, true, |_| {})?;
        self.freeze_epochs[usize::from(pg.0)] = Some(epoch);
        self.pending_group_records[usize::from(pg.0)] += 1;
        self.fills.values_mut().filter(|f| f.scope.pg == pg).for_each(|f| f.is_dropped = true);
        Ok(Some(ticket))
    }
    /// Returns the epoch in which the placement group was frozen, whether or not the freeze is
    /// durable yet. `None`: the group is not frozen.
    pub fn frozen(&self, pg: PgId) -> Option<PgEpoch> {
        self.freeze_epochs.get(usize::from(pg.0)).copied().flatten()
    }
    /// Returns how much dirty and pinned data the store has of a placement group, and whether the
    /// group is frozen.
    pub fn pg_status(&self, pg: PgId) -> PgDirtyState {
        let Some(state) = self.index.pgs.get(usize::from(pg.0)) else {
            return PgDirtyState::default();
        };
        PgDirtyState {
            dirty_bytes: state.dirty_blocks * BLOCK as u64,
            pins: state.pinned_chunks_by_inode.len() as u64,
            dirty_inodes: state
                .dirty_chunks_by_inode
                .keys()
                .take(INODES_PER_REQUEST_MAX)
                .copied()
                .collect(),
            frozen: self.frozen(pg).is_some(),
        }
    }

    // --- eviction --------------------------------------------------------------------------------

    /// Evicts about `bytes` of clean chunks, in the eviction policy's order. Returns the bytes
    /// evicted and a journal ticket; the space is free once that ticket is durable and no read uses
    /// the blocks. `None`: no clean data is left that isn't being evicted already.
    pub fn evict(&mut self, bytes: u64) -> Result<Option<(u64, Ticket)>, ControlError> {
        const CHUNKS_PER_CALL: usize = 256;
        let want = bytes.div_ceil(BLOCK as u64);
        let (mut got, mut last) = (0u64, None);
        for _ in 0..CHUNKS_PER_CALL {
            if got >= want {
                break;
            }
            let (clean, chunks) = (self.index.counters.clean_blocks, &mut self.index.chunks);
            let Some((key, blocks, place)) = self.index.cache.pop_victim(clean, chunks) else {
                break;
            };
            let record = Record::EvictChunk { inode: key.0, chunk: key.1 };
            match self.append_control_record(record, true, |_| {}) {
                Ok(ticket) => {
                    self.evicting_blocks.insert(ticket, blocks.into());
                    last = Some(ticket);
                }
                Err(e) => {
                    if let Some(c) = self.index.chunks.get_mut(&key) {
                        self.index.cache.put_back(key, place, &mut c.residency, blocks);
                    }
                    match last {
                        None => return Err(e),
                        Some(_) => break,
                    }
                }
            }
            got += u64::from(blocks);
        }
        Ok(last.map(|t| (got * BLOCK as u64, t)))
    }

    /// Records that a read did not find `bytes` of a chunk in the cache. Returns an estimate of how
    /// many of these bytes a store with `more_bytes` of extra capacity would have had. Only the sum
    /// over many misses is accurate.
    pub fn missed(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
        bytes: u64,
        more_bytes: u64,
    ) -> u64 {
        bytes * self.index.cache.record_miss(&(inode, chunk), more_bytes / BLOCK as u64)
    }

    /// Drops the clean data of one chunk.
    pub fn evict_chunk(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
    ) -> Result<Option<Ticket>, ControlError> {
        if !self.index.chunks.contains_key(&(inode, chunk)) {
            return Ok(None);
        }
        self.append_control_record(Record::EvictChunk { inode, chunk }, true, |_| {}).map(Some)
    }

    /// Drops the clean data of these inodes, or of all inodes if the list is empty.
    pub fn evict_clean(&mut self, inodes: &[InodeId]) -> Result<Option<Ticket>, ControlError> {
        if inodes.is_empty() {
            return self.append_control_record(Record::EvictAll, true, |_| {}).map(Some);
        }
        let mut last = None;
        for inode in inodes
            .iter()
            .filter(|i| self.index.scopes(**i).next().is_some())
            .copied()
            .collect::<Vec<_>>()
        {
            last = Some(self.append_control_record(Record::EvictInode { inode }, true, |_| {})?);
        }
        Ok(last)
    }
}

fn byte_range(chunk: ChunkIndex, e: &Extent) -> ByteRange {
    let start = chunk.start() + u64::from(e.first()) * BLOCK as u64;
    let end = chunk.start() + u64::from(e.end() - 1) * BLOCK as u64 + u64::from(e.tail);
    ByteRange { start, end }
}
