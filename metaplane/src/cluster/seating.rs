//! Changes which servers vote and lead in which metadata shard, as [`crate::seats`] plans. The
//! first shard's leader moves voters when an operator asks, or if zones demand it. It balances the
//! leaderships by itself. All shards serve meanwhile: a new voter catches up before an old one
//! leaves.

use super::handover::Handover;
use super::zones::Zones;
use crate::base::{ShardContext, StopSignal};
use crate::seats::{self, ShardVoterChange, VotersByShard};
use ebb_metaplane_protocol::admin::{VoterRole, VoterStatus};
use ebb_metaplane_protocol::shards::ShardCall;
use ebb_metaplane_protocol::{AdminCall, FsError, FsResult};
use ebb_voter::membership::can_take_over_leadership;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Pause between two checks whether the metadata shards' leaders are spread evenly over the
/// servers.
const LEADER_BALANCE_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of metadata servers in a cluster.
const METADATA_SERVERS_MAX: usize = 64;

/// Changes the voters and the leaders of all metadata shards.
pub(crate) struct Seating {
    context: Arc<ShardContext>,
    handover: Arc<Handover>,
    zones: Arc<Zones>,
    /// Shared by operators' changes of the voters, and exclusive for the leader's own changes.
    /// Otherwise the leader could give a seat to a server that is being removed.
    voter_change_lock: tokio::sync::RwLock<()>,
}

impl Seating {
    pub(crate) fn new(
        context: &Arc<ShardContext>,
        handover: &Arc<Handover>,
        zones: &Arc<Zones>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            handover: Arc::clone(handover),
            zones: Arc::clone(zones),
            voter_change_lock: Default::default(),
        }
    }

    /// Adds or removes a metadata server, as `call` asks. Changes the voters of the metadata shards
    /// one at a time, until all servers vote in about the same number of shards. If the call is
    /// interrupted, repeating it continues the work.
    pub(crate) async fn rebalance_voters(&self, call: &AdminCall) -> FsResult<()> {
        let _excludes_zone_moves = self.voter_change_lock.read().await;
        loop {
            let all = self.context.voters_by_shard().await?;
            let known = all.iter().flatten().map(|v| (v.id, v.address.clone()));
            let mut addresses: BTreeMap<u64, String> = known.collect();
            let votes = |v: &&VoterStatus| v.role != VoterRole::Learner;
            let mut servers: BTreeSet<u64> =
                all.iter().flatten().filter(votes).map(|v| v.id).collect();
            let mut leaving = None;
            match call {
                AdminCall::AddVoter { id, address } => {
                    let known = addresses.entry(*id).or_insert_with(|| address.clone());
                    if known != address {
                        return Err(FsError::Invalid(format!(
                            "there is a voter {id} already, at {known}: take another number"
                        )));
                    }
                    servers.insert(*id);
                    if servers.len() > METADATA_SERVERS_MAX {
                        return Err(FsError::Invalid(format!(
                            "there are {METADATA_SERVERS_MAX} metadata servers already"
                        )));
                    }
                }
                AdminCall::RemoveVoter { id } => {
                    servers.remove(id);
                    leaving = Some(*id);
                }
                _ => return Ok(()),
            }
            // The planner gets each shard's voters, without the Raft learners. The exception is the
            // server that is being removed. The planner removes only servers that it sees, so that
            // server is listed even where it is only a learner.
            let sits = |v: &&VoterStatus| votes(v) || leaving == Some(v.id);
            let seats: VotersByShard =
                all.iter().map(|of| of.iter().filter(sits).map(|v| v.id).collect()).collect();
            let (zones, voters) =
                (self.zones.voter_zones(&all)?, self.context.config.voters.into());
            let steps = seats::next_voter_changes(&seats, &servers, &zones, voters);
            if steps.is_empty() {
                return match call {
                    AdminCall::AddVoter { id, .. } if !seats.iter().any(|s| s.contains(id)) => {
                        Err(FsError::Invalid(format!(
                            "voter {id} isn't needed: {} shards have {} voters each",
                            self.context.shard.shard_count, self.context.config.voters
                        )))
                    }
                    _ => Ok(()),
                };
            }
            for step in steps {
                self.apply_shard_voter_change(step, &addresses).await?;
            }
        }
    }

    /// Moves seats if that spreads a shard's voters over more zones. A new cluster needs this,
    /// because its servers don't know each other's zones when they form the shards. Waits while a
    /// server is down or has no zone, and while an operator changes the voters.
    async fn spread_voters_over_zones(&self) -> FsResult<()> {
        let voters = usize::from(self.context.config.voters);
        let Some(_lock) = self.voter_change_lock.try_write().ok().filter(|_| voters > 0) else {
            return Ok(());
        };
        let all = self.context.voters_by_shard().await?;
        let votes = |v: &&VoterStatus| v.role != VoterRole::Learner;
        let seats: VotersByShard =
            all.iter().map(|of| of.iter().filter(votes).map(|v| v.id).collect()).collect();
        let (servers, zones) =
            (seats.iter().flatten().copied().collect(), self.zones.voter_zones(&all)?);
        let is_ready = |v: &VoterStatus| {
            zones.contains_key(&v.id)
                && (v.role == VoterRole::Leader || can_take_over_leadership(v))
        };
        // A wrong setting of this one server must not change how many voters may fail. An
        // interrupted move may have left one more voter in each shard.
        let fewest = seats.iter().map(BTreeSet::len).min().unwrap_or(0);
        let is_setting_in_force = fewest == voters || voters % 2 == 1 && fewest == voters + 1;
        if is_setting_in_force && all.iter().flatten().filter(votes).all(is_ready) {
            let addresses = all.iter().flatten().map(|v| (v.id, v.address.clone())).collect();
            for step in seats::next_voter_changes(&seats, &servers, &zones, voters) {
                self.apply_shard_voter_change(step, &addresses).await?;
            }
        }
        Ok(())
    }

    async fn apply_shard_voter_change(
        &self,
        step: ShardVoterChange,
        addresses: &BTreeMap<u64, String>,
    ) -> FsResult<()> {
        tracing::info!(?step, "changing the voters of a metadata shard");
        let (shard, call) = match step {
            ShardVoterChange::Add { shard, id } => {
                (shard, ShardCall::AddVoter(id, addresses.get(&id).cloned().unwrap_or_default()))
            }
            ShardVoterChange::Remove { shard, id } => (shard, ShardCall::RemoveVoter(id)),
        };
        match (shard, call) {
            (0, ShardCall::AddVoter(id, address)) => {
                self.context.voter.add_voter(id, address).await
            }
            (0, ShardCall::RemoveVoter(id)) => self.context.voter.remove_voter(id).await,
            (_, call) => {
                let shard = u8::try_from(shard).map_err(|e| FsError::Invalid(e.to_string()))?;
                self.context.call_shard_leader(shard, call).await.map(drop)
            }
        }
    }

    /// The leader's loop that transfers leaderships, so that no server leads many shards while
    /// another leads few. A server gets none before it has probed S3, because it couldn't flush.
    pub(crate) async fn run_leader_balancing(&self, stop: StopSignal) {
        while self.context.shard.has_other_shards()
            && !stop.is_stopped_after_sleep(LEADER_BALANCE_INTERVAL).await
        {
            if let Err(e) = Box::pin(self.spread_voters_over_zones()).await {
                tracing::debug!(error = %e, "spreading the voters over the zones failed");
            }
            if let Err(e) = self.balance_leaders().await {
                tracing::debug!(error = %e, "balancing the leaderships failed");
            }
        }
    }

    async fn balance_leaders(&self) -> FsResult<()> {
        let all = self.context.voters_by_shard().await?;
        let leader =
            |of: &Vec<VoterStatus>| of.iter().find(|v| v.role == VoterRole::Leader).map(|v| v.id);
        let Some(leaders) = all.iter().map(leader).collect::<Option<Vec<u64>>>() else {
            return Ok(());
        };
        let able = |of: &Vec<VoterStatus>| {
            of.iter().filter(|v| can_take_over_leadership(v)).map(|v| v.id).collect()
        };
        let mut able: VotersByShard = all.iter().map(able).collect();
        while let Some((shard, next_leader)) = seats::next_leadership_transfer(&leaders, &able) {
            let result = match u8::try_from(shard).map_err(|e| FsError::Invalid(e.to_string()))? {
                0 => self.handover.hand_over_for_balance(next_leader).await,
                shard => {
                    let call = ShardCall::TransferLeadership(next_leader);
                    self.context.call_shard_leader(shard, call).await.map(drop)
                }
            };
            match result {
                // That server isn't ready, but another may be.
                Err(FsError::Invalid(_)) if able[shard].remove(&next_leader) => {}
                result => return result,
            }
        }
        Ok(())
    }
}
