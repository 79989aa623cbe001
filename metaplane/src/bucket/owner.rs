//! Ensures that only one cluster at a time writes to a bucket (PROTOCOL R38, R39). The S3 object
//! `.ebb/owner` names the owning cluster, and is changed only by compare-and-swap. A leader whose
//! swap fails changes nothing in S3.
//!
//! - A clean shutdown sets `asleep` in the object. The next cluster may then take the bucket, and
//!   increments the object's `incarnation` number.
//! - A cluster refuses to start on a bucket whose owner hasn't shut down, unless `steal_bucket` is
//!   set.
//! - If another program deletes the object, the owning cluster writes it again.
//! - A read-only cluster owns nothing, and reads only the root's attributes there (R105).

use super::open::OpenBucket;
use super::own_objects::{BUCKET_OWNER_OBJECT_KEY, BucketOwnerObject};
use super::{BucketManager, fs_error};
use crate::base::StopSignal;
use crate::config::MetaConfig;
use crate::error::{MetaError, endpoint_for_display};
use ebb_bucket::{ErrorKind, Etag, S3Error};
use ebb_dataplane_protocol::{ClusterId, Incarnation, ProtocolChange, ProtocolVersion};
use ebb_metaplane_protocol::command::ShardCommand;
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use ebb_rpc::awake::Instant;
use ebb_voter::VoterError;
use ebb_voter::raft::clock::now;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;

/// How often the leader checks that the S3 object `.ebb/owner` still names this cluster as the
/// bucket's owner.
const OWNERSHIP_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The same interval for a bucket that gets no uploads until it answers again (R243).
const SILENT_BUCKET_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A check without a reply for this long counts as a failure, though the reply may still come.
const NO_REPLY_FAILURE_THRESHOLD: Duration = Duration::from_secs(3);
/// How often the S3 object `.ebb/owner`, which names the bucket's owning cluster, is rewritten
/// although nothing has changed. This is rare because, in a versioned bucket, each PUT leaves an
/// object version.
pub(super) const OWNER_OBJECT_REWRITE_INTERVAL: Duration = Duration::from_secs(600);
/// Pause between two checks whether a new leader has probed the S3 server, or has taken the bucket.
const FAILOVER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The pause before a new leader tries again to take ownership of the bucket.
const FAILOVER_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a call that writes to the bucket waits until a new leader has taken the bucket.
const FAILOVER_WAIT_MAX: Duration = Duration::from_secs(20);

/// The kind of write to `.ebb/owner`, the S3 object that names the bucket's owning cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BucketOwnershipUpdate {
    /// Confirms that this cluster still owns the bucket. Writes nothing if `.ebb/owner` says that
    /// the cluster has shut down, so that a renewal doesn't undo the shutdown.
    Renew,
    MarkShutDown,
    MarkRunning,
}

/// This leader's copy of the S3 object `.ebb/owner`, which names the cluster that owns the bucket.
/// Normally it is what the leader last wrote. A leader that is elected after a shutdown only reads
/// the object, and keeps what it read.
#[derive(Debug)]
struct CachedBucketOwnerObject {
    /// The Raft term in which this leader wrote or read `.ebb/owner` in S3. The cached object is
    /// valid only in that term, because each new leader rewrites the object.
    raft_term: u64,
    content: BucketOwnerObject,
    etag: Etag,
}

/// What this process knows about the bucket's owner object, `.ebb/owner`.
#[derive(Debug, Default)]
pub(crate) struct BucketOwnership {
    cached_owner_object: Mutex<Option<CachedBucketOwnerObject>>,
    /// Whether another cluster has taken the bucket. The flag stays set even if `.ebb/owner` is
    /// then deleted from S3: the other cluster may still run, so this cluster must not write that
    /// object again. The Raft log has the flag, too (R266).
    is_lost: AtomicBool,
}

impl BucketOwnership {
    /// Whether this leader, or an earlier one, has seen another cluster take the bucket.
    pub(crate) fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }
}

/// The message that users get after another cluster has taken the bucket
/// ([`BucketOwnership::is_lost`]).
pub(crate) const BUCKET_LOST_MESSAGE: &str = "another cluster took the bucket \
    (`.ebb/owner` there names it), \
    and this one doesn't own it any more. Its dirty files will never be stored: copy them out with \
    `ebb cp` now. Then `ebb down --keep` stops it for good";

/// The outcome of an attempt to renew this cluster's ownership of the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OwnershipRenewalOutcome {
    StillOwner,
    /// `.ebb/owner` still names this cluster. But S3 has executed an earlier leader's write late,
    /// over what this leader had written to the object. This leader must take ownership of the
    /// bucket again.
    ChangedByEarlierLeader,
    /// Another cluster owns the bucket.
    Lost,
    /// This leader hasn't read `.ebb/owner` from S3 in its present Raft term, so it has no
    /// ownership to renew yet.
    NotReadYet,
}

pub(super) fn now_ms() -> i64 {
    now().0 / 1_000_000
}

/// Derives from the clock the number that distinguishes a new read-only cluster from earlier
/// clusters on the same bucket (its incarnation).
///
/// With an equal number, a mount left over from the previous cluster could find its session and
/// inode ids reused. A normal cluster increments a counter in the bucket, which a read-only cluster
/// can't do.
fn cluster_incarnation_from_clock() -> Incarnation {
    Incarnation(1_024 + (now_ms() / 1_000).rem_euclid(3_072) as u16)
}

impl BucketManager {
    /// Replaces an object below `.ebb`. The write is conditional if the S3 server supports that, so
    /// that a request that S3 executes late can't overwrite a newer object.
    pub(crate) async fn replace_internal_s3_object(
        &self,
        key: &str,
        body: Vec<u8>,
    ) -> FsResult<()> {
        let found = self.head_object(key).await.map_err(fs_error)?;
        let swapped = self
            .first_bucket
            .compare_and_swap_internal_object(key, found.as_ref().map(|info| &info.etag), body)
            .await;
        swapped.map(drop).map_err(fs_error)
    }

    /// Takes ownership of the bucket by writing `.ebb/owner`. Retries for up to
    /// `s3_start_timeout_s`.
    ///
    /// Returns the cluster's incarnation, a counter that rises each time that a new cluster takes
    /// the bucket. `ours` is the incarnation that this server's state machine has stored, or `None`
    /// if the state machine is still empty.
    pub(crate) async fn acquire_bucket_ownership(
        &self,
        term: u64,
        ours: Option<Incarnation>,
        writer: u128,
    ) -> Result<Incarnation, MetaError> {
        let timeout = Duration::from_secs(self.config.s3_start_timeout_s);
        let begun = Instant::now();
        let mut pause = Duration::from_millis(100);
        loop {
            let error = match self.try_acquire_bucket_ownership(term, ours, writer).await {
                Ok(decided) => return decided,
                Err(e) => e,
            };
            if let Some(fatal) = MetaError::from_fatal_s3_error(&error, &self.config.bucket) {
                return Err(fatal);
            }
            if begun.elapsed() + pause > timeout {
                return Err(s3_down_error(&self.config, &error));
            }
            tracing::warn!(error = %error, "S3 is not available yet; trying again");
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(Duration::from_secs(5));
        }
    }

    /// Returns the first version of an owner object that names this cluster.
    pub(super) fn new_owner_object(&self, incarnation: u16, writer: u128) -> BucketOwnerObject {
        BucketOwnerObject {
            cluster_version: self.voter.cluster_version(),
            is_upgrade_held: self.is_upgrade_held(),
            cluster: self.cluster_id.to_string(),
            incarnation,
            n: 1,
            asleep: false,
            writer: format!("{writer:032x}"),
            renewed_ms: now_ms(),
            group: self.voter.raft_group_name(),
            place: format!("{}:{}", ebb_rpc::host::current().name(), self.config.dir.display()),
            added_as: None,
            added_to: None,
            root: None,
        }
    }

    fn is_upgrade_held(&self) -> bool {
        self.voter.read_local_state(|r| r.is_upgrade_held() == Ok(true)).unwrap_or(false)
    }

    /// Takes over a loss of the bucket from the log, before this leader serves. Returns whether the
    /// log has one.
    pub(crate) fn load_bucket_loss(&self) -> bool {
        let is_logged = self.read_state(|r| r.is_bucket_lost()) == Ok(true);
        self.ownership.is_lost.fetch_or(is_logged, Ordering::Relaxed);
        is_logged
    }

    /// Records whether another cluster has the bucket. Later leaders may not be able to find that
    /// out, because the new owner may have changed the bucket's keys.
    pub(crate) async fn record_bucket_loss(&self, is_lost: bool) {
        self.ownership.is_lost.store(is_lost, Ordering::Relaxed);
        if self.voter.cluster_version().has(ProtocolChange::BucketLossIsLogged)
            && self.read_state(|r| r.is_bucket_lost()) != Ok(is_lost)
            && let Err(error) = self.submit_server_command(Command::SetBucketLost(is_lost)).await
        {
            tracing::warn!(%error, "cannot log whether the bucket is lost");
        }
    }

    /// Returns the protocol version for a new cluster. `last_version` is that of the bucket's last
    /// cluster. Keeping it lets an operator return to the release that ran there, if that is the
    /// previous one.
    fn choose_initial_cluster_version(
        &self,
        last_version: Option<ProtocolVersion>,
    ) -> Result<ProtocolVersion, MetaError> {
        let programs = self.voter.voters().into_iter().filter_map(|voter| voter.program);
        let of_voters = programs.map(|p| p.versions.newest).fold(ProtocolVersion::NEWEST, Ord::min);
        let version = self.config.initial_cluster_version.max(last_version).unwrap_or(of_voters);
        let version = version.max(ProtocolVersion::OLDEST_PEER);
        version.check_stored().map_err(|e| MetaError::Config(format!("the bucket {e}")))
    }

    async fn try_acquire_bucket_ownership(
        &self,
        term: u64,
        ours: Option<Incarnation>,
        writer: u128,
    ) -> Result<Result<Incarnation, MetaError>, S3Error> {
        let cluster = self.cluster_id.to_string();
        let found = self.first_bucket.read_owner_object().await?;
        let mut next = self.new_owner_object(ours.map_or(1, |i| i.0), writer);
        next.root = self.root_attrs_to_store(found.as_ref().and_then(|(o, _)| o.root.as_ref()));
        if ours.is_none() {
            next.is_upgrade_held = found.as_ref().is_some_and(|(owner, _)| owner.is_upgrade_held);
            let last_version = found.as_ref().map(|(owner, _)| owner.cluster_version);
            match self.choose_initial_cluster_version(last_version) {
                Ok(version) => next.cluster_version = next.cluster_version.max(version),
                Err(fatal) => return Ok(Err(fatal)),
            }
        }
        let etag = match &found {
            None if self.ownership.is_lost() => return Ok(Err(MetaError::BucketLost)),
            None => None,
            Some((owner, etag)) => {
                // A cluster that has added this bucket is another one, even with the same key.
                let same = owner.cluster == cluster && owner.added_as.is_none();
                if !same && !owner.asleep && !self.config.steal_bucket {
                    let age = now_ms().saturating_sub(owner.renewed_ms).max(0) / 1000;
                    return Ok(Err(MetaError::Owned {
                        bucket: self.config.bucket.bucket.clone(),
                        owner: owner.cluster.clone(),
                        age: format!("{age} s ago at {:?}", owner.place),
                    }));
                }
                // If `.ebb/owner` names this cluster but the state machine is empty, the metadata
                // servers have lost their state. There is one harmless case: they stopped after
                // writing the object, before initialising the state machine. In that case the
                // object also names the present Raft group.
                let lost = same && ours.is_none() && owner.group != next.group;
                if lost && !owner.asleep && !self.config.steal_bucket {
                    let bucket = self.config.bucket.bucket.clone();
                    return Ok(Err(MetaError::LostGroup { bucket, dir: self.config.dir.clone() }));
                }
                next.n = owner.n.wrapping_add(1);
                // Incarnations begin again at 1 if the object is deleted. So after a loss, only
                // the Raft group tells this cluster from a later one with the same key.
                let same = same && (!self.ownership.is_lost() || owner.group == next.group);
                match ours {
                    // `.ebb/owner` has the same cluster id and incarnation (count of ownership
                    // changes) as the state machine. So no other cluster has taken the bucket since
                    // this one last wrote the object. Keep the incarnation.
                    Some(i) if same && owner.incarnation == i.0 => next.incarnation = i.0,
                    Some(i) => {
                        return Ok(Err(MetaError::OtherCluster {
                            dir: self.config.dir.clone(),
                            found: format!("{cluster} (incarnation {i})"),
                            wanted: format!(
                                "{} (incarnation {}), which owned the bucket last. To start from \
                                 the bucket, move the directory away. Keep it and the nodes' \
                                 directories: they may have the only copy of files that S3 lacks",
                                owner.cluster, owner.incarnation
                            ),
                        }));
                    }
                    None => {
                        if !owner.asleep {
                            tracing::warn!(
                                owner = owner.cluster,
                                "taking over a bucket whose cluster was not shut down: data that it \
                                 had not flushed is lost"
                            );
                        }
                        next.incarnation = owner.incarnation.saturating_add(1);
                    }
                }
                Some(etag)
            }
        };
        // A cluster that will refuse the user table must leave the bucket to its last owner.
        if ours.is_none()
            && let Err(refusal @ MetaError::Config(_)) = self.read_user_table().await
        {
            return Ok(Err(refusal));
        }
        let incarnation = Incarnation(next.incarnation);
        match self.first_bucket.compare_and_swap_owner_object(etag, next).await? {
            Some((content, etag)) => {
                *self.ownership.cached_owner_object.lock().await =
                    Some(CachedBucketOwnerObject { raft_term: term, content, etag });
                self.raft_term_of_bucket_ownership.store(term, Ordering::Release);
                Ok(Ok(incarnation))
            }
            // Another process wrote `.ebb/owner` first. This error makes the caller read that
            // object again and retry.
            None => Err(S3Error::new(
                ErrorKind::Conflict,
                ebb_bucket::Operation::Put,
                BUCKET_OWNER_OBJECT_KEY,
                "another process takes the bucket at the same time",
            )),
        }
    }

    /// Whether this leader has read or written the S3 object `.ebb/owner` in its present Raft term.
    pub(crate) async fn is_owner_object_cached_in_raft_term(&self) -> bool {
        let term = self.voter.leading_term();
        self.ownership
            .cached_owner_object
            .lock()
            .await
            .as_ref()
            .is_some_and(|h| Some(h.raft_term) == term)
    }

    /// Rewrites `.ebb/owner` after a change of the Raft leader, so that this new leader may write
    /// to the bucket. Retries until that succeeds. Returns `false` if this voter stops leading
    /// first, or if another cluster has taken the bucket.
    ///
    /// A loss ends if the object names this cluster again. It may have been a wrong setting of one
    /// server, and that must not strand the dirty data.
    async fn acquire_bucket_after_failover(&self, stop: &StopSignal) -> bool {
        loop {
            // Waits until the S3 server has been probed: how the owner object is written depends on
            // the conditional requests that the server supports.
            let pause = match self.first_bucket.capabilities.get() {
                None => FAILOVER_POLL_INTERVAL,
                Some(_) => match self.acquire_bucket_and_format_shard(false).await {
                    Ok(()) => {
                        self.record_bucket_loss(false).await;
                        return true;
                    }
                    Err(
                        MetaError::Owned { .. }
                        | MetaError::OtherCluster { .. }
                        | MetaError::BucketLost,
                    ) => {
                        self.raft_term_of_bucket_ownership.store(0, Ordering::Release);
                        self.record_bucket_loss(true).await;
                        tracing::error!("{BUCKET_LOST_MESSAGE}");
                        return false;
                    }
                    Err(e) => {
                        tracing::error!(error = %e, "the leader can't take ownership of the bucket");
                        FAILOVER_RETRY_DELAY
                    }
                },
            };
            if stop.is_stopped_after_sleep(pause).await {
                return false;
            }
        }
    }

    /// Waits while this leader is new and still takes the bucket, for at most
    /// [`FAILOVER_WAIT_MAX`].
    pub(crate) async fn wait_for_bucket_after_failover(&self) {
        let began = Instant::now();
        while !self.is_bucket_owner()
            && !self.ownership.is_lost()
            && !self.config.bucket.read_only
            && self.voter.leading_term().is_some()
            && began.elapsed() < FAILOVER_WAIT_MAX
        {
            tokio::time::sleep(FAILOVER_POLL_INTERVAL).await;
        }
    }

    /// The leader's loop that maintains `.ebb/owner`, the S3 object that names the bucket's owning
    /// cluster. A new leader first rewrites the object. The loop then checks periodically that no
    /// other cluster has taken the bucket.
    pub(crate) async fn run_ownership_renewal(&self, stop: StopSignal) {
        if self.config.bucket.read_only {
            return;
        }
        let mut has_owner_object =
            !self.ownership.is_lost() && self.is_owner_object_cached_in_raft_term().await;
        loop {
            if !has_owner_object && !self.acquire_bucket_after_failover(&stop).await {
                return;
            }
            has_owner_object = true;
            // Wakes the loops that need ownership of the bucket. Otherwise they would start only at
            // their next periodic check.
            self.loop_wakeups.command_applied.notify_one();
            self.loop_wakeups.flush_due.notify_one();
            let (bucket, wake) =
                (&self.first_bucket, &self.loop_wakeups.bucket_ownership_check_due);
            tokio::select! {
                biased;
                () = stop.0.cancelled() => return,
                () = wake.notified() => {}
                () = self.wait_for_next_ownership_check(bucket) => {}
            }
            let renewed = self.renew_bucket_ownership(BucketOwnershipUpdate::Renew);
            let renewed = await_ownership_check(bucket, renewed);
            match renewed.await {
                Ok(OwnershipRenewalOutcome::StillOwner) => {}
                Ok(
                    OwnershipRenewalOutcome::ChangedByEarlierLeader
                    | OwnershipRenewalOutcome::NotReadYet,
                ) => has_owner_object = false,
                Ok(OwnershipRenewalOutcome::Lost) => {
                    if self.raft_term_of_bucket_ownership.swap(0, Ordering::AcqRel) != 0 {
                        tracing::error!(
                            "another cluster took the bucket: this one stores nothing any more"
                        );
                    }
                    self.record_bucket_loss(true).await;
                }
                Err(error) => tracing::debug!(%error, "checking the bucket's owner failed"),
            }
        }
    }

    /// The loop of the other shards' leaders, which don't read the first bucket's owner object.
    /// While that bucket gets no uploads, nothing else may notice that it answers again (R243).
    pub(crate) async fn run_first_bucket_pings(&self, stop: StopSignal) {
        while !stop.is_stopped_after_sleep(SILENT_BUCKET_CHECK_INTERVAL).await {
            if self.must_give_way(&self.first_bucket) {
                // The circuit breaker records the outcome.
                let _ = self.head_object(BUCKET_OWNER_OBJECT_KEY).await;
            }
        }
    }

    /// Sleeps until a bucket's owner object is to be read again.
    pub(super) async fn wait_for_next_ownership_check(&self, bucket: &OpenBucket) {
        let began = Instant::now();
        loop {
            tokio::time::sleep(SILENT_BUCKET_CHECK_INTERVAL).await;
            if began.elapsed() + SILENT_BUCKET_CHECK_INTERVAL / 2 >= OWNERSHIP_CHECK_INTERVAL
                || self.must_give_way(bucket)
            {
                return;
            }
        }
    }

    /// Confirms that this cluster still owns the bucket, by rewriting the S3 object `.ebb/owner`
    /// with a compare-and-swap. For [`BucketOwnershipUpdate::Renew`] a HEAD is enough, if the
    /// object is unchanged and was written within [`OWNER_OBJECT_REWRITE_INTERVAL`].
    async fn renew_bucket_ownership(
        &self,
        update: BucketOwnershipUpdate,
    ) -> Result<OwnershipRenewalOutcome, S3Error> {
        let mut slot = self.ownership.cached_owner_object.lock().await;
        if self.ownership.is_lost() {
            return Ok(OwnershipRenewalOutcome::Lost);
        }
        let lead = self.voter.leading_term();
        let Some(held) = slot.as_mut().filter(|h| Some(h.raft_term) == lead) else {
            return Ok(OwnershipRenewalOutcome::NotReadYet);
        };
        if held.content.asleep && update == BucketOwnershipUpdate::Renew {
            return Ok(OwnershipRenewalOutcome::StillOwner);
        }
        let asleep = update == BucketOwnershipUpdate::MarkShutDown;
        let owner = &held.content;
        let next = BucketOwnerObject {
            n: owner.n.wrapping_add(1),
            asleep,
            cluster_version: owner.cluster_version.max(self.voter.cluster_version()),
            is_upgrade_held: self.is_upgrade_held(),
            renewed_ms: now_ms(),
            root: self.root_attrs_to_store(owner.root.as_ref()),
            ..owner.clone()
        };
        let age_ms = u128::from(now_ms().abs_diff(held.content.renewed_ms));
        if update == BucketOwnershipUpdate::Renew
            && (next.cluster_version, &next.root) == (owner.cluster_version, &owner.root)
            && age_ms < OWNER_OBJECT_REWRITE_INTERVAL.as_millis()
        {
            match self.first_bucket.head(BUCKET_OWNER_OBJECT_KEY).await {
                Ok(info) if info.etag == held.etag => {
                    return Ok(OwnershipRenewalOutcome::StillOwner);
                }
                Err(e) if e.is_transient() => return Err(e),
                // `.ebb/owner` has changed in S3, or can't be read. The compare-and-swap below
                // finds out whether this cluster still owns the bucket.
                _ => {}
            }
        }
        // The write of `.ebb/owner` below may get no reply, and still take effect later. Until
        // then, a HEAD would show the old etag, and wrongly suggest that nothing is changing. So
        // make the cached copy look very old. Later renewals then skip the HEAD, and write the
        // object until one write succeeds.
        held.content.renewed_ms = 0;
        let mut expected_etag = Some(held.etag.clone());
        let found = loop {
            if let Some((owner, etag)) = self
                .first_bucket
                .compare_and_swap_owner_object(expected_etag.as_ref(), next.clone())
                .await?
            {
                (held.content, held.etag) = (owner, etag);
                return Ok(OwnershipRenewalOutcome::StillOwner);
            }
            match self.first_bucket.read_owner_object().await? {
                Some(found) => break found,
                None if expected_etag.take().is_some() => {
                    tracing::warn!(
                        "another program deleted {BUCKET_OWNER_OBJECT_KEY}; writing it again"
                    );
                }
                None => {
                    let why = "another program deleted the object again";
                    return Err(S3Error::new(
                        ErrorKind::Conflict,
                        ebb_bucket::Operation::Put,
                        BUCKET_OWNER_OBJECT_KEY,
                        why,
                    ));
                }
            }
        };
        match found {
            // S3 has executed an earlier write of this process late. That write has left
            // `.ebb/owner` with the wrong value of `asleep`, which says whether the cluster has
            // shut down. So write the object again, expecting its new etag.
            (found, etag) if found.writer == held.content.writer && found.asleep != asleep => {
                (held.content.n, held.etag) = (found.n, etag);
                drop(slot);
                Box::pin(self.renew_bucket_ownership(update)).await
            }
            // This process wrote the current `.ebb/owner`, and only S3's reply was lost. So this
            // cluster still owns the bucket.
            (found, etag) if found.writer == held.content.writer => {
                (held.content, held.etag) = (found, etag);
                Ok(OwnershipRenewalOutcome::StillOwner)
            }
            (found, _)
                if found.cluster == held.content.cluster
                    && found.added_as.is_none()
                    && found.incarnation == held.content.incarnation =>
            {
                *slot = None;
                Ok(OwnershipRenewalOutcome::ChangedByEarlierLeader)
            }
            _ => {
                self.ownership.is_lost.store(true, Ordering::Relaxed);
                Ok(OwnershipRenewalOutcome::Lost)
            }
        }
    }

    /// Applies `update` to the S3 object `.ebb/owner`. Fails unless this leader still owns the
    /// bucket.
    async fn renew_bucket_ownership_or_fail(&self, update: BucketOwnershipUpdate) -> FsResult<()> {
        match self.renew_bucket_ownership(update).await {
            Ok(OwnershipRenewalOutcome::StillOwner) => Ok(()),
            Ok(
                OwnershipRenewalOutcome::NotReadYet
                | OwnershipRenewalOutcome::ChangedByEarlierLeader,
            ) => {
                self.loop_wakeups.bucket_ownership_check_due.notify_one();
                Err(ebb_namespace::retry_later_error("the new leader doesn't own the bucket yet"))
            }
            Ok(OwnershipRenewalOutcome::Lost) => Err(FsError::Io(BUCKET_LOST_MESSAGE.into())),
            Err(e) => Err(fs_error(e)),
        }
    }

    /// Writes `.ebb/owner` if it lacks a change of the root directory's attributes.
    pub(crate) async fn store_root_attrs(&self) -> FsResult<()> {
        let held = self.ownership.cached_owner_object.lock().await;
        let stored = held.as_ref().and_then(|held| held.content.root.clone());
        drop(held);
        if self.config.bucket.read_only
            || !self.shard.is_first_shard()
            || stored == self.root_attrs_to_store(stored.as_ref())
        {
            return Ok(());
        }
        self.renew_bucket_ownership_or_fail(BucketOwnershipUpdate::Renew).await
    }

    /// Records in the S3 object `.ebb/owner` that this cluster has shut down cleanly. The bucket
    /// then has everything that a new cluster needs, and a new cluster may take it.
    pub(crate) async fn record_shutdown_in_bucket(&self) -> FsResult<()> {
        self.renew_bucket_ownership_or_fail(BucketOwnershipUpdate::MarkShutDown).await?;
        self.raft_term_of_bucket_ownership.store(0, Ordering::Release);
        Ok(())
    }

    /// Records in the S3 object `.ebb/owner` that this cluster is running again, after a shutdown
    /// was cancelled.
    pub(crate) async fn mark_owner_object_running(&self) -> FsResult<()> {
        let term = self.voter.leading_term().unwrap_or(0);
        self.renew_bucket_ownership_or_fail(BucketOwnershipUpdate::MarkRunning).await?;
        self.raft_term_of_bucket_ownership.store(term, Ordering::Release);
        Ok(())
    }

    /// Whether the S3 object `.ebb/owner` says that this cluster has shut down. A leader that is
    /// elected during the shutdown must then not rewrite the object.
    async fn is_shutdown_recorded_in_bucket(
        &self,
        raft_term: u64,
        ours: Incarnation,
    ) -> Result<bool, S3Error> {
        let found = self.first_bucket.read_owner_object().await?;
        let cluster = self.cluster_id.to_string();
        let asleep =
            |o: &BucketOwnerObject| o.asleep && o.cluster == cluster && o.incarnation == ours.0;
        let Some((content, etag)) = found.filter(|(o, _)| asleep(o)) else { return Ok(false) };
        *self.ownership.cached_owner_object.lock().await =
            Some(CachedBucketOwnerObject { raft_term, content, etag });
        Ok(true)
    }

    /// Whether the log says that the cluster has taken its bucket, and hasn't begun to shut down.
    pub(crate) async fn is_cluster_awake(&self) -> Result<bool, MetaError> {
        let state = self.read_and_check_cluster_state().await?;
        Ok(state.is_some_and(|(.., is_shutting_down)| !is_shutting_down))
    }

    /// Returns the cluster's id, its incarnation, and whether it is shutting down, or `None` if the
    /// state machine is empty. Fails if the state doesn't match the configuration.
    async fn read_and_check_cluster_state(
        &self,
    ) -> Result<Option<(ClusterId, Incarnation, bool)>, MetaError> {
        let raft = |e: String| MetaError::from(VoterError::Raft(e));
        let read_only = self.config.bucket.read_only;
        let state = self
            .voter
            .read(|r| -> FsResult<_> {
                if !r.is_formatted()? {
                    return Ok(None);
                }
                let shard = r.shard()?;
                if shard != self.shard {
                    return Err(FsError::Invalid(format!(
                        "the cluster was made with {} metadata shards: the number can change only after `ebb down`",
                        shard.shard_count
                    )));
                }
                if r.is_cluster_read_only()? != read_only {
                    return Err(FsError::Invalid(format!(
                        "the cluster was made with read_only = {}, which can't change: use another directory for a new cluster",
                        !read_only
                    )));
                }
                Ok(Some((r.cluster_id()?, r.map_without_pgs()?.incarnation, r.namespace_status()?.is_cluster_shutting_down)))
            })
            .await
            .map_err(|e| raft(e.to_string()))?
            .map_err(|e| match e {
                FsError::Invalid(why) => MetaError::Config(why),
                e => raft(e.to_string()),
            })?;
        if let Some((cluster, ..)) = &state
            && *cluster != self.cluster_id
        {
            return Err(MetaError::OtherCluster {
                dir: self.config.dir.clone(),
                found: cluster.to_string(),
                wanted: self.cluster_id.to_string(),
            });
        }
        Ok(state)
    }

    /// Checks that the existing state, if any, belongs to this cluster. Then takes ownership of the
    /// bucket, unless the cluster is read-only, and initialises the state machine if it is empty.
    ///
    /// If the cluster was shutting down, `is_cluster_starting` decides what follows:
    /// - `true`: the server is starting, and the cluster resumes service.
    /// - `false`: this voter has replaced another leader, and the shutdown continues. If
    ///   `.ebb/owner` already records the shutdown, the object isn't changed.
    pub(crate) async fn acquire_bucket_and_format_shard(
        &self,
        is_cluster_starting: bool,
    ) -> Result<(), MetaError> {
        let raft = |e: String| MetaError::from(VoterError::Raft(e));
        let Some(term) = self.voter.leading_term() else {
            return Err(raft("another voter leads".into()));
        };
        let read_only = self.config.bucket.read_only;
        let state = self.read_and_check_cluster_state().await?;
        let ours = state.as_ref().map(|s| s.1);
        if let (Some((_, ours, true)), false) = (&state, is_cluster_starting)
            && self
                .is_shutdown_recorded_in_bucket(term, *ours)
                .await
                .map_err(|e| s3_down_error(&self.config, &e))?
        {
            return Ok(());
        }
        let incarnation = match read_only {
            true => ours.unwrap_or_else(cluster_incarnation_from_clock),
            false => self.acquire_bucket_ownership(term, ours, ebb_voter::random_u128()).await?,
        };
        match state {
            None => {
                let (table, table_version) = self.read_user_table().await?.unzip();
                let owner = self.ownership.cached_owner_object.lock().await;
                let owner_version = owner.as_ref().map(|held| held.content.cluster_version);
                let is_held = owner.as_ref().is_some_and(|held| held.content.is_upgrade_held);
                let root = owner.as_ref().and_then(|held| held.content.root.clone());
                drop(owner);
                let (access, root_xattrs) = self.settings_with_root(root).await?;
                if is_held || self.config.initial_upgrade_hold {
                    let hold = Command::HoldUpgrade(true);
                    self.submit_server_command(hold).await.map_err(|e| raft(e.to_string()))?;
                }
                let version =
                    self.choose_initial_cluster_version(owner_version.max(table_version))?;
                self.voter.raise_cluster_version(version).await.map_err(|e| raft(e.to_string()))?;
                let set_identity = Command::Shard(ShardCommand::SetShardIdentity(self.shard));
                self.submit_server_command(set_identity).await.map_err(|e| raft(e.to_string()))?;
                if let Some(table) = table.map(Box::new) {
                    let copy = Command::SetUserTable { user_table: table, after: None };
                    self.submit_server_command(copy).await.map_err(|e| raft(e.to_string()))?;
                }
                let format = Command::Format {
                    cluster: self.cluster_id,
                    pg_count: self
                        .config
                        .pg_count
                        .unwrap_or(ebb_dataplane_protocol::PgCount::DEFAULT_POOL_SIZE),
                    incarnation,
                    lists_root_from_s3: true,
                    access,
                    root_xattrs,
                };
                self.submit_server_command(format).await.map_err(|e| raft(e.to_string()))?;
            }
            Some((.., true)) if is_cluster_starting => {
                let up = Command::SetShutdown(false);
                self.submit_server_command(up).await.map_err(|e| raft(e.to_string()))?;
            }
            Some(_) => {}
        }
        if !read_only {
            self.spawn_delete_of_old_job_spills(incarnation);
        }
        Ok(())
    }
}

/// Awaits the periodic check of a bucket's owner object, however long it takes. Each time that the
/// check has had no reply for [`NO_REPLY_FAILURE_THRESHOLD`], the circuit breaker counts a failure.
pub(super) async fn await_ownership_check<T>(
    bucket: &OpenBucket,
    check: impl Future<Output = T>,
) -> T {
    let mut check = std::pin::pin!(check);
    loop {
        let timeout = NO_REPLY_FAILURE_THRESHOLD;
        if let Ok(answer) = ebb_rpc::awake::timeout_excluding_stalls(timeout, &mut check).await {
            return answer;
        }
        let (url, seconds) = (bucket.config().url(), timeout.as_secs());
        bucket.breaker().record_failure(&format!(
            "no answer to the renewal of .ebb/owner for {seconds} s in {url}"
        ));
    }
}

/// Builds the error that ends the server's start when S3 was unavailable for too long.
pub(crate) fn s3_down_error(config: &MetaConfig, e: &S3Error) -> MetaError {
    MetaError::S3Down {
        endpoint: endpoint_for_display(&config.bucket),
        why: e.to_string(),
        seconds: config.s3_start_timeout_s,
    }
}
