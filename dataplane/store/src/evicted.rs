//! Estimates which cache misses a larger cache would have avoided.
//!
//! Evicted chunks enter a queue here, whose size is the difference between the larger cache and the
//! real one. A miss would have been a hit if its chunk is still in this queue. This is exact for an
//! LRU cache. For S3-FIFO the estimate is mostly within 10 % of the true value. While large scans
//! run, the estimate is at least a third of the true value.
//!
//! To save memory, the queue tracks only a sample of the chunks: those whose hash ends in n zero
//! bits. So each miss of a sampled chunk counts 2^n times (Waldspurger et al., "Efficient MRC
//! construction with SHARDS", FAST 2015).
//!
//! The eviction policy's own table of evicted chunks ([`crate::ghost`]) can't be used for this
//! estimate, because that table doesn't know the chunks' sizes.

use ebb_dataplane_protocol::hash::HashMap;
use std::collections::VecDeque;

/// Maximum number of chunk evictions that are remembered to estimate the hits of a larger cache.
/// Beyond this number, the sample of evictions is thinned out.
const SAMPLED_EVICTED_CHUNKS_MAX: usize = 4_096;

/// A sample of recently evicted chunks, used to estimate how many misses a larger cache would
/// avoid.
#[derive(Debug, Default)]
pub(crate) struct LargerCacheSimulator {
    /// The remembered evictions, oldest first, as (hash of the chunk, sequence number of the
    /// eviction). They are the sample of the chunks that a larger cache would still hold.
    eviction_fifo: VecDeque<(u64, u64)>,
    /// The sample of recently evicted chunks. Maps a chunk's hash to (sequence number of its latest
    /// eviction, its size in blocks). The size is set to 0 when the chunk is cached again.
    number_and_size_by_chunk_hash: HashMap<u64, (u64, u64)>,
    /// Counts the evictions that were added to the sample, and so gives each of them a sequence
    /// number.
    sampled_eviction_count: u64,
    /// Total size, in blocks, of the evicted chunks in the sample.
    sampled_block_count: u64,
    /// How many more blocks the hypothetical larger cache has than the real one. The estimate says
    /// which misses that larger cache would have avoided.
    simulated_extra_block_count: u64,
    /// With the value n, one in 2^n evicted chunks is remembered: those whose hash ends in n zero
    /// bits.
    sampling_interval_log2: u32,
}

impl LargerCacheSimulator {
    /// Records the eviction of the chunk with this hash. To save memory, only a sample of the
    /// chunks is recorded: those whose hash ends in `sampling_interval_log2` zero bits.
    pub(crate) fn record_chunk_eviction(&mut self, chunk_hash: u64, blocks: u32) {
        if chunk_hash.trailing_zeros() < self.sampling_interval_log2 {
            return;
        }
        self.sampled_eviction_count += 1;
        self.eviction_fifo.push_back((chunk_hash, self.sampled_eviction_count));
        self.sampled_block_count += u64::from(blocks);
        if let Some((_, before)) = self
            .number_and_size_by_chunk_hash
            .insert(chunk_hash, (self.sampled_eviction_count, blocks.into()))
        {
            self.sampled_block_count -= before;
        }
        let mut is_full = false;
        while self.sampled_block_count
            > self.simulated_extra_block_count >> self.sampling_interval_log2
            && let Some((chunk_hash, number)) = self.eviction_fifo.pop_front()
        {
            is_full = true;
            if self
                .number_and_size_by_chunk_hash
                .get(&chunk_hash)
                .is_some_and(|(last, _)| *last == number)
                && let Some((_, blocks)) = self.number_and_size_by_chunk_hash.remove(&chunk_hash)
            {
                self.sampled_block_count -= blocks;
            }
        }
        if self.eviction_fifo.len() > SAMPLED_EVICTED_CHUNKS_MAX {
            self.shrink_sample();
        } else if is_full && self.eviction_fifo.len() < SAMPLED_EVICTED_CHUNKS_MAX / 8 {
            self.sampling_interval_log2 = self.sampling_interval_log2.saturating_sub(1);
        }
    }

    /// Shortens the list of remembered evictions. First keeps only the latest eviction of each
    /// chunk. If the list is still too long, halves the sampling rate, and forgets the chunks that
    /// are no longer sampled.
    fn shrink_sample(&mut self) {
        let chunks = &mut self.number_and_size_by_chunk_hash;
        self.eviction_fifo
            .retain(|(chunk_hash, number)| chunks.get(chunk_hash).is_some_and(|c| c.0 == *number));
        if self.eviction_fifo.len() > SAMPLED_EVICTED_CHUNKS_MAX / 2 {
            self.sampling_interval_log2 += 1;
            chunks
                .retain(|chunk_hash, _| chunk_hash.trailing_zeros() >= self.sampling_interval_log2);
            self.eviction_fifo.retain(|(chunk_hash, _)| chunks.contains_key(chunk_hash));
            self.sampled_block_count = chunks.values().map(|(_, blocks)| blocks).sum();
        }
    }

    /// Estimates how many cache misses `extra_blocks` more blocks of cache would have avoided. Call
    /// this at each miss, and add up the results.
    ///
    /// If the missed chunk's `chunk_hash` is in the sample of evicted chunks, the larger cache
    /// would still hold the chunk. The result is then the inverse of the sampling rate. Otherwise
    /// the result is 0.
    ///
    /// The miss brings the chunk back into the real cache, so its size no longer counts in the
    /// sample. But its hash stays there, so that misses of the chunk's other blocks count too.
    pub(crate) fn estimate_avoidable_misses(&mut self, chunk_hash: u64, extra_blocks: u64) -> u64 {
        self.simulated_extra_block_count = extra_blocks;
        let Some((_, blocks)) = self.number_and_size_by_chunk_hash.get_mut(&chunk_hash) else {
            return 0;
        };
        self.sampled_block_count -= std::mem::take(blocks);
        1 << self.sampling_interval_log2
    }

    /// Returns the heap memory that the remembered evictions use, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        crate::memory::heap_bytes_with_malloc_overhead(
            self.eviction_fifo.capacity() * size_of::<(u64, u64)>(),
        ) + crate::memory::heap_bytes_with_malloc_overhead(
            self.number_and_size_by_chunk_hash.capacity() * (size_of::<[u64; 3]>() + 1) * 8 / 7,
        )
    }
}
