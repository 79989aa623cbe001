//! The deterministic state machine of the metadata plane: names, inodes, sessions, grants,
//! dirtiness, the state of every S3 key, and the cluster map.
//!
//! [`NamespaceStateMachine::apply_log_entry`] takes commands and returns replies. [`NamespaceStateMachine::query`] answers reads, and
//! [`StateReader`] those of the leader's own workers. No clock, no randomness, no I/O: the leader puts
//! time and nonces into the log entry, and the state is behind [`Kv`]. The same log gives the same
//! bytes on every voter. Keeps I2 (dirty before data), I3 (S3 before clean), I5 (fencing), I6
//! (order of deletes), I7 (exactly once) and its part of I9 (bounds: [`limits`]).
//!
//! A create arrives in `apply`, which dispatches each command. `clients` checks its session, `tree`
//! decides it, `users` charges its volume, and `state` stores the inode as dirty. [`footprint`]
//! tells the leader which cached inodes to recall. Later the leader finds the file in the dirty
//! queue (`reader`), `flush` plans and commits its upload, and `bucket` tracks the state of its
//! key. `nodes` has the cluster map, `shards` what several state machines need, `query` the reads
//! of clients, `check` is `ebb fsck`, and `dump` saves and loads the whole tree.
//!
//! Each folder imports only those before it: `state`, `nodes`, `users`, `tree`, `clients`,
//! `bucket`, `flush`, `shards`, `check`. Calls of methods also go the other way, because all
//! folders add theirs to `CommandContext` and [`StateReader`]: one command may need any of them, and must be one
//! step.
//!
//! Names must be UTF-8, because S3 keys are: other names are refused with `Invalid` (EINVAL). The
//! name `.ebb` in the root is reserved and hidden: jobs are below it (`users/job.rs`).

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

pub use check::NamespaceChecker;
pub use clients::session::SessionRecordCounts;
pub use flush::revert::UnflushedInodeChange;
pub use flush::walks::SubtreeWalkCursor;
pub use nodes::abandon::FileDataLossPreview;
pub use reader::{
    DirPage, DirtyInode, FlushStage, NamespaceStatus, PendingWorkCounts, S3RevalidationInfo,
};
pub use shards::transfer::OutgoingCrossShardRename;
pub use state::inode_parts::S3ListingState;
pub use state::kv::{self, Kv, KvRead, MemKv};
pub use state::reply::retry_later_error;
pub use state::tables::StateReader;
pub use tree::directory::LocalLookupResult;
pub use tree::inline_data::InlineDataFullReport;
pub use users::quota::{QUOTA_OVERRUN_BYTES_MAX, volume_with_quota_limits};

/// Reasons of `FsError::Again` that the leader handles before it proposes the operation again.
pub mod why {
    /// The subtree is not completely listed from S3. The leader lists the directories from
    /// [`crate::StateReader::unlisted_dirs_in_subtree`], and retries.
    pub const RETRY_REASON_NEEDS_S3_LISTING: &str = "listing";
    /// The inode is known only from an S3 listing. The leader reads its attributes with a HEAD
    /// request (`SetIngestAttrs`), and retries.
    pub const RETRY_REASON_NEEDS_S3_ATTRS: &str = "attributes";
    /// A flush is sealing the file's current generation on the data nodes.
    pub const RETRY_REASON_FLUSH_SEALING: &str = "sealing";
    /// The file has too many pending truncates.
    pub const RETRY_REASON_TOO_MANY_TRUNCATES: &str = "pending truncates";
    /// The session has too many replies that its client hasn't acknowledged.
    pub const RETRY_REASON_TOO_MANY_REPLIES: &str = "replies";
    /// The first metadata shard must create the placement groups of a pool. The pool's number
    /// follows this text.
    pub const RETRY_REASON_NEEDS_PG_POOL: &str = "pool ";
    /// The inode is on its way to another metadata shard.
    pub const RETRY_REASON_MOVING_SHARDS: &str = "moving";
    /// The inode has just moved to another metadata shard, so the rename must be sent to that
    /// shard.
    pub const RETRY_REASON_MOVED_SHARDS: &str = "moved";
    /// The directory's names are delegated to another session, which is asked to return them.
    pub use ebb_metaplane_protocol::batch::RETRY_REASON_DIR_DELEGATED;
    /// Directories in the subtree may be delegated. The leader recalls the delegations of all
    /// sessions in the volume.
    pub const RETRY_REASON_SUBTREE_DELEGATED: &str = "delegated below";
    /// The directory has an S3 key below it that no path can show; the key follows this text. The
    /// leader checks whether the key still exists, and retries.
    pub const RETRY_REASON_UNMAPPABLE_S3_KEY: &str = "unmappable ";
    /// The files have too much inline data for a move to another metadata shard: flush
    /// [`crate::StateReader::subtree_files_with_inline_data`], then retry.
    pub const RETRY_REASON_EXCESS_INLINE_DATA: &str = "inline data";
    /// The operation fits the quota only after unlinked files that are still open have been closed.
    pub const RETRY_REASON_UNLINKED_FILE_QUOTA: &str = "unlinked files";
    /// The operation fits the quota only after sessions return the names reserved for their
    /// delegations. The id of the quota account follows this text.
    pub const RETRY_REASON_QUOTA_RESERVED: &str = "reserved ";
    /// The lock must wait for another owner's lock.
    pub use ebb_metaplane_protocol::lock::RETRY_REASON_LOCKED;
}

/// The replicated state machine of the namespace. It has no fields: all its state is in the
/// key-value store ([`Kv`]) that each call gets.
#[derive(Clone, Copy, Debug, Default)]
pub struct NamespaceStateMachine;
