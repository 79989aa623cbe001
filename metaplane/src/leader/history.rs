//! Samples the status at fixed intervals, for [`crate::cluster::history`].

use crate::base::StopSignal;
use crate::cluster::history::now_ms;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::{NodeInfo, NodeState};
use ebb_metaplane_protocol::history::{ClusterLoadSample, SAMPLE_INTERVAL_MS};
use std::time::Duration;

impl MetadataShardService {
    /// The leader's loop that adds a sample of the cluster status to the history at fixed
    /// intervals. If a sample shows zones, the loop also records those of the voters.
    pub(crate) async fn run_status_sampling(&self, stop: StopSignal) {
        loop {
            if let Ok(status) = Box::pin(self.status()).await {
                let serves = |node: &&NodeInfo| {
                    node.state == NodeState::Active
                        || node.state.is_draining()
                            && !status.map.is_memory_node(node.id)
                            && status.cut_off.iter().all(|outage| outage.node != node.id)
                };
                self.cluster.history.record_load_sample(ClusterLoadSample {
                    sampled_at_unix_ms: now_ms(),
                    data_node_count: status.map.nodes.iter().filter(serves).count() as u32,
                    peak_dirty_bytes: self.nodes.liveness.total_dirty_bytes_on_nodes(),
                    has_s3_failure: status.s3_failing,
                    request_totals: status.totals,
                });
                if !status.zones.is_empty()
                    && let Err(error) =
                        Box::pin(self.cluster.zones.record_configured_voter_zones()).await
                {
                    tracing::debug!(%error, "recording the voters' zones failed");
                }
            }
            if stop.is_stopped_after_sleep(Duration::from_millis(SAMPLE_INTERVAL_MS)).await {
                return;
            }
        }
    }
}
