//! The clock by which a data node times its lease: CLOCK_BOOTTIME. This clock also counts while the
//! machine is suspended, so a node that resumes doesn't go on serving under a lease that has
//! expired meanwhile (I5).

use ebb_metaplane_protocol::UnixNanos;
use nix::time::{ClockId, clock_gettime};

/// Milliseconds since boot.
pub(crate) fn now_ms() -> u64 {
    match clock_gettime(ClockId::CLOCK_BOOTTIME) {
        Ok(t) => t.tv_sec() as u64 * 1000 + t.tv_nsec() as u64 / 1_000_000,
        // `clock_gettime` should never fail here, because every kernel with io_uring has
        // CLOCK_BOOTTIME. If it fails anyway, return the maximum time, so that every lease counts
        // as expired.
        Err(_) => u64::MAX,
    }
}

/// Returns the wall-clock time. Heartbeats carry it, so that the metadata plane can report nodes
/// whose clock is wrong.
pub(crate) fn wall_clock_time() -> UnixNanos {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    UnixNanos(since.map_or(0, |t| i64::try_from(t.as_nanos()).unwrap_or(i64::MAX)))
}
