//! A circuit breaker for nonessential S3 calls: the checks whether known files and listings still
//! match the bucket.
//!
//! The breaker opens after a few failures in a row, or after one call that took too long. While it
//! is open, no client request waits for these checks. So an S3 outage doesn't slow down access to
//! cached data. Only the opening and closing of the breaker are logged, not single calls.

use ebb_bucket::{ErrorKind, S3Error};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The number of consecutive failed S3 calls that open the circuit breaker.
const FAILURES_TO_OPEN_BREAKER: u32 = 3;
/// `await_s3_call_recording_timeout` counts a request as a failure if it has had no reply for this
/// long, though the reply may still come.
const NO_REPLY_FAILURE_THRESHOLD: Duration = Duration::from_secs(3);
/// If S3's last reply is younger than this, a timeout means that S3 is busy, not that it is down.
const S3_BUSY_IF_REPLIED_WITHIN: Duration = Duration::from_millis(500);
/// How long the open circuit breaker blocks optional S3 calls before it lets one trial call
/// through.
const BREAKER_OPEN_DURATION: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
struct BreakerState {
    consecutive_failures: u32,
    open_until: Option<Instant>,
    last_error: Option<(String, Instant)>,
    last_reply_at: Option<Instant>,
}

/// A circuit breaker that tracks whether S3 answers, so that clients don't wait for optional S3
/// calls during an outage.
#[derive(Debug, Default)]
pub(crate) struct S3Health(Mutex<BreakerState>);

impl S3Health {
    fn state(&self) -> std::sync::MutexGuard<'_, BreakerState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a nonessential S3 call, such as a check for changes in the bucket, should be made
    /// now. While the circuit breaker is open, allows one trial call per `BREAKER_OPEN_DURATION`.
    pub(crate) fn admit_nonessential_s3_call(&self) -> bool {
        let mut s = self.state();
        match s.open_until {
            Some(until) if Instant::now() < until => false,
            Some(_) => {
                s.open_until = Some(Instant::now() + BREAKER_OPEN_DURATION);
                true
            }
            None => true,
        }
    }

    /// Whether the circuit breaker is closed, that is, S3 seems to work. Only then may a client
    /// request wait for a nonessential S3 call, such as a check for changes in the bucket.
    pub(crate) fn is_breaker_closed(&self) -> bool {
        self.state().open_until.is_none()
    }

    pub(crate) fn has_answered_within(&self, time: Duration) -> bool {
        self.state().last_reply_at.is_some_and(|at| at.elapsed() < time)
    }

    /// Records that a call timed out, which opens the breaker at once. If S3 has just answered
    /// other calls, the breaker stays closed: the call was only queued behind them.
    pub(crate) fn record_timeout(&self, why: &str) {
        if self.has_answered_within(S3_BUSY_IF_REPLIED_WITHIN) {
            return;
        }
        self.state().consecutive_failures = FAILURES_TO_OPEN_BREAKER;
        self.record_failure(why);
    }

    /// Records a failed S3 call, and opens the circuit breaker after several failures in a row.
    pub(crate) fn record_failure(&self, why: &str) {
        let mut s = self.state();
        s.consecutive_failures = s.consecutive_failures.saturating_add(1);
        s.last_error = Some((why.to_owned(), Instant::now()));
        if s.consecutive_failures >= FAILURES_TO_OPEN_BREAKER {
            if s.open_until.is_none() {
                tracing::warn!(error = why, "S3 is unavailable; clients get cached metadata");
            }
            s.open_until = Some(Instant::now() + BREAKER_OPEN_DURATION);
        }
    }

    /// Records that S3 has replied to a call, which closes the circuit breaker.
    pub(crate) fn record_s3_responded(&self) {
        let mut s = self.state();
        if s.open_until.take().is_some() {
            tracing::info!("S3 is available again");
        }
        (s.consecutive_failures, s.last_reply_at) = (0, Some(Instant::now()));
    }

    /// Awaits the S3 request `call`, however long it takes. Records a failure in the circuit
    /// breaker if there is no reply after [`NO_REPLY_FAILURE_THRESHOLD`]. Used for the periodic
    /// check that this cluster still owns the bucket.
    pub(crate) async fn await_s3_call_recording_timeout<T>(
        &self,
        what: &str,
        call: impl Future<Output = T>,
    ) -> T {
        let mut call = std::pin::pin!(call);
        match ebb_rpc::awake::timeout_excluding_stalls(NO_REPLY_FAILURE_THRESHOLD, &mut call).await
        {
            Ok(answer) => answer,
            Err(_) => {
                self.record_failure(&format!(
                    "no answer to {what} for {} s",
                    NO_REPLY_FAILURE_THRESHOLD.as_secs()
                ));
                call.await
            }
        }
    }

    /// Records the outcome of an S3 call in the circuit breaker, and returns the outcome unchanged.
    pub(crate) fn record_result<T>(&self, result: Result<T, S3Error>) -> Result<T, S3Error> {
        match &result {
            // The request was never sent, so it says nothing about S3 (R193).
            Err(e) if e.kind == ErrorKind::Late => {}
            Err(e) if e.is_transient() || e.is_ambiguous() => self.record_failure(&e.to_string()),
            // A refusal shows that S3 is up, and may concern only one object.
            Err(e) if e.is_permanent() => {
                self.record_s3_responded();
                self.state().last_error = Some((e.to_string(), Instant::now()));
            }
            _ => self.record_s3_responded(),
        }
        result
    }

    /// Returns the text of the last S3 failure, and the failure's age in ms.
    pub(crate) fn last_error_with_age_ms(&self) -> Option<(String, u64)> {
        let s = self.state();
        s.last_error.as_ref().map(|(why, at)| (why.clone(), at.elapsed().as_millis() as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_bucket::Operation;

    #[test]
    fn only_requests_that_were_sent_open_the_breaker() {
        for (kind, is_closed) in [(ErrorKind::Late, true), (ErrorKind::Timeout, false)] {
            let health = S3Health::default();
            for _ in 0..FAILURES_TO_OPEN_BREAKER {
                let error = S3Error::new(kind, Operation::Put, "key", "a test");
                let _ = health.record_result::<()>(Err(error));
            }
            assert_eq!(health.is_breaker_closed(), is_closed, "{kind:?}");
        }
    }
}
