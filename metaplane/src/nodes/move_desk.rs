//! Which groups are to move, and which are moving. `leader::group_moves` moves them.

use ebb_dataplane_protocol::{CoreRef, PgId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Most groups that move at once.
const MOVES_MAX: usize = 16;

#[derive(Debug, Default)]
struct Desk {
    wanted: BTreeMap<PgId, Vec<CoreRef>>,
    moving: BTreeSet<PgId>,
    /// Old members that still have to release a group, and how.
    releases: Vec<(PgId, CoreRef, Leave)>,
}

/// How an old member leaves a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Leave {
    /// The member has only clean data.
    Release,
    /// The member was still syncing: its incomplete copy is dropped.
    Discard,
}

/// The wanted targets of groups.
#[derive(Debug, Default)]
pub(crate) struct MoveDesk(Mutex<Desk>);

impl MoveDesk {
    fn desk(&self) -> MutexGuard<'_, Desk> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
    /// Requests a move. Replaces an older request for the same group.
    pub(crate) fn want(&self, pg: PgId, to: Vec<CoreRef>) {
        self.desk().wanted.insert(pg, to);
    }
    pub(crate) fn wish(&self, pg: PgId) -> Option<Vec<CoreRef>> {
        self.desk().wanted.get(&pg).cloned()
    }
    pub(crate) fn fulfilled(&self, pg: PgId, to: &[CoreRef]) {
        let mut desk = self.desk();
        if desk.wanted.get(&pg).is_some_and(|w| w == to) {
            desk.wanted.remove(&pg);
        }
    }
    pub(crate) fn begin(&self) -> Option<PgId> {
        let mut desk = self.desk();
        if desk.moving.len() >= MOVES_MAX {
            return None;
        }
        let next = desk.wanted.keys().find(|pg| !desk.moving.contains(pg)).copied()?;
        desk.moving.insert(next);
        Some(next)
    }
    pub(crate) fn end(&self, pg: PgId) {
        self.desk().moving.remove(&pg);
    }
    pub(crate) fn clear(&self) {
        *self.desk() = Desk::default();
    }
    /// Groups with a requested move.
    pub(crate) fn wanted(&self) -> Vec<PgId> {
        self.desk().wanted.keys().copied().collect()
    }
    pub(crate) fn owe_release(&self, pg: PgId, donor: CoreRef, how: Leave) {
        self.desk().releases.push((pg, donor, how));
    }
    pub(crate) fn take_releases(&self) -> Vec<(PgId, CoreRef, Leave)> {
        std::mem::take(&mut self.desk().releases)
    }
}
