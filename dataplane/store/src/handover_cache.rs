//! Keeps the clean data of placement groups that have migrated to other nodes. The new primary can
//! then fetch that data from this node instead of from S3.
//!
//! When the store gives up a placement group, the group's clean data is durably removed from the
//! index. So the data is in no checkpoint, and is gone after a restart. It is also not used if the
//! group later migrates back here. But if this store had a complete replica, this cache keeps the
//! data's device blocks readable. The blocks count as free, and are the first to be reused when
//! space is needed. So they never cause a write to be refused (I11).
//!
//! Cached data can't be stale: each entry has a content id, which names one version of its file
//! (R34). Checksums detect damage (I10). Nothing changes an entry, not even a flush or a truncate
//! of the same inode in another placement group.
//!
//! The numbers of chunks and blocks are limited (I9). The oldest entries are dropped first.

use crate::extent::{BlockRun, ChunkExtent, ExtentList, sort_and_merge_runs, subtract_runs};
use crate::index::ChunkKey;
use crate::record::JournalRecord;
use crate::store::Store;
use crate::types::{BLOCK_SIZE, BackingObjectLayout, BlockDataSource, ReadPlan};
use ebb_dataplane_protocol::{ChunkIndex, InodeId, PgId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

/// Maximum number of chunks in the cache that keeps clean data readable for the new primary after a
/// placement group has migrated away.
const MIGRATED_PG_CACHE_CHUNKS_MAX: usize = 16_384;
/// Maximum number of contiguous block runs (extents) in [`MigratedPgDataCache`]. That cache keeps a
/// migrated placement group's clean data readable for the new primary. That many extents, with
/// their checksums, take less than 16 MiB of memory.
const MIGRATED_PG_CACHE_EXTENTS_MAX: usize = 65_536;
/// Maximum number of blocks (4 GiB) in the cache that keeps clean data readable for the new primary
/// after a placement group has migrated away. This limits the memory for the blocks' checksums.
const MIGRATED_PG_CACHE_BLOCKS_MAX: u64 = 1 << 20;
/// At most 1/4 of the device's capacity is used to keep clean data of placement groups that have
/// migrated to other nodes.
const DEVICE_TO_MIGRATED_PG_CACHE_RATIO: u64 = 4;

#[derive(Debug, Default)]
pub(crate) struct MigratedPgDataCache {
    cached_extents_by_chunk: BTreeMap<ChunkKey, (u64, ExtentList)>,
    /// The cached chunks, oldest first, as (insertion number, chunk). Removing or replacing a chunk
    /// leaves its old entry in this queue. An entry is current only if `cached_extents_by_chunk`
    /// has the same number for the chunk.
    insertion_numbers_and_chunks: VecDeque<(u64, ChunkKey)>,
    /// Placement groups that `discard_pg` is about to drop, but whose clean data should stay
    /// readable for the new primary. This store had a complete replica of each of them. When the
    /// drop's journal record is applied, the clean data moves into `cached_extents_by_chunk`
    /// instead of being freed.
    pgs_to_cache_on_discard: BTreeSet<PgId>,
    inserted_chunk_count: u64,
    cached_block_count: u64,
    cached_extent_count: usize,
}

impl MigratedPgDataCache {
    pub(crate) fn cached_block_count(&self) -> u64 {
        self.cached_block_count
    }

    pub(crate) fn cache_pg_on_discard(&mut self, pg: PgId) {
        self.pgs_to_cache_on_discard.insert(pg);
    }

    fn remove_chunk(&mut self, key: &ChunkKey) -> Vec<BlockRun> {
        let Some((_, list)) = self.cached_extents_by_chunk.remove(key) else { return Vec::new() };
        let runs: Vec<BlockRun> = list.0.iter().map(ChunkExtent::device_run).collect();
        self.cached_extent_count -= runs.len();
        self.cached_block_count -= runs.iter().map(|r| u64::from(r.block_count)).sum::<u64>();
        runs
    }

    fn remove_oldest_chunk(&mut self) -> Option<Vec<BlockRun>> {
        while let Some((number, key)) = self.insertion_numbers_and_chunks.pop_front() {
            if self.cached_extents_by_chunk.get(&key).is_some_and(|c| c.0 == number) {
                return Some(self.remove_chunk(&key));
            }
        }
        None
    }

    fn insert_chunk(&mut self, key: ChunkKey, list: ExtentList) {
        self.inserted_chunk_count += 1;
        self.cached_extent_count += list.0.len();
        self.cached_block_count += list.0.iter().map(|e| u64::from(e.block_count())).sum::<u64>();
        self.cached_extents_by_chunk.insert(key, (self.inserted_chunk_count, list));
        self.insertion_numbers_and_chunks.push_back((self.inserted_chunk_count, key));
        if self.insertion_numbers_and_chunks.len() > 2 * MIGRATED_PG_CACHE_CHUNKS_MAX {
            let chunks = &self.cached_extents_by_chunk;
            self.insertion_numbers_and_chunks
                .retain(|(n, key)| chunks.get(key).is_some_and(|c| c.0 == *n));
        }
    }
}

impl Store {
    /// Call this before applying the journal record `record`. If the record removes a placement
    /// group from this store, returns the clean extents that should stay readable for the group's
    /// new primary. For other records the result is empty.
    ///
    /// Extents whose data is stored in the journal are left out, because the journal will overwrite
    /// their blocks.
    pub(crate) fn clean_extents_of_removed_pg(
        &mut self,
        record: &JournalRecord,
    ) -> Vec<(ChunkKey, ExtentList)> {
        let pg = match record {
            JournalRecord::Release { pg, .. } => pg,
            JournalRecord::Discard { pg, .. }
                if self.migrated_pg_cache.pgs_to_cache_on_discard.remove(pg) =>
            {
                pg
            }
            _ => return Vec::new(),
        };
        let journal_blocks = &self.index.journal_device_blocks;
        let keys = self.index.chunk_keys_of_pg(*pg).into_iter();
        keys.filter_map(|key| {
            let c = self.index.chunks.get(&key)?;
            let clean = |e: &&ChunkExtent| {
                !e.dirty_state.is_dirty() && !journal_blocks.contains(&e.first_device_block)
            };
            let list: Vec<ChunkExtent> = c.extents.0.iter().filter(clean).cloned().collect();
            (!list.is_empty()).then_some((key, ExtentList(list)))
        })
        .collect()
    }

    /// Updates `migrated_pg_cache`, which keeps clean data of placement groups that have moved to
    /// other nodes. Call this after `record` was applied to the index.
    ///
    /// - If `record` drops or evicts inodes, their data is removed from the cache.
    /// - `migrated_extents`, the result of [`Self::clean_extents_of_removed_pg`], are added to the
    ///   cache.
    pub(crate) fn apply_record_to_migrated_pg_cache(
        &mut self,
        migrated_extents: Vec<(ChunkKey, ExtentList)>,
        record: &JournalRecord,
    ) {
        match record {
            JournalRecord::DropInode { scope } => {
                self.drop_migrated_pg_chunks_where(|key| key.0 == scope.inode);
            }
            JournalRecord::EvictInode { inode } => {
                self.drop_migrated_pg_chunks_where(|key| key.0 == *inode)
            }
            JournalRecord::EvictAll => self.drop_migrated_pg_chunks_where(|_| true),
            _ => {}
        }
        if migrated_extents.is_empty() {
            return;
        }
        let blocks_max = MIGRATED_PG_CACHE_BLOCKS_MAX
            .min(u64::from(self.alloc.capacity_blocks()) / DEVICE_TO_MIGRATED_PG_CACHE_RATIO);
        let mut kept = Vec::new();
        for (key, list) in migrated_extents {
            let old = self.migrated_pg_cache.remove_chunk(&key);
            self.index.runs_pending_free.extend(old);
            let runs = list.0.iter().map(ChunkExtent::device_run);
            if runs.clone().map(|r| u64::from(r.block_count)).sum::<u64>() > blocks_max {
                continue;
            }
            kept.extend(runs);
            self.migrated_pg_cache.insert_chunk(key, list);
        }
        // When the placement group was removed from the index, all of its blocks were put into
        // `runs_pending_free`. Take the blocks that this cache keeps out of that list again.
        sort_and_merge_runs(&mut kept);
        sort_and_merge_runs(&mut self.index.runs_pending_free);
        self.index.runs_pending_free = subtract_runs(&self.index.runs_pending_free, &kept);
        let over = |r: &MigratedPgDataCache| {
            r.cached_block_count > blocks_max
                || r.cached_extents_by_chunk.len() > MIGRATED_PG_CACHE_CHUNKS_MAX
                || r.cached_extent_count > MIGRATED_PG_CACHE_EXTENTS_MAX
        };
        while over(&self.migrated_pg_cache) {
            let Some(oldest) = self.migrated_pg_cache.remove_oldest_chunk() else { break };
            self.index.runs_pending_free.extend(oldest);
        }
    }

    /// Drops cached data of placement groups that moved to other nodes, oldest first, until
    /// `wanted_free_blocks` blocks are free or about to be, or no such data is left.
    pub(crate) fn evict_from_migrated_pg_cache(&mut self, wanted_free_blocks: u32) {
        while u64::from(self.available_blocks()) + self.deferred_free_block_count
            < u64::from(wanted_free_blocks)
        {
            let Some(oldest) = self.migrated_pg_cache.remove_oldest_chunk() else { return };
            self.index.runs_pending_free.extend(oldest);
            self.free_unreferenced_blocks();
        }
    }

    fn drop_migrated_pg_chunks_where(&mut self, which: impl Fn(&ChunkKey) -> bool) {
        let keys: Vec<ChunkKey> = self
            .migrated_pg_cache
            .cached_extents_by_chunk
            .keys()
            .filter(|k| which(k))
            .copied()
            .collect();
        for key in keys {
            let runs = self.migrated_pg_cache.remove_chunk(&key);
            self.index.runs_pending_free.extend(runs);
        }
    }

    /// Drops the data that was kept of a placement group after it moved to other nodes. Called when
    /// the retention time is over.
    pub fn drop_migrated_pg_data(&mut self, pg: PgId) {
        let count = self.index.pg_count;
        self.drop_migrated_pg_chunks_where(|key| PgId::of_chunk(key.0, key.1, count) == pg);
        self.free_unreferenced_blocks();
    }

    /// Drops a chunk from the clean data that is kept of migrated placement groups. Call this if
    /// the chunk's data is damaged.
    pub fn drop_migrated_pg_chunk(&mut self, inode: InodeId, chunk: ChunkIndex) {
        let runs = self.migrated_pg_cache.remove_chunk(&(inode, chunk));
        self.index.runs_pending_free.extend(runs);
        self.free_unreferenced_blocks();
    }

    /// Plans a read for the new primary of a placement group that has migrated away from this
    /// store. The read returns only clean data of one S3 object, which the parameter
    /// `backing_object` names. Returns `None` if any part of the range is missing.
    ///
    /// The data comes from `migrated_pg_cache`. If the store has not removed the placement group
    /// yet, the data comes from the store's normal index of chunks.
    pub fn plan_read_for_new_primary(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
        blocks: Range<u32>,
        backing_object: BackingObjectLayout,
    ) -> Option<ReadPlan> {
        let key = (inode, chunk);
        let pieces = match self.migrated_pg_cache.cached_extents_by_chunk.get(&key) {
            Some((_, list)) => {
                crate::read::split_blocks_by_source(list, None, chunk, blocks, backing_object)
            }
            None => {
                let extents = &self.index.chunks.get(&key)?.extents.0;
                let clean = extents.iter().filter(|e| !e.dirty_state.is_dirty()).cloned().collect();
                crate::read::split_blocks_by_source(
                    &ExtentList(clean),
                    None,
                    chunk,
                    blocks,
                    backing_object,
                )
            }
        };
        let whole = pieces.iter().all(|p| match &p.data_source {
            BlockDataSource::Zero => true,
            BlockDataSource::Miss => false,
            // The last cached block may be only partly filled. Its data must end exactly where the
            // requested S3 object's data ends in that block. Otherwise the block is from a time
            // when the file had another length, and must not be served.
            BlockDataSource::Device { last_block_valid_bytes, .. } => {
                let last =
                    chunk.start_offset() + u64::from(p.blocks_in_chunk.end - 1) * BLOCK_SIZE as u64;
                let valid_bytes =
                    backing_object.object_valid_bytes.saturating_sub(last).min(BLOCK_SIZE as u64);
                u64::from(*last_block_valid_bytes) == valid_bytes
            }
        });
        whole.then(|| self.make_guarded_read_plan(pieces))
    }
}
