//! Requests, commands and replies of the metadata plane. No I/O.
//!
//! A request on a metadata port is one frame of opcode `Meta`, whose body is an encoded
//! [`Request`]. The reply's body is an encoded [`Response`]. Client mutations ([`op::Op`]) carry
//! `(session, sequence)`, and take effect exactly once (I7). A [`command::Command`] is what goes
//! into the Raft log: a client's operation, or a result of the leader's own work.
//!
//! For example, the creation of a file uses the modules in this order:
//!
//! 1. [`op`]: the client sends an `Op::Create` in a `Request::Mutate`.
//! 2. [`shards`]: chooses the metadata shard that gets the request.
//! 3. [`rights`], [`user_table`]: decide whether the caller's token allows the request.
//! 4. [`touches`]: lists the names that the operation affects.
//! 5. [`command`]: the leader writes the operation to the Raft log.
//! 6. [`attr`], [`error`], [`lease`]: the reply has the file's attributes or an error, and a lease
//!    for the client's cache. If the create must wait, [`retry`] says for what.
//! 7. [`flush`]: later the leader uploads the file to S3.
//!
//! In a delegated directory, the client instead queues the create in a change batch ([`batch`]).
//!
//! The other modules:
//!
//! - [`query`]: the calls that read metadata.
//! - `reply`: the accessors that take the payload out of a reply.
//! - [`node`]: the calls of data nodes.
//! - [`admin`]: the calls of operators, with their data in [`bill`], [`check`], [`dump`],
//!   [`history`], [`keep`], [`upgrade`], [`warm`] and [`warning`].
//! - [`job`], [`lock`], [`object`], [`xattr`]: the types of one feature each.
//! - [`placement`]: assigns placement groups to data nodes.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod admin;
pub mod attr;
pub mod batch;
pub mod bill;
pub mod buckets;
pub mod check;
pub mod command;
pub mod dump;
pub mod error;
pub mod flush;
pub mod history;
#[cfg(feature = "testing")]
pub mod hostile;
pub mod job;
pub mod keep;
pub mod lease;
pub mod lock;
pub mod mount_user;
pub mod node;
pub mod object;
pub mod op;
pub mod placement;
pub mod prefetch;
pub mod query;
mod reply;
pub mod retry;
pub mod rights;
pub mod shards;
pub mod staging;
mod status;
pub mod totals;
pub mod touches;
pub mod upgrade;
pub mod user_table;
pub mod warm;
pub mod warning;
pub mod xattr;
pub mod zones;

pub use admin::{AdminCall, AdminReply, ClusterStatus};
pub use attr::{Attr, FileKind, UnixNanos};
pub use command::{Command, CommandReply, LogEntry};
pub use error::{FsError, FsResult};
pub use job::{JobHints, JobInfo, JobTotals};
pub use node::{NodeCall, NodeReply};
pub use op::{Op, OpReply, OpenFileReply};
pub use query::{Query, QueryReply};
pub use retry::{RetryAfter, RetryReason};

use ebb_dataplane_protocol::{InodeId, Sequence, SessionId, UserId};
use rkyv::{Archive, Deserialize, Serialize};

/// A request to a metadata server, from a client, a data node, an operator or another metadata
/// shard.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum Request {
    /// A change of the namespace, which takes effect exactly once even if the client retries.
    Mutate {
        /// The client's session.
        session: SessionId,
        /// The request's sequence number, unique in the session. A retry has the same number.
        sequence: Sequence,
        /// The client has the replies to all its requests with a lower sequence number, so the
        /// server may delete its copies of those replies.
        lowest_unanswered_sequence: Sequence,
        /// The change to the namespace that the client requests.
        op: Op,
        /// Inodes that the client removed from its cache before this operation. Each inode comes
        /// with the id of the lease under which it was cached ([`lease`]). At most
        /// [`lease::CACHE_DROPS_PER_MUTATION_MAX`] inodes.
        dropped_from_cache: Vec<(InodeId, u64)>,
        /// Inodes that the leader needn't recall from this client because of this operation, so
        /// they stay in the client's cache. Each inode comes with the client's current
        /// [`lease::CacheLease::cache_epoch`].
        ///
        /// This list has the same length limit as `dropped_from_cache`:
        /// [`lease::CACHE_DROPS_PER_MUTATION_MAX`].
        recall_exempt: Vec<(InodeId, u64)>,
    },
    /// A linearizable read.
    Query {
        /// The caller's session, or 0 if the caller has none. If the query reads a directory that
        /// is delegated to another session, the query waits until the delegation is given back.
        session: SessionId,
        /// The metadata that the caller wants to read.
        query: Query,
    },
    /// Opens, renews and closes sessions.
    Session(SessionCall),
    /// A request from a data node.
    Node(NodeCall),
    /// A request from the controller or an operator.
    Admin(AdminCall),
    /// A request from one metadata shard to another ([`shards`]).
    Shard(shards::ShardCall),
}

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum Response {
    /// The reply to a client's mutation ([`Request::Mutate`]).
    Op(FsResult<OpReply>),
    /// The reply to a successful mutation ([`Request::Mutate`]), with attributes and a lease for
    /// the client's cache.
    Leased(OpReply, Box<lease::CacheUpdate>),
    /// The reply to a read of metadata ([`Request::Query`]).
    Query(FsResult<QueryReply>),
    /// The reply to a request that opens, renews or closes a session ([`Request::Session`]).
    Session(FsResult<SessionReply>),
    /// The reply to a data node's registration or heartbeat ([`Request::Node`]).
    Node(FsResult<NodeReply>),
    /// The reply to a request of the controller or an operator ([`Request::Admin`]).
    Admin(FsResult<AdminReply>),
    /// The reply to a request from another metadata shard ([`Request::Shard`]).
    Shard(FsResult<shards::ShardReply>),
}

impl Response {
    /// Returns the error in the response, if the request failed.
    pub fn error(&self) -> Option<&FsError> {
        match self {
            Self::Op(r) => r.as_ref().err(),
            Self::Leased(..) => None,
            Self::Query(r) => r.as_ref().err(),
            Self::Session(r) => r.as_ref().err(),
            Self::Node(r) => r.as_ref().err(),
            Self::Admin(r) => r.as_ref().err(),
            Self::Shard(r) => r.as_ref().err(),
        }
    }
}

/// A client's request to open, renew or close its session.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum SessionCall {
    /// Opens a session. `client` is 128 random bits, so that a retry finds the session it opened.
    Open {
        /// A random 128-bit id that the client has chosen for itself.
        client: u128,
        /// Shown in `ebb status` (host name, mount point).
        label: String,
    },
    /// Ends the session. Closes its handles, and fences the files that it was allowed to write, so
    /// that data nodes refuse its late writes.
    Close(SessionId),
    /// The client's long poll: reports which inodes the client has removed from its cache, and asks
    /// which to remove next ([`lease`]). The reply may take up to [`lease::WATCH_REPLY_DELAY_MAX`],
    /// or [`lease::IDLE_WATCH_REPLY_DELAY_MAX`] if the client is idle.
    /// Each call also renews the session, so the client must call again well before the session
    /// expires.
    Watch(SessionId, lease::RecallWatchRequest),
    /// Says that the client has failed to connect to the server at this host:port (R268). Each
    /// metadata server takes this call, also if it doesn't lead. Reply `Done`.
    ReportUnreachable(#[rkyv(with = ebb_dataplane_protocol::codec::Needs<2>)] String),
}

impl SessionCall {
    /// Builds a call that only keeps `session` alive, for a tool that caches no metadata. The
    /// leader answers this call at once, and gives no cache lease.
    pub fn renewal(session: SessionId) -> Self {
        Self::Watch(session, lease::RecallWatchRequest::default())
    }
}

/// Replies to [`SessionCall`]s.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum SessionReply {
    /// The session and how long it lives without renewal, in ms.
    Opened {
        /// The client's session.
        session: SessionId,
        /// How long the session lives without renewal, in ms.
        ttl_ms: u64,
        /// Number of metadata shards.
        shards: u8,
        /// The credential that a client without the cluster key shows to data nodes
        /// (docs/change/PROTOCOL.md, R117).
        data_node_credential: (UserId, [u8; 32]),
    },
    /// The session is closed, or the report was taken.
    Done,
    /// The reply to the client's long poll ([`SessionCall::Watch`]), with the cache's renewed lease
    /// and any recalls.
    Watch(lease::RecallWatchReply),
}
