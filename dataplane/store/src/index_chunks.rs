//! The chunks' entries in the store's index (`index.rs`). A change of an entry also updates the
//! usage counters, and frees the device blocks that the chunk no longer uses.

use crate::cache::{ChunkEvictionState, ChunkEvictionStateLookup, EvictionQueueKind};
use crate::extent::{
    BlockRun, ChunkExtent, ExtentDirtyState, ExtentList, sort_and_merge_runs, subtract_runs,
    total_blocks,
};
use crate::index::{ChunkKey, StoreIndex};
use crate::types::BLOCK_SIZE;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{Generation, InodeId};
use std::collections::BTreeMap;

/// A snapshot of where one chunk's dirty blocks were on the device when a flush to S3 began. The
/// flush uploads from this snapshot, so the blocks stay readable even if newer writes replace them.
/// `sealed_generation` is the number of that flush.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ExtentsPinnedForFlush {
    pub(crate) sealed_generation: Generation,
    pub(crate) extents: ExtentList,
}

/// The index entry of a chunk. It has the extents that reads see, and a snapshot of the dirty
/// extents for each running flush to S3.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChunkIndexEntry {
    pub(crate) extents: ExtentList,
    pub(crate) pinned_for_flush: Vec<ExtentsPinnedForFlush>,
    /// Number of the last checkpoint that includes the chunk.
    pub(crate) encoded_in_checkpoint_number: u64,
    /// The eviction policy's state for this chunk.
    pub(crate) eviction_state: ChunkEvictionState,
}

impl ChunkIndexEntry {
    fn is_empty(&self) -> bool {
        self.extents.0.is_empty() && self.pinned_for_flush.is_empty()
    }
    pub(crate) fn all_extents(&self) -> impl Iterator<Item = &ChunkExtent> {
        self.extents.0.iter().chain(self.pinned_for_flush.iter().flat_map(|p| p.extents.0.iter()))
    }
    pub(crate) fn device_runs(&self) -> Vec<BlockRun> {
        let mut runs: Vec<BlockRun> = self.all_extents().map(ChunkExtent::device_run).collect();
        sort_and_merge_runs(&mut runs);
        runs
    }
    pub(crate) fn extents_pinned_for_generation(&self, g: Generation) -> Option<&ExtentList> {
        self.pinned_for_flush.iter().find(|p| p.sealed_generation == g).map(|p| &p.extents)
    }
    pub(crate) fn dirty_or_pinned_block_count(&self) -> u32 {
        self.usage_summary().dirty_or_pinned_block_count
    }
    fn usage_summary(&self) -> ChunkUsageSummary {
        let mut s = ChunkUsageSummary::default();
        if self.is_empty() {
            return s;
        }
        // Compute all sums in one pass: this runs for every write, and a chunk of small writes has
        // a thousand extents.
        for e in &self.extents.0 {
            if e.dirty_state.is_dirty() {
                s.dirty_or_pinned_block_count += e.block_count();
            } else {
                s.clean_block_count += e.block_count();
            }
            s.encoded_bytes += e.encoded_len();
            s.heap_bytes += crate::memory::extent_heap_bytes(e);
        }
        s.has_dirty_blocks = s.dirty_or_pinned_block_count > 0;
        s.has_extents_pinned_for_flush = !self.pinned_for_flush.is_empty();
        if s.has_extents_pinned_for_flush {
            let mut runs: Vec<BlockRun> = self
                .extents
                .0
                .iter()
                .filter(|e| e.dirty_state.is_dirty())
                .chain(self.pinned_for_flush.iter().flat_map(|p| p.extents.0.iter()))
                .map(ChunkExtent::device_run)
                .collect();
            sort_and_merge_runs(&mut runs);
            s.dirty_or_pinned_block_count = total_blocks(&runs);
        }
        s.extent_count = self.all_extents().count() as u32;
        s.encoded_bytes += crate::capture::encoded_chunk_overhead_bytes(self);
        s.heap_bytes += crate::memory::chunk_heap_bytes(self);
        s
    }
}

impl ChunkEvictionStateLookup for BTreeMap<ChunkKey, ChunkIndexEntry> {
    fn state_and_clean_block_count(
        &mut self,
        key: &ChunkKey,
    ) -> Option<(&mut ChunkEvictionState, u32)> {
        let chunk = self.get_mut(key)?;
        let clean = chunk
            .extents
            .0
            .iter()
            .filter(|e| !e.dirty_state.is_dirty())
            .map(ChunkExtent::block_count)
            .sum();
        Some((&mut chunk.eviction_state, clean))
    }
}

/// What one chunk contributes to the index's counters of blocks, extents and memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ChunkUsageSummary {
    /// Number of the chunk's blocks that are not in S3 yet, including blocks pinned for a flush.
    dirty_or_pinned_block_count: u32,
    clean_block_count: u32,
    has_dirty_blocks: bool,
    has_extents_pinned_for_flush: bool,
    extent_count: u32,
    encoded_bytes: usize,
    heap_bytes: u64,
}

/// Caches the block and memory counts of chunks with many extents. Small writes change such a chunk
/// again and again, and the cache saves a pass over a thousand extents before each change.
#[derive(Debug, Default)]
pub(crate) struct ChunkUsageSummaryCache(HashMap<ChunkKey, ChunkUsageSummary>);

/// Minimum number of extents for which a chunk's summary is cached. For fewer, computing it each
/// time is fast enough.
const EXTENTS_TO_CACHE_SUMMARY_MIN: usize = 32;
/// Maximum number of chunks whose counts of blocks and memory are cached in
/// [`ChunkUsageSummaryCache`]. A hash table of that many takes about 200 KiB.
const CACHED_CHUNK_SUMMARIES_MAX: usize = 2048;

impl ChunkUsageSummaryCache {
    /// Returns the chunk's counts of dirty and clean blocks, extents and memory. Uses the cached
    /// counts if there are any, and else computes them.
    fn get_or_compute(&self, key: ChunkKey, chunk: &ChunkIndexEntry) -> ChunkUsageSummary {
        let known =
            self.0.get(&key).filter(|_| chunk.extents.0.len() >= EXTENTS_TO_CACHE_SUMMARY_MIN);
        let Some(known) = known else { return chunk.usage_summary() };
        debug_assert_eq!(
            *known,
            chunk.usage_summary(),
            "every change of a chunk updates its summary"
        );
        *known
    }

    /// Caches the new block and memory counts of a chunk that has changed. The counts of a chunk
    /// with few extents are not cached.
    fn update_summary(
        &mut self,
        key: ChunkKey,
        chunk: &ChunkIndexEntry,
        summary: ChunkUsageSummary,
    ) {
        if chunk.extents.0.len() < EXTENTS_TO_CACHE_SUMMARY_MIN {
            self.0.remove(&key);
            return;
        }
        if self.0.len() >= CACHED_CHUNK_SUMMARIES_MAX && !self.0.contains_key(&key) {
            self.0.clear();
        }
        self.0.insert(key, summary);
    }
}

impl StoreIndex {
    /// Calls `f` to change a chunk's index entry. Creates the entry if it is missing, and removes
    /// it if it ends up empty.
    ///
    /// `f` must add the device blocks of all extents that it removes to its second argument. These
    /// blocks are then freed, unless the chunk still uses them, for example in the snapshot of a
    /// running flush.
    pub(crate) fn edit_chunk_entry(
        &mut self,
        key: ChunkKey,
        f: impl FnOnce(&mut ChunkIndexEntry, &mut Vec<BlockRun>),
    ) {
        let number = self.running_checkpoint_number();
        let fresh = !self.chunks.contains_key(&key);
        let chunk = self.chunks.entry(key).or_default();
        if fresh {
            chunk.encoded_in_checkpoint_number = number;
        } else if let Some(encoder) = &mut self.checkpoint_encoder
            && chunk.encoded_in_checkpoint_number != number
        {
            encoder.encode_chunk_entry(key, chunk);
            chunk.encoded_in_checkpoint_number = number;
        }
        let before = self.chunk_summary_cache.get_or_compute(key, chunk);
        let mut dropped = Vec::new();
        f(chunk, &mut dropped);
        chunk.extents.shrink_capacity();
        debug_assert!(
            chunk.extents.is_well_formed()
                && chunk.pinned_for_flush.iter().all(|p| p.extents.is_well_formed())
        );
        if !dropped.is_empty()
            && (before.has_extents_pinned_for_flush || !chunk.pinned_for_flush.is_empty())
        {
            sort_and_merge_runs(&mut dropped);
            dropped = subtract_runs(&dropped, &chunk.device_runs());
        }
        let after = chunk.usage_summary();
        self.chunk_summary_cache.update_summary(key, chunk, after);
        self.eviction_policy.on_clean_block_count_changed(
            key,
            &mut chunk.eviction_state,
            before.clean_block_count,
            after.clean_block_count,
        );
        if self.eviction_policy.has_too_many_stale_entries(self.chunks.len()) {
            let chunks = &self.chunks;
            self.eviction_policy.remove_stale_queue_entries(|k| {
                chunks
                    .get(k)
                    .map_or(EvictionQueueKind::NotQueued, |c| c.eviction_state.current_queue)
            });
        }
        let gone = self.chunks.get(&key).is_none_or(ChunkIndexEntry::is_empty);
        if gone {
            self.chunks.remove(&key);
        }
        for run in dropped {
            self.free_run(run);
        }
        self.update_counters(key, before, after);
        if gone && !fresh {
            self.eviction_policy.keep_marks.remove(&key);
        }
        if fresh != gone {
            self.edit_inode_entry(self.file_scope_of_chunk(key), |inode| {
                inode.chunk_count =
                    if fresh { inode.chunk_count + 1 } else { inode.chunk_count - 1 };
            });
        }
    }

    /// Whether a range of device blocks lies partly inside the journal and partly outside. A
    /// correct store never writes such a range.
    pub(crate) fn is_run_partly_in_journal(&self, run: BlockRun) -> bool {
        let inside = self.journal_device_blocks.contains(&run.first_block);
        inside != self.journal_device_blocks.contains(&run.end_block().saturating_sub(1))
            || (!inside
                && run.first_block < self.journal_device_blocks.start
                && run.end_block() > self.journal_device_blocks.start)
    }

    /// Adds a chunk that was read from a checkpoint to the index and its counters. Returns `false`
    /// if the chunk is invalid.
    pub(crate) fn try_load_checkpointed_chunk(
        &mut self,
        key: ChunkKey,
        mut chunk: ChunkIndexEntry,
    ) -> bool {
        let is_partly_in_journal =
            chunk.all_extents().any(|e| self.is_run_partly_in_journal(e.device_run()));
        if is_partly_in_journal || chunk.is_empty() || self.chunks.contains_key(&key) {
            return false;
        }
        chunk.extents.shrink_capacity();
        let after = chunk.usage_summary();
        if after.clean_block_count > 0 {
            self.eviction_policy.enqueue_recovered_chunk(key, &mut chunk.eviction_state);
        }
        for run in chunk.device_runs() {
            for b in run.first_block..run.end_block() {
                if self.journal_device_blocks.contains(&b) {
                    self.chunk_by_journal_block.insert(b, key);
                }
            }
        }
        self.chunks.insert(key, chunk);
        self.update_counters(key, ChunkUsageSummary::default(), after);
        self.edit_inode_entry(self.file_scope_of_chunk(key), |inode| inode.chunk_count += 1);
        true
    }

    fn update_counters(
        &mut self,
        key: ChunkKey,
        before: ChunkUsageSummary,
        after: ChunkUsageSummary,
    ) {
        let c = &mut self.usage;
        c.dirty_block_count = c.dirty_block_count + u64::from(after.dirty_or_pinned_block_count)
            - u64::from(before.dirty_or_pinned_block_count);
        c.clean_block_count = c.clean_block_count + u64::from(after.clean_block_count)
            - u64::from(before.clean_block_count);
        c.extent_count =
            c.extent_count + u64::from(after.extent_count) - u64::from(before.extent_count);
        c.checkpoint_encoded_bytes =
            c.checkpoint_encoded_bytes + after.encoded_bytes as u64 - before.encoded_bytes as u64;
        c.heap_bytes = c.heap_bytes + after.heap_bytes - before.heap_bytes;
        let pg = self.pg_of_chunk(key);
        let pg = &mut self.pgs[usize::from(pg.0)];
        pg.dirty_block_count = pg.dirty_block_count + u64::from(after.dirty_or_pinned_block_count)
            - u64::from(before.dirty_or_pinned_block_count);
        pg.clean_block_count = pg.clean_block_count + u64::from(after.clean_block_count)
            - u64::from(before.clean_block_count);
        let entries_before =
            (pg.dirty_chunk_count_by_inode.len() + pg.pinned_chunk_count_by_inode.len()) as u64;
        adjust_inode_chunk_count(
            &mut pg.dirty_chunk_count_by_inode,
            key.0,
            before.has_dirty_blocks,
            after.has_dirty_blocks,
        );
        adjust_inode_chunk_count(
            &mut pg.pinned_chunk_count_by_inode,
            key.0,
            before.has_extents_pinned_for_flush,
            after.has_extents_pinned_for_flush,
        );
        let entries_after =
            (pg.dirty_chunk_count_by_inode.len() + pg.pinned_chunk_count_by_inode.len()) as u64;
        self.usage.dirty_and_pinned_map_entry_count =
            self.usage.dirty_and_pinned_map_entry_count + entries_after - entries_before;
    }

    /// Frees a range of device blocks that the index no longer refers to. Blocks of the data area
    /// are queued in `runs_pending_free`. Blocks inside the journal are just removed from
    /// `chunk_by_journal_block`, so that the next checkpoint doesn't copy them to the data area.
    pub(crate) fn free_run(&mut self, run: BlockRun) {
        if self.journal_device_blocks.contains(&run.first_block) {
            assert!(
                run.end_block() <= self.journal_device_blocks.end,
                "a run is in the journal or not"
            );
            for b in run.first_block..run.end_block() {
                self.chunk_by_journal_block.remove(&b);
            }
        } else {
            self.runs_pending_free.push(run);
        }
    }

    /// Builds the extents for consecutive blocks of a chunk, starting at the chunk's block `first`.
    /// `runs` says where these blocks are on the device, and each run becomes one extent. `tail` is
    /// the number of valid bytes in the very last block.
    pub(crate) fn extents_from_runs(
        first: u32,
        runs: &[BlockRun],
        crcs: &[u32],
        dirty_state: ExtentDirtyState,
        tail: u16,
    ) -> Vec<ChunkExtent> {
        let mut out = Vec::with_capacity(runs.len());
        let mut at = 0usize;
        for run in runs {
            let n = run.block_count as usize;
            out.push(ChunkExtent {
                first_block_in_chunk: (first as usize + at) as u16,
                last_block_valid_bytes: BLOCK_SIZE as u16,
                first_device_block: run.first_block,
                dirty_state,
                crcs: crcs[at..at + n].into(),
            });
            at += n;
        }
        assert_eq!(at, crcs.len(), "one checksum per block");
        if let Some(last) = out.last_mut() {
            last.last_block_valid_bytes = tail;
        }
        out
    }
}

fn adjust_inode_chunk_count(
    map: &mut BTreeMap<InodeId, u32>,
    inode: InodeId,
    before: bool,
    after: bool,
) {
    match (before, after) {
        (false, true) => *map.entry(inode).or_default() += 1,
        (true, false) => {
            if let Some(n) = map.get_mut(&inode) {
                *n -= 1;
                if *n == 0 {
                    map.remove(&inode);
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::{ChunkIndex, NodeId};

    /// Found by fuzzing: a forged record with such a run made recovery panic instead of refuse.
    #[test]
    fn a_run_partly_in_the_journal_is_noticed_wherever_it_lies() {
        let index = StoreIndex::new(256..512, NodeId(0), 8.into());
        let run = |first_block, block_count| {
            index.is_run_partly_in_journal(BlockRun { first_block, block_count })
        };
        assert!(run(511, 2) && run(250, 10) && run(250, 300) && run(400, 200));
        assert!(!run(256, 256) && !run(300, 1) && !run(512, 9) && !run(0, 256) && !run(0, 0));
        let extent = ChunkExtent {
            first_block_in_chunk: 0,
            last_block_valid_bytes: BLOCK_SIZE as u16,
            first_device_block: 511,
            dirty_state: ExtentDirtyState::Dirty(Generation(1)),
            crcs: [1, 2].into(),
        };
        let torn =
            ChunkIndexEntry { extents: ExtentList(vec![extent]), ..ChunkIndexEntry::default() };
        let mut index = StoreIndex::new(256..512, NodeId(0), 8.into());
        assert!(
            !index.try_load_checkpointed_chunk((InodeId(1), ChunkIndex(0)), torn),
            "refused from a checkpoint"
        );
    }
}
