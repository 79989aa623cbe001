//! The S3 client of all planes. A [`Bucket`] has one bucket and prefix, and is cheap to clone.
//!
//! A PUT takes this path:
//!
//! 1. `write.rs` computes the checksums, `route.rs` checks that the key is of this bucket, and the
//!    store's `driver` builds the request.
//! 2. The `transport` waits until the link has capacity, and the rate limit allows a request.
//! 3. The driver signs and sends. The transport counts the attempt.
//! 4. The driver turns a failure into an error kind, which decides about a retry.
//!
//! `read.rs`, `pieces.rs`, `multipart.rs` and `versions.rs` have the other requests. `policy.rs`
//! adapts mutations to the bucket's rules.

mod body;
mod multipart;
mod pieces;
mod policy;
mod read;
mod route;
mod sums;
mod versions;
mod write;

use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::{BucketId, UserId, stats::S3Requests};
use std::sync::Arc;

pub use body::GetBody;
pub(crate) use multipart::PartChecksumKind;
pub use pieces::{ObjectVersion, OpenGet, VerifiedPiece};
use route::LazyDriver;

pub use self::versions::UNKNOWN_DIRECTORY_MODE;
use crate::{
    HttpClient,
    config::{BucketConfig, EtagForm},
    driver::Driver,
    error::{ErrorKind, S3Error},
    operation::Operation,
    transport::{CircuitBreaker, Transport},
    types::ListRequest,
};
pub use crate::{
    checksums::CHECKSUMMED_PART_BYTES,
    driver::{s3::fits_in_batch_delete, url_decode_listed_key},
    transport::{SHORT_LIVED_SIGNATURE_TTL, SOCKET_BUFFER_BYTES_MIN, UploadBody},
};

/// The S3 client for one bucket and a key prefix in that bucket. Clones are cheap.
#[derive(Clone)]
pub struct Bucket {
    transport: Transport,
    inner: Arc<BucketState>,
}

struct BucketState {
    id: BucketId,
    driver: Arc<LazyDriver>,
    crc_table_cache: sums::MultipartCrcTableCache,
    /// A separate S3 client, with its own request permits, that reads the stored checksums of
    /// multipart objects. A GET that needs those checksums already holds a permit of the transport.
    /// Waiting there for another permit could deadlock.
    crc_table_fetch_client: Option<Bucket>,
}

/// Maximum number of concurrent GETs that read the stored checksums of multipart objects. These
/// GETs have their own limit. The GET that needs the checksums already holds a normal request
/// permit, and could deadlock if it waited for another one.
const CHECKSUM_GETS_IN_FLIGHT_MAX: usize = 8;

impl std::fmt::Debug for Bucket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Bucket").field("config", self.config()).finish_non_exhaustive()
    }
}

impl Bucket {
    /// Builds the S3 client, with settings from the environment and the AWS profile files where
    /// `config` has none. Sends no request, so a wrong endpoint or key shows only at the first call
    /// ([`Bucket::check_access`]).
    #[boxed]
    pub async fn connect(config: BucketConfig) -> Self {
        Self::connect_through(config, None).await
    }

    /// Like [`Bucket::connect`]. If `http_client` is given, it carries all requests, also those of
    /// [`Self::open_other`]. Then only the configuration counts: neither the environment nor a file
    /// is read, and without an access key there is no login.
    pub async fn connect_through(config: BucketConfig, http_client: Option<HttpClient>) -> Self {
        let driver = Arc::new(LazyDriver::new(http_client, None));
        let bucket = Self::with_new_cache(BucketId::FIRST, driver, Transport::new(config));
        // Each request would report the same error.
        let _ = bucket.route(Operation::HeadBucket, "").await;
        bucket
    }

    /// Returns a client for the bucket `id` of the same cluster, which takes only keys with that
    /// bucket's key root (R238). It has its own limits and its own circuit breaker, and shares the
    /// request counters with this client. Reads no file until its first request.
    pub fn open_other(&self, id: BucketId, config: BucketConfig) -> Self {
        let driver = Arc::new(LazyDriver::new(self.inner.driver.http_client.clone(), None));
        Self::with_new_cache(id, driver, self.transport.to_other_bucket(config))
    }

    /// Like [`Self::open_other`], for a bucket that must get no request. Each fails with `Invalid`,
    /// and the text `why`.
    pub fn refuse_other(&self, id: BucketId, config: BucketConfig, why: &str) -> Self {
        let driver = Arc::new(LazyDriver::new(None, Some(why.to_owned())));
        Self::with_new_cache(id, driver, self.transport.to_other_bucket(config))
    }

    /// Which of the cluster's buckets this is.
    pub fn id(&self) -> BucketId {
        self.inner.id
    }

    /// Returns a clone that takes keys without a key root, as the first bucket does.
    pub(crate) fn without_key_root(&self) -> Self {
        let (driver, transport) = (Arc::clone(&self.inner.driver), self.transport.clone());
        Self::with_new_cache(BucketId::FIRST, driver, transport)
    }

    /// Returns a client for the same server with its own limit of requests in flight: `factor`
    /// times `concurrency`, at most 4,096. So neither client's requests wait for the other's.
    pub fn with_separate_limit(&self, factor: usize) -> Self {
        let transport =
            self.transport.with_separate_limit(self.config().concurrency.saturating_mul(factor));
        Self::with_new_cache(self.inner.id, Arc::clone(&self.inner.driver), transport)
    }

    /// Returns a clone. With `are_expected`, its failures don't count as the bucket's errors.
    pub fn with_expected_errors(&self, are_expected: bool) -> Self {
        self.with_transport(self.transport.with_expected_errors(are_expected))
    }

    /// Whether the server has lately answered SlowDown, so that requests wait for their turns.
    pub fn is_throttled(&self) -> bool {
        self.transport.is_throttled()
    }

    /// Returns a clone whose hedges take the turn of `user` (R233). `None` stands for the process'
    /// own work.
    pub fn for_user(&self, user: Option<UserId>) -> Self {
        self.with_transport(self.transport.for_user(user))
    }

    fn with_transport(&self, transport: Transport) -> Self {
        Self { transport, inner: Arc::clone(&self.inner) }
    }

    fn with_new_cache(id: BucketId, driver: Arc<LazyDriver>, transport: Transport) -> Self {
        let over = |transport, crc_table_fetch_client| {
            let (driver, crc_table_cache) = (Arc::clone(&driver), Default::default());
            let inner = BucketState { id, driver, crc_table_cache, crc_table_fetch_client };
            Self { transport, inner: Arc::new(inner) }
        };
        let for_checksums = transport.with_separate_limit(CHECKSUM_GETS_IN_FLIGHT_MAX);
        over(transport, Some(over(for_checksums, None)))
    }

    /// The time by the server's clock, in seconds since 1970. `None`: no reply has had a `Date`
    /// yet.
    pub fn server_time_s(&self) -> Option<u64> {
        self.transport.server_time_s()
    }

    /// Returns a clone of this S3 client whose PUT, COPY and DELETE signatures expire at
    /// `expires_s`, however late the requests are sent. `expires_s` is in seconds since 1970, by
    /// the S3 server's clock. With `None`, signatures expire after the usual 15 minutes.
    pub fn with_signature_expiry(&self, expires_s: Option<u64>) -> Self {
        self.with_transport(self.transport.with_signature_expiry(expires_s))
    }

    /// Returns a clone of this S3 client whose COPY and DELETE signatures expire
    /// [`SHORT_LIVED_SIGNATURE_TTL`] from now. That time is too short for a PUT, which would fail
    /// with `Late`. Returns `None` if the server's time is not known yet.
    pub fn with_short_lived_signatures(&self) -> Option<Self> {
        Some(self.with_signature_expiry(Some(
            self.server_time_s()? + SHORT_LIVED_SIGNATURE_TTL.as_secs(),
        )))
    }

    /// Returns a clone of this S3 client that signs mutations with a signature that expired 2 s
    /// ago. Used to test that the server refuses expired signatures.
    pub(crate) fn with_expired_signature_for_probe(&self) -> Option<Self> {
        Some(self.with_signature_expiry(Some(self.server_time_s()?.saturating_sub(2))))
    }

    /// Returns a counter that rises while uploads send bytes to S3, so that callers can detect
    /// progress. After a failed upload, the counter stands still until an upload succeeds.
    pub fn upload_progress_count(&self) -> u64 {
        self.transport.upload_progress_count()
    }

    /// Returns a clone of this client for testing what the S3 server supports. The clone sends
    /// `If-Match` in the given form, and its failed requests don't count as errors.
    pub(crate) fn for_capability_probe(&self, form: EtagForm) -> Self {
        self.with_transport(self.transport.for_capability_probe(form))
    }

    /// Returns the form of etag (quoted or bare) that the S3 server accepts in `If-Match`. Returns
    /// `None` until this process has tested the server.
    pub fn if_match_etag_form(&self) -> Option<EtagForm> {
        self.transport.probed_etag_form().get().copied()
    }

    pub(crate) fn set_if_match_etag_form(&self, form: EtagForm) {
        let _ = self.transport.probed_etag_form().set(form);
    }

    /// Returns the counters of the S3 requests that were sent so far.
    pub fn request_counts(&self) -> S3Requests {
        self.transport.request_counts()
    }

    /// The record of whether this bucket answers.
    pub fn breaker(&self) -> &CircuitBreaker {
        self.transport.breaker()
    }

    pub fn config(&self) -> &BucketConfig {
        self.transport.config()
    }

    /// Returns `config` with the region and the addressing style with which this client's requests
    /// have succeeded, so that another process needn't find them.
    pub fn with_found_location(&self, config: BucketConfig) -> BucketConfig {
        let found = self.transport.location().lock();
        match found.is_confirmed {
            true => BucketConfig {
                region: found.region.clone(),
                path_style: found.path_style,
                ..config
            },
            false => config,
        }
    }

    /// Checks that the bucket exists and the credentials may use it. Lists the prefix, because
    /// HeadBucket needs the right to list the whole bucket. For a view, also checks its time.
    #[boxed]
    pub async fn check_access(&self) -> Result<(), S3Error> {
        if let Some(at_unix_ms) = self.config().at_unix_ms {
            return self.check_view(at_unix_ms).await;
        }
        let (delimiter, max_keys) = (Some("/".to_owned()), Some(1));
        let request = ListRequest { delimiter, max_keys, ..Default::default() };
        let driver = self.driver(Operation::List).await?;
        self.record_outcome(driver.list(&self.transport, &request).await)?;
        driver.check_kind_of_bucket(&self.transport).await
    }

    /// Creates the bucket, unless it exists.
    #[boxed]
    pub async fn create_if_missing(&self) -> Result<(), S3Error> {
        match self.check_access().await {
            Err(e) if e.kind == ErrorKind::NoSuchBucket => {}
            other => return other,
        }
        match self.driver(Operation::CreateBucket).await?.create_bucket(&self.transport).await {
            // Another client has created the bucket since the `check_access` above found it
            // missing.
            Err(e) if e.kind == ErrorKind::Conflict => self.check_access().await,
            result => result,
        }
    }

    /// Returns the driver for a request that names no key.
    async fn driver(&self, op: Operation) -> Result<&dyn Driver, S3Error> {
        Ok(self.route(op, &self.inner.id.key_root()).await?.0)
    }
}
