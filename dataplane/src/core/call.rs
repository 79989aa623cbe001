//! Calls from this core to a core of another node.
//!
//! A [`Call`] names a core and ends in exactly one [`Answer`], which returns the call's buffer. A
//! *link* is one connection to another core. Calls on one link reach that core in the order in
//! which they were made, without a gap. When a link ends, every call on it without an answer ends
//! as `Broken`, and so does every later call on it; none of them arrives afterwards. A caller that
//! needs this order passes the link of its first answer in all later calls. Other callers pass no
//! link.

use super::event::Token;
use ebb_dataplane_protocol::{CoreRef, Header};
use std::ops::Range;
use std::sync::Arc;

/// One connection to another core. The id is never reused in the life of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LinkId(pub u64);

/// The kind of connection to a core. Each kind has its own links, so one kind neither waits behind
/// the other's data nor breaks with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Channel {
    /// Small, ordered requests for which a client waits, and their data.
    Stream = 0,
    /// Bulk data that can also be read elsewhere.
    Bulk = 1,
}

/// A request to another node's core.
#[derive(Debug)]
pub struct Call<B> {
    /// Comes back in the answer.
    pub token: Token,
    /// The core to call.
    pub peer: CoreRef,
    /// Which of the connections to it.
    pub channel: Channel,
    /// Use only this link; `None`: any link, connected if there is none.
    pub link: Option<LinkId>,
    /// The request's header; its id, lengths and checksum are set when it is sent.
    pub header: Header,
    /// Its body.
    pub body: Vec<u8>,
    /// Its payload, sent without a copy; others may read the buffers too.
    pub payload: Vec<(Arc<B>, Range<usize>)>,
    /// Where the answer's payload goes. If `None`, an answer with a payload breaks the link.
    pub want: Option<Want<B>>,
    /// An answer that takes longer breaks the link. Waiting behind other payloads doesn't count.
    pub timeout_ms: u32,
}

/// A buffer for an answer's payload.
#[derive(Debug)]
pub struct Want<B> {
    /// The target.
    pub buf: B,
    /// The part of it for the payload; a longer payload breaks the link.
    pub range: Range<usize>,
}

/// The end of a call.
#[derive(Debug)]
pub struct Answer<B> {
    /// The call's token.
    pub token: Token,
    /// The link that carried the call.
    pub link: LinkId,
    /// The reply's header and body. The payload, `header.payload_bytes` long, is at the start of
    /// the range in [`Want`].
    pub outcome: Result<(Header, Vec<u8>), PeerError>,
    /// The buffer from [`Want`], returned.
    pub buf: Option<B>,
}

/// Why a call has no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// Not sent: there is no connection. Calls before `retry_after_ms` is over end the same way.
    #[error("the other core cannot be reached; retry in {retry_after_ms} ms")]
    Unreachable {
        /// When the next attempt to connect starts.
        retry_after_ms: u32,
    },
    /// Not sent: too many calls to this core, or to too many cores, are in flight.
    #[error("too many calls to the other core")]
    Full,
    /// The link ended before the reply. The other core may or may not have done the call.
    #[error("the connection to the other core ended")]
    Broken,
    /// The call timed out, which ended the link. The other core may or may not have done it.
    #[error("the other core did not answer in time")]
    TimedOut,
}
