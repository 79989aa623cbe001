//! The kernel's requests, with one function for each.

use crate::answer::{NEVER_REUSED, empty, with_a_name};
use crate::convert::{
    appends, attr, caches, errno, ino, inode, kind, open_flags, set_attr, special,
    unnamed_directory,
};
use crate::directory::{DirStream, part};
use crate::locks::lock;
use crate::names_only::Reply;
use crate::privileges::may_not_keep_privileges;
use crate::shim::Shim;
use crate::stats::Call;
use ebb_client::{FileHandle, FileKind, OpenFlags, Owner, SetAttr};
use fuser::{
    BsdFileFlags, Errno, Filesystem, FopenFlags, INodeNo, InitFlags, IoctlFlags, KernelConfig,
    LockOwner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus,
    ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite,
    ReplyXattr, Request, TimeOrNow, WriteFlags,
};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

/// Largest write request, and the wanted readahead.
const REQUEST_BYTES: u32 = 1 << 20;
/// Limit of background requests (such as readahead) in flight.
const BACKGROUND_MAX: u16 = 64;
/// Free space that `df` shows. S3 has no size.
const FREE_BYTES: u64 = 1 << 50;
const STATFS_BLOCK: u32 = 4096;

fn owner(of: fuser::Owner) -> Owner {
    Owner { uid: of.uid, gid: of.gid }
}

impl Filesystem for Shim {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        // For a value that is not allowed, each setter returns the nearest allowed one.
        if let Err(most) = config.set_max_write(REQUEST_BYTES) {
            let _ = config.set_max_write(most);
        }
        if let Err(most) = config.set_max_readahead(REQUEST_BYTES) {
            let _ = config.set_max_readahead(most);
        }
        let _ = config.set_max_background(BACKGROUND_MAX);
        let _ = config.set_congestion_threshold(BACKGROUND_MAX * 3 / 4);
        let mut wishes = vec![InitFlags::FUSE_POSIX_LOCKS, InitFlags::FUSE_FLOCK_LOCKS];
        if self.shared.local_locks {
            wishes.clear();
        }
        wishes.extend([
            InitFlags::FUSE_ASYNC_READ,
            InitFlags::FUSE_ASYNC_DIO,
            InitFlags::FUSE_PARALLEL_DIROPS,
            InitFlags::FUSE_DO_READDIRPLUS,
            InitFlags::FUSE_READDIRPLUS_AUTO,
            InitFlags::FUSE_ATOMIC_O_TRUNC,
            InitFlags::FUSE_CACHE_SYMLINKS,
            // Allows mappings of files that bypass the kernel's cache, as appended files do.
            InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
            InitFlags::FUSE_EXPORT_SUPPORT,
            // This client and the metadata plane remove set-user-ID and set-group-ID bits, so the
            // kernel doesn't have to read the attributes before each chown.
            InitFlags::FUSE_HANDLE_KILLPRIV_V2,
        ]);
        for wish in wishes {
            if config.add_capabilities(wish).is_err() {
                tracing::debug!(?wish, "this kernel doesn't support a feature");
            }
        }
        Ok(())
    }

    fn lookup(&self, _req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (parent, name) = (inode(parent), name.as_bytes().to_vec());
        self.start(Call::Lookup, async move |s| {
            let found = match &name[..] {
                // The kernel has only a file handle of the inode (open_by_handle_at, NFS).
                b"." => s.fs.getattr(parent).await.and_then(with_a_name),
                b".." => s.parent(parent).await,
                name => {
                    let found = s.fs.in_dirs(&[parent], s.fs.lookup(parent, name).await).await;
                    s.drop_former(&found, parent).await;
                    s.note_parent(&found, parent, name);
                    found
                }
            };
            s.entry("lookup", (parent, &name), found, reply);
        });
    }

    fn forget(&self, _req: &Request, ino: INodeNo, _nlookup: u64) {
        self.shared.known.forget(inode(ino));
    }

    fn getattr(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: Option<fuser::FileHandle>,
        reply: ReplyAttr,
    ) {
        self.start(Call::Getattr, async move |s| {
            let found = s.fs.getattr(inode(ino)).await;
            let found = s.or_removed(inode(ino), found, &SetAttr::default());
            s.attributes("getattr", found, reply);
        });
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _ctime: Option<SystemTime>,
        fh: Option<fuser::FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>,
        kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let set = set_attr(mode, uid, gid, size, atime, mtime);
        if size.is_some() {
            self.shared.known.written(inode(ino));
        }
        // For a chown, the metadata plane removes the bits.
        let ends_privileges = size.is_some() && kill_suid_gid;
        let (thread, by_path) = (req.pid(), size.is_some() && fh.is_none());
        self.start(Call::Setattr, async move |s| {
            let result = async {
                let attr = match by_path {
                    true => s.truncate(inode(ino), thread, set).await?,
                    false => s.fs.setattr(inode(ino), set).await?,
                };
                if ends_privileges { s.fs.end_privileges(attr).await } else { Ok(attr) }
            };
            let result = s.or_removed(inode(ino), result.await, &set);
            s.attributes("setattr", result, reply);
        });
    }

    fn readlink(&self, _req: &Request, ino: INodeNo, reply: ReplyData) {
        self.start(Call::Readlink, async move |s| match s.fs.readlink(inode(ino)).await {
            Ok(target) => reply.data(&target),
            Err(e) => reply.error(errno("readlink", &e)),
        });
    }

    fn mknod(
        &self,
        _req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _umask: u32,
        rdev: u32,
        of: fuser::Owner,
        reply: ReplyEntry,
    ) {
        let (name, owner) = (name.as_bytes().to_vec(), owner(of));
        if let Some(kind) = special(mode) {
            return self.start(Call::Mknod, async move |s| {
                let result = s.fs.mknod(inode(parent), &name, (kind, rdev), mode, owner).await;
                let result = s.fs.in_dirs(&[inode(parent)], result).await;
                s.entry("mknod", (inode(parent), &name), result, reply);
            });
        }
        if mode & libc::S_IFMT != libc::S_IFREG {
            return reply.error(Errno::EINVAL);
        }
        self.start(Call::Mknod, async move |s| {
            let flags = OpenFlags { write: false, truncate: false, exclusive: true };
            let result = async {
                let file = s.fs.create(inode(parent), &name, mode, owner, flags).await?;
                s.fs.release(file.handle).await?;
                Ok(file.attr)
            };
            let result = s.fs.in_dirs(&[inode(parent)], result.await).await;
            s.entry("mknod", (inode(parent), &name), result, reply);
        });
    }

    fn mkdir(
        &self,
        _req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _umask: u32,
        of: fuser::Owner,
        reply: ReplyEntry,
    ) {
        let (name, owner) = (name.as_bytes().to_vec(), owner(of));
        self.start(Call::Mkdir, async move |s| {
            let result = s.fs.mkdir(inode(parent), &name, mode, owner).await;
            let result = s.fs.in_dirs(&[inode(parent)], result).await;
            s.note_parent(&result, inode(parent), &name);
            s.entry("mkdir", (inode(parent), &name), result, reply);
        });
    }

    fn unlink(&self, _req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = name.as_bytes().to_vec();
        self.start(Call::Unlink, async move |s| {
            let result = s.fs.unlink(inode(parent), &name).await;
            let result = s.fs.in_dirs(&[inode(parent)], result).await;
            empty("unlink", result, reply);
        });
    }

    fn rmdir(&self, _req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = name.as_bytes().to_vec();
        self.start(Call::Rmdir, async move |s| {
            let result = s.fs.rmdir(inode(parent), &name).await;
            let result = s.fs.in_dirs(&[inode(parent)], result).await;
            empty("rmdir", result, reply);
        });
    }

    fn symlink(
        &self,
        _req: &Request,
        parent: INodeNo,
        link_name: &OsStr,
        target: &Path,
        of: fuser::Owner,
        reply: ReplyEntry,
    ) {
        let (name, owner) = (link_name.as_bytes().to_vec(), owner(of));
        let target = target.as_os_str().as_bytes().to_vec();
        self.start(Call::Symlink, async move |s| {
            let result = s.fs.symlink(inode(parent), &name, &target, owner).await;
            let result = s.fs.in_dirs(&[inode(parent)], result).await;
            s.entry("symlink", (inode(parent), &name), result, reply);
        });
    }

    fn rename(
        &self,
        _req: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _whiteout: Option<fuser::Owner>,
        reply: ReplyEmpty,
    ) {
        if flags.bits() & !(libc::RENAME_NOREPLACE | libc::RENAME_EXCHANGE) != 0 {
            return reply.error(Errno::EINVAL);
        }
        let (name, new_name) = (name.as_bytes().to_vec(), newname.as_bytes().to_vec());
        self.start(Call::Rename, async move |s| {
            let (from, to) = (inode(parent), inode(newparent));
            let result = s.fs.rename(from, &name, to, &new_name, flags.bits()).await;
            s.known.renamed();
            let result = s.fs.in_dirs(&[from, to], result).await;
            if result.is_ok() {
                // The kernel has moved its own entries; the recorded parents must follow.
                s.note_parent(&s.fs.lookup(to, &new_name).await, to, &new_name);
                if flags.contains(RenameFlags::RENAME_EXCHANGE) {
                    s.note_parent(&s.fs.lookup(from, &name).await, from, &name);
                }
            }
            empty("rename", result, reply);
        });
    }

    fn link(
        &self,
        _req: &Request,
        ino: INodeNo,
        newparent: INodeNo,
        newname: &OsStr,
        reply: ReplyEntry,
    ) {
        let (file, parent, name) = (inode(ino), inode(newparent), newname.as_bytes().to_vec());
        self.start(Call::Link, async move |s| {
            let result = s.fs.in_dirs(&[parent], s.fs.link(file, parent, &name).await).await;
            s.entry("link", (parent, &name), result, reply);
        });
    }

    fn open(
        &self,
        req: &Request,
        ino: INodeNo,
        flags: fuser::OpenFlags,
        kill_suid_gid: bool,
        reply: ReplyOpen,
    ) {
        let (thread, caches, append) = (req.pid(), caches(flags.0), appends(flags.0));
        let flags = open_flags(flags.0);
        self.start(Call::Open, async move |s| {
            let opened = s.open(inode(ino), thread, flags, append).await;
            match s.opened(opened, kill_suid_gid).await {
                Ok(file) => {
                    let caches = caches | s.at_open(&file.attr, flags.write);
                    reply.opened(fuser::FileHandle(file.handle.0), caches);
                }
                Err(e) => reply.error(errno("open", &e)),
            }
        });
    }

    fn create(
        &self,
        _req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _umask: u32,
        flags: i32,
        kill_suid_gid: bool,
        of: fuser::Owner,
        reply: ReplyCreate,
    ) {
        let (name, owner, caches) = (name.as_bytes().to_vec(), owner(of), caches(flags));
        let flags = open_flags(flags);
        self.start(Call::Create, async move |s| {
            let result = s.fs.create(inode(parent), &name, mode, owner, flags).await;
            let result = s.fs.in_dirs(&[inode(parent)], result).await;
            let result = s.opened(result, kill_suid_gid).await;
            let name = Some((inode(parent), &name[..]));
            s.created("create", name, result, (flags.write, caches), reply);
        });
    }

    fn tmpfile(
        &self,
        _req: &Request,
        parent: INodeNo,
        mode: u32,
        _umask: u32,
        flags: i32,
        _kill_suid_gid: bool,
        of: fuser::Owner,
        reply: ReplyCreate,
    ) {
        let (owner, caches) = (owner(of), caches(flags));
        self.start(Call::Tmpfile, async move |s| {
            let made = s.fs.create_nameless(inode(parent), mode, owner).await;
            let made = s.fs.in_dirs(&[inode(parent)], made).await;
            s.created("tmpfile", None, made, (true, caches), reply);
        });
    }

    fn read(
        &self,
        _req: &Request,
        _ino: INodeNo,
        fh: fuser::FileHandle,
        offset: u64,
        size: u32,
        _flags: fuser::OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        self.start(Call::Read, async move |s| {
            match s.fs.read(FileHandle(fh.0), offset, size.into()).await {
                Ok(bytes) => reply.data(&bytes),
                Err(e) => reply.error(errno("read", &e)),
            }
        });
    }

    fn write(
        &self,
        _req: &Request,
        ino: INodeNo,
        fh: fuser::FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: fuser::OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let (call, handle) = (self.shared.meter.begin(Call::Write), FileHandle(fh.0));
        let len = data.len() as u32;
        // Pages written through a mapping have an offset, even if the file is open for appending.
        let append = appends(flags.0) && !write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let kills = write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        if kills && self.shared.fs.has_privileges(handle).unwrap_or(false) {
            let data = data.to_vec();
            return self.resume(call, async move |s| {
                let result = async {
                    s.fs.end_privileges(s.fs.getattr(inode(ino)).await?).await?;
                    match append {
                        true => s.fs.append(handle, &data).await.map(drop),
                        false => s.fs.write(handle, offset, &data).await,
                    }
                };
                match result.await {
                    Ok(()) => reply.written(len),
                    Err(e) => reply.error(errno("write", &e)),
                }
                s.kernel.forget(inode(ino));
            });
        }
        if append {
            return self.append(call, inode(ino), handle, offset, data, reply);
        }
        // If the buffer has room, this thread copies the data once and replies itself.
        match self.shared.fs.try_write(handle, offset, data) {
            Ok(Some(unsent)) => {
                // The caller already has its reply while this thread sends the bytes.
                reply.written(len);
                self.shared.meter.end(call);
                drop(unsent);
            }
            Ok(None) => {
                let data = data.to_vec();
                self.resume(call, async move |s| match s.fs.write(handle, offset, &data).await {
                    Ok(()) => reply.written(len),
                    Err(e) => reply.error(errno("write", &e)),
                });
            }
            Err(e) => {
                reply.error(errno("write", &e));
                self.shared.meter.end(call);
            }
        }
    }

    fn flush(
        &self,
        _req: &Request,
        _ino: INodeNo,
        fh: fuser::FileHandle,
        lock_owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        self.start(Call::Flush, async move |s| {
            empty("flush", s.close(FileHandle(fh.0), lock_owner).await, reply)
        });
    }

    fn getlk(
        &self,
        _req: &Request,
        _ino: INodeNo,
        fh: fuser::FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: i32,
        pid: u32,
        reply: ReplyLock,
    ) {
        let Some(wanted) = lock(lock_owner, (start, end), typ, pid) else {
            return reply.error(Errno::EINVAL);
        };
        self.start(Call::Getlk, async move |s| {
            match s.in_the_way(FileHandle(fh.0), wanted).await {
                Ok((start, end, typ, pid)) => reply.locked(start, end, typ, pid),
                Err(e) => reply.error(errno("getlk", &e)),
            }
        });
    }

    fn setlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: fuser::FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: i32,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let Some(wanted) = lock(lock_owner, (start, end), typ, pid) else {
            return reply.error(Errno::EINVAL);
        };
        let caller = req.pid();
        self.start(Call::Setlk, async move |s| {
            let locked =
                s.lock(inode(ino), FileHandle(fh.0), wanted, sleep.then_some(caller)).await;
            empty("setlk", locked, reply);
        });
    }

    fn release(
        &self,
        _req: &Request,
        _ino: INodeNo,
        fh: fuser::FileHandle,
        _flags: fuser::OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        self.start(Call::Release, async move |s| {
            empty("release", s.fs.release(FileHandle(fh.0)).await, reply)
        });
    }

    fn fsync(
        &self,
        _req: &Request,
        _ino: INodeNo,
        fh: fuser::FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        self.start(Call::Fsync, async move |s| {
            empty("fsync", s.fs.fsync(FileHandle(fh.0)).await, reply)
        });
    }

    fn ioctl(
        &self,
        _req: &Request,
        _ino: INodeNo,
        _fh: fuser::FileHandle,
        _flags: IoctlFlags,
        _cmd: u32,
        _in_data: &[u8],
        _out_size: u32,
        reply: ReplyIoctl,
    ) {
        // Programs ask this of every file (isatty). ENOTTY is the answer that ioctl(2) names.
        reply.error(Errno::ENOTTY);
    }

    fn opendir(&self, _req: &Request, ino: INodeNo, _flags: fuser::OpenFlags, reply: ReplyOpen) {
        let call = self.shared.meter.begin(Call::Opendir);
        let id = self.shared.next_stream.fetch_add(1, Ordering::Relaxed);
        let stream = Arc::new(tokio::sync::Mutex::new(DirStream::new(inode(ino))));
        self.shared.streams().insert(id, stream);
        reply.opened(fuser::FileHandle(id), FopenFlags::empty());
        self.shared.meter.end(call);
    }

    fn releasedir(
        &self,
        _req: &Request,
        _ino: INodeNo,
        fh: fuser::FileHandle,
        _flags: fuser::OpenFlags,
        reply: ReplyEmpty,
    ) {
        let call = self.shared.meter.begin(Call::Releasedir);
        self.shared.streams().remove(&fh.0);
        reply.ok();
        self.shared.meter.end(call);
    }

    fn readdir(
        &self,
        req: &Request,
        dir: INodeNo,
        fh: fuser::FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let Some(stream) = self.shared.streams().get(&fh.0).cloned() else {
            return reply.error(Errno::EBADF);
        };
        let (dir, request) = (inode(dir), req.unique());
        self.start(Call::Readdir, async move |s| {
            let mut stream = stream.lock().await;
            match part(&s, &mut stream, offset).await {
                Ok(part) if part.lacks_attrs() => {
                    s.device.send_names(request, &part, Reply::Plain(reply));
                }
                Ok(part) => {
                    part.fill(|position, name, inode, a| {
                        let kind = kind(a.map_or(FileKind::Directory, |a| a.kind));
                        reply.add(ino(inode), position, kind, OsStr::from_bytes(name))
                    });
                    reply.ok();
                }
                Err(e) if s.is_removed(dir, &e) => reply.ok(),
                Err(e) => reply.error(errno("readdir", &e)),
            }
        });
    }

    fn readdirplus(
        &self,
        req: &Request,
        dir: INodeNo,
        fh: fuser::FileHandle,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let Some(stream) = self.shared.streams().get(&fh.0).cloned() else {
            return reply.error(Errno::EBADF);
        };
        let (dir, request) = (inode(dir), req.unique());
        self.start(Call::Readdirplus, async move |s| {
            let mut stream = stream.lock().await;
            match part(&s, &mut stream, offset).await {
                Ok(part) if part.lacks_attrs() => {
                    s.device.send_names(request, &part, Reply::Plus(reply));
                }
                Ok(part) => {
                    // Keeps notifications back until the kernel has the reply.
                    let turn = s.kernel.turn();
                    part.fill(|position, name, inode, a| {
                        // The reply has one lifetime, for the name and the attributes.
                        let mut ttl = a.map_or(Duration::ZERO, |a| turn.attr_ttl(a));
                        if !ttl.is_zero() {
                            ttl = ttl.min(turn.name_ttl(dir, name, inode));
                        }
                        let told = a.map_or_else(|| unnamed_directory(inode), attr);
                        let (file, ino) = (OsStr::from_bytes(name), ino(inode));
                        let full = reply.add(ino, position, file, &ttl, &told, NEVER_REUSED);
                        if let Some(a) = a.filter(|_| !full) {
                            s.known.record(a);
                        }
                        full
                    });
                    reply.ok();
                }
                Err(e) if s.is_removed(dir, &e) => reply.ok(),
                Err(e) => reply.error(errno("readdir", &e)),
            }
        });
    }

    fn fsyncdir(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: fuser::FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        // Only creates can be delayed. Other changes of names are durable when they return.
        self.start(Call::Fsyncdir, async move |s| {
            empty("fsyncdir", s.fs.fsync_dir(inode(ino)).await, reply)
        });
    }

    fn statfs(&self, _req: &Request, _ino: INodeNo, reply: ReplyStatfs) {
        self.start(Call::Statfs, async move |s| match s.fs.statfs().await {
            Ok(c) => {
                let block = u64::from(STATFS_BLOCK);
                let (used, free) = (c.used_bytes.div_ceil(block), FREE_BYTES / block);
                let files_free = 1 << 36;
                reply.statfs(
                    used + free,
                    free,
                    free,
                    c.inodes + files_free,
                    files_free,
                    STATFS_BLOCK,
                    ebb_dataplane_protocol::ids::NAME_BYTES_MAX as u32,
                    STATFS_BLOCK,
                );
            }
            Err(e) => reply.error(errno("statfs", &e)),
        });
    }

    fn fallocate(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: fuser::FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        // Other modes are refused, not ignored.
        let end = offset.checked_add(length);
        let (0, Some(end)) = (mode, end) else { return reply.error(Errno::EOPNOTSUPP) };
        let (handle, ends_privileges) = (FileHandle(fh.0), may_not_keep_privileges(req));
        self.start(Call::Fallocate, async move |s| {
            empty("fallocate", s.extend(inode(ino), handle, end, ends_privileges).await, reply);
        });
    }

    fn setxattr(
        &self,
        _req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        _position: u32,
        reply: ReplyEmpty,
    ) {
        self.set_xattr(inode(ino), name, value, flags, reply);
    }

    fn getxattr(&self, _r: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        self.get_xattr(inode(ino), name, size, reply);
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        self.list_xattrs(inode(ino), req.uid() == Some(0), size, reply);
    }

    fn removexattr(&self, _req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove_xattr(inode(ino), name, reply);
    }

    fn statx(
        &self,
        _req: &Request,
        _ino: INodeNo,
        _fh: Option<fuser::FileHandle>,
        _flags: u32,
        _mask: fuser::StatxMask,
        reply: fuser::ReplyStatx,
    ) {
        // `getattr` returns everything, and the kernel uses it after this error.
        reply.error(Errno::ENOSYS);
    }

    fn lseek(
        &self,
        _req: &Request,
        _ino: INodeNo,
        _fh: fuser::FileHandle,
        _offset: i64,
        _whence: i32,
        reply: ReplyLseek,
    ) {
        // After this error the kernel handles lseek itself.
        reply.error(Errno::ENOSYS);
    }
}
