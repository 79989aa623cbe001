//! Calls from this core to a core of another node.
//!
//! A [`PeerRpcCall`] names a core and ends in exactly one [`PeerRpcResult`], which returns the call's buffer. A
//! *link* is one connection to another core. Calls on one link reach that core in the order in
//! which they were made, without a gap. When a link ends, every call on it without an answer ends
//! as `Broken`, and so does every later call on it; none of them arrives afterwards. A caller that
//! needs this order passes the link of its first answer in all later calls. Other callers pass no
//! link.

use super::event::IoCommandToken;
use ebb_dataplane_protocol::{CoreRef, Header};
use std::ops::Range;
use std::sync::Arc;

/// Identifies one connection to a core of another node. The id is never reused in the life of a
/// process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PeerConnId(pub u64);

/// The kind of connection to a core. Each kind has its own links, so one kind neither waits behind
/// the other's data nor breaks with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum PeerConnKind {
    /// The connection for the replication stream: ordered requests, with their data, for which
    /// clients wait.
    Stream = 0,
    /// The connection for bulk reads of cached data, which S3 could serve too.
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

/// A buffer for an answer's payload.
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
    /// The call's token.
    pub completion_token: IoCommandToken,
    /// The connection on which the call was sent.
    pub conn_id: PeerConnId,
    /// The reply's header and body. The payload, `header.payload_bytes` long, is at the start of
    /// the range in [`ReplyPayloadBuffer`].
    pub reply: Result<(Header, Vec<u8>), PeerRpcError>,
    /// The payload buffer that the call provided in [`ReplyPayloadBuffer`], handed back to the caller.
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
    /// Not sent: too many calls to this core, or to too many cores, are in flight.
    #[error("too many calls to the other core")]
    Full,
    /// The link ended before the reply. The other core may or may not have done the call.
    #[error("the connection to the other core ended")]
    Broken,
    /// The call timed out, so its connection was closed. The other core may or may not have
    /// executed the call.
    #[error("the other core did not answer in time")]
    TimedOut,
}
