//! Changes the members of placement groups (PROTOCOL R21–R27): carries out the steps that
//! [`crate::nodes::members`] plans. Each step is valid only for the group's epoch for which it was
//! planned (R43). All lasting state is in the cluster map, so a new leader plans again and goes on.

use crate::base::{ShardContext, StopSignal, increment_counter, retry_later_error};
use crate::flush::Flusher;
use crate::nodes::DataNodeManager;
use crate::nodes::members::PgMembershipChange;
use crate::nodes::move_queue::PgDataCleanupMode;
use ebb_dataplane_protocol::control::{ControlRequest, PgDirtyState};
use ebb_dataplane_protocol::{ClusterMap, CoreRef, InodeId, PgEntry, PgId};
use ebb_metaplane_protocol::admin::UnreachableNode;
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum pause between two planning rounds for the members of placement groups. It is short,
/// because a lost node must be replaced soon.
const PG_MEMBERSHIP_RECONCILE_INTERVAL_MAX: Duration = Duration::from_millis(200);
/// Minimum pause between two runs of the loop that plans the members of placement groups. The pause
/// lets one run handle the requests from many simultaneous heartbeats.
const PG_MEMBERSHIP_RECONCILE_INTERVAL_MIN: Duration = Duration::from_millis(5);
/// Maximum number of times that a moving placement group is flushed while it still accepts writes.
/// Data that is still dirty then is flushed after the group is frozen (refuses writes).
const FLUSHES_BEFORE_PG_FREEZE_MAX: usize = 3;
/// Pause between two checks whether a migrating placement group, which already refuses writes,
/// still has dirty data.
const PG_MIGRATION_DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Pause before a retry, after a flush or a membership change of a placement group has failed.
const PG_MIGRATION_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Pause before retrying a failed handover of a placement group's primary role to a backup. The
/// pause is long, because writers wait during each attempt. It applies only to handovers for load
/// balancing, which aren't urgent.
const PRIMARY_HANDOVER_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Whether a placement group has nothing left to flush on the data node that reported
/// `dirty_state`: no dirty bytes, and no blocks kept for an unfinished flush.
fn is_pg_fully_flushed(dirty_state: &PgDirtyState) -> bool {
    dirty_state.dirty_bytes == 0 && dirty_state.inodes_pinned_for_flush_count == 0
}

fn pg_entry(map: &ClusterMap, pg: PgId) -> FsResult<&PgEntry> {
    map.pg(pg).ok_or_else(|| FsError::Invalid(format!("there is no placement group {pg}")))
}

/// Checks that the cores `to` are in the cluster map: a node may leave while placement groups move
/// to it.
pub(crate) fn check_cores_exist(map: &ClusterMap, to: &[CoreRef]) -> FsResult<()> {
    match to.iter().find(|m| map.address(**m).is_none()) {
        Some(m) => Err(FsError::Invalid(format!("no core {} on node {}", m.core, m.node))),
        None => Ok(()),
    }
}

/// Changes the members of placement groups during one leadership.
pub(super) struct GroupMover {
    pub(super) context: Arc<ShardContext>,
    pub(super) nodes: Arc<DataNodeManager>,
    pub(super) flusher: Arc<Flusher>,
}

impl GroupMover {
    /// The leader's loop that plans and changes the members of the placement groups.
    pub(super) async fn run_pg_membership_reconciler(self: Arc<Self>, stop: StopSignal) {
        *self.nodes.pg_migrations.lock() = Default::default();
        while !stop
            .is_stopped_after_wakeup(
                &self.context.loop_wakeups.pg_membership_change_requested,
                PG_MEMBERSHIP_RECONCILE_INTERVAL_MAX,
            )
            .await
        {
            if let Err(e) = self.reconcile_pg_members(&stop).await {
                tracing::debug!(error = %e, "planning the groups' members failed");
            }
            if stop.is_stopped_after_sleep(PG_MEMBERSHIP_RECONCILE_INTERVAL_MIN).await {
                return;
            }
        }
    }

    /// Returns the data nodes whose leases have expired. For each node, lists the placement groups
    /// that must wait for its return, because it may have the only copy of their dirty data.
    ///
    /// Finding these groups needs a reply from every metadata shard. Without all replies after one
    /// second, all groups of the node are listed instead. So a silent shard can't delay the
    /// promotion of backups.
    async fn lost_nodes(&self, map: &ClusterMap) -> Vec<UnreachableNode> {
        if let Ok(Ok(known)) = tokio::time::timeout(
            PG_MEMBERSHIP_RECONCILE_INTERVAL_MAX * 5,
            self.nodes.nodes_with_expired_lease(map),
        )
        .await
        {
            return known;
        }
        let lost =
            map.nodes.iter().map(|n| n.id).filter(|node| self.nodes.has_lease_expired(*node));
        let waiting = |node| map.pgs_of_node(node).map(|(pg, _)| pg).collect();
        lost.map(|node| UnreachableNode { node, since_ms: 0, waiting: waiting(node) }).collect()
    }

    /// Compares each placement group's members with the desired members once, and executes the next
    /// membership change for each group that differs.
    async fn reconcile_pg_members(self: &Arc<Self>, stop: &StopSignal) -> FsResult<()> {
        let asked = self.nodes.pg_migrations.lock().operator_requested_members.clone();
        let (current_replication, map, status) = self.context.read_state(|r| {
            Ok((
                r.replica_and_min_in_sync_counts()?,
                self.context.cluster_map_in(r)?,
                r.namespace_status()?,
            ))
        })?;
        if map.pgs.is_empty() {
            return Ok(());
        }
        self.nodes.clear_dirty_data_of_replaced_nodes(&map);
        let (replicas, min_in_sync) =
            (self.context.config.replica_count(), self.context.config.min_in_sync);
        if current_replication != (replicas, min_in_sync) {
            self.context
                .submit_server_command(Command::SetReplication { replicas, min_in_sync })
                .await?;
        }
        let mut new_primary_terms = self
            .nodes
            .liveness
            .membership_requests()
            .into_iter()
            .flat_map(|(_, w)| w.cores_requesting_new_primary_term);
        if let Some((core, from)) = new_primary_terms.find(|(_, from)| *from == map.version) {
            self.context.submit_server_command(Command::NewPrimaryTerm(core, from)).await?;
            tracing::info!(?core, "a core leads its groups anew, to make room in its index");
            return Ok(());
        }
        let lost_nodes = self.lost_nodes(&map).await;
        self.nodes.update_bucket_reach(&map);
        let (targets, steps) = self.nodes.plan_pg_members(&map, &status, &lost_nodes);
        {
            let mut moves = self.nodes.pg_migrations.lock();
            let is_done = |pg: &PgId, to: &[CoreRef]| {
                !targets.contains_key(pg) || check_cores_exist(&map, to).is_err()
            };
            let requests_before = moves.operator_requested_members.len();
            moves
                .operator_requested_members
                .retain(|pg, to| asked.get(pg) != Some(to) || !is_done(pg, to));
            if moves.operator_requested_members.len() < requests_before {
                // The next placement starts from the members that the operator has chosen.
                moves.planner.forget_placement();
            }
            moves.target_members_by_pg = targets;
        }
        let taken = join_all(
            steps
                .iter()
                .map(|(pg, step)| self.execute_pg_membership_change(&map, *pg, *step, stop)),
        );
        let mut copying = BTreeSet::new();
        for ((pg, step), result) in steps.iter().zip(taken.await) {
            match result {
                Ok(()) if matches!(step, PgMembershipChange::Add(_)) => {
                    copying.extend(pg_entry(&map, *pg)?.primary())
                }
                Ok(()) => {}
                Err(e) => {
                    tracing::debug!(%pg, ?step, error = %e, "changing a group's members failed")
                }
            }
        }
        for primary in copying {
            // Tell the primary about the new cluster map now, so that it starts copying the
            // placement group's dirty data to the new member. Otherwise the primary would start
            // only after its next heartbeat.
            let (nodes, map) = (Arc::clone(&self.nodes), self.context.cluster_map()?);
            tokio::spawn(async move {
                nodes
                    .send_control_request(&map, primary, &ControlRequest::AwaitMap(map.version))
                    .await
            });
        }
        Ok(())
    }

    /// Executes one planned change of a placement group's members. A step that waits for nodes or
    /// for S3 continues in the background.
    async fn execute_pg_membership_change(
        self: &Arc<Self>,
        map: &Arc<ClusterMap>,
        pg: PgId,
        step: PgMembershipChange,
        stop: &StopSignal,
    ) -> FsResult<()> {
        let group = pg_entry(map, pg)?;
        let from = group.epoch;
        let (command, counter) = match step {
            PgMembershipChange::TakeOver(to) => {
                return self.nodes.promote_backup(pg, group, to).await;
            }
            PgMembershipChange::HandOver(_) | PgMembershipChange::Replace(_) => {
                self.spawn_pg_membership_change(map, pg, step, stop);
                return Ok(());
            }
            PgMembershipChange::Stay => (Command::CancelPgMove { pg, from }, None),
            PgMembershipChange::Add(member) => (
                Command::AddMember { pg, from, member },
                Some(&self.context.event_counters.pg_members_added),
            ),
            PgMembershipChange::InSync(member) => (
                Command::MemberInSync { pg, from, member },
                Some(&self.context.event_counters.pg_members_marked_in_sync),
            ),
            PgMembershipChange::Lost(member) | PgMembershipChange::Surplus(member) => {
                let planned = matches!(step, PgMembershipChange::Surplus(_));
                (
                    Command::DropMember { pg, from, member, is_planned: planned },
                    Some(&self.context.event_counters.pg_members_dropped),
                )
            }
        };
        self.context.submit_server_command(command).await?;
        counter.map(increment_counter);
        match step {
            PgMembershipChange::Surplus(old) => {
                let how = PgDataCleanupMode::Discard;
                self.nodes.pg_migrations.lock().ex_members_to_clean_up.push((pg, old, how));
                self.context.loop_wakeups.former_pg_member_cleanup_due.notify_one();
            }
            PgMembershipChange::Lost(_)
                if map.replica_count_or_default(pg, self.context.config.replica_count()) <= 1 =>
            {
                self.spawn_pg_membership_change(map, pg, step, stop)
            }
            PgMembershipChange::Lost(_) => tracing::warn!(%pg, ?step, "the group lost a member"),
            _ => tracing::debug!(%pg, ?step, "the group's members change"),
        }
        self.context.loop_wakeups.pg_membership_change_requested.notify_one();
        Ok(())
    }

    fn spawn_pg_membership_change(
        self: &Arc<Self>,
        map: &Arc<ClusterMap>,
        pg: PgId,
        step: PgMembershipChange,
        stop: &StopSignal,
    ) {
        if !self.nodes.pg_migrations.lock().migrating_pgs.insert(pg) {
            return;
        }
        let (mover, map, stop) = (Arc::clone(self), Arc::clone(map), stop.clone());
        tokio::spawn(async move {
            let result = mover.run_pg_migration_or_handover(&map, pg, step, &stop).await;
            match &result {
                Ok(()) => increment_counter(&mover.context.event_counters.pg_migrations_completed),
                Err(FsError::Invalid(why)) => {
                    tracing::warn!(%pg, ?step, why, "the group can't move there")
                }
                Err(error) => tracing::debug!(%pg, ?step, %error, "moving a group failed"),
            }
            if result.is_err() && stop.is_stopped_after_sleep(PG_MIGRATION_RETRY_DELAY).await
                || stop.is_set()
            {
                return;
            }
            let primary = map.pg(pg).and_then(|group| map.node(group.primary()?.node));
            let is_urgent = map.replica_count_or_default(pg, mover.context.config.replica_count())
                <= 1
                || primary.is_none_or(|n| n.state.is_draining());
            let mut moves = mover.nodes.pg_migrations.lock();
            match result {
                Err(_) if matches!(step, PgMembershipChange::HandOver(_)) && !is_urgent => {
                    moves.retry_at_by_pg.insert(pg, Instant::now() + PRIMARY_HANDOVER_RETRY_DELAY);
                }
                Err(FsError::Invalid(_)) => drop(moves.operator_requested_members.remove(&pg)),
                _ => {}
            }
            moves.migrating_pgs.remove(&pg);
            mover.context.loop_wakeups.pg_membership_change_requested.notify_one();
        });
    }

    async fn run_pg_migration_or_handover(
        &self,
        map: &ClusterMap,
        pg: PgId,
        step: PgMembershipChange,
        stop: &StopSignal,
    ) -> FsResult<()> {
        let group = pg_entry(map, pg)?;
        if !matches!(step, PgMembershipChange::Lost(_))
            && pg_entry(&*self.context.cluster_map()?, pg)?.epoch != group.epoch
        {
            // The placement group's epoch has changed since this step was planned, so the step is
            // outdated and is dropped.
            return Ok(());
        }
        match (step, group.primary()) {
            (PgMembershipChange::HandOver(to), _) => {
                self.nodes.hand_over_primary(map, pg, group, to).await
            }
            (PgMembershipChange::Replace(to), None) => {
                self.nodes.discard_stale_data_on_new_members(map, pg, group, to.as_slice()).await?;
                self.nodes.transfer_dedup_entries(map, pg, group, to.as_slice()).await?;
                self.commit_new_pg_members(pg, group, to.as_slice()).await
            }
            (PgMembershipChange::Replace(to), Some(lost))
                if self.nodes.has_lease_expired(lost.node) =>
            {
                self.nodes.replace_lost_pg_members(map, pg, group, to.as_slice()).await
            }
            (PgMembershipChange::Replace(to), Some(old_primary)) => {
                self.migrate_pg_by_flushing(map, pg, old_primary, to.as_slice(), stop).await
            }
            // A newly added member was removed again, because it had no space for the group's dirty
            // data, or wasn't reachable. Flush the placement group's files to S3, so that the next
            // attempt has no dirty data to copy.
            (_, Some(primary)) => {
                self.flush_dirty_inodes_of_pg(
                    &self.nodes.query_pg_dirty_state(map, primary, pg).await?,
                )
                .await;
                Err(retry_later_error("the target did not take the copy"))
            }
            (_, None) => Ok(()),
        }
    }

    /// Moves a placement group to the members `to`, by flushing its dirty data to S3 instead of
    /// copying the data:
    ///
    /// 1. Flushes the group's files while the group still accepts writes.
    /// 2. Makes the old primary `old_primary` refuse writes, and flushes the remaining dirty data.
    /// 3. Gives the new members the record of applied writes, by which they recognise clients'
    ///    retries.
    /// 4. Commits the new members.
    async fn migrate_pg_by_flushing(
        &self,
        map: &ClusterMap,
        pg: PgId,
        old_primary: CoreRef,
        to: &[CoreRef],
        stop: &StopSignal,
    ) -> FsResult<()> {
        let group = pg_entry(map, pg)?;
        let is_wanted = || match self.nodes.pg_migrations.lock().target_members_by_pg.get(&pg) {
            Some(target) if target == to && !stop.is_set() => Ok(()),
            _ => Err(retry_later_error("the group has a new target, or the leader is changing")),
        };
        self.nodes.discard_stale_data_on_new_members(map, pg, group, to).await?;
        if !group.moving {
            self.context.submit_server_command(Command::PgMoving(pg)).await?;
        }
        for _ in 0..FLUSHES_BEFORE_PG_FREEZE_MAX {
            let dirty_state = self.nodes.query_pg_dirty_state(map, old_primary, pg).await?;
            if is_pg_fully_flushed(&dirty_state) {
                break;
            }
            self.flush_dirty_inodes_of_pg(&dirty_state).await;
            is_wanted()?;
        }
        // Make the old primary refuse all further writes to the placement group. The primary stores
        // this freeze in its journal, so the freeze survives a restart. The group's new epoch can
        // therefore be committed later without asking the old primary again.
        self.nodes
            .send_control_request(map, old_primary, &ControlRequest::Freeze(pg, group.epoch))
            .await?;
        loop {
            is_wanted()?;
            let dirty_state = self.nodes.query_pg_dirty_state(map, old_primary, pg).await?;
            if is_pg_fully_flushed(&dirty_state) {
                break;
            }
            tracing::trace!(%pg, ?dirty_state, "a frozen group waits for its flush");
            self.flush_dirty_inodes_of_pg(&dirty_state).await;
            // Notify the data nodes of the finished flushes at once. The old primary keeps a
            // flush's blocks pinned until it is notified, and this loop can't end while any block
            // is pinned.
            self.context.loop_wakeups.notifications_to_nodes_pending.notify_one();
            tokio::time::sleep(PG_MIGRATION_DRAIN_POLL_INTERVAL).await;
        }
        self.nodes.transfer_dedup_entries(map, pg, group, to).await?;
        self.commit_new_pg_members(pg, group, to).await?;
        // Choose how each former member drops the placement group's data. The primary and the
        // in-sync backups have seen all flushes, so they have only clean data to drop (`Release`).
        // A member that was still catching up must drop its dirty data, too (`Discard`).
        let how = |m| match group.members.contains(&m) {
            true => PgDataCleanupMode::Release,
            false => PgDataCleanupMode::Discard,
        };
        self.nodes
            .pg_migrations
            .lock()
            .ex_members_to_clean_up
            .extend(group.in_sync_and_syncing_members().map(|m| (pg, m, how(m))));
        self.context.loop_wakeups.former_pg_member_cleanup_due.notify_one();
        Ok(())
    }

    async fn commit_new_pg_members(&self, pg: PgId, was: &PgEntry, to: &[CoreRef]) -> FsResult<()> {
        let members = to.to_vec();
        self.context.submit_server_command(Command::SetPg { pg, from: was.epoch, members }).await?;
        tracing::info!(%pg, holder = ?to.first(), "the group has a new primary");
        Ok(())
    }

    /// Flushes the inodes that a data node core has reported as dirty or pinned in one placement
    /// group. If any flush fails, sleeps for [`PG_MIGRATION_RETRY_DELAY`] before returning, so that
    /// the caller doesn't retry at once.
    async fn flush_dirty_inodes_of_pg(&self, dirty_state: &PgDirtyState) {
        let inodes: Vec<InodeId> = dirty_state.dirty_inodes.clone();
        if self.flusher.flush_in_all_shards_counting_failures(inodes).await > 0 {
            tokio::time::sleep(PG_MIGRATION_RETRY_DELAY).await;
        }
    }

    /// The leader's loop that tells former members of placement groups to drop the groups' data. A
    /// former member that is down drops the data when it returns and reads the cluster map.
    pub(super) async fn run_former_pg_member_cleanup(self: Arc<Self>, stop: StopSignal) {
        while !stop
            .is_stopped_after_wakeup(
                &self.context.loop_wakeups.former_pg_member_cleanup_due,
                self.context.config.timings.idle_loop_interval(),
            )
            .await
        {
            let releases =
                std::mem::take(&mut self.nodes.pg_migrations.lock().ex_members_to_clean_up);
            let Ok(map) = self.context.cluster_map() else { continue };
            join_all(releases.into_iter().map(|(pg, former_member, how)| {
                self.drop_pg_data_on_former_member(&map, pg, former_member, how)
            }))
            .await;
            self.nodes.discard_stale_pg_data(&map).await;
        }
    }

    async fn drop_pg_data_on_former_member(
        &self,
        map: &ClusterMap,
        pg: PgId,
        former_member: CoreRef,
        how: PgDataCleanupMode,
    ) {
        let Ok(group) = pg_entry(map, pg) else { return };
        if map.node(former_member.node).is_none()
            || group.in_sync_and_syncing_members().any(|m| m == former_member)
        {
            return;
        }
        let release = match how {
            PgDataCleanupMode::Release => ControlRequest::ReleasePg(pg, group.epoch),
            PgDataCleanupMode::Discard => ControlRequest::DiscardPg(pg, group.epoch, false),
        };
        if let Err(e) = self.nodes.send_control_request(map, former_member, &release).await {
            tracing::debug!(%pg, error = %e, "releasing a group failed");
            let lease = Duration::from_millis(self.context.config.timings.lease_ms);
            if self.nodes.liveness.has_heartbeat_within(former_member.node, lease * 10) {
                self.nodes.pg_migrations.lock().ex_members_to_clean_up.push((
                    pg,
                    former_member,
                    how,
                ));
            }
        }
    }
}
