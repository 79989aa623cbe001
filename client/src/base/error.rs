//! Errors of the library, each with one errno.

use ebb_dataplane_protocol::{ReplyStatus, RequestId, WrongReply};
use ebb_metaplane_protocol::FsError;
use ebb_rpc::RpcError;

/// Why a call failed. Cloneable: one failed background write may be reported through several
/// handles.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClientError {
    /// The metadata plane has refused the call with this file-system error.
    #[error(transparent)]
    Fs(#[from] FsError),
    /// The metadata plane did not reply, or its reply was not usable.
    #[error("metadata plane: {0}")]
    Metadata(String),
    /// The metadata leader answers, but has not finished this call in time. A change may still
    /// happen.
    #[error("{0}")]
    Unfinished(String),
    /// The cluster key does not match.
    #[error("{0}")]
    WrongKey(String),
    /// The metadata servers are two or more releases apart from this client, or so is the cluster
    /// version.
    #[error("{0}")]
    Version(String),
    /// A read from a data node, or a write to one, has failed or timed out.
    #[error("{what} of bytes {start}..{end} of inode {inode}: {why}")]
    Data {
        /// The kind of request that failed: "read" or "write".
        what: &'static str,
        /// The inode number of the file.
        inode: u64,
        /// Offset in the file of the first byte of the failed range.
        start: u64,
        /// End offset of the failed range (exclusive).
        end: u64,
        /// The error message of the last attempt.
        why: String,
    },
    /// It is unknown whether a write was applied, because the session expired or the data node was
    /// lost before the reply came. The write is not repeated, because that could overwrite what
    /// another client has since written to the same bytes (docs/change/PROTOCOL.md, R27).
    #[error(
        "a write to inode {inode} has no known result, because its session expired or its node was lost: it may be missing (request {request})"
    )]
    WriteLost {
        /// The inode number of the file.
        inode: u64,
        /// The request id of the write, as it appears in the logs of client and servers.
        request: RequestId,
    },
    /// The session expired before the client learned whether a change to names or attributes was
    /// made. The change is not repeated, because another client may have changed the same names or
    /// attributes since (I7).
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
    /// The file handle is not open, or its mode doesn't allow the call, as for a write to a
    /// read-only handle.
    #[error("bad file handle")]
    BadHandle,
    /// The path is not valid.
    #[error("invalid path: {0}")]
    Path(String),
    /// The write would make the file larger than the maximum file size.
    #[error("file too large")]
    TooLarge,
    /// Writes that were not synced yet are lost: an earlier server process of this mount has died,
    /// and this process could not recover them from the journal.
    #[error("unsynced writes were lost with an earlier process of this mount")]
    UnsyncedLost,
    /// Queued changes of names or attributes could not be made durable, although their system calls
    /// had already returned success. Later changes fail, because they may depend on the lost
    /// changes.
    #[error("earlier changes may be lost, so later ones fail (a library must connect again): {0}")]
    ChangesLost(String),
    /// A signal has interrupted the call while it was waiting. The call has had no effect.
    #[error("interrupted")]
    Interrupted,
    /// A file could not be fetched into the local cache. The text says what to do.
    #[error("{0}")]
    LocalCache(String),
    /// The same, because the cache or its file system has no room for the file.
    #[error("{0}")]
    LocalCacheFull(String),
    /// Too many symbolic links.
    #[error("too many levels of symbolic links")]
    Loop,
}

impl ClientError {
    /// The errno of the error (Linux numbers). An `Fs` error has the errno of its [`FsError`].
    pub fn errno(&self) -> i32 {
        match self {
            Self::Fs(e) => e.errno(),
            Self::Metadata(_)
            | Self::Unfinished(_)
            | Self::Data { .. }
            | Self::WriteLost { .. }
            | Self::UnsyncedLost
            | Self::ChangesLost(_)
            | Self::LocalCache(_)
            | Self::OutcomeLost(_) => libc::EIO,
            Self::WrongKey(_) => libc::EACCES,
            Self::Version(_) => libc::EPROTO,
            Self::NoSpace(_) | Self::LocalCacheFull(_) => libc::ENOSPC,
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
    pub(crate) fn with_request_id(self, id: RequestId) -> Self {
        let named = |why: String| format!("{why} (request {id})");
        match self {
            Self::Metadata(why) => Self::Metadata(named(why)),
            Self::Unfinished(why) => Self::Unfinished(named(why)),
            Self::Fs(FsError::Io(why)) => FsError::Io(named(why)).into(),
            Self::Fs(FsError::S3Unavailable(why)) => FsError::S3Unavailable(named(why)).into(),
            Self::Fs(FsError::S3Refused(why)) => FsError::S3Refused(named(why)).into(),
            Self::Fs(FsError::Again { retry_after_ms, why }) => {
                FsError::Again { retry_after_ms, why: named(why) }.into()
            }
            other => other,
        }
    }

    /// Whether the cluster refuses this client, because the client's key, token or release is
    /// wrong. Retries fail until that setting is corrected.
    pub fn is_auth_or_version_error(&self) -> bool {
        matches!(self, Self::WrongKey(_) | Self::Version(_) | Self::Fs(FsError::Denied(_)))
    }

    /// Whether the call has failed because a server or S3 was unavailable or busy, so that a later
    /// retry may help.
    pub fn is_outage(&self) -> bool {
        matches!(
            self,
            Self::Metadata(_)
                | Self::Unfinished(_)
                | Self::Data { .. }
                | Self::Fs(FsError::S3Unavailable(_) | FsError::Again { .. })
                | Self::Fs(FsError::TooManyClients(_))
        )
    }
}

impl From<WrongReply> for ClientError {
    fn from(e: WrongReply) -> Self {
        Self::Metadata(e.to_string())
    }
}

impl From<RpcError> for ClientError {
    fn from(e: RpcError) -> Self {
        match e {
            RpcError::WrongKey { .. } => Self::WrongKey(e.to_string()),
            RpcError::Version { .. } => Self::Version(e.to_string()),
            RpcError::Status { status: ReplyStatus::Forbidden, message, .. } => {
                FsError::Denied(message).into()
            }
            RpcError::Unfinished { .. } => Self::Unfinished(e.to_string()),
            RpcError::Full(why) => FsError::TooManyClients(why).into(),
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
        let request = RequestId::without_sequence(ebb_dataplane_protocol::SessionId(1));
        assert_eq!(ClientError::NoSpace(request).errno(), libc::ENOSPC);
    }
}
