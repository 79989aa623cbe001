//! Creates the local files when `ebb cp` copies out of the cluster. Names, types and modes come
//! from S3 objects, which anybody with a key for the bucket may have written. So nothing here
//! follows a symbolic link, writes into an existing file, or makes a device or a set-ID bit
//! (docs/change/PROTOCOL.md, R104).
//!
//! Each operation resolves its path from the target's parent directory, one component at a time. So
//! a symbolic link that appears during the copy isn't followed either.

use ebb_client::{Attr, FileKind, UnixNanos};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, openat, renameat};
use nix::sys::stat::{self, FchmodatFlags, Mode, SFlag, UtimensatFlags};
use nix::sys::time::TimeSpec;
use nix::unistd::{self, Gid, Uid, UnlinkatFlags};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

/// Flags that open a directory only as the base for calls such as `openat`.
const DIRECTORY_HANDLE_FLAGS: OFlag =
    OFlag::O_PATH.union(OFlag::O_DIRECTORY).union(OFlag::O_CLOEXEC);
/// The bits of a mode that a copy keeps: all but set-user-ID and set-group-ID.
const COPIED_MODE_BITS: u32 = 0o1777;

/// The local target of a copy. The methods take paths relative to the target; the empty path is the
/// target itself.
pub(crate) struct LocalCopyTarget {
    parent_dir: OwnedFd,
    name_in_parent: Vec<u8>,
    preserves_owner: bool,
}

/// A directory entry: an open directory, and a name in it. The name need not exist yet.
struct DirectoryEntry<'a> {
    dir: OwnedFd,
    name: &'a [u8],
}

/// A file under a temporary name, while it is being copied. Dropping it removes the file.
pub(crate) struct TemporaryCopyFile {
    dir: OwnedFd,
    final_name: Vec<u8>,
    temporary_name: Option<String>,
}

impl TemporaryCopyFile {
    /// Gives the file its final name, and replaces any file of that name.
    pub(crate) fn rename_into_place(mut self) -> io::Result<()> {
        if let Some(temporary_name) = &self.temporary_name {
            renameat(&self.dir, &**temporary_name, &self.dir, &*self.final_name)?;
        }
        self.temporary_name = None;
        Ok(())
    }
}

impl Drop for TemporaryCopyFile {
    fn drop(&mut self) {
        if let Some(temporary_name) = &self.temporary_name {
            let _ = unistd::unlinkat(&self.dir, &**temporary_name, UnlinkatFlags::NoRemoveDir);
        }
    }
}

/// Returns whether `path` is a character device (such as `/dev/null`) or a named pipe. A copy
/// writes into such a file instead of replacing it.
pub(crate) fn is_char_device_or_pipe(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|m| m.file_type().is_char_device() || m.file_type().is_fifo())
}

impl LocalCopyTarget {
    pub(crate) fn open(target: &Path, preserves_owner: bool) -> io::Result<Self> {
        let text = target.as_os_str().as_bytes();
        let (parent, name): (&[u8], &[u8]) = match text.iter().rposition(|b| *b == b'/') {
            Some(_) if text.ends_with(b"/") && target.exists() => (text, b"."),
            Some(_) if text.ends_with(b"/") => {
                return Self::open(target.components().as_path(), preserves_owner);
            }
            Some(slash) => text.split_at(slash + 1),
            None => (b".", text),
        };
        let parent = openat(AT_FDCWD, parent, DIRECTORY_HANDLE_FLAGS, Mode::empty())?;
        Ok(Self { parent_dir: parent, name_in_parent: name.to_vec(), preserves_owner })
    }

    fn resolve_entry<'a>(&'a self, path: &'a [u8]) -> io::Result<DirectoryEntry<'a>> {
        let mut at =
            DirectoryEntry { dir: self.parent_dir.try_clone()?, name: &self.name_in_parent };
        for name in path.split(|b| *b == b'/').filter(|name| !name.is_empty()) {
            let dir = openat(
                &at.dir,
                at.name,
                DIRECTORY_HANDLE_FLAGS | OFlag::O_NOFOLLOW,
                Mode::empty(),
            )?;
            at = DirectoryEntry { dir, name };
        }
        Ok(at)
    }

    /// Creates a directory at `path`, unless a directory exists there. A symbolic link there is
    /// replaced. Only the owner may access a new directory until [`Self::set_directory_attributes`]
    /// sets the final mode.
    pub(crate) fn create_directory(&self, path: &[u8]) -> io::Result<()> {
        let entry = self.resolve_entry(path)?;
        match entry.kind()? {
            Some(SFlag::S_IFDIR) => return Ok(()),
            Some(SFlag::S_IFLNK) => entry.remove_existing()?,
            _ => {}
        }
        Ok(stat::mkdirat(&entry.dir, entry.name, Mode::S_IRWXU)?)
    }

    pub(crate) fn set_directory_attributes(&self, path: &[u8], attr: &Attr) -> io::Result<()> {
        let DirectoryEntry { dir, name } = self.resolve_entry(path)?;
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        self.set_owner_mode_and_times(&openat(dir, name, flags, Mode::empty())?.into(), attr)
    }

    /// Creates a file under a temporary name. An old file at `path` stays until
    /// [`TemporaryCopyFile::rename_into_place`].
    pub(crate) fn create_temporary(&self, path: &[u8]) -> io::Result<(TemporaryCopyFile, File)> {
        static NEXT_TEMPORARY_NUMBER: AtomicU64 = AtomicU64::new(0);
        let entry = self.resolve_entry(path)?;
        entry.has_replaceable_file()?;
        let number = NEXT_TEMPORARY_NUMBER.fetch_add(1, Ordering::Relaxed);
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let temporary_name = format!(".ebb-copy-{now:x}-{}-{number}", std::process::id());
        let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
        let file = openat(&entry.dir, &*temporary_name, flags, Mode::S_IRUSR | Mode::S_IWUSR)?;
        let pending = TemporaryCopyFile {
            dir: entry.dir,
            final_name: entry.name.to_vec(),
            temporary_name: Some(temporary_name),
        };
        Ok((pending, file.into()))
    }

    /// Sets the mode (without set-ID bits) and the times of an open file or directory. Also sets
    /// the owner if the copy preserves owners.
    pub(crate) fn set_owner_mode_and_times(&self, file: &File, attr: &Attr) -> io::Result<()> {
        if self.preserves_owner {
            std::os::unix::fs::fchown(file, Some(attr.uid), Some(attr.gid))?;
        }
        stat::fchmod(file, mode_without_set_id(attr))?;
        Ok(stat::futimens(file, &to_timespec(attr.atime), &to_timespec(attr.mtime))?)
    }

    pub(crate) fn create_symlink(&self, path: &[u8], link: &[u8], attr: &Attr) -> io::Result<()> {
        let entry = self.resolve_entry(path)?;
        entry.remove_existing()?;
        unistd::symlinkat(link, &entry.dir, entry.name)?;
        entry.set_owner_and_times(attr, self.preserves_owner)
    }

    /// Makes a named pipe or a socket.
    pub(crate) fn create_pipe_or_socket(&self, path: &[u8], attr: &Attr) -> io::Result<()> {
        let entry = self.resolve_entry(path)?;
        entry.remove_existing()?;
        let kind = if attr.kind == FileKind::Socket { SFlag::S_IFSOCK } else { SFlag::S_IFIFO };
        stat::mknodat(&entry.dir, entry.name, kind, Mode::empty(), 0)?;
        stat::fchmodat(
            &entry.dir,
            entry.name,
            mode_without_set_id(attr),
            FchmodatFlags::NoFollowSymlink,
        )?;
        entry.set_owner_and_times(attr, self.preserves_owner)
    }
}

impl DirectoryEntry<'_> {
    fn kind(&self) -> io::Result<Option<SFlag>> {
        match stat::fstatat(&self.dir, self.name, AtFlags::AT_SYMLINK_NOFOLLOW) {
            Ok(found) => Ok(Some(SFlag::from_bits_truncate(found.st_mode) & SFlag::S_IFMT)),
            Err(Errno::ENOENT) => Ok(None),
            Err(e) => Err(e.into()),
        }
    }

    /// Returns whether a file with this name exists. Fails if that file is a directory or a device,
    /// which a copy never replaces.
    fn has_replaceable_file(&self) -> io::Result<bool> {
        match self.kind()? {
            Some(SFlag::S_IFDIR) => Err(Errno::EISDIR.into()),
            Some(SFlag::S_IFCHR | SFlag::S_IFBLK) => {
                Err(io::Error::other("a device is not replaced: remove it, or use `ebb cat`"))
            }
            kind => Ok(kind.is_some()),
        }
    }

    /// Removes the file that has this name, if there is one. Fails if that file is a directory or a
    /// device.
    fn remove_existing(&self) -> io::Result<()> {
        if self.has_replaceable_file()? {
            unistd::unlinkat(&self.dir, self.name, UnlinkatFlags::NoRemoveDir)?;
        }
        Ok(())
    }

    fn set_owner_and_times(&self, attr: &Attr, keep_owner: bool) -> io::Result<()> {
        let Self { dir, name } = self;
        if keep_owner {
            let (uid, gid) = (Uid::from_raw(attr.uid), Gid::from_raw(attr.gid));
            unistd::fchownat(dir, *name, Some(uid), Some(gid), AtFlags::AT_SYMLINK_NOFOLLOW)?;
        }
        let (atime, mtime) = (to_timespec(attr.atime), to_timespec(attr.mtime));
        Ok(stat::utimensat(dir, *name, &atime, &mtime, UtimensatFlags::NoFollowSymlink)?)
    }
}

fn mode_without_set_id(attr: &Attr) -> Mode {
    Mode::from_bits_truncate(attr.mode & COPIED_MODE_BITS)
}

fn to_timespec(t: UnixNanos) -> TimeSpec {
    TimeSpec::new(t.0.div_euclid(1_000_000_000), t.0.rem_euclid(1_000_000_000))
}
