//! Raises the cluster version by itself, when all servers have supported the next version for an
//! hour (docs/change/PROTOCOL-VERSIONS.md, V5).

use crate::base::StopSignal;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::ProtocolVersion;
use ebb_metaplane_protocol::FsResult;
use std::time::Duration;

/// Pause between two checks of the servers' programs, while this program is newer than the cluster.
const UPGRADE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl MetadataShardService {
    /// The loop of the first shard's leader. It ends when the cluster has this program's version.
    pub(super) async fn run_upgrade_timer(&self, stop: StopSignal) {
        self.upgrade_timer.set_running(false);
        while self.voter.cluster_version() < ProtocolVersion::NEWEST
            && !stop.is_stopped_after_sleep(UPGRADE_CHECK_INTERVAL).await
        {
            if let Err(error) = self.finish_upgrade_if_due().await {
                tracing::debug!(%error, "checking the servers' programs failed");
            }
        }
    }

    async fn finish_upgrade_if_due(&self) -> FsResult<()> {
        let recorded = self.voter.recorded_cluster_version();
        if recorded > self.voter.cluster_version() {
            // A leader has begun the raise, and died. The voters' directories already refuse the
            // previous release, so there is no way back.
            return self.raise_cluster_version(recorded).await;
        }
        let status = self.upgrade_status(self.voters_by_shard().await?.into_iter().flatten())?;
        self.upgrade_timer.set_running(status.possible_version().is_some());
        match status.possible_version().filter(|_| status.finishes_in_ms == Some(0)) {
            Some(version) => self.raise_cluster_version(version).await,
            None => Ok(()),
        }
    }
}
