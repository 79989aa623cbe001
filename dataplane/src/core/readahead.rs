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

use super::Buffer;
use super::parts::CacheFiller;
use ebb_dataplane_protocol::hash::HashMap;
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
/// Maximum number of ranges of 8 MiB that were fetched for hints, and are not read yet.
const UNREAD_HINTS_MAX: usize = 4096;
/// On a full device, those ranges may take 1/32 of the capacity. That is less than the shortest of
/// the store's eviction queues holds.
const CAPACITY_TO_UNREAD_HINTS_RATIO: u64 = 32;
/// A device counts as full if less than 1/8 of it is free.
const CAPACITY_TO_FREE_RATIO_WHEN_FULL: u64 = 8;
/// After this many ms, a hinted range no longer counts as unread: its reader has probably stopped.
const UNREAD_HINT_TTL_MS: u64 = 60_000;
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
    /// When each unread hinted range was requested, in ms. The key is the file, and the range's
    /// offset divided by 8 MiB.
    unread_hints: HashMap<(InodeId, u64), u64>,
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

    /// Records that a sequential reader has reached the offset `at` of a file.
    pub(crate) fn record_sequential_read(&mut self, inode: InodeId, at: u64) {
        self.unread_hints.remove(&(inode, at / SEQUENTIAL_GET_BYTES));
    }

    /// Stops all readahead for a while, because fetched blocks could not be cached.
    pub(super) fn pause(&mut self, now_ms: u64) {
        self.paused_until_ms = now_ms + READAHEAD_PAUSE_MS;
    }

    /// Counts the 8 MiB around the offset `at` as unread. Returns `false` if `limit` ranges are
    /// unread already.
    fn try_add_unread_hint(&mut self, inode: InodeId, at: u64, limit: usize, now_ms: u64) -> bool {
        if self.unread_hints.len() >= limit {
            self.unread_hints.retain(|_, since_ms| now_ms < *since_ms + UNREAD_HINT_TTL_MS);
        }
        let fits = self.unread_hints.len() < limit;
        if fits {
            self.unread_hints.insert((inode, at / SEQUENTIAL_GET_BYTES), now_ms);
        }
        fits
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
        let group = self.map_view.pg_of(inode, ChunkIndex::of_offset(at));
        if self.now_ms < readahead.paused_until_ms
            || group.and_then(|pg| self.map_view.epoch_if_primary(pg)).is_none()
        {
            return;
        }
        let ranges = self.unfetched_ranges(inode, layout, sequential_get_range(at));
        if ranges.is_empty() {
            return;
        }
        let space = self.store.stats();
        let mut limit = UNREAD_HINTS_MAX;
        if space.free_bytes < space.capacity_bytes / CAPACITY_TO_FREE_RATIO_WHEN_FULL {
            let bytes = space.capacity_bytes / CAPACITY_TO_UNREAD_HINTS_RATIO;
            limit = limit.min((bytes / SEQUENTIAL_GET_BYTES) as usize);
        }
        if self.cache_fills.readahead.try_add_unread_hint(inode, at, limit, self.now_ms) {
            ranges
                .into_iter()
                .for_each(|range| self.fetch_with_one_get(inode, layout, range, None));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_hints_are_limited_until_they_are_read_or_old() {
        let (mut state, file) = (ReadaheadState::default(), InodeId(1));
        let hint = |state: &mut ReadaheadState, number: u64, now_ms| {
            state.try_add_unread_hint(file, number * SEQUENTIAL_GET_BYTES, 2, now_ms)
        };
        assert!(hint(&mut state, 0, 0) && hint(&mut state, 1, 0) && !hint(&mut state, 2, 0));
        state.record_sequential_read(file, 4096);
        assert!(hint(&mut state, 2, 0) && !hint(&mut state, 3, UNREAD_HINT_TTL_MS - 1));
        assert!(hint(&mut state, 3, UNREAD_HINT_TTL_MS));
    }
}
