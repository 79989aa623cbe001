//! Gives the data nodes on this machine the size that `ebb up --size` has set last.
//!
//! A device file keeps its size for ever. So the controller drains one node of another size at a
//! time, as `ebb node drain` does, and the planner starts a substitute. The old node stays until
//! its dirty data is on other nodes or in S3 (I8). Its cache is lost.
//!
//! The device files show how far the change has come. So any process may be killed at any step.

use crate::layout::{ClusterConfig, ClusterDir, medium_of_node_name};
use crate::plan::{NodeProcess, ScalingAction, is_node_serving};
use ebb_dataplane_protocol::{NodeState, StorageMedium};
use ebb_metaplane_protocol::{AdminCall, ClusterStatus};

/// A device file is a whole number of blocks, so it may be smaller than asked by less than this.
const DEVICE_ROUNDING_BYTES: u64 = 4096;

/// Returns the names of the data nodes whose device files don't have the configured size, sorted.
pub fn nodes_of_another_size(cluster_dir: &ClusterDir, config: &ClusterConfig) -> Vec<String> {
    let core_bytes = config.node_capacity_bytes / u64::from(config.tuning.node_core_count());
    let has_another_size = |name: &String| {
        let device = std::fs::metadata(cluster_dir.data_node_dir(name).join("shard-0.ebb"));
        medium_of_node_name(name) == Some(StorageMedium::Device)
            && device.is_ok_and(|file| file.len().abs_diff(core_bytes) >= DEVICE_ROUNDING_BYTES)
    };
    let entries = std::fs::read_dir(cluster_dir.data_nodes_dir()).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let mut names = Vec::from_iter(names.filter(has_another_size));
    names.sort();
    names
}

/// Returns the action that drains one of the nodes named in `to_replace`, if the cluster is at
/// rest: all nodes serve, and all placement groups are where they belong.
pub(crate) fn plan_next_replacement(
    status: &ClusterStatus,
    processes: &[NodeProcess],
    to_replace: &[String],
) -> Option<ScalingAction> {
    let node = processes.iter().find(|p| to_replace.contains(&p.name))?.node?;
    let serves = |node| is_node_serving(status, node);
    let is_at_rest = !status.shutting_down
        && processes.iter().all(|p| p.node.is_some_and(serves))
        && status.moves.is_empty()
        && status.misplaced_pgs == 0
        && status.groups.syncing == 0;
    let call = AdminCall::SetNodeState { node, state: NodeState::Leaving };
    is_at_rest.then_some(ScalingAction::Admin(call))
}
