//! The deterministic state machine of the metadata plane: names, inodes, sessions, grants,
//! dirtiness, the state of every S3 key, and the cluster map.
//!
//! [`Machine::apply`] takes commands and returns replies. [`Machine::query`] answers reads, and
//! [`Reader`] those of the leader's own workers. No clock, no randomness, no I/O: the leader puts
//! time and nonces into the log entry, and the state is behind [`Kv`]. The same log gives the same
//! bytes on every voter. Keeps I2 (dirty before data), I3 (S3 before clean), I5 (fencing), I6
//! (order of deletes), I7 (exactly once) and its part of I9 (bounds: [`limits`]).
//!
//! Names must be UTF-8, because S3 keys are: other names are refused with `Invalid` (EINVAL). The
//! name `.ebb` in the root is reserved and hidden: jobs are below it ([`job`]).

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
// Tables are `BTreeMap`s: a hash table's order may differ between the builds of two voters.
#![deny(clippy::iter_over_hash_type)]

pub mod footprint;
pub mod kv;
pub mod limits;
mod lock;

mod abandon;
mod access;
mod apply;
mod batch;
mod bill;
mod body;
mod check;
mod conflict;
mod counters;
mod cut;
mod dangling;
mod delegation;
mod directory;
mod dirtiness;
mod dump;
mod entry_cache;
mod flush;
mod flush_commit;
mod grant;
mod handle;
mod held;
mod ingest;
mod inode;
mod job;
mod key_state;
mod late;
mod lent;
mod link;
mod lost_base;
mod map;
mod members;
mod notice;
mod object;
mod ops;
mod pool;
mod publish;
mod query;
mod quota;
mod reader;
mod rename;
mod revert;
mod session;
mod shards;
mod tables;
mod transfer;
mod unshown;
mod uploads;
mod volume;
mod walks;
mod windows;
mod xattr;

pub use abandon::GivenUp;
pub use body::CrowdedBodies;
pub use check::Check;
pub use directory::{LookupState, Origin};
pub use kv::{Kv, KvRead, MemKv};
pub use query::again;
pub use quota::{FAR_BYTES, quota_account};
pub use reader::{DirPage, DirtyInode, FlushStage, Left, MachineCounts, Reader, Revalidation};
pub use revert::Change;
pub use session::SessionRecords;
pub use transfer::Prepared;
pub use walks::Walk;

/// Reasons of `FsError::Again` that the leader handles before it proposes the operation again.
pub mod why {
    /// The subtree is not completely listed: list [`crate::Reader::incomplete_under`], then retry.
    pub const LISTING: &str = "listing";
    /// Known only from a LIST: HEAD the object (`SetIngestAttrs`), then retry.
    pub const ATTRIBUTES: &str = "attributes";
    /// The generation is being sealed.
    pub const SEALING: &str = "sealing";
    /// The file has too many pending truncates.
    pub const CUTS: &str = "pending truncates";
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
    pub const UNSHOWN: &str = "unshown ";
    /// The files have too much inline data for a move to another metadata shard: flush
    /// [`crate::Reader::bodies_below`], then retry.
    pub const BODIES: &str = "inline data";
    /// The quota has space only after the last close of unlinked files.
    pub const NAMELESS: &str = "unlinked files";
    /// A quota has room only after delegations are returned. The number of its account follows.
    pub const RESERVED: &str = "reserved ";
    /// The lock must wait for another owner's lock.
    pub use ebb_metaplane_protocol::lock::LOCKED;
}

/// The state machine. All its state is behind [`Kv`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Machine;
