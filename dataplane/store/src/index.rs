//! The store's index, which is entirely in RAM and is saved by each checkpoint. It has entries for
//! chunks, inodes and placement groups. It also has each session's recently applied writes, by
//! which retries are recognised.
//!
//! Every change goes through [`StoreIndex::edit_chunk_entry`],
//! [`StoreIndex::get_or_create_inode_entry`] or [`StoreIndex::edit_dedup_window`]. These methods
//! keep the usage counters up to date, and queue unreferenced device blocks for freeing. If a
//! running checkpoint hasn't written the entry yet, they first encode its old state. So a
//! checkpoint has the exact state at one point of the journal.

use crate::cache::{
    ChunkEvictionState, ChunkEvictionStateLookup, EvictionPolicy, EvictionQueueKind,
};
use crate::capture::CheckpointEncoder;
use crate::extent::{
    BlockRun, ChunkExtent, ExtentDirtyState, ExtentList, sort_and_merge_runs, subtract_runs,
    total_blocks,
};
use crate::types::{BLOCK_SIZE, FileScopeInPg};
use crate::window::DedupWindow;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{
    ChunkIndex, ContentId, Generation, InodeId, LayoutVersion, NodeId, PgCount, PgEpoch, PgId,
    SessionId,
};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;

pub(crate) type ChunkKey = (InodeId, ChunkIndex);

/// Maximum number of client sessions whose applied writes are remembered to recognise retries. At
/// the limit, a new session replaces the session that was idle longest. That is safe only if the
/// idle session has expired: its writes are then refused anyway, and so are its retries.
pub(crate) const SESSION_DEDUP_WINDOWS_MAX: usize = 65_536;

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
/// [`ChunkUsageSummaryCache`]. That many take 128 KiB.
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

/// Caches the newest content id of recently used inodes. A content id names one version of a file's
/// bytes in S3. Each read needs the newest id. Computing it is slow, because the index has a
/// separate entry, with its own content id, for each placement group of the inode.
#[derive(Debug)]
struct InodeContentIdCache {
    /// A counter that invalidates all of `direct_mapped_slots` at once. It rises whenever the store
    /// records another S3 version (content id) for any inode. A slot is valid only if it was filled
    /// at the counter's current value.
    valid_slot_version: u64,
    /// The cache's slots, indexed by the low bits of the inode number. A slot holds:
    /// - the inode;
    /// - the value of `valid_slot_version` when the slot was filled; the slot is stale once that
    ///   counter has risen;
    /// - the id of the newest version of the inode's S3 object.
    direct_mapped_slots: [Cell<(InodeId, u64, ContentId)>; CONTENT_ID_CACHE_ENTRIES],
}

/// Number of slots in `InodeContentIdCache`, which caches the newest S3 version of recently read
/// inodes. The slots take about 2 KiB.
const CONTENT_ID_CACHE_ENTRIES: usize = 64;

impl Default for InodeContentIdCache {
    fn default() -> Self {
        Self {
            valid_slot_version: 1,
            direct_mapped_slots: std::array::from_fn(|_| Cell::default()),
        }
    }
}

/// The part of an inode's index entry that is needed only while the inode has unflushed writes or a
/// running flush to S3. It is allocated separately to keep the entries of other inodes small.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UnflushedWriteGenerations {
    /// One entry for each running flush of the inode to S3, in ascending order. An entry is (the
    /// flush's number, the highest file offset that was written before the flush began).
    pub(crate) end_offset_by_sealed_generation: Vec<(Generation, u64)>,
    /// One entry for each write generation (flush number) with writes that are not in S3 yet, in
    /// ascending order: (the generation, the highest end offset of its writes in the file).
    pub(crate) written_end_offset_by_generation: Vec<(Generation, u64)>,
}

/// The index entry of an inode in one placement group. It outlives the inode's chunks.
#[derive(Clone, Debug, Default)]
pub(crate) struct InodeIndexEntry {
    pub(crate) min_writable_generation: Generation,
    pub(crate) layout_version: LayoutVersion,
    clean_data_content_id: ContentId,
    pub(crate) chunk_count: u32,
    pub(crate) encoded_in_checkpoint_number: u64,
    pub(crate) unflushed_write_generations: Option<Box<UnflushedWriteGenerations>>,
}

impl InodeIndexEntry {
    pub(crate) fn end_offset_by_sealed_generation(&self) -> &[(Generation, u64)] {
        self.unflushed_write_generations
            .as_ref()
            .map_or(&[], |e| &e.end_offset_by_sealed_generation)
    }
    pub(crate) fn written_end_offset_by_generation(&self) -> &[(Generation, u64)] {
        self.unflushed_write_generations
            .as_ref()
            .map_or(&[], |e| &e.written_end_offset_by_generation)
    }
    /// Returns the content id, which says to which version of the file's S3 object the inode's
    /// clean data belongs. The field is private because only [`StoreIndex`] may change it: the
    /// index caches each inode's newest content id.
    pub(crate) fn clean_data_content_id(&self) -> ContentId {
        self.clean_data_content_id
    }
    /// Returns the highest write generation among the inode's unflushed writes. A write's
    /// generation is the number of the flush to S3 that will upload it.
    ///
    /// The store refuses writes of lower generations, so that generations never go backwards (R7).
    /// Flushed writes needn't count here, because their flush has already raised
    /// `min_writable_generation` past them.
    pub(crate) fn newest_unflushed_generation(&self) -> Generation {
        self.written_end_offset_by_generation().last().map_or(Generation(0), |m| m.0)
    }
    /// Whether the inode has no chunks, unflushed writes or running flush in this placement group.
    /// The entry then only serves to refuse outdated requests, by `min_writable_generation`,
    /// `layout_version` and `clean_data_content_id`.
    pub(crate) fn has_no_data(&self) -> bool {
        self.chunk_count == 0 && self.unflushed_write_generations.is_none()
    }
    pub(crate) fn unflushed_write_generations_mut(&mut self) -> &mut UnflushedWriteGenerations {
        self.unflushed_write_generations.get_or_insert_default()
    }
    pub(crate) fn free_write_generations_if_empty(&mut self) {
        if self.unflushed_write_generations.as_ref().is_some_and(|e| {
            e.end_offset_by_sealed_generation.is_empty()
                && e.written_end_offset_by_generation.is_empty()
        }) {
            self.unflushed_write_generations = None;
        }
    }
}

/// What the index knows about one placement group: whether the group refuses writes because of a
/// migration, and which inodes have dirty data or data kept for a running flush.
#[derive(Clone, Debug, Default)]
pub(crate) struct PgIndexEntry {
    pub(crate) writes_frozen_in_epoch: Option<PgEpoch>,
    /// The latest epoch in which this store received the placement group's deduplication entries,
    /// during a migration to this store. These entries identify retried writes. A delayed request
    /// to drop the group may still arrive. If that request names this epoch or an older one, the
    /// entries must stay.
    pub(crate) dedup_entries_received_in_epoch: PgEpoch,
    pub(crate) dirty_block_count: u64,
    /// For each inode, the number of its chunks in this placement group that have dirty data.
    pub(crate) dirty_chunk_count_by_inode: BTreeMap<InodeId, u32>,
    /// For each inode, the number of its chunks in this placement group that have data pinned for a
    /// flush.
    pub(crate) pinned_chunk_count_by_inode: BTreeMap<InodeId, u32>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct IndexUsageCounters {
    pub(crate) dirty_block_count: u64,
    pub(crate) clean_block_count: u64,
    pub(crate) extent_count: u64,
    /// Number of applied writes that are remembered for detecting duplicates, over all sessions.
    pub(crate) dedup_entry_count: u64,
    /// Number of bytes that all index entries take in a checkpoint.
    pub(crate) checkpoint_encoded_bytes: u64,
    /// Bytes of heap memory that the entries of all chunks, inodes and sessions own.
    pub(crate) heap_bytes: u64,
    /// Total number of entries in `dirty_chunk_count_by_inode` and `pinned_chunk_count_by_inode`,
    /// over all placement groups. Used to estimate the index's memory.
    pub(crate) dirty_and_pinned_map_entry_count: u64,
    /// Number of inode entries in the index that have no chunks, no unflushed writes and no running
    /// flush. An inode has one entry per placement group.
    pub(crate) inodes_without_data_count: u64,
}

#[derive(Debug)]
pub(crate) struct StoreIndex {
    /// The device blocks that the circular journal occupies.
    pub(crate) journal_device_blocks: Range<u32>,
    pub(crate) node_id: NodeId,
    pub(crate) chunks: BTreeMap<ChunkKey, ChunkIndexEntry>,
    pub(crate) entries_by_inode_and_pg: BTreeMap<FileScopeInPg, InodeIndexEntry>,
    pub(crate) dedup_windows: BTreeMap<SessionId, DedupWindow>,
    pub(crate) pg_count: PgCount,
    pub(crate) pgs: Vec<PgIndexEntry>,
    /// For each journal block that holds live file data, the chunk that the data belongs to.
    pub(crate) chunk_by_journal_block: BTreeMap<u32, ChunkKey>,
    /// Decides which clean data is evicted first.
    pub(crate) eviction_policy: EvictionPolicy,
    pub(crate) usage: IndexUsageCounters,
    chunk_summary_cache: ChunkUsageSummaryCache,
    newest_content_id_by_inode: InodeContentIdCache,
    /// Data blocks that no extent refers to any more. The store frees them once no running read can
    /// use them.
    pub(crate) runs_pending_free: Vec<BlockRun>,
    pub(crate) checkpoint_encoder: Option<CheckpointEncoder>,
    pub(crate) checkpoint_pages_per_write: usize,
}

impl StoreIndex {
    pub(crate) fn new(
        journal_device_blocks: Range<u32>,
        node_id: NodeId,
        pg_count: PgCount,
    ) -> Self {
        Self {
            journal_device_blocks: journal_device_blocks,
            node_id,
            chunks: BTreeMap::new(),
            entries_by_inode_and_pg: BTreeMap::new(),
            dedup_windows: BTreeMap::new(),
            pg_count,
            pgs: vec![PgIndexEntry::default(); usize::from(pg_count.total())],
            chunk_by_journal_block: BTreeMap::new(),
            eviction_policy: EvictionPolicy::default(),
            usage: IndexUsageCounters::default(),
            chunk_summary_cache: ChunkUsageSummaryCache::default(),
            newest_content_id_by_inode: InodeContentIdCache::default(),
            runs_pending_free: Vec::new(),
            checkpoint_encoder: None,
            checkpoint_pages_per_write: crate::capture::CHECKPOINT_PAGES_PER_WRITE,
        }
    }

    pub(crate) fn pg_of_chunk(&self, key: ChunkKey) -> PgId {
        PgId::of_chunk(key.0, key.1, self.pg_count)
    }
    pub(crate) fn file_scope_of_chunk(&self, key: ChunkKey) -> FileScopeInPg {
        FileScopeInPg { inode: key.0, pg: self.pg_of_chunk(key) }
    }
    fn running_checkpoint_number(&self) -> u64 {
        self.checkpoint_encoder.as_ref().map_or(0, |c| c.checkpoint_number)
    }
    pub(crate) fn chunk_keys_of_inode(&self, inode: InodeId) -> Vec<ChunkKey> {
        self.chunks
            .range((inode, ChunkIndex(0))..=(inode, ChunkIndex(u32::MAX)))
            .map(|(k, _)| *k)
            .collect()
    }
    /// Returns the keys of an inode's chunks that belong to one placement group. The four chunks of
    /// a 16 MiB stripe of the file are all in the same group, so the group is computed only once
    /// per stripe.
    pub(crate) fn chunk_keys_of_inode_in_pg(&self, scope: FileScopeInPg) -> Vec<ChunkKey> {
        let all = (scope.inode, ChunkIndex(0))..=(scope.inode, ChunkIndex(u32::MAX));
        let mut last = None;
        let mut inside = |key: &ChunkKey| match last {
            Some((stripe, inside)) if stripe == key.1.stripe() => inside,
            _ => {
                let inside = self.pg_of_chunk(*key) == scope.pg;
                last = Some((key.1.stripe(), inside));
                inside
            }
        };
        self.chunks.range(all).map(|(k, _)| *k).filter(|k| inside(k)).collect()
    }
    /// Iterates over the placement groups in which this inode has an index entry, as (inode,
    /// placement group) pairs.
    pub(crate) fn file_scopes_of_inode(
        &self,
        inode: InodeId,
    ) -> impl Iterator<Item = FileScopeInPg> {
        let all =
            FileScopeInPg { inode, pg: PgId(0) }..=FileScopeInPg { inode, pg: PgId(u16::MAX) };
        self.entries_by_inode_and_pg.range(all).map(|(scope, _)| *scope)
    }

    /// Returns the inode's newest content id. A content id is a rising number that names one
    /// version of the file's S3 object. The index has one for each placement group of the inode,
    /// and this returns the highest.
    pub(crate) fn newest_content_id_of_inode(&self, inode: InodeId) -> ContentId {
        let newest = || {
            let all = self
                .file_scopes_of_inode(inode)
                .filter_map(|scope| self.entries_by_inode_and_pg.get(&scope));
            all.map(|i| i.clean_data_content_id).max().unwrap_or_default()
        };
        let known = &self.newest_content_id_by_inode.direct_mapped_slots
            [inode.0 as usize % CONTENT_ID_CACHE_ENTRIES];
        let (whose, slot_version, content) = known.get();
        if (whose, slot_version) == (inode, self.newest_content_id_by_inode.valid_slot_version) {
            debug_assert_eq!(content, newest(), "each change of a content raises `changes`");
            return content;
        }
        let content = newest();
        known.set((inode, self.newest_content_id_by_inode.valid_slot_version, content));
        content
    }

    /// Records in the index that the file's S3 object has the version `content`, for one inode in
    /// one placement group. If the index already has a newer version there, that version stays.
    pub(crate) fn set_content_id_if_newer(&mut self, scope: FileScopeInPg, content: ContentId) {
        let newest = self.get_or_create_inode_entry(scope).clean_data_content_id.max(content);
        self.set_content_id(scope, newest);
    }

    /// Sets the content id (the version of the file's S3 object) of an inode's entry, even to an
    /// older one.
    pub(crate) fn set_content_id(&mut self, scope: FileScopeInPg, content: ContentId) {
        let before = std::mem::replace(
            &mut self.get_or_create_inode_entry(scope).clean_data_content_id,
            content,
        );
        self.newest_content_id_by_inode.valid_slot_version += u64::from(before != content);
    }

    /// Returns the index entry of an inode in a placement group for changing, and creates the entry
    /// if it is missing. If a running checkpoint has not saved the entry yet, encodes the unchanged
    /// entry into that checkpoint first.
    pub(crate) fn get_or_create_inode_entry(
        &mut self,
        scope: FileScopeInPg,
    ) -> &mut InodeIndexEntry {
        let number = self.running_checkpoint_number();
        if let Some(inode) = self.entries_by_inode_and_pg.get_mut(&scope) {
            if let Some(encoder) = &mut self.checkpoint_encoder
                && inode.encoded_in_checkpoint_number != number
            {
                encoder.encode_inode_entry(scope, inode);
                inode.encoded_in_checkpoint_number = number;
            }
        } else {
            self.usage.checkpoint_encoded_bytes += crate::capture::ENCODED_INODE_BYTES as u64;
            self.usage.inodes_without_data_count += 1;
        }
        self.entries_by_inode_and_pg.entry(scope).or_insert_with(|| InodeIndexEntry {
            encoded_in_checkpoint_number: number,
            ..InodeIndexEntry::default()
        })
    }
    /// Calls `f` to change an inode's [`UnflushedWriteGenerations`]: its list of running flushes to
    /// S3, and its list of how far unflushed writes reach in the file. Frees the memory of the two
    /// lists if both end up empty.
    pub(crate) fn edit_unflushed_write_generations(
        &mut self,
        scope: FileScopeInPg,
        f: impl FnOnce(&mut UnflushedWriteGenerations),
    ) {
        self.edit_inode_entry(scope, |inode| {
            f(inode.unflushed_write_generations_mut());
            inode.free_write_generations_if_empty();
        });
    }
    /// Changes the entry of an inode in a placement group with `f`, and updates the index's
    /// counters.
    fn edit_inode_entry(&mut self, scope: FileScopeInPg, f: impl FnOnce(&mut InodeIndexEntry)) {
        let measure = |i: &InodeIndexEntry| {
            let encoded = 16
                * (i.end_offset_by_sealed_generation().len()
                    + i.written_end_offset_by_generation().len()) as u64;
            (encoded, crate::memory::inode_heap_bytes(i), u64::from(i.has_no_data()))
        };
        let inode = self.get_or_create_inode_entry(scope);
        let before = measure(inode);
        f(inode);
        let (after, c) = (measure(inode), &mut self.usage);
        c.checkpoint_encoded_bytes = c.checkpoint_encoded_bytes + after.0 - before.0;
        c.heap_bytes = c.heap_bytes + after.1 - before.1;
        c.inodes_without_data_count = c.inodes_without_data_count + after.2 - before.2;
    }
    pub(crate) fn remove_inode_entry(&mut self, scope: FileScopeInPg) {
        if self.entries_by_inode_and_pg.contains_key(&scope) {
            self.edit_unflushed_write_generations(scope, |e| {
                *e = UnflushedWriteGenerations::default()
            });
            let inode = self.entries_by_inode_and_pg.remove(&scope);
            assert!(inode.is_some_and(|i| i.chunk_count == 0), "chunks go before their inode");
            self.newest_content_id_by_inode.valid_slot_version += 1;
            self.usage.checkpoint_encoded_bytes -= crate::capture::ENCODED_INODE_BYTES as u64;
            self.usage.inodes_without_data_count -= 1;
        }
    }

    /// Calls `f` to change a session's deduplication window, the list of applied writes by which
    /// retries are recognised. Creates the window if it is missing.
    pub(crate) fn edit_dedup_window(&mut self, id: SessionId, f: impl FnOnce(&mut DedupWindow)) {
        let number = self.running_checkpoint_number();
        if let Some(w) = self.dedup_windows.get_mut(&id) {
            if let Some(encoder) = &mut self.checkpoint_encoder
                && w.encoded_in_checkpoint_number != number
            {
                encoder.encode_dedup_window(id, w);
                w.encoded_in_checkpoint_number = number;
            }
        } else {
            if self.dedup_windows.len() >= SESSION_DEDUP_WINDOWS_MAX
                && let Some(idle) = self
                    .dedup_windows
                    .iter()
                    .min_by_key(|(_, w)| w.last_used_journal_batch_sequence)
                    .map(|(k, _)| *k)
            {
                self.remove_dedup_window(idle);
            }
            self.usage.checkpoint_encoded_bytes +=
                crate::capture::ENCODED_DEDUP_WINDOW_BYTES as u64;
        }
        let w = self.dedup_windows.entry(id).or_insert_with(|| DedupWindow {
            encoded_in_checkpoint_number: number,
            ..DedupWindow::default()
        });
        let (before, heap_before) =
            (w.applied_writes.len() as u64, crate::memory::dedup_window_heap_bytes(w));
        f(w);
        // Shrink the vector once it is mostly empty. Otherwise each session would keep the memory
        // of its peak size, and one user can open thousands of sessions with one access token
        // (R122).
        if w.applied_writes.capacity() > 4 * w.applied_writes.len().max(8) {
            w.applied_writes.shrink_to(2 * w.applied_writes.len());
        }
        let (after, heap_after) =
            (w.applied_writes.len() as u64, crate::memory::dedup_window_heap_bytes(w));
        self.usage.heap_bytes = self.usage.heap_bytes + heap_after - heap_before;
        const DEDUP_ENTRY_BYTES: u64 = crate::capture::ENCODED_DEDUP_ENTRY_BYTES as u64;
        self.usage.checkpoint_encoded_bytes = self.usage.checkpoint_encoded_bytes
            + DEDUP_ENTRY_BYTES * after
            - DEDUP_ENTRY_BYTES * before;
        self.usage.dedup_entry_count = self.usage.dedup_entry_count + after - before;
    }
    pub(crate) fn remove_dedup_window(&mut self, id: SessionId) {
        if self.dedup_windows.contains_key(&id) {
            self.edit_dedup_window(id, |w| w.applied_writes = Vec::new());
            self.dedup_windows.remove(&id);
            self.usage.checkpoint_encoded_bytes -=
                crate::capture::ENCODED_DEDUP_WINDOW_BYTES as u64;
        }
    }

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

    /// Removes an inode's index entry if nothing in it must be remembered. The inode must have no
    /// data and no running flush here. Also, `min_writable_generation` must be 0: a higher value is
    /// needed to refuse delayed writes from before a flush or a truncate.
    pub(crate) fn remove_inode_entry_if_unused(&mut self, scope: FileScopeInPg) {
        let idle =
            |i: &InodeIndexEntry| i.has_no_data() && i.min_writable_generation == Generation(0);
        if self.entries_by_inode_and_pg.get(&scope).is_some_and(idle) {
            self.remove_inode_entry(scope);
        }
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
