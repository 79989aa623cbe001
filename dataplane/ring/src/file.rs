//! Opens device files, and does the blocking work on them before a reactor runs.
//!
//! A device file is locked exclusively, so that two servers never share it. It is opened with
//! O_DIRECT if its file system allows that for blocks of 4 KiB. If not, it uses the page cache, and
//! keeps the same alignment (ADR 0026).
//!
//! Preallocated space is also filled with zeros ([`ZeroFiller`]). Otherwise the file system must
//! journal the first write to it, which costs 1.6 to 2.7 times as much as an overwrite.

use std::fs::{File, FileType, OpenOptions};
use std::io::{self, ErrorKind, Seek, SeekFrom};
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, FcntlArg, Flock, FlockArg, OFlag, PosixFadviseAdvice};
use nix::fcntl::{fallocate, fcntl, posix_fadvise};
use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};
use nix::unistd::{Whence, lseek};

use crate::arena::Buf;
use crate::error::FileError;
use crate::layout::IO_BLOCK_BYTES;
use crate::sys;

/// Maximum number of bytes in one write when a file is filled with zeros.
const ZERO_FILL_WRITE_BYTES_MAX: usize = 4 << 20;

/// How to open a device file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// The file must exist.
    Existing,
    /// The file must not exist; a regular file is created.
    CreateNew,
    /// The file is created if it doesn't exist.
    CreateIfMissing,
}

/// Alignment that direct I/O needs, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirectIoAlignment {
    /// The required alignment of buffer addresses, in bytes.
    pub memory_align_bytes: u32,
    /// The required alignment of file offsets and lengths, in bytes.
    pub offset_align_bytes: u32,
}

/// An open, locked file or block device.
#[derive(Debug)]
pub struct DeviceFile {
    file: Arc<Flock<File>>,
    path: PathBuf,
    alignment: DirectIoAlignment,
    is_block_device: bool,
    uses_page_cache: bool,
    /// The file is on tmpfs.
    pub(crate) is_on_tmpfs: bool,
}

/// Writes zeros to a device file. A `ZeroFiller` shares the exclusive `flock` of the [`DeviceFile`]
/// that created it. Another process can lock the file only after the `ZeroFiller` and the
/// `DeviceFile` are both dropped.
#[derive(Debug)]
pub struct ZeroFiller {
    file: Arc<Flock<File>>,
    path: PathBuf,
    zeros: Buf,
}

impl ZeroFiller {
    /// Writes zeros over a range of whole blocks. They are durable after the next sync.
    pub fn fill(&self, range: Range<u64>) -> Result<(), FileError> {
        let mut at = range.start;
        while at < range.end {
            let n = (range.end - at).min(ZERO_FILL_WRITE_BYTES_MAX as u64);
            let wrote = self.file.write_all_at(&self.zeros[..n as usize], at);
            wrote.map_err(|source| FileError::Os {
                path: self.path.clone(),
                what: "write",
                source,
            })?;
            at += n;
        }
        Ok(())
    }
}

/// The kind of a file that is neither a regular file nor a block device.
fn unsupported_file_kind(t: FileType) -> Option<&'static str> {
    if t.is_file() || t.is_block_device() {
        None
    } else if t.is_dir() {
        Some("a directory")
    } else if t.is_char_device() {
        Some("a character device")
    } else if t.is_fifo() {
        Some("a pipe")
    } else {
        Some("a socket or another special file")
    }
}

impl DeviceFile {
    /// Opens `path` for reading and writing with O_DIRECT if possible, and locks it exclusively. A
    /// block device is also opened with O_EXCL, so the open fails if the device is mounted.
    pub fn open(path: &Path, mode: OpenMode) -> Result<DeviceFile, FileError> {
        let os = |what, source| FileError::Os { path: path.to_owned(), what, source };
        // Checked before opening, because opening a pipe or a terminal has side effects.
        let kind = std::fs::metadata(path).map(|m| m.file_type()).ok();
        if let Some(kind) = kind.and_then(unsupported_file_kind) {
            return Err(FileError::NotADevice { path: path.to_owned(), kind });
        }
        let is_block = kind.is_some_and(|t| t.is_block_device());
        let flags = if is_block { libc::O_EXCL } else { 0 };
        let mut options = OpenOptions::new();
        options.read(true).write(true).custom_flags(flags | libc::O_DIRECT);
        match mode {
            OpenMode::Existing => {}
            OpenMode::CreateNew => {
                options.create_new(true);
            }
            OpenMode::CreateIfMissing => {
                options.create(!is_block);
            }
        }
        let mut opened = options.open(path);
        let mut is_direct = !opened.as_ref().is_err_and(|e| e.raw_os_error() == Some(libc::EINVAL));
        if !is_direct {
            // Linux refuses O_DIRECT only after it has created a new file.
            options.create_new(false).create(mode != OpenMode::Existing && !is_block);
            opened = options.custom_flags(flags).open(path);
        }
        let file = opened.map_err(|e| match e.raw_os_error() {
            Some(libc::EBUSY) => FileError::Busy { path: path.to_owned() },
            _ => os("open", e),
        })?;
        let file =
            Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(
                |(_, errno)| match errno {
                    Errno::EWOULDBLOCK => FileError::Locked { path: path.to_owned() },
                    errno => os("flock", errno.into()),
                },
            )?;
        let reported = sys::direct_io_alignment(file.as_fd()).map_err(|e| os("statx", e.into()))?;
        // Some file systems accept O_DIRECT, and use the page cache all the same.
        is_direct &= !matches!(reported, Some((0, _) | (_, 0)));
        // OpenZFS reports its record size, by default 128 KiB (`zfs_get_direct_alignment`).
        let needs_more =
            |(memory, offset): (u32, u32)| memory.max(offset) as usize > IO_BLOCK_BYTES;
        if !is_block && reported.is_some_and(needs_more) {
            // Clears O_DIRECT. Opening the file again would give up the lock.
            let cleared = fcntl(file.as_fd(), FcntlArg::F_SETFL(OFlag::empty()));
            cleared.map_err(|e| os("fcntl", e.into()))?;
            is_direct = false;
        }
        let align = match reported.filter(|_| is_direct) {
            Some((memory_align_bytes, offset_align_bytes)) => {
                DirectIoAlignment { memory_align_bytes, offset_align_bytes }
            }
            // The kernel doesn't report the alignment for direct I/O. Assume 4 KiB, which is enough
            // for every supported device.
            None => DirectIoAlignment {
                memory_align_bytes: IO_BLOCK_BYTES as u32,
                offset_align_bytes: IO_BLOCK_BYTES as u32,
            },
        };
        let most = align.memory_align_bytes.max(align.offset_align_bytes);
        if most as usize > IO_BLOCK_BYTES {
            return Err(FileError::Alignment { path: path.to_owned(), align: most });
        }
        // Exclude block devices from the tmpfs check: their nodes in /dev are on a tmpfs too, but
        // their data is not.
        let is_on_tmpfs =
            !is_block && fstatfs(file.as_fd()).is_ok_and(|fs| fs.filesystem_type() == TMPFS_MAGIC);
        let device = DeviceFile {
            file: Arc::new(file),
            path: path.to_owned(),
            alignment: align,
            is_block_device: is_block,
            uses_page_cache: !is_direct && !is_on_tmpfs,
            is_on_tmpfs,
        };
        if device.uses_page_cache {
            device.drop_cached_pages()?;
        }
        Ok(device)
    }

    /// Makes later reads come from the disk. After a failed sync, Linux keeps pages that count as
    /// clean, although the disk lacks their bytes. Recovery must not take those for durable.
    fn drop_cached_pages(&self) -> Result<(), FileError> {
        // Dirty pages can't be dropped.
        self.sync_data()?;
        posix_fadvise(self.as_file(), 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)
            .map_err(|e| self.os_error("fadvise", e.into()))
    }

    /// Whether reads and writes go through the page cache, because the file system has no direct
    /// I/O. On tmpfs this is `false`: there the pages are the file, and no second copy.
    pub fn uses_page_cache(&self) -> bool {
        self.uses_page_cache
    }

    /// The path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Alignment that reads and writes must keep; at most [`IO_BLOCK_BYTES`].
    pub fn alignment(&self) -> DirectIoAlignment {
        self.alignment
    }

    /// Whether it is a block device, and not a regular file.
    pub fn is_block_device(&self) -> bool {
        self.is_block_device
    }

    pub(crate) fn as_file(&self) -> &File {
        &self.file
    }

    /// Size in bytes, of a regular file or a block device.
    pub fn size(&self) -> Result<u64, FileError> {
        // Seeking to the end also works on a block device, where metadata says 0.
        (&**self.file).seek(SeekFrom::End(0)).map_err(|e| self.os_error("seek", e))
    }

    /// Makes a regular file `len` bytes long and reserves its space, without writing to it. On a
    /// block device, does nothing and returns `Ok(true)`. Returns whether the space is reserved; if
    /// the file system can't do that, the file is sparse.
    pub fn try_preallocate(&self, len: u64) -> Result<bool, FileError> {
        let meta = self.file.metadata().map_err(|e| self.os_error("stat", e))?;
        if !meta.is_file() {
            return Ok(true);
        }
        let size = i64::try_from(len)
            .map_err(|_| self.os_error("fallocate", io::Error::from(Errno::EFBIG)))?;
        self.file.set_len(len).map_err(|e| self.os_error("ftruncate", e))?;
        let reserved = match fallocate(&**self.file, FallocateFlags::empty(), 0, size) {
            Ok(()) => true,
            Err(Errno::EOPNOTSUPP) => false,
            Err(e) => return Err(self.os_error("fallocate", e.into())),
        };
        self.sync_all()?;
        Ok(reserved)
    }

    /// Returns a writer of zeros for this file, which may be used on another thread.
    pub fn zero_filler(&self) -> ZeroFiller {
        let file = Arc::clone(&self.file);
        ZeroFiller {
            file,
            path: self.path.clone(),
            zeros: Buf::unpooled(ZERO_FILL_WRITE_BYTES_MAX),
        }
    }

    /// The first byte at or after `from` that was never written. `None` if there is no such byte,
    /// for a block device, or if the file system doesn't report it.
    pub fn first_hole_offset(&self, from: u64) -> Option<u64> {
        if self.is_block_device {
            return None;
        }
        let hole = lseek(&**self.file, i64::try_from(from).ok()?, Whence::SeekHole).ok()?;
        let hole = u64::try_from(hole).ok()?;
        (hole < self.size().ok()?).then_some(hole)
    }

    /// Reads until `out` is full or the file ends; returns the number of bytes. `out` must be
    /// aligned (part of a [`Buf`]).
    pub fn read_at(&self, out: &mut [u8], offset: u64) -> Result<usize, FileError> {
        let mut done = 0;
        while done < out.len() {
            match self.file.read_at(&mut out[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(n) => done += n,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => return Err(self.os_error("read", e)),
            }
            if !(done as u64).is_multiple_of(u64::from(self.alignment.offset_align_bytes)) {
                break; // Only the end of the file is unaligned.
            }
        }
        Ok(done)
    }

    /// Writes all of `data`, which must be aligned (part of a [`Buf`]).
    pub fn write_at(&self, data: &[u8], offset: u64) -> Result<(), FileError> {
        self.file.write_all_at(data, offset).map_err(|e| self.os_error("write", e))
    }

    /// Makes the data durable (fdatasync).
    pub fn sync_data(&self) -> Result<(), FileError> {
        self.file.sync_data().map_err(|e| self.os_error("fdatasync", e))
    }

    /// Makes data and metadata durable, and the directory entry of a regular file.
    pub fn sync_all(&self) -> Result<(), FileError> {
        self.file.sync_all().map_err(|e| self.os_error("fsync", e))?;
        let parent = match self.path.parent() {
            Some(p) if !p.as_os_str().is_empty() => p,
            _ => Path::new("."),
        };
        File::open(parent)
            .and_then(|dir| dir.sync_all())
            .map_err(|e| self.os_error("fsync of the directory", e))
    }

    fn os_error(&self, what: &'static str, source: io::Error) -> FileError {
        FileError::Os { path: self.path.clone(), what, source }
    }
}
