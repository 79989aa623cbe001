//! Wraps one asynchronous call of the Rust library as a Python object. Either a Python thread polls
//! the call itself (`wait`), or the tokio runtime runs the call for an asyncio event loop
//! (`start`).

use crate::failure::{CallError, Result};
use crate::process::{ProcessLocal, ProcessRuntime, lock, park_thread_if_terminating};
use crate::raw::BorrowedPythonBuffers;
use ebbtide::{Bytes, Kind, Meta};
use futures::future::{BoxFuture, FutureExt};
use nix::sys::eventfd::{EfdFlags, EventFd};
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList};
use std::os::fd::AsRawFd;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant, UNIX_EPOCH};

/// A waiting thread checks for signals, and shows progress, at this interval.
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum size in bytes of a result that is copied while holding the GIL. The GIL is released to
/// copy a larger result.
const COPY_WITH_GIL_BYTES_MAX: usize = 256 << 10;

/// A result that becomes a Python object once a thread has the GIL.
pub(crate) trait IntoPythonResult: Send + 'static {
    fn into_python_object(self: Box<Self>, py: Python<'_>) -> PyResult<Py<PyAny>>;
}

macro_rules! plain_outputs {
    ($($type:ty),*) => {$(
        impl IntoPythonResult for $type {
            fn into_python_object(self: Box<Self>, py: Python<'_>) -> PyResult<Py<PyAny>> {
                (*self).into_py_any(py)
            }
        }
    )*};
}
plain_outputs!(u64, String, crate::file::Reader, crate::file::Writer);

impl IntoPythonResult for () {
    fn into_python_object(self: Box<Self>, py: Python<'_>) -> PyResult<Py<PyAny>> {
        Ok(py.None())
    }
}

impl IntoPythonResult for Bytes {
    fn into_python_object(self: Box<Self>, py: Python<'_>) -> PyResult<Py<PyAny>> {
        if self.len() <= COPY_WITH_GIL_BYTES_MAX {
            return PyBytes::new(py, &self).into_py_any(py);
        }
        let mut buffers = BorrowedPythonBuffers::default();
        let (bytes, mut sink) = buffers.allocate_output_bytes(py, self.len() as u64)?;
        py.detach(move || sink.push(&self));
        Ok(bytes.into_any())
    }
}

/// Converts a file to a read-only, shared `mmap.mmap` of all its bytes.
impl IntoPythonResult for Option<std::fs::File> {
    fn into_python_object(self: Box<Self>, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let Some(file) = *self else { return Ok(py.None()) };
        let arguments = (file.as_raw_fd(), 0, libc::MAP_SHARED, libc::PROT_READ);
        Ok(py.import("mmap")?.call_method1("mmap", arguments)?.unbind())
    }
}

/// Converts file metadata to a tuple with the fields of the Python class `ebbtide.Meta`.
impl IntoPythonResult for Meta {
    fn into_python_object(self: Box<Self>, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let kind = match self.kind {
            Kind::File => pyo3::intern!(py, "file"),
            Kind::Directory => pyo3::intern!(py, "directory"),
            Kind::Other => pyo3::intern!(py, "other"),
        };
        let modified = match self.modified.duration_since(UNIX_EPOCH) {
            Ok(after) => after.as_secs_f64(),
            Err(before) => -before.duration().as_secs_f64(),
        };
        (self.path, kind, self.size, modified, self.version.to_string(), self.in_s3).into_py_any(py)
    }
}

impl<T: IntoPythonResult> IntoPythonResult for Vec<T> {
    fn into_python_object(self: Box<Self>, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let list = PyList::empty(py);
        for item in *self {
            list.append(Box::new(item).into_python_object(py)?)?;
        }
        list.into_py_any(py)
    }
}

/// Converts a result to its value, or to an exception object that is returned and not raised.
impl<T: IntoPythonResult> IntoPythonResult for Result<T> {
    fn into_python_object(self: Box<Self>, py: Python<'_>) -> PyResult<Py<PyAny>> {
        match *self {
            Ok(value) => Box::new(value).into_python_object(py),
            Err(failure) => Ok(PyErr::from(failure).into_value(py).into_any()),
        }
    }
}

impl IntoPythonResult for Box<dyn IntoPythonResult> {
    fn into_python_object(self: Box<Self>, py: Python<'_>) -> PyResult<Py<PyAny>> {
        (*self).into_python_object(py)
    }
}

enum CallState {
    Running(BoxFuture<'static, Result<Box<dyn IntoPythonResult>>>),
    Done(Result<Box<dyn IntoPythonResult>>),
    /// The call was cancelled, or `Call::result` has already passed its result to Python.
    Empty,
}

impl CallState {
    fn poll_and_store_result(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Self::Running(future) = self {
            let polled = std::panic::catch_unwind(AssertUnwindSafe(|| future.poll_unpin(cx)));
            *self =
                Self::Done(std::task::ready!(polled.unwrap_or(Poll::Ready(Err(CallError::Panic)))));
        }
        Poll::Ready(())
    }
}

struct ThreadUnparker(std::thread::Thread);

impl Wake for ThreadUnparker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Counts the bytes that a call has read or written so far.
pub(crate) type ByteCounter = Arc<AtomicU64>;

/// One asynchronous call of the Rust library, as a Python object. The call does nothing until
/// Python invokes `wait` or `start`.
#[pyclass(frozen, module = "ebbtide._native")]
pub(crate) struct Call {
    process_runtime: &'static ProcessRuntime,
    /// The call's future, or its result. The mutex is held during each poll, so once `cancel` has
    /// the lock, the future no longer touches Python's memory.
    future_or_result: ProcessLocal<Arc<Mutex<CallState>>>,
    task_abort_handle: Mutex<Option<ProcessLocal<tokio::task::AbortHandle>>>,
    transferred_bytes: Option<ByteCounter>,
    /// The Python `bytes` object that a read fills, and then returns as its result.
    result_py_bytes: Option<Py<PyBytes>>,
    _borrowed_buffers: BorrowedPythonBuffers,
}

impl Call {
    pub(crate) fn new<T: IntoPythonResult>(
        process_runtime: &'static ProcessRuntime,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Self {
        let work =
            work.map(|result| result.map(|value| Box::new(value) as Box<dyn IntoPythonResult>));
        let future_or_result =
            ProcessLocal::new(Arc::new(Mutex::new(CallState::Running(work.boxed()))));
        let (task_abort_handle, buffers) = (Mutex::default(), BorrowedPythonBuffers::default());
        Self {
            process_runtime,
            future_or_result,
            task_abort_handle,
            transferred_bytes: None,
            result_py_bytes: None,
            _borrowed_buffers: buffers,
        }
    }

    /// Keeps the Python objects in `buffers` alive until this `Call` is dropped, because the call
    /// reads or writes their memory. `transferred` counts the bytes that the call has read or
    /// written.
    pub(crate) fn with_borrowed_buffers(
        mut self,
        buffers: BorrowedPythonBuffers,
        transferred: ByteCounter,
    ) -> Self {
        (self._borrowed_buffers, self.transferred_bytes) = (buffers, Some(transferred));
        self
    }

    /// Makes `bytes`, the Python object that this call reads into, the call's result. The result is
    /// truncated to the number of bytes that were read.
    pub(crate) fn with_result_bytes(mut self, bytes: Py<PyBytes>) -> Self {
        self.result_py_bytes = Some(bytes);
        self
    }

    fn state_unless_forked(&self) -> PyResult<&Arc<Mutex<CallState>>> {
        let forked = || PyRuntimeError::new_err("the call began before the fork: repeat it");
        self.future_or_result.get().ok_or_else(forked)
    }

    /// Polls the call's future on this thread for at most one [`SIGNAL_CHECK_INTERVAL`]. Returns
    /// whether the call has ended. The thread parks with a timeout, because a tokio timer would
    /// also wake a thread of the runtime.
    fn wait_briefly_for_completion(&self, state: &Mutex<CallState>) -> bool {
        let _runtime = self.process_runtime.runtime().enter();
        let waker = Waker::from(Arc::new(ThreadUnparker(std::thread::current())));
        let begun = Instant::now();
        while lock(state).poll_and_store_result(&mut Context::from_waker(&waker)).is_pending() {
            let Some(left) = SIGNAL_CHECK_INTERVAL.checked_sub(begun.elapsed()) else {
                return false;
            };
            std::thread::park_timeout(left);
        }
        true
    }
}

#[pymethods]
impl Call {
    /// Waits for the call without holding the GIL, and returns the result. Meanwhile periodically
    /// invokes the progress callback `tick` with the number of bytes transferred. An exception from
    /// `tick` or from a signal handler cancels the call.
    #[pyo3(signature = (tick=None))]
    fn wait(&self, py: Python<'_>, tick: Option<&Bound<'_, PyAny>>) -> PyResult<Py<PyAny>> {
        park_thread_if_terminating(py);
        loop {
            let state = self.state_unless_forked()?;
            if py.detach(|| self.wait_briefly_for_completion(state)) {
                return self.result(py);
            }
            let ticked = py.check_signals();
            let ticked =
                ticked.and_then(|()| tick.map(|f| f.call1((self.transferred(),))).transpose());
            if let Err(e) = ticked {
                self.cancel();
                return Err(e);
            }
        }
    }

    /// Starts the call on the tokio runtime, for an asyncio event loop. `number` is an id that
    /// Python has chosen for this call. When the call ends, the id is queued in `notifier`, and the
    /// notifier's descriptor becomes readable.
    fn start(&self, py: Python<'_>, notifier: &Notifier, number: u64) -> PyResult<()> {
        park_thread_if_terminating(py);
        let (state, notifier) =
            (Arc::clone(self.state_unless_forked()?), notifier.completion_queue()?);
        let task = self.process_runtime.runtime().spawn(async move {
            std::future::poll_fn(|cx| lock(&state).poll_and_store_result(cx)).await;
            lock(&notifier.completed_call_ids).push(number);
            // Ignore the error: the write fails only if the eventfd's counter is full, and then the
            // eventfd is readable anyway.
            let _ = notifier.event_fd.write(1);
        });
        *lock(&self.task_abort_handle) = Some(ProcessLocal::new(task.abort_handle()));
        Ok(())
    }

    /// Takes the result of a call that has ended. Fails if the call is still running, was
    /// cancelled, or its result was already taken.
    fn result(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        park_thread_if_terminating(py);
        let mut state = lock(self.state_unless_forked()?);
        let result = match std::mem::replace(&mut *state, CallState::Empty) {
            CallState::Done(result) => result,
            other => {
                *state = other;
                return Err(PyRuntimeError::new_err("the call has no result"));
            }
        };
        drop(state);
        match (result?, &self.result_py_bytes) {
            (_, Some(bytes)) => {
                crate::raw::truncate_py_bytes(bytes.bind(py).clone(), self.transferred() as usize)
                    .into_py_any(py)
            }
            (output, None) => output.into_python_object(py),
        }
    }

    /// Cancels the call if it is running. A change that the call has already sent to the cluster
    /// may still take effect. A call that has ended keeps its result.
    fn cancel(&self) {
        let Some(state) = self.future_or_result.get() else { return };
        let mut state = lock(state);
        if matches!(*state, CallState::Running(_)) {
            let _runtime = self.process_runtime.runtime().enter();
            *state = CallState::Empty;
            drop(state);
            if let Some(task) = lock(&self.task_abort_handle).as_ref().and_then(ProcessLocal::get) {
                task.abort();
            }
        }
    }

    /// Bytes that the call has read or written so far.
    #[getter]
    fn transferred(&self) -> u64 {
        self.transferred_bytes.as_ref().map_or(0, |transferred| transferred.load(Relaxed))
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.cancel();
    }
}

struct AsyncioCompletionQueue {
    event_fd: EventFd,
    /// The numbers that Python passed to `Call::start`, for the calls that have ended since the
    /// last `take`.
    completed_call_ids: Mutex<Vec<u64>>,
}

/// An eventfd that becomes readable when calls have ended. An asyncio event loop watches the
/// descriptor.
#[pyclass(frozen, module = "ebbtide._native")]
pub(crate) struct Notifier(ProcessLocal<Arc<AsyncioCompletionQueue>>);

impl Notifier {
    fn completion_queue(&self) -> PyResult<Arc<AsyncioCompletionQueue>> {
        let forked = || PyRuntimeError::new_err("this event loop belongs to the parent process");
        self.0.get().cloned().ok_or_else(forked)
    }
}

#[pymethods]
impl Notifier {
    #[new]
    fn new() -> PyResult<Self> {
        let fd = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK);
        let fd = fd.map_err(std::io::Error::from)?;
        Ok(Self(ProcessLocal::new(Arc::new(AsyncioCompletionQueue {
            event_fd: fd,
            completed_call_ids: Mutex::default(),
        }))))
    }

    fn fileno(&self) -> PyResult<i32> {
        Ok(self.completion_queue()?.event_fd.as_raw_fd())
    }

    /// Returns the ids of the calls that have ended since the last `take`. Each id is the `number`
    /// that Python passed to `Call::start`.
    fn take(&self) -> PyResult<Vec<u64>> {
        let notifier = self.completion_queue()?;
        // Read the eventfd to reset its counter. EAGAIN is harmless: it means that the counter is
        // already 0.
        let _ = notifier.event_fd.read();
        Ok(std::mem::take(&mut *lock(&notifier.completed_call_ids)))
    }
}
