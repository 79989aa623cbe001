//! The cache of names and attributes (docs/PROTOCOL.md, R52 to R55), and the files on loan (R59).

use crate::Result;
use crate::known::contents::{Content, Contents};
use bytes::Bytes;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::Attr;
use ebb_metaplane_protocol::lease::{
    Borrowed, Cache, Changed, Counts, DROPPED_MAX, Lease, Ticket, Watch, Watched,
};
use ebb_metaplane_protocol::query::{Ahead, Fetched, LeasedPage, PAGE_ENTRIES_MAX};
use ebb_metaplane_protocol::touches::Place;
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

/// A file system to which files are lent, and names delegated.
pub(crate) trait Borrower: Send + Sync {
    /// Returns the loans of these files, and those of other epochs of this epoch's metadata shard.
    fn loans_wanted(
        self: Arc<Self>,
        wanted: &HashSet<InodeId>,
        epoch: u64,
    ) -> BoxFuture<'_, Result<()>>;

    /// Returns a delegation. `stamp`: its stamp, if an earlier process may have got it.
    fn delegation_wanted(self: Arc<Self>, dir: InodeId, stamp: Option<u64>);
}

/// The cache entries that this client drops for its own operation. The request lists them.
#[derive(Clone, Default)]
pub(crate) struct Forgotten {
    /// Inodes of which nothing is cached any more, with the numbers of their leases.
    pub(crate) dropped: Vec<(InodeId, u64)>,
    /// Directories of which other names are still cached.
    pub(crate) kept: Vec<(InodeId, u64)>,
}

/// The cache, if the client has one, and the files that were lent to it.
#[derive(Default)]
pub(crate) struct Leased {
    cache: Option<Mutex<Cache>>,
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
    /// The session may have delegations that only an earlier process knew of.
    is_successor: bool,
}

/// The moment before a request was sent.
pub(crate) struct Asked(Option<Ticket>);

impl Leased {
    /// `earlier`, for a successor: the highest number of a watch call that an earlier process may
    /// have used, and until when its cache may be in use.
    pub(crate) fn new(on: bool, earlier: Option<(u64, Instant)>) -> Self {
        let (call, until) = earlier.unzip();
        Self {
            cache: on.then(|| Mutex::new(Cache::after(call.unwrap_or(0)))),
            forgetting: Mutex::new(until),
            is_taking_over: earlier.is_some().into(),
            is_successor: earlier.is_some(),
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
    pub(crate) fn inherit_loan(&self, inode: InodeId) -> Option<Loan> {
        let mut cache = self.cache()?;
        cache.begin_loan(inode, 0);
        let ticket = cache.asks(Instant::now());
        Some(Loan { lease: INHERITED, ticket })
    }

    pub(crate) fn is_on(&self) -> bool {
        self.cache.is_some()
    }

    fn cache(&self) -> Option<MutexGuard<'_, Cache>> {
        Some(self.cache.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// The reply to a query from the cache, if it has one.
    pub(crate) fn known(&self, query: &Query) -> Option<Result<QueryReply>> {
        let mut cache = self.cache()?;
        let now = Instant::now();
        let attr = match query {
            Query::GetAttr(inode) => Some(cache.attr(*inode, now)?),
            Query::Lookup { parent, name } | Query::FetchName { parent, name } => {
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

    /// Must be called before a query is sent.
    pub(crate) fn asks(&self) -> Asked {
        Asked(self.cache().map(|cache| cache.asks(Instant::now())))
    }

    /// Stores the reply to a query in the cache, and returns it without its lease.
    pub(crate) fn store(
        &self,
        asked: &Asked,
        query: &Query,
        reply: QueryReply,
    ) -> Result<QueryReply> {
        let (attr, lease) = match reply {
            QueryReply::Leased(attr, lease) => (attr, lease),
            QueryReply::LeasedPage(page) => {
                if let (
                    Some(mut cache),
                    Some(asked),
                    Query::ReadDir { inode, after, .. } | Query::ReadNames { inode, after, .. },
                ) = (self.cache(), asked.0, query)
                {
                    cache.store_listed(asked, (*inode, after), &page);
                }
                let LeasedPage { entries, end, .. } = page;
                return Ok(QueryReply::Page { entries, end });
            }
            QueryReply::LeasedRoot(attr, leases) => {
                if let (Some(mut cache), Some(ticket)) = (self.cache(), asked.0) {
                    cache.store_root(ticket, &leases, &attr);
                }
                return Ok(QueryReply::Attr(attr));
            }
            reply => return Ok(reply),
        };
        if let (Some(mut cache), Some(ticket)) = (self.cache(), asked.0) {
            match (query, &attr) {
                (Query::Lookup { parent, name } | Query::FetchName { parent, name }, attr) => {
                    cache.store_entry(ticket, lease, (*parent, name), attr.as_ref());
                }
                (_, Some(attr)) => cache.store(ticket, lease, attr),
                (_, None) => {}
            }
        }
        if self.cache().is_some_and(|cache| cache.is_full()) {
            self.reset();
        }
        attr.map(QueryReply::Attr).ok_or_else(|| FsError::NotFound.into())
    }

    /// Stores the changed attributes from the reply to an operation.
    pub(crate) fn store_changed(&self, asked: &Asked, op: &Op, changed: &Changed) {
        let (Some(mut cache), Some(ticket)) = (self.cache(), asked.0) else { return };
        for attr in &changed.attrs {
            cache.store(ticket, changed.lease, attr);
        }
        let touches = op.touches();
        if let (Some(place), Some(attr)) = (touches.adds.or(touches.publishes), &changed.entry) {
            cache.store_entry(ticket, changed.lease, (place.dir, place.name), Some(attr));
        }
    }

    /// Begins an open for reading. `age_max`: the greatest age of the file's last comparison with
    /// its object.
    pub(crate) fn open(&self, inode: InodeId, age_max: Duration) -> Opening {
        let Some(mut cache) = self.cache().filter(|cache| cache.epoch(0) != 0) else {
            return Opening::NoLease;
        };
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
        let (mut cache, lease) = (self.cache()?, fetched.lease);
        fetched.ahead.retain(|file| cache.store_lent(ticket, lease, file));
        cache.store_listings(ticket, lease, &fetched.listings);
        let own = cache.store_lent(ticket, lease, &fetched.file).then(|| fetched.file.clone());
        cache.borrow_fetched(own?, Instant::now())
    }

    /// The same for a file that was fetched by its name.
    pub(crate) fn store_named(
        &self,
        asked: &Asked,
        place: (InodeId, &[u8]),
        fetched: &mut Fetched,
    ) -> Option<Borrowed> {
        let (ticket, mut cache) = (asked.0?, self.cache()?);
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
        let attr = self.cache()?.glance(inode, Instant::now(), age_max)?.clone();
        self.contents.bytes_of(&attr)
    }

    /// Whether a content is of the version that its file has now.
    pub(crate) fn is_current(&self, content: &Content) -> bool {
        let Some(cache) = self.cache() else { return false };
        cache.good_attr(content.version.inode, Instant::now()).is_some_and(|a| content.is_of(a))
    }

    /// Drops the offer and the content of a file. Its next open and read send requests.
    pub(crate) fn withdraw(&self, attr: &Attr) {
        if let Some(mut cache) = self.cache() {
            cache.withdraw(attr.inode);
        }
        self.contents.take(attr);
    }

    /// Whether a loan is still valid: it was not recalled since the request, and its leader still
    /// leads.
    pub(crate) fn may_use(&self, loan: &Loan, inode: InodeId) -> bool {
        self.cache().is_some_and(|cache| cache.may_borrow(loan.ticket, loan.lease, inode))
    }

    /// Ends a use of a loan.
    pub(crate) fn end_loan(&self, inode: InodeId) {
        if let Some(mut cache) = self.cache() {
            cache.end_loan(inode);
        }
    }

    /// Takes the returns of a watch call back: it got no reply.
    pub(crate) fn not_sent(&self, watch: &Watch) {
        if let Some(mut cache) = self.cache() {
            cache.not_sent(watch);
        }
    }

    /// From now on, files can be lent to this file system.
    pub(crate) fn add_borrower(&self, files: Weak<dyn Borrower>) {
        self.borrowers.lock().unwrap_or_else(PoisonError::into_inner).push(files);
    }

    /// Returns the recalled loans, and those of an older epoch.
    pub(crate) fn heed(self: &Arc<Self>, wanted: &[(InodeId, u64)], epoch: u64) {
        let Some(mut cache) = self.cache() else { return };
        cache.wanted(wanted);
        if epoch == 0 || wanted.is_empty() && cache.is_settled(epoch) {
            return;
        }
        drop(cache);
        // A running return doesn't include these loans, but the leader names them again.
        let Ok(one) = Arc::clone(&self.giving).try_lock_owned() else { return };
        let files: Vec<_> = {
            let mut all = self.borrowers.lock().unwrap_or_else(PoisonError::into_inner);
            all.retain(|files| files.strong_count() > 0);
            all.clone()
        };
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
            if let Some(mut cache) = leased.cache() {
                cache.settled(epoch);
            }
        });
    }

    /// Returns delegated names that the leader recalls.
    pub(crate) fn return_names(&self, dirs: &[(InodeId, u64)]) {
        if dirs.is_empty() {
            return;
        }
        let borrowers = self.borrowers.lock().unwrap_or_else(PoisonError::into_inner);
        for files in borrowers.iter().filter_map(Weak::upgrade) {
            for (dir, stamp) in dirs {
                Arc::clone(&files).delegation_wanted(*dir, self.is_successor.then_some(*stamp));
            }
        }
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
        self.cache()?.lease_on(attr, Instant::now())
    }

    /// How long others may use an inode's attributes, if they are cached.
    pub(crate) fn lease_on_inode(&self, inode: InodeId) -> Option<Duration> {
        self.cache()?.lease_on_inode(inode, Instant::now())
    }

    /// How long others may use a name, if it is cached and belongs to that inode.
    pub(crate) fn lease_on_name(
        &self,
        place: (InodeId, &[u8]),
        inode: InodeId,
    ) -> Option<Duration> {
        self.cache()?.lease_on_name(place, inode, Instant::now())
    }

    /// The inode at a path, if the cache has all names on the way. Follows no symbolic link.
    pub(crate) fn inode_at(&self, from: InodeId, path: &[Vec<u8>]) -> Option<InodeId> {
        let (cache, now) = (self.cache()?, Instant::now());
        path.iter().try_fold(from, |dir, name| {
            let inode = cache.remembers(dir, name)?;
            cache.lease_on_name((dir, name), inode, now).map(|_| inode)
        })
    }

    /// Must be called before an operation is sent. Drops what the operation surely changes, and
    /// returns it for the leader.
    pub(crate) fn forgets(&self, op: &Op) -> Forgotten {
        let mut forgotten = Forgotten::default();
        let Some(mut cache) = self.cache() else { return forgotten };
        let touches = op.touches();
        let named = |place: Option<Place<'_>>| {
            place.and_then(|place| cache.remembers(place.dir, place.name))
        };
        let ends = named(touches.ends());
        let stay = [named(touches.removes), named(touches.adds)].into_iter().flatten();
        let stay = stay.chain(touches.inode.filter(|_| touches.changes));
        let own: Vec<InodeId> = stay.filter(|inode| Some(*inode) != ends).collect();
        if let Op::ReturnNames { dirs } = op {
            // A returned delegation doesn't change names, so the names stay cached.
            let dirs = dirs.iter().take(DROPPED_MAX);
            forgotten.kept.extend(dirs.filter_map(|(dir, _)| Some((*dir, cache.latest(*dir)?))));
        }
        let queued = if let Op::Batch(batch) = op { batch.files.as_slice() } else { &[] };
        let queued = queued.iter().map(|queued| (queued.file.parent, queued.file.name.as_slice()));
        let changed = touches.names().map(|place| (place.dir, place.name)).chain(queued);
        let mut leases = BTreeMap::new();
        for (inode, name) in changed.chain(own.into_iter().map(|inode| (inode, &b""[..]))) {
            let lease: &mut Option<_> = leases.entry(inode).or_default();
            *lease = cache.forgets_name(inode, name).or(*lease);
        }
        for (inode, lease) in &leases {
            match lease {
                Some((number, true)) => forgotten.kept.push((*inode, *number)),
                Some((number, false)) => forgotten.dropped.push((*inode, *number)),
                None => {}
            }
        }
        let mut inodes: Vec<InodeId> = leases.into_keys().collect();
        let ends: Vec<InodeId> = ends.into_iter().collect();
        forgotten.dropped.extend(cache.forgets(&ends));
        drop(cache);
        inodes.extend(ends);
        self.forgotten(&inodes, Why::Own);
        forgotten
    }

    /// Drops the whole cache: the session was replaced, or there are too many entries.
    pub(crate) fn reset(&self) {
        let mut forgetting = self.forgetting();
        let had = self.cache().map(|mut cache| cache.reset()).unwrap_or_default();
        *forgetting = self.forgotten(&had, Why::All).max(*forgetting);
    }

    fn forgetting(&self) -> MutexGuard<'_, Option<Instant>> {
        self.forgetting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The next watch call to a metadata shard's leader. The call says what was dropped from the
    /// cache.
    pub(crate) fn watch(&self, shard: u8) -> Option<Watch> {
        let _forgetting = self.forgetting();
        self.contents.expire();
        let mut cache = self.cache()?;
        cache.expire(Instant::now());
        Some(cache.watch(shard))
    }

    pub(crate) fn answered(&self, shard: u8, watch: &Watch, sent: Instant, answer: &Watched) {
        if let Some(mut cache) = self.cache() {
            cache.answered(shard, watch, sent, answer);
        }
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
        self.cache().map(|cache| cache.counts()).unwrap_or_default()
    }
}
