//! Slows all requests of a process down together while S3 answers SlowDown.
//!
//! Requests begin one *gap* apart. A SlowDown doubles the gap, and each other answer shortens it.
//! As in TCP, the refusals of requests that were in flight together count once.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// The interval between S3 requests after the first SlowDown. It grows up to `GAP_MAX`, which
/// allows five requests a second.
const GAP_FIRST: Duration = Duration::from_millis(4);
const GAP_MAX: Duration = Duration::from_millis(200);
/// Minimum interval between throttled S3 requests. A shorter interval becomes zero, which ends the
/// throttling.
const GAP_MIN: Duration = Duration::from_millis(1);
/// The factor by which each reply other than SlowDown shortens the interval between S3 requests.
const SHORTER: f64 = 0.65;

#[derive(Debug, Default)]
pub(super) struct Throttle {
    state: Mutex<ThrottleState>,
    /// Keeps requests in order while they wait for their turn under throttling.
    queue: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct ThrottleState {
    gap: Duration,
    /// Counts how often SlowDown replies have doubled the interval between requests.
    turn: Round,
}

/// Counts how often the interval between requests has doubled. Only a request that began after the
/// last doubling can double the interval again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Round(u64);

impl Throttle {
    fn state(&self) -> MutexGuard<'_, ThrottleState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until a request may begin.
    pub(super) async fn turn(&self) -> Round {
        if !self.state().gap.is_zero() {
            let _first = self.queue.lock().await;
            let gap = self.state().gap;
            tokio::time::sleep(gap).await;
        }
        self.state().turn
    }

    /// Adjusts the interval between requests after a reply: doubles it after a SlowDown, and
    /// otherwise shortens it.
    pub(super) fn answered(&self, begun: Round, throttled: bool) {
        let mut state = self.state();
        if !throttled {
            let shorter = state.gap.mul_f64(SHORTER);
            state.gap = if shorter < GAP_MIN { Duration::ZERO } else { shorter };
        } else if begun == state.turn {
            state.gap = (state.gap * 2).clamp(GAP_FIRST, GAP_MAX);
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
        (0..64).for_each(|_| throttle.answered(Round(0), true));
        assert_eq!(throttle.state().gap, GAP_FIRST);
        (1..20).for_each(|turn| throttle.answered(Round(turn), true));
        assert_eq!(throttle.state().gap, GAP_MAX);
        (0..13).for_each(|_| throttle.answered(Round(20), false));
        assert_eq!(throttle.state().gap, Duration::ZERO);
    }
}
