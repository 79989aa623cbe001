//! The controller of a simulated cluster: it carries out what the product's planner
//! ([`ebb_controller::plan`]) decides. It runs on a machine of its own, so faults hit it, too.

use super::SimCluster;
use crate::os::count;
use ebb_controller::ControllerError;
use ebb_controller::plan::{
    NodeProcess, ScalingAction, drop_node_starts_over_limit, plan_scaling_actions,
};
use ebb_controller::run::{StatusPoller, send_admin_call};
use ebb_dataplane_protocol::NodeId;
use ebb_metaplane_protocol::ClusterStatus;
use ebb_rpc::MetaClient;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The pause between two rounds: after one without work, and after any other.
const IDLE_INTERVAL: Duration = Duration::from_millis(1_000);
const BUSY_INTERVAL: Duration = Duration::from_millis(200);

struct Controller {
    cluster: SimCluster,
    meta: MetaClient,
    poller: StatusPoller,
    /// All ids under which each node's process has registered. The status forgets a removed node.
    ids_by_name: BTreeMap<&'static str, BTreeSet<NodeId>>,
}

/// Starts and stops the cluster's data nodes, for ever.
pub(super) async fn run(cluster: SimCluster) {
    let (meta, poller) = (cluster.new_meta_client(), StatusPoller::default());
    let mut controller = Controller { cluster, meta, poller, ids_by_name: BTreeMap::new() };
    loop {
        let is_busy = controller.reconcile_once().await.unwrap_or_else(|error| {
            tracing::debug!(%error, "this round failed");
            false
        });
        tokio::time::sleep(if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL }).await;
    }
}

impl Controller {
    /// Returns whether the cluster is changing.
    async fn reconcile_once(&mut self) -> Result<bool, ControllerError> {
        let status = self.poller.fetch(&self.meta).await?;
        let processes = self.node_processes(&status);
        let mut actions = plan_scaling_actions(&status, &processes);
        if !self.cluster.plan().starts_substitutes {
            let missing = (status.desired_nodes as usize).saturating_sub(processes.len());
            drop_node_starts_over_limit(&mut actions, missing);
        }
        let is_busy = !actions.is_empty() || processes.iter().any(|p| p.node.is_none());
        for action in actions {
            tracing::info!("carrying out {action:?}");
            match action {
                ScalingAction::Admin(call) => drop(send_admin_call(&self.meta, call).await?),
                ScalingAction::StartNode(_) => {
                    count("nodes added", 1);
                    self.cluster.add_node();
                }
                ScalingAction::StopNode(name) => {
                    count("nodes removed", 1);
                    self.cluster.retire_node(&name);
                }
            }
        }
        Ok(is_busy)
    }

    fn node_processes(&mut self, status: &ClusterStatus) -> Vec<NodeProcess> {
        let mut processes = Vec::new();
        for server in self.cluster.nodes() {
            let ids = self.ids_by_name.entry(server.name()).or_default();
            ids.extend(status.nodes_named(server.name()));
            let mut former_node_ids = Vec::from_iter(ids.iter().copied());
            processes.push(NodeProcess {
                name: server.name().to_owned(),
                node: former_node_ids.pop(),
                former_node_ids,
                has_failed: server.process().is_none(),
                scale_up_order: 0,
            });
        }
        processes
    }
}
