//! Limits the rate of log lines that unauthenticated peers can cause. Each kind is logged once in
//! ten seconds, with the number of lines that were omitted.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

const LOG_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// The rate limit of one kind of log line.
#[derive(Debug, Default)]
pub struct LogLimiter(Mutex<LimiterState>);

#[derive(Debug, Default)]
struct LimiterState {
    last_logged_at: Option<Instant>,
    omitted_lines: u64,
}

impl LogLimiter {
    /// Decides whether a line may be logged now. If so, returns the number of lines that were
    /// omitted since the last logged line.
    pub fn try_log_and_take_omitted_count(&self) -> Option<u64> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if state
            .last_logged_at
            .is_some_and(|last_logged_at| last_logged_at.elapsed() < LOG_INTERVAL_MIN)
        {
            state.omitted_lines += 1;
            return None;
        }
        state.last_logged_at = Some(Instant::now());
        Some(std::mem::take(&mut state.omitted_lines))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_a_flood_of_lines_one_is_written_and_the_others_are_counted() {
        let lines = LogLimiter::default();
        assert_eq!(lines.try_log_and_take_omitted_count(), Some(0));
        assert!((0..1000).all(|_| lines.try_log_and_take_omitted_count().is_none()));
        lines.0.lock().expect("not poisoned").last_logged_at =
            Instant::now().checked_sub(LOG_INTERVAL_MIN);
        assert_eq!(lines.try_log_and_take_omitted_count(), Some(1000));
    }
}
