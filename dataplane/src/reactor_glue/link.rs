//! One outgoing connection to another core, after its handshake: the parsing of replies.
//! Payloads are received directly into the buffers of their calls.
//!
//! This module decides nothing about calls: it reports the result of each step to `peers`.

use crate::core::{Channel, LinkId, Want};
use ebb_dataplane_protocol::auth::{ClusterKey, PeerHello, Role};
use ebb_dataplane_protocol::header::{BODY_BYTES_MAX_DATA, HEADER_BYTES};
use ebb_dataplane_protocol::{ClusterId, CoreRef, Header, Opcode, crc32c};
use ebb_ring::{Buf, ConnId};
use ebb_rpc::Identity;
use std::collections::BTreeMap;
use std::ops::Range;

/// Size in bytes of the receive buffer from which the replies of another core are parsed.
pub(super) const RECEIVE_BYTES: usize = 16 << 10;

/// The state of an outgoing connection to another core.
#[derive(Debug)]
pub(super) enum Stage {
    /// The socket is being connected, or the TLS handshake is in progress.
    Opening,
    /// Calls may be sent.
    Ready,
}

/// A call to another core that was queued for sending and has no reply yet.
#[derive(Debug)]
pub(super) struct Sent {
    pub(super) token: crate::core::Token,
    pub(super) opcode: Opcode,
    pub(super) deadline_ms: u64,
    pub(super) timeout_ms: u32,
    pub(super) payload_bytes: usize,
    pub(super) reply_buffer: Option<Want<Buf>>,
}

/// A reply whose header was received.
#[derive(Debug)]
struct PartialReply {
    header: Header,
    body: Vec<u8>,
}

/// An outgoing connection to another core, with the calls that wait for a reply on it.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) link_id: LinkId,
    pub(super) conn: ConnId,
    pub(super) stage: Stage,
    pub(super) opened_at_ms: u64,
    /// Number of messages that are queued for sending on this connection.
    pub(super) queued_messages: usize,
    /// The calls that have no reply yet, by request id. Ids grow, so this is the order in which the
    /// calls were sent.
    pub(super) unanswered_calls: BTreeMap<u64, Sent>,
    /// Whether a call on this link ever got a reply.
    pub(super) has_had_reply: bool,
    /// The connection's receive buffer. `None` while a receive into the buffer is in flight.
    buf: Option<Buf>,
    unparsed: Range<usize>,
    partial_reply: Option<PartialReply>,
    /// The request id of the call whose reply payload is being received now, directly into that
    /// call's buffer.
    receiving_request_id: Option<u64>,
}

/// The result of one parsing step.
#[derive(Debug)]
pub(super) enum Step {
    /// Receive more into this range of the buffer.
    More(Buf, Range<usize>),
    /// Receive the rest of a payload into the call's buffer.
    IntoSlot(Buf, Range<usize>),
    /// A receive is in progress.
    Wait,
    /// A call's complete reply.
    Reply(Sent, Header, Vec<u8>),
    /// The received bytes are not a valid reply, for this reason.
    Bad(&'static str),
}

impl Link {
    pub(super) fn new(name: LinkId, conn: ConnId, now_ms: u64) -> Self {
        Self {
            link_id: name,
            conn,
            stage: Stage::Opening,
            opened_at_ms: now_ms,
            queued_messages: 0,
            unanswered_calls: BTreeMap::new(),
            has_had_reply: false,
            buf: Some(Buf::unpooled(RECEIVE_BYTES)),
            unparsed: 0..0,
            partial_reply: None,
            receiving_request_id: None,
        }
    }

    /// Takes back the buffer of a failed receive.
    pub(super) fn return_buffer(&mut self, buf: Buf) {
        match self
            .receiving_request_id
            .take()
            .and_then(|id| self.unanswered_calls.get_mut(&id)?.reply_buffer.as_mut())
        {
            Some(want) => want.buf = buf,
            None => self.buf = Some(buf),
        }
    }

    /// Handles a completed receive of `n` bytes into `buf[range]`. Returns the reply if these bytes
    /// complete its payload.
    pub(super) fn on_bytes_received(
        &mut self,
        buf: Buf,
        range: &Range<usize>,
        n: usize,
    ) -> Option<Step> {
        let Some(id) = self.receiving_request_id.take() else {
            self.unparsed.end = range.start + n;
            self.buf = Some(buf);
            return None;
        };
        debug_assert_eq!(n, range.len());
        let mut sent = self.unanswered_calls.remove(&id)?;
        if let Some(want) = sent.reply_buffer.as_mut() {
            want.buf = buf;
        }
        let partial = self.partial_reply.take()?;
        Some(Step::Reply(sent, partial.header, partial.body))
    }

    /// Parses the next part of the received bytes.
    pub(super) fn parse_next(&mut self) -> Step {
        if self.receiving_request_id.is_some() {
            return Step::Wait;
        }
        let Some(buf) = self.buf.as_ref() else { return Step::Wait };
        if self.partial_reply.is_none() {
            let Some(bytes) = buf[self.unparsed.clone()].first_chunk::<HEADER_BYTES>() else {
                return self.prepare_next_receive();
            };
            let Ok(header) = Header::decode(bytes, BODY_BYTES_MAX_DATA) else {
                return Step::Bad("an invalid header");
            };
            if let Err(why) = self.check_reply_header(&header) {
                return Step::Bad(why);
            }
            self.unparsed.start += HEADER_BYTES;
            let body = Vec::with_capacity((header.body_bytes as usize).min(RECEIVE_BYTES));
            self.partial_reply = Some(PartialReply { header, body });
        }
        let Some(frame) = self.partial_reply.as_mut() else { return Step::Wait };
        let wanted = frame.header.body_bytes as usize - frame.body.len();
        let take = wanted.min(self.unparsed.len());
        frame.body.extend_from_slice(&buf[self.unparsed.start..self.unparsed.start + take]);
        self.unparsed.start += take;
        if take < wanted {
            return self.prepare_next_receive();
        }
        if crc32c(&frame.body) != frame.header.body_crc {
            return Step::Bad("a body whose checksum does not match");
        }
        self.parse_payload()
    }

    /// Handles the payload of a call's reply, whose body is complete.
    fn parse_payload(&mut self) -> Step {
        let (Some(frame), Some(buf)) = (self.partial_reply.as_ref(), self.buf.as_ref()) else {
            return Step::Wait;
        };
        let (id, len) = (frame.header.request_id, frame.header.payload_bytes as usize);
        let here = len.min(self.unparsed.len());
        if here > 0
            && let Some(want) =
                self.unanswered_calls.get_mut(&id).and_then(|s| s.reply_buffer.as_mut())
        {
            let at = want.range.start;
            want.buf[at..at + here]
                .copy_from_slice(&buf[self.unparsed.start..self.unparsed.start + here]);
            self.unparsed.start += here;
        }
        if here == len {
            return match (self.unanswered_calls.remove(&id), self.partial_reply.take()) {
                (Some(sent), Some(p)) => Step::Reply(sent, p.header, p.body),
                _ => Step::Bad("a reply without its call"),
            };
        }
        let Some(want) = self.unanswered_calls.get_mut(&id).and_then(|s| s.reply_buffer.as_mut())
        else {
            return Step::Bad("an unexpected payload");
        };
        self.receiving_request_id = Some(id);
        let rest = want.range.start + here..want.range.start + len;
        // The reactor needs to own the buffer until the receive ends, so leave a placeholder in the
        // call.
        Step::IntoSlot(std::mem::replace(&mut want.buf, Buf::unpooled(0)), rest)
    }

    /// Moves the unparsed bytes to the front of the receive buffer, and returns the step that
    /// receives more bytes behind them.
    fn prepare_next_receive(&mut self) -> Step {
        let Some(mut buf) = self.buf.take() else { return Step::Wait };
        let left = self.unparsed.len();
        buf.copy_within(self.unparsed.clone(), 0);
        self.unparsed = 0..left;
        Step::More(buf, left..RECEIVE_BYTES)
    }

    /// Checks that a reply's header matches an unanswered call, before anything is allocated for
    /// the reply.
    fn check_reply_header(&self, header: &Header) -> Result<(), &'static str> {
        if !header.is_reply() {
            return Err("a request instead of a reply");
        }
        let Some(sent) = self.unanswered_calls.get(&header.request_id) else {
            return Err("a reply without its call");
        };
        let capacity = sent.reply_buffer.as_ref().map_or(0, |w| w.range.len());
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
    pub(crate) key: ClusterKey,
    pub(crate) cluster: ClusterId,
    pub(crate) me: CoreRef,
    pub(crate) store: u128,
    pub(crate) boot: u128,
}

impl CoreIdentity {
    /// The identity that this core sends in its hello to another core.
    pub(super) fn identity(
        &self,
        to: CoreRef,
        channel: Channel,
        callee_store_id: u128,
    ) -> Identity {
        let peer =
            PeerHello { from: self.me, store: self.store, boot: self.boot, to, callee_store_id };
        Identity {
            cluster: self.cluster,
            node: self.me.node,
            lane: channel as u32,
            peer: Some(peer),
            offers_plaintext: true,
            ..Identity::new(self.key.clone(), Role::Node)
        }
    }
}

/// Encodes a frame without payload.
pub(super) fn encode_frame(header: Header, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + body.len());
    bytes.extend_from_slice(&header.with_body(body).encode());
    bytes.extend_from_slice(body);
    bytes
}
