//! Tests an added bucket, and takes, checks and gives back its owner object (PROTOCOL R240, R241).
//!
//! The owner object of an added bucket names the bucket's id, and the first bucket whose user table
//! has that id. The first bucket's own owner object admits one cluster at a time. So a cluster that
//! wakes there finds the added buckets to be its own, even after a crash. One on a copy doesn't.

use super::open::{AddedBucketOwnership, OpenBucket, parse_bucket_config};
use super::own_objects::BucketOwnerObject;
use super::owner::{OWNER_OBJECT_REWRITE_INTERVAL, await_ownership_check, now_ms};
use super::{BucketManager, fs_error};
use crate::error::endpoint_for_display;
use ebb_bucket::probe::probe_s3_capabilities;
use ebb_bucket::{
    Bucket, BucketConfig, ErrorKind, ListRequest, Metadata, PROBE_PREFIX, S3Capabilities, S3Error,
    StoreKind, WritePrecondition,
};
use ebb_dataplane_protocol::{BucketId, crc32c_append};
use ebb_metaplane_protocol::buckets::{AddedBucket, BucketPhase};
use ebb_metaplane_protocol::user_table::UserTable;
use ebb_metaplane_protocol::{FsError, FsResult};
use ebb_namespace::BucketRecord;
use ebb_rpc::awake::{Instant, timeout_excluding_stalls};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long `ebb bucket add` waits for the bucket's first answer.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a shutdown or a removal tries to give a bucket back.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after an attempt to probe or to take a bucket has failed for a transient reason.
const ACQUIRE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often a leader looks whether the cluster owns its first bucket yet.
const FIRST_BUCKET_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often a leader looks for keys of the first bucket that an added bucket's directory hides.
const HIDDEN_KEY_CHECK_INTERVAL: Duration = Duration::from_secs(600);

impl BucketOwnerObject {
    fn describe(&self) -> String {
        let age_s = now_ms().saturating_sub(self.renewed_ms).max(0) / 1000;
        format!(
            "the cluster {} (last seen {age_s} s ago at {:?})",
            self.cluster.escape_debug(),
            self.place
        )
    }
}

impl OpenBucket {
    /// Fails if this is an added view of a past that the bucket doesn't have. Without versions, its
    /// listings would lack each file that was changed since. Asks only until it has succeeded once.
    pub(super) async fn check_added_view(&self) -> Result<(), S3Error> {
        let is_added_view = self.id() != BucketId::FIRST && self.config().at_unix_ms.is_some();
        if !is_added_view || self.capabilities.get().is_some() {
            return Ok(());
        }
        if let Err(e) = self.check_access().await {
            if e.kind == ErrorKind::Invalid {
                let _ = self.why_no_view.set(e.message.clone());
            }
            return Err(e);
        }
        let _ = self.capabilities.set(S3Capabilities::default());
        Ok(())
    }
}

/// Whether two configurations name one bucket, perhaps with different prefixes and endpoints.
fn has_same_name(a: &BucketConfig, b: &BucketConfig) -> bool {
    (a.store, &a.account, &a.bucket) == (b.store, &b.account, &b.bucket)
}

/// The error of `ebb bucket add` for a request that has failed.
fn error_of_new_bucket(e: &S3Error, config: &BucketConfig) -> FsError {
    let (url, endpoint) = (config.url(), endpoint_for_display(config));
    let credentials = match &config.credentials_name {
        Some(name) => format!("the servers' file of credentials {name:?}"),
        None => "the servers' own credentials, or give others with --credentials".to_owned(),
    };
    FsError::Invalid(match e.kind {
        ErrorKind::NoSuchBucket => {
            format!("{url} does not exist at {endpoint}: create it, or check --endpoint")
        }
        ErrorKind::Denied if e.op.is_mutation() => {
            format!("{e}. If these credentials may only read, use --read-only")
        }
        ErrorKind::Denied | ErrorKind::Credentials => format!(
            "the store at {endpoint} refuses access to the bucket: {e}; check the bucket's policy \
             and {credentials}. A bucket with Requester Pays needs --requester-pays"
        ),
        ErrorKind::Invalid if e.op.is_mutation() => {
            format!("{e}. Check --sse, --sse-kms-key-id and --storage-class")
        }
        // S3 answers a request for another region with 301 or 400.
        ErrorKind::Invalid if e.http_status.is_some() => {
            format!("{e}. Check --region and --endpoint")
        }
        _ if e.is_permanent() => e.to_string(),
        _ if config.store == StoreKind::Azure => format!(
            "{url} doesn't answer at {endpoint}: {e}. Check --endpoint, which ends with the \
             account for an emulator"
        ),
        _ => format!("{url} doesn't answer at {endpoint}: {e}. Check --endpoint and --region"),
    })
}

/// Checks the access to a new bucket. The outer error says that the bucket doesn't answer.
pub(crate) async fn first_answer_of(bucket: &Bucket) -> FsResult<Result<(), S3Error>> {
    let url = bucket.config().url();
    let answer = timeout_excluding_stalls(FIRST_ANSWER_TIMEOUT, bucket.check_access()).await;
    answer.map_err(|_| FsError::Invalid(format!("{url} doesn't answer: check --endpoint")))
}

impl BucketManager {
    /// See [`BucketOwnerObject::added_to`].
    fn first_bucket_url_and_endpoint_crc(&self) -> (String, u32) {
        let first = &self.config.bucket;
        let endpoint = first.endpoint.clone().or_else(|| std::env::var("AWS_ENDPOINT_URL").ok());
        (first.url(), crc32c_append(0, endpoint.unwrap_or_default().as_bytes()))
    }

    /// Whether the owner object of an added bucket names this cluster. The id isn't enough, because
    /// a copy of the first bucket has it, too. The voters of one Raft group may reach the first
    /// bucket through different endpoints.
    fn is_named_as_owner(&self, owner: &BucketOwnerObject, bucket: &OpenBucket) -> bool {
        let (our_url, our_crc) = self.first_bucket_url_and_endpoint_crc();
        owner.added_as == Some(bucket.id())
            && owner.added_to.as_ref().is_some_and(|(url, crc)| {
                *url == our_url && (*crc == our_crc || owner.group == self.voter.raft_group_name())
            })
    }

    /// Checks that a bucket can be added, and probes it. Changes nothing but test objects.
    pub(crate) async fn test_new_bucket(
        &self,
        bucket: &OpenBucket,
        table: &UserTable,
        steals: bool,
    ) -> FsResult<()> {
        let (config, url) = (bucket.config(), bucket.config().url());
        let failed = |e: S3Error| error_of_new_bucket(&e, config);
        let mut others = vec![("/".to_owned(), self.config.bucket.clone())];
        for other in table.buckets.iter().filter(|b| b.id != bucket.id() && !b.is_unverified) {
            others
                .push((format!("/{}", other.directory), parse_bucket_config(&other.config_json)?));
        }
        others.retain(|(_, other)| has_same_name(other, config));
        let is_same = |other: &BucketConfig| {
            (other.url(), &other.endpoint, other.at_unix_ms)
                == (config.url(), &config.endpoint, config.at_unix_ms)
        };
        if let Some((path, _)) = others.iter().find(|(_, other)| is_same(other)) {
            return Err(FsError::Invalid(format!("{url} is the bucket of {path} already")));
        }
        first_answer_of(bucket).await?.map_err(failed)?;
        if config.read_only {
            return Ok(());
        }
        self.check_no_overlap_with_own_buckets(bucket, &others).await?;
        if let Some((owner, _)) = bucket.read_owner_object().await.map_err(failed)?
            && !(steals || owner.asleep || self.is_named_as_owner(&owner, bucket))
        {
            return Err(FsError::Invalid(format!(
                "{url} belongs to {}: stop that one with `ebb down`, or use --read-only. If it is \
                 gone for good, use --steal-bucket",
                owner.describe()
            )));
        }
        self.probe_added_bucket(bucket).await.map_err(failed)
    }

    /// Whether a listing shows that a bucket has no key, as after a typing error in its prefix. The
    /// bucket may be another shard's.
    pub(crate) async fn is_known_to_be_empty(&self, entry: &AddedBucket) -> bool {
        let Ok(config) = self.config_of_added_bucket(entry) else { return false };
        let bucket = self.first_bucket.open_other(entry.id, config);
        let prefix = entry.id.key_root();
        let request = ListRequest { prefix, max_keys: Some(1), ..ListRequest::default() };
        let page = timeout_excluding_stalls(FIRST_ANSWER_TIMEOUT, bucket.list(&request)).await;
        matches!(page, Ok(Ok(page)) if page.objects.is_empty())
    }

    /// Fails if this cluster writes to a prefix that contains the new bucket's, or is contained in
    /// it. One object would then have two keys, and two requests in flight (R30). Endpoints have
    /// aliases, so a test object decides whether two buckets of the same name are one.
    async fn check_no_overlap_with_own_buckets(
        &self,
        bucket: &OpenBucket,
        same_named: &[(String, BucketConfig)],
    ) -> FsResult<()> {
        let config = bucket.config();
        for (path, other) in same_named.iter().filter(|(_, other)| !other.read_only) {
            let (inner, outer) = match (config.key_prefix(), other.key_prefix()) {
                (ours, theirs) if ours.starts_with(&theirs) => (config, other),
                (ours, theirs) if theirs.starts_with(&ours) => (other, config),
                _ => continue,
            };
            let is_same_store = other.endpoint == config.endpoint || {
                let found = self.finds_test_object(bucket.id(), inner, outer).await;
                found.map_err(|e| error_of_new_bucket(&e, config))?
            };
            if is_same_store {
                return Err(FsError::Invalid(format!(
                    "{} overlaps with {}, the bucket of {path}: use another prefix, or --read-only",
                    config.url(),
                    other.url()
                )));
            }
        }
        Ok(())
    }

    /// Whether an object that is written with `inner` is found with `outer`, whose prefix contains
    /// the other's. Each stays within its prefix, to which its credentials may be limited.
    async fn finds_test_object(
        &self,
        id: BucketId,
        inner: &BucketConfig,
        outer: &BucketConfig,
    ) -> Result<bool, S3Error> {
        let [writer, reader] =
            [inner, outer].map(|config| self.first_bucket.open_other(id, config.clone()));
        let name = format!("{PROBE_PREFIX}overlap-{:032x}", ebb_voter::random_u128());
        let between = inner.key_prefix().split_off(outer.key_prefix().len());
        let key = id.qualify_key(&name);
        writer.put(&key, Vec::<u8>::new(), &Metadata::new(), &WritePrecondition::None).await?;
        let found = reader.head(&id.qualify_key(&format!("{between}{name}"))).await;
        // The credentials may lack the right to delete.
        let _ = writer.delete(&key, None).await;
        found.map(|_| true).or_else(|e| if e.is_not_found() { Ok(false) } else { Err(e) })
    }

    async fn probe_added_bucket(&self, bucket: &OpenBucket) -> Result<(), S3Error> {
        bucket.check_added_view().await?;
        if bucket.capabilities.get().is_none() {
            let who = format!("server-{}-{}", self.config.node_id, self.config.shard);
            let found = match bucket.config().read_only {
                true => bucket.check_access().await.map(|()| S3Capabilities::default()),
                false => probe_s3_capabilities(bucket, &who).await,
            };
            let _ = bucket.capabilities.set(found?);
        }
        Ok(())
    }

    /// Takes a bucket for `ebb bucket add`, through the client that has tested it.
    pub(crate) async fn take_tested_bucket(
        &self,
        tested: &OpenBucket,
        steals: bool,
    ) -> FsResult<()> {
        self.take_added_bucket(tested, steals).await?;
        // A bucket that was lost needn't wait for its next check.
        let bucket = self.bucket_by_id(tested.id());
        let _alone = bucket.owner_object_lock.lock().await;
        if bucket.is_lost() {
            let ownership = tested.ownership.lock().clone();
            *bucket.ownership.lock() = ownership;
            bucket.flush_due.notify_one();
        }
        Ok(())
    }

    /// Makes the owner object of an added bucket name this cluster, unless another cluster has the
    /// bucket and `steals` is false. Writes only if the object is missing, asleep or old.
    async fn take_added_bucket(&self, bucket: &OpenBucket, steals: bool) -> FsResult<()> {
        let _alone = bucket.owner_object_lock.lock().await;
        let term = self.voter.leading_term();
        let found = bucket.read_owner_object().await.map_err(fs_error)?;
        let is_ours = |owner: &BucketOwnerObject| self.is_named_as_owner(owner, bucket);
        let is_current = |owner: &BucketOwnerObject| {
            u128::from(now_ms().abs_diff(owner.renewed_ms))
                < OWNER_OBJECT_REWRITE_INTERVAL.as_millis()
                && owner.group == self.voter.raft_group_name()
        };
        // Without conditional writes, a late write for a bucket that was removed may land here.
        let table = self.read_state(|r| r.user_table())?;
        let is_left_over = |owner: &BucketOwnerObject| {
            owner.group == self.voter.raft_group_name()
                && owner.added_as.is_some_and(|id| table.bucket_by_id(id).is_none())
        };
        match found.as_ref().map(|(owner, _)| owner).filter(|owner| !owner.asleep) {
            Some(owner) if is_ours(owner) && is_current(owner) => {}
            Some(owner) if !is_ours(owner) && !is_left_over(owner) && !steals => {
                // The text is kept with each failed flush, and the bucket's writer chooses it.
                let why = format!(
                    "{} belongs to {:.400}: stop that one with `ebb down`",
                    bucket.config().url(),
                    owner.describe()
                );
                *bucket.ownership.lock() = AddedBucketOwnership::Lost(why.clone());
                return Err(FsError::Invalid(why));
            }
            // The other cluster may still run, and will write its object again (R39).
            None if found.is_none() && bucket.is_lost() => {
                return Err(FsError::Invalid("another cluster had the bucket".into()));
            }
            _ => {
                // This read comes after that of the object. So a leader that was replaced can't
                // undo a later release, which always changes the object's etag.
                let record = self.voter.read(|r| r.bucket_record(bucket.id())).await;
                let is_wanted = record??.map(|record| record.phase);
                if is_wanted.is_none_or(|phase| phase == BucketPhase::Forgotten)
                    || !self.is_bucket_owner()
                {
                    return Err(ebb_namespace::retry_later_error("the bucket isn't ours to take"));
                }
                self.write_added_owner_object(bucket, found, false).await?;
            }
        }
        *bucket.ownership.lock() = term.map(AddedBucketOwnership::Owned).unwrap_or_default();
        Ok(())
    }

    /// Fails if a bucket probably couldn't be given back, because it refuses this cluster.
    pub(crate) async fn check_owner_object_is_readable(
        &self,
        bucket: &OpenBucket,
    ) -> Result<(), String> {
        let read = timeout_excluding_stalls(RELEASE_TIMEOUT, bucket.read_owner_object()).await;
        let read = read.map_err(|_| format!("{} doesn't answer", bucket.config().url()))?;
        read.map(drop).map_err(|e| e.to_string())
    }

    /// Marks the owner object of an added bucket as asleep, so that any cluster may take it.
    pub(crate) async fn release_added_bucket(&self, bucket: &OpenBucket) -> FsResult<()> {
        if bucket.config().read_only {
            return Ok(());
        }
        let release = async {
            let _alone = bucket.owner_object_lock.lock().await;
            *bucket.ownership.lock() = AddedBucketOwnership::Unknown;
            match bucket.read_owner_object().await.map_err(fs_error)? {
                Some(found) if self.is_named_as_owner(&found.0, bucket) => {
                    self.write_added_owner_object(bucket, Some(found), true).await
                }
                _ => Ok(()),
            }
        };
        let silent = || FsError::S3Unavailable(format!("{} doesn't answer", bucket.config().url()));
        timeout_excluding_stalls(RELEASE_TIMEOUT, release).await.unwrap_or_else(|_| Err(silent()))
    }

    async fn write_added_owner_object(
        &self,
        bucket: &OpenBucket,
        found: Option<(BucketOwnerObject, ebb_bucket::Etag)>,
        asleep: bool,
    ) -> FsResult<()> {
        let added_as = Some(bucket.id());
        // A cluster that had the bucket as its first one must see that it has changed hands.
        let (incarnation, n) = found.as_ref().map_or((1, 1), |(owner, _)| {
            let changes_hands = !self.is_named_as_owner(owner, bucket);
            (owner.incarnation.saturating_add(changes_hands.into()), owner.n.wrapping_add(1))
        });
        let added_to = Some(self.first_bucket_url_and_endpoint_crc());
        let first_version = self.new_owner_object(incarnation, ebb_voter::random_u128());
        let root = found.as_ref().and_then(|(owner, _)| owner.root.clone());
        let next = BucketOwnerObject { n, asleep, added_as, added_to, root, ..first_version };
        let expected = found.as_ref().map(|(_, etag)| etag);
        let swapped = bucket.compare_and_swap_owner_object(expected, next).await;
        match swapped.map_err(fs_error)? {
            Some(_) => Ok(()),
            None => Err(ebb_namespace::retry_later_error("the bucket's owner has just changed")),
        }
    }

    /// The leader's loop that probes and takes an added bucket, and then checks its owner. A bucket
    /// that is away, or has another owner, is tried again for ever.
    pub(crate) async fn run_added_bucket_upkeep(&self, bucket: &OpenBucket, record: &BucketRecord) {
        let directory = record.entry.directory.as_str();
        let mut hidden_key_checked_at: Option<Instant> = None;
        loop {
            while !self.is_bucket_owner() && !bucket.config().read_only {
                tokio::time::sleep(FIRST_BUCKET_POLL_INTERVAL).await;
            }
            if let Err(error) = self.check_added_bucket(bucket).await {
                tracing::debug!(directory, %error, "an added bucket isn't usable");
                let is_transient = !bucket.is_lost() && !matches!(error, FsError::S3Refused(_));
                if is_transient && !self.owns(bucket) {
                    tokio::time::sleep(ACQUIRE_RETRY_DELAY).await;
                    continue;
                }
            }
            if hidden_key_checked_at.is_none_or(|at| at.elapsed() >= HIDDEN_KEY_CHECK_INTERVAL)
                && self.first_bucket.breaker().is_closed()
                && let Ok(found) = self.first_bucket_key_below(directory).await
            {
                *bucket.hidden_key.lock() = found;
                hidden_key_checked_at = Some(Instant::now());
                // Where listings are enough for `stat`, nothing else gives the directory its owner.
                let _ = self.load_directory_attrs(record.dir).await;
            }
            self.wait_for_next_ownership_check(bucket).await;
        }
    }

    async fn check_added_bucket(&self, bucket: &OpenBucket) -> FsResult<()> {
        if let Err(e) = self.probe_added_bucket(bucket).await {
            bucket.breaker().record_failure(&format!("{e} (in {})", bucket.config().url()));
            return Err(fs_error(e));
        }
        if bucket.config().read_only {
            // Perhaps nothing else asks the bucket, which would then count as failing for ever.
            return match bucket.breaker().is_failing() {
                false => Ok(()),
                true => bucket.check_access().await.map_err(fs_error),
            };
        }
        if bucket.is_released.load(Ordering::Acquire)
            && self.read_state(|r| r.namespace_status())?.is_cluster_shutting_down
        {
            return Ok(());
        }
        bucket.is_released.store(false, Ordering::Release);
        let was_owned = self.owns(bucket);
        await_ownership_check(bucket, self.take_added_bucket(bucket, false)).await?;
        if !was_owned {
            bucket.flush_due.notify_one();
        }
        Ok(())
    }

    /// Stores this shard's link lists at the end of a shutdown, and gives back its added buckets. A
    /// bucket that doesn't answer has no unflushed change by now, and stays this cluster's.
    pub(crate) async fn release_added_buckets(&self) -> FsResult<()> {
        self.update_link_lists(|id| id == BucketId::FIRST).await?;
        let records = self.read_state(|r| r.bucket_records())?;
        let release = |id: BucketId| async move {
            let bucket = self.bucket_by_id(id);
            if let Err(error) = self.update_link_lists(|other| other == id).await {
                tracing::warn!(%error, "the bucket's list of hard links may be outdated");
            }
            bucket.is_released.store(true, Ordering::Release);
            if let Err(error) = self.release_added_bucket(&bucket).await {
                tracing::warn!(%error, "another cluster will need --steal-bucket for this bucket");
            }
        };
        let verified = records.iter().filter(|record| !record.entry.is_unverified);
        futures::future::join_all(verified.map(|record| release(record.entry.id))).await;
        Ok(())
    }

    /// Returns one key that the first bucket has below a top-level directory, except its marker.
    pub(crate) async fn first_bucket_key_below(&self, directory: &str) -> FsResult<Option<String>> {
        let prefix = format!("{directory}/");
        let request = ListRequest { prefix, max_keys: Some(2), ..ListRequest::default() };
        let page = tokio::select! {
            page = self.list_through_fair_queue(&request) => page,
            error = self.wait_until_s3_ping_fails(&self.first_bucket) => Err(error),
        };
        let mut keys = page.map_err(fs_error)?.objects.into_iter().map(|o| o.key);
        Ok(keys.find(|key| *key != request.prefix))
    }
}
