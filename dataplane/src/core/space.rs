//! Space for writes: evicts clean data before a write is refused (`NoSpace`, I11). `capacity.rs`
//! evicts earlier, to keep a part of the device free.

use super::buffer::Buffer;
use super::io::IoTracker;
use super::pending::DurabilityWaiter;
use ebb_store::{JournalTicket, Store};

/// Minimum number of bytes that one eviction frees, so that it makes space for several writes.
const BYTES_PER_EVICTION_MIN: u64 = 8 << 20;
/// How long a refused write counts as pressure, in ms: a few heartbeats.
const SPACE_PRESSURE_AFTER_REFUSAL_MS: u64 = 2_000;

#[derive(Default)]
pub(crate) struct SpaceReclaimState {
    /// An eviction is in the journal.
    pub(super) is_evicting: bool,
    /// When to check the free space again. The check is too expensive for every turn.
    pub(super) next_free_space_check_at_ms: u64,
    /// Until this time a refused write counts as pressure.
    pub(super) max_space_pressure_until_ms: u64,
    /// The last record that forgets empty scopes.
    pub(super) dataless_inode_cleanup_ticket: Option<JournalTicket>,
    pub(super) evicted_bytes: u64,
}

impl SpaceReclaimState {
    /// Starts evicting clean data to free at least `needed` bytes. Returns `false` if nothing can
    /// be evicted.
    pub(crate) fn start_eviction<B: Buffer>(
        &mut self,
        needed: u64,
        store: &mut Store,
        io: &mut IoTracker<B>,
    ) -> bool {
        if self.is_evicting {
            return true;
        }
        match store.evict_clean_bytes(needed.max(BYTES_PER_EVICTION_MIN)) {
            Ok(Some((bytes, ticket))) => {
                self.is_evicting = true;
                self.evicted_bytes += bytes;
                io.wait_until_durable(ticket, DurabilityWaiter::Space);
                true
            }
            Ok(None) => false,
            // The journal has no room for the eviction's records right now. Report that space is
            // coming, so that the write waits and retries.
            Err(ebb_store::ControlError::Wait(_)) => true,
            Err(_) => false,
        }
    }

    /// Records that a write was refused for lack of space. The core then reports maximum space
    /// pressure, since only flushes can free space now.
    pub(crate) fn record_refused_write(&mut self, now_ms: u64) {
        self.max_space_pressure_until_ms = now_ms + SPACE_PRESSURE_AFTER_REFUSAL_MS;
    }
}
