//! Applies records to the index. No other code changes it. Normal operation (once a batch is
//! durable) and recovery both use this code, so that they end in the same state.

use crate::extent::{BlockRun, Extent, ExtentList, Origin};
use crate::index::{Chunk, Index, Inode, Pin};
use crate::record::{BlockMove, CopyList, FillRecord, Record, WriteRecord};
use crate::types::{BLOCK, SEALS_PER_INODE_MAX, Scope};
use crate::window::AppliedWrite;
use ebb_dataplane_protocol::control::FlushDone;
use ebb_dataplane_protocol::replica::CopiedInodeState;
use ebb_dataplane_protocol::{
    ChunkIndex, ContentId, Generation, InodeId, LayoutVersion, PendingTruncate, PgEpoch, PgId,
};

impl Index {
    /// Applies one record to the index. `sequence` is the sequence number of the record's journal
    /// batch.
    pub(crate) fn apply(&mut self, record: &Record, sequence: u64) {
        match record {
            Record::Write(w) => self.apply_write(w, sequence),
            Record::Fill(f) => self.apply_fill(f),
            Record::Seal { scope, generation } => self.apply_seal(*scope, *generation),
            Record::FlushDone { pg, done } => self.apply_flush_done(*pg, done),
            Record::FlushAborted { scope, generation } => self.drop_pins_up_to(*scope, *generation),
            Record::Layout { scope, version, content, valid_bytes, truncates } => {
                self.apply_layout(*scope, *version, *content, *valid_bytes, truncates);
            }
            Record::MinGeneration { scope, min_generation } => {
                self.raise_min_generation(*scope, *min_generation)
            }
            Record::DropInode { scope } => self.apply_drop(*scope),
            Record::EvictChunk { inode, chunk } => self.drop_clean((*inode, *chunk)),
            Record::EvictInode { inode } => {
                self.chunk_keys_of_inode(*inode).into_iter().for_each(|k| self.drop_clean(k));
            }
            Record::EvictAll => self.drop_clean_where(|_| true),
            Record::Freeze { pg, epoch } => self.set_frozen(*pg, Some(*epoch)),
            Record::Thaw { pg, epoch } => {
                if self.frozen(*pg) == Some(*epoch) {
                    self.set_frozen(*pg, None);
                }
            }
            Record::Release { pg, epoch } => {
                let pg = *pg;
                let count = self.pg_count;
                self.drop_clean_where(|k| PgId::of_chunk(k.0, k.1, count) == pg);
                self.drop_windows(pg, *epoch);
                self.set_frozen(pg, None);
            }
            Record::Discard { pg, epoch } => {
                self.drop_group(*pg);
                self.drop_windows(*pg, *epoch);
                self.set_frozen(*pg, None);
            }
            Record::Relocate { inode, chunk, moves } => self.apply_relocate(*inode, *chunk, moves),
            Record::Node { node } => self.node = *node,
            Record::ForgetEmptyScopes => self.forget_empty_scopes(),
            Record::Windows { pg, epoch, entries } => {
                self.take_windows(*pg, *epoch, entries, sequence);
            }
            Record::CopyList(c) => self.apply_copy_list(c, sequence),
            Record::CopyScope { pg, state } => self.apply_copy_scope(*pg, state),
        }
    }

    fn apply_write(&mut self, w: &WriteRecord, sequence: u64) {
        let Some(range) = crate::types::block_range(w.offset, w.len) else {
            unreachable!("checked when the record was made or decoded")
        };
        let key = (w.inode, w.chunk);
        if w.in_journal {
            for run in &w.runs {
                for b in run.start..run.end() {
                    self.live_journal_blocks.insert(b, key);
                }
            }
        }
        let origin = Origin::Dirty(w.generation);
        let extents = Self::extents_of(range.start, &w.runs, &w.crcs, origin, BLOCK as u16);
        self.change_chunk(key, |chunk, dropped| {
            chunk.extents.remove_range(range, dropped);
            extents.into_iter().for_each(|e| chunk.extents.insert(e));
            chunk.extents.coalesce();
        });
        let end = w.chunk.start() + u64::from(w.offset) + u64::from(w.len);
        self.change_seals_and_marks(self.scope_of(key), |x| {
            match x.marks.binary_search_by_key(&w.generation, |m| m.0) {
                Ok(i) => x.marks[i].1 = x.marks[i].1.max(end),
                Err(i) => x.marks.insert(i, (w.generation, end)),
            }
            // Keep at most 16 high-water marks (the end offset of the writes of each write
            // generation) by merging the two oldest. That is safe: a merged mark can only be too
            // high, never too low.
            while x.marks.len() > 16 {
                let (_, low) = x.marks.remove(0);
                x.marks[0].1 = x.marks[0].1.max(low);
            }
        });
        let applied = AppliedWrite {
            sequence: w.sequence.0,
            generation: w.generation,
            pg: self.pg_of(key),
            inode: w.inode,
            chunk: w.chunk,
        };
        self.session_mut(w.session, |window| {
            window.drop_answered(w.answered_below);
            window.add(applied);
            window.last_used_in_batch = sequence;
        });
    }

    /// Adds blocks that were fetched from S3 to the index. They fill gaps and replace clean data of
    /// an older object, but never dirty data or clean data of the same or a newer object.
    fn apply_fill(&mut self, f: &FillRecord) {
        let scope = self.scope_of((f.inode, f.chunk));
        let stale = self.inodes.get(&scope).is_some_and(|i| i.content() > f.content);
        let origin = Origin::Clean(f.content);
        let extents = Self::extents_of(f.first_block, &f.runs, &f.crcs, origin, f.tail);
        self.change_chunk((f.inode, f.chunk), |chunk, dropped| {
            // List all fetched blocks for freeing. The blocks that an extent uses in the end are
            // taken off the list again below.
            dropped.extend(f.runs.iter().copied());
            if stale {
                return;
            }
            let mut fill = ExtentList(extents);
            let keep: Vec<_> = chunk
                .extents
                .0
                .iter()
                .filter(|e| match e.origin {
                    Origin::Dirty(_) => true,
                    Origin::Clean(c) => c >= f.content,
                })
                .map(|e| e.first()..e.end())
                .collect();
            let mut shadowed = Vec::new();
            keep.into_iter().for_each(|r| fill.remove_range(r, &mut shadowed));
            for e in fill.0 {
                chunk.extents.remove_range(e.first()..e.end(), dropped);
                chunk.extents.insert(e);
            }
            chunk.extents.coalesce();
            crate::extent::sort_and_merge_runs(dropped);
            *dropped = crate::extent::subtract_runs(dropped, &chunk.runs());
        });
    }

    pub(crate) fn raise_min_generation(&mut self, scope: Scope, min_generation: Generation) {
        let i = self.inode_mut(scope);
        i.min_generation = i.min_generation.max(min_generation);
    }

    fn apply_seal(&mut self, scope: Scope, g: Generation) {
        self.raise_min_generation(scope, g.next());
        // Ignore the seal if this write generation is sealed already, or if the inode has too many
        // seals. Only a forged journal has too many, and a checkpoint could not hold them.
        let done =
            |i: &Inode| i.seals().len() > SEALS_PER_INODE_MAX || i.seals().iter().any(|s| s.0 == g);
        if self.inodes.get(&scope).is_some_and(done) {
            return;
        }
        for key in self.chunk_keys(scope) {
            let pinned: Vec<Extent> = self.chunks[&key]
                .extents
                .0
                .iter()
                .filter(|e| e.origin.is_dirty_up_to(g))
                .cloned()
                .collect();
            if !pinned.is_empty() {
                self.change_chunk(key, |chunk, dropped| {
                    // Drop existing pinned extents of this write generation first: an interrupted
                    // copy from another core may have left them without their seal.
                    unpin_where(chunk, |p| p == g, dropped);
                    chunk.pins.push(Pin { generation: g, extents: ExtentList(pinned) });
                });
            }
        }
        self.change_seals_and_marks(scope, |x| {
            let high = x.marks.iter().filter(|m| m.0 <= g).map(|m| m.1).max().unwrap_or(0);
            let at = x.seals.partition_point(|s| s.0 < g);
            x.seals.insert(at, (g, high));
        });
    }

    /// Drops an inode's seals for write generations up to `g`, and the extents that they pinned for
    /// flushing.
    fn drop_pins_up_to(&mut self, scope: Scope, g: Generation) {
        if self.inodes.get(&scope).is_none_or(|i| !i.seals().iter().any(|s| s.0 <= g)) {
            return;
        }
        for key in self.chunk_keys(scope) {
            if self.chunks[&key].pins.iter().any(|p| p.generation <= g) {
                self.change_chunk(key, |chunk, dropped| unpin_chunk(chunk, g, dropped));
            }
        }
        self.change_seals_and_marks(scope, |x| x.seals.retain(|s| s.0 > g));
    }

    fn apply_flush_done(&mut self, pg: PgId, d: &FlushDone) {
        let scope = Scope { inode: d.inode, pg };
        let Some(inode) = self.inodes.get(&scope) else { return };
        // Only data that was sealed on this core is in the new S3 object. Data at or above the
        // minimum write generation was not sealed, so it stays dirty.
        let flushed =
            |e: Generation, min_generation: Generation| e <= d.generation && e < min_generation;
        let min_generation = inode.min_generation;
        for key in self.chunk_keys(scope) {
            let start = key.1.start();
            self.change_chunk(key, |chunk, dropped| {
                unpin_chunk(chunk, d.generation, dropped);
                // Clip the cached data of the old S3 object at `old_valid_bytes`, which may be
                // inside a block. Only the bytes before that offset are part of the new object.
                let old = |e: &Extent| e.origin == Origin::Clean(d.old_content);
                if d.old_content != d.content {
                    chunk.extents.truncate(d.old_valid_bytes.saturating_sub(start), dropped, old);
                }
                chunk.extents.retain(dropped, |e| match e.origin {
                    Origin::Dirty(g) => {
                        if flushed(g, min_generation) {
                            e.origin = Origin::Clean(d.content);
                        }
                        true
                    }
                    Origin::Clean(c) if c == d.old_content => {
                        e.origin = Origin::Clean(d.content);
                        true
                    }
                    Origin::Clean(c) => c >= d.content,
                });
                let new = |e: &Extent| e.origin == Origin::Clean(d.content);
                chunk.extents.truncate(d.valid_bytes.saturating_sub(start), dropped, new);
                chunk.extents.coalesce();
            });
        }
        self.raise_content_id(scope, d.content);
        self.change_seals_and_marks(scope, |x| {
            x.seals.retain(|s| s.0 > d.generation);
            x.marks.retain(|m| !flushed(m.0, min_generation));
        });
    }

    fn apply_layout(
        &mut self,
        scope: Scope,
        version: LayoutVersion,
        content: ContentId,
        valid_bytes: u64,
        truncates: &[PendingTruncate],
    ) {
        let inode = self.inode_mut(scope);
        if version <= inode.layout {
            return;
        }
        inode.layout = version;
        for truncate in truncates {
            inode.min_generation = inode.min_generation.max(truncate.generation.next());
        }
        self.raise_content_id(scope, content);
        self.change_seals_and_marks(scope, |x| {
            for m in &mut x.marks {
                for truncate in truncates.iter().filter(|c| m.0 <= c.generation) {
                    m.1 = m.1.min(truncate.at);
                }
            }
        });
        for key in self.chunk_keys(scope) {
            let start = key.1.start();
            self.change_chunk(key, |chunk, dropped| {
                for truncate in truncates {
                    chunk.extents.truncate(truncate.at.saturating_sub(start), dropped, |e| {
                        e.origin.is_dirty_up_to(truncate.generation)
                    });
                }
                chunk.extents.retain(dropped, |e| match e.origin {
                    Origin::Dirty(_) => true,
                    Origin::Clean(c) => c >= content,
                });
                chunk.extents.truncate(valid_bytes.saturating_sub(start), dropped, |e| {
                    e.origin == Origin::Clean(content)
                });
            });
        }
    }

    /// Replaces a chunk's dirty extents, or its pinned extents of one write generation, with those
    /// copied from another core. Replacing the dirty extents also drops the clean data, because the
    /// dirty data that covered it may differ between the two cores.
    fn apply_copy_list(&mut self, c: &CopyList, sequence: u64) {
        if let Some(entries) = &c.windows {
            self.replace_windows_of((c.inode, c.chunk), entries, sequence);
        }
        self.change_chunk((c.inode, c.chunk), |chunk, dropped| {
            match c.pin {
                None => {
                    chunk.extents.retain(dropped, |_| false);
                    chunk.extents.0.clone_from(&c.extents);
                }
                Some(g) => {
                    unpin_where(chunk, |p| p == g, dropped);
                    if !c.extents.is_empty() {
                        let extents = ExtentList(c.extents.clone());
                        chunk.pins.push(Pin { generation: g, extents });
                        chunk.pins.sort_unstable_by_key(|p| p.generation);
                    }
                }
            }
            if let Some(left) = &c.pins_left {
                unpin_where(chunk, |p| !left.contains(&p), dropped);
            }
            crate::extent::sort_and_merge_runs(dropped);
            *dropped = crate::extent::subtract_runs(dropped, &chunk.runs());
        });
    }

    fn apply_copy_scope(&mut self, pg: PgId, state: &CopiedInodeState) {
        let scope = Scope { inode: state.inode, pg };
        let inode = self.inode_mut(scope);
        (inode.min_generation, inode.layout) = (state.min_generation, state.layout);
        self.set_content(scope, state.content);
        self.change_seals_and_marks(scope, |x| {
            x.seals.clone_from(&state.seals);
            x.marks.clone_from(&state.written_end_offsets);
        });
        // Drop clean data that is left from this core's earlier membership in the placement group.
        // A repeated `FlushDone` would mark that data as part of the new S3 object, although it
        // lacks the writes that only other members got.
        for key in self.chunk_keys(scope) {
            self.change_chunk(key, |chunk, dropped| {
                chunk.extents.retain(dropped, |e| match e.origin {
                    Origin::Dirty(_) => true,
                    Origin::Clean(c) => c == state.content,
                });
            });
        }
    }

    fn apply_drop(&mut self, scope: Scope) {
        for key in self.chunk_keys(scope) {
            self.change_chunk(key, |chunk, dropped| {
                chunk.extents.retain(dropped, |_| false);
                unpin_chunk(chunk, Generation(u64::MAX), dropped);
            });
        }
        self.remove_inode(scope);
    }

    fn drop_clean(&mut self, key: (InodeId, ChunkIndex)) {
        if self.chunks.get(&key).is_some_and(|c| c.extents.0.iter().any(|e| !e.origin.is_dirty())) {
            self.change_chunk(key, |chunk, dropped| {
                chunk.extents.retain(dropped, |e| e.origin.is_dirty());
            });
            self.remove_if_unused(self.scope_of(key));
        }
    }
    fn drop_clean_where(&mut self, which: impl Fn(&(InodeId, ChunkIndex)) -> bool) {
        let keys: Vec<_> = self.chunks.keys().filter(|k| which(k)).copied().collect();
        keys.into_iter().for_each(|k| self.drop_clean(k));
    }

    /// Drops all data of a placement group from the index: clean, dirty, and pinned for a flush.
    fn drop_group(&mut self, pg: PgId) {
        let keys: Vec<_> = self.chunks.keys().filter(|k| self.pg_of(**k) == pg).copied().collect();
        for key in keys {
            self.change_chunk(key, |chunk, dropped| {
                chunk.extents.retain(dropped, |_| false);
                unpin_chunk(chunk, Generation(u64::MAX), dropped);
            });
        }
        // Also drop the inodes' seals and high-water marks (end offsets of unflushed writes). Seals
        // without data would count against the limit of seals, and marks without data would make a
        // file grow again.
        let known = self.inodes.iter().filter(|(scope, _)| scope.pg == pg);
        for scope in known.map(|(scope, _)| *scope).collect::<Vec<_>>() {
            self.change_seals_and_marks(scope, |extra| {
                extra.seals.clear();
                extra.marks.clear();
            });
            self.remove_if_unused(scope);
        }
    }

    pub(crate) fn frozen(&self, pg: PgId) -> Option<PgEpoch> {
        self.pgs.get(usize::from(pg.0)).and_then(|p| p.frozen)
    }
    fn set_frozen(&mut self, pg: PgId, epoch: Option<PgEpoch>) {
        if let Some(pg) = self.pgs.get_mut(usize::from(pg.0)) {
            pg.frozen = epoch;
        }
    }

    /// Points a chunk's extents at the data blocks to which their data was copied from the journal.
    /// Frees the target blocks whose data was overwritten or dropped meanwhile.
    fn apply_relocate(&mut self, inode: InodeId, chunk: ChunkIndex, moves: &[BlockMove]) {
        let key = (inode, chunk);
        let mut moves = moves.to_vec();
        moves.sort_unstable_by_key(|m| m.from);
        let targets = moves.iter().map(|m| BlockRun { start: m.to, blocks: m.blocks });
        if !self.chunks.contains_key(&key) {
            targets.for_each(|r| self.released_runs.push(r));
            return;
        }
        self.change_chunk(key, |chunk, dropped| {
            dropped.extend(targets);
            relocate_list(&mut chunk.extents, &moves, dropped);
            for pin in &mut chunk.pins {
                relocate_list(&mut pin.extents, &moves, dropped);
            }
            crate::extent::sort_and_merge_runs(dropped);
            *dropped = crate::extent::subtract_runs(dropped, &chunk.runs());
        });
    }

    fn forget_empty_scopes(&mut self) {
        let empty_scopes = self.inodes.iter().filter(|(_, i)| i.has_no_data_or_seals());
        let empty_scopes: Vec<Scope> = empty_scopes.map(|(scope, _)| *scope).collect();
        empty_scopes.into_iter().for_each(|scope| self.remove_inode(scope));
    }
}

fn unpin_where(chunk: &mut Chunk, goes: impl Fn(Generation) -> bool, dropped: &mut Vec<BlockRun>) {
    chunk.pins.retain(|p| {
        let gone = goes(p.generation);
        if gone {
            dropped.extend(p.extents.0.iter().map(Extent::run));
        }
        !gone
    });
}

fn unpin_chunk(chunk: &mut Chunk, g: Generation, dropped: &mut Vec<BlockRun>) {
    chunk.pins.retain(|p| {
        if p.generation <= g {
            dropped.extend(p.extents.0.iter().map(Extent::run));
        }
        p.generation > g
    });
}

/// Updates the extents of `list` to the new device blocks in `moves`, which must be sorted by
/// `from`. Adds the old blocks to `dropped`.
fn relocate_list(list: &mut ExtentList, moves: &[BlockMove], dropped: &mut Vec<BlockRun>) {
    // Split each extent that was relocated only in part, so that every extent either moves as a
    // whole or stays.
    let mut splits = Vec::new();
    for e in &list.0 {
        let (start, end) = (e.device_block, e.run().end());
        let first = moves.partition_point(|m| m.from + m.blocks <= start);
        for m in moves[first..].iter().take_while(|m| m.from < end) {
            for at in [m.from, m.from + m.blocks] {
                if at > start && at < end {
                    splits.push(e.first() + (at - start));
                }
            }
        }
    }
    splits.into_iter().for_each(|c| list.split_at(c));
    for e in &mut list.0 {
        let i = moves.partition_point(|m| m.from + m.blocks <= e.device_block);
        let here = |m: &&BlockMove| (m.from..m.from + m.blocks).contains(&e.device_block);
        if let Some(m) = moves.get(i).filter(here) {
            dropped.push(e.run());
            e.device_block = m.to + (e.device_block - m.from);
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
        let mut index = Index::new(256..512, NodeId(0), 8.into());
        let scope = Scope { inode: InodeId(1), pg: PgId(2) };
        for g in 1..300 {
            index.apply(&Record::Seal { scope, generation: Generation(g) }, g);
        }
        assert_eq!(index.inodes[&scope].seals().len(), SEALS_PER_INODE_MAX + 1);
        assert_eq!(index.inodes[&scope].min_generation, Generation(300));
    }
}
