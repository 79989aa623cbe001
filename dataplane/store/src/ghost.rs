//! Remembers when evicted chunks were last used, in 12 bytes for each.
//!
//! A chunk has one set of [`SLOTS_PER_SET`] slots, by its hash. In a full set it replaces the chunk
//! that was used longest ago. A chunk is rarely mistaken for another; that affects only the order
//! of evictions.

use crate::cache::AccessClockTick;

/// Number of slots in each set of the set-associative table of evicted chunks.
const SLOTS_PER_SET: usize = 8;
/// Number of slots in the table of evicted chunks for each chunk in the cache. If a cyclic load
/// reads more chunks than there are slots, it looks like a one-time scan.
const GHOST_SLOTS_PER_CACHED_CHUNK: usize = 4;
/// Maximum number of evicted chunks whose last uses are remembered.
pub(crate) const GHOST_ENTRIES_MAX: usize = 524_288;

/// The last two uses of a chunk that was evicted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LastTwoAccessTimes {
    pub(crate) last_used_at: AccessClockTick,
    /// When the chunk was used before `last_used_at`. Equal to `last_used_at` if no earlier use is known.
    pub(crate) previously_used_at: AccessClockTick,
}

/// A set-associative table of recently evicted chunks and their last uses. Each slot is tagged with
/// 32 bits of the chunk's hash; tag 0 means that the slot is free.
#[derive(Debug, Default)]
pub(crate) struct GhostEntryTable(Vec<[(u32, LastTwoAccessTimes); SLOTS_PER_SET]>);

fn hash_tag(hash: u64) -> u32 {
    (hash as u32).max(1)
}

impl GhostEntryTable {
    /// Remembers an evicted chunk and its last uses. The table grows with `chunks`, the number of
    /// chunks in the cache.
    pub(crate) fn remember_evicted_chunk(
        &mut self,
        hash: u64,
        uses: LastTwoAccessTimes,
        now: AccessClockTick,
        cached_chunk_count: usize,
    ) {
        let sets = (cached_chunk_count * GHOST_SLOTS_PER_CACHED_CHUNK)
            .clamp(SLOTS_PER_SET, GHOST_ENTRIES_MAX)
            .next_power_of_two()
            / SLOTS_PER_SET;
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
        now: AccessClockTick,
    ) {
        let at = tag as usize % self.0.len();
        let worth_least = |slot: &&mut (u32, LastTwoAccessTimes)| {
            (slot.0 == tag, slot.0 == 0, now - slot.1.last_used_at)
        };
        if let Some(slot) = self.0[at].iter_mut().max_by_key(worth_least) {
            *slot = (tag, uses);
        }
    }

    /// Removes a chunk that is being cached again from the table of evicted chunks, and returns its
    /// last uses before the eviction.
    pub(crate) fn take_access_times(&mut self, hash: u64) -> Option<LastTwoAccessTimes> {
        let at = (hash_tag(hash) as usize).checked_rem(self.0.len())?;
        let slot = self.0[at].iter_mut().find(|slot| slot.0 == hash_tag(hash))?;
        Some(std::mem::take(slot).1)
    }

    /// Returns the heap memory that the table uses, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        crate::memory::allocation_bytes(size_of_val(self.0.as_slice()))
    }
}
