//! One encrypted connection on the ring (R111).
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

/// The token of the sends and receives of records.
pub(super) const RECORDS: Token = Token(u64::MAX - 1);
/// The error of a receive whose TLS records were changed in transit.
pub(in crate::reactor_glue) const ALTERED: NetError = NetError::Os(Errno::EBADMSG);
/// Bytes of one receive between payloads. An idle connection keeps no more.
const IDLE_BYTES: usize = 16 << 10;

/// A receive of plain bytes that is in progress.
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
    /// The buffer for records, unless the ring has it, and the part of it that is not decrypted.
    records: Option<Buf>,
    unread: Range<usize>,
    /// Messages that are not sent completely.
    queue: VecDeque<Segments>,
    /// Bytes of `queue` that are encrypted.
    encrypted: usize,
    /// The ring has a batch.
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
        let (mut skip, mut bytes_left, mut plain) = (self.encrypted, BATCH_BYTES, Vec::new());
        for segment in self.queue.iter().flat_map(Segments::as_slice) {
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
        self.encrypted += BATCH_BYTES - bytes_left;
        self.is_sending = true;
        if self.tls.encrypt(&plain, &mut records).is_err()
            || ring.send(self.conn, RECORDS, records).is_err()
        {
            ring.close(self.conn);
        }
    }

    /// The ring has sent the batch: returns the messages that ended in it.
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

    /// The connection is closed: returns the messages that are left.
    pub(super) fn unsent(self) -> impl Iterator<Item = NetEvent> {
        debug_assert!(self.wanted.is_none(), "the ring has ended its receive");
        self.queue.into_iter().map(move |m| sent(self.conn, m, Err(NetError::Closed)))
    }

    /// Begins a receive. Returns its event if the bytes are here already.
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

    /// The ring has received records. Returns the event of the caller's receive if that has ended.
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
        let mut unfilled = &mut wanted.buf[wanted.range.start + wanted.done..wanted.range.end];
        if self.tls.decrypt(&mut records, &mut unfilled).is_err() {
            return self.end_receive(Some(ALTERED));
        }
        self.unread.start = self.unread.end - records.len();
        let missing = unfilled.len();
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
