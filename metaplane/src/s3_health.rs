//! A circuit breaker for S3 calls that a request can do without.
//!
//! After a few failures in a row, or one call that took too long, no request waits for optional
//! calls (comparisons with the bucket). So an unavailable S3 doesn't slow down cached data. Opening
//! and closing are logged, single calls aren't.

use ebb_bucket::S3Error;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The number of consecutive failed S3 calls that open the circuit breaker.
const FAILURES_TO_OPEN: u32 = 3;
/// A request without a reply for this long counts as a failure, though the reply may still come.
const NO_REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// If S3's last reply is younger than this, a timeout means that S3 is busy, not that it is down.
const BUSY_WINDOW: Duration = Duration::from_millis(500);
/// How long the open circuit breaker blocks optional S3 calls before it lets one trial call
/// through.
const OPEN_FOR: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
struct BreakerState {
    failures: u32,
    open_until: Option<Instant>,
    last: Option<(String, Instant)>,
    answered: Option<Instant>,
}

/// A circuit breaker that tracks whether S3 answers, so that clients don't wait for optional S3
/// calls during an outage.
#[derive(Debug, Default)]
pub(crate) struct S3Health(Mutex<BreakerState>);

impl S3Health {
    fn state(&self) -> std::sync::MutexGuard<'_, BreakerState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether an optional call is worth trying. While S3 fails, allows one call after each pause.
    pub(crate) fn is_worth_trying(&self) -> bool {
        let mut s = self.state();
        match s.open_until {
            Some(until) if Instant::now() < until => false,
            Some(_) => {
                s.open_until = Some(Instant::now() + OPEN_FOR);
                true
            }
            None => true,
        }
    }

    /// Whether a client may be made to wait for an optional S3 call. That is so while the circuit
    /// breaker is closed.
    pub(crate) fn may_wait(&self) -> bool {
        self.state().open_until.is_none()
    }

    pub(crate) fn has_answered_within(&self, time: Duration) -> bool {
        self.state().answered.is_some_and(|at| at.elapsed() < time)
    }

    /// Records that a call timed out, which opens the breaker at once. If S3 has just answered
    /// other calls, the breaker stays closed: the call was only queued behind them.
    pub(crate) fn timed_out(&self, why: &str) {
        if self.has_answered_within(BUSY_WINDOW) {
            return;
        }
        self.state().failures = FAILURES_TO_OPEN;
        self.failed(why);
    }

    /// Records a failed S3 call, and opens the circuit breaker after several failures in a row.
    pub(crate) fn failed(&self, why: &str) {
        let mut s = self.state();
        s.failures = s.failures.saturating_add(1);
        s.last = Some((why.to_owned(), Instant::now()));
        if s.failures >= FAILURES_TO_OPEN {
            if s.open_until.is_none() {
                tracing::warn!(error = why, "S3 is unavailable; clients get cached metadata");
            }
            s.open_until = Some(Instant::now() + OPEN_FOR);
        }
    }

    /// Records that S3 has replied to a call, which closes the circuit breaker.
    pub(crate) fn answered(&self) {
        let mut s = self.state();
        if s.open_until.take().is_some() {
            tracing::info!("S3 is available again");
        }
        (s.failures, s.answered) = (0, Some(Instant::now()));
    }

    /// Waits for a periodic call, however long it takes. Records a failure if it takes longer than
    /// [`NO_REPLY_TIMEOUT`].
    pub(crate) async fn wait_for_call<T>(&self, what: &str, call: impl Future<Output = T>) -> T {
        let mut call = std::pin::pin!(call);
        match ebb_rpc::awake::timeout(NO_REPLY_TIMEOUT, &mut call).await {
            Ok(answer) => answer,
            Err(_) => {
                self.failed(&format!("no answer to {what} for {} s", NO_REPLY_TIMEOUT.as_secs()));
                call.await
            }
        }
    }

    /// Records the outcome of an S3 call in the circuit breaker, and returns the outcome unchanged.
    pub(crate) fn note<T>(&self, result: Result<T, S3Error>) -> Result<T, S3Error> {
        match &result {
            Err(e) if e.is_transient() || e.is_ambiguous() => self.failed(&e.to_string()),
            // A refusal shows that S3 is up, and may concern only one object.
            Err(e) if e.is_lasting() => {
                self.answered();
                self.state().last = Some((e.to_string(), Instant::now()));
            }
            _ => self.answered(),
        }
        result
    }

    /// Returns the text of the last S3 failure, and the failure's age in ms.
    pub(crate) fn last_error(&self) -> Option<(String, u64)> {
        let s = self.state();
        s.last.as_ref().map(|(why, at)| (why.clone(), at.elapsed().as_millis() as u64))
    }
}
