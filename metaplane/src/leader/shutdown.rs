//! A shutdown lasts only while `ebb down` asks for it, until it is final (PROTOCOL R102). So the
//! cluster works again after that command was killed.

use crate::base::{Stop, fs_error};
use crate::service::Service;
use ebb_metaplane_protocol::admin::SHUTDOWN_LEASE;
use ebb_metaplane_protocol::{Command, FsResult};
use ebb_rpc::awake::Instant;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{Mutex, MutexGuard};

/// Pause between two looks at a shutdown.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// When `ebb down` last asked this leader. Locked by each step that begins or ends a shutdown.
#[derive(Debug)]
pub(crate) struct Asked(Mutex<Instant>);

impl Default for Asked {
    fn default() -> Self {
        Self(Mutex::new(Instant::now()))
    }
}

/// A step of `ebb down`. The lease begins anew at its end.
pub(crate) struct Step<'a>(MutexGuard<'a, Instant>);

impl Drop for Step<'_> {
    fn drop(&mut self) {
        *self.0 = Instant::now();
    }
}

impl Asked {
    /// Waits for other steps, and begins one.
    pub(crate) async fn step(&self) -> Step<'_> {
        Step(self.0.lock().await)
    }
}

impl Service {
    /// The leader's loop.
    pub(crate) async fn run_shutdown_lease(&self, stop: Stop) {
        // A new leader gives a whole lease.
        drop(self.shutdown.step().await);
        while !stop.sleep(LOOK_EVERY).await {
            if let Err(error) = self.undo_forsaken_shutdown().await {
                tracing::debug!(%error, "undoing a shutdown failed; retrying");
            }
        }
    }

    async fn undo_forsaken_shutdown(&self) -> FsResult<()> {
        let asked = self.shutdown.0.lock().await;
        let counts = self.voter.peek(|_, r| r.counts()).map_err(fs_error)??;
        if counts.shutting_down && !counts.is_down && asked.elapsed() >= SHUTDOWN_LEASE {
            self.resume().await?;
            tracing::warn!("`ebb down` has ended before its shutdown: the cluster works again");
        }
        Ok(())
    }

    /// Undoes a shutdown.
    pub(crate) async fn resume(&self) -> FsResult<()> {
        self.flusher.flushes.all.store(false, Ordering::Release);
        // Before the bucket was put to sleep, this needs no S3, which may be unavailable.
        if !self.objects.owns_bucket() && !self.config.bucket.read_only {
            self.objects.wake_bucket().await?;
        }
        self.shut_others_down(false).await?;
        self.submit_internal(Command::SetShutdown(false)).await.map(drop)
    }
}
