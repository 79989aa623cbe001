//! Executes clients' metadata mutations. First the leader loads from S3 what the operation depends
//! on. Then it submits one Raft command, and the state machine carries out or refuses the
//! operation. The access grants for data nodes in a reply are signed here, because the state
//! machine doesn't have the cluster key. If the state machine defers the operation, `retry/`
//! removes the obstacle.
//!
//! The futures of rare calls are boxed. Otherwise each request's future would be as large as the
//! largest of them.

use crate::clients::lookups::LoadedName;
use crate::retry::{Change, NextStep, Retries};
use crate::service::{MetadataShardService, MutationRequestId};
use ebb_dataplane_protocol::{AccessGrantMode, InodeId, NAME_BYTES_MAX, SessionId};
use ebb_metaplane_protocol::command::{AbsentNames, OpOutcome, ShardCommand};
use ebb_metaplane_protocol::job::TmpfileTargetDirKind;
use ebb_metaplane_protocol::lease::CacheUpdate;
use ebb_metaplane_protocol::lock::{LockMode, RangeLockRequest};
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::warning::DELETE_DENIED_MESSAGE;
use ebb_metaplane_protocol::xattr::S3_REVALIDATION_INTERVAL_XATTR;
use ebb_metaplane_protocol::{
    Attr, Command, FsError, FsResult, Op, OpReply, OpenFileReply, RetryAfter, RetryReason,
};
use ebb_namespace::LookupWithoutS3Result;
use ebb_voter::raft::clock;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a truncate waits until the data nodes have acknowledged it. The wait is long, because
/// the truncate is already committed and can't be refused any more. It is still shorter than a
/// client's timeout for one reply.
const TRUNCATE_ACK_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time for which the leader holds a request that waits for a file lock. After that, the
/// client has to retry.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(1);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time between two checks whether the data nodes have acknowledged a truncate.
const TRUNCATE_ACK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Classifies an error that occurred before the state machine decided a mutation.
///
/// - Returns `Ok(error)` if the error is the mutation's final result. The Raft log must record the
///   error (except `NoSpace` and `S3Unavailable`) before the client gets it, so that a retry gets
///   the same answer (R70).
/// - Returns `Err(error)` if the error is sent to the client at once, without a log entry.
fn classify_as_final_or_retryable(e: FsError) -> FsResult<FsError> {
    match e {
        FsError::Again { .. }
        | FsError::NotLeader(_)
        | FsError::ShuttingDown
        | FsError::SessionExpired => Err(e),
        // While preparing the operation, `run_mutation_prechecks` met an inode that has moved to
        // another metadata shard. The operation itself still belongs to this shard, so don't
        // redirect the client. The client retries here, and the retry finds the inode's new shard.
        FsError::Elsewhere { .. } => {
            Err(FsError::again(RetryReason::InodeMoved, RetryAfter::Millis(1)))
        }
        e => Ok(e),
    }
}

impl MetadataShardService {
    pub(super) async fn execute_mutation(
        self: &Arc<Self>,
        call: MutationRequestId,
        mut op: Op,
    ) -> FsResult<(OpReply, Option<CacheUpdate>)> {
        let session = call.session;
        let mut absent_names = AbsentNames::default();
        let mut refusal = self
            .run_mutation_prechecks(call.session, &op, &mut absent_names)
            .await
            .err()
            .map(classify_as_final_or_retryable)
            .transpose()?;
        if let Op::CreateTmpfile { purpose: purpose @ TmpfileTargetDirKind::JobInMemory, .. } =
            &mut op
            && self.flusher.is_memory_node_space_low()
        {
            *purpose = TmpfileTargetDirKind::Job;
        }
        if let Op::Batch(batch) = &mut op {
            Box::pin(self.prepare_change_batch_for_log(session, batch)).await?;
        }
        if matches!(op, Op::HoldJob { .. } | Op::EndJob { .. }) {
            Box::pin(self.postpone_job_expiry_by_stall_time()).await?;
        }
        // If the operation removes a name from a write-through directory, the reply must wait until
        // S3 has the change. This check runs even if the prechecks have failed: the request may be
        // a retry whose first attempt succeeded.
        let is_write_through_removal = self.is_removal_from_write_through_dir(session, &op).await?;
        let mut tried_session_copy = false;
        let mut retries = Retries::start(self, Change::Mutation { session, op: &op });
        loop {
            let decided = match refusal.take() {
                Some(error) => Box::pin(self.commit_mutation_refusal(call, error)).await?,
                None => match self.attempt_mutation(call, &op, absent_names).await {
                    Ok(decided) => decided,
                    Err(e) => {
                        refusal = Some(classify_as_final_or_retryable(e)?);
                        continue;
                    }
                },
            };
            let reason = match decided {
                Ok(outcome) => {
                    if matches!(&op, Op::SetXattr { name, .. } if name == S3_REVALIDATION_INTERVAL_XATTR)
                    {
                        self.bucket_manager.clear_inode_revalidation_cache();
                    }
                    if matches!(&op, Op::Lock { lock, .. } if lock.mode != LockMode::Exclusive)
                        || matches!(op, Op::ReleaseLocks { .. })
                    {
                        self.loop_wakeups.file_lock_released.notify_waiters();
                    }
                    if let OpOutcome::Opened { attr, .. } = &outcome {
                        self.bucket_manager.record_file_opened(attr.inode);
                    }
                    self.wait_for_truncate_acks(session, &op, &outcome).await?;
                    self.flush_op_if_write_through(session, &op, is_write_through_removal).await?;
                    if op.effects().is_rename() || matches!(op, Op::Batch(_)) {
                        Box::pin(self.copy_renamed_foreign_objects(&op)).await;
                    }
                    return Ok((
                        self.build_signed_reply(session, &op, outcome),
                        self.cache_update_after_op(session, &op),
                    ));
                }
                // The session may exist in the first metadata shard and be unknown in this one.
                Err(FsError::SessionExpired)
                    if !std::mem::replace(&mut tried_session_copy, true) =>
                {
                    if !Box::pin(self.clients.sessions.copy_session_from_first_shard(session))
                        .await?
                    {
                        return Err(FsError::SessionExpired);
                    }
                    // The log has dropped a refusal of the prechecks, for lack of the session.
                    let checked =
                        Box::pin(self.run_mutation_prechecks(session, &op, &mut absent_names))
                            .await;
                    refusal = checked.err().map(classify_as_final_or_retryable).transpose()?;
                    continue;
                }
                Err(e) => match e.retry_reason() {
                    Some(reason) if retries.may_retry(&reason) => reason,
                    // Unlinked but still open files have held the quota during all attempts. Give
                    // up: the next iteration commits `QuotaExceeded` as the final result.
                    Some(RetryReason::QuotaHeldByUnlinked) => {
                        refusal = Some(FsError::QuotaExceeded);
                        continue;
                    }
                    _ => return Err(e),
                },
            };
            let resolved = match Box::pin(retries.resolve(&reason)).await? {
                NextStep::Propose => Ok(()),
                NextStep::LookUpNames => {
                    Box::pin(self.run_mutation_prechecks(session, &op, &mut absent_names)).await
                }
                NextStep::Refuse(e) => Err(e),
            };
            refusal = resolved.err().map(classify_as_final_or_retryable).transpose()?;
        }
    }

    /// Makes one attempt to commit an operation. `Ok` has the state machine's decision, which may
    /// itself be a refusal. `Err` means that the attempt failed before there was a decision.
    async fn attempt_mutation(
        self: &Arc<Self>,
        call: MutationRequestId,
        op: &Op,
        absent_names: AbsentNames,
    ) -> FsResult<FsResult<OpOutcome>> {
        let mut permits = None;
        if let Op::Lock { inode, lock, wait, .. } = op {
            Box::pin(self.wait_for_conflicting_locks(call.session, *inode, lock, *wait)).await?;
            if *wait && call.session.is_token_authenticated() {
                let holder = self.read_state(|r| r.session_token_info(call.session))?;
                permits =
                    holder.map(|holder| self.users.limiter.concurrency_limits_of(holder.user));
            }
        }
        // While a blocking lock request waited, it counted only against its user's limit of waiting
        // lock requests. Now it goes into the Raft log like any other request, so it must also take
        // permits from the user's general request limit.
        let _user_permits = match &permits {
            Some(permits) => Box::pin(
                permits.request_permits.acquire_many(super::USER_PERMITS_PER_COSTLY_REQUEST),
            )
            .await
            .ok(),
            None => None,
        };
        if let Some(source) = self.remote_source_shard_of_rename(op)? {
            // A rename between metadata shards always changes the bucket, so the bucket must allow
            // writes and deletes. The only files without S3 objects are jobs' temporary files.
            // Those are all in one shard, so no rename between shards concerns them.
            if self.config.bucket.read_only {
                return Err(FsError::ReadOnly);
            }
            if self.bucket_manager.first_bucket.probed_capabilities().delete_denied {
                return Err(FsError::NotPermitted(DELETE_DENIED_MESSAGE.into()));
            }
            return Box::pin(self.rename_from_other_shard(source, call, op, absent_names)).await;
        }
        let MutationRequestId { session, request_sequence, lowest_unanswered_sequence } = call;
        let command = Command::Client {
            session,
            sequence: request_sequence,
            lowest_unanswered_sequence,
            op: op.clone(),
            absent_names,
        };
        // Large commands take no permit from `command_permits`, because the voter limits them
        // separately, by bytes. Otherwise large commands that wait for that byte limit could hold
        // all permits, and block small commands.
        let _permit = match ebb_voter::raft::propose::is_large_command(&command) {
            true => None,
            false => self.command_permits.acquire().await.ok(),
        };
        Ok(self.submit_command(command).await?.unless_refused()?.into_op()?)
    }

    /// Commits to the Raft log that an operation failed with `error`, so that a retry gets the same
    /// answer. `NoSpace` and `S3Unavailable` are returned without a log entry. If an earlier
    /// attempt of the request was already decided, returns that decision instead.
    async fn commit_mutation_refusal(
        &self,
        call: MutationRequestId,
        error: FsError,
    ) -> FsResult<FsResult<OpOutcome>> {
        let MutationRequestId { session, request_sequence, lowest_unanswered_sequence } = call;
        if matches!(error, FsError::NoSpace | FsError::S3Unavailable(_)) {
            // Don't write this failure to the Raft log. The log must not grow while the disk is
            // nearly full. And a client that waits for the bucket repeats its request under the
            // same number, so a stored failure would outlast the bucket's return. But the request
            // may be a retry. If the state machine has stored a reply to the first attempt, return
            // that reply.
            let known = self.voter.read(|r| r.cached_reply(session, request_sequence)).await;
            return Ok(known??.unwrap_or(Err(error)));
        }
        let _permit = self.command_permits.acquire().await;
        let refuse = ShardCommand::Refuse {
            session,
            sequence: request_sequence,
            lowest_unanswered_sequence,
            error,
        };
        Ok(self.submit_command(Command::Shard(refuse)).await?.unless_refused()?.into_op()?)
    }

    /// Refuses an operation that the caller's token doesn't allow (R116).
    ///
    /// The request may be the retry of an operation that succeeded, and fail the check only because
    /// the inode is gone now. Then the stored reply of the first attempt is returned.
    ///
    /// The retry's own arguments are ignored when the reply is built, because a malicious client
    /// could name any inode in them.
    pub(super) async fn reject_unauthorized_mutation(
        &self,
        call: MutationRequestId,
        error: FsError,
    ) -> FsResult<OpReply> {
        if let FsError::Again { .. } | FsError::NotLeader(_) = error {
            return Err(error);
        }
        Ok(self.build_signed_reply(
            call.session,
            &Op::Cancel { shard: 0 },
            self.commit_mutation_refusal(call, error).await??,
        ))
    }

    /// Waits until no other owner's lock conflicts with `lock`. Fails with `Again` after
    /// `LOCK_WAIT_MAX`. Waiting before the lock request is proposed saves a Raft log entry for each
    /// failed attempt.
    ///
    /// If `wait` is false, normally returns `Ok` at once, even if there is a conflict. The
    /// exception: if the holders have announced that they are closing the file, first waits briefly
    /// for their locks to end (R74).
    pub(super) async fn wait_for_conflicting_locks(
        &self,
        session: SessionId,
        inode: InodeId,
        lock: &RangeLockRequest,
        wait: bool,
    ) -> FsResult<()> {
        let lockers = |session, inode, lock: &RangeLockRequest| {
            self.read_state(|r| r.conflicting_lock_owners(session, inode, lock))
        };
        let waits = &self.clients.lock_waits;
        let deadline = Instant::now() + LOCK_WAIT_MAX;
        let mut waiting = None;
        loop {
            let unlocked = self.loop_wakeups.file_lock_released.notified();
            tokio::pin!(unlocked);
            unlocked.as_mut().enable();
            let in_the_way = lockers(session, inode, lock)?;
            if in_the_way.is_empty() {
                return Ok(());
            }
            let now = Instant::now();
            let end = if wait {
                Some(deadline)
            } else {
                waits.expected_unlock_deadline(inode, &in_the_way)
            };
            let Some(end) = end.filter(|end| now < *end) else {
                return match wait {
                    true => Err(FsError::again(RetryReason::Locked, RetryAfter::Millis(1))),
                    false => Ok(()),
                };
            };
            if wait && waiting.is_none() {
                waiting = Some(waits.begin_wait(session, inode, *lock, lockers)?);
            }
            // Polls as well as waiting for the notification: locks also end when handles are closed
            // or sessions end, and those events don't notify this task.
            let next_poll = (now + LOCK_POLL_INTERVAL).min(end);
            let _ = tokio::time::timeout_at(next_poll.into(), unlocked).await;
        }
    }

    /// Delays the reply to a truncate until every primary of the file has applied the truncate
    /// (R14). Otherwise another client could write after the reply, at a primary that doesn't know
    /// the truncate yet. The primary would acknowledge the write, and then cut it off.
    ///
    /// There is no wait if no other session has write access. The truncating client's own requests
    /// tell the primaries of the truncate.
    async fn wait_for_truncate_acks(
        &self,
        session: SessionId,
        op: &Op,
        outcome: &OpOutcome,
    ) -> FsResult<()> {
        let inode = match outcome {
            OpOutcome::Attr(attr) | OpOutcome::Opened { attr, .. } if op.effects().may_truncate => {
                attr.inode
            }
            _ => return Ok(()),
        };
        let begun = Instant::now();
        loop {
            // Subscribes to the wake-up before it checks for pending truncates. Otherwise the
            // primaries could acknowledge the truncate in between, and the wake-up would be missed.
            let acked = self.loop_wakeups.notifications_to_nodes_acked.notified();
            let waits = self.read_state(|r| {
                Ok(r.has_pending_truncates(inode)?
                    && r.has_writer_in_other_session(inode, session)?)
            })?;
            if !waits {
                return Ok(());
            }
            if begun.elapsed() >= TRUNCATE_ACK_TIMEOUT {
                // Time out, and let the client retry. The truncate is already committed, so the
                // retry isn't executed again. It only resumes this wait for the data nodes'
                // acknowledgements.
                return Err(FsError::again(RetryReason::PendingTruncates, RetryAfter::Millis(100)));
            }
            // The wait needs a timeout. The primaries may have acknowledged the truncate to another
            // metadata leader, and then nothing wakes this task.
            let _ = tokio::time::timeout(TRUNCATE_ACK_POLL_INTERVAL, acked).await;
        }
    }

    fn build_signed_reply(&self, session: SessionId, op: &Op, outcome: OpOutcome) -> OpReply {
        match outcome {
            OpOutcome::Done => OpReply::Done,
            OpOutcome::Attr(attr) => match op {
                Op::Commit(_) | Op::Publish(_) if self.is_write_through(attr.inode) => {
                    OpReply::WriteThrough(attr)
                }
                _ => OpReply::Attr(attr),
            },
            OpOutcome::Applied(done) => {
                OpReply::Batched(Box::new(self.build_batch_reply(session, done)))
            }
            OpOutcome::Staged(grants) => {
                let sign = |grant| self.sign_grant(&grant);
                OpReply::Staged(grants.into_iter().map(|grant| grant.map(sign)).collect())
            }
            OpOutcome::Job(job) => OpReply::Job(Box::new(job)),
            OpOutcome::Opened { attr, handle, mut grant, created: is_newly_created } => {
                if grant.layout.is_inline_data_omitted() {
                    // This is a small file whose content the metadata plane keeps until the flush.
                    // Add that content to the client's access grant for the data nodes.
                    //
                    // An error is ignored. A data node refuses a grant that lacks the content, and
                    // the client then asks for a new grant.
                    let _ = self.voter.read_local_state(|r| {
                        r.load_inline_data_into_layout(grant.inode, &mut grant.layout)
                    });
                }
                let object_lineage = grant.layout.object_lineage;
                let changes = is_newly_created
                    || grant.mode != AccessGrantMode::Read
                    || op.may_return_write_grant();
                let is_write_through = changes && self.is_write_through(attr.inode);
                let last_truncated_generation = (changes && !is_newly_created)
                    .then(|| self.read_state(|r| r.last_truncated_generation(attr.inode)).ok()?)
                    .flatten();
                let grant = self.sign_grant(&grant);
                let has_other_writers = match op {
                    Op::Append { .. } => self.has_other_writers(session, attr.inode),
                    _ if changes => false,
                    _ => {
                        self.read_state(|r| r.is_written_elsewhere(&attr, session, clock::now()))
                            == Ok(true)
                    }
                };
                OpReply::Opened(Box::new(OpenFileReply {
                    attr,
                    handle,
                    grant,
                    is_newly_created,
                    object_lineage,
                    has_other_writers,
                    is_write_through,
                    last_truncated_generation,
                }))
            }
        }
    }

    /// Returns the current attributes of the inodes that an operation changed, with a lease, for
    /// the client to cache. Returns `None` if the client may not cache them.
    fn cache_update_after_op(&self, session: SessionId, op: &Op) -> Option<CacheUpdate> {
        let leases = self.voter.leases();
        let touches = op.effects();
        let affects_cache = touches.may_change_attrs || touches.affected_names().next().is_some();
        // `BeginJob` creates a job's temporary directory, and counts as a change of the root
        // directory. But the client gets no attributes to cache, because that would need a lease on
        // the root directory. A client with a user's token must not get that lease, because the
        // root is outside the user's volumes (R116).
        if !affects_cache || matches!(op, Op::BeginJob { .. }) || !leases.has_client(session) {
            return None;
        }
        let read = self.voter.read_local_state(|r| -> FsResult<Option<CacheUpdate>> {
            let mut attrs: Vec<Attr> = Vec::new();
            for inode in touches.changed_inodes() {
                if attrs.iter().any(|a| a.inode == inode) {
                    continue;
                }
                match r.attr_and_is_incomplete(inode)? {
                    (attr, false) if !self.shard.is_dir_split_across_shards(inode) => {
                        attrs.push(attr)
                    }
                    _ => return Ok(None),
                }
            }
            let mut new_entry_attr = None;
            if let Some(place) = touches.added_name
                && let (LookupWithoutS3Result::Found { attr, needs_attrs: false }, None) =
                    r.lookup_with_delegation_holder(session, place.dir, place.name)?
            {
                new_entry_attr = Some(attr);
            }
            let inodes: Vec<InodeId> =
                attrs.iter().chain(&new_entry_attr).map(|a| a.inode).collect();
            // The client may cache an inode's new attributes only if both of these hold:
            // - All other clients have dropped the attributes from before the change.
            // - The inode isn't in a directory that is delegated to another session.
            let may_keep = |i: &InodeId| {
                leases.has_no_pending_invalidation(*i)
                    && r.delegated_dir_blocking_inode_id(*i, session) == Ok(None)
            };
            if inodes.is_empty() || !inodes.iter().all(may_keep) {
                return Ok(None);
            }
            let lease = leases.grant(session, &inodes);
            Ok(lease.map(|lease| CacheUpdate { lease, attrs, new_entry_attr }))
        });
        read.ok()?.ok()?
    }

    /// Whether a session other than `session` has write access to the file. Also returns `true` if
    /// the state can't be read.
    fn has_other_writers(&self, session: SessionId, inode: InodeId) -> bool {
        let read = self.voter.read_local_state(|r| r.has_writer_in_other_session(inode, session));
        !matches!(read, Ok(Ok(false)))
    }

    /// Prepares an operation before its command is proposed: loads the names and attributes that it
    /// needs from S3, and makes the checks that the state machine can't, such as for disk space and
    /// S3 permissions. Notes in `absent_names` which of the operation's names don't exist.
    async fn run_mutation_prechecks(
        self: &Arc<Self>,
        session: SessionId,
        op: &Op,
        absent_names: &mut AbsentNames,
    ) -> FsResult<()> {
        let touches = op.effects();
        let (removed, added) = tokio::try_join!(
            self.look_up_inode_or_import(touches.removed_name),
            self.look_up_inode_or_import(touches.added_name)
        )?;
        *absent_names = AbsentNames {
            removed_name_absent_at: removed.absent_at,
            added_name_absent_at: added.absent_at,
        };
        let existing_inode = added.inode;
        if let Some(place) = touches.removed_name
            && self.bucket_manager.bucket_of_entries(place.dir).probed_capabilities().delete_denied
            && self.voter.read_local_state(|r| r.would_op_delete_s3_object(&touches))?
        {
            return Err(FsError::NotPermitted(DELETE_DENIED_MESSAGE.into()));
        }
        if existing_inode.is_none() || touches.replaces_file || touches.is_rename() {
            self.check_store_takes_name(op, touches.added_name, removed.inode)?;
        }
        if touches.exchanges_names {
            self.check_store_takes_name(op, touches.removed_name, existing_inode)?;
        }
        self.check_buckets_take_new_changes(session, op)?;
        if self.flusher.do_removals_wait() {
            Box::pin(self.flusher.check_room_for_delete(&touches)).await?;
        }
        if touches.needs_metadata_space && existing_inode.is_none() || op.inline_data().is_some() {
            self.check_disk_has_space()?;
        }
        if let Some(inode) =
            touches.target_inode.or(existing_inode).filter(|_| touches.needs_file_revalidation)
        {
            self.revalidate_file_for_open(inode, false).await?;
        }
        // A new directory counts as just listed. So it would hide the objects that another tool has
        // written below its name, however long ago (R188).
        if let Op::Mkdir { parent, name, .. } = op
            && existing_inode.is_none()
            && name.len() <= NAME_BYTES_MAX
        {
            Box::pin(self.bucket_manager.revalidate_dir_if_due(*parent, Some(name))).await?;
        }
        Ok(())
    }

    /// The inode at a name. Asks S3 if the state machine doesn't know the name.
    pub(crate) async fn look_up_inode_or_import(
        self: &Arc<Self>,
        place: Option<NameInDir<'_>>,
    ) -> FsResult<LoadedName> {
        match place {
            Some(place) => {
                self.clients.lookups.load_name_from_s3_if_unknown(place.dir, place.name).await
            }
            None => Ok(LoadedName::default()),
        }
    }

    /// Revalidates a file against S3 before it is opened: fetches attributes that are still
    /// missing, or checks whether another writer has changed the file's object, if that check is
    /// due. With `is_for_reading`, a small file's attributes come with its bytes (R296).
    pub(crate) async fn revalidate_file_for_open(
        self: &Arc<Self>,
        inode: InodeId,
        is_for_reading: bool,
    ) -> FsResult<()> {
        match self
            .voter
            .read_local_state(|r| self.clients.lookups.getattr_from_state_machine(r, inode))?
        {
            Ok((_, true)) => {
                let fetch = self.prefetcher.load_attrs(inode, is_for_reading);
                let refusal = fetch.await?;
                self.bucket_manager.use_without_waiting(inode, false);
                refusal.map_or(Ok(()), Err)
            }
            Ok((_, false)) => {
                self.bucket_manager.revalidate_file_if_due(inode, true).await.map(drop)
            }
            // The error is ignored here, because the open's Raft command will meet and report the
            // same error.
            Err(_) => Ok(()),
        }
    }
}
