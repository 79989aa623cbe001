//! Applies journal records to the store's in-memory index. Once a checkpoint is loaded, the index's
//! extents and inode entries change only in this way. Normal operation applies a record once its
//! journal batch is durable. Crash recovery replays the records with the same code, so both end in
//! the same state.

use crate::extent::{BlockRun, ChunkExtent, ExtentDirtyState, ExtentList};
use crate::index::{InodeIndexEntry, StoreIndex};
use crate::index_chunks::{ChunkIndexEntry, ExtentsPinnedForFlush};
use crate::record::{
    BackfillExtentsRecord, BlockMove, CacheFillRecord, JournalRecord, WriteRecord,
};
use crate::types::{BLOCK_SIZE, FileScopeInPg, SEALED_GENERATIONS_PER_INODE_MAX};
use crate::window::DedupWindowEntry;
use ebb_dataplane_protocol::control::FlushCommitNotification;
use ebb_dataplane_protocol::replica::BackfillInodeState;
use ebb_dataplane_protocol::{
    ChunkIndex, ContentId, Generation, InodeId, LayoutVersion, PendingTruncate, PgEpoch, PgId,
};

impl StoreIndex {
    /// Applies one journal record to the index. `batch_sequence` is the sequence number of the
    /// record's journal batch.
    pub(crate) fn apply_journal_record(&mut self, record: &JournalRecord, batch_sequence: u64) {
        match record {
            JournalRecord::Write(w) => self.apply_write_record(w, batch_sequence),
            JournalRecord::Fill(f) => self.apply_cache_fill(f),
            JournalRecord::Seal { scope, generation } => {
                self.apply_seal_record(*scope, *generation)
            }
            JournalRecord::FlushDone { pg, done } => self.apply_flush_commit(*pg, done),
            JournalRecord::FlushAborted { scope, generation } => {
                self.release_file_flush_pins_up_to(*scope, *generation)
            }
            JournalRecord::Layout { scope, version, content, valid_bytes, truncates } => {
                self.apply_file_layout(*scope, *version, *content, *valid_bytes, truncates);
            }
            JournalRecord::MinGeneration { scope, min_generation } => {
                self.raise_min_writable_generation(*scope, *min_generation)
            }
            JournalRecord::DropInode { scope } => self.apply_drop_inode(*scope),
            JournalRecord::EvictChunk { inode, chunk } => self.drop_clean_extents((*inode, *chunk)),
            JournalRecord::EvictInode { inode } => {
                self.chunk_keys_of_inode(*inode)
                    .into_iter()
                    .for_each(|k| self.drop_clean_extents(k));
            }
            JournalRecord::EvictAll => {
                let keys = Vec::from_iter(self.chunks.keys().copied());
                keys.into_iter().for_each(|k| self.drop_clean_extents(k));
            }
            JournalRecord::Freeze { pg, epoch } => self.set_pg_frozen_epoch(*pg, Some(*epoch)),
            JournalRecord::Thaw { pg, epoch } => {
                if self.pg_frozen_epoch(*pg) == Some(*epoch) {
                    self.set_pg_frozen_epoch(*pg, None);
                }
            }
            JournalRecord::Release { pg, epoch } => {
                let pg = *pg;
                for key in self.chunk_keys_of_pg(pg) {
                    self.edit_chunk_entry(key, |chunk, dropped| {
                        let stays = |state: ExtentDirtyState| state.is_dirty() || state.is_parked();
                        chunk.extents.retain(dropped, |e| stays(e.dirty_state));
                    });
                    self.remove_inode_entry_if_unused(self.file_scope_of_chunk(key));
                }
                self.drop_pg_dedup_entries(pg, *epoch);
                self.set_pg_frozen_epoch(pg, None);
            }
            JournalRecord::Discard { pg, epoch } => {
                self.drop_pg(*pg);
                self.drop_pg_dedup_entries(*pg, *epoch);
                self.set_pg_frozen_epoch(*pg, None);
            }
            JournalRecord::Relocate { inode, chunk, moves } => {
                self.apply_relocation_from_journal(*inode, *chunk, moves)
            }
            JournalRecord::Node { node } => self.node_id = *node,
            JournalRecord::ForgetEmptyScopes => self.remove_inodes_without_data(),
            JournalRecord::Windows { pg, epoch, entries } => {
                self.import_pg_dedup_entries(*pg, *epoch, entries, batch_sequence);
            }
            JournalRecord::CopyList(c) => self.apply_backfill_extents(c, batch_sequence),
            JournalRecord::CopyScope { pg, state } => self.apply_backfill_inode_state(*pg, state),
            JournalRecord::Park { pg } => self.apply_park(*pg),
        }
    }

    fn apply_write_record(&mut self, w: &WriteRecord, batch_sequence: u64) {
        let Some(range) = crate::types::block_range(w.byte_offset_in_chunk, w.len) else {
            unreachable!("checked when the record was made or decoded")
        };
        let key = (w.inode, w.chunk);
        if w.is_data_in_journal {
            for run in &w.device_runs {
                for b in run.first_block..run.end_block() {
                    self.chunk_by_journal_block.insert(b, key);
                }
            }
        }
        let origin = ExtentDirtyState::Dirty(w.write_generation);
        let extents = Self::extents_from_runs(
            range.start,
            &w.device_runs,
            &w.block_crcs,
            origin,
            BLOCK_SIZE as u16,
        );
        self.edit_chunk_entry(key, |chunk, dropped| {
            chunk.extents.remove_range(range, dropped);
            extents.into_iter().for_each(|e| chunk.extents.insert(e));
            chunk.extents.coalesce();
        });
        let end = w.chunk.start_offset() + u64::from(w.byte_offset_in_chunk) + u64::from(w.len);
        self.edit_unflushed_write_generations(self.file_scope_of_chunk(key), |x| {
            raise_end_offset(&mut x.written_end_offset_by_generation, w.write_generation, end);
        });
        let applied = DedupWindowEntry {
            request_sequence: w.request_sequence.0,
            write_generation: w.write_generation,
            pg: self.pg_of_chunk(key),
            inode: w.inode,
            chunk: w.chunk,
        };
        self.edit_dedup_window(w.session, |window| {
            window.forget_writes_below_sequence(w.lowest_unanswered_sequence);
            window.add(applied);
            window.last_used_journal_batch_sequence = batch_sequence;
        });
    }

    /// Adds blocks that were fetched from S3 to the index. The new blocks fill gaps, and replace
    /// cached blocks of an older version of the file. They never replace dirty data, or cached
    /// blocks of the same or a newer version.
    fn apply_cache_fill(&mut self, f: &CacheFillRecord) {
        let scope = self.file_scope_of_chunk((f.inode, f.chunk));
        let stale = self
            .entries_by_inode_and_pg
            .get(&scope)
            .is_some_and(|i| i.clean_data_content_id() > f.content_id);
        let origin = ExtentDirtyState::Clean(f.content_id);
        let extents = Self::extents_from_runs(
            f.first_block_in_chunk,
            &f.device_runs,
            &f.block_crcs,
            origin,
            f.last_block_valid_bytes,
        );
        self.edit_chunk_entry((f.inode, f.chunk), |chunk, dropped| {
            // `dropped` lists the device blocks to free. Start with all blocks of the fetched data.
            // The last step below removes from `dropped` every block that the chunk ends up using.
            dropped.extend(f.device_runs.iter().copied());
            if stale {
                return;
            }
            let mut fill = ExtentList(extents);
            let keep: Vec<_> = chunk
                .extents
                .0
                .iter()
                .filter(|e| e.dirty_state.clean_content_id().is_none_or(|c| c >= f.content_id))
                .map(|e| e.first_block_in_chunk()..e.end_block_in_chunk())
                .collect();
            let mut shadowed = Vec::new();
            keep.into_iter().for_each(|r| fill.remove_range(r, &mut shadowed));
            for e in fill.0 {
                chunk
                    .extents
                    .remove_range(e.first_block_in_chunk()..e.end_block_in_chunk(), dropped);
                chunk.extents.insert(e);
            }
            chunk.extents.coalesce();
            crate::extent::sort_and_merge_runs(dropped);
            *dropped = crate::extent::subtract_runs(dropped, &chunk.device_runs());
        });
    }

    pub(crate) fn raise_min_writable_generation(
        &mut self,
        scope: FileScopeInPg,
        min_generation: Generation,
    ) {
        let i = self.get_or_create_inode_entry(scope);
        i.min_writable_generation = i.min_writable_generation.max(min_generation);
    }

    fn apply_seal_record(&mut self, scope: FileScopeInPg, g: Generation) {
        self.raise_min_writable_generation(scope, g.next());
        // This record seals write generation `g`: it ends the set of writes that one flush uploads
        // to S3. Do nothing more if `g` is already sealed.
        //
        // Also stop if the inode has more sealed generations than a checkpoint can hold. That
        // cannot happen unless the journal is forged.
        let done = |i: &InodeIndexEntry| {
            i.end_offset_by_sealed_generation().len() > SEALED_GENERATIONS_PER_INODE_MAX
                || i.end_offset_by_sealed_generation().iter().any(|s| s.0 == g)
        };
        if self.entries_by_inode_and_pg.get(&scope).is_some_and(done) {
            return;
        }
        for key in self.chunk_keys_of_inode_in_pg(scope) {
            let pinned: Vec<ChunkExtent> = self.chunks[&key]
                .extents
                .0
                .iter()
                .filter(|e| e.dirty_state.is_dirty_in_generation_or_older(g))
                .cloned()
                .collect();
            if !pinned.is_empty() {
                self.edit_chunk_entry(key, |chunk, dropped| {
                    // A flush pins the chunk's dirty extents: they are kept unchanged until they
                    // are uploaded. An interrupted backfill may have left pinned extents for the
                    // same flush, `g`. Drop those first.
                    release_chunk_flush_pins_where(chunk, |p| p == g, dropped);
                    chunk.pinned_for_flush.push(ExtentsPinnedForFlush {
                        sealed_generation: g,
                        extents: ExtentList(pinned),
                    });
                });
            }
        }
        self.edit_unflushed_write_generations(scope, |x| {
            let high = x
                .written_end_offset_by_generation
                .iter()
                .filter(|m| m.0 <= g)
                .map(|m| m.1)
                .max()
                .unwrap_or(0);
            let at = x.end_offset_by_sealed_generation.partition_point(|s| s.0 < g);
            x.end_offset_by_sealed_generation.insert(at, (g, high));
        });
    }

    /// Forgets the inode's flushes to S3 whose number (write generation) is `g` or lower. Releases
    /// the extents that were kept unchanged for these flushes, and removes the flushes from
    /// `end_offset_by_sealed_generation`.
    fn release_file_flush_pins_up_to(&mut self, scope: FileScopeInPg, g: Generation) {
        if self
            .entries_by_inode_and_pg
            .get(&scope)
            .is_none_or(|i| !i.end_offset_by_sealed_generation().iter().any(|s| s.0 <= g))
        {
            return;
        }
        for key in self.chunk_keys_of_inode_in_pg(scope) {
            if self.chunks[&key].pinned_for_flush.iter().any(|p| p.sealed_generation <= g) {
                self.edit_chunk_entry(key, |chunk, dropped| {
                    release_chunk_flush_pins_up_to(chunk, g, dropped)
                });
            }
        }
        self.edit_unflushed_write_generations(scope, |x| {
            x.end_offset_by_sealed_generation.retain(|s| s.0 > g)
        });
    }

    fn apply_flush_commit(&mut self, pg: PgId, d: &FlushCommitNotification) {
        let scope = FileScopeInPg { inode: d.inode, pg };
        let Some(inode) = self.entries_by_inode_and_pg.get(&scope) else { return };
        // Decide which dirty data the new S3 object contains. Each write has a generation: the
        // number of the flush that it belongs to. If this store still accepts writes of a
        // generation, it took no part in that flush. The data of that generation stays dirty.
        let flushed = |e: Generation, min_generation: Generation| {
            e <= d.flushed_write_generation && e < min_generation
        };
        let min_generation = inode.min_writable_generation;
        for key in self.chunk_keys_of_inode_in_pg(scope) {
            let start = key.1.start_offset();
            self.edit_chunk_entry(key, |chunk, dropped| {
                release_chunk_flush_pins_up_to(chunk, d.flushed_write_generation, dropped);
                // Only the first `old_object_valid_bytes` bytes of the old S3 object are part of
                // the new object. Drop the old object's cached data past that offset, which may be
                // inside a block.
                let old =
                    |e: &ChunkExtent| e.dirty_state == ExtentDirtyState::Clean(d.old_content_id);
                if d.old_content_id != d.new_content_id {
                    chunk.extents.truncate(
                        d.old_object_valid_bytes.saturating_sub(start),
                        dropped,
                        old,
                    );
                }
                chunk.extents.retain(dropped, |e| match e.dirty_state {
                    ExtentDirtyState::Dirty(g) => {
                        if flushed(g, min_generation) {
                            e.dirty_state = ExtentDirtyState::Clean(d.new_content_id);
                        }
                        true
                    }
                    ExtentDirtyState::Clean(c) if c == d.old_content_id => {
                        e.dirty_state = ExtentDirtyState::Clean(d.new_content_id);
                        true
                    }
                    ExtentDirtyState::Clean(c) => c >= d.new_content_id,
                    // R284: the flush may have uploaded writes that this store has never seen.
                    ExtentDirtyState::Parked(c) => c >= d.new_content_id,
                });
                let new =
                    |e: &ChunkExtent| e.dirty_state == ExtentDirtyState::Clean(d.new_content_id);
                chunk.extents.truncate(
                    d.new_object_valid_bytes.saturating_sub(start),
                    dropped,
                    new,
                );
                chunk.extents.coalesce();
            });
        }
        self.set_content_id_if_newer(scope, d.new_content_id);
        self.edit_unflushed_write_generations(scope, |x| {
            x.end_offset_by_sealed_generation.retain(|s| s.0 > d.flushed_write_generation);
            x.written_end_offset_by_generation.retain(|m| !flushed(m.0, min_generation));
        });
    }

    fn apply_file_layout(
        &mut self,
        scope: FileScopeInPg,
        version: LayoutVersion,
        content: ContentId,
        valid_bytes: u64,
        truncates: &[PendingTruncate],
    ) {
        let inode = self.get_or_create_inode_entry(scope);
        if version <= inode.layout_version {
            return;
        }
        inode.layout_version = version;
        for truncate in truncates {
            inode.min_writable_generation =
                inode.min_writable_generation.max(truncate.last_truncated_write_generation.next());
        }
        self.set_content_id_if_newer(scope, content);
        self.edit_unflushed_write_generations(scope, |x| {
            for m in &mut x.written_end_offset_by_generation {
                for truncate in
                    truncates.iter().filter(|c| m.0 <= c.last_truncated_write_generation)
                {
                    m.1 = m.1.min(truncate.new_size_bytes);
                }
            }
        });
        for key in self.chunk_keys_of_inode_in_pg(scope) {
            let start = key.1.start_offset();
            self.edit_chunk_entry(key, |chunk, dropped| {
                for truncate in truncates {
                    chunk.extents.truncate(
                        truncate.new_size_bytes.saturating_sub(start),
                        dropped,
                        |e| {
                            e.dirty_state.is_dirty_in_generation_or_older(
                                truncate.last_truncated_write_generation,
                            )
                        },
                    );
                }
                chunk.extents.retain(dropped, |e| {
                    e.dirty_state.clean_content_id().is_none_or(|c| c >= content)
                });
                chunk.extents.truncate(valid_bytes.saturating_sub(start), dropped, |e| {
                    e.dirty_state.clean_content_id() == Some(content)
                });
            });
        }
    }

    /// Applies a backfill record, which has extents of one chunk that were copied from another data
    /// node. They replace either the chunk's dirty extents, or the extents that are kept for one
    /// running flush to S3.
    ///
    /// Replacing the dirty extents also drops the chunk's clean data. That data may be outdated,
    /// because the two nodes may have received different writes to the chunk.
    fn apply_backfill_extents(&mut self, c: &BackfillExtentsRecord, batch_sequence: u64) {
        if let Some(entries) = &c.dedup_entries {
            self.replace_chunk_dedup_entries((c.inode, c.chunk), entries, batch_sequence);
        }
        self.edit_chunk_entry((c.inode, c.chunk), |chunk, dropped| {
            match c.target_sealed_generation {
                None => {
                    chunk.extents.retain(dropped, |_| false);
                    chunk.extents.0.clone_from(&c.extents);
                }
                Some(g) => {
                    release_chunk_flush_pins_where(chunk, |p| p == g, dropped);
                    if !c.extents.is_empty() {
                        let extents = ExtentList(c.extents.clone());
                        chunk
                            .pinned_for_flush
                            .push(ExtentsPinnedForFlush { sealed_generation: g, extents });
                        chunk.pinned_for_flush.sort_unstable_by_key(|p| p.sealed_generation);
                    }
                }
            }
            if let Some(left) = &c.sealed_generations_to_keep {
                release_chunk_flush_pins_where(chunk, |p| !left.contains(&p), dropped);
            }
            crate::extent::sort_and_merge_runs(dropped);
            *dropped = crate::extent::subtract_runs(dropped, &chunk.device_runs());
        });
    }

    fn apply_backfill_inode_state(&mut self, pg: PgId, state: &BackfillInodeState) {
        let scope = FileScopeInPg { inode: state.inode, pg };
        let inode = self.get_or_create_inode_entry(scope);
        (inode.min_writable_generation, inode.layout_version) =
            (state.min_writable_generation, state.layout_version);
        self.set_content_id(scope, state.content_id);
        self.edit_unflushed_write_generations(scope, |x| {
            x.end_offset_by_sealed_generation.clone_from(&state.end_offset_by_sealed_generation);
            x.written_end_offset_by_generation.clone_from(&state.written_end_offset_by_generation);
        });
        // Drop cached data of other versions of the file. That data is left from this node's
        // earlier membership in the placement group, and lacks the writes that only the other
        // members got. It must not stay: a repeated notification of a finished flush would mark it
        // as a valid copy of the new S3 object. That can't happen to parked data.
        for key in self.chunk_keys_of_inode_in_pg(scope) {
            self.edit_chunk_entry(key, |chunk, dropped| {
                chunk.extents.retain(dropped, |e| match e.dirty_state {
                    ExtentDirtyState::Dirty(_) => true,
                    ExtentDirtyState::Clean(c) => c == state.content_id,
                    ExtentDirtyState::Parked(c) => c >= state.content_id,
                });
            });
        }
    }

    fn apply_park(&mut self, pg: PgId) {
        for key in self.chunk_keys_of_pg(pg) {
            self.edit_chunk_entry(key, |chunk, _| {
                for e in &mut chunk.extents.0 {
                    if let ExtentDirtyState::Clean(c) = e.dirty_state {
                        e.dirty_state = ExtentDirtyState::Parked(c);
                    }
                }
                chunk.extents.coalesce();
            });
        }
    }

    fn apply_drop_inode(&mut self, scope: FileScopeInPg) {
        for key in self.chunk_keys_of_inode_in_pg(scope) {
            self.edit_chunk_entry(key, |chunk, dropped| {
                chunk.extents.retain(dropped, |_| false);
                release_chunk_flush_pins_up_to(chunk, Generation(u64::MAX), dropped);
            });
        }
        self.remove_inode_entry(scope);
    }

    fn drop_clean_extents(&mut self, key: (InodeId, ChunkIndex)) {
        if self
            .chunks
            .get(&key)
            .is_some_and(|c| c.extents.0.iter().any(|e| !e.dirty_state.is_dirty()))
        {
            self.edit_chunk_entry(key, |chunk, dropped| {
                chunk.extents.retain(dropped, |e| e.dirty_state.is_dirty());
            });
            self.remove_inode_entry_if_unused(self.file_scope_of_chunk(key));
        }
    }

    /// Drops all data of a placement group that isn't parked: clean, dirty, and pinned for a flush.
    fn drop_pg(&mut self, pg: PgId) {
        for key in self.chunk_keys_of_pg(pg) {
            self.edit_chunk_entry(key, |chunk, dropped| {
                chunk.extents.retain(dropped, |e| e.dirty_state.is_parked());
                release_chunk_flush_pins_up_to(chunk, Generation(u64::MAX), dropped);
            });
        }
        // Also clear two lists in each of the placement group's inodes.
        // `end_offset_by_sealed_generation` has the inode's running flushes to S3; leftovers would
        // count against `SEALED_GENERATIONS_PER_INODE_MAX`. `written_end_offset_by_generation` has
        // the highest written offsets; a leftover would make the file grow again.
        for scope in Vec::from_iter(self.file_scopes_of_pg(pg, None)) {
            self.edit_unflushed_write_generations(scope, |extra| {
                extra.end_offset_by_sealed_generation.clear();
                extra.written_end_offset_by_generation.clear();
            });
            self.remove_inode_entry_if_unused(scope);
        }
    }

    pub(crate) fn pg_frozen_epoch(&self, pg: PgId) -> Option<PgEpoch> {
        self.pgs.get(usize::from(pg.0)).and_then(|p| p.writes_frozen_in_epoch)
    }
    fn set_pg_frozen_epoch(&mut self, pg: PgId, epoch: Option<PgEpoch>) {
        if let Some(pg) = self.pgs.get_mut(usize::from(pg.0)) {
            pg.writes_frozen_in_epoch = epoch;
        }
    }

    /// Updates a chunk's extents after file data was copied from the journal to the data area, so
    /// that the extents refer to the copies. If some of that data was overwritten or dropped during
    /// the copying, its copy is freed.
    fn apply_relocation_from_journal(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
        moves: &[BlockMove],
    ) {
        let key = (inode, chunk);
        let mut moves = moves.to_vec();
        moves.sort_unstable_by_key(|m| m.source_block);
        let targets = moves
            .iter()
            .map(|m| BlockRun { first_block: m.target_block, block_count: m.block_count });
        if !self.chunks.contains_key(&key) {
            targets.for_each(|r| self.runs_pending_free.push(r));
            return;
        }
        self.edit_chunk_entry(key, |chunk, dropped| {
            dropped.extend(targets);
            relocate_extents(&mut chunk.extents, &moves, dropped);
            for pin in &mut chunk.pinned_for_flush {
                relocate_extents(&mut pin.extents, &moves, dropped);
            }
            crate::extent::sort_and_merge_runs(dropped);
            *dropped = crate::extent::subtract_runs(dropped, &chunk.device_runs());
        });
    }

    fn remove_inodes_without_data(&mut self) {
        let dataless = self.entries_by_inode_and_pg.iter().filter(|(_, i)| i.has_no_data());
        let dataless: Vec<FileScopeInPg> = dataless.map(|(scope, _)| *scope).collect();
        dataless.into_iter().for_each(|scope| self.remove_inode_entry(scope));
    }
}

/// Records that a write of `generation` has reached the file offset `end`.
///
/// `ends` has one entry for each future or running flush to S3: the highest file offset written for
/// that flush. It keeps at most 16 entries, by merging the two oldest. That is safe: the merged
/// entry keeps the higher offset, so it never hides written bytes.
pub(crate) fn raise_end_offset(
    ends: &mut Vec<(Generation, u64)>,
    generation: Generation,
    end: u64,
) {
    match ends.binary_search_by_key(&generation, |m| m.0) {
        Ok(i) => ends[i].1 = ends[i].1.max(end),
        Err(i) => ends.insert(i, (generation, end)),
    }
    while ends.len() > 16 {
        let (_, low) = ends.remove(0);
        ends[0].1 = ends[0].1.max(low);
    }
}

fn release_chunk_flush_pins_where(
    chunk: &mut ChunkIndexEntry,
    should_unpin: impl Fn(Generation) -> bool,
    dropped: &mut Vec<BlockRun>,
) {
    chunk.pinned_for_flush.retain(|p| {
        let gone = should_unpin(p.sealed_generation);
        if gone {
            dropped.extend(p.extents.0.iter().map(ChunkExtent::device_run));
        }
        !gone
    });
}

fn release_chunk_flush_pins_up_to(
    chunk: &mut ChunkIndexEntry,
    g: Generation,
    dropped: &mut Vec<BlockRun>,
) {
    release_chunk_flush_pins_where(chunk, |pinned| pinned <= g, dropped);
}

/// Updates the extents of `list` to the new device blocks in `moves`, which must be sorted by
/// `source_block`. Adds the old blocks to `dropped`.
fn relocate_extents(list: &mut ExtentList, moves: &[BlockMove], dropped: &mut Vec<BlockRun>) {
    // Split each extent that was relocated only in part, so that every extent either moves as a
    // whole or stays.
    let mut splits = Vec::new();
    for e in &list.0 {
        let (start, end) = (e.first_device_block, e.device_run().end_block());
        let first = moves.partition_point(|m| m.source_block + m.block_count <= start);
        for m in moves[first..].iter().take_while(|m| m.source_block < end) {
            for at in [m.source_block, m.source_block + m.block_count] {
                if at > start && at < end {
                    splits.push(e.first_block_in_chunk() + (at - start));
                }
            }
        }
    }
    splits.into_iter().for_each(|c| list.split_at(c));
    for e in &mut list.0 {
        let i = moves.partition_point(|m| m.source_block + m.block_count <= e.first_device_block);
        let here = |m: &&BlockMove| {
            (m.source_block..m.source_block + m.block_count).contains(&e.first_device_block)
        };
        if let Some(m) = moves.get(i).filter(here) {
            dropped.push(e.device_run());
            e.first_device_block = m.target_block + (e.first_device_block - m.source_block);
        }
    }
    list.coalesce();
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::NodeId;

    #[test]
    fn a_forged_journal_with_more_seals_than_are_taken_keeps_the_first() {
        let mut index = StoreIndex::new(256..512, NodeId(0), 8.into());
        let scope = FileScopeInPg { inode: InodeId(1), pg: PgId(2) };
        for g in 1..300 {
            index
                .apply_journal_record(&JournalRecord::Seal { scope, generation: Generation(g) }, g);
        }
        assert_eq!(
            index.entries_by_inode_and_pg[&scope].end_offset_by_sealed_generation().len(),
            SEALED_GENERATIONS_PER_INODE_MAX + 1
        );
        assert_eq!(index.entries_by_inode_and_pg[&scope].min_writable_generation, Generation(300));
    }
}
