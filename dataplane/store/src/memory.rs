//! RAM of the index (I9): heap blocks are counted as they change, trees by their number of entries.
//!
//! `tests/memory.rs` compares the result with what an allocator hands out. The code knows glibc's
//! chunk sizes: a 64-byte list of checksums takes 80 bytes, and a million small files have a
//! million of them. Plans of writes in flight and a checkpoint's buffer are not counted; they have
//! their own limits.

use crate::extent::{Extent, ExtentList};
use crate::index::{Chunk, ChunkKey, Index, Inode, Pin};
use crate::types::Scope;
use crate::window::{AppliedWrite, DedupWindow};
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
const fn btree_entry_bytes(entry: usize) -> u64 {
    let leaf = allocation_bytes(11 * entry + 16);
    let inner = allocation_bytes(11 * entry + 16 + 12 * 8);
    (leaf + inner / 7) * 2 / 15
}

const CHUNK_ENTRY_BYTES: u64 = btree_entry_bytes(size_of::<(ChunkKey, Chunk)>());
pub(crate) const INODE_ENTRY_BYTES: u64 = btree_entry_bytes(size_of::<(Scope, Inode)>());
const SESSION_ENTRY_BYTES: u64 = btree_entry_bytes(size_of::<(SessionId, DedupWindow)>());
const GROUP_TABLE_ENTRY_BYTES: u64 = btree_entry_bytes(size_of::<InodeId>() + size_of::<u32>());
// Add a quarter for the tree of live journal blocks: its entries are added and removed in ranges,
// which leaves its nodes emptier than in a growing tree.
const JOURNAL_BLOCK_ENTRY_BYTES: u64 =
    btree_entry_bytes(size_of::<u32>() + size_of::<ChunkKey>()) * 5 / 4;

/// Returns the heap bytes that an extent's checksums take.
pub(crate) fn extent_heap_bytes(e: &Extent) -> u64 {
    allocation_bytes(e.crcs.len() * 4)
}

fn extent_list_heap_bytes(l: &ExtentList) -> u64 {
    allocation_bytes(l.0.capacity() * size_of::<Extent>())
}

/// Returns the heap bytes that a chunk's entry owns, without the checksums of its current extents.
pub(crate) fn chunk_heap_bytes(c: &Chunk) -> u64 {
    extent_list_heap_bytes(&c.extents)
        + allocation_bytes(c.pins.capacity() * size_of::<Pin>())
        + c.pins
            .iter()
            .map(|p| {
                extent_list_heap_bytes(&p.extents)
                    + p.extents.0.iter().map(extent_heap_bytes).sum::<u64>()
            })
            .sum::<u64>()
}

/// Returns the heap bytes that an inode's entry owns.
pub(crate) fn inode_heap_bytes(i: &Inode) -> u64 {
    let each = size_of::<(ebb_dataplane_protocol::Generation, u64)>();
    i.extra.as_ref().map_or(0, |x| {
        allocation_bytes(size_of_val(&**x))
            + allocation_bytes(x.seals.capacity() * each)
            + allocation_bytes(x.marks.capacity() * each)
    })
}

/// Returns the heap bytes that a session's list of applied writes takes.
pub(crate) fn window_heap_bytes(w: &DedupWindow) -> u64 {
    allocation_bytes(w.applied_writes.capacity() * size_of::<AppliedWrite>())
}

impl Index {
    /// Returns an estimate of the RAM that the index uses, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.counters.heap_bytes
            + self.chunks.len() as u64 * CHUNK_ENTRY_BYTES
            + self.inodes.len() as u64 * INODE_ENTRY_BYTES
            + self.sessions.len() as u64 * SESSION_ENTRY_BYTES
            + self.counters.group_table_entries * GROUP_TABLE_ENTRY_BYTES
            + self.live_journal_blocks.len() as u64 * JOURNAL_BLOCK_ENTRY_BYTES
            + self.cache.memory_bytes()
    }
}
