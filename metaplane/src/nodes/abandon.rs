//! Finds the files whose unflushed writes exist only on a data node that is away. For jobs'
//! temporary files, accepts their loss after some minutes (PROTOCOL R91). The loss of other files
//! needs an operator's consent (`flush/abandon.rs`).

use super::DataNodeManager;
use crate::base::StopSignal;
use ebb_dataplane_protocol::{InodeId, NodeId};
use ebb_metaplane_protocol::job::LOST_NODE_JOB_FILE_GRACE_MS;
use ebb_metaplane_protocol::shards::ShardCall;
use ebb_metaplane_protocol::{Command, FsResult};
use ebb_rpc::awake::Instant;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// After a data node has died, the files that lost unflushed writes are marked in batches. This is
/// the maximum number of files per Raft command. It is small, because each file may have handles
/// that must be closed.
pub(crate) const INODES_ABANDONED_PER_COMMAND_MAX: usize = 100;
/// Pause between two checks for data nodes whose leases have ended.
const LOST_NODE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Pause before the files of a lost node are looked at again.
const LOST_NODE_REPEAT_INTERVAL: Duration = Duration::from_secs(5);

impl DataNodeManager {
    /// The leader's loop that handles jobs' temporary files on dead data nodes. If a node with the
    /// only copy of such a file stays unreachable, the file's unflushed data is declared lost,
    /// without an operator's consent (R91).
    pub(crate) async fn run_lost_node_job_data_cleanup(&self, stop: StopSignal) {
        let mut handled_at_by_node = BTreeMap::new();
        while !stop.is_stopped_after_sleep(LOST_NODE_POLL_INTERVAL).await {
            if let Err(error) =
                self.abandon_job_data_on_all_lost_nodes(&mut handled_at_by_node).await
            {
                tracing::debug!(%error, "giving up files of jobs failed; retrying");
            }
        }
    }

    /// Finds data nodes whose lease ended at least [`LOST_NODE_JOB_FILE_GRACE_MS`] ago, and
    /// declares the temporary job files on them lost. `handled_at_by_node` records when each node
    /// was last handled.
    async fn abandon_job_data_on_all_lost_nodes(
        &self,
        handled_at_by_node: &mut BTreeMap<NodeId, Instant>,
    ) -> FsResult<()> {
        let (map, wait) = (self.cluster_map()?, Duration::from_millis(LOST_NODE_JOB_FILE_GRACE_MS));
        handled_at_by_node.retain(|_, at| at.elapsed() < LOST_NODE_REPEAT_INTERVAL);
        for node in map.nodes.iter().map(|n| n.id) {
            let Some((since, _)) = self.lease_expiry_age_and_sequence(node).await? else {
                continue;
            };
            if since < wait
                || handled_at_by_node.contains_key(&node)
                || map.pgs_in_sync_only_on_node(node).next().is_none()
            {
                continue;
            }
            self.abandon_job_data_on_lost_node(node).await?;
            // Record the time, so that a later call repeats this cleanup for the data node after
            // `LOST_NODE_REPEAT_INTERVAL`. Files with an S3 request in flight couldn't be
            // declared lost yet, and need that second pass.
            handled_at_by_node.insert(node, Instant::now());
        }
        Ok(())
    }

    /// Declares unflushed data lost that may exist only on the data node `node`. Affects only
    /// temporary files of jobs (`ebb job run`), in all metadata shards. Does nothing unless the
    /// node's lease has ended.
    pub(crate) async fn abandon_job_data_on_lost_node(&self, node: NodeId) -> FsResult<()> {
        let map = self.cluster_map()?;
        let Some((_, sequence_at_expiry)) = self.lease_expiry_age_and_sequence(node).await? else {
            return Ok(());
        };
        self.abandon_job_data_in_this_shard(node, sequence_at_expiry).await?;
        for (shard, sequence_at_expiry) in self.shard_sequences_at_lease_expiry(node).await? {
            self.call_shard_leader(
                shard,
                ShardCall::GiveUpJobFiles(node, sequence_at_expiry, map.version),
            )
            .await?;
        }
        Ok(())
    }

    /// Finds this metadata shard's temporary job files that may have unflushed data only on the
    /// unreachable data node `node`, and declares that data lost.
    pub(crate) async fn abandon_job_data_in_this_shard(
        &self,
        node: NodeId,
        sequence_at_expiry: u64,
    ) -> FsResult<()> {
        let mut files = 0;
        for batch in Vec::from_iter(self.dirty_inodes_only_on_node(node, sequence_at_expiry)?)
            .chunks(INODES_ABANDONED_PER_COMMAND_MAX)
        {
            let mut inodes = batch.to_vec();
            let read = self.voter.read_local_state_then_yield(|r| {
                inodes.retain(|inode| {
                    r.attr_and_is_incomplete(*inode).is_ok_and(|(attr, _)| attr.is_in_job_dir)
                });
            });
            read.await?;
            if !inodes.is_empty() {
                files += inodes.len();
                self.submit_server_command(Command::AbandonInodes {
                    node,
                    command_sequence_at_lease_end: sequence_at_expiry,
                    inodes,
                })
                .await?;
            }
        }
        if files > 0 {
            tracing::warn!(%node, files, "files of jobs are lost with a silent data node");
        }
        Ok(())
    }

    /// Returns the inodes whose dirty data may exist only on the unreachable data node `node`.
    ///
    /// `sequence_at_expiry` is the state machine's command sequence number, read once the node's
    /// lease had ended. Files that became dirty after that command can't have data on the node.
    pub(crate) fn dirty_inodes_only_on_node(
        &self,
        node: NodeId,
        sequence_at_expiry: u64,
    ) -> FsResult<BTreeSet<InodeId>> {
        self.read_state(|r| {
            let mut found = BTreeSet::new();
            for (pg, _) in r.cluster_map()?.pgs_in_sync_only_on_node(node) {
                found.extend(r.dirty_inodes_only_on_lost_member(
                    pg,
                    sequence_at_expiry,
                    None,
                    usize::MAX,
                )?);
            }
            Ok(found)
        })
    }
}
