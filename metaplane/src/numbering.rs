//! Lets a metadata server choose its own Raft voter id (`servers` in the configuration).
//!
//! An initial voter's id is its position in `servers`, from 1 to 9. A server that has lost its data
//! directory must join as a new voter. Its new id is its previous id plus 10: the second server has
//! the ids 2, 12, 22, and so on. It then has the leader remove the old voter at its address.
//!
//! Raft's safety doesn't depend on this choice. Each data directory has a random identifier, and
//! peers refuse a voter whose identifier has changed (`ebb_voter::raft::identity`). So a wrongly
//! chosen id costs no more than a restart.
//!
//! **R137** A voter whose directory the group doesn't know takes a new number, has the voter at its
//! address removed, and joins as a learner. Only a leader can do that, so it needs a majority of
//! the old voters. *Prevents*: An empty voter votes twice in a term. Two empty voters of three
//! found a second group.
//!
//! **R212** With several metadata shards, a server has one number in all of them, which the first
//! shard's directory decides. It does R137 with each shard's leader, and is ready when it has
//! caught up in each. *Prevents*: A replaced server votes only in the first shard, and the next
//! loss stops another shard. *Checked by*:
//! `test_servers_that_number_themselves_replace_their_voters_in_all_shards`.

use crate::config::MetaConfig;
use crate::error::MetaError;
use ebb_metaplane_protocol::admin::{VoterRole, VoterStatus};
use ebb_metaplane_protocol::{AdminCall, AdminReply, Request, Response};
use ebb_rpc::{CallerIdentity, LeaderClient};
use ebb_voter::raft::disk::Disk;
use ebb_voter::raft::identity::VoterIdentity;
use ebb_voter::raft::network::Network;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;

/// A metadata server that has lost its data directory must rejoin Raft under a new voter id. The
/// new id is the previous id plus this number, so the last digit still gives the server's position
/// in `servers`.
const VOTER_ID_INCREMENT_ON_REPLACE: u64 = 10;
/// The timeout of a call to the Raft leader. It is long, because the other voters may first have to
/// elect a leader.
const RAFT_LEADER_CALL_TIMEOUT: Duration = Duration::from_secs(20);
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(200);

async fn fetch_voters(leader: &LeaderClient) -> Option<Vec<VoterStatus>> {
    match leader.call(&Request::Admin(AdminCall::Voters), RAFT_LEADER_CALL_TIMEOUT).await {
        Ok(Response::Admin(Ok(AdminReply::Voters(voters)))) => Some(voters),
        _ => None,
    }
}

/// Chooses this server's voter id, and sets `node_id` and `join` in the configuration. For an
/// initial voter, also sets `members`. Does nothing if `servers` is empty.
///
/// The id comes from the identity stored in the data directory, or else from the server's position
/// in `servers`. A server that hasn't joined yet also asks the other servers, to find out whether
/// it has lost its data directory and needs a new id.
pub(crate) async fn choose_voter_id(
    config: &mut MetaConfig,
    identity: &CallerIdentity,
    disk: &dyn Disk,
) -> Result<(), MetaError> {
    if config.servers.is_empty() {
        return Ok(());
    }
    let address = config.advertise.as_ref().unwrap_or(&config.listen);
    let place = (1..VOTER_ID_INCREMENT_ON_REPLACE)
        .zip(&config.servers)
        .find(|(_, server)| *server == address);
    let (place, _) = place.ok_or_else(|| {
        MetaError::Config(format!("servers does not name this server, {address}"))
    })?;
    let failed = |e| MetaError::io(&config.dir, e);
    let mut own = VoterIdentity::load_or_create(disk, &config.dir, place, ebb_voter::random_u128())
        .map_err(failed)?;
    if !own.joined && own.id < VOTER_ID_INCREMENT_ON_REPLACE {
        let network = Network::new(Arc::new(identity.clone()), own.clone(), Arc::default());
        let others = Vec::from_iter(config.servers.iter().filter(|s| *s != address).cloned());
        let greetings =
            join_all(others.iter().map(|other| network.fetch_peer_identity(other))).await;
        let greetings = Vec::from_iter(greetings.into_iter().flatten());
        let is_known = greetings.iter().any(|there| there.yours.as_ref() == Some(&own.store));
        if !is_known && greetings.iter().any(|there| there.initialized) {
            let leader = LeaderClient::new(others, identity.clone());
            if let Some(voters) = fetch_voters(&leader).await {
                let earlier = voters
                    .iter()
                    .map(|v| v.id)
                    .filter(|id| id % VOTER_ID_INCREMENT_ON_REPLACE == place);
                own.id = earlier.max().unwrap_or(place) + VOTER_ID_INCREMENT_ON_REPLACE;
                // An earlier start may have made the other shards' directories under the old id.
                // That id is about to be removed from those shards, too.
                match disk.remove_tree(&config.other_shards_dir()) {
                    Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(failed(e)),
                    _ => own.save(disk, &config.dir).map_err(failed)?,
                }
                tracing::warn!(id = own.id, "the directory is empty: this server is a new voter");
            }
        }
    }
    (config.node_id, config.join) = (own.id, own.id > VOTER_ID_INCREMENT_ON_REPLACE);
    if !config.join {
        config.members = (1..).map(|id: u64| id.to_string()).zip(config.servers.clone()).collect();
    }
    Ok(())
}

/// Asks the leader of one metadata shard to add this server as a voter. A server that has lost its
/// data directory rejoins under a new id, so its earlier ids are removed from the Raft group first.
/// Returns when this server is the only voter at its address.
pub(crate) async fn join_raft_group(leader: LeaderClient, id: u64, address: String) {
    loop {
        if let Some(voters) = fetch_voters(&leader).await {
            let call = match voters.iter().find(|v| v.address == address && v.id != id) {
                Some(old) => AdminCall::RemoveVoter { id: old.id },
                None if voters.iter().any(|v| v.id == id && v.role != VoterRole::Learner) => return,
                None => AdminCall::AddVoter { id, address: address.clone() },
            };
            let reply = leader.call(&Request::Admin(call.clone()), RAFT_LEADER_CALL_TIMEOUT).await;
            tracing::info!(?call, ?reply, "changing the voters");
        }
        tokio::time::sleep(JOIN_RETRY_DELAY).await;
    }
}
