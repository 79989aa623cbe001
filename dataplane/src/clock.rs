//! The clock of a data node: CLOCK_BOOTTIME, which also counts while the machine sleeps, so that no
//! lease outlives a pause (I5).

use ebb_metaplane_protocol::UnixNanos;
use nix::time::{ClockId, clock_gettime};

/// Milliseconds since boot.
pub(crate) fn now_ms() -> u64 {
    match clock_gettime(ClockId::CLOCK_BOOTTIME) {
        Ok(t) => t.tv_sec() as u64 * 1000 + t.tv_nsec() as u64 / 1_000_000,
        // This error can't happen: every kernel with io_uring has this clock. If it does, returning
        // the maximum time makes every lease count as expired.
        Err(_) => u64::MAX,
    }
}

/// Returns the wall-clock time. Heartbeats carry it, so that the metadata plane can report nodes
/// whose clock is wrong.
pub(crate) fn wall_clock_time() -> UnixNanos {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    UnixNanos(since.map_or(0, |t| i64::try_from(t.as_nanos()).unwrap_or(i64::MAX)))
}
