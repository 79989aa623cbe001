//! Limits the threads in which a mount blocks (docs/change/PROTOCOL.md, R256).
//!
//! A thread that drops or stores a page may wait for a read, and that read may need a thread for a
//! wait of its own. So the kinds have separate pools.

use std::sync::OnceLock;
use tokio::runtime::{Builder, Runtime};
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

/// A pool of threads that may block. Tokio's common pool would begin a new thread for each piece of
/// work that comes before an earlier thread has said that it is idle.
pub(crate) struct BlockingThreads {
    count: usize,
    permits: Semaphore,
    pool: OnceLock<Runtime>,
}

impl BlockingThreads {
    const fn new(count: usize) -> Self {
        Self { count, permits: Semaphore::const_new(count), pool: OnceLock::new() }
    }

    pub(crate) fn are_all_busy(&self) -> bool {
        self.permits.available_permits() == 0
    }

    /// Waits for a free thread, and runs `work` there. `None`: the work has panicked, or the
    /// process ends.
    pub(crate) async fn run<T: Send + 'static>(
        &'static self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let permit = self.permits.acquire().await.ok()?;
        let work = move || {
            let _permit = permit;
            work()
        };
        let pool = self.pool.get_or_init(|| {
            let pool = Builder::new_current_thread().max_blocking_threads(self.count).build();
            pool.expect("a runtime without drivers needs nothing of the system")
        });
        pool.spawn_blocking(work).await.ok()
    }
}
