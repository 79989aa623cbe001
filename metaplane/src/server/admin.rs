//! Handles the requests of operators and the controller. They resize the cluster, migrate placement
//! groups, flush files to S3, evict or preload cached data, and shut the cluster down.

use crate::base::fs_error;
use crate::flush::failures::FailureCause;
use crate::flush::flusher::{FlushResult, is_ready_to_flush};
use crate::leader::group_moves::check_cores_exist;
use crate::nodes::cores;
use crate::service::MetadataShardService;
use crate::service::shutdown::ShutdownProgress;
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::control::{ControlRequest, INODES_PER_REQUEST_MAX};
use ebb_dataplane_protocol::{
    ByteRange, CoreRef, InodeId, NodeId, NodeState, STRIPE_BYTES, SignedGrant, StripeIndex,
};
use ebb_metaplane_protocol::admin::{AutoscaleLimits, FlushReport};
use ebb_metaplane_protocol::check;
use ebb_metaplane_protocol::dump::DUMP_RECORDS_PER_PAGE_MAX;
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
const INODES_PER_TREE_WALK_STEP: usize = 1_000;
/// Maximum number of failures that a flush report lists by name.
const REPORTED_FLUSH_FAILURES_MAX: usize = 20;
/// Number of failed attempts after which a requested flush gives an inode up.
const FLUSH_ATTEMPTS_MAX: usize = 4;
/// Minimum time for which a requested flush to S3 keeps retrying a file. A data node that is too
/// busy for the flush may have time a moment later.
const FLUSH_RETRY_TOTAL_TIME_MIN: Duration = Duration::from_secs(3);
/// How long a requested flush waits for a blocked upload or delete. The cause may be an S3 key that
/// another file still uses, an unanswered S3 request, or a data node that doesn't reply. Time in
/// which another flush is uploading the file doesn't count.
pub(super) const REQUESTED_FLUSH_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a shutdown that abandons dirty data waits for S3. Even such a shutdown uploads the user
/// table, and records in the bucket that the cluster has stopped.
const BUCKET_RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a requested flush waits for a new leader to take ownership of the bucket.
const BUCKET_OWNERSHIP_WAIT_MAX: Duration = Duration::from_secs(10);
/// The first pause between two attempts of a requested flush. It doubles after each failure.
const FLUSH_RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const FLUSH_RETRY_DELAY_MAX: Duration = Duration::from_millis(800);
/// One shutdown call works for this long, then reports its progress. The caller calls again.
const SHUTDOWN_PROGRESS_REPLY_INTERVAL: Duration = Duration::from_secs(1);
/// How often a waiting shutdown checks which sessions have unlinked files open.
const OPEN_UNLINKED_FILES_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout of a call that tells a core to evict clean data.
const CACHE_EVICT_CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent calls that preload a file from S3 into the data nodes' caches.
const CACHE_WARM_CONCURRENCY: usize = 16;
const CACHE_WARM_TIMEOUT: Duration = Duration::from_secs(120);

/// The failure record of a file that a requested flush couldn't upload yet.
struct FileFlushFailure {
    failing_since: Instant,
    /// How many attempts to flush the file have failed. An attempt that was skipped, or blocked by
    /// a busy S3 key, doesn't count.
    failed_attempt_count: usize,
    reason: String,
}

impl FileFlushFailure {
    fn new() -> Self {
        Self { failing_since: Instant::now(), failed_attempt_count: 0, reason: String::new() }
    }

    fn should_give_up(&self) -> bool {
        let long = self.failing_since.elapsed();
        self.failed_attempt_count >= FLUSH_ATTEMPTS_MAX && long >= FLUSH_RETRY_TOTAL_TIME_MIN
            || long >= REQUESTED_FLUSH_STALL_TIMEOUT
    }
}

impl MetadataShardService {
    pub(crate) async fn handle_admin_call(
        self: &Arc<Self>,
        asker: CallerRole,
        call: AdminCall,
    ) -> FsResult<AdminReply> {
        // Calls from operators and the controller may be forwarded to other metadata shards. A call
        // from another metadata server is never forwarded, because the sender contacts each shard
        // itself.
        if asker != CallerRole::Meta
            && let Some(reply) = Box::pin(self.forward_admin_call(&call)).await?
        {
            return Ok(reply);
        }
        let done = |_| AdminReply::Done;
        match call {
            AdminCall::Status => Ok(AdminReply::Status(Box::new(self.status().await?))),
            AdminCall::History => Ok(AdminReply::History(self.load_history_snapshot())),
            AdminCall::Labels(start) => {
                let labels = self.voter.read(|_, r| r.cluster_key_session_labels(&start)).await;
                Ok(AdminReply::Labels(labels.map_err(fs_error)??))
            }
            AdminCall::SetDesiredNodes { nodes } => {
                self.check_node_count_allows_writes(nodes).await?;
                let before = self.current_namespace_status()?;
                let reason = self.manual_resize_reason(&before, nodes)?;
                if before.autoscale_limits.is_some() {
                    self.submit_server_command(Command::SetSizing(None)).await?;
                }
                self.submit_server_command(Command::SetDesiredNodes(nodes)).await?;
                self.record_node_count_change(before.desired_node_count, nodes, reason, false);
                Ok(AdminReply::Done)
            }
            AdminCall::EnableAutoSizing(sizing) => {
                let top = AutoscaleLimits::NODES_MAX;
                if sizing.min.max(sizing.max) > top || (1..sizing.min).contains(&sizing.max) {
                    return Err(FsError::Invalid(format!(
                        "{} to {} nodes: the limits must be in order, and at most {top}",
                        sizing.min, sizing.max
                    )));
                }
                self.check_node_count_allows_writes(sizing.max).await?;
                self.submit_server_command(Command::SetSizing(Some(sizing))).await.map(done)
            }
            AdminCall::Resize { nodes, reason } => {
                let counts = self.current_namespace_status()?;
                let is_dry = counts.autoscale_limits.is_none_or(|sizing| sizing.dry_run);
                if nodes != counts.desired_node_count && !is_dry {
                    self.submit_server_command(Command::Resize(nodes)).await?;
                }
                if counts.autoscale_limits.is_some() {
                    self.record_node_count_change(
                        counts.desired_node_count,
                        nodes,
                        &reason,
                        is_dry,
                    );
                }
                *self.node_count_change_reason.lock().unwrap_or_else(PoisonError::into_inner) =
                    reason;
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
                let map = self.voter.read(|_, r| r.cluster_map()).await.map_err(fs_error)??;
                if map.pg(pg).is_none() {
                    return Err(FsError::Invalid(format!("there is no placement group {pg}")));
                }
                check_cores_exist(&map, &to)?;
                self.nodes.pg_migrations.state().operator_requested_members.insert(pg, to);
                self.loop_wakeups.pg_membership_change_requested.notify_one();
                Ok(AdminReply::Done)
            }
            AdminCall::Flush { inode, wait } => {
                self.voter
                    .read(|_, r| r.attr_and_is_incomplete(inode))
                    .await
                    .map_err(fs_error)??;
                if wait {
                    return Ok(AdminReply::Flushed(self.sync_subtree(inode).await?));
                }
                let service = Arc::clone(self);
                tokio::spawn(async move { service.sync_subtree(inode).await });
                let dirty_inode_count = self.current_namespace_status()?.dirty_inode_count;
                Ok(AdminReply::Flushed(FlushReport { dirty_inode_count, ..FlushReport::default() }))
            }
            AdminCall::Store { inode } => {
                self.flush_write_through_file(inode).await.map(|()| AdminReply::Done)
            }
            AdminCall::Revert => {
                Ok(AdminReply::Flushed(self.flusher.revert_changes_refused_by_s3().await?))
            }
            AdminCall::Evict { inode } => {
                self.evict_subtree_from_cache(inode).await.map(|()| AdminReply::Done)
            }
            AdminCall::Warm { inode } => {
                self.voter
                    .read(|_, r| r.attr_and_is_incomplete(inode))
                    .await
                    .map_err(fs_error)??;
                let service = Arc::clone(self);
                tokio::spawn(async move {
                    if let Err(e) = service.warm_cache_for_subtree(inode).await {
                        tracing::warn!(%inode, error = %e, "warming stopped");
                    }
                });
                Ok(AdminReply::Done)
            }
            AdminCall::Shutdown { abandon } => {
                let _step = self.last_shutdown_request_time.lock_for_shutdown_request().await;
                Ok(AdminReply::Flushed(self.advance_cluster_shutdown(abandon).await?))
            }
            AdminCall::ConfirmShutdown => {
                let _step = self.last_shutdown_request_time.lock_for_shutdown_request().await;
                self.submit_server_command(Command::ConfirmShutdown).await.map(done)
            }
            AdminCall::Resume => {
                let _step = self.last_shutdown_request_time.lock_for_shutdown_request().await;
                self.cancel_shutdown().await.map(|()| AdminReply::Done)
            }
            AdminCall::Abandon { node, yes } => Ok(AdminReply::Abandoned(
                self.nodes.abandon_lost_node_if_confirmed(node, yes).await?,
            )),
            AdminCall::StoreLost { node } => {
                self.nodes.abandon_job_data_on_lost_node(node).await.map(|()| AdminReply::Done)
            }
            AdminCall::ForgetNode { node } => {
                self.nodes.forget_node(node).await.map(|()| AdminReply::Done)
            }
            AdminCall::Check(check) => Ok(AdminReply::Check(self.start_or_poll_fsck(check).await?)),
            AdminCall::Repair(repairs) if repairs.len() > check::FINDINGS_PER_CALL_MAX => {
                Err(FsError::Invalid(format!(
                    "more than {} repairs in one call",
                    check::FINDINGS_PER_CALL_MAX
                )))
            }
            AdminCall::Repair(repairs) => {
                self.submit_server_command(Command::Repair(repairs)).await.map(done)
            }
            AdminCall::Dump(from) => {
                Ok(AdminReply::Dump(self.next_metadata_dump_page(from).await?))
            }
            AdminCall::Load(_, records) if records.len() > DUMP_RECORDS_PER_PAGE_MAX => {
                Err(FsError::Invalid(format!(
                    "more than {DUMP_RECORDS_PER_PAGE_MAX} records in one call"
                )))
            }
            AdminCall::Load(step, records) => {
                self.submit_server_command(Command::Load(step, records)).await.map(done)
            }
            AdminCall::Shards => {
                let renames = self.cross_shard_rename_count().await?;
                Ok(AdminReply::Shards { count: self.shard.shard_count, renames })
            }
            AdminCall::Change(change) => {
                self.change_user_table(&change).await.map(|()| AdminReply::Done)
            }
            AdminCall::Users => {
                let table = self.voter.read(|_, r| r.user_table()).await.map_err(fs_error)??;
                Ok(AdminReply::Users(table.users))
            }
            AdminCall::Usage { since, user } => self
                .sum_billing_lines(since, self.user_id_by_name(user.as_ref())?)
                .await
                .map(AdminReply::Usage),
            AdminCall::Clear { inode } => {
                self.clear_subtree_cache(inode).await.map(|()| AdminReply::Done)
            }
            AdminCall::Volumes => self.volume_statuses(None).await.map(AdminReply::Volumes),
            AdminCall::Token(user) => self.issue_token(&user).await.map(AdminReply::Token),
            AdminCall::StrayData => {
                Ok(AdminReply::StrayData(self.find_dirty_data_of_clean_inodes().await?))
            }
            AdminCall::Voters => Ok(AdminReply::Voters(self.voters_of_this_shard().await?)),
            AdminCall::AddVoter { id, address } => {
                self.voter.add_voter(id, address).await.map(|()| AdminReply::Done)
            }
            AdminCall::RemoveVoter { id } => {
                self.voter.remove_voter(id).await.map(|()| AdminReply::Done)
            }
        }
    }

    /// Fails unless this server is still the Raft leader in `term`. Calls that take long, such as a
    /// flush, pass the term in which they began. After the error, the caller repeats its call at
    /// the new leader.
    pub(crate) fn check_still_leader(&self, term: Option<u64>) -> FsResult<()> {
        match self.voter.serving_term_or_leader_hint() {
            Ok(_) if self.voter.leading_term() == term => Ok(()),
            other => Err(FsError::NotLeader(other.err().flatten())),
        }
    }

    /// Fails if a cluster of `nodes` data nodes couldn't accept writes, because writes need more
    /// in-sync replicas than that. Zero nodes are always allowed.
    async fn check_node_count_allows_writes(&self, nodes: u32) -> FsResult<()> {
        let map = self.voter.read(|_, r| r.cluster_map()).await.map_err(fs_error)??;
        // A directory can demand more replicas than the cluster's default, with
        // `user.ebb.replicas`. So the highest minimum of all placement groups counts.
        let asked = map.pgs_in_use().map(|(_, g)| g.min_in_sync).max();
        let min = u32::from(self.config.min_in_sync.max(asked.unwrap_or(0)));
        if nodes > 0 && nodes < min {
            return Err(FsError::Invalid(format!(
                "writes need {min} copies, which {nodes} nodes can't hold (min_in_sync, user.ebb.replicas)"
            )));
        }
        Ok(())
    }

    fn current_namespace_status(&self) -> FsResult<ebb_namespace::NamespaceStatus> {
        self.voter.read_local_state(|_, r| r.namespace_status()).map_err(fs_error)?
    }

    async fn set_node_state(&self, node: NodeId, state: NodeState) -> FsResult<()> {
        if state == NodeState::Gone {
            let map = self.voter.read(|_, r| r.cluster_map()).await.map_err(fs_error)??;
            if map.node(node).is_none() {
                return Ok(());
            }
            if map.pgs_of_node(node).next().is_some() {
                return Err(FsError::Invalid(format!("node {node} still holds groups")));
            }
            // A node may go only after it has reported that it has no dirty data, or data could be
            // lost (I8). The report counts only if the node already knew the current cluster map,
            // in which it has no placement group.
            if !self.nodes.liveness.is_node_fully_flushed(node, map.version) {
                return Err(FsError::Again {
                    retry_after_ms: 500,
                    why: format!("node {node} has not reported yet that it holds nothing"),
                });
            }
        }
        self.submit_server_command(Command::SetNodeState(node, state)).await?;
        self.loop_wakeups.pg_membership_change_requested.notify_one();
        if state.is_draining() {
            self.loop_wakeups.flush_due.notify_one();
        }
        Ok(())
    }

    /// Flushes everything in a subtree that is dirty now. Also waits until this metadata shard has
    /// deleted the old S3 objects of all earlier renames and removals. The returned report counts
    /// the uploads and deletes that couldn't be completed.
    pub(crate) async fn sync_subtree(self: &Arc<Self>, root: InodeId) -> FsResult<FlushReport> {
        let mut report = FlushReport::default();
        let term = self.voter.leading_term();
        self.wait_for_queued_changes(root).await?;
        self.flush_subtree(term, root, &mut report).await?;
        let open = self
            .move_unlinked_files_to_temp_keys(term, REQUESTED_FLUSH_STALL_TIMEOUT, |_| true)
            .await?;
        self.add_undeleted_objects_to_report(&mut report, open);
        self.wait_for_all_object_deletes(term, &mut report).await?;
        Ok(report)
    }

    /// Flushes everything in a subtree that is dirty now.
    pub(super) async fn flush_subtree(
        self: &Arc<Self>,
        term: Option<u64>,
        root: InodeId,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        // A directory rename changes the S3 keys of all files below the directory, and a background
        // tree walk marks those files dirty. Waits for pending walks first, so that the flush
        // misses none of these files.
        let last =
            self.voter.read_local_state(|_, r| r.last_dir_rename_id()).map_err(fs_error)??;
        while !self
            .voter
            .read_local_state(|_, r| r.are_dir_renames_done_up_to(last))
            .map_err(fs_error)??
        {
            self.check_still_leader(term)?;
            self.loop_wakeups.background_tree_walk_due.notify_one();
            tokio::time::sleep(FLUSH_RETRY_DELAY_MIN).await;
        }
        let (mut walk, own) = self
            .voter
            .read_local_state(|_, r| r.begin_dirty_subtree_walk(root))
            .map_err(fs_error)??;
        let mut found: Vec<InodeId> = own.into_iter().map(|d| d.inode).collect();
        loop {
            if !walk.is_done() {
                let dirty = self.voter.read_local_state_then_yield(|_, r| {
                    r.next_dirty_inodes_in_subtree(&mut walk, INODES_PER_TREE_WALK_STEP)
                });
                let dirty = dirty.await.map_err(fs_error)??;
                found.extend(dirty.into_iter().map(|d| d.inode));
            }
            if found.len() >= INODES_PER_TREE_WALK_STEP || walk.is_done() {
                let mut these = std::mem::take(&mut found);
                self.flush_with_retries(term, these.clone(), report).await?;
                // Each name of a hard-linked file has its own S3 object. So a new hard link must be
                // flushed, even if the file itself is clean.
                these.extend(walk.is_done().then_some(root));
                let links = self
                    .voter
                    .read_local_state(|_, r| r.hard_links_needing_flush(&these))
                    .map_err(fs_error)??;
                self.flush_with_retries(term, links, report).await?;
            }
            if walk.is_done() && found.is_empty() {
                return Ok(());
            }
        }
    }

    /// Waits until the S3 objects with the keys in `due` are deleted, but not beyond the deadline
    /// `end`. Returns the keys whose objects aren't deleted yet.
    pub(crate) async fn wait_for_object_deletes(
        &self,
        mut due: Vec<String>,
        end: Instant,
    ) -> FsResult<Vec<String>> {
        loop {
            let still = self.voter.read_local_state(|_, r| -> FsResult<Vec<String>> {
                let mut still = Vec::new();
                for key in due {
                    if r.is_s3_object_delete_pending(&key)? {
                        still.push(key);
                    }
                }
                Ok(still)
            });
            due = still.map_err(fs_error)??;
            if due.is_empty() || Instant::now() >= end {
                return Ok(due);
            }
            self.flusher.trigger_s3_deletes_now();
            tokio::time::sleep(FLUSH_RETRY_DELAY_MIN).await;
        }
    }

    /// Adds to a flush report the S3 keys whose objects should have been deleted, but still exist.
    fn add_undeleted_objects_to_report(&self, report: &mut FlushReport, keys: Vec<String>) {
        report.dirty_inode_count += keys.len() as u64;
        for key in keys
            .into_iter()
            .take(REPORTED_FLUSH_FAILURES_MAX.saturating_sub(report.failed_paths_and_reasons.len()))
        {
            let why = match self.flusher.flush_tracker.failures_by_s3_key.get(&key) {
                Some(failure) => failure.message_with_advice(),
                None => "removed or renamed here, but not yet deleted from the bucket".to_owned(),
            };
            report.failed_paths_and_reasons.push((key, why));
        }
    }

    /// Waits for the pending deletes of S3 objects, and adds those that fail to `report`. This
    /// includes the old objects of files that were renamed into this metadata shard from another
    /// shard.
    async fn wait_for_all_object_deletes(
        &self,
        term: Option<u64>,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        let (failures, asked) =
            (&self.flusher.flush_tracker.failures_by_s3_key, std::time::Instant::now());
        failures.end_backoff_where(|_| true);
        let is_refused = |key: &String| {
            failures
                .get(key)
                .is_some_and(|f| f.cause != FailureCause::Transient && f.last_failed_at >= asked)
        };
        let mut after: Option<String> = None;
        loop {
            let due = self
                .voter
                .read_local_state_then_yield(|_, r| {
                    r.s3_keys_awaiting_delete(after.as_deref(), INODES_PER_TREE_WALK_STEP)
                })
                .await;
            let mut due = due.map_err(fs_error)??;
            let Some(last) = due.last() else { break };
            after = Some(last.clone());
            let mut progressed = Instant::now();
            while !due.is_empty() {
                self.check_still_leader(term)?;
                let before = due.len();
                due = self
                    .wait_for_object_deletes(due, Instant::now() + FLUSH_RETRY_DELAY_MAX)
                    .await?;
                if due.iter().all(is_refused) {
                    self.add_undeleted_objects_to_report(report, std::mem::take(&mut due));
                } else if due.len() < before {
                    progressed = Instant::now();
                } else if progressed.elapsed() >= REQUESTED_FLUSH_STALL_TIMEOUT {
                    self.add_undeleted_objects_to_report(report, due);
                    return Ok(());
                }
            }
        }
        self.wait_for_deletes_in_other_shards(term, report).await
    }

    /// Waits until other metadata shards have deleted the old S3 objects of the files that were
    /// renamed from there into this shard.
    pub(super) async fn wait_for_deletes_in_other_shards(
        &self,
        term: Option<u64>,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        let begun = Instant::now();
        let last = self
            .voter
            .read_local_state(|_, r| r.last_shard_message_number())
            .map_err(fs_error)??;
        loop {
            let untaken = self
                .voter
                .read_local_state(|_, r| r.pending_cross_shard_key_deletes(last))
                .map_err(fs_error)??;
            if untaken.is_empty() {
                return Ok(());
            }
            if begun.elapsed() >= REQUESTED_FLUSH_STALL_TIMEOUT {
                self.add_undeleted_objects_to_report(report, untaken);
                return Ok(());
            }
            self.check_still_leader(term)?;
            self.loop_wakeups.outgoing_shard_messages_pending.notify_one();
            tokio::time::sleep(FLUSH_RETRY_DELAY_MIN).await;
        }
    }

    /// Flushes these inodes to S3, and retries until each inode was uploaded once or has failed too
    /// often.
    async fn flush_with_retries(
        self: &Arc<Self>,
        term: Option<u64>,
        inodes: Vec<InodeId>,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        let mut waiting: BTreeSet<InodeId> = inodes.into_iter().collect();
        let mut failures: HashMap<InodeId, FileFlushFailure> = HashMap::new();
        let (mut pause, mut refused) = (FLUSH_RETRY_DELAY_MIN, HashSet::new());
        let begun = Instant::now();
        while !waiting.is_empty() {
            self.check_still_leader(term)?;
            if !self.bucket_manager.can_upload() && begun.elapsed() < BUCKET_OWNERSHIP_WAIT_MAX {
                // A new leader first has to take ownership of the bucket.
                tokio::time::sleep(FLUSH_RETRY_DELAY_MIN).await;
                continue;
            }
            let ids: Vec<InodeId> = waiting.iter().copied().collect();
            let states = self
                .voter
                .read_local_state(|_, r| -> FsResult<Vec<_>> {
                    ids.iter()
                        .map(|id| Ok((*id, r.begin_dirty_subtree_walk(*id).ok().and_then(|w| w.1))))
                        .collect()
                })
                .map_err(fs_error)??;
            let mut ready = Vec::new();
            let mut inodes_needing_attrs = Vec::new();
            for (id, state) in states {
                let Some(d) = state else {
                    // The inode is no longer dirty: another flush has uploaded it, or it was
                    // removed.
                    waiting.remove(&id);
                    report.flushed_inode_count += 1;
                    continue;
                };
                if self.flusher.flush_tracker.is_inode_being_flushed(id) {
                    // A concurrent flush is already uploading the file. Reset `failing_since`, so
                    // that the time spent waiting for that upload doesn't count towards giving up
                    // on the file.
                    failures.entry(id).and_modify(|f| f.failing_since = Instant::now());
                } else if d.needs_attrs_from_s3 {
                    inodes_needing_attrs.push(id);
                } else if is_ready_to_flush(&d) {
                    ready.push(id);
                } else {
                    let f = failures.entry(id).or_insert_with(FileFlushFailure::new);
                    f.reason = match d.stage {
                        FlushStage::Flushing(..) => "its last request got no reply".into(),
                        _ => "a data node doesn't answer".into(),
                    };
                    self.flusher.trigger_s3_deletes_now();
                }
            }
            let mut paused = ready.is_empty();
            let mut failed = false;
            let mut results = self.flusher.fetch_missing_attrs_from_s3(inodes_needing_attrs).await;
            for batch in ready.chunks(INODES_PER_TREE_WALK_STEP) {
                results.extend(self.flusher.flush_inodes_and_key_occupants(batch.to_vec()).await);
            }
            for (id, result) in results {
                refused.extend(matches!(result, FlushResult::Refused(_)).then_some(id));
                let (attempts, why) = match result {
                    FlushResult::Done(bytes) => {
                        waiting.remove(&id);
                        report.flushed_inode_count += 1;
                        report.uploaded_bytes += bytes;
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
                let f = failures.entry(id).or_insert_with(FileFlushFailure::new);
                (f.failed_attempt_count, f.reason) = (f.failed_attempt_count + attempts, why);
            }
            let given_up: Vec<InodeId> = failures
                .iter()
                // A file isn't reported as failed while another flush is uploading it, because that
                // flush may succeed.
                .filter(|(id, f)| {
                    f.should_give_up() && !self.flusher.flush_tracker.is_inode_being_flushed(**id)
                })
                .filter(|(id, _)| waiting.contains(id))
                .map(|(id, _)| *id)
                .collect();
            for id in given_up {
                waiting.remove(&id);
                report.dirty_inode_count += 1;
                report.is_refused_by_s3 |= refused.contains(&id);
                if report.failed_paths_and_reasons.len() < REPORTED_FLUSH_FAILURES_MAX {
                    let why = self
                        .flusher
                        .flush_failure_reason(id)
                        .or(failures.remove(&id).map(|f| f.reason));
                    let why = why.unwrap_or_default();
                    report.failed_paths_and_reasons.push((self.path_text(id), why));
                }
            }
            if (paused || failed) && !waiting.is_empty() {
                // After each flush attempt, the data nodes keep the file's blocks pinned until they
                // learn the outcome. Wakes the loop that notifies them, so that failed attempts
                // don't hold space.
                self.loop_wakeups.notifications_to_nodes_pending.notify_one();
                tokio::time::sleep(pause).await;
                pause = if failed {
                    (pause * 2).min(FLUSH_RETRY_DELAY_MAX)
                } else {
                    FLUSH_RETRY_DELAY_MIN
                };
            }
        }
        Ok(())
    }

    pub(super) async fn evict_subtree_from_cache(&self, root: InodeId) -> FsResult<()> {
        let map = self.voter.read(|_, r| r.cluster_map()).await.map_err(fs_error)??;
        let primaries: HashSet<CoreRef> = map.pgs.iter().filter_map(|g| g.primary()).collect();
        let tell = |inodes: Vec<InodeId>| {
            let (map, primaries) = (&map, &primaries);
            async move {
                let request = ControlRequest::EvictClean(inodes);
                for core in primaries {
                    self.nodes
                        .core_connections
                        .send_control_expecting_ack(map, *core, &request, CACHE_EVICT_CALL_TIMEOUT)
                        .await
                        .map_err(|e| FsError::Io(e.to_string()))?;
                }
                Ok::<_, FsError>(())
            }
        };
        if root == InodeId::ROOT {
            return tell(Vec::new()).await;
        }
        let (mut walk, _) = self
            .voter
            .read_local_state(|_, r| r.begin_dirty_subtree_walk(root))
            .map_err(fs_error)??;
        tell(vec![root]).await?;
        while !walk.is_done() {
            let step = self
                .voter
                .read_local_state_then_yield(|_, r| {
                    r.next_subtree_inodes_follow_links(&mut walk, INODES_PER_REQUEST_MAX)
                })
                .await
                .map_err(fs_error)??;
            if !step.is_empty() {
                tell(step).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn warm_cache_for_subtree(self: &Arc<Self>, root: InodeId) -> FsResult<()> {
        self.bucket_manager.list_subtree(root).await?;
        self.start_nodes_and_wait().await?;
        let (mut walk, _) = self
            .voter
            .read_local_state(|_, r| r.begin_dirty_subtree_walk(root))
            .map_err(fs_error)??;
        let mut inodes = vec![root];
        loop {
            futures::stream::iter(std::mem::take(&mut inodes))
                .for_each_concurrent(CACHE_WARM_CONCURRENCY, |inode| async move {
                    if let Err(e) = self.warm_cache_for_file(inode).await {
                        tracing::debug!(%inode, error = %e, "warming a file failed");
                    }
                })
                .await;
            if walk.is_done() {
                return Ok(());
            }
            inodes = self
                .voter
                .read_local_state_then_yield(|_, r| {
                    r.next_subtree_inodes_follow_links(&mut walk, INODES_PER_TREE_WALK_STEP)
                })
                .await
                .map_err(fs_error)??;
        }
    }

    /// Asks for data nodes to be started if a placement group has none. Then waits until the nodes
    /// are active and no group has to migrate any more.
    ///
    /// Call this before warming the cache from S3. A migration doesn't copy cached data, so data
    /// that was warmed before it would stay on the wrong node.
    async fn start_nodes_and_wait(&self) -> FsResult<()> {
        self.nodes.is_node_start_requested.store(true, Ordering::Release);
        if !self.nodes.should_start_nodes(&self.cluster_map()?) {
            return Ok(());
        }
        let begun = Instant::now();
        while begun.elapsed() < CACHE_WARM_TIMEOUT {
            let s = Box::pin(self.status()).await?;
            let active = s.map.nodes.iter().filter(|n| n.state == NodeState::Active).count();
            let has_enough_nodes = !s.wake_wanted && active >= s.desired_nodes as usize;
            if has_enough_nodes && s.moves.is_empty() && s.count_misplaced_pgs() == 0 {
                break;
            }
            tokio::time::sleep(FLUSH_RETRY_DELAY_MIN).await;
        }
        Ok(())
    }

    async fn warm_cache_for_file(&self, inode: InodeId) -> FsResult<()> {
        let (attr, grant) = self
            .voter
            .read_local_state(|_, r| -> FsResult<_> {
                Ok((r.attr_and_is_incomplete(inode)?.0, r.make_read_grant_for_leader(inode)?))
            })
            .map_err(fs_error)??;
        if attr.kind != FileKind::File {
            return Ok(());
        }
        let map = self.cluster_map()?;
        let grant = SignedGrant::sign(&grant, &self.cluster_key);
        for stripe in 0..StripeIndex::count_for_bytes(attr.size) {
            let stripe = StripeIndex(stripe);
            let Some(core) = cores::primary_of_stripe(&map, inode, stripe) else { continue };
            let end = (stripe.start_offset() + STRIPE_BYTES).min(attr.size);
            let request = ControlRequest::Warm(
                grant.clone(),
                ByteRange { start: stripe.start_offset(), end },
            );
            self.nodes
                .core_connections
                .send_control_expecting_ack(&map, core, &request, CACHE_WARM_TIMEOUT)
                .await
                .map_err(|e| FsError::Io(e.to_string()))?;
        }
        Ok(())
    }

    /// Works on the cluster's shutdown for about `SHUTDOWN_PROGRESS_REPLY_INTERVAL`, and reports
    /// the progress. The shutdown is complete when the report's `dirty_inode_count` is zero.
    async fn advance_cluster_shutdown(
        self: &Arc<Self>,
        abandon_dirty_data: bool,
    ) -> FsResult<FlushReport> {
        let term = self.voter.leading_term();
        let read_only = self.config.bucket.read_only;
        if !read_only
            && !self.bucket_manager.is_bucket_owner()
            && !self.bucket_manager.is_owner_object_cached_in_raft_term().await
        {
            self.loop_wakeups.bucket_ownership_check_due.notify_one();
            return Err(ebb_namespace::retry_later_error(
                "the new leader doesn't own the bucket yet",
            ));
        }
        self.submit_server_command(Command::SetShutdown(true)).await?;
        self.set_other_shards_shutdown_flag(true).await?;
        if read_only {
            return Ok(FlushReport::default());
        }
        if abandon_dirty_data {
            let release = async {
                // Even a shutdown that abandons dirty data must upload the current user table.
                // Otherwise a cluster that restarts from the bucket would accept revoked tokens
                // again (R119).
                self.bucket_manager.upload_user_table_if_outdated(false).await?;
                self.bucket_manager.mark_owner_object_shut_down().await
            };
            let released = tokio::time::timeout(BUCKET_RELEASE_TIMEOUT, release);
            let silent = |_| FsError::S3Unavailable("the bucket could not be released".into());
            released.await.map_err(silent)??;
            return Ok(FlushReport::default());
        }
        if !self.bucket_manager.is_bucket_owner()
            && self.current_namespace_status()?.dirty_inode_count
                + self.count_other_shards_shutdown_blockers().await?
                == 0
        {
            // An earlier call has already finished the shutdown, and recorded in the bucket's owner
            // object that this cluster has stopped.
            return Ok(FlushReport::default());
        }
        if !self.flusher.flush_tracker.is_flushing_everything.swap(true, Ordering::AcqRel) {
            self.flusher.flush_tracker.retry_all_failures_now();
        }
        let progress_count_before =
            self.event_counters.upload_progress_count.load(Ordering::Relaxed);
        let before = self.event_counters.flushed_inodes.load(Ordering::Relaxed);
        let bytes = self.event_counters.flushed_bytes.load(Ordering::Relaxed);
        let begun = Instant::now();
        let (mut progress, mut was_done) = (ShutdownProgress::default(), false);
        let mut report = loop {
            self.check_still_leader(term)?;
            let left = self.count_shutdown_blockers(&mut progress).await?
                + self.count_other_shards_shutdown_blockers().await?;
            let left = left.max(u64::from(self.flusher.flush_tracker.has_active_flushes()));
            // The shutdown finishes only if two counts in a row find no pending work. One count
            // isn't enough: a message between metadata shards may give new work to a shard that has
            // just reported zero.
            if left == 0 && was_done {
                self.bucket_manager.upload_user_table_if_outdated(true).await?;
                self.upload_billing_lines(None).await?;
                self.call_other_shard_leaders(&ShardCall::StoreHours).await?;
                self.bucket_manager.mark_owner_object_shut_down().await?;
                self.flusher.flush_tracker.is_flushing_everything.store(false, Ordering::Release);
                break FlushReport::default();
            }
            was_done = left == 0;
            // Send a progress report only while some work is left. The caller would take a
            // `dirty_inode_count` of zero to mean that the shutdown is complete.
            if !was_done && begun.elapsed() >= SHUTDOWN_PROGRESS_REPLY_INTERVAL {
                break FlushReport {
                    dirty_inode_count: left,
                    failed_paths_and_reasons: self.shutdown_blocker_paths_and_reasons()?,
                    ..FlushReport::default()
                };
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        report.is_uploading = self.event_counters.upload_progress_count.load(Ordering::Relaxed)
            > progress_count_before;
        report.flushed_inode_count =
            self.event_counters.flushed_inodes.load(Ordering::Relaxed) - before;
        report.uploaded_bytes = self.event_counters.flushed_bytes.load(Ordering::Relaxed) - bytes;
        Ok(report)
    }

    /// Counts what a shutdown still waits for in this metadata shard, such as dirty inodes, pending
    /// S3 deletes, delegations and running jobs. Also wakes the background loops that do this work.
    pub(crate) async fn count_shutdown_blockers(
        &self,
        progress: &mut ShutdownProgress,
    ) -> FsResult<u64> {
        // Recalls the delegations before it counts dirty inodes and other pending work. A session
        // with a delegation may have queued changes that the state machine doesn't know yet.
        let holders = self.recall_delegations_of_subtree(InodeId::ROOT)?.len() as u64;
        let c = self.current_namespace_status()?;
        let has_cross_shard_work = self
            .voter
            .read_local_state(|_, r| r.has_pending_cross_shard_work())
            .map_err(fs_error)?;
        let uploads = self
            .voter
            .read_local_state(|_, r| r.unfinished_multipart_uploads(1))
            .map_err(fs_error)??;
        let rest = holders
            + c.dirty_inode_count
            + u64::from(c.dirty_inode_count == 0) * uploads.len() as u64
            + c.pending_s3_key_op_count
            + c.notifications_to_primaries_count
            + c.pending_dir_rename_count
            + u64::from(has_cross_shard_work)
            + u64::from(c.job_totals.jobs);
        if rest > 0 {
            self.loop_wakeups.outgoing_shard_messages_pending.notify_one();
            self.loop_wakeups.flush_due.notify_one();
            self.loop_wakeups.notifications_to_nodes_pending.notify_one();
            self.flusher.trigger_s3_deletes_now();
            return Ok(rest);
        }
        let since = *progress.final_phase_started_at.get_or_insert_with(Instant::now);
        let mut left = self.count_unlinked_leased_files()?;
        // An unlinked file's S3 object is deleted only when the file is closed. So end the sessions
        // that have unlinked files open, or their objects would stay in the bucket after the
        // shutdown. The search for these sessions is rate-limited, because it reads the record of
        // every open file.
        if left == 0
            || progress
                .open_unlinked_files_checked_at
                .is_none_or(|at| at.elapsed() >= OPEN_UNLINKED_FILES_POLL_INTERVAL)
        {
            let readers =
                self.sessions_using_unlinked_files(since.elapsed() >= CACHE_LEASE_DURATION)?;
            progress.open_unlinked_files_checked_at = Some(Instant::now());
            left += readers.len() as u64;
            if !readers.is_empty() {
                tracing::info!(?readers, "ending the sessions that have unlinked files open");
                self.end_sessions(readers).await?;
            }
        }
        Ok(left)
    }

    /// Lists what delays a shutdown, and why: failed flushes and deletes, jobs, lost S3 replies.
    fn shutdown_blocker_paths_and_reasons(&self) -> FsResult<Vec<(String, String)>> {
        let everything = ebb_metaplane_protocol::UnixNanos(i64::MAX);
        let dirty = self
            .voter
            .read_local_state(|_, r| {
                r.inodes_due_for_flush(INODES_PER_TREE_WALK_STEP, everything, None)
            })
            .map_err(fs_error)??;
        let keys = self
            .voter
            .read_local_state(|_, r| r.s3_keys_with_dangling_requests(REPORTED_FLUSH_FAILURES_MAX))
            .map_err(fs_error)??;
        let jobs =
            self.voter.read_local_state(|_, r| r.jobs()).map_err(fs_error)?.unwrap_or_default();
        let jobs =
            jobs.into_iter().map(|job| (job.dir_path(), "this job has not ended".to_owned()));
        let now = std::time::Instant::now();
        let (_, refused) = self
            .flusher
            .flush_tracker
            .failures_by_s3_key
            .list_failures_to_warn_about(REPORTED_FLUSH_FAILURES_MAX, now);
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
            .filter_map(|d| {
                Some((self.path_text(d.inode), self.flusher.flush_failure_reason(d.inode)?))
            })
            .take(REPORTED_FLUSH_FAILURES_MAX)
            .chain(refused.into_iter().map(|(key, failure)| (key, failure.message_with_advice())))
            .chain(jobs.take(REPORTED_FLUSH_FAILURES_MAX))
            .chain(waiting)
            .collect())
    }
}
