//! A data node's clients of the cluster's buckets (R238, R243).
//!
//! Each key names its bucket. The node gets the first bucket's configuration when it registers, and
//! asks the metadata leader when a key names a bucket that it doesn't know.

use ebb_bucket::{Bucket, BucketConfig, BucketPinger};
use ebb_dataplane_protocol::BucketId;
use ebb_dataplane_protocol::control::S3UploadOutcome;
use ebb_dataplane_protocol::stats::S3Requests;
use ebb_metaplane_protocol::node::BucketFailure;
use ebb_metaplane_protocol::{NodeCall, NodeReply, Request, Response};
use ebb_rpc::{LogLimiter, MetaClient, QueueProgress};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// For each core: the maximum number of fetches from one bucket that are opening a GET. Further
/// fetches wait for their turn, and that wait doesn't count toward their timeout.
const S3_GETS_IN_FLIGHT_MAX: usize = 256;
/// Each core may have this many times the bucket's `concurrency` of GETs in flight.
const GETS_PER_CONCURRENCY: usize = 2;
/// A bucket that sends nothing for this long, although a fetch or a ping waits, counts as silent.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// How often an upload checks whether it must give way. Also the pause after a ping.
const SILENCE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// No object has this key.
const PING_KEY: &str = ".ebb/ping";
/// The timeout of the call that asks the metadata leader for the added buckets.
const BUCKET_LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// While a bucket is silent, the node asks this often whether the cluster has another one.
const BUCKET_LIST_AGE_MAX: Duration = Duration::from_secs(10);

/// The clients of one bucket.
pub(super) struct NodeBucket {
    pub(super) for_uploads: Bucket,
    /// GETs have limits of their own, so that no upload waits for them (R146).
    pub(super) for_gets: Bucket,
    pub(super) get_permits: Semaphore,
    /// A fetch may also wait for one of the requests that `for_gets` has in flight (R264).
    pub(super) fetch_progress: QueueProgress,
    /// The right to wait for this bucket while it is silent.
    trial_permit: Semaphore,
    ping_permit: Arc<Semaphore>,
    log_limiter: LogLimiter,
}

impl NodeBucket {
    fn new(client: Bucket, cores: usize) -> Arc<Self> {
        Arc::new(Self {
            for_gets: client.with_separate_limit(cores * GETS_PER_CONCURRENCY),
            for_uploads: client.with_separate_limit(cores),
            get_permits: Semaphore::new(cores * S3_GETS_IN_FLIGHT_MAX),
            fetch_progress: QueueProgress::default(),
            trial_permit: Semaphore::new(1),
            ping_permit: Arc::new(Semaphore::new(1)),
            log_limiter: LogLimiter::default(),
        })
    }

    /// Sends a HEAD in the background, unless the bucket has just answered. Its outcome opens or
    /// closes the breaker.
    fn ping(&self) {
        if self.for_gets.breaker().has_answered_within(SILENCE_MAX) {
            return;
        }
        let Ok(permit) = Arc::clone(&self.ping_permit).try_acquire_owned() else { return };
        let client = self.for_gets.clone();
        tokio::spawn(async move {
            let key = client.id().qualify_key(PING_KEY);
            if tokio::time::timeout(SILENCE_MAX, client.head(&key)).await.is_err() {
                record_if_silent(&client);
            }
            tokio::time::sleep(SILENCE_CHECK_INTERVAL).await;
            drop(permit);
        });
    }

    /// Logs a failed request. Heartbeats carry the last one to `ebb status`.
    pub(super) fn report_error(&self, error: &str) {
        if let Some(left_out) = self.log_limiter.try_log_and_take_omitted_count() {
            tracing::warn!(error, left_out, "an S3 request failed");
        }
        self.for_uploads.breaker().record_error_of_object(error);
    }
}

fn record_if_silent(client: &Bucket) {
    if !client.breaker().has_answered_within(SILENCE_MAX) {
        let url = client.config().url();
        client.breaker().record_timeout(&format!("{url} has sent nothing for {SILENCE_MAX:?}"));
    }
}

/// What a heartbeat says about all buckets together.
#[derive(Default)]
pub(crate) struct BucketReport {
    /// The latest error, with its age in ms. That of a failing bucket goes first.
    pub(crate) last_error: Option<(String, u64)>,
    pub(crate) failing: Vec<BucketFailure>,
    pub(crate) requests: S3Requests,
    pub(crate) upload_progress_count: u64,
}

/// The buckets that this node knows: the first one, and at most `ADDED_BUCKETS_MAX` others.
pub(crate) struct NodeBuckets {
    first: Arc<NodeBucket>,
    pub(crate) first_pinger: BucketPinger,
    added: Mutex<BTreeMap<BucketId, Arc<NodeBucket>>>,
    meta: MetaClient,
    core_count: usize,
    /// When the last call for the added buckets began. Held during such a call.
    asked_at: tokio::sync::Mutex<Option<Instant>>,
    /// The one silent bucket whose requests may keep their memory. Each of them holds the `Arc`.
    tolerated: Mutex<Weak<BucketId>>,
}

impl NodeBuckets {
    pub(crate) fn new(first: Bucket, meta: MetaClient, cores: u16) -> Self {
        let (added, asked_at, tolerated) = Default::default();
        let first_pinger = BucketPinger::new(&first);
        let core_count = usize::from(cores);
        Self {
            first: NodeBucket::new(first, core_count),
            first_pinger,
            added,
            meta,
            core_count,
            asked_at,
            tolerated,
        }
    }

    fn lock_added(&self) -> MutexGuard<'_, BTreeMap<BucketId, Arc<NodeBucket>>> {
        self.added.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the bucket of a key. `None`: the cluster has no such bucket, or its leader is away.
    pub(super) async fn bucket_of(&self, key: &str) -> Option<Arc<NodeBucket>> {
        let id = BucketId::of_key(key);
        if id == BucketId::FIRST {
            return Some(Arc::clone(&self.first));
        }
        if !self.lock_added().contains_key(&id) {
            self.ask_for_buckets(Duration::ZERO).await;
        }
        self.lock_added().get(&id).cloned()
    }

    /// Brings the table of added buckets up to date, unless another task has begun that at most
    /// `age_max` before this call.
    async fn ask_for_buckets(&self, age_max: Duration) {
        let wanted_at = Instant::now();
        let mut asked_at = self.asked_at.lock().await;
        if asked_at.is_some_and(|at| at + age_max > wanted_at) {
            return;
        }
        *asked_at = Some(Instant::now());
        let reply = self.meta.call(&Request::Node(NodeCall::Buckets), BUCKET_LIST_TIMEOUT).await;
        let Ok(Response::Node(Ok(NodeReply::Buckets(all)))) = reply else { return };
        let (mut added, first) = (self.lock_added(), &self.first.for_uploads);
        added.retain(|id, _| all.iter().any(|(listed, _)| listed == id));
        for (id, json) in all {
            match serde_json::from_str::<BucketConfig>(&json) {
                Ok(config) => {
                    added.entry(id).or_insert_with(|| {
                        NodeBucket::new(first.open_other(id, config), self.core_count)
                    });
                }
                Err(error) => tracing::warn!(%error, "a bucket's configuration is unreadable"),
            }
        }
    }

    /// Returns the right to keep waiting for a silent bucket, unless another one has it. A core has
    /// the memory to upload beside one silent bucket, but not beside any number of them. The first
    /// bucket takes the right over, so that no user's bucket can end its slow requests.
    fn tolerate(&self, bucket: &NodeBucket) -> Option<Arc<BucketId>> {
        let id = bucket.for_gets.id();
        let mut tolerated = self.tolerated.lock().unwrap_or_else(PoisonError::into_inner);
        let held = tolerated.upgrade().filter(|held| **held == id || id != BucketId::FIRST);
        let right = held.unwrap_or_else(|| Arc::new(id));
        *tolerated = Arc::downgrade(&right);
        if *right == id {
            return Some(right);
        }
        // Otherwise each further silent bucket would be found only when it has taken the memory.
        // The pings also notice this bucket's return.
        self.first.ping();
        self.lock_added().values().for_each(|bucket| bucket.ping());
        None
    }

    /// Runs an upload, unless it must give way because its bucket and another one are silent.
    pub(super) async fn upload_unless_giving_way(
        &self,
        bucket: &NodeBucket,
        upload: impl Future<Output = S3UploadOutcome>,
    ) -> S3UploadOutcome {
        let (mut upload, began_at) = (std::pin::pin!(upload), Instant::now());
        let url = || bucket.for_uploads.config().url();
        let mut may_be_sent = false;
        loop {
            let is_silent = !bucket.for_uploads.breaker().is_closed();
            let right = if is_silent { self.tolerate(bucket) } else { None };
            if is_silent && right.is_none() {
                return match may_be_sent {
                    true => S3UploadOutcome::Ambiguous,
                    false => S3UploadOutcome::Failed(format!("{} doesn't answer", url())),
                };
            }
            may_be_sent = true;
            if let Ok(outcome) = tokio::time::timeout(SILENCE_CHECK_INTERVAL, &mut upload).await {
                return outcome;
            }
            // On a slow link an upload gets no reply for long, but a ping does.
            if began_at.elapsed() >= SILENCE_MAX && !self.lock_added().is_empty() {
                bucket.ping();
            }
        }
    }

    /// Returns when a fetch must fail, because its bucket is silent and its buffer is needed for
    /// other buckets. One fetch of the tolerated bucket keeps waiting, and so notices its return.
    pub(super) async fn wait_until_fetch_must_give_way(&self, bucket: &NodeBucket) {
        let breaker = bucket.for_gets.breaker();
        while breaker.is_closed() || self.lock_added().is_empty() {
            tokio::time::sleep(SILENCE_MAX).await;
            if breaker.has_answered_within(SILENCE_MAX) {
                continue;
            }
            self.ask_for_buckets(BUCKET_LIST_AGE_MAX).await;
            if !self.lock_added().is_empty() {
                record_if_silent(&bucket.for_gets);
            }
        }
        if let Some(_right) = self.tolerate(bucket)
            && let Ok(_trial) = bucket.trial_permit.try_acquire()
        {
            std::future::pending().await
        }
    }

    pub(crate) fn report(&self) -> BucketReport {
        let added = self.lock_added();
        let all = || [&self.first].into_iter().chain(added.values()).map(|b| &b.for_uploads);
        let error_of = |bucket: &Bucket| {
            let (text, age_ms) = bucket.breaker().last_error_with_age_ms()?;
            Some((!bucket.breaker().is_failing(), age_ms, text))
        };
        let failure_of = |bucket: &Bucket| {
            let (works, age_ms, error) = error_of(bucket)?;
            (!works).then(|| BucketFailure { bucket: bucket.id(), error, age_ms })
        };
        BucketReport {
            last_error: all().filter_map(error_of).min().map(|(_, age_ms, text)| (text, age_ms)),
            failing: all().filter_map(failure_of).collect(),
            requests: self.first.for_uploads.request_counts(),
            upload_progress_count: all().map(Bucket::upload_progress_count).sum(),
        }
    }
}
