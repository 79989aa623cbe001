//! Metadata changes in delegated directories, which the metadata leader has given to this client
//! for exclusive use.
//!
//! The client checks and applies such a change locally, and queues it for a later change batch,
//! instead of waiting for the leader (docs/change/PROTOCOL-CLIENTS.md, R143). Each function returns
//! `None` or `false` if its change can't be queued, and must be sent to the leader directly.

use crate::Result;
use crate::calls::fs::FileSystem;
use crate::connection::queue::ClientDelegationTable;
use crate::delegated::{MonotonicAndWallTime, NewInodeSpec, QueueChangeOutcome};
use crate::journal::call::{check_interrupt_before_modifying_fs, inode_changed_by_resent_syscall};
use crate::open::file::{FileOwner, OpenFlags, OpenResult};
use crate::open::phase::OpenFileStateAtLeader;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::{Attr, FileKind, SetAttr};

impl FileSystem {
    /// Tries to make a change to the entries of `dir` locally, and to queue it for the metadata
    /// leader. That needs a delegation of `dir`, which this function may request first. The closure
    /// `decide` checks and queues the change. Returns `None` if the caller must send the change to
    /// the leader directly.
    pub(crate) async fn queue_change_in_dir(
        &self,
        dir: InodeId,
        mut decide: impl FnMut(&mut ClientDelegationTable, MonotonicAndWallTime) -> QueueChangeOutcome,
    ) -> Result<Option<Attr>> {
        let cluster = &self.state.cluster;
        cluster
            .request_delegation(|delegations, now| {
                delegations.request_delegation_if_busy_dir(dir, now)
            })
            .await?;
        let decide = |delegations: &mut ClientDelegationTable, now| match delegations
            .is_dir_delegated(dir)
            && check_interrupt_before_modifying_fs().is_ok()
        {
            true => decide(delegations, now),
            false => QueueChangeOutcome::SendToLeader,
        };
        cluster.try_queue_change(dir, decide).await
    }

    fn can_queue_metadata_changes(&self) -> bool {
        self.state.cluster.config.queues_metadata_changes
    }

    /// Creates a directory or a symbolic link locally, and queues the change for the metadata
    /// leader. That works only if `parent` is delegated to this client for exclusive use. Returns
    /// `None` if the caller must send the change to the leader directly.
    pub(crate) async fn try_mkdir_or_symlink_locally(
        &self,
        parent: InodeId,
        name: &[u8],
        new: NewInodeSpec<'_>,
    ) -> Result<Option<Attr>> {
        match inode_changed_by_resent_syscall() {
            Some(inode) => self.state.getattr(inode).await.map(Some),
            None if !self.can_queue_metadata_changes() => Ok(None),
            None => {
                self.queue_change_in_dir(parent, |delegations, now| {
                    delegations.try_queue_create(parent, name, new, now)
                })
                .await
            }
        }
    }

    /// Creates a file locally, opens it for writing, and queues the create for the metadata leader.
    /// That works only if `parent` is delegated to this client for exclusive use. Returns `None` if
    /// the caller must send the create to the leader directly.
    pub(crate) async fn queue_create(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        owner: FileOwner,
    ) -> Result<Option<OpenResult>> {
        if let Some(inode) = inode_changed_by_resent_syscall() {
            let flags = OpenFlags { write: true, ..OpenFlags::default() };
            let file = Box::pin(self.open(inode, flags)).await?;
            return Ok(Some(OpenResult { created: true, ..file }));
        } else if !self.can_queue_metadata_changes() {
            return Ok(None);
        }
        let FileOwner { uid, gid } = owner;
        let (new, mut file) =
            (NewInodeSpec { kind: FileKind::File, mode, uid, gid, inline_data: None }, None);
        let made = self.queue_change_in_dir(parent, |delegations, now| {
            let decided = delegations.try_queue_create(parent, name, new, now);
            // Register the open file while the change queue is still locked, so that a concurrent
            // return of the directory's delegation can't miss the file. The metadata leader doesn't
            // know of this open yet. The client must tell the leader of all such opens before it
            // returns the delegation.
            if let QueueChangeOutcome::Queued(attr) = &decided {
                let inode = self.acquire_open_inode_ref(attr, attr.object_lineage);
                {
                    let mut state = inode.state();
                    (state.delegated_dir_of_local_create, state.is_create_uncommitted) =
                        (Some(parent), true);
                    state.buffer.disable_early_send_of_first_write();
                }
                let phase = OpenFileStateAtLeader::Queued { awaits_inline_data: true };
                let (handle, attr) = self.add_to_open_file_table(
                    self.state.allocate_file_handle(true),
                    inode,
                    phase,
                );
                file = Some(OpenResult { handle, attr, created: true });
            }
            decided
        });
        made.await?;
        Ok(file.map(|file| self.record_open_file_in_journal(file)))
    }

    /// Removes an entry of a delegated directory locally, and queues the removal for the metadata
    /// leader. `is_dir` selects rmdir instead of unlink. Returns `false` if the removal can't be
    /// queued, so that the caller must send it to the leader directly.
    pub(crate) async fn try_unlink_or_rmdir_locally(
        &self,
        parent: InodeId,
        name: &[u8],
        is_dir: bool,
    ) -> Result<bool> {
        let is_open = |inode| self.state.find_open_inode(inode).is_some();
        let remove = |delegations: &mut ClientDelegationTable, now| {
            delegations.try_queue_remove(parent, name, is_dir, is_open, now)
        };
        Ok(inode_changed_by_resent_syscall().is_some()
            || self.can_queue_metadata_changes()
                && self.queue_change_in_dir(parent, remove).await?.is_some())
    }

    /// Changes the mode, owner or times of an inode in a delegated directory locally, and queues
    /// the change for the metadata leader. Returns `None` if the change can't be queued, so that
    /// the caller must send it to the leader directly.
    pub(crate) async fn try_setattr_locally(
        &self,
        inode: InodeId,
        set: &SetAttr,
    ) -> Result<Option<Attr>> {
        if !self.can_queue_metadata_changes() {
            return Ok(None);
        }
        let decide = |delegations: &mut ClientDelegationTable, now: MonotonicAndWallTime| {
            // In general, an attribute change of an open file is not queued. But a new file may
            // only seem open: the kernel reports the last close after close(2) has returned. So the
            // change is queued for an open file if both of these hold:
            //
            // - No open of the file is registered at the metadata leader.
            // - No update of the file's size and times is waiting to be sent.
            let open = self.state.find_open_inode(inode);
            let state = open.as_ref().map(|open| open.state());
            let is_busy = state
                .as_ref()
                .is_some_and(|s| !s.is_open_only_locally() || s.can_defer_setattr_to_commit());
            if is_busy
                || delegations.attr(inode, now.monotonic).is_none()
                || check_interrupt_before_modifying_fs().is_err()
            {
                return QueueChangeOutcome::SendToLeader;
            }
            let decided = delegations.try_queue_setattr(inode, set, now);
            if let (QueueChangeOutcome::Queued(attr), Some(mut state)) = (&decided, state) {
                state.set_attr_and_clear_pending_changes(attr);
            }
            decided
        };
        self.state.cluster.try_queue_change(inode, decide).await
    }

    /// Makes all queued changes of names and attributes durable. Doesn't wait for writes to open
    /// files.
    pub async fn sync_queued_changes(&self) -> Result<()> {
        self.state.cluster.sync_queued_changes(self.state.cluster.new_call_deadline()).await
    }

    /// Handles the fsync of a directory: waits until all metadata changes that this client has
    /// queued locally are durable. Also fails if the client has earlier lost a queued change in
    /// `dir`, whose system call had already returned success.
    pub async fn sync_dir(&self, dir: InodeId) -> Result<()> {
        self.state.cluster.lock_change_queue().activate_write_back_error_for_dir(dir);
        self.sync_queued_changes().await
    }

    /// From now on, sends each metadata change directly to the leader, instead of queueing it
    /// locally. Call this at shutdown, before the last [`Self::sync_all`], so that a concurrent
    /// call can't queue a change after that sync.
    pub fn stop_queueing_changes(&self) {
        self.state.cluster.lock_change_queue().is_stopping = true;
    }

    /// Returns the number of directories that the metadata leader has delegated to this client.
    pub fn delegated_dir_count(&self) -> usize {
        self.state.cluster.lock_change_queue().delegations.delegated_dir_count()
    }

    /// Whether the metadata leader has delegated `dir` to this client, so that the client may
    /// change the directory without asking the leader first.
    pub fn is_delegated(&self, dir: InodeId) -> bool {
        self.state.cluster.lock_change_queue().delegations.is_dir_delegated(dir)
    }
}
