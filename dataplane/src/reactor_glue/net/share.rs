//! Limits the share of a busy core's time that handshakes get (R111). Any unauthenticated peer can
//! start a handshake, and each costs a signature and a key exchange: as much as dozens of small
//! reads.

use std::time::Duration;

/// While a core's thread is busy with requests, TLS handshakes may use at most 1/10 of its time.
/// This is the denominator of that share.
const TOTAL_TO_HANDSHAKE_CPU_RATIO: u64 = 10;
/// Limits bursts of TLS handshakes. Handshakes can save up their unused share of the CPU for at
/// most this many microseconds. Their share is a tenth, so a burst takes about 2 ms at most in one
/// turn of the event loop.
const HANDSHAKE_BUDGET_CARRYOVER_US: u64 = 20_000;

#[derive(Debug, Default)]
pub(super) struct HandshakeCpuBudget {
    /// The earliest time at which the thread may process TLS handshakes again, in microseconds on
    /// the event loop's clock. CPU time that is spent on a handshake moves this time forward by ten
    /// times that amount.
    next_allowed_at_us: u64,
}

impl HandshakeCpuBudget {
    pub(super) fn is_handshake_allowed(&self, now_ms: u64) -> bool {
        self.next_allowed_at_us <= now_ms * 1000
    }

    pub(super) fn spend(&mut self, now_ms: u64, used: Duration) {
        let from_us = self
            .next_allowed_at_us
            .max((now_ms * 1000).saturating_sub(HANDSHAKE_BUDGET_CARRYOVER_US));
        self.next_allowed_at_us = from_us + used.as_micros() as u64 * TOTAL_TO_HANDSHAKE_CPU_RATIO;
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
