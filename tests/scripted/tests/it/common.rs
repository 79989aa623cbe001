//! What the tests of all folders use.

use ebb_client::{ClientConfig, Cluster, FileSystem};
use ebb_sim::cluster::SimCluster;
use std::time::Duration;

pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// Connects a client in the test's own process.
pub(crate) async fn connect(cluster: &SimCluster) -> FileSystem {
    let config = ClientConfig { registers_for_shutdown_cleanup: false, ..Default::default() };
    let session = Cluster::connect(cluster.meta_addresses(), cluster.key(), "test", config).await;
    FileSystem::new(&session.expect("a session"))
}
