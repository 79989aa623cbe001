//! Parses request frames from incoming connections. Each receive reads up to 16 KiB, and all frames
//! in these bytes are parsed. The rest of a longer payload is received directly into an I/O buffer
//! of its own.
//!
//! That buffer is allocated only when the payload's first 4 KiB have arrived. So a peer that sends
//! only headers can't tie up buffers (R103). A write's payload starts at byte `offset % 4096` of
//! the buffer, so that its whole blocks can be written to the device without a copy.
//!
//! A bad frame (magic, length, checksum, or an unexpected payload) closes its connection and is
//! counted, and has no other effect (I12).

use super::conn::{
    IncomingConn, IncomingConnState, PAYLOAD_BYTES_PER_RECV_MAX, PartialFrame, PayloadReceiveState,
    RECEIVE_BUFFER_BYTES, REQUESTS_PER_CONN_MAX,
};
use super::net::TLS_TAMPERED_ERROR;
use super::{CoreEventLoop, IncomingConnId};
use crate::core::{CoreEvent, Reply, Request};
use ebb_dataplane_protocol::header::{DATA_NODE_BODY_BYTES_MAX, HEADER_BYTES};
use ebb_dataplane_protocol::{Header, Opcode, ReplyStatus, crc32c};
use ebb_ring::{Buf, BufferPool, ConnId, NetError};
use ebb_store::BLOCK_SIZE;
use std::ops::Range;

/// How long a client's write may wait for a free payload buffer before it is answered `Busy`, in
/// ms.
const BUFFER_WAIT_TIMEOUT_MS: u64 = 1000;
/// How long a client should wait before it retries a write that found no free buffer, in ms.
const NO_BUFFER_RETRY_AFTER_MS: u32 = 50;

/// The result of one parsing step.
enum ParseResult {
    /// A complete frame: its header, its body, and its payload if it has one. The whole payload had
    /// already arrived, so no further receive is needed.
    Frame(Header, Vec<u8>, Option<Buf>),
    /// Parsing is paused. Either the payload is still being received, or no buffer is free for it,
    /// or the sending user already has too many requests in progress.
    Paused,
    /// More bytes are needed.
    NeedsMoreBytes,
    /// Not a valid frame.
    Invalid(String),
}

impl CoreEventLoop {
    pub(super) fn on_bytes_received(
        &mut self,
        id: ConnId,
        buf: Buf,
        range: Range<usize>,
        result: Result<usize, NetError>,
    ) {
        let key = Self::to_incoming_conn_id(id);
        let Some(conn) = self.conns.get_mut(&key) else { return };
        let is_into_payload_buf = matches!(
            conn.partial_frame,
            Some(PartialFrame { payload: PayloadReceiveState::Receiving { .. }, .. })
        ) && conn.receive_buf.is_some();
        let n = match result {
            Ok(n) => n,
            Err(error) => {
                // The peer closed the connection, or the network failed. Close this side too, and
                // drop the partly received frame.
                if !is_into_payload_buf {
                    conn.receive_buf = Some(buf);
                }
                if error == TLS_TAMPERED_ERROR {
                    return self
                        .close_after_bad_frame(key, "TLS: the bytes were changed on their way");
                }
                return self.close_conn(key);
            }
        };
        if is_into_payload_buf {
            debug_assert_eq!(n, range.len());
            if conn
                .partial_frame
                .as_ref()
                .is_some_and(|p| range.end < payload_range_in_buffer(&p.header).end)
            {
                return self.receive_more_payload(key, buf, range.end);
            }
            let Some(partial) = conn.partial_frame.take() else { return };
            self.dispatch_request_frame(key, partial.header, partial.body, Some(buf));
        } else {
            conn.unparsed_range.end = range.start + n;
            conn.receive_buf = Some(buf);
        }
        self.parse_frames(key);
    }

    /// Parses the received bytes, and starts the next receive.
    pub(super) fn parse_frames(&mut self, key: IncomingConnId) {
        loop {
            let Some(conn) = self.conns.get_mut(&key) else { return };
            if conn.is_closing
                || conn.receive_buf.is_none()
                || conn.requests_in_flight >= REQUESTS_PER_CONN_MAX
            {
                return;
            }
            match self.parse_next_frame(key) {
                ParseResult::Frame(header, body, payload) => {
                    self.dispatch_request_frame(key, header, body, payload)
                }
                ParseResult::Paused => return,
                ParseResult::NeedsMoreBytes => return self.start_next_receive(key),
                ParseResult::Invalid(why) => return self.close_after_bad_frame(key, &why),
            }
        }
    }

    fn close_after_bad_frame(&mut self, key: IncomingConnId, why: &str) {
        let Some(conn) = self.conns.get(&key) else { return };
        let peer = conn.peer_addr;
        self.core.stats.refused_frames += 1;
        if let Some(others) = self.refusal_log_limiter.try_log_and_take_omitted_count() {
            let core = self.core_index;
            tracing::warn!(core, %peer, why, others, "connection closed after a bad frame");
        }
        self.close_conn(key);
    }

    fn parse_next_frame(&mut self, key: IncomingConnId) -> ParseResult {
        let now_ms = self.now_ms;
        let Some(conn) = self.conns.get_mut(&key) else { return ParseResult::Paused };
        let IncomingConn { receive_buf: Some(buf), unparsed_range, partial_frame: partial, .. } =
            conn
        else {
            return ParseResult::Paused;
        };
        if partial.is_none() {
            let Some(bytes) = buf[unparsed_range.clone()].first_chunk::<HEADER_BYTES>() else {
                return ParseResult::NeedsMoreBytes;
            };
            let header = match Header::decode(bytes, DATA_NODE_BODY_BYTES_MAX) {
                Ok(header) => header,
                Err(e) => return ParseResult::Invalid(e.to_string()),
            };
            if let Err(why) = check_request_header(&header) {
                return ParseResult::Invalid(why.into());
            }
            if conn.user.is_some() && header.opcode == Opcode::Replicate {
                return ParseResult::Invalid("a user's frame for another core".into());
            }
            if conn.user.is_some() && !self.try_begin_user_request(key, &header) {
                return ParseResult::Paused;
            }
            let Some(conn) = self.conns.get_mut(&key) else { return ParseResult::Paused };
            conn.unparsed_range.start += HEADER_BYTES;
            let body =
                Vec::with_capacity(header.body_bytes.min(RECEIVE_BUFFER_BYTES as u32) as usize);
            conn.partial_frame =
                Some(PartialFrame { header, body, payload: PayloadReceiveState::None });
            conn.frame_started_at_ms = now_ms;
        }
        let Some(conn) = self.conns.get_mut(&key) else { return ParseResult::Paused };
        let IncomingConn {
            receive_buf: Some(buf),
            unparsed_range: unparsed,
            partial_frame: Some(frame),
            ..
        } = conn
        else {
            return ParseResult::Paused;
        };
        let wanted = frame.header.body_bytes as usize - frame.body.len();
        let take = wanted.min(unparsed.len());
        frame.body.extend_from_slice(&buf[unparsed.start..unparsed.start + take]);
        unparsed.start += take;
        if take < wanted {
            return ParseResult::NeedsMoreBytes;
        }
        match frame.payload {
            PayloadReceiveState::None if crc32c(&frame.body) != frame.header.body_crc => {
                ParseResult::Invalid("body checksum mismatch".into())
            }
            PayloadReceiveState::None if frame.header.payload_bytes == 0 => {
                match conn.partial_frame.take() {
                    Some(p) => ParseResult::Frame(p.header, p.body, None),
                    None => ParseResult::Paused,
                }
            }
            PayloadReceiveState::None | PayloadReceiveState::Waiting { .. } => {
                self.parse_frame_payload(key)
            }
            PayloadReceiveState::Receiving { .. } => ParseResult::Paused,
            PayloadReceiveState::Discarding { left } => {
                let gone = left.min(unparsed.len());
                unparsed.start += gone;
                frame.payload = PayloadReceiveState::Discarding { left: left - gone };
                if left > gone {
                    return ParseResult::NeedsMoreBytes;
                }
                if let Some(p) = conn.partial_frame.take() {
                    conn.requests_in_flight += 1;
                    self.reply_busy(key, p.header);
                }
                self.parse_next_frame(key)
            }
        }
    }

    /// Gets a buffer for a frame's payload, and copies the payload bytes that have already arrived
    /// into it. A frame consists of a header, a body (the request's parameters) and a payload (file
    /// data). The first two are already parsed.
    fn parse_frame_payload(&mut self, key: IncomingConnId) -> ParseResult {
        let now_ms = self.now_ms;
        let Some(conn) = self.conns.get_mut(&key) else { return ParseResult::Paused };
        let pool = conn.payload_buffer_pool();
        let IncomingConn {
            receive_buf: Some(buf),
            unparsed_range: unparsed,
            partial_frame: Some(frame),
            ..
        } = conn
        else {
            return ParseResult::Paused;
        };
        let place = payload_range_in_buffer(&frame.header);
        let (head, len, need) = (place.start, place.len(), place.end.next_multiple_of(BLOCK_SIZE));
        if unparsed.len() < len.min(BLOCK_SIZE) {
            return ParseResult::NeedsMoreBytes;
        }
        let Some(mut payload_buf) =
            super::slots::alloc_best_fit_buffer(self.net.reactor.arena(), need, pool)
        else {
            if matches!(frame.payload, PayloadReceiveState::None) {
                frame.payload = PayloadReceiveState::Waiting { since_ms: now_ms };
                self.conns_awaiting_buffer.push_back(key);
            }
            return ParseResult::Paused;
        };
        let here = len.min(unparsed.len());
        payload_buf[head..head + here].copy_from_slice(&buf[unparsed.start..unparsed.start + here]);
        unparsed.start += here;
        if here == len {
            return match conn.partial_frame.take() {
                Some(p) => ParseResult::Frame(p.header, p.body, Some(payload_buf)),
                None => ParseResult::Paused,
            };
        }
        self.receive_more_payload(key, payload_buf, head + here);
        ParseResult::Paused
    }

    /// Starts receiving the next bytes of a payload, at most 256 KiB, into `payload_buf`. That
    /// buffer is already filled up to byte `filled_bytes`.
    fn receive_more_payload(&mut self, key: IncomingConnId, payload_buf: Buf, filled_bytes: usize) {
        let Some(IncomingConn { id, partial_frame: Some(frame), .. }) = self.conns.get_mut(&key)
        else {
            return;
        };
        frame.payload = PayloadReceiveState::Receiving { since_ms: self.now_ms };
        let piece = filled_bytes
            ..payload_range_in_buffer(&frame.header)
                .end
                .min(filled_bytes + PAYLOAD_BYTES_PER_RECV_MAX);
        if self.net.recv_exact(*id, payload_buf, piece).is_err() {
            self.close_conn(key);
        }
    }

    /// Retries the connections that wait for a payload buffer, oldest first. A client that waited
    /// too long gets `Busy`. A replication stream keeps waiting instead, with all frames behind it,
    /// because `Busy` would end the stream.
    pub(super) fn retry_conns_awaiting_buffer(&mut self) {
        // The buffer pools that were found empty in this round. Later connections skip these pools,
        // but may still use other pools.
        let mut empty: Vec<BufferPool> = Vec::new();
        for _ in 0..self.conns_awaiting_buffer.len() {
            let Some(key) = self.conns_awaiting_buffer.pop_front() else { break };
            let Some(conn) = self.conns.get_mut(&key).filter(|c| !c.is_closing) else { continue };
            let pool = conn.payload_buffer_pool();
            let Some(PartialFrame { payload, header, .. }) = conn.partial_frame.as_mut() else {
                continue;
            };
            let PayloadReceiveState::Waiting { since_ms } = *payload else { continue };
            if empty.contains(&pool) {
                self.conns_awaiting_buffer.push_back(key);
                continue;
            }
            if pool == BufferPool::Clients && self.now_ms >= since_ms + BUFFER_WAIT_TIMEOUT_MS {
                *payload = PayloadReceiveState::Discarding { left: header.payload_bytes as usize };
                self.parse_frames(key);
                continue;
            }
            self.parse_frames(key);
            let waits = self.conns.get(&key).and_then(|c| c.partial_frame.as_ref());
            if waits.is_some_and(|p| matches!(p.payload, PayloadReceiveState::Waiting { .. })) {
                self.conns_awaiting_buffer.push_back(key);
                empty.push(pool);
            }
        }
    }

    fn reply_busy(&mut self, key: IncomingConnId, header: Header) {
        let mut header = header.reply(ReplyStatus::Busy).with_body(&[]);
        header.retry_after_ms = NO_BUFFER_RETRY_AFTER_MS;
        self.send_reply(Reply { conn: key, header, body: Vec::new(), payload: Vec::new() });
    }

    /// Passes a completely received request frame to the core.
    fn dispatch_request_frame(
        &mut self,
        key: IncomingConnId,
        header: Header,
        body: Vec<u8>,
        payload: Option<Buf>,
    ) {
        let Some(conn) = self.conns.get_mut(&key) else { return };
        let (IncomingConnState::Ready(peer), false) = (&conn.state, conn.is_closing) else {
            return;
        };
        conn.requests_in_flight += 1;
        self.last_request_at_ms = self.now_ms;
        let request = Request { conn: key, peer: *peer, header, body, payload };
        self.core.handle_event(self.now_ms, CoreEvent::Request(request));
    }
}

/// Returns the byte range that a frame's payload takes in its buffer. The range starts at
/// `header.offset_in_chunk % 4096`, so that whole 4 KiB blocks are aligned in the buffer.
fn payload_range_in_buffer(header: &Header) -> Range<usize> {
    let head = header.offset_in_chunk as usize % BLOCK_SIZE;
    head..head + header.payload_bytes as usize
}

/// Checks that a request's opcode and payload length are allowed, before anything is allocated for
/// the frame.
fn check_request_header(header: &Header) -> Result<(), &'static str> {
    if header.is_reply() {
        return Err("a reply instead of a request");
    }
    match header.opcode {
        Opcode::Write
            if header.payload_bytes == header.length_in_chunk && header.length_in_chunk > 0 =>
        {
            Ok(())
        }
        Opcode::Write => Err("a write whose payload is not its length"),
        Opcode::Replicate => Ok(()),
        Opcode::Hello | Opcode::Meta | Opcode::Raft => Err("an opcode that is not allowed here"),
        _ if header.payload_bytes > 0 => Err("an unexpected payload"),
        _ => Ok(()),
    }
}
