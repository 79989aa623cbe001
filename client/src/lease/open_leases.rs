//! Tracks the client's *open leases*. An open lease is an open for reading that is only in the
//! leader's memory, so it costs no Raft log entry (docs/change/PROTOCOL.md, R59).
//!
//! Each open lease is reference-counted, and each open of the file is one *use*. The
//! [`LeasedMetadataCache`] holds one more use, the *cached open lease*. It keeps the file's signed
//! access grant, so that the next open needs no request. When the last use ends, the client gives
//! the lease back.

use super::{LeasedMetadataCache, RequestStart, TwoGenerationCache};
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{InodeId, SignedGrant};
use ebb_metaplane_protocol::attr::Attr;
use ebb_metaplane_protocol::lease::{
    CacheLease, RETURNED_LEASES_PER_WATCH_MAX, WatchRequest, issuing_shard_of,
};
use ebb_metaplane_protocol::query::{DirEntry, FileWithOpenLease};
use std::time::{Duration, Instant};

/// Maximum number of cached open leases, each of which allows opening one file without a request. A
/// lease that comes with a small file's bytes counts once more for each KiB. The leader allows a
/// session twice as many open leases in all.
const CACHED_LEASES_MAX: usize = 32_768;
/// How long the cache may keep a lease that allows opening a file without a request. An older lease
/// is evicted.
const CACHED_LEASE_AGE_MAX: Duration = Duration::from_secs(60);

pub(super) struct CachedOpenLease {
    grant: SignedGrant,
    lease: CacheLease,
    /// When the leader last revalidated the file against its object in S3.
    revalidated_at: Instant,
    /// The time of the last open. `None`: the file was only prefetched.
    pub(super) last_opened_at: Option<Instant>,
}

/// A file that was opened for reading under a lease, without a Raft log entry. The open holds one
/// reference to the lease. Release that reference with [`LeasedMetadataCache::release_open_lease`].
#[derive(Debug)]
pub struct FileOpenedUnderLease {
    /// The file's attributes, and the signed access grant for reading the file on the data nodes.
    pub attr_and_grant: FileWithOpenLease,
    /// Identifies the lease under which the file is open, by the client's cache epoch and the
    /// lease's serial number.
    pub lease: CacheLease,
    /// The cache's logical time at the open. It lets [`LeasedMetadataCache::is_open_lease_valid`]
    /// detect that the leader has recalled the lease since.
    pub request_start: RequestStart,
}

/// A client's open leases: its opens for reading that are only in the leader's memory. Includes the
/// leases that the client no longer uses, but has not given back yet.
#[derive(Default)]
pub(super) struct OpenLeases {
    /// For each file: the reference count of its lease, and the highest lease number granted for
    /// the file. If two metadata shards have granted a lease on the file, the client gives back
    /// only one of the leases. The other shard has to recall its lease.
    usage_by_inode: HashMap<InodeId, (usize, u64)>,
    pub(super) cached_leases: TwoGenerationCache<CachedOpenLease>,
    /// The leases (inode and lease number) that the client will give back with its next watch call
    /// (the long poll that renews the cache lease). The list is bounded, because the leader grants
    /// no more open leases while it has too many on record.
    leases_to_return: Vec<(InodeId, u64)>,
    /// For each metadata shard: a cache epoch in which the shard is known to have granted all
    /// leases that this client's open files use. No lease from an earlier leader is left then. Set
    /// by [`LeasedMetadataCache::mark_all_open_leases_in_epoch`].
    sole_lease_epoch_by_shard: HashMap<u8, u64>,
    #[cfg(test)]
    pub(super) uses_replies_from_before_a_return: bool,
}

impl LeasedMetadataCache {
    /// Adds one reference to the inode's open lease (the leader's in-memory record of an open for
    /// reading), which was granted with `lease_number`.
    pub fn retain_open_lease(&mut self, inode: InodeId, lease_number: u64) {
        let (uses, latest) = self.open_leases.usage_by_inode.entry(inode).or_default();
        (*uses, *latest) = (*uses + 1, lease_number.max(*latest));
    }

    /// Drops one reference to the inode's open lease (the leader's in-memory record of an open for
    /// reading). Called when the file is closed, or when a handle in the Raft log replaces the
    /// lease. After the last reference, the client gives the lease back.
    pub fn release_open_lease(&mut self, inode: InodeId) {
        let Some((uses, number)) = self.open_leases.usage_by_inode.get_mut(&inode) else { return };
        *uses -= 1;
        if *uses > 0 {
            return;
        }
        self.open_leases.leases_to_return.push((inode, *number));
        self.open_leases.usage_by_inode.remove(&inode);
        #[cfg(test)]
        if self.open_leases.uses_replies_from_before_a_return {
            return;
        }
        // Giving this lease back also ends the file's earlier open leases, which have lower lease
        // numbers. Replies that grant those leases may still be in flight, and must not be cached.
        self.record_invalidation(inode);
    }

    /// Returns whether a file may be opened under `lease`. The current leader must have granted the
    /// lease. Since `request_start`, no lease on the file may have been recalled or given back.
    pub fn is_open_lease_valid(
        &self,
        request_start: RequestStart,
        lease: CacheLease,
        inode: InodeId,
    ) -> bool {
        self.can_cache_reply(request_start, lease, inode)
    }

    /// Caches a lease from the leader's reply, so that `file` can be opened for reading without a
    /// request. If the lease is already invalid, gives it back and returns `false`.
    pub fn try_store_open_lease(
        &mut self,
        request_start: RequestStart,
        lease: CacheLease,
        file: &FileWithOpenLease,
    ) -> bool {
        let inode = file.attr.inode;
        self.retain_open_lease(inode, lease.lease_number);
        if !self.is_open_lease_valid(request_start, lease, inode) {
            self.release_open_lease(inode);
            return false;
        }
        self.store_attr(request_start, lease, &file.attr);
        self.evict_expired_open_leases(request_start.started_at());
        let cached = CachedOpenLease {
            grant: file.grant.clone(),
            lease,
            revalidated_at: request_start.started_at(),
            last_opened_at: None,
        };
        if self
            .open_leases
            .cached_leases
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
        let is_good = |(cached, attr): (&CachedOpenLease, &Attr)| {
            // Other S3 writers can't change the temporary files in a job directory, so those files
            // need no recent revalidation against S3.
            attr.is_in_job_dir || now.saturating_duration_since(cached.revalidated_at) < age_max
        };
        self.open_leases
            .cached_leases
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
        if !self.has_cached_lease(inode, now, age_max) {
            return None;
        }
        let attr = self.unexpired_attr(inode, now)?.clone();
        let grant = self.open_leases.cached_leases.get(inode)?.grant.clone();
        self.open_under_new_lease(FileWithOpenLease { attr, grant }, now)
    }

    /// Returns a file's attributes if a cached lease allows opening the file. Records the access
    /// for prefetching, but takes no reference to the lease, so the caller has nothing to close.
    pub fn open_and_close_from_cache(
        &mut self,
        inode: InodeId,
        now: Instant,
        age_max: Duration,
    ) -> Option<&Attr> {
        if !self.has_cached_lease(inode, now, age_max) {
            return None;
        }
        self.record_read_open(inode, now);
        self.open_leases.cached_leases.get_mut(inode)?.last_opened_at = Some(now);
        self.unexpired_attr(inode, now)
    }

    /// Opens a file under the lease that [`Self::try_store_open_lease`] has just cached. Unlike
    /// [`Self::open_cached`], this doesn't check how old the attributes and the last revalidation
    /// against S3 are. So it also works after a slow request.
    pub fn open_under_new_lease(
        &mut self,
        attr_and_grant: FileWithOpenLease,
        now: Instant,
    ) -> Option<FileOpenedUnderLease> {
        let cached = self.open_leases.cached_leases.get_mut(attr_and_grant.attr.inode)?;
        cached.last_opened_at = Some(now);
        let lease = cached.lease;
        self.retain_open_lease(attr_and_grant.attr.inode, lease.lease_number);
        Some(FileOpenedUnderLease {
            attr_and_grant,
            lease,
            request_start: self.mark_request_start(now),
        })
    }

    /// Records that the leader has revalidated the files in `entries` against S3 at the time `at`.
    /// These files can then be opened without a request for longer.
    pub(super) fn mark_files_revalidated(&mut self, entries: &[DirEntry], at: Instant) {
        // Skip files with several hard links. Their S3 object may be in another directory, and the
        // leader has revalidated only the directory that `entries` came from.
        for attr in entries.iter().map(|entry| &entry.attr).filter(|attr| attr.nlink == 1) {
            if let Some(cached) = self.open_leases.cached_leases.get_mut(attr.inode) {
                cached.revalidated_at = cached.revalidated_at.max(at);
            }
        }
    }

    /// Drops the cached lease that allows opening the file without a request. If the file isn't
    /// open, the lease then goes back to the leader.
    pub fn drop_cached_open_lease(&mut self, inode: InodeId) {
        if self.open_leases.cached_leases.remove(inode).is_some() {
            self.release_open_lease(inode);
        }
    }

    /// Evicts cached leases on files, so that the cache stays within [`CACHED_LEASE_AGE_MAX`] and
    /// [`CACHED_LEASES_MAX`].
    pub fn evict_expired_open_leases(&mut self, now: Instant) {
        let dropped = self.open_leases.cached_leases.rotate_if_due(
            now,
            CACHED_LEASES_MAX,
            CACHED_LEASE_AGE_MAX,
        );
        dropped.into_iter().for_each(|inode| self.release_open_lease(inode));
    }

    /// Handles the leader's recall of open leases (the leader's in-memory record of an open for
    /// reading), each given by inode and lease number. If a file isn't open, its lease is queued to
    /// be given back.
    pub fn handle_open_lease_recall(&mut self, recalled_leases: &[(InodeId, u64)]) {
        for &(inode, number) in recalled_leases {
            self.retain_open_lease(inode, number);
            // The leader recalls these leases mostly for unlinked files, but not only (R143). So
            // the cache may still hold a reference to the lease. Drop that reference, or the lease
            // would never be given back.
            self.drop_cached_open_lease(inode);
            self.release_open_lease(inode);
        }
    }

    /// Records that this client's open files no longer use any lease from an earlier leader: all
    /// their leases from one metadata shard were granted in `cache_epoch`. The epoch's value
    /// identifies the shard.
    pub fn mark_all_open_leases_in_epoch(&mut self, cache_epoch: u64) {
        self.open_leases
            .sole_lease_epoch_by_shard
            .insert(issuing_shard_of(cache_epoch), cache_epoch);
    }

    /// Returns whether this client's open files are known to use no lease from before
    /// `cache_epoch`, at the metadata shard that issued this epoch. See
    /// [`Self::mark_all_open_leases_in_epoch`].
    pub fn are_all_open_leases_in_epoch(&self, cache_epoch: u64) -> bool {
        self.open_leases.sole_lease_epoch_by_shard.get(&issuing_shard_of(cache_epoch))
            == Some(&cache_epoch)
    }

    /// Handles a watch call (the long poll that renews the cache lease) that got no reply. Queues
    /// the leases again that the call was to give back, so that the next watch call carries them.
    pub fn requeue_returned_open_leases(&mut self, watch: &WatchRequest) {
        self.open_leases.leases_to_return.extend_from_slice(&watch.returned_open_leases);
    }
}

impl OpenLeases {
    /// Adds the leases that the client wants to give back to `shard` to `watch`, the next long poll
    /// to that metadata shard. Removes those leases from the queue.
    pub(super) fn add_returned_leases_to_watch(&mut self, shard: u8, watch: &mut WatchRequest) {
        let own =
            self.leases_to_return.extract_if(.., |(_, number)| issuing_shard_of(*number) == shard);
        watch.returned_open_leases = own.take(RETURNED_LEASES_PER_WATCH_MAX).collect();
        watch.cache_epoch_of_open_leases =
            self.sole_lease_epoch_by_shard.get(&shard).copied().unwrap_or(0);
    }
}
