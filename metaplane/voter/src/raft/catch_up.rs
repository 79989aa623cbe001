//! Tracks the followers that are catching up from a snapshot (PROTOCOL R228). `network.rs` reports
//! their progress, and `compaction.rs` keeps the log that they need.
//!
//! A follower is catching up from the first piece of its snapshot, until it has the snapshot and
//! most of the log after it, or until it stops replying.

use ebb_rpc::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long the leader keeps extra log for a follower whose reply is overdue. It is enough for a
/// new connection, or a restart of the follower.
const SILENT_FOLLOWER_TIMEOUT: Duration = Duration::from_secs(30);

struct CatchUp {
    first_index_after_snapshot: u64,
    expires_at: Instant,
}

#[derive(Default)]
struct TrackerState {
    by_follower: BTreeMap<u64, CatchUp>,
    sent_snapshot_count: u64,
}

/// See the head of this file. Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct CatchUpTracker(Arc<Mutex<TrackerState>>);

impl CatchUpTracker {
    /// Records that a piece of a snapshot is being sent, and that its reply may take `timeout`.
    pub(super) fn begin_snapshot_piece(
        &self,
        follower: u64,
        first_index_after_snapshot: u64,
        timeout: Duration,
    ) {
        let expires_at = Instant::now() + timeout + SILENT_FOLLOWER_TIMEOUT;
        self.0
            .lock()
            .by_follower
            .insert(follower, CatchUp { first_index_after_snapshot, expires_at });
    }

    /// Records that a follower has replied to log entries.
    pub(super) fn record_append_reply(&self, follower: u64) {
        if let Some(catch_up) = self.0.lock().by_follower.get_mut(&follower) {
            catch_up.expires_at = Instant::now() + SILENT_FOLLOWER_TIMEOUT;
        }
    }

    /// Whether any follower is still catching up. `next_index_by_follower` has the first index that
    /// each follower lacks. A follower has caught up when it has its snapshot, and all entries
    /// before `caught_up_index`.
    pub(super) fn is_any_catching_up(
        &self,
        next_index_by_follower: &BTreeMap<u64, u64>,
        caught_up_index: u64,
    ) -> bool {
        let mut state = self.0.lock();
        state.by_follower.retain(|follower, catch_up| {
            let goal = catch_up.first_index_after_snapshot.max(caught_up_index);
            next_index_by_follower.get(follower).is_some_and(|next| *next < goal)
                && Instant::now() < catch_up.expires_at
        });
        !state.by_follower.is_empty()
    }

    /// Counts a snapshot whose first piece a follower has accepted.
    pub(super) fn count_sent_snapshot(&self) {
        self.0.lock().sent_snapshot_count += 1;
    }

    /// Returns how often this process has begun to send a snapshot.
    pub(crate) fn sent_snapshot_count(&self) -> u64 {
        self.0.lock().sent_snapshot_count
    }
}
