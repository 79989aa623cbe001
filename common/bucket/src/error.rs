//! The error of the S3 client: what went wrong, in which operation, on which key.
//!
//! The error's kind keeps I3: after a 5xx or a lost reply, a mutation is `Ambiguous`. The object
//! may or may not have changed, so the caller must check it. No code turns such an error into
//! success. `client::classify` chooses the kind; callers match on `kind`, never on the text.
//! [`ErrorKind::advice`] is the one place that sorts the kinds into "try again" and "never".

use crate::operation::Operation;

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
    /// 401 or 403: the credentials lack a right. The message names it.
    Denied,
    /// There are no credentials, or they are expired or unknown. They may be renewed.
    Credentials,
    /// The object is in an archive, such as Glacier, and is not restored.
    Archived,
    /// The server's certificate is not trusted, or it speaks no TLS. Nothing was sent.
    Tls,
    /// The bucket does not exist.
    NoSuchBucket,
    /// The server asks for fewer requests; it did nothing.
    Throttled,
    /// 5xx on a read.
    Server,
    /// A read timed out.
    Timeout,
    /// A short-lived request waited until it was about to expire, so it was not sent.
    Late,
    /// There was no connection, so nothing was sent.
    Connect,
    /// A mutation was sent and its outcome is unknown: connection lost, timeout, or 5xx.
    Ambiguous,
    /// The body has a wrong length, the reply is of another etag, or the server refused a checksum.
    Integrity,
    /// The bytes of a read do not match the object's checksums.
    Corrupt,
    /// The request is wrong, or the server does not support it.
    Invalid,
}

/// What a caller does after a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Advice {
    /// The failure passes by itself: wait, and send the request again.
    TryAgain,
    /// S3 will give the same answer until a person changes something.
    Never,
    /// The failure depends on the object's state: check the object before deciding.
    CheckObject,
}

impl ErrorKind {
    pub fn advice(self) -> Advice {
        use ErrorKind::*;
        match self {
            Throttled | Server | Timeout | Late | Connect | Credentials => Advice::TryAgain,
            Denied | Archived | Tls | NoSuchBucket | Invalid => Advice::Never,
            NotFound | PreconditionFailed | Conflict | Ambiguous | Integrity | Corrupt => {
                Advice::CheckObject
            }
        }
    }
}

/// A failed S3 call.
#[derive(Debug, Clone, thiserror::Error)]
#[error("S3 {op} of {}: {kind:?}: {message}", name_of(.key))]
pub struct S3Error {
    pub kind: ErrorKind,
    pub op: Operation,
    /// Relative to the bucket's prefix, as the caller gave it; empty for whole-bucket calls.
    pub key: String,
    pub message: String,
}

fn name_of(key: &str) -> String {
    if key.is_empty() { "the bucket".into() } else { format!("'{key}'") }
}

impl S3Error {
    pub fn new(
        kind: ErrorKind,
        op: Operation,
        key: impl Into<String>,
        message: impl Into<String>,
    ) -> Self {
        Self { kind, op, key: key.into(), message: message.into() }
    }

    /// The mutation may have been done: first send a HEAD and compare the nonce.
    pub fn is_ambiguous(&self) -> bool {
        self.kind == ErrorKind::Ambiguous
    }

    pub fn is_not_found(&self) -> bool {
        self.kind == ErrorKind::NotFound
    }

    /// The same request may succeed later, although nothing else changes. For a mutation this is
    /// true only if it is certain that nothing was done.
    pub fn is_transient(&self) -> bool {
        self.kind.advice() == Advice::TryAgain
    }

    /// The same request fails until a person changes something.
    pub fn is_lasting(&self) -> bool {
        self.kind.advice() == Advice::Never
    }
}
