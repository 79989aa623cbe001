//! Runs a cluster shutdown (`ebb down`): waits until S3 has everything, reports what delays that,
//! and releases the bucket. `leader/shutdown.rs` cancels a shutdown that its caller has abandoned.

use super::flush::{INODES_PER_TREE_WALK_STEP, REPORTED_FLUSH_FAILURES_MAX};
use crate::base::fs_error;
use crate::service::MetadataShardService;
use crate::service::shutdown::ShutdownProgress;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::admin::FlushReport;
use ebb_metaplane_protocol::lease::CACHE_LEASE_DURATION;
use ebb_metaplane_protocol::shards::ShardCall;
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use ebb_rpc::awake::Instant;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a shutdown that abandons dirty data waits for S3. Even such a shutdown uploads the user
/// table, and records in the bucket that the cluster has stopped.
const BUCKET_RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// One shutdown call works for this long, then reports its progress. The caller calls again.
const SHUTDOWN_PROGRESS_REPLY_INTERVAL: Duration = Duration::from_secs(1);
/// How often a waiting shutdown checks which sessions have unlinked files open.
const OPEN_UNLINKED_FILES_POLL_INTERVAL: Duration = Duration::from_millis(500);

impl MetadataShardService {
    /// Works on the cluster's shutdown for about `SHUTDOWN_PROGRESS_REPLY_INTERVAL`, and reports
    /// the progress. The shutdown is complete when the report's `dirty_inode_count` is zero.
    pub(super) async fn advance_cluster_shutdown(
        self: &Arc<Self>,
        abandon_dirty_data: bool,
    ) -> FsResult<FlushReport> {
        let term = self.voter.leading_term();
        let read_only = self.config.bucket.read_only;
        if !read_only
            && !self.bucket_manager.is_bucket_owner()
            && !self.bucket_manager.ownership.is_lost()
            && !self.bucket_manager.is_owner_object_cached_in_raft_term().await
        {
            self.loop_wakeups.bucket_ownership_check_due.notify_one();
            return Err(ebb_namespace::retry_later_error(
                "the new leader doesn't own the bucket yet",
            ));
        }
        self.submit_server_command(Command::SetShutdown(true)).await?;
        self.set_other_shards_shutdown_flag(true).await?;
        if read_only {
            return Ok(FlushReport::default());
        }
        if abandon_dirty_data {
            let release = async {
                // Even a shutdown that abandons dirty data must upload the current user table.
                // Otherwise a cluster that restarts from the bucket would accept revoked tokens
                // again (R119).
                self.bucket_manager.upload_user_table_if_outdated(false).await?;
                self.bucket_manager.record_shutdown_in_bucket().await
            };
            let released = tokio::time::timeout(BUCKET_RELEASE_TIMEOUT, release);
            let silent = |_| FsError::S3Unavailable("the bucket could not be released".into());
            released.await.map_err(silent)??;
            return Ok(FlushReport::default());
        }
        if !self.bucket_manager.is_bucket_owner()
            && self.current_namespace_status()?.dirty_inode_count
                + self.count_other_shards_shutdown_blockers().await?
                == 0
        {
            // An earlier call has already finished the shutdown, and recorded in the bucket's owner
            // object that this cluster has stopped.
            return Ok(FlushReport::default());
        }
        if !self.flusher.flush_tracker.is_flushing_everything.swap(true, Ordering::AcqRel) {
            self.flusher.flush_tracker.retry_all_failures_now();
        }
        let progress_count_before =
            self.event_counters.upload_progress_count.load(Ordering::Relaxed);
        let before = self.event_counters.flushed_inodes.load(Ordering::Relaxed);
        let bytes = self.event_counters.flushed_bytes.load(Ordering::Relaxed);
        let begun = Instant::now();
        let (mut progress, mut was_done) = (ShutdownProgress::default(), false);
        let mut report = loop {
            self.check_still_leader(term)?;
            let left = self.count_shutdown_blockers(&mut progress).await?
                + self.count_other_shards_shutdown_blockers().await?;
            let left = left.max(u64::from(self.flusher.flush_tracker.has_active_flushes()));
            // The shutdown finishes only if two counts in a row find no pending work. One count
            // isn't enough: a message between metadata shards may give new work to a shard that has
            // just reported zero.
            if left == 0 && was_done {
                self.bucket_manager.upload_user_table_if_outdated(true).await?;
                self.users.billing.upload_billing_lines(None).await?;
                self.call_other_shard_leaders(&ShardCall::StoreHours).await?;
                self.bucket_manager.release_added_buckets().await?;
                self.call_other_shard_leaders(&ShardCall::ReleaseBuckets).await?;
                self.bucket_manager.record_shutdown_in_bucket().await?;
                self.flusher.flush_tracker.is_flushing_everything.store(false, Ordering::Release);
                break FlushReport::default();
            }
            was_done = left == 0;
            // Send a progress report only while some work is left. The caller would take a
            // `dirty_inode_count` of zero to mean that the shutdown is complete.
            if !was_done && begun.elapsed() >= SHUTDOWN_PROGRESS_REPLY_INTERVAL {
                break FlushReport {
                    dirty_inode_count: left,
                    failed_paths_and_reasons: self.shutdown_blocker_paths_and_reasons()?,
                    ..FlushReport::default()
                };
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        report.is_uploading = self.event_counters.upload_progress_count.load(Ordering::Relaxed)
            > progress_count_before;
        report.flushed_inode_count =
            self.event_counters.flushed_inodes.load(Ordering::Relaxed) - before;
        report.uploaded_bytes = self.event_counters.flushed_bytes.load(Ordering::Relaxed) - bytes;
        Ok(report)
    }

    /// Counts what a shutdown still waits for in this metadata shard, such as dirty inodes, pending
    /// S3 deletes, delegations and running jobs. Also recalls the delegations, and wakes the
    /// background loops that do the work. When nothing else is left, ends the sessions that have
    /// unlinked files open.
    pub(crate) async fn count_shutdown_blockers(
        &self,
        progress: &mut ShutdownProgress,
    ) -> FsResult<u64> {
        // Recalls the delegations before it counts dirty inodes and other pending work. A session
        // with a delegation may have queued changes that the state machine doesn't know yet.
        let holders =
            self.clients.delegations.recall_delegations_of_subtree(InodeId::ROOT)?.len() as u64;
        let c = self.current_namespace_status()?;
        let has_cross_shard_work = self
            .voter
            .read_local_state(|_, r| r.has_pending_cross_shard_work())
            .map_err(fs_error)?;
        let uploads = self
            .voter
            .read_local_state(|_, r| r.unfinished_multipart_uploads(1))
            .map_err(fs_error)??;
        let rest = holders
            + c.dirty_inode_count
            + u64::from(c.dirty_inode_count == 0) * uploads.len() as u64
            + c.pending_s3_key_op_count
            + c.notifications_to_primaries_count
            + c.pending_dir_rename_count
            + u64::from(has_cross_shard_work)
            + u64::from(c.job_totals.jobs);
        if rest > 0 {
            self.loop_wakeups.outgoing_shard_messages_pending.notify_one();
            self.loop_wakeups.flush_due.notify_one();
            self.loop_wakeups.notifications_to_nodes_pending.notify_one();
            self.flusher.trigger_s3_deletes_now();
            return Ok(rest);
        }
        let since = *progress.final_phase_started_at.get_or_insert_with(Instant::now);
        let mut left = self.clients.unlinked_files.count_unlinked_leased_files()?;
        // An unlinked file's S3 object is deleted only when the file is closed. So end the sessions
        // that have unlinked files open, or their objects would stay in the bucket after the
        // shutdown. The search for these sessions is rate-limited, because it reads the record of
        // every open file.
        if left == 0
            || progress
                .open_unlinked_files_checked_at
                .is_none_or(|at| at.elapsed() >= OPEN_UNLINKED_FILES_POLL_INTERVAL)
        {
            let readers = self
                .clients
                .unlinked_files
                .sessions_using_unlinked_files(since.elapsed() >= CACHE_LEASE_DURATION)?;
            progress.open_unlinked_files_checked_at = Some(Instant::now());
            left += readers.len() as u64;
            if !readers.is_empty() {
                tracing::info!(?readers, "ending the sessions that have unlinked files open");
                self.clients.sessions.end_sessions(readers).await?;
            }
        }
        Ok(left)
    }

    /// Lists what delays a shutdown, and why: failed flushes and deletes, jobs, lost S3 replies.
    fn shutdown_blocker_paths_and_reasons(&self) -> FsResult<Vec<(String, String)>> {
        let everything = ebb_metaplane_protocol::UnixNanos(i64::MAX);
        let dirty = self
            .voter
            .read_local_state(|_, r| {
                r.inodes_due_for_flush(INODES_PER_TREE_WALK_STEP, everything, None)
            })
            .map_err(fs_error)??;
        let keys = self
            .voter
            .read_local_state(|_, r| r.s3_keys_with_dangling_requests(REPORTED_FLUSH_FAILURES_MAX))
            .map_err(fs_error)??;
        let jobs =
            self.voter.read_local_state(|_, r| r.jobs()).map_err(fs_error)?.unwrap_or_default();
        let jobs =
            jobs.into_iter().map(|job| (job.dir_path(), "this job has not ended".to_owned()));
        let now = std::time::Instant::now();
        let (_, refused) = self
            .flusher
            .flush_tracker
            .failures_by_s3_key
            .list_failures_to_warn_about(REPORTED_FLUSH_FAILURES_MAX, now);
        let at = ebb_voter::raft::clock::now().0;
        let waiting = keys.into_iter().map(|(key, until)| {
            let left = until.0.saturating_sub(at).max(0) / 1_000_000_000;
            let why = format!(
                "S3 may still apply a request whose reply was lost; its signature expires in {left} s"
            );
            (self.key_text(&key), why)
        });
        Ok(dirty
            .iter()
            .filter_map(|d| {
                Some((self.path_text(d.inode), self.flusher.flush_failure_reason(d.inode)?))
            })
            .take(REPORTED_FLUSH_FAILURES_MAX)
            .chain(
                refused
                    .into_iter()
                    .map(|(key, failure)| (self.key_text(&key), failure.message_with_advice())),
            )
            .chain(jobs.take(REPORTED_FLUSH_FAILURES_MAX))
            .chain(waiting)
            .collect())
    }
}
