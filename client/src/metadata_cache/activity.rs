//! Tracks whether programs use the client's cache. A client that doesn't is *idle*, and stops
//! renewing its lease (docs/change/PROTOCOL.md, R173).

use ebb_metaplane_protocol::lease::CLIENT_IDLE_AFTER;
use ebb_rpc::Mutex;
use std::time::Instant;
use tokio::sync::Notify;

/// See the head of this file.
pub(crate) struct CacheActivity {
    last_used_at: Mutex<Instant>,
    /// Notified when the client needs a new lease at once: at the first use after an idle time, and
    /// after a reset of the cache. The waiting watch calls are then replaced by new ones.
    pub(crate) lease_needed: Notify,
}

impl Default for CacheActivity {
    fn default() -> Self {
        Self { last_used_at: Mutex::new(Instant::now()), lease_needed: Notify::new() }
    }
}

impl CacheActivity {
    pub(crate) fn record_use(&self) {
        // The clock is read under the lock. So if `is_idle` has returned true, the next use sees an
        // idle time, too.
        let mut last_used_at = self.last_used_at.lock();
        let now = Instant::now();
        if now.duration_since(std::mem::replace(&mut *last_used_at, now)) >= CLIENT_IDLE_AFTER {
            self.lease_needed.notify_waiters();
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.last_used_at.lock().elapsed() >= CLIENT_IDLE_AFTER
    }
}
