//! The block allocator: a bitmap in RAM, rebuilt at open from the blocks that the index refers to.
//! So no stored free list can be inconsistent, and no block leaks across a restart (I11).
//!
//! If possible, large requests get contiguous blocks in unused 4 MiB regions; small ones fill
//! partly used regions. The store decides when a block may be freed.

use crate::extent::{BlockRun, total_blocks};
use crate::types::CHUNK_BLOCKS;
use crate::unwritten::ZeroFillProgress;
use std::ops::Range;
use std::sync::Arc;

const REGION_BLOCKS: u32 = CHUNK_BLOCKS;
/// An allocation of at least this many blocks (256 KiB) counts as large. The device's data area is
/// divided into regions of 4 MiB, and large allocations are placed in previously unused regions if
/// possible.
const LARGE_ALLOC_THRESHOLD_BLOCKS: u32 = 64;

#[derive(Debug)]
pub(crate) struct Allocator {
    /// The device block number at which the data area begins.
    first_data_block: u32,
    total_blocks: u32,
    /// The bitmap with one bit per data block; a set bit means that the block is in use.
    used_bitmap: Vec<u64>,
    free_blocks_by_region: Vec<u16>,
    free_block_count: u32,
    /// The 4 MiB regions that allocations currently come from: index 0 for small requests, 1 for
    /// large ones.
    current_region_by_size_class: [usize; 2],
    /// For a new device file: the indexes of the free 4 MiB regions that a background thread is
    /// still filling with zeros, and the progress that this thread shares. The allocator avoids
    /// these regions while it finds another suitable region.
    regions_awaiting_zero_fill: Option<(Range<usize>, Arc<ZeroFillProgress>)>,
}

impl Allocator {
    pub(crate) fn new(first_data_block: u32, blocks: u32) -> Self {
        let regions = blocks.div_ceil(REGION_BLOCKS);
        let mut words = vec![0u64; (regions * (REGION_BLOCKS / 64)) as usize];
        // The last region may be short: its missing blocks count as used.
        for b in blocks..regions * REGION_BLOCKS {
            words[(b / 64) as usize] |= 1 << (b % 64);
        }
        let region_free = (0..regions)
            .map(|r| (blocks - r * REGION_BLOCKS).min(REGION_BLOCKS) as u16)
            .collect::<Vec<_>>();
        Self {
            first_data_block,
            total_blocks: blocks,
            used_bitmap: words,
            free_blocks_by_region: region_free,
            free_block_count: blocks,
            current_region_by_size_class: [0, 0],
            regions_awaiting_zero_fill: None,
        }
    }

    pub(crate) fn free_block_count(&self) -> u32 {
        self.free_block_count
    }
    pub(crate) fn capacity_blocks(&self) -> u32 {
        self.total_blocks
    }
    pub(crate) fn memory_bytes(&self) -> usize {
        self.used_bitmap.len() * 8 + self.free_blocks_by_region.len() * 2
    }
    /// Sets aside consecutive free 4 MiB regions of the device, so that a background thread can
    /// fill them with zeros. The first of these regions contains block `first`, counted from the
    /// start of the data area. A region that is set aside is allocated only after the thread has
    /// written it, or when the allocator finds no other suitable region.
    pub(crate) fn reserve_for_zero_fill(
        &mut self,
        first: u32,
        with: impl FnOnce(Range<usize>) -> ZeroFillProgress,
    ) -> Option<Arc<ZeroFillProgress>> {
        let size =
            |r: usize| (self.total_blocks - r as u32 * REGION_BLOCKS).min(REGION_BLOCKS) as u16;
        let from = (first / REGION_BLOCKS) as usize;
        let free = (from..self.free_blocks_by_region.len())
            .take_while(|&r| self.free_blocks_by_region[r] == size(r));
        let regions = from..from + free.count();
        if regions.is_empty() {
            return None;
        }
        let shared = Arc::new(with(regions.clone()));
        self.regions_awaiting_zero_fill = Some((regions, Arc::clone(&shared)));
        Some(shared)
    }

    /// Tells the zero-filling thread that the store wrote a journal batch, so that the thread slows
    /// down.
    pub(crate) fn report_batch_to_zero_filler(&self) {
        if let Some((_, shared)) = &self.regions_awaiting_zero_fill {
            shared.record_journal_batch_for_throttle();
        }
    }

    fn is_region_reserved(&self, r: usize) -> bool {
        self.regions_awaiting_zero_fill.as_ref().is_some_and(|(regions, _)| regions.contains(&r))
    }

    /// Returns the number of free blocks that the allocator avoids for now, because a background
    /// thread is still filling their regions of the new device file with zeros.
    fn reserved_block_count(&self) -> u32 {
        let regions =
            self.regions_awaiting_zero_fill.as_ref().map_or(0..0, |(regions, _)| regions.clone());
        self.free_blocks_by_region[regions].iter().map(|&free| u32::from(free)).sum()
    }

    /// Makes more 4 MiB regions available for allocation, by taking them back from the thread that
    /// fills a new device file with zeros. Prefers the regions that the thread has finished;
    /// otherwise takes one unwritten region from the end. Returns `false` if no region is set aside
    /// for the thread, or if the thread is writing the only remaining region right now.
    fn unreserve_zero_fill_regions(&mut self) -> bool {
        let Some((regions, shared)) = &mut self.regions_awaiting_zero_fill else { return false };
        let written = shared.take_zeroed_regions().min(regions.end);
        if written > regions.start {
            regions.start = written;
        } else if let Some(last) = shared.claim_highest_unzeroed_region() {
            regions.end = last;
        } else {
            return false;
        }
        if regions.start >= regions.end {
            self.regions_awaiting_zero_fill = None;
        }
        true
    }

    pub(crate) fn contains(&self, run: BlockRun) -> bool {
        run.first_block >= self.first_data_block
            && run.end_block() <= self.first_data_block + self.total_blocks
            && run.block_count > 0
    }

    /// Whether the device block `block` is a data block in use.
    pub(crate) fn is_allocated(&self, block: u32) -> bool {
        self.contains(BlockRun { first_block: block, block_count: 1 })
            && self.is_block_used(block - self.first_data_block)
    }
    fn is_block_used(&self, b: u32) -> bool {
        self.used_bitmap[(b / 64) as usize] >> (b % 64) & 1 == 1
    }
    fn set_block_used(&mut self, b: u32, used: bool) {
        let (w, bit) = ((b / 64) as usize, 1u64 << (b % 64));
        let region = (b / REGION_BLOCKS) as usize;
        if used {
            self.used_bitmap[w] |= bit;
            self.free_blocks_by_region[region] -= 1;
            self.free_block_count -= 1;
        } else {
            self.used_bitmap[w] &= !bit;
            self.free_blocks_by_region[region] += 1;
            self.free_block_count += 1;
        }
    }

    /// Marks a range of blocks as used, during recovery. Returns `false` if a block was in use
    /// already: a block with two owners means corruption.
    pub(crate) fn mark_used(&mut self, run: BlockRun) -> bool {
        assert!(self.contains(run), "only data blocks are allocated");
        let at = run.first_block - self.first_data_block;
        if (at..at + run.block_count).any(|b| self.is_block_used(b)) {
            return false;
        }
        (at..at + run.block_count).for_each(|b| self.set_block_used(b, true));
        true
    }

    /// Frees contiguous blocks.
    ///
    /// # Panics
    ///
    /// If one of the blocks is free already: another extent may own it by now.
    pub(crate) fn release(&mut self, run: BlockRun) {
        assert!(self.contains(run), "only data blocks are freed");
        let at = run.first_block - self.first_data_block;
        for b in at..at + run.block_count {
            assert!(self.is_block_used(b), "block {} freed twice", self.first_data_block + b);
            self.set_block_used(b, false);
        }
    }

    /// Number of blocks in use (for the leak check).
    pub(crate) fn used_block_count(&self) -> u32 {
        self.total_blocks - self.free_block_count
    }

    /// Allocates blocks, contiguous if possible, else in pieces. `None` if fewer than `n` are free,
    /// not counting a region that is being filled with zeros right now.
    pub(crate) fn alloc(&mut self, n: u32) -> Option<Vec<BlockRun>> {
        assert!(n > 0 && n <= REGION_BLOCKS, "one chunk at most");
        if self.free_block_count < n {
            return None;
        }
        let class = usize::from(n >= LARGE_ALLOC_THRESHOLD_BLOCKS);
        let regions = self.free_blocks_by_region.len();
        let open = self.current_region_by_size_class[class];
        if let Some(run) = self.alloc_in_region(open, n) {
            return Some(vec![run]);
        }
        // The current 4 MiB region of the device has no room, so pick another. A large allocation
        // takes an unused region. A small allocation takes the next partly used region with enough
        // free blocks, or else an unused one.
        let pick = |a: &Self| {
            let fresh = |r: &usize| u32::from(a.free_blocks_by_region[*r]) == REGION_BLOCKS;
            let order = || {
                (1..=regions).map(|i| (open + i) % regions).filter(|r| !a.is_region_reserved(*r))
            };
            if class == 1 {
                return order().find(fresh);
            }
            order()
                .find(|r| !fresh(r) && u32::from(a.free_blocks_by_region[*r]) >= n.max(32))
                .or_else(|| order().find(fresh))
        };
        let mut picked = pick(self);
        while picked.is_none() && self.unreserve_zero_fill_regions() {
            picked = pick(self);
        }
        if let Some(r) = picked
            && let Some(run) = self.alloc_in_region(r, n)
        {
            self.current_region_by_size_class[class] = r;
            return Some(vec![run]);
        }
        while self.free_block_count - self.reserved_block_count() < n {
            if !self.unreserve_zero_fill_regions() {
                // The allocation fails for now: the missing blocks are in the region that the
                // zero-filling thread is writing.
                return None;
            }
        }
        // No contiguous range was found. Collect the longest free ranges, region by region, until
        // there are enough blocks.
        let mut out: Vec<BlockRun> = Vec::new();
        let mut left = n;
        for r in (0..regions).map(|i| (open + i) % regions).collect::<Vec<_>>() {
            if self.is_region_reserved(r) {
                continue;
            }
            while left > 0 && self.free_blocks_by_region[r] > 0 {
                let Some((at, len)) = self.longest_free_run_in_region(r) else { break };
                let take = len.min(left);
                (at..at + take).for_each(|b| self.set_block_used(b, true));
                out.push(BlockRun { first_block: self.first_data_block + at, block_count: take });
                left -= take;
            }
            if left == 0 {
                self.current_region_by_size_class[class] = r;
                break;
            }
        }
        assert!(left == 0 && total_blocks(&out) == n, "the free count was right");
        Some(out)
    }

    /// Allocates `n` contiguous blocks from the first free range of region `r` that is long enough.
    fn alloc_in_region(&mut self, r: usize, n: u32) -> Option<BlockRun> {
        if u32::from(*self.free_blocks_by_region.get(r)?) < n || self.is_region_reserved(r) {
            return None;
        }
        let (at, _) = self.free_runs_in_region(r).find(|(_, len)| *len >= n)?;
        (at..at + n).for_each(|b| self.set_block_used(b, true));
        Some(BlockRun { first_block: self.first_data_block + at, block_count: n })
    }
    fn longest_free_run_in_region(&self, r: usize) -> Option<(u32, u32)> {
        self.free_runs_in_region(r).max_by_key(|(_, len)| *len)
    }
    /// Iterates over the ranges of free blocks in region `r`, as (first block, number of blocks),
    /// counted from the start of the data area.
    fn free_runs_in_region(&self, r: usize) -> impl Iterator<Item = (u32, u32)> + '_ {
        let end = (r as u32 + 1) * REGION_BLOCKS;
        let mut at = r as u32 * REGION_BLOCKS;
        std::iter::from_fn(move || {
            at = self.next_block_with_state(at, end, false)?;
            let stop = self.next_block_with_state(at, end, true).unwrap_or(end);
            let run = (at, stop - at);
            at = stop;
            Some(run)
        })
    }
    /// Returns the first block in `[at, end)` that is in use if `used` is true, or free otherwise.
    /// Scans the bitmap 64 bits at a time.
    fn next_block_with_state(&self, mut at: u32, end: u32, used: bool) -> Option<u32> {
        while at < end {
            let word = self.used_bitmap[(at / 64) as usize];
            let word = if used { word } else { !word } >> (at % 64);
            if word != 0 {
                let found = at + word.trailing_zeros();
                return (found < end).then_some(found);
            }
            at = (at / 64 + 1) * 64;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocated_blocks_never_overlap_and_come_back() {
        let mut a = Allocator::new(1000, 3000);
        let mut held: Vec<BlockRun> = Vec::new();
        let mut x = 7u64;
        for _ in 0..20_000 {
            x = x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let n = 1 + (x >> 33) as u32 % if x >> 60 == 0 { 1024 } else { 12 };
            if (x >> 20).is_multiple_of(2)
                && let Some(runs) = a.alloc(n)
            {
                assert_eq!(total_blocks(&runs), n);
                held.extend(runs);
            } else if !held.is_empty() {
                let i = (x >> 40) as usize % held.len();
                a.release(held.swap_remove(i));
            }
            assert_eq!(total_blocks(&held), a.used_block_count());
        }
        held.sort();
        assert!(held.windows(2).all(|w| w[0].end_block() <= w[1].first_block));
        held.drain(..).for_each(|r| a.release(r));
        assert_eq!(a.free_block_count(), 3000);
    }

    /// The writer of zeros and the allocator never use the same blocks, in any order of their
    /// steps, and in the end every block is allocated.
    #[test]
    fn blocks_that_are_being_zeroed_are_not_allocated() {
        for seed in 0..200u64 {
            let mut x = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
            let mut random = move |n: u64| {
                x ^= x << 13;
                x ^= x >> 7;
                x ^= x << 17;
                x % n
            };
            let blocks = 12 * REGION_BLOCKS + 100;
            let mut a = Allocator::new(0, blocks);
            let bytes = 0..u64::from(blocks) * 4096;
            let new = |r: Range<usize>| ZeroFillProgress::new(bytes.clone(), r);
            let (mut given, mut first) = (0, 0);
            if random(2) == 0 {
                assert!(
                    a.mark_used(BlockRun { first_block: 3 * REGION_BLOCKS + 7, block_count: 2 })
                );
                (given, first) = (2, 5 * REGION_BLOCKS + 9);
                let up_to_the_first_in_use =
                    a.reserve_for_zero_fill(REGION_BLOCKS + 1, new).expect("two");
                assert_eq!(
                    up_to_the_first_in_use.remaining_bytes_to_zero(),
                    2 * u64::from(REGION_BLOCKS) * 4096
                );
            }
            let shared = a.reserve_for_zero_fill(first, new).expect("free regions");
            let (mut writing, mut refused): (Option<Range<u64>>, _) = (None, 0);
            while given < blocks {
                if random(3) == 0 {
                    if writing.take().is_some() {
                        shared.finish_zeroing_range();
                    } else {
                        writing = shared.claim_next_range_to_zero();
                    }
                    continue;
                }
                let n = (1 + random(1024) as u32).min(blocks - given);
                let Some(runs) = a.alloc(n) else {
                    assert!(writing.is_some(), "seed {seed}: {n} of {} free", a.free_block_count());
                    refused += 1;
                    continue;
                };
                given += total_blocks(&runs);
                for run in runs {
                    let run = u64::from(run.first_block) * 4096..u64::from(run.end_block()) * 4096;
                    let apart =
                        writing.as_ref().is_none_or(|w| run.end <= w.start || w.end <= run.start);
                    assert!(apart, "seed {seed}: {run:?} is being written: {writing:?}");
                }
            }
            assert!(
                refused < 1_000
                    && shared.claim_next_range_to_zero().is_none()
                    && a.free_block_count() == 0
            );
        }
    }

    #[test]
    fn a_fragmented_region_is_no_reason_to_take_all_that_is_being_written() {
        let mut a = Allocator::new(0, 8 * REGION_BLOCKS);
        (0..REGION_BLOCKS / 2)
            .for_each(|i| assert!(a.mark_used(BlockRun { first_block: 2 * i, block_count: 1 })));
        let bytes = 0..8 * u64::from(REGION_BLOCKS) * 4096;
        let shared = a
            .reserve_for_zero_fill(REGION_BLOCKS, |r| ZeroFillProgress::new(bytes, r))
            .expect("free");
        let left = shared.remaining_bytes_to_zero();
        assert_eq!(total_blocks(&a.alloc(3).expect("in pieces")), 3);
        assert_eq!(shared.remaining_bytes_to_zero(), left);
    }

    #[test]
    fn large_requests_are_contiguous_while_fresh_regions_last() {
        let mut a = Allocator::new(0, 8 * 1024);
        a.alloc(3).expect("empty");
        for _ in 0..7 {
            assert_eq!(a.alloc(1024).expect("space").len(), 1);
        }
    }

    #[test]
    fn zeros_stay_two_gib_ahead_of_the_store() {
        let blocks = 4_096 * REGION_BLOCKS;
        let mut a = Allocator::new(0, blocks);
        let new = |regions| ZeroFillProgress::new(0..u64::from(blocks) * 4096, regions);
        let shared = a.reserve_for_zero_fill(0, new).expect("free regions");
        let zero_until_ahead = || {
            while !shared.is_far_enough_ahead() && shared.claim_next_range_to_zero().is_some() {
                shared.finish_zeroing_range();
            }
            shared.remaining_bytes_to_zero() >> 30
        };
        assert_eq!([zero_until_ahead(), zero_until_ahead()], [14, 14]);
        assert!(a.unreserve_zero_fill_regions());
        assert_eq!(zero_until_ahead(), 12);
    }
}
