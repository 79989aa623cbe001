//! Changes in delegated directories. The client decides such a change locally, and queues it for a
//! later batch instead of sending a request (docs/change/PROTOCOL.md, R143). Each function returns
//! `None` or `false` if its change needs a request after all.

use crate::Result;
use crate::calls::fs::FileSystem;
use crate::connection::queue::ClientDelegationTable;
use crate::delegated::{ClockReadings, NewInodeSpec, QueueChangeOutcome};
use crate::journal::call::{already_created_or_removed_inode, try_mark_syscall_side_effect};
use crate::open::file::{FileOwner, OpenFlags, OpenResult};
use crate::open::phase::RegistrationAtLeader;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::{Attr, FileKind, SetAttr};

impl FileSystem {
    /// Runs `decide`, which tries to queue a change of a name in the directory `dir`. May ask the
    /// leader for the directory's delegation first. `None`: the change needs a request.
    pub(crate) async fn queue_change_in_dir(
        &self,
        dir: InodeId,
        mut decide: impl FnMut(&mut ClientDelegationTable, ClockReadings) -> QueueChangeOutcome,
    ) -> Result<Option<Attr>> {
        let cluster = &self.state.cluster;
        cluster
            .request_delegation(|core, now| core.request_delegation_if_busy_dir(dir, now))
            .await?;
        let decide = |core: &mut ClientDelegationTable, now| match core.is_dir_delegated(dir)
            && try_mark_syscall_side_effect().is_ok()
        {
            true => decide(core, now),
            false => QueueChangeOutcome::Ask,
        };
        cluster.try_queue_change(dir, decide).await
    }

    fn queues_changes(&self) -> bool {
        self.state.cluster.config.queues_metadata_changes
    }

    /// Creates a directory or a symbolic link in a delegated directory, without a request. `None`:
    /// the caller must send a request.
    pub(crate) async fn queue_mkdir_or_symlink(
        &self,
        parent: InodeId,
        name: &[u8],
        new: NewInodeSpec<'_>,
    ) -> Result<Option<Attr>> {
        match already_created_or_removed_inode() {
            Some(inode) => self.state.getattr(inode).await.map(Some),
            None if !self.queues_changes() => Ok(None),
            None => {
                self.queue_change_in_dir(parent, |core, now| {
                    core.try_queue_create(parent, name, new, now)
                })
                .await
            }
        }
    }

    /// Creates a file in a delegated directory without a request, and opens it for writing. `None`:
    /// the caller must send a request.
    pub(crate) async fn queue_create(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        owner: FileOwner,
    ) -> Result<Option<OpenResult>> {
        if let Some(inode) = already_created_or_removed_inode() {
            let flags = OpenFlags { write: true, ..OpenFlags::default() };
            let file = Box::pin(self.open(inode, flags)).await?;
            return Ok(Some(OpenResult { created: true, ..file }));
        } else if !self.queues_changes() {
            return Ok(None);
        }
        let FileOwner { uid, gid } = owner;
        let (new, mut file) =
            (NewInodeSpec { kind: FileKind::File, mode, uid, gid, inline_data: None }, None);
        let made = self.queue_change_in_dir(parent, |core, now| {
            let decided = core.try_queue_create(parent, name, new, now);
            // The open file is registered under the queue's lock. Otherwise the directory's
            // delegation could be returned before the file is known to need a handle.
            if let QueueChangeOutcome::Made(attr) = &decided {
                let inode = self.acquire_open_inode(attr, attr.object_lineage);
                {
                    let mut state = inode.state();
                    (state.delegated_parent_dir, state.is_create_uncommitted) =
                        (Some(parent), true);
                    state.buffer.disable_early_first_send();
                }
                let phase = RegistrationAtLeader::Queued { awaits_inline_data: true };
                let (handle, attr) =
                    self.register_file(self.state.allocate_file_handle(true), inode, phase);
                file = Some(OpenResult { handle, attr, created: true });
            }
            decided
        });
        made.await?;
        Ok(file.map(|file| self.record_open_file_in_journal(file)))
    }

    /// Removes an entry of a delegated directory without a request: an empty directory if `is_dir`,
    /// otherwise any other inode. `false`: the caller must send a request.
    pub(crate) async fn queue_unlink_or_rmdir(
        &self,
        parent: InodeId,
        name: &[u8],
        is_dir: bool,
    ) -> Result<bool> {
        let is_open = |inode| self.state.inode(inode).is_some();
        let remove = |core: &mut ClientDelegationTable, now| {
            core.try_queue_remove(parent, name, is_dir, is_open, now)
        };
        Ok(already_created_or_removed_inode().is_some()
            || self.queues_changes() && self.queue_change_in_dir(parent, remove).await?.is_some())
    }

    /// Changes the mode, owner or times of an inode in a delegated directory, without a request.
    /// `None`: the caller must send a request.
    pub(crate) async fn queue_setattr(
        &self,
        inode: InodeId,
        set: &SetAttr,
    ) -> Result<Option<Attr>> {
        if !self.queues_changes() {
            return Ok(None);
        }
        let decide = |core: &mut ClientDelegationTable, now: ClockReadings| {
            // A new file may still count as open here, because the kernel reports its last close
            // only after close(2) has returned. Such a file can still take a queued change, as long
            // as it has no handle and nothing to commit.
            let open = self.state.inode(inode);
            let state = open.as_ref().map(|open| open.state());
            let is_busy = state
                .as_ref()
                .is_some_and(|s| !s.has_only_local_opens() || s.can_defer_setattr_to_commit());
            if is_busy
                || core.attr(inode, now.monotonic).is_none()
                || try_mark_syscall_side_effect().is_err()
            {
                return QueueChangeOutcome::Ask;
            }
            let decided = core.set(inode, set, now);
            if let (QueueChangeOutcome::Made(attr), Some(mut state)) = (&decided, state) {
                state.set_attr_after_queued_change(attr);
            }
            decided
        };
        self.state.cluster.try_queue_change(inode, decide).await
    }

    /// Makes all queued changes of names and attributes durable. Doesn't wait for writes to open
    /// files.
    pub async fn sync_queued_changes(&self) -> Result<()> {
        self.state.cluster.sync_queue(self.state.cluster.new_call_deadline()).await
    }

    /// Handles the fsync of a directory: like [`Self::sync_queued_changes`], but also fails if queued
    /// changes in `dir` were lost earlier.
    pub async fn sync_dir(&self, dir: InodeId) -> Result<()> {
        self.state.cluster.lock_change_queue().raise_error_if_dir_lost_changes(dir);
        self.sync_queued_changes().await
    }

    /// Stops queueing changes in delegated directories: from now on each change is sent as a
    /// request. Call this before the final sync if other calls may still run.
    pub fn stop_queueing_changes(&self) {
        self.state.cluster.lock_change_queue().is_stopping = true;
    }

    /// Number of directories in which this client may make changes without a request.
    pub fn delegated_dir_count(&self) -> usize {
        self.state.cluster.lock_change_queue().delegations.delegated_dir_count()
    }

    /// Whether this client may make changes in a directory without a request.
    pub fn is_delegated(&self, dir: InodeId) -> bool {
        self.state.cluster.lock_change_queue().delegations.is_dir_delegated(dir)
    }
}
