//! Creates and opens the device files of a data node: regular files or block devices, one per core.
//! Each is formatted only once. A device file of another node or cluster is refused, so that its
//! data is never served as this node's (I5). The error always gives the reason, and says what to
//! do.
//!
//! A new regular file is formatted and synced under a temporary name and then renamed, so a file
//! with the final name is complete. A background thread then fills the file with zeros
//! ([`ZeroFillProgress`]) while the node already serves. So a node joins at once, however large its
//! device.
//!
//! A block device is formatted in place, and needs no zeros. It is formatted only if it is blank.
//! So neither another program's data nor a damaged store is ever overwritten.

use crate::blank::{self, ExistingDeviceData};
use ebb_dataplane_protocol::disk::disk_bytes_to_keep_free;
use ebb_dataplane_protocol::{ClusterId, ClusterMap, CoreId, CoreRef, NodeId};
use ebb_ring::{Buf, DeviceFile, FileError, OpenMode, ZeroFiller};
use ebb_store::{
    BlockingDeviceIo, FormatError, Geometry, GeometryError, OpenError, Store, StoreIdentity,
    ZeroFillProgress, format_device, geometry::DEVICE_BYTES_MAX, read_store_identity,
};
use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum size in bytes of the aligned buffer through which blocking reads and writes are copied
/// for direct I/O.
const BOUNCE_BUFFER_BYTES: usize = 1 << 20;
/// How long to wait for a device file or a node's directory that another process has locked.
const FILE_LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long [`verify_checksums`] waits for a locked device file: long enough for the lock of a
/// process that has just ended to be released.
const FILE_LOCK_TIMEOUT_FOR_VERIFY: Duration = Duration::from_secs(2);
const FILE_LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Number of bytes at the start of a new device file's data area that are filled with zeros before
/// the node starts serving.
const DATA_BYTES_ZEROED_AT_CREATION: u64 = 64 << 20;

/// Why a device file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DeviceFileError {
    /// The directory cannot be used.
    #[error("cannot use directory {dir}: {source}")]
    Directory {
        /// The path of the node's directory.
        dir: PathBuf,
        /// The error of the system call that failed on the directory.
        source: io::Error,
    },
    /// The file cannot be opened.
    #[error(transparent)]
    File(#[from] FileError),
    /// The device's size is too small for a store, or otherwise not allowed.
    #[error("{path}: {source}")]
    Geometry {
        /// The path of the device file.
        path: PathBuf,
        /// What is wrong with the size.
        source: GeometryError,
    },
    /// The device file could not be formatted.
    #[error("{path}: formatting failed: {source}")]
    Format {
        /// The path of the device file.
        path: PathBuf,
        /// Why formatting failed.
        source: FormatError,
    },
    /// The disk is too small for a new device file.
    #[error(
        "{path}: the disk has no room for {} MiB and a reserve of {} MiB: free some space, or \
         make the node smaller",
        bytes >> 20,
        reserve_bytes >> 20
    )]
    NoCapacity {
        /// The path of the device file.
        path: PathBuf,
        /// The size that the new device file would have, in bytes.
        bytes: u64,
        /// The number of bytes that must stay free on the disk.
        reserve_bytes: u64,
    },
    /// Another node uses the directory.
    #[error("{dir}: already in use by another process (locked); stop that one first")]
    DirectoryLocked {
        /// The path of the node's directory.
        dir: PathBuf,
    },
    /// An entry of `devices` is not a block device.
    #[error(
        "{path}: not a block device; `devices` names block devices only. Leave it out to keep the \
         device files in `dir`"
    )]
    NotABlockDevice {
        /// The path that the configuration gives.
        path: PathBuf,
    },
    /// A configured block device has no Ebbtide store yet, but is not blank either. The node
    /// refuses to format it, because the device seems to hold other data.
    #[error(
        "{path}: the device is not blank: {found}. It is left as it is: correct the path, or, if nothing \
         on it is needed any more, empty it yourself (`blkdiscard -z {path}`) and start again"
    )]
    NotBlank {
        /// The path of the device file.
        path: PathBuf,
        /// The data that was found on the device.
        found: ExistingDeviceData,
    },
    /// A core's device is new, although the node's other devices are not, and the core has
    /// placement groups.
    #[error(
        "the device of core {core} is missing or blank, but the cluster expects data on it: put it \
         back. If it is lost, keep the node's other devices, and see \"Replacing a machine\" in \
         docs/run/OPERATIONS.md: the data of node {node} may have other copies"
    )]
    Lost {
        /// The node's id.
        node: NodeId,
        /// The core whose device is new.
        core: CoreId,
    },
    /// The store in the device file cannot be opened: it belongs to another cluster, is missing or
    /// damaged, or cannot be read.
    #[error("{path}: {source}. It is left as it is: {}", source.advice())]
    Open {
        /// The path of the device file.
        path: PathBuf,
        /// Why the store cannot be opened.
        source: OpenError,
    },
    /// The device file belongs to this cluster, but to another data node, or to another thread
    /// ("core") of this node. Or it was made for another number of placement groups.
    #[error("{path}: {reason}. It is left as it is: was a directory copied or renamed?")]
    Mismatch {
        /// The path of the device file.
        path: PathBuf,
        /// How the device file's identity differs from the expected one.
        reason: String,
    },
}

/// An exclusive lock on a data node's directory, released on drop. The lock keeps two nodes from
/// creating the device files at the same time.
#[derive(Debug)]
pub(crate) struct DirectoryLock {
    _dir: File,
}

impl DirectoryLock {
    /// Creates the directory if it is missing, and locks it.
    pub(crate) fn acquire(dir: &Path) -> Result<Self, DeviceFileError> {
        let fail = |source| DeviceFileError::Directory { dir: dir.to_owned(), source };
        std::fs::create_dir_all(dir).map_err(fail)?;
        let file = File::open(dir).map_err(fail)?;
        let mut waited = Duration::ZERO;
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(Self { _dir: file }),
                Err(TryLockError::Error(source)) => return Err(fail(source)),
                Err(TryLockError::WouldBlock) if waited < FILE_LOCK_TIMEOUT => {
                    std::thread::sleep(FILE_LOCK_POLL_INTERVAL);
                    waited += FILE_LOCK_POLL_INTERVAL;
                }
                Err(TryLockError::WouldBlock) => {
                    return Err(DeviceFileError::DirectoryLocked { dir: dir.to_owned() });
                }
            }
        }
    }
}

/// Opens a device file, and waits up to `timeout` if another process has locked it. The lock of a
/// killed process lasts a little longer than the process, because the kernel closes its io_uring in
/// the background.
fn open_device(path: &Path, timeout: Duration) -> Result<OpenDeviceFile, FileError> {
    let mut waited = Duration::ZERO;
    loop {
        match DeviceFile::open(path, OpenMode::Existing) {
            Err(FileError::Locked { .. } | FileError::Busy { .. }) if waited < timeout => {
                if waited.is_zero() {
                    tracing::info!(path = %path.display(), "in use; waiting for the other process");
                }
                std::thread::sleep(FILE_LOCK_POLL_INTERVAL);
                waited += FILE_LOCK_POLL_INTERVAL;
            }
            other => return other.map(|file| OpenDeviceFile { file, temporary_path: None }),
        }
    }
}

/// Compares every block of a device file with its checksum, without changing anything. No running
/// node may have the file open. Returns the same errors as opening the device file.
pub fn verify_checksums(path: &Path) -> Result<ebb_store::DeviceCheckReport, DeviceFileError> {
    let mut file = open_device(path, FILE_LOCK_TIMEOUT_FOR_VERIFY)?;
    ebb_store::verify(&mut file)
        .map_err(|source| DeviceFileError::Open { path: path.to_owned(), source })
}

/// A device file that is open and locked. It gives the store blocking access, for formatting,
/// recovery and checks. A running core uses io_uring instead.
#[derive(Debug)]
pub(crate) struct OpenDeviceFile {
    pub(crate) file: DeviceFile,
    /// The name of a new regular file, until the file is formatted.
    temporary_path: Option<TemporaryPath>,
}

fn io_error(e: FileError) -> io::Error {
    match e {
        FileError::Os { source, .. } => source,
        other => io::Error::other(other.to_string()),
    }
}

impl BlockingDeviceIo for OpenDeviceFile {
    fn len(&self) -> io::Result<u64> {
        self.file.size().map_err(io_error)
    }
    fn read_at(&mut self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let mut bounce = Buf::unpooled(buf.len().min(BOUNCE_BUFFER_BYTES));
        let offsets = (offset..).step_by(BOUNCE_BUFFER_BYTES);
        for (piece, at) in buf.chunks_mut(BOUNCE_BUFFER_BYTES).zip(offsets) {
            let bounce = &mut bounce[..piece.len()];
            if self.file.read_at(bounce, at).map_err(io_error)? < piece.len() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            piece.copy_from_slice(bounce);
        }
        Ok(())
    }
    fn write_at(&mut self, offset: u64, buf: &[u8]) -> io::Result<()> {
        let mut bounce = Buf::unpooled(buf.len().min(BOUNCE_BUFFER_BYTES));
        let offsets = (offset..).step_by(BOUNCE_BUFFER_BYTES);
        for (piece, at) in buf.chunks(BOUNCE_BUFFER_BYTES).zip(offsets) {
            let bounce = &mut bounce[..piece.len()];
            bounce.copy_from_slice(piece);
            self.file.write_at(bounce, at).map_err(io_error)?;
        }
        Ok(())
    }
    fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data().map_err(io_error)
    }
}

/// Writes zeros to the regions of a new device file that the store doesn't use yet, until no region
/// is left or the store is dropped. To leave the device to real requests, it pauses after each
/// write for three times as long as the write took. While the store is busy, it pauses thirty times
/// as long. No pause is longer than `ZERO_FILL_PAUSE_MAX`.
fn zero_fill_unwritten_regions(filler: &ZeroFiller, unwritten: &Arc<ZeroFillProgress>) {
    let (began, left) = (Instant::now(), unwritten.remaining_bytes_to_zero());
    let mut last = began;
    while Arc::strong_count(unwritten) > 1 {
        if unwritten.is_far_enough_ahead() && unwritten.remaining_bytes_to_zero() > 0 {
            std::thread::sleep(ZERO_FILL_LEAD_POLL_INTERVAL);
            continue;
        }
        let Some(range) = unwritten.claim_next_range_to_zero() else {
            tracing::info!(
                bytes = left,
                seconds = began.elapsed().as_secs(),
                "a new device file is now filled with zeros"
            );
            return;
        };
        let busy = last.elapsed()
            < BUSY_JOURNAL_BATCH_INTERVAL_MAX * unwritten.take_journal_batches_since_poll();
        last = Instant::now();
        for at in range.clone().step_by(ZERO_FILL_BYTES_PER_WRITE) {
            let one = Instant::now();
            let filled = filler.fill(at..(at + ZERO_FILL_BYTES_PER_WRITE as u64).min(range.end));
            if let Err(error) = filled {
                unwritten.finish_zeroing_range();
                // Give up on zero-filling, without failing the node. If the device is really
                // broken, the core's own I/O will fail too. Otherwise the only harm is that the
                // first write to each remaining region is slower.
                tracing::warn!(%error, "stopped filling a new device file with zeros");
                return;
            }
            let rest = one.elapsed()
                * if busy { ZERO_FILL_PAUSE_FACTOR_WHEN_BUSY } else { ZERO_FILL_PAUSE_FACTOR };
            let until = Instant::now() + rest.min(ZERO_FILL_PAUSE_MAX);
            // Sleep in short steps, and stop once the store is dropped: this thread holds the
            // device file's lock, and would keep other processes out.
            while Instant::now() < until && Arc::strong_count(unwritten) > 1 {
                std::thread::sleep(FILE_LOCK_POLL_INTERVAL.min(rest));
            }
        }
        unwritten.finish_zeroing_range();
    }
}

/// Number of zero bytes in one write to a new device file. It is small, because another process
/// that syncs on the same disk, such as the metadata server, waits for the write in flight.
const ZERO_FILL_BYTES_PER_WRITE: usize = 128 << 10;
/// The pause after each write of zeros, as a multiple of the time that the write took.
const ZERO_FILL_PAUSE_FACTOR: u32 = 3;
/// Slows down the background zero-filling of a new device file while the store is busy. The pause
/// after each write of zeros is then that write's duration multiplied by this factor.
const ZERO_FILL_PAUSE_FACTOR_WHEN_BUSY: u32 = 30;
/// The longest pause between two writes of zeros, however slow the last write was.
const ZERO_FILL_PAUSE_MAX: Duration = Duration::from_secs(2);
/// While the zeros are far enough ahead of the store, the thread looks this often whether they
/// still are.
const ZERO_FILL_LEAD_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The store counts as busy if the average time between its journal batches is shorter than this.
/// The background zero-filling of the device file then slows down. An idle store writes a few
/// batches per second.
const BUSY_JOURNAL_BATCH_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// The temporary name of a new device file. The file is removed when this is dropped, so that a
/// start that fails leaves nothing on the disk.
#[derive(Debug)]
struct TemporaryPath(PathBuf);

impl Drop for TemporaryPath {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Checks that the disk has room for a new device file of `bytes` bytes, plus a reserve (none on
/// tmpfs). The reserve matters because a metadata server may use the same disk. The check is done
/// in advance, because a failing `fallocate` would fill the disk for a moment.
fn check_free_disk_space(
    path: &Path,
    bytes: u64,
    is_on_tmpfs: bool,
) -> Result<(), DeviceFileError> {
    let disk = path.parent().and_then(|dir| nix::sys::statvfs::statvfs(dir).ok());
    // Skip the check on file systems that report no size.
    let Some(disk) = disk.filter(|disk| disk.blocks() > 0) else { return Ok(()) };
    let reserve_bytes =
        if is_on_tmpfs { 0 } else { disk_bytes_to_keep_free(disk.blocks() * disk.fragment_size()) };
    if disk.blocks_available() * disk.fragment_size() < bytes.saturating_add(reserve_bytes) {
        return Err(DeviceFileError::NoCapacity { path: path.to_owned(), bytes, reserve_bytes });
    }
    Ok(())
}

/// A core's device before the core runs. The provided methods are those of a block device.
pub trait Device: BlockingDeviceIo + Send + Sized + 'static {
    /// Returns the device's name, for messages.
    fn path(&self) -> &Path;

    /// Called when the device has been formatted for `core`, before its store is opened.
    fn finish_formatting(self, _core: CoreId) -> Result<Self, DeviceFileError> {
        Ok(self)
    }

    /// Starts to write zeros to the regions that were never written, if that makes them faster.
    fn start_zero_fill(&self, _store: &mut Store) -> io::Result<()> {
        Ok(())
    }

    /// Removes the store that takes the first `bytes` of the device.
    fn erase(mut self, bytes: u64) -> io::Result<()> {
        blank::erase_store(&mut self, bytes)
    }
}

impl Device for OpenDeviceFile {
    fn path(&self) -> &Path {
        self.file.path()
    }

    /// Gives a new regular file its final name.
    fn finish_formatting(mut self, core: CoreId) -> Result<Self, DeviceFileError> {
        let Some(temporary) = self.temporary_path.take() else { return Ok(self) };
        self.file.sync_all()?;
        drop(self);
        let dir = temporary.0.parent().unwrap_or(Path::new(".")).to_owned();
        let path = device_file_path(&dir, core.0);
        let renamed = std::fs::rename(&temporary.0, &path)
            .and_then(|()| std::fs::File::open(&dir))
            .and_then(|d| d.sync_all());
        renamed.map_err(|source| DeviceFileError::Directory { dir, source })?;
        Ok(open_device(&path, FILE_LOCK_TIMEOUT)?)
    }

    /// A file has regions that were never written if it is new, or if an earlier run was
    /// interrupted.
    fn start_zero_fill(&self, store: &mut Store) -> io::Result<()> {
        let hole = self.file.first_hole_offset(store.geometry().data_area_byte_offset());
        if let Some(unwritten) = hole.and_then(|at| store.reserve_blocks_for_zero_fill(at)) {
            let (filler, core) = (self.file.zero_filler(), store.identity().core_id);
            let thread = std::thread::Builder::new().name(format!("zeros-{core}"));
            thread.spawn(move || zero_fill_unwritten_regions(&filler, &unwritten))?;
        }
        Ok(())
    }

    fn erase(mut self, bytes: u64) -> io::Result<()> {
        match self.file.is_block_device() {
            true => blank::erase_store(&mut self, bytes),
            false => std::fs::remove_file(self.path()),
        }
    }
}

/// A device file that is open and locked, but that no core uses yet.
pub enum PreparedDeviceFile<D> {
    /// The device file already existed. The fields are the open file, the on-device store that was
    /// recovered from it, and the node id that was found in its superblock.
    Existing(D, Box<Store>, NodeId),
    /// A new file or a blank block device. It is formatted when the node's id is known.
    Blank(D, Geometry),
}

/// The path of a core's device file.
pub(crate) fn device_file_path(dir: &Path, core: u16) -> PathBuf {
    dir.join(format!("shard-{core}.ebb"))
}

impl PreparedDeviceFile<OpenDeviceFile> {
    /// Opens a core's device file, or prepares a new one of `bytes`. The caller has locked the
    /// directory.
    pub(crate) fn prepare_regular_file(
        dir: &Path,
        core: u16,
        bytes: u64,
        is_on_tmpfs: bool,
        cluster: ClusterId,
    ) -> Result<Self, DeviceFileError> {
        let path = device_file_path(dir, core);
        let there = path
            .try_exists()
            .map_err(|source| DeviceFileError::Directory { dir: dir.to_owned(), source })?;
        if there {
            let mut file = open_device(&path, FILE_LOCK_TIMEOUT)?;
            let found = read_store_identity(&mut file)
                .map_err(|source| DeviceFileError::Open { path, source })?;
            return Self::recover_existing(file, found, core, cluster);
        }
        let geometry = Geometry::for_device(bytes)
            .map_err(|source| DeviceFileError::Geometry { path: path.clone(), source })?;
        let temporary = TemporaryPath(path.with_extension("ebb.new"));
        // Remove any temporary file that was left by a process that was killed while formatting.
        let _ = std::fs::remove_file(&temporary.0);
        check_free_disk_space(&path, geometry.device_bytes, is_on_tmpfs)?;
        let file = DeviceFile::open(&temporary.0, OpenMode::CreateNew)?;
        if file.try_preallocate(geometry.device_bytes)? {
            let filler = file.zero_filler();
            filler.fill(0..geometry.checkpoint_area_byte_offset(0))?;
            let data = geometry.data_area_byte_offset();
            filler.fill(
                data..geometry.superblock_offsets()[2].min(data + DATA_BYTES_ZEROED_AT_CREATION),
            )?;
        } else {
            // The file system can't reserve space, so other writers could take it later. Write
            // zeros to the whole file now.
            tracing::info!(path = %path.display(), bytes = geometry.device_bytes, "zero-filling a new device file");
            file.zero_filler().fill(0..geometry.device_bytes)?;
        }
        Ok(Self::Blank(OpenDeviceFile { file, temporary_path: Some(temporary) }, geometry))
    }

    /// Opens the whole block device at `path` for the data node core with index `core`.
    pub(crate) fn prepare_block_device(
        path: &Path,
        core: u16,
        cluster: ClusterId,
    ) -> Result<Self, DeviceFileError> {
        let file = open_device(path, FILE_LOCK_TIMEOUT)?;
        if !file.file.is_block_device() {
            return Err(DeviceFileError::NotABlockDevice { path: path.to_owned() });
        }
        Self::from_block_device(file, core, cluster)
    }
}

impl<D: Device> PreparedDeviceFile<D> {
    /// Recovers the store of `core` if the device has one. A device without a store is accepted
    /// only if it is blank.
    pub fn from_block_device(
        mut file: D,
        core: u16,
        cluster: ClusterId,
    ) -> Result<Self, DeviceFileError> {
        let path = file.path().to_owned();
        match read_store_identity(&mut file) {
            Ok(found) => return Self::recover_existing(file, found, core, cluster),
            Err(OpenError::NotFormatted) => {}
            Err(source) => return Err(DeviceFileError::Open { path, source }),
        }
        let check_failed = |source| DeviceFileError::Open {
            path: path.clone(),
            source: OpenError::Io { doing: "checking whether the device is blank", source },
        };
        let bytes = file.len().map_err(check_failed)?;
        if bytes > DEVICE_BYTES_MAX {
            tracing::warn!(path = %path.display(), bytes, used = DEVICE_BYTES_MAX, "larger than a store can use");
        }
        let geometry = Geometry::for_device(bytes.min(DEVICE_BYTES_MAX))
            .map_err(|source| DeviceFileError::Geometry { path: path.clone(), source })?;
        match blank::find_nonzero_byte(&mut file, bytes).map_err(check_failed)? {
            None => Ok(Self::Blank(file, geometry)),
            Some(found) => Err(DeviceFileError::NotBlank { path, found }),
        }
    }

    /// Checks that an existing device file belongs to this core and cluster, and recovers its
    /// store.
    fn recover_existing(
        mut file: D,
        found: StoreIdentity,
        core: u16,
        cluster: ClusterId,
    ) -> Result<Self, DeviceFileError> {
        let path = file.path().to_owned();
        if found.cluster_id != cluster {
            let source = OpenError::OtherCluster { found: found.cluster_id, expected: cluster };
            return Err(DeviceFileError::Open { path, source });
        }
        if found.core_id != CoreId(core) {
            let reason = format!("it is core {}'s device file, not core {core}'s", found.core_id);
            return Err(DeviceFileError::Mismatch { path, reason });
        }
        let store = Store::open(&mut file, cluster)
            .map_err(|source| DeviceFileError::Open { path, source })?;
        Ok(Self::Existing(file, Box::new(store), found.node_id))
    }

    /// Returns the identity of the device file's store, or `None` if the device file is not
    /// formatted yet.
    pub(crate) fn store_identity(&self) -> Option<StoreIdentity> {
        match self {
            Self::Existing(_, store, _) => Some(store.identity()),
            Self::Blank(..) => None,
        }
    }

    /// Checks that the device files of a node belong together.
    pub(crate) fn check_same_store(files: &[Self]) -> Result<(), DeviceFileError> {
        let first = files.iter().find_map(Self::store_identity).map(|identity| identity.store_id);
        for file in files {
            if let Self::Existing(file, store, _) = file
                && Some(store.identity().store_id) != first
            {
                let reason = "it belongs to another store than the other device files".to_owned();
                return Err(DeviceFileError::Mismatch { path: file.path().to_owned(), reason });
            }
        }
        Ok(())
    }

    /// Checks that no core with placement groups has a new device. The node has its identity from
    /// its other devices, so that core would serve its groups without their data (R232).
    pub(crate) fn check_none_is_lost(
        files: &[Self],
        map: &ClusterMap,
        node: NodeId,
    ) -> Result<(), DeviceFileError> {
        let is_known = files.iter().any(|file| matches!(file, Self::Existing(..)));
        for (core, file) in (0..).map(CoreId).zip(files) {
            // A syncing member counts, because its primary may have requested in-sync for it (R47).
            let mut members = map.pgs.iter().flat_map(|pg| pg.in_sync_and_syncing_members());
            let has_groups = members.any(|member| member == CoreRef { node, core });
            if is_known && has_groups && matches!(file, Self::Blank(..)) {
                return Err(DeviceFileError::Lost { node, core });
            }
        }
        Ok(())
    }

    /// Whether the device file has no dirty data, so that S3 has everything in it.
    pub(crate) fn has_no_dirty_data(&self) -> bool {
        let Self::Existing(_, store, _) = self else { return true };
        let stats = store.stats();
        stats.dirty_bytes == 0 && stats.inodes_pinned_for_flush == 0
    }

    /// Deletes a device file, or makes a block device blank. Any dirty data on it is lost: see
    /// [`Self::has_no_dirty_data`].
    pub(crate) fn erase(self) -> Result<(), DeviceFileError> {
        let Self::Existing(file, store, _) = self else { return Ok(()) };
        let path = file.path().to_owned();
        let erased = file.erase(store.geometry().device_bytes);
        let doing = "erasing the store of a removed node";
        erased.map_err(|source| DeviceFileError::Open {
            path,
            source: OpenError::Io { doing, source },
        })
    }

    /// Returns the size in bytes of the device file's area for file data.
    pub(crate) fn capacity_bytes(&self) -> u64 {
        let data = |g: &Geometry| u64::from(g.data_block_count()) * ebb_store::BLOCK_SIZE as u64;
        match self {
            Self::Existing(_, store, _) => data(&store.geometry()),
            Self::Blank(_, geometry) => data(geometry),
        }
    }

    /// Formats the device file if it is new, and opens its store.
    pub(crate) fn open(self, identity: StoreIdentity) -> Result<(D, Store), DeviceFileError> {
        let (file, mut store) = match self {
            Self::Existing(file, store, node_id) => {
                let found = StoreIdentity { node_id, ..store.identity() };
                let reason = if found.pg_count != identity.pg_count {
                    Some(format!(
                        "it was made for {} placement groups, the cluster has {}",
                        found.pg_count.default_pool_size(),
                        identity.pg_count.default_pool_size()
                    ))
                } else if found.node_id != NodeId(0) && found.node_id != identity.node_id {
                    let (was, is) = (found.node_id, identity.node_id);
                    Some(format!("it is node {was}'s, the metadata plane calls this node {is}"))
                } else {
                    None
                };
                if let Some(reason) = reason {
                    return Err(DeviceFileError::Mismatch { path: file.path().to_owned(), reason });
                }
                (file, *store)
            }
            Self::Blank(mut file, geometry) => {
                let path = file.path().to_owned();
                tracing::info!(path = %path.display(), bytes = geometry.device_bytes, "formatting a blank device");
                format_device(&mut file, geometry, identity)
                    .map_err(|source| DeviceFileError::Format { path, source })?;
                let mut file = file.finish_formatting(identity.core_id)?;
                let path = file.path().to_owned();
                let store = Store::open(&mut file, identity.cluster_id)
                    .map_err(|source| DeviceFileError::Open { path, source })?;
                (file, store)
            }
        };
        file.start_zero_fill(&mut store)
            .map_err(|source| DeviceFileError::Directory { dir: file.path().to_owned(), source })?;
        Ok((file, store))
    }
}
