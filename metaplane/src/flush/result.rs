//! How the flush of one inode has ended. `failures.rs` has the causes of a failure.

use super::failures::FailureCause;
use super::order::Blocker;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::flush::S3MutationResult;

/// The outcome of a flush for one inode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FlushResult {
    /// S3 has all that was dirty when the flush began. The number is the bytes uploaded.
    Done(u64),
    /// The flush failed, and a retry may succeed. The text is for the user.
    Failed(FailureCause, String),
    /// S3 refuses the upload for this reason. A retry won't help until an operator fixes the cause.
    Refused(String),
    /// The upload must wait, because another inode's S3 object is still at this inode's key, or an
    /// S3 request for that key has no result yet. The value is that other inode, if it is known.
    Blocked(Option<InodeId>),
    /// Nothing was done, because other changes must reach the bucket first (R280).
    Waits(Blocker),
    /// Nothing was done. For example, the inode was not dirty, another task is already flushing it,
    /// or too many uploads of its size class are running.
    Skipped,
}

impl FlushResult {
    /// A failure whose cause needs no special treatment.
    pub(super) fn failed(why: impl Into<String>) -> Self {
        Self::Failed(FailureCause::Transient, why.into())
    }

    /// The result of an upload of `bytes` that has left `result` at its key.
    pub(super) fn of_upload(result: &S3MutationResult, bytes: u64) -> Self {
        match result {
            S3MutationResult::Stored { .. } => Self::Done(bytes),
            S3MutationResult::Failed(why) => Self::failed(why),
            S3MutationResult::Foreign(_) => {
                Self::failed("another program's object has its key; it gets another name")
            }
            S3MutationResult::Missing | S3MutationResult::Deleted => {
                Self::failed("another program deleted its object; the next flush stores it")
            }
            S3MutationResult::LateObject(_) => {
                Self::failed("S3 applied an earlier, lost request; the next flush stores it again")
            }
            S3MutationResult::Ambiguous => Self::failed("no reply from S3; a HEAD follows"),
        }
    }
}
