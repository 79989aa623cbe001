//! Deletes S3 objects that are no longer needed, and finds out the outcome of S3 requests that got
//! no reply (PROTOCOL R28–R33).
//!
//! This module has the loop over the keys. `deletes.rs` sends the deletes.
//!
//! An unanswered upload is checked with a HEAD, because its object would carry the request's random
//! nonce. If the object isn't there, the leader gives the request up. S3 may still execute the
//! request until its signature expires. The state machine makes such a late object harmless (R33).
//! It also asks for a final HEAD after the expiry (R32).
//!
//! If S3 enforces no precondition for a request, a late execution could do harm. So the leader must
//! wait until the request's signature has expired. To keep that wait short, an unconditional COPY
//! or DELETE gets a signature that expires in seconds. The leader regularly writes the remaining
//! time to the Raft log, so that a new leader needn't start the wait over.

use super::Flusher;
use super::checksums::are_checksums_obsolete;
use super::failures::FailureCause;
use super::order::Order;
use super::result::FlushResult;
use super::store::{UploadWithUnknownOutcome, is_precondition_enforced_by_s3};
use super::waiting_deletes::DeletePass;
use crate::base::StopSignal;
use crate::bucket::open::OpenBucket;
use ebb_bucket::{Etag, SHORT_LIVED_SIGNATURE_TTL};
use ebb_dataplane_protocol::BucketId;
use ebb_dataplane_protocol::control::PutPrecondition;
use ebb_metaplane_protocol::flush::{
    PendingS3KeyOp, PendingS3KeyOpKind, S3MutationResult, UnansweredS3RequestTtl, UploadMethod,
};
use ebb_metaplane_protocol::{Command, CommandReply, FsError, FsResult};
use ebb_namespace::FlushStage;
use ebb_voter::random_u128;
use futures::{FutureExt, Stream, StreamExt};
use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Maximum number of S3 keys that are read from the state machine at once, except by the loop
/// (`pending_keys_per_pass`).
const PENDING_S3_KEYS_PER_BATCH: usize = 200;
/// Outcomes of S3 requests that arrive within this time are committed in one Raft command.
const S3_RESULT_BATCHING_DELAY: Duration = Duration::from_millis(250);
/// After its signature has expired, a request that S3 has accepted may still run for this long. The
/// clocks of S3's servers may differ a little, too.
pub(super) const GRACE_AFTER_SIGNATURE_EXPIRY: Duration = Duration::from_secs(10);

/// Estimate of how long the cleanup loop takes to abort a multipart upload whose completion got no
/// reply. The leader waits this long before it checks that upload's outcome again.
const MULTIPART_ABORT_TIME_ESTIMATE: Duration = Duration::from_millis(200);

/// How often the leader writes to the Raft log for how much longer S3 may execute an unanswered
/// request. A new leader continues from that value, and so needn't wait for the request's whole
/// lifetime again.
const SIGNATURE_TTL_PERSIST_INTERVAL: Duration = Duration::from_secs(2);

/// Expiry timers for the S3 requests that got no reply and may still take effect, by each request's
/// random id. An entry is removed after the request's outcome has become known.
pub(crate) type UnansweredRequestsByNonce = HashMap<u128, UnansweredS3RequestTimer>;

/// Counts down the time until an unanswered S3 request has expired, so that S3 can no longer
/// execute it. The timer uses this leader's monotonic clock. The clocks of two leaders may differ,
/// so only durations go into the Raft log.
#[derive(Clone, Copy)]
pub(crate) struct UnansweredS3RequestTimer {
    started_at: Instant,
    /// For how long after `started_at` S3 may still apply the request.
    request_lifetime: Duration,
}

impl UnansweredS3RequestTimer {
    fn start_with_lifetime_ms(valid_ms: u64) -> Self {
        Self { started_at: Instant::now(), request_lifetime: Duration::from_millis(valid_ms) }
    }

    fn time_left(self) -> Duration {
        self.request_lifetime.saturating_sub(self.started_at.elapsed())
    }
}

/// The outcome of one S3 request, waiting to be committed to the Raft log.
pub(super) struct S3RequestOutcome {
    pub(super) request_nonce: u128,
    pub(super) result: S3MutationResult,
    /// Says for how much longer S3 may still apply this request. Set if S3's reply was lost, or
    /// with a time of 0 if the request has now expired. It is committed to the Raft log before
    /// `result`.
    pub(super) lost_reply_record: Option<UnansweredS3RequestTtl>,
}

impl Flusher {
    /// Cleans up after the previous Raft leader, before this leader changes the bucket. Records
    /// that the outcome of the previous leader's S3 requests is unknown. Aborts the flushes that
    /// hadn't reached their upload yet.
    ///
    /// Some requests may already have been recorded as unanswered. For each of those, returns a
    /// timer that runs until S3 can no longer execute the request.
    pub(crate) async fn recover_from_previous_leader(&self) -> FsResult<UnansweredRequestsByNonce> {
        // Wait until all earlier commands are applied, so that the scans below miss no S3 request
        // or flush. This empty command changes nothing, and serves as the barrier.
        //
        // Earlier commands can still be in flight if this same process was the leader before: it
        // stopped serving for lack of a majority, and now resumes in the same Raft term (R93).
        self.submit_command(Command::FlushAbort(Vec::new())).await?;
        let mut unanswered = UnansweredRequestsByNonce::default();
        let mut after: Option<String> = None;
        loop {
            let work = self
                .voter
                .read_local_state_then_yield(|r| {
                    r.pending_s3_key_ops(
                        after.as_deref(),
                        PENDING_S3_KEYS_PER_BATCH,
                        true,
                        ebb_voter::raft::clock::now(),
                    )
                })
                .await??;
            let Some(last) = work.last() else { break };
            after = Some(last.key.clone());
            let mut new = Vec::new();
            for w in work {
                let PendingS3KeyOpKind::Resolve { nonces, remaining_signature_ttl_ms, .. } = w.kind
                else {
                    continue;
                };
                match remaining_signature_ttl_ms {
                    Some(ms) => unanswered.extend(
                        nonces
                            .into_iter()
                            .map(|n| (n, UnansweredS3RequestTimer::start_with_lifetime_ms(ms))),
                    ),
                    None => new.extend(
                        nonces.into_iter().map(|n| self.make_lost_s3_reply_record(&w.key, n, None)),
                    ),
                }
            }
            self.persist_lost_s3_replies(new).await?;
        }
        let mut after = None;
        loop {
            let flushes = self
                .voter
                .read_local_state_then_yield(|r| {
                    r.flushes_in_progress(PENDING_S3_KEYS_PER_BATCH, after)
                })
                .await??;
            let Some(last) = flushes.last() else { return Ok(unanswered) };
            after = Some((last.dirtied_at, last.inode));
            let sealing = flushes.iter().filter(|d| matches!(d.stage, FlushStage::Sealing(_)));
            let inodes: Vec<_> = sealing.map(|d| d.inode).collect();
            if !inodes.is_empty() {
                self.submit_command(Command::FlushAbort(inodes)).await?;
            }
        }
    }

    /// Builds a Raft log record which says that an S3 write or delete got no reply, and for how
    /// many more ms S3 may still apply it. That time is the setting `request_valid_ms`, or
    /// `at_most_ms` if that is given and smaller.
    pub(crate) fn make_lost_s3_reply_record(
        &self,
        key: &str,
        request_nonce: u128,
        at_most_ms: Option<u64>,
    ) -> UnansweredS3RequestTtl {
        let remaining_signature_ttl_ms =
            self.request_valid_ms(key).min(at_most_ms.unwrap_or(u64::MAX));
        UnansweredS3RequestTtl { request_nonce, remaining_signature_ttl_ms }
    }

    /// For how long after it was sent the store that has `key` may execute a request.
    fn request_valid_ms(&self, key: &str) -> u64 {
        self.config.timings.request_valid_ms_at(self.bucket_of(key).config().store)
    }

    /// Records in the Raft log which S3 requests got no reply, and may still take effect. Uses a
    /// single command, because an S3 outage can cause thousands of such requests.
    pub(crate) async fn persist_lost_s3_replies(
        &self,
        unanswered: Vec<UnansweredS3RequestTtl>,
    ) -> FsResult<()> {
        if unanswered.is_empty() {
            return Ok(());
        }
        self.submit_command(Command::RecordLostReplies(unanswered)).await.map(drop)
    }

    /// Makes the leader send the pending S3 deletes at once, because a caller waits for them.
    /// They still wait for their turns (R280).
    pub(crate) fn trigger_s3_deletes_now(&self) {
        for bucket in self.bucket_manager.open_buckets() {
            bucket.are_deletes_urgent.store(true, Ordering::Release);
            bucket.key_ops_due.notify_one();
        }
    }

    /// The leader's loop that deletes a bucket's objects, and finds out whether S3 has executed the
    /// requests that got no reply. Runs until `stop`.
    pub(crate) async fn run_pending_s3_key_ops_loop(
        &self,
        bucket: &OpenBucket,
        stop: StopSignal,
        mut unanswered: UnansweredRequestsByNonce,
    ) {
        let (tick, mut pass) = (self.config.timings.idle_loop_interval(), DeletePass::default());
        while !stop.is_stopped_after_wakeup(&bucket.key_ops_due, tick).await {
            let is_awaited = bucket.are_deletes_urgent.swap(false, Ordering::AcqRel);
            if !self.bucket_manager.owns(bucket) {
                continue;
            }
            let work = async {
                self.begin_delete_pass(&mut pass, is_awaited)?;
                self.process_pending_s3_key_ops(bucket, &stop, &mut unanswered, &mut pass).await
            };
            if let Err(e) = work.await {
                tracing::debug!(error = %e, "working on S3 keys failed; retrying");
            }
            // Each command wakes this loop.
            if stop.is_stopped_after_sleep(pass.pause()).await {
                return;
            }
        }
    }

    async fn process_pending_s3_key_ops(
        &self,
        bucket: &OpenBucket,
        stop: &StopSignal,
        unanswered: &mut UnansweredRequestsByNonce,
        pass: &mut DeletePass,
    ) -> FsResult<()> {
        let failures = &self.flush_tracker.failures_by_s3_key;
        let mut after: Option<String> = None;
        let (mut failing, mut unanswered_nonces) = (HashSet::new(), HashSet::new());
        while !stop.is_set() {
            let mut work = self
                .voter
                .read_local_state_then_yield(|r| {
                    r.pending_s3_key_ops_of_bucket(
                        bucket.id(),
                        after.as_deref(),
                        self.pending_keys_per_pass(bucket),
                        ebb_voter::raft::clock::now(),
                    )
                })
                .await??;
            let Some(last) = work.last() else {
                if !pass.has_skipped {
                    pass.delayed_keys = self.report_deletes_blocked_by_puts(bucket.id())?;
                }
                failing.extend(pass.delayed_keys.iter().cloned());
                failures
                    .retain(|key| failing.contains(key) || BucketId::of_key(key) != bucket.id());
                unanswered.retain(|nonce, _| unanswered_nonces.contains(nonce));
                self.end_delete_pass(bucket.id(), pass);
                break;
            };
            after = Some(last.key.clone());
            let is_at_run = pass.cut_at_run(&mut work);
            let keys: Vec<String> = work.iter().map(|w| w.key.clone()).collect();
            for w in &work {
                if let PendingS3KeyOpKind::Resolve { nonces, .. } = &w.kind {
                    unanswered_nonces.extend(nonces.iter().copied());
                }
            }
            self.persist_remaining_signature_ttls(&work, unanswered).await?;
            work.retain(|w| !failures.is_in_backoff(&w.key, Instant::now()));
            let is_whole_page = work.len() == keys.len();
            self.retain_due_deletes(&mut work, is_whole_page, pass, Order::Keep)?;
            if is_at_run {
                after = pass.skip_run();
            }
            self.send_due_s3_deletes(&work).await?;
            self.check_dangling_request_outcomes(&work).await?;
            self.resolve_unanswered_s3_requests(work, unanswered).await?;
            failing.extend(keys.into_iter().filter(|key| failures.get(key).is_some()));
        }
        Ok(())
    }

    /// Sends pending S3 deletes now, for a caller that can't wait for
    /// [`Self::run_pending_s3_key_ops_loop`]. That loop may be stuck on a slow S3 request for
    /// another key.
    ///
    /// Reads up to [`PENDING_S3_KEYS_PER_BATCH`] pending keys, starting at `first`, and deletes
    /// those for which `which` returns true. They have no order.
    pub(crate) async fn send_matching_s3_deletes_now(
        &self,
        first: &str,
        which: impl Fn(&str) -> bool,
    ) -> FsResult<()> {
        let mut work = self.pending_key_ops_from(first).await?;
        work.retain(|w| BucketId::of_key(&w.key) == BucketId::of_key(first));
        work.retain(|w| which(&w.key) && self.may_delete_now(&w.key));
        self.send_due_s3_deletes(&work).await
    }

    /// Like [`Self::send_matching_s3_deletes_now`], for the next batch of the sorted `keys`,
    /// however many other pending keys lie between them. These deletes keep their order.
    pub(crate) async fn send_s3_deletes_now(&self, mut keys: Vec<String>) -> FsResult<()> {
        keys.retain(|key| self.may_delete_now(key));
        let bucket = keys.first().map(|key| BucketId::of_key(key));
        keys.retain(|key| Some(BucketId::of_key(key)) == bucket);
        let (mut work, mut rest) = (Vec::new(), keys.as_slice());
        while let Some(first) = rest.first().filter(|_| work.len() < PENDING_S3_KEYS_PER_BATCH) {
            let mut page = self.pending_key_ops_from(first).await?;
            let Some(last) = page.last() else { break };
            rest = &rest[rest.partition_point(|key| *key <= last.key).max(1)..];
            page.retain(|w| w.key >= *first && keys.binary_search(&w.key).is_ok());
            self.retain_due_deletes(&mut page, false, &mut DeletePass::awaited(), Order::Pull)?;
            work.append(&mut page);
        }
        self.send_due_s3_deletes(&work).await
    }

    async fn pending_key_ops_from(&self, first: &str) -> FsResult<Vec<PendingS3KeyOp>> {
        let after = crate::bucket::keys::start_after_to_include_key(first);
        let now = ebb_voter::raft::clock::now();
        let work = self.voter.read_local_state_then_yield(|r| {
            r.pending_s3_key_ops(Some(&after), PENDING_S3_KEYS_PER_BATCH, false, now)
        });
        work.await?
    }

    fn may_delete_now(&self, key: &str) -> bool {
        !self.flush_tracker.failures_by_s3_key.is_in_backoff(&key.to_owned(), Instant::now())
            && self.bucket_manager.owns(&self.bucket_of(key))
    }

    /// Makes `ebb status` show the S3 deletes that are postponed, by recording each as a transient
    /// failure. Returns their keys.
    ///
    /// A delete is postponed while S3 may still apply an unanswered PUT to the same key, because
    /// that PUT would bring the object back (R33).
    fn report_deletes_blocked_by_puts(&self, bucket: BucketId) -> FsResult<Vec<String>> {
        let delayed =
            self.read_state(|r| r.s3_keys_with_delayed_delete(bucket, PENDING_S3_KEYS_PER_BATCH))?;
        let now = ebb_voter::raft::clock::now();
        for (key, until) in &delayed {
            let seconds = until.0.saturating_sub(now.0).max(0) / 1_000_000_000 + 1;
            let why = format!(
                "its object is deleted in {seconds} s: until then S3 may still apply a PUT that got \
                 no reply, and the object would be back"
            );
            self.record_key_failure(key, FailureCause::Transient, why);
            self.flush_tracker.failures_by_s3_key.set_retry_deadline(key, Instant::now());
        }
        Ok(delayed.into_iter().map(|(key, _)| key).collect())
    }

    /// Returns how many S3 requests for deletes and lookups are in flight at most: half of the
    /// setting `concurrency`.
    pub(super) fn key_requests_in_flight_max(&self) -> usize {
        (self.config.bucket.concurrency / 2).max(1)
    }

    pub(super) fn record_key_failure(&self, key: &str, cause: FailureCause, why: String) {
        self.flush_tracker.failures_by_s3_key.record_failure(
            key.to_owned(),
            cause,
            why,
            Instant::now(),
        );
    }

    /// Commits the outcomes of S3 requests to the Raft log as they arrive, several in one command.
    pub(super) async fn commit_s3_request_outcomes(
        &self,
        outcomes: impl Stream<Item = S3RequestOutcome>,
    ) -> FsResult<()> {
        let (sender, mut ended) = tokio::sync::mpsc::unbounded_channel();
        // Keep polling the S3 requests while earlier results are committed to the Raft log. A
        // request that isn't polled may hold a lock that the Raft commit needs, which would
        // deadlock.
        let requests = outcomes.for_each(move |outcome| {
            drop(sender.send(outcome));
            std::future::ready(())
        });
        let commit = async move {
            while let Some(first) = ended.recv().await {
                let (mut some, until) =
                    (vec![first], tokio::time::Instant::now() + S3_RESULT_BATCHING_DELAY);
                while let Ok(Some(next)) = tokio::time::timeout_at(until, ended.recv()).await {
                    some.push(next);
                }
                self.persist_lost_s3_replies(
                    some.iter().filter_map(|o| o.lost_reply_record).collect(),
                )
                .await?;
                let results = some.into_iter().map(|o| (o.request_nonce, o.result)).collect();
                self.voter.submit(Command::KeyDone(results)).await?;
                // The S3 keys of the committed requests are no longer busy. Wake the flush loop,
                // because uploads may have been waiting for those keys.
                self.loop_wakeups.flush_due.notify_one();
            }
            Ok(())
        };
        tokio::try_join!(requests.map(Ok), commit).map(drop)
    }

    /// Checks whether S3 has executed requests that got no reply and were given up (R32). S3 can't
    /// execute a request after its signature has expired. So one last HEAD per key, sent after the
    /// expiry, finds any object that such a request has written.
    async fn check_dangling_request_outcomes(&self, work: &[PendingS3KeyOp]) -> FsResult<()> {
        let due: Vec<(String, u128)> = work
            .iter()
            .filter(|w| w.kind == PendingS3KeyOpKind::FinalCheck)
            .map(|w| (w.key.clone(), random_u128()))
            .collect();
        if due.is_empty() {
            return Ok(());
        }
        let nonces: HashMap<String, u128> = due.iter().cloned().collect();
        let reply = self.submit_server_command(Command::FinalCheckBegin(due)).await?;
        let CommandReply::Keys(begun) = reply else { return Ok(()) };
        let begun = begun.into_iter().filter_map(|key| Some((*nonces.get(&key)?, key)));
        let checks = futures::stream::iter(begun.collect::<Vec<_>>()).map(
            |(request_nonce, key)| async move {
                let result = match self.bucket_manager.head_object(&key).await {
                    Ok(Some(info)) => match self.identify_object_of_dangling_request(&key, &info) {
                        Ok(found) => {
                            found.map_or(S3MutationResult::Deleted, S3MutationResult::LateObject)
                        }
                        Err(e) => S3MutationResult::Failed(e.to_string()),
                    },
                    Ok(None) => S3MutationResult::Deleted,
                    // S3 will always refuse a HEAD of this key, so retrying is pointless. Report
                    // that no object was found. The leader then stops checking whether an
                    // unanswered request has written to this key.
                    Err(e) if e.is_permanent() => S3MutationResult::Deleted,
                    Err(e) => S3MutationResult::Failed(e.to_string()),
                };
                if let S3MutationResult::Failed(why) = &result {
                    self.record_key_failure(&key, FailureCause::Transient, why.clone());
                }
                S3RequestOutcome { request_nonce, result, lost_reply_record: None }
            },
        );
        self.commit_s3_request_outcomes(checks.buffer_unordered(self.key_requests_in_flight_max()))
            .await
    }

    /// Tracks how much longer S3 may apply each unanswered request. Starts a timer for each request
    /// that has none. Regularly writes the remaining times to the Raft log, so that a new leader
    /// needn't wait for the requests' whole lifetime again.
    async fn persist_remaining_signature_ttls(
        &self,
        work: &[PendingS3KeyOp],
        unanswered: &mut UnansweredRequestsByNonce,
    ) -> FsResult<()> {
        let mut shorter = Vec::new();
        for w in work {
            let PendingS3KeyOpKind::Resolve {
                nonces,
                inode,
                method,
                remaining_signature_ttl_ms: Some(logged_ms),
                ..
            } = &w.kind
            else {
                continue;
            };
            let Some(&request_nonce) = nonces.last() else { continue };
            let wait = unanswered
                .entry(request_nonce)
                .or_insert_with(|| UnansweredS3RequestTimer::start_with_lifetime_ms(*logged_ms));
            if self.must_wait_for_signature_expiry(&w.key, *method, &w.precondition) {
                wait.request_lifetime =
                    wait.request_lifetime.min(self.s3_request_lifetime_max(&w.key, *method));
                let left = wait.time_left();
                if left + SIGNATURE_TTL_PERSIST_INTERVAL <= Duration::from_millis(*logged_ms) {
                    let remaining_signature_ttl_ms = left.as_micros().div_ceil(1_000) as u64;
                    shorter
                        .push(UnansweredS3RequestTtl { request_nonce, remaining_signature_ttl_ms });
                }
            } else if inode.is_none()
                && self.late_delete_delay_max_ms(&w.key).is_some_and(|ms| ms < *logged_ms)
            {
                // This is a previous leader's delete. It was recorded with the usual time, because
                // the takeover doesn't wait for the probe of S3.
                let at_most_ms = self.late_delete_delay_max_ms(&w.key);
                shorter.push(self.make_lost_s3_reply_record(&w.key, request_nonce, at_most_ms));
            }
        }
        self.persist_lost_s3_replies(shorter).await
    }

    /// Whether an unanswered S3 request can be given up only after its signature has expired. That
    /// is so if neither of these stops S3 from applying the request late:
    ///
    /// - An If-Match or If-None-Match precondition that S3 enforces.
    /// - An abort, which is possible only for a multipart upload.
    fn must_wait_for_signature_expiry(
        &self,
        key: &str,
        method: Option<UploadMethod>,
        condition: &PutPrecondition,
    ) -> bool {
        !self.is_abortable_multipart_upload(key, method)
            && !is_precondition_enforced_by_s3(&self.capabilities_at(key), method, condition)
    }

    /// Whether `method` is a multipart upload, and an abort keeps its unanswered
    /// CompleteMultipartUpload from taking effect later (R97). That needs the right to abort, and a
    /// store whose abort is a fence (R235).
    fn is_abortable_multipart_upload(&self, key: &str, method: Option<UploadMethod>) -> bool {
        method == Some(UploadMethod::Multipart)
            && self.bucket_of(key).config().store.is_abort_a_fence()
            && !self.capabilities_at(key).abort_denied
    }

    /// Finds out whether S3 has applied the requests in `work` that got no reply, by sending a HEAD
    /// for each key. Commits the outcomes that are now certain to the Raft log.
    async fn resolve_unanswered_s3_requests(
        &self,
        work: Vec<PendingS3KeyOp>,
        unanswered: &UnansweredRequestsByNonce,
    ) -> FsResult<()> {
        let mut due = Vec::new();
        for w in work {
            let PendingS3KeyOpKind::Resolve { nonces, method, .. } = &w.kind else { continue };
            let Some((&nonce, wait)) = nonces.last().and_then(|n| unanswered.get_key_value(n))
            else {
                continue;
            };
            // `lands_for` is how much longer S3 may still apply the unanswered request. Compute it
            // before the HEAD that looks for the request's effect. If the time ran out only after
            // the HEAD was sent, S3 could have applied the request just after answering the HEAD.
            let lands_for = if self.is_abortable_multipart_upload(&w.key, *method) {
                Some(if self.has_open_multipart_upload(&w.key)? {
                    MULTIPART_ABORT_TIME_ESTIMATE
                } else {
                    Duration::ZERO
                })
            } else {
                self.must_wait_for_signature_expiry(&w.key, *method, &w.precondition)
                    .then(|| wait.time_left())
            };
            due.push(self.resolve_unanswered_s3_request(
                w,
                nonce,
                wait.started_at.elapsed(),
                lands_for,
            ));
        }
        let lookups =
            futures::stream::iter(due).buffer_unordered(self.key_requests_in_flight_max());
        self.commit_s3_request_outcomes(lookups.filter_map(std::future::ready)).await
    }

    /// Finds out with a HEAD whether S3 has applied a request that got no reply. Returns `None` if
    /// the outcome is still uncertain.
    ///
    /// `lands_for` is how much longer S3 may still apply the request. It is `None` if the request
    /// has a precondition that S3 enforces, which makes a late execution harmless.
    async fn resolve_unanswered_s3_request(
        &self,
        w: PendingS3KeyOp,
        request_nonce: u128,
        waited: Duration,
        lands_for: Option<Duration>,
    ) -> Option<S3RequestOutcome> {
        let found = match self.look_up_s3_request_outcome(&w).await {
            // An earlier write or delete got no reply, and now S3 refuses the HEAD that would show
            // its outcome. Go on as if the HEAD had found no trace of that request, so that the
            // request eventually counts as failed. The next write to the key then reports S3's
            // refusal.
            Err(FsError::S3Refused(_)) => Ok(S3MutationResult::Ambiguous),
            found => found,
        };
        // The previous leader may have sent a DELETE for the old checksums. A second one must wait
        // for its end, because only the checksums show that it may still come (R80).
        let checksum_wait = self
            .checksum_delete_lifetime(&w.key)
            .filter(|_| found.as_ref().is_ok_and(|r| are_checksums_obsolete(&w.precondition, r)))
            .and_then(|lifetime| lifetime.checked_sub(waited));
        let result = match (found, lands_for.max(checksum_wait)) {
            (Err(e), _) => {
                let why = format!("a request is in doubt: {e}");
                // A new leader has no failure of this upload yet, and needs one for R258.
                if let PendingS3KeyOpKind::Resolve { inode: Some(inode), .. } = w.kind {
                    self.record_flush_results(&[(inode, FlushResult::failed(why.clone()))]);
                }
                self.record_key_failure(&w.key, FailureCause::Transient, why);
                return None;
            }
            (Ok(stored @ S3MutationResult::Stored { .. }), _) if checksum_wait.is_none() => stored,
            // S3 may still apply the unanswered request, and no precondition would stop it from
            // undoing a newer change. So no other write or delete of this key may be sent until the
            // request's signature has expired.
            (_, Some(left)) if !left.is_zero() => {
                let why = format!(
                    "a request got no reply, and S3 may still apply it for {} s",
                    left.as_secs() + 1
                );
                self.record_key_failure(&w.key, FailureCause::Transient, why);
                self.flush_tracker
                    .failures_by_s3_key
                    .set_retry_deadline(&w.key, Instant::now() + left);
                return None;
            }
            // The HEAD shows no effect of the unanswered request, but the request may still be on
            // its way to S3. Treat the request as failed only after `resolve_after_ms` has passed.
            (Ok(S3MutationResult::Ambiguous), _) => {
                if waited < Duration::from_millis(self.config.timings.resolve_after_ms) {
                    return None;
                }
                S3MutationResult::Failed("it never arrived".into())
            }
            (Ok(result), _) => result,
        };
        self.delete_obsolete_checksums(&w.key, request_nonce, &w.precondition, &result).await;
        self.flush_tracker.failures_by_s3_key.forget(&w.key);
        if let PendingS3KeyOpKind::Resolve { inode: Some(inode), .. } = w.kind {
            self.flush_tracker.flush_failures.set_retry_deadline(&inode, Instant::now());
        }
        // If S3 can no longer apply the unanswered request, write a remaining time of zero to the
        // Raft log. The state machine then knows that this request can no longer change the object
        // (R33).
        let lost_reply = (lands_for == Some(Duration::ZERO))
            .then_some(UnansweredS3RequestTtl { request_nonce, remaining_signature_ttl_ms: 0 });
        Some(S3RequestOutcome { request_nonce, result, lost_reply_record: lost_reply })
    }

    /// Returns for how long after it was sent S3 may still apply a request. This matters if no
    /// precondition makes a late execution harmless.
    ///
    /// The time follows from the lifetime of the request's signature. A COPY or a DELETE (`method`
    /// is `None`) gets a much shorter lifetime, if the S3 server supports that.
    fn s3_request_lifetime_max(&self, key: &str, method: Option<UploadMethod>) -> Duration {
        let usual = Duration::from_millis(self.request_valid_ms(key));
        let is_short_lived = self.capabilities_at(key).short_lived_requests
            && matches!(method, None | Some(UploadMethod::Copy));
        if is_short_lived {
            usual.min(SHORT_LIVED_SIGNATURE_TTL + GRACE_AFTER_SIGNATURE_EXPIRY)
        } else {
            usual
        }
    }

    async fn look_up_s3_request_outcome(&self, w: &PendingS3KeyOp) -> FsResult<S3MutationResult> {
        let PendingS3KeyOpKind::Resolve { nonces: request_nonces, inode, length, .. } = &w.kind
        else {
            return Ok(S3MutationResult::Ambiguous);
        };
        if inode.is_none() {
            let expected = match &w.precondition {
                PutPrecondition::IfMatch(etag) => Some(Etag::new(etag)),
                _ => None,
            };
            return self.look_up_s3_delete_outcome(&w.key, expected.as_ref()).await;
        }
        let upload = UploadWithUnknownOutcome {
            s3_key: &w.key,
            request_nonces,
            object_bytes: *length,
            precondition: &w.precondition,
            was_refused_by_s3: false,
        };
        self.look_up_upload_outcome_in_s3(&upload).await
    }
}
