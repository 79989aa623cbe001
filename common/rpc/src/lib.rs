//! Frames and calls over tokio sockets. This is the client side of every port, and the server side
//! of the metadata plane's port. [`handshake`] and [`tls`] do no I/O, and serve the ring, too.
//!
//! A [`Connection`] carries many calls at once. A call returns the reply, or an [`RpcError`] that
//! says whether the request may have taken effect. Only [`MetaClient`] retries: its requests are
//! exactly-once by session and sequence number, or idempotent (I7).
//!
//! The meaning of the calls, grants, maps and sessions are in ebb-client.

pub mod awake;
pub mod blocking;
mod connection;
mod credential;
mod error;
mod frame;
pub mod handshake;
mod meta;
mod receipts;
mod seldom;
pub mod server;
mod shards;
mod socket;
pub mod tls;
mod users;
mod writer;

pub use connection::Connection;
pub use credential::Credential;
pub use error::RpcError;
pub use frame::Frame;
pub use handshake::Identity;
pub use meta::LeaderClient;
pub use seldom::Seldom;
pub use shards::MetaClient;

/// The target of `tracing` events for the audit trail (docs/PROTOCOL.md, R125).
pub const AUDIT: &str = "ebb::audit";
/// The same for logins, and for operators' calls.
pub const AUDIT_ADMIN: &str = "ebb::audit::admin";
