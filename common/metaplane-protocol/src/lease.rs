//! Leases on the inodes in clients' caches (docs/change/PROTOCOL.md, R52 to R55): the messages and
//! the times on which clients and the leader agree.
//!
//! A client answers from its cache (`client/src/lease`) without a request, and never with old data.
//! The leader (`metaplane/voter/src/leases`) notes the data that each client got, and recalls it
//! when a command changes it. No reply shows the change before every client has removed the old
//! data, or can't use it any longer: a client's cache expires [`LEASE`] after its last answered
//! [`Watch`] call. After Gray and Cheriton, "Leases: an efficient fault-tolerant mechanism for
//! distributed file cache consistency" (1989), with the callbacks of AFS: leases are per client,
//! callbacks per inode.

use crate::attr::Attr;
use ebb_dataplane_protocol::InodeId;
use rkyv::{Archive, Deserialize, Serialize};
use std::time::Duration;

/// How long a cache is valid after the client's last call. Others wait at most this long, once, for
/// a client that went away. A new leader waits as long before it serves.
pub const LEASE: Duration = Duration::from_millis(1_000);
/// How much a client's clock may fall behind the leader's within a lease.
pub const DRIFT: Duration = Duration::from_millis(50);
/// How long a leader delays its reply to a [`Watch`] call while it has nothing to report.
pub const HOLD: Duration = Duration::from_millis(300);
/// The longest time for which a client's kernel may use names and attributes that the client has
/// given up (R171). Changes of other clients wait for the end of this grace period.
pub const GRACE_MAX: Duration = Duration::from_millis(60);
/// Maximum number of recalls in one reply.
pub const RECALLS_MAX: usize = 1_000;

/// Maximum number of open leases of one session.
pub const OPEN_LEASES_PER_SESSION_MAX: usize = 65_536;
/// Maximum number of files that one [`Watch`] call returns.
pub const RETURNED_MAX: usize = 8_192;

/// The upper bits of epochs and lease numbers name the metadata shard that made them, because a
/// client's cache has data from several.
pub const SHARD_SHIFT: u32 = 56;
/// The next bits are the term of the shard's leader, as far as it fits, so that successive leaders
/// use different numbers.
pub const TERM_SHIFT: u32 = 32;

/// The metadata shard that made an epoch, or the number of a lease.
pub fn shard_of(number: u64) -> u8 {
    number.to_be_bytes()[0]
}

/// Maximum number of inodes that one operation lists as dropped, or as exempt from recall.
pub const DROPPED_MAX: usize = crate::batch::CHANGES_MAX;

/// Permission to keep the contents of a reply in a cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Lease {
    /// Epoch of the client's cache. If the client has another epoch by now, the lease is void.
    pub epoch: u64,
    /// Later leases have higher numbers.
    pub number: u64,
}

/// What the reply to an operation adds for the client's cache.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Changed {
    /// The lease on all of it.
    pub lease: Lease,
    /// Attributes of the directories in which the operation changed names, and of the inode that it
    /// changed.
    pub attrs: Vec<Attr>,
    /// The inode of the name that the operation added.
    pub entry: Option<Attr>,
}

/// A call that a client repeats all the time: reports what it removed from its cache, waits for
/// more to remove, and extends the lease.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Watch {
    /// Epoch of the previous reply; 0: the cache is empty.
    pub epoch: u64,
    /// Counts the session's calls from 1, so that the leader recognises late ones. 0: no cache.
    pub call: u64,
    /// Number of the last recall that the client has carried out.
    pub forgotten: u64,
    /// How long the client's kernel may still use names in the recalled directories; ms, at most
    /// [`GRACE_MAX`]. Must be 0 in a call without an epoch.
    pub grace_ms: u32,
    /// Files whose open leases are returned, up to and including the given number; at
    /// most [`RETURNED_MAX`].
    pub returned: Vec<(InodeId, u64)>,
    /// All open leases that are still in use were granted in this epoch. 0: not known.
    pub settled: u64,
}

/// The answer to [`Watch`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct WatchReply {
    /// Epoch of the client's cache. If it is new to the client, the whole cache is void.
    pub epoch: u64,
    /// How long the cache is valid, counted from when the client sent the call; ms.
    pub lease_ms: u32,
    /// Inodes to remove from the cache, with the names in them.
    pub recalled: Vec<InodeId>,
    /// Number of the last of these recalls. The next call reports it as `forgotten`.
    pub through: u64,
    /// Recalled open leases: the files to return, each with the number of its lease.
    pub wanted: Vec<(InodeId, u64)>,
    /// Delegations (docs/change/PROTOCOL.md, R49) that the session has to return, or
    /// [`crate::batch::ALL`].
    pub names: Vec<InodeId>,
}
