//! Estimates which misses a larger cache would have answered.
//!
//! Evicted chunks enter a queue here, whose size is the difference between the larger cache and the
//! real one. A miss would have been a hit if its chunk is in this queue. This is exact for an LRU
//! cache. For S3-FIFO the estimate is mostly within 10 % of the true value. While large scans run,
//! it is at least a third of the true value.
//!
//! The queue has a sample: the chunks whose hash ends in some zero bits. Each of them stands for
//! several (Waldspurger et al., "Efficient MRC construction with SHARDS", FAST 2015). The ghost in
//! [`crate::cache`] can't be used for this, because it doesn't know the sizes of its chunks.

use ebb_dataplane_protocol::hash::HashMap;
use std::collections::VecDeque;

/// Evictions remembered.
const SAMPLE_MAX: usize = 4_096;

/// The sample of evicted chunks.
#[derive(Debug, Default)]
pub(crate) struct Evicted {
    /// Hash of the chunk, and the eviction's number; oldest first.
    queue: VecDeque<(u64, u64)>,
    /// By hash: the number of the chunk's last eviction, and its blocks. 0 blocks: the chunk is
    /// cached again.
    chunks: HashMap<u64, (u64, u64)>,
    /// The last eviction's number.
    last: u64,
    /// Blocks of `chunks`.
    blocks: u64,
    /// By how many blocks the larger cache exceeds the real one.
    extra_blocks: u64,
    /// Zero bits at the end of a sampled hash.
    zeros: u32,
}

impl Evicted {
    /// Notes an eviction.
    pub(crate) fn add(&mut self, hash: u64, blocks: u32) {
        if hash.trailing_zeros() < self.zeros {
            return;
        }
        self.last += 1;
        self.queue.push_back((hash, self.last));
        self.blocks += u64::from(blocks);
        if let Some((_, before)) = self.chunks.insert(hash, (self.last, blocks.into())) {
            self.blocks -= before;
        }
        let mut is_full = false;
        while self.blocks > self.extra_blocks >> self.zeros
            && let Some((hash, number)) = self.queue.pop_front()
        {
            is_full = true;
            if self.chunks.get(&hash).is_some_and(|(last, _)| *last == number)
                && let Some((_, blocks)) = self.chunks.remove(&hash)
            {
                self.blocks -= blocks;
            }
        }
        if self.queue.len() > SAMPLE_MAX {
            self.shorten();
        } else if is_full && self.queue.len() < SAMPLE_MAX / 8 {
            self.zeros = self.zeros.saturating_sub(1);
        }
    }

    /// Forgets evictions that later ones replaced. If that is not enough, halves the sampling rate.
    fn shorten(&mut self) {
        let chunks = &mut self.chunks;
        self.queue.retain(|(hash, number)| chunks.get(hash).is_some_and(|c| c.0 == *number));
        if self.queue.len() > SAMPLE_MAX / 2 {
            self.zeros += 1;
            chunks.retain(|hash, _| hash.trailing_zeros() >= self.zeros);
            self.queue.retain(|(hash, _)| chunks.contains_key(hash));
            self.blocks = chunks.values().map(|(_, blocks)| blocks).sum();
        }
    }

    /// Notes a miss, after which the chunk is cached again. If a cache with `extra_blocks` further
    /// blocks would have had the chunk, returns the number of misses that this sampled one
    /// represents; else 0. Further misses in the same chunk count as well.
    pub(crate) fn missed(&mut self, hash: u64, extra_blocks: u64) -> u64 {
        self.extra_blocks = extra_blocks;
        let Some((_, blocks)) = self.chunks.get_mut(&hash) else { return 0 };
        self.blocks -= std::mem::take(blocks);
        1 << self.zeros
    }

    /// Heap bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        crate::memory::block(self.queue.capacity() * size_of::<(u64, u64)>())
            + crate::memory::block(self.chunks.capacity() * (size_of::<[u64; 3]>() + 1) * 8 / 7)
    }
}
