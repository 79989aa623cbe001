//! Commits: at fsync and close the client reports its writes to the metadata plane (PROTOCOL §4).
//! Also truncates.

use crate::Result;
use crate::base::deadline::turn;
use crate::base::error::ClientError;
use crate::connection::change::Sending;
use crate::journal::saved::Purpose;
use crate::journal::sequence::Ticket;
use crate::open::inode::OpenInode;
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::HandleId;
use ebb_metaplane_protocol::attr::{FileKind, SetAttr, TimeChange};
use ebb_metaplane_protocol::op::CommitWrite;
use ebb_metaplane_protocol::{FsError, Op, OpReply};
use std::sync::Arc;
use std::time::Instant;

impl OpenInode {
    /// The commit that is due, and the number of changes in it. `None` if there is none.
    fn pending_commit(&self) -> Option<(CommitWrite, u64)> {
        self.state().pending_commit()
    }

    /// Sends an operation that commits so many changes, in the session of `epoch`. The ticket must
    /// live until the state has the result: a successor then learns whether the commit was made.
    async fn send_commit(
        &self,
        op: &Op,
        changes: u64,
        epoch: u64,
        deadline: ebb_rpc::awake::Instant,
    ) -> (Result<(OpReply, u64)>, Ticket) {
        let (cluster, purpose) =
            (&self.shared.cluster, Purpose::Commit { inode: self.number, changes });
        let mut ticket = cluster.ticket(purpose);
        let how = Sending { purpose, same_session: Some(epoch), deadline, reason: None };
        (cluster.send_change(&mut ticket, op, how).await, ticket)
    }

    /// Removes committed changes from the pending ones, unless they have changed again.
    fn committed(&self, done: &CommitWrite, changes: u64) {
        self.forget(done, changes);
        let mut state = self.state();
        state.committed_changes = state.committed_changes.max(changes);
    }

    /// The object was replaced, so uncommitted changes are lost. Each handle reports that once.
    fn lost(&self, commit: &CommitWrite) {
        self.mark_stale();
        self.forget(commit, u64::MAX);
        self.state().fail(ClientError::Stale);
    }

    /// Removes what `done` included. `changes`: the number of changes in it.
    fn forget(&self, done: &CommitWrite, changes: u64) {
        let mut state = self.state();
        // A later write needs a commit with an end, too: that tells readers of it (R153).
        let kept = state.ends.keys().next_back().copied().filter(|_| state.last_ack > changes);
        for (generation, end) in done.ends.iter().filter(|(of, _)| Some(*of) != kept) {
            if state.ends.get(generation).is_some_and(|now| now <= end) {
                state.ends.remove(generation);
            }
        }
        if state.last_write <= changes {
            state.mtime = None;
        }
        if state.ctime == done.mtime {
            state.ctime = None;
        }
        let forget = |now: &mut Option<u32>, done: Option<u32>| {
            if *now == done {
                *now = None;
            }
        };
        forget(&mut state.set.mode, done.set.mode);
        forget(&mut state.set.uid, done.set.uid);
        forget(&mut state.set.gid, done.set.gid);
        if state.set.atime == done.set.atime {
            state.set.atime = None;
        }
        if state.set.mtime == done.set.mtime {
            state.set.mtime = None;
        }
        if !state.uncommitted() {
            state.ctime = None;
        }
        state.fresh = false;
        state.uncommitted_since = state.uncommitted().then(Instant::now);
    }

    /// Commits the ends and times of acknowledged writes, and waiting attribute changes: all that
    /// were recorded before the call. Callers that wait together share one commit, if it began
    /// after the last of them came.
    pub(crate) async fn commit(self: &Arc<Self>) -> Result<()> {
        let wanted = self.state().changes;
        let deadline = self.shared.cluster.deadline();
        let _one = turn(&self.committing, deadline).await?;
        let covered = {
            let state = self.state();
            // After a new file's first commit, attribute changes may no longer wait. So that commit
            // is needed even if it is empty.
            !state.fresh && state.committed_changes >= wanted
        };
        if covered { Ok(()) } else { self.commit_locked(deadline).await }
    }

    /// The same, for a caller that has locked `committing`.
    pub(crate) async fn commit_locked(
        self: &Arc<Self>,
        deadline: ebb_rpc::awake::Instant,
    ) -> Result<()> {
        self.commit_as(&|commit, _| Op::Commit(commit), deadline).await
    }

    /// The same with another operation that has the commit, and a handle of the file.
    #[boxed]
    pub(crate) async fn commit_as(
        &self,
        op_of: &(dyn Fn(CommitWrite, HandleId) -> Op + Sync),
        deadline: ebb_rpc::awake::Instant,
    ) -> Result<()> {
        let Some((commit, changes)) = self.pending_commit() else {
            let mut state = self.state();
            state.fresh = false;
            let lost = state.stale && state.uncommitted();
            return if lost { Err(ClientError::Stale) } else { Ok(()) };
        };
        // The commit needs an open handle of the session in which it is sent. If the old session
        // has expired, a new handle is opened first (PROTOCOL §5).
        for _ in 0..3 {
            let remote = self.live_remote(true, deadline).await.inspect_err(|e| {
                if matches!(e, ClientError::Stale) {
                    self.lost(&commit);
                }
            })?;
            let op = op_of(commit.clone(), remote.handle);
            let _own = self.own_commit(&commit);
            let (reply, _ticket) = self.send_commit(&op, changes, remote.epoch, deadline).await;
            match reply {
                Ok((ref reply @ (OpReply::Attr(ref attr) | OpReply::Through(ref attr)), _)) => {
                    self.state().is_through |= matches!(reply, OpReply::Through(_));
                    // First the new attributes, then the pending changes are removed: no reader
                    // misses both.
                    self.state().see(attr);
                    self.committed(&commit, changes);
                    return Ok(());
                }
                Ok(_) => return Err(ClientError::Metadata("no attributes in the reply".into())),
                Err(ClientError::Fs(FsError::SessionExpired)) => {}
                // This is about the new name. The file is still good.
                Err(e @ ClientError::Fs(FsError::NotFound)) if matches!(op, Op::Publish(_)) => {
                    return Err(e);
                }
                Err(ClientError::Fs(FsError::Stale | FsError::NotFound)) => {
                    self.lost(&commit);
                    return Err(ClientError::Stale);
                }
                Err(e) => return Err(e),
            }
        }
        Err(FsError::SessionExpired.into())
    }

    /// If the file is write-through, waits until the bucket has what is committed.
    pub(crate) async fn store_through(&self) -> Result<()> {
        {
            let mut state = self.state();
            if !state.is_through {
                return Ok(());
            }
            state.store_asked = Some(state.committed_changes);
        }
        self.shared.cluster.store(self.id).await
    }

    /// Lets attribute changes wait for the next commit, if this client is writing the file.
    /// `false`: they can't wait, and must be sent now.
    ///
    /// If modes and times of a new file are set, its writer is usually done (tar, cp -p, rsync). So
    /// the buffered data is sent now, and the close has less to wait for.
    pub(crate) fn ride(self: &Arc<Self>, set: SetAttr) -> bool {
        let mut state = self.state();
        if !state.may_ride() || !state.holds.values().any(|h| h.handle().is_some()) {
            return false;
        }
        if crate::journal::call::begin_effect().is_err() {
            return false;
        }
        let fixed = |t: TimeChange| match t {
            TimeChange::Now => TimeChange::At(crate::base::now()),
            at => at,
        };
        // Applied in their order: a mode that is set after the owner stays as it is.
        state.set.mode =
            state.set.mode.map(|mode| set.mode_over(mode, FileKind::File)).or(set.mode);
        state.set.uid = set.uid.or(state.set.uid);
        state.set.gid = set.gid.or(state.set.gid);
        state.set.atime = set.atime.map(fixed).or(state.set.atime);
        state.set.mtime = set.mtime.map(fixed).or(state.set.mtime);
        state.ctime = Some(crate::base::now());
        state.note_uncommitted();
        state.last_set = state.changes;
        if state.fresh && !state.buffer.is_empty() && !state.may_get_body() {
            state.buffer.make_due();
            let ready = state.buffer.launch();
            drop(state);
            self.send_all(ready);
        }
        true
    }

    /// Waits until earlier attribute changes have arrived, which the last close may be sending.
    pub(crate) async fn ridden(&self) -> Result<()> {
        if self.state().uncommitted() {
            drop(turn(&self.committing, self.shared.cluster.deadline()).await?);
        }
        Ok(())
    }

    /// Truncates or extends the file. Writes of this client wait meanwhile: earlier ones are
    /// acknowledged first, later ones get the new generation (PROTOCOL §4).
    pub(crate) async fn truncate(self: &Arc<Self>, set: SetAttr) -> Result<()> {
        self.raise_barrier().await;
        self.drain().await;
        let result = self.shared.cluster.mutate(Op::SetAttr { inode: self.id, set }, None).await;
        if let Ok((OpReply::Attr(attr), _)) = &result {
            self.cut(attr);
        }
        self.lift_barrier();
        result.map(|_| ())
    }

    /// Records that the file was truncated or extended to `attr.size`. Earlier writes of this
    /// client are included in that size, or gone. The old grant and the readahead data are invalid.
    pub(crate) fn cut(&self, attr: &ebb_metaplane_protocol::Attr) {
        let mut state = self.state();
        state.ends.clear();
        state.store_asked = None;
        // The truncate is later than the writes before it, so its time counts.
        (state.mtime, state.ctime) = (None, None);
        state.set.mtime = None;
        state.see(attr);
        state.grant = None;
        let freed = state.blocks.clear();
        drop(state);
        self.shared.read_budget.give(freed as usize);
    }

    /// Makes writes wait. First waits for the end of another truncate.
    pub(crate) async fn raise_barrier(&self) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            {
                let mut state = self.state();
                if !state.barrier {
                    state.barrier = true;
                    return;
                }
            }
            changed.await;
        }
    }

    pub(crate) fn lift_barrier(&self) {
        self.state().barrier = false;
        self.changed.notify_waiters();
    }
}
