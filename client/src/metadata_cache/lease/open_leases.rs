//! Tracks the client's *open leases*. An open lease lets the client open a file for reading. The
//! leader records it only in memory, so it costs no Raft log entry (docs/change/PROTOCOL.md, R59).
//!
//! Each open lease is reference-counted. Each open of the file holds one reference. The
//! [`LeasedMetadataCache`] holds another, together with the file's signed access grant, so that the
//! next open needs no request. When the last reference is dropped, the client gives the lease back.

use super::{CacheStateAtRequestStart, LeasedMetadataCache, NeighbourFiles, TwoGenerationCache};
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{InodeId, SignedGrant};
use ebb_metaplane_protocol::attr::Attr;
use ebb_metaplane_protocol::lease::{
    CacheLease, OPEN_LEASE_RETURNS_PER_WATCH_MAX, RecallWatchRequest, shard_of_lease_or_cache_epoch,
};
use ebb_metaplane_protocol::query::{DirEntry, FileWithOpenLease};
use std::time::{Duration, Instant};

/// Maximum number of files that the client can open from cached leases, without a request. If a
/// lease carries a small file's bytes, each KiB counts as one more file. The leader's limit on a
/// session's leases of this kind is twice as high.
const CACHED_OPEN_LEASES_MAX: usize = 32_768;
/// How long the cache may keep a lease that allows opening a file without a request. An older lease
/// is evicted.
const CACHED_OPEN_LEASE_AGE_MAX: Duration = Duration::from_secs(60);

pub(super) struct CachedFileOpenLease {
    grant: SignedGrant,
    lease: CacheLease,
    /// When the leader last revalidated the file against its object in S3.
    revalidated_at: Instant,
    /// The time of the last open. `None`: the file was only prefetched.
    pub(super) last_opened_at: Option<Instant>,
    /// Whether the file's first open starts the next prefetch.
    pub(super) starts_next_prefetch: bool,
}

/// A file that was opened for reading under a lease, without a Raft log entry. The open holds one
/// reference to the lease. Release that reference with [`LeasedMetadataCache::release_open_lease`].
#[derive(Debug)]
pub struct FileOpenedUnderLease {
    /// The file's attributes, and the signed access grant for reading the file on the data nodes.
    pub file_with_open_lease: FileWithOpenLease,
    /// Identifies the lease under which the file is open, as the metadata leader has numbered it.
    pub lease: CacheLease,
    /// Marks the moment of the open. [`LeasedMetadataCache::is_open_lease_valid`] compares later
    /// invalidations with this mark, to detect that the leader has recalled the lease since.
    pub request_start: CacheStateAtRequestStart,
}

/// The leases under which this client may open files for reading, without a Raft log entry.
/// Includes the leases that the client no longer uses, but has not given back yet.
#[derive(Default)]
pub(super) struct OpenLeases {
    /// For each file: the reference count of its lease, and the highest lease number granted for
    /// the file. Only that number is remembered and given back. So if two metadata shards have
    /// granted a lease on the file, one of them has to recall its lease.
    refcount_and_lease_number_by_inode: HashMap<InodeId, (usize, u64)>,
    pub(super) cached_leases_by_inode: TwoGenerationCache<CachedFileOpenLease>,
    /// The unused leases on files (inode and lease number) that the client will give back with its
    /// next long poll at the leader. The list needs no limit of its own: these leases still count
    /// toward the leader's limit for this session.
    leases_to_return_to_leader: Vec<(InodeId, u64)>,
    /// For each metadata shard: the cache epoch to which all leases of this client's open files are
    /// known to belong. A cache epoch is a number that changes with a new leader or a reset of the
    /// cache. If the value is the current epoch, no open file relies on an outdated lease. Set by
    /// [`LeasedMetadataCache::mark_outdated_leases_replaced`].
    cache_epoch_of_open_files_by_shard: HashMap<u8, u64>,
    #[cfg(test)]
    pub(super) uses_replies_from_before_a_return: bool,
}

impl LeasedMetadataCache {
    /// Adds one reference to the inode's open lease (the leader's in-memory record of an open for
    /// reading), which was granted with `lease_number`.
    pub fn increment_open_lease_refcount(&mut self, inode: InodeId, lease_number: u64) {
        let (uses, latest) =
            self.open_leases.refcount_and_lease_number_by_inode.entry(inode).or_default();
        (*uses, *latest) = (*uses + 1, lease_number.max(*latest));
    }

    /// Drops one reference to the lease under which the inode is open for reading. Called when the
    /// file is closed, or when the client replaces the lease by an ordinary file handle from the
    /// leader. After the last reference, the client gives the lease back.
    pub fn release_open_lease(&mut self, inode: InodeId) {
        let Some((uses, number)) =
            self.open_leases.refcount_and_lease_number_by_inode.get_mut(&inode)
        else {
            return;
        };
        *uses -= 1;
        if *uses > 0 {
            return;
        }
        self.open_leases.leases_to_return_to_leader.push((inode, *number));
        self.open_leases.refcount_and_lease_number_by_inode.remove(&inode);
        #[cfg(test)]
        if self.open_leases.uses_replies_from_before_a_return {
            return;
        }
        // Giving this lease back also ends the file's earlier open leases, which have lower lease
        // numbers. Replies that grant those leases may still be in flight, and must not be cached.
        self.record_invalidation(inode);
    }

    /// Returns whether a file may be opened under `lease`. That requires three things:
    ///
    /// - The lease belongs to the current cache epoch, so the current leader has granted it.
    /// - The inode was not invalidated since `request_start`, for example because a lease on it was
    ///   recalled or given back.
    /// - No mutation of the inode by this client is in flight.
    pub fn is_open_lease_valid(
        &self,
        request_start: CacheStateAtRequestStart,
        lease: CacheLease,
        inode: InodeId,
    ) -> bool {
        self.can_cache_reply(request_start, lease, inode)
    }

    /// Caches a lease from the leader's reply, so that `file` can be opened for reading without a
    /// request. If the lease is already invalid, gives it back and returns `false`.
    pub fn try_store_open_lease(
        &mut self,
        request_start: CacheStateAtRequestStart,
        lease: CacheLease,
        file: &FileWithOpenLease,
    ) -> bool {
        let inode = file.attr.inode;
        self.increment_open_lease_refcount(inode, lease.lease_number);
        if !self.is_open_lease_valid(request_start, lease, inode) {
            self.release_open_lease(inode);
            return false;
        }
        self.store_attr(request_start, lease, &file.attr);
        self.evict_expired_open_leases(request_start.request_sent_at());
        let cached = CachedFileOpenLease {
            grant: file.grant.clone(),
            lease,
            revalidated_at: request_start.request_sent_at(),
            last_opened_at: None,
            starts_next_prefetch: false,
        };
        if self
            .open_leases
            .cached_leases_by_inode
            .insert(inode, cached, 1 + file.grant.encoded_grant.len() / 1_024)
            .is_some()
        {
            self.release_open_lease(inode);
        }
        true
    }

    /// Returns whether a cached lease allows opening the file without a request. The leader must
    /// have revalidated the file against S3 within `age_max`.
    pub(super) fn has_cached_lease(&self, inode: InodeId, now: Instant, age_max: Duration) -> bool {
        let is_good = |(cached, attr): (&CachedFileOpenLease, &Attr)| {
            // Other S3 writers can't change the temporary files in a job directory, so those files
            // need no recent revalidation against S3.
            attr.is_in_job_dir || now.saturating_duration_since(cached.revalidated_at) < age_max
        };
        self.open_leases
            .cached_leases_by_inode
            .get(inode)
            .zip(self.unexpired_attr(inode, now))
            .is_some_and(is_good)
    }

    /// Opens a file for reading under a cached lease, without a request. Returns `None` if the
    /// cache has no usable lease on the file.
    pub fn open_cached(
        &mut self,
        inode: InodeId,
        now: Instant,
        age_max: Duration,
    ) -> Option<FileOpenedUnderLease> {
        let file = self.file_with_cached_lease(inode, now, age_max)?;
        self.open_under_new_lease(file, now)
    }

    /// A file's attributes and grant. `None`: the cache has no usable lease on the file.
    pub fn file_with_cached_lease(
        &self,
        inode: InodeId,
        now: Instant,
        age_max: Duration,
    ) -> Option<FileWithOpenLease> {
        if !self.has_cached_lease(inode, now, age_max) {
            return None;
        }
        let attr = self.unexpired_attr(inode, now)?.clone();
        let grant = self.open_leases.cached_leases_by_inode.get(inode)?.grant.clone();
        Some(FileWithOpenLease { attr, grant })
    }

    /// Acts like an open that is closed at once, without a request. Returns the file's attributes,
    /// or `None` if the client has no usable cached lease on the file. The access counts for
    /// prefetching. The caller has nothing to release.
    pub fn record_read_and_get_cached_attr(
        &mut self,
        inode: InodeId,
        now: Instant,
        age_max: Duration,
    ) -> Option<&Attr> {
        if !self.has_cached_lease(inode, now, age_max) {
            return None;
        }
        self.record_open_for_read(inode, &NeighbourFiles::default(), now);
        self.open_leases.cached_leases_by_inode.get_mut(inode)?.last_opened_at = Some(now);
        self.unexpired_attr(inode, now)
    }

    /// Records that a program has asked for this file, whose lease is cached. So the file doesn't
    /// count as prefetched, and its next open doesn't count as one in the order of a listing.
    pub fn mark_opened(&mut self, inode: InodeId, now: Instant) {
        if let Some(cached) = self.open_leases.cached_leases_by_inode.get_mut(inode) {
            cached.last_opened_at = Some(now);
        }
    }

    /// Opens a file under the lease that has just arrived from the leader, and that
    /// [`Self::try_store_open_lease`] has cached.
    ///
    /// Unlike [`Self::open_cached`], this doesn't check the age of the attributes, or of the last
    /// revalidation against S3. Both ages count from when the request was sent, so after a slow
    /// reply the check would fail.
    pub fn open_under_new_lease(
        &mut self,
        file_with_open_lease: FileWithOpenLease,
        now: Instant,
    ) -> Option<FileOpenedUnderLease> {
        let cached =
            self.open_leases.cached_leases_by_inode.get_mut(file_with_open_lease.attr.inode)?;
        cached.last_opened_at = Some(now);
        let lease = cached.lease;
        self.increment_open_lease_refcount(file_with_open_lease.attr.inode, lease.lease_number);
        Some(FileOpenedUnderLease {
            file_with_open_lease,
            lease,
            request_start: self.mark_request_start(now),
        })
    }

    /// Records that the leader has revalidated the files in `entries` against S3 at the time `at`.
    /// This extends the period in which the client may open these files from its cache.
    pub(super) fn mark_files_revalidated_against_s3(&mut self, entries: &[DirEntry], at: Instant) {
        // Skip files with several hard links. Their S3 object may be in another directory, and the
        // leader has revalidated only the directory that `entries` came from.
        for attr in entries.iter().map(|entry| &entry.attr).filter(|attr| attr.nlink == 1) {
            if let Some(cached) = self.open_leases.cached_leases_by_inode.get_mut(attr.inode) {
                cached.revalidated_at = cached.revalidated_at.max(at);
            }
        }
    }

    /// Drops the cached lease that allows opening the file without a request. If the file isn't
    /// open, the lease then goes back to the leader.
    pub fn evict_cached_open_lease(&mut self, inode: InodeId) {
        if self.open_leases.cached_leases_by_inode.remove(inode).is_some() {
            self.release_open_lease(inode);
        }
    }

    /// Evicts cached leases on files, so that the cache stays within [`CACHED_OPEN_LEASE_AGE_MAX`]
    /// and [`CACHED_OPEN_LEASES_MAX`].
    pub fn evict_expired_open_leases(&mut self, now: Instant) {
        let dropped = self.open_leases.cached_leases_by_inode.evict_old_generation_if_due(
            now,
            CACHED_OPEN_LEASES_MAX,
            CACHED_OPEN_LEASE_AGE_MAX,
        );
        dropped.into_iter().for_each(|inode| self.release_open_lease(inode));
    }

    /// Handles the leader's recall of leases that allow opening files for reading.
    /// `recalled_leases` has pairs of inode and lease number. If a file isn't open, its lease is
    /// queued to be given back.
    pub fn handle_recall_of_open_leases(&mut self, recalled_leases: &[(InodeId, u64)]) {
        for &(inode, number) in recalled_leases {
            self.increment_open_lease_refcount(inode, number);
            // Drop the cache's own reference to the recalled lease, or the lease would never be
            // given back. The cache may still have one, because the leader recalls leases not only
            // for unlinked files (R143).
            self.evict_cached_open_lease(inode);
            self.release_open_lease(inode);
        }
    }

    /// Records that this client's open files no longer use any outdated lease from one metadata
    /// shard. All their leases from that shard belong to `cache_epoch`, a number that changes with
    /// a new leader or a reset of the cache. The shard's number is encoded in `cache_epoch`.
    pub fn mark_outdated_leases_replaced(&mut self, cache_epoch: u64) {
        self.open_leases
            .cache_epoch_of_open_files_by_shard
            .insert(shard_of_lease_or_cache_epoch(cache_epoch), cache_epoch);
    }

    /// Returns whether [`Self::mark_outdated_leases_replaced`] has recorded `cache_epoch`, the
    /// number by which a metadata shard knows this client's cache. If so, no open file still relies
    /// on an older lease from that shard, such as a previous leader's.
    pub fn are_outdated_leases_replaced(&self, cache_epoch: u64) -> bool {
        self.open_leases
            .cache_epoch_of_open_files_by_shard
            .get(&shard_of_lease_or_cache_epoch(cache_epoch))
            == Some(&cache_epoch)
    }

    /// Handles a watch call (the long poll that renews the cache lease) that got no reply. The call
    /// listed leases that the client gives back, and may not have arrived. So this queues those
    /// leases again, for the next watch call.
    pub fn requeue_unacked_lease_returns(&mut self, watch: &RecallWatchRequest) {
        self.open_leases.leases_to_return_to_leader.extend_from_slice(&watch.returned_open_leases);
    }
}

impl OpenLeases {
    /// Fills in the leases that the client gives back in `watch`, the next long poll to the
    /// metadata shard `shard`. Removes those leases from the queue.
    pub(super) fn move_lease_returns_into_request(
        &mut self,
        shard: u8,
        watch: &mut RecallWatchRequest,
    ) {
        let own = self
            .leases_to_return_to_leader
            .extract_if(.., |(_, number)| shard_of_lease_or_cache_epoch(*number) == shard);
        watch.returned_open_leases = own.take(OPEN_LEASE_RETURNS_PER_WATCH_MAX).collect();
        watch.open_leases_granted_in_epoch =
            self.cache_epoch_of_open_files_by_shard.get(&shard).copied().unwrap_or(0);
    }
}
