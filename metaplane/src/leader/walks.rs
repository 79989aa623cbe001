//! Advances background tasks that touch many inodes, by one bounded step per Raft command:
//! - marking the files below a renamed directory, so that their S3 objects move (PROTOCOL R34–R37);
//! - updating each inode's volume id after volumes have changed;
//! - removing the temporary directories of jobs that have ended.

use crate::base::StopSignal;
use crate::service::MetadataShardService;
use ebb_metaplane_protocol::{Command, FsResult};
use ebb_rpc::awake;
use ebb_voter::raft::clock::now;

/// Maximum number of entries that one Raft command of a long-running tree traversal handles.
const INODES_PER_TREE_WALK_COMMAND_MAX: u32 = 500;

impl MetadataShardService {
    /// The leader's loop for tasks that visit many inodes:
    /// - After a directory rename, it marks the files below, so that their S3 objects move to the
    ///   new keys.
    /// - After volumes have changed, it updates the volume id that each inode stores.
    /// - After a job has ended, it removes the job's temporary files.
    pub(crate) async fn run_background_tree_walks(&self, stop: StopSignal) {
        let tick = self.config.timings.idle_loop_interval() * 4;
        *self.compensated_leader_stall_time.lock().await = awake::total_stall_time();
        while !stop.is_stopped_after_wakeup(&self.loop_wakeups.background_tree_walk_due, tick).await
        {
            if let Err(e) = self.advance_background_tree_walks(&stop).await {
                tracing::debug!(error = %e, "a walk over many files failed; retrying");
            }
        }
    }

    async fn advance_background_tree_walks(&self, stop: &StopSignal) -> FsResult<()> {
        while !stop.is_set() && self.read_state(|r| r.pending_dir_rename_count())? > 0 {
            self.voter
                .submit(Command::ContinueDirRenames(INODES_PER_TREE_WALK_COMMAND_MAX))
                .await?;
        }
        while !stop.is_set() && self.read_state(|r| r.is_reassigning_inode_volumes())? {
            self.submit_server_command(Command::UpdateVolumeIds(INODES_PER_TREE_WALK_COMMAND_MAX))
                .await?;
        }
        while !stop.is_set() {
            let at = now();
            self.postpone_job_expiry_by_stall_time().await?;
            if !self.read_state(|r| r.has_jobs_to_clean_up(at))? {
                break;
            }
            self.submit_server_command(Command::CleanUpJobs(INODES_PER_TREE_WALK_COMMAND_MAX))
                .await?;
        }
        Ok(())
    }

    /// Postpones the expiry of all jobs by the time for which this process has stalled since the
    /// last call (R101).
    ///
    /// A job's temporary files are removed if no client renews the job in time. The expiry uses the
    /// Raft log's clock, which keeps running during a stall of the leader, although no client can
    /// renew then.
    pub(crate) async fn postpone_job_expiry_by_stall_time(&self) -> FsResult<()> {
        let mut added = self.compensated_leader_stall_time.lock().await;
        let stalled = awake::total_stall_time();
        let ms = stalled.saturating_sub(*added).as_millis() as u64;
        if ms > 0 && self.read_state(|r| r.namespace_status())?.job_totals.jobs > 0 {
            self.submit_server_command(Command::ExtendHolds(ms)).await?;
        }
        *added = stalled;
        Ok(())
    }
}
