//! Sends a change batch with its staged files, in three steps: one request for their grants, their
//! writes to the data nodes, and then the batch (docs/change/PROTOCOL-CLIENTS.md, R252).
//!
//! Programs have already closed these files, so nothing here gives up. A file whose write fails is
//! staged again, which also discards what the failed write may have left. So is a file whose node
//! is silent: it then gets a replacement on another node (R254).

use crate::Result;
use crate::base::error::ClientError;
use crate::connection::cluster::ClusterClientState;
use crate::connection::grant::{CachedAccessGrant, TransferredFile};
use crate::connection::sender::BATCH_RETRY_DELAY;
use crate::connection::transfer::write_chunk_range;
use crate::queue::delegations::{QueuedContentKind, StagedBytes};
use ebb_dataplane_protocol::{
    ChunkIndex, ClusterMap, InlineData, InodeId, NodeId, PgEntry, SignedGrant,
};
use ebb_metaplane_protocol::batch::{BatchReply, ChangeBatch};
use ebb_metaplane_protocol::staging::{STAGED_FILE_BYTES_MAX, StageRequest, StagedWrite};
use ebb_metaplane_protocol::{Op, OpReply};
use ebb_rpc::awake::{Instant, timeout_excluding_stalls};
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// If the writes of staged files take this long, the client begins to watch their nodes.
const NODE_WATCH_DELAY: Duration = Duration::from_secs(2);
/// A watched node is silent if it acknowledges none of these writes for this long. A failover to a
/// backup is faster, and keeps the files' inode numbers.
const SILENT_NODE_TIMEOUT: Duration = Duration::from_secs(8);

/// The bytes of a batch's staged files, by the inode id that the client has chosen.
pub(crate) type StagedFiles = BTreeMap<InodeId, StagedBytes>;

/// The staged inodes whose writes have not ended yet.
#[derive(Default)]
struct WritesInFlight(Mutex<BTreeSet<InodeId>>);

impl WritesInFlight {
    fn inodes(&self) -> MutexGuard<'_, BTreeSet<InodeId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn count_by_node(&self, map: &ClusterMap) -> BTreeMap<NodeId, usize> {
        let mut counts = BTreeMap::new();
        for inode in self.inodes().iter() {
            if let Some(primary) = map.pg_of(*inode, ChunkIndex(0)).and_then(|pg| pg.1.primary()) {
                *counts.entry(primary.node).or_default() += 1;
            }
        }
        counts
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
    ///
    /// The caller keeps `silent_nodes` for its next batches, so that only one waits for each node.
    pub(crate) async fn send_batch(
        &self,
        batch: &ChangeBatch,
        files: &StagedFiles,
        dropped_cache_leases: &[(InodeId, u64)],
        silent_nodes: &mut Vec<NodeId>,
    ) -> Result<BatchReply> {
        loop {
            let staged_writes = match files.is_empty() {
                true => Vec::new(),
                false => {
                    Box::pin(self.write_staged_files(batch.stage_request(), files, silent_nodes))
                        .await?
                }
            };
            let has_replacements = staged_writes.iter().any(|w| !files.contains_key(&w.inode));
            let op = Op::Batch(ChangeBatch { staged_writes, ..batch.clone() });
            match self.send_until_answered(&op, dropped_cache_leases).await?.0 {
                OpReply::Batched(reply) if !reply.outcome.must_stage_again => {
                    if has_replacements {
                        // The leader recalls nothing from a batch's sender, so the cache may still
                        // have the old inodes under these names.
                        self.metadata_cache.reset();
                        self.request_counters.replacing_batches.fetch_add(1, Ordering::Relaxed);
                    }
                    return Ok(*reply);
                }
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
        silent_nodes: &mut Vec<NodeId>,
    ) -> Result<Vec<StagedWrite>> {
        // After a takeover, the journal may have only a part of a batch that was applied.
        request.files.retain(|file| files.contains_key(&file.inode));
        let mut acknowledged = Vec::new();
        loop {
            if !silent_nodes.is_empty() {
                // A replacement would make the file's descriptors stale.
                self.lock_change_queue().delegations.forbid_reopening(files.keys().copied());
                if self.metadata_cache.is_any_open(files.keys().copied()) {
                    silent_nodes.clear();
                }
            }
            request.silent_nodes.clone_from(silent_nodes);
            let (OpReply::Staged(grants), epoch) =
                self.send_until_answered(&Op::Stage(request.clone()), &[]).await?
            else {
                return Err(ClientError::Metadata("no grants in the reply".into()));
            };
            // All writes leave at once, so that they share the nodes' syncs.
            let in_flight = WritesInFlight::default();
            let mut writes = Vec::new();
            for (&file, grant) in request.files.iter().zip(grants) {
                let Some(grant) = grant else { continue };
                let write = self.write_staged_file(grant, epoch, &files[&file.inode], &in_flight);
                writes.push(async move { (file, write.await) });
            }
            let results = tokio::select! {
                biased;
                results = futures::future::join_all(writes) => results,
                nodes = self.wait_for_silent_nodes(files, &in_flight, &request.silent_nodes) => {
                    tracing::warn!(?nodes, "closed files go to other nodes than these silent ones");
                    *silent_nodes = nodes;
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
            if !self.is_in_use() {
                return Err(error);
            }
            if self.change_queue.staging_warnings.try_log_and_take_omitted_count().is_some() {
                let files = request.files.len();
                tracing::warn!(files, %error, "closed files are written to the data nodes again");
            }
            // The nodes that were silent may be the better ones by now.
            silent_nodes.clear();
            tokio::time::sleep(BATCH_RETRY_DELAY).await;
        }
    }

    /// Waits until a node has stopped acknowledging the writes `in_flight`, while another node
    /// could take them, and none of the `files` is open. Returns all silent nodes, also the `known`
    /// ones.
    async fn wait_for_silent_nodes(
        &self,
        files: &StagedFiles,
        in_flight: &WritesInFlight,
        known: &[NodeId],
    ) -> Vec<NodeId> {
        let maps = &self.cluster_map_cache;
        loop {
            let _ = timeout_excluding_stalls(NODE_WATCH_DELAY, pending::<()>()).await;
            // Without a leader no node serves, so another one would be no better.
            let (version, deadline) = (maps.get().version, self.new_call_deadline());
            let Ok(map) = maps.refresh(&self.meta_client, version, false, deadline).await else {
                continue;
            };
            let before = in_flight.count_by_node(&map);
            let _ = timeout_excluding_stalls(SILENT_NODE_TIMEOUT, pending::<()>()).await;
            let (map, mut silent) = (maps.get(), known.to_vec());
            for (node, count) in in_flight.count_by_node(&map) {
                if before.get(&node) == Some(&count) && !known.contains(&node) {
                    silent.push(node);
                }
            }
            let can_take_files = |group: &PgEntry| {
                let node = group.primary().map(|primary| primary.node);
                node.is_some_and(|node| !silent.contains(&node) && !map.is_memory_node(node))
            };
            if silent.len() > known.len()
                && map.pgs_in_use().any(|pg| can_take_files(pg.1))
                && !self.metadata_cache.is_any_open(files.keys().copied())
            {
                return silent;
            }
        }
    }

    async fn write_staged_file(
        &self,
        grant: SignedGrant,
        session_epoch: u64,
        file: &StagedBytes,
        in_flight: &WritesInFlight,
    ) -> Result<StagedWrite> {
        let grant = Arc::new(CachedAccessGrant::new(grant, session_epoch)?);
        let attempt = StagedAttempt { cluster: self, grant, is_in_job_dir: file.is_in_job_dir };
        let sequence_guard = self.data_request_sequences.allocate();
        let sequence = sequence_guard.request_sequence();
        let inode = attempt.inode_id();
        in_flight.inodes().insert(inode);
        let written = write_chunk_range(&attempt, 0, file.data.clone(), sequence).await;
        in_flight.inodes().remove(&inode);
        Ok(StagedWrite { inode, generation: written? })
    }
}
