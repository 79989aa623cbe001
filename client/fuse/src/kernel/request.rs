//! Reads the kernel's requests.

use ebb_client::{
    FileHandle, FileOwner, LockMode, RangeLockRequest, SetAttr, TimeChange, UnixNanos,
};

/// The bit that the kernel sets in a request's unique id when it resends the request to a new
/// server process.
pub(crate) const RESENT_BIT: u64 = 1 << 63;
/// The kernel's largest offset; in a lock it means the end of the file.
pub(super) const OFFSET_MAX: u64 = i64::MAX as u64;
/// The bit that the mount sets in a FUSE file handle if the file bypasses the kernel's page cache
/// ([`super::open::DIRECT_IO`]). Appended files and new write-only files do that.
///
/// A write's own O_APPEND flag can't replace this bit, because `fcntl` can clear the flag after the
/// open. The bit is kept in the handle, and not in this process's memory, so that it survives a
/// restart of the FUSE server.
pub(super) const DIRECT_IO_HANDLE_BIT: u64 = 1 << 63;

/// A parsed request of the kernel.
#[derive(Debug)]
pub(crate) struct Request<'a> {
    /// The request's unique id, which the reply must repeat.
    pub(crate) unique: u64,
    /// The FUSE node id of the inode that the request is about. For a request with a name, the node
    /// id of the directory.
    pub(crate) fuse_node_id: u64,
    /// The caller's user and group.
    pub(crate) caller_uid_gid: FileOwner,
    /// The id of the calling thread; 0 if the thread is in another PID namespace.
    pub(crate) caller_thread_id: u32,
    pub(crate) operation: Operation<'a>,
}

/// The version and features that the kernel announces in its first request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FuseInitRequest {
    pub(crate) version: (u32, u32),
    pub(crate) readahead_bytes: u32,
    pub(crate) features: u64,
}

/// The arguments of a read or a write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadWriteArgs {
    pub(crate) file_handle: FileHandle,
    pub(crate) offset: u64,
    pub(crate) size_bytes: u32,
    /// Whether the write is the kernel's writeback of dirty pages of a memory mapping.
    pub(crate) is_mmap_writeback: bool,
    /// Whether the write must clear the file's set-user-ID and set-group-ID bits.
    pub(crate) clears_setid_bits: bool,
    /// The open(2) flags of the file, including O_SYNC or O_DSYNC if `pwritev2` has asked for a
    /// sync.
    pub(crate) open_flags: i32,
    /// The file was opened with [`super::open::DIRECT_IO`].
    pub(crate) bypasses_page_cache: bool,
    /// Whether a read's bytes go straight to a program. Only then does the kernel send a lock owner
    /// (`fuse_send_read` in fs/fuse/file.c). A page fault fills the page cache with any open.
    pub(crate) is_for_program: bool,
}

impl ReadWriteArgs {
    pub(crate) fn range(&self) -> std::ops::Range<u64> {
        self.offset..self.offset.saturating_add(self.size_bytes.into())
    }

    /// Whether a write must be durable before its reply. After a write through its page cache, the
    /// kernel sends an FSYNC for O_SYNC and O_DSYNC. It sends none for a file that bypasses the
    /// cache. If release 0.1.0 has mounted, it sends none after an asynchronous write with
    /// O_DIRECT, either.
    pub(crate) fn needs_sync_before_reply(&self) -> bool {
        // O_SYNC includes the bit of O_DSYNC.
        let is_synchronous = self.open_flags & libc::O_DSYNC != 0 && !self.is_mmap_writeback;
        is_synchronous && (self.bypasses_page_cache || self.open_flags & libc::O_DIRECT != 0)
    }
}

/// The requests that a mount answers.
#[derive(Debug)]
pub(crate) enum Operation<'a> {
    Init(FuseInitRequest),
    Destroy,
    /// The caller of the request with this unique id has received a signal.
    Interrupt(u64),
    /// The kernel drops references to inodes: each FUSE node id with the number of look-ups to
    /// subtract. This request gets no reply.
    Forget(Vec<(u64, u64)>),
    Lookup(&'a [u8]),
    /// A request for attributes. It has the open file's handle if the kernel needs the attributes
    /// for a read or a seek.
    Getattr(Option<FileHandle>),
    Setattr {
        set: SetAttr,
        is_by_path: bool,
        clears_setid_bits: bool,
    },
    Readlink,
    Symlink {
        name: &'a [u8],
        target: &'a [u8],
    },
    Mknod {
        mode: u32,
        device: u32,
        name: &'a [u8],
    },
    Mkdir {
        mode: u32,
        name: &'a [u8],
    },
    Unlink(&'a [u8]),
    Rmdir(&'a [u8]),
    Rename {
        to: u64,
        flags: u32,
        name: &'a [u8],
        new_name: &'a [u8],
    },
    Link {
        file: u64,
        name: &'a [u8],
    },
    Open {
        flags: i32,
        clears_setid_bits: bool,
    },
    /// Creates and opens a file. `name` is `None` for O_TMPFILE.
    Create {
        flags: i32,
        mode: u32,
        clears_setid_bits: bool,
        name: Option<&'a [u8]>,
    },
    Read(ReadWriteArgs),
    Write(ReadWriteArgs, &'a [u8]),
    /// FUSE_FLUSH: a program closes a file descriptor. The number is the lock owner id of the
    /// closing process, whose POSIX locks on the file must be released.
    Flush(FileHandle, u64),
    Fsync(FileHandle),
    Release(FileHandle),
    Fallocate {
        file: FileHandle,
        offset: u64,
        length: u64,
        mode: u32,
    },
    Getlk(FileHandle, RangeLockRequest),
    Setlk {
        file: FileHandle,
        lock: RangeLockRequest,
        waits: bool,
    },
    Opendir,
    Readdir {
        stream: u64,
        offset: u64,
        size: u32,
        is_plus: bool,
    },
    Releasedir(u64),
    Fsyncdir,
    /// sync(2) or syncfs(2). Only a kernel that offers FUSE_HAS_SYNCFS sends it.
    Syncfs,
    Statfs,
    /// Only a mount with `noperm` gets this request, for access(2) and chdir(2).
    Access {
        mask: u32,
    },
    Setxattr {
        flags: i32,
        name: &'a [u8],
        value: &'a [u8],
    },
    Getxattr {
        size: u32,
        name: &'a [u8],
    },
    Listxattr {
        size: u32,
    },
    Removexattr(&'a [u8]),
    /// An unsupported or malformed request, which is answered with this errno. After ENOSYS the
    /// kernel sends no more requests of that kind.
    Refused(i32),
}

/// A cursor over the bytes of a kernel request, which parses one field after another.
struct FieldReader<'a>(&'a [u8]);

impl<'a> FieldReader<'a> {
    fn read_bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }

    fn read_u32(&mut self) -> Option<u32> {
        Some(u32::from_ne_bytes(self.read_bytes(4)?.try_into().ok()?))
    }

    fn read_u64(&mut self) -> Option<u64> {
        Some(u64::from_ne_bytes(self.read_bytes(8)?.try_into().ok()?))
    }

    fn skip(&mut self, len: usize) -> Option<&mut Self> {
        self.read_bytes(len).map(|_| self)
    }

    fn read_file_handle(&mut self) -> Option<FileHandle> {
        self.read_u64().map(|handle| FileHandle(handle & !DIRECT_IO_HANDLE_BIT))
    }

    fn read_name(&mut self) -> Option<&'a [u8]> {
        let name = self.read_bytes(self.0.iter().position(|b| *b == 0)?);
        self.skip(1).and(name)
    }

    /// Parses the arguments of a read or a write (`fuse_read_in` or `fuse_write_in`).
    fn read_io_args(&mut self) -> Option<ReadWriteArgs> {
        let (handle, offset, size_bytes, how) =
            (self.read_u64()?, self.read_u64()?, self.read_u32()?, self.read_u32()?);
        let open_flags = self.skip(8)?.read_u32()? as i32;
        self.skip(4)?;
        Some(ReadWriteArgs {
            file_handle: FileHandle(handle & !DIRECT_IO_HANDLE_BIT),
            offset,
            size_bytes,
            is_mmap_writeback: how & 1 != 0,
            clears_setid_bits: how & 4 != 0,
            open_flags,
            bypasses_page_cache: handle & DIRECT_IO_HANDLE_BIT != 0,
            is_for_program: how & 2 != 0,
        })
    }

    /// Parses the lock in a `fuse_lk_in`, whose file handle was already read.
    fn read_file_lock(&mut self) -> Option<RangeLockRequest> {
        let (owner, first_byte, end) = (self.read_u64()?, self.read_u64()?, self.read_u64()?);
        let mode = match self.read_u32()? as i32 {
            libc::F_RDLCK => LockMode::Shared,
            libc::F_WRLCK => LockMode::Exclusive,
            libc::F_UNLCK => LockMode::Unlock,
            _ => return None,
        };
        let end = if end >= OFFSET_MAX { u64::MAX } else { end };
        Some(RangeLockRequest { owner, first_byte, last_byte: end, mode, pid: self.read_u32()? })
    }

    /// Parses the arguments of SETATTR (`fuse_setattr_in`).
    fn read_setattr(&mut self) -> Option<Operation<'a>> {
        let valid = self.read_u32()?;
        let has = |bit: u32| valid >> bit & 1 == 1;
        let size = self.skip(12)?.read_u64()?;
        let (atime, mtime) = (self.skip(8)?.read_u64()?, self.read_u64()?);
        let (atime_ns, mtime_ns) = (self.skip(8)?.read_u32()?, self.read_u32()?);
        let mode = self.skip(4)?.read_u32()? & 0o7777;
        let (uid, gid) = (self.skip(4)?.read_u32()?, self.read_u32()?);
        let time = |is_now, seconds: u64, nanos: u32| {
            let nanos = i128::from(seconds as i64) * 1_000_000_000 + i128::from(nanos);
            let at = UnixNanos(nanos.clamp((-i64::MAX).into(), i64::MAX.into()) as i64);
            if is_now { TimeChange::Now } else { TimeChange::At(at) }
        };
        let set = SetAttr {
            mode: has(0).then_some(mode),
            uid: has(1).then_some(uid),
            gid: has(2).then_some(gid),
            size: has(3).then_some(size),
            atime: has(4).then(|| time(has(7), atime, atime_ns)),
            mtime: has(5).then(|| time(has(8), mtime, mtime_ns)),
        };
        Some(Operation::Setattr { set, is_by_path: !has(6), clears_setid_bits: has(11) })
    }

    /// Parses the arguments of the request with this opcode. Rust evaluates a struct's fields in
    /// the order written, so that order must match the kernel's layout.
    fn read_operation(&mut self, opcode: u32, node: u64) -> Option<Operation<'a>> {
        use Operation::*;
        Some(match opcode {
            1 => Lookup(self.read_name()?),
            2 => Forget(vec![(node, self.read_u64()?)]),
            3 => {
                let has_file = self.read_u32()? & 1 != 0;
                Getattr(has_file.then_some(self.skip(4)?.read_file_handle()?))
            }
            4 => self.read_setattr()?,
            5 => Readlink,
            6 => Symlink { name: self.read_name()?, target: self.read_name()? },
            8 => Mknod {
                mode: self.read_u32()?,
                device: self.read_u32()?,
                name: self.skip(8)?.read_name()?,
            },
            9 => Mkdir { mode: self.read_u32()?, name: self.skip(4)?.read_name()? },
            10 => Unlink(self.read_name()?),
            11 => Rmdir(self.read_name()?),
            12 => Rename {
                to: self.read_u64()?,
                flags: 0,
                name: self.read_name()?,
                new_name: self.read_name()?,
            },
            13 => Link { file: self.read_u64()?, name: self.read_name()? },
            14 => Open {
                flags: self.read_u32()? as i32,
                clears_setid_bits: self.read_u32()? & 1 != 0,
            },
            15 => Read(self.read_io_args()?),
            16 => {
                let io = self.read_io_args()?;
                Write(io, self.read_bytes(io.size_bytes as usize)?)
            }
            17 => Statfs,
            18 => Release(self.read_file_handle()?),
            20 => Fsync(self.read_file_handle()?),
            21 => {
                let (size, flags) = (self.read_u32()? as usize, self.read_u32()? as i32);
                Setxattr { flags, name: self.read_name()?, value: self.read_bytes(size)? }
            }
            22 => Getxattr { size: self.read_u32()?, name: self.skip(4)?.read_name()? },
            23 => Listxattr { size: self.read_u32()? },
            24 => Removexattr(self.read_name()?),
            25 => Flush(self.read_file_handle()?, self.skip(8)?.read_u64()?),
            26 => {
                let (version, readahead_bytes) =
                    ((self.read_u32()?, self.read_u32()?), self.read_u32()?);
                let features =
                    u64::from(self.read_u32()?) | u64::from(self.read_u32().unwrap_or(0)) << 32;
                Init(self::FuseInitRequest { version, readahead_bytes, features })
            }
            27 => Opendir,
            28 | 44 => Readdir {
                stream: self.read_u64()?,
                offset: self.read_u64()?,
                size: self.read_u32()?,
                is_plus: opcode == 44,
            },
            29 => Releasedir(self.read_u64()?),
            30 => Fsyncdir,
            31 => Getlk(self.read_file_handle()?, self.read_file_lock()?),
            32 | 33 => Setlk {
                file: self.read_file_handle()?,
                lock: self.read_file_lock()?,
                waits: opcode == 33,
            },
            35 | 51 => Create {
                flags: self.read_u32()? as i32,
                mode: self.read_u32()?,
                clears_setid_bits: self.skip(4)?.read_u32()? & 1 != 0,
                name: if opcode == 35 { Some(self.read_name()?) } else { None },
            },
            34 => Access { mask: self.read_u32()? },
            36 => Interrupt(self.read_u64()?),
            38 => Destroy,
            // IOCTL: no ioctl is supported. Programs try one on every file (isatty), and ENOTTY is
            // the error that ioctl(2) prescribes.
            39 => Refused(libc::ENOTTY),
            42 => {
                let count = self.read_u32()?;
                self.skip(4)?;
                Forget(
                    (0..count)
                        .map(|_| Some((self.read_u64()?, self.read_u64()?)))
                        .collect::<Option<_>>()?,
                )
            }
            43 => Fallocate {
                file: self.read_file_handle()?,
                offset: self.read_u64()?,
                length: self.read_u64()?,
                mode: self.read_u32()?,
            },
            45 => Rename {
                to: self.read_u64()?,
                flags: self.read_u32()?,
                name: self.skip(4)?.read_name()?,
                new_name: self.read_name()?,
            },
            50 => Syncfs,
            _ => Refused(libc::ENOSYS),
        })
    }
}

impl<'a> Request<'a> {
    /// Parses a request that was read from /dev/fuse. `None`: the bytes are shorter than a request
    /// header.
    pub(crate) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let mut fields = FieldReader(bytes);
        let (opcode, unique, fuse_node_id) =
            (fields.skip(4)?.read_u32()?, fields.read_u64()?, fields.read_u64()?);
        let (caller_uid_gid, caller_thread_id) =
            (FileOwner { uid: fields.read_u32()?, gid: fields.read_u32()? }, fields.read_u32()?);
        let operation = fields.skip(4)?.read_operation(opcode, fuse_node_id);
        let operation = operation.unwrap_or(Operation::Refused(libc::EINVAL));
        Some(Self { unique, fuse_node_id, caller_uid_gid, caller_thread_id, operation })
    }

    /// Whether the kernel has resent this request, because the mount's previous server process had
    /// read it and died.
    pub(crate) fn is_resent(&self) -> bool {
        self.unique & RESENT_BIT != 0
    }
}

impl Operation<'_> {
    /// Returns the handle of the open file for a read, write, flush, fsync, fallocate or lock
    /// request. Returns `None` for all other requests.
    pub(crate) fn file_handle(&self) -> Option<FileHandle> {
        match self {
            Self::Read(io) | Self::Write(io, _) => Some(io.file_handle),
            Self::Flush(file, _) | Self::Fsync(file) | Self::Getlk(file, _) => Some(*file),
            Self::Fallocate { file, .. } | Self::Setlk { file, .. } => Some(*file),
            _ => None,
        }
    }

    /// Whether the request may have another result if it is carried out twice.
    pub(crate) fn is_non_idempotent(&self) -> bool {
        use Operation::*;
        match self {
            Open { flags, .. } => flags & libc::O_TRUNC != 0,
            Setattr { .. } | Symlink { .. } | Mknod { .. } | Mkdir { .. } | Unlink(_) => true,
            Rmdir(_) | Rename { .. } | Link { .. } | Create { .. } | Write(..) => true,
            Setxattr { .. } | Removexattr(_) => true,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::ReplyBody;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    fn header(opcode: u32) -> ReplyBody {
        ReplyBody::default().put_u32(0).put_u32(opcode).put_u64(2).put_u64(1).put_u64(0).put_u64(0)
    }

    #[test]
    fn no_bytes_make_the_parser_panic() {
        let mut rng = StdRng::seed_from_u64(1);
        for opcode in (0..60).cycle().take(60_000) {
            let mut bytes = header(opcode).to_vec();
            bytes.extend(
                (0..rng.random_range(0..100)).map(|_| rng.random::<u8>() & rng.random::<u8>()),
            );
            assert!(Request::parse(&bytes).is_some());
            assert!(Request::parse(&bytes[..rng.random_range(0..40)]).is_none());
        }
    }

    #[test]
    fn a_lock_to_the_end_has_none() {
        let lock = |end, kind: i32| {
            let bytes = header(31)
                .put_u64(1)
                .put_u64(3)
                .put_u64(7)
                .put_u64(end)
                .put_u32(kind as u32)
                .put_u32(4);
            match Request::parse(&bytes).expect("a request").operation {
                Operation::Getlk(_, lock) => Some((lock.first_byte, lock.last_byte)),
                _ => None,
            }
        };
        assert_eq!(lock(OFFSET_MAX, libc::F_WRLCK), Some((7, u64::MAX)));
        assert_eq!(lock(9, libc::F_RDLCK), Some((7, 9)));
        assert_eq!(lock(9, 77), None);
    }
}
