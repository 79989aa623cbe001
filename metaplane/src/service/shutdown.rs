//! The in-memory state of a cluster shutdown (`ebb down`): its lease and its progress.
//!
//! Each call of `ebb down` renews the lease. If the command is killed, the lease expires and
//! `leader/shutdown.rs` cancels the shutdown. `server/shutdown.rs` runs the shutdown itself.

use ebb_rpc::awake::Instant;
use tokio::sync::{Mutex, MutexGuard};

/// The time at which `ebb down` last called this leader. If the calls stop, the shutdown is
/// cancelled. The mutex also serializes the calls that advance, confirm or cancel a shutdown.
#[derive(Debug)]
pub(crate) struct LastShutdownRequestTime(pub(crate) Mutex<Instant>);

impl Default for LastShutdownRequestTime {
    fn default() -> Self {
        Self(Mutex::new(Instant::now()))
    }
}

/// A guard that is held during one call of `ebb down`. Dropping it records the time of the call,
/// which keeps the leader from cancelling the shutdown as abandoned.
pub(crate) struct ShutdownCallLockGuard<'a>(MutexGuard<'a, Instant>);

impl Drop for ShutdownCallLockGuard<'_> {
    fn drop(&mut self) {
        *self.0 = Instant::now();
    }
}

impl LastShutdownRequestTime {
    /// Waits until no other call is advancing, confirming or cancelling the shutdown, and returns a
    /// guard that keeps such calls out.
    pub(crate) async fn lock_for_shutdown_request(&self) -> ShutdownCallLockGuard<'_> {
        ShutdownCallLockGuard(self.0.lock().await)
    }
}

/// The progress of a shutdown's last phase. All dirty data is flushed by then, and the shutdown
/// waits only until the unlinked files that clients still have open are deleted.
#[derive(Debug, Default)]
pub(crate) struct ShutdownProgress {
    pub(crate) final_phase_started_at: Option<Instant>,
    /// When the shutdown last searched for sessions that have unlinked files open.
    pub(crate) open_unlinked_files_checked_at: Option<Instant>,
}
