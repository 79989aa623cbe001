//! Renames between metadata shards, as their leaders execute them (PROTOCOL R64 to R66). The target
//! shard asks the source shard to prepare, commits, and replies to the client. Then it reports the
//! outcome to the source. If that report is lost, the source asks.
//!
//! All lasting state is in the two state machines. So a new leader of either shard can continue
//! from any step.

use crate::base::StopSignal;
use crate::retry::{Change, NextStep, Retries};
use crate::service::{MetadataShardService, MutationRequestId};
use ebb_dataplane_protocol::SessionId;
use ebb_metaplane_protocol::command::{
    AbsentNames, OpOutcome, PrepareCrossShardRename, ShardCommand,
};
use ebb_metaplane_protocol::op::RENAME_EXCHANGE;
use ebb_metaplane_protocol::shards::{CrossShardRenameRequester, ShardCall, ShardMessage};
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::{
    Command, FileKind, FsError, FsResult, Op, Query, QueryReply, Request, Response, RetryAfter,
    RetryReason, UnixNanos,
};
use ebb_namespace::{OutgoingCrossShardRename, StateReader};
use ebb_voter::raft::clock::now;
use ebb_voter::random_u128;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long the target shard of a rename waits to learn whether the old name is a directory.
const SOURCE_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The source shard of a rename waits this long after the prepare step to be told the outcome. Then
/// it asks the target shard. In nanoseconds of the cluster's time, with which Raft log entries are
/// stamped.
const RENAME_OUTCOME_QUERY_DELAY_NS: i64 = 2_000_000_000;
/// Maximum number of items of each kind that one iteration of `run_cross_shard_work_loop` handles:
/// undecided renames, committed renames, and messages to other metadata shards.
const RENAME_OR_MESSAGE_BATCH_SIZE_MAX: usize = 1_000;

impl MetadataShardService {
    /// If `op` is a rename whose source name is in another metadata shard, returns that shard's
    /// number.
    pub(crate) fn remote_source_shard_of_rename(&self, op: &Op) -> FsResult<Option<u8>> {
        let touches = op.effects();
        let is_rename = self.shard.has_other_shards() && touches.is_rename();
        let Some(from) = touches.removed_name.filter(|_| is_rename) else { return Ok(None) };
        match self.voter.read_local_state(|r| r.check_shard_owns_dir_entry(from.dir, from.name))? {
            Err(FsError::Elsewhere { shard, .. }) => Ok(Some(shard)),
            // The source name is in this metadata shard, or its lookup has failed. A lookup error
            // can be ignored here, because the rename's Raft command will run into the same error
            // and report it.
            _ => Ok(None),
        }
    }

    /// Makes one attempt to rename a file or directory from the metadata shard `source` into this
    /// shard.
    ///
    /// `Ok` has the rename's result, which may be success or a refusal. This shard's Raft log
    /// stores that result, so a retry gets the same answer (R70). `Err` means that the attempt has
    /// no known result.
    pub(crate) async fn rename_from_other_shard(
        self: &Arc<Self>,
        mut source: u8,
        call: MutationRequestId,
        op: &Op,
        absent_names: AbsentNames,
    ) -> FsResult<FsResult<OpOutcome>> {
        let Op::Rename { parent, name, new_parent, new_name, flags, .. } = op else {
            return Err(FsError::Invalid("not a rename".into()));
        };
        if flags & RENAME_EXCHANGE != 0 {
            return Err(FsError::CrossDevice);
        }
        let MutationRequestId { session, request_sequence, lowest_unanswered_sequence } = call;
        // This request may be a retry of a rename that already has a result, possibly from the
        // previous leader. Then the stored result is returned.
        let read = self.voter.read(|s| -> FsResult<_> {
            Ok((s.cached_reply(session, request_sequence)?, s.last_applied_command_sequence()?))
        });
        let (known, start_sequence) = read.await??;
        if let Some(decided) = known {
            return Ok(decided);
        }
        let from = NameInDir { dir: *parent, name };
        let to = NameInDir { dir: *new_parent, name: new_name };
        Box::pin(self.check_new_name_before_prepare(source, session, from, to, *flags)).await?;
        let (tx, destination_shard) = (random_u128(), self.shard.index);
        let running = self.running_cross_shard_renames.begin(tx);
        let mut asked = vec![destination_shard];
        let renamer = CrossShardRenameRequester { session, source_shard_cache_epoch: 0 };
        let payload = loop {
            asked.push(source);
            self.inject_rename_step_delay().await;
            let prepare = PrepareCrossShardRename {
                transaction_id: tx,
                destination_shard,
                source_dir: *parent,
                source_name: name.clone(),
            };
            match self.call_shard_leader(source, ShardCall::Prepare(prepare, renamer)).await {
                Ok(reply) => break reply.into_payload()?,
                // The source name has moved to a third metadata shard, so send the prepare request
                // there. If the name has instead moved into this shard, the rename no longer
                // crosses shards, and `Elsewhere` is returned to the caller. So it is if the
                // redirects lead in a circle.
                Err(FsError::Elsewhere { shard, .. }) if !asked.contains(&shard) => source = shard,
                Err(e) => return Err(e),
            }
        };
        let prepared_at = Instant::now();
        self.inject_rename_step_delay().await;
        let place = (*new_parent, new_name.clone());
        let tx_begun = (tx, start_sequence);
        let commit = ShardCommand::Commit {
            tx: tx_begun,
            payload,
            session,
            sequence: request_sequence,
            lowest_unanswered_sequence,
            place,
            flags: *flags,
            absent_names,
        };
        // If submitting the `Commit` command fails, the command may still be applied. So this
        // function returns without telling the source shard an outcome. The source shard will ask
        // for the outcome later.
        let reply = self.submit_command(Command::Shard(commit)).await?;
        let (decided, committed) = reply.unless_refused()?.into_committed()?;
        let service = Arc::clone(self);
        // After a commit the source shard is told in the background. That is safe: the source keeps
        // the old name locked until it learns the outcome, so clients can't see the old state.
        let finish =
            async move { service.send_rename_outcome_to_source(source, tx, committed).await };
        if committed {
            tokio::spawn(finish);
        } else {
            finish.await;
        }
        drop(running);
        if decided.as_ref().is_err_and(|e| e.retry_reason() == Some(RetryReason::InodeMoving)) {
            // Another rename may have frozen this one's target, and have been refused because this
            // one had frozen its target. After equal pauses they would meet again (R65).
            let share = f64::from(random_u128() as u32) / f64::from(u32::MAX);
            tokio::time::sleep(prepared_at.elapsed().mul_f64(2.0 * share)).await;
        }
        Ok(decided)
    }

    /// Fails if the commit would refuse the new name. The prepare step gives up the uploads of the
    /// files, so it must not run then (R64).
    async fn check_new_name_before_prepare(
        &self,
        source: u8,
        session: SessionId,
        from: NameInDir<'_>,
        to: NameInDir<'_>,
        flags: u32,
    ) -> FsResult<()> {
        let refusals = |r: StateReader<'_>| {
            [false, true].map(|is_dir| r.refusal_of_incoming_rename(session, to, flags, is_dir))
        };
        let before = self.voter.read_local_state(refusals)?;
        if before.iter().all(Option::is_none) {
            return Ok(());
        }
        let query = Query::Lookup { parent: from.dir, name: from.name.to_vec(), prefetch: 0 };
        let request = Request::Query { session: SessionId(0), query };
        let found = self.send_request_to_shard_leader(source, &request, SOURCE_LOOKUP_TIMEOUT);
        // The prepare step reports what is wrong with the old name.
        let Ok(Response::Query(Ok(QueryReply::Attr(attr)))) = found.await else { return Ok(()) };
        let after = self.voter.read(refusals).await?;
        match &after[usize::from(attr.kind == FileKind::Directory)] {
            Some((error, _)) if before == after => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Tells the source shard of a rename, which has asked for the outcome, whether this target
    /// shard has committed the rename. After the answer `false`, the rename can never commit.
    ///
    /// A rename that this server is still executing isn't aborted, and the caller gets `Again`. The
    /// transfer of the renamed inodes' metadata may simply take longer than the source shard waits
    /// (R65).
    pub(super) async fn abort_rename_unless_committed(&self, tx: u128) -> FsResult<bool> {
        if self.running_cross_shard_renames.lock_transaction_ids().contains(&tx) {
            return Err(FsError::again(RetryReason::InodeMoving, RetryAfter::Millis(500)));
        }
        let decide = Command::Shard(ShardCommand::Decide(tx));
        Ok(self.submit_server_command(decide).await?.into_decided()?)
    }

    async fn inject_rename_step_delay(&self) {
        let rest = self.config.timings.rename_rest_ms;
        if rest > 0 {
            tokio::time::sleep(Duration::from_millis(rest)).await;
        }
    }

    /// Tells the source shard, which prepared the rename `tx`, whether the rename was committed.
    async fn send_rename_outcome_to_source(&self, source: u8, tx: u128, committed: bool) {
        let told = async {
            self.inject_rename_step_delay().await;
            self.call_shard_leader(source, ShardCall::Finish(tx, committed, None)).await?;
            if committed {
                self.inject_rename_step_delay().await;
                self.submit_server_command(Command::Shard(ShardCommand::Forget(vec![tx]))).await?;
            }
            Ok::<_, FsError>(())
        };
        if let Err(e) = told.await {
            tracing::debug!(error = %e, shard = source, "finishing a rename at its source shard failed");
        }
    }

    /// Prepares, in the source shard, a rename to another metadata shard. Returns the encoded
    /// metadata of the files to move, once nothing can change those files any more.
    pub(super) async fn prepare_rename_at_source_shard(
        self: &Arc<Self>,
        p: PrepareCrossShardRename,
    ) -> FsResult<Vec<u8>> {
        let inode = self
            .clients
            .lookups
            .load_name_from_s3_if_unknown(p.source_dir, &p.source_name)
            .await?
            .inode;
        let _pin = inode.map(|inode| self.bucket_manager.pin_subtree(inode));
        let mut retries = Retries::start(self, Change::OutgoingRename { rename: &p, inode });
        loop {
            let prepared =
                self.submit_command(Command::Shard(ShardCommand::Prepare(p.clone()))).await?;
            let error = match prepared.unless_refused()?.into_op()? {
                Ok(_) => break,
                // The file may have been evicted since the lookup. The retry looks it up again.
                Err(FsError::NotFound) if inode.is_some() => {
                    return Err(ebb_namespace::deferred(RetryReason::NeedsS3Lookup));
                }
                Err(e) => e,
            };
            let reason = error.retry_reason().filter(|reason| retries.may_retry(reason));
            let Some(reason) = reason else { return Err(error) };
            match retries.resolve(&reason).await? {
                NextStep::Propose | NextStep::LookUpNames => {}
                NextStep::Refuse(e) => return Err(e),
            }
        }
        retries.end_departures();
        loop {
            self.loop_wakeups.notifications_to_nodes_pending.notify_one();
            let payload =
                self.voter.read(|r| r.encode_cross_shard_rename(p.transaction_id)).await?;
            let error = match payload {
                Ok(payload) => return Ok(payload),
                Err(e) => e,
            };
            match error.retry_reason() {
                Some(reason) if retries.may_retry(&reason) => retries.pause(&reason).await,
                _ => {
                    let abort = ShardCommand::Finish(p.transaction_id, false);
                    self.submit_server_command(Command::Shard(abort)).await?;
                    return Err(error);
                }
            }
        }
    }

    /// The leader's loop that finishes interrupted renames between metadata shards, and sends
    /// queued messages to other shards.
    pub(crate) async fn run_cross_shard_work_loop(self: &Arc<Self>, stop: StopSignal) {
        let tick = self.config.timings.idle_loop_interval();
        let mut checked = Instant::now();
        while self.shard.has_other_shards()
            && !stop
                .is_stopped_after_wakeup(&self.loop_wakeups.outgoing_shard_messages_pending, tick)
                .await
        {
            if !matches!(
                self.voter.read_local_state(|r| r.has_pending_cross_shard_work()),
                Ok(true)
            ) {
                continue;
            }
            // Looks for interrupted renames only once per idle interval (`tick`), not at every
            // wake-up. Normally the request that began a rename also finishes it.
            if checked.elapsed() >= tick {
                checked = Instant::now();
                if let Err(e) = self.finish_interrupted_renames().await {
                    tracing::debug!(error = %e, "ending renames of metadata shards failed; retrying");
                }
            }
            if let Err(e) = self.send_messages_to_other_shards().await {
                tracing::debug!(error = %e, "sending to other metadata shards failed; retrying");
            }
        }
    }

    async fn finish_interrupted_renames(&self) -> FsResult<()> {
        let old = UnixNanos(now().0.saturating_sub(RENAME_OUTCOME_QUERY_DELAY_NS));
        let undecided = self.read_state(|r| {
            r.undecided_cross_shard_renames(old, RENAME_OR_MESSAGE_BATCH_SIZE_MAX)
        })?;
        for (tx, OutgoingCrossShardRename { destination_shard, .. }) in undecided {
            match self.call_shard_leader(destination_shard, ShardCall::Decide(tx)).await {
                Ok(reply) => {
                    let finish = ShardCommand::Finish(tx, reply.into_decided()?);
                    self.submit_server_command(Command::Shard(finish)).await?;
                }
                Err(e) if e.retry_reason() == Some(RetryReason::InodeMoving) => {}
                Err(e) => return Err(e),
            }
        }
        // A committed rename stays recorded here until its source shard has acknowledged the
        // outcome. Send the outcome of each such rename again. Usually the task that executed the
        // rename is sending it at the same time, but a duplicate has no effect.
        for (tx, source) in self
            .read_state(|r| r.committed_rename_ids_and_sources(RENAME_OR_MESSAGE_BATCH_SIZE_MAX))?
        {
            self.send_rename_outcome_to_source(source, tx, true).await;
        }
        Ok(())
    }

    async fn send_messages_to_other_shards(&self) -> FsResult<()> {
        let mut by_shard: BTreeMap<u8, Vec<ShardMessage>> = BTreeMap::new();
        for message in
            self.read_state(|r| r.outgoing_shard_messages(RENAME_OR_MESSAGE_BATCH_SIZE_MAX))?
        {
            by_shard.entry(message.destination_shard).or_default().push(message);
        }
        for (to, messages) in by_shard {
            let numbers = messages.iter().map(|l| l.message_sequence).collect();
            self.call_shard_leader(to, ShardCall::Messages(self.shard.index, messages)).await?;
            let taken = ShardCommand::MessagesTaken(numbers);
            self.submit_server_command(Command::Shard(taken)).await?;
        }
        Ok(())
    }
}
