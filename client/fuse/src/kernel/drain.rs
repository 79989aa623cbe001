//! Lets a mount's server answer its requests before it is replaced (docs/change/PROTOCOL.md, R133).
//!
//! Before Linux 6.9 the kernel can't resend a request that a dead server has read, so that call
//! gets EIO. Unread requests wait for the next server. So at SIGUSR1 a server *drains*: it stops
//! reading, answers the requests that it has, and kills itself. The takeover is that of a crash.

use crate::kernel::connection::Connection;
use crate::kernel::processes::has_process_died;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// A server is killed after this time, even if it has unanswered requests.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(10);
/// A reply may wait for a page whose own request is still unread. So if requests are left after
/// this time, the server reads for [`READING_TIME_BETWEEN_PAUSES`], and then pauses again.
const READING_PAUSE_MAX: Duration = Duration::from_secs(2);
const READING_TIME_BETWEEN_PAUSES: Duration = Duration::from_millis(100);
/// A drain doesn't wait for a request that has waited this long for a file lock. That call gets
/// EIO. EINTR would be wrong: the kernel turns it into ERESTARTSYS, which needs a pending signal.
/// The time exceeds a pause, in which the holder's unlock may be unread.
const DRAINED_LOCK_WAIT_MAX: Duration = Duration::from_secs(3);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Sends SIGUSR1 to all these servers or commands `ebb mount --fd`. Returns when all have died, or
/// after 10 s. The caller must then end them.
pub fn drain_servers(pids: &[Pid]) {
    for pid in pids {
        let _ = kill(*pid, Signal::SIGUSR1);
    }
    let began = Instant::now();
    while began.elapsed() < DRAIN_TIME_MAX && !pids.iter().copied().all(has_process_died) {
        sleep(DRAIN_POLL_INTERVAL);
    }
}

/// Lets a drain pause the threads that read the kernel's requests.
#[derive(Default)]
pub(crate) struct ReadGate {
    is_paused: AtomicBool,
    /// A thread shares this lock from before its read until it has dispatched the request.
    reading: RwLock<()>,
}

impl ReadGate {
    /// Waits until this thread may read a request.
    pub(crate) fn enter(&self) -> RwLockReadGuard<'_, ()> {
        while self.is_paused.load(Relaxed) {
            sleep(DRAIN_POLL_INTERVAL);
        }
        self.reading.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns when all requests are answered. No thread reads while the caller has the guard.
    pub(crate) fn drain(&self, connection: &Connection) -> RwLockWriteGuard<'_, ()> {
        loop {
            self.is_paused.store(true, Relaxed);
            let paused_at = Instant::now();
            while paused_at.elapsed() < READING_PAUSE_MAX {
                // A blocking `write` could wait for ever, because a dispatch may wait for a page.
                if let Ok(guard) = self.reading.try_write()
                    && connection.has_only_lock_waits_older_than(DRAINED_LOCK_WAIT_MAX)
                {
                    return guard;
                }
                sleep(DRAIN_POLL_INTERVAL);
            }
            self.is_paused.store(false, Relaxed);
            sleep(READING_TIME_BETWEEN_PAUSES);
        }
    }
}
