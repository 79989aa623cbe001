//! Extents. An extent maps a run of a chunk's blocks to contiguous device blocks. It also says
//! whether the data is dirty or clean, and has a checksum for each block, so that corruption is
//! detected (I10).
//!
//! A chunk has one sorted, non-overlapping list of extents that reads use. It has one more list for
//! each running flush to S3: a snapshot of the dirty extents to upload. Lists of one chunk may
//! share device blocks. Lists of different chunks never do.

use crate::codec::{LittleEndianReader, PutLittleEndian};
use crate::types::{BLOCK_SIZE, CHUNK_BLOCKS};
use ebb_dataplane_protocol::{ContentId, Generation};
use std::ops::Range;

/// A range of contiguous device blocks, numbered from the start of the device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BlockRun {
    pub(crate) first_block: u32,
    pub(crate) block_count: u32,
}

impl BlockRun {
    pub(crate) const fn end_block(self) -> u32 {
        self.first_block + self.block_count
    }
    pub(crate) const fn device_byte_offset(self) -> u64 {
        self.first_block as u64 * BLOCK_SIZE as u64
    }
}

/// Whether the data of an extent is clean (S3 has it too) or dirty (not flushed to S3 yet).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExtentDirtyState {
    /// The bytes are a cached copy of an S3 object. The content id says which version of the file
    /// that object holds.
    Clean(ContentId),
    /// Clean bytes that keep their content id for ever, because the store may have missed writes to
    /// them (`parking.rs`).
    Parked(ContentId),
    /// The bytes were written by a client, and are not in S3 yet. The write generation is the
    /// number of the flush that is to upload them.
    Dirty(Generation),
}

impl ExtentDirtyState {
    pub(crate) fn is_dirty_in_generation_or_older(self, g: Generation) -> bool {
        matches!(self, ExtentDirtyState::Dirty(d) if d <= g)
    }
    pub(crate) fn is_dirty(self) -> bool {
        matches!(self, ExtentDirtyState::Dirty(_))
    }
    pub(crate) fn is_parked(self) -> bool {
        matches!(self, ExtentDirtyState::Parked(_))
    }
    /// Returns the content id of clean data, parked or not.
    pub(crate) fn clean_content_id(self) -> Option<ContentId> {
        match self {
            ExtentDirtyState::Clean(c) | ExtentDirtyState::Parked(c) => Some(c),
            ExtentDirtyState::Dirty(_) => None,
        }
    }
}

/// A range of a chunk's blocks that is contiguous on the device. The range begins at
/// `first_block_in_chunk`, has one block for each checksum in `crcs`, and is stored from
/// `first_device_block` on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChunkExtent {
    pub(crate) first_block_in_chunk: u16,
    /// Valid bytes of the last block (1..=4096); the rest reads as zeros.
    pub(crate) last_block_valid_bytes: u16,
    pub(crate) first_device_block: u32,
    pub(crate) dirty_state: ExtentDirtyState,
    pub(crate) crcs: Box<[u32]>,
}

/// Size in bytes of an extent's on-disk encoding, without its checksums.
pub(crate) const ENCODED_EXTENT_BYTES: usize = 20;
const FULL_BLOCK_BYTES: u16 = BLOCK_SIZE as u16;
const _: () = assert!(std::mem::size_of::<ChunkExtent>() <= 48, "the index must stay small");
const _: () = assert!(BLOCK_SIZE <= u16::MAX as usize && CHUNK_BLOCKS <= u16::MAX as u32);

impl ChunkExtent {
    pub(crate) fn first_block_in_chunk(&self) -> u32 {
        u32::from(self.first_block_in_chunk)
    }
    pub(crate) fn block_count(&self) -> u32 {
        self.crcs.len() as u32
    }
    pub(crate) fn end_block_in_chunk(&self) -> u32 {
        self.first_block_in_chunk() + self.block_count()
    }
    pub(crate) fn device_run(&self) -> BlockRun {
        BlockRun { first_block: self.first_device_block, block_count: self.block_count() }
    }
    pub(crate) fn encoded_len(&self) -> usize {
        ENCODED_EXTENT_BYTES + 4 * self.crcs.len()
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        // The dirty flag is stored in the top bit of the encoded `last_block_valid_bytes`. That bit
        // is free, because the value is at most 4096.
        let (kind, id) = match self.dirty_state {
            ExtentDirtyState::Clean(c) | ExtentDirtyState::Parked(c) => (0u16, c.0),
            ExtentDirtyState::Dirty(g) => (1u16, g.0),
        };
        out.put_u16(self.first_block_in_chunk);
        out.put_u16(self.crcs.len() as u16);
        out.put_u16(self.last_block_valid_bytes | (kind << 15));
        out.put_u16(u16::from(self.dirty_state.is_parked()));
        out.put_u32(self.first_device_block);
        out.put_u64(id);
        for crc in &self.crcs {
            out.put_u32(*crc);
        }
    }

    pub(crate) fn decode(r: &mut LittleEndianReader<'_>) -> Option<Self> {
        let (first_block_in_chunk, blocks, tail) = (r.read_u16()?, r.read_u16()?, r.read_u16()?);
        let parked = r.read_u16()?;
        let (location, id) = (r.read_u32()?, r.read_u64()?);
        let crcs = r.read_u32s(usize::from(blocks))?;
        let dirty_state = match (tail >> 15, parked) {
            (0, 0) => ExtentDirtyState::Clean(ContentId(id)),
            (0, 1) => ExtentDirtyState::Parked(ContentId(id)),
            (1, 0) => ExtentDirtyState::Dirty(Generation(id)),
            _ => return None,
        };
        let tail = tail & 0x7fff;
        let sound = blocks > 0
            && location.checked_add(u32::from(blocks)).is_some()
            && u32::from(first_block_in_chunk) + u32::from(blocks) <= CHUNK_BLOCKS
            && (1..=FULL_BLOCK_BYTES).contains(&tail);
        sound.then_some(Self {
            first_block_in_chunk,
            last_block_valid_bytes: tail,
            first_device_block: location,
            dirty_state,
            crcs,
        })
    }

    /// Splits the extent in two at block `at` of the chunk, which must lie strictly inside the
    /// extent.
    fn split(self, at: u32) -> (Self, Self) {
        let k = (at - self.first_block_in_chunk()) as usize;
        assert!(k > 0 && k < self.crcs.len(), "split inside the extent");
        let (a, b) = self.crcs.split_at(k);
        let left = Self { last_block_valid_bytes: FULL_BLOCK_BYTES, crcs: a.into(), ..self };
        let right = Self {
            first_block_in_chunk: at as u16,
            last_block_valid_bytes: self.last_block_valid_bytes,
            first_device_block: self.first_device_block + k as u32,
            dirty_state: self.dirty_state,
            crcs: b.into(),
        };
        (left, right)
    }

    fn can_merge_with_next(&self, next: &Self) -> bool {
        self.last_block_valid_bytes == FULL_BLOCK_BYTES
            && self.end_block_in_chunk() == next.first_block_in_chunk()
            && self.device_run().end_block() == next.first_device_block
            && self.dirty_state == next.dirty_state
    }
}

/// Says where the blocks of one 4 MiB chunk of a file are on the device. Each entry (extent) is one
/// contiguous run of blocks. The entries are sorted by their position in the chunk, and don't
/// overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ExtentList(pub(crate) Vec<ChunkExtent>);

impl ExtentList {
    /// Index of the first extent that ends after `block`.
    pub(crate) fn first_index_ending_after(&self, block: u32) -> usize {
        self.0.partition_point(|e| e.end_block_in_chunk() <= block)
    }
    pub(crate) fn find(&self, block: u32) -> Option<&ChunkExtent> {
        self.0
            .get(self.first_index_ending_after(block))
            .filter(|e| e.first_block_in_chunk() <= block)
    }
    /// Makes sure that no extent (contiguous run of blocks) in the list crosses the start of
    /// `block`. An extent that does is split in two there.
    pub(crate) fn split_at(&mut self, block: u32) {
        let i = self.first_index_ending_after(block);
        if self.0.get(i).is_some_and(|e| e.first_block_in_chunk() < block) {
            let (left, right) = self.0[i].clone().split(block);
            self.0[i] = left;
            self.reserve_one_extent();
            self.0.insert(i + 1, right);
        }
    }
    /// Removes a range of the chunk's blocks from the list, and adds the device blocks that held
    /// them to `released`.
    pub(crate) fn remove_range(&mut self, range: Range<u32>, released: &mut Vec<BlockRun>) {
        self.split_at(range.start);
        self.split_at(range.end);
        let (a, b) = (
            self.first_index_ending_after(range.start),
            self.first_index_ending_after(range.end.max(1) - 1),
        );
        let b = if self.0.get(b).is_some_and(|e| e.first_block_in_chunk() < range.end) {
            b + 1
        } else {
            b
        };
        for e in self.0.drain(a..b.max(a)) {
            debug_assert!(
                e.first_block_in_chunk() >= range.start && e.end_block_in_chunk() <= range.end
            );
            released.push(e.device_run());
        }
    }
    /// Inserts an extent into a gap.
    pub(crate) fn insert(&mut self, e: ChunkExtent) {
        let i = self.first_index_ending_after(e.first_block_in_chunk());
        assert!(
            self.0.get(i).is_none_or(|n| n.first_block_in_chunk() >= e.end_block_in_chunk()),
            "extents never overlap"
        );
        self.reserve_one_extent();
        self.0.insert(i, e);
    }
    /// Keeps the extents for which `f` returns true, and adds the device blocks of the others to
    /// `released`.
    pub(crate) fn retain(
        &mut self,
        released: &mut Vec<BlockRun>,
        mut f: impl FnMut(&mut ChunkExtent) -> bool,
    ) {
        self.0.retain_mut(|e| {
            let keep = f(e);
            if !keep {
                released.push(e.device_run());
            }
            keep
        });
    }
    /// Truncates the extents that `which` selects at byte `at` of the chunk: removes the blocks
    /// past it, and shortens the last valid block.
    pub(crate) fn truncate(
        &mut self,
        at: u64,
        released: &mut Vec<BlockRun>,
        which: impl Fn(&ChunkExtent) -> bool,
    ) {
        if at >= u64::from(CHUNK_BLOCKS) * BLOCK_SIZE as u64 {
            return;
        }
        let whole = at.div_ceil(BLOCK_SIZE as u64) as u32;
        let rest = (at % BLOCK_SIZE as u64) as u16;
        if self.0.last().is_none_or(|e| {
            u64::from(e.end_block_in_chunk() - 1) * BLOCK_SIZE as u64
                + u64::from(e.last_block_valid_bytes)
                <= at
        }) {
            return;
        }
        self.split_at(whole);
        self.retain(released, |e| !(e.first_block_in_chunk() >= whole && which(e)));
        if rest > 0
            && let Some(e) = self.0.iter_mut().find(|e| e.end_block_in_chunk() == whole)
            && which(e)
        {
            e.last_block_valid_bytes = e.last_block_valid_bytes.min(rest);
        }
        self.coalesce();
    }
    /// Reserves memory for one more extent. A full list grows by 25 %, or by at least one slot.
    /// `Vec`'s own growth would waste memory: it starts with four slots, and most lists belong to
    /// small files and have one extent.
    fn reserve_one_extent(&mut self) {
        if self.0.len() == self.0.capacity() {
            self.0.reserve_exact((self.0.len() / 4).max(1));
        }
    }
    /// Frees the list's spare capacity if it is more than half of the list's length.
    pub(crate) fn shrink_capacity(&mut self) {
        if self.0.capacity() > self.0.len() + self.0.len() / 2 {
            self.0.shrink_to_fit();
        }
    }
    /// Merges neighbouring extents that are contiguous both in the chunk and on the device, and
    /// have the same `dirty_state`. An extent whose last block is only partly valid is not merged
    /// with the next.
    pub(crate) fn coalesce(&mut self) {
        if !self.0.windows(2).any(|w| w[0].can_merge_with_next(&w[1])) {
            return;
        }
        let mut out: Vec<ChunkExtent> = Vec::with_capacity(self.0.len());
        let mut merged_crcs: Vec<u32> = Vec::new();
        for e in self.0.drain(..) {
            match out.last_mut() {
                Some(last) if can_extend_merged_extent(last, merged_crcs.len(), &e) => {
                    if merged_crcs.is_empty() {
                        merged_crcs.extend_from_slice(&last.crcs);
                    }
                    merged_crcs.extend_from_slice(&e.crcs);
                    last.last_block_valid_bytes = e.last_block_valid_bytes;
                }
                _ => {
                    store_merged_crcs(&mut out, &mut merged_crcs);
                    out.push(e);
                }
            }
        }
        store_merged_crcs(&mut out, &mut merged_crcs);
        out.shrink_to_fit();
        self.0 = out;
    }
    /// Whether the list is valid. Its runs of blocks (extents) must be sorted, must not overlap,
    /// and must lie inside the chunk. The last block of each run must have 1 to 4096 valid bytes.
    /// Checked when a store is opened, and after every change in debug builds.
    pub(crate) fn is_well_formed(&self) -> bool {
        self.0.windows(2).all(|w| w[0].end_block_in_chunk() <= w[1].first_block_in_chunk())
            && self.0.iter().all(|e| {
                !e.crcs.is_empty()
                    && e.end_block_in_chunk() <= CHUNK_BLOCKS
                    && (1..=FULL_BLOCK_BYTES).contains(&e.last_block_valid_bytes)
            })
    }
}

fn can_extend_merged_extent(
    last: &ChunkExtent,
    merged_block_count: usize,
    next: &ChunkExtent,
) -> bool {
    // If other extents were already merged into `last`, then `last.crcs` is not up to date yet, and
    // the true length is `merged_block_count`. A count of 0 means that nothing was merged so far.
    let blocks = if merged_block_count == 0 { last.crcs.len() } else { merged_block_count } as u32;
    last.last_block_valid_bytes == FULL_BLOCK_BYTES
        && last.first_block_in_chunk() + blocks == next.first_block_in_chunk()
        && last.first_device_block + blocks == next.first_device_block
        && last.dirty_state == next.dirty_state
}

fn store_merged_crcs(out: &mut [ChunkExtent], merged_crcs: &mut Vec<u32>) {
    if !merged_crcs.is_empty()
        && let Some(last) = out.last_mut()
    {
        last.crcs = merged_crcs.as_slice().into();
        merged_crcs.clear();
    }
}

/// Sorts ranges of device blocks, and merges those that touch or overlap.
pub(crate) fn sort_and_merge_runs(runs: &mut Vec<BlockRun>) {
    runs.sort_unstable();
    let mut out: Vec<BlockRun> = Vec::with_capacity(runs.len());
    for r in runs.drain(..) {
        match out.last_mut() {
            Some(l) if l.end_block() >= r.first_block => {
                l.block_count = l.end_block().max(r.end_block()) - l.first_block
            }
            _ => out.push(r),
        }
    }
    *runs = out;
}

/// Returns the block ranges of `from` without the blocks in `holes`. Both lists must be sorted and
/// merged.
pub(crate) fn subtract_runs(from: &[BlockRun], holes: &[BlockRun]) -> Vec<BlockRun> {
    let mut out = Vec::with_capacity(from.len());
    for r in from {
        let mut at = r.first_block;
        let i = holes.partition_point(|h| h.end_block() <= r.first_block);
        for h in holes[i..].iter().take_while(|h| h.first_block < r.end_block()) {
            if h.first_block > at {
                out.push(BlockRun { first_block: at, block_count: h.first_block - at });
            }
            at = at.max(h.end_block());
        }
        if at < r.end_block() {
            out.push(BlockRun { first_block: at, block_count: r.end_block() - at });
        }
    }
    out
}

/// Returns the total number of blocks in these ranges.
pub(crate) fn total_blocks(runs: &[BlockRun]) -> u32 {
    runs.iter().map(|r| r.block_count).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ext(first_block_in_chunk: u16, blocks: u16, location: u32, g: u64) -> ChunkExtent {
        ChunkExtent {
            first_block_in_chunk,
            last_block_valid_bytes: FULL_BLOCK_BYTES,
            first_device_block: location,
            dirty_state: ExtentDirtyState::Dirty(Generation(g)),
            crcs: (0..blocks).map(|i| u32::from(first_block_in_chunk + i)).collect(),
        }
    }

    #[test]
    fn an_extent_past_the_last_block_number_is_no_extent() {
        let mut bytes = Vec::new();
        ext(0, 2, u32::MAX - 1, 1).encode(&mut bytes);
        assert_eq!(ChunkExtent::decode(&mut LittleEndianReader::new(&bytes)), None);
        bytes.clear();
        ext(0, 1, u32::MAX - 1, 1).encode(&mut bytes);
        assert!(ChunkExtent::decode(&mut LittleEndianReader::new(&bytes)).is_some());
    }

    #[test]
    fn carving_releases_exactly_the_blocks_of_its_range() {
        let mut list = ExtentList(vec![ext(0, 10, 100, 1), ext(20, 10, 200, 1)]);
        let mut released = Vec::new();
        list.remove_range(5..25, &mut released);
        assert_eq!(
            released,
            vec![
                BlockRun { first_block: 105, block_count: 5 },
                BlockRun { first_block: 200, block_count: 5 }
            ]
        );
        assert_eq!(list.0.len(), 2);
        assert_eq!(
            (list.0[1].first_block_in_chunk, list.0[1].first_device_block, list.0[1].crcs[0]),
            (25, 205, 25)
        );
        released.clear();
        list.remove_range(10..20, &mut released);
        assert!(released.is_empty() && list.is_well_formed());
    }

    #[test]
    fn neighbours_join_only_when_place_and_owner_continue() {
        let mut list = ExtentList(vec![
            ext(0, 2, 10, 1),
            ext(2, 2, 12, 1),
            ext(4, 2, 14, 1),
            ext(6, 1, 16, 2),
            ext(7, 1, 99, 2),
        ]);
        list.coalesce();
        assert_eq!(list.0.len(), 3);
        assert_eq!(&*list.0[0].crcs, &[0, 1, 2, 3, 4, 5]);
    }

    #[test]
    fn a_truncate_inside_a_block_shortens_it_and_drops_the_rest() {
        let mut list = ExtentList(vec![ext(0, 8, 10, 1)]);
        let mut released = Vec::new();
        list.truncate(4096 * 3 + 7, &mut released, |e| {
            e.dirty_state.is_dirty_in_generation_or_older(Generation(1))
        });
        assert_eq!((list.0[0].block_count(), list.0[0].last_block_valid_bytes), (4, 7));
        assert_eq!(total_blocks(&released), 4);
    }

    #[test]
    fn extents_round_trip() {
        use ExtentDirtyState::{Clean, Dirty, Parked};
        for dirty_state in [Dirty(Generation(9)), Clean(ContentId(9)), Parked(ContentId(9))] {
            let e = ChunkExtent { dirty_state, ..ext(3, 5, 77, 9) };
            let mut bytes = Vec::new();
            e.encode(&mut bytes);
            assert_eq!(bytes.len(), e.encoded_len());
            assert_eq!(ChunkExtent::decode(&mut LittleEndianReader::new(&bytes)), Some(e));
        }
    }

    #[test]
    fn subtracting_runs() {
        let from = [
            BlockRun { first_block: 0, block_count: 10 },
            BlockRun { first_block: 20, block_count: 5 },
        ];
        let holes = [
            BlockRun { first_block: 2, block_count: 3 },
            BlockRun { first_block: 8, block_count: 13 },
        ];
        assert_eq!(
            subtract_runs(&from, &holes),
            vec![
                BlockRun { first_block: 0, block_count: 2 },
                BlockRun { first_block: 5, block_count: 3 },
                BlockRun { first_block: 21, block_count: 4 }
            ]
        );
    }
}
