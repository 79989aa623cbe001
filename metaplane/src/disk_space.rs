//! Watches the free space on the disk that has the Raft log and the state store.
//!
//! A voter that can't write its log stops. If a majority stops, the whole cluster does, not only
//! the client that filled the disk. So the leader keeps a reserve of free space.
//!
//! While less than the reserve is free, operations that add names, extended attributes or inline
//! data fail with ENOSPC. So do a directory's first listing and a file's first lookup in S3, and
//! other writers' new objects don't show. Other work continues: writes to existing files, removals,
//! renames, flushes. Each voter meanwhile frees the space that its log, snapshot and state don't
//! need (`ebb_voter::raft::compaction`).

use crate::base::ShardContext;
use ebb_dataplane_protocol::disk::disk_bytes_to_keep_free;
use ebb_metaplane_protocol::warning::Warning;
use ebb_metaplane_protocol::{FsError, FsResult};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Maximum time between two checks of the free disk space.
const FREE_SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A request checks the free disk space at once if the Raft log has grown by this many bytes since
/// the last check. Otherwise a burst of small files could use up the disk's safety margin between
/// two periodic checks.
const LOG_BYTES_BETWEEN_SPACE_CHECKS: u64 = 4 << 20;

/// The free space on the disk, as of the last check.
#[derive(Debug, Default)]
pub(crate) struct DiskSpace {
    is_nearly_full: AtomicBool,
    free_bytes: AtomicU64,
    total_bytes: AtomicU64,
    /// The total number of bytes that had been appended to the Raft log at the last check of the
    /// free space.
    log_bytes_at_last_check: AtomicU64,
}

impl DiskSpace {
    /// Records the disk's free bytes. Returns `Some(true)` if a shortage of space has just begun,
    /// `Some(false)` if it has just ended, and otherwise `None`.
    fn record_space_and_detect_transition(
        &self,
        free_bytes: u64,
        total_bytes: u64,
    ) -> Option<bool> {
        self.free_bytes.store(free_bytes, Ordering::Relaxed);
        self.total_bytes.store(total_bytes, Ordering::Relaxed);
        let reserve = disk_bytes_to_keep_free(total_bytes);
        let was = self.is_nearly_full.load(Ordering::Relaxed);
        // Hysteresis: a shortage ends only when an eighth more than the reserve is free, so that
        // the state doesn't flap with each removed file.
        let short = free_bytes < if was { reserve + reserve / 8 } else { reserve };
        self.is_nearly_full.store(short, Ordering::Relaxed);
        (short != was).then_some(short)
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// Returns the size of the disk, or 0 if it isn't known.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.total_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn is_nearly_full(&self) -> bool {
        self.is_nearly_full.load(Ordering::Relaxed)
    }
}

impl ShardContext {
    /// Checks the free disk space periodically, until `stop` is cancelled.
    pub(crate) async fn watch_disk_space(self: Arc<Self>, stop: CancellationToken) {
        loop {
            self.refresh_free_disk_space();
            if stop
                .run_until_cancelled(tokio::time::sleep(FREE_SPACE_CHECK_INTERVAL))
                .await
                .is_none()
            {
                return;
            }
        }
    }

    fn refresh_free_disk_space(&self) {
        self.disk_space
            .log_bytes_at_last_check
            .store(self.voter.log.bytes_appended_since_open(), Ordering::Relaxed);
        let dir = &self.config.dir;
        match self.disk.free_and_total_bytes(dir).ok().and_then(|(free, total)| {
            self.disk_space.record_space_and_detect_transition(free, total)
        }) {
            Some(true) => {
                tracing::error!(dir = %dir.display(), "{}", self.disk_nearly_full_message())
            }
            Some(false) => tracing::info!(dir = %dir.display(), "the disk has space again"),
            None => {}
        }
    }

    fn disk_nearly_full_message(&self) -> String {
        Warning::metadata_disk_full(self.disk_space.free_bytes()).text
    }

    /// Returns the warning for `ebb status` if the metadata disk is nearly full.
    pub(crate) fn low_disk_space_warning(&self) -> Option<String> {
        self.disk_space.is_nearly_full().then(|| self.disk_nearly_full_message())
    }

    /// Fails with `NoSpace` if the metadata disk is nearly full. Called before a client's operation
    /// that adds metadata, and before each import of names from S3.
    pub(crate) fn check_disk_has_space(&self) -> FsResult<()> {
        let checked = self.disk_space.log_bytes_at_last_check.load(Ordering::Relaxed);
        if self.voter.log.bytes_appended_since_open().abs_diff(checked)
            >= LOG_BYTES_BETWEEN_SPACE_CHECKS
        {
            self.refresh_free_disk_space();
        }
        if self.disk_space.is_nearly_full() { Err(FsError::NoSpace) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserve_stays_and_one_file_less_does_not_end_the_shortage() {
        let (space, gib) = (DiskSpace::default(), 1 << 30);
        let reserve = disk_bytes_to_keep_free(100 * gib);
        assert_eq!(
            (space.record_space_and_detect_transition(gib, 100 * gib), space.is_nearly_full()),
            (None, false)
        );
        assert_eq!(space.record_space_and_detect_transition(reserve - 1, 100 * gib), Some(true));
        assert_eq!(
            (space.record_space_and_detect_transition(reserve, 100 * gib), space.is_nearly_full()),
            (None, true)
        );
        assert_eq!(space.record_space_and_detect_transition(reserve * 2, 100 * gib), Some(false));
        assert_eq!(
            space.record_space_and_detect_transition(gib / 9, gib / 2),
            Some(true),
            "a quarter of a small disk"
        );
    }
}
