//! Lets a program open a file, append and close it again and again, with few requests
//! (docs/change/PROTOCOL.md, R272).
//!
//! 1. The first open is an ordinary one. It brings a handle, a grant and the append lock.
//! 2. The close sends nothing. It adds the *kept open*, which shares that handle, and belongs to no
//!    program. So the appended bytes stay in the write buffer, and in the mount's journal.
//!    Except with `nowsync`, the close then sends them after all, and waits (R289).
//! 3. Further opens for appending share the handle, too.
//! 4. When [the queue](crate::queue) says so, the kept open is released like any other. That sends
//!    the bytes and the commit. The next open begins at step 1.
//!
//! `open/append.rs` has the check that protects other clients' appends after a session's end.

use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::journal::saved::{KEPT_OPEN_SYSCALL_ID, OpenFileRecord};
use crate::open::file::{FileHandle, OpenFile, OpenResult};
use crate::open::phase::OpenFileStateAtLeader;
use crate::queue::delegations::QueuedAppends;
use ebb_dataplane_protocol::InodeId;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// Pause before the commit of queued appends is repeated.
const COMMIT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Whether TensorBoard takes a file of this name for a log. Its writer creates the file without
/// O_APPEND, and may begin to append much later.
pub(crate) fn is_tensorboard_log(name: &[u8]) -> bool {
    str::from_utf8(name).is_ok_and(|name| name.contains(".tfevents."))
}

impl FileSystem {
    /// Announces the create of a file in `dir` that a program will append to. That create then asks
    /// for the directory's delegation, so that the file's closes can be queued.
    pub fn expect_log_in(&self, dir: InodeId) {
        if self.can_queue_metadata_changes() {
            self.state.cluster.queue().lock().delegations.expect_log_in(dir, Instant::now());
        }
    }

    /// Queues the appends that the close of `file` would send. Returns `false` if it must do that.
    pub(crate) fn try_queue_appends(&self, file: &OpenFile) -> bool {
        let (inode, cluster) = (&file.inode, &self.state.cluster);
        let (_, epoch) = cluster.session.id_and_epoch();
        let may_queue = self.can_queue_metadata_changes() && inode.state().may_queue_appends(epoch);
        if !may_queue || !cluster.queue().are_nodes_ready_for(inode.id) {
            return false;
        }
        let queued = cluster.queue().with_possible_log(inode.id, |delegations, dir| {
            if delegations.queued_appends.is_some() {
                inode.state().place.is_kept().then_some(())?;
                return delegations.appends_to_join(inode.id).map(drop);
            }
            let kept = self.share_handle_of(file, epoch)?;
            self.record_open_in_journal(&kept, Some(KEPT_OPEN_SYSCALL_ID));
            inode.state().place.mark_kept(epoch);
            delegations.record_use_of_log_in(dir, Instant::now());
            delegations.queued_appends = Some(QueuedAppends {
                dir,
                file: inode.id,
                kept_open: kept.handle.0,
                is_due: false,
                is_durable: self.waits_for_queued_changes(),
            });
            let fs = self.clone();
            self.state.runtime.spawn(async move {
                fs.state.cluster.queue().collect_appends().await;
                fs.release_kept_open(kept.handle).await;
            });
            Some(())
        });
        queued.is_some()
    }

    /// Opens a file for appending without a request, if more appends may join its queued ones.
    pub(crate) fn try_open_beside_kept_open(&self, file: InodeId) -> Option<OpenResult> {
        let (_, epoch) = self.state.cluster.session.id_and_epoch();
        self.state.cluster.queue().with_possible_log(file, |delegations, _| {
            let kept = self.file(FileHandle(delegations.appends_to_join(file)?.kept_open)).ok()?;
            let may_share = kept.inode.state().may_share_kept_open(epoch);
            may_share.then(|| self.share_handle_of(&kept, epoch))?
        })
    }

    /// Ends the open `file` without a request, if the kept open is going to send all its changes.
    pub(crate) fn try_release_beside_kept_open(&self, file: &OpenFile) -> bool {
        let inode = &file.inode;
        let has_kept_open = inode.state().place.is_kept();
        if !has_kept_open || self.state.locks.handle_may_hold_locks(inode.id, file.id) {
            return false;
        }
        let delegations = &mut self.state.cluster.queue().lock().delegations;
        let is_covered = delegations.appends_to_join(inode.id).is_some();
        if is_covered {
            self.remove_queued_open(delegations, inode, FileHandle(file.id));
        }
        is_covered
    }

    /// Sends the queued appends that a takeover has restored. Returns the task that does so. Only
    /// changes and syncs wait for it, because the file's node may be silent.
    pub(crate) async fn resume_queued_appends(
        &self,
        mut kept_opens: Vec<OpenFileRecord>,
    ) -> Option<JoinHandle<()>> {
        kept_opens.sort_by_key(|saved| saved.file_handle);
        let OpenFileRecord { file_handle: kept_open, inode: file, .. } = kept_opens.pop()?;
        for ended in kept_opens {
            // Its appends have ended, and only its record was left.
            let _ = self.release(FileHandle(ended.file_handle)).await;
        }
        // The journal doesn't have the directory, so only the file reports a loss again.
        let appends = QueuedAppends { dir: file, file, kept_open, is_due: true, is_durable: false };
        self.state.cluster.queue().lock().delegations.queued_appends = Some(appends);
        let fs = self.clone();
        Some(self.state.runtime.spawn(async move {
            fs.release_kept_open(FileHandle(kept_open)).await;
            // The grant may belong to the released handle, which other opens don't share here.
            fs.state.find_open_inode(file).inspect(|open| open.state().access_grant = None);
        }))
    }

    /// Opens `file` once more for writing, under its handle of the session with this `epoch`.
    fn share_handle_of(&self, file: &OpenFile, epoch: u64) -> Option<OpenResult> {
        let remote = {
            let mut state = file.inode.state();
            let remote = state.registrations_by_file_handle.get(&file.id)?.server_side_handle();
            let remote =
                remote.filter(|own| own.is_open_for_write && own.session_epoch == epoch)?;
            state.open_file_count += 1;
            remote
        };
        let (handle, inode) = (self.state.allocate_file_handle(true), Arc::clone(&file.inode));
        Some(self.add_to_open_file_table(handle, inode, OpenFileStateAtLeader::Handle(remote)))
    }

    /// Sends a file's queued appends, by releasing its kept open. The queue gets the result while
    /// `file` still holds that open in the journal, so that a crash can't hide a loss.
    async fn release_kept_open(&self, kept: FileHandle) {
        let cluster = &self.state.cluster;
        let Ok(file) = self.file(kept) else {
            return cluster.queue().end_queued_appends(&Err(ClientError::BadHandle));
        };
        let has_changes = file.inode.state().uncommitted.needs_commit();
        // A release would give up. As for a batch, an outage of the leader only delays this.
        file.inode.drain_write_buffer().await;
        while file.inode.commit_size_and_attrs().await.is_err_and(|error| error.is_outage())
            && !cluster.session.is_closed()
        {
            tokio::time::sleep(COMMIT_RETRY_DELAY).await;
        }
        // Another client may have written over bytes that a node had got, but the leader hadn't
        // counted, when the session ended. Nothing shows that afterwards, so they count as lost.
        let (_, epoch) = cluster.session.id_and_epoch();
        let is_late = file.inode.state().place.has_late_appends(epoch);
        let mut sent = self.release(kept).await;
        if has_changes && is_late {
            sent = Err(ClientError::UnsyncedLost);
        }
        file.inode.state().place.mark_sent();
        // The leader delays the file's flush while it has the handle (R107).
        self.state.send_handle_releases();
        cluster.queue().end_queued_appends(&sent);
    }
}
