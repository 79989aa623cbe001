//! The index, all in RAM: chunks, inodes, session deduplication windows and placement groups. A
//! checkpoint saves it.
//!
//! Every change goes through [`Index::mutate`], [`Index::inode_mut`] or [`Index::session_mut`].
//! They keep the counters and hand freed blocks to `released`. They also save the old state of an
//! entry that the running checkpoint hasn't written yet, so that a checkpoint is the exact state at
//! one point of the journal.

use crate::cache::{Cache, Chunks, Queue, Residency};
use crate::capture::Capture;
use crate::extent::{BlockRun, Extent, ExtentList, Origin, normalise, subtract, total};
use crate::types::{BLOCK, Scope};
use crate::window::Window;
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
    pub(crate) captured: u64,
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
        normalise(&mut runs);
        runs
    }
    pub(crate) fn pin(&self, g: Generation) -> Option<&ExtentList> {
        self.pins.iter().find(|p| p.generation == g).map(|p| &p.extents)
    }
    fn summary(&self) -> Summary {
        let mut s = Summary::default();
        if self.is_empty() {
            return s;
        }
        // Compute all sums in one pass: this runs for every write, and a chunk of small writes has
        // a thousand extents.
        for e in &self.extents.0 {
            if e.origin.is_dirty() {
                s.dirty += e.blocks();
            } else {
                s.clean += e.blocks();
            }
            s.encoded += e.encoded_len();
            s.heap += crate::memory::extent_heap(e);
        }
        s.has_dirty = s.dirty > 0;
        s.pinned = !self.pins.is_empty();
        if s.pinned {
            let mut runs: Vec<BlockRun> = self
                .extents
                .0
                .iter()
                .filter(|e| e.origin.is_dirty())
                .chain(self.pins.iter().flat_map(|p| p.extents.0.iter()))
                .map(Extent::run)
                .collect();
            normalise(&mut runs);
            s.dirty = total(&runs);
        }
        s.extents = self.all_extents().count() as u32;
        s.encoded += crate::capture::chunk_overhead(self);
        s.heap += crate::memory::chunk_heap(self);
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
pub(crate) struct Summary {
    /// Number of the chunk's blocks that are not in S3 yet, including blocks pinned for a flush.
    dirty: u32,
    clean: u32,
    has_dirty: bool,
    pinned: bool,
    extents: u32,
    encoded: usize,
    heap: u64,
}

/// Caches the block and memory counts of chunks with many extents. Small writes change such a chunk
/// again and again, and the cache saves a pass over a thousand extents before each change.
#[derive(Debug, Default)]
pub(crate) struct Summaries(HashMap<ChunkKey, Summary>);

/// Minimum number of extents for which a chunk's summary is cached. For fewer, computing it each
/// time is fast enough.
const SUMMED_EXTENTS_MIN: usize = 32;
/// Maximum number of cached chunk summaries; they take 128 KiB.
const SUMMARIES_MAX: usize = 2048;

impl Summaries {
    /// The chunk's current summary.
    fn of(&self, key: ChunkKey, chunk: &Chunk) -> Summary {
        let known = self.0.get(&key).filter(|_| chunk.extents.0.len() >= SUMMED_EXTENTS_MIN);
        let Some(known) = known else { return chunk.summary() };
        debug_assert_eq!(*known, chunk.summary(), "every change of a chunk updates its summary");
        *known
    }

    /// Stores the summary of a changed chunk.
    fn note(&mut self, key: ChunkKey, chunk: &Chunk, summary: Summary) {
        if chunk.extents.0.len() < SUMMED_EXTENTS_MIN {
            self.0.remove(&key);
            return;
        }
        if self.0.len() >= SUMMARIES_MAX && !self.0.contains_key(&key) {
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
    changes: u64,
    /// A direct-mapped table, indexed by the low bits of the inode number. An entry has the inode,
    /// the value of `content_changes` when it was cached, and the content id.
    known: [Cell<(InodeId, u64, ContentId)>; CONTENT_CACHE_ENTRIES],
}

/// Number of entries in the cache of inodes' content ids, which then takes 2 KiB.
const CONTENT_CACHE_ENTRIES: usize = 64;

impl Default for ContentCache {
    fn default() -> Self {
        Self { changes: 1, known: std::array::from_fn(|_| Cell::default()) }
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
    pub(crate) captured: u64,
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
    pub(crate) fn is_empty_scope(&self) -> bool {
        self.chunks == 0 && self.extra.is_none()
    }
    pub(crate) fn extra_mut(&mut self) -> &mut InodeExtra {
        self.extra.get_or_insert_default()
    }
    pub(crate) fn trim(&mut self) {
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
    pub(crate) taken: PgEpoch,
    pub(crate) dirty_blocks: u64,
    /// For each inode, the number of its chunks in this placement group that have dirty data.
    pub(crate) dirty: BTreeMap<InodeId, u32>,
    /// For each inode, the number of its chunks in this placement group that have data pinned for a
    /// flush.
    pub(crate) pinned: BTreeMap<InodeId, u32>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    pub(crate) dirty_blocks: u64,
    pub(crate) clean_blocks: u64,
    pub(crate) extents: u64,
    /// Number of applied writes that are remembered for detecting duplicates, over all sessions.
    pub(crate) applied: u64,
    /// Number of bytes that all index entries take in a checkpoint.
    pub(crate) encoded: u64,
    /// Bytes of heap memory that the entries of all chunks, inodes and sessions own.
    pub(crate) heap: u64,
    /// Total number of entries in the placement groups' tables of dirty and of pinned inodes.
    pub(crate) tallies: u64,
    /// Number of inode entries that have no data, no seal and no unflushed write.
    pub(crate) empty_scopes: u64,
}

#[derive(Debug)]
pub(crate) struct Index {
    /// The device blocks that the circular journal occupies.
    pub(crate) ring: Range<u32>,
    pub(crate) node: NodeId,
    pub(crate) chunks: BTreeMap<ChunkKey, Chunk>,
    pub(crate) inodes: BTreeMap<Scope, Inode>,
    pub(crate) sessions: BTreeMap<SessionId, Window>,
    pub(crate) pg_count: PgCount,
    pub(crate) pgs: Vec<Pg>,
    /// For each journal block that holds live file data, the chunk that the data belongs to.
    pub(crate) in_journal: BTreeMap<u32, ChunkKey>,
    /// Decides which clean data is evicted first.
    pub(crate) cache: Cache,
    pub(crate) counters: Counters,
    summaries: Summaries,
    contents: ContentCache,
    /// Data blocks that no extent refers to any more. The store frees them once no running read can
    /// use them.
    pub(crate) released: Vec<BlockRun>,
    pub(crate) capture: Option<Capture>,
    pub(crate) pages_per_write: usize,
}

impl Index {
    pub(crate) fn new(ring: Range<u32>, node: NodeId, pg_count: PgCount) -> Self {
        Self {
            ring,
            node,
            chunks: BTreeMap::new(),
            inodes: BTreeMap::new(),
            sessions: BTreeMap::new(),
            pg_count,
            pgs: vec![Pg::default(); usize::from(pg_count.total())],
            in_journal: BTreeMap::new(),
            cache: Cache::default(),
            counters: Counters::default(),
            summaries: Summaries::default(),
            contents: ContentCache::default(),
            released: Vec::new(),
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
    fn captured(&self) -> u64 {
        self.capture.as_ref().map_or(0, |c| c.number)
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
        let known = &self.contents.known[inode.0 as usize % CONTENT_CACHE_ENTRIES];
        let (whose, change, content) = known.get();
        if (whose, change) == (inode, self.contents.changes) {
            debug_assert_eq!(content, newest(), "each change of a content raises `changes`");
            return content;
        }
        let content = newest();
        known.set((inode, self.contents.changes, content));
        content
    }

    /// Raises the content id (the version of the file's S3 object) of an inode's entry to
    /// `content`, unless the entry has a newer one.
    pub(crate) fn newer_content(&mut self, id: Scope, content: ContentId) {
        let newest = self.inode_mut(id).content.max(content);
        self.set_content(id, newest);
    }

    /// Sets the content id (the version of the file's S3 object) of an inode's entry, even to an
    /// older one.
    pub(crate) fn set_content(&mut self, id: Scope, content: ContentId) {
        let before = std::mem::replace(&mut self.inode_mut(id).content, content);
        self.contents.changes += u64::from(before != content);
    }

    /// Returns the entry of an inode in a placement group for changing, and creates it if it is
    /// missing. A running checkpoint gets the entry's old state first.
    pub(crate) fn inode_mut(&mut self, id: Scope) -> &mut Inode {
        let number = self.captured();
        if let Some(inode) = self.inodes.get_mut(&id) {
            if let Some(capture) = &mut self.capture
                && inode.captured != number
            {
                capture.inode(id, inode);
                inode.captured = number;
            }
        } else {
            self.counters.encoded += crate::capture::INODE_BYTES as u64;
            self.counters.empty_scopes += 1;
        }
        self.inodes.entry(id).or_insert_with(|| Inode { captured: number, ..Inode::default() })
    }
    /// Changes the lists of an inode's sealed and unflushed write generations with `f`.
    pub(crate) fn with_extra(&mut self, id: Scope, f: impl FnOnce(&mut InodeExtra)) {
        self.change_inode(id, |inode| {
            f(inode.extra_mut());
            inode.trim();
        });
    }
    /// Changes the entry of an inode in a placement group with `f`, and updates the index's
    /// counters.
    fn change_inode(&mut self, id: Scope, f: impl FnOnce(&mut Inode)) {
        let measure = |i: &Inode| {
            let encoded = 16 * (i.seals().len() + i.marks().len()) as u64;
            (encoded, crate::memory::inode_heap(i), u64::from(i.is_empty_scope()))
        };
        let inode = self.inode_mut(id);
        let before = measure(inode);
        f(inode);
        let (after, c) = (measure(inode), &mut self.counters);
        c.encoded = c.encoded + after.0 - before.0;
        c.heap = c.heap + after.1 - before.1;
        c.empty_scopes = c.empty_scopes + after.2 - before.2;
    }
    pub(crate) fn remove_inode(&mut self, id: Scope) {
        if self.inodes.contains_key(&id) {
            self.with_extra(id, |e| *e = InodeExtra::default());
            let inode = self.inodes.remove(&id);
            assert!(inode.is_some_and(|i| i.chunks == 0), "chunks go before their inode");
            self.contents.changes += 1;
            self.counters.encoded -= crate::capture::INODE_BYTES as u64;
            self.counters.empty_scopes -= 1;
        }
    }

    /// Changes a session's entry of applied writes (its deduplication window) with `f`. Creates the
    /// entry if it is missing.
    pub(crate) fn session_mut(&mut self, id: SessionId, f: impl FnOnce(&mut Window)) {
        let number = self.captured();
        if let Some(w) = self.sessions.get_mut(&id) {
            if let Some(capture) = &mut self.capture
                && w.captured != number
            {
                capture.session(id, w);
                w.captured = number;
            }
        } else {
            if self.sessions.len() >= SESSIONS_MAX
                && let Some(idle) =
                    self.sessions.iter().min_by_key(|(_, w)| w.used).map(|(k, _)| *k)
            {
                self.remove_session(idle);
            }
            self.counters.encoded += crate::capture::SESSION_BYTES as u64;
        }
        let w = self
            .sessions
            .entry(id)
            .or_insert_with(|| Window { captured: number, ..Window::default() });
        let (before, heap_before) = (w.applied.len() as u64, crate::memory::window_heap(w));
        f(w);
        // Free unused capacity. Otherwise each session would keep the RAM of its longest list of
        // applied writes, and one access token can have thousands of sessions (R122).
        if w.applied.capacity() > 4 * w.applied.len().max(8) {
            w.applied.shrink_to(2 * w.applied.len());
        }
        let (after, heap_after) = (w.applied.len() as u64, crate::memory::window_heap(w));
        self.counters.heap = self.counters.heap + heap_after - heap_before;
        const EACH: u64 = crate::capture::APPLIED_BYTES as u64;
        self.counters.encoded = self.counters.encoded + EACH * after - EACH * before;
        self.counters.applied = self.counters.applied + after - before;
    }
    pub(crate) fn remove_session(&mut self, id: SessionId) {
        if self.sessions.contains_key(&id) {
            self.session_mut(id, |w| w.applied = Vec::new());
            self.sessions.remove(&id);
            self.counters.encoded -= crate::capture::SESSION_BYTES as u64;
        }
    }

    /// Changes a chunk's entry with `f`. Creates the entry if it is missing, and removes it if it
    /// ends up empty. `f` must push the block ranges that it drops; those that no current or pinned
    /// extent uses any more are freed.
    pub(crate) fn mutate(&mut self, key: ChunkKey, f: impl FnOnce(&mut Chunk, &mut Vec<BlockRun>)) {
        let number = self.captured();
        let fresh = !self.chunks.contains_key(&key);
        let chunk = self.chunks.entry(key).or_default();
        if fresh {
            chunk.captured = number;
        } else if let Some(capture) = &mut self.capture
            && chunk.captured != number
        {
            capture.chunk(key, chunk);
            chunk.captured = number;
        }
        let before = self.summaries.of(key, chunk);
        let mut dropped = Vec::new();
        f(chunk, &mut dropped);
        chunk.extents.tighten();
        debug_assert!(chunk.extents.is_sound() && chunk.pins.iter().all(|p| p.extents.is_sound()));
        if !dropped.is_empty() && (before.pinned || !chunk.pins.is_empty()) {
            normalise(&mut dropped);
            dropped = subtract(&dropped, &chunk.runs());
        }
        let after = chunk.summary();
        self.summaries.note(key, chunk, after);
        self.cache.changed(key, &mut chunk.residency, before.clean, after.clean);
        if self.cache.is_stale(self.chunks.len()) {
            let chunks = &self.chunks;
            self.cache.sweep(|k| chunks.get(k).map_or(Queue::Out, |c| c.residency.place));
        }
        let gone = self.chunks.get(&key).is_none_or(Chunk::is_empty);
        if gone {
            self.chunks.remove(&key);
        }
        for run in dropped {
            self.forget(run);
        }
        self.count(key, before, after);
        if fresh != gone {
            self.change_inode(self.scope_of(key), |inode| {
                inode.chunks = if fresh { inode.chunks + 1 } else { inode.chunks - 1 };
            });
        }
    }

    /// Whether a range of device blocks lies partly inside the journal and partly outside. A
    /// correct store never writes such a range.
    pub(crate) fn straddles(&self, run: BlockRun) -> bool {
        let inside = self.ring.contains(&run.start);
        inside != self.ring.contains(&run.end().saturating_sub(1))
            || (!inside && run.start < self.ring.start && run.end() > self.ring.start)
    }

    /// Adds a chunk that was read from a checkpoint to the index and its counters. Returns `false`
    /// if the chunk is invalid.
    pub(crate) fn load_chunk(&mut self, key: ChunkKey, mut chunk: Chunk) -> bool {
        let torn = chunk.all_extents().any(|e| self.straddles(e.run()));
        if torn || chunk.is_empty() || self.chunks.contains_key(&key) {
            return false;
        }
        chunk.extents.tighten();
        let after = chunk.summary();
        if after.clean > 0 {
            self.cache.found(key, &mut chunk.residency);
        }
        for run in chunk.runs() {
            for b in run.start..run.end() {
                if self.ring.contains(&b) {
                    self.in_journal.insert(b, key);
                }
            }
        }
        self.chunks.insert(key, chunk);
        self.count(key, Summary::default(), after);
        self.change_inode(self.scope_of(key), |inode| inode.chunks += 1);
        true
    }

    /// Removes an inode's index entry if it has no data, no seal and no minimum write generation to
    /// remember.
    pub(crate) fn remove_if_unused(&mut self, id: Scope) {
        let idle = |i: &Inode| i.is_empty_scope() && i.min_generation == Generation(0);
        if self.inodes.get(&id).is_some_and(idle) {
            self.remove_inode(id);
        }
    }

    fn count(&mut self, key: ChunkKey, before: Summary, after: Summary) {
        let c = &mut self.counters;
        c.dirty_blocks = c.dirty_blocks + u64::from(after.dirty) - u64::from(before.dirty);
        c.clean_blocks = c.clean_blocks + u64::from(after.clean) - u64::from(before.clean);
        c.extents = c.extents + u64::from(after.extents) - u64::from(before.extents);
        c.encoded = c.encoded + after.encoded as u64 - before.encoded as u64;
        c.heap = c.heap + after.heap - before.heap;
        let pg = self.pg_of(key);
        let pg = &mut self.pgs[usize::from(pg.0)];
        pg.dirty_blocks = pg.dirty_blocks + u64::from(after.dirty) - u64::from(before.dirty);
        let tallies = (pg.dirty.len() + pg.pinned.len()) as u64;
        tally(&mut pg.dirty, key.0, before.has_dirty, after.has_dirty);
        tally(&mut pg.pinned, key.0, before.pinned, after.pinned);
        let now = (pg.dirty.len() + pg.pinned.len()) as u64;
        self.counters.tallies = self.counters.tallies + now - tallies;
    }

    /// Frees a range of device blocks that no extent refers to. Data blocks are queued in
    /// `released_runs`; blocks inside the journal just stop being live.
    pub(crate) fn forget(&mut self, run: BlockRun) {
        if self.ring.contains(&run.start) {
            assert!(run.end() <= self.ring.end, "a run is in the journal or not");
            for b in run.start..run.end() {
                self.in_journal.remove(&b);
            }
        } else {
            self.released.push(run);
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
                location: run.start,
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

fn tally(map: &mut BTreeMap<InodeId, u32>, inode: InodeId, before: bool, after: bool) {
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
        let run = |start, blocks| index.straddles(BlockRun { start, blocks });
        assert!(run(511, 2) && run(250, 10) && run(250, 300) && run(400, 200));
        assert!(!run(256, 256) && !run(300, 1) && !run(512, 9) && !run(0, 256) && !run(0, 0));
        let extent = Extent {
            first: 0,
            tail: BLOCK as u16,
            location: 511,
            origin: Origin::Dirty(Generation(1)),
            crcs: [1, 2].into(),
        };
        let torn = Chunk { extents: ExtentList(vec![extent]), ..Chunk::default() };
        let mut index = Index::new(256..512, NodeId(0), 8.into());
        assert!(!index.load_chunk((InodeId(1), ChunkIndex(0)), torn), "refused from a checkpoint");
    }
}
