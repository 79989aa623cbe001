//! Limits the share of a busy core's time that handshakes get (R111). Any unauthenticated peer can
//! start a handshake, and each costs a signature and a key exchange: as much as dozens of small
//! reads.

use std::time::Duration;

/// While a core's thread is busy with requests, TLS handshakes may use at most 1/10 of its time.
/// This is the denominator of that share.
const HANDSHAKE_CPU_SHARE_DIVISOR: u64 = 10;
/// The longest interval, in microseconds, from which handshakes can carry over unused CPU time.
/// Their share is a tenth of these 20 ms, so a burst of handshakes takes about 2 ms at most in one
/// turn of the event loop.
const HANDSHAKE_CPU_BURST_WINDOW_US: u64 = 20_000;

#[derive(Debug, Default)]
pub(super) struct HandshakeCpuBudget {
    /// The earliest time at which handshake work may run again, in microseconds on the core's
    /// clock. Each piece of handshake work moves this time forward by ten times the CPU time that
    /// the work took.
    next_allowed_at_us: u64,
}

impl HandshakeCpuBudget {
    pub(super) fn is_handshake_allowed(&self, now_ms: u64) -> bool {
        self.next_allowed_at_us <= now_ms * 1000
    }

    pub(super) fn spend(&mut self, now_ms: u64, used: Duration) {
        let from_us = self
            .next_allowed_at_us
            .max((now_ms * 1000).saturating_sub(HANDSHAKE_CPU_BURST_WINDOW_US));
        self.next_allowed_at_us = from_us + used.as_micros() as u64 * HANDSHAKE_CPU_SHARE_DIVISOR;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_handshakes_get_a_tenth_of_the_time_and_little_at_once() {
        let each = Duration::from_micros(200);
        for turn_ms in [1, 7, 20] {
            let (mut share, mut all) = (HandshakeCpuBudget::default(), Duration::ZERO);
            for now_ms in (50_000..60_000).step_by(turn_ms) {
                let before = all;
                while share.is_handshake_allowed(now_ms) {
                    share.spend(now_ms, each);
                    all += each;
                }
                assert!(all - before <= Duration::from_millis(2) + each, "{:?}", all - before);
            }
            assert!((990..1010).contains(&all.as_millis()), "{all:?} of 10 s");
        }
    }
}
