//! Finds out who runs which program, and raises the cluster version
//! (docs/change/PROTOCOL-VERSIONS.md, V5). The leader raises it when an operator asks, or when all
//! servers have supported the next version for an hour.

use crate::base::{ShardContext, StopSignal};
use crate::clients::sessions::Sessions;
use crate::nodes::DataNodeManager;
use ebb_dataplane_protocol::ProtocolVersion;
use ebb_metaplane_protocol::admin::{VoterRole, VoterStatus};
use ebb_metaplane_protocol::upgrade::{
    LISTED_OLDER_CLIENTS_MAX, ServerId, ServerProgram, UpgradeCall, UpgradeStatus,
};
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use ebb_rpc::Mutex;
use ebb_rpc::awake::Instant;
use ebb_voter::membership::can_take_over_leadership;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Pause between two checks of the servers' programs, while this program is newer than the cluster.
const UPGRADE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Since when this leader has seen that all servers support the next protocol version. A new leader
/// counts from its own start, because it can't know whether a server was rolled back before.
#[derive(Debug, Default)]
struct UpgradeTimer(Mutex<Option<Instant>>);

impl UpgradeTimer {
    /// Starts or continues the timer, or else resets it.
    fn set_running(&self, is_running: bool) {
        let mut since = self.0.lock();
        *since = is_running.then(|| since.unwrap_or_else(Instant::now));
    }

    fn elapsed(&self) -> Duration {
        let since = *self.0.lock();
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

/// Merges the views that the shards' leaders have of the metadata servers. If the views differ, the
/// older program counts, and an unknown program is the oldest.
fn merge_voters(voters: impl Iterator<Item = VoterStatus>) -> Vec<ServerProgram> {
    let mut servers = BTreeMap::new();
    for voter in voters {
        let is_up = voter.role == VoterRole::Leader || can_take_over_leadership(&voter);
        let seen =
            ServerProgram { server: ServerId::Meta(voter.id), program: voter.program, is_up };
        let merged: &mut ServerProgram = servers.entry(voter.id).or_insert_with(|| seen.clone());
        let newest = |s: &ServerProgram| s.program.as_ref().map(|p| p.versions.newest);
        if newest(&seen) < newest(merged) {
            merged.program = seen.program;
        }
        merged.is_up &= is_up;
    }
    servers.into_values().collect()
}

/// Reports and finishes an upgrade of the cluster.
pub(crate) struct Upgrade {
    context: Arc<ShardContext>,
    nodes: Arc<DataNodeManager>,
    sessions: Arc<Sessions>,
    timer: UpgradeTimer,
}

impl Upgrade {
    pub(crate) fn new(
        context: &Arc<ShardContext>,
        nodes: &Arc<DataNodeManager>,
        sessions: &Arc<Sessions>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            nodes: Arc::clone(nodes),
            sessions: Arc::clone(sessions),
            timer: UpgradeTimer::default(),
        }
    }

    /// Builds the status from this shard's state, and from the `voters` of all shards.
    pub(crate) fn upgrade_status(
        &self,
        voters: impl Iterator<Item = VoterStatus>,
    ) -> FsResult<UpgradeStatus> {
        let mut status = UpgradeStatus { servers: merge_voters(voters), ..Default::default() };
        let older = self.sessions.renewals.lock_older_clients();
        let listed = Vec::from_iter(older.iter().take(LISTED_OLDER_CLIENTS_MAX).copied());
        status.older_client_count = older.len() as u64;
        drop(older);
        let lease = Duration::from_millis(self.context.config.timings.lease_ms);
        self.context.read_state(|r| {
            (status.cluster_version, status.is_held) = (r.cluster_version(), r.is_upgrade_held()?);
            for node in &self.context.cluster_map_in(r)?.nodes {
                status.servers.push(ServerProgram {
                    server: ServerId::Node(node.id),
                    program: r.node_process(node.id)?.map(|process| process.program),
                    is_up: self.nodes.liveness.has_heartbeat_within(node.id, lease),
                });
            }
            for session in listed {
                match r.session_client_info(session)? {
                    Some((_, label, _)) => status.older_clients.push(label),
                    None => status.older_client_count -= 1,
                }
            }
            Ok(())
        })?;
        let elapsed_ms = self.timer.elapsed().as_millis() as u64;
        let left_ms =
            self.context.config.timings.finish_upgrade_after_ms.saturating_sub(elapsed_ms);
        status.finishes_in_ms =
            status.possible_version().filter(|_| !status.is_held).map(|_| left_ms);
        Ok(status)
    }

    /// Raises the first shard's cluster version. The other shards learn it from their next poll,
    /// and nodes and clients from their next reply.
    async fn raise_cluster_version(&self, version: ProtocolVersion) -> FsResult<()> {
        self.context.voter.raise_cluster_version(version).await?;
        tracing::info!(%version, "the upgrade is finished: the cluster version has risen");
        // The bucket's owner object names the version, too.
        self.context.loop_wakeups.bucket_ownership_check_due.notify_one();
        Ok(())
    }

    /// The loop of the first shard's leader. It ends when the cluster has this program's version.
    pub(crate) async fn run_upgrade_timer(&self, stop: StopSignal) {
        self.timer.set_running(false);
        while self.context.voter.cluster_version() < ProtocolVersion::NEWEST
            && !stop.is_stopped_after_sleep(UPGRADE_CHECK_INTERVAL).await
        {
            if let Err(error) = self.finish_upgrade_if_due().await {
                tracing::debug!(%error, "checking the servers' programs failed");
            }
        }
    }

    async fn finish_upgrade_if_due(&self) -> FsResult<()> {
        let recorded = self.context.voter.recorded_cluster_version();
        if recorded > self.context.voter.cluster_version() {
            // A leader has begun the raise, and died. The voters' directories already refuse the
            // previous release, so there is no way back.
            return self.raise_cluster_version(recorded).await;
        }
        let status =
            self.upgrade_status(self.context.voters_by_shard().await?.into_iter().flatten())?;
        self.timer.set_running(status.possible_version().is_some());
        match status.possible_version().filter(|_| status.finishes_in_ms == Some(0)) {
            Some(version) => self.raise_cluster_version(version).await,
            None => Ok(()),
        }
    }

    /// Answers `ebb upgrade hold` and `ebb upgrade finish`.
    pub(crate) async fn handle_upgrade_call(&self, call: UpgradeCall) -> FsResult<()> {
        if !self.context.shard.is_first_shard() {
            return Err(self.context.shard.redirect_error(0));
        }
        if call == UpgradeCall::Finish {
            let voters = self.context.voters_by_shard().await?;
            let status = self.upgrade_status(voters.into_iter().flatten())?;
            if let Some(waits) = status.describe_servers_to_upgrade() {
                return Err(FsError::Invalid(format!("nothing was changed, because {waits}")));
            }
            if let Some(version) = status.possible_version() {
                self.raise_cluster_version(version).await?;
            }
        }
        self.context
            .submit_server_command(Command::HoldUpgrade(call == UpgradeCall::Hold))
            .await
            .map(drop)
    }
}
