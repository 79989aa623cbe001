//! The metrics and the readiness of a data node.

use crate::clock;
use crate::core::CoreHeartbeatReport;
use ebb_dataplane_protocol::NodeId;
use ebb_http::metrics::{BoxFuture, MetricSet, MetricsSource};
use ebb_rpc::LeaderClient;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

pub(crate) struct NodeMetrics {
    pub(crate) node: NodeId,
    pub(crate) meta_leader_client: LeaderClient,
    pub(crate) core_reports: Vec<Arc<Mutex<CoreHeartbeatReport>>>,
    /// The end of the node's lease, by [`clock::now_ms`].
    pub(crate) node_lease_expires_at_ms: Arc<AtomicU64>,
}

impl NodeMetrics {
    fn has_valid_node_lease(&self) -> bool {
        clock::now_ms() < self.node_lease_expires_at_ms.load(Ordering::Relaxed)
    }
}

impl MetricsSource for NodeMetrics {
    fn write(&self, metrics: &mut MetricSet) {
        metrics
            .gauge("ebb_lease_held", "1 while the node has a lease, which it needs to serve.")
            .set_by_label("node", [(self.node, self.has_valid_node_lease())]);
        let reports =
            self.core_reports.iter().map(|r| r.lock().unwrap_or_else(PoisonError::into_inner));
        ebb_http::metrics::write_node_core_metrics(
            metrics,
            &reports.map(|report| report.stats).collect::<Vec<_>>(),
        );
    }

    /// The node is ready if it has a lease and each of its placement groups is fully replicated.
    /// Only the metadata leader knows the latter, so this asks the leader.
    fn check_ready(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            if !self.has_valid_node_lease() {
                return Err("the node has no lease: its heartbeats reach no leader".into());
            }
            match ebb_http::metrics::fetch_unsynced_pg_count(&self.meta_leader_client, self.node)
                .await?
            {
                0 => Ok(()),
                groups => Err(format!("{groups} groups of this node lack a complete copy")),
            }
        })
    }
}
