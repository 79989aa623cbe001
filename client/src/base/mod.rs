//! The client's basic tools: errors, limits, counters, and helpers for async tasks.
//!
//! - `config.rs`: the limits and timeouts.
//! - `begin.rs`: polls a future once on the calling FUSE thread, before the future becomes a tokio
//!   task.
//! - `budget.rs`: the limits on the memory of buffers.
//! - `scale.rs`: the factor by which these limits grow on a large machine.
//! - `turns.rs`: the order of concurrent reads of many files.
//! - `deadline.rs`: locks an async mutex with a deadline.
//! - `backoff.rs`: the pause after the metadata plane has refused inline data.
//! - `stats.rs`: counts the requests that the client sends.
//! - `error.rs`: the errors of the client's calls, each with its errno.

pub(crate) mod backoff;
pub(crate) mod begin;
pub(crate) mod budget;
pub(crate) mod config;
pub(crate) mod deadline;
pub(crate) mod error;
pub(crate) mod scale;
pub(crate) mod stats;
pub(crate) mod turns;

use ebb_metaplane_protocol::attr::UnixNanos;

/// The current wall-clock time of this machine, in nanoseconds since the Unix epoch.
pub(crate) fn now() -> UnixNanos {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    UnixNanos(since.map_or(0, |d| i64::try_from(d.as_nanos()).unwrap_or(i64::MAX)))
}
