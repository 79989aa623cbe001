//! Open files: create, open, read, write, flush, fsync, release.

use crate::Result;
use crate::base::deadline::lock_until;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::journal::call::{SystemCall, begin_effect, unless_interrupted_before_effect};
use crate::journal::saved::{Record, SavedFile};
use crate::open::append::AppendClaim;
use crate::open::file::{FileHandle, OpenFile, OpenFlags, OpenedFile, Owner};
use crate::open::inode::{OpenInode, SessionHandle};
use crate::open::phase::Phase;
use crate::open::writer::UnsentSegments;
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use ebb_dataplane_protocol::{InodeId, Lineage};
use ebb_metaplane_protocol::attr::{Attr, FileKind, SetAttr, without_setid_bits};
use ebb_metaplane_protocol::op::OpenMode;
use ebb_metaplane_protocol::{FsError, Op, OpReply, Query};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

impl FileSystem {
    pub(crate) fn file(&self, handle: FileHandle) -> Result<Arc<OpenFile>> {
        self.shared.files().get(&handle.0).cloned().ok_or(ClientError::BadHandle)
    }

    /// Creates a file, and opens it as `flags` say. If the name exists, opens that file instead,
    /// unless `flags.exclusive` is set.
    pub async fn create(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        owner: Owner,
        flags: OpenFlags,
    ) -> Result<OpenedFile> {
        let mut file = match self.replayed_open() {
            Some(file) => file,
            None if flags.write
                && let Some(file) = self.queue_create(parent, name, mode, owner).await? =>
            {
                return Ok(file);
            }
            None => self.journal_open_file(
                Box::pin(self.create_named(parent, name, mode, owner, flags)).await?,
            ),
        };
        // A write-through file must be in S3 when its calls return. The close of a read-only handle
        // doesn't flush, so a file that is created with such a handle is flushed here.
        if !flags.write
            && let Err(e) = self.file(file.handle)?.inode.flush_if_write_through().await
        {
            let _ = self.release(file.handle).await;
            return Err(e);
        }
        if flags.truncate && !file.created && file.attr.size > 0 {
            // O_TRUNC is a separate step, because the file's inode was unknown until the reply.
            // This client's buffered writes to that inode must be sent before the truncate, which
            // `setattr` does.
            let set = SetAttr { size: Some(0), ..SetAttr::default() };
            match self.setattr(file.attr.inode, set).await {
                Ok(attr) => file.attr = attr,
                Err(e) => {
                    // The caller gets this error, and no handle. An error of the release doesn't
                    // matter.
                    let _ = self.release(file.handle).await;
                    return Err(e);
                }
            }
        }
        Ok(file)
    }

    async fn create_named(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        owner: Owner,
        flags: OpenFlags,
    ) -> Result<OpenedFile> {
        let op = Op::Create {
            parent,
            name: name.to_vec(),
            mode: mode & 0o7777,
            uid: owner.uid,
            gid: owner.gid,
            exclusive: flags.exclusive,
            open: OpenMode { write: flags.write, truncate: false },
        };
        let (reply, epoch) = self.shared.cluster.mutate(op, None).await?;
        self.opened(reply, epoch, flags)
    }

    /// Records an open file in the mount's journal, so that the next server process can restore it
    /// after a crash. Returns `opened` unchanged.
    pub(crate) fn journal_open_file(&self, opened: OpenedFile) -> OpenedFile {
        if let Some(journal) = &self.shared.cluster.journal
            && let Ok(file) = self.file(opened.handle)
        {
            let saved = SavedFile {
                file: file.id,
                number: file.inode.number,
                inode: file.inode.id,
                lineage: opened.attr.lineage,
                call: SystemCall::current().map(|call| call.id()),
                created: opened.created,
                seen_failures: file.seen_failures.load(Ordering::Acquire),
            };
            file.entry.get_or_init(|| journal.add(&Record::File(saved)));
        }
        opened
    }

    /// The file that the mount's previous server process had already opened for the current system
    /// call, if the kernel is repeating that call after a crash.
    pub(crate) fn replayed_open(&self) -> Option<OpenedFile> {
        let (id, created) = SystemCall::current()?.prior_effects(|earlier| earlier.file.take())?;
        let attr = self.file(FileHandle(id)).ok()?.inode.state().effective_attr();
        Some(OpenedFile { handle: FileHandle(id), attr, created })
    }

    /// Opens an existing file. The returned attributes are current (close-to-open consistency).
    pub async fn open(&self, inode: InodeId, flags: OpenFlags) -> Result<OpenedFile> {
        self.open_or_replay(inode, flags, false).await
    }

    /// Opens a file for writes at its end only ([`Self::append`]).
    pub async fn open_to_append(&self, inode: InodeId) -> Result<OpenedFile> {
        let flags = OpenFlags { write: true, ..OpenFlags::default() };
        self.open_or_replay(inode, flags, true).await
    }

    async fn open_or_replay(
        &self,
        inode: InodeId,
        flags: OpenFlags,
        append: bool,
    ) -> Result<OpenedFile> {
        match self.replayed_open() {
            Some(file) => Ok(file),
            None => {
                let file = self.open_existing(inode, flags, append).await?;
                // Only opens for a system call are journaled. The kernel doesn't know a file that
                // the mount opens for itself, so after a restart that file would never be closed.
                Ok(if SystemCall::current().is_some() {
                    self.journal_open_file(file)
                } else {
                    file
                })
            }
        }
    }

    async fn open_existing(
        &self,
        inode: InodeId,
        flags: OpenFlags,
        append: bool,
    ) -> Result<OpenedFile> {
        let reads = !flags.write && !flags.truncate;
        let OpenFlags { write, truncate, exclusive: _ } = flags;
        // An append needs the exclusive claim to the file's end. The lock waits for an earlier
        // close that may still be returning that claim.
        let ending = append.then(|| self.shared.append_claim_lock(inode));
        let ending = match &ending {
            Some(ending) => Some(lock_until(ending, self.shared.cluster.deadline()).await?),
            None => None,
        };
        let op = match ending {
            Some(_) => Op::Append { inode, handle: None },
            None => Op::Open { inode, open: OpenMode { write, truncate } },
        };
        if reads && let Some(file) = self.open_under_lease(inode).await? {
            return Ok(file);
        }
        let known = self.shared.inode(inode).filter(|_| flags.truncate);
        let Some(known) = known else {
            let (reply, epoch) = self.shared.cluster.mutate(op, None).await?;
            let claim = match &reply {
                OpReply::Opened(opened) if ending.is_some() => {
                    Some(AppendClaim::of_open(epoch, opened.has_other_writers))
                }
                _ => None,
            };
            let file = self.opened(reply, epoch, flags)?;
            if let Some(inode) = self.shared.inode(inode) {
                let mut state = inode.state();
                state.append_claim = claim.or(state.append_claim.take());
            }
            return Ok(file);
        };
        // This is an O_TRUNC of a file that this client has open already. Buffered writes are sent
        // first, so that none of them lands after the truncate.
        known.block_writes().await;
        known.drain().await;
        let result = self.shared.cluster.mutate(op, None).await;
        let result = result.and_then(|(reply, epoch)| {
            if let OpReply::Opened(opened) = &reply {
                known.note_truncate(&opened.attr);
            }
            self.opened(reply, epoch, flags)
        });
        known.unblock_writes();
        result
    }

    /// Registers an open file from the leader's reply to an open or a create. `epoch` identifies
    /// the session in which the request was made.
    pub(crate) fn opened(
        &self,
        reply: OpReply,
        epoch: u64,
        flags: OpenFlags,
    ) -> Result<OpenedFile> {
        self.register_opened_as(self.shared.new_file(flags.write), reply, epoch)
    }

    /// Like [`Self::opened`], but the open file gets the handle `file` instead of a new handle.
    pub(crate) fn register_opened_as(
        &self,
        file: FileHandle,
        reply: OpReply,
        epoch: u64,
    ) -> Result<OpenedFile> {
        let OpReply::Opened(opened) = reply else {
            return Err(ClientError::Metadata("no handle in the reply".into()));
        };
        let inode = self.attach_open_inode(&opened.attr, opened.lineage);
        // If the reply's grant is malformed, the open fails. The leader's handle is not released
        // then: it ends with the session.
        inode.install_opened(&opened, epoch).inspect_err(|_| self.detach_open_inode(&inode))?;
        // Marks the file as new, which defers its attribute changes to the first commit. That is
        // allowed only for a writer, because only a writer's close commits.
        inode.state().is_new |= opened.created && file.is_for_writing();
        let remote = SessionHandle { handle: opened.handle, epoch, write: file.is_for_writing() };
        let (handle, attr) = self.register_file(file, inode, Phase::Handle(remote));
        Ok(OpenedFile { handle, attr, created: opened.created })
    }

    /// Adds an open file to the client's table of open files, and to its inode. Returns the file's
    /// handle and attributes.
    pub(crate) fn register_file(
        &self,
        file: FileHandle,
        inode: Arc<OpenInode>,
        phase: Phase,
    ) -> (FileHandle, Attr) {
        let (id, write) = (file.0, file.is_for_writing());
        let (attr, failures) = {
            let mut state = inode.state();
            state.phases.insert(id, phase);
            (state.effective_attr(), state.failures)
        };
        let file = OpenFile {
            id,
            inode,
            write,
            detector: Mutex::default(),
            seen_failures: AtomicU64::new(failures),
            entry: OnceLock::new(),
        };
        self.shared.files().insert(id, Arc::new(file));
        (FileHandle(id), attr)
    }

    /// Returns the shared state of an open inode, and counts one more open in it. Creates new state
    /// if the inode isn't open yet, or if its S3 object was replaced (another `lineage`).
    pub(crate) fn attach_open_inode(&self, attr: &Attr, lineage: Lineage) -> Arc<OpenInode> {
        let mut inodes = self.shared.inodes();
        let same = |i: &&Arc<OpenInode>, lineage: Lineage| {
            let state = i.state();
            state.lineage == lineage && !state.stale
        };
        let inode = match inodes.get(&attr.inode).filter(|i| same(i, lineage)) {
            Some(inode) => Arc::clone(inode),
            None => {
                let number = self.shared.next_open_number();
                let new = OpenInode::new(Arc::clone(&self.shared), attr.clone(), lineage, number);
                let new = Arc::new(new);
                if let Some(old) = inodes.insert(attr.inode, Arc::clone(&new)) {
                    old.mark_stale();
                }
                new
            }
        };
        let mut state = inode.state();
        state.opens += 1;
        // If the file was changed elsewhere, its readahead data is invalid.
        let old = state.effective_attr();
        let changed = old.etag != attr.etag || old.mtime != attr.mtime;
        let freed = if changed { state.blocks.clear() } else { 0 };
        drop(state);
        self.shared.read_budget.give(freed as usize);
        inode
    }

    /// Undoes one [`Self::attach_open_inode`]. When no open is left, removes the inode from the
    /// table of open inodes.
    pub(crate) fn detach_open_inode(&self, inode: &Arc<OpenInode>) {
        let mut inodes = self.shared.inodes();
        let mut state = inode.state();
        state.opens = state.opens.saturating_sub(1);
        let last = state.opens == 0;
        drop(state);
        if last && inodes.get(&inode.id).is_some_and(|i| Arc::ptr_eq(i, inode)) {
            inodes.remove(&inode.id);
        }
    }

    /// Reads up to `len` bytes at `offset`; fewer only at the end of the file.
    pub async fn read(&self, handle: FileHandle, offset: u64, len: u64) -> Result<Bytes> {
        let file = self.file(handle)?;
        unless_interrupted_before_effect(file.inode.read(&file.detector, offset, len)).await
    }

    /// Returns the open file for a write. Fails if the handle is read-only, or if an earlier write
    /// has failed and no fsync has reported that yet.
    pub(crate) fn file_to_write(&self, handle: FileHandle) -> Result<Arc<OpenFile>> {
        let file = self.file(handle)?;
        if !file.write {
            return Err(ClientError::BadHandle);
        }
        file.peek_failure()?;
        Ok(file)
    }

    /// Copies a write into the buffer if that needs no waiting. Never blocks. `Ok(None)`: nothing
    /// was copied, use [`Self::write`].
    pub fn try_write(
        &self,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
    ) -> Result<Option<UnsentSegments>> {
        self.file_to_write(handle)?.inode.try_write(offset, data)
    }

    /// Writes `data` at `offset`. Returns when the data is in the buffer. If it can't be sent, the
    /// next [`Self::fsync`] or [`Self::flush`] returns the error.
    pub async fn write(&self, handle: FileHandle, offset: u64, data: &[u8]) -> Result<()> {
        self.file_to_write(handle)?.inode.write(offset, data).await
    }

    /// Whether the file has a set-user-ID or set-group-ID bit that a write by a process without
    /// CAP_FSETID must remove ([`without_setid_bits`]).
    pub fn has_setid_bits(&self, handle: FileHandle) -> Result<bool> {
        let mode = self.file(handle)?.inode.state().mode();
        Ok(without_setid_bits(mode) != mode)
    }

    /// Removes the set-user-ID and set-group-ID bits from the file of `attr`. Returns the new
    /// attributes.
    pub async fn clear_setid_bits(&self, attr: Attr) -> Result<Attr> {
        let mode = without_setid_bits(attr.mode);
        if mode == attr.mode {
            return Ok(attr);
        }
        self.setattr(attr.inode, SetAttr { mode: Some(mode), ..SetAttr::default() }).await
    }

    /// Handles the close of a descriptor: waits until all written data is acknowledged and
    /// committed, or is queued as inline data. The next open on any client sees the data. The
    /// handle can still be used afterwards (dup'd descriptors, mmap).
    pub async fn flush(&self, handle: FileHandle) -> Result<()> {
        let file = self.file(handle)?;
        if !file.write || file.inode.queue_inline_data(false).await.unwrap_or(false) {
            return Ok(());
        }
        let committed = Self::sync_file(&file).await;
        file.peek_failure()?;
        committed
    }

    /// Waits until everything written through any handle of the file is durable and committed.
    pub async fn fsync(&self, handle: FileHandle) -> Result<()> {
        let file = self.file(handle)?;
        file.inode.queue_inline_data(false).await?;
        file.inode.sync_inline_data().await?;
        let mut committed = Self::sync_file(&file).await;
        if committed.is_ok() && file.inode.state().inline_data_batch_number.is_some() {
            // The close of another descriptor may have queued the file's inline data meanwhile.
            // That batch must be durable, too, before the fsync returns.
            committed = file.inode.sync_inline_data().await;
        }
        // A write error is reported only once per handle. An interrupted fsync must not consume the
        // error, because its caller would never see it.
        if file.peek_failure().is_err() {
            begin_effect()?;
            file.take_failure()?;
        }
        committed?;
        // `sync FILE` opens the file for reading, and the reply to such an open doesn't say whether
        // the file is write-through. So the client asks now, or the fsync would return before S3
        // has the file.
        let must_ask = !file.write && !file.inode.state().is_write_through;
        if must_ask && self.is_write_through(file.inode.id).await? {
            file.inode.state().is_write_through = true;
            file.inode.flush_if_write_through().await?;
        }
        Ok(())
    }

    /// Waits until everything written through any handle of the file is durable on the nodes,
    /// without a commit. The times and a new length follow with the next commit.
    pub async fn sync_data(&self, handle: FileHandle) -> Result<()> {
        let file = self.file(handle)?;
        file.inode.drain().await;
        file.take_failure()
    }

    /// Sends and commits all writes. For a write-through file, also waits for the flush to S3.
    #[boxed]
    async fn sync_file(file: &OpenFile) -> Result<()> {
        file.inode.drain().await;
        // A file in a job may be lost with its data node even after a commit (R91). A commit would
        // report that loss. If there is nothing to commit, a query checks instead that the file
        // still exists.
        let must_ask = {
            let state = file.inode.state();
            state.last_known_attr().in_job && !state.has_uncommitted_changes()
        };
        file.inode.commit().await?;
        if must_ask {
            file.inode.shared.cluster.query(Query::GetAttr(file.inode.id)).await?;
        }
        // After a failed write, the write-through flush to S3 is skipped: the incomplete file would
        // replace a good object.
        file.peek_failure()?;
        file.inode.flush_if_write_through().await
    }

    /// Closes a handle, after its last descriptor. Returns an error that no fsync has reported.
    #[boxed]
    pub async fn release(&self, handle: FileHandle) -> Result<()> {
        let file = self.shared.files().remove(&handle.0).ok_or(ClientError::BadHandle)?;
        let inode = &file.inode;
        if !inode.queue_inline_data(true).await.unwrap_or(false) && inode.state().can_inline() {
            // The file's bytes could not be queued as inline data. Opening a handle tells the
            // metadata plane that no inline data will follow, so that it flushes the file to S3.
            let _ = inode.take_handles(self.shared.cluster.deadline()).await;
        }
        inode.drain().await;
        if inode.state().append_claim.is_some()
            && let Err(e) = inode.return_append_claim().await
        {
            tracing::debug!(inode = inode.id.0, error = %e, "the claim to the file's end ends with the handle");
        }
        let must_flush = file.write && {
            let state = inode.state();
            state.is_write_through && state.committed_changes_at_last_flush != Some(state.changes)
        };
        let stored = if must_flush { Self::sync_file(&file).await } else { Ok(()) };
        let mut committed = Ok(());
        if self.shared.locks.has_locks_through_file(inode.id, file.id) {
            // Commits before the file's locks are released, because the next owner of a lock must
            // see what was written under that lock.
            committed = inode.commit().await;
            self.release_locks(&file).await;
        }
        let result = match committed {
            Ok(()) => self.release_handle(&file).await,
            Err(e) => Err(e),
        };
        self.shared.end_phase(&file);
        self.detach_open_inode(inode);
        let created_in_delegated_dir = {
            let mut state = inode.state();
            let is_done = !state.phases.values().any(Phase::is_local);
            state.created_in_delegated_dir.take_if(|_| is_done)
        };
        if let Some(dir) = created_in_delegated_dir {
            self.shared.cluster.queue().core.needs_no_handle(dir, inode.id);
        }
        file.take_failure()?;
        result.and(stored)
    }

    /// Commits the file's remaining changes, and then releases the file's handle at the metadata
    /// plane.
    async fn release_handle(&self, file: &OpenFile) -> Result<()> {
        let (inode, deadline) = (&file.inode, self.shared.cluster.deadline());
        if matches!(inode.state().phases.get(&file.id), Some(Phase::Leased(_))) {
            // An open lease is only for reading, so there is nothing to commit.
            return Ok(());
        }
        let _guard = lock_until(&inode.commit_lock, deadline).await?;
        let phase = loop {
            inode.commit_locked(deadline).await?;
            // The loop commits until no deferred attribute change is left, because no commit
            // follows after the last close.
            let mut state = inode.state();
            if state.stale || state.set == SetAttr::default() {
                break state.phases.remove(&file.id);
            }
        };
        phase.into_iter().for_each(|phase| self.shared.release_phase(inode.id, phase));
        Ok(())
    }

    /// The inode of an open file.
    pub fn inode_of(&self, handle: FileHandle) -> Result<InodeId> {
        Ok(self.file(handle)?.inode.id)
    }

    /// Grows a file to at least `end` bytes (fallocate without flags).
    pub async fn extend(&self, handle: FileHandle, end: u64) -> Result<()> {
        let file = self.file(handle)?;
        if !file.write {
            return Err(ClientError::BadHandle);
        }
        // The cached size may be out of date, so the metadata plane decides whether the file must
        // grow. This client's earlier writes are committed first, so that the metadata plane knows
        // the true size.
        file.inode.drain().await;
        if file.inode.state().has_uncommitted_changes() {
            file.inode.commit().await?;
        }
        let extend = Op::Extend { inode: file.inode.id, size: end };
        let _own = file.inode.expect_etag_of_extension(end);
        if let (OpReply::Attr(attr), _) = self.shared.cluster.mutate(extend, None).await? {
            file.inode.state().update_attr(&attr);
        }
        Ok(())
    }
}

/// The error for an attempt to open an inode of this kind. `None` for a regular file, which can be
/// opened.
pub(crate) fn error_unless_file(kind: FileKind) -> Option<FsError> {
    match kind {
        FileKind::File => None,
        FileKind::Directory => Some(FsError::IsDirectory),
        FileKind::Symlink => Some(FsError::Invalid("a symbolic link".into())),
        FileKind::HardLink => Some(FsError::Stale),
        _ => Some(FsError::Invalid("a special file".into())),
    }
}
