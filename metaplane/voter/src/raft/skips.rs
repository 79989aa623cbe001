//! Remembers ranges of removed keys, so that scans skip them.
//!
//! The state's queues (dirty inodes, instructions to data nodes, S3 keys to delete) are emptied
//! from the front. Until the table on disk has dropped the removed keys, every read of the next
//! entry would step over all their tombstones. After one such scan, the range without a live key is
//! remembered. Setting a key in that range shortens the range.

use std::sync::{Mutex, PoisonError};

/// Maximum number of ranges of removed keys that are remembered. One range for each queue in the
/// state is enough, and there are few queues.
const TOMBSTONE_RANGES_MAX: usize = 16;
/// Minimum number of tombstones that a scan must step over before their key range is remembered.
const TOMBSTONES_PER_CACHED_RANGE_MIN: usize = if cfg!(test) { 2 } else { 32 };

/// A range of keys that holds only tombstones: no key `k` with `start <= k < first` exists.
struct TombstoneRange {
    start: Vec<u8>,
    end: Vec<u8>,
}

/// The key ranges that are known to hold only tombstones, which scans can skip.
#[derive(Default)]
pub(super) struct TombstoneRanges(Mutex<Vec<TombstoneRange>>);

impl TombstoneRanges {
    /// If `start` lies in a range of removed keys, returns the end of that range, where a scan may
    /// begin instead.
    pub(super) fn end_of_range_containing(&self, start: &[u8]) -> Option<Vec<u8>> {
        let skips = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let over = |s: &&TombstoneRange| s.start.as_slice() <= start && start < s.end.as_slice();
        skips.iter().find(over).map(|s| s.end.clone())
    }

    /// Records that a scan from `start` stepped over `dead` tombstones before `first`, which is the
    /// first live key or the scan's end. `jumped` is the key at which [`TombstoneRanges::end_of_range_containing`]
    /// let the scan begin, if any.
    pub(super) fn record_scan(
        &self,
        start: &[u8],
        jumped: Option<&[u8]>,
        dead: usize,
        first: &[u8],
    ) {
        if dead < if jumped.is_some() { 1 } else { TOMBSTONES_PER_CACHED_RANGE_MIN } {
            return;
        }
        let mut skips = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = jumped.and_then(|j| skips.iter_mut().find(|s| s.end == j)) {
            known.end = first.to_vec();
            return;
        }
        // Drops the oldest range.
        if skips.len() == TOMBSTONE_RANGES_MAX {
            skips.remove(0);
        }
        skips.push(TombstoneRange { start: start.to_vec(), end: first.to_vec() });
    }

    /// Records that a key was written, and shortens any range of removed keys that includes it.
    pub(super) fn record_live_key(&mut self, key: &[u8]) {
        for s in self.0.get_mut().unwrap_or_else(PoisonError::into_inner) {
            // A cheap first test: a key's first byte identifies its table, and most written keys
            // are in another table than the range.
            let may_be_in = s.start.first() <= key.first() && key.first() <= s.end.first();
            if may_be_in && s.start.as_slice() <= key && key < s.end.as_slice() {
                s.end = key.to_vec();
            }
        }
    }
}
