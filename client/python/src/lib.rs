//! The module `ebbtide._native`: the crate `ebbtide` for the Python package (docs/adr/0018).
//!
//! Each verb returns a [`call::Call`], for which Python waits or which it starts. Three rules hold:
//!
//! - Threads of the runtime never touch the interpreter. So it may end at any time.
//! - A forked child never uses or drops a value of its parent ([`process::Ours`]).
//! - A call uses Python's memory only until it is over or cancelled ([`raw`]).

mod call;
mod connection;
mod failure;
mod file;
mod process;
mod raw;

use pyo3::prelude::*;

#[pymodule]
#[pyo3(name = "_native")]
fn native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    raw::watch_forks()?;
    module.add("__version__", env!("CARGO_PKG_VERSION"))?;
    module.add_class::<call::Call>()?;
    module.add_class::<call::Bell>()?;
    module.add_class::<connection::Connection>()?;
    module.add_class::<file::Reader>()?;
    module.add_class::<file::Writer>()?;
    module.add_function(wrap_pyfunction!(connection::find, module)?)?;
    module.add_function(wrap_pyfunction!(process::disconnect_all, module)?)?;
    module.add_function(wrap_pyfunction!(process::disconnect_at_sigterm, module)?)
}
