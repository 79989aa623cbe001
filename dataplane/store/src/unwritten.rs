//! The part of a new device file that was never written.
//!
//! A file system journals the first write to reserved space, which makes it up to three times as
//! slow as a later one. So a background writer fills a new file with zeros, from the front. The
//! store doesn't wait for it: it uses the written regions, and if it needs more, it takes unwritten
//! regions from the back. No region is ever taken by both.

use crate::types::{BLOCK, CHUNK_BLOCKS};
use std::ops::Range;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

const REGION_BYTES: u64 = CHUNK_BLOCKS as u64 * BLOCK as u64;

/// The never-written 4 MiB regions of a new device file. The zero-filling thread takes regions from
/// the front, and the store's allocator from the back.
#[derive(Debug)]
pub struct Unwritten {
    /// The byte range of the device that is divided into regions; region 0 begins at its start.
    device_range: Range<u64>,
    /// The range of regions that neither the zero-filling thread nor the allocator has taken. The
    /// low 32 bits are its start, the high 32 bits its end.
    untaken_regions: AtomicU64,
    /// The zero-filling thread has finished all regions before the one with this number.
    first_unwritten_region: AtomicU32,
    /// Number of journal batches that the store wrote since [`Self::batches`] was last called.
    recent_batches: AtomicU32,
}

impl Unwritten {
    pub(crate) fn new(bytes: Range<u64>, regions: Range<usize>) -> Self {
        let (from, to) = (regions.start as u32, regions.end as u32);
        Self {
            device_range: bytes,
            untaken_regions: AtomicU64::new(u64::from(to) << 32 | u64::from(from)),
            first_unwritten_region: AtomicU32::new(from),
            recent_batches: AtomicU32::new(0),
        }
    }

    /// Takes a region from the front or the back, if one is left.
    fn take_region(&self, front: bool) -> Option<u32> {
        let taken =
            self.untaken_regions.fetch_update(Ordering::AcqRel, Ordering::Acquire, |both| {
                let (from, to) = (both as u32, (both >> 32) as u32);
                (from < to).then_some(if front { both + 1 } else { both - (1 << 32) })
            });
        let both = taken.ok()?;
        Some(if front { both as u32 } else { (both >> 32) as u32 - 1 })
    }

    /// The next bytes of the device to fill with zeros. Nothing else writes there until
    /// [`Self::written`] is called. `None`: no region is left.
    pub fn next(&self) -> Option<Range<u64>> {
        let at = self.device_range.start + u64::from(self.take_region(true)?) * REGION_BYTES;
        Some(at..(at + REGION_BYTES).min(self.device_range.end))
    }
    /// Reports that the range that [`Self::next`] returned last was written, or given up.
    pub fn written(&self) {
        self.first_unwritten_region.fetch_add(1, Ordering::Release);
    }
    /// Returns the number of journal batches that the store wrote since the last call. The
    /// zero-filling thread slows down if there are many.
    pub fn batches(&self) -> u32 {
        self.recent_batches.swap(0, Ordering::Relaxed)
    }
    pub(crate) fn record_batch_written(&self) {
        self.recent_batches.fetch_add(1, Ordering::Relaxed);
    }
    /// Returns the bytes of the regions that neither the zero-filling thread nor the allocator has
    /// taken yet.
    pub fn left(&self) -> u64 {
        let both = self.untaken_regions.load(Ordering::Acquire);
        u64::from((both >> 32) as u32 - both as u32) * REGION_BYTES
    }

    pub(crate) fn first_unwritten(&self) -> usize {
        self.first_unwritten_region.load(Ordering::Acquire) as usize
    }
    pub(crate) fn take_last_region(&self) -> Option<usize> {
        self.take_region(false).map(|region| region as usize)
    }
}
