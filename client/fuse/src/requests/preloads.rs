//! Preloads machine-learning model files, whole and in order, into the kernel's page cache
//! (docs/change/PROTOCOL.md, R135).
//!
//! A model's loader maps its file, and touches the pages out of order. The kernel then sends one
//! small read at a time, and each read waits for a data node or for S3. To avoid these waits, a
//! *preload* fetches all blocks of such a file over many connections, and writes them into the page
//! cache.
//!
//! If the kernel reads a block that the preload has not stored yet, the read and the preload share
//! one fetch. So each block is fetched once.

use crate::kernel::connection::Connection;
use crate::kernel::processes::read_thread_file;
use crate::kernel::threads::PRELOAD_THREAD_PERMITS;
use crate::requests::state::MountState;
use crate::view::table::KernelFiles;
use bytes::Bytes;
use ebb_client::{
    Attr, BufferReservation, FileHandle, FileSystem, InodeId, NoReadaheadReader, Result,
    ScaledPermit, ScaledSemaphore,
};
use ebb_rpc::Mutex;
use futures::future::{BoxFuture, FutureExt, Shared as SharedFuture, try_join_all};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

/// Minimum size in bytes of a file that the mount may preload whole into the kernel's page cache.
/// The preload is meant for large machine-learning model files.
const PRELOADED_FILE_BYTES_MIN: u64 = 16 << 20;
const PRELOAD_BLOCK_BYTES: u64 = 1 << 20;
/// Maximum number of 1 MiB blocks that a mount fetches at the same time to preload large files into
/// the kernel's page cache, summed over all files. Each block may take a connection to S3. The
/// client's buffer scale multiplies this.
const PRELOAD_BLOCKS_IN_FLIGHT_MAX: usize = 48;
/// Number of large out-of-order reads after which the mount preloads a whole memory-mapped file
/// into the kernel's page cache. A file in a known machine-learning model format is preloaded as
/// soon as its header is read.
const RANDOM_READS_TO_START_PRELOAD: u32 = 8;
/// Minimum size in bytes of an out-of-order read that counts as a reason to preload the whole file
/// into the page cache.
///
/// At a page fault in a mapped file, the kernel normally reads at least this many bytes around the
/// page. The kernel reads less if the program has declared random access, as databases do. So
/// database files are not preloaded whole.
const LARGE_RANDOM_READ_BYTES_MIN: u32 = 64 << 10;

/// A large file that is open for reading, and that the mount may preload whole into the kernel's
/// page cache. The file's reads are tracked here to decide that.
#[derive(Default)]
struct PageCachePreloadCandidate {
    size: u64,
    handles: Vec<FileHandle>,
    /// The file offset at which the kernel's last read of this file ended. A read that starts far
    /// from this offset counts as out of order.
    last_read_end_offset: u64,
    random_read_count: u32,
    /// Whether the mount has already tried to preload this whole file into the kernel's page cache.
    /// While the file stays open, there is no second try until an open finds that the file has
    /// changed.
    was_page_cache_preload_tried: bool,
    started_preload: Option<Arc<FilePageCachePreload>>,
}

/// The state of a mount's preloads, which fetch whole machine-learning model files into the
/// kernel's page cache.
pub(crate) struct PageCachePreloader {
    candidates: Mutex<HashMap<InodeId, PageCachePreloadCandidate>>,
    block_fetch_permits: Arc<ScaledSemaphore>,
    /// The total size of the files that are being preloaded now, in bytes.
    active_preload_bytes: AtomicU64,
    files: Arc<KernelFiles>,
}

struct InFlightBlockFetch {
    fetch_future: SharedFuture<BoxFuture<'static, Result<Bytes>>>,
    /// The byte ranges in this 1 MiB block for which the kernel has sent a FUSE read. The kernel
    /// keeps these pages locked until the read's reply fills them. So the mount must skip these
    /// ranges when it stores the fetched block in the page cache.
    kernel_read_byte_ranges: Vec<Range<u64>>,
}

#[derive(Default)]
struct PageCachePreloadProgress {
    in_flight_by_block: BTreeMap<u64, InFlightBlockFetch>,
    /// The index of the next 1 MiB block to fetch, while the whole file is loaded into the page
    /// cache from start to end. All lower blocks were already requested, and so were the higher
    /// blocks in `blocks_requested_out_of_order`.
    next_sequential_block: u64,
    blocks_requested_out_of_order: BTreeSet<u64>,
}

struct FilePageCachePreload {
    /// The FUSE node id of the file. The fetched blocks are written into the kernel's page cache of
    /// this node.
    fuse_node_id: u64,
    file_size: u64,
    reader: NoReadaheadReader,
    fuse_connection: Arc<Connection>,
    progress: Mutex<PageCachePreloadProgress>,
    is_stopped: AtomicBool,
    files: Arc<KernelFiles>,
}

impl PageCachePreloader {
    pub(crate) fn new(fs: &FileSystem, files: &Arc<KernelFiles>) -> Self {
        let (candidates, active_preload_bytes) = Default::default();
        let block_fetch_permits = fs.new_scaled_semaphore(PRELOAD_BLOCKS_IN_FLIGHT_MAX);
        Self { candidates, active_preload_bytes, block_fetch_permits, files: Arc::clone(files) }
    }

    /// Records an open of a file, so that a large file can later be preloaded whole into the
    /// kernel's page cache. Must be called before the reply to the open.
    ///
    /// If the file is being preloaded already, stops that in two cases: the open is for writing, or
    /// it makes the kernel drop the file's pages (`!keeps_page_cache`).
    pub(crate) async fn record_open(
        &self,
        a: &Attr,
        file: FileHandle,
        writes: bool,
        keeps_page_cache: bool,
    ) {
        if writes || !keeps_page_cache {
            self.stop_preload(a.inode).await;
        }
        if !writes && a.size >= PRELOADED_FILE_BYTES_MIN {
            let mut files = self.candidates.lock();
            let large_file = files.entry(a.inode).or_default();
            large_file.handles.push(file);
            large_file.size = a.size;
            large_file.was_page_cache_preload_tried &= keeps_page_cache;
        }
    }

    /// Records the close of a handle, and stops the file's preload if it was the last one. Must be
    /// called before the handle is released.
    pub(crate) async fn record_close(&self, inode: InodeId, file: FileHandle) {
        let is_last = self.candidates.lock().get_mut(&inode).is_some_and(|large_file| {
            large_file.handles.retain(|other| *other != file);
            large_file.handles.is_empty()
        });
        if is_last {
            self.stop_preload(inode).await;
            self.candidates.lock().retain(|_, large_file| {
                !large_file.handles.is_empty() || large_file.started_preload.is_some()
            });
        }
    }

    /// Stops preloading the file. After this returns, no bytes that were fetched earlier reach the
    /// kernel's page cache.
    pub(crate) async fn stop_preload(&self, inode: InodeId) {
        let Some(preload) =
            self.candidates.lock().get(&inode).and_then(|w| w.started_preload.clone())
        else {
            return self.files.wait_for_stores(inode).await;
        };
        preload.is_stopped.store(true, SeqCst);
        self.files.wait_for_stores(inode).await;
        if let Some(large_file) = self.candidates.lock().get_mut(&inode) {
            large_file.started_preload.take_if(|now| Arc::ptr_eq(now, &preload));
        }
    }
}

impl MountState {
    /// Answers a FUSE read. Also starts to preload the whole file into the kernel's page cache, if
    /// the file seems to be a large machine-learning model: it has a known model header, or a
    /// program maps it and reads it out of order.
    pub(crate) async fn read_file(
        self: &Arc<Self>,
        node: u64,
        io: crate::kernel::ReadWriteArgs,
        thread: u32,
    ) -> Result<Bytes> {
        let inode = InodeId::from_st_ino(node);
        let range = io.range();
        // A read that bypasses the page cache doesn't start loading the whole file into it, and
        // doesn't use the blocks that such a load is fetching.
        let (mut preload, mut is_candidate, mut has_enough_random_reads) = (None, false, false);
        if let Some(large_file) =
            self.preloader.candidates.lock().get_mut(&inode).filter(|_| !io.is_for_program)
        {
            let is_out_of_order = io.size_bytes >= LARGE_RANDOM_READ_BYTES_MIN
                && io.offset.abs_diff(large_file.last_read_end_offset) > 4 * PRELOAD_BLOCK_BYTES;
            (large_file.last_read_end_offset, large_file.random_read_count) =
                (range.end, large_file.random_read_count.saturating_add(is_out_of_order.into()));
            (preload, is_candidate) =
                (large_file.started_preload.clone(), !large_file.was_page_cache_preload_tried);
            has_enough_random_reads = is_candidate
                && is_out_of_order
                && large_file.random_read_count == RANDOM_READS_TO_START_PRELOAD;
        }
        if let Some(preload) = preload.filter(|preload| preload.fuse_node_id == node)
            && let Some(bytes) = preload.read(range).await
        {
            return Ok(bytes);
        }
        if has_enough_random_reads {
            let s = Arc::clone(self);
            // This runs in a blocking thread, because reading the process's memory maps may wait
            // for the page fault that caused this read.
            tokio::task::spawn_blocking(move || {
                (is_mmapped_by_thread(thread, inode) == Some(true))
                    .then(|| s.start_page_cache_preload(node, io.file_handle))
            });
        }
        let bytes = self.fs.read(io.file_handle, io.offset, io.size_bytes.into()).await?;
        if is_candidate && io.offset == 0 && has_ml_model_header(&bytes) {
            self.start_page_cache_preload(node, io.file_handle);
        }
        Ok(bytes)
    }

    fn start_page_cache_preload(self: &Arc<Self>, fuse_node_id: u64, file: FileHandle) {
        let inode = InodeId::from_st_ino(fuse_node_id);
        let (Ok(reader), bytes_max) =
            (self.fs.reader_without_readahead(file), available_memory_bytes() / 5 * 4)
        else {
            return;
        };
        let mut files = self.preloader.candidates.lock();
        let Some(large_file) = files
            .get_mut(&inode)
            .filter(|w| !w.was_page_cache_preload_tried && w.started_preload.is_none())
        else {
            return;
        };
        large_file.was_page_cache_preload_tried = true;
        // All files that are being loaded whole into the page cache must together fit into 80 % of
        // the available memory. Otherwise a file's later pages would evict its first pages.
        let size = large_file.size;
        let fits = |streamed: u64| streamed.checked_add(size).filter(|all| *all <= bytes_max);
        // Check that the file is unmodified while holding the `candidates` lock, and register the
        // new `FilePageCachePreload` under the same lock. So an open for writing that comes after
        // the check is sure to find the `FilePageCachePreload`, and stops it.
        if !reader.is_same_size_without_local_writer(size)
            || self.preloader.active_preload_bytes.try_update(SeqCst, SeqCst, fits).is_err()
        {
            return;
        }
        let (progress, is_stopped) = Default::default();
        let fuse_connection = Arc::clone(&self.kernel_cache.connection);
        let preload = Arc::new(FilePageCachePreload {
            fuse_node_id,
            file_size: size,
            reader,
            fuse_connection,
            progress,
            is_stopped,
            files: Arc::clone(&self.files),
        });
        large_file.started_preload = Some(Arc::clone(&preload));
        let s = Arc::clone(self);
        self.runtime.spawn(async move {
            preload.fetch_blocks_in_order(&s).await;
            s.preloader.active_preload_bytes.fetch_sub(size, SeqCst);
        });
    }
}

impl FilePageCachePreload {
    /// Starts to fetch each 1 MiB block of the file in order, to fill the kernel's page cache.
    /// Each fetch waits for a permit and for memory. Returns when the last fetch has started, or
    /// when `is_stopped` is set.
    async fn fetch_blocks_in_order(self: &Arc<Self>, s: &MountState) {
        let block_permits = &s.preloader.block_fetch_permits;
        for number in 0..self.file_size.div_ceil(PRELOAD_BLOCK_BYTES) {
            let permit = block_permits.acquire().await;
            let memory = s.fs.reserve_buffer_memory(PRELOAD_BLOCK_BYTES as usize).await;
            if self.is_stopped.load(SeqCst) {
                return;
            }
            let mut progress = self.progress.lock();
            if !progress.blocks_requested_out_of_order.remove(&number) {
                self.start_block_fetch(&mut progress, number, Some((permit, memory)));
            }
            progress.next_sequential_block = number + 1;
        }
    }

    fn block_byte_range(&self, number: u64) -> Range<u64> {
        number * PRELOAD_BLOCK_BYTES..self.file_size.min((number + 1) * PRELOAD_BLOCK_BYTES)
    }

    /// Starts to fetch the file's 1 MiB block with the index `number`. A background task then
    /// writes the block into the kernel's page cache. The task skips the ranges for which the
    /// kernel has sent a FUSE read meanwhile, because that read's reply fills those pages.
    fn start_block_fetch(
        self: &Arc<Self>,
        progress: &mut PageCachePreloadProgress,
        number: u64,
        permit: Option<(ScaledPermit, BufferReservation)>,
    ) {
        let (reader, range, preload) =
            (self.reader.clone(), self.block_byte_range(number), Arc::clone(self));
        let fetch = {
            let range = range.clone();
            async move { reader.read(range).await }.boxed().shared()
        };
        progress.in_flight_by_block.insert(
            number,
            InFlightBlockFetch { fetch_future: fetch.clone(), kernel_read_byte_ranges: Vec::new() },
        );
        tokio::spawn(async move {
            let bytes =
                fetch.await.ok().filter(|bytes| bytes.len() as u64 == range.end - range.start);
            let thread_permit = match permit {
                Some(_) => PRELOAD_THREAD_PERMITS.acquire().await.ok(),
                None => None,
            };
            let storing = preload.files.begin_store(InodeId::from_st_ino(preload.fuse_node_id));
            // Write into the page cache from a blocking thread, because that write can block. If a
            // FUSE read of the same pages is pending, the kernel waits until this process has
            // answered that read.
            tokio::task::spawn_blocking(move || {
                let kernel_read_ranges = preload
                    .progress
                    .lock()
                    .in_flight_by_block
                    .get(&number)
                    .map(|block| block.kernel_read_byte_ranges.clone());
                let store = |bytes: Bytes| {
                    let device = &preload.fuse_connection.device;
                    let parts =
                        subtract_ranges(range.clone(), kernel_read_ranges.unwrap_or_default());
                    let at = |offset: u64| (offset - range.start) as usize;
                    parts.into_iter().all(|part| {
                        let bytes = &bytes[at(part.start)..at(part.end)];
                        device.try_store_in_page_cache(preload.fuse_node_id, part.start, bytes)
                    })
                };
                if preload.is_stopped.load(SeqCst) || !bytes.is_some_and(store) {
                    preload.is_stopped.store(true, SeqCst);
                }
                preload.progress.lock().in_flight_by_block.remove(&number);
                drop((storing, thread_permit, permit));
            });
        });
    }

    /// Answers a FUSE read of a file that is being loaded whole into the page cache. The read
    /// shares the block fetches of that load, and fetches bytes itself only if the load has already
    /// finished their block.
    ///
    /// Returns `None` if the load has stopped or failed, or doesn't cover `range`. The caller then
    /// does an ordinary read.
    async fn read(self: &Arc<Self>, range: Range<u64>) -> Option<Bytes> {
        if self.is_stopped.load(SeqCst)
            || range.end > self.file_size.next_multiple_of(PRELOAD_BLOCK_BYTES)
            || range.start >= self.file_size
        {
            return None;
        }
        let mut parts = Vec::new();
        {
            let mut progress = self.progress.lock();
            for number in range.start / PRELOAD_BLOCK_BYTES..range.end.div_ceil(PRELOAD_BLOCK_BYTES)
            {
                let whole = self.block_byte_range(number);
                let part = range.start.max(whole.start)..range.end.min(whole.end);
                if number >= progress.next_sequential_block
                    && progress.blocks_requested_out_of_order.insert(number)
                {
                    self.start_block_fetch(&mut progress, number, None);
                }
                let fetch = progress.in_flight_by_block.get_mut(&number).map(|block| {
                    block.kernel_read_byte_ranges.push(part.clone());
                    block.fetch_future.clone()
                });
                parts.push(async move {
                    let Some(fetch) = fetch else { return self.reader.read(part).await };
                    let bytes = fetch.await?;
                    let at = |offset: u64| bytes.len().min((offset - whole.start) as usize);
                    Ok(bytes.slice(at(part.start)..at(part.end)))
                });
            }
        }
        let mut parts = try_join_all(parts).await.ok()?;
        let bytes = if parts.len() == 1 { parts.pop()? } else { parts.concat().into() };
        // A short result is returned only at the true end of the file, because the kernel takes a
        // short read for the file's end.
        let is_whole = bytes.len() as u64 == range.end - range.start;
        (is_whole
            || range.start + bytes.len() as u64 == self.file_size
                && self.reader.is_same_size_without_local_writer(self.file_size))
        .then_some(bytes)
    }
}

/// Whether [`MountState::read_file`] must see this read, unless the local cache has the whole file:
/// it is of a file's header, or large.
pub(crate) fn may_start_preload(io: &crate::kernel::ReadWriteArgs) -> bool {
    io.offset == 0 || io.size_bytes >= LARGE_RANDOM_READ_BYTES_MIN
}

/// The parts of a range that are in none of the others.
fn subtract_ranges(range: Range<u64>, mut others: Vec<Range<u64>>) -> Vec<Range<u64>> {
    others.sort_by_key(|other| other.start);
    let (mut parts, mut at) = (Vec::new(), range.start);
    for other in others.into_iter().chain(std::iter::once(range.end..range.end)) {
        parts.extend((at < other.start).then_some(at..other.start));
        at = at.max(other.end);
    }
    parts
}

/// Whether a file's first bytes are those of a model file in the format of safetensors, GGUF or
/// `torch.save`.
fn has_ml_model_header(head: &[u8]) -> bool {
    let has_json = head.get(4..10) == Some(b"\0\0\0\0{\"");
    let has_pickle = || head[..head.len().min(256)].windows(9).any(|name| name == b"/data.pkl");
    has_json || head.starts_with(b"GGUF") || head.starts_with(b"PK\x03\x04") && has_pickle()
}

/// Whether a thread's process has mapped a file with this inode number (proc_pid_maps(5)).
/// `None`: the mount can't see that.
pub(crate) fn is_mmapped_by_thread(thread: u32, inode: InodeId) -> Option<bool> {
    let (maps, number) = (read_thread_file(thread, "maps")?, inode.to_st_ino().to_string());
    Some(maps.lines().any(|line| line.split(' ').nth(4) == Some(&number)))
}

/// The memory that is available for the page cache, in bytes: the machine's `MemAvailable`, but at
/// most the limit of this process's cgroup.
fn available_memory_bytes() -> u64 {
    let read = |path: &std::path::Path| std::fs::read_to_string(path).unwrap_or_default();
    let machine = read("/proc/meminfo".as_ref()).lines().find_map(|line| {
        line.strip_prefix("MemAvailable:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok()
    });
    ebb_http::metrics::cgroup_memory_limit_bytes()
        .unwrap_or(u64::MAX)
        .min(machine.unwrap_or(0) << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_is_stored_without_the_ranges_that_the_kernel_reads() {
        assert_eq!(subtract_ranges(10..90, vec![50..60, 20..30, 25..40]), [10..20, 40..50, 60..90]);
        assert!(subtract_ranges(10..90, vec![50..90, 10..50]).is_empty());
    }
}
