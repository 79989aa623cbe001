//! The metrics and the readiness of a gateway. Neither opens a session.

use ebb_metrics::{BoxFuture, Sheet, Watched};
use ebb_rpc::LeaderClient;
use ebb_s3::server::port::Replies;
use std::sync::Arc;

pub(crate) struct GatewayMetrics {
    pub(crate) leader: LeaderClient,
    pub(crate) replies: Arc<Replies>,
}

impl Watched for GatewayMetrics {
    fn write(&self, sheet: &mut Sheet) {
        ebb_metrics::replies(sheet, &self.replies);
    }

    fn ready(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { ebb_metrics::voters(&self.leader).await.map(drop) })
    }
}
