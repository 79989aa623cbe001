//! Tracks the membership changes of placement groups that are in progress. This state is only in
//! the leader's memory, not in the cluster map, so a new leader begins without it.

use super::members::TargetMembers;
use ebb_dataplane_protocol::{CoreRef, PgId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct PgMigrationState {
    /// The members that an operator has asked for, by placement group. An entry stays until the
    /// group has those members, or can't get them.
    pub(crate) operator_requested_members: TargetMembers,
    /// The target members of the placement groups, as of the last planning round.
    pub(crate) target_members_by_pg: TargetMembers,
    /// The placement groups whose membership change is running in the background.
    pub(crate) migrating_pgs: BTreeSet<PgId>,
    /// The placement groups whose last membership change has failed, with the time of their next
    /// attempt.
    pub(crate) retry_at_by_pg: BTreeMap<PgId, Instant>,
    /// The former members that must still be told to drop a placement group's data, and how to drop
    /// it.
    pub(crate) ex_members_to_clean_up: Vec<(PgId, CoreRef, PgDataCleanupMode)>,
}

/// How a former member of a placement group drops the group's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PgDataCleanupMode {
    /// The former member has only clean data of the placement group, so nothing is discarded that
    /// S3 lacks.
    Release,
    /// The former member drops its dirty data, too. That is safe, because other members have the
    /// data, or this member was still syncing.
    Discard { was_in_sync: bool },
}

#[derive(Debug, Default)]
pub(crate) struct PgMigrationTracker(Mutex<PgMigrationState>);

impl PgMigrationTracker {
    pub(crate) fn state(&self) -> MutexGuard<'_, PgMigrationState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
