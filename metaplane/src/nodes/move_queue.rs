//! Which groups are to move, and which are moving. `leader::group_moves` moves them.

use ebb_dataplane_protocol::{CoreRef, PgId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Most groups that move at once.
const MOVES_MAX: usize = 16;

#[derive(Debug, Default)]
struct State {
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
pub(crate) struct MoveQueue(Mutex<State>);

impl MoveQueue {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
    /// Requests a move. Replaces an older request for the same group.
    pub(crate) fn want(&self, pg: PgId, to: Vec<CoreRef>) {
        self.state().wanted.insert(pg, to);
    }
    pub(crate) fn wish(&self, pg: PgId) -> Option<Vec<CoreRef>> {
        self.state().wanted.get(&pg).cloned()
    }
    pub(crate) fn fulfilled(&self, pg: PgId, to: &[CoreRef]) {
        let mut state = self.state();
        if state.wanted.get(&pg).is_some_and(|w| w == to) {
            state.wanted.remove(&pg);
        }
    }
    pub(crate) fn begin(&self) -> Option<PgId> {
        let mut state = self.state();
        if state.moving.len() >= MOVES_MAX {
            return None;
        }
        let next = state.wanted.keys().find(|pg| !state.moving.contains(pg)).copied()?;
        state.moving.insert(next);
        Some(next)
    }
    pub(crate) fn end(&self, pg: PgId) {
        self.state().moving.remove(&pg);
    }
    pub(crate) fn clear(&self) {
        *self.state() = State::default();
    }
    /// Groups with a requested move.
    pub(crate) fn wanted(&self) -> Vec<PgId> {
        self.state().wanted.keys().copied().collect()
    }
    pub(crate) fn owe_release(&self, pg: PgId, donor: CoreRef, how: Leave) {
        self.state().releases.push((pg, donor, how));
    }
    pub(crate) fn take_releases(&self) -> Vec<(PgId, CoreRef, Leave)> {
        std::mem::take(&mut self.state().releases)
    }
}
