//! The directory of the local cache: opens its files, counts their space, and evicts (R250).
//!
//! All processes of one user share `DIR/ebb-cache-v2-UID`. A process that adds or removes files
//! holds a lock on that directory. The file `usage` has an upper bound of the space in use. It only
//! saves scans: if it is missing, damaged or of an earlier boot, a scan replaces it. A scan also
//! removes the directory `v1` of release 0.1.0, which has another format, once it is unused.
//!
//! **R250 Space is counted before it is used**, under a lock on the directory that all processes
//! share. A scan corrects the count after a boot, and when the cache seems full. The scan evicts
//! files, the longest unused first, but none that was used within 10 minutes, or that is locked
//! (R273). A reader's blocks are stored after the reply, and are skipped if the queue or the cache
//! is full.
//! *Prevents*: each of 64 workers takes the whole size. A data set that is larger than the cache
//! never has a hit.

use super::file::{BLOCK, CacheFile, CacheKey, WHOLE_FILE_BYTES_MIN};
use ebb_dataplane_protocol::checksum::{crc32c, crc32c_append};
use rustix::fs::{self, AtFlags, FlockOperation, Mode, OFlags};
use rustix::io::Errno;
use std::collections::BinaryHeap;
use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// Maximum number of files. It keeps a scan short, and the directory within the limits of ext4.
const CACHE_FILES_MAX: u64 = 2_000_000;
/// Maximum number of files that one scan evicts. Each takes 32 bytes of memory.
const EVICTIONS_PER_SCAN_MAX: usize = 200_000;
/// The cache leaves this much of its file system free, or a tenth if that is less.
const FREE_BYTES_RESERVED: u64 = 1 << 30;
/// A file that was used within this time is not evicted. Otherwise a data set that is larger than
/// the cache would evict each of its files just before the next use.
const UNUSED_SECONDS_MIN: u64 = 600;
/// A reader sets a file's mtime when that is older than this.
const MTIME_UPDATE_SECONDS: u64 = 60;
/// After a scan that made too little room, no process scans for this many times as long as it took.
const SCAN_PAUSE_FACTOR: u32 = 50;
/// Maximum number of attempts to get the lock, 1 ms apart. Its holder may have been stopped.
const LOCK_ATTEMPTS_MAX: u32 = 5_000;
const USAGE_FILE: &str = "usage";
/// Ends the name of a file's second file, which has its checksums.
const SUMS_SUFFIX: &str = ".sums";

pub(super) fn now_seconds() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs())
}

/// An mtime in the future counts as old, so a clock that was set back keeps no file for ever.
fn age_seconds(mtime: i64) -> u64 {
    now_seconds().abs_diff(mtime.max(0) as u64)
}

/// Checks that a cache of `bytes_max` keeps files of these sizes. The error says what to do.
pub fn check_room_for_warm(
    sizes: impl ExactSizeIterator<Item = u64>,
    bytes_max: u64,
) -> Result<(), String> {
    // A scan frees a tenth of the cache, and would evict a long warm's first files for its last.
    let room = if sizes.len() > 1 { bytes_max - bytes_max / 10 } else { bytes_max };
    let space_for = |size| CacheKey { hash: 0, size }.space_for(&(0..size));
    let needed = sizes.map(space_for).fold(0, u64::saturating_add);
    let [needed_mib, room_mib] = [needed.div_ceil(1 << 20), room >> 20];
    let why = || format!("{needed_mib} MiB don't fit, only {room_mib} MiB do: raise cache_size");
    if needed <= room { Ok(()) } else { Err(why()) }
}

pub(super) fn file_name(hash: u128) -> String {
    format!("{hash:032x}")
}

pub(super) fn sums_file_name(hash: u128) -> String {
    file_name(hash) + SUMS_SUFFIX
}

/// The path of this user's directory below the configured one.
pub(super) fn user_directory(dir: &Path) -> PathBuf {
    dir.join(format!("ebb-cache-v2-{}", nix::unistd::geteuid()))
}

/// The same in release 0.1.0.
pub(super) fn old_user_directory(dir: &Path) -> PathBuf {
    dir.join(format!("ebb-cache-v1-{}", nix::unistd::geteuid()))
}

/// Removes a directory of release 0.1.0, if it is this user's, and all its files are at least
/// `age_seconds_min` old. Returns the bytes that it had. A client of that release makes it again.
fn remove_old_directory(path: &Path, age_seconds_min: u64) -> io::Result<u64> {
    let uid = nix::unistd::geteuid().as_raw();
    if !path.symlink_metadata().is_ok_and(|stat| stat.is_dir() && stat.uid() == uid) {
        return Ok(0);
    }
    let mut bytes = 0;
    for stat in std::fs::read_dir(path)?.filter_map(|entry| entry.ok()?.metadata().ok()) {
        if age_seconds(stat.mtime()) < age_seconds_min {
            return Ok(0);
        }
        bytes += stat.blocks() * 512;
    }
    std::fs::remove_dir_all(path).map(|()| bytes)
}

/// The open directory. All files are opened through it, so its path is checked only once.
pub(super) struct CacheDirectory {
    pub(super) handle: Arc<File>,
    /// Differs from boot to boot. `usage` and the marks may be outdated after a loss of power.
    pub(super) boot_id: Vec<u8>,
    old_directory: PathBuf,
}

impl CacheDirectory {
    /// Opens this user's directory below `dir`, and makes both if they are missing.
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        // A mount whose cache is in the mount would wait for itself.
        let file_system = dir.ancestors().find_map(|dir| nix::sys::statfs::statfs(dir).ok());
        if file_system.is_some_and(|fs| fs.filesystem_type() == nix::sys::statfs::FUSE_SUPER_MAGIC)
        {
            return Err(io::Error::other("it is on a FUSE mount: choose a local file system"));
        }
        if !dir.try_exists()? {
            DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
        }
        // The owner of `dir`, or of a link there, could put any directory in the cache's place.
        let owners = [dir.symlink_metadata()?.uid(), dir.metadata()?.uid()];
        if owners.iter().any(|uid| ![0, nix::unistd::geteuid().as_raw()].contains(uid)) {
            let why = "another user owns it: choose a directory of yours, or of root";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
        }
        let path = user_directory(dir);
        DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let handle = File::from(fs::open(&path, flags, Mode::empty())?);
        // Checksums don't stop a forger, so no other user may have access.
        let metadata = handle.metadata()?;
        if metadata.uid() != nix::unistd::geteuid().as_raw() || metadata.mode() & 0o077 != 0 {
            let why =
                format!("another user owns {} or has access to it: remove it", path.display());
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
        }
        let boot_id = std::fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        Ok(Self { handle: Arc::new(handle), boot_id, old_directory: old_user_directory(dir) })
    }

    fn open_name(&self, name: &str, flags: OFlags) -> io::Result<File> {
        // Without O_NONBLOCK, the open of a FIFO would never return.
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(fs::openat(&self.handle, name, flags, Mode::RUSR | Mode::WUSR)?.into())
    }

    fn open_file(&self, key: CacheKey, flags: OFlags) -> io::Result<CacheFile> {
        let name = file_name(key.hash);
        let buffered = self.open_name(&name, flags)?;
        let mut direct = None;
        if CacheFile::wants_direct_io(key) {
            // The client reads ahead by itself.
            let _ = fs::fadvise(&buffered, 0, None, fs::Advice::Random);
            direct = self.open_name(&name, flags | OFlags::DIRECT).ok();
        }
        // The second file is made last and removed first, so a killed process leaves none alone.
        if key.can_be_whole() && flags != OFlags::RDONLY && buffered.metadata()?.len() != key.size {
            buffered.set_len(key.size)?;
        }
        let sums = key.can_be_whole().then(|| self.open_name(&sums_file_name(key.hash), flags));
        Ok(CacheFile { key, buffered, direct, sums: sums.transpose()?, is_whole: false })
    }

    /// Opens a file for reading, and records that it is in use.
    pub(super) fn open_to_read(&self, key: CacheKey) -> io::Result<CacheFile> {
        let file = self.open_file(key, OFlags::RDONLY)?;
        if age_seconds(file.checksum_file().metadata()?.mtime()) >= MTIME_UPDATE_SECONDS {
            // This fails on a read-only file system, where nothing is evicted either.
            let _ = file.checksum_file().set_modified(SystemTime::now());
        }
        Ok(CacheFile { is_whole: file.has_valid_mark(&self.boot_id), ..file })
    }

    /// Opens a file so that its mark can be changed.
    pub(super) fn open_to_verify(&self, key: CacheKey) -> io::Result<CacheFile> {
        self.open_file(key, OFlags::RDWR)
    }

    /// Opens the directory again, for a lock of its own.
    pub(super) fn reopen(&self) -> io::Result<File> {
        self.open_name(".", OFlags::DIRECTORY)
    }

    pub(super) fn open_usage_file(&self) -> io::Result<File> {
        self.open_name(USAGE_FILE, OFlags::RDWR | OFlags::CREATE)
    }

    /// Waits for the right to add and remove files. Fails with `NotFound` if the directory was
    /// removed.
    pub(super) fn lock(&self) -> io::Result<LockedDirectory<'_>> {
        let (lock, usage_file) = (self.reopen()?, self.open_usage_file()?);
        for _ in 0..LOCK_ATTEMPTS_MAX {
            match fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => return Ok(LockedDirectory { directory: self, lock, usage_file }),
                Err(Errno::WOULDBLOCK) => std::thread::sleep(Duration::from_millis(1)),
                Err(e) => return Err(e.into()),
            }
        }
        Err(io::Error::new(io::ErrorKind::TimedOut, "another process keeps it locked"))
    }
}

/// The content of the file `usage`: these fields and their checksum, as little-endian `u64`.
#[derive(Clone, Copy, Default)]
struct Usage {
    bytes: u64,
    files: u64,
    /// In seconds since 1970.
    no_scan_before: u64,
}

/// A file that a scan has found. The file that was used last is the greatest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ScannedFile {
    mtime: i64,
    hash: u128,
    bytes: u64,
}

/// The directory, while this process alone may change it.
pub(super) struct LockedDirectory<'a> {
    directory: &'a CacheDirectory,
    lock: File,
    usage_file: File,
}

impl Drop for LockedDirectory<'_> {
    fn drop(&mut self) {
        // A close wouldn't end the lock if a forked child has the descriptor, too.
        let _ = fs::flock(&self.lock, FlockOperation::Unlock);
    }
}

impl LockedDirectory<'_> {
    /// Stores whole blocks, unless the cache has them. Evicts files to stay within `bytes_max`.
    pub(super) fn store(
        &self,
        key: CacheKey,
        offset: u64,
        blocks: &[u8],
        bytes_max: u64,
    ) -> io::Result<()> {
        let range = offset..offset + blocks.len() as u64;
        // This open also keeps the file from the eviction below.
        let existing = self.directory.open_to_read(key);
        if existing.as_ref().is_ok_and(|file| file.read(&range, &Default::default()).is_ok()) {
            return Ok(());
        }
        // Beyond `ulimit -f`, the kernel would kill this process.
        let file_bytes_max = rustix::process::getrlimit(rustix::process::Resource::Fsize).current;
        if file_bytes_max.is_some_and(|limit| key.file_bytes() > limit) {
            return Err(Errno::FBIG.into());
        }
        // The space is counted before it is used, so a killed process leaves the count too high.
        let reserved = key.space_for(&range);
        self.reserve(reserved, existing.is_err().into(), bytes_max)?;
        let file = self.directory.open_file(key, OFlags::WRONLY | OFlags::CREATE)?;
        let expected = file.allocated_bytes()? + reserved;
        file.write(offset, blocks)?;
        // A file system may allocate larger units, such as huge pages.
        let excess = file.allocated_bytes()?.saturating_sub(expected);
        if excess > 0
            && let Some(usage) = self.read_usage()
        {
            self.write_usage(Usage { bytes: usage.bytes + excess, ..usage })?;
        }
        Ok(())
    }

    /// Removes all cached data, also locked files, whose readers keep their bytes. Returns the size
    /// of all that was removed.
    pub(super) fn clear(&self) -> io::Result<u64> {
        let mut freed = remove_old_directory(&self.directory.old_directory, 0)?;
        self.scan(|file| self.remove(&file).map(|()| freed += file.bytes))?;
        self.usage_file.set_len(0)?;
        Ok(freed)
    }

    fn reserve(&self, bytes: u64, files: u64, bytes_max: u64) -> io::Result<()> {
        let fits = |usage: &Usage| {
            let room = self.free_bytes()?.min(bytes_max.saturating_sub(usage.bytes));
            io::Result::Ok(
                bytes <= room && usage.files.saturating_add(files) <= self.files_max(usage)?,
            )
        };
        let is_scan_paused = |usage: &Usage| {
            (1..=UNUSED_SECONDS_MIN).contains(&usage.no_scan_before.saturating_sub(now_seconds()))
        };
        let mut usage = match self.read_usage() {
            Some(usage) if is_scan_paused(&usage) || fits(&usage)? => usage,
            _ => self.count_and_evict(bytes, bytes_max)?,
        };
        if fits(&usage)? {
            (usage.bytes, usage.files) = (usage.bytes + bytes, usage.files + files);
            return self.write_usage(usage);
        }
        self.write_usage(usage)?;
        Err(match bytes > self.free_bytes()? || files > self.free_inodes()? {
            true => io::Error::new(
                io::ErrorKind::StorageFull,
                "its file system is nearly full: free space there, or choose another cache_dir",
            ),
            false => io::Error::new(
                io::ErrorKind::QuotaExceeded,
                "it is full of files that are in use, or were within 10 minutes: raise cache_size",
            ),
        })
    }

    /// The bytes that the cache may still take from its file system.
    fn free_bytes(&self) -> io::Result<u64> {
        let stat = fs::fstatvfs(&self.lock)?;
        // A tmpfs without a size limit reports no blocks.
        if stat.f_blocks == 0 {
            return Ok(u64::MAX);
        }
        let [free, all] = [stat.f_bavail, stat.f_blocks].map(|n| n.saturating_mul(stat.f_frsize));
        Ok(free.saturating_sub(FREE_BYTES_RESERVED.min(all / 10)))
    }

    /// The inodes that the cache may still take. It leaves a tenth to other programs.
    fn free_inodes(&self) -> io::Result<u64> {
        let stat = fs::fstatvfs(&self.lock)?;
        Ok(match stat.f_files {
            // The file system makes inodes as it needs them.
            0 => u64::MAX,
            all => stat.f_favail.saturating_sub(all / 10),
        })
    }

    fn files_max(&self, usage: &Usage) -> io::Result<u64> {
        Ok(CACHE_FILES_MAX.min(usage.files.saturating_add(self.free_inodes()?)))
    }

    /// Counts all files. Evicts the longest unused ones until a tenth of the cache is free, and at
    /// least `needed_bytes`. So one scan serves many stores.
    fn count_and_evict(&self, needed_bytes: u64, bytes_max: u64) -> io::Result<Usage> {
        let evictable_age = UNUSED_SECONDS_MIN + MTIME_UPDATE_SECONDS;
        // After a failure, the next scan tries again.
        let _ = remove_old_directory(&self.directory.old_directory, evictable_age);
        let (began, mut usage, mut oldest) = (Instant::now(), Usage::default(), BinaryHeap::new());
        self.scan(|file| {
            (usage.bytes, usage.files) = (usage.bytes + file.bytes, usage.files + 1);
            if age_seconds(file.mtime) >= evictable_age {
                oldest.push(file);
            }
            if oldest.len() > EVICTIONS_PER_SCAN_MAX {
                oldest.pop();
            }
            Ok(())
        })?;
        let pause_seconds = (began.elapsed() * SCAN_PAUSE_FACTOR).as_secs().min(UNUSED_SECONDS_MIN);
        let limit = bytes_max.min(usage.bytes.saturating_add(self.free_bytes()?));
        let target_bytes = limit.saturating_sub(needed_bytes.max(limit / 10));
        let mut oldest = oldest.into_sorted_vec().into_iter();
        let target_files = self.files_max(&usage)? * 9 / 10;
        while usage.bytes > target_bytes || usage.files > target_files {
            let Some(file) = oldest.next() else {
                usage.no_scan_before = now_seconds() + pause_seconds;
                break;
            };
            // This lock lasts until the file is removed.
            let opened = self.directory.open_name(&file_name(file.hash), OFlags::RDONLY);
            let lock = |file: &File| fs::flock(file, FlockOperation::NonBlockingLockExclusive);
            if opened.as_ref().is_ok_and(|file| lock(file) == Err(Errno::WOULDBLOCK)) {
                continue;
            }
            self.remove(&file)?;
            (usage.bytes, usage.files) = (usage.bytes - file.bytes, usage.files - 1);
        }
        Ok(usage)
    }

    /// Calls `visit` for each file of the cache, together with its second file. Other names are
    /// left alone.
    fn scan(&self, mut visit: impl FnMut(ScannedFile) -> io::Result<()>) -> io::Result<()> {
        let stat_of = |name: &str| {
            let stat = fs::statat(&self.lock, name, AtFlags::SYMLINK_NOFOLLOW).ok();
            stat.filter(|stat| fs::FileType::from_raw_mode(stat.st_mode) != fs::FileType::Directory)
        };
        let bytes_of = |stat: fs::Stat| (stat.st_blocks as u64 * 512).max(BLOCK);
        for entry in fs::Dir::read_from(&self.lock)? {
            let entry = entry?;
            let name = entry.file_name().to_str().unwrap_or_default();
            let stem = name.strip_suffix(SUMS_SUFFIX).unwrap_or(name);
            let hash = u128::from_str_radix(stem, 16).ok().filter(|hash| stem == file_name(*hash));
            let Some(hash) = hash else { continue };
            let first = stat_of(stem);
            let has_second = first.is_some_and(|stat| stat.st_size as u64 >= WHOLE_FILE_BYTES_MIN);
            let stats = match stem == name {
                true => [first, has_second.then(|| stat_of(&sums_file_name(hash))).flatten()],
                false if has_second => continue,
                // Somebody else has removed or cut the first file.
                false => [None, stat_of(name)],
            };
            if let Some(last) = stats[1].or(stats[0]) {
                let bytes = stats.into_iter().flatten().map(bytes_of).sum();
                visit(ScannedFile { mtime: last.st_mtime, hash, bytes })?;
            }
        }
        Ok(())
    }

    /// Only unlinks (R273). The space is free when the last reader has closed the file.
    fn remove(&self, file: &ScannedFile) -> io::Result<()> {
        for name in [sums_file_name(file.hash), file_name(file.hash)] {
            match fs::unlinkat(&self.lock, &name, AtFlags::empty()) {
                Ok(()) | Err(Errno::NOENT) => {}
                Err(e) => return Err(e.into()),
            }
        }
        Ok(())
    }

    fn encode_usage(&self, usage: Usage) -> [[u8; 8]; 4] {
        let mut words = [usage.bytes, usage.files, usage.no_scan_before, 0].map(u64::to_le_bytes);
        let checksum = crc32c_append(crc32c(&self.directory.boot_id), words.as_flattened());
        words[3] = u64::from(checksum).to_le_bytes();
        words
    }

    fn read_usage(&self) -> Option<Usage> {
        let mut words = [[0; 8]; 4];
        self.usage_file.read_exact_at(words.as_flattened_mut(), 0).ok()?;
        let [bytes, files, no_scan_before, _] = words.map(u64::from_le_bytes);
        Some(Usage { bytes, files, no_scan_before }).filter(|u| self.encode_usage(*u) == words)
    }

    fn write_usage(&self, usage: Usage) -> io::Result<()> {
        self.usage_file.write_all_at(self.encode_usage(usage).as_flattened(), 0)
    }
}
