//! Manages the space of a core's device and index:
//!
//! - Evicts clean data in advance, to keep some space free.
//! - Makes writes to the temporary files of jobs wait when space is low, so that other files can
//!   still be written (R90).
//! - Removes the index entries of files that have no data left here. Such an entry only serves to
//!   refuse outdated writes (R96).

use super::{Buffer, Core};
use ebb_dataplane_protocol::control::JOB_WRITE_SPACE_PRESSURE_MAX;
use ebb_dataplane_protocol::{ClusterMap, CoreRef, MapVersion};
use ebb_store::StoreStats;

/// The core evicts clean data to keep 1/32 of the device's capacity free: the capacity divided by
/// this number.
const FREE_SPACE_TARGET_DIVISOR: u64 = 32;
/// Upper limit, in bytes, of the space that the core keeps free by evicting clean data in advance.
const FREE_SPACE_TARGET_BYTES_MAX: u64 = 256 << 20;
/// The time between two checks of the free space, in ms.
const SPACE_CHECK_INTERVAL_MS: u64 = 20;

impl<B: Buffer> Core<B> {
    /// Whether writes to the temporary files of jobs must wait, to leave the last 10 % of the space
    /// to other files (R90). This limit is lifted shortly after any write was refused for lack of
    /// space. Otherwise a fast writer of other files could keep a job waiting until that writer is
    /// done.
    pub(crate) fn should_throttle_job_writes(&self) -> bool {
        self.now_ms >= self.space_reclaim.max_space_pressure_until_ms
            && self.store.unevictable_permille() > JOB_WRITE_SPACE_PRESSURE_MAX
    }

    /// Returns how full of dirty data this core is, in thousandths, for
    /// `CoreStats::pressure_permille`. Shortly after a write was refused for lack of space, the
    /// result is always 1000.
    pub(crate) fn space_pressure_permille(&self, s: &StoreStats) -> u16 {
        if self.now_ms < self.space_reclaim.max_space_pressure_until_ms {
            1000
        } else {
            s.dirty_permille()
        }
    }

    /// Returns a request that the metadata leader appoint this core anew as primary of its
    /// placement groups (new primary terms). Returns `None` unless the index has too many entries
    /// of files without data.
    ///
    /// Each file that was written here leaves an entry with its lowest writable generation, even
    /// after its data is evicted. The entry makes the core refuse writes under old signed access
    /// grants. In a new primary term the core refuses all older grants anyway, so it can then
    /// remove the entries.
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

    /// Removes the index entries of files without data here, if all of this core's terms as primary
    /// began after `previous_map`. Called with each cluster map, before any request is served under
    /// that map.
    ///
    /// These entries only serve to refuse outdated signed access grants. Removing them is safe:
    /// each such grant was issued under `previous_map` or an older map, and a primary refuses all
    /// grants from before its term (R26).
    pub(crate) fn forget_dataless_inodes(&mut self, previous_map: Option<&ClusterMap>) {
        let Some(previous_map) =
            previous_map.filter(|map| map.version < self.map_view.map_version())
        else {
            return;
        };
        // If the journal is too busy to take the record, the index entries stay. The core then asks
        // the metadata leader again for new terms as primary, and retries with a later cluster map.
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
        let wanted =
            (s.capacity_bytes / FREE_SPACE_TARGET_DIVISOR).min(FREE_SPACE_TARGET_BYTES_MAX);
        // Count `deferred_free_bytes` as free. These blocks are already freed, and become reusable
        // once running reads have ended and the journal has recorded the change.
        if s.clean_bytes > 0 && s.free_bytes + s.deferred_free_bytes < wanted {
            self.space_reclaim.start_eviction(wanted - s.free_bytes, &mut self.store, &mut self.io);
        }
    }
}
