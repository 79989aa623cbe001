//! Sends requests to the leaders of the other metadata shards. [`crate::shards`] answers them.

use crate::base::Base;
use ebb_dataplane_protocol::InodeId;
use ebb_dataplane_protocol::auth::Role;
use ebb_metaplane_protocol::shards::{Shard, ShardCall, ShardReply};
use ebb_metaplane_protocol::{FsError, FsResult, Request, Response};
use ebb_rpc::{Identity, LeaderClient};
use futures::future::join_all;
use std::time::Duration;

/// The timeout of a call to another metadata shard's leader. It is longer than an election.
const SHARD_CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of the call that fetches the records of a rename from another metadata shard. The
/// records may have 2 MiB, which take some seconds on a slow link.
const RENAME_RECORDS_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout of slow calls to another metadata shard, such as those that upload files or wait for
/// a new voter.
const LONG_CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The timeout of a call that a client waits for. It is short, because the client can ask other
/// servers itself.
const CLIENT_CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// An RPC client for the leader of each metadata shard, indexed by the shard's number.
pub(crate) struct ShardLeaderClients(Vec<LeaderClient>);

impl ShardLeaderClients {
    /// Creates the clients for all metadata shards. `addresses` has the voters' addresses, as known
    /// at the start.
    pub(crate) fn new(shard: Shard, addresses: &[String], identity: &Identity) -> Self {
        let client = |shard| {
            let identity =
                Identity { lane: u32::from(shard), role: Role::Meta, ..identity.clone() };
            LeaderClient::new(addresses.to_vec(), identity)
        };
        Self(if shard.has_others() { (0..shard.count).map(client).collect() } else { Vec::new() })
    }

    /// Returns the known addresses of the servers that may have a voter of the metadata shard.
    pub(crate) fn addresses(&self, shard: u8) -> Vec<String> {
        self.0.get(usize::from(shard)).map(LeaderClient::known_addresses).unwrap_or_default()
    }

    /// Finds the address of a metadata shard's leader by calling it. Returns `None` if no leader
    /// answers in time.
    pub(crate) async fn leader(&self, shard: u8) -> Option<String> {
        let peer = self.0.get(usize::from(shard))?;
        peer.call(&Request::Shard(ShardCall::Sequence), CLIENT_CALL_TIMEOUT).await.ok()?;
        peer.leader().await
    }
}

impl Base {
    /// Sends a request to the leader of another shard.
    pub(crate) async fn ask_shard(&self, shard: u8, call: ShardCall) -> FsResult<ShardReply> {
        let timeout = match call {
            ShardCall::Flush(_)
            | ShardCall::Spill(_)
            | ShardCall::CheckNoHardLinksCross(_)
            | ShardCall::GiveUpJobFiles(..)
            | ShardCall::UnblockKey(..)
            | ShardCall::Abandon { .. }
            | ShardCall::AddVoter(..)
            | ShardCall::RemoveVoter(..) => LONG_CALL_TIMEOUT,
            ShardCall::Prepare(..) => RENAME_RECORDS_TIMEOUT,
            _ => SHARD_CALL_TIMEOUT,
        };
        match self.request_shard(shard, &Request::Shard(call), timeout).await? {
            Response::Shard(reply) => reply,
            other => Err(FsError::Io(format!("unexpected reply of a metadata shard: {other:?}"))),
        }
    }

    pub(crate) async fn request_shard(
        &self,
        shard: u8,
        request: &Request,
        timeout: Duration,
    ) -> FsResult<Response> {
        let peer = self.peers.0.get(usize::from(shard));
        let peer = peer.ok_or_else(|| FsError::Invalid(format!("no metadata shard {shard}")))?;
        peer.call(request, timeout).await.map_err(|e| FsError::Again {
            retry_after_ms: 100,
            why: format!("metadata shard {shard}: {e}"),
        })
    }

    /// Sends the same request to the leaders of all other shards.
    pub(crate) async fn ask_other_shards(&self, call: &ShardCall) -> FsResult<Vec<ShardReply>> {
        let asked = self.shard.others().map(|shard| self.ask_shard(shard, call.clone()));
        join_all(asked).await.into_iter().collect()
    }

    /// Returns the number of the metadata shard that has an inode, if that is another shard.
    /// Otherwise returns `None`.
    pub(crate) fn other_shard_with(&self, inode: InodeId) -> Option<u8> {
        if !self.shard.has_others() {
            return None;
        }
        match self.voter.peek(|_, r| r.attr(inode)) {
            Ok(Err(FsError::Elsewhere { shard, .. })) => Some(shard),
            _ => None,
        }
    }
}
