//! Deletes S3 objects that are no longer needed, and never another writer's (PROTOCOL R29, R217).
//!
//! How depends on what the S3 server supports:
//!
//! - If DeleteObjects checks each object's etag, many keys share one request.
//! - Otherwise each key gets a DELETE with If-Match.
//! - If the server ignores that too, a HEAD checks the etag just before each DELETE.
//!
//! In all cases each key has its own nonce in the Raft log, and its own outcome. Each
//! request has a short-lived signature, if the server supports that (R32).
//!
//! A delete is due some seconds after the removal, so that it doesn't compete with the program that
//! removes files. It also waits for earlier uploads (R280, `waiting_deletes.rs`).

use super::Flusher;
use super::failures::FailureCause;
use super::keys::S3RequestOutcome;
use super::order::{Blocker, Order, OrderCheck, Turn, is_reached};
use super::store::is_precondition_enforced_by_s3;
use super::waiting_deletes::DeletePass;
use crate::base::increment_counter;
use crate::bucket::fs_error;
use crate::bucket::open::OpenBucket;
use ebb_bucket::{ErrorKind, Etag, S3Error, fits_in_batch_delete};
use ebb_dataplane_protocol::bucket_key::object_key;
use ebb_dataplane_protocol::control::PutPrecondition;
use ebb_metaplane_protocol::flush::{
    LATE_PUT_EFFECT_DELAY_MAX_MS, PendingS3KeyOp, PendingS3KeyOpKind, S3MutationResult,
};
use ebb_metaplane_protocol::{Command, CommandReply, FsError, FsResult, UnixNanos};
use ebb_namespace::ChangeId;
use ebb_voter::raft::clock::now;
use ebb_voter::random_u128;
use futures::StreamExt;
use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;

/// Maximum number of deletes in one Raft command, and in one DeleteObjects request.
const DELETES_PER_BATCH_MAX: usize = 200;
/// Maximum number of DeleteObjects requests in flight.
const DELETE_BATCHES_IN_FLIGHT_MAX: usize = 5;
/// Fewer keys than this are deleted one by one, which takes no longer. A lost reply then leaves
/// only one key in doubt.
const DELETES_PER_BATCH_MIN: usize = 16;
/// A delete is due after `flush_after_ms`, or after this many ms if that is sooner.
const DELETE_DELAY_MS_MAX: u64 = 5_000;

/// What S3 has answered about the delete of one key.
type DeleteReply = Result<(), S3Error>;

/// The outcome of an attempt to delete an S3 object.
struct DeleteOutcome {
    s3_result: S3MutationResult,
    /// S3's reply to the DELETE was lost, so the request may still take effect.
    is_reply_lost: bool,
    cause_if_failed: FailureCause,
    /// The store's refusal, if the object is protected (R270).
    protection_error: Option<S3Error>,
}

impl DeleteOutcome {
    fn from_received_reply(s3_result: S3MutationResult) -> Self {
        Self {
            s3_result,
            is_reply_lost: false,
            cause_if_failed: FailureCause::Transient,
            protection_error: None,
        }
    }

    fn failed(cause_if_failed: FailureCause, why: String) -> Self {
        Self { cause_if_failed, ..Self::from_received_reply(S3MutationResult::Failed(why)) }
    }

    fn from_error(error: &S3Error) -> Self {
        let cause = if error.is_permanent() {
            FailureCause::RefusedChange
        } else {
            FailureCause::Transient
        };
        Self {
            protection_error: (error.kind == ErrorKind::Protected).then(|| error.clone()),
            ..Self::failed(cause, error.to_string())
        }
    }
}

impl Flusher {
    /// Returns how many pending keys to read at once. All of their deletes begin at once, while the
    /// etags that were read are still current.
    pub(super) fn pending_keys_per_pass(&self, bucket: &OpenBucket) -> usize {
        match bucket.probed_capabilities().delete_many_if_match {
            true => DELETE_BATCHES_IN_FLIGHT_MAX * DELETES_PER_BATCH_MAX,
            false => DELETES_PER_BATCH_MAX,
        }
    }

    /// Returns the time in ms within which S3 executes a delete, if it ever does. `None`: deletes
    /// have the usual signature. A delete's signature expires sooner than a PUT's, so a PUT's time
    /// leaves S3 enough for all keys of a batch.
    pub(super) fn late_delete_delay_max_ms(&self, key: &str) -> Option<u64> {
        let is_short_lived = self.capabilities_at(key).short_lived_requests;
        is_short_lived.then_some(LATE_PUT_EFFECT_DELAY_MAX_MS)
    }

    /// Removes from `work` the deletes that aren't due, or must wait for their turn.
    /// `is_whole_page` says whether `work` has all pending keys between its first and its last.
    pub(super) fn retain_due_deletes(
        &self,
        work: &mut Vec<PendingS3KeyOp>,
        is_whole_page: bool,
        pass: &mut DeletePass,
        order: Order,
    ) -> FsResult<()> {
        let delay_ns =
            self.config.timings.flush_after_ms.min(DELETE_DELAY_MS_MAX) as i64 * 1_000_000;
        // The deletes of one second become due together, and so share their requests.
        let step_ns = delay_ns.clamp(1, 1_000_000_000);
        let now = UnixNanos(now().0 / step_ns * step_ns);
        self.read_state(|r| {
            let mut check = OrderCheck::new(self, r, true);
            let (mut young_count, mut waiting) = (0, Vec::new());
            work.retain(|w| {
                let id = ChangeId::Delete(w.key.clone());
                let is_delete = w.kind == PendingS3KeyOpKind::Delete;
                let Some(change) = r.unstored_change(&id).ok().flatten().filter(|_| is_delete)
                else {
                    return true;
                };
                let is_due =
                    pass.is_awaited || is_reached(UnixNanos(change.last.0 + delay_ns), now);
                if r.is_delete_unordered(&w.key) == Ok(true)
                    || is_due && !matches!(check.turn_of(&id, order), Turn::After(_))
                {
                    return true;
                }
                match is_due {
                    true => {
                        let volume = Some(change.scope.clone()).filter(|at| r.is_volume_path(at));
                        waiting.push((change, volume));
                    }
                    false => young_count += 1,
                }
                false
            });
            let checked = u64::from(young_count) + (waiting.len() + work.len()) as u64;
            self.event_counters.deletes_checked.fetch_add(checked, Ordering::Relaxed);
            let is_all = is_whole_page && waiting.len() >= DELETES_PER_BATCH_MAX;
            pass.leave(young_count, waiting, is_all && young_count == 0 && work.is_empty());
            Ok(())
        })
    }

    /// Pulls the files for which the deletes of `keys` wait. Returns such a file for each key.
    pub(crate) fn pull_blockers_of_deletes(&self, keys: &[String]) -> Vec<Option<Blocker>> {
        let read = self.voter.read_local_state(|r| {
            let mut check = OrderCheck::new(self, r, false);
            let mut turn_of = |key| check.turn_of(&ChangeId::Delete(key), Order::PullUnlessBusy);
            Vec::from_iter(keys.iter().map(|key| match turn_of(key.clone()) {
                Turn::After(blocker) if r.is_delete_unordered(key) != Ok(true) => Some(blocker),
                _ => None,
            }))
        });
        let blockers = read.unwrap_or_default();
        if blockers.iter().any(Option::is_some) {
            self.loop_wakeups.flush_due.notify_one();
        }
        blockers
    }

    /// Sends the deletes among `work`, which are of one bucket, and commits their outcomes.
    pub(super) async fn send_due_s3_deletes(&self, work: &[PendingS3KeyOp]) -> FsResult<()> {
        let mut due = work.to_vec();
        due.retain(|w| w.kind == PendingS3KeyOpKind::Delete);
        let mut batches = Vec::new();
        for batch in due.chunks(DELETES_PER_BATCH_MAX) {
            batches.push(self.delete_batch(batch));
        }
        // Each batch runs to its end even if another fails, so that no logged delete is left
        // without an outcome.
        futures::future::join_all(batches).await.into_iter().collect()
    }

    async fn delete_batch(&self, batch: &[PendingS3KeyOp]) -> FsResult<()> {
        let due: Vec<(String, u128)> =
            batch.iter().map(|w| (w.key.clone(), random_u128())).collect();
        let reply = self.submit_server_command(Command::KeyBegin(due.clone())).await?;
        let CommandReply::Keys(begun_keys) = reply else { return Ok(()) };
        let begun_keys: HashSet<String> = begun_keys.into_iter().collect();
        let mut begun: Vec<(PendingS3KeyOp, u128)> =
            batch.iter().cloned().zip(due.into_iter().map(|(_, nonce)| nonce)).collect();
        begun.retain(|(w, _)| begun_keys.contains(&w.key));
        let mut replies = self.delete_with_one_request(&begun).await;
        let deletes = futures::stream::iter(begun).map(|(w, nonce)| {
            let reply = replies.remove(&w.key);
            self.send_s3_delete_and_track_result(w, nonce, reply)
        });
        let deletes = deletes.buffer_unordered(self.key_requests_in_flight_max());
        let mut protected = Vec::new();
        let deletes = deletes.map(|(outcome, refusal)| {
            protected.extend(refusal);
            outcome
        });
        self.commit_s3_request_outcomes(deletes).await?;
        self.take_back_deletes(protected).await
    }

    /// Deletes objects with one DeleteObjects request, if the server checks their etags there.
    /// Returns S3's reply for each key. A key without a reply still needs a DELETE of its own.
    async fn delete_with_one_request(
        &self,
        deletes: &[(PendingS3KeyOp, u128)],
    ) -> HashMap<String, DeleteReply> {
        let mut objects = Vec::new();
        for (w, _) in deletes {
            if let PutPrecondition::IfMatch(etag) = &w.precondition
                && fits_in_batch_delete(object_key(&w.key))
            {
                objects.push((w.key.as_str(), Etag::new(etag)));
            }
        }
        if objects.len() < DELETES_PER_BATCH_MIN
            || !self.capabilities_at(objects[0].0).delete_many_if_match
        {
            return HashMap::new();
        }
        // One key's check holds for all: a new leader marks each request of its predecessor as lost
        // before it gives up any of them.
        let (first, nonce) = &deletes[0];
        let Ok(bucket) = self.s3_client_with_short_signature_ttl(&first.key, *nonce).await else {
            return HashMap::new();
        };
        let replies = match bucket.delete_many(&objects).await {
            Ok(replies) => replies,
            Err(e) if e.is_ambiguous() || e.is_transient() => vec![Err(e); objects.len()],
            // S3 has refused the whole request. Single DELETEs show which keys it refuses.
            Err(_) => Vec::new(),
        };
        objects.into_iter().map(|(key, _)| key.to_owned()).zip(replies).collect()
    }

    /// Sends an S3 DELETE, and returns its outcome. The caller has already recorded the request in
    /// the Raft log, so that the next leader knows of it if this one dies.
    ///
    /// With `batch_reply`, the key was in a DeleteObjects request, and no DELETE is sent.
    /// If the object is protected, also returns its key and the store's refusal.
    async fn send_s3_delete_and_track_result(
        &self,
        w: PendingS3KeyOp,
        request_nonce: u128,
        batch_reply: Option<DeleteReply>,
    ) -> (S3RequestOutcome, Option<(String, S3Error)>) {
        let DeleteOutcome { s3_result, is_reply_lost: lost, cause_if_failed, protection_error } =
            self.delete_s3_object_if_unchanged(&w, request_nonce, batch_reply).await;
        match &s3_result {
            S3MutationResult::Deleted => {
                increment_counter(&self.event_counters.keys_deleted);
                increment_counter(&self.bucket_of(&w.key).deleted_count);
                self.flush_tracker.failures_by_s3_key.forget(&w.key);
                self.delete_obsolete_checksums(&w.key, request_nonce, &w.precondition, &s3_result)
                    .await;
            }
            S3MutationResult::Failed(why) if protection_error.is_none() => {
                self.record_key_failure(
                    &w.key,
                    cause_if_failed,
                    format!("its object is not deleted: {why}"),
                );
            }
            _ => {}
        }
        let outcome = S3RequestOutcome {
            request_nonce,
            result: s3_result,
            lost_reply_record: lost.then(|| {
                self.make_lost_s3_reply_record(
                    &w.key,
                    request_nonce,
                    self.late_delete_delay_max_ms(&w.key),
                )
            }),
        };
        (outcome, protection_error.map(|error| (w.key, error)))
    }

    async fn delete_s3_object_if_unchanged(
        &self,
        w: &PendingS3KeyOp,
        nonce: u128,
        batch_reply: Option<DeleteReply>,
    ) -> DeleteOutcome {
        let PutPrecondition::IfMatch(etag) = &w.precondition else {
            // No etag is known, so an object at this key may be another program's, and must not be
            // deleted (I13). Send no request, and report `Deleted` only to end the pending delete.
            return DeleteOutcome::from_received_reply(S3MutationResult::Deleted);
        };
        let expected = Etag::new(etag);
        let has_enforced_precondition =
            is_precondition_enforced_by_s3(&self.capabilities_at(&w.key), None, &w.precondition);
        let deleted = if let Some(reply) = batch_reply {
            reply
        } else {
            // If the server has no conditional DELETE, check the etag first. Another program may
            // still write in between.
            if !has_enforced_precondition {
                match self.look_up_s3_delete_outcome(&w.key, Some(&expected)).await {
                    Ok(S3MutationResult::Failed(_)) => {}
                    Ok(settled) => return DeleteOutcome::from_received_reply(settled),
                    Err(FsError::S3Refused(why)) => {
                        return DeleteOutcome::failed(FailureCause::RefusedChange, why);
                    }
                    Err(e) => return DeleteOutcome::failed(FailureCause::Transient, e.to_string()),
                }
            }
            let if_match = has_enforced_precondition.then_some(&expected);
            match self.s3_client_with_short_signature_ttl(&w.key, nonce).await {
                Ok(bucket) => bucket.delete(&w.key, if_match).await,
                Err(why) => return DeleteOutcome::failed(FailureCause::Transient, why),
            }
        };
        let Err(e) = deleted else {
            return DeleteOutcome::from_received_reply(S3MutationResult::Deleted);
        };
        let result = match e.kind {
            ErrorKind::Ambiguous if !has_enforced_precondition => S3MutationResult::Ambiguous,
            ErrorKind::PreconditionFailed | ErrorKind::Conflict | ErrorKind::Ambiguous => {
                let found = self.look_up_s3_delete_outcome(&w.key, Some(&expected)).await;
                found.unwrap_or(S3MutationResult::Ambiguous)
            }
            _ => return DeleteOutcome::from_error(&e),
        };
        DeleteOutcome {
            is_reply_lost: e.is_ambiguous(),
            ..DeleteOutcome::from_received_reply(result)
        }
    }

    /// Finds out with a HEAD whether a delete took effect. Returns `Failed` if the object is still
    /// there, unchanged.
    pub(super) async fn look_up_s3_delete_outcome(
        &self,
        key: &str,
        expected: Option<&Etag>,
    ) -> FsResult<S3MutationResult> {
        let found = self.bucket_manager.head_object_confirming_404(key).await.map_err(fs_error)?;
        let Some(info) = found else { return Ok(S3MutationResult::Deleted) };
        if expected.is_none_or(|e| *e == info.etag) {
            return Ok(S3MutationResult::Failed("the object is still there".into()));
        }
        if let Some(found) = self.identify_object_of_dangling_request(key, &info)? {
            return Ok(S3MutationResult::LateObject(found));
        }
        Ok(S3MutationResult::Foreign(self.bucket_manager.foreign_object(key, &info).await?))
    }
}
