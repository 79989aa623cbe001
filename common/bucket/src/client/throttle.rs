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
/// A shorter gap is no gap.
const GAP_MIN: Duration = Duration::from_millis(1);
/// An answer that is no SlowDown shortens the gap to this share.
const SHORTER: f64 = 0.65;

#[derive(Debug, Default)]
pub(super) struct Throttle {
    state: Mutex<State>,
    /// Requests wait here, in order.
    queue: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    gap: Duration,
    /// How often the gap has grown.
    turn: Turn,
}

/// Says when a request began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Turn(u64);

impl Throttle {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until a request may begin.
    pub(super) async fn turn(&self) -> Turn {
        if !self.state().gap.is_zero() {
            let _first = self.queue.lock().await;
            let gap = self.state().gap;
            tokio::time::sleep(gap).await;
        }
        self.state().turn
    }

    /// Records the end of a request.
    pub(super) fn answered(&self, begun: Turn, throttled: bool) {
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
        (0..64).for_each(|_| throttle.answered(Turn(0), true));
        assert_eq!(throttle.state().gap, GAP_FIRST);
        (1..20).for_each(|turn| throttle.answered(Turn(turn), true));
        assert_eq!(throttle.state().gap, GAP_MAX);
        (0..13).for_each(|_| throttle.answered(Turn(20), false));
        assert_eq!(throttle.state().gap, Duration::ZERO);
    }
}
