//! One TLS-encrypted connection of the io_uring reactor (R111).
//!
//! Messages are encrypted into a buffer of their own, never in place: a reply shares its blocks
//! with the `dram` tier. The ring has one such batch at a time. Received records are decrypted into
//! the caller's buffer, which stays aligned for the device.

use super::NetEvent;
use ebb_ring::{Buf, ConnId, Errno, Event, NetError, Reactor, Refusal, Rejected, Segments, Token};
use ebb_rpc::tls::{BATCH_BYTES, Tls};
use std::collections::VecDeque;
use std::io::IoSlice;
use std::ops::Range;

/// The reactor token that marks sends and receives of encrypted TLS records.
pub(super) const RECORDS: Token = Token(u64::MAX - 1);
/// The error of a receive whose TLS records were changed in transit.
pub(in crate::reactor_glue) const ALTERED: NetError = NetError::Os(Errno::EBADMSG);
/// Size in bytes of the buffer for TLS records while no large payload is being received. An idle
/// connection holds no more than this.
const IDLE_BYTES: usize = 16 << 10;

/// A caller's request to receive decrypted bytes into `buf[range]`, which is not complete yet.
#[derive(Debug)]
struct Wanted {
    buf: Buf,
    range: Range<usize>,
    done: usize,
    exact: bool,
}

#[derive(Debug)]
pub(super) struct Encrypted {
    conn: ConnId,
    tls: Tls,
    wanted: Option<Wanted>,
    /// The buffer for received TLS records. `None` before the first receive, and while a receive
    /// into it is in flight.
    records: Option<Buf>,
    unread: Range<usize>,
    /// Messages that are not sent completely.
    queue: VecDeque<Segments>,
    /// Number of bytes at the front of `send_queue` that are already encrypted.
    encrypted: usize,
    /// Whether a send of encrypted TLS records is in flight.
    is_sending: bool,
    close_when_sent: bool,
}

impl Encrypted {
    pub(super) fn new(conn: ConnId, tls: Tls) -> Self {
        Self {
            conn,
            tls,
            wanted: None,
            records: None,
            unread: 0..0,
            queue: VecDeque::new(),
            encrypted: 0,
            is_sending: false,
            close_when_sent: false,
        }
    }

    pub(super) fn send(&mut self, segments: Segments) -> Result<(), Refusal> {
        if self.close_when_sent {
            return Err(Refusal::ConnClosed);
        }
        self.queue.push_back(segments);
        Ok(())
    }

    pub(super) fn close_when_sent(&mut self, ring: &mut Reactor) {
        self.close_when_sent = true;
        if self.queue.is_empty() {
            ring.close_when_sent(self.conn);
        }
    }

    /// Encrypts the next bytes of the queue, and sends them. Small messages share their records.
    pub(super) fn send_batch(&mut self, ring: &mut Reactor) {
        if self.is_sending || self.queue.is_empty() {
            return;
        }
        let (mut skip, mut room, mut plain) = (self.encrypted, BATCH_BYTES, Vec::new());
        for segment in self.queue.iter().flat_map(Segments::as_slice) {
            let rest = segment.bytes().get(skip..).unwrap_or_default();
            skip = skip.saturating_sub(segment.len());
            let piece = &rest[..rest.len().min(room)];
            if !piece.is_empty() {
                plain.push(IoSlice::new(piece));
            }
            room -= piece.len();
            if room == 0 {
                break;
            }
        }
        let mut records = Vec::new();
        self.encrypted += BATCH_BYTES - room;
        self.is_sending = true;
        if self.tls.encrypt(&plain, &mut records).is_err()
            || ring.send(self.conn, RECORDS, records).is_err()
        {
            ring.close(self.conn);
        }
    }

    /// Handles a completed send of TLS records: adds a `Sent` event to `events` for each message
    /// that is now sent completely.
    pub(super) fn batch_sent(
        &mut self,
        ring: &mut Reactor,
        result: Result<(), NetError>,
        events: &mut VecDeque<NetEvent>,
    ) {
        if result.is_err() {
            return ring.close(self.conn);
        }
        self.is_sending = false;
        while let Some(segments) = self.queue.pop_front_if(|m| m.total() <= self.encrypted) {
            self.encrypted -= segments.total();
            events.push_back(sent(self.conn, segments, Ok(())));
        }
        if self.close_when_sent {
            self.close_when_sent(ring);
        }
    }

    /// Returns a failed `Sent` event for each message that was still queued when the connection
    /// closed.
    pub(super) fn unsent(self) -> impl Iterator<Item = NetEvent> {
        debug_assert!(self.wanted.is_none(), "the ring has ended its receive");
        self.queue.into_iter().map(move |m| sent(self.conn, m, Err(NetError::Closed)))
    }

    /// Starts receiving decrypted bytes into `buf[range]`. Returns the completion event at once if
    /// enough bytes have already arrived.
    pub(super) fn recv(
        &mut self,
        ring: &mut Reactor,
        buf: Buf,
        range: Range<usize>,
        exact: bool,
    ) -> Result<Option<NetEvent>, Rejected<Buf>> {
        if self.wanted.is_some() {
            return Err(Rejected { why: Refusal::RecvBusy, back: buf });
        }
        if buf.get(range.clone()).is_none_or(<[u8]>::is_empty) {
            return Err(Rejected { why: Refusal::BadRange, back: buf });
        }
        self.wanted = Some(Wanted { buf, range, done: 0, exact });
        Ok(self.decrypt(ring))
    }

    /// Decrypts TLS records that have arrived. Returns the completion event of the caller's receive
    /// if that receive is now complete or has failed.
    pub(super) fn received(
        &mut self,
        ring: &mut Reactor,
        records: Buf,
        result: Result<usize, NetError>,
    ) -> Option<NetEvent> {
        (self.records, self.unread) = (Some(records), 0..result.unwrap_or(0));
        match result {
            Ok(_) => self.decrypt(ring),
            Err(e) => self.end_receive(Some(e)),
        }
    }

    fn decrypt(&mut self, ring: &mut Reactor) -> Option<NetEvent> {
        let wanted = self.wanted.as_mut()?;
        let mut records = self.records.as_ref().map_or(&[][..], |buf| &buf[self.unread.clone()]);
        let mut room = &mut wanted.buf[wanted.range.start + wanted.done..wanted.range.end];
        if self.tls.decrypt(&mut records, &mut room).is_err() {
            return self.end_receive(Some(ALTERED));
        }
        self.unread.start = self.unread.end - records.len();
        let missing = room.len();
        wanted.done = wanted.range.len() - missing;
        if missing == 0 || !wanted.exact && wanted.done > 0 {
            return self.end_receive(None);
        }
        debug_assert!(self.unread.is_empty());
        let is_large = wanted.exact && wanted.range.len() > IDLE_BYTES;
        let bytes = if is_large { BATCH_BYTES } else { IDLE_BYTES };
        let buf = self.records.take().filter(|buf| buf.len() == bytes);
        let buf = buf.unwrap_or_else(|| Buf::unpooled(bytes));
        match ring.recv_some(self.conn, RECORDS, buf, 0..bytes) {
            Ok(()) => None,
            Err(_) => self.end_receive(Some(NetError::Closed)),
        }
    }

    fn end_receive(&mut self, error: Option<NetError>) -> Option<NetEvent> {
        let Wanted { buf, range, done, .. } = self.wanted.take()?;
        let (conn, result) = (self.conn, error.map_or(Ok(done), Err));
        Some(NetEvent::Ring(Event::Received { conn, token: Token(0), buf, range, result }))
    }
}

fn sent(conn: ConnId, segments: Segments, result: Result<(), NetError>) -> NetEvent {
    NetEvent::Ring(Event::Sent { conn, token: Token(0), segments, result })
}
