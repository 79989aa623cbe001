//! Runs a cluster shutdown (`ebb down`): waits until S3 has everything, reports what delays that,
//! and releases the bucket.
//!
//! Until it confirms the shutdown, `ebb down` holds a lease on the shutdown, and renews the lease
//! with each call. If `ebb down` is killed, the lease expires, and the cluster returns to normal
//! service (PROTOCOL R102).

use super::flush::{INODES_PER_TREE_WALK_STEP, REPORTED_FLUSH_FAILURES_MAX};
use crate::base::{ShardContext, StopSignal};
use crate::bucket::BucketManager;
use crate::clients::delegations::Delegations;
use crate::clients::sessions::Sessions;
use crate::clients::unlinked::UnlinkedFiles;
use crate::flush::Flusher;
use crate::users::bill::Billing;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::admin::{FlushReport, UNCONFIRMED_SHUTDOWN_TIMEOUT};
use ebb_metaplane_protocol::lease::CACHE_LEASE_DURATION;
use ebb_metaplane_protocol::shards::ShardCall;
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use ebb_rpc::awake::Instant;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{Mutex, MutexGuard};

/// Pause between two checks whether the `ebb down` command has gone silent in the middle of a
/// cluster shutdown.
const ABANDONED_SHUTDOWN_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a shutdown that abandons dirty data waits for S3. Even such a shutdown uploads the user
/// table, and records in the bucket that the cluster has stopped.
const BUCKET_RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// One shutdown call works for this long, then reports its progress. The caller calls again.
const SHUTDOWN_PROGRESS_REPLY_INTERVAL: Duration = Duration::from_secs(1);
/// How often a waiting shutdown checks which sessions have unlinked files open.
const OPEN_UNLINKED_FILES_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A guard that is held during one call of `ebb down`. Dropping it records the time of the call,
/// which keeps the leader from cancelling the shutdown as abandoned.
struct ShutdownCallLockGuard<'a>(MutexGuard<'a, Instant>);

impl Drop for ShutdownCallLockGuard<'_> {
    fn drop(&mut self) {
        *self.0 = Instant::now();
    }
}

/// The progress of a shutdown's last phase. All dirty data is flushed by then, and the shutdown
/// waits only until the unlinked files that clients still have open are deleted.
#[derive(Debug, Default)]
struct ShutdownProgress {
    final_phase_started_at: Option<Instant>,
    /// When the shutdown last searched for sessions that have unlinked files open.
    open_unlinked_files_checked_at: Option<Instant>,
}

/// One metadata shard's part in a shutdown. The first shard's leader runs it for all shards.
pub(crate) struct Shutdown {
    context: Arc<ShardContext>,
    bucket_manager: Arc<BucketManager>,
    flusher: Arc<Flusher>,
    sessions: Arc<Sessions>,
    delegations: Arc<Delegations>,
    unlinked_files: Arc<UnlinkedFiles>,
    billing: Arc<Billing>,
    /// When `ebb down` last called this leader. If the calls stop, the shutdown is cancelled. The
    /// mutex also serializes the calls that advance, confirm or cancel a shutdown.
    last_call_at: Mutex<Instant>,
    /// The progress of a shutdown that the first metadata shard runs, and that asks this shard
    /// again and again what is left.
    shard_progress: Mutex<ShutdownProgress>,
}

impl Shutdown {
    pub(crate) fn new(
        context: &Arc<ShardContext>,
        bucket_manager: &Arc<BucketManager>,
        flusher: &Arc<Flusher>,
        sessions: &Arc<Sessions>,
        delegations: &Arc<Delegations>,
        unlinked_files: &Arc<UnlinkedFiles>,
        billing: &Arc<Billing>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            bucket_manager: Arc::clone(bucket_manager),
            flusher: Arc::clone(flusher),
            sessions: Arc::clone(sessions),
            delegations: Arc::clone(delegations),
            unlinked_files: Arc::clone(unlinked_files),
            billing: Arc::clone(billing),
            last_call_at: Mutex::new(Instant::now()),
            shard_progress: Mutex::default(),
        }
    }

    /// Waits until no other call is advancing, confirming or cancelling the shutdown, and returns a
    /// guard that keeps such calls out.
    async fn lock_for_shutdown_request(&self) -> ShutdownCallLockGuard<'_> {
        ShutdownCallLockGuard(self.last_call_at.lock().await)
    }

    /// Works on the cluster's shutdown for about `SHUTDOWN_PROGRESS_REPLY_INTERVAL`, and reports
    /// the progress. The shutdown is complete when the report's `dirty_inode_count` is zero.
    pub(crate) async fn advance_cluster_shutdown(
        &self,
        abandon_dirty_data: bool,
    ) -> FsResult<FlushReport> {
        let _call = self.lock_for_shutdown_request().await;
        let term = self.context.voter.leading_term();
        let read_only = self.context.config.bucket.read_only;
        if !read_only
            && !self.bucket_manager.is_bucket_owner()
            && !self.bucket_manager.ownership.is_lost()
            && !self.bucket_manager.is_owner_object_cached_in_raft_term().await
        {
            self.context.loop_wakeups.bucket_ownership_check_due.notify_one();
            return Err(ebb_namespace::retry_later_error(
                "the new leader doesn't own the bucket yet",
            ));
        }
        self.context.submit_server_command(Command::SetShutdown(true)).await?;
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
            && self.context.current_namespace_status()?.dirty_inode_count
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
            self.context.event_counters.upload_progress_count.load(Ordering::Relaxed);
        let before = self.context.event_counters.flushed_inodes.load(Ordering::Relaxed);
        let bytes = self.context.event_counters.flushed_bytes.load(Ordering::Relaxed);
        let begun = Instant::now();
        let (mut progress, mut was_done) = (ShutdownProgress::default(), false);
        let mut report = loop {
            self.context.check_still_leader(term)?;
            let left = self.count_shutdown_blockers(&mut progress).await?
                + self.count_other_shards_shutdown_blockers().await?;
            let left = left.max(u64::from(self.flusher.flush_tracker.has_active_flushes()));
            // The shutdown finishes only if two counts in a row find no pending work. One count
            // isn't enough: a message between metadata shards may give new work to a shard that has
            // just reported zero.
            if left == 0 && was_done {
                self.bucket_manager.upload_user_table_if_outdated(true).await?;
                self.billing.upload_billing_lines(None).await?;
                self.context.call_other_shard_leaders(&ShardCall::StoreHours).await?;
                self.bucket_manager.release_added_buckets().await?;
                self.context.call_other_shard_leaders(&ShardCall::ReleaseBuckets).await?;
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
        report.is_uploading =
            self.context.event_counters.upload_progress_count.load(Ordering::Relaxed)
                > progress_count_before;
        report.flushed_inode_count =
            self.context.event_counters.flushed_inodes.load(Ordering::Relaxed) - before;
        report.uploaded_bytes =
            self.context.event_counters.flushed_bytes.load(Ordering::Relaxed) - bytes;
        Ok(report)
    }

    /// Counts what a shutdown still waits for in this metadata shard, such as dirty inodes, pending
    /// S3 deletes, delegations and running jobs. Also recalls the delegations, and wakes the
    /// background loops that do the work. When nothing else is left, ends the sessions that have
    /// unlinked files open.
    async fn count_shutdown_blockers(&self, progress: &mut ShutdownProgress) -> FsResult<u64> {
        // Recalls the delegations before it counts dirty inodes and other pending work. A session
        // with a delegation may have queued changes that the state machine doesn't know yet.
        let holders = self.delegations.recall_delegations_of_subtree(InodeId::ROOT)?.len() as u64;
        let c = self.context.current_namespace_status()?;
        let has_cross_shard_work =
            self.context.voter.read_local_state(|r| r.has_pending_cross_shard_work())?;
        let uploads = self.context.read_state(|r| r.unfinished_multipart_uploads(1))?;
        let rest = holders
            + c.dirty_inode_count
            + u64::from(c.dirty_inode_count == 0) * uploads.len() as u64
            + c.pending_s3_key_op_count
            + c.notifications_to_primaries_count
            + c.pending_dir_rename_count
            + u64::from(has_cross_shard_work)
            + u64::from(c.job_totals.jobs);
        if rest > 0 {
            self.context.loop_wakeups.outgoing_shard_messages_pending.notify_one();
            self.context.loop_wakeups.flush_due.notify_one();
            self.context.loop_wakeups.notifications_to_nodes_pending.notify_one();
            self.flusher.trigger_s3_deletes_now();
            return Ok(rest);
        }
        let since = *progress.final_phase_started_at.get_or_insert_with(Instant::now);
        let mut left = self.unlinked_files.count_unlinked_leased_files()?;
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
                .unlinked_files
                .sessions_using_unlinked_files(since.elapsed() >= CACHE_LEASE_DURATION)?;
            progress.open_unlinked_files_checked_at = Some(Instant::now());
            left += readers.len() as u64;
            if !readers.is_empty() {
                tracing::info!(?readers, "ending the sessions that have unlinked files open");
                self.sessions.end_sessions(readers).await?;
            }
        }
        Ok(left)
    }

    /// Lists what delays a shutdown, and why: failed flushes and deletes, jobs, lost S3 replies.
    fn shutdown_blocker_paths_and_reasons(&self) -> FsResult<Vec<(String, String)>> {
        let everything = ebb_metaplane_protocol::UnixNanos(i64::MAX);
        let dirty = self
            .context
            .read_state(|r| r.inodes_due_for_flush(INODES_PER_TREE_WALK_STEP, everything, None))?;
        let keys = self
            .context
            .read_state(|r| r.s3_keys_with_dangling_requests(REPORTED_FLUSH_FAILURES_MAX))?;
        let jobs = self.context.voter.read_local_state(|r| r.jobs())?.unwrap_or_default();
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
            (self.context.key_text(&key), why)
        });
        Ok(dirty
            .iter()
            .filter_map(|d| {
                Some((self.context.path_text(d.inode), self.flusher.flush_failure_reason(d.inode)?))
            })
            .take(REPORTED_FLUSH_FAILURES_MAX)
            .chain(
                refused.into_iter().map(|(key, failure)| {
                    (self.context.key_text(&key), failure.message_with_advice())
                }),
            )
            .chain(jobs.take(REPORTED_FLUSH_FAILURES_MAX))
            .chain(waiting)
            .collect())
    }

    /// Makes a finished shutdown final, so that the leader doesn't cancel it as abandoned.
    pub(crate) async fn confirm_shutdown(&self) -> FsResult<()> {
        let _call = self.lock_for_shutdown_request().await;
        self.context.submit_server_command(Command::ConfirmShutdown).await.map(drop)
    }

    /// Cancels a shutdown because an operator or the controller asks for that.
    pub(crate) async fn resume_service(&self) -> FsResult<()> {
        let _call = self.lock_for_shutdown_request().await;
        self.cancel_shutdown().await
    }

    /// The leader's loop that cancels an unfinished cluster shutdown if the `ebb down` command
    /// stops calling, for example because it was killed.
    pub(crate) async fn run_undo_abandoned_shutdown_loop(&self, stop: StopSignal) {
        // Act as if `ebb down` had just called. A new leader doesn't know when the previous leader
        // last heard from `ebb down`, so it waits the full timeout before cancelling a shutdown.
        drop(self.lock_for_shutdown_request().await);
        while !stop.is_stopped_after_sleep(ABANDONED_SHUTDOWN_CHECK_INTERVAL).await {
            if let Err(error) = self.undo_abandoned_shutdown().await {
                tracing::debug!(%error, "undoing a shutdown failed; retrying");
            }
        }
    }

    async fn undo_abandoned_shutdown(&self) -> FsResult<()> {
        let asked = self.last_call_at.lock().await;
        let status = self.context.read_state(|r| r.namespace_status())?;
        if status.is_cluster_shutting_down
            && !status.is_cluster_shutdown_final
            && asked.elapsed() >= UNCONFIRMED_SHUTDOWN_TIMEOUT
        {
            self.cancel_shutdown().await?;
            tracing::warn!("`ebb down` has ended before its shutdown: the cluster works again");
        }
        Ok(())
    }

    /// Cancels a shutdown, so that the cluster accepts changes again.
    async fn cancel_shutdown(&self) -> FsResult<()> {
        self.flusher.flush_tracker.is_flushing_everything.store(false, Ordering::Release);
        // The S3 object `.ebb/owner` says which cluster owns the bucket. A shutdown gives up the
        // ownership by marking that object. Rewrite the object only if the ownership is gone.
        // Otherwise avoid the request, because S3 may be unavailable.
        if !self.bucket_manager.is_bucket_owner() && !self.context.config.bucket.read_only {
            self.bucket_manager.mark_owner_object_running().await?;
        }
        self.set_other_shards_shutdown_flag(false).await?;
        self.context.submit_server_command(Command::SetShutdown(false)).await.map(drop)
    }

    /// Tells all other shards that the cluster shuts down, or that the shutdown was cancelled.
    async fn set_other_shards_shutdown_flag(&self, down: bool) -> FsResult<()> {
        self.context.call_other_shard_leaders(&ShardCall::ShutDown(down)).await.map(drop)
    }

    /// Answers [`ShardCall::ShutDown`].
    pub(crate) async fn set_own_shutdown_flag(&self, down: bool) -> FsResult<()> {
        if !down {
            *self.shard_progress.lock().await = ShutdownProgress::default();
            self.flusher.flush_tracker.is_flushing_everything.store(false, Ordering::Release);
        }
        self.context.submit_server_command(Command::SetShutdown(down)).await.map(drop)
    }

    /// Tells the other metadata shards to flush everything for a shutdown. Returns the sum of what
    /// they still wait for, such as dirty inodes and pending S3 deletes. Zero means that all of
    /// them are done.
    async fn count_other_shards_shutdown_blockers(&self) -> FsResult<u64> {
        let mut left = 0;
        for reply in self.context.call_other_shard_leaders(&ShardCall::Drain).await? {
            left += reply.into_number()?;
        }
        Ok(left)
    }

    /// Answers [`ShardCall::Drain`].
    pub(crate) async fn drain_own_shard(&self) -> FsResult<u64> {
        self.flusher.flush_tracker.is_flushing_everything.store(true, Ordering::Release);
        let mut progress = self.shard_progress.lock().await;
        self.count_shutdown_blockers(&mut progress).await
    }
}
