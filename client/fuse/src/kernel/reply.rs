//! Writes the bodies of replies.

use super::IO_BYTES_MAX;
use super::request::{DIRECT_IO_HANDLE_BIT, FuseInitRequest, OFFSET_MAX};
use ebb_client::{Attr, ConflictingLock, FileKind, StatFs};
use ebb_metaplane_protocol::user_table::{QuotaLimits, VolumeStatus};
use std::time::Duration;

/// Flags of the reply to an open.
pub(crate) mod open {
    /// FOPEN_DIRECT_IO: reads and writes of this open file bypass the kernel's page cache.
    pub(crate) const DIRECT_IO: u32 = 1;
    /// FOPEN_KEEP_CACHE: the kernel keeps the file's cached pages instead of dropping them at this
    /// open.
    pub(crate) const KEEP_CACHE: u32 = 2;
    /// FOPEN_NOFLUSH: a close sends no FLUSH. Kernels before Linux 5.16 ignore it.
    pub(crate) const NOFLUSH: u32 = 32;
    /// FOPEN_PASSTHROUGH: the kernel reads and maps a backing file in place of this one.
    pub(super) const PASSTHROUGH: u32 = 128;
}

/// The oldest supported minor version of the protocol, that of Linux 4.20.
const PROTOCOL_MINOR_MIN: u32 = 28;
/// The minor version that this code speaks.
const PROTOCOL_MINOR: u32 = 40;
/// Maximum number of background requests, such as readahead, that the kernel may have in flight.
/// At the limit all reads wait, so it is far above the readers that a silent bucket may hold up
/// (R243). A read that waits holds no buffer.
const BACKGROUND_REQUESTS_MAX: u16 = 16_384;
/// From this many background requests on, the kernel reads only what a program waits for.
const CONGESTION_THRESHOLD: u16 = 48;
/// Unit of `st_blocks`.
const SECTOR_BYTES: u64 = 512;
/// Shown in `st_blksize`, and the unit of statfs(2).
const BLOCK_BYTES: u32 = 4096;
/// The free space in bytes that `df` shows without a quota. This value and
/// `STATFS_FAKE_FREE_INODES` are arbitrary large numbers, because S3 has no capacity limit.
const STATFS_FAKE_FREE_BYTES: u64 = 1 << 50;
const STATFS_FAKE_FREE_INODES: u64 = 1 << 36;
/// Size in bytes of the kernel's `struct fuse_entry_out`.
const FUSE_ENTRY_OUT_BYTES: usize = 128;
const FUSE_DIRENT_HEADER_BYTES: usize = 24;

/// The FUSE features that every mount asks for in its reply to INIT, as bit positions.
///
/// ASYNC_DIO is left out. With it, the kernel would send all parts of a large O_DIRECT write at
/// once, and the mount would have to keep them in its memory (R265).
const WANTED_FEATURE_BITS: [u32; 13] = [
    0,  // ASYNC_READ
    3,  // ATOMIC_O_TRUNC
    4,  // EXPORT_SUPPORT
    5,  // BIG_WRITES
    13, // DO_READDIRPLUS
    14, // READDIRPLUS_AUTO
    18, // PARALLEL_DIROPS
    22, // MAX_PAGES
    23, // CACHE_SYMLINKS
    28, // HANDLE_KILLPRIV_V2: the kernel needn't read the attributes before each chown
    30, // INIT_EXT
    36, // DIRECT_IO_ALLOW_MMAP: appended files can be mapped
    43, // HAS_SYNCFS (protocol 7.47): only for a mount by root in the first user namespace
];
/// The feature bits FUSE_POSIX_LOCKS and FUSE_FLOCK_LOCKS, which make the kernel pass file locks to
/// the mount.
const LOCK_FEATURE_BITS: u64 = 1 << 1 | 1 << 10;
const FUSE_DIRECT_IO_ALLOW_MMAP: u64 = 1 << 36;
const FUSE_PASSTHROUGH: u64 = 1 << 37;
const FUSE_HAS_RESEND: u64 = 1 << 39;

/// The body of a reply.
#[derive(Debug, Default)]
pub(crate) struct ReplyBody(Vec<u8>);

impl std::ops::Deref for ReplyBody {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

/// A directory entry in a reply (`fuse_entry_out`): the FUSE node id, the attributes, and how long
/// the kernel may cache them.
pub(crate) struct FuseEntryOut<'a> {
    pub(crate) fuse_node_id: u64,
    pub(crate) attr: &'a Attr,
    /// How long the kernel may cache the name. `attr_ttl` is the same for the attributes.
    pub(crate) dentry_ttl: Duration,
    pub(crate) attr_ttl: Duration,
}

impl FuseInitRequest {
    /// The reply to INIT, with the features that both sides support. `None`: the kernel is too old.
    pub(crate) fn negotiate_init_reply(
        &self,
        with_locks: bool,
        with_passthrough: bool,
    ) -> Option<ReplyBody> {
        let wanted = WANTED_FEATURE_BITS
            .iter()
            .fold(if with_locks { LOCK_FEATURE_BITS } else { 0 }, |all, bit| all | 1 << bit);
        let wanted = wanted | if with_passthrough { FUSE_PASSTHROUGH } else { 0 };
        let features = wanted & self.features;
        // The kernel allows two levels of stacked file systems. One is left for an overlayfs above
        // the mount, so a backing file can't be on one.
        let stack_depth = u32::from(features & FUSE_PASSTHROUGH != 0);
        let pages = (IO_BYTES_MAX as usize / rustix::param::page_size()) as u16;
        let body = ReplyBody::default()
            .put_u32(7)
            .put_u32(PROTOCOL_MINOR)
            .put_u32(self.readahead_bytes)
            .put_u32(features as u32);
        let body = body
            .put_u16(BACKGROUND_REQUESTS_MAX)
            .put_u16(CONGESTION_THRESHOLD)
            .put_u32(IO_BYTES_MAX)
            .put_u32(1);
        let body = body.put_u16(pages).put_u16(0).put_u32((features >> 32) as u32);
        let body = body.put_u32(stack_depth).put_bytes(&[0; 24]);
        (self.version >= (7, PROTOCOL_MINOR_MIN)).then_some(body)
    }

    /// Whether the kernel writes back and drops the cached pages that a direct write covers (Linux
    /// 6.6 and later).
    pub(crate) fn has_coherent_direct_io(&self) -> bool {
        self.features & FUSE_DIRECT_IO_ALLOW_MMAP != 0
    }

    /// Whether the kernel can resend unanswered requests to a new server process (Linux 6.9 and
    /// later).
    pub(crate) fn can_resend_unanswered_requests(&self) -> bool {
        self.features & FUSE_HAS_RESEND != 0
    }
}

fn type_bits(kind: FileKind) -> u32 {
    match kind {
        FileKind::File | FileKind::HardLink => libc::S_IFREG,
        FileKind::Directory => libc::S_IFDIR,
        FileKind::Symlink => libc::S_IFLNK,
        FileKind::Fifo => libc::S_IFIFO,
        FileKind::Socket => libc::S_IFSOCK,
        FileKind::CharDevice => libc::S_IFCHR,
        FileKind::BlockDevice => libc::S_IFBLK,
    }
}

impl ReplyBody {
    fn put_bytes(mut self, bytes: &[u8]) -> Self {
        self.0.reserve(FUSE_ENTRY_OUT_BYTES.saturating_sub(self.0.len()));
        self.0.extend_from_slice(bytes);
        self
    }

    fn put_u16(self, n: u16) -> Self {
        self.put_bytes(&n.to_ne_bytes())
    }

    pub(crate) fn put_u32(self, n: u32) -> Self {
        self.put_bytes(&n.to_ne_bytes())
    }

    pub(crate) fn put_u64(self, n: u64) -> Self {
        self.put_bytes(&n.to_ne_bytes())
    }

    /// Appends the attributes as a `struct fuse_attr`.
    fn put_attr(self, a: &Attr) -> Self {
        let (size, device) = match a.kind {
            FileKind::CharDevice | FileKind::BlockDevice => (0, a.size as u32),
            _ => (a.size, 0),
        };
        let times = [a.atime.0, a.mtime.0, a.ctime.0];
        let body =
            self.put_u64(a.inode.to_st_ino()).put_u64(size).put_u64(size.div_ceil(SECTOR_BYTES));
        let body =
            times.iter().fold(body, |body, t| body.put_u64(t.div_euclid(1_000_000_000) as u64));
        let body =
            times.iter().fold(body, |body, t| body.put_u32(t.rem_euclid(1_000_000_000) as u32));
        let body = body
            .put_u32(type_bits(a.kind) | a.mode & 0o7777)
            .put_u32(a.nlink)
            .put_u32(a.uid)
            .put_u32(a.gid);
        body.put_u32(device).put_u32(BLOCK_BYTES).put_u32(0)
    }

    /// Builds the reply to GETATTR or SETATTR (`fuse_attr_out`), which the kernel may cache for
    /// `ttl`.
    pub(crate) fn from_attr(a: &Attr, ttl: Duration) -> Self {
        Self::default().put_u64(ttl.as_secs()).put_u32(ttl.subsec_nanos()).put_u32(0).put_attr(a)
    }

    /// Appends a `fuse_entry_out`. Its generation field is 0, because inode numbers are never
    /// reused.
    pub(crate) fn put_entry_out(self, e: &FuseEntryOut<'_>) -> Self {
        let body = self
            .put_u64(e.fuse_node_id)
            .put_u64(0)
            .put_u64(e.dentry_ttl.as_secs())
            .put_u64(e.attr_ttl.as_secs());
        body.put_u32(e.dentry_ttl.subsec_nanos())
            .put_u32(e.attr_ttl.subsec_nanos())
            .put_attr(e.attr)
    }

    /// Adds a `fuse_open_out`.
    pub(crate) fn put_open_out(self, handle: u64, flags: u32) -> Self {
        let direct = if flags & open::DIRECT_IO != 0 { DIRECT_IO_HANDLE_BIT } else { 0 };
        self.put_u64(handle | direct).put_u32(flags).put_u32(0)
    }

    /// Builds the `fuse_open_out` of an open that uses a backing file.
    pub(crate) fn from_frozen_open(handle: u64, backing_id: u32) -> Self {
        Self::default().put_u64(handle).put_u32(open::PASSTHROUGH).put_u32(backing_id)
    }

    /// Builds a reply that has only a byte count: `fuse_write_out` or `fuse_getxattr_out`.
    pub(crate) fn from_byte_count(bytes: u32) -> Self {
        Self::default().put_u32(bytes).put_u32(0)
    }

    /// Builds the reply to GETLK (`fuse_lk_out`): the conflicting lock, or F_UNLCK if there is
    /// none.
    pub(crate) fn from_conflicting_lock(lock: Option<ConflictingLock>) -> Self {
        let kind = |l: &ConflictingLock| if l.is_exclusive { libc::F_WRLCK } else { libc::F_RDLCK };
        let (start, end, kind, pid) = lock.map_or((0, 0, libc::F_UNLCK, 0), |l| {
            (l.first_byte, l.last_byte, kind(&l), l.holder_pid)
        });
        Self::default()
            .put_u64(start)
            .put_u64(end.min(OFFSET_MAX))
            .put_u32(kind as u32)
            .put_u32(pid)
    }

    /// Builds the reply to STATFS (`fuse_statfs_out`), for `volume` or else the whole file system.
    pub(crate) fn from_statfs(s: &StatFs, volume: Option<&VolumeStatus>) -> Self {
        let (limits, bytes, inodes) = match volume {
            Some(volume) => (volume.limits, volume.bytes, volume.names),
            None => (QuotaLimits::default(), s.used_bytes, s.used_inode_count),
        };
        let blocks = |bytes: u64| bytes.div_ceil(u64::from(BLOCK_BYTES));
        let total = blocks(limits.bytes).min(blocks(bytes) + blocks(STATFS_FAKE_FREE_BYTES));
        let free = total.saturating_sub(blocks(bytes));
        let total_inodes = limits.names.min(inodes + STATFS_FAKE_FREE_INODES);
        let name_bytes = ebb_dataplane_protocol::NAME_BYTES_MAX as u32;
        let body = Self::default().put_u64(total).put_u64(free).put_u64(free);
        let body = body.put_u64(total_inodes).put_u64(total_inodes.saturating_sub(inodes));
        body.put_u32(BLOCK_BYTES).put_u32(name_bytes).put_u32(BLOCK_BYTES).put_bytes(&[0; 28])
    }
}

/// The reply to READDIR or READDIRPLUS.
pub(crate) struct ReaddirReply {
    pub(crate) body: ReplyBody,
    capacity_bytes: usize,
    is_readdirplus: bool,
}

impl ReaddirReply {
    pub(crate) fn new(capacity: u32, is_readdirplus: bool) -> Self {
        Self { body: ReplyBody::default(), capacity_bytes: capacity as usize, is_readdirplus }
    }

    /// Appends a directory entry; `next_offset` is the position of the next entry. Returns `false`
    /// if the reply is full. `entry` supplies the attributes for READDIRPLUS, and is called only if
    /// the kernel will get them.
    pub(crate) fn try_add_entry<'a>(
        &mut self,
        name: &[u8],
        next_offset: u64,
        st_ino: u64,
        kind: Option<FileKind>,
        entry: impl FnOnce() -> Option<FuseEntryOut<'a>>,
    ) -> bool {
        let before = if self.is_readdirplus { FUSE_ENTRY_OUT_BYTES } else { 0 };
        let end =
            self.body.len() + (before + FUSE_DIRENT_HEADER_BYTES + name.len()).next_multiple_of(8);
        if end > self.capacity_bytes {
            return false;
        }
        let body = std::mem::take(&mut self.body);
        let body = match self.is_readdirplus.then(entry).flatten() {
            Some(entry) => body.put_entry_out(&entry),
            // An all-zero `fuse_entry_out` (node id 0) tells the kernel that this entry has only a
            // name, and no attributes.
            None => body.put_bytes(&[0; FUSE_ENTRY_OUT_BYTES][..before]),
        };
        let d_type = kind.map_or(libc::DT_UNKNOWN.into(), |kind| type_bits(kind) >> 12);
        self.body = body
            .put_u64(st_ino)
            .put_u64(next_offset)
            .put_u32(name.len() as u32)
            .put_u32(d_type)
            .put_bytes(name);
        self.body.0.resize(end, 0);
        true
    }
}
