//! Space for writes: evicts clean data before a write is refused (`NoSpace`, I11), reserves a part
//! of the device for files that are not in jobs (R90), and forgets the minimum generations of files
//! that have no data here (R96).

use super::io::Io;
use super::{Buffer, Core, Waiter};
use ebb_dataplane_protocol::control::JOBS_PERMILLE_MAX;
use ebb_dataplane_protocol::{ClusterMap, CoreRef, MapVersion};
use ebb_store::{Store, StoreStats, Ticket};

/// Minimum number of bytes that one eviction frees, so that it makes space for several writes.
const EVICT_BYTES_MIN: u64 = 8 << 20;
/// While there is clean data to evict, the core keeps its capacity divided by this number free.
const FREE_SPACE_DIVISOR: u64 = 32;
/// Maximum number of bytes that the core keeps free by evicting in advance.
const FREE_TARGET_BYTES_MAX: u64 = 256 << 20;
/// The time between two checks of the free space, in ms.
const SPACE_CHECK_INTERVAL_MS: u64 = 20;
/// How long the core reports maximum space pressure after it refused a write for lack of space, in
/// ms. This spans a few heartbeats.
const PRESSURE_AFTER_REFUSAL_MS: u64 = 2_000;

#[derive(Default)]
pub(crate) struct Space {
    /// Whether the journal records of an eviction are appended but not durable yet.
    is_evicting: bool,
    /// When to check the free space again. The check is too expensive for every turn.
    next_check_at_ms: u64,
    /// Until this time the core reports maximum space pressure, because it recently refused a write
    /// for lack of space.
    pressure_until_ms: u64,
    /// The ticket of the newest journal record that removes the index entries of inodes without
    /// data.
    forget_scopes_ticket: Option<Ticket>,
    pub(super) evicted_bytes: u64,
}

impl Space {
    /// Starts evicting clean data to free at least `needed` bytes. Returns `false` if nothing can
    /// be evicted.
    pub(crate) fn evict_to_free<B: Buffer>(
        &mut self,
        needed: u64,
        store: &mut Store,
        io: &mut Io<B>,
    ) -> bool {
        if self.is_evicting {
            return true;
        }
        match store.evict(needed.max(EVICT_BYTES_MIN)) {
            Ok(Some((bytes, ticket))) => {
                self.is_evicting = true;
                self.evicted_bytes += bytes;
                io.wait_ticket(ticket, Waiter::Space);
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
        self.pressure_until_ms = now_ms + PRESSURE_AFTER_REFUSAL_MS;
    }
}

impl<B: Buffer> Core<B> {
    /// Whether writes that are flagged as a job's must wait for space, because the rest of the
    /// device is reserved for other files (R90). The limit is lifted while other files fill the
    /// whole device, because a job would then wait until their writers are done.
    pub(crate) fn is_full_for_jobs(&self) -> bool {
        self.now_ms >= self.space.pressure_until_ms
            && self.store.taken_permille() > JOBS_PERMILLE_MAX
    }

    /// Returns how much of the space for dirty data is used, in thousandths; 1000 if a write was
    /// recently refused for lack of space.
    pub(crate) fn pressure_permille(&self, s: &StoreStats) -> u16 {
        if self.now_ms < self.space.pressure_until_ms { 1000 } else { s.dirty_permille() }
    }

    /// Returns a request for new primary terms if the index has too many entries of inodes without
    /// data. Each file that was written here leaves such an entry, with its minimum write
    /// generation, even after its data is evicted. New terms invalidate all older grants, so the
    /// entries can then be removed.
    pub(crate) fn request_new_terms(&self) -> Option<(CoreRef, MapVersion)> {
        let settled =
            self.space.forget_scopes_ticket.is_none_or(|ticket| self.store.is_durable(ticket));
        let me = self.placement.me().filter(|_| settled && self.store.has_many_empty_scopes())?;
        Some((me, self.placement.version()))
    }

    /// Removes the index entries of inodes without data, if all of this core's primary terms began
    /// after the cluster map `before`. Called with each new map, before any request is served under
    /// it. This is safe: such an entry only serves to refuse grants from `before` or an older map,
    /// and a newer term refuses those grants anyway (R26).
    pub(crate) fn forget_empty_scopes(&mut self, before: Option<&ClusterMap>) {
        let Some(before) = before.filter(|map| map.version < self.placement.version()) else {
            return;
        };
        // If the journal has no room now, the entries stay, and the core will request new primary
        // terms again.
        if self.placement.all_terms_began_after(before.version)
            && let Ok(Some(ticket)) = self.store.forget_empty_scopes()
        {
            self.space.forget_scopes_ticket = Some(ticket);
        }
    }

    pub(crate) fn on_eviction_durable(&mut self) {
        self.space.is_evicting = false;
        self.retry_waiting_writes = true;
    }

    /// Evicts clean data in the background when free space runs low, so that writes need not wait
    /// for an eviction.
    pub(crate) fn evict_in_advance(&mut self) {
        if self.space.is_evicting
            || self.store.failed()
            || self.now_ms < self.space.next_check_at_ms
        {
            return;
        }
        self.space.next_check_at_ms = self.now_ms + SPACE_CHECK_INTERVAL_MS;
        let s = self.store.stats();
        let wanted = (s.capacity_bytes / FREE_SPACE_DIVISOR).min(FREE_TARGET_BYTES_MAX);
        // Count freed bytes that still wait for running reads to end as free. Otherwise more would
        // be evicted than is needed.
        if s.clean_bytes > 0 && s.free_bytes + s.waiting_bytes < wanted {
            self.space.evict_to_free(wanted - s.free_bytes, &mut self.store, &mut self.io);
        }
    }
}
