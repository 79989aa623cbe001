//! One of several metadata shards (docs/adr/0016-shards.md).
//!
//! Each shard is a state machine with a part of the root's names, and all that is below them. An
//! operation first passes `routing`, which refuses it if its name belongs to another shard.
//!
//! A rename from one shard to another is a transaction, which the leaders drive
//! (`metaplane/src/shards`). `transfer` has its commands: one shard gives the inodes up, with their
//! handles and locks, and the other takes them in, under the same ids.

pub(crate) mod routing;
pub(crate) mod transfer;
