//! `ebb node abandon`: lists what would be lost with a node that never comes back. With the
//! operator's consent, removes the node (PROTOCOL R24). Files of jobs are given up without that
//! consent, after some seconds (R91).
//!
//! The state machine decides everything. This module collects the report, and repeats the commands
//! until nothing of the node is left. If the leader stops in between, some files are given up, but
//! the node keeps its groups: it may still come back with the remaining files.

use super::Nodes;
use crate::base::{StopSignal, again, fs_error};
use ebb_dataplane_protocol::{InodeId, NodeId};
use ebb_metaplane_protocol::admin::{AbandonReport, StrandedFile};
use ebb_metaplane_protocol::job::UNREACHABLE_NODE_WAIT_MS;
use ebb_metaplane_protocol::shards::{ShardCall, ShardReply, unexpected};
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use ebb_rpc::awake::Instant;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum number of files that the report of `ebb node abandon` lists by name.
const REPORTED_FILES_MAX: usize = 1_000;
/// Maximum number of inodes that one Raft command gives up. The number is small, because each inode
/// may have handles that must be closed.
const INODES_PER_COMMAND: usize = 100;
/// How long `ebb node abandon` waits for files that can't be given up yet, because their S3
/// requests are in flight.
const IN_FLIGHT_UPLOAD_WAIT_MAX: Duration = Duration::from_secs(60);
const IN_FLIGHT_UPLOAD_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Pause between two checks for data nodes whose leases have ended.
const LOST_NODE_POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Nodes {
    /// The leader's loop that gives up files of jobs whose only node is lost (R91).
    pub(crate) async fn run_lost_job_file_cleanup(&self, stop: StopSignal) {
        let mut rounds = BTreeMap::new();
        while !stop.sleep(LOST_NODE_POLL_INTERVAL).await {
            if let Err(error) = self.give_up_jobs_on_lost_nodes(&mut rounds).await {
                tracing::debug!(%error, "giving up files of jobs failed; retrying");
            }
        }
    }

    /// Gives up the job files of each data node whose lease ended long enough ago. `rounds` has,
    /// for each node, the time at which that was last done.
    async fn give_up_jobs_on_lost_nodes(
        &self,
        rounds: &mut BTreeMap<NodeId, Instant>,
    ) -> FsResult<()> {
        let (map, wait) = (self.map()?, Duration::from_millis(UNREACHABLE_NODE_WAIT_MS));
        rounds.retain(|_, at| at.elapsed() < wait);
        for node in map.nodes.iter().map(|n| n.id) {
            let Some((since, _)) = self.lease_expiry_of(node).await? else { continue };
            if since < wait
                || rounds.contains_key(&node)
                || map.groups_only_on(node).next().is_none()
            {
                continue;
            }
            self.give_up_jobs_on(node).await?;
            // Files with an S3 request in flight couldn't be given up yet. Recording the time
            // schedules another attempt for this node after the wait.
            rounds.insert(node, Instant::now());
        }
        Ok(())
    }

    /// If a data node's lease has ended, gives up the job files whose only copy that node may have,
    /// in all metadata shards.
    pub(crate) async fn give_up_jobs_on(&self, node: NodeId) -> FsResult<()> {
        let map = self.map()?;
        let Some((_, cut_off)) = self.lease_expiry_of(node).await? else { return Ok(()) };
        self.give_up_job_files(node, cut_off).await?;
        for (shard, cut_off) in self.shard_sequences_at_expiry(node).await? {
            self.ask_shard(shard, ShardCall::GiveUpJobFiles(node, cut_off, map.version)).await?;
        }
        Ok(())
    }

    /// Gives up this metadata shard's files of jobs whose only copy a lost node may have.
    pub(crate) async fn give_up_job_files(&self, node: NodeId, cut_off: u64) -> FsResult<()> {
        let mut files = 0;
        for batch in Vec::from_iter(self.inodes_only_on(node, cut_off)?).chunks(INODES_PER_COMMAND)
        {
            let mut inodes = batch.to_vec();
            let read = self.voter.step(|_, r| {
                inodes.retain(|inode| r.attr(*inode).is_ok_and(|(attr, _)| attr.in_job));
            });
            read.await.map_err(fs_error)?;
            if !inodes.is_empty() {
                files += inodes.len();
                self.submit_internal(Command::AbandonInodes {
                    node,
                    applied_count_at_lease_end: cut_off,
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

    /// Reports which files would lose data if a data node never returns. With `yes`, gives that
    /// data up and removes the node from the cluster map.
    pub(crate) async fn abandon_node(&self, node: NodeId, yes: bool) -> FsResult<AbandonReport> {
        let map = self.voter.read(|_, r| r.map()).await.map_err(fs_error)??;
        if map.node(node).is_none() {
            return Err(FsError::Invalid(format!("there is no node {node}")));
        }
        let alive = || {
            FsError::Invalid(format!(
                "node {node} has a lease, or had one a moment ago: it is not lost. `ebb scale` removes \
                 nodes without losing data"
            ))
        };
        let wait = self.lease_time_with_margin();
        // The node must get no new lease until this call ends. Otherwise it could return and accept
        // new data, which would be lost, too.
        let bar = match yes {
            true => Some(self.liveness.block_lease_renewal(node, wait).ok_or_else(alive)?),
            false => None,
        };
        let (_, cut_off) = self.lease_expiry_of(node).await?.ok_or_else(alive)?;
        let mut report = AbandonReport::default();
        for (shard, cut_off) in self.shard_sequences_at_expiry(node).await? {
            match self
                .ask_shard(
                    shard,
                    ShardCall::Abandon {
                        node,
                        applied_count_at_lease_end: cut_off,
                        map: map.version,
                        yes,
                    },
                )
                .await?
            {
                ShardReply::Abandoned(theirs) => report.add(theirs),
                other => return unexpected(&other),
            }
        }
        report.add(self.give_up_data_on_node(node, cut_off, yes).await?);
        report.files.truncate(REPORTED_FILES_MAX);
        report.groups = map.groups_of(node).count() as u32;
        let Some(bar) = bar else { return Ok(report) };
        if !bar.is_in_force() {
            return Err(again("the leader is changing"));
        }
        if let Err(e) = self
            .submit_internal(Command::RemoveNode { node, applied_count_at_lease_end: cut_off })
            .await
        {
            if !matches!(e, FsError::Invalid(_)) {
                bar.keep_for_this_leadership();
            }
            return Err(e);
        }
        tracing::warn!(%node, lost = report.lost, reverted = report.reverted, "the node was abandoned");
        self.wakes.notices_pending.notify_one();
        self.wakes.pg_membership.notify_one();
        report.done = true;
        Ok(report)
    }

    /// Reports the data that this metadata shard's files lose with a node that is cut off. With
    /// `yes`, gives that data up.
    pub(crate) async fn give_up_data_on_node(
        &self,
        node: NodeId,
        cut_off: u64,
        yes: bool,
    ) -> FsResult<AbandonReport> {
        let mut held = self.inodes_only_on(node, cut_off)?;
        let report = self.build_loss_report(&held)?;
        if !yes {
            return Ok(report);
        }
        let begun = Instant::now();
        while !held.is_empty() {
            let inodes: Vec<InodeId> = held.into_iter().collect();
            for batch in inodes.chunks(INODES_PER_COMMAND) {
                let inodes = batch.to_vec();
                self.submit_internal(Command::AbandonInodes {
                    node,
                    applied_count_at_lease_end: cut_off,
                    inodes,
                })
                .await?;
            }
            held = self.inodes_only_on(node, cut_off)?;
            if !held.is_empty() {
                if begun.elapsed() > IN_FLIGHT_UPLOAD_WAIT_MAX {
                    return Err(again("files are still being stored in S3; try again"));
                }
                self.wakes.s3_key_work.notify_one();
                tokio::time::sleep(IN_FLIGHT_UPLOAD_POLL_INTERVAL).await;
            }
        }
        self.wakes.notices_pending.notify_one();
        Ok(report)
    }

    /// Removes a data node from the cluster map. The node's lease must have ended, and it must be a
    /// member of no placement group.
    pub(crate) async fn forget_node(&self, node: NodeId) -> FsResult<()> {
        let map = self.voter.read(|_, r| r.map()).await.map_err(fs_error)??;
        if map.groups_of(node).next().is_some() {
            return Err(FsError::Invalid(format!("node {node} still holds groups")));
        }
        self.abandon_node(node, true).await.map(drop)
    }

    /// Returns the inodes whose dirty data may exist only on `node`. `cut_off` is the state
    /// machine's sequence number from after the node's lease ended.
    fn inodes_only_on(&self, node: NodeId, cut_off: u64) -> FsResult<BTreeSet<InodeId>> {
        let found = self.voter.peek(|_, r| -> FsResult<_> {
            let mut found = BTreeSet::new();
            for (pg, _) in r.map()?.groups_only_on(node) {
                found.extend(r.dirty_inodes_at_risk(pg, cut_off, None, usize::MAX)?);
            }
            Ok(found)
        });
        found.map_err(fs_error)?
    }

    fn build_loss_report(&self, held: &BTreeSet<InodeId>) -> FsResult<AbandonReport> {
        let mut report = AbandonReport::default();
        for inode in held {
            let found = self.voter.peek(|_, r| r.preview_abandon(*inode)).map_err(fs_error)??;
            let Some(file) = found else { continue };
            match file.stored.filter(|_| file.named) {
                Some(_) => report.reverted += 1,
                None => report.lost += 1,
            }
            if report.files.len() < REPORTED_FILES_MAX {
                let path = match file.named {
                    true => self.path_text(*inode),
                    false => format!("an open file without a name (inode {inode})"),
                };
                let stored_bytes = file.stored.filter(|_| file.named);
                report.files.push(StrandedFile { path, bytes: file.size, stored_bytes });
            }
        }
        Ok(report)
    }
}
