//! The lease and the progress of a shutdown. `server/admin.rs` runs the shutdown, and
//! `leader/shutdown.rs` undoes it when the lease has ended.

use ebb_rpc::awake::Instant;
use tokio::sync::{Mutex, MutexGuard};

/// When `ebb down` last called this leader. Each step that begins or ends a shutdown holds the
/// lock.
#[derive(Debug)]
pub(crate) struct ShutdownLease(pub(crate) Mutex<Instant>);

impl Default for ShutdownLease {
    fn default() -> Self {
        Self(Mutex::new(Instant::now()))
    }
}

/// A running call of `ebb down`. Dropping this renews the shutdown's lease.
pub(crate) struct ShutdownCallGuard<'a>(MutexGuard<'a, Instant>);

impl Drop for ShutdownCallGuard<'_> {
    fn drop(&mut self) {
        *self.0 = Instant::now();
    }
}

impl ShutdownLease {
    /// Waits until no other step runs, and begins one.
    pub(crate) async fn begin_shutdown_call(&self) -> ShutdownCallGuard<'_> {
        ShutdownCallGuard(self.0.lock().await)
    }
}

/// The progress of a shutdown's last phase, in which only unlinked files are left.
#[derive(Default)]
pub(crate) struct ShutdownProgress {
    pub(crate) final_phase_started_at: Option<Instant>,
    /// When it last checked which sessions have unlinked files open.
    pub(crate) open_unlinked_files_checked_at: Option<Instant>,
}
