//! Requests of operators and the controller: scale, groups, flush, evict, warm, shutdown.

use crate::base::fs_error;
use crate::flush::failures::FailureCause;
use crate::flush::flusher::{FlushResult, is_ready_to_flush};
use crate::leader::group_moves::check_cores_exist;
use crate::nodes::cores;
use crate::service::Service;
use crate::service::shutdown::ShutdownProgress;
use ebb_dataplane_protocol::auth::Role;
use ebb_dataplane_protocol::control::{Control, INODES_PER_REQUEST_MAX};
use ebb_dataplane_protocol::{
    ByteRange, CoreRef, InodeId, NodeId, NodeState, STRIPE_BYTES, SignedGrant, StripeIndex,
};
use ebb_metaplane_protocol::admin::{FlushReport, SizingLimits};
use ebb_metaplane_protocol::check;
use ebb_metaplane_protocol::dump::RECORDS_PER_PAGE_MAX;
use ebb_metaplane_protocol::lease::CACHE_LEASE_DURATION;
use ebb_metaplane_protocol::shards::ShardCall;
use ebb_metaplane_protocol::{AdminCall, AdminReply, Command, FileKind, FsError, FsResult};
use ebb_namespace::FlushStage;
use ebb_rpc::awake::Instant;
use futures::StreamExt;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

/// Number of inodes that a subtree traversal visits in one read of the state.
const INODES_PER_STEP: usize = 1_000;
/// Maximum number of failures that a flush report lists by name.
const LISTED_FAILURES_MAX: usize = 20;
/// Number of failed attempts after which a requested flush gives an inode up.
const FLUSH_ATTEMPTS_MAX: usize = 4;
/// Minimum time for which a flush retries an inode: a busy node may accept a moment later.
const RETRY_TIME_MIN: Duration = Duration::from_secs(3);
/// How long a requested flush waits for a file or key that is blocked by an occupied S3 key, an
/// unanswered S3 request, or a data node. Time in which another flush uploads it doesn't count.
pub(super) const BLOCKED_WAIT_MAX: Duration = Duration::from_secs(60);
/// How long a shutdown that drops dirty data waits for its last writes to the bucket.
const BUCKET_RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a requested flush waits for a new leader to take ownership of the bucket.
const OWNERSHIP_WAIT_MAX: Duration = Duration::from_secs(10);
/// The first pause between two attempts of a requested flush. It doubles after each failure.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_millis(800);
/// One shutdown call works for this long, then reports its progress. The caller calls again.
const SHUTDOWN_CALL_DURATION: Duration = Duration::from_secs(1);
/// How often a waiting shutdown checks which sessions have unlinked files open.
const UNLINKED_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout of a call that tells a core to evict clean data.
const EVICT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent calls that load S3 data into a core's cache, and their timeout.
const WARM_CONCURRENCY: usize = 16;
const WARM_TIMEOUT: Duration = Duration::from_secs(120);

/// The failure record of a file that a requested flush couldn't upload yet.
struct FailingFile {
    failing_since: Instant,
    /// The number of failed attempts. Waits aren't counted.
    attempts: usize,
    why: String,
}

impl FailingFile {
    fn new() -> Self {
        Self { failing_since: Instant::now(), attempts: 0, why: String::new() }
    }

    fn should_give_up(&self) -> bool {
        let long = self.failing_since.elapsed();
        self.attempts >= FLUSH_ATTEMPTS_MAX && long >= RETRY_TIME_MIN || long >= BLOCKED_WAIT_MAX
    }
}

impl Service {
    pub(crate) async fn admin(
        self: &Arc<Self>,
        asker: Role,
        call: AdminCall,
    ) -> FsResult<AdminReply> {
        // A call from another metadata server concerns only this shard: that server asks each shard
        // itself.
        if asker != Role::Meta
            && let Some(reply) = Box::pin(self.forward_admin_call(&call)).await?
        {
            return Ok(reply);
        }
        let done = |_| AdminReply::Done;
        match call {
            AdminCall::Status => Ok(AdminReply::Status(Box::new(self.status().await?))),
            AdminCall::History => Ok(AdminReply::History(self.current_history())),
            AdminCall::Labels(start) => {
                let labels = self.voter.read(|_, r| r.labels_of_cluster_key_sessions(&start)).await;
                Ok(AdminReply::Labels(labels.map_err(fs_error)??))
            }
            AdminCall::SetDesiredNodes { nodes } => {
                self.check_enough_nodes(nodes).await?;
                let before = self.counts_now()?;
                let reason = self.manual_resize_reason(&before, nodes)?;
                if before.sizing.is_some() {
                    self.submit_internal(Command::SetSizing(None)).await?;
                }
                self.submit_internal(Command::SetDesiredNodes(nodes)).await?;
                self.record_resize(before.desired_nodes, nodes, reason, false);
                Ok(AdminReply::Done)
            }
            AdminCall::EnableAutoSizing(sizing) => {
                let top = SizingLimits::NODES_MAX;
                if sizing.min.max(sizing.max) > top || (1..sizing.min).contains(&sizing.max) {
                    return Err(FsError::Invalid(format!(
                        "{} to {} nodes: the limits must be in order, and at most {top}",
                        sizing.min, sizing.max
                    )));
                }
                self.check_enough_nodes(sizing.max).await?;
                self.submit_internal(Command::SetSizing(Some(sizing))).await.map(done)
            }
            AdminCall::Resize { nodes, reason } => {
                let counts = self.counts_now()?;
                let is_dry = counts.sizing.is_none_or(|sizing| sizing.dry_run);
                if nodes != counts.desired_nodes && !is_dry {
                    self.submit_internal(Command::Resize(nodes)).await?;
                }
                if counts.sizing.is_some() {
                    self.record_resize(counts.desired_nodes, nodes, &reason, is_dry);
                }
                *self.resize_reason.lock().unwrap_or_else(PoisonError::into_inner) = reason;
                Ok(AdminReply::Done)
            }
            AdminCall::SetWarnings(warnings) => {
                let mut known =
                    self.controller_warnings.lock().unwrap_or_else(PoisonError::into_inner);
                *known = warnings;
                Ok(AdminReply::Done)
            }
            AdminCall::SetNodeState { node, state } => {
                self.set_node_state(node, state).await.map(|()| AdminReply::Done)
            }
            AdminCall::MovePg { pg, to } => {
                let map = self.voter.read(|_, r| r.map()).await.map_err(fs_error)??;
                if map.group(pg).is_none() {
                    return Err(FsError::Invalid(format!("there is no placement group {pg}")));
                }
                check_cores_exist(&map, &to)?;
                self.nodes.group_moves.state().manual_targets.insert(pg, to);
                self.wakes.pg_membership.notify_one();
                Ok(AdminReply::Done)
            }
            AdminCall::Flush { inode, wait } => {
                self.voter.read(|_, r| r.attr(inode)).await.map_err(fs_error)??;
                if wait {
                    return Ok(AdminReply::Flushed(self.sync_subtree(inode).await?));
                }
                let service = Arc::clone(self);
                tokio::spawn(async move { service.sync_subtree(inode).await });
                let remaining = self.counts_now()?.dirty_inodes;
                Ok(AdminReply::Flushed(FlushReport { remaining, ..FlushReport::default() }))
            }
            AdminCall::Store { inode } => {
                self.flush_file_now(inode).await.map(|()| AdminReply::Done)
            }
            AdminCall::Revert => Ok(AdminReply::Flushed(self.flusher.revert().await?)),
            AdminCall::Evict { inode } => self.evict(inode).await.map(|()| AdminReply::Done),
            AdminCall::Warm { inode } => {
                self.voter.read(|_, r| r.attr(inode)).await.map_err(fs_error)??;
                let service = Arc::clone(self);
                tokio::spawn(async move {
                    if let Err(e) = service.warm(inode).await {
                        tracing::warn!(%inode, error = %e, "warming stopped");
                    }
                });
                Ok(AdminReply::Done)
            }
            AdminCall::Shutdown { abandon } => {
                let _step = self.shutdown_lease.begin_call().await;
                Ok(AdminReply::Flushed(self.shut_down(abandon).await?))
            }
            AdminCall::ConfirmShutdown => {
                let _step = self.shutdown_lease.begin_call().await;
                self.submit_internal(Command::ConfirmShutdown).await.map(done)
            }
            AdminCall::Resume => {
                let _step = self.shutdown_lease.begin_call().await;
                self.cancel_shutdown().await.map(|()| AdminReply::Done)
            }
            AdminCall::Abandon { node, yes } => {
                Ok(AdminReply::Abandoned(self.nodes.abandon_node(node, yes).await?))
            }
            AdminCall::StoreLost { node } => {
                self.nodes.give_up_jobs_on(node).await.map(|()| AdminReply::Done)
            }
            AdminCall::ForgetNode { node } => {
                self.nodes.forget_node(node).await.map(|()| AdminReply::Done)
            }
            AdminCall::Check(check) => Ok(AdminReply::Check(self.run_fsck(check).await?)),
            AdminCall::Repair(repairs) if repairs.len() > check::FINDINGS_PER_CALL_MAX => {
                Err(FsError::Invalid(format!(
                    "more than {} repairs in one call",
                    check::FINDINGS_PER_CALL_MAX
                )))
            }
            AdminCall::Repair(repairs) => {
                self.submit_internal(Command::Repair(repairs)).await.map(done)
            }
            AdminCall::Dump(from) => Ok(AdminReply::Dump(self.dump(from).await?)),
            AdminCall::Load(_, records) if records.len() > RECORDS_PER_PAGE_MAX => Err(
                FsError::Invalid(format!("more than {RECORDS_PER_PAGE_MAX} records in one call")),
            ),
            AdminCall::Load(step, records) => {
                self.submit_internal(Command::Load(step, records)).await.map(done)
            }
            AdminCall::Shards => {
                let renames = self.cross_shard_rename_count().await?;
                Ok(AdminReply::Shards { count: self.shard.count, renames })
            }
            AdminCall::Change(change) => {
                self.change_user_table(&change).await.map(|()| AdminReply::Done)
            }
            AdminCall::Users => {
                let table = self.voter.read(|_, r| r.user_table()).await.map_err(fs_error)??;
                Ok(AdminReply::Users(table.users))
            }
            AdminCall::Usage { since, user } => self
                .sum_billing_lines(since, self.user_named(user.as_ref())?)
                .await
                .map(AdminReply::Usage),
            AdminCall::Clear { inode } => self.clear_cache(inode).await.map(|()| AdminReply::Done),
            AdminCall::Volumes => self.volume_statuses(None).await.map(AdminReply::Volumes),
            AdminCall::Token(user) => self.issue_token(&user).await.map(AdminReply::Token),
            AdminCall::StrayData => {
                Ok(AdminReply::StrayData(self.find_stray_dirty_inodes().await?))
            }
            AdminCall::Voters => Ok(AdminReply::Voters(self.shard_voters().await?)),
            AdminCall::AddVoter { id, address } => {
                self.voter.add_voter(id, address).await.map(|()| AdminReply::Done)
            }
            AdminCall::RemoveVoter { id } => {
                self.voter.remove_voter(id).await.map(|()| AdminReply::Done)
            }
        }
    }

    /// Fails if this process no longer leads in the term in which a long call began. The caller
    /// then repeats the call at the new leader.
    pub(crate) fn check_still_leader(&self, term: Option<u64>) -> FsResult<()> {
        match self.voter.serving_term() {
            Ok(_) if self.voter.leading_term() == term => Ok(()),
            other => Err(FsError::NotLeader(other.err().flatten())),
        }
    }

    /// Fails if `nodes` data nodes (unless zero) are too few for the copies that writes need.
    async fn check_enough_nodes(&self, nodes: u32) -> FsResult<()> {
        let map = self.voter.read(|_, r| r.map()).await.map_err(fs_error)??;
        // Includes the copies that single directories require with `user.ebb.replicas`.
        let asked = map.groups().map(|(_, g)| g.min_in_sync).max();
        let min = u32::from(self.config.min_in_sync.max(asked.unwrap_or(0)));
        if nodes > 0 && nodes < min {
            return Err(FsError::Invalid(format!(
                "writes need {min} copies, which {nodes} nodes can't hold (min_in_sync, user.ebb.replicas)"
            )));
        }
        Ok(())
    }

    fn counts_now(&self) -> FsResult<ebb_namespace::MachineCounts> {
        self.voter.peek(|_, r| r.counts()).map_err(fs_error)?
    }

    async fn set_node_state(&self, node: NodeId, state: NodeState) -> FsResult<()> {
        if state == NodeState::Gone {
            let map = self.voter.read(|_, r| r.map()).await.map_err(fs_error)??;
            if map.node(node).is_none() {
                return Ok(());
            }
            if map.groups_of(node).next().is_some() {
                return Err(FsError::Invalid(format!("node {node} still holds groups")));
            }
            // The node itself must have reported that it has no dirty data, under a cluster map in
            // which it has no placement group. Otherwise removing it could lose data (I8).
            if !self.nodes.liveness.is_clean(node, map.version) {
                return Err(FsError::Again {
                    retry_after_ms: 500,
                    why: format!("node {node} has not reported yet that it holds nothing"),
                });
            }
        }
        self.submit_internal(Command::SetNodeState(node, state)).await?;
        self.wakes.pg_membership.notify_one();
        if state.is_draining() {
            self.wakes.flush_due.notify_one();
        }
        Ok(())
    }

    /// Flushes everything in a subtree that is dirty now. Also waits until this metadata shard has
    /// deleted the old S3 objects of all earlier renames and removals. The report counts the work
    /// that it gave up on.
    pub(crate) async fn sync_subtree(self: &Arc<Self>, root: InodeId) -> FsResult<FlushReport> {
        let mut report = FlushReport::default();
        let term = self.voter.leading_term();
        self.wait_for_queued_changes(root).await?;
        self.flush_tree(term, root, &mut report).await?;
        let open = self.free_keys_of_unlinked_files(term, BLOCKED_WAIT_MAX, |_| true).await?;
        self.report_undeleted(&mut report, open);
        self.finish_deletes(term, &mut report).await?;
        Ok(report)
    }

    /// Flushes everything in a subtree that is dirty now.
    pub(super) async fn flush_tree(
        self: &Arc<Self>,
        term: Option<u64>,
        root: InodeId,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        // Pending directory renames come first: until they are complete, some files aren't marked
        // dirty yet.
        let last = self.voter.peek(|_, r| r.last_dir_rename_number()).map_err(fs_error)??;
        while !self.voter.peek(|_, r| r.are_dir_renames_done(last)).map_err(fs_error)?? {
            self.check_still_leader(term)?;
            self.wakes.tree_traversals.notify_one();
            tokio::time::sleep(PAUSE_MIN).await;
        }
        let (mut walk, own) = self.voter.peek(|_, r| r.dirty_walk(root)).map_err(fs_error)??;
        let mut found: Vec<InodeId> = own.into_iter().map(|d| d.inode).collect();
        loop {
            if !walk.is_done() {
                let dirty = self.voter.step(|_, r| r.dirty_under(&mut walk, INODES_PER_STEP));
                let dirty = dirty.await.map_err(fs_error)??;
                found.extend(dirty.into_iter().map(|d| d.inode));
            }
            if found.len() >= INODES_PER_STEP || walk.is_done() {
                let mut these = std::mem::take(&mut found);
                self.flush_with_retries(term, these.clone(), report).await?;
                // A clean file may have a new hard link, which needs an object, too.
                these.extend(walk.is_done().then_some(root));
                let links = self.voter.peek(|_, r| r.dirty_links(&these)).map_err(fs_error)??;
                self.flush_with_retries(term, links, report).await?;
            }
            if walk.is_done() && found.is_empty() {
                return Ok(());
            }
        }
    }

    /// Waits until the S3 objects at `due` are deleted, or until `end`. Returns the keys left.
    pub(crate) async fn wait_for_deletes(
        &self,
        mut due: Vec<String>,
        end: Instant,
    ) -> FsResult<Vec<String>> {
        loop {
            let still = self.voter.peek(|_, r| -> FsResult<Vec<String>> {
                let mut still = Vec::new();
                for key in due {
                    if r.is_delete_due(&key)? {
                        still.push(key);
                    }
                }
                Ok(still)
            });
            due = still.map_err(fs_error)??;
            if due.is_empty() || Instant::now() >= end {
                return Ok(due);
            }
            self.flusher.hurry_deletes();
            tokio::time::sleep(PAUSE_MIN).await;
        }
    }

    /// Adds to a flush report the S3 keys whose objects should have been deleted, but still exist.
    fn report_undeleted(&self, report: &mut FlushReport, keys: Vec<String>) {
        report.remaining += keys.len() as u64;
        for key in keys.into_iter().take(LISTED_FAILURES_MAX.saturating_sub(report.failed.len())) {
            let why = match self.flusher.flushes.key_failures.get(&key) {
                Some(failure) => failure.text(),
                None => "removed or renamed here, but not yet deleted from the bucket".to_owned(),
            };
            report.failed.push((key, why));
        }
    }

    /// Waits for the pending deletes of S3 objects, and adds those that fail to `report`. This
    /// includes the old objects of files that were renamed into this metadata shard from another
    /// shard.
    async fn finish_deletes(&self, term: Option<u64>, report: &mut FlushReport) -> FsResult<()> {
        let (failures, asked) = (&self.flusher.flushes.key_failures, std::time::Instant::now());
        failures.retry_now(|_| true);
        let is_refused = |key: &String| {
            failures
                .get(key)
                .is_some_and(|f| f.cause != FailureCause::Transient && f.last_failed_at >= asked)
        };
        let mut after: Option<String> = None;
        loop {
            let due =
                self.voter.step(|_, r| r.deletes_due(after.as_deref(), INODES_PER_STEP)).await;
            let mut due = due.map_err(fs_error)??;
            let Some(last) = due.last() else { break };
            after = Some(last.clone());
            let mut progressed = Instant::now();
            while !due.is_empty() {
                self.check_still_leader(term)?;
                let before = due.len();
                due = self.wait_for_deletes(due, Instant::now() + PAUSE_MAX).await?;
                if due.iter().all(is_refused) {
                    self.report_undeleted(report, std::mem::take(&mut due));
                } else if due.len() < before {
                    progressed = Instant::now();
                } else if progressed.elapsed() >= BLOCKED_WAIT_MAX {
                    self.report_undeleted(report, due);
                    return Ok(());
                }
            }
        }
        self.finish_deletes_elsewhere(term, report).await
    }

    /// Waits until other metadata shards have deleted the old objects of files renamed to this one.
    pub(super) async fn finish_deletes_elsewhere(
        &self,
        term: Option<u64>,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        let begun = Instant::now();
        let last = self.voter.peek(|_, r| r.last_message()).map_err(fs_error)??;
        loop {
            let untaken = self
                .voter
                .peek(|_, r| r.keys_to_delete_in_other_shards(last))
                .map_err(fs_error)??;
            if untaken.is_empty() {
                return Ok(());
            }
            if begun.elapsed() >= BLOCKED_WAIT_MAX {
                self.report_undeleted(report, untaken);
                return Ok(());
            }
            self.check_still_leader(term)?;
            self.wakes.shard_messages.notify_one();
            tokio::time::sleep(PAUSE_MIN).await;
        }
    }

    /// Flushes these inodes until each was stored once, or failed too often.
    async fn flush_with_retries(
        self: &Arc<Self>,
        term: Option<u64>,
        inodes: Vec<InodeId>,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        let mut waiting: BTreeSet<InodeId> = inodes.into_iter().collect();
        let mut failures: HashMap<InodeId, FailingFile> = HashMap::new();
        let (mut pause, mut refused) = (PAUSE_MIN, HashSet::new());
        let begun = Instant::now();
        while !waiting.is_empty() {
            self.check_still_leader(term)?;
            if !self.objects.may_upload() && begun.elapsed() < OWNERSHIP_WAIT_MAX {
                // A new leader first has to take ownership of the bucket.
                tokio::time::sleep(PAUSE_MIN).await;
                continue;
            }
            let ids: Vec<InodeId> = waiting.iter().copied().collect();
            let states = self
                .voter
                .peek(|_, r| -> FsResult<Vec<_>> {
                    ids.iter()
                        .map(|id| Ok((*id, r.dirty_walk(*id).ok().and_then(|w| w.1))))
                        .collect()
                })
                .map_err(fs_error)??;
            let mut ready = Vec::new();
            let mut attrs = Vec::new();
            for (id, state) in states {
                let Some(d) = state else {
                    // Another flush stored it, or it was removed.
                    waiting.remove(&id);
                    report.flushed += 1;
                    continue;
                };
                if self.flusher.flushes.is_active(id) {
                    // Another flush is uploading the file. That time doesn't count as failing.
                    failures.entry(id).and_modify(|f| f.failing_since = Instant::now());
                } else if d.needs_attrs {
                    attrs.push(id);
                } else if is_ready_to_flush(&d) {
                    ready.push(id);
                } else {
                    let f = failures.entry(id).or_insert_with(FailingFile::new);
                    f.why = match d.stage {
                        FlushStage::Flushing(..) => "its last request got no reply".into(),
                        _ => "a data node doesn't answer".into(),
                    };
                    self.flusher.hurry_deletes();
                }
            }
            let mut paused = ready.is_empty();
            let mut failed = false;
            let mut results = self.flusher.load_attributes(attrs).await;
            for batch in ready.chunks(INODES_PER_STEP) {
                results.extend(self.flusher.flush_with_blockers(batch.to_vec()).await);
            }
            for (id, result) in results {
                refused.extend(matches!(result, FlushResult::Refused(_)).then_some(id));
                let (attempts, why) = match result {
                    FlushResult::Done(bytes) => {
                        waiting.remove(&id);
                        report.flushed += 1;
                        report.bytes += bytes;
                        continue;
                    }
                    FlushResult::Skipped => {
                        paused = true;
                        (0, "it can't be flushed now".into())
                    }
                    FlushResult::Failed(why) | FlushResult::Refused(why) => (1, why),
                    FlushResult::Blocked(_) => (0, "its key is busy".into()),
                };
                failed |= !paused || attempts > 0;
                let f = failures.entry(id).or_insert_with(FailingFile::new);
                (f.attempts, f.why) = (f.attempts + attempts, why);
            }
            let given_up: Vec<InodeId> = failures
                .iter()
                // A file isn't given up while another flush has it, because that flush may succeed.
                .filter(|(id, f)| f.should_give_up() && !self.flusher.flushes.is_active(**id))
                .filter(|(id, _)| waiting.contains(id))
                .map(|(id, _)| *id)
                .collect();
            for id in given_up {
                waiting.remove(&id);
                report.remaining += 1;
                report.is_refused |= refused.contains(&id);
                if report.failed.len() < LISTED_FAILURES_MAX {
                    let why =
                        self.flusher.failure_reason(id).or(failures.remove(&id).map(|f| f.why));
                    let why = why.unwrap_or_default();
                    report.failed.push((self.path_text(id), why));
                }
            }
            if (paused || failed) && !waiting.is_empty() {
                // Each attempt pins data at the cores, until they are told its outcome.
                self.wakes.notices_pending.notify_one();
                tokio::time::sleep(pause).await;
                pause = if failed { (pause * 2).min(PAUSE_MAX) } else { PAUSE_MIN };
            }
        }
        Ok(())
    }

    pub(super) async fn evict(&self, root: InodeId) -> FsResult<()> {
        let map = self.voter.read(|_, r| r.map()).await.map_err(fs_error)??;
        let holders: HashSet<CoreRef> = map.pgs.iter().filter_map(|g| g.primary()).collect();
        let tell = |inodes: Vec<InodeId>| {
            let (map, holders) = (&map, &holders);
            async move {
                let request = Control::EvictClean(inodes);
                for core in holders {
                    self.nodes
                        .cores
                        .call_expecting_done(map, *core, &request, EVICT_TIMEOUT)
                        .await
                        .map_err(|e| FsError::Io(e.to_string()))?;
                }
                Ok::<_, FsError>(())
            }
        };
        if root == InodeId::ROOT {
            return tell(Vec::new()).await;
        }
        let (mut walk, _) = self.voter.peek(|_, r| r.dirty_walk(root)).map_err(fs_error)??;
        tell(vec![root]).await?;
        while !walk.is_done() {
            let step = self
                .voter
                .step(|_, r| r.inodes_under(&mut walk, INODES_PER_REQUEST_MAX))
                .await
                .map_err(fs_error)??;
            if !step.is_empty() {
                tell(step).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn warm(self: &Arc<Self>, root: InodeId) -> FsResult<()> {
        self.objects.list_subtree(root).await?;
        self.start_nodes_and_wait().await?;
        let (mut walk, _) = self.voter.peek(|_, r| r.dirty_walk(root)).map_err(fs_error)??;
        let mut inodes = vec![root];
        loop {
            futures::stream::iter(std::mem::take(&mut inodes))
                .for_each_concurrent(WARM_CONCURRENCY, |inode| async move {
                    if let Err(e) = self.warm_file(inode).await {
                        tracing::debug!(%inode, error = %e, "warming a file failed");
                    }
                })
                .await;
            if walk.is_done() {
                return Ok(());
            }
            inodes = self
                .voter
                .step(|_, r| r.inodes_under(&mut walk, INODES_PER_STEP))
                .await
                .map_err(fs_error)??;
        }
    }

    /// Asks for data nodes if a placement group has none. Then waits until the groups have reached
    /// their final nodes, because a group that moves later leaves its cached data behind.
    async fn start_nodes_and_wait(&self) -> FsResult<()> {
        self.nodes.is_node_start_requested.store(true, Ordering::Release);
        if !self.nodes.should_start_nodes(&self.map()?) {
            return Ok(());
        }
        let begun = Instant::now();
        while begun.elapsed() < WARM_TIMEOUT {
            let s = Box::pin(self.status()).await?;
            let active = s.map.nodes.iter().filter(|n| n.state == NodeState::Active).count();
            let has_enough_nodes = !s.wake_wanted && active >= s.desired_nodes as usize;
            if has_enough_nodes && s.moves.is_empty() && s.count_misplaced_groups() == 0 {
                break;
            }
            tokio::time::sleep(PAUSE_MIN).await;
        }
        Ok(())
    }

    async fn warm_file(&self, inode: InodeId) -> FsResult<()> {
        let (attr, grant) = self
            .voter
            .peek(|_, r| -> FsResult<_> { Ok((r.attr(inode)?.0, r.control_grant(inode)?)) })
            .map_err(fs_error)??;
        if attr.kind != FileKind::File {
            return Ok(());
        }
        let map = self.map()?;
        let grant = SignedGrant::sign(&grant, &self.key);
        for stripe in 0..StripeIndex::count_for_bytes(attr.size) {
            let stripe = StripeIndex(stripe);
            let Some(core) = cores::primary_of_stripe(&map, inode, stripe) else { continue };
            let end = (stripe.start() + STRIPE_BYTES).min(attr.size);
            let request = Control::Warm(grant.clone(), ByteRange { start: stripe.start(), end });
            self.nodes
                .cores
                .call_expecting_done(&map, core, &request, WARM_TIMEOUT)
                .await
                .map_err(|e| FsError::Io(e.to_string()))?;
        }
        Ok(())
    }

    /// Advances the shutdown for a while. When the report has zero `remaining`, it is complete.
    async fn shut_down(self: &Arc<Self>, abandon: bool) -> FsResult<FlushReport> {
        let term = self.voter.leading_term();
        let read_only = self.config.bucket.read_only;
        if !read_only && !self.objects.owns_bucket() && !self.objects.has_read_owner().await {
            self.wakes.bucket_ownership.notify_one();
            return Err(ebb_namespace::again("the new leader doesn't own the bucket yet"));
        }
        self.submit_internal(Command::SetShutdown(true)).await?;
        self.set_shutdown_in_other_shards(true).await?;
        if read_only {
            return Ok(FlushReport::default());
        }
        if abandon {
            let release = async {
                // Without the user table, revoked tokens would work again after a restart (R119).
                self.objects.store_user_table(false).await?;
                self.objects.mark_bucket_shut_down().await
            };
            let released = tokio::time::timeout(BUCKET_RELEASE_TIMEOUT, release);
            let silent = |_| FsError::S3Unavailable("the bucket could not be released".into());
            released.await.map_err(silent)??;
            return Ok(FlushReport::default());
        }
        if !self.objects.owns_bucket()
            && self.counts_now()?.dirty_inodes + self.work_left_in_other_shards().await? == 0
        {
            // An earlier call has already finished the shutdown, and marked the bucket as asleep.
            return Ok(FlushReport::default());
        }
        if !self.flusher.flushes.is_flushing_everything.swap(true, Ordering::AcqRel) {
            self.flusher.flushes.retry_all_now();
        }
        let steps = self.counts.upload_steps.load(Ordering::Relaxed);
        let before = self.counts.flushed_inodes.load(Ordering::Relaxed);
        let bytes = self.counts.flushed_bytes.load(Ordering::Relaxed);
        let begun = Instant::now();
        let (mut stored, mut was_done) = (ShutdownProgress::default(), false);
        let mut report = loop {
            self.check_still_leader(term)?;
            let left = self.count_shutdown_work(&mut stored).await?
                + self.work_left_in_other_shards().await?;
            let left = left.max(u64::from(self.flusher.flushes.is_busy()));
            // Two checks in a row must find nothing left: a message between metadata shards may
            // give work to a shard that has just reported none.
            if left == 0 && was_done {
                self.objects.store_user_table(true).await?;
                self.store_billing_hours(None).await?;
                self.ask_other_shards(&ShardCall::StoreHours).await?;
                self.objects.mark_bucket_shut_down().await?;
                self.flusher.flushes.is_flushing_everything.store(false, Ordering::Release);
                break FlushReport::default();
            }
            was_done = left == 0;
            // Work must be left: a report of zero would tell the caller that the shutdown is done.
            if !was_done && begun.elapsed() >= SHUTDOWN_CALL_DURATION {
                break FlushReport {
                    remaining: left,
                    failed: self.shutdown_blockers()?,
                    ..FlushReport::default()
                };
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        report.is_uploading = self.counts.upload_steps.load(Ordering::Relaxed) > steps;
        report.flushed = self.counts.flushed_inodes.load(Ordering::Relaxed) - before;
        report.bytes = self.counts.flushed_bytes.load(Ordering::Relaxed) - bytes;
        Ok(report)
    }

    /// Counts the work items that a shutdown still waits for, and wakes the loops that do them.
    pub(crate) async fn count_shutdown_work(&self, stored: &mut ShutdownProgress) -> FsResult<u64> {
        // Delegations are recalled before the counts are read. While a session has a delegation, it
        // may have queued changes that the counts lack.
        let holders = self.recall_below(InodeId::ROOT)?.len() as u64;
        let c = self.counts_now()?;
        let transfers = self.voter.peek(|_, r| r.has_transfers()).map_err(fs_error)?;
        let uploads = self.voter.peek(|_, r| r.uploads(1)).map_err(fs_error)??;
        let rest = holders
            + c.dirty_inodes
            + u64::from(c.dirty_inodes == 0) * uploads.len() as u64
            + c.pending_keys
            + c.primary_notices
            + c.dir_renames
            + u64::from(transfers)
            + u64::from(c.jobs.jobs);
        if rest > 0 {
            self.wakes.shard_messages.notify_one();
            self.wakes.flush_due.notify_one();
            self.wakes.notices_pending.notify_one();
            self.flusher.hurry_deletes();
            return Ok(rest);
        }
        let since = *stored.last_phase_started_at.get_or_insert_with(Instant::now);
        let mut left = self.count_unlinked_leased_files()?;
        // Ends the sessions that have unlinked files open, or those files' objects would stay in
        // the bucket. The check is rate-limited, because it reads the record of every open file.
        if left == 0
            || stored
                .unlinked_readers_checked_at
                .is_none_or(|at| at.elapsed() >= UNLINKED_POLL_INTERVAL)
        {
            let readers = self.readers_of_unlinked(since.elapsed() >= CACHE_LEASE_DURATION)?;
            stored.unlinked_readers_checked_at = Some(Instant::now());
            left += readers.len() as u64;
            if !readers.is_empty() {
                tracing::info!(?readers, "ending the sessions that have unlinked files open");
                self.end_sessions(readers).await?;
            }
        }
        Ok(left)
    }

    /// Lists what delays a shutdown, and why: failed flushes and deletes, jobs, lost S3 replies.
    fn shutdown_blockers(&self) -> FsResult<Vec<(String, String)>> {
        let everything = ebb_metaplane_protocol::Time(i64::MAX);
        let dirty = self
            .voter
            .peek(|_, r| r.dirty_batch(INODES_PER_STEP, everything, None))
            .map_err(fs_error)??;
        let keys =
            self.voter.peek(|_, r| r.dangling_keys(LISTED_FAILURES_MAX)).map_err(fs_error)??;
        let jobs = self.voter.peek(|_, r| r.jobs()).map_err(fs_error)?.unwrap_or_default();
        let jobs = jobs.into_iter().map(|job| (job.path(), "this job has not ended".to_owned()));
        let now = std::time::Instant::now();
        let (_, refused) = self.flusher.flushes.key_failures.list_overdue(LISTED_FAILURES_MAX, now);
        let at = ebb_voter::raft::clock::now().0;
        let waiting = keys.into_iter().map(|(key, until)| {
            let left = until.0.saturating_sub(at).max(0) / 1_000_000_000;
            let why = format!(
                "S3 may still apply a request whose reply was lost; its signature expires in {left} s"
            );
            (key, why)
        });
        Ok(dirty
            .iter()
            .filter_map(|d| Some((self.path_text(d.inode), self.flusher.failure_reason(d.inode)?)))
            .take(LISTED_FAILURES_MAX)
            .chain(refused.into_iter().map(|(key, failure)| (key, failure.text())))
            .chain(jobs.take(LISTED_FAILURES_MAX))
            .chain(waiting)
            .collect())
    }
}
