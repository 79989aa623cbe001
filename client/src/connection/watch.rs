//! The watch call, a long poll at the metadata leader. The call renews the client's session and
//! leases, and its reply tells the client which leases are recalled (docs/change/PROTOCOL.md, R52).

use crate::connection::cluster::Shared;
use ebb_metaplane_protocol::lease::{CACHE_LEASE_DURATION, WatchReply};
use ebb_metaplane_protocol::{FsError, Request, Response, SessionCall, SessionReply};
use ebb_rpc::RpcError;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Pause before the next watch call, if the last one has not renewed the lease.
const NO_LEASE_PAUSE: Duration = Duration::from_millis(50);
/// Pause after the server has refused the client's key or wire version. A handshake is expensive
/// for the server, so it is not repeated quickly.
const REFUSED_HANDSHAKE_PAUSE: Duration = Duration::from_secs(1);

/// Renews the session and the leases until the client ends. One watch call is always waiting at the
/// leader of each metadata shard. The leader replies when it recalls a lease, or else after a
/// while.
pub(crate) async fn watch(shared: Weak<Shared>) {
    // The tasks for the other metadata shards. They are aborted when this function ends.
    let mut others = JoinSet::new();
    let (mut watched_shards, mut saved, mut answered) = (1, Vec::new(), Instant::now());
    loop {
        let Some(strong) = shared.upgrade() else { return };
        let shards = strong.meta.shards();
        for shard in watched_shards..shards {
            others.spawn(watch_other_shard(Weak::clone(&shared), shard));
        }
        watched_shards = watched_shards.max(shards);
        let addresses = strong.meta.known_addresses();
        if addresses != saved {
            // Saves the metadata servers' new addresses in the journal, so that the mount's next
            // server process can reach the current voters.
            strong.session.save(&strong.meta);
            saved = addresses;
        }
        if !watch_once(&strong, 0, &mut answered).await {
            drop(strong);
            tokio::time::sleep(NO_LEASE_PAUSE).await;
        }
    }
}

async fn watch_other_shard(shared: Weak<Shared>, shard: u8) {
    let mut answered = Instant::now();
    loop {
        let Some(shared) = shared.upgrade() else { return };
        // After a restart the cluster may have fewer metadata shards. The task of a missing shard
        // only sleeps.
        let is_there = shard < shared.meta.shards();
        if !is_there || !watch_once(&shared, shard, &mut answered).await {
            drop(shared);
            tokio::time::sleep(NO_LEASE_PAUSE).await;
        }
    }
}

/// Makes one watch call. `answered` is the time of the last reply. `false`: the reply had no lease.
async fn watch_once(shared: &Arc<Shared>, shard: u8, answered: &mut Instant) -> bool {
    let (session, epoch, sent, watch) = loop {
        let (session, epoch) = shared.session.current();
        // The lease starts before the call is sent.
        let sent = Instant::now();
        match shared.leased.watch(shard) {
            Ok(watch) => break (session, epoch, sent, watch),
            Err(later) => tokio::time::sleep_until(later.into()).await,
        }
    };
    let request = Request::Session(SessionCall::Watch(session, watch.clone()));
    // A reply that takes longer than the lease can't renew the lease, so the timeout is usually one
    // lease. After a long time without a reply the timeout is raised, so that the session is still
    // renewed over a slow network.
    let third = shared.session.ttl() / 3;
    let timeout = if answered.elapsed() < third { CACHE_LEASE_DURATION } else { third };
    let answer = shared.meta.shard(shard).call(&request, timeout).await;
    match answer {
        Ok(Response::Session(Ok(_))) => *answered = Instant::now(),
        _ => shared.leased.not_sent(&watch),
    }
    match answer {
        Ok(Response::Session(Ok(SessionReply::Watch(answer)))) => {
            if shared.session.current().1 == epoch {
                shared.leased.answered(shard, &watch, sent, &answer);
                if !shared.leased.is_taking_over() {
                    shared
                        .counters
                        .delegation_recalls
                        .fetch_add(answer.recalled_delegations.len() as u64, Relaxed);
                    shared.recalled(shard, &answer.recalled_delegations);
                    shared.leased.return_recalled(&answer.recalled_open_leases, answer.epoch);
                } else if !answer.recalled_open_leases.is_empty() {
                    tokio::time::sleep(NO_LEASE_PAUSE).await;
                }
            }
            let WatchReply { epoch, lease_ms, .. } = answer;
            epoch != 0 && lease_ms != 0
        }
        Ok(Response::Session(Err(FsError::SessionExpired))) => {
            if let Err(e) = shared.reopen_session(epoch, shared.deadline()).await {
                tracing::warn!(error = %e, "could not open a new session yet");
            }
            false
        }
        Ok(other) => {
            tracing::debug!(?other, "unexpected reply to a watch call");
            false
        }
        Err(e) => {
            tracing::debug!(error = %e, "a watch call failed");
            if matches!(e, RpcError::WrongKey { .. } | RpcError::WireVersion { .. }) {
                tokio::time::sleep(REFUSED_HANDSHAKE_PAUSE).await;
            }
            false
        }
    }
}
