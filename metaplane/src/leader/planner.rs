//! Lets the metadata leader manage the data nodes, in a cluster that runs without a controller
//! process. Setting `nodes` in the configuration turns this on. The leader activates nodes, spreads
//! the placement groups over them, and removes nodes.
//!
//! The decisions come from the same pure function that a controller would use, which is passed in
//! as `MetaConfig::planner`. Operators start and stop the nodes' processes themselves.

use crate::base::StopSignal;
use crate::config::NodeScalingPlanner;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_metaplane_protocol::{AdminCall, FsResult};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Pause between two runs of the planner that adds and removes data nodes.
const NODE_SCALING_INTERVAL: Duration = Duration::from_millis(200);

impl MetadataShardService {
    /// The leader's loop that adds and removes data nodes, in a cluster without a controller.
    ///
    /// `is_cluster_starting` is true if the metadata servers have just started. The loop then first
    /// brings a cluster that was shut down back into service. It clears the flag after its first
    /// successful run.
    pub(crate) async fn run_node_scaling_loop(
        self: &Arc<Self>,
        stop: StopSignal,
        is_cluster_starting: &AtomicBool,
    ) {
        let Some(planner) = self.config.planner.filter(|_| self.config.nodes > 0) else { return };
        while !stop.is_stopped_after_sleep(NODE_SCALING_INTERVAL).await {
            match self
                .plan_and_apply_node_scaling(planner, is_cluster_starting.load(Ordering::Relaxed))
                .await
            {
                Ok(()) => is_cluster_starting.store(false, Ordering::Relaxed),
                Err(error) => tracing::debug!(%error, "planning the data nodes failed"),
            }
        }
    }

    async fn plan_and_apply_node_scaling(
        self: &Arc<Self>,
        planner: NodeScalingPlanner,
        is_cluster_starting: bool,
    ) -> FsResult<()> {
        let status = self.status().await?;
        let calls = if status.shutting_down && is_cluster_starting {
            vec![AdminCall::Resume]
        } else if status.desired_nodes == 0 && status.wake_nodes == 0 && !status.shutting_down {
            // The cluster is new: no number of data nodes was ever requested. It gets the number
            // from the configuration.
            vec![AdminCall::SetDesiredNodes { nodes: self.config.nodes }]
        } else {
            planner(&status)
        };
        for call in calls {
            self.handle_admin_call(CallerRole::Controller, call).await?;
        }
        Ok(())
    }
}
