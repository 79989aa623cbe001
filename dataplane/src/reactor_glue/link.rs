//! Parses the replies on one outgoing connection to another data node, after the handshake. A
//! reply's payload is received directly into the buffer that its call supplied.
//!
//! This module decides nothing about calls. It only tells `peers.rs` what the parser has found or
//! needs next ([`ReplyParseResult`]).

use crate::core::{PeerConnId, PeerConnKind, PeerRpcError, PeerRpcResult, ReplyPayloadBuffer};
use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey, CoreToCoreHello};
use ebb_dataplane_protocol::header::{DATA_NODE_BODY_BYTES_MAX, HEADER_BYTES};
use ebb_dataplane_protocol::{ClusterId, CoreRef, Header, Opcode, crc32c};
use ebb_ring::{Buf, ConnId};
use ebb_rpc::CallerIdentity;
use std::collections::BTreeMap;
use std::ops::Range;

/// Size in bytes of the receive buffer from which the replies of another core are parsed.
pub(super) const RECEIVE_BUFFER_BYTES: usize = 16 << 10;

/// The state of an outgoing connection to another core.
#[derive(Debug)]
pub(super) enum PeerConnState {
    /// The socket is being connected, or the TLS handshake is in progress.
    Opening,
    /// Calls may be sent.
    Ready,
}

/// A call to another core that was queued for sending and has no reply yet.
#[derive(Debug)]
pub(super) struct InFlightPeerRpc {
    pub(super) completion_token: crate::core::IoCommandToken,
    pub(super) opcode: Opcode,
    pub(super) expires_at_ms: u64,
    pub(super) timeout_ms: u32,
    pub(super) request_payload_bytes: usize,
    pub(super) reply_buffer: Option<ReplyPayloadBuffer<Buf>>,
}

impl InFlightPeerRpc {
    /// Ends the call, and hands its buffer back.
    pub(super) fn into_result(
        self,
        conn_id: PeerConnId,
        reply: Result<(Header, Vec<u8>), PeerRpcError>,
    ) -> PeerRpcResult<Buf> {
        let payload_buf = self.reply_buffer.map(|w| w.buf);
        PeerRpcResult { completion_token: self.completion_token, conn_id, reply, payload_buf }
    }
}

/// A reply whose header was received.
#[derive(Debug)]
struct PartialReply {
    header: Header,
    body: Vec<u8>,
}

/// An outgoing connection to another core, with the calls that wait for a reply on it.
#[derive(Debug)]
pub(super) struct PeerConn {
    pub(super) id: PeerConnId,
    pub(super) socket: ConnId,
    pub(super) state: PeerConnState,
    pub(super) opened_at_ms: u64,
    /// Number of messages that are queued for sending on this connection.
    pub(super) queued_message_count: usize,
    /// The calls that have no reply yet, by request id. Ids grow, so this is the order in which the
    /// calls were sent.
    pub(super) unanswered_calls_by_request_id: BTreeMap<u64, InFlightPeerRpc>,
    /// Whether a call on this connection ever got a reply.
    pub(super) has_received_reply: bool,
    /// The connection's receive buffer. `None` while a receive into the buffer is in flight.
    receive_buf: Option<Buf>,
    unparsed_range: Range<usize>,
    partial_reply: Option<PartialReply>,
    /// The request id of the call whose reply payload is being received now, directly into that
    /// call's buffer.
    incoming_payload_request_id: Option<u64>,
}

/// The result of one parsing step.
#[derive(Debug)]
pub(super) enum ReplyParseResult {
    /// The parser needs more bytes of a reply. The caller must start a receive from the socket into
    /// this range of this buffer.
    More(Buf, Range<usize>),
    /// A reply's payload has not arrived completely. The caller must receive exactly the missing
    /// bytes into this range of this buffer, which is the `reply_buffer` of the call being
    /// answered.
    IntoPayloadBuffer(Buf, Range<usize>),
    /// A receive is in progress.
    Wait,
    /// A call's complete reply.
    Reply(InFlightPeerRpc, Header, Vec<u8>),
    /// The received bytes are not a valid reply, for this reason.
    Bad(&'static str),
}

impl PeerConn {
    pub(super) fn new(conn_id: PeerConnId, socket: ConnId, now_ms: u64) -> Self {
        Self {
            id: conn_id,
            socket,
            state: PeerConnState::Opening,
            opened_at_ms: now_ms,
            queued_message_count: 0,
            unanswered_calls_by_request_id: BTreeMap::new(),
            has_received_reply: false,
            receive_buf: Some(Buf::unpooled(RECEIVE_BUFFER_BYTES)),
            unparsed_range: 0..0,
            partial_reply: None,
            incoming_payload_request_id: None,
        }
    }

    /// Takes back the buffer of a failed receive.
    pub(super) fn restore_receive_buffer(&mut self, buf: Buf) {
        match self
            .incoming_payload_request_id
            .take()
            .and_then(|id| self.unanswered_calls_by_request_id.get_mut(&id)?.reply_buffer.as_mut())
        {
            Some(want) => want.buf = buf,
            None => self.receive_buf = Some(buf),
        }
    }

    /// Handles a completed receive of `n` bytes into `buf[range]`. Returns the reply if these bytes
    /// complete its payload.
    pub(super) fn on_bytes_received(
        &mut self,
        buf: Buf,
        range: &Range<usize>,
        n: usize,
    ) -> Option<ReplyParseResult> {
        let Some(id) = self.incoming_payload_request_id.take() else {
            self.unparsed_range.end = range.start + n;
            self.receive_buf = Some(buf);
            return None;
        };
        debug_assert_eq!(n, range.len());
        let mut sent = self.unanswered_calls_by_request_id.remove(&id)?;
        if let Some(want) = sent.reply_buffer.as_mut() {
            want.buf = buf;
        }
        let partial = self.partial_reply.take()?;
        Some(ReplyParseResult::Reply(sent, partial.header, partial.body))
    }

    /// Parses the next part of the received bytes.
    pub(super) fn parse_next_reply(&mut self) -> ReplyParseResult {
        if self.incoming_payload_request_id.is_some() {
            return ReplyParseResult::Wait;
        }
        let Some(buf) = self.receive_buf.as_ref() else { return ReplyParseResult::Wait };
        if self.partial_reply.is_none() {
            let Some(bytes) = buf[self.unparsed_range.clone()].first_chunk::<HEADER_BYTES>() else {
                return self.prepare_next_receive();
            };
            let Ok(header) = Header::decode(bytes, DATA_NODE_BODY_BYTES_MAX) else {
                return ReplyParseResult::Bad("an invalid header");
            };
            if let Err(why) = self.check_reply_header(&header) {
                return ReplyParseResult::Bad(why);
            }
            self.unparsed_range.start += HEADER_BYTES;
            let body = Vec::with_capacity((header.body_bytes as usize).min(RECEIVE_BUFFER_BYTES));
            self.partial_reply = Some(PartialReply { header, body });
        }
        let Some(frame) = self.partial_reply.as_mut() else { return ReplyParseResult::Wait };
        let wanted = frame.header.body_bytes as usize - frame.body.len();
        let take = wanted.min(self.unparsed_range.len());
        frame
            .body
            .extend_from_slice(&buf[self.unparsed_range.start..self.unparsed_range.start + take]);
        self.unparsed_range.start += take;
        if take < wanted {
            return self.prepare_next_receive();
        }
        if crc32c(&frame.body) != frame.header.body_crc {
            return ReplyParseResult::Bad("a body whose checksum does not match");
        }
        self.parse_reply_payload()
    }

    /// Handles the payload (the file data that follows header and body) of the reply being parsed.
    /// Copies the payload bytes that have already arrived into the call's reply buffer. Returns the
    /// complete reply, or asks for the missing bytes.
    fn parse_reply_payload(&mut self) -> ReplyParseResult {
        let (Some(frame), Some(buf)) = (self.partial_reply.as_ref(), self.receive_buf.as_ref())
        else {
            return ReplyParseResult::Wait;
        };
        let (id, len) = (frame.header.request_id, frame.header.payload_bytes as usize);
        let here = len.min(self.unparsed_range.len());
        if here > 0
            && let Some(want) = self
                .unanswered_calls_by_request_id
                .get_mut(&id)
                .and_then(|s| s.reply_buffer.as_mut())
        {
            let at = want.writable_range.start;
            want.buf[at..at + here]
                .copy_from_slice(&buf[self.unparsed_range.start..self.unparsed_range.start + here]);
            self.unparsed_range.start += here;
        }
        if here == len {
            return match (
                self.unanswered_calls_by_request_id.remove(&id),
                self.partial_reply.take(),
            ) {
                (Some(sent), Some(p)) => ReplyParseResult::Reply(sent, p.header, p.body),
                _ => ReplyParseResult::Bad("a reply without its call"),
            };
        }
        let Some(want) =
            self.unanswered_calls_by_request_id.get_mut(&id).and_then(|s| s.reply_buffer.as_mut())
        else {
            return ReplyParseResult::Bad("an unexpected payload");
        };
        self.incoming_payload_request_id = Some(id);
        let rest = want.writable_range.start + here..want.writable_range.start + len;
        // The reactor must own the reply buffer until the receive ends. So move the buffer out of
        // the pending call, and leave an empty buffer in its place. `on_bytes_received` puts the
        // real buffer back.
        ReplyParseResult::IntoPayloadBuffer(
            std::mem::replace(&mut want.buf, Buf::unpooled(0)),
            rest,
        )
    }

    /// Moves the unparsed bytes to the front of the receive buffer. Returns
    /// `ReplyParseResult::More`, which asks the caller to receive more bytes into the rest of that
    /// buffer.
    fn prepare_next_receive(&mut self) -> ReplyParseResult {
        let Some(mut buf) = self.receive_buf.take() else { return ReplyParseResult::Wait };
        let left = self.unparsed_range.len();
        buf.copy_within(self.unparsed_range.clone(), 0);
        self.unparsed_range = 0..left;
        ReplyParseResult::More(buf, left..RECEIVE_BUFFER_BYTES)
    }

    /// Checks that a reply's header matches an unanswered call, before anything is allocated for
    /// the reply.
    fn check_reply_header(&self, header: &Header) -> Result<(), &'static str> {
        if !header.is_reply() {
            return Err("a request instead of a reply");
        }
        let Some(sent) = self.unanswered_calls_by_request_id.get(&header.request_id) else {
            return Err("a reply without its call");
        };
        let capacity = sent.reply_buffer.as_ref().map_or(0, |w| w.writable_range.len());
        if sent.opcode != header.opcode {
            return Err("a reply with another opcode than its call");
        }
        if header.payload_bytes as usize > capacity {
            return Err("a payload longer than the call's buffer");
        }
        Ok(())
    }
}

/// The identity and the cluster key with which this core authenticates itself to other cores.
#[derive(Clone, Debug)]
pub(crate) struct CoreIdentity {
    pub(crate) cluster_key: ClusterKey,
    pub(crate) cluster_id: ClusterId,
    pub(crate) local_core: CoreRef,
    pub(crate) store_id: u128,
    pub(crate) boot_id: u128,
}

impl CoreIdentity {
    /// Returns the identity that this thread sends in its hello message when it connects to
    /// `callee_core`, a thread of another data node.
    pub(super) fn to_handshake_identity(
        &self,
        callee_core: CoreRef,
        channel: PeerConnKind,
        callee_store_id: u128,
    ) -> CallerIdentity {
        let peer = CoreToCoreHello {
            caller_core: self.local_core,
            caller_store_id: self.store_id,
            caller_boot_id: self.boot_id,
            callee_core,
            callee_store_id,
        };
        CallerIdentity {
            cluster: self.cluster_id,
            node: self.local_core.node,
            connection_index: channel as u32,
            peer_core_hello: Some(peer),
            should_offer_to_skip_tls: true,
            ..CallerIdentity::new(self.cluster_key.clone(), CallerRole::Node)
        }
    }
}

/// Encodes the header and the body of a frame. The frame's payload (file data), if any, is not
/// included, and must be sent directly after these bytes.
pub(super) fn encode_header_and_body(header: Header, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + body.len());
    bytes.extend_from_slice(&header.with_body(body).encode());
    bytes.extend_from_slice(body);
    bytes
}
