//! Abstracts the file system of a voter: the host's real one, or a simulated one that loses power
//! (`crate::sim_disk`).
//!
//! Log, vote, identity, state and snapshots use only [`Disk`]. That trait promises what POSIX does,
//! and no more: bytes are durable after [`DiskFile::sync`], names after [`Disk::sync_dir`].

use redb::{Database, DatabaseError};
use std::fmt::Debug;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::fcntl::OFlag;
use nix::sys::statvfs::statvfs;

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens the file for reading only.
    Read,
    /// Opens an existing file for reading and writing.
    Write,
    /// Creates or truncates the file, and opens it for reading and writing.
    Create,
    /// Opens the file for writing whole blocks, which are durable when the write returns (`O_DIRECT
    /// | O_DSYNC`). Fails with `EINVAL` if the file system doesn't support that.
    Stable,
}

/// An open file.
pub trait DiskFile: Debug + Send + Sync {
    /// Reads exactly enough bytes to fill `into` from the offset `at`, or fails.
    fn read_at(&self, into: &mut [u8], at: u64) -> io::Result<()>;
    /// Writes all of `bytes` at the offset `at`.
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()>;
    /// Makes the file's data and metadata durable, like `fsync`.
    fn sync(&self) -> io::Result<()>;
    /// Makes durable all data that was written over existing bytes, like `fdatasync`.
    fn sync_data(&self) -> io::Result<()>;
    /// Returns the file's length in bytes.
    fn size_bytes(&self) -> io::Result<u64>;
}

/// The file system operations that a voter needs, on a real or a simulated disk.
pub trait Disk: Debug + Send + Sync {
    /// Opens a file.
    fn open(&self, path: &Path, how: OpenMode) -> io::Result<Arc<dyn DiskFile>>;
    /// Makes a directory and its parents.
    fn create_dirs(&self, dir: &Path) -> io::Result<()>;
    /// The paths in a directory, ordered by name.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;
    /// Renames a file. Replaces an existing one.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory with all that is in it.
    fn remove_tree(&self, dir: &Path) -> io::Result<()>;
    /// Makes the creation, removal and renaming of files in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Opens the redb database at `path`, and creates it if it doesn't exist.
    fn open_database(&self, path: &Path, cache_bytes: usize) -> Result<Database, DatabaseError>;
    /// Returns the free and the total bytes of the file system that contains `dir`.
    fn free_and_total_bytes(&self, dir: &Path) -> io::Result<(u64, u64)>;
    /// How long the next operation takes on a simulated disk. Such a disk never blocks: its caller
    /// sleeps for this time on the runtime's clock. `None`: a real disk, whose work runs on a
    /// thread that may block.
    fn simulated_latency(&self) -> Option<Duration> {
        None
    }
}

/// The host's real file system, as opposed to the simulated [`Disk`] of tests.
#[derive(Debug)]
pub struct HostDisk;

impl DiskFile for File {
    fn read_at(&self, into: &mut [u8], at: u64) -> io::Result<()> {
        self.read_exact_at(into, at)
    }
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.write_all_at(bytes, at)
    }
    fn sync(&self) -> io::Result<()> {
        self.sync_all()
    }
    fn sync_data(&self) -> io::Result<()> {
        File::sync_data(self)
    }
    fn size_bytes(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }
}

impl Disk for HostDisk {
    fn open(&self, path: &Path, how: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        match how {
            OpenMode::Read => options.read(true),
            OpenMode::Write => options.read(true).write(true),
            OpenMode::Create => options.read(true).write(true).create(true).truncate(true),
            OpenMode::Stable => {
                options.write(true).custom_flags((OFlag::O_DIRECT | OFlag::O_DSYNC).bits())
            }
        };
        Ok(Arc::new(options.open(path)?))
    }
    fn create_dirs(&self, dir: &Path) -> io::Result<()> {
        std::fs::create_dir_all(dir)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            paths.push(entry?.path());
        }
        paths.sort();
        Ok(paths)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }
    fn remove_tree(&self, dir: &Path) -> io::Result<()> {
        std::fs::remove_dir_all(dir)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }
    fn open_database(&self, path: &Path, cache_bytes: usize) -> Result<Database, DatabaseError> {
        Database::builder().set_cache_size(cache_bytes).create(path)
    }
    fn free_and_total_bytes(&self, dir: &Path) -> io::Result<(u64, u64)> {
        let s = statvfs(dir)?;
        let bytes = |blocks| blocks * s.fragment_size();
        Ok((bytes(s.blocks_available()), bytes(s.blocks())))
    }
}

/// Removes a file. No error if it doesn't exist.
pub(super) fn remove_if_exists(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    match disk.remove(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => Ok(()),
    }
}

/// Reads a whole file.
pub(super) fn read(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open(path, OpenMode::Read)?;
    let mut bytes = vec![0; file.size_bytes()? as usize];
    file.read_at(&mut bytes, 0)?;
    Ok(bytes)
}

/// Replaces a small file atomically, and returns when it is stable: writes a temporary file, syncs
/// and renames it, and syncs the directory.
pub(super) fn replace_atomically(
    disk: &dyn Disk,
    dir: &Path,
    temporary: &str,
    name: &str,
    bytes: &[u8],
) -> io::Result<()> {
    let from = dir.join(temporary);
    let file = disk.open(&from, OpenMode::Create)?;
    file.write_at(bytes, 0)?;
    file.sync()?;
    disk.rename(&from, &dir.join(name))?;
    disk.sync_dir(dir)
}

/// Runs work that blocks on the disk, outside of the async tasks.
pub(crate) async fn run_blocking<T: Send + 'static>(
    disk: &dyn Disk,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    match disk.simulated_latency() {
        None => tokio::task::spawn_blocking(work).await.map_err(io::Error::other),
        Some(time) => {
            tokio::time::sleep(time).await;
            Ok(work())
        }
    }
}
