//! Limits the size of a voter's files: builds snapshots, and purges the Raft log (PROTOCOL R145).
//!
//! A snapshot has the whole state, so frequent snapshots of a large namespace would cost more than
//! the log. Therefore a snapshot is due when the log has grown by the size of the last snapshot.
//! Then log and snapshots together write about twice as much as the log alone, until the state is
//! so large that the caps below apply. (Redis rewrites its append-only file at 100 % growth in the
//! same way.)
//!
//! The amount of log between two snapshots is called an *interval*. It is capped by
//! [`LOG_BYTES_BETWEEN_SNAPSHOTS_MAX`] and [`LOG_ENTRIES_BETWEEN_SNAPSHOTS_MAX`], so the log is
//! bounded as long as the disk has room for a snapshot (invariant I9).
//!
//! Of the entries that a snapshot covers, every voter keeps the newest few. A leader also keeps up
//! to two intervals of entries that a follower lacks. That is enough for a follower that receives
//! data faster than the log grows. The snapshot that it gets is at most one interval old, and the
//! log grows by less than another interval during the transfer.
//!
//! When the disk's free space is at or near its reserve, the log must stop growing. Then a snapshot
//! is due as soon as it frees enough space, and a mostly empty state database file is rewritten.

use super::Raft;
use super::log::{LogSize, LogStore};
use super::state::{StateSize, StateStoreHandle};
use crate::raft::environment::RaftTuning;
use ebb_dataplane_protocol::disk::disk_bytes_to_keep_free;
use openraft::LogIdOptionExt;
use openraft::async_runtime::WatchReceiver;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// Maximum number of bytes of Raft log between two snapshots. A restart replays that much in some
/// seconds.
const LOG_BYTES_BETWEEN_SNAPSHOTS_MAX: u64 = 2 << 30;
/// Maximum number of Raft log entries between two snapshots. The log's in-memory index takes some
/// 70 MB for that many.
const LOG_ENTRIES_BETWEEN_SNAPSHOTS_MAX: u64 = 1_000_000;
/// Maximum amount of Raft log that a leader keeps for a lagging follower, as a multiple of the log
/// between two snapshots.
pub(crate) const FOLLOWER_LOG_RETENTION_INTERVALS: u64 = 2;
/// Determines how much Raft log every voter keeps after a snapshot:
/// `log_bytes_between_snapshots_min` divided by this number. With that tail of the log, a newly
/// elected leader can catch up a slightly lagging follower without sending a snapshot.
const RETAINED_LOG_DIVISOR: u64 = 4;
/// Maximum pause between two checks whether a snapshot or a purge is due. While the Raft log grows,
/// checks are more frequent.
const COMPACTION_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Limits how often the state's size is measured, because a measurement reads the whole state. The
/// pause before the next measurement is this many times as long as the last measurement took.
const STATE_SIZE_SCAN_PAUSE_FACTOR: u32 = 10;
/// Pause between two checks whether the disk has space for a snapshot.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Limits `wanted`, the number of bytes of Raft log between two snapshots, to the range from
/// `interval_bytes_min` to [`LOG_BYTES_BETWEEN_SNAPSHOTS_MAX`]. If the minimum is above the
/// maximum, the minimum wins.
fn clamp_log_bytes_between_snapshots(wanted: u64, interval_bytes_min: u64) -> u64 {
    wanted.clamp(interval_bytes_min, LOG_BYTES_BETWEEN_SNAPSHOTS_MAX.max(interval_bytes_min))
}

/// Whether a snapshot is due. `log` is the size of the Raft log since the last snapshot. A snapshot
/// is due once that size reaches `interval_bytes` or [`LOG_ENTRIES_BETWEEN_SNAPSHOTS_MAX`] entries.
fn is_snapshot_due(log: LogSize, interval_bytes: u64) -> bool {
    log.bytes >= interval_bytes || log.entry_count >= LOG_ENTRIES_BETWEEN_SNAPSHOTS_MAX
}

/// Whether rewriting the state's database file would shrink it by more than `saved_bytes_min`. The
/// size after a rewrite is estimated as `2 * used_page_bytes`.
///
/// `last` has the sizes after the previous rewrite. Another rewrite is tried only if one of these
/// has happened since:
/// - The used pages have halved.
/// - The file has grown by more than `saved_bytes_min`.
fn should_compact_state_db_file(
    size: StateSize,
    last: Option<StateSize>,
    saved_bytes_min: u64,
) -> bool {
    let has_changed = |last: StateSize| {
        size.used_page_bytes < last.used_page_bytes / 2
            || size.file_bytes > last.file_bytes + saved_bytes_min
    };
    size.file_bytes > 2 * size.used_page_bytes + saved_bytes_min && last.is_none_or(has_changed)
}

/// The free bytes on a voter's disk, and the bytes that should stay free as a reserve.
#[derive(Clone, Copy, Debug)]
struct DiskSpace {
    free_bytes: u64,
    bytes_to_keep_free: u64,
}

impl DiskSpace {
    /// Whether the disk is low on space. The leader refuses new files when the free space falls to
    /// `bytes_to_keep_free`. This threshold is a quarter higher, so that compaction can free space
    /// before that happens.
    fn is_low(self) -> bool {
        self.free_bytes < self.bytes_to_keep_free + self.bytes_to_keep_free / 4
    }

    /// Whether the disk has room for a new snapshot or database file of this size, plus a safety
    /// margin. The margin is for the Raft log, which keeps growing while the file is written. A
    /// voter that runs out of disk space stops.
    fn has_room_for_file(self, bytes: u64) -> bool {
        self.free_bytes >= bytes + bytes / 8 + bytes.min(self.bytes_to_keep_free / 4)
    }
}

/// How far the last snapshot, the state machine and the followers have come in the Raft log. Each
/// field is the index of the first entry that isn't covered yet.
struct RaftLogProgress {
    first_index_after_snapshot: u64,
    first_unapplied_index: u64,
    /// The first log index that some follower isn't known to have. `u64::MAX` if this voter has no
    /// followers.
    slowest_follower_next_index: u64,
}

/// The task that builds snapshots and purges the log.
pub(crate) struct Compaction {
    raft: Raft,
    log: LogStore,
    state: StateStoreHandle,
    /// Minimum number of bytes of Raft log between two snapshots.
    log_bytes_between_snapshots_min: u64,
    tuning: RaftTuning,
    /// The end (exclusive) of the applied Raft log at the time of the last snapshot request. The
    /// log's growth is measured from this index, so that a snapshot isn't requested again while it
    /// is being built.
    applied_index_at_snapshot_request: u64,
    /// The last measurement of the state machine's size, and the applied Raft log index at that
    /// time. The measurement is reused while that index is unchanged.
    last_state_size_with_log_index: Option<(u64, StateSize)>,
    next_state_size_scan_at: Instant,
    /// The sizes of the state machine's database right after its file was last compacted. `None`
    /// before the first compaction.
    last_compacted_state_size: Option<StateSize>,
}

impl Compaction {
    /// Creates the compaction task. `interval_bytes_min` is the minimum number of bytes of Raft log
    /// between two snapshots.
    pub(crate) fn new(
        raft: Raft,
        log: LogStore,
        state: StateStoreHandle,
        interval_bytes_min: u64,
        tuning: RaftTuning,
    ) -> Self {
        let (requested, measured, measure_at, rewritten) = (0, None, Instant::now(), None);
        Self {
            raft,
            log,
            state,
            log_bytes_between_snapshots_min: interval_bytes_min,
            tuning,
            applied_index_at_snapshot_request: requested,
            last_state_size_with_log_index: measured,
            next_state_size_scan_at: measure_at,
            last_compacted_state_size: rewritten,
        }
    }

    /// Builds snapshots and purges the Raft log as they become due, until the state store is
    /// closed.
    pub(crate) async fn run(mut self) {
        let state = self.state.clone();
        let (mut seen, mut next) = (0, Instant::now());
        loop {
            // Registers for the notification before checking `is_closed`, so that a close in
            // between isn't missed.
            let applied = state.applied_notifier().notified();
            if state.is_closed() {
                return;
            }
            let appended = self.log.bytes_appended_since_open();
            if appended.abs_diff(seen) <= self.log_bytes_between_compaction_checks()
                && Instant::now() < next
            {
                let _ = timeout_at(next, applied).await;
                continue;
            }
            (seen, next) = (appended, Instant::now() + COMPACTION_CHECK_INTERVAL);
            if let Err(error) = self.compact_if_due().await {
                if state.is_closed() || self.raft.is_initialized().await.is_err() {
                    return;
                }
                tracing::warn!(%error, "the metadata could not be compacted");
                sleep(SPACE_CHECK_INTERVAL).await;
            }
        }
    }

    /// Returns how many bytes at the end of the Raft log are never purged, even if a snapshot
    /// already includes these entries.
    fn retained_log_bytes_min(&self) -> u64 {
        self.log_bytes_between_snapshots_min / RETAINED_LOG_DIVISOR
    }

    /// Returns by how many bytes the Raft log must grow before [`Self::run`] checks again whether a
    /// snapshot is due. This is also the smallest amount of log that is worth a purge.
    fn log_bytes_between_compaction_checks(&self) -> u64 {
        self.retained_log_bytes_min() / 4
    }

    fn progress(&self) -> RaftLogProgress {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let followers = metrics.replication.iter().flatten().filter(|(id, _)| **id != metrics.id);
        RaftLogProgress {
            first_index_after_snapshot: metrics.snapshot.next_index(),
            first_unapplied_index: metrics.last_applied.next_index(),
            slowest_follower_next_index: followers
                .map(|(_, has)| has.next_index())
                .min()
                .unwrap_or(u64::MAX),
        }
    }

    async fn compact_if_due(&mut self) -> io::Result<()> {
        let (free, total) = self.state.disk_free_and_total_bytes()?;
        let space =
            DiskSpace { free_bytes: free, bytes_to_keep_free: disk_bytes_to_keep_free(total) };
        let (snapshot_bytes, is_building) = self.state.snapshot_size_and_is_building();
        let progress = self.progress();
        let interval_bytes = clamp_log_bytes_between_snapshots(
            snapshot_bytes * self.tuning.snapshot_at_log_growth_percent / 100,
            self.log_bytes_between_snapshots_min,
        );
        let follower_lag_bytes = if space.is_low() {
            0
        } else {
            interval_bytes * self.tuning.follower_log_retention_intervals
        };
        self.purge_snapshotted_log(&progress, follower_lag_bytes).await?;
        if is_building {
            return Ok(());
        }
        let grown = self.log.size_between(
            progress.first_index_after_snapshot.max(self.applied_index_at_snapshot_request),
            progress.first_unapplied_index,
        );
        let is_due = is_snapshot_due(grown, interval_bytes);
        if is_due && space.has_room_for_file(self.state.snapshot_bytes_upper_bound()?) {
            return self.request_snapshot(&progress).await;
        }
        if !(is_due || space.is_low()) || Instant::now() < self.next_state_size_scan_at {
            return Ok(());
        }
        let size = self.measure_state_size(&progress).await?;
        if should_compact_state_db_file(
            size,
            self.last_compacted_state_size,
            self.retained_log_bytes_min(),
        ) && space.has_room_for_file(2 * size.used_page_bytes)
        {
            self.last_state_size_with_log_index = None;
            if let Some(bytes) = self.state.compact_db_file_and_get_size().await? {
                tracing::info!(before = size.file_bytes, bytes, "the state file was rewritten");
                self.last_compacted_state_size = Some(StateSize { file_bytes: bytes, ..size });
                return Ok(());
            }
        }
        let freed = (grown.bytes + snapshot_bytes).saturating_sub(size.snapshot_bytes);
        if !is_due
            && (grown.entry_count == 0
                || freed < self.retained_log_bytes_min().max(size.snapshot_bytes / 4))
        {
            return Ok(());
        }
        if space.has_room_for_file(size.snapshot_bytes) {
            return self.request_snapshot(&progress).await;
        }
        tracing::error!(
            free,
            size.snapshot_bytes,
            "no space for a metadata snapshot: the log grows"
        );
        self.next_state_size_scan_at =
            self.next_state_size_scan_at.max(Instant::now() + SPACE_CHECK_INTERVAL);
        Ok(())
    }

    /// Purges the Raft log entries that the last snapshot includes. Keeps up to
    /// `follower_lag_bytes` of the log if a follower still needs these entries.
    async fn purge_snapshotted_log(
        &self,
        progress: &RaftLogProgress,
        follower_lag_bytes: u64,
    ) -> io::Result<()> {
        let start_of_newest = |bytes| {
            self.log.first_index_of_newest_entries(LogSize {
                bytes,
                entry_count: FOLLOWER_LOG_RETENTION_INTERVALS * LOG_ENTRIES_BETWEEN_SNAPSHOTS_MAX,
            })
        };
        let wanted = start_of_newest(self.retained_log_bytes_min())
            .min(progress.slowest_follower_next_index);
        let until = wanted
            .max(start_of_newest(follower_lag_bytes.max(self.retained_log_bytes_min())))
            .min(progress.first_index_after_snapshot);
        let freed = self.log.size_between(self.log.first_kept_index(), until);
        if freed.entry_count == 0
            || freed.bytes < self.log_bytes_between_compaction_checks()
                && until < progress.first_index_after_snapshot
        {
            return Ok(());
        }
        self.raft.trigger().purge_log(until - 1).await.map_err(io::Error::other)?;
        // The order matters. `set_first_kept_index` aborts replication streams that are still
        // sending the purged entries. If Raft didn't know of the purge yet, it would restart those
        // streams with the same entries.
        self.log.set_first_kept_index(until);
        Ok(())
    }

    async fn request_snapshot(&mut self, progress: &RaftLogProgress) -> io::Result<()> {
        self.applied_index_at_snapshot_request = progress.first_unapplied_index;
        self.raft.trigger().snapshot().await.map_err(io::Error::other)
    }

    async fn measure_state_size(&mut self, progress: &RaftLogProgress) -> io::Result<StateSize> {
        let begun = Instant::now();
        let size = match self.last_state_size_with_log_index {
            Some((applied, size)) if applied == progress.first_unapplied_index => size,
            _ => self.state.measure_state_size().await?,
        };
        self.last_state_size_with_log_index = Some((progress.first_unapplied_index, size));
        self.next_state_size_scan_at = Instant::now()
            + (begun.elapsed() * STATE_SIZE_SCAN_PAUSE_FACTOR).max(COMPACTION_CHECK_INTERVAL / 2);
        Ok(size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_due_when_the_log_is_as_large() {
        let (mib, gib) = (1 << 20, 1 << 30);
        let due = |bytes, entry_count, snapshot| {
            is_snapshot_due(
                LogSize { bytes, entry_count },
                clamp_log_bytes_between_snapshots(snapshot, 64 * mib),
            )
        };
        assert!(!due(64 * mib - 1, 1, 0) && due(64 * mib, 1, 0), "no snapshot for a few entries");
        assert!(!due(900 * mib, 1, gib) && due(gib, 1, gib));
        assert!(due(2 * gib, 1, 100 * gib), "a start reads the log");
        assert!(due(mib, 1_000_000, gib), "each entry takes memory");
    }

    #[test]
    fn a_state_file_is_rewritten_again_only_after_it_has_grown_or_emptied() {
        let size = |pages, file| StateSize {
            snapshot_bytes: pages,
            used_page_bytes: pages,
            file_bytes: file,
        };
        assert!(!should_compact_state_db_file(size(100, 210), None, 16));
        assert!(should_compact_state_db_file(size(100, 900), None, 16));
        let again = |now| should_compact_state_db_file(now, Some(size(100, 256)), 16);
        assert!(!again(size(100, 256)) && again(size(100, 512)) && again(size(1, 256)));
    }
}
