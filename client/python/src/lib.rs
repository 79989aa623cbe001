//! The module `ebbtide._native`: the crate `ebbtide` for the Python package (docs/adr/0018).
//!
//! The path of one `get`:
//!
//! 1. Python calls a method of `Connection` (`connection.rs`). The method takes this process's
//!    tokio runtime from `process.rs`, and returns a `Call` (`call.rs`), which has not begun yet.
//! 2. Python runs the call. Blocking code waits for it on the calling thread, without the GIL. Code
//!    that uses asyncio starts it on the tokio runtime, and a `Notifier` wakes the event loop when
//!    the call has ended.
//! 3. The call connects, if it is the first in this process, and opens the file. It returns a small
//!    file as `bytes`, and a large one as a `Reader` (`file.rs`).
//! 4. A further call of the `Reader` writes straight into Python's memory, through `raw.rs`.
//! 5. `failure.rs` turns an error into Python's exception.
//!
//! Three rules hold:
//!
//! - Threads of the runtime never touch the interpreter. So the interpreter may exit at any time.
//! - A forked child never uses or drops a value of its parent ([`process::ProcessLocal`]).
//! - A call uses Python's memory only until the call has ended or is cancelled ([`raw`]).

mod call;
mod connection;
mod failure;
mod file;
mod process;
mod raw;
mod url;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use std::time::Duration;

/// Parses a size such as "1GiB" into bytes. Raises `ValueError` for another text.
#[pyfunction]
fn parse_bytes(text: &str) -> PyResult<u64> {
    ebb_values::parse_bytes(text).map_err(|why| PyValueError::new_err(format!("{text:?}: {why}")))
}

/// Parses a duration such as "5s" into seconds. Raises `ValueError` for another text.
#[pyfunction]
fn parse_seconds(text: &str) -> PyResult<f64> {
    let duration = ebb_values::parse_duration(text, Some(Duration::from_secs(1)));
    Ok(duration.map_err(|why| PyValueError::new_err(format!("{text:?}: {why}")))?.as_secs_f64())
}

#[pymodule]
#[pyo3(name = "_native")]
fn native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    raw::track_pid_across_forks()?;
    module.add("__version__", env!("CARGO_PKG_VERSION"))?;
    module.add_class::<call::Call>()?;
    module.add_class::<call::Notifier>()?;
    module.add_class::<connection::Connection>()?;
    module.add_class::<file::Reader>()?;
    module.add_class::<file::Writer>()?;
    module.add_function(wrap_pyfunction!(parse_bytes, module)?)?;
    module.add_function(wrap_pyfunction!(parse_seconds, module)?)?;
    module.add_function(wrap_pyfunction!(connection::find, module)?)?;
    module.add_function(wrap_pyfunction!(process::disconnect_all, module)?)?;
    module.add_function(wrap_pyfunction!(process::disconnect_at_sigterm, module)?)
}
