//! Slows all requests of a process down together while S3 answers SlowDown.
//!
//! Requests begin one *gap* apart. A SlowDown doubles the gap, and each other answer shortens it.
//! As in TCP, the refusals of requests that were in flight together count once.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// The interval between S3 requests after the first SlowDown. It grows up to
/// `REQUEST_INTERVAL_MAX`, which allows five requests a second.
const REQUEST_INTERVAL_FIRST: Duration = Duration::from_millis(4);
const REQUEST_INTERVAL_MAX: Duration = Duration::from_millis(200);
/// Minimum interval between throttled S3 requests. A shorter interval becomes zero, which ends the
/// throttling.
const REQUEST_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// The factor by which each reply other than SlowDown shortens the interval between S3 requests.
const INTERVAL_FACTOR_AFTER_SUCCESS: f64 = 0.65;

#[derive(Debug, Default)]
pub(super) struct Throttle {
    state: Mutex<ThrottleState>,
    /// Keeps requests in order while they wait for their turn under throttling.
    queue: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct ThrottleState {
    request_interval: Duration,
    /// Counts how often SlowDown replies have doubled the interval between requests.
    turn: ThrottleRound,
}

/// Counts how often the interval between requests has doubled. Only a request that began after the
/// last doubling can double the interval again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ThrottleRound(u64);

impl Throttle {
    fn state(&self) -> MutexGuard<'_, ThrottleState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until a request may begin.
    pub(super) async fn wait_for_turn(&self) -> ThrottleRound {
        if !self.state().request_interval.is_zero() {
            let _first = self.queue.lock().await;
            let request_interval = self.state().request_interval;
            tokio::time::sleep(request_interval).await;
        }
        self.state().turn
    }

    /// Adjusts the interval between requests after a reply: doubles it after a SlowDown, and
    /// otherwise shortens it.
    pub(super) fn record_reply(&self, begun: ThrottleRound, throttled: bool) {
        let mut state = self.state();
        if !throttled {
            let shorter = state.request_interval.mul_f64(INTERVAL_FACTOR_AFTER_SUCCESS);
            state.request_interval =
                if shorter < REQUEST_INTERVAL_MIN { Duration::ZERO } else { shorter };
        } else if begun == state.turn {
            state.request_interval =
                (state.request_interval * 2).clamp(REQUEST_INTERVAL_FIRST, REQUEST_INTERVAL_MAX);
            state.turn.0 += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gap_grows_once_for_a_burst_and_ends_with_good_answers() {
        let throttle = Throttle::default();
        (0..64).for_each(|_| throttle.record_reply(ThrottleRound(0), true));
        assert_eq!(throttle.state().request_interval, REQUEST_INTERVAL_FIRST);
        (1..20).for_each(|turn| throttle.record_reply(ThrottleRound(turn), true));
        assert_eq!(throttle.state().request_interval, REQUEST_INTERVAL_MAX);
        (0..13).for_each(|_| throttle.record_reply(ThrottleRound(20), false));
        assert_eq!(throttle.state().request_interval, Duration::ZERO);
    }
}
