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

/// Maximum number of evictions that the sample remembers.
const SAMPLED_EVICTIONS_MAX: usize = 4_096;

/// A sample of recently evicted chunks, used to estimate how many misses a larger cache would
/// avoid.
#[derive(Debug, Default)]
pub(crate) struct EvictionSample {
    /// The sampled evictions, oldest first, as (hash of the chunk, sequence number of the
    /// eviction).
    hashes_with_eviction_numbers: VecDeque<(u64, u64)>,
    /// For each sampled chunk, by hash: the sequence number of its last eviction, and its number of
    /// blocks. 0 blocks means that the chunk is cached again.
    last_eviction_by_chunk_hash: HashMap<u64, (u64, u64)>,
    /// The sequence number of the last sampled eviction.
    last_eviction_number: u64,
    /// The total number of blocks of the evicted chunks in the sample.
    sampled_block_count: u64,
    /// By how many blocks the simulated larger cache exceeds the real cache.
    larger_cache_extra_blocks: u64,
    /// A chunk is sampled only if its hash ends in this many zero bits, so the sampling rate is 1
    /// in 2 to this power.
    sampling_interval_log2: u32,
}

impl EvictionSample {
    /// Records the eviction of the chunk with this hash, if the chunk belongs to the sample.
    pub(crate) fn record_eviction(&mut self, hash: u64, blocks: u32) {
        if hash.trailing_zeros() < self.sampling_interval_log2 {
            return;
        }
        self.last_eviction_number += 1;
        self.hashes_with_eviction_numbers.push_back((hash, self.last_eviction_number));
        self.sampled_block_count += u64::from(blocks);
        if let Some((_, before)) = self
            .last_eviction_by_chunk_hash
            .insert(hash, (self.last_eviction_number, blocks.into()))
        {
            self.sampled_block_count -= before;
        }
        let mut is_full = false;
        while self.sampled_block_count
            > self.larger_cache_extra_blocks >> self.sampling_interval_log2
            && let Some((hash, number)) = self.hashes_with_eviction_numbers.pop_front()
        {
            is_full = true;
            if self.last_eviction_by_chunk_hash.get(&hash).is_some_and(|(last, _)| *last == number)
                && let Some((_, blocks)) = self.last_eviction_by_chunk_hash.remove(&hash)
            {
                self.sampled_block_count -= blocks;
            }
        }
        if self.hashes_with_eviction_numbers.len() > SAMPLED_EVICTIONS_MAX {
            self.shrink_sample();
        } else if is_full && self.hashes_with_eviction_numbers.len() < SAMPLED_EVICTIONS_MAX / 8 {
            self.sampling_interval_log2 = self.sampling_interval_log2.saturating_sub(1);
        }
    }

    /// Shrinks the sample: forgets evictions of chunks that were evicted again later. If that is
    /// not enough, halves the sampling rate.
    fn shrink_sample(&mut self) {
        let chunks = &mut self.last_eviction_by_chunk_hash;
        self.hashes_with_eviction_numbers
            .retain(|(hash, number)| chunks.get(hash).is_some_and(|c| c.0 == *number));
        if self.hashes_with_eviction_numbers.len() > SAMPLED_EVICTIONS_MAX / 2 {
            self.sampling_interval_log2 += 1;
            chunks.retain(|hash, _| hash.trailing_zeros() >= self.sampling_interval_log2);
            self.hashes_with_eviction_numbers.retain(|(hash, _)| chunks.contains_key(hash));
            self.sampled_block_count = chunks.values().map(|(_, blocks)| blocks).sum();
        }
    }

    /// Records a cache miss, after which the chunk is cached again. If the chunk is in the sample,
    /// a cache with `larger_cache_extra_blocks` more blocks would have had it; then returns the number of misses
    /// that this one stands for, else 0. Further misses in the same chunk count as well.
    pub(crate) fn estimate_larger_cache_hits(&mut self, hash: u64, extra_blocks: u64) -> u64 {
        self.larger_cache_extra_blocks = extra_blocks;
        let Some((_, blocks)) = self.last_eviction_by_chunk_hash.get_mut(&hash) else { return 0 };
        self.sampled_block_count -= std::mem::take(blocks);
        1 << self.sampling_interval_log2
    }

    /// Returns the heap memory that the sample uses, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        crate::memory::allocation_bytes(
            self.hashes_with_eviction_numbers.capacity() * size_of::<(u64, u64)>(),
        ) + crate::memory::allocation_bytes(
            self.last_eviction_by_chunk_hash.capacity() * (size_of::<[u64; 3]>() + 1) * 8 / 7,
        )
    }
}
