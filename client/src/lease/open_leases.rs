//! The open leases in a client's [`LeasedMetadataCache`] (docs/change/PROTOCOL.md, R59).
//!
//! The client counts the *uses* of each open lease. Each open of the file is one use. One more use
//! is the *cached open lease*: the cache keeps the grant beside the file's attributes, so that the
//! next open needs no request. The open lease is returned when its last use ends.

use super::{LeasedMetadataCache, RequestStart, TwoGenerationCache};
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{InodeId, SignedGrant};
use ebb_metaplane_protocol::attr::Attr;
use ebb_metaplane_protocol::lease::{
    CacheLease, RETURNED_LEASES_PER_WATCH_MAX, WatchRequest, issuing_shard_of,
};
use ebb_metaplane_protocol::query::{DirEntry, FileWithOpenLease};
use std::time::{Duration, Instant};

/// Maximum number of cached open leases. A file with inline data counts once more for each KiB of
/// that data. The leader allows a session twice as many open leases in all.
const CACHED_LEASES_MAX: usize = 32_768;
/// Maximum age of a cached open lease.
const CACHED_LEASE_AGE_MAX: Duration = Duration::from_secs(60);

pub(super) struct CachedOpenLease {
    grant: SignedGrant,
    lease: CacheLease,
    /// When the leader last compared the file with its object in S3.
    revalidated_at: Instant,
    /// The time of the last open. `None`: the file was only prefetched.
    pub(super) last_opened_at: Option<Instant>,
}

/// A file that was opened under an open lease. The open counts as one use of the lease, which must
/// be ended with [`LeasedMetadataCache::release_open_lease`].
#[derive(Debug)]
pub struct FileOpenedUnderLease {
    /// The file's attributes and grant.
    pub attr_and_grant: FileWithOpenLease,
    /// The epoch and number under which the leader granted the open lease.
    pub lease: CacheLease,
    /// Marks the time of the open, so that [`LeasedMetadataCache::is_open_lease_valid`] can detect a later recall.
    pub request_start: RequestStart,
}

/// A client's open leases, and the leases that it has stopped using but not yet reported to the
/// leader.
#[derive(Default)]
pub(super) struct OpenLeases {
    /// For each file: the number of uses of its open lease, and the highest lease number that was
    /// granted for it. If two metadata shards have granted a lease on the file, only one shard is
    /// told of the return; the other has to recall its lease.
    usage_by_inode: HashMap<InodeId, (usize, u64)>,
    pub(super) cached_leases: TwoGenerationCache<CachedOpenLease>,
    /// The open leases (inode and lease number) whose return the next watch call reports. The list
    /// is bounded, because the leader grants no more open leases while it has too many on record.
    leases_to_return: Vec<(InodeId, u64)>,
    /// For each metadata shard: the leader epoch to which all open leases in use are known to
    /// belong ([`LeasedMetadataCache::mark_all_open_leases_in_epoch`]).
    sole_lease_epoch_by_shard: HashMap<u8, u64>,
    #[cfg(test)]
    pub(super) uses_replies_from_before_a_return: bool,
}

impl LeasedMetadataCache {
    /// Counts one more use of the inode's open lease, which has the lease number `number`.
    pub fn retain_open_lease(&mut self, inode: InodeId, lease_number: u64) {
        let (uses, latest) = self.open_leases.usage_by_inode.entry(inode).or_default();
        (*uses, *latest) = (*uses + 1, lease_number.max(*latest));
    }

    /// Ends one use of the inode's open lease, because the file was closed or has got a handle.
    /// After the last use, the lease is returned.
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
        // The return also ends open leases with lower numbers, whose replies may still be in
        // flight. Those replies must not be cached.
        self.record_invalidation(inode);
    }

    /// Whether an open lease may be used: the present leader has granted it, and the file was
    /// neither recalled nor returned since the request.
    pub fn is_open_lease_valid(
        &self,
        request_start: RequestStart,
        lease: CacheLease,
        inode: InodeId,
    ) -> bool {
        self.can_cache_reply(request_start, lease, inode)
    }

    /// Caches the open lease on a file from a reply. Returns `false` if the lease may not be used;
    /// it is then given back.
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

    /// Whether a file has a cached open lease that an open may use. The file must have been
    /// compared with its object within `age_max`.
    pub(super) fn has_cached_lease(&self, inode: InodeId, now: Instant, age_max: Duration) -> bool {
        let is_good = |(cached, attr): (&CachedOpenLease, &Attr)| {
            // Other S3 tools can't change a file in a job, so such a file needs no recent
            // comparison with the bucket.
            attr.is_in_job_dir || now.saturating_duration_since(cached.revalidated_at) < age_max
        };
        self.open_leases
            .cached_leases
            .get(inode)
            .zip(self.unexpired_attr(inode, now))
            .is_some_and(is_good)
    }

    /// Opens a file under its cached open lease. `None`: the open needs a request.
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

    /// Counts as an open and a close of a file under its cached open lease. Returns the file's
    /// attributes.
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
    /// [`Self::open_cached`], this checks no ages, so it also works after a slow request.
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

    /// Records that the leader has compared the files of a listing with their S3 objects at the
    /// time `at`. That prolongs the use of their cached open leases.
    pub(super) fn mark_files_revalidated(&mut self, entries: &[DirEntry], at: Instant) {
        // Files with several hard links are skipped: their S3 object may be in another directory,
        // which the listing has not compared.
        for attr in entries.iter().map(|entry| &entry.attr).filter(|attr| attr.nlink == 1) {
            if let Some(cached) = self.open_leases.cached_leases.get_mut(attr.inode) {
                cached.revalidated_at = cached.revalidated_at.max(at);
            }
        }
    }

    /// Drops the cached open lease of a file.
    pub fn drop_cached_open_lease(&mut self, inode: InodeId) {
        if self.open_leases.cached_leases.remove(inode).is_some() {
            self.release_open_lease(inode);
        }
    }

    /// Drops cached open leases that are too old, or beyond the limit.
    pub fn evict_expired_open_leases(&mut self, now: Instant) {
        let dropped = self.open_leases.cached_leases.rotate_if_due(
            now,
            CACHED_LEASES_MAX,
            CACHED_LEASE_AGE_MAX,
        );
        dropped.into_iter().for_each(|inode| self.release_open_lease(inode));
    }

    /// Handles the leader's recall of open leases, each given by inode and lease number. The leases
    /// on files that aren't open are returned.
    pub fn handle_open_lease_recall(&mut self, recalled_leases: &[(InodeId, u64)]) {
        for &(inode, number) in recalled_leases {
            self.retain_open_lease(inode, number);
            // A recall doesn't always mean that the file was unlinked (R143), so a cached open
            // lease may still exist. It is dropped, or the lease would never be returned.
            self.drop_cached_open_lease(inode);
            self.release_open_lease(inode);
        }
    }

    /// Records that all open leases in use from one metadata shard belong to its leader epoch
    /// `epoch`: none of an earlier leader is left.
    pub fn mark_all_open_leases_in_epoch(&mut self, cache_epoch: u64) {
        self.open_leases
            .sole_lease_epoch_by_shard
            .insert(issuing_shard_of(cache_epoch), cache_epoch);
    }

    /// Whether all open leases in use from the metadata shard of `epoch` are known to belong to
    /// that epoch ([`Self::settled`]).
    pub fn are_all_open_leases_in_epoch(&self, cache_epoch: u64) -> bool {
        self.open_leases.sole_lease_epoch_by_shard.get(&issuing_shard_of(cache_epoch))
            == Some(&cache_epoch)
    }

    /// Takes back the lease returns of a watch call that got no reply, so that the next watch call
    /// reports them.
    pub fn requeue_returned_open_leases(&mut self, watch: &WatchRequest) {
        self.open_leases.leases_to_return.extend_from_slice(&watch.returned_open_leases);
    }
}

impl OpenLeases {
    /// Moves the unreported returns of open leases for a metadata shard into the watch call that is
    /// about to be sent there.
    pub(super) fn add_returned_leases_to_watch(&mut self, shard: u8, watch: &mut WatchRequest) {
        let own =
            self.leases_to_return.extract_if(.., |(_, number)| issuing_shard_of(*number) == shard);
        watch.returned_open_leases = own.take(RETURNED_LEASES_PER_WATCH_MAX).collect();
        watch.cache_epoch_of_open_leases =
            self.sole_lease_epoch_by_shard.get(&shard).copied().unwrap_or(0);
    }
}
