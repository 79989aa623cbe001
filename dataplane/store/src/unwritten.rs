//! Tracks the part of a new device file that was never written.
//!
//! The first write to preallocated space is up to three times as slow as a later write, because the
//! underlying file system has to journal it. So a background thread fills a new device file with
//! zeros, from the front, in regions of 4 MiB.
//!
//! The store doesn't wait for that thread. The store first uses the regions that are already
//! zeroed. If it needs more, it takes unwritten regions from the back of the file. The thread and
//! the store never take the same unwritten region.
//!
//! The thread stays at most 2 GiB ahead of the store, so a large device that is hardly used isn't
//! worn by zeros.

use crate::types::{BLOCK_SIZE, CHUNK_BLOCKS};
use std::ops::Range;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

const ZERO_FILL_REGION_BYTES: u64 = CHUNK_BLOCKS as u64 * BLOCK_SIZE as u64;
/// Maximum number of zeroed bytes that the store has not asked for yet.
const ZERO_FILL_LEAD_BYTES_MAX: u64 = 2 << 30;

/// The never-written 4 MiB regions of a new device file. The zero-filling thread takes regions from
/// the front, and the store's allocator from the back.
#[derive(Debug)]
pub struct ZeroFillProgress {
    /// The byte range of the device's data area. Zero-filling divides it into regions of 4 MiB,
    /// numbered from its start.
    device_byte_range: Range<u64>,
    /// The numbers of the never-written 4 MiB regions that are still unclaimed, as a range: the
    /// start is in the low 32 bits, and the end in the high 32 bits. The zero-filling thread claims
    /// regions at the start, and the block allocator at the end.
    packed_unclaimed_region_range: AtomicU64,
    /// The number of the first 4 MiB region of the device file that the zero-filling thread has not
    /// finished yet.
    first_region_not_yet_zeroed: AtomicU32,
    /// The number of the first region that the block allocator has not taken over from the thread.
    first_region_not_yet_taken: AtomicU32,
    /// Number of journal batches that the store wrote since
    /// [`Self::take_journal_batches_since_poll`] was last called.
    journal_batches_since_last_poll: AtomicU32,
}

impl ZeroFillProgress {
    pub(crate) fn new(bytes: Range<u64>, regions: Range<usize>) -> Self {
        let (from, to) = (regions.start as u32, regions.end as u32);
        Self {
            device_byte_range: bytes,
            packed_unclaimed_region_range: AtomicU64::new(u64::from(to) << 32 | u64::from(from)),
            first_region_not_yet_zeroed: AtomicU32::new(from),
            first_region_not_yet_taken: AtomicU32::new(from),
            journal_batches_since_last_poll: AtomicU32::new(0),
        }
    }

    /// Claims one never-written 4 MiB region of the device file, and returns its number. Takes the
    /// lowest unclaimed region if `is_lowest` is set, and else the highest. Returns `None` if all
    /// regions are claimed.
    fn claim_lowest_or_highest_region(&self, is_lowest: bool) -> Option<u32> {
        let taken = self.packed_unclaimed_region_range.try_update(
            Ordering::AcqRel,
            Ordering::Acquire,
            |both| {
                let (from, to) = (both as u32, (both >> 32) as u32);
                (from < to).then_some(if is_lowest { both + 1 } else { both - (1 << 32) })
            },
        );
        let both = taken.ok()?;
        Some(if is_lowest { both as u32 } else { (both >> 32) as u32 - 1 })
    }

    /// The next bytes of the device to fill with zeros. Nothing else writes there until
    /// [`Self::finish_zeroing_range`] is called. `None`: no region is left.
    pub fn claim_next_range_to_zero(&self) -> Option<Range<u64>> {
        let at = self.device_byte_range.start
            + u64::from(self.claim_lowest_or_highest_region(true)?) * ZERO_FILL_REGION_BYTES;
        Some(at..(at + ZERO_FILL_REGION_BYTES).min(self.device_byte_range.end))
    }
    /// Reports that the zero-filling thread is done with the device range that
    /// [`Self::claim_next_range_to_zero`] returned last. Call this also if writing the zeros
    /// failed, so that the store can use the range.
    pub fn finish_zeroing_range(&self) {
        self.first_region_not_yet_zeroed.fetch_add(1, Ordering::Release);
    }
    /// Whether so many zeroed regions wait for the store that the thread should pause.
    pub fn is_far_enough_ahead(&self) -> bool {
        let taken = self.first_region_not_yet_taken.load(Ordering::Acquire);
        let waiting = self.first_region_not_yet_zeroed.load(Ordering::Acquire) - taken;
        u64::from(waiting) * ZERO_FILL_REGION_BYTES >= ZERO_FILL_LEAD_BYTES_MAX
    }
    /// Returns the number of journal batches that the store wrote since the last call. The
    /// zero-filling thread slows down if there are many.
    pub fn take_journal_batches_since_poll(&self) -> u32 {
        self.journal_batches_since_last_poll.swap(0, Ordering::Relaxed)
    }
    pub(crate) fn record_journal_batch_for_throttle(&self) {
        self.journal_batches_since_last_poll.fetch_add(1, Ordering::Relaxed);
    }
    /// Returns the total size, in bytes, of the never-written regions that are still to be filled
    /// with zeros. Regions that the zero-filling thread or the block allocator has already claimed
    /// don't count.
    pub fn remaining_bytes_to_zero(&self) -> u64 {
        let both = self.packed_unclaimed_region_range.load(Ordering::Acquire);
        u64::from((both >> 32) as u32 - both as u32) * ZERO_FILL_REGION_BYTES
    }

    /// Hands the zeroed regions to the block allocator. Returns the next region's number.
    pub(crate) fn take_zeroed_regions(&self) -> usize {
        let end = self.first_region_not_yet_zeroed.load(Ordering::Acquire);
        self.first_region_not_yet_taken.store(end, Ordering::Release);
        end as usize
    }
    pub(crate) fn claim_highest_unzeroed_region(&self) -> Option<usize> {
        self.claim_lowest_or_highest_region(false).map(|region| region as usize)
    }
}
