//! Keeps a voter's files within their bounds: builds snapshots, and purges the log (PROTOCOL R145).
//!
//! A snapshot has the whole state. If one were built every few entries, it would cost more than the
//! entries when the namespace is large. So a snapshot is due when the log has grown by the size of
//! the last one; that amount of log is an *interval*. Then log and snapshots together write at most
//! twice as much as the log alone, for any size of the state. (Redis rewrites its append-only file
//! at 100 % growth in the same way.) I9: for any size, the interval is limited by [`LOG_BYTES_MAX`]
//! and [`LOG_ENTRIES_MAX`].
//!
//! Of the entries that a snapshot covers, every voter keeps the newest few. A leader also keeps
//! those that a follower lacks, up to two intervals. That is enough for a follower that is faster
//! than the load: its snapshot is at most one interval old, and takes less than another to arrive.
//!
//! On a disk that is *low on space* (at its reserve or close to it), the log may not grow any more.
//! There a snapshot is due as soon as it frees space, and a state file that is mostly empty is
//! rewritten.

use super::Raft;
use super::log::{Amount, LogStore};
use super::state::{StateReader, StateSize};
use crate::raft::environment::Pace;
use ebb_dataplane_protocol::disk::reserve_bytes;
use openraft::LogIdOptionExt;
use openraft::async_runtime::WatchReceiver;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// Maximum number of bytes of Raft log between two snapshots. A restart replays that much in some
/// seconds.
const LOG_BYTES_MAX: u64 = 2 << 30;
/// Maximum number of Raft log entries between two snapshots. The log's in-memory index takes some
/// 70 MB for that many.
const LOG_ENTRIES_MAX: u64 = 1_000_000;
/// Maximum amount of Raft log that a leader keeps for a lagging follower, as a multiple of the log
/// between two snapshots.
pub(crate) const LAG_INTERVALS_MAX: u64 = 2;
/// After a snapshot, every voter keeps the configured minimum of log between snapshots, divided by
/// this number. So a follower that lags a little needs no snapshot from a new leader.
const KEPT_SHARE: u64 = 4;
/// Maximum pause between two checks whether a snapshot or a purge is due. While the Raft log grows,
/// checks are more frequent.
const ROUND_EVERY: Duration = Duration::from_secs(1);
/// After measuring the state's size, which reads the whole state, the next measurement waits for
/// this multiple of the time that it took.
const MEASURE_PAUSE_FACTOR: u32 = 10;
/// Pause between two checks whether the disk has space for a snapshot.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the number of bytes of Raft log between two snapshots: `wanted`, but at least `least`,
/// and otherwise at most [`LOG_BYTES_MAX`].
fn interval(wanted: u64, least: u64) -> u64 {
    wanted.clamp(least, LOG_BYTES_MAX.max(least))
}

/// Whether a snapshot is due after the log has grown by `log`.
fn is_due(log: Amount, interval: u64) -> bool {
    log.bytes >= interval || log.entries >= LOG_ENTRIES_MAX
}

/// Whether rewriting the state's database file would shrink it by at least `gain` bytes. A new file
/// may be twice as large as its used pages. `last` is the size after the last rewrite; no rewrite
/// is tried again until the sizes have changed much since.
fn is_worth_rewriting(size: StateSize, last: Option<StateSize>, gain: u64) -> bool {
    let has_changed = |last: StateSize| size.pages < last.pages / 2 || size.file > last.file + gain;
    size.file > 2 * size.pages + gain && last.is_none_or(has_changed)
}

/// The free bytes on a voter's disk, and the bytes that should stay free as a reserve.
#[derive(Clone, Copy, Debug)]
struct Space {
    free: u64,
    reserve: u64,
}

impl Space {
    /// Whether the disk is low on space. The threshold is above the reserve, so that compaction
    /// frees space before the leader has to refuse new files.
    fn is_low(self) -> bool {
        self.free < self.reserve + self.reserve / 4
    }

    /// Whether a new file of this size fits, with a margin. The log grows while the file is
    /// written, and a voter that can't write its log or its snapshot stops.
    fn fits(self, bytes: u64) -> bool {
        self.free >= bytes + bytes / 8 + bytes.min(self.reserve / 4)
    }
}

/// How far the last snapshot, the state machine and the followers have come in the Raft log. Each
/// field is the index of the first entry that isn't covered yet.
struct Progress {
    snapshot: u64,
    applied: u64,
    /// The first log index that some follower isn't known to have. `u64::MAX` if this voter has no
    /// followers.
    replicated: u64,
}

/// The task that builds snapshots and purges the log.
pub(crate) struct Compaction {
    raft: Raft,
    log: LogStore,
    state: StateReader,
    /// Minimum number of bytes of Raft log between two snapshots.
    least: u64,
    pace: Pace,
    /// The log index up to which entries were applied when the last snapshot was requested.
    requested: u64,
    /// The last measurement of the state's size, with the log index up to which entries were
    /// applied then.
    measured: Option<(u64, StateSize)>,
    measure_at: Instant,
    /// The size of the state after its file was rewritten last.
    rewritten: Option<StateSize>,
}

impl Compaction {
    /// Creates the compaction task. `least` is the minimum number of bytes of Raft log between two
    /// snapshots.
    pub(crate) fn new(
        raft: Raft,
        log: LogStore,
        state: StateReader,
        least: u64,
        pace: Pace,
    ) -> Self {
        let (requested, measured, measure_at, rewritten) = (0, None, Instant::now(), None);
        Self { raft, log, state, least, pace, requested, measured, measure_at, rewritten }
    }

    /// Builds snapshots and purges the Raft log as they become due, until the state store is
    /// closed.
    pub(crate) async fn run(mut self) {
        let state = self.state.clone();
        let (mut seen, mut next) = (0, Instant::now());
        loop {
            // Registers for the notification before checking `is_closed`, so that a close in
            // between isn't missed.
            let applied = state.applied().notified();
            if state.is_closed() {
                return;
            }
            let appended = self.log.appended_bytes();
            if appended.abs_diff(seen) <= self.step() && Instant::now() < next {
                let _ = timeout_at(next, applied).await;
                continue;
            }
            (seen, next) = (appended, Instant::now() + ROUND_EVERY);
            if let Err(error) = self.round().await {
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
        self.least / KEPT_SHARE
    }

    /// Returns by how many bytes the Raft log must grow before another check, or another purge, is
    /// worthwhile.
    fn step(&self) -> u64 {
        self.retained_bytes() / 4
    }

    fn progress(&self) -> Progress {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let followers = metrics.replication.iter().flatten().filter(|(id, _)| **id != metrics.id);
        Progress {
            snapshot: metrics.snapshot.next_index(),
            applied: metrics.last_applied.next_index(),
            replicated: followers.map(|(_, has)| has.next_index()).min().unwrap_or(u64::MAX),
        }
    }

    async fn round(&mut self) -> io::Result<()> {
        let (free, total) = self.state.space()?;
        let space = Space { free, reserve: reserve_bytes(total) };
        let (snapshot_bytes, is_building) = self.state.snapshot();
        let at = self.progress();
        let interval = interval(snapshot_bytes * self.pace.log_growth / 100, self.least);
        let lag = if space.is_low() { 0 } else { interval * self.pace.lag_intervals };
        self.purge(&at, lag).await?;
        if is_building {
            return Ok(());
        }
        let grown = self.log.between(at.snapshot.max(self.requested), at.applied);
        let is_due = is_due(grown, interval);
        if is_due && space.fits(self.state.bytes_at_most()?) {
            return self.request_snapshot(&at).await;
        }
        if !(is_due || space.is_low()) || Instant::now() < self.measure_at {
            return Ok(());
        }
        let size = self.measure(&at).await?;
        if is_worth_rewriting(size, self.rewritten, self.retained_bytes())
            && space.fits(2 * size.pages)
        {
            self.measured = None;
            if let Some(bytes) = self.state.rewrite().await? {
                tracing::info!(before = size.file, bytes, "the state file was rewritten");
                self.rewritten = Some(StateSize { file: bytes, ..size });
                return Ok(());
            }
        }
        let freed = (grown.bytes + snapshot_bytes).saturating_sub(size.snapshot);
        if !is_due && (grown.entries == 0 || freed < self.retained_bytes().max(size.snapshot / 4)) {
            return Ok(());
        }
        if space.fits(size.snapshot) {
            return self.request_snapshot(&at).await;
        }
        tracing::error!(free, size.snapshot, "no space for a metadata snapshot: the log grows");
        self.measure_at = self.measure_at.max(Instant::now() + SPACE_CHECK_INTERVAL);
        Ok(())
    }

    /// Purges the Raft log entries that the snapshot covers, but keeps up to `lag` bytes of entries
    /// that followers still lack.
    async fn purge(&self, at: &Progress, lag: u64) -> io::Result<()> {
        let newest =
            |bytes| self.log.newest(Amount { bytes, entries: LAG_INTERVALS_MAX * LOG_ENTRIES_MAX });
        let wanted = newest(self.retained_bytes()).min(at.replicated);
        let until = wanted.max(newest(lag.max(self.retained_bytes()))).min(at.snapshot);
        let freed = self.log.between(self.log.kept_from(), until);
        if freed.entries == 0 || freed.bytes < self.step() && until < at.snapshot {
            return Ok(());
        }
        self.raft.trigger().purge_log(until - 1).await.map_err(io::Error::other)?;
        // `keep_from` aborts any replication stream that still sends the purged entries. It must
        // come after the purge is triggered, or Raft would restart that stream from the same
        // entries.
        self.log.keep_from(until);
        Ok(())
    }

    async fn request_snapshot(&mut self, at: &Progress) -> io::Result<()> {
        self.requested = at.applied;
        self.raft.trigger().snapshot().await.map_err(io::Error::other)
    }

    async fn measure(&mut self, at: &Progress) -> io::Result<StateSize> {
        let begun = Instant::now();
        let size = match self.measured {
            Some((applied, size)) if applied == at.applied => size,
            _ => self.state.measure().await?,
        };
        self.measured = Some((at.applied, size));
        self.measure_at =
            Instant::now() + (begun.elapsed() * MEASURE_PAUSE_FACTOR).max(ROUND_EVERY / 2);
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
            is_due(Amount { bytes, entries }, interval(snapshot, 64 * mib))
        };
        assert!(!due(64 * mib - 1, 1, 0) && due(64 * mib, 1, 0), "no snapshot for a few entries");
        assert!(!due(900 * mib, 1, gib) && due(gib, 1, gib));
        assert!(due(2 * gib, 1, 100 * gib), "a start reads the log");
        assert!(due(mib, 1_000_000, gib), "each entry takes memory");
    }

    #[test]
    fn a_state_file_is_rewritten_again_only_after_it_has_grown_or_emptied() {
        let size = |pages, file| StateSize { snapshot: pages, pages, file };
        assert!(!is_worth_rewriting(size(100, 210), None, 16));
        assert!(is_worth_rewriting(size(100, 900), None, 16));
        let again = |now| is_worth_rewriting(now, Some(size(100, 256)), 16);
        assert!(!again(size(100, 256)) && again(size(100, 512)) && again(size(1, 256)));
    }
}
