//! The error of the S3 client: what went wrong, in which operation, on which key.
//!
//! After a lost reply or most 5xx replies, a mutation's error kind is `Ambiguous`. The object may
//! or may not have changed, so the caller must check it. No code turns such an error into success,
//! because a file is clean only when S3 has confirmed its object (I3).
//!
//! `transport::classify` chooses the kind; callers match on `kind`, never on the text. It also
//! reads the few words of a store that matter beyond the kind: [`ErrorDetail`].
//! [`ErrorKind::retry_advice`] is the one place that sorts the kinds into "try again" and "never".

use ebb_dataplane_protocol::bucket_key::object_key;

use crate::operation::Operation;

/// An error's key and message are each cut to this length, because they may quote a reply (R259).
const ERROR_TEXT_BYTES_MAX: usize = 2 << 10;

/// The kind of a failure. After every kind except `Ambiguous`, it is certain that the mutation was
/// not done. This includes `Integrity` of an upload: the server refused the bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ErrorKind {
    /// 404 for a key or an upload id.
    NotFound,
    /// 412: the condition did not hold.
    PreconditionFailed,
    /// 409: another conditional mutation was in progress; check the object and retry.
    Conflict,
    /// 401 or 403: the credentials lack a permission. The error's message names the permission.
    Denied,
    /// The credentials are missing, expired, or unknown to S3. A retry may succeed once they are
    /// renewed.
    Credentials,
    /// The object is in an archive, such as Glacier, and is not restored.
    Archived,
    /// A lease or a snapshot keeps the object from this change (R270).
    Protected,
    /// The server's certificate is not trusted, or it speaks no TLS. Nothing was sent.
    Tls,
    /// The bucket does not exist.
    NoSuchBucket,
    /// The server asks for fewer requests, and has not carried out this request.
    Throttled,
    /// The server answered a read with a 5xx status, or with a reply that can't be parsed.
    Server,
    /// The request has timed out, in one of two ways:
    ///
    /// - a GET, HEAD or LIST got no reply in time;
    /// - S3 rejected a request, of any kind, as too slow or too old, and did not execute it.
    ///
    /// A mutation without a reply is `Ambiguous` instead.
    Timeout,
    /// A PUT was not sent, because it had waited behind other requests until shortly before its
    /// deadline. The deadline is the expiry of the PUT's signature, which the caller has set.
    Late,
    /// There was no connection, so nothing was sent. For a read, the connection may also have
    /// broken before the reply.
    Connect,
    /// A mutation was sent and its outcome is unknown: connection lost, timeout, or 5xx.
    Ambiguous,
    /// The reply is inconsistent with the request, for example in its length or its etag. Or the
    /// server has refused an upload because a checksum didn't match.
    Integrity,
    /// The bytes of a read do not match the object's checksums.
    Corrupt,
    /// The request is wrong, or the server does not support it.
    Invalid,
}

/// What a caller does after a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryAdvice {
    /// The failure is transient: wait, and send the request again.
    TryAgain,
    /// S3 will give the same answer until a person changes something.
    Never,
    /// The caller must look the object up in S3 first. The object's current state decides whether
    /// to retry.
    CheckObject,
}

impl ErrorKind {
    pub fn retry_advice(self) -> RetryAdvice {
        use ErrorKind::*;
        match self {
            Throttled | Server | Timeout | Late | Connect | Credentials => RetryAdvice::TryAgain,
            Denied | Archived | Protected | Tls | NoSuchBucket | Invalid => RetryAdvice::Never,
            NotFound | PreconditionFailed | Conflict | Ambiguous | Integrity | Corrupt => {
                RetryAdvice::CheckObject
            }
        }
    }
}

/// What a store has said about a failure, where the [`ErrorKind`] is too coarse.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorDetail {
    /// The reply has neither a code nor a text. The reply to a HEAD has no body.
    NoReason,
    /// The rate limit is that of one key, so other requests needn't slow down. Google allows one
    /// change a second for each name.
    RateLimitOfOneKey,
    /// The time of the request's signature is too far from the store's clock.
    ClockSkew,
    /// The temporary credentials have expired.
    ExpiredToken,
    /// Azure has refused an upload "if absent".
    BlobExists,
}

/// A failed call. Its text names no store, because the drivers of all stores return it.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{op} of {}: {kind:?}: {message}", describe_key_or_bucket(.key))]
pub struct S3Error {
    pub kind: ErrorKind,
    pub op: Operation,
    /// The request's key, relative to the bucket's prefix; empty for a call on the whole bucket.
    pub key: String,
    pub message: String,
    /// The login has failed, so no request was sent to the store.
    pub is_login_failure: bool,
    /// The status of the store's reply, if the failure is such a reply.
    pub http_status: Option<u16>,
    pub(crate) detail: Option<ErrorDetail>,
}

fn describe_key_or_bucket(key: &str) -> String {
    if key.is_empty() { "the bucket".into() } else { format!("'{key}'") }
}

impl S3Error {
    pub fn new(
        kind: ErrorKind,
        op: Operation,
        key: impl Into<String>,
        message: impl Into<String>,
    ) -> Self {
        let cut = |text: &str| text[..text.floor_char_boundary(ERROR_TEXT_BYTES_MAX)].to_owned();
        let (key, message) = (cut(object_key(&key.into())), cut(&message.into()));
        Self { kind, op, key, message, is_login_failure: false, http_status: None, detail: None }
    }

    /// The same failure, as one of another kind.
    pub fn with_kind(self, kind: ErrorKind) -> Self {
        Self { kind, ..self }
    }

    /// Returns whether the mutation may have taken effect despite the error. To find out, the
    /// caller must send a HEAD, and look in the object's metadata for the random number (nonce)
    /// that the request carried.
    pub fn is_ambiguous(&self) -> bool {
        self.kind == ErrorKind::Ambiguous
    }

    /// Whether the request may not have reached the store. A proxy says that with a 5xx status.
    pub(crate) fn is_unanswered(&self) -> bool {
        use ErrorKind::{Ambiguous, Connect, Server, Timeout};
        // The service that gives tokens may be behind the same broken route as the store.
        self.is_login_failure || matches!(self.kind, Connect | Timeout | Server | Ambiguous)
    }

    pub fn is_not_found(&self) -> bool {
        self.kind == ErrorKind::NotFound
    }

    /// Whether the same request may succeed later without anybody's help. For a mutation this is
    /// true only if the request certainly had no effect.
    pub fn is_transient(&self) -> bool {
        self.kind.retry_advice() == RetryAdvice::TryAgain
    }

    /// Whether the same request will keep failing until an operator fixes the cause.
    pub fn is_permanent(&self) -> bool {
        self.kind.retry_advice() == RetryAdvice::Never
    }
}
