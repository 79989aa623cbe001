//! The state machine's part in splitting the namespace over several metadata shards
//! (docs/adr/0016-shards.md).
//!
//! Each shard is a Raft group. It stores some of the root directory's entries, and the whole
//! subtrees below them. `routing` checks each operation first, and refuses the operation if its
//! path belongs to another shard.
//!
//! A rename from one shard to another is a transaction, which the shards' leaders drive
//! (`metaplane/src/shards`). `transfer` has its commands. The source shard hands the inodes over,
//! with their handles and locks, and the destination shard stores them under the same ids
//! (`moved_inodes`).
//!
//! Afterwards the source shard sends requests for these inodes on (`redirects`). The destination
//! shard remembers where they came from (`history`), and tells the source shard when an old S3
//! object or a redirect is no longer needed (`messages`).

pub(crate) mod history;
mod messages;
mod moved_inodes;
mod redirects;
pub(crate) mod routing;
pub(crate) mod transfer;
