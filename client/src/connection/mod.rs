//! The session with the metadata plane, the cluster map, and the connections to the data nodes.
//!
//! `cluster.rs` connects, and sends queries. A change, such as an unlink, takes this path:
//!
//! 1. In a delegated directory it joins the queue (`queue.rs`), and `sender.rs` sends it later in a
//!    batch.
//! 2. Otherwise `change.rs` waits for the queue, and sends the change exactly once, under the
//!    session of `session.rs`. It is refused here if its directory is synthetic
//!    (`synthetic_dirs.rs`).
//!
//! Meanwhile `watch.rs` renews the session and the leases, and receives recalls. A read or write
//! finds its core in `map.rs`, and its connection in `pool.rs`. `job.rs` begins and ends jobs.

pub(crate) mod change;
pub(crate) mod cluster;
pub(crate) mod job;
pub(crate) mod map;
pub(crate) mod pool;
pub(crate) mod queue;
pub(crate) mod sender;
pub(crate) mod session;
pub(crate) mod synthetic_dirs;
pub(crate) mod watch;
