//! Decides which clean chunk is evicted first: S3-FIFO by bytes (Yang et al., "FIFO queues are all
//! you need for cache eviction", SOSP 2023), extended by an admission test for chunks that return
//! after an eviction.
//!
//! New chunks enter a small queue, which holds a tenth of the clean bytes. At its end they are
//! evicted, unless they were read again. Those that were read again move to the main queue. There,
//! each further read earns one more pass through the queue, three at most. So a scan, which reads
//! everything once, takes only a tenth of the space from data that is read often.
//!
//! The cache remembers evicted chunks ([`crate::ghost`]). S3-FIFO admits those that return soon to
//! the main queue. That is right for a skewed load. But in training epochs over a data set that is
//! larger than the cache, all chunks return, and each would displace one that is needed sooner. So
//! unless the reads show a skewed load ([`LoadClassifier`]), returning chunks enter a third queue,
//! `Returning`. At its end a chunk is compared with the chunk that S3-FIFO would evict
//! ([`Cache::outranks_victim`]), and the less valuable one is evicted. In training epochs the cache
//! then keeps the same chunks, which gives the best possible hit rate.
//!
//! This module decides only the order, and none of its state is journaled. The eviction itself is a
//! record. After a restart every chunk begins in the main queue.

#[cfg(test)]
mod tests;

use crate::evicted::EvictionSample;
use crate::ghost::{Ghost, LastTwoUses};
use crate::index::ChunkKey;
use std::collections::VecDeque;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

/// S3-FIFO's small queue is evicted from once it holds all clean blocks divided by this number.
const SMALL_QUEUE_DIVISOR: u64 = 10;
/// The queue of chunks that are cached again after an eviction is evicted from once it holds all
/// clean blocks divided by this number. It must be long enough for readers to finish a chunk.
const RETURNING_QUEUE_DIVISOR: u64 = 25;
/// Maximum number of extra passes through S3-FIFO's main queue that a chunk can earn by being read
/// again.
const EXTRA_PASSES_MAX: u8 = 3;
/// Number of repeated reads that promote a chunk from S3-FIFO's small queue to the main queue.
const READS_TO_PROMOTE: u8 = 1;
/// Maximum number of times that one search for a chunk to evict spares a chunk because it was read
/// again. After that, the next chunk is evicted regardless. Otherwise the first search after many
/// reads could walk all chunks three times.
const PASSES_PER_SEARCH_MAX: u32 = 4096;
/// For a chunk that is cached again after an eviction, a repeated read within this many ticks of
/// the cache's logical clock counts as the same use.
const SAME_USE_TICKS: u32 = 16;
/// Maximum absolute value of [`LoadClassifier::skew`]. The cache notices a change of the access
/// pattern after about this many reads.
const LOAD_SKEW_MAX: i8 = 16;
/// Number of outdated entries that the eviction queues may always have without causing a cleanup.
const STALE_ENTRIES_SLACK: usize = 4096;

/// A time on the cache's logical clock, which advances by one with each use of a chunk. The clock
/// wraps around, so only differences have a meaning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tick(u32);

impl std::ops::Sub for Tick {
    type Output = u32;

    fn sub(self, earlier: Self) -> u32 {
        self.0.wrapping_sub(earlier.0)
    }
}

/// The eviction queue that a cached chunk is in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Queue {
    /// In no queue: the chunk has no clean data, or is being evicted.
    #[default]
    NotQueued,
    Small,
    Main,
    Returning,
}

/// The eviction policy's state for one chunk. It is stored in the chunk's index entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Residency {
    pub(crate) queue: Queue,
    extra_passes: u8,
    /// The end block (exclusive) of the chunk's last read. A read that starts before it counts as a
    /// new use.
    read_end_block: u16,
    /// When the chunk was last used, on the cache's logical clock.
    last_used_at: Tick,
}

/// Lets the eviction policy look up chunks in the index.
pub(crate) trait Chunks {
    /// Returns the eviction policy's state for a chunk, and the chunk's number of clean blocks.
    fn entry(&mut self, key: &ChunkKey) -> Option<(&mut Residency, u32)>;
}

/// Classifies the reads in one eviction queue as skewed (recently used chunks are read again) or
/// cyclic (long unused chunks are read, as in training epochs).
#[derive(Debug, Default)]
struct LoadClassifier {
    /// The time of last use of the chunk that was most recently next in line for eviction from this
    /// queue.
    oldest_used_at: Tick,
    /// When an *old* chunk was last read: one that had been unused at least half as long as the
    /// chunk next in line for eviction.
    old_read_at: Tick,
    /// When a *young* chunk was last read: one that had been unused for a sixteenth to a quarter as
    /// long as the chunk next in line for eviction. Still younger chunks don't count, so that a few
    /// hot chunks don't hide a cyclic load.
    young_read_at: Tick,
    /// Reads of recently used chunks minus reads of long unused chunks. Negative for cyclic loads,
    /// such as training epochs.
    skew: i8,
}

impl LoadClassifier {
    fn record_read(&mut self, used: Tick, now: Tick) {
        let (unused, longest) = (now - used, now - self.oldest_used_at);
        if unused >= longest / 2 {
            (self.old_read_at, self.skew) = (now, (self.skew - 1).max(-LOAD_SKEW_MAX));
        } else if (longest / 16..longest / 4).contains(&unused) {
            (self.young_read_at, self.skew) = (now, (self.skew + 1).min(LOAD_SKEW_MAX));
        }
    }
}

/// The eviction policy for clean chunks: its queues, and its memory of evicted chunks.
#[derive(Debug, Default)]
pub(crate) struct Cache {
    small_queue: VecDeque<ChunkKey>,
    main_queue: VecDeque<ChunkKey>,
    /// The queue of chunks that are cached again after an eviction, each with its last two uses
    /// before that eviction.
    returning_queue: VecDeque<(ChunkKey, LastTwoUses)>,
    /// Number of clean blocks of the chunks in `small_queue`. The next field counts those in
    /// `returning_queue`.
    small_blocks: u64,
    returning_blocks: u64,
    now: Tick,
    /// When a chunk last entered S3-FIFO's small queue, on the cache's logical clock.
    last_new_chunk_at: Tick,
    small_queue_load: LoadClassifier,
    main_queue_load: LoadClassifier,
    ghost: Ghost,
    eviction_sample: EvictionSample,
    hasher: BuildHasherDefault<DefaultHasher>,
}

impl Cache {
    fn tick(&mut self) -> Tick {
        self.now.0 = self.now.0.wrapping_add(1);
        self.now
    }

    fn load_classifier(&mut self, place: Queue) -> Option<&mut LoadClassifier> {
        match place {
            Queue::Small => Some(&mut self.small_queue_load),
            Queue::Main => Some(&mut self.main_queue_load),
            Queue::NotQueued | Queue::Returning => None,
        }
    }

    /// Records that blocks `first..end` of a chunk were read from the device. A read that continues
    /// where the last read ended belongs to the same use; otherwise one pass over a file would look
    /// like many uses.
    pub(crate) fn record_read(&mut self, r: &mut Residency, first: u32, end: u32) {
        if first < u32::from(r.read_end_block) {
            let now = self.tick();
            // Reads that arrive out of order look like a repeated use. So a chunk that is cached
            // again after an eviction earns an extra pass only if some time has passed since its
            // last read.
            if r.queue != Queue::Returning
                || now - r.last_used_at > SAME_USE_TICKS.min(self.returning_queue.len() as u32 + 1)
            {
                r.extra_passes = (r.extra_passes + 1).min(EXTRA_PASSES_MAX);
            }
            if let Some(end) = self.load_classifier(r.queue) {
                end.record_read(r.last_used_at, now);
            }
        }
        r.last_used_at = self.now;
        r.read_end_block = end.min(u32::from(u16::MAX)) as u16;
    }

    /// Records that a chunk's number of clean blocks changed from `before` to `after`. A chunk that
    /// is in no eviction queue and now has clean data enters one.
    pub(crate) fn record_size_change(
        &mut self,
        key: ChunkKey,
        r: &mut Residency,
        before: u32,
        after: u32,
    ) {
        if r.queue != Queue::NotQueued || after == 0 {
            return self.adjust_queue_blocks(r.queue, before, after);
        }
        let used = self.tick();
        let uses = self.ghost.take(self.hasher.hash_one(key));
        let place = uses.map_or(Queue::Small, |uses| self.queue_for_returning_chunk(uses));
        match place {
            Queue::Returning => self.returning_queue.push_back((key, uses.unwrap_or_default())),
            _ => self.queue(place).push_back(key),
        }
        if place == Queue::Small {
            self.last_new_chunk_at = used;
        }
        // Treat the start of the chunk as already read, since a read or write brought the chunk
        // into the cache. The next read of the start then counts as a repeated use.
        *r = Residency {
            queue: place,
            read_end_block: r.read_end_block.max(1),
            last_used_at: used,
            ..*r
        };
        self.adjust_queue_blocks(place, 0, after);
    }

    /// Chooses the eviction queue for a chunk that is cached again after an eviction, from its last
    /// `uses` before that eviction.
    fn queue_for_returning_chunk(&self, uses: LastTwoUses) -> Queue {
        let (away, main) = (self.now - uses.last, &self.main_queue_load);
        if main.skew <= 0 || self.now - main.young_read_at > away {
            return Queue::Returning;
        }
        // The load is skewed, so do as S3-FIFO does: a chunk that returns soon enters the main
        // queue. The age limit imitates S3-FIFO's ghost queue, which forgets evicted chunks sooner
        // than this cache does.
        if away < (self.now - main.oldest_used_at) / 4 * 3 { Queue::Main } else { Queue::Small }
    }

    fn adjust_queue_blocks(&mut self, place: Queue, before: u32, after: u32) {
        let blocks = match place {
            Queue::Small => &mut self.small_blocks,
            Queue::Returning => &mut self.returning_blocks,
            Queue::NotQueued | Queue::Main => return,
        };
        *blocks = *blocks + u64::from(after) - u64::from(before);
    }

    /// Adds a chunk that recovery found on the device to the main eviction queue, since its past
    /// use is unknown.
    pub(crate) fn add_recovered_chunk(&mut self, key: ChunkKey, r: &mut Residency) {
        *r = Residency { queue: Queue::Main, ..Residency::default() };
        self.main_queue.push_back(key);
    }

    fn queue_entries(&self) -> usize {
        self.small_queue.len() + self.main_queue.len() + self.returning_queue.len()
    }

    /// Whether the eviction queues have so many outdated entries that [`Self::sweep`] is worth its
    /// cost. `chunks` is the number of chunks in the index.
    pub(crate) fn needs_sweep(&self, chunks: usize) -> bool {
        self.queue_entries() > 2 * chunks + STALE_ENTRIES_SLACK
    }

    /// Removes outdated and duplicate entries from the eviction queues, such as those of deleted
    /// chunks, so that the queues stay bounded (I9).
    pub(crate) fn sweep(&mut self, place: impl Fn(&ChunkKey) -> Queue) {
        let mut seen = std::collections::BTreeSet::new();
        let mut stays = |key: &ChunkKey, here| place(key) == here && seen.insert(*key);
        self.small_queue.retain(|key| stays(key, Queue::Small));
        self.main_queue.retain(|key| stays(key, Queue::Main));
        self.returning_queue.retain(|(key, _)| stays(key, Queue::Returning));
    }

    /// Removes the next chunk to evict from its queue. Returns the chunk, its number of clean
    /// blocks and its former queue, or `None` if no clean data is left. `clean_blocks` is the total
    /// of all chunks.
    pub(crate) fn pop_victim(
        &mut self,
        clean_blocks: u64,
        chunks: &mut impl Chunks,
    ) -> Option<(ChunkKey, u32, Queue)> {
        let mut given = 0;
        loop {
            let victim = self.peek_victim(clean_blocks, chunks, &mut given);
            let is_long = self.returning_blocks * RETURNING_QUEUE_DIVISOR >= clean_blocks;
            if (is_long || victim.is_none())
                && let Some((key, uses)) = self.returning_queue.pop_front()
            {
                let Some((r, clean)) = chunks.entry(&key) else { continue };
                if r.queue != Queue::Returning {
                    continue;
                }
                if clean == 0 {
                    r.queue = Queue::NotQueued;
                    continue;
                }
                if !victim.is_some_and(|(_, victim)| self.outranks_victim(uses, r, victim)) {
                    return Some(self.evict(key, r, clean, uses.last));
                }
                self.promote(key, r, clean);
                continue;
            }
            let (key, Residency { queue: place, last_used_at: used, .. }) = victim?;
            self.queue(place).pop_front();
            let (r, clean) = chunks.entry(&key)?;
            return Some(self.evict(key, r, clean, used));
        }
    }

    /// Returns S3-FIFO's small queue if `place` is `Small`, and else the main queue.
    fn queue(&mut self, place: Queue) -> &mut VecDeque<ChunkKey> {
        if place == Queue::Small { &mut self.small_queue } else { &mut self.main_queue }
    }

    /// Returns the chunk that S3-FIFO would evict next, and leaves it at the front of its queue.
    fn peek_victim(
        &mut self,
        clean_blocks: u64,
        chunks: &mut impl Chunks,
        given: &mut u32,
    ) -> Option<(ChunkKey, Residency)> {
        loop {
            let from_small = !self.small_queue.is_empty()
                && (self.small_blocks * SMALL_QUEUE_DIVISOR >= clean_blocks
                    || self.main_queue.is_empty());
            let here = if from_small { Queue::Small } else { Queue::Main };
            let key = *self.queue(here).front()?;
            match chunks.entry(&key).filter(|(r, _)| r.queue == here) {
                None => {}
                Some((r, 0)) => r.queue = Queue::NotQueued,
                Some((r, clean)) if from_small && r.extra_passes >= READS_TO_PROMOTE => {
                    self.promote(key, r, clean);
                }
                Some((r, _)) if r.extra_passes > 0 && *given < PASSES_PER_SEARCH_MAX => {
                    r.extra_passes -= 1;
                    *given += 1;
                    self.main_queue.push_back(key);
                }
                Some((r, _)) => {
                    self.load_classifier(here)?.oldest_used_at = r.last_used_at;
                    return Some((key, *r));
                }
            }
            self.queue(here).pop_front();
        }
    }

    /// Whether a chunk that is cached again after an eviction, with the earlier `uses`, is more
    /// worth keeping than `victim`, the chunk that S3-FIFO would evict.
    fn outranks_victim(&self, uses: LastTwoUses, r: &Residency, victim: Residency) -> bool {
        let age = |at: Tick| self.now - at;
        // Keep the returning chunk if it was read again, or was used twice since the victim's last
        // use. In a cyclic load neither happens.
        if r.extra_passes >= READS_TO_PROMOTE
            || uses.before != uses.last && age(victim.last_used_at) > age(uses.before)
        {
            return true;
        }
        match victim.queue {
            // Evict the victim if new chunks keep arriving, since they would soon push it out
            // anyway. Otherwise the victim may still be read.
            Queue::Small => age(self.last_new_chunk_at) < age(self.small_queue_load.old_read_at),
            // Evict the victim if neither it nor any other long unused chunk was read since the
            // returning chunk's last use before its eviction.
            _ => {
                age(victim.last_used_at).min(age(self.main_queue_load.old_read_at)) > age(uses.last)
            }
        }
    }

    fn promote(&mut self, key: ChunkKey, r: &mut Residency, clean: u32) {
        self.adjust_queue_blocks(r.queue, clean, 0);
        *r = Residency { queue: Queue::Main, extra_passes: 0, ..*r };
        self.main_queue.push_back(key);
    }

    /// Records the eviction of a chunk that has left its queue, so that the chunk is recognised if
    /// it is cached again. `before` is the time of its second-to-last use.
    fn evict(
        &mut self,
        key: ChunkKey,
        r: &mut Residency,
        clean: u32,
        before: Tick,
    ) -> (ChunkKey, u32, Queue) {
        let (hash, place) = (self.hasher.hash_one(key), std::mem::take(&mut r.queue));
        self.adjust_queue_blocks(place, clean, 0);
        self.ghost.add(
            hash,
            LastTwoUses { last: r.last_used_at, before },
            self.now,
            self.queue_entries(),
        );
        self.eviction_sample.add(hash, clean);
        (key, clean, place)
    }

    /// Puts a chunk back at the front of its eviction queue, after its eviction could not be
    /// journaled.
    pub(crate) fn put_back(&mut self, key: ChunkKey, place: Queue, r: &mut Residency, clean: u32) {
        r.queue = place;
        self.adjust_queue_blocks(place, 0, clean);
        let uses = self.ghost.take(self.hasher.hash_one(key)).unwrap_or_default();
        match place {
            Queue::NotQueued => {}
            Queue::Small | Queue::Main => self.queue(place).push_front(key),
            Queue::Returning => {
                self.returning_queue.push_front((key, LastTwoUses { last: uses.before, ..uses }))
            }
        }
    }

    /// Records a cache miss, to estimate the benefit of a cache with `more` additional blocks. If
    /// the chunk is in the sample and that cache would have had it, returns the number of misses
    /// that this one stands for; else 0. Only the sum over many misses is accurate.
    pub(crate) fn record_miss(&mut self, key: &ChunkKey, more: u64) -> u64 {
        self.eviction_sample.record_miss(self.hasher.hash_one(key), more)
    }

    /// Returns the heap memory that the eviction policy uses, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let key = size_of::<ChunkKey>();
        crate::memory::allocation_bytes(
            (self.small_queue.capacity() + self.main_queue.capacity()) * key,
        ) + crate::memory::allocation_bytes(
            self.returning_queue.capacity() * size_of::<(ChunkKey, LastTwoUses)>(),
        ) + self.ghost.memory_bytes()
            + self.eviction_sample.memory_bytes()
    }
}
