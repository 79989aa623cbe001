//! The cache of names and attributes (docs/PROTOCOL.md, R52 to R55), and the files on loan (R59).

use crate::Result;
use crate::known::contents::{Content, Contents};
use crate::lease::{Borrowed, Cache, Counts, Ticket};
use bytes::Bytes;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::Attr;
use ebb_metaplane_protocol::batch::{Act, Change};
use ebb_metaplane_protocol::lease::{Changed, Lease, Watch, Watched, shard_of};
use ebb_metaplane_protocol::query::{Ahead, Fetched, LeasedPage, PAGE_ENTRIES_MAX};
use ebb_metaplane_protocol::touches::{Place, Touches};
use ebb_metaplane_protocol::{FsError, Op, Query, QueryReply};
use futures::future::BoxFuture;
use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant};

/// Called with inodes whose attributes must not be used any more. Returns when no user of the cache
/// uses them, and with the time until which names in them may still be used.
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

/// The lease of a loan to an earlier process. No leader has its epoch.
pub(crate) const INHERITED: Lease = Lease { epoch: u64::MAX, number: 0 };

/// A loan: a file that is open without a handle.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Loan {
    pub(crate) lease: Lease,
    /// The moment before the request for it.
    pub(crate) ticket: Ticket,
}

/// How an open for reading goes on.
pub(crate) enum Opening {
    /// Without a request.
    Offered(Box<Borrowed>),
    Fetch(Ticket, Ahead),
    /// No file can be lent now.
    NoLease,
}

/// A file system that has files open without a handle.
pub(crate) trait Borrower: Send + Sync {
    /// Returns the loans of these files, and those of other epochs of this epoch's metadata shard.
    fn loans_wanted(
        self: Arc<Self>,
        wanted: &HashSet<InodeId>,
        epoch: u64,
    ) -> BoxFuture<'_, Result<()>>;

    /// Gives a file its handles, if it is open.
    fn handles_wanted(self: Arc<Self>, file: InodeId) -> BoxFuture<'static, Result<()>>;
}

/// The cache entries that this client drops for its own operation. The request lists them.
#[derive(Clone, Default)]
pub(crate) struct Forgotten {
    /// Inodes of which nothing is cached any more, with the numbers of their leases.
    pub(crate) dropped: Vec<(InodeId, u64)>,
    /// All inodes that the operation changes, each with an epoch. Nothing new is cached of them
    /// until [`Leased::end_change`].
    pub(crate) kept: Vec<(InodeId, u64)>,
}

/// The inodes at the names of an operation, as far as this client knows them.
#[derive(Clone, Copy)]
pub(crate) struct Named {
    /// The inode that loses its name.
    pub(crate) ends: Option<InodeId>,
    all: [Option<InodeId>; 2],
}

impl Named {
    pub(crate) fn of(touches: &Touches<'_>, at: impl Fn(Place<'_>) -> Option<InodeId>) -> Self {
        let all = [touches.removes, touches.adds].map(|place| at(place?));
        Self { ends: touches.ends().and_then(at), all }
    }
}

/// The cache, and the files that were lent to the client.
#[derive(Default)]
pub(crate) struct Leased {
    cache: Mutex<Cache>,
    /// Functions of other users of the cache, such as the mount.
    others: RwLock<Vec<Forget>>,
    /// Until when names that were dropped may still be used. The lock is held while entries are
    /// dropped, so that the leader doesn't learn of it too early.
    forgetting: Mutex<Option<Instant>>,
    pub(crate) contents: Contents,
    /// File systems that may have files open without handles.
    borrowers: Mutex<Vec<Weak<dyn Borrower>>>,
    /// Only one task at a time returns loans.
    giving: Arc<tokio::sync::Mutex<()>>,
    /// The open files of an earlier process are not restored yet. So no loan and no delegation is
    /// returned; the leader repeats its recalls.
    is_taking_over: AtomicBool,
}

impl Leased {
    /// `earlier`, for a successor: the highest number of a watch call that an earlier process may
    /// have used, and until when its cache may be in use.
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

    /// The loan of a file that an earlier process had open.
    pub(crate) fn inherit_loan(&self, inode: InodeId) -> Loan {
        let mut cache = self.cache();
        cache.begin_loan(inode, 0);
        let ticket = cache.asks(Instant::now());
        Loan { lease: INHERITED, ticket }
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How long the lease of a metadata shard still lasts.
    pub(crate) fn left(&self, shard: u8) -> Option<Duration> {
        self.cache().until(shard)?.checked_duration_since(Instant::now())
    }

    /// The attributes of an inode, if the cache has them.
    pub(crate) fn attr(&self, inode: InodeId) -> Option<Attr> {
        self.cache().good_attr(inode, Instant::now()).cloned()
    }

    /// The inode that a name had when it was cached.
    pub(crate) fn remembers(&self, place: Place<'_>) -> Option<InodeId> {
        self.cache().remembers(place.dir, place.name)
    }

    /// The reply to a query from the cache, if it has one.
    pub(crate) fn known(&self, query: &Query) -> Option<Result<QueryReply>> {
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

    /// Must be called before a query is sent.
    pub(crate) fn asks(&self) -> Ticket {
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
            self.cache().looked_up((*parent, name), exists, Instant::now());
        }
        let (attr, lease) = match reply {
            QueryReply::LeasedPage(page) if let Query::Lookup { parent, name, .. } = query => {
                self.cache().store_listed(ticket, (*parent, name), &page);
                (page.entries.into_iter().next().map(|own| own.attr), page.lease)
            }
            QueryReply::Leased(attr, lease) => (attr, lease),
            QueryReply::LeasedPage(page) => {
                if let Query::ReadDir { inode, after, .. } | Query::ReadNames { inode, after, .. } =
                    query
                {
                    self.cache().store_listed(ticket, (*inode, after), &page);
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
                self.cache().store_entry(ticket, lease, (*parent, name), attr.as_ref());
            }
            (_, Some(attr)) => self.cache().store(ticket, lease, attr),
            (_, None) => {}
        }
        if self.cache().is_full() {
            self.reset();
        }
        attr.map(QueryReply::Attr).ok_or_else(|| FsError::NotFound.into())
    }

    /// Must follow [`Self::forgets`] once. `store` caches the operation's reply.
    pub(crate) fn end_change(&self, forgotten: &mut Forgotten, store: impl FnOnce(&mut Cache)) {
        let inodes = Vec::from_iter(forgotten.kept.drain(..).map(|(inode, _)| inode));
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
                cache.store_entry(ticket, changed.lease, (place.dir, place.name), Some(attr));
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
        match cache.borrow(inode, now, age_max) {
            Some(borrowed) => Opening::Offered(Box::new(borrowed)),
            None => Opening::Fetch(cache.asks(now), cache.ahead_of(inode, now, age_max)),
        }
    }

    /// Stores the reply to an open, and returns the open's loan. Leaves in `fetched.ahead` only the
    /// files that may be used.
    pub(crate) fn store_fetched(&self, ticket: Ticket, fetched: &mut Fetched) -> Option<Borrowed> {
        let (mut cache, lease) = (self.cache(), fetched.lease);
        fetched.ahead.retain(|file| cache.store_lent(ticket, lease, file));
        cache.store_listings(ticket, lease, &fetched.listings);
        let own = cache.store_lent(ticket, lease, &fetched.file).then(|| fetched.file.clone());
        cache.borrow_fetched(own?, Instant::now())
    }

    /// The same for a file that was fetched by its name.
    pub(crate) fn store_named(
        &self,
        ticket: Ticket,
        place: (InodeId, &[u8]),
        fetched: &mut Fetched,
    ) -> Option<Borrowed> {
        let mut cache = self.cache();
        cache.store_entry(ticket, fetched.lease, place, Some(&fetched.file.attr));
        let is_full = cache.is_full();
        drop(cache);
        if is_full {
            self.reset();
        }
        self.store_fetched(ticket, fetched)
    }

    /// All bytes of a file, if an open and a read would need no request.
    pub(crate) fn whole(&self, inode: InodeId, age_max: Duration) -> Option<Bytes> {
        let attr = self.cache().glance(inode, Instant::now(), age_max)?.clone();
        self.contents.bytes_of(&attr)
    }

    /// Whether a content is of the version that its file has now.
    pub(crate) fn is_current(&self, content: &Content) -> bool {
        let cache = self.cache();
        cache.good_attr(content.version.inode, Instant::now()).is_some_and(|a| content.is_of(a))
    }

    /// Drops the offer and the content of a file. Its next open and read send requests.
    pub(crate) fn withdraw(&self, attr: &Attr) {
        self.cache().withdraw(attr.inode);
        self.contents.take(attr);
    }

    /// Whether a loan is still valid: it was not recalled since the request, and its leader still
    /// leads.
    pub(crate) fn may_use(&self, loan: &Loan, inode: InodeId) -> bool {
        self.cache().may_borrow(loan.ticket, loan.lease, inode)
    }

    /// Ends a use of a loan.
    pub(crate) fn end_loan(&self, inode: InodeId) {
        self.cache().end_loan(inode);
    }

    /// Takes the returns of a watch call back: it got no reply.
    pub(crate) fn not_sent(&self, watch: &Watch) {
        self.cache().not_sent(watch);
    }

    /// From now on, files can be lent to this file system.
    pub(crate) fn add_borrower(&self, files: Weak<dyn Borrower>) {
        self.borrowers.lock().unwrap_or_else(PoisonError::into_inner).push(files);
    }

    /// Returns the recalled loans, and those of an older epoch.
    pub(crate) fn heed(self: &Arc<Self>, wanted: &[(InodeId, u64)], epoch: u64) {
        let mut cache = self.cache();
        cache.wanted(wanted);
        if epoch == 0 || wanted.is_empty() && cache.is_settled(epoch) {
            return;
        }
        drop(cache);
        // A running return doesn't include these loans, but the leader names them again.
        let Ok(one) = Arc::clone(&self.giving).try_lock_owned() else { return };
        let files = self.borrowers();
        let wanted: HashSet<InodeId> = wanted.iter().map(|w| w.0).collect();
        let leased = Arc::clone(self);
        tokio::spawn(async move {
            let _one = one;
            for files in files.iter().filter_map(Weak::upgrade) {
                if let Err(e) = files.loans_wanted(&wanted, epoch).await {
                    tracing::debug!(error = %e, "could not replace loans by handles yet");
                    return;
                }
            }
            leased.cache().settled(epoch);
        });
    }

    fn borrowers(&self) -> Vec<Weak<dyn Borrower>> {
        let mut all = self.borrowers.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|files| files.strong_count() > 0);
        all.clone()
    }

    /// Gives a file its handles in the log, wherever this client has it open.
    pub(crate) async fn take_handles(&self, file: InodeId) -> Result<()> {
        for files in self.borrowers() {
            if let Some(files) = files.upgrade() {
                files.handles_wanted(file).await?;
            }
        }
        Ok(())
    }

    /// Adds a function that is called when entries are dropped.
    pub(crate) fn on_forget(&self, forget: Forget) {
        self.others.write().unwrap_or_else(PoisonError::into_inner).push(forget);
    }

    /// Calls these functions. Returns until when names in the inodes may still be used.
    fn forgotten(&self, inodes: &[InodeId], why: Why) -> Option<Instant> {
        if inodes.is_empty() {
            return None;
        }
        let others = self.others.read().unwrap_or_else(PoisonError::into_inner);
        others.iter().filter_map(|forget| forget(inodes, why)).max()
    }

    /// How long others may use these attributes, if the cache has the same.
    pub(crate) fn lease_on(&self, attr: &Attr) -> Option<Duration> {
        self.cache().lease_on(attr, Instant::now())
    }

    /// How long others may use a name, if it is cached and belongs to that inode.
    pub(crate) fn lease_on_name(
        &self,
        place: (InodeId, &[u8]),
        inode: InodeId,
    ) -> Option<Duration> {
        self.cache().lease_on_name(place, inode, Instant::now())
    }

    /// The inode at a path, if the cache has all names on the way. Follows no symbolic link.
    pub(crate) fn inode_at(&self, from: InodeId, path: &[Vec<u8>]) -> Option<InodeId> {
        let (cache, now) = (self.cache(), Instant::now());
        path.iter().try_fold(from, |dir, name| {
            let inode = cache.remembers(dir, name)?;
            cache.lease_on_name((dir, name), inode, now).map(|_| inode)
        })
    }

    /// Must be called before an operation is sent. Drops what the operation surely changes, and
    /// returns it for the leader. The operation goes to `shard`, unless its inodes have moved.
    pub(crate) fn forgets(&self, touches: &Touches<'_>, named: Named, shard: u8) -> Forgotten {
        let mut forgotten = Forgotten::default();
        let mut cache = self.cache();
        // A directory with entries will stay, and a kernel may go on using their names.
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
            forgotten.kept.push(cache.begin_change(*inode, shard));
        }
        drop(cache);
        let inodes: Vec<InodeId> = leases.into_keys().collect();
        self.forgotten(&inodes, Why::Own);
        forgotten
    }

    /// The same for a change that joins the queue. Adds the leases that have ended to `dropped`.
    pub(crate) fn forgets_queued(&self, change: &Change, dropped: &mut Vec<(InodeId, u64)>) {
        let mut cache = self.cache();
        let (inode, name) = match &change.act {
            Act::Return => return,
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
    /// cache.
    pub(crate) fn watch(&self, shard: u8) -> Watch {
        let _forgetting = self.forgetting();
        self.contents.expire();
        let mut cache = self.cache();
        cache.expire(Instant::now());
        cache.watch(shard)
    }

    pub(crate) fn answered(&self, shard: u8, watch: &Watch, sent: Instant, answer: &Watched) {
        self.cache().answered(shard, watch, sent, answer);
        let used = self.forgotten(&answer.recalled, Why::Others);
        let mut forgetting = self.forgetting();
        *forgetting = used.max(*forgetting);
    }

    /// Until when names that were dropped may still be used.
    pub(crate) fn used_until(&self) -> Option<Instant> {
        self.forgetting().filter(|end| *end > Instant::now())
    }

    /// Hits and misses of the cache.
    pub(crate) fn counts(&self) -> Counts {
        self.cache().counts()
    }
}
