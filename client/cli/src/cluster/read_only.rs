//! What `ebb up` and `ebb down` do for a read-only cluster only.
//!
//! `ebb down` deletes a local cluster's metadata. Another cluster finds its cluster version and an
//! upgrade's hold in `.ebb/owner` afterwards (PROTOCOL-VERSIONS.md, V5). A read-only cluster writes
//! no object, so a file in its directory has them. The controller passes them on in
//! `meta.toml`, whichever command starts it.

use super::launch::bucket_config;
use ebb_bucket::{Bucket, ListRequest};
use ebb_cli::admin::STATUS_TIMEOUT;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_controller::layout::{ClusterConfig, ClusterDir, write_atomically};
use ebb_controller::run::fetch_cluster_status;
use ebb_dataplane_protocol::ProtocolVersion;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The state of upgrades that a read-only cluster had at its last `ebb down`.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedUpgradeState {
    pub(super) cluster_version: ProtocolVersion,
    pub(super) is_held: bool,
}

impl SavedUpgradeState {
    pub(super) const OF_NEW_CLUSTER: Self =
        Self { cluster_version: ProtocolVersion::NEWEST, is_held: false };

    fn path(cluster_dir: &ClusterDir) -> PathBuf {
        cluster_dir.path_in_run_dir("upgrade.json")
    }

    pub(super) fn load(cluster_dir: &ClusterDir) -> Self {
        let text = std::fs::read(Self::path(cluster_dir)).unwrap_or_default();
        // The `ebb down` of 0.1.0 saves nothing.
        let oldest = Self { cluster_version: ProtocolVersion::OLDEST_PEER, is_held: false };
        serde_json::from_slice(&text).unwrap_or(oldest)
    }

    /// Asks the running cluster.
    pub(super) async fn fetch(cli: &GlobalOptions) -> Result<Self, CliError> {
        let upgrade = fetch_cluster_status(&find::admin_meta_client(cli)?).await?.upgrade;
        Ok(Self { cluster_version: upgrade.cluster_version, is_held: upgrade.is_held })
    }

    pub(super) fn save(&self, cluster_dir: &ClusterDir) -> Result<(), CliError> {
        let text = serde_json::to_vec(self).map_err(CliError::new)?;
        Ok(write_atomically(&Self::path(cluster_dir), &text)?)
    }
}

pub(super) async fn warn_if_bucket_is_empty(config: &ClusterConfig) -> Result<(), CliError> {
    let config_of_bucket = bucket_config(config).map_err(CliError::usage)?;
    let request = ListRequest { max_keys: Some(1), ..ListRequest::default() };
    let list = async { Bucket::connect(config_of_bucket).await.list(&request).await };
    if let Ok(Ok(page)) = tokio::time::timeout(STATUS_TIMEOUT, Box::pin(list)).await
        && page.objects.is_empty()
        && page.next_continuation_token.is_none()
    {
        let url = &config.bucket;
        output::print_note(&format!("ebb: warning: {url} has no objects: check the URL's prefix"));
    }
    Ok(())
}
