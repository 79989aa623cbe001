//! Lost disks, the end of all faults, and the checks that the cluster then recovers by itself in a
//! bounded time.
//!
//! The only help is that of an operator who gives up a data node whose disk is lost (R24). Data may
//! be lost only from then on: without that consent, the cluster must make calls wait or fail.

use super::{Server, SimCluster};
use crate::os::{self, Link, Machine, Process, ROUND_TIME_DEFAULT};
use crate::s3::S3Faults;
use ebb_dataplane_protocol::{NodeId, NodeState};
use ebb_metaplane_protocol::admin::VoterRole;
use ebb_metaplane_protocol::{AdminCall, AdminReply, ClusterStatus};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long a cluster without faults may take to start, to recover, or to reach its size. It allows
/// for TCP's longest pause between two retransmissions.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(180);
/// A server notices only once a second that its disk has space again.
const RECOVERY_TIME_MIN: Duration = Duration::from_millis(1_500);
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// After the faults, the operator waits this long before giving up a node without its disk. The
/// other copies of its data may still have to come back.
const ABANDON_DELAY: Duration = Duration::from_secs(20);
/// A voter has caught up if it lacks fewer log entries than this.
const VOTER_LAG_MAX: u64 = 50;
/// Timeout for the status that decides whether a data node may lose its disk.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

impl SimCluster {
    /// Replaces a metadata server's disk by an empty one, if the cluster promises to survive that.
    /// Returns whether it did. The server is then down.
    ///
    /// Only one server of a run loses its disk, because the promise ends while one is replaced.
    pub fn lose_server_disk(&self, server: &Server) -> bool {
        let is_survivable = self.plan().servers >= 3
            && self.plan().voters == 0
            && !self.0.has_lost_server_disk.replace(true);
        if is_survivable {
            server.lose_disk();
        }
        is_survivable
    }

    /// Cuts a data node's power. Then replaces its devices by empty ones, if each of its placement
    /// groups has another complete copy, or if `may_lose_data`. Returns whether it did.
    pub async fn lose_node_disk(&self, node: &Server, may_lose_data: bool) -> bool {
        node.lose_power();
        let Ok(status) = timeout(STATUS_TIMEOUT, self.status()).await else { return false };
        let ids = status.nodes_named(node.name());
        let mut lost = self.0.nodes_without_disk.borrow_mut();
        let is_intact = |id: &NodeId| !ids.contains(id) && !lost.contains(id);
        let has_other_copies = (ids.iter().flat_map(|id| status.map.pgs_of_node(*id)))
            .all(|(_, group)| group.members.iter().any(|member| is_intact(&member.node)));
        // Another fault may have started the node meanwhile, and it may have a new id by now.
        if node.process().is_some() || !(has_other_copies || may_lose_data) {
            return false;
        }
        lost.extend(ids);
        node.lose_disk();
        true
    }

    /// Ends all faults, starts each server that is down, and waits until the cluster serves again.
    /// Fails the run if that takes too long.
    pub async fn heal(&self) {
        tracing::info!("all faults end");
        let machines = Machine::all();
        for machine in &machines {
            machine.set_link(Link::default());
            machine.set_round_time(ROUND_TIME_DEFAULT);
            machine.set_wall_clock_error_ms(0);
            machines.iter().for_each(|peer| machine.set_unreachable(*peer, false));
            machine.processes().into_iter().for_each(Process::resume);
        }
        for store in self.buckets().stores() {
            store.set_faults(S3Faults::default());
        }
        for server in self.servers_and_nodes() {
            server.set_disk_latency_max(None);
            server.set_free_disk_bytes(None);
            server.start();
        }
        let ended_at = os::now();
        sleep(RECOVERY_TIME_MIN).await;
        self.wait_until("recovered", async || {
            self.check_servers().await?;
            let status = self.status().await;
            if os::now() > ended_at + ABANDON_DELAY {
                self.abandon_nodes_without_disk(&status).await;
            }
            self.check_nodes(&status)
        })
        .await;
        if let Some(second) = self.second_bucket() {
            self.wait_until("got its second bucket", async || second.check_operator_is_done())
                .await;
        }
        self.0.site.healed_at.set(Some(os::now()));
    }

    /// Waits until the cluster has the wanted number of data nodes, and each placement group is
    /// where it belongs. Fails the run if that takes too long. Dirty data that can't be flushed may
    /// keep a node from leaving.
    pub async fn wait_until_settled(&self) {
        self.wait_until("settled", async || {
            self.check_servers().await?;
            let status = self.status().await;
            self.check_nodes(&status)?;
            let (wanted, groups) = (status.desired_nodes as usize, status.groups);
            let states = Vec::from_iter(status.map.nodes.iter().map(|node| (node.id, node.state)));
            if states.len() != wanted || states.iter().any(|(_, s)| *s != NodeState::Active) {
                return Err(format!("{wanted} nodes are wanted, and there are {states:?}"));
            }
            let is_moving = !status.moves.is_empty() || status.misplaced_pgs > 0;
            let lacks_copies = wanted >= status.replicas.into() && groups.degraded > 0;
            if is_moving || lacks_copies || groups.syncing > 0 || wanted > 0 && groups.unheld > 0 {
                let (moves, misplaced) = (&status.moves, status.misplaced_pgs);
                return Err(format!("{groups:?}; {misplaced} are misplaced; {moves:?} move"));
            }
            Ok(())
        })
        .await;
    }

    /// Repeats `check` until it passes. After [`RECOVERY_TIME_MAX`], fails the run with its error.
    pub(super) async fn wait_until(&self, what: &str, check: impl AsyncFn() -> Result<(), String>) {
        let mut last_error = "no metadata leader replies".to_owned();
        let checks = async {
            while let Err(error) = check().await {
                last_error = error;
                sleep(RECOVERY_POLL_INTERVAL).await;
            }
        };
        match timeout(RECOVERY_TIME_MAX, checks).await {
            Ok(()) => tracing::info!("the cluster has {what}"),
            Err(_) => {
                os::fail(format!(
                    "the cluster hasn't {what} in {RECOVERY_TIME_MAX:?}: {last_error}"
                ));
            }
        }
    }

    /// Checks that all servers run, and that each shard has all its voters, with the newest log.
    pub(super) async fn check_servers(&self) -> Result<(), String> {
        if let Some(server) = self.servers_and_nodes().iter().find(|s| !s.is_running()) {
            return Err(format!("{} doesn't run", server.name()));
        }
        let plan = self.plan();
        let wanted = if plan.voters == 0 { plan.servers as usize } else { plan.voters.into() };
        for shard in 0..plan.shards {
            let reply = self.admin_of_shard(shard, AdminCall::Voters).await;
            let is_complete = matches!(&reply, Ok(AdminReply::Voters(voters))
            if voters.len() == wanted && voters.iter().all(|voter| {
                voter.role != VoterRole::Learner && voter.lag.is_some_and(|n| n < VOTER_LAG_MAX)
            }));
            if !is_complete {
                return Err(format!("the voters of shard {shard} are {reply:?}"));
            }
        }
        Ok(())
    }

    /// Checks that the leader hears each data node, and that no placement group waits for one.
    fn check_nodes(&self, status: &ClusterStatus) -> Result<(), String> {
        if let Some(node) = status.cut_off.iter().find(|node| !node.waiting.is_empty()) {
            return Err(format!("placement groups wait: {node:?}"));
        }
        let lost = self.0.nodes_without_disk.borrow();
        if let Some(id) = lost.iter().find(|id| status.map.pgs_of_node(**id).next().is_some()) {
            return Err(format!("node {id} has lost its disk, and still has placement groups"));
        }
        let is_heard = |id: &NodeId| {
            status.cut_off.iter().all(|node| node.node != *id)
                && status.nodes.iter().any(|n| n.node == *id && n.heartbeat_age_ms.is_some())
        };
        let is_silent = |node: &Server| !status.nodes_named(node.name()).iter().any(is_heard);
        match self.nodes().into_iter().find(is_silent) {
            Some(node) => Err(format!("the leader doesn't hear {}", node.name())),
            None => Ok(()),
        }
    }

    async fn abandon_nodes_without_disk(&self, status: &ClusterStatus) {
        for node in status.cut_off.iter().filter(|node| !node.waiting.is_empty()) {
            if self.0.nodes_without_disk.borrow().contains(&node.node) {
                let first = &self.0.first_abandoned_at;
                first.set(first.get().or(Some(os::now())));
                let reply = self.admin(AdminCall::Abandon { node: node.node, yes: true }).await;
                tracing::info!("the operator gives up node {}: {reply:?}", node.node);
                if let Ok(AdminReply::Abandoned(report)) = &reply {
                    self.0.restored_paths.borrow_mut().extend(report.restored_paths.clone());
                }
                os::count("nodes given up", reply.is_ok().into());
            }
        }
    }
}
