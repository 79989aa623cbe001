//! Changes which servers vote and lead in which metadata shard, as [`crate::seats`] plans. The
//! first shard's leader moves votes when an operator asks, and spreads leads by itself. All shards
//! serve meanwhile: a new voter catches up before an old one leaves.

use crate::base::{Stop, fs_error};
use crate::seats::{self, Seats, Step};
use crate::service::Service;
use ebb_metaplane_protocol::admin::{VoterRole, VoterStatus};
use ebb_metaplane_protocol::shards::{ShardCall, ShardReply, unexpected};
use ebb_metaplane_protocol::{AdminCall, FsError, FsResult};
use ebb_voter::membership::may_lead;
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Pause between two checks whether the leads are spread well.
const BALANCE_EVERY: Duration = Duration::from_secs(3);
/// Most metadata servers.
const SERVERS_MAX: usize = 64;

impl Service {
    /// This shard's voters, as its leader knows them.
    pub(crate) async fn own_voters(&self) -> FsResult<Vec<VoterStatus>> {
        self.voter.read(|_, _| ()).await.map_err(fs_error)?;
        Ok(self.voter.voters())
    }

    /// The voters of all shards, by the shard's number.
    async fn all_voters(&self) -> FsResult<Vec<Vec<VoterStatus>>> {
        let others = self.shard.others().map(|shard| async move {
            match self.ask_shard(shard, ShardCall::Voters).await? {
                ShardReply::Voters(voters) => Ok(voters),
                other => unexpected(&other),
            }
        });
        let (own, others) = futures::join!(self.own_voters(), join_all(others));
        [own].into_iter().chain(others).collect()
    }

    /// Adds or removes a server: moves votes until each server has its share of the shards. A
    /// repeated call continues the work.
    pub(super) async fn seat(&self, call: &AdminCall) -> FsResult<()> {
        loop {
            let all = self.all_voters().await?;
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
                    if servers.len() > SERVERS_MAX {
                        return Err(FsError::Invalid(format!(
                            "there are {SERVERS_MAX} metadata servers already"
                        )));
                    }
                }
                AdminCall::RemoveVoter { id } => {
                    servers.remove(id);
                    leaving = Some(*id);
                }
                _ => return Ok(()),
            }
            // A leaving server must also leave shards in which it was still catching up.
            let sits = |v: &&VoterStatus| votes(v) || leaving == Some(v.id);
            let seats: Seats =
                all.iter().map(|of| of.iter().filter(sits).map(|v| v.id).collect()).collect();
            let Some(step) = seats::next(&seats, &servers, self.config.voters.into()) else {
                return match call {
                    AdminCall::AddVoter { id, .. } if !seats.iter().any(|s| s.contains(id)) => {
                        Err(FsError::Invalid(format!(
                            "voter {id} isn't needed: {} shards have {} voters each",
                            self.shard.count, self.config.voters
                        )))
                    }
                    _ => Ok(()),
                };
            };
            tracing::info!(?step, "changing the voters of a metadata shard");
            self.take(step, &addresses).await?;
        }
    }

    async fn take(&self, step: Step, addresses: &BTreeMap<u64, String>) -> FsResult<()> {
        let (shard, call) = match step {
            Step::Add { shard, id } => {
                (shard, ShardCall::AddVoter(id, addresses.get(&id).cloned().unwrap_or_default()))
            }
            Step::Remove { shard, id } => (shard, ShardCall::RemoveVoter(id)),
        };
        match (shard, call) {
            (0, ShardCall::AddVoter(id, address)) => self.voter.add_voter(id, address).await,
            (0, ShardCall::RemoveVoter(id)) => self.voter.remove_voter(id).await,
            (_, call) => {
                let shard = u8::try_from(shard).map_err(|e| FsError::Invalid(e.to_string()))?;
                self.ask_shard(shard, call).await.map(drop)
            }
        }
    }

    /// Moves leads, so that no voter leads many shards while another leads few.
    pub(crate) async fn run_balance(self: &std::sync::Arc<Self>, stop: Stop) {
        while self.shard.has_others() && !stop.sleep(BALANCE_EVERY).await {
            if let Err(e) = self.balance().await {
                tracing::debug!(error = %e, "spreading the leads failed");
            }
        }
    }

    async fn balance(&self) -> FsResult<()> {
        let all = self.all_voters().await?;
        let leader =
            |of: &Vec<VoterStatus>| of.iter().find(|v| v.role == VoterRole::Leader).map(|v| v.id);
        let Some(leaders) = all.iter().map(leader).collect::<Option<Vec<u64>>>() else {
            return Ok(());
        };
        let able =
            |of: &Vec<VoterStatus>| of.iter().filter(|v| may_lead(v)).map(|v| v.id).collect();
        let able: Seats = all.iter().map(able).collect();
        match seats::next_lead(&leaders, &able) {
            None => Ok(()),
            Some((0, heir)) => {
                self.voter.hand_over_to(heir).await;
                Ok(())
            }
            Some((shard, heir)) => {
                let shard = u8::try_from(shard).map_err(|e| FsError::Invalid(e.to_string()))?;
                self.ask_shard(shard, ShardCall::LeadBy(heir)).await.map(drop)
            }
        }
    }

    /// The addresses of this shard's voters, and the log index of that membership. If this server
    /// never had a voter of the shard: all servers that it knows. One of them will know.
    pub(crate) fn places(&self) -> (u64, Vec<String>) {
        let (membership, voters) = self.voter.addresses();
        if voters.is_empty() {
            (0, self.peers.addresses(self.shard.own))
        } else {
            (membership, voters)
        }
    }

    /// The address of this shard's leader, if this server has no voter of the shard.
    pub(crate) async fn leader_of_others(&self) -> Option<String> {
        if !self.voter.addresses().1.is_empty() {
            return None;
        }
        self.peers.leader(self.shard.own).await
    }
}
