//! The async runtime of `ebb` and `ebb-bench`. Both use the same settings, so that benchmarks
//! measure the client as it runs in a mount.

use super::exit::CliError;

const WORKER_THREADS_MAX: usize = 16;

/// Runs `command` to completion on a new tokio runtime. Returns the command's result, or an error
/// if the runtime can't be started.
pub fn block_on(command: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(worker_thread_count())
        .enable_all()
        .build()
        .map_err(|e| CliError::new(format!("cannot start the runtime: {e}")))
        .and_then(|runtime| {
            let result = runtime.block_on(command);
            // Exit without waiting for background tasks, such as lease renewals and readahead.
            runtime.shutdown_background();
            result
        })
}

/// Returns the number of the runtime's worker threads: one for every two CPU cores, 16 at most.
///
/// `ebb` mostly forwards small messages. Moving a message to another thread costs more than the
/// extra thread gains, and the kernel, the FUSE threads and other processes need cores, too.
fn worker_thread_count() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (cores / 2).clamp(1, WORKER_THREADS_MAX)
}
