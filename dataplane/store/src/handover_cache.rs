//! The handover cache: clean data of released placement groups, kept for the nodes that hold the
//! groups now.
//!
//! A release, or a discard of a complete copy, removes the placement group's clean data from the
//! index and the journal. So a restart, a checkpoint or a return of the group doesn't see it. But
//! its blocks on the device stay unchanged until the space is needed: they count as free, and are
//! reused first (I11). The entries are identified by content id (R34) and have checksums (I10), so
//! they can't be stale. Nothing changes an entry, not even a flush or a new layout of the same
//! inode in other groups.
//!
//! Chunks and blocks are limited (I9); the oldest entries are dropped first.

use crate::extent::{BlockRun, Extent, ExtentList, sort_and_merge_runs, subtract_runs};
use crate::index::ChunkKey;
use crate::record::Record;
use crate::store::Store;
use crate::types::{BLOCK, BaseLayout, PieceSource, ReadPlan};
use ebb_dataplane_protocol::{ChunkIndex, InodeId, PgId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

/// Maximum number of chunks that are kept of placement groups that moved to other nodes.
const CACHED_CHUNKS_MAX: usize = 16_384;
/// Maximum number of extents that are kept of placement groups that moved to other nodes. With
/// their checksums they take less than 16 MiB of memory.
const CACHED_EXTENTS_MAX: usize = 65_536;
/// Maximum number of blocks (4 GiB) that are kept of placement groups that moved to other nodes.
/// This limits the memory for their checksums.
const CACHED_BLOCKS_MAX: u64 = 1 << 20;
/// The data of placement groups that moved to other nodes may take at most the device's capacity
/// divided by this number.
const DEVICE_SHARE_DIVISOR: u64 = 4;

#[derive(Debug, Default)]
pub(crate) struct HandoverCache {
    chunks: BTreeMap<ChunkKey, (u64, ExtentList)>,
    /// The cached chunks with their entry numbers, oldest first. An entry is outdated if `chunks`
    /// has another number for its chunk.
    insertion_order: VecDeque<(u64, ChunkKey)>,
    /// Placement groups whose discard is not applied yet, and whose clean data should then be kept,
    /// because this core was an in-sync member.
    groups_to_keep: BTreeSet<PgId>,
    last_entry_number: u64,
    blocks: u64,
    extents: usize,
}

impl HandoverCache {
    pub(crate) fn blocks(&self) -> u64 {
        self.blocks
    }

    pub(crate) fn keep_on_discard(&mut self, pg: PgId) {
        self.groups_to_keep.insert(pg);
    }

    fn remove_chunk(&mut self, key: &ChunkKey) -> Vec<BlockRun> {
        let Some((_, list)) = self.chunks.remove(key) else { return Vec::new() };
        let runs: Vec<BlockRun> = list.0.iter().map(Extent::run).collect();
        self.extents -= runs.len();
        self.blocks -= runs.iter().map(|r| u64::from(r.blocks)).sum::<u64>();
        runs
    }

    fn take_oldest(&mut self) -> Option<Vec<BlockRun>> {
        while let Some((number, key)) = self.insertion_order.pop_front() {
            if self.chunks.get(&key).is_some_and(|c| c.0 == number) {
                return Some(self.remove_chunk(&key));
            }
        }
        None
    }

    fn insert_chunk(&mut self, key: ChunkKey, list: ExtentList) {
        self.last_entry_number += 1;
        self.extents += list.0.len();
        self.blocks += list.0.iter().map(|e| u64::from(e.blocks())).sum::<u64>();
        self.chunks.insert(key, (self.last_entry_number, list));
        self.insertion_order.push_back((self.last_entry_number, key));
        if self.insertion_order.len() > 2 * CACHED_CHUNKS_MAX {
            let chunks = &self.chunks;
            self.insertion_order.retain(|(n, key)| chunks.get(key).is_some_and(|c| c.0 == *n));
        }
    }
}

impl Store {
    /// If `record` gives up a placement group whose clean data should stay readable for its new
    /// primary, returns the group's clean extents. Extents that are stored in the journal are left
    /// out, because the journal will overwrite their blocks.
    pub(crate) fn extents_for_handover(&mut self, record: &Record) -> Vec<(ChunkKey, ExtentList)> {
        let pg = match record {
            Record::Release { pg, .. } => pg,
            Record::Discard { pg, .. } if self.handover_cache.groups_to_keep.remove(pg) => pg,
            _ => return Vec::new(),
        };
        let ring = &self.index.journal_blocks;
        self.index
            .chunks
            .iter()
            .filter(|(key, _)| self.index.pg_of(**key) == *pg)
            .filter_map(|(key, c)| {
                let clean = |e: &&Extent| !e.origin.is_dirty() && !ring.contains(&e.device_block);
                let list: Vec<Extent> = c.extents.0.iter().filter(clean).cloned().collect();
                (!list.is_empty()).then_some((*key, ExtentList(list)))
            })
            .collect()
    }

    /// Updates the cache of moved-away placement groups after `record` was applied: adds `left`,
    /// the extents from [`Self::extents_for_handover`]. If the record drops or evicts inodes,
    /// removes their cached data instead.
    pub(crate) fn update_handover_cache(
        &mut self,
        left: Vec<(ChunkKey, ExtentList)>,
        record: &Record,
    ) {
        match record {
            Record::DropInode { scope } => {
                self.drop_handover_where(|key| key.0 == scope.inode);
            }
            Record::EvictInode { inode } => self.drop_handover_where(|key| key.0 == *inode),
            Record::EvictAll => self.drop_handover_where(|_| true),
            _ => {}
        }
        if left.is_empty() {
            return;
        }
        let blocks_max =
            CACHED_BLOCKS_MAX.min(u64::from(self.alloc.capacity()) / DEVICE_SHARE_DIVISOR);
        let mut kept = Vec::new();
        for (key, list) in left {
            let old = self.handover_cache.remove_chunk(&key);
            self.index.released_runs.extend(old);
            let runs = list.0.iter().map(Extent::run);
            if runs.clone().map(|r| u64::from(r.blocks)).sum::<u64>() > blocks_max {
                continue;
            }
            kept.extend(runs);
            self.handover_cache.insert_chunk(key, list);
        }
        // Applying the record listed all of the placement group's blocks for freeing. Take those
        // that this cache keeps off that list.
        sort_and_merge_runs(&mut kept);
        sort_and_merge_runs(&mut self.index.released_runs);
        self.index.released_runs = subtract_runs(&self.index.released_runs, &kept);
        let over = |r: &HandoverCache| {
            r.blocks > blocks_max
                || r.chunks.len() > CACHED_CHUNKS_MAX
                || r.extents > CACHED_EXTENTS_MAX
        };
        while over(&self.handover_cache) {
            let Some(oldest) = self.handover_cache.take_oldest() else { break };
            self.index.released_runs.extend(oldest);
        }
    }

    /// Drops cached data of placement groups that moved to other nodes, oldest first, until
    /// `blocks` blocks are free or about to be, or no such data is left.
    pub(crate) fn evict_from_handover_cache(&mut self, blocks: u32) {
        while u64::from(self.available_blocks()) + self.deferred_blocks < u64::from(blocks) {
            let Some(oldest) = self.handover_cache.take_oldest() else { return };
            self.index.released_runs.extend(oldest);
            self.free_released_blocks();
        }
    }

    fn drop_handover_where(&mut self, which: impl Fn(&ChunkKey) -> bool) {
        let keys: Vec<ChunkKey> =
            self.handover_cache.chunks.keys().filter(|k| which(k)).copied().collect();
        for key in keys {
            let runs = self.handover_cache.remove_chunk(&key);
            self.index.released_runs.extend(runs);
        }
    }

    /// Drops the data that was kept of a placement group after it moved to other nodes. Called when
    /// the retention time is over.
    pub fn drop_handover_group(&mut self, pg: PgId) {
        let count = self.index.pg_count;
        self.drop_handover_where(|key| PgId::of_chunk(key.0, key.1, count) == pg);
        self.free_released_blocks();
    }

    /// Drops a damaged chunk from the handover cache.
    pub fn drop_handover_chunk(&mut self, inode: InodeId, chunk: ChunkIndex) {
        let runs = self.handover_cache.remove_chunk(&(inode, chunk));
        self.index.released_runs.extend(runs);
        self.free_released_blocks();
    }

    /// Plans a read of clean data of the S3 object in `base`, for the new primary of a placement
    /// group that moved away. If the group isn't released yet, the data comes from the index
    /// instead of the handover cache. `None`: a part of the range is missing.
    pub fn plan_handover_read(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
        blocks: Range<u32>,
        base: BaseLayout,
    ) -> Option<ReadPlan> {
        let key = (inode, chunk);
        let pieces = match self.handover_cache.chunks.get(&key) {
            Some((_, list)) => crate::read::list_pieces(list, None, chunk, blocks, base),
            None => {
                let extents = &self.index.chunks.get(&key)?.extents.0;
                let clean = extents.iter().filter(|e| !e.origin.is_dirty()).cloned().collect();
                crate::read::list_pieces(&ExtentList(clean), None, chunk, blocks, base)
            }
        };
        let whole = pieces.iter().all(|p| match &p.source {
            PieceSource::Zero => true,
            PieceSource::Miss => false,
            // The last block must have as many valid bytes as the caller's file layout says.
            // Otherwise the block belongs to another state of the file, and is not served.
            PieceSource::Device { tail_valid, .. } => {
                let last = chunk.start() + u64::from(p.blocks.end - 1) * BLOCK as u64;
                let counts = base.valid_bytes.saturating_sub(last).min(BLOCK as u64);
                u64::from(*tail_valid) == counts
            }
        });
        whole.then(|| self.plan_with_guard(pieces))
    }
}
