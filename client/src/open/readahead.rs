//! Decides when and how far to read ahead, and caches the blocks that were read. Does no I/O.
//!
//! Each open file has a [`ReadPatternDetector`], which sees all its reads. After
//! [`READAHEAD_SEQUENTIAL_BYTES_MIN`] bytes in a row, the detector opens a *window*: the number of
//! bytes to fetch beyond the current read. The window doubles with each read that advances, up to
//! the configured limit. A seek closes it. Advice from the program overrides the detection.
//!
//! The detector also tells the data nodes what to fetch from S3 next, further ahead than the window
//! (PROTOCOL R215). That takes no memory in the client.
//!
//! Both distances grow for a fast reader; the window only up to the client's buffer scale (R279).
//!
//! [`crate::open::reader`] fetches the window in aligned blocks, and puts them into the inode's
//! [`ReadaheadBlockCache`]. A block leaves when it was read completely, when a write overlaps it,
//! when it is too old, or when its memory is needed for another read.

use bytes::Bytes;
use ebb_dataplane_protocol::header::{
    FLAG_RANDOM_READ, FLAG_SEQUENTIAL_READ, SEQUENTIAL_GET_BYTES,
};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

/// Maximum distance from the expected offset at which a read still counts as sequential, once
/// readahead has started. The kernel sends several reads of a sequential reader at once, and they
/// arrive in any order.
const READ_REORDER_TOLERANCE_BYTES: u64 = 4 << 20;
/// Number of bytes that must be read sequentially before readahead starts.
const READAHEAD_SEQUENTIAL_BYTES_MIN: u64 = 256 << 10;
/// The data nodes are told to fetch from S3 as far ahead of a sequential reader as it has read in
/// the last second, within these limits. Each 8 MiB take one connection to S3.
pub(super) const HINT_DISTANCE_BYTES_MIN: u64 = 64 << 20;
const HINT_DISTANCE_BYTES_MAX: u64 = 2 << 30;
/// The distance is also at most this many times the bytes that were read in a row. So a reader that
/// stops early wastes little.
const HINT_DISTANCE_TO_READ_BYTES_RATIO: u64 = 8;
/// [`RecentReads`] counts in two periods of this length, so it covers at most a second.
const RECENT_READS_PERIOD: Duration = Duration::from_millis(500);

/// Counts the bytes that a reader has taken in the last second, and since its last seek.
#[derive(Debug, Default)]
pub(crate) struct RecentReads {
    last_end_offset: u64,
    period_began_at: Option<Instant>,
    period_bytes: u64,
    previous_period_bytes: u64,
}

impl RecentReads {
    /// Records a read, and returns the count. It may lack the older half of the second.
    pub(crate) fn record(&mut self, read: Range<u64>, now: Instant) -> u64 {
        let is_near = read.start.abs_diff(self.last_end_offset) <= READ_REORDER_TOLERANCE_BYTES;
        match self.period_began_at.filter(|_| is_near) {
            Some(began) if now < began + RECENT_READS_PERIOD => {}
            Some(began) if now < began + 2 * RECENT_READS_PERIOD => {
                self.period_began_at = Some(began + RECENT_READS_PERIOD);
                self.previous_period_bytes = std::mem::take(&mut self.period_bytes);
            }
            _ => *self = Self { period_began_at: Some(now), ..Self::default() },
        }
        self.last_end_offset = read.end;
        self.period_bytes += read.end - read.start;
        self.previous_period_bytes + self.period_bytes
    }
}

/// The access pattern that a reader has announced with [`crate::Advice`], if any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReadPattern {
    /// The reader has given no advice, so the pattern is detected from its reads.
    #[default]
    Unknown,
    Sequential,
    Random,
    /// The caller does its own readahead, so the client does none.
    CallerReadsAhead {
        /// The offset up to which the caller reads sequentially, if it reads much.
        sequential_until: Option<u64>,
    },
}

/// Detects whether the reads through one open file are sequential, and decides how far to read
/// ahead.
#[derive(Debug, Default)]
pub(crate) struct ReadPatternDetector {
    pattern: ReadPattern,
    /// The offset at which the next sequential read is expected: the end offset of the furthest
    /// read since the last seek.
    next_offset: u64,
    /// Bytes that were read sequentially since the last seek.
    sequential_bytes: u64,
    /// Number of bytes to fetch beyond the current read. 0 while the reads are not sequential.
    readahead_bytes: u64,
    /// The range of the file that was read without a jump, for the readahead hints.
    read_in_a_row: Range<u64>,
    /// The offset up to which readahead hints were sent.
    hinted_until: u64,
    pub(crate) recent_reads: RecentReads,
}

impl ReadPatternDetector {
    /// Creates a detector of sequential reads for a file whose reader has announced the access
    /// pattern `pattern`.
    pub(crate) fn with_advised_pattern(pattern: ReadPattern) -> Self {
        Self { pattern, ..Self::default() }
    }

    /// The flags for the header of a read request, which tell the data node whether the reads are
    /// sequential or random. 0: the node detects the pattern itself.
    pub(crate) fn read_hint_flags(&self) -> u16 {
        match self.pattern {
            ReadPattern::Random => FLAG_RANDOM_READ,
            ReadPattern::Sequential
            | ReadPattern::CallerReadsAhead { sequential_until: Some(_) } => FLAG_SEQUENTIAL_READ,
            ReadPattern::Unknown if self.readahead_bytes > 0 => FLAG_SEQUENTIAL_READ,
            ReadPattern::Unknown | ReadPattern::CallerReadsAhead { sequential_until: None } => 0,
        }
    }

    /// Records a read of a file of `size` bytes. Returns the offsets for which the data nodes
    /// should now get a readahead hint. `recent_bytes` is the count of [`RecentReads`].
    pub(crate) fn next_hint_offsets(
        &mut self,
        read: Range<u64>,
        size: u64,
        recent_bytes: u64,
    ) -> impl Iterator<Item = u64> + use<> {
        let limit = match self.pattern {
            ReadPattern::CallerReadsAhead { sequential_until: Some(end) } => end.min(size),
            _ if self.read_hint_flags() == FLAG_SEQUENTIAL_READ => size,
            _ => 0,
        };
        if read.start.abs_diff(self.read_in_a_row.end) > READ_REORDER_TOLERANCE_BYTES || limit == 0
        {
            (self.read_in_a_row, self.hinted_until) = (read.clone(), 0);
        }
        self.read_in_a_row.end = self.read_in_a_row.end.max(read.end);
        let Range { start, end } = self.read_in_a_row;
        let distance = (end - start).saturating_mul(HINT_DISTANCE_TO_READ_BYTES_RATIO);
        let from = self.hinted_until.max(end).next_multiple_of(SEQUENTIAL_GET_BYTES);
        let distance_max = recent_bytes.clamp(HINT_DISTANCE_BYTES_MIN, HINT_DISTANCE_BYTES_MAX);
        let to = (end + distance.min(distance_max)).min(limit);
        self.hinted_until = self.hinted_until.max(to);
        (from..to).step_by(SEQUENTIAL_GET_BYTES as usize)
    }

    /// Records a read. Returns how many bytes after its end should be read ahead.
    pub(crate) fn update_readahead_window(
        &mut self,
        offset: u64,
        len: u64,
        block_bytes: u64,
        window_max: u64,
    ) -> u64 {
        match self.pattern {
            ReadPattern::Unknown => {}
            ReadPattern::Sequential => return window_max.max(block_bytes),
            ReadPattern::Random | ReadPattern::CallerReadsAhead { .. } => return 0,
        }
        let near = offset <= self.next_offset.saturating_add(READ_REORDER_TOLERANCE_BYTES)
            && offset.saturating_add(READ_REORDER_TOLERANCE_BYTES) >= self.next_offset;
        let forward = offset + len > self.next_offset;
        let contiguous = offset == self.next_offset
            || (self.sequential_bytes >= READAHEAD_SEQUENTIAL_BYTES_MIN && near);
        if contiguous {
            self.sequential_bytes = self.sequential_bytes.saturating_add(len);
            if forward {
                self.next_offset = offset + len;
            }
        } else {
            self.sequential_bytes = 0;
            self.readahead_bytes = 0;
            self.next_offset = offset + len;
        }
        if self.sequential_bytes < READAHEAD_SEQUENTIAL_BYTES_MIN {
            return 0;
        }
        if forward {
            self.readahead_bytes =
                (self.readahead_bytes * 2).max(2 * block_bytes).min(window_max.max(block_bytes));
        }
        self.readahead_bytes
    }
}

/// A readahead block, which may still be in flight.
pub(crate) struct ReadaheadBlock<F> {
    /// The range of the file that the block covers.
    pub(crate) range: Range<u64>,
    /// A future that resolves to the block's bytes, once they have been read from a data node.
    pub(crate) data_future: F,
    /// Bytes of the block that were not returned to a reader yet.
    unread_bytes: u64,
    created_at: Instant,
    /// The value of the use counter in [`ReadaheadBlockCache`] when this block was last used. The
    /// block with the lowest value is evicted first.
    last_use_tick: u64,
}

/// The readahead blocks of one file, keyed by their start offset.
pub(crate) struct ReadaheadBlockCache<F> {
    blocks_by_file_offset: BTreeMap<u64, ReadaheadBlock<F>>,
    /// Counts uses, to find the least recently used block.
    lru_clock: u64,
}

impl<F> Default for ReadaheadBlockCache<F> {
    fn default() -> Self {
        Self { blocks_by_file_offset: BTreeMap::new(), lru_clock: 0 }
    }
}

impl<F: Clone> ReadaheadBlockCache<F> {
    /// Looks up the readahead block that starts at the file offset `start`, and counts `take` of
    /// its bytes as read. Returns the future for the block's data, and the number of bytes of
    /// memory that this call has freed.
    ///
    /// A block is removed from the cache in two cases:
    ///
    /// - It ends before `end`, or was created before `oldest`. Then no future is returned.
    /// - All its bytes have now been read. The future is still returned, and the kernel's page
    ///   cache will keep the bytes.
    pub(crate) fn consume_block_bytes(
        &mut self,
        start: u64,
        end: u64,
        take: u64,
        oldest: Option<Instant>,
    ) -> (Option<F>, u64) {
        self.lru_clock += 1;
        let use_counter = self.lru_clock;
        let Some(e) = self.blocks_by_file_offset.get_mut(&start) else { return (None, 0) };
        if e.range.end < end || oldest.is_some_and(|oldest| e.created_at < oldest) {
            return (None, self.remove_block(start));
        }
        e.last_use_tick = use_counter;
        e.unread_bytes = e.unread_bytes.saturating_sub(take);
        let fetch = e.data_future.clone();
        let freed = if e.unread_bytes == 0 { self.remove_block(start) } else { 0 };
        (Some(fetch), freed)
    }

    pub(crate) fn contains(&self, start: u64) -> bool {
        self.blocks_by_file_offset.contains_key(&start)
    }

    pub(crate) fn insert(&mut self, range: Range<u64>, data_future: F, now: Instant) {
        self.lru_clock += 1;
        let unread_bytes = range.end - range.start;
        let last_use_tick = self.lru_clock;
        self.blocks_by_file_offset.insert(
            range.start,
            ReadaheadBlock { range, data_future, unread_bytes, created_at: now, last_use_tick },
        );
    }

    fn remove_block(&mut self, start_offset: u64) -> u64 {
        self.blocks_by_file_offset.remove(&start_offset).map_or(0, |e| e.range.end - e.range.start)
    }

    /// Drops blocks that overlap a written range. Returns the freed bytes.
    pub(crate) fn drop_range_returning_bytes_freed(&mut self, start: u64, end: u64) -> u64 {
        total_bytes(self.blocks_by_file_offset.extract_if(..end, |_, e| e.range.end > start))
    }

    /// Drops all blocks. Returns the freed bytes.
    pub(crate) fn clear_returning_bytes_freed(&mut self) -> u64 {
        total_bytes(std::mem::take(&mut self.blocks_by_file_offset))
    }

    /// Drops the block that was unused for the longest time. Returns the freed bytes, 0 if none.
    pub(crate) fn evict_least_recently_used(&mut self) -> u64 {
        let oldest =
            self.blocks_by_file_offset.iter().min_by_key(|(_, e)| e.last_use_tick).map(|(s, _)| *s);
        oldest.map_or(0, |s| self.remove_block(s))
    }

    /// Drops the readahead blocks that were created before `limit`. Returns the number of freed
    /// bytes.
    pub(crate) fn evict_older_than(&mut self, limit: Instant) -> u64 {
        total_bytes(self.blocks_by_file_offset.extract_if(.., |_, e| e.created_at < limit))
    }
}

fn total_bytes<F>(blocks: impl IntoIterator<Item = (u64, ReadaheadBlock<F>)>) -> u64 {
    blocks.into_iter().map(|(_, block)| block.range.end - block.range.start).sum()
}

/// Copies this client's buffered writes (`overlay`) over the bytes that were read from a data node
/// (`base`, which begins at the file offset `start`).
pub(crate) fn apply_buffered_writes(base: Bytes, start: u64, overlay: &[(u64, Bytes)]) -> Bytes {
    if overlay.is_empty() {
        return base;
    }
    let mut out = base.to_vec();
    for (s, bytes) in overlay {
        let at = (s - start) as usize;
        out[at..at + bytes.len()].copy_from_slice(bytes);
    }
    out.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_stream_is_noticed_even_when_its_reads_arrive_swapped() {
        for seed in 0..100 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut offsets: Vec<u64> = (0..64).map(|i| i * 128 * 1024).collect();
            // From the fifth read on, neighbours may be swapped, as with two kernel threads.
            for i in (5..offsets.len() - 1).step_by(2) {
                if rng.random_bool(0.5) {
                    offsets.swap(i, i + 1);
                }
            }
            let mut d = ReadPatternDetector::default();
            let windows: Vec<u64> = offsets
                .iter()
                .map(|o| d.update_readahead_window(*o, 128 * 1024, MIB, 8 * MIB))
                .collect();
            assert!(windows[8..].iter().all(|w| *w > 0), "seed {seed}: {windows:?}");
            assert_eq!(windows.last(), Some(&(8 * MIB)), "seed {seed}");
        }
    }

    #[test]
    fn advice_overrides_the_observed_read_pattern() {
        let mut d = ReadPatternDetector::with_advised_pattern(ReadPattern::Sequential);
        for at in [900 * MIB, 0, 77] {
            assert_eq!(d.update_readahead_window(at, 4096, MIB, 8 * MIB), 8 * MIB);
            assert_eq!(d.read_hint_flags(), FLAG_SEQUENTIAL_READ);
        }
        let mut d = ReadPatternDetector::with_advised_pattern(ReadPattern::Random);
        for at in 0..100 {
            assert_eq!(d.update_readahead_window(at * MIB, MIB, MIB, 8 * MIB), 0);
            assert_eq!(d.read_hint_flags(), FLAG_RANDOM_READ);
        }
        let mut d = ReadPatternDetector::default();
        assert_eq!((d.update_readahead_window(0, 4096, MIB, 8 * MIB), d.read_hint_flags()), (0, 0));
        d.update_readahead_window(4096, MIB, MIB, 8 * MIB);
        assert_eq!(d.read_hint_flags(), FLAG_SEQUENTIAL_READ, "its reads are sequential");
        d.update_readahead_window(700 * MIB, 4096, MIB, 8 * MIB);
        assert_eq!(d.read_hint_flags(), 0);
    }

    #[test]
    fn each_range_ahead_is_hinted_once_and_a_short_reader_gets_few_hints() {
        let hints = |pattern, reads: Range<u64>| -> Vec<u64> {
            let mut d = ReadPatternDetector::with_advised_pattern(pattern);
            let read = |mib: u64| d.next_hint_offsets(mib * MIB..(mib + 1) * MIB, 200 * MIB, 1);
            reads.flat_map(read).map(|offset| offset / MIB).collect()
        };
        assert_eq!(hints(ReadPattern::Sequential, 0..200), Vec::from_iter((8..200).step_by(8)));
        assert_eq!(hints(ReadPattern::Sequential, 0..20).last(), Some(&80));
        assert_eq!(hints(ReadPattern::Sequential, 100..101), [104]);
        let until = |mib| ReadPattern::CallerReadsAhead { sequential_until: Some(mib * MIB) };
        assert_eq!(hints(until(24), 0..24), [8, 16]);
        assert!(hints(ReadPattern::Random, 0..200).is_empty());
    }

    #[test]
    fn only_reads_of_the_last_second_and_since_the_last_seek_are_recent() {
        let (mut reads, began) = (RecentReads::default(), Instant::now());
        let mut read = |mib: u64, ms: u64| {
            reads.record(mib * MIB..(mib + 1) * MIB, began + Duration::from_millis(ms)) / MIB
        };
        let counts = Vec::from_iter((0..100).map(|n| read(n, n * 50)));
        assert!(counts[10..].iter().all(|count| (10..=20).contains(count)), "{counts:?}");
        assert_eq!([read(500, 4_960), read(501, 4_970)], [1, 2], "after a seek");
        assert_eq!(read(502, 5_970), 1, "after a pause");
    }

    #[test]
    fn random_reads_never_read_ahead() {
        for seed in 0..100 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut d = ReadPatternDetector::default();
            for _ in 0..1000 {
                let at = rng.random_range(0..1u64 << 20) * 4096;
                assert_eq!(
                    d.update_readahead_window(at, 4096, MIB, 8 * MIB),
                    0,
                    "seed {seed} at {at}"
                );
            }
        }
    }

    #[test]
    fn written_blocks_are_forgotten_and_bytes_are_counted() {
        for seed in 0..100 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut blocks: ReadaheadBlockCache<u64> = ReadaheadBlockCache::default();
            let mut held = 0;
            for _ in 0..200 {
                let start = rng.random_range(0..32) * MIB;
                match rng.random_range(0..5) {
                    0 | 1 if !blocks.contains(start) => {
                        blocks.insert(start..start + MIB, start, Instant::now());
                        held += MIB;
                    }
                    2 => {
                        let at = start + rng.random_range(0..MIB);
                        held -= blocks.drop_range_returning_bytes_freed(at, at + 1);
                        assert!(!blocks.contains(start), "seed {seed}");
                    }
                    3 => {
                        let (got, freed) =
                            blocks.consume_block_bytes(start, start + MIB, MIB / 2, None);
                        held -= freed;
                        assert!(got.is_none_or(|s| s == start), "seed {seed}");
                    }
                    _ => held -= blocks.evict_least_recently_used(),
                }
            }
            assert_eq!(held, blocks.clear_returning_bytes_freed(), "seed {seed}");
        }
    }
}
