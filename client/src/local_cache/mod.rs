//! The *local cache*: clean file data in a directory of the client's machine
//! (docs/change/PROTOCOL.md, R247 to R250, R273, R274).
//!
//! A read names an object's bytes by a [`CacheKey`]. [`LocalCache::read`] has `directory.rs` open
//! that key's file, and `file.rs` reads and verifies the blocks (I10). After a miss, the caller
//! claims the range (`claim.rs`), and gives the data node's reply to [`LocalCache::fill`].
//! `fill.rs` queues it, and a thread stores it when `directory.rs` has made room (I9). `whole.rs`
//! marks a file that has all its blocks. `buffers.rs` has the memory for large reads.
//!
//! No failure of the cache fails a read: it is a miss, and is logged once. This folder doesn't know
//! whether a key is still a file's content. `open/cached_read.rs` decides that.

mod buffers;
mod claim;
mod directory;
mod file;
mod fill;
#[cfg(test)]
mod tests;
mod whole;

pub(crate) use claim::{Claim, ClaimOutcome};
pub use directory::check_room_for_warm;
pub(crate) use file::CacheKey;
pub use file::WHOLE_FILE_BYTES_MIN;
pub(crate) use whole::PART_BYTES;
pub use whole::WholeFile;

use crate::base::budget::BufferMemory;
use crate::base::config::LocalCacheConfig;
use crate::base::stats::LocalCacheStats;
use bytes::Bytes;
use directory::CacheDirectory;
use ebb_rpc::Mutex;
use ebb_rpc::host::run_blocking;
use file::CacheFile;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of the cache's files that stay open between reads, with three descriptors each.
const OPEN_CACHE_FILES_MAX: usize = 64;
/// A thread that runs no tokio task, such as a FUSE thread, reads up to this many bytes by itself.
/// Another thread would take longer to wake than the read takes.
const INLINE_READ_BYTES_MAX: u64 = 128 << 10;
/// Maximum number of threads that read the cache for tokio tasks.
const CACHE_READ_THREADS_MAX: usize = 16;
/// Maximum number of parts of whole files that a client fetches at the same time.
pub(crate) const PARTS_IN_FLIGHT_MAX: usize = 32;
/// Maximum number of files that wait to be made whole, after a program has read all of them.
const COMPLETIONS_MAX: usize = 256;
/// After a failure to open the directory or to store blocks, neither is tried for this time.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(10);

/// One client's access to a cache directory.
pub(crate) struct LocalCache {
    pub(crate) config: LocalCacheConfig,
    /// Never held during I/O.
    state: Mutex<CacheState>,
    read_permits: Arc<Semaphore>,
    claim_permits: Arc<Semaphore>,
    piece_permits: Arc<Semaphore>,
    /// The fetch of a whole file takes a permit for each part that it has in flight.
    pub(crate) part_permits: Semaphore,
    completion_permits: Arc<Semaphore>,
    /// Held by [`Self::store_now`].
    store_turn: tokio::sync::Mutex<()>,
    buffer_memory: BufferMemory,
    buffers: buffers::BufferPool,
    /// Notified when the last queued blocks are stored or skipped.
    fills_drained: tokio::sync::Notify,
}

#[derive(Default)]
struct CacheState {
    directory: Option<Arc<CacheDirectory>>,
    open_files: BTreeMap<CacheKey, Arc<CacheFile>>,
    fills: fill::FillQueue,
    failed_at: Option<Instant>,
    logged_problems: BTreeSet<ErrorKind>,
    stats: LocalCacheStats,
    hits_reported_to_leader: u64,
}

impl CacheState {
    fn is_paused(&self) -> bool {
        self.failed_at.is_some_and(|at| at.elapsed() < PAUSE_AFTER_FAILURE)
    }
}

/// Removes this user's data from the local cache in `dir`, and returns the bytes that this has
/// freed. Clients may use the cache meanwhile.
pub fn clear_local_cache(dir: &Path) -> io::Result<u64> {
    if !directory::user_directory(dir).try_exists()?
        && !directory::old_user_directory(dir).try_exists()?
    {
        return Err(io::Error::new(ErrorKind::NotFound, "this user has no cache there"));
    }
    CacheDirectory::open(dir)?.lock()?.clear()
}

/// Makes this user's cache in `dir` if it is missing. Fails, with the reason, if a client could not
/// use that directory. Such a client works without its cache.
pub fn check_local_cache(dir: &Path) -> io::Result<()> {
    CacheDirectory::open(dir)?.lock().map(drop)
}

impl LocalCache {
    /// Does no I/O. The first read opens the directory.
    pub(crate) fn new(config: LocalCacheConfig, buffer_memory: BufferMemory) -> Arc<Self> {
        Arc::new(Self {
            config,
            state: Mutex::default(),
            read_permits: Arc::new(Semaphore::new(CACHE_READ_THREADS_MAX)),
            claim_permits: Arc::new(Semaphore::new(claim::CLAIMS_MAX)),
            piece_permits: Arc::new(Semaphore::new(claim::PIECE_CLAIMS_MAX)),
            part_permits: Semaphore::new(PARTS_IN_FLIGHT_MAX),
            completion_permits: Arc::new(Semaphore::new(COMPLETIONS_MAX)),
            store_turn: Default::default(),
            buffers: buffers::BufferPool::new(buffer_memory.clone()),
            buffer_memory,
            fills_drained: Default::default(),
        })
    }

    /// Returns the bytes of `range`, if the cache has all of them intact.
    pub(crate) async fn read(self: &Arc<Self>, key: CacheKey, range: Range<u64>) -> Option<Bytes> {
        let is_quick = range.end - range.start <= INLINE_READ_BYTES_MAX;
        let read = move |cache: &Self, directory: &CacheDirectory| {
            cache.read_blocking(directory, key, &range)
        };
        if is_quick { self.inline_or_on_thread(read).await? } else { self.on_thread(read).await? }
    }

    /// Like [`Self::read`], but blocks this thread, which answers the kernel. Reports no problem:
    /// after `None`, the caller must use [`Self::read`].
    pub(crate) fn try_read_blocking(
        &self,
        key: CacheKey,
        range: &Range<u64>,
        must_be_whole: bool,
    ) -> Option<Bytes> {
        let file = match key.can_be_whole() {
            true => self.open_file(&*self.directory_if_open()?, key).ok()?,
            false => self.state.lock().open_files.get(&key).cloned()?,
        };
        (file.is_whole || !must_be_whole).then(|| file.read_for(range, &self.buffers, true).ok())?
    }

    /// Allows one more file to be made whole in the background, unless the cache can't take it.
    pub(crate) fn begin_completion(&self, key: CacheKey) -> Option<OwnedSemaphorePermit> {
        let permit = Arc::clone(&self.completion_permits).try_acquire_owned().ok();
        permit.filter(|_| self.check_room_for(key).is_ok() && !self.state.lock().is_paused())
    }

    /// Fails if even an empty cache has no room for the object.
    pub(crate) fn check_room_for(&self, key: CacheKey) -> io::Result<()> {
        check_room_for_warm(std::iter::once(key.size), self.config.size_bytes)
            .map_err(|why| io::Error::new(ErrorKind::QuotaExceeded, why))
    }

    /// Like [`Self::read`] for whole small files. The result is empty if the cache is unusable.
    pub(crate) async fn read_files(
        self: &Arc<Self>,
        keys: Vec<Option<CacheKey>>,
    ) -> Vec<Option<Bytes>> {
        let read_all = move |cache: &Self, directory: &CacheDirectory| {
            let read = |key: CacheKey| cache.read_blocking(directory, key, &(0..key.size));
            keys.into_iter().map(|key| read(key?)).collect()
        };
        self.on_thread(read_all).await.unwrap_or_default()
    }

    /// Whether all of `range` was stored, as far as it lies in the object.
    pub(crate) async fn contains(self: &Arc<Self>, key: CacheKey, range: Range<u64>) -> bool {
        let range = range.start.min(key.size)..range.end.min(key.size);
        let contains = move |cache: &Self, directory: &CacheDirectory| {
            cache.open_file(directory, key).is_ok_and(|file| file.contains(&range))
        };
        self.on_thread(contains).await == Some(true)
    }

    /// Like [`Self::on_thread`] for quick work, which a thread that runs no tokio task does itself.
    async fn inline_or_on_thread<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self, &CacheDirectory) -> T + Send + 'static,
    ) -> Option<T> {
        // A FUSE thread must not open the directory, whose path may lead through the mount.
        match self.directory_if_open().filter(|_| tokio::task::try_id().is_none()) {
            Some(directory) => Some(work(self, &directory)),
            None => self.on_thread(work).await,
        }
    }

    /// Runs `work` on a thread that may block. Returns `None` if the cache is unusable.
    async fn on_thread<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self, &CacheDirectory) -> T + Send + 'static,
    ) -> Option<T> {
        if self.directory_if_open().is_none() && self.state.lock().is_paused() {
            return None;
        }
        let (permit, cache) =
            (Arc::clone(&self.read_permits).acquire_owned().await, Arc::clone(self));
        let work = move || {
            let directory = cache.open_directory().inspect_err(|e| cache.pause(e)).ok()?;
            let result = work(&cache, &directory);
            // In a mount, the permit lasts until the task has the result. Otherwise the threads
            // would fill a buffer for each read that waits for a processor (R265). The caller of a
            // library may leave its future unpolled, and must hold up no other read.
            Some((result, cache.buffer_memory.has_limit().then_some(permit)))
        };
        let (result, _permit) = run_blocking(work).await.ok()??;
        Some(result)
    }

    fn read_blocking(
        &self,
        directory: &CacheDirectory,
        key: CacheKey,
        range: &Range<u64>,
    ) -> Option<Bytes> {
        if range.is_empty() || range.end > key.size {
            return None;
        }
        let error =
            match self.open_file(directory, key).and_then(|file| file.read(range, &self.buffers)) {
                Ok(bytes) => return Some(bytes),
                Err(error) => error,
            };
        match error.kind() {
            ErrorKind::NotFound | ErrorKind::UnexpectedEof => {}
            kind @ ErrorKind::InvalidData => {
                self.report(kind, "damaged blocks are fetched again");
                // The kernel must not get this file, also if there is no room to repair it.
                let erase_mark = |file: CacheFile| file.write_mark(&[0; file::MARK_BYTES]);
                let _ = directory.open_to_verify(key).and_then(erase_mark);
            }
            kind => self.report(kind, &format!("a read has failed: {error}")),
        }
        // The file may have been removed, and then the fill makes a new one.
        self.close_file(key);
        None
    }

    /// Makes the next use open the key's file again.
    pub(crate) fn close_file(&self, key: CacheKey) {
        let _closed_without_lock = self.state.lock().open_files.remove(&key);
    }

    /// Opens the directory, unless it is open or unusable.
    pub(crate) async fn open_directory_on_thread(self: &Arc<Self>) {
        if self.directory_if_open().is_none() {
            self.on_thread(|_, _| ()).await;
        }
    }

    fn directory_if_open(&self) -> Option<Arc<CacheDirectory>> {
        self.state.lock().directory.clone()
    }

    fn open_directory(&self) -> io::Result<Arc<CacheDirectory>> {
        if let Some(directory) = self.directory_if_open() {
            return Ok(directory);
        }
        let directory = Arc::new(CacheDirectory::open(&self.config.dir)?);
        self.state.lock().directory = Some(Arc::clone(&directory));
        Ok(directory)
    }

    fn open_file(&self, directory: &CacheDirectory, key: CacheKey) -> io::Result<Arc<CacheFile>> {
        if let Some(file) = self.state.lock().open_files.get(&key) {
            return Ok(Arc::clone(file));
        }
        let file = Arc::new(directory.open_to_read(key)?);
        let mut state = self.state.lock();
        if state.open_files.len() < OPEN_CACHE_FILES_MAX {
            state.open_files.entry(key).or_insert_with(|| Arc::clone(&file));
            drop(state);
            file.prefetch_checksums();
        }
        Ok(file)
    }

    /// Closes the cache's files. Must be called regularly, because only an open records that a file
    /// is in use, and only a close frees the space of an evicted file.
    pub(crate) fn close_files(&self) {
        let files = std::mem::take(&mut self.state.lock().open_files);
        if files.is_empty() {
            self.buffers.clear();
        } else {
            // The last close of a removed file frees its blocks, which takes time.
            drop(run_blocking(move || drop(files)));
        }
    }

    fn pause(&self, error: &io::Error) {
        self.state.lock().failed_at = Some(Instant::now());
        self.report(error.kind(), &format!("nothing is added: {error}"));
    }

    /// Shows a problem in the stats, and logs the first one of each kind.
    pub(crate) fn report(&self, kind: ErrorKind, what: &str) {
        let problem = format!("local cache in {}: {what}", self.config.dir.display());
        let is_first = self.state.lock().logged_problems.insert(kind);
        if is_first {
            // A mount in the foreground logs only errors.
            tracing::error!("{problem}");
        }
        self.state.lock().stats.last_problem = Some(problem);
    }

    /// Counts a read that the cache has answered.
    pub(crate) fn record_hit(&self, bytes: &Bytes) {
        let stats = &mut self.state.lock().stats;
        stats.hits += 1;
        stats.hit_bytes += bytes.len() as u64;
    }

    /// Counts a read that goes to a data node.
    pub(crate) fn record_miss(&self) {
        self.state.lock().stats.misses += 1;
    }

    /// Returns the number of hits since the last call.
    pub(crate) fn take_unreported_hits(&self) -> u32 {
        let CacheState { stats, hits_reported_to_leader, .. } = &mut *self.state.lock();
        let hits = stats.hits - std::mem::replace(hits_reported_to_leader, stats.hits);
        hits.try_into().unwrap_or(u32::MAX)
    }

    pub(crate) fn stats(&self) -> LocalCacheStats {
        let pieces = claim::PIECE_CLAIMS_MAX - self.piece_permits.available_permits();
        let state = self.state.lock();
        let queued_bytes = state.fills.pending_bytes() + pieces as u64 * claim::PIECE_BYTES;
        LocalCacheStats { queued_bytes, size_bytes: self.config.size_bytes, ..state.stats.clone() }
    }
}
