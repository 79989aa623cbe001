//! Operations on all metadata shards, mostly run by the first shard's leader: counts, flushes, and
//! other calls of operators.

use crate::admin::totals::count_totals;
use crate::peers::FORWARDED_ADMIN_CALL_TIMEOUT;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::admin::FlushReport;
use ebb_metaplane_protocol::shards::{ShardCall, ShardStats};
use ebb_metaplane_protocol::{AdminCall, AdminReply, FsError, FsResult, Request, UnixNanos};
use ebb_namespace::NamespaceStatus;
use ebb_voter::raft::clock::now;
use futures::future::join_all;
use std::sync::Arc;

/// Maximum number of rounds of a flush of all shards. A further round follows a rename between
/// shards, which may have taken a dirty file to a shard that was already flushed.
const FLUSH_ROUNDS_MAX: usize = 8;
/// How often such a flush asks all shards for their counts, to get some that no rename has crossed.
const STEADY_COUNTS_ATTEMPTS_MAX: usize = 20;

fn cross_shard_renames_in(shards: &[ShardStats]) -> u64 {
    shards.iter().map(|stats| stats.incoming_cross_shard_rename_count).sum()
}

/// Returns a time that no shard's clock had passed when it made its entry in `shards`.
fn latest_time_in(shards: &[ShardStats]) -> UnixNanos {
    shards.iter().filter_map(|stats| stats.now).fold(now(), UnixNanos::max)
}

impl MetadataShardService {
    pub(super) async fn collect_shard_stats(&self) -> FsResult<ShardStats> {
        let read = self.voter.read(|r| -> FsResult<_> {
            Ok((
                r.namespace_status()?,
                r.incoming_cross_shard_rename_count()?,
                self.cluster_map_in(r)?,
                self.counters(r)?,
            ))
        });
        let (c, incoming_cross_shard_rename_count, map, counters) = read.await??;
        Ok(ShardStats {
            inode_count: c.inode_count,
            directory_count: c.directory_count,
            used_bytes: c.total_file_bytes,
            dirty_inode_count: c.dirty_inode_count,
            oldest_dirtied_at: c.oldest_dirtied_at,
            pending_s3_key_op_count: c.pending_s3_key_op_count,
            lost_file_count: c.lost_file_count,
            incoming_cross_shard_rename_count,
            counters,
            leader_id_and_pid: self.voter_and_process_id(),
            s3_requests: self.bucket_manager.first_bucket.request_counts(),
            added_buckets: self.bucket_manager.added_bucket_statuses()?,
            recent_sync_latency_ms: self.voter.log.recent_sync_latency_ms(),
            outside_age_ms: self.bucket_manager.outside_age_ms(),
            jobs: c.job_totals,
            write_back_problems: self.flusher.report_overdue_s3_changes(),
            warnings: Vec::from_iter(
                self.users
                    .limiter
                    .inline_data_warning()?
                    .into_iter()
                    .chain(self.flusher.full_share_warnings())
                    .chain(self.flusher.left_out_settings_warning())
                    .chain(self.bucket_manager.inode_warnings()?),
            ),
            voters: self.voter.voters(),
            needs_data_nodes: self.nodes.should_start_nodes(&map),
            now: Some(now()),
            kept: self.admin.keeper.statuses_in_this_shard()?,
        })
    }

    /// Adds the other metadata shards' counts of inodes, bytes and pending work to `own`. Also
    /// returns each shard's report.
    pub(crate) async fn add_stats_of_other_shards(
        &self,
        own: &mut NamespaceStatus,
    ) -> FsResult<Vec<ShardStats>> {
        let mut all = Vec::new();
        for reply in self.call_other_shard_leaders(&ShardCall::Counts).await? {
            let c = reply.into_counts()?;
            // Each metadata shard counts the root directory as an inode, but it must be counted
            // only once.
            own.inode_count += c.inode_count.saturating_sub(1);
            own.directory_count += c.directory_count.saturating_sub(1);
            own.total_file_bytes += c.used_bytes;
            own.dirty_inode_count += c.dirty_inode_count;
            own.pending_s3_key_op_count += c.pending_s3_key_op_count;
            own.lost_file_count += c.lost_file_count;
            if c.jobs.jobs > 0 {
                // All jobs are in one metadata shard, so that shard's job counts are the cluster's.
                own.job_totals = c.jobs;
            }
            own.oldest_dirtied_at = match (own.oldest_dirtied_at, c.oldest_dirtied_at) {
                (Some(a), Some(b)) => Some(a.min(b)),
                (a, b) => a.or(b),
            };
            all.push(c);
        }
        Ok(all)
    }

    /// Returns the total number of renames between metadata shards so far.
    pub(crate) async fn cross_shard_rename_count(&self) -> FsResult<u64> {
        Ok(cross_shard_renames_in(&self.stats_of_all_shards().await?))
    }

    async fn stats_of_all_shards(&self) -> FsResult<Vec<ShardStats>> {
        let mut all = vec![self.collect_shard_stats().await?];
        for reply in self.call_other_shard_leaders(&ShardCall::Counts).await? {
            all.push(reply.into_counts()?);
        }
        Ok(all)
    }

    /// Whether `shards` shows that no inode has been dirty since `time`. The counts are repeated if
    /// a rename has crossed them, because they may lack its inodes.
    async fn is_all_flushed_up_to(&self, time: UnixNanos, mut shards: Vec<ShardStats>) -> bool {
        for _ in 0..STEADY_COUNTS_ATTEMPTS_MAX {
            if shards.iter().any(|stats| stats.oldest_dirtied_at.is_some_and(|at| at <= time)) {
                break;
            }
            let Ok(next) = self.stats_of_all_shards().await else { break };
            if cross_shard_renames_in(&next) == cross_shard_renames_in(&shards) {
                return true;
            }
            shards = next;
        }
        false
    }

    /// Flushes all shards, in rounds, until no dirty file can have escaped by a rename (R64).
    async fn flush_all_shards(self: &Arc<Self>, call: &AdminCall) -> FsResult<FlushReport> {
        let mut sum = FlushReport::default();
        let mut before = self.stats_of_all_shards().await.ok();
        // While renames go on, the times of the dirty inodes decide. All must pass two cutoffs,
        // because a flush that began before this call renews the time, too. One more round then
        // waits for the deletes.
        let (mut cutoff, mut cutoffs_left) = (before.as_deref().map(latest_time_in), 2);
        for _ in 0..FLUSH_ROUNDS_MAX {
            let ask = |shard| self.send_admin_call_to_shard(shard, call);
            let others = join_all(self.shard.other_shard_indexes().map(ask)).await;
            sum.merge(self.admin.flushes.sync_subtree_and_report(InodeId::ROOT).await?);
            for reply in others {
                let AdminReply::Flushed(theirs) = reply? else { continue };
                sum.merge(theirs);
            }
            if sum.dirty_inode_count > 0 || cutoffs_left == 0 {
                return Ok(sum);
            }
            let Ok(after) = self.stats_of_all_shards().await else { continue };
            if before.as_deref().map(cross_shard_renames_in) == Some(cross_shard_renames_in(&after))
            {
                return Ok(sum);
            }
            if let Some(time) = cutoff
                && self.is_all_flushed_up_to(time, after.clone()).await
            {
                (cutoff, cutoffs_left) = (None, cutoffs_left - 1);
            }
            before = self.stats_of_all_shards().await.ok();
            cutoff = cutoff.or(before.as_deref().map(latest_time_in));
        }
        let why = "renames between metadata shards keep moving unflushed files: try again";
        sum.dirty_inode_count += 1;
        sum.failed_paths_and_reasons.push(("/".into(), why.into()));
        Ok(sum)
    }

    async fn send_admin_call_to_shard(&self, shard: u8, call: &AdminCall) -> FsResult<AdminReply> {
        let request = Request::Admin(call.clone());
        let sent = self.send_request_to_shard_leader(shard, &request, FORWARDED_ADMIN_CALL_TIMEOUT);
        sent.await?.into_admin()?
    }

    /// Forwards an operator's call to the other metadata shards that it concerns. Returns the
    /// reply, or `None` if this shard must still execute the call itself.
    pub(crate) async fn forward_admin_call(
        self: &Arc<Self>,
        call: &AdminCall,
    ) -> FsResult<Option<AdminReply>> {
        if !self.shard.has_other_shards() {
            return Ok(None);
        }
        let ask = |shard| self.send_admin_call_to_shard(shard, call);
        let inode = match call {
            _ if let Some(inode) = call.inode() => inode,
            AdminCall::Revert => InodeId::ROOT,
            AdminCall::AddVoter { .. } | AdminCall::RemoveVoter { .. } => {
                return Box::pin(self.cluster.seating.rebalance_voters(call))
                    .await
                    .map(|()| Some(AdminReply::Done));
            }
            _ => return Ok(None),
        };
        if inode != InodeId::ROOT {
            // The caller follows redirects, also those of an inode that has moved (R64).
            return match self.remote_shard_of_inode(inode) {
                Some(shard) => Err(FsError::Elsewhere { shard, count: self.shard.shard_count }),
                None => Ok(None),
            };
        }
        if let AdminCall::Flush { wait: true, .. } = call {
            return Ok(Some(AdminReply::Flushed(Box::pin(self.flush_all_shards(call)).await?)));
        }
        let others = join_all(self.shard.other_shard_indexes().map(ask)).await;
        if let AdminCall::Totals(request) = call {
            let mut sum = Box::pin(count_totals(&self.admin.flushes, &self.nodes, request)).await?;
            for reply in others {
                sum.merge(reply?.into_totals()?, request.query.limit);
            }
            return Ok(Some(AdminReply::Totals(sum)));
        }
        if let AdminCall::WarmProgress { .. } | AdminCall::WarmProgressAs { .. } = call {
            let mut sum = self.admin.warmer.warm_progress(inode, call.warming_user());
            for reply in others {
                let AdminReply::Warming(theirs) = reply? else { continue };
                sum = sum.zip(theirs).map(|(sum, theirs)| sum.merged_with(theirs));
            }
            return Ok(Some(AdminReply::Warming(sum)));
        }
        if let AdminCall::DropStuckData { yes, .. } = call {
            let mut sum = self.flusher.drop_stuck_data_if_confirmed(inode, *yes).await?;
            for reply in others {
                match reply {
                    Ok(AdminReply::Abandoned(theirs)) => {
                        sum.done &= theirs.done;
                        sum.merge(theirs);
                    }
                    // The operator must still learn what the other shards have dropped.
                    _ if *yes => sum.done = false,
                    other => drop(other?),
                }
            }
            return Ok(Some(AdminReply::Abandoned(sum)));
        }
        let mut sum = match call {
            AdminCall::Revert => self.flusher.revert_changes_refused_by_s3().await?,
            _ => return others.into_iter().find(Result::is_err).transpose().map(|_| None),
        };
        for reply in others {
            let AdminReply::Flushed(theirs) = reply? else { continue };
            sum.merge(theirs);
        }
        Ok(Some(AdminReply::Flushed(sum)))
    }
}
