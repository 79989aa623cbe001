//! The metrics and the readiness probe of a gateway. Neither opens a session with the cluster.

use ebb_http::metrics::{BoxFuture, MetricSet, MetricsSource};
use ebb_http::port::ReplyCounters;
use ebb_rpc::LeaderClient;
use std::sync::Arc;

pub(crate) struct GatewayMetrics {
    pub(crate) meta_leader_client: LeaderClient,
    pub(crate) reply_counters: Arc<ReplyCounters>,
}

impl MetricsSource for GatewayMetrics {
    fn write(&self, sheet: &mut MetricSet) {
        ebb_http::metrics::write_http_reply_metrics(sheet, &self.reply_counters);
    }

    fn check_ready(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            ebb_http::metrics::fetch_voter_statuses(&self.meta_leader_client).await.map(drop)
        })
    }
}
