//! Frames and calls over tokio sockets. This is the client side of every connection, and the server
//! side of the metadata server. [`handshake`] and [`tls`] do no I/O, so the data node's io_uring
//! reactor uses them, too.
//!
//! A [`Connection`] carries many calls at once. A call returns the reply, or an [`RpcError`] that
//! says whether the request may have taken effect. Only [`MetaClient`] and [`LeaderClient`] retry.
//! That is safe, because each of their requests is either idempotent, or deduplicated by session
//! and sequence number (I7).
//!
//! A metadata request takes this path:
//!
//! 1. `shards.rs` selects the metadata shard, and `meta.rs` finds its leader and retries.
//! 2. `connection.rs` connects: `socket.rs` runs the [`handshake`] over [`tls`], with a secret from
//!    `credential.rs`. At a busy server the handshake waits in `handshake_queue.rs`.
//! 3. `writer.rs` sends the request as a frame (`frame.rs`). The request's timeout excludes time in
//!    which this process is stalled ([`awake`]), or in which older calls finish (`progress.rs`).
//! 4. [`server`] reads the frame, and `keepalive.rs` sends keepalives if that takes long.
//!    `users.rs` limits the resources of each user, and the server's handler makes the reply.
//! 5. `connection.rs` matches the reply to its call by the request id.
//! 6. If the caller has asked for it, `again.rs` repeats a request that the leader has put off.
//!
//! [`host`] has the sockets, which the simulator replaces. [`limits`] raises the operating system's
//! limits on them, and [`tcp_counters`] reads how many of their packets are lost.
//!
//! What the calls mean, and how access grants, cluster maps and sessions are used, is in
//! ebb-client.

mod again;
pub mod awake;
pub mod blocking;
mod connection;
mod credential;
mod error;
mod frame;
pub mod handshake;
mod handshake_queue;
pub mod host;
mod keepalive;
pub mod limits;
mod log_limiter;
mod meta;
mod mutex;
mod progress;
pub mod server;
mod shards;
mod socket;
pub mod tcp_counters;
pub mod tls;
mod users;
mod writer;

pub use connection::Connection;
pub use credential::{Credential, read_key_file};
pub use error::RpcError;
pub use frame::Frame;
pub use handshake::CallerIdentity;
pub use handshake_queue::HandshakeQueue;
pub use log_limiter::LogLimiter;
pub use meta::LeaderClient;
pub use mutex::Mutex;
pub use progress::QueueProgress;
pub use shards::MetaClient;

/// The target of `tracing` events for the audit trail (docs/change/PROTOCOL.md, R125).
pub const AUDIT_LOG_TARGET: &str = "ebb::audit";
/// The `tracing` log target of the audit events that record logins and operators' calls.
pub const ADMIN_AUDIT_LOG_TARGET: &str = "ebb::audit::admin";
