//! Slows all requests of a process down together while S3 answers SlowDown.
//!
//! Requests begin one *gap* apart. A SlowDown doubles the gap, and each other answer shortens it.
//! As in TCP, the refusals of requests that were in flight together count once.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// The gap after the first SlowDown, and the longest one: five requests a second.
const GAP_FIRST: Duration = Duration::from_millis(4);
const GAP_MAX: Duration = Duration::from_millis(200);
/// A gap below this becomes zero, which ends the throttling.
const GAP_MIN: Duration = Duration::from_millis(1);
/// Each reply other than SlowDown multiplies the gap by this.
const SHORTER: f64 = 0.65;

#[derive(Debug, Default)]
pub(super) struct Throttle {
    state: Mutex<ThrottleState>,
    /// Requests wait here, in order.
    queue: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct ThrottleState {
    gap: Duration,
    /// How often the gap has grown.
    turn: Round,
}

/// Counts how often the gap has grown. Only a request that began in the current round can make it
/// grow again.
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

    /// Records the end of a request.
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
