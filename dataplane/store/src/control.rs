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
use ebb_dataplane_protocol::control::{BATCH_MAX, FlushDone, PgHolding};
use ebb_dataplane_protocol::grant::PENDING_TRUNCATES_MAX;
use ebb_dataplane_protocol::*;

/// Empty scopes may take one part in this many of the index space that is available to writes.
const EMPTY_SCOPES_SHARE: u64 = 4;

impl Store {
    /// Persists the node id that the metadata plane assigned.
    pub fn set_node(&mut self, node: NodeId) -> Result<Option<Ticket>, ControlError> {
        if self.index.node == node {
            return Ok(None);
        }
        self.control(Record::Node { node }, true, |_| {}).map(Some)
    }

    /// The lowest generation that may write, by all appended records, durable or not. It is above
    /// every sealed or truncated generation, and not below the generation of any accepted write
    /// (R7).
    pub fn min_generation(&self, scope: Scope) -> Generation {
        let durable =
            self.index.inodes.get(&scope).map_or(Generation(0), Inode::highest_generation);
        let appended = self.pending_writes.get(&scope).map_or(Generation(0), |t| t.highest);
        self.fenced_below(scope).max(durable).max(appended)
    }
    /// The minimum generation as raised by seals, truncates and fences alone. Dirty data below it
    /// was sealed.
    fn fenced_below(&self, scope: Scope) -> Generation {
        let durable = self.index.inodes.get(&scope).map_or(Generation(0), |i| i.min_generation);
        self.pending_controls.get(&scope).map_or(durable, |h| h.min_generation)
    }
    /// Groups in which the store has an entry, an appended record or a plan of the inode,
    /// ascending.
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
    /// The scope of a chunk.
    pub fn scope_of(&self, inode: InodeId, chunk: ChunkIndex) -> Scope {
        self.index.scope_of((inode, chunk))
    }
    /// The newest content id in any durable layout or flush result of the inode, in any group. A
    /// layout with an older content id can't tell which bytes are holes: data that was dirty under
    /// that layout may be clean now.
    pub fn content(&self, inode: InodeId) -> ContentId {
        self.index.content(inode)
    }
    /// Version of the newest layout appended (durable or not), and whether it is durable.
    pub fn layout_version(&self, scope: Scope) -> (LayoutVersion, bool) {
        let durable = self.index.inodes.get(&scope).map_or(LayoutVersion(0), |i| i.layout);
        match self.pending_controls.get(&scope) {
            Some(h) => (h.layout, h.layout <= durable),
            None => (durable, true),
        }
    }

    /// Seals generation `g`: raises the minimum generation to g+1 and pins Dirty(<= g). When that
    /// is durable, [`Store::sealed`] returns the result.
    ///
    /// The pending truncates of the newest layout must have been appended before (`apply_layout`).
    /// A truncate after the seal shortens the current data but not the pins, and `flush_done` would
    /// then treat both as equal.
    pub fn seal(&mut self, scope: Scope, g: Generation) -> Result<Option<Ticket>, ControlError> {
        self.check_pg(scope.pg)?;
        let seals = self.index.inodes.get(&scope).map_or(&[][..], |i| i.seals());
        let known = seals.iter().any(|s| s.0 == g);
        let pending = self.pending_controls.get(&scope).map(|h| (h.pending, h.last));
        match (known, pending) {
            (true, None) => return Ok(None),
            (false, _) if seals.len() + pending.map_or(0, |p| p.0 as usize) >= SEALS_MAX => {
                return if pending.is_some() {
                    Err(ControlError::Wait(WaitFor::Control))
                } else {
                    Err(ControlError::TooManySeals { inode: scope.inode })
                };
            }
            _ => {}
        }
        self.control(Record::Seal { scope, generation: g }, true, |h| {
            h.min_generation = h.min_generation.max(g.next());
        })
        .map(Some)
    }

    /// The result of the durable seal of `g`; `None` if `g` is not sealed here.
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

    /// Applies the commit of the flush of `g`. Dirty(<= g) becomes clean under the new content, and
    /// so does clean data of the old content below `old_valid_bytes`. Other clean data and the pins
    /// of <= g are dropped.
    pub fn flush_done(
        &mut self,
        pg: PgId,
        done: &FlushDone,
    ) -> Result<Option<Ticket>, ControlError> {
        let scope = Scope { inode: done.inode, pg };
        if !self.index.inodes.contains_key(&scope) && !self.pending_controls.contains_key(&scope) {
            return Ok(None);
        }
        if self.fenced_below(scope) <= done.generation
            && self.has_dirty_up_to(scope, done.generation)
        {
            let (inode, generation) = (done.inode, done.generation);
            return Err(ControlError::NotSealed { inode, generation });
        }
        self.control(Record::FlushDone { pg, done: *done }, true, |_| {}).map(Some)
    }

    fn has_dirty_up_to(&self, scope: Scope, g: Generation) -> bool {
        let dirty = |key| self.index.chunks[key].extents.0.iter().any(|e| e.origin.dirty_up_to(g));
        self.index.chunk_keys(scope).iter().any(dirty)
            || self.writes.values().any(|w| w.scope == scope && w.op.generation <= g)
    }

    /// The flush of `g` was aborted: drops the pins of <= g. The data stays dirty, and the minimum
    /// generation doesn't change.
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
        self.control(Record::FlushAborted { scope, generation: g }, true, |_| {}).map(Some)
    }

    /// Installs a newer layout. Applies its pending truncates, each of which raises the minimum
    /// generation past its own. Then drops clean data of older content ids, and past `valid_bytes`.
    /// `Ok(None)`: there is nothing to wait for, because the layout is old and durable, or changes
    /// nothing here.
    pub fn apply_layout(&mut self, layout: &LayoutUpdate) -> Result<Option<Ticket>, ControlError> {
        if layout.truncates.len() > PENDING_TRUNCATES_MAX {
            return Err(ControlError::Malformed("more truncates than a layout has"));
        }
        let scope = layout.scope;
        self.check_pg(scope.pg)?;
        let known = self.index.inodes.contains_key(&scope);
        if let Some(head) = self.pending_controls.get(&scope) {
            if layout.version <= head.layout {
                return Ok(Some(head.last));
            }
        } else if layout.version <= self.layout_version(scope).0
            || (!known && layout.truncates.is_empty() && !self.writes_of(scope))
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
        self.control(record, true, |h| {
            h.layout = layout.version;
            h.min_generation = h.min_generation.max(min_generation);
        })
        .map(Some)
    }

    fn writes_of(&self, scope: Scope) -> bool {
        self.writes.values().any(|w| w.scope == scope)
    }

    /// Raises the minimum generation of a scope (for fences).
    pub fn set_min_generation(
        &mut self,
        scope: Scope,
        min_generation: Generation,
    ) -> Result<Option<Ticket>, ControlError> {
        self.check_pg(scope.pg)?;
        if self.fenced_below(scope) >= min_generation {
            return Ok(self.pending_controls.get(&scope).map(|h| h.last));
        }
        self.control(Record::MinGeneration { scope, min_generation }, true, |h| {
            h.min_generation = h.min_generation.max(min_generation)
        })
        .map(Some)
    }

    /// Drops everything of the scope after the inode was deleted. Its writes and fills in flight
    /// are refused at commit.
    pub fn drop_inode(&mut self, scope: Scope) -> Result<Option<Ticket>, ControlError> {
        let busy = self.writes_of(scope) || self.fills.values().any(|f| f.scope == scope);
        if !busy
            && !self.index.inodes.contains_key(&scope)
            && !self.pending_controls.contains_key(&scope)
        {
            return Ok(None);
        }
        let ticket = self.control(Record::DropInode { scope }, true, |_| {})?;
        self.writes.values_mut().filter(|w| w.scope == scope).for_each(|w| w.dropped = true);
        self.fills.values_mut().filter(|f| f.scope == scope).for_each(|f| f.dropped = true);
        Ok(Some(ticket))
    }

    /// Removes the *empty* scopes, which have only a minimum generation, a layout version and a
    /// content id left. The caller must refuse all grants that these scopes would have refused
    /// (R96).
    pub fn forget_empty_scopes(&mut self) -> Result<Option<Ticket>, ControlError> {
        if self.index.counters.empty_scopes == 0 {
            return Ok(None);
        }
        self.control(Record::ForgetEmptyScopes, true, |_| {}).map(Some)
    }
    /// Whether the scope has no durable data, seal or high-water mark.
    pub fn is_empty_scope(&self, scope: Scope) -> bool {
        self.index.inodes.get(&scope).is_none_or(Inode::is_empty_scope)
    }
    /// Whether empty scopes take too much of the index, on the device or in RAM.
    pub fn has_many_empty_scopes(&self) -> bool {
        let empty_scopes = self.index.counters.empty_scopes * EMPTY_SCOPES_SHARE;
        // On the device, half of the index is reserved for pins.
        empty_scopes * crate::capture::INODE_BYTES as u64 > self.index_bytes_max() / 2
            || empty_scopes * crate::memory::INODE > self.memory_bytes_max
    }

    // --- placement groups ------------------------------------------------------------------------

    fn check_pg(&self, pg: PgId) -> Result<(), ControlError> {
        if usize::from(pg.0) < self.index.pgs.len() {
            Ok(())
        } else {
            Err(ControlError::Malformed("no such placement group"))
        }
    }

    /// Freezes a group: refuses its writes from now on, also those already planned.
    pub fn freeze(&mut self, pg: PgId, epoch: PgEpoch) -> Result<Option<Ticket>, ControlError> {
        self.check_pg(pg)?;
        if self.index.frozen(pg) == Some(epoch) && self.frozen(pg) == Some(epoch) {
            return Ok(None);
        }
        let ticket = self.control(Record::Freeze { pg, epoch }, true, |_| {})?;
        self.frozen[usize::from(pg.0)] = Some(epoch);
        self.pg_pending[usize::from(pg.0)] += 1;
        Ok(Some(ticket))
    }
    /// Lifts a freeze of this epoch; another epoch's freeze stays.
    pub fn thaw(&mut self, pg: PgId, epoch: PgEpoch) -> Result<Option<Ticket>, ControlError> {
        self.check_pg(pg)?;
        if self.frozen(pg) != Some(epoch) {
            return Ok(None);
        }
        let ticket = self.control(Record::Thaw { pg, epoch }, true, |_| {})?;
        self.frozen[usize::from(pg.0)] = None;
        self.pg_pending[usize::from(pg.0)] += 1;
        Ok(Some(ticket))
    }
    /// Releases a group that other nodes hold as of `epoch`, with its clean data and its freeze.
    /// Refused while it has dirty data, pins or writes in flight. Frozen until that is durable.
    pub fn release_pg(&mut self, pg: PgId, epoch: PgEpoch) -> Result<Option<Ticket>, ControlError> {
        self.check_pg(pg)?;
        let state = &self.index.pgs[usize::from(pg.0)];
        let pins = state.pinned.len() as u64;
        let dirty_bytes = state.dirty_blocks * BLOCK as u64;
        if dirty_bytes > 0 || pins > 0 {
            return Err(ControlError::StillDirty { pg, dirty_bytes, pins });
        }
        self.append_group_removal(pg, epoch, Record::Release { pg, epoch })
    }
    /// Drops a group that moved to other nodes as of `epoch` without this node's acknowledgement
    /// (R24). Its data here, even if dirty or pinned, is in S3, at other nodes, or was given up.
    /// Refused only while writes to the group are in flight.
    ///
    /// If `was_in_sync`, this copy was complete until that epoch, and its clean data goes to the
    /// handover cache. An incomplete copy is not kept, because its clean data may have the wrong
    /// content ids.
    pub fn discard_pg(
        &mut self,
        pg: PgId,
        epoch: PgEpoch,
        was_in_sync: bool,
    ) -> Result<Option<Ticket>, ControlError> {
        self.check_pg(pg)?;
        let ticket = self.append_group_removal(pg, epoch, Record::Discard { pg, epoch })?;
        if was_in_sync {
            self.handover_cache.expect(pg);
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
        let ticket = self.control(record, true, |_| {})?;
        self.frozen[usize::from(pg.0)] = Some(epoch);
        self.pg_pending[usize::from(pg.0)] += 1;
        self.fills.values_mut().filter(|f| f.scope.pg == pg).for_each(|f| f.dropped = true);
        Ok(Some(ticket))
    }
    /// Epoch of the group's freeze, durable or not.
    pub fn frozen(&self, pg: PgId) -> Option<PgEpoch> {
        self.frozen.get(usize::from(pg.0)).copied().flatten()
    }
    /// What the store holds of a group.
    pub fn pg_status(&self, pg: PgId) -> PgHolding {
        let Some(state) = self.index.pgs.get(usize::from(pg.0)) else {
            return PgHolding::default();
        };
        PgHolding {
            dirty_bytes: state.dirty_blocks * BLOCK as u64,
            pins: state.pinned.len() as u64,
            dirty_inodes: state.dirty.keys().take(BATCH_MAX).copied().collect(),
            frozen: self.frozen(pg).is_some(),
        }
    }

    // --- eviction --------------------------------------------------------------------------------

    /// Appends evictions of about `bytes` of clean chunks, in the cache's order. The space is free
    /// once the ticket is durable and no reader uses it. `None`: no clean data is left that isn't
    /// being evicted already.
    pub fn evict(&mut self, bytes: u64) -> Result<Option<(u64, Ticket)>, ControlError> {
        const CHUNKS_PER_CALL: usize = 256;
        let want = bytes.div_ceil(BLOCK as u64);
        let (mut got, mut last) = (0u64, None);
        for _ in 0..CHUNKS_PER_CALL {
            if got >= want {
                break;
            }
            let (clean, chunks) = (self.index.counters.clean_blocks, &mut self.index.chunks);
            let Some((key, blocks, place)) = self.index.cache.next(clean, chunks) else { break };
            let record = Record::EvictChunk { inode: key.0, chunk: key.1 };
            match self.control(record, true, |_| {}) {
                Ok(ticket) => {
                    self.evicting.insert(ticket, blocks.into());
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

    /// Notes that a read missed `bytes` of a chunk, and returns how many of them would be here if
    /// the store had `more_bytes` more. An estimate: the sum over many misses is right.
    pub fn missed(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
        bytes: u64,
        more_bytes: u64,
    ) -> u64 {
        bytes * self.index.cache.missed(&(inode, chunk), more_bytes / BLOCK as u64)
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
        self.control(Record::EvictChunk { inode, chunk }, true, |_| {}).map(Some)
    }

    /// Drops the clean data of these inodes, or of all inodes if the list is empty.
    pub fn evict_clean(&mut self, inodes: &[InodeId]) -> Result<Option<Ticket>, ControlError> {
        if inodes.is_empty() {
            return self.control(Record::EvictAll, true, |_| {}).map(Some);
        }
        let mut last = None;
        for inode in inodes
            .iter()
            .filter(|i| self.index.scopes(**i).next().is_some())
            .copied()
            .collect::<Vec<_>>()
        {
            last = Some(self.control(Record::EvictInode { inode }, true, |_| {})?);
        }
        Ok(last)
    }
}

fn byte_range(chunk: ChunkIndex, e: &Extent) -> ByteRange {
    let start = chunk.start() + u64::from(e.first()) * BLOCK as u64;
    let end = chunk.start() + u64::from(e.end() - 1) * BLOCK as u64 + u64::from(e.tail);
    ByteRange { start, end }
}
