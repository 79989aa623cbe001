//! Commits and truncates of open files. At fsync and close, a *commit* reports the new size and
//! times of a written file to the metadata plane (PROTOCOL R11–R17).

use crate::Result;
use crate::base::error::ClientError;
use crate::connection::change::MutationSendOptions;
use crate::journal::saved::MutationOrigin;
use crate::open::inode::OpenInode;
use crate::open::phase::OpenFileStateAtLeader;
use crate::open::refresh::ExpectedEtagGuard;
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::HandleId;
use ebb_metaplane_protocol::attr::{Attr, SetAttr};
use ebb_metaplane_protocol::op::WriteCommitRequest;
use ebb_metaplane_protocol::{FsError, Op, OpReply};
use std::sync::Arc;
use std::time::Instant;

impl OpenInode {
    /// Records that the metadata plane has applied `done`, which covered the file's first
    /// `change_count` writes and attribute changes.
    fn record_successful_commit(&self, done: &WriteCommitRequest, change_count: u64) {
        self.state().uncommitted.clear_committed(done, change_count);
        let changes = &mut self.state().uncommitted;
        changes.committed_change_count = changes.committed_change_count.max(change_count);
    }

    /// Records that the metadata plane has refused the file's new size and attributes, because the
    /// file is gone or its S3 object was replaced. These changes are lost, so each open handle of
    /// the file reports the error once.
    fn fail_commit_as_stale(&self, commit: &WriteCommitRequest) {
        self.mark_stale();
        self.state().uncommitted.clear_committed(commit, u64::MAX);
        self.state().record_write_failure(ClientError::Stale);
    }

    /// Reports the file's pending changes to the metadata plane: the size and times that result
    /// from acknowledged writes, and deferred attribute changes. Covers all changes that were
    /// recorded before this call. Concurrent callers share one request, if it began after all of
    /// them had arrived.
    pub(crate) async fn commit_size_and_attrs(self: &Arc<Self>) -> Result<()> {
        let deadline = self.fs_state.cluster.new_call_deadline();
        self.settle_failed_writes(deadline).await?;
        let wanted = self.state().uncommitted.local_change_count;
        let _guard = self.fs_state.cluster.lock_in_call(&self.commit_lock, deadline).await?;
        let covered = {
            let changes = &self.state().uncommitted;
            // Skip the rest if the metadata plane already has all changes. But never skip a new
            // file's first fsync or close, which must clear `includes_create`. Otherwise the
            // client would go on holding back attribute changes, such as chmod, after the close.
            !changes.includes_create && changes.committed_change_count >= wanted
        };
        if covered { Ok(()) } else { self.commit_size_and_attrs_locked(deadline).await }
    }

    /// Like [`Self::commit_size_and_attrs`], for a caller that has locked `commit_lock`.
    pub(crate) async fn commit_size_and_attrs_locked(
        self: &Arc<Self>,
        deadline: ebb_rpc::awake::Instant,
    ) -> Result<()> {
        self.commit_size_and_attrs_in_custom_op(&|commit, _| Op::Commit(commit), deadline).await
    }

    /// Reports the file's pending size and attribute changes to the metadata plane. `op_of` builds
    /// the request from these changes and the file's handle at the leader. This lets a caller
    /// combine the report with another operation, such as giving the file its name. The caller must
    /// hold `commit_lock`.
    #[boxed]
    pub(crate) async fn commit_size_and_attrs_in_custom_op(
        &self,
        op_of: &(dyn Fn(WriteCommitRequest, HandleId) -> Op + Sync),
        deadline: ebb_rpc::awake::Instant,
    ) -> Result<()> {
        let pending = self.state().build_commit_with_change_count();
        let Some((commit, change_count)) = pending else {
            let mut state = self.state();
            state.uncommitted.includes_create = false;
            let lost = state.is_stale && state.uncommitted.needs_commit();
            return if lost { Err(ClientError::Stale) } else { Ok(()) };
        };
        // The metadata leader accepts a size update only for a file that is open there in the
        // client's current session. If the session expires meanwhile, the next attempt opens the
        // file again (PROTOCOL R18–R20).
        for _ in 0..3 {
            let remote =
                self.get_or_open_server_side_handle(true, deadline).await.inspect_err(|e| {
                    if matches!(e, ClientError::Stale) {
                        self.fail_commit_as_stale(&commit);
                    }
                })?;
            let op = op_of(commit.clone(), remote.handle);
            let _own = self.expect_etag_from_write_commit(&commit);
            let mut how = MutationSendOptions::new(Some(remote.session_epoch), deadline);
            how.origin_for_crash_recovery =
                MutationOrigin::Commit { inode: self.journal_key, change_count };
            // This guard keeps the request's sequence number in the mount's journal, until the
            // result is stored in the inode's state. After a crash before that, the next server
            // process uses the number to learn whether `op` was applied.
            let mut sequence_guard = None;
            let reply = self.fs_state.cluster.send_mutation(&mut sequence_guard, &op, how).await;
            match reply {
                Ok((reply, _)) => {
                    let (attr, is_write_through) = match reply {
                        OpReply::WriteThrough(attr) => (attr, true),
                        reply => (reply.into_attr()?, false),
                    };
                    self.state().is_write_through |= is_write_through;
                    // Store the reply's attributes before clearing the local pending changes. In
                    // the other order, a `stat` in between would return the old size and times.
                    self.state().update_attr(&attr);
                    self.record_successful_commit(&commit, change_count);
                    return Ok(());
                }
                Err(ClientError::Fs(FsError::SessionExpired)) => {}
                // `Op::Publish` gives a complete file its name. For this operation, `NotFound`
                // means that the target name or directory is missing, not the file. So don't treat
                // the file as lost, as the next match arm does.
                Err(e @ ClientError::Fs(FsError::NotFound)) if matches!(op, Op::Publish(_)) => {
                    return Err(e);
                }
                Err(ClientError::Fs(FsError::Stale | FsError::NotFound)) => {
                    self.fail_commit_as_stale(&commit);
                    return Err(ClientError::Stale);
                }
                Err(e) => return Err(e),
            }
        }
        Err(FsError::SessionExpired.into())
    }

    /// If the file is write-through, waits until the bucket has all committed data.
    pub(crate) async fn flush_if_write_through(&self) -> Result<()> {
        {
            let mut state = self.state();
            if !state.is_write_through {
                return Ok(());
            }
            state.local_change_count_at_s3_flush = Some(state.uncommitted.committed_change_count);
        }
        self.fs_state.cluster.flush_to_s3_and_wait(self.id).await
    }

    /// Holds back the attribute changes in `set`, if this client is writing the file. They are
    /// later sent together with the file's size, at fsync or close. Returns `false` if the changes
    /// can't be deferred, and the caller must send them now.
    ///
    /// For a new file, this also starts sending the buffered data, so that the close has less to
    /// wait for. A program that sets a new file's mode or times has usually finished writing (tar,
    /// cp -p, rsync).
    pub(crate) fn try_defer_setattr(self: &Arc<Self>, set: SetAttr) -> bool {
        let mut state = self.state();
        // Don't hold the changes back if the file is open only for reading, under leases. The close
        // of such a file sends no request to the metadata plane, so the changes would never be
        // sent.
        if !state.can_defer_setattr_to_commit()
            || state
                .registrations_by_file_handle
                .values()
                .all(OpenFileStateAtLeader::is_opened_under_lease)
        {
            return false;
        }
        if crate::journal::call::check_interrupt_before_modifying_fs().is_err() {
            return false;
        }
        state.uncommitted.defer_setattr(set);
        if state.uncommitted.includes_create
            && !state.buffer.is_empty()
            && !state.can_queue_content()
        {
            state.buffer.force_send_all_segments();
            let ready = state.buffer.take_sendable_segments();
            drop(state);
            self.send_segments(ready);
        }
        true
    }

    /// Waits for a running request that may carry this file's earlier, deferred attribute changes
    /// to the metadata plane. Without this wait, a newer attribute change could arrive first, and
    /// be overwritten by the older values.
    pub(crate) async fn wait_for_attr_commit_in_flight(&self) -> Result<()> {
        if self.state().uncommitted.needs_commit() {
            let cluster = &self.fs_state.cluster;
            drop(cluster.lock_in_call(&self.commit_lock, cluster.new_call_deadline()).await?);
        }
        Ok(())
    }

    /// Applies `set`, which truncates or extends the file to `size` bytes.
    pub(crate) async fn truncate(self: &Arc<Self>, size: u64, set: SetAttr) -> Result<()> {
        let truncate = self.begin_truncate(size).await?;
        let op = Op::SetAttr { inode: self.id, set };
        if let (OpReply::Attr(attr), _) = self.fs_state.cluster.mutate_metadata(op, None).await? {
            truncate.record_success(&attr, &set);
        }
        Ok(())
    }

    /// Orders a truncate after all earlier changes of this client. Waits until the data nodes have
    /// acknowledged the earlier writes, and until a running commit has ended. Later writes carry a
    /// new generation number, by which the data nodes tell them from writes before the truncate
    /// (PROTOCOL R11–R17).
    pub(crate) async fn begin_truncate(self: &Arc<Self>, size: u64) -> Result<RunningTruncate<'_>> {
        let paused = self.pause_writes_and_commits().await?;
        Ok(RunningTruncate { _expected_etag: Some(self.expect_etag_from_truncate(size)), ..paused })
    }

    /// Like [`Self::begin_truncate`], for a caller that doesn't know the new size yet.
    pub(crate) async fn pause_writes_and_commits(self: &Arc<Self>) -> Result<RunningTruncate<'_>> {
        loop {
            self.wait_for_end_of_truncate().await;
            if !std::mem::replace(&mut self.state().is_truncating, true) {
                break;
            }
        }
        let writes = BlockedWrites(self);
        self.store_writes().await?;
        let deadline = self.fs_state.cluster.new_call_deadline();
        let commits = self.fs_state.cluster.lock_in_call(&self.commit_lock, deadline).await?;
        Ok(RunningTruncate { _expected_etag: None, _commits: commits, writes })
    }

    pub(crate) async fn wait_for_end_of_truncate(&self) {
        self.wait_until(|state| !state.is_truncating).await;
    }
}

/// Makes a file's writes wait, until it is dropped.
struct BlockedWrites<'a>(&'a OpenInode);

impl Drop for BlockedWrites<'_> {
    fn drop(&mut self) {
        self.0.state().is_truncating = false;
        self.0.write_or_truncate_finished.notify_waiters();
    }
}

/// While this guard exists, the file has no write and no commit. A commit that reached the leader
/// after the truncate would set the mtime of an earlier write.
#[must_use]
pub(crate) struct RunningTruncate<'a> {
    _expected_etag: Option<ExpectedEtagGuard<'a>>,
    _commits: tokio::sync::MutexGuard<'a, ()>,
    writes: BlockedWrites<'a>,
}

impl RunningTruncate<'_> {
    /// Updates the inode's state after the file was truncated or extended to `attr.size`. That size
    /// supersedes the end offsets of this client's earlier writes. Also drops the signed access
    /// grant and the readahead data, which are now invalid. `set` has the attributes that were set
    /// with the size.
    pub(crate) fn record_success(&self, attr: &Attr, set: &SetAttr) {
        let inode = self.writes.0;
        let mut state = inode.state();
        state.uncommitted.record_truncate(set);
        state.local_change_count_at_s3_flush = None;
        state.update_attr(attr);
        state.record_truncate(attr.size);
        state.last_truncate_seen_at = Some(Instant::now());
        state.access_grant = None;
        drop(state);
        inode.drop_readahead_blocks();
    }
}
