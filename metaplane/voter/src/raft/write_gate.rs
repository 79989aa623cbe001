//! Limits a Raft log on a slow disk to one entry in flight. While that entry is written, new
//! commands gather and form the next entry.
//!
//! On a fast disk, several small entries in flight keep the disk busy. On a slow disk they only add
//! latency. With the limit, a command waits for two writes: the running one and its own. Without
//! the limit, most commands would also wait for a third write, of the few small entries that were
//! proposed before them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// The disk counts as slow if a write to the Raft log takes at least this long. Only one entry may
/// then be in flight, which leaves the disk idle for a moment between two writes. The threshold is
/// chosen so that this gap is shorter than a write.
const SLOW_WRITE_THRESHOLD: Duration = Duration::from_micros(500);

/// A gate that each log entry with commands passes before it is sent to Raft. While the disk is
/// slow, it lets one entry through at a time. Clones share the same gate.
#[derive(Clone, Debug, Default)]
pub struct SlowDiskThrottle(Arc<SlowDiskThrottleState>);

#[derive(Debug, Default)]
struct SlowDiskThrottleState {
    is_disk_slow: AtomicBool,
    /// The id of the [`LogWritePermit`] that currently blocks other entries, because its Raft log
    /// entry is being written to the slow disk. 0 if there is none.
    in_flight_permit_id: AtomicU64,
    last_issued_permit_id: AtomicU64,
    permit_released: Notify,
}

/// Allows one log entry to be proposed to Raft. While the disk is slow, only one such permit is
/// given out at a time, so that commands gather into larger entries. The permit ends when the log
/// has written the entry, or when this value is dropped.
#[derive(Debug)]
pub struct LogWritePermit {
    throttle: SlowDiskThrottle,
    /// While the disk is slow, only one log entry may be in flight, and this id says which permit
    /// holds that slot. Dropping a permit frees the slot only if the id still matches, because the
    /// slot may have passed to a later entry.
    ///
    /// 0 if the disk was fast when the permit was taken. Such a permit holds no slot.
    permit_id: u64,
}

impl SlowDiskThrottle {
    /// Whether the last write to the Raft log took at least `SLOW_WRITE_THRESHOLD`.
    pub fn is_disk_slow(&self) -> bool {
        self.0.is_disk_slow.load(Ordering::Relaxed)
    }

    /// Returns the permit to propose one Raft log entry. Returns `None` if the disk is slow and an
    /// earlier entry is still being written.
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

    /// Returns the permit to propose one Raft log entry. If the disk is slow, first waits until the
    /// previous entry is written.
    pub async fn acquire_write_permit(&self) -> LogWritePermit {
        loop {
            let freed = self.0.permit_released.notified();
            if let Some(taken) = self.try_acquire_write_permit() {
                return taken;
            }
            freed.await;
        }
    }

    /// Records that a write to the Raft log has finished. Its duration `took` decides whether the
    /// disk now counts as slow. If the written entry was holding back the next entry, that one may
    /// now be proposed.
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
