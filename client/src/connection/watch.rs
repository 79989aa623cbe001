//! The watch call, a long poll at the metadata leader. The call renews the client's session and
//! leases, and its reply tells the client which leases are recalled
//! (docs/change/PROTOCOL.md, R52). An idle client renews only its session, with calls that
//! wait much longer (R173).

use crate::base::error::ClientError;
use crate::connection::cluster::ClusterClientState;
use ebb_metaplane_protocol::lease::{CACHE_LEASE_DURATION, IDLE_WATCH_REPLY_DELAY_MAX};
use ebb_metaplane_protocol::{FsError, Request, Response, SessionCall, SessionReply};
use ebb_rpc::RpcError;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Pause before the next watch call, the client's long poll at the metadata leader, if the last
/// call has not renewed the client's cache lease.
const LEASE_RENEWAL_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Pause after the server has refused the client's key or release, or had no room for the
/// client. Each attempt is expensive for the server, so it is not repeated quickly.
const REFUSED_CLIENT_PAUSE: Duration = Duration::from_secs(1);

/// Renews the session and the leases until the client ends. For that, the client always has one
/// long poll (a watch call) waiting at the leader of each metadata shard. The leader replies when
/// it recalls a lease, or else after a while.
pub(crate) async fn run_lease_renewal_loop(shared: Weak<ClusterClientState>) {
    // The tasks for the other metadata shards. They are aborted when this function ends.
    let mut others = JoinSet::new();
    let (mut watched_shards, mut saved, mut last_reply_at) = (1, Vec::new(), Instant::now());
    loop {
        let Some(strong) = shared.upgrade() else { return };
        let shards = strong.meta_client.shard_count();
        for shard in watched_shards..shards {
            others.spawn(run_shard_lease_renewal_loop(Weak::clone(&shared), shard));
        }
        watched_shards = watched_shards.max(shards);
        let addresses = strong.meta_client.known_addresses();
        if addresses != saved {
            // The list of metadata servers has changed. Save it in the mount's crash recovery
            // journal, so that a process that replaces this one after a crash can reach the current
            // servers.
            strong.session.save_to_journal(&strong.meta_client);
            saved = addresses;
        }
        if !renew_leases_and_handle_recalls(&strong, 0, &mut last_reply_at).await {
            drop(strong);
            tokio::time::sleep(LEASE_RENEWAL_RETRY_DELAY).await;
        }
    }
}

async fn run_shard_lease_renewal_loop(shared: Weak<ClusterClientState>, shard: u8) {
    let mut last_reply_at = Instant::now();
    loop {
        let Some(shared) = shared.upgrade() else { return };
        // After a restart the cluster may have fewer metadata shards. The task of a missing shard
        // only sleeps.
        let is_there = shard < shared.meta_client.shard_count();
        if !is_there || !renew_leases_and_handle_recalls(&shared, shard, &mut last_reply_at).await {
            drop(shared);
            tokio::time::sleep(LEASE_RENEWAL_RETRY_DELAY).await;
        }
    }
}

/// Makes one watch call: a long poll at the leader of the metadata shard `shard`. The call renews
/// the client's session and cache lease. The reply lists the leases and delegations that the leader
/// wants back. Updates `last_reply_at` if the leader answers. Returns whether the next call may
/// follow without a pause.
async fn renew_leases_and_handle_recalls(
    shared: &Arc<ClusterClientState>,
    shard: u8,
    last_reply_at: &mut Instant,
) -> bool {
    let activity = &shared.metadata_cache.activity;
    // The leader waits for a client's queued changes only while that client has a lease (R164).
    if shared.queue().has_delegations_or_queued_changes() {
        activity.record_use();
    }
    // This future must exist before the call is built, so that it misses no notification.
    let lease_needed = activity.lease_needed.notified();
    let (session, epoch, sent, mut watch) = loop {
        let (session, epoch) = shared.session.id_and_epoch();
        // Count the renewed cache lease from before the request is sent. The leader counts from a
        // later moment, so the client never trusts the lease for longer than the leader honours it.
        let sent = Instant::now();
        match shared.metadata_cache.build_watch_call(shard) {
            Ok(watch) => break (session, epoch, sent, watch),
            Err(later) => tokio::time::sleep_until(later.into()).await,
        }
    };
    // The first metadata shard has the cluster's totals.
    if shard == 0 {
        watch.local_cache_hits =
            shared.local_cache.as_ref().map_or(0, |c| c.take_unreported_hits());
        watch.load = shared.request_counters.measure_load(sent);
    }
    let request = Request::Session(SessionCall::Watch(session, watch.clone()));
    // Choose the timeout of this long poll. Normally it is the duration of the cache lease, because
    // a later reply would carry an expired lease. But on a slow network at least the session must
    // be renewed. So once the leader has been silent for TTL / 3 of the session, the timeout rises
    // to TTL / 3.
    let third = shared.session.ttl() / 3;
    let timeout = if watch.is_idle {
        IDLE_WATCH_REPLY_DELAY_MAX + third
    } else if last_reply_at.elapsed() < third {
        CACHE_LEASE_DURATION
    } else {
        third
    };
    let leader = shared.meta_client.client_for_shard(shard);
    let answer = tokio::select! {
        biased;
        () = lease_needed => {
            shared.metadata_cache.requeue_unacked_lease_returns(&watch);
            return true;
        }
        answer = leader.call(&request, timeout) => answer,
    };
    if let Some(journal) = &shared.journal {
        journal.follow_cluster_version(leader.cluster_version());
    }
    match answer {
        Ok(Response::Session(Ok(_))) => *last_reply_at = Instant::now(),
        _ => shared.metadata_cache.requeue_unacked_lease_returns(&watch),
    }
    match answer {
        Ok(Response::Session(Ok(SessionReply::Watch(answer)))) => {
            if shared.session.id_and_epoch().1 == epoch {
                shared.metadata_cache.handle_watch_reply(shard, &watch, sent, &answer);
                if !shared.metadata_cache.is_takeover_restoring_files() {
                    shared
                        .request_counters
                        .delegation_recalls
                        .fetch_add(answer.recalled_delegations.len() as u64, Relaxed);
                    shared.queue().handle_recalls(shard, &answer.recalled_delegations);
                    shared
                        .metadata_cache
                        .spawn_lease_return_task(&answer.recalled_open_leases, answer.cache_epoch);
                } else if !answer.recalled_open_leases.is_empty() {
                    tokio::time::sleep(LEASE_RENEWAL_RETRY_DELAY).await;
                }
            }
            let has_recalls = !answer.recalled_inodes.is_empty();
            let has_waited = watch.is_idle && sent.elapsed() >= LEASE_RENEWAL_RETRY_DELAY;
            answer.cache_epoch != 0 && (answer.cache_lease_ms != 0 || has_recalls || has_waited)
        }
        Ok(Response::Session(Err(FsError::SessionExpired))) => {
            if let Err(e) = shared.reopen_session(epoch, shared.new_call_deadline()).await {
                tracing::warn!(error = %e, "could not open a new session yet");
                if matches!(e, ClientError::Fs(FsError::TooManyClients(_))) {
                    tokio::time::sleep(REFUSED_CLIENT_PAUSE).await;
                }
            }
            false
        }
        Ok(other) => {
            tracing::debug!(?other, "unexpected reply to a watch call");
            false
        }
        Err(e) => {
            tracing::debug!(error = %e, "a watch call failed");
            if matches!(e, RpcError::WrongKey { .. } | RpcError::Version { .. } | RpcError::Full(_))
            {
                tokio::time::sleep(REFUSED_CLIENT_PAUSE).await;
            }
            false
        }
    }
}
