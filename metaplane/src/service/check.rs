//! The running check of the namespace, and its findings that wait to be fetched. `server/check.rs`
//! begins it and answers its caller.

use ebb_metaplane_protocol::check::{BATCH_MAX, CheckProgress, Finding};
use ebb_namespace::{Check, Reader};
use ebb_rpc::awake::Instant;
use ebb_voter::raft::kv::FrozenState;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

/// Most findings that wait to be fetched.
const WAITING_MAX: usize = 10 * BATCH_MAX;
/// A check that no client asked for in this time ends.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(30);

/// The running check, or the last one.
#[derive(Default)]
pub(crate) struct Checks(Mutex<Option<Arc<RunningCheck>>>);

impl Checks {
    pub(crate) fn current(&self) -> MutexGuard<'_, Option<Arc<RunningCheck>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) struct RunningCheck {
    pub(crate) number: u64,
    pub(crate) state: Mutex<CheckState>,
    pub(crate) progressed: Notify,
}

pub(crate) struct CheckState {
    pub(crate) progress: CheckProgress,
    pub(crate) asked: Instant,
    pub(crate) failed: Option<String>,
}

impl RunningCheck {
    pub(crate) fn state(&self) -> MutexGuard<'_, CheckState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_over(&self) -> bool {
        let state = self.state();
        state.progress.done || state.asked.elapsed() > FORGOTTEN_AFTER
    }

    /// Checks the whole snapshot. Blocks on disk.
    pub(crate) fn work(&self, frozen_state: &FrozenState) {
        let view = frozen_state.view();
        let (mut check, mut found) = (Check::new(), Vec::new());
        loop {
            let step = check.step(Reader(&view), &mut |f: Finding| found.push(f));
            let step = match (step, view.check()) {
                (Ok(more), Ok(())) => Ok(more),
                (Err(e), _) => Err(e.to_string()),
                (_, Err(e)) => Err(e.to_string()),
            };
            let mut state = self.state();
            let capacity =
                WAITING_MAX.saturating_sub(state.progress.findings.len()).min(found.len());
            state.progress.unnamed += (found.len() - capacity) as u64;
            state.progress.findings.extend(found.drain(..).take(capacity));
            state.progress.checked = check.checked();
            let over = match step {
                Ok(more) => !more,
                Err(why) => {
                    state.failed = Some(why);
                    true
                }
            };
            state.progress.done |= over;
            drop(state);
            if over || self.is_over() {
                self.progressed.notify_waiters();
                return;
            }
        }
    }
}
