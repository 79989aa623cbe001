//! What the client tells the leader with a change of its own, so that the leader needn't recall
//! anything from it (docs/change/PROTOCOL.md, R84). In a request, these are pairs of numbers.

use ebb_dataplane_protocol::InodeId;

/// The lease on an inode of which the client no longer caches anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DroppedLease {
    /// The inode.
    pub inode: InodeId,
    /// The serial number of the lease. A lease with a later number stays (R54).
    pub lease_number: u64,
}

/// Tells the leader not to recall an inode from this client, which doesn't cache the inode while it
/// changes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecallExemption {
    /// The inode.
    pub inode: InodeId,
    /// The number by which one shard knows this client's cache. It changes when the cache is reset,
    /// and that ends the exemption.
    pub cache_epoch: u64,
}

/// The client's latest lease on an inode, after a part of the inode was dropped from the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidatedLease {
    /// The serial number of the lease.
    pub lease_number: u64,
    /// Whether other entries of the directory stay cached under this lease.
    pub is_still_used: bool,
}

impl InvalidatedLease {
    pub(crate) fn unused(lease_number: u64) -> Self {
        Self { lease_number, is_still_used: false }
    }

    /// Returns this lease on `inode`, if the client can give it back.
    pub fn dropped(self, inode: InodeId) -> Option<DroppedLease> {
        (!self.is_still_used).then_some(DroppedLease { inode, lease_number: self.lease_number })
    }
}

impl DroppedLease {
    /// The form that it has in a request.
    pub fn to_wire(self) -> (InodeId, u64) {
        (self.inode, self.lease_number)
    }
}

impl RecallExemption {
    /// The form that it has in a request.
    pub fn to_wire(self) -> (InodeId, u64) {
        (self.inode, self.cache_epoch)
    }
}
