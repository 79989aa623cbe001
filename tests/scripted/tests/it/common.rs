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

/// Makes a directory for a local cache. Its name has the process id, because tests with one seed
/// draw the same random names, and one could take the name of a directory that another has removed.
pub(crate) fn cache_dir() -> tempfile::TempDir {
    tempfile::TempDir::with_prefix(format!("ebb-{}-", std::process::id())).expect("a directory")
}

/// The settings of a client with a local cache in `dir`.
pub(crate) fn with_local_cache(dir: &tempfile::TempDir) -> ClientConfig {
    let cache = ebb_client::LocalCacheConfig { dir: dir.path().to_owned(), size_bytes: 64 << 20 };
    ClientConfig {
        local_cache: Some(cache),
        registers_for_shutdown_cleanup: false,
        ..Default::default()
    }
}
