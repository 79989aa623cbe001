//! Converts the cluster's errors to S3 errors.

use ebb_client::ClientError;
use ebb_metaplane_protocol::FsError;
use hyper::StatusCode;
use nix::libc;
use s3s::{S3Error, S3ErrorCode};

/// Creates an S3 error with a custom code and HTTP status, for codes that AWS S3 doesn't have or
/// sends with another status.
pub(crate) fn custom_s3_error(status: StatusCode, code: &'static str, message: String) -> S3Error {
    let mut error = S3Error::with_message(S3ErrorCode::Custom(code.into()), message);
    error.set_status_code(status);
    error
}

/// The error for a key that is a file and a folder at once.
pub(crate) fn file_folder_conflict_error() -> S3Error {
    let why = "a name can't be both an object and a prefix of others: delete one, or choose \
               another key";
    custom_s3_error(StatusCode::CONFLICT, "KeyConflict", why.into())
}

/// The error for a request that ran out of attempts, because other requests kept changing its key.
pub(crate) fn key_contention_error() -> S3Error {
    S3Error::with_message(S3ErrorCode::SlowDown, "others keep changing this key: try again")
}

/// Whether the error says that a name, or its parent directory, doesn't exist.
pub(crate) fn is_not_found(e: &ClientError) -> bool {
    matches!(e.errno(), libc::ENOENT | libc::ESTALE | libc::ENOTDIR)
}

/// Converts an error of the client library. Logs those that become `InternalError` or
/// `ServiceUnavailable`.
pub(crate) fn from_client_error(e: ClientError) -> S3Error {
    let text = e.to_string();
    let code = match e.errno() {
        _ if e.is_outage() || matches!(e, ClientError::Fs(FsError::ShuttingDown)) => {
            S3ErrorCode::ServiceUnavailable
        }
        libc::ENOSPC => {
            return custom_s3_error(StatusCode::INSUFFICIENT_STORAGE, "InsufficientStorage", text);
        }
        libc::EDQUOT => return custom_s3_error(StatusCode::FORBIDDEN, "QuotaExceeded", text),
        libc::EISDIR | libc::ENOTDIR => return file_folder_conflict_error(),
        libc::EBUSY | libc::EPERM | libc::EACCES | libc::EROFS => S3ErrorCode::AccessDenied,
        libc::ENAMETOOLONG => S3ErrorCode::KeyTooLongError,
        libc::EFBIG => S3ErrorCode::EntityTooLarge,
        libc::EINVAL => S3ErrorCode::InvalidArgument,
        _ => S3ErrorCode::InternalError,
    };
    if matches!(code, S3ErrorCode::InternalError | S3ErrorCode::ServiceUnavailable) {
        tracing::warn!(error = text, "a request has failed");
    }
    S3Error::with_message(code, text)
}
