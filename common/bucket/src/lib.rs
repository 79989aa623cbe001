//! The client of S3, Google Cloud Storage and Azure Blob Storage. It sends conditional requests,
//! stores file attributes as object metadata, and tests which preconditions a server supports.
//!
//! [`Bucket`] has S3's requests and words, and a driver translates them for the other two stores.
//! It has two guarantees:
//!
//! - A mutation never counts as done without S3's confirmation. A lost reply is `Ambiguous`, and a
//!   5xx is never success (I3).
//! - The length and etag of every read are verified, and so are its bytes where checksums are known
//!   (I10).
//!
//! A caller opens a bucket with a [`config`], and asks [`probe`] which preconditions the server
//! supports. For a PUT, [`attributes`] and [`checksums`] make the object's metadata, `content_type`
//! chooses its type, and [`client`] has a `driver` build the request, which `transport` sends.
//! A failure is an [`error`] that names its [`operation`]. `outcome` converts errors for the
//! messages between data nodes and the metadata leader.
//!
//! The tests that need a server are in `controller/local-s3/tests`.
//!
//! The crate decides nothing about files. The metadata plane chooses what to upload to which key,
//! and what to do after a 412 (docs/change/PROTOCOL.md, R28–R33).

pub mod attributes;
pub mod checksums;
pub mod client;
pub mod config;
mod content_type;
mod driver;
pub mod error;
pub mod foreign_attributes;
#[cfg(feature = "testing")]
pub mod hostile;
pub mod operation;
mod outcome;
mod pinger;
pub mod probe;
mod transport;
pub mod types;

pub use attributes::{FileKind, ObjectWriterTag, PosixAttributes, TimestampNanos};
pub use aws_smithy_runtime_api::client::http::SharedHttpConnector as HttpClient;
pub use checksums::Checksums;
pub use client::{
    Bucket, CHECKSUMMED_PART_BYTES, GetBody, ObjectVersion, OpenGet, SHORT_LIVED_SIGNATURE_TTL,
    SOCKET_BUFFER_BYTES_MIN, UNKNOWN_DIRECTORY_MODE, UploadBody, VerifiedPiece,
    fits_in_batch_delete,
};
pub use config::{
    BUCKET_URL_FORMS, BucketConfig, CREDENTIALS_DIR_VARIABLE, EtagForm, StaticCredentials,
    StoreKind, Timeouts, credentials_dir_of_process,
};
pub use content_type::content_type;
pub use error::{ErrorKind, RetryAdvice, S3Error};
pub use operation::Operation;
pub use pinger::BucketPinger;
pub use probe::S3Capabilities;
pub use transport::CircuitBreaker;
pub use types::*;
