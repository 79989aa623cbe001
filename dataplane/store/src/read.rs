//! Reads: finds where each block of a range is. They see durable state only (I4, I10).

use crate::extent::{Extent, ExtentList, Origin};
use crate::index::ChunkKey;
use crate::store::Store;
use crate::types::*;
use ebb_dataplane_protocol::{ChunkIndex, Generation, InodeId};
use std::ops::Range;

/// How far a scrub (the background check of all checksums) has come in the index. The default value
/// is the beginning.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScrubPosition {
    key: ChunkKey,
    /// The index of the extent, within the chunk, at which the scrub continues.
    extent: usize,
    block: u32,
}

/// Blocks that are contiguous on the device, and their expected checksums.
#[derive(Debug)]
pub struct ScrubPiece {
    /// The file's inode.
    pub inode: InodeId,
    /// The index of the chunk within the file.
    pub chunk: ChunkIndex,
    /// The byte offset of the first block on the device.
    pub offset: u64,
    /// CRC-32C of each block.
    pub crcs: Vec<u32>,
    /// Whether the blocks are dirty, so that S3 has no copy of them.
    pub dirty: bool,
    /// Where the scrub continues.
    pub next: ScrubPosition,
    /// Keeps the blocks from being reused.
    pub guard: ReadGuard,
}

impl Store {
    /// Plans a read of blocks of a chunk; sees only durable mutations. Blocks past the chunk's end
    /// are left out.
    pub fn plan_read(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
        blocks: Range<u32>,
        base: BaseLayout,
    ) -> ReadPlan {
        let pieces = match self.index.chunks.get_mut(&(inode, chunk)) {
            Some(c) => {
                let pieces = list_pieces(&c.extents, None, chunk, blocks, base);
                let found = |p: &&ReadPiece| matches!(p.source, PieceSource::Device { .. });
                if let (Some(a), Some(b)) = (pieces.iter().find(found), pieces.iter().rfind(found))
                {
                    self.index.cache.record_read(&mut c.residency, a.blocks.start, b.blocks.end);
                }
                pieces
            }
            None => list_pieces(&ExtentList::default(), None, chunk, blocks, base),
        };
        self.plan_with_guard(pieces)
    }

    /// Plans a read of a chunk as it was when a write generation was sealed: its pinned dirty
    /// blocks, and clean data elsewhere. `None`: that generation is not sealed here (answer
    /// `NotSealed`).
    pub fn plan_read_pinned(
        &mut self,
        inode: InodeId,
        generation: Generation,
        chunk: ChunkIndex,
        blocks: Range<u32>,
        base: BaseLayout,
    ) -> Option<ReadPlan> {
        let known = self.index.inodes.get(&self.index.scope_of((inode, chunk)))?;
        known.seals().iter().find(|s| s.0 == generation)?;
        let empty = ExtentList::default();
        let pieces = match self.index.chunks.get(&(inode, chunk)) {
            // If a newer write has replaced clean blocks that the sealed state needs, these blocks
            // are reported as misses, and come from S3.
            Some(c) => {
                let pin = c.pin(generation).unwrap_or(&empty);
                list_pieces(pin, Some(&c.extents), chunk, blocks, base)
            }
            None => list_pieces(&empty, None, chunk, blocks, base),
        };
        Some(self.plan_with_guard(pieces))
    }

    /// Returns the next blocks, at most `blocks`, that the scrub should read and compare with their
    /// checksums. `None`: the pass over the index is complete. Release the returned guard when the
    /// blocks are read.
    pub fn plan_scrub(&mut self, at: ScrubPosition, blocks: u32) -> Option<ScrubPiece> {
        let (inode, chunk, extent, piece) =
            self.index.chunks.range(at.key..).find_map(|(key, c)| {
                let (skip, from) = if *key == at.key { (at.extent, at.block) } else { (0, 0) };
                let found = c.all_extents().enumerate().skip(skip).find_map(|(n, e)| {
                    let first = if n == skip { from } else { 0 };
                    let end = e.blocks().min(first.saturating_add(blocks));
                    (first < end).then(|| {
                        let crcs = e.crcs[first as usize..end as usize].to_vec();
                        let offset = u64::from(e.device_block + first) * BLOCK as u64;
                        (n, (offset, crcs, e.origin.is_dirty(), end))
                    })
                })?;
                Some((key.0, key.1, found.0, found.1))
            })?;
        let (offset, crcs, dirty, block) = piece;
        let next = ScrubPosition { key: (inode, chunk), extent, block };
        Some(ScrubPiece { inode, chunk, offset, crcs, dirty, next, guard: self.new_read_guard() })
    }

    pub(crate) fn plan_with_guard(&mut self, pieces: Vec<ReadPiece>) -> ReadPlan {
        let on_device = pieces.iter().any(|p| matches!(p.source, PieceSource::Device { .. }));
        let guard = on_device.then(|| self.new_read_guard());
        ReadPlan { pieces, guard }
    }
}

/// Splits a range of a chunk's blocks into pieces by where their data is. Extents of `top` come
/// first, then clean extents of `under`; the remaining blocks are holes or cache misses.
pub(crate) fn list_pieces(
    top: &ExtentList,
    under: Option<&ExtentList>,
    chunk: ChunkIndex,
    blocks: Range<u32>,
    base: BaseLayout,
) -> Vec<ReadPiece> {
    let end = blocks.end.min(CHUNK_BLOCKS);
    // Compute how many blocks of this chunk the file's S3 object has, and how many bytes of the
    // last one.
    let in_chunk = base.valid_bytes.saturating_sub(chunk.start());
    let valid_blocks = in_chunk.div_ceil(BLOCK as u64).min(u64::from(CHUNK_BLOCKS)) as u32;
    let valid_tail = |block: u32| -> u32 {
        in_chunk.saturating_sub(u64::from(block) * BLOCK as u64).min(BLOCK as u64) as u32
    };
    let usable = |e: &Extent| match e.origin {
        Origin::Dirty(_) => true,
        Origin::Clean(c) => c == base.content && e.first() < valid_blocks,
    };
    let mut pieces: Vec<ReadPiece> = Vec::new();
    let mut at = blocks.start;
    while at < end {
        let here = top
            .find(at)
            .filter(|e| usable(e))
            .or_else(|| under?.find(at).filter(|e| !e.origin.is_dirty() && usable(e)));
        // End the piece at the next extent boundary in either list, because the source of the data
        // may change there.
        let mut stop = end;
        for list in std::iter::once(top).chain(under) {
            let next = list.0[list.position(at)..].iter().find(|e| e.first() > at);
            stop = next.map_or(stop, |e| stop.min(e.first()));
            if let Some(e) = list.find(at) {
                stop = stop.min(e.end());
            }
        }
        let clean = here.is_none_or(|e| !e.origin.is_dirty());
        if clean && at < valid_blocks {
            stop = stop.min(valid_blocks);
        }
        let source = match here {
            Some(e) if !clean || at < valid_blocks => {
                let (a, b) = ((at - e.first()) as usize, (stop - e.first()) as usize);
                let mut tail = if stop == e.end() { u32::from(e.tail) } else { BLOCK as u32 };
                if clean {
                    tail = tail.min(valid_tail(stop - 1));
                }
                PieceSource::Device {
                    offset: u64::from(e.device_block + a as u32) * BLOCK as u64,
                    crcs: e.crcs[a..b].to_vec(),
                    tail_valid: tail,
                    dirty: !clean,
                }
            }
            _ if at >= valid_blocks => PieceSource::Zero,
            _ => PieceSource::Miss,
        };
        match pieces.last_mut() {
            Some(p) if p.source == source && !matches!(source, PieceSource::Device { .. }) => {
                p.blocks.end = stop;
            }
            _ => pieces.push(ReadPiece { blocks: at..stop, source }),
        }
        assert!(stop > at, "each piece makes progress");
        at = stop;
    }
    pieces
}
