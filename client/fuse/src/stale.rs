//! Handles inodes that other clients have changed or removed while the kernel still uses them.

use crate::nodes::file_node;
use crate::shim::Shared;
use ebb_client::{
    Attr, ClientError, FileKind, InodeId, OpenFlags, OpenedFile, Result, SetAttr, Time, TimeChange,
};
use std::collections::HashMap;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::SystemTime;

/// Limit of recorded threads whose calls were refused.
const REFUSED_MAX: usize = 10_000;

/// Whether the error means that the inode no longer exists.
fn is_gone(e: &ClientError) -> bool {
    matches!(e.errno(), libc::ESTALE | libc::ENOENT)
}

impl Shared {
    /// From now on the kernel drops the pages of open files that other clients change (R153).
    pub(crate) fn drop_old_pages(self: &Arc<Self>) {
        // The file system outlives the mount, and must not keep its device open.
        let mount = Arc::downgrade(self);
        self.fs.on_changed_bytes(Box::new(move |inode, end| {
            let mount = mount.upgrade();
            Box::pin(async move {
                let Some(mount) = mount else { return };
                mount.models.stop(inode).await;
                if let Some((attr, last)) = end {
                    mount.store_last_byte(&attr, last).await;
                }
                mount.kernel.forget_pages(inode).await;
            })
        }));
    }

    /// Opens a file. If the node has the pages of an object that was replaced, the open is refused
    /// once (R134).
    pub(crate) async fn open(
        &self,
        node: u64,
        thread: u32,
        flags: OpenFlags,
        append: bool,
    ) -> Result<OpenedFile> {
        let inode = InodeId::of_number(node);
        let is_again = self.was_refused(inode, thread);
        if (flags.write || flags.truncate) && !is_again {
            self.check_named(inode, thread).await?;
        }
        let file = match append && flags.write && !flags.truncate {
            true => self.fs.open_to_append(inode).await?,
            false => self.fs.open(inode, flags).await?,
        };
        if is_again || node == file_node(&file.attr) {
            return Ok(file);
        }
        self.release_unless(false, inode, file.handle).await;
        Err(self.refuse_once(inode, thread))
    }

    /// Handles truncate(2), which finds the file by its path, like an open.
    pub(crate) async fn truncate(&self, inode: InodeId, thread: u32, set: SetAttr) -> Result<Attr> {
        if !self.was_refused(inode, thread) {
            self.check_named(inode, thread).await?;
        }
        self.fs.setattr(inode, set).await
    }

    /// Refuses to write to a file without a name, because the data would be lost
    /// (docs/change/PROTOCOL.md, R72). The kernel may have found the file by a name that another
    /// client has just removed.
    async fn check_named(&self, inode: InodeId, thread: u32) -> Result<()> {
        match self.fs.getattr(inode).await?.nlink {
            0 => Err(self.refuse_once(inode, thread)),
            _ => Ok(()),
        }
    }

    /// After this error the kernel looks up the whole path again. If the same thread then asks for
    /// the same node once more, it uses a descriptor (`/proc/self/fd`), and the call is allowed.
    fn refuse_once(&self, inode: InodeId, thread: u32) -> ClientError {
        let mut refused = self.refused();
        if refused.len() >= REFUSED_MAX {
            refused.clear();
        }
        refused.insert(thread, inode);
        ClientError::Stale
    }

    /// Whether the last call of a thread was refused for this file.
    fn was_refused(&self, inode: InodeId, thread: u32) -> bool {
        self.refused().remove(&thread) == Some(inode)
    }

    fn refused(&self) -> MutexGuard<'_, HashMap<u32, InodeId>> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The last attributes of a directory, if the error means that it was removed while a process
    /// has it open. `None` if the client has only lost access to it. Such a directory must not
    /// appear empty, because a backup of it would be empty, too.
    pub(crate) async fn removed(&self, inode: InodeId, e: &ClientError) -> Option<Attr> {
        let last = self.nodes.removed(inode).filter(|_| is_gone(e))?;
        self.fs.is_in_reach(inode, last.volume).await.ok()?.then_some(last)
    }

    /// Passes `found` on. For a removed directory that is still open, returns its last attributes
    /// with `set` applied.
    pub(crate) async fn or_removed(
        &self,
        inode: InodeId,
        found: Result<Attr>,
        set: &SetAttr,
    ) -> Result<Attr> {
        match found {
            Err(e) if let Some(mut last) = self.removed(inode, &e).await => {
                change(&mut last, set);
                Ok(last)
            }
            found => found,
        }
    }
}

fn change(a: &mut Attr, set: &SetAttr) {
    if *set == SetAttr::default() {
        return;
    }
    let now =
        SystemTime::UNIX_EPOCH.elapsed().map_or(a.ctime, |since| Time(since.as_nanos() as i64));
    let at = |t: TimeChange| match t {
        TimeChange::Now => now,
        TimeChange::At(t) => t,
    };
    a.mode = set.mode_over(a.mode, FileKind::Directory);
    (a.uid, a.gid) = (set.uid.unwrap_or(a.uid), set.gid.unwrap_or(a.gid));
    (a.atime, a.mtime) = (set.atime.map_or(a.atime, at), set.mtime.map_or(a.mtime, at));
    a.ctime = now.max(Time(a.ctime.0.saturating_add(1)));
}
