//! Handles inodes that other clients have changed or removed while the kernel still uses them.

use crate::requests::passthrough::Reservation;
use crate::requests::state::MountState;
use crate::view::file_nodes::{FileNodes, NewOpen};
use crate::view::pages::events::{Ask, CallKind, Caller};
use ebb_client::{
    Attr, ClientError, FileKind, InodeId, OpenFlags, OpenResult, Result, SetAttr, Syscall,
    TimeChange, UnixNanos,
};
use std::sync::Arc;
use std::time::SystemTime;

/// Whether the error means that the inode no longer exists.
fn is_missing_inode_error(e: &ClientError) -> bool {
    matches!(e.errno(), libc::ESTALE | libc::ENOENT)
}

/// [`Syscall::was_begun_before_takeover`] for the call that this task serves.
pub(crate) fn was_begun_before_takeover() -> bool {
    Syscall::current().is_some_and(|call| call.was_begun_before_takeover())
}

impl MountState {
    /// Registers the callback that drops the kernel's cached pages of an open file when another
    /// client changes the file (R153).
    pub(crate) fn register_page_cache_invalidator(self: &Arc<Self>) {
        // The callback holds only a weak reference: the file system outlives the mount, and must
        // not keep /dev/fuse open.
        let mount = Arc::downgrade(self);
        self.fs.add_data_change_callback(Box::new(move |attr| {
            let mount = mount.upgrade();
            Box::pin(async move {
                let Some(mount) = mount else { return };
                let node = mount.files.current_node(&attr);
                mount.preloader.stop_preload(attr.inode).await;
                // A page fault asks for no size. So the size comes first, or a mapping that has
                // seen the file's new start would get SIGBUS at its new end.
                let call = mount.files.begin(node, CallKind::Other, Caller::default());
                call.ask(Ask::FollowSize(attr.size)).await;
                mount.files.invalidate_pages(node).await;
            })
        }));
    }

    /// Opens the file with the FUSE node id `node`. Also returns the backing id, if the open is
    /// frozen.
    ///
    /// If another writer has replaced the file's S3 object, the kernel may have pages of the old
    /// object cached under this node id. The open then fails once with ESTALE. That makes the
    /// kernel look the path up again, and get a new node id with an empty page cache (R134). So it
    /// does if the node is frozen, and can't serve the open (R276).
    pub(crate) async fn open_file(
        &self,
        node: u64,
        thread: u32,
        flags: OpenFlags,
        append: bool,
    ) -> Result<(OpenResult, Option<u32>)> {
        let inode = InodeId::from_st_ino(node);
        // A takeover forgets who repeats a call. But a begun truncate has had its reservation.
        let is_repeat = self.consume_pending_estale_retry(inode, thread)
            || flags.truncate && self.files.may_change_nodes() && was_begun_before_takeover();
        let only_reads = !flags.write && !flags.truncate;
        let _reservation =
            if only_reads { None } else { self.admit_change(node, thread, is_repeat).await? };
        let file = match append && flags.write && !flags.truncate {
            true => self.fs.open_to_append(inode).await?,
            false => self.fs.open(inode, flags).await?,
        };
        let open = NewOpen { node, handle: file.handle, only_reads, is_repeat };
        if let Ok(backing_id) = self.admit_open(open, &file.attr).await {
            return Ok((file, backing_id));
        }
        self.close_file_if_reply_rejected(false, node, file.handle).await;
        Err(self.force_relookup_with_estale(inode, thread))
    }

    /// Admits truncate(2), which names a path. Keep the result until the call has its reply.
    pub(crate) async fn admit_truncate(
        &self,
        node: u64,
        thread: u32,
    ) -> Result<Option<Reservation<'_>>> {
        let is_repeat = self.consume_pending_estale_retry(InodeId::from_st_ino(node), thread);
        self.admit_change(node, thread, is_repeat).await
    }

    /// Admits an open for writing or a truncate, before it has any effect.
    ///
    /// Fails once with ESTALE if the file has been unlinked, because data written to it would be
    /// lost (docs/change/PROTOCOL.md, R72). The kernel may have found the file by a cached name
    /// that another client has just removed. Also fails if the node can't serve a writer (R276).
    /// A call that the previous server process has admitted and begun never fails here.
    async fn admit_change(
        &self,
        node: u64,
        thread: u32,
        is_repeat: bool,
    ) -> Result<Option<Reservation<'_>>> {
        if was_begun_before_takeover() || is_repeat && !self.files.may_change_nodes() {
            return Ok(None);
        }
        let attr = self.fs.getattr(InodeId::from_st_ino(node)).await?;
        match self.reserve_node(node, is_repeat, &attr) {
            Ok(reservation) if is_repeat || attr.nlink > 0 => Ok(Some(reservation)),
            _ => Err(self.force_relookup_with_estale(attr.inode, thread)),
        }
    }

    /// Returns ESTALE, which makes the kernel look up the whole path again and retry the call.
    ///
    /// Also records `thread` and `inode`, so that a retry on the same inode doesn't fail again.
    /// Such a retry means that the program wants exactly this inode: its path names an open
    /// descriptor (`/proc/self/fd/N`).
    pub(crate) fn force_relookup_with_estale(&self, inode: InodeId, thread: u32) -> ClientError {
        self.files.record_refusal(thread, inode);
        ClientError::Stale
    }

    /// Pauses the file `found` if `thread` looks it up for the retry of a call on another file, as
    /// after a rename. The kernel wouldn't retry the call after a second refusal (R276).
    pub(crate) fn pause_if_found_for_retry(&self, found: &Attr, thread: u32) {
        if found.kind == FileKind::File
            && self.files.may_change_nodes()
            && self.files.take_refusal_if(thread, |inode| *inode != found.inode).is_some()
        {
            self.decide(found, FileNodes::pause);
        }
    }

    /// Whether this open or truncate is the kernel's retry after the mount returned ESTALE to
    /// `thread` for the same inode. Forgets that refusal.
    fn consume_pending_estale_retry(&self, inode: InodeId, thread: u32) -> bool {
        self.files.take_refusal_if(thread, |_| true) == Some(inode)
    }

    /// Returns the last known attributes of the directory `inode`, if the error `e` means that the
    /// directory was removed while a process has it open.
    ///
    /// Returns `None` if the client has only lost access to the directory. Treating such a
    /// directory as removed would show it as empty, and a backup program would then save an empty
    /// directory.
    pub(crate) async fn removed_dir_attr(&self, inode: InodeId, e: &ClientError) -> Option<Attr> {
        let last = self.fuse_nodes.removed_dir_attr(inode).filter(|_| is_missing_inode_error(e))?;
        self.fs.is_estale_from_inode_removal(inode, last.volume).await.ok()?.then_some(last)
    }

    /// Lets a getattr or setattr succeed on a directory that was removed while a process has it
    /// open. `found` is the result of the call. If `found` is the error for such a directory,
    /// returns the directory's last known attributes, with the changes in `set` applied. Otherwise
    /// returns `found` unchanged.
    pub(crate) async fn fall_back_to_removed_dir_attr(
        &self,
        inode: InodeId,
        found: Result<Attr>,
        set: &SetAttr,
    ) -> Result<Attr> {
        match found {
            Err(e) if let Some(mut last) = self.removed_dir_attr(inode, &e).await => {
                apply_setattr(&mut last, set);
                Ok(last)
            }
            found => found,
        }
    }
}

fn apply_setattr(a: &mut Attr, set: &SetAttr) {
    if *set == SetAttr::default() {
        return;
    }
    let now = SystemTime::UNIX_EPOCH
        .elapsed()
        .map_or(a.ctime, |since| UnixNanos(since.as_nanos() as i64));
    let at = |t: TimeChange| match t {
        TimeChange::Now => now,
        TimeChange::At(t) => t,
    };
    a.mode = set.mode_after_change(a.mode, FileKind::Directory);
    (a.uid, a.gid) = (set.uid.unwrap_or(a.uid), set.gid.unwrap_or(a.gid));
    (a.atime, a.mtime) = (set.atime.map_or(a.atime, at), set.mtime.map_or(a.mtime, at));
    a.ctime = now.max(UnixNanos(a.ctime.0.saturating_add(1)));
}
