//! The client's cache of attributes, names, listings and open leases.

use super::ahead::Streak;
use super::open_leases::OpenLeases;
use ebb_dataplane_protocol::InodeId;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_metaplane_protocol::attr::{Attr, FileKind};
use ebb_metaplane_protocol::lease::{
    CLOCK_DRIFT_MAX, GRACE_MAX, Lease, Watch, WatchReply, shard_of,
};
use ebb_metaplane_protocol::op::Name;
use ebb_metaplane_protocol::query::{DirEntry, KnownPart, LeasedPage};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Maximum number of inodes with cached attributes. `NAMES_MAX` is the same for directory entries.
/// A client whose cache is full clears it.
const CACHED_ATTRS_MAX: usize = 100_000;
const NAMES_MAX: usize = 100_000;
/// How long cached attributes are used without a request. The leader compares an inode with the S3
/// bucket only if a client has asked for it within the last minute, so clients must keep asking for
/// the inodes in use.
const ATTRS_TTL: Duration = Duration::from_secs(30);
/// How long the cached attributes of a dirty file (one that is not in S3 yet) are used without a
/// request. The file may be flushed at any moment, and the leader checks the new object only after
/// the next request.
const DIRTY_ATTRS_TTL: Duration = Duration::from_secs(4);
/// How long the absence of a name is cached, and therefore also a complete listing. The name may
/// appear in the bucket meanwhile, and the leader checks the bucket only when it gets a request.
const NEGATIVE_ENTRY_TTL: Duration = Duration::from_millis(1_000);
/// Maximum number of inodes for which the cache remembers when it last dropped them. That record
/// lets the cache refuse late replies.
const DROPPED_MAX: usize = 65_536;

pub(super) enum Entry {
    Present(InodeId),
    Absent(Instant),
}

/// A directory in the cache.
#[derive(Default)]
pub(super) struct CachedDir {
    /// The cached entries, each with the metadata shard that reported it. The shards differ only in
    /// the root directory, which has entries of all shards.
    pub(super) names: BTreeMap<Name, (Entry, u8)>,
    /// The number of the latest lease on this directory's entries.
    number: u64,
    /// Whether some of the cached entries came from a directory listing, not from single lookups.
    pub(super) was_listed: bool,
    /// When `names` last held all entries of the directory, as confirmed by a comparison with the
    /// S3 bucket.
    complete: Option<Instant>,
}

/// The cached attributes of one inode, with their lease.
pub(super) struct CachedAttr {
    pub(super) attr: Attr,
    /// The number of the lease under which the attributes are cached.
    number: u64,
    asked: Instant,
    /// The directory and the name under which the inode was last found. Only a hint.
    pub(super) place: Option<(InodeId, Name)>,
}

/// The state of the client's lease from one metadata shard. Each shard has its own leader, and so
/// grants its own lease.
#[derive(Default)]
struct ShardLease {
    epoch: u64,
    /// The number of the last watch call to this metadata shard.
    call: u64,
    /// Replies to watch calls with a lower number are ignored, because the cache was reset since.
    first_call: u64,
    forgotten: u64,
    until: Option<Instant>,
}

/// Records when a request was sent, so that the cache can tell whether the reply is outdated when
/// it arrives.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Ticket {
    clock: u64,
    at: Instant,
}

impl Ticket {
    /// The moment before the request was sent.
    pub fn at(self) -> Instant {
        self.at
    }
}

/// Statistics of a cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Lookups that the cache answered.
    pub hits: u64,
    /// Lookups that needed a request.
    pub misses: u64,
    /// Inodes recalled by the leader.
    pub recalls: u64,
    /// How often the cache was cleared.
    pub resets: u64,
}

/// Metadata that a client may use without a request while its lease lasts.
#[derive(Default)]
pub struct Cache {
    /// The state of the client's lease from each metadata shard, by shard number.
    grantors: BTreeMap<u8, ShardLease>,
    pub(super) attrs: HashMap<InodeId, CachedAttr>,
    pub(super) dirs: HashMap<InodeId, CachedDir>,
    pub(super) open_leases: OpenLeases,
    pub(super) open_streak: Streak,
    pub(super) lookup_streak: Streak,
    names: usize,
    /// Number of metadata shards whose leases the root directory's cached attributes depend on. 0
    /// if the shards have not reported those attributes together.
    root_shard_count: u8,
    is_full: bool,
    /// A logical clock that advances each time an inode is dropped from the cache. Comparing it
    /// with a request's [`Ticket`] shows whether the reply is outdated.
    clock: u64,
    dropped: HashMap<InodeId, u64>,
    /// For some inodes in `dropped`: the number of the latest lease whose reply came too late to be
    /// cached. The leader still has that lease on record, and forgets it only if this client
    /// reports the number (R84).
    uncached_lease_numbers: HashMap<InodeId, u64>,
    /// For each inode, the number of this client's operations in flight that change it. Replies
    /// about such an inode are not cached.
    changes_in_flight: HashMap<InodeId, u32>,
    /// Replies are not cached if their request began before the logical `clock` had this value.
    min_ticket_clock: u64,
    counts: Counts,
    /// The highest [`Watch`] call number that an earlier process of this session may have used.
    /// This cache numbers its calls above it.
    calls_above: u64,
}

impl Cache {
    /// Creates an empty cache for a session in which an earlier process has used watch call numbers
    /// up to `call`.
    pub fn after(call: u64) -> Self {
        Self { calls_above: call, ..Self::default() }
    }

    /// Builds the next [`Watch`] call to a metadata shard. Only one call per shard may be in
    /// flight. Pass its reply to [`Self::answered`].
    pub fn watch(&mut self, shard: u8) -> Watch {
        let of = self.grantors.entry(shard).or_default();
        of.call = of.call.max(self.calls_above) + 1;
        let (epoch, call_number, last_completed_recall) = (of.epoch, of.call, of.forgotten);
        let mut watch = Watch { epoch, call_number, last_completed_recall, ..Watch::default() };
        self.open_leases.add_returns(shard, &mut watch);
        watch
    }

    /// Like [`Self::watch`], while the kernel may use dropped names until `used_until` (R171).
    /// `Err`: the call must wait until then. A call without an epoch ends all leases at once, so it
    /// has to wait for the kernel.
    pub fn watch_with_grace(
        &mut self,
        shard: u8,
        used_until: Option<Instant>,
        now: Instant,
    ) -> Result<Watch, Instant> {
        let grace = used_until.map_or(Duration::ZERO, |end| end.saturating_duration_since(now));
        let grace_max = if self.epoch(shard) == 0 { Duration::ZERO } else { GRACE_MAX };
        if grace > grace_max {
            return Err(now + (grace - grace_max));
        }
        Ok(Watch { grace_ms: grace.as_nanos().div_ceil(1_000_000) as u32, ..self.watch(shard) })
    }

    /// The metadata shards in which the client has an epoch.
    pub fn shards(&self) -> Vec<u8> {
        self.grantors.iter().filter(|(_, of)| of.epoch != 0).map(|(shard, _)| *shard).collect()
    }

    /// The directories whose names [`Self::answered`] will drop, because the reply has a new epoch.
    /// The kernel may still use them under the lease of another shard.
    pub fn dirs_cleared_by(&self, shard: u8, answer: &WatchReply) -> Vec<InodeId> {
        match answer.epoch == self.epoch(shard) {
            true => Vec::new(),
            false => self.dirs.keys().copied().collect(),
        }
    }

    /// Takes the reply to a call that was sent at `sent`. Removes recalled inodes from the cache
    /// before it returns.
    pub fn answered(&mut self, shard: u8, watch: &Watch, sent: Instant, answer: &WatchReply) {
        let of = self.grantors.entry(shard).or_default();
        if watch.call_number < of.first_call {
            return;
        }
        if answer.epoch != of.epoch {
            let (epoch, call, first_call) = (answer.epoch, of.call, of.first_call);
            *of = ShardLease { epoch, call, first_call, ..ShardLease::default() };
            // The shard has a new lease epoch, so all its cached data is invalid. For simplicity
            // the data of other shards is cleared, too; this happens rarely.
            self.clear();
        }
        if answer.epoch == 0 {
            return;
        }
        for inode in &answer.recalled_inodes {
            self.drop_inode(*inode);
        }
        self.counts.recalls += answer.recalled_inodes.len() as u64;
        for (inode, _) in &answer.recalled_open_leases {
            self.drop_inode(*inode);
        }
        let of = self.grantors.entry(shard).or_default();
        of.forgotten = of.forgotten.max(answer.last_recall_number);
        let lease = Duration::from_millis(answer.lease_ms.into());
        if let Some(lease) = lease.checked_sub(CLOCK_DRIFT_MAX) {
            of.until = of.until.max(Some(sent + lease));
        }
    }

    /// Clears the cache, because it is full or the session is a new one. Returns the inodes whose
    /// attributes or names it had.
    pub fn reset(&mut self) -> Vec<InodeId> {
        let only_names = self.dirs.keys().filter(|dir| !self.attrs.contains_key(dir));
        let had = self.attrs.keys().chain(only_names).copied().collect();
        self.clear();
        for of in self.grantors.values_mut() {
            *of = ShardLease { call: of.call, first_call: of.call + 1, ..ShardLease::default() };
        }
        had
    }

    /// Whether the cache had no room for a reply.
    pub fn is_full(&self) -> bool {
        self.is_full
    }

    fn clear(&mut self) {
        self.open_leases.cached.clear().into_iter().for_each(|inode| self.end_lease_use(inode));
        self.attrs.clear();
        self.dirs.clear();
        self.names = 0;
        (self.is_full, self.root_shard_count) = (false, 0);
        self.clock += 1;
        self.min_ticket_clock = self.clock;
        self.dropped.clear();
        self.uncached_lease_numbers.clear();
        self.counts.resets += 1;
    }

    /// The time at which the lease from a metadata shard ends, and with it the validity of all data
    /// cached from that shard.
    pub fn until(&self, shard: u8) -> Option<Instant> {
        self.grantors.get(&shard)?.until
    }

    /// The cached attributes of an inode, and the time until which they are valid.
    fn attr_until(&self, inode: InodeId) -> Option<(&Attr, Instant)> {
        let known = self.attrs.get(&inode)?;
        let until = match inode {
            InodeId::ROOT if self.root_shard_count > 1 => {
                (0..self.root_shard_count).map(|shard| self.until(shard)).min().flatten()
            }
            _ => self.until(shard_of(known.number)),
        };
        let Attr { dirty, in_job, kind, .. } = known.attr;
        let awaits_object = dirty && !in_job && kind != FileKind::Directory;
        let age_max = if awaits_object { DIRTY_ATTRS_TTL } else { ATTRS_TTL };
        Some((&known.attr, until?.min(known.asked + age_max)))
    }

    /// The cached attributes of an inode, if they are still valid. Unlike [`Self::attr`], this
    /// counts no hit or miss.
    pub fn good_attr(&self, inode: InodeId, now: Instant) -> Option<&Attr> {
        self.attr_until(inode).filter(|(_, until)| now < *until).map(|(attr, _)| attr)
    }

    /// The cached attributes of an inode, if they are still valid. Counts a hit or a miss.
    pub fn attr(&mut self, inode: InodeId, now: Instant) -> Option<Attr> {
        let known = self.good_attr(inode, now).cloned();
        self.count(known)
    }

    /// How long these attributes are valid, if the cache has the same.
    pub fn lease_on(&self, attr: &Attr, now: Instant) -> Option<Duration> {
        let (known, until) = self.attr_until(attr.inode)?;
        if known == attr { until.checked_duration_since(now) } else { None }
    }

    /// How long a cached name is valid, if it belongs to that inode.
    pub fn lease_on_name(
        &self,
        dir: InodeId,
        name: &[u8],
        inode: InodeId,
        now: Instant,
    ) -> Option<Duration> {
        match self.dirs.get(&dir)?.names.get(name)? {
            (Entry::Present(there), shard) if *there == inode => {
                self.until(*shard)?.checked_duration_since(now)
            }
            _ => None,
        }
    }

    /// Looks up a directory entry in the cache. `Some(None)`: the name is known not to exist.
    /// `None`: a cache miss.
    pub fn lookup(&mut self, dir: InodeId, name: &[u8], now: Instant) -> Option<Option<Attr>> {
        let entry = self.dirs.get(&dir).and_then(|dir| dir.names.get(name));
        let known = entry.filter(|(_, shard)| self.until(*shard).is_some_and(|until| now < until));
        let known = match known.map(|e| &e.0) {
            // The attributes' own lease is checked, too: the inode may have moved to another
            // metadata shard than its directory entry.
            Some(Entry::Present(inode)) => self.good_attr(*inode, now).cloned().map(Some),
            Some(Entry::Absent(since)) => {
                (now.saturating_duration_since(*since) < NEGATIVE_ENTRY_TTL).then_some(None)
            }
            None => None,
        };
        self.count(known)
    }

    fn count<T>(&mut self, known: Option<T>) -> Option<T> {
        match &known {
            Some(_) => self.counts.hits += 1,
            None => self.counts.misses += 1,
        }
        known
    }

    /// Returns a [`Ticket`] that marks the start of a request, for storing its reply later. Must be
    /// called before the request is sent.
    pub fn asks(&self, now: Instant) -> Ticket {
        Ticket { clock: self.clock, at: now }
    }

    /// Whether a reply may be cached: the inode was not removed from the cache since the request.
    pub(super) fn may_cache_reply(&self, ticket: Ticket, lease: Lease, inode: InodeId) -> bool {
        lease.epoch != 0
            && self.grantors.get(&shard_of(lease.epoch)).is_some_and(|of| of.epoch == lease.epoch)
            && ticket.clock >= self.min_ticket_clock
            && self.dropped.get(&inode).is_none_or(|at| *at <= ticket.clock)
            && !self.changes_in_flight.contains_key(&inode)
    }

    /// Whether a reply may be cached, as in [`Self::may_cache_reply`]. If not, records the reply's
    /// lease number, so that the client can later tell the leader that this lease is unused.
    fn accepts(&mut self, ticket: Ticket, lease: Lease, inode: InodeId) -> bool {
        let may_cache_reply = self.may_cache_reply(ticket, lease, inode);
        let is_of_epoch = lease.epoch == self.epoch(shard_of(lease.epoch));
        if !may_cache_reply && is_of_epoch && self.dropped.contains_key(&inode) {
            let latest = self.uncached_lease_numbers.entry(inode).or_default();
            *latest = lease.number.max(*latest);
        }
        may_cache_reply
    }

    /// The epoch of the client's lease in a metadata shard. New open leases belong to this epoch.
    /// 0: the client has no lease in that shard.
    pub fn epoch(&self, shard: u8) -> u64 {
        self.grantors.get(&shard).map_or(0, |of| of.epoch)
    }

    /// Caches attributes from a reply.
    pub fn store(&mut self, ticket: Ticket, lease: Lease, attr: &Attr) {
        if !self.accepts(ticket, lease, attr.inode) {
            return;
        }
        if self.attrs.len() >= CACHED_ATTRS_MAX && !self.attrs.contains_key(&attr.inode) {
            self.is_full = true;
            return;
        }
        // If two metadata shards have reported the inode, the later reply wins, because the inode
        // has moved and the former shard has recalled it. Within one shard, the higher lease number
        // wins.
        let is_newer =
            |known: u64| shard_of(known) != shard_of(lease.number) || known < lease.number;
        if self.attrs.get(&attr.inode).is_none_or(|a| is_newer(a.number)) {
            let (attr, number) = (attr.clone(), lease.number);
            let place = self.attrs.get_mut(&attr.inode).and_then(|known| known.place.take());
            self.attrs.insert(attr.inode, CachedAttr { attr, number, asked: ticket.at, place });
        }
    }

    /// Caches the attributes of the root directory, which all metadata shards share. The attributes
    /// are valid only while the lease from every shard is.
    pub fn store_root(&mut self, ticket: Ticket, leases: &[Lease], attr: &Attr) {
        let keeps = |(shard, lease): (u8, &Lease)| {
            shard_of(lease.epoch) == shard && self.may_cache_reply(ticket, *lease, attr.inode)
        };
        if (0..).zip(leases).all(keeps)
            && let (Some(first), Ok(shards)) = (leases.first(), u8::try_from(leases.len()))
        {
            let (number, asked) = (first.number, ticket.at);
            let known = CachedAttr { attr: attr.clone(), number, asked, place: None };
            self.attrs.insert(attr.inode, known);
            self.root_shard_count = shards;
        }
    }

    /// Caches an entry, or its absence, from a reply.
    pub fn store_entry(
        &mut self,
        ticket: Ticket,
        lease: Lease,
        dir: InodeId,
        name: &[u8],
        attr: Option<&Attr>,
    ) {
        if let Some(attr) = attr {
            self.store(ticket, lease, attr);
        }
        if !self.accepts(ticket, lease, dir) {
            return;
        }
        if self.names >= NAMES_MAX {
            self.is_full = true;
            return;
        }
        let entry = attr.map_or(Entry::Absent(ticket.at), |a| Entry::Present(a.inode));
        if let Some(known) = attr.and_then(|attr| self.attrs.get_mut(&attr.inode)) {
            known.place = Some((dir, name.to_vec()));
        }
        let CachedDir { names, number, .. } = self.dirs.entry(dir).or_default();
        *number = lease.number.max(*number);
        let entry = (entry, shard_of(lease.number));
        self.names += usize::from(names.insert(name.to_vec(), entry).is_none());
    }

    /// Caches the entries of one page of a directory listing, as far as the leases allow. `is_all`:
    /// the page has all entries of the directory, and the leader has just compared them with the S3
    /// bucket.
    pub(super) fn store_page(
        &mut self,
        ticket: Ticket,
        lease: Lease,
        dir: InodeId,
        page: &[DirEntry],
        is_all: bool,
    ) {
        if self.attrs.len() + page.len() > CACHED_ATTRS_MAX || self.names + page.len() >= NAMES_MAX
        {
            return;
        }
        for e in page.iter().filter(|e| e.known == KnownPart::Attrs) {
            self.store_entry(ticket, lease, dir, &e.name, Some(&e.attr));
        }
        if self.accepts(ticket, lease, dir) {
            // Each listed directory counts as one name in the cache's limit. Otherwise the number
            // of cached empty directories would be unbounded.
            let cached = self.dirs.entry(dir).or_default();
            self.names += usize::from(!std::mem::replace(&mut cached.was_listed, true));
            cached.number = lease.number.max(cached.number);
            if is_all && page.iter().all(|e| e.known == KnownPart::Attrs) {
                cached.complete = cached.complete.max(Some(ticket.at));
            }
        }
        if is_all {
            self.compared(page, ticket.at);
        }
    }

    /// Caches the reply to a request for the page of `dir`'s listing that follows the name `after`.
    pub fn store_listed(&mut self, ticket: Ticket, dir: InodeId, after: &[u8], page: &LeasedPage) {
        let is_all = page.is_checked_against_s3 && page.end && after.is_empty();
        self.store_page(ticket, page.lease, dir, &page.entries, is_all);
        if page.is_checked_against_s3 && !is_all {
            self.compared(&page.entries, ticket.at);
        }
    }

    /// Whether the cache has all names of a directory.
    pub(super) fn is_listed(&self, dir: InodeId, now: Instant) -> bool {
        self.dirs.get(&dir).is_some_and(|dir| {
            dir.complete.is_some_and(|at| now.saturating_duration_since(at) < NEGATIVE_ENTRY_TTL)
                && self.until(shard_of(dir.number)).is_some_and(|until| now < until)
        })
    }

    /// All entries of a directory, if the cache has its complete listing, and the listing has at
    /// most `limit` entries.
    pub fn listing(&mut self, dir: InodeId, limit: usize, now: Instant) -> Option<Vec<DirEntry>> {
        let names = self.dirs.get(&dir).filter(|_| self.is_listed(dir, now)).map(|dir| &dir.names);
        let entry = |(name, (entry, _)): (&Name, &(Entry, u8))| {
            let Entry::Present(inode) = entry else { return None };
            let known = KnownPart::Attrs;
            let attr = self.good_attr(*inode, now).cloned();
            Some(attr.map(|attr| DirEntry { name: name.clone(), attr, known }))
        };
        let names = names.filter(|names| names.len() <= limit);
        let entries = names.and_then(|names| names.iter().filter_map(entry).collect());
        self.count(entries)
    }

    /// Records that an inode was dropped from the cache, so that replies to earlier requests about
    /// the inode aren't cached.
    pub(super) fn note_drop(&mut self, inode: InodeId) {
        self.clock += 1;
        if self.dropped.len() >= DROPPED_MAX {
            self.dropped.clear();
            self.uncached_lease_numbers.clear();
            self.min_ticket_clock = self.clock;
        }
        self.dropped.insert(inode, self.clock);
    }

    /// Removes an inode's attributes, directory entries and cached open lease from the cache.
    /// Returns the number of the latest lease on the inode.
    fn drop_inode(&mut self, inode: InodeId) -> Option<u64> {
        self.note_drop(inode);
        self.withdraw(inode);
        let names = self.drop_names(inode);
        self.drop_attr(inode).max(names)
    }

    /// Removes attributes. Returns the number of the latest lease on them.
    fn drop_attr(&mut self, inode: InodeId) -> Option<u64> {
        self.attrs.remove(&inode).map(|a| a.number).max(self.uncached_lease_numbers.remove(&inode))
    }

    /// Removes the names in a directory. Returns the number of the latest lease on them.
    fn drop_names(&mut self, dir: InodeId) -> Option<u64> {
        let dir = self.dirs.remove(&dir)?;
        self.names -= dir.names.len() + usize::from(dir.was_listed);
        Some(dir.number)
    }

    /// The inode that a cached name points to, even if the name's lease has ended.
    pub fn remembers(&self, dir: InodeId, name: &[u8]) -> Option<InodeId> {
        match self.dirs.get(&dir)?.names.get(name)?.0 {
            Entry::Present(inode) => Some(inode),
            Entry::Absent(_) => None,
        }
    }

    /// Whether the cache has at least one existing entry of the directory, even under a lease that
    /// has ended.
    pub fn has_entry(&self, dir: InodeId) -> bool {
        let exists = |(entry, _): &(Entry, u8)| matches!(entry, Entry::Present(_));
        self.dirs.get(&dir).is_some_and(|dir| dir.names.values().any(exists))
    }

    /// Removes from the cache the inodes that an operation is about to change. Returns the inodes
    /// that were cached, with their lease numbers. The operation's request lists them, so that the
    /// leader needn't recall them.
    pub fn forgets(&mut self, inodes: &[InodeId]) -> Vec<(InodeId, u64)> {
        inodes.iter().filter_map(|i| Some((*i, self.drop_inode(*i)?))).collect()
    }

    /// Removes one name of a directory, and the directory's attributes, before an operation that
    /// changes them. An empty name stands for the attributes alone. Returns the number of the
    /// latest lease on the directory, and whether other names stay cached.
    pub fn forgets_name(&mut self, dir: InodeId, name: &[u8]) -> Option<(u64, bool)> {
        self.note_drop(dir);
        self.withdraw(dir);
        let number = self.drop_attr(dir);
        let Some(CachedDir { names, number: latest, complete, .. }) = self.dirs.get_mut(&dir)
        else {
            return Some((number?, false));
        };
        *complete = None;
        self.names -= usize::from(names.remove(name).is_some());
        *latest = number.unwrap_or(0).max(*latest);
        let (latest, keeps) = (*latest, !names.is_empty());
        if !keeps {
            self.drop_names(dir);
        }
        Some((latest, keeps))
    }

    /// Stops caching an inode until [`Self::end_change`], because an operation of this client is
    /// about to change it. The inode's entries must have been removed already. Returns the entry
    /// for the request's `recall_exempt` list, which tells the leader that no recall is needed in
    /// the current epoch of `shard`.
    pub fn begin_change(&mut self, inode: InodeId, shard: u8) -> (InodeId, u64) {
        *self.changes_in_flight.entry(inode).or_default() += 1;
        (inode, self.epoch(shard))
    }

    /// Lets the inodes of a finished operation be cached again, after [`Self::begin_change`].
    /// `store` caches the operation's reply. If the operation got no reply and may still be
    /// applied, [`Self::reset`] must be called first.
    pub fn end_change(&mut self, inodes: &[InodeId], store: impl FnOnce(&mut Self)) {
        for inode in inodes {
            if let Some(others @ 1..) = self.changes_in_flight.remove(inode).map(|all| all - 1) {
                self.changes_in_flight.insert(*inode, others);
            }
        }
        store(self);
        // A query that is still in flight may have been answered before the change, so its reply
        // must not be cached.
        inodes.iter().for_each(|inode| self.note_drop(*inode));
    }

    #[cfg(test)]
    pub(super) fn take_epoch(&mut self, shard: u8, epoch: u64) {
        self.grantors.entry(shard).or_default().epoch = epoch;
    }

    /// The cache's hits, misses, recalls and resets so far.
    pub fn counts(&self) -> Counts {
        self.counts
    }
}
