//! Decides what a core fetches from S3 before anybody asks for it (PROTOCOL R214, R215).
//!
//! - A random read fetches only its own fetch units of 256 KiB.
//! - A read at the start of a file also fetches the next 2 MiB, with the same GET.
//! - A read that its client calls sequential fetches the aligned 8 MiB around it, with one GET.
//! - Such a client also sends a *readahead hint* for each 8 MiB that it will read soon. Only the
//!   client can do that, because the next stripes are on other cores.
//!
//! Readahead is wasted if its bytes are not cached, or are evicted before they are read. So it
//! pauses while the core can't cache, and a full core limits the hinted bytes that nobody has read.
//!
//! **R214 One GET feeds several cache fills** *(`dataplane/tests/simulation.rs`)*. A sequential
//! reader's miss fetches the missing bytes of the aligned 8 MiB around it with one GET. The GET is
//! read in pieces of 1 MiB, each a cache fill with a buffer of its own. A piece is verified, served
//! and cached before the next has arrived (I10). After a break or a wrong checksum, that piece is
//! read alone, and the next piece opens a new GET. An open GET that waits for a buffer gets the
//! next free one, and is closed after a second. A random read fetches 256 KiB. *Prevents*: 100 GB/s
//! take 95,000 GETs a second. Fills that wait for a connection hold all buffers, while open GETs
//! that wait for a buffer hold all connections.
//!
//! **R215 The client says what comes next.** A core doesn't have a file's next stripe. So the
//! client of a sequential reader sends a *readahead hint* for each 8 MiB ahead: eight times as far
//! as it has read in a row, and at most as far as it has read in the last second (64 MiB to 2 GiB).
//! A core checks a hint like a read, and answers at once. The hint waits while the core is busy
//! with fills, and is dropped if the core can't cache. A full core keeps at most 1/32 of its device
//! for hinted bytes that nobody has read. The first read of such bytes is their first use.
//! *Prevents*: a reader has one connection to S3. Readahead evicts itself, or hot data.
//!
//! `tests/e2e/transfers.py` and `tests/scripted/tests/it/operations` test both rules.

use super::fill::CacheFillTask;
use super::parts::CacheFiller;
use super::{Buffer, FetchPurpose};
use ebb_dataplane_protocol::header::SEQUENTIAL_GET_BYTES;
use ebb_dataplane_protocol::{ChunkIndex, FileLayout, InodeId};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// Number of bytes that are fetched beyond the MiB of a read at the start of a file.
const START_READAHEAD_BYTES: u64 = 2 << 20;
/// Maximum number of readahead hints that wait for their turn. Further ones are dropped.
const WAITING_HINTS_MAX: usize = 512;
/// A miss reads nothing ahead while the core has this many cache fills. So readahead can't use up
/// the limit on cache fills.
const CACHE_FILLS_TO_STOP_READAHEAD: usize = 512;
/// On a full device, hints end while 1/32 of it is unread. That is less than the shortest of the
/// store's eviction queues holds.
const CAPACITY_TO_UNREAD_HINTS_RATIO: u64 = 32;
/// The same limit for a large device. The store counts no more than 4 GiB in a queue.
const UNREAD_HINT_BYTES_MAX: u64 = 3 << 30;
/// A device counts as full if less than 1/8 of it is free.
const CAPACITY_TO_FREE_RATIO_WHEN_FULL: u64 = 8;
/// For this many ms after fetched blocks could not be cached, nothing is read ahead.
const READAHEAD_PAUSE_MS: u64 = 1000;

/// What is known about a reader's next reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadPattern {
    Random,
    /// The read begins at the start of the file, and so probably is the first of several.
    FromStart,
    /// The reader has said that it reads sequentially.
    Sequential,
}

/// Tracks what is read ahead for sequential readers.
#[derive(Default)]
pub(crate) struct ReadaheadState {
    /// The file and the offset of each hint that is not followed yet, oldest first.
    waiting_hints: VecDeque<(InodeId, Arc<FileLayout>, u64)>,
    paused_until_ms: u64,
}

impl ReadaheadState {
    /// Records that a client will soon read the aligned 8 MiB around the offset `at`.
    pub(super) fn queue_hint(&mut self, inode: InodeId, layout: Arc<FileLayout>, at: u64) {
        if self.waiting_hints.len() < WAITING_HINTS_MAX {
            self.waiting_hints.push_back((inode, layout, at));
        }
    }

    pub(super) fn has_waiting_hint(&self) -> bool {
        !self.waiting_hints.is_empty()
    }

    /// Stops all readahead for a while, because fetched blocks could not be cached.
    pub(super) fn pause(&mut self, now_ms: u64) {
        self.paused_until_ms = now_ms + READAHEAD_PAUSE_MS;
    }
}

/// Returns the aligned 8 MiB that contain `offset`. They lie in one stripe, and so on one core.
pub(super) fn sequential_get_range(offset: u64) -> Range<u64> {
    let start = offset - offset % SEQUENTIAL_GET_BYTES;
    start..start + SEQUENTIAL_GET_BYTES
}

impl<B: Buffer> CacheFiller<'_, B> {
    /// Starts the GET for a cache miss of a sequential reader. `missed` is a byte range of the
    /// file.
    pub(super) fn read_ahead_of_miss(
        &mut self,
        inode: InodeId,
        layout: &Arc<FileLayout>,
        missed: Range<u64>,
        pattern: ReadPattern,
    ) {
        if self.now_ms < self.cache_fills.readahead.paused_until_ms
            || self.cache_fills.tasks.len() >= CACHE_FILLS_TO_STOP_READAHEAD
        {
            return;
        }
        let around = sequential_get_range(missed.start);
        let wanted = match pattern {
            ReadPattern::Random => return,
            ReadPattern::FromStart => {
                let end = missed.end.next_multiple_of(1 << 20) + START_READAHEAD_BYTES;
                missed.start..end.min(around.end)
            }
            // The GET also begins with the missing bytes just before the read, because the requests
            // of a reader may overtake each other.
            ReadPattern::Sequential => around,
        };
        for range in self.unfetched_ranges(inode, layout, wanted) {
            if range.end > missed.start {
                self.fetch_with_one_get(inode, layout, range, None);
            }
        }
    }

    /// Starts to fetch the range of the oldest waiting hint, unless the core couldn't keep the
    /// bytes until they are read.
    pub(super) fn follow_next_readahead_hint(&mut self) {
        let readahead = &mut self.cache_fills.readahead;
        let Some((inode, ref layout, at)) = readahead.waiting_hints.pop_front() else { return };
        if self.now_ms < readahead.paused_until_ms
            || !self.map_view.is_primary_of_chunk(inode, ChunkIndex::of_offset(at))
        {
            return;
        }
        let ranges = self.unfetched_ranges(inode, layout, sequential_get_range(at));
        if !ranges.is_empty() && self.has_room_for_hint() {
            ranges
                .into_iter()
                .for_each(|range| self.fetch_with_one_get(inode, layout, range, None));
        }
    }

    fn has_room_for_hint(&self) -> bool {
        let space = self.store.stats();
        if space.free_bytes >= space.capacity_bytes / CAPACITY_TO_FREE_RATIO_WHEN_FULL {
            return true;
        }
        let is_hinted = |fill: &&CacheFillTask<B>| {
            fill.is_unrequested && fill.purpose() != FetchPurpose::Prefetch
        };
        let on_the_way = self.cache_fills.tasks.values().filter(is_hinted).map(|f| f.byte_range());
        let unread = on_the_way.map(|range| range.end - range.start).sum::<u64>()
            + self.store.bytes_read_ahead();
        let room = space.capacity_bytes / CAPACITY_TO_UNREAD_HINTS_RATIO;
        unread + SEQUENTIAL_GET_BYTES <= room.min(UNREAD_HINT_BYTES_MAX)
    }
}
