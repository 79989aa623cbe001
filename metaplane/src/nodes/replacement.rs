//! Gives a placement group to other nodes after the leases of all its members have ended (PROTOCOL
//! R23, R24). This is allowed only if S3 has all of the group's data. The state machine checks that
//! for this metadata shard's files, in the same command that starts the new epoch. The other shards
//! are asked just before. If an old member comes back, it drops its data of the group.
//!
//! The new primary doesn't know which writes the old primary has applied, so it can't recognise
//! retries of them (R27). The cluster map therefore names the epoch since which retries are
//! recognised. A client doesn't repeat an unanswered write from an earlier epoch.
//!
//! Known limit, only with several voters: an outdated replacement isn't refused after these steps.
//!
//! 1. The metadata leader checks that the old members have no lease, and its process is then
//!    paused.
//! 2. Another voter leads for a while.
//! 3. The first voter leads again, and proposes the replacement to Raft.

use super::DataNodeManager;
use super::liveness::DenyLeaseRenewalGuard;
use crate::base::{increment_counter, retry_later_error};
use ebb_dataplane_protocol::control::ControlRequest;
use ebb_dataplane_protocol::{ClusterMap, CoreRef, NodeId, PgEntry, PgEpoch, PgId};
use ebb_metaplane_protocol::admin::UnreachableNode;
use ebb_metaplane_protocol::shards::ShardCall;
use ebb_metaplane_protocol::{Command, CommandReply, FsError, FsResult};
use std::collections::BTreeMap;
use std::time::Duration;

/// The safety margin that the leader adds when it waits for a data node's lease to end, because
/// clocks run at different rates.
const CLOCK_DRIFT_MARGIN: Duration = Duration::from_millis(500);

impl DataNodeManager {
    /// Returns how long after its last renewal a data node's lease has certainly ended (R23).
    pub(crate) fn lease_time_with_margin(&self) -> Duration {
        Duration::from_millis(self.config.timings.lease_ms) + CLOCK_DRIFT_MARGIN
    }

    pub(crate) fn has_lease_expired(&self, node: NodeId) -> bool {
        self.liveness.time_since_lease_expiry(node, self.lease_time_with_margin()).is_some()
    }

    /// Stops counting the dirty data of unreachable nodes that have no placement group any more.
    /// Otherwise the status would show it as missing in S3 until the node returns or is removed.
    /// A node that has stopped after a handover counts in no sum at all, and causes no warning.
    pub(crate) fn clear_dirty_data_of_replaced_nodes(&self, map: &ClusterMap) {
        for node in map.nodes.iter().map(|n| n.id) {
            if self.has_lease_expired(node) && map.pgs_of_node(node).next().is_none() {
                self.liveness.clear_reported_dirty_data(node, self.lease_time_with_margin());
                if map.may_node_return(node) {
                    self.liveness.forget_heartbeat(node);
                }
            }
        }
    }

    /// Returns how long ago a data node's lease ended, and the state machine's count of applied
    /// commands. Returns `None` if the node may still have a lease.
    ///
    /// The count is read after the lease has ended. So files that a later command made dirty have
    /// no data on the node.
    pub(crate) async fn lease_expiry_age_and_sequence(
        &self,
        node: NodeId,
    ) -> FsResult<Option<(Duration, u64)>> {
        let wait = self.lease_time_with_margin();
        let Some((since, sequence_at_expiry)) = self.liveness.time_since_lease_expiry(node, wait)
        else {
            return Ok(None);
        };
        if let Some(sequence_at_expiry) = sequence_at_expiry {
            return Ok(Some((since, sequence_at_expiry)));
        }
        // The count of applied commands will tell which files may have data on the lost node: those
        // that became dirty up to this count. The read is linearizable, so the count includes every
        // command that has let a client write so far.
        let command_sequence = self.voter.read(|r| r.last_applied_command_sequence()).await??;
        Ok(self
            .liveness
            .record_expiry_command_sequence(node, wait, command_sequence)
            .map(|sequence_at_expiry| (since, sequence_at_expiry)))
    }

    /// Returns each other metadata shard's count of applied commands, read after the data node's
    /// lease ended. Files that a later command of that shard made dirty have no data on the node.
    pub(crate) async fn shard_sequences_at_lease_expiry(
        &self,
        node: NodeId,
    ) -> FsResult<Vec<(u8, u64)>> {
        let mut found = Vec::new();
        for shard in self.shard.other_shard_indexes() {
            let sequence_at_expiry = match self.liveness.shard_expiry_command_sequence(node, shard)
            {
                Some(sequence_at_expiry) => sequence_at_expiry,
                None => {
                    let sequence =
                        self.call_shard_leader(shard, ShardCall::Sequence).await?.into_number()?;
                    let lease = self.lease_time_with_margin();
                    self.liveness
                        .record_shard_expiry_command_sequence(node, lease, shard, sequence)
                        .ok_or_else(|| retry_later_error("the node is back"))?
                }
            };
            found.push((shard, sequence_at_expiry));
        }
        Ok(found)
    }

    /// Asks the other metadata shards which of these placement groups may have data that S3 lacks.
    /// Call this only for groups whose member nodes have all lost their leases: the shards consider
    /// only writes that were permitted before the leases ended.
    async fn pgs_dirty_in_other_shards(&self, groups: &[(PgId, &PgEntry)]) -> FsResult<Vec<PgId>> {
        let mut by_shard: BTreeMap<u8, Vec<(PgId, u64)>> = BTreeMap::new();
        for (pg, group) in groups {
            let mut latest_sequence_by_shard: BTreeMap<u8, u64> = BTreeMap::new();
            for m in &group.members {
                for (shard, at) in self.shard_sequences_at_lease_expiry(m.node).await? {
                    let latest = latest_sequence_by_shard.entry(shard).or_default();
                    *latest = at.max(*latest);
                }
            }
            latest_sequence_by_shard
                .into_iter()
                .for_each(|(s, at)| by_shard.entry(s).or_default().push((*pg, at)));
        }
        let mut held = Vec::new();
        for (shard, groups) in by_shard {
            let call = ShardCall::GroupsAwaitingLostMember(groups);
            held.extend(self.call_shard_leader(shard, call).await?.into_groups()?);
        }
        held.sort_unstable();
        held.dedup();
        Ok(held)
    }

    /// Makes the data node cores in `to` the new members of a placement group. The leases of all
    /// the old members must have ended. Fails if the old members may have data that S3 lacks.
    pub(crate) async fn replace_lost_pg_members(
        &self,
        map: &ClusterMap,
        pg: PgId,
        group: &PgEntry,
        to: &[CoreRef],
    ) -> FsResult<()> {
        let Some(lost_primary) = group.primary() else {
            return Err(retry_later_error("the group has no primary"));
        };
        if to.iter().any(|core| self.has_lease_expired(core.node)) {
            return Err(FsError::Invalid("the target node is cut off, too".into()));
        }
        self.discard_stale_data_on_new_members(map, pg, group, to).await?;
        let next = PgEpoch(group.epoch.0 + 1);
        for core in to {
            // Announce the new epoch to the new member, by sending it an empty list of write
            // deduplication entries. The member may have held this placement group before, and an
            // order from back then to release the group may still arrive. Without the new epoch,
            // the member would obey, and drop its new deduplication entries.
            let take = ControlRequest::TakeWindows(pg, next, Vec::new());
            self.send_control_request(map, *core, &take).await?;
        }
        let back = || retry_later_error("the group's old node is back");
        // A replacement requires that the leases of all in-sync members have ended, and that none
        // is renewed meanwhile. If a member still sends heartbeats, the group needs no replacement:
        // that member can become the primary.
        let mut renewal_blocks = Vec::with_capacity(group.members.len());
        let mut sequence_at_expiry = 0;
        for m in &group.members {
            renewal_blocks.push(
                self.liveness
                    .deny_lease_renewal(m.node, self.lease_time_with_margin())
                    .ok_or_else(back)?,
            );
            sequence_at_expiry = sequence_at_expiry
                .max(self.lease_expiry_age_and_sequence(m.node).await?.ok_or_else(back)?.1);
        }
        // Other metadata shards may permit new writes after this check, but that is harmless. The
        // old members have no lease, so they can't accept these writes. The new members accept only
        // permissions that were issued under the new cluster map (R26).
        if !self.pgs_dirty_in_other_shards(&[(pg, group)]).await?.is_empty() {
            return Err(FsError::Invalid(format!("group {pg} has data that S3 lacks")));
        }
        if !renewal_blocks.iter().all(DenyLeaseRenewalGuard::is_still_denying_renewal) {
            return Err(retry_later_error("the leader is changing"));
        }
        let members = to.to_vec();
        let command = Command::ReplaceMember {
            pg,
            from: group.epoch,
            members,
            command_sequence_at_lease_end: sequence_at_expiry,
        };
        match self.submit_command(command).await {
            Ok(CommandReply::Refused(why)) => Err(FsError::Invalid(why)),
            Ok(_) => {
                increment_counter(&self.event_counters.pg_member_replacements);
                tracing::warn!(%pg, lost = %lost_primary.node, holder = ?to.first(), "the group has a replacement");
                Ok(())
            }
            Err(e) => {
                renewal_blocks
                    .into_iter()
                    .for_each(DenyLeaseRenewalGuard::keep_until_leadership_ends);
                Err(e)
            }
        }
    }

    /// Tells a placement group's new members to drop any stale data of that group. A data node may
    /// have stale data if it was a member before, and was replaced while it was out of reach.
    pub(crate) async fn discard_stale_data_on_new_members(
        &self,
        map: &ClusterMap,
        pg: PgId,
        group: &PgEntry,
        to: &[CoreRef],
    ) -> FsResult<()> {
        if group.epoch == PgEpoch(0) {
            return Ok(());
        }
        for core in
            to.iter().filter(|core| group.in_sync_and_syncing_members().all(|m| m != **core))
        {
            self.send_control_request(
                map,
                *core,
                &ControlRequest::DiscardPg(pg, group.epoch, false),
            )
            .await?;
        }
        Ok(())
    }

    /// Tells the cores of nodes that are reachable again to drop their data of the groups that
    /// went to other cores meanwhile. This includes dirty data and blocks that were pinned for a
    /// flush. All of that data is in S3, or was abandoned.
    pub(crate) async fn discard_stale_pg_data(&self, map: &ClusterMap) {
        for (core, pg) in self.liveness.pgs_with_stale_data(map) {
            let (Some(_), Some(group)) = (map.node(core.node), map.pgs.get(usize::from(pg.0)))
            else {
                continue;
            };
            let request = ControlRequest::DiscardPg(pg, group.epoch, false);
            if let Err(e) = self.send_control_request(map, core, &request).await {
                tracing::debug!(%pg, ?core, error = %e, "dropping old data of a group failed");
            }
        }
    }

    /// Returns the data nodes whose leases have ended, each with the placement groups that must
    /// wait for the node because it may have their only copy.
    pub(crate) async fn nodes_with_expired_lease(
        &self,
        map: &ClusterMap,
    ) -> FsResult<Vec<UnreachableNode>> {
        let mut found = Vec::new();
        let mut cut_off_nodes = BTreeMap::new();
        for node in map.nodes.iter().map(|n| n.id) {
            cut_off_nodes
                .extend(self.lease_expiry_age_and_sequence(node).await?.map(|c| (node, c)));
        }
        for (node, (since, _)) in &cut_off_nodes {
            let (node, since) = (*node, *since);
            let (mut waiting, others) = self.read_state(|r| {
                let (mut waiting, mut others) = (Vec::new(), Vec::new());
                for (pg, group) in map.pgs_of_node(node) {
                    // A placement group may have to wait for a lost node only if the leases of all
                    // its in-sync members have ended. Skip a group in which some member may still
                    // have a lease.
                    let over = group.members.iter().map(|m| Some(cut_off_nodes.get(&m.node)?.1));
                    let Some(over) = over.collect::<Option<Vec<u64>>>() else { continue };
                    let over = over.into_iter().max().unwrap_or_default();
                    if !group.members.iter().any(|m| m.node == node) {
                        continue;
                    }
                    match r.can_replace_member_without_loss(pg, over)? {
                        false => waiting.push(pg),
                        true => others.push((pg, group)),
                    }
                }
                Ok((waiting, others))
            })?;
            // A placement group must also wait for the lost node's return if another metadata shard
            // has dirty files in the group. If a shard doesn't answer, such groups are missing from
            // the result. That is safe, because `replace_lost_pg_members` asks again before it
            // acts.
            waiting.extend(self.pgs_dirty_in_other_shards(&others).await.unwrap_or_default());
            waiting.sort_unstable();
            found.push(UnreachableNode { node, since_ms: since.as_millis() as u64, waiting });
        }
        Ok(found)
    }
}
