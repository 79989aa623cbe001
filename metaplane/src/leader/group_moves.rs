//! Changes the members of placement groups (PROTOCOL §6): carries out the steps that
//! [`crate::nodes::members`] plans. Each step is valid only for the group's epoch for which it was
//! planned (R43). All lasting state is in the cluster map, so a new leader plans again and goes on.

use crate::base::{StopSignal, again, count, fs_error};
use crate::nodes::members::{MembershipStep, PlanInput, TargetMembers, plan};
use crate::nodes::move_queue::ReleaseMode;
use crate::service::Service;
use ebb_dataplane_protocol::control::{Control, PgDirtyState};
use ebb_dataplane_protocol::{ClusterMap, CoreRef, InodeId, PgEntry, PgId};
use ebb_metaplane_protocol::admin::UnreachableNode;
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use ebb_namespace::MachineCounts;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum pause between two planning rounds for the members of placement groups. It is short,
/// because a lost node must be replaced soon.
const PG_PLAN_INTERVAL_MAX: Duration = Duration::from_millis(200);
/// Minimum pause between two planning rounds, so that the requests of many simultaneous heartbeats
/// are handled in one round.
const PG_PLAN_INTERVAL_MIN: Duration = Duration::from_millis(5);
/// Maximum number of times that a moving placement group is flushed while it still accepts writes.
/// Data that is still dirty then is flushed after the group is frozen (refuses writes).
const FLUSH_ROUNDS_BEFORE_FREEZE: usize = 3;
/// Pause between two checks whether a frozen placement group still has dirty data.
const FROZEN_PG_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Pause before a retry, after a flush or a membership change of a placement group has failed.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(500);
/// Pause before the retry of a failed hand-over of a placement group, if the hand-over only
/// balances the primaries among the nodes. The pause is long, because writers wait during each
/// attempt.
const HAND_OVER_RETRY_PAUSE: Duration = Duration::from_secs(30);

/// Whether S3 has all the data that a core holds of a placement group: no dirty bytes and no pins.
fn is_clean(holding: &PgDirtyState) -> bool {
    holding.dirty_bytes == 0 && holding.pins == 0
}

fn pg_entry(map: &ClusterMap, pg: PgId) -> FsResult<&PgEntry> {
    map.group(pg).ok_or_else(|| FsError::Invalid(format!("there is no placement group {pg}")))
}

/// Checks that the cores `to` are in the cluster map: a node may leave while placement groups move
/// to it.
pub(crate) fn check_cores_exist(map: &ClusterMap, to: &[CoreRef]) -> FsResult<()> {
    match to.iter().find(|m| map.address(**m).is_none()) {
        Some(m) => Err(FsError::Invalid(format!("no core {} on node {}", m.core, m.node))),
        None => Ok(()),
    }
}

impl Service {
    /// The leader's loop that plans and changes the members of the placement groups.
    pub(crate) async fn run_pg_membership(self: &Arc<Self>, stop: StopSignal) {
        *self.nodes.group_moves.state() = Default::default();
        while !stop.wait(&self.wakes.pg_membership, PG_PLAN_INTERVAL_MAX).await {
            if let Err(e) = self.reconcile_pg_members(&stop).await {
                tracing::debug!(error = %e, "planning the groups' members failed");
            }
            if stop.sleep(PG_PLAN_INTERVAL_MIN).await {
                return;
            }
        }
    }

    /// Plans the membership of the placement groups. Returns the target members of each group whose
    /// present members differ from them, and the next step for each group.
    pub(crate) fn plan_pg_members(
        &self,
        map: &ClusterMap,
        counts: &MachineCounts,
        cut_offs: &[UnreachableNode],
    ) -> (TargetMembers, Vec<(PgId, MembershipStep)>) {
        let (liveness, lease) =
            (&self.nodes.liveness, Duration::from_millis(self.config.timings.lease_ms));
        let mut moves = self.nodes.group_moves.state();
        moves.retry_at_by_pg.retain(|_, until| *until > Instant::now());
        let known = PlanInput {
            map,
            default_replicas: self.config.replicas,
            alive_nodes: &map
                .nodes
                .iter()
                .map(|n| n.id)
                .filter(|n| liveness.is_alive(*n, lease))
                .collect(),
            lease_expired_nodes: &cut_offs.iter().map(|c| c.node).collect(),
            membership_requests: &liveness.membership_requests(),
            pgs_waiting_for_node: &cut_offs.iter().flat_map(|c| &c.waiting).copied().collect(),
            manual_targets: &moves.manual_targets,
            busy_pgs: &moves
                .running_pgs
                .iter()
                .chain(moves.retry_at_by_pg.keys())
                .copied()
                .collect(),
            fully_replicated_primaries: &liveness.fully_replicated_cores(),
            running_step_count: moves.running_pgs.len(),
            wants_nodes: counts.desired_nodes > 0,
            is_shutting_down: counts.shutting_down,
        };
        let targets = known.targets();
        let steps = plan(&known, &targets);
        (targets, steps)
    }

    /// Returns the data nodes whose leases have ended, each with the placement groups that must
    /// wait for the node. If a metadata shard doesn't answer in time, all groups of those nodes
    /// count as waiting. So a silent shard doesn't delay the promotion of backups.
    async fn lost_nodes(&self, map: &ClusterMap) -> Vec<UnreachableNode> {
        if let Ok(Ok(known)) =
            tokio::time::timeout(PG_PLAN_INTERVAL_MAX * 5, self.nodes.nodes_with_expired_lease(map))
                .await
        {
            return known;
        }
        let lost =
            map.nodes.iter().map(|n| n.id).filter(|node| self.nodes.has_lease_expired(*node));
        let waiting = |node| map.groups_of(node).map(|(pg, _)| pg).collect();
        lost.map(|node| UnreachableNode { node, since_ms: 0, waiting: waiting(node) }).collect()
    }

    /// Runs one planning round for the members of the placement groups, and executes the planned
    /// steps.
    async fn reconcile_pg_members(self: &Arc<Self>, stop: &StopSignal) -> FsResult<()> {
        let asked = self.nodes.group_moves.state().manual_targets.clone();
        let read = self
            .voter
            .peek(|_, r| -> FsResult<_> { Ok((r.replication()?, r.map()?, r.counts()?)) });
        let (now, map, counts) = read.map_err(fs_error)??;
        if map.pgs.is_empty() {
            return Ok(());
        }
        let (replicas, min_in_sync) = (self.config.replicas, self.config.min_in_sync);
        if now != (replicas, min_in_sync) {
            self.submit_internal(Command::SetReplication { replicas, min_in_sync }).await?;
        }
        let mut new_primary_terms = self
            .nodes
            .liveness
            .membership_requests()
            .into_iter()
            .flat_map(|(_, w)| w.new_primary_terms);
        if let Some((core, from)) = new_primary_terms.find(|(_, from)| *from == map.version) {
            self.submit_internal(Command::NewPrimaryTerm(core, from)).await?;
            tracing::info!(?core, "a core leads its groups anew, to make room in its index");
            return Ok(());
        }
        let (targets, steps) = self.plan_pg_members(&map, &counts, &self.lost_nodes(&map).await);
        {
            let mut moves = self.nodes.group_moves.state();
            let is_done = |pg: &PgId, to: &[CoreRef]| {
                !targets.contains_key(pg) || check_cores_exist(&map, to).is_err()
            };
            moves.manual_targets.retain(|pg, to| asked.get(pg) != Some(to) || !is_done(pg, to));
            moves.targets = targets;
        }
        let map = Arc::new(map);
        let taken =
            join_all(steps.iter().map(|(pg, step)| self.execute_pg_step(&map, *pg, *step, stop)));
        let mut copying = BTreeSet::new();
        for ((pg, step), result) in steps.iter().zip(taken.await) {
            match result {
                Ok(()) if matches!(step, MembershipStep::Add(_)) => {
                    copying.extend(pg_entry(&map, *pg)?.primary())
                }
                Ok(()) => {}
                Err(e) => {
                    tracing::debug!(%pg, ?step, error = %e, "changing a group's members failed")
                }
            }
        }
        for primary in copying {
            // Tells the primary about the new cluster map. Otherwise it would begin to copy to its
            // new member only after its next heartbeat.
            let (nodes, map) = (Arc::clone(&self.nodes), self.map()?);
            tokio::spawn(async move {
                nodes.send_control(&map, primary, &Control::AwaitMap(map.version)).await
            });
        }
        Ok(())
    }

    /// Executes one planned change of a placement group's members. A step that waits for nodes or
    /// for S3 continues in the background.
    async fn execute_pg_step(
        self: &Arc<Self>,
        map: &Arc<ClusterMap>,
        pg: PgId,
        step: MembershipStep,
        stop: &StopSignal,
    ) -> FsResult<()> {
        let group = pg_entry(map, pg)?;
        let from = group.epoch;
        let (command, counter) = match step {
            MembershipStep::TakeOver(to) => return self.nodes.promote_backup(pg, group, to).await,
            MembershipStep::HandOver(_) | MembershipStep::Replace(_) => {
                self.spawn_pg_step(map, pg, step, stop);
                return Ok(());
            }
            MembershipStep::Stay => (Command::CancelPgMove { pg, from }, None),
            MembershipStep::Add(member) => {
                (Command::AddMember { pg, from, member }, Some(&self.counts.members_added))
            }
            MembershipStep::InSync(member) => {
                (Command::MemberInSync { pg, from, member }, Some(&self.counts.members_in_sync))
            }
            MembershipStep::Lost(member) | MembershipStep::Surplus(member) => {
                let planned = matches!(step, MembershipStep::Surplus(_));
                (
                    Command::DropMember { pg, from, member, is_planned: planned },
                    Some(&self.counts.members_dropped),
                )
            }
        };
        self.submit_internal(command).await?;
        counter.map(count);
        match step {
            MembershipStep::Surplus(old) => {
                let how = ReleaseMode::Discard { was_in_sync: group.members.contains(&old) };
                self.nodes.group_moves.state().pending_releases.push((pg, old, how));
                self.wakes.pg_releases.notify_one();
            }
            MembershipStep::Lost(_) if map.replicas(pg, self.config.replicas) <= 1 => {
                self.spawn_pg_step(map, pg, step, stop)
            }
            MembershipStep::Lost(_) => tracing::warn!(%pg, ?step, "the group lost a member"),
            _ => tracing::debug!(%pg, ?step, "the group's members change"),
        }
        self.wakes.pg_membership.notify_one();
        Ok(())
    }

    fn spawn_pg_step(
        self: &Arc<Self>,
        map: &Arc<ClusterMap>,
        pg: PgId,
        step: MembershipStep,
        stop: &StopSignal,
    ) {
        if !self.nodes.group_moves.state().running_pgs.insert(pg) {
            return;
        }
        let (service, map, stop) = (Arc::clone(self), Arc::clone(map), stop.clone());
        tokio::spawn(async move {
            let result = service.run_long_pg_step(&map, pg, step, &stop).await;
            match &result {
                Ok(()) => count(&service.counts.pg_moves),
                Err(FsError::Invalid(why)) => {
                    tracing::warn!(%pg, ?step, why, "the group can't move there")
                }
                Err(error) => tracing::debug!(%pg, ?step, %error, "moving a group failed"),
            }
            if result.is_err() && stop.sleep(PAUSE_AFTER_FAILURE).await || stop.is_set() {
                return;
            }
            let primary = map.group(pg).and_then(|group| map.node(group.primary()?.node));
            let is_urgent = map.replicas(pg, service.config.replicas) <= 1
                || primary.is_none_or(|n| n.state.is_draining());
            let mut moves = service.nodes.group_moves.state();
            match result {
                Err(_) if matches!(step, MembershipStep::HandOver(_)) && !is_urgent => {
                    moves.retry_at_by_pg.insert(pg, Instant::now() + HAND_OVER_RETRY_PAUSE);
                }
                Err(FsError::Invalid(_)) => drop(moves.manual_targets.remove(&pg)),
                _ => {}
            }
            moves.running_pgs.remove(&pg);
            service.wakes.pg_membership.notify_one();
        });
    }

    async fn run_long_pg_step(
        &self,
        map: &ClusterMap,
        pg: PgId,
        step: MembershipStep,
        stop: &StopSignal,
    ) -> FsResult<()> {
        let group = pg_entry(map, pg)?;
        if !matches!(step, MembershipStep::Lost(_))
            && pg_entry(&self.map()?, pg)?.epoch != group.epoch
        {
            // The placement group's epoch has changed since this step was planned, so the step is
            // outdated and is dropped.
            return Ok(());
        }
        match (step, group.primary()) {
            (MembershipStep::HandOver(to), _) => {
                self.nodes.hand_over_primary(map, pg, group, to).await
            }
            (MembershipStep::Replace(to), None) => {
                self.nodes.discard_stale_data_on_new_members(map, pg, group, to.as_slice()).await?;
                self.nodes.transfer_session_windows(map, pg, group, to.as_slice()).await?;
                self.commit_pg_members(pg, group, to.as_slice()).await
            }
            (MembershipStep::Replace(to), Some(lost))
                if self.nodes.has_lease_expired(lost.node) =>
            {
                self.nodes.replace_lost_members(map, pg, group, to.as_slice()).await
            }
            (MembershipStep::Replace(to), Some(donor)) => {
                self.flush_and_replace_members(map, pg, donor, to.as_slice(), stop).await
            }
            // The new member was dropped: it had no space for its copy, or wasn't reachable. The
            // placement group is flushed, so that the next attempt has no dirty data to copy.
            (_, Some(primary)) => {
                self.flush_reported_inodes(&self.nodes.query_pg_holding(map, primary, pg).await?)
                    .await;
                Err(again("the target did not take the copy"))
            }
            (_, None) => Ok(()),
        }
    }

    /// Replaces a placement group's members without copying data: flushes the group, makes it
    /// refuse writes, flushes the rest, and transfers its record of applied writes (the session
    /// windows) to the new members.
    async fn flush_and_replace_members(
        &self,
        map: &ClusterMap,
        pg: PgId,
        donor: CoreRef,
        to: &[CoreRef],
        stop: &StopSignal,
    ) -> FsResult<()> {
        let group = pg_entry(map, pg)?;
        let is_wanted = || match self.nodes.group_moves.state().targets.get(&pg) {
            Some(target) if target == to && !stop.is_set() => Ok(()),
            _ => Err(again("the group has a new target, or the leader is changing")),
        };
        self.nodes.discard_stale_data_on_new_members(map, pg, group, to).await?;
        if !group.moving {
            self.submit_internal(Command::PgMoving(pg)).await?;
        }
        for _ in 0..FLUSH_ROUNDS_BEFORE_FREEZE {
            let holding = self.nodes.query_pg_holding(map, donor, pg).await?;
            if is_clean(&holding) {
                break;
            }
            self.flush_reported_inodes(&holding).await;
            is_wanted()?;
        }
        // After the freeze the old primary refuses writes. The freeze is in that primary's journal,
        // so the new epoch can be committed without another acknowledgement.
        self.nodes.send_control(map, donor, &Control::Freeze(pg, group.epoch)).await?;
        loop {
            is_wanted()?;
            let holding = self.nodes.query_pg_holding(map, donor, pg).await?;
            if is_clean(&holding) {
                break;
            }
            self.flush_reported_inodes(&holding).await;
            // The core releases its pins when it is told that the flushes are done, so those
            // notices are sent at once.
            self.wakes.notices_pending.notify_one();
            tokio::time::sleep(FROZEN_PG_POLL_INTERVAL).await;
        }
        self.nodes.transfer_session_windows(map, pg, group, to).await?;
        self.commit_pg_members(pg, group, to).await?;
        // The in-sync backups applied the same flushes as the primary, so their copies are clean.
        // Only a member that was still syncing must discard its data.
        let how = |m| match group.members.contains(&m) {
            true => ReleaseMode::Release,
            false => ReleaseMode::Discard { was_in_sync: false },
        };
        self.nodes
            .group_moves
            .state()
            .pending_releases
            .extend(group.holders().map(|m| (pg, m, how(m))));
        self.wakes.pg_releases.notify_one();
        Ok(())
    }

    async fn commit_pg_members(&self, pg: PgId, was: &PgEntry, to: &[CoreRef]) -> FsResult<()> {
        let members = to.to_vec();
        self.submit_internal(Command::SetPg { pg, from: was.epoch, members }).await?;
        tracing::info!(%pg, holder = ?to.first(), "the group has a new primary");
        Ok(())
    }

    /// Flushes the inodes that a core reported as dirty in one placement group. Pauses if some
    /// flush fails.
    async fn flush_reported_inodes(&self, holding: &PgDirtyState) {
        let inodes: Vec<InodeId> = holding.dirty_inodes.clone();
        if self.flusher.flush_in_any_shard(inodes).await > 0 {
            tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
        }
    }

    /// The leader's loop that tells former members of placement groups to drop the groups' data. A
    /// former member that is down drops the data when it returns and reads the cluster map.
    pub(crate) async fn run_pg_releases(self: &Arc<Self>, stop: StopSignal) {
        while !stop.wait(&self.wakes.pg_releases, self.config.timings.tick()).await {
            let releases = std::mem::take(&mut self.nodes.group_moves.state().pending_releases);
            let Ok(map) = self.map() else { continue };
            join_all(
                releases
                    .into_iter()
                    .map(|(pg, donor, how)| self.release_pg_on_former_member(&map, pg, donor, how)),
            )
            .await;
            self.nodes.discard_stale_pg_data(&map).await;
        }
    }

    async fn release_pg_on_former_member(
        &self,
        map: &ClusterMap,
        pg: PgId,
        donor: CoreRef,
        how: ReleaseMode,
    ) {
        let Ok(group) = pg_entry(map, pg) else { return };
        if map.node(donor.node).is_none() || group.holders().any(|m| m == donor) {
            return;
        }
        let release = match how {
            ReleaseMode::Release => Control::ReleasePg(pg, group.epoch),
            ReleaseMode::Discard { was_in_sync } => {
                Control::DiscardPg(pg, group.epoch, was_in_sync)
            }
        };
        if let Err(e) = self.nodes.send_control(map, donor, &release).await {
            tracing::debug!(%pg, error = %e, "releasing a group failed");
            let lease = Duration::from_millis(self.config.timings.lease_ms);
            if self.nodes.liveness.is_alive(donor.node, lease * 10) {
                self.nodes.group_moves.state().pending_releases.push((pg, donor, how));
            }
        }
    }
}
