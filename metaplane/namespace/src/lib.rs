//! The deterministic state machine of the metadata plane: names, inodes, sessions, grants,
//! dirtiness, the state of every S3 key, and the cluster map.
//!
//! [`Machine::apply`] takes commands and returns replies. [`Machine::query`] answers reads, and
//! [`Reader`] those of the leader's own workers. No clock, no randomness, no I/O: the leader puts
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
//! folders add theirs to `Ctx` and [`Reader`]: one command may need any of them, and must be one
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

pub use check::Check;
pub use clients::session::SessionRecords;
pub use flush::revert::Change;
pub use flush::walks::Walk;
pub use nodes::abandon::GivenUp;
pub use reader::{DirPage, DirtyInode, FlushStage, MachineCounts, PendingWork, Revalidation};
pub use shards::transfer::Prepared;
pub use state::inode_parts::Origin;
pub use state::kv::{self, Kv, KvRead, MemKv};
pub use state::reply::again;
pub use state::tables::Reader;
pub use tree::directory::LookupState;
pub use tree::inline_data::CrowdedInlineTable;
pub use users::quota::{FAR_BYTES, quota_account};

/// Reasons of `FsError::Again` that the leader handles before it proposes the operation again.
pub mod why {
    /// The subtree is not completely listed: list [`crate::Reader::incomplete_under`], then retry.
    pub const LISTING: &str = "listing";
    /// Known only from a LIST: HEAD the object (`SetIngestAttrs`), then retry.
    pub const ATTRIBUTES: &str = "attributes";
    /// The generation is being sealed.
    pub const SEALING: &str = "sealing";
    /// The file has too many pending truncates.
    pub const TRUNCATES: &str = "pending truncates";
    /// Too many unanswered requests of this session.
    pub const REPLIES: &str = "replies";
    /// The first metadata shard must make the groups of a pool; its number follows.
    pub const POOL: &str = "pool ";
    /// The inode is on its way to another metadata shard.
    pub const MOVING: &str = "moving";
    /// The inode has just moved to another metadata shard: a rename has to ask there.
    pub const MOVED: &str = "moved";
    /// The directory's names are delegated to another session, which is asked to return them.
    pub use ebb_metaplane_protocol::batch::DELEGATED;
    /// Directories below may be delegated. All sessions in the volume are asked to return theirs.
    pub const DELEGATED_BELOW: &str = "delegated below";
    /// No path shows a key below the directory; the key follows. Check whether it is still in the
    /// bucket, then retry.
    pub const UNMAPPABLE: &str = "unmappable ";
    /// The files have too much inline data for a move to another metadata shard: flush
    /// [`crate::Reader::inline_files_below`], then retry.
    pub const INLINE_DATA: &str = "inline data";
    /// The quota has space only after the last close of unlinked files.
    pub const UNLINKED: &str = "unlinked files";
    /// A quota has room only after delegations are returned. The number of its account follows.
    pub const RESERVED: &str = "reserved ";
    /// The lock must wait for another owner's lock.
    pub use ebb_metaplane_protocol::lock::LOCKED;
}

/// The state machine. All its state is behind [`Kv`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Machine;
