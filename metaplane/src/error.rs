//! Why the metadata server didn't start, or stopped. The texts are for the person who started it.

use ebb_bucket::{ErrorKind, S3Error};
use ebb_voter::VoterError;
use std::io;
use std::path::PathBuf;

/// Why the server ended.
#[derive(Debug, thiserror::Error)]
pub enum MetaError {
    /// The configuration is invalid.
    #[error("configuration: {0}")]
    Config(String),
    /// The key file is missing or has no valid key.
    #[error("cluster key file {}: {why}", path.display())]
    Key {
        /// The file.
        path: PathBuf,
        /// The reason.
        why: String,
    },
    /// An I/O error on a directory or file of this server.
    #[error("{}: {source}", path.display())]
    Io {
        /// The path.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// The system allows no more threads.
    #[error("cannot start threads: {0}; see `ulimit -u` and the limits of the control group")]
    Threads(io::Error),
    /// Another process uses the directory.
    #[error("{} is used by another metadata server; stop that one, or choose another directory", .0.display())]
    Locked(PathBuf),
    /// The server can't listen on its port.
    #[error("cannot listen on {address}: {source}; is another server running there?")]
    Listen {
        /// host:port
        address: String,
        /// The error.
        source: io::Error,
    },
    /// The bucket is missing.
    #[error(
        "the bucket '{bucket}' does not exist at {endpoint}: create it, or give another with --bucket"
    )]
    NoBucket {
        /// The bucket.
        bucket: String,
        /// The S3 endpoint.
        endpoint: String,
    },
    /// S3 refuses this server's credentials.
    #[error(
        "S3 at {endpoint} refuses access to the bucket '{bucket}': {why}; check AWS_ACCESS_KEY_ID, \
         AWS_SECRET_ACCESS_KEY, AWS_PROFILE and the bucket's policy. A public bucket needs no key \
         with `ebb up --read-only`"
    )]
    Denied {
        /// The bucket.
        bucket: String,
        /// The S3 endpoint.
        endpoint: String,
        /// The text of S3's error.
        why: String,
    },
    /// The port for metrics can't be opened.
    #[error(transparent)]
    Metrics(#[from] ebb_http::metrics::ListenError),
    /// S3 refuses a request of the start, and would refuse it again.
    #[error("S3 at {endpoint} can't be used for the bucket '{bucket}': {why}")]
    Refused {
        /// The bucket.
        bucket: String,
        /// The S3 endpoint.
        endpoint: String,
        /// S3's error, and what to do.
        why: String,
    },
    /// S3 was unavailable for too long.
    #[error("S3 at {endpoint} does not answer ({why}); tried for {seconds} s")]
    S3Down {
        /// The S3 endpoint.
        endpoint: String,
        /// The last failure.
        why: String,
        /// How long the server tried.
        seconds: u64,
    },
    /// Another cluster owns the bucket.
    #[error(
        "the bucket '{bucket}' belongs to cluster {owner}, which was not taken down (last seen \
         {age}; a running cluster shows itself each 10 minutes); run `ebb down` there first, or, \
         if that cluster is gone for good, start this one with --steal-bucket (what it had not \
         flushed is lost)"
    )]
    Owned {
        /// The bucket.
        bucket: String,
        /// The cluster that owns it.
        owner: String,
        /// When that cluster last renewed its ownership.
        age: String,
    },
    /// This cluster owns the bucket, but through another group of voters.
    #[error(
        "the bucket '{bucket}' belongs to this cluster, but {} lacks the metadata servers' state: was the \
         directory emptied? If other metadata servers still run, replace this one (`ebb meta replace`). If all are lost, \
         start with --steal-bucket (what was not flushed is lost), and `ebb meta load` a dump if there is one",
        dir.display()
    )]
    LostGroup {
        /// The bucket.
        bucket: String,
        /// The empty directory.
        dir: PathBuf,
    },
    /// The directory belongs to another cluster than the configured one.
    #[error("{} holds the state of cluster {found}, not of {wanted}", dir.display())]
    OtherCluster {
        /// The directory.
        dir: PathBuf,
        /// The cluster that it belongs to.
        found: String,
        /// The configured cluster.
        wanted: String,
    },
    /// The voter didn't start, or failed.
    #[error(transparent)]
    Voter(#[from] VoterError),
    /// The voter stopped, because its disk failed or is full.
    #[error("this metadata server can't go on: {0}")]
    Failed(String),
}

impl MetaError {
    /// An I/O error on a path.
    pub fn io(path: impl Into<PathBuf>, source: io::Error) -> Self {
        Self::Io { path: path.into(), source }
    }

    /// The fatal error that an S3 failure at the start means. `None`: a retry may succeed.
    pub(crate) fn of_s3(e: &S3Error, bucket: &ebb_bucket::BucketConfig) -> Option<Self> {
        let endpoint = endpoint(bucket);
        let bucket = bucket.bucket.clone();
        match e.kind {
            ErrorKind::NoSuchBucket => Some(Self::NoBucket { bucket, endpoint }),
            ErrorKind::Invalid => Some(Self::Refused { bucket, endpoint, why: e.to_string() }),
            ErrorKind::Denied | ErrorKind::Credentials => {
                Some(Self::Denied { bucket, endpoint, why: e.to_string() })
            }
            ErrorKind::Tls => Some(Self::Config(format!("S3 at {endpoint}: {}", e.message))),
            _ => None,
        }
    }

    /// The error for a request of the probe that S3 refused, although the bucket can be listed.
    pub(crate) fn of_probe(e: &S3Error, bucket: &ebb_bucket::BucketConfig) -> Self {
        let advice = match (e.kind, e.op.is_mutation()) {
            (ErrorKind::Denied, true) => {
                "If these credentials may only read, use `ebb up --read-only`. If the bucket's \
                 policy demands encryption or a storage class, use --sse or --storage-class"
            }
            (ErrorKind::Denied, false) => "docs/run/BUCKETS.md has the rights that a cluster needs",
            _ => "Check --sse, --sse-kms-key-id and --storage-class",
        };
        let why = format!("{e}. {advice}");
        Self::Refused { bucket: bucket.bucket.clone(), endpoint: endpoint(bucket), why }
    }
}

/// The S3 endpoint, for messages.
pub(crate) fn endpoint(bucket: &ebb_bucket::BucketConfig) -> String {
    bucket.endpoint.clone().unwrap_or_else(|| "the default AWS endpoint".to_owned())
}
