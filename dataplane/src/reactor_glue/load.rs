//! Estimates how long requests wait because a core is saturated.
//!
//! The kernel reports how long the core's thread ran, and how long it waited for a processor. In
//! the remaining time the thread was idle. While a core is never idle, each request waits for about
//! one turn: for the rest of the turn in which it arrived, and for the requests before it in the
//! next turn.

/// A core counts as saturated if its idle time is at most the elapsed time divided by this number.
const SATURATED_IDLE_DIVISOR: u64 = 10;

/// A sample of the counters of a core's thread, each counted from the thread's start.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    /// When the stats were read.
    pub(super) sampled_at_ms: u64,
    /// Time that the thread ran or waited for a processor.
    awake_ms: u64,
    turns: u64,
    requests: u64,
}

impl Load {
    /// Reads the stats of the calling thread.
    pub(super) fn now(at_ms: u64, turns: u64, requests: u64) -> Self {
        // The file has three numbers: ns spent running, ns spent waiting for a CPU, and time
        // slices.
        let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
        let awake_ns: u64 = text.split(' ').take(2).filter_map(|ns| ns.parse::<u64>().ok()).sum();
        Self { sampled_at_ms: at_ms, awake_ms: awake_ns / 1_000_000, turns, requests }
    }

    /// Estimates the total time, in ms, that requests waited for the core between the sample `past`
    /// and this sample. Returns 0 if the core was not saturated.
    pub(super) fn request_wait_ms_since(self, past: Self) -> u64 {
        let span = self.sampled_at_ms.saturating_sub(past.sampled_at_ms);
        let rest = span.saturating_sub(self.awake_ms.saturating_sub(past.awake_ms));
        let turns = self.turns.saturating_sub(past.turns).max(1);
        let requests = self.requests.saturating_sub(past.requests);
        if rest * SATURATED_IDLE_DIVISOR > span { 0 } else { span * requests / turns }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_wait_only_for_a_core_that_never_rests() {
        let then = Load { sampled_at_ms: 1_000, awake_ms: 500, turns: 10, requests: 70 };
        let now = Load { sampled_at_ms: 1_250, awake_ms: 745, turns: 60, requests: 470 };
        assert_eq!(now.request_wait_ms_since(then), 2_000, "400 requests, for 5 ms each");
        assert_eq!(
            Load { awake_ms: 700, ..now }.request_wait_ms_since(then),
            0,
            "it rested for 50 ms"
        );
        assert_eq!(
            Load { requests: 70, ..now }.request_wait_ms_since(then),
            0,
            "it works for itself"
        );
        assert_eq!(then.request_wait_ms_since(then), 0);
    }

    #[test]
    fn the_kernel_says_how_long_a_thread_was_awake() {
        let start = std::time::Instant::now();
        // The kernel updates its count when a thread goes to sleep.
        std::thread::sleep(std::time::Duration::from_millis(1));
        let then = Load::now(0, 0, 0);
        while Load::now(0, 0, 0).awake_ms < then.awake_ms + 20 {
            assert!(start.elapsed().as_secs() < 60, "it never gets on");
        }
        assert!(start.elapsed().as_millis() >= 19, "awake for longer than there was time");
    }
}
