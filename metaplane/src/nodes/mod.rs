//! The leader's work with the data nodes: their liveness, the members of groups, seals and notices.
//! Nothing here calls S3. All calls to nodes go through the connections of `cores.rs`.
//!
//! When a node stops sending heartbeats:
//!
//! 1. `liveness.rs` finds that its lease has ended: the node is *cut off*.
//! 2. `members.rs` plans a step for each of its groups, and `move_queue.rs` tracks the running
//!    steps.
//! 3. If the group has an in-sync backup, `replicas.rs` makes that the primary.
//! 4. Otherwise, if S3 has all of the group's data, `replacement.rs` gives the group to another
//!    node. (If the old primary is alive, `windows.rs` moves its record of applied writes, too.)
//! 5. Otherwise the group waits, until the node returns or `abandon.rs` gives its data up.
//!
//! For a flush, `seal.rs` ends a generation at the primaries, and `notices.rs` tells them the
//! outcome. `tally.rs` sums the counters that heartbeats bring.

pub(crate) mod abandon;
pub(crate) mod cores;
pub(crate) mod liveness;
pub(crate) mod members;
pub(crate) mod move_queue;
pub(crate) mod notices;
pub(crate) mod replacement;
pub(crate) mod replicas;
pub(crate) mod seal;
pub(crate) mod tally;
pub(crate) mod windows;

use crate::base::{Base, again};
use cores::CoreConnections;
use ebb_dataplane_protocol::control::{Control, ControlReply, PgDirtyState};
use ebb_dataplane_protocol::{ClusterMap, CoreRef, PgId};
use ebb_metaplane_protocol::FsResult;
use ebb_rpc::Identity;
use liveness::Liveness;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The timeout of a control call from the leader to a data node's core.
const CORE_CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The leader's access to the data nodes: their liveness and counters, and the connections to their
/// cores.
pub(crate) struct Nodes {
    base: Arc<Base>,
    pub(crate) cores: CoreConnections,
    pub(crate) liveness: Liveness,
    pub(crate) cluster_counters: tally::ClusterCounters,
    /// Set when a client or a flush needs a placement group that has no data node. The controller
    /// then starts nodes.
    pub(crate) is_node_start_requested: AtomicBool,
    pub(crate) group_moves: move_queue::PgMoveTracker,
}

impl std::ops::Deref for Nodes {
    type Target = Base;

    fn deref(&self) -> &Base {
        &self.base
    }
}

impl Nodes {
    pub(crate) fn new(base: Arc<Base>, identity: Identity) -> Self {
        let (liveness, tally, wake_wanted, group_moves) = Default::default();
        let cores = CoreConnections::new(identity);
        Self {
            base,
            cores,
            liveness,
            cluster_counters: tally,
            is_node_start_requested: wake_wanted,
            group_moves,
        }
    }

    /// Whether data nodes must be started because a client needs one. The request is cleared once
    /// every placement group has a member.
    pub(crate) fn should_start_nodes(&self, map: &ClusterMap) -> bool {
        let unheld = map.groups().any(|(_, g)| g.members.is_empty());
        self.is_node_start_requested.fetch_and(unheld, Ordering::AcqRel) && unheld
    }

    /// Sends a control request to a core, and waits until the core has carried it out. Any failure
    /// becomes `FsError::Again`.
    pub(crate) async fn send_control(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        request: &Control,
    ) -> FsResult<()> {
        self.cores
            .call_expecting_done(map, core, request, CORE_CALL_TIMEOUT)
            .await
            .map_err(|e| again(&e.to_string()))
    }

    /// Asks a core for the dirty data and the pins that it holds for a placement group.
    pub(crate) async fn query_pg_holding(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        pg: PgId,
    ) -> FsResult<PgDirtyState> {
        let reply = self.cores.call(map, core, &Control::PgStatus(pg), CORE_CALL_TIMEOUT).await;
        match reply.map_err(|e| again(&e.to_string()))? {
            ControlReply::Pg(holding) => Ok(holding),
            other => Err(again(&cores::unexpected_reply(core, &other).to_string())),
        }
    }
}
