//! The second half of a requested flush: waits until the old S3 objects of a subtree are deleted
//! (PROTOCOL R264), in this metadata shard and in those from which its files have come.

use super::flush::{
    FLUSH_RETRY_DELAY_MAX, FLUSH_RETRY_DELAY_MIN, INODES_PER_TREE_WALK_STEP, KEYS_PER_SCAN_STEP,
    KeyScope, REPORTED_FLUSH_FAILURES_MAX, RequestedFlushes,
};
use crate::bucket::keys::start_after_to_include_key;
use crate::flush::REQUESTED_FLUSH_STALL_TIMEOUT;
use crate::flush::failures::S3WriteFailure;
use crate::flush::order::Blocker;
use ebb_dataplane_protocol::{BucketId, InodeId};
use ebb_metaplane_protocol::admin::FlushReport;
use ebb_metaplane_protocol::lease::CACHE_LEASE_DURATION;
use ebb_metaplane_protocol::shards::ShardCall;
use ebb_metaplane_protocol::{FsError, FsResult};
use ebb_namespace::{S3KeyScan, StateReader};
use ebb_rpc::awake::Instant;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::JoinHandle;

/// The longest pause after a failed delete, while a flush in another shard waits for it.
const AWAITED_DELETE_RETRY_DELAY: Duration = Duration::from_secs(10);
/// A flush of everything leaves its deletes to the bucket's loop, until they have stood still for
/// this long. A flush of a path doesn't wait for that loop, which may be busy with other paths.
const DELETE_LOOP_WAIT_MAX: Duration = Duration::from_secs(5);

/// The deletes for which a requested flush waits. A user's flush never waits for those of another
/// volume.
pub(super) struct AwaitedDeletes {
    pub(super) scope: KeyScope,
    /// S3's refusals count from this time on.
    pub(super) asked_at: std::time::Instant,
    /// Whether the flush has given up waiting.
    pub(super) has_stalled: bool,
}

impl RequestedFlushes {
    /// Waits until other shards have reported that their inodes no longer need these old keys.
    pub(super) async fn wait_for_release_by_other_shards(
        &self,
        term: Option<u64>,
        mut old_keys: Vec<(String, InodeId)>,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        let end = Instant::now() + REQUESTED_FLUSH_STALL_TIMEOUT;
        let mut spill_at = Instant::now() + CACHE_LEASE_DURATION;
        while report.dirty_inode_count == 0 {
            self.context.check_still_leader(term)?;
            self.context.voter.read_local_state(|r| {
                old_keys.retain(|(key, inode)| {
                    r.inode_backed_by_s3_key(key) == Ok(Some(*inode))
                        && r.s3_key_of_inode_id(*inode).is_err()
                })
            })?;
            if old_keys.is_empty() || Instant::now() >= end {
                let keys = old_keys.into_iter().map(|(key, _)| key).collect();
                self.add_undeleted_objects_to_report(report, keys);
                break;
            }
            // A removed file that is still open keeps its object, so that goes to a temporary key.
            if Instant::now() >= spill_at {
                let inodes = old_keys.iter().map(|(_, inode)| *inode).collect();
                self.flusher.spill_in_all_shards_counting_failures(inodes).await;
                spill_at = Instant::now() + CACHE_LEASE_DURATION;
            }
            tokio::time::sleep(FLUSH_RETRY_DELAY_MIN).await;
        }
        Ok(())
    }

    /// Waits until the S3 objects with the keys in `due` are deleted, but not beyond the deadline
    /// `end`. Returns the keys whose objects aren't deleted yet.
    pub(crate) async fn wait_for_object_deletes(
        &self,
        mut due: Vec<String>,
        end: Instant,
    ) -> FsResult<Vec<String>> {
        loop {
            due = self.context.read_state(|r| {
                let mut still = Vec::new();
                for key in due {
                    if r.is_s3_object_delete_pending(&key)? {
                        still.push(key);
                    }
                }
                Ok(still)
            })?;
            if due.is_empty() || Instant::now() >= end {
                return Ok(due);
            }
            self.flusher.trigger_s3_deletes_now();
            tokio::time::sleep(FLUSH_RETRY_DELAY_MIN).await;
        }
    }

    /// Adds to a flush report the S3 keys whose objects should have been deleted, but still exist.
    pub(super) fn add_undeleted_objects_to_report(
        &self,
        report: &mut FlushReport,
        keys: Vec<String>,
    ) {
        report.dirty_inode_count += keys.len() as u64;
        for key in keys
            .into_iter()
            .take(REPORTED_FLUSH_FAILURES_MAX.saturating_sub(report.failed_paths_and_reasons.len()))
        {
            let why = match self.flusher.flush_tracker.failures_by_s3_key.get(&key) {
                Some(failure) => failure.message_with_advice(),
                None => {
                    match self.flusher.pull_blockers_of_deletes(std::slice::from_ref(&key)).pop() {
                        Some(Some(blocker)) => {
                            format!("its delete {}", self.flusher.describe_wait(blocker))
                        }
                        _ => "removed or renamed here, but not yet deleted from the bucket"
                            .to_owned(),
                    }
                }
            };
            report.failed_paths_and_reasons.push((self.context.key_text(&key), why));
        }
    }

    /// Waits for the pending deletes below the flush's path, and for those of the old keys of the
    /// inodes in the subtree. Adds those that fail to `report`.
    pub(super) async fn wait_for_deletes_of_subtree(
        &self,
        term: Option<u64>,
        root: InodeId,
        deletes: &mut AwaitedDeletes,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        let failures = &self.flusher.flush_tracker.failures_by_s3_key;
        failures.end_backoff_where(|key| deletes.scope.contains(key));
        if self.context.read_state(|r| r.pending_work_counts())?.pending_s3_key_op_count == 0 {
            return Ok(());
        }
        let (mut scan, mut due) = (S3KeyScan::default(), Vec::new());
        while !scan.is_done && !deletes.has_stalled {
            let page = self.context.voter.read_local_state_then_yield(|r| {
                let is_chosen = |key: &str| deletes.scope.contains(key);
                r.next_deletes_of_subtree(&mut scan, root, is_chosen, KEYS_PER_SCAN_STEP)
            });
            due.extend(page.await??);
            if due.len() >= INODES_PER_TREE_WALK_STEP || scan.is_done {
                let due = std::mem::take(&mut due);
                for key in due.iter().filter(|key| !deletes.scope.contains(key)) {
                    failures.set_retry_deadline(key, std::time::Instant::now());
                }
                self.wait_for_page_of_deletes(term, due, deletes, report).await?;
            }
        }
        Ok(())
    }

    /// Waits for the deletes of the sorted keys `due` for as long as they make progress (R264), and
    /// adds those that fail to `report`.
    async fn wait_for_page_of_deletes(
        &self,
        term: Option<u64>,
        mut due: Vec<String>,
        deletes: &mut AwaitedDeletes,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        let failures = &self.flusher.flush_tracker.failures_by_s3_key;
        let asked_at = deletes.asked_at;
        let is_refusal = |f: S3WriteFailure| f.cause.is_refusal() && f.last_failed_at >= asked_at;
        let is_refused = |(key, blocker): (&String, &Option<Blocker>)| {
            let of_blocker = blocker.and_then(|blocker| self.flusher.failure_of_blocker(blocker));
            failures.get(key).is_some_and(is_refusal) || of_blocker.is_some_and(is_refusal)
        };
        let (mut progressed, mut sender) = (Instant::now(), None::<JoinHandle<()>>);
        while !due.is_empty() && !deletes.has_stalled {
            self.context.check_still_leader(term)?;
            // A key that has not failed waits for its turn, behind the deletes of its own bucket.
            let waiting = due.iter().find(|key| failures.get(key).is_none());
            let bucket = waiting.map(|key| self.bucket_manager.bucket_of(key));
            let deleted_count = || bucket.as_ref().map(|b| b.deleted_count.load(Ordering::Relaxed));
            let (due_before, deleted_before) = (due.len(), deleted_count());
            let uploaded_before = self.flusher.upload_progress();
            self.flusher.pull_blockers_of_deletes(&due);
            due = self.wait_for_object_deletes(due, Instant::now() + FLUSH_RETRY_DELAY_MAX).await?;
            let blockers = self.flusher.pull_blockers_of_deletes(&due);
            if due.iter().zip(&blockers).all(is_refused) {
                break;
            }
            let must_send = sender.is_some()
                || !matches!(deletes.scope, KeyScope::All)
                || progressed.elapsed() >= DELETE_LOOP_WAIT_MAX;
            if must_send && sender.as_ref().is_none_or(JoinHandle::is_finished) {
                sender = Some(self.spawn_deletes(due.clone()));
            }
            let is_uploading = self.flusher.upload_progress() != uploaded_before
                && blockers.iter().flatten().any(|b| self.flusher.failure_of_blocker(*b).is_none());
            if due.len() < due_before || deleted_count() != deleted_before || is_uploading {
                progressed = Instant::now();
            }
            deletes.has_stalled = progressed.elapsed() >= REQUESTED_FLUSH_STALL_TIMEOUT;
        }
        let left = self.wait_for_object_deletes(due, Instant::now()).await?;
        self.add_undeleted_objects_to_report(report, left);
        Ok(())
    }

    /// Sends the next deletes of the sorted `keys`. That takes a task of its own, because a delete
    /// that is in the log must get its outcome.
    fn spawn_deletes(&self, keys: Vec<String>) -> JoinHandle<()> {
        let flusher = Arc::clone(&self.flusher);
        tokio::spawn(async move {
            if let Err(e) = flusher.send_s3_deletes_now(keys).await {
                tracing::debug!(error = %e, "the deletes of a flush have failed");
            }
        })
    }

    /// Sends each pending delete below `root` once, without waiting for its turn (R282).
    pub(crate) async fn send_deletes_out_of_order(&self, root: InodeId) -> FsResult<()> {
        let (scope, term) = (self.key_scope_of(root)?, self.context.voter.leading_term());
        let mut after = None;
        loop {
            self.context.check_still_leader(term)?;
            let page = self.context.voter.read_local_state_then_yield(|r| {
                r.s3_keys_awaiting_delete(after.as_deref(), KEYS_PER_SCAN_STEP)
            });
            let mut keys = page.await??;
            let Some(last) = keys.last().cloned() else { return Ok(()) };
            after = Some(last);
            keys.retain(|key| scope.contains(key));
            for keys in keys.chunk_by(|a, b| BucketId::of_key(a) == BucketId::of_key(b)) {
                let (flusher, keys) = (Arc::clone(&self.flusher), keys.to_vec());
                // A delete that is in the log must get its outcome, also if the caller goes away.
                let sent = tokio::spawn(async move {
                    let is_chosen = |key: &str| keys.iter().any(|chosen| chosen == key);
                    flusher.send_matching_s3_deletes_now(&keys[0], is_chosen).await
                });
                sent.await.map_err(|error| FsError::Io(error.to_string()))??;
            }
        }
    }

    /// Answers [`ShardCall::OldKeys`].
    pub(crate) async fn hasten_deletes_for_other_shard(
        &self,
        after: &str,
    ) -> FsResult<Vec<(String, InodeId)>> {
        // A deposed leader may lack keys.
        self.context.voter.read(|_| ()).await?;
        let (mut scan, mut found) = (S3KeyScan::default(), Vec::new());
        while !scan.is_done && found.len() < INODES_PER_TREE_WALK_STEP {
            let page = self.context.voter.read_local_state_then_yield(|r| {
                r.next_old_keys_of_other_shards(&mut scan, after, INODES_PER_TREE_WALK_STEP)
            });
            found.extend(page.await??);
        }
        let failures = &self.flusher.flush_tracker.failures_by_s3_key;
        for (key, _) in &found {
            let Some(failure) = failures.get(key) else { continue };
            failures.set_retry_deadline(key, failure.last_failed_at + AWAITED_DELETE_RETRY_DELAY);
        }
        self.spawn_deletes(found.iter().map(|(key, _)| key.clone()).collect());
        Ok(found)
    }

    /// Waits for those deletes of [`Self::wait_for_deletes_in_other_shards`] that the other shards
    /// have taken over without finishing them.
    pub(super) async fn wait_for_slow_deletes_in_other_shards(
        &self,
        term: Option<u64>,
        top: InodeId,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        for shard in self.former_shards_of_subtree(top).await? {
            let mut after = String::new();
            loop {
                let mut due = self.old_keys_in_shard(shard, &after).await?;
                let Some((last, _)) = due.last().cloned() else { break };
                let is_own = |r: StateReader<'_>, inode| r.is_at_or_below(inode, top) != Ok(false);
                self.context.voter.read_local_state(|r| due.retain(|(_, i)| is_own(r, *i)))?;
                let mut progressed = Instant::now();
                while !due.is_empty() {
                    if progressed.elapsed() >= REQUESTED_FLUSH_STALL_TIMEOUT / 2
                        && self.are_blockers_moving_in_shard(shard).await?
                    {
                        progressed = Instant::now();
                    }
                    if progressed.elapsed() >= REQUESTED_FLUSH_STALL_TIMEOUT {
                        let keys = due.into_iter().map(|(key, _)| key).collect();
                        self.add_undeleted_objects_to_report(report, keys);
                        return Ok(());
                    }
                    self.context.check_still_leader(term)?;
                    tokio::time::sleep(FLUSH_RETRY_DELAY_MAX).await;
                    let from = start_after_to_include_key(&due[0].0);
                    let (left, count) = (self.old_keys_in_shard(shard, &from).await?, due.len());
                    let end = left.last().filter(|_| left.len() >= INODES_PER_TREE_WALK_STEP);
                    due.retain(|k| left.binary_search(k).is_ok() || end.is_some_and(|e| k > e));
                    if due.len() < count {
                        progressed = Instant::now();
                    }
                }
                after = last;
            }
        }
        Ok(())
    }

    /// Returns the shards from which inodes have ever come to `top`, or below it. A flush of the
    /// path needs these shards to answer, and no others.
    async fn former_shards_of_subtree(&self, top: InodeId) -> FsResult<BTreeSet<u8>> {
        let own = self.context.read_state(|r| {
            let may_have_some = r.incoming_cross_shard_rename_count()? > 0
                && r.begin_dirty_subtree_walk(top).is_ok();
            may_have_some.then(|| r.former_owner_shards_of_inode(top)).transpose()
        })?;
        let Some(own) = own else { return Ok(BTreeSet::new()) };
        if top == InodeId::ROOT {
            return Ok(self.context.shard.other_shard_indexes().collect());
        }
        let below = self.collect_in_subtree(top, |r, walk| {
            let mut shards = BTreeSet::new();
            for inode in r.next_subtree_inodes_follow_links(walk, INODES_PER_TREE_WALK_STEP)? {
                shards.extend(r.former_owner_shards_of_inode(inode)?);
            }
            Ok(Vec::<u8>::from_iter(shards))
        });
        let mut shards = BTreeSet::from_iter(own);
        shards.extend(below.await?);
        shards.remove(&self.context.shard.index);
        Ok(shards)
    }

    /// Whether changes of a shard wait for files (R280), and none of its uploads fails or stalls.
    async fn are_blockers_moving_in_shard(&self, shard: u8) -> FsResult<bool> {
        let stats =
            self.context.call_shard_leader(shard, ShardCall::Counts).await?.into_counts()?;
        let problems = stats.write_back_problems;
        Ok(!problems.order.waits.is_empty() && problems.overdue_flush_warnings.is_empty())
    }

    async fn old_keys_in_shard(&self, shard: u8, after: &str) -> FsResult<Vec<(String, InodeId)>> {
        let call = ShardCall::OldKeys(after.to_owned());
        Ok(self.context.call_shard_leader(shard, call).await?.into_old_keys()?)
    }

    /// Waits until other metadata shards have deleted the old S3 objects of the files that were
    /// renamed from there to `top`, or below it.
    pub(crate) async fn wait_for_deletes_in_other_shards(
        &self,
        term: Option<u64>,
        top: InodeId,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        let (mut progressed, mut count_before) = (Instant::now(), usize::MAX);
        let last = self.context.read_state(|r| r.last_shard_message_number())?;
        loop {
            let untaken =
                self.context.read_state(|r| r.pending_cross_shard_key_deletes(last, top))?;
            if untaken.len() < count_before {
                (progressed, count_before) = (Instant::now(), untaken.len());
            }
            if untaken.is_empty() {
                return Ok(());
            }
            if progressed.elapsed() >= REQUESTED_FLUSH_STALL_TIMEOUT {
                self.add_undeleted_objects_to_report(report, untaken);
                return Ok(());
            }
            self.context.check_still_leader(term)?;
            self.context.loop_wakeups.outgoing_shard_messages_pending.notify_one();
            tokio::time::sleep(FLUSH_RETRY_DELAY_MIN).await;
        }
    }
}
