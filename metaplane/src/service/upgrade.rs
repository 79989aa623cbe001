//! Finds out who runs which program, and raises the cluster version
//! (docs/change/PROTOCOL-VERSIONS.md, V5). `leader/upgrade.rs` and `server/upgrade.rs` decide when.

use super::MetadataShardService;
use crate::base::fs_error;
use ebb_dataplane_protocol::ProtocolVersion;
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::admin::{VoterRole, VoterStatus};
use ebb_metaplane_protocol::upgrade::{
    LISTED_OLDER_CLIENTS_MAX, ServerId, ServerProgram, UpgradeStatus,
};
use ebb_rpc::awake::Instant;
use ebb_voter::membership::can_take_over_leadership;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Since when this leader has seen that all servers support the next protocol version. A new leader
/// counts from its own start, because it can't know whether a server was rolled back before.
#[derive(Debug, Default)]
pub(crate) struct UpgradeTimer(Mutex<Option<Instant>>);

impl UpgradeTimer {
    /// Starts or continues the timer, or else resets it.
    pub(crate) fn set_running(&self, is_running: bool) {
        let mut since = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *since = is_running.then(|| since.unwrap_or_else(Instant::now));
    }

    fn elapsed(&self) -> Duration {
        let since = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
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

impl MetadataShardService {
    /// Builds the status from this shard's state, and from the `voters` of all shards.
    pub(crate) fn upgrade_status(
        &self,
        voters: impl Iterator<Item = VoterStatus>,
    ) -> FsResult<UpgradeStatus> {
        let mut status = UpgradeStatus { servers: merge_voters(voters), ..Default::default() };
        let older = self.clients.sessions.renewals.lock_older_clients();
        let listed = Vec::from_iter(older.iter().take(LISTED_OLDER_CLIENTS_MAX).copied());
        status.older_client_count = older.len() as u64;
        drop(older);
        let lease = Duration::from_millis(self.config.timings.lease_ms);
        let read = self.voter.read_local_state(|_, r| -> FsResult<()> {
            (status.cluster_version, status.is_held) = (r.cluster_version(), r.is_upgrade_held()?);
            for node in &self.cluster_map_in(r)?.nodes {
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
        });
        read.map_err(fs_error)??;
        let elapsed_ms = self.upgrade_timer.elapsed().as_millis() as u64;
        let left_ms = self.config.timings.finish_upgrade_after_ms.saturating_sub(elapsed_ms);
        status.finishes_in_ms =
            status.possible_version().filter(|_| !status.is_held).map(|_| left_ms);
        Ok(status)
    }

    /// Raises the first shard's cluster version. The other shards learn it from their next poll,
    /// and nodes and clients from their next reply.
    pub(crate) async fn raise_cluster_version(&self, version: ProtocolVersion) -> FsResult<()> {
        self.voter.raise_cluster_version(version).await.map_err(fs_error)?;
        tracing::info!(%version, "the upgrade is finished: the cluster version has risen");
        // The bucket's owner object names the version, too.
        self.loop_wakeups.bucket_ownership_check_due.notify_one();
        Ok(())
    }
}
