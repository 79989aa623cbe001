//! The embedded S3 server: serves a directory as S3, for tests and for machines without S3.
//!
//! The server is safe for real data: one file per object, durable before it is acknowledged, and
//! atomic preconditions. A kill -9 at any time leaves the old object or the new one. An object with
//! a damaged header is reported and not served (I3, I4, I10). The server is one process on one
//! disk: no replication, no versions, one access key. See docs/adr/0006-embedded-s3-server.md.
//!
//! A PUT passes through these modules:
//!
//! 1. `ebb_http::port` accepts the connection.
//! 2. `http` injects a [`fault`], if a test has set one.
//! 3. The s3s crate checks the signature and parses the request.
//! 4. `service` passes the request to `objects`, or to `multipart` if it uploads a part.
//! 5. `stage` writes the body to a temporary file, and syncs it. `format` defines the file's
//!    header.
//! 6. `bucket` locks the key, checks the precondition, and renames the file into place. For a part,
//!    `uploads` does the rename.
//! 7. `durable` syncs the folder. Only then does the server reply.
//!
//! Other modules: `body` streams the file for a GET, `listing` walks the index for a LIST, and
//! `store` manages the directory with all buckets.
//!
//! The tests in `tests/` run the client of `ebb-bucket` against this server, and so test both.

mod body;
mod bucket;
mod durable;
pub mod fault;
mod format;
mod http;
mod listing;
mod multipart;
mod objects;
mod requester;
mod service;
mod stage;
mod store;
mod uploads;

use async_recursion::async_recursion as boxed;
use std::{io, net::SocketAddr, path::PathBuf, sync::Arc};

use ebb_bucket::{BucketConfig, TimestampNanos};
use ebb_http::{access, port};
use ebb_values::setting;
use s3s::{auth::SimpleAuth, service::S3ServiceBuilder};
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, task::JoinHandle};

use service::logged_internal_error;

use crate::fault::FaultInjector;

/// The configuration of a server.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServerConfig {
    /// The directory for the objects, created if missing. Only one server may use it at a time.
    #[serde(deserialize_with = "setting::path")]
    pub dir: PathBuf,
    /// The address to listen on; with port 0 the system chooses one.
    pub listen: SocketAddr,
    pub access_key: String,
    pub secret_key: String,
    /// Buckets to create at the start if they are missing.
    #[serde(default)]
    pub buckets: Vec<String>,
}

impl std::fmt::Debug for ServerConfig {
    /// Omits the access key and the secret key, so that they stay out of logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServerConfig")
            .field("dir", &self.dir)
            .field("listen", &self.listen)
            .field("buckets", &self.buckets)
            .finish_non_exhaustive()
    }
}

/// Why a server does not start.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    #[error("cannot use directory {dir}: {source}")]
    Directory { dir: PathBuf, source: io::Error },
    #[error("another S3 server is running in {dir}; stop it or choose another directory")]
    InUse { dir: PathBuf },
    #[error(
        "{dir} is of another program (its FORMAT file has '{found}'); choose another directory"
    )]
    Format { dir: PathBuf, found: String },
    #[error(
        "cannot listen on {address}: {source}; choose an address of this machine, and a free port (0 for any)"
    )]
    Listen { address: SocketAddr, source: io::Error },
    #[error("'{name}' is not a bucket name (3 to 63 lower-case letters, digits, '-', '.')")]
    BucketName { name: String },
}

/// A running server. Dropping the handle stops it like a kill: connections are closed, and
/// everything acknowledged stays.
pub struct EmbeddedServer {
    config: ServerConfig,
    local_addr: SocketAddr,
    faults: FaultInjector,
    reply_counters: Arc<port::ReplyCounters>,
    store: Arc<store::Store>,
    shutdown_sender: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl std::fmt::Debug for EmbeddedServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EmbeddedServer")
            .field("local", &self.local_addr)
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}

impl EmbeddedServer {
    /// Reads the header of every object, and starts to serve on the current tokio runtime.
    #[boxed]
    pub async fn start(config: ServerConfig) -> Result<Self, ServerError> {
        let (dir, buckets) = (config.dir.clone(), config.buckets.clone());
        let opened = tokio::task::spawn_blocking(move || {
            store::Store::open_and_create_buckets(&dir, &buckets)
        })
        .await;
        let store = Arc::new(opened.unwrap_or_else(|e| {
            Err(ServerError::Directory { dir: config.dir.clone(), source: io::Error::other(e) })
        })?);
        let (listener, local_addr) = port::listen(config.listen)
            .map_err(|source| ServerError::Listen { address: config.listen, source })?;
        let faults = FaultInjector::default();
        let (shutdown_sender, stopped) = watch::channel(false);

        let mut builder =
            S3ServiceBuilder::new(service::S3RequestHandler { store: Arc::clone(&store) });
        builder.set_auth(SimpleAuth::from_single(
            config.access_key.clone(),
            config.secret_key.clone(),
        ));
        let mut protocol = s3s::config::S3Config::default();
        // boto3 presigns URLs with version 2 by default.
        protocol.enable_sig_v2 = true;
        builder.set_config(Arc::new(s3s::config::StaticConfigProvider::new(Arc::new(protocol))));
        builder.set_access(access::RequireSignature);
        let reply_counters = Arc::<port::ReplyCounters>::default();
        let port = http::s3_listener_config(builder.build(), faults.clone());
        let port = port::HttpListenerConfig {
            request_handler: reply_counters.instrument_handler(port.request_handler),
            ..port
        };
        let serving = port::serve(listener, port, stopped);
        let task = tokio::spawn(serving);
        let server =
            Self { config, local_addr, faults, reply_counters, store, shutdown_sender, task };
        if server.damaged_object_count() > 0 {
            tracing::error!(
                damaged = server.damaged_object_count(),
                "objects are unreadable and not served"
            );
        }
        Ok(server)
    }

    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Returns the server's URL, in the form `http://address:port`.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.local_addr)
    }

    /// Returns a client configuration for a bucket on this server, with its endpoint and
    /// credentials.
    pub fn bucket_config(&self, bucket: &str) -> BucketConfig {
        BucketConfig::new(bucket)
            .with_endpoint(self.endpoint())
            .with_credentials(self.config.access_key.clone(), self.config.secret_key.clone())
    }

    pub fn reply_counters(&self) -> Arc<port::ReplyCounters> {
        Arc::clone(&self.reply_counters)
    }

    pub fn faults(&self) -> &FaultInjector {
        &self.faults
    }

    /// Returns the number of damaged object files that were found at the start, and not replaced or
    /// deleted since. The log has their names.
    pub fn damaged_object_count(&self) -> usize {
        self.store.buckets().iter().map(|bucket| bucket.damaged_object_count()).sum()
    }

    /// Takes no new connections, and returns when all requests in progress are finished.
    /// Connections that are still busy after 8 s are closed.
    pub async fn shutdown(mut self) {
        let _ = self.shutdown_sender.send(true);
        if let Err(error) = (&mut self.task).await {
            tracing::error!(%error, "a server task failed");
        }
    }
}

impl Drop for EmbeddedServer {
    fn drop(&mut self) {
        let _ = self.shutdown_sender.send(true);
        self.task.abort();
    }
}

/// Returns the current time in nanoseconds since the Unix epoch, for the modification times of
/// objects.
fn now_ns() -> i64 {
    TimestampNanos::from(std::time::SystemTime::now()).0
}
