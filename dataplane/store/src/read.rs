//! Plans reads: finds out for each block of a range whether it is on the device, only in S3, or a
//! hole. Reads see only durable state. Missing data is never reported as a hole (I4), and each
//! block on the device comes with its checksum (I10).

use crate::extent::{ChunkExtent, ExtentDirtyState, ExtentList};
use crate::index::ChunkKey;
use crate::store::Store;
use crate::types::*;
use ebb_dataplane_protocol::{ChunkIndex, Generation, InodeId};
use std::ops::Range;

/// How far a scrub (the background check of all checksums) has come in the index. The default value
/// is the beginning.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScrubPosition {
    chunk_key: ChunkKey,
    /// The position, in the current chunk's list of extents (runs of blocks), at which the scrub
    /// continues.
    extent_index: usize,
    block_in_extent: u32,
}

/// Blocks that are contiguous on the device, and their expected checksums.
#[derive(Debug)]
pub struct ScrubReadPlan {
    /// The file's inode.
    pub inode: InodeId,
    /// The index of the chunk within the file.
    pub chunk: ChunkIndex,
    /// The byte offset of the first block on the device.
    pub device_byte_offset: u64,
    /// CRC-32C of each block.
    pub expected_block_crcs: Vec<u32>,
    /// Whether the blocks are dirty, so that S3 has no copy of them.
    pub is_dirty: bool,
    /// Where the scrub continues.
    pub resume_position: ScrubPosition,
    /// Keeps the store from reusing the device blocks that the scrub is about to read. Pass it to
    /// [`Store::release_read_guard`] when the read has ended.
    pub block_read_guard: BlockReadGuard,
}

impl Store {
    /// Plans a read of blocks of a chunk; sees only durable mutations. Blocks past the chunk's end
    /// are left out.
    pub fn plan_read(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
        blocks: Range<u32>,
        backing_object: BackingObjectLayout,
    ) -> ReadPlan {
        let pieces = match self.index.chunks.get_mut(&(inode, chunk)) {
            Some(c) => {
                let pieces =
                    split_blocks_by_source(&c.extents, None, chunk, blocks, backing_object);
                let found =
                    |p: &&ReadPlanSegment| matches!(p.data_source, BlockDataSource::Device { .. });
                if let (Some(a), Some(b)) = (pieces.iter().find(found), pieces.iter().rfind(found))
                {
                    self.index.eviction_policy.record_chunk_read(
                        &mut c.eviction_state,
                        a.blocks_in_chunk.start,
                        b.blocks_in_chunk.end,
                    );
                }
                pieces
            }
            None => {
                split_blocks_by_source(&ExtentList::default(), None, chunk, blocks, backing_object)
            }
        };
        self.make_guarded_read_plan(pieces)
    }

    /// Returns the blocks of a chunk that must come from the file's S3 object. Unlike
    /// [`Self::plan_read`], this doesn't count as a use of the chunk.
    pub fn missing_blocks(
        &self,
        inode: InodeId,
        chunk: ChunkIndex,
        backing_object: BackingObjectLayout,
    ) -> Vec<Range<u32>> {
        let none = ExtentList::default();
        let extents = self.index.chunks.get(&(inode, chunk)).map_or(&none, |c| &c.extents);
        split_blocks_by_source(extents, None, chunk, 0..CHUNK_BLOCKS, backing_object)
            .into_iter()
            .filter(|segment| segment.data_source == BlockDataSource::Miss)
            .map(|segment| segment.blocks_in_chunk)
            .collect()
    }

    /// Records that `blocks` were cached before any read. So the chunk's next read is its first
    /// use. Otherwise that read would count as a repeated one, and a scan would displace hot data.
    ///
    /// The mark covers the aligned MiB in which `blocks` begin, and doesn't survive a restart.
    pub fn mark_blocks_unread(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
        blocks: Range<u32>,
        is_prefetched: bool,
    ) {
        if let Some(c) = self.index.chunks.get_mut(&(inode, chunk)) {
            c.eviction_state.mark_unread(blocks.start, is_prefetched);
        }
    }

    /// Returns how many bytes were lately cached ahead of a reader, and are still unread. Those
    /// of a reader that has stopped count until later chunks have taken their place.
    pub fn bytes_read_ahead(&self) -> u64 {
        let chunks = self.index.eviction_policy.newest_chunks();
        let chunks = chunks.filter_map(|key| self.index.chunks.get(key));
        chunks.map(|chunk| chunk.eviction_state.bytes_read_ahead()).sum()
    }

    /// Takes the marks of [`Self::mark_blocks_unread`] that `blocks` overlap. Returns the byte
    /// range in the file of each, and whether it was prefetched.
    pub fn take_unread_pieces(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
        blocks: Range<u32>,
    ) -> Vec<(Range<u64>, bool)> {
        let Some(c) = self.index.chunks.get_mut(&(inode, chunk)) else { return Vec::new() };
        let offset_of = |block: u32| chunk.start_offset() + u64::from(block) * BLOCK_SIZE as u64;
        let taken = c.eviction_state.take_unread(blocks);
        taken
            .map(|(piece, is_prefetched)| {
                (offset_of(piece.start)..offset_of(piece.end), is_prefetched)
            })
            .collect()
    }

    /// Plans a read for a flush to S3: a read of the chunk as it was when the file's flush number
    /// `generation` began. Dirty blocks come from the snapshot that was taken then, and other
    /// blocks from clean data. Returns `None` if `seal_write_generation` has not begun that flush
    /// in this store; the caller then answers `NotSealed`.
    pub fn plan_read_for_flush(
        &mut self,
        inode: InodeId,
        generation: Generation,
        chunk: ChunkIndex,
        blocks: Range<u32>,
        backing_object: BackingObjectLayout,
    ) -> Option<ReadPlan> {
        let known = self
            .index
            .entries_by_inode_and_pg
            .get(&self.index.file_scope_of_chunk((inode, chunk)))?;
        known.end_offset_by_sealed_generation().iter().find(|s| s.0 == generation)?;
        let empty = ExtentList::default();
        let pieces = match self.index.chunks.get(&(inode, chunk)) {
            // `pin` lists the blocks that were dirty when the flush began. All other blocks come
            // from the chunk's current clean data. If a block was clean then but has been
            // overwritten since, it is reported as a miss, and is fetched from S3.
            Some(c) => {
                let pin = c.extents_pinned_for_generation(generation).unwrap_or(&empty);
                split_blocks_by_source(pin, Some(&c.extents), chunk, blocks, backing_object)
            }
            None => split_blocks_by_source(&empty, None, chunk, blocks, backing_object),
        };
        Some(self.make_guarded_read_plan(pieces))
    }

    /// Plans a read for another core, of the object that `backing_object` names. Only clean data
    /// counts, parked or not. Returns `None` if any part of the range is missing.
    pub fn plan_peer_read(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
        blocks: Range<u32>,
        backing_object: BackingObjectLayout,
    ) -> Option<ReadPlan> {
        let (none, held) =
            (ExtentList::default(), &self.index.chunks.get(&(inode, chunk))?.extents);
        let pieces = split_blocks_by_source(&none, Some(held), chunk, blocks, backing_object);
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

    /// Returns the next run of at most `block_count_max` device blocks that the scrub should read
    /// and compare with their checksums. Returns `None` if the pass over the index is complete.
    /// After the read, pass the plan's `block_read_guard` to `release_read_guard`.
    pub fn plan_scrub(&mut self, at: ScrubPosition, block_count_max: u32) -> Option<ScrubReadPlan> {
        let (inode, chunk, extent_index, piece) =
            self.index.chunks.range(at.chunk_key..).find_map(|(key, c)| {
                let (skip, from) = if *key == at.chunk_key {
                    (at.extent_index, at.block_in_extent)
                } else {
                    (0, 0)
                };
                let found = c.all_extents().enumerate().skip(skip).find_map(|(n, e)| {
                    let first = if n == skip { from } else { 0 };
                    let end = e.block_count().min(first.saturating_add(block_count_max));
                    (first < end).then(|| {
                        let crcs = e.crcs[first as usize..end as usize].to_vec();
                        let offset = u64::from(e.first_device_block + first) * BLOCK_SIZE as u64;
                        (n, (offset, crcs, e.dirty_state.is_dirty(), end))
                    })
                })?;
                Some((key.0, key.1, found.0, found.1))
            })?;
        let (device_byte_offset, expected_block_crcs, is_dirty, block_in_extent) = piece;
        let resume_position =
            ScrubPosition { chunk_key: (inode, chunk), extent_index, block_in_extent };
        Some(ScrubReadPlan {
            inode,
            chunk,
            device_byte_offset,
            expected_block_crcs,
            is_dirty,
            resume_position,
            block_read_guard: self.new_read_guard(),
        })
    }

    fn make_guarded_read_plan(&mut self, segments: Vec<ReadPlanSegment>) -> ReadPlan {
        let on_device =
            segments.iter().any(|p| matches!(p.data_source, BlockDataSource::Device { .. }));
        let block_read_guard = on_device.then(|| self.new_read_guard());
        ReadPlan { segments, block_read_guard }
    }
}

/// Splits a range of a chunk's blocks into segments by where their data is. The first match
/// decides:
///
/// 1. On the device, if the extent list `top` has the block. `top` is the chunk's current data, or
///    a flush's snapshot of the dirty data.
/// 2. On the device, if `under` has the block as clean data. Only reads for a flush or a peer
///    pass `under`, which is then the chunk's current data.
/// 3. A hole, if the block lies past the part of the S3 object that still belongs to the file
///    (`backing_object.object_valid_bytes`).
/// 4. Otherwise a cache miss.
///
/// In 1 and 2, clean data counts only if it has the content id of `backing_object`, and lies within
/// that object's valid bytes.
fn split_blocks_by_source(
    top: &ExtentList,
    under: Option<&ExtentList>,
    chunk: ChunkIndex,
    blocks: Range<u32>,
    backing_object: BackingObjectLayout,
) -> Vec<ReadPlanSegment> {
    let end = blocks.end.min(CHUNK_BLOCKS);
    // `valid_blocks` is the number of this chunk's blocks that have data in the file's S3 object.
    // The last of these blocks may be only partly filled; `valid_tail` returns a block's number of
    // filled bytes.
    let in_chunk = backing_object.object_valid_bytes.saturating_sub(chunk.start_offset());
    let valid_blocks = in_chunk.div_ceil(BLOCK_SIZE as u64).min(u64::from(CHUNK_BLOCKS)) as u32;
    let valid_tail = |block: u32| -> u32 {
        in_chunk.saturating_sub(u64::from(block) * BLOCK_SIZE as u64).min(BLOCK_SIZE as u64) as u32
    };
    let usable = |e: &ChunkExtent| match e.dirty_state {
        ExtentDirtyState::Dirty(_) => true,
        ExtentDirtyState::Clean(c) | ExtentDirtyState::Parked(c) => {
            c == backing_object.content_id && e.first_block_in_chunk() < valid_blocks
        }
    };
    let mut pieces: Vec<ReadPlanSegment> = Vec::new();
    let mut at = blocks.start;
    while at < end {
        let here = top
            .find(at)
            .filter(|e| usable(e))
            .or_else(|| under?.find(at).filter(|e| !e.dirty_state.is_dirty() && usable(e)));
        // End the segment at the next start or end of an extent in `top` or `under`, because the
        // source of the data may change there.
        let mut stop = end;
        for list in std::iter::once(top).chain(under) {
            let next = list.0[list.first_index_ending_after(at)..]
                .iter()
                .find(|e| e.first_block_in_chunk() > at);
            stop = next.map_or(stop, |e| stop.min(e.first_block_in_chunk()));
            if let Some(e) = list.find(at) {
                stop = stop.min(e.end_block_in_chunk());
            }
        }
        let clean = here.is_none_or(|e| !e.dirty_state.is_dirty());
        if clean && at < valid_blocks {
            stop = stop.min(valid_blocks);
        }
        let data_source = match here {
            Some(e) if !clean || at < valid_blocks => {
                debug_assert!(
                    !clean || e.dirty_state.clean_content_id() == Some(backing_object.content_id),
                    "R34: a read gets cached bytes of another content"
                );
                let (a, b) = (
                    (at - e.first_block_in_chunk()) as usize,
                    (stop - e.first_block_in_chunk()) as usize,
                );
                let mut tail = if stop == e.end_block_in_chunk() {
                    u32::from(e.last_block_valid_bytes)
                } else {
                    BLOCK_SIZE as u32
                };
                if clean {
                    tail = tail.min(valid_tail(stop - 1));
                }
                BlockDataSource::Device {
                    offset: u64::from(e.first_device_block + a as u32) * BLOCK_SIZE as u64,
                    crcs: e.crcs[a..b].to_vec(),
                    last_block_valid_bytes: tail,
                    dirty: !clean,
                }
            }
            _ if at >= valid_blocks => BlockDataSource::Zero,
            _ => BlockDataSource::Miss,
        };
        match pieces.last_mut() {
            Some(p)
                if p.data_source == data_source
                    && !matches!(data_source, BlockDataSource::Device { .. }) =>
            {
                p.blocks_in_chunk.end = stop;
            }
            _ => pieces.push(ReadPlanSegment { blocks_in_chunk: at..stop, data_source }),
        }
        assert!(stop > at, "each piece makes progress");
        at = stop;
    }
    pieces
}
