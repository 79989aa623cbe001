//! Outgoing TCP connections of the reactor. A socket is in the fixed-file table as soon as it is
//! created.
//!
//! A socket that is still connecting has an id and a slot in the table of connections, like an
//! accepted socket. So both kinds share the code that closes, cancels, detects stale ids, and waits
//! for the last completions at shutdown. Sends and receives are refused until the socket is
//! connected. A linked timeout limits how long the connect may take.

use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use std::time::Duration;

use io_uring::types::Timespec;
use nix::errno::Errno;
use nix::sys::socket::SockaddrStorage;

use crate::conn::{Conn, ConnId};
use crate::error::{NetError, OpRejectReason};
use crate::event::{CloseReason, CompletionToken, Event};
use crate::op::{FixedFileTable, Op};
use crate::reactor::Reactor;
use crate::ring::{Entry, LinkedTimeout, SocketCall};
use crate::send::SendState;
use crate::slab::SlabKey;

/// A connect in progress.
pub(crate) struct ConnectOp {
    pub(crate) conn: SlabKey,
    token: CompletionToken,
    /// The address to connect to. The kernel reads it during the operation, so it is boxed to keep
    /// it from moving.
    peer_addr: Box<SockaddrStorage>,
    /// The linked timeout operation that cancels this connect if it takes too long.
    pub(crate) timeout_op: SlabKey,
}

/// The time limit of a connect, submitted as a linked operation.
pub(crate) struct ConnectTimeoutOp {
    pub(crate) conn: SlabKey,
    duration: Duration,
    timespec: Box<Timespec>,
}

impl Reactor {
    /// Connects to `addr`. [`Event::Connected`] follows, with ETIMEDOUT after `timeout` at the
    /// latest. After a failure, [`Event::Closed`] follows. Sets TCP_NODELAY. The connection can be
    /// closed at any time, but sends and receives are possible only once it is connected.
    pub fn connect(
        &mut self,
        addr: SocketAddr,
        token: CompletionToken,
        timeout: Duration,
    ) -> Result<ConnId, OpRejectReason> {
        if self.is_stopping {
            return Err(OpRejectReason::ShuttingDown);
        }
        if self.conns.is_full() {
            return Err(OpRejectReason::NoCapacity);
        }
        let stream = TcpStream::from(crate::sys::tcp_socket(&addr).map_err(OpRejectReason::Os)?);
        if let Err(e) = stream.set_nodelay(true) {
            return Err(OpRejectReason::Os(Errno::from_raw(e.raw_os_error().unwrap_or(libc::EIO))));
        }
        let fd = stream.as_raw_fd();
        let conn = Conn {
            stream,
            peer_addr: addr,
            ops_in_flight: 0,
            is_receiving: false,
            is_connecting: true,
            close_reason: None,
            should_close_when_sent: false,
            send_state: SendState::default(),
        };
        let Ok(key) = self.conns.insert(conn) else { return Err(OpRejectReason::NoCapacity) };
        if let Err(errno) = self.ring.set_fixed_file(self.fixed_files.conn_index(key), fd) {
            self.conns.remove(key);
            return Err(OpRejectReason::Os(errno));
        }
        if self.start_connect(key, addr, token, timeout).is_none() {
            self.clear_fixed_file(self.fixed_files.conn_index(key));
            self.conns.remove(key);
            return Err(OpRejectReason::TooManyOps);
        }
        Ok(ConnId(key))
    }

    /// Starts the connect operation and its linked timeout. Returns `None` if the table of
    /// operations is full. The table is sized so that this should never happen.
    fn start_connect(
        &mut self,
        conn: SlabKey,
        addr: SocketAddr,
        token: CompletionToken,
        timeout: Duration,
    ) -> Option<()> {
        let timespec = Box::new(Timespec::from(timeout));
        // Don't queue the timeout by itself: io_uring needs a linked timeout directly after the
        // connect that it limits.
        let limit = self.insert_linked_op(Op::ConnectTimeout(ConnectTimeoutOp {
            conn,
            duration: timeout,
            timespec,
        }))?;
        let addr = Box::new(SockaddrStorage::from(addr));
        let op = Op::Connect(ConnectOp { conn, token, peer_addr: addr, timeout_op: limit });
        if self.start_op(op).is_err() {
            self.remove_unsubmitted_op(limit);
            return None;
        }
        if let Some(c) = self.conns.get_mut(conn) {
            c.ops_in_flight += 2;
        }
        Some(())
    }

    pub(crate) fn on_connect_completion(&mut self, op: &ConnectOp, res: i32) {
        let key = op.conn;
        let result = match res {
            0.. => Ok(()),
            // Nobody closed the connection, so only the linked timeout can have cancelled this
            // connect. Report ETIMEDOUT.
            res if -res == libc::ECANCELED && !self.is_conn_closing(key) => {
                Err(NetError::Os(Errno::ETIMEDOUT))
            }
            res => Err(self.net_error_from_result(key, res)),
        };
        // If the caller has closed the connection meanwhile, report `Closed` even if the connect
        // succeeded.
        let result = if self.is_conn_closing(key) { Err(NetError::Closed) } else { result };
        if let Some(c) = self.conns.get_mut(key) {
            c.is_connecting = false;
        }
        self.ready_events.push(Event::Connected { conn: ConnId(key), token: op.token, result });
        if let Err(NetError::Os(errno)) = result {
            self.begin_close(key, CloseReason::Broken(errno));
        }
        self.on_conn_op_finished(key);
    }
}

pub(crate) fn build_connect_entry(op: &ConnectOp, t: FixedFileTable) -> Entry {
    let call = SocketCall::Connect { address: &raw const *op.peer_addr };
    Entry::Socket { socket: t.conn_index(op.conn), call }
}

pub(crate) fn build_linked_timeout(key: SlabKey, op: &ConnectTimeoutOp) -> LinkedTimeout {
    let timespec = &raw const *op.timespec;
    LinkedTimeout { user_data: key.to_bits(), duration: op.duration, timespec }
}
