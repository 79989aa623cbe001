//! Sends the requests that a driver has built, within limits and timeouts, and repeats those that
//! may be repeated. It knows no store's protocol. These rules hold for all requests:
//!
//! - Retries: the SDK's own are off. Reads (GET up to its first byte, HEAD, LIST) are tried up to
//!   `read_attempts` times, with a growing, random pause. A mutation that may have been done is
//!   never retried (I3, I7): only the owner of the key's state may retry, after it has looked at
//!   the object. After a SlowDown S3 did nothing, so every request is repeated, for up to
//!   `throttled_ms` (`throttle.rs`).
//! - A refused request is repeated at once if the bucket's region or addressing style has been
//!   corrected meanwhile (`location.rs`).
//! - Hedges: a request that may be repeated is sent again while its reply is overdue (`hedge.rs`).
//!   Those are all reads, and the small conditional PUTs of Ebbtide's own objects.
//! - Bounded (I9): at most `concurrency` requests are in flight, plus a few hedges and GETs of
//!   stored checksums. A GET counts until its body is dropped, so never hold more open bodies than
//!   that. Requests that move many bytes leave a quarter of that number to the others (R146).
//! - To drop the future of a mutation is the same as to lose its reply.

mod body;
mod breaker;
pub(crate) mod classify;
mod counts;
mod hedge;
mod link;
mod location;
mod short_lived;
mod throttle;

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant, SystemTime},
};

use aws_smithy_types::byte_stream::ByteStream;
use ebb_dataplane_protocol::{UserId, stats::S3Requests};
use futures::FutureExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

pub use body::{SOCKET_BUFFER_BYTES_MIN, UploadBody};
pub use breaker::CircuitBreaker;
pub(crate) use location::{Location, SharedLocation};
pub use short_lived::SHORT_LIVED_SIGNATURE_TTL;
pub(crate) use short_lived::ServerClock;

use crate::{
    config::{BucketConfig, EtagForm},
    error::{ErrorDetail, ErrorKind, S3Error},
    operation::Operation,
    types::{KEY_BYTES_MAX, SMALL_PUT_BYTES_MAX},
};

/// The shortest pause before a request's first retry; jitter makes the pause up to twice as long.
/// The pause doubles with each retry, up to `RETRY_DELAY_MAX`.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);
/// A request follows this many corrections: one of the region, and one of the addressing style.
const REDIRECTS_MAX: u32 = 2;

/// The way to one bucket and key prefix. Clones are cheap, and share their limits.
#[derive(Clone)]
pub(crate) struct Transport {
    inner: Arc<TransportState>,
    /// If set, each PUT, COPY and DELETE is signed with this past time, so that its signature
    /// expires before the usual 15 minutes ([`crate::Bucket::with_signature_expiry`]). That limits
    /// how long S3 may still execute a request that got no reply.
    pub(crate) backdated_signing_time: Option<SystemTime>,
    /// Whether this clone's failures don't count as errors. That is so for tests of what the S3
    /// server supports ([`crate::Bucket::for_capability_probe`]), and for requests that no program
    /// has asked for.
    are_errors_expected: bool,
    /// While the client tests which form of etag the S3 server accepts in `If-Match` (quoted or
    /// bare): the form under test. It overrides the form in [`SharedS3EndpointState`].
    etag_quoting_override: Option<EtagForm>,
    /// Whether this clone's PUTs are hedged ([`crate::Bucket::put_own_object`]).
    are_puts_hedged: bool,
    /// Set by [`crate::Bucket::for_user`].
    user: Option<UserId>,
}

struct TransportState {
    config: BucketConfig,
    prefix: String,
    request_permits: Arc<Semaphore>,
    /// Limits large requests to three quarters of the allowed S3 requests in flight. A large PUT,
    /// and each mutation of a multipart upload, takes a permit here before it takes one from
    /// `request_permits`.
    large_request_permits: Semaphore,
    hedger: hedge::Hedger,
    endpoint_state: Arc<SharedS3EndpointState>,
}

/// What all clones of a [`Transport`] have learned about the S3 server: its rate limit, the upload
/// speed, its clock, and whether it wants etags quoted. Also holds the request counters.
#[derive(Default)]
struct SharedS3EndpointState {
    slowdown_throttle: throttle::SlowDownThrottle,
    upload_limiter: link::UploadLimiter,
    server_clock: short_lived::ServerClock,
    location: SharedLocation,
    /// Held while a request asks S3 for its time, so that concurrent uploads share that request.
    server_clock_request: tokio::sync::Mutex<()>,
    /// Shared by all buckets of a process.
    request_counters: Arc<counts::RequestCounters>,
    breaker: CircuitBreaker,
    /// The form of `If-Match` (quoted or bare) that the first probe of the server found to work.
    etag_form: OnceLock<EtagForm>,
}

impl Transport {
    pub(crate) fn new(config: BucketConfig) -> Self {
        let requests_max = config.concurrency;
        Self::with_state(config, Arc::default(), requests_max)
    }

    /// Returns a transport to another bucket. It shares only the request counters with this one.
    pub(crate) fn to_other_bucket(&self, config: BucketConfig) -> Self {
        let request_counters = Arc::clone(&self.inner.endpoint_state.request_counters);
        let state = SharedS3EndpointState { request_counters, ..Default::default() };
        let requests_max = config.concurrency;
        Self::with_state(config, Arc::new(state), requests_max)
    }

    /// Returns a transport to the same server, with its own limit of requests in flight.
    pub(crate) fn with_separate_limit(&self, requests_max: usize) -> Self {
        let endpoint_state = Arc::clone(&self.inner.endpoint_state);
        Self::with_state(self.config().clone(), endpoint_state, requests_max)
    }

    pub(crate) fn is_throttled(&self) -> bool {
        self.inner.endpoint_state.slowdown_throttle.is_active()
    }

    fn with_state(
        config: BucketConfig,
        endpoint_state: Arc<SharedS3EndpointState>,
        requests_max: usize,
    ) -> Self {
        let requests_max = requests_max.clamp(1, 4096);
        let inner = TransportState {
            prefix: config.key_prefix(),
            config,
            request_permits: Arc::new(Semaphore::new(requests_max)),
            large_request_permits: Semaphore::new(requests_max - requests_max / 4),
            hedger: hedge::Hedger::new(),
            endpoint_state,
        };
        Self {
            inner: Arc::new(inner),
            backdated_signing_time: None,
            are_errors_expected: false,
            etag_quoting_override: None,
            are_puts_hedged: false,
            user: None,
        }
    }

    pub(crate) fn with_hedged_puts(&self, are_puts_hedged: bool) -> Self {
        Self { are_puts_hedged, ..self.clone() }
    }

    pub(crate) fn for_user(&self, user: Option<UserId>) -> Self {
        Self { user, ..self.clone() }
    }

    pub(crate) fn with_expected_errors(&self, are_errors_expected: bool) -> Self {
        Self { are_errors_expected, ..self.clone() }
    }

    pub(crate) fn for_capability_probe(&self, form: EtagForm) -> Self {
        Self { are_errors_expected: true, etag_quoting_override: Some(form), ..self.clone() }
    }

    pub(crate) fn config(&self) -> &BucketConfig {
        &self.inner.config
    }

    /// Empty, or with one `/` at its end.
    pub(crate) fn key_prefix(&self) -> &str {
        &self.inner.prefix
    }

    pub(crate) fn server_clock(&self) -> &ServerClock {
        &self.inner.endpoint_state.server_clock
    }

    pub(crate) fn location(&self) -> &SharedLocation {
        &self.inner.endpoint_state.location
    }

    pub(crate) fn upload_progress_count(&self) -> u64 {
        self.inner.endpoint_state.upload_limiter.upload_progress_count()
    }

    pub(crate) fn request_counts(&self) -> S3Requests {
        self.inner.endpoint_state.request_counters.snapshot().requests
    }

    pub(crate) fn breaker(&self) -> &CircuitBreaker {
        &self.inner.endpoint_state.breaker
    }

    /// Tells the circuit breaker how a request has ended. A probe's requests are meant to fail.
    pub(crate) fn record_outcome(&self, error: Option<&S3Error>) {
        if error.is_none() || !self.are_errors_expected {
            self.breaker().record_outcome(error);
        }
    }

    /// The form of `If-Match` that the first probe of the server has found to work.
    pub(crate) fn probed_etag_form(&self) -> &OnceLock<EtagForm> {
        &self.inner.endpoint_state.etag_form
    }

    /// The form in which the next request has its `If-Match`.
    pub(crate) fn etag_form(&self) -> EtagForm {
        let probed = self.probed_etag_form().get().copied();
        self.etag_quoting_override.or(probed).unwrap_or(self.config().etag_form)
    }

    pub(crate) fn bucket_name(&self) -> &str {
        &self.inner.config.bucket
    }

    /// Returns a key with the bucket's prefix added. Fails if the result is empty or too long for
    /// S3.
    pub(crate) fn prefixed_key(&self, op: Operation, key: &str) -> Result<String, S3Error> {
        let full = format!("{}{key}", self.inner.prefix);
        if full.is_empty() || full.len() > KEY_BYTES_MAX {
            let message = format!("a key has 1 to {KEY_BYTES_MAX} bytes, this one {}", full.len());
            return Err(S3Error::new(ErrorKind::Invalid, op, key, message));
        }
        Ok(full)
    }

    /// Removes the prefix from a full key. A key outside the prefix is an error of the server.
    pub(crate) fn strip_bucket_prefix(
        &self,
        op: Operation,
        full: String,
    ) -> Result<String, S3Error> {
        match full.strip_prefix(self.inner.prefix.as_str()) {
            Some(key) if self.inner.prefix.is_empty() => {
                debug_assert_eq!(key.len(), full.len());
                Ok(full)
            }
            Some(key) => Ok(key.to_owned()),
            None => {
                let message = format!("the listing leaves prefix '{}'", self.inner.prefix);
                Err(S3Error::new(ErrorKind::Integrity, op, full, message))
            }
        }
    }

    async fn acquire_request_permit(
        &self,
        op: Operation,
        key: &str,
    ) -> Result<OwnedSemaphorePermit, S3Error> {
        Arc::clone(&self.inner.request_permits).acquire_owned().await.map_err(|_| {
            S3Error::new(ErrorKind::Connect, op, key, "the bucket's client is shutting down")
        })
    }

    /// Waits until one more large request may begin. The semaphore is never closed.
    async fn acquire_large_request_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.inner.large_request_permits.acquire().await.ok()
    }

    /// Sends a request with a body, once the limit on upload bytes in flight allows it.
    /// `ask_server_time` sends any request, and is awaited only if a signature is backdated.
    pub(crate) async fn upload<T, F>(
        &self,
        op: Operation,
        key: &str,
        body: &UploadBody,
        ask_server_time: impl Future<Output = ()>,
        mut call: impl FnMut(ByteStream) -> F,
    ) -> Result<T, S3Error>
    where
        F: Future<Output = Result<T, S3Error>> + Send,
    {
        let limiter = &self.inner.endpoint_state.upload_limiter;
        let (_large, reservation) = match op == Operation::Put && body.len() <= SMALL_PUT_BYTES_MAX
        {
            true => (None, limiter.admit_small_put(body.len()).await),
            false => (self.acquire_large_request_permit().await, limiter.admit(body.len()).await),
        };
        let deadline = match body.len() > SOCKET_BUFFER_BYTES_MIN {
            true => self.signature_expires_at(ask_server_time).await,
            false => None,
        };
        let with_body = || {
            let request = call(body.clone().into_byte_stream(limiter.progress_counter(), deadline));
            async move {
                let Some(deadline) = deadline else { return request.await };
                // After the deadline the body sends nothing, and the request's own error says more.
                if deadline <= Instant::now() {
                    return request.await;
                }
                // Dropping the request discards the bytes that its socket still has (R219).
                let time_left = deadline.saturating_duration_since(Instant::now());
                let reply = tokio::time::timeout(time_left, request).await;
                reply.unwrap_or_else(|_| Err(classify::no_reply_error(op, key)))
            }
        };
        let result = self.send(op, key, reservation.transfer_time_allowance(), with_body).await;
        if !result.as_ref().is_err_and(|e| e.kind == ErrorKind::Late) {
            reservation.record_upload_result(result.as_ref().err());
        }
        result.map(|(reply, _)| reply)
    }

    /// Sends an S3 request, within the limit on requests in flight. A read is retried after
    /// transient errors. A mutation is repeated only after a SlowDown, because S3 then did nothing.
    /// `extra_timeout` is added to the timeout of each attempt.
    pub(crate) async fn send<T, F>(
        &self,
        op: Operation,
        key: &str,
        extra_timeout: Duration,
        mut call: impl FnMut() -> F,
    ) -> Result<(T, OwnedSemaphorePermit), S3Error>
    where
        F: Future<Output = Result<T, S3Error>> + Send,
    {
        let (config, throttle) = (&self.inner.config, &self.inner.endpoint_state.slowdown_throttle);
        use Operation::{AbortMultipart, CompleteMultipart, CreateMultipart, UploadPartCopy};
        // Multipart operations need a permit for a large request. PUT and UploadPart aren't listed
        // here, because `Self::upload` takes their permit earlier, before reserving bandwidth.
        let _large = match op {
            CreateMultipart | UploadPartCopy | CompleteMultipart | AbortMultipart => {
                self.acquire_large_request_permit().await
            }
            _ => None,
        };
        let permit = self.acquire_request_permit(op, key).await?;
        let attempts = if op.is_mutation() { 1 } else { config.read_attempts.clamp(1, 16) };
        let timeout = Duration::from_millis(config.timeouts.request_ms) + extra_timeout;
        let (begun, mut attempt, mut redirects) = (Instant::now(), 1, 0);
        loop {
            let turn = throttle.wait_for_turn().await;
            let correction_count = self.location().lock().correction_count;
            if op == Operation::Put && self.is_signature_about_to_expire() {
                return Err(S3Error::new(ErrorKind::Late, op, key, "it waited for other requests"));
            }
            let first = self.send_attempt(op, key, turn, timeout, call().boxed());
            let mut is_sent_twice = false;
            let result = if !op.is_mutation() || self.are_puts_hedged {
                let send_again = || {
                    is_sent_twice = true;
                    let request = call().boxed();
                    async move {
                        let turn = throttle.wait_for_turn().await;
                        self.send_attempt(op, key, turn, timeout, request).await
                    }
                };
                Box::pin(self.inner.hedger.race(op, self.user, first, send_again)).await
            } else {
                first.await
            };
            let error = match result {
                Ok(value) => return Ok((value, permit)),
                // The other copy may have taken effect.
                Err(error) if is_sent_twice && op.is_mutation() => {
                    S3Error { kind: ErrorKind::Ambiguous, ..error }
                }
                Err(error) => error,
            };
            let has_moved = self.location().lock().correction_count != correction_count;
            if has_moved && !error.is_ambiguous() && redirects < REDIRECTS_MAX {
                redirects += 1;
                continue;
            }
            let throttled = error.kind == ErrorKind::Throttled;
            let waits =
                throttled && begun.elapsed() < Duration::from_millis(config.timeouts.throttled_ms);
            let repeats = error.is_transient() && attempt < attempts;
            if !waits && !repeats {
                return Err(self.add_hint_to_error(error));
            }
            tracing::debug!(%error, attempt, "an S3 request failed, trying again");
            tokio::time::sleep(retry_delay(attempt)).await;
            attempt += 1;
        }
    }

    /// Sends `request` once, counts it, and tells the throttle about the reply.
    async fn send_attempt<T>(
        &self,
        op: Operation,
        key: &str,
        turn: throttle::BackoffEpoch,
        timeout: Duration,
        request: impl Future<Output = Result<T, S3Error>>,
    ) -> Result<T, S3Error> {
        let endpoint = &self.inner.endpoint_state;
        let attempt = endpoint.request_counters.record_attempt_start(op);
        endpoint.breaker.record_attempt_start();
        let result = match tokio::time::timeout(timeout, request).await {
            Ok(result) => result,
            Err(_) => Err(classify::no_reply_error(op, key)),
        };
        if !result.as_ref().is_err_and(S3Error::is_unanswered) {
            endpoint.breaker.record_reach();
        }
        let error = result.as_ref().err().filter(|_| !self.are_errors_expected);
        endpoint.breaker.record_attempt(attempt.record_end(error));
        let throttled = result.as_ref().is_err_and(|e| {
            e.kind == ErrorKind::Throttled && e.detail != Some(ErrorDetail::RateLimitOfOneKey)
        });
        endpoint.slowdown_throttle.adjust_delay_after_reply(turn, throttled);
        result
    }

    /// Adds advice to an error's message, such as the permission that a refused request needs.
    pub(crate) fn add_hint_to_error(&self, mut error: S3Error) -> S3Error {
        if error.kind == ErrorKind::Denied && self.config().at_unix_ms.is_some() {
            error.message += "; the past needs the rights s3:ListBucketVersions and \
                              s3:GetObjectVersion";
        } else if error.kind == ErrorKind::Denied {
            let (rights, bucket, prefix) = (
                self.config().store.required_rights(error.op),
                self.bucket_name(),
                &self.inner.prefix,
            );
            let key = &error.key;
            error.message += &format!("; this needs the right {rights} for {bucket}/{prefix}{key}");
        } else if error.detail == Some(ErrorDetail::ClockSkew) {
            error.message +=
                "; the request was under way too long, or this machine's clock is wrong";
        } else if error.detail == Some(ErrorDetail::ExpiredToken) {
            error.message += "; renew the credentials";
        }
        let BucketConfig { credentials, credentials_name, .. } = self.config();
        if error.kind == ErrorKind::Credentials
            && credentials.is_none()
            && credentials_name.is_none()
        {
            error.message +=
                " (running servers get new variables by `ebb down --keep` and `ebb up`)";
        }
        error
    }
}

/// Returns the pause before a retry, which doubles with each attempt. Half of the pause is random,
/// so that many clients don't retry at the same time.
pub(crate) fn retry_delay(attempt: u32) -> Duration {
    let full = RETRY_DELAY_MIN.saturating_mul(1 << attempt.min(10)).min(RETRY_DELAY_MAX);
    let mut random = [0u8; 1];
    // If no random bytes are available, the pause only lacks its jitter.
    let _ = getrandom::fill(&mut random);
    full / 2 + full.mul_f64(f64::from(random[0]) / 510.0)
}
