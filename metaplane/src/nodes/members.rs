//! Plans the next change to each placement group's members (PROTOCOL R43, R44, R47, R48). Pure:
//! gets the known state and returns at most one step per group. Each step makes a new epoch, and
//! the next round sees its result.
//!
//! Failures come first. If a primary is cut off, an in-sync member in contact takes over. A member
//! that is cut off, or that its primary can't reach, is removed. No member is removed while the
//! primary isn't in contact, since that member may have the last copy. Then come planned changes:
//! the best nodes for a group become its members, and the best of them its primary. New members get
//! their copy before old ones leave, so the number of copies never drops. Nothing has to be
//! flushed.
//!
//! A group with one copy moves in the same steps; if it is clean, its copy is empty. Only where no
//! copy can be made is the primary replaced: see [`PgMembershipChange::Replace`].

use ebb_dataplane_protocol::replica::{PgMembershipRequest, PgMembershipRequests};
use ebb_dataplane_protocol::{
    ClusterMap, CoreRef, MapVersion, NodeId, NodeInfo, NodeState, PgEntry, PgId,
};
use ebb_metaplane_protocol::placement::{assign_unreplicated_pgs, choose_replica_cores};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of new placement group members that receive their copy at the same time, in the
/// whole cluster.
pub(crate) const SYNCING_MEMBERS_MAX: usize = 16;
/// Maximum number of placement groups that may be frozen (refuse writes) at once, for a planned
/// change of their primary.
pub(crate) const CONCURRENT_FROZEN_PGS_MAX: usize = 16;

/// The members that each placement group should have, the primary first.
pub(crate) type TargetMembers = BTreeMap<PgId, Vec<CoreRef>>;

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
    /// The membership changes that primaries have requested.
    pub(crate) membership_requests: &'a [(NodeId, PgMembershipRequests)],
    /// The placement groups that must wait for a node whose lease has ended, because that node may
    /// have the only copy of some data (R24).
    pub(crate) pgs_waiting_for_lost_node: &'a BTreeSet<PgId>,
    /// The members that an operator has asked for, by placement group. They override the computed
    /// placement.
    pub(crate) operator_requested_members: &'a TargetMembers,
    /// The placement groups whose last step is still running, or has just failed. For these groups
    /// only steps that handle a node's failure are planned.
    pub(crate) pgs_with_unfinished_change: &'a BTreeSet<PgId>,
    /// The primaries whose placement groups have complete copies at all members, each with the
    /// cluster map version of that report. Only these primaries hand a replicated group over: at
    /// others, writers would be blocked until the copying ends.
    pub(crate) fully_replicated_primaries: &'a BTreeMap<CoreRef, MapVersion>,
    /// The number of placement groups with a step that is still running.
    pub(crate) running_change_count: usize,
    /// Whether the desired number of data nodes is above zero. If it isn't, placement groups leave
    /// their nodes and get no new members.
    pub(crate) is_desired_node_count_nonzero: bool,
    /// Whether the cluster is shutting down. Then placement groups aren't rebalanced; only node
    /// failures are handled.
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
    /// This core becomes a new member, and the primary begins to copy the placement group's data to
    /// it.
    Add(CoreRef),
    /// This new member now has a complete copy, and becomes an in-sync backup.
    InSync(CoreRef),
    /// This member can't be reached, and is removed from the placement group.
    Lost(CoreRef),
    /// This member is no longer needed, and is removed from the placement group.
    Surplus(CoreRef),
    /// This core replaces all members without getting a copy; with `None`, the placement group is
    /// left without members. This happens if the group has no members, if all their leases have
    /// ended, or if the new core is on the primary's node. The group's data must be in S3 by then.
    Replace(Option<CoreRef>),
    /// Lets a frozen placement group accept writes again with the same members, after a step has
    /// failed or the leader that began the step has stopped.
    Stay,
}

/// Returns the next step for each placement group that needs one. Steps for node failures have
/// priority. New members go first to the groups with the fewest copies.
pub(crate) fn plan_membership_changes(
    known: &PgMembershipPlanInput<'_>,
    targets: &TargetMembers,
) -> Vec<(PgId, PgMembershipChange)> {
    let (mut steps, mut missing) = (Vec::new(), Vec::new());
    let mut running = known.running_change_count;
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
        match targets.get(&pg).and_then(|want| known.plan_change_towards_target(pg, entry, want)) {
            // A placement group without a live member has nothing to freeze, so the limit
            // `CONCURRENT_FROZEN_PGS_MAX` doesn't apply.
            Some(step) if known.has_no_live_member(entry) => steps.push((pg, step)),
            Some(step @ (PgMembershipChange::HandOver(_) | PgMembershipChange::Replace(_)))
                if running < CONCURRENT_FROZEN_PGS_MAX =>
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
    let copies: usize = known.map.pgs.iter().map(|e| e.syncing.len()).sum();
    let copies_free = SYNCING_MEMBERS_MAX.saturating_sub(copies);
    steps.extend(
        missing
            .into_iter()
            .take(copies_free)
            .map(|(_, pg, who)| (pg, PgMembershipChange::Add(who))),
    );
    steps
}

impl PgMembershipPlanInput<'_> {
    fn replica_count(&self, pg: PgId) -> u8 {
        self.map.replica_count_or_default(pg, self.default_replica_count)
    }

    fn is_in_contact(&self, node: NodeId) -> bool {
        self.alive_nodes.contains(&node) && !self.lease_expired_nodes.contains(&node)
    }

    /// Whether the placement group has no live member: it has no members, or all their leases have
    /// ended.
    fn has_no_live_member(&self, entry: &PgEntry) -> bool {
        entry.members.iter().all(|m| self.lease_expired_nodes.contains(&m.node))
    }

    /// Returns the target members of each placement group whose present members differ from them.
    pub(crate) fn target_members_by_pg(&self) -> TargetMembers {
        let is_eligible = |n: &&NodeInfo| {
            n.state == NodeState::Active && !self.lease_expired_nodes.contains(&n.id)
        };
        let eligible = Vec::from_iter(self.map.nodes.iter().filter(is_eligible));
        let spread = assign_unreplicated_pgs(self.map, &eligible);
        let target = |pg: PgId, entry: &PgEntry| {
            if let Some(manual_targets) = self.operator_requested_members.get(&pg) {
                return Some(manual_targets.clone());
            }
            if self.is_cluster_shutting_down || self.pgs_waiting_for_lost_node.contains(&pg) {
                return None;
            }
            let want = match self.replica_count(pg) {
                0 | 1 => Vec::from_iter(spread.get(&pg).copied()),
                n => choose_replica_cores(pg, &eligible, usize::from(n)),
            };
            // If no node is eligible, the placement group loses its members only if its primary's
            // node is being drained. A node that is merely silent keeps its groups, because its
            // process will be restarted.
            let leaves = self.map.node(entry.primary().map_or(NodeId(0), |p| p.node));
            let leaves =
                leaves.is_some_and(|n| n.state.is_draining()) && !self.has_no_live_member(entry);
            if want.is_empty() { leaves } else { self.is_desired_node_count_nonzero }
                .then_some(want)
        };
        let differs = |(pg, entry): (PgId, &PgEntry)| {
            let want = target(pg, entry)?;
            let has = |m: &CoreRef| entry.members.contains(m);
            let is_there = entry.primary() == want.first().copied() && want.iter().all(has);
            (!is_there || entry.in_sync_and_syncing_members().count() > want.len())
                .then_some((pg, want))
        };
        self.map.pgs_in_use().filter_map(differs).collect()
    }

    /// Returns the step that handles a failed member of the placement group, or a membership change
    /// that the group's primary has requested.
    fn plan_change_after_failure(
        &self,
        pg: PgId,
        entry: &PgEntry,
        primary: CoreRef,
    ) -> Option<PgMembershipChange> {
        if self.lease_expired_nodes.contains(&primary.node) {
            // The first in-sync backup that is in contact becomes the primary (R44). Without such a
            // backup, the placement group waits for its nodes or is given to other nodes.
            let next_primary = entry.members[1..].iter().find(|m| self.is_in_contact(m.node))?;
            return Some(PgMembershipChange::TakeOver(*next_primary));
        }
        if !self.is_in_contact(primary.node) {
            return None;
        }
        let gone = |m: &CoreRef| {
            self.map.address(*m).is_none() || self.lease_expired_nodes.contains(&m.node)
        };
        if let Some(lost) = entry.members[1..].iter().chain(&entry.syncing).find(|m| gone(m)) {
            return Some(PgMembershipChange::Lost(*lost));
        }
        let (_, membership_requests) =
            self.membership_requests.iter().find(|(node, _)| *node == primary.node)?;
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

    /// Returns the next step that brings a placement group closer to the members `want`, if a step
    /// is possible now.
    fn plan_change_towards_target(
        &self,
        pg: PgId,
        entry: &PgEntry,
        want: &[CoreRef],
    ) -> Option<PgMembershipChange> {
        let Some(&first) = want.first() else { return Some(PgMembershipChange::Replace(None)) };
        let replace =
            self.is_in_contact(first.node).then_some(PgMembershipChange::Replace(Some(first)));
        let Some(primary) = entry.primary().filter(|_| !self.has_no_live_member(entry)) else {
            return replace;
        };
        if !self.is_in_contact(primary.node) {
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
            let free = new.node != primary.node && self.is_in_contact(new.node);
            return free.then_some(PgMembershipChange::Add(*new));
        }
        if first != primary {
            // A hand-over normally waits until all of the primary's placement groups are fully
            // copied. A group that is to have one copy needn't wait, because its backup has only
            // just received the copy.
            let fully_replicated = self
                .fully_replicated_primaries
                .get(&primary)
                .is_some_and(|v| *v >= entry.since_map_version)
                || self.replica_count(pg) <= 1;
            return (fully_replicated && self.is_in_contact(first.node))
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
