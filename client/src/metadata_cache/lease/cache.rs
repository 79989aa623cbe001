//! The client's cache of attributes, names and directory listings, and of the leases that allow
//! opening a file without a request.

use super::ahead::{DirScanDetector, OpenAfterLookupDetector};
use super::open_leases::OpenLeases;
use super::own_changes::{DroppedLease, InvalidatedLease, RecallExemption};
use super::stats::MetadataCacheStats;
use ebb_dataplane_protocol::InodeId;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_metaplane_protocol::attr::{Attr, FileKind};
use ebb_metaplane_protocol::lease::{
    CLOCK_DRIFT_MAX, CacheLease, RecallWatchReply, RecallWatchRequest,
    shard_of_lease_or_cache_epoch,
};
use ebb_metaplane_protocol::op::EntryName;
use ebb_metaplane_protocol::query::{AttrCompleteness, DirEntry, LeasedDirPage};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Maximum number of inodes with cached attributes. At this limit, or at `CACHED_DIR_ENTRIES_MAX`,
/// the client clears its whole cache.
const CACHED_ATTRS_MAX: usize = 100_000;
const CACHED_DIR_ENTRIES_MAX: usize = 100_000;
/// How long cached attributes are used without a request. Clients must keep asking for the inodes
/// that they use, because the leader revalidates an inode against S3 only if a client has asked for
/// it within the last minute.
const ATTRS_TTL: Duration = Duration::from_secs(30);
/// How long the cached attributes of a dirty file (one that is not in S3 yet) are used without a
/// request, unless the file is in a job directory.
///
/// The file may be flushed at any moment. The leader starts to watch the new S3 object for other
/// writers' changes only when a client next asks for the file. This time is short, so that the
/// client asks soon.
const UNFLUSHED_FILE_ATTRS_TTL: Duration = Duration::from_secs(4);
/// How long the cache trusts that a name doesn't exist, or that a directory listing is complete.
/// Another S3 writer may create the name meanwhile, and the leader checks the bucket only when it
/// gets a request.
const NEGATIVE_ENTRY_TTL: Duration = Duration::from_millis(1_000);
/// Maximum number of inodes for which the cache remembers the time of their last invalidation. A
/// reply to a request from before that time may be stale, and is not cached.
const INVALIDATION_RECORDS_MAX: usize = 65_536;

pub(super) enum CachedDirEntry {
    Present(InodeId),
    Absent(Instant),
}

/// A directory in the cache.
#[derive(Default)]
pub(super) struct CachedDir {
    /// The cached entries, each with the metadata shard that reported it. Only the root directory
    /// has entries from several shards.
    pub(super) entry_and_shard_by_name: BTreeMap<EntryName, (CachedDirEntry, u8)>,
    /// The number of the latest lease on this directory's entries.
    latest_lease_serial_number: u64,
    /// Whether some of the cached entries came from a directory listing, not from single lookups.
    pub(super) has_entries_from_listing: bool,
    /// When the cache last had all entries of the directory, from a listing that the leader had
    /// just revalidated against S3.
    fully_listed_at: Option<Instant>,
}

/// The cached attributes of one inode, with their lease.
pub(super) struct CachedAttr {
    pub(super) attr: Attr,
    /// The number of the lease under which the attributes are cached.
    lease_number: u64,
    requested_at: Instant,
    /// The directory and the name under which the inode was last found. Only a hint.
    pub(super) parent_and_name: Option<(InodeId, EntryName)>,
}

impl CachedAttr {
    fn new(attr: &Attr, lease: CacheLease, request_start: CacheStateAtRequestStart) -> Self {
        let (lease_number, requested_at) = (lease.lease_number, request_start.request_sent_at);
        Self { attr: attr.clone(), lease_number, requested_at, parent_and_name: None }
    }

    fn too_old_at(&self) -> Instant {
        let Attr { is_dirty, is_in_job_dir, kind, .. } = self.attr;
        let awaits_object = is_dirty && !is_in_job_dir && kind != FileKind::Directory;
        self.requested_at + if awaits_object { UNFLUSHED_FILE_ATTRS_TTL } else { ATTRS_TTL }
    }
}

/// The state of the client's lease from one metadata shard. Each shard has its own leader, and so
/// grants its own lease.
#[derive(Default)]
struct ShardLeaseState {
    cache_epoch: u64,
    /// The cache's count of invalidations when it learned `cache_epoch`. Replies to earlier
    /// requests aren't cached.
    invalidation_count_at_epoch_start: u64,
    /// The number of the last watch call (the long poll that renews the cache lease) to this
    /// metadata shard.
    last_watch_call_number: u64,
    /// The lowest number of a watch call (the long poll that renews the cache lease) whose reply is
    /// still accepted. Earlier calls were sent before the cache was last reset.
    lowest_valid_watch_call_number: u64,
    last_completed_recall_number: u64,
    expires_at: Option<Instant>,
}

/// Records when a request was sent, so that the cache can tell whether the reply is outdated when
/// it arrives.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct CacheStateAtRequestStart {
    invalidation_count_at_start: u64,
    request_sent_at: Instant,
}

impl CacheStateAtRequestStart {
    /// Returns the time just before the request was sent to the metadata leader.
    pub fn request_sent_at(self) -> Instant {
        self.request_sent_at
    }
}

/// Metadata that a client may use without a request while its lease lasts.
#[derive(Default)]
pub struct LeasedMetadataCache {
    /// The state of the client's lease from each metadata shard, by shard number.
    leases_by_shard: BTreeMap<u8, ShardLeaseState>,
    pub(super) attrs: HashMap<InodeId, CachedAttr>,
    pub(super) dirs: HashMap<InodeId, CachedDir>,
    pub(super) open_leases: OpenLeases,
    /// When the last reply with prefetched files has arrived.
    pub(super) last_prefetch_at: Option<Instant>,
    /// Whether a listing has needed a request since the last open from the cache.
    pub(super) has_missed_listing: bool,
    pub(super) sequential_open_detector: DirScanDetector,
    pub(super) sequential_lookup_detector: DirScanDetector,
    pub(super) open_after_lookup: OpenAfterLookupDetector,
    dir_entry_count: usize,
    /// The number of metadata shards, as reported with the root directory's attributes; 0 until
    /// such a reply is cached. All shards share the root directory. So its cached attributes are
    /// valid only while the client has a lease from every shard.
    metadata_shard_count: u8,
    is_full: bool,
    /// A logical clock that advances each time an inode is dropped from the cache. Each request
    /// notes this value in its [`CacheStateAtRequestStart`]. A reply is outdated if its inode was
    /// dropped after the noted value.
    cache_invalidation_count: u64,
    last_invalidation_number_by_inode: HashMap<InodeId, u64>,
    /// For each recently invalidated inode: the number of the latest lease that the client was
    /// granted but didn't use. That happens if the inode is invalidated while the reply is in
    /// flight. The leader keeps the lease on record until this client reports its number (R84).
    unused_lease_number_by_inode: HashMap<InodeId, u64>,
    /// For each inode, the number of this client's operations in flight that change it. Replies
    /// about such an inode are not cached.
    in_flight_mutation_count_by_inode: HashMap<InodeId, u32>,
    /// The value that `cache_invalidation_count` had at the last invalidation of all inodes.
    /// Replies to requests that began before that are not cached.
    last_full_invalidation_number: u64,
    stats: MetadataCacheStats,
    /// This cache numbers its watch calls (the long polls that renew the cache lease) from above
    /// this value. After a crash, the mount continues the session of its dead server process, and
    /// must not reuse that process's numbers.
    initial_watch_call_number: u64,
}

impl LeasedMetadataCache {
    /// Creates an empty cache for a session that is taken over from an earlier process. That
    /// process has numbered its watch calls (the long polls that renew the cache lease) up to
    /// `call`.
    pub fn with_initial_watch_call_number(call: u64) -> Self {
        Self { initial_watch_call_number: call, ..Self::default() }
    }

    /// Builds the next watch call (the long poll that renews the cache lease) to a metadata shard.
    /// Only one call per shard may be in flight. Pass the reply to [`Self::handle_watch_reply`].
    pub fn build_watch_call(&mut self, shard: u8) -> RecallWatchRequest {
        let of = self.leases_by_shard.entry(shard).or_default();
        of.last_watch_call_number =
            of.last_watch_call_number.max(self.initial_watch_call_number) + 1;
        let mut watch = RecallWatchRequest {
            cache_epoch: of.cache_epoch,
            watch_call_number: of.last_watch_call_number,
            completed_recall_number: of.last_completed_recall_number,
            ..RecallWatchRequest::default()
        };
        self.open_leases.move_lease_returns_into_request(shard, &mut watch);
        watch
    }

    /// Like [`Self::build_watch_call`], for a client whose kernel may use copies of dropped entries
    /// until `kernel_copies_expire_at`.
    ///
    /// `Err(time)`: the caller must wait until `time`. The call confirms recalls, or begins a new
    /// epoch, and the leader then lets others see the changes (R85).
    pub fn try_build_watch_call(
        &mut self,
        shard: u8,
        kernel_copies_expire_at: Option<Instant>,
        now: Instant,
    ) -> Result<RecallWatchRequest, Instant> {
        match kernel_copies_expire_at {
            Some(expiry) if now < expiry => Err(expiry),
            _ => Ok(self.build_watch_call(shard)),
        }
    }

    /// Returns the metadata shards whose data this client may cache. These are the shards that have
    /// registered the client's cache, by assigning it a non-zero number (the cache epoch).
    pub fn shards_with_registered_cache(&self) -> Vec<u8> {
        self.leases_by_shard
            .iter()
            .filter(|(_, of)| of.cache_epoch != 0)
            .map(|(shard, _)| *shard)
            .collect()
    }

    /// Returns the directories whose entries [`Self::handle_watch_reply`] will drop for `answer`.
    /// Normally there are none. But a changed `cache_epoch` in the reply voids all leases from this
    /// metadata shard, and then all cached directories are dropped.
    ///
    /// The caller must invalidate them in the kernel, too. The kernel may still use entries that
    /// came from other shards, whose leases have not expired.
    pub fn dirs_to_drop_if_cache_epoch_changed(
        &self,
        shard: u8,
        answer: &RecallWatchReply,
    ) -> Vec<InodeId> {
        match [0, answer.cache_epoch].contains(&self.cache_epoch(shard)) {
            true => Vec::new(),
            false => self.dirs.keys().copied().collect(),
        }
    }

    /// Handles the reply to the watch call (the long poll that renews the cache lease) that was
    /// sent at `sent`. Extends the lease, and removes the recalled inodes from the cache.
    pub fn handle_watch_reply(
        &mut self,
        shard: u8,
        watch: &RecallWatchRequest,
        sent: Instant,
        answer: &RecallWatchReply,
    ) {
        let of = self.leases_by_shard.entry(shard).or_default();
        if watch.watch_call_number < of.lowest_valid_watch_call_number {
            return;
        }
        if answer.cache_epoch != of.cache_epoch {
            let had_epoch = of.cache_epoch != 0;
            self.cache_invalidation_count += 1;
            *of = ShardLeaseState {
                cache_epoch: answer.cache_epoch,
                invalidation_count_at_epoch_start: self.cache_invalidation_count,
                last_watch_call_number: of.last_watch_call_number,
                lowest_valid_watch_call_number: of.lowest_valid_watch_call_number,
                ..ShardLeaseState::default()
            };
            // A changed `cache_epoch` means that the metadata shard has voided all of this client's
            // leases. So all data cached from that shard is invalid. For simplicity the data of
            // other shards is cleared, too; this happens rarely. Nothing is cached from a shard
            // before its first epoch, and requests to other shards may be under way then.
            if had_epoch {
                self.clear();
            }
        }
        if answer.cache_epoch == 0 {
            return;
        }
        for inode in &answer.recalled_inodes {
            self.invalidate_inode(*inode);
        }
        self.stats.recall_count += answer.recalled_inodes.len() as u64;
        for (inode, _) in &answer.recalled_open_leases {
            self.invalidate_inode(*inode);
        }
        let of = self.leases_by_shard.entry(shard).or_default();
        of.last_completed_recall_number =
            of.last_completed_recall_number.max(answer.last_recall_number);
        let lease = Duration::from_millis(answer.cache_lease_ms.into());
        if let Some(lease) = lease.checked_sub(CLOCK_DRIFT_MAX) {
            of.expires_at = of.expires_at.max(Some(sent + lease));
        }
    }

    /// Clears the cache and forgets its leases, for example because it is full or the session is a
    /// new one. Returns the inodes whose attributes or names it had.
    pub fn reset_returning_dropped_inodes(&mut self) -> Vec<InodeId> {
        let only_names = self.dirs.keys().filter(|dir| !self.attrs.contains_key(dir));
        let had = self.attrs.keys().chain(only_names).copied().collect();
        self.clear();
        for of in self.leases_by_shard.values_mut() {
            *of = ShardLeaseState {
                last_watch_call_number: of.last_watch_call_number,
                lowest_valid_watch_call_number: of.last_watch_call_number + 1,
                ..ShardLeaseState::default()
            };
        }
        had
    }

    /// Returns whether the cache has reached a size limit, and so had to skip an entry since it was
    /// last cleared.
    pub fn is_full(&self) -> bool {
        self.is_full
    }

    fn clear(&mut self) {
        self.open_leases
            .cached_leases_by_inode
            .clear()
            .into_iter()
            .for_each(|inode| self.release_open_lease(inode));
        self.attrs.clear();
        self.dirs.clear();
        self.dir_entry_count = 0;
        (self.is_full, self.metadata_shard_count) = (false, 0);
        self.cache_invalidation_count += 1;
        self.last_full_invalidation_number = self.cache_invalidation_count;
        self.last_invalidation_number_by_inode.clear();
        self.unused_lease_number_by_inode.clear();
        self.stats.reset_count += 1;
    }

    /// The time at which the lease from a metadata shard ends, and with it the validity of all data
    /// cached from that shard.
    pub fn lease_expires_at(&self, shard: u8) -> Option<Instant> {
        self.leases_by_shard.get(&shard)?.expires_at
    }

    /// The cached attributes of an inode, and the time until which they are valid.
    fn attr_with_expiry(&self, inode: InodeId) -> Option<(&Attr, Instant)> {
        let known = self.attrs.get(&inode)?;
        let until = match inode {
            InodeId::ROOT if self.metadata_shard_count > 1 => (0..self.metadata_shard_count)
                .map(|shard| self.lease_expires_at(shard))
                .min()
                .flatten(),
            _ => self.lease_expires_at(shard_of_lease_or_cache_epoch(known.lease_number)),
        };
        Some((&known.attr, until?.min(known.too_old_at())))
    }

    /// The cached attributes of an inode, unless they are too old, even if the lease has ended.
    /// They must not be shown to a program. But the leader will tell this client if they change.
    pub fn unrecalled_attr(&self, inode: InodeId, now: Instant) -> Option<&Attr> {
        self.attrs.get(&inode).filter(|known| now < known.too_old_at()).map(|known| &known.attr)
    }

    /// The cached attributes of an inode, if they are still valid. Unlike [`Self::attr`], this
    /// counts no hit or miss.
    pub fn unexpired_attr(&self, inode: InodeId, now: Instant) -> Option<&Attr> {
        self.attr_with_expiry(inode).filter(|(_, until)| now < *until).map(|(attr, _)| attr)
    }

    /// The cached attributes of an inode, if they are still valid. Counts a hit or a miss.
    pub fn attr(&mut self, inode: InodeId, now: Instant) -> Option<Attr> {
        let known = self.unexpired_attr(inode, now).cloned();
        self.count_hit_or_miss(known)
    }

    /// Returns how much longer `attr` is valid. Returns `None` unless the cache has identical
    /// attributes for that inode.
    pub fn attr_lease_remaining(&self, attr: &Attr, now: Instant) -> Option<Duration> {
        let (known, until) = self.attr_with_expiry(attr.inode)?;
        if known == attr { until.checked_duration_since(now) } else { None }
    }

    /// Returns how much longer the entry `name` of `dir` is valid. Returns `None` unless the cache
    /// maps `name` to `inode`.
    pub fn name_lease_remaining(
        &self,
        dir: InodeId,
        name: &[u8],
        inode: InodeId,
        now: Instant,
    ) -> Option<Duration> {
        match self.dirs.get(&dir)?.entry_and_shard_by_name.get(name)? {
            (CachedDirEntry::Present(there), shard) if *there == inode => {
                self.lease_expires_at(*shard)?.checked_duration_since(now)
            }
            _ => None,
        }
    }

    /// Looks up a directory entry in the cache. `Some(None)`: the name is known not to exist.
    /// `None`: a cache miss.
    pub fn lookup(&mut self, dir: InodeId, name: &[u8], now: Instant) -> Option<Option<Attr>> {
        let entry = self.dirs.get(&dir).and_then(|dir| dir.entry_and_shard_by_name.get(name));
        let known = entry
            .filter(|(_, shard)| self.lease_expires_at(*shard).is_some_and(|until| now < until));
        let known = match known.map(|e| &e.0) {
            // The attributes' own lease is checked, too: the inode may have moved to another
            // metadata shard than its directory entry.
            Some(CachedDirEntry::Present(inode)) => {
                self.unexpired_attr(*inode, now).cloned().map(Some)
            }
            Some(CachedDirEntry::Absent(since)) => {
                (now.saturating_duration_since(*since) < NEGATIVE_ENTRY_TTL).then_some(None)
            }
            None => None,
        };
        self.count_hit_or_miss(known)
    }

    fn count_hit_or_miss<T>(&mut self, known: Option<T>) -> Option<T> {
        match &known {
            Some(_) => self.stats.hit_count += 1,
            None => self.stats.miss_count += 1,
        }
        known
    }

    /// Returns a [`CacheStateAtRequestStart`] that marks the start of a request, for storing its
    /// reply later. Must be called before the request is sent.
    pub fn mark_request_start(&self, now: Instant) -> CacheStateAtRequestStart {
        CacheStateAtRequestStart {
            invalidation_count_at_start: self.cache_invalidation_count,
            request_sent_at: now,
        }
    }

    /// Whether a reply about `inode` may be cached. `lease` must belong to the current cache epoch,
    /// the inode must not have been invalidated since the request, and no mutation of it by this
    /// client may be in flight.
    pub(super) fn can_cache_reply(
        &self,
        request_start: CacheStateAtRequestStart,
        lease: CacheLease,
        inode: InodeId,
    ) -> bool {
        lease.cache_epoch != 0
            && self
                .leases_by_shard
                .get(&shard_of_lease_or_cache_epoch(lease.cache_epoch))
                .is_some_and(|of| {
                    of.cache_epoch == lease.cache_epoch
                        && request_start.invalidation_count_at_start
                            >= of.invalidation_count_at_epoch_start
                })
            && request_start.invalidation_count_at_start >= self.last_full_invalidation_number
            && self
                .last_invalidation_number_by_inode
                .get(&inode)
                .is_none_or(|at| *at <= request_start.invalidation_count_at_start)
            && !self.in_flight_mutation_count_by_inode.contains_key(&inode)
    }

    /// Returns whether a reply about `inode` is fresh enough to be cached
    /// ([`Self::can_cache_reply`]). If not, and the inode was invalidated recently, remembers that
    /// `lease`, which came with the reply, is unused. The client can later tell the leader that it
    /// caches nothing under that lease.
    fn check_reply_is_cacheable(
        &mut self,
        request_start: CacheStateAtRequestStart,
        lease: CacheLease,
        inode: InodeId,
    ) -> bool {
        let may_cache_reply = self.can_cache_reply(request_start, lease, inode);
        let is_of_epoch =
            lease.cache_epoch == self.cache_epoch(shard_of_lease_or_cache_epoch(lease.cache_epoch));
        if !may_cache_reply
            && is_of_epoch
            && self.last_invalidation_number_by_inode.contains_key(&inode)
        {
            let latest = self.unused_lease_number_by_inode.entry(inode).or_default();
            *latest = lease.lease_number.max(*latest);
        }
        may_cache_reply
    }

    /// Returns the client's cache epoch at a metadata shard, or 0 if the shard has not registered
    /// this cache. Each lease belongs to the epoch in which it was granted, and a new epoch voids
    /// the older leases.
    pub fn cache_epoch(&self, shard: u8) -> u64 {
        self.leases_by_shard.get(&shard).map_or(0, |of| of.cache_epoch)
    }

    /// Caches attributes from a reply.
    pub fn store_attr(
        &mut self,
        request_start: CacheStateAtRequestStart,
        lease: CacheLease,
        attr: &Attr,
    ) {
        if !self.check_reply_is_cacheable(request_start, lease, attr.inode) {
            return;
        }
        if self.attrs.len() >= CACHED_ATTRS_MAX && !self.attrs.contains_key(&attr.inode) {
            self.is_full = true;
            return;
        }
        // Decide whether this reply is newer than the cached attributes. Within one metadata shard,
        // the higher lease number is newer. A reply from another shard always wins: the inode has
        // moved to that shard, and the former shard has recalled its lease.
        let is_newer = |known: u64| {
            shard_of_lease_or_cache_epoch(known)
                != shard_of_lease_or_cache_epoch(lease.lease_number)
                || known < lease.lease_number
        };
        if self.attrs.get(&attr.inode).is_none_or(|a| is_newer(a.lease_number)) {
            let mut new = CachedAttr::new(attr, lease, request_start);
            new.parent_and_name =
                self.attrs.get_mut(&attr.inode).and_then(|known| known.parent_and_name.take());
            self.attrs.insert(attr.inode, new);
        }
    }

    /// Caches the attributes of the root directory, which all metadata shards share. The attributes
    /// expire as soon as the lease from any shard expires.
    pub fn store_root_dir_attr(
        &mut self,
        request_start: CacheStateAtRequestStart,
        leases: &[CacheLease],
        attr: &Attr,
    ) {
        let keeps = |(shard, lease): (u8, &CacheLease)| {
            shard_of_lease_or_cache_epoch(lease.cache_epoch) == shard
                && self.can_cache_reply(request_start, *lease, attr.inode)
        };
        if (0..).zip(leases).all(keeps)
            && let (Some(first), Ok(shards)) = (leases.first(), u8::try_from(leases.len()))
        {
            self.attrs.insert(attr.inode, CachedAttr::new(attr, *first, request_start));
            self.metadata_shard_count = shards;
        }
    }

    /// Caches an entry, or its absence, from a reply.
    pub fn store_dir_entry(
        &mut self,
        request_start: CacheStateAtRequestStart,
        lease: CacheLease,
        dir: InodeId,
        name: &[u8],
        attr: Option<&Attr>,
    ) {
        if let Some(attr) = attr {
            self.store_attr(request_start, lease, attr);
        }
        if !self.check_reply_is_cacheable(request_start, lease, dir) {
            return;
        }
        if self.dir_entry_count >= CACHED_DIR_ENTRIES_MAX {
            self.is_full = true;
            return;
        }
        let entry = attr.map_or(CachedDirEntry::Absent(request_start.request_sent_at), |a| {
            CachedDirEntry::Present(a.inode)
        });
        if let Some(known) = attr.and_then(|attr| self.attrs.get_mut(&attr.inode)) {
            known.parent_and_name = Some((dir, name.to_vec()));
        }
        let CachedDir { entry_and_shard_by_name, latest_lease_serial_number, .. } =
            self.dirs.entry(dir).or_default();
        *latest_lease_serial_number = lease.lease_number.max(*latest_lease_serial_number);
        let entry = (entry, shard_of_lease_or_cache_epoch(lease.lease_number));
        self.dir_entry_count +=
            usize::from(entry_and_shard_by_name.insert(name.to_vec(), entry).is_none());
    }

    /// Caches the entries of one page of a directory listing, except those that lack attributes or
    /// were invalidated since the request. Caches nothing if the page doesn't fit into the cache.
    /// `is_all` means that the page is the whole directory, and that the leader has just
    /// revalidated the directory against S3.
    pub(super) fn store_listing_entries(
        &mut self,
        request_start: CacheStateAtRequestStart,
        lease: CacheLease,
        dir: InodeId,
        page: &[DirEntry],
        is_all: bool,
    ) {
        if self.attrs.len() + page.len() > CACHED_ATTRS_MAX
            || self.dir_entry_count + page.len() >= CACHED_DIR_ENTRIES_MAX
        {
            return;
        }
        for e in page.iter().filter(|e| e.attr_completeness == AttrCompleteness::Attrs) {
            self.store_dir_entry(request_start, lease, dir, &e.name, Some(&e.attr));
        }
        if self.check_reply_is_cacheable(request_start, lease, dir) {
            // Each listed directory counts as one name in the cache's limit. Otherwise the number
            // of cached empty directories would be unbounded.
            let cached = self.dirs.entry(dir).or_default();
            self.dir_entry_count +=
                usize::from(!std::mem::replace(&mut cached.has_entries_from_listing, true));
            cached.latest_lease_serial_number =
                lease.lease_number.max(cached.latest_lease_serial_number);
            if is_all && page.iter().all(|e| e.attr_completeness == AttrCompleteness::Attrs) {
                cached.fully_listed_at =
                    cached.fully_listed_at.max(Some(request_start.request_sent_at));
            }
        }
        if is_all {
            self.mark_files_revalidated_against_s3(page, request_start.request_sent_at);
        }
    }

    /// Caches one page of the listing of `dir`. The page begins after the name `after`.
    pub fn store_readdir_reply(
        &mut self,
        request_start: CacheStateAtRequestStart,
        dir: InodeId,
        after: &[u8],
        page: &LeasedDirPage,
    ) {
        let is_all = page.is_revalidated_against_s3 && page.is_last_page && after.is_empty();
        self.has_missed_listing = true;
        self.store_listing_entries(request_start, page.cache_lease, dir, &page.entries, is_all);
        if page.is_revalidated_against_s3 && !is_all {
            self.mark_files_revalidated_against_s3(&page.entries, request_start.request_sent_at);
        }
    }

    /// Whether the cache has all names of a directory.
    pub(super) fn has_complete_listing(&self, dir: InodeId, now: Instant) -> bool {
        self.dirs.get(&dir).is_some_and(|dir| {
            dir.fully_listed_at
                .is_some_and(|at| now.saturating_duration_since(at) < NEGATIVE_ENTRY_TTL)
                && self
                    .lease_expires_at(shard_of_lease_or_cache_epoch(dir.latest_lease_serial_number))
                    .is_some_and(|until| now < until)
        })
    }

    /// All entries of a directory, if the cache has its complete listing and valid attributes of
    /// each entry, and the listing has at most `limit` entries.
    pub fn listing(&mut self, dir: InodeId, limit: usize, now: Instant) -> Option<Vec<DirEntry>> {
        let names = self
            .dirs
            .get(&dir)
            .filter(|_| self.has_complete_listing(dir, now))
            .map(|dir| &dir.entry_and_shard_by_name);
        let entry = |(name, (entry, _)): (&EntryName, &(CachedDirEntry, u8))| {
            let CachedDirEntry::Present(inode) = entry else { return None };
            let attr_completeness = AttrCompleteness::Attrs;
            let attr = self.unexpired_attr(*inode, now).cloned();
            Some(attr.map(|attr| DirEntry { name: name.clone(), attr, attr_completeness }))
        };
        let names = names.filter(|names| names.len() <= limit);
        let entries = names.and_then(|names| names.iter().filter_map(entry).collect());
        self.count_hit_or_miss(entries)
    }

    /// Records that an inode was dropped from the cache, so that replies to earlier requests about
    /// the inode aren't cached.
    pub(super) fn record_invalidation(&mut self, inode: InodeId) {
        self.cache_invalidation_count += 1;
        if self.last_invalidation_number_by_inode.len() >= INVALIDATION_RECORDS_MAX {
            self.last_invalidation_number_by_inode.clear();
            self.unused_lease_number_by_inode.clear();
            self.last_full_invalidation_number = self.cache_invalidation_count;
        }
        self.last_invalidation_number_by_inode.insert(inode, self.cache_invalidation_count);
    }

    /// Removes all that is cached for an inode: its attributes, its directory entries, and the
    /// lease that allows opening it. Returns the serial number of the latest lease on the inode.
    fn invalidate_inode(&mut self, inode: InodeId) -> Option<u64> {
        self.record_invalidation(inode);
        self.evict_cached_open_lease(inode);
        let names = self.drop_dir_entries_returning_lease(inode);
        self.invalidate_attr(inode).max(names)
    }

    /// Removes an inode's attributes from the cache. Returns the serial number of the latest lease
    /// on the attributes.
    fn invalidate_attr(&mut self, inode: InodeId) -> Option<u64> {
        self.attrs
            .remove(&inode)
            .map(|a| a.lease_number)
            .max(self.unused_lease_number_by_inode.remove(&inode))
    }

    /// Removes all entries of a directory from the cache. Returns the serial number of the latest
    /// lease on the entries.
    fn drop_dir_entries_returning_lease(&mut self, dir: InodeId) -> Option<u64> {
        let dir = self.dirs.remove(&dir)?;
        self.dir_entry_count -=
            dir.entry_and_shard_by_name.len() + usize::from(dir.has_entries_from_listing);
        Some(dir.latest_lease_serial_number)
    }

    /// The inode that a cached name points to, even if the name's lease has ended.
    pub fn last_known_inode(&self, dir: InodeId, name: &[u8]) -> Option<InodeId> {
        match self.dirs.get(&dir)?.entry_and_shard_by_name.get(name)?.0 {
            CachedDirEntry::Present(inode) => Some(inode),
            CachedDirEntry::Absent(_) => None,
        }
    }

    /// Returns whether the cache has at least one positive entry in the directory. Entries with
    /// expired leases count, too.
    pub fn has_cached_children(&self, dir: InodeId) -> bool {
        let exists =
            |(entry, _): &(CachedDirEntry, u8)| matches!(entry, CachedDirEntry::Present(_));
        self.dirs.get(&dir).is_some_and(|dir| dir.entry_and_shard_by_name.values().any(exists))
    }

    /// Removes from the cache the inodes that a metadata mutation is about to change. Returns the
    /// leases of those that were cached.
    pub fn invalidate_inodes(&mut self, inodes: &[InodeId]) -> Vec<DroppedLease> {
        let dropped = inodes.iter().filter_map(|&inode| {
            Some(DroppedLease { inode, lease_number: self.invalidate_inode(inode)? })
        });
        dropped.collect()
    }

    /// Removes the entry `name` and the attributes of `dir` from the cache, before a mutation
    /// changes both. With an empty `name`, removes only the attributes.
    ///
    /// Returns this client's latest lease on `dir`, if it has one.
    pub fn invalidate_dir_entry_and_attr(
        &mut self,
        dir: InodeId,
        name: &[u8],
    ) -> Option<InvalidatedLease> {
        self.record_invalidation(dir);
        self.evict_cached_open_lease(dir);
        let number = self.invalidate_attr(dir);
        let Some(cached) = self.dirs.get_mut(&dir) else {
            return number.map(InvalidatedLease::unused);
        };
        cached.fully_listed_at = None;
        self.dir_entry_count -= usize::from(cached.entry_and_shard_by_name.remove(name).is_some());
        let lease_number = number.unwrap_or(0).max(cached.latest_lease_serial_number);
        cached.latest_lease_serial_number = lease_number;
        let is_still_used = !cached.entry_and_shard_by_name.is_empty();
        if !is_still_used {
            self.drop_dir_entries_returning_lease(dir);
        }
        Some(InvalidatedLease { lease_number, is_still_used })
    }

    /// Stops caching an inode until [`Self::end_local_mutation`], because this client is about to
    /// change the inode. The caller must already have invalidated what was cached for it.
    ///
    /// Returns the exemption for the mutation's request to `shard`.
    pub fn begin_local_mutation(&mut self, inode: InodeId, shard: u8) -> RecallExemption {
        *self.in_flight_mutation_count_by_inode.entry(inode).or_default() += 1;
        RecallExemption { inode, cache_epoch: self.cache_epoch(shard) }
    }

    /// Lets `inodes` be cached again, after this client's mutation of them has finished.
    /// Counterpart of [`Self::begin_local_mutation`]. `store_reply` caches the mutation's reply.
    ///
    /// If the mutation got no reply and may still be applied, the caller must first clear the cache
    /// with [`Self::reset_returning_dropped_inodes`].
    pub fn end_local_mutation(&mut self, inodes: &[InodeId], store_reply: impl FnOnce(&mut Self)) {
        for inode in inodes {
            if let Some(others @ 1..) =
                self.in_flight_mutation_count_by_inode.remove(inode).map(|all| all - 1)
            {
                self.in_flight_mutation_count_by_inode.insert(*inode, others);
            }
        }
        store_reply(self);
        // A query that is still in flight may have been answered before the change, so its reply
        // must not be cached.
        inodes.iter().for_each(|inode| self.record_invalidation(*inode));
    }

    #[cfg(test)]
    pub(super) fn take_epoch(&mut self, shard: u8, epoch: u64) {
        self.leases_by_shard.entry(shard).or_default().cache_epoch = epoch;
    }

    /// The cache's hits, misses, recalls and resets so far.
    pub fn stats(&self) -> MetadataCacheStats {
        self.stats
    }
}
