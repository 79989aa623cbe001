//! Remembers key ranges that contain only tombstones, so that scans can skip them.
//!
//! The state machine uses some key ranges as queues: dirty inodes, notifications to data nodes, S3
//! keys to delete. Entries are removed from the front, and leave tombstones in memory until the
//! next write to disk. Each read of a queue's head would step over all these tombstones.
//!
//! So the first such scan records the range that it found empty. Writing a key in that range
//! shortens the range.

use ebb_rpc::Mutex;

/// Maximum number of tombstone ranges that are remembered. Tombstones pile up at the head of each
/// queue in the key-value store, such as the list of dirty inodes. Each queue needs one range, and
/// there are only a few queues.
const TOMBSTONE_RANGES_MAX: usize = 16;
/// Minimum number of tombstones that a scan must step over before their key range is remembered.
const TOMBSTONES_PER_RANGE_MIN: usize = if cfg!(test) { 2 } else { 32 };

/// A range of keys that holds only tombstones: no key `k` with `start <= k < end` exists.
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
        let skips = self.0.lock();
        let over = |s: &&TombstoneRange| s.start.as_slice() <= start && start < s.end.as_slice();
        skips.iter().find(over).map(|s| s.end.clone())
    }

    /// Remembers that a forward scan found no live key from `start` up to `first_live_key`, so that
    /// later scans can skip this range.
    ///
    /// - `first_live_key` is the first live key, or the scan's end if there was none.
    /// - `tombstone_count` is the number of tombstones that the scan stepped over. A few aren't
    ///   worth a new range.
    /// - `skipped_range_end` is the end of the known range that the scan skipped at its start, if
    ///   any. That range is extended, and no new range is added.
    pub(super) fn record_scan(
        &self,
        start: &[u8],
        skipped_range_end: Option<&[u8]>,
        tombstone_count: usize,
        first_live_key: &[u8],
    ) {
        if tombstone_count < if skipped_range_end.is_some() { 1 } else { TOMBSTONES_PER_RANGE_MIN }
        {
            return;
        }
        let mut skips = self.0.lock();
        if let Some(known) = skipped_range_end.and_then(|j| skips.iter_mut().find(|s| s.end == j)) {
            known.end = first_live_key.to_vec();
            return;
        }
        // Drops the oldest range.
        if skips.len() == TOMBSTONE_RANGES_MAX {
            skips.remove(0);
        }
        skips.push(TombstoneRange { start: start.to_vec(), end: first_live_key.to_vec() });
    }

    /// Notes that `key` now exists. If the key lies in a remembered range of tombstones, cuts the
    /// range off before the key, so that scans don't skip the key.
    pub(super) fn record_live_key(&mut self, key: &[u8]) {
        for s in self.0.get_mut() {
            // Do a cheap check of the first byte before comparing whole keys. That byte identifies
            // the kind of record, so it rules out most keys that aren't in the range `s`.
            let may_be_in = s.start.first() <= key.first() && key.first() <= s.end.first();
            if may_be_in && s.start.as_slice() <= key && key < s.end.as_slice() {
                s.end = key.to_vec();
            }
        }
    }
}
