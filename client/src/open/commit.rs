//! Commits and truncates of open files. At fsync and close, a *commit* reports the new size and
//! times of a written file to the metadata plane (PROTOCOL §4).

use crate::Result;
use crate::base::deadline::lock_with_deadline;
use crate::base::error::ClientError;
use crate::connection::change::SendOptions;
use crate::journal::saved::MutationPurpose;
use crate::journal::sequence::UnansweredSequenceGuard;
use crate::open::inode::OpenInode;
use crate::open::phase::RegistrationAtLeader;
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::HandleId;
use ebb_metaplane_protocol::attr::{FileKind, SetAttr, TimeChange};
use ebb_metaplane_protocol::op::WriteCommitRequest;
use ebb_metaplane_protocol::{FsError, Op, OpReply};
use std::sync::Arc;
use std::time::Instant;

impl OpenInode {
    /// Builds the commit of the inode's uncommitted changes. Also returns the inode's change count,
    /// up to which this commit covers. `None`: nothing to commit.
    fn build_pending_commit(&self) -> Option<(WriteCommitRequest, u64)> {
        self.state().build_pending_commit()
    }

    /// Sends `op`, which commits the inode's first `changes` changes, in the session of `epoch`.
    /// The returned ticket (the request's sequence number) must live until the result is stored in
    /// the inode's state. If this process dies before that, the mount's next server process uses
    /// the ticket to learn whether the commit was made.
    async fn send_commit(
        &self,
        op: &Op,
        change_count: u64,
        epoch: u64,
        deadline: ebb_rpc::awake::Instant,
    ) -> (Result<(OpReply, u64)>, UnansweredSequenceGuard) {
        let (cluster, mutation_purpose) = (
            &self.fs_state.cluster,
            MutationPurpose::Commit { inode: self.journal_key, change_count },
        );
        let mut sequence_guard = cluster.allocate_request_sequence(mutation_purpose);
        let how = SendOptions {
            mutation_purpose,
            required_session_epoch: Some(epoch),
            deadline,
            no_retry_reason: None,
        };
        (cluster.send_mutation(&mut sequence_guard, op, how).await, sequence_guard)
    }

    /// Records a successful commit of the first `changes` changes.
    fn record_successful_commit(&self, done: &WriteCommitRequest, change_count: u64) {
        self.clear_committed_changes(done, change_count);
        let mut state = self.state();
        state.committed_change_count = state.committed_change_count.max(change_count);
    }

    /// Records that a commit has failed because the file's S3 object was replaced. The uncommitted
    /// changes are lost, and each handle reports that once.
    fn record_lost_commit(&self, commit: &WriteCommitRequest) {
        self.mark_stale();
        self.clear_committed_changes(commit, u64::MAX);
        self.state().record_write_failure(ClientError::Stale);
    }

    /// Removes what the commit `done` has included from the inode's uncommitted changes. Values
    /// that have changed again since stay. `changes` is the inode's change count when the commit
    /// was built.
    fn clear_committed_changes(&self, done: &WriteCommitRequest, change_count: u64) {
        let mut state = self.state();
        // If a write was acknowledged after this commit began, the newest end offset stays
        // uncommitted. The next commit must carry an end offset, because only that tells readers
        // that the bytes have changed (R153).
        let still_pending = state
            .uncommitted_end_offsets
            .keys()
            .next_back()
            .copied()
            .filter(|_| state.change_count_at_last_write_ack > change_count);
        for (generation, end) in
            done.end_offsets_by_generation.iter().filter(|(of, _)| Some(*of) != still_pending)
        {
            if state.uncommitted_end_offsets.get(generation).is_some_and(|now| now <= end) {
                state.uncommitted_end_offsets.remove(generation);
            }
        }
        if state.change_count_at_last_write <= change_count {
            state.mtime = None;
        }
        if state.ctime == done.mtime {
            state.ctime = None;
        }
        let clear_if_committed = |now: &mut Option<u32>, done: Option<u32>| {
            if *now == done {
                *now = None;
            }
        };
        clear_if_committed(&mut state.deferred_setattr.mode, done.attr_changes.mode);
        clear_if_committed(&mut state.deferred_setattr.uid, done.attr_changes.uid);
        clear_if_committed(&mut state.deferred_setattr.gid, done.attr_changes.gid);
        if state.deferred_setattr.atime == done.attr_changes.atime {
            state.deferred_setattr.atime = None;
        }
        if state.deferred_setattr.mtime == done.attr_changes.mtime {
            state.deferred_setattr.mtime = None;
        }
        if !state.has_uncommitted_changes() {
            state.ctime = None;
        }
        state.is_create_uncommitted = false;
        state.oldest_uncommitted_change_at = state.has_uncommitted_changes().then(Instant::now);
    }

    /// Commits all changes that were recorded before this call: the end offsets and times of
    /// acknowledged writes, and deferred attribute changes. Concurrent callers share one commit, if
    /// that commit began after all of them had arrived.
    pub(crate) async fn commit_size_and_attrs(self: &Arc<Self>) -> Result<()> {
        let wanted = self.state().local_change_count;
        let deadline = self.fs_state.cluster.new_call_deadline();
        let _guard = lock_with_deadline(&self.commit_lock, deadline).await?;
        let covered = {
            let state = self.state();
            // A new file's first commit runs even without changes, because it clears `is_create_uncommitted`.
            // Otherwise attribute changes would still be deferred after the close.
            !state.is_create_uncommitted && state.committed_change_count >= wanted
        };
        if covered { Ok(()) } else { self.commit_size_and_attrs_locked(deadline).await }
    }

    /// Like [`Self::commit_size_and_attrs`], for a caller that has locked `commit_lock`.
    pub(crate) async fn commit_size_and_attrs_locked(
        self: &Arc<Self>,
        deadline: ebb_rpc::awake::Instant,
    ) -> Result<()> {
        self.commit_size_and_attrs_with_op(&|commit, _| Op::Commit(commit), deadline).await
    }

    /// Like [`Self::commit_size_and_attrs_locked`], but `op_of` builds the operation from the commit and a handle
    /// of the file.
    #[boxed]
    pub(crate) async fn commit_size_and_attrs_with_op(
        &self,
        op_of: &(dyn Fn(WriteCommitRequest, HandleId) -> Op + Sync),
        deadline: ebb_rpc::awake::Instant,
    ) -> Result<()> {
        let Some((commit, change_count)) = self.build_pending_commit() else {
            let mut state = self.state();
            state.is_create_uncommitted = false;
            let lost = state.is_stale && state.has_uncommitted_changes();
            return if lost { Err(ClientError::Stale) } else { Ok(()) };
        };
        // The commit needs a handle that is open in the current session. If the session expires
        // meanwhile, the next attempt opens a new handle (PROTOCOL §5).
        for _ in 0..3 {
            let remote = self.get_or_open_remote_handle(true, deadline).await.inspect_err(|e| {
                if matches!(e, ClientError::Stale) {
                    self.record_lost_commit(&commit);
                }
            })?;
            let op = op_of(commit.clone(), remote.handle);
            let _own = self.predict_etag_after_commit(&commit);
            let (reply, _sequence_guard) =
                self.send_commit(&op, change_count, remote.session_epoch, deadline).await;
            match reply {
                Ok((
                    ref reply @ (OpReply::Attr(ref attr) | OpReply::WriteThrough(ref attr)),
                    _,
                )) => {
                    self.state().is_write_through |= matches!(reply, OpReply::WriteThrough(_));
                    // The reply's attributes are stored before the uncommitted changes are cleared.
                    // In the other order, a `stat` in between would see neither.
                    self.state().update_attr(attr);
                    self.record_successful_commit(&commit, change_count);
                    return Ok(());
                }
                Ok(_) => return Err(ClientError::Metadata("no attributes in the reply".into())),
                Err(ClientError::Fs(FsError::SessionExpired)) => {}
                // For a publish, `NotFound` is about the target name or its directory. The file
                // itself is still valid, so it is not marked as stale.
                Err(e @ ClientError::Fs(FsError::NotFound)) if matches!(op, Op::Publish(_)) => {
                    return Err(e);
                }
                Err(ClientError::Fs(FsError::Stale | FsError::NotFound)) => {
                    self.record_lost_commit(&commit);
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
            state.change_count_at_last_flush = Some(state.committed_change_count);
        }
        self.fs_state.cluster.flush_to_s3_and_wait(self.id).await
    }

    /// Defers attribute changes to the next commit, if this client is writing the file. `false`:
    /// the changes can't be deferred, and the caller must send them now.
    ///
    /// If modes and times of a new file are set, its writer is usually done (tar, cp -p, rsync). So
    /// the buffered data is sent now, and the close has less to wait for.
    pub(crate) fn try_defer_setattr(self: &Arc<Self>, set: SetAttr) -> bool {
        let mut state = self.state();
        // If the file is open only under leases, no commit follows at the close, so deferred
        // changes would never be sent.
        if !state.can_defer_setattr_to_commit()
            || state.registrations_by_open_file.values().all(RegistrationAtLeader::is_leased)
        {
            return false;
        }
        if crate::journal::call::try_mark_syscall_side_effect().is_err() {
            return false;
        }
        let fixed = |t: TimeChange| match t {
            TimeChange::Now => TimeChange::At(crate::base::now()),
            at => at,
        };
        // The changes are merged as if applied in order: a later chown clears the set-ID bits of an
        // earlier deferred mode, but not those of a mode that is set afterwards.
        state.deferred_setattr.mode = state
            .deferred_setattr
            .mode
            .map(|mode| set.mode_after_change(mode, FileKind::File))
            .or(set.mode);
        state.deferred_setattr.uid = set.uid.or(state.deferred_setattr.uid);
        state.deferred_setattr.gid = set.gid.or(state.deferred_setattr.gid);
        state.deferred_setattr.atime = set.atime.map(fixed).or(state.deferred_setattr.atime);
        state.deferred_setattr.mtime = set.mtime.map(fixed).or(state.deferred_setattr.mtime);
        state.ctime = Some(crate::base::now());
        state.record_uncommitted_change();
        state.change_count_at_last_setattr = state.local_change_count;
        if state.is_create_uncommitted && !state.buffer.is_empty() && !state.can_inline() {
            state.buffer.force_send_all_segments();
            let ready = state.buffer.take_sendable_segments();
            drop(state);
            self.send_segments(ready);
        }
        true
    }

    /// Waits for a running commit, which may carry deferred attribute changes. Otherwise a later
    /// attribute change could overtake them, and be overwritten.
    pub(crate) async fn wait_for_deferred_attrs(&self) -> Result<()> {
        if self.state().has_uncommitted_changes() {
            drop(
                lock_with_deadline(&self.commit_lock, self.fs_state.cluster.new_call_deadline())
                    .await?,
            );
        }
        Ok(())
    }

    /// Truncates or extends the file. This client's writes wait meanwhile: earlier writes are
    /// acknowledged first, and later writes get the file's new write generation (PROTOCOL §4).
    pub(crate) async fn truncate(self: &Arc<Self>, set: SetAttr) -> Result<()> {
        self.block_writes().await;
        self.drain_write_buffer().await;
        let result =
            self.fs_state.cluster.mutate_metadata(Op::SetAttr { inode: self.id, set }, None).await;
        if let Ok((OpReply::Attr(attr), _)) = &result {
            self.record_truncate(attr);
        }
        self.unblock_writes();
        result.map(|_| ())
    }

    /// Records that the file was truncated or extended to `attr.size`. Earlier writes of this
    /// client are included in that size, or gone. The old grant and the readahead data are invalid.
    pub(crate) fn record_truncate(&self, attr: &ebb_metaplane_protocol::Attr) {
        let mut state = self.state();
        state.uncommitted_end_offsets.clear();
        state.change_count_at_last_flush = None;
        // The truncate is later than the uncommitted writes, so its times replace theirs.
        (state.mtime, state.ctime) = (None, None);
        state.deferred_setattr.mtime = None;
        state.update_attr(attr);
        state.access_grant = None;
        let freed = state.readahead_blocks.clear();
        drop(state);
        self.fs_state.read_budget.release(freed as usize);
    }

    /// Makes writes wait until [`Self::unblock_writes`]. If another truncate runs, waits for its
    /// end first.
    pub(crate) async fn block_writes(&self) {
        loop {
            let changed = self.write_or_truncate_finished.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            {
                let mut state = self.state();
                if !state.is_truncating {
                    state.is_truncating = true;
                    return;
                }
            }
            changed.await;
        }
    }

    pub(crate) fn unblock_writes(&self) {
        self.state().is_truncating = false;
        self.write_or_truncate_finished.notify_waiters();
    }
}
