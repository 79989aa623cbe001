//! Errors, limits, counters, and small tools for tasks.
//!
//! A call gets its timeout from `config.rs`. On a FUSE thread, `begin.rs` polls the call once
//! before it becomes a task. The call takes buffer space from a `budget.rs`, and waits for locks no
//! longer than `deadline.rs` allows. Each request that it sends is counted in `stats.rs`. If the
//! call fails, `error.rs` says why, and with which errno.

pub(crate) mod begin;
pub(crate) mod budget;
pub(crate) mod config;
pub(crate) mod deadline;
pub(crate) mod error;
pub(crate) mod stats;

use ebb_metaplane_protocol::attr::UnixNanos;

/// The current wall-clock time of this machine, in nanoseconds since the Unix epoch.
pub(crate) fn now() -> UnixNanos {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    UnixNanos(since.map_or(0, |d| i64::try_from(d.as_nanos()).unwrap_or(i64::MAX)))
}
