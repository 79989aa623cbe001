//! Picks the answer for each kind of request, and has the short ones.

use crate::kernel::connection::Reply;
use crate::kernel::convert::{is_append_mode, parse_open_flags, special_file_kind};
use crate::kernel::meter::RequestKind;
use crate::kernel::{Operation, ReplyBody, Request};
use crate::requests::activity::ACTIVITY_XATTR;
use crate::requests::answer::{OpenCall, estale_if_unlinked};
use crate::requests::create::CreateCall;
use crate::requests::state::MountState;
use crate::view::pages::Pages;
use crate::view::pages::events::{Ask, CallKind, SizeReply};
use crate::view::table::caller_of;
use ebb_client::{
    ClientError, FileHandle, FileKind, FileOwner, InodeId, OpenFlags, Result, SetAttr,
};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl MountState {
    /// Dispatches one kernel request to the call of the file system that answers it.
    pub(crate) fn dispatch_request(self: &Arc<Self>, request: Request<'_>, reply: Reply) {
        let Request {
            fuse_node_id: node, caller_uid_gid: owner, caller_thread_id, operation, ..
        } = request;
        let inode = self.fuse_nodes.inode_of(node);
        match operation {
            Operation::Lookup(name) => self.lookup(node, name.to_vec(), caller_thread_id, reply),
            Operation::Getattr(file) => self.getattr(node, file, caller_thread_id, reply),
            Operation::Setattr { set, is_by_path, clears_setid_bits } => {
                self.setattr(node, set, caller_thread_id, is_by_path, clears_setid_bits, reply);
            }
            Operation::Readlink => self.start_request(reply, async move |s, reply| {
                reply.send_result("readlink", s.fs.readlink(inode).await);
            }),
            Operation::Mknod { mode, device, name } => {
                self.mknod(node, name.to_vec(), mode, device, owner, reply);
            }
            Operation::Mkdir { mode, name } => {
                let name = name.to_vec();
                self.start_request(reply, async move |s, reply| {
                    let made = s.fs.mkdir(inode, &name, mode, owner).await;
                    let made = s.fs.enoent_if_dir_removed(&[inode], made).await;
                    s.reply_with_entry("mkdir", node, &name, made, reply);
                });
            }
            Operation::Symlink { name, target } => {
                let (name, target) = (name.to_vec(), target.to_vec());
                self.start_request(reply, async move |s, reply| {
                    let made = s.fs.symlink(inode, &name, &target, owner).await;
                    let made = s.fs.enoent_if_dir_removed(&[inode], made).await;
                    s.reply_with_entry("symlink", node, &name, made, reply);
                });
            }
            Operation::Link { file, name } => {
                let (file, name) = (InodeId::from_st_ino(file), name.to_vec());
                self.start_request(reply, async move |s, reply| {
                    let link = async {
                        s.fs.enoent_if_dir_removed(&[inode], s.fs.link(file, inode, &name).await)
                            .await
                    };
                    let caller = caller_of(caller_thread_id, None);
                    let (made, _call) =
                        s.fetch_attrs_for_reply(SizeReply::Change, caller, link).await;
                    s.reply_with_entry("link", node, &name, made, reply);
                });
            }
            Operation::Unlink(name) => {
                let name = name.to_vec();
                self.start_request(reply, async move |s, reply| {
                    let uid = s.uid_bound_by_sticky_bit(&[inode], owner, caller_thread_id).await;
                    let result = s.fs.unlink_as(uid, inode, &name).await;
                    let result = s.fs.enoent_if_dir_removed(&[inode], result).await;
                    reply.send_empty_result("unlink", result);
                });
            }
            Operation::Rmdir(name) => {
                let name = name.to_vec();
                self.start_request(reply, async move |s, reply| {
                    let uid = s.uid_bound_by_sticky_bit(&[inode], owner, caller_thread_id).await;
                    let result = s.fs.rmdir_as(uid, inode, &name).await;
                    let result = s.fs.enoent_if_dir_removed(&[inode], result).await;
                    s.recache_dentry_if_enotempty(&result, inode, &name).await;
                    reply.send_empty_result("rmdir", result);
                });
            }
            Operation::Rename { to, flags, name, new_name } => {
                let (from, to) = ((node, name.to_vec()), (to, new_name.to_vec()));
                self.rename(from, to, flags, owner, caller_thread_id, reply);
            }
            Operation::Open { flags, clears_setid_bits } => {
                self.open(node, flags, clears_setid_bits, caller_thread_id, reply);
            }
            Operation::Create { flags, mode, clears_setid_bits, name: Some(name) } => {
                let call = CreateCall {
                    dir: inode,
                    name: name.to_vec(),
                    mode,
                    flags,
                    caller: owner,
                    thread: caller_thread_id,
                    clears_setid_bits,
                };
                self.start_request(reply, async move |s, reply| {
                    s.create(call, reply).await;
                });
            }
            Operation::Create { flags, mode, name: None, .. } => {
                self.start_request(reply, async move |s, reply| {
                    let made = s.fs.create_tmpfile(inode, mode, owner).await;
                    let made = s.fs.enoent_if_dir_removed(&[inode], made).await;
                    let open = OpenCall { flags, thread: caller_thread_id, truncate: None };
                    s.reply_with_created_file(None, made, open, reply).await;
                });
            }
            Operation::Read(io) => self.read(node, io, caller_thread_id, reply),
            Operation::Write(io, data) => self.write(node, io, data, caller_thread_id, reply),
            Operation::Flush(file, owner) => self.start_request(reply, async move |s, reply| {
                reply.send_empty_result("flush", s.flush_and_unlock(file, owner).await);
            }),
            Operation::Fsync(file) => self.start_request(reply, async move |s, reply| {
                reply.send_empty_result("fsync", s.fs.fsync(file).await);
            }),
            Operation::Release(file) => self.start_request(reply, async move |s, reply| {
                reply.send_empty_result("release", s.close_file(node, file).await);
            }),
            Operation::Fallocate { file, offset, length, mode } => {
                // Only plain preallocation (mode 0) is supported. Other modes, such as punching
                // holes, fail instead of being ignored.
                let (0, Some(end)) = (mode, offset.checked_add(length)) else {
                    return reply.send_errno(libc::EOPNOTSUPP);
                };
                let caller = caller_of(caller_thread_id, Some(file));
                let call = self.files.begin(node, CallKind::CachedWrite(end), caller);
                // Clear the set-user-ID and set-group-ID bits unless the caller is root, which is
                // assumed to have CAP_FSETID. The mount must decide this itself, because FALLOCATE,
                // unlike WRITE, has no flag with which the kernel asks for it.
                self.start_request(reply, async move |s, reply| {
                    let result = s.fallocate(inode, file, end, owner.uid != 0).await;
                    if result.is_ok() {
                        call.ask(Ask::Write { kernel_end: end, landed: end..end }).await;
                    }
                    reply.send_empty_result("fallocate", result);
                });
            }
            Operation::Getlk(file, lock) => self.start_request(reply, async move |s, reply| {
                let found = s.fs.find_conflicting_lock(file, lock).await;
                reply.send_result("getlk", found.map(ReplyBody::from_conflicting_lock));
            }),
            Operation::Setlk { file, lock, waits } => {
                self.start_request(reply, async move |s, reply| {
                    let result = s.set_file_lock(node, file, lock, waits).await;
                    reply.send_empty_result("setlk", result);
                })
            }
            Operation::Opendir => {
                let call = self.request_meter.begin_request(RequestKind::Opendir);
                let handle = self.next_dir_handle.fetch_add(1, Ordering::Relaxed);
                reply.try_send_ok(&ReplyBody::default().put_open_out(handle, 0));
                self.request_meter.end_request(call);
            }
            Operation::Readdir { stream, offset, size, is_plus } => {
                self.readdir(node, stream, offset, size, is_plus, reply);
            }
            Operation::Releasedir(stream) => {
                let call = self.request_meter.begin_request(RequestKind::Releasedir);
                self.dir_streams.lock().remove(&stream);
                reply.try_send_ok(&[]);
                self.request_meter.end_request(call);
            }
            Operation::Fsyncdir => self.start_request(reply, async move |s, reply| {
                reply.send_empty_result("fsyncdir", s.sync_dir(node).await);
            }),
            Operation::Syncfs => self.start_request(reply, async move |s, reply| {
                reply.send_empty_result("syncfs", s.fs.sync_all().await);
            }),
            // As for root, all is allowed, except to execute a file that has no such bit.
            Operation::Access { mask } => self.start_request(reply, async move |s, reply| {
                let is_no_program =
                    |a: ebb_client::Attr| a.kind == FileKind::File && a.mode & 0o111 == 0;
                match mask & libc::X_OK as u32 != 0
                    && s.fs.getattr(inode).await.is_ok_and(is_no_program)
                {
                    true => reply.send_errno(libc::EACCES),
                    false => reply.send_empty_result("access", Ok(())),
                }
            }),
            Operation::Statfs => self.start_request(reply, async move |s, reply| {
                let body = async {
                    let counts = s.fs.statfs().await?;
                    let volume = s.fs.cluster().volume_for_statfs(inode).await;
                    Ok::<_, ClientError>(ReplyBody::from_statfs(&counts, volume.as_ref()))
                };
                reply.send_result("statfs", body.await);
            }),
            Operation::Setxattr { flags, name, value } => {
                self.set_xattr(inode, name, value, flags, reply)
            }
            Operation::Getxattr { size, name } if name == ACTIVITY_XATTR.as_bytes() => {
                self.reply_with_activity(size, reply)
            }
            Operation::Getxattr { size, name } => {
                self.get_xattr(inode, name, (owner, caller_thread_id), size, reply)
            }
            Operation::Listxattr { size } => self.list_xattrs(inode, owner.uid == 0, size, reply),
            Operation::Removexattr(name) => self.remove_xattr(inode, name, reply),
            Operation::Refused(errno) => reply.send_errno(errno),
            // These requests never get here: `session.rs` handles them when it reads them.
            Operation::Init(_)
            | Operation::Destroy
            | Operation::Interrupt(_)
            | Operation::Forget(_) => {}
        }
    }

    fn lookup(self: &Arc<Self>, node: u64, name: Vec<u8>, thread: u32, reply: Reply) {
        let parent = self.fuse_nodes.inode_of(node);
        self.start_request(reply, async move |s, reply| {
            let fetch = async {
                let found = match &name[..] {
                    // The kernel looks up `.` when it has only a file handle of the inode
                    // (open_by_handle_at, NFS), and needs its attributes.
                    b"." => {
                        let found = s.fs.getattr(parent).await.and_then(estale_if_unlinked);
                        found.and_then(|attr| s.check_frozen_node(node, attr))
                    }
                    b".." => s.parent_dir_attr(parent).await,
                    name => {
                        let found =
                            s.retry_if_root_is_replaced(node, |dir| s.fs.lookup(dir, name)).await;
                        s.fs.enoent_if_dir_removed(&[parent], found).await
                    }
                };
                found.inspect(|attr| s.pause_if_found_for_retry(attr, thread))
            };
            let (found, _call) = s
                .fetch_attrs_for_reply(SizeReply::Stat, caller_of(thread, None), pin!(fetch))
                .await;
            s.reply_with_entry("lookup", node, &name, found, reply);
        });
    }

    /// `file` is the open through which a read or a seek needs the size.
    fn getattr(self: &Arc<Self>, node: u64, file: Option<FileHandle>, thread: u32, reply: Reply) {
        let (inode, caller) = (self.fuse_nodes.inode_of(node), caller_of(thread, file));
        self.start_request(reply, async move |s, reply| {
            let fetch = async {
                let found = s.retry_if_root_is_replaced(node, |inode| s.fs.getattr(inode)).await;
                let attr =
                    s.fall_back_to_removed_dir_attr(inode, found, &SetAttr::default()).await?;
                // Fail with ESTALE if another S3 writer has replaced the open file's object, as
                // reads of that file must. Replying with the new object's size would be wrong: the
                // kernel could then report the end of the file without sending a read.
                match file.is_some_and(|file| s.fs.is_s3_object_replaced(file, &attr)) {
                    true => Err(ClientError::Stale),
                    false => Ok(attr),
                }
            };
            let size_reply = s.size_reply_of_getattr(node, caller);
            let (found, _call) = s.fetch_attrs_for_reply(size_reply, caller, pin!(fetch)).await;
            s.reply_with_attrs("getattr", node, found, reply);
        });
    }

    fn open(
        self: &Arc<Self>,
        node: u64,
        flags: i32,
        clears_setid_bits: bool,
        thread: u32,
        reply: Reply,
    ) {
        self.start_request(reply, async move |s, reply| {
            let truncate = (flags & libc::O_TRUNC != 0)
                .then(|| s.files.begin(node, CallKind::Truncate, caller_of(thread, None)));
            // The kernel protects a running program from an open for writing beforehand. But it
            // refuses any other open only after the mount has truncated the file.
            if truncate.is_some()
                && !matches!(flags & libc::O_ACCMODE, libc::O_WRONLY | libc::O_RDWR)
                && s.files.is(node, Pages::is_running)
                && !reply.syscall.was_begun_before_takeover()
            {
                return reply.send_errno(libc::ETXTBSY);
            }
            let opened =
                s.open_file(node, thread, parse_open_flags(flags), is_append_mode(flags)).await;
            if let Ok((file, Some(backing_id))) = &opened {
                let body = ReplyBody::from_frozen_open(file.handle.0, *backing_id);
                let is_accepted = reply.try_send_ok(&body);
                return s.close_file_if_reply_rejected(is_accepted, node, file.handle).await;
            }
            let opened = opened.map(|(file, _)| file);
            let file = match s.clear_setid_bits_after_open(opened, clears_setid_bits).await {
                Ok(file) => file,
                Err(e) => return reply.log_and_send_error("open", &e),
            };
            let open = OpenCall { flags, thread, truncate };
            let (fopen_flags, call) = s.prepare_kernel_for_open(&file, node, false, open).await;
            let is_accepted =
                reply.try_send_ok(&ReplyBody::default().put_open_out(file.handle.0, fopen_flags));
            drop(call);
            s.close_file_if_reply_rejected(is_accepted, node, file.handle).await;
        });
    }

    /// Handles chmod, chown, utimes and truncate. `is_by_path`: the system call of `thread` names a
    /// path, not an open file.
    fn setattr(
        self: &Arc<Self>,
        node: u64,
        set: SetAttr,
        thread: u32,
        is_by_path: bool,
        clears_setid_bits: bool,
        reply: Reply,
    ) {
        let inode = self.fuse_nodes.inode_of(node);
        let caller = caller_of(thread, None);
        let truncate = set.size.map(|_| self.files.begin(node, CallKind::Truncate, caller));
        // Only a truncate clears the set-user-ID and set-group-ID bits here. For a chown, the
        // metadata plane clears them.
        let clears_setid_bits = set.size.is_some() && clears_setid_bits;
        self.start_request(reply, async move |s, reply| {
            let mut _reservation = None;
            let result = async {
                match is_by_path && set.size.is_some() {
                    true => _reservation = s.admit_truncate(node, thread).await?,
                    false => s.refuse_if_outdated(node).await?,
                }
                let attr = s.fs.setattr(inode, set).await?;
                if clears_setid_bits { s.fs.clear_setid_bits(attr).await } else { Ok(attr) }
            };
            let (result, _call) = match truncate {
                None => s.fetch_attrs_for_reply(SizeReply::Change, caller, Box::pin(result)).await,
                Some(call) => {
                    let result = result.await;
                    s.preloader.stop_preload(inode).await;
                    if let Ok(attr) = &result {
                        call.ask(Ask::Truncate { size: attr.size, open: None }).await;
                    }
                    (result, Some(call))
                }
            };
            let result = s.fall_back_to_removed_dir_attr(inode, result, &set).await;
            s.reply_with_attrs("setattr", node, result, reply);
        });
    }

    fn mknod(
        self: &Arc<Self>,
        node: u64,
        name: Vec<u8>,
        mode: u32,
        device: u32,
        owner: FileOwner,
        reply: Reply,
    ) {
        let (parent, kind) = (self.fuse_nodes.inode_of(node), special_file_kind(mode));
        if kind.is_none() && mode & libc::S_IFMT != libc::S_IFREG {
            return reply.send_errno(libc::EINVAL);
        }
        self.start_request(reply, async move |s, reply| {
            let made = async {
                if let Some(kind) = kind {
                    return s.fs.mknod(parent, &name, kind, device, mode, owner).await;
                }
                let flags = OpenFlags { write: false, truncate: false, exclusive: true };
                let file = s.fs.create(parent, &name, mode, owner, flags).await?;
                s.fs.release(file.handle).await?;
                Ok(file.attr)
            };
            let made = s.fs.enoent_if_dir_removed(&[parent], made.await).await;
            s.reply_with_entry("mknod", node, &name, made, reply);
        });
    }

    fn rename(
        self: &Arc<Self>,
        (node, name): (u64, Vec<u8>),
        (new_node, new_name): (u64, Vec<u8>),
        flags: u32,
        caller: FileOwner,
        thread: u32,
        reply: Reply,
    ) {
        if flags & !(libc::RENAME_NOREPLACE | libc::RENAME_EXCHANGE) != 0 {
            return reply.send_errno(libc::EINVAL);
        }
        self.start_request(reply, async move |s, reply| {
            let [from, to] = [node, new_node].map(|node| s.fuse_nodes.inode_of(node));
            let is_exchange = flags & libc::RENAME_EXCHANGE != 0;
            let moved = s.inode_of_cached_dentry(from, &name).await;
            let moved_back =
                if is_exchange { s.inode_of_cached_dentry(to, &new_name).await } else { None };
            let uid = s.uid_bound_by_sticky_bit(&[from, to], caller, thread).await;
            let result = s.fs.rename_as(uid, (from, &name), (to, &new_name), flags).await;
            let result = s.fs.enoent_if_dir_removed(&[from, to], result).await;
            if result.is_ok() {
                s.update_parent_after_rename(node, new_node, &new_name).await;
                s.kernel_cache.follow_moved_dentry(from, to, &new_name, moved).await;
                if is_exchange {
                    s.update_parent_after_rename(new_node, node, &name).await;
                    s.kernel_cache.follow_moved_dentry(to, from, &name, moved_back).await;
                }
            }
            s.recache_dentry_if_enotempty(&result, from, &name).await;
            s.recache_dentry_if_enotempty(&result, to, &new_name).await;
            reply.send_empty_result("rename", result);
        });
    }

    /// Returns the inode of `name` in `dir`, if the kernel may have cached that name.
    async fn inode_of_cached_dentry(&self, dir: InodeId, name: &[u8]) -> Option<InodeId> {
        self.kernel_cache.dentries_expire_at(dir)?;
        self.fs.lookup(dir, name).await.ok().map(|attr| attr.inode)
    }

    /// Looks `name` up again if an rmdir or rename has failed with ENOTEMPTY. The failed operation
    /// has dropped the name from the client's metadata cache, and the lookup puts it back.
    ///
    /// This speeds up the next change of the name. Before a change, the client gives up its lease
    /// on the name's inode, so that the leader needn't recall the lease (R84). The client can do
    /// that only for a cached name. The kernel won't send a LOOKUP first, because it still has the
    /// dentry.
    async fn recache_dentry_if_enotempty(&self, result: &Result<()>, dir: InodeId, name: &[u8]) {
        if result.as_ref().is_err_and(|e| e.errno() == libc::ENOTEMPTY) {
            let _ = self.fs.lookup(dir, name).await;
        }
    }

    /// Updates the mount's table of FUSE nodes after a rename, if the renamed inode is a directory.
    /// `from` and `to` are the FUSE node ids of the old and the new parent, and `name` is the new
    /// name. The kernel moves its dentry to the new parent, and the table must match the kernel's
    /// view.
    async fn update_parent_after_rename(&self, from: u64, to: u64, name: &[u8]) {
        let parent = self.fuse_nodes.inode_of(to);
        if let Ok(attr) = self.fs.lookup(parent, name).await
            && attr.kind == FileKind::Directory
        {
            self.fuse_nodes.record_parent_change(attr.inode, from, to);
        }
    }
}
