//! Data nodes that are the pods of a StatefulSet (docs/PROTOCOL.md, R138). This module decides, and
//! does no I/O; the program `ebb-kubernetes` looks and acts.
//!
//! A StatefulSet has the pods `NAME-0` to `NAME-(replicas - 1)`, and each node has its pod's name.
//! So the nodes of the lowest ordinals serve, and [`plan`](crate::plan::plan) drains the others.
//! `replicas` goes down only behind nodes that have left. A volume is deleted only if no group
//! needs it (I8).

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use crate::plan::{self, Action, alive, cut_off, drained_spare, registered};
use ebb_dataplane_protocol::{Medium, NodeId, NodeState};
use ebb_metaplane_protocol::{AdminCall, ClusterStatus};
use std::collections::BTreeMap;

/// One more pod starts for a node that has been cut off for so long.
const LOST_MS: u64 = 30_000;
/// A removed pod comes back if its node has been cut off for so long, and still has groups.
const MISSED_MS: u64 = 3_000;
/// A pod that no machine takes for so long gets a new volume: the old one may tie it to a machine.
const UNSCHEDULED_MS: u64 = 10_000;

/// A pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pod {
    /// It is being deleted.
    pub is_ending: bool,
    /// Time for which the scheduler has found no machine for it, in ms.
    pub unscheduled_ms: u64,
    /// Why it doesn't run, in the words of Kubernetes.
    pub trouble: Option<String>,
}

/// The state of a pod's claim to a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// It has no volume yet, or was made together with its pod.
    New,
    /// It has the volume of an earlier pod.
    Old,
    /// It goes, with its volume, when its pod has ended.
    Deleted,
}

/// The StatefulSet. It must be read before the status that it is planned with.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Set {
    /// Its name.
    pub name: String,
    /// The number of pods that it wants.
    pub replicas: u32,
    /// The number that a controller has set last.
    pub written: Option<u32>,
    /// By ordinal.
    pub pods: BTreeMap<u32, Pod>,
    /// By ordinal.
    pub claims: BTreeMap<u32, Claim>,
}

/// A step towards the wanted cluster. After one has failed, the later ones must be left out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Call the metadata plane.
    Admin(AdminCall),
    /// Set `replicas` and `written`, unless the StatefulSet has changed since it was read.
    Scale(u32),
    /// Delete the claim of this ordinal.
    DeleteClaim(u32),
    /// Delete the pod. Its node hands its groups over, and the StatefulSet makes a new pod.
    DeletePod(u32),
}

impl Set {
    /// The ordinal in the name of a pod or a node.
    pub fn ordinal(&self, name: &str) -> Option<u32> {
        name.strip_prefix(&self.name)?.strip_prefix('-')?.parse().ok()
    }

    /// Returns the next steps.
    pub fn plan(&self, status: &ClusterStatus) -> Vec<Step> {
        if status.shutting_down {
            return Vec::new();
        }
        if self.written.is_some_and(|written| written != self.replicas) {
            // `kubectl scale` is like `ebb scale`.
            let nodes = self.replicas;
            return vec![Step::Admin(AdminCall::SetDesired { nodes }), Step::Scale(nodes)];
        }
        let ids = status.map.nodes.iter().map(|n| n.id);
        let nodes = Vec::from_iter(ids.filter_map(|n| Some((self.ordinal(status.name_of(n))?, n))));
        let mut steps = Vec::from_iter(self.node_states(status).into_iter().map(Step::Admin));
        let replicas = self.wanted(status, &nodes);
        if self.written != Some(replicas) {
            steps.push(Step::Scale(replicas));
        }
        let is_over = |at: u32| at >= self.replicas.max(replicas) && !self.pods.contains_key(&at);
        for &(at, node) in &nodes {
            if is_over(at) && cut_off(status, node).is_some() && !has_groups(status, node) {
                steps.push(Step::Admin(AdminCall::Forget { node }));
            }
        }
        for (&at, claim) in &self.claims {
            let mut own = nodes.iter().filter(|(ordinal, _)| *ordinal == at);
            let pod = self.pods.get(&at).filter(|pod| !pod.is_ending);
            let is_stuck = pod.is_some_and(|pod| pod.unscheduled_ms >= UNSCHEDULED_MS);
            match claim {
                Claim::Deleted => steps.extend(pod.map(|_| Step::DeletePod(at))),
                _ if is_over(at) && own.clone().next().is_none() => {
                    steps.push(Step::DeleteClaim(at));
                }
                Claim::Old if is_stuck && !own.any(|(_, node)| has_groups(status, *node)) => {
                    steps.push(Step::DeleteClaim(at));
                }
                _ => {}
            }
        }
        steps
    }

    /// The planner's calls. A node that isn't needed waits as a spare, until its pod goes.
    fn node_states(&self, status: &ClusterStatus) -> Vec<AdminCall> {
        let mut processes = registered(status, Medium::Device);
        for p in &mut processes {
            p.rank = p.node.and_then(|node| self.ordinal(status.name_of(node))).unwrap_or(0);
        }
        let ranks = |state| {
            let is =
                move |n| alive(status, n) && status.map.node(n).is_some_and(|n| n.state == state);
            processes.iter().filter(move |p| p.node.is_some_and(is)).map(|p| p.rank)
        };
        // A spare takes the place of a node with a higher ordinal: it joins, and then that one is
        // too many.
        let is_full = ranks(NodeState::Active).count() == status.desired_nodes as usize;
        let swaps =
            is_full && ranks(NodeState::Active).any(|a| ranks(NodeState::Joining).any(|j| j < a));
        let desired_nodes = status.desired_nodes + u32::from(swaps);
        let actions = plan::plan(&ClusterStatus { desired_nodes, ..status.clone() }, &processes);
        let call = |action| match action {
            _ if drained_spare(status, &action).is_some() => None,
            Action::Admin(call) => Some(call),
            Action::StartNode(_) | Action::StopNode(_) => None,
        };
        actions.into_iter().filter_map(call).collect()
    }

    /// The number of pods that there should be.
    fn wanted(&self, status: &ClusterStatus, nodes: &[(u32, NodeId)]) -> u32 {
        let silent_ms = |node| cut_off(status, node).map(|c| c.since_ms);
        let newest = |at: u32| nodes.iter().filter(|n| n.0 == at).map(|n| n.1).max();
        // A leaving node keeps its groups if too few others can have their copies (R48).
        let copies = status.map.groups().map(|(_, g)| g.min_in_sync).max().unwrap_or(0);
        let is = |node, state| status.map.node(node).is_some_and(|n| n.state == state);
        let active = nodes.iter().filter(|n| is(n.1, NodeState::Active)).count();
        let is_held = |node| copies > 1 && active < copies.into() && is(node, NodeState::Leaving);
        let is_lost =
            |at: &u32| newest(*at).is_some_and(|n| silent_ms(n) >= Some(LOST_MS) || is_held(n));
        let wish = status.desired_nodes;
        let serving = (0..wish.saturating_mul(2)).filter(|at| !is_lost(at)).take(wish as usize);
        let is_needed = |&&(at, node): &&(u32, NodeId)| match silent_ms(node) {
            // A pod's new store doesn't have the groups of its old one.
            Some(_) if newest(at) != Some(node) => false,
            Some(ms) => has_groups(status, node) && (at < self.replicas || ms >= MISSED_MS),
            None => at < self.replicas && !is(node, NodeState::Joining),
        };
        let needed = nodes.iter().filter(is_needed).map(|(at, _)| *at);
        serving.chain(needed).max().map_or(0, |last| last + 1).max(wish)
    }

    /// Warnings for the operator.
    pub fn warnings(&self) -> Vec<String> {
        let warn = |(at, pod): (&u32, &Pod)| {
            Some(format!("the pod {}-{at} doesn't run: {}", self.name, pod.trouble.as_ref()?))
        };
        self.pods.iter().filter_map(warn).collect()
    }
}

fn has_groups(status: &ClusterStatus, node: NodeId) -> bool {
    status.map.groups_of(node).next().is_some()
}

#[cfg(test)]
#[path = "pods_tests.rs"]
mod tests;
