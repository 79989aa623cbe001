//! The cache of names and attributes (docs/change/PROTOCOL.md, R52 to R55), and the open leases
//! (R59).

use crate::Result;
use crate::known::contents::{Content, Contents};
use crate::lease::{Cache, Counts, LeasedOpen, Ticket};
use bytes::Bytes;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::Attr;
use ebb_metaplane_protocol::batch::{Act, Change};
use ebb_metaplane_protocol::lease::{Changed, Lease, Watch, WatchReply, shard_of};
use ebb_metaplane_protocol::query::{Ahead, Fetched, LeasedPage, PAGE_ENTRIES_MAX};
use ebb_metaplane_protocol::touches::{Place, Touches};
use ebb_metaplane_protocol::{FsError, Op, Query, QueryReply};
use futures::future::BoxFuture;
use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant};

/// A callback for inodes whose attributes must not be used any more. It returns when its own cache
/// has dropped them. Its result is the time until which names in these inodes may still be used.
pub type Forget = Box<dyn Fn(&[InodeId], Why) -> Option<Instant> + Send + Sync>;

/// Why inodes are forgotten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Why {
    /// An operation of this client is about to change them.
    Own,
    /// Another client changes them.
    Others,
    /// This client drops its whole cache.
    All,
}

/// Marks an open lease that an earlier process got. No leader has this epoch.
pub(crate) const INHERITED: Lease = Lease { epoch: u64::MAX, number: 0 };

/// The lease under which a file is open without a handle.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OpenLease {
    pub(crate) lease: Lease,
    /// The moment before the request for it.
    pub(crate) ticket: Ticket,
}

/// The next step of an open for reading.
pub(crate) enum Opening {
    /// The cache has an open lease, so no request is needed.
    Cached(Box<LeasedOpen>),
    /// Ask the leader for an open lease, and for these files ahead.
    Fetch(Ticket, Ahead),
    /// The client has no lease now, so the file needs a handle.
    NoLease,
}

/// The open files of a file system, some of which may have no handle.
pub(crate) trait OpenFiles: Send + Sync {
    /// Returns the open leases of the `wanted` inodes, and those that the metadata shard of `epoch`
    /// has given in other epochs.
    fn recall_open_leases(
        self: Arc<Self>,
        wanted: &HashSet<InodeId>,
        epoch: u64,
    ) -> BoxFuture<'_, Result<()>>;

    /// Gives a file its handles, if it is open.
    fn acquire_handles(self: Arc<Self>, file: InodeId) -> BoxFuture<'static, Result<()>>;
}

/// The cache entries that this client drops for its own operation. The request lists them.
#[derive(Clone, Default)]
pub(crate) struct Forgotten {
    /// Inodes of which nothing is cached any more, with the numbers of their leases.
    pub(crate) dropped: Vec<(InodeId, u64)>,
    /// All inodes that the operation changes, each with an epoch. Nothing new is cached of them
    /// until [`MetadataCache::end_change`].
    pub(crate) recall_exempt: Vec<(InodeId, u64)>,
}

/// The inodes at the names of an operation, as far as this client knows them.
#[derive(Clone, Copy)]
pub(crate) struct NamedInodes {
    /// The inode that loses its name.
    pub(crate) ends: Option<InodeId>,
    all: [Option<InodeId>; 2],
}

impl NamedInodes {
    pub(crate) fn of(touches: &Touches<'_>, at: impl Fn(Place<'_>) -> Option<InodeId>) -> Self {
        let all = [touches.removes, touches.adds].map(|place| at(place?));
        Self { ends: touches.ends().and_then(at), all }
    }
}

/// The cache of metadata, and the client's open leases.
#[derive(Default)]
pub(crate) struct MetadataCache {
    cache: Mutex<Cache>,
    /// Callbacks of the caches that are filled from this one, such as the kernel's.
    callbacks: RwLock<Vec<Forget>>,
    /// Until when the kernel may still use names that were dropped. The lock is held while entries
    /// are dropped, so that no watch call reports them to the leader too early.
    forgetting: Mutex<Option<Instant>>,
    pub(crate) contents: Contents,
    /// File systems that may have files open without handles.
    file_systems: Mutex<Vec<Weak<dyn OpenFiles>>>,
    /// Only one task at a time returns open leases.
    returning: Arc<tokio::sync::Mutex<()>>,
    /// Set until the open files of an earlier process are restored. Meanwhile no open lease and no
    /// delegation is returned. The leader repeats its recalls.
    is_taking_over: AtomicBool,
}

impl MetadataCache {
    /// `earlier` is set for a takeover. It has the highest number of a watch call that the earlier
    /// process may have used, and the time until which that process's cache may be in use.
    pub(crate) fn new(earlier: Option<(u64, Instant)>) -> Self {
        let (call, until) = earlier.unzip();
        Self {
            cache: Mutex::new(Cache::after(call.unwrap_or(0))),
            forgetting: Mutex::new(until),
            is_taking_over: earlier.is_some().into(),
            ..Self::default()
        }
    }

    /// Must be called when the open files of an earlier process are restored.
    pub(crate) fn taken_over(&self) {
        self.is_taking_over.store(false, Ordering::SeqCst);
    }

    pub(crate) fn is_taking_over(&self) -> bool {
        self.is_taking_over.load(Ordering::SeqCst)
    }

    /// An open lease for a file that an earlier process had open.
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
    pub(crate) fn cached_inode(&self, place: Place<'_>) -> Option<InodeId> {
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

    /// How many entries to fetch with a look-up.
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

    /// Must be called once after each [`Self::begin_change`]. `store` caches the operation's reply.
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
        changed: &Changed,
    ) {
        self.end_change(forgotten, |cache| {
            for attr in &changed.attrs {
                cache.store(ticket, changed.lease, attr);
            }
            if let (Some(place), Some(attr)) = (op.touches().adds, &changed.entry) {
                cache.store_entry(ticket, changed.lease, place.dir, place.name, Some(attr));
            }
        });
    }

    /// Begins an open for reading. `age_max`: the greatest age of the file's last comparison with
    /// its object.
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
        fetched.ahead.retain(|file| cache.store_leased_file(ticket, lease, file));
        cache.store_listings(ticket, lease, &fetched.listings);
        let own =
            cache.store_leased_file(ticket, lease, &fetched.file).then(|| fetched.file.clone());
        cache.open_fetched(own?, Instant::now())
    }

    /// Like [`Self::store_fetched`], for a file that was fetched by its name.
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

    /// Whether a content is of the version that its file has now.
    pub(crate) fn is_current(&self, content: &Content) -> bool {
        let cache = self.cache();
        cache.good_attr(content.version.inode, Instant::now()).is_some_and(|a| content.is_of(a))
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

    /// Ends one use of an open lease.
    pub(crate) fn end_open_lease(&self, inode: InodeId) {
        self.cache().end_lease_use(inode);
    }

    /// Records that a watch call got no reply, so that the next call repeats its returns.
    pub(crate) fn not_sent(&self, watch: &Watch) {
        self.cache().not_sent(watch);
    }

    /// Registers a file system, so that recalls reach its open files.
    pub(crate) fn add_open_files(&self, files: Weak<dyn OpenFiles>) {
        self.file_systems.lock().unwrap_or_else(PoisonError::into_inner).push(files);
    }

    /// Starts to return the recalled open leases, and those of an older epoch.
    pub(crate) fn return_recalled(self: &Arc<Self>, wanted: &[(InodeId, u64)], epoch: u64) {
        let mut cache = self.cache();
        cache.wanted(wanted);
        if epoch == 0 || wanted.is_empty() && cache.is_settled(epoch) {
            return;
        }
        drop(cache);
        // If a task is returning leases already, these are skipped. The leader recalls them again.
        let Ok(guard) = Arc::clone(&self.returning).try_lock_owned() else { return };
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

    /// Gives a file its handles in the log, wherever this client has it open.
    pub(crate) async fn take_handles(&self, file: InodeId) -> Result<()> {
        for files in self.file_systems() {
            if let Some(files) = files.upgrade() {
                files.acquire_handles(file).await?;
            }
        }
        Ok(())
    }

    /// Adds a callback that is called when entries are dropped.
    pub(crate) fn on_forget(&self, forget: Forget) {
        self.callbacks.write().unwrap_or_else(PoisonError::into_inner).push(forget);
    }

    /// Runs the callbacks. Returns until when names in the inodes may still be used.
    fn forgotten(&self, inodes: &[InodeId], why: Why) -> Option<Instant> {
        if inodes.is_empty() {
            return None;
        }
        let callbacks = self.callbacks.read().unwrap_or_else(PoisonError::into_inner);
        callbacks.iter().filter_map(|forget| forget(inodes, why)).max()
    }

    /// How long another cache may use these attributes, if this cache has the same.
    pub(crate) fn lease_on(&self, attr: &Attr) -> Option<Duration> {
        self.cache().lease_on(attr, Instant::now())
    }

    /// How long another cache may use a name, if it is cached here and belongs to `inode`.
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

    /// Must be called before an operation is sent (R84). Drops the entries that the operation is
    /// certain to change, and returns them for the request. The operation goes to `shard`, unless
    /// its inodes have moved.
    pub(crate) fn begin_change(
        &self,
        touches: &Touches<'_>,
        named: NamedInodes,
        shard: u8,
    ) -> Forgotten {
        let mut forgotten = Forgotten::default();
        let mut cache = self.cache();
        // The removal of a directory with entries will fail, and the kernel may go on using their
        // names.
        let ends = named.ends.filter(|inode| !cache.has_entry(*inode));
        let stay = named.all.into_iter().flatten().chain(touches.inode.filter(|_| touches.changes));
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
            // The root has leases of all shards.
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
        self.forgotten(&inodes, Why::Own);
        forgotten
    }

    /// Like [`Self::begin_change`], for a change that joins the queue. Adds the leases that have
    /// ended to `dropped`.
    pub(crate) fn invalidate_for_queued(&self, change: &Change, dropped: &mut Vec<(InodeId, u64)>) {
        let mut cache = self.cache();
        let (inode, name) = match &change.act {
            Act::Return { .. } => return,
            Act::Set { .. } => (change.inode, &b""[..]),
            Act::Make { name, .. } => (change.dir, &name[..]),
            Act::Remove { name, .. } => {
                dropped.extend(cache.forgets(&[change.inode]));
                (change.dir, &name[..])
            }
        };
        if let Some((number, false)) = cache.forgets_name(inode, name) {
            dropped.push((inode, number));
        }
    }

    /// Drops the whole cache: the session was replaced, or there are too many entries.
    pub(crate) fn reset(&self) {
        let mut forgetting = self.forgetting();
        let had = self.cache().reset();
        *forgetting = self.forgotten(&had, Why::All).max(*forgetting);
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

    /// Takes the reply to a watch call, and drops the recalled entries from all caches.
    pub(crate) fn answered(&self, shard: u8, watch: &Watch, sent: Instant, answer: &WatchReply) {
        let mut forgetting = self.forgetting();
        let mut cache = self.cache();
        let cleared = cache.dirs_cleared_by(shard, answer);
        cache.answered(shard, watch, sent, answer);
        drop(cache);
        *forgetting = self.forgotten(&cleared, Why::All).max(*forgetting);
        // A callback for a recall takes locks of open files.
        drop(forgetting);
        let used = self.forgotten(&answer.recalled, Why::Others);
        let mut forgetting = self.forgetting();
        *forgetting = used.max(*forgetting);
    }

    /// Hits and misses of the cache.
    pub(crate) fn counts(&self) -> Counts {
        self.cache().counts()
    }
}
