//! The metrics and the readiness probe of a gateway. Neither opens a session with the cluster.

use crate::server::Gateway;
use ebb_http::metrics::{BoxFuture, MetricSet, MetricsSource};
use ebb_http::port::ReplyCounters;
use ebb_rpc::LeaderClient;
use std::sync::{Arc, Weak};

pub(crate) struct GatewayMetrics {
    pub(crate) gateway: Weak<Gateway>,
    pub(crate) meta_leader_client: LeaderClient,
    pub(crate) reply_counters: Arc<ReplyCounters>,
}

impl MetricsSource for GatewayMetrics {
    fn write(&self, sheet: &mut MetricSet) {
        ebb_http::metrics::write_http_reply_metrics(sheet, &self.reply_counters);
        if let Some(cache) = self.gateway.upgrade().and_then(|gateway| gateway.local_cache_stats())
        {
            let (reads, bytes) = (cache.reads_by_result(), cache.bytes_by_result());
            ebb_http::metrics::write_local_cache_metrics(sheet, &reads, &bytes);
        }
    }

    fn check_ready(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            ebb_http::metrics::fetch_voter_statuses(&self.meta_leader_client).await.map(drop)
        })
    }
}
