//! Handles inodes that other clients have changed or removed while the kernel still uses them.

use crate::shim::Shared;
use ebb_client::{
    Attr, ClientError, FileKind, InodeId, OpenFlags, OpenedFile, Result, SetAttr, Time, TimeChange,
};
use std::collections::HashMap;
use std::sync::{MutexGuard, PoisonError};
use std::time::SystemTime;

/// Limit of recorded threads whose writes were refused.
const REFUSED_MAX: usize = 10_000;

/// Whether the error means that the inode no longer exists.
fn is_gone(e: &ClientError) -> bool {
    matches!(e.errno(), libc::ESTALE | libc::ENOENT)
}

impl Shared {
    /// Opens a file.
    pub(crate) async fn open(
        &self,
        inode: InodeId,
        thread: u32,
        flags: OpenFlags,
        append: bool,
    ) -> Result<OpenedFile> {
        if flags.write || flags.truncate {
            self.refuse_once(inode, thread).await?;
        }
        match append && flags.write && !flags.truncate {
            true => self.fs.open_to_append(inode).await,
            false => self.fs.open(inode, flags).await,
        }
    }

    /// Handles truncate(2), which finds the file by its path, like an open.
    pub(crate) async fn truncate(&self, inode: InodeId, thread: u32, set: SetAttr) -> Result<Attr> {
        self.refuse_once(inode, thread).await?;
        self.fs.setattr(inode, set).await
    }

    /// Refuses to write to a file without a name, because the data would be lost (docs/PROTOCOL.md,
    /// R72). The kernel may have found the file by a name that another client has just removed.
    /// After ESTALE it looks up the whole path again. If the same thread then asks for the same
    /// file once more, it uses a descriptor (`/proc/self/fd`), and the write is allowed.
    async fn refuse_once(&self, inode: InodeId, thread: u32) -> Result<()> {
        let is_again = self.refused().remove(&thread) == Some(inode);
        if is_again || self.fs.getattr(inode).await?.nlink > 0 {
            return Ok(());
        }
        let mut refused = self.refused();
        if refused.len() >= REFUSED_MAX {
            refused.clear();
        }
        refused.insert(thread, inode);
        Err(ClientError::Stale)
    }

    fn refused(&self) -> MutexGuard<'_, HashMap<u32, InodeId>> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The last attributes, if the error is about a removed directory that a process still has
    /// open. One that is only out of reach must not look empty: a backup of it would be empty, too.
    pub(crate) async fn removed(&self, inode: InodeId, e: &ClientError) -> Option<Attr> {
        let last = self.nodes.removed(inode).filter(|_| is_gone(e))?;
        self.fs.is_in_reach(inode, last.volume).await.ok()?.then_some(last)
    }

    /// The attributes in `found`, or for a removed directory that is still open, the last ones and
    /// `set`.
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
