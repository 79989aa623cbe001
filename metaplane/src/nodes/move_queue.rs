//! What the leader remembers of the groups' moves, beside the map. A new leader begins without it.

use super::members::Targets;
use ebb_dataplane_protocol::{CoreRef, PgId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct State {
    /// Each stays until its group is there, or can't move there.
    pub(crate) by_hand: Targets,
    /// As of the last plan.
    pub(crate) targets: Targets,
    /// Groups whose step is under way.
    pub(crate) running: BTreeSet<PgId>,
    /// Groups whose step has failed, and when the next may follow.
    pub(crate) paused: BTreeMap<PgId, Instant>,
    /// Old members that still have to release a group, and how.
    pub(crate) releases: Vec<(PgId, CoreRef, Leave)>,
}

/// How an old member leaves a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Leave {
    /// The member has only clean data.
    Release,
    /// Other members have its dirty data, or it was still syncing.
    Discard { was_in_sync: bool },
}

#[derive(Debug, Default)]
pub(crate) struct MoveQueue(Mutex<State>);

impl MoveQueue {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
