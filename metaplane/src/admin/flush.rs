//! A requested flush, as by `ebb flush`: uploads what is dirty in a subtree, waits for the deletes
//! of old S3 objects, and reports what failed. [`crate::flush`] does the uploads and deletes.
//! `deletes.rs` has the waits for deletes.

use super::deletes::AwaitedDeletes;
use crate::base::ShardContext;
use crate::bucket::BucketManager;
use crate::bucket::path_prefix::S3PathPrefix;
use crate::clients::delegations::Delegations;
use crate::clients::unlinked::UnlinkedFiles;
use crate::flush::failures::FailureCause;
use crate::flush::flusher::is_ready_to_flush;
use crate::flush::order::Order;
use crate::flush::result::FlushResult;
use crate::flush::round::why_flush_is_held_up;
use crate::flush::{Flusher, REQUESTED_FLUSH_STALL_TIMEOUT};
use crate::peers::FORWARDED_ADMIN_CALL_TIMEOUT;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::admin::FlushReport;
use ebb_metaplane_protocol::{AdminCall, FsError, FsResult, Request};
use ebb_namespace::{ChangeId, S3KeyScan, StateReader, SubtreeWalkCursor, UnstoredChange};
use ebb_rpc::awake::Instant;
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

/// Number of inodes that a subtree traversal visits in one read of the state.
pub(super) const INODES_PER_TREE_WALK_STEP: usize = 1_000;
/// Number of S3 keys that a requested flush examines in one read of the state. No command is
/// applied during a read, and each key may cost a read of all directories above its file.
pub(super) const KEYS_PER_SCAN_STEP: usize = 100;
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
pub(crate) const FLUSH_RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
pub(super) const FLUSH_RETRY_DELAY_MAX: Duration = Duration::from_millis(800);
/// The pause before a flush asks again for an inode that is on its way between two shards.
const MOVED_INODE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Maximum number of inodes that one flush follows to other shards at a time.
const MOVED_INODE_FLUSHES_MAX: usize = 16;

/// The S3 keys that belong to the path of a requested flush.
pub(super) enum KeyScope {
    All,
    Path(S3PathPrefix),
    /// A job's files and unlinked files have no keys.
    Nothing,
}

impl KeyScope {
    pub(super) fn contains(&self, key: &str) -> bool {
        match self {
            Self::All => true,
            Self::Path(path) => path.contains_key(key),
            Self::Nothing => false,
        }
    }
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

/// A damaged record counts as none, because the flush itself reports it.
fn change_of(r: StateReader<'_>, inode: InodeId) -> Option<UnstoredChange> {
    r.unstored_change(&ChangeId::Store(inode)).ok().flatten()
}

/// Flushes subtrees for callers that wait: operators, write-through directories, and other shards.
pub(crate) struct RequestedFlushes {
    pub(super) context: Arc<ShardContext>,
    pub(super) bucket_manager: Arc<BucketManager>,
    pub(super) flusher: Arc<Flusher>,
    pub(super) delegations: Arc<Delegations>,
    pub(super) unlinked_files: Arc<UnlinkedFiles>,
}

impl RequestedFlushes {
    /// Flushes everything in a subtree that is dirty now. Also waits until the old objects below
    /// the subtree's path are deleted, and those of the files that were renamed into it. The
    /// returned report counts the uploads and deletes that couldn't be completed.
    pub(crate) async fn sync_subtree(&self, root: InodeId) -> FsResult<FlushReport> {
        let mut report = FlushReport::default();
        let term = self.context.voter.leading_term();
        self.delegations.wait_for_queued_changes(root).await?;
        let scope = self.key_scope_of(root)?;
        self.flusher.end_deferred_removals(|key| scope.contains(key)).await?;
        self.flush_subtree(term, root, Order::PullUnlessBusy, &mut report).await?;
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
        if report.dirty_inode_count == 0 {
            Box::pin(self.store_links_and_root(root, &mut report)).await;
        }
        report.dirs_with_suspended_versioning =
            Box::pin(self.bucket_manager.dirs_with_suspended_versioning(root)).await;
        Ok(report)
    }

    /// Stores what a new cluster needs beside the objects of a subtree.
    async fn store_links_and_root(&self, root: InodeId, report: &mut FlushReport) {
        let manager = &self.bucket_manager;
        let bucket = manager.bucket_of_entries(root).id();
        let mut stored =
            manager.update_link_lists(|id| id == bucket || root == InodeId::ROOT).await;
        if root == InodeId::ROOT {
            stored = stored.and(manager.store_root_attrs().await);
        }
        if let Err(error) = stored {
            report.dirty_inode_count += 1;
            report.failed_paths_and_reasons.push((".ebb/".into(), error.to_string()));
        }
    }

    /// Like [`Self::sync_subtree`], for a caller that reads the report. Its failures also include
    /// the changes in the subtree that a protected object has stopped (R270).
    pub(crate) async fn sync_subtree_and_report(&self, root: InodeId) -> FsResult<FlushReport> {
        let (scope, asked_at) = (self.key_scope_of(root)?, std::time::Instant::now());
        let mut report = self.sync_subtree(root).await?;
        let stopped = self.flusher.report_stopped_changes(asked_at, |key| scope.contains(key));
        let failures = &mut report.failed_paths_and_reasons;
        let room = REPORTED_FLUSH_FAILURES_MAX.saturating_sub(failures.len());
        failures.extend(
            stopped.into_iter().take(room).map(|(key, why)| (self.context.key_text(&key), why)),
        );
        Ok(report)
    }

    pub(super) fn key_scope_of(&self, root: InodeId) -> FsResult<KeyScope> {
        if root == InodeId::ROOT {
            return Ok(KeyScope::All);
        }
        let key = self.context.read_state(|r| match r.s3_key_of_inode_id(root)? {
            // The directory of an added bucket has its own key in the first bucket.
            Some(key) if key.ends_with('/') => r.s3_prefix_of_dir(root).map(Some),
            key => Ok(key),
        })?;
        let path = key.map(|key| S3PathPrefix(key.trim_end_matches('/').to_owned()));
        Ok(path.map_or(KeyScope::Nothing, KeyScope::Path))
    }

    /// Waits until the background walks have marked the files below all directories that were
    /// renamed so far as dirty.
    pub(crate) async fn wait_for_walks_of_renamed_dirs(&self, term: Option<u64>) -> FsResult<()> {
        let last = self.context.read_state(|r| r.last_dir_rename_id())?;
        while !self.context.read_state(|r| r.are_dir_renames_done_up_to(last))? {
            self.context.check_still_leader(term)?;
            self.context.loop_wakeups.background_tree_walk_due.notify_one();
            tokio::time::sleep(FLUSH_RETRY_DELAY_MIN).await;
        }
        Ok(())
    }

    /// Flushes everything in a subtree that is dirty now.
    pub(crate) async fn flush_subtree(
        &self,
        term: Option<u64>,
        root: InodeId,
        order: Order,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        // If a later rename takes files away from such a walk, the flush finds them by their keys,
        // and waits for their new walk.
        self.wait_for_walks_of_renamed_dirs(term).await?;
        let own = self
            .context
            .read_state(|r| Ok(r.needs_flush(root)?.then(|| (root, change_of(r, root)))))?;
        let below = self.collect_in_subtree(root, |r, walk| {
            let found = r.next_dirty_inodes_in_subtree(walk, INODES_PER_TREE_WALK_STEP)?;
            Ok(Vec::from_iter(found.into_iter().map(|id| (id, change_of(r, id)))))
        });
        // The files that others wait for come first (R280).
        let mut files = below.await?;
        files.sort_by_key(|(_, change)| change.as_ref().map(|c| (c.closed, c.rank)));
        let (mut dirty, mut no_node_since) = (Vec::new(), None);
        let mut files = own.into_iter().chain(files).peekable();
        while files.peek().is_some() {
            let these = BTreeMap::from_iter(files.by_ref().take(INODES_PER_TREE_WALK_STEP));
            dirty.extend(these.keys());
            self.flush_with_retries(term, these, order, &mut no_node_since, report).await?;
        }
        // Each name of a hard-linked file has its own S3 object. So a new hard link must be
        // flushed, even if the file itself is clean.
        dirty.push(root);
        for these in dirty.chunks(INODES_PER_TREE_WALK_STEP) {
            let links = self
                .context
                .voter
                .read_local_state_then_yield(|r| r.hard_links_needing_flush(these));
            let links = links.await??.into_iter().map(|id| (id, None)).collect();
            self.flush_with_retries(term, links, order, &mut no_node_since, report).await?;
        }
        // The walk finds nothing if its root has just gone to another metadata shard.
        let moved = self.context.remote_shard_of_inode(root).map(|shard| (root, shard));
        self.flush_moved_inodes(term, Vec::from_iter(moved), report).await
    }

    /// Walks the tree below `root` as it is at one moment, and returns all that the steps find. In
    /// a tree that changes, a rename could take an inode behind the walk (R264).
    pub(crate) async fn collect_in_subtree<T>(
        &self,
        root: InodeId,
        step: impl Fn(StateReader<'_>, &mut SubtreeWalkCursor) -> FsResult<Vec<T>>,
    ) -> FsResult<Vec<T>> {
        // A point-in-time view costs a write to the disk, and a walk of one step needs none.
        let (mut found, is_done) = self.context.read_state(|r| {
            let (mut walk, _) = r.begin_dirty_subtree_walk(root)?;
            Ok((step(r, &mut walk)?, walk.is_done()))
        })?;
        if is_done {
            return Ok(found);
        }
        found.clear();
        let _permit = self.flusher.flush_tracker.tree_view_permits.acquire().await;
        let view = self.context.voter.point_in_time_view().await?;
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
        &self,
        term: Option<u64>,
        path: &str,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        let mut no_node_since = None;
        // An upload that ends during the first scan is an object in the second.
        for of_uploads in [true, false] {
            let (mut scan, mut found) = (S3KeyScan::default(), Vec::new());
            while !scan.is_done {
                let page = self.context.voter.read_local_state_then_yield(|r| {
                    r.next_old_keys_below(&mut scan, path, of_uploads, KEYS_PER_SCAN_STEP)
                });
                found.extend(page.await??);
                if found.len() >= INODES_PER_TREE_WALK_STEP || scan.is_done {
                    let inodes = found.iter().map(|(_, inode)| (*inode, None)).collect();
                    let order = Order::PullUnlessBusy;
                    self.flush_with_retries(term, inodes, order, &mut no_node_since, report)
                        .await?;
                    self.wait_for_release_by_other_shards(term, std::mem::take(&mut found), report)
                        .await?;
                }
            }
        }
        Ok(())
    }

    /// Flushes these inodes to S3, and retries until each inode was uploaded once, has failed too
    /// often, or has been blocked for too long. `no_node_since` is when the whole flush first
    /// lacked a data node: it waits for one only once, however many inodes it has.
    ///
    /// Each inode comes with its change, if that is known. A file that replaces an unstored one is
    /// flushed in its place (R281).
    async fn flush_with_retries(
        &self,
        term: Option<u64>,
        mut changes: BTreeMap<InodeId, Option<UnstoredChange>>,
        order: Order,
        no_node_since: &mut Option<Instant>,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        let mut waiting: BTreeSet<InodeId> = changes.keys().copied().collect();
        let mut failures: HashMap<InodeId, FileFlushFailure> = HashMap::new();
        let (mut pause, mut refused) = (FLUSH_RETRY_DELAY_MIN, HashSet::new());
        let (begun, asked_at) = (Instant::now(), std::time::Instant::now());
        let mut uploaded = self.flusher.upload_progress();
        // For each waiting file, the last failure of a blocker that has counted as its attempt.
        let mut counted = HashMap::new();
        while self.follow_replaced_files(&mut changes, &mut waiting)? {
            self.context.check_still_leader(term)?;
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
            let states = self.context.voter.read_local_state(|r| {
                let state_of = |id| r.begin_dirty_subtree_walk(id).map(|(_, dirty)| dirty);
                // The others stay in `waiting` until their walk has marked them.
                let marked = ids.iter().filter(|id| r.awaits_dir_rename_walk(**id) != Ok(true));
                Vec::from_iter(marked.map(|id| (*id, state_of(*id))))
            })?;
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
                results.extend(
                    self.flusher.flush_inodes_and_key_occupants(batch.to_vec(), order).await,
                );
            }
            let has_stored =
                results.iter().any(|(_, result)| matches!(result, FlushResult::Done(_)));
            let uploaded_before = std::mem::replace(&mut uploaded, self.flusher.upload_progress());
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
                    // The file fails with its blocker, and has time while uploads go on.
                    FlushResult::Waits(blocker) => {
                        let failure = self.flusher.failure_of_blocker(blocker);
                        if failure.is_none() && uploaded != uploaded_before {
                            failures.remove(&id);
                        }
                        let failure = failure.filter(|f| f.last_failed_at >= asked_at);
                        refused
                            .extend(failure.as_ref().filter(|f| f.cause.is_refusal()).map(|_| id));
                        paused = true;
                        let why = format!("it {}", self.flusher.describe_wait(blocker));
                        let failed_at = failure.map(|f| f.last_failed_at);
                        let is_new = failed_at.is_some_and(|at| counted.insert(id, at) != Some(at));
                        (usize::from(is_new), why)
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
                changes.remove(&id);
                report.dirty_inode_count += 1;
                report.is_refused_by_s3 |= refused.contains(&id);
                if report.failed_paths_and_reasons.len() < REPORTED_FLUSH_FAILURES_MAX {
                    let why = self
                        .flusher
                        .flush_failure_reason(id)
                        .or(failures.remove(&id).map(|f| f.reason));
                    let why = why.unwrap_or_default();
                    report.failed_paths_and_reasons.push((self.context.path_text(id), why));
                }
            }
            if (paused && !has_stored || failed) && !waiting.is_empty() {
                // After each flush attempt, the data nodes keep the file's blocks pinned until they
                // learn the outcome. Wakes the loop that notifies them, so that failed attempts
                // don't hold space.
                self.context.loop_wakeups.notifications_to_nodes_pending.notify_one();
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

    /// Adds to `waiting` the heirs of the files that have left it, and brings the `changes` up to
    /// date. Returns whether any file waits.
    fn follow_replaced_files(
        &self,
        changes: &mut BTreeMap<InodeId, Option<UnstoredChange>>,
        waiting: &mut BTreeSet<InodeId>,
    ) -> FsResult<bool> {
        self.context.read_state(|r| {
            for (id, known) in std::mem::take(changes) {
                let id = match &known {
                    _ if waiting.contains(&id) => Some(id),
                    Some(known) => r.heir_of(id, known)?,
                    None => None,
                };
                waiting.extend(id);
                changes.extend(id.map(|id| (id, change_of(r, id).or(known))));
            }
            Ok(!waiting.is_empty())
        })
    }

    /// Flushes inodes that renames have taken to other shards. `moved` has each with its shard.
    async fn flush_moved_inodes(
        &self,
        term: Option<u64>,
        moved: Vec<(InodeId, u8)>,
        report: &mut FlushReport,
    ) -> FsResult<()> {
        for some in moved.chunks(MOVED_INODE_FLUSHES_MAX) {
            let mut flushes = Vec::new();
            for &(inode, shard) in some {
                flushes.push(self.flush_moved_inode(term, inode, shard));
            }
            for theirs in join_all(flushes).await {
                report.merge(theirs?);
            }
        }
        Ok(())
    }

    /// Flushes an inode that a rename has taken to `shard`, and follows it if it has gone on.
    async fn flush_moved_inode(
        &self,
        term: Option<u64>,
        inode: InodeId,
        mut shard: u8,
    ) -> FsResult<FlushReport> {
        let request = Request::Admin(AdminCall::Flush { inode, wait: true });
        loop {
            self.context.check_still_leader(term)?;
            let asked = self.context.send_request_to_shard_leader(
                shard,
                &request,
                FORWARDED_ADMIN_CALL_TIMEOUT,
            );
            match asked.await?.into_admin()? {
                Err(FsError::Stale) => return Ok(FlushReport::default()),
                Err(FsError::Elsewhere { shard: next, .. }) => shard = next,
                Err(FsError::Again { .. }) => {}
                reply => return Ok(reply?.into_flushed()?),
            }
            tokio::time::sleep(MOVED_INODE_RETRY_DELAY).await;
        }
    }
}
