//! Decides which clean chunk is evicted first: S3-FIFO by bytes (Yang et al., "FIFO queues are all
//! you need for cache eviction", SOSP 2023), with a test for chunks that come back.
//!
//! New chunks enter a small queue, which holds a tenth of the clean bytes. At its end they are
//! evicted, unless they were read again. Those that were read again move to the main queue. There,
//! each further read buys one more turn, three at most. So a scan, which reads everything once,
//! takes only a tenth of the space from data that is read often.
//!
//! The cache remembers evicted chunks ([`crate::ghost`]). S3-FIFO lets those that come back soon
//! into the main queue. That is right for a skewed load. But in epochs over a data set that is
//! larger than the cache, all chunks come back, and each would displace one that is needed sooner.
//! So unless the reads show a skewed load ([`End`]), such chunks enter a third queue, *back*. At
//! its end a chunk is compared with the one that S3-FIFO would evict ([`Cache::displaces`]), and
//! the loser goes. In epochs the cache then keeps the same chunks, and no order of evictions hits
//! more.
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
/// The same for the queue of chunks that came back. Their readers must have time to finish them.
const BACK_SHARE: u64 = 25;
/// Turns that reads can buy, at most.
const TURNS_MAX: u8 = 3;
/// Further reads in the small queue that move a chunk to the main one.
const PROMOTED_AT: u8 = 1;
/// Further turns that one search grants at most. Then it evicts the next chunk even if it was read
/// again. Otherwise the first search after many reads could walk all chunks three times.
const TURNS_PER_SEARCH: u32 = 4096;
/// A read of a chunk that came back belongs to the same use if it follows within so many ticks.
const ECHO_TICKS: u32 = 16;
/// The limit of [`End::skew`]: after about so many reads the cache notices another load.
const SKEW_MAX: i8 = 16;
/// Number of stale entries that don't justify a sweep.
const SLACK: usize = 4096;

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
pub(crate) enum Place {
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
    pub(crate) place: Place,
    turns: u8,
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

/// What the reads of a queue's chunks say about the load.
#[derive(Debug, Default)]
struct End {
    /// The last use of the chunk that was last found at the queue's end.
    oldest: Tick,
    /// The last read of an *old* chunk: one that was unused at least half as long as the oldest.
    old_read_at: Tick,
    /// The last read of a *young* chunk: unused for a sixteenth to a quarter of that time. Still
    /// younger ones don't count, so that a few hot chunks don't hide epochs.
    young_read_at: Tick,
    /// Reads of young chunks, less those of old ones. Below zero in epochs.
    skew: i8,
}

impl End {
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
    /// Each chunk with its uses before it came back.
    back: VecDeque<(ChunkKey, Uses)>,
    /// Clean blocks of the chunks in `small` and in `back`.
    small_blocks: u64,
    back_blocks: u64,
    now: Tick,
    /// When a chunk last entered the small queue.
    new_at: Tick,
    small_end: End,
    main_end: End,
    ghost: Ghost,
    evicted: Evicted,
    hasher: BuildHasherDefault<DefaultHasher>,
}

impl Cache {
    fn tick(&mut self) -> Tick {
        self.now.0 = self.now.0.wrapping_add(1);
        self.now
    }

    fn end(&mut self, place: Place) -> Option<&mut End> {
        match place {
            Place::Small => Some(&mut self.small_end),
            Place::Main => Some(&mut self.main_end),
            Place::Out | Place::Back => None,
        }
    }

    /// Notes that blocks were read from the device. A read that continues where the last one ended
    /// belongs to the same use; otherwise one pass over a file would look like many.
    pub(crate) fn read(&mut self, r: &mut Residency, first: u32, end: u32) {
        if first < u32::from(r.read_to) {
            let now = self.tick();
            // Reads that come out of order look like a further use, too.
            if r.place != Place::Back || now - r.used > ECHO_TICKS.min(self.back.len() as u32 + 1) {
                r.turns = (r.turns + 1).min(TURNS_MAX);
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
        if r.place != Place::Out || after == 0 {
            return self.count(r.place, before, after);
        }
        let used = self.tick();
        let uses = self.ghost.take(self.hasher.hash_one(key));
        let place = uses.map_or(Place::Small, |uses| self.place_after(uses));
        match place {
            Place::Back => self.back.push_back((key, uses.unwrap_or_default())),
            _ => self.queue(place).push_back(key),
        }
        if place == Place::Small {
            self.new_at = used;
        }
        // A read or write of its beginning brought the chunk here. Another read of the beginning is
        // a further use.
        *r = Residency { place, read_to: r.read_to.max(1), used, ..*r };
        self.count(place, 0, after);
    }

    /// The queue for a chunk that comes back after these uses.
    fn place_after(&self, uses: Uses) -> Place {
        let (away, main) = (self.now - uses.last, &self.main_end);
        if main.skew <= 0 || self.now - main.young_read_at > away {
            return Place::Back;
        }
        // The load is skewed, and S3-FIFO is right. Its ghost would have a shorter memory.
        if away < (self.now - main.oldest) / 4 * 3 { Place::Main } else { Place::Small }
    }

    fn count(&mut self, place: Place, before: u32, after: u32) {
        let blocks = match place {
            Place::Small => &mut self.small_blocks,
            Place::Back => &mut self.back_blocks,
            Place::Out | Place::Main => return,
        };
        *blocks = *blocks + u64::from(after) - u64::from(before);
    }

    /// Adds a chunk at startup, when its past use is unknown.
    pub(crate) fn found(&mut self, key: ChunkKey, r: &mut Residency) {
        *r = Residency { place: Place::Main, ..Residency::default() };
        self.main.push_back(key);
    }

    fn queued(&self) -> usize {
        self.small.len() + self.main.len() + self.back.len()
    }

    /// Whether so many entries are stale that a [`Self::sweep`] pays.
    pub(crate) fn is_stale(&self, chunks: usize) -> bool {
        self.queued() > 2 * chunks + SLACK
    }

    /// Removes entries of chunks that were not evicted by [`Self::next`] (amortised, I9).
    pub(crate) fn sweep(&mut self, place: impl Fn(&ChunkKey) -> Place) {
        let mut seen = std::collections::BTreeSet::new();
        let mut stays = |key: &ChunkKey, here| place(key) == here && seen.insert(*key);
        self.small.retain(|key| stays(key, Place::Small));
        self.main.retain(|key| stays(key, Place::Main));
        self.back.retain(|(key, _)| stays(key, Place::Back));
    }

    /// Removes the next chunk to evict from its queue; returns it, its clean blocks and its former
    /// queue. `clean_blocks`: of all chunks. `None`: no clean data is left.
    pub(crate) fn next(
        &mut self,
        clean_blocks: u64,
        chunks: &mut impl Chunks,
    ) -> Option<(ChunkKey, u32, Place)> {
        let mut given = 0;
        loop {
            let rival = self.rival(clean_blocks, chunks, &mut given);
            let is_long = self.back_blocks * BACK_SHARE >= clean_blocks;
            if (is_long || rival.is_none())
                && let Some((key, uses)) = self.back.pop_front()
            {
                let Some((r, clean)) = chunks.entry(&key) else { continue };
                if r.place != Place::Back {
                    continue;
                }
                if clean == 0 {
                    r.place = Place::Out;
                    continue;
                }
                if !rival.is_some_and(|(_, rival)| self.displaces(uses, r, rival)) {
                    return Some(self.evict(key, r, clean, uses.last));
                }
                self.promote(key, r, clean);
                continue;
            }
            let (key, Residency { place, used, .. }) = rival?;
            self.queue(place).pop_front();
            let (r, clean) = chunks.entry(&key)?;
            return Some(self.evict(key, r, clean, used));
        }
    }

    /// The small queue, or else the main one.
    fn queue(&mut self, place: Place) -> &mut VecDeque<ChunkKey> {
        if place == Place::Small { &mut self.small } else { &mut self.main }
    }

    /// The chunk that S3-FIFO evicts next. It stays at the end of its queue.
    fn rival(
        &mut self,
        clean_blocks: u64,
        chunks: &mut impl Chunks,
        given: &mut u32,
    ) -> Option<(ChunkKey, Residency)> {
        loop {
            let from_small = !self.small.is_empty()
                && (self.small_blocks * SMALL_SHARE >= clean_blocks || self.main.is_empty());
            let here = if from_small { Place::Small } else { Place::Main };
            let key = *self.queue(here).front()?;
            match chunks.entry(&key).filter(|(r, _)| r.place == here) {
                None => {}
                Some((r, 0)) => r.place = Place::Out,
                Some((r, clean)) if from_small && r.turns >= PROMOTED_AT => {
                    self.promote(key, r, clean);
                }
                Some((r, _)) if r.turns > 0 && *given < TURNS_PER_SEARCH => {
                    r.turns -= 1;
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

    /// Whether a chunk that came back, after these uses, is worth more than its rival.
    fn displaces(&self, uses: Uses, r: &Residency, rival: Residency) -> bool {
        let age = |at: Tick| self.now - at;
        // Between two uses of a chunk, epochs use no other chunk three times.
        if r.turns >= PROMOTED_AT || uses.before != uses.last && age(rival.used) > age(uses.before)
        {
            return true;
        }
        match rival.place {
            // New chunks will soon push the rival out. If they stopped, it may still be read.
            Place::Small => age(self.new_at) < age(self.small_end.old_read_at),
            // Since the chunk's last use nobody has read the rival, or any chunk of its age.
            _ => age(rival.used).min(age(self.main_end.old_read_at)) > age(uses.last),
        }
    }

    fn promote(&mut self, key: ChunkKey, r: &mut Residency, clean: u32) {
        self.count(r.place, clean, 0);
        *r = Residency { place: Place::Main, turns: 0, ..*r };
        self.main.push_back(key);
    }

    /// Notes the eviction of a chunk that has left its queue. `before`: its last but one use.
    fn evict(
        &mut self,
        key: ChunkKey,
        r: &mut Residency,
        clean: u32,
        before: Tick,
    ) -> (ChunkKey, u32, Place) {
        let (hash, place) = (self.hasher.hash_one(key), std::mem::take(&mut r.place));
        self.count(place, clean, 0);
        self.ghost.add(hash, Uses { last: r.used, before }, self.now, self.queued());
        self.evicted.add(hash, clean);
        (key, clean, place)
    }

    /// Returns a chunk whose eviction failed to its queue.
    pub(crate) fn put_back(&mut self, key: ChunkKey, place: Place, r: &mut Residency, clean: u32) {
        r.place = place;
        self.count(place, 0, clean);
        let uses = self.ghost.take(self.hasher.hash_one(key)).unwrap_or_default();
        match place {
            Place::Out => {}
            Place::Small | Place::Main => self.queue(place).push_front(key),
            Place::Back => self.back.push_front((key, Uses { last: uses.before, ..uses })),
        }
    }

    /// How many missing chunks this one stands for, if a cache with `more` further blocks would
    /// have it; else 0. An estimate: the sum over many misses is right.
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
