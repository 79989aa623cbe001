//! The S3 gateway: the files of a cluster as objects (docs/GATEWAY.md).
//!
//! A gateway is one more client of the cluster, so several can serve it. It has no state but the
//! multipart uploads that it began. Its rules are R126 to R129 of docs/PROTOCOL-GATEWAY.md.
//!
//! The way of a request: `ebb_http::port` (connections) → `front` (limits; `peers` for the
//! upload of another gateway) → s3s (signatures, XML) → `access` → `service` → `get`, `put`,
//! `list`, `delete`, `multipart` → `tree` (keys as paths) → `ebb_client`.

mod access;
mod certificate;
mod complete;
mod config;
mod delete;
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
mod multipart;
mod peers;
mod put;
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
mod watched;

pub use access::{S3Key, is_gateway_key};
pub use config::{GatewayConfig, Issuer};
pub use login::log_in;
pub use server::{Server, StartError};

/// Locks a table that each change leaves whole, so that a panic elsewhere doesn't spoil it.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
