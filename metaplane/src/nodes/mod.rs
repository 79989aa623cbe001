//! The metadata leader's work with the data nodes: tracks their liveness, changes the members of
//! placement groups, and sends them requests about flushes. Nothing here calls S3. All calls to
//! nodes go through the connections of `cores.rs`.
//!
//! When a node stops sending heartbeats:
//!
//! 1. `liveness.rs` finds that the node's lease has ended.
//! 2. `planner.rs` places the groups on the remaining nodes. `members.rs` plans a membership change
//!    for each of the node's placement groups, and `move_queue.rs` tracks the running changes.
//!    `placement.rs` gathers the input of these plans.
//! 3. If the group has an in-sync backup, `replicas.rs` promotes that backup to primary.
//! 4. Otherwise, if S3 has all of the group's data, `replacement.rs` gives the group to another
//!    node.
//! 5. Otherwise the group waits, until the node returns or its data is given up: that of jobs by
//!    `abandon.rs`, and the rest by an operator (`flush/abandon.rs`).
//!
//! When a live primary is replaced, `windows.rs` copies the entries by which retried writes are
//! recognised to the new primary. `bucket_reach.rs` keeps the primary roles away from a node that
//! is cut off from S3.
//!
//! Before a flush to S3, `seal.rs` makes the primaries freeze the version of the file that is
//! uploaded. Afterwards `notices.rs` tells the primaries the outcome. `tally.rs` sums the counters
//! that heartbeats bring, and `cache_reports.rs` keeps what they say of cached data. `grants.rs`
//! revokes write grants.

pub(crate) mod abandon;
pub(crate) mod bucket_reach;
mod cache_reports;
pub(crate) mod cores;
mod grants;
pub(crate) mod liveness;
pub(crate) mod members;
pub(crate) mod move_queue;
pub(crate) mod notices;
pub(crate) mod placement;
pub(crate) mod planner;
pub(crate) mod replacement;
pub(crate) mod replicas;
pub(crate) mod seal;
pub(crate) mod tally;
pub(crate) mod windows;

use crate::base::{ShardContext, retry_later_error};
use bucket_reach::BucketReachTracker;
use cores::CoreConnections;
use ebb_dataplane_protocol::control::{ControlReply, ControlRequest, PgDirtyState};
use ebb_dataplane_protocol::{ClusterMap, CoreRef, PgId, WrongReply};
use ebb_metaplane_protocol::FsResult;
use ebb_rpc::CallerIdentity;
use ebb_rpc::Mutex;
use liveness::DataNodeLiveness;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The default timeout of a control call from the leader to a data node's core.
const CONTROL_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The leader's access to the data nodes: their liveness and counters, and the connections to their
/// cores.
pub(crate) struct DataNodeManager {
    shard_context: Arc<ShardContext>,
    pub(crate) core_connections: CoreConnections,
    pub(crate) liveness: DataNodeLiveness,
    pub(crate) cluster_counters: tally::ClusterCounters,
    /// Set when a client or a flush needs a placement group that has no data node. The controller
    /// then starts nodes.
    pub(crate) is_node_start_requested: AtomicBool,
    pub(crate) pg_migrations: Mutex<move_queue::PgMigrationState>,
    pub(crate) bucket_reach: Mutex<BucketReachTracker>,
}

impl std::ops::Deref for DataNodeManager {
    type Target = ShardContext;

    fn deref(&self) -> &ShardContext {
        &self.shard_context
    }
}

impl DataNodeManager {
    pub(crate) fn new(shard_context: Arc<ShardContext>, identity: CallerIdentity) -> Self {
        Self {
            shard_context,
            core_connections: CoreConnections::new(identity),
            liveness: Default::default(),
            cluster_counters: Default::default(),
            is_node_start_requested: Default::default(),
            pg_migrations: Default::default(),
            bucket_reach: Default::default(),
        }
    }

    /// Takes in what the latest heartbeats say about the first bucket.
    pub(crate) fn update_bucket_reach(&self, map: &ClusterMap) {
        let lease = Duration::from_millis(self.config.timings.lease_ms);
        let reports = self.liveness.bucket_reach_by_node(lease);
        let is_in_cluster = |node| map.node(node).is_some();
        for node in
            self.bucket_reach.lock().update(&reports, is_in_cluster, &map.pgs, Instant::now())
        {
            tracing::warn!(%node, "a node is cut off from S3: in-sync backups take its groups");
        }
    }

    /// Whether data nodes must be started because a client needs one. The request is cleared once
    /// every placement group has a member.
    pub(crate) fn should_start_nodes(&self, map: &ClusterMap) -> bool {
        let unheld = map.pgs_in_use().any(|(_, g)| g.members.is_empty());
        self.is_node_start_requested.fetch_and(unheld, Ordering::AcqRel) && unheld
    }

    /// Sends a control request to a core, and waits until the core has carried it out. Any failure
    /// becomes `FsError::Again`.
    pub(crate) async fn send_control_request(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        request: &ControlRequest,
    ) -> FsResult<()> {
        self.call_core(map, core, request, ControlReply::into_done).await
    }

    /// Asks a data node core what it holds for a placement group: dirty data, and blocks that are
    /// kept unchanged (pinned) for a flush to S3.
    pub(crate) async fn query_pg_dirty_state(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        pg: PgId,
    ) -> FsResult<PgDirtyState> {
        self.call_core(map, core, &ControlRequest::PgStatus(pg), ControlReply::into_pg).await
    }

    /// Returns a core's reply to a control request. Any failure becomes `FsError::Again`.
    async fn call_core<T>(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        request: &ControlRequest,
        accessor: fn(ControlReply) -> Result<T, WrongReply>,
    ) -> FsResult<T> {
        let call =
            self.core_connections.call(map, core, request, CONTROL_REQUEST_TIMEOUT, accessor);
        call.await.map_err(|e| retry_later_error(&e.to_string()))
    }
}
