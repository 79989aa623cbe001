//! Sends a request again that has had no reply for a while: a *hedge* (PROTOCOL R233). Otherwise a
//! silent connection holds the request up until its timeout.
//!
//! The first request is never given up for a hedge, because S3 may just be slow. A slow S3 gets few
//! hedges: their delay follows its reply times, and only a few are in flight (I9).
//!
//! **R233 A silent request is sent again, if a copy does no harm**
//! *(`tests/scripted/tests/it/found/silent_reads.rs`)*. That holds in each process for each read,
//! and for a conditional PUT of up to 64 KiB of one of our own objects, such as `.ebb/owner`. If
//! such a request has had no reply for a delay, the process sends a copy, a *hedge*. The first
//! answer counts, and a hedge's transient error is no answer. Each error of a hedged PUT counts as
//! a lost reply (R31), because the other copy may have taken effect. The delay is twice the average
//! reply time of that operation, from 2 to 10 s. The first request goes on until its timeout. A
//! hedge gets one more delay, and then the next one replaces it. Beside each limit of requests in
//! flight, there are at most four hedges of LISTs, and four others. They obey the pace after a
//! SlowDown. So a silent S3 gets four more requests a second at most, for each such limit. Hedges
//! are outside of R189's budget. At a metadata server, the users of R150 take turns for them. The
//! body of a GET is not hedged. *Prevents*: One lost reply holds up a lookup, a listing, a cold
//! read, the comparisons of a range, or all flushes of a new leader for a minute. Short timeouts
//! fail each read of a slow S3.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use ebb_dataplane_protocol::UserId;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::sleep,
};

use crate::{error::S3Error, operation::Operation};

/// The time without a reply after which a request is hedged, if S3's replies are fast.
const HEDGE_DELAY_MIN: Duration = Duration::from_secs(2);
/// The same time, however slow S3's replies are.
const HEDGE_DELAY_MAX: Duration = Duration::from_secs(10);
/// A delay is counted in steps, and a stall of this process counts as one step. The reply may have
/// arrived during the stall.
const HEDGE_DELAY_STEP: Duration = Duration::from_millis(500);
/// Maximum number of hedges in flight, beyond the client's `concurrency`. LISTs have as many again.
const HEDGES_IN_FLIGHT_MAX: usize = 4;

/// The permits for hedges, which go round-robin to the users that wait.
struct FairPermits {
    permits: Semaphore,
    /// Only the request that holds its user's lock waits at `permits`. The user table bounds the
    /// number of entries.
    turn_by_user: Mutex<BTreeMap<Option<UserId>, Arc<tokio::sync::Mutex<()>>>>,
}

impl FairPermits {
    fn new() -> Self {
        Self { permits: Semaphore::new(HEDGES_IN_FLIGHT_MAX), turn_by_user: Mutex::default() }
    }

    /// The semaphore is never closed.
    async fn acquire(&self, user: Option<UserId>) -> Option<SemaphorePermit<'_>> {
        let turn = {
            let mut turns = self.turn_by_user.lock().unwrap_or_else(PoisonError::into_inner);
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
            Arc::clone(turns.entry(user).or_default())
        };
        let _turn = turn.lock().await;
        self.permits.acquire().await.ok()
    }
}

pub(super) struct Hedger {
    permits: FairPermits,
    /// The comparisons with the bucket depend on LISTs, and must not wait behind a crowd's HEADs.
    list_permits: FairPermits,
    /// A moving average of the time that S3 takes for an answer.
    reply_times: Mutex<BTreeMap<Operation, Duration>>,
}

impl Hedger {
    pub(super) fn new() -> Self {
        let (permits, list_permits) = (FairPermits::new(), FairPermits::new());
        Self { permits, list_permits, reply_times: Mutex::default() }
    }

    /// Returns the result of `first`, or the answer to a hedge if that comes earlier.
    pub(super) async fn race<T, F>(
        &self,
        op: Operation,
        user: Option<UserId>,
        first: impl Future<Output = Result<T, S3Error>>,
        send_again: impl FnMut() -> F,
    ) -> Result<T, S3Error>
    where
        F: Future<Output = Result<T, S3Error>>,
    {
        let sent = Instant::now();
        let (result, took) = tokio::select! {
            biased;
            result = first => (result, sent.elapsed()),
            answer = self.hedge_until_answered(op, user, send_again) => answer,
        };
        if is_answer(&result) {
            let mut reply_times = self.reply_times();
            let average = reply_times.entry(op).or_default();
            *average = (*average * 3 + took.min(HEDGE_DELAY_MAX / 2)) / 4;
        }
        result
    }

    /// Sends one hedge after the other. Returns the first answer, and the time that it took.
    async fn hedge_until_answered<T, F>(
        &self,
        op: Operation,
        user: Option<UserId>,
        mut send_again: impl FnMut() -> F,
    ) -> (Result<T, S3Error>, Duration)
    where
        F: Future<Output = Result<T, S3Error>>,
    {
        self.wait_for_delay(op).await;
        let permits = if op == Operation::List { &self.list_permits } else { &self.permits };
        loop {
            let _permit = permits.acquire(user).await;
            tracing::debug!(%op, "an S3 request has no reply, sending it again");
            let (sent, hedge) = (Instant::now(), send_again());
            let answer = async {
                let result = hedge.await;
                if !is_answer(&result) {
                    // A failed hedge keeps its permit, so that fast failures cause no more hedges.
                    std::future::pending::<()>().await;
                }
                result
            };
            tokio::select! {
                biased;
                result = Box::pin(answer) => return (result, sent.elapsed()),
                () = self.wait_for_delay(op) => {}
            }
        }
    }

    async fn wait_for_delay(&self, op: Operation) {
        let mut waited = Duration::ZERO;
        while waited < self.delay(op) {
            sleep(HEDGE_DELAY_STEP).await;
            waited += HEDGE_DELAY_STEP;
        }
    }

    fn delay(&self, op: Operation) -> Duration {
        let average = self.reply_times().get(&op).copied().unwrap_or_default();
        HEDGE_DELAY_MIN.max(average * 2)
    }

    fn reply_times(&self) -> MutexGuard<'_, BTreeMap<Operation, Duration>> {
        self.reply_times.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An error such as 404 is an answer, too. After a transient error another request may succeed.
fn is_answer<T>(result: &Result<T, S3Error>) -> bool {
    !result.as_ref().is_err_and(S3Error::is_transient)
}
