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
pub struct WriteGate(Arc<GateState>);

#[derive(Debug, Default)]
struct GateState {
    is_disk_slow: AtomicBool,
    /// The number of the permit whose log entry is being written, or 0 if there is none.
    writing_permit_number: AtomicU64,
    last_permit_number: AtomicU64,
    gate_opened: Notify,
}

/// The permission for one log entry to be sent to Raft. It ends when the log has written the entry,
/// or when this value is dropped.
#[derive(Debug)]
pub struct GatePermit {
    gate: WriteGate,
    /// The permit's unique number, or 0 if the disk was fast and so no other entry has to wait for
    /// this one.
    number: u64,
}

impl WriteGate {
    /// Whether the last write was slow.
    pub fn is_slow(&self) -> bool {
        self.0.is_disk_slow.load(Ordering::Relaxed)
    }

    /// Takes a permit, unless the log is slow and another entry has one.
    pub fn try_take(&self) -> Option<GatePermit> {
        let inner = &self.0;
        if !self.is_slow() {
            return Some(GatePermit { gate: self.clone(), number: 0 });
        }
        let number = inner.last_permit_number.fetch_add(1, Ordering::Relaxed) + 1;
        let free = inner.writing_permit_number.compare_exchange(
            0,
            number,
            Ordering::AcqRel,
            Ordering::Relaxed,
        );
        free.is_ok().then(|| GatePermit { gate: self.clone(), number })
    }

    /// Waits for a permit, and takes it.
    pub async fn take(&self) -> GatePermit {
        loop {
            let freed = self.0.gate_opened.notified();
            if let Some(taken) = self.try_take() {
                return taken;
            }
            freed.await;
        }
    }

    /// Tells the gate that the log has finished a write that took `took`, and lets the next entry
    /// through.
    pub fn record_write_done(&self, took: Duration) {
        self.0.is_disk_slow.store(took >= SLOW_WRITE_THRESHOLD, Ordering::Relaxed);
        if self.0.writing_permit_number.swap(0, Ordering::AcqRel) != 0 {
            self.0.gate_opened.notify_one();
        }
    }
}

impl Drop for GatePermit {
    fn drop(&mut self) {
        let Self { gate: WriteGate(inner), number } = self;
        let ended = |n| {
            inner.writing_permit_number.compare_exchange(n, 0, Ordering::AcqRel, Ordering::Relaxed)
        };
        if *number != 0 && ended(*number).is_ok() {
            inner.gate_opened.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_slow_log_takes_one_entry_at_a_time() {
        let gate = WriteGate::default();
        let (a, b) = (gate.try_take(), gate.try_take());
        assert!(a.is_some() && b.is_some(), "a log counts as fast until a slow write");
        gate.record_write_done(SLOW_WRITE_THRESHOLD);
        let first = gate.try_take().expect("free");
        drop((a, b));
        assert!(gate.try_take().is_none(), "dropping those doesn't end this permit");
        let waiting = tokio::spawn({
            let gate = gate.clone();
            async move { gate.take().await }
        });
        tokio::task::yield_now().await;
        gate.record_write_done(SLOW_WRITE_THRESHOLD);
        let second = waiting.await.expect("no panic");
        drop(first);
        assert!(gate.try_take().is_none(), "the first had ended already");
        // Raft refused or dropped this entry, so it was never written.
        drop(second);
        let third = gate.take().await;
        gate.record_write_done(Duration::ZERO);
        assert!(gate.try_take().is_some() && gate.try_take().is_some(), "fast again");
        drop(third);
    }
}
