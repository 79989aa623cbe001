//! Files that are open for reading or writing. Each call takes an explicit offset; the Python code
//! tracks the file position.

use crate::call::{ByteCounter, Call, IntoPythonResult};
use crate::failure::{CallError, Result};
use crate::process::{ProcessLocal, ProcessRuntime};
use crate::raw::{BorrowedPythonBuffers, PythonOutputBuffer};
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The start and end of a byte range, as in a Python slice: a negative value counts from the end of
/// the file.
#[derive(Clone, Copy)]
pub(crate) struct SliceBounds(pub(crate) Option<i64>, pub(crate) Option<i64>);

impl SliceBounds {
    pub(crate) fn to_byte_range(self, size: u64) -> Range<u64> {
        let offset = |at: i64| match u64::try_from(at) {
            Ok(at) => at.min(size),
            Err(_) => size.saturating_sub(at.unsigned_abs()),
        };
        let start = self.0.map_or(0, offset);
        start..self.1.map_or(size, offset).max(start)
    }
}

fn opened_before_fork_error() -> PyErr {
    PyValueError::new_err("the parent process has opened this file: open it again after the fork")
}

/// A file that is open for reading.
#[pyclass(frozen, module = "ebbtide._native")]
pub(crate) struct Reader {
    process_runtime: &'static ProcessRuntime,
    file: ProcessLocal<Arc<ebbtide::Reader>>,
    meta: ebbtide::Meta,
}

impl Reader {
    pub(crate) fn new(process_runtime: &'static ProcessRuntime, file: ebbtide::Reader) -> Self {
        Self { process_runtime, meta: file.meta().clone(), file: ProcessLocal::new(Arc::new(file)) }
    }

    /// Prepares a read of the file from `offset` into the Python buffer `sink`. Python runs the
    /// returned `Call`. The read stops when the buffer is full or the file ends.
    fn read_into_sink(
        &self,
        offset: u64,
        mut sink: PythonOutputBuffer,
        buffers: BorrowedPythonBuffers,
    ) -> PyResult<Call> {
        let file = self.file.get().cloned().ok_or_else(opened_before_fork_error)?;
        let range = offset..offset.saturating_add(sink.capacity() as u64);
        let transferred = ByteCounter::default();
        let counter = Arc::clone(&transferred);
        let call = Call::new(self.process_runtime, async move {
            let take = |piece: &[u8]| {
                sink.push(piece);
                counter.store(sink.filled_bytes() as u64, Relaxed);
            };
            file.read_pieces(range, take).await?;
            Ok(sink.filled_bytes() as u64)
        });
        Ok(call.with_borrowed_buffers(buffers, transferred))
    }
}

#[pymethods]
impl Reader {
    #[getter]
    fn meta(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        Box::new(self.meta.clone()).into_python_object(py)
    }

    /// Whether this process opened the file. False in a forked child, which can't use the file.
    #[getter]
    fn is_of_this_process(&self) -> bool {
        self.file.get().is_some()
    }

    /// Prepares a read of at most `length` bytes from `offset`. Python runs the returned `Call`,
    /// and gets a new `bytes`.
    fn read(&self, py: Python<'_>, offset: u64, length: u64) -> PyResult<Call> {
        let mut buffers = BorrowedPythonBuffers::default();
        let (bytes, sink) =
            buffers.allocate_output_bytes(py, length.min(self.meta.size.saturating_sub(offset)))?;
        Ok(self.read_into_sink(offset, sink, buffers)?.with_result_bytes(bytes))
    }

    /// Prepares a read of the file from `offset` into `buffer`. Python runs the returned `Call`,
    /// and gets the number of bytes read.
    fn read_into(&self, offset: u64, buffer: PyBuffer<u8>) -> PyResult<Call> {
        let mut buffers = BorrowedPythonBuffers::default();
        self.read_into_sink(offset, buffers.add_output_buffer(buffer)?, buffers)
    }

    /// Prepares fetching the whole file into the local cache. Python runs the returned `Call`, and
    /// gets an `mmap.mmap`, or `None` if the cache keeps no such file whole.
    fn map(&self) -> PyResult<Call> {
        let file = self.file.get().cloned().ok_or_else(opened_before_fork_error)?;
        Ok(Call::new(self.process_runtime, async move { Ok(file.cached_file().await?) }))
    }
}

/// A new file, which gets its name at `finish`. Dropping the writer before that discards the file.
#[pyclass(frozen, module = "ebbtide._native")]
pub(crate) struct Writer {
    process_runtime: &'static ProcessRuntime,
    /// The file being written; `None` after `finish`. Each write holds the read lock, so `finish`
    /// waits for running writes.
    file: ProcessLocal<Arc<tokio::sync::RwLock<Option<ebbtide::Writer>>>>,
}

impl Writer {
    pub(crate) fn new(process_runtime: &'static ProcessRuntime, file: ebbtide::Writer) -> Self {
        Self { process_runtime, file: ProcessLocal::new(Arc::new(Some(file).into())) }
    }
}

fn require_open_file<T>(file: Option<T>) -> Result<T> {
    file.ok_or_else(|| CallError::Value("the file is closed".into()))
}

#[pymethods]
impl Writer {
    /// Whether this process opened the file. False in a forked child, which can't use the file.
    #[getter]
    fn is_of_this_process(&self) -> bool {
        self.file.get().is_some()
    }

    fn write(&self, offset: u64, data: PyBuffer<u8>) -> PyResult<Call> {
        let file = self.file.get().cloned().ok_or_else(opened_before_fork_error)?;
        let (mut buffers, transferred) = (BorrowedPythonBuffers::default(), ByteCounter::default());
        let (data, counter) = (buffers.add_input_buffer(data)?, Arc::clone(&transferred));
        let call = Call::new(self.process_runtime, async move {
            let (file, data) = (file.read().await, data.bytes());
            require_open_file(file.as_ref())?.write_at(offset, data).await?;
            counter.store(data.len() as u64, Relaxed);
            Ok(())
        });
        Ok(call.with_borrowed_buffers(buffers, transferred))
    }

    fn finish(&self) -> PyResult<Call> {
        let file = self.file.get().cloned().ok_or_else(opened_before_fork_error)?;
        Ok(Call::new(self.process_runtime, async move {
            let file = require_open_file(file.write().await.take())?;
            Ok(file.finish().await?)
        }))
    }
}
