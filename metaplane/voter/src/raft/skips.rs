//! Remembers ranges of removed keys, so that scans skip them.
//!
//! Queues (dirty inodes, notices, keys with work) are emptied from the front. Until the table has
//! dropped the removed keys, every read of the next entry would step over all their tombstones.
//! After one such scan, the range without a live key is remembered. Setting a key in the range
//! shortens it.

use std::sync::{Mutex, PoisonError};

/// Most ranges remembered. There are only a few queues.
const SKIPS_MAX: usize = 16;
/// Shorter ranges aren't worth remembering.
const DEAD_MIN: usize = if cfg!(test) { 2 } else { 32 };

/// No key `k` with `start <= k < first` is live.
struct Skip {
    start: Vec<u8>,
    first: Vec<u8>,
}

/// The remembered ranges.
#[derive(Default)]
pub(super) struct Skips(Mutex<Vec<Skip>>);

impl Skips {
    /// The key at which a scan from `start` may begin instead.
    pub(super) fn skip_to(&self, start: &[u8]) -> Option<Vec<u8>> {
        let skips = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let over = |s: &&Skip| s.start.as_slice() <= start && start < s.first.as_slice();
        skips.iter().find(over).map(|s| s.first.clone())
    }

    /// Records that a scan from `start` found `dead` removed keys before `first`, which is the
    /// first live key or the scan's end. `jumped`: the key at which [`Skips::skip_to`] let it
    /// begin.
    pub(super) fn record_scan(
        &self,
        start: &[u8],
        jumped: Option<&[u8]>,
        dead: usize,
        first: &[u8],
    ) {
        if dead < if jumped.is_some() { 1 } else { DEAD_MIN } {
            return;
        }
        let mut skips = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = jumped.and_then(|j| skips.iter_mut().find(|s| s.first == j)) {
            known.first = first.to_vec();
            return;
        }
        // Drops the oldest range.
        if skips.len() == SKIPS_MAX {
            skips.remove(0);
        }
        skips.push(Skip { start: start.to_vec(), first: first.to_vec() });
    }

    /// Records that a key is live now.
    pub(super) fn set(&mut self, key: &[u8]) {
        for s in self.0.get_mut().unwrap_or_else(PoisonError::into_inner) {
            // The key's first byte names its table, which mostly is another one.
            let may_be_in = s.start.first() <= key.first() && key.first() <= s.first.first();
            if may_be_in && s.start.as_slice() <= key && key < s.first.as_slice() {
                s.first = key.to_vec();
            }
        }
    }
}
