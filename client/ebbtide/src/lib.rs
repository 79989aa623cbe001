//! Files of an Ebbtide cluster, without a mount: over TCP, from any process.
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
//! Without async code, use [`blocking::Client`], which has the same calls.
//!
//! # What to expect
//!
//! - **Paths** begin at the root of the file system, with or without a slash. They are the same
//!   files as in a mount, and the same keys as in the bucket. Missing directories are created.
//! - **A file is there completely, or not at all.** [`Client::put`] and [`Client::writer`] replace
//!   a file in one step. Whoever reads the old file meanwhile reads it to its end.
//! - **A file is on a data node** when [`Client::put`] or [`Writer::finish`] returns, and in S3
//!   some seconds later. [`Put::sync`] and [`Client::sync`] say when the name is durable, too.
//! - **Data between the steps of a program** belongs in a [`Job`]: a directory that needs no S3,
//!   may be in memory, and goes when the work is done.
//! - **Calls wait** while servers restart or lead elections, for up to a minute. Then they return
//!   an error of the kind [`ErrorKind::Unavailable`].
//! - A process needs one [`Client`]. Its clones share connections, caches and buffers, which take
//!   less than 200 MiB. After a fork, the child must connect again.

pub mod blocking;
mod client;
mod config;
mod error;
mod file;
mod job;
mod meta;

/// The content of a file. Clones and slices share its memory.
pub use bytes::Bytes;
pub use client::{Client, Put};
pub use config::Config;
pub use ebb_client::JobHints;
pub use error::{Error, ErrorKind};
pub use file::{Reader, Writer};
pub use job::Job;
pub use meta::{Kind, Meta, Version};

/// Result of a call.
pub type Result<T> = std::result::Result<T, Error>;
