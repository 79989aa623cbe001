//! Moves placement groups with one copy to other nodes (PROTOCOL §6). A clean group is frozen, its
//! session windows are handed over, the new epoch is committed, and the donor releases it. A group
//! with dirty data is copied first. Only a group that no node is to hold is flushed.
//!
//! The map records that a group moves, but not its target: after a new election the controller asks
//! again. A donor that doesn't reply keeps its group while it may have the only copy of some data.
//! Otherwise the group gets a stand-in (`stand_in`).

use crate::base::{Stop, again, count};
use crate::nodes::move_queue::Leave;
use crate::service::Service;
use ebb_dataplane_protocol::control::{Control, PgHolding};
use ebb_dataplane_protocol::{ClusterMap, CoreRef, InodeId, PgEntry, PgId};
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use std::sync::Arc;
use std::time::Duration;

/// Rounds of flushing before the freeze. Data that is written faster is flushed after it.
const ROUNDS_BEFORE_FREEZE: usize = 3;
/// Pause between two checks of a group.
const PAUSE: Duration = Duration::from_millis(10);
/// Pause after a failure.
const PAUSE_FAILED: Duration = Duration::from_millis(500);

/// Whether S3 has everything that a core holds of a group.
fn is_clean(holding: &PgHolding) -> bool {
    holding.dirty_bytes == 0 && holding.pins == 0
}

fn entry(map: &ClusterMap, pg: PgId) -> FsResult<&PgEntry> {
    map.group(pg).ok_or_else(|| FsError::Invalid(format!("there is no placement group {pg}")))
}

/// Checks that the target cores are in the map: a node may leave while groups move to it.
pub(crate) fn are_there(map: &ClusterMap, to: &[CoreRef]) -> FsResult<()> {
    match to.iter().find(|m| map.address(**m).is_none()) {
        Some(m) => Err(FsError::Invalid(format!("no core {} on node {}", m.core, m.node))),
        None => Ok(()),
    }
}

impl Service {
    /// The leader's loop.
    pub(crate) async fn run_groups(self: &Arc<Self>, stop: Stop) {
        self.nodes.group_moves.clear();
        while let Err(e) = self.forget_old_moves().await {
            tracing::debug!(error = %e, "cancelling moves of the last leader failed");
            if stop.sleep(PAUSE_FAILED).await {
                return;
            }
        }
        let tick = self.config.timings.tick();
        while !stop.wait(&self.wakes.groups, tick).await {
            while let Some(pg) = self.nodes.group_moves.begin() {
                let (service, stop) = (Arc::clone(self), stop.clone());
                tokio::spawn(async move {
                    service.move_group(pg, &stop).await;
                    service.nodes.group_moves.end(pg);
                    service.wakes.groups.notify_one();
                });
            }
            self.release_groups().await;
        }
    }

    /// Cancels moves whose target only the last leader knew. The controller requests them again.
    async fn forget_old_moves(&self) -> FsResult<()> {
        for (pg, _) in self.map()?.groups().filter(|(_, group)| group.moving) {
            self.stay(pg).await?;
        }
        Ok(())
    }

    /// Keeps the group where it is. If it was frozen, it takes writes again in its new epoch.
    async fn stay(&self, pg: PgId) -> FsResult<()> {
        let map = self.map()?;
        let group = entry(&map, pg)?;
        if group.moving {
            self.submit_internal(Command::Stay { pg, from: group.epoch }).await?;
        }
        Ok(())
    }

    async fn move_group(&self, pg: PgId, stop: &Stop) {
        while !stop.is_set() {
            let wish = self.nodes.group_moves.wish(pg);
            let done = match &wish {
                Some(to) => self.move_once(pg, to, stop).await,
                None => self.stay(pg).await,
            };
            match (done, wish) {
                (Ok(()), None) => return,
                (Ok(()), Some(to)) => {
                    count(&self.counts.pg_moves);
                    self.nodes.group_moves.fulfilled(pg, &to);
                }
                (Err(FsError::Invalid(why)), Some(to)) => {
                    tracing::warn!(%pg, why, "the group can't move there");
                    self.nodes.group_moves.fulfilled(pg, &to);
                }
                (Err(e), _) => {
                    tracing::debug!(%pg, error = %e, "moving a group failed; retrying");
                    if stop.sleep(PAUSE_FAILED).await {
                        return;
                    }
                }
            }
        }
    }

    async fn move_once(&self, pg: PgId, to: &[CoreRef], stop: &Stop) -> FsResult<()> {
        let map = self.map()?;
        let group = entry(&map, pg)?.clone();
        if group.members == to {
            return self.stay(pg).await;
        }
        are_there(&map, to)?;
        let Some(donor) = group.primary() else {
            self.nodes.clear_for(&map, pg, &group, to).await?;
            self.nodes.hand_windows_over(&map, pg, &group, to).await?;
            return self.set_group(pg, &group, to).await;
        };
        if self.nodes.is_cut_off(donor.node) {
            return self.nodes.stand_in(&map, pg, &group, to).await;
        }
        if !to.is_empty() && map.replicas(pg, self.config.replicas) > 1 {
            return Err(FsError::Invalid(
                "replicated groups can't be moved by hand: `replicas` places them".into(),
            ));
        }
        // Another core of the same node can't have a copy beside this one.
        let copied_to = to.first().copied().filter(|to| to.node != donor.node);
        if let Some(to) = copied_to
            && (group.has_backups() || !is_clean(&self.nodes.holding(&map, donor, pg).await?))
        {
            return self.move_by_copy(pg, to, stop).await;
        }
        self.nodes.clear_for(&map, pg, &group, to).await?;
        if !group.moving {
            self.submit_internal(Command::PgMoving(pg, true)).await?;
        }
        for _ in 0..ROUNDS_BEFORE_FREEZE {
            let holding = self.nodes.holding(&map, donor, pg).await?;
            if is_clean(&holding) || copied_to.is_some() || stop.is_set() {
                break;
            }
            self.flush_holding(&holding).await;
        }
        // From here on the donor refuses writes: its journaled freeze is its ack of the new epoch.
        self.nodes.order(&map, donor, &Control::Freeze(pg, group.epoch)).await?;
        loop {
            if stop.is_set() {
                return Err(again("the leader is changing"));
            }
            if self.nodes.group_moves.wish(pg).is_none_or(|now| now != to) {
                return Err(again("the group has a new target by now"));
            }
            are_there(&self.map()?, to)?;
            let holding = self.nodes.holding(&map, donor, pg).await?;
            if is_clean(&holding) {
                break;
            }
            if let Some(to) = copied_to {
                // A client wrote before the freeze.
                self.stay(pg).await?;
                return self.move_by_copy(pg, to, stop).await;
            }
            self.flush_holding(&holding).await;
            // Notices of the flushes remove the pins.
            self.wakes.notices.notify_one();
            tokio::time::sleep(PAUSE).await;
        }
        self.nodes.hand_windows_over(&map, pg, &group, to).await?;
        self.set_group(pg, &group, to).await?;
        // The other members applied the same flushes as the primary: their copies are clean.
        group
            .members
            .iter()
            .for_each(|m| self.nodes.group_moves.owe_release(pg, *m, Leave::Release));
        group
            .syncing
            .iter()
            .for_each(|m| self.nodes.group_moves.owe_release(pg, *m, Leave::Discard));
        Ok(())
    }

    /// Moves a group that has dirty data: copies it to the new primary, hands over, and drops the
    /// old member. Needs no S3, and writers wait only for the hand-over (PROTOCOL R43 to R48). Each
    /// step is found from the map, so this continues what was begun before.
    async fn move_by_copy(&self, pg: PgId, to: CoreRef, stop: &Stop) -> FsResult<()> {
        let mut was_added = false;
        loop {
            if stop.is_set() {
                return Err(again("the leader is changing"));
            }
            if self.nodes.group_moves.wish(pg).is_none_or(|now| now != [to]) {
                return Err(again("the group has a new target by now"));
            }
            let map = self.map()?;
            are_there(&map, &[to])?;
            let group = entry(&map, pg)?.clone();
            let Some(primary) = group.primary() else { return Err(again("it has no primary")) };
            if self.nodes.is_cut_off(primary.node) {
                return Err(again("its primary is cut off"));
            }
            let from = group.epoch;
            if primary == to {
                let Some(old) = group.holders().find(|m| *m != to) else { return Ok(()) };
                let drop = Command::DropMember { pg, from, member: old, planned: true };
                self.submit_internal(drop).await?;
                self.leave(pg, old, group.members.contains(&old)).await;
            } else if group.members.contains(&to) {
                self.nodes.hand_over(&map, pg, &group, to).await?;
            } else if group.syncing.contains(&to) {
                was_added = true;
                // The request tells the primary of the newest map.
                self.nodes.holding(&map, primary, pg).await?;
                tokio::time::sleep(PAUSE).await;
            } else if was_added {
                // The target had no room, or wasn't reached. Flushed data needs no copy.
                self.flush_holding(&self.nodes.holding(&map, primary, pg).await?).await;
                return Err(again("the target did not take the copy"));
            } else if let Some(other) = group.holders().find(|m| *m != primary) {
                // Left over from another move.
                let drop = Command::DropMember { pg, from, member: other, planned: true };
                self.submit_internal(drop).await?;
            } else {
                self.submit_internal(Command::AddMember { pg, from, member: to }).await?;
                self.wakes.members.notify_one();
                was_added = true;
            }
        }
    }

    /// Tells a dropped member to drop its data. If the member can't be reached, its next report
    /// shows the data, and `discard_left_overs` tells it again.
    async fn leave(&self, pg: PgId, old: CoreRef, was_in_sync: bool) {
        let Ok(map) = self.map() else { return };
        let Ok(group) = entry(&map, pg) else { return };
        let discard = Control::DiscardPg(pg, group.epoch, was_in_sync);
        if let Err(error) = self.nodes.order(&map, old, &discard).await {
            tracing::debug!(%pg, %error, "a dropped member keeps its data for now");
        }
    }

    async fn set_group(&self, pg: PgId, was: &PgEntry, to: &[CoreRef]) -> FsResult<()> {
        let members = to.to_vec();
        self.submit_internal(Command::SetPg { pg, from: was.epoch, members }).await?;
        tracing::info!(%pg, holder = ?to.first(), "the group has a new primary");
        Ok(())
    }

    /// Flushes the dirty inodes that a core reported.
    async fn flush_holding(&self, holding: &PgHolding) {
        let inodes: Vec<InodeId> = holding.dirty_inodes.clone();
        if self.flusher.flush_anywhere(inodes).await > 0 {
            tokio::time::sleep(PAUSE_FAILED).await;
        }
    }

    /// Makes donors drop the data of groups that they lost. A donor that is away does so when it
    /// reads the map after its return.
    async fn release_groups(&self) {
        let Ok(map) = self.map() else { return };
        self.nodes.discard_left_overs(&map).await;
        for (pg, donor, how) in self.nodes.group_moves.take_releases() {
            let Ok(group) = entry(&map, pg) else { continue };
            if map.node(donor.node).is_none() || group.holders().any(|m| m == donor) {
                continue;
            }
            let release = match how {
                Leave::Release => Control::ReleasePg(pg, group.epoch),
                Leave::Discard => Control::DiscardPg(pg, group.epoch, false),
            };
            if let Err(e) = self.nodes.order(&map, donor, &release).await {
                tracing::debug!(%pg, error = %e, "releasing a group failed");
                let lease = Duration::from_millis(self.config.timings.lease_ms);
                if self.nodes.liveness.is_alive(donor.node, lease * 10) {
                    self.nodes.group_moves.owe_release(pg, donor, how);
                }
            }
        }
    }
}
