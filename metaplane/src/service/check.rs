//! The state of a running consistency check of the namespace (`ebb fsck`), with the findings that
//! the client hasn't fetched yet. `server/check.rs` starts the check and answers the client's
//! polls.

use ebb_metaplane_protocol::check::{FINDINGS_PER_CALL_MAX, FsckFinding, FsckProgress};
use ebb_namespace::{NamespaceChecker, StateReader};
use ebb_rpc::awake::Instant;
use ebb_voter::raft::kv::PointInTimeStateView;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

/// Maximum number of `ebb fsck` findings that are kept until the client fetches them. Further
/// findings are only counted.
const BUFFERED_FSCK_FINDINGS_MAX: usize = 10 * FINDINGS_PER_CALL_MAX;
/// A consistency check (`ebb fsck`) is cancelled if no client polls it for this long.
const FSCK_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The running check, or the last one.
#[derive(Default)]
pub(crate) struct CurrentFsck(Mutex<Option<Arc<FsckRun>>>);

impl CurrentFsck {
    pub(crate) fn lock_latest_run(&self) -> MutexGuard<'_, Option<Arc<FsckRun>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) struct FsckRun {
    pub(crate) run_id: u64,
    pub(crate) state: Mutex<FsckState>,
    pub(crate) finished: Notify,
}

pub(crate) struct FsckState {
    pub(crate) progress: FsckProgress,
    pub(crate) last_polled_at: Instant,
    pub(crate) error_text: Option<String>,
}

impl FsckRun {
    pub(crate) fn state(&self) -> MutexGuard<'_, FsckState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_over(&self) -> bool {
        let state = self.state();
        state.progress.is_done || state.last_polled_at.elapsed() > FSCK_IDLE_TIMEOUT
    }

    /// Checks the whole snapshot. Stops early after an error, or if no client has polled for
    /// `FSCK_IDLE_TIMEOUT`. Blocks on disk.
    pub(crate) fn check_snapshot(&self, frozen_state: &PointInTimeStateView) {
        let view = frozen_state.reader();
        let (mut check, mut found) = (NamespaceChecker::new(), Vec::new());
        loop {
            let step =
                check.check_next_page(StateReader(&view), &mut |f: FsckFinding| found.push(f));
            let step = match (step, view.take_storage_error()) {
                (Ok(more), Ok(())) => Ok(more),
                (Err(e), _) => Err(e.to_string()),
                (_, Err(e)) => Err(e.to_string()),
            };
            let mut state = self.state();
            let capacity = BUFFERED_FSCK_FINDINGS_MAX
                .saturating_sub(state.progress.findings.len())
                .min(found.len());
            state.progress.omitted_finding_count += (found.len() - capacity) as u64;
            state.progress.findings.extend(found.drain(..).take(capacity));
            state.progress.scan_counts = check.checked_counts();
            let over = match step {
                Ok(more) => !more,
                Err(why) => {
                    state.error_text = Some(why);
                    true
                }
            };
            state.progress.is_done |= over;
            drop(state);
            if over || self.is_over() {
                self.finished.notify_waiters();
                return;
            }
        }
    }
}
