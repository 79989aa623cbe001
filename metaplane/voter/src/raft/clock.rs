//! The leader's clock: it follows the system's wall clock, but without the wall clock's jumps.
//!
//! Raft log entries carry this clock's time. Ages and deadlines are measured with it: how long data
//! has been dirty, until when S3 may still execute an unanswered request, and when a job expires.
//! So the clock never goes back, and a wall clock that is briefly far off doesn't make it jump.
//!
//! The clock advances with the system's monotonic clock, and adapts to the wall clock:
//! - If the wall clock is up to a second ahead, this clock follows at once.
//! - If the wall clock stays further ahead for a minute, this clock jumps forward.
//! - If the wall clock is behind, this clock runs at half speed until both agree.

use ebb_metaplane_protocol::UnixNanos;
use ebb_rpc::Mutex;
use ebb_rpc::host::process_local;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// The largest forward jump of the system's wall clock, in nanoseconds, that [`SteadyClock`]
/// follows at once. A larger jump may be an error that is soon corrected.
const IMMEDIATE_CLOCK_STEP_MAX_NS: i64 = 1_000_000_000;
/// How long the system's wall clock must stay far ahead before [`SteadyClock`] jumps forward to
/// match it. "Far" means more than [`IMMEDIATE_CLOCK_STEP_MAX_NS`].
const DELAY_BEFORE_LARGE_CLOCK_STEP: Duration = Duration::from_secs(60);

/// The state of the leader's clock, which smooths out jumps of the wall clock. It reads no clock
/// itself; the caller passes the times.
#[derive(Debug)]
struct SteadyClock {
    /// The time that this clock last returned, in nanoseconds since 1970.
    last_returned_ns: i64,
    /// The monotonic time at which this clock was last advanced, counted from its first use in this
    /// process.
    uptime_at_last_tick: Duration,
    /// The monotonic time at which the wall clock got more than [`IMMEDIATE_CLOCK_STEP_MAX_NS`]
    /// ahead of this clock. `None` while the wall clock isn't that far ahead.
    wall_clock_ahead_since_uptime: Option<Duration>,
}

impl SteadyClock {
    /// Advances this clock and returns the current time, in nanoseconds since 1970. The caller
    /// passes the current readings of the system's wall clock (`wall_clock_ns`) and monotonic clock
    /// (`uptime`).
    fn tick_and_get_unix_ns(&mut self, wall_clock_ns: i64, uptime: Duration) -> i64 {
        let passed = i64::try_from(uptime.saturating_sub(self.uptime_at_last_tick).as_nanos())
            .unwrap_or(i64::MAX);
        self.uptime_at_last_tick = self.uptime_at_last_tick.max(uptime);
        let steady = self.last_returned_ns.saturating_add(passed);
        let ahead = wall_clock_ns.saturating_sub(steady);
        if ahead <= IMMEDIATE_CLOCK_STEP_MAX_NS {
            self.wall_clock_ahead_since_uptime = None;
            self.last_returned_ns = if ahead < 0 {
                wall_clock_ns.max(self.last_returned_ns + passed / 2)
            } else {
                wall_clock_ns
            };
            return self.last_returned_ns;
        }
        let since = *self.wall_clock_ahead_since_uptime.get_or_insert(uptime);
        let lasts = uptime.saturating_sub(since) >= DELAY_BEFORE_LARGE_CLOCK_STEP;
        self.last_returned_ns = if lasts { wall_clock_ns } else { steady };
        self.last_returned_ns
    }
}

/// The leader's clock of this process.
struct ProcessClock {
    first_used_at: Instant,
    steady: Mutex<SteadyClock>,
}

impl Default for ProcessClock {
    fn default() -> Self {
        let steady = SteadyClock {
            last_returned_ns: wall_clock().0,
            uptime_at_last_tick: Duration::ZERO,
            wall_clock_ahead_since_uptime: None,
        };
        Self { first_used_at: Instant::now(), steady: Mutex::new(steady) }
    }
}

/// Returns the system's wall-clock time, which may jump.
pub fn wall_clock() -> UnixNanos {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    UnixNanos(i64::try_from(since.as_nanos()).unwrap_or(i64::MAX))
}

/// Returns the time of the leader's clock, which follows the wall clock but never goes back.
pub fn now() -> UnixNanos {
    let ProcessClock { first_used_at, steady } = process_local();
    let mut steady = steady.lock();
    let before_ns = steady.last_returned_ns;
    let now_ns = steady.tick_and_get_unix_ns(wall_clock().0, first_used_at.elapsed());
    debug_assert!(now_ns >= before_ns, "R81: the leader's clock goes back");
    UnixNanos(now_ns)
}

/// Sets the clock of a new leader to at least the latest time in the log.
pub fn raise_leader_clock_to(latest_log_time: UnixNanos) {
    let _ = now();
    let mut steady = process_local::<ProcessClock>().steady.lock();
    steady.last_returned_ns = steady.last_returned_ns.max(latest_log_time.0);
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: i64 = 1_000_000_000;
    const HOUR: i64 = 3_600 * S;

    /// Returns the clock's time for each second. `off` is the error of the time of day at a second.
    fn ages(begin: i64, off: impl Fn(i64) -> i64) -> Vec<i64> {
        let mut clock = SteadyClock {
            last_returned_ns: begin,
            uptime_at_last_tick: Duration::ZERO,
            wall_clock_ahead_since_uptime: None,
        };
        let advance =
            |s: i64| clock.tick_and_get_unix_ns(s * S + off(s), Duration::from_secs(s as u64)) / S;
        (0..20_000).map(advance).collect()
    }

    #[test]
    fn a_clock_that_is_wrong_for_ten_seconds_changes_no_age() {
        for wrong in [HOUR, -HOUR] {
            let last = ages(0, |s| if (100..110).contains(&s) { wrong } else { 0 });
            for (s, last) in (0..).zip(last) {
                assert!((last - s).abs() <= 5, "{last} at {s}");
            }
        }
    }

    #[test]
    fn time_goes_on_however_long_the_clock_was_ahead() {
        let last = ages(0, |s| if (100..1_000).contains(&s) { HOUR } else { 0 });
        assert_eq!(last[500], 500 + 3_600, "a lasting step is taken");
        for (s, pair) in last.windows(2).enumerate() {
            assert!(pair[0] <= pair[1], "the clock goes back at {s}");
        }
        for s in 0..19_000 {
            assert!(last[s + 10] >= last[s] + 4, "the clock stands still at {s}");
        }
        assert_eq!(last[9_000], 9_000, "right in the end");
    }

    #[test]
    fn a_new_leader_goes_on_from_the_time_in_the_log() {
        let last = ages(HOUR, |_| 0);
        assert!(last[0] == 3_600 && last[10] >= 3_604 && last[8_000] == 8_000);
    }
}
