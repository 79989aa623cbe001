//! Makes space for writes by evicting clean data, so that no write is refused with `NoSpace` while
//! clean data could still be dropped (I11). `capacity.rs` also starts evictions, before any write
//! needs the space, to keep a part of the device free.

use super::buffer::Buffer;
use super::io::IoTracker;
use super::pending::DurabilityWaiter;
use ebb_store::{JournalTicket, Store};

/// Minimum number of bytes that one eviction tries to free, so that it makes space for several
/// writes.
const BYTES_PER_EVICTION_MIN: u64 = 8 << 20;
/// For this many ms after a write was refused for lack of space, the core reports itself as
/// completely full of dirty data. The time spans a few heartbeats, so that the metadata plane hears
/// of it.
const REPORT_AS_FULL_DURATION_MS: u64 = 2_000;

#[derive(Default)]
pub(crate) struct SpaceReclaimState {
    /// Whether an eviction of clean data has started, and its journal record is not durable yet.
    /// Only one eviction runs at a time.
    pub(super) is_evicting: bool,
    /// When to check the device's free space again, in ms. The check is too expensive to run in
    /// every iteration of the event loop.
    pub(super) next_free_space_check_at_ms: u64,
    /// Until this time, in ms, the core reports itself as completely full of dirty data, because it
    /// recently refused a write for lack of space.
    pub(super) report_as_full_until_ms: u64,
    /// A cleanup removes files that have no data from the store's index. This is the number of the
    /// latest cleanup's journal record. No further cleanup is prepared until that record is
    /// durable.
    pub(super) last_inode_cleanup_ticket: Option<JournalTicket>,
    pub(super) evicted_bytes: u64,
}

impl SpaceReclaimState {
    /// Starts evicting clean data to free `needed` bytes, unless that space is coming already.
    /// Returns `false` if nothing can be evicted.
    pub(crate) fn start_eviction<B: Buffer>(
        &mut self,
        needed: u64,
        store: &mut Store,
        io: &mut IoTracker<B>,
    ) -> bool {
        // Evicted blocks are reused only after all earlier reads. Further evictions wouldn't help,
        // and one slow read would make them empty the cache.
        let bytes = needed.max(BYTES_PER_EVICTION_MIN);
        if self.is_evicting || store.stats().deferred_free_bytes >= bytes {
            return true;
        }
        match store.evict_clean_bytes(bytes) {
            Ok(Some((bytes, ticket))) => {
                self.is_evicting = true;
                self.evicted_bytes += bytes;
                io.wait_until_durable(ticket, DurabilityWaiter::Space);
                true
            }
            Ok(None) => false,
            // The journal has no room for the eviction's records right now. Report that space is
            // coming, so that the write waits and retries.
            Err(ebb_store::ControlOperationError::Wait(_)) => true,
            Err(_) => false,
        }
    }

    /// Records that a write was refused for lack of space. For the next two seconds, heartbeats
    /// report this core as completely full of dirty data (maximum space pressure). That makes the
    /// metadata plane flush to S3, which is now the only way to free space.
    pub(crate) fn record_refused_write(&mut self, now_ms: u64) {
        self.report_as_full_until_ms = now_ms + REPORT_AS_FULL_DURATION_MS;
    }
}
