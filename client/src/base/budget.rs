//! A limit on the bytes that the client's buffers hold in memory. Tasks that wait for space are
//! woken when bytes are released. This keeps the client's memory use bounded (invariant I9).

use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::Notify;

#[derive(Debug)]
pub(crate) struct MemoryBudget {
    limit_bytes: usize,
    used_bytes: AtomicUsize,
    space_freed_notify: Notify,
}

impl MemoryBudget {
    pub(crate) fn new(limit_bytes: usize) -> Self {
        Self { limit_bytes, used_bytes: AtomicUsize::new(0), space_freed_notify: Notify::new() }
    }

    /// Whether `bytes` more are within the limit. A request larger than the whole budget fits while
    /// the budget is unused, so that no setting can block a caller for ever.
    fn has_room_for(&self, used_bytes: usize, bytes: usize) -> bool {
        used_bytes == 0 || used_bytes.saturating_add(bytes) <= self.limit_bytes
    }

    /// Reserves `bytes` of the memory budget. Returns `false`, and reserves nothing, if they don't
    /// fit.
    pub(crate) fn try_reserve(&self, bytes: usize) -> bool {
        self.used_bytes
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, |used_bytes| {
                self.has_room_for(used_bytes, bytes).then(|| used_bytes + bytes)
            })
            .is_ok()
    }

    /// Reserves `bytes` even if that exceeds the limit. Use this for data that is in memory
    /// already.
    pub(crate) fn force_reserve(&self, bytes: usize) {
        self.used_bytes.fetch_add(bytes, Ordering::AcqRel);
    }

    /// Returns bytes to the budget.
    pub(crate) fn release(&self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        let before = self.used_bytes.fetch_sub(bytes, Ordering::AcqRel);
        debug_assert!(before >= bytes, "more bytes returned than taken");
        self.space_freed_notify.notify_waiters();
    }

    /// Waits until `bytes` fit into the budget, without reserving them. Calls `free_some` before
    /// each wait, so that the caller can start to free memory.
    pub(crate) async fn wait_for_space(&self, bytes: usize, mut free_some: impl FnMut()) {
        loop {
            let bytes_returned = self.space_freed_notify.notified();
            tokio::pin!(bytes_returned);
            bytes_returned.as_mut().enable();
            if self.has_room_for(self.used_bytes(), bytes) {
                return;
            }
            free_some();
            bytes_returned.await;
        }
    }

    /// The number of bytes that are reserved now.
    pub(crate) fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[tokio::test]
    async fn takers_wait_for_bytes_to_come_back() {
        let b = Arc::new(MemoryBudget::new(100));
        assert!(b.try_reserve(60));
        assert!(!b.try_reserve(60));
        let waiter = tokio::spawn({
            let b = Arc::clone(&b);
            async move {
                b.wait_for_space(60, || {}).await;
                assert!(b.try_reserve(60));
            }
        });
        tokio::task::yield_now().await;
        assert!(!waiter.is_finished());
        b.release(60);
        waiter.await.expect("woken");
        assert_eq!(b.used_bytes(), 60);
    }

    #[test]
    fn a_request_larger_than_the_budget_passes_alone() {
        let b = MemoryBudget::new(10);
        assert!(b.try_reserve(50));
        assert!(!b.try_reserve(1));
        b.release(50);
        assert!(b.try_reserve(10));
    }
}
