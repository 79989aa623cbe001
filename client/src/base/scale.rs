//! The one factor by which a client's buffers and windows grow on a large machine (R279).
//!
//! The limits in [`crate::ClientConfig`] suit a small machine and a cluster of two cores. The
//! *buffer scale* multiplies them. It is the lower of what the client's machine allows and what the
//! cluster's cores can take, and it follows the cluster map. When it falls, nothing is dropped: new
//! work waits until the old work is within the new limit.

use ebb_dataplane_protocol::{ClusterMap, NodeInfo, NodeState, StorageMedium};
use ebb_rpc::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The highest buffer scale.
pub(crate) const BUFFER_SCALE_MAX: usize = 16;
/// The memory that a mount may take for each step of the scale.
const CLIENT_MEMORY_BYTES_PER_STEP: u64 = 256 << 20;
/// Without the option `memory`, each step needs this much of the machine's memory.
const MACHINE_MEMORY_BYTES_PER_STEP: u64 = 16 << 30;
/// Without the option `memory`, each step needs this many of the machine's processors.
const PROCESSORS_PER_STEP: usize = 4;
/// Each step needs this many cores of data nodes.
const CORES_PER_STEP: usize = 2;

/// The highest buffer scale that a client may use, however large its cluster is. The default is 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BufferScaleLimit(usize);

impl Default for BufferScaleLimit {
    fn default() -> Self {
        Self(1)
    }
}

impl BufferScaleLimit {
    /// The limit for the option `memory`. The error says what is wrong.
    pub fn of_memory_option(bytes: u64) -> Result<Self, &'static str> {
        match bytes / CLIENT_MEMORY_BYTES_PER_STEP {
            0 => Err("memory must be at least 256 MiB"),
            steps => Ok(Self::of_steps(steps)),
        }
    }

    /// The limit for a mount that may use so many processors and so much memory. `option` is the
    /// limit of its option `memory`, which counts as far as that memory exists.
    pub fn of_machine(processors: usize, memory_bytes: u64, option: Option<Self>) -> Self {
        match option {
            Some(option) => option.min(Self::of_steps(memory_bytes / CLIENT_MEMORY_BYTES_PER_STEP)),
            None => Self::of_steps((processors / PROCESSORS_PER_STEP) as u64)
                .min(Self::of_steps(memory_bytes / MACHINE_MEMORY_BYTES_PER_STEP)),
        }
    }

    fn of_steps(steps: u64) -> Self {
        Self(steps.clamp(1, BUFFER_SCALE_MAX as u64) as usize)
    }

    /// The limit as a factor, from 1 to 16.
    pub fn get(self) -> usize {
        self.0
    }
}

/// A client's current buffer scale, which its clones share. The default stays 1.
#[derive(Clone, Debug)]
pub(crate) struct BufferScale {
    current: Arc<AtomicUsize>,
    limit: BufferScaleLimit,
}

impl Default for BufferScale {
    fn default() -> Self {
        Self::new(BufferScaleLimit::default())
    }
}

impl BufferScale {
    pub(crate) fn new(limit: BufferScaleLimit) -> Self {
        Self { current: Arc::new(AtomicUsize::new(1)), limit }
    }

    pub(crate) fn get(&self) -> usize {
        self.current.load(Relaxed)
    }

    /// Sets the scale by the cores of `map`. Memory nodes don't count, because most files can't use
    /// them.
    pub(crate) fn follow_map(&self, map: &ClusterMap) {
        let takes_files = |node: &&NodeInfo| {
            node.state == NodeState::Active && node.storage_medium() == StorageMedium::Device
        };
        self.follow_cores(map.nodes.iter().filter(takes_files).map(|node| node.ports.len()).sum());
    }

    fn follow_cores(&self, core_count: usize) {
        self.current.store((core_count / CORES_PER_STEP).clamp(1, self.limit.0), Relaxed);
    }
}

/// A fair semaphore whose number of permits follows a client's buffer scale. The number changes
/// when a permit is asked for or returned.
#[derive(Debug)]
pub struct ScaledSemaphore {
    semaphore: Arc<Semaphore>,
    permits_per_step: usize,
    scale: BufferScale,
    /// The permits that exist now, free or taken.
    permit_count: Mutex<usize>,
}

/// A permit of a [`ScaledSemaphore`], which is returned when this value is dropped.
#[derive(Debug)]
pub struct ScaledPermit {
    permit: Option<OwnedSemaphorePermit>,
    owner: Arc<ScaledSemaphore>,
}

impl ScaledSemaphore {
    pub(crate) fn new(permits_per_step: usize, scale: &BufferScale) -> Arc<Self> {
        let (semaphore, scale) = (Arc::new(Semaphore::new(0)), scale.clone());
        Arc::new(Self { semaphore, permits_per_step, scale, permit_count: Mutex::new(0) })
    }

    /// Waits for a permit.
    pub async fn acquire(self: &Arc<Self>) -> ScaledPermit {
        self.resize(None);
        // This fails only on a closed semaphore, and this one is never closed.
        let permit = Arc::clone(&self.semaphore).acquire_owned().await.ok();
        ScaledPermit { permit, owner: Arc::clone(self) }
    }

    pub(crate) fn try_acquire(self: &Arc<Self>) -> Option<ScaledPermit> {
        self.resize(None);
        let permit = Arc::clone(&self.semaphore).try_acquire_owned().ok()?;
        Some(ScaledPermit { permit: Some(permit), owner: Arc::clone(self) })
    }

    /// Adds the permits that are missing, or removes the free ones that are too many. `returned`
    /// counts as free, because a waiting task would get it at once.
    fn resize(&self, returned: Option<OwnedSemaphorePermit>) {
        let mut count = self.permit_count.lock();
        let wanted = self.permits_per_step * self.scale.get();
        if *count < wanted {
            self.semaphore.add_permits(wanted - *count);
            *count = wanted;
        } else if *count > wanted {
            *count -= self.semaphore.forget_permits(*count - wanted);
            if let Some(returned) = returned.filter(|_| *count > wanted) {
                returned.forget();
                *count -= 1;
            }
        }
    }
}

impl Drop for ScaledPermit {
    fn drop(&mut self) {
        self.owner.resize(self.permit.take());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    const GIB: u64 = 1 << 30;

    #[test]
    fn the_scarcest_of_processors_memory_and_cores_decides() {
        let scale = |processors, gib: u64, option: Option<u64>, cores| {
            let option = option.map(|b| BufferScaleLimit::of_memory_option(b).expect("valid"));
            let scale =
                BufferScale::new(BufferScaleLimit::of_machine(processors, gib * GIB, option));
            scale.follow_cores(cores);
            scale.get()
        };
        assert_eq!([scale(2, 8, None, 64), scale(192, 2048, None, 0)], [1, 1]);
        assert_eq!(scale(192, 2048, None, 1000), 16);
        assert_eq!(scale(15, 2048, None, 64), 3);
        assert_eq!(scale(192, 80, None, 64), 5);
        assert_eq!(scale(192, 2048, None, 9), 4);
        assert_eq!(scale(2, 8, Some(GIB), 64), 4);
        assert_eq!(scale(192, 2048, Some(GIB / 4), 64), 1);
        assert_eq!(scale(2, 2, Some(u64::MAX), 64), 8, "the cgroup has only 2 GiB");
        assert!(BufferScaleLimit::of_memory_option(GIB / 4 - 1).is_err());
    }

    #[test]
    fn waiting_tasks_keep_their_order_while_the_scale_falls_and_rises() {
        let scale = BufferScale::new(BufferScaleLimit(4));
        let permits = ScaledSemaphore::new(2, &scale);
        scale.follow_cores(8);
        let mut taken = Vec::from_iter(std::iter::from_fn(|| permits.try_acquire()));
        assert_eq!(taken.len(), 8);
        let (mut first, mut second) = (Box::pin(permits.acquire()), Box::pin(permits.acquire()));
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        scale.follow_cores(2);
        taken.truncate(2);
        assert!((&mut first).now_or_never().is_none());
        taken.truncate(1);
        assert!((&mut second).now_or_never().is_none());
        taken.push(first.now_or_never().expect("the first in the queue"));
        scale.follow_cores(4);
        taken.truncate(1);
        taken.push(second.now_or_never().expect("the second in the queue"));
        taken.extend(std::iter::from_fn(|| permits.try_acquire()));
        assert_eq!(taken.len(), 4);
    }
}
