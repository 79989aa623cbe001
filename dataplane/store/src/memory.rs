//! RAM of the index (I9): heap blocks are counted as they change, trees by their number of entries.
//!
//! `tests/memory.rs` compares the result with what an allocator hands out. The code knows glibc's
//! chunk sizes: a 64-byte list of checksums takes 80 bytes, and a million small files have a
//! million of them. Plans of writes in flight and a checkpoint's buffer are not counted; they have
//! their own limits.

use crate::extent::{ChunkExtent, ExtentList};
use crate::index::{ChunkIndexEntry, ChunkKey, ExtentsPinnedForFlush, InodeIndexEntry, StoreIndex};
use crate::types::FileScope;
use crate::window::{DedupWindow, DedupWindowEntry};
use ebb_dataplane_protocol::{InodeId, SessionId};
use std::mem::size_of;

/// Returns the heap memory that glibc uses for an allocation of `bytes`: it adds a header of 8
/// bytes, rounds up to a multiple of 16, and takes at least 32.
pub(crate) const fn allocation_bytes(bytes: usize) -> u64 {
    if bytes == 0 {
        return 0;
    }
    let taken = (bytes + 8).next_multiple_of(16);
    (if taken < 32 { 32 } else { taken }) as u64
}

/// Estimates the bytes that one entry of size `entry` takes in a `BTreeMap`, whose nodes have room
/// for eleven entries. With growing keys, such as inode numbers, a node has seven entries, one of
/// which is in its parent. With random keys it has more than eight. The estimate assumes seven and
/// a half.
const fn btree_heap_bytes_per_entry(entry: usize) -> u64 {
    let leaf = allocation_bytes(11 * entry + 16);
    let inner = allocation_bytes(11 * entry + 16 + 12 * 8);
    (leaf + inner / 7) * 2 / 15
}

const CHUNK_INDEX_ENTRY_BYTES: u64 =
    btree_heap_bytes_per_entry(size_of::<(ChunkKey, ChunkIndexEntry)>());
pub(crate) const INODE_INDEX_ENTRY_BYTES: u64 =
    btree_heap_bytes_per_entry(size_of::<(FileScope, InodeIndexEntry)>());
const DEDUP_WINDOW_INDEX_ENTRY_BYTES: u64 =
    btree_heap_bytes_per_entry(size_of::<(SessionId, DedupWindow)>());
const PG_INODE_ENTRY_BYTES: u64 =
    btree_heap_bytes_per_entry(size_of::<InodeId>() + size_of::<u32>());
// Add a quarter for the tree of live journal blocks: its entries are added and removed in ranges,
// which leaves its nodes emptier than in a growing tree.
const JOURNAL_BLOCK_ENTRY_BYTES: u64 =
    btree_heap_bytes_per_entry(size_of::<u32>() + size_of::<ChunkKey>()) * 5 / 4;

/// Returns the heap bytes that an extent's checksums take.
pub(crate) fn extent_heap_bytes(e: &ChunkExtent) -> u64 {
    allocation_bytes(e.crcs.len() * 4)
}

fn extent_list_heap_bytes(l: &ExtentList) -> u64 {
    allocation_bytes(l.0.capacity() * size_of::<ChunkExtent>())
}

/// Returns the heap bytes that a chunk's entry owns, without the checksums of its current extents.
pub(crate) fn chunk_heap_bytes(c: &ChunkIndexEntry) -> u64 {
    extent_list_heap_bytes(&c.extents)
        + allocation_bytes(c.pinned_for_flush.capacity() * size_of::<ExtentsPinnedForFlush>())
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
    i.unflushed_generations.as_ref().map_or(0, |x| {
        allocation_bytes(size_of_val(&**x))
            + allocation_bytes(x.sealed_end_offsets.capacity() * each)
            + allocation_bytes(x.written_end_offsets.capacity() * each)
    })
}

/// Returns the heap bytes that a session's list of applied writes takes.
pub(crate) fn dedup_window_heap_bytes(w: &DedupWindow) -> u64 {
    allocation_bytes(w.applied_writes.capacity() * size_of::<DedupWindowEntry>())
}

impl StoreIndex {
    /// Returns an estimate of the RAM that the index uses, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.usage.heap_bytes
            + self.chunks.len() as u64 * CHUNK_INDEX_ENTRY_BYTES
            + self.inode_entries.len() as u64 * INODE_INDEX_ENTRY_BYTES
            + self.dedup_windows.len() as u64 * DEDUP_WINDOW_INDEX_ENTRY_BYTES
            + self.usage.pg_inode_entry_count * PG_INODE_ENTRY_BYTES
            + self.chunk_by_journal_block.len() as u64 * JOURNAL_BLOCK_ENTRY_BYTES
            + self.eviction_policy.memory_bytes()
    }
}
