//! The deterministic state machine of the metadata plane: names, inodes, sessions, access grants,
//! which files are dirty, the state of every S3 key, and the cluster map.
//!
//! [`NamespaceStateMachine::apply_log_entry`] takes commands and returns replies.
//! [`NamespaceStateMachine::answer_query`] answers clients' reads, and [`StateReader`] answers the
//! reads of the leader's background workers. The crate has no clock, no randomness and no I/O: the
//! leader puts the time and random nonces into the log entry, and the state is behind [`Kv`]. So
//! the same log gives the same bytes on every voter.
//!
//! The crate keeps the invariants I2 (dirty before data), I3 (S3 before clean), I5 (fencing), I6
//! (order of deletes), I7 (exactly once) and its part of I9 (bounds: [`limits`]).
//!
//! The path of a create shows the modules:
//!
//! 1. `apply` dispatches the command.
//! 2. `clients` checks the session, `tree` makes the file, `users` charges the volume's quota, and
//!    `state` stores the inode as dirty.
//! 3. [`footprint`] tells the leader which inodes to recall from clients' caches.
//! 4. Later the leader finds the file in the queue of dirty inodes (`reader`). `flush` plans and
//!    commits the upload, and `bucket` tracks the state of the file's S3 key.
//!
//! Of the other modules, `nodes` has the cluster map, `shards` coordinates the metadata shards,
//! `query` has the reads of clients, `check` is `ebb fsck`, and `dump` saves and loads the whole
//! tree.
//!
//! Each folder imports only the folders before it in this list: `state`, `nodes`, `users`, `tree`,
//! `clients`, `bucket`, `flush`, `shards`, `check`. Method calls also go the other way, because all
//! folders add methods to `CommandContext` and [`StateReader`]. One command may need any of these
//! methods, and must be atomic.
//!
//! Names must be UTF-8, because S3 keys are; other names are refused with `Invalid` (EINVAL). The
//! name `.ebb` in the root directory is reserved and hidden: jobs' directories of temporary files
//! are below it (`users/job.rs`).

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
// Tables are `BTreeMap`s: a hash table's order may differ between the builds of two voters.
#![deny(clippy::iter_over_hash_type)]

pub mod footprint;
pub mod limits;

mod apply;
mod bucket;
mod check;
mod clients;
mod dump;
mod flush;
mod nodes;
mod query;
mod reader;
mod shards;
mod state;
mod tree;
mod users;

pub use bucket::added::BucketRecord;
pub use bucket::dangling::UnsettledBackingObject;
pub use bucket::evict::{EvictableFile, InodesByAge};
pub use bucket::forget::{RECORDS_FORGOTTEN_PER_COMMAND_MAX, RemovalBlocker};
pub use bucket::old_keys::S3KeyScan;
pub use check::NamespaceChecker;
pub use clients::session::SessionRecordCounts;
pub use flush::revert::UnflushedInodeChange;
pub use flush::walks::SubtreeWalkCursor;
pub use nodes::abandon::{FileDataLossPreview, SmallFileBytes};
pub use nodes::map::NodeProcessRecord;
pub use reader::{
    DirPage, DirtyInode, FlushStage, NamespaceStatus, PendingWorkCounts, S3RevalidationInfo,
};
pub use shards::transfer::OutgoingCrossShardRename;
pub use state::inode_parts::S3ListingState;
pub use state::kv::{self, Kv, KvRead, MemKv};
pub use state::listing::ListingGoal;
pub use state::reply::retry_later_error;
pub use state::tables::StateReader;
pub use tree::directory::LookupWithoutS3Result;
pub use tree::inline_data::InlineDataSpaceWarning;
pub use users::quota::{QUOTA_OVERRUN_BYTES_MAX, limiting_quota_account_id};

/// The texts that the retryable error `FsError::Again` can carry as its reason. The leader matches
/// on the text, removes the obstacle or waits, and then proposes the operation again.
pub mod why {
    /// Reason for a retry: the operation needs a subtree that is not completely listed from S3 yet.
    /// The leader lists the directories that [`crate::StateReader::unlisted_dirs_in_subtree`]
    /// returns, and retries.
    pub const RETRY_REASON_NEEDS_S3_LISTING: &str = "listing";
    /// Reason for a retry: the inode is known only from an S3 listing, which lacks most attributes.
    /// The leader reads them with a HEAD request, stores them with `SetIngestAttrs`, and retries.
    pub const RETRY_REASON_NEEDS_S3_ATTRS: &str = "attributes";
    /// Reason for a retry: a name of the operation has no entry, but may be that of an evicted
    /// file. The leader looks the name up in S3, and retries.
    pub const RETRY_REASON_NEEDS_S3_LOOKUP: &str = "lookup";
    /// Reason for a retry: a flush of the file is just beginning. No new writes can be authorised
    /// until all primaries have stopped accepting the writes that belong to this flush.
    pub const RETRY_REASON_FLUSH_SEALING: &str = "sealing";
    /// Reason for a retry: the file already has the maximum number of truncates that data nodes
    /// have yet to apply.
    pub const RETRY_REASON_TOO_MANY_TRUNCATES: &str = "pending truncates";
    /// Reason for a retry: the state machine already stores the maximum number of replies for this
    /// session. The client must acknowledge earlier replies first.
    pub const RETRY_REASON_REPLY_CACHE_FULL: &str = "replies";
    /// Prefix of a reason for a retry: the operation needs a pool of placement groups that doesn't
    /// exist yet, and that only the first metadata shard can create. The pool's number follows the
    /// prefix.
    pub const RETRY_REASON_NEEDS_PG_POOL: &str = "pool ";
    /// Reason for a retry: the inode is in the middle of a move to another metadata shard.
    pub const RETRY_REASON_INODE_MOVING_SHARDS: &str = "moving";
    /// Reason for a retry of a rename: its inode has just moved to another metadata shard, so the
    /// retry must go to that shard.
    pub const RETRY_REASON_INODE_MOVED_SHARDS: &str = "moved";
    /// Reason for a retry: the directory is delegated to another session. The leader recalls the
    /// delegation, and retries.
    pub use ebb_metaplane_protocol::batch::RETRY_REASON_DIR_DELEGATED;
    /// Reason for a retry: the operation affects a whole subtree, in which some directories may be
    /// delegated. The leader recalls the delegations of all sessions in the volume, and retries.
    pub const RETRY_REASON_SUBTREE_DELEGATED: &str = "delegated below";
    /// Reason for a retry: a directory can't be removed or renamed, because an S3 key below it is
    /// no valid path. The key is appended to this text. The leader checks whether the key still
    /// exists in S3, and then proposes the operation again.
    pub const RETRY_REASON_UNMAPPABLE_S3_KEY: &str = "unmappable ";
    /// Reason for a retry: a rename to another metadata shard would have to transfer too much
    /// inline data (small files' bytes that the metadata plane keeps). The leader first flushes
    /// these files to S3, and then retries. [`crate::StateReader::subtree_files_with_inline_data`]
    /// lists them.
    pub const RETRY_REASON_EXCESS_INLINE_DATA: &str = "inline data";
    /// Reason for a retry: the quota is used up by unlinked files that are still open. The
    /// operation can succeed once these files are closed.
    pub const RETRY_REASON_QUOTA_HELD_BY_UNLINKED: &str = "unlinked files";
    /// Reason for a retry: the remaining quota is reserved for clients that create files locally in
    /// delegated directories. The operation can succeed once these clients return their
    /// delegations. The id of the quota account is appended to this text.
    pub const RETRY_REASON_QUOTA_HELD_BY_DELEGATION: &str = "reserved ";
    /// Reason for a retry: another owner holds a file lock that conflicts with the requested lock.
    /// The request must wait until that owner unlocks.
    pub use ebb_metaplane_protocol::lock::RETRY_REASON_LOCKED;
}

/// The replicated state machine of the namespace. It has no fields: all its state is in the
/// key-value store ([`Kv`]) that each call gets.
#[derive(Clone, Copy, Debug, Default)]
pub struct NamespaceStateMachine;
