//! Replies to the kernel, and records of them ([`crate::known`], [`crate::kernel_cache`]).

use crate::convert::{attr, errno};
use crate::shim::Shared;
use ebb_client::{Attr, ClientError, FileKind, InodeId, OpenedFile, Result};
use fuser::{FopenFlags, Generation, ReplyAttr, ReplyCreate, ReplyEmpty, ReplyEntry};
use std::time::Duration;

/// Inode ids are never reused, so the kernel needs no generation.
pub(crate) const NEVER_REUSED: Generation = Generation(0);

impl Shared {
    /// Records a directory's parent, for the `..` of listings.
    pub(crate) fn note_parent(&self, found: &Result<Attr>, parent: InodeId, name: &[u8]) {
        if let Ok(a) = found
            && a.kind == FileKind::Directory
        {
            self.known.found(a.inode, parent, name);
        }
    }

    /// The kernel has only one name for a directory. If another client has moved the directory, the
    /// kernel refuses its new name during a rename (ESTALE). So it drops the old name first.
    pub(crate) async fn drop_former(&self, found: &Result<Attr>, parent: InodeId) {
        if let Ok(a) = found
            && a.kind == FileKind::Directory
            && let Some((dir, name)) = self.known.former(a.inode, parent)
        {
            self.kernel.drop_name(dir, name).await;
        }
    }

    /// Replies with an inode that was looked up or created by a name.
    pub(crate) fn entry(
        &self,
        what: &str,
        (dir, name): (InodeId, &[u8]),
        result: Result<Attr>,
        reply: ReplyEntry,
    ) {
        match result {
            Ok(a) => {
                self.known.record(&a);
                let sending = self.kernel.begin_reply(&a);
                let name_ttl = sending.name_ttl(dir, name, a.inode);
                reply.entry_with_ttls(&sending.ttl, &name_ttl, &attr(&a), NEVER_REUSED);
                self.kernel.end_reply(sending, a.inode);
            }
            Err(e) => reply.error(errno(what, &e)),
        }
    }

    pub(crate) fn attributes(&self, what: &str, result: Result<Attr>, reply: ReplyAttr) {
        match result {
            Ok(a) => {
                self.known.record(&a);
                let sending = self.kernel.begin_reply(&a);
                reply.attr(&sending.ttl, &attr(&a));
                self.kernel.end_reply(sending, a.inode);
            }
            Err(e) => reply.error(errno(what, &e)),
        }
    }

    /// Replies with a new file. `name` is `None` for a file without a name.
    pub(crate) fn created(
        &self,
        what: &str,
        name: Option<(InodeId, &[u8])>,
        file: Result<OpenedFile>,
        (write, caches): (bool, FopenFlags),
        reply: ReplyCreate,
    ) {
        match file {
            Ok(file) => {
                let caches = caches | self.at_open(&file.attr, write);
                self.known.record(&file.attr);
                let handle = fuser::FileHandle(file.handle.0);
                let sending = self.kernel.begin_reply(&file.attr);
                // The reply has one lifetime, for the name and the attributes.
                let mut ttl = Duration::ZERO;
                if let Some((dir, name)) = name.filter(|_| !sending.ttl.is_zero()) {
                    ttl = sending.ttl.min(sending.name_ttl(dir, name, file.attr.inode));
                }
                reply.created(&ttl, &attr(&file.attr), NEVER_REUSED, handle, caches);
                self.kernel.end_reply(sending, file.attr.inode);
            }
            Err(e) => reply.error(errno(what, &e)),
        }
    }

    /// Completes an open. If the open truncated the file for a user without the right to keep them,
    /// also removes the set-user-ID and set-group-ID bits.
    pub(crate) async fn opened(
        &self,
        file: Result<OpenedFile>,
        ends_privileges: bool,
    ) -> Result<OpenedFile> {
        let mut file = file?;
        if !ends_privileges || file.created {
            return Ok(file);
        }
        let mode = file.attr.mode;
        match self.fs.end_privileges(file.attr).await {
            Ok(attr) => file.attr = attr,
            Err(e) => {
                // The caller gets this error, and no handle. An error of the release doesn't
                // matter.
                let _ = self.fs.release(file.handle).await;
                return Err(e);
            }
        }
        if file.attr.mode != mode {
            self.kernel.forget(file.attr.inode);
        }
        Ok(file)
    }

    /// Whether the kernel may keep its pages of an opened file. Old attributes are dropped.
    pub(crate) fn at_open(&self, a: &Attr, write: bool) -> FopenFlags {
        let at = self.known.opened(a, write);
        if at.attributes_old {
            self.kernel.forget(a.inode);
        }
        if at.keep_cache { FopenFlags::FOPEN_KEEP_CACHE } else { FopenFlags::empty() }
    }
}

/// The attributes, if the inode has not been removed.
pub(crate) fn with_a_name(a: Attr) -> Result<Attr> {
    if a.nlink == 0 { Err(ClientError::Stale) } else { Ok(a) }
}

pub(crate) fn empty(what: &str, result: Result<()>, reply: ReplyEmpty) {
    match result {
        Ok(()) => reply.ok(),
        Err(e) => reply.error(errno(what, &e)),
    }
}
