//! Plans the next change to each placement group's members (PROTOCOL R43, R44, R47, R48). The
//! planner does no I/O: it takes the cluster's state and returns at most one change per group. Each
//! change starts a new epoch, and the next planning run sees the result.
//!
//! Failures are handled first:
//! - If a primary's lease has ended, an in-sync backup that sends heartbeats becomes the primary.
//! - A member is removed if its lease has ended, or if the primary can't reach it.
//! - While the primary sends no heartbeats, no backup is removed, because that backup may have the
//!   last copy.
//!
//! Planned migrations come second. They give a group the members that the placement algorithm has
//! chosen, and make the first of these the primary. New members are backfilled before old members
//! leave, so the number of replicas doesn't drop. Only a backup that moves to another core of the
//! same node leaves first. Nothing has to be flushed to S3.
//!
//! A group with one replica migrates in the same way. If such a group has no dirty data, the
//! backfill is empty. The primary is replaced without a backfill only where none is possible: see
//! [`PgMembershipChange::Replace`].

use super::bucket_reach::NodesByBucketReach;
use super::cache_reports::CacheReports;
use ebb_dataplane_protocol::replica::{PgMembershipRequest, PgMembershipRequestLists};
use ebb_dataplane_protocol::{
    ClusterMap, CoreRef, MapVersion, NodeId, NodeInfo, NodeState, PgEntry, PgId,
};
use ebb_metaplane_protocol::placement::{TargetMembers, has_target_members};
use std::collections::{BTreeMap, BTreeSet};

/// Two limits for the whole cluster: of the new members that are backfilled at the same time, and
/// of the placement groups that are frozen (refuse writes) for a planned change of their primary.
const CONCURRENT_PG_CHANGES_MAX: usize = 16;
/// In a cluster with many placement groups, one of this many groups may change at a time, if that
/// is more than [`CONCURRENT_PG_CHANGES_MAX`]. Each group then has less data, and a resize would
/// otherwise take too many rounds.
const PGS_PER_CONCURRENT_CHANGE: usize = 16;

/// The state of the cluster from which changes to the placement groups' members are planned.
#[derive(Debug)]
pub(crate) struct PgMembershipPlanInput<'a> {
    pub(crate) map: &'a ClusterMap,
    /// The default number of members of a placement group, used if the group's pool doesn't set a
    /// number.
    pub(crate) default_replica_count: u8,
    /// The data nodes that have sent a heartbeat within the last lease time.
    pub(crate) alive_nodes: &'a BTreeSet<NodeId>,
    /// Nodes whose leases have ended (R23).
    pub(crate) lease_expired_nodes: &'a BTreeSet<NodeId>,
    /// Which nodes reach the first bucket, as a primary must (R267).
    pub(crate) bucket_reach: &'a NodesByBucketReach,
    /// Which cores have clean data of which placement groups.
    pub(crate) cache_reports: &'a CacheReports,
    /// The membership changes that primaries have requested.
    pub(crate) membership_requests_by_node: &'a [(NodeId, PgMembershipRequestLists)],
    /// The placement groups that must wait for a node whose lease has ended, because that node may
    /// have the only copy of some data (R24).
    pub(crate) pgs_waiting_for_lost_node: &'a BTreeSet<PgId>,
    /// The members that an operator has asked for, by placement group. They override the computed
    /// placement.
    pub(crate) operator_requested_members: &'a TargetMembers,
    /// The placement groups whose last membership change is still running, or has just failed.
    /// These groups get a further change only if it handles a node's failure.
    pub(crate) pgs_with_unfinished_change: &'a BTreeSet<PgId>,
    /// The primaries that have reported no running backfill, each with its cluster map version at
    /// that report.
    ///
    /// A replicated placement group changes its primary for rebalancing only if the old primary is
    /// listed here. Otherwise the change would block writers until the backfill ends.
    pub(crate) map_version_by_synced_primary: &'a BTreeMap<CoreRef, MapVersion>,
    /// The number of placement groups whose membership change is still running.
    pub(crate) running_change_count: usize,
    /// Whether the desired number of data nodes is above zero. When the cluster scales to zero
    /// nodes, placement groups lose their members and get no new ones.
    pub(crate) should_run_data_nodes: bool,
    /// Whether the cluster is shutting down. Then placement groups aren't rebalanced, unless an
    /// operator has asked for certain members. A failed primary is still replaced by a backup, and
    /// a failed backup is still removed.
    pub(crate) is_cluster_shutting_down: bool,
}

/// The next change to the members of a placement group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PgMembershipChange {
    /// The primary's lease has ended, so this backup becomes the primary.
    TakeOver(CoreRef),
    /// A planned change: the primary stops accepting writes, this backup becomes the primary, and
    /// the old primary stays as a backup.
    HandOver(CoreRef),
    /// Adds this data node core to the placement group. The group's primary then begins to backfill
    /// the new member.
    Add(CoreRef),
    /// This new member now has a complete copy, and becomes an in-sync backup.
    InSync(CoreRef),
    /// This member can't be reached, and is removed from the placement group.
    Lost(CoreRef),
    /// This member is no longer needed, and is removed from the placement group.
    Surplus(CoreRef),
    /// Replaces all members of the placement group by the given data node core, without a backfill.
    /// `None` leaves the group without members. All of the group's data must be in S3 before the
    /// change takes effect.
    ///
    /// `Some` is planned in three cases:
    /// - The group has no members.
    /// - The leases of all members have ended.
    /// - The new core is on the same node as the primary.
    Replace(Option<CoreRef>),
    /// Cancels a migration: the placement group keeps its members and accepts writes again. Used if
    /// a membership change has failed, or if the metadata leader that began the change has stopped.
    Stay,
}

/// Returns the next membership change for each placement group that needs one. Changes that handle
/// a node's failure have priority. New members go first to the groups with the fewest replicas.
pub(crate) fn plan_membership_changes(
    known: &PgMembershipPlanInput<'_>,
    targets: &TargetMembers,
) -> Vec<(PgId, PgMembershipChange)> {
    let (mut steps, mut missing) = (Vec::new(), Vec::new());
    let mut running = known.running_change_count;
    let pg_count = usize::from(known.map.pg_count().default_pool_size());
    let changes_max = CONCURRENT_PG_CHANGES_MAX.max(pg_count / PGS_PER_CONCURRENT_CHANGE);
    for (pg, entry) in known.map.pgs_in_use() {
        let failure =
            entry.primary().and_then(|primary| known.plan_change_after_failure(pg, entry, primary));
        if let Some(step) = failure {
            steps.push((pg, step));
            continue;
        }
        if known.pgs_with_unfinished_change.contains(&pg) && !known.has_no_live_member(entry) {
            continue;
        }
        match targets.get(&pg).and_then(|want| known.plan_change_for_rebalance(pg, entry, want)) {
            // `changes_max` limits how many placement groups refuse writes during a change of
            // primary. A group without a live member accepts no writes anyway, so the limit doesn't
            // apply.
            Some(step) if known.has_no_live_member(entry) => steps.push((pg, step)),
            Some(step @ (PgMembershipChange::HandOver(_) | PgMembershipChange::Replace(_)))
                if running < changes_max =>
            {
                running += 1;
                steps.push((pg, step));
            }
            _ if entry.moving && !known.pgs_with_unfinished_change.contains(&pg) => {
                steps.push((pg, PgMembershipChange::Stay))
            }
            Some(PgMembershipChange::Add(who)) => missing.push((entry.members.len(), pg, who)),
            Some(PgMembershipChange::HandOver(_) | PgMembershipChange::Replace(_)) | None => {}
            Some(step) => steps.push((pg, step)),
        }
    }
    missing.sort_unstable();
    let backfill_count: usize = known.map.pgs.iter().map(|e| e.syncing.len()).sum();
    let free_backfill_slots = changes_max.saturating_sub(backfill_count);
    steps.extend(
        missing
            .into_iter()
            .take(free_backfill_slots)
            .map(|(_, pg, who)| (pg, PgMembershipChange::Add(who))),
    );
    debug_assert!(
        steps.iter().all(|&(pg, step)| known.keeps_acknowledged_writes(pg, step)),
        "R43, R44: a step gives up the primary, or promotes a member that isn't in sync"
    );
    steps
}

impl PgMembershipPlanInput<'_> {
    /// Whether the group's primary after `step` is one of its in-sync members. A replacement
    /// counts, because the state machine checks that (R24).
    fn keeps_acknowledged_writes(&self, pg: PgId, step: PgMembershipChange) -> bool {
        use PgMembershipChange::{Add, HandOver, InSync, Lost, Replace, Stay, Surplus, TakeOver};
        let entry = &self.map.pgs[usize::from(pg.0)];
        match step {
            TakeOver(next) | HandOver(next) => entry.members.contains(&next),
            Lost(member) | Surplus(member) => entry.primary() != Some(member),
            Add(_) | InSync(_) | Replace(_) | Stay => true,
        }
    }

    fn replica_count(&self, pg: PgId) -> u8 {
        self.map.replica_count_or_default(pg, self.default_replica_count)
    }

    fn is_node_alive(&self, node: NodeId) -> bool {
        self.alive_nodes.contains(&node) && !self.lease_expired_nodes.contains(&node)
    }

    /// Whether the placement group has no live member: it has no members, or all their leases have
    /// ended.
    fn has_no_live_member(&self, entry: &PgEntry) -> bool {
        entry.members.iter().all(|m| self.lease_expired_nodes.contains(&m.node))
    }

    /// Returns the nodes that can take placement groups.
    pub(super) fn eligible_nodes(&self) -> Vec<&NodeInfo> {
        let is_eligible = |n: &&NodeInfo| {
            n.state == NodeState::Active && !self.lease_expired_nodes.contains(&n.id)
        };
        self.map.nodes.iter().filter(is_eligible).collect()
    }

    /// Returns the members that each placement group should have, from the `placement` on the
    /// eligible nodes. Leaves out the groups that already have the right members, and those that
    /// must stay as they are for now.
    pub(super) fn target_members_by_pg(&self, placement: &TargetMembers) -> TargetMembers {
        let target = |pg: PgId, entry: &PgEntry| {
            if let Some(manual_targets) = self.operator_requested_members.get(&pg) {
                return Some(manual_targets.clone());
            }
            if self.pgs_waiting_for_lost_node.contains(&pg) {
                return None;
            }
            if self.is_cluster_shutting_down {
                // The shutdown's flush needs a primary that reaches the bucket.
                let must_move = self.bucket_reach.must_hand_over(entry.primary()?.node);
                return must_move
                    .then(|| self.bucket_reach.with_usable_primary(entry, &entry.members));
            }
            let want = self.bucket_reach.with_usable_primary(entry, placement.get(&pg)?);
            if has_target_members(entry, &want) {
                return None;
            }
            // The list of desired members, `want`, is empty if no active data node with a lease can
            // take the placement group. In that case the present members are removed only if the
            // primary's node is being drained. A node that has merely stopped sending heartbeats
            // keeps its groups, because its process will be restarted.
            let leaves = self.map.node(entry.primary().map_or(NodeId(0), |p| p.node));
            let leaves =
                leaves.is_some_and(|n| n.state.is_draining()) && !self.has_no_live_member(entry);
            if want.is_empty() { leaves } else { self.should_run_data_nodes }.then_some(want)
        };
        let differs = |(pg, entry): (PgId, &PgEntry)| {
            let want = target(pg, entry)?;
            (!has_target_members(entry, &want)).then_some((pg, want))
        };
        self.map.pgs_in_use().filter_map(differs).collect()
    }

    /// Returns the membership change that handles a failed member of the placement group, or the
    /// change that the group's primary has requested.
    fn plan_change_after_failure(
        &self,
        pg: PgId,
        entry: &PgEntry,
        primary: CoreRef,
    ) -> Option<PgMembershipChange> {
        if self.lease_expired_nodes.contains(&primary.node) {
            // The primary's lease has ended, so the first in-sync backup that still sends
            // heartbeats becomes the primary (R44). If there is none, the placement group waits for
            // its nodes or is given to other nodes.
            let next_primary = entry.members[1..].iter().find(|m| self.is_node_alive(m.node))?;
            return Some(PgMembershipChange::TakeOver(*next_primary));
        }
        if !self.is_node_alive(primary.node) {
            return None;
        }
        let gone = |m: &CoreRef| {
            self.map.address(*m).is_none() || self.lease_expired_nodes.contains(&m.node)
        };
        if let Some(lost) = entry.members[1..].iter().chain(&entry.syncing).find(|m| gone(m)) {
            return Some(PgMembershipChange::Lost(*lost));
        }
        let (_, membership_requests) =
            self.membership_requests_by_node.iter().find(|(node, _)| *node == primary.node)?;
        let about =
            |w: &&PgMembershipRequest| w.pg == pg && w.epoch == entry.epoch && w.member != primary;
        let holds =
            |w: &&PgMembershipRequest| entry.in_sync_and_syncing_members().any(|m| m == w.member);
        if let Some(w) = membership_requests.members_to_remove.iter().find(|w| about(w) && holds(w))
        {
            return Some(PgMembershipChange::Lost(w.member));
        }
        let synced = |w: &&PgMembershipRequest| about(w) && entry.syncing.contains(&w.member);
        membership_requests
            .members_to_mark_in_sync
            .iter()
            .find(synced)
            .map(|w| PgMembershipChange::InSync(w.member))
    }

    /// Returns the next membership change that brings a placement group closer to the members
    /// `want`, if a change is possible now.
    fn plan_change_for_rebalance(
        &self,
        pg: PgId,
        entry: &PgEntry,
        want: &[CoreRef],
    ) -> Option<PgMembershipChange> {
        let Some(&first) = want.first() else { return Some(PgMembershipChange::Replace(None)) };
        let replace =
            self.is_node_alive(first.node).then_some(PgMembershipChange::Replace(Some(first)));
        let Some(primary) = entry.primary().filter(|_| !self.has_no_live_member(entry)) else {
            // A syncing member may still have old data of the group, or half a copy. It must leave
            // first, because only a core that is no member can be told to discard that (R284).
            return match entry.syncing.contains(&first) {
                true => Some(PgMembershipChange::Surplus(first)),
                false => replace,
            };
        };
        if !self.is_node_alive(primary.node) {
            return None;
        }
        if want.len() == 1
            && self.replica_count(pg) <= 1
            && first != primary
            && first.node == primary.node
        {
            return replace;
        }
        if let Some(late) = entry.syncing.iter().find(|m| !want.contains(m)) {
            return Some(PgMembershipChange::Surplus(*late));
        }
        if !entry.syncing.is_empty() {
            return None;
        }
        if let Some(new) = want.iter().find(|m| !entry.members.contains(m)) {
            // A placement group has at most one member on each node. So a backup on another core of
            // the new member's node must leave first.
            if let Some(other) = entry.members[1..].iter().find(|m| m.node == new.node) {
                return Some(PgMembershipChange::Surplus(*other));
            }
            let free = new.node != primary.node && self.is_node_alive(new.node);
            return free.then_some(PgMembershipChange::Add(*new));
        }
        if first != primary {
            // A handover to another primary blocks writers until running backfills end. So the
            // handover waits until the old primary reports that it backfills no member.
            //
            // A placement group that is configured for one replica needs no such report. Its only
            // other member is the target of the migration, which has just finished its backfill.
            let fully_replicated = self
                .map_version_by_synced_primary
                .get(&primary)
                .is_some_and(|v| *v >= entry.since_map_version)
                || self.replica_count(pg) <= 1;
            return (fully_replicated && self.is_node_alive(first.node))
                .then_some(PgMembershipChange::HandOver(first));
        }
        let surplus = entry.members[1..].iter().rev().find(|m| !want.contains(m));
        let needed = usize::from(entry.min_in_sync.max(1));
        surplus.filter(|_| entry.members.len() > needed).map(|m| PgMembershipChange::Surplus(*m))
    }
}

#[cfg(test)]
#[path = "members_tests.rs"]
mod tests;
