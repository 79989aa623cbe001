//! Manages the members of placement groups (docs/REPLICATION.md): executes the steps that `members`
//! plans. Each step is one command, valid only for the epoch it was planned for (R43).
//!
//! A take-over waits for lease + drift of the old primary, and bars it from a lease until the
//! command's outcome is known (R23, R44), as a stand-in does. A hand-over needs no wait: the old
//! primary journals its freeze at all members, stops serving, and stays a member. Primaries learn
//! of new epochs with their next heartbeat. Members accept a primary's requests under an older
//! epoch of the same lead, so no core must be notified first.
//!
//! All state is in the map, except the targets of hand-overs. A new leader cancels those.

use super::Nodes;
use super::members::{Known, Step, plan};
use crate::base::{Stop, again, count, fs_error};
use ebb_dataplane_protocol::control::Control;
use ebb_dataplane_protocol::{ClusterMap, CoreRef, NodeId, PgEntry, PgEpoch, PgId};
use ebb_metaplane_protocol::{Command, CommandReply, FsError, FsResult};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The timeout of a call.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two rounds unless a primary has a request: a lost node must be replaced soon.
const LOOK: Duration = Duration::from_millis(200);
/// Shortest pause between two rounds: many heartbeats bring requests at the same time.
const LOOK_MIN: Duration = Duration::from_millis(20);

/// Pause after a failed hand-over: the writers of a frozen group have to wait.
const HAND_OVER_AGAIN: Duration = Duration::from_secs(30);

/// Groups whose primaries are handing over, or recently failed to.
#[derive(Debug, Default)]
pub(crate) struct HandOvers(Mutex<BTreeMap<PgId, Option<Instant>>>);

impl HandOvers {
    fn table(&self) -> MutexGuard<'_, BTreeMap<PgId, Option<Instant>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
    /// The groups to leave alone, and how many of them are handing over.
    fn now(&self) -> (BTreeSet<PgId>, usize) {
        let mut table = self.table();
        table.retain(|_, failed| failed.is_none_or(|at| at.elapsed() < HAND_OVER_AGAIN));
        (table.keys().copied().collect(), table.values().filter(|f| f.is_none()).count())
    }
}

impl Nodes {
    /// The leader's loop.
    pub(crate) async fn run_replicas(self: &Arc<Self>, stop: Stop) {
        self.hand_overs.table().clear();
        let wanted = (self.config.replicas, self.config.min_in_sync);
        // Clusters without replication check only at every tick.
        let mut pause = self.config.timings.tick();
        while !stop.wait(&self.wakes.members, pause).await {
            match self.see_to_members(wanted).await {
                Ok(any) => pause = if any { LOOK } else { self.config.timings.tick() },
                Err(e) => tracing::debug!(error = %e, "planning the groups' members failed"),
            }
            if stop.sleep(LOOK_MIN).await {
                return;
            }
        }
    }

    /// One round of planning and its steps. Returns `false` if no group has or needs other members.
    async fn see_to_members(self: &Arc<Self>, wanted: (u8, u8)) -> FsResult<bool> {
        let (now, map, counts) = self
            .voter
            .peek(|_, r| -> FsResult<_> { Ok((r.replication()?, r.map()?, r.counts()?)) })
            .map_err(fs_error)??;
        if map.pgs.is_empty() {
            return Ok(false);
        }
        let (replicas, min_in_sync) = wanted;
        if now != wanted {
            self.submit_internal(Command::SetReplication { replicas, min_in_sync }).await?;
        }
        let wishes = self.liveness.wishes();
        let mut new_leads = wishes.iter().flat_map(|(_, wishes)| &wishes.new_leads);
        if let Some((core, from)) = new_leads.find(|(_, from)| *from == map.version) {
            self.submit_internal(Command::LeadAnew(*core, *from)).await?;
            tracing::info!(?core, "a core leads its groups anew, to make room in its index");
            return Ok(true);
        }
        let shared = |(pg, e): (PgId, &PgEntry)| e.has_backups() || map.replicas(pg, replicas) > 1;
        if !map.groups().any(shared) {
            return Ok(false);
        }
        let lease = Duration::from_millis(self.config.timings.lease_ms);
        let ids = || map.nodes.iter().map(|n| n.id);
        let alive: BTreeSet<NodeId> = ids().filter(|n| self.liveness.is_alive(*n, lease)).collect();
        let cut_off: BTreeSet<NodeId> = ids().filter(|n| self.is_cut_off(*n)).collect();
        let (mut busy, handing) = self.hand_overs.now();
        busy.extend(self.group_moves.wanted());
        let steps = plan(&Known {
            map: &map,
            replicas,
            alive: &alive,
            cut_off: &cut_off,
            wishes: &wishes,
            busy: &busy,
            whole: &self.liveness.whole(),
            handing,
            still: counts.shutting_down || counts.desired_nodes == 0,
        });
        for (pg, step) in steps {
            let Some(group) = map.pgs.get(usize::from(pg.0)) else { continue };
            if let Err(e) = self.take_step(&map, pg, group, step).await {
                tracing::debug!(%pg, ?step, error = %e, "changing a group's members failed");
            }
        }
        Ok(true)
    }

    async fn take_step(
        self: &Arc<Self>,
        map: &ClusterMap,
        pg: PgId,
        group: &PgEntry,
        step: Step,
    ) -> FsResult<()> {
        let from = group.epoch;
        let (command, counter) = match step {
            Step::TakeOver(to) => return self.take_over(pg, group, to).await,
            Step::HandOver(to) => {
                let (nodes, map, group) = (Arc::clone(self), map.clone(), group.clone());
                self.hand_overs.table().insert(pg, None);
                tokio::spawn(async move {
                    match nodes.hand_over(&map, pg, &group, to).await {
                        Ok(()) => drop(nodes.hand_overs.table().remove(&pg)),
                        Err(e) => {
                            tracing::warn!(%pg, error = %e, "handing a group over failed");
                            nodes.hand_overs.table().insert(pg, Some(Instant::now()));
                        }
                    }
                    nodes.wakes.members.notify_one();
                });
                return Ok(());
            }
            Step::Add(member) => {
                (Command::AddMember { pg, from, member }, &self.counts.members_added)
            }
            Step::InSync(member) => {
                (Command::MemberInSync { pg, from, member }, &self.counts.members_in_sync)
            }
            Step::Lost(member) | Step::Surplus(member) => {
                let planned = matches!(step, Step::Surplus(_));
                (Command::DropMember { pg, from, member, planned }, &self.counts.members_dropped)
            }
        };
        self.submit_internal(command).await?;
        count(counter);
        match step {
            Step::Lost(_) => tracing::warn!(%pg, ?step, "the group lost a member"),
            _ => tracing::debug!(%pg, ?step, "the group's members change"),
        }
        Ok(())
    }

    /// Replaces a primary that is cut off by an in-sync member.
    async fn take_over(&self, pg: PgId, group: &PgEntry, to: CoreRef) -> FsResult<()> {
        let Some(lost) = group.primary() else { return Err(again("the group has no primary")) };
        let back = || again("its primary is back");
        let bar = self.liveness.bar(lost.node, self.lease_wait()).ok_or_else(back)?;
        if !bar.holds() {
            return Err(again("the leader is changing"));
        }
        let command = Command::TakeOver { pg, from: group.epoch, to, keep_old: false };
        match self.submit(command).await {
            Ok(CommandReply::Refused(why)) => Err(FsError::Invalid(why)),
            Ok(_) => {
                count(&self.counts.take_overs);
                tracing::warn!(%pg, lost = %lost.node, holder = ?to, "a member took the group over");
                Ok(())
            }
            Err(e) => {
                // The new epoch may still be committed.
                bar.keep();
                Err(e)
            }
        }
    }

    /// Whether the group's epoch has changed.
    fn has_moved_on(&self, pg: PgId, from: PgEpoch) -> bool {
        let group = self.map().ok().and_then(|map| map.pgs.get(usize::from(pg.0)).cloned());
        group.is_some_and(|group| group.epoch != from)
    }

    /// Makes an in-sync member the primary. The old one stays a member. Its journaled freeze lasts
    /// until the new epoch, even over a restart. It is lifted if that epoch doesn't come.
    pub(crate) async fn hand_over(
        &self,
        map: &ClusterMap,
        pg: PgId,
        group: &PgEntry,
        to: CoreRef,
    ) -> FsResult<()> {
        let Some(old) = group.primary() else { return Err(again("the group has no primary")) };
        let from = group.epoch;
        // Tells a later leader that the group may be frozen.
        self.submit_internal(Command::PgMoving(pg, true)).await?;
        let frozen = async {
            for request in [Control::Freeze(pg, from), Control::Yield(pg, from)] {
                self.cores
                    .order(map, old, &request, TIMEOUT)
                    .await
                    .map_err(|e| again(&e.to_string()))?;
            }
            Ok::<_, FsError>(())
        };
        let done = match frozen.await {
            Err(e) => Err(e),
            Ok(()) => {
                match self.submit(Command::TakeOver { pg, from, to, keep_old: true }).await? {
                    CommandReply::Refused(why) => Err(FsError::Invalid(why)),
                    _ => Ok(()),
                }
            }
        };
        if let Err(e) = done {
            if self.has_moved_on(pg, from) {
                // The members changed meanwhile. The next round plans again.
                tracing::debug!(%pg, error = %e, "a hand-over ended: the group's members changed");
                return Ok(());
            }
            // The freeze ends with the epoch.
            self.submit_internal(Command::Stay { pg, from }).await?;
            return Err(e);
        }
        count(&self.counts.hand_overs);
        tracing::info!(%pg, ?old, holder = ?to, "the group's primary handed over");
        Ok(())
    }
}
