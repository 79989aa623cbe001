//! The leader's clock: like the system's wall clock, but without its jumps.
//!
//! Log entries carry this clock's time, and ages are measured with it: how long data is dirty,
//! until when a lost request may be applied, until when a job is held. So the clock never goes
//! back, and ignores a wall clock that is an hour ahead for ten seconds. It runs with the system's
//! monotonic clock, and adapts to the wall clock: if the wall clock stays ahead for a minute, this
//! clock jumps forward. If the wall clock is behind, this clock runs at half speed until both
//! agree.

use ebb_metaplane_protocol::Time;
use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// If the wall clock is ahead of the leader's clock by at most this many nanoseconds, the leader's
/// clock follows at once.
const IMMEDIATE_JUMP_MAX_NS: i64 = 1_000_000_000;
/// If the wall clock is more than [`IMMEDIATE_JUMP_MAX_NS`] ahead, the leader's clock jumps forward
/// only after that has lasted for this long.
const LARGE_JUMP_DELAY: Duration = Duration::from_secs(60);

/// The state of the leader's clock, which smooths out jumps of the wall clock. It reads no clock
/// itself; the caller passes the times.
#[derive(Debug)]
struct SteadyClock {
    /// The time that this clock last returned, in nanoseconds since 1970.
    last_returned_ns: i64,
    /// The monotonic time of the last reading, counted from the clock's first use in this process.
    last_read_at: Duration,
    /// The monotonic time since which the wall clock has been far ahead of this clock, if it is.
    wall_clock_ahead_since: Option<Duration>,
}

impl SteadyClock {
    /// Advances the clock to the monotonic time `at`, and returns its time. The result and `day`,
    /// the system's wall-clock time, are in nanoseconds since 1970.
    fn advance(&mut self, day: i64, at: Duration) -> i64 {
        let passed =
            i64::try_from(at.saturating_sub(self.last_read_at).as_nanos()).unwrap_or(i64::MAX);
        self.last_read_at = self.last_read_at.max(at);
        let steady = self.last_returned_ns.saturating_add(passed);
        let ahead = day.saturating_sub(steady);
        if ahead <= IMMEDIATE_JUMP_MAX_NS {
            self.wall_clock_ahead_since = None;
            self.last_returned_ns =
                if ahead < 0 { day.max(self.last_returned_ns + passed / 2) } else { day };
            return self.last_returned_ns;
        }
        let since = *self.wall_clock_ahead_since.get_or_insert(at);
        let lasts = at.saturating_sub(since) >= LARGE_JUMP_DELAY;
        self.last_returned_ns = if lasts { day } else { steady };
        self.last_returned_ns
    }
}

static CLOCK: LazyLock<(Instant, Mutex<SteadyClock>)> = LazyLock::new(|| {
    let steady = SteadyClock {
        last_returned_ns: wall_clock().0,
        last_read_at: Duration::ZERO,
        wall_clock_ahead_since: None,
    };
    (Instant::now(), Mutex::new(steady))
});

/// Returns the system's wall-clock time, which may jump.
pub fn wall_clock() -> Time {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Time(i64::try_from(since.as_nanos()).unwrap_or(i64::MAX))
}

/// Returns the time of the leader's clock, which follows the wall clock but never goes back.
pub fn now() -> Time {
    let (begun, steady) = &*CLOCK;
    let mut steady = steady.lock().unwrap_or_else(PoisonError::into_inner);
    Time(steady.advance(wall_clock().0, begun.elapsed()))
}

/// Sets the clock of a new leader to at least the latest time in the log.
pub fn advance_to_at_least(stamped: Time) {
    let _ = now();
    let mut steady = CLOCK.1.lock().unwrap_or_else(PoisonError::into_inner);
    steady.last_returned_ns = steady.last_returned_ns.max(stamped.0);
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
            last_read_at: Duration::ZERO,
            wall_clock_ahead_since: None,
        };
        let advance = |s: i64| clock.advance(s * S + off(s), Duration::from_secs(s as u64)) / S;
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
