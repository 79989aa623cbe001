//! Estimates how long requests wait because a data node core's thread is saturated, that is, hardly
//! ever idle.
//!
//! The kernel reports how long the thread ran, and how long it waited for a processor. In the
//! remaining time the thread was idle.
//!
//! In a saturated thread, each request waits for about one iteration of the event loop. It first
//! waits for the rest of the iteration in which it arrived. Then it waits for the requests before
//! it in the next iteration.

use std::time::Duration;

/// A core counts as saturated if its idle time is at most the elapsed time divided by this number.
const SATURATED_TOTAL_TO_IDLE_RATIO: u64 = 10;

/// A sample of the counters of a core's thread, each counted from the thread's start.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CoreLoadSample {
    /// When this sample of the thread's load was taken, in ms on the event loop's clock
    /// (`CoreEventLoop::now_ms`).
    pub(super) sampled_at_ms: u64,
    /// Time that the thread ran or waited for a processor.
    pub(super) total_runnable_ms: u64,
    pub(super) total_event_loop_turns: u64,
    pub(super) total_requests: u64,
}

/// Reads from /proc how long the calling thread has run or waited for a processor.
pub(super) fn thread_runnable_time() -> Duration {
    // The file has three numbers: ns spent running, ns spent waiting for a CPU, and time slices.
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    Duration::from_nanos(text.split(' ').take(2).filter_map(|ns| ns.parse::<u64>().ok()).sum())
}

impl CoreLoadSample {
    /// Estimates how long requests waited for the core's thread between the earlier sample `past`
    /// and `self`, summed over all requests, in ms. Returns 0 if the thread was idle for more than
    /// a tenth of that interval.
    pub(super) fn estimate_request_wait_ms_since(self, past: Self) -> u64 {
        let span = self.sampled_at_ms.saturating_sub(past.sampled_at_ms);
        let idle_ms =
            span.saturating_sub(self.total_runnable_ms.saturating_sub(past.total_runnable_ms));
        let turns = self.total_event_loop_turns.saturating_sub(past.total_event_loop_turns).max(1);
        let requests = self.total_requests.saturating_sub(past.total_requests);
        if idle_ms * SATURATED_TOTAL_TO_IDLE_RATIO > span { 0 } else { span * requests / turns }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_wait_only_for_a_core_that_never_rests() {
        let then = CoreLoadSample {
            sampled_at_ms: 1_000,
            total_runnable_ms: 500,
            total_event_loop_turns: 10,
            total_requests: 70,
        };
        let now = CoreLoadSample {
            sampled_at_ms: 1_250,
            total_runnable_ms: 745,
            total_event_loop_turns: 60,
            total_requests: 470,
        };
        assert_eq!(now.estimate_request_wait_ms_since(then), 2_000, "400 requests, for 5 ms each");
        assert_eq!(
            CoreLoadSample { total_runnable_ms: 700, ..now }.estimate_request_wait_ms_since(then),
            0,
            "it rested for 50 ms"
        );
        assert_eq!(
            CoreLoadSample { total_requests: 70, ..now }.estimate_request_wait_ms_since(then),
            0,
            "it works for itself"
        );
        assert_eq!(then.estimate_request_wait_ms_since(then), 0);
    }

    #[test]
    fn the_kernel_says_how_long_a_thread_was_awake() {
        let start = std::time::Instant::now();
        // The kernel updates its count when a thread goes to sleep.
        std::thread::sleep(Duration::from_millis(1));
        let then = thread_runnable_time();
        while thread_runnable_time() < then + Duration::from_millis(20) {
            assert!(start.elapsed().as_secs() < 60, "it never gets on");
        }
        assert!(start.elapsed().as_millis() >= 19, "awake for longer than there was time");
    }
}
