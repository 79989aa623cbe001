//! Manages the membership of a Raft group: creates the group, reports the state of its voters, adds
//! and removes voters, and transfers the leadership. Membership changes are stored as Raft log
//! entries.
//!
//! The configuration lists the initial voters. The one with the lowest id creates the group, but
//! only after it has reached all the others and none of them has ever voted. So if that voter's
//! data directory was emptied, it notices that the group exists, and doesn't create a second one.

use crate::VoterConfig;
use crate::VoterError;
use crate::raft::VoterNode;
use crate::raft::wire::IdentityHandshakeReply;
use crate::voter::Voter;
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::Program;
use ebb_metaplane_protocol::admin::{VoterRole, VoterStatus};
use ebb_metaplane_protocol::{FsError, FsResult};
use futures::future::join_all;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, InitializeError, RaftError};
use openraft::{ChangeMembers, LogIdOptionExt, ReadPolicy};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Pause between two checks of the other voters' state, while the Raft group is created or its
/// membership changes.
const VOTER_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a voter logs a warning while it waits for the other initial voters of a new Raft
/// group.
const BOOTSTRAP_WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The leadership is transferred only to a voter that has replied within this time.
const VOTER_RECENT_REPLY_WINDOW: Duration = Duration::from_millis(500);
/// A voter counts as caught up only if it lacks fewer log entries than this. Such voters are
/// preferred for a leadership transfer.
const CAUGHT_UP_LAG_ENTRIES_MAX: u64 = 100;
/// A voter counts as caught up only if it lacks fewer bytes of committed log entries than this.
const CAUGHT_UP_LAG_BYTES_MAX: u64 = 2 << 20;
/// The timeout for another voter to take over the leadership.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// A leader that no majority confirmed for this long stops serving clients. Longer than an election
/// takes.
const QUORUM_ACK_AGE_MAX: Duration = Duration::from_millis(1_500);
/// How long `add_voter` waits for a new voter to catch up with the Raft log. After that, the caller
/// has to retry.
const NEW_VOTER_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the removal of a voter waits for replies from other voters. A live voter answers a
/// heartbeat within this time.
const VOTER_REPLY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// After that time, the removal is refused once the leadership was confirmed this often.
const CONFIRMATIONS_BEFORE_REFUSAL: u32 = 5;
/// The timeout for a change of the membership, which takes a few round trips.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of voters in one Raft group.
const VOTERS_MAX: usize = 7;

/// Whether the voter replied recently.
fn has_replied_recently(v: &VoterStatus) -> bool {
    v.heard_ms.is_some_and(|ms| u128::from(ms) < VOTER_RECENT_REPLY_WINDOW.as_millis())
}

/// Whether a voter lacks at most a few entries and bytes of the leader's Raft log.
fn has_caught_up(v: &VoterStatus) -> bool {
    v.lag.is_some_and(|lag| lag < CAUGHT_UP_LAG_ENTRIES_MAX)
        && v.lag_bytes < CAUGHT_UP_LAG_BYTES_MAX
}

/// Whether a voter could take the leadership over now.
pub fn can_take_over_leadership(v: &VoterStatus) -> bool {
    v.role != VoterRole::Learner && has_replied_recently(v) && has_caught_up(v)
}

/// Chooses the voter to which the leadership is transferred. That is the next voter after the
/// leader, in the order of addresses, that could lead now. If there is none, it is the replying
/// voter with the longest log.
///
/// The order avoids two transfers in a row during a rolling restart. A Kubernetes StatefulSet
/// restarts its pods from the last to the first, so the chosen voter isn't the next one to stop.
/// This matters because each transfer stalls clients until the old leader's leases have ended
/// (R55).
fn choose_next_leader(mut voters: Vec<VoterStatus>) -> Option<u64> {
    voters.sort_by(|a, b| a.address.cmp(&b.address));
    let own = voters.iter().position(|v| v.role == VoterRole::Leader)?;
    voters.rotate_left(own);
    let others = voters.iter().filter(|v| v.role == VoterRole::Follower && has_replied_recently(v));
    let longest = || others.clone().min_by_key(|v| v.lag.unwrap_or(u64::MAX));
    others.clone().find(|v| can_take_over_leadership(v)).or_else(longest).map(|v| v.id)
}

pub(crate) fn raft_error(e: impl std::fmt::Display) -> VoterError {
    VoterError::Raft(e.to_string())
}

impl Voter {
    /// Whether this voter has a log or has voted.
    async fn is_initialized(&self) -> Result<bool, VoterError> {
        self.raft.is_initialized().await.map_err(raft_error)
    }

    /// Creates (bootstraps) the Raft group, or waits for its creation. Returns `true` if the group
    /// is new.
    ///
    /// - The initial voter with the lowest id creates the group.
    /// - Every other initial voter returns when the group exists.
    /// - A voter that joins an existing group doesn't wait.
    ///
    /// Fails if this voter has been in the group before, and has lost its data directory.
    #[boxed]
    pub async fn bootstrap_raft_group(&self, config: &VoterConfig) -> Result<bool, VoterError> {
        if self.is_initialized().await? {
            return Ok(false);
        }
        let mut founders = BTreeMap::new();
        for (id, addr) in &config.initial_voter_addresses_by_id {
            let id: u64 = id.parse().map_err(|_| VoterError::Config(format!("members: '{id}'")))?;
            founders.insert(id, VoterNode { addr: addr.clone(), store: String::new() });
        }
        let (id, addr) = (self.identity.id, self.address.clone());
        let own = founders.entry(id).or_insert(VoterNode { addr, store: String::new() });
        own.store = self.identity.store.clone();
        let is_bootstrapper =
            !config.joins_existing_raft_group && founders.keys().next() == Some(&self.identity.id);
        let mut warned = Instant::now();
        loop {
            let others: Vec<u64> =
                founders.keys().copied().filter(|i| *i != self.identity.id).collect();
            let greetings = join_all(
                others.iter().map(|id| self.network.fetch_peer_identity(&founders[id].addr)),
            )
            .await;
            let mut missing = Vec::new();
            for (id, greeting) in others.iter().zip(greetings) {
                match greeting {
                    Ok(there) => {
                        self.check_peer_handshake_identity(config, *id, &there, is_bootstrapper)?;
                        if let Some(node) = founders.get_mut(id) {
                            node.store = there.store;
                        }
                    }
                    Err(why) => missing.push(format!("{id}: {why}")),
                }
            }
            if config.joins_existing_raft_group || self.is_initialized().await? {
                return Ok(!config.joins_existing_raft_group);
            }
            if is_bootstrapper && missing.is_empty() {
                return match self.raft.initialize(founders).await {
                    Ok(()) => {
                        self.log.flush().await.map_err(raft_error)?;
                        self.mark_joined_in_identity_file().await?;
                        Ok(true)
                    }
                    Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(true),
                    Err(e) => Err(raft_error(e)),
                };
            }
            if warned.elapsed() >= BOOTSTRAP_WARNING_INTERVAL {
                warned = Instant::now();
                tracing::warn!(
                    missing = missing.join("; "),
                    "waiting for the other founders of the group"
                );
            }
            tokio::time::sleep(VOTER_POLL_INTERVAL).await;
        }
    }

    /// Checks the handshake reply `there` from another initial voter. Fails if that peer doesn't
    /// have the expected `id`. Also fails if the reply shows that this server was a voter before,
    /// with a data directory that is now lost.
    fn check_peer_handshake_identity(
        &self,
        config: &VoterConfig,
        id: u64,
        there: &IdentityHandshakeReply,
        is_bootstrapper: bool,
    ) -> Result<(), VoterError> {
        let another = there.yours.as_ref().is_some_and(|store| *store != self.identity.store);
        // There are two signs of a lost data directory. Either the peer remembers this voter with a
        // different directory. Or this voter is the one that creates the Raft group, and yet the
        // peer is already in a group.
        if another || is_bootstrapper && there.initialized {
            return Err(VoterError::LostDirectory {
                id: self.identity.id,
                dir: config.dir.clone(),
            });
        }
        if there.id != id {
            return Err(VoterError::Config(format!(
                "members: the address of voter {id} belongs to voter {}",
                there.id
            )));
        }
        Ok(())
    }

    /// Returns the Raft log index of the current membership, and the addresses of its voters.
    pub fn membership_index_and_voter_addresses(&self) -> (u64, Vec<String>) {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let index = metrics.membership_config.log_id().as_ref().map_or(0, |at| at.index);
        let members = metrics.membership_config.membership();
        let address = |id| members.get_node(&id).map(|n| n.addr.clone());
        (index, members.voter_ids().filter_map(address).collect())
    }

    /// Returns a unique name for this Raft group: the random name of the data directory of the
    /// voter with the lowest id. The result can change when voters are added or removed.
    pub fn raft_group_name(&self) -> String {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        let first = members.nodes().min_by_key(|(id, _)| **id);
        first.map(|(_, node)| node.store.clone()).unwrap_or_default()
    }

    /// Returns the Raft log index of the last membership change, or 0 if the group still has its
    /// initial membership.
    pub fn membership_log_index(&self) -> u64 {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.log_id().as_ref().map_or(0, |at| at.index)
    }

    /// Whether a majority has confirmed this leader recently. `since` is when this voter began to
    /// lead.
    pub fn has_recent_quorum(&self, since: Instant) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.membership_config.membership().voter_ids().count() <= 1 {
            return true;
        }
        let age = metrics
            .last_quorum_acked
            .map_or(since.elapsed(), |at| at.elapsed().min(since.elapsed()));
        age < QUORUM_ACK_AGE_MAX
    }

    /// Hands the leadership to another voter, if this voter leads.
    pub async fn transfer_leadership(&self) {
        if let Some(next_leader) = choose_next_leader(self.voters()) {
            self.transfer_leadership_to(next_leader).await;
        }
    }

    /// Lets other voters know whether this voter's server should be made the leader now.
    pub fn set_ready_to_lead(&self, is_ready: bool) {
        self.is_ready_to_lead.store(is_ready, Ordering::Relaxed);
    }

    /// Hands the leadership to `next_leader`, for a transfer that can wait. Fails with `Invalid`
    /// unless that voter says that it is ready to lead.
    #[boxed]
    pub async fn transfer_leadership_if_ready(&self, next_leader: u64) -> FsResult<()> {
        if let Some(node) = self.membership_entry_of(next_leader)
            && self.network.fetch_peer_identity(&node.addr).await.is_ok_and(|r| r.is_ready_to_lead)
        {
            self.transfer_leadership_to(next_leader).await;
            return Ok(());
        }
        Err(FsError::Invalid(format!("metadata server {next_leader} is not ready to lead")))
    }

    #[boxed]
    pub async fn transfer_leadership_to(&self, next_leader: u64) {
        if self.raft.trigger().transfer_leader(next_leader).await.is_err() {
            return;
        }
        let id = self.identity.id;
        let wait = self.raft.wait(Some(LEADERSHIP_TRANSFER_TIMEOUT));
        match wait.metrics(|m| m.current_leader.is_some_and(|l| l != id), "another leader").await {
            Ok(_) => tracing::info!(next_leader, "another voter took over the leadership"),
            Err(e) => {
                tracing::warn!(next_leader, error = %e, "no other voter took over the leadership")
            }
        }
    }

    /// Returns the status of all voters and learners, with their replication progress. Only the
    /// leader knows that progress. A voter always reports itself as the leader, even if it doesn't
    /// lead.
    ///
    /// A new voter is reported as a learner until Raft's joint consensus has ended. Until then,
    /// commits also need a majority of the old voters, so the new voter doesn't yet protect against
    /// a failure.
    pub fn voters(&self) -> Vec<VoterStatus> {
        let metrics = self.raft.metrics();
        let m = metrics.borrow_watched();
        let members = m.membership_config.membership();
        let voters: BTreeSet<u64> = members.voter_ids().collect();
        let old = m.committed_membership_config.membership().get_joint_config().first();
        let (last, committed) = (m.last_log_index.unwrap_or(0), m.local_committed.next_index());
        let mut greetings = self.network.latest_greetings(|id| members.get_node(&id).is_some());
        members
            .nodes()
            .map(|(id, node)| {
                let own = *id == m.id;
                let (program, zone) = match own {
                    true => Some((Program::own(), self.zone.clone())),
                    false => greetings.remove(id).map(|greeting| (greeting.program, greeting.zone)),
                }
                .unzip();
                let has = m.replication.as_ref().and_then(|r| r.get(id).copied().flatten());
                let heard = m.heartbeat.as_ref().and_then(|h| h.get(id).copied().flatten());
                VoterStatus {
                    id: *id,
                    address: node.addr.clone(),
                    role: match (own, voters.contains(id)) {
                        (true, true) => VoterRole::Leader,
                        (false, true) if old.is_some_and(|old| old.contains(id)) => {
                            VoterRole::Follower
                        }
                        _ => VoterRole::Learner,
                    },
                    lag: if own { Some(0) } else { has.map(|h| last.saturating_sub(h.index)) },
                    lag_bytes: if own {
                        0
                    } else {
                        self.log.size_between(has.next_index(), committed).bytes
                    },
                    heard_ms: if own {
                        Some(0)
                    } else {
                        heard.map(|at| at.elapsed().as_millis() as u64)
                    },
                    program,
                    zone: zone.unwrap_or_default(),
                }
            })
            .collect()
    }

    /// Completes a change of voters that was interrupted in its joint membership, for example by a
    /// change of the leader. Until then the group needs majorities of the old and the new voters.
    #[boxed]
    pub async fn end_joint_membership(&self) -> FsResult<()> {
        if !self.has_joint_membership() {
            return Ok(());
        }
        self.change_membership(ChangeMembers::AddVoterIds(BTreeSet::new()), true).await
    }

    pub(crate) fn has_joint_membership(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_joint_config().len() > 1
    }

    /// Updates the leader's own entry in the Raft membership, if it is outdated. The entry has the
    /// voter's address and the random name that identifies its data directory.
    #[boxed]
    pub async fn update_own_address(&self) -> Result<(), String> {
        let own = VoterNode { addr: self.address.clone(), store: self.identity.store.clone() };
        if self.membership_entry_of(self.identity.id).is_none_or(|known| known == own) {
            return Ok(());
        }
        let change = ChangeMembers::SetNodes(BTreeMap::from([(self.identity.id, own)]));
        self.raft.change_membership(change, true).await.map(drop).map_err(|e| e.to_string())
    }

    /// Makes the server at `address` a voter. It first catches up as a learner. A repeated call
    /// continues the work.
    #[boxed]
    pub async fn add_voter(&self, id: u64, address: String) -> FsResult<()> {
        let busy = |why: String| FsError::Again { retry_after_ms: 200, why };
        let there = self.network.fetch_peer_identity(&address).await.map_err(busy)?;
        if there.id != id {
            return Err(FsError::Invalid(format!(
                "the server at {address} is voter {}, not {id}",
                there.id
            )));
        }
        self.confirm_leadership().await?;
        self.end_joint_membership().await?;
        let node = VoterNode { addr: address, store: there.store };
        match self.membership_entry_of(id) {
            Some(known) if known != node => {
                return Err(FsError::Invalid(format!(
                    "there is a voter {id} already, at {} with another directory: take another number",
                    known.addr
                )));
            }
            Some(_) => {}
            None => {
                if self.membership_index_and_voter_addresses().1.len() >= VOTERS_MAX {
                    return Err(FsError::Invalid(format!("there are {VOTERS_MAX} voters already")));
                }
                self.change_membership(ChangeMembers::AddNodes(BTreeMap::from([(id, node)])), true)
                    .await?;
            }
        }
        let begun = Instant::now();
        loop {
            let Some(voter) = self.voters().into_iter().find(|v| v.id == id) else {
                return Err(FsError::NotLeader(None));
            };
            if voter.role != VoterRole::Learner {
                return Ok(());
            }
            if has_caught_up(&voter) {
                break;
            }
            if begun.elapsed() > NEW_VOTER_CATCH_UP_TIMEOUT {
                let lag = voter.lag.map_or("all".to_owned(), |l| l.to_string());
                return Err(busy(format!("voter {id} still lacks {lag} entries")));
            }
            tokio::time::sleep(VOTER_POLL_INTERVAL).await;
        }
        let change = ChangeMembers::AddVoterIds(BTreeSet::from([id]));
        self.change_membership(change, true).await
    }

    /// Removes a voter from the group. Refused unless a majority of the remaining voters replies
    /// now: otherwise the group would stop, and couldn't even undo the removal.
    ///
    /// If `id` is this leader, only transfers the leadership and fails with `NotLeader`. The caller
    /// must then repeat the call at the new leader.
    #[boxed]
    pub async fn remove_voter(&self, id: u64) -> FsResult<()> {
        self.confirm_leadership().await?;
        self.end_joint_membership().await?;
        let (begun, mut confirmations) = (Instant::now(), 0);
        let voter = loop {
            let all = self.voters();
            let Some(voter) = all.iter().find(|v| v.id == id) else { return Ok(()) };
            let waited = begun.elapsed();
            let answered = |v: &&VoterStatus| {
                v.role == VoterRole::Leader
                    || v.heard_ms.is_some_and(|ms| u128::from(ms) < waited.as_millis())
            };
            let remain: Vec<&VoterStatus> =
                all.iter().filter(|v| v.id != id && self.is_voter(v.id)).collect();
            let answer = remain.iter().copied().filter(answered).count();
            if answer * 2 > remain.len() {
                break voter.clone();
            }
            if confirmations == CONFIRMATIONS_BEFORE_REFUSAL {
                return Err(FsError::Invalid(format!(
                    "without voter {id} there are {} voters, of which only {answer} reply: no majority",
                    remain.len()
                )));
            }
            // This voter also lacks replies if it has stood still itself, or no longer leads.
            if waited > VOTER_REPLY_TIMEOUT {
                self.confirm_leadership().await?;
                confirmations += 1;
            }
            tokio::time::sleep(VOTER_POLL_INTERVAL).await;
        };
        let ids = BTreeSet::from([id]);
        if voter.role == VoterRole::Leader {
            self.transfer_leadership().await;
            return Err(FsError::NotLeader(None));
        }
        if self.is_voter(id) {
            // A voter that doesn't learn of its removal would keep starting elections. So the voter
            // is first demoted to a learner, which still receives the log. If it is reachable, the
            // removal waits until it has received the demotion.
            self.change_membership(ChangeMembers::RemoveVoters(ids.clone()), true).await?;
            let begun = Instant::now();
            let hears = |v: &VoterStatus| v.id == id && v.lag != Some(0) && has_replied_recently(v);
            while self.voters().iter().any(hears) && begun.elapsed() < VOTER_REPLY_TIMEOUT {
                tokio::time::sleep(VOTER_POLL_INTERVAL / 10).await;
            }
        }
        self.change_membership(ChangeMembers::RemoveNodes(ids), false).await
    }

    /// Whether `id` is a voter in the current membership. During joint consensus, either
    /// configuration counts.
    fn is_voter(&self, id: u64) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().voter_ids().any(|voter| voter == id)
    }

    /// Changes the membership in the log. If voters change, this goes through a joint membership.
    async fn change_membership(
        &self,
        change: ChangeMembers<u64, VoterNode>,
        retain: bool,
    ) -> FsResult<()> {
        let changed = tokio::time::timeout(
            MEMBERSHIP_CHANGE_TIMEOUT,
            self.raft.change_membership(change, retain),
        );
        match changed.await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::APIError(
                ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_),
            ))) => Err(FsError::NotLeader(None)),
            Ok(Err(e)) => Err(FsError::Again { retry_after_ms: 200, why: e.to_string() }),
            Err(_) => Err(FsError::Again {
                retry_after_ms: 200,
                why: "the change of voters still waits for a majority".into(),
            }),
        }
    }

    /// Fails unless a majority confirms this voter as the leader. Only the leader knows enough to
    /// decide about voters.
    async fn confirm_leadership(&self) -> FsResult<()> {
        let confirmed = self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await;
        confirmed.map(drop).map_err(|_| FsError::NotLeader(None))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voters(leader: u64, count: u64) -> Vec<VoterStatus> {
        let voter = |id| VoterStatus {
            id,
            address: format!("meta-{id}:7400"),
            role: if id == leader { VoterRole::Leader } else { VoterRole::Follower },
            lag: Some(0),
            lag_bytes: 0,
            heard_ms: Some(0),
            program: None,
            zone: String::new(),
        };
        (0..count).map(voter).collect()
    }

    #[test]
    fn a_rolling_restart_never_stops_the_new_leader_next() {
        for count in [3, 5] {
            for leader in 1..count {
                assert_ne!(choose_next_leader(voters(leader, count)), Some(leader - 1));
            }
        }
    }

    #[test]
    fn leadership_never_goes_to_a_silent_voter_and_last_to_a_lagging_one() {
        let mut all = voters(0, 3);
        (all[1].lag, all[1].lag_bytes) = (Some(3), CAUGHT_UP_LAG_BYTES_MAX);
        assert_eq!(choose_next_leader(all.clone()), Some(2), "a few large entries");
        (all[1].lag, all[1].lag_bytes) = (Some(CAUGHT_UP_LAG_ENTRIES_MAX), 0);
        assert_eq!(choose_next_leader(all.clone()), Some(2));
        all[2].heard_ms = None;
        assert_eq!(choose_next_leader(all.clone()), Some(1));
        all[1].heard_ms = None;
        assert_eq!(choose_next_leader(all), None);
    }
}
