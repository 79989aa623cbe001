//! Starts and stops a gateway, and has the state that its requests share.

use crate::access::AccessControl;
use crate::certificate::Certificate;
use crate::config::GatewayConfig;
use crate::error::from_client_error;
use crate::front::HttpFrontend;
use crate::headers::ObjectHeaderCache;
use crate::keys::BucketPathMapper;
use crate::metrics::GatewayMetrics;
use crate::shares::FairShareLimit;
use crate::sts::OidcIssuers;
use crate::uploads::Uploads;
use ebb_client::{ClientError, Cluster, FileSystem};
use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
use ebb_http::metrics::MetricsServer;
use ebb_http::port::{self, HttpListenerConfig, ReplyCounters, RequestHandler};
use ebb_metaplane_protocol::FsError;
use ebb_rpc::host::Listener;
use ebb_rpc::{CallerIdentity, LeaderClient};
use s3s::S3Result;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::sync::{OnceCell, watch};
use tokio::task::JoinSet;

/// Maximum number of connections on each of the two ports (for clients, and for other gateways). It
/// is also the maximum number of requests in progress.
const CONNECTIONS_MAX: usize = 1_536;
/// A low limit of open files lowers the number of connections, but not below this.
const CONNECTIONS_MIN: usize = 128;
/// Maximum number of bytes that the S3 library s3s buffers for all requests together. The first 128
/// KiB of each request don't count toward this limit. Replies of more than 128 KiB count, too,
/// until they are sent.
const BUFFERED_BYTES_MAX: usize = 192 << 20;
/// Maximum number of bytes that all GETs and copies together read ahead.
const READAHEAD_BYTES_MAX: usize = 64 << 20;
/// Maximum number of bytes that the gateway has written to files, and that no data node has
/// acknowledged yet.
const WRITE_BUFFER_BYTES_MAX: usize = 32 << 20;
/// Timeout for closing the session at shutdown. It is short, because after `ebb down` no server
/// answers.
const SESSION_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between two scans that abort multipart uploads which are idle, or whose user may no
/// longer write the object.
const STALE_UPLOAD_SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which a stopping gateway checks whether its multipart uploads have ended.
const UPLOAD_END_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why a gateway does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A setting in the gateway's configuration has an invalid value.
    #[error("{0}")]
    Config(String),
    /// The port for metrics can't be used.
    #[error(transparent)]
    Metrics(#[from] ebb_http::metrics::ListenError),
    /// The gateway can't listen on one of its configured addresses.
    #[error(
        "cannot listen on {address}: {source}; choose an address of this machine, and a free port (0 for any)"
    )]
    Listen {
        /// The configured address.
        address: SocketAddr,
        /// The error that the operating system returned.
        source: std::io::Error,
    },
}

/// Returns the configuration of the client library, through which the gateway uses the cluster.
pub(crate) fn client_config() -> ebb_client::ClientConfig {
    let write_buffer_bytes = WRITE_BUFFER_BYTES_MAX;
    ebb_client::ClientConfig { write_buffer_bytes, ..Default::default() }
}

/// The state that all requests share.
pub(crate) struct Gateway {
    pub(crate) cluster_key: ClusterKey,
    meta_addresses: Vec<String>,
    session_label: String,
    /// Timeout of calls to the cluster.
    pub(crate) cluster_call_timeout: Duration,
    local_cache: Option<ebb_client::LocalCacheConfig>,
    fs: OnceCell<FileSystem>,
    pub(crate) access: AccessControl,
    pub(crate) bucket_mapper: BucketPathMapper,
    pub(crate) header_cache: ObjectHeaderCache,
    pub(crate) bucket_encryption: tokio::sync::Mutex<Option<crate::encryption::BucketEncryption>>,
    pub(crate) uploads: Uploads,
    pub(crate) oidc_issuers: OidcIssuers,
    /// Limits the number of requests in progress, and divides that limit fairly among users.
    pub(crate) request_limit: FairShareLimit,
    /// Limits the memory for request bodies that the S3 library s3s buffers, and for large replies
    /// that wait to be sent.
    pub(crate) buffer_memory_limit: FairShareLimit,
    /// Limits the memory for the bytes that GETs and copies read ahead.
    pub(crate) readahead_memory_limit: FairShareLimit,
}

impl Gateway {
    /// Creates the gateway's shared state. S3 clients connect to `address`, and other gateways
    /// connect to `for_peers`.
    pub(crate) fn new(
        config: &GatewayConfig,
        cluster_key: ClusterKey,
        address: SocketAddr,
        for_peers: SocketAddr,
    ) -> Result<Self, String> {
        let no_bucket =
            || format!("bucket {:?} is not {}", config.bucket, ebb_bucket::BUCKET_URL_FORMS);
        Ok(Self {
            meta_addresses: config.meta.clone(),
            session_label: crate::peers::gateway_session_label(address, for_peers),
            cluster_call_timeout: ebb_client::ClientConfig::default().call_timeout,
            local_cache: ebb_client::LocalCacheConfig::from_options(
                config.cache_dir.clone(),
                config.cache_size,
            )?,
            fs: OnceCell::new(),
            access: AccessControl::new(&cluster_key),
            bucket_mapper: BucketPathMapper::from_backing_bucket_url(&config.bucket)
                .ok_or_else(no_bucket)?,
            header_cache: ObjectHeaderCache::default(),
            bucket_encryption: Default::default(),
            uploads: Uploads::new(for_peers),
            oidc_issuers: OidcIssuers::load(config.issuers.clone())?,
            request_limit: FairShareLimit::new(CONNECTIONS_MAX),
            buffer_memory_limit: FairShareLimit::new(BUFFERED_BYTES_MAX),
            readahead_memory_limit: FairShareLimit::new(READAHEAD_BYTES_MAX),
            cluster_key,
        })
    }

    /// The client of the cluster. Its session is opened by the first request, so that an unused
    /// gateway costs the cluster nothing, and a gateway can start while the cluster is unreachable.
    pub(crate) async fn fs(&self) -> S3Result<&FileSystem> {
        let connect = || async {
            let config = ebb_client::ClientConfig {
                call_timeout: self.cluster_call_timeout,
                local_cache: self.local_cache.clone(),
                ..client_config()
            };
            let cluster = Cluster::connect(
                self.meta_addresses.clone(),
                self.cluster_key.clone(),
                &self.session_label,
                config,
            );
            Ok(FileSystem::new(&cluster.await?))
        };
        match self.fs.get() {
            Some(fs) => Ok(fs),
            None => Box::pin(self.fs.get_or_try_init(connect)).await.map_err(from_client_error),
        }
    }

    /// The hits and misses of the local cache, if the gateway has one and has served a request.
    pub(crate) fn local_cache_stats(&self) -> Option<ebb_client::LocalCacheStats> {
        self.fs.get()?.cluster().local_cache_stats()
    }

    /// Aborts multipart uploads that are idle, or whose user may no longer write the object.
    /// Otherwise their parts would keep counting in the volume's quota and bill, and the volume's
    /// owner can't abort another user's uploads.
    async fn abort_stale_uploads(&self) {
        let Some(fs) = self.fs.get() else { return };
        for (id, caller) in self.uploads.abort_idle_and_list_remaining() {
            match self.refresh_caller_token_rights(fs, &caller).await {
                Ok(()) => {}
                Err(ClientError::Fs(FsError::Denied(_))) => {
                    self.uploads.remove_and_remember_result(&id, None)
                }
                Err(_) => return,
            }
        }
    }
}

/// A running gateway. Dropping it closes its connections.
pub struct GatewayServer {
    gateway: Arc<Gateway>,
    address: SocketAddr,
    metrics_server: MetricsServer,
    certificate: Option<Arc<Certificate>>,
    /// The ports for S3 clients and browsers.
    external_ports: StoppableTasks,
    /// The port for other gateways, and the scan for stale uploads.
    upload_tasks: StoppableTasks,
}

/// Tasks that end at a common signal.
#[derive(Default)]
struct StoppableTasks {
    stop_sender: watch::Sender<bool>,
    tasks: JoinSet<()>,
}

impl StoppableTasks {
    fn serve(&mut self, listener: Box<dyn Listener>, port: HttpListenerConfig) {
        self.tasks.spawn(port::serve(listener, port, self.stop_sender.subscribe()));
    }

    async fn stop(&mut self) {
        self.stop_sender.send_replace(true);
        while self.tasks.join_next().await.is_some() {}
    }
}

/// What a gateway takes from its machine. The simulator supplies its own.
pub struct GatewayEnvironment {
    /// The cluster's key.
    pub key: ClusterKey,
    /// The port for S3 clients.
    pub client_port: Box<dyn Listener>,
    /// The port for other gateways.
    pub peer_port: Box<dyn Listener>,
    /// The address at which other gateways reach `peer_port`.
    pub peer_address: SocketAddr,
}

impl GatewayEnvironment {
    /// Reads the key file and opens the ports that `config` names.
    async fn from_config(config: &GatewayConfig) -> Result<Self, StartError> {
        let bad = StartError::Config;
        let file = config.key_file.display();
        let key = ebb_rpc::read_key_file(&config.key_file);
        let key = key.map_err(|e| bad(format!("key_file {file}: {e}")))?;
        let own = advertised_ip(config).await;
        let own = own.map_err(|e| bad(format!("no route to the metadata servers: {e}")))?;
        let (client_port, _) = listen(config.listen)?;
        let within = if config.advertise.is_some() { config.listen.ip() } else { own };
        let within = if within.is_loopback() { own } else { within };
        let (peer_port, bound) = listen((within, config.peer_port).into())?;
        Ok(Self { key, client_port, peer_port, peer_address: (own, bound.port()).into() })
    }
}

fn listen(address: SocketAddr) -> Result<(Box<dyn Listener>, SocketAddr), StartError> {
    port::listen(address).map_err(|source| StartError::Listen { address, source })
}

/// Returns the IP address at which other gateways reach this gateway.
async fn advertised_ip(config: &GatewayConfig) -> std::io::Result<IpAddr> {
    let own = config.advertise.unwrap_or(config.listen.ip());
    let Some(meta) = config.meta.first().filter(|_| own.is_unspecified()) else { return Ok(own) };
    // Connecting a UDP socket sends nothing. It only makes the kernel choose the local address of
    // the route to the metadata server.
    let socket = UdpSocket::bind((own, 0)).await?;
    socket.connect(meta).await?;
    Ok(socket.local_addr()?.ip().to_canonical())
}

/// Returns the settings of a listening port for clients outside of the cluster. The port uses TLS
/// if there is a certificate.
fn external_listener_config(
    request_handler: RequestHandler,
    connections_max: usize,
    certificate: Option<Arc<Certificate>>,
) -> HttpListenerConfig {
    let mut port = HttpListenerConfig { request_handler, connections_max, tls: None };
    if let Some(certificate) = certificate {
        port.tls = Some(Box::new(move || certificate.config()));
    }
    port
}

impl GatewayServer {
    /// Starts to serve on the current tokio runtime.
    pub async fn start(config: GatewayConfig) -> Result<Self, StartError> {
        let environment = GatewayEnvironment::from_config(&config).await?;
        Self::start_in(config, environment).await
    }

    /// Like [`Self::start`], but takes the key and the ports from `environment`.
    pub async fn start_in(
        config: GatewayConfig,
        environment: GatewayEnvironment,
    ) -> Result<Self, StartError> {
        let GatewayEnvironment { key, client_port, peer_port, peer_address } = environment;
        let bad = StartError::Config;
        if config.meta.is_empty() {
            return Err(bad("meta is empty: give the metadata servers, host:port".into()));
        }
        let certificate = match (config.certificate_file.clone(), config.private_key_file.clone()) {
            (Some(chain), Some(private)) => {
                Some(Arc::new(Certificate::load(chain, private).map_err(bad)?))
            }
            (None, None) => None,
            _ => {
                return Err(bad("give both certificate_file and private_key_file, or none".into()));
            }
        };
        let address = client_port.local_address();
        let address =
            address.map_err(|source| StartError::Listen { address: config.listen, source })?;
        let metrics_server = MetricsServer::start("gateway", config.metrics).await?;
        let replies = Arc::<ReplyCounters>::default();
        let meta_leader_client = LeaderClient::new(
            config.meta.clone(),
            CallerIdentity::new(key.clone(), CallerRole::Client),
        );
        let gateway = Arc::new(Gateway::new(&config, key, address, peer_address).map_err(bad)?);
        metrics_server.set_metrics_source(GatewayMetrics {
            gateway: Arc::downgrade(&gateway),
            meta_leader_client,
            reply_counters: Arc::clone(&replies),
        });
        let front = HttpFrontend::new(Arc::clone(&gateway), config.domain);
        let of_cluster = ebb_rpc::tls::server_config(&gateway.cluster_key);
        let answer = replies.instrument_handler(front.request_handler(true));
        let open_files_per_port = ebb_rpc::limits::open_files_for_connections() as usize / 2;
        let connections_max = open_files_per_port.clamp(CONNECTIONS_MIN, CONNECTIONS_MAX);
        let for_clients = external_listener_config(answer, connections_max, certificate.clone());
        let for_peers = HttpListenerConfig {
            request_handler: front.request_handler(false),
            connections_max,
            tls: Some(Box::new(move || Arc::clone(&of_cluster))),
        };
        let [mut external_ports, mut upload_tasks]: [StoppableTasks; 2] = Default::default();
        external_ports.serve(client_port, for_clients);
        upload_tasks.serve(peer_port, for_peers);
        let (swept, mut stopped) = (Arc::clone(&gateway), upload_tasks.stop_sender.subscribe());
        upload_tasks.tasks.spawn(async move {
            while tokio::time::timeout(STALE_UPLOAD_SCAN_INTERVAL, stopped.changed()).await.is_err() {
                tokio::select! { () = swept.abort_stale_uploads() => {}, _ = stopped.changed() => return }
            }
        });
        Ok(Self { gateway, address, metrics_server, certificate, external_ports, upload_tasks })
    }

    /// Serves `answer` on an additional address, with the gateway's TLS certificate. Returns the
    /// address that was bound. The web page uses this.
    pub fn add_http_listener(
        &mut self,
        address: SocketAddr,
        connections_max: usize,
        answer: impl FnOnce(&ClusterKey) -> RequestHandler,
    ) -> Result<SocketAddr, StartError> {
        let (listener, address) = listen(address)?;
        let port = external_listener_config(
            answer(&self.gateway.cluster_key),
            connections_max,
            self.certificate.clone(),
        );
        self.external_ports.serve(listener, port);
        Ok(address)
    }

    /// The address for S3 clients.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The address for metrics, if the configuration has one.
    pub fn metrics_address(&self) -> Option<SocketAddr> {
        self.metrics_server.address()
    }

    /// Closes the ports for S3 clients and browsers, and gives their requests some seconds to
    /// finish. Then serves the active multipart uploads through other gateways until they end, for
    /// `limit` at most (R129). Calls `on_waiting` first, if there are such uploads.
    pub async fn finish_uploads(&mut self, limit: Duration, on_waiting: impl FnOnce()) {
        self.external_ports.stop().await;
        let uploads = &self.gateway.uploads;
        if limit.is_zero() || !uploads.is_any_active() {
            return;
        }
        tracing::info!(?limit, "finishing the multipart uploads; a second signal stops at once");
        on_waiting();
        let ended = async {
            while uploads.is_any_active() {
                tokio::time::sleep(UPLOAD_END_POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(limit, ended).await.is_err() {
            tracing::warn!("unfinished multipart uploads are lost: raise `hand_over_s`");
        }
    }

    /// Stops the gateway: gives the requests in progress some seconds to finish, and closes the
    /// session with the cluster, which discards unfinished multipart uploads.
    pub async fn shutdown(mut self) {
        tokio::join!(self.external_ports.stop(), self.upload_tasks.stop());
        if let Some(fs) = self.gateway.fs.get() {
            // A timeout is harmless: each acknowledged PUT is durable, and the session expires by
            // itself.
            let _ = tokio::time::timeout(SESSION_CLOSE_TIMEOUT, fs.cluster().close()).await;
        }
    }
}
