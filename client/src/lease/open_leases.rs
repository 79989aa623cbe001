//! The open leases in a client's [`Cache`] (docs/change/PROTOCOL.md, R59).
//!
//! The client counts the *uses* of each open lease. Each open of the file is one use. One more use
//! is the *cached open lease*: the cache keeps the grant beside the file's attributes, so that the
//! next open needs no request. The open lease is returned when its last use ends.

use super::{Cache, Recent, Ticket};
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{InodeId, SignedGrant};
use ebb_metaplane_protocol::attr::Attr;
use ebb_metaplane_protocol::lease::{Lease, RETURNED_LEASES_MAX, Watch, shard_of};
use ebb_metaplane_protocol::query::{DirEntry, LeasedFile};
use std::time::{Duration, Instant};

/// Maximum number of cached open leases. A file with inline data counts once more for each KiB of
/// that data. The leader allows a session twice as many open leases in all.
const CACHED_LEASES_MAX: usize = 32_768;
/// Maximum age of a cached open lease.
const CACHED_LEASE_AGE_MAX: Duration = Duration::from_secs(60);

pub(super) struct CachedOpenLease {
    grant: SignedGrant,
    lease: Lease,
    /// When the leader last compared the file with its object in S3.
    compared: Instant,
    /// The time of the last open. `None`: the file was only prefetched.
    pub(super) opened: Option<Instant>,
}

/// A file that was opened under an open lease. The open counts as one use of the lease, which must
/// be ended with [`Cache::end_lease_use`].
#[derive(Debug)]
pub struct LeasedOpen {
    /// The file's attributes and grant.
    pub file: LeasedFile,
    /// The epoch and number under which the leader granted the open lease.
    pub lease: Lease,
    /// Marks the time of the open, so that [`Cache::may_use_open_lease`] can detect a later recall.
    pub ticket: Ticket,
}

/// A client's open leases, and the leases that it has stopped using but not yet reported to the
/// leader.
#[derive(Default)]
pub(super) struct OpenLeases {
    /// For each file: the number of uses of its open lease, and the highest lease number that was
    /// granted for it. If two metadata shards have granted a lease on the file, only one shard is
    /// told of the return; the other has to recall its lease.
    files: HashMap<InodeId, (usize, u64)>,
    pub(super) cached: Recent<CachedOpenLease>,
    /// The open leases (inode and lease number) whose return the next watch call reports. The list
    /// is bounded, because the leader grants no more open leases while it has too many on record.
    returned: Vec<(InodeId, u64)>,
    /// For each metadata shard: the leader epoch to which all open leases in use are known to
    /// belong ([`Cache::settled`]).
    settled: HashMap<u8, u64>,
    #[cfg(test)]
    pub(super) uses_replies_from_before_a_return: bool,
}

impl Cache {
    /// Counts one more use of the inode's open lease, which has the lease number `number`.
    pub fn begin_lease_use(&mut self, inode: InodeId, number: u64) {
        let (uses, latest) = self.open_leases.files.entry(inode).or_default();
        (*uses, *latest) = (*uses + 1, number.max(*latest));
    }

    /// Ends one use of the inode's open lease, because the file was closed or has got a handle.
    /// After the last use, the lease is returned.
    pub fn end_lease_use(&mut self, inode: InodeId) {
        let Some((uses, number)) = self.open_leases.files.get_mut(&inode) else { return };
        *uses -= 1;
        if *uses > 0 {
            return;
        }
        self.open_leases.returned.push((inode, *number));
        self.open_leases.files.remove(&inode);
        #[cfg(test)]
        if self.open_leases.uses_replies_from_before_a_return {
            return;
        }
        // The return also ends open leases with lower numbers, whose replies may still be in
        // flight. Those replies must not be cached.
        self.note_drop(inode);
    }

    /// Whether an open lease may be used: the present leader has granted it, and the file was
    /// neither recalled nor returned since the request.
    pub fn may_use_open_lease(&self, ticket: Ticket, lease: Lease, inode: InodeId) -> bool {
        self.may_cache_reply(ticket, lease, inode)
    }

    /// Caches the open lease on a file from a reply. Returns `false` if the lease may not be used;
    /// it is then given back.
    pub fn store_leased_file(&mut self, ticket: Ticket, lease: Lease, file: &LeasedFile) -> bool {
        let inode = file.attr.inode;
        self.begin_lease_use(inode, lease.number);
        if !self.may_use_open_lease(ticket, lease, inode) {
            self.end_lease_use(inode);
            return false;
        }
        self.store(ticket, lease, &file.attr);
        self.expire(ticket.at());
        let cached = CachedOpenLease {
            grant: file.grant.clone(),
            lease,
            compared: ticket.at(),
            opened: None,
        };
        if self
            .open_leases
            .cached
            .insert(inode, cached, 1 + file.grant.bytes.len() / 1_024)
            .is_some()
        {
            self.end_lease_use(inode);
        }
        true
    }

    /// Whether a file has a cached open lease that an open may use. The file must have been
    /// compared with its object within `age_max`.
    pub(super) fn has_cached_lease(&self, inode: InodeId, now: Instant, age_max: Duration) -> bool {
        let is_good = |(cached, attr): (&CachedOpenLease, &Attr)| {
            // Other S3 tools can't change a file in a job, so such a file needs no recent
            // comparison with the bucket.
            attr.in_job || now.saturating_duration_since(cached.compared) < age_max
        };
        self.open_leases.cached.get(inode).zip(self.good_attr(inode, now)).is_some_and(is_good)
    }

    /// Opens a file under its cached open lease. `None`: the open needs a request.
    pub fn open_cached(
        &mut self,
        inode: InodeId,
        now: Instant,
        age_max: Duration,
    ) -> Option<LeasedOpen> {
        if !self.has_cached_lease(inode, now, age_max) {
            return None;
        }
        let attr = self.good_attr(inode, now)?.clone();
        let grant = self.open_leases.cached.get(inode)?.grant.clone();
        self.open_fetched(LeasedFile { attr, grant }, now)
    }

    /// Counts as an open and a close of a file under its cached open lease. Returns the file's
    /// attributes.
    pub fn open_and_close(
        &mut self,
        inode: InodeId,
        now: Instant,
        age_max: Duration,
    ) -> Option<&Attr> {
        if !self.has_cached_lease(inode, now, age_max) {
            return None;
        }
        self.opens(inode, now);
        self.open_leases.cached.get_mut(inode)?.opened = Some(now);
        self.good_attr(inode, now)
    }

    /// Opens a file under the lease that [`Self::store_leased_file`] has just cached. Unlike
    /// [`Self::open_cached`], this checks no ages, so it also works after a slow request.
    pub fn open_fetched(&mut self, file: LeasedFile, now: Instant) -> Option<LeasedOpen> {
        let cached = self.open_leases.cached.get_mut(file.attr.inode)?;
        cached.opened = Some(now);
        let lease = cached.lease;
        self.begin_lease_use(file.attr.inode, lease.number);
        Some(LeasedOpen { file, lease, ticket: self.asks(now) })
    }

    /// Records that the leader has compared the files of a listing with their S3 objects at the
    /// time `at`. That prolongs the use of their cached open leases.
    pub(super) fn compared(&mut self, entries: &[DirEntry], at: Instant) {
        // Files with several hard links are skipped: their S3 object may be in another directory,
        // which the listing has not compared.
        for attr in entries.iter().map(|entry| &entry.attr).filter(|attr| attr.nlink == 1) {
            if let Some(cached) = self.open_leases.cached.get_mut(attr.inode) {
                cached.compared = cached.compared.max(at);
            }
        }
    }

    /// Drops the cached open lease of a file.
    pub fn withdraw(&mut self, inode: InodeId) {
        if self.open_leases.cached.remove(inode).is_some() {
            self.end_lease_use(inode);
        }
    }

    /// Drops cached open leases that are too old, or beyond the limit.
    pub fn expire(&mut self, now: Instant) {
        let dropped = self.open_leases.cached.trim(now, CACHED_LEASES_MAX, CACHED_LEASE_AGE_MAX);
        dropped.into_iter().for_each(|inode| self.end_lease_use(inode));
    }

    /// Handles the leader's recall of open leases, each given by inode and lease number. The leases
    /// on files that aren't open are returned.
    pub fn wanted(&mut self, files: &[(InodeId, u64)]) {
        for &(inode, number) in files {
            self.begin_lease_use(inode, number);
            // A recall doesn't always mean that the file was unlinked (R143), so a cached open
            // lease may still exist. It is dropped, or the lease would never be returned.
            self.withdraw(inode);
            self.end_lease_use(inode);
        }
    }

    /// Records that all open leases in use from one metadata shard belong to its leader epoch
    /// `epoch`: none of an earlier leader is left.
    pub fn settled(&mut self, epoch: u64) {
        self.open_leases.settled.insert(shard_of(epoch), epoch);
    }

    /// Whether all open leases in use from the metadata shard of `epoch` are known to belong to
    /// that epoch ([`Self::settled`]).
    pub fn is_settled(&self, epoch: u64) -> bool {
        self.open_leases.settled.get(&shard_of(epoch)) == Some(&epoch)
    }

    /// Takes back the lease returns of a watch call that got no reply, so that the next watch call
    /// reports them.
    pub fn not_sent(&mut self, watch: &Watch) {
        self.open_leases.returned.extend_from_slice(&watch.returned_open_leases);
    }
}

impl OpenLeases {
    /// Moves the unreported returns of open leases for a metadata shard into the watch call that is
    /// about to be sent there.
    pub(super) fn add_returns(&mut self, shard: u8, watch: &mut Watch) {
        let own = self.returned.extract_if(.., |(_, number)| shard_of(*number) == shard);
        watch.returned_open_leases = own.take(RETURNED_LEASES_MAX).collect();
        watch.open_leases_epoch = self.settled.get(&shard).copied().unwrap_or(0);
    }
}
