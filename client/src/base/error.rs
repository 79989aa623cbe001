//! Errors of the library, each with one errno.

use ebb_dataplane_protocol::{RequestId, Status};
use ebb_metaplane_protocol::{FsError, Response};
use ebb_rpc::RpcError;

/// Why a call failed. Cloneable: one failed background write may be reported through several
/// handles.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClientError {
    /// The metadata plane refused.
    #[error(transparent)]
    Fs(#[from] FsError),
    /// The metadata plane did not reply.
    #[error("metadata plane: {0}")]
    Metadata(String),
    /// The cluster key does not match.
    #[error("{0}")]
    WrongKey(String),
    /// The metadata servers have another wire version.
    #[error("{0}")]
    WireVersion(String),
    /// A chunk could not be read or written before the timeout.
    #[error("{what} of bytes {start}..{end} of inode {inode}: {why}")]
    Data {
        /// "read" or "write".
        what: &'static str,
        /// The file.
        inode: u64,
        /// First byte.
        start: u64,
        /// One past the last byte.
        end: u64,
        /// The last error.
        why: String,
    },
    /// The session expired, or the node was lost, before a write's result was known. The write is
    /// not repeated, because another client may have written there since (PROTOCOL §5, R27).
    #[error(
        "a write to inode {inode} has no known result, because its session expired or its node was lost: it may be missing (request {request})"
    )]
    WriteLost {
        /// The file.
        inode: u64,
        /// The write's id in the logs.
        request: RequestId,
    },
    /// The session expired while the result of a change to names or attributes was unknown. The
    /// change is not repeated, because another client may have changed the same since (I7).
    #[error(
        "the session expired before the reply to a change arrived: the change may have happened or not (request {0})"
    )]
    OutcomeLost(RequestId),
    /// The nodes are full, and no data is being flushed.
    #[error("no space left on the data nodes (request {0})")]
    NoSpace(RequestId),
    /// The file was replaced or removed while a handle was open.
    #[error("stale file handle")]
    Stale,
    /// The handle is not open, or not open for this call.
    #[error("bad file handle")]
    BadHandle,
    /// The path is not valid.
    #[error("invalid path: {0}")]
    Path(String),
    /// Larger than the largest possible file.
    #[error("file too large")]
    TooLarge,
    /// An earlier server of this mount has died with writes that it could not hand over.
    #[error("unsynced writes were lost with an earlier process of this mount")]
    UnsyncedLost,
    /// Queued changes could not be made durable, although their calls had returned. Later changes
    /// fail, because they may depend on the lost ones.
    #[error("earlier changes may be lost, so later ones fail (a library must connect again): {0}")]
    ChangesLost(String),
    /// A signal ended a wait. The call has had no effect.
    #[error("interrupted")]
    Interrupted,
    /// Too many symbolic links.
    #[error("too many levels of symbolic links")]
    Loop,
}

impl ClientError {
    /// The errno of the error (Linux numbers). Only this function maps errors to numbers.
    pub fn errno(&self) -> i32 {
        match self {
            Self::Fs(e) => e.errno(),
            Self::Metadata(_)
            | Self::Data { .. }
            | Self::WriteLost { .. }
            | Self::UnsyncedLost
            | Self::ChangesLost(_)
            | Self::OutcomeLost(_) => libc::EIO,
            Self::WrongKey(_) => libc::EACCES,
            Self::WireVersion(_) => libc::EPROTO,
            Self::NoSpace(_) => libc::ENOSPC,
            Self::Stale => libc::ESTALE,
            Self::BadHandle => libc::EBADF,
            Self::Path(_) => libc::EINVAL,
            Self::TooLarge => libc::EFBIG,
            Self::Interrupted => libc::EINTR,
            Self::Loop => libc::ELOOP,
        }
    }

    /// Adds the request's id to the errors that an operator may have to trace. The servers' logs
    /// have the same id.
    pub(crate) fn of_request(self, id: RequestId) -> Self {
        let named = |why: String| format!("{why} (request {id})");
        match self {
            Self::Metadata(why) => Self::Metadata(named(why)),
            Self::Fs(FsError::Io(why)) => FsError::Io(named(why)).into(),
            Self::Fs(FsError::S3Unavailable(why)) => FsError::S3Unavailable(named(why)).into(),
            Self::Fs(FsError::S3Refused(why)) => FsError::S3Refused(named(why)).into(),
            Self::Fs(FsError::Again { retry_after_ms, why }) => {
                FsError::Again { retry_after_ms, why: named(why) }.into()
            }
            other => other,
        }
    }

    /// Whether the cluster refuses this client, because its key, token or wire version is wrong. A
    /// retry helps only after that was corrected.
    pub fn is_shut_out(&self) -> bool {
        matches!(self, Self::WrongKey(_) | Self::WireVersion(_) | Self::Fs(FsError::Denied(_)))
    }

    /// Whether the cluster could not carry out the call at all, so that a later retry may help.
    pub fn is_outage(&self) -> bool {
        matches!(
            self,
            Self::Metadata(_)
                | Self::Data { .. }
                | Self::Fs(FsError::S3Unavailable(_) | FsError::Again { .. })
        )
    }
}

/// The error for a reply of the wrong kind: a bug, or another version.
pub(crate) fn unexpected(response: &Response) -> ClientError {
    let kind = match response {
        Response::Op(_) | Response::Leased(..) => "an operation",
        Response::Query(_) => "a query",
        Response::Session(_) => "a session",
        Response::Node(_) => "a node",
        Response::Admin(_) => "an operator's call",
        Response::Shard(_) => "a metadata shard",
    };
    ClientError::Metadata(format!("unexpected reply: it belongs to {kind}"))
}

impl From<RpcError> for ClientError {
    fn from(e: RpcError) -> Self {
        match e {
            RpcError::WrongKey { .. } => Self::WrongKey(e.to_string()),
            RpcError::WireVersion { .. } => Self::WireVersion(e.to_string()),
            RpcError::Status { status: Status::Forbidden, message, .. } => {
                FsError::Denied(message).into()
            }
            other => Self::Metadata(other.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errnos_are_linux_numbers() {
        assert_eq!(ClientError::from(FsError::NotEmpty).errno(), libc::ENOTEMPTY);
        assert_eq!(ClientError::from(FsError::Stale).errno(), libc::ESTALE);
        assert_eq!(ClientError::from(FsError::NotSupported("x".into())).errno(), libc::EOPNOTSUPP);
        assert_eq!(ClientError::from(FsError::NameTooLong).errno(), libc::ENAMETOOLONG);
        let request = RequestId::of_read(ebb_dataplane_protocol::SessionId(1));
        assert_eq!(ClientError::NoSpace(request).errno(), libc::ENOSPC);
    }
}
