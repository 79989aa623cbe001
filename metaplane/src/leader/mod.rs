//! The leader's background work: flushes, instructions to data nodes, deletes in S3, expiry of
//! sessions, membership of placement groups, directory renames, and ownership of the bucket.
//!
//! Each task is a loop that runs when it is woken, or on a timer. The loop reads the state machine,
//! does a bounded part of the work, and records the result with Raft commands. All lasting state is
//! in the state machine. So a loop can be stopped at any await, and another leader can resume its
//! work.
//!
//! When this voter is elected, [`run`] waits for a majority and for the end of the last leader's
//! leases. Then it starts the loops.
//!
//! For example, after a client is killed with an unlinked file open:
//!
//! 1. The loop of [`crate::clients::sessions`] finds that the session isn't renewed, and ends it.
//! 2. That of [`crate::clients::unlinked`] removes the file, since no session has it open any more.
//! 3. The removal queues notifications to data nodes, and deletes in S3.
//!    `run_background_loop_waker` wakes the loops that send them, in [`crate::nodes`] and
//!    [`crate::flush`].
//! 4. `walks.rs` removes the temporary files of the client's jobs, a step at a time.
//!
//! A loop that shares its state with requests is a method of the type that has the state. The other
//! loops are here. `group_moves.rs` and `planner.rs` manage the data nodes. `users.rs` and
//! `usage_scan.rs` count what users hold, and `followed_users.rs` keeps the users of a read-only
//! cluster current. `buckets.rs` starts the loops of each bucket. `shares.rs` stops the writers
//! whose data can't be uploaded. `history.rs` samples the status.

pub(crate) mod buckets;
mod followed_users;
pub(crate) mod group_moves;
mod history;
pub(crate) mod planner;
mod shares;
mod usage_scan;
mod users;
pub(crate) mod walks;

use crate::base::StopSignal;
use crate::error::MetaError;
use crate::service::MetadataShardService;
use buckets::BucketLoops;
use ebb_metaplane_protocol::lease::CACHE_LEASE_DURATION;
use followed_users::UserTableFollower;
use futures::StreamExt;
use group_moves::GroupMover;
use shares::ShareEnforcer;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use usage_scan::UsageScanner;

/// This voter's leadership in one Raft term.
struct Leadership {
    term: u64,
    elected_at: Instant,
    stop: CancellationToken,
    /// Whether this leader is active: a majority has confirmed it, its loops run, and it serves
    /// clients.
    is_serving: bool,
}

/// Maximum pause between two checks whether this voter leads and reaches a majority.
const LEADERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// If a voter is elected within this time after its process started, the election counts as part of
/// the cluster's start, not as a failover.
const CLUSTER_STARTUP_PERIOD: Duration = Duration::from_secs(30);

/// The timeout of the linearizable read with which a new leader confirms that it reaches a
/// majority.
const LEADERSHIP_CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts the leader's background loops each time that this voter is elected, and stops them when
/// it no longer leads. Returns when `shutdown` is cancelled.
///
/// Each Raft term counts as a separate leadership, even if this voter leads in two consecutive
/// terms. A leader that reaches no majority stops serving at once, since another voter may lead by
/// now. If no other voter is elected, this leader resumes when it reaches a majority again.
///
/// If an operator must act before a new cluster can begin, the reason goes to `refusals`.
pub(crate) async fn run(
    service: Arc<MetadataShardService>,
    shutdown: CancellationToken,
    refusals: mpsc::Sender<MetaError>,
) {
    let mut changes = service.voter.raft_state_changes();
    let mut lead: Option<Leadership> = None;
    let began = Instant::now();
    // While `is_cluster_starting` is true, a leader brings a cluster that was shut down back into
    // service. It must stay true across elections, until some leader has done so. The leader
    // changes several times while the servers start one after the other, so the first leader may
    // not get that far.
    let status = service.voter.read_local_state(|r| r.namespace_status());
    let was_down = matches!(status, Ok(Ok(status)) if status.is_cluster_shutting_down);
    let is_cluster_starting = Arc::new(AtomicBool::new(true));
    loop {
        let term = service.voter.leading_term();
        if let Some(over) = lead.take_if(|l| Some(l.term) != term) {
            service.end_leadership(&over);
        }
        if let (None, Some(term)) = (&lead, term) {
            let stop = CancellationToken::new();
            // A new Raft term begins, so clear the in-memory state of this voter's earlier
            // leadership.
            //
            // The state is kept when serving merely resumes within the same term. No other voter
            // has led meanwhile, and this voter's pending Raft proposals may still be applied. A
            // pending proposal may replace a lost data node, so `liveness` must go on refusing that
            // node a new lease (R23).
            service.nodes.liveness.clear();
            service.nodes.cluster_counters.clear();
            service.voter.leases().reset_if_new_leader_term(service.shard.index, term);
            service.flusher.flush_tracker.reset_for_new_leadership();
            if let Ok(Ok(stamped)) = service.voter.read_local_state(|r| r.latest_log_entry_time()) {
                ebb_voter::raft::clock::raise_leader_clock_to(stamped);
            }
            lead = Some(Leadership { term, elected_at: Instant::now(), stop, is_serving: false });
        }
        if let Some(lead) = &mut lead {
            let heard = service.voter.has_recent_quorum(lead.elected_at);
            if lead.is_serving && !heard {
                tracing::warn!(term = lead.term, "no majority of voters in reach; serving stops");
                service.end_leadership(lead);
                lead.is_serving = false;
            }
            let is_confirmed = !lead.is_serving && heard && service.can_serve(&refusals).await;
            if is_confirmed {
                // Heartbeats change no file, so they needn't wait for clients' old leases (R185).
                service.term_open_to_heartbeats.store(lead.term, Ordering::Release);
            }
            if is_confirmed && service.have_old_leader_leases_expired(lead.elected_at) {
                lead.stop = shutdown.child_token();
                lead.is_serving = true;
                service.bucket_manager.load_bucket_loss();
                if !was_down && began.elapsed() >= CLUSTER_STARTUP_PERIOD {
                    is_cluster_starting.store(false, Ordering::Relaxed);
                }
                spawn_leader_background_loops(
                    &service,
                    StopSignal(lead.stop.clone()),
                    Arc::clone(&is_cluster_starting),
                );
                if !matches!(service.voter.read_local_state(|r| r.session_count()), Ok(Ok(0))) {
                    service.voter.leases().begin_reconnect_grace_period();
                }
                service.voter.start_serving_clients(lead.term);
                tracing::info!(term = lead.term, "this voter is the leader");
            }
        }
        // Choose the pause before the next iteration. It must end no later than the previous
        // leader's client leases, so that serving begins as soon as they have expired.
        let left = lead
            .as_ref()
            .and_then(|lead| CACHE_LEASE_DURATION.checked_sub(lead.elected_at.elapsed()));
        let pause =
            left.map_or(LEADERSHIP_POLL_INTERVAL, |left| left.min(LEADERSHIP_POLL_INTERVAL));
        tokio::select! {
            () = shutdown.cancelled() => break,
            changed = changes.next() => {
                if changed.is_none() {
                    break;
                }
            }
            () = tokio::time::sleep(pause) => {}
        }
    }
    if let Some(lead) = lead {
        service.end_leadership(&lead);
    }
}

/// Spawns the leader's background loops. They all end at `stop`.
fn spawn_leader_background_loops(
    service: &Arc<MetadataShardService>,
    stop: StopSignal,
    is_cluster_starting: Arc<AtomicBool>,
) {
    macro_rules! task {
        ($($name:ident).+) => {{
            let (service, stop) = (Arc::clone(service), stop.clone());
            tokio::spawn(async move { service.$($name).+(stop).await });
        }};
    }
    let MetadataShardService {
        shard_context: context, bucket_manager, nodes, flusher, users, ..
    } = &**service;
    task!(update_own_raft_address);
    task!(cluster.handover.run_leadership_handover);
    task!(nodes.run_primary_notification_loop);
    task!(clients.unlinked_files.run_unlinked_file_removal);
    task!(run_background_tree_walks);
    task!(run_background_loop_waker);
    task!(users.table.run_volume_import_loop);
    tokio::spawn(UserTableFollower::new(context, bucket_manager, &users.tokens).run(stop.clone()));
    task!(bucket_manager.run_inode_eviction);
    task!(bucket_manager.run_link_list_updates);
    task!(bucket_manager.run_hidden_key_checks);
    task!(run_user_limit_enforcement);
    tokio::spawn(ShareEnforcer::new(context, bucket_manager, nodes, flusher).run(stop.clone()));
    let scanner = UsageScanner {
        context: Arc::clone(context),
        nodes: Arc::clone(nodes),
        limiter: Arc::clone(&users.limiter),
        billing: Arc::clone(&users.billing),
    };
    tokio::spawn(scanner.run(stop.clone()));
    task!(admin.keeper.run_keep_loop);
    task!(flusher.run_deferred_removals);
    task!(run_cross_shard_work_loop);
    if service.shard.is_first_shard() {
        // These loops run once in the whole cluster, so only the first metadata shard starts them.
        task!(cluster.seating.run_leader_balancing);
        task!(clients.sessions.run_session_expiry);
        task!(cluster.upgrade.run_upgrade_timer);
        task!(run_status_sampling);
        task!(users.table.run_user_table_upload_loop);
        task!(users.table.run_revoked_session_cleanup);
        task!(admin.shutdown.run_undo_abandoned_shutdown_loop);
        task!(bucket_manager.run_ownership_renewal);
        let mover = Arc::new(GroupMover {
            context: Arc::clone(context),
            nodes: Arc::clone(nodes),
            flusher: Arc::clone(flusher),
        });
        tokio::spawn(Arc::clone(&mover).run_pg_membership_reconciler(stop.clone()));
        tokio::spawn(mover.run_former_pg_member_cleanup(stop.clone()));
        task!(flusher.run_temporary_file_spill_loop);
        task!(nodes.run_lost_node_job_data_cleanup);
        let (planning, stop) = (Arc::clone(service), stop.clone());
        tokio::spawn(
            async move { planning.run_node_scaling_loop(stop, &is_cluster_starting).await },
        );
    } else {
        task!(run_cluster_state_sync_loop);
        task!(clients.sessions.run_session_end_propagation_loop);
        task!(bucket_manager.run_first_bucket_pings);
    }
    let bucket_loops = Arc::new(BucketLoops {
        context: Arc::clone(context),
        bucket_manager: Arc::clone(bucket_manager),
        flusher: Arc::clone(flusher),
    });
    tokio::spawn(bucket_loops.run(stop));
}

/// How long `run_background_loop_waker` lets Raft commands accumulate before it checks which
/// background loops have new work. A task that waits for a loop's result wakes that loop directly,
/// without this delay.
const LOOP_WAKEUP_BATCHING_DELAY: Duration = Duration::from_millis(10);

impl MetadataShardService {
    fn end_leadership(&self, lead: &Leadership) {
        if lead.is_serving {
            tracing::info!(term = lead.term, "this voter is no longer the leader");
        }
        lead.stop.cancel();
        self.term_open_to_heartbeats.store(0, Ordering::Release);
        self.voter.stop_serving_clients();
    }

    /// Whether this leader can serve clients: a majority confirms it, the state machine is
    /// initialised, and its cluster version is one that this program's peers support.
    ///
    /// If the state machine is still empty, tries to initialise it, and returns `false`. That
    /// happens when a new cluster's first leader has died before initialising it.
    async fn can_serve(self: &Arc<Self>, refusals: &mpsc::Sender<MetaError>) -> bool {
        // This is a linearizable read, so everything that earlier leaders committed is applied
        // first.
        let formatted = self.voter.read(|r| r.is_formatted());
        match tokio::time::timeout(LEADERSHIP_CONFIRM_TIMEOUT, formatted).await {
            Ok(Ok(Ok(true))) => {
                let raised = self.voter.raise_cluster_version_to_serve();
                let raised = tokio::time::timeout(LEADERSHIP_CONFIRM_TIMEOUT, raised).await;
                return matches!(raised, Ok(Ok(())));
            }
            Ok(Ok(Ok(false))) => {}
            // The linearizable read of `is_formatted` failed or timed out. This voter either isn't
            // the leader after all, or reaches no majority.
            _ => return false,
        }
        let formatted = match self.shard.is_first_shard() {
            true => match self.bucket_manager.acquire_bucket_and_format_shard(true).await {
                // No retry helps, and a server that goes on would hide the reason.
                Err(refusal @ MetaError::Config(_)) => {
                    let _ = refusals.try_send(refusal);
                    Ok(())
                }
                result => result.map_err(|e| e.to_string()),
            },
            false => self.initialize_shard_state().await.map_err(|e| e.to_string()),
        };
        if let Err(error) = formatted {
            tracing::warn!(error, "the new leader can't format the state; retrying");
            tokio::time::sleep(LEADERSHIP_POLL_INTERVAL).await;
        }
        false
    }

    /// Whether all cache leases that earlier leaders gave to clients have ended (R55). True if no
    /// client has a session, or if one lease duration has passed since this leader's election at
    /// `elected_at`.
    fn have_old_leader_leases_expired(&self, elected_at: Instant) -> bool {
        let sessions = self.voter.read_local_state(|r| r.session_count());
        matches!(sessions, Ok(Ok(0))) || elected_at.elapsed() >= CACHE_LEASE_DURATION
    }

    /// Wakes each background loop for which newly applied Raft commands have created work.
    ///
    /// Waits briefly before each check, so that one wakeup covers many commands. A woken loop scans
    /// a table of the state machine, and frequent scans would delay clients' commands.
    async fn run_background_loop_waker(self: &Arc<Self>, stop: StopSignal) {
        let tick = self.config.timings.idle_loop_interval();
        while !stop.is_stopped_after_wakeup(&self.loop_wakeups.command_applied, tick).await {
            if stop.is_stopped_after_sleep(LOOP_WAKEUP_BATCHING_DELAY).await {
                return;
            }
            let Ok(Ok(left)) = self.voter.read_local_state(|r| r.pending_work_counts()) else {
                continue;
            };
            let wakes = &self.loop_wakeups;
            for (left, wake) in [
                (left.notifications_to_primaries_count, &wakes.notifications_to_nodes_pending),
                (left.pending_s3_key_op_count, &wakes.s3_key_ops_due),
                (left.pending_background_walk_count, &wakes.background_tree_walk_due),
                (left.one_if_unlinked_leased_files, &wakes.leased_file_unlinked),
                (left.one_if_shard_messages_queued, &wakes.outgoing_shard_messages_pending),
            ] {
                if left > 0 {
                    wake.notify_one();
                }
            }
        }
    }

    /// Brings the Raft membership up to date after an election. Completes any interrupted change of
    /// voters, and records this leader's present address. Retries until both steps succeed.
    async fn update_own_raft_address(self: &Arc<Self>, stop: StopSignal) {
        let update = || async {
            self.voter.end_joint_membership().await.map_err(|e| e.to_string())?;
            self.voter.update_own_address().await
        };
        while let Err(e) = update().await {
            tracing::debug!(error = %e, "updating the membership failed; retrying");
            if stop.is_stopped_after_sleep(Duration::from_millis(500)).await {
                return;
            }
        }
    }
}
