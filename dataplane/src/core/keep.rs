//! Decides how long the store's marks on kept data last (`ebb warm --keep`, R287). The metadata
//! leader renews them each hour. A mark ends in three ways, and none needs a message of its own:
//!
//! - It was not renewed for three hours, for example because its file was renamed.
//! - The core is no longer the primary of its group.
//! - A request shows that an operator has stopped keeping some path. Then all marks end, and the
//!   leader sets those of the other paths again.

use super::{Buffer, Core};
use ebb_dataplane_protocol::{ByteRange, InodeId, MapVersion, STRIPE_BYTES};

/// A mark that is not renewed lapses after this long.
const KEEP_MARK_TTL_MS: u64 = 3 * 3_600_000;
/// The time between two searches for marks that have ended.
const KEEP_MARK_SWEEP_INTERVAL_MS: u64 = 600_000;

#[derive(Default)]
pub(crate) struct KeepState {
    /// The highest `last_removal` of a request.
    last_removal: u64,
    swept_at_ms: u64,
    swept_with_map: MapVersion,
}

impl<B: Buffer> Core<B> {
    /// Marks at most one stripe of a file as kept. Returns `false` if there is no room.
    pub(crate) fn try_keep(&mut self, inode: InodeId, range: ByteRange, last_removal: u64) -> bool {
        if last_removal > self.keep.last_removal {
            self.keep.last_removal = last_removal;
            self.store.retain_keep_marks(|_, _| false);
        }
        if self.keep.swept_with_map != self.map_view.map_version() {
            self.sweep_keep_marks();
        }
        let end = range.end.min(range.start.saturating_add(STRIPE_BYTES));
        self.store.try_keep_range(inode, ByteRange { end, ..range }, self.now_ms)
    }

    pub(crate) fn sweep_keep_marks_if_due(&mut self) {
        if self.now_ms >= self.keep.swept_at_ms + KEEP_MARK_SWEEP_INTERVAL_MS {
            self.sweep_keep_marks();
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
