//! The index, all in RAM: chunks, inodes, session deduplication windows and placement groups. A
//! checkpoint saves it.
//!
//! Every change goes through [`Index::change_chunk`], [`Index::inode_mut`] or
//! [`Index::session_mut`]. They keep the counters and hand freed blocks to `released_runs`. They
//! also save the old state of an entry that the running checkpoint hasn't written yet, so that a
//! checkpoint is the exact state at one point of the journal.

use crate::cache::{Cache, Chunks, Queue, Residency};
use crate::capture::Capture;
use crate::extent::{
    BlockRun, Extent, ExtentList, Origin, sort_and_merge_runs, subtract_runs, total_blocks,
};
use crate::types::{BLOCK, Scope};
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

/// Maximum number of sessions for which applied writes are remembered to detect duplicates. Beyond
/// it, the session that was idle longest is forgotten (the write generations of its inodes are
/// fenced).
pub(crate) const SESSIONS_MAX: usize = 65_536;

/// The dirty extents of one chunk as they were when a write generation was sealed. They stay
/// readable for the flush even if newer writes replace them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pin {
    pub(crate) generation: Generation,
    pub(crate) extents: ExtentList,
}

/// The index entry of a chunk: its current extents, and the extents that are pinned for flushes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Chunk {
    pub(crate) extents: ExtentList,
    pub(crate) pins: Vec<Pin>,
    /// Number of the last checkpoint that includes the chunk.
    pub(crate) saved_in_checkpoint: u64,
    /// The eviction policy's state for this chunk.
    pub(crate) residency: Residency,
}

impl Chunk {
    fn is_empty(&self) -> bool {
        self.extents.0.is_empty() && self.pins.is_empty()
    }
    pub(crate) fn all_extents(&self) -> impl Iterator<Item = &Extent> {
        self.extents.0.iter().chain(self.pins.iter().flat_map(|p| p.extents.0.iter()))
    }
    pub(crate) fn runs(&self) -> Vec<BlockRun> {
        let mut runs: Vec<BlockRun> = self.all_extents().map(Extent::run).collect();
        sort_and_merge_runs(&mut runs);
        runs
    }
    pub(crate) fn pin(&self, g: Generation) -> Option<&ExtentList> {
        self.pins.iter().find(|p| p.generation == g).map(|p| &p.extents)
    }
    fn summary(&self) -> ChunkSummary {
        let mut s = ChunkSummary::default();
        if self.is_empty() {
            return s;
        }
        // Compute all sums in one pass: this runs for every write, and a chunk of small writes has
        // a thousand extents.
        for e in &self.extents.0 {
            if e.origin.is_dirty() {
                s.dirty_blocks += e.blocks();
            } else {
                s.clean_blocks += e.blocks();
            }
            s.encoded_bytes += e.encoded_len();
            s.heap_bytes += crate::memory::extent_heap_bytes(e);
        }
        s.has_dirty = s.dirty_blocks > 0;
        s.has_pins = !self.pins.is_empty();
        if s.has_pins {
            let mut runs: Vec<BlockRun> = self
                .extents
                .0
                .iter()
                .filter(|e| e.origin.is_dirty())
                .chain(self.pins.iter().flat_map(|p| p.extents.0.iter()))
                .map(Extent::run)
                .collect();
            sort_and_merge_runs(&mut runs);
            s.dirty_blocks = total_blocks(&runs);
        }
        s.extents = self.all_extents().count() as u32;
        s.encoded_bytes += crate::capture::chunk_overhead_bytes(self);
        s.heap_bytes += crate::memory::chunk_heap_bytes(self);
        s
    }
}

impl Chunks for BTreeMap<ChunkKey, Chunk> {
    fn entry(&mut self, key: &ChunkKey) -> Option<(&mut Residency, u32)> {
        let chunk = self.get_mut(key)?;
        let clean =
            chunk.extents.0.iter().filter(|e| !e.origin.is_dirty()).map(Extent::blocks).sum();
        Some((&mut chunk.residency, clean))
    }
}

/// What one chunk contributes to the index's counters of blocks, extents and memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ChunkSummary {
    /// Number of the chunk's blocks that are not in S3 yet, including blocks pinned for a flush.
    dirty_blocks: u32,
    clean_blocks: u32,
    has_dirty: bool,
    has_pins: bool,
    extents: u32,
    encoded_bytes: usize,
    heap_bytes: u64,
}

/// Caches the block and memory counts of chunks with many extents. Small writes change such a chunk
/// again and again, and the cache saves a pass over a thousand extents before each change.
#[derive(Debug, Default)]
pub(crate) struct ChunkSummaryCache(HashMap<ChunkKey, ChunkSummary>);

/// Minimum number of extents for which a chunk's summary is cached. For fewer, computing it each
/// time is fast enough.
const CACHED_SUMMARY_EXTENTS_MIN: usize = 32;
/// Maximum number of cached chunk summaries; they take 128 KiB.
const CACHED_SUMMARIES_MAX: usize = 2048;

impl ChunkSummaryCache {
    /// The chunk's current summary.
    fn of(&self, key: ChunkKey, chunk: &Chunk) -> ChunkSummary {
        let known =
            self.0.get(&key).filter(|_| chunk.extents.0.len() >= CACHED_SUMMARY_EXTENTS_MIN);
        let Some(known) = known else { return chunk.summary() };
        debug_assert_eq!(*known, chunk.summary(), "every change of a chunk updates its summary");
        *known
    }

    /// Stores the summary of a changed chunk.
    fn update_summary(&mut self, key: ChunkKey, chunk: &Chunk, summary: ChunkSummary) {
        if chunk.extents.0.len() < CACHED_SUMMARY_EXTENTS_MIN {
            self.0.remove(&key);
            return;
        }
        if self.0.len() >= CACHED_SUMMARIES_MAX && !self.0.contains_key(&key) {
            self.0.clear();
        }
        self.0.insert(key, summary);
    }
}

/// Caches the newest content id (the version of a file's S3 object) of recently used inodes. Each
/// read needs that id, and computing it visits the inode's entry in every placement group.
#[derive(Debug)]
struct ContentCache {
    /// Counts the changes of any inode's content id. A change invalidates all cached entries.
    content_changes: u64,
    /// A direct-mapped table, indexed by the low bits of the inode number. An entry has the inode,
    /// the value of `content_changes` when it was cached, and the content id.
    entries: [Cell<(InodeId, u64, ContentId)>; CONTENT_CACHE_ENTRIES],
}

/// Number of entries in the cache of inodes' content ids, which then takes 2 KiB.
const CONTENT_CACHE_ENTRIES: usize = 64;

impl Default for ContentCache {
    fn default() -> Self {
        Self { content_changes: 1, entries: std::array::from_fn(|_| Cell::default()) }
    }
}

/// The part of an inode's index entry that is needed only while the inode has unflushed writes or
/// seals. It is allocated separately to keep other entries small.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct InodeExtra {
    /// The sealed write generations in ascending order, each with the end offset of the data
    /// written up to that generation.
    pub(crate) seals: Vec<(Generation, u64)>,
    /// The unflushed write generations in ascending order, each with the highest end offset of its
    /// writes (its high-water mark).
    pub(crate) marks: Vec<(Generation, u64)>,
}

/// The index entry of an inode in one placement group. It outlives the inode's chunks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inode {
    pub(crate) min_generation: Generation,
    pub(crate) layout: LayoutVersion,
    content: ContentId,
    pub(crate) chunks: u32,
    pub(crate) saved_in_checkpoint: u64,
    pub(crate) extra: Option<Box<InodeExtra>>,
}

impl Inode {
    pub(crate) fn seals(&self) -> &[(Generation, u64)] {
        self.extra.as_ref().map_or(&[], |e| &e.seals)
    }
    pub(crate) fn marks(&self) -> &[(Generation, u64)] {
        self.extra.as_ref().map_or(&[], |e| &e.marks)
    }
    /// Returns the content id of the S3 object that the inode's clean data belongs to. Only
    /// [`Index`] may change this id, because the index caches each inode's newest content id.
    pub(crate) fn content(&self) -> ContentId {
        self.content
    }
    /// Returns the highest write generation among the inode's unflushed writes. A write of a lower
    /// generation is refused (R7). Flushed writes don't matter here: their seal has raised the
    /// minimum generation past them.
    pub(crate) fn highest_generation(&self) -> Generation {
        self.marks().last().map_or(Generation(0), |m| m.0)
    }
    /// Whether the inode has no data in this placement group, so that its entry holds only a
    /// minimum write generation, a layout version and a content id.
    pub(crate) fn has_no_data_or_seals(&self) -> bool {
        self.chunks == 0 && self.extra.is_none()
    }
    pub(crate) fn extra_mut(&mut self) -> &mut InodeExtra {
        self.extra.get_or_insert_default()
    }
    pub(crate) fn drop_empty_extra(&mut self) {
        if self.extra.as_ref().is_some_and(|e| e.seals.is_empty() && e.marks.is_empty()) {
            self.extra = None;
        }
    }
}

/// The index's state of one placement group: its freeze, and its dirty and pinned data.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pg {
    pub(crate) frozen: Option<PgEpoch>,
    /// The epoch in which the placement group last moved to this core together with its entries for
    /// detecting duplicate writes.
    pub(crate) windows_taken_in_epoch: PgEpoch,
    pub(crate) dirty_blocks: u64,
    /// For each inode, the number of its chunks in this placement group that have dirty data.
    pub(crate) dirty_chunks_by_inode: BTreeMap<InodeId, u32>,
    /// For each inode, the number of its chunks in this placement group that have data pinned for a
    /// flush.
    pub(crate) pinned_chunks_by_inode: BTreeMap<InodeId, u32>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    pub(crate) dirty_blocks: u64,
    pub(crate) clean_blocks: u64,
    pub(crate) extents: u64,
    /// Number of applied writes that are remembered for detecting duplicates, over all sessions.
    pub(crate) window_entries: u64,
    /// Number of bytes that all index entries take in a checkpoint.
    pub(crate) encoded_bytes: u64,
    /// Bytes of heap memory that the entries of all chunks, inodes and sessions own.
    pub(crate) heap_bytes: u64,
    /// Total number of entries in the placement groups' tables of dirty and of pinned inodes.
    pub(crate) group_table_entries: u64,
    /// Number of inode entries that have no data, no seal and no unflushed write.
    pub(crate) empty_scopes: u64,
}

#[derive(Debug)]
pub(crate) struct Index {
    /// The device blocks that the circular journal occupies.
    pub(crate) journal_blocks: Range<u32>,
    pub(crate) node: NodeId,
    pub(crate) chunks: BTreeMap<ChunkKey, Chunk>,
    pub(crate) inodes: BTreeMap<Scope, Inode>,
    pub(crate) sessions: BTreeMap<SessionId, DedupWindow>,
    pub(crate) pg_count: PgCount,
    pub(crate) pgs: Vec<Pg>,
    /// For each journal block that holds live file data, the chunk that the data belongs to.
    pub(crate) live_journal_blocks: BTreeMap<u32, ChunkKey>,
    /// Decides which clean data is evicted first.
    pub(crate) cache: Cache,
    pub(crate) counters: Counters,
    summaries: ChunkSummaryCache,
    content_cache: ContentCache,
    /// Data blocks that no extent refers to any more. The store frees them once no running read can
    /// use them.
    pub(crate) released_runs: Vec<BlockRun>,
    pub(crate) capture: Option<Capture>,
    pub(crate) pages_per_write: usize,
}

impl Index {
    pub(crate) fn new(ring: Range<u32>, node: NodeId, pg_count: PgCount) -> Self {
        Self {
            journal_blocks: ring,
            node,
            chunks: BTreeMap::new(),
            inodes: BTreeMap::new(),
            sessions: BTreeMap::new(),
            pg_count,
            pgs: vec![Pg::default(); usize::from(pg_count.total())],
            live_journal_blocks: BTreeMap::new(),
            cache: Cache::default(),
            counters: Counters::default(),
            summaries: ChunkSummaryCache::default(),
            content_cache: ContentCache::default(),
            released_runs: Vec::new(),
            capture: None,
            pages_per_write: crate::capture::PAGES_PER_WRITE,
        }
    }

    pub(crate) fn pg_of(&self, key: ChunkKey) -> PgId {
        PgId::of_chunk(key.0, key.1, self.pg_count)
    }
    pub(crate) fn scope_of(&self, key: ChunkKey) -> Scope {
        Scope { inode: key.0, pg: self.pg_of(key) }
    }
    fn running_checkpoint_number(&self) -> u64 {
        self.capture.as_ref().map_or(0, |c| c.checkpoint_number)
    }
    pub(crate) fn chunk_keys_of_inode(&self, inode: InodeId) -> Vec<ChunkKey> {
        self.chunks
            .range((inode, ChunkIndex(0))..=(inode, ChunkIndex(u32::MAX)))
            .map(|(k, _)| *k)
            .collect()
    }
    /// Returns the keys of an inode's chunks that belong to one placement group. All chunks of a
    /// stripe are in the same group, so the group is computed once per stripe.
    pub(crate) fn chunk_keys(&self, scope: Scope) -> Vec<ChunkKey> {
        let all = (scope.inode, ChunkIndex(0))..=(scope.inode, ChunkIndex(u32::MAX));
        let mut last = None;
        let mut inside = |key: &ChunkKey| match last {
            Some((stripe, inside)) if stripe == key.1.stripe() => inside,
            _ => {
                let inside = self.pg_of(*key) == scope.pg;
                last = Some((key.1.stripe(), inside));
                inside
            }
        };
        self.chunks.range(all).map(|(k, _)| *k).filter(|k| inside(k)).collect()
    }
    /// Iterates over the (inode, placement group) pairs for which the index has an entry of this
    /// inode.
    pub(crate) fn scopes(&self, inode: InodeId) -> impl Iterator<Item = Scope> {
        let all = Scope { inode, pg: PgId(0) }..=Scope { inode, pg: PgId(u16::MAX) };
        self.inodes.range(all).map(|(scope, _)| *scope)
    }

    /// The newest content id in the inode's entries of all placement groups.
    pub(crate) fn content(&self, inode: InodeId) -> ContentId {
        let newest = || {
            let all = self.scopes(inode).filter_map(|scope| self.inodes.get(&scope));
            all.map(|i| i.content).max().unwrap_or_default()
        };
        let known = &self.content_cache.entries[inode.0 as usize % CONTENT_CACHE_ENTRIES];
        let (whose, change, content) = known.get();
        if (whose, change) == (inode, self.content_cache.content_changes) {
            debug_assert_eq!(content, newest(), "each change of a content raises `changes`");
            return content;
        }
        let content = newest();
        known.set((inode, self.content_cache.content_changes, content));
        content
    }

    /// Raises the content id (the version of the file's S3 object) of an inode's entry to
    /// `content`, unless the entry has a newer one.
    pub(crate) fn raise_content_id(&mut self, id: Scope, content: ContentId) {
        let newest = self.inode_mut(id).content.max(content);
        self.set_content(id, newest);
    }

    /// Sets the content id (the version of the file's S3 object) of an inode's entry, even to an
    /// older one.
    pub(crate) fn set_content(&mut self, id: Scope, content: ContentId) {
        let before = std::mem::replace(&mut self.inode_mut(id).content, content);
        self.content_cache.content_changes += u64::from(before != content);
    }

    /// Returns the entry of an inode in a placement group for changing, and creates it if it is
    /// missing. A running checkpoint gets the entry's old state first.
    pub(crate) fn inode_mut(&mut self, id: Scope) -> &mut Inode {
        let number = self.running_checkpoint_number();
        if let Some(inode) = self.inodes.get_mut(&id) {
            if let Some(capture) = &mut self.capture
                && inode.saved_in_checkpoint != number
            {
                capture.encode_inode(id, inode);
                inode.saved_in_checkpoint = number;
            }
        } else {
            self.counters.encoded_bytes += crate::capture::ENCODED_INODE_BYTES as u64;
            self.counters.empty_scopes += 1;
        }
        self.inodes
            .entry(id)
            .or_insert_with(|| Inode { saved_in_checkpoint: number, ..Inode::default() })
    }
    /// Changes the lists of an inode's sealed and unflushed write generations with `f`.
    pub(crate) fn change_seals_and_marks(&mut self, id: Scope, f: impl FnOnce(&mut InodeExtra)) {
        self.change_inode(id, |inode| {
            f(inode.extra_mut());
            inode.drop_empty_extra();
        });
    }
    /// Changes the entry of an inode in a placement group with `f`, and updates the index's
    /// counters.
    fn change_inode(&mut self, id: Scope, f: impl FnOnce(&mut Inode)) {
        let measure = |i: &Inode| {
            let encoded = 16 * (i.seals().len() + i.marks().len()) as u64;
            (encoded, crate::memory::inode_heap_bytes(i), u64::from(i.has_no_data_or_seals()))
        };
        let inode = self.inode_mut(id);
        let before = measure(inode);
        f(inode);
        let (after, c) = (measure(inode), &mut self.counters);
        c.encoded_bytes = c.encoded_bytes + after.0 - before.0;
        c.heap_bytes = c.heap_bytes + after.1 - before.1;
        c.empty_scopes = c.empty_scopes + after.2 - before.2;
    }
    pub(crate) fn remove_inode(&mut self, id: Scope) {
        if self.inodes.contains_key(&id) {
            self.change_seals_and_marks(id, |e| *e = InodeExtra::default());
            let inode = self.inodes.remove(&id);
            assert!(inode.is_some_and(|i| i.chunks == 0), "chunks go before their inode");
            self.content_cache.content_changes += 1;
            self.counters.encoded_bytes -= crate::capture::ENCODED_INODE_BYTES as u64;
            self.counters.empty_scopes -= 1;
        }
    }

    /// Changes a session's entry of applied writes (its deduplication window) with `f`. Creates the
    /// entry if it is missing.
    pub(crate) fn session_mut(&mut self, id: SessionId, f: impl FnOnce(&mut DedupWindow)) {
        let number = self.running_checkpoint_number();
        if let Some(w) = self.sessions.get_mut(&id) {
            if let Some(capture) = &mut self.capture
                && w.saved_in_checkpoint != number
            {
                capture.encode_session(id, w);
                w.saved_in_checkpoint = number;
            }
        } else {
            if self.sessions.len() >= SESSIONS_MAX
                && let Some(idle) =
                    self.sessions.iter().min_by_key(|(_, w)| w.last_used_in_batch).map(|(k, _)| *k)
            {
                self.remove_session(idle);
            }
            self.counters.encoded_bytes += crate::capture::ENCODED_SESSION_BYTES as u64;
        }
        let w = self.sessions.entry(id).or_insert_with(|| DedupWindow {
            saved_in_checkpoint: number,
            ..DedupWindow::default()
        });
        let (before, heap_before) =
            (w.applied_writes.len() as u64, crate::memory::window_heap_bytes(w));
        f(w);
        // Free unused capacity. Otherwise each session would keep the RAM of its longest list of
        // applied writes, and one access token can have thousands of sessions (R122).
        if w.applied_writes.capacity() > 4 * w.applied_writes.len().max(8) {
            w.applied_writes.shrink_to(2 * w.applied_writes.len());
        }
        let (after, heap_after) =
            (w.applied_writes.len() as u64, crate::memory::window_heap_bytes(w));
        self.counters.heap_bytes = self.counters.heap_bytes + heap_after - heap_before;
        const EACH: u64 = crate::capture::APPLIED_WRITE_BYTES as u64;
        self.counters.encoded_bytes = self.counters.encoded_bytes + EACH * after - EACH * before;
        self.counters.window_entries = self.counters.window_entries + after - before;
    }
    pub(crate) fn remove_session(&mut self, id: SessionId) {
        if self.sessions.contains_key(&id) {
            self.session_mut(id, |w| w.applied_writes = Vec::new());
            self.sessions.remove(&id);
            self.counters.encoded_bytes -= crate::capture::ENCODED_SESSION_BYTES as u64;
        }
    }

    /// Changes a chunk's entry with `f`. Creates the entry if it is missing, and removes it if it
    /// ends up empty. `f` must push the block ranges that it drops; those that no current or pinned
    /// extent uses any more are freed.
    pub(crate) fn change_chunk(
        &mut self,
        key: ChunkKey,
        f: impl FnOnce(&mut Chunk, &mut Vec<BlockRun>),
    ) {
        let number = self.running_checkpoint_number();
        let fresh = !self.chunks.contains_key(&key);
        let chunk = self.chunks.entry(key).or_default();
        if fresh {
            chunk.saved_in_checkpoint = number;
        } else if let Some(capture) = &mut self.capture
            && chunk.saved_in_checkpoint != number
        {
            capture.encode_chunk(key, chunk);
            chunk.saved_in_checkpoint = number;
        }
        let before = self.summaries.of(key, chunk);
        let mut dropped = Vec::new();
        f(chunk, &mut dropped);
        chunk.extents.shrink_capacity();
        debug_assert!(
            chunk.extents.is_well_formed() && chunk.pins.iter().all(|p| p.extents.is_well_formed())
        );
        if !dropped.is_empty() && (before.has_pins || !chunk.pins.is_empty()) {
            sort_and_merge_runs(&mut dropped);
            dropped = subtract_runs(&dropped, &chunk.runs());
        }
        let after = chunk.summary();
        self.summaries.update_summary(key, chunk, after);
        self.cache.record_size_change(
            key,
            &mut chunk.residency,
            before.clean_blocks,
            after.clean_blocks,
        );
        if self.cache.needs_sweep(self.chunks.len()) {
            let chunks = &self.chunks;
            self.cache.sweep(|k| chunks.get(k).map_or(Queue::NotQueued, |c| c.residency.queue));
        }
        let gone = self.chunks.get(&key).is_none_or(Chunk::is_empty);
        if gone {
            self.chunks.remove(&key);
        }
        for run in dropped {
            self.free_run(run);
        }
        self.update_counters(key, before, after);
        if fresh != gone {
            self.change_inode(self.scope_of(key), |inode| {
                inode.chunks = if fresh { inode.chunks + 1 } else { inode.chunks - 1 };
            });
        }
    }

    /// Whether a range of device blocks lies partly inside the journal and partly outside. A
    /// correct store never writes such a range.
    pub(crate) fn crosses_journal_boundary(&self, run: BlockRun) -> bool {
        let inside = self.journal_blocks.contains(&run.start);
        inside != self.journal_blocks.contains(&run.end().saturating_sub(1))
            || (!inside
                && run.start < self.journal_blocks.start
                && run.end() > self.journal_blocks.start)
    }

    /// Adds a chunk that was read from a checkpoint to the index and its counters. Returns `false`
    /// if the chunk is invalid.
    pub(crate) fn load_chunk(&mut self, key: ChunkKey, mut chunk: Chunk) -> bool {
        let torn = chunk.all_extents().any(|e| self.crosses_journal_boundary(e.run()));
        if torn || chunk.is_empty() || self.chunks.contains_key(&key) {
            return false;
        }
        chunk.extents.shrink_capacity();
        let after = chunk.summary();
        if after.clean_blocks > 0 {
            self.cache.add_recovered_chunk(key, &mut chunk.residency);
        }
        for run in chunk.runs() {
            for b in run.start..run.end() {
                if self.journal_blocks.contains(&b) {
                    self.live_journal_blocks.insert(b, key);
                }
            }
        }
        self.chunks.insert(key, chunk);
        self.update_counters(key, ChunkSummary::default(), after);
        self.change_inode(self.scope_of(key), |inode| inode.chunks += 1);
        true
    }

    /// Removes an inode's index entry if it has no data, no seal and no minimum write generation to
    /// remember.
    pub(crate) fn remove_if_unused(&mut self, id: Scope) {
        let idle = |i: &Inode| i.has_no_data_or_seals() && i.min_generation == Generation(0);
        if self.inodes.get(&id).is_some_and(idle) {
            self.remove_inode(id);
        }
    }

    fn update_counters(&mut self, key: ChunkKey, before: ChunkSummary, after: ChunkSummary) {
        let c = &mut self.counters;
        c.dirty_blocks =
            c.dirty_blocks + u64::from(after.dirty_blocks) - u64::from(before.dirty_blocks);
        c.clean_blocks =
            c.clean_blocks + u64::from(after.clean_blocks) - u64::from(before.clean_blocks);
        c.extents = c.extents + u64::from(after.extents) - u64::from(before.extents);
        c.encoded_bytes =
            c.encoded_bytes + after.encoded_bytes as u64 - before.encoded_bytes as u64;
        c.heap_bytes = c.heap_bytes + after.heap_bytes - before.heap_bytes;
        let pg = self.pg_of(key);
        let pg = &mut self.pgs[usize::from(pg.0)];
        pg.dirty_blocks =
            pg.dirty_blocks + u64::from(after.dirty_blocks) - u64::from(before.dirty_blocks);
        let tallies = (pg.dirty_chunks_by_inode.len() + pg.pinned_chunks_by_inode.len()) as u64;
        update_chunk_count(&mut pg.dirty_chunks_by_inode, key.0, before.has_dirty, after.has_dirty);
        update_chunk_count(&mut pg.pinned_chunks_by_inode, key.0, before.has_pins, after.has_pins);
        let now = (pg.dirty_chunks_by_inode.len() + pg.pinned_chunks_by_inode.len()) as u64;
        self.counters.group_table_entries = self.counters.group_table_entries + now - tallies;
    }

    /// Frees a range of device blocks that no extent refers to. Data blocks are queued in
    /// `released_runs`; blocks inside the journal just stop being live.
    pub(crate) fn free_run(&mut self, run: BlockRun) {
        if self.journal_blocks.contains(&run.start) {
            assert!(run.end() <= self.journal_blocks.end, "a run is in the journal or not");
            for b in run.start..run.end() {
                self.live_journal_blocks.remove(&b);
            }
        } else {
            self.released_runs.push(run);
        }
    }

    /// Builds one extent for each range of device blocks in `runs`. Together they hold the chunk's
    /// consecutive blocks from `first` on.
    pub(crate) fn extents_of(
        first: u32,
        runs: &[BlockRun],
        crcs: &[u32],
        origin: Origin,
        tail: u16,
    ) -> Vec<Extent> {
        let mut out = Vec::with_capacity(runs.len());
        let mut at = 0usize;
        for run in runs {
            let n = run.blocks as usize;
            out.push(Extent {
                first: (first as usize + at) as u16,
                tail: BLOCK as u16,
                device_block: run.start,
                origin,
                crcs: crcs[at..at + n].into(),
            });
            at += n;
        }
        assert_eq!(at, crcs.len(), "one checksum per block");
        if let Some(last) = out.last_mut() {
            last.tail = tail;
        }
        out
    }
}

fn update_chunk_count(map: &mut BTreeMap<InodeId, u32>, inode: InodeId, before: bool, after: bool) {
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
        let index = Index::new(256..512, NodeId(0), 8.into());
        let run = |start, blocks| index.crosses_journal_boundary(BlockRun { start, blocks });
        assert!(run(511, 2) && run(250, 10) && run(250, 300) && run(400, 200));
        assert!(!run(256, 256) && !run(300, 1) && !run(512, 9) && !run(0, 256) && !run(0, 0));
        let extent = Extent {
            first: 0,
            tail: BLOCK as u16,
            device_block: 511,
            origin: Origin::Dirty(Generation(1)),
            crcs: [1, 2].into(),
        };
        let torn = Chunk { extents: ExtentList(vec![extent]), ..Chunk::default() };
        let mut index = Index::new(256..512, NodeId(0), 8.into());
        assert!(!index.load_chunk((InodeId(1), ChunkIndex(0)), torn), "refused from a checkpoint");
    }
}
