//! What the queue needs of the client's connection to the cluster.
//!
//! The connection owns the queue, and makes its own requests wait for it. So the queue can't import
//! the connection. `connection/queue_link.rs` implements this trait instead.

use crate::Result;
use crate::journal::sequence::UnansweredRequestGuard;
use crate::metadata_cache::own_changes::MutationCacheInvalidations;
use crate::queue::delegations::StagedBytes;
use crate::queue::state::SharedQueue;
use ebb_dataplane_protocol::{ClusterMap, Generation, InodeId, RequestId, SessionId, SignedGrant};
use ebb_metaplane_protocol::{Op, OpReply};
use ebb_rpc::awake::Instant;
use futures::future::BoxFuture;
use std::sync::Arc;

/// A request of the queue to the leader, with all that must stay the same over its attempts.
pub(crate) struct QueueRequest<'a> {
    pub(crate) op: &'a Op,
    pub(crate) cache_invalidations: MutationCacheInvalidations,
    /// The request's sequence number, from its first attempt on.
    pub(crate) sequence_guard: Option<UnansweredRequestGuard>,
    /// Set if an attempt got no reply, and so may have been applied.
    pub(crate) unanswered_attempt: Option<RequestId>,
}

/// The write of one staged file to its data node.
pub(crate) struct StagedWriteInFlight<'a> {
    /// The inode that the grant names: the file itself, or its replacement (R253).
    pub(crate) inode: InodeId,
    /// Sends the bytes. Returns the generation under which the node has stored them.
    pub(crate) acknowledged: BoxFuture<'a, Result<Generation>>,
}

/// The session, the leader and the data nodes, as the queue sees them.
pub(crate) trait ClusterLink: Send + Sync {
    /// The queue that this connection owns.
    fn shared_queue(&self) -> &SharedQueue;

    fn session_id(&self) -> SessionId;

    fn is_session_closed(&self) -> bool;

    fn shard_count(&self) -> u8;

    /// The deadline of a call that begins now.
    fn new_call_deadline(&self) -> Instant;

    /// The time limit of the call whose first deadline was `deadline` (R264).
    fn postponed(&self, deadline: Instant) -> Instant;

    /// Records the success of a batch that began at `began_at`, which postpones younger calls.
    fn record_batch_success(&self, began_at: Instant);

    /// The bytes of all writes of this client that data nodes have acknowledged.
    fn acknowledged_write_bytes(&self) -> u64;

    /// The last cluster map that this client has seen.
    fn cluster_map(&self) -> Arc<ClusterMap>;

    /// Asks the leader for a newer cluster map.
    fn refresh_cluster_map(&self) -> BoxFuture<'_, Result<Arc<ClusterMap>>>;

    /// Sends `request` to the leader, with retries for the time of one call. Returns the reply, and
    /// the epoch of the session that got it.
    fn send_to_leader<'a>(
        &'a self,
        request: &'a mut QueueRequest<'_>,
    ) -> BoxFuture<'a, Result<(OpReply, u64)>>;

    /// Begins to write `file` under `grant`, which the session with this epoch got. The write fails
    /// when that grant is refused.
    fn begin_staged_write(
        &self,
        grant: SignedGrant,
        session_epoch: u64,
        file: &StagedBytes,
    ) -> Result<StagedWriteInFlight<'_>>;
}
