//! The directories that `server/delegations.rs` must not delegate for now (PROTOCOL R49).

use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::batch::ALL_DELEGATED_DIRS_WILDCARD;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// No directory is delegated for this time after a call has waited for a whole tree.
const GLOBAL_DELEGATION_BACKOFF_TIME: Duration = Duration::from_millis(250);
/// Most directories in [`DelegationBackoff`]. When there are more, all are forgotten.
const DELEGATION_BACKOFF_DIRS_MAX: usize = 65_536;

/// The directories that are not delegated for now, each with the end of that time.
/// [`ALL_DELEGATED_DIRS_WILDCARD`] stands for all directories.
#[derive(Default)]
pub(crate) struct DelegationBackoff(Mutex<HashMap<InodeId, Instant>>);

impl DelegationBackoff {
    fn backoff_deadlines_by_dir(&self) -> MutexGuard<'_, HashMap<InodeId, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn back_off_dir_for(&self, dir: InodeId, time: Duration) {
        let mut all = self.backoff_deadlines_by_dir();
        if all.len() >= DELEGATION_BACKOFF_DIRS_MAX {
            all.clear();
        }
        all.insert(dir, Instant::now() + time);
    }

    /// Stops new delegations for a moment. Otherwise a call that waits for a whole tree might never
    /// run: while a client fills the tree, some directory in it is always delegated.
    pub(crate) fn back_off_all_dirs(&self) {
        self.back_off_dir_for(ALL_DELEGATED_DIRS_WILDCARD, GLOBAL_DELEGATION_BACKOFF_TIME);
    }

    pub(crate) fn is_dir_backed_off(&self, dir: InodeId) -> bool {
        let all = self.backoff_deadlines_by_dir();
        all.get(&dir)
            .max(all.get(&ALL_DELEGATED_DIRS_WILDCARD))
            .is_some_and(|until| Instant::now() < *until)
    }
}
