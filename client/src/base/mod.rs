//! Errors, limits, counters, and helpers for tasks.

pub(crate) mod begin;
pub(crate) mod budget;
pub(crate) mod config;
pub(crate) mod deadline;
pub(crate) mod error;
pub(crate) mod figures;

use ebb_metaplane_protocol::attr::Time;

/// The client's clock, in the metadata plane's format.
pub(crate) fn now() -> Time {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    Time(since.map_or(0, |d| i64::try_from(d.as_nanos()).unwrap_or(i64::MAX)))
}
