//! The block allocator: a bitmap in RAM, rebuilt at open from the blocks that the index refers to.
//! So no stored free list can be inconsistent, and no block leaks across a restart (I11).
//!
//! Large requests get contiguous blocks in unused 4 MiB regions; small ones fill partly used
//! regions. The store decides when a block may be freed.

use crate::extent::{BlockRun, total};
use crate::types::CHUNK_BLOCKS;
use crate::unwritten::Unwritten;
use std::ops::Range;
use std::sync::Arc;

const REGION: u32 = CHUNK_BLOCKS;
/// An allocation of at least this many blocks (256 KiB) counts as large, and is placed in an unused
/// region.
const LARGE_BLOCKS: u32 = 64;

#[derive(Debug)]
pub(crate) struct Allocator {
    /// The device block number at which the data area begins.
    base: u32,
    blocks: u32,
    /// The bitmap with one bit per data block; a set bit means that the block is in use.
    words: Vec<u64>,
    region_free: Vec<u16>,
    free: u32,
    /// The 4 MiB regions that allocations currently come from: index 0 for small requests, 1 for
    /// large ones.
    open: [usize; 2],
    /// The free regions of a new device file that are left to the zero-filling thread, and the
    /// state shared with that thread.
    unwritten: Option<(Range<usize>, Arc<Unwritten>)>,
}

impl Allocator {
    pub(crate) fn new(base: u32, blocks: u32) -> Self {
        let regions = blocks.div_ceil(REGION);
        let mut words = vec![0u64; (regions * (REGION / 64)) as usize];
        // The last region may be short: its missing blocks count as used.
        for b in blocks..regions * REGION {
            words[(b / 64) as usize] |= 1 << (b % 64);
        }
        let region_free =
            (0..regions).map(|r| (blocks - r * REGION).min(REGION) as u16).collect::<Vec<_>>();
        Self { base, blocks, words, region_free, free: blocks, open: [0, 0], unwritten: None }
    }

    pub(crate) fn free_blocks(&self) -> u32 {
        self.free
    }
    pub(crate) fn capacity(&self) -> u32 {
        self.blocks
    }
    pub(crate) fn memory_bytes(&self) -> usize {
        self.words.len() * 8 + self.region_free.len() * 2
    }
    /// Reserves the free regions from block `first` of the data area on for the zero-filling
    /// thread. They are allocated only when that thread has written them, or when no other block is
    /// free.
    pub(crate) fn leave_unwritten(
        &mut self,
        first: u32,
        with: impl FnOnce(Range<usize>) -> Unwritten,
    ) -> Option<Arc<Unwritten>> {
        let size = |r: usize| (self.blocks - r as u32 * REGION).min(REGION) as u16;
        let from = (first / REGION) as usize;
        let free = (from..self.region_free.len()).take_while(|&r| self.region_free[r] == size(r));
        let regions = from..from + free.count();
        if regions.is_empty() {
            return None;
        }
        let shared = Arc::new(with(regions.clone()));
        self.unwritten = Some((regions, Arc::clone(&shared)));
        Some(shared)
    }

    /// Tells the zero-filling thread that the store wrote a journal batch, so that the thread slows
    /// down.
    pub(crate) fn batch(&self) {
        if let Some((_, shared)) = &self.unwritten {
            shared.batch();
        }
    }

    fn is_reserved(&self, r: usize) -> bool {
        self.unwritten.as_ref().is_some_and(|(regions, _)| regions.contains(&r))
    }

    /// Returns the number of free blocks in the regions that are reserved for the zero-filling
    /// thread.
    fn reserved_blocks(&self) -> u32 {
        let regions = self.unwritten.as_ref().map_or(0..0, |(regions, _)| regions.clone());
        self.region_free[regions].iter().map(|&free| u32::from(free)).sum()
    }

    /// Makes some of the regions that are reserved for the zero-filling thread available for
    /// allocation. Returns `false` if none is left, or if the last one is being zero-filled right
    /// now.
    fn use_more(&mut self) -> bool {
        let Some((regions, shared)) = &mut self.unwritten else { return false };
        let written = shared.first_unwritten().min(regions.end);
        if written > regions.start {
            regions.start = written;
        } else if let Some(last) = shared.take_last() {
            regions.end = last;
        } else {
            return false;
        }
        if regions.start >= regions.end {
            self.unwritten = None;
        }
        true
    }

    pub(crate) fn contains(&self, run: BlockRun) -> bool {
        run.start >= self.base && run.end() <= self.base + self.blocks && run.blocks > 0
    }

    fn is_set(&self, b: u32) -> bool {
        self.words[(b / 64) as usize] >> (b % 64) & 1 == 1
    }
    fn set(&mut self, b: u32, used: bool) {
        let (w, bit) = ((b / 64) as usize, 1u64 << (b % 64));
        let region = (b / REGION) as usize;
        if used {
            self.words[w] |= bit;
            self.region_free[region] -= 1;
            self.free -= 1;
        } else {
            self.words[w] &= !bit;
            self.region_free[region] += 1;
            self.free += 1;
        }
    }

    /// Marks a range of blocks as used, during recovery. Returns `false` if a block was in use
    /// already: a block with two owners means corruption.
    pub(crate) fn mark(&mut self, run: BlockRun) -> bool {
        assert!(self.contains(run), "only data blocks are allocated");
        let at = run.start - self.base;
        if (at..at + run.blocks).any(|b| self.is_set(b)) {
            return false;
        }
        (at..at + run.blocks).for_each(|b| self.set(b, true));
        true
    }

    /// Frees contiguous blocks.
    ///
    /// # Panics
    ///
    /// If one of the blocks is free already: another extent may own it by now.
    pub(crate) fn release(&mut self, run: BlockRun) {
        assert!(self.contains(run), "only data blocks are freed");
        let at = run.start - self.base;
        for b in at..at + run.blocks {
            assert!(self.is_set(b), "block {} freed twice", self.base + b);
            self.set(b, false);
        }
    }

    /// Number of blocks in use (for the leak check).
    pub(crate) fn used_blocks(&self) -> u32 {
        self.blocks - self.free
    }

    /// Allocates blocks, contiguous if possible, else in pieces. `None` if fewer than `n` are free.
    pub(crate) fn alloc(&mut self, n: u32) -> Option<Vec<BlockRun>> {
        assert!(n > 0 && n <= REGION, "one chunk at most");
        if self.free < n {
            return None;
        }
        let class = usize::from(n >= LARGE_BLOCKS);
        let regions = self.region_free.len();
        let open = self.open[class];
        if let Some(run) = self.fit(open, n) {
            return Some(vec![run]);
        }
        // Large requests take an unused region. Small ones take the next partly used region, or
        // else an unused one.
        let pick = |a: &Self| {
            let fresh = |r: &usize| u32::from(a.region_free[*r]) == REGION;
            let order =
                || (1..=regions).map(|i| (open + i) % regions).filter(|r| !a.is_reserved(*r));
            if class == 1 {
                return order().find(fresh);
            }
            order()
                .find(|r| !fresh(r) && u32::from(a.region_free[*r]) >= n.max(32))
                .or_else(|| order().find(fresh))
        };
        let mut picked = pick(self);
        while picked.is_none() && self.use_more() {
            picked = pick(self);
        }
        if let Some(r) = picked
            && let Some(run) = self.fit(r, n)
        {
            self.open[class] = r;
            return Some(vec![run]);
        }
        while self.free - self.reserved_blocks() < n {
            if !self.use_more() {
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
            if self.is_reserved(r) {
                continue;
            }
            while left > 0 && self.region_free[r] > 0 {
                let Some((at, len)) = self.longest(r) else { break };
                let take = len.min(left);
                (at..at + take).for_each(|b| self.set(b, true));
                out.push(BlockRun { start: self.base + at, blocks: take });
                left -= take;
            }
            if left == 0 {
                self.open[class] = r;
                break;
            }
        }
        assert!(left == 0 && total(&out) == n, "the free count was right");
        Some(out)
    }

    /// Allocates `n` contiguous blocks from the first free range of region `r` that is long enough.
    fn fit(&mut self, r: usize, n: u32) -> Option<BlockRun> {
        if u32::from(*self.region_free.get(r)?) < n || self.is_reserved(r) {
            return None;
        }
        let (at, _) = self.free_runs(r).find(|(_, len)| *len >= n)?;
        (at..at + n).for_each(|b| self.set(b, true));
        Some(BlockRun { start: self.base + at, blocks: n })
    }
    fn longest(&self, r: usize) -> Option<(u32, u32)> {
        self.free_runs(r).max_by_key(|(_, len)| *len)
    }
    /// Iterates over the ranges of free blocks in region `r`, as (first block, number of blocks),
    /// counted from the start of the data area.
    fn free_runs(&self, r: usize) -> impl Iterator<Item = (u32, u32)> + '_ {
        let end = (r as u32 + 1) * REGION;
        let mut at = r as u32 * REGION;
        std::iter::from_fn(move || {
            at = self.next(at, end, false)?;
            let stop = self.next(at, end, true).unwrap_or(end);
            let run = (at, stop - at);
            at = stop;
            Some(run)
        })
    }
    /// Returns the first block in `[at, end)` that is in use if `used` is true, or free otherwise.
    /// Scans the bitmap 64 bits at a time.
    fn next(&self, mut at: u32, end: u32, used: bool) -> Option<u32> {
        while at < end {
            let word = self.words[(at / 64) as usize];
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
                assert_eq!(total(&runs), n);
                held.extend(runs);
            } else if !held.is_empty() {
                let i = (x >> 40) as usize % held.len();
                a.release(held.swap_remove(i));
            }
            assert_eq!(total(&held), a.used_blocks());
        }
        held.sort();
        assert!(held.windows(2).all(|w| w[0].end() <= w[1].start));
        held.drain(..).for_each(|r| a.release(r));
        assert_eq!(a.free_blocks(), 3000);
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
            let blocks = 12 * REGION + 100;
            let mut a = Allocator::new(0, blocks);
            let bytes = 0..u64::from(blocks) * 4096;
            let new = |r: Range<usize>| Unwritten::new(bytes.clone(), r);
            let (mut given, mut first) = (0, 0);
            if random(2) == 0 {
                assert!(a.mark(BlockRun { start: 3 * REGION + 7, blocks: 2 }));
                (given, first) = (2, 5 * REGION + 9);
                let up_to_the_first_in_use = a.leave_unwritten(REGION + 1, new).expect("two");
                assert_eq!(up_to_the_first_in_use.left(), 2 * u64::from(REGION) * 4096);
            }
            let shared = a.leave_unwritten(first, new).expect("free regions");
            let (mut writing, mut refused): (Option<Range<u64>>, _) = (None, 0);
            while given < blocks {
                if random(3) == 0 {
                    if writing.take().is_some() {
                        shared.written();
                    } else {
                        writing = shared.next();
                    }
                    continue;
                }
                let n = (1 + random(1024) as u32).min(blocks - given);
                let Some(runs) = a.alloc(n) else {
                    assert!(writing.is_some(), "seed {seed}: {n} of {} free", a.free_blocks());
                    refused += 1;
                    continue;
                };
                given += total(&runs);
                for run in runs {
                    let run = u64::from(run.start) * 4096..u64::from(run.end()) * 4096;
                    let apart =
                        writing.as_ref().is_none_or(|w| run.end <= w.start || w.end <= run.start);
                    assert!(apart, "seed {seed}: {run:?} is being written: {writing:?}");
                }
            }
            assert!(refused < 1_000 && shared.next().is_none() && a.free_blocks() == 0);
        }
    }

    #[test]
    fn a_fragmented_region_is_no_reason_to_take_all_that_is_being_written() {
        let mut a = Allocator::new(0, 8 * REGION);
        (0..REGION / 2).for_each(|i| assert!(a.mark(BlockRun { start: 2 * i, blocks: 1 })));
        let bytes = 0..8 * u64::from(REGION) * 4096;
        let shared = a.leave_unwritten(REGION, |r| Unwritten::new(bytes, r)).expect("free");
        let left = shared.left();
        assert_eq!(total(&a.alloc(3).expect("in pieces")), 3);
        assert_eq!(shared.left(), left);
    }

    #[test]
    fn large_requests_are_contiguous_while_fresh_regions_last() {
        let mut a = Allocator::new(0, 8 * 1024);
        a.alloc(3).expect("empty");
        for _ in 0..7 {
            assert_eq!(a.alloc(1024).expect("space").len(), 1);
        }
    }
}
