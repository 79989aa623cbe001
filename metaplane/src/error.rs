//! Why the metadata server didn't start, or stopped. The texts are for the person who started it.

use ebb_bucket::{ErrorKind, S3Error, StoreKind};
use ebb_voter::VoterError;
use std::io;
use std::path::PathBuf;

/// The reason why the metadata server failed to start, or stopped.
#[derive(Debug, thiserror::Error)]
pub enum MetaError {
    /// The configuration is invalid.
    #[error("configuration: {0}")]
    Config(String),
    /// The key file is missing or has no valid key.
    #[error("cluster key file {}: {why}", path.display())]
    Key {
        /// The path of the key file.
        path: PathBuf,
        /// Why the key couldn't be read.
        why: String,
    },
    /// An I/O error on a directory or file of this server.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory that couldn't be accessed.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The system allows no more threads.
    #[error("cannot start threads: {0}; see `ulimit -u` and the limits of the control group")]
    Threads(io::Error),
    /// Another metadata server has locked the data directory.
    #[error("{} is used by another metadata server; stop that one, or choose another directory", .0.display())]
    Locked(PathBuf),
    /// The server can't listen on its port.
    #[error("cannot listen on {address}: {source}; {}", advice_for_listen_error(.source))]
    Listen {
        /// The host:port on which the server tried to listen.
        address: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// The configured bucket doesn't exist.
    #[error(
        "the bucket '{bucket}' does not exist at {endpoint}: create it, or give another with --bucket"
    )]
    NoBucket {
        /// The name of the missing bucket.
        bucket: String,
        /// The S3 endpoint that was asked.
        endpoint: String,
    },
    /// S3 refuses this server's credentials.
    #[error(
        "the store at {endpoint} refuses access to the bucket '{bucket}': {why}; check {} and the \
         bucket's policy. A public bucket needs no key with `ebb up --read-only`. One with \
         Requester Pays needs --requester-pays",
        store.sources_of_credentials()
    )]
    Denied {
        /// The name of the bucket.
        bucket: String,
        /// The S3 endpoint that refused access.
        endpoint: String,
        /// The text of S3's error.
        why: String,
        /// The kind of store, which decides the advice.
        store: StoreKind,
    },
    /// The port for metrics can't be opened.
    #[error(transparent)]
    Metrics(#[from] ebb_http::metrics::ListenError),
    /// S3 refuses a request that the server needs in order to start, and a retry wouldn't help.
    #[error("the store at {endpoint} can't be used for the bucket '{bucket}': {why}")]
    Refused {
        /// The name of the bucket.
        bucket: String,
        /// The S3 endpoint that refused the request.
        endpoint: String,
        /// The text of S3's error, with advice on how to fix the cause.
        why: String,
    },
    /// S3 was unavailable for too long.
    #[error(
        "the store at {endpoint} does not answer ({why}); tried for {seconds} s. Check the \
         network, and the store's address (--s3-endpoint)"
    )]
    S3Down {
        /// The S3 endpoint that didn't answer.
        endpoint: String,
        /// The error of the last request to S3.
        why: String,
        /// For how many seconds the server tried to reach S3.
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
        /// The name of the bucket.
        bucket: String,
        /// The id of the cluster that owns the bucket.
        owner: String,
        /// When and where the cluster that owns the bucket was last seen, as text for the error
        /// message. It has the age in seconds, and that cluster's leader's host and data directory.
        age: String,
    },
    /// The bucket belongs to this cluster, but this server's metadata state is missing, for example
    /// because its data directory was emptied. The server has founded a new Raft group, which isn't
    /// the group that owns the bucket.
    #[error(
        "the bucket '{bucket}' belongs to this cluster, but {} lacks the metadata servers' state: was the \
         directory emptied? If other metadata servers still run, replace this one (`ebb meta replace`). If all are lost, \
         start with --steal-bucket (what was not flushed is lost), and `ebb meta load` a dump if there is one",
        dir.display()
    )]
    LostGroup {
        /// The name of the bucket.
        bucket: String,
        /// This server's data directory, which has no state.
        dir: PathBuf,
    },
    /// The data directory has the state of another cluster than the configured one.
    #[error("{} holds the state of cluster {found}, not of {wanted}", dir.display())]
    OtherCluster {
        /// This server's data directory.
        dir: PathBuf,
        /// The id of the cluster whose state is in the data directory `dir`.
        found: String,
        /// The id of the expected cluster, as text for the message: the configured cluster, or the
        /// one that owned the bucket last.
        wanted: String,
    },
    /// Another cluster has taken the bucket, and its owner object was deleted since.
    #[error(
        "another cluster took the bucket. To start from the bucket, move this server's directory \
         away. Keep it and the nodes' directories: they may have the only copy of files that S3 lacks"
    )]
    BucketLost,
    /// The voter didn't start, or failed.
    #[error(transparent)]
    Voter(#[from] VoterError),
    /// The voter stopped, because its disk failed or is full.
    #[error("this metadata server can't go on: {0}")]
    Failed(String),
}

fn advice_for_listen_error(error: &std::io::Error) -> &'static str {
    match error.kind() {
        std::io::ErrorKind::AddrInUse => "is another server running there?",
        _ => "set `listen` to an address of this machine and a port, such as 10.0.0.1:7400",
    }
}

impl MetaError {
    /// Wraps an I/O error with the path of the file or directory that it concerns.
    pub fn io(path: impl Into<PathBuf>, source: io::Error) -> Self {
        Self::Io { path: path.into(), source }
    }

    /// Whether the store has failed or refused a request.
    pub(crate) fn is_failure_of_store(&self) -> bool {
        matches!(
            self,
            Self::S3Down { .. }
                | Self::Denied { .. }
                | Self::Refused { .. }
                | Self::NoBucket { .. }
        )
    }

    /// Converts an S3 error during the server's start into a fatal error. Returns `None` if a retry
    /// may succeed.
    pub(crate) fn from_fatal_s3_error(
        e: &S3Error,
        bucket: &ebb_bucket::BucketConfig,
    ) -> Option<Self> {
        let endpoint = endpoint_for_display(bucket);
        let (store, bucket) = (bucket.store, bucket.bucket.clone());
        match e.kind {
            ErrorKind::NoSuchBucket => Some(Self::NoBucket { bucket, endpoint }),
            ErrorKind::Invalid => Some(Self::Refused { bucket, endpoint, why: e.to_string() }),
            // A setting is bad, so neither the store nor a source of credentials was asked.
            ErrorKind::Credentials if e.http_status.is_none() && !e.is_login_failure => {
                Some(Self::Refused { bucket, endpoint, why: e.message.clone() })
            }
            ErrorKind::Denied | ErrorKind::Credentials => {
                Some(Self::Denied { bucket, endpoint, why: e.to_string(), store })
            }
            ErrorKind::Tls => Some(Self::Config(format!("the store at {endpoint}: {}", e.message))),
            _ => None,
        }
    }

    /// Builds the error for the case that S3 refused a request of the startup probe, although the
    /// bucket can be listed. The text says which option to check.
    pub(crate) fn from_probe_error(e: &S3Error, bucket: &ebb_bucket::BucketConfig) -> Self {
        let advice = match (e.kind, e.op.is_mutation()) {
            (ErrorKind::Denied, true) => {
                "If these credentials may only read, use `ebb up --read-only`. If the bucket's \
                 policy demands encryption or a storage class, use --sse or --storage-class"
            }
            (ErrorKind::Denied, false) => "docs/run/BUCKETS.md has the rights that a cluster needs",
            _ if bucket.store != StoreKind::S3 => "docs/run/BUCKETS.md says what a cluster needs",
            _ => "Check --sse, --sse-kms-key-id and --storage-class",
        };
        let why = format!("{e}. {advice}");
        Self::Refused { bucket: bucket.bucket.clone(), endpoint: endpoint_for_display(bucket), why }
    }
}

/// The S3 endpoint, for messages.
pub(crate) fn endpoint_for_display(bucket: &ebb_bucket::BucketConfig) -> String {
    let default = match bucket.store {
        StoreKind::S3 => "the default AWS endpoint",
        StoreKind::Google => "Google Cloud Storage",
        StoreKind::Azure => "Azure Blob Storage",
    };
    bucket.endpoint.as_deref().unwrap_or(default).to_owned()
}
