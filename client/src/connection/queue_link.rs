//! Carries the requests of [the queue](crate::queue) to the leader and to the data nodes.

use crate::Result;
use crate::base::error::ClientError;
use crate::connection::change::MutationSendOptions;
use crate::connection::cluster::ClusterClientState;
use crate::connection::grant::{CachedAccessGrant, TransferredFile};
use crate::connection::transfer::write_chunk_range;
use crate::queue::delegations::StagedBytes;
use crate::queue::{ClusterLink, QueueRequest, SharedQueue, StagedWriteInFlight};
use ebb_dataplane_protocol::{ClusterMap, InodeId, SessionId, SignedGrant};
use ebb_metaplane_protocol::OpReply;
use ebb_rpc::awake::Instant;
use futures::future::BoxFuture;
use std::sync::Arc;

impl ClusterLink for ClusterClientState {
    fn shared_queue(&self) -> &SharedQueue {
        &self.shared_queue
    }

    fn session_id(&self) -> SessionId {
        self.session.id_and_epoch().0
    }

    fn is_session_closed(&self) -> bool {
        self.session.is_closed()
    }

    fn shard_count(&self) -> u8 {
        self.meta_client.shard_count()
    }

    fn new_call_deadline(&self) -> Instant {
        ClusterClientState::new_call_deadline(self)
    }

    fn postponed(&self, deadline: Instant) -> Instant {
        ClusterClientState::postponed(self, deadline)
    }

    fn record_batch_success(&self, began_at: Instant) {
        self.metadata_progress.record_success(began_at);
    }

    fn acknowledged_write_bytes(&self) -> u64 {
        self.request_counters.data_node_writes.snapshot().bytes
    }

    fn cluster_map(&self) -> Arc<ClusterMap> {
        self.cluster_map_cache.get()
    }

    fn refresh_cluster_map(&self) -> BoxFuture<'_, Result<Arc<ClusterMap>>> {
        self.fetch_map_newer_than(self.cluster_map().version)
    }

    fn send_to_leader<'a>(
        &'a self,
        request: &'a mut QueueRequest<'_>,
    ) -> BoxFuture<'a, Result<(OpReply, u64)>> {
        let how = MutationSendOptions::new(None, self.new_call_deadline());
        self.retry_mutation_until_final_reply(
            &mut request.sequence_guard,
            request.op,
            how,
            &mut request.cache_invalidations,
            &mut request.unanswered_attempt,
        )
    }

    fn begin_staged_write(
        &self,
        grant: SignedGrant,
        session_epoch: u64,
        file: &StagedBytes,
    ) -> Result<StagedWriteInFlight<'_>> {
        let grant = Arc::new(CachedAccessGrant::new(grant, session_epoch)?);
        let attempt = StagedAttempt { cluster: self, grant, is_in_job_dir: file.is_in_job_dir };
        let inode = attempt.inode_id();
        let data = file.data.clone();
        let acknowledged = Box::pin(async move {
            let sequence_guard = self.data_request_sequences.allocate();
            let (sequence, timeout) = (sequence_guard.request_sequence(), self.config.call_timeout);
            write_chunk_range(&attempt, 0, data, sequence, timeout).await.map_err(|e| e.error)
        });
        Ok(StagedWriteInFlight { inode, acknowledged })
    }
}

/// One attempt to write a staged file. It ends when its only grant is refused.
struct StagedAttempt<'a> {
    cluster: &'a ClusterClientState,
    grant: Arc<CachedAccessGrant>,
    is_in_job_dir: bool,
}

impl TransferredFile for StagedAttempt<'_> {
    fn cluster(&self) -> &ClusterClientState {
        self.cluster
    }

    fn inode_id(&self) -> InodeId {
        self.grant.decoded_grant.inode
    }

    fn is_in_job_dir(&self) -> bool {
        self.is_in_job_dir
    }

    fn last_no_space_at(&self) -> Option<std::time::Instant> {
        None
    }

    async fn grant(
        &self,
        _: Option<u64>,
        refused: Option<&Arc<CachedAccessGrant>>,
        _: Instant,
    ) -> Result<Arc<CachedAccessGrant>> {
        let is_current = self.grant.session_epoch == self.cluster.session.id_and_epoch().1;
        match is_current && refused.is_none() {
            true => Ok(Arc::clone(&self.grant)),
            false => Err(ClientError::Metadata("the grant of a staged file has ended".into())),
        }
    }

    async fn current_read_grant(&self, _: Instant) -> Result<Arc<CachedAccessGrant>> {
        Err(ClientError::BadHandle)
    }
}
