//! Estimates the RAM that the index uses, so that the store can enforce a limit on it (I9). Vectors
//! and boxes are counted whenever they change. B-trees are estimated from their number of entries.
//!
//! The estimate includes the overhead of glibc's allocator, which adds up: a 64-byte list of
//! checksums takes 80 bytes, and a million small files have a million such lists. `tests/memory.rs`
//! compares the estimate with what an allocator really hands out.
//!
//! The state of writes in flight and a checkpoint's buffer are not counted; they have their own
//! limits.

use crate::extent::{ChunkExtent, ExtentList};
use crate::index::{ChunkKey, InodeIndexEntry, StoreIndex};
use crate::index_chunks::{ChunkIndexEntry, ExtentsPinnedForFlush};
use crate::kept::KeepMark;
use crate::types::FileScopeInPg;
use crate::window::{DedupWindow, DedupWindowEntry};
use ebb_dataplane_protocol::{InodeId, SessionId};
use std::mem::size_of;

/// Returns the heap memory that glibc uses for an allocation of `bytes`: it adds a header of 8
/// bytes, rounds up to a multiple of 16, and takes at least 32.
pub(crate) const fn heap_bytes_with_malloc_overhead(bytes: usize) -> u64 {
    if bytes == 0 {
        return 0;
    }
    let taken = (bytes + 8).next_multiple_of(16);
    (if taken < 32 { 32 } else { taken }) as u64
}

/// Estimates the heap bytes per entry of a `BTreeMap` whose entries have `entry` bytes each.
///
/// A B-tree node has room for 11 entries, but is rarely full. Ascending keys, such as inode
/// numbers, give 7 entries per node, counting the one that moves up into the parent. Random keys
/// give more than 8. The estimate assumes 7.5.
const fn btree_heap_bytes_per_entry(entry: usize) -> u64 {
    let leaf = heap_bytes_with_malloc_overhead(11 * entry + 16);
    let inner = heap_bytes_with_malloc_overhead(11 * entry + 16 + 12 * 8);
    (leaf + inner / 7) * 2 / 15
}

const CHUNK_ENTRY_HEAP_BYTES: u64 =
    btree_heap_bytes_per_entry(size_of::<(ChunkKey, ChunkIndexEntry)>());
pub(crate) const INODE_ENTRY_HEAP_BYTES: u64 =
    btree_heap_bytes_per_entry(size_of::<(FileScopeInPg, InodeIndexEntry)>())
        + btree_heap_bytes_per_entry(size_of::<InodeId>());
const KEEP_MARK_HEAP_BYTES: u64 = btree_heap_bytes_per_entry(size_of::<(ChunkKey, KeepMark)>());
const DEDUP_WINDOW_HEAP_BYTES: u64 =
    btree_heap_bytes_per_entry(size_of::<(SessionId, DedupWindow)>());
const PG_INODE_ENTRY_HEAP_BYTES: u64 =
    btree_heap_bytes_per_entry(size_of::<InodeId>() + size_of::<u32>());
// Heap bytes per entry of `chunk_by_journal_block`. The estimate is a quarter higher than for other
// B-trees, because this tree's entries are added and removed in ranges, which leaves its nodes
// emptier.
const JOURNAL_BLOCK_ENTRY_HEAP_BYTES: u64 =
    btree_heap_bytes_per_entry(size_of::<u32>() + size_of::<ChunkKey>()) * 5 / 4;

/// Returns the heap bytes that an extent's checksums take.
pub(crate) fn extent_heap_bytes(e: &ChunkExtent) -> u64 {
    heap_bytes_with_malloc_overhead(e.crcs.len() * 4)
}

fn extent_list_heap_bytes(l: &ExtentList) -> u64 {
    heap_bytes_with_malloc_overhead(l.0.capacity() * size_of::<ChunkExtent>())
}

/// Returns the heap bytes that a chunk's index entry owns, except for the checksums of the extents
/// in `c.extents`. The caller adds those with `extent_heap_bytes`.
pub(crate) fn chunk_heap_bytes(c: &ChunkIndexEntry) -> u64 {
    extent_list_heap_bytes(&c.extents)
        + heap_bytes_with_malloc_overhead(
            c.pinned_for_flush.capacity() * size_of::<ExtentsPinnedForFlush>(),
        )
        + c.pinned_for_flush
            .iter()
            .map(|p| {
                extent_list_heap_bytes(&p.extents)
                    + p.extents.0.iter().map(extent_heap_bytes).sum::<u64>()
            })
            .sum::<u64>()
}

/// Returns the heap bytes that an inode's entry owns.
pub(crate) fn inode_heap_bytes(i: &InodeIndexEntry) -> u64 {
    let each = size_of::<(ebb_dataplane_protocol::Generation, u64)>();
    i.unflushed_write_generations.as_ref().map_or(0, |x| {
        heap_bytes_with_malloc_overhead(size_of_val(&**x))
            + heap_bytes_with_malloc_overhead(x.end_offset_by_sealed_generation.capacity() * each)
            + heap_bytes_with_malloc_overhead(x.written_end_offset_by_generation.capacity() * each)
    })
}

/// Returns the heap bytes that a session's list of applied writes takes.
pub(crate) fn dedup_window_heap_bytes(w: &DedupWindow) -> u64 {
    heap_bytes_with_malloc_overhead(w.applied_writes.capacity() * size_of::<DedupWindowEntry>())
}

impl StoreIndex {
    /// Returns an estimate of the RAM that the index uses, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.usage.heap_bytes
            + self.chunks.len() as u64 * CHUNK_ENTRY_HEAP_BYTES
            + self.entries_by_inode_and_pg.len() as u64 * INODE_ENTRY_HEAP_BYTES
            + self.dedup_windows.len() as u64 * DEDUP_WINDOW_HEAP_BYTES
            + self.usage.dirty_and_pinned_map_entry_count * PG_INODE_ENTRY_HEAP_BYTES
            + self.chunk_by_journal_block.len() as u64 * JOURNAL_BLOCK_ENTRY_HEAP_BYTES
            + self.eviction_policy.keep_marks.by_chunk.len() as u64 * KEEP_MARK_HEAP_BYTES
            + self.eviction_policy.memory_bytes()
    }
}
