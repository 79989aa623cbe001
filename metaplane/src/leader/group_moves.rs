//! Changes the members of placement groups (PROTOCOL §6): carries out the steps that
//! [`crate::nodes::members`] plans. Each step is valid only for the group's epoch for which it was
//! planned (R43). All lasting state is in the cluster map, so a new leader plans again and goes on.

use crate::base::{Stop, again, count, fs_error};
use crate::nodes::members::{PlanInput, Step, Targets, plan};
use crate::nodes::move_queue::Leave;
use crate::service::Service;
use ebb_dataplane_protocol::control::{Control, PgHolding};
use ebb_dataplane_protocol::{ClusterMap, CoreRef, InodeId, PgEntry, PgId};
use ebb_metaplane_protocol::admin::CutOff;
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use ebb_namespace::MachineCounts;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum pause between two planning rounds for the members of placement groups. It is short,
/// because a lost node must be replaced soon.
const PLAN_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum pause between two planning rounds, so that the requests of many simultaneous heartbeats
/// are handled in one round.
const PLAN_INTERVAL_MIN: Duration = Duration::from_millis(5);
/// Maximum number of times that a moving placement group is flushed while it still accepts writes.
/// Data that is still dirty then is flushed after the group is frozen (refuses writes).
const ROUNDS_BEFORE_FREEZE: usize = 3;
/// Pause between two checks whether a frozen placement group still has dirty data.
const PAUSE: Duration = Duration::from_millis(10);
/// Pause before a retry, after a flush or a membership change of a placement group has failed.
const PAUSE_FAILED: Duration = Duration::from_millis(500);
/// Pause before the retry of a failed hand-over of a placement group, if the hand-over only
/// balances the primaries among the nodes. The pause is long, because writers wait during each
/// attempt.
const HAND_OVER_RETRY_PAUSE: Duration = Duration::from_secs(30);

/// Whether S3 has all the data that a core holds of a placement group: no dirty bytes and no pins.
fn is_clean(holding: &PgHolding) -> bool {
    holding.dirty_bytes == 0 && holding.pins == 0
}

fn entry(map: &ClusterMap, pg: PgId) -> FsResult<&PgEntry> {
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
    pub(crate) async fn run_groups(self: &Arc<Self>, stop: Stop) {
        *self.nodes.group_moves.state() = Default::default();
        while !stop.wait(&self.wakes.members, PLAN_INTERVAL).await {
            if let Err(e) = self.reconcile_groups(&stop).await {
                tracing::debug!(error = %e, "planning the groups' members failed");
            }
            if stop.sleep(PLAN_INTERVAL_MIN).await {
                return;
            }
        }
    }

    /// Plans the membership of the placement groups. Returns the target members of each group whose
    /// present members differ from them, and the next step for each group.
    pub(crate) fn plan_groups(
        &self,
        map: &ClusterMap,
        counts: &MachineCounts,
        cut_offs: &[CutOff],
    ) -> (Targets, Vec<(PgId, Step)>) {
        let (liveness, lease) =
            (&self.nodes.liveness, Duration::from_millis(self.config.timings.lease_ms));
        let mut moves = self.nodes.group_moves.state();
        moves.paused.retain(|_, until| *until > Instant::now());
        let known = PlanInput {
            map,
            replicas: self.config.replicas,
            alive: &map
                .nodes
                .iter()
                .map(|n| n.id)
                .filter(|n| liveness.is_alive(*n, lease))
                .collect(),
            cut_off: &cut_offs.iter().map(|c| c.node).collect(),
            membership_requests: &liveness.membership_requests(),
            waiting: &cut_offs.iter().flat_map(|c| &c.waiting).copied().collect(),
            manual_targets: &moves.manual_targets,
            busy: &moves.running.iter().chain(moves.paused.keys()).copied().collect(),
            fully_replicated: &liveness.fully_replicated(),
            running: moves.running.len(),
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
    async fn lost_nodes(&self, map: &ClusterMap) -> Vec<CutOff> {
        if let Ok(Ok(known)) =
            tokio::time::timeout(PLAN_INTERVAL * 5, self.nodes.cut_offs(map)).await
        {
            return known;
        }
        let lost = map.nodes.iter().map(|n| n.id).filter(|node| self.nodes.is_cut_off(*node));
        let waiting = |node| map.groups_of(node).map(|(pg, _)| pg).collect();
        lost.map(|node| CutOff { node, since_ms: 0, waiting: waiting(node) }).collect()
    }

    /// Runs one planning round for the members of the placement groups, and executes the planned
    /// steps.
    async fn reconcile_groups(self: &Arc<Self>, stop: &Stop) -> FsResult<()> {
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
        let (targets, steps) = self.plan_groups(&map, &counts, &self.lost_nodes(&map).await);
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
            join_all(steps.iter().map(|(pg, step)| self.execute_step(&map, *pg, *step, stop)));
        let mut copying = BTreeSet::new();
        for ((pg, step), result) in steps.iter().zip(taken.await) {
            match result {
                Ok(()) if matches!(step, Step::Add(_)) => {
                    copying.extend(entry(&map, *pg)?.primary())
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
                nodes.order(&map, primary, &Control::AwaitMap(map.version)).await
            });
        }
        Ok(())
    }

    /// Executes one planned change of a placement group's members. A step that waits for nodes or
    /// for S3 continues in the background.
    async fn execute_step(
        self: &Arc<Self>,
        map: &Arc<ClusterMap>,
        pg: PgId,
        step: Step,
        stop: &Stop,
    ) -> FsResult<()> {
        let group = entry(map, pg)?;
        let from = group.epoch;
        let (command, counter) = match step {
            Step::TakeOver(to) => return self.nodes.take_over(pg, group, to).await,
            Step::HandOver(_) | Step::Replace(_) => {
                self.begin_step(map, pg, step, stop);
                return Ok(());
            }
            Step::Stay => (Command::Stay { pg, from }, None),
            Step::Add(member) => {
                (Command::AddMember { pg, from, member }, Some(&self.counts.members_added))
            }
            Step::InSync(member) => {
                (Command::MemberInSync { pg, from, member }, Some(&self.counts.members_in_sync))
            }
            Step::Lost(member) | Step::Surplus(member) => {
                let planned = matches!(step, Step::Surplus(_));
                (
                    Command::DropMember { pg, from, member, planned },
                    Some(&self.counts.members_dropped),
                )
            }
        };
        self.submit_internal(command).await?;
        counter.map(count);
        match step {
            Step::Surplus(old) => {
                let how = Leave::Discard { was_in_sync: group.members.contains(&old) };
                self.nodes.group_moves.state().releases.push((pg, old, how));
                self.wakes.groups.notify_one();
            }
            Step::Lost(_) if map.replicas(pg, self.config.replicas) <= 1 => {
                self.begin_step(map, pg, step, stop)
            }
            Step::Lost(_) => tracing::warn!(%pg, ?step, "the group lost a member"),
            _ => tracing::debug!(%pg, ?step, "the group's members change"),
        }
        self.wakes.members.notify_one();
        Ok(())
    }

    fn begin_step(self: &Arc<Self>, map: &Arc<ClusterMap>, pg: PgId, step: Step, stop: &Stop) {
        if !self.nodes.group_moves.state().running.insert(pg) {
            return;
        }
        let (service, map, stop) = (Arc::clone(self), Arc::clone(map), stop.clone());
        tokio::spawn(async move {
            let result = service.run_long_step(&map, pg, step, &stop).await;
            match &result {
                Ok(()) => count(&service.counts.pg_moves),
                Err(FsError::Invalid(why)) => {
                    tracing::warn!(%pg, ?step, why, "the group can't move there")
                }
                Err(error) => tracing::debug!(%pg, ?step, %error, "moving a group failed"),
            }
            if result.is_err() && stop.sleep(PAUSE_FAILED).await || stop.is_set() {
                return;
            }
            let primary = map.group(pg).and_then(|group| map.node(group.primary()?.node));
            let is_urgent = map.replicas(pg, service.config.replicas) <= 1
                || primary.is_none_or(|n| n.state.drains());
            let mut moves = service.nodes.group_moves.state();
            match result {
                Err(_) if matches!(step, Step::HandOver(_)) && !is_urgent => {
                    moves.paused.insert(pg, Instant::now() + HAND_OVER_RETRY_PAUSE);
                }
                Err(FsError::Invalid(_)) => drop(moves.manual_targets.remove(&pg)),
                _ => {}
            }
            moves.running.remove(&pg);
            service.wakes.members.notify_one();
        });
    }

    async fn run_long_step(
        &self,
        map: &ClusterMap,
        pg: PgId,
        step: Step,
        stop: &Stop,
    ) -> FsResult<()> {
        let group = entry(map, pg)?;
        if !matches!(step, Step::Lost(_)) && entry(&self.map()?, pg)?.epoch != group.epoch {
            // The placement group's epoch has changed since this step was planned, so the step is
            // outdated and is dropped.
            return Ok(());
        }
        match (step, group.primary()) {
            (Step::HandOver(to), _) => self.nodes.hand_over(map, pg, group, to).await,
            (Step::Replace(to), None) => {
                self.nodes.clear_new_members(map, pg, group, to.as_slice()).await?;
                self.nodes.transfer_windows(map, pg, group, to.as_slice()).await?;
                self.set_group(pg, group, to.as_slice()).await
            }
            (Step::Replace(to), Some(lost)) if self.nodes.is_cut_off(lost.node) => {
                self.nodes.replace_lost_members(map, pg, group, to.as_slice()).await
            }
            (Step::Replace(to), Some(donor)) => {
                self.replace(map, pg, donor, to.as_slice(), stop).await
            }
            // The new member was dropped: it had no space for its copy, or wasn't reachable. The
            // placement group is flushed, so that the next attempt has no dirty data to copy.
            (_, Some(primary)) => {
                self.flush_holding(&self.nodes.holding(map, primary, pg).await?).await;
                Err(again("the target did not take the copy"))
            }
            (_, None) => Ok(()),
        }
    }

    /// Replaces a placement group's members without copying data: flushes the group, makes it
    /// refuse writes, flushes the rest, and transfers its record of applied writes (the session
    /// windows) to the new members.
    async fn replace(
        &self,
        map: &ClusterMap,
        pg: PgId,
        donor: CoreRef,
        to: &[CoreRef],
        stop: &Stop,
    ) -> FsResult<()> {
        let group = entry(map, pg)?;
        let is_wanted = || match self.nodes.group_moves.state().targets.get(&pg) {
            Some(target) if target == to && !stop.is_set() => Ok(()),
            _ => Err(again("the group has a new target, or the leader is changing")),
        };
        self.nodes.clear_new_members(map, pg, group, to).await?;
        if !group.moving {
            self.submit_internal(Command::PgMoving(pg)).await?;
        }
        for _ in 0..ROUNDS_BEFORE_FREEZE {
            let holding = self.nodes.holding(map, donor, pg).await?;
            if is_clean(&holding) {
                break;
            }
            self.flush_holding(&holding).await;
            is_wanted()?;
        }
        // After the freeze the old primary refuses writes. The freeze is in that primary's journal,
        // so the new epoch can be committed without another acknowledgement.
        self.nodes.order(map, donor, &Control::Freeze(pg, group.epoch)).await?;
        loop {
            is_wanted()?;
            let holding = self.nodes.holding(map, donor, pg).await?;
            if is_clean(&holding) {
                break;
            }
            self.flush_holding(&holding).await;
            // The core releases its pins when it is told that the flushes are done, so those
            // notices are sent at once.
            self.wakes.notices.notify_one();
            tokio::time::sleep(PAUSE).await;
        }
        self.nodes.transfer_windows(map, pg, group, to).await?;
        self.set_group(pg, group, to).await?;
        // The in-sync backups applied the same flushes as the primary, so their copies are clean.
        // Only a member that was still syncing must discard its data.
        let how = |m| match group.members.contains(&m) {
            true => Leave::Release,
            false => Leave::Discard { was_in_sync: false },
        };
        self.nodes.group_moves.state().releases.extend(group.holders().map(|m| (pg, m, how(m))));
        self.wakes.groups.notify_one();
        Ok(())
    }

    async fn set_group(&self, pg: PgId, was: &PgEntry, to: &[CoreRef]) -> FsResult<()> {
        let members = to.to_vec();
        self.submit_internal(Command::SetPg { pg, from: was.epoch, members }).await?;
        tracing::info!(%pg, holder = ?to.first(), "the group has a new primary");
        Ok(())
    }

    /// Flushes the inodes that a core reported as dirty in one placement group. Pauses if some
    /// flush fails.
    async fn flush_holding(&self, holding: &PgHolding) {
        let inodes: Vec<InodeId> = holding.dirty_inodes.clone();
        if self.flusher.flush_anywhere(inodes).await > 0 {
            tokio::time::sleep(PAUSE_FAILED).await;
        }
    }

    /// The leader's loop that tells former members of placement groups to drop the groups' data. A
    /// former member that is down drops the data when it returns and reads the cluster map.
    pub(crate) async fn run_releases(self: &Arc<Self>, stop: Stop) {
        while !stop.wait(&self.wakes.groups, self.config.timings.tick()).await {
            let releases = std::mem::take(&mut self.nodes.group_moves.state().releases);
            let Ok(map) = self.map() else { continue };
            join_all(
                releases.into_iter().map(|(pg, donor, how)| self.release(&map, pg, donor, how)),
            )
            .await;
            self.nodes.discard_stale_groups(&map).await;
        }
    }

    async fn release(&self, map: &ClusterMap, pg: PgId, donor: CoreRef, how: Leave) {
        let Ok(group) = entry(map, pg) else { return };
        if map.node(donor.node).is_none() || group.holders().any(|m| m == donor) {
            return;
        }
        let release = match how {
            Leave::Release => Control::ReleasePg(pg, group.epoch),
            Leave::Discard { was_in_sync } => Control::DiscardPg(pg, group.epoch, was_in_sync),
        };
        if let Err(e) = self.nodes.order(map, donor, &release).await {
            tracing::debug!(%pg, error = %e, "releasing a group failed");
            let lease = Duration::from_millis(self.config.timings.lease_ms);
            if self.nodes.liveness.is_alive(donor.node, lease * 10) {
                self.nodes.group_moves.state().releases.push((pg, donor, how));
            }
        }
    }
}
