//! Plans the members of the placement groups from what the leader knows of the data nodes, and
//! reports how the groups lie: for the status, and for a node's readiness check.

use super::DataNodeManager;
use super::members::{PgMembershipChange, PgMembershipPlanInput};
use ebb_dataplane_protocol::{
    ClusterMap, NodeId, NodeState, PgCount, PgEntry, PgId, StorageMedium,
};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::admin::UnreachableNode;
use ebb_metaplane_protocol::placement::{TargetMembers, has_target_members};
use ebb_namespace::NamespaceStatus;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The warning for a cluster in which some cores can't be the primary of any group.
pub(crate) fn too_few_pgs_warning(map: &ClusterMap) -> Option<String> {
    let active = map.nodes.iter().filter(|n| n.state == NodeState::Active);
    let with_devices = active.filter(|n| n.storage_medium() == StorageMedium::Device);
    let cores: usize = with_devices.map(|n| n.ports.len()).sum();
    let (groups, most) = (map.pg_count().default_pool_size(), PgCount::DEFAULT_POOL_SIZE_MAX);
    let idle = cores.checked_sub(usize::from(groups)).filter(|idle| *idle > 0)?;
    Some(format!(
        "the data nodes have {cores} cores, but there are only {groups} placement groups, so no \
         reads go to {idle} of the cores. Use fewer cores, or start the cluster anew with a larger \
         pg_count (data.groups in the Helm chart), at most {most}"
    ))
}

impl DataNodeManager {
    /// Plans the membership of the placement groups. Returns the target members of each group whose
    /// present members differ from them, and the next step for each group.
    pub(crate) fn plan_pg_members(
        &self,
        map: &ClusterMap,
        status: &NamespaceStatus,
        unreachable_nodes: &[UnreachableNode],
    ) -> (TargetMembers, Vec<(PgId, PgMembershipChange)>) {
        let (liveness, lease) =
            (&self.liveness, Duration::from_millis(self.config.timings.lease_ms));
        let bucket_reach = self.bucket_reach.lock().nodes.clone();
        let moves = &mut *self.pg_migrations.lock();
        moves.retry_at_by_pg.retain(|_, until| *until > Instant::now());
        let known = PgMembershipPlanInput {
            map,
            default_replica_count: self.config.replica_count(),
            alive_nodes: &map
                .nodes
                .iter()
                .map(|n| n.id)
                .filter(|n| liveness.has_heartbeat_within(*n, lease))
                .collect(),
            lease_expired_nodes: &unreachable_nodes.iter().map(|c| c.node).collect(),
            bucket_reach: &bucket_reach,
            cache_reports: &liveness.cache_reports(),
            membership_requests_by_node: &liveness.membership_requests(),
            pgs_waiting_for_lost_node: &unreachable_nodes
                .iter()
                .flat_map(|c| &c.waiting)
                .copied()
                .collect(),
            operator_requested_members: &moves.operator_requested_members,
            pgs_with_unfinished_change: &moves
                .migrating_pgs
                .iter()
                .chain(moves.retry_at_by_pg.keys())
                .copied()
                .collect(),
            map_version_by_synced_primary: &liveness.map_version_by_in_sync_core(),
            running_change_count: moves.migrating_pgs.len(),
            should_run_data_nodes: status.desired_node_count > 0,
            is_cluster_shutting_down: status.is_cluster_shutting_down,
        };
        moves.planner.plan(&known)
    }

    fn placement_on_active_nodes(&self, map: &ClusterMap) -> Arc<TargetMembers> {
        let mut state = self.pg_migrations.lock();
        let cached = self.liveness.cache_reports();
        state.planner.placement_on_active_nodes(map, self.config.replica_count(), &cached)
    }

    /// Returns [`ebb_metaplane_protocol::ClusterStatus::misplaced_pgs`].
    pub(crate) fn count_misplaced_pgs(&self, map: &ClusterMap) -> u32 {
        let placement = self.placement_on_active_nodes(map);
        let bucket_reach = self.bucket_reach.lock().nodes.clone();
        let is_misplaced = |(pg, entry): &(PgId, &PgEntry)| {
            let target = placement.get(pg).filter(|_| entry.primary().is_some());
            let target = target.map(|target| bucket_reach.with_usable_primary(entry, target));
            target.is_some_and(|target| !has_target_members(entry, &target))
        };
        map.pgs_in_use().filter(is_misplaced).count() as u32
    }

    /// Answers [`ebb_metaplane_protocol::AdminCall::UnsyncedPgs`].
    pub(crate) async fn count_unsynced_pgs(&self, node: NodeId) -> FsResult<u32> {
        let map = self.voter.read(|r| self.cluster_map_in(r)).await??;
        let placement = self.placement_on_active_nodes(&map);
        let lost = map.nodes.iter().map(|n| n.id).filter(|id| self.has_lease_expired(*id));
        let lost = BTreeSet::from_iter(lost);
        // A backup that has restarted stays a member in the map while it catches up. Only its
        // primary's counters show that.
        let synced_primaries = self.liveness.map_version_by_in_sync_core();
        let is_unsynced = |(pg, entry): &(PgId, &PgEntry)| {
            let Some(primary) = entry.primary() else { return false };
            let has_copies = map.replica_count_or_default(*pg, self.config.replica_count()) > 1;
            let target = placement.get(pg).filter(|_| has_copies).map_or(&[][..], Vec::as_slice);
            let is_own = entry.in_sync_and_syncing_members().any(|m| m.node == node)
                || target.iter().any(|m| m.node == node);
            is_own
                && (!entry.syncing.is_empty()
                    || entry.members.len() < target.len()
                    || entry.members.iter().any(|m| lost.contains(&m.node))
                    || entry.members.len() > 1 && !synced_primaries.contains_key(&primary))
        };
        Ok(map.pgs_in_use().filter(is_unsynced).count() as u32)
    }
}
