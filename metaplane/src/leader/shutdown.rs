//! Cancels a cluster shutdown that its `ebb down` command has abandoned (PROTOCOL R102).
//!
//! Until it confirms the shutdown, `ebb down` holds a lease on the shutdown, and renews the lease
//! with each call. If `ebb down` is killed, the lease expires, and the cluster returns to normal
//! service.

use crate::base::{StopSignal, fs_error};
use crate::service::MetadataShardService;
use ebb_metaplane_protocol::admin::SHUTDOWN_CONFIRM_CALL_TIMEOUT;
use ebb_metaplane_protocol::{Command, FsResult};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Pause between two checks whether the `ebb down` command has gone silent in the middle of a
/// cluster shutdown.
const SHUTDOWN_LEASE_POLL_INTERVAL: Duration = Duration::from_millis(500);

impl MetadataShardService {
    /// The leader's loop that cancels an unfinished cluster shutdown if the `ebb down` command
    /// stops calling, for example because it was killed.
    pub(crate) async fn run_abandoned_shutdown_watchdog(&self, stop: StopSignal) {
        // Act as if `ebb down` had just called. A new leader doesn't know when the previous leader
        // last heard from `ebb down`, so it waits the full timeout before cancelling a shutdown.
        drop(self.shutdown_lease.begin_shutdown_call().await);
        while !stop.sleep_and_check_stop(SHUTDOWN_LEASE_POLL_INTERVAL).await {
            if let Err(error) = self.undo_abandoned_shutdown().await {
                tracing::debug!(%error, "undoing a shutdown failed; retrying");
            }
        }
    }

    async fn undo_abandoned_shutdown(&self) -> FsResult<()> {
        let asked = self.shutdown_lease.0.lock().await;
        let counts =
            self.voter.read_local_state(|_, r| r.namespace_status()).map_err(fs_error)??;
        if counts.is_shutting_down
            && !counts.is_shutdown_confirmed
            && asked.elapsed() >= SHUTDOWN_CONFIRM_CALL_TIMEOUT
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
        self.set_shutdown_in_other_shards(false).await?;
        self.submit_server_command(Command::SetShutdown(false)).await.map(drop)
    }
}
