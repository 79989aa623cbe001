//! Revokes clients' write grants. The command makes a notification for each file's primaries, which
//! `notices.rs` sends.

use super::DataNodeManager;
use ebb_dataplane_protocol::{BucketId, InodeId, VolumeId};
use ebb_metaplane_protocol::{Command, FsResult};

/// Batch size for revoking clients' permission to write files. One read of the state machine
/// examines at most this many open handles. One Raft command names at most this many files.
const GRANT_REVOCATION_BATCH_FILES: usize = 1_000;

impl DataNodeManager {
    /// Revokes the write grants of each open file for whose bucket and volume `selects` is true.
    pub(crate) async fn revoke_write_grants_where(
        &self,
        selects: impl Fn(BucketId, VolumeId) -> bool,
    ) -> FsResult<()> {
        let mut from = None;
        loop {
            let step = self.voter.read_local_state_then_yield(|r| {
                r.scan_files_open_for_write(&mut from, GRANT_REVOCATION_BATCH_FILES)
            });
            let mut files = step.await??;
            files.retain(|(_, bucket, volume)| selects(*bucket, *volume));
            self.revoke_write_grants(files.into_iter().map(|(file, ..)| file).collect()).await?;
            if from.is_none() {
                return Ok(());
            }
        }
    }

    pub(crate) async fn revoke_write_grants(&self, files: Vec<InodeId>) -> FsResult<()> {
        for files in files.chunks(GRANT_REVOCATION_BATCH_FILES) {
            self.submit_server_command(Command::EndGrants(files.to_vec())).await?;
            self.loop_wakeups.notifications_to_nodes_pending.notify_one();
        }
        Ok(())
    }
}
