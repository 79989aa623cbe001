//! All `unsafe` code of this crate: access to Python's memory without the GIL, and the handlers for
//! fork and SIGTERM.

#![allow(unsafe_code)]

use pyo3::buffer::PyBuffer;
use pyo3::exceptions::{PyMemoryError, PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use std::any::Any;
use std::os::fd::{IntoRawFd, OwnedFd};
use std::sync::atomic::{AtomicI32, AtomicU32, Ordering::SeqCst};

/// Keeps Python objects alive while an asynchronous `Call` accesses their memory through raw
/// pointers ([`PythonInputBuffer`] and [`PythonOutputBuffer`]).
///
/// Only the future of the `Call` that owns this value may hold these pointers. A `Call` drops its
/// future before it drops this value, so no pointer outlives its memory.
#[derive(Default)]
pub(crate) struct BorrowedPythonBuffers(Vec<Box<dyn Any + Send + Sync>>);

/// The address and length of a Python buffer whose bytes a call reads, such as the data of a put.
pub(crate) struct PythonInputBuffer(*const u8, usize);
// SAFETY: the buffer's memory doesn't move while the `BorrowedPythonBuffers` that holds the buffer
// lives, and any thread may access it.
unsafe impl Send for PythonInputBuffer {}

/// A Python buffer that a read fills from its beginning. The memory may be uninitialised.
pub(crate) struct PythonOutputBuffer {
    start: *mut u8,
    capacity: usize,
    filled_bytes: usize,
}
// SAFETY: the buffer's memory doesn't move while the `BorrowedPythonBuffers` that holds the buffer
// lives, and any thread may access it.
unsafe impl Send for PythonOutputBuffer {}

impl BorrowedPythonBuffers {
    fn keep_buffer_alive(&mut self, buffer: PyBuffer<u8>) -> PyResult<(*mut u8, usize)> {
        if !buffer.is_c_contiguous() {
            return Err(PyValueError::new_err("the buffer isn't contiguous"));
        }
        let memory = (buffer.buf_ptr().cast(), buffer.len_bytes());
        self.0.push(Box::new(buffer));
        Ok(memory)
    }

    pub(crate) fn add_input_buffer(&mut self, buffer: PyBuffer<u8>) -> PyResult<PythonInputBuffer> {
        self.keep_buffer_alive(buffer).map(|(start, len)| PythonInputBuffer(start, len))
    }

    pub(crate) fn add_output_buffer(
        &mut self,
        buffer: PyBuffer<u8>,
    ) -> PyResult<PythonOutputBuffer> {
        if buffer.readonly() {
            return Err(PyTypeError::new_err("the buffer is read-only"));
        }
        self.keep_buffer_alive(buffer).map(|(start, capacity)| PythonOutputBuffer {
            start,
            capacity,
            filled_bytes: 0,
        })
    }

    /// Allocates an uninitialised Python `bytes` of `len` bytes, and returns it with a
    /// [`PythonOutputBuffer`] for writing into it. Python code must only ever see the part that has
    /// been written.
    pub(crate) fn allocate_output_bytes(
        &mut self,
        py: Python<'_>,
        len: u64,
    ) -> PyResult<(Py<PyBytes>, PythonOutputBuffer)> {
        let too_large = || {
            PyMemoryError::new_err(format!(
                "{len} bytes don't fit into memory: read the file with open()"
            ))
        };
        let size = isize::try_from(len).map_err(|_| too_large())?;
        // SAFETY: with a null pointer the function only allocates. It returns a new reference to a
        // `bytes`, whose creator may write its `size` bytes.
        let (bytes, start) = unsafe {
            let made = pyo3::ffi::PyBytes_FromStringAndSize(std::ptr::null(), size);
            let bytes = Bound::from_owned_ptr_or_err(py, made).map_err(|_| too_large())?;
            (bytes.cast_into_unchecked::<PyBytes>(), pyo3::ffi::PyBytes_AsString(made).cast())
        };
        self.0.push(Box::new(bytes.clone().unbind()));
        Ok((
            bytes.unbind(),
            PythonOutputBuffer { start, capacity: size.unsigned_abs(), filled_bytes: 0 },
        ))
    }
}

/// Returns the first `filled_bytes` bytes of an object from
/// [`BorrowedPythonBuffers::allocate_output_bytes`]: the object itself if it is completely filled,
/// and else a copy.
pub(crate) fn truncate_py_bytes(
    bytes: Bound<'_, PyBytes>,
    filled_bytes: usize,
) -> Bound<'_, PyBytes> {
    if bytes.len().is_ok_and(|len| len == filled_bytes) {
        return bytes;
    }
    // SAFETY: a `PythonOutputBuffer` has initialised the first `filled_bytes` bytes, and `bytes`
    // lives until the copy is made.
    let part = unsafe {
        std::slice::from_raw_parts(pyo3::ffi::PyBytes_AsString(bytes.as_ptr()).cast(), filled_bytes)
    };
    PyBytes::new(bytes.py(), part)
}

impl PythonInputBuffer {
    pub(crate) fn bytes(&self) -> &[u8] {
        if self.1 == 0 {
            return &[];
        }
        // SAFETY: Python can't resize or free a buffer while it is exported. As with `os.write`,
        // the caller must not change the buffer during the call. The client library only copies the
        // bytes, and computes checksums from its own copy.
        unsafe { std::slice::from_raw_parts(self.0, self.1) }
    }
}

impl PythonOutputBuffer {
    pub(crate) fn capacity(&self) -> usize {
        self.capacity
    }

    pub(crate) fn filled_bytes(&self) -> usize {
        self.filled_bytes
    }

    /// Appends as much of `piece` as fits.
    pub(crate) fn push(&mut self, piece: &[u8]) {
        let len = piece.len().min(self.capacity - self.filled_bytes);
        if len > 0 {
            // SAFETY: the target range is inside this buffer's memory. `piece` is owned by Rust,
            // not by Python, so the two don't overlap.
            unsafe {
                self.start.add(self.filled_bytes).copy_from_nonoverlapping(piece.as_ptr(), len)
            };
        }
        self.filled_bytes += len;
    }
}

static CACHED_OWN_PID: AtomicU32 = AtomicU32::new(0);

/// Returns the id of this process. The id is cached, because each call of the library checks it
/// about ten times.
pub(crate) fn pid() -> u32 {
    CACHED_OWN_PID.load(SeqCst)
}

/// Caches the process id for [`pid`], and registers a fork handler that updates the id in each
/// forked child.
pub(crate) fn track_pid_across_forks() -> std::io::Result<()> {
    extern "C" fn cache_pid() {
        CACHED_OWN_PID.store(std::process::id(), SeqCst);
    }
    cache_pid();
    // SAFETY: the handler is async-signal-safe, and Python never unloads a module.
    match unsafe { libc::pthread_atfork(None, None, Some(cache_pid)) } {
        0 => Ok(()),
        errno => Err(std::io::Error::from_raw_os_error(errno)),
    }
}

/// The id of the process that installed the SIGTERM handler. A forked child inherits the handler,
/// and recognises by this id that the handler isn't its own.
static SIGTERM_HANDLER_PID: AtomicU32 = AtomicU32::new(0);
static SIGTERM_PIPE_FD: AtomicI32 = AtomicI32::new(-1);
/// The id of the process that has received SIGTERM, or 0. A forked child inherits the value, but
/// has another id.
static SIGTERM_RECEIVED_BY_PID: AtomicU32 = AtomicU32::new(0);

/// Whether SIGTERM has arrived, and the sessions are being ended.
pub(crate) fn has_received_sigterm() -> bool {
    let pid = SIGTERM_RECEIVED_BY_PID.load(SeqCst);
    pid != 0 && pid == std::process::id()
}

/// Ends the process as SIGTERM does without a handler.
pub(crate) fn terminate_self_by_sigterm() {
    // SAFETY: both functions are async-signal-safe, and take no pointers.
    unsafe {
        libc::signal(libc::SIGTERM, libc::SIG_DFL);
        libc::kill(libc::getpid(), libc::SIGTERM);
    }
}

extern "C" fn on_sigterm(_: libc::c_int) {
    let pid = std::process::id();
    // Normally the thread `ebb-sigterm` closes the cluster sessions before the process ends. A
    // forked child inherits this handler but not that thread, so the child ends at once. A second
    // SIGTERM also ends the process at once.
    if SIGTERM_HANDLER_PID.load(SeqCst) != pid || SIGTERM_RECEIVED_BY_PID.swap(pid, SeqCst) == pid {
        return terminate_self_by_sigterm();
    }
    // Only wake the thread that closes the cluster sessions, and don't wait for it. The thread that
    // this signal has interrupted may hold a lock that the closing needs.
    //
    // SAFETY: `write` is async-signal-safe, the byte is a constant, and `errno` is this thread's
    // own. It is restored, because the interrupted code may be about to read it.
    unsafe {
        let errno = *libc::__errno_location();
        libc::write(SIGTERM_PIPE_FD.load(SeqCst), b"!".as_ptr().cast(), 1);
        *libc::__errno_location() = errno;
    }
}

/// From now on SIGTERM writes a byte to `pipe`, whose reader must end the process. Does nothing if
/// the program handles or ignores the signal.
pub(crate) fn forward_sigterm_to_pipe(pipe: OwnedFd) {
    let ours = on_sigterm as extern "C" fn(libc::c_int) as libc::sighandler_t;
    // SAFETY: zeros are a valid `sigaction`, and the handler is async-signal-safe.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(libc::SIGTERM, std::ptr::null(), &raw mut action);
        if [libc::SIG_DFL, ours].contains(&action.sa_sigaction) {
            SIGTERM_PIPE_FD.store(pipe.into_raw_fd(), SeqCst);
            SIGTERM_HANDLER_PID.store(std::process::id(), SeqCst);
            libc::signal(libc::SIGTERM, ours);
        }
    }
}
