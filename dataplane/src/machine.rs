//! Runs a data node on the real machine: with its limits, its files, its sockets, and a thread and
//! a reactor for each core.

use crate::config::{NodeConfig, RESERVED_CONNECTIONS_PER_CORE};
use crate::device_files::{DeviceFileError, DirectoryLock, OpenDeviceFile, PreparedDeviceFile};
use crate::environment::{BoxedFuture, NodeEnvironment};
use crate::node::{NodeError, ring_config, run_blocking, run_in};
use crate::reactor_glue::{CoreError, CoreEventLoop, CoreEventLoopParams};
use ebb_bucket::HttpClient;
use ebb_dataplane_protocol::ClusterId;
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::io::{IoFallbacks, IoSetting};
use ebb_ring::{Backend, OpRejectReason, Reactor, ReactorConfig, SetupError};
use std::io;
use std::net::{IpAddr, TcpListener, ToSocketAddrs};
use std::ops::ControlFlow;
use std::pin::Pin;
use std::time::Duration;
use tokio::sync::oneshot;

/// Maximum number of retries to bind a port that is in use.
const BIND_RETRIES_MAX: u32 = 100;
const BIND_RETRY_DELAY: Duration = Duration::from_millis(50);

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
    Box::pin(run_on_this_machine(config, shutdown))
}

async fn run_on_this_machine(
    mut config: NodeConfig,
    shutdown: BoxedFuture<()>,
) -> Result<(), NodeError> {
    config.validate()?;
    let open_files = ebb_rpc::limits::open_files_for_connections();
    config.fit_connections_max(ebb_http::metrics::usable_memory_bytes(), open_files);
    let reserved = ebb_rpc::limits::reserved_connections(
        RESERVED_CONNECTIONS_PER_CORE.into(),
        open_files / u64::from(config.cores),
        config.connections_max.into(),
    );
    let conns_max = config.connections_max + reserved as u32;
    let cluster_key = config.read_cluster_key()?;
    // A node that can't serve must not register (R100).
    config.io = choose_io(&config, conns_max, open_files)
        .map_err(|source| CoreError::Setup { core: 0, source })?;
    let dir = config.dir.clone();
    // The directory lock is held as long as the node runs.
    let _lock = run_blocking(0, move || DirectoryLock::acquire(&dir)).await??;
    run_in(RealMachine { cluster_key, conns_max }, config, shutdown).await
}

/// Checks that the cores' reactors can be created, and returns the setting that says on which
/// backend. The choice is made once, so all cores have the same one (ADR 0026).
fn choose_io(
    config: &NodeConfig,
    conns_max: u32,
    open_files: u64,
) -> Result<IoSetting, SetupError> {
    let check_setup = |config: &NodeConfig| {
        // On both backends, the connections of all cores share the process' limit of open files.
        let total = conns_max.saturating_mul(config.cores.into());
        let conns_max = if u64::from(total) > open_files { total } else { conns_max };
        ebb_ring::check_setup(&ReactorConfig { conns_max, ..ring_config(config) })
    };
    match (check_setup(config), config.io) {
        (Ok(()), IoSetting::Threads) => {
            tracing::info!("no io_uring, because the setting `io` is \"threads\"");
            Ok(IoSetting::Threads)
        }
        (Ok(()), _) => Ok(IoSetting::IoUring),
        (Err(cause), IoSetting::Auto) if cause.is_io_uring_unavailable() => {
            tracing::warn!(%cause, "no io_uring: threads do the I/O, with more processor time");
            let with_threads = NodeConfig { io: IoSetting::Threads, ..config.clone() };
            check_setup(&with_threads).map(|()| IoSetting::Threads)
        }
        (Err(error), _) => Err(error),
    }
}

struct RealMachine {
    cluster_key: ClusterKey,
    /// The number of all connections of a core, within the limit of open files.
    conns_max: u32,
}

impl NodeEnvironment for RealMachine {
    type Device = OpenDeviceFile;
    type Listener = TcpListener;

    fn cluster_key(&self) -> ClusterKey {
        self.cluster_key.clone()
    }

    fn memory_bytes(&self) -> u64 {
        ebb_http::metrics::usable_memory_bytes()
    }

    fn s3_http_client(&self) -> Option<HttpClient> {
        None
    }

    fn look_up_host(host: &str) -> Option<IpAddr> {
        match (host, 0).to_socket_addrs() {
            Ok(mut found) => found.next().map(|a| a.ip()),
            Err(error) => {
                tracing::warn!(host, %error, "a node's name has no address");
                None
            }
        }
    }

    fn prepare_device(
        &self,
        config: &NodeConfig,
        core: u16,
        cluster: ClusterId,
    ) -> Result<PreparedDeviceFile<OpenDeviceFile>, DeviceFileError> {
        let bytes = config.new_device_files_bytes() / u64::from(config.cores);
        match config.devices.get(usize::from(core)) {
            Some(device) => PreparedDeviceFile::prepare_block_device(device, core, cluster),
            None => PreparedDeviceFile::prepare_regular_file(
                &config.dir,
                core,
                bytes,
                config.memory,
                cluster,
            ),
        }
    }

    async fn listen(&self, address: &str) -> io::Result<(TcpListener, u16)> {
        let address = address.to_owned();
        let listener = ebb_rpc::host::run_blocking(move || bind_with_retries(&address)).await??;
        ebb_rpc::limits::maximize_backlog(&listener);
        let port = listener.local_addr()?.port();
        Ok((listener, port))
    }

    fn start_core(
        &self,
        mut setup: CoreEventLoopParams,
        device: OpenDeviceFile,
        listener: TcpListener,
    ) -> BoxedFuture<Result<(), CoreError>> {
        setup.reactor_config.conns_max = self.conns_max;
        let core = setup.core_index;
        let (outcome_sender, outcome) = oneshot::channel();
        let thread = std::thread::Builder::new()
            .name(format!("ebb-core-{core}"))
            .spawn(move || drop(outcome_sender.send(run_core(setup, device, listener))));
        Box::pin(async move {
            let what = "starting its thread";
            thread.map_err(|source| CoreError::Setup {
                core,
                source: SetupError::Os { what, source },
            })?;
            outcome.await.unwrap_or(Err(CoreError::Panicked { core }))
        })
    }
}

/// Creates a reactor on the calling thread, and runs a core on it until the core ends.
fn run_core(
    mut setup: CoreEventLoopParams,
    device: OpenDeviceFile,
    listener: TcpListener,
) -> Result<(), CoreError> {
    let core = setup.core_index;
    setup.io_fallbacks = IoFallbacks {
        uses_threads: setup.reactor_config.backend == Backend::Threads,
        uses_page_cache: device.file.uses_page_cache(),
    };
    if setup.io_fallbacks.uses_page_cache {
        tracing::warn!(
            path = %device.file.path().display(),
            "no direct I/O on this file system: data goes through the page cache, with more memory \
             and processor time. Use a directory on ext4 or XFS, or a block device"
        );
    }
    pin_thread_to_cpu(core, setup.pinned_cpu);
    let mut reactor = Reactor::new(setup.reactor_config.clone())
        .map_err(|source| CoreError::Setup { core, source })?;
    let refused =
        |what, why: OpRejectReason| CoreError::Refused { core, what, why: why.to_string() };
    let file = reactor.add_file(device.file).map_err(|r| refused("device file", r.reason))?;
    let listener =
        reactor.add_listener(listener).map_err(|r| refused("listening socket", r.reason))?;
    let mut event_loop = CoreEventLoop::new(setup, Box::new(reactor), file, listener);
    loop {
        let timeout = event_loop.prepare_to_wait();
        if let ControlFlow::Break(outcome) = event_loop.run_turn(timeout) {
            return outcome;
        }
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

/// Binds a listening socket, and retries while the port is in use. After a restart, the previous
/// process's socket may stay open for a moment, because the kernel closes that process's io_uring
/// in the background.
fn bind_with_retries(address: &str) -> io::Result<TcpListener> {
    let mut tries = 0;
    loop {
        match TcpListener::bind(address) {
            Err(e) if e.kind() == io::ErrorKind::AddrInUse && tries < BIND_RETRIES_MAX => {
                tries += 1;
                std::thread::sleep(BIND_RETRY_DELAY);
            }
            other => return other,
        }
    }
}
