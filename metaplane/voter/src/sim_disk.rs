//! A disk that loses power. Of everything that was written and not synced, a part survives: of each
//! write to a file, some 512-byte sectors; of each directory, the first few changes of its names.
//! The power fails between two operations or within one. That one then has happened in part and
//! returns an error, as do all operations after it.
//!
//! The disk has a size. A write that needs more than the free space fails with ENOSPC.
//!
//! The simulator of voters (`sim/`) and that of the whole cluster (`tests/sim`) both use this disk.
//! A [`DiskDefect`] breaks one of the disk's promises, to test whether a simulation detects that.

use crate::raft::disk::{Disk, DiskFile, OpenMode};
use redb::{Database, DatabaseError, StorageBackend};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const SECTOR: u64 = 512;
/// The size of a device, unless [`Device::set_space`] gives it another.
pub const DEVICE_BYTES_DEFAULT: u64 = 100 << 30;

/// The seeded random generator of a simulation.
pub trait DiskRng: Debug + Send + Sync {
    /// Returns `true` with the probability `odds`.
    fn chance(&self, odds: f64) -> bool;
    /// Returns a number below `n`, which must not be 0.
    fn below(&self, n: u64) -> u64;
}

/// A promise that the disk breaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskDefect {
    /// Synced parts of the log are lost.
    Log,
    /// A synced vote is lost.
    Vote,
    /// The synced state is lost.
    State,
    /// A synced snapshot is lost.
    Snapshot,
    /// Both state and snapshot are lost. One of them would be enough to continue before the log.
    StateAndSnapshot,
}

impl DiskDefect {
    fn is_about(self, path: &Path) -> bool {
        let ends = |with: &str| path.to_string_lossy().ends_with(with);
        match self {
            Self::Log => ends(".log"),
            Self::Vote => ends("/vote"),
            Self::State => ends(".redb"),
            Self::Snapshot => ends(".snapshot"),
            Self::StateAndSnapshot => ends(".redb") || ends(".snapshot"),
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Content {
    /// The content that reads see.
    now: Vec<u8>,
    /// The content at the last sync.
    synced: Vec<u8>,
    /// The writes and changes of length since the last sync.
    since: Vec<(u64, Change)>,
    /// Each handle of the file has a clone. A removed file keeps its space while it is open.
    handles: Arc<()>,
}

#[derive(Clone, Debug)]
enum Change {
    Write(Vec<u8>),
    Length,
}

fn write(into: &mut Vec<u8>, at: u64, bytes: &[u8]) {
    let end = at as usize + bytes.len();
    if into.len() < end {
        into.resize(end, 0);
    }
    into[at as usize..end].copy_from_slice(bytes);
}

impl Content {
    fn write(&mut self, at: u64, bytes: &[u8]) {
        write(&mut self.now, at, bytes);
        self.since.push((at, Change::Write(bytes.to_vec())));
    }

    fn sync(&mut self) {
        for (at, change) in std::mem::take(&mut self.since) {
            match change {
                Change::Write(bytes) => write(&mut self.synced, at, &bytes),
                Change::Length => self.synced.resize(at as usize, 0),
            }
        }
    }

    /// Keeps what was synced and a part of the rest. Returns `true` if a write was torn.
    fn lose_power(&mut self, rng: &dyn DiskRng) -> bool {
        let mut torn = false;
        // Between two syncs, a database writes its pages in an order that differs from run to run.
        self.since.sort_by_key(|(at, change)| (matches!(change, Change::Write(_)), *at));
        for (at, change) in std::mem::take(&mut self.since) {
            let Change::Write(bytes) = change else {
                if rng.chance(0.5) {
                    self.synced.resize(at as usize, 0);
                }
                continue;
            };
            // Mostly all or nothing. Otherwise each sector by itself.
            let odds = [0.0, 0.0, 1.0, 0.5, 0.9][rng.below(5) as usize];
            let (mut from, end) = (at, at + bytes.len() as u64);
            let mut kept = 0;
            while from < end {
                let to = ((from / SECTOR + 1) * SECTOR).min(end);
                if odds == 1.0 || odds > 0.0 && rng.chance(odds) {
                    write(&mut self.synced, from, &bytes[(from - at) as usize..(to - at) as usize]);
                    kept += to - from;
                }
                from = to;
            }
            torn |= kept > 0 && kept < bytes.len() as u64;
        }
        self.now.clone_from(&self.synced);
        torn
    }
}

/// A change of a directory.
#[derive(Clone, Debug)]
enum Entry {
    Set(PathBuf, u64),
    Gone(PathBuf),
}

impl Entry {
    fn apply(&self, names: &mut BTreeMap<PathBuf, u64>) {
        match self {
            Self::Set(path, file) => drop(names.insert(path.clone(), *file)),
            Self::Gone(path) => drop(names.remove(path)),
        }
    }
}

/// The content of the device.
#[derive(Debug, Default)]
struct DeviceContent {
    files: BTreeMap<u64, Content>,
    next: u64,
    dirs: BTreeSet<PathBuf>,
    names: BTreeMap<PathBuf, u64>,
    synced_names: BTreeMap<PathBuf, u64>,
    /// The changes since the last sync. Each group happens as one (a rename).
    since: Vec<(PathBuf, Vec<Entry>)>,
    space: Space,
}

/// The size of the device, and what others use of it.
#[derive(Clone, Copy, Debug)]
struct Space {
    total_bytes: u64,
    other_files_bytes: u64,
    refused_write_count: u64,
}

impl Default for Space {
    fn default() -> Self {
        Self { total_bytes: DEVICE_BYTES_DEFAULT, other_files_bytes: 0, refused_write_count: 0 }
    }
}

impl DeviceContent {
    fn used_bytes(&self) -> u64 {
        let takes_space = |(file, content): &(&u64, &Content)| {
            Arc::strong_count(&content.handles) > 1 || self.path_of(**file).is_some()
        };
        self.files.iter().filter(takes_space).map(|(_, content)| content.now.len() as u64).sum()
    }

    fn free_bytes(&self) -> u64 {
        self.space.total_bytes.saturating_sub(self.space.other_files_bytes + self.used_bytes())
    }

    /// Returns the file's content, if the device has room for the file to be `length` bytes long.
    fn content_with_room(&mut self, file: u64, length: u64) -> io::Result<&mut Content> {
        let growth = length.saturating_sub(self.files.entry(file).or_default().now.len() as u64);
        if growth > 0 && growth > self.free_bytes() {
            self.space.refused_write_count += 1;
            return Err(nix::errno::Errno::ENOSPC.into());
        }
        Ok(self.files.entry(file).or_default())
    }

    /// Frees the memory of files that are closed, and that no power failure can bring back.
    fn drop_removed_files(&mut self) {
        let unsynced = self.since.iter().flat_map(|(_, entries)| entries).filter_map(|e| match e {
            Entry::Set(_, file) => Some(file),
            Entry::Gone(_) => None,
        });
        let named: BTreeSet<_> =
            self.names.values().chain(self.synced_names.values()).chain(unsynced).collect();
        self.files.retain(|file, c| named.contains(file) || Arc::strong_count(&c.handles) > 1);
    }

    fn change(&mut self, dir: &Path, entries: Vec<Entry>) {
        entries.iter().for_each(|e| e.apply(&mut self.names));
        self.since.push((dir.to_owned(), entries));
    }

    fn path_of(&self, file: u64) -> Option<&PathBuf> {
        self.names.iter().find(|(_, f)| **f == file).map(|(path, _)| path)
    }
}

/// Watches how a process uses a [`Device`].
pub trait DeviceObserver: Debug + Send + Sync {
    /// Called before and after the device works on its content. The memory that it allocates in
    /// between stands for the disk, and is no part of the process's heap.
    fn set_working(&self, is_working: bool);
    /// A task begins to wait for the disk, and then does one piece of blocking work.
    fn begin_blocking_work(&self);
    /// A task reads from a file that is no database.
    fn read(&self, path: &Path, bytes: usize);
}

/// A device. It survives the restarts of its node.
#[derive(Clone, Debug, Default)]
pub struct Device {
    content: Arc<Mutex<DeviceContent>>,
    observer: Option<Arc<dyn DeviceObserver>>,
}

struct LockedContent<'a> {
    content: MutexGuard<'a, DeviceContent>,
    observer: Option<&'a dyn DeviceObserver>,
}

impl Deref for LockedContent<'_> {
    type Target = DeviceContent;

    fn deref(&self) -> &DeviceContent {
        &self.content
    }
}

impl DerefMut for LockedContent<'_> {
    fn deref_mut(&mut self) -> &mut DeviceContent {
        &mut self.content
    }
}

impl Drop for LockedContent<'_> {
    fn drop(&mut self) {
        if let Some(observer) = self.observer {
            observer.set_working(false);
        }
    }
}

impl Device {
    /// Returns a handle of the same device whose use `observer` sees.
    #[must_use]
    pub fn observed_by(&self, observer: Arc<dyn DeviceObserver>) -> Self {
        Self { content: Arc::clone(&self.content), observer: Some(observer) }
    }

    fn lock(&self) -> LockedContent<'_> {
        let content = self.content.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(observer) = &self.observer {
            observer.set_working(true);
        }
        LockedContent { content, observer: self.observer.as_deref() }
    }

    /// Leaves the content as after a power failure. Returns the number of torn writes.
    pub fn lose_power(&self, rng: &dyn DiskRng, defect: Option<DiskDefect>) -> u64 {
        let platter = &mut *self.lock();
        let mut stopped = BTreeSet::new();
        for (dir, entries) in std::mem::take(&mut platter.since) {
            // A journal of names keeps their order.
            let lied = |e: &Entry| match e {
                Entry::Set(path, _) => {
                    defect.is_some_and(|l| l != DiskDefect::Log && l.is_about(path))
                }
                Entry::Gone(_) => false,
            };
            if stopped.contains(&dir) || rng.chance(0.5) || entries.iter().any(lied) {
                stopped.insert(dir);
            } else {
                entries.iter().for_each(|e| e.apply(&mut platter.synced_names));
            }
        }
        platter.names = platter.synced_names.clone();
        let kept: BTreeSet<u64> = platter.names.values().copied().collect();
        platter.files.retain(|file, _| kept.contains(file));
        platter.files.values_mut().map(|f| u64::from(f.lose_power(rng))).sum()
    }

    /// Deletes everything.
    pub fn wipe(&self) {
        let platter = &mut *self.lock();
        *platter = DeviceContent { space: platter.space, ..DeviceContent::default() };
    }

    /// Sets the size of the device, and how much of it the files of other programs take.
    pub fn set_space(&self, total_bytes: u64, other_files_bytes: u64) {
        let space = &mut self.lock().space;
        (space.total_bytes, space.other_files_bytes) = (total_bytes, other_files_bytes);
    }

    /// Returns the bytes of all files that were written through a [`SimDisk`].
    pub fn used_bytes(&self) -> u64 {
        self.lock().used_bytes()
    }

    /// Returns how many writes have failed because the device was full.
    pub fn refused_write_count(&self) -> u64 {
        self.lock().space.refused_write_count
    }

    /// Removes a directory's files.
    pub fn wipe_dir(&self, dir: &Path) {
        let platter = &mut *self.lock();
        platter.names.retain(|path, _| !path.starts_with(dir));
        platter.synced_names.retain(|path, _| !path.starts_with(dir));
    }
}

/// The power supply of a node, from one start to the next crash.
#[derive(Debug)]
pub struct Power {
    on: AtomicBool,
    /// Operations until the power fails. 0: no failure is planned.
    left: AtomicU64,
}

impl Power {
    pub fn new() -> Arc<Self> {
        Arc::new(Self { on: AtomicBool::new(true), left: AtomicU64::new(0) })
    }
    pub fn is_on(&self) -> bool {
        self.on.load(Ordering::SeqCst)
    }
    pub fn cut(&self) {
        self.on.store(false, Ordering::SeqCst);
    }
    /// The power fails within the operation with this number, counted from 1.
    pub fn cut_after(&self, operations: u64) {
        self.left.store(operations, Ordering::SeqCst);
    }
    /// Whether the next operation succeeds. The last one fails after it has begun.
    fn spend(&self) -> io::Result<bool> {
        if !self.is_on() {
            return Err(gone());
        }
        let left = self.left.load(Ordering::SeqCst);
        if left > 0 {
            self.left.store(left - 1, Ordering::SeqCst);
            if left == 1 {
                self.cut();
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn gone() -> io::Error {
    io::Error::other("no power")
}

fn absent(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("no {}", path.display()))
}

/// The device, as one process of a node uses it.
#[derive(Clone, Debug)]
pub struct SimDisk {
    pub device: Device,
    pub power: Arc<Power>,
    pub rng: Arc<dyn DiskRng>,
    pub defect: Option<DiskDefect>,
    /// Whether writes can bypass the cache.
    pub direct: bool,
    /// Longest duration of an operation.
    pub slow_ms: Arc<AtomicU64>,
}

impl SimDisk {
    /// Does an operation if there is power. If the power fails within it, the operation still
    /// happens, but unsynced.
    fn operation<T>(
        &self,
        does: impl FnOnce(&mut DeviceContent) -> io::Result<T>,
    ) -> io::Result<T> {
        let survives = self.power.spend()?;
        let done = does(&mut self.device.lock());
        if survives { done } else { Err(gone()) }
    }

    /// Does a sync if there is power. If the power fails within it, the sync doesn't happen.
    fn barrier(&self, does: impl FnOnce(&mut DeviceContent)) -> io::Result<()> {
        if !self.power.spend()? {
            return Err(gone());
        }
        does(&mut self.device.lock());
        Ok(())
    }
}

#[derive(Debug)]
struct SimFile {
    disk: SimDisk,
    file: u64,
    _handle: Arc<()>,
    stable: bool,
    /// Whether this is a database. Then the power fails between its syncs and not within a write,
    /// so that a run can be replayed.
    paged: bool,
}

impl SimFile {
    fn make_stable(&self) -> io::Result<()> {
        self.disk.barrier(|p| {
            let lied =
                self.disk.defect.zip(p.path_of(self.file)).is_some_and(|(l, at)| l.is_about(at));
            if !lied {
                p.files.entry(self.file).or_default().sync();
            }
        })
    }
}

impl DiskFile for SimFile {
    fn read_at(&self, into: &mut [u8], at: u64) -> io::Result<()> {
        self.disk.power.is_on().then_some(()).ok_or_else(gone)?;
        let platter = self.disk.device.lock();
        let now = &platter.files.get(&self.file).ok_or_else(gone)?.now;
        let end = at as usize + into.len();
        let found = now.get(at as usize..end).ok_or(io::ErrorKind::UnexpectedEof)?;
        into.copy_from_slice(found);
        if let Some(observer) = platter.observer.filter(|_| !self.paged)
            && let Some(path) = platter.path_of(self.file)
        {
            observer.read(path, into.len());
        }
        Ok(())
    }
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        let write = |p: &mut DeviceContent| {
            p.content_with_room(self.file, at + bytes.len() as u64)?.write(at, bytes);
            Ok(())
        };
        if self.paged {
            self.disk.power.is_on().then_some(()).ok_or_else(gone)?;
            return write(&mut self.disk.device.lock());
        }
        self.disk.operation(write)?;
        if self.stable { self.make_stable() } else { Ok(()) }
    }
    fn sync(&self) -> io::Result<()> {
        self.make_stable()
    }
    fn sync_data(&self) -> io::Result<()> {
        self.make_stable()
    }
    fn size_bytes(&self) -> io::Result<u64> {
        self.disk.power.is_on().then_some(()).ok_or_else(gone)?;
        Ok(self.disk.device.lock().files.get(&self.file).map_or(0, |f| f.now.len() as u64))
    }
}

impl StorageBackend for SimFile {
    fn len(&self) -> io::Result<u64> {
        self.size_bytes()
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.read_at(out, offset)
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.power.is_on().then_some(()).ok_or_else(gone)?;
        let mut platter = self.disk.device.lock();
        let file = platter.content_with_room(self.file, len)?;
        file.now.resize(len as usize, 0);
        file.since.push((len, Change::Length));
        Ok(())
    }
    fn sync_data(&self) -> io::Result<()> {
        self.make_stable()
    }
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.write_at(data, offset)
    }
}

fn dir_of(path: &Path) -> PathBuf {
    path.parent().map(Path::to_owned).unwrap_or_default()
}

impl SimDisk {
    fn file(&self, path: &Path, how: OpenMode) -> io::Result<SimFile> {
        let stable = how == OpenMode::Stable;
        if stable && !self.direct {
            return Err(io::Error::from_raw_os_error(nix::errno::Errno::EINVAL as i32));
        }
        let found = self.device.lock().names.get(path).copied();
        let file = match (how, found) {
            (OpenMode::Create, Some(file)) => self.operation(|p| {
                let content = p.files.entry(file).or_default();
                content.now.clear();
                content.since.push((0, Change::Length));
                Ok(file)
            })?,
            (OpenMode::Create, None) => self.operation(|p| {
                p.next += 1;
                let file = p.next;
                p.files.insert(file, Content::default());
                p.change(&dir_of(path), vec![Entry::Set(path.to_owned(), file)]);
                Ok(file)
            })?,
            (_, Some(file)) => file,
            (_, None) => return Err(absent(path)),
        };
        let handle = Arc::clone(&self.device.lock().files.entry(file).or_default().handles);
        Ok(SimFile { disk: self.clone(), file, _handle: handle, stable, paged: false })
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &Path, how: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        self.power.is_on().then_some(()).ok_or_else(gone)?;
        Ok(Arc::new(self.file(path, how)?))
    }
    fn create_dirs(&self, dir: &Path) -> io::Result<()> {
        self.operation(|p| {
            p.dirs.extend(dir.ancestors().map(Path::to_owned));
            Ok(())
        })
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.power.is_on().then_some(()).ok_or_else(gone)?;
        let platter = self.device.lock();
        if !platter.dirs.contains(dir) {
            return Err(absent(dir));
        }
        let within = platter.names.keys().chain(&platter.dirs).filter(|p| p.parent() == Some(dir));
        let sorted: BTreeSet<PathBuf> = within.cloned().collect();
        Ok(sorted.into_iter().collect())
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.operation(|p| {
            let file = p.names.get(from).copied().ok_or_else(|| absent(from))?;
            let entries = vec![Entry::Gone(from.to_owned()), Entry::Set(to.to_owned(), file)];
            p.change(&dir_of(to), entries);
            Ok(())
        })
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.operation(|p| {
            if !p.names.contains_key(path) {
                return Err(absent(path));
            }
            p.change(&dir_of(path), vec![Entry::Gone(path.to_owned())]);
            Ok(())
        })
    }
    fn remove_tree(&self, dir: &Path) -> io::Result<()> {
        self.operation(|_| Ok(()))?;
        self.device.wipe_dir(dir);
        Ok(())
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.barrier(|p| {
            let defect = self.defect.filter(|l| *l != DiskDefect::Log);
            let (done, left) =
                std::mem::take(&mut p.since).into_iter().partition(|(of, entries)| {
                    let lied = |e: &Entry| match e {
                        Entry::Set(path, _) => defect.is_some_and(|l| l.is_about(path)),
                        Entry::Gone(_) => false,
                    };
                    of == dir && !entries.iter().any(lied)
                });
            let done: Vec<(PathBuf, Vec<Entry>)> = done;
            done.iter().flat_map(|d| &d.1).for_each(|e| e.apply(&mut p.synced_names));
            p.since = left;
            p.drop_removed_files();
        })
    }
    fn open_database(&self, path: &Path, cache_bytes: usize) -> Result<Database, DatabaseError> {
        let file = self.file(path, OpenMode::Write);
        let file = SimFile { paged: true, ..file.or_else(|_| self.file(path, OpenMode::Create))? };
        Database::builder().set_cache_size(cache_bytes).create_with_backend(file)
    }
    fn free_and_total_bytes(&self, _dir: &Path) -> io::Result<(u64, u64)> {
        let platter = self.device.lock();
        Ok((platter.free_bytes(), platter.space.total_bytes))
    }
    fn simulated_latency(&self) -> Option<Duration> {
        if let Some(observer) = &self.device.observer {
            observer.begin_blocking_work();
        }
        let most = self.slow_ms.load(Ordering::SeqCst).max(1);
        // Mostly quick, so that other operations overtake slow ones.
        let ms = if self.rng.chance(0.7) { self.rng.below(2) } else { self.rng.below(most) };
        Some(Duration::from_millis(ms))
    }
}
