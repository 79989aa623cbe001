//! Manages the data nodes of a cluster without a controller (`nodes` in the configuration): adds
//! nodes, spreads the placement groups over them, and removes nodes. The controller's planner
//! decides, a pure function that the program passes in. Operators start and stop the processes.

use crate::base::StopSignal;
use crate::config::Planner;
use crate::service::Service;
use ebb_dataplane_protocol::auth::Role;
use ebb_metaplane_protocol::{AdminCall, FsResult};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Pause between two runs of the planner that adds and removes data nodes.
const NODE_PLAN_INTERVAL: Duration = Duration::from_millis(200);

impl Service {
    /// The leader's loop that runs the planner which adds and removes data nodes. `starting` means
    /// that the servers have just started, so a cluster that was shut down must resume. The first
    /// successful run clears `starting`.
    pub(crate) async fn run_node_planner(
        self: &Arc<Self>,
        stop: StopSignal,
        starting: &AtomicBool,
    ) {
        let Some(planner) = self.config.planner.filter(|_| self.config.nodes > 0) else { return };
        while !stop.sleep(NODE_PLAN_INTERVAL).await {
            match self.plan_data_nodes(planner, starting.load(Ordering::Relaxed)).await {
                Ok(()) => starting.store(false, Ordering::Relaxed),
                Err(error) => tracing::debug!(%error, "planning the data nodes failed"),
            }
        }
    }

    async fn plan_data_nodes(self: &Arc<Self>, planner: Planner, starting: bool) -> FsResult<()> {
        let status = self.status().await?;
        let calls = if status.shutting_down && starting {
            vec![AdminCall::Resume]
        } else if status.desired_nodes == 0 && status.wake_nodes == 0 && !status.shutting_down {
            // The cluster is new: no number of data nodes was ever requested. It gets the number
            // from the configuration.
            vec![AdminCall::SetDesiredNodes { nodes: self.config.nodes }]
        } else {
            planner(&status)
        };
        for call in calls {
            self.admin(Role::Controller, call).await?;
        }
        Ok(())
    }
}
