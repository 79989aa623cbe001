//! The state of the groups' moves that is only in the leader's memory, not in the map. A new leader
//! begins without it.

use super::members::Targets;
use ebb_dataplane_protocol::{CoreRef, PgId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct MoveState {
    /// The members that an operator has asked for. An entry stays until its group has them, or
    /// can't get them.
    pub(crate) manual_targets: Targets,
    /// The wanted members of the groups, as of the last plan.
    pub(crate) targets: Targets,
    /// Groups whose step is under way.
    pub(crate) running: BTreeSet<PgId>,
    /// Groups whose last step has failed, with the time of their next attempt.
    pub(crate) paused: BTreeMap<PgId, Instant>,
    /// Old members that still have to release a group, and how.
    pub(crate) releases: Vec<(PgId, CoreRef, Leave)>,
}

/// How an old member leaves a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Leave {
    /// The member has only clean data.
    Release,
    /// The member drops its dirty data, too: other members have it, or this member was still
    /// syncing.
    Discard { was_in_sync: bool },
}

#[derive(Debug, Default)]
pub(crate) struct MoveQueue(Mutex<MoveState>);

impl MoveQueue {
    pub(crate) fn state(&self) -> MutexGuard<'_, MoveState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
