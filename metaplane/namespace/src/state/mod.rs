//! The state machine's key-value store, and the records that all other modules of this crate use.
//!
//! A command runs in a `CommandContext`, and a query in a `StateReader`. The other modules add
//! their methods to these two types. The submodules are:
//! - `tables`: these two types, and the key format of each table.
//! - `kv`: the traits of the ordered key-value store.
//! - `entry_cache`: keeps decoded records while one Raft log entry is applied.
//! - `inode`: loads and saves inodes. Saving also updates the dirty queue and the `counters`.
//! - `dirtiness`: an inode's flush phase.
//! - `listing`: which part of a directory's S3 listing the state has, and its evicted files.
//! - `inode_parts` and `client_records`: records that several modules need.
//! - `reply`: the errors that ask for a retry.
//! - `version`: the cluster version, in which records are encoded.

pub(crate) mod client_records;
pub(crate) mod counters;
pub(crate) mod dirtiness;
pub(crate) mod entry_cache;
pub(crate) mod inode;
pub(crate) mod inode_parts;
pub mod kv;
pub(crate) mod listing;
pub(crate) mod reply;
pub(crate) mod tables;
mod version;
