//! The S3 gateway: the files of a cluster as objects (docs/use/GATEWAY.md).
//!
//! A gateway is one more client of the cluster, so a cluster can have several. A gateway's only
//! state is the multipart uploads that it began. Its rules are R126 to R129 of
//! docs/change/PROTOCOL.md.
//!
//! The path of a PUT:
//!
//! 1. `server` accepts the connection, with the TLS `certificate` of its `config`.
//! 2. `front` limits the request's body. The library s3s parses the request, helped by `query`.
//! 3. `access` checks signature and token, and counts the request against its user's `shares`.
//! 4. `service` dispatches to the handler, `put`.
//! 5. `keys` turns bucket and key into a path, and `tree` looks its folders up in the cluster.
//! 6. `receive` streams the body into a tmpfile, and verifies its checksums (`sums`).
//! 7. `put` links the file into the tree, with its `headers`. `error` converts a failure for S3.
//!
//! A GET goes through `get` and `read`, a listing through `listings` and `list`, a DELETE through
//! `delete`. Multipart uploads are in `multipart`, `uploads` and `complete`; `peers` and
//! `upload_lists` reach the uploads of other gateways. `sts`, `jwt` and `login` exchange a JWT for
//! a token.

mod access;
mod certificate;
mod complete;
mod config;
mod delete;
mod encryption;
mod error;
mod front;
mod get;
mod headers;
#[cfg(feature = "testing")]
pub mod hostile;
mod jwt;
mod keys;
mod list;
mod listings;
mod login;
mod metrics;
mod multipart;
mod peers;
mod put;
mod query;
mod read;
mod receive;
mod server;
mod service;
mod shares;
mod sts;
mod sums;
mod tree;
mod upload_lists;
mod uploads;

pub use access::{S3Credentials, is_gateway_access_key};
pub use config::{GatewayConfig, OidcIssuerConfig};
pub use login::log_in;
pub use peers::SESSION_LABEL_PREFIX;
pub use server::{GatewayEnvironment, GatewayServer, StartError};

/// Locks a mutex, and ignores poisoning: no change of the gateway's tables can stop halfway.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
