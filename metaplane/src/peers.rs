//! Finds the leaders and voters of the metadata shards, and sends requests to the leaders of the
//! other shards. [`crate::shards`] answers them.

use crate::base::ShardContext;
use ebb_dataplane_protocol::InodeId;
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_metaplane_protocol::admin::VoterStatus;
use ebb_metaplane_protocol::shards::{ShardCall, ShardIdentity, ShardReply};
use ebb_metaplane_protocol::{FsError, FsResult, Request, Response};
use ebb_rpc::{CallerIdentity, LeaderClient};
use futures::future::join_all;
use std::time::Duration;

/// The timeout of a call to another metadata shard's leader. It is longer than an election.
const SHARD_CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of the call that prepares a rename between two metadata shards. The reply has the
/// metadata of all inodes that move. That may be 2 MiB, which take some seconds on a slow link.
const CROSS_SHARD_RENAME_PREPARE_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout of slow calls to another metadata shard, such as those that upload files or wait for
/// a new voter.
const LONG_RUNNING_CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The timeout of an operator's call to another shard. A flush of terabytes takes hours.
pub(crate) const FORWARDED_ADMIN_CALL_TIMEOUT: Duration = Duration::from_secs(7 * 86_400);

/// The timeout of the call that finds a metadata shard's leader on behalf of a waiting client. The
/// timeout is short, because a client that gets no address can try the other metadata servers
/// itself.
const LEADER_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);

/// An RPC client for the leader of each metadata shard, indexed by the shard's number. Empty if the
/// cluster has only one shard.
pub(crate) struct ShardLeaderClients(Vec<LeaderClient>);

impl ShardLeaderClients {
    /// Creates the clients for all metadata shards. `addresses` has the voters' addresses, as known
    /// at the start.
    pub(crate) fn new(
        shard: ShardIdentity,
        addresses: &[String],
        identity: &CallerIdentity,
    ) -> Self {
        let client = |shard| {
            let identity = CallerIdentity {
                connection_index: u32::from(shard),
                role: CallerRole::Meta,
                ..identity.clone()
            };
            LeaderClient::new(addresses.to_vec(), identity)
        };
        Self(if shard.has_other_shards() {
            (0..shard.shard_count).map(client).collect()
        } else {
            Vec::new()
        })
    }

    /// Returns the addresses at which this server tries to reach the metadata shard's Raft voters.
    /// Some of them may belong to servers that don't vote in that shard.
    pub(crate) fn known_voter_addresses(&self, shard: u8) -> Vec<String> {
        self.0.get(usize::from(shard)).map(LeaderClient::known_addresses).unwrap_or_default()
    }

    /// Returns the address of a metadata shard's leader. Sends a trivial request to the shard, and
    /// notes which server answers as the leader. Returns `None` if no leader answers in time.
    pub(crate) async fn find_leader_address(&self, shard: u8) -> Option<String> {
        let peer = self.0.get(usize::from(shard))?;
        peer.call(&Request::Shard(ShardCall::Sequence), LEADER_DISCOVERY_TIMEOUT).await.ok()?;
        peer.leader_address().await
    }
}

impl ShardContext {
    /// Sends a request to the leader of another shard.
    pub(crate) async fn call_shard_leader(
        &self,
        shard: u8,
        call: ShardCall,
    ) -> FsResult<ShardReply> {
        let timeout = match call {
            ShardCall::Flush(_)
            | ShardCall::Spill(_)
            | ShardCall::Bucket(..)
            | ShardCall::ReleaseBuckets
            | ShardCall::CheckNoHardLinksCross(_)
            | ShardCall::GiveUpJobFiles(..)
            | ShardCall::UnblockKey(..)
            | ShardCall::OldKeys(_)
            | ShardCall::Abandon { .. }
            | ShardCall::AddVoter(..)
            | ShardCall::RemoveVoter(..) => LONG_RUNNING_CALL_TIMEOUT,
            ShardCall::Prepare(..) => CROSS_SHARD_RENAME_PREPARE_TIMEOUT,
            _ => SHARD_CALL_TIMEOUT,
        };
        let request = Request::Shard(call);
        self.send_request_to_shard_leader(shard, &request, timeout).await?.into_shard()?
    }

    pub(crate) async fn send_request_to_shard_leader(
        &self,
        shard: u8,
        request: &Request,
        timeout: Duration,
    ) -> FsResult<Response> {
        let peer = self.shard_leader_clients.0.get(usize::from(shard));
        let peer = peer.ok_or_else(|| FsError::Invalid(format!("no metadata shard {shard}")))?;
        peer.announce_cluster_version(self.voter.cluster_version());
        let response = peer.call(request, timeout).await.map_err(|e| FsError::Again {
            retry_after_ms: 100,
            why: format!("metadata shard {shard}: {e}"),
        })?;
        self.adopt_cluster_version(peer.cluster_version()).await?;
        Ok(response)
    }

    /// Sends the same request to the leaders of all other shards.
    pub(crate) async fn call_other_shard_leaders(
        &self,
        call: &ShardCall,
    ) -> FsResult<Vec<ShardReply>> {
        let asked = self
            .shard
            .other_shard_indexes()
            .map(|shard| self.call_shard_leader(shard, call.clone()));
        join_all(asked).await.into_iter().collect()
    }

    /// Returns the number of the metadata shard that has an inode, if that is another shard.
    /// Otherwise returns `None`.
    pub(crate) fn remote_shard_of_inode(&self, inode: InodeId) -> Option<u8> {
        if !self.shard.has_other_shards() {
            return None;
        }
        match self.voter.read_local_state(|r| r.attr_and_is_incomplete(inode)) {
            Ok(Err(FsError::Elsewhere { shard, .. })) => Some(shard),
            _ => None,
        }
    }

    /// Returns the status of this metadata shard's voters, after confirming that this server leads.
    pub(crate) async fn voters_of_this_shard(&self) -> FsResult<Vec<VoterStatus>> {
        self.voter.read(|_| ()).await?;
        Ok(self.voter.voters())
    }

    /// Returns the status of the voters of every metadata shard, indexed by the shard's number.
    pub(crate) async fn voters_by_shard(&self) -> FsResult<Vec<Vec<VoterStatus>>> {
        let others = self.shard.other_shard_indexes().map(|shard| async move {
            Ok(self.call_shard_leader(shard, ShardCall::Voters).await?.into_voters()?)
        });
        let (own, others) = futures::join!(self.voters_of_this_shard(), join_all(others));
        [own].into_iter().chain(others).collect()
    }

    /// Returns the Raft log index of this metadata shard's membership, and the addresses of the
    /// shard's voters.
    ///
    /// A server that has never been in the shard's Raft group doesn't know the voters. Such a
    /// server returns index 0 and all metadata servers that it knows, because one of them will know
    /// the leader.
    pub(crate) fn membership_index_and_voter_addresses(&self) -> (u64, Vec<String>) {
        let (membership, voters) = self.voter.membership_index_and_voter_addresses();
        if voters.is_empty() {
            (0, self.shard_leader_clients.known_voter_addresses(self.shard.index))
        } else {
            (membership, voters)
        }
    }

    /// Finds the address of this metadata shard's leader by asking other servers. Only a server
    /// that isn't in the shard's Raft group needs this. A member of the group learns of the leader
    /// through Raft, and returns `None` here.
    pub(crate) async fn leader_address_via_other_servers(&self) -> Option<String> {
        if !self.voter.membership_index_and_voter_addresses().1.is_empty() {
            return None;
        }
        self.shard_leader_clients.find_leader_address(self.shard.index).await
    }
}
