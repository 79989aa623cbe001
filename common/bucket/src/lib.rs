//! An S3 client with conditional operations, file attributes as object metadata, a test of servers'
//! conditions, and an embedded S3 server that stores objects on disk.
//!
//! The crate has two halves, which only communicate by HTTP:
//! * [`Bucket`]: a thin client over the AWS SDK. It keeps I3 (a lost reply is `Ambiguous`, a 5xx is
//!   never success) and I10 (it compares lengths, etags and checksums of every read).
//! * [`server`]: our own S3 server, with one file per object. It answers only when a change is
//!   durable, and every condition is atomic. Tests lose replies with its [`fault`] switches.
//!
//! The crate decides nothing about files: the metadata plane chooses keys and generations, and what
//! to do after a 412 (docs/PROTOCOL.md, section 8).

pub mod attributes;
pub mod checksums;
pub mod client;
pub mod config;
mod content_type;
pub mod error;
pub mod fault;
#[cfg(feature = "testing")]
pub mod hostile;
pub mod operation;
mod outcome;
pub mod probe;
pub mod server;
pub mod types;

pub use attributes::{Attributes, EbbTag, FileKind, Timestamp};
pub use checksums::Checksums;
pub use client::{BRIEF_LIFE, Bucket, GetBody, SUMMED_PART_BYTES, UploadBody};
pub use config::{BucketConfig, EtagForm, StaticCredentials, Timeouts};
pub use content_type::content_type;
pub use error::{Advice, ErrorKind, S3Error};
pub use operation::Operation;
pub use probe::Conditions;
pub use types::*;
