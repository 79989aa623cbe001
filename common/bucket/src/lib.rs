//! The S3 client: conditional requests, file attributes as object metadata, and a test of servers'
//! conditions.
//!
//! [`Bucket`] is a thin layer over the AWS SDK. It keeps I3 (a lost reply is `Ambiguous`, a 5xx is
//! never success) and I10 (it compares lengths, etags and checksums of every read).
//!
//! A caller opens a bucket with a [`config`], and asks [`probe`] which conditions its server
//! supports. For a PUT, [`attributes`] and [`checksums`] make the object's metadata, `content_type`
//! chooses its type, and [`client`] sends it. A failure is an [`error`] that names its
//! [`operation`]; `outcome` translates it for the planes' protocol.
//!
//! The tests that need a server are in `controller/local-s3/tests`.
//!
//! The crate decides nothing about files: the metadata plane chooses keys and generations, and what
//! to do after a 412 (docs/change/PROTOCOL.md, section 8).

pub mod attributes;
pub mod checksums;
pub mod client;
pub mod config;
mod content_type;
pub mod error;
#[cfg(feature = "testing")]
pub mod hostile;
pub mod operation;
mod outcome;
pub mod probe;
pub mod types;

pub use attributes::{FileKind, ObjectOriginTag, PosixAttributes, TimestampNanos};
pub use checksums::Checksums;
pub use client::{Bucket, CHECKSUMMED_PART_BYTES, GetBody, SHORT_LIVED_SIGNATURE_TTL, UploadBody};
pub use config::{BucketConfig, EtagForm, StaticCredentials, Timeouts};
pub use content_type::content_type;
pub use error::{ErrorKind, RetryAdvice, S3Error};
pub use operation::Operation;
pub use probe::S3Capabilities;
pub use types::*;
