//! Sends messages on the reactor's connections. Each connection has a bounded queue of messages,
//! and at most one `sendmsg` in flight.
//!
//! One `sendmsg` carries several messages: those that were queued during the previous send, or
//! within one turn of the event loop. A partial send is continued until everything was sent. A
//! failed send breaks the connection: each queued message is handed back to the caller with the
//! error, and further sends are refused. The `Sent` events come in the order of the messages.

use std::collections::VecDeque;

use nix::errno::Errno;

use crate::conn::{Conn, ConnId};
use crate::error::{NetError, OpRejectReason, RejectedOp};
use crate::event::{CloseReason, CompletionToken, Event};
use crate::op::{FixedFileTable, Op};
use crate::reactor::Reactor;
use crate::ring::{Entry, SocketCall};
use crate::segment::{IoSegment, IoSegments, gather_iovecs};
use crate::slab::SlabKey;

/// Maximum number of iovecs in one sendmsg (the kernel's limit).
const IOV_MAX: usize = 1024;
/// Maximum number of bytes in one sendmsg. The kernel copies these bytes on the reactor's thread,
/// which meanwhile can't give the device new requests. Copying 1 MiB takes about 0.25 ms. With a
/// limit of 8 MiB, reads of 1 MiB were a third slower.
const SENDMSG_BYTES_MAX: usize = 1 << 20;
/// One queued message.
pub(crate) struct OutgoingMessage {
    token: CompletionToken,
    segments: IoSegments,
    total_bytes: usize,
}

/// The sending side of a connection.
#[derive(Default)]
pub(crate) struct SendState {
    pub(crate) queue: VecDeque<OutgoingMessage>,
    /// Bytes of the front message that were already sent.
    first_message_sent_bytes: usize,
    /// Whether a sendmsg is in flight. It points into the messages at the front of the queue, so no
    /// message may be removed until it ends.
    pub(crate) has_send_in_flight: bool,
    /// Number of bytes that the sendmsg in flight covers.
    bytes_in_flight: usize,
    /// The connection is in the reactor's list of connections to send on.
    is_send_scheduled: bool,
    send_error: Option<Errno>,
    sendmsg_args: Option<Box<SendmsgArgs>>,
}

impl SendState {
    /// Whether nothing is queued or in flight: each message was sent or has failed.
    pub(crate) fn is_drained(&self) -> bool {
        self.queue.is_empty() && !self.has_send_in_flight
    }
}

/// The msghdr and iovecs of a sendmsg. The kernel reads them while the send is in flight, so they
/// are boxed to keep them from moving.
struct SendmsgArgs {
    header: libc::msghdr,
    iov: Vec<libc::iovec>,
}

impl SendmsgArgs {
    fn new() -> Box<SendmsgArgs> {
        // SAFETY: an all-zero msghdr is a valid value of that plain C struct.
        let header: libc::msghdr = unsafe { std::mem::zeroed() };
        Box::new(SendmsgArgs { header, iov: Vec::with_capacity(16) })
    }
}

impl Reactor {
    /// Queues a message of one or more segments. [`Event::Sent`] follows when it was completely
    /// handed to the network, or has failed. Messages of a connection are sent in order.
    pub fn send(
        &mut self,
        conn: ConnId,
        token: CompletionToken,
        segments: impl Into<IoSegments>,
    ) -> Result<(), RejectedOp<IoSegments>> {
        let segments = segments.into();
        let total = segments.total_bytes();
        let limit = self.cfg.send_queue_messages_max;
        let bad_range = || {
            total == 0
                || segments.as_slice().iter().any(|s| match s {
                    IoSegment::Buf(_, r) | IoSegment::Shared(_, r) => s.len() != r.len(),
                    IoSegment::Bytes(_) | IoSegment::Static(_) => false,
                })
        };
        let reason = match self.conns.get_mut(conn.0) {
            _ if self.is_stopping => OpRejectReason::ShuttingDown,
            None => OpRejectReason::ConnClosed,
            Some(c) if c.close_reason.is_some() || c.should_close_when_sent => {
                OpRejectReason::ConnClosed
            }
            Some(c) if c.is_connecting => OpRejectReason::NotConnected,
            Some(c) if c.send_state.send_error.is_some() => OpRejectReason::ConnClosed,
            Some(c) if c.send_state.queue.len() >= limit => OpRejectReason::QueueFull,
            Some(_) if bad_range() => OpRejectReason::BadRange,
            Some(c) => {
                c.send_state.queue.push_back(OutgoingMessage {
                    token,
                    segments,
                    total_bytes: total,
                });
                self.schedule_send(conn.0);
                return Ok(());
            }
        };
        Err(RejectedOp { reason, returned_input: segments })
    }

    fn schedule_send(&mut self, key: SlabKey) {
        let Some(c) = self.conns.get_mut(key) else { return };
        if !c.send_state.is_send_scheduled && !c.send_state.has_send_in_flight {
            c.send_state.is_send_scheduled = true;
            self.conns_with_queued_sends.push(key);
        }
    }

    /// Starts one sendmsg on each connection that has queued messages and no sendmsg in flight.
    pub(crate) fn start_queued_sends(&mut self) {
        let list = std::mem::take(&mut self.conns_with_queued_sends);
        for &key in &list {
            let Some(c) = self.conns.get_mut(key) else { continue };
            c.send_state.is_send_scheduled = false;
            let s = &c.send_state;
            if s.has_send_in_flight
                || s.queue.is_empty()
                || c.close_reason.is_some()
                || s.send_error.is_some()
            {
                continue;
            }
            if self.start_op(Op::Send { conn: key }).is_err() {
                // This shouldn't happen, since the table of operations has room for one send per
                // connection. If it does, retry in the next turn of the event loop.
                self.schedule_send(key);
                continue;
            }
            if let Some(c) = self.conns.get_mut(key) {
                c.send_state.has_send_in_flight = true;
                c.ops_in_flight += 1;
            }
        }
        // Reuse the vector's allocation, unless the loop above has put connections back into
        // `conns_with_queued_sends` for a retry.
        if self.conns_with_queued_sends.is_empty() {
            self.conns_with_queued_sends = list;
            self.conns_with_queued_sends.clear();
        }
    }

    pub(crate) fn on_send_completion(&mut self, key: SlabKey, res: i32) {
        self.advance_send_queue(key, res);
        if self
            .conns
            .get(key)
            .is_some_and(|c| c.should_close_when_sent && c.send_state.is_drained())
        {
            self.begin_close(key, CloseReason::Finished);
        }
        self.on_conn_op_finished(key);
    }

    /// Removes `res` sent bytes from the front of the queue, or handles an error. Complete messages
    /// are returned as events.
    fn advance_send_queue(&mut self, key: SlabKey, res: i32) {
        let closing = self.is_conn_closing(key);
        let Some(c) = self.conns.get_mut(key) else { return };
        let s = &mut c.send_state;
        s.has_send_in_flight = false;
        let mut left = res.max(0) as usize;
        assert!(left <= s.bytes_in_flight, "the kernel sent more than it was given");
        s.bytes_in_flight = 0;
        while let Some(front) = s.queue.front() {
            let rest = front.total_bytes - s.first_message_sent_bytes;
            if left < rest {
                s.first_message_sent_bytes += left;
                break;
            }
            left -= rest;
            s.first_message_sent_bytes = 0;
            let Some(m) = s.queue.pop_front() else { break };
            self.ready_events.push(m.into_sent_event(key, Ok(())));
        }
        let retry = matches!(Errno::from_raw(-res), Errno::EAGAIN | Errno::EINTR);
        if closing {
            self.fail_send_queue(key, NetError::Closed);
        } else if res < 0 && !retry {
            let errno = Errno::from_raw(-res);
            if let Some(c) = self.conns.get_mut(key) {
                c.send_state.send_error = Some(errno);
            }
            let close = self.conns.get(key).is_some_and(|c| c.should_close_when_sent);
            self.fail_send_queue(key, NetError::Os(errno));
            if close {
                self.begin_close(key, CloseReason::Broken(errno));
            }
        } else if !self.conns.get(key).is_some_and(|c| c.send_state.queue.is_empty()) {
            self.schedule_send(key);
        }
    }

    /// Fails every message in the connection's send queue: each message gets a `Sent` event with
    /// `error`. Call this only while no send is in flight.
    pub(crate) fn fail_send_queue(&mut self, key: SlabKey, error: NetError) {
        let Some(c) = self.conns.get_mut(key) else { return };
        debug_assert!(!c.send_state.has_send_in_flight);
        c.send_state.first_message_sent_bytes = 0;
        while let Some(m) = c.send_state.queue.pop_front() {
            self.ready_events.push(m.into_sent_event(key, Err(error)));
        }
    }
}

impl OutgoingMessage {
    fn into_sent_event(self, key: SlabKey, result: Result<(), NetError>) -> Event {
        Event::Sent { conn: ConnId(key), token: self.token, segments: self.segments, result }
    }
}

/// Builds the submission entry that sends the front of `conn`'s queue: at most `IOV_MAX` iovecs and
/// `SENDMSG_BYTES_MAX` bytes.
pub(crate) fn build_send_entry(key: SlabKey, conn: &mut Conn, t: FixedFileTable) -> Entry {
    let s = &mut conn.send_state;
    let scratch = s.sendmsg_args.get_or_insert_with(SendmsgArgs::new);
    scratch.iov.clear();
    let mut skip = s.first_message_sent_bytes;
    let mut covered = 0;
    for m in &s.queue {
        if scratch.iov.len() >= IOV_MAX || covered >= SENDMSG_BYTES_MAX {
            break;
        }
        let bytes_max = SENDMSG_BYTES_MAX - covered;
        let got = gather_iovecs(m.segments.as_slice(), skip, IOV_MAX, bytes_max, &mut scratch.iov);
        covered += got;
        if got < m.total_bytes - skip {
            break;
        }
        skip = 0;
    }
    s.bytes_in_flight = covered;
    scratch.header.msg_iov = scratch.iov.as_mut_ptr();
    scratch.header.msg_iovlen = scratch.iov.len();
    let call = SocketCall::Send { message: &raw const scratch.header };
    Entry::Socket { socket: t.conn_index(key), call }
}
