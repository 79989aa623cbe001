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
//! `back`. At its end a chunk is compared with the chunk that S3-FIFO would evict
//! ([`Cache::displaces`]), and the less valuable one is evicted. In training epochs the cache then
//! keeps the same chunks, which gives the best possible hit rate.
//!
//! This module decides only the order, and none of its state is journaled. The eviction itself is a
//! record. After a restart every chunk begins in the main queue.

#[cfg(test)]
mod tests;

use crate::evicted::Evicted;
use crate::ghost::{Ghost, Uses};
use crate::index::ChunkKey;
use std::collections::VecDeque;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

/// The small queue's share of the clean bytes: one in this many.
const SMALL_SHARE: u64 = 10;
/// The share of the queue of returning chunks: one in this many. It must be long enough for readers
/// to finish a chunk.
const BACK_SHARE: u64 = 25;
/// Limit of the extra passes through the main queue that reads can earn a chunk.
const PASSES_MAX: u8 = 3;
/// Further reads in the small queue that move a chunk to the main one.
const PROMOTED_AT: u8 = 1;
/// Limit of the extra passes that one search for a victim grants. Beyond it the next chunk is
/// evicted even if it was read again. Otherwise the first search after many reads could walk all
/// chunks three times.
const PASSES_PER_SEARCH: u32 = 4096;
/// A read of a returning chunk counts as the same use if it follows within this many ticks.
const SAME_USE_TICKS: u32 = 16;
/// The limit of [`LoadClassifier::skew`]. The cache notices a change of the load after about this
/// many reads.
const SKEW_MAX: i8 = 16;
/// Stale queue entries up to this number never cause a sweep.
const STALE_ENTRIES_SLACK: usize = 4096;

/// The cache's clock counts uses of chunks. It wraps, so only differences have a meaning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tick(u32);

impl std::ops::Sub for Tick {
    type Output = u32;

    fn sub(self, earlier: Self) -> u32 {
        self.0.wrapping_sub(earlier.0)
    }
}

/// The queue that a chunk is in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Queue {
    /// In no queue: the chunk has no clean data, or is being evicted.
    #[default]
    Out,
    Small,
    Main,
    Back,
}

/// The cache's state of a chunk, stored in the chunk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Residency {
    pub(crate) place: Queue,
    passes: u8,
    /// Block after the last one that was read.
    read_to: u16,
    /// The last use.
    used: Tick,
}

/// The cache's access to the chunks.
pub(crate) trait Chunks {
    /// The cache's state of a chunk, and the chunk's number of clean blocks.
    fn entry(&mut self, key: &ChunkKey) -> Option<(&mut Residency, u32)>;
}

/// Classifies the load as skewed or cyclic, from the age of the chunks that are read in one queue.
#[derive(Debug, Default)]
struct LoadClassifier {
    /// The last use of the chunk that was last found at the queue's end.
    oldest: Tick,
    /// The last read of an *old* chunk: one that was unused at least half as long as the oldest.
    old_read_at: Tick,
    /// The last read of a *young* chunk: unused for a sixteenth to a quarter of that time. Still
    /// younger ones don't count, so that a few hot chunks don't hide epochs.
    young_read_at: Tick,
    /// Reads of young chunks minus reads of old chunks. Negative for cyclic loads, such as training
    /// epochs.
    skew: i8,
}

impl LoadClassifier {
    fn read(&mut self, used: Tick, now: Tick) {
        let (unused, longest) = (now - used, now - self.oldest);
        if unused >= longest / 2 {
            (self.old_read_at, self.skew) = (now, (self.skew - 1).max(-SKEW_MAX));
        } else if (longest / 16..longest / 4).contains(&unused) {
            (self.young_read_at, self.skew) = (now, (self.skew + 1).min(SKEW_MAX));
        }
    }
}

/// The queues.
#[derive(Debug, Default)]
pub(crate) struct Cache {
    small: VecDeque<ChunkKey>,
    main: VecDeque<ChunkKey>,
    /// Returning chunks, each with its uses before the eviction.
    back: VecDeque<(ChunkKey, Uses)>,
    /// Clean blocks of the chunks in `small` and in `back`.
    small_blocks: u64,
    back_blocks: u64,
    now: Tick,
    /// When a chunk last entered the small queue.
    new_at: Tick,
    small_end: LoadClassifier,
    main_end: LoadClassifier,
    ghost: Ghost,
    evicted: Evicted,
    hasher: BuildHasherDefault<DefaultHasher>,
}

impl Cache {
    fn tick(&mut self) -> Tick {
        self.now.0 = self.now.0.wrapping_add(1);
        self.now
    }

    fn end(&mut self, place: Queue) -> Option<&mut LoadClassifier> {
        match place {
            Queue::Small => Some(&mut self.small_end),
            Queue::Main => Some(&mut self.main_end),
            Queue::Out | Queue::Back => None,
        }
    }

    /// Notes that blocks were read from the device. A read that continues where the last one ended
    /// belongs to the same use; otherwise one pass over a file would look like many.
    pub(crate) fn read(&mut self, r: &mut Residency, first: u32, end: u32) {
        if first < u32::from(r.read_to) {
            let now = self.tick();
            // Reads that come out of order look like a further use, too.
            if r.place != Queue::Back
                || now - r.used > SAME_USE_TICKS.min(self.back.len() as u32 + 1)
            {
                r.passes = (r.passes + 1).min(PASSES_MAX);
            }
            if let Some(end) = self.end(r.place) {
                end.read(r.used, now);
            }
        }
        r.used = self.now;
        r.read_to = end.min(u32::from(u16::MAX)) as u16;
    }

    /// The clean blocks of a chunk changed from `before` to `after`.
    pub(crate) fn changed(&mut self, key: ChunkKey, r: &mut Residency, before: u32, after: u32) {
        if r.place != Queue::Out || after == 0 {
            return self.count(r.place, before, after);
        }
        let used = self.tick();
        let uses = self.ghost.take(self.hasher.hash_one(key));
        let place = uses.map_or(Queue::Small, |uses| self.place_after(uses));
        match place {
            Queue::Back => self.back.push_back((key, uses.unwrap_or_default())),
            _ => self.queue(place).push_back(key),
        }
        if place == Queue::Small {
            self.new_at = used;
        }
        // A read or write of its beginning brought the chunk here. Another read of the beginning is
        // a further use.
        *r = Residency { place, read_to: r.read_to.max(1), used, ..*r };
        self.count(place, 0, after);
    }

    /// The queue for a chunk that comes back after these uses.
    fn place_after(&self, uses: Uses) -> Queue {
        let (away, main) = (self.now - uses.last, &self.main_end);
        if main.skew <= 0 || self.now - main.young_read_at > away {
            return Queue::Back;
        }
        // The load is skewed, so S3-FIFO's rule applies. The age limit imitates S3-FIFO's ghost
        // queue, which forgets sooner than ours.
        if away < (self.now - main.oldest) / 4 * 3 { Queue::Main } else { Queue::Small }
    }

    fn count(&mut self, place: Queue, before: u32, after: u32) {
        let blocks = match place {
            Queue::Small => &mut self.small_blocks,
            Queue::Back => &mut self.back_blocks,
            Queue::Out | Queue::Main => return,
        };
        *blocks = *blocks + u64::from(after) - u64::from(before);
    }

    /// Adds a chunk at startup, when its past use is unknown.
    pub(crate) fn found(&mut self, key: ChunkKey, r: &mut Residency) {
        *r = Residency { place: Queue::Main, ..Residency::default() };
        self.main.push_back(key);
    }

    fn queued(&self) -> usize {
        self.small.len() + self.main.len() + self.back.len()
    }

    /// Whether enough entries are stale that a [`Self::sweep`] is worth its cost.
    pub(crate) fn is_stale(&self, chunks: usize) -> bool {
        self.queued() > 2 * chunks + STALE_ENTRIES_SLACK
    }

    /// Removes entries of chunks that were not evicted by [`Self::next`] (amortised, I9).
    pub(crate) fn sweep(&mut self, place: impl Fn(&ChunkKey) -> Queue) {
        let mut seen = std::collections::BTreeSet::new();
        let mut stays = |key: &ChunkKey, here| place(key) == here && seen.insert(*key);
        self.small.retain(|key| stays(key, Queue::Small));
        self.main.retain(|key| stays(key, Queue::Main));
        self.back.retain(|(key, _)| stays(key, Queue::Back));
    }

    /// Removes the next chunk to evict from its queue; returns it, its clean blocks and its former
    /// queue. `clean_blocks`: of all chunks. `None`: no clean data is left.
    pub(crate) fn next(
        &mut self,
        clean_blocks: u64,
        chunks: &mut impl Chunks,
    ) -> Option<(ChunkKey, u32, Queue)> {
        let mut given = 0;
        loop {
            let victim = self.victim(clean_blocks, chunks, &mut given);
            let is_long = self.back_blocks * BACK_SHARE >= clean_blocks;
            if (is_long || victim.is_none())
                && let Some((key, uses)) = self.back.pop_front()
            {
                let Some((r, clean)) = chunks.entry(&key) else { continue };
                if r.place != Queue::Back {
                    continue;
                }
                if clean == 0 {
                    r.place = Queue::Out;
                    continue;
                }
                if !victim.is_some_and(|(_, victim)| self.displaces(uses, r, victim)) {
                    return Some(self.evict(key, r, clean, uses.last));
                }
                self.promote(key, r, clean);
                continue;
            }
            let (key, Residency { place, used, .. }) = victim?;
            self.queue(place).pop_front();
            let (r, clean) = chunks.entry(&key)?;
            return Some(self.evict(key, r, clean, used));
        }
    }

    /// The small queue, or else the main one.
    fn queue(&mut self, place: Queue) -> &mut VecDeque<ChunkKey> {
        if place == Queue::Small { &mut self.small } else { &mut self.main }
    }

    /// The chunk that S3-FIFO evicts next. It stays at the end of its queue.
    fn victim(
        &mut self,
        clean_blocks: u64,
        chunks: &mut impl Chunks,
        given: &mut u32,
    ) -> Option<(ChunkKey, Residency)> {
        loop {
            let from_small = !self.small.is_empty()
                && (self.small_blocks * SMALL_SHARE >= clean_blocks || self.main.is_empty());
            let here = if from_small { Queue::Small } else { Queue::Main };
            let key = *self.queue(here).front()?;
            match chunks.entry(&key).filter(|(r, _)| r.place == here) {
                None => {}
                Some((r, 0)) => r.place = Queue::Out,
                Some((r, clean)) if from_small && r.passes >= PROMOTED_AT => {
                    self.promote(key, r, clean);
                }
                Some((r, _)) if r.passes > 0 && *given < PASSES_PER_SEARCH => {
                    r.passes -= 1;
                    *given += 1;
                    self.main.push_back(key);
                }
                Some((r, _)) => {
                    self.end(here)?.oldest = r.used;
                    return Some((key, *r));
                }
            }
            self.queue(here).pop_front();
        }
    }

    /// Whether a returning chunk with these earlier uses is worth more than `victim`, the chunk
    /// that S3-FIFO would evict.
    fn displaces(&self, uses: Uses, r: &Residency, victim: Residency) -> bool {
        let age = |at: Tick| self.now - at;
        // In a cyclic load, no other chunk is used three times between two uses of a chunk.
        if r.passes >= PROMOTED_AT
            || uses.before != uses.last && age(victim.used) > age(uses.before)
        {
            return true;
        }
        match victim.place {
            // New chunks will soon push the victim out anyway. If no new chunks arrive, the victim
            // may still be read.
            Queue::Small => age(self.new_at) < age(self.small_end.old_read_at),
            // Since the chunk's last use nobody has read the victim, or any chunk of its age.
            _ => age(victim.used).min(age(self.main_end.old_read_at)) > age(uses.last),
        }
    }

    fn promote(&mut self, key: ChunkKey, r: &mut Residency, clean: u32) {
        self.count(r.place, clean, 0);
        *r = Residency { place: Queue::Main, passes: 0, ..*r };
        self.main.push_back(key);
    }

    /// Notes the eviction of a chunk that has left its queue. `before`: its last but one use.
    fn evict(
        &mut self,
        key: ChunkKey,
        r: &mut Residency,
        clean: u32,
        before: Tick,
    ) -> (ChunkKey, u32, Queue) {
        let (hash, place) = (self.hasher.hash_one(key), std::mem::take(&mut r.place));
        self.count(place, clean, 0);
        self.ghost.add(hash, Uses { last: r.used, before }, self.now, self.queued());
        self.evicted.add(hash, clean);
        (key, clean, place)
    }

    /// Returns a chunk whose eviction failed to its queue.
    pub(crate) fn put_back(&mut self, key: ChunkKey, place: Queue, r: &mut Residency, clean: u32) {
        r.place = place;
        self.count(place, 0, clean);
        let uses = self.ghost.take(self.hasher.hash_one(key)).unwrap_or_default();
        match place {
            Queue::Out => {}
            Queue::Small | Queue::Main => self.queue(place).push_front(key),
            Queue::Back => self.back.push_front((key, Uses { last: uses.before, ..uses })),
        }
    }

    /// Notes a miss. If a cache with `more` further blocks would have had the chunk, returns the
    /// number of misses that this sampled one represents; else 0. An estimate: only the sum over
    /// many misses is accurate.
    pub(crate) fn missed(&mut self, key: &ChunkKey, more: u64) -> u64 {
        self.evicted.missed(self.hasher.hash_one(key), more)
    }

    /// Heap bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let key = size_of::<ChunkKey>();
        crate::memory::block((self.small.capacity() + self.main.capacity()) * key)
            + crate::memory::block(self.back.capacity() * size_of::<(ChunkKey, Uses)>())
            + self.ghost.memory_bytes()
            + self.evicted.memory_bytes()
    }
}
