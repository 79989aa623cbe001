//! Builds the replies that give the kernel an inode or an open file, and records what the kernel
//! caches from them ([`crate::versions`], [`crate::kernel_cache`]).

use crate::connection::Reply;
use crate::convert::{kernel_open_flags, open_flags};
use crate::kernel::{Body, Entry, open};
use crate::nodes::file_node;
use crate::shim::Shared;
use ebb_client::{Attr, ClientError, FileHandle, FileKind, InodeId, OpenedFile, Result};
use std::time::Duration;

impl Shared {
    /// Records that the kernel is about to get the inode `a` under `name` in the directory with the
    /// FUSE node id `parent`. Returns the node id for the reply.
    pub(crate) fn record_lookup(&self, a: &Attr, parent: u64, name: &[u8]) -> u64 {
        let node = match name {
            b"." => parent,
            b".." => self.nodes.of(a.inode).pop().unwrap_or(a.inode.number()),
            _ if a.kind == FileKind::Directory => self.nodes.look_up(a.inode, parent),
            _ => {
                self.models.record_shard_name(a, InodeId::from_st_ino(parent), name);
                file_node(a)
            }
        };
        self.record(a);
        node
    }

    fn record(&self, a: &Attr) {
        if a.kind == FileKind::Directory { self.nodes.record(a) } else { self.versions.record(a) }
    }

    /// Replies to a request that has looked up or created `name` in the directory with the FUSE
    /// node id `parent`. `what` names the request in the log.
    pub(crate) fn entry(
        &self,
        what: &str,
        parent: u64,
        name: &[u8],
        result: Result<Attr>,
        reply: Reply,
    ) {
        match result {
            Ok(a) => {
                let node = self.record_lookup(&a, parent, name);
                let sending = self.kernel.begin_reply(&a);
                let name_ttl = sending.name_ttl(InodeId::from_st_ino(parent), name, a.inode);
                reply.ok(&Body::default().entry(&Entry {
                    node,
                    attr: &a,
                    name_ttl,
                    attr_ttl: sending.ttl,
                }));
                self.kernel.end_reply(sending, a.inode);
            }
            Err(e) => reply.fail(what, &e),
        }
    }

    pub(crate) fn attributes(&self, what: &str, result: Result<Attr>, reply: Reply) {
        match result {
            Ok(a) => {
                self.record(&a);
                let sending = self.kernel.begin_reply(&a);
                reply.ok(&Body::attributes(&a, sending.ttl));
                self.kernel.end_reply(sending, a.inode);
            }
            Err(e) => reply.fail(what, &e),
        }
    }

    /// Replies to CREATE or TMPFILE with the new file, which was opened with `flags`. `name` is
    /// `None` for O_TMPFILE.
    pub(crate) async fn reply_created(
        &self,
        what: &str,
        name: Option<(InodeId, &[u8])>,
        file: Result<OpenedFile>,
        flags: i32,
        reply: Reply,
    ) {
        let OpenedFile { handle, attr, .. } = match file {
            Ok(file) => file,
            Err(e) => return reply.fail(what, &e),
        };
        let caches = self.prepare_kernel_cache_for_open(&attr, handle, flags).await;
        self.record(&attr);
        let is_taken = {
            let sending = self.kernel.begin_reply(&attr);
            let mut ttl = Duration::ZERO;
            if let Some((dir, name)) = name.filter(|_| !sending.ttl.is_zero()) {
                ttl = sending.ttl.min(sending.name_ttl(dir, name, attr.inode));
            }
            let entry = Entry { node: file_node(&attr), attr: &attr, name_ttl: ttl, attr_ttl: ttl };
            let is_taken = reply.ok(&Body::default().entry(&entry).opened(handle.0, caches));
            self.kernel.end_reply(sending, attr.inode);
            is_taken
        };
        self.release_unless_taken(is_taken, attr.inode, handle).await;
    }

    /// Closes a newly opened file if the kernel did not accept the reply to the open (`!is_taken`),
    /// for example after a signal. The kernel would never release that file.
    pub(crate) async fn release_unless_taken(
        &self,
        is_taken: bool,
        inode: InodeId,
        file: FileHandle,
    ) {
        if !is_taken {
            self.models.record_close(inode, file).await;
            // No program has written through this handle, so an error of the release doesn't
            // matter.
            let _ = self.fs.release(file).await;
        }
    }

    /// Completes an open. With `clears_setid_bits`, also removes the set-user-ID and set-group-ID
    /// bits: the open has truncated the file for a user who may not keep them.
    pub(crate) async fn opened(
        &self,
        file: Result<OpenedFile>,
        clears_setid_bits: bool,
    ) -> Result<OpenedFile> {
        let mut file = file?;
        if !clears_setid_bits || file.created {
            return Ok(file);
        }
        let mode = file.attr.mode;
        match self.fs.clear_setid_bits(file.attr).await {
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

    /// Computes the FOPEN flags for the reply to an open: whether the kernel bypasses its page
    /// cache, and whether it may keep the file's cached pages. Also invalidates the kernel's
    /// attributes if they are outdated.
    pub(crate) async fn prepare_kernel_cache_for_open(
        &self,
        a: &Attr,
        file: FileHandle,
        flags: i32,
    ) -> u32 {
        let write = open_flags(flags).write;
        let at = self.versions.opened(a, Some(file), write);
        self.models.opened(a, file, write, at.keep_cache).await;
        if at.are_attrs_outdated {
            self.kernel.forget(a.inode);
        }
        kernel_open_flags(flags) | if at.keep_cache { open::KEEP_CACHE } else { 0 }
    }
}

/// Returns the attributes, or ESTALE if the inode has no name left.
pub(crate) fn stale_if_unlinked(a: Attr) -> Result<Attr> {
    if a.nlink == 0 { Err(ClientError::Stale) } else { Ok(a) }
}
