//! Sends changes to the metadata plane, each exactly once (I7), and cancels them (R131).

use crate::Result;
use crate::base::error::ClientError;
use crate::connection::cluster::{ClusterClientState, pause_before_retry};
use crate::connection::waits::{WaitCause, WaitRecord};
use crate::journal::call::{
    Syscall, check_interrupt_before_modifying_fs, classify_non_idempotent_op,
};
use crate::journal::saved::MutationOrigin;
use crate::journal::sequence::UnansweredRequestGuard;
use crate::metadata_cache::own_changes::MutationCacheInvalidations;
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::{InodeId, RequestId, Sequence, SessionId};
use ebb_metaplane_protocol::lock::LockMode;
use ebb_metaplane_protocol::shards::shard_of_op;
use ebb_metaplane_protocol::{
    AdminCall, FsError, Op, OpReply, Query, Request, Response, RetryAfter, RetryReason,
};
use ebb_rpc::awake::Instant;
use std::sync::Arc;
use std::time::Duration;
use tracing::Instrument;

/// Pause before the client repeats a mutation that the metadata shards have sent in a circle. Each
/// attempt is a log entry in each of these shards.
const SHARD_CIRCLE_PAUSE_MS: u32 = 20;
/// The client's timeout for flushing a file of a write-through directory to S3. It is 7 days, so
/// that it never cuts off a large upload that is still progressing. If the upload stalls, the
/// metadata leader fails the request much earlier.
const SYNC_S3_FLUSH_TIMEOUT: Duration = Duration::from_secs(7 * 86_400);
/// While the client waits for the S3 flush of a write-through file, it checks at this interval that
/// the metadata plane still answers.
const SYNC_S3_FLUSH_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Pause before the client repeats its request to flush a file to S3 at an fsync or close in a
/// write-through directory. A retry is needed, for example, while the file moves between metadata
/// shards.
const SYNC_S3_FLUSH_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The options for sending one metadata mutation to the leader:
///
/// - `origin_for_crash_recovery`: what the mount's journal records about the request, for crash
///   recovery.
/// - `only_in_session_epoch`: identifies the session that must send the mutation. If set, the call
///   fails once that session has expired, and is not retried in a new session.
/// - `deadline`: when to stop retrying.
/// - `no_retry_reason`: normally the reply `Again` (retry later) causes a retry. If the reply has
///   this reason, the call fails with that reply instead.
#[derive(Clone, Copy)]
pub(crate) struct MutationSendOptions {
    pub(crate) origin_for_crash_recovery: MutationOrigin,
    pub(crate) only_in_session_epoch: Option<u64>,
    pub(crate) deadline: Instant,
    pub(crate) no_retry_reason: Option<&'static RetryReason>,
}

impl MutationSendOptions {
    /// The options of a mutation that is retried until `deadline`, and that no takeover looks for.
    pub(crate) fn new(only_in_session_epoch: Option<u64>, deadline: Instant) -> Self {
        let origin_for_crash_recovery = MutationOrigin::Repeatable;
        Self { origin_for_crash_recovery, only_in_session_epoch, deadline, no_retry_reason: None }
    }
}

/// Pause before a release of locks or handles is repeated.
const RELEASE_RETRY_DELAY: Duration = Duration::from_secs(1);

impl ClusterClientState {
    /// Sends `op`, which releases locks or handles of the session with this `epoch`.
    ///
    /// If the cluster is unavailable, or the token has expired, the release is repeated in the
    /// background for as long as the session lives. Otherwise other clients would wait for ever.
    pub(crate) async fn release_at_leader(self: &Arc<Self>, op: Op, epoch: u64) {
        let must_repeat = |e: ClientError| e.is_outage() || e.is_auth_or_version_error();
        if !self.mutate_metadata(op.clone(), Some(epoch)).await.is_err_and(must_repeat) {
            return;
        }
        let cluster = Arc::downgrade(self);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(RELEASE_RETRY_DELAY).await;
                let Some(cluster) = cluster.upgrade().filter(|c| !c.session.is_closed()) else {
                    return;
                };
                if !cluster.mutate_metadata(op.clone(), Some(epoch)).await.is_err_and(must_repeat) {
                    return;
                }
            }
        });
    }

    /// Sends a metadata mutation to the leader, with retries, so that it is applied exactly once
    /// (I7). Returns the reply, and the epoch of the session in which the mutation was applied.
    ///
    /// After the reply `Again` (retry later), the mutation is normally resent with the same
    /// sequence number, because it may already be applied. For example, the leader delays its reply
    /// to a truncate until the data nodes have applied the truncate (R14).
    ///
    /// If the session has expired, the mutation is resent in a new session. But if a reply was lost
    /// and the mutation is not safe to repeat, the call fails with `OutcomeLost`. A caller whose
    /// mutation names a handle of the current session sets `only_in_session_epoch`, to get an
    /// error instead of a resend.
    pub(crate) async fn mutate_metadata(
        &self,
        op: Op,
        only_in_session_epoch: Option<u64>,
    ) -> Result<(OpReply, u64)> {
        let how = MutationSendOptions::new(only_in_session_epoch, self.new_call_deadline());
        self.mutate_metadata_with(op, how).await
    }

    /// Like [`Self::mutate_metadata`], for several requests that share one deadline, or with other
    /// options. The leader applies the mutation at most once.
    #[boxed]
    pub(crate) async fn mutate_metadata_with(
        &self,
        op: Op,
        mut how: MutationSendOptions,
    ) -> Result<(OpReply, u64)> {
        let effect = classify_non_idempotent_op(&op);
        let locks = matches!(&op, Op::Lock { lock, .. } if lock.mode != LockMode::Unlock);
        let Some(call) = Syscall::current().filter(|_| effect.is_some() || locks) else {
            return self.send_mutation(&mut None, &op, how).await;
        };
        how.origin_for_crash_recovery = effect.map_or(how.origin_for_crash_recovery, |effect| {
            MutationOrigin::Syscall(call.id(), effect)
        });
        let (session, epoch) = self.session.id_and_epoch();
        let earlier = call.with_resent_syscall_progress(|earlier| {
            let at = earlier.mutations.iter().position(|made| Some(made.modified) == effect)?;
            Some(earlier.mutations.remove(at).sequence_guard)
        });
        let mut sequence_guard = match earlier {
            None => {
                check_interrupt_before_modifying_fs()?;
                None
            }
            Some(None) => {
                return Err(ClientError::OutcomeLost(RequestId::without_sequence(session)));
            }
            Some(sequence_guard) => {
                how.only_in_session_epoch = Some(epoch);
                sequence_guard
            }
        };
        let sent = tokio::select! {
            biased;
            result = self.send_mutation(&mut sequence_guard, &op, how) => Some(result),
            () = call.interrupted() => None,
        };
        let sequence = sequence_guard.as_ref().map(UnansweredRequestGuard::request_sequence);
        let result = match (sent, sequence) {
            (Some(result), _) => result,
            (None, None) => Err(ClientError::Interrupted),
            (None, Some(sequence)) => {
                match self.cancel_mutation(session, sequence, how.deadline).await {
                    Ok(Some(_)) => self.send_mutation(&mut sequence_guard, &op, how).await,
                    Ok(None) => Err(ClientError::Interrupted),
                    Err(e) => Err(e),
                }
            }
        };
        if let Some(sequence_guard) = sequence_guard.filter(|_| effect.is_some()) {
            call.pin_request_sequence(sequence_guard);
        }
        result
    }

    /// Asks the metadata leader to flush a file to S3, and waits until the bucket has all writes
    /// that were reported to the leader. This is for the fsync or close of a file in a
    /// write-through directory. The wait lasts as long as the upload, provided that the metadata
    /// plane keeps answering.
    pub(crate) async fn flush_to_s3_and_wait(&self, inode: InodeId) -> Result<()> {
        let request = Request::Admin(AdminCall::Store { inode });
        let wait = WaitRecord::new(self, inode);
        wait.set(WaitCause::S3, None);
        let liveness_poll = async {
            loop {
                tokio::time::sleep(SYNC_S3_FLUSH_POLL_INTERVAL).await;
                self.query(Query::IsWriteThrough(inode)).await?;
            }
        };
        let flush = async {
            let mut outage_deadline = None;
            loop {
                let sent = std::time::Instant::now();
                let called = self.meta_client.call(&request, SYNC_S3_FLUSH_TIMEOUT).await;
                self.request_counters.write_through_s3_flushes.record_request(sent, 0);
                match called?.into_admin()? {
                    Err(FsError::Again { .. } | FsError::Elsewhere { .. }) => {
                        tokio::time::sleep(SYNC_S3_FLUSH_RETRY_DELAY).await;
                    }
                    Err(outage @ FsError::S3Unavailable(_)) => {
                        let deadline = *outage_deadline.get_or_insert(self.new_call_deadline());
                        pause_before_retry(deadline, outage).await?;
                    }
                    reply => return Ok(reply.map(drop)?),
                }
            }
        };
        Box::pin(async {
            tokio::select! { end = flush => end, end = liveness_poll => end }
        })
        .await
    }

    /// Cancels the metadata mutation with this sequence number (R131). Returns `None` if the
    /// mutation was not applied, and never will be. Otherwise returns the mutation's reply.
    ///
    /// Don't answer a system call with that reply: it may arrive while other clients still have the
    /// old state cached. Resend the mutation instead, which waits for those clients.
    #[boxed]
    pub(crate) async fn cancel_mutation(
        &self,
        session: SessionId,
        sequence: Sequence,
        deadline: Instant,
    ) -> Result<Option<OpReply>> {
        let mut made = None;
        for shard in 0..self.meta_client.shard_count() {
            let request = Request::Mutate {
                session,
                sequence,
                lowest_unanswered_sequence: self
                    .metadata_request_sequences
                    .lowest_unanswered_sequence(),
                op: Op::Cancel { shard },
                dropped_from_cache: Vec::new(),
                recall_exempt: Vec::new(),
            };
            let leader = self.meta_client.client_for_shard(shard);
            let reply = loop {
                let reply = match leader.call(&request, deadline.time_remaining()).await? {
                    Response::Leased(reply, _) => Ok(reply),
                    response => response.into_op()?,
                };
                match reply {
                    Err(e @ (FsError::Again { .. } | FsError::ShuttingDown)) => {
                        pause_before_retry(deadline, e).await?;
                    }
                    Err(e @ FsError::SessionExpired) => return Err(e.into()),
                    reply => break reply.ok(),
                }
            };
            made = made.or(reply);
        }
        Ok(made)
    }

    /// Sends a metadata mutation, with retries, until the leader has applied or refused it.
    ///
    /// `sequence_guard` holds the request's sequence number. If it is `None`, the mutation gets a
    /// number when it is first sent, and not while it waits for the queue: the leader keeps all
    /// replies after the lowest unanswered number, and refuses mutations when it keeps too many.
    /// A retry may replace the number.
    pub(crate) async fn send_mutation(
        &self,
        sequence_guard: &mut Option<UnansweredRequestGuard>,
        op: &Op,
        how: MutationSendOptions,
    ) -> Result<(OpReply, u64)> {
        if let Some(refusal) = self
            .synthetic_dir_table
            .as_ref()
            .and_then(|synthetic| synthetic.error_if_op_modifies_synthetic_dir(op))
        {
            return Err(refusal.into());
        }
        let mut pending = self.queue().begin_mutation(op, how.deadline).await?;
        let mut unanswered_request = None;
        let sent = self.retry_mutation_until_final_reply(
            sequence_guard,
            op,
            how,
            &mut pending.cache_invalidations,
            &mut unanswered_request,
        );
        let result = sent.await;
        pending.is_outcome_known = result.is_ok() || unanswered_request.is_none();
        result
    }

    /// Runs the retry loop of [`Self::send_mutation`]. Sets `unanswered_request` to the request's
    /// id if an attempt got no reply, and so may have been applied.
    #[boxed]
    pub(crate) async fn retry_mutation_until_final_reply(
        &self,
        sequence_guard: &mut Option<UnansweredRequestGuard>,
        op: &Op,
        how: MutationSendOptions,
        cache_invalidations: &mut MutationCacheInvalidations,
        unanswered_request: &mut Option<RequestId>,
    ) -> Result<(OpReply, u64)> {
        let MutationSendOptions {
            origin_for_crash_recovery: purpose,
            only_in_session_epoch,
            mut deadline,
            no_retry_reason: reason,
        } = how;
        // Record the request's start before the wait for the queued changes below. The client may
        // queue another change during that wait, and the reply would then be outdated. The metadata
        // cache rejects such a reply, because the change came after the recorded start.
        let asked = self.metadata_cache.mark_request_start();
        // Send the client's queued changes first, so that the leader applies all changes in order.
        // Wait for them only here, not before each retry. A change batch that was queued later may
        // be blocked until this mutation has its reply, so a retry that waited for the batch would
        // deadlock (R19).
        if op.effects().is_repeatable_in_new_session || matches!(op, Op::Batch(_) | Op::Stage(_)) {
            let read_inodes = match op {
                Op::Open { inode, open } if !open.write => Some(std::slice::from_ref(inode)),
                // No change of a file with a handle is queued. A release that waited for data
                // nodes would make its file look like an open log, which has no order (R282).
                Op::Regrant { .. } | Op::Release { .. } => Some(&[][..]),
                _ => None,
            };
            let shard = shard_of_op(op, self.meta_client.shard_count());
            self.queue().wait_for_queued_batches(Some(shard), read_inodes, deadline).await?;
        } else {
            self.queue().sync_before(op, deadline).await?;
        }
        let sequences = &self.metadata_request_sequences;
        loop {
            let (session, epoch) = self.session.id_and_epoch();
            if only_in_session_epoch.is_some_and(|wanted| wanted != epoch) {
                return Err(FsError::SessionExpired.into());
            }
            let allocate =
                || sequences.allocate_and_record_in_journal(purpose, self.journal.as_ref());
            let sequence = sequence_guard.get_or_insert_with(allocate).request_sequence();
            let MutationCacheInvalidations { dropped_cache_leases, recall_exemptions } =
                &*cache_invalidations;
            let lowest_unanswered_sequence = sequences.lowest_unanswered_sequence();
            debug_assert!(
                lowest_unanswered_sequence <= sequence,
                "principle 3: a request lets the leader forget its own reply"
            );
            let request = Request::Mutate {
                session,
                sequence,
                lowest_unanswered_sequence,
                op: op.clone(),
                dropped_from_cache: dropped_cache_leases.iter().map(|l| l.to_wire()).collect(),
                recall_exempt: recall_exemptions.iter().map(|e| e.to_wire()).collect(),
            };
            let id = RequestId(session, sequence);
            let span = tracing::debug_span!(target: RequestId::LOG_TARGET, "mutate", request = %id);
            tracing::debug!(target: RequestId::LOG_TARGET, parent: &span, ?op, "sent");
            let sent = std::time::Instant::now();
            let called = self
                .meta_client
                .call_and_detect_lost_reply(&request, self.postponed(deadline).time_remaining())
                .instrument(span)
                .await;
            self.request_counters.metadata_mutations.record_request(sent, 0);
            if !matches!(called, Ok((_, false))) {
                *unanswered_request = Some(id);
            }
            let (response, has_lost_reply) =
                called.map_err(|e| ClientError::from(e).with_request_id(id))?;
            let reply = match response {
                Response::Leased(reply, changed) => {
                    self.metadata_cache.store_mutation_reply(
                        cache_invalidations,
                        asked,
                        op,
                        &changed,
                    );
                    Ok(reply)
                }
                response => response.into_op()?,
            };
            match reply {
                Err(e) if reason.is_some() && e.retry_reason().as_ref() == reason => {
                    return Err(e.into());
                }
                // `ShuttingDown` is retried, too. The leader refuses changes while `ebb down`
                // flushes everything to S3, but that shutdown may still be cancelled (R38).
                Err(
                    e @ (FsError::Again { .. } | FsError::S3Unavailable(_) | FsError::ShuttingDown),
                ) => {
                    // A mutation that is blocked by another client's delegation was not applied,
                    // and may be blocked for long. So retry it under a new sequence number. The old
                    // number would make the leader keep all later replies, and the leader refuses
                    // mutations when it keeps too many.
                    //
                    // A rename keeps its number, because it may already have begun in another
                    // metadata shard.
                    let waits_for_delegation = e.retry_reason() == Some(RetryReason::DirDelegated);
                    if waits_for_delegation
                        && unanswered_request.is_none()
                        && !op.effects().is_rename()
                    {
                        *sequence_guard = None;
                    }
                    if e.retry_after() == Some(RetryAfter::Progress) {
                        deadline = deadline.max(self.new_call_deadline());
                    }
                    let paused = pause_before_retry(self.postponed(deadline), e).await;
                    paused.map_err(|e| e.with_request_id(id))?;
                }
                // Each metadata shard that was asked has replied that the inode is in another
                // shard, because the inode has just moved or was deleted. So no shard has applied
                // the mutation, and a retry under a new sequence number can't apply it twice.
                Err(FsError::Elsewhere { .. }) => {
                    *sequence_guard = None;
                    let why = "metadata shards send the request in circles".into();
                    let again = FsError::Again { retry_after_ms: SHARD_CIRCLE_PAUSE_MS, why };
                    pause_before_retry(deadline, again).await.map_err(|e| e.with_request_id(id))?;
                }
                Err(FsError::SessionExpired) => {
                    self.reopen_session(epoch, deadline).await?;
                    // After the session has expired, no server remembers whether an unanswered
                    // attempt was applied. Repeating the change could undo what other clients did
                    // since, so the call fails.
                    if has_lost_reply
                        && only_in_session_epoch.is_none()
                        && !op.effects().is_repeatable_in_new_session
                    {
                        return Err(ClientError::OutcomeLost(id));
                    }
                    if Instant::now() >= deadline {
                        return Err(FsError::SessionExpired.into());
                    }
                }
                Err(e) if reason.is_none() => return Err(ClientError::from(e).with_request_id(id)),
                reply => {
                    self.record_finished_step(deadline);
                    return Ok((reply?, epoch));
                }
            }
        }
    }
}
