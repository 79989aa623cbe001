//! Leases on the inodes in clients' caches (docs/change/PROTOCOL.md, R52 to R55): the messages and
//! the times on which clients and the leader agree.
//!
//! A client answers from its cache (`client/src/lease`) without a request, and never with old data.
//! The leader (`metaplane/voter/src/leases`) notes the data that each client got, and recalls it
//! when a command changes it. No reply shows the change before every client has removed the old
//! data, or can't use it any longer: a client's cache expires [`CACHE_LEASE_DURATION`] after its
//! last answered [`WatchRequest`] call. After Gray and Cheriton, "Leases: an efficient fault-tolerant
//! mechanism for distributed file cache consistency" (1989), with the callbacks of AFS: leases are
//! per client, callbacks per inode.

use crate::attr::Attr;
use ebb_dataplane_protocol::InodeId;
use rkyv::{Archive, Deserialize, Serialize};
use std::time::Duration;

/// How long a client's cache is valid after the client's last [`WatchRequest`] call. If a client
/// disappears, other clients wait at most this long, once. A new leader waits equally long before
/// it serves.
pub const CACHE_LEASE_DURATION: Duration = Duration::from_millis(1_000);
/// How much a client's clock may fall behind the leader's within a lease.
pub const CLOCK_DRIFT_MAX: Duration = Duration::from_millis(50);
/// How long a leader delays its reply to a [`WatchRequest`] call while it has nothing to report.
pub const WATCH_REPLY_DELAY_MAX: Duration = Duration::from_millis(300);
/// The longest time for which a client's kernel may use names and attributes that the client has
/// given up (R171). Changes of other clients wait for the end of this grace period.
pub const KERNEL_CACHE_GRACE_PERIOD_MAX: Duration = Duration::from_millis(60);
/// Maximum number of recalled inodes in one reply to a [`WatchRequest`] call.
pub const RECALLS_PER_REPLY_MAX: usize = 1_000;

/// Maximum number of open leases of one session.
pub const OPEN_LEASES_PER_SESSION_MAX: usize = 65_536;
/// Maximum number of open leases that a client returns in one [`WatchRequest`] call.
pub const RETURNED_LEASES_PER_WATCH_MAX: usize = 8_192;

/// The bit position of the metadata shard's number within cache epochs and lease numbers. A client
/// needs that number because its cache has data from several shards.
pub const LEASE_NUMBER_SHARD_SHIFT: u32 = 56;
/// The bit position of the leader's Raft term within cache epochs and lease numbers. The term makes
/// successive leaders use different numbers.
pub const LEASE_NUMBER_RAFT_TERM_SHIFT: u32 = 32;

/// Returns the metadata shard that issued a cache epoch or a lease number.
pub fn issuing_shard_of(number: u64) -> u8 {
    number.to_be_bytes()[0]
}

/// Maximum number of inodes in each of the lists `dropped` and `kept` of a
/// [`crate::Request::Mutate`].
pub const DROPPED_INODES_PER_MUTATION_MAX: usize = crate::batch::CHANGES_PER_BATCH_MAX;

/// Permission to keep the contents of a reply in a cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct CacheLease {
    /// Epoch of the client's cache. If the client has another epoch by now, the lease is void.
    pub cache_epoch: u64,
    /// The lease's number. Later leases have higher numbers.
    pub lease_number: u64,
}

/// The data that comes with an operation's reply so that the client can update its cache.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct CacheUpdate {
    /// The lease under which the client may cache `attrs` and `new_entry_attr`.
    pub lease: CacheLease,
    /// Attributes of the directories in which the operation changed names, and of the inode that it
    /// changed.
    pub attrs: Vec<Attr>,
    /// The attributes of the inode whose directory entry the operation added, if any.
    pub new_entry_attr: Option<Attr>,
}

/// A long poll that each client repeats continuously. It reports the recalls that the client has
/// carried out, waits for new recalls, and renews the lease of the client's cache.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct WatchRequest {
    /// The cache epoch from the previous reply; 0: the cache is empty.
    pub cache_epoch: u64,
    /// The number of this call in the session, from 1, by which the leader recognises late calls.
    /// 0: the client has no cache.
    pub watch_call_number: u64,
    /// Number of the last recall that the client has carried out.
    pub completed_recall_number: u64,
    /// How long the client's kernel may still use names in the recalled directories; ms, at most
    /// [`KERNEL_CACHE_GRACE_PERIOD_MAX`]. Must be 0 in a call without an epoch.
    pub kernel_cache_grace_ms: u32,
    /// Files whose open leases are returned, up to and including the given number; at
    /// most [`RETURNED_LEASES_PER_WATCH_MAX`].
    pub returned_open_leases: Vec<(InodeId, u64)>,
    /// The cache epoch in which all open leases that the client still uses were granted. 0: not
    /// known.
    pub cache_epoch_of_open_leases: u64,
}

/// The answer to [`WatchRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct WatchReply {
    /// The current epoch of the client's cache. If the client had another epoch, it must drop its
    /// whole cache.
    pub cache_epoch: u64,
    /// How long the cache is valid, in ms from the moment when the client sent the call.
    pub cache_lease_ms: u32,
    /// Inodes that the client must remove from its cache. For a directory that includes the
    /// entries.
    pub recalled_inodes: Vec<InodeId>,
    /// The number of the last recall in this reply. The client's next call reports it as
    /// [`WatchRequest::completed_recall_number`].
    pub last_recall_number: u64,
    /// Recalled open leases: the files to return, each with the number of its lease.
    pub recalled_open_leases: Vec<(InodeId, u64)>,
    /// The directories whose delegations the session has to return (docs/change/PROTOCOL.md, R49).
    /// [`crate::batch::ALL_DELEGATED_DIRS_WILDCARD`] means all.
    pub recalled_delegations: Vec<InodeId>,
}
