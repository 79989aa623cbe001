//! Writes the staged files of a batch to the data nodes, before the batch is sent: one request for
//! their grants, and then all their writes at once (docs/change/PROTOCOL.md, R252).
//!
//! Programs have already closed these files, so a write is repeated while the client is in use. Its
//! file is staged again, which also discards what the failed write may have left. So is a file
//! whose node is silent (`node_failure.rs`). A file that gets no grant is a loss (`loss.rs`).

use crate::Result;
use crate::queue::delegations::{QueuedContentKind, StagedBytes};
use crate::queue::node_failure::WritesInFlight;
use crate::queue::pending::StagedFiles;
use crate::queue::sender::{BATCH_RETRY_DELAY, BatchSender};
use crate::queue::state::ChangeQueue;
use ebb_dataplane_protocol::{ChunkIndex, InlineData, InodeId, SignedGrant};
use ebb_metaplane_protocol::Op;
use ebb_metaplane_protocol::staging::{STAGED_FILE_BYTES_MAX, StageRequest, StagedWrite};

impl ChangeQueue<'_> {
    /// Chooses how the queue carries the `size` bytes of a new file. `None`: it shouldn't, because
    /// the file is too large, or the queue would have to wait for data nodes (R254).
    ///
    /// `inode` is the file, or its directory if the file has no id yet.
    pub(crate) fn choose_content_kind(
        self,
        inode: InodeId,
        size: u64,
    ) -> Option<QueuedContentKind> {
        if size <= InlineData::BYTES_MAX as u64 {
            return Some(QueuedContentKind::Inline);
        }
        (size <= STAGED_FILE_BYTES_MAX as u64 && self.are_nodes_ready_for(inode))
            .then_some(QueuedContentKind::Staged)
    }

    /// Whether a write to `inode` is not known to wait for a data node (R254).
    pub(crate) fn are_nodes_ready_for(self, inode: InodeId) -> bool {
        let map = self.connection.cluster_map();
        let has_primary =
            map.pg_of(inode, ChunkIndex(0)).is_some_and(|(_, group)| group.primary().is_some());
        has_primary && !self.lock().may_writes_wait
    }

    async fn write_staged_file(
        self,
        grant: SignedGrant,
        session_epoch: u64,
        file: &StagedBytes,
        in_flight: &WritesInFlight,
    ) -> Result<StagedWrite> {
        let write = self.connection.begin_staged_write(grant, session_epoch, file)?;
        let inode = write.inode;
        in_flight.lock().insert(inode);
        let written = write.acknowledged.await;
        in_flight.lock().remove(&inode);
        Ok(StagedWrite { inode, generation: written? })
    }
}

impl BatchSender<'_> {
    /// Stages and writes the files of `request`, until each is acknowledged or gets no grant.
    pub(super) async fn write_staged_files(
        &mut self,
        mut request: StageRequest,
        files: &StagedFiles,
    ) -> Result<Vec<StagedWrite>> {
        let queue = self.queue;
        // After a takeover, the journal may have only a part of a batch that was applied.
        request.files.retain(|file| files.contains_key(&file.inode));
        let mut acknowledged = Vec::new();
        loop {
            if !self.silent_nodes.is_empty() && !queue.prepare_for_replacements(files) {
                self.silent_nodes.clear();
            }
            request.silent_nodes.clone_from(&self.silent_nodes);
            let (reply, epoch) =
                queue.send_until_answered(&Op::Stage(request.clone()), &[]).await?;
            let grants = reply.into_staged()?;
            // All writes leave at once, so that they share the nodes' syncs.
            let in_flight = WritesInFlight::default();
            let mut writes = Vec::new();
            for (&file, grant) in request.files.iter().zip(grants) {
                let Some(grant) = grant else { continue };
                let write = queue.write_staged_file(grant, epoch, &files[&file.inode], &in_flight);
                writes.push(async move { (file, write.await) });
            }
            let results = tokio::select! {
                biased;
                results = futures::future::join_all(writes) => results,
                nodes = queue.wait_for_silent_nodes(files, &in_flight, &request.silent_nodes) => {
                    tracing::warn!(?nodes, "closed files go to other nodes than these silent ones");
                    self.silent_nodes = nodes;
                    continue;
                }
            };
            request.files.clear();
            let mut last_error = None;
            for (file, result) in results {
                match result {
                    Ok(write) => acknowledged.push(write),
                    Err(error) => {
                        request.files.push(file);
                        last_error = Some(error);
                    }
                }
            }
            let Some(error) = last_error else { return Ok(acknowledged) };
            if !queue.is_in_use() {
                return Err(error);
            }
            if queue.shared.staging_warnings.try_log_and_take_omitted_count().is_some() {
                let files = request.files.len();
                tracing::warn!(files, %error, "closed files are written to the data nodes again");
            }
            // The nodes that were silent may be the better ones by now.
            self.silent_nodes.clear();
            tokio::time::sleep(BATCH_RETRY_DELAY).await;
        }
    }
}
