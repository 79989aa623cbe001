//! Watches the free space on the disk that has the Raft log and the state store.
//!
//! A voter that can't write its log stops. If a majority stops, the whole cluster does, not only
//! the client that filled the disk. So the leader keeps a reserve of free space. While less than
//! the reserve is free, new names are refused (ENOSPC, in `prepare` and where the bucket is
//! listed). All else continues: writes to existing files, removals, renames, flushes. Each voter
//! meanwhile gives back the space that its log, snapshot and state don't need
//! (`ebb_voter::raft::compaction`).

use crate::base::Base;
use ebb_dataplane_protocol::disk::reserve_bytes;
use ebb_metaplane_protocol::{FsError, FsResult};
use ebb_voter::raft::disk::{Disk, Machine};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Maximum time between two checks of the free disk space.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A request checks the free disk space at once if the Raft log has grown by this many bytes since
/// the last check. Otherwise clients with small files could fill the whole reserve between two
/// periodic checks.
const EVERY_LOG_BYTES: u64 = 4 << 20;

/// The free space on the disk, as of the last check.
#[derive(Debug, Default)]
pub(crate) struct DiskSpace {
    short: AtomicBool,
    free: AtomicU64,
    /// The total number of bytes that had been appended to the Raft log at the last check of the
    /// free space.
    appended: AtomicU64,
}

impl DiskSpace {
    /// Records the disk's free bytes. Returns `Some(true)` if a shortage of space has just begun,
    /// `Some(false)` if it has just ended, and otherwise `None`.
    fn note(&self, free: u64, total: u64) -> Option<bool> {
        self.free.store(free, Ordering::Relaxed);
        let reserve = reserve_bytes(total);
        let was = self.short.load(Ordering::Relaxed);
        // Hysteresis: a shortage ends only when an eighth more than the reserve is free, so that
        // the state doesn't flap with each removed file.
        let short = free < if was { reserve + reserve / 8 } else { reserve };
        self.short.store(short, Ordering::Relaxed);
        (short != was).then_some(short)
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        self.free.load(Ordering::Relaxed)
    }

    pub(crate) fn is_short(&self) -> bool {
        self.short.load(Ordering::Relaxed)
    }
}

impl Base {
    /// Checks the free disk space periodically, until `stop` is cancelled.
    pub(crate) async fn watch_disk_space(self: Arc<Self>, stop: CancellationToken) {
        loop {
            self.check_disk_space();
            if stop.run_until_cancelled(tokio::time::sleep(CHECK_INTERVAL)).await.is_none() {
                return;
            }
        }
    }

    fn check_disk_space(&self) {
        self.disk_space.appended.store(self.voter.log.appended_bytes(), Ordering::Relaxed);
        let dir = &self.config.dir;
        match Machine.space(dir).ok().and_then(|(free, total)| self.disk_space.note(free, total)) {
            Some(true) => tracing::error!(dir = %dir.display(), "{}", self.low_space_text()),
            Some(false) => tracing::info!(dir = %dir.display(), "the disk has space again"),
            None => {}
        }
    }

    fn low_space_text(&self) -> String {
        let free = self.disk_space.free_bytes() >> 20;
        format!(
            "the disk of the metadata has only {free} MiB free: new files and directories are refused \
             (ENOSPC). Free some space on it"
        )
    }

    /// Returns the warning for `ebb status` if the metadata disk is nearly full.
    pub(crate) fn disk_space_warning(&self) -> Option<String> {
        self.disk_space.is_short().then(|| self.low_space_text())
    }

    /// Fails with `NoSpace` if the metadata disk is nearly full. Called before each operation that
    /// adds names.
    pub(crate) fn check_may_grow(&self) -> FsResult<()> {
        let checked = self.disk_space.appended.load(Ordering::Relaxed);
        if self.voter.log.appended_bytes().abs_diff(checked) >= EVERY_LOG_BYTES {
            self.check_disk_space();
        }
        if self.disk_space.is_short() { Err(FsError::NoSpace) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserve_stays_and_one_file_less_does_not_end_the_shortage() {
        let (space, gib) = (DiskSpace::default(), 1 << 30);
        let reserve = reserve_bytes(100 * gib);
        assert_eq!((space.note(gib, 100 * gib), space.is_short()), (None, false));
        assert_eq!(space.note(reserve - 1, 100 * gib), Some(true));
        assert_eq!((space.note(reserve, 100 * gib), space.is_short()), (None, true));
        assert_eq!(space.note(reserve * 2, 100 * gib), Some(false));
        assert_eq!(space.note(gib / 9, gib / 2), Some(true), "a quarter of a small disk");
    }
}
