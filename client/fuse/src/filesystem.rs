//! Answers the kernel's requests.

use crate::answer::stale_if_unlinked;
use crate::connection::Reply;
use crate::convert::{is_append_mode, open_flags, special_file_kind};
use crate::kernel::{Body, Io, Operation, Request};
use crate::shim::Shared;
use crate::stats::Call;
use ebb_client::{ClientError, FileKind, InodeId, OpenFlags, Owner, Result, SetAttr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Shared {
    /// Dispatches one kernel request to the call of the file system that answers it.
    pub(crate) fn answer(self: &Arc<Self>, request: Request<'_>, reply: Reply) {
        let Request { node, owner, thread, operation, .. } = request;
        let inode = InodeId::from_st_ino(node);
        match operation {
            Operation::Lookup(name) => self.lookup(node, name.to_vec(), reply),
            Operation::Getattr(file) => self.start(Call::Getattr, reply, async move |s, reply| {
                let found = s
                    .or_removed_dir_attr(inode, s.fs.getattr(inode).await, &SetAttr::default())
                    .await;
                // If the open file's S3 object was replaced, reads of that file must fail with
                // ESTALE. If the kernel got the new object's size, it might report the end of the
                // file instead.
                let found = found.and_then(|attr| match file {
                    Some(file) if s.fs.is_replaced(file, &attr) => Err(ClientError::Stale),
                    _ => Ok(attr),
                });
                s.attributes("getattr", found, reply);
            }),
            Operation::Setattr { set, is_by_path, clears_setid_bits } => {
                self.setattr(inode, set, is_by_path.then_some(thread), clears_setid_bits, reply);
            }
            Operation::Readlink => self.start(Call::Readlink, reply, async move |s, reply| {
                reply.with("readlink", s.fs.readlink(inode).await);
            }),
            Operation::Mknod { mode, device, name } => {
                self.mknod(node, name.to_vec(), mode, device, owner, reply);
            }
            Operation::Mkdir { mode, name } => {
                let name = name.to_vec();
                self.start(Call::Mkdir, reply, async move |s, reply| {
                    let made =
                        s.fs.enoent_if_dir_removed(
                            &[inode],
                            s.fs.mkdir(inode, &name, mode, owner).await,
                        )
                        .await;
                    s.entry("mkdir", node, &name, made, reply);
                });
            }
            Operation::Symlink { name, target } => {
                let (name, target) = (name.to_vec(), target.to_vec());
                self.start(Call::Symlink, reply, async move |s, reply| {
                    let made = s.fs.symlink(inode, &name, &target, owner).await;
                    s.entry(
                        "symlink",
                        node,
                        &name,
                        s.fs.enoent_if_dir_removed(&[inode], made).await,
                        reply,
                    );
                });
            }
            Operation::Link { file, name } => {
                let (file, name) = (InodeId::from_st_ino(file), name.to_vec());
                self.start(Call::Link, reply, async move |s, reply| {
                    let made =
                        s.fs.enoent_if_dir_removed(&[inode], s.fs.link(file, inode, &name).await)
                            .await;
                    s.entry("link", node, &name, made, reply);
                });
            }
            Operation::Unlink(name) => {
                let name = name.to_vec();
                self.start(Call::Unlink, reply, async move |s, reply| {
                    reply.done(
                        "unlink",
                        s.fs.enoent_if_dir_removed(&[inode], s.fs.unlink(inode, &name).await).await,
                    );
                });
            }
            Operation::Rmdir(name) => {
                let name = name.to_vec();
                self.start(Call::Rmdir, reply, async move |s, reply| {
                    let result =
                        s.fs.enoent_if_dir_removed(&[inode], s.fs.rmdir(inode, &name).await).await;
                    s.recache_name_after_enotempty(&result, inode, &name).await;
                    reply.done("rmdir", result);
                });
            }
            Operation::Rename { to, flags, name, new_name } => {
                self.rename(node, name.to_vec(), to, new_name.to_vec(), flags, reply);
            }
            Operation::Open { flags, clears_setid_bits } => {
                self.start(Call::Open, reply, async move |s, reply| {
                    let opened =
                        s.open(node, thread, open_flags(flags), is_append_mode(flags)).await;
                    match s.opened(opened, clears_setid_bits).await {
                        Ok(file) => {
                            let caches = s
                                .prepare_kernel_cache_for_open(&file.attr, file.handle, flags)
                                .await;
                            let is_taken = reply.ok(&Body::default().opened(file.handle.0, caches));
                            s.release_unless_taken(is_taken, inode, file.handle).await;
                        }
                        Err(e) => reply.fail("open", &e),
                    }
                });
            }
            Operation::Create { flags, mode, clears_setid_bits, name: Some(name) } => {
                let name = name.to_vec();
                self.start(Call::Create, reply, async move |s, reply| {
                    let made = s.fs.create(inode, &name, mode, owner, open_flags(flags)).await;
                    let made = s
                        .opened(s.fs.enoent_if_dir_removed(&[inode], made).await, clears_setid_bits)
                        .await;
                    s.reply_created("create", Some((inode, &name)), made, flags, reply).await;
                });
            }
            Operation::Create { flags, mode, name: None, .. } => {
                self.start(Call::Tmpfile, reply, async move |s, reply| {
                    let made = s.fs.create_tmpfile(inode, mode, owner).await;
                    s.reply_created(
                        "tmpfile",
                        None,
                        s.fs.enoent_if_dir_removed(&[inode], made).await,
                        flags,
                        reply,
                    )
                    .await;
                });
            }
            Operation::Read(io) => self.start(Call::Read, reply, async move |s, reply| {
                s.versions.read(inode, io.file);
                reply.with("read", s.read(node, io, thread).await);
            }),
            Operation::Write(io, data) => self.write(inode, io, data, reply),
            Operation::Flush(file, owner) => {
                self.start(Call::Flush, reply, async move |s, reply| {
                    reply.done("flush", s.close(file, owner).await);
                })
            }
            Operation::Fsync(file) => self.start(Call::Fsync, reply, async move |s, reply| {
                reply.done("fsync", s.fs.fsync(file).await);
            }),
            Operation::Release(file) => self.start(Call::Release, reply, async move |s, reply| {
                s.models.record_close(inode, file).await;
                reply.done("release", s.fs.release(file).await);
            }),
            Operation::Fallocate { file, offset, length, mode } => {
                // Only plain preallocation (mode 0) is supported. Other modes, such as punching
                // holes, fail instead of being ignored.
                let (0, Some(end)) = (mode, offset.checked_add(length)) else {
                    return reply.error(libc::EOPNOTSUPP);
                };
                // The kernel says whether set-user-ID bits must be removed only in write requests,
                // not for fallocate. So they are removed unless the caller is root, which is taken
                // to have CAP_FSETID.
                self.start(Call::Fallocate, reply, async move |s, reply| {
                    reply.done("fallocate", s.extend(inode, file, end, owner.uid != 0).await);
                });
            }
            Operation::Getlk(file, lock) => {
                self.start(Call::Getlk, reply, async move |s, reply| {
                    reply.with("getlk", s.fs.locked(file, lock).await.map(Body::locked));
                })
            }
            Operation::Setlk { file, lock, waits } => {
                self.start(Call::Setlk, reply, async move |s, reply| {
                    reply.done("setlk", s.lock(inode, file, lock, waits).await);
                })
            }
            Operation::Opendir => {
                let call = self.meter.begin(Call::Opendir);
                reply
                    .ok(&Body::default()
                        .opened(self.next_stream.fetch_add(1, Ordering::Relaxed), 0));
                self.meter.end(call);
            }
            Operation::Readdir { stream, offset, size, is_plus } => {
                self.readdir(node, stream, offset, size, is_plus, reply);
            }
            Operation::Releasedir(stream) => {
                let call = self.meter.begin(Call::Releasedir);
                self.streams().remove(&stream);
                reply.ok(&[]);
                self.meter.end(call);
            }
            Operation::Fsyncdir => self.start(Call::Fsyncdir, reply, async move |s, reply| {
                reply.done("fsyncdir", s.fs.sync_dir(inode).await);
            }),
            Operation::Statfs => self.start(Call::Statfs, reply, async move |s, reply| {
                reply.with("statfs", s.fs.statfs().await.map(|counts| Body::statfs(&counts)));
            }),
            Operation::Setxattr { flags, name, value } => {
                self.set_xattr(inode, name, value, flags, reply)
            }
            Operation::Getxattr { size, name } => self.get_xattr(inode, name, size, reply),
            Operation::Listxattr { size } => self.list_xattrs(inode, owner.uid == 0, size, reply),
            Operation::Removexattr(name) => self.remove_xattr(inode, name, reply),
            Operation::Refused(errno) => reply.error(errno),
            // These requests never get here: `session.rs` handles them when it reads them.
            Operation::Init(_)
            | Operation::Destroy
            | Operation::Interrupt(_)
            | Operation::Forget(_) => {}
        }
    }

    fn lookup(self: &Arc<Self>, node: u64, name: Vec<u8>, reply: Reply) {
        let parent = InodeId::from_st_ino(node);
        self.start(Call::Lookup, reply, async move |s, reply| {
            let found = match &name[..] {
                // The kernel looks up `.` when it has only a file handle of the inode
                // (open_by_handle_at, NFS), and needs its attributes.
                b"." => s.fs.getattr(parent).await.and_then(stale_if_unlinked),
                b".." => s.parent(parent).await,
                name => {
                    s.fs.enoent_if_dir_removed(&[parent], s.fs.lookup(parent, name).await).await
                }
            };
            s.entry("lookup", node, &name, found, reply);
        });
    }

    /// Handles chmod, chown, utimes and truncate. `by_path` is the calling thread's id if the call
    /// names a path, and `None` if it uses an open file.
    fn setattr(
        self: &Arc<Self>,
        inode: InodeId,
        set: SetAttr,
        by_path: Option<u32>,
        clears_setid_bits: bool,
        reply: Reply,
    ) {
        if set.size.is_some() {
            self.versions.record_write(inode);
        }
        // Only a truncate clears the set-user-ID and set-group-ID bits here. For a chown, the
        // metadata plane clears them.
        let clears_setid_bits = set.size.is_some() && clears_setid_bits;
        self.start(Call::Setattr, reply, async move |s, reply| {
            let result = async {
                let attr = match by_path.filter(|_| set.size.is_some()) {
                    Some(thread) => s.truncate(inode, thread, set).await?,
                    None => s.fs.setattr(inode, set).await?,
                };
                if clears_setid_bits { s.fs.clear_setid_bits(attr).await } else { Ok(attr) }
            };
            let result = result.await;
            if set.size.is_some() {
                s.models.stop_stream(inode).await;
            }
            s.attributes("setattr", s.or_removed_dir_attr(inode, result, &set).await, reply);
        });
    }

    fn mknod(
        self: &Arc<Self>,
        node: u64,
        name: Vec<u8>,
        mode: u32,
        device: u32,
        owner: Owner,
        reply: Reply,
    ) {
        let (parent, kind) = (InodeId::from_st_ino(node), special_file_kind(mode));
        if kind.is_none() && mode & libc::S_IFMT != libc::S_IFREG {
            return reply.error(libc::EINVAL);
        }
        self.start(Call::Mknod, reply, async move |s, reply| {
            let made = async {
                if let Some(kind) = kind {
                    return s.fs.mknod(parent, &name, kind, device, mode, owner).await;
                }
                let flags = OpenFlags { write: false, truncate: false, exclusive: true };
                let file = s.fs.create(parent, &name, mode, owner, flags).await?;
                s.fs.release(file.handle).await?;
                Ok(file.attr)
            };
            s.entry(
                "mknod",
                node,
                &name,
                s.fs.enoent_if_dir_removed(&[parent], made.await).await,
                reply,
            );
        });
    }

    fn rename(
        self: &Arc<Self>,
        node: u64,
        name: Vec<u8>,
        new_node: u64,
        new_name: Vec<u8>,
        flags: u32,
        reply: Reply,
    ) {
        if flags & !(libc::RENAME_NOREPLACE | libc::RENAME_EXCHANGE) != 0 {
            return reply.error(libc::EINVAL);
        }
        self.start(Call::Rename, reply, async move |s, reply| {
            let [from, to] = [node, new_node].map(InodeId::from_st_ino);
            let result = s.fs.rename(from, &name, to, &new_name, flags).await;
            let result = s.fs.enoent_if_dir_removed(&[from, to], result).await;
            if result.is_ok() {
                s.update_parent_after_rename(node, new_node, &new_name).await;
                if flags & libc::RENAME_EXCHANGE != 0 {
                    s.update_parent_after_rename(new_node, node, &name).await;
                }
            }
            s.recache_name_after_enotempty(&result, from, &name).await;
            s.recache_name_after_enotempty(&result, to, &new_name).await;
            reply.done("rename", result);
        });
    }

    /// Looks `name` up again if its rmdir or rename has failed with ENOTEMPTY. The client has
    /// dropped the name from its cache, but the kernel keeps it. Without this look-up, the next
    /// change of the name would have to wait for a recall (R84).
    async fn recache_name_after_enotempty(&self, result: &Result<()>, dir: InodeId, name: &[u8]) {
        if result.as_ref().is_err_and(|e| e.errno() == libc::ENOTEMPTY) {
            let _ = self.fs.lookup(dir, name).await;
        }
    }

    /// Records the new parent of a renamed directory. After a rename the kernel moves its own entry
    /// from the directory node `from` to `to`, and the mount's table of nodes must match.
    async fn update_parent_after_rename(&self, from: u64, to: u64, name: &[u8]) {
        let parent = InodeId::from_st_ino(to);
        if let Ok(attr) = self.fs.lookup(parent, name).await
            && attr.kind == FileKind::Directory
        {
            self.nodes.record_rename(attr.inode, from, to);
        }
    }

    /// Handles a write: copies the data into the client's buffer, and for O_SYNC also syncs it if
    /// the kernel will send no FSYNC. For an append, `io.offset` is the file size that the kernel
    /// knows, which may be out of date.
    fn write(self: &Arc<Self>, inode: InodeId, io: Io, data: &[u8], reply: Reply) {
        let call = self.meter.begin(Call::Write);
        // The writeback of a mapping's pages must go to the given offset, even if the file is open
        // with O_APPEND.
        let is_append = is_append_mode(io.flags) && !io.is_writeback;
        let clears_setid_bits =
            io.clears_setid_bits && self.fs.has_setid_bits(io.file).unwrap_or(false);
        let copy = || match is_append {
            _ if clears_setid_bits || io.needs_sync() => Ok(None),
            true => Ok(self.fs.try_append(io.file, data)?.map(|a| (a.offset, a.unsent))),
            false => {
                Ok(self.fs.try_write(io.file, io.offset, data)?.map(|unsent| (io.offset, unsent)))
            }
        };
        // If the buffer has space, this thread copies the data and replies itself.
        let copied: Option<Result<_>> = Arc::clone(&reply.call).run_here(copy).transpose();
        if let Some(copied) = copied {
            reply.with("write", copied.as_ref().map(|_| Body::size(io.size)).map_err(Clone::clone));
            self.meter.end(call);
            // Dropping `_unsent` sends the bytes, after the caller has its reply. If an append has
            // landed at another offset than the kernel assumed, the kernel's cached pages are
            // dropped.
            if copied.is_ok_and(|(at, _unsent)| at != io.offset) {
                self.spawn(async move |s| s.kernel.forget_pages(inode).await);
            }
            return;
        }
        let data = data.to_vec();
        self.resume(call, reply, async move |s, reply| {
            let written = async {
                if clears_setid_bits {
                    s.fs.clear_setid_bits(s.fs.getattr(inode).await?).await?;
                }
                match is_append {
                    true => s.fs.append(io.file, &data).await,
                    false => s.fs.write(io.file, io.offset, &data).await.map(|()| io.offset),
                }
            };
            let written = written.await;
            let was_elsewhere = written.as_ref().is_ok_and(|at| *at != io.offset);
            let done = match written {
                Ok(_) if io.needs_sync() => s.fs.fsync(io.file).await,
                written => written.map(drop),
            };
            reply.with("write", done.map(|()| Body::size(io.size)));
            if was_elsewhere {
                // The append has landed at another offset than the kernel assumed, so the cached
                // pages are dropped. A separate task does that, because this call has ended.
                s.spawn(async move |s| s.kernel.forget_pages(inode).await);
            } else if clears_setid_bits {
                s.kernel.forget(inode);
            }
        });
    }
}
