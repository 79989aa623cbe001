//! The wall clock, for the times in tokens and bills.

/// The present time, in seconds since 1970.
pub fn now_s() -> u64 {
    std::time::SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}
