//! Open files: create, open, read, write, flush, fsync, release.

use crate::Result;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::journal::call::{
    Syscall, check_interrupt_before_modifying_fs, run_cancel_safe_interruptible,
};
use crate::journal::saved::{ClientJournalRecord, OpenFileRecord};
use crate::open::append::AppendLock;
use crate::open::file::{FileHandle, FileOwner, OpenFile, OpenFlags, OpenResult};
use crate::open::inode::{OpenInode, ServerSideFileHandle};
use crate::open::phase::OpenFileStateAtLeader;
use crate::open::queued_content::ContentQueuedAt;
use crate::open::unsent::Resize;
use crate::open::writer::UnsentWriteSegments;
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use ebb_dataplane_protocol::{InodeId, Lineage};
use ebb_metaplane_protocol::attr::{Attr, FileKind, SetAttr, without_setid_bits};
use ebb_metaplane_protocol::op::OpenMode;
use ebb_metaplane_protocol::{FsError, Op, OpReply, Query};
use ebb_rpc::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

impl FileSystem {
    pub(crate) fn file(&self, handle: FileHandle) -> Result<Arc<OpenFile>> {
        self.state.open_files_by_handle.lock().get(&handle.0).cloned().ok_or(ClientError::BadHandle)
    }

    /// Creates a file, and opens it as `flags` say. If the name exists, opens that file instead,
    /// unless `flags.exclusive` is set.
    pub async fn create(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        owner: FileOwner,
        flags: OpenFlags,
    ) -> Result<OpenResult> {
        let file = match self.take_open_result_of_resent_syscall() {
            Some(file) => file,
            None if flags.write
                && let Some(file) = self.queue_create(parent, name, mode, owner).await? =>
            {
                return Ok(file);
            }
            None => self.record_open_file_in_journal(
                Box::pin(self.create_file_at_leader(parent, name, mode, owner, flags)).await?,
            ),
        };
        // A new file in a write-through directory must reach S3 even if nothing is written to it.
        // Normally the close flushes the file to S3, but the close of a read-only handle doesn't.
        // So flush the file here.
        if !flags.write
            && let Err(e) = self.file(file.handle)?.inode.flush_if_write_through().await
        {
            let _ = self.release(file.handle).await;
            return Err(e);
        }
        if flags.truncate { self.truncate_found_file(file).await } else { Ok(file) }
    }

    /// Empties the file that [`Self::create`] has opened, unless it is new. This is a step of its
    /// own, because the inode is unknown until the leader's reply. A failure closes the file.
    pub async fn truncate_found_file(&self, file: OpenResult) -> Result<OpenResult> {
        if file.created || file.attr.size == 0 {
            return Ok(file);
        }
        // `setattr` first sends this client's buffered writes to that inode, so that none of them
        // lands after the truncate.
        let set = SetAttr { size: Some(0), ..SetAttr::default() };
        match self.setattr(file.attr.inode, set).await {
            Ok(attr) => Ok(OpenResult { attr, ..file }),
            Err(e) => {
                // The caller gets this error, and no handle. An error of the release doesn't
                // matter.
                let _ = self.release(file.handle).await;
                Err(e)
            }
        }
    }

    async fn create_file_at_leader(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        owner: FileOwner,
        flags: OpenFlags,
    ) -> Result<OpenResult> {
        let op = Op::Create {
            parent,
            name: name.to_vec(),
            mode: mode & 0o7777,
            uid: owner.uid,
            gid: owner.gid,
            exclusive: flags.exclusive,
            open: OpenMode { write: flags.write, ..OpenMode::default() },
        };
        self.open_at_leader(op, flags.write).await
    }

    /// Records an open file in the mount's journal, so that the next server process can restore it
    /// after a crash. Returns `opened` unchanged.
    pub(crate) fn record_open_file_in_journal(&self, opened: OpenResult) -> OpenResult {
        self.record_open_in_journal(&opened, Syscall::current().map(|call| call.id()));
        opened
    }

    pub(crate) fn record_open_in_journal(&self, opened: &OpenResult, open_syscall_id: Option<u64>) {
        if let Some(journal) = &self.state.cluster.journal
            && let Ok(file) = self.file(opened.handle)
        {
            let saved = OpenFileRecord {
                file_handle: file.id,
                inode_journal_key: file.inode.journal_key,
                inode: file.inode.id,
                object_lineage: opened.attr.object_lineage,
                open_syscall_id,
                is_created_by_open: opened.created,
                is_under_delegation: file.inode.state().delegated_dir_of_local_create.is_some(),
                write_failure_count_at_open: file
                    .reported_write_failure_count
                    .load(Ordering::Acquire),
            };
            file.journal_record
                .get_or_init(|| journal.add_record(&ClientJournalRecord::File(saved)));
        }
    }

    /// Returns the file that is already open for the current system call, if there is one. That
    /// happens after a crash of the mount's server process: the dead process opened the file but
    /// didn't reply, so the kernel has resent the call.
    pub(crate) fn take_open_result_of_resent_syscall(&self) -> Option<OpenResult> {
        let open =
            Syscall::current()?.with_resent_syscall_progress(|earlier| earlier.open.take())?;
        let handle = FileHandle(open.file_handle);
        let attr = self.file(handle).ok()?.inode.state().effective_attr();
        Some(OpenResult { created: open.is_created_by_open, ..OpenResult::new(handle, attr) })
    }

    /// Opens an existing file. The returned attributes are current (close-to-open consistency).
    pub async fn open(&self, inode: InodeId, flags: OpenFlags) -> Result<OpenResult> {
        self.open_idempotently(inode, flags, false).await
    }

    /// Opens a file for writes at its end only ([`Self::append_returning_offset`]).
    pub async fn open_to_append(&self, inode: InodeId) -> Result<OpenResult> {
        let flags = OpenFlags { write: true, ..OpenFlags::default() };
        self.open_idempotently(inode, flags, true).await
    }

    async fn open_idempotently(
        &self,
        inode: InodeId,
        flags: OpenFlags,
        append: bool,
    ) -> Result<OpenResult> {
        if let Some(file) = self.take_open_result_of_resent_syscall() {
            return Ok(file);
        }
        if !flags.write && !flags.truncate {
            self.wait_for_warm(inode).await?;
        }
        let file = self.open_existing(inode, flags, append).await?;
        // Only opens for a system call are journaled. The kernel doesn't know a file that the mount
        // opens for itself, so after a restart that file would never be closed.
        Ok(if Syscall::current().is_some() { self.record_open_file_in_journal(file) } else { file })
    }

    pub(super) async fn open_existing(
        &self,
        inode: InodeId,
        flags: OpenFlags,
        append: bool,
    ) -> Result<OpenResult> {
        if let Some(file) = self.try_reopen_new_file(inode, flags) {
            return Ok(file);
        }
        if append && let Some(file) = self.try_open_beside_kept_open(inode) {
            return Ok(file);
        }
        let cluster = &self.state.cluster;
        let may_need_lock = |open: &Arc<OpenInode>| open.state().place.may_need_append_lock();
        if let Some(open) = self.state.find_open_inode(inode).filter(may_need_lock) {
            // A takeover relies on it that an unsent file's first handle has that lock (R271).
            Box::pin(open.acquire_leader_handles(cluster.new_call_deadline())).await?;
        }
        let reads = !flags.write && !flags.truncate;
        let OpenFlags { write, truncate, exclusive: _ } = flags;
        // An open for appending also acquires the file's append lock, the cluster-wide exclusive
        // right to append. Take the inode's local mutex first, to wait for an earlier close that
        // may still be releasing the append lock.
        let append_mutex = append.then(|| self.state.append_mutex(inode));
        let _append_guard = match &append_mutex {
            Some(mutex) => Some(cluster.lock_in_call(mutex, cluster.new_call_deadline()).await?),
            None => None,
        };
        // SQLite and DuckDB open a file for writing even if they only read it (R248).
        let defers_write_grant = write && !truncate && cluster.local_cache.is_some();
        let open = OpenMode { write, truncate, defers_write_grant, is_reclaim: false };
        let op = if append { Op::Append { inode, handle: None } } else { Op::Open { inode, open } };
        if reads && let Some(file) = self.open_read_only_under_lease(inode).await? {
            return Ok(file);
        }
        let known = self.state.find_open_inode(inode).filter(|_| flags.truncate);
        let Some(known) = known else {
            let (reply, session_epoch) = cluster.mutate_metadata(op, None).await?;
            let append_lock = match &reply {
                OpReply::Opened(opened) if append => {
                    Some(AppendLock::from_open_reply(session_epoch, opened.has_other_writers))
                }
                _ => None,
            };
            let file =
                self.finish_open(self.state.allocate_file_handle(write), reply, session_epoch)?;
            if append_lock.is_some()
                && let Some(inode) = self.state.find_open_inode(inode)
            {
                inode.state().place.replace_append_lock(append_lock);
            }
            return Ok(file);
        };
        // This is an O_TRUNC of a file that this client has open already. Buffered writes are sent
        // first, so that none of them lands after the truncate.
        let truncate = known.begin_truncate(0).await?;
        let (reply, session_epoch) = cluster.mutate_metadata(op, None).await?;
        if let OpReply::Opened(opened) = &reply {
            truncate.record_success(&opened.attr, &SetAttr::default());
        }
        self.finish_open(self.state.allocate_file_handle(write), reply, session_epoch)
    }

    /// Sends `op`, an open or a create, to the metadata leader, and registers the open file.
    pub(crate) async fn open_at_leader(&self, op: Op, write: bool) -> Result<OpenResult> {
        let (reply, session_epoch) = self.state.cluster.mutate_metadata(op, None).await?;
        self.finish_open(self.state.allocate_file_handle(write), reply, session_epoch)
    }

    /// Registers an open file from the metadata leader's reply to an open or a create, under the
    /// local handle `file`. `session_epoch` is the session epoch at the time of the request: a
    /// counter that rises each time the client replaces an expired session.
    pub(crate) fn finish_open(
        &self,
        file: FileHandle,
        reply: OpReply,
        session_epoch: u64,
    ) -> Result<OpenResult> {
        let opened = reply.into_opened()?;
        let inode = self.acquire_open_inode_ref(&opened.attr, opened.object_lineage);
        // If the signed access grant in the reply is malformed, the open fails. The handle that the
        // metadata leader created for this open is not released then; it ends with the session.
        inode
            .apply_open_reply(&opened, session_epoch)
            .inspect_err(|_| self.release_open_inode_ref(&inode))?;
        // A chmod, chown or utimes of a newly created file needs no request of its own: it goes to
        // the metadata leader with the file's first size update. The handle must be writable,
        // because the close of a read-only handle sends no size update.
        inode.state().uncommitted.includes_create |=
            opened.is_newly_created && file.is_for_writing();
        let remote = ServerSideFileHandle {
            handle: opened.handle,
            session_epoch,
            is_open_for_write: file.is_for_writing(),
        };
        let open = self.add_to_open_file_table(file, inode, OpenFileStateAtLeader::Handle(remote));
        let (created, has_other_writers) = (opened.is_newly_created, opened.has_other_writers);
        Ok(OpenResult { created, has_other_writers, ..open })
    }

    /// Adds an open file to the client's table of open files, and to its inode. Returns the file's
    /// handle and attributes.
    pub(crate) fn add_to_open_file_table(
        &self,
        file: FileHandle,
        inode: Arc<OpenInode>,
        registration: OpenFileStateAtLeader,
    ) -> OpenResult {
        let (id, is_open_for_write) = (file.0, file.is_for_writing());
        let (attr, failures) = {
            let mut state = inode.state();
            state.registrations_by_file_handle.insert(id, registration);
            (state.effective_attr(), state.write_failure_count)
        };
        let file = OpenFile {
            id,
            inode,
            is_open_for_write,
            opened_at: Instant::now(),
            read_pattern_detector: Mutex::default(),
            reported_write_failure_count: AtomicU64::new(failures),
            journal_record: OnceLock::new(),
        };
        self.state.open_files_by_handle.lock().insert(id, Arc::new(file));
        OpenResult::new(FileHandle(id), attr)
    }

    /// Returns the state that all opens of an inode share, and counts one more open in it. Creates
    /// new state if the inode isn't open yet, or if another writer has replaced its S3 object. A
    /// replacement shows as a different `lineage`, a number that rises with each replacement.
    pub(crate) fn acquire_open_inode_ref(&self, attr: &Attr, lineage: Lineage) -> Arc<OpenInode> {
        let mut inodes = self.state.open_inodes.lock();
        let is_same = |i: &&Arc<OpenInode>| {
            let state = i.state();
            state.object_lineage == lineage && !state.is_stale
        };
        let inode = match inodes.get(&attr.inode).filter(is_same) {
            Some(inode) => Arc::clone(inode),
            None => {
                let number = self.state.allocate_handle_or_journal_id();
                let new = OpenInode::new(Arc::clone(&self.state), attr.clone(), lineage, number);
                let new = Arc::new(new);
                if let Some(old) = inodes.insert(attr.inode, Arc::clone(&new)) {
                    old.mark_stale();
                }
                self.state.maintenance_needed.notify_one();
                new
            }
        };
        let mut state = inode.state();
        state.open_file_count += 1;
        // If the file was changed elsewhere, its readahead data is invalid.
        let old = state.effective_attr();
        let changed = old.etag != attr.etag || old.mtime != attr.mtime;
        let freed = if changed { state.readahead_blocks.clear_returning_bytes_freed() } else { 0 };
        drop(state);
        self.state.read_budget.release(freed as usize);
        inode
    }

    /// Undoes one [`Self::acquire_open_inode_ref`]. When no open is left, removes the inode from
    /// the table of open inodes.
    pub(crate) fn release_open_inode_ref(&self, inode: &Arc<OpenInode>) {
        let mut inodes = self.state.open_inodes.lock();
        let mut state = inode.state();
        state.open_file_count = state.open_file_count.saturating_sub(1);
        let last = state.open_file_count == 0;
        drop(state);
        if last && inodes.get(&inode.id).is_some_and(|i| Arc::ptr_eq(i, inode)) {
            inodes.remove(&inode.id);
        }
    }

    /// Reads up to `len` bytes at `offset`; fewer only at the end of the file.
    pub async fn read(&self, handle: FileHandle, offset: u64, len: u64) -> Result<Bytes> {
        let file = self.file(handle)?;
        if !file.is_open_for_write && file.inode.state().is_new_and_has_no_grant() {
            Box::pin(self.fetch_grant_of_reopened_file(file.inode.id)).await?;
        }
        run_cancel_safe_interruptible(file.inode.read(&file.read_pattern_detector, offset, len))
            .await
    }

    /// Like [`Self::read`], but only from the local cache, and only if that needs no request.
    /// Blocks this thread for the cache's disk, so a tokio task must not call it. With
    /// `must_be_whole`, only a whole file is read. `None`: use [`Self::read`].
    pub fn try_read_local_cache(
        &self,
        handle: FileHandle,
        offset: u64,
        len: u64,
        must_be_whole: bool,
    ) -> Option<Bytes> {
        self.state.cluster.local_cache.as_ref()?;
        self.file(handle).ok()?.try_read_local_cache(offset, len, must_be_whole)
    }

    /// Returns the open file for a write. Fails if the handle is read-only, or if an earlier write
    /// has failed and no fsync has reported that yet.
    pub(crate) fn writable_file(&self, handle: FileHandle) -> Result<Arc<OpenFile>> {
        let file = self.file(handle)?;
        if !file.is_open_for_write {
            return Err(ClientError::BadHandle);
        }
        file.peek_write_failure()?;
        Ok(file)
    }

    /// Copies a write into the buffer if that needs no waiting. Never blocks. `Ok(None)`: nothing
    /// was copied, use [`Self::write`].
    pub fn try_write(
        &self,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
    ) -> Result<Option<UnsentWriteSegments>> {
        self.writable_file(handle)?.inode.try_write(offset, data)
    }

    /// Writes `data` at `offset`. Returns when the data is in the buffer. If it can't be sent, the
    /// next [`Self::fsync`] or [`Self::flush`] returns the error.
    pub async fn write(&self, handle: FileHandle, offset: u64, data: &[u8]) -> Result<()> {
        self.writable_file(handle)?.inode.write(offset, data).await
    }

    /// Whether the file has a set-user-ID or set-group-ID bit that a write by a process without
    /// CAP_FSETID must remove ([`without_setid_bits`]).
    pub fn has_setid_bits(&self, handle: FileHandle) -> Result<bool> {
        let mode = self.file(handle)?.inode.state().mode();
        Ok(without_setid_bits(mode) != mode)
    }

    /// Removes the set-user-ID bit from the file of `attr`, and also the set-group-ID bit if the
    /// group may execute the file. Returns the new attributes.
    pub async fn clear_setid_bits(&self, attr: Attr) -> Result<Attr> {
        let mode = without_setid_bits(attr.mode);
        if mode == attr.mode {
            return Ok(attr);
        }
        self.setattr(attr.inode, SetAttr { mode: Some(mode), ..SetAttr::default() }).await
    }

    /// Handles the close of a descriptor (FUSE flush), so that the next open on any client sees the
    /// written data. The handle can still be used afterwards (dup'd descriptors, mmap). Does
    /// nothing for a read-only handle.
    ///
    /// Waits until the data nodes have acknowledged all writes, and the metadata plane has the
    /// file's new size and times. In a write-through directory, also waits for the flush to S3. The
    /// bytes of a small new file go through [the queue](crate::queue). With `Nowsync` the close
    /// doesn't wait for them, nor for appends to a new file (`queued_appends.rs`).
    pub async fn flush(&self, handle: FileHandle) -> Result<()> {
        let file = self.file(handle)?;
        if !file.is_open_for_write {
            return Ok(());
        }
        let is_queued =
            file.inode.try_queue_content(self.content_queued_at_close()).await.unwrap_or(false);
        let has_queued_appends = !is_queued && self.try_queue_appends(&file);
        if self.waits_for_queued_changes() {
            file.inode.wait_for_own_queued_changes().await?;
        } else if has_queued_appends {
            return Ok(());
        }
        if is_queued {
            file.inode.state().record_queued_content();
            return Ok(());
        }
        let committed = Self::sync_file(&file, false).await;
        file.peek_write_failure()?;
        committed
    }

    /// Waits until everything written through any handle of the file is durable, and the metadata
    /// plane has recorded the file's new size and times.
    pub async fn fsync(&self, handle: FileHandle) -> Result<()> {
        let file = self.file(handle)?;
        self.state.cluster.queue().lock().report_loss_in_dir(file.inode.id);
        if file.inode.try_queue_content(ContentQueuedAt::WaitingCall).await? {
            file.inode.state().record_queued_content();
        }
        file.inode.sync_queued_content().await?;
        let mut committed = Self::sync_file(&file, true).await;
        if committed.is_ok() && file.inode.state().batch_number_carrying_content.is_some() {
            // A concurrent close of another descriptor may have put this small file's bytes into
            // the client's queue of metadata changes, as inline data. The fsync must wait until
            // these bytes are durable, too.
            committed = file.inode.sync_queued_content().await;
        }
        // A failed write is reported only once per handle. If a signal interrupted this fsync after
        // the error was taken, the program would get EINTR and never see the error. So first make
        // the system call uninterruptible, and only then take the error.
        if file.peek_write_failure().is_err() {
            check_interrupt_before_modifying_fs()?;
            file.take_write_failure()?;
        }
        committed?;
        // The fsync of a file in a write-through directory must wait until S3 has the file. `sync
        // FILE` uses a read-only handle, and the reply to a read-only open doesn't say whether the
        // file is write-through. So ask the metadata leader now.
        let must_ask = !file.is_open_for_write && !file.inode.state().is_write_through;
        if must_ask && self.is_write_through(file.inode.id).await? {
            file.inode.state().is_write_through = true;
            file.inode.flush_if_write_through().await?;
        }
        Ok(())
    }

    /// Waits until everything written through any handle of the file is durable on the data nodes.
    /// Unlike [`Self::fsync`], this doesn't send the file's new size and timestamps to the metadata
    /// plane; they are sent later.
    pub async fn sync_data(&self, handle: FileHandle) -> Result<()> {
        let file = self.file(handle)?;
        file.inode.store_writes().await?;
        file.take_write_failure()
    }

    /// Sends all buffered writes to the data nodes, and then the file's new size and times to the
    /// metadata plane. If the file is in a write-through directory, also waits until the file is
    /// flushed to S3.
    #[boxed]
    async fn sync_file(file: &OpenFile, is_fsync: bool) -> Result<()> {
        let size = file.inode.state().size();
        file.inode.store_writes().await?;
        // A file is given up with its only data node, even after an fsync (R24, R91). This sync
        // must report that loss. Normally the commit reveals it. If none is due, ask the leader
        // whether the file still exists.
        let must_ask = {
            let state = file.inode.state();
            (is_fsync || state.last_known_attr().is_in_job_dir) && !state.uncommitted.needs_commit()
        };
        file.inode.commit_size_and_attrs().await?;
        if must_ask {
            file.inode.fs_state.cluster.query(Query::GetAttr(file.inode.id)).await?;
        }
        // After a failed write, the write-through flush to S3 is skipped: the incomplete file would
        // replace a good object.
        file.peek_write_failure()?;
        file.inode.state().record_confirmed_size(size);
        file.inode.flush_if_write_through().await
    }

    /// Closes a file handle, after the last descriptor that refers to it was closed (FUSE release).
    /// Fails if a write has failed and no fsync has reported that yet.
    #[boxed]
    pub async fn release(&self, handle: FileHandle) -> Result<()> {
        let file = self
            .state
            .open_files_by_handle
            .lock()
            .remove(&handle.0)
            .ok_or(ClientError::BadHandle)?;
        let inode = &file.inode;
        if self.try_release_beside_kept_open(&file) || self.try_release_locally(&file).await {
            return Ok(());
        }
        if inode.state().can_queue_content() {
            // The metadata plane delays the S3 flush of a small new file, because it expects the
            // content to arrive as inline data. That won't happen for this file. So open the file
            // at the metadata leader, which ends the delay.
            let _ = inode.acquire_leader_handles(self.state.cluster.new_call_deadline()).await;
        }
        inode.drain_write_buffer().await;
        if let Err(error) = inode.settle_failed_writes(self.state.cluster.new_call_deadline()).await
        {
            tracing::error!(inode = inode.id.0, %error, "a failed write may have left zeros");
        }
        if inode.state().place.append_lock().is_some()
            && let Err(e) = inode.release_append_lock().await
        {
            tracing::debug!(inode = inode.id.0, error = %e, "the claim to the file's end ends with the handle");
        }
        let must_flush = file.is_open_for_write && {
            let state = inode.state();
            state.is_write_through
                && state.local_change_count_at_s3_flush
                    != Some(state.uncommitted.local_change_count)
        };
        let flushed = if must_flush { Self::sync_file(&file, false).await } else { Ok(()) };
        let mut committed = Ok(());
        if self.state.locks.handle_may_hold_locks(inode.id, file.id) {
            // Send the file's new size and times to the metadata plane before releasing the locks.
            // The next owner of a lock must see what was written under that lock.
            committed = inode.commit_size_and_attrs().await;
            self.release_locks(&file).await;
        }
        // No program gets the result of a mount's release.
        let record_loss_if = |is_lost: bool| {
            if is_lost && file.is_open_for_write {
                self.state.cluster.queue().lock().losses.record_data_loss();
            }
        };
        record_loss_if(file.peek_write_failure().is_err());
        let result = match committed {
            Ok(()) => self.commit_attrs_and_close_at_leader(&file).await,
            Err(e) => Err(e),
        };
        record_loss_if(result.is_err());
        self.state.unregister_open_file(&file);
        self.release_open_inode_ref(inode);
        if inode.state().delegated_dir_of_local_create.is_some() {
            self.untrack_closed_file(&mut self.state.cluster.queue().lock().delegations, inode);
        }
        file.take_write_failure()?;
        result.and(flushed)
    }

    /// Sends the file's remaining changes of size and attributes to the metadata plane, and then
    /// releases the file's handle there.
    async fn commit_attrs_and_close_at_leader(&self, file: &OpenFile) -> Result<()> {
        let (inode, deadline) = (&file.inode, self.state.cluster.new_call_deadline());
        if inode.registration(file.id).is_some_and(|open| open.is_opened_under_lease()) {
            // The file is open only for reading, under a lease instead of a handle at the metadata
            // plane. So there is no new size or attribute to send.
            return Ok(());
        }
        let _guard = self.state.cluster.lock_in_call(&inode.commit_lock, deadline).await?;
        let registration = loop {
            inode.commit_size_and_attrs_locked(deadline).await?;
            // A chmod, chown or utimes on a file that is being written is held back, and sent along
            // with the file's size. Another such change may have come during the request above.
            // Repeat until none is left, because nothing is sent after the last close.
            let mut state = inode.state();
            if state.is_stale || state.uncommitted.deferred_setattr == SetAttr::default() {
                break state.remove_registration(file.id);
            }
        };
        registration.inspect(|open| self.state.release_handle_or_lease(inode.id, *open));
        Ok(())
    }

    /// The inode of an open file.
    pub fn inode_of(&self, handle: FileHandle) -> Result<InodeId> {
        Ok(self.file(handle)?.inode.id)
    }

    /// Whether this client has the file of `handle` open through another handle, too.
    pub fn has_other_opens(&self, handle: FileHandle) -> bool {
        self.file(handle).is_ok_and(|file| file.inode.state().open_file_count > 1)
    }

    /// Grows a file to at least `end` bytes (fallocate without flags).
    pub async fn grow_file_to(&self, handle: FileHandle, end: u64) -> Result<()> {
        let file = self.file(handle)?;
        if !file.is_open_for_write {
            return Err(ClientError::BadHandle);
        }
        if file.inode.try_resize_unsent(Resize::AtLeast(end)) {
            return Ok(());
        }
        // The cached size may be out of date, so the metadata plane decides whether the file must
        // grow. First send this client's earlier writes and the size that they result in, so that
        // the metadata plane knows the true size.
        file.inode.store_writes().await?;
        if file.inode.state().uncommitted.needs_commit() {
            file.inode.commit_size_and_attrs().await?;
        }
        let extend = Op::Extend { inode: file.inode.id, size: end };
        let _own = file.inode.expect_etag_from_file_growth(end);
        if let (OpReply::Attr(attr), _) = self.state.cluster.mutate_metadata(extend, None).await? {
            file.inode.state().update_attr(&attr);
        }
        Ok(())
    }
}

/// The error for an attempt to open an inode of this kind. `None` for a regular file, which can be
/// opened.
pub(crate) fn open_error_for_file_kind(kind: FileKind) -> Option<FsError> {
    match kind {
        FileKind::File => None,
        FileKind::Directory => Some(FsError::IsDirectory),
        FileKind::Symlink => Some(FsError::Invalid("a symbolic link".into())),
        FileKind::HardLink => Some(FsError::Stale),
        _ => Some(FsError::Invalid("a special file".into())),
    }
}
