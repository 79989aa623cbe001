//! Why a request is retried: what it waits for, and when the client sends it again.
//!
//! The state machine never waits. If it can't decide a change yet, it replies with
//! [`FsError::Again`] and a [`RetryReason`]. The leader removes the obstacle, and proposes the
//! change again (`metaplane/src/retry/mod.rs`). If that takes too long, the client gets the error,
//! and sends the request again. Only a quota that unlinked files hold ends in a final error.
//!
//! In messages and in the log, a reason is a text and a [`RetryAfter`] is a number. Only this file
//! prints and parses the named reasons. Released programs read them too, so they never change (V6).

use crate::FsError;
use ebb_dataplane_protocol::VolumeId;
use std::fmt;

/// What a request waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetryReason {
    /// A name of the change has no entry, but may be that of an evicted file.
    NeedsS3Lookup,
    /// A directory or a subtree is not completely listed from S3 yet.
    NeedsS3Listing,
    /// An inode is known only from an S3 listing, which lacks most attributes.
    NeedsS3Attrs,
    /// A directory can't be removed or renamed while this S3 key, which is no valid path, is below
    /// it. The key may be gone by now.
    UnmappableS3Key(String),
    /// The directory is delegated to another session.
    DirDelegated,
    /// The change affects a whole subtree, in which some directories may be delegated.
    SubtreeDelegated,
    /// The rest of this account's quota is reserved for the holders of delegations (R152).
    QuotaHeldByDelegations(VolumeId),
    /// The quota is used up by unlinked files that are still open.
    QuotaHeldByUnlinked,
    /// Another owner holds a conflicting file lock.
    Locked,
    /// The placement groups of this pool don't exist yet. Only the first shard can create them.
    NeedsPgPool(u16),
    /// A flush of the file is beginning. There are no new grants until the primaries have sealed
    /// the generation.
    FlushSealing,
    /// The data nodes have yet to apply truncates of the file.
    PendingTruncates,
    /// The session has the maximum number of stored replies. Its client must confirm earlier ones.
    ReplyCacheFull,
    /// The batch is from an ended session, which this shard has not ended yet.
    SessionEnding,
    /// The inode is in the middle of a move to another shard.
    InodeMoving,
    /// The inode has just moved to another shard, where the retry finds it.
    InodeMoved,
    /// A rename to another shard would have to transfer too much inline data.
    ExcessInlineData,
    /// Any other reason, in words for a person. No code tells these apart.
    Other(String),
}

impl fmt::Display for RetryReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NeedsS3Lookup => f.write_str("lookup"),
            Self::NeedsS3Listing => f.write_str("listing"),
            Self::NeedsS3Attrs => f.write_str("attributes"),
            Self::UnmappableS3Key(key) => write!(f, "unmappable {key}"),
            Self::DirDelegated => f.write_str("delegated"),
            Self::SubtreeDelegated => f.write_str("delegated below"),
            Self::QuotaHeldByDelegations(account) => write!(f, "reserved {}", account.0),
            Self::QuotaHeldByUnlinked => f.write_str("unlinked files"),
            Self::Locked => f.write_str("locked"),
            Self::NeedsPgPool(pool) => write!(f, "pool {pool}"),
            Self::FlushSealing => f.write_str("sealing"),
            Self::PendingTruncates => f.write_str("pending truncates"),
            Self::ReplyCacheFull => f.write_str("replies"),
            Self::SessionEnding => f.write_str("the session of the batch is about to end"),
            Self::InodeMoving => f.write_str("moving"),
            Self::InodeMoved => f.write_str("moved"),
            Self::ExcessInlineData => f.write_str("inline data"),
            Self::Other(text) => f.write_str(text),
        }
    }
}

impl RetryReason {
    fn parse(text: &str) -> Self {
        match text {
            "lookup" => Self::NeedsS3Lookup,
            "listing" => Self::NeedsS3Listing,
            "attributes" => Self::NeedsS3Attrs,
            "delegated" => Self::DirDelegated,
            "delegated below" => Self::SubtreeDelegated,
            "unlinked files" => Self::QuotaHeldByUnlinked,
            "locked" => Self::Locked,
            "sealing" => Self::FlushSealing,
            "pending truncates" => Self::PendingTruncates,
            "replies" => Self::ReplyCacheFull,
            "the session of the batch is about to end" => Self::SessionEnding,
            "moving" => Self::InodeMoving,
            "moved" => Self::InodeMoved,
            "inline data" => Self::ExcessInlineData,
            _ => Self::parse_with_argument(text).unwrap_or_else(|| Self::Other(text.to_owned())),
        }
    }

    fn parse_with_argument(text: &str) -> Option<Self> {
        match text.split_once(' ')? {
            ("unmappable", key) => Some(Self::UnmappableS3Key(key.to_owned())),
            ("reserved", id) => Some(Self::QuotaHeldByDelegations(VolumeId(id.parse().ok()?))),
            ("pool", pool) => Some(Self::NeedsPgPool(pool.parse().ok()?)),
            _ => None,
        }
    }
}

/// When the client sends a request again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryAfter {
    /// After a pause of this many milliseconds, at least one.
    Millis(u32),
    /// At once, and with a new timeout, because the mutation has made progress (R264).
    Progress,
}

impl FsError {
    /// Builds an [`FsError::Again`].
    pub fn again(reason: RetryReason, after: RetryAfter) -> Self {
        let retry_after_ms = match after {
            RetryAfter::Millis(ms) => ms.max(1),
            RetryAfter::Progress => 0,
        };
        Self::Again { retry_after_ms, why: reason.to_string() }
    }

    /// What the request waits for, if the error is [`FsError::Again`].
    pub fn retry_reason(&self) -> Option<RetryReason> {
        match self {
            Self::Again { why, .. } => Some(RetryReason::parse(why)),
            _ => None,
        }
    }

    /// When to send the request again, if the error is [`FsError::Again`].
    pub fn retry_after(&self) -> Option<RetryAfter> {
        match self {
            Self::Again { retry_after_ms: 0, .. } => Some(RetryAfter::Progress),
            Self::Again { retry_after_ms, .. } => Some(RetryAfter::Millis(*retry_after_ms)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_has_its_released_text_and_is_read_back_from_it() {
        use RetryReason::*;
        let released = [
            (NeedsS3Lookup, "lookup"),
            (NeedsS3Listing, "listing"),
            (NeedsS3Attrs, "attributes"),
            (UnmappableS3Key("d// pool 1 ".into()), "unmappable d// pool 1 "),
            (DirDelegated, "delegated"),
            (SubtreeDelegated, "delegated below"),
            (QuotaHeldByDelegations(VolumeId(u64::MAX)), "reserved 18446744073709551615"),
            (QuotaHeldByUnlinked, "unlinked files"),
            (Locked, "locked"),
            (NeedsPgPool(12), "pool 12"),
            (FlushSealing, "sealing"),
            (PendingTruncates, "pending truncates"),
            (ReplyCacheFull, "replies"),
            (SessionEnding, "the session of the batch is about to end"),
            (InodeMoving, "moving"),
            (InodeMoved, "moved"),
            (ExcessInlineData, "inline data"),
            (Other("the leader is changing".into()), "the leader is changing"),
        ];
        for (reason, text) in released {
            let sent = FsError::Again { retry_after_ms: 5, why: text.into() };
            assert_eq!(FsError::again(reason.clone(), RetryAfter::Millis(5)), sent);
            assert_eq!(sent.retry_reason(), Some(reason));
        }
    }

    #[test]
    fn a_text_that_only_resembles_a_reason_is_none() {
        for text in ["", "pool", "pool x", "pool 65536", "reserved for you", "locked out"] {
            assert_eq!(RetryReason::parse(text), RetryReason::Other(text.into()));
        }
        assert_eq!(FsError::Io("locked".into()).retry_reason(), None);
    }

    #[test]
    fn only_progress_is_sent_as_a_pause_of_zero() {
        let again = |after| FsError::again(RetryReason::Locked, after);
        let progress = again(RetryAfter::Progress);
        assert!(matches!(progress, FsError::Again { retry_after_ms: 0, .. }));
        assert_eq!(progress.retry_after(), Some(RetryAfter::Progress));
        assert_eq!(again(RetryAfter::Millis(0)).retry_after(), Some(RetryAfter::Millis(1)));
        assert_eq!(again(RetryAfter::Millis(7)).retry_after(), Some(RetryAfter::Millis(7)));
    }
}
