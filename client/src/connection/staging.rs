//! Sends a change batch with its staged files, in three steps: one request for their grants, their
//! writes to the data nodes, and then the batch (docs/change/PROTOCOL-CLIENTS.md, R252).
//!
//! Programs have already closed these files, so nothing here gives up. A file whose write fails is
//! staged again, which also discards what the failed write may have left.

use crate::Result;
use crate::base::error::ClientError;
use crate::connection::cluster::ClusterClientState;
use crate::connection::grant::{CachedAccessGrant, TransferredFile};
use crate::connection::sender::BATCH_RETRY_DELAY;
use crate::connection::transfer::write_chunk_range;
use crate::delegated::{QueuedContentKind, StagedBytes};
use ebb_dataplane_protocol::{ChunkIndex, InlineData, InodeId, SignedGrant};
use ebb_metaplane_protocol::batch::{BatchReply, ChangeBatch};
use ebb_metaplane_protocol::staging::{STAGED_FILE_BYTES_MAX, StageRequest, StagedWrite};
use ebb_metaplane_protocol::{Op, OpReply};
use ebb_rpc::awake::Instant;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The bytes of a batch's staged files, by the inode id that the client has chosen.
pub(crate) type StagedFiles = BTreeMap<InodeId, StagedBytes>;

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

impl ClusterClientState {
    /// Chooses how the queue carries the `size` bytes of a new file. `None`: it shouldn't, because
    /// the file is too large, or the queue would have to wait for data nodes (R254).
    ///
    /// `inode` is the file, or its directory if the file has no id yet.
    pub(crate) fn choose_content_kind(
        &self,
        inode: InodeId,
        size: u64,
    ) -> Option<QueuedContentKind> {
        if size <= InlineData::BYTES_MAX as u64 {
            return Some(QueuedContentKind::Inline);
        }
        let map = self.cluster_map_cache.get();
        let has_primary =
            map.pg_of(inode, ChunkIndex(0)).is_some_and(|(_, group)| group.primary().is_some());
        let are_nodes_ready = !self.lock_change_queue().may_writes_wait;
        (size <= STAGED_FILE_BYTES_MAX as u64 && has_primary && are_nodes_ready)
            .then_some(QueuedContentKind::Staged)
    }

    /// Sends a batch of queued changes, and retries until the leader has applied or refused it.
    /// `files` has the bytes that the batch commits. Gives up when no program uses this client any
    /// more.
    pub(crate) async fn send_batch(
        &self,
        batch: &ChangeBatch,
        files: &StagedFiles,
        dropped_cache_leases: &[(InodeId, u64)],
    ) -> Result<BatchReply> {
        loop {
            let staged_writes = match files.is_empty() {
                true => Vec::new(),
                false => Box::pin(self.write_staged_files(batch.stage_request(), files)).await?,
            };
            let op = Op::Batch(ChangeBatch { staged_writes, ..batch.clone() });
            match self.send_until_answered(&op, dropped_cache_leases).await?.0 {
                OpReply::Batched(reply) if !reply.outcome.must_stage_again => return Ok(*reply),
                OpReply::Batched(_) => tokio::time::sleep(BATCH_RETRY_DELAY).await,
                _ => return Err(ClientError::Metadata("no batch in the reply".into())),
            }
        }
    }

    /// Stages and writes the files of `request`, until each is acknowledged or gets no grant.
    async fn write_staged_files(
        &self,
        mut request: StageRequest,
        files: &StagedFiles,
    ) -> Result<Vec<StagedWrite>> {
        // After a takeover, the journal may have only a part of a batch that was applied.
        request.files.retain(|file| files.contains_key(&file.inode));
        let mut acknowledged = Vec::new();
        loop {
            let (OpReply::Staged(grants), epoch) =
                self.send_until_answered(&Op::Stage(request.clone()), &[]).await?
            else {
                return Err(ClientError::Metadata("no grants in the reply".into()));
            };
            // All writes leave at once, so that they share the nodes' syncs.
            let mut writes = Vec::new();
            for (file, grant) in request.files.drain(..).zip(grants) {
                let Some(grant) = grant else { continue };
                let write = self.write_staged_file(grant, epoch, &files[&file.inode]);
                writes.push(async move { (file, write.await) });
            }
            let mut last_error = None;
            for (file, result) in futures::future::join_all(writes).await {
                match result {
                    Ok(write) => acknowledged.push(write),
                    Err(error) => {
                        request.files.push(file);
                        last_error = Some(error);
                    }
                }
            }
            let Some(error) = last_error else { return Ok(acknowledged) };
            if !self.is_in_use() {
                return Err(error);
            }
            if self.change_queue.staging_warnings.try_log_and_take_omitted_count().is_some() {
                let files = request.files.len();
                tracing::warn!(files, %error, "closed files are written to the data nodes again");
            }
            tokio::time::sleep(BATCH_RETRY_DELAY).await;
        }
    }

    async fn write_staged_file(
        &self,
        grant: SignedGrant,
        session_epoch: u64,
        file: &StagedBytes,
    ) -> Result<StagedWrite> {
        let grant = Arc::new(CachedAccessGrant::new(grant, session_epoch)?);
        let attempt = StagedAttempt { cluster: self, grant, is_in_job_dir: file.is_in_job_dir };
        let sequence_guard = self.data_request_sequences.allocate();
        let sequence = sequence_guard.request_sequence();
        let generation = write_chunk_range(&attempt, 0, file.data.clone(), sequence).await?;
        Ok(StagedWrite { inode: attempt.inode_id(), generation })
    }
}
