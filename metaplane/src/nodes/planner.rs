//! Keeps the results of planning, so that a quiet cluster plans nothing (PROTOCOL R208, R209). No
//! I/O. The state is only in the leader's memory.
//!
//! - The *placement* says which members each group should have. It is computed when the nodes or
//!   the pools change, and then stays while the groups move.
//! - A *plan* has the next step of each group towards the placement (`members.rs`). After an empty
//!   plan, no other is made until an input changes.
//!
//! **R209** The leader keeps a placement until the nodes or the pools change, a process first
//! reports the cache that it has started with, or a group gets a member on another core of a
//! target's node. After a plan with nothing to do, it makes no other until an input changes.
//! *Prevents*: Each step of a move changes the targets of other groups. A quiet cluster uses half a
//! processor for planning. *Checked by*: `metaplane/src/nodes/members_tests.rs`.

use super::bucket_reach::NodesByBucketReach;
use super::cache_reports::CacheReports;
use super::members::{PgMembershipChange, PgMembershipPlanInput, plan_membership_changes};
use ebb_dataplane_protocol::replica::PgMembershipRequestLists;
use ebb_dataplane_protocol::{ClusterMap, MapVersion, NodeId, NodeInfo, NodeState, PgEntry, PgId};
use ebb_metaplane_protocol::placement::{TargetMembers, place_pgs};
use std::collections::BTreeSet;
use std::sync::Arc;

/// How often the leader has computed a placement, and a plan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PlannerCounts {
    pub(crate) placements: u64,
    pub(crate) plans: u64,
}

/// What a placement was computed for.
#[derive(Debug, PartialEq, Eq)]
struct PlacementInputs {
    /// Each node's id, number of cores, capacity and failure domain.
    nodes: Vec<(NodeId, usize, u64, usize)>,
    pgs_in_use: usize,
    first_cache_report_count: u64,
    default_replicas: u8,
}

#[derive(Debug)]
struct Placement {
    inputs: PlacementInputs,
    targets: Arc<TargetMembers>,
    /// The version of the map that the placement was last checked against.
    map_version: MapVersion,
}

/// The inputs of a plan in which no group has anything under way.
#[derive(Debug, PartialEq, Eq)]
struct QuietInputs {
    map_version: MapVersion,
    default_replicas: u8,
    alive_nodes: BTreeSet<NodeId>,
    lease_expired_nodes: BTreeSet<NodeId>,
    bucket_reach: NodesByBucketReach,
    first_cache_report_count: u64,
    waiting_pgs: BTreeSet<PgId>,
    should_run_data_nodes: bool,
    is_cluster_shutting_down: bool,
}

impl QuietInputs {
    /// Returns `None` if a change of some group is requested or unfinished.
    fn of(known: &PgMembershipPlanInput<'_>) -> Option<Self> {
        let mut requests = known.membership_requests_by_node.iter();
        let is_quiet = requests.all(|(_, list)| *list == PgMembershipRequestLists::default())
            && known.operator_requested_members.is_empty()
            && known.pgs_with_unfinished_change.is_empty()
            && !known.map.pgs.iter().any(|entry| entry.moving);
        is_quiet.then(|| Self {
            map_version: known.map.version,
            default_replicas: known.default_replica_count,
            alive_nodes: known.alive_nodes.clone(),
            lease_expired_nodes: known.lease_expired_nodes.clone(),
            bucket_reach: known.bucket_reach.clone(),
            first_cache_report_count: known.cache_reports.first_report_count,
            waiting_pgs: known.pgs_waiting_for_lost_node.clone(),
            should_run_data_nodes: known.should_run_data_nodes,
            is_cluster_shutting_down: known.is_cluster_shutting_down,
        })
    }
}

#[derive(Debug, Default)]
pub(crate) struct PgPlanner {
    /// The placement on the nodes that can take groups.
    placement: Option<Placement>,
    /// The placement on all active nodes, while some of them are unreachable.
    placement_with_lost_nodes: Option<Placement>,
    /// The inputs of the last plan, if it had nothing to do.
    quiet_inputs: Option<QuietInputs>,
    pub(crate) counts: PlannerCounts,
}

impl PgPlanner {
    /// Returns the target members of each group whose present members differ from them, and the
    /// next step for each group.
    pub(crate) fn plan(
        &mut self,
        known: &PgMembershipPlanInput<'_>,
    ) -> (TargetMembers, Vec<(PgId, PgMembershipChange)>) {
        let quiet_inputs = QuietInputs::of(known);
        if quiet_inputs.is_some() && quiet_inputs == self.quiet_inputs {
            return Default::default();
        }
        self.counts.plans += 1;
        let (nodes, replicas) = (known.eligible_nodes(), known.default_replica_count);
        let (kept, cached) = (&mut self.placement, known.cache_reports);
        let placement = keep_or_place(kept, known.map, &nodes, replicas, cached, &mut self.counts);
        let targets = known.target_members_by_pg(&placement);
        let steps = plan_membership_changes(known, &targets);
        self.quiet_inputs = quiet_inputs.filter(|_| targets.is_empty() && steps.is_empty());
        (targets, steps)
    }

    /// Returns the placement on all active nodes, including those that are unreachable.
    pub(crate) fn placement_on_active_nodes(
        &mut self,
        map: &ClusterMap,
        default_replicas: u8,
        cached: &CacheReports,
    ) -> Arc<TargetMembers> {
        let nodes = Vec::from_iter(map.nodes.iter().filter(|n| n.state == NodeState::Active));
        let inputs = PlacementInputs::of(map, &nodes, default_replicas, cached);
        if let Some(placement) = self.placement.as_ref().filter(|p| p.inputs == inputs) {
            self.placement_with_lost_nodes = None;
            return Arc::clone(&placement.targets);
        }
        let kept = &mut self.placement_with_lost_nodes;
        keep_or_place(kept, map, &nodes, default_replicas, cached, &mut self.counts)
    }

    /// Makes the next plan compute a new placement.
    pub(crate) fn forget_placement(&mut self) {
        *self = Self { counts: self.counts, ..Self::default() };
    }
}

impl PlacementInputs {
    fn of(
        map: &ClusterMap,
        nodes: &[&NodeInfo],
        default_replicas: u8,
        cached: &CacheReports,
    ) -> Self {
        let domains = nodes.iter().zip(ebb_metaplane_protocol::placement::failure_domains(nodes));
        let nodes = domains.map(|(n, at)| (n.id, n.ports.len(), n.capacity_bytes, at)).collect();
        Self {
            nodes,
            pgs_in_use: map.pgs_in_use().count(),
            first_cache_report_count: cached.first_report_count,
            default_replicas,
        }
    }
}

/// Returns the placement in `kept` if it is still valid. Otherwise computes and keeps a new one.
fn keep_or_place(
    kept: &mut Option<Placement>,
    map: &ClusterMap,
    nodes: &[&NodeInfo],
    default_replicas: u8,
    cached: &CacheReports,
    counts: &mut PlannerCounts,
) -> Arc<TargetMembers> {
    let inputs = PlacementInputs::of(map, nodes, default_replicas, cached);
    let is_valid = |p: &Placement| {
        p.inputs == inputs && (p.map_version == map.version || is_reachable(&p.targets, map))
    };
    let targets = match kept.take().filter(is_valid) {
        Some(placement) => placement.targets,
        None => {
            counts.placements += 1;
            Arc::new(place_pgs(map, nodes, default_replicas, &cached.kib_by_pg))
        }
    };
    *kept = Some(Placement { inputs, targets: Arc::clone(&targets), map_version: map.version });
    targets
}

/// Whether each group can get its targets by copying. A group can't if it has a member on another
/// core of a target's node. That happens when a step for the previous placement is committed late.
fn is_reachable(targets: &TargetMembers, map: &ClusterMap) -> bool {
    targets.iter().all(|(pg, target)| {
        let mut members = map.pg(*pg).into_iter().flat_map(PgEntry::in_sync_and_syncing_members);
        members.all(|m| target.iter().all(|core| *core == m || core.node != m.node))
    })
}
