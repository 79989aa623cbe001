//! Open files. Python keeps their positions.

use crate::call::{Call, Moved, Output};
use crate::failure::{Failure, Result};
use crate::process::{Ours, Process};
use crate::raw::{Lender, Sink};
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The bounds of a slice: negative ones count from the end.
#[derive(Clone, Copy)]
pub(crate) struct Span(pub(crate) Option<i64>, pub(crate) Option<i64>);

impl Span {
    pub(crate) fn within(self, size: u64) -> Range<u64> {
        let place = |at: i64| match u64::try_from(at) {
            Ok(at) => at.min(size),
            Err(_) => size.saturating_sub(at.unsigned_abs()),
        };
        let start = self.0.map_or(0, place);
        start..self.1.map_or(size, place).max(start)
    }
}

fn of_the_parent() -> PyErr {
    PyValueError::new_err("the parent process has opened this file: open it again after the fork")
}

#[pyclass(frozen, module = "ebbtide._native")]
pub(crate) struct Reader {
    process: &'static Process,
    file: Ours<Arc<ebbtide::Reader>>,
    meta: ebbtide::Meta,
}

impl Reader {
    pub(crate) fn new(process: &'static Process, file: ebbtide::Reader) -> Self {
        Self { process, meta: file.meta().clone(), file: Ours::new(Arc::new(file)) }
    }

    fn fill(&self, offset: u64, mut sink: Sink, lender: Lender) -> PyResult<Call> {
        let file = self.file.get().cloned().ok_or_else(of_the_parent)?;
        let range = offset..offset.saturating_add(sink.room() as u64);
        let moved = Moved::default();
        let counted = Arc::clone(&moved);
        let call = Call::new(self.process, async move {
            let take = |piece: &[u8]| {
                sink.push(piece);
                counted.store(sink.filled() as u64, Relaxed);
            };
            file.read_pieces(range, take).await?;
            Ok(sink.filled() as u64)
        });
        Ok(call.transferring(lender, moved))
    }
}

#[pymethods]
impl Reader {
    #[getter]
    fn meta(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        Box::new(self.meta.clone()).object(py)
    }

    /// False in a forked child.
    #[getter]
    fn is_ours(&self) -> bool {
        self.file.get().is_some()
    }

    /// The result is a new `bytes` of at most `length` bytes.
    fn read(&self, py: Python<'_>, offset: u64, length: u64) -> PyResult<Call> {
        let mut lender = Lender::default();
        let (bytes, sink) = lender.bytes(py, length.min(self.meta.size.saturating_sub(offset)))?;
        Ok(self.fill(offset, sink, lender)?.filling(bytes))
    }

    /// The result is the number of bytes.
    fn read_into(&self, offset: u64, buffer: PyBuffer<u8>) -> PyResult<Call> {
        let mut lender = Lender::default();
        self.fill(offset, lender.sink(buffer)?, lender)
    }
}

/// Dropping it discards the file.
#[pyclass(frozen, module = "ebbtide._native")]
pub(crate) struct Writer {
    process: &'static Process,
    /// `None` after `finish`. A write holds the lock, so `finish` waits for it.
    file: Ours<Arc<tokio::sync::RwLock<Option<ebbtide::Writer>>>>,
}

impl Writer {
    pub(crate) fn new(process: &'static Process, file: ebbtide::Writer) -> Self {
        Self { process, file: Ours::new(Arc::new(Some(file).into())) }
    }
}

fn open<T>(file: Option<T>) -> Result<T> {
    file.ok_or_else(|| Failure::Value("the file is closed".into()))
}

#[pymethods]
impl Writer {
    /// False in a forked child.
    #[getter]
    fn is_ours(&self) -> bool {
        self.file.get().is_some()
    }

    fn write(&self, offset: u64, data: PyBuffer<u8>) -> PyResult<Call> {
        let file = self.file.get().cloned().ok_or_else(of_the_parent)?;
        let (mut lender, moved) = (Lender::default(), Moved::default());
        let (data, counted) = (lender.source(data)?, Arc::clone(&moved));
        let call = Call::new(self.process, async move {
            let (file, data) = (file.read().await, data.bytes());
            open(file.as_ref())?.write_at(offset, data).await?;
            counted.store(data.len() as u64, Relaxed);
            Ok(())
        });
        Ok(call.transferring(lender, moved))
    }

    fn finish(&self) -> PyResult<Call> {
        let file = self.file.get().cloned().ok_or_else(of_the_parent)?;
        Ok(Call::new(self.process, async move {
            let file = open(file.write().await.take())?;
            Ok(file.finish().await?)
        }))
    }
}
