//! The HTTP server for metrics and health checks, and the paths that it serves.
//!
//! | path | reply |
//! |---|---|
//! | `/livez` | 200 while the process answers at all |
//! | `/readyz` | 200 if the process serves, so a rolling restart may go on; else 503, and why |
//! | `/metrics` | the metrics of the process, and those of the cluster if it has them |
//! | `/metrics/own` | only those of the process |
//! | `/targets` | the ports of the processes that this one has started, for Prometheus' `http_sd` |
//!
//! An unauthenticated peer may send requests at any rate. So replies that need a call to the
//! metadata leader are cached for a moment.

use super::cluster::ClusterStats;
use super::metric_set::MetricSet;
use crate::access::OnAuthenticated;
use crate::port::{self, HttpListenerConfig};
use ebb_metaplane_protocol::admin::VoterStatus;
use ebb_metaplane_protocol::buckets::{BucketCall, BucketStatus};
use ebb_metaplane_protocol::{AdminCall, AdminReply, ClusterStatus, Request, Response};
use ebb_rpc::LeaderClient;
use futures::future::BoxFuture;
use hyper::header::{ALLOW, CONTENT_TYPE, HOST, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use hyper::http::{request::Parts, uri::Authority};
use hyper::{Method, StatusCode};
use s3s::{Body, HttpResponse};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;

/// Maximum number of connections to the metrics port.
const CONNECTIONS_MAX: usize = 32;
/// How long a reply of the leader is cached.
const REPLY_CACHE_TTL: Duration = Duration::from_millis(200);
/// How long a request for `/metrics` or `/readyz` waits for the metadata leader to report the
/// cluster's status.
const LEADER_CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a scrape waits for the buckets' counts of dirty files. It then goes on without them.
const BUCKET_LIST_TIMEOUT: Duration = Duration::from_secs(1);

const OPEN_METRICS_CONTENT_TYPE: &str =
    "application/openmetrics-text; version=1.0.0; charset=utf-8";
const TEXT_CONTENT_TYPE: &str = "text/plain; charset=utf-8";

/// The reason that `/readyz` gives when the metadata leader doesn't answer.
pub const NO_LEADER_ERROR_MESSAGE: &str = "no leader of the metadata servers answers";

/// A running process, as the source of its metrics and its readiness.
pub trait MetricsSource: Send + Sync + 'static {
    /// Writes the metrics of this process.
    fn write(&self, metrics: &mut MetricSet);

    /// Whether the process is ready. The error says why not.
    fn check_ready(&self) -> BoxFuture<'_, Result<(), String>>;

    /// The stats of the whole cluster, if this process reports them.
    fn cluster_stats(&self) -> BoxFuture<'_, Option<ClusterStats>> {
        Box::pin(async { None })
    }

    /// Returns the reply to `/targets`: the metrics addresses of this process's child processes, as
    /// JSON for Prometheus' HTTP service discovery. Returns `None` if this process offers no such
    /// list. `host` is the name by which the caller reached this machine.
    fn prometheus_scrape_targets(&self, _host: Option<&str>) -> Option<String> {
        None
    }
}

async fn call_leader(leader: &LeaderClient, call: AdminCall) -> Option<AdminReply> {
    match leader.call(&Request::Admin(call), LEADER_CALL_TIMEOUT).await {
        Ok(Response::Admin(Ok(reply))) => Some(reply),
        other => {
            tracing::debug!(?other, "the leader gives no stats");
            None
        }
    }
}

/// Asks the metadata leader for the cluster's status. On failure, returns a message that
/// [`MetricsSource::check_ready`] can give as the reason why `/readyz` fails.
pub async fn fetch_cluster_status(leader: &LeaderClient) -> Result<ClusterStatus, String> {
    match call_leader(leader, AdminCall::Status).await {
        Some(AdminReply::Status(status)) => Ok(*status),
        _ => Err(NO_LEADER_ERROR_MESSAGE.into()),
    }
}

/// Asks the metadata leader for all buckets, with the counts of dirty files that `status` lacks.
/// Returns none if the cluster has only one bucket, or if the leader doesn't answer in time.
pub async fn fetch_bucket_statuses(
    leader: &LeaderClient,
    status: &ClusterStatus,
) -> Vec<BucketStatus> {
    if status.added_buckets.is_empty() {
        return Vec::new();
    }
    let list = call_leader(leader, AdminCall::Bucket(BucketCall::List));
    match tokio::time::timeout(BUCKET_LIST_TIMEOUT, list).await {
        Ok(Some(AdminReply::Buckets(all))) => all,
        _ => Vec::new(),
    }
}

/// Asks the metadata leader how many placement groups of a data node lack a complete copy. Fails
/// like [`fetch_cluster_status`].
pub async fn fetch_unsynced_pg_count(
    leader: &LeaderClient,
    node: ebb_dataplane_protocol::NodeId,
) -> Result<u32, String> {
    match call_leader(leader, AdminCall::UnsyncedPgs(node)).await {
        Some(AdminReply::UnsyncedPgs(count)) => Ok(count),
        _ => Err(NO_LEADER_ERROR_MESSAGE.into()),
    }
}

/// Asks the leader of a metadata shard for the status of the shard's Raft voters. On failure,
/// returns a message that [`MetricsSource::check_ready`] can give as the reason why `/readyz`
/// fails.
pub async fn fetch_voter_statuses(leader: &LeaderClient) -> Result<Vec<VoterStatus>, String> {
    match call_leader(leader, AdminCall::Voters).await {
        Some(AdminReply::Voters(voters)) => Ok(voters),
        _ => Err(NO_LEADER_ERROR_MESSAGE.into()),
    }
}

/// The error when the metrics port can't listen on its address.
#[derive(Debug, thiserror::Error)]
#[error(
    "metrics: cannot listen on {address}: {source}; choose an address of this machine, and a free \
     port"
)]
pub struct ListenError {
    address: SocketAddr,
    source: std::io::Error,
}

/// A cached reply, with the time at which it was fetched.
struct CachedReply<T>(Mutex<Option<(Instant, T)>>);

impl<T: Clone> CachedReply<T> {
    /// Returns the cached reply if it is fresh, and otherwise awaits `ask` and caches the result.
    /// Concurrent callers share that one call. If `ask` times out, `at_timeout` is cached and
    /// returned instead.
    async fn get_or_fetch(&self, ask: impl Future<Output = T>, at_timeout: T) -> T {
        let mut last = self.0.lock().await;
        match &*last {
            Some((at, answer)) if at.elapsed() < REPLY_CACHE_TTL => answer.clone(),
            _ => {
                let answer =
                    tokio::time::timeout(LEADER_CALL_TIMEOUT, ask).await.unwrap_or(at_timeout);
                last.insert((Instant::now(), answer)).1.clone()
            }
        }
    }
}

struct MetricsServerState {
    role: &'static str,
    started_at: SystemTime,
    source: OnceLock<Box<dyn MetricsSource>>,
    cached_readiness: CachedReply<Result<(), String>>,
    cluster_metrics_text: CachedReply<Arc<str>>,
}

/// A process's HTTP server for metrics and health checks. Dropping it closes its TCP port.
pub struct MetricsServer(Option<RunningMetricsListener>);

struct RunningMetricsListener {
    address: SocketAddr,
    server_state: Arc<MetricsServerState>,
    server_task: JoinHandle<()>,
    _stop: watch::Sender<bool>,
}

impl Drop for RunningMetricsListener {
    fn drop(&mut self) {
        self.server_task.abort();
    }
}

impl MetricsServer {
    /// Opens the metrics port, unless `address` is `None`. `/livez` succeeds from now on, and
    /// `/readyz` fails until [`Self::set_metrics_source`] supplies a source.
    pub async fn start(
        role: &'static str,
        address: Option<SocketAddr>,
    ) -> Result<Self, ListenError> {
        let Some(address) = address else { return Ok(Self(None)) };
        let failed = |source| ListenError { address, source };
        let (listener, address) = port::listen(address).map_err(failed)?;
        let shared = Arc::new(MetricsServerState {
            role,
            started_at: SystemTime::now(),
            source: OnceLock::new(),
            cached_readiness: CachedReply(Mutex::default()),
            cluster_metrics_text: CachedReply(Mutex::default()),
        });
        let for_handler = Arc::clone(&shared);
        let request_handler: port::RequestHandler = Box::new(move |request| {
            let (shared, (request, _)) = (Arc::clone(&for_handler), request.into_parts());
            Box::pin(async move { Ok(shared.handle_request(&request).await) })
        });
        let (stop, stopped) = watch::channel(false);
        let port =
            HttpListenerConfig { request_handler, connections_max: CONNECTIONS_MAX, tls: None };
        let server_task = tokio::spawn(port::serve(listener, port, stopped));
        tracing::info!(%address, "serving /metrics, /livez and /readyz");
        Ok(Self(Some(RunningMetricsListener {
            address,
            server_state: shared,
            server_task,
            _stop: stop,
        })))
    }

    /// The address of the metrics port, or `None` if the process has no such port.
    pub fn address(&self) -> Option<SocketAddr> {
        self.0.as_ref().map(|open| open.address)
    }

    /// From now on `source` provides the metrics and the readiness. Only the first call has an
    /// effect.
    pub fn set_metrics_source(&self, source: impl MetricsSource) {
        if let Some(open) = &self.0 {
            let _ = open.server_state.source.set(Box::new(source));
        }
    }
}

fn reply(status: StatusCode, kind: &'static str, body: impl Into<String>) -> HttpResponse {
    let mut reply = HttpResponse::new(Body::from(body.into()));
    *reply.status_mut() = status;
    reply.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    reply.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    reply
}

impl MetricsServerState {
    async fn handle_request(&self, request: &Parts) -> HttpResponse {
        if !matches!(request.method, Method::GET | Method::HEAD) {
            let mut refusal = reply(StatusCode::METHOD_NOT_ALLOWED, TEXT_CONTENT_TYPE, "use GET\n");
            refusal.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
            return refusal;
        }
        // Metrics need no authentication, so mark the connection as authenticated on any request.
        // At its connection limit, the HTTP listener closes the connections without this mark
        // first.
        if let Some(proof) = request.extensions.get::<OnAuthenticated>() {
            (proof.0)();
        }
        match request.uri.path() {
            "/livez" => reply(StatusCode::OK, TEXT_CONTENT_TYPE, "ok\n"),
            "/readyz" => match self.check_ready().await {
                Ok(()) => reply(StatusCode::OK, TEXT_CONTENT_TYPE, "ok\n"),
                Err(why) => reply(StatusCode::SERVICE_UNAVAILABLE, TEXT_CONTENT_TYPE, why + "\n"),
            },
            "/metrics" => self.build_metrics_response(&self.cluster_metrics_text().await),
            "/metrics/own" => self.build_metrics_response(""),
            "/targets" if let Some(targets) = self.prometheus_scrape_targets(request) => {
                reply(StatusCode::OK, "application/json", targets)
            }
            _ => reply(
                StatusCode::NOT_FOUND,
                TEXT_CONTENT_TYPE,
                "this port has /metrics, /livez and /readyz\n",
            ),
        }
    }

    async fn check_ready(&self) -> Result<(), String> {
        let source = self.source.get().ok_or("the process is starting")?;
        self.cached_readiness
            .get_or_fetch(source.check_ready(), Err(NO_LEADER_ERROR_MESSAGE.into()))
            .await
    }

    async fn cluster_metrics_text(&self) -> Arc<str> {
        let Some(source) = self.source.get() else { return Arc::default() };
        let text = async {
            let mut metrics = MetricSet::default();
            source.cluster_stats().await.inspect(|stats| stats.write(&mut metrics));
            metrics.into_text().into()
        };
        self.cluster_metrics_text.get_or_fetch(text, Arc::default()).await
    }

    fn build_metrics_response(&self, of_cluster: &str) -> HttpResponse {
        let mut metrics = MetricSet::default();
        super::process::write_process_metrics(&mut metrics, self.role, self.started_at);
        self.source.get().inspect(|source| source.write(&mut metrics));
        reply(
            StatusCode::OK,
            OPEN_METRICS_CONTENT_TYPE,
            metrics.into_text() + of_cluster + "# EOF\n",
        )
    }

    fn prometheus_scrape_targets(&self, request: &Parts) -> Option<String> {
        let host = request.headers.get(HOST).and_then(|h| Authority::try_from(h.as_bytes()).ok());
        self.source.get()?.prometheus_scrape_targets(host.as_ref().map(Authority::host))
    }
}
