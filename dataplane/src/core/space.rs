//! Space for writes: evicts clean data before a write is refused (`NoSpace`, I11). `capacity.rs`
//! evicts earlier, to keep a part of the device free.

use super::buffer::Buffer;
use super::io::Io;
use super::pending::Waiter;
use ebb_store::{Store, Ticket};

/// The minimum that one eviction frees, so that it makes space for several writes.
const EVICT_BYTES_MIN: u64 = 8 << 20;
/// How long a refused write counts as pressure, in ms: a few heartbeats.
const REFUSED_MS: u64 = 2_000;

#[derive(Default)]
pub(crate) struct Space {
    /// An eviction is in the journal.
    pub(super) evicting: bool,
    /// When to check the free space again. The check is too expensive for every turn.
    pub(super) check_at_ms: u64,
    /// Until this time a refused write counts as pressure.
    pub(super) refused_until_ms: u64,
    /// The last record that forgets empty scopes.
    pub(super) forgetting: Option<Ticket>,
    pub(super) evicted_bytes: u64,
}

impl Space {
    /// Makes space for a write. `false`: there is no clean data left.
    pub(crate) fn evict_for<B: Buffer>(
        &mut self,
        needed: u64,
        store: &mut Store,
        io: &mut Io<B>,
    ) -> bool {
        if self.evicting {
            return true;
        }
        match store.evict(needed.max(EVICT_BYTES_MIN)) {
            Ok(Some((bytes, ticket))) => {
                self.evicting = true;
                self.evicted_bytes += bytes;
                io.wait_ticket(ticket, Waiter::Space);
                true
            }
            Ok(None) => false,
            // The eviction waits for a batch, like the write that needs it.
            Err(ebb_store::ControlError::Wait(_)) => true,
            Err(_) => false,
        }
    }

    /// A write was refused: only flushes can make space now.
    pub(crate) fn refused(&mut self, now_ms: u64) {
        self.refused_until_ms = now_ms + REFUSED_MS;
    }
}
