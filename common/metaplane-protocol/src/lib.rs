//! Requests, commands and replies of the metadata plane. No I/O.
//!
//! A request on a metadata port is one frame of opcode `Meta` whose body is an encoded [`Request`];
//! the reply's body is an encoded [`Response`]. Client mutations ([`op::Op`]) carry
//! `(session, sequence)` and take effect exactly once (I7). [`command::Command`] is what goes into
//! the Raft log: an operation, or a result of the leader's own work (flush, S3, sessions, nodes).
//!
//! A create, for example, is an `Op::Create` (`op`) in a `Request::Mutate`. `shards` says which
//! metadata shard gets it. There `rights` says what a token needs for it, according to the users
//! and volumes of `user_table`, and `touches` lists the names that it concerns. The leader wraps it
//! in a `command` for the log. The reply has the file's `attr`, or an `error`, and `lease` lets the
//! client cache it. Later the leader stores the file in S3, with the plans and results of `flush`.
//! In a delegated directory, the same create is one change of a `batch`.
//!
//! Reads are in `query`, the calls of data nodes in `node`, and those of operators in `admin`, with
//! their data in `bill`, `check`, `dump` and `history`. `job`, `lock`, `object` and `xattr` each
//! have the types of one feature, and `placement` decides which cores should have a group.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod admin;
pub mod attr;
pub mod batch;
pub mod bill;
pub mod check;
pub mod command;
pub mod dump;
pub mod error;
pub mod flush;
pub mod history;
#[cfg(feature = "testing")]
pub mod hostile;
pub mod job;
pub mod lease;
pub mod lock;
pub mod node;
pub mod object;
pub mod op;
pub mod placement;
pub mod query;
pub mod rights;
pub mod shards;
pub mod touches;
pub mod user_table;
pub mod xattr;

pub use admin::{AdminCall, AdminReply, ClusterStatus};
pub use attr::{Attr, FileKind, UnixNanos};
pub use command::{Command, CommandReply, LogEntry};
pub use error::{FsError, FsResult};
pub use job::{JobHints, JobInfo, JobTotals};
pub use node::{NodeCall, NodeReply};
pub use op::{Op, OpReply, OpenFileReply};
pub use query::{Query, QueryReply};

use ebb_dataplane_protocol::{InodeId, Sequence, SessionId, UserId};
use rkyv::{Archive, Deserialize, Serialize};

/// A request on a metadata port.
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
        /// The operation.
        op: Op,
        /// Inodes that the client removed from its cache before this operation, each with the
        /// number of its lease ([`lease`]); at most [`lease::DROPPED_INODES_MAX`].
        dropped_from_cache: Vec<(InodeId, u64)>,
        /// Inodes that stay in the client's cache, and that the operation needn't recall from this
        /// client. Each comes with the client's cache epoch; at most [`lease::DROPPED_INODES_MAX`].
        recall_exempt: Vec<(InodeId, u64)>,
    },
    /// A linearizable read.
    Query {
        /// The caller's session. The query waits for names that are delegated to another session.
        /// 0: no session.
        session: SessionId,
        /// The query.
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
    /// Answers `Mutate`.
    Op(FsResult<OpReply>),
    /// Answers a successful `Mutate`, with data and a lease for the client's cache.
    Leased(OpReply, Box<lease::CacheUpdate>),
    /// Answers `Query`.
    Query(FsResult<QueryReply>),
    /// Answers `Session`.
    Session(FsResult<SessionReply>),
    /// Answers `Node`.
    Node(FsResult<NodeReply>),
    /// Answers `Admin`.
    Admin(FsResult<AdminReply>),
    /// Answers `Shard`.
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
        /// The client's identity.
        client: u128,
        /// Shown in `ebb status` (host name, mount point).
        label: String,
    },
    /// Ends the session: releases its handles, and fences its write grants so that late writes are
    /// refused.
    Close(SessionId),
    /// Says what the client removed from its cache, and asks what to remove next ([`lease`]). The
    /// reply may take up to [`lease::WATCH_REPLY_DELAY_MAX`]. It renews the session, and must come
    /// well within `ttl_ms`.
    Watch(SessionId, lease::WatchRequest),
}

impl SessionCall {
    /// Builds the call that renews the session of a tool without a cache. The call gets no lease,
    /// and is answered at once.
    pub fn renewal(session: SessionId) -> Self {
        Self::Watch(session, lease::WatchRequest::default())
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
    /// The session is closed.
    Done,
    /// Answers `Watch`.
    Watch(lease::WatchReply),
}
