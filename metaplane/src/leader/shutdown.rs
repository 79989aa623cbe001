//! Cancels a cluster shutdown that its `ebb down` command has abandoned (PROTOCOL R102).
//!
//! Until it confirms the shutdown, `ebb down` holds a lease on the shutdown, and renews the lease
//! with each call. If `ebb down` is killed, the lease expires, and the cluster returns to normal
//! service.

use crate::base::{StopSignal, fs_error};
use crate::service::MetadataShardService;
use ebb_metaplane_protocol::admin::UNCONFIRMED_SHUTDOWN_TIMEOUT;
use ebb_metaplane_protocol::{Command, FsResult};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Pause between two checks whether the `ebb down` command has gone silent in the middle of a
/// cluster shutdown.
const ABANDONED_SHUTDOWN_CHECK_INTERVAL: Duration = Duration::from_millis(500);

impl MetadataShardService {
    /// The leader's loop that cancels an unfinished cluster shutdown if the `ebb down` command
    /// stops calling, for example because it was killed.
    pub(crate) async fn run_undo_abandoned_shutdown_loop(&self, stop: StopSignal) {
        // Act as if `ebb down` had just called. A new leader doesn't know when the previous leader
        // last heard from `ebb down`, so it waits the full timeout before cancelling a shutdown.
        drop(self.last_shutdown_request_time.lock_for_shutdown_request().await);
        while !stop.is_stopped_after_sleep(ABANDONED_SHUTDOWN_CHECK_INTERVAL).await {
            if let Err(error) = self.undo_abandoned_shutdown().await {
                tracing::debug!(%error, "undoing a shutdown failed; retrying");
            }
        }
    }

    async fn undo_abandoned_shutdown(&self) -> FsResult<()> {
        let asked = self.last_shutdown_request_time.0.lock().await;
        let status =
            self.voter.read_local_state(|_, r| r.namespace_status()).map_err(fs_error)??;
        if status.is_cluster_shutting_down
            && !status.is_cluster_shutdown_final
            && asked.elapsed() >= UNCONFIRMED_SHUTDOWN_TIMEOUT
        {
            self.cancel_shutdown().await?;
            tracing::warn!("`ebb down` has ended before its shutdown: the cluster works again");
        }
        Ok(())
    }

    /// Cancels a shutdown, so that the cluster accepts changes again.
    pub(crate) async fn cancel_shutdown(&self) -> FsResult<()> {
        self.flusher.flush_tracker.is_flushing_everything.store(false, Ordering::Release);
        // The S3 object `.ebb/owner` says which cluster owns the bucket. A shutdown gives up the
        // ownership by marking that object. Rewrite the object only if the ownership is gone.
        // Otherwise avoid the request, because S3 may be unavailable.
        if !self.bucket_manager.is_bucket_owner() && !self.config.bucket.read_only {
            self.bucket_manager.mark_owner_object_running().await?;
        }
        self.set_other_shards_shutdown_flag(false).await?;
        self.submit_server_command(Command::SetShutdown(false)).await.map(drop)
    }
}
