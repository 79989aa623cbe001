//! Work on S3 keys: deletes that are due, and requests whose outcome is in doubt (PROTOCOL §8).
//!
//! A DELETE is conditional on the object's etag, if the server supports that. A request in doubt is
//! looked up by its nonce, and given up if its object isn't there. Until its signature expires, the
//! state machine makes a late arrival harmless (R33), and afterwards it asks for a final check
//! (R32). A request without a condition that fences it is given up only after it has expired.
//! Therefore such a COPY or DELETE is short-lived: its signature expires in seconds. The remaining
//! time is logged now and then, so the wait doesn't begin anew with each leader.

use super::Flusher;
use super::failures::FailureCause;
use super::pace::DeleteThrottle;
use super::store::{UnresolvedUpload, has_enforced_condition};
use crate::base::{StopSignal, count, fs_error};
use crate::bucket::attributes;
use ebb_bucket::{ErrorKind, Etag, S3Error, SHORT_LIVED_TTL};
use ebb_dataplane_protocol::control::PutCondition;
use ebb_metaplane_protocol::flush::{AttemptResult, KeyWork, KeyWorkKind, LostReply, UploadMethod};
use ebb_metaplane_protocol::{Command, CommandReply, FsError, FsResult};
use ebb_namespace::FlushStage;
use ebb_voter::random;
use futures::{FutureExt, Stream, StreamExt};
use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Maximum number of S3 keys that are read from the state machine at once, and handled in one Raft
/// command.
const KEYS_PER_PAGE: usize = 200;
/// Maximum number of S3 requests in flight.
const S3_REQUESTS_IN_FLIGHT_MAX: usize = 32;
/// Outcomes of S3 requests that arrive within this time are committed in one Raft command.
const OUTCOME_BATCHING_DELAY: Duration = Duration::from_millis(250);
/// After its signature has expired, a request that S3 has accepted may still run for this long. The
/// clocks of S3's servers may differ a little, too.
const GRACE_AFTER_SIGNATURE_EXPIRY: Duration = Duration::from_secs(10);

/// The expected time until the sweep of abandoned multipart uploads has aborted an upload.
const EXPECTED_UPLOAD_ABORT_TIME: Duration = Duration::from_millis(200);

/// For an unanswered S3 request, the Raft log records how long S3 may still apply it. That
/// remaining time is logged again when it has shrunk by this much.
const TIME_LEFT_COMMIT_INTERVAL: Duration = Duration::from_secs(2);

/// The S3 requests that got no reply and may still take effect, by nonce. Each pass over the keys
/// drops the requests whose outcome has become known.
pub(crate) type UnansweredRequests = HashMap<u128, RequestExpiryTimer>;

/// This leader's timer for an unanswered S3 request that may still take effect. The timer uses the
/// monotonic clock. The clocks of two leaders may differ, so only durations go into the Raft log.
#[derive(Clone, Copy)]
pub(crate) struct RequestExpiryTimer {
    started_at: Instant,
    /// For how long, counted from the start of this wait, S3 may still apply the request.
    may_apply_for: Duration,
}

impl RequestExpiryTimer {
    fn begin(valid_ms: u64) -> Self {
        Self { started_at: Instant::now(), may_apply_for: Duration::from_millis(valid_ms) }
    }

    fn time_left(self) -> Duration {
        self.may_apply_for.saturating_sub(self.started_at.elapsed())
    }
}

/// The outcome of one S3 request, waiting to be committed to the Raft log.
struct S3RequestOutcome {
    nonce: u128,
    result: AttemptResult,
    /// Set if S3 may still apply the request, or to record that it no longer can. This is committed
    /// before `result`.
    late_arrival_record: Option<LostReply>,
}

/// The outcome of an attempt to delete an S3 object.
struct DeleteOutcome {
    result: AttemptResult,
    /// S3's reply to the DELETE was lost, so the request may still take effect.
    is_reply_lost: bool,
    cause: FailureCause,
}

impl DeleteOutcome {
    fn definite(result: AttemptResult) -> Self {
        Self { result, is_reply_lost: false, cause: FailureCause::Transient }
    }

    fn from_error(error: &S3Error) -> Self {
        let cause = if error.is_permanent() {
            FailureCause::RefusedChange
        } else {
            FailureCause::Transient
        };
        Self { cause, ..Self::definite(AttemptResult::Failed(error.to_string())) }
    }
}

impl Flusher {
    /// A new leader's first step: records that the outcome of the last leader's S3 requests is
    /// unknown, and aborts the flushes that were still sealing their files.
    pub(crate) async fn recover_from_previous_leader(&self) -> FsResult<UnansweredRequests> {
        // This empty command is a barrier: it changes nothing, and is applied after all earlier
        // commands. If this process leads again in the same term, its last commands may still be in
        // flight (R93).
        self.submit(Command::FlushAbort(Vec::new())).await?;
        let mut doubts = UnansweredRequests::default();
        let mut after: Option<String> = None;
        loop {
            let from = after.clone();
            let work = self
                .voter
                .step(|_, r| {
                    r.key_work(from.as_deref(), KEYS_PER_PAGE, true, ebb_voter::raft::clock::now())
                })
                .await
                .map_err(fs_error)??;
            let Some(last) = work.last() else { break };
            after = Some(last.key.clone());
            let mut new = Vec::new();
            for w in work {
                let KeyWorkKind::Resolve { nonces, valid_ms, .. } = w.kind else { continue };
                match valid_ms {
                    Some(ms) => doubts
                        .extend(nonces.into_iter().map(|n| (n, RequestExpiryTimer::begin(ms)))),
                    None => new.extend(
                        nonces.into_iter().map(|n| self.unanswered_request_record(n, None)),
                    ),
                }
            }
            self.commit_unanswered_requests(new).await?;
        }
        let mut after = None;
        loop {
            let flushes = self.voter.step(|_, r| r.flushes_in_progress(KEYS_PER_PAGE, after)).await;
            let flushes = flushes.map_err(fs_error)??;
            let Some(last) = flushes.last() else { return Ok(doubts) };
            after = Some((last.since, last.inode));
            let sealing = flushes.iter().filter(|d| matches!(d.stage, FlushStage::Sealing(_)));
            let inodes: Vec<_> = sealing.map(|d| d.inode).collect();
            if !inodes.is_empty() {
                self.submit(Command::FlushAbort(inodes)).await?;
            }
        }
    }

    /// Builds the record that the reply to an S3 write or delete was lost. S3 may still apply the
    /// request, but not after `at_most_ms`, if that is known.
    pub(crate) fn unanswered_request_record(
        &self,
        nonce: u128,
        at_most_ms: Option<u64>,
    ) -> LostReply {
        let valid_ms = self.config.timings.request_valid_ms.min(at_most_ms.unwrap_or(u64::MAX));
        LostReply { nonce, valid_ms }
    }

    /// Commits the records of unanswered S3 requests. All go into one Raft command, because an
    /// outage of S3 leaves thousands.
    pub(crate) async fn commit_unanswered_requests(&self, doubts: Vec<LostReply>) -> FsResult<()> {
        if doubts.is_empty() {
            return Ok(());
        }
        self.submit(Command::RecordLostReplies(doubts)).await.map(drop)
    }

    /// Makes the leader send the pending S3 deletes at once, because a caller waits for them.
    /// Normally deletes are delayed while clients are removing files.
    pub(crate) fn hurry_deletes(&self) {
        self.flushes.are_deletes_awaited.store(true, Ordering::Release);
        self.wakes.s3_key_work.notify_one();
    }

    /// The leader's loop that deletes S3 objects and resolves unanswered S3 requests, until `stop`.
    pub(crate) async fn run_deletes_and_lookups(
        &self,
        stop: StopSignal,
        mut doubts: UnansweredRequests,
    ) {
        let tick = self.config.timings.tick();
        let (mut removals, mut pause) = (DeleteThrottle::default(), tick);
        // The deletes that the previous leader has left begin at once. They don't wait until
        // clients stop removing files.
        self.hurry_deletes();
        while !stop.wait(&self.wakes.s3_key_work, pause).await {
            let is_awaited = self.flushes.are_deletes_awaited.swap(false, Ordering::AcqRel);
            let Ok(Ok(left)) = self.voter.peek(|_, r| r.pending_work()) else { continue };
            let held = removals.remaining_delay(left.pending_keys, is_awaited, Instant::now());
            pause = held.unwrap_or(tick);
            if held.is_some() || !self.objects.owns_bucket() {
                continue;
            }
            if let Err(e) = self.process_pending_keys(&stop, &mut doubts).await {
                tracing::debug!(error = %e, "working on S3 keys failed; retrying");
            }
        }
    }

    async fn process_pending_keys(
        &self,
        stop: &StopSignal,
        doubts: &mut UnansweredRequests,
    ) -> FsResult<()> {
        let failures = &self.flushes.key_failures;
        let mut after: Option<String> = None;
        let (mut failing, mut in_doubt) = (HashSet::new(), HashSet::new());
        while !stop.is_set() {
            let from = after.clone();
            let mut work = self
                .voter
                .step(|_, r| {
                    r.key_work(from.as_deref(), KEYS_PER_PAGE, false, ebb_voter::raft::clock::now())
                })
                .await
                .map_err(fs_error)??;
            let Some(last) = work.last() else {
                failing.extend(self.record_delayed_deletes()?);
                failures.retain(|key| failing.contains(key));
                doubts.retain(|nonce, _| in_doubt.contains(nonce));
                break;
            };
            after = Some(last.key.clone());
            let keys: Vec<String> = work.iter().map(|w| w.key.clone()).collect();
            for w in &work {
                if let KeyWorkKind::Resolve { nonces, .. } = &w.kind {
                    in_doubt.extend(nonces.iter().copied());
                }
            }
            self.commit_time_left(&work, doubts).await?;
            work.retain(|w| !failures.is_in_backoff(&w.key, Instant::now()));
            self.delete_keys(&work).await?;
            self.run_final_checks(&work).await?;
            self.resolve_keys(work, doubts).await?;
            failing.extend(keys.into_iter().filter(|key| failures.get(key).is_some()));
        }
        Ok(())
    }

    /// Sends one page of due deletes, from the key `first` on, if `which` accepts their keys.
    /// [`Self::run_deletes_and_lookups`] would send them, too, but may be waiting for S3's reply
    /// about another key.
    pub(crate) async fn delete_now(
        &self,
        first: &str,
        which: impl Fn(&str) -> bool,
    ) -> FsResult<()> {
        let after = format!("{}{}", crate::bucket::seen::key_before(first), char::MAX);
        let now = ebb_voter::raft::clock::now();
        let work =
            self.voter.step(|_, r| r.key_work(Some(&after), KEYS_PER_PAGE, false, now)).await;
        let mut work = work.map_err(fs_error)??;
        let failures = &self.flushes.key_failures;
        work.retain(|w| which(&w.key) && !failures.is_in_backoff(&w.key, Instant::now()));
        if self.objects.owns_bucket() { self.delete_keys(&work).await } else { Ok(()) }
    }

    /// Records, for the status, each delete that must wait because S3 may still apply an unanswered
    /// PUT to its key (R33). Returns those keys.
    fn record_delayed_deletes(&self) -> FsResult<Vec<String>> {
        let delayed =
            self.voter.peek(|_, r| r.delayed_deletes(KEYS_PER_PAGE)).map_err(fs_error)??;
        let now = ebb_voter::raft::clock::now();
        for (key, until) in &delayed {
            let seconds = until.0.saturating_sub(now.0).max(0) / 1_000_000_000 + 1;
            let why = format!(
                "its object is deleted in {seconds} s: until then S3 may still apply a PUT that got \
                 no reply, and the object would be back"
            );
            self.record_key_failure(key, FailureCause::Transient, why);
            self.flushes.key_failures.retry_no_later_than(key, Instant::now());
        }
        Ok(delayed.into_iter().map(|(key, _)| key).collect())
    }

    fn record_key_failure(&self, key: &str, cause: FailureCause, why: String) {
        self.flushes.key_failures.record_failure(key.to_owned(), cause, why, Instant::now());
    }

    async fn delete_keys(&self, work: &[KeyWork]) -> FsResult<()> {
        let due: Vec<(String, u128)> = work
            .iter()
            .filter(|w| w.kind == KeyWorkKind::Delete)
            .map(|w| (w.key.clone(), random()))
            .collect();
        if due.is_empty() {
            return Ok(());
        }
        let nonces: HashMap<String, u128> = due.iter().cloned().collect();
        let reply = self.submit_internal(Command::KeyBegin(due)).await?;
        let CommandReply::Keys(begun) = reply else { return Ok(()) };
        let begun: HashSet<String> = begun.into_iter().collect();
        let begun = work.iter().filter(|w| begun.contains(&w.key));
        let begun = begun.filter_map(|w| Some((w.clone(), *nonces.get(&w.key)?)));
        let deletes = futures::stream::iter(begun.collect::<Vec<_>>())
            .map(|(w, nonce)| self.send_recorded_delete(w, nonce));
        self.commit_outcomes(deletes.buffer_unordered(S3_REQUESTS_IN_FLIGHT_MAX)).await
    }

    /// Commits the outcomes of S3 requests to the Raft log as they arrive, several in one command.
    async fn commit_outcomes(
        &self,
        outcomes: impl Stream<Item = S3RequestOutcome>,
    ) -> FsResult<()> {
        let (sender, mut ended) = tokio::sync::mpsc::unbounded_channel();
        // The S3 requests must still be polled during a commit. A suspended request may hold a lock
        // that the commit needs, which would deadlock.
        let requests = outcomes.for_each(move |outcome| {
            drop(sender.send(outcome));
            std::future::ready(())
        });
        let commit = async move {
            while let Some(first) = ended.recv().await {
                let (mut some, until) =
                    (vec![first], tokio::time::Instant::now() + OUTCOME_BATCHING_DELAY);
                while let Ok(Some(next)) = tokio::time::timeout_at(until, ended.recv()).await {
                    some.push(next);
                }
                self.commit_unanswered_requests(
                    some.iter().filter_map(|o| o.late_arrival_record).collect(),
                )
                .await?;
                let results = some.into_iter().map(|o| (o.nonce, o.result)).collect();
                self.voter.submit(Command::KeyDone(results)).await.map_err(fs_error)?;
                // Flushes that waited for these keys can continue.
                self.wakes.flush_due.notify_one();
            }
            Ok(())
        };
        tokio::try_join!(requests.map(Ok), commit).map(drop)
    }

    /// Sends an S3 DELETE whose start is already in the Raft log, and returns its outcome.
    async fn send_recorded_delete(&self, w: KeyWork, nonce: u128) -> S3RequestOutcome {
        let DeleteOutcome { result, is_reply_lost: lost, cause } = self.delete_key(&w, nonce).await;
        match &result {
            AttemptResult::Deleted => {
                count(&self.counts.keys_deleted);
                self.flushes.key_failures.forget(&w.key);
                self.delete_old_checksums(&w.key, &w.condition).await;
            }
            AttemptResult::Failed(why) => {
                self.record_key_failure(&w.key, cause, format!("its object is not deleted: {why}"));
            }
            _ => {}
        }
        S3RequestOutcome {
            nonce,
            result,
            late_arrival_record: lost.then(|| self.unanswered_request_record(nonce, None)),
        }
    }

    /// Sends a last HEAD for each key whose unanswered requests have expired, to find any object
    /// that such a request has left behind (the final check, R32).
    async fn run_final_checks(&self, work: &[KeyWork]) -> FsResult<()> {
        let due: Vec<(String, u128)> = work
            .iter()
            .filter(|w| w.kind == KeyWorkKind::FinalCheck)
            .map(|w| (w.key.clone(), random()))
            .collect();
        if due.is_empty() {
            return Ok(());
        }
        let nonces: HashMap<String, u128> = due.iter().cloned().collect();
        let reply = self.submit_internal(Command::FinalCheckBegin(due)).await?;
        let CommandReply::Keys(begun) = reply else { return Ok(()) };
        let begun = begun.into_iter().filter_map(|key| Some((*nonces.get(&key)?, key)));
        let checks =
            futures::stream::iter(begun.collect::<Vec<_>>()).map(|(nonce, key)| async move {
                let result = match self.objects.head(&key).await {
                    Ok(Some(info)) => match self.find_abandoned_write(&key, &info) {
                        Ok(found) => {
                            found.map_or(AttemptResult::Deleted, AttemptResult::LateObject)
                        }
                        Err(e) => AttemptResult::Failed(e.to_string()),
                    },
                    Ok(None) => AttemptResult::Deleted,
                    // S3 will always refuse this HEAD, so a later check wouldn't tell more. The
                    // check ends as if the key had no object.
                    Err(e) if e.is_permanent() => AttemptResult::Deleted,
                    Err(e) => AttemptResult::Failed(e.to_string()),
                };
                if let AttemptResult::Failed(why) = &result {
                    self.record_key_failure(&key, FailureCause::Transient, why.clone());
                }
                S3RequestOutcome { nonce, result, late_arrival_record: None }
            });
        self.commit_outcomes(checks.buffer_unordered(S3_REQUESTS_IN_FLIGHT_MAX)).await
    }

    async fn delete_key(&self, w: &KeyWork, nonce: u128) -> DeleteOutcome {
        let PutCondition::IfMatch(etag) = &w.condition else {
            // Without a known etag nothing is deleted: the object may be another program's (I13).
            return DeleteOutcome::definite(AttemptResult::Deleted);
        };
        let expected = Etag::new(etag);
        let fenced = has_enforced_condition(&self.objects.conditions(), None, &w.condition);
        let deleted = if fenced {
            self.objects.bucket.delete(&w.key, Some(&expected)).await
        } else {
            // The server has no conditional DELETE, so check the etag first. Another program may
            // still write in between.
            match self.look_up_delete(&w.key, Some(&expected)).await {
                Ok(AttemptResult::Failed(_)) => {}
                Ok(settled) => return DeleteOutcome::definite(settled),
                Err(FsError::S3Refused(why)) => {
                    let failed = DeleteOutcome::definite(AttemptResult::Failed(why));
                    return DeleteOutcome { cause: FailureCause::RefusedChange, ..failed };
                }
                Err(e) => return DeleteOutcome::definite(AttemptResult::Failed(e.to_string())),
            }
            match self.bucket_for_unconditional_request(&w.key, nonce).await {
                Ok(bucket) => bucket.delete(&w.key, None).await,
                Err(why) => return DeleteOutcome::definite(AttemptResult::Failed(why)),
            }
        };
        let Err(e) = self.objects.s3_health.record_result(deleted) else {
            return DeleteOutcome::definite(AttemptResult::Deleted);
        };
        let result = match e.kind {
            ErrorKind::Ambiguous if !fenced => AttemptResult::Ambiguous,
            ErrorKind::PreconditionFailed | ErrorKind::Conflict | ErrorKind::Ambiguous => {
                let found = self.look_up_delete(&w.key, Some(&expected)).await;
                found.unwrap_or(AttemptResult::Ambiguous)
            }
            _ => return DeleteOutcome::from_error(&e),
        };
        DeleteOutcome { is_reply_lost: e.is_ambiguous(), ..DeleteOutcome::definite(result) }
    }

    /// Finds out with a HEAD whether a delete took effect. Returns `Failed` if the object is still
    /// there, unchanged.
    async fn look_up_delete(&self, key: &str, expected: Option<&Etag>) -> FsResult<AttemptResult> {
        let found =
            self.objects.head_known_object(key).await.map_err(|e| crate::bucket::fs_error(&e))?;
        let Some(info) = found else { return Ok(AttemptResult::Deleted) };
        if expected.is_none_or(|e| *e == info.etag) {
            return Ok(AttemptResult::Failed("the object is still there".into()));
        }
        if let Some(found) = self.find_abandoned_write(key, &info)? {
            return Ok(AttemptResult::LateObject(found));
        }
        Ok(AttemptResult::Foreign(
            attributes::describe_foreign_object(&self.objects.bucket, key, &info).await?,
        ))
    }

    /// Starts a timer for each new unanswered S3 request. Commits the remaining time of the older
    /// requests, so that the next leader needn't wait from the
    /// start.
    async fn commit_time_left(
        &self,
        work: &[KeyWork],
        doubts: &mut UnansweredRequests,
    ) -> FsResult<()> {
        let mut shorter = Vec::new();
        for w in work {
            let KeyWorkKind::Resolve { nonces, method, valid_ms: Some(logged_ms), .. } = &w.kind
            else {
                continue;
            };
            let Some(&nonce) = nonces.last() else { continue };
            let wait = doubts.entry(nonce).or_insert_with(|| RequestExpiryTimer::begin(*logged_ms));
            if self.waits_for_expiry(*method, &w.condition) {
                wait.may_apply_for = wait.may_apply_for.min(self.late_arrival_limit(*method));
                let left = wait.time_left();
                if left + TIME_LEFT_COMMIT_INTERVAL <= Duration::from_millis(*logged_ms) {
                    let valid_ms = left.as_micros().div_ceil(1_000) as u64;
                    shorter.push(LostReply { nonce, valid_ms });
                }
            }
        }
        self.commit_unanswered_requests(shorter).await
    }

    /// Whether the leader must wait for an unanswered request's signature to expire, because
    /// neither a condition nor an abort can keep S3 from applying the request.
    fn waits_for_expiry(&self, method: Option<UploadMethod>, condition: &PutCondition) -> bool {
        !self.can_be_aborted(method)
            && !has_enforced_condition(&self.objects.conditions(), method, condition)
    }

    /// Whether the request completes a multipart upload. Aborting the upload then keeps the request
    /// from taking effect, if the credentials allow aborts (R97).
    fn can_be_aborted(&self, method: Option<UploadMethod>) -> bool {
        method == Some(UploadMethod::Multipart) && !self.objects.conditions().abort_denied
    }

    /// Looks up in S3 the unanswered requests among `work`, and commits the outcomes that are now
    /// known.
    async fn resolve_keys(&self, work: Vec<KeyWork>, doubts: &UnansweredRequests) -> FsResult<()> {
        let mut due = Vec::new();
        for w in work {
            let KeyWorkKind::Resolve { nonces, method, .. } = &w.kind else { continue };
            let Some((&nonce, wait)) = nonces.last().and_then(|n| doubts.get_key_value(n)) else {
                continue;
            };
            // How long the request may still take effect is computed before the lookup in S3. Only
            // a lookup that begins after that time shows the request's final outcome.
            let lands_for = if self.can_be_aborted(*method) {
                Some(if self.has_upload(&w.key)? {
                    EXPECTED_UPLOAD_ABORT_TIME
                } else {
                    Duration::ZERO
                })
            } else {
                self.waits_for_expiry(*method, &w.condition).then(|| wait.time_left())
            };
            due.push(self.resolve_key(w, nonce, wait.started_at.elapsed(), lands_for));
        }
        let lookups = futures::stream::iter(due).buffer_unordered(S3_REQUESTS_IN_FLIGHT_MAX);
        self.commit_outcomes(lookups.filter_map(std::future::ready)).await
    }

    /// Looks up the outcome of one unanswered S3 request. `lands_for` is how long the request may
    /// still take effect, or `None` if its condition makes a late arrival harmless. Returns `None`
    /// if the outcome is still unknown.
    async fn resolve_key(
        &self,
        w: KeyWork,
        nonce: u128,
        waited: Duration,
        lands_for: Option<Duration>,
    ) -> Option<S3RequestOutcome> {
        let found = match self.look_up_request_outcome(&w).await {
            // If S3 refuses the lookup, the request is given up. The next request for the key
            // reports the refusal.
            Err(FsError::S3Refused(_)) => Ok(AttemptResult::Ambiguous),
            found => found,
        };
        let result = match (found, lands_for) {
            (Err(e), _) => {
                self.record_key_failure(
                    &w.key,
                    FailureCause::Transient,
                    format!("a request is in doubt: {e}"),
                );
                return None;
            }
            (Ok(stored @ AttemptResult::Stored { .. }), _) => stored,
            // The request has no condition that S3 enforces, so it takes effect whenever it
            // arrives. The key must wait until the request has expired.
            (_, Some(left)) if !left.is_zero() => {
                let why = format!(
                    "a request got no reply, and S3 may still apply it for {} s",
                    left.as_secs() + 1
                );
                self.record_key_failure(&w.key, FailureCause::Transient, why);
                self.flushes.key_failures.retry_no_later_than(&w.key, Instant::now() + left);
                return None;
            }
            // The key has no object from this request, but the request may still be in flight. It
            // is given up only after `resolve_after_ms`.
            (Ok(AttemptResult::Ambiguous), _) => {
                if waited < Duration::from_millis(self.config.timings.resolve_after_ms) {
                    return None;
                }
                AttemptResult::Failed("it never arrived".into())
            }
            (Ok(result), _) => result,
        };
        self.flushes.key_failures.forget(&w.key);
        if let KeyWorkKind::Resolve { inode: Some(inode), .. } = w.kind {
            self.flushes.failures.retry_no_later_than(&inode, Instant::now());
        }
        // The request has expired: nothing has to wait for it any more (R33).
        let doubt = (lands_for == Some(Duration::ZERO)).then_some(LostReply { nonce, valid_ms: 0 });
        Some(S3RequestOutcome { nonce, result, late_arrival_record: doubt })
    }

    /// Returns for how long after it was sent an S3 request without an enforced condition may take
    /// effect.
    fn late_arrival_limit(&self, method: Option<UploadMethod>) -> Duration {
        let usual = Duration::from_millis(self.config.timings.request_valid_ms);
        let is_short_lived = self.objects.conditions().short_lived_requests
            && matches!(method, None | Some(UploadMethod::Copy));
        if is_short_lived {
            usual.min(SHORT_LIVED_TTL + GRACE_AFTER_SIGNATURE_EXPIRY)
        } else {
            usual
        }
    }

    async fn look_up_request_outcome(&self, w: &KeyWork) -> FsResult<AttemptResult> {
        let KeyWorkKind::Resolve { nonces, inode, length, .. } = &w.kind else {
            return Ok(AttemptResult::Ambiguous);
        };
        if inode.is_none() {
            let expected = match &w.condition {
                PutCondition::IfMatch(etag) => Some(Etag::new(etag)),
                _ => None,
            };
            return self.look_up_delete(&w.key, expected.as_ref()).await;
        }
        let upload = UnresolvedUpload {
            key: &w.key,
            nonces,
            length: *length,
            condition: &w.condition,
            was_refused: false,
        };
        self.look_up_outcome(&upload).await
    }
}
