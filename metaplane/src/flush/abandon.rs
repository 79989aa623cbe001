//! Implements `ebb node abandon`, for a data node that will never come back (PROTOCOL R24). Lists
//! the files whose unflushed writes exist only on that node. With the operator's consent, accepts
//! the loss of these writes, and removes the node.
//!
//! The state machine decides everything. This module collects the report, and repeats the commands
//! until no file depends on the node. If the leader stops in between, some files have already lost
//! their writes. But the node stays in its placement groups, so it may still come back with the
//! remaining files' data.

use super::Flusher;
use crate::base::retry_later_error;
use crate::nodes::abandon::INODES_ABANDONED_PER_COMMAND_MAX;
use ebb_dataplane_protocol::{InodeId, NodeId};
use ebb_metaplane_protocol::admin::{FileAtRiskOfLoss, NodeAbandonReport};
use ebb_metaplane_protocol::shards::ShardCall;
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use ebb_namespace::SmallFileBytes;
use ebb_rpc::awake::Instant;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long `ebb node abandon` waits for affected files that have an S3 request in flight. Such a
/// file can't be marked as having lost data until the request's outcome is known.
const IN_FLIGHT_UPLOAD_WAIT_MAX: Duration = Duration::from_secs(60);
const IN_FLIGHT_UPLOAD_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The removed files that come back because other files are given up (R283).
#[derive(Default)]
pub(super) struct RestoredFiles {
    pub(super) keys: BTreeSet<String>,
    /// There may be millions of deletes, so they are read again only if a new one has come.
    has_read_all_deletes: bool,
}

impl Flusher {
    /// Reports which files would lose data if a data node never returns. With `is_confirmed`, also
    /// declares that data lost, and removes the node from the cluster map.
    pub(crate) async fn abandon_lost_node_if_confirmed(
        &self,
        node: NodeId,
        is_confirmed: bool,
    ) -> FsResult<NodeAbandonReport> {
        let map = self.voter.read(|r| r.cluster_map()).await??;
        if map.node(node).is_none() {
            return Err(FsError::Invalid(format!("there is no node {node}")));
        }
        let alive = || {
            FsError::Invalid(format!(
                "node {node} has a lease, or had one a moment ago: it is not lost. `ebb scale` removes \
                 nodes without losing data"
            ))
        };
        let wait = self.node_manager.lease_time_with_margin();
        // Deny the data node a new lease until this call ends. Otherwise the node could come back
        // and acknowledge new writes, which its removal would then destroy.
        let renewal_guard = match is_confirmed {
            true => {
                Some(self.node_manager.liveness.deny_lease_renewal(node, wait).ok_or_else(alive)?)
            }
            false => None,
        };
        let (_, sequence_at_expiry) =
            self.node_manager.lease_expiry_age_and_sequence(node).await?.ok_or_else(alive)?;
        let mut report = NodeAbandonReport::default();
        for (shard, sequence_at_expiry) in
            self.node_manager.shard_sequences_at_lease_expiry(node).await?
        {
            let call = ShardCall::Abandon {
                node,
                command_sequence_at_lease_end: sequence_at_expiry,
                map: map.version,
                yes: is_confirmed,
            };
            report.merge(self.call_shard_leader(shard, call).await?.into_abandoned()?);
        }
        report.merge(
            self.abandon_dirty_data_if_confirmed(node, sequence_at_expiry, is_confirmed).await?,
        );
        report.groups = map.pgs_of_node(node).count() as u32;
        let Some(renewal_guard) = renewal_guard else { return Ok(report) };
        if !renewal_guard.is_still_denying_renewal() {
            return Err(retry_later_error("the leader is changing"));
        }
        if let Err(e) = self
            .submit_server_command(Command::RemoveNode {
                node,
                command_sequence_at_lease_end: sequence_at_expiry,
            })
            .await
        {
            if !matches!(e, FsError::Invalid(_)) {
                renewal_guard.keep_until_leadership_ends();
            }
            return Err(e);
        }
        self.node_manager.liveness.forget_heartbeat(node);
        tracing::warn!(%node, lost = report.lost, reverted = report.reverted, "the node was abandoned");
        self.loop_wakeups.notifications_to_nodes_pending.notify_one();
        self.loop_wakeups.pg_membership_change_requested.notify_one();
        report.done = true;
        Ok(report)
    }

    /// Reports which of this metadata shard's files would lose unflushed writes if the unreachable
    /// data node `node` never returns. With `is_confirmed`, also declares these writes lost.
    pub(crate) async fn abandon_dirty_data_if_confirmed(
        &self,
        node: NodeId,
        sequence_at_expiry: u64,
        is_confirmed: bool,
    ) -> FsResult<NodeAbandonReport> {
        let inodes_at_risk =
            self.node_manager.dirty_inodes_only_on_node(node, sequence_at_expiry)?;
        let mut report = NodeAbandonReport::default();
        self.add_to_data_loss_report(&mut report, inodes_at_risk.iter(), SmallFileBytes::Keep)?;
        if !is_confirmed {
            let files = Vec::from_iter(inodes_at_risk);
            let keys = self.read_state(|r| r.deletes_waiting_for(&files, SmallFileBytes::Keep))?;
            report.merge(self.report_of_restored(&BTreeSet::from_iter(keys)));
            return Ok(report);
        }
        // The report doesn't reach the operator if this shard, or a later one, waits in vain.
        let of = report.lost + report.reverted;
        for file in &report.files {
            tracing::warn!(%node, path = ?file.path, of, "giving up a file's unflushed data");
        }
        let mut restored = RestoredFiles::default();
        let abandoned =
            self.abandon_inodes(node, sequence_at_expiry, inodes_at_risk, &mut restored).await;
        self.bucket_manager.import_restored_names(&restored.keys).await;
        report.merge(self.report_of_restored(&restored.keys));
        abandoned.map(|()| report)
    }

    /// Declares the writes of `inodes_at_risk` lost, once no S3 request is in flight for them.
    async fn abandon_inodes(
        &self,
        node: NodeId,
        sequence_at_expiry: u64,
        mut inodes_at_risk: BTreeSet<InodeId>,
        restored: &mut RestoredFiles,
    ) -> FsResult<()> {
        let begun = Instant::now();
        while !inodes_at_risk.is_empty() {
            let inodes: Vec<InodeId> = inodes_at_risk.into_iter().collect();
            self.restore_removed_files(&inodes, SmallFileBytes::Keep, restored).await?;
            for batch in inodes.chunks(INODES_ABANDONED_PER_COMMAND_MAX) {
                let inodes = batch.to_vec();
                self.submit_server_command(Command::AbandonInodes {
                    node,
                    command_sequence_at_lease_end: sequence_at_expiry,
                    inodes,
                })
                .await?;
            }
            inodes_at_risk =
                self.node_manager.dirty_inodes_only_on_node(node, sequence_at_expiry)?;
            if !inodes_at_risk.is_empty() {
                if begun.elapsed() > IN_FLIGHT_UPLOAD_WAIT_MAX {
                    return Err(retry_later_error(&format!(
                        "files are still being stored or removed; try again. Other files may \
                         already be given up or restored: the metadata servers' logs count them, \
                         and name up to {} of each shard",
                        NodeAbandonReport::FILES_MAX
                    )));
                }
                self.loop_wakeups.s3_key_ops_due.notify_one();
                tokio::time::sleep(IN_FLIGHT_UPLOAD_POLL_INTERVAL).await;
            }
        }
        self.loop_wakeups.notifications_to_nodes_pending.notify_one();
        Ok(())
    }

    /// Removes a data node from the cluster map. The node's lease must have ended, and it must be a
    /// member of no placement group.
    pub(crate) async fn forget_node(&self, node: NodeId) -> FsResult<()> {
        let map = self.voter.read(|r| r.cluster_map()).await??;
        if map.pgs_of_node(node).next().is_some() {
            return Err(FsError::Invalid(format!("node {node} still holds groups")));
        }
        self.abandon_lost_node_if_confirmed(node, true).await.map(drop)
    }

    /// Takes back the deletes that wait for one of the `files` that are about to lose their data
    /// (R283), and adds their keys to `restored`. The caller imports these only after the loss, so
    /// that no program can remove them again in between.
    pub(super) async fn restore_removed_files(
        &self,
        files: &[InodeId],
        small_file_bytes: SmallFileBytes,
        restored: &mut RestoredFiles,
    ) -> FsResult<()> {
        self.end_deferred_removals(|_| true).await?;
        if std::mem::replace(&mut restored.has_read_all_deletes, true)
            && !self.read_state(|r| r.has_delete_after(files, small_file_bytes))?
        {
            return Ok(());
        }
        let keys = self.read_state(|r| r.deletes_waiting_for(files, small_file_bytes))?;
        for key in keys.iter().take(NodeAbandonReport::FILES_MAX) {
            tracing::warn!(key = %self.key_text(key), of = keys.len(), "a delete is taken back");
        }
        // A command that fails may have been applied.
        restored.keys.extend(keys.iter().cloned());
        self.submit_reverts(&[], &keys).await.map(drop)
    }

    /// Returns a report of the removed files with these keys, which come back.
    pub(super) fn report_of_restored(&self, keys: &BTreeSet<String>) -> NodeAbandonReport {
        let listed = keys.iter().take(NodeAbandonReport::FILES_MAX);
        NodeAbandonReport {
            restored_count: keys.len() as u64,
            restored_paths: listed.map(|key| format!("/{}", self.key_text(key))).collect(),
            ..NodeAbandonReport::default()
        }
    }

    /// Adds to `report` what these files would lose with their unflushed data.
    pub(super) fn add_to_data_loss_report<'a>(
        &self,
        report: &mut NodeAbandonReport,
        inodes_at_risk: impl Iterator<Item = &'a InodeId>,
        small_file_bytes: SmallFileBytes,
    ) -> FsResult<()> {
        for inode in inodes_at_risk {
            let found = self.read_state(|r| r.preview_file_data_loss(*inode, small_file_bytes))?;
            let Some(file) = found else { continue };
            match file.recoverable_size_bytes.filter(|_| file.has_dir_entry) {
                Some(_) => report.reverted += 1,
                None => report.lost += 1,
            }
            if report.files.len() < NodeAbandonReport::FILES_MAX {
                let path = match file.has_dir_entry {
                    true => self.path_text(*inode),
                    false => format!("an open file without a name (inode {inode})"),
                };
                let stored_bytes = file.recoverable_size_bytes.filter(|_| file.has_dir_entry);
                report.files.push(FileAtRiskOfLoss {
                    path,
                    bytes: file.current_size_bytes,
                    stored_bytes,
                });
            }
        }
        Ok(())
    }
}
