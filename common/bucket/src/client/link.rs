//! Fits the uploads of a process to the speed of its link to S3.
//!
//! Uploads that run together share the link. On a slow link all of them would time out, and begin
//! again. So a *window* limits the bytes in flight to what the link carries in 40 s, and the
//! timeout of an upload grows with the bytes in flight. Each large upload measures the speed.
//!
//! A few small PUTs may bypass a full window, so that they wait for no large upload (R146).

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use tokio::sync::{Notify, Semaphore, SemaphorePermit};

use crate::error::S3Error;

/// The window holds as many bytes as the link carries in this many seconds.
const WINDOW_S: f64 = 40.0;
/// The speed that is assumed at first, in bytes per second: the window then holds one part. The
/// estimate never falls below [`SPEED_MIN`].
const SPEED_INITIAL: f64 = 420_000.0;
const SPEED_MIN: f64 = 50_000.0;
/// An upload may take this many times as long as expected.
const SLACK: f64 = 4.0;
/// An upload counts as progress for this many times as long as expected.
const SENDING_SLACK: f64 = 1.5;
/// Smaller uploads don't wait for the window.
const TINY_BYTES: u64 = 64 << 10;
/// Limit of the small PUTs that bypass the window. With more, a part's share of the link would fall
/// below what [`SLACK`] allows.
const BYPASS_MAX: usize = 3;
/// An upload is used to measure the speed only if it has this many bytes, or takes
/// [`MEASURES_TIME`]. A shorter one would measure the latency.
const MEASURES_BYTES: u64 = 1 << 20;
const MEASURES_TIME: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Link {
    state: Mutex<LinkState>,
    /// Uploads wait here, in order.
    queue: tokio::sync::Mutex<()>,
    freed: Notify,
    bypass: Semaphore,
    steps: StepCounter,
}

impl Default for Link {
    fn default() -> Self {
        let (state, queue, freed, steps) = Default::default();
        Self { state, queue, freed, bypass: Semaphore::new(BYPASS_MAX), steps }
    }
}

#[derive(Debug)]
struct LinkState {
    in_flight_bytes: u64,
    bytes_per_s: f64,
    /// When the last large upload began.
    admitted: Instant,
}

impl Default for LinkState {
    fn default() -> Self {
        Self { in_flight_bytes: 0, bytes_per_s: SPEED_INITIAL, admitted: Instant::now() }
    }
}

impl LinkState {
    /// Whether the bytes in flight are probably still on their way, at the estimated speed.
    fn is_sending(&self, now: Instant) -> bool {
        let expected_s = self.in_flight_bytes as f64 / self.bytes_per_s;
        now.saturating_duration_since(self.admitted).as_secs_f64() < SENDING_SLACK * expected_s
    }
}

/// Counts the progress of uploads. Bytes that follow a failure don't count: they may be refused
/// again.
#[derive(Clone, Debug, Default)]
pub(super) struct StepCounter(Arc<(AtomicU64, AtomicBool)>);

impl StepCounter {
    pub(super) fn step(&self) {
        let (steps, failed) = &*self.0;
        steps.fetch_add(u64::from(!failed.load(Ordering::Relaxed)), Ordering::Relaxed);
    }
}

/// One upload's reservation in the window. It is released when this is dropped.
pub(super) struct Reservation<'a> {
    link: &'a Link,
    bytes: u64,
    /// The bytes in flight when the upload began, including its own.
    in_flight_at_start: u64,
    begun: Instant,
    /// The permit of an upload that bypasses the window. Such an upload reserves no bytes.
    bypass: Option<SemaphorePermit<'a>>,
}

impl Link {
    fn state(&self) -> MutexGuard<'_, LinkState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn step_counter(&self) -> StepCounter {
        self.steps.clone()
    }

    /// Returns the counter of progress. Socket buffers and proxies accept many megabytes at once,
    /// and then the sender sees nothing until the reply. So the time that the link needs for those
    /// bytes counts as progress, too.
    pub(super) fn steps(&self) -> u64 {
        if self.state().is_sending(Instant::now()) {
            self.steps.step();
        }
        self.steps.0.0.load(Ordering::Relaxed)
    }

    /// Waits until the window has room for an upload.
    pub(super) async fn admit(&self, bytes: u64) -> Reservation<'_> {
        let _first = if bytes < TINY_BYTES { None } else { Some(self.queue.lock().await) };
        loop {
            if let Some(share) = self.try_admit(bytes) {
                return share;
            }
            self.freed.notified().await;
        }
    }

    /// Waits until a small PUT fits into the window, or may bypass it.
    pub(super) async fn admit_small(&self, bytes: u64) -> Reservation<'_> {
        tokio::select! {
            biased;
            share = self.admit(bytes) => share,
            Ok(permit) = self.bypass.acquire() => {
                let in_flight_at_start = self.state().in_flight_bytes + bytes;
                let (begun, bypass) = (Instant::now(), Some(permit));
                Reservation { link: self, bytes: 0, in_flight_at_start, begun, bypass }
            }
        }
    }

    fn try_admit(&self, bytes: u64) -> Option<Reservation<'_>> {
        let mut state = self.state();
        let in_flight_at_start = state.in_flight_bytes + bytes;
        // An upload that is larger than the window is admitted when almost nothing else is in
        // flight.
        let fits = bytes < TINY_BYTES
            || state.in_flight_bytes < MEASURES_BYTES
            || in_flight_at_start as f64 <= state.bytes_per_s * WINDOW_S;
        fits.then(|| {
            let begun = Instant::now();
            state.in_flight_bytes = in_flight_at_start;
            if bytes >= TINY_BYTES {
                state.admitted = begun;
            }
            Reservation { link: self, bytes, in_flight_at_start, begun, bypass: None }
        })
    }
}

impl Reservation<'_> {
    /// How much longer than another request the upload may take.
    pub(super) fn allowance(&self) -> Duration {
        Duration::from_secs_f64(
            SLACK * self.in_flight_at_start as f64 / self.link.state().bytes_per_s,
        )
    }

    /// Records how the upload ended.
    pub(super) fn end(self, error: Option<&S3Error>) {
        self.link.steps.0.1.store(error.is_some(), Ordering::Relaxed);
        self.link.steps.step();
        if self.bypass.is_none() {
            self.measure(self.begun.elapsed(), error.is_none());
        }
    }

    fn measure(&self, took: Duration, arrived: bool) {
        let mut state = self.link.state();
        let is_slow = took >= MEASURES_TIME;
        let speed = if arrived && (is_slow || self.bytes >= MEASURES_BYTES) {
            // These bytes shared the link for all of the time.
            self.in_flight_at_start.min(state.in_flight_bytes) as f64
                / took.as_secs_f64().max(0.001)
        } else if is_slow {
            state.bytes_per_s.min(SPEED_INITIAL)
        } else {
            return;
        };
        // A tiny upload that was slow says little: S3 may have paused.
        let least = if self.bytes < TINY_BYTES { SPEED_INITIAL } else { SPEED_MIN };
        state.bytes_per_s = speed.max(least.min(state.bytes_per_s));
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.link.state().in_flight_bytes -= self.bytes;
        self.link.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PART: u64 = 16 << 20;

    /// Sends rounds of parts over a link. Returns how many parts the last round had.
    fn parts_in_flight(link: &Link, bytes_per_s: u64) -> usize {
        let mut parts = 0;
        for _ in 0..6 {
            let round: Vec<_> = std::iter::from_fn(|| link.try_admit(PART)).take(8).collect();
            parts = round.len();
            let took = Duration::from_secs_f64((parts as u64 * PART) as f64 / bytes_per_s as f64);
            assert!(took < Duration::from_secs(60) + round[0].allowance(), "{took:?} times out");
            round.into_iter().for_each(|share| share.measure(took, true));
        }
        parts
    }

    #[test]
    fn an_upload_is_progress_only_while_the_link_may_need_the_time() {
        let link = Link::default();
        assert_eq!((link.steps(), link.steps()), (0, 0), "nothing is in flight");
        let share = link.try_admit(PART).expect("the window is empty");
        assert!(link.steps() < link.steps());
        assert!(!link.state().is_sending(share.begun + Duration::from_secs(61)));
    }

    #[test]
    fn a_few_small_puts_pass_a_full_window_and_its_queue() {
        use futures::FutureExt;
        let link = Link::default();
        let part = link.try_admit(PART).expect("the window is empty");
        let mut queued = Box::pin(link.admit(PART));
        assert!(queued.as_mut().now_or_never().is_none());
        let small = || link.admit_small(1 << 20).now_or_never();
        let passed: Vec<_> = std::iter::from_fn(small).take(100).collect();
        assert_eq!(passed.len(), BYPASS_MAX);
        drop(part);
        assert!(queued.now_or_never().is_some(), "small PUTs keep a part out of the window");
    }

    #[test]
    fn the_window_follows_the_link_and_no_part_times_out() {
        assert_eq!(parts_in_flight(&Link::default(), 100_000), 1);
        assert!(parts_in_flight(&Link::default(), 1_000_000) <= 2);
        assert_eq!(parts_in_flight(&Link::default(), 100_000_000), 8);
    }
}
