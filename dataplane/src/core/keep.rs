//! Decides how long the store's marks on kept data last (`ebb warm --keep`, R287). The metadata
//! leader renews them each hour. A mark ends in three ways, and none needs a message of its own:
//!
//! - It was not renewed for three hours, for example because its file was renamed.
//! - The core is no longer the primary of its group.
//! - A request shows that an operator has stopped keeping some path. The leader then renews the
//!   marks of the other paths. The rest end after ten minutes, or when a new mark needs their room.

use super::{Buffer, Core};
use ebb_dataplane_protocol::{ByteRange, InodeId, MapVersion, STRIPE_BYTES};

/// A mark that is not renewed lapses after this long.
const KEEP_MARK_TTL_MS: u64 = 3 * 3_600_000;
/// The time between two searches for marks that have ended.
const KEEP_MARK_SWEEP_INTERVAL_MS: u64 = 600_000;
/// After a path is no longer kept, the leader has this long to renew the other paths' marks.
const RENEWAL_WAIT_MS: u64 = 600_000;

#[derive(Default)]
pub(crate) struct KeepState {
    /// The highest `last_removal` of a request.
    last_removal: u64,
    /// When that value has arrived, for as long as the store may have older marks.
    removal_seen_at_ms: Option<u64>,
    swept_at_ms: u64,
    swept_with_map: MapVersion,
}

impl<B: Buffer> Core<B> {
    /// Marks at most one stripe of a file as kept. Returns `false` if there is no room.
    pub(crate) fn try_keep(&mut self, inode: InodeId, range: ByteRange, last_removal: u64) -> bool {
        if last_removal > self.keep.last_removal {
            self.keep.last_removal = last_removal;
            self.keep.removal_seen_at_ms = Some(self.now_ms);
        }
        if self.keep.swept_with_map != self.map_view.map_version() {
            self.sweep_keep_marks();
        }
        let end = range.end.min(range.start.saturating_add(STRIPE_BYTES));
        let range = ByteRange { end, ..range };
        if self.store.try_keep_range(inode, range, self.now_ms) {
            return true;
        }
        self.drop_marks_before_removal();
        self.store.try_keep_range(inode, range, self.now_ms)
    }

    fn drop_marks_before_removal(&mut self) {
        if let Some(seen_at_ms) = self.keep.removal_seen_at_ms.take() {
            self.store.retain_keep_marks(|_, renewed_at_ms| renewed_at_ms >= seen_at_ms);
        }
    }

    pub(crate) fn sweep_keep_marks_if_due(&mut self) {
        if self.now_ms >= self.keep.swept_at_ms + KEEP_MARK_SWEEP_INTERVAL_MS {
            self.sweep_keep_marks();
        }
        if self.keep.removal_seen_at_ms.is_some_and(|at| self.now_ms >= at + RENEWAL_WAIT_MS) {
            self.drop_marks_before_removal();
        }
    }

    fn sweep_keep_marks(&mut self) {
        let (map, now_ms) = (&self.map_view, self.now_ms);
        (self.keep.swept_at_ms, self.keep.swept_with_map) = (now_ms, map.map_version());
        self.store.retain_keep_marks(|pg, renewed_at_ms| {
            now_ms < renewed_at_ms + KEEP_MARK_TTL_MS && map.epoch_if_primary(pg).is_some()
        });
    }
}
