//! Slows all S3 requests of a process down while S3 answers SlowDown.
//!
//! The throttle enforces a delay between the starts of any two requests. A SlowDown doubles the
//! delay, and each other reply shortens it. As in TCP's congestion control, several SlowDowns for
//! requests that were in flight together double the delay only once.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// The interval between S3 requests after the first SlowDown. It grows up to
/// `THROTTLE_DELAY_MAX`, which allows five requests a second.
const THROTTLE_DELAY_INITIAL: Duration = Duration::from_millis(4);
const THROTTLE_DELAY_MAX: Duration = Duration::from_millis(200);
/// Minimum delay between throttled S3 requests. When successful replies have shortened the delay to
/// less than this, throttling ends.
const THROTTLE_DELAY_MIN: Duration = Duration::from_millis(1);
/// The factor by which each reply other than SlowDown shortens the interval between S3 requests.
const THROTTLE_DELAY_DECAY_FACTOR: f64 = 0.65;

#[derive(Debug, Default)]
pub(super) struct SlowDownThrottle {
    state: Mutex<ThrottleState>,
    /// Keeps requests in order while they wait for their turn under throttling.
    waiter_order_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct ThrottleState {
    delay_between_requests: Duration,
    /// Counts how often SlowDown replies have doubled the interval between requests.
    backoff_epoch: BackoffEpoch,
}

/// A counter that rises each time a SlowDown doubles the delay between S3 requests. Each request
/// notes the value at its start. Its SlowDown doubles the delay only if the value is still the
/// same, so concurrent requests cause just one doubling.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct BackoffEpoch(u64);

impl SlowDownThrottle {
    fn state(&self) -> MutexGuard<'_, ThrottleState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_active(&self) -> bool {
        !self.state().delay_between_requests.is_zero()
    }

    /// Waits until a request may begin.
    pub(super) async fn wait_for_turn(&self) -> BackoffEpoch {
        if self.is_active() {
            let _first = self.waiter_order_lock.lock().await;
            let request_interval = self.state().delay_between_requests;
            tokio::time::sleep(request_interval).await;
        }
        self.state().backoff_epoch
    }

    /// Adjusts the interval between requests after a reply: doubles it after a SlowDown, and
    /// otherwise shortens it.
    pub(super) fn adjust_delay_after_reply(&self, begun: BackoffEpoch, throttled: bool) {
        let mut state = self.state();
        if !throttled {
            let shorter = state.delay_between_requests.mul_f64(THROTTLE_DELAY_DECAY_FACTOR);
            state.delay_between_requests =
                if shorter < THROTTLE_DELAY_MIN { Duration::ZERO } else { shorter };
        } else if begun == state.backoff_epoch {
            state.delay_between_requests = (state.delay_between_requests * 2)
                .clamp(THROTTLE_DELAY_INITIAL, THROTTLE_DELAY_MAX);
            state.backoff_epoch.0 += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gap_grows_once_for_a_burst_and_ends_with_good_answers() {
        let throttle = SlowDownThrottle::default();
        (0..64).for_each(|_| throttle.adjust_delay_after_reply(BackoffEpoch(0), true));
        assert_eq!(throttle.state().delay_between_requests, THROTTLE_DELAY_INITIAL);
        (1..20).for_each(|turn| throttle.adjust_delay_after_reply(BackoffEpoch(turn), true));
        assert_eq!(throttle.state().delay_between_requests, THROTTLE_DELAY_MAX);
        (0..13).for_each(|_| throttle.adjust_delay_after_reply(BackoffEpoch(20), false));
        assert_eq!(throttle.state().delay_between_requests, Duration::ZERO);
    }
}
