//! Answers `ebb upgrade hold` and `ebb upgrade finish` (docs/change/PROTOCOL-VERSIONS.md, V5).

use crate::service::MetadataShardService;
use ebb_metaplane_protocol::upgrade::UpgradeCall;
use ebb_metaplane_protocol::{Command, FsError, FsResult};

impl MetadataShardService {
    pub(super) async fn handle_upgrade_call(&self, call: UpgradeCall) -> FsResult<()> {
        if !self.shard.is_first_shard() {
            return Err(self.shard.redirect_error(0));
        }
        if call == UpgradeCall::Finish {
            let voters = self.voters_by_shard().await?;
            let status = self.upgrade_status(voters.into_iter().flatten())?;
            if let Some(waits) = status.describe_servers_to_upgrade() {
                return Err(FsError::Invalid(format!("nothing was changed, because {waits}")));
            }
            if let Some(version) = status.possible_version() {
                self.raise_cluster_version(version).await?;
            }
        }
        self.submit_server_command(Command::HoldUpgrade(call == UpgradeCall::Hold)).await.map(drop)
    }
}
