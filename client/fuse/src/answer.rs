//! Replies to the kernel, and records of them ([`crate::versions`], [`crate::kernel_cache`]).

use crate::connection::Reply;
use crate::convert::{caches, open_flags};
use crate::kernel::{Body, Entry, open};
use crate::nodes::file_node;
use crate::shim::Shared;
use ebb_client::{Attr, ClientError, FileHandle, FileKind, InodeId, OpenedFile, Result};
use std::time::Duration;

impl Shared {
    /// Records an inode that the kernel gets under a name in the node `parent`, and returns its
    /// node.
    pub(crate) fn node_of(&self, a: &Attr, parent: u64, name: &[u8]) -> u64 {
        let node = match name {
            b"." => parent,
            b".." => self.nodes.of(a.inode).pop().unwrap_or(a.inode.number()),
            _ if a.kind == FileKind::Directory => self.nodes.look_up(a.inode, parent),
            _ => {
                self.models.found(a, InodeId::of_number(parent), name);
                file_node(a)
            }
        };
        self.record(a);
        node
    }

    fn record(&self, a: &Attr) {
        if a.kind == FileKind::Directory { self.nodes.record(a) } else { self.versions.record(a) }
    }

    /// Replies with an inode that was looked up or created by a name in a node.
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
                let node = self.node_of(&a, parent, name);
                let sending = self.kernel.begin_reply(&a);
                let name_ttl = sending.name_ttl(InodeId::of_number(parent), name, a.inode);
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

    /// Replies with a new file that was opened with `flags`. `name` is `None` for a file without a
    /// name.
    pub(crate) async fn created(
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
        let caches = self.at_open(&attr, handle, flags).await;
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
        self.release_unless(is_taken, attr.inode, handle).await;
    }

    /// Closes a file if the kernel has not taken it, because a signal has ended the open.
    pub(crate) async fn release_unless(&self, is_taken: bool, inode: InodeId, file: FileHandle) {
        if !is_taken {
            self.models.closing(inode, file).await;
            // No program has written to it, so an error doesn't matter.
            let _ = self.fs.release(file).await;
        }
    }

    /// Completes an open. With `ends_privileges`, also removes the set-user-ID and set-group-ID
    /// bits: the open has truncated the file for a user who may not keep them.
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

    /// The flags for the reply to an open with `flags`: whether the kernel uses its pages, and may
    /// keep them. Old attributes are dropped.
    pub(crate) async fn at_open(&self, a: &Attr, file: FileHandle, flags: i32) -> u32 {
        let write = open_flags(flags).write;
        let at = self.versions.opened(a, Some(file), write);
        self.models.opened(a, file, write, at.keep_cache).await;
        if at.attributes_old {
            self.kernel.forget(a.inode);
        }
        caches(flags) | if at.keep_cache { open::KEEP_CACHE } else { 0 }
    }
}

/// The attributes, if the inode has not been removed.
pub(crate) fn unless_unlinked(a: Attr) -> Result<Attr> {
    if a.nlink == 0 { Err(ClientError::Stale) } else { Ok(a) }
}
