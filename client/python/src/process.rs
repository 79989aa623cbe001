//! The per-process state of the module: the tokio runtime, and the sessions with clusters. A forked
//! child creates its own state.

use crate::call::Call;
use crate::connection::Session;
use crate::raw;
use pyo3::prelude::*;
use std::io::Read;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime};

/// Maximum number of the tokio runtime's worker threads, which read the sockets, and verify and
/// decrypt the data.
const RUNTIME_THREADS_MAX: usize = 4;
/// Maximum time for closing the sessions after SIGTERM. Then the process ends anyway.
const SIGTERM_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// A value that only the process that made it may use or drop. In a forked child the value's
/// threads are missing, its locks may be held, and its sockets and epoll instance are still the
/// parent's. So a child leaks the value.
pub(crate) struct ProcessLocal<T> {
    pid: u32,
    value: Option<T>,
}

impl<T> ProcessLocal<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { pid: raw::pid(), value: Some(value) }
    }

    /// Returns the value, or `None` if this process is a forked child of the process that created
    /// the value.
    pub(crate) fn get(&self) -> Option<&T> {
        self.value.as_ref().filter(|_| self.pid == raw::pid())
    }
}

impl<T> Drop for ProcessLocal<T> {
    fn drop(&mut self) {
        if self.get().is_none() {
            std::mem::forget(self.value.take());
        }
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The runtime of one process, and the sessions that it has to end at its exit.
pub(crate) struct ProcessRuntime {
    runtime: Runtime,
    sessions: Mutex<Vec<Weak<Session>>>,
}

struct ModuleState {
    process_runtime: Option<ProcessLocal<&'static ProcessRuntime>>,
    /// Whether this process is a `multiprocessing` worker, which `Pool.terminate` may end with
    /// SIGTERM.
    is_multiprocessing_worker: bool,
}

/// The module's global state. Only a thread that holds the GIL locks this mutex. A fork needs the
/// GIL too, so a forked child never finds the mutex locked.
static MODULE_STATE: Mutex<ModuleState> =
    Mutex::new(ModuleState { process_runtime: None, is_multiprocessing_worker: false });

impl ModuleState {
    fn process_runtime(&self) -> Option<&'static ProcessRuntime> {
        self.process_runtime.as_ref()?.get().copied()
    }
}

impl ProcessRuntime {
    /// Returns the state of this process. The first call in a process starts the tokio runtime's
    /// threads.
    pub(crate) fn get(_gil: Python<'_>) -> PyResult<&'static Self> {
        let mut state = lock(&MODULE_STATE);
        if let Some(process) = state.process_runtime() {
            return Ok(process);
        }
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let runtime = Builder::new_multi_thread()
            .worker_threads((processors / 2).clamp(1, RUNTIME_THREADS_MAX))
            .thread_name("ebbtide")
            .enable_all()
            .build()?;
        let process = &*Box::leak(Box::new(Self { runtime, sessions: Mutex::default() }));
        state.process_runtime = Some(ProcessLocal::new(process));
        if state.is_multiprocessing_worker {
            process.start_sigterm_thread()?;
        }
        Ok(process)
    }

    pub(crate) fn runtime(&self) -> &Handle {
        self.runtime.handle()
    }

    pub(crate) fn register_session(&self, session: &Arc<Session>) {
        let mut sessions = lock(&self.sessions);
        sessions.retain(|session| session.strong_count() > 0);
        sessions.push(Arc::downgrade(session));
    }

    /// Closes all sessions that this process has with Ebbtide clusters. Returns the first error.
    async fn close_all_sessions(&self) -> crate::failure::Result<()> {
        let sessions: Vec<_> = lock(&self.sessions).iter().filter_map(Weak::upgrade).collect();
        let closed =
            futures::future::join_all(sessions.iter().map(|session| session.close())).await;
        closed.into_iter().collect()
    }

    /// Starts a thread that waits for SIGTERM, and then ends the sessions and the process.
    fn start_sigterm_thread(&'static self) -> std::io::Result<()> {
        let (mut signals, pipe) = std::io::pipe()?;
        std::thread::Builder::new().name("ebb-sigterm".into()).spawn(move || {
            if signals.read_exact(&mut [0]).is_ok() {
                // Ignore errors from closing the sessions: the process is ending, and there is no
                // caller to report them to.
                let ending = async {
                    tokio::time::timeout(SIGTERM_GRACE_PERIOD, self.close_all_sessions()).await
                };
                let _ = self.runtime.block_on(ending);
                raw::terminate_self_by_sigterm();
            }
        })?;
        raw::forward_sigterm_to_pipe(pipe.into());
        Ok(())
    }
}

/// If SIGTERM has arrived, parks the calling thread until the process ends. Otherwise the thread's
/// call could open a new session, or fail because its session was just closed.
pub(crate) fn park_thread_if_terminating(py: Python<'_>) {
    while raw::has_received_sigterm() {
        py.detach(std::thread::park);
    }
}

/// Prepares closing all cluster sessions of this process. Python runs the returned `Call`. Returns
/// `None` if the process has not started its tokio runtime, and so has no session. A client that is
/// used afterwards connects again.
#[pyfunction]
pub(crate) fn disconnect_all() -> Option<Call> {
    let process = lock(&MODULE_STATE).process_runtime()?;
    Some(Call::new(process, process.close_all_sessions()))
}

/// Arranges that SIGTERM first closes this process's sessions with the cluster, and only then ends
/// the process. Has no effect if the program handles or ignores SIGTERM itself.
#[pyfunction]
pub(crate) fn disconnect_at_sigterm() -> PyResult<()> {
    let mut state = lock(&MODULE_STATE);
    let is_new = !std::mem::replace(&mut state.is_multiprocessing_worker, true);
    match state.process_runtime() {
        Some(process) if is_new => Ok(process.start_sigterm_thread()?),
        _ => Ok(()),
    }
}
