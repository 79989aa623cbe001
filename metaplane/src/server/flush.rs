//! A requested flush, as by `ebb flush`: uploads what is dirty in a subtree, waits for the deletes
//! of old S3 objects, and reports what failed. [`crate::flush`] does the uploads and deletes.

use super::write_through::S3PathPrefix;
use crate::base::fs_error;
use crate::bucket::keys::start_after_to_include_key;
use crate::flush::REQUESTED_FLUSH_STALL_TIMEOUT;
use crate::flush::failures::FailureCause;
use crate::flush::flusher::is_ready_to_flush;
use crate::flush::result::FlushResult;
use crate::flush::round::why_flush_is_held_up;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::{InodeId, ProtocolVersion};
use ebb_metaplane_protocol::admin::FlushReport;
use ebb_metaplane_protocol::lease::CACHE_LEASE_DURATION;
use ebb_metaplane_protocol::shards::{ShardCall, ShardReply, unexpected_shard_reply_error};
use ebb_metaplane_protocol::{FsError, FsResult};
use ebb_namespace::{S3KeyScan, StateReader, SubtreeWalkCursor};
use ebb_rpc::awake::Instant;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::JoinHandle;

/// Number of inodes that a subtree traversal visits in one read of the state.
pub(super) const INODES_PER_TREE_WALK_STEP: usize = 1_000;
/// Number of S3 keys that a requested flush examines in one read of the state. No command is
/// applied during a read, and each key may cost a read of all directories above its file.
const KEYS_PER_SCAN_STEP: usize = 100;
/// Maximum number of failures that a flush report lists by name.
pub(super) const REPORTED_FLUSH_FAILURES_MAX: usize = 20;
/// Number of failed attempts after which a requested flush gives an inode up, provided that it has
/// also tried for `FLUSH_RETRY_TOTAL_TIME_MIN`.
const FLUSH_ATTEMPTS_MAX: usize = 4;
/// Minimum time for which a requested flush to S3 keeps retrying a file. A data node that is too
/// busy for the flush may have time a moment later.
const FLUSH_RETRY_TOTAL_TIME_MIN: Duration = Duration::from_secs(3);
/// How long a requested flush waits for a new leader to take ownership of the bucket.
const BUCKET_OWNERSHIP_WAIT_MAX: Duration = Duration::from_secs(10);
/// The first pause between two attempts of a requested flush. It doubles after each failure.
pub(super) const FLUSH_RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const FLUSH_RETRY_DELAY_MAX: Duration = Duration::from_millis(800);
/// The longest pause after a failed delete, while a flush in another shard waits for it.
const AWAITED_DELETE_RETRY_DELAY: Duration = Duration::from_secs(10);
/// A flush of everything leaves its deletes to the bucket's loop, until they have stood still for
/// this long. A flush of a path doesn't wait for that loop, which may be busy with other paths.
const DELETE_LOOP_WAIT_MAX: Duration = Duration::from_secs(5);

/// The S3 keys that belong to the path of a requested flush.
enum KeyScope {
    All,
    Path(S3PathPrefix),
    /// A job's files and unlinked files have no keys.
    Nothing,
}

impl KeyScope {
    fn contains(&self, key: &str) -> bool {
        match self {
            Self::All => true,
            Self::Path(path) => path.contains_key(key),
            Self::Nothing => false,
        }
    }
}

/// The deletes for which a requested flush waits. A user's flush never waits for those of another
/// volume.
struct AwaitedDeletes {
    scope: KeyScope,
    /// S3's refusals count from this time on.
    asked_at: std::time::Instant,
    /// Whether the flush has given up waiting.
    has_stalled: bool,
}

/// The failure record of a file that a requested flush couldn't upload yet.
struct FileFlushFailure {
    failing_since: Instant,
    /// How many attempts to flush the file have failed. An attempt that was skipped, or blocked by
    /// a busy S3 key, doesn't count.
    failed_attempt_count: usize,
    reason: String,
}

impl FileFlushFailure {
    fn new() -> Self {
        Self { failing_since: Instant::now(), failed_attempt_count: 0, reason: String::new() }
    }

    fn should_give_up(&self) -> bool {
        let long = self.failing_since.elapsed();
        self.failed_attempt_count >= FLUSH_ATTEMPTS_MAX && long >= FLUSH_RETRY_TOTAL_TIME_MIN
            || long >= REQUESTED_FLUSH_STALL_TIMEOUT
    }
}

impl MetadataShardService {
    /// Flushes everything in a subtree that is dirty now. Also waits until the old objects below
    /// the subtree's path are deleted, and those of the files that were renamed into it. The
    /// returned report counts the uploads and deletes that couldn't be completed.
    pub(crate) async fn sync_subtree(self: &Arc<Self>, root: InodeId) -> FsResult<FlushReport> {
        let mut report = FlushReport::default();
        let term = self.voter.leading_term();
        self.clients.delegations.wait_for_queued_changes(root).await?;
        let scope = self.key_scope_of(root)?;
        self.flush_subtree(term, root, &mut report).await?;
        match &scope {
            KeyScope::Nothing => return Ok(report),
            // After a failure, two shards could ask each other without end.
            KeyScope::Path(S3PathPrefix(path)) if report.dirty_inode_count == 0 => {
                Box::pin(self.flush_files_renamed_out_of(term, path, &mut report)).await?
            }
            _ => {}
        }
        let is_awaited = |key: &str| scope.contains(key);
        let open = self
            .clients
            .unlinked_files
            .move_unlinked_files_to_temp_keys(term, REQUESTED_FLUSH_STALL_TIMEOUT, is_awaited)
            .await?;
        self.add_undeleted_objects_to_report(&mut report, open);
        let mut deletes =
            AwaitedDeletes { scope, asked_at: std::time::Instant::now(), has_stalled: false };
        self.wait_for_deletes_of_subtree(term, root, &mut deletes, &mut report).await?;
        if !deletes.has_stalled {
            self.wait_for_deletes_in_other_shards(term, root, &mut report).await?;
        }
        if report.dirty_inode_count == 0 {
            Box::pin(self.wait_for_slow_deletes_in_other_shards(term, root, &mut report)).await?;
        }
        report.dirs_with_suspended_versioning =
            Box::pin(self.bucket_manager.dirs_with_suspended_versioning(root)).await;
        Ok(report)
    }

    /// Like [`Self::sync_subtree`], for a caller that reads the report. Its failures also include
    /// the changes in the subtree that a protected object has stopped (R270).
    pub(crate) async fn sync_subtree_and_report(
        self: &Arc<Self>,
        root: InodeId,
    ) -> FsResult<FlushReport> {
        let (scope, asked_at) = (self.key_scope_of(root)?, std::time::Instant::now());
        let mut report = self.sync_subtree(root).await?;
        let stopped = self.flusher.report_stopped_changes(asked_at, |key| scope.contains(key));
        let failures = &mut report.failed_paths_and_reasons;
        let room = REPORTED_FLUSH_FAILURES_MAX.saturating_sub(failures.len());
        failures
            .extend(stopped.into_iter().take(room).map(|(key, why)| (self.key_text(&key), why)));
        Ok(report)
    }

    fn key_scope_of(&self, root: InodeId) -> FsResult<KeyScope> {
        if root == InodeId::ROOT {
            return Ok(KeyScope::All);
        }
        let key = self.bucket_manager.read_state(|r| match r.s3_key_of_inode_id(root)? {
            // The directory of an added bucket has its own key in the first bucket.
            Some(key) if key.ends_with('/') => r.s3_prefix_of_dir(root).map(Some),
            key => Ok(key),
        })?;
        let path = key.map(|key| S3PathPrefix(key.trim_end_matches('/').to_owned()));
        Ok(path.map_or(KeyScope::Nothing, KeyScope::Path))
    }

    /// Flushes everything in a subtree that is dirty now.
    pub(super) async fn flush_subtree(
        self: &Arc<Self>,
        term: Option<u64>,
        root: InodeId,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        // A directory rename changes the S3 keys of all files below the directory, and a background
        // tree walk marks those files dirty. Waits for pending walks first, so that the flush
        // misses none of these files.
        let last =
            self.voter.read_local_state(|_, r| r.last_dir_rename_id()).map_err(fs_error)??;
        while !self
            .voter
            .read_local_state(|_, r| r.are_dir_renames_done_up_to(last))
            .map_err(fs_error)??
        {
            self.check_still_leader(term)?;
            self.loop_wakeups.background_tree_walk_due.notify_one();
            tokio::time::sleep(FLUSH_RETRY_DELAY_MIN).await;
        }
        let own = self.bucket_manager.read_state(|r| r.dirty_inode(root))?;
        let below = self.collect_in_subtree(root, |r, walk| {
            let dirty = r.next_dirty_inodes_in_subtree(walk, INODES_PER_TREE_WALK_STEP)?;
            Ok(dirty.into_iter().map(|d| d.inode).collect())
        });
        let mut dirty = Vec::from_iter(own.map(|d| d.inode));
        dirty.extend(below.await?);
        let mut no_node_since = None;
        for these in dirty.chunks(INODES_PER_TREE_WALK_STEP) {
            self.flush_with_retries(term, these.to_vec(), &mut no_node_since, report).await?;
        }
        // Each name of a hard-linked file has its own S3 object. So a new hard link must be
        // flushed, even if the file itself is clean.
        dirty.push(root);
        for these in dirty.chunks(INODES_PER_TREE_WALK_STEP) {
            let links =
                self.voter.read_local_state_then_yield(|_, r| r.hard_links_needing_flush(these));
            let links = links.await.map_err(fs_error)??;
            self.flush_with_retries(term, links, &mut no_node_since, report).await?;
        }
        // The walk finds nothing if its root has just gone to another metadata shard.
        let moved = self.remote_shard_of_inode(root).map(|shard| (root, shard));
        self.flush_moved_inodes(term, Vec::from_iter(moved), report).await
    }

    /// Walks the tree below `root` as it is at one moment, and returns all that the steps find. In
    /// a tree that changes, a rename could take an inode behind the walk (R264).
    async fn collect_in_subtree<T>(
        &self,
        root: InodeId,
        step: impl Fn(StateReader<'_>, &mut SubtreeWalkCursor) -> FsResult<Vec<T>>,
    ) -> FsResult<Vec<T>> {
        // A point-in-time view costs a write to the disk, and a walk of one step needs none.
        let (mut found, is_done) = self.bucket_manager.read_state(|r| {
            let (mut walk, _) = r.begin_dirty_subtree_walk(root)?;
            Ok((step(r, &mut walk)?, walk.is_done()))
        })?;
        if is_done {
            return Ok(found);
        }
        found.clear();
        let _permit = self.flusher.flush_tracker.tree_view_permits.acquire().await;
        let view = self.voter.point_in_time_view().await.map_err(fs_error)?;
        let mut walk = SubtreeWalkCursor::at_start_of_dir(root);
        while !walk.is_done() {
            tokio::task::yield_now().await;
            let reader = view.reader();
            found.extend(step(StateReader(&reader), &mut walk)?);
            reader.take_storage_error().map_err(|e| FsError::Io(e.to_string()))?;
        }
        Ok(found)
    }

    /// Flushes the files that have left `path`, but still have an object or an upload there.
    async fn flush_files_renamed_out_of(
        self: &Arc<Self>,
        term: Option<u64>,
        path: &str,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        let mut no_node_since = None;
        // An upload that ends during the first scan is an object in the second.
        for of_uploads in [true, false] {
            let (mut scan, mut found) = (S3KeyScan::default(), Vec::new());
            while !scan.is_done {
                let page = self.voter.read_local_state_then_yield(|_, r| {
                    r.next_old_keys_below(&mut scan, path, of_uploads, KEYS_PER_SCAN_STEP)
                });
                found.extend(page.await.map_err(fs_error)??);
                if found.len() >= INODES_PER_TREE_WALK_STEP || scan.is_done {
                    let inodes = found.iter().map(|(_, inode)| *inode).collect();
                    self.flush_with_retries(term, inodes, &mut no_node_since, report).await?;
                    self.wait_for_release_by_other_shards(term, std::mem::take(&mut found), report)
                        .await?;
                }
            }
        }
        Ok(())
    }

    /// Waits until other shards have reported that their inodes no longer need these old keys.
    async fn wait_for_release_by_other_shards(
        &self,
        term: Option<u64>,
        mut old_keys: Vec<(String, InodeId)>,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        let end = Instant::now() + REQUESTED_FLUSH_STALL_TIMEOUT;
        let mut spill_at = Instant::now() + CACHE_LEASE_DURATION;
        while report.dirty_inode_count == 0 {
            self.check_still_leader(term)?;
            let step = self.voter.read_local_state(|_, r| {
                old_keys.retain(|(key, inode)| {
                    r.inode_backed_by_s3_key(key) == Ok(Some(*inode))
                        && r.s3_key_of_inode_id(*inode).is_err()
                })
            });
            step.map_err(fs_error)?;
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
            let still = self.voter.read_local_state(|_, r| -> FsResult<Vec<String>> {
                let mut still = Vec::new();
                for key in due {
                    if r.is_s3_object_delete_pending(&key)? {
                        still.push(key);
                    }
                }
                Ok(still)
            });
            due = still.map_err(fs_error)??;
            if due.is_empty() || Instant::now() >= end {
                return Ok(due);
            }
            self.flusher.trigger_s3_deletes_now();
            tokio::time::sleep(FLUSH_RETRY_DELAY_MIN).await;
        }
    }

    /// Adds to a flush report the S3 keys whose objects should have been deleted, but still exist.
    fn add_undeleted_objects_to_report(&self, report: &mut FlushReport, keys: Vec<String>) {
        report.dirty_inode_count += keys.len() as u64;
        for key in keys
            .into_iter()
            .take(REPORTED_FLUSH_FAILURES_MAX.saturating_sub(report.failed_paths_and_reasons.len()))
        {
            let why = match self.flusher.flush_tracker.failures_by_s3_key.get(&key) {
                Some(failure) => failure.message_with_advice(),
                None => "removed or renamed here, but not yet deleted from the bucket".to_owned(),
            };
            report.failed_paths_and_reasons.push((self.key_text(&key), why));
        }
    }

    /// Waits for the pending deletes below the flush's path, and for those of the old keys of the
    /// inodes in the subtree. Adds those that fail to `report`.
    async fn wait_for_deletes_of_subtree(
        self: &Arc<Self>,
        term: Option<u64>,
        root: InodeId,
        deletes: &mut AwaitedDeletes,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        let failures = &self.flusher.flush_tracker.failures_by_s3_key;
        failures.end_backoff_where(|key| deletes.scope.contains(key));
        if self.bucket_manager.read_state(|r| r.pending_work_counts())?.pending_s3_key_op_count == 0
        {
            return Ok(());
        }
        let (mut scan, mut due) = (S3KeyScan::default(), Vec::new());
        while !scan.is_done && !deletes.has_stalled {
            let page = self.voter.read_local_state_then_yield(|_, r| {
                let is_chosen = |key: &str| deletes.scope.contains(key);
                r.next_deletes_of_subtree(&mut scan, root, is_chosen, KEYS_PER_SCAN_STEP)
            });
            due.extend(page.await.map_err(fs_error)??);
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
        self: &Arc<Self>,
        term: Option<u64>,
        mut due: Vec<String>,
        deletes: &mut AwaitedDeletes,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        let failures = &self.flusher.flush_tracker.failures_by_s3_key;
        let asked_at = deletes.asked_at;
        let is_refused = |key: &String| {
            failures.get(key).is_some_and(|f| f.cause.is_refusal() && f.last_failed_at >= asked_at)
        };
        let (mut progressed, mut sender) = (Instant::now(), None::<JoinHandle<()>>);
        while !due.is_empty() && !deletes.has_stalled {
            self.check_still_leader(term)?;
            // A key that has not failed waits for its turn, behind the deletes of its own bucket.
            let waiting = due.iter().find(|key| failures.get(key).is_none());
            let bucket = waiting.map(|key| self.bucket_manager.bucket_of(key));
            let deleted_count = || bucket.as_ref().map(|b| b.deleted_count.load(Ordering::Relaxed));
            let (due_before, deleted_before) = (due.len(), deleted_count());
            due = self.wait_for_object_deletes(due, Instant::now() + FLUSH_RETRY_DELAY_MAX).await?;
            if due.iter().all(is_refused) {
                break;
            }
            let must_send = sender.is_some()
                || !matches!(deletes.scope, KeyScope::All)
                || progressed.elapsed() >= DELETE_LOOP_WAIT_MAX;
            if must_send && sender.as_ref().is_none_or(JoinHandle::is_finished) {
                sender = Some(self.spawn_deletes(due.clone()));
            }
            if due.len() < due_before || deleted_count() != deleted_before {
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
    fn spawn_deletes(self: &Arc<Self>, keys: Vec<String>) -> JoinHandle<()> {
        let service = Arc::clone(self);
        tokio::spawn(async move {
            if let Err(e) = service.flusher.send_s3_deletes_now(keys).await {
                tracing::debug!(error = %e, "the deletes of a flush have failed");
            }
        })
    }

    /// Answers [`ShardCall::OldKeys`].
    pub(crate) async fn hasten_deletes_for_other_shard(
        self: &Arc<Self>,
        after: &str,
    ) -> FsResult<Vec<(String, InodeId)>> {
        // A deposed leader may lack keys.
        self.voter.read(|_, _| ()).await.map_err(fs_error)?;
        let (mut scan, mut found) = (S3KeyScan::default(), Vec::new());
        while !scan.is_done && found.len() < INODES_PER_TREE_WALK_STEP {
            let page = self.voter.read_local_state_then_yield(|_, r| {
                r.next_old_keys_of_other_shards(&mut scan, after, INODES_PER_TREE_WALK_STEP)
            });
            found.extend(page.await.map_err(fs_error)??);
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
    async fn wait_for_slow_deletes_in_other_shards(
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
                let own = self.voter.read_local_state(|_, r| due.retain(|(_, i)| is_own(r, *i)));
                own.map_err(fs_error)?;
                let mut progressed = Instant::now();
                while !due.is_empty() {
                    if progressed.elapsed() >= REQUESTED_FLUSH_STALL_TIMEOUT {
                        let keys = due.into_iter().map(|(key, _)| key).collect();
                        self.add_undeleted_objects_to_report(report, keys);
                        return Ok(());
                    }
                    self.check_still_leader(term)?;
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
        let own = self.bucket_manager.read_state(|r| {
            let may_have_some = r.cluster_version() >= ProtocolVersion(2)
                && r.incoming_cross_shard_rename_count()? > 0
                && r.begin_dirty_subtree_walk(top).is_ok();
            may_have_some.then(|| r.former_owner_shards_of_inode(top)).transpose()
        })?;
        let Some(own) = own else { return Ok(BTreeSet::new()) };
        if top == InodeId::ROOT {
            return Ok(self.shard.other_shard_indexes().collect());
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
        shards.remove(&self.shard.index);
        Ok(shards)
    }

    async fn old_keys_in_shard(&self, shard: u8, after: &str) -> FsResult<Vec<(String, InodeId)>> {
        match self.call_shard_leader(shard, ShardCall::OldKeys(after.to_owned())).await? {
            ShardReply::OldKeys(keys) => Ok(keys),
            other => unexpected_shard_reply_error(&other),
        }
    }

    /// Waits until other metadata shards have deleted the old S3 objects of the files that were
    /// renamed from there to `top`, or below it.
    pub(super) async fn wait_for_deletes_in_other_shards(
        &self,
        term: Option<u64>,
        top: InodeId,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        let (mut progressed, mut count_before) = (Instant::now(), usize::MAX);
        let last = self
            .voter
            .read_local_state(|_, r| r.last_shard_message_number())
            .map_err(fs_error)??;
        loop {
            let untaken = self
                .voter
                .read_local_state(|_, r| r.pending_cross_shard_key_deletes(last, top))
                .map_err(fs_error)??;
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
            self.check_still_leader(term)?;
            self.loop_wakeups.outgoing_shard_messages_pending.notify_one();
            tokio::time::sleep(FLUSH_RETRY_DELAY_MIN).await;
        }
    }

    /// Flushes these inodes to S3, and retries until each inode was uploaded once, has failed too
    /// often, or has been blocked for too long. `no_node_since` is when the whole flush first
    /// lacked a data node: it waits for one only once, however many inodes it has.
    async fn flush_with_retries(
        self: &Arc<Self>,
        term: Option<u64>,
        inodes: Vec<InodeId>,
        no_node_since: &mut Option<Instant>,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        let mut waiting: BTreeSet<InodeId> = inodes.into_iter().collect();
        let mut failures: HashMap<InodeId, FileFlushFailure> = HashMap::new();
        let (mut pause, mut refused) = (FLUSH_RETRY_DELAY_MIN, HashSet::new());
        let begun = Instant::now();
        while !waiting.is_empty() {
            self.check_still_leader(term)?;
            let ids: Vec<InodeId> = waiting.iter().copied().collect();
            let can_upload = || {
                let buckets = self.flusher.group_by_bucket(&ids);
                buckets.iter().any(|(bucket, _)| self.bucket_manager.can_upload_to(bucket))
            };
            if begun.elapsed() < BUCKET_OWNERSHIP_WAIT_MAX && !can_upload() {
                // A new leader first has to take ownership of the bucket.
                tokio::time::sleep(FLUSH_RETRY_DELAY_MIN).await;
                continue;
            }
            let states = self.voter.read_local_state(|_, r| {
                let state_of = |id| r.begin_dirty_subtree_walk(id).map(|(_, dirty)| dirty);
                Vec::from_iter(ids.iter().map(|id| (*id, state_of(*id))))
            });
            let states = states.map_err(fs_error)?;
            let mut ready = Vec::new();
            let mut inodes_needing_attrs = Vec::new();
            let mut moved = Vec::new();
            for (id, state) in states {
                let d = match state {
                    Ok(Some(dirty)) => dirty,
                    // Another flush has uploaded the inode, or it was removed.
                    Ok(None) | Err(FsError::Stale) => {
                        waiting.remove(&id);
                        report.flushed_inode_count += 1;
                        continue;
                    }
                    Err(FsError::Elsewhere { shard, .. }) => {
                        waiting.remove(&id);
                        moved.push((id, shard));
                        continue;
                    }
                    // Above all, the inode may be on its way to another metadata shard.
                    Err(error) => {
                        let f = failures.entry(id).or_insert_with(FileFlushFailure::new);
                        f.reason = error.to_string();
                        continue;
                    }
                };
                if self.flusher.flush_tracker.is_inode_being_flushed(id) {
                    // A concurrent flush is already uploading the file. Reset `failing_since`, so
                    // that the time spent waiting for that upload doesn't count towards giving up
                    // on the file.
                    failures.entry(id).and_modify(|f| f.failing_since = Instant::now());
                } else if d.needs_attrs_from_s3 {
                    inodes_needing_attrs.push(id);
                } else if is_ready_to_flush(&d) {
                    ready.push(id);
                } else {
                    let f = failures.entry(id).or_insert_with(FileFlushFailure::new);
                    f.reason = why_flush_is_held_up(&d);
                    self.flusher.trigger_s3_deletes_now();
                }
            }
            self.flush_moved_inodes(term, moved, report).await?;
            let mut paused = ready.is_empty();
            let mut failed = false;
            let mut results = self.flusher.fetch_missing_attrs_from_s3(inodes_needing_attrs).await;
            for batch in ready.chunks(INODES_PER_TREE_WALK_STEP) {
                results.extend(self.flusher.flush_inodes_and_key_occupants(batch.to_vec()).await);
            }
            for (id, result) in results {
                refused.extend(matches!(result, FlushResult::Refused(_)).then_some(id));
                let (attempts, why) = match result {
                    FlushResult::Done(bytes) => {
                        waiting.remove(&id);
                        report.flushed_inode_count += 1;
                        report.uploaded_bytes += bytes;
                        continue;
                    }
                    FlushResult::Skipped => {
                        paused = true;
                        (0, "it can't be flushed now".into())
                    }
                    // The controller starts a node, which takes longer than a few attempts.
                    FlushResult::Failed(FailureCause::NoDataNode, why) => {
                        let waited = no_node_since.get_or_insert_with(Instant::now).elapsed();
                        failed = true;
                        (usize::from(waited >= REQUESTED_FLUSH_STALL_TIMEOUT), why)
                    }
                    FlushResult::Failed(_, why) | FlushResult::Refused(why) => (1, why),
                    FlushResult::Blocked(_) => (0, "its key is busy".into()),
                };
                failed |= !paused || attempts > 0;
                let f = failures.entry(id).or_insert_with(FileFlushFailure::new);
                (f.failed_attempt_count, f.reason) = (f.failed_attempt_count + attempts, why);
            }
            let given_up: Vec<InodeId> = failures
                .iter()
                // A file isn't reported as failed while another flush is uploading it, because that
                // flush may succeed.
                .filter(|(id, f)| {
                    f.should_give_up() && !self.flusher.flush_tracker.is_inode_being_flushed(**id)
                })
                .filter(|(id, _)| waiting.contains(id))
                .map(|(id, _)| *id)
                .collect();
            for id in given_up {
                waiting.remove(&id);
                report.dirty_inode_count += 1;
                report.is_refused_by_s3 |= refused.contains(&id);
                if report.failed_paths_and_reasons.len() < REPORTED_FLUSH_FAILURES_MAX {
                    let why = self
                        .flusher
                        .flush_failure_reason(id)
                        .or(failures.remove(&id).map(|f| f.reason));
                    let why = why.unwrap_or_default();
                    report.failed_paths_and_reasons.push((self.path_text(id), why));
                }
            }
            if (paused || failed) && !waiting.is_empty() {
                // After each flush attempt, the data nodes keep the file's blocks pinned until they
                // learn the outcome. Wakes the loop that notifies them, so that failed attempts
                // don't hold space.
                self.loop_wakeups.notifications_to_nodes_pending.notify_one();
                tokio::time::sleep(pause).await;
                pause = if failed {
                    (pause * 2).min(FLUSH_RETRY_DELAY_MAX)
                } else {
                    FLUSH_RETRY_DELAY_MIN
                };
            }
        }
        Ok(())
    }
}
