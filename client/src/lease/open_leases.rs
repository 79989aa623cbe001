//! The part of a client's [`Cache`] that has lent files (docs/PROTOCOL.md, R59).
//!
//! A loan has *uses*: the opens under it, and its *offer*. An offer is the grant that the cache
//! keeps beside the file's attributes, so that the next open needs no request. The loan is returned
//! with its last use.

use super::{Cache, Recent, Ticket};
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{InodeId, SignedGrant};
use ebb_metaplane_protocol::attr::Attr;
use ebb_metaplane_protocol::lease::{Lease, RETURNED_MAX, Watch, shard_of};
use ebb_metaplane_protocol::query::{DirEntry, LentFile};
use std::time::{Duration, Instant};

/// Maximum number of offers; one with a body counts once more for each KiB. A session may have
/// twice as many loans.
const OFFERS_MAX: usize = 32_768;
/// How long an offer stays at most.
const OFFER_AGE_MAX: Duration = Duration::from_secs(60);

pub(super) struct Offer {
    grant: SignedGrant,
    lease: Lease,
    /// When the leader last compared the file with its object.
    compared: Instant,
    /// The last open. `None`: the file was fetched ahead.
    pub(super) opened: Option<Instant>,
}

/// A use of a loan, for an open. It must be ended with [`Cache::end_loan`].
#[derive(Debug)]
pub struct Borrowed {
    /// The file's attributes and grant.
    pub file: LentFile,
    /// The lease whose number the loan has.
    pub lease: Lease,
    /// For [`Cache::may_borrow`].
    pub ticket: Ticket,
}

/// Loans of a client, and returns that it has not reported yet.
#[derive(Default)]
pub(super) struct Loans {
    /// For each file: the number of uses, and the highest number that it was lent under. If two
    /// metadata shards have lent a file, one of them gets it back only after its recall.
    files: HashMap<InodeId, (usize, u64)>,
    pub(super) offers: Recent<Offer>,
    /// Never more than the leader has noted, and it lends no more while there are many.
    returned: Vec<(InodeId, u64)>,
    /// By metadata shard.
    settled: HashMap<u8, u64>,
    #[cfg(test)]
    pub(super) uses_replies_from_before_a_return: bool,
}

impl Cache {
    /// Begins a use of a loan with this number.
    pub fn begin_loan(&mut self, inode: InodeId, number: u64) {
        let (uses, latest) = self.loans.files.entry(inode).or_default();
        (*uses, *latest) = (*uses + 1, number.max(*latest));
    }

    /// Ends a use: the file was closed, or has a handle in the log.
    pub fn end_loan(&mut self, inode: InodeId) {
        let Some((uses, number)) = self.loans.files.get_mut(&inode) else { return };
        *uses -= 1;
        if *uses > 0 {
            return;
        }
        self.loans.returned.push((inode, *number));
        self.loans.files.remove(&inode);
        #[cfg(test)]
        if self.loans.uses_replies_from_before_a_return {
            return;
        }
        // The return also ends loans with lower numbers, whose replies may be on their way.
        self.note_drop(inode);
    }

    /// Whether a lent file may be used: the present leader has noted the loan, and the file was
    /// neither recalled nor returned since the request.
    pub fn may_borrow(&self, ticket: Ticket, lease: Lease, inode: InodeId) -> bool {
        self.may_keep(ticket, lease, inode)
    }

    /// Takes a file from a reply, and offers it. `false`: the loan may not be used, and is
    /// returned.
    pub fn store_lent(&mut self, ticket: Ticket, lease: Lease, file: &LentFile) -> bool {
        let inode = file.attr.inode;
        self.begin_loan(inode, lease.number);
        if !self.may_borrow(ticket, lease, inode) {
            self.end_loan(inode);
            return false;
        }
        self.store(ticket, lease, &file.attr);
        self.expire(ticket.at());
        let offer = Offer { grant: file.grant.clone(), lease, compared: ticket.at(), opened: None };
        if self.loans.offers.insert(inode, offer, 1 + file.grant.bytes.len() / 1_024).is_some() {
            self.end_loan(inode);
        }
        true
    }

    /// Whether a file has an offer that an open may use. `age_max`: the greatest age of the file's
    /// last comparison with its object.
    pub(super) fn is_offered(&self, inode: InodeId, now: Instant, age_max: Duration) -> bool {
        let is_good = |(offer, attr): (&Offer, &Attr)| {
            // Other tools can't change the file of a job.
            attr.in_job || now.saturating_duration_since(offer.compared) < age_max
        };
        self.loans.offers.get(inode).zip(self.good_attr(inode, now)).is_some_and(is_good)
    }

    /// Opens a file under its offer. `None`: the open needs a request.
    pub fn borrow(&mut self, inode: InodeId, now: Instant, age_max: Duration) -> Option<Borrowed> {
        if !self.is_offered(inode, now, age_max) {
            return None;
        }
        let attr = self.good_attr(inode, now)?.clone();
        let grant = self.loans.offers.get(inode)?.grant.clone();
        self.borrow_fetched(LentFile { attr, grant }, now)
    }

    /// Opens a file under its offer, and closes it. Returns its attributes.
    pub fn glance(&mut self, inode: InodeId, now: Instant, age_max: Duration) -> Option<&Attr> {
        if !self.is_offered(inode, now, age_max) {
            return None;
        }
        self.opens(inode, now);
        self.loans.offers.get_mut(inode)?.opened = Some(now);
        self.good_attr(inode, now)
    }

    /// Opens a file right after [`Self::store_lent`] has taken it, however long the request took.
    pub fn borrow_fetched(&mut self, file: LentFile, now: Instant) -> Option<Borrowed> {
        let offer = self.loans.offers.get_mut(file.attr.inode)?;
        offer.opened = Some(now);
        let lease = offer.lease;
        self.begin_loan(file.attr.inode, lease.number);
        Some(Borrowed { file, lease, ticket: self.asks(now) })
    }

    /// Notes that a listing has compared these files with their objects.
    pub(super) fn compared(&mut self, entries: &[DirEntry], at: Instant) {
        // The object of a file with several names may be in another directory.
        for attr in entries.iter().map(|entry| &entry.attr).filter(|attr| attr.nlink == 1) {
            if let Some(offer) = self.loans.offers.get_mut(attr.inode) {
                offer.compared = offer.compared.max(at);
            }
        }
    }

    /// Drops the offer of a file.
    pub fn withdraw(&mut self, inode: InodeId) {
        if self.loans.offers.remove(inode).is_some() {
            self.end_loan(inode);
        }
    }

    /// Drops old offers, and those beyond the limit.
    pub fn expire(&mut self, now: Instant) {
        let dropped = self.loans.offers.trim(now, OFFERS_MAX, OFFER_AGE_MAX);
        dropped.into_iter().for_each(|inode| self.end_loan(inode));
    }

    /// Takes recalls of the leader, with the numbers of the loans. Files that aren't in use are
    /// returned.
    pub fn wanted(&mut self, files: &[(InodeId, u64)]) {
        for &(inode, number) in files {
            self.begin_loan(inode, number);
            // The file may still have its name, and so an offer (R143).
            self.withdraw(inode);
            self.end_loan(inode);
        }
    }

    /// Notes that no loan of another epoch of this epoch's metadata shard is still in use.
    pub fn settled(&mut self, epoch: u64) {
        self.loans.settled.insert(shard_of(epoch), epoch);
    }

    /// Whether this was noted before.
    pub fn is_settled(&self, epoch: u64) -> bool {
        self.loans.settled.get(&shard_of(epoch)) == Some(&epoch)
    }

    /// Takes the returns back: the call got no reply.
    pub fn not_sent(&mut self, watch: &Watch) {
        self.loans.returned.extend_from_slice(&watch.returned);
    }
}

impl Loans {
    /// Adds the returns to a call that is about to be sent to a metadata shard.
    pub(super) fn add_returns(&mut self, shard: u8, watch: &mut Watch) {
        let own = self.returned.extract_if(.., |(_, number)| shard_of(*number) == shard);
        watch.returned = own.take(RETURNED_MAX).collect();
        watch.settled = self.settled.get(&shard).copied().unwrap_or(0);
    }
}
