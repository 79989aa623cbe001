//! The service that runs one metadata shard in this process. It is built in layers, and each layer
//! calls only the layers listed after it:
//!
//! ```text
//! MetadataShardService          answers requests; runs the loops that need several layers
//! AdminServices      admin/     fsck, dump, warm, shutdown, buckets, requested flushes
//! ClusterServices    cluster/   network, handover, seating, zones, upgrade  (these two are
//! UserServices       users/     tokens, limits, the user table, the bill     one layer)
//! ClientServices     clients/   sessions, delegations, lookups, unlinked files
//! Flusher            flush/     uploads, moves and deletes S3 objects
//! Prefetcher         prefetch/  fetches what clients will probably need
//! BucketManager      bucket/    talks to S3                                 (these two are
//! DataNodeManager    nodes/     talks to the data nodes                      one layer)
//! ShardContext       base.rs    has the Raft voter, counters, and clients for other shards
//! ```
//!
//! The four `…Services` only group types. Each of those types owns its state, and its constructor
//! lists all that it may call. None of them can reach the service.
//!
//! The methods of [`MetadataShardService`] are in `server/`, `leader/` and `shards/`. Add one only
//! if it dispatches a request, or needs most layers. `transactions.rs` tracks the running renames
//! between shards.

mod transactions;

use crate::admin::AdminServices;
use crate::base::ShardContext;
use crate::bucket::BucketManager;
use crate::clients::ClientServices;
use crate::cluster::ClusterServices;
use crate::flush::Flusher;
use crate::nodes::DataNodeManager;
use crate::prefetch::Prefetcher;
use crate::users::UserServices;
use ebb_dataplane_protocol::{Sequence, SessionId};
use ebb_metaplane_protocol::FsResult;
use ebb_namespace::StateReader;
use ebb_rpc::Mutex;
use std::sync::Arc;

/// Serves one metadata shard in this process. Holds its layers, and the state of its own methods.
pub(crate) struct MetadataShardService {
    pub(crate) shard_context: Arc<ShardContext>,
    pub(crate) bucket_manager: Arc<BucketManager>,
    pub(crate) nodes: Arc<DataNodeManager>,
    pub(crate) flusher: Arc<Flusher>,
    pub(crate) prefetcher: Arc<Prefetcher>,
    pub(crate) clients: ClientServices,
    pub(crate) users: UserServices,
    pub(crate) cluster: ClusterServices,
    pub(crate) admin: AdminServices,
    /// Limits the number of clients' commands that are proposed to Raft and not yet applied. Each
    /// such command holds one permit, except large commands, which the voter limits by bytes.
    pub(crate) command_permits: tokio::sync::Semaphore,
    /// The Raft term in which this voter answers data nodes' heartbeats, or 0. A new leader does so
    /// before it serves anything else (R185).
    pub(crate) term_open_to_heartbeats: std::sync::atomic::AtomicU64,
    /// When this process stalls, the leader extends all jobs' time limits by the length of the
    /// stall. This is the total stall time that is already compensated in that way.
    pub(crate) compensated_leader_stall_time: tokio::sync::Mutex<std::time::Duration>,
    /// The controller's warnings for operators.
    pub(crate) controller_warnings: Mutex<Vec<String>>,
    pub(crate) rpc_counters: Arc<ebb_rpc::server::RpcServerCounters>,
    pub(crate) running_cross_shard_renames: transactions::RunningCrossShardRenames,
}

/// The counter `lingering_files` stops at this many files of one metadata shard.
const COUNTED_LINGERING_FILES_MAX: usize = 1_000;

impl MetadataShardService {
    /// Name and value of each counter of this metadata shard. The status adds up those of all
    /// shards. The counts of pending work come from `state`, because work turns from one kind into
    /// another: a later read could miss it.
    pub(crate) fn counters(&self, state: StateReader<'_>) -> FsResult<Vec<(String, u64)>> {
        let mut all = self.event_counters.names_and_values();
        all.push(("leases_evicted".to_owned(), self.voter.leases().eviction_count()));
        all.extend(self.prefetcher.totals().to_counters());
        let counts = state.namespace_status()?;
        // These unlinked files are kept because a client may have them open under a lease.
        let lingering = state.unlinked_leased_files(None, COUNTED_LINGERING_FILES_MAX)?;
        let pending = [
            ("notices_pending", counts.notifications_to_primaries_count),
            ("lingering_files", lingering.len() as u64),
            ("moves_pending", counts.pending_dir_rename_count),
            ("shards_with_messages", state.has_pending_cross_shard_work().into()),
            // A session counts in each shard that it has used. It ends in the first shard, and
            // keeps its open files in the others for about a second more.
            ("shard_sessions", counts.session_count),
        ];
        all.extend(pending.map(|(name, count)| (name.to_owned(), count)));
        Ok(all)
    }
}

impl std::ops::Deref for MetadataShardService {
    type Target = ShardContext;

    fn deref(&self) -> &ShardContext {
        &self.shard_context
    }
}

/// Identifies a client's mutation. A retry has the same id, by which the state machine applies the
/// mutation only once (invariant I7).
#[derive(Clone, Copy, Debug)]
pub(crate) struct MutationRequestId {
    pub(crate) session: SessionId,
    pub(crate) request_sequence: Sequence,
    pub(crate) lowest_unanswered_sequence: Sequence,
}
