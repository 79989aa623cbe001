//! Manages the device's capacity: keeps a part of it free, reserves a part for files that are not
//! in jobs (R90), and forgets the minimum generations of files that have no data here (R96).

use super::{Buffer, Core};
use ebb_dataplane_protocol::control::JOB_WRITE_SPACE_PRESSURE_MAX;
use ebb_dataplane_protocol::{ClusterMap, CoreRef, MapVersion};
use ebb_store::StoreStats;

/// While there is clean data to evict, one part in this many of the capacity is kept free.
const FREE_SPACE_TARGET_DIVISOR: u64 = 32;
/// The upper limit of that free part.
const FREE_SPACE_TARGET_BYTES_MAX: u64 = 256 << 20;
/// The time between two checks of the free space, in ms.
const SPACE_CHECK_INTERVAL_MS: u64 = 20;

impl<B: Buffer> Core<B> {
    /// Whether writes of jobs must wait for space (R90). The limit is lifted while other files fill
    /// the whole device, because a job would then wait until their writers are done.
    pub(crate) fn should_throttle_job_writes(&self) -> bool {
        self.now_ms >= self.space_reclaim.max_space_pressure_until_ms
            && self.store.unevictable_permille() > JOB_WRITE_SPACE_PRESSURE_MAX
    }

    /// See `CoreStats::pressure_permille`.
    pub(crate) fn space_pressure_permille(&self, s: &StoreStats) -> u16 {
        if self.now_ms < self.space_reclaim.max_space_pressure_until_ms {
            1000
        } else {
            s.dirty_permille()
        }
    }

    /// Each file that was written here leaves its minimum generation in the index, even after its
    /// data is evicted. If these entries fill the index, the core requests new primary terms for
    /// its groups. Then it can forget the entries.
    pub(crate) fn build_new_primary_terms_request(&self) -> Option<(CoreRef, MapVersion)> {
        let settled = self
            .space_reclaim
            .dataless_inode_cleanup_ticket
            .is_none_or(|ticket| self.store.is_durable(ticket));
        let me = self
            .map_view
            .local_core()
            .filter(|_| settled && self.store.has_too_many_dataless_inodes())?;
        Some((me, self.map_view.map_version()))
    }

    /// Forgets the empty scopes if all primary terms are new. Called with each map, before any
    /// request is served under it. This is safe: each grant that such a scope would refuse was made
    /// under the map `before` or an older one, and a newer term refuses that grant anyway (R26).
    pub(crate) fn forget_dataless_inodes(&mut self, previous_map: Option<&ClusterMap>) {
        let Some(previous_map) =
            previous_map.filter(|map| map.version < self.map_view.map_version())
        else {
            return;
        };
        // If the journal is busy, the core requests new terms again.
        if self.map_view.are_all_primary_terms_newer_than(previous_map.version)
            && let Ok(Some(ticket)) = self.store.forget_dataless_inodes()
        {
            self.space_reclaim.dataless_inode_cleanup_ticket = Some(ticket);
        }
    }

    pub(crate) fn on_eviction_durable(&mut self) {
        self.space_reclaim.is_evicting = false;
        self.should_retry_waiting_writes = true;
    }

    /// Evicts before the space is needed.
    pub(crate) fn evict_if_free_space_low(&mut self) {
        if self.space_reclaim.is_evicting
            || self.store.has_device_failed()
            || self.now_ms < self.space_reclaim.next_free_space_check_at_ms
        {
            return;
        }
        self.space_reclaim.next_free_space_check_at_ms = self.now_ms + SPACE_CHECK_INTERVAL_MS;
        let s = self.store.stats();
        let wanted =
            (s.capacity_bytes / FREE_SPACE_TARGET_DIVISOR).min(FREE_SPACE_TARGET_BYTES_MAX);
        // Also counts freed bytes that still wait for readers or for the journal.
        if s.clean_bytes > 0 && s.free_bytes + s.deferred_free_bytes < wanted {
            self.space_reclaim.start_eviction(wanted - s.free_bytes, &mut self.store, &mut self.io);
        }
    }
}
