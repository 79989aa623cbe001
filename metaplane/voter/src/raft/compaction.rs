//! Limits the size of a voter's files: builds snapshots, and purges the Raft log (PROTOCOL R145,
//! R228).
//!
//! A snapshot has the whole state, so frequent snapshots of a large namespace would cost more than
//! the log. Therefore a snapshot is due when the log has grown by the size of the last snapshot.
//! Then log and snapshots together write about twice as much as the log alone, at any size of the
//! state. (Redis rewrites its append-only file at 100 % growth in the same way.) The amount of log
//! between two snapshots is called an *interval*.
//!
//! Of the entries that a snapshot covers, every voter keeps the newest few. A leader also keeps up
//! to two intervals of entries that a follower lacks. While a follower is catching up from a
//! snapshot (`catch_up.rs`), the leader keeps more, and postpones its next snapshot.
//!
//! None of these amounts may exceed half of the disk space that the log could take. So the log is
//! bounded as long as the disk has room for a snapshot (invariant I9).
//!
//! When the disk's free space is at or near its reserve, the log must stop growing. Then a snapshot
//! is due as soon as it frees enough space, and a mostly empty state database file is rewritten.

use super::Raft;
use super::catch_up::CatchUpTracker;
use super::log::{LogSize, LogStore};
use super::state::{StateSize, StateStoreHandle};
use crate::raft::environment::RaftTuning;
use ebb_dataplane_protocol::disk::disk_bytes_to_keep_free;
use openraft::LogIdOptionExt;
use openraft::async_runtime::WatchReceiver;
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// Number of Raft log entries that an interval may have at any size of the state. The log's
/// in-memory index takes some 70 MB for that many.
const INTERVAL_ENTRIES_MIN: u64 = 1_000_000;
/// A large amount of log may have one entry for each so many of its bytes. So the log's in-memory
/// index stays below 2 % of these bytes, however small the entries are. A synced write of a small
/// entry costs the disk a block of this size anyway.
const LOG_BYTES_PER_ENTRY: u64 = 4_096;
/// Maximum amount of Raft log that a leader keeps for a follower that is catching up from a
/// snapshot, as a multiple of the snapshot's size. The snapshot is up to one interval old. The rest
/// lets the log grow seven times as fast as the follower receives and installs the snapshot.
pub(crate) const CATCH_UP_LOG_FACTOR: u64 = 8;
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

/// How large the Raft log may become.
#[derive(Clone, Copy, Debug)]
struct LogLimits {
    /// The next snapshot is due when the log since the last one reaches this size.
    interval: LogSize,
    /// The newest log that a leader keeps if a follower lacks it.
    for_followers: LogSize,
}

/// The sizes from which the [`LogLimits`] follow.
#[derive(Clone, Copy, Debug)]
struct LogLimitInputs {
    last_snapshot_bytes: u64,
    /// An interval has at least this many bytes, even if the disk has less space.
    interval_bytes_min: u64,
    /// See [`DiskSpace::log_bytes_max`].
    log_bytes_max: u64,
}

impl LogLimits {
    fn new(sizes: LogLimitInputs, tuning: &RaftTuning, is_follower_catching_up: bool) -> Self {
        let LogLimitInputs { last_snapshot_bytes, interval_bytes_min, log_bytes_max } = sizes;
        let size = |bytes: u64, intervals: u64| LogSize {
            bytes,
            entry_count: (bytes / LOG_BYTES_PER_ENTRY).max(intervals * INTERVAL_ENTRIES_MIN),
        };
        let interval_bytes = (last_snapshot_bytes * tuning.snapshot_at_log_growth_percent / 100)
            .min(log_bytes_max)
            .max(interval_bytes_min);
        let (catch_up_bytes, intervals) = match is_follower_catching_up {
            true => (
                (last_snapshot_bytes * tuning.catch_up_log_factor).min(log_bytes_max),
                FOLLOWER_LOG_RETENTION_INTERVALS,
            ),
            false => (0, 1),
        };
        let lag_bytes =
            (interval_bytes * tuning.follower_log_retention_intervals).min(log_bytes_max);
        Self {
            interval: size(interval_bytes.max(catch_up_bytes), intervals),
            for_followers: size(lag_bytes.max(catch_up_bytes), FOLLOWER_LOG_RETENTION_INTERVALS),
        }
    }

    /// Whether a snapshot is due. `log` is the size of the Raft log since the last snapshot.
    fn is_snapshot_due(self, log: LogSize) -> bool {
        log.bytes >= self.interval.bytes || log.entry_count >= self.interval.entry_count
    }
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

    /// Returns the most bytes that the Raft log should have. `log_bytes` is its present size, and
    /// `state_bytes` the size of the next snapshot.
    ///
    /// This is half of the space that the reserve and that snapshot leave. The log needs the other
    /// half while the snapshot is being written.
    fn log_bytes_max(self, log_bytes: u64, state_bytes: u64) -> u64 {
        if self.is_low() {
            return 0;
        }
        let needed = self.bytes_to_keep_free + state_bytes + state_bytes / 8;
        (self.free_bytes + log_bytes).saturating_sub(needed) / 2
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
    /// The first log index that each follower isn't known to have. Empty unless this voter leads.
    next_index_by_follower: BTreeMap<u64, u64>,
}

/// The task that builds snapshots and purges the log.
pub(crate) struct Compaction {
    raft: Raft,
    log: LogStore,
    state: StateStoreHandle,
    catch_ups: CatchUpTracker,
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
        catch_ups: CatchUpTracker,
        interval_bytes_min: u64,
        tuning: RaftTuning,
    ) -> Self {
        Self {
            raft,
            log,
            state,
            catch_ups,
            log_bytes_between_snapshots_min: interval_bytes_min,
            tuning,
            applied_index_at_snapshot_request: 0,
            last_state_size_with_log_index: None,
            next_state_size_scan_at: Instant::now(),
            last_compacted_state_size: None,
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
            next_index_by_follower: followers.map(|(id, has)| (*id, has.next_index())).collect(),
        }
    }

    fn log_limits(
        &self,
        last_snapshot_bytes: u64,
        space: DiskSpace,
        progress: &RaftLogProgress,
    ) -> LogLimits {
        let log_bytes = self.log.size_between(0, u64::MAX).bytes;
        let sizes = LogLimitInputs {
            last_snapshot_bytes,
            interval_bytes_min: self.log_bytes_between_snapshots_min,
            log_bytes_max: space.log_bytes_max(log_bytes, self.state.stored_bytes()),
        };
        // A follower that lacks less than one interval is safe under the usual limits.
        let usual = LogLimits::new(sizes, &self.tuning, false);
        let caught_up_index = self.log.first_index_of_newest_entries(usual.interval);
        match self.catch_ups.is_any_catching_up(&progress.next_index_by_follower, caught_up_index) {
            true => LogLimits::new(sizes, &self.tuning, true),
            false => usual,
        }
    }

    async fn compact_if_due(&mut self) -> io::Result<()> {
        let (free, total) = self.state.disk_free_and_total_bytes()?;
        let space =
            DiskSpace { free_bytes: free, bytes_to_keep_free: disk_bytes_to_keep_free(total) };
        let (snapshot_bytes, is_building) = self.state.snapshot_size_and_is_building();
        let progress = self.progress();
        let limits = self.log_limits(snapshot_bytes, space, &progress);
        self.purge_snapshotted_log(&progress, limits.for_followers).await?;
        if is_building {
            return Ok(());
        }
        let grown = self.log.size_between(
            progress.first_index_after_snapshot.max(self.applied_index_at_snapshot_request),
            progress.first_unapplied_index,
        );
        let is_due = limits.is_snapshot_due(grown);
        if is_due && space.has_room_for_file(self.state.snapshot_bytes_upper_bound()) {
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
    /// `for_followers` of the log if a follower still needs these entries.
    async fn purge_snapshotted_log(
        &self,
        progress: &RaftLogProgress,
        for_followers: LogSize,
    ) -> io::Result<()> {
        let start_of_newest =
            |bytes| self.log.first_index_of_newest_entries(LogSize { bytes, ..for_followers });
        let slowest = progress.next_index_by_follower.values().copied().min().unwrap_or(u64::MAX);
        let until = start_of_newest(self.retained_log_bytes_min())
            .min(slowest)
            .max(start_of_newest(for_followers.bytes.max(self.retained_log_bytes_min())))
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

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;

    /// The limits of a voter with an empty log, and a state as large as its last snapshot.
    fn limits(state_bytes: u64, free_bytes: u64, is_follower_catching_up: bool) -> LogLimits {
        let space = DiskSpace { free_bytes, bytes_to_keep_free: 256 * MIB };
        let sizes = LogLimitInputs {
            last_snapshot_bytes: state_bytes,
            interval_bytes_min: 64 * MIB,
            log_bytes_max: space.log_bytes_max(0, state_bytes),
        };
        LogLimits::new(sizes, &RaftTuning::default(), is_follower_catching_up)
    }

    #[test]
    fn a_snapshot_is_due_when_the_log_is_as_large() {
        let due = |bytes, entry_count, snapshot| {
            limits(snapshot, 1_000 * GIB, false).is_snapshot_due(LogSize { bytes, entry_count })
        };
        assert!(!due(64 * MIB - 1, 1, 0) && due(64 * MIB, 1, 0), "no snapshot for a few entries");
        assert!(!due(900 * MIB, 1, GIB) && due(GIB, 1, GIB));
        assert!(!due(62 * GIB, 16_000_000, 63 * GIB) && due(63 * GIB, 1, 63 * GIB));
        assert!(due(MIB, 1_000_000, GIB), "each entry takes memory");
        assert!(due(GIB, 17_000_000, 63 * GIB), "each entry takes memory");
    }

    #[test]
    fn the_log_leaves_room_for_the_next_snapshot() {
        for free_bytes in [72 * GIB, 100 * GIB, 300 * GIB] {
            for is_follower_catching_up in [false, true] {
                let limits = limits(63 * GIB, free_bytes, is_follower_catching_up);
                let log_bytes = limits.interval.bytes.max(limits.for_followers.bytes);
                let left = free_bytes - 2 * log_bytes;
                let space = DiskSpace { free_bytes: left, bytes_to_keep_free: 256 * MIB };
                assert!(space.has_room_for_file(63 * GIB), "{free_bytes} free: {limits:?}");
            }
        }
        assert_eq!(limits(GIB, 300 * MIB, true).for_followers.bytes, 0, "near the reserve");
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
