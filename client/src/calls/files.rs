//! Open files: create, open, read, write, flush, fsync, release.

use crate::Result;
use crate::base::deadline::lock_until;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::journal::call::{SystemCall, begin_effect, unless_aborted};
use crate::journal::saved::{Record, SavedFile};
use crate::open::append::Claim;
use crate::open::file::{FileHandle, OpenFile, OpenFlags, OpenedFile, Owner};
use crate::open::inode::{OpenInode, SessionHandle};
use crate::open::phase::Phase;
use crate::open::writer::Unsent;
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use ebb_dataplane_protocol::{InodeId, Lineage};
use ebb_metaplane_protocol::attr::{Attr, FileKind, SetAttr, without_privileges};
use ebb_metaplane_protocol::op::OpenMode;
use ebb_metaplane_protocol::{FsError, Op, OpReply, Query};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

impl FileSystem {
    pub(crate) fn file(&self, handle: FileHandle) -> Result<Arc<OpenFile>> {
        self.shared.files().get(&handle.0).cloned().ok_or(ClientError::BadHandle)
    }

    /// Creates a file and opens it for writing; opens an existing one unless `exclusive`.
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
            None => {
                self.save_file(Box::pin(self.create_named(parent, name, mode, owner, flags)).await?)
            }
        };
        // A new write-through file is flushed here if it is opened for reading, because the close
        // of such a handle doesn't flush.
        if !flags.write
            && let Err(e) = self.file(file.handle)?.inode.flush_if_write_through().await
        {
            let _ = self.release(file.handle).await;
            return Err(e);
        }
        if flags.truncate && !file.created && file.attr.size > 0 {
            // The inode was not known before, and this client's earlier writes to it must be sent
            // before the truncate.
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

    /// Writes the record of an opened file to the journal.
    pub(crate) fn save_file(&self, opened: OpenedFile) -> OpenedFile {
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

    /// The file that an earlier process has opened for the current system call.
    pub(crate) fn replayed_open(&self) -> Option<OpenedFile> {
        let (id, created) = SystemCall::current()?.prior_effects(|earlier| earlier.file.take())?;
        let attr = self.file(FileHandle(id)).ok()?.inode.state().effective();
        Some(OpenedFile { handle: FileHandle(id), attr, created })
    }

    /// Opens an existing file. The returned attributes are current (close-to-open consistency).
    pub async fn open(&self, inode: InodeId, flags: OpenFlags) -> Result<OpenedFile> {
        self.open_at(inode, flags, false).await
    }

    /// Opens a file for writes at its end only ([`Self::append`]).
    pub async fn open_to_append(&self, inode: InodeId) -> Result<OpenedFile> {
        let flags = OpenFlags { write: true, ..OpenFlags::default() };
        self.open_at(inode, flags, true).await
    }

    async fn open_at(&self, inode: InodeId, flags: OpenFlags, append: bool) -> Result<OpenedFile> {
        match self.replayed_open() {
            Some(file) => Ok(file),
            None => {
                let file = self.open_now(inode, flags, append).await?;
                // A file that the mount opens for itself gets no record, because the kernel would
                // never close it at the next server.
                Ok(if SystemCall::current().is_some() { self.save_file(file) } else { file })
            }
        }
    }

    async fn open_now(&self, inode: InodeId, flags: OpenFlags, append: bool) -> Result<OpenedFile> {
        let reads = !flags.write && !flags.truncate;
        let OpenFlags { write, truncate, exclusive: _ } = flags;
        // An earlier close may still be returning the claim to the end.
        let ending = append.then(|| self.shared.end_claim_lock(inode));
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
                    Some(Claim::of_open(epoch, opened.has_other_writers))
                }
                _ => None,
            };
            let file = self.opened(reply, epoch, flags)?;
            if let Some(inode) = self.shared.inode(inode) {
                let mut state = inode.state();
                state.end_claim = claim.or(state.end_claim.take());
            }
            return Ok(file);
        };
        // O_TRUNC of a file that this client writes: its earlier writes are sent first.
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

    /// Registers an open file for the reply to an open or a create in the session of `epoch`.
    pub(crate) fn opened(
        &self,
        reply: OpReply,
        epoch: u64,
        flags: OpenFlags,
    ) -> Result<OpenedFile> {
        self.opened_as(self.shared.new_file(flags.write), reply, epoch)
    }

    /// Like [`Self::opened`], under a given handle.
    pub(crate) fn opened_as(
        &self,
        file: FileHandle,
        reply: OpReply,
        epoch: u64,
    ) -> Result<OpenedFile> {
        let OpReply::Opened(opened) = reply else {
            return Err(ClientError::Metadata("no handle in the reply".into()));
        };
        let inode = self.attach(&opened.attr, opened.lineage);
        // If the handle can't be installed (a malformed grant), it ends with the session.
        inode.install(&opened, epoch).inspect_err(|_| self.detach(&inode))?;
        // Only a writer's close commits, so only a writer may defer attribute changes.
        inode.state().is_new |= opened.created && file.writes();
        let remote = SessionHandle { handle: opened.handle, epoch, write: file.writes() };
        let (handle, attr) = self.register_file(file, inode, Phase::Handle(remote));
        Ok(OpenedFile { handle, attr, created: opened.created })
    }

    /// Adds an open file to the tables. Returns its handle and its attributes.
    pub(crate) fn register_file(
        &self,
        file: FileHandle,
        inode: Arc<OpenInode>,
        phase: Phase,
    ) -> (FileHandle, Attr) {
        let (id, write) = (file.0, file.writes());
        let (attr, failures) = {
            let mut state = inode.state();
            state.phases.insert(id, phase);
            (state.effective(), state.failures)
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

    /// The open inode of this lineage, with one more open counted. Creates it if there is none.
    pub(crate) fn attach(&self, attr: &Attr, lineage: Lineage) -> Arc<OpenInode> {
        let mut inodes = self.shared.inodes();
        let same = |i: &&Arc<OpenInode>, lineage: Lineage| {
            let state = i.state();
            state.lineage == lineage && !state.stale
        };
        let inode = match inodes.get(&attr.inode).filter(|i| same(i, lineage)) {
            Some(inode) => Arc::clone(inode),
            None => {
                let number = self.shared.new_number();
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
        let old = state.effective();
        let changed = old.etag != attr.etag || old.mtime != attr.mtime;
        let freed = if changed { state.blocks.clear() } else { 0 };
        drop(state);
        self.shared.read_budget.give(freed as usize);
        inode
    }

    /// Undoes an [`Self::attach`]. After the last open, the inode leaves the table.
    pub(crate) fn detach(&self, inode: &Arc<OpenInode>) {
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
        unless_aborted(file.inode.read(&file.detector, offset, len)).await
    }

    /// The open file, if it is open for writing and has no unreported failed write.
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
    ) -> Result<Option<Unsent>> {
        self.file_to_write(handle)?.inode.try_write(offset, data)
    }

    /// Writes `data` at `offset`. Returns when the data is in the buffer. If it can't be sent, the
    /// next [`Self::fsync`] or [`Self::flush`] returns the error.
    pub async fn write(&self, handle: FileHandle, offset: u64, data: &[u8]) -> Result<()> {
        self.file_to_write(handle)?.inode.write(offset, data).await
    }

    /// Whether the file has a set-user-ID or set-group-ID bit that a write by a process without
    /// CAP_FSETID must remove ([`without_privileges`]).
    pub fn has_privileges(&self, handle: FileHandle) -> Result<bool> {
        let mode = self.file(handle)?.inode.state().mode();
        Ok(without_privileges(mode) != mode)
    }

    /// Removes the set-user-ID and set-group-ID bits from the file of `attr`. Returns the new
    /// attributes.
    pub async fn end_privileges(&self, attr: Attr) -> Result<Attr> {
        let mode = without_privileges(attr.mode);
        if mode == attr.mode {
            return Ok(attr);
        }
        self.setattr(attr.inode, SetAttr { mode: Some(mode), ..SetAttr::default() }).await
    }

    /// Closes a descriptor: waits until everything written is acknowledged and committed, or is in
    /// the queue. The next open on any client sees it. The handle can still be used (dup'd
    /// descriptors, mmap).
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
        if committed.is_ok() && file.inode.state().inline_batch.is_some() {
            // The close of another descriptor may have queued the inline data meanwhile.
            committed = file.inode.sync_inline_data().await;
        }
        // An interrupted fsync must not take the failure, because its caller would never see it.
        if file.peek_failure().is_err() {
            begin_effect()?;
            file.take_failure()?;
        }
        committed?;
        // `sync FILE` opens the file for reading. The reply to such an open doesn't say whether the
        // file is write-through.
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
        // Even committed data of a job may be lost with its node (R91). So if there is nothing to
        // commit, a query checks that the file still exists.
        let must_ask = {
            let state = file.inode.state();
            state.known().in_job && !state.uncommitted()
        };
        file.inode.commit().await?;
        if must_ask {
            file.inode.shared.cluster.query(Query::GetAttr(file.inode.id)).await?;
        }
        // After a failed write the file is not flushed early, because it would replace a good
        // object.
        file.peek_failure()?;
        file.inode.flush_if_write_through().await
    }

    /// Closes a handle, after its last descriptor. Returns an error that no fsync has reported.
    #[boxed]
    pub async fn release(&self, handle: FileHandle) -> Result<()> {
        let file = self.shared.files().remove(&handle.0).ok_or(ClientError::BadHandle)?;
        let inode = &file.inode;
        if !inode.queue_inline_data(true).await.unwrap_or(false) && inode.state().can_inline() {
            // Getting a handle tells the metadata plane that no inline data follows, so that it
            // flushes the file.
            let _ = inode.take_handles(self.shared.cluster.deadline()).await;
        }
        inode.drain().await;
        if inode.state().end_claim.is_some()
            && let Err(e) = inode.return_end().await
        {
            tracing::debug!(inode = inode.id.0, error = %e, "the claim to the file's end ends with the handle");
        }
        let must_flush = file.write && {
            let state = inode.state();
            state.is_write_through && state.flush_requested_at != Some(state.changes)
        };
        let stored = if must_flush { Self::sync_file(&file).await } else { Ok(()) };
        let mut committed = Ok(());
        if self.shared.locks.has_file(inode.id, file.id) {
            // The next owner of the lock must see what was written under it.
            committed = inode.commit().await;
            self.release_locks(&file).await;
        }
        let result = match committed {
            Ok(()) => self.release_handle(&file).await,
            Err(e) => Err(e),
        };
        self.shared.end_phase(&file);
        self.detach(inode);
        let made_in = {
            let mut state = inode.state();
            let is_done = !state.phases.values().any(Phase::is_local);
            state.made_in.take_if(|_| is_done)
        };
        if let Some(dir) = made_in {
            self.shared.cluster.queue().core.needs_no_handle(dir, inode.id);
        }
        file.take_failure()?;
        result.and(stored)
    }

    /// Sends the commit that is still due, and releases the file's handle at the metadata plane.
    async fn release_handle(&self, file: &OpenFile) -> Result<()> {
        let (inode, deadline) = (&file.inode, self.shared.cluster.deadline());
        if matches!(inode.state().phases.get(&file.id), Some(Phase::Leased(_))) {
            // An open lease is only for reading, so there is nothing to commit.
            return Ok(());
        }
        let _guard = lock_until(&inode.committing, deadline).await?;
        let phase = loop {
            inode.commit_locked(deadline).await?;
            // Commits until no deferred attribute change is left. After the last close no commit
            // would include it.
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
        // The cached size may be old, so the metadata plane decides. It must know this client's
        // earlier writes first.
        file.inode.drain().await;
        if file.inode.state().uncommitted() {
            file.inode.commit().await?;
        }
        let extend = Op::Extend { inode: file.inode.id, size: end };
        let _own = file.inode.own_extension(end);
        if let (OpReply::Attr(attr), _) = self.shared.cluster.mutate(extend, None).await? {
            file.inode.state().update_attr(&attr);
        }
        Ok(())
    }
}

/// The error for an open of something that is not a file.
pub(crate) fn not_a_file(kind: FileKind) -> Option<FsError> {
    match kind {
        FileKind::File => None,
        FileKind::Directory => Some(FsError::IsDirectory),
        FileKind::Symlink => Some(FsError::Invalid("a symbolic link".into())),
        FileKind::HardLink => Some(FsError::Stale),
        _ => Some(FsError::Invalid("a special file".into())),
    }
}
