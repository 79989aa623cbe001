//! The client's thread-safe cache of names and attributes, which are valid under leases from the
//! metadata leader (docs/change/PROTOCOL.md, R52 to R55). It also tracks open leases: opens for
//! reading that are only in the leader's memory, not in the Raft log (R59).

use crate::Result;
use crate::metadata_cache::activity::CacheActivity;
use crate::metadata_cache::contents::{CachedFileContent, SmallFileCache};
use crate::metadata_cache::lease::{
    CacheStateAtRequestStart, FileOpenedUnderLease, LeasedMetadataCache, MetadataCacheStats,
    NeighbourFiles,
};
use crate::metadata_cache::unleased::UnleasedDirNames;
use bytes::Bytes;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::{Attr, FileKind};
use ebb_metaplane_protocol::lease::{CacheLease, RecallWatchReply, RecallWatchRequest};
use ebb_metaplane_protocol::query::{
    DIR_PAGE_ENTRIES_MAX, FileWithOpenLease, LeasedDirPage, OpenPrefetchRequest, OpenWithLeaseReply,
};
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::{FsError, Query, QueryReply};
use ebb_rpc::Mutex;
use futures::future::BoxFuture;
use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant};

/// A callback that invalidates inodes in another cache, such as the kernel's. The callback must
/// drop the inodes' attributes before it returns. Directory entries may linger: the callback
/// returns the time until which the other cache may still use them.
pub type InvalidationCallback =
    Box<dyn Fn(&[InodeId], CacheInvalidationCause) -> Option<Instant> + Send + Sync>;

/// The reason why cached inodes are invalidated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheInvalidationCause {
    /// This client is about to change the invalidated inodes itself.
    Own,
    /// The leader has recalled the leases, usually because another client changes the inodes.
    Others,
    /// This client drops its whole cache.
    All,
}

/// A dummy lease for a file that the mount's previous server process had open for reading under a
/// lease. The real lease was lost with that process.
///
/// No leader ever issues the `cache_epoch` value `u64::MAX`, so the dummy always counts as
/// outdated. That makes the client open the file properly, with a handle that the leader records in
/// its Raft log.
pub(crate) const PLACEHOLDER_LEASE_AFTER_CRASH: CacheLease =
    CacheLease { cache_epoch: u64::MAX, lease_number: 0 };

/// The lease under which a file is open for reading. Such an open is only in the metadata leader's
/// memory, and has no handle in the Raft log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OpenFileLease {
    pub(crate) lease: CacheLease,
    /// Marks the moment just before the lease was requested. The cache compares later invalidations
    /// with this mark, to detect that the lease was recalled since.
    pub(crate) request_start: CacheStateAtRequestStart,
}

/// The next step of an open for reading.
pub(crate) enum OpenForReadPlan {
    /// The cache already has a lease that allows opening the file, so no request is needed. The
    /// caller should prefetch the files in the `OpenPrefetchRequest` in the background.
    Cached(Box<FileOpenedUnderLease>, OpenPrefetchRequest),
    /// The caller must ask the leader for a lease to open the file. The same request may prefetch
    /// the files in the `OpenPrefetchRequest`.
    Fetch(CacheStateAtRequestStart, OpenPrefetchRequest),
    /// The first metadata shard has not registered this client's cache (the cache epoch is 0). So
    /// the client can get no lease, and the file must be opened with a handle.
    NoLease,
}

/// Lets the metadata cache reach a file system's open files.
///
/// An open is normally recorded in the leader's Raft log, as a handle. An open under a lease, or in
/// a delegated directory, skips that. Before the client gives the lease or delegation back, it must
/// get the handle, so that the leader still knows of the open.
pub(crate) trait OpenFileTable: Send + Sync {
    /// Gives the metadata leader back the leases that allow reading the `recalled` inodes. `epoch`
    /// identifies the client's current cache at one metadata shard. Leases that this shard granted
    /// to an earlier cache are given back, too.
    ///
    /// A file that is still open first gets an ordinary handle from the leader, to replace its
    /// lease.
    fn return_recalled_open_leases(
        self: Arc<Self>,
        recalled: &HashSet<InodeId>,
        epoch: u64,
    ) -> BoxFuture<'_, Result<()>>;

    /// Makes sure that the metadata leader has a durable record (a handle) of each local open of
    /// `file`. Opens under a lease or in a delegated directory have none at first. Does nothing if
    /// the file isn't open.
    fn acquire_leader_handles(self: Arc<Self>, file: InodeId) -> BoxFuture<'static, Result<()>>;

    /// Whether `file` has an open of which the metadata leader doesn't know.
    fn has_unregistered_open(&self, file: InodeId) -> bool;
}

/// The client's cache of names and attributes. It also tracks the leases under which the client may
/// open files for reading.
#[derive(Default)]
pub(crate) struct MetadataCache {
    pub(super) cache: Mutex<LeasedMetadataCache>,
    unleased_dir_names: Mutex<UnleasedDirNames>,
    pub(crate) activity: CacheActivity,
    /// The callbacks that invalidate dependent caches, such as the kernel's inode and dentry
    /// caches.
    invalidation_callbacks: RwLock<Vec<InvalidationCallback>>,
    /// The time until which the kernel may still use directory entries that this cache has dropped.
    ///
    /// Until then the client doesn't confirm to the leader that entries were dropped (R85). The
    /// mutex is held while entries are dropped, so that no confirmation goes out before the time is
    /// updated.
    kernel_cache_expires_at: Mutex<Option<Instant>>,
    pub(crate) small_file_cache: SmallFileCache,
    /// The tables of open files, one for each `FileSystem` that uses this cache. When the leader
    /// recalls a lease, the affected open files are found through these tables.
    open_file_tables: Mutex<Vec<Weak<dyn OpenFileTable>>>,
    /// Held by the task that gives recalled leases on open files back to the leader, so that only
    /// one such task runs.
    lease_return_task_lock: Arc<tokio::sync::Mutex<()>>,
    /// True until the open files of the mount's previous server process are restored. Meanwhile the
    /// client gives back no delegation and no lease on an open file. The leader repeats its recalls
    /// later.
    is_takeover_restoring_files: AtomicBool,
}

impl MetadataCache {
    /// Creates an empty cache. `previous_server` is set if this process replaces a mount's server
    /// process that has died, and holds two values:
    ///
    /// - the highest number that the dead process may have given to a watch call (the long poll
    ///   that renews the cache lease);
    /// - the time until which the kernel may use names and attributes from the dead process.
    pub(crate) fn new(previous_server: Option<(u64, Instant)>) -> Self {
        let (call, until) = previous_server.unzip();
        Self {
            cache: Mutex::new(LeasedMetadataCache::with_initial_watch_call_number(
                call.unwrap_or(0),
            )),
            kernel_cache_expires_at: Mutex::new(until),
            is_takeover_restoring_files: previous_server.is_some().into(),
            ..Self::default()
        }
    }

    /// Records that this process has restored the files that were open when the mount's previous
    /// server process died. Until then, the client ignores the leader's recalls of delegations, and
    /// of leases on open files. From now on it obeys them.
    pub(crate) fn mark_open_files_restored_after_crash(&self) {
        self.is_takeover_restoring_files.store(false, Ordering::SeqCst);
    }

    pub(crate) fn is_takeover_restoring_files(&self) -> bool {
        self.is_takeover_restoring_files.load(Ordering::SeqCst)
    }

    /// Restores a read-only open of the mount's previous server process, for which the leader had
    /// granted only an in-memory lease and no handle. That lease was lost with the process. Returns
    /// a dummy lease, [`PLACEHOLDER_LEASE_AFTER_CRASH`], which the client soon replaces by a
    /// handle.
    pub(crate) fn new_placeholder_lease_after_crash(&self, inode: InodeId) -> OpenFileLease {
        let mut cache = self.cache.lock();
        cache.increment_open_lease_refcount(inode, 0);
        let request_start = cache.mark_request_start(Instant::now());
        OpenFileLease { lease: PLACEHOLDER_LEASE_AFTER_CRASH, request_start }
    }

    /// Locks the cache for a program's call. That ends an idle time, so the lease is renewed.
    pub(super) fn cache_for_use(&self) -> MutexGuard<'_, LeasedMetadataCache> {
        self.activity.record_use();
        self.cache.lock()
    }

    /// Returns the time left on this client's cache lease from the metadata shard `shard`.
    pub(crate) fn lease_remaining(&self, shard: u8) -> Option<Duration> {
        self.cache.lock().lease_expires_at(shard)?.checked_duration_since(Instant::now())
    }

    /// The attributes of an inode, if the cache has them.
    pub(crate) fn attr(&self, inode: InodeId) -> Option<Attr> {
        self.cache.lock().unexpired_attr(inode, Instant::now()).cloned()
    }

    /// The cached attributes of an inode, even without a lease. See
    /// [`LeasedMetadataCache::unrecalled_attr`].
    pub(crate) fn unrecalled_attr(&self, inode: InodeId) -> Option<Attr> {
        self.cache.lock().unrecalled_attr(inode, Instant::now()).cloned()
    }

    /// The inode that a name had when it was cached, or when a recent lookup found a directory.
    pub(crate) fn last_known_inode(&self, place: NameInDir<'_>) -> Option<InodeId> {
        let cached = self.cache.lock().last_known_inode(place.dir, place.name);
        cached.or_else(|| self.unleased_dir_names.lock().last_known_inode(place))
    }

    /// Answers a metadata query from the cache. Returns `None` on a cache miss.
    pub(crate) fn cached_reply(&self, query: &Query) -> Option<Result<QueryReply>> {
        // The client checks its open files with this query by itself, also while it is idle (R153).
        if matches!(query, Query::Version(_)) {
            return None;
        }
        let mut cache = self.cache_for_use();
        let now = Instant::now();
        let attr = match query {
            Query::GetAttr(inode) => Some(cache.attr(*inode, now)?),
            Query::Lookup { parent, name, .. } | Query::FetchName { parent, name } => {
                cache.lookup(*parent, name, now)?
            }
            Query::ReadDir { inode, after, limit } | Query::ReadNames { inode, after, limit }
                if after.is_empty() =>
            {
                let entries =
                    cache.listing(*inode, DIR_PAGE_ENTRIES_MAX.min(*limit) as usize, now)?;
                return Some(Ok(QueryReply::Page { entries, end: true }));
            }
            _ => return None,
        };
        Some(attr.map(QueryReply::Attr).ok_or_else(|| FsError::NotFound.into()))
    }

    /// Returns the query for a lookup. It also asks for what the program will probably need next:
    /// the following entries of the directory, or an open lease on the file (R169, R224).
    pub(crate) fn plan_lookup(&self, parent: InodeId, name: &[u8]) -> Query {
        self.unleased_dir_names.lock().forget(NameInDir { dir: parent, name });
        let (cache, now, name) = (self.cache.lock(), Instant::now(), name.to_vec());
        match cache.should_open_with_lookup(parent, now) {
            true => Query::FetchName { parent, name },
            false => Query::Lookup { parent, name, prefetch: cache.dir_entry_prefetch_count(now) },
        }
    }

    /// Notes the time of a query, for [`Self::store_query_reply`]. Must be called before the query
    /// is sent.
    pub(crate) fn mark_request_start(&self) -> CacheStateAtRequestStart {
        self.cache.lock().mark_request_start(Instant::now())
    }

    /// Caches the leader's reply to a query. Returns the same reply without the lease information.
    pub(crate) fn store_query_reply(
        &self,
        request_start: CacheStateAtRequestStart,
        query: &Query,
        reply: QueryReply,
    ) -> Result<QueryReply> {
        if let Query::Lookup { parent, name, .. } | Query::FetchName { parent, name } = query {
            if let QueryReply::Attr(dir @ Attr { kind: FileKind::Directory, .. }) = &reply {
                self.unleased_dir_names.lock().record(NameInDir { dir: *parent, name }, dir.inode);
            }
            let found = match &reply {
                QueryReply::Leased(attr, _) => attr.as_ref(),
                QueryReply::LeasedPage(page) => page.entries.first().map(|own| &own.attr),
                QueryReply::Fetched(Some(fetched)) => Some(&fetched.opened_file.attr),
                _ => None,
            };
            let (mut cache, now) = (self.cache.lock(), Instant::now());
            cache.record_uncached_lookup(*parent, name, found.is_some(), now);
            if let Some(file) = found.filter(|attr| attr.kind == FileKind::File) {
                cache.record_looked_up_file(file.inode, now);
            }
        }
        let (attr, lease) = match reply {
            QueryReply::Fetched(Some(fetched)) if matches!(query, Query::FetchName { .. }) => {
                let OpenWithLeaseReply { cache_lease, opened_file, .. } = *fetched;
                let mut cache = self.cache.lock();
                cache.try_store_open_lease(request_start, cache_lease, &opened_file);
                cache.mark_opened(opened_file.attr.inode, Instant::now());
                (Some(opened_file.attr), cache_lease)
            }
            QueryReply::LeasedPage(page) if let Query::Lookup { parent, name, .. } = query => {
                self.cache.lock().store_readdir_reply(request_start, *parent, name, &page);
                (page.entries.into_iter().next().map(|own| own.attr), page.cache_lease)
            }
            QueryReply::Leased(attr, lease) => (attr, lease),
            QueryReply::LeasedPage(page) => {
                if let Query::ReadDir { inode, after, .. } | Query::ReadNames { inode, after, .. } =
                    query
                {
                    self.cache.lock().store_readdir_reply(request_start, *inode, after, &page);
                }
                let LeasedDirPage { entries, is_last_page, .. } = page;
                return Ok(QueryReply::Page { entries, end: is_last_page });
            }
            QueryReply::LeasedRoot(attr, leases) => {
                self.cache.lock().store_root_dir_attr(request_start, &leases, &attr);
                return Ok(QueryReply::Attr(attr));
            }
            reply => return Ok(reply),
        };
        match (query, &attr) {
            (Query::Lookup { parent, name, .. } | Query::FetchName { parent, name }, attr) => {
                self.cache.lock().store_dir_entry(
                    request_start,
                    lease,
                    *parent,
                    name,
                    attr.as_ref(),
                );
            }
            (_, Some(attr)) => self.cache.lock().store_attr(request_start, lease, attr),
            (_, None) => {}
        }
        if self.cache.lock().is_full() {
            self.reset();
        }
        attr.map(QueryReply::Attr).ok_or_else(|| FsError::NotFound.into())
    }

    /// Begins an open for reading, and says whether the client must ask the metadata leader. No
    /// request is needed if the client has a cached lease on the file, and the leader has
    /// revalidated the file against S3 within `age_max`.
    pub(crate) fn plan_open_for_read(
        &self,
        inode: InodeId,
        neighbours: &NeighbourFiles,
        age_max: Duration,
    ) -> OpenForReadPlan {
        let mut cache = self.cache_for_use();
        if cache.cache_epoch(0) == 0 {
            return OpenForReadPlan::NoLease;
        }
        let now = Instant::now();
        cache.record_open_for_read(inode, neighbours, now);
        match cache.open_cached(inode, now, age_max) {
            Some(leased_open) => {
                let ahead = match cache.take_prefetch_trigger(inode) {
                    true => cache.plan_next_files_prefetch(inode, neighbours, now, age_max),
                    false => OpenPrefetchRequest::default(),
                };
                OpenForReadPlan::Cached(Box::new(leased_open), ahead)
            }
            None => OpenForReadPlan::Fetch(
                cache.mark_request_start(now),
                cache.plan_next_files_prefetch(inode, neighbours, now, age_max),
            ),
        }
    }

    /// See [`LeasedMetadataCache::may_prefetch_clean_bytes`].
    pub(crate) fn may_prefetch_clean_bytes(&self) -> bool {
        self.cache.lock().may_prefetch_clean_bytes()
    }

    /// Those of `inodes` that can be opened without a request, with their attributes and grants.
    pub(crate) fn files_with_cached_leases(
        &self,
        inodes: &[InodeId],
        age_max: Duration,
    ) -> Vec<FileWithOpenLease> {
        let (cache, now) = (self.cache_for_use(), Instant::now());
        inodes.iter().filter_map(|id| cache.file_with_cached_lease(*id, now, age_max)).collect()
    }

    /// Caches the leader's reply to an open for reading, and opens the file under the lease from
    /// that reply.
    ///
    /// The reply may also have leases on prefetched files. Some may already be invalid, for example
    /// because a recall has overtaken the reply. Those files are removed from
    /// `fetched.prefetched_files`.
    pub(crate) fn store_open_reply(
        &self,
        request_start: CacheStateAtRequestStart,
        fetched: &mut OpenWithLeaseReply,
    ) -> Option<FileOpenedUnderLease> {
        let (mut cache, lease) = (self.cache.lock(), fetched.cache_lease);
        fetched
            .prefetched_files
            .retain(|file| cache.try_store_open_lease(request_start, lease, file));
        cache.store_listings(request_start, lease, &fetched.prefetched_dirs);
        if let Some(first) = fetched.prefetched_files.first() {
            cache.record_prefetch(first.attr.inode, Instant::now());
        }
        let own = cache
            .try_store_open_lease(request_start, lease, &fetched.opened_file)
            .then(|| fetched.opened_file.clone());
        cache.open_under_new_lease(own?, Instant::now())
    }

    /// Caches the leader's reply to an open by name, including the directory entry. Then opens the
    /// file under the lease from that reply, as [`Self::store_open_reply`] does.
    pub(crate) fn store_open_by_name_reply(
        &self,
        request_start: CacheStateAtRequestStart,
        dir: InodeId,
        name: &[u8],
        fetched: &mut OpenWithLeaseReply,
    ) -> Option<FileOpenedUnderLease> {
        let mut cache = self.cache.lock();
        cache.store_dir_entry(
            request_start,
            fetched.cache_lease,
            dir,
            name,
            Some(&fetched.opened_file.attr),
        );
        let is_full = cache.is_full();
        drop(cache);
        if is_full {
            self.reset();
        }
        self.store_open_reply(request_start, fetched)
    }

    /// Returns all bytes of a small file from the cache. Returns `None` if opening or reading the
    /// file would need a request.
    pub(crate) fn small_file_content(&self, inode: InodeId, age_max: Duration) -> Option<Bytes> {
        let attr = self
            .cache_for_use()
            .record_read_and_get_cached_attr(inode, Instant::now(), age_max)?
            .clone();
        self.small_file_cache.bytes_of(&attr)
    }

    /// Returns whether `content` holds the file's current bytes, judging by the cached attributes.
    /// Returns `false` if the lease on those attributes has expired.
    pub(crate) fn is_content_current(&self, content: &CachedFileContent) -> bool {
        self.is_leased_attr(content.file_attr.inode, |attr| content.matches_version(attr))
    }

    /// Whether the cache has attributes of `inode` under a lease, and `matches` accepts them.
    pub(crate) fn is_leased_attr(&self, inode: InodeId, matches: impl Fn(&Attr) -> bool) -> bool {
        self.cache_for_use().unexpired_attr(inode, Instant::now()).is_some_and(matches)
    }

    /// Drops a file's cached bytes, and the cached lease that allows opening the file. The file's
    /// next open and read then send requests.
    pub(crate) fn evict_open_lease_and_content(&self, attr: &Attr) {
        self.cache.lock().evict_cached_open_lease(attr.inode);
        self.small_file_cache.remove(attr);
    }

    /// Returns whether the lease under which a file is open is still valid. It isn't if the cache
    /// epoch has changed (a new leader, or a reset of the cache), if the inode was invalidated
    /// since `open_lease.request_start` (by a recall, for example), or while this client changes
    /// the inode.
    pub(crate) fn is_open_lease_valid(&self, open_lease: &OpenFileLease, inode: InodeId) -> bool {
        self.cache.lock().is_open_lease_valid(open_lease.request_start, open_lease.lease, inode)
    }

    /// Records that one open file no longer uses the inode's open lease (the leader's in-memory
    /// record of an open for reading). The client gives the lease back once no open file uses it,
    /// and the cache has evicted it.
    pub(crate) fn release_open_lease(&self, inode: InodeId) {
        self.cache.lock().release_open_lease(inode);
    }

    /// Handles a watch call (the long poll that renews the cache lease) that got no reply. The call
    /// listed leases on files that the client gives back, so the next watch call must list them
    /// again.
    pub(crate) fn requeue_unacked_lease_returns(&self, watch: &RecallWatchRequest) {
        self.cache.lock().requeue_unacked_lease_returns(watch);
    }

    /// Registers a `FileSystem`'s table of open files, so that the leader's recalls of leases and
    /// delegations reach those files.
    pub(crate) fn add_open_file_table(&self, files: Weak<dyn OpenFileTable>) {
        self.open_file_tables.lock().push(files);
    }

    /// Starts a task that gives the leader back leases under which files were opened for reading.
    /// These are the `recalled` leases, and all outdated ones. A lease is outdated unless it was
    /// granted in `cache_epoch`, a number that changes with a new leader or a reset of the cache.
    pub(crate) fn spawn_lease_return_task(
        self: &Arc<Self>,
        recalled: &[(InodeId, u64)],
        cache_epoch: u64,
    ) {
        let mut cache = self.cache.lock();
        cache.handle_recall_of_open_leases(recalled);
        if cache_epoch == 0
            || recalled.is_empty() && cache.are_outdated_leases_replaced(cache_epoch)
        {
            return;
        }
        drop(cache);
        // If another task is already giving leases back, skip the leases in `recalled`. The leader
        // will recall them again.
        let Ok(guard) = Arc::clone(&self.lease_return_task_lock).try_lock_owned() else { return };
        let files = self.open_file_tables();
        let recalled: HashSet<InodeId> = recalled.iter().map(|w| w.0).collect();
        let leased = Arc::clone(self);
        tokio::spawn(async move {
            let _guard = guard;
            for files in files.iter().filter_map(Weak::upgrade) {
                if let Err(e) = files.return_recalled_open_leases(&recalled, cache_epoch).await {
                    tracing::debug!(error = %e, "could not replace open leases by handles yet");
                    return;
                }
            }
            leased.cache.lock().mark_outdated_leases_replaced(cache_epoch);
        });
    }

    fn open_file_tables(&self) -> Vec<Weak<dyn OpenFileTable>> {
        let mut all = self.open_file_tables.lock();
        all.retain(|files| files.strong_count() > 0);
        all.clone()
    }

    /// Whether one of the queued `files` is still open, in any `FileSystem` that shares this cache.
    pub(crate) fn is_any_open(&self, mut files: impl Iterator<Item = InodeId>) -> bool {
        let tables: Vec<_> = self.open_file_tables().iter().filter_map(Weak::upgrade).collect();
        files.any(|file| tables.iter().any(|table| table.has_unregistered_open(file)))
    }

    /// Makes sure that the metadata leader has a durable record (a handle) of each local open of
    /// `file`. Opens under a lease or in a delegated directory have none at first. Covers every
    /// `FileSystem` that shares this cache.
    pub(crate) async fn acquire_leader_handles(&self, file: InodeId) -> Result<()> {
        for files in self.open_file_tables() {
            if let Some(files) = files.upgrade() {
                files.acquire_leader_handles(file).await?;
            }
        }
        Ok(())
    }

    /// Adds a callback that runs when this cache drops attributes or names: after a recall, at a
    /// reset, and before this client sends a mutation. It doesn't run for changes that are queued
    /// in a delegated directory.
    pub(crate) fn add_invalidation_callback(&self, forget: InvalidationCallback) {
        self.invalidation_callbacks.write().unwrap_or_else(PoisonError::into_inner).push(forget);
    }

    /// Invalidates `inodes` in the dependent caches, such as the kernel's. Returns the latest time
    /// until which any of those caches may still use directory entries of the inodes.
    pub(super) fn run_invalidation_callbacks(
        &self,
        inodes: &[InodeId],
        why: CacheInvalidationCause,
    ) -> Option<Instant> {
        if inodes.is_empty() {
            return None;
        }
        self.unleased_dir_names.lock().forget_names_in(inodes);
        let invalidation_callbacks =
            self.invalidation_callbacks.read().unwrap_or_else(PoisonError::into_inner);
        invalidation_callbacks.iter().filter_map(|forget| forget(inodes, why)).max()
    }

    /// How long another cache, such as the kernel's, may keep `attr`. `None` unless this cache has
    /// the same attributes under a lease.
    pub(crate) fn attr_lease_remaining(&self, attr: &Attr) -> Option<Duration> {
        self.cache.lock().attr_lease_remaining(attr, Instant::now())
    }

    /// Returns how long another cache, such as the kernel's, may keep the entry `name` of `dir`.
    /// Returns `None` unless this cache maps `name` to `inode` under a valid lease.
    pub(crate) fn name_lease_remaining(
        &self,
        dir: InodeId,
        name: &[u8],
        inode: InodeId,
    ) -> Option<Duration> {
        self.cache.lock().name_lease_remaining(dir, name, inode, Instant::now())
    }

    /// The inode at a path, if the cache has all names on the way. Follows no symbolic link.
    pub(crate) fn cached_inode_at_path(&self, from: InodeId, path: &[Vec<u8>]) -> Option<InodeId> {
        let (cache, now) = (self.cache_for_use(), Instant::now());
        path.iter().try_fold(from, |dir, name| {
            let inode = cache.last_known_inode(dir, name)?;
            cache.name_lease_remaining(dir, name, inode, now).map(|_| inode)
        })
    }

    /// Drops the whole cache, and invalidates the dependent caches, such as the kernel's. Used, for
    /// example, when the session is replaced or closed, when the cache is full, or when a mutation
    /// got no reply.
    pub(crate) fn reset(&self) {
        let mut kernel_cache_expiry = self.kernel_cache_expires_at.lock();
        let had = self.cache.lock().reset_returning_dropped_inodes();
        *kernel_cache_expiry = self
            .run_invalidation_callbacks(&had, CacheInvalidationCause::All)
            .max(*kernel_cache_expiry);
        self.activity.lease_needed.notify_waiters();
    }

    /// Builds the next watch call: the long poll at a metadata shard's leader that renews the cache
    /// lease. The call confirms what the cache has dropped.
    ///
    /// `Err(time)`: the kernel may use dropped entries until `time`, so the caller must wait.
    pub(crate) fn build_watch_call(
        &self,
        shard: u8,
    ) -> std::result::Result<RecallWatchRequest, Instant> {
        let kernel_cache_expiry = self.kernel_cache_expires_at.lock();
        self.small_file_cache.evict_expired();
        let (mut cache, now) = (self.cache.lock(), Instant::now());
        cache.evict_expired_open_leases(now);
        let watch = cache.try_build_watch_call(shard, *kernel_cache_expiry, now)?;
        Ok(RecallWatchRequest { is_idle: self.activity.is_idle(), ..watch })
    }

    /// Handles the reply to a watch call, the client's long poll at the metadata leader. Extends
    /// the cache lease, and drops the recalled entries from this cache and from the kernel's.
    pub(crate) fn handle_watch_reply(
        &self,
        shard: u8,
        watch: &RecallWatchRequest,
        sent: Instant,
        answer: &RecallWatchReply,
    ) {
        let mut kernel_cache_expiry = self.kernel_cache_expires_at.lock();
        let mut cache = self.cache.lock();
        let cleared = cache.dirs_to_drop_if_cache_epoch_changed(shard, answer);
        cache.handle_watch_reply(shard, watch, sent, answer);
        drop(cache);
        *kernel_cache_expiry = self
            .run_invalidation_callbacks(&cleared, CacheInvalidationCause::All)
            .max(*kernel_cache_expiry);
        // Release this mutex before running the invalidation callbacks for the recalled inodes,
        // because those callbacks take the locks of open files.
        drop(kernel_cache_expiry);
        let used = self
            .run_invalidation_callbacks(&answer.recalled_inodes, CacheInvalidationCause::Others);
        let mut kernel_cache_expiry = self.kernel_cache_expires_at.lock();
        *kernel_cache_expiry = used.max(*kernel_cache_expiry);
    }

    /// Hits and misses of the cache.
    pub(crate) fn stats(&self) -> MetadataCacheStats {
        self.cache.lock().stats()
    }
}
