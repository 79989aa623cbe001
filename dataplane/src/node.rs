//! Starts, runs and stops a data node's process.
//!
//! At the start, the node checks that it can create an io_uring, opens its existing device files,
//! and binds its ports. Only then does it register with the metadata plane, so that a node that
//! can't serve doesn't register (R100). Afterwards it formats any new device files and starts its
//! cores' threads. Nothing is served before the first lease.
//!
//! At shutdown, the node hands its placement groups over to other nodes (R136). Then it takes no
//! new requests, finishes the requests in progress, and stops its cores' threads.

use crate::clock;
use crate::config::{
    ConfigError, NodeConfig, PER_CORE_MEMORY_BUDGET_BYTES_MIN, RESERVED_CONNECTIONS_PER_CORE,
    UPLOAD_MEMORY_BYTES,
};
use crate::core::{CoreHeartbeatReport, CoreLimits};
use crate::device_files::{DeviceFileError, DirectoryLock, PreparedDeviceFile};
use crate::heartbeat::{self, HeartbeatError, HeartbeatTask, NodeRegistrationRequest};
use crate::mail::{CoreMailboxes, CoreMessage};
use crate::metrics::NodeMetrics;
use crate::mover;
use crate::reactor_glue::{CoreError, CoreEventLoop, CoreEventLoopParams, CoreIdentity};
use crate::resolve;
use ebb_bucket::{Bucket, BucketConfig};
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::{CoreId, CoreRef, NodeId, StorageMedium};
use ebb_http::metrics::MetricsServer;
use ebb_ring::MailboxSender;
use ebb_rpc::{CallerIdentity, MetaClient};
use serde::Serialize;
use std::future::Future;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;
use tokio::sync::{Notify, mpsc, watch};

/// Maximum number of retries to bind a port that is in use.
const BIND_RETRIES_MAX: u32 = 100;
const BIND_RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(50);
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
    #[error("cannot listen on {address}: {source}; choose another port, or 0 for any")]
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

/// A future on the heap. `run` returns the node's future in this form to save compile time. The
/// code of an unboxed future would be compiled again in each program and test that runs a node,
/// instead of once in this crate.
type BoxedFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Runs a data node until `shutdown` completes, another process takes the node's place, or one of
/// the node's I/O threads fails.
pub fn run(
    config: NodeConfig,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Pin<Box<dyn Future<Output = Result<(), NodeError>> + Send>> {
    run_node_as_boxed_future(config, Box::pin(shutdown))
}

fn run_node_as_boxed_future(
    config: NodeConfig,
    shutdown: BoxedFuture<()>,
) -> BoxedFuture<Result<(), NodeError>> {
    Box::pin(run_node(config, shutdown))
}

async fn run_node(mut config: NodeConfig, shutdown: BoxedFuture<()>) -> Result<(), NodeError> {
    config.validate()?;
    let open_files = ebb_rpc::limits::open_files_for_connections();
    config.fit_connections_max(ebb_http::metrics::usable_memory_bytes(), open_files);
    let key = config.read_cluster_key()?;
    let cluster = config.cluster_id()?;

    ebb_ring::check_setup(&ring_config(&config))
        .map_err(|source| CoreError::Setup { core: 0, source })?;
    let dir = config.dir.clone();
    // The directory lock is held as long as the node runs.
    let _lock = run_blocking(0, move || DirectoryLock::acquire(&dir)).await??;
    let metrics_server = MetricsServer::start("data", config.metrics).await?;
    let identity = CallerIdentity { cluster, ..CallerIdentity::new(key.clone(), CallerRole::Data) };
    let meta = MetaClient::new(config.meta.clone(), identity);
    let mut shutdown = std::pin::pin!(shutdown);
    let (files, listeners, who, registered) = loop {
        let prepare = config.clone();
        let files = run_blocking(0, move || prepare_device_files(&prepare)).await??;
        let known = files.iter().find_map(PreparedDeviceFile::store_identity);
        let medium = if config.memory { StorageMedium::Memory } else { StorageMedium::Device };
        let binding = config.clone();
        let (listeners, core_listen_ports) =
            run_blocking(0, move || bind_core_listeners(&binding)).await??;
        let who = NodeRegistrationRequest {
            store_id: known.map_or(medium.new_store_id(random_id()?), |known| known.store_id),
            known_node_id: known.map(|known| known.node_id).filter(|node| *node != NodeId(0)),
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
            Err(HeartbeatError::Removed { may_be_needed, .. })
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
    let pg_count = registered.map.pg_count();
    let bucket_config: BucketConfig =
        serde_json::from_str(&registered.bucket_config_json).map_err(NodeError::Bucket)?;
    tracing::info!(%node, ?ports, pg_count = pg_count.default_pool_size(), "registered");

    let (job_senders, job_queue) = mover::create_s3_request_queue(files.len());
    let (resolvers, resolve_queue) = resolve::new_dns_lookup_channel(files.len());
    let (bucket_tx, bucket_rx) = watch::channel(None);
    let mailboxes: CoreMailboxes = Arc::new(OnceLock::new());
    let refresh = Arc::new(Notify::new());
    let reports: Vec<Arc<Mutex<CoreHeartbeatReport>>> =
        files.iter().map(|_| Arc::default()).collect();
    let (ended_tx, mut ended) = mpsc::unbounded_channel();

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
    let mut cores = Vec::with_capacity(opened.len());
    let parts = opened.into_iter().zip(listeners).zip(job_senders).zip(resolvers).zip(&reports);
    for (i, (((((device, mut core_store), listener), s3_request_sender), resolver), report)) in
        parts.enumerate()
    {
        let core = i as u16;
        let start = CoreStartOptions {
            core_index: core,
            pinned_cpu: config.cpus.get(i).copied(),
            all_cores_index_memory_bytes: config.index_bytes,
            all_cores_dram_cache_bytes: config.dram_bytes,
            scrub_bytes_per_s: config.scrub_bytes_per_s,
            scrub_pause_between_passes_ms: config.scrub_rest_s.saturating_mul(1000),
            core_count: u64::from(config.cores),
            node,
        };
        let (reactor_config, client_conns_max) = (ring_config(&config), config.connections_max);
        let (report, refresh) = (Arc::clone(report), Arc::clone(&refresh));
        let local_core = CoreRef { node, core: CoreId(core) };
        let caller = CoreIdentity {
            cluster_key: key.clone(),
            cluster_id: cluster,
            local_core,
            store_id: store,
            boot_id: who.boot_id,
        };
        let (ended_tx, should_encrypt_file_data) = (ended_tx.clone(), config.encrypt);
        let started = run_blocking(core, move || -> Result<_, NodeError> {
            core_store.set_memory_limit(
                (start.all_cores_index_memory_bytes / start.core_count)
                    .max(PER_CORE_MEMORY_BUDGET_BYTES_MIN),
            );
            let setup = CoreEventLoopParams {
                core_index: core,
                reactor_config,
                client_conns_max: client_conns_max as usize,
                listener,
                device,
                store: core_store,
                limits: CoreLimits {
                    upload_buffer_bytes_max: (UPLOAD_MEMORY_BYTES / start.core_count)
                        .max(PER_CORE_MEMORY_BUDGET_BYTES_MIN),
                    dram_cache_bytes: start.all_cores_dram_cache_bytes / start.core_count,
                    scrub_bytes_per_s: start.scrub_bytes_per_s,
                    scrub_pause_between_passes_ms: start.scrub_pause_between_passes_ms,
                    ..CoreLimits::default()
                },
                s3_request_sender,
                heartbeat_report: report,
                heartbeat_trigger: refresh,
                identity: caller,
                should_encrypt_file_data,
                resolver,
            };
            start_core(start, setup, ended_tx)
        })
        .await??;
        cores.push(started);
    }
    let senders = cores.iter().map(|c| c.mailbox_sender.clone()).collect();
    let _ = mailboxes.set(senders);
    let s3_error = Arc::new(mover::LastS3Error::default());
    let moving = mover::run_s3_requests(
        job_queue,
        bucket_rx.clone(),
        Arc::clone(&mailboxes),
        Arc::clone(&s3_error),
    );
    let mover = tokio::spawn(moving);
    let resolver = tokio::spawn(resolve::run_dns_resolver(resolve_queue, Arc::clone(&mailboxes)));
    let bucket = Bucket::connect(bucket_config).await;
    let _ = bucket_tx.send(Some(bucket.clone()));
    let probe = tokio::spawn(mover::probe_if_match_etag_form(bucket, node));
    let lease_until_ms = Arc::default();
    metrics_server.set_metrics_source(NodeMetrics {
        node,
        meta_leader_client: meta.client_for_shard(0),
        core_reports: reports.clone(),
        node_lease_expires_at_ms: Arc::clone(&lease_until_ms),
    });
    let leaving =
        heartbeat::leave_cluster(meta.clone(), node, Arc::clone(&refresh), config.hand_over_s);
    let beat = HeartbeatTask {
        node_lease_expires_at_ms: lease_until_ms,
        live_sessions: None,
        live_sessions_version: None,
        meta_client: meta,
        registration: who,
        node,
        map: Arc::new(registered.map),
        core_reports: reports,
        core_mailboxes: Arc::clone(&mailboxes),
        heartbeat_trigger: refresh,
        s3_error,
        bucket: bucket_rx,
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
    let outcome = wait_for_shutdown_or_failure(shutdown, beat, &mut ended).await;
    if let Some(path) = &config.ready_file {
        let _ = std::fs::remove_file(path);
    }

    for core in &cores {
        let _ = core.mailbox_sender.try_send(if outcome.is_ok() {
            CoreMessage::Drain
        } else {
            CoreMessage::Stop
        });
    }
    for core in cores {
        let joined = run_blocking(core.core_index, move || core.thread.join()).await?;
        if joined.is_err() {
            tracing::error!(core = core.core_index, "the core's thread panicked");
        }
    }
    mover.abort();
    probe.abort();
    resolver.abort();
    outcome
}

async fn wait_for_shutdown_or_failure(
    shutdown: std::pin::Pin<&mut (impl Future<Output = ()> + Send)>,
    mut beat: tokio::task::JoinHandle<HeartbeatError>,
    ended: &mut mpsc::UnboundedReceiver<(u16, Result<(), CoreError>)>,
) -> Result<(), NodeError> {
    let outcome = tokio::select! {
        () = shutdown => Ok(()),
        why = &mut beat => match why {
            Ok(why) => return Err(why.into()),
            Err(e) => Err(NodeError::Thread { core: 0, reason: format!("heartbeat: {e}") }),
        },
        core = ended.recv() => match core {
            Some((_, Err(e))) => Err(e.into()),
            Some((core, Ok(()))) => {
                Err(NodeError::Thread { core, reason: "its thread ended without an error".into() })
            }
            None => Ok(()),
        },
    };
    beat.abort();
    outcome
}

struct CoreStartOptions {
    core_index: u16,
    pinned_cpu: Option<usize>,
    all_cores_index_memory_bytes: u64,
    all_cores_dram_cache_bytes: u64,
    scrub_bytes_per_s: u64,
    scrub_pause_between_passes_ms: u64,
    core_count: u64,
    node: NodeId,
}

struct CoreThread {
    core_index: u16,
    mailbox_sender: MailboxSender<CoreMessage>,
    thread: JoinHandle<()>,
}

/// Starts the thread of a data node core, and waits until that thread has set up its io_uring and
/// event loop.
fn start_core(
    start: CoreStartOptions,
    mut setup: CoreEventLoopParams,
    ended: mpsc::UnboundedSender<(u16, Result<(), CoreError>)>,
) -> Result<CoreThread, NodeError> {
    let core = start.core_index;
    let failed = |reason: String| NodeError::Thread { core, reason };
    if setup.store.identity().node_id != start.node {
        // Append the node id to the store's journal, without waiting for the record. The record
        // becomes durable with the first journal write of the running core. If the process dies
        // before that, the next start appends the id again.
        setup.store.persist_node_id(start.node).map_err(|e| failed(e.to_string()))?;
    }
    let (up_tx, up) = std::sync::mpsc::sync_channel(1);
    let thread = std::thread::Builder::new()
        .name(format!("ebb-core-{core}"))
        .spawn(move || {
            pin_thread_to_cpu(core, start.pinned_cpu);
            let glue = match CoreEventLoop::new(setup) {
                Ok((glue, mail)) => {
                    let _ = up_tx.send(Ok(mail));
                    glue
                }
                Err(e) => {
                    let _ = up_tx.send(Err(e));
                    return;
                }
            };
            let mut end = CoreExitReporter {
                core_index: core,
                exit_sender: ended,
                outcome: Err(CoreError::Panicked { core }),
            };
            end.outcome = glue.run();
        })
        .map_err(|e| failed(e.to_string()))?;
    match up.recv() {
        Ok(Ok(mailbox_sender)) => Ok(CoreThread { core_index: core, mailbox_sender, thread }),
        Ok(Err(e)) => Err(e.into()),
        Err(_) => Err(failed("its thread ended during the start".into())),
    }
}

/// A drop guard that tells the node's main task how one of the node's I/O threads ended. The guard
/// also reports a panic, so a node never goes on with a thread missing.
struct CoreExitReporter {
    core_index: u16,
    exit_sender: mpsc::UnboundedSender<(u16, Result<(), CoreError>)>,
    outcome: Result<(), CoreError>,
}

impl Drop for CoreExitReporter {
    fn drop(&mut self) {
        let outcome = std::mem::replace(&mut self.outcome, Ok(()));
        let _ = self.exit_sender.send((self.core_index, outcome));
    }
}

fn pin_thread_to_cpu(core: u16, cpu: Option<usize>) {
    use nix::sched::{CpuSet, sched_setaffinity};
    use nix::unistd::Pid;
    let Some(cpu) = cpu else { return };
    let mut set = CpuSet::new();
    let pinned = set.set(cpu).and_then(|()| sched_setaffinity(Pid::from_raw(0), &set));
    if let Err(error) = pinned {
        tracing::warn!(core, cpu, %error, "cannot pin the core to its CPU; it runs on any");
    }
}

/// Returns the configuration of a core's io_uring reactor, including how its buffer memory is
/// divided into pools. Each pool has at least one buffer of each size.
///
/// Replication gets a pool of its own. A client's write holds its buffer while it waits for another
/// core's ack, so with a shared pool two cores could deadlock. The replication pool has about an
/// eighth of the memory, which is enough to keep a device busy.
fn ring_config(config: &NodeConfig) -> ebb_ring::ReactorConfig {
    ebb_ring::ReactorConfig {
        arena_bytes: usize::try_from(config.arena_bytes).unwrap_or(usize::MAX),
        arena_percent_by_size_class: [3, 15, 46, 36],
        percent_of_buffers_by_pool: [52, REPLICATION_ARENA_PERCENT, 36],
        conns_max: config.connections_max + RESERVED_CONNECTIONS_PER_CORE,
        ..ebb_ring::ReactorConfig::default()
    }
}

fn prepare_device_files(config: &NodeConfig) -> Result<Vec<PreparedDeviceFile>, NodeError> {
    let cluster = config.cluster_id()?;
    let each = config.capacity_bytes / u64::from(config.cores);
    let file = |core: u16| match config.devices.get(usize::from(core)) {
        Some(device) => PreparedDeviceFile::prepare_block_device(device, core, cluster),
        None => PreparedDeviceFile::prepare_regular_file(
            &config.dir,
            core,
            each,
            config.memory,
            cluster,
        ),
    };
    let files = (0..config.cores).map(file).collect::<Result<Vec<_>, _>>()?;
    PreparedDeviceFile::check_same_store(&files)?;
    Ok(files)
}

fn bind_core_listeners(config: &NodeConfig) -> Result<(Vec<TcpListener>, Vec<u16>), NodeError> {
    let mut listeners = Vec::new();
    let mut ports = Vec::new();
    for core in 0..usize::from(config.cores) {
        let port = config.ports.get(core).copied().unwrap_or(0);
        let address = format!("{}:{port}", config.listen);
        let fail = |source| NodeError::Listen { address: address.clone(), source };
        let listener = bind_with_retries(&address).map_err(fail)?;
        ebb_rpc::limits::maximize_backlog(&listener);
        ports.push(listener.local_addr().map_err(fail)?.port());
        listeners.push(listener);
    }
    Ok((listeners, ports))
}

/// Binds a listening socket, and retries while the port is in use. After a restart, the previous
/// process's socket may stay open for a moment, because the kernel closes that process's io_uring
/// in the background.
fn bind_with_retries(address: &str) -> std::io::Result<TcpListener> {
    let mut tries = 0;
    loop {
        match TcpListener::bind(address) {
            Err(e) if e.kind() == std::io::ErrorKind::AddrInUse && tries < BIND_RETRIES_MAX => {
                tries += 1;
                std::thread::sleep(BIND_RETRY_DELAY);
            }
            other => return other,
        }
    }
}

/// Writes the ready file under another name and renames it, so that no reader sees half of it.
fn write_ready_file(path: &Path, ready: &NodeReadyInfo) -> Result<(), NodeError> {
    let fail = |source| NodeError::ReadyFile { path: path.to_owned(), source };
    let text = serde_json::to_string(ready).map_err(|e| fail(e.into()))?;
    let temporary = path.with_extension("new");
    std::fs::write(&temporary, text).map_err(fail)?;
    std::fs::rename(&temporary, path).map_err(fail)
}

async fn run_blocking<T: Send + 'static>(
    core: u16,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, NodeError> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|e| NodeError::Thread { core, reason: e.to_string() })
}
