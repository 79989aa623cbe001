//! The progress of the latest run of `ebb warm` for each subtree. `warm.rs` does the work.
//! The table is only in memory: after a change of leader, `ebb warm --wait` begins a new run.

use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::mount_user::MountUser;
use ebb_metaplane_protocol::warm::WarmProgress;
use ebb_rpc::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, MutexGuard};

/// Maximum number of runs whose progress is kept. At the limit, the ended runs are forgotten.
const REMEMBERED_WARM_RUNS_MAX: usize = 4_096;

/// The progress of one run. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct WarmRun(Arc<Mutex<WarmProgress>>);

impl WarmRun {
    pub(crate) fn progress(&self) -> MutexGuard<'_, WarmProgress> {
        self.0.lock()
    }

    pub(crate) fn add_file(&self, size: u64) {
        let mut progress = self.progress();
        progress.file_count += 1;
        progress.total_bytes = progress.total_bytes.saturating_add(size);
    }

    /// Takes back [`Self::add_file`], because the object is no file.
    pub(crate) fn remove_file(&self, size: u64) {
        let mut progress = self.progress();
        progress.file_count -= 1;
        progress.total_bytes -= size;
    }

    /// Ends the run. `error` is why it has stopped early.
    pub(crate) fn end(&self, error: Option<String>) {
        let mut progress = self.progress();
        progress.first_error = progress.first_error.take().or(error);
        progress.is_done = true;
    }

    pub(crate) fn record_fetch(&self, bytes: u64, result: Result<(), String>) {
        let mut progress = self.progress();
        match result {
            Ok(()) => progress.fetched_bytes += bytes,
            Err(why) => {
                progress.failed_bytes += bytes;
                progress.first_error.get_or_insert(why);
            }
        }
    }
}

/// Which run a caller means.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct RunKey {
    pub(crate) root: InodeId,
    /// The user of a mount sees only the runs with the same rights.
    pub(crate) user: Option<MountUser>,
    /// The Raft term in which the run began.
    pub(crate) term: Option<u64>,
}

/// The latest run for each subtree.
#[derive(Default)]
pub(crate) struct WarmRuns(Mutex<HashMap<RunKey, WarmRun>>);

impl WarmRuns {
    /// Records a new run, in place of the last. Whoever waited for that one now waits
    /// for the new run, which covers the same files.
    pub(crate) fn begin(&self, key: RunKey) -> WarmRun {
        let mut runs = self.0.lock();
        if runs.len() >= REMEMBERED_WARM_RUNS_MAX {
            runs.retain(|_, run| !run.progress().is_done);
        }
        let run = WarmRun::default();
        runs.insert(key, run.clone());
        run
    }

    pub(crate) fn progress_of(&self, key: &RunKey) -> Option<WarmProgress> {
        let runs = self.0.lock();
        runs.get(key).map(|run| run.progress().clone())
    }
}
