//! Marks the chunks of kept paths (`ebb warm --keep`), which [`crate::cache`] evicts last (R287).
//!
//! A chunk gets its mark before it is fetched, and the mark reserves the chunk's space. Marks take
//! at most half of the device, and half of the index. They are only in memory. A mark goes with its
//! chunk, and when the caller drops it. It never blocks an eviction, so I11 holds.

use crate::Store;
use crate::index::ChunkKey;
use crate::types::BLOCK_SIZE;
use ebb_dataplane_protocol::{ByteRange, CHUNK_BYTES, ChunkIndex, InodeId, PgId};
use std::collections::BTreeMap;

/// Kept data may take one part in this many of each of a store's resources.
const CAPACITY_TO_KEPT_RATIO: u64 = 2;
/// About how many bytes a file of one chunk takes in a checkpoint, without its checksums.
const ENCODED_BYTES_PER_KEPT_CHUNK: u64 = 100;
/// The same in RAM, with the mark.
const MEMORY_BYTES_PER_KEPT_CHUNK: u64 = 500;

#[derive(Clone, Copy, Debug)]
pub(crate) struct KeepMark {
    block_count: u64,
    renewed_at_ms: u64,
}

/// The marks of a store.
#[derive(Debug, Default)]
pub(crate) struct KeepMarks {
    pub(crate) by_chunk: BTreeMap<ChunkKey, KeepMark>,
    /// The sum over all marks.
    block_count: u64,
}

impl KeepMarks {
    pub(crate) fn remove(&mut self, key: &ChunkKey) {
        self.block_count -= self.by_chunk.remove(key).map_or(0, |mark| mark.block_count);
    }
}

impl Store {
    /// Marks the chunks of `range`, which begins with a chunk, or renews their marks. Returns
    /// `false`, and changes nothing, if they don't all fit.
    pub fn try_keep_range(&mut self, inode: InodeId, range: ByteRange, now_ms: u64) -> bool {
        let starts = (range.start..range.end).step_by(CHUNK_BYTES as usize);
        let wanted = Vec::from_iter(starts.map(|start| {
            let block_count =
                (range.end - start).min(CHUNK_BYTES.into()).div_ceil(BLOCK_SIZE as u64);
            ((inode, ChunkIndex::of_offset(start)), KeepMark { block_count, renewed_at_ms: now_ms })
        }));
        let marks = &self.index.eviction_policy.keep_marks;
        let (mut chunks, mut blocks) = (marks.by_chunk.len() as u64, marks.block_count);
        for (key, mark) in &wanted {
            let old = marks.by_chunk.get(key);
            chunks += u64::from(old.is_none());
            blocks = blocks + mark.block_count - old.map_or(0, |old| old.block_count);
        }
        let checksum_bytes = blocks * size_of::<u32>() as u64;
        let needed_and_available = [
            (blocks * BLOCK_SIZE as u64, self.capacity_bytes()),
            // Data may fill only half of a checkpoint. The rest is for flushes.
            (chunks * ENCODED_BYTES_PER_KEPT_CHUNK + checksum_bytes, self.index_bytes_max() / 2),
            (chunks * MEMORY_BYTES_PER_KEPT_CHUNK + checksum_bytes, self.index_memory_bytes_max),
        ];
        let fits = needed_and_available.iter().all(|(n, all)| *n <= all / CAPACITY_TO_KEPT_RATIO);
        if fits {
            let marks = &mut self.index.eviction_policy.keep_marks;
            marks.by_chunk.extend(wanted);
            marks.block_count = blocks;
        }
        fits
    }

    /// Drops each mark for which `stays` is false. It gets the chunk's placement group, and the
    /// time of the mark's last renewal. The chunks stay, as ordinary clean data.
    pub fn retain_keep_marks(&mut self, stays: impl Fn(PgId, u64) -> bool) {
        let index = &mut self.index;
        let marks = index.eviction_policy.keep_marks.by_chunk.iter();
        let ended =
            marks.filter(|(key, mark)| !stays(index.pg_of_chunk(**key), mark.renewed_at_ms));
        for key in Vec::from_iter(ended.map(|(key, _)| *key)) {
            index.eviction_policy.drop_keep_mark(key, &mut index.chunks);
        }
    }
}
