//! Dispatches the requests of operators and the controller, and handles those that resize the
//! cluster or migrate placement groups. The requests that take long are in [`crate::admin`] and
//! `cache.rs`.

use crate::admin::totals::count_totals;
use crate::leader::group_moves::check_cores_exist;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::{NodeId, NodeState};
use ebb_metaplane_protocol::admin::{AutoscaleLimits, FlushReport};
use ebb_metaplane_protocol::dump::{DUMP_RECORDS_PER_PAGE_MAX, DumpLoadStep};
use ebb_metaplane_protocol::rights::TokenRights;
use ebb_metaplane_protocol::shards::ShardCall;
use ebb_metaplane_protocol::user_table::UserTableChange;
use ebb_metaplane_protocol::{AdminCall, AdminReply, Command, FsError, FsResult, check};
use ebb_namespace::NamespaceStatus;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl MetadataShardService {
    pub(crate) async fn handle_admin_call(
        self: &Arc<Self>,
        asker: CallerRole,
        call: AdminCall,
    ) -> FsResult<AdminReply> {
        if let AdminCall::AddVoter { .. } | AdminCall::AssignZone(_) = call
            && let Err(error) = Box::pin(self.cluster.zones.forget_zones_of_former_voters()).await
        {
            // Another shard without a leader must not hold up the repair of this one.
            tracing::warn!(%error, "cannot check for zones of removed metadata servers");
        }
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
            AdminCall::PollStatus(incarnation, version) => {
                let mut status = self.status().await?;
                if (status.map.incarnation, status.map.version) == (incarnation, version) {
                    status.map.pgs.clear();
                }
                self.count_map_entries_sent(status.map.pgs.len());
                Ok(AdminReply::Status(Box::new(status)))
            }
            AdminCall::UnsyncedPgs(node) => {
                self.nodes.count_unsynced_pgs(node).await.map(AdminReply::UnsyncedPgs)
            }
            AdminCall::History => self.load_history().map(AdminReply::History),
            AdminCall::Labels { prefix, is_cluster_key_required } => {
                let mut labels = self
                    .voter
                    .read(|r| r.session_labels(&prefix, is_cluster_key_required))
                    .await??;
                labels.truncate(super::status::LISTED_SESSIONS_MAX);
                Ok(AdminReply::Labels(labels))
            }
            AdminCall::SetDesiredNodes { nodes } => {
                self.check_node_count_allows_writes(nodes).await?;
                let before = self.current_namespace_status()?;
                let reason = self.manual_resize_reason(&before, nodes)?;
                if before.autoscale_limits.is_some() {
                    self.submit_server_command(Command::SetSizing(None)).await?;
                }
                self.submit_server_command(Command::SetDesiredNodes(nodes)).await?;
                self.cluster.history.record_node_count_change(
                    before.desired_node_count,
                    nodes,
                    reason,
                    false,
                );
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
                    self.cluster.history.record_node_count_change(
                        counts.desired_node_count,
                        nodes,
                        &reason,
                        is_dry,
                    );
                }
                self.cluster.history.set_resize_reason(reason);
                Ok(AdminReply::Done)
            }
            AdminCall::SetWarnings(warnings) => {
                *self.controller_warnings.lock() = warnings;
                Ok(AdminReply::Done)
            }
            AdminCall::SetNodeState { node, state } => {
                self.set_node_state(node, state).await.map(|()| AdminReply::Done)
            }
            AdminCall::MovePg { pg, to } => {
                let map = self.voter.read(|r| self.cluster_map_in(r)).await??;
                if map.pg(pg).is_none() {
                    return Err(FsError::Invalid(format!("there is no placement group {pg}")));
                }
                check_cores_exist(&map, &to)?;
                self.nodes.pg_migrations.lock().operator_requested_members.insert(pg, to);
                self.loop_wakeups.pg_membership_change_requested.notify_one();
                Ok(AdminReply::Done)
            }
            AdminCall::Flush { inode, wait } => {
                self.voter.read(|r| r.attr_and_is_incomplete(inode)).await??;
                if wait {
                    return Ok(AdminReply::Flushed(
                        self.admin.flushes.sync_subtree_and_report(inode).await?,
                    ));
                }
                let service = Arc::clone(self);
                tokio::spawn(async move { service.admin.flushes.sync_subtree(inode).await });
                let dirty_inode_count = self.current_namespace_status()?.dirty_inode_count;
                Ok(AdminReply::Flushed(FlushReport { dirty_inode_count, ..FlushReport::default() }))
            }
            AdminCall::Store { inode } => {
                self.flush_write_through_file(inode).await.map(|()| AdminReply::Done)
            }
            AdminCall::SendDeletes(inode) => {
                let sent = Box::pin(self.admin.flushes.send_deletes_out_of_order(inode));
                sent.await.map(|()| AdminReply::Done)
            }
            AdminCall::Revert => {
                Ok(AdminReply::Flushed(self.flusher.revert_changes_refused_by_s3().await?))
            }
            AdminCall::DropStuckData { inode, yes } => {
                let report = Box::pin(self.flusher.drop_stuck_data_if_confirmed(inode, yes));
                report.await.map(AdminReply::Abandoned)
            }
            AdminCall::Evict { inode } => {
                self.evict_subtree_from_cache(inode).await.map(|()| AdminReply::Done)
            }
            AdminCall::Warm { inode } | AdminCall::WarmAs { inode, .. } => {
                self.voter.read(|r| r.attr_and_is_incomplete(inode)).await??;
                self.start_warming(inode, call.warming_user(), ());
                Ok(AdminReply::Done)
            }
            AdminCall::WarmProgress { inode } | AdminCall::WarmProgressAs { inode, .. } => {
                Ok(AdminReply::Warming(self.admin.warmer.warm_progress(inode, call.warming_user())))
            }
            AdminCall::Totals(request) => {
                let counted = count_totals(&self.admin.flushes, &self.nodes, &request);
                Box::pin(counted).await.map(AdminReply::Totals)
            }
            AdminCall::Shutdown { abandon } => Ok(AdminReply::Flushed(
                self.admin.shutdown.advance_cluster_shutdown(abandon).await?,
            )),
            AdminCall::ConfirmShutdown => {
                self.admin.shutdown.confirm_shutdown().await.map(|()| AdminReply::Done)
            }
            AdminCall::SuspendFlushDelay(()) => {
                self.flusher.suspend_flush_delay();
                self.call_other_shard_leaders(&ShardCall::SuspendFlushDelay(())).await?;
                Ok(AdminReply::Done)
            }
            AdminCall::Resume => {
                self.admin.shutdown.resume_service().await.map(|()| AdminReply::Done)
            }
            AdminCall::Abandon { node, yes } => Ok(AdminReply::Abandoned(
                self.flusher.abandon_lost_node_if_confirmed(node, yes).await?,
            )),
            AdminCall::StoreLost { node } => {
                self.nodes.abandon_job_data_on_lost_node(node).await.map(|()| AdminReply::Done)
            }
            AdminCall::ForgetNode { node } => {
                self.flusher.forget_node(node).await.map(|()| AdminReply::Done)
            }
            AdminCall::Check(check) => {
                Ok(AdminReply::Check(self.admin.fsck.start_or_poll_fsck(check).await?))
            }
            AdminCall::Repair(repairs) if repairs.len() > check::FINDINGS_PER_CALL_MAX => {
                Err(FsError::Invalid(format!(
                    "more than {} repairs in one call",
                    check::FINDINGS_PER_CALL_MAX
                )))
            }
            AdminCall::Repair(repairs) => {
                self.read_state(|r| r.check_may_repair())?;
                self.submit_server_command(Command::Repair(repairs)).await.map(done)
            }
            AdminCall::Dump(from) => {
                Ok(AdminReply::Dump(self.admin.dump.next_metadata_dump_page(from).await?))
            }
            AdminCall::Load(_, records) if records.len() > DUMP_RECORDS_PER_PAGE_MAX => {
                Err(FsError::Invalid(format!(
                    "more than {DUMP_RECORDS_PER_PAGE_MAX} records in one call"
                )))
            }
            AdminCall::Load(DumpLoadStep::Begin, _) => self.admin.dump.begin_load().await.map(done),
            AdminCall::Load(step, records) => {
                self.submit_server_command(Command::Load(step, records)).await.map(done)
            }
            AdminCall::Shards => {
                let renames = self.cross_shard_rename_count().await?;
                Ok(AdminReply::Shards { count: self.shard.shard_count, renames })
            }
            AdminCall::Change(change) => {
                self.users.table.change_user_table(&change).await?;
                // Only the request starts nodes. Later runs leave that to sizing.
                if let UserTableChange::Keep(_) = change {
                    self.nodes.is_node_start_requested.store(true, Ordering::Release);
                }
                Ok(AdminReply::Done)
            }
            AdminCall::Users => {
                let table = self.voter.read(|r| r.user_table()).await??;
                Ok(AdminReply::Users(table.users))
            }
            AdminCall::Usage { since, user } => self
                .users
                .billing
                .sum_billing_lines(since, self.users.table.user_id_by_name(user.as_ref())?)
                .await
                .map(AdminReply::Usage),
            AdminCall::Clear { inode } => {
                self.clear_subtree_cache(inode).await.map(|()| AdminReply::Done)
            }
            AdminCall::Bucket(call) => {
                Box::pin(self.admin.buckets.handle_bucket_call(call)).await.map(AdminReply::Buckets)
            }
            AdminCall::Upgrade(call) => {
                self.cluster.upgrade.handle_upgrade_call(call).await.map(|()| AdminReply::Done)
            }
            AdminCall::AssignZone(assignment) => {
                self.cluster.zones.assign_zone(assignment).await.map(|()| AdminReply::Done)
            }
            AdminCall::Volumes => self.volume_statuses(None).await,
            AdminCall::Token(user) => {
                self.users.table.issue_token(&user).await.map(AdminReply::Token)
            }
            AdminCall::Tokens(()) => {
                self.users.table.token_statuses().await.map(AdminReply::Tokens)
            }
            AdminCall::StrayData => {
                Ok(AdminReply::StrayData(self.admin.fsck.find_dirty_data_of_clean_inodes().await?))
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

    /// Lists the volumes that a token with `rights` may use, or all.
    pub(super) async fn volume_statuses(
        &self,
        rights: Option<&TokenRights>,
    ) -> FsResult<AdminReply> {
        let own_uses = self.flusher.volume_usage_with_warnings().await?;
        self.users.table.volume_statuses(own_uses, rights).await.map(AdminReply::Volumes)
    }

    /// Fails if a cluster of `nodes` data nodes couldn't accept writes, because writes need more
    /// in-sync replicas than that. Zero nodes are always allowed.
    async fn check_node_count_allows_writes(&self, nodes: u32) -> FsResult<()> {
        let map = self.voter.read(|r| self.cluster_map_in(r)).await??;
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

    async fn set_node_state(&self, node: NodeId, state: NodeState) -> FsResult<()> {
        if state == NodeState::Gone {
            let map = self.voter.read(|r| self.cluster_map_in(r)).await??;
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

    /// Returns the reason to show in the cluster's history when the number of data nodes is set to
    /// `nodes` explicitly, not by autoscaling.
    ///
    /// The controller sets the number in only two cases: for a new cluster, and when a client needs
    /// a cluster that was scaled to zero. Any other change comes from an operator.
    fn manual_resize_reason(&self, before: &NamespaceStatus, nodes: u32) -> FsResult<&'static str> {
        Ok(match (before.desired_node_count, before.last_nonzero_desired_node_count) {
            (0, 0) => "the cluster is new",
            (0, last) if last == nodes && self.nodes.should_start_nodes(&*self.cluster_map()?) => {
                "a client needs a node"
            }
            _ => "an operator has set this number",
        })
    }
}
