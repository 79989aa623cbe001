//! Decides which clean chunk is evicted first. The algorithm is S3-FIFO by bytes (Yang et al.,
//! "FIFO queues are all you need for cache eviction", SOSP 2023), extended by an admission test for
//! chunks that are read again after an eviction.
//!
//! New chunks enter a small queue, which holds a tenth of the clean bytes. A chunk that reaches the
//! end of that queue is evicted, unless it was read again: then it moves to the main queue. There,
//! each further read earns one more pass through the queue, three at most. So a scan, which reads
//! everything once, takes only a tenth of the space from data that is read often.
//!
//! The cache remembers evicted chunks ([`crate::ghost`]). If such a chunk returns soon, S3-FIFO
//! admits it to the main queue. That is right for a skewed load, in which some chunks are read far
//! more often than others. But in training epochs over a data set that is larger than the cache,
//! all chunks return, and each would displace a chunk that is needed sooner.
//!
//! So returning chunks enter a third queue, `Returning`, unless the reads show a skewed load
//! ([`AccessPatternClassifier`]). At the end of that queue, a chunk is compared with the chunk that
//! S3-FIFO would evict ([`EvictionPolicy::should_retain_over_victim`]), and the less valuable of
//! the two is evicted. In training epochs the cache then keeps the same chunks, which gives the
//! best possible hit rate.
//!
//! A chunk of a kept path ([`crate::kept`]) leaves the queues when its turn comes. It is evicted
//! only when no other clean chunk is left.
//!
//! This module decides only the order, and none of its state is journaled. The eviction itself is a
//! journal record. After a restart every chunk begins in the main queue.

#[cfg(test)]
mod tests;

use crate::evicted::LargerCacheSimulator;
use crate::ghost::{EvictedChunkGhostTable, LastTwoAccessTimes};
use crate::index::ChunkKey;
use crate::kept::KeepMarks;
use crate::types::CHUNK_BLOCKS;
use std::collections::VecDeque;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Range;

/// S3-FIFO's small queue, which new chunks enter, may hold 1/10 of all clean blocks. From that size
/// on, evictions take chunks from the small queue instead of the main queue.
const CACHE_TO_SMALL_QUEUE_RATIO: u64 = 10;
/// Limits the `Returning` eviction queue to 1/25 of all clean blocks. That queue holds chunks that
/// were evicted and then read again. When the queue is full, its oldest chunk is evicted or moves
/// to the main queue. The queue must be long enough that a reader can finish a chunk before that
/// happens.
const CACHE_TO_RETURNING_QUEUE_RATIO: u64 = 25;
/// Maximum number of extra passes through S3-FIFO's main queue that a chunk can earn by being read
/// again.
const SECOND_CHANCES_PER_CHUNK_MAX: u8 = 3;
/// Number of repeated reads that promote a chunk from S3-FIFO's small queue to the main queue.
const REREADS_TO_PROMOTE_TO_MAIN_QUEUE: u8 = 1;
/// Maximum number of chunks that one eviction skips because they were read again. After that many,
/// the next chunk is evicted regardless. Each chunk can earn three skips, so without this limit one
/// eviction could walk through all chunks three times.
const SECOND_CHANCES_PER_EVICTION_MAX: u32 = 4096;
/// Two reads of a chunk count as a single access if they are at most this many ticks apart. The
/// cache's clock ticks once for each access to any chunk. The rule applies only to the `Returning`
/// queue, whose chunks were evicted and then read again. While that queue is short, the limit is
/// lower: the queue's length plus one.
const CORRELATED_READ_GAP_TICKS_MAX: u32 = 16;
/// The limit, in both directions, of the counter [`AccessPatternClassifier::reread_recency_bias`].
/// That counter tells a skewed workload (positive) from a cyclic scan (negative). Each repeated
/// read changes it by at most 1. So the cache notices a new access pattern after about this many
/// reads.
const RECENCY_BIAS_MAX: i8 = 16;
/// The eviction queues are not cleaned up while they have at most this many outdated entries, such
/// as those of deleted chunks.
const STALE_QUEUE_ENTRIES_TOLERATED: usize = 4096;
/// Maximum number of chunks of each queue that are searched for unread bytes.
const NEWEST_CHUNKS_MAX: usize = 1024;

/// A time on the cache's logical clock, which advances by one with each use of a chunk. The clock
/// wraps around, so only differences have a meaning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogicalAccessTime(u32);

impl std::ops::Sub for LogicalAccessTime {
    type Output = u32;

    fn sub(self, earlier: Self) -> u32 {
        self.0.wrapping_sub(earlier.0)
    }
}

/// The eviction queue that a cached chunk is in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum EvictionQueueKind {
    /// In no queue: the chunk has no clean data, or is being evicted.
    #[default]
    NotQueued,
    Small,
    Main,
    Returning,
    /// In no queue, because the chunk has a mark in [`KeepMarks`].
    Kept,
}

/// The eviction policy's state for one chunk. It is stored in the chunk's index entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ChunkEvictionState {
    pub(crate) current_queue: EvictionQueueKind,
    second_chances_left: u8,
    /// The block at which the chunk's latest read ended (exclusive). Only a read that starts below
    /// this block counts as a repeated access. So one sequential pass over the chunk counts once,
    /// however many reads it takes.
    previous_read_end_block: u16,
    /// When the chunk was last used, on the cache's logical clock.
    last_used_at: LogicalAccessTime,
    /// One bit for each MiB of the chunk that was cached before any read, and is still unread.
    unread_pieces: u8,
    /// The same bits, for the pieces that were prefetched.
    prefetched_pieces: u8,
}

/// Number of blocks that one bit of [`ChunkEvictionState::unread_pieces`] stands for: 1 MiB.
const BLOCKS_PER_UNREAD_PIECE: u32 = 256;

impl ChunkEvictionState {
    /// Marks the piece that has `block` as unread. For the chunk's first block, also makes the next
    /// read count as the first access.
    pub(crate) fn mark_unread(&mut self, block: u32, is_prefetched: bool) {
        let bit = 1 << (block / BLOCKS_PER_UNREAD_PIECE);
        self.unread_pieces |= bit;
        self.prefetched_pieces =
            self.prefetched_pieces & !bit | if is_prefetched { bit } else { 0 };
        if block == 0 {
            self.previous_read_end_block = 0;
        }
    }

    /// Marks the pieces that overlap `blocks` as read. Returns the blocks of each that was unread,
    /// and whether it was prefetched.
    pub(crate) fn take_unread(
        &mut self,
        blocks: Range<u32>,
    ) -> impl Iterator<Item = (Range<u32>, bool)> {
        let pieces = blocks.start / BLOCKS_PER_UNREAD_PIECE
            ..blocks.end.min(CHUNK_BLOCKS).div_ceil(BLOCKS_PER_UNREAD_PIECE);
        pieces.filter_map(|piece| {
            let (bit, start) = (1 << piece, piece * BLOCKS_PER_UNREAD_PIECE);
            let was_unread = self.unread_pieces & bit != 0;
            self.unread_pieces &= !bit;
            was_unread.then_some((
                start..start + BLOCKS_PER_UNREAD_PIECE,
                self.prefetched_pieces & bit != 0,
            ))
        })
    }

    /// Returns the unread bytes of a chunk that no reader has reached, unless it was prefetched,
    /// or has only one piece, as a small file does.
    pub(crate) fn bytes_read_ahead(&self) -> u64 {
        let is_ahead = self.unread_pieces & 0b11 == 0b11 && self.prefetched_pieces == 0;
        if is_ahead { u64::from(self.unread_pieces.count_ones()) << 20 } else { 0 }
    }

    /// Whether the chunk is cached only because of a guess, which no read has confirmed.
    fn is_unused_prefetch(&self) -> bool {
        self.prefetched_pieces != 0 && self.unread_pieces == self.prefetched_pieces
    }
}

/// Lets the eviction policy look up chunks in the index.
pub(crate) trait ChunkEvictionStateLookup {
    /// Returns the eviction policy's state for a chunk, and the chunk's number of clean blocks.
    fn state_and_clean_block_count(
        &mut self,
        key: &ChunkKey,
    ) -> Option<(&mut ChunkEvictionState, u32)>;
}

/// Classifies the workload by watching which chunks of one eviction queue are read again.
///
/// - The workload is *skewed* if most repeated reads hit chunks that were used recently.
/// - The workload is *cyclic* if most repeated reads hit chunks that have been idle for long, as in
///   training epochs over a data set.
#[derive(Debug, Default)]
struct AccessPatternClassifier {
    /// When the chunk that this queue last offered for eviction was last used. Another chunk counts
    /// as long idle (cold) or recently used (warm) by comparison with that chunk's idle time.
    next_victim_last_used_at: LogicalAccessTime,
    /// The last time that a read hit a cold chunk of this queue. *Cold* means idle for long: at
    /// least half as long as the chunk that is next to be evicted.
    long_idle_chunk_read_at: LogicalAccessTime,
    /// The last time that a read hit a warm chunk of this queue. *Warm* means recently used, but
    /// not among the hottest chunks. The hottest don't count, so that a few of them can't hide a
    /// repeated scan of the whole data set.
    ///
    /// Precisely: if the next chunk to be evicted has been idle for a time T, a warm chunk has been
    /// idle for T/16 to T/4.
    recently_used_chunk_read_at: LogicalAccessTime,
    /// A saturating counter: +1 for each read of a recently used (warm) chunk, -1 for each read of
    /// a long unused (cold) chunk. It is negative while a data set is scanned again and again, as
    /// in training epochs.
    reread_recency_bias: i8,
}

impl AccessPatternClassifier {
    fn record_repeated_read(&mut self, last_used_at: LogicalAccessTime, now: LogicalAccessTime) {
        let (unused, longest) = (now - last_used_at, now - self.next_victim_last_used_at);
        if unused >= longest / 2 {
            (self.long_idle_chunk_read_at, self.reread_recency_bias) =
                (now, (self.reread_recency_bias - 1).max(-RECENCY_BIAS_MAX));
        } else if (longest / 16..longest / 4).contains(&unused) {
            (self.recently_used_chunk_read_at, self.reread_recency_bias) =
                (now, (self.reread_recency_bias + 1).min(RECENCY_BIAS_MAX));
        }
    }
}

/// The eviction policy for clean chunks: its queues, and its memory of evicted chunks.
#[derive(Debug, Default)]
pub(crate) struct EvictionPolicy {
    small_queue: VecDeque<ChunkKey>,
    main_queue: VecDeque<ChunkKey>,
    /// The eviction queue of chunks that were read again after an eviction. Each entry has the
    /// times at which the chunk was last and second-to-last used before that eviction.
    returning_queue: VecDeque<(ChunkKey, LastTwoAccessTimes)>,
    pub(crate) keep_marks: KeepMarks,
    /// Total number of clean blocks of the chunks in S3-FIFO's small queue.
    small_queue_block_count: u64,
    returning_queue_block_count: u64,
    now: LogicalAccessTime,
    /// When a chunk last entered S3-FIFO's small queue, in ticks of the cache's clock. The clock
    /// ticks once for each use of any chunk.
    last_small_queue_insert_at: LogicalAccessTime,
    small_queue_classifier: AccessPatternClassifier,
    main_queue_classifier: AccessPatternClassifier,
    ghost_table: EvictedChunkGhostTable,
    larger_cache_simulator: LargerCacheSimulator,
    chunk_key_hasher: BuildHasherDefault<DefaultHasher>,
}

impl EvictionPolicy {
    fn advance_access_clock(&mut self) -> LogicalAccessTime {
        self.now.0 = self.now.0.wrapping_add(1);
        self.now
    }

    fn queue_classifier_mut(
        &mut self,
        queue_kind: EvictionQueueKind,
    ) -> Option<&mut AccessPatternClassifier> {
        match queue_kind {
            EvictionQueueKind::Small => Some(&mut self.small_queue_classifier),
            EvictionQueueKind::Main => Some(&mut self.main_queue_classifier),
            _ => None,
        }
    }

    /// Records, for the eviction policy, that blocks `first..end` of a chunk were read from the
    /// device. A read that continues where the last read ended is not counted as a repeated access.
    /// Otherwise one sequential pass over a file would make its chunks look popular.
    pub(crate) fn record_chunk_read(&mut self, r: &mut ChunkEvictionState, first: u32, end: u32) {
        if first < u32::from(r.previous_read_end_block) {
            let now = self.advance_access_clock();
            // A chunk that is read again earns one more pass through its queue before it is
            // evicted. But the requests of one sequential read may arrive out of order, and then
            // look like a repeated read. So a chunk in the `Returning` queue earns that pass only
            // if some time has gone by since its last read.
            if r.current_queue != EvictionQueueKind::Returning
                || now - r.last_used_at
                    > CORRELATED_READ_GAP_TICKS_MAX.min(self.returning_queue.len() as u32 + 1)
            {
                r.second_chances_left =
                    (r.second_chances_left + 1).min(SECOND_CHANCES_PER_CHUNK_MAX);
            }
            if let Some(end) = self.queue_classifier_mut(r.current_queue) {
                end.record_repeated_read(r.last_used_at, now);
            }
        }
        r.last_used_at = self.now;
        r.previous_read_end_block = end.min(u32::from(u16::MAX)) as u16;
    }

    /// Records that a chunk's number of clean blocks changed from `before` to `after`. A chunk that
    /// is in no eviction queue and now has clean data enters one.
    pub(crate) fn on_clean_block_count_changed(
        &mut self,
        key: ChunkKey,
        r: &mut ChunkEvictionState,
        before: u32,
        after: u32,
    ) {
        if r.current_queue != EvictionQueueKind::NotQueued || after == 0 {
            return self.update_queue_block_count(r.current_queue, before, after);
        }
        let used = self.advance_access_clock();
        let uses = self.ghost_table.take_access_times(self.chunk_key_hasher.hash_one(key));
        let queue_kind = uses.map_or(EvictionQueueKind::Small, |uses| {
            self.choose_queue_for_once_evicted_chunk(uses)
        });
        match queue_kind {
            EvictionQueueKind::Returning => {
                self.returning_queue.push_back((key, uses.unwrap_or_default()))
            }
            _ => self.small_or_main_queue_mut(queue_kind).push_back(key),
        }
        if queue_kind == EvictionQueueKind::Small {
            self.last_small_queue_insert_at = used;
        }
        // The read or write that brought the chunk into the cache was its first access. Set
        // `previous_read_end_block` to at least 1, so that the next read from the chunk's start
        // counts as a repeated access.
        *r = ChunkEvictionState {
            current_queue: queue_kind,
            previous_read_end_block: r.previous_read_end_block.max(1),
            last_used_at: used,
            ..*r
        };
        self.update_queue_block_count(queue_kind, 0, after);
    }

    /// Chooses the eviction queue for a chunk that was evicted earlier and is now cached again.
    /// `uses` has the times of the chunk's last two uses before that eviction.
    fn choose_queue_for_once_evicted_chunk(&self, uses: LastTwoAccessTimes) -> EvictionQueueKind {
        let (away, main) = (self.now - uses.last_used_at, &self.main_queue_classifier);
        if main.reread_recency_bias <= 0 || self.now - main.recently_used_chunk_read_at > away {
            return EvictionQueueKind::Returning;
        }
        // The workload favours recently used chunks, so follow plain S3-FIFO: a chunk that is read
        // again soon after its eviction enters the main queue.
        //
        // To judge "soon", take the idle time of the main queue's next victim. This chunk must have
        // been idle for less than 3/4 of that time. The limit imitates S3-FIFO's ghost queue, which
        // forgets evicted chunks sooner than this cache does.
        if away < (self.now - main.next_victim_last_used_at) / 4 * 3 {
            EvictionQueueKind::Main
        } else {
            EvictionQueueKind::Small
        }
    }

    fn update_queue_block_count(&mut self, queue_kind: EvictionQueueKind, before: u32, after: u32) {
        let blocks = match queue_kind {
            EvictionQueueKind::Small => &mut self.small_queue_block_count,
            EvictionQueueKind::Returning => &mut self.returning_queue_block_count,
            _ => return,
        };
        *blocks = *blocks + u64::from(after) - u64::from(before);
    }

    /// Adds a chunk that recovery found on the device to the main eviction queue, since its past
    /// use is unknown.
    pub(crate) fn enqueue_recovered_chunk(&mut self, key: ChunkKey, r: &mut ChunkEvictionState) {
        *r = ChunkEvictionState {
            current_queue: EvictionQueueKind::Main,
            ..ChunkEvictionState::default()
        };
        self.main_queue.push_back(key);
    }

    fn queue_entry_count(&self) -> usize {
        self.small_queue.len() + self.main_queue.len() + self.returning_queue.len()
    }

    /// Whether it is time to call [`Self::remove_stale_queue_entries`], which walks all eviction
    /// queues. An entry is stale if, for example, its chunk was deleted. `chunks` is the number of
    /// chunks in the index.
    pub(crate) fn has_too_many_stale_entries(&self, chunks: usize) -> bool {
        self.queue_entry_count() > 2 * chunks + STALE_QUEUE_ENTRIES_TOLERATED
    }

    /// Removes outdated and duplicate entries from the eviction queues, such as those of deleted
    /// chunks, so that the queues stay bounded (I9).
    pub(crate) fn remove_stale_queue_entries(
        &mut self,
        queue_kind: impl Fn(&ChunkKey) -> EvictionQueueKind,
    ) {
        let mut seen = std::collections::BTreeSet::new();
        let mut stays = |key: &ChunkKey, here| queue_kind(key) == here && seen.insert(*key);
        self.small_queue.retain(|key| stays(key, EvictionQueueKind::Small));
        self.main_queue.retain(|key| stays(key, EvictionQueueKind::Main));
        self.returning_queue.retain(|(key, _)| stays(key, EvictionQueueKind::Returning));
    }

    /// Returns the latest chunks of the two queues that evict a chunk at its first turn.
    pub(crate) fn newest_chunks(&self) -> impl Iterator<Item = &ChunkKey> {
        let returning = self.returning_queue.iter().rev().map(|(key, _)| key);
        self.small_queue
            .iter()
            .rev()
            .take(NEWEST_CHUNKS_MAX)
            .chain(returning.take(NEWEST_CHUNKS_MAX))
    }

    /// Picks the next chunk to evict, and takes the chunk out of its eviction queue. Returns
    /// (chunk, number of clean blocks in the chunk, former queue), or `None` if no clean data is
    /// left. `clean_blocks` is the number of clean blocks in the whole cache.
    pub(crate) fn pop_victim(
        &mut self,
        clean_blocks: u64,
        chunks: &mut impl ChunkEvictionStateLookup,
    ) -> Option<(ChunkKey, u32, EvictionQueueKind)> {
        let mut second_chances_given = 0;
        loop {
            let victim = self.peek_victim(clean_blocks, chunks, &mut second_chances_given);
            let is_returning_queue_full =
                self.returning_queue_block_count * CACHE_TO_RETURNING_QUEUE_RATIO >= clean_blocks;
            if (is_returning_queue_full || victim.is_none())
                && let Some((key, uses)) = self.returning_queue.pop_front()
            {
                let Some((r, clean)) = chunks.state_and_clean_block_count(&key) else { continue };
                if r.current_queue != EvictionQueueKind::Returning {
                    continue;
                }
                if clean == 0 {
                    r.current_queue = EvictionQueueKind::NotQueued;
                    continue;
                }
                if !self.keep_marks.by_chunk.contains_key(&key)
                    && !victim
                        .is_some_and(|(_, victim)| self.should_retain_over_victim(uses, r, victim))
                {
                    return Some(self.record_eviction(key, r, clean, uses.last_used_at));
                }
                self.promote_to_main_queue(key, r, clean);
                continue;
            }
            let Some((key, state)) = victim else {
                // Only kept chunks are left, and they give way to writers, too (I11).
                let key = *self.keep_marks.by_chunk.last_key_value()?.0;
                self.drop_keep_mark(key, chunks);
                continue;
            };
            let ChunkEvictionState { current_queue: queue_kind, last_used_at: used, .. } = state;
            self.small_or_main_queue_mut(queue_kind).pop_front();
            let (r, clean) = chunks.state_and_clean_block_count(&key)?;
            return Some(self.record_eviction(key, r, clean, used));
        }
    }

    /// Makes a kept chunk an ordinary one.
    pub(crate) fn drop_keep_mark(
        &mut self,
        key: ChunkKey,
        chunks: &mut impl ChunkEvictionStateLookup,
    ) {
        self.keep_marks.remove(&key);
        if let Some((r, clean)) = chunks.state_and_clean_block_count(&key)
            && r.current_queue == EvictionQueueKind::Kept
        {
            self.promote_to_main_queue(key, r, clean);
        }
    }

    /// Returns S3-FIFO's small queue if `queue_kind` is `Small`, and else the main queue.
    fn small_or_main_queue_mut(
        &mut self,
        queue_kind: EvictionQueueKind,
    ) -> &mut VecDeque<ChunkKey> {
        if queue_kind == EvictionQueueKind::Small {
            &mut self.small_queue
        } else {
            &mut self.main_queue
        }
    }

    /// Returns the chunk that S3-FIFO would evict next, and leaves it at the front of its queue.
    fn peek_victim(
        &mut self,
        clean_blocks: u64,
        chunks: &mut impl ChunkEvictionStateLookup,
        second_chances_given: &mut u32,
    ) -> Option<(ChunkKey, ChunkEvictionState)> {
        loop {
            let from_small = !self.small_queue.is_empty()
                && (self.small_queue_block_count * CACHE_TO_SMALL_QUEUE_RATIO >= clean_blocks
                    || self.main_queue.is_empty());
            let here = if from_small { EvictionQueueKind::Small } else { EvictionQueueKind::Main };
            let key = *self.small_or_main_queue_mut(here).front()?;
            match chunks.state_and_clean_block_count(&key).filter(|(r, _)| r.current_queue == here)
            {
                None => {}
                Some((r, 0)) => r.current_queue = EvictionQueueKind::NotQueued,
                Some((r, clean)) if self.keep_marks.by_chunk.contains_key(&key) => {
                    self.update_queue_block_count(here, clean, 0);
                    r.current_queue = EvictionQueueKind::Kept;
                }
                Some((r, clean))
                    if from_small && r.second_chances_left >= REREADS_TO_PROMOTE_TO_MAIN_QUEUE =>
                {
                    self.promote_to_main_queue(key, r, clean);
                }
                Some((r, _))
                    if r.second_chances_left > 0
                        && *second_chances_given < SECOND_CHANCES_PER_EVICTION_MAX =>
                {
                    r.second_chances_left -= 1;
                    *second_chances_given += 1;
                    self.main_queue.push_back(key);
                }
                Some((r, _)) => {
                    self.queue_classifier_mut(here)?.next_victim_last_used_at = r.last_used_at;
                    return Some((key, *r));
                }
            }
            self.small_or_main_queue_mut(here).pop_front();
        }
    }

    /// Decides which of two chunks stays in the cache. Returns `true` to keep the *returning*
    /// chunk, which was evicted earlier and read again; `uses` has its last two uses before that
    /// eviction. Returns `false` to keep `victim`, the chunk that S3-FIFO would evict next.
    fn should_retain_over_victim(
        &self,
        uses: LastTwoAccessTimes,
        r: &ChunkEvictionState,
        victim: ChunkEvictionState,
    ) -> bool {
        let age = |at: LogicalAccessTime| self.now - at;
        // Keep the chunk that was evicted earlier and is now cached again, in two cases. Neither
        // case occurs in a repeated scan of a data set.
        // - The chunk was read once more after it was cached again.
        // - Its last two uses before the eviction are both more recent than the last use of
        //   `victim`, the other candidate for eviction.
        if r.second_chances_left >= REREADS_TO_PROMOTE_TO_MAIN_QUEUE
            || uses.previously_used_at != uses.last_used_at
                && age(victim.last_used_at) > age(uses.previously_used_at)
        {
            return true;
        }
        match victim.current_queue {
            // `victim`, the chunk that S3-FIFO would evict next, is in the small queue. If new
            // chunks keep entering that queue, they will soon push `victim` out anyway, so evict it
            // now (`true`). Otherwise `victim` may still be read, so keep it.
            EvictionQueueKind::Small => {
                age(self.last_small_queue_insert_at)
                    < age(self.small_queue_classifier.long_idle_chunk_read_at)
            }
            // `victim`, the chunk that S3-FIFO would evict next, is in the main queue. Evict it
            // (`true`) if that queue's long idle chunks seem to be out of use. That is so if
            // neither they nor `victim` were read since `uses.last_used_at`. At that time the
            // returning chunk was last used before its own eviction.
            _ => {
                age(victim.last_used_at)
                    .min(age(self.main_queue_classifier.long_idle_chunk_read_at))
                    > age(uses.last_used_at)
            }
        }
    }

    fn promote_to_main_queue(
        &mut self,
        key: ChunkKey,
        r: &mut ChunkEvictionState,
        clean_block_count: u32,
    ) {
        self.update_queue_block_count(r.current_queue, clean_block_count, 0);
        *r = ChunkEvictionState {
            current_queue: EvictionQueueKind::Main,
            second_chances_left: 0,
            ..*r
        };
        self.main_queue.push_back(key);
    }

    /// Remembers an evicted chunk, so that it is recognised if it is cached again. The caller has
    /// already removed the chunk from its eviction queue. `previously_used_at` is the time of an
    /// earlier use of the chunk, or of its last use if no earlier one is known. It later helps to
    /// decide whether the chunk is worth keeping.
    fn record_eviction(
        &mut self,
        key: ChunkKey,
        r: &mut ChunkEvictionState,
        clean_block_count: u32,
        previously_used_at: LogicalAccessTime,
    ) -> (ChunkKey, u32, EvictionQueueKind) {
        let hash = self.chunk_key_hasher.hash_one(key);
        let queue_kind = self.take_out_of_queue(r, clean_block_count);
        let is_unused_prefetch = r.is_unused_prefetch();
        (r.unread_pieces, r.prefetched_pieces) = (0, 0);
        // An unused prefetch leaves no trace. Otherwise its first read would look like a repeated
        // one, for which a node would be added (R297).
        if is_unused_prefetch && queue_kind == EvictionQueueKind::Small {
            return (key, clean_block_count, queue_kind);
        }
        let last_used_at = if is_unused_prefetch { previously_used_at } else { r.last_used_at };
        self.ghost_table.remember_evicted_chunk(
            hash,
            LastTwoAccessTimes { last_used_at, previously_used_at },
            self.now,
            self.queue_entry_count(),
        );
        if !is_unused_prefetch {
            self.larger_cache_simulator.record_chunk_eviction(hash, clean_block_count);
        }
        (key, clean_block_count, queue_kind)
    }

    /// Marks a chunk as being evicted, and returns its former queue. If that queue still has the
    /// chunk's entry, the entry is stale from now on.
    pub(crate) fn take_out_of_queue(
        &mut self,
        r: &mut ChunkEvictionState,
        clean_block_count: u32,
    ) -> EvictionQueueKind {
        self.update_queue_block_count(r.current_queue, clean_block_count, 0);
        std::mem::take(&mut r.current_queue)
    }

    /// Puts a chunk back at the front of its eviction queue, after its eviction could not be
    /// journaled.
    pub(crate) fn requeue_victim(
        &mut self,
        key: ChunkKey,
        queue_kind: EvictionQueueKind,
        r: &mut ChunkEvictionState,
        clean_block_count: u32,
    ) {
        r.current_queue = queue_kind;
        self.update_queue_block_count(queue_kind, 0, clean_block_count);
        let uses = self
            .ghost_table
            .take_access_times(self.chunk_key_hasher.hash_one(key))
            .unwrap_or_default();
        match queue_kind {
            EvictionQueueKind::NotQueued | EvictionQueueKind::Kept => {}
            EvictionQueueKind::Small | EvictionQueueKind::Main => {
                self.small_or_main_queue_mut(queue_kind).push_front(key)
            }
            EvictionQueueKind::Returning => self.returning_queue.push_front((
                key,
                LastTwoAccessTimes { last_used_at: uses.previously_used_at, ..uses },
            )),
        }
    }

    /// Estimates how many cache misses `extra_cache_blocks` more blocks of cache would have
    /// avoided. Call this at each miss, and add up the results: only the sum is accurate.
    ///
    /// Only a sample of the evicted chunks is tracked. If the missed chunk is in the sample, and
    /// the larger cache would still hold it, the result is the inverse of the sampling rate.
    /// Otherwise the result is 0.
    pub(crate) fn estimate_avoidable_misses(
        &mut self,
        key: &ChunkKey,
        extra_cache_blocks: u64,
    ) -> u64 {
        self.larger_cache_simulator
            .estimate_avoidable_misses(self.chunk_key_hasher.hash_one(key), extra_cache_blocks)
    }

    /// Returns the heap memory that the eviction policy uses, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let key = size_of::<ChunkKey>();
        crate::memory::heap_bytes_with_malloc_overhead(
            (self.small_queue.capacity() + self.main_queue.capacity()) * key,
        ) + crate::memory::heap_bytes_with_malloc_overhead(
            self.returning_queue.capacity() * size_of::<(ChunkKey, LastTwoAccessTimes)>(),
        ) + self.ghost_table.memory_bytes()
            + self.larger_cache_simulator.memory_bytes()
    }
}
