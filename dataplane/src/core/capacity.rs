//! Manages the space of a core's device and index:
//!
//! - Evicts clean data in advance, to keep some space free.
//! - Makes writes to temporary files (those of `ebb job run`) wait when space is low, so that other
//!   files can still be written (R90).
//! - Removes the index entries of files that have no data left here. Such an entry only serves to
//!   refuse outdated writes (R96).

use super::{Buffer, Core};
use ebb_dataplane_protocol::control::JOB_SPACE_PRESSURE_PERMILLE_MAX;
use ebb_dataplane_protocol::{ClusterMap, CoreRef, MapVersion};
use ebb_store::StoreStats;

/// Clean data is evicted in advance to keep 1/32 of the device's capacity free.
const CAPACITY_TO_FREE_TARGET_RATIO: u64 = 32;
/// Upper limit, in bytes, of the space that the core keeps free by evicting clean data in advance.
const FREE_SPACE_TARGET_BYTES_MAX: u64 = 256 << 20;
/// The time between two checks of the free space, in ms.
const SPACE_CHECK_INTERVAL_MS: u64 = 20;

/// Returns the bytes that a core keeps free by evicting clean data in advance.
pub(super) fn free_target_bytes(space: &StoreStats) -> u64 {
    (space.capacity_bytes / CAPACITY_TO_FREE_TARGET_RATIO).min(FREE_SPACE_TARGET_BYTES_MAX)
}

impl<B: Buffer> Core<B> {
    /// Whether writes to the temporary files of jobs must wait, to leave the last 10 % of the space
    /// to other files (R90).
    ///
    /// Returns `false` for a short time after any write was refused for lack of space. Otherwise a
    /// fast writer of other files could keep the space above 90 % full, and starve the jobs.
    pub(crate) fn should_throttle_job_writes(&self) -> bool {
        self.now_ms >= self.space_reclaim.report_as_full_until_ms
            && self.store.unevictable_permille() > JOB_SPACE_PRESSURE_PERMILLE_MAX
    }

    /// Returns how full of dirty data this core is, in thousandths, for
    /// `CoreStats::pressure_permille`. For a short time after a write was refused for lack of
    /// space, the result is always 1000.
    pub(crate) fn space_pressure_permille(&self, s: &StoreStats) -> u16 {
        if self.now_ms < self.space_reclaim.report_as_full_until_ms {
            1000
        } else {
            s.dirty_permille()
        }
    }

    /// Builds a request for new primary terms, in which the metadata leader reappoints this core as
    /// primary of its placement groups. Returns `None` unless the index has too many entries of
    /// files without data.
    ///
    /// Each file that was written here keeps an index entry, even after its data is evicted. The
    /// entry only serves to refuse writes under outdated signed access grants. A reappointed
    /// primary refuses all earlier grants anyway, so the core can then remove these entries.
    pub(crate) fn primary_term_renewal_request(&self) -> Option<(CoreRef, MapVersion)> {
        let settled = self
            .space_reclaim
            .last_inode_cleanup_ticket
            .is_none_or(|ticket| self.store.is_durable(ticket));
        let me = self
            .map_view
            .local_core()
            .filter(|_| settled && self.store.has_too_many_inodes_without_data())?;
        Some((me, self.map_view.map_version()))
    }

    /// Removes the index entries of files that have no data left here. Does so only if, in each
    /// placement group whose primary is this core, it was appointed after `previous_map`. Called
    /// with each new cluster map, before any request is served under that map.
    ///
    /// These entries only serve to refuse outdated signed access grants. Those grants date from
    /// `previous_map` or earlier. A primary refuses all grants from before its appointment anyway
    /// (R26), so removing the entries is safe.
    pub(crate) fn forget_inodes_without_data(&mut self, previous_map: Option<&ClusterMap>) {
        let Some(previous_map) =
            previous_map.filter(|map| map.version < self.map_view.map_version())
        else {
            return;
        };
        // The removal needs a journal record. If the journal is too busy to take that record,
        // nothing is removed. The core then asks the metadata leader once more to reappoint it as
        // primary, and retries with a later cluster map.
        if self.map_view.did_all_local_terms_begin_after(previous_map.version)
            && let Ok(Some(ticket)) = self.store.forget_inodes_without_data()
        {
            self.space_reclaim.last_inode_cleanup_ticket = Some(ticket);
        }
    }

    pub(crate) fn on_eviction_durable(&mut self) {
        self.space_reclaim.is_evicting = false;
        self.should_retry_waiting_writes = true;
    }

    /// Starts evicting clean data if the device's free space is below its target, so that later
    /// writes needn't wait for an eviction.
    pub(crate) fn evict_if_free_space_low(&mut self) {
        if self.space_reclaim.is_evicting
            || self.store.has_device_failed()
            || self.now_ms < self.space_reclaim.next_free_space_check_at_ms
        {
            return;
        }
        self.space_reclaim.next_free_space_check_at_ms = self.now_ms + SPACE_CHECK_INTERVAL_MS;
        let s = self.store.stats();
        let wanted = free_target_bytes(&s);
        // Count `deferred_free_bytes` as free. These blocks are already freed, and become reusable
        // once running reads have ended and the journal has recorded the change.
        if s.clean_bytes > 0 && s.free_bytes + s.deferred_free_bytes < wanted {
            self.space_reclaim.start_eviction(wanted - s.free_bytes, &mut self.store, &mut self.io);
        }
    }
}
