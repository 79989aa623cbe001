//! Keeps a voter's files within their bounds: builds snapshots, and purges the log (PROTOCOL R145).
//!
//! A snapshot has the whole state. If one were built every few entries, it would cost more than the
//! entries when the namespace is large. So a snapshot is due when the log has grown by the size of
//! the last one; that amount of log is an *interval*. Then log and snapshots together write at most
//! twice as much as the log alone, for any size of the state. (Redis rewrites its append-only file
//! at 100 % growth in the same way.) I9: for any size, the interval is limited by
//! [`LOG_BYTES_PER_SNAPSHOT_MAX`] and [`LOG_ENTRIES_PER_SNAPSHOT_MAX`].
//!
//! Of the entries that a snapshot covers, every voter keeps the newest few. A leader also keeps
//! those that a follower lacks, up to two intervals. That is enough for a follower that is faster
//! than the load: its snapshot is at most one interval old, and takes less than another to arrive.
//!
//! On a disk that is *low on space* (at its reserve or close to it), the log may not grow any more.
//! There a snapshot is due as soon as it frees space, and a state file that is mostly empty is
//! rewritten.

use super::Raft;
use super::log::{LogSize, LogStore};
use super::state::{StateReader, StateSize};
use crate::raft::environment::RaftTuning;
use ebb_dataplane_protocol::disk::reserve_bytes;
use openraft::LogIdOptionExt;
use openraft::async_runtime::WatchReceiver;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// Maximum number of bytes of Raft log between two snapshots. A restart replays that much in some
/// seconds.
const LOG_BYTES_PER_SNAPSHOT_MAX: u64 = 2 << 30;
/// Maximum number of Raft log entries between two snapshots. The log's in-memory index takes some
/// 70 MB for that many.
const LOG_ENTRIES_PER_SNAPSHOT_MAX: u64 = 1_000_000;
/// Maximum amount of Raft log that a leader keeps for a lagging follower, as a multiple of the log
/// between two snapshots.
pub(crate) const FOLLOWER_LAG_SNAPSHOT_INTERVALS_MAX: u64 = 2;
/// After a snapshot, every voter keeps the configured minimum of log between snapshots, divided by
/// this number. So a follower that lags a little needs no snapshot from a new leader.
const SNAPSHOT_INTERVAL_PER_RETAINED_LOG: u64 = 4;
/// Maximum pause between two checks whether a snapshot or a purge is due. While the Raft log grows,
/// checks are more frequent.
const COMPACTION_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After measuring the state's size, which reads the whole state, the next measurement waits for
/// this multiple of the time that it took.
const PAUSE_PER_MEASURING_TIME: u32 = 10;
/// Pause between two checks whether the disk has space for a snapshot.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the number of bytes of Raft log between two snapshots: `wanted`, but at least `least`,
/// and otherwise at most [`LOG_BYTES_PER_SNAPSHOT_MAX`].
fn snapshot_interval_bytes(wanted: u64, least: u64) -> u64 {
    wanted.clamp(least, LOG_BYTES_PER_SNAPSHOT_MAX.max(least))
}

/// Whether a snapshot is due after the log has grown by `log`.
fn is_snapshot_due(log: LogSize, interval: u64) -> bool {
    log.bytes >= interval || log.entries >= LOG_ENTRIES_PER_SNAPSHOT_MAX
}

/// Whether rewriting the state's database file would shrink it by at least `gain` bytes. A new file
/// may be twice as large as its used pages. `last` is the size after the last rewrite; no rewrite
/// is tried again until the sizes have changed much since.
fn is_worth_rewriting(size: StateSize, last: Option<StateSize>, gain: u64) -> bool {
    let has_changed = |last: StateSize| {
        size.used_page_bytes < last.used_page_bytes / 2 || size.file_bytes > last.file_bytes + gain
    };
    size.file_bytes > 2 * size.used_page_bytes + gain && last.is_none_or(has_changed)
}

/// The free bytes on a voter's disk, and the bytes that should stay free as a reserve.
#[derive(Clone, Copy, Debug)]
struct DiskSpace {
    free_bytes: u64,
    reserve_bytes: u64,
}

impl DiskSpace {
    /// Whether the disk is low on space. The threshold is above the reserve, so that compaction
    /// frees space before the leader has to refuse new files.
    fn is_low(self) -> bool {
        self.free_bytes < self.reserve_bytes + self.reserve_bytes / 4
    }

    /// Whether a new file of this size fits, with a margin. The log grows while the file is
    /// written, and a voter that can't write its log or its snapshot stops.
    fn has_room_for_file(self, bytes: u64) -> bool {
        self.free_bytes >= bytes + bytes / 8 + bytes.min(self.reserve_bytes / 4)
    }
}

/// How far the last snapshot, the state machine and the followers have come in the Raft log. Each
/// field is the index of the first entry that isn't covered yet.
struct LogProgress {
    snapshot_end_index: u64,
    applied_end_index: u64,
    /// The first log index that some follower isn't known to have. `u64::MAX` if this voter has no
    /// followers.
    replicated_end_index: u64,
}

/// The task that builds snapshots and purges the log.
pub(crate) struct Compaction {
    raft: Raft,
    log: LogStore,
    state: StateReader,
    /// Minimum number of bytes of Raft log between two snapshots.
    snapshot_interval_bytes_min: u64,
    tuning: RaftTuning,
    /// The log index up to which entries were applied when the last snapshot was requested.
    snapshot_requested_index: u64,
    /// The last measurement of the state's size, with the log index up to which entries were
    /// applied then.
    last_measurement: Option<(u64, StateSize)>,
    next_measurement_at: Instant,
    /// The size of the state after its file was rewritten last.
    size_after_last_rewrite: Option<StateSize>,
}

impl Compaction {
    /// Creates the compaction task. `least` is the minimum number of bytes of Raft log between two
    /// snapshots.
    pub(crate) fn new(
        raft: Raft,
        log: LogStore,
        state: StateReader,
        least: u64,
        pace: RaftTuning,
    ) -> Self {
        let (requested, measured, measure_at, rewritten) = (0, None, Instant::now(), None);
        Self {
            raft,
            log,
            state,
            snapshot_interval_bytes_min: least,
            tuning: pace,
            snapshot_requested_index: requested,
            last_measurement: measured,
            next_measurement_at: measure_at,
            size_after_last_rewrite: rewritten,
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
            let appended = self.log.appended_bytes();
            if appended.abs_diff(seen) <= self.log_bytes_between_checks() && Instant::now() < next {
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

    /// Returns how many bytes of the newest Raft log every voter keeps, even if a snapshot covers
    /// them.
    fn retained_bytes(&self) -> u64 {
        self.snapshot_interval_bytes_min / SNAPSHOT_INTERVAL_PER_RETAINED_LOG
    }

    /// Returns by how many bytes the Raft log must grow before another check, or another purge, is
    /// worthwhile.
    fn log_bytes_between_checks(&self) -> u64 {
        self.retained_bytes() / 4
    }

    fn progress(&self) -> LogProgress {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let followers = metrics.replication.iter().flatten().filter(|(id, _)| **id != metrics.id);
        LogProgress {
            snapshot_end_index: metrics.snapshot.next_index(),
            applied_end_index: metrics.last_applied.next_index(),
            replicated_end_index: followers
                .map(|(_, has)| has.next_index())
                .min()
                .unwrap_or(u64::MAX),
        }
    }

    async fn compact_if_due(&mut self) -> io::Result<()> {
        let (free, total) = self.state.space()?;
        let space = DiskSpace { free_bytes: free, reserve_bytes: reserve_bytes(total) };
        let (snapshot_bytes, is_building) = self.state.snapshot_bytes_and_is_building();
        let at = self.progress();
        let interval = snapshot_interval_bytes(
            snapshot_bytes * self.tuning.log_growth_percent / 100,
            self.snapshot_interval_bytes_min,
        );
        let lag =
            if space.is_low() { 0 } else { interval * self.tuning.follower_lag_snapshot_intervals };
        self.purge(&at, lag).await?;
        if is_building {
            return Ok(());
        }
        let grown = self.log.size_between(
            at.snapshot_end_index.max(self.snapshot_requested_index),
            at.applied_end_index,
        );
        let is_due = is_snapshot_due(grown, interval);
        if is_due && space.has_room_for_file(self.state.snapshot_bytes_upper_bound()?) {
            return self.request_snapshot(&at).await;
        }
        if !(is_due || space.is_low()) || Instant::now() < self.next_measurement_at {
            return Ok(());
        }
        let size = self.measure(&at).await?;
        if is_worth_rewriting(size, self.size_after_last_rewrite, self.retained_bytes())
            && space.has_room_for_file(2 * size.used_page_bytes)
        {
            self.last_measurement = None;
            if let Some(bytes) = self.state.rewrite().await? {
                tracing::info!(before = size.file_bytes, bytes, "the state file was rewritten");
                self.size_after_last_rewrite = Some(StateSize { file_bytes: bytes, ..size });
                return Ok(());
            }
        }
        let freed = (grown.bytes + snapshot_bytes).saturating_sub(size.snapshot);
        if !is_due && (grown.entries == 0 || freed < self.retained_bytes().max(size.snapshot / 4)) {
            return Ok(());
        }
        if space.has_room_for_file(size.snapshot) {
            return self.request_snapshot(&at).await;
        }
        tracing::error!(free, size.snapshot, "no space for a metadata snapshot: the log grows");
        self.next_measurement_at =
            self.next_measurement_at.max(Instant::now() + SPACE_CHECK_INTERVAL);
        Ok(())
    }

    /// Purges what the snapshot covers. Keeps up to `lag` bytes of log for followers.
    async fn purge(&self, at: &LogProgress, lag: u64) -> io::Result<()> {
        let start_of_newest = |bytes| {
            self.log.start_of_newest(LogSize {
                bytes,
                entries: FOLLOWER_LAG_SNAPSHOT_INTERVALS_MAX * LOG_ENTRIES_PER_SNAPSHOT_MAX,
            })
        };
        let wanted = start_of_newest(self.retained_bytes()).min(at.replicated_end_index);
        let until =
            wanted.max(start_of_newest(lag.max(self.retained_bytes()))).min(at.snapshot_end_index);
        let freed = self.log.size_between(self.log.first_kept_index(), until);
        if freed.entries == 0
            || freed.bytes < self.log_bytes_between_checks() && until < at.snapshot_end_index
        {
            return Ok(());
        }
        self.raft.trigger().purge_log(until - 1).await.map_err(io::Error::other)?;
        // `set_first_kept_index` aborts any replication stream that still sends the purged entries.
        // It must come after the purge is triggered, or Raft would restart that stream from the
        // same entries.
        self.log.set_first_kept_index(until);
        Ok(())
    }

    async fn request_snapshot(&mut self, at: &LogProgress) -> io::Result<()> {
        self.snapshot_requested_index = at.applied_end_index;
        self.raft.trigger().snapshot().await.map_err(io::Error::other)
    }

    async fn measure(&mut self, at: &LogProgress) -> io::Result<StateSize> {
        let begun = Instant::now();
        let size = match self.last_measurement {
            Some((applied, size)) if applied == at.applied_end_index => size,
            _ => self.state.measure().await?,
        };
        self.last_measurement = Some((at.applied_end_index, size));
        self.next_measurement_at = Instant::now()
            + (begun.elapsed() * PAUSE_PER_MEASURING_TIME).max(COMPACTION_CHECK_INTERVAL / 2);
        Ok(size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_due_when_the_log_is_as_large() {
        let (mib, gib) = (1 << 20, 1 << 30);
        let due = |bytes, entries, snapshot| {
            is_snapshot_due(LogSize { bytes, entries }, snapshot_interval_bytes(snapshot, 64 * mib))
        };
        assert!(!due(64 * mib - 1, 1, 0) && due(64 * mib, 1, 0), "no snapshot for a few entries");
        assert!(!due(900 * mib, 1, gib) && due(gib, 1, gib));
        assert!(due(2 * gib, 1, 100 * gib), "a start reads the log");
        assert!(due(mib, 1_000_000, gib), "each entry takes memory");
    }

    #[test]
    fn a_state_file_is_rewritten_again_only_after_it_has_grown_or_emptied() {
        let size =
            |pages, file| StateSize { snapshot: pages, used_page_bytes: pages, file_bytes: file };
        assert!(!is_worth_rewriting(size(100, 210), None, 16));
        assert!(is_worth_rewriting(size(100, 900), None, 16));
        let again = |now| is_worth_rewriting(now, Some(size(100, 256)), 16);
        assert!(!again(size(100, 256)) && again(size(100, 512)) && again(size(1, 256)));
    }
}
