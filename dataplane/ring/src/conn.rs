//! Connections: receiving, closing, and the use of their slots in the fixed-file table.
//!
//! A connection's id is its index in the table of connections plus a reuse counter; the index also
//! determines its slot in the fixed-file table. Both are released only when no operation is alive
//! on the connection, so a completion never reaches a later connection. A connection has at most
//! one receive in flight.

use std::net::{Shutdown, SocketAddr, TcpStream};
use std::ops::Range;
use std::os::fd::AsRawFd;

use nix::errno::Errno;

use crate::arena::Buf;
use crate::error::{NetError, OpRejectReason, RejectedOp};
use crate::event::{CloseReason, CompletionToken, Event};
use crate::op::{CancelTarget, Op, RecvOp};
use crate::reactor::Reactor;
use crate::send::SendState;
use crate::slab::SlabKey;

/// Identifies one of the reactor's TCP connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId(pub(crate) SlabKey);

impl ConnId {
    /// Returns the connection's index, which is below `conns_max`, for use in the caller's own
    /// tables. The index is reused after the `Closed` event.
    pub fn index(self) -> usize {
        self.0.index as usize
    }

    /// The id as one number, for logs.
    pub fn to_bits(self) -> u64 {
        self.0.to_bits()
    }

    /// The reverse of [`Self::to_bits`].
    pub fn from_bits(bits: u64) -> ConnId {
        ConnId(SlabKey::from_bits(bits))
    }
}

pub(crate) struct Conn {
    pub(crate) stream: TcpStream,
    pub(crate) peer_addr: SocketAddr,
    /// Number of unfinished operations on this connection, submitted or not.
    pub(crate) ops_in_flight: u32,
    pub(crate) is_receiving: bool,
    /// Whether this is an outgoing connection whose connect has not completed yet.
    pub(crate) is_connecting: bool,
    pub(crate) close_reason: Option<CloseReason>,
    pub(crate) should_close_when_sent: bool,
    pub(crate) send_state: SendState,
}

impl Reactor {
    /// Takes over a connected stream, and sets TCP_NODELAY and the backend's blocking mode.
    pub fn adopt_stream(&mut self, stream: TcpStream) -> Result<ConnId, RejectedOp<TcpStream>> {
        if self.is_stopping {
            return Err(RejectedOp {
                reason: OpRejectReason::ShuttingDown,
                returned_input: stream,
            });
        }
        if self.conns.is_full() {
            return Err(RejectedOp { reason: OpRejectReason::NoCapacity, returned_input: stream });
        }
        // On a non-blocking socket, io_uring would return EAGAIN instead of waiting.
        let prepared = stream
            .set_nonblocking(false)
            .and_then(|()| stream.set_nodelay(true))
            .and_then(|()| stream.peer_addr());
        let peer = match prepared {
            Ok(peer) => peer,
            Err(e) => {
                let errno = Errno::from_raw(e.raw_os_error().unwrap_or(libc::EIO));
                return Err(RejectedOp {
                    reason: OpRejectReason::Os(errno),
                    returned_input: stream,
                });
            }
        };
        let fd = stream.as_raw_fd();
        let conn = Conn {
            stream,
            peer_addr: peer,
            ops_in_flight: 0,
            is_receiving: false,
            is_connecting: false,
            close_reason: None,
            should_close_when_sent: false,
            send_state: SendState::default(),
        };
        let key = match self.conns.insert(conn) {
            Ok(key) => key,
            Err(conn) => {
                return Err(RejectedOp {
                    reason: OpRejectReason::NoCapacity,
                    returned_input: conn.stream,
                });
            }
        };
        match self.ring.set_fixed_file(self.fixed_files.conn_index(key), fd) {
            Ok(()) => Ok(ConnId(key)),
            Err(errno) => match self.conns.remove(key) {
                Some(conn) => Err(RejectedOp {
                    reason: OpRejectReason::Os(errno),
                    returned_input: conn.stream,
                }),
                None => unreachable!("the connection was inserted above"),
            },
        }
    }

    /// Returns how many more connections the reactor can take.
    pub fn free_conn_slots(&self) -> usize {
        self.conns.free_count()
    }

    /// The peer's address, as long as the connection exists.
    pub fn peer_addr(&self, conn: ConnId) -> Option<SocketAddr> {
        self.conns.get(conn.0).map(|c| c.peer_addr)
    }

    /// This side's address, as long as the connection exists.
    pub fn local_addr(&self, conn: ConnId) -> Option<SocketAddr> {
        self.conns.get(conn.0)?.stream.local_addr().ok()
    }

    /// Receives the available bytes, at least one and at most `range.len()`, into `buf[range]`.
    /// [`Event::Received`] follows; the end of the stream is [`NetError::Eof`].
    pub fn recv_available_bytes(
        &mut self,
        conn: ConnId,
        token: CompletionToken,
        buf: Buf,
        range: Range<usize>,
    ) -> Result<(), RejectedOp<Buf>> {
        self.recv(conn, token, buf, range, false)
    }

    /// Receives exactly `range.len()` bytes into `buf[range]`, for example the rest of a payload
    /// directly into its slot. [`Event::Received`] follows, with all bytes or an error.
    pub fn recv_exact(
        &mut self,
        conn: ConnId,
        token: CompletionToken,
        buf: Buf,
        range: Range<usize>,
    ) -> Result<(), RejectedOp<Buf>> {
        self.recv(conn, token, buf, range, true)
    }

    fn recv(
        &mut self,
        conn: ConnId,
        token: CompletionToken,
        buf: Buf,
        buf_range: Range<usize>,
        exact: bool,
    ) -> Result<(), RejectedOp<Buf>> {
        let why = match self.conns.get(conn.0) {
            _ if self.is_stopping => Some(OpRejectReason::ShuttingDown),
            None => Some(OpRejectReason::ConnClosed),
            Some(c) if c.close_reason.is_some() => Some(OpRejectReason::ConnClosed),
            Some(c) if c.is_connecting => Some(OpRejectReason::NotConnected),
            Some(c) if c.is_receiving => Some(OpRejectReason::RecvBusy),
            Some(_) if buf.get(buf_range.clone()).is_none_or(<[u8]>::is_empty) => {
                Some(OpRejectReason::BadRange)
            }
            Some(_) => None,
        };
        if let Some(why) = why {
            return Err(RejectedOp { reason: why, returned_input: buf });
        }
        let op = RecvOp {
            conn: conn.0,
            token,
            buf,
            buf_range,
            transferred_bytes: 0,
            must_fill_buf_range: exact,
        };
        match self.start_op(Op::Recv(op)) {
            Ok(_) => {}
            Err(Op::Recv(op)) => {
                return Err(RejectedOp {
                    reason: OpRejectReason::TooManyOps,
                    returned_input: op.buf,
                });
            }
            Err(_) => unreachable!("start gives back what it was given"),
        }
        if let Some(c) = self.conns.get_mut(conn.0) {
            c.is_receiving = true;
            c.ops_in_flight += 1;
        }
        Ok(())
    }

    pub(crate) fn on_recv_completion(
        &mut self,
        key: SlabKey,
        mut op: RecvOp,
        res: i32,
    ) -> Option<Op> {
        let want = op.buf_range.len();
        let result = if res < 0 {
            Err(self.net_error_from_result(op.conn, res))
        } else {
            op.transferred_bytes += res as usize;
            assert!(op.transferred_bytes <= want, "the kernel received past the buffer");
            if res == 0 {
                Err(NetError::Eof { got: op.transferred_bytes })
            } else if op.must_fill_buf_range && op.transferred_bytes < want {
                self.stats.short_io_resubmit_count += 1;
                self.ops_to_submit.push_back(key);
                return Some(Op::Recv(op));
            } else {
                Ok(op.transferred_bytes)
            }
        };
        let result = match result {
            // Our own shutdown(2) looks like an end of stream; report it as closed on this side.
            Err(NetError::Eof { .. }) if self.is_conn_closing(op.conn) => Err(NetError::Closed),
            other => other,
        };
        let RecvOp { conn, token, buf, buf_range, .. } = op;
        if let Some(c) = self.conns.get_mut(conn) {
            c.is_receiving = false;
        }
        self.ready_events.push(Event::Received {
            conn: ConnId(conn),
            token,
            buf,
            range: buf_range,
            result,
        });
        self.on_conn_op_finished(conn);
        None
    }

    /// Closes a connection at once. Queued messages are returned as `Sent` with an error,
    /// operations in flight are cancelled, and [`Event::Closed`] follows as the last event. Does
    /// nothing if the connection is closing or closed.
    pub fn close(&mut self, conn: ConnId) {
        self.begin_close(conn.0, CloseReason::Asked);
    }

    /// Closes a connection once all queued messages have been handed to the kernel. Further sends
    /// are refused.
    ///
    /// If the peer is still sending, the close can cause a TCP reset, and the peer may lose our
    /// last messages. To avoid that, read to the end of the stream first.
    ///
    /// If the peer never reads, the connection never closes. So set a deadline, and then call
    /// [`Reactor::close`].
    pub fn close_when_sent(&mut self, conn: ConnId) {
        let Some(c) = self.conns.get_mut(conn.0) else { return };
        if c.close_reason.is_some() {
            return;
        }
        c.should_close_when_sent = true;
        if c.send_state.is_drained() {
            self.begin_close(conn.0, CloseReason::Finished);
        }
    }

    pub(crate) fn begin_close(&mut self, key: SlabKey, reason: CloseReason) {
        let Some(c) = self.conns.get_mut(key) else { return };
        if c.close_reason.is_some() {
            return;
        }
        c.close_reason = Some(reason);
        // Shutting the socket down ends the operations that wait for the peer. An error only means
        // that the peer is already gone, so it is ignored.
        let _ = c.stream.shutdown(Shutdown::Both);
        let (in_flight, sending) = (c.ops_in_flight, c.send_state.has_send_in_flight);
        if !sending {
            self.fail_send_queue(key, NetError::Closed);
        }
        if in_flight == 0 {
            self.free_conn(key);
            return;
        }
        // Also cancel the connection's io_uring operations, because shutdown(2) doesn't end an
        // operation that is waiting on a kernel worker thread. If there is no room to queue the
        // cancel, go on without it: the shutdown still ends all other operations.
        if self.start_op(Op::Cancel(CancelTarget::Conn(key))).is_ok()
            && let Some(c) = self.conns.get_mut(key)
        {
            c.ops_in_flight += 1;
        }
    }

    pub(crate) fn is_conn_closing(&self, key: SlabKey) -> bool {
        self.conns.get(key).is_none_or(|c| c.close_reason.is_some())
    }

    /// Converts `res`, the negative errno of a failed io_uring operation on connection `key`, into
    /// a [`NetError`]. Returns `Closed` if the operation was cancelled or this side is closing the
    /// connection.
    pub(crate) fn net_error_from_result(&self, key: SlabKey, res: i32) -> NetError {
        match Errno::from_raw(-res) {
            Errno::ECANCELED => NetError::Closed,
            _ if self.is_conn_closing(key) => NetError::Closed,
            errno => NetError::Os(errno),
        }
    }

    /// Records that an operation on a connection has ended. Frees a closing connection after its
    /// last operation.
    pub(crate) fn on_conn_op_finished(&mut self, key: SlabKey) {
        let Some(c) = self.conns.get_mut(key) else { return };
        c.ops_in_flight -= 1;
        if c.ops_in_flight == 0 && c.close_reason.is_some() {
            self.free_conn(key);
        }
    }

    fn free_conn(&mut self, key: SlabKey) {
        self.clear_fixed_file(self.fixed_files.conn_index(key));
        let Some(conn) = self.conns.remove(key) else { return };
        debug_assert!(conn.ops_in_flight == 0 && conn.send_state.queue.is_empty());
        let reason = conn.close_reason.unwrap_or(CloseReason::Asked);
        self.ready_events.push(Event::Closed { conn: ConnId(key), reason });
    }
}
