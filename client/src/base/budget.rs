//! A limit on the bytes that the client's buffers hold in memory. Tasks that wait for space are
//! woken when bytes are released. This keeps the client's memory use bounded (invariant I9).
//!
//! Each kind of buffer has its own limit. In a mount they also share one [`BufferMemory`] (R265):
//!
//! - Readahead, prefetched files and blocks for the local cache are left out if it is full.
//! - Writers wait, unless the write buffer has less than its guaranteed size.
//! - Bytes that are in memory already are counted even beyond the limit.

use crate::base::scale::BufferScale;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::Notify;

#[derive(Debug)]
pub(crate) struct MemoryBudget {
    limit_bytes: usize,
    /// Multiplies the limit, and the guaranteed bytes of `share`.
    scale: BufferScale,
    used_bytes: AtomicUsize,
    space_freed_notify: Notify,
    share: Option<Share>,
}

/// Makes the bytes of one budget count in a larger one, too.
#[derive(Debug)]
struct Share {
    whole: Arc<MemoryBudget>,
    /// How many times each byte is in memory.
    copy_count: usize,
    /// This many bytes are granted even if `whole` is full.
    guaranteed_bytes: usize,
}

/// The memory that all buffers of a client share. By default it has no limit, and counts nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct BufferMemory(Option<Arc<MemoryBudget>>);

/// A part of the memory for a client's buffers, which is returned when this value is dropped.
#[derive(Debug)]
#[must_use]
pub struct BufferReservation {
    memory: BufferMemory,
    bytes: usize,
}

impl BufferMemory {
    pub(crate) fn new(limit_bytes: Option<usize>, scale: &BufferScale) -> Self {
        Self(limit_bytes.map(|bytes| Arc::new(MemoryBudget::new(bytes).scaled_by(scale))))
    }

    pub(crate) fn has_limit(&self) -> bool {
        self.0.is_some()
    }

    /// Returns a budget of `limit_bytes`, whose bytes count `copy_count` times in this memory.
    /// Beyond `guaranteed_bytes`, they must fit into both.
    pub(crate) fn share(
        &self,
        limit_bytes: usize,
        guaranteed_bytes: usize,
        copy_count: usize,
    ) -> MemoryBudget {
        let share = self.0.clone().map(|whole| Share { whole, copy_count, guaranteed_bytes });
        MemoryBudget { share, ..MemoryBudget::new(limit_bytes) }
    }

    /// Reserves memory for a buffer that the client can do without.
    pub(crate) fn try_reserve(&self, bytes: usize) -> Option<BufferReservation> {
        let fits = self.0.as_ref().is_none_or(|budget| budget.try_reserve(bytes));
        fits.then(|| BufferReservation { memory: self.clone(), bytes })
    }

    /// Waits for memory for a buffer that no program waits for.
    pub(crate) async fn reserve(&self, bytes: usize) -> BufferReservation {
        while let Some(budget) = self.0.as_ref().filter(|budget| !budget.try_reserve(bytes)) {
            budget.wait_for_space(bytes, || {}).await;
        }
        BufferReservation { memory: self.clone(), bytes }
    }

    /// Counts bytes that are in memory already, so that other buffers make room for them.
    pub(crate) fn force_reserve(&self, bytes: usize) -> BufferReservation {
        self.0.iter().for_each(|budget| budget.force_reserve(bytes));
        BufferReservation { memory: self.clone(), bytes }
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |budget| budget.used_bytes())
    }
}

impl BufferReservation {
    /// Keeps this reservation until the last clone or slice of `bytes` is dropped.
    pub(crate) fn attach_to(self, bytes: Bytes) -> Bytes {
        struct ReservedBytes {
            bytes: Bytes,
            _reservation: BufferReservation,
        }
        impl AsRef<[u8]> for ReservedBytes {
            fn as_ref(&self) -> &[u8] {
                &self.bytes
            }
        }
        match self.memory.0.is_some() {
            true => Bytes::from_owner(ReservedBytes { bytes, _reservation: self }),
            false => bytes,
        }
    }
}

impl Drop for BufferReservation {
    fn drop(&mut self) {
        self.memory.0.iter().for_each(|budget| budget.release(self.bytes));
    }
}

impl MemoryBudget {
    pub(crate) fn new(limit_bytes: usize) -> Self {
        let (scale, used_bytes, space_freed_notify) = Default::default();
        Self { limit_bytes, scale, used_bytes, space_freed_notify, share: None }
    }

    /// Makes the limit follow `scale`. A task that waits notices a rise at the next release.
    pub(crate) fn scaled_by(self, scale: &BufferScale) -> Self {
        Self { scale: scale.clone(), ..self }
    }

    /// Whether `bytes` more are within the limit now.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        self.has_room_for(self.used_bytes(), bytes)
    }

    /// Whether `bytes` more are within the limit. A request larger than the whole budget fits while
    /// the budget is unused, so that no setting can block a caller for ever.
    fn has_room_for(&self, used_bytes: usize, bytes: usize) -> bool {
        let unscaled_bytes = used_bytes.saturating_add(bytes).div_ceil(self.scale.get());
        let fits_in_whole = |Share { whole, copy_count, guaranteed_bytes }: &Share| {
            unscaled_bytes <= *guaranteed_bytes || whole.has_room(bytes * copy_count)
        };
        used_bytes == 0
            || unscaled_bytes <= self.limit_bytes && self.share.as_ref().is_none_or(fits_in_whole)
    }

    /// Reserves `bytes` of the memory budget. Returns `false`, and reserves nothing, if they don't
    /// fit.
    pub(crate) fn try_reserve(&self, bytes: usize) -> bool {
        self.used_bytes
            .try_update(Ordering::AcqRel, Ordering::Acquire, |used_bytes| {
                self.has_room_for(used_bytes, bytes).then(|| used_bytes + bytes)
            })
            .inspect(|_| self.count_in_whole(bytes))
            .is_ok()
    }

    fn count_in_whole(&self, bytes: usize) {
        self.share.iter().for_each(|share| share.whole.force_reserve(bytes * share.copy_count));
    }

    /// Reserves `bytes` even if that exceeds the limit. Use this for data that is in memory
    /// already.
    pub(crate) fn force_reserve(&self, bytes: usize) {
        self.used_bytes.fetch_add(bytes, Ordering::AcqRel);
        self.count_in_whole(bytes);
    }

    /// Returns bytes to the budget.
    pub(crate) fn release(&self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        self.share.iter().for_each(|share| share.whole.release(bytes * share.copy_count));
        let before = self.used_bytes.fetch_sub(bytes, Ordering::AcqRel);
        debug_assert!(before >= bytes, "more bytes returned than taken");
        self.space_freed_notify.notify_waiters();
    }

    /// Waits until `bytes` fit into the budget, without reserving them. Calls `free_some` before
    /// each wait, so that the caller can start to free memory.
    pub(crate) async fn wait_for_space(&self, bytes: usize, mut free_some: impl FnMut()) {
        loop {
            let bytes_returned = self.space_freed_notify.notified();
            if self.has_room(bytes) {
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
    fn all_buffers_share_one_limit_and_writers_keep_a_part_of_it() {
        let memory = BufferMemory::new(Some(100), &BufferScale::default());
        let writes = memory.share(40, 10, 2);
        let block = memory.try_reserve(90).expect("room").attach_to(Bytes::from_static(b"data"));
        let slice = block.slice(1..2);
        drop(block);
        assert!(writes.try_reserve(5) && writes.try_reserve(5));
        assert!(!writes.try_reserve(1) && memory.try_reserve(1).is_none());
        drop(slice);
        assert!(writes.try_reserve(30) && !writes.try_reserve(1));
        assert!(memory.try_reserve(21).is_none() && memory.try_reserve(20).is_some());
        writes.release(40);
        assert_eq!(memory.used_bytes(), 0);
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
