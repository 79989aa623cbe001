//! Builds the replies that give the kernel an inode or an open file, and records what the kernel
//! caches from them ([`crate::versions`], [`crate::kernel_cache`]).

use crate::connection::Reply;
use crate::convert::{fopen_reply_flags, parse_open_flags};
use crate::kernel::{FuseEntryOut, ReplyBody, open};
use crate::open_files::KernelOpen;
use crate::processes::is_thread_visible;
use crate::shim::MountState;
use ebb_client::{Attr, ClientError, FileHandle, FileKind, InodeId, OpenResult, Result};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

impl MountState {
    /// Records that the kernel is about to get the inode `a` under `name` in the directory with the
    /// FUSE node id `parent`. Returns the node id for the reply.
    pub(crate) fn record_lookup(&self, a: &Attr, parent: u64, name: &[u8]) -> u64 {
        let node = match name {
            b"." => parent,
            b".." => self.fuse_nodes.node_ids_of(a.inode).pop().unwrap_or(a.inode.to_st_ino()),
            _ if a.kind == FileKind::Directory => {
                self.fuse_nodes.node_id_for_lookup(a.inode, parent)
            }
            _ => self.file_nodes.current_node(a),
        };
        self.record_attrs_sent_to_kernel(a);
        node
    }

    fn record_attrs_sent_to_kernel(&self, a: &Attr) {
        if a.kind == FileKind::Directory {
            self.fuse_nodes.record_dir_attr(a)
        } else {
            self.kernel_file_versions.record_sent_attrs(a);
            self.kernel_cache.open_files.record_sent_size(self.file_nodes.current_node(a), a.size);
        }
    }

    /// Replies to a request that has looked up or created `name` in the directory with the FUSE
    /// node id `parent`. `request_name` names the request in the log.
    pub(crate) fn reply_with_entry(
        &self,
        request_name: &str,
        parent: u64,
        name: &[u8],
        result: Result<Attr>,
        reply: Reply,
    ) {
        match result {
            Ok(a) => {
                let fuse_node_id = self.record_lookup(&a, parent, name);
                reply.record_name(fuse_node_id, name);
                let sending =
                    self.kernel_cache.block_invalidations_and_get_attr_ttl(fuse_node_id, &a);
                let dentry_ttl =
                    sending.dentry_ttl(self.fuse_nodes.inode_of(parent), name, a.inode);
                reply.try_send_ok(&ReplyBody::default().put_entry_out(&FuseEntryOut {
                    fuse_node_id,
                    attr: &a,
                    dentry_ttl,
                    attr_ttl: sending.attr_ttl,
                }));
                self.kernel_cache.unblock_invalidations_after_reply(sending, a.inode);
            }
            Err(e) => reply.log_and_send_error(request_name, &e),
        }
    }

    pub(crate) fn reply_with_attrs(
        &self,
        request_name: &str,
        node: u64,
        result: Result<Attr>,
        reply: Reply,
    ) {
        match result.and_then(|a| self.check_frozen_node(node, a)) {
            Ok(a) => {
                self.record_attrs_sent_to_kernel(&a);
                let sending = self.kernel_cache.block_invalidations_and_get_attr_ttl(node, &a);
                reply.try_send_ok(&ReplyBody::from_attr(&a, sending.attr_ttl));
                self.kernel_cache.unblock_invalidations_after_reply(sending, a.inode);
            }
            Err(e) => reply.log_and_send_error(request_name, &e),
        }
    }

    /// Replies to CREATE or TMPFILE with the new file, which `thread` has opened with `flags`.
    /// `name` is `None` for O_TMPFILE.
    pub(crate) async fn reply_with_created_file(
        self: &Arc<Self>,
        request_name: &str,
        name: Option<(InodeId, &[u8])>,
        file: Result<OpenResult>,
        flags: i32,
        thread: u32,
        reply: Reply,
    ) {
        let mut file = match file {
            Ok(file) => file,
            Err(e) => return reply.log_and_send_error(request_name, &e),
        };
        if !file.created {
            self.prepare_kernel_for_size(&mut file.attr).await;
        }
        let node = self.admit_created_file(&file);
        name.inspect(|(_, name)| reply.record_name(node, name));
        let fopen_flags =
            self.prepare_kernel_cache_for_open(&file, node, true, flags, thread).await;
        let OpenResult { handle, attr, .. } = file;
        self.record_attrs_sent_to_kernel(&attr);
        let is_reply_accepted = {
            let sending = self.kernel_cache.block_invalidations_and_get_attr_ttl(node, &attr);
            let mut ttl = Duration::ZERO;
            if let Some((dir, name)) = name.filter(|_| !sending.attr_ttl.is_zero()) {
                ttl = sending.attr_ttl.min(sending.dentry_ttl(dir, name, attr.inode));
            }
            let entry =
                FuseEntryOut { fuse_node_id: node, attr: &attr, dentry_ttl: ttl, attr_ttl: ttl };
            let is_reply_accepted = reply.try_send_ok(
                &ReplyBody::default().put_entry_out(&entry).put_open_out(handle.0, fopen_flags),
            );
            self.kernel_cache.unblock_invalidations_after_reply(sending, attr.inode);
            is_reply_accepted
        };
        self.close_file_if_reply_rejected(is_reply_accepted, node, handle).await;
    }

    /// Closes a newly opened file if the kernel did not accept the reply to the open
    /// (`!is_reply_accepted`), for example after a signal. The kernel would never release that
    /// file.
    pub(crate) async fn close_file_if_reply_rejected(
        &self,
        is_reply_accepted: bool,
        node: u64,
        file: FileHandle,
    ) {
        if !is_reply_accepted {
            // Ignore an error from closing the file: no program has written through this handle, so
            // no data can be lost.
            let _ = self.close_file(node, file).await;
        }
    }

    /// Ends the kernel's open `file` of the FUSE node `node`.
    pub(crate) async fn close_file(&self, node: u64, file: FileHandle) -> Result<()> {
        let inode = InodeId::from_st_ino(node);
        // After a takeover, an open without a reply may be recorded under another node.
        let node = self.file_nodes.node_of(inode, file).unwrap_or(node);
        if let Some(size) = self.kernel_cache.open_files.record_close(node, file) {
            self.kernel_file_versions.record_size(inode, size);
        }
        self.preloader.record_close(inode, file).await;
        if let Some(backing_id) = self.file_nodes.close(inode, file) {
            Box::pin(self.backing_ids.close(Some(backing_id))).await;
        }
        self.fs.release(file).await
    }

    /// Clears the set-user-ID and set-group-ID bits of a file that was just opened, if
    /// `clears_setid_bits` is set. The kernel asks for that when an unprivileged user opens an
    /// existing file with O_TRUNC. Returns the open's result with the updated attributes.
    pub(crate) async fn clear_setid_bits_after_open(
        &self,
        file: Result<OpenResult>,
        clears_setid_bits: bool,
    ) -> Result<OpenResult> {
        let mut file = file?;
        if !clears_setid_bits || file.created {
            return Ok(file);
        }
        let (inode, mode) = (file.attr.inode, file.attr.mode);
        match self.fs.clear_setid_bits(file.attr).await {
            Ok(attr) => file.attr = attr,
            Err(e) => {
                // The open fails, so close the handle again. Ignore an error from closing: the
                // caller gets `e`, and never sees the handle.
                self.file_nodes.close(inode, file.handle);
                let _ = self.fs.release(file.handle).await;
                return Err(e);
            }
        }
        if file.attr.mode != mode {
            self.kernel_cache.invalidate_attrs(file.attr.inode);
        }
        Ok(file)
    }

    /// Computes the FOPEN flags for the reply to an open: whether the kernel bypasses its page
    /// cache, and whether it may keep the file's cached pages. Also invalidates the kernel's
    /// attributes if they are outdated.
    ///
    /// `node` is the FUSE node id that the kernel opens. With `is_create`, the reply also has the
    /// file's attributes.
    pub(crate) async fn prepare_kernel_cache_for_open(
        &self,
        opened: &OpenResult,
        node: u64,
        is_create: bool,
        flags: i32,
        thread: u32,
    ) -> u32 {
        let (a, file, write) = (&opened.attr, opened.handle, parse_open_flags(flags).write);
        if self.file_nodes.is_active() {
            self.kernel_file_versions.record_node(node);
        }
        let cache_state = self.kernel_file_versions.record_open(a, Some(file), write);
        self.preloader.record_open(a, file, write, cache_state.keep_cache).await;
        if cache_state.are_attrs_outdated {
            self.kernel_cache.invalidate_attrs(a.inode);
        }
        let files = &self.kernel_cache.open_files;
        let size = if is_create { a.size } else { cache_state.size };
        let mode = flags & (libc::O_ACCMODE | libc::O_DIRECT);
        let mut reply_flags = fopen_reply_flags(flags);
        // Through the page cache, the kernel splits a write that begins inside a page, and first
        // asks for `security.capability`. The next open would drop these pages anyway. But a direct
        // write must wait for the file's readers, which is slow for unknown threads (R256).
        if opened.created
            && mode == libc::O_WRONLY
            && is_thread_visible(thread)
            && self.kernel_cache.connection.has_coherent_direct_io.load(Relaxed)
        {
            reply_flags |= open::DIRECT_IO;
        }
        let kernel_open = KernelOpen::new(flags, reply_flags & open::DIRECT_IO != 0);
        if files.record_open(node, file, kernel_open, size) {
            files.record_attr_change(node, cache_state.sent_size);
        }
        if flags & libc::O_TRUNC != 0 {
            self.finish_truncate(node, a.size).await;
        }
        if (kernel_open.may_read || !kernel_open.is_direct)
            && self.kernel_file_versions.record_page_cache_use(a.inode)
            && mode == libc::O_RDONLY
            && !is_create
            && node == self.file_nodes.current_node(a)
            && self.store_small_file(node, a, file).await
            || cache_state.keep_cache
        {
            reply_flags |= open::KEEP_CACHE;
        }
        // A truncate either finds this program running, or has begun by now. The kernel would
        // refuse its open after the fact, if the program started first.
        if kernel_open.is_exec {
            self.truncates.wait_until_ended(node).await;
        }
        // A reader's close only has to end its locks (R74).
        if !write && self.has_local_locks {
            reply_flags |= open::NOFLUSH;
        }
        reply_flags
    }
}

/// Returns the attributes, or ESTALE if the inode has no name left.
pub(crate) fn estale_if_unlinked(a: Attr) -> Result<Attr> {
    if a.nlink == 0 { Err(ClientError::Stale) } else { Ok(a) }
}
