//! Repeats a request while the metadata leader replies `Again`. A leader gives that reply to any
//! request while it is overloaded, is stopping, or has a failed disk.

use crate::awake::Instant;
use crate::{LeaderClient, MetaClient, RpcError};
use ebb_metaplane_protocol::{Request, Response, RetryAfter};
use std::time::Duration;

/// The leader names the pause before the next attempt, within these limits.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The last attempt has at least this long, so that the caller gets the leader's reason, and not a
/// timeout.
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_millis(100);
/// How long after its start a long call is still repeated. The leader lets stalled work wait for
/// longer than this before it gives up.
const LONG_CALL_REPEAT_TIME: Duration = Duration::from_secs(30);

impl MetaClient {
    /// Like [`Self::call`], but repeats the request while the reply is `Again`. Returns that reply
    /// only if another attempt doesn't fit into `timeout`. The request must be safe to repeat.
    pub async fn call_until_decided(
        &self,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, RpcError> {
        repeat_until_decided(|time_left| self.call(request, time_left), timeout).await
    }

    /// Like [`Self::call_until_decided`], for work that may take hours, such as a flush. Repeats
    /// only in the first 30 s: a later `Again` says that the work has stalled, and why.
    pub async fn call_long(
        &self,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, RpcError> {
        repeat_until_decided(|_| self.call(request, timeout), LONG_CALL_REPEAT_TIME).await
    }
}

impl LeaderClient {
    /// [`MetaClient::call_until_decided`] for one metadata shard.
    pub async fn call_until_decided(
        &self,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, RpcError> {
        repeat_until_decided(|time_left| self.call(request, time_left), timeout).await
    }
}

async fn repeat_until_decided<F: Future<Output = Result<Response, RpcError>>>(
    send: impl Fn(Duration) -> F,
    timeout: Duration,
) -> Result<Response, RpcError> {
    let (deadline, mut time_left) = (Instant::now() + timeout, timeout);
    loop {
        let response = send(time_left).await?;
        let pause = match response.error().and_then(|error| error.retry_after()) {
            Some(RetryAfter::Millis(ms)) => Duration::from_millis(ms.into()),
            Some(RetryAfter::Progress) => Duration::ZERO,
            None => return Ok(response),
        };
        let pause = pause.clamp(PAUSE_MIN, PAUSE_MAX);
        if Instant::now() + pause >= deadline {
            return Ok(response);
        }
        tokio::time::sleep(pause).await;
        time_left = deadline.time_remaining().max(ATTEMPT_TIMEOUT_MIN);
    }
}
