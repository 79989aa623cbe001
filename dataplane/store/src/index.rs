//! The store's index, which is entirely in RAM and is saved by each checkpoint. It has entries for
//! chunks, inodes and placement groups. It also has each session's recently applied writes, by
//! which retries are recognised. The chunks' entries are in `index_chunks.rs`.
//!
//! Every change to the saved state of a chunk, inode or session goes through
//! [`StoreIndex::edit_chunk_entry`], [`StoreIndex::get_or_create_inode_entry`] or
//! [`StoreIndex::edit_dedup_window`]. These methods keep the usage counters up to date, and queue
//! unreferenced device blocks for freeing. If a running checkpoint hasn't written the entry yet,
//! they first encode its old state. So a checkpoint has the exact state at one point of the
//! journal.

use crate::cache::EvictionPolicy;
use crate::capture::CheckpointEncoder;
use crate::extent::BlockRun;
use crate::index_chunks::{ChunkIndexEntry, ChunkUsageSummaryCache};
use crate::types::FileScopeInPg;
use crate::window::DedupWindow;
use ebb_dataplane_protocol::{
    ChunkIndex, ContentId, Generation, InodeId, LayoutVersion, NodeId, PgCount, PgEpoch, PgId,
    SessionId,
};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

pub(crate) type ChunkKey = (InodeId, ChunkIndex);

/// Maximum number of client sessions whose applied writes are remembered to recognise retries. At
/// the limit, a new session replaces the session that was idle longest. That is safe only if the
/// idle session has expired: its writes are then refused anyway, and so are its retries.
pub(crate) const SESSION_DEDUP_WINDOWS_MAX: usize = 65_536;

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
    /// The inodes that have an entry for this placement group. With this list, a group's migration
    /// needn't scan the entries of all other groups.
    pub(crate) inodes: BTreeSet<InodeId>,
    /// Whether the core is no member of the group ([`crate::Store::set_pg_membership`]).
    pub(crate) has_core_left: bool,
    pub(crate) clean_block_count: u64,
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
    /// Chunks of groups that the core has left. They are evicted before the policy is asked.
    pub(crate) victims_of_left_pgs: Vec<ChunkKey>,
    pub(crate) usage: IndexUsageCounters,
    pub(crate) chunk_summary_cache: ChunkUsageSummaryCache,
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
            journal_device_blocks,
            node_id,
            chunks: BTreeMap::new(),
            entries_by_inode_and_pg: BTreeMap::new(),
            dedup_windows: BTreeMap::new(),
            pg_count,
            pgs: vec![PgIndexEntry::default(); usize::from(pg_count.total())],
            chunk_by_journal_block: BTreeMap::new(),
            eviction_policy: EvictionPolicy::default(),
            victims_of_left_pgs: Vec::new(),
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
    pub(crate) fn running_checkpoint_number(&self) -> u64 {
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
    /// Iterates over the inode entries of a placement group, from the first inode after `after`.
    pub(crate) fn file_scopes_of_pg(
        &self,
        pg: PgId,
        after: Option<InodeId>,
    ) -> impl Iterator<Item = FileScopeInPg> {
        use std::ops::Bound::{Excluded, Unbounded};
        let range = (after.map_or(Unbounded, Excluded), Unbounded);
        let entry = self.pgs.get(usize::from(pg.0));
        let inodes = entry.into_iter().flat_map(move |entry| entry.inodes.range(range));
        inodes.map(move |inode| FileScopeInPg { inode: *inode, pg })
    }
    /// Returns the keys of all chunks of a placement group, in order.
    pub(crate) fn chunk_keys_of_pg(&self, pg: PgId) -> Vec<ChunkKey> {
        let scopes = self.file_scopes_of_pg(pg, None);
        scopes.flat_map(|scope| self.chunk_keys_of_inode_in_pg(scope)).collect()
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
            if let Some(pg) = self.pgs.get_mut(usize::from(scope.pg.0)) {
                pg.inodes.insert(scope.inode);
            }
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
    pub(crate) fn edit_inode_entry(
        &mut self,
        scope: FileScopeInPg,
        f: impl FnOnce(&mut InodeIndexEntry),
    ) {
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
            if let Some(pg) = self.pgs.get_mut(usize::from(scope.pg.0)) {
                pg.inodes.remove(&scope.inode);
            }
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
}
