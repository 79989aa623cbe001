//! The planner: takes the cluster's status, and returns the next actions towards the desired number
//! of data nodes. It does no I/O, so tests can check each decision.
//!
//! - **Grow**: starts nodes. A needed node becomes active once it sends heartbeats, and then gets
//!   placement groups. A node that isn't needed is stopped again, or waits as a *spare* if an
//!   operator started it (R100).
//! - **Shrink** (I8): drains the surplus nodes. Their placement groups migrate, and their dirty
//!   data is copied to other nodes, or flushed to S3 if no node stays. A node becomes `Gone` when
//!   it has no placement groups, no dirty data, and no blocks that a flush still needs. Only then
//!   is its process stopped.
//! - **Scale to zero**: without active nodes, no placement group has a primary. A client that needs
//!   data sets `wake_wanted`, and the cluster gets as many nodes as it had before. With
//!   autoscaling, the autoscaler chooses that number instead.
//! - **Placement groups** are assigned to the active nodes by the metadata leader, because a
//!   failover or a primary handover must not wait for a controller.
//! - **Lost nodes**: a lost node without placement groups is removed from the cluster map when its
//!   process has registered again with an empty store.
//! - **Restarts** (R285): a node that has handed over at SIGTERM stays in the cluster map for
//!   [`STOPPED_NODE_KEPT_MS`], unless the cluster scales to zero. It doesn't count meanwhile.
//! - **RAM-backed nodes** (R92) join and leave in the same steps, but are counted separately.
//!
//! The planner repeats each action until the status, or the list of processes, shows its effect.
//! All actions except the start of a node are idempotent.
//!
//! **R100** A node tries a ring and recovers its stores before it registers. It registers with the
//! id that its store has, and the state machine refuses an id that the map doesn't have for this
//! store. A refused node without dirty data and pins erases its store, and registers as a new one;
//! so does one that was removed while other nodes had all its groups. A new node replaces the one
//! that had its name, which leaves the map when no group waits for it. The old node stops counting
//! before its lease ends: at once if the controller runs the process, and otherwise when it has
//! missed a heartbeat. On a machine of `exec`, a new node replaces the older nodes at its address
//! at once. The new node stays at least until the lease of the old one has ended. The machine stays
//! until its former nodes have left the map, even if the new node leaves
//! (`controller/src/machines.rs`). The planner counts only active nodes against other nodes: a node
//! that isn't needed doesn't join, and dead nodes and nodes without groups leave first. *Prevents*:
//! A removed node is started again, and gets an id that it can't use. That id counts as a node, so
//! a live node is drained, which ends and is started again, until none is left. A machine is given
//! back with a disk that was only unmounted, and has the only copy of some data (I8).

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use ebb_dataplane_protocol::{NodeId, NodeInfo, NodeState, StorageMedium};
use ebb_metaplane_protocol::admin::UnreachableNode;
use ebb_metaplane_protocol::job::LOST_NODE_JOB_FILE_GRACE_MS;
use ebb_metaplane_protocol::{AdminCall, ClusterStatus};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Maximum age in ms of a data node's last heartbeat for the node to count as alive. Only a live
/// node is set to `Active`, the state in which it gets placement groups.
pub const HEARTBEAT_AGE_MS_MAX: u64 = 5_000;
/// A spare (a data node that an operator started, and that is still `Joining`) is removed from the
/// cluster map when it has been unreachable for this long.
const JOINING_NODE_UNREACHABLE_MS_MAX: u64 = 60_000;
/// How long a stopped data node stays in the cluster map, in ms. That covers a reboot.
const STOPPED_NODE_KEPT_MS: u64 = 900_000;
/// A data node whose last heartbeat is older than this, in ms, has missed at least one.
const MISSED_HEARTBEAT_AGE_MS: u64 = 1_000;

/// A data node's process, as input to the planner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeProcess {
    /// The process's name (`node-3`).
    pub name: String,
    /// The id under which the node registered; `None` before that.
    pub node: Option<NodeId>,
    /// The ids that this process had before it lost its device files and registered as a new node.
    /// The nodes with these ids won't return.
    pub former_node_ids: Vec<NodeId>,
    /// The process has been restarted before, and is not running now.
    pub has_failed: bool,
    /// The node's position in the scaling order: nodes with a lower value are activated first, and
    /// drained last. In Kubernetes it is the pod's ordinal.
    pub scale_up_order: u32,
}

/// Builds the list of data node processes from the cluster map, for nodes that run on other
/// machines. Lists only nodes with the storage `medium`: devices or RAM.
///
/// Active nodes that are unreachable are left out, because they may be gone for good. Otherwise the
/// planner would count both such a node and its replacement, and see one node too many. Joining
/// nodes are left out once they have been unreachable for [`JOINING_NODE_UNREACHABLE_MS_MAX`].
///
/// A node that has a successor is only a former id of the successor's process, as with the
/// processes that a controller runs itself.
pub fn registered_node_processes(
    status: &ClusterStatus,
    medium: StorageMedium,
) -> Vec<NodeProcess> {
    let process = |n: &NodeInfo| NodeProcess {
        name: format!("{}:{}", n.host, n.id),
        node: Some(n.id),
        former_node_ids: status
            .nodes_named(status.node_name(n.id))
            .into_iter()
            .filter(|id| *id < n.id)
            .collect(),
        has_failed: false,
        scale_up_order: 0,
    };
    let is_lost = |n: &NodeInfo| {
        find_unreachable_node(status, n.id).is_some_and(|c| match n.state {
            NodeState::Joining => c.since_ms >= JOINING_NODE_UNREACHABLE_MS_MAX,
            state => state == NodeState::Active,
        })
    };
    status
        .map
        .nodes
        .iter()
        .filter(|n| n.storage_medium() == medium && !is_lost(n) && !has_successor(status, n.id))
        .map(process)
        .collect()
}

/// Whether a newer, live node has taken over the name of `node` (R100). The lease of `node` may
/// still run, but `node` must have missed a heartbeat. Otherwise it may be another process, to
/// which an operator gave the same name by mistake.
fn has_successor(status: &ClusterStatus, node: NodeId) -> bool {
    let is_successor = |other: NodeId| other > node && is_node_alive(status, other);
    heartbeat_age_ms(status, node).is_none_or(|age| age > MISSED_HEARTBEAT_AGE_MS)
        && status.nodes_named(status.node_name(node)).into_iter().any(is_successor)
}

/// One action that the planner asks for, to bring the cluster to its desired number of data nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScalingAction {
    /// Call the metadata plane.
    Admin(AdminCall),
    /// Start one more data node.
    StartNode(StorageMedium),
    /// Stop a data node's process for good and delete its store.
    StopNode(String),
}

/// Returns the next admin calls for a cluster whose data nodes run on other machines, and aren't
/// started or stopped by this controller. A node that is `Gone` exits by itself.
pub fn plan_scaling_of_remote_nodes(status: &ClusterStatus) -> Vec<AdminCall> {
    plan_admin_calls(status, &registered_node_processes(status, StorageMedium::Device))
}

/// Like [`plan_scaling_actions`], for processes that somebody else starts and stops. A new node
/// that isn't needed stays `Joining`.
pub(crate) fn plan_admin_calls(
    status: &ClusterStatus,
    processes: &[NodeProcess],
) -> Vec<AdminCall> {
    let call = |action| match action {
        _ if drain_target_if_still_joining(status, &action).is_some() => None,
        ScalingAction::Admin(call) => Some(call),
        ScalingAction::StartNode(_) | ScalingAction::StopNode(_) => None,
    };
    plan_scaling_actions(status, processes).into_iter().filter_map(call).collect()
}

/// Returns the next actions that bring the cluster to its desired number of data nodes with storage
/// devices. RAM-backed data nodes are left to the operator: each of them that has registered is
/// kept.
pub fn plan_scaling_actions(
    status: &ClusterStatus,
    device_node_processes: &[NodeProcess],
) -> Vec<ScalingAction> {
    let memory = registered_node_processes(status, StorageMedium::Memory);
    let mut actions = plan_nodes_of_all_media(status, device_node_processes, &memory, memory.len());
    actions.retain(|a| {
        !drain_target_if_still_joining(status, a)
            .is_some_and(|node| status.map.is_memory_node(node))
    });
    actions
}

/// Returns the node that `action` would drain, if that node is still `Joining` and so has never
/// served.
///
/// Callers skip this action if an operator started the node. Draining would make the process exit,
/// and the operator's service manager would only restart it.
fn drain_target_if_still_joining(status: &ClusterStatus, action: &ScalingAction) -> Option<NodeId> {
    let ScalingAction::Admin(AdminCall::SetNodeState { node, state: NodeState::Draining }) = action
    else {
        return None;
    };
    status.map.node(*node).filter(|n| n.state == NodeState::Joining).map(|n| n.id)
}

/// Removes `StartNode(Device)` actions from `actions`, so that at most `max` of them remain. Starts
/// of RAM-backed nodes aren't limited. Returns whether any action was removed.
pub fn drop_node_starts_over_limit(actions: &mut Vec<ScalingAction>, max: usize) -> bool {
    let mut starts = 0;
    actions.retain(|action| {
        let is_start = *action == ScalingAction::StartNode(StorageMedium::Device);
        starts += usize::from(is_start);
        !is_start || starts <= max
    });
    starts > max
}

/// Returns the next actions, such as starts and drains, that bring both kinds of data node to their
/// desired numbers: nodes with storage devices, and RAM-backed nodes. A cluster that is scaled to
/// zero runs no RAM-backed nodes either.
pub fn plan_nodes_of_all_media(
    status: &ClusterStatus,
    device_node_processes: &[NodeProcess],
    memory_node_processes: &[NodeProcess],
    desired_memory_nodes: usize,
) -> Vec<ScalingAction> {
    let mut actions = Vec::new();
    if status.shutting_down {
        // Plan nothing during a shutdown: `ebb down` flushes without moving placement groups or
        // starting nodes.
        return actions;
    }
    let is_asleep = status.desired_nodes == 0 && status.wake_nodes > 0;
    if status.wake_wanted && is_asleep && status.sizing.is_none() {
        actions.push(ScalingAction::Admin(AdminCall::SetDesiredNodes { nodes: status.wake_nodes }));
        return actions;
    }
    let desired = status.desired_nodes as usize;
    let desired_memory_nodes = if desired == 0 { 0 } else { desired_memory_nodes };
    for (medium, processes, desired) in [
        (StorageMedium::Device, device_node_processes, desired),
        (StorageMedium::Memory, memory_node_processes, desired_memory_nodes),
    ] {
        actions.extend(plan_nodes_of_medium(status, medium, processes, desired));
    }
    actions
}

fn heartbeat_age_ms(status: &ClusterStatus, node: NodeId) -> Option<u64> {
    status.nodes.iter().find(|n| n.node == node).and_then(|n| n.heartbeat_age_ms)
}

pub(crate) fn find_unreachable_node(
    status: &ClusterStatus,
    node: NodeId,
) -> Option<&UnreachableNode> {
    status.cut_off.iter().find(|c| c.node == node)
}

pub(crate) fn node_state(status: &ClusterStatus, node: NodeId) -> Option<NodeState> {
    status.map.node(node).map(|info| info.state)
}

pub(crate) fn has_placement_groups(status: &ClusterStatus, node: NodeId) -> bool {
    status.map.pgs_of_node(node).next().is_some()
}

/// Whether the node is `Active` and alive.
pub(crate) fn is_node_serving(status: &ClusterStatus, node: NodeId) -> bool {
    node_state(status, node) == Some(NodeState::Active) && is_node_alive(status, node)
}

pub(crate) fn is_node_alive(status: &ClusterStatus, node: NodeId) -> bool {
    heartbeat_age_ms(status, node).is_some_and(|age| age <= HEARTBEAT_AGE_MS_MAX)
        && find_unreachable_node(status, node).is_none()
}

/// Chooses the nodes to drain, so that `desired` of the `active` nodes stay. In this order go:
///
/// 1. dead nodes
/// 2. those with a higher `scale_up_order` (in Kubernetes, the pod's ordinal)
/// 3. those without a zone, then those of the zone with the most nodes, so that all zones keep some
/// 4. those without placement groups
/// 5. the youngest, because they have the least data
fn choose_surplus_nodes(
    status: &ClusterStatus,
    active: Vec<NodeId>,
    desired: usize,
    scale_up_order: impl Fn(NodeId) -> Option<u32>,
) -> Vec<NodeId> {
    let mut surplus = Vec::new();
    if active.len() <= desired {
        return surplus;
    }
    let zone_of = |node| status.map.node(node).map_or("", |info| info.zone.as_str());
    // Each node with its place in the order, apart from the size of its zone.
    let mut left = Vec::from_iter(active.into_iter().map(|node| {
        let first = (is_node_alive(status, node), Reverse(scale_up_order(node)));
        (node, zone_of(node), first, (has_placement_groups(status, node), Reverse(node)))
    }));
    while left.len() > desired {
        let mut counts_by_zone: BTreeMap<&str, usize> = BTreeMap::new();
        left.iter().for_each(|(_, zone, ..)| *counts_by_zone.entry(zone).or_default() += 1);
        counts_by_zone.insert("", usize::MAX);
        left.sort_by_key(|(_, zone, first, last)| (*first, Reverse(counts_by_zone[zone]), *last));
        surplus.push(left.remove(0).0);
    }
    surplus
}

/// Returns the actions that start, activate, drain and remove data nodes until there are `desired`
/// nodes. Handles only nodes with the storage `medium`: devices or RAM.
fn plan_nodes_of_medium(
    status: &ClusterStatus,
    medium: StorageMedium,
    processes: &[NodeProcess],
    desired: usize,
) -> Vec<ScalingAction> {
    let (status, mut actions) = (&status.with_only_medium(medium), Vec::new());
    let state = |node| node_state(status, node);
    let set = |node, state| ScalingAction::Admin(AdminCall::SetNodeState { node, state });
    let has_process = |node: NodeId| processes.iter().any(|p| p.node == Some(node));
    let rank =
        |node: NodeId| processes.iter().find(|p| p.node == Some(node)).map(|p| p.scale_up_order);
    let is_cut_off = |node: NodeId| find_unreachable_node(status, node).is_some();

    // Unreachable nodes don't count towards the desired number, because they can't serve and may
    // never return (R100). If too few nodes are active, activate draining or new nodes, lowest
    // `scale_up_order` first. Among equals, draining nodes go first, because data is still stored
    // on them.
    let mut active = nodes_in_state(status, NodeState::Active);
    let is_replaced =
        |node| processes.iter().any(|p| p.node.is_some() && p.former_node_ids.contains(&node));
    active.retain(|node| has_process(*node) || !is_cut_off(*node) && !is_replaced(*node));
    let missing = desired.saturating_sub(active.iter().filter(|node| !is_cut_off(**node)).count());
    let mut draining = nodes_in_state(status, NodeState::Draining);
    let mut joining = nodes_in_state(status, NodeState::Joining);
    joining.retain(|node| has_process(*node));
    let mut activated = [&draining[..], &joining[..]].concat();
    // A node without a process won't return, however recent its last heartbeat is.
    activated.retain(|node| is_node_alive(status, *node) && has_process(*node));
    activated.sort_by_key(|node| rank(*node));
    activated.truncate(missing);
    actions.extend(activated.iter().map(|node| set(*node, NodeState::Active)));
    draining.retain(|node| !activated.contains(node));

    // Drain nodes only when each active node is known to be alive or unreachable. A new leader
    // needs some seconds to find that out.
    let is_known = |node: &NodeId| is_node_alive(status, *node) || is_cut_off(*node);
    if active.iter().all(is_known) {
        let surplus = choose_surplus_nodes(status, active, desired, rank);
        let needless = joining.iter().filter(|_| missing == 0);
        actions.extend(surplus.iter().chain(needless).map(|node| set(*node, NodeState::Draining)));
    }

    // Only a node's process shows that the node was replaced. So the lost nodes of a process leave
    // with it. Otherwise they would stay in the cluster map for ever.
    let stays = |node| matches!(state(node), Some(NodeState::Active | NodeState::Joining));
    let leaving = processes.iter().filter(|p| p.node.is_some_and(|node| !stays(node)));
    for &lost in leaving.flat_map(|p| &p.former_node_ids) {
        if state(lost) == Some(NodeState::Active) && !has_process(lost) {
            actions.push(set(lost, NodeState::Draining));
        }
    }

    // Decide whether it is safe to stop processes that haven't registered yet. Such a process may
    // be a restarting node that has data. That is ruled out only if each node in the cluster map is
    // one of these:
    // - the node of a known process
    // - a dead node that was replaced
    // - a dead node that never served
    let is_accounted_for = |n: &NodeInfo| {
        has_process(n.id)
            || !is_node_alive(status, n.id)
                && (n.state == NodeState::Joining
                    || processes.iter().any(|p| p.former_node_ids.contains(&n.id)))
    };
    let is_needless = missing == 0 && status.map.nodes.iter().all(is_accounted_for);
    // `staying` is the number of processes that are running or starting, and aren't being drained.
    // If there are fewer than `desired`, new nodes are started below.
    let mut staying = 0;
    for p in processes {
        let stop = || ScalingAction::StopNode(p.name.clone());
        match p.node.map(|node| (node, state(node))) {
            // The process `p` keeps failing before registering as a node, and the cluster already
            // has enough nodes. Stop `p`, so that it isn't restarted for ever.
            None if is_needless && p.has_failed && p.former_node_ids.is_empty() => {
                actions.push(stop())
            }
            None if is_needless && medium == StorageMedium::Memory && desired == 0 => {
                actions.push(stop())
            }
            None | Some((_, Some(NodeState::Active | NodeState::Joining))) => staying += 1,
            Some((node, Some(NodeState::Draining))) => {
                staying += usize::from(activated.contains(&node) || !is_known(&node));
            }
            Some((_, Some(NodeState::Leaving))) => {}
            // The process's node has been removed from the cluster, so stop the process. The state
            // is `None` if the node is no longer in the cluster map.
            Some((_, Some(NodeState::Gone) | None)) => actions.push(stop()),
        }
    }
    actions.extend((staying..desired).map(|_| ScalingAction::StartNode(medium)));
    // A lost node seems alive until its lease ends. Its successor stays for that long, because only
    // the successor's process shows that the lost node was replaced. Without a successor, a lost
    // node on another machine would count as a process again, and could be activated.
    let seems_alive = |lost: NodeId| {
        matches!(state(lost), Some(NodeState::Active | NodeState::Draining))
            && is_node_alive(status, lost)
            && !has_process(lost)
    };
    for node in draining.into_iter().chain(nodes_in_state(status, NodeState::Leaving)) {
        let own = processes.iter().filter(|p| p.node == Some(node));
        let must_stay = own.flat_map(|p| &p.former_node_ids).any(|lost| seems_alive(*lost));
        // A node that isn't leaving for a restart asks for its removal itself.
        if is_fully_drained(status, node) && !must_stay && !status.map.may_node_return(node) {
            actions.push(set(node, NodeState::Gone));
        }
    }
    for c in &status.cut_off {
        if can_remove_lost_node(status, processes, c) {
            actions.push(ScalingAction::Admin(AdminCall::ForgetNode { node: c.node }));
        }
        let may_hold_jobs = status.jobs.jobs > 0
            && !c.waiting.is_empty()
            && c.since_ms < LOST_NODE_JOB_FILE_GRACE_MS;
        if may_hold_jobs && is_replaced(c.node) {
            actions.push(ScalingAction::Admin(AdminCall::StoreLost { node: c.node }));
        }
    }
    actions
}

/// Whether an unreachable data node can be removed from the cluster map. The node must have no
/// placement group, and one of these must hold:
///
/// - The node was being drained, or was leaving by itself and isn't expected back any more.
/// - The node's process has registered under a new id, because its device files were deleted.
/// - The node never became active, and belongs to no process. Such a node appears if a removed
///   node's process restarts just before being stopped for good, and registers once more.
fn can_remove_lost_node(
    status: &ClusterStatus,
    processes: &[NodeProcess],
    outage: &UnreachableNode,
) -> bool {
    let node = outage.node;
    let is = |state| node_state(status, node) == Some(state);
    let is_expected_back = status.map.may_node_return(node)
        && outage.since_ms < STOPPED_NODE_KEPT_MS
        && status.desired_nodes > 0;
    let draining = is(NodeState::Draining) || is(NodeState::Leaving) && !is_expected_back;
    // `orphaned`: the node never became active, and none of `processes` runs it. That is certain
    // only when every process has registered, each with an id other than `node`. A process that
    // hasn't registered yet may still turn out to be this node.
    let orphaned = is(NodeState::Joining)
        && processes.iter().all(|p| p.node.is_some_and(|registered| registered != node));
    let replaced = processes.iter().any(|p| p.former_node_ids.contains(&node))
        && processes.iter().all(|p| p.node != Some(node));
    !has_placement_groups(status, node) && (draining || replaced || orphaned)
}

/// Whether a draining data node can be removed without losing data (I8). The metadata plane checks
/// this again.
fn is_fully_drained(status: &ClusterStatus, node: NodeId) -> bool {
    status.has_node_handed_over(node)
        && heartbeat_age_ms(status, node).is_some_and(|age| age <= HEARTBEAT_AGE_MS_MAX)
}

fn nodes_in_state(status: &ClusterStatus, state: NodeState) -> Vec<NodeId> {
    let mut ids: Vec<_> =
        status.map.nodes.iter().filter(|n| n.state == state).map(|n| n.id).collect();
    ids.sort_unstable();
    ids
}

#[cfg(test)]
#[path = "plan_tests.rs"]
pub(crate) mod tests;
