//! Stand-ins for groups of a node that is cut off (PROTOCOL R23, R24). A group gets another primary
//! if S3 has all its data, which the state machine decides in one command with the new epoch. If
//! the node comes back, its old data of such groups is dropped.
//!
//! The stand-in gets no session windows (R27). The map says since which epoch, and a client doesn't
//! repeat an unanswered write from before that. Limit: a leader that is paused between
//! its last check and its proposal, while another leads and then it leads again, isn't fenced. This
//! needs the votes of others, so it can't happen with one voter.

use super::Nodes;
use super::liveness::Bar;
use crate::base::{again, count, fs_error};
use ebb_dataplane_protocol::control::Control;
use ebb_dataplane_protocol::{ClusterMap, CoreId, CoreRef, NodeId, PgEntry, PgEpoch, PgId};
use ebb_metaplane_protocol::admin::CutOff;
use ebb_metaplane_protocol::shards::{ShardCall, ShardReply, unexpected};
use ebb_metaplane_protocol::{Command, CommandReply, FsError, FsResult};
use std::collections::BTreeMap;
use std::time::Duration;

/// Added when the leader waits for the end of a node's lease: clocks run at different rates.
const DRIFT: Duration = Duration::from_millis(500);

impl Nodes {
    /// A node without a lease from this leader for this long has no lease at all (R23).
    pub(crate) fn lease_wait(&self) -> Duration {
        Duration::from_millis(self.config.timings.lease_ms) + DRIFT
    }

    pub(crate) fn is_cut_off(&self, node: NodeId) -> bool {
        self.liveness.cut_off(node, self.lease_wait()).is_some()
    }

    /// How long a node has been cut off, and a sequence of the state machine that was read since.
    /// The node can't have used grants of later commands.
    pub(crate) async fn cut_off(&self, node: NodeId) -> FsResult<Option<(Duration, u64)>> {
        let wait = self.lease_wait();
        let Some((since, over)) = self.liveness.cut_off(node, wait) else { return Ok(None) };
        if let Some(over) = over {
            return Ok(Some((since, over)));
        }
        // This read is linearizable: every grant that a client has received is applied before it.
        let now = self.voter.read(|_, r| r.sequence()).await.map_err(fs_error)??;
        Ok(self.liveness.over_at(node, wait, now).map(|over| (since, over)))
    }

    /// The sequences of the other metadata shards' state machines after a node was cut off.
    pub(crate) async fn cut_off_elsewhere(&self, node: NodeId) -> FsResult<Vec<(u8, u64)>> {
        let mut found = Vec::new();
        for shard in self.shard.others() {
            let over = match self.liveness.over_elsewhere(node, shard) {
                Some(over) => over,
                None => match self.ask_shard(shard, ShardCall::Sequence).await? {
                    ShardReply::Number(now) => self
                        .liveness
                        .over_elsewhere_at(node, self.lease_wait(), shard, now)
                        .ok_or_else(|| again("the node is back"))?,
                    other => return unexpected(&other),
                },
            };
            found.push((shard, over));
        }
        Ok(found)
    }

    /// The groups in which, as the other metadata shards report, a member may have the only copy of
    /// some data. All members of these groups are cut off.
    async fn held_elsewhere(&self, groups: &[(PgId, &PgEntry)]) -> FsResult<Vec<PgId>> {
        let mut by_shard: BTreeMap<u8, Vec<(PgId, u64)>> = BTreeMap::new();
        for (pg, group) in groups {
            let mut over: BTreeMap<u8, u64> = BTreeMap::new();
            for m in &group.members {
                for (shard, at) in self.cut_off_elsewhere(m.node).await? {
                    let latest = over.entry(shard).or_default();
                    *latest = at.max(*latest);
                }
            }
            over.into_iter().for_each(|(s, at)| by_shard.entry(s).or_default().push((*pg, at)));
        }
        let mut held = Vec::new();
        for (shard, groups) in by_shard {
            match self.ask_shard(shard, ShardCall::Held(groups)).await? {
                ShardReply::Groups(theirs) => held.extend(theirs),
                other => return unexpected(&other),
            }
        }
        held.sort_unstable();
        held.dedup();
        Ok(held)
    }

    /// Gives a group of a node that is cut off to other cores.
    pub(crate) async fn stand_in(
        &self,
        map: &ClusterMap,
        pg: PgId,
        group: &PgEntry,
        to: &[CoreRef],
    ) -> FsResult<()> {
        let Some(donor) = group.primary() else { return Err(again("the group has no primary")) };
        if to.iter().any(|core| self.is_cut_off(core.node)) {
            return Err(FsError::Invalid("the target node is cut off, too".into()));
        }
        self.clear_for(map, pg, group, to).await?;
        let next = PgEpoch(group.epoch.0 + 1);
        for core in to {
            // There are no windows to take. But after this, a release of an older epoch doesn't
            // drop the windows of this one.
            let take = Control::TakeWindows(pg, next, Vec::new());
            self.order(map, *core, &take).await?;
        }
        let back = || again("the group's old node is back");
        // All in-sync members must be cut off: one in contact would take over instead.
        let mut bars = Vec::with_capacity(group.members.len());
        let mut cut_off = 0;
        for m in &group.members {
            bars.push(self.liveness.bar(m.node, self.lease_wait()).ok_or_else(back)?);
            cut_off = cut_off.max(self.cut_off(m.node).await?.ok_or_else(back)?.1);
        }
        // Later grants of another metadata shard need a newer map than the one in which the
        // stand-in takes the group (R26).
        if !self.held_elsewhere(&[(pg, group)]).await?.is_empty() {
            return Err(FsError::Invalid(format!("group {pg} has data that S3 lacks")));
        }
        if !bars.iter().all(Bar::holds) {
            return Err(again("the leader is changing"));
        }
        let members = to.to_vec();
        let command = Command::StandIn { pg, from: group.epoch, members, cut_off };
        match self.submit(command).await {
            Ok(CommandReply::Refused(why)) => Err(FsError::Invalid(why)),
            Ok(_) => {
                count(&self.counts.stand_ins);
                tracing::warn!(%pg, lost = %donor.node, holder = ?to.first(), "the group has a stand-in");
                Ok(())
            }
            Err(e) => {
                bars.into_iter().for_each(Bar::keep);
                Err(e)
            }
        }
    }

    /// Makes the new members drop old data, which is left if they held the group before and lost it
    /// while cut off.
    pub(crate) async fn clear_for(
        &self,
        map: &ClusterMap,
        pg: PgId,
        group: &PgEntry,
        to: &[CoreRef],
    ) -> FsResult<()> {
        if group.epoch == PgEpoch(0) {
            return Ok(());
        }
        for core in to.iter().filter(|core| group.holders().all(|m| m != **core)) {
            self.order(map, *core, &Control::DiscardPg(pg, group.epoch, false)).await?;
        }
        Ok(())
    }

    /// Makes nodes that came back drop dirty data and pins of groups that got a stand-in. All of it
    /// is in S3 or was given up.
    pub(crate) async fn discard_left_overs(&self, map: &ClusterMap) {
        for (node, pg) in self.liveness.left_over(map) {
            let (Some(info), Some(group)) = (map.node(node), map.pgs.get(usize::from(pg.0))) else {
                continue;
            };
            for core in 0..info.ports.len() {
                let core = CoreRef { node, core: CoreId(core as u16) };
                if let Err(e) =
                    self.order(map, core, &Control::DiscardPg(pg, group.epoch, false)).await
                {
                    tracing::debug!(%pg, %node, error = %e, "dropping old data of a group failed");
                }
            }
        }
    }

    /// The nodes that are cut off, and which of their groups wait for them.
    pub(crate) async fn cut_offs(&self, map: &ClusterMap) -> FsResult<Vec<CutOff>> {
        let mut found = Vec::new();
        let mut cut = BTreeMap::new();
        for node in map.nodes.iter().map(|n| n.id) {
            cut.extend(self.cut_off(node).await?.map(|c| (node, c)));
        }
        for (node, (since, _)) in &cut {
            let (node, since) = (*node, *since);
            let waiting = self.voter.peek(|_, r| -> FsResult<(Vec<PgId>, Vec<_>)> {
                let (mut waiting, mut others) = (Vec::new(), Vec::new());
                for (pg, group) in map.groups_of(node) {
                    // A group with an in-sync member in contact doesn't wait for this node.
                    let over = group.members.iter().map(|m| Some(cut.get(&m.node)?.1));
                    let Some(over) = over.collect::<Option<Vec<u64>>>() else { continue };
                    let over = over.into_iter().max().unwrap_or_default();
                    if !group.members.iter().any(|m| m.node == node) {
                        continue;
                    }
                    match r.may_stand_in(pg, over)? {
                        false => waiting.push(pg),
                        true => others.push((pg, group)),
                    }
                }
                Ok((waiting, others))
            });
            let (mut waiting, others) = waiting.map_err(fs_error)??;
            // An error is ignored here: the stand-in itself checks again.
            waiting.extend(self.held_elsewhere(&others).await.unwrap_or_default());
            waiting.sort_unstable();
            found.push(CutOff { node, since_ms: since.as_millis() as u64, waiting });
        }
        Ok(found)
    }
}
