//! Makes requests that S3 accepts for only a few seconds, by backdating their signatures (PROTOCOL
//! R32).
//!
//! If a request gets no reply, S3 may still execute it until its signature expires. Other work on
//! the same key may have to wait that long. A Signature Version 4 expires 15 minutes after its
//! signing time. So a *short-lived* request is signed with a time nearly 15 minutes in the past, by
//! the server's clock, which cuts the wait to seconds.
//!
//! Ebbtide's start-up test of the S3 server checks that the server accepts such a time, and refuses
//! an older one.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant, SystemTime},
};

use aws_smithy_types::{DateTime, date_time::Format};

use super::Transport;

/// How long S3 accepts a signature.
const SIGV4_SIGNATURE_VALIDITY: Duration = Duration::from_secs(15 * 60);
/// How long S3 accepts a request whose signature was backdated to make it short-lived
/// ([`crate::Bucket::with_short_lived_signatures`]).
pub const SHORT_LIVED_SIGNATURE_TTL: Duration = Duration::from_secs(15);
/// A PUT isn't started if its signature is valid for less than this time, because the signature
/// might expire before the PUT reaches S3.
const SIGNATURE_TTL_TO_START_UPLOAD: Duration = Duration::from_secs(25);
/// An upload whose signature seems to have expired more than this long ago is sent anyway
/// ([`Transport::is_signature_about_to_expire`]). The reason: S3's clock may have been set back.
/// Only a reply from S3 can correct this client's estimate of that clock.
const EXPIRY_AGE_TO_DISTRUST_S3_CLOCK: Duration = Duration::from_secs(60);

/// An estimate of the S3 server's clock: the `Date` of the last reply, and when that reply was
/// read. The estimate is never ahead of the server's clock. So a signature that is backdated to
/// expire soon expires too early rather than too late.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServerClock(Arc<Mutex<Option<(SystemTime, Instant)>>>);

impl ServerClock {
    /// Updates the estimate from the header `Date` of a reply that has just arrived.
    pub(crate) fn record_date_header(&self, text: Option<&str>) {
        let date = text.and_then(|text| DateTime::from_str(text, Format::HttpDate).ok());
        if let Some(date) = date.and_then(|date| SystemTime::try_from(date).ok()) {
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((date, Instant::now()));
        }
    }

    fn now(&self) -> Option<SystemTime> {
        let (date, read) = (*self.0.lock().unwrap_or_else(PoisonError::into_inner))?;
        Some(date + read.elapsed())
    }
}

impl Transport {
    pub(crate) fn server_time_s(&self) -> Option<u64> {
        Some(self.server_time_ms()? / 1000)
    }

    pub(crate) fn server_time_ms(&self) -> Option<u64> {
        let now = self.inner.endpoint_state.server_clock.now()?;
        u64::try_from(now.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_millis()).ok()
    }

    pub(crate) fn with_signature_expiry(&self, expires_s: Option<u64>) -> Self {
        let since_1970 = |s| Duration::from_secs(s).saturating_sub(SIGV4_SIGNATURE_VALIDITY);
        let backdated_signing_time =
            expires_s.and_then(|s| SystemTime::UNIX_EPOCH.checked_add(since_1970(s)));
        Self { backdated_signing_time, ..self.clone() }
    }

    /// Returns whether a PUT's signature might expire before the PUT reaches S3, because less than
    /// [`SIGNATURE_TTL_TO_START_UPLOAD`] is left. This can happen only if
    /// [`crate::Bucket::with_signature_expiry`] has set an early expiry.
    ///
    /// Exception: returns `false` if the expiry seems long past. The estimate of S3's clock may
    /// then be wrong, and only sending a request can correct it.
    pub(super) fn is_signature_about_to_expire(&self) -> bool {
        let times = self.backdated_signing_time.zip(self.inner.endpoint_state.server_clock.now());
        times.is_some_and(|(signed_at, now)| {
            let expires = signed_at + SIGV4_SIGNATURE_VALIDITY;
            now + SIGNATURE_TTL_TO_START_UPLOAD > expires
                && now < expires + EXPIRY_AGE_TO_DISTRUST_S3_CLOCK
        })
    }

    /// Returns the moment at which the backdated signature expires, or `None` if the signature has
    /// its usual lifetime. From then on, no further byte of a body may be sent (R219).
    ///
    /// Asks S3 for its time if that is unknown, or if the expiry seems past: S3's clock may have
    /// been set back.
    pub(super) async fn signature_expires_at(
        &self,
        ask_server_time: impl Future<Output = ()>,
    ) -> Option<Instant> {
        let expires = self.backdated_signing_time? + SIGV4_SIGNATURE_VALIDITY;
        let clock = &self.inner.endpoint_state.server_clock;
        let time_left = || expires.duration_since(clock.now()?).ok();
        if time_left().is_none() {
            let request = &self.inner.endpoint_state.server_clock_request;
            match request.try_lock() {
                Ok(_asking) => ask_server_time.await,
                Err(_) => drop(request.lock().await),
            }
        }
        Some(Instant::now() + time_left().unwrap_or_default())
    }
}
