//! The part of a new device file that was never written.
//!
//! A file system journals the first write to reserved space, which makes it up to three times as
//! slow as a later one. So a background writer fills a new file with zeros, from the front. The
//! store doesn't wait for it: it uses the written regions, and if it needs more, it takes unwritten
//! regions from the back. No region is ever taken by both.

use crate::types::{BLOCK_SIZE, CHUNK_BLOCKS};
use std::ops::Range;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

const ZERO_FILL_REGION_BYTES: u64 = CHUNK_BLOCKS as u64 * BLOCK_SIZE as u64;

/// The never-written 4 MiB regions of a new device file. The zero-filling thread takes regions from
/// the front, and the store's allocator from the back.
#[derive(Debug)]
pub struct ZeroFillProgress {
    /// The byte range of the device that is divided into regions; region 0 begins at its start.
    device_byte_range: Range<u64>,
    /// The range of regions that neither the zero-filling thread nor the allocator has taken. The
    /// low 32 bits are its start, the high 32 bits its end.
    packed_remaining_region_range: AtomicU64,
    /// The zero-filling thread has finished all regions before the one with this number.
    first_unwritten_region: AtomicU32,
    /// Number of journal batches that the store wrote since [`Self::take_journal_batch_count`] was last called.
    recent_journal_batch_count: AtomicU32,
}

impl ZeroFillProgress {
    pub(crate) fn new(bytes: Range<u64>, regions: Range<usize>) -> Self {
        let (from, to) = (regions.start as u32, regions.end as u32);
        Self {
            device_byte_range: bytes,
            packed_remaining_region_range: AtomicU64::new(u64::from(to) << 32 | u64::from(from)),
            first_unwritten_region: AtomicU32::new(from),
            recent_journal_batch_count: AtomicU32::new(0),
        }
    }

    /// Takes a region from the front or the back, if one is left.
    fn claim_front_or_back_region(&self, front: bool) -> Option<u32> {
        let taken = self.packed_remaining_region_range.fetch_update(
            Ordering::AcqRel,
            Ordering::Acquire,
            |both| {
                let (from, to) = (both as u32, (both >> 32) as u32);
                (from < to).then_some(if front { both + 1 } else { both - (1 << 32) })
            },
        );
        let both = taken.ok()?;
        Some(if front { both as u32 } else { (both >> 32) as u32 - 1 })
    }

    /// The next bytes of the device to fill with zeros. Nothing else writes there until
    /// [`Self::finish_zeroing_range`] is called. `None`: no region is left.
    pub fn claim_next_range_to_zero(&self) -> Option<Range<u64>> {
        let at = self.device_byte_range.start
            + u64::from(self.claim_front_or_back_region(true)?) * ZERO_FILL_REGION_BYTES;
        Some(at..(at + ZERO_FILL_REGION_BYTES).min(self.device_byte_range.end))
    }
    /// Reports that the range that [`Self::claim_next_range_to_zero`] returned last was written, or given up.
    pub fn finish_zeroing_range(&self) {
        self.first_unwritten_region.fetch_add(1, Ordering::Release);
    }
    /// Returns the number of journal batches that the store wrote since the last call. The
    /// zero-filling thread slows down if there are many.
    pub fn take_journal_batch_count(&self) -> u32 {
        self.recent_journal_batch_count.swap(0, Ordering::Relaxed)
    }
    pub(crate) fn count_journal_batch(&self) {
        self.recent_journal_batch_count.fetch_add(1, Ordering::Relaxed);
    }
    /// Returns the bytes of the regions that neither the zero-filling thread nor the allocator has
    /// taken yet.
    pub fn remaining_bytes_to_zero(&self) -> u64 {
        let both = self.packed_remaining_region_range.load(Ordering::Acquire);
        u64::from((both >> 32) as u32 - both as u32) * ZERO_FILL_REGION_BYTES
    }

    pub(crate) fn first_unwritten_region(&self) -> usize {
        self.first_unwritten_region.load(Ordering::Acquire) as usize
    }
    pub(crate) fn claim_last_region_for_allocator(&self) -> Option<usize> {
        self.claim_front_or_back_region(false).map(|region| region as usize)
    }
}
