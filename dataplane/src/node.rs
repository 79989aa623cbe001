//! Starts, runs and stops a data node's process.
//!
//! At the start, the node opens its existing device files, and binds its ports. Only then does it
//! register with the metadata plane, so that a node that can't serve doesn't register (R100).
//! Afterwards it formats any new device files and starts its cores' threads. Nothing is served
//! before the first lease. Devices, ports and threads come from a [`NodeEnvironment`].
//!
//! At shutdown, the node hands its placement groups over to other nodes (R136, R285). Then it
//! takes no new requests, finishes the requests in progress, and stops its cores' threads.

use crate::clock;
use crate::config::{
    ConfigError, NodeConfig, PER_CORE_MEMORY_BUDGET_BYTES_MIN, RESERVED_CONNECTIONS_PER_CORE,
};
use crate::core::{CoreHeartbeatReport, CoreLimits};
use crate::device_files::{DeviceFileError, PreparedDeviceFile};
use crate::environment::{BoxedFuture, NodeEnvironment};
use crate::first_reads::FirstReadReports;
use crate::heartbeat::{self, HeartbeatError, HeartbeatTask, NodeRegistrationRequest};
use crate::mail::{CoreMailboxes, CoreMessage, request_queue};
use crate::metrics::NodeMetrics;
use crate::mover;
use crate::reactor_glue::{CoreError, CoreEventLoopParams, CoreIdentity};
use crate::resolve;
use ebb_bucket::{Bucket, BucketConfig};
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::disk::TransferMemory;
use ebb_dataplane_protocol::io::{IoFallbacks, IoSetting};
use ebb_dataplane_protocol::{CoreId, CoreRef, NodeId, StorageMedium};
use ebb_http::metrics::MetricsServer;
use ebb_rpc::{CallerIdentity, MetaClient};
use serde::Serialize;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;

/// How long a node that has lost a device waits before it exits. Each start renews its lease, so
/// after quick restarts no other member would ever take over its groups (R232).
const LOST_DEVICE_EXIT_DELAY: std::time::Duration = std::time::Duration::from_secs(30);
/// The percentage of a core's buffer memory that is reserved for replication.
const REPLICATION_ARENA_PERCENT: u8 = 12;

/// Why a node does not start, or why it stopped.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The configuration is wrong.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A device file cannot be used.
    #[error(transparent)]
    DeviceFile(#[from] DeviceFileError),
    /// A port cannot be bound.
    #[error("cannot listen on {address}: {source}; {}", advice_for_listen_error(.source))]
    Listen {
        /// The address that could not be bound, as host:port.
        address: String,
        /// The system's error.
        source: std::io::Error,
    },
    /// The port for metrics cannot be bound.
    #[error(transparent)]
    Metrics(#[from] ebb_http::metrics::ListenError),
    /// The metadata plane refused the node.
    #[error(transparent)]
    Heartbeat(#[from] HeartbeatError),
    /// The metadata plane sent a bucket configuration that cannot be parsed.
    #[error("the bucket's configuration cannot be read: {0}")]
    Bucket(serde_json::Error),
    /// A core failed.
    #[error(transparent)]
    Core(#[from] CoreError),
    /// A core's thread failed.
    #[error("core {core}: {reason}")]
    Thread {
        /// The core's index.
        core: u16,
        /// What went wrong with the thread.
        reason: String,
    },
    /// The node cannot write the file that tells the program that started it that the node now
    /// serves.
    #[error("cannot write {path}: {source}")]
    ReadyFile {
        /// The file's path.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
    /// The kernel returned no random bytes.
    #[error("the kernel returned no random bytes: {0}")]
    Random(String),
}

/// The content of the JSON file that a data node writes once it serves, for the program that
/// started it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, serde::Deserialize)]
pub struct NodeReadyInfo {
    /// The node's id.
    pub node: u32,
    /// The address under which clients reach the node.
    pub host: String,
    /// The ports, one per core.
    pub ports: Vec<u16>,
    /// The address on which the node serves metrics, if it does.
    pub metrics: Option<std::net::SocketAddr>,
    /// The process id.
    pub pid: u32,
}

fn random_id() -> Result<u128, NodeError> {
    let mut bytes = [0u8; 16];
    getrandom::fill(&mut bytes).map_err(|e| NodeError::Random(e.to_string()))?;
    Ok(u128::from_le_bytes(bytes))
}

/// The running cores. Each task returns its core's index, and how the core has ended.
type RunningCores = JoinSet<(u16, Result<(), CoreError>)>;

/// Like [`crate::run`], in any environment. The configuration must have `connections_max`. Its
/// `dir` isn't locked, and its `key_file` is read only if it has no `cluster`.
pub async fn run_in<E: NodeEnvironment>(
    environment: E,
    config: NodeConfig,
    shutdown: BoxedFuture<()>,
) -> Result<(), NodeError> {
    config.validate()?;
    let (key, cluster) = (environment.cluster_key(), config.cluster_id()?);
    let environment = Arc::new(environment);
    let metrics_server = MetricsServer::start("data", config.metrics).await?;
    let identity = CallerIdentity { cluster, ..CallerIdentity::new(key.clone(), CallerRole::Data) };
    let meta = MetaClient::new(config.meta.clone(), identity);
    let mut shutdown = std::pin::pin!(shutdown);
    let (files, listeners, who, registered) = loop {
        let (machine, own_config) = (Arc::clone(&environment), config.clone());
        let files = run_blocking(0, move || prepare_device_files(&*machine, &own_config)).await??;
        let known = files.iter().find_map(PreparedDeviceFile::store_identity);
        let medium = if config.memory { StorageMedium::Memory } else { StorageMedium::Device };
        let (listeners, core_listen_ports) = bind_core_listeners(&*environment, &config).await?;
        let who = NodeRegistrationRequest {
            store_id: known.map_or(medium.new_store_id(random_id()?), |known| known.store_id),
            known_node_id: known.map(|known| known.node_id).filter(|node| *node != NodeId(0)),
            zone: config.zone.clone(),
            name: config.name.clone().unwrap_or_else(|| {
                format!("{}:{}", config.advertised_host(), core_listen_ports[0])
            }),
            host: config.advertised_host().to_owned(),
            core_listen_ports,
            capacity_bytes: files.iter().map(PreparedDeviceFile::capacity_bytes).sum(),
            boot_id: random_id()?,
        };
        let registered = tokio::select! {
            registered = heartbeat::register(&meta, &who) => registered,
            () = &mut shutdown => return Ok(()),
        };
        match registered {
            Err(HeartbeatError::Removed { may_be_needed })
                if !may_be_needed || files.iter().all(PreparedDeviceFile::has_no_dirty_data) =>
            {
                tracing::info!("this node was removed, and has only copies: it begins anew");
                run_blocking(0, move || files.into_iter().try_for_each(PreparedDeviceFile::erase))
                    .await??;
            }
            registered => break (files, listeners, who, registered?),
        }
    };
    let (store, ports) = (who.store_id, who.core_listen_ports.clone());
    let node = registered.node;
    if let Err(error) = PreparedDeviceFile::check_none_is_lost(&files, &registered.map, node) {
        tracing::error!(%error, "the node can't serve");
        drop(listeners);
        let _ = tokio::time::timeout(LOST_DEVICE_EXIT_DELAY, shutdown).await;
        return Err(error.into());
    }
    let pg_count = registered.map.pg_count();
    let bucket_config: BucketConfig =
        serde_json::from_str(&registered.bucket_config_json).map_err(NodeError::Bucket)?;
    tracing::info!(%node, ?ports, pg_count = pg_count.default_pool_size(), "registered");

    let (job_senders, job_queue) = request_queue(files.len(), mover::QUEUED_S3_REQUESTS_MAX);
    let (resolvers, resolve_queue) = request_queue(files.len(), resolve::QUEUED_LOOKUPS_MAX);
    let mailboxes: CoreMailboxes = Arc::new(OnceLock::new());
    let refresh = Arc::new(Notify::new());
    let first_reads = Arc::<FirstReadReports>::default();
    let reports: Vec<Arc<Mutex<CoreHeartbeatReport>>> =
        files.iter().map(|_| Arc::default()).collect();

    // Open all device files before starting any I/O thread. Opening can fail, for example for
    // another node's device file. This function can then simply return the error, because no thread
    // is using a device file yet.
    let mut opened = Vec::with_capacity(files.len());
    for (i, file) in files.into_iter().enumerate() {
        let core = i as u16;
        let whose = ebb_store::StoreIdentity {
            cluster_id: cluster,
            store_id: store,
            node_id: node,
            core_id: CoreId(core),
            pg_count,
        };
        opened.push(run_blocking(core, move || file.open(whose)).await??);
    }
    let (mut cores, mut senders) = (JoinSet::new(), Vec::new());
    let parts = opened.into_iter().zip(listeners).zip(job_senders).zip(resolvers).zip(&reports);
    for (i, (((((device, mut core_store), listener), s3_request_sender), resolver), report)) in
        parts.enumerate()
    {
        let core = i as u16;
        core_store.set_memory_limit(share_of_core(&config, config.index_bytes));
        if core_store.identity().node_id != node {
            // Append the node id to the store's journal, without waiting for the record. The record
            // becomes durable with the first journal write of the running core. If the process dies
            // before that, the next start appends the id again.
            let failed = |reason| NodeError::Thread { core, reason };
            core_store.persist_node_id(node).map_err(|e| failed(e.to_string()))?;
        }
        let (on_started, started) = oneshot::channel();
        let setup = CoreEventLoopParams {
            core_index: core,
            pinned_cpu: config.cpus.get(i).copied(),
            reactor_config: ring_config(&config),
            io_fallbacks: IoFallbacks::default(),
            store: core_store,
            limits: core_limits(&config, environment.memory_bytes()),
            client_conns_max: config.connections_max as usize,
            on_started,
            s3_request_sender,
            heartbeat_report: Arc::clone(report),
            heartbeat_trigger: Arc::clone(&refresh),
            first_reads: Arc::clone(&first_reads),
            identity: CoreIdentity {
                cluster_key: key.clone(),
                cluster_id: cluster,
                local_core: CoreRef { node, core: CoreId(core) },
                store_id: store,
                boot_id: who.boot_id,
            },
            should_encrypt_file_data: config.encrypt,
            resolver,
        };
        let running = environment.start_core(setup, device, listener);
        cores.spawn(async move { (core, running.await) });
        match started.await {
            Ok(mailbox_sender) => senders.push(mailbox_sender),
            Err(_) => return Err(wait_for_failed_core(&mut cores).await),
        }
    }
    let _ = mailboxes.set(senders.clone());
    let bucket = Bucket::connect_through(bucket_config, environment.s3_http_client()).await;
    let buckets = Arc::new(mover::NodeBuckets::new(bucket.clone(), meta.clone(), config.cores));
    let moving = mover::run_s3_requests(job_queue, Arc::clone(&buckets), Arc::clone(&mailboxes));
    let mover = tokio::spawn(moving);
    let resolver = tokio::spawn(resolve::run_dns_resolver(
        resolve_queue,
        Arc::clone(&mailboxes),
        E::look_up_host,
    ));
    let probe = tokio::spawn(mover::probe_if_match_etag_form(bucket, node));
    let pinged = Arc::clone(&buckets);
    let pings = tokio::spawn(async move { pinged.first_pinger.run().await });
    let reporter = tokio::spawn(first_reads.send_to_leaders(meta.clone(), node));
    let lease_until_ms = Arc::default();
    metrics_server.set_metrics_source(NodeMetrics {
        node,
        meta_leader_client: meta.client_for_shard(0),
        core_reports: reports.clone(),
        node_lease_expires_at_ms: Arc::clone(&lease_until_ms),
    });
    let wants_to_return = Arc::default();
    let leaving = heartbeat::leave_cluster(
        meta.clone(),
        node,
        Arc::clone(&refresh),
        Arc::clone(&wants_to_return),
        config.hand_over_s,
    );
    let beat = HeartbeatTask {
        node_lease_expires_at_ms: lease_until_ms,
        live_sessions: None,
        live_sessions_version: None,
        meta_client: meta,
        registration: who,
        registered_in: registered.logged_in,
        node,
        map: Arc::new(registered.map),
        peer_read_sources: Arc::default(),
        core_reports: reports,
        core_mailboxes: Arc::clone(&mailboxes),
        heartbeat_trigger: refresh,
        buckets,
        wants_to_return,
    };
    let beat = tokio::spawn(beat.run());
    if let Some(path) = &config.ready_file {
        let (host, metrics) = (config.advertised_host().to_owned(), metrics_server.address());
        let ready = NodeReadyInfo { node: node.0, host, ports, metrics, pid: std::process::id() };
        write_ready_file(path, &ready)?;
    }
    tracing::info!(%node, now_ms = clock::now_ms(), "serving");

    let shutdown = std::pin::pin!(async {
        shutdown.await;
        leaving.await;
    });
    let outcome = wait_for_shutdown_or_failure(shutdown, beat, &mut cores).await;
    if let Some(path) = &config.ready_file {
        let _ = std::fs::remove_file(path);
    }

    for sender in &senders {
        let _ =
            sender.try_send(if outcome.is_ok() { CoreMessage::Drain } else { CoreMessage::Stop });
    }
    while let Some(ended) = cores.join_next().await {
        if let Ok((_, Err(error))) = ended {
            tracing::error!(%error, "a core failed while the node stopped");
        }
    }
    mover.abort();
    probe.abort();
    pings.abort();
    reporter.abort();
    resolver.abort();
    outcome
}

async fn wait_for_shutdown_or_failure(
    shutdown: std::pin::Pin<&mut (impl Future<Output = ()> + Send)>,
    mut beat: tokio::task::JoinHandle<HeartbeatError>,
    cores: &mut RunningCores,
) -> Result<(), NodeError> {
    let outcome = tokio::select! {
        () = shutdown => Ok(()),
        why = &mut beat => match why {
            Ok(why) => return Err(why.into()),
            Err(e) => Err(NodeError::Thread { core: 0, reason: format!("heartbeat: {e}") }),
        },
        error = wait_for_failed_core(cores) => Err(error),
    };
    beat.abort();
    outcome
}

/// Waits until a core ends although it wasn't told to. A node never goes on with a core missing.
async fn wait_for_failed_core(cores: &mut RunningCores) -> NodeError {
    match cores.join_next().await {
        Some(Ok((_, Err(e)))) => e.into(),
        Some(Ok((core, Ok(())))) => {
            NodeError::Thread { core, reason: "its thread ended without an error".into() }
        }
        Some(Err(_)) | None => {
            NodeError::Thread { core: 0, reason: "the runtime has ended".into() }
        }
    }
}

/// Returns one core's share of a node's memory budget.
fn share_of_core(config: &NodeConfig, bytes: u64) -> u64 {
    (bytes / u64::from(config.cores)).max(PER_CORE_MEMORY_BUDGET_BYTES_MIN)
}

fn core_limits(config: &NodeConfig, memory_bytes: u64) -> CoreLimits {
    let transfers = TransferMemory::of_core(memory_bytes, config.cores);
    CoreLimits {
        upload_buffer_bytes_max: transfers.upload_bytes,
        fetch_heap_bytes: transfers.fetch_bytes,
        extra_upload_bytes: (config.extra_upload_bytes / u64::from(config.cores))
            .max(crate::core::UPLOAD_BYTES_PER_BUCKET_MIN),
        dram_cache_bytes: config.dram_bytes / u64::from(config.cores),
        scrub_bytes_per_s: config.scrub_bytes_per_s,
        scrub_pause_between_passes_ms: config.scrub_rest_s.saturating_mul(1000),
        ..CoreLimits::default()
    }
}

/// Returns the configuration of a core's reactor, including how its buffer memory is
/// divided into pools. Each pool has at least one buffer of each size.
///
/// Replication gets a pool of its own. A client's write holds its buffer while it waits for another
/// core's ack, so with a shared pool two cores could deadlock. The replication pool has about an
/// eighth of the memory, which is enough to keep a device busy.
pub(crate) fn ring_config(config: &NodeConfig) -> ebb_ring::ReactorConfig {
    ebb_ring::ReactorConfig {
        backend: match config.io {
            IoSetting::Auto | IoSetting::IoUring => ebb_ring::Backend::IoUring,
            IoSetting::Threads => ebb_ring::Backend::Threads,
        },
        arena_bytes: usize::try_from(config.arena_bytes).unwrap_or(usize::MAX),
        arena_percent_by_size_class: [3, 15, 46, 36],
        percent_of_buffers_by_pool: [52, REPLICATION_ARENA_PERCENT, 36],
        conns_max: config.connections_max + RESERVED_CONNECTIONS_PER_CORE,
        ..ebb_ring::ReactorConfig::default()
    }
}

fn advice_for_listen_error(error: &std::io::Error) -> &'static str {
    match error.kind() {
        std::io::ErrorKind::AddrInUse | std::io::ErrorKind::PermissionDenied => {
            "choose another port, or 0 for any"
        }
        _ => "set `listen` to an address of this machine, without a port",
    }
}

fn prepare_device_files<E: NodeEnvironment>(
    environment: &E,
    config: &NodeConfig,
) -> Result<Vec<PreparedDeviceFile<E::Device>>, NodeError> {
    let cluster = config.cluster_id()?;
    let file = |core| environment.prepare_device(config, core, cluster);
    let files = (0..config.cores).map(file).collect::<Result<Vec<_>, _>>()?;
    PreparedDeviceFile::check_same_store(&files)?;
    Ok(files)
}

async fn bind_core_listeners<E: NodeEnvironment>(
    environment: &E,
    config: &NodeConfig,
) -> Result<(Vec<E::Listener>, Vec<u16>), NodeError> {
    let mut listeners = Vec::new();
    for core in 0..usize::from(config.cores) {
        let port = config.ports.get(core).copied().unwrap_or(0);
        let address = format!("{}:{port}", config.listen);
        let listening = environment.listen(&address).await;
        listeners.push(listening.map_err(|source| NodeError::Listen { address, source })?);
    }
    Ok(listeners.into_iter().unzip())
}

/// Writes the ready file under another name and renames it, so that no reader sees half of it.
fn write_ready_file(path: &Path, ready: &NodeReadyInfo) -> Result<(), NodeError> {
    let fail = |source| NodeError::ReadyFile { path: path.to_owned(), source };
    let text = serde_json::to_string(ready).map_err(|e| fail(e.into()))?;
    let temporary = path.with_extension("new");
    std::fs::write(&temporary, text).map_err(fail)?;
    std::fs::rename(&temporary, path).map_err(fail)
}

pub(crate) async fn run_blocking<T: Send + 'static>(
    core: u16,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, NodeError> {
    ebb_rpc::host::run_blocking(work)
        .await
        .map_err(|e| NodeError::Thread { core, reason: e.to_string() })
}
