//! Starts and ends the leader's loops of each bucket (PROTOCOL R243), and undoes a removal that its
//! `ebb bucket remove` has abandoned (R242).

use crate::base::{ShardContext, StopSignal};
use crate::bucket::BucketManager;
use crate::bucket::open::OpenBucket;
use crate::flush::Flusher;
use crate::flush::keys::UnansweredRequestsByNonce;
use ebb_dataplane_protocol::BucketId;
use ebb_metaplane_protocol::admin::UNCONFIRMED_SHUTDOWN_TIMEOUT;
use ebb_metaplane_protocol::buckets::{BucketCommand, BucketPhase};
use ebb_metaplane_protocol::{Command, FsResult};
use ebb_namespace::BucketRecord;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::DropGuard;

/// The pause after a failed attempt to take over from the last leader.
const RECOVERY_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Ends when the previous leader's requests are recorded. `None`: the leadership has ended first.
type Recovery = Shared<BoxFuture<'static, Option<UnansweredRequestsByNonce>>>;

/// The added buckets that have loops. Dropping a guard ends them.
type RunningLoops = BTreeMap<BucketId, (Arc<OpenBucket>, DropGuard)>;

/// Runs each bucket's loops during one leadership.
pub(super) struct BucketLoops {
    pub(super) context: Arc<ShardContext>,
    pub(super) bucket_manager: Arc<BucketManager>,
    pub(super) flusher: Arc<Flusher>,
}

impl BucketLoops {
    /// The leader's loop that keeps loops running for the first bucket, and for each added bucket
    /// of this metadata shard.
    pub(super) async fn run(self: Arc<Self>, stop: StopSignal) {
        let (loops, stop_of_recovery) = (Arc::clone(&self), stop.clone());
        let recovery = async move { loops.recover_s3_requests(stop_of_recovery).await };
        let recovery = self.context.background_runtime.spawn(recovery);
        let recovery = recovery.map(|ended| ended.ok().flatten()).boxed().shared();
        self.spawn_loops_of_bucket(&self.bucket_manager.first_bucket, &recovery, &stop);
        let wakeups = &self.context.loop_wakeups;
        let follow_records = async {
            let (mut running, tick) =
                (RunningLoops::new(), self.context.config.timings.idle_loop_interval());
            loop {
                if let Err(error) = self.follow_bucket_records(&mut running, &recovery, &stop).await
                {
                    tracing::debug!(%error, "looking at the added buckets failed; retrying");
                }
                let _ = tokio::time::timeout(tick, wakeups.buckets_changed.notified()).await;
            }
        };
        let all = futures::future::join3(
            follow_records,
            self.pass_wakeups_on(&wakeups.flush_due, |bucket| &bucket.flush_due),
            self.pass_wakeups_on(&wakeups.s3_key_ops_due, |bucket| &bucket.key_ops_due),
        );
        stop.0.run_until_cancelled(all).await;
    }

    /// Most tasks that make work for a loop don't know for which bucket. So all are woken.
    async fn pass_wakeups_on(&self, from: &Notify, to: fn(&OpenBucket) -> &Notify) {
        loop {
            from.notified().await;
            self.bucket_manager.open_buckets().iter().for_each(|bucket| to(bucket).notify_one());
        }
    }

    /// Records in the Raft log which S3 requests of the previous leader have an unknown outcome. No
    /// bucket may be changed before that.
    async fn recover_s3_requests(&self, stop: StopSignal) -> Option<UnansweredRequestsByNonce> {
        let unanswered = loop {
            match self.flusher.recover_from_previous_leader().await {
                Ok(unanswered) => break unanswered,
                Err(e) => tracing::debug!(error = %e, "taking over from the last leader"),
            }
            if stop.is_stopped_after_sleep(RECOVERY_RETRY_DELAY).await {
                return None;
            }
        };
        self.bucket_manager
            .raft_term_of_s3_request_recovery
            .store(self.context.voter.leading_term().unwrap_or(0), Ordering::Release);
        Some(unanswered)
    }

    /// Spawns the loops that compare a bucket, flush to it, delete in it, and abort its uploads.
    fn spawn_loops_of_bucket(
        &self,
        bucket: &Arc<OpenBucket>,
        recovery: &Recovery,
        stop: &StopSignal,
    ) {
        let (manager, open, until) =
            (Arc::clone(&self.bucket_manager), Arc::clone(bucket), stop.clone());
        tokio::spawn(async move { manager.run_bucket_scans(&open, until).await });
        let (flusher, bucket) = (Arc::clone(&self.flusher), Arc::clone(bucket));
        let (recovery, stop) = (recovery.clone(), stop.clone());
        self.context.background_runtime.spawn(async move {
            let Some(unanswered) = recovery.await else { return };
            futures::future::join4(
                flusher.run_pending_s3_key_ops_loop(&bucket, stop.clone(), unanswered),
                flusher.run_abandoned_upload_cleanup(&bucket, stop.clone()),
                flusher.run_probe_upload_cleanup(&bucket, stop.clone()),
                flusher.run_flusher(&bucket, stop.clone()),
            )
            .await;
        });
    }

    async fn follow_bucket_records(
        &self,
        running: &mut RunningLoops,
        recovery: &Recovery,
        stop: &StopSignal,
    ) -> FsResult<()> {
        let manager = &self.bucket_manager;
        manager
            .has_added_buckets
            .store(!self.context.user_table()?.buckets.is_empty(), Ordering::Relaxed);
        let records = self.context.read_state(|r| r.bucket_records())?;
        manager.close_removed_buckets(&records);
        running.retain(|id, _| records.iter().any(|record| record.entry.id == *id));
        for record in records.iter().filter(|record| record.phase != BucketPhase::Adding) {
            let bucket = manager.bucket_by_id(record.entry.id);
            // An entry that has changed has a new client.
            if !running.get(&bucket.id()).is_some_and(|(known, _)| Arc::ptr_eq(known, &bucket)) {
                let guard = self.spawn_loops_of_added_bucket(record, &bucket, recovery, stop);
                running.insert(bucket.id(), (Arc::clone(&bucket), guard));
            }
            bucket.is_draining.store(record.phase != BucketPhase::Serving, Ordering::Relaxed);
            if record.phase == BucketPhase::Draining
                && let Ok(removal) = bucket.removal.try_lock()
                && removal.last_call_at.elapsed() >= UNCONFIRMED_SHUTDOWN_TIMEOUT
            {
                let resume = Command::Bucket(BucketCommand::Resume(bucket.id()));
                self.context.submit_server_command(resume).await?;
                let directory = &record.entry.directory;
                tracing::warn!(directory, "`ebb bucket remove` has ended early: the bucket stays");
            }
        }
        Ok(())
    }

    fn spawn_loops_of_added_bucket(
        &self,
        record: &BucketRecord,
        bucket: &Arc<OpenBucket>,
        recovery: &Recovery,
        stop: &StopSignal,
    ) -> DropGuard {
        let stop = StopSignal(stop.0.child_token());
        // A new leader doesn't know when `ebb bucket remove` last called.
        if let Ok(mut removal) = bucket.removal.try_lock() {
            removal.last_call_at = ebb_rpc::awake::Instant::now();
        }
        if !record.entry.is_unverified {
            self.spawn_loops_of_bucket(bucket, recovery, &stop);
            let (manager, bucket) = (Arc::clone(&self.bucket_manager), Arc::clone(bucket));
            let (record, stop) = (record.clone(), stop.clone());
            tokio::spawn(async move {
                stop.0.run_until_cancelled(manager.run_added_bucket_upkeep(&bucket, &record)).await
            });
        }
        stop.0.drop_guard()
    }
}
