//! Converts the errors of the Rust library to Python exceptions.

use ebbtide::{Error, ErrorKind};
use pyo3::exceptions::{PyOSError, PyRuntimeError, PyValueError};
use pyo3::prelude::*;

pyo3::import_exception!(ebbtide._types, ChangedError);
pyo3::import_exception!(ebbtide._types, UnknownResultError);

pub(crate) type Result<T> = std::result::Result<T, CallError>;

/// Why a call failed. It has no Python objects, so any thread may make and drop it.
#[derive(Clone)]
pub(crate) enum CallError {
    Library(Error),
    /// Becomes a Python `OSError` with this errno and message. The errno selects the subclass.
    Os(i32, String),
    /// Becomes a Python `ValueError` with this message.
    Value(String),
    Panic,
}

impl From<Error> for CallError {
    fn from(e: Error) -> Self {
        Self::Library(e)
    }
}

impl From<CallError> for PyErr {
    fn from(failure: CallError) -> Self {
        let e = match failure {
            CallError::Library(e) => e,
            CallError::Os(errno, text) => return PyOSError::new_err((errno, text)),
            CallError::Value(text) => return PyValueError::new_err(text),
            CallError::Panic => {
                return PyRuntimeError::new_err(
                    "a bug in ebbtide: please report it, with the message on standard error",
                );
            }
        };
        let (errno, advice) = match e.kind() {
            ErrorKind::Changed => {
                let text = format!("{e}; the file has changed: read it again");
                return ChangedError::new_err((libc::ESTALE, text));
            }
            ErrorKind::MayHaveHappened => {
                let text = format!("{e}; look at the file before you repeat the call");
                return UnknownResultError::new_err((libc::EIO, text));
            }
            ErrorKind::NoCluster if e.errno() == libc::ENOTCONN => (libc::ECONNREFUSED, ""),
            ErrorKind::Unavailable => (libc::ETIMEDOUT, "; see `ebb status`, then repeat the call"),
            ErrorKind::Denied => (libc::EACCES, "; `ebb token create` makes a token"),
            ErrorKind::CrossDevice => (libc::EXDEV, "; use copy(), or keep() of a job"),
            _ => (e.errno(), ""),
        };
        PyOSError::new_err((errno, format!("{e}{advice}")))
    }
}
