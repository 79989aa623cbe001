//! Remembers when evicted chunks were last used, in 12 bytes per chunk. This is the ghost queue of
//! S3-FIFO.
//!
//! The table is set-associative: a chunk's hash selects one set of [`GHOST_TABLE_ASSOCIATIVITY`]
//! slots. If that set is full, the new entry replaces the entry of the least recently used chunk.
//! Only part of the hash is stored, so in rare cases a chunk is mistaken for another. That affects
//! only the order of evictions.

use crate::cache::LogicalAccessTime;

/// Number of slots in each set of the set-associative table of evicted chunks.
const GHOST_TABLE_ASSOCIATIVITY: usize = 8;
/// The table of evicted chunks has at least this many slots for each chunk in the cache, up to
/// [`GHOST_ENTRIES_MAX`] in all. This limits how large a data set the cache can recognise as being
/// read repeatedly. With more chunks than slots, the repeated reads look like a one-time scan.
const GHOST_SLOTS_PER_CACHED_CHUNK: usize = 4;
/// Maximum number of evicted chunks whose last uses are remembered.
pub(crate) const GHOST_ENTRIES_MAX: usize = 524_288;

/// The times of the last two accesses to a chunk before it was evicted, on the cache's logical
/// clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LastTwoAccessTimes {
    pub(crate) last_used_at: LogicalAccessTime,
    /// The time of the chunk's second-to-last use, on the cache's logical clock. Equals
    /// `last_used_at` if only one use is known.
    pub(crate) previously_used_at: LogicalAccessTime,
}

/// Remembers chunks that were recently evicted from the cache (*ghost entries*), and when each was
/// last used. The table is set-associative. Each slot is tagged with 32 bits of the chunk's hash;
/// tag 0 means that the slot is free.
#[derive(Debug, Default)]
pub(crate) struct EvictedChunkGhostTable(
    Vec<[(u32, LastTwoAccessTimes); GHOST_TABLE_ASSOCIATIVITY]>,
);

fn hash_tag(hash: u64) -> u32 {
    (hash as u32).max(1)
}

impl EvictedChunkGhostTable {
    /// Adds an entry for an evicted chunk, with the times at which the chunk was last and
    /// second-to-last used. First grows the table in proportion to `cached_chunk_count`, if
    /// necessary.
    pub(crate) fn remember_evicted_chunk(
        &mut self,
        hash: u64,
        uses: LastTwoAccessTimes,
        now: LogicalAccessTime,
        cached_chunk_count: usize,
    ) {
        let sets = (cached_chunk_count * GHOST_SLOTS_PER_CACHED_CHUNK)
            .clamp(GHOST_TABLE_ASSOCIATIVITY, GHOST_ENTRIES_MAX)
            .next_power_of_two()
            / GHOST_TABLE_ASSOCIATIVITY;
        if sets > self.0.len() {
            let old = std::mem::replace(&mut self.0, vec![Default::default(); sets]);
            for (tag, uses) in old.into_iter().flatten().filter(|slot| slot.0 != 0) {
                self.insert_replacing_oldest(tag, uses, now);
            }
        }
        self.insert_replacing_oldest(hash_tag(hash), uses, now);
    }

    fn insert_replacing_oldest(
        &mut self,
        tag: u32,
        uses: LastTwoAccessTimes,
        now: LogicalAccessTime,
    ) {
        let at = tag as usize % self.0.len();
        let worth_least = |slot: &&mut (u32, LastTwoAccessTimes)| {
            (slot.0 == tag, slot.0 == 0, now - slot.1.last_used_at)
        };
        if let Some(slot) = self.0[at].iter_mut().max_by_key(worth_least) {
            *slot = (tag, uses);
        }
    }

    /// Looks up an evicted chunk that is being cached again, and removes its entry. Returns the
    /// times at which the chunk was last and second-to-last used before the eviction, or `None` if
    /// the chunk is not remembered.
    pub(crate) fn take_access_times(&mut self, hash: u64) -> Option<LastTwoAccessTimes> {
        let at = (hash_tag(hash) as usize).checked_rem(self.0.len())?;
        let slot = self.0[at].iter_mut().find(|slot| slot.0 == hash_tag(hash))?;
        Some(std::mem::take(slot).1)
    }

    /// Returns the heap memory that the table uses, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        crate::memory::heap_bytes_with_malloc_overhead(size_of_val(self.0.as_slice()))
    }
}
