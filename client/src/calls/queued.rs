//! Metadata changes in delegated directories, which the metadata leader has given to this client
//! for exclusive use.
//!
//! Each call here hands its change to [the queue](crate::queue), and keeps the affected open file
//! up to date while the queue is locked. It returns `None` or `false` if its change can't be
//! queued, and must be sent to the leader directly (docs/change/PROTOCOL.md, R143).

use crate::Result;
use crate::base::config::ChangeMode;
use crate::calls::fs::FileSystem;
use crate::calls::queued_appends::is_tensorboard_log;
use crate::journal::call::{check_interrupt_before_modifying_fs, run_cancel_safe_interruptible};
use crate::metadata_cache::shared::OpenFileTable;
use crate::open::file::{FileHandle, FileOwner, OpenFile, OpenFlags, OpenResult};
use crate::open::inode::{InodeState, OpenInode};
use crate::open::phase::OpenFileStateAtLeader;
use crate::open::queued_content::ContentQueuedAt;
use crate::open::unsent::Resize;
use crate::queue::delegations::{MonotonicAndWallTime, NewInodeSpec, QueueChangeOutcome};
use crate::queue::{ChangeTarget, ClientDelegationTable, Enqueued};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::{Attr, FileKind, SetAttr};
use ebb_metaplane_protocol::op::RENAME_NOREPLACE;
use ebb_metaplane_protocol::touches::NameInDir;
use futures::FutureExt;
use std::sync::Arc;
use std::time::Instant;

impl FileSystem {
    pub(crate) fn can_queue_metadata_changes(&self) -> bool {
        self.state.cluster.config.change_mode != ChangeMode::Direct
    }

    /// Whether a call that has queued a change must wait until that is durable (R289).
    pub(crate) fn waits_for_queued_changes(&self) -> bool {
        self.state.cluster.config.change_mode == ChangeMode::Wsync
    }

    pub(crate) fn content_queued_at_close(&self) -> ContentQueuedAt {
        match self.waits_for_queued_changes() {
            true => ContentQueuedAt::WaitingCall,
            false => ContentQueuedAt::QueuedClose,
        }
    }

    /// Hands a change by path to the queue, and waits for it unless the mode is `Nowsync`.
    async fn change_through_queue(
        &self,
        target: ChangeTarget<'_>,
        may_queue: bool,
        decide: impl FnMut(&mut ClientDelegationTable, MonotonicAndWallTime) -> QueueChangeOutcome,
    ) -> Result<Enqueued> {
        let queue = self.state.cluster.queue();
        let enqueued = queue.try_enqueue(target, may_queue, decide).await?;
        if let Enqueued::Now(_, batch) = enqueued
            && self.waits_for_queued_changes()
        {
            queue.wait_until_durable(batch).await?;
        }
        Ok(enqueued)
    }

    /// Creates an inode locally without opening it, and queues the change for the metadata leader.
    /// That works only with `may_queue`, and if `parent` is delegated to this client for exclusive
    /// use. Returns `None` if the caller must send the change to the leader directly.
    pub(crate) async fn try_create_locally(
        &self,
        parent: InodeId,
        name: &[u8],
        new: NewInodeSpec<'_>,
        may_queue: bool,
    ) -> Result<Option<Attr>> {
        let create = |delegations: &mut ClientDelegationTable, now| {
            delegations.try_queue_create(parent, name, new, now)
        };
        match self.change_through_queue(ChangeTarget::EntryOf(parent), may_queue, create).await? {
            Enqueued::Now(attr, _) => Ok(Some(attr)),
            Enqueued::BeforeCrash(inode) => self.state.getattr(inode).await.map(Some),
            Enqueued::No => Ok(None),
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
        let FileOwner { uid, gid } = owner;
        let new = NewInodeSpec { kind: FileKind::File, mode, uid, gid, content: None };
        let is_log = is_tensorboard_log(name);
        if is_log {
            self.expect_log_in(parent);
        }
        let mut file = None;
        let create = |delegations: &mut ClientDelegationTable, now: MonotonicAndWallTime| {
            let decided = delegations.try_queue_create(parent, name, new, now);
            if is_log {
                delegations.record_use_of_log_in(parent, now.monotonic);
            }
            // Register the open file while the change queue is still locked, so that a concurrent
            // return of the directory's delegation can't miss the file. The metadata leader doesn't
            // know of this open yet. The client must tell the leader of all such opens before it
            // returns the delegation.
            if let QueueChangeOutcome::Queued(attr) = &decided {
                let inode = self.acquire_new_inode_ref(parent, attr, true);
                inode.state().uncommitted.includes_create = true;
                inode.state().last_queued_batch = Some(delegations.newest_batch());
                file = Some(OpenResult { created: true, ..self.add_queued_open(inode, true) });
            }
            decided
        };
        let queue = self.state.cluster.queue();
        let may_queue = self.can_queue_metadata_changes();
        match queue.try_enqueue(ChangeTarget::EntryOf(parent), may_queue, create).await? {
            Enqueued::BeforeCrash(inode) => {
                let flags = OpenFlags { write: true, ..OpenFlags::default() };
                let file = Box::pin(self.open(inode, flags)).await?;
                Ok(Some(OpenResult { created: true, ..file }))
            }
            Enqueued::Now(..) | Enqueued::No => {
                Ok(file.map(|file| self.record_open_file_in_journal(file)))
            }
        }
    }

    /// Counts one more open of a file that this client has created in the delegated directory
    /// `dir`. The queue must be locked. `awaits_content` says whether the queue lacks its content.
    fn acquire_new_inode_ref(
        &self,
        dir: InodeId,
        attr: &Attr,
        awaits_content: bool,
    ) -> Arc<OpenInode> {
        let inode = self.acquire_open_inode_ref(attr, attr.object_lineage);
        let mut state = inode.state();
        state.delegated_dir_of_local_create = Some(dir);
        // If the file is open already, its bytes may be on their way to a node.
        if awaits_content && state.open_file_count == 1 {
            let has_moved_end = state.place.needs_append_lock();
            state.place.mark_unsent(has_moved_end);
        }
        state.buffer.disable_early_send_of_first_write();
        drop(state);
        inode
    }

    fn add_queued_open(&self, inode: Arc<OpenInode>, write: bool) -> OpenResult {
        let handle = self.state.allocate_file_handle(write);
        self.add_to_open_file_table(handle, inode, OpenFileStateAtLeader::Queued)
    }

    /// Opens a file without a request, if this client has just created it in a delegated directory.
    /// uv writes each new file through a second open, and rsync opens it again to change its mode.
    ///
    /// Once the file's bytes are in the queue, a writer must wait for them at its open. If it did
    /// at its first write, its open would keep the queue from going round a silent node (R254).
    pub(crate) fn try_reopen_new_file(
        &self,
        file: InodeId,
        flags: OpenFlags,
    ) -> Option<OpenResult> {
        self.can_queue_metadata_changes().then_some(())?;
        self.state.cluster.queue().with_delegation_of(file, |delegations| {
            let (dir, attr) = delegations.try_reopen_new_file(file, Instant::now())?;
            let inode = self.acquire_new_inode_ref(dir, &attr, delegations.awaits_content(file));
            let opened = self.add_queued_open(Arc::clone(&inode), flags.write);
            let is_answered = match flags.truncate {
                true => inode.try_resize_buffer(Resize::To(0)),
                false => !flags.write || inode.state().can_queue_content(),
            };
            if !is_answered {
                self.state.open_files_by_handle.lock().remove(&opened.handle.0);
                self.remove_queued_open(delegations, &inode, opened.handle);
                return None;
            }
            let attr = inode.state().effective_attr();
            Some(OpenResult { attr, ..opened })
        })
    }

    /// Ends an open that has nothing to send.
    pub(crate) fn remove_queued_open(
        &self,
        delegations: &mut ClientDelegationTable,
        inode: &Arc<OpenInode>,
        handle: FileHandle,
    ) {
        let registration = inode.state().remove_registration(handle.0);
        registration.inspect(|open| self.state.release_handle_or_lease(inode.id, *open));
        self.release_open_inode_ref(inode);
        self.untrack_closed_file(delegations, inode);
    }

    /// Ends an open of a new file without a request. Returns `false` if the leader knows of an open
    /// of the file, or if the file has changes that neither the queue nor another writer takes.
    pub(crate) async fn try_release_locally(&self, file: &OpenFile) -> bool {
        let (inode, queue) = (&file.inode, self.state.cluster.queue());
        if inode.state().delegated_dir_of_local_create.is_none() {
            return false;
        }
        let has_other_writer = |state: &InodeState| state.writers().any(|other| other.0 != file.id);
        // A reader's close leaves the bytes to the writer, which may not have written them all.
        let is_left_to_writer = !file.is_open_for_write && has_other_writer(&inode.state());
        let is_done = is_left_to_writer
            || inode.try_queue_content(self.content_queued_at_close()).await.unwrap_or(false);
        let is_unsent = {
            let delegations = &mut queue.lock().delegations;
            let state = inode.state();
            let is_unsent = state.place.is_unsent();
            let is_local = state.is_open_only_locally()
                && state.write_failure_count == 0
                && (state.is_all_queued() || is_done && has_other_writer(&state))
                && (!is_unsent || delegations.awaits_content(inode.id));
            drop(state);
            if !is_local {
                return false;
            }
            self.remove_queued_open(delegations, inode, FileHandle(file.id));
            is_unsent
        };
        if is_unsent {
            let close =
                |all: &mut ClientDelegationTable, now| all.try_close_empty_file(inode.id, now);
            let _ = queue.try_enqueue(ChangeTarget::Inode(inode.id), true, close).await;
        }
        true
    }

    /// Gets the grant and the inline data for the first read of a file that
    /// [`Self::try_reopen_new_file`] has opened. A short open under a lease brings them without a
    /// log entry, and the inode keeps them.
    pub(crate) async fn fetch_grant_of_reopened_file(&self, file: InodeId) -> Result<()> {
        let opened = self.open_read_only_under_lease(file).await?;
        let opened =
            opened.and_then(|o| self.state.open_files_by_handle.lock().remove(&o.handle.0));
        if let Some(opened) = opened {
            self.state.unregister_open_file(&opened);
            self.release_open_inode_ref(&opened.inode);
        }
        Ok(())
    }

    /// Lets the delegation of a closed file's directory end, unless the file is still open without
    /// the leader's knowledge, or is so again.
    pub(crate) fn untrack_closed_file(
        &self,
        delegations: &mut ClientDelegationTable,
        inode: &OpenInode,
    ) {
        let is_open = self.state.has_unregistered_open(inode.id);
        if let Some(dir) = inode.state().delegated_dir_of_local_create.take_if(|_| !is_open) {
            delegations.untrack_open_unknown_to_leader(dir, inode.id);
        }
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
        let (target, may_queue) =
            (ChangeTarget::EntryOf(parent), self.can_queue_metadata_changes());
        Ok(self.change_through_queue(target, may_queue, remove).await?.is_queued())
    }

    /// Renames a closed file within or between delegated directories locally, and queues the change
    /// (R251). Returns `false` if the caller must send the rename to the leader directly.
    pub(crate) async fn try_rename_locally(
        &self,
        from: NameInDir<'_>,
        to: NameInDir<'_>,
        flags: u32,
    ) -> Result<bool> {
        let decide = |delegations: &mut ClientDelegationTable, now| {
            let [source, target] = [from, to]
                .map(|place| self.state.find_open_inode(delegations.last_known_inode(place)?));
            let mut state = source.as_ref().map(|open| open.state());
            if state.as_ref().is_some_and(|state| !state.is_all_queued())
                || check_interrupt_before_modifying_fs().is_err()
            {
                return QueueChangeOutcome::SendToLeader;
            }
            let may_replace = |_| flags == 0 && target.is_none();
            let decided = delegations.try_queue_rename(from, to, may_replace, now);
            if let QueueChangeOutcome::Queued(attr) = &decided {
                state.iter_mut().for_each(|state| state.set_attr_and_clear_pending_changes(attr));
                match state.as_mut().and_then(|state| state.delegated_dir_of_local_create.as_mut())
                {
                    Some(dir) => *dir = to.dir,
                    // A release that is under way would look for the open in the old directory.
                    None => delegations.untrack_open_unknown_to_leader(to.dir, attr.inode),
                }
            }
            decided
        };
        let target = ChangeTarget::Rename { from, to_dir: to.dir };
        let may_queue = self.can_queue_metadata_changes() && flags & !RENAME_NOREPLACE == 0;
        Ok(self.change_through_queue(target, may_queue, decide).await?.is_queued())
    }

    /// Changes the mode, owner or times of an inode in a delegated directory locally, and queues
    /// the change for the metadata leader. Returns `None` if the change can't be queued, so that
    /// the caller must send it to the leader directly.
    pub(crate) async fn try_setattr_locally(
        &self,
        inode: InodeId,
        set: &SetAttr,
    ) -> Result<Option<Attr>> {
        let decide = |delegations: &mut ClientDelegationTable, now: MonotonicAndWallTime| {
            let open = self.state.find_open_inode(inode);
            let state = open.as_ref().map(|open| open.state());
            if state.as_ref().is_some_and(|state| !state.is_all_queued())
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
        let may_queue = self.can_queue_metadata_changes();
        match self.change_through_queue(ChangeTarget::Inode(inode), may_queue, decide).await? {
            Enqueued::Now(attr, _) => Ok(Some(attr)),
            Enqueued::BeforeCrash(_) | Enqueued::No => Ok(None),
        }
    }

    /// Makes all queued changes of names and attributes durable. Doesn't wait for writes to open
    /// files.
    pub async fn sync_queued_changes(&self) -> Result<()> {
        self.state.cluster.queue().sync(self.state.cluster.new_call_deadline()).await
    }

    /// Handles the fsync of a directory: waits until all metadata changes that this client has
    /// queued locally are durable. Also fails if the client has earlier lost a queued change in
    /// `dir`, whose system call had already returned success.
    ///
    /// A sync of the root is often a machine's last call. So it also returns all delegations, for
    /// which other clients would otherwise wait until the session expires.
    pub async fn sync_dir(&self, dir: InodeId) -> Result<()> {
        let cluster = &self.state.cluster;
        cluster.queue().lock().report_loss_in_dir(dir);
        self.sync_queued_changes().await?;
        if dir == InodeId::ROOT {
            run_cancel_safe_interruptible(cluster.queue().return_all_delegations().map(Ok)).await?;
        }
        Ok(())
    }

    /// From now on, sends each metadata change directly to the leader, instead of queueing it
    /// locally. Call this at shutdown, before the last [`Self::sync_all`], so that a concurrent
    /// call can't queue a change after that sync.
    pub fn stop_queueing_changes(&self) {
        self.state.cluster.queue().stop_queueing();
    }

    /// Returns the number of directories that the metadata leader has delegated to this client.
    pub fn delegated_dir_count(&self) -> usize {
        self.state.cluster.queue().lock().delegations.delegated_dir_count()
    }

    /// Whether the metadata leader has delegated `dir` to this client, so that the client may
    /// change the directory without asking the leader first.
    pub fn is_delegated(&self, dir: InodeId) -> bool {
        self.state.cluster.queue().lock().delegations.is_dir_delegated(dir)
    }
}
