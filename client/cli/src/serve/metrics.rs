//! Provides the Prometheus metrics and the readiness checks of the controller and of the embedded
//! S3 server. The crates of these two servers have no HTTP endpoint for metrics, so `ebb serve`
//! runs the endpoint for them.

use ebb_controller::ClusterDir;
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_http::metrics::{
    BoxFuture, ClusterStats, MetricSet, MetricsServer, MetricsSource, NO_LEADER_ERROR_MESSAGE,
};
use ebb_http::port::ReplyCounters;
use ebb_rpc::{CallerIdentity, LeaderClient};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Pause before the controller tries again to bind a metrics port that is in use.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Serves the controller's metrics, and retries while the metrics port is in use. A busy port must
/// not stop the controller, because nothing else restarts the servers.
pub(crate) async fn serve_controller_metrics(cluster_dir: ClusterDir) {
    let Some(address) = cluster_dir.load_config().ok().and_then(|config| config.metrics_address())
    else {
        return;
    };
    let mut is_first = true;
    let metrics_server = loop {
        match MetricsServer::start("controller", Some(address)).await {
            Ok(metrics_server) => break metrics_server,
            Err(error) if std::mem::take(&mut is_first) => tracing::warn!(%error, "trying again"),
            Err(_) => {}
        }
        tokio::time::sleep(BIND_RETRY_DELAY).await;
    };
    metrics_server.set_metrics_source(ControllerMetrics {
        cluster_dir,
        meta_leader_client: Mutex::default(),
    });
    std::future::pending().await
}

/// The source of the metrics that the controller serves. It fetches the whole cluster's metrics
/// from the current metadata leader, so that Prometheus can scrape one address whichever server
/// leads.
struct ControllerMetrics {
    cluster_dir: ClusterDir,
    meta_leader_client: Mutex<Option<LeaderClient>>,
}

impl ControllerMetrics {
    /// Returns a client of the metadata servers, at the addresses that the controller has last
    /// written to the cluster's directory.
    fn meta_leader_client(&self) -> Option<LeaderClient> {
        let addresses = self.cluster_dir.load_endpoints().ok()?.meta;
        let mut leader = self.meta_leader_client.lock().unwrap_or_else(PoisonError::into_inner);
        if leader.as_ref().is_none_or(|known| known.configured_addresses() != addresses) {
            let identity = CallerIdentity::new(
                self.cluster_dir.load_cluster_key().ok()?,
                CallerRole::Controller,
            );
            *leader = Some(LeaderClient::new(addresses, identity));
        }
        leader.clone()
    }

    /// Returns the name and the metrics address of each local server, from the `.ready` file that a
    /// server writes once it serves.
    fn server_metrics_addresses(&self) -> Vec<(String, SocketAddr)> {
        let files =
            std::fs::read_dir(self.cluster_dir.path_in_run_dir("")).into_iter().flatten().flatten();
        let server = |file: std::fs::DirEntry| {
            let name = file.file_name().to_str()?.strip_suffix(".ready")?.to_owned();
            let ready: serde_json::Value =
                serde_json::from_slice(&std::fs::read(file.path()).ok()?).ok()?;
            Some((name, ready["metrics"].as_str()?.parse().ok()?))
        };
        let mut servers: Vec<_> = files.filter_map(server).collect();
        servers.sort();
        servers
    }
}

impl MetricsSource for ControllerMetrics {
    fn write(&self, _: &mut MetricSet) {}

    fn check_ready(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            ebb_http::metrics::fetch_voter_statuses(
                &self.meta_leader_client().ok_or(NO_LEADER_ERROR_MESSAGE)?,
            )
            .await
            .map(drop)
        })
    }

    fn cluster_stats(&self) -> BoxFuture<'_, Option<ClusterStats>> {
        Box::pin(async {
            let leader = self.meta_leader_client()?;
            let replies = tokio::try_join!(
                ebb_http::metrics::fetch_cluster_status(&leader),
                ebb_http::metrics::fetch_voter_statuses(&leader)
            );
            let (status, voters) = replies.ok()?;
            let buckets = ebb_http::metrics::fetch_bucket_statuses(&leader, &status).await;
            Some(ClusterStats { status, voters, buckets })
        })
    }

    /// Returns the scrape targets for Prometheus's service discovery, as JSON. Only the
    /// controller's target includes the cluster-wide metrics, so each series exists once. The label
    /// `instance` is the process's name, because a server's port changes with each start.
    fn prometheus_scrape_targets(&self, host: Option<&str>) -> Option<String> {
        let controller =
            ("controller".to_owned(), self.cluster_dir.load_config().ok()?.metrics_address()?);
        let target = |(name, address): (String, SocketAddr)| {
            let address = match host.filter(|_| address.ip().is_unspecified()) {
                Some(host) => format!("{host}:{}", address.port()),
                None => address.to_string(),
            };
            let path = if name == "controller" { "/metrics" } else { "/metrics/own" };
            let labels = serde_json::json!({ "instance": name, "__metrics_path__": path });
            serde_json::json!({ "targets": [address], "labels": labels })
        };
        let targets = [controller].into_iter().chain(self.server_metrics_addresses()).map(target);
        Some(targets.collect::<serde_json::Value>().to_string())
    }
}

/// The source of the embedded S3 server's metrics. That server always reports itself as ready.
pub(crate) struct S3Metrics(pub(crate) Arc<ReplyCounters>);

impl MetricsSource for S3Metrics {
    fn write(&self, sheet: &mut MetricSet) {
        ebb_http::metrics::write_http_reply_metrics(sheet, &self.0);
    }

    fn check_ready(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }
}
