//! One TLS-encrypted connection of the io_uring reactor (R111).
//!
//! Outgoing messages are encrypted into a separate buffer, never in place, because a reply may
//! share its blocks with the RAM cache. Each connection has at most one such buffer in flight.
//! Received TLS records are decrypted into the caller's buffer, so the data stays aligned for
//! direct I/O.

use super::{CoreReactor, NetEvent};
use ebb_ring::{
    Buf, CompletionToken, ConnId, Errno, Event, IoSegments, NetError, OpRejectReason, RejectedOp,
};
use ebb_rpc::tls::{ENCRYPT_BATCH_BYTES, Tls};
use std::collections::VecDeque;
use std::io::IoSlice;
use std::ops::Range;

/// The reactor token that marks sends and receives of encrypted TLS records.
pub(super) const TLS_RECORD_IO_TOKEN: CompletionToken = CompletionToken(u64::MAX - 1);
/// The error of a receive whose TLS records were changed in transit.
pub(in crate::reactor_glue) const TLS_TAMPERED_ERROR: NetError = NetError::Os(Errno::EBADMSG);
/// Size in bytes of the buffer for TLS records while no large payload is being received. An idle
/// connection holds no more than this.
const SMALL_RECEIVE_BUFFER_BYTES: usize = 16 << 10;

/// An unfinished receive: a caller waits for decrypted bytes in `buf[buf_range]`.
#[derive(Debug)]
struct PendingReceive {
    buf: Buf,
    buf_range: Range<usize>,
    received_bytes: usize,
    must_fill_buf_range: bool,
}

#[derive(Debug)]
pub(super) struct EncryptedConn {
    conn: ConnId,
    tls: Tls,
    pending_receive: Option<PendingReceive>,
    /// The buffer for received TLS records. `None` before the first receive, and while a receive
    /// into it is in flight.
    tls_records: Option<Buf>,
    undecrypted_range: Range<usize>,
    /// Messages that are not sent completely.
    send_queue: VecDeque<IoSegments>,
    /// Number of bytes at the front of `send_queue` that are already encrypted.
    send_queue_encrypted_bytes: usize,
    /// Whether a send of encrypted TLS records is in flight.
    is_sending: bool,
    should_close_when_sent: bool,
}

impl EncryptedConn {
    pub(super) fn new(conn: ConnId, tls: Tls) -> Self {
        Self {
            conn,
            tls,
            pending_receive: None,
            tls_records: None,
            undecrypted_range: 0..0,
            send_queue: VecDeque::new(),
            send_queue_encrypted_bytes: 0,
            is_sending: false,
            should_close_when_sent: false,
        }
    }

    pub(super) fn send(&mut self, segments: IoSegments) -> Result<(), OpRejectReason> {
        if self.should_close_when_sent {
            return Err(OpRejectReason::ConnClosed);
        }
        self.send_queue.push_back(segments);
        Ok(())
    }

    pub(super) fn close_when_sent(&mut self, ring: &mut dyn CoreReactor) {
        self.should_close_when_sent = true;
        if self.send_queue.is_empty() {
            ring.close_when_sent(self.conn);
        }
    }

    /// Encrypts the next queued bytes, at most `ENCRYPT_BATCH_BYTES`, and starts sending them.
    /// Several small messages may go into one TLS record. Does nothing while an earlier send is in
    /// flight.
    pub(super) fn encrypt_and_send_queued(&mut self, ring: &mut dyn CoreReactor) {
        if self.is_sending || self.send_queue.is_empty() {
            return;
        }
        let (mut skip, mut bytes_left, mut plain) =
            (self.send_queue_encrypted_bytes, ENCRYPT_BATCH_BYTES, Vec::new());
        for segment in self.send_queue.iter().flat_map(IoSegments::as_slice) {
            let rest = segment.bytes().get(skip..).unwrap_or_default();
            skip = skip.saturating_sub(segment.len());
            let piece = &rest[..rest.len().min(bytes_left)];
            if !piece.is_empty() {
                plain.push(IoSlice::new(piece));
            }
            bytes_left -= piece.len();
            if bytes_left == 0 {
                break;
            }
        }
        let mut records = Vec::new();
        self.send_queue_encrypted_bytes += ENCRYPT_BATCH_BYTES - bytes_left;
        self.is_sending = true;
        if self.tls.encrypt(&plain, &mut records).is_err()
            || ring.send(self.conn, TLS_RECORD_IO_TOKEN, records.into()).is_err()
        {
            ring.close(self.conn);
        }
    }

    /// Handles a completed send of TLS records: adds a `Sent` event to `events` for each message
    /// that is now sent completely.
    pub(super) fn on_tls_records_sent(
        &mut self,
        ring: &mut dyn CoreReactor,
        result: Result<(), NetError>,
        events: &mut VecDeque<NetEvent>,
    ) {
        if result.is_err() {
            return ring.close(self.conn);
        }
        self.is_sending = false;
        while let Some(segments) =
            self.send_queue.pop_front_if(|m| m.total_bytes() <= self.send_queue_encrypted_bytes)
        {
            self.send_queue_encrypted_bytes -= segments.total_bytes();
            events.push_back(build_sent_event(self.conn, segments, Ok(())));
        }
        if self.should_close_when_sent {
            self.close_when_sent(ring);
        }
    }

    /// Returns a failed `Sent` event for each message that was still queued when the connection
    /// closed.
    pub(super) fn into_unsent_events(self) -> impl Iterator<Item = NetEvent> {
        debug_assert!(self.pending_receive.is_none(), "the ring has ended its receive");
        self.send_queue
            .into_iter()
            .map(move |m| build_sent_event(self.conn, m, Err(NetError::Closed)))
    }

    /// Starts receiving decrypted bytes into `buf[range]`. Returns the completion event at once if
    /// enough bytes have already arrived.
    pub(super) fn recv(
        &mut self,
        ring: &mut dyn CoreReactor,
        buf: Buf,
        buf_range: Range<usize>,
        exact: bool,
    ) -> Result<Option<NetEvent>, RejectedOp<Buf>> {
        if self.pending_receive.is_some() {
            return Err(RejectedOp { reason: OpRejectReason::RecvBusy, returned_input: buf });
        }
        if buf.get(buf_range.clone()).is_none_or(<[u8]>::is_empty) {
            return Err(RejectedOp { reason: OpRejectReason::BadRange, returned_input: buf });
        }
        self.pending_receive =
            Some(PendingReceive { buf, buf_range, received_bytes: 0, must_fill_buf_range: exact });
        Ok(self.decrypt(ring))
    }

    /// Handles encrypted bytes that have arrived from the socket: decrypts them into the buffer
    /// that was passed to `recv`. If that `recv` is now complete or has failed, returns its
    /// `Received` event.
    pub(super) fn on_tls_records_received(
        &mut self,
        ring: &mut dyn CoreReactor,
        records: Buf,
        result: Result<usize, NetError>,
    ) -> Option<NetEvent> {
        (self.tls_records, self.undecrypted_range) = (Some(records), 0..result.unwrap_or(0));
        match result {
            Ok(_) => self.decrypt(ring),
            Err(e) => self.end_receive(Some(e)),
        }
    }

    fn decrypt(&mut self, ring: &mut dyn CoreReactor) -> Option<NetEvent> {
        let wanted = self.pending_receive.as_mut()?;
        let mut records =
            self.tls_records.as_ref().map_or(&[][..], |buf| &buf[self.undecrypted_range.clone()]);
        let mut unfilled =
            &mut wanted.buf[wanted.buf_range.start + wanted.received_bytes..wanted.buf_range.end];
        if self.tls.decrypt(&mut records, &mut unfilled).is_err() {
            return self.end_receive(Some(TLS_TAMPERED_ERROR));
        }
        self.undecrypted_range.start = self.undecrypted_range.end - records.len();
        let missing = unfilled.len();
        wanted.received_bytes = wanted.buf_range.len() - missing;
        if missing == 0 || !wanted.must_fill_buf_range && wanted.received_bytes > 0 {
            return self.end_receive(None);
        }
        debug_assert!(self.undecrypted_range.is_empty());
        let is_large =
            wanted.must_fill_buf_range && wanted.buf_range.len() > SMALL_RECEIVE_BUFFER_BYTES;
        let bytes = if is_large { ENCRYPT_BATCH_BYTES } else { SMALL_RECEIVE_BUFFER_BYTES };
        let buf = self.tls_records.take().filter(|buf| buf.len() == bytes);
        let buf = buf.unwrap_or_else(|| Buf::unpooled(bytes));
        match ring.recv_available_bytes(self.conn, TLS_RECORD_IO_TOKEN, buf, 0..bytes) {
            Ok(()) => None,
            Err(_) => self.end_receive(Some(NetError::Closed)),
        }
    }

    fn end_receive(&mut self, error: Option<NetError>) -> Option<NetEvent> {
        let PendingReceive { buf, buf_range, received_bytes: done, .. } =
            self.pending_receive.take()?;
        let (conn, result) = (self.conn, error.map_or(Ok(done), Err));
        Some(NetEvent::Ring(Event::Received {
            conn,
            token: CompletionToken(0),
            buf,
            range: buf_range,
            result,
        }))
    }
}

fn build_sent_event(conn: ConnId, segments: IoSegments, result: Result<(), NetError>) -> NetEvent {
    NetEvent::Ring(Event::Sent { conn, token: CompletionToken(0), segments, result })
}
