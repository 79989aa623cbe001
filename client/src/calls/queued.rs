//! Changes in delegated directories. The client decides such a change locally, and queues it for a
//! later batch instead of sending a request (docs/change/PROTOCOL.md, R143). Each function returns
//! `None` or `false` if its change needs a request after all.

use crate::Result;
use crate::calls::fs::FileSystem;
use crate::connection::queue::Core;
use crate::delegated::{Decided, New, Now};
use crate::journal::call::{begin_effect, replayed_inode};
use crate::open::file::{OpenFlags, OpenedFile, Owner};
use crate::open::phase::Phase;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::{Attr, FileKind, SetAttr};

impl FileSystem {
    /// Runs `decide`, which tries to queue a change of a name in the directory `dir`. May ask the
    /// leader for the directory's delegation first. `None`: the change needs a request.
    pub(crate) async fn queue_change_in_dir(
        &self,
        dir: InodeId,
        mut decide: impl FnMut(&mut Core, Now) -> Decided,
    ) -> Result<Option<Attr>> {
        let cluster = &self.shared.cluster;
        cluster.request_delegation(|core, now| core.before_change(dir, now)).await?;
        let decide = |core: &mut Core, now| match core.holds(dir) && begin_effect().is_ok() {
            true => decide(core, now),
            false => Decided::Ask,
        };
        cluster.decide(dir, decide).await
    }

    fn queues_changes(&self) -> bool {
        self.shared.cluster.config.queues_changes
    }

    /// Creates a directory or a symbolic link in a delegated directory, without a request. `None`:
    /// the caller must send a request.
    pub(crate) async fn queue_mkdir_or_symlink(
        &self,
        parent: InodeId,
        name: &[u8],
        new: New<'_>,
    ) -> Result<Option<Attr>> {
        match replayed_inode() {
            Some(inode) => self.shared.getattr(inode).await.map(Some),
            None if !self.queues_changes() => Ok(None),
            None => {
                self.queue_change_in_dir(parent, |core, now| core.make(parent, name, new, now))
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
        owner: Owner,
    ) -> Result<Option<OpenedFile>> {
        if let Some(inode) = replayed_inode() {
            let flags = OpenFlags { write: true, ..OpenFlags::default() };
            let file = Box::pin(self.open(inode, flags)).await?;
            return Ok(Some(OpenedFile { created: true, ..file }));
        } else if !self.queues_changes() {
            return Ok(None);
        }
        let Owner { uid, gid } = owner;
        let (new, mut file) =
            (New { kind: FileKind::File, mode, uid, gid, inline_data: None }, None);
        let made = self.queue_change_in_dir(parent, |core, now| {
            let decided = core.make(parent, name, new, now);
            // The open file is registered under the queue's lock. Otherwise the directory's
            // delegation could be returned before the file is known to need a handle.
            if let Decided::Made(attr) = &decided {
                let inode = self.attach_open_inode(attr, attr.lineage);
                {
                    let mut state = inode.state();
                    (state.created_in_delegated_dir, state.is_new) = (Some(parent), true);
                    state.buffer.disable_early_first_write();
                }
                let phase = Phase::Queued { awaits_inline_data: true };
                let (handle, attr) = self.register_file(self.shared.new_file(true), inode, phase);
                file = Some(OpenedFile { handle, attr, created: true });
            }
            decided
        });
        made.await?;
        Ok(file.map(|file| self.journal_open_file(file)))
    }

    /// Removes an entry of a delegated directory without a request: an empty directory if `is_dir`,
    /// otherwise any other inode. `false`: the caller must send a request.
    pub(crate) async fn queue_removal(
        &self,
        parent: InodeId,
        name: &[u8],
        is_dir: bool,
    ) -> Result<bool> {
        let is_open = |inode| self.shared.inode(inode).is_some();
        let remove = |core: &mut Core, now| core.remove(parent, name, is_dir, is_open, now);
        Ok(replayed_inode().is_some()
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
        let decide = |core: &mut Core, now: Now| {
            // A new file may still count as open here, because the kernel reports its last close
            // only after close(2) has returned. Such a file can still take a queued change, as long
            // as it has no handle and nothing to commit.
            let open = self.shared.inode(inode);
            let state = open.as_ref().map(|open| open.state());
            let is_busy = state.as_ref().is_some_and(|s| !s.is_only_local() || s.can_defer_attrs());
            if is_busy || core.attr(inode, now.instant).is_none() || begin_effect().is_err() {
                return Decided::Ask;
            }
            let decided = core.set(inode, set, now);
            if let (Decided::Made(attr), Some(mut state)) = (&decided, state) {
                state.queued(attr);
            }
            decided
        };
        self.shared.cluster.decide(inode, decide).await
    }

    /// Makes all queued changes of names and attributes durable. Doesn't wait for writes to open
    /// files.
    pub async fn sync_names(&self) -> Result<()> {
        self.shared.cluster.sync_queue(self.shared.cluster.deadline()).await
    }

    /// Handles the fsync of a directory: like [`Self::sync_names`], but also fails if queued
    /// changes in `dir` were lost earlier.
    pub async fn sync_dir(&self, dir: InodeId) -> Result<()> {
        self.shared.cluster.queue().report_loss_in(dir);
        self.sync_names().await
    }

    /// Stops queueing changes in delegated directories: from now on each change is sent as a
    /// request. Call this before the final sync if other calls may still run.
    pub fn stop_queueing(&self) {
        self.shared.cluster.queue().is_stopping = true;
    }

    /// Number of directories in which this client may make changes without a request.
    pub fn delegated_directories(&self) -> usize {
        self.shared.cluster.queue().core.count()
    }

    /// Whether this client may make changes in a directory without a request.
    pub fn is_delegated(&self, dir: InodeId) -> bool {
        self.shared.cluster.queue().core.holds(dir)
    }
}
