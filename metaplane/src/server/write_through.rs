//! Write-through directories: a call there returns when the bucket has its change (PROTOCOL R109).
//!
//! For a change of names, the leader delays the reply. For file data, the client requests the
//! upload itself, because only it knows which commit belongs to an fsync or a close. Neither waits
//! for the upload of another file.

use super::admin::BLOCKED_WAIT_MAX;
use crate::base::fs_error;
use crate::flush::failures::{Failure, FailureCause};
use crate::flush::overdue::has_conflict_name;
use crate::service::Service;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::admin::FlushReport;
use ebb_metaplane_protocol::rights::Rights;
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::xattr::DURABILITY_XATTR;
use ebb_metaplane_protocol::{
    FileKind, FsError, FsResult, Op, Query, QueryReply, Request, Response,
};
use ebb_namespace::{LookupState, Reader, again, why};
use ebb_rpc::awake::Instant;
use std::sync::Arc;
use std::time::Duration;

/// Maximum time for which the leader delays a reply until S3 has a write-through change. The client
/// then sends the request again.
const WRITE_THROUGH_WAIT_MAX: Duration = Duration::from_secs(20);
/// The timeout of a query to another metadata shard.
const SHARD_QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two checks whether an S3 object has been deleted.
const DELETE_POLL_INTERVAL: Duration = Duration::from_millis(10);

fn flush_failure_text(report: FlushReport) -> String {
    let first = report.failed.into_iter().next();
    first.map_or("S3 takes nothing".into(), |(path, why)| format!("{path} is not in S3: {why}"))
}

/// The S3 keys that a name may have: a file's key, or a directory's marker and all keys below it.
struct KeysOfName(String);

impl KeysOfName {
    fn contains(&self, key: &str) -> bool {
        key.strip_prefix(&self.0).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// Returns the inode that no longer has this name, but whose S3 object still occupies the
    /// name's key.
    fn inode_still_at_key(&self, r: Reader<'_>) -> FsResult<Option<InodeId>> {
        match r.owner_of(&self.0)? {
            Some(inode) if r.key_of(inode)?.as_ref() != Some(&self.0) => Ok(Some(inode)),
            _ => Ok(None),
        }
    }

    /// Returns the first of this name's S3 keys whose object must still be deleted.
    fn first_undeleted_key(&self, r: Reader<'_>) -> FsResult<Option<String>> {
        if r.is_delete_due(&self.0)? {
            return Ok(Some(self.0.clone()));
        }
        // Reads the first pending delete at or after `name/`. The start key ends in '.' and the
        // highest character, and '.' sorts right before '/'.
        let next = r.deletes_due(Some(&format!("{}.{}", self.0, char::MAX)), 1)?;
        Ok(next.into_iter().find(|key| self.contains(key)))
    }
}

impl Service {
    /// Whether an inode is write-through. A `name.conflict-…` file is not, so that a user can
    /// edit it.
    pub(super) fn is_write_through(&self, inode: InodeId) -> bool {
        matches!(self.voter.peek(|_, r| r.is_write_through(inode)), Ok(Ok(true)))
            && !has_conflict_name(inode, &self.path_text(inode))
    }

    /// Flushes a write-through file, and returns when the bucket has the file's committed content
    /// under the file's name. Does nothing for other files.
    pub(super) async fn flush_file_now(self: &Arc<Self>, inode: InodeId) -> FsResult<()> {
        let read = self.voter.read(|_, r| r.attr(inode).and_then(|_| r.is_write_through(inode)));
        if !read.await.map_err(fs_error)?? {
            return Ok(());
        }
        self.flush_subtree_or_fail(inode).await?;
        let path = self.path_text(inode);
        match has_conflict_name(inode, &path) {
            true => Err(FsError::Io(format!(
                "another program changed the object at the same time; this file is now {path}"
            ))),
            false => Ok(()),
        }
    }

    /// Flushes an inode under all its names, and everything below it.
    async fn flush_subtree_or_fail(self: &Arc<Self>, root: InodeId) -> FsResult<()> {
        let (term, asked) = (self.voter.leading_term(), std::time::Instant::now());
        let mut progressed = Instant::now();
        loop {
            let mut report = FlushReport::default();
            self.flush_tree(term, root, &mut report).await?;
            if report.remaining == 0 {
                return self.check_conflicts(root, asked);
            }
            if report.is_refused {
                return Err(FsError::S3Refused(flush_failure_text(report)));
            }
            if report.bytes > 0 {
                progressed = Instant::now();
            } else if progressed.elapsed() >= BLOCKED_WAIT_MAX {
                return Err(FsError::Io(flush_failure_text(report)));
            }
        }
    }

    /// Fails if a flush has found a conflict with another writer of the bucket since `since`, at
    /// any name of the inode `root` or in its subtree.
    fn check_conflicts(&self, root: InodeId, since: std::time::Instant) -> FsResult<()> {
        for (inode, text) in self.flusher.conflicts_since(since) {
            let file = self.voter.peek(|_, r| r.file_of(inode)).map_err(fs_error)?;
            if file == Ok(root) || self.path_text(inode).starts_with(&(self.path_text(root) + "/"))
            {
                return Err(FsError::Io(text));
            }
        }
        Ok(())
    }

    /// Whether an operation removes a name from a write-through directory.
    pub(super) async fn removes_write_through_name(
        &self,
        session: SessionId,
        op: &Op,
    ) -> FsResult<bool> {
        let Some(NameInDir { dir, .. }) = op.touches().removed_name else { return Ok(false) };
        let Some(mut shard) = self.rename_source_shard(op)? else {
            return Ok(self.is_write_through(dir));
        };
        let request = Request::Query { session, query: Query::IsWriteThrough(dir) };
        for _ in 0..self.shard.count {
            match Box::pin(self.request_shard(shard, &request, SHARD_QUERY_TIMEOUT)).await? {
                Response::Query(Ok(reply)) => return Ok(reply == QueryReply::IsWriteThrough(true)),
                Response::Query(Err(FsError::Elsewhere { shard: next, .. })) => shard = next,
                // The source directory is gone. No error is needed here, because the rename itself
                // will report that.
                Response::Query(Err(FsError::Stale | FsError::NotFound)) => return Ok(false),
                _ => break,
            }
        }
        Err(again(why::MOVING))
    }

    /// Called after an operation. Returns when the bucket shows the names that the operation
    /// changed in write-through directories. `left_write_through` is the result of
    /// [`Self::removes_write_through_name`].
    pub(super) async fn flush_changed_names(
        self: &Arc<Self>,
        op: &Op,
        left_write_through: bool,
    ) -> FsResult<()> {
        if let Op::SetXattr { inode, name, .. } = op
            && name == DURABILITY_XATTR
        {
            Box::pin(self.wait_for_queued_changes(*inode)).await?;
        }
        // Creating a file doesn't wait for S3: the new file is uploaded when it is closed.
        let adds =
            op.touches().added_name.filter(|_| !matches!(op, Op::Create { .. } | Op::Publish(_)));
        if !left_write_through && !adds.is_some_and(|place| self.is_write_through(place.dir)) {
            return Ok(());
        }
        let (service, op) = (Arc::clone(self), op.clone());
        let storing = tokio::spawn(async move { service.flush_entries_of_op(&op).await });
        match tokio::time::timeout(WRITE_THROUGH_WAIT_MAX, storing).await {
            Ok(stored) => stored.map_err(|e| FsError::Io(e.to_string()))?,
            // The operation is already committed. The client's retry gets the remembered reply, and
            // waits here again.
            Err(_) => Err(again("the change is not in the bucket yet")),
        }
    }

    async fn flush_entries_of_op(self: &Arc<Self>, op: &Op) -> FsResult<()> {
        let touches = op.touches();
        for place in touches
            .added_name
            .into_iter()
            .chain(touches.removed_name.filter(|_| touches.exchanges_names))
        {
            let found = self.voter.peek(|_, r| r.lookup_state(place.dir, place.name));
            if let LookupState::Found { attr, .. } = found.map_err(fs_error)?? {
                if touches.is_rename() && attr.kind == FileKind::Directory {
                    self.wait_for_queued_changes(attr.inode).await?;
                }
                self.flush_subtree_or_fail(attr.inode).await?;
            }
        }
        match touches.removed_name {
            Some(_) if self.rename_source_shard(op)?.is_some() => {
                let mut report = FlushReport::default();
                self.finish_deletes_elsewhere(self.voter.leading_term(), &mut report).await?;
                if report.remaining > 0 {
                    return Err(FsError::Io(flush_failure_text(report)));
                }
            }
            Some(place) => self.delete_objects_of_name(place).await?,
            None => {}
        }
        if let Some(place) = touches.added_name.filter(|_| touches.exchanges_names) {
            self.delete_objects_of_name(place).await?;
        }
        Ok(())
    }

    /// Returns when the objects of a removed name are deleted.
    async fn delete_objects_of_name(self: &Arc<Self>, place: NameInDir<'_>) -> FsResult<()> {
        let prefix = match self.voter.peek(|_, r| r.prefix_of(place.dir)).map_err(fs_error)? {
            Ok(prefix) => prefix,
            // The directory has been removed meanwhile. Nothing is left to wait for here, because
            // that rmdir waits until all keys below the directory are deleted.
            Err(FsError::Stale | FsError::NotFound) => return Ok(()),
            Err(e) => return Err(e),
        };
        self.delete_objects_and_wait(KeysOfName(prefix + &String::from_utf8_lossy(place.name)))
            .await
    }

    /// Executes `ebb flush` for a token's user. Waits for the pending deletes only in the inode's
    /// own volume, and reveals no S3 keys of other volumes.
    pub(super) async fn flush_in_volume(
        self: &Arc<Self>,
        inode: InodeId,
        rights: &Rights,
    ) -> FsResult<FlushReport> {
        let (term, mut report) = (self.voter.leading_term(), FlushReport::default());
        self.wait_for_queued_changes(inode).await?;
        self.flush_tree(term, inode, &mut report).await?;
        if let Some(volume) = rights.volume_at(self.path_text(inode).trim_start_matches('/'))
            && report.remaining == 0
        {
            let keys = KeysOfName(volume.path.clone());
            self.free_keys_of_unlinked_files(term, BLOCKED_WAIT_MAX, |key| keys.contains(key))
                .await?;
            self.delete_objects_and_wait(keys).await?;
        }
        Ok(report)
    }

    /// Stores what is dirty in a subtree. Fails if something stays dirty.
    pub(super) async fn flush_subtree_once(self: &Arc<Self>, root: InodeId) -> FsResult<()> {
        let mut report = FlushReport::default();
        self.wait_for_queued_changes(root).await?;
        self.flush_tree(self.voter.leading_term(), root, &mut report).await?;
        if report.remaining == 0 {
            Ok(())
        } else {
            Err(FsError::S3Unavailable(flush_failure_text(report)))
        }
    }

    async fn delete_objects_and_wait(self: &Arc<Self>, keys: KeysOfName) -> FsResult<()> {
        let (term, asked) = (self.voter.leading_term(), std::time::Instant::now());
        let failures = &self.flusher.flushes.key_failures;
        failures.retry_now(|key| keys.contains(key));
        let (mut waited_for, mut progressed) = (String::new(), Instant::now());
        loop {
            self.check_still_leader(term)?;
            let read = self.voter.peek(|_, r| -> FsResult<_> {
                let owner = keys.inode_still_at_key(r)?;
                let has_name = owner.map(|inode| r.key_of(inode)).transpose()?.flatten().is_some();
                Ok((owner, has_name, keys.first_undeleted_key(r)?))
            });
            let key = match read.map_err(fs_error)?? {
                // The file whose object occupies the key has been renamed, or has another hard
                // link. Flushing the file under that name frees this key.
                (Some(inode), true, _) => {
                    self.flush_subtree_or_fail(inode).await.map(|()| keys.0.clone())?
                }
                (Some(_), false, _) => {
                    self.free_keys_of_unlinked_files(term, WRITE_THROUGH_WAIT_MAX, |key| {
                        keys.contains(key)
                    })
                    .await?;
                    keys.0.clone()
                }
                (None, _, Some(key)) => {
                    self.flusher.delete_now(&key, |key| keys.contains(key)).await?;
                    key
                }
                (None, _, None) => return Ok(()),
            };
            let failure = failures.get(&key);
            let reason = || failure.as_ref().map_or("S3 doesn't answer".into(), Failure::text);
            if failure
                .as_ref()
                .is_some_and(|f| f.cause != FailureCause::Transient && f.last_failed_at >= asked)
            {
                return Err(FsError::S3Refused(format!("'{key}' is still in S3: {}", reason())));
            }
            if key != waited_for {
                (waited_for, progressed) = (key, Instant::now());
            } else if progressed.elapsed() >= BLOCKED_WAIT_MAX {
                return Err(FsError::Io(format!("'{key}' is still in S3: {}", reason())));
            } else {
                tokio::time::sleep(DELETE_POLL_INTERVAL).await;
            }
        }
    }
}
