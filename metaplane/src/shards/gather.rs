//! Operations on all metadata shards, run by the first shard's leader: counts, flushes, shutdown.

use crate::base::fs_error;
use crate::service::Service;
use ebb_dataplane_protocol::{InodeId, PgId};
use ebb_metaplane_protocol::shards::{
    ShardCall, ShardCounts, ShardReply, shard_of_inode, unexpected,
};
use ebb_metaplane_protocol::{AdminCall, AdminReply, FsError, FsResult, Request, Response};
use ebb_namespace::MachineCounts;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;

/// The timeout of an operator's call to another shard. A flush of terabytes takes hours.
const ADMIN_CALL_TIMEOUT: Duration = Duration::from_secs(7 * 86_400);

impl Service {
    pub(super) async fn shard_counts(&self) -> FsResult<ShardCounts> {
        let read =
            self.voter.read(|_, r| -> FsResult<_> { Ok((r.counts()?, r.renames()?, r.map()?)) });
        let (c, renames, map) = read.await.map_err(fs_error)??;
        Ok(ShardCounts {
            inodes: c.inodes,
            used_bytes: c.used_bytes,
            dirty_inodes: c.dirty_inodes,
            dirty_oldest: c.dirty_oldest,
            pending_keys: c.pending_keys,
            lost_files: c.lost_files,
            renames,
            counters: self.counters(),
            leader: self.voter_and_process_id(),
            s3_requests: self.objects.bucket.requests(),
            recent_sync_ms: self.voter.log.recent_sync_ms(),
            jobs: c.jobs,
            unstored: self.flusher.overdue_report(),
            warnings: Vec::from_iter(self.inline_data_warning()?),
            wake_wanted: self.nodes.should_start_nodes(&map),
        })
    }

    /// Adds the other metadata shards' counts of inodes, bytes and pending work to `own`. Also
    /// returns each shard's report.
    pub(crate) async fn add_counts_of_other_shards(
        &self,
        own: &mut MachineCounts,
    ) -> FsResult<Vec<ShardCounts>> {
        let mut all = Vec::new();
        for reply in self.ask_other_shards(&ShardCall::Counts).await? {
            let ShardReply::Counts(c) = reply else { return unexpected(&reply) };
            // Each metadata shard counts the root directory as an inode, but it must be counted
            // only once.
            own.inodes += c.inodes.saturating_sub(1);
            own.used_bytes += c.used_bytes;
            own.dirty_inodes += c.dirty_inodes;
            own.pending_keys += c.pending_keys;
            own.lost_files += c.lost_files;
            if c.jobs.jobs > 0 {
                // All jobs are in one metadata shard, so that shard's job counts are the cluster's.
                own.jobs = c.jobs;
            }
            own.dirty_oldest = match (own.dirty_oldest, c.dirty_oldest) {
                (Some(a), Some(b)) => Some(a.min(b)),
                (a, b) => a.or(b),
            };
            all.push(c);
        }
        Ok(all)
    }

    /// Returns the total number of renames between metadata shards so far.
    pub(crate) async fn cross_shard_rename_count(&self) -> FsResult<u64> {
        let mut renames = self.shard_counts().await?.renames;
        for reply in self.ask_other_shards(&ShardCall::Counts).await? {
            let ShardReply::Counts(c) = reply else { return unexpected(&reply) };
            renames += c.renames;
        }
        Ok(renames)
    }

    /// Tells all other shards that the cluster shuts down, or that the shutdown was cancelled.
    pub(crate) async fn set_shutdown_in_other_shards(&self, down: bool) -> FsResult<()> {
        self.ask_other_shards(&ShardCall::ShutDown(down)).await.map(drop)
    }

    /// Tells the other metadata shards to flush everything for a shutdown, and returns how many
    /// items of work they have left.
    pub(crate) async fn work_left_in_other_shards(&self) -> FsResult<u64> {
        let mut left = 0;
        for reply in self.ask_other_shards(&ShardCall::Drain).await? {
            let ShardReply::Number(n) = reply else { return unexpected(&reply) };
            left += n;
        }
        Ok(left)
    }

    /// Asks the other metadata shards about pairs of placement group and inode. Returns two flags
    /// for each pair: whether another shard expects dirty data of the inode in that group, and
    /// whether another shard has the inode. See [`ShardCall::Dirty`].
    pub(crate) async fn query_dirty_in_other_shards(
        &self,
        files: &[(PgId, InodeId)],
    ) -> FsResult<Vec<(bool, bool)>> {
        let mut known = vec![(false, false); files.len()];
        if files.is_empty() {
            return Ok(known);
        }
        for reply in self.ask_other_shards(&ShardCall::Dirty(files.to_vec())).await? {
            let ShardReply::Dirty(theirs) = reply else { return unexpected(&reply) };
            for (known, (dirty, there)) in known.iter_mut().zip(theirs) {
                *known = (known.0 || dirty, known.1 || there);
            }
        }
        Ok(known)
    }

    /// Forwards an operator's call to the other metadata shards that it concerns. Returns the
    /// reply, or `None` if this shard must still execute the call itself.
    pub(crate) async fn forward_admin_call(
        self: &Arc<Self>,
        call: &AdminCall,
    ) -> FsResult<Option<AdminReply>> {
        if !self.shard.has_others() {
            return Ok(None);
        }
        let ask = |shard: u8| async move {
            let request = Request::Admin(call.clone());
            match self.request_shard(shard, &request, ADMIN_CALL_TIMEOUT).await? {
                Response::Admin(reply) => reply,
                other => Err(FsError::Io(format!("unexpected reply of a shard: {other:?}"))),
            }
        };
        let inode = match call {
            _ if let Some(inode) = call.inode() => inode,
            AdminCall::Revert => InodeId::ROOT,
            AdminCall::AddVoter { .. } | AdminCall::RemoveVoter { .. } => {
                return Box::pin(self.rebalance_voters(call))
                    .await
                    .map(|()| Some(AdminReply::Done));
            }
            _ => return Ok(None),
        };
        if inode != InodeId::ROOT {
            let shard = shard_of_inode(inode, self.shard.count);
            return if shard == self.shard.own { Ok(None) } else { ask(shard).await.map(Some) };
        }
        let others = join_all(self.shard.others().map(ask)).await;
        let mut sum = match call {
            AdminCall::Flush { wait: true, .. } => self.sync_subtree(inode).await?,
            AdminCall::Revert => self.flusher.revert().await?,
            _ => return others.into_iter().find(Result::is_err).transpose().map(|_| None),
        };
        for reply in others {
            let AdminReply::Flushed(theirs) = reply? else { continue };
            sum.add(theirs);
        }
        Ok(Some(AdminReply::Flushed(sum)))
    }
}
