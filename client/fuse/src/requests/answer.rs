//! Builds the replies that give the kernel an inode or an open file, and records what the kernel
//! caches from them ([`crate::view`]).

use crate::kernel::connection::Reply;
use crate::kernel::convert::{fopen_reply_flags, parse_open_flags};
use crate::kernel::processes::{finished_read_count, is_thread_visible};
use crate::kernel::{FuseEntryOut, ReplyBody, open};
use crate::requests::state::MountState;
use crate::view::pages::Pages;
use crate::view::pages::events::{Ask, CallKind, Caller, KernelOpen, SizeReply, Verdict};
use crate::view::table::{Call, caller_of};
use ebb_client::{Attr, ClientError, FileHandle, FileKind, InodeId, OpenResult, Result};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// Maximum number of times that the attributes are fetched again for one reply, if truncates
/// overtake them.
const REFETCHES_PER_REPLY_MAX: usize = 4;

/// An open(2), as far as its reply depends on it.
pub(crate) struct OpenCall {
    pub(crate) flags: i32,
    pub(crate) thread: u32,
    /// The call with which it truncates an existing file.
    pub(crate) truncate: Option<Call>,
}

impl MountState {
    /// Returns the attributes from `fetch` when the kernel may get their size, and the call to keep
    /// until the reply. If a change overtakes them meanwhile, returns newer ones.
    pub(crate) async fn fetch_attrs_for_reply(
        &self,
        reply: SizeReply,
        caller: Caller,
        fetch: impl Future<Output = Result<Attr>>,
    ) -> (Result<Attr>, Option<Call>) {
        let fetched_after = Instant::now();
        let mut a = match fetch.await {
            Ok(a) if a.kind != FileKind::Directory => a,
            other => return (other, None),
        };
        let call = self.files.begin(self.files.current_node(&a), CallKind::Other, caller);
        self.wait_to_send_size(&call, &mut a, reply, fetched_after).await;
        (Ok(a), Some(call))
    }

    async fn wait_to_send_size(
        &self,
        call: &Call,
        a: &mut Attr,
        reply: SizeReply,
        fetched_after: Instant,
    ) {
        let mut fetched_after = Some(fetched_after);
        for refetch_count in 1.. {
            if call.ask(Ask::SendSize { size: a.size, reply, fetched_after }).await == Verdict::Go {
                return;
            }
            let now = Instant::now();
            let newer = Box::pin(self.fs.getattr(a.inode)).await;
            let newer = newer.ok().filter(|newer| newer.object_lineage == a.object_lineage);
            fetched_after = newer.map(|newer| *a = newer).and(Some(now));
            fetched_after.take_if(|_| refetch_count == REFETCHES_PER_REPLY_MAX);
        }
    }

    /// How the kernel treats the reply to a GETATTR of `caller`.
    pub(crate) fn size_reply_of_getattr(&self, node: u64, caller: Caller) -> SizeReply {
        // Most files never change, and their reads shouldn't pay for a look into /proc.
        let thread = || caller.thread.filter(|_| self.files.is(node, Pages::is_changing));
        match caller.handle {
            Some(_) => SizeReply::StatForRead(thread().and_then(finished_read_count)),
            None => SizeReply::Stat,
        }
    }

    /// Records that the kernel is about to get the inode `a` under `name` in the directory with the
    /// FUSE node id `parent`. Returns the node id for the reply.
    pub(crate) fn record_lookup(&self, a: &Attr, parent: u64, name: &[u8]) -> u64 {
        let node = match name {
            b"." => parent,
            b".." => self.fuse_nodes.node_ids_of(a.inode).pop().unwrap_or(a.inode.to_st_ino()),
            _ if a.kind == FileKind::Directory => {
                self.fuse_nodes.node_id_for_lookup(a.inode, parent)
            }
            _ => self.files.current_node(a),
        };
        self.record_attrs_sent_to_kernel(a);
        node
    }

    fn record_attrs_sent_to_kernel(&self, a: &Attr) {
        if a.kind == FileKind::Directory {
            self.fuse_nodes.record_dir_attr(a)
        } else {
            let node = self.files.current_node(a);
            self.files.with_file(a.inode, |file, now| file.record_sent_attrs(node, a, now));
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
        let a = match result {
            Ok(a) => a,
            Err(e) => return reply.log_and_send_error(request_name, &e),
        };
        let fuse_node_id = self.record_lookup(&a, parent, name);
        reply.record_name(fuse_node_id, name);
        self.kernel_cache.send_attrs(fuse_node_id, &a, |guard, attr_ttl| {
            let dentry_ttl = guard.dentry_ttl(self.fuse_nodes.inode_of(parent), name, a.inode);
            let entry = FuseEntryOut { fuse_node_id, attr: &a, dentry_ttl, attr_ttl };
            reply.try_send_ok(&ReplyBody::default().put_entry_out(&entry));
        });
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
                self.kernel_cache.send_attrs(node, &a, |_, attr_ttl| {
                    reply.try_send_ok(&ReplyBody::from_attr(&a, attr_ttl));
                });
            }
            Err(e) => reply.log_and_send_error(request_name, &e),
        }
    }

    /// Replies to CREATE or TMPFILE with the opened file. `name` is `None` for O_TMPFILE.
    pub(crate) async fn reply_with_created_file(
        self: &Arc<Self>,
        name: Option<(InodeId, &[u8])>,
        file: Result<OpenResult>,
        open: OpenCall,
        reply: Reply,
    ) {
        let file = match file {
            Ok(file) => file,
            Err(e) => return reply.log_and_send_error(name.map_or("tmpfile", |_| "create"), &e),
        };
        let (node, found_at) = (self.admit_created_file(&file), Instant::now());
        name.inspect(|(_, name)| reply.record_name(node, name));
        let has_found_size = !file.created && open.truncate.is_none();
        let (fopen_flags, call) = self.prepare_kernel_for_open(&file, node, true, open).await;
        let OpenResult { handle, mut attr, .. } = file;
        if has_found_size {
            self.wait_to_send_size(&call, &mut attr, SizeReply::Change, found_at).await;
        }
        self.record_attrs_sent_to_kernel(&attr);
        let is_reply_accepted = self.kernel_cache.send_attrs(node, &attr, |guard, attr_ttl| {
            let mut ttl = Duration::ZERO;
            if let Some((dir, name)) = name.filter(|_| !attr_ttl.is_zero()) {
                ttl = attr_ttl.min(guard.dentry_ttl(dir, name, attr.inode));
            }
            let entry =
                FuseEntryOut { fuse_node_id: node, attr: &attr, dentry_ttl: ttl, attr_ttl: ttl };
            let body = ReplyBody::default().put_entry_out(&entry);
            reply.try_send_ok(&body.put_open_out(handle.0, fopen_flags))
        });
        drop(call);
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
        let recorded = self.files.with_nodes(inode, None, |nodes, _| nodes.node_of(file));
        let node = recorded.flatten().unwrap_or(node);
        self.files.with_pages(node, |pages, now| pages.record_close(file, now));
        self.preloader.record_close(inode, file).await;
        if let Some(backing_id) =
            self.files.with_nodes(inode, None, |nodes, _| nodes.close(file)).flatten()
        {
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
                self.files.with_nodes(inode, None, |nodes, _| nodes.close(file.handle));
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
    /// file's attributes. Also returns the call to keep until the reply, which must follow at once.
    pub(crate) async fn prepare_kernel_for_open(
        &self,
        opened: &OpenResult,
        node: u64,
        is_create: bool,
        OpenCall { flags, thread, truncate }: OpenCall,
    ) -> (u32, Call) {
        let (a, handle, write) = (&opened.attr, opened.handle, parse_open_flags(flags).write);
        let mode = flags & (libc::O_ACCMODE | libc::O_DIRECT);
        let mut reply_flags = fopen_reply_flags(flags);
        // Through the page cache, the kernel splits a write that begins inside a page, and first
        // asks for `security.capability`. The next open would drop these pages anyway. But a direct
        // write must wait for the file's readers, which is slow for unknown threads (R256).
        let may_be_direct = self.kernel_cache.connection.has_coherent_direct_io.load(Relaxed);
        if may_be_direct && opened.created && mode == libc::O_WRONLY && is_thread_visible(thread) {
            reply_flags |= open::DIRECT_IO;
        }
        let open = KernelOpen::new(flags, reply_flags & open::DIRECT_IO != 0);
        // A direct reader's read(2) takes no page, so no stall can give it a page's zeros (R256).
        // Its sendfile(2) still does, so `open` counts as one that uses the page cache.
        if may_be_direct
            && !write
            && !open.is_exec
            && (opened.has_other_writers || self.files.is(node, Pages::has_direct_writer))
        {
            reply_flags |= open::DIRECT_IO;
        }
        let (validity, is_first_use) = self.files.with_file(a.inode, |file, now| {
            if self.files.may_change_nodes() {
                file.versions.record_node(node);
            }
            let validity = file.open(node, (handle, open), a, is_create, now);
            (validity, (open.may_read || !open.is_direct) && file.versions.record_page_cache_use())
        });
        self.preloader.record_open(a, handle, write, validity.keep_cache).await;
        if validity.are_attrs_outdated {
            self.kernel_cache.invalidate_attrs(a.inode);
        }
        if is_first_use
            && mode == libc::O_RDONLY
            && !is_create
            && node == self.files.current_node(a)
            && self.store_small_file(node, a, handle).await
            || validity.keep_cache
        {
            reply_flags |= open::KEEP_CACHE;
        }
        // A reader's close only has to end its locks (R74).
        if !write && self.config.local_locks {
            reply_flags |= open::NOFLUSH;
        }
        let (call, ask) = match truncate {
            Some(call) => (call, Ask::Truncate { size: a.size, open: Some(handle) }),
            None => (self.files.begin(node, CallKind::Other, caller_of(thread, None)), Ask::Open),
        };
        call.ask(ask).await;
        if open.is_exec {
            call.ask(Ask::Exec).await;
        }
        (reply_flags, call)
    }
}

/// Returns the attributes, or ESTALE if the inode has no name left.
pub(crate) fn estale_if_unlinked(a: Attr) -> Result<Attr> {
    if a.nlink == 0 { Err(ClientError::Stale) } else { Ok(a) }
}
