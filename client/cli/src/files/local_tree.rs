//! The local side of `ebb cp`. Names, kinds and modes of a copy come from objects, which anybody
//! with a key for the bucket may have written. So nothing here follows a symbolic link, writes into
//! an existing file, or makes a device or a set-ID bit (docs/PROTOCOL.md, R104).
//!
//! Each call goes from the directory above the target down, one name at a time. So a link that
//! appears during the copy leads nowhere either.

use ebb_client::{Attr, FileKind, Time};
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

/// Opens a directory only to name things in it.
const PLACE: OFlag = OFlag::O_PATH.union(OFlag::O_DIRECTORY).union(OFlag::O_CLOEXEC);
/// The bits of a mode that a copy keeps: all but set-user-ID and set-group-ID.
const KEPT_BITS: u32 = 0o1777;

/// The target of a copy. Paths are relative to it, and the empty one is the target itself.
pub(crate) struct LocalTree {
    above: OwnedFd,
    name: Vec<u8>,
    keep_owner: bool,
}

/// One name in an open directory.
struct Entry<'a> {
    dir: OwnedFd,
    name: &'a [u8],
}

/// A file that is being copied. If it is dropped, it is removed.
pub(crate) struct Draft {
    dir: OwnedFd,
    name: Vec<u8>,
    temporary: Option<String>,
}

impl Draft {
    /// Gives the file its name.
    pub(crate) fn replace(mut self) -> io::Result<()> {
        if let Some(temporary) = &self.temporary {
            renameat(&self.dir, &**temporary, &self.dir, &*self.name)?;
        }
        self.temporary = None;
        Ok(())
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if let Some(temporary) = &self.temporary {
            let _ = unistd::unlinkat(&self.dir, &**temporary, UnlinkatFlags::NoRemoveDir);
        }
    }
}

/// Whether the path is `/dev/null`, a named pipe or the like, which takes bytes and stays as it is.
pub(crate) fn is_sink(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|m| m.file_type().is_char_device() || m.file_type().is_fifo())
}

impl LocalTree {
    pub(crate) fn at(target: &Path, keep_owner: bool) -> io::Result<Self> {
        let text = target.as_os_str().as_bytes();
        let (above, name): (&[u8], &[u8]) = match text.iter().rposition(|b| *b == b'/') {
            Some(_) if text.ends_with(b"/") && target.exists() => (text, b"."),
            Some(_) if text.ends_with(b"/") => {
                return Self::at(target.components().as_path(), keep_owner);
            }
            Some(slash) => text.split_at(slash + 1),
            None => (b".", text),
        };
        let above = openat(AT_FDCWD, above, PLACE, Mode::empty())?;
        Ok(Self { above, name: name.to_vec(), keep_owner })
    }

    fn entry<'a>(&'a self, path: &'a [u8]) -> io::Result<Entry<'a>> {
        let mut at = Entry { dir: self.above.try_clone()?, name: &self.name };
        for name in path.split(|b| *b == b'/').filter(|name| !name.is_empty()) {
            let dir = openat(&at.dir, at.name, PLACE | OFlag::O_NOFOLLOW, Mode::empty())?;
            at = Entry { dir, name };
        }
        Ok(at)
    }

    /// Makes a directory, unless there is one. It is private until [`Self::finish_directory`].
    pub(crate) fn directory(&self, path: &[u8]) -> io::Result<()> {
        let entry = self.entry(path)?;
        match entry.kind()? {
            Some(SFlag::S_IFDIR) => return Ok(()),
            Some(SFlag::S_IFLNK) => entry.clear()?,
            _ => {}
        }
        Ok(stat::mkdirat(&entry.dir, entry.name, Mode::S_IRWXU)?)
    }

    pub(crate) fn finish_directory(&self, path: &[u8], attr: &Attr) -> io::Result<()> {
        let Entry { dir, name } = self.entry(path)?;
        let how = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        self.finish(&openat(dir, name, how, Mode::empty())?.into(), attr)
    }

    /// Begins a new file under a temporary name. An old one stays until [`Draft::replace`].
    pub(crate) fn draft(&self, path: &[u8]) -> io::Result<(Draft, File)> {
        static DRAFTS: AtomicU64 = AtomicU64::new(0);
        let entry = self.entry(path)?;
        entry.check_replaceable()?;
        let number = DRAFTS.fetch_add(1, Ordering::Relaxed);
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let temporary = format!(".ebb-copy-{now:x}-{}-{number}", std::process::id());
        let how = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
        let file = openat(&entry.dir, &*temporary, how, Mode::S_IRUSR | Mode::S_IWUSR)?;
        let draft = Draft { dir: entry.dir, name: entry.name.to_vec(), temporary: Some(temporary) };
        Ok((draft, file.into()))
    }

    /// Sets owner, mode and times of an open file or directory.
    pub(crate) fn finish(&self, file: &File, attr: &Attr) -> io::Result<()> {
        if self.keep_owner {
            std::os::unix::fs::fchown(file, Some(attr.uid), Some(attr.gid))?;
        }
        stat::fchmod(file, mode(attr))?;
        Ok(stat::futimens(file, &time(attr.atime), &time(attr.mtime))?)
    }

    pub(crate) fn symlink(&self, path: &[u8], link: &[u8], attr: &Attr) -> io::Result<()> {
        let entry = self.entry(path)?;
        entry.clear()?;
        unistd::symlinkat(link, &entry.dir, entry.name)?;
        entry.set_owner_and_times(attr, self.keep_owner)
    }

    /// Makes a named pipe or a socket.
    pub(crate) fn pipe(&self, path: &[u8], attr: &Attr) -> io::Result<()> {
        let entry = self.entry(path)?;
        entry.clear()?;
        let kind = if attr.kind == FileKind::Socket { SFlag::S_IFSOCK } else { SFlag::S_IFIFO };
        stat::mknodat(&entry.dir, entry.name, kind, Mode::empty(), 0)?;
        stat::fchmodat(&entry.dir, entry.name, mode(attr), FchmodatFlags::NoFollowSymlink)?;
        entry.set_owner_and_times(attr, self.keep_owner)
    }
}

impl Entry<'_> {
    fn kind(&self) -> io::Result<Option<SFlag>> {
        match stat::fstatat(&self.dir, self.name, AtFlags::AT_SYMLINK_NOFOLLOW) {
            Ok(found) => Ok(Some(SFlag::from_bits_truncate(found.st_mode) & SFlag::S_IFMT)),
            Err(Errno::ENOENT) => Ok(None),
            Err(e) => Err(e.into()),
        }
    }

    /// Whether something has the name. A directory or a device stays, and is an error.
    fn check_replaceable(&self) -> io::Result<bool> {
        match self.kind()? {
            Some(SFlag::S_IFDIR) => Err(Errno::EISDIR.into()),
            Some(SFlag::S_IFCHR | SFlag::S_IFBLK) => {
                Err(io::Error::other("a device is not replaced: remove it, or use `ebb cat`"))
            }
            kind => Ok(kind.is_some()),
        }
    }

    /// Frees the name.
    fn clear(&self) -> io::Result<()> {
        if self.check_replaceable()? {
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
        let (atime, mtime) = (time(attr.atime), time(attr.mtime));
        Ok(stat::utimensat(dir, *name, &atime, &mtime, UtimensatFlags::NoFollowSymlink)?)
    }
}

fn mode(attr: &Attr) -> Mode {
    Mode::from_bits_truncate(attr.mode & KEPT_BITS)
}

fn time(t: Time) -> TimeSpec {
    TimeSpec::new(t.0.div_euclid(1_000_000_000), t.0.rem_euclid(1_000_000_000))
}
