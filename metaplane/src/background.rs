//! Low-priority threads for work that normally no client waits for: automatic flushes, deletes of
//! S3 objects, and scans of the bucket.
//!
//! Signing one S3 request takes the leader ten times as much CPU time as creating one file. A burst
//! of small files leaves minutes of such work, which would delay clients' requests at normal
//! priority.

use rustix::process::nice;
use std::io;
use std::thread::available_parallelism;
use tokio::runtime::{Builder, Handle, Runtime};

/// The nice value of the background threads (nice(2), which on Linux applies to the calling
/// thread). Beside a busy thread they get a quarter of the processor, which is enough to flush a
/// thousand small files a second.
const BACKGROUND_THREAD_NICENESS: i32 = 5;
const BACKGROUND_THREADS_MAX: usize = 4;

/// The Tokio runtime for low-priority background work. Dropping this value stops the runtime's
/// threads without waiting for their tasks.
#[derive(Debug)]
pub(crate) struct BackgroundRuntime {
    pub(crate) handle: Handle,
    runtime: Option<Runtime>,
}

impl BackgroundRuntime {
    pub(crate) fn start() -> io::Result<Self> {
        let cores = available_parallelism().map_or(1, usize::from);
        let runtime = Builder::new_multi_thread()
            .worker_threads((cores / 2).clamp(1, BACKGROUND_THREADS_MAX))
            .thread_name("background")
            // An error of `nice` is ignored: the thread then runs at normal priority.
            .on_thread_start(|| {
                let _ = nice(BACKGROUND_THREAD_NICENESS);
            })
            .enable_all()
            .build()?;
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }
}

impl Drop for BackgroundRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
