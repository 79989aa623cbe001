//! The leader's clock: like the machine's clock, but without its jumps.
//!
//! Log entries carry its time, and ages are measured with it: how long data is dirty, until when a
//! lost request may be applied, until when a job is held. So it never goes back, and ignores
//! a machine whose clock is an hour ahead for ten seconds. It runs with the machine's monotonic
//! clock, and adapts to the time of day: if that stays ahead for a minute, the clock jumps to it.
//! If it is behind, this clock runs at half speed until both agree.

use ebb_metaplane_protocol::Time;
use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// A step forward up to this length is taken at once.
const STEP_NS: i64 = 1_000_000_000;
/// A longer step is taken after it has lasted for this time.
const LASTING: Duration = Duration::from_secs(60);

/// The state of this clock. Its caller passes the times.
#[derive(Debug)]
struct Steady {
    /// The last returned time.
    told: i64,
    /// The monotonic time of that, since the start.
    at: Duration,
    /// Since when the time of day has been far ahead.
    ahead_since: Option<Duration>,
}

impl Steady {
    /// Returns the time. `day` is the machine's time of day, in nanoseconds since 1970.
    fn tell(&mut self, day: i64, at: Duration) -> i64 {
        let passed = i64::try_from(at.saturating_sub(self.at).as_nanos()).unwrap_or(i64::MAX);
        self.at = self.at.max(at);
        let steady = self.told.saturating_add(passed);
        let ahead = day.saturating_sub(steady);
        if ahead <= STEP_NS {
            self.ahead_since = None;
            self.told = if ahead < 0 { day.max(self.told + passed / 2) } else { day };
            return self.told;
        }
        let since = *self.ahead_since.get_or_insert(at);
        let lasts = at.saturating_sub(since) >= LASTING;
        self.told = if lasts { day } else { steady };
        self.told
    }
}

static CLOCK: LazyLock<(Instant, Mutex<Steady>)> = LazyLock::new(|| {
    let steady = Steady { told: day().0, at: Duration::ZERO, ahead_since: None };
    (Instant::now(), Mutex::new(steady))
});

/// The machine's time of day.
pub fn day() -> Time {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Time(i64::try_from(since.as_nanos()).unwrap_or(i64::MAX))
}

/// The leader's clock.
pub fn now() -> Time {
    let (begun, steady) = &*CLOCK;
    let mut steady = steady.lock().unwrap_or_else(PoisonError::into_inner);
    Time(steady.tell(day().0, begun.elapsed()))
}

/// Sets the clock of a new leader to at least the latest time in the log.
pub fn begin_at(stamped: Time) {
    let _ = now();
    let mut steady = CLOCK.1.lock().unwrap_or_else(PoisonError::into_inner);
    steady.told = steady.told.max(stamped.0);
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: i64 = 1_000_000_000;
    const HOUR: i64 = 3_600 * S;

    /// Returns the clock's time for each second. `off` is the error of the time of day at a second.
    fn ages(begin: i64, off: impl Fn(i64) -> i64) -> Vec<i64> {
        let mut clock = Steady { told: begin, at: Duration::ZERO, ahead_since: None };
        let tell = |s: i64| clock.tell(s * S + off(s), Duration::from_secs(s as u64)) / S;
        (0..20_000).map(tell).collect()
    }

    #[test]
    fn a_clock_that_is_wrong_for_ten_seconds_changes_no_age() {
        for wrong in [HOUR, -HOUR] {
            let told = ages(0, |s| if (100..110).contains(&s) { wrong } else { 0 });
            for (s, told) in (0..).zip(told) {
                assert!((told - s).abs() <= 5, "{told} at {s}");
            }
        }
    }

    #[test]
    fn time_goes_on_however_long_the_clock_was_ahead() {
        let told = ages(0, |s| if (100..1_000).contains(&s) { HOUR } else { 0 });
        assert_eq!(told[500], 500 + 3_600, "a lasting step is taken");
        for (s, pair) in told.windows(2).enumerate() {
            assert!(pair[0] <= pair[1], "the clock goes back at {s}");
        }
        for s in 0..19_000 {
            assert!(told[s + 10] >= told[s] + 4, "the clock stands still at {s}");
        }
        assert_eq!(told[9_000], 9_000, "right in the end");
    }

    #[test]
    fn a_new_leader_goes_on_from_the_time_in_the_log() {
        let told = ages(HOUR, |_| 0);
        assert!(told[0] == 3_600 && told[10] >= 3_604 && told[8_000] == 8_000);
    }
}
