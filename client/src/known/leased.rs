//! The cache of names and attributes (docs/change/PROTOCOL.md, R52 to R55), and the open leases
//! (R59).

use crate::Result;
use crate::known::contents::{Content, Contents};
use crate::lease::{Cache, Counts, LeasedOpen, Ticket};
use bytes::Bytes;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::Attr;
use ebb_metaplane_protocol::batch::{Change, ChangeKind};
use ebb_metaplane_protocol::lease::{CacheUpdate, Lease, Watch, WatchReply, shard_of};
use ebb_metaplane_protocol::query::{Fetched, LeasedPage, PAGE_ENTRIES_MAX, Prefetch};
use ebb_metaplane_protocol::touches::{NameInDir, Touches};
use ebb_metaplane_protocol::{FsError, Op, Query, QueryReply};
use futures::future::BoxFuture;
use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant};

/// A callback that invalidates inodes in another cache, such as the kernel's. It must drop the
/// inodes' attributes before it returns. Its result is the time until which that cache may still
/// use directory entries of these inodes.
pub type Forget = Box<dyn Fn(&[InodeId], InvalidationCause) -> Option<Instant> + Send + Sync>;

/// The reason why cached inodes are invalidated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InvalidationCause {
    /// An operation of this client is about to change the inodes.
    Own,
    /// The leader has recalled the leases, because another client changes the inodes.
    Others,
    /// This client drops its whole cache.
    All,
}

/// A placeholder for an open lease that the mount's previous server process had. No leader has this
/// epoch, so the lease is always replaced by a handle.
pub(crate) const INHERITED: Lease = Lease { epoch: u64::MAX, number: 0 };

/// The lease under which a file is open without a handle.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OpenLease {
    pub(crate) lease: Lease,
    /// Marks the moment just before the lease was requested, so that a later recall can be
    /// detected.
    pub(crate) ticket: Ticket,
}

/// The next step of an open for reading.
pub(crate) enum Opening {
    /// The cache has an open lease, so no request is needed.
    Cached(Box<LeasedOpen>),
    /// The caller must ask the leader for an open lease, and may prefetch the listed files with the
    /// same request.
    Fetch(Ticket, Prefetch),
    /// The client has no valid metadata lease now, so the file must be opened with a handle.
    NoLease,
}

/// Lets the metadata cache reach a file system's open files, which must get handles before their
/// open leases or delegations are returned.
pub(crate) trait OpenFiles: Send + Sync {
    /// Gives back the open leases on the `wanted` inodes. Also gives back all open leases that the
    /// metadata shard of `epoch` granted in other epochs. Files that are still open get handles
    /// first.
    fn recall_open_leases(
        self: Arc<Self>,
        wanted: &HashSet<InodeId>,
        epoch: u64,
    ) -> BoxFuture<'_, Result<()>>;

    /// Gets a handle from the leader for each open of `file` that has none. Does nothing if the
    /// file isn't open.
    fn acquire_handles(self: Arc<Self>, file: InodeId) -> BoxFuture<'static, Result<()>>;
}

/// The cache entries that this client drops before one of its own operations. The request lists
/// them, so that the leader needn't recall them.
#[derive(Clone, Default)]
pub(crate) struct Forgotten {
    /// The inodes of which the client no longer caches anything, each with the number of its lease.
    pub(crate) dropped: Vec<(InodeId, u64)>,
    /// All inodes that the operation changes, each with the lease epoch in which the leader needn't
    /// recall it. These inodes are not cached again until [`MetadataCache::end_change`].
    pub(crate) recall_exempt: Vec<(InodeId, u64)>,
}

/// The inodes that the names in an operation point to, as far as this client's caches know them.
#[derive(Clone, Copy)]
pub(crate) struct NamedInodes {
    /// The inode whose name the operation removes or replaces.
    pub(crate) ends: Option<InodeId>,
    all: [Option<InodeId>; 2],
}

impl NamedInodes {
    pub(crate) fn of(touches: &Touches<'_>, at: impl Fn(NameInDir<'_>) -> Option<InodeId>) -> Self {
        let all = [touches.removed_name, touches.added_name].map(|place| at(place?));
        Self { ends: touches.unlinked_name().and_then(at), all }
    }
}

/// The cache of metadata, and the client's open leases.
#[derive(Default)]
pub(crate) struct MetadataCache {
    cache: Mutex<Cache>,
    /// The callbacks that invalidate caches that were filled from this cache, such as the kernel's.
    invalidation_callbacks: RwLock<Vec<Forget>>,
    /// Until when the kernel may still use directory entries that this cache has dropped. The mutex
    /// is held while entries are dropped, so that no watch call confirms their removal to the
    /// leader too early.
    forgetting: Mutex<Option<Instant>>,
    pub(crate) contents: Contents,
    /// File systems that may have files open without handles.
    file_systems: Mutex<Vec<Weak<dyn OpenFiles>>>,
    /// Held by the task that returns recalled open leases, so that only one such task runs.
    lease_return_lock: Arc<tokio::sync::Mutex<()>>,
    /// Set until the open files of the mount's previous server process are restored. Meanwhile the
    /// client returns no open lease and no delegation; the leader repeats its recalls later.
    is_taking_over: AtomicBool,
}

impl MetadataCache {
    /// Creates an empty cache. `earlier` is set if this process takes over from a dead server
    /// process. It holds the highest watch call number which that process may have used, and the
    /// time until which the kernel may use what that process gave it.
    pub(crate) fn new(earlier: Option<(u64, Instant)>) -> Self {
        let (call, until) = earlier.unzip();
        Self {
            cache: Mutex::new(Cache::after(call.unwrap_or(0))),
            forgetting: Mutex::new(until),
            is_taking_over: earlier.is_some().into(),
            ..Self::default()
        }
    }

    /// Records that the open files of the mount's previous server process are restored, so that
    /// recalls are handled from now on.
    pub(crate) fn finish_takeover(&self) {
        self.is_taking_over.store(false, Ordering::SeqCst);
    }

    pub(crate) fn is_taking_over(&self) -> bool {
        self.is_taking_over.load(Ordering::SeqCst)
    }

    /// Registers a placeholder open lease for a file that the mount's previous server process had
    /// open without a handle.
    pub(crate) fn inherit_open_lease(&self, inode: InodeId) -> OpenLease {
        let mut cache = self.cache();
        cache.begin_lease_use(inode, 0);
        let ticket = cache.asks(Instant::now());
        OpenLease { lease: INHERITED, ticket }
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How long the lease of a metadata shard still lasts.
    pub(crate) fn lease_remaining(&self, shard: u8) -> Option<Duration> {
        self.cache().until(shard)?.checked_duration_since(Instant::now())
    }

    /// The attributes of an inode, if the cache has them.
    pub(crate) fn attr(&self, inode: InodeId) -> Option<Attr> {
        self.cache().good_attr(inode, Instant::now()).cloned()
    }

    /// The inode that a name had when it was cached.
    pub(crate) fn cached_inode(&self, place: NameInDir<'_>) -> Option<InodeId> {
        self.cache().remembers(place.dir, place.name)
    }

    /// The reply to a query from the cache, if it has one.
    pub(crate) fn cached_reply(&self, query: &Query) -> Option<Result<QueryReply>> {
        let mut cache = self.cache();
        let now = Instant::now();
        let attr = match query {
            Query::GetAttr(inode) => Some(cache.attr(*inode, now)?),
            Query::Lookup { parent, name, .. } | Query::FetchName { parent, name } => {
                cache.lookup(*parent, name, now)?
            }
            Query::ReadDir { inode, after, limit } | Query::ReadNames { inode, after, limit }
                if after.is_empty() =>
            {
                let entries = cache.listing(*inode, PAGE_ENTRIES_MAX.min(*limit) as usize, now)?;
                return Some(Ok(QueryReply::Page { entries, end: true }));
            }
            _ => return None,
        };
        Some(attr.map(QueryReply::Attr).ok_or_else(|| FsError::NotFound.into()))
    }

    /// The number of following directory entries that the next look-up request should prefetch.
    pub(crate) fn entries_ahead(&self) -> u32 {
        self.cache().entries_ahead(Instant::now())
    }

    /// Notes the time of a query, for [`Self::store`]. Must be called before the query is sent.
    pub(crate) fn begin_query(&self) -> Ticket {
        self.cache().asks(Instant::now())
    }

    /// Stores the reply to a query in the cache, and returns it without its lease.
    pub(crate) fn store(
        &self,
        ticket: Ticket,
        query: &Query,
        reply: QueryReply,
    ) -> Result<QueryReply> {
        if let Query::Lookup { parent, name, .. } = query {
            let exists =
                matches!(reply, QueryReply::Leased(Some(_), _) | QueryReply::LeasedPage(_));
            self.cache().looked_up(*parent, name, exists, Instant::now());
        }
        let (attr, lease) = match reply {
            QueryReply::LeasedPage(page) if let Query::Lookup { parent, name, .. } = query => {
                self.cache().store_listed(ticket, *parent, name, &page);
                (page.entries.into_iter().next().map(|own| own.attr), page.lease)
            }
            QueryReply::Leased(attr, lease) => (attr, lease),
            QueryReply::LeasedPage(page) => {
                if let Query::ReadDir { inode, after, .. } | Query::ReadNames { inode, after, .. } =
                    query
                {
                    self.cache().store_listed(ticket, *inode, after, &page);
                }
                let LeasedPage { entries, end, .. } = page;
                return Ok(QueryReply::Page { entries, end });
            }
            QueryReply::LeasedRoot(attr, leases) => {
                self.cache().store_root(ticket, &leases, &attr);
                return Ok(QueryReply::Attr(attr));
            }
            reply => return Ok(reply),
        };
        match (query, &attr) {
            (Query::Lookup { parent, name, .. } | Query::FetchName { parent, name }, attr) => {
                self.cache().store_entry(ticket, lease, *parent, name, attr.as_ref());
            }
            (_, Some(attr)) => self.cache().store(ticket, lease, attr),
            (_, None) => {}
        }
        if self.cache().is_full() {
            self.reset();
        }
        attr.map(QueryReply::Attr).ok_or_else(|| FsError::NotFound.into())
    }

    /// Ends an operation that [`Self::begin_change`] has announced, so that its inodes may be
    /// cached again. `store` caches the operation's reply. Must be called once for each announced
    /// operation.
    pub(crate) fn end_change(&self, forgotten: &mut Forgotten, store: impl FnOnce(&mut Cache)) {
        let inodes = Vec::from_iter(forgotten.recall_exempt.drain(..).map(|(inode, _)| inode));
        self.cache().end_change(&inodes, store);
    }

    /// Ends an operation, and stores the changed attributes from its reply.
    pub(crate) fn store_changed(
        &self,
        forgotten: &mut Forgotten,
        ticket: Ticket,
        op: &Op,
        changed: &CacheUpdate,
    ) {
        self.end_change(forgotten, |cache| {
            for attr in &changed.attrs {
                cache.store(ticket, changed.lease, attr);
            }
            if let (Some(place), Some(attr)) = (op.touches().added_name, &changed.entry) {
                cache.store_entry(ticket, changed.lease, place.dir, place.name, Some(attr));
            }
        });
    }

    /// Begins an open for reading, and says whether it needs a request. A cached open lease is used
    /// only if the leader has compared the file with its S3 object within `age_max`.
    pub(crate) fn open(&self, inode: InodeId, age_max: Duration) -> Opening {
        let mut cache = self.cache();
        if cache.epoch(0) == 0 {
            return Opening::NoLease;
        }
        let now = Instant::now();
        cache.opens(inode, now);
        match cache.open_cached(inode, now, age_max) {
            Some(leased_open) => Opening::Cached(Box::new(leased_open)),
            None => Opening::Fetch(cache.asks(now), cache.ahead_of(inode, now, age_max)),
        }
    }

    /// Caches the reply to an open, and returns the open lease. Leaves in `fetched.ahead` only the
    /// files whose leases may be used.
    pub(crate) fn store_fetched(
        &self,
        ticket: Ticket,
        fetched: &mut Fetched,
    ) -> Option<LeasedOpen> {
        let (mut cache, lease) = (self.cache(), fetched.lease);
        fetched.prefetch.retain(|file| cache.store_leased_file(ticket, lease, file));
        cache.store_listings(ticket, lease, &fetched.listings);
        let own =
            cache.store_leased_file(ticket, lease, &fetched.file).then(|| fetched.file.clone());
        cache.open_fetched(own?, Instant::now())
    }

    /// Like [`Self::store_fetched`], for the reply to an open by name. Also caches the directory
    /// entry.
    pub(crate) fn store_named(
        &self,
        ticket: Ticket,
        dir: InodeId,
        name: &[u8],
        fetched: &mut Fetched,
    ) -> Option<LeasedOpen> {
        let mut cache = self.cache();
        cache.store_entry(ticket, fetched.lease, dir, name, Some(&fetched.file.attr));
        let is_full = cache.is_full();
        drop(cache);
        if is_full {
            self.reset();
        }
        self.store_fetched(ticket, fetched)
    }

    /// All bytes of a file, if an open and a read would need no request.
    pub(crate) fn small_file_bytes(&self, inode: InodeId, age_max: Duration) -> Option<Bytes> {
        let attr = self.cache().open_and_close(inode, Instant::now(), age_max)?.clone();
        self.contents.bytes_of(&attr)
    }

    /// Whether the cached bytes in `content` belong to the file's current version, according to
    /// attributes that are under a valid lease.
    pub(crate) fn is_current(&self, content: &Content) -> bool {
        let cache = self.cache();
        cache
            .good_attr(content.version.inode, Instant::now())
            .is_some_and(|a| content.matches_version(a))
    }

    /// Drops a file's cached open lease and its cached bytes. Its next open and read send requests.
    pub(crate) fn drop_cached_open(&self, attr: &Attr) {
        self.cache().withdraw(attr.inode);
        self.contents.take(attr);
    }

    /// Whether an open lease is still valid: it was not recalled since the request, and the leader
    /// has not changed.
    pub(crate) fn may_use(&self, open_lease: &OpenLease, inode: InodeId) -> bool {
        self.cache().may_use_open_lease(open_lease.ticket, open_lease.lease, inode)
    }

    /// Records that one open file no longer uses the inode's open lease. The lease is returned
    /// after its last use.
    pub(crate) fn end_open_lease(&self, inode: InodeId) {
        self.cache().end_lease_use(inode);
    }

    /// Records that a watch call got no reply. The open leases that it was to return are reported
    /// again by the next watch call.
    pub(crate) fn not_sent(&self, watch: &Watch) {
        self.cache().not_sent(watch);
    }

    /// Registers a file system, so that recalls reach its open files.
    pub(crate) fn add_open_files(&self, files: Weak<dyn OpenFiles>) {
        self.file_systems.lock().unwrap_or_else(PoisonError::into_inner).push(files);
    }

    /// Starts a task that returns the open leases on the recalled inodes (`wanted`), and those that
    /// an earlier leader epoch has granted.
    pub(crate) fn return_recalled(self: &Arc<Self>, wanted: &[(InodeId, u64)], epoch: u64) {
        let mut cache = self.cache();
        cache.wanted(wanted);
        if epoch == 0 || wanted.is_empty() && cache.is_settled(epoch) {
            return;
        }
        drop(cache);
        // If another task is already returning open leases, this recall is skipped. The leader
        // repeats it.
        let Ok(guard) = Arc::clone(&self.lease_return_lock).try_lock_owned() else { return };
        let files = self.file_systems();
        let wanted: HashSet<InodeId> = wanted.iter().map(|w| w.0).collect();
        let leased = Arc::clone(self);
        tokio::spawn(async move {
            let _guard = guard;
            for files in files.iter().filter_map(Weak::upgrade) {
                if let Err(e) = files.recall_open_leases(&wanted, epoch).await {
                    tracing::debug!(error = %e, "could not replace open leases by handles yet");
                    return;
                }
            }
            leased.cache().settled(epoch);
        });
    }

    fn file_systems(&self) -> Vec<Weak<dyn OpenFiles>> {
        let mut all = self.file_systems.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|files| files.strong_count() > 0);
        all.clone()
    }

    /// Gets a handle from the leader for each open of `file` that has none, in all file systems of
    /// this client.
    pub(crate) async fn take_handles(&self, file: InodeId) -> Result<()> {
        for files in self.file_systems() {
            if let Some(files) = files.upgrade() {
                files.acquire_handles(file).await?;
            }
        }
        Ok(())
    }

    /// Adds a callback that is called when entries are dropped.
    pub(crate) fn on_invalidation(&self, forget: Forget) {
        self.invalidation_callbacks.write().unwrap_or_else(PoisonError::into_inner).push(forget);
    }

    /// Calls the invalidation callbacks of other caches for `inodes`. Returns the latest time until
    /// which one of those caches may still use directory entries of the inodes.
    fn forgotten(&self, inodes: &[InodeId], why: InvalidationCause) -> Option<Instant> {
        if inodes.is_empty() {
            return None;
        }
        let invalidation_callbacks =
            self.invalidation_callbacks.read().unwrap_or_else(PoisonError::into_inner);
        invalidation_callbacks.iter().filter_map(|forget| forget(inodes, why)).max()
    }

    /// How long another cache, such as the kernel's, may keep `attr`. `None` unless this cache has
    /// the same attributes under a lease.
    pub(crate) fn lease_on(&self, attr: &Attr) -> Option<Duration> {
        self.cache().lease_on(attr, Instant::now())
    }

    /// How long another cache, such as the kernel's, may keep the entry `name` of `dir`. `None`
    /// unless this cache has that entry under a lease, and it points to `inode`.
    pub(crate) fn lease_on_name(
        &self,
        dir: InodeId,
        name: &[u8],
        inode: InodeId,
    ) -> Option<Duration> {
        self.cache().lease_on_name(dir, name, inode, Instant::now())
    }

    /// The inode at a path, if the cache has all names on the way. Follows no symbolic link.
    pub(crate) fn inode_at(&self, from: InodeId, path: &[Vec<u8>]) -> Option<InodeId> {
        let (cache, now) = (self.cache(), Instant::now());
        path.iter().try_fold(from, |dir, name| {
            let inode = cache.remembers(dir, name)?;
            cache.lease_on_name(dir, name, inode, now).map(|_| inode)
        })
    }

    /// Drops the cache entries that an operation is certain to change, and returns them, so that
    /// the request can list them (R84). Must be called before the operation is sent. `shard` is the
    /// metadata shard that gets the operation, unless its inodes have moved.
    pub(crate) fn begin_change(
        &self,
        touches: &Touches<'_>,
        named: NamedInodes,
        shard: u8,
    ) -> Forgotten {
        let mut forgotten = Forgotten::default();
        let mut cache = self.cache();
        // A directory that still has entries stays cached: its removal will fail, and the kernel
        // may go on using those entries.
        let ends = named.ends.filter(|inode| !cache.has_entry(*inode));
        let stay =
            named.all.into_iter().flatten().chain(touches.inode.filter(|_| touches.changes_attrs));
        let own: Vec<InodeId> = stay.filter(|inode| Some(*inode) != ends).collect();
        let changed = touches.names().map(|place| (place.dir, place.name));
        let mut leases = BTreeMap::new();
        for (inode, name) in changed.chain(own.into_iter().map(|inode| (inode, &b""[..]))) {
            let lease: &mut Option<_> = leases.entry(inode).or_default();
            *lease = cache.forgets_name(inode, name).or(*lease);
        }
        if let Some(ends) = ends {
            let lease = cache.forgets(&[ends]).pop().map(|(_, number)| (number, false));
            leases.insert(ends, lease.or(leases.get(&ends).copied().flatten()));
        }
        for (inode, lease) in &leases {
            if let Some((number, false)) = lease {
                forgotten.dropped.push((*inode, *number));
            }
            // The root directory has a lease from every metadata shard, so its lease number doesn't
            // tell the shard. The operation's own shard is used for it.
            let lease = lease.filter(|_| *inode != InodeId::ROOT);
            let shard = lease.map_or(shard, |(number, _)| shard_of(number));
            forgotten.recall_exempt.push(cache.begin_change(*inode, shard));
        }
        // The operation may reach any shard. Each knows it as this client's own by an epoch (R171).
        if let Some(first) = leases.keys().next() {
            for other in cache.shards() {
                if forgotten.recall_exempt.iter().all(|(_, epoch)| *epoch != cache.epoch(other)) {
                    forgotten.recall_exempt.push(cache.begin_change(*first, other));
                }
            }
        }
        drop(cache);
        let inodes: Vec<InodeId> = leases.into_keys().collect();
        self.forgotten(&inodes, InvalidationCause::Own);
        forgotten
    }

    /// Drops the cache entries that a queued change modifies, as [`Self::begin_change`] does for a
    /// request. Adds the leases that end with this to `dropped`.
    pub(crate) fn invalidate_for_queued(&self, change: &Change, dropped: &mut Vec<(InodeId, u64)>) {
        let mut cache = self.cache();
        let (inode, name) = match &change.act {
            ChangeKind::Return { .. } => return,
            ChangeKind::Set { .. } => (change.inode, &b""[..]),
            ChangeKind::Make { name, .. } => (change.dir, &name[..]),
            ChangeKind::Remove { name, .. } => {
                dropped.extend(cache.forgets(&[change.inode]));
                (change.dir, &name[..])
            }
        };
        if let Some((number, false)) = cache.forgets_name(inode, name) {
            dropped.push((inode, number));
        }
    }

    /// Drops the whole cache, and invalidates the caches that were filled from it. Used when the
    /// session was replaced, or when the cache is full.
    pub(crate) fn reset(&self) {
        let mut forgetting = self.forgetting();
        let had = self.cache().reset();
        *forgetting = self.forgotten(&had, InvalidationCause::All).max(*forgetting);
    }

    fn forgetting(&self) -> MutexGuard<'_, Option<Instant>> {
        self.forgetting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The next watch call to a metadata shard's leader. The call says what was dropped from the
    /// cache, and how long the kernel may still use it. `Err`: the call must wait until then.
    pub(crate) fn watch(&self, shard: u8) -> std::result::Result<Watch, Instant> {
        let forgetting = self.forgetting();
        self.contents.expire();
        let (mut cache, now) = (self.cache(), Instant::now());
        cache.expire(now);
        cache.watch_with_grace(shard, *forgetting, now)
    }

    /// Handles the reply to a watch call: extends the lease, and drops the recalled entries from
    /// this cache and from the kernel's.
    pub(crate) fn answered(&self, shard: u8, watch: &Watch, sent: Instant, answer: &WatchReply) {
        let mut forgetting = self.forgetting();
        let mut cache = self.cache();
        let cleared = cache.dirs_cleared_by(shard, answer);
        cache.answered(shard, watch, sent, answer);
        drop(cache);
        *forgetting = self.forgotten(&cleared, InvalidationCause::All).max(*forgetting);
        // A callback for a recall takes locks of open files.
        drop(forgetting);
        let used = self.forgotten(&answer.recalled_inodes, InvalidationCause::Others);
        let mut forgetting = self.forgetting();
        *forgetting = used.max(*forgetting);
    }

    /// Hits and misses of the cache.
    pub(crate) fn counts(&self) -> Counts {
        self.cache().counts()
    }
}
