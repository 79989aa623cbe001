//! Reads and writes the files of an Ebbtide cluster over TCP, without a mount.
//!
//! Ebbtide is a shared file system in front of an S3 bucket. Its *data nodes* hold the content of
//! files and write it to S3. Its *metadata servers* hold the names. The command `ebb up` starts a
//! cluster on this machine.
//!
//! ```no_run
//! # async fn example() -> ebbtide::Result<()> {
//! use ebbtide::{Client, Config};
//!
//! let client = Client::connect(Config::from_env()?).await?;
//! client.put("results/part-0001", "42\n").await?;
//! assert_eq!(client.get("results/part-0001").await?, "42\n");
//! client.close().await
//! # }
//! ```
//!
//! [`Client`] needs a tokio runtime. Without async code, use [`blocking::Client`], which has most
//! of the same calls. For DataFusion, use the crate `ebbtide-object-store`.
//!
//! # What to expect
//!
//! - **Paths** begin at the root, with or without a leading slash. They are the same as in a mount,
//!   and as the keys in the bucket. A name has at most 255 bytes, a key 1,024. Writes create
//!   missing directories.
//! - **A file is there completely, or not at all.** [`Client::put`] and [`Client::writer`] replace
//!   a file in one step. A reader of the old file can still read it to its end.
//! - **The bytes are on a data node** when [`Client::put`] or [`Writer::finish`] returns, and in S3
//!   some seconds later ([`Meta::in_s3`]). Until then they have one copy by default: they survive a
//!   restart of that node, but not the loss of its disk. A put of at most 16 KiB normally goes to
//!   the metadata servers instead.
//! - **Many small files** are faster without [`WriteOptions::sync`]. Then call [`Client::sync`] or
//!   [`Client::close`] before the process exits, or the last puts may be lost.
//! - **Temporary data** belongs in a [`Job`]: a directory that is removed when the work is done.
//! - **Calls wait** while servers restart or elect a leader. After [`Config::timeout`] (60 s by
//!   default) they fail with [`ErrorKind::Unavailable`].
//! - A process needs one [`Client`]. Its clones share connections, caches and buffers, which take
//!   less than 200 MiB. After a fork, the child must connect again.

// The modules of this crate, in the order in which `Client::put` uses them:
//
// - `config.rs` finds the cluster.
// - `client.rs` connects, creates missing directories, and sends a small file in one request with
//   its name.
// - `file.rs` has the `Writer` through which a larger file is written.
// - `meta.rs` and `error.rs` have the result: a `Meta` or an `Error`.
//
// `job.rs` and `take.rs` build on these calls, and `blocking.rs` wraps most calls for code that
// isn't async.

pub mod blocking;
mod client;
mod config;
mod error;
mod file;
mod job;
mod meta;
mod subtree;
mod take;

/// The content of a file. Clones and slices share its memory.
pub use bytes::Bytes;
pub use client::{Client, WriteOptions};
pub use config::{Config, ConfigOverrides, Secret};
pub use ebb_client::{JobHints, LocalCacheStats};
pub use error::{Error, ErrorKind};
pub use file::{Reader, Writer};
pub use job::Job;
pub use meta::{Kind, Meta, Version};

/// Result of a call.
pub type Result<T> = std::result::Result<T, Error>;
