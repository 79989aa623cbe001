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
//! Assertions in this crate are `debug_assert!`s, so only tests, the simulator and other builds for
//! development run them: a panic in `apply` would stop all voters, and again at each replay. They
//! read nothing from [`Kv`], because a command's reads decide what its reply waits for.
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
pub use bucket::prefetch::{EntryForPrefetch, NextEntry};
pub use check::NamespaceChecker;
pub use clients::session::SessionRecordCounts;
pub use flush::order::{
    ChangeId, CloseOrder, QUEUE_DELAY_NS, Rank, SMALL_FILE_BYTES_MAX, UnstoredChange,
};
pub use flush::order_queries::UnstoredFile;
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
pub use state::reply::{deferred, retry_later_error};
pub use state::tables::StateReader;
pub use tree::directory::LookupWithoutS3Result;
pub use tree::inline_data::InlineDataSpaceWarning;
pub use tree::totals::CountedEntry;
pub use users::quota::{QUOTA_OVERRUN_BYTES_MAX, limiting_quota_account_id};

/// The replicated state machine of the namespace. It has no fields: all its state is in the
/// key-value store ([`Kv`]) that each call gets.
#[derive(Clone, Copy, Debug, Default)]
pub struct NamespaceStateMachine;
