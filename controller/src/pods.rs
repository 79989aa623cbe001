//! Decides how to scale data nodes that are the pods of a Kubernetes StatefulSet
//! (docs/change/PROTOCOL.md, R138). This module does no I/O; the program `ebb-kubernetes` reads the
//! StatefulSet and carries the steps out.
//!
//! A StatefulSet has the pods `NAME-0` to `NAME-(replicas - 1)`, and each node has its pod's name.
//! Kubernetes always removes the highest pods first. So the nodes with the lowest ordinals serve,
//! and [`crate::plan`] drains the others.
//!
//! To keep dirty data safe (I8), the controller removes a pod only if its node has left the
//! cluster, has never served, or is unreachable and has no data that is needed. A pod's volume is
//! deleted only if no placement group needs the data on it. After `deploy/change-disks`, the
//! outdated claims are replaced one at a time, each after its node has left.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use crate::plan::{
    self, find_unreachable_node, has_placement_groups, is_node_alive, is_node_serving, node_state,
    registered_node_processes,
};
use ebb_dataplane_protocol::{NodeId, NodeState, StorageMedium};
use ebb_metaplane_protocol::admin::VoterStatus;
use ebb_metaplane_protocol::upgrade::ServerId;
use ebb_metaplane_protocol::zones::ZoneAssignment;
use ebb_metaplane_protocol::{AdminCall, ClusterStatus};
use std::collections::{BTreeMap, BTreeSet};

/// An extra pod is started to replace a data node that has been unreachable for this long.
const POD_REPLACEMENT_DELAY_MS: u64 = 30_000;
/// How long a data node must be unreachable, in ms, before its pod is recreated after a scale-down.
/// This applies only if the node still has placement groups, because the pod's volume may then have
/// the only copy of dirty data.
const REMOVED_POD_RECREATE_DELAY_MS: u64 = 3_000;
/// A pod that can't be scheduled for this long gets a new volume, because its old volume may bind
/// it to a machine that is gone or full. This doesn't apply while the pod's node has placement
/// groups.
const UNSCHEDULED_POD_TIMEOUT_MS: u64 = 10_000;

/// The state of a data node's pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodState {
    /// The pod is being deleted.
    pub is_terminating: bool,
    /// For how long the scheduler has found no machine for the pod, in ms.
    pub unschedulable_duration_ms: u64,
    /// Kubernetes' message about why the pod doesn't run.
    pub not_running_reason: Option<String>,
}

/// The state of a pod's PersistentVolumeClaim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PvcState {
    /// The PersistentVolumeClaim isn't bound to a volume yet, or was created together with the
    /// current pod. A claim without a pod also has this state, although it may hold an earlier
    /// pod's data.
    New,
    /// The PersistentVolumeClaim is older than the current pod, and is bound to the volume that an
    /// earlier pod with this ordinal used.
    Old,
    /// The PersistentVolumeClaim is being deleted. It disappears, with its volume, when its pod has
    /// ended.
    Deleted,
}

/// The state of the data nodes' StatefulSet, with its pods and PersistentVolumeClaims.
///
/// The cluster status passed to [`Self::plan`] must be newer than this state. An older status could
/// miss that a placement group now needs a pod's volume, and the plan could delete that volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatefulSetState {
    /// The StatefulSet's name.
    pub name: String,
    /// `spec.replicas`: the desired number of pods.
    pub replicas: u32,
    /// The pod count that a controller last wrote to the StatefulSet. If `replicas` differs from
    /// this value, a person has scaled the StatefulSet.
    pub replicas_last_set_by_controller: Option<u32>,
    /// The pods, by ordinal.
    pub pods_by_ordinal: BTreeMap<u32, PodState>,
    /// The state of each pod's PersistentVolumeClaim, by the pod's ordinal.
    pub pvcs_by_ordinal: BTreeMap<u32, PvcState>,
    /// The ordinals whose PersistentVolumeClaim has the size or class of an earlier template.
    pub outdated_pvc_ordinals: BTreeSet<u32>,
}

/// One change in Kubernetes or in the metadata plane that the planner asks for. If a step fails,
/// the following steps must be skipped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReconcileStep {
    /// Send this admin call to the metadata leader, for example to drain a data node.
    Admin(AdminCall),
    /// Set the StatefulSet's `spec.replicas` to this number, and record the number in an annotation
    /// as the controller's own value. Fails if the StatefulSet has changed since it was read.
    Scale(u32),
    /// Delete the PersistentVolumeClaim of the pod with this ordinal.
    DeleteClaim(u32),
    /// Delete the pod with this ordinal. Its data node hands its placement groups to other nodes,
    /// and the StatefulSet creates a new pod.
    DeletePod(u32),
}

/// Returns an assignment for each server that isn't in the zone of its pod's machine (R257). A
/// machine without a zone changes nothing, so that `ebb zone set` works there.
pub fn missing_zone_assignments(
    status: &ClusterStatus,
    voters: &[VoterStatus],
    zones_by_pod: &BTreeMap<&str, &str>,
) -> Vec<ZoneAssignment> {
    // A node has its pod's name. An unreachable one may have been on another machine.
    let nodes = status.map.nodes.iter().filter(|node| is_node_alive(status, node.id));
    let nodes = nodes.map(|node| (ServerId::Node(node.id), status.node_name(node.id)));
    // A voter's address begins with its pod's name.
    let voters = voters
        .iter()
        .filter_map(|voter| Some((ServerId::Meta(voter.id), voter.address.split_once('.')?.0)));
    let missing = |(server, pod): (ServerId, &str)| {
        let zone = *zones_by_pod.get(pod).filter(|zone| !zone.is_empty())?;
        let is_there = status.zones.iter().any(|z| z.name == zone && z.servers.contains(&server));
        (!is_there).then(|| ZoneAssignment { server, zone: zone.to_owned() })
    };
    nodes.chain(voters).filter_map(missing).collect()
}

impl StatefulSetState {
    /// The ordinal in the name of a pod or a node.
    pub fn parse_pod_ordinal(&self, name: &str) -> Option<u32> {
        name.strip_prefix(&self.name)?.strip_prefix('-')?.parse().ok()
    }

    /// Compares the StatefulSet with the cluster's status, and returns the next steps towards the
    /// desired number of data nodes.
    pub fn plan(&self, status: &ClusterStatus) -> Vec<ReconcileStep> {
        if status.shutting_down {
            return Vec::new();
        }
        if self.replicas_last_set_by_controller.is_some_and(|written| written != self.replicas) {
            // A person has run `kubectl scale`: treat it like `ebb scale`.
            let nodes = self.replicas;
            return vec![
                ReconcileStep::Admin(AdminCall::SetDesiredNodes { nodes }),
                ReconcileStep::Scale(nodes),
            ];
        }
        let ids = status.map.nodes.iter().map(|n| n.id);
        let nodes = Vec::from_iter(
            ids.filter_map(|n| Some((self.parse_pod_ordinal(status.node_name(n))?, n))),
        );
        let replaced = self.ordinal_to_replace(status, &nodes);
        // A node must get no placement groups if its volume is about to go.
        let loses_volume = |node| {
            self.parse_pod_ordinal(status.node_name(node))
                .is_some_and(|ordinal| replaced == Some(ordinal) || self.is_pvc_deleted(ordinal))
        };
        let calls = self.plan_node_state_changes(status).into_iter().filter(|call| match call {
            AdminCall::SetNodeState { node, state: NodeState::Active } => !loses_volume(*node),
            _ => true,
        });
        let mut steps = Vec::from_iter(calls.map(ReconcileStep::Admin));
        let replicas = self.desired_replicas(status, &nodes);
        if self.replicas_last_set_by_controller != Some(replicas) {
            steps.push(ReconcileStep::Scale(replicas));
        }
        let is_scaled_away = |ordinal: u32| {
            ordinal >= self.replicas.max(replicas) && !self.pods_by_ordinal.contains_key(&ordinal)
        };
        for &(ordinal, node) in &nodes {
            if is_scaled_away(ordinal)
                && find_unreachable_node(status, node).is_some()
                && !has_placement_groups(status, node)
            {
                steps.push(ReconcileStep::Admin(AdminCall::ForgetNode { node }));
            }
        }
        for (&ordinal, claim) in &self.pvcs_by_ordinal {
            let mut own = nodes.iter().filter(|(of_node, _)| *of_node == ordinal);
            let pod = self.pods_by_ordinal.get(&ordinal).filter(|pod| !pod.is_terminating);
            let is_stuck =
                pod.is_some_and(|pod| pod.unschedulable_duration_ms >= UNSCHEDULED_POD_TIMEOUT_MS);
            match claim {
                PvcState::Deleted => steps.extend(pod.map(|_| ReconcileStep::DeletePod(ordinal))),
                _ if is_scaled_away(ordinal) && own.clone().next().is_none() => {
                    steps.push(ReconcileStep::DeleteClaim(ordinal));
                }
                PvcState::Old
                    if is_stuck && !own.any(|(_, node)| has_placement_groups(status, *node)) =>
                {
                    steps.push(ReconcileStep::DeleteClaim(ordinal));
                }
                _ => {}
            }
        }
        if let Some(ordinal) = replaced {
            steps.extend(plan_pvc_replacement(status, &nodes, ordinal));
        }
        steps
    }

    fn is_pvc_deleted(&self, ordinal: u32) -> bool {
        self.pvcs_by_ordinal.get(&ordinal) == Some(&PvcState::Deleted)
    }

    /// Returns the ordinal whose outdated claim is replaced now. There is none while a pod with a
    /// new claim doesn't serve, so a class that provides no volumes costs only one node.
    fn ordinal_to_replace(&self, status: &ClusterStatus, nodes: &[(u32, NodeId)]) -> Option<u32> {
        let serves = |ordinal: u32| {
            let mut own = nodes.iter().filter(|(of_node, _)| *of_node == ordinal);
            self.pods_by_ordinal.get(&ordinal).is_some_and(|pod| !pod.is_terminating)
                && own.any(|(_, node)| is_node_serving(status, *node))
        };
        let is_outdated = |ordinal: u32| self.outdated_pvc_ordinals.contains(&ordinal);
        let must_wait =
            |ordinal| self.is_pvc_deleted(ordinal) || !is_outdated(ordinal) && !serves(ordinal);
        if (0..self.replicas).any(must_wait) {
            return None;
        }
        // A pod that doesn't serve goes first, so that a replacement continues once it has begun.
        // Then comes the highest one, which a rolling update also restarts next.
        let outdated = (0..self.replicas).filter(|ordinal| is_outdated(*ordinal));
        outdated.max_by_key(|ordinal| (!serves(*ordinal), *ordinal))
    }

    /// Returns the admin calls that activate, drain and remove data nodes. A new node that isn't
    /// needed stays `Joining` until its pod is removed.
    fn plan_node_state_changes(&self, status: &ClusterStatus) -> Vec<AdminCall> {
        let mut processes = registered_node_processes(status, StorageMedium::Device);
        for p in &mut processes {
            p.scale_up_order =
                p.node.and_then(|node| self.parse_pod_ordinal(status.node_name(node))).unwrap_or(0);
        }
        let ranks = |state| {
            let is = move |n| is_node_alive(status, n) && node_state(status, n) == Some(state);
            processes.iter().filter(move |p| p.node.is_some_and(is)).map(|p| p.scale_up_order)
        };
        // A StatefulSet can only remove its highest pods. So if a joining node has a lower ordinal
        // than an active node, the joining node should take over. To achieve that, plan for one
        // extra node now, which activates the joining node. A later iteration drains the active
        // node with the highest ordinal as surplus.
        let is_full = ranks(NodeState::Active).count() == status.desired_nodes as usize;
        let swaps =
            is_full && ranks(NodeState::Active).any(|a| ranks(NodeState::Joining).any(|j| j < a));
        let desired_nodes = status.desired_nodes + u32::from(swaps);
        plan::plan_admin_calls(&ClusterStatus { desired_nodes, ..status.clone() }, &processes)
    }

    /// Returns the number of pods that the StatefulSet should have. `nodes` has the pod ordinal and
    /// the id of each data node in the cluster map.
    fn desired_replicas(&self, status: &ClusterStatus, nodes: &[(u32, NodeId)]) -> u32 {
        let silent_ms = |node| find_unreachable_node(status, node).map(|c| c.since_ms);
        let newest = |ordinal: u32| nodes.iter().filter(|n| n.0 == ordinal).map(|n| n.1).max();
        // A node can't leave while fewer than `min_in_sync` other nodes are active, because its
        // placement groups would have too few replicas (R48). Treat such a node like a lost node,
        // so that an extra pod is started to take its groups.
        let copies = status.map.pgs_in_use().map(|(_, g)| g.min_in_sync).max().unwrap_or(0);
        let is = |node, state| node_state(status, node) == Some(state);
        let active = nodes.iter().filter(|n| is(n.1, NodeState::Active)).count();
        let is_held = |node| copies > 1 && active < copies.into() && is(node, NodeState::Leaving);
        let is_lost = |ordinal: &u32| {
            newest(*ordinal)
                .is_some_and(|n| silent_ms(n) >= Some(POD_REPLACEMENT_DELAY_MS) || is_held(n))
        };
        let desired = status.desired_nodes;
        let serving = (0..desired.saturating_mul(2))
            .filter(|ordinal| !is_lost(ordinal))
            .take(desired as usize);
        let is_needed = |&&(ordinal, node): &&(u32, NodeId)| match silent_ms(node) {
            // This unreachable node has been superseded: its pod has registered again under a newer
            // node id, with an empty volume. So the old node's data is no reason to keep the pod.
            Some(_) if newest(ordinal) != Some(node) => false,
            Some(ms) => {
                has_placement_groups(status, node)
                    && (ordinal < self.replicas || ms >= REMOVED_POD_RECREATE_DELAY_MS)
            }
            None => ordinal < self.replicas && !is(node, NodeState::Joining),
        };
        let needed = nodes.iter().filter(is_needed).map(|(ordinal, _)| *ordinal);
        serving.chain(needed).max().map_or(0, |last| last + 1).max(desired)
    }

    /// Returns a warning for the operator about each pod that doesn't run.
    pub fn warnings(&self) -> Vec<String> {
        let warn = |(ordinal, pod): (&u32, &PodState)| {
            Some(format!(
                "the pod {}-{ordinal} doesn't run: {}",
                self.name,
                pod.not_running_reason.as_ref()?
            ))
        };
        self.pods_by_ordinal.iter().filter_map(warn).collect()
    }
}

/// Makes the node of the pod `ordinal` leave, and deletes the pod's claim when the node is empty.
fn plan_pvc_replacement(
    status: &ClusterStatus,
    nodes: &[(u32, NodeId)],
    ordinal: u32,
) -> Option<ReconcileStep> {
    let mut own = nodes.iter().filter(|(of_node, _)| *of_node == ordinal).map(|(_, node)| *node);
    let is_empty = |node| match find_unreachable_node(status, node) {
        _ if node_state(status, node) == Some(NodeState::Active) => false,
        Some(_) => !has_placement_groups(status, node),
        None => status.has_node_handed_over(node),
    };
    if own.clone().all(is_empty) {
        return Some(ReconcileStep::DeleteClaim(ordinal));
    }
    // Only a `Leaving` node gets a substitute if its groups would have too few replicas.
    let node = own.find(|&node| {
        is_node_alive(status, node)
            && matches!(node_state(status, node), Some(NodeState::Active | NodeState::Draining))
    })?;
    Some(ReconcileStep::Admin(AdminCall::SetNodeState { node, state: NodeState::Leaving }))
}

#[cfg(test)]
#[path = "pods_tests.rs"]
mod tests;
