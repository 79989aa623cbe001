//! The RAM cache (`dram` tier): in-memory copies of device blocks that are read often. It holds
//! only copies, so whatever it loses is read from the device.
//!
//! A copy is found by its block's device offset. A block is written only once between its
//! allocation and its release, so a copy stays correct until the next write at that offset. The
//! core calls [`DramBlockCache::invalidate_range`] before each device write. Each use of a copy
//! also compares its checksum with the checksum in the store's index.
//!
//! **Admission.** Making a copy costs as much CPU as a later hit saves, so copying the blocks of a
//! one-time scan would be wasted. Therefore the first read of a block only puts the block's number
//! into a table of recent reads. The second read makes the copy.
//!
//! **Eviction.** Each entry counts its hits, up to three. A clock hand goes round the entries,
//! decrements each counter, and evicts the first entry whose counter is already zero.
//!
//! This is S3-FIFO (Yang et al., "FIFO queues are all you need for cache eviction", SOSP 2023). But
//! the paper's small queue holds only block numbers here, because the data is on the device, a
//! hundred microseconds away.

use super::{Buffer, BufferAllocator, BufferPurpose};
use ebb_store::BLOCK_SIZE;
use std::hash::{BuildHasherDefault, Hasher};
use std::ops::Range;
use std::sync::Arc;

/// Number of entries in each bucket of `recently_read_block_numbers`, which remembers the recently
/// read blocks. The table has about one bucket for each block that fits into the RAM cache.
const RECENT_READS_PER_HASH_BUCKET: usize = 4;
/// Maximum value of a cached block's use counter: the number of times that the block can escape
/// eviction without a new use.
const CLOCK_REFERENCE_COUNT_MAX: u8 = 3;

/// Hashes block numbers.
#[derive(Default)]
struct BlockNumberHasher(u64);

impl Hasher for BlockNumberHasher {
    fn write(&mut self, bytes: &[u8]) {
        for b in bytes {
            self.write_u32(u32::from(*b));
        }
    }
    fn write_u32(&mut self, n: u32) {
        // Fibonacci hashing. The hash table uses the highest bits of the hash to tell entries
        // apart, and the multiplication makes these bits depend on all bits of `n`.
        self.0 = (self.0 ^ u64::from(n)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
    fn finish(&self) -> u64 {
        self.0
    }
}

struct CachedBlock<B> {
    block_number: u32,
    crc: u32,
    use_count: u8,
    /// The cached copy of the block. `None`: the entry is free.
    data: Option<Arc<B>>,
}

/// An in-memory cache of device blocks that are read often.
pub(crate) struct DramBlockCache<B> {
    entries: Vec<CachedBlock<B>>,
    #[expect(clippy::disallowed_types, reason = "`BlockHasher` has no seed")]
    entry_index_by_block:
        std::collections::HashMap<u32, u32, BuildHasherDefault<BlockNumberHasher>>,
    free_entry_indexes: Vec<u32>,
    clock_hand: usize,
    entries_max: usize,
    /// A hash table of the recently read blocks. The low bits of a block's number select the
    /// bucket. Within a bucket, the most recently added entry comes first. An entry is the block
    /// number + 1, or 0 if unused.
    recently_read_block_numbers: Vec<[u32; RECENT_READS_PER_HASH_BUCKET]>,
}

/// Returns the number of the block at a device offset.
fn block_number_at(offset: u64) -> u32 {
    (offset / BLOCK_SIZE as u64) as u32
}

impl<B: Buffer> DramBlockCache<B> {
    /// Creates a block cache of `bytes` bytes. With less than one block, the cache is disabled.
    pub(crate) fn new(bytes: u64) -> Self {
        let max = (bytes / BLOCK_SIZE as u64).min(u64::from(u32::MAX / 4)) as usize;
        let seen = if max == 0 { 0 } else { max.next_power_of_two() };
        Self {
            entries: Vec::new(),
            entry_index_by_block: Default::default(),
            free_entry_indexes: Vec::new(),
            clock_hand: 0,
            entries_max: max,
            recently_read_block_numbers: vec![[0; RECENT_READS_PER_HASH_BUCKET]; seen],
        }
    }

    /// Returns the number of bytes that the cached blocks take.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.entry_index_by_block.len() as u64 * BLOCK_SIZE as u64
    }

    /// Returns the cached copy of the block at device offset `offset`, if the copy has checksum
    /// `crc`.
    pub(crate) fn get_block(&mut self, offset: u64, crc: u32) -> Option<&Arc<B>> {
        let at = *self.entry_index_by_block.get(&block_number_at(offset))?;
        let entry = &mut self.entries[at as usize];
        if entry.crc != crc {
            debug_assert!(false, "a copy outlived its block");
            return None;
        }
        entry.use_count = (entry.use_count + 1).min(CLOCK_REFERENCE_COUNT_MAX);
        entry.data.as_ref()
    }

    /// Whether the cache has all of the `crcs.len()` consecutive blocks that start at device offset
    /// `offset`, each with its checksum in `crcs`.
    pub(crate) fn has_all_blocks(&self, offset: u64, crcs: &[u32]) -> bool {
        let first = block_number_at(offset);
        !self.entry_index_by_block.is_empty()
            && (first..).zip(crcs).all(|(block, crc)| {
                let Some(at) = self.entry_index_by_block.get(&block) else { return false };
                let same = self.entries[*at as usize].crc == *crc;
                debug_assert!(same, "a copy outlived its block");
                same
            })
    }

    /// Records that a block was read from the device and verified. A first read only notes the
    /// block's number. A second read soon afterwards copies the block into the cache.
    pub(crate) fn admit_block_on_repeated_read(
        &mut self,
        offset: u64,
        crc: u32,
        bytes: &[u8],
        allocator: &mut dyn BufferAllocator<B>,
    ) {
        if self.entries_max == 0 {
            return;
        }
        let block = block_number_at(offset);
        let mask = self.recently_read_block_numbers.len() - 1;
        let seen = &mut self.recently_read_block_numbers[block as usize & mask];
        let name = block.wrapping_add(1);
        if !seen.contains(&name) {
            seen.rotate_right(1);
            seen[0] = name;
            return;
        }
        if !self.entry_index_by_block.contains_key(&block) {
            self.insert_block(block, crc, bytes, allocator);
        }
    }

    fn insert_block(
        &mut self,
        block: u32,
        crc: u32,
        bytes: &[u8],
        allocator: &mut dyn BufferAllocator<B>,
    ) {
        let at = match self.free_entry_indexes.pop() {
            Some(at) => at,
            None if self.entries.len() < self.entries_max => {
                self.entries.push(CachedBlock {
                    block_number: 0,
                    crc: 0,
                    use_count: 0,
                    data: None,
                });
                (self.entries.len() - 1) as u32
            }
            None => self.evict_one_entry(),
        };
        // The allocation can fail even right after an eviction: a reply that is still being sent
        // may hold a reference to the evicted block's buffer. In that case, don't cache the new
        // block.
        let Some(mut buf) = allocator.try_alloc(BLOCK_SIZE, BufferPurpose::Dram) else {
            self.free_entry_indexes.push(at);
            return;
        };
        buf.bytes_mut()[..BLOCK_SIZE].copy_from_slice(bytes);
        self.entries[at as usize] =
            CachedBlock { block_number: block, crc, use_count: 0, data: Some(Arc::new(buf)) };
        self.entry_index_by_block.insert(block, at);
    }

    /// Evicts one rarely used block by the clock algorithm, and returns the index of its entry.
    /// Call this only when no entry is free.
    fn evict_one_entry(&mut self) -> u32 {
        loop {
            let at = self.clock_hand;
            self.clock_hand = (self.clock_hand + 1) % self.entries.len();
            let entry = &mut self.entries[at];
            if entry.use_count == 0 {
                entry.data = None;
                self.entry_index_by_block.remove(&entry.block_number);
                return at as u32;
            }
            entry.use_count -= 1;
        }
    }

    /// Drops the cached blocks that overlap a byte range of the device, because the range is about
    /// to be overwritten.
    pub(crate) fn invalidate_range(&mut self, offset: u64, bytes: usize) {
        if self.entry_index_by_block.is_empty() {
            return;
        }
        let blocks: Range<u32> = block_number_at(offset)
            ..block_number_at(offset + bytes as u64 + (BLOCK_SIZE as u64 - 1));
        for block in blocks {
            if let Some(at) = self.entry_index_by_block.remove(&block) {
                self.entries[at as usize].data = None;
                self.free_entry_indexes.push(at);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::hash::HashMap;
    use ebb_store::AlignedBuf;
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};
    use std::collections::VecDeque;

    struct Heap;
    impl BufferAllocator<AlignedBuf> for Heap {
        fn try_alloc(&mut self, bytes: usize, _: BufferPurpose) -> Option<AlignedBuf> {
            Some(AlignedBuf::zeroed(bytes))
        }
    }

    fn block_of(n: u32) -> Vec<u8> {
        n.to_le_bytes().repeat(BLOCK_SIZE / 4)
    }

    /// Reads a block as the core does. Returns whether it had a copy.
    fn access(dram: &mut DramBlockCache<AlignedBuf>, n: u32) -> bool {
        let offset = u64::from(n) * BLOCK_SIZE as u64;
        if let Some(copy) = dram.get_block(offset, n) {
            assert_eq!(copy.bytes()[..4], n.to_le_bytes());
            return true;
        }
        dram.admit_block_on_repeated_read(offset, n, &block_of(n), &mut Heap);
        false
    }

    fn check(dram: &DramBlockCache<AlignedBuf>) {
        assert!(
            dram.entry_index_by_block.len() <= dram.entries_max
                && dram.entries.len() <= dram.entries_max
        );
        assert_eq!(
            dram.entry_index_by_block.len() + dram.free_entry_indexes.len(),
            dram.entries.len()
        );
        for (block, at) in &dram.entry_index_by_block {
            let entry = &dram.entries[*at as usize];
            assert!(entry.block_number == *block && entry.data.is_some());
        }
        assert!(dram.free_entry_indexes.iter().all(|at| dram.entries[*at as usize].data.is_none()));
    }

    #[test]
    fn the_second_read_brings_a_block_in_and_a_write_takes_it_out() {
        let mut dram = DramBlockCache::new(64 * BLOCK_SIZE as u64);
        assert!(!access(&mut dram, 7));
        assert!(!access(&mut dram, 7));
        assert!(access(&mut dram, 7));
        assert!(
            dram.has_all_blocks(7 * BLOCK_SIZE as u64, &[7])
                && !dram.has_all_blocks(7 * BLOCK_SIZE as u64, &[7, 8])
        );
        let held = dram.get_block(7 * BLOCK_SIZE as u64, 7).cloned().expect("here");
        dram.invalidate_range(6 * BLOCK_SIZE as u64, 2 * BLOCK_SIZE);
        assert!(!access(&mut dram, 7), "its block was written");
        assert_eq!(held.bytes()[..4], 7u32.to_le_bytes(), "a reader keeps its copy");
        check(&dram);
    }

    #[test]
    fn nothing_is_kept_without_memory() {
        let mut none = DramBlockCache::new(0);
        for _ in 0..4 {
            assert!(!access(&mut none, 1));
        }
        assert_eq!(none.used_bytes(), 0);
    }

    #[test]
    fn reads_and_writes_in_any_order_keep_the_books() {
        let mut rng = SmallRng::seed_from_u64(5);
        let mut dram = DramBlockCache::new(100 * BLOCK_SIZE as u64);
        for step in 0..50_000u32 {
            let n = rng.random_range(0..300);
            if rng.random_bool(0.1) {
                dram.invalidate_range(
                    u64::from(n) * BLOCK_SIZE as u64,
                    BLOCK_SIZE * rng.random_range(1..20),
                );
            } else {
                access(&mut dram, n);
            }
            if step % 100 == 0 {
                check(&dram);
            }
        }
    }

    /// A least-recently-used cache, for comparison.
    struct Lru {
        max: usize,
        stamps: HashMap<u32, u64>,
        order: VecDeque<(u32, u64)>,
        now: u64,
    }

    impl Lru {
        fn access(&mut self, n: u32) -> bool {
            self.now += 1;
            let hit = self.stamps.insert(n, self.now).is_some();
            self.order.push_back((n, self.now));
            while self.stamps.len() > self.max {
                let Some((old, stamp)) = self.order.pop_front() else { break };
                if self.stamps.get(&old) == Some(&stamp) {
                    self.stamps.remove(&old);
                }
            }
            hit
        }
    }

    /// Popular blocks and scans take turns. Popularity follows Zipf's law with the exponent of web
    /// and file traces (0.9). Each scan reads ten times as much as the memory holds.
    #[test]
    fn scans_do_not_evict_popular_blocks() {
        const MAX: usize = 2_000;
        const POPULAR: usize = 40_000;
        let mut sum = 0.0;
        let weights: Vec<f64> = (1..=POPULAR)
            .map(|rank| {
                sum += 1.0 / (rank as f64).powf(0.9);
                sum
            })
            .collect();
        let mut rng = SmallRng::seed_from_u64(11);
        let mut dram = DramBlockCache::new((MAX * BLOCK_SIZE) as u64);
        let mut lru = Lru { max: MAX, stamps: HashMap::default(), order: VecDeque::new(), now: 0 };
        let (mut ours, mut theirs, mut asked) = (0u32, 0u32, 0u32);
        for round in 0..20u32 {
            for _ in 0..20_000 {
                let x = rng.random_range(0.0..sum);
                let rank = weights.partition_point(|w| *w < x) as u32;
                // Spreads the popular blocks over the device.
                let n = rank.wrapping_mul(2_654_435_761) >> 8;
                asked += 1;
                ours += u32::from(access(&mut dram, n));
                theirs += u32::from(lru.access(n));
            }
            let start = (1 << 24) + round * 100_000;
            for n in start..start + 10 * MAX as u32 {
                access(&mut dram, n);
                lru.access(n);
            }
        }
        check(&dram);
        let (ours, theirs) =
            (f64::from(ours) / f64::from(asked), f64::from(theirs) / f64::from(asked));
        println!("hit rates: {ours:.3}, least recently used {theirs:.3}");
        assert!(ours > theirs + 0.05, "{ours:.3} against {theirs:.3}");
    }
}
