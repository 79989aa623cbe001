//! Errors of the metadata plane. Each has one errno, which the FUSE mount returns.

use rkyv::{Archive, Deserialize, Serialize};

/// Result of a metadata request.
pub type FsResult<T> = Result<T, FsError>;

/// Why a request was refused. Nothing has changed, unless the variant says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, thiserror::Error)]
pub enum FsError {
    /// ENOENT.
    #[error("no such file or directory")]
    NotFound,
    /// EEXIST.
    #[error("file exists")]
    Exists,
    /// ENOTDIR.
    #[error("not a directory")]
    NotDirectory,
    /// EISDIR.
    #[error("is a directory")]
    IsDirectory,
    /// ENOTEMPTY.
    #[error("directory not empty")]
    NotEmpty,
    /// EINVAL.
    #[error("invalid argument: {0}")]
    Invalid(String),
    /// ENAMETOOLONG.
    #[error("name too long")]
    NameTooLong,
    /// EFBIG.
    #[error("file too large")]
    TooLarge,
    /// EPERM.
    #[error("operation not permitted: {0}")]
    NotPermitted(String),
    /// EXDEV.
    #[error("can't be moved in one step: copy and delete instead")]
    CrossDevice,
    /// ESTALE: the inode no longer exists, or another program has replaced its object in S3.
    #[error("stale file handle")]
    Stale,
    /// ENOSPC.
    #[error("no space left")]
    NoSpace,
    /// EIO, with a text that gives the cause.
    #[error("input/output error: {0}")]
    Io(String),
    /// EOPNOTSUPP.
    #[error("not supported: {0}")]
    NotSupported(String),
    /// A seal, a listing or an S3 mutation is in progress: try again after this many ms. The client
    /// library retries; its user sees only a delay, then EAGAIN.
    #[error("try again in {retry_after_ms} ms: {why}")]
    Again {
        /// Delay in ms.
        retry_after_ms: u32,
        /// The reason.
        why: String,
    },
    /// The session has expired or never existed: open a new one (PROTOCOL §5).
    #[error("the session has expired")]
    SessionExpired,
    /// The request is a late retry: the server has deleted the reply for this sequence number,
    /// because the client had confirmed receiving it.
    #[error("request is too old")]
    TooOld,
    /// This metadata server isn't the leader. Contains the leader's address, if known.
    #[error("not the leader")]
    NotLeader(Option<String>),
    /// S3 does not answer now. The client library retries; its user sees a delay, then EIO.
    #[error("S3 is unavailable: {0}")]
    S3Unavailable(String),
    /// The cluster is being taken down.
    #[error("the cluster is shutting down")]
    ShuttingDown,
    /// EAGAIN: a lock of another owner conflicts.
    #[error("locked by another process")]
    Locked,
    /// ENOLCK.
    #[error("too many locks on one file")]
    NoLocks,
    /// EMLINK.
    #[error("the file has as many names as one can have")]
    TooManyLinks,
    /// ENODATA.
    #[error("no such extended attribute")]
    NoAttribute,
    /// ERANGE.
    #[error("the name of an extended attribute has 255 bytes at most")]
    AttributeNameTooLong,
    /// E2BIG.
    #[error("the value of an extended attribute has 64 KiB at most")]
    AttributeTooLarge,
    /// EDEADLK.
    #[error("deadlock: the owner of this lock waits for one of yours")]
    Deadlock,
    /// EDQUOT.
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
    /// ENOENT: no live job has this number.
    #[error("job {0} has ended, or never existed")]
    NoJob(u64),
    /// EROFS.
    #[error("the cluster is read-only: only files of jobs can be changed")]
    ReadOnly,
    /// EACCES: S3 refuses the request, and will until an operator fixes the cause. The text gives
    /// the cause.
    #[error("{0}")]
    S3Refused(String),
    /// EACCES: the caller's token doesn't allow the request. The text gives the reason.
    #[error("permission denied: {0}")]
    Denied(String),
    /// EBUSY.
    #[error("a volume's directory and those above it keep their names: see `ebb volume list`")]
    Busy,
}

impl FsError {
    /// The errno of the error (Linux numbers).
    pub fn errno(&self) -> i32 {
        match self {
            Self::NotFound | Self::NoJob(_) => 2,
            Self::S3Refused(_) | Self::Denied(_) => 13,
            Self::Busy => 16,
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
