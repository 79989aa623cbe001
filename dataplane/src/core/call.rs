//! Types for RPCs from this data node core to a core of another node.
//!
//! Each [`PeerRpcCall`] ends in exactly one [`PeerRpcResult`], which hands back the call's reply
//! buffer.
//!
//! Calls on one connection reach the other core in the order in which they were made, without a
//! gap. When a connection ends, each unanswered call that was sent on it fails as `Broken`, or as
//! `TimedOut` if its timeout ended the connection. Calls that were still unsent fail as
//! `Unreachable`. Each later call that requires this connection fails as `Broken`. None of these
//! calls arrives afterwards.
//!
//! A caller that needs its calls in order takes `conn_id` from its first result, and passes it as
//! `required_conn` in all later calls. Other callers pass `None`.

use super::event::IoCommandToken;
use ebb_dataplane_protocol::{CoreRef, Header};
use std::ops::Range;
use std::sync::Arc;

/// Identifies one connection to a core of another node. The id is never reused in the life of a
/// process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PeerConnId(pub u64);

/// What a connection to another node's core is used for. Replication and bulk reads have separate
/// connections. So neither waits behind the other's data, and the failure of one connection doesn't
/// affect the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum PeerConnKind {
    /// The connection for the replication stream from a primary to a backup. It carries ordered
    /// requests with their data. Clients wait for the replies to their writes until these requests
    /// are acknowledged.
    Stream = 0,
    /// The connection for bulk reads of clean data that another node has cached. If such a read
    /// fails, the data can still be fetched from S3.
    Bulk = 1,
}

/// A request to another node's core.
#[derive(Debug)]
pub struct PeerRpcCall<B> {
    /// The id of this call, which is returned in its [`PeerRpcResult`].
    pub completion_token: IoCommandToken,
    /// The core to call.
    pub target_core: CoreRef,
    /// Which of the connections to the called core to use.
    pub conn_kind: PeerConnKind,
    /// The connection that the call must use, to stay in order with earlier calls. `None`: any
    /// connection, and a new one is opened if needed.
    pub required_conn: Option<PeerConnId>,
    /// The request's header; its id, lengths and checksum are set when it is sent.
    pub header: Header,
    /// The request's encoded body.
    pub body: Vec<u8>,
    /// The request's payload, as ranges of shared buffers, which are sent without copying.
    pub payload: Vec<(Arc<B>, Range<usize>)>,
    /// The buffer for the reply's payload. If `None`, a reply with a payload is an error that
    /// closes the connection.
    pub reply_buffer: Option<ReplyPayloadBuffer<B>>,
    /// How long to wait for the reply before the connection is closed, in ms. Time spent waiting
    /// behind the payloads of earlier calls doesn't count.
    pub timeout_ms: u32,
}

/// The buffer that receives the payload of the reply to a [`PeerRpcCall`].
#[derive(Debug)]
pub struct ReplyPayloadBuffer<B> {
    /// The buffer that receives the reply's payload.
    pub buf: B,
    /// The bytes of `buf` that the payload may fill. A longer payload closes the connection.
    pub writable_range: Range<usize>,
}

/// The result of a [`PeerRpcCall`] to another node's core: the reply or an error.
#[derive(Debug)]
pub struct PeerRpcResult<B> {
    /// The `completion_token` of the [`PeerRpcCall`] that has ended. It lets the caller match this
    /// result to its call.
    pub completion_token: IoCommandToken,
    /// The connection on which the call was sent. If the call failed without being sent, this may
    /// be 0.
    pub conn_id: PeerConnId,
    /// The reply's header and body, or the reason why there is no reply. The reply's payload is in
    /// `payload_buf`. It starts at the call's `writable_range.start`, and the header gives its
    /// length.
    pub reply: Result<(Header, Vec<u8>), PeerRpcError>,
    /// The buffer that the caller supplied in `PeerRpcCall::reply_buffer`, handed back. After a
    /// successful call, it contains the reply's payload.
    pub payload_buf: Option<B>,
}

/// Why a call has no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerRpcError {
    /// The call was not sent, because there is no connection to the other core. Further calls fail
    /// the same way until `retry_after_ms` has passed.
    #[error("the other core cannot be reached; retry in {retry_after_ms} ms")]
    Unreachable {
        /// The time until the next attempt to connect, in ms.
        retry_after_ms: u32,
    },
    /// The call was not sent. Either the target core already has too many unanswered calls, or this
    /// core's table of outgoing connections is full.
    #[error("too many calls to the other core")]
    Full,
    /// The connection ended before the reply arrived. The other core may or may not have executed
    /// the call.
    #[error("the connection to the other core ended")]
    Broken,
    /// The call timed out, so its connection was closed. The other core may or may not have
    /// executed the call.
    #[error("the other core did not answer in time")]
    TimedOut,
}
