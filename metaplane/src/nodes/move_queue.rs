//! Tracks the membership changes of placement groups that are in progress. This state is only in
//! the leader's memory, not in the cluster map, so a new leader begins without it.

use super::planner::PgPlanner;
use ebb_dataplane_protocol::{CoreRef, PgId};
use ebb_metaplane_protocol::placement::TargetMembers;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct PgMigrationState {
    pub(crate) planner: PgPlanner,
    /// The members that an operator has asked for, by placement group. An entry stays until the
    /// group has those members, or can't get them.
    pub(crate) operator_requested_members: TargetMembers,
    /// The members that each misplaced placement group should get, as computed by the last run of
    /// the membership planner.
    pub(crate) target_members_by_pg: TargetMembers,
    /// The placement groups whose membership change is running in the background.
    pub(crate) migrating_pgs: BTreeSet<PgId>,
    /// The placement groups whose last membership change has failed, with the time of their next
    /// attempt.
    pub(crate) retry_at_by_pg: BTreeMap<PgId, Instant>,
    /// The cores that have left a placement group and must still be told to drop that group's data.
    /// The mode says whether the core may drop dirty data, too.
    pub(crate) ex_members_to_clean_up: Vec<(PgId, CoreRef, PgDataCleanupMode)>,
}

/// How a former member of a placement group drops the group's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PgDataCleanupMode {
    /// The former member drops only clean data. S3 has all of that data, so nothing can be lost.
    Release,
    /// The node that left the placement group drops the group's clean and dirty data. Nothing is
    /// lost:
    /// - If the node was in sync, the remaining members have the dirty data.
    /// - Otherwise the node's backfill hadn't finished, so it had only a partial copy.
    Discard,
}
