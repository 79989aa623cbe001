//! Write-through directories: a change in such a directory returns to the program only when the
//! change is in the S3 bucket (PROTOCOL R109).
//!
//! For a change of names, such as a rename, the leader delays its reply until S3 has the change.
//! For file data, the client requests the upload, because only the client knows when the program
//! calls fsync or close. In both cases the program doesn't wait for uploads of unrelated files.

use crate::bucket::path_prefix::S3PathPrefix;
use crate::flush::REQUESTED_FLUSH_STALL_TIMEOUT;
use crate::flush::failures::S3WriteFailure;
use crate::flush::order::Order;
use crate::flush::overdue::path_has_conflict_suffix;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::admin::FlushReport;
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::xattr::DURABILITY_XATTR;
use ebb_metaplane_protocol::{
    FileKind, FsError, FsResult, Op, Query, QueryReply, Request, Response, RetryReason,
};
use ebb_namespace::{LookupWithoutS3Result, deferred, retry_later_error};
use ebb_rpc::awake::Instant;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Maximum time for which the leader holds the reply to a change in a write-through directory while
/// it waits for S3. If S3 doesn't have the change by then, the client is told to retry.
const WRITE_THROUGH_WAIT_MAX: Duration = Duration::from_secs(20);
/// The pause before a client repeats such a change, while its bucket must give way.
const GIVE_WAY_RETRY_AFTER_MS: u32 = 1_000;
/// The timeout of a query to another metadata shard.
const SHARD_QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two checks whether an S3 object has been deleted.
const DELETE_POLL_INTERVAL: Duration = Duration::from_millis(10);

fn flush_failure_text(report: FlushReport) -> String {
    let first = report.failed_paths_and_reasons.into_iter().next();
    first.map_or("the bucket takes nothing".into(), |(path, why)| {
        format!("{path} is not in the bucket: {why}")
    })
}

/// Runs a flush so that it goes on if its caller stops waiting. It begins at the first poll.
pub(super) async fn in_own_task(
    permits: &Arc<Semaphore>,
    flush: impl Future<Output = FsResult<()>> + Send + 'static,
) -> FsResult<()> {
    let permit = Arc::clone(permits).acquire_owned().await;
    let task = tokio::spawn(async move {
        let _permit = permit;
        flush.await
    });
    task.await.map_err(|e| FsError::Io(e.to_string()))?
}

impl MetadataShardService {
    /// Whether changes of an inode must reach S3 before they return to the program.
    ///
    /// Returns `false` for a file that was renamed to `name.conflict-…` after a conflict with
    /// another S3 writer. Every write-through flush of such a file reports an error, which would
    /// keep the user from editing the file.
    pub(super) fn is_write_through(&self, inode: InodeId) -> bool {
        matches!(self.voter.read_local_state(|r| r.is_write_through(inode)), Ok(Ok(true)))
            && !path_has_conflict_suffix(inode, &self.path_text(inode))
    }

    /// Flushes a file in a write-through directory, where fsync and close wait for S3. Returns when
    /// the object at the file's path has all writes that clients have reported to the metadata
    /// plane. Does nothing for files in other directories.
    pub(super) async fn flush_write_through_file(self: &Arc<Self>, inode: InodeId) -> FsResult<()> {
        let read = self
            .voter
            .read(|r| r.attr_and_is_incomplete(inode).and_then(|_| r.is_write_through(inode)));
        if !read.await?? {
            return Ok(());
        }
        // A call that waits holds one of the slots of its client's connection (R243).
        let (service, bucket) = (Arc::clone(self), self.bucket_manager.bucket_of_object(inode));
        let storing = in_own_task(
            &bucket.write_through_permits,
            Box::pin(async move { service.flush_subtree_until_clean(inode).await }),
        );
        let stored = self.bucket_manager.run_unless_giving_way(&bucket, storing).await;
        stored.map_err(FsError::S3Unavailable)??;
        let path = self.path_text(inode);
        match path_has_conflict_suffix(inode, &path) {
            true => Err(FsError::Io(format!(
                "another program changed the object at the same time; this file is now {path}"
            ))),
            false => Ok(()),
        }
    }

    /// Flushes `root` to S3, including its other hard links and, for a directory, its whole
    /// subtree. Fails if S3 refuses an upload, if the flush makes no progress for
    /// `REQUESTED_FLUSH_STALL_TIMEOUT`, or if it conflicts with another S3 writer.
    async fn flush_subtree_until_clean(self: &Arc<Self>, root: InodeId) -> FsResult<()> {
        let (term, asked) = (self.voter.leading_term(), std::time::Instant::now());
        let mut progressed = Instant::now();
        loop {
            let mut report = FlushReport::default();
            self.admin.flushes.flush_subtree(term, root, Order::Ignore, &mut report).await?;
            if report.dirty_inode_count == 0 {
                return self.check_no_s3_write_conflicts_since(root, asked);
            }
            if report.is_refused_by_s3 {
                return Err(FsError::S3Refused(flush_failure_text(report)));
            }
            if report.uploaded_bytes > 0 {
                progressed = Instant::now();
            } else if progressed.elapsed() >= REQUESTED_FLUSH_STALL_TIMEOUT {
                return Err(FsError::Io(flush_failure_text(report)));
            }
        }
    }

    /// Fails if a flush has run into another S3 writer's change after the time `since`. Only
    /// conflicts at `root`, at one of its hard links, or in its subtree count.
    fn check_no_s3_write_conflicts_since(
        &self,
        root: InodeId,
        since: std::time::Instant,
    ) -> FsResult<()> {
        for (inode, text) in self.flusher.s3_conflict_messages_since(since) {
            let file = self.voter.read_local_state(|r| r.resolve_hard_link(inode))?;
            if inode == root
                || file == Ok(root)
                || self.path_text(inode).starts_with(&(self.path_text(root) + "/"))
            {
                return Err(FsError::Io(text));
            }
        }
        Ok(())
    }

    /// Whether an operation removes a name from a write-through directory.
    pub(super) async fn is_removal_from_write_through_dir(
        &self,
        session: SessionId,
        op: &Op,
    ) -> FsResult<bool> {
        let Some(NameInDir { dir, .. }) = op.effects().removed_name else { return Ok(false) };
        let Some(mut shard) = self.remote_source_shard_of_rename(op)? else {
            return Ok(self.is_write_through(dir));
        };
        let request = Request::Query { session, query: Query::IsWriteThrough(dir) };
        for _ in 0..self.shard.shard_count {
            match Box::pin(self.send_request_to_shard_leader(shard, &request, SHARD_QUERY_TIMEOUT))
                .await?
            {
                Response::Query(Ok(reply)) => return Ok(reply == QueryReply::IsWriteThrough(true)),
                Response::Query(Err(FsError::Elsewhere { shard: next, .. })) => shard = next,
                // The source directory is gone. No error is needed here, because the rename itself
                // will report that.
                Response::Query(Err(FsError::Stale | FsError::NotFound)) => return Ok(false),
                _ => break,
            }
        }
        Err(deferred(RetryReason::InodeMoving))
    }

    /// If an applied operation has added or removed a name in a write-through directory, waits
    /// until the S3 bucket has that change, too. `is_write_through_removal` says whether the
    /// operation removed a name from such a directory (see
    /// [`Self::is_removal_from_write_through_dir`]).
    pub(super) async fn flush_op_if_write_through(
        self: &Arc<Self>,
        session: SessionId,
        op: &Op,
        is_write_through_removal: bool,
    ) -> FsResult<()> {
        if let Op::SetXattr { inode, name, .. } = op
            && name == DURABILITY_XATTR
        {
            let returned =
                self.clients.delegations.wait_for_queued_changes_before_reply(*inode, session);
            Box::pin(tokio::time::timeout(WRITE_THROUGH_WAIT_MAX, returned))
                .await
                .map_err(|_| retry_later_error("a client is still sending its changes"))??;
        }
        // Creating a file doesn't wait for S3: the new file is uploaded when it is closed.
        let adds =
            op.effects().added_name.filter(|_| !matches!(op, Op::Create { .. } | Op::Publish(_)));
        if !is_write_through_removal && !adds.is_some_and(|place| self.is_write_through(place.dir))
        {
            return Ok(());
        }
        let dir = adds.or(op.effects().removed_name).map_or(InodeId::ROOT, |place| place.dir);
        let bucket = self.bucket_manager.bucket_of_entries(dir);
        let (service, op) = (Arc::clone(self), op.clone());
        let storing = in_own_task(
            &bucket.write_through_permits,
            Box::pin(async move { service.sync_name_changes_to_s3(session, &op).await }),
        );
        let storing = self.bucket_manager.run_unless_giving_way(&bucket, storing);
        match tokio::time::timeout(WRITE_THROUGH_WAIT_MAX, storing).await {
            Ok(Ok(stored)) => stored,
            // The operation is already committed. So the client's retry isn't executed again: it
            // gets the stored result, and waits here for S3 once more.
            Ok(Err(why)) => Err(FsError::Again { retry_after_ms: GIVE_WAY_RETRY_AFTER_MS, why }),
            Err(_) => Err(retry_later_error("the change is not in the bucket yet")),
        }
    }

    async fn sync_name_changes_to_s3(
        self: &Arc<Self>,
        session: SessionId,
        op: &Op,
    ) -> FsResult<()> {
        let (touches, asked) = (op.effects(), std::time::Instant::now());
        for place in touches
            .added_name
            .into_iter()
            .chain(touches.removed_name.filter(|_| touches.exchanges_names))
        {
            let found = self.voter.read_local_state(|r| r.lookup_without_s3(place.dir, place.name));
            if let LookupWithoutS3Result::Found { attr, .. } = found?? {
                if touches.is_rename() && attr.kind == FileKind::Directory {
                    self.clients
                        .delegations
                        .wait_for_queued_changes_before_reply(attr.inode, session)
                        .await?;
                }
                self.flush_subtree_until_clean(attr.inode).await?;
            }
        }
        match touches.removed_name {
            Some(_) if self.remote_source_shard_of_rename(op)?.is_some() => {
                let mut report = FlushReport::default();
                self.admin
                    .flushes
                    .wait_for_deletes_in_other_shards(
                        self.voter.leading_term(),
                        InodeId::ROOT,
                        &mut report,
                    )
                    .await?;
                if report.dirty_inode_count > 0 {
                    return Err(FsError::Io(flush_failure_text(report)));
                }
            }
            Some(place) => self.delete_objects_at_removed_path(place, asked).await?,
            None => {}
        }
        if let Some(place) = touches.added_name.filter(|_| touches.exchanges_names) {
            self.delete_objects_at_removed_path(place, asked).await?;
        }
        Ok(())
    }

    /// Deletes the S3 objects that are left at a path after an unlink, rmdir or rename: a file's
    /// object, or a directory's marker object and all objects below it. Returns when they are gone.
    /// Fails if a change there was taken back since `asked`.
    async fn delete_objects_at_removed_path(
        self: &Arc<Self>,
        place: NameInDir<'_>,
        asked: std::time::Instant,
    ) -> FsResult<()> {
        let prefix = match self.voter.read_local_state(|r| r.s3_prefix_of_dir(place.dir))? {
            Ok(prefix) => prefix,
            // The parent directory has been removed meanwhile, so there is no need to wait for S3
            // here. The request that removed the parent itself waits until all S3 objects below it
            // are deleted.
            Err(FsError::Stale | FsError::NotFound) => return Ok(()),
            Err(e) => return Err(e),
        };
        let keys = S3PathPrefix(prefix + &String::from_utf8_lossy(place.name));
        self.delete_leftover_s3_objects_under(keys, asked).await
    }

    /// Flushes all dirty files of a subtree to S3. Fails if something stays dirty.
    pub(super) async fn flush_subtree_once(self: &Arc<Self>, root: InodeId) -> FsResult<()> {
        let mut report = FlushReport::default();
        self.clients.delegations.wait_for_queued_changes(root).await?;
        let term = self.voter.leading_term();
        self.admin.flushes.flush_subtree(term, root, Order::PullUnlessBusy, &mut report).await?;
        if report.dirty_inode_count == 0 {
            Ok(())
        } else {
            Err(FsError::S3Unavailable(flush_failure_text(report)))
        }
    }

    async fn delete_leftover_s3_objects_under(
        self: &Arc<Self>,
        keys: S3PathPrefix,
        changed_at: std::time::Instant,
    ) -> FsResult<()> {
        let (term, asked) = (self.voter.leading_term(), std::time::Instant::now());
        let failures = &self.flusher.flush_tracker.failures_by_s3_key;
        failures.end_backoff_where(|key| keys.contains_key(key));
        let (mut waited_for, mut progressed) = (String::new(), Instant::now());
        loop {
            self.check_still_leader(term)?;
            let read = self.voter.read_local_state(|r| -> FsResult<_> {
                let owner = keys.key_owner_if_renamed_or_unlinked(r)?;
                let has_name =
                    owner.map(|inode| r.s3_key_of_inode_id(inode)).transpose()?.flatten().is_some();
                Ok((owner, has_name, keys.first_key_pending_delete(r)?))
            });
            let key = match read?? {
                // The object at this key belongs to a file that now has a different path, through a
                // rename or another hard link. Flushing the file stores the object under that path,
                // and frees this key.
                (Some(inode), true, _) => {
                    self.flush_subtree_until_clean(inode).await.map(|()| keys.0.clone())?
                }
                (Some(_), false, _) => {
                    self.clients
                        .unlinked_files
                        .move_unlinked_files_to_temp_keys(term, WRITE_THROUGH_WAIT_MAX, |key| {
                            keys.contains_key(key)
                        })
                        .await?;
                    keys.0.clone()
                }
                (None, _, Some(key)) => {
                    self.flusher
                        .send_matching_s3_deletes_now(&key, |key| keys.contains_key(key))
                        .await?;
                    key
                }
                (None, _, None) => {
                    let is_awaited = |key: &str| keys.contains_key(key);
                    return self.flusher.check_no_change_stopped_since(changed_at, is_awaited);
                }
            };
            let failure = failures.get(&key);
            let reason = || {
                failure
                    .as_ref()
                    .map_or("the bucket doesn't answer".into(), S3WriteFailure::message_with_advice)
            };
            let still_there =
                |key| format!("'{}' is still in the bucket: {}", self.key_text(key), reason());
            if failure.as_ref().is_some_and(|f| f.cause.is_refusal() && f.last_failed_at >= asked) {
                return Err(FsError::S3Refused(still_there(&key)));
            }
            if key != waited_for {
                (waited_for, progressed) = (key, Instant::now());
            } else if progressed.elapsed() >= REQUESTED_FLUSH_STALL_TIMEOUT {
                return Err(FsError::Io(still_there(&key)));
            } else {
                tokio::time::sleep(DELETE_POLL_INTERVAL).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn flushes_that_outlive_their_calls_are_bounded() {
        let (permits, running) = (Arc::new(Semaphore::new(3)), Arc::new(()));
        for _ in 0..10 {
            let held = Arc::clone(&running);
            let flush = async move {
                let _held = held;
                std::future::pending().await
            };
            assert!(in_own_task(&permits, flush).now_or_never().is_none());
        }
        assert_eq!(Arc::strong_count(&running) - 1, 3);
    }
}
