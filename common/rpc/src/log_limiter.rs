//! Limits the rate of log lines that unauthenticated peers can cause. Each kind is logged once in
//! ten seconds, with the number of lines that were omitted.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

const PAUSE: Duration = Duration::from_secs(10);

/// The rate limit of one kind of log line.
#[derive(Debug, Default)]
pub struct LogLimiter(Mutex<LimiterState>);

#[derive(Debug, Default)]
struct LimiterState {
    last: Option<Instant>,
    omitted: u64,
}

impl LogLimiter {
    /// Decides whether a line may be logged now. If so, returns the number of lines that were
    /// omitted since the last logged line.
    pub fn due(&self) -> Option<u64> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if state.last.is_some_and(|last| last.elapsed() < PAUSE) {
            state.omitted += 1;
            return None;
        }
        state.last = Some(Instant::now());
        Some(std::mem::take(&mut state.omitted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_a_flood_of_lines_one_is_written_and_the_others_are_counted() {
        let lines = LogLimiter::default();
        assert_eq!(lines.due(), Some(0));
        assert!((0..1000).all(|_| lines.due().is_none()));
        lines.0.lock().expect("not poisoned").last = Instant::now().checked_sub(PAUSE);
        assert_eq!(lines.due(), Some(1000));
    }
}
