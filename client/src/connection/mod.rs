//! The client's session with the metadata plane, its copy of the cluster map, and its connections
//! to the data nodes.
//!
//! `cluster.rs` connects, and sends queries. A metadata change, such as an unlink, takes one of two
//! paths:
//!
//! 1. If the directory is delegated to this client, the change joins [the queue](crate::queue).
//!    `queue_link.rs` carries the queue's requests.
//! 2. Otherwise `change.rs` waits until the queue is sent, and then sends the change exactly once,
//!    in the session of `session.rs`.
//!
//! The other modules:
//!
//! - `watch.rs` renews the session and the leases, and receives recalls.
//! - `map.rs` finds the data node for a read or write, and `pool.rs` has the connection to that
//!   node. `transfer.rs` reads or writes a range under a grant (`grant.rs`). `request.rs` sends
//!   each attempt, and `status.rs` decides about retries. `waits.rs` says why one is slow.
//! - `synthetic_dirs.rs` makes up the read-only ancestors of the directories that a user's token
//!   may access. `quota.rs` finds the volume whose quota statfs(2) shows.
//! - `job.rs` begins and ends jobs, which are directories of temporary files.

pub(crate) mod change;
pub(crate) mod cluster;
pub(crate) mod grant;
pub(crate) mod job;
pub(crate) mod map;
pub(crate) mod pool;
mod queue_link;
mod quota;
pub(crate) mod request;
pub(crate) mod session;
pub(crate) mod status;
pub(crate) mod synthetic_dirs;
pub(crate) mod transfer;
pub(crate) mod waits;
pub(crate) mod watch;
