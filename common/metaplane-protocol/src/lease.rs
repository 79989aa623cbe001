//! Leases on the inodes in clients' caches (docs/change/PROTOCOL.md, R52 to R55): the messages, and
//! the time limits on which clients and the leader agree.
//!
//! A client answers from its cache (`client/src/metadata_cache/lease`) without a request, and never
//! with outdated data. The leader (`metaplane/voter/src/leases`) records which inodes each client
//! has cached. When a command changes such an inode, the leader recalls the inode from these
//! clients.
//!
//! No reply shows the change until each of these clients has dropped the inode, or the client's
//! whole cache has expired. A cache expires [`CACHE_LEASE_DURATION`] after the client's last
//! answered [`RecallWatchRequest`]. An idle client lets it expire, and can use it again after it
//! has carried out the recalls of the meantime (R173).
//!
//! The design follows Gray and Cheriton, "Leases: an efficient fault-tolerant mechanism for
//! distributed file cache consistency" (1989), with the callbacks of AFS: leases are per client,
//! callbacks per inode.

use crate::attr::Attr;
use crate::history::ClientLoad;
use ebb_dataplane_protocol::InodeId;
use ebb_dataplane_protocol::codec::Since;
use rkyv::{Archive, Deserialize, Serialize};
use std::time::Duration;

/// How long a client's cache stays valid after the client last renewed its lease with a
/// [`RecallWatchRequest`]. If a client disappears, other clients' changes are delayed once, for at
/// most this long. A new leader also waits this long before it serves, unless there are no
/// sessions.
pub const CACHE_LEASE_DURATION: Duration = Duration::from_millis(1_000);
/// How far a client's clock may fall behind the leader's clock during one [`CACHE_LEASE_DURATION`].
pub const CLOCK_DRIFT_MAX: Duration = Duration::from_millis(50);
/// How long a leader delays its reply to a [`RecallWatchRequest`] call while it has nothing to
/// report.
pub const WATCH_REPLY_DELAY_MAX: Duration = Duration::from_millis(300);
/// A client that hasn't used its cache for this long is idle. See [`RecallWatchRequest::is_idle`].
pub const CLIENT_IDLE_AFTER: Duration = Duration::from_secs(5);
/// Like [`WATCH_REPLY_DELAY_MAX`], for an idle client. A third of a session's timeout.
pub const IDLE_WATCH_REPLY_DELAY_MAX: Duration = Duration::from_secs(10);
/// Maximum number of recalled inodes in one reply to a [`RecallWatchRequest`] call.
pub const RECALLS_PER_REPLY_MAX: usize = 1_000;

/// Maximum number of files on which one session can have an open lease: an open for reading that
/// only the leader's memory records.
pub const OPEN_LEASES_PER_SESSION_MAX: usize = 65_536;
/// Maximum number of open leases (opens for reading that aren't in the Raft log) that a client
/// gives back in one [`RecallWatchRequest`].
pub const OPEN_LEASE_RETURNS_PER_WATCH_MAX: usize = 8_192;

/// The bit position of the issuing metadata shard's index, within a lease number or a
/// [`CacheLease::cache_epoch`]. A client caches data from several shards, and so must know which
/// shard issued each number.
pub const LEASE_NUMBER_SHARD_SHIFT: u32 = 56;
/// The bit position of the leader's Raft term, within a lease number or a
/// [`CacheLease::cache_epoch`]. Because of the term, successive leaders never issue the same
/// number.
pub const LEASE_NUMBER_RAFT_TERM_SHIFT: u32 = 32;

/// Returns the metadata shard that issued `number`, which is a [`CacheLease::lease_number`] or a
/// [`CacheLease::cache_epoch`].
pub fn shard_of_lease_or_cache_epoch(number: u64) -> u8 {
    number.to_be_bytes()[0]
}

/// Maximum length of each of the two inode lists in a [`crate::Request::Mutate`]. One lists the
/// inodes that the client has dropped from its cache. The other lists the inodes that the leader
/// needn't recall from this client because of the mutation.
pub const CACHE_DROPS_PER_MUTATION_MAX: usize = crate::batch::CHANGES_PER_BATCH_MAX;

/// Permission to keep the contents of a reply in a cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct CacheLease {
    /// The number that the leader had assigned to the client's whole cache when it issued this
    /// lease. By assigning a new epoch, the leader voids all of the client's leases at this
    /// metadata shard.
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
pub struct RecallWatchRequest {
    /// The epoch of the client's cache, from the leader's previous reply. A new epoch voids all of
    /// the client's leases. 0: the cache is empty.
    pub cache_epoch: u64,
    /// The position of this request among the session's `RecallWatchRequest`s, from 1. It lets the
    /// leader recognise a delayed older request. A client without a cache always sends 0.
    pub watch_call_number: u64,
    /// Number of the last recall that the client has carried out.
    pub completed_recall_number: u64,
    /// Unused, and 0. A client confirms a recall only when its kernel has no copy any more (R85).
    pub kernel_cache_grace_ms: u32,
    /// The open leases (opens for reading that aren't in the Raft log) that the client gives back.
    /// Each pair is a file and a lease number, and covers the file's leases up to and including
    /// that number. At most [`OPEN_LEASE_RETURNS_PER_WATCH_MAX`] pairs.
    pub returned_open_leases: Vec<(InodeId, u64)>,
    /// The `cache_epoch` in which the client got all open leases that it still uses, or 0 if it
    /// knows of no single such epoch. An open lease is an open for reading that isn't in the Raft
    /// log.
    pub open_leases_granted_in_epoch: u64,
    /// Whether the client is idle, and wants no lease. The call then renews only the session, and
    /// waits much longer for recalls.
    pub is_idle: bool,
    /// Reads that the client's local cache has answered since the previous call. Only for
    /// statistics: a lost or repeated call makes the sum inexact.
    pub local_cache_hits: u32,
    /// The client's load, for `ebb top`. Only the first metadata shard gets it.
    #[rkyv(with = Since<3>)]
    pub load: ClientLoad,
}

/// The leader's reply to a client's long poll ([`RecallWatchRequest`]). Renews the lease of the
/// client's cache, and lists what the client must drop or give back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct RecallWatchReply {
    /// The current epoch of the client's cache. If the client had another epoch, it must drop its
    /// whole cache.
    pub cache_epoch: u64,
    /// How long the client's metadata cache stays valid, in ms from the moment when the client sent
    /// its [`RecallWatchRequest`].
    pub cache_lease_ms: u32,
    /// The inodes that the client must remove from its cache. If an inode is a directory, the
    /// client must remove its cached entries too.
    pub recalled_inodes: Vec<InodeId>,
    /// The leader numbers its recalls of cached inodes; this is the highest number in this reply.
    /// The client confirms the recalls by sending the number back in
    /// [`RecallWatchRequest::completed_recall_number`].
    pub last_recall_number: u64,
    /// The open leases (opens for reading that aren't in the Raft log) that the client must give
    /// back. Each pair is a file and the number of its lease.
    pub recalled_open_leases: Vec<(InodeId, u64)>,
    /// The directories whose delegations the session has to return (docs/change/PROTOCOL.md, R49).
    /// [`crate::batch::ALL_DELEGATED_DIRS_WILDCARD`] means all.
    pub recalled_delegations: Vec<InodeId>,
}
