//! The leader's own work: flushes, notices, deletes, sessions, groups, renames, bucket ownership.
//!
//! Each is a loop that wakes on a notification or a tick. It looks in the state for work, does a
//! bounded part of it, and reports by commands. All lasting state is in the state machine. So a
//! loop can be stopped at any await, and another leader can resume its work.

mod bill;
pub(crate) mod group_moves;
mod history;
pub(crate) mod lent;
pub(crate) mod planner;
pub(crate) mod sessions;
pub(crate) mod shutdown;
pub(crate) mod users;
pub(crate) mod walks;

use crate::base::Stop;
use crate::service::Service;
use ebb_metaplane_protocol::lease::LEASE;
use futures::StreamExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The leadership of one term.
struct Lead {
    term: u64,
    since: Instant,
    stop: CancellationToken,
    /// A majority confirmed this leader, the loops run and clients are served.
    serves: bool,
}

/// Pause between two checks if nothing happens.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// A leader elected within this time after its process started was started with the cluster.
const STARTING: Duration = Duration::from_secs(30);

/// A leader that reaches a majority gets its confirmation within this time.
const CONFIRM_MAX: Duration = Duration::from_secs(1);

/// Runs the leader's work whenever this voter is elected, until `shutdown`. Each term is a separate
/// lead, even if the pause between two terms wasn't seen. A leader that reaches no majority stops
/// at once, since another may lead by now. If none does, it continues when it reaches one.
pub(crate) async fn run(service: Arc<Service>, shutdown: CancellationToken) {
    let mut changes = service.voter.changes();
    let mut lead: Option<Lead> = None;
    let began = Instant::now();
    // A cluster that was shut down resumes when its servers start again. `starting` is cleared when
    // a leader has handled that, not with the first lead: servers that start one after the other
    // pass the lead on several times.
    let was_down = matches!(service.voter.peek(|_, r| r.counts()), Ok(Ok(c)) if c.shutting_down);
    let starting = Arc::new(AtomicBool::new(true));
    loop {
        let term = service.voter.leading_term();
        if let Some(over) = lead.take_if(|l| Some(l.term) != term) {
            service.end_lead(&over);
        }
        if let (None, Some(term)) = (&lead, term) {
            let stop = CancellationToken::new();
            // Clears the state of an earlier lead. Not when the same lead continues:
            // its proposals may still be applied (a stand-in, R23), and no other voter led
            // meanwhile.
            service.nodes.liveness.clear();
            service.nodes.tally.clear();
            service.voter.leases().lead(service.shard.own, term);
            service.flusher.flushes.begin_lead();
            if let Ok(Ok(stamped)) = service.voter.peek(|_, r| r.clock()) {
                ebb_voter::raft::clock::begin_at(stamped);
            }
            lead = Some(Lead { term, since: Instant::now(), stop, serves: false });
        }
        if let Some(lead) = &mut lead {
            let heard = service.voter.is_heard(lead.since);
            if lead.serves && !heard {
                tracing::warn!(term = lead.term, "no majority of voters in reach; serving stops");
                service.end_lead(lead);
                lead.serves = false;
            } else if !lead.serves
                && heard
                && service.can_serve().await
                && service.leases_have_ended(lead.since)
            {
                lead.stop = shutdown.child_token();
                lead.serves = true;
                if !was_down && began.elapsed() >= STARTING {
                    starting.store(false, Ordering::Relaxed);
                }
                start(&service, Stop(lead.stop.clone()), Arc::clone(&starting));
                service.voter.serve_term(lead.term);
                tracing::info!(term = lead.term, "this voter is the leader");
            }
        }
        // Clients wait for the end of the earlier leader's leases.
        let left = lead.as_ref().and_then(|lead| LEASE.checked_sub(lead.since.elapsed()));
        tokio::select! {
            () = shutdown.cancelled() => break,
            changed = changes.next() => {
                if changed.is_none() {
                    break;
                }
            }
            () = tokio::time::sleep(left.map_or(LOOK_EVERY, |left| left.min(LOOK_EVERY))) => {}
        }
    }
    if let Some(lead) = lead {
        service.end_lead(&lead);
    }
}

/// Starts the loops of a leadership.
fn start(service: &Arc<Service>, stop: Stop, starting: Arc<AtomicBool>) {
    macro_rules! task {
        ($($name:ident).+) => {{
            let (service, stop) = (Arc::clone(service), stop.clone());
            tokio::spawn(async move { service.$($name).+(stop).await });
        }};
    }
    task!(run_membership);
    task!(nodes.run_notices);
    task!(run_lent);
    task!(run_moves);
    task!(run_waker);
    task!(run_volumes);
    task!(run_users);
    task!(run_census);
    task!(run_transfers);
    if service.shard.is_first() {
        // Work that exists once in a cluster.
        task!(run_balance);
        task!(run_sessions);
        task!(run_history);
        task!(run_roster_store);
        task!(run_lost_rights);
        task!(run_shutdown_lease);
        task!(objects.run_owner);
        task!(run_groups);
        task!(run_releases);
        task!(flusher.run_spills);
        task!(nodes.run_job_losses);
        let (planning, stop) = (Arc::clone(service), stop.clone());
        tokio::spawn(async move { planning.run_planner(stop, &starting).await });
    } else {
        task!(run_follow);
        task!(run_guests);
    }
    let (looks, stop_looks) = (Arc::clone(&service.objects), stop.clone());
    service.background.spawn(async move { looks.run_looks(stop_looks).await });
    let stores = Arc::clone(service);
    service.background.spawn(async move { stores.run_stores(stop).await });
}

/// How long commands gather before the loops look for the work that these left. A task that waits
/// for a loop wakes it at once.
const GATHER: Duration = Duration::from_millis(10);

impl Service {
    fn end_lead(&self, lead: &Lead) {
        if lead.serves {
            tracing::info!(term = lead.term, "this voter is no longer the leader");
        }
        lead.stop.cancel();
        self.voter.end_serving();
    }

    /// Whether the state is formatted. The first leader of a new cluster formats it once it owns
    /// the bucket. If that leader died before, the next one does it.
    async fn can_serve(self: &Arc<Self>) -> bool {
        // This read first applies what earlier leaders committed.
        let formatted = self.voter.read(|_, r| r.is_formatted());
        match tokio::time::timeout(CONFIRM_MAX, formatted).await {
            Ok(Ok(Ok(true))) => return true,
            Ok(Ok(Ok(false))) => {}
            // This node doesn't lead after all, or reaches no majority.
            _ => return false,
        }
        let formatted = match self.shard.is_first() {
            true => self.objects.attach(true).await.map_err(|e| e.to_string()),
            false => self.format_shard().await.map_err(|e| e.to_string()),
        };
        if let Err(error) = formatted {
            tracing::warn!(error, "the new leader can't format the state; retrying");
            tokio::time::sleep(LOOK_EVERY).await;
        }
        false
    }

    /// Whether all leases that an earlier leader gave have ended (R55). Only sessions have any.
    fn leases_have_ended(&self, since: Instant) -> bool {
        let sessions = self.voter.peek(|_, r| r.session_count());
        matches!(sessions, Ok(Ok(0))) || since.elapsed() >= LEASE
    }

    /// Wakes the loops that have work after commands. Does so once for many commands: each look is
    /// a scan, which delays the clients' commands.
    async fn run_waker(self: &Arc<Self>, stop: Stop) {
        let tick = self.config.timings.tick();
        while !stop.wait(&self.wakes.stirred, tick).await {
            if stop.sleep(GATHER).await {
                return;
            }
            let Ok(Ok(left)) = self.voter.peek(|_, r| r.left()) else { continue };
            let wakes = &self.wakes;
            for (left, wake) in [
                (left.notices, &wakes.notices),
                (left.pending_keys, &wakes.keys),
                (left.moves, &wakes.moves),
                (left.lingering, &wakes.lent),
                (left.messages, &wakes.transfers),
            ] {
                if left > 0 {
                    wake.notify_one();
                }
            }
        }
    }

    /// Records the leader's address in the membership.
    async fn run_membership(self: &Arc<Self>, stop: Stop) {
        while let Err(e) = self.voter.note_own_address().await {
            tracing::debug!(error = %e, "noting the leader's address");
            if stop.sleep(Duration::from_millis(500)).await {
                return;
            }
        }
    }

    /// Starts the loops that change S3, after it recorded the last leader's doubtful requests.
    async fn run_stores(self: &Arc<Self>, stop: Stop) {
        let doubts = loop {
            match self.flusher.recover().await {
                Ok(doubts) => break doubts,
                Err(e) => tracing::debug!(error = %e, "taking over from the last leader"),
            }
            if stop.sleep(Duration::from_millis(200)).await {
                return;
            }
        };
        self.objects.settled_in.store(self.voter.leading_term().unwrap_or(0), Ordering::Release);
        futures::future::join3(
            self.flusher.run_keys(stop.clone(), doubts),
            self.flusher.run_upload_sweeps(stop.clone()),
            self.flusher.run_flusher(stop.clone()),
        )
        .await;
    }
}
