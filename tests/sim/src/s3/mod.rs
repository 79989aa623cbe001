//! A simulated S3 with one bucket, which the real SDK calls. It follows AWS's documentation, and
//! shares no code with Ebbtide's own S3 server. It can also be a store of Google or Azure, which
//! the product's real drivers call.
//!
//! A request takes this path:
//!
//! 1. `connector.rs` is the drivers' HTTP client. In the caller's process, it has `request.rs`
//!    parse the request's head, and hands the body over piece by piece.
//! 2. `exchange.rs` goes on in S3's own process, so a request outlives its caller. It carries the
//!    bytes over the simulated network, checks the signature's time, and applies `faults.rs`
//!    and `rules.rs`.
//! 3. `objects.rs`, `multipart.rs` or `list.rs` carries the request out in one step, as far as the
//!    server's `features.rs` allow. `reply.rs` has the result. For the other two kinds of store,
//!    `google.rs` and `azure.rs` take this step.
//!
//! Signatures aren't verified, and there are no permissions, versions or connection pools.

mod azure;
mod connector;
mod exchange;
mod faults;
mod features;
mod google;
mod list;
mod multipart;
mod objects;
mod reply;
mod request;
mod rules;

pub(crate) use connector::never_connected_error;
pub use faults::{FaultScope, S3Faults};
pub use features::S3Features;
pub use rules::{ArrivedRequest, FaultKind, FaultRule};

use crate::os::{self, Machine, Process};
use bytes::Bytes;
use ebb_bucket::{BucketConfig, HttpClient, Operation, StoreKind};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

/// An object in the bucket.
#[derive(Clone, PartialEq, Eq)]
pub struct Object {
    pub body: Bytes,
    /// Without quotes. On Google and Azure, a version that never recurs.
    pub etag: String,
    /// The user metadata, by names without `x-amz-meta-`.
    pub metadata: BTreeMap<String, String>,
    /// The other headers that S3 stores, such as `content-type`.
    pub headers: BTreeMap<String, String>,
    /// In seconds since 1970.
    pub last_modified_s: i64,
}

impl std::fmt::Debug for Object {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes, etag {}, {:?}", self.body.len(), self.etag, self.metadata)
    }
}

/// A request that has arrived at S3, and that S3 has carried out or refused.
#[derive(Clone, Debug)]
pub struct RequestRecord {
    /// When S3 did so.
    pub time: Duration,
    pub by: Machine,
    pub operation: Operation,
    /// The prefix for a listing, and empty for a batch of deletes.
    pub key: String,
    /// The HTTP status. The caller may not have got it.
    pub status: u16,
}

/// An object was stored, replaced or deleted.
#[derive(Clone, Debug)]
pub struct Change {
    pub time: Duration,
    pub key: String,
    /// The machine that has sent the request. `None`: a direct call, such as [`S3Server::put`].
    pub by: Option<Machine>,
    pub before: Option<Object>,
    pub after: Option<Object>,
}

/// All that S3 knows.
#[derive(Default)]
struct State {
    features: S3Features,
    faults: S3Faults,
    rules: rules::FaultRules,
    /// S3's wall clock at the start of the run, since 1970.
    clock_at_start: Duration,
    objects: BTreeMap<String, Object>,
    /// By key and upload id.
    uploads: BTreeMap<(String, String), multipart::Upload>,
    /// Only on Azure. By key and block id.
    uncommitted_blocks: BTreeMap<String, BTreeMap<String, Bytes>>,
    /// The further stores that this one's HTTP client reaches.
    others: Vec<S3Server>,
    /// Makes upload ids and continuation tokens unique.
    last_id: u64,
    /// The number of mutations that were sent, and may still take effect.
    pending_mutations: usize,
    requests: Vec<RequestRecord>,
    changes: Vec<Change>,
}

impl State {
    /// Returns S3's wall clock, in seconds since 1970.
    fn clock_s(&self) -> i64 {
        (self.clock_at_start + os::now()).as_secs() as i64
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

/// A handle of the simulated S3.
#[derive(Clone)]
pub struct S3Server {
    process: Process,
    bucket: &'static str,
    state: Arc<Mutex<State>>,
}

impl std::fmt::Debug for S3Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("S3Server")
    }
}

impl S3Server {
    /// Starts S3 on a new machine, with an empty bucket, all features and no faults. S3's clock
    /// agrees with the caller's.
    pub fn start() -> Self {
        Self::start_named("s3", "bucket")
    }

    /// Starts a further store, which this one's [`Self::http_client`] reaches, too.
    pub fn start_other(&self, host: &str, bucket: &'static str) -> Self {
        let other = Self::start_named(host, bucket);
        self.state().others.push(other.clone());
        other
    }

    fn start_named(host: &str, bucket: &'static str) -> Self {
        let since_1970 = SystemTime::UNIX_EPOCH.elapsed().expect("a time after 1970");
        let state = State { clock_at_start: since_1970 - os::now(), ..State::default() };
        let process = Machine::new(host).start_process(host);
        Self { process, bucket, state: Arc::new(Mutex::new(state)) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns S3's machine. Its link may be slowed or cut, but its process must not be killed.
    pub fn machine(&self) -> Machine {
        self.process.machine()
    }

    fn endpoint(&self) -> String {
        format!("http://{}", self.machine().name())
    }

    /// Returns the bucket's configuration, for the kind of store that the features name now. It has
    /// no secret, so the bucket can also be added to a cluster (R244).
    pub fn bucket_config(&self) -> BucketConfig {
        let store = self.state().features.store;
        let account = (store == StoreKind::Azure).then(|| "account".to_owned());
        BucketConfig { store, account, ..BucketConfig::new(self.bucket) }
            .with_endpoint(self.endpoint())
    }

    /// Returns an HTTP client for the drivers. Each request comes from the machine that sends it.
    pub fn http_client(&self) -> HttpClient {
        HttpClient::new(self.clone())
    }

    /// Sets the faults of the requests that arrive from now on.
    pub fn set_faults(&self, faults: S3Faults) {
        self.state().faults = faults;
    }

    /// Whether S3 is slow for reads now.
    pub fn has_slow_reads(&self) -> bool {
        let S3Faults { scope, slow_share, .. } = self.state().faults;
        matches!(scope, FaultScope::Reads | FaultScope::Only(Operation::Head)) && slow_share > 0.0
    }

    pub fn has_slow_requests(&self) -> bool {
        self.state().faults.slow_share > 0.0
    }

    pub fn features(&self) -> S3Features {
        self.state().features.clone()
    }

    /// Sets what kind of server this is. Call it before a cluster tests the server.
    pub fn set_features(&self, features: S3Features) {
        self.state().features = features;
    }

    /// Stores an object without metadata at once, as another writer. Returns its etag.
    pub fn put(&self, key: &str, body: Bytes) -> String {
        let mut state = self.state();
        let object = state.new_object(body);
        let etag = object.etag.clone();
        state.change(key, None, Some(object));
        etag
    }

    /// Deletes an object at once, as another writer.
    pub fn delete(&self, key: &str) {
        self.state().change(key, None, None);
    }

    pub fn get(&self, key: &str) -> Option<Object> {
        self.state().objects.get(key).cloned()
    }

    /// Returns all keys in order, also Ebbtide's own below `.ebb/`.
    pub fn keys(&self) -> Vec<String> {
        self.state().objects.keys().cloned().collect()
    }

    /// Returns the number of multipart uploads that are neither completed nor aborted.
    pub fn open_uploads(&self) -> usize {
        self.state().uploads.len()
    }

    /// Returns the keys and ages of those of these uploads that have a part, and can be aborted.
    pub fn open_uploads_with_parts(&self) -> Vec<(String, Duration)> {
        let state = self.state();
        let can_abort = !state.features.capabilities.abort_denied;
        let with_parts = state.uploads.iter().filter(|(_, u)| can_abort && !u.parts.is_empty());
        let age = |begun_s: i64| Duration::from_secs(state.clock_s().abs_diff(begun_s));
        with_parts
            .map(|((key, _), upload)| (key.clone(), age(upload.object.last_modified_s)))
            .collect()
    }

    /// Whether a mutation that was sent may still take effect.
    pub fn has_pending_effects(&self) -> bool {
        self.state().pending_mutations > 0
    }

    /// Returns all requests so far, in order.
    pub fn requests(&self) -> Vec<RequestRecord> {
        self.state().requests.clone()
    }

    /// Returns the latest change of an object.
    pub fn latest_change(&self) -> Option<Change> {
        self.state().changes.last().cloned()
    }

    /// Returns all changes of objects so far, in order.
    pub fn changes(&self) -> Vec<Change> {
        self.state().changes.clone()
    }
}
