//! Limits the threads in which a mount blocks (docs/change/PROTOCOL.md, R256).
//!
//! A thread that drops or stores a page may wait for a read, and that read may need a thread for a
//! wait of its own. So the kinds have separate limits, whose sum is below tokio's 512.

use tokio::sync::Semaphore;

/// Maximum number of threads that drop or store pages, apart from those of preloads.
const PAGE_THREADS_MAX: usize = 256;
/// Maximum number of threads that poll the state of another thread for a read.
const POLLING_THREADS_MAX: usize = 64;
/// Maximum number of threads that store the blocks which preloads fetch in advance. A large mount
/// has more such blocks in flight than tokio has threads (R279).
const PRELOAD_THREADS_MAX: usize = 48;

/// For work that may wait until this process has answered a read or a writeback.
pub(crate) static PAGE_THREADS: BlockingThreads = BlockingThreads::new(PAGE_THREADS_MAX);
/// For work that has a deadline, and waits for no request.
pub(crate) static POLLING_THREADS: BlockingThreads = BlockingThreads::new(POLLING_THREADS_MAX);
/// A preload takes one of these for each block that it has fetched in advance, and now stores.
pub(crate) static PRELOAD_THREAD_PERMITS: Semaphore = Semaphore::const_new(PRELOAD_THREADS_MAX);

/// A share of tokio's blocking threads.
pub(crate) struct BlockingThreads(Semaphore);

impl BlockingThreads {
    const fn new(count: usize) -> Self {
        Self(Semaphore::const_new(count))
    }

    pub(crate) fn are_all_busy(&self) -> bool {
        self.0.available_permits() == 0
    }

    /// Waits for a free thread, and runs `work` there. `None`: the work has panicked, or the
    /// process ends.
    pub(crate) async fn run<T: Send + 'static>(
        &'static self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let permit = self.0.acquire().await.ok()?;
        let work = move || {
            let _permit = permit;
            work()
        };
        tokio::task::spawn_blocking(work).await.ok()
    }
}
