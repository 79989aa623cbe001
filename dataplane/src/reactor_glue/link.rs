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
    pub(super) want: Option<Want<Buf>>,
}

/// A reply whose header was received.
#[derive(Debug)]
struct Partial {
    header: Header,
    body: Vec<u8>,
}

/// An outgoing connection to another core, with the calls that wait for a reply on it.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) name: LinkId,
    pub(super) conn: ConnId,
    pub(super) stage: Stage,
    pub(super) opened_ms: u64,
    /// Number of messages that are queued for sending on this connection.
    pub(super) unsent: usize,
    /// The calls that have no reply yet, by request id. Ids grow, so this is the order in which the
    /// calls were sent.
    pub(super) sent: BTreeMap<u64, Sent>,
    /// Whether a call on this link ever got a reply.
    pub(super) proved_useful: bool,
    /// The connection's receive buffer. `None` while a receive into the buffer is in flight.
    buf: Option<Buf>,
    unparsed: Range<usize>,
    partial: Option<Partial>,
    /// The request id of the call whose reply payload is being received now, directly into that
    /// call's buffer.
    receiving: Option<u64>,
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
            name,
            conn,
            stage: Stage::Opening,
            opened_ms: now_ms,
            unsent: 0,
            sent: BTreeMap::new(),
            proved_useful: false,
            buf: Some(Buf::unpooled(RECEIVE_BYTES)),
            unparsed: 0..0,
            partial: None,
            receiving: None,
        }
    }

    /// Takes back the buffer of a failed receive.
    pub(super) fn give_back(&mut self, buf: Buf) {
        match self.receiving.take().and_then(|id| self.sent.get_mut(&id)?.want.as_mut()) {
            Some(want) => want.buf = buf,
            None => self.buf = Some(buf),
        }
    }

    /// Handles a completed receive of `n` bytes into `buf[range]`. Returns the reply if these bytes
    /// complete its payload.
    pub(super) fn arrived(&mut self, buf: Buf, range: &Range<usize>, n: usize) -> Option<Step> {
        let Some(id) = self.receiving.take() else {
            self.unparsed.end = range.start + n;
            self.buf = Some(buf);
            return None;
        };
        debug_assert_eq!(n, range.len());
        let mut sent = self.sent.remove(&id)?;
        if let Some(want) = sent.want.as_mut() {
            want.buf = buf;
        }
        let partial = self.partial.take()?;
        Some(Step::Reply(sent, partial.header, partial.body))
    }

    /// Parses the next part of the received bytes.
    pub(super) fn step(&mut self) -> Step {
        if self.receiving.is_some() {
            return Step::Wait;
        }
        let Some(buf) = self.buf.as_ref() else { return Step::Wait };
        if self.partial.is_none() {
            let Some(bytes) = buf[self.unparsed.clone()].first_chunk::<HEADER_BYTES>() else {
                return self.more();
            };
            let Ok(header) = Header::decode(bytes, BODY_BYTES_MAX_DATA) else {
                return Step::Bad("an invalid header");
            };
            if let Err(why) = self.expected(&header) {
                return Step::Bad(why);
            }
            self.unparsed.start += HEADER_BYTES;
            let body = Vec::with_capacity((header.body_bytes as usize).min(RECEIVE_BYTES));
            self.partial = Some(Partial { header, body });
        }
        let Some(frame) = self.partial.as_mut() else { return Step::Wait };
        let wanted = frame.header.body_bytes as usize - frame.body.len();
        let take = wanted.min(self.unparsed.len());
        frame.body.extend_from_slice(&buf[self.unparsed.start..self.unparsed.start + take]);
        self.unparsed.start += take;
        if take < wanted {
            return self.more();
        }
        if crc32c(&frame.body) != frame.header.body_crc {
            return Step::Bad("a body whose checksum does not match");
        }
        self.payload()
    }

    /// Handles the payload of a call's reply, whose body is complete.
    fn payload(&mut self) -> Step {
        let (Some(frame), Some(buf)) = (self.partial.as_ref(), self.buf.as_ref()) else {
            return Step::Wait;
        };
        let (id, len) = (frame.header.request_id, frame.header.payload_bytes as usize);
        let here = len.min(self.unparsed.len());
        if here > 0
            && let Some(want) = self.sent.get_mut(&id).and_then(|s| s.want.as_mut())
        {
            let at = want.range.start;
            want.buf[at..at + here]
                .copy_from_slice(&buf[self.unparsed.start..self.unparsed.start + here]);
            self.unparsed.start += here;
        }
        if here == len {
            return match (self.sent.remove(&id), self.partial.take()) {
                (Some(sent), Some(p)) => Step::Reply(sent, p.header, p.body),
                _ => Step::Bad("a reply without its call"),
            };
        }
        let Some(want) = self.sent.get_mut(&id).and_then(|s| s.want.as_mut()) else {
            return Step::Bad("an unexpected payload");
        };
        self.receiving = Some(id);
        let rest = want.range.start + here..want.range.start + len;
        // The reactor needs to own the buffer until the receive ends, so leave a placeholder in the
        // call.
        Step::IntoSlot(std::mem::replace(&mut want.buf, Buf::unpooled(0)), rest)
    }

    /// Moves the unparsed bytes to the front of the receive buffer, and returns the step that
    /// receives more bytes behind them.
    fn more(&mut self) -> Step {
        let Some(mut buf) = self.buf.take() else { return Step::Wait };
        let left = self.unparsed.len();
        buf.copy_within(self.unparsed.clone(), 0);
        self.unparsed = 0..left;
        Step::More(buf, left..RECEIVE_BYTES)
    }

    /// Checks that a reply's header matches an unanswered call, before anything is allocated for
    /// the reply.
    fn expected(&self, header: &Header) -> Result<(), &'static str> {
        if !header.is_reply() {
            return Err("a request instead of a reply");
        }
        let Some(sent) = self.sent.get(&header.request_id) else {
            return Err("a reply without its call");
        };
        let room = sent.want.as_ref().map_or(0, |w| w.range.len());
        if sent.opcode != header.opcode {
            return Err("a reply with another opcode than its call");
        }
        if header.payload_bytes as usize > room {
            return Err("a payload longer than the call's buffer");
        }
        Ok(())
    }
}

/// The identity and the cluster key with which this core authenticates itself to other cores.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) key: ClusterKey,
    pub(crate) cluster: ClusterId,
    pub(crate) me: CoreRef,
    pub(crate) store: u128,
    pub(crate) boot: u128,
}

impl Caller {
    /// The identity that this core sends in its hello to another core.
    pub(super) fn identity(&self, to: CoreRef, channel: Channel, to_store: u128) -> Identity {
        let peer = PeerHello { from: self.me, store: self.store, boot: self.boot, to, to_store };
        Identity {
            cluster: self.cluster,
            node: self.me.node,
            lane: channel as u32,
            peer: Some(peer),
            offers_clear: true,
            ..Identity::new(self.key.clone(), Role::Node)
        }
    }
}

/// Encodes a frame without payload.
pub(super) fn frame(header: Header, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + body.len());
    bytes.extend_from_slice(&header.with_body(body).encode());
    bytes.extend_from_slice(body);
    bytes
}
