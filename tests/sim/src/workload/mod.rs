//! The general workload: real clients, each in a process on a machine of its own.
//!
//! 1. `plan.rs` draws the clients and their activities. `setup.rs` makes what they expect.
//! 2. `process.rs` runs each client, and starts a new one when it was killed. Each activity has
//!    *rounds* of a few calls, with pauses in between (`shared.rs`).
//! 3. The rounds are in `names.rs`, `files.rs`, `reads.rs`, `trees.rs`, `outside.rs`, `sharing.rs`,
//!    `temporary.rs`, `uploads.rs`, `conflicts.rs`, `checkpoints.rs` and `surge.rs`. They tell the
//!    [oracles](crate::oracles) what they do and see, and end at their first error. `client.rs`
//!    asks if that error is allowed.
//! 4. After the faults, [`Workload::stop`] waits for all calls. Then each activity has further
//!    rounds, in which no call may fail.
//! 5. `finish.rs` waits for the flush, and checks the final state.
//!
//! Beside these clients, a run may have S3 callers, which use `gateway/`. It may also have a second
//! bucket, whose directory the activities use while the cluster has it (`second_bucket.rs`).

mod checkpoints;
mod client;
mod conflicts;
mod files;
mod finish;
mod gateway;
mod key_folder;
mod names;
mod outside;
mod plan;
mod process;
mod reads;
mod second_bucket;
mod setup;
mod shared;
mod sharing;
mod surge;
mod temporary;
mod trees;
mod uploads;

pub use gateway::{connect_to_gateways, start_gateway};
pub use plan::{Activity, ClientPlan, WorkloadPlan};
pub use shared::ROUND_TICK;
pub use surge::Surge;

use crate::cluster::{Server, SimCluster};
use crate::oracles::heap::HeapBound;
use crate::oracles::ledger::Ledger;
use crate::oracles::require;
use crate::oracles::status::{self, MildFaultWatch, ReachedLimits};
use crate::os::{self, Process};
use client::Client;
use ebb_metaplane_protocol::{AdminCall, AdminReply};
use futures::future::join_all;
use plan::name_of;
use shared::{Phase, Shared};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::{JoinHandle, spawn_local};

/// Without faults, a round ends within this time. A close may wait a minute for the data nodes, and
/// another for the leader. The session of a dead client keeps its locks for 40 s.
const ROUND_TIME_MAX: Duration = Duration::from_secs(240);
/// How long rounds begin in the calm phase. Another writer's changes are due after 6 s of it.
const CALM_DURATION: Duration = Duration::from_secs(7);
const STATUS_INTERVAL: Duration = Duration::from_secs(2);
const HEAP_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A running workload.
pub struct Workload {
    shared: Rc<Shared>,
    clients: Vec<JoinHandle<()>>,
}

impl Workload {
    /// Starts the clients. The caller must be the operator's process, and no fault may be at work.
    pub async fn start(cluster: &SimCluster, plan: WorkloadPlan) -> Self {
        tracing::info!("starting {plan:?}");
        let (shared, operator) = (Rc::new(Shared::new(cluster, plan)), Process::current());
        let tokens = async {
            let client = Client::connect(&shared, &ClientPlan::library(&[]), operator).await?;
            let tokens = setup::run(&client).await?;
            client.fs.close().await.map(|()| tokens)
        };
        let tokens = tokens.await.expect("without faults, calls succeed");
        second_bucket::start(&shared);
        let start_client = |(index, plan): (usize, &ClientPlan)| {
            let machine = cluster.new_client_machine(&name_of(index));
            if let Some(token) = plan.user.map(|user| tokens[user].clone()) {
                process::renew_token(machine, &token);
                spawn_local(process::keep_renewing_token(Rc::clone(&shared), machine, token));
            }
            spawn_local(process::supervise(Rc::clone(&shared), plan.clone(), machine))
        };
        let mut clients = Vec::from_iter(shared.plan.clients.iter().enumerate().map(start_client));
        clients.extend(gateway::start(&shared));
        if shared.plan.has_other_writer {
            let shared = Rc::clone(&shared);
            spawn_local(async move {
                while shared.wait_for_round(outside::OTHER_WRITER_PAUSE).await {
                    outside::other_writer_round(&shared);
                }
            });
        }
        spawn_local(watch_status(Rc::clone(&shared)));
        spawn_local(watch_heaps(Rc::clone(&shared)));
        Self { shared, clients }
    }

    /// Returns what the clients have done to files, for tests of the oracles.
    pub fn ledger(&self) -> &Ledger {
        &self.shared.ledger
    }

    /// Ends the load, when the cluster has recovered from its faults. Fails if a call doesn't end
    /// in bounded time, or if a new call fails.
    pub async fn stop(&self) {
        self.halt().await;
        tracing::info!("all calls have ended, and new ones must succeed");
        self.shared.calm_since.set(Some(os::now()));
        self.shared.phase.send_replace(Phase::Calm);
        os::sleep(CALM_DURATION).await;
        self.halt().await;
    }

    /// Lets no further round begin, and waits for those in progress.
    pub async fn halt(&self) {
        self.shared.phase.send_replace(Phase::Halted);
        require(self.shared.open_calls.wait_for_all(ROUND_TIME_MAX).await);
    }

    /// Ends the clients, and waits until all is in the bucket. Comes after [`Self::stop`].
    pub async fn flush(&mut self) {
        self.end_clients().await;
        require(finish::wait_until_flushed(&self.shared).await);
    }

    async fn end_clients(&mut self) {
        self.shared.phase.send_replace(Phase::Ended);
        let ended = tokio::time::timeout(ROUND_TIME_MAX, join_all(self.clients.drain(..))).await;
        require(ended.map(drop).map_err(|_| "a client can't end its session".into()));
    }

    /// Flushes, and applies all oracles to the final state. Comes after [`Self::stop`].
    pub async fn check(mut self) {
        self.end_clients().await;
        require(finish::run(&self.shared).await);
    }
}

/// Checks the status again and again, while the clients work.
async fn watch_status(shared: Rc<Shared>) {
    let (cluster, mut watch) = (&shared.cluster, MildFaultWatch::default());
    let mut reached = ReachedLimits::default();
    while *shared.phase.borrow() != Phase::Ended {
        let status = cluster.status().await;
        require(status::check_bounds(&status, cluster.plan()));
        reached.note(&status);
        shared.checkpoints.note_status(&status);
        if cluster.has_only_mild_faults() {
            require(watch.check_status(&status, cluster.plan()));
        }
        for shard in (0..cluster.plan().shards).filter(|_| cluster.has_only_mild_faults()) {
            if let Ok(AdminReply::Voters(all)) =
                cluster.admin_of_shard(shard, AdminCall::Voters).await
                && cluster.has_only_mild_faults()
            {
                require(watch.check_voters(shard, &all));
            }
        }
        // A surge lasts only a few seconds.
        let is_strict = cluster.has_only_mild_faults() && shared.plan.surge().is_some();
        let is_running = *shared.phase.borrow() == Phase::Running;
        os::sleep(STATUS_INTERVAL / if is_strict && is_running { 2 } else { 1 }).await;
    }
}

/// Checks the heaps of all servers, nodes, clients and gateways, until the run ends.
async fn watch_heaps(shared: Rc<Shared>) {
    let (cluster, plan) = (&shared.cluster, &shared.plan);
    let calls =
        plan.crowd_sessions * plan.crowd_calls + plan.surge().map_or(0, Surge::concurrent_calls);
    let of_server = HeapBound::of_server(cluster.plan()).with_waiting_calls(calls);
    loop {
        for process in cluster.servers().iter().filter_map(Server::process) {
            require(of_server.check(process));
        }
        for process in cluster.nodes().iter().filter_map(Server::process) {
            require(HeapBound::of_node(cluster.plan()).check(process));
        }
        for machine in cluster.client_machines() {
            let index = (0..plan.clients.len()).find(|index| name_of(*index) == machine.name());
            let bound = match index {
                Some(index) => HeapBound::of_client(&plan.clients[index].config()),
                None => HeapBound::of_gateway(),
            };
            for process in machine.processes() {
                require(bound.with_waiting_calls(calls).check(process));
            }
        }
        os::sleep(HEAP_CHECK_INTERVAL).await;
    }
}
