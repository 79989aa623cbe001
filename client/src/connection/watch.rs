//! The watch call: it renews a client's session and leases, and its reply brings recalls
//! (docs/change/PROTOCOL.md, R52).

use crate::connection::cluster::Shared;
use ebb_metaplane_protocol::lease::{LEASE, WatchReply};
use ebb_metaplane_protocol::{FsError, Request, Response, SessionCall, SessionReply};
use ebb_rpc::RpcError;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Pause after a call that returned no lease.
const PAUSE: Duration = Duration::from_millis(50);
/// Pause after a refused handshake, which is expensive for the server.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);

/// Keeps the leases until the client ends. One call is always waiting at the leader of each
/// metadata shard. The leader replies when it recalls something, or after a while.
pub(crate) async fn watch(shared: Weak<Shared>) {
    // The tasks for the other metadata shards. They are aborted when this function ends.
    let mut others = JoinSet::new();
    let (mut watched_shards, mut saved, mut answered) = (1, Vec::new(), Instant::now());
    loop {
        let Some(strong) = shared.upgrade() else { return };
        let shards = strong.meta.shards();
        for shard in watched_shards..shards {
            others.spawn(watch_other(Weak::clone(&shared), shard));
        }
        watched_shards = watched_shards.max(shards);
        let addresses = strong.meta.known_addresses();
        if addresses != saved {
            // The journal gets the new addresses, so that the next server finds the current voters.
            strong.session.save(&strong.meta);
            saved = addresses;
        }
        if !once(&strong, 0, &mut answered).await {
            drop(strong);
            tokio::time::sleep(PAUSE).await;
        }
    }
}

async fn watch_other(shared: Weak<Shared>, shard: u8) {
    let mut answered = Instant::now();
    loop {
        let Some(shared) = shared.upgrade() else { return };
        // A new cluster may have fewer metadata shards.
        let is_there = shard < shared.meta.shards();
        if !is_there || !once(&shared, shard, &mut answered).await {
            drop(shared);
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Makes one watch call. `answered` is the time of the last reply. `false`: the reply had no lease.
async fn once(shared: &Arc<Shared>, shard: u8, answered: &mut Instant) -> bool {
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
    // A reply that takes longer than a lease is useless for the lease. But after a long time
    // without a reply the timeout grows, so that a slow link still renews the session.
    let third = shared.session.ttl() / 3;
    let timeout = if answered.elapsed() < third { LEASE } else { third };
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
                        .fetch_add(answer.names.len() as u64, Relaxed);
                    shared.recalled(shard, &answer.names);
                    shared.leased.return_recalled(&answer.wanted, answer.epoch);
                } else if !answer.wanted.is_empty() {
                    tokio::time::sleep(PAUSE).await;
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
                tokio::time::sleep(REFUSED_PAUSE).await;
            }
            false
        }
    }
}
