//! Turns a failed request into an [`S3Error`]. The drivers without an SDK add their stores' codes.
//!
//! The server's error code decides first, then the HTTP status. If neither settles it, a failed
//! mutation is `Ambiguous`, unless the request cannot have reached the server. This caution serves
//! the invariant that a file is clean only when S3 has confirmed its object (I3).

use std::{error::Error, io};

use aws_sdk_s3::error::{DisplayErrorContext, SdkError};
use aws_smithy_runtime_api::client::{orchestrator::HttpResponse, result::ConnectorError};
use aws_smithy_types::error::metadata::ProvideErrorMetadata;

use crate::{
    error::{ErrorDetail, ErrorKind, S3Error},
    operation::Operation,
};

/// Maximum length of an S3 error's text in bytes. A longer text is truncated.
const ERROR_MESSAGE_BYTES_MAX: usize = 400;

pub(crate) fn classify_sdk_error<E>(
    op: Operation,
    key: &str,
    error: SdkError<E, HttpResponse>,
) -> S3Error
where
    E: ProvideErrorMetadata + Error + 'static,
{
    let (mut http_status, mut has_no_reason) = (None, false);
    let (kind, mut message) = match &error {
        SdkError::ServiceError(reply) => {
            let status = reply.raw().status().as_u16();
            // MinIO also sends the error code in a header, which helps if the reply has no body.
            let in_header = reply.raw().headers().get("x-minio-error-code");
            let code = reply.err().code().or(in_header).unwrap_or_default();
            let text = reply.err().message().unwrap_or_default();
            // Code and text are empty if the reply is a HEAD's, or cannot be parsed.
            has_no_reason = code.trim().is_empty() && text.trim().is_empty();
            http_status = Some(status);
            let mut message = format!("HTTP {status} {code} {text}").trim_end().to_owned();
            if let Some(region) = region_in_refusal(reply.raw()).filter(|_| status != 400) {
                message.insert_str(
                    0,
                    &format!("the bucket is in the region {region}, so check the endpoint: "),
                );
            }
            (kind_of_reply(op, status, code), message)
        }
        SdkError::ResponseError(reply) => {
            // The reply can't be parsed, mostly because it was cut off. A 4xx status still proves
            // that S3 refused the request.
            let status = reply.raw().status().as_u16();
            http_status = Some(status);
            let kind = match status {
                400..=499 => kind_of_reply(op, status, ""),
                _ => kind_for_unknown_outcome(op, ErrorKind::Server),
            };
            (kind, format!("HTTP {status}: {}", DisplayErrorContext(&error)))
        }
        SdkError::TimeoutError(_) => {
            let kind = if never_connected(&error) {
                ErrorKind::Connect
            } else {
                kind_for_unknown_outcome(op, ErrorKind::Timeout)
            };
            (kind, "no reply in time".to_owned())
        }
        SdkError::DispatchFailure(failure) => (
            kind_of_connector_error(op, failure.as_connector_error(), &error),
            format_error_causes(&error),
        ),
        SdkError::ConstructionFailure(_) => {
            let text = format_error_causes(&error);
            let lacks_key = mentions_credentials(&text);
            (if lacks_key { ErrorKind::Credentials } else { ErrorKind::Invalid }, text)
        }
        _ => (kind_for_unknown_outcome(op, ErrorKind::Server), format_error_causes(&error)),
    };
    // No credentials were found, so no request was sent. The SDK's text is a dump of all its
    // providers, and is replaced by a short message.
    if kind == ErrorKind::Credentials && message.contains("found in chain") {
        message = match std::env::var("AWS_PROFILE") {
            Ok(profile) => format!("no credentials found, also not in the profile '{profile}'"),
            Err(_) => "no credentials found".to_owned(),
        };
    } else if kind == ErrorKind::Credentials && message.contains("IMDS") {
        // The machine's role is the last source, so all others were empty.
        message.insert_str(0, "no credentials found, and the machine's role can't be read: ");
    }
    let mut message = truncate_message(message);
    let detail = if has_no_reason { Some(ErrorDetail::NoReason) } else { detail_of(&message) };
    match kind {
        ErrorKind::Archived => message += "; the object is archived: restore it with an S3 tool",
        ErrorKind::Tls => {
            message += "; TLS failed: check the endpoint (does it need http://?), or set \
                        AWS_CA_BUNDLE to the file of the certificate's authority";
        }
        _ => {}
    }
    let is_login_failure = kind == ErrorKind::Credentials && error.raw_response().is_none();
    S3Error { is_login_failure, http_status, detail, ..S3Error::new(kind, op, key, message) }
}

/// Returns the bucket's region, if a reply may refuse a request for another one. It is a part of a
/// host's name, so it must not be more than one label.
pub(crate) fn region_in_refusal(reply: &HttpResponse) -> Option<&str> {
    let in_body = || {
        let body = str::from_utf8(reply.body().bytes()?).ok()?;
        Some(body.split_once("<Region>")?.1.split_once("</Region>")?.0)
    };
    if !matches!(reply.status().as_u16(), 301 | 307 | 400) {
        return None;
    }
    let region = reply.headers().get("x-amz-bucket-region").or_else(in_body)?;
    let is_label = region.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b));
    (is_label && (1..64).contains(&region.len())).then_some(region)
}

/// Converts the error for one key in the reply to a DeleteObjects. Such an error has no HTTP status
/// of its own, but some servers begin the code with one.
pub(crate) fn classify_batch_delete_error(key: &str, error: &aws_sdk_s3::types::Error) -> S3Error {
    let (op, code) = (Operation::DeleteMany, error.code().unwrap_or_default());
    let status = match code {
        "AccessDenied" => 403,
        _ => code.split(' ').next().and_then(|word| word.parse().ok()).unwrap_or(200),
    };
    let message = truncate_message(format!("{code} {}", error.message().unwrap_or_default()));
    let detail = detail_of(&message);
    S3Error { detail, ..S3Error::new(kind_of_reply(op, status, code), op, key, message) }
}

/// Converts the failure of a connection, for a driver without an SDK.
pub(crate) fn classify_connector_error(
    op: Operation,
    key: &str,
    error: &ConnectorError,
) -> S3Error {
    let kind = kind_of_connector_error(op, Some(error), error);
    let mut message = truncate_message(format_error_causes(error));
    if kind == ErrorKind::Tls {
        message += "; TLS failed: check the endpoint, or set SSL_CERT_FILE to the file of the \
                    certificate's authority";
    }
    S3Error::new(kind, op, key, message)
}

/// The error for a request that got no reply in time.
pub(crate) fn no_reply_error(op: Operation, key: &str) -> S3Error {
    S3Error::new(kind_for_unknown_outcome(op, ErrorKind::Timeout), op, key, "no reply in time")
}

/// Reads the code and text that a store has sent with a failure.
pub(crate) fn detail_of(words_of_store: &str) -> Option<ErrorDetail> {
    let details = [
        ("object mutation operations", ErrorDetail::RateLimitOfOneKey),
        ("RequestTimeTooSkewed", ErrorDetail::ClockSkew),
        ("ExpiredToken", ErrorDetail::ExpiredToken),
        ("BlobAlreadyExists", ErrorDetail::BlobExists),
    ];
    details.into_iter().find(|(words, _)| words_of_store.contains(words)).map(|(_, detail)| detail)
}

/// Whether S3 refused a HEAD without giving a reason, because the reply to a HEAD has no body.
/// Expired credentials and a missing permission then look the same.
pub(crate) fn is_refusal_without_reason(error: &S3Error) -> bool {
    matches!(error.kind, ErrorKind::Denied | ErrorKind::Invalid)
        && error.detail == Some(ErrorDetail::NoReason)
}

/// The texts of an error's causes, without the SDK's dump of its structures.
fn format_error_causes(error: &(dyn Error + 'static)) -> String {
    let mut texts: Vec<String> =
        std::iter::successors(error.source(), |e| (*e).source()).map(|e| e.to_string()).collect();
    texts.retain(|text| !["io error", "other", "client error (Connect)"].contains(&text.as_str()));
    texts.dedup();
    if texts.is_empty() { error.to_string() } else { texts.join(": ") }
}

/// Returns the error kind for a request whose outcome is unknown: `Ambiguous` for a mutation, and
/// `otherwise` for a read.
pub(crate) fn kind_for_unknown_outcome(op: Operation, otherwise: ErrorKind) -> ErrorKind {
    if op.is_mutation() { ErrorKind::Ambiguous } else { otherwise }
}

fn kind_of_reply(op: Operation, status: u16, code: &str) -> ErrorKind {
    // S3's error code takes precedence over the HTTP status, because CompleteMultipartUpload and
    // CopyObject may return an error with status 200.
    match code {
        "PreconditionFailed" => return ErrorKind::PreconditionFailed,
        "ConditionalRequestConflict" | "OperationAborted" => return ErrorKind::Conflict,
        "NoSuchBucket" => return ErrorKind::NoSuchBucket,
        "NoSuchKey" | "NoSuchUpload" => return ErrorKind::NotFound,
        "SlowDown"
        | "RequestLimitExceeded"
        | "Throttling"
        | "ThrottlingException"
        | "TooManyRequests" => return ErrorKind::Throttled,
        "BadDigest"
        | "IncompleteBody"
        | "XAmzContentChecksumMismatch"
        | "XAmzContentSHA256Mismatch" => {
            return ErrorKind::Integrity;
        }
        "ExpiredToken"
        | "ExpiredTokenException"
        | "TokenRefreshRequired"
        | "InvalidToken"
        | "InvalidTokenId"
        | "InvalidAccessKeyId"
        | "SignatureDoesNotMatch" => return ErrorKind::Credentials,
        "InvalidObjectState" => return ErrorKind::Archived,
        "NotImplemented" => return ErrorKind::Invalid,
        "KMS.ThrottlingException" | "RequestThrottled" => return ErrorKind::Throttled,
        // The request's signature time is too far from the server's clock: the request was under
        // way too long, or a clock is wrong. A retry can succeed, because the client then adjusts
        // its signing time to the `Date` header of the server's reply.
        "RequestTimeTooSkewed" => return ErrorKind::Timeout,
        // The server timed out while it waited for the request's body, so it did nothing.
        "RequestTimeout" => return ErrorKind::Timeout,
        _ => {}
    }
    kind_of_status(op, status)
}

/// The kind of a failure whose reply has no code that says more than its HTTP status.
pub(crate) fn kind_of_status(op: Operation, status: u16) -> ErrorKind {
    match status {
        401 | 403 => ErrorKind::Denied,
        404 => ErrorKind::NotFound,
        408 => ErrorKind::Timeout,
        409 => ErrorKind::Conflict,
        412 => ErrorKind::PreconditionFailed,
        429 => ErrorKind::Throttled,
        501 => ErrorKind::Invalid,
        503 if !op.is_mutation() => ErrorKind::Throttled,
        300..=499 => ErrorKind::Invalid,
        _ => kind_for_unknown_outcome(op, ErrorKind::Server),
    }
}

fn kind_of_connector_error(
    op: Operation,
    connector: Option<&ConnectorError>,
    error: &(dyn Error + 'static),
) -> ErrorKind {
    if never_connected(error) {
        return if is_tls_error(error) { ErrorKind::Tls } else { ErrorKind::Connect };
    }
    // The SDK also reports errors from before a request is sent, such as missing credentials, as a
    // dispatch failure. Only an HTTP error among the causes shows that the request may have been
    // sent.
    let sent = find_cause::<hyper_util::client::legacy::Error>(error).is_some()
        || find_cause::<hyper::Error>(error).is_some();
    if !sent && mentions_credentials(&DisplayErrorContext(error).to_string()) {
        return ErrorKind::Credentials;
    }
    match connector {
        Some(c) if c.is_timeout() => kind_for_unknown_outcome(op, ErrorKind::Timeout),
        Some(c) if c.is_user() && !sent => ErrorKind::Invalid,
        _ => kind_for_unknown_outcome(op, ErrorKind::Connect),
    }
}

/// Whether the connection failed, so that nothing of the request was sent.
fn never_connected(error: &(dyn Error + 'static)) -> bool {
    find_cause::<hyper_util::client::legacy::Error>(error).is_some_and(|e| e.is_connect())
}

/// Whether a connection failed because of TLS. rustls reports a refused certificate, and bytes that
/// are not TLS, as an I/O error of kind `InvalidData`. The connector wraps that error in a second
/// I/O error.
fn is_tls_error(error: &(dyn Error + 'static)) -> bool {
    let outer = find_cause::<io::Error>(error);
    let inner = std::iter::successors(outer, |e| e.get_ref()?.downcast_ref::<io::Error>());
    inner.into_iter().any(|e| e.kind() == io::ErrorKind::InvalidData)
}

fn mentions_credentials(text: &str) -> bool {
    text.contains("redentials") || text.contains("identity")
}

fn find_cause<'a, T: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a T> {
    std::iter::successors(Some(error), |e| (*e).source()).find_map(|e| e.downcast_ref())
}

pub(crate) fn truncate_message(mut message: String) -> String {
    if message.len() > ERROR_MESSAGE_BYTES_MAX {
        message.truncate(message.floor_char_boundary(ERROR_MESSAGE_BYTES_MAX));
        message.push_str("...");
    }
    message.truncate(message.trim_end().len());
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_errors_of_mutations_are_ambiguous_and_of_reads_are_not() {
        for status in [500, 502, 503, 504, 599] {
            assert_eq!(kind_of_reply(Operation::Put, status, ""), ErrorKind::Ambiguous, "{status}");
            assert!(kind_of_reply(Operation::Get, status, "") != ErrorKind::Ambiguous, "{status}");
        }
        assert_eq!(kind_of_reply(Operation::Put, 503, "SlowDown"), ErrorKind::Throttled);
    }

    #[test]
    fn answers_are_sorted_into_try_again_and_never() {
        use crate::RetryAdvice::*;
        for (status, code, advice) in [
            (503, "SlowDown", TryAgain),
            (400, "ExpiredToken", TryAgain),
            (403, "InvalidAccessKeyId", TryAgain),
            (403, "RequestTimeTooSkewed", TryAgain),
            (400, "RequestTimeout", TryAgain),
            (400, "KMS.ThrottlingException", TryAgain),
            (403, "AccessDenied", Never),
            (403, "InvalidObjectState", Never),
            (400, "KMS.DisabledException", Never),
            (400, "EntityTooLarge", Never),
            (412, "PreconditionFailed", CheckObject),
        ] {
            for op in [Operation::Get, Operation::Put] {
                assert_eq!(kind_of_reply(op, status, code).retry_advice(), advice, "{op} {code}");
            }
        }
    }

    #[test]
    fn an_error_under_status_200_is_an_error() {
        let op = Operation::CompleteMultipart;
        assert_eq!(kind_of_reply(op, 200, "InternalError"), ErrorKind::Ambiguous);
        assert_eq!(kind_of_reply(op, 200, "PreconditionFailed"), ErrorKind::PreconditionFailed);
    }
}
