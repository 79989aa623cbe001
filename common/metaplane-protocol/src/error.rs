//! Errors of the metadata plane. Each has one errno, which the FUSE mount returns.

use rkyv::{Archive, Deserialize, Serialize};

/// Result of a metadata request.
pub type FsResult<T> = Result<T, FsError>;

/// Why a request failed. Usually nothing has changed. But a mutation can also fail after it was
/// applied, for example if a write-through change can't be flushed to S3.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, thiserror::Error)]
pub enum FsError {
    /// ENOENT: the name doesn't exist.
    #[error("no such file or directory")]
    NotFound,
    /// EEXIST: the name, or the extended attribute, exists already.
    #[error("file exists")]
    Exists,
    /// ENOTDIR: the request needs a directory, but the inode is of another kind.
    #[error("not a directory")]
    NotDirectory,
    /// EISDIR: the request doesn't apply to a directory.
    #[error("is a directory")]
    IsDirectory,
    /// ENOTEMPTY: the directory still has entries.
    #[error("directory not empty")]
    NotEmpty,
    /// EINVAL: an argument of the request is invalid. The text says why.
    #[error("invalid argument: {0}")]
    Invalid(String),
    /// ENAMETOOLONG: a name or path exceeds its length limit.
    #[error("name too long")]
    NameTooLong,
    /// EFBIG: the file, or the content sent with the request, exceeds its size limit.
    #[error("file too large")]
    TooLarge,
    /// EPERM: the operation isn't permitted. The text says why.
    #[error("operation not permitted: {0}")]
    NotPermitted(String),
    /// EXDEV: the move can't be done atomically, so the caller must copy and delete.
    #[error("can't be moved in one step: copy and delete instead")]
    CrossDevice,
    /// ESTALE: the inode no longer exists, or another program has replaced its object in S3.
    #[error("stale file handle")]
    Stale,
    /// ENOSPC: there is no space for the change.
    #[error("no space left")]
    NoSpace,
    /// EIO, with a text that gives the cause.
    #[error("input/output error: {0}")]
    Io(String),
    /// EOPNOTSUPP: Ebbtide doesn't support the request. The text says why.
    #[error("not supported: {0}")]
    NotSupported(String),
    /// The request must wait for work in progress, such as the start of a flush, an S3 listing or
    /// an S3 mutation. The client library retries after `retry_after_ms`. The application sees only
    /// a delay, and EAGAIN if the library gives up.
    #[error("try again in {retry_after_ms} ms: {why}")]
    Again {
        /// How long the client should wait before it sends the request again, in ms. Code reads
        /// it with [`FsError::retry_after`].
        retry_after_ms: u32,
        /// What the request has to wait for, as a short text. Code reads it with
        /// [`FsError::retry_reason`].
        why: String,
    },
    /// The session has expired or never existed: open a new one (PROTOCOL R18–R20).
    #[error("the session has expired")]
    SessionExpired,
    /// The request is a late retry: the server has deleted the reply for this sequence number,
    /// because the client had confirmed receiving it.
    #[error("request is too old")]
    TooOld,
    /// This metadata server isn't the leader. Contains the leader's address, if known.
    #[error("not the leader")]
    NotLeader(Option<String>),
    /// S3 does not answer now. The client library retries. The application sees a delay, and EIO if
    /// the library gives up.
    #[error("the bucket is unavailable: {0}")]
    S3Unavailable(String),
    /// The cluster is being taken down.
    #[error("the cluster is shutting down")]
    ShuttingDown,
    /// EAGAIN: a lock of another owner conflicts.
    #[error("locked by another process")]
    Locked,
    /// ENOLCK: the file has reached the maximum number of locks.
    #[error("too many locks on one file")]
    NoLocks,
    /// EMLINK: the file has reached the maximum number of hard links.
    #[error("the file has as many names as one can have")]
    TooManyLinks,
    /// ENODATA: the extended attribute doesn't exist.
    #[error("no such extended attribute")]
    NoAttribute,
    /// ERANGE: the name of an extended attribute is longer than 255 bytes.
    #[error("the name of an extended attribute has 255 bytes at most")]
    AttributeNameTooLong,
    /// E2BIG: the value of an extended attribute is larger than 64 KiB.
    #[error("the value of an extended attribute has 64 KiB at most")]
    AttributeTooLarge,
    /// EDEADLK: waiting for the lock would be a deadlock.
    #[error("deadlock: the owner of this lock waits for one of yours")]
    Deadlock,
    /// EDQUOT: the change would exceed a quota.
    #[error("quota exceeded")]
    QuotaExceeded,
    /// The request belongs to another metadata shard ([`crate::shards`]). The client sends it
    /// again, to that shard.
    #[error("metadata shard {shard} is responsible")]
    Elsewhere {
        /// The responsible metadata shard.
        shard: u8,
        /// Number of metadata shards.
        count: u8,
    },
    /// ENOENT: the request names a job (a temporary directory) that has ended or never existed. The
    /// value is the job's number.
    #[error("job {0} has ended, or never existed")]
    NoJob(u64),
    /// EROFS: the file's bucket is read-only, or is being removed. The temporary files of jobs can
    /// always be changed.
    #[error("the bucket is read-only, or is being removed: see `ebb bucket list`")]
    ReadOnly,
    /// EACCES: S3 refuses the request. Retries won't help until an operator fixes the cause, which
    /// the text gives.
    #[error("{0}")]
    S3Refused(String),
    /// EACCES: the caller's token doesn't allow the request. The text gives the reason.
    #[error("permission denied: {0}")]
    Denied(String),
    /// EBUSY: a volume's directory, and the directories above it, can't be renamed or removed.
    #[error("a volume's directory and those above it keep their names: see `ebb volume list`")]
    Busy,
    /// EUSERS: a limit of sessions or connections is reached. The text says which, and what setting
    /// to raise.
    #[error("too many clients: {0}")]
    TooManyClients(String),
}

impl FsError {
    /// The errno of the error (Linux numbers).
    pub fn errno(&self) -> i32 {
        match self {
            Self::NotFound | Self::NoJob(_) => 2,
            Self::S3Refused(_) | Self::Denied(_) => 13,
            Self::Busy => 16,
            Self::TooManyClients(_) => 87,
            Self::Exists => 17,
            Self::NotDirectory => 20,
            Self::IsDirectory => 21,
            Self::NotEmpty => 39,
            Self::Invalid(_) => 22,
            Self::NameTooLong => 36,
            Self::TooLarge => 27,
            Self::NotPermitted(_) => 1,
            Self::CrossDevice => 18,
            Self::Stale => 116,
            Self::NoSpace => 28,
            Self::ReadOnly => 30,
            Self::Io(_) | Self::S3Unavailable(_) | Self::TooOld | Self::SessionExpired => 5,
            Self::NotSupported(_) => 95,
            Self::Again { .. } | Self::Locked => 11,
            Self::NoLocks => 37,
            Self::TooManyLinks => 31,
            Self::NoAttribute => 61,
            Self::AttributeNameTooLong => 34,
            Self::AttributeTooLarge => 7,
            Self::Deadlock => 35,
            Self::QuotaExceeded => 122,
            Self::NotLeader(_) | Self::ShuttingDown | Self::Elsewhere { .. } => 5,
        }
    }
}
