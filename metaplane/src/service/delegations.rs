//! The directories that `server/delegations.rs` must not delegate for now (PROTOCOL R49).

use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::batch::ALL_DELEGATIONS;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// No directory is delegated for this time after a call has waited for a whole tree.
const PAUSE_ALL_FOR: Duration = Duration::from_millis(250);
/// Most directories in [`DelegationBackoff`]. When there are more, all are forgotten.
const SHARED_MAX: usize = 65_536;

/// The directories that are not delegated for now, each with the end of that time.
/// [`ALL_DELEGATIONS`] stands for all directories.
#[derive(Default)]
pub(crate) struct DelegationBackoff(Mutex<HashMap<InodeId, Instant>>);

impl DelegationBackoff {
    fn all(&self) -> MutexGuard<'_, HashMap<InodeId, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(&self, dir: InodeId, time: Duration) {
        let mut all = self.all();
        if all.len() >= SHARED_MAX {
            all.clear();
        }
        all.insert(dir, Instant::now() + time);
    }

    /// Stops new delegations for a moment. Otherwise a call that waits for a whole tree might never
    /// run: while a client fills the tree, some directory in it is always delegated.
    pub(crate) fn pause(&self) {
        self.add(ALL_DELEGATIONS, PAUSE_ALL_FOR);
    }

    pub(crate) fn has(&self, dir: InodeId) -> bool {
        let all = self.all();
        all.get(&dir).max(all.get(&ALL_DELEGATIONS)).is_some_and(|until| Instant::now() < *until)
    }
}
