//! Errors of the library.

use ebb_client::ClientError;
use ebb_metaplane_protocol::FsError;

/// Why a call failed. Match on [`Self::kind`]. The message names the path, if there is one.
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    errno: i32,
    message: String,
}

/// The category of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// There is no such file or directory. That includes a path in the temporary directory of a
    /// [`crate::Job`] that has ended. [`crate::Client::wait_for`] also returns this kind when it
    /// times out.
    NotFound,
    /// The file exists, and the call's options forbid replacing it.
    AlreadyExists,
    /// The file isn't the version in [`crate::WriteOptions::if_version`], or an open file is no
    /// longer valid.
    Changed,
    /// The path is a directory, and must be a file.
    IsDirectory,
    /// The path, or a part of it, must be a directory and isn't.
    NotDirectory,
    /// The directory has entries.
    NotEmpty,
    /// The path or another argument is invalid.
    Invalid,
    /// The data nodes are full, a quota is used up, or the local cache has no room for a file.
    NoSpace,
    /// The client's token doesn't allow the call, has expired, or was revoked.
    Denied,
    /// No cluster was found or reached, the cluster key is wrong, or the cluster speaks another
    /// version of the wire protocol.
    NoCluster,
    /// The cluster or S3 did not reply in time. A later attempt may succeed. A change that fails
    /// this way may still have happened.
    Unavailable,
    /// The cluster has no room for this client's session or connection. The message says which
    /// setting to raise. A later attempt succeeds if other clients have ended.
    TooManyClients,
    /// The connection was lost during a change. Check whether the change happened before you repeat
    /// it.
    MayHaveHappened,
    /// The path's bucket is read-only, or is being removed.
    ReadOnly,
    /// A rename can't be done in one step, for example between two buckets or volumes. Copy and
    /// delete instead.
    CrossDevice,
    /// Any other failure. The error's message has the details.
    Other,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, text: impl Into<String>) -> Self {
        let errno = match kind {
            ErrorKind::NotFound => nix::libc::ENOENT,
            ErrorKind::AlreadyExists => nix::libc::EEXIST,
            ErrorKind::Changed => nix::libc::ESTALE,
            ErrorKind::IsDirectory => nix::libc::EISDIR,
            ErrorKind::NotDirectory => nix::libc::ENOTDIR,
            ErrorKind::NotEmpty => nix::libc::ENOTEMPTY,
            ErrorKind::Invalid => nix::libc::EINVAL,
            ErrorKind::NoSpace => nix::libc::ENOSPC,
            ErrorKind::Denied => nix::libc::EACCES,
            ErrorKind::NoCluster => nix::libc::ENOTCONN,
            ErrorKind::Unavailable => nix::libc::ETIMEDOUT,
            ErrorKind::TooManyClients => nix::libc::EUSERS,
            ErrorKind::ReadOnly => nix::libc::EROFS,
            ErrorKind::CrossDevice => nix::libc::EXDEV,
            ErrorKind::MayHaveHappened | ErrorKind::Other => nix::libc::EIO,
        };
        Self { kind, errno, message: text.into() }
    }

    /// The error for a key or token that is malformed or can't be read. As for a wrong key, the
    /// errno is EACCES.
    pub(crate) fn invalid_credential(message: String) -> Self {
        Self { kind: ErrorKind::NoCluster, errno: nix::libc::EACCES, message }
    }

    /// Returns a function that converts an error of the inode-level client into an [`Error`] whose
    /// message names `path`.
    pub(crate) fn map_client_error(path: &str) -> impl Fn(ClientError) -> Self + '_ {
        move |e| {
            let kind = match &e {
                ClientError::Fs(FsError::NotFound) => ErrorKind::NotFound,
                ClientError::Fs(FsError::Exists) => ErrorKind::AlreadyExists,
                ClientError::Fs(FsError::IsDirectory) => ErrorKind::IsDirectory,
                ClientError::Fs(FsError::NotDirectory) => ErrorKind::NotDirectory,
                ClientError::Fs(FsError::NotEmpty) => ErrorKind::NotEmpty,
                ClientError::Fs(FsError::Stale) | ClientError::Stale => ErrorKind::Changed,
                ClientError::Fs(FsError::Denied(_)) => ErrorKind::Denied,
                ClientError::Fs(FsError::TooManyClients(_)) => ErrorKind::TooManyClients,
                ClientError::NoSpace(_) => ErrorKind::NoSpace,
                ClientError::WrongKey(_) | ClientError::Version(_) => ErrorKind::NoCluster,
                ClientError::OutcomeLost(_) | ClientError::WriteLost { .. } => {
                    ErrorKind::MayHaveHappened
                }
                e if e.is_outage() => ErrorKind::Unavailable,
                e => match e.errno() {
                    nix::libc::ENOSPC | nix::libc::EDQUOT => ErrorKind::NoSpace,
                    nix::libc::EINVAL | nix::libc::ENAMETOOLONG | nix::libc::EFBIG => {
                        ErrorKind::Invalid
                    }
                    nix::libc::EROFS => ErrorKind::ReadOnly,
                    nix::libc::EXDEV => ErrorKind::CrossDevice,
                    _ => ErrorKind::Other,
                },
            };
            Self { kind, errno: e.errno(), message: format!("{path}: {e}") }
        }
    }

    /// The kind of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// The number that a system call on a mount would return, as in `errno.h` of Linux.
    pub fn errno(&self) -> i32 {
        self.errno
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

impl From<Error> for std::io::Error {
    fn from(e: Error) -> Self {
        Self::new(Self::from_raw_os_error(e.errno).kind(), e)
    }
}
