//! The errors of the cluster as those of S3.

use ebb_client::ClientError;
use ebb_metaplane_protocol::FsError;
use hyper::StatusCode;
use nix::libc;
use s3s::{S3Error, S3ErrorCode};

/// An error whose code S3 doesn't have, or has with another status.
pub(crate) fn own(status: StatusCode, code: &'static str, message: String) -> S3Error {
    let mut error = S3Error::with_message(S3ErrorCode::Custom(code.into()), message);
    error.set_status_code(status);
    error
}

/// The error for a key that is a file and a folder at once.
pub(crate) fn clash() -> S3Error {
    let why = "a name can't be both an object and a prefix of others: delete one, or choose \
               another key";
    own(StatusCode::CONFLICT, "KeyConflict", why.into())
}

/// The error when other requests kept changing the same name.
pub(crate) fn contended() -> S3Error {
    S3Error::with_message(S3ErrorCode::SlowDown, "others keep changing this key: try again")
}

/// Whether a name, or the directory in which it was looked for, doesn't exist.
pub(crate) fn is_gone(e: &ClientError) -> bool {
    matches!(e.errno(), libc::ENOENT | libc::ESTALE | libc::ENOTDIR)
}

pub(crate) fn of_client(e: ClientError) -> S3Error {
    let text = e.to_string();
    let code = match e.errno() {
        _ if e.is_outage() || matches!(e, ClientError::Fs(FsError::ShuttingDown)) => {
            S3ErrorCode::ServiceUnavailable
        }
        libc::ENOSPC => return own(StatusCode::INSUFFICIENT_STORAGE, "InsufficientStorage", text),
        libc::EDQUOT => return own(StatusCode::FORBIDDEN, "QuotaExceeded", text),
        libc::EISDIR | libc::ENOTDIR => return clash(),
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
