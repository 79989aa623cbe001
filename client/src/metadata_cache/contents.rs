//! A cache for the bytes of small files that were opened under a lease.
//!
//! A [`CachedFileContent`] holds the bytes of one version of a file. They were read with the signed
//! access grant that came with that version's attributes. To rule out stale reads, the bytes are
//! used only while the metadata cache has the same version under a lease (docs/change/PROTOCOL.md,
//! R170).

use crate::base::config::READAHEAD_DATA_AGE_MAX;
use crate::metadata_cache::lease::TwoGenerationCache;
use bytes::Bytes;
use ebb_metaplane_protocol::attr::Attr;
use ebb_rpc::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::OwnedMutexGuard;

/// Maximum size of a file whose bytes are cached.
const CACHED_FILE_BYTES_MAX: u64 = 64 << 10;
/// Maximum total size of the cache of small files.
const CONTENT_CACHE_BYTES_MAX: usize = 32 << 20;
/// The memory that an entry takes in addition to its bytes.
const ENTRY_OVERHEAD_BYTES: usize = 256;
/// Maximum time that a small file's bytes stay in the cache.
const CONTENT_AGE_MAX: Duration = Duration::from_secs(60);
/// How long a reader waits for another task's fetch of the same file. Then it sends its own
/// request, because in an outage each reader in turn would wait for a whole timeout (R264).
const SHARED_FETCH_WAIT_MAX: Duration = Duration::from_secs(2);

/// The lock on a cache entry whose bytes are being fetched. Readers of the file wait until it is
/// dropped.
pub(crate) type ContentFetchGuard = OwnedMutexGuard<Option<Bytes>>;

/// The cached bytes of one version of a small file. `bytes` holds `None` until they are fetched.
#[derive(Clone)]
pub(crate) struct CachedFileContent {
    pub(crate) file_attr: Attr,
    /// When this cache entry was created. The bytes were fetched at or after this time.
    pub(crate) created_at: Instant,
    pub(crate) bytes: Arc<tokio::sync::Mutex<Option<Bytes>>>,
}

impl CachedFileContent {
    /// Creates a cache entry that already holds the whole file. `data` is the file's inline data: a
    /// small file's bytes, which the metadata plane has sent with the reply to an open.
    pub(crate) fn from_inline_data(version: &Attr, data: &[u8]) -> Self {
        let bytes = Arc::new(Some(Bytes::copy_from_slice(data)).into());
        Self { file_attr: version.clone(), created_at: Instant::now(), bytes }
    }

    /// Locks the bytes, or returns `None` if another task takes long to fetch them.
    pub(crate) async fn lock_bytes(&self) -> Option<tokio::sync::MutexGuard<'_, Option<Bytes>>> {
        tokio::time::timeout(SHARED_FETCH_WAIT_MAX, self.bytes.lock()).await.ok()
    }

    /// Returns whether these cached bytes are still valid for a file with the attributes `attr`.
    ///
    /// A writer's close or fsync, a truncate, and a change by another S3 writer all change `etag`
    /// or `object_lineage`. A writer that dies changes neither, so there are two more rules:
    ///
    /// - The bytes become invalid when `write_generation` changes, which counts the file's flushes
    ///   to S3.
    /// - The bytes of a dirty file expire after [`READAHEAD_DATA_AGE_MAX`].
    pub(crate) fn matches_version(&self, attr: &Attr) -> bool {
        let version = |a: &Attr| (a.inode, a.object_lineage, a.write_generation, a.etag, a.ctime);
        version(&self.file_attr) == version(attr)
            && (!self.file_attr.is_dirty || self.created_at.elapsed() < READAHEAD_DATA_AGE_MAX)
    }
}

/// The cache of the bytes of small files, by inode.
#[derive(Default)]
pub(crate) struct SmallFileCache(Mutex<TwoGenerationCache<CachedFileContent>>);

impl SmallFileCache {
    /// Returns the cache entry for the file version in `attr`, and creates an unfilled entry if
    /// there is none. `None`: the file is empty, or too large to cache.
    pub(crate) fn get_or_insert(&self, attr: &Attr) -> Option<CachedFileContent> {
        if !(1..=CACHED_FILE_BYTES_MAX).contains(&attr.size) {
            return None;
        }
        if let Some(content) =
            self.0.lock().get(attr.inode).filter(|content| content.matches_version(attr))
        {
            return Some(content.clone());
        }
        let content = CachedFileContent {
            file_attr: attr.clone(),
            created_at: Instant::now(),
            bytes: Arc::default(),
        };
        self.insert(&content);
        Some(content)
    }

    /// Inserts a small file's bytes into the cache, replacing any earlier entry of the same file.
    pub(crate) fn insert(&self, content: &CachedFileContent) {
        let (mut all, Attr { inode, size, .. }) = (self.0.lock(), &content.file_attr);
        // Remove the old entry first. An insert over an existing entry keeps the old size in the
        // cache's accounting, so a file that has grown would be undercounted.
        all.remove(*inode);
        all.insert(*inode, content.clone(), *size as usize + ENTRY_OVERHEAD_BYTES);
        all.evict_old_generation_if_due(Instant::now(), CONTENT_CACHE_BYTES_MAX, CONTENT_AGE_MAX);
    }

    /// The file's bytes, if the cache has them for the version in `attr`.
    pub(crate) fn bytes_of(&self, attr: &Attr) -> Option<Bytes> {
        let all = self.0.lock();
        all.get(attr.inode)
            .filter(|content| content.matches_version(attr))?
            .bytes
            .try_lock()
            .ok()?
            .clone()
    }

    /// Removes the file's entry from the cache. Returns the entry only if its bytes are still valid
    /// for a file with the attributes `attr`.
    pub(crate) fn remove(&self, attr: &Attr) -> Option<CachedFileContent> {
        self.0.lock().remove(attr.inode).filter(|content| content.matches_version(attr))
    }

    /// Locks the file's cache entry, so that the caller can fetch the bytes. Other readers of the
    /// file wait until the returned guard is dropped.
    ///
    /// Returns `None` if the caller has nothing to fetch: the bytes are already cached, another
    /// task is fetching them, or the file is empty or too large for this cache.
    pub(crate) fn try_lock_for_fetch(&self, attr: &Attr) -> Option<ContentFetchGuard> {
        self.get_or_insert(attr)?.bytes.try_lock_owned().ok().filter(|bytes| bytes.is_none())
    }

    /// Drops the older half of the cache, if that is due
    /// ([`TwoGenerationCache::evict_old_generation_if_due`]). Regular calls keep the cached files
    /// within about [`CONTENT_AGE_MAX`].
    pub(crate) fn evict_expired(&self) {
        self.0.lock().evict_old_generation_if_due(
            Instant::now(),
            CONTENT_CACHE_BYTES_MAX,
            CONTENT_AGE_MAX,
        );
    }
}
