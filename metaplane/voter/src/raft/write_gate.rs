//! Limits a Raft log on a slow disk to one entry in flight: while that entry is written, commands
//! gather for the next.
//!
//! On a fast disk, several small entries in flight keep the disk busy. On a slow disk they only
//! delay the large entry after them, whose commands would wait for three writes instead of two.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// The Raft log counts as slow if a write takes at least this long, which is longer than the pause
/// between two writes.
const SLOW_WRITE_THRESHOLD: Duration = Duration::from_micros(500);

/// A gate that each log entry passes before it is sent to Raft. While the disk is slow, it lets one
/// entry through at a time. Clones share the same gate.
#[derive(Clone, Debug, Default)]
pub struct SlowDiskThrottle(Arc<SlowDiskThrottleState>);

#[derive(Debug, Default)]
struct SlowDiskThrottleState {
    is_disk_slow: AtomicBool,
    /// The number of the permit whose log entry is being written, or 0 if there is none.
    in_flight_permit_id: AtomicU64,
    last_issued_permit_id: AtomicU64,
    permit_released: Notify,
}

/// The permission for one log entry to be sent to Raft. It ends when the log has written the entry,
/// or when this value is dropped.
#[derive(Debug)]
pub struct LogWritePermit {
    throttle: SlowDiskThrottle,
    /// The permit's unique number, or 0 if the disk was fast and so no other entry has to wait for
    /// this one.
    permit_id: u64,
}

impl SlowDiskThrottle {
    /// Whether the last write was slow.
    pub fn is_disk_slow(&self) -> bool {
        self.0.is_disk_slow.load(Ordering::Relaxed)
    }

    /// Takes a permit, unless the log is slow and another entry has one.
    pub fn try_acquire_write_permit(&self) -> Option<LogWritePermit> {
        let inner = &self.0;
        if !self.is_disk_slow() {
            return Some(LogWritePermit { throttle: self.clone(), permit_id: 0 });
        }
        let permit_id = inner.last_issued_permit_id.fetch_add(1, Ordering::Relaxed) + 1;
        let free = inner.in_flight_permit_id.compare_exchange(
            0,
            permit_id,
            Ordering::AcqRel,
            Ordering::Relaxed,
        );
        free.is_ok().then(|| LogWritePermit { throttle: self.clone(), permit_id })
    }

    /// Waits for a permit, and takes it.
    pub async fn acquire_write_permit(&self) -> LogWritePermit {
        loop {
            let freed = self.0.permit_released.notified();
            if let Some(taken) = self.try_acquire_write_permit() {
                return taken;
            }
            freed.await;
        }
    }

    /// Tells the gate that the log has finished a write that took `took`, and lets the next entry
    /// through.
    pub fn record_log_write_finished(&self, took: Duration) {
        self.0.is_disk_slow.store(took >= SLOW_WRITE_THRESHOLD, Ordering::Relaxed);
        if self.0.in_flight_permit_id.swap(0, Ordering::AcqRel) != 0 {
            self.0.permit_released.notify_one();
        }
    }
}

impl Drop for LogWritePermit {
    fn drop(&mut self) {
        let Self { throttle: SlowDiskThrottle(inner), permit_id } = self;
        let ended = |n| {
            inner.in_flight_permit_id.compare_exchange(n, 0, Ordering::AcqRel, Ordering::Relaxed)
        };
        if *permit_id != 0 && ended(*permit_id).is_ok() {
            inner.permit_released.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_slow_log_takes_one_entry_at_a_time() {
        let gate = SlowDiskThrottle::default();
        let (a, b) = (gate.try_acquire_write_permit(), gate.try_acquire_write_permit());
        assert!(a.is_some() && b.is_some(), "a log counts as fast until a slow write");
        gate.record_log_write_finished(SLOW_WRITE_THRESHOLD);
        let first = gate.try_acquire_write_permit().expect("free");
        drop((a, b));
        assert!(
            gate.try_acquire_write_permit().is_none(),
            "dropping those doesn't end this permit"
        );
        let waiting = tokio::spawn({
            let gate = gate.clone();
            async move { gate.acquire_write_permit().await }
        });
        tokio::task::yield_now().await;
        gate.record_log_write_finished(SLOW_WRITE_THRESHOLD);
        let second = waiting.await.expect("no panic");
        drop(first);
        assert!(gate.try_acquire_write_permit().is_none(), "the first had ended already");
        // Raft refused or dropped this entry, so it was never written.
        drop(second);
        let third = gate.acquire_write_permit().await;
        gate.record_log_write_finished(Duration::ZERO);
        assert!(
            gate.try_acquire_write_permit().is_some() && gate.try_acquire_write_permit().is_some(),
            "fast again"
        );
        drop(third);
    }
}
