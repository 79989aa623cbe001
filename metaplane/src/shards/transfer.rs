//! Renames between metadata shards, as their leaders execute them (PROTOCOL R64 to R66). The target
//! shard asks the source shard to prepare, commits, and replies to the client. Then it reports the
//! outcome to the source. If that report is lost, the source asks.
//!
//! All lasting state is in the two state machines. So a new leader of either shard can continue
//! from any step.

use crate::base::{StopSignal, again, fs_error};
use crate::service::{Call, Service};
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::command::{OpOutcome, Prepare, ShardCommand};
use ebb_metaplane_protocol::op::RENAME_EXCHANGE;
use ebb_metaplane_protocol::shards::{OutboxMessage, Renamer, ShardCall, ShardReply, unexpected};
use ebb_metaplane_protocol::{Command, CommandReply, FsError, FsResult, Op, Time};
use ebb_namespace::{Prepared, why};
use ebb_voter::leases::{CommandId, ExemptionGuard, RecallExemption};
use ebb_voter::raft::clock::now;
use ebb_voter::random;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long the source shard of a rename waits for the files to become ready to move, for example
/// for their flushes to end. After that, the client has to retry.
const RENAME_PREPARE_WAIT_MAX: Duration = Duration::from_secs(2);
/// Maximum pause between two attempts to prepare a rename between metadata shards.
const RENAME_RETRY_PAUSE_MAX: Duration = Duration::from_millis(50);
/// How long after preparing a rename the source shard asks the target shard for the outcome, if it
/// hasn't been told. In nanoseconds of the Raft log's clock.
const ASK_FOR_OUTCOME_AFTER_NS: i64 = 2_000_000_000;
/// Maximum number of unfinished renames, and of messages to other metadata shards, that one round
/// of the loop handles.
const ITEMS_PER_ROUND_MAX: usize = 1_000;

/// Sleeps, and doubles the pause for the next time.
async fn back_off(pause: &mut Duration) {
    tokio::time::sleep(*pause).await;
    *pause = (*pause * 2).min(RENAME_RETRY_PAUSE_MAX);
}

impl Service {
    /// If `op` is a rename whose source name is in another metadata shard, returns that shard's
    /// number.
    pub(crate) fn rename_source_shard(&self, op: &Op) -> FsResult<Option<u8>> {
        let touches = op.touches();
        let is_rename = self.shard.has_others() && touches.is_rename();
        let Some(from) = touches.removed_name.filter(|_| is_rename) else { return Ok(None) };
        match self
            .voter
            .peek(|_, r| r.check_responsible_for_name(from.dir, from.name))
            .map_err(fs_error)?
        {
            Err(FsError::Elsewhere { shard, .. }) => Ok(Some(shard)),
            // The source is in this shard, or the lookup failed. The rename's Raft command reports
            // such a failure.
            _ => Ok(None),
        }
    }

    /// Makes one attempt to rename a file or directory from the metadata shard `source` into this
    /// shard. The inner result is the decision that this shard's Raft log records (R70).
    pub(crate) async fn rename_from(
        self: &Arc<Self>,
        mut source: u8,
        call: Call,
        op: &Op,
    ) -> FsResult<FsResult<OpOutcome>> {
        let Op::Rename { parent, name, new_parent, new_name, flags } = op else {
            return Err(FsError::Invalid("not a rename".into()));
        };
        if flags & RENAME_EXCHANGE != 0 {
            return Err(FsError::CrossDevice);
        }
        let Call { session, sequence, answered_below } = call;
        // An earlier attempt may have been decided, even under the last leader.
        let read = self.voter.read(|_, s| -> FsResult<_> {
            Ok((s.remembered_reply(session, sequence)?, s.sequence()?))
        });
        let (known, begun) = read.await.map_err(fs_error)??;
        if let Some(decided) = known {
            return Ok(decided);
        }
        let (tx, to) = (random(), self.shard.own);
        let _running = self.transactions.begin(tx);
        let leases = self.voter.leases();
        let (payload, in_grace, renamer) = loop {
            self.pause_before_step().await;
            let epoch = leases.epoch_of_request(CommandId::Request(session, sequence), source);
            let renamer = Renamer { session, epoch };
            let prepare = Prepare { tx, to, parent: *parent, name: name.clone() };
            match self.ask_shard(source, ShardCall::Prepare(prepare, renamer)).await {
                Ok(ShardReply::Payload(payload, in_grace)) => break (payload, in_grace, renamer),
                Ok(other) => return unexpected(&other),
                // The name has moved to a third shard, which is asked next. If it moved to this
                // shard, the rename isn't between shards any more.
                Err(FsError::Elsewhere { shard, .. }) if shard != source && shard != to => {
                    source = shard;
                }
                Err(e) => return Err(e),
            }
        };
        // The client's kernel may still use what moves, and this shard knows no lease on it (R69).
        leases.begin_grace(session, &in_grace);
        self.pause_before_step().await;
        let place = (*new_parent, new_name.clone());
        let tx_begun = (tx, begun);
        let commit = ShardCommand::Commit {
            tx: tx_begun,
            payload,
            session,
            sequence,
            answered_below,
            place,
            flags: *flags,
        };
        // If the commit returns an error, its outcome is unknown here. The source shard isn't told
        // anything, and will ask for the outcome later.
        let (decided, committed) = match self.submit(Command::Shard(commit)).await? {
            CommandReply::Committed(decided, committed) => (decided, committed),
            other => return Err(crate::base::unexpected(&other)),
        };
        let service = Arc::clone(self);
        // After a commit the source shard is told in the background. That is safe: the source keeps
        // the old name locked until it learns the outcome, so clients can't see the old state.
        let finish = async move { service.finish(source, tx, committed, Some(renamer)).await };
        if committed {
            tokio::spawn(finish);
        } else {
            finish.await;
        }
        if matches!(&decided, Err(FsError::Again { why, .. }) if why == why::LISTING)
            && let Some(dir) = self.ensure_name_known(*new_parent, new_name).await?
        {
            // The rename needs to know only whether the directory that it replaces is empty, so one
            // page of the listing is enough.
            self.objects.list_page(dir).await?;
            return Err(FsError::Again { retry_after_ms: 1, why: why::MOVING.to_owned() });
        }
        Ok(decided)
    }

    /// Answers the source shard's question whether a rename was committed. After the answer
    /// `false`, the rename can never commit. A rename that is still running gets `Again`: its
    /// records may need longer to arrive than the source waits (R65).
    pub(super) async fn decide_rename(&self, tx: u128) -> FsResult<bool> {
        if self.transactions.all().contains(&tx) {
            return Err(again(why::MOVING));
        }
        match self.submit(Command::Shard(ShardCommand::Decide(tx))).await? {
            CommandReply::Decided(committed) => Ok(committed),
            other => Err(crate::base::unexpected(&other)),
        }
    }

    async fn pause_before_step(&self) {
        let rest = self.config.timings.rename_rest_ms;
        if rest > 0 {
            tokio::time::sleep(Duration::from_millis(rest)).await;
        }
    }

    /// Tells the source shard, which prepared the rename `tx`, whether the rename was committed.
    async fn finish(&self, source: u8, tx: u128, committed: bool, by: Option<Renamer>) {
        let told = async {
            self.pause_before_step().await;
            self.ask_shard(source, ShardCall::Finish(tx, committed, by)).await?;
            if committed {
                self.pause_before_step().await;
                self.submit_internal(Command::Shard(ShardCommand::Forget(vec![tx]))).await?;
            }
            Ok::<_, FsError>(())
        };
        if let Err(e) = told.await {
            tracing::debug!(error = %e, shard = source, "finishing a rename at its source shard failed");
        }
    }

    /// While the returned guard exists, the commands of a transaction count as the client's own, so
    /// they don't wait for its kernel (R171). They still recall its leases.
    pub(super) fn on_behalf_of(&self, by: Renamer, tx: u128) -> Option<ExemptionGuard<'_>> {
        let dirs = Vec::from_iter(RecallExemption::sent_in(by.epoch));
        self.voter.leases().exempt_from_recall(CommandId::Transaction(tx), by.session, dirs)
    }

    /// Prepares, in the source shard, a rename to another metadata shard. Returns the encoded
    /// metadata of the files to move, once nothing can change those files any more.
    pub(super) async fn prepare_rename(self: &Arc<Self>, p: Prepare) -> FsResult<Vec<u8>> {
        let (begun, mut pause) = (Instant::now(), Duration::from_millis(1));
        let inode = self.ensure_name_known(p.parent, &p.name).await?;
        let directories =
            || self.voter.peek(|_, r| r.directories_at(p.parent, &p.name)).map_err(fs_error)?;
        loop {
            let prepared = self.submit(Command::Shard(ShardCommand::Prepare(p.clone()))).await?;
            let CommandReply::Op(outcome) = prepared else {
                return Err(crate::base::unexpected(&prepared));
            };
            let why = match outcome {
                Ok(_) => break,
                Err(FsError::Again { why, .. }) if begun.elapsed() < RENAME_PREPARE_WAIT_MAX => why,
                Err(e) => return Err(e),
            };
            if why == why::DELEGATED_REASON {
                self.withheld.pause();
                for dir in directories()?.into_iter().chain([p.parent]) {
                    self.recall(dir, SessionId(0), SessionId(0))?;
                }
            }
            match inode {
                Some(inode) if why == why::LISTING => self.objects.list_subtree(inode).await?,
                Some(inode) if why == why::ATTRIBUTES => self.hydrate_below(inode).await?,
                Some(inode) if why == why::INLINE_DATA => {
                    let files =
                        self.voter.peek(|_, r| r.inline_files_below(inode)).map_err(fs_error)??;
                    for some in files.chunks(crate::flush::flusher::BATCH_INODES_MAX) {
                        self.flusher.flush_with_blockers(some.to_vec()).await;
                    }
                    back_off(&mut pause).await;
                }
                _ => back_off(&mut pause).await,
            }
        }
        loop {
            self.wakes.notices_pending.notify_one();
            let payload = self.voter.read(|_, r| r.payload(p.tx)).await.map_err(fs_error)?;
            match payload {
                Ok(payload) => return Ok(payload),
                Err(FsError::Again { .. }) if begun.elapsed() < RENAME_PREPARE_WAIT_MAX => {
                    back_off(&mut pause).await
                }
                Err(e) => {
                    self.submit_internal(Command::Shard(ShardCommand::Finish(p.tx, false))).await?;
                    return Err(e);
                }
            }
        }
    }

    /// Returns those of these unlinked files on which no other shard has given an open lease (R95).
    /// The other shards recall the leases of the rest.
    pub(crate) async fn without_open_leases_elsewhere(
        &self,
        mut files: Vec<InodeId>,
    ) -> FsResult<Vec<InodeId>> {
        let mut by_shard: BTreeMap<u8, Vec<InodeId>> = BTreeMap::new();
        for file in &files {
            for shard in self.voter.peek(|_, r| r.earlier_shards(*file)).map_err(fs_error)?? {
                by_shard.entry(shard).or_default().push(*file);
            }
        }
        for (shard, asked) in by_shard {
            let leased =
                match self.ask_shard(shard, ShardCall::RecallOpenLeases(asked.clone())).await {
                    Ok(ShardReply::Inodes(leased)) => leased,
                    // Without an answer, each of these files may be open under a lease.
                    _ => asked,
                };
            files.retain(|file| !leased.contains(file));
        }
        Ok(files)
    }

    /// Loads the attributes of an inode and of everything below it.
    async fn hydrate_below(&self, inode: InodeId) -> FsResult<()> {
        let due = self.voter.peek(|_, r| r.inodes_lacking_attrs(inode)).map_err(fs_error)??;
        self.objects.fetch_missing_attrs(due).await
    }

    /// The leader's loop that finishes interrupted renames between metadata shards, and sends
    /// queued messages to other shards.
    pub(crate) async fn run_transfers(self: &Arc<Self>, stop: StopSignal) {
        let tick = self.config.timings.tick();
        let mut checked = Instant::now();
        while self.shard.has_others() && !stop.wait(&self.wakes.shard_messages, tick).await {
            if !matches!(self.voter.peek(|_, r| r.has_transfers()), Ok(true)) {
                continue;
            }
            // Unfinished renames are checked only once per tick, because the request that began a
            // rename normally finishes it.
            if checked.elapsed() >= tick {
                checked = Instant::now();
                if let Err(e) = self.resolve_renames().await {
                    tracing::debug!(error = %e, "ending renames of metadata shards failed; retrying");
                }
            }
            if let Err(e) = self.send_messages().await {
                tracing::debug!(error = %e, "sending to other metadata shards failed; retrying");
            }
        }
    }

    async fn resolve_renames(&self) -> FsResult<()> {
        let old = Time(now().0.saturating_sub(ASK_FOR_OUTCOME_AFTER_NS));
        let undecided = self
            .voter
            .peek(|_, r| r.undecided_transactions(old, ITEMS_PER_ROUND_MAX))
            .map_err(fs_error)??;
        for (tx, Prepared { to, .. }) in undecided {
            match self.ask_shard(to, ShardCall::Decide(tx)).await {
                Ok(ShardReply::Decided(committed)) => {
                    let finish = ShardCommand::Finish(tx, committed);
                    self.submit_internal(Command::Shard(finish)).await?;
                }
                Ok(other) => return unexpected(&other),
                Err(FsError::Again { why, .. }) if why == why::MOVING => {}
                Err(e) => return Err(e),
            }
        }
        // Tells the source shards about all committed renames that are still recorded. Most of
        // those reports are already on their way, but a repeated report has no effect.
        for (tx, source) in self
            .voter
            .peek(|_, r| r.committed_transactions(ITEMS_PER_ROUND_MAX))
            .map_err(fs_error)??
        {
            self.finish(source, tx, true, None).await;
        }
        Ok(())
    }

    async fn send_messages(&self) -> FsResult<()> {
        let mut by_shard: BTreeMap<u8, Vec<OutboxMessage>> = BTreeMap::new();
        for message in
            self.voter.peek(|_, r| r.messages(ITEMS_PER_ROUND_MAX)).map_err(fs_error)??
        {
            by_shard.entry(message.to).or_default().push(message);
        }
        for (to, messages) in by_shard {
            let numbers = messages.iter().map(|l| l.number).collect();
            self.ask_shard(to, ShardCall::Messages(self.shard.own, messages)).await?;
            let taken = ShardCommand::MessagesTaken(numbers);
            self.submit_internal(Command::Shard(taken)).await?;
        }
        Ok(())
    }
}
