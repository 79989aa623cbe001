//! Runs the product's data node in a simulated process. Only the io_uring reactor, the devices and
//! the threads are replaced. The event loop, TLS, the core, the store, heartbeats and the calls to
//! S3 are the product's.
//!
//! A write takes this path:
//!
//! 1. `sockets.rs` receives the request from the simulated TCP.
//! 2. `reactor.rs` returns the bytes as an event, and the core's task (this file) runs a turn of
//!    the product's event loop.
//! 3. The event loop starts device writes in `reactor.rs`, which end after a random time.
//! 4. `device.rs` keeps the blocks, and knows which of them a power loss may tear.

mod device;
mod reactor;
mod sockets;

pub use device::NodeDevices;

use crate::os::{Machine, Process, rng};
use device::OpenDevice;
use ebb_bucket::HttpClient;
use ebb_dataplane::config::{IO_BUFFER_ARENA_BYTES_MIN, STORE_INDEX_MEMORY_BYTES_MIN};
use ebb_dataplane::environment::{
    BoxedFuture, CoreEventLoop, CoreEventLoopParams, NodeEnvironment, PreparedDeviceFile,
};
use ebb_dataplane::{CoreError, DeviceFileError, NodeConfig, NodeError};
use ebb_dataplane_protocol::ClusterId;
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_ring::{FileId, ListenerId};
use ebb_rpc::host::{self, Listener};
use rand::seq::IndexedRandom;
use reactor::SimReactor;
use std::io;
use std::net::IpAddr;
use std::ops::ControlFlow;

/// The port of a node's first core. The others follow.
pub const FIRST_CORE_PORT: u16 = 7_100;

/// Returns the configuration of a small node on `machine`. Other nodes find it by its host name.
pub fn node_config(
    machine: Machine,
    cores: u16,
    capacity_bytes: u64,
    cluster: ClusterId,
    meta: Vec<String>,
) -> NodeConfig {
    NodeConfig {
        dir: "unused".into(),
        devices: Vec::new(),
        memory: false,
        name: Some(machine.name().to_owned()),
        zone: String::new(),
        hand_over_s: 60,
        listen: "0.0.0.0".to_owned(),
        advertise: Some(machine.name().to_owned()),
        ports: (FIRST_CORE_PORT..).take(cores.into()).collect(),
        encrypt: true,
        cores,
        cpus: Vec::new(),
        io: Default::default(),
        capacity_bytes,
        disk_percent_max: None,
        arena_bytes: IO_BUFFER_ARENA_BYTES_MIN,
        dram_bytes: 1 << 20,
        index_bytes: STORE_INDEX_MEMORY_BYTES_MIN,
        connections_max: 4_096,
        cluster: cluster.to_string(),
        key_file: "unused".into(),
        meta,
        extra_upload_bytes: ebb_dataplane::config::EXTRA_UPLOAD_BYTES_DEFAULT,
        scrub_bytes_per_s: 256 << 10,
        scrub_rest_s: 60,
        metrics: None,
        ready_file: None,
    }
}

/// Limits of a core that no setting makes as small as a short run needs. `None`: the product's.
#[derive(Clone, Copy, Debug, Default)]
pub struct TinyCoreLimits {
    pub index_bytes: Option<u64>,
    pub device_ops_in_flight: Option<u32>,
    pub upload_buffer_bytes: Option<u64>,
    pub uploads_in_flight: Option<usize>,
    pub cached_grants: Option<usize>,
    pub cached_file_layouts: Option<usize>,
}

impl TinyCoreLimits {
    /// Makes each limit tiny in a quarter of the draws.
    pub fn draw() -> Self {
        fn draw<T: Copy>(values: [T; 2]) -> Option<T> {
            let choices = [Some(values[0]), Some(values[1]), None, None, None, None, None, None];
            choices.choose(&mut rng()).copied().flatten()
        }
        Self {
            index_bytes: draw([128 << 10, 512 << 10]),
            device_ops_in_flight: draw([1, 4]),
            upload_buffer_bytes: draw([1 << 20, 8 << 20]),
            uploads_in_flight: draw([1, 2]),
            cached_grants: draw([8, 32]),
            cached_file_layouts: draw([8, 32]),
        }
    }

    fn apply_to(self, setup: &mut CoreEventLoopParams) {
        fn set<T>(limit: &mut T, tiny: Option<T>) {
            if let Some(tiny) = tiny {
                *limit = tiny;
            }
        }
        if let Some(bytes) = self.index_bytes {
            setup.store.set_memory_limit(bytes);
        }
        set(&mut setup.reactor_config.disk_ops_in_flight_max, self.device_ops_in_flight);
        set(&mut setup.limits.upload_buffer_bytes_max, self.upload_buffer_bytes);
        set(&mut setup.limits.uploads_in_flight_max, self.uploads_in_flight);
        set(&mut setup.limits.cached_grants_max, self.cached_grants);
        set(&mut setup.limits.cached_file_layouts_max, self.cached_file_layouts);
    }
}

/// Runs a data node in the calling process, until `shutdown` completes or the node fails.
pub async fn run_data_node(
    config: NodeConfig,
    key: ClusterKey,
    devices: NodeDevices,
    s3: HttpClient,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<(), NodeError> {
    run_boxed(SimulatedMachine { key, devices, s3 }, config, Box::pin(shutdown)).await
}

/// Isn't generic, so that the node's future is compiled only once.
fn run_boxed(
    machine: SimulatedMachine,
    config: NodeConfig,
    shutdown: BoxedFuture<()>,
) -> BoxedFuture<Result<(), NodeError>> {
    Box::pin(ebb_dataplane::run_in(machine, config, shutdown))
}

struct SimulatedMachine {
    key: ClusterKey,
    devices: NodeDevices,
    s3: HttpClient,
}

impl NodeEnvironment for SimulatedMachine {
    type Device = OpenDevice;
    type Listener = Box<dyn Listener>;

    fn cluster_key(&self) -> ClusterKey {
        self.key.clone()
    }

    fn memory_bytes(&self) -> u64 {
        64 << 30
    }

    fn s3_http_client(&self) -> Option<HttpClient> {
        Some(self.s3.clone())
    }

    fn look_up_host(host: &str) -> Option<IpAddr> {
        Machine::find(host).map(|machine| machine.ip().into())
    }

    fn prepare_device(
        &self,
        _: &NodeConfig,
        core: u16,
        cluster: ClusterId,
    ) -> Result<PreparedDeviceFile<OpenDevice>, DeviceFileError> {
        PreparedDeviceFile::from_block_device(self.devices.open(core), core, cluster)
    }

    async fn listen(&self, address: &str) -> io::Result<(Box<dyn Listener>, u16)> {
        let listener = host::current().bind(address).await?;
        let port = listener.local_address()?.port();
        Ok((listener, port))
    }

    fn start_core(
        &self,
        mut setup: CoreEventLoopParams,
        device: OpenDevice,
        listener: Box<dyn Listener>,
    ) -> BoxedFuture<Result<(), CoreError>> {
        self.devices.core_limits().apply_to(&mut setup);
        let outcome = Process::current().spawn(run_core(setup, device, listener));
        // There is no outcome only if the process is killed.
        Box::pin(async move { outcome.await.unwrap_or(Ok(())) })
    }
}

/// Takes the place of a core's thread.
async fn run_core(
    setup: CoreEventLoopParams,
    device: OpenDevice,
    listener: Box<dyn Listener>,
) -> Result<(), CoreError> {
    let reactor = SimReactor::new(&setup.reactor_config, device, listener)
        .map_err(|source| CoreError::Setup { core: setup.core_index, source })?;
    let (file, listener) = (FileId::default(), ListenerId::default());
    let mut event_loop = CoreEventLoop::new(setup, Box::new(reactor.clone()), file, listener);
    loop {
        let timeout = event_loop.prepare_to_wait();
        reactor.wait_for_events(timeout).await;
        if let ControlFlow::Break(outcome) = event_loop.run_turn(timeout) {
            return outcome;
        }
    }
}
