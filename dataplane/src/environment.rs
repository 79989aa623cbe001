//! What a data node takes from its machine, besides the network of [`ebb_rpc::host`]: devices,
//! ports, names of hosts, and a thread for each core. `machine.rs` has the real ones, and the
//! simulator (`tests/sim`) its own.

use crate::config::NodeConfig;
use crate::device_files::DeviceFileError;
pub use crate::device_files::{Device, PreparedDeviceFile};
use crate::reactor_glue::CoreError;
pub use crate::reactor_glue::{CoreEventLoop, CoreEventLoopParams, CoreReactor};
use ebb_bucket::HttpClient;
use ebb_dataplane_protocol::ClusterId;
use ebb_dataplane_protocol::auth::ClusterKey;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;

/// A future on the heap. Its code is compiled in the crate that makes it, and not again in each
/// crate that awaits it.
pub type BoxedFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The machine of one data node.
pub trait NodeEnvironment: Send + Sync + 'static {
    type Device: Device;
    /// A listening socket.
    type Listener: Send + 'static;

    fn cluster_key(&self) -> ClusterKey;

    /// Returns the bytes of RAM that the node's process may use.
    fn memory_bytes(&self) -> u64;

    /// Returns what carries the requests to S3. `None`: HTTP, as the bucket's configuration says.
    fn s3_http_client(&self) -> Option<HttpClient>;

    /// Returns the address of another node. This may block.
    fn look_up_host(host: &str) -> Option<IpAddr>;

    /// Opens the device of `core`, and recovers its store if it has one. This may block.
    fn prepare_device(
        &self,
        config: &NodeConfig,
        core: u16,
        cluster: ClusterId,
    ) -> Result<PreparedDeviceFile<Self::Device>, DeviceFileError>;

    /// Listens on `address` (host:port), and returns the socket and its port.
    fn listen(
        &self,
        address: &str,
    ) -> impl Future<Output = io::Result<(Self::Listener, u16)>> + Send;

    /// Starts a [`CoreEventLoop`], and runs its turns. The returned future is ready when the core
    /// has ended, and has closed its device and its sockets.
    fn start_core(
        &self,
        setup: CoreEventLoopParams,
        device: Self::Device,
        listener: Self::Listener,
    ) -> BoxedFuture<Result<(), CoreError>>;
}
