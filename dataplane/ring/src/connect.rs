//! Outgoing connections. The socket belongs to the ring as soon as it is created.
//!
//! A connecting socket has an id and a slot in the table of connections, like an accepted one. So
//! closing, cancelling, generations and the final drain use the same code. Sends and receives are
//! refused until it is connected. A linked timeout limits the time of the connect.

use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use std::time::Duration;

use io_uring::types::{Fixed, Timespec};
use io_uring::{opcode, squeue};
use nix::errno::Errno;
use nix::sys::socket::{SockaddrLike, SockaddrStorage};

use crate::conn::{Conn, ConnId};
use crate::error::{NetError, Refusal};
use crate::event::{CloseReason, Event, Token};
use crate::op::{FixedFileTable, Op};
use crate::reactor::Reactor;
use crate::send::SendState;
use crate::slab::Key;

/// A connect in progress.
pub(crate) struct Connect {
    pub(crate) conn: Key,
    token: Token,
    /// The address to connect to. The kernel reads it during the operation, so it is boxed to keep
    /// it from moving.
    addr: Box<SockaddrStorage>,
    /// The linked timeout operation that cancels this connect if it takes too long.
    pub(crate) timeout_op: Key,
}

/// The time limit of a connect, submitted as a linked operation.
pub(crate) struct ConnectLimit {
    pub(crate) conn: Key,
    timeout: Box<Timespec>,
}

impl Reactor {
    /// Connects to `addr`. [`Event::Connected`] follows, with ETIMEDOUT after `timeout` at the
    /// latest. After a failure, [`Event::Closed`] follows. Sets TCP_NODELAY. The connection can be
    /// closed at any time, but sends and receives are possible only once it is connected.
    pub fn connect(
        &mut self,
        addr: SocketAddr,
        token: Token,
        timeout: Duration,
    ) -> Result<ConnId, Refusal> {
        if self.is_stopping {
            return Err(Refusal::ShuttingDown);
        }
        if self.conns.is_full() {
            return Err(Refusal::NoCapacity);
        }
        let stream = TcpStream::from(crate::sys::tcp_socket(&addr).map_err(Refusal::Os)?);
        if let Err(e) = stream.set_nodelay(true) {
            return Err(Refusal::Os(Errno::from_raw(e.raw_os_error().unwrap_or(libc::EIO))));
        }
        let fd = stream.as_raw_fd();
        let conn = Conn {
            stream,
            peer: addr,
            ops_in_flight: 0,
            is_receiving: false,
            is_connecting: true,
            close_reason: None,
            close_when_sent: false,
            send_state: SendState::default(),
        };
        let Ok(key) = self.conns.insert(conn) else { return Err(Refusal::NoCapacity) };
        if let Err(errno) = self.ring.set_fixed_file(self.fixed_files.conn(key), fd) {
            self.conns.remove(key);
            return Err(Refusal::Os(errno));
        }
        if self.start_connect(key, addr, token, timeout).is_none() {
            self.clear_fixed_file(self.fixed_files.conn(key));
            self.conns.remove(key);
            return Err(Refusal::TooManyOps);
        }
        Ok(ConnId(key))
    }

    /// Starts the connect operation and its linked timeout. Returns `None` if the table of
    /// operations is full, which its size should prevent.
    fn start_connect(
        &mut self,
        conn: Key,
        addr: SocketAddr,
        token: Token,
        timeout: Duration,
    ) -> Option<()> {
        let after = Box::new(Timespec::from(timeout));
        // Don't queue the timeout by itself: io_uring needs a linked timeout directly after the
        // connect that it limits.
        let limit =
            self.insert_linked_op(Op::ConnectLimit(ConnectLimit { conn, timeout: after }))?;
        let addr = Box::new(SockaddrStorage::from(addr));
        let op = Op::Connect(Connect { conn, token, addr, timeout_op: limit });
        if self.start_op(op).is_err() {
            self.remove_unsubmitted_op(limit);
            return None;
        }
        if let Some(c) = self.conns.get_mut(conn) {
            c.ops_in_flight += 2;
        }
        Some(())
    }

    pub(crate) fn connect_done(&mut self, op: &Connect, res: i32) {
        let key = op.conn;
        let result = match res {
            0.. => Ok(()),
            // The connect was cancelled although nobody closed the connection, so its timeout
            // expired.
            res if -res == libc::ECANCELED && !self.is_closing(key) => {
                Err(NetError::Os(Errno::ETIMEDOUT))
            }
            res => Err(self.net_error(key, res)),
        };
        // If the caller has closed the connection meanwhile, report `Closed` even if the connect
        // succeeded.
        let result = if self.is_closing(key) { Err(NetError::Closed) } else { result };
        if let Some(c) = self.conns.get_mut(key) {
            c.is_connecting = false;
        }
        self.ready_events.push(Event::Connected { conn: ConnId(key), token: op.token, result });
        if let Err(NetError::Os(errno)) = result {
            self.begin_close(key, CloseReason::Broken(errno));
        }
        self.end_conn_op(key);
    }
}

pub(crate) fn connect_entry(op: &Connect, t: FixedFileTable) -> squeue::Entry {
    opcode::Connect::new(Fixed(t.conn(op.conn)), op.addr.as_ptr(), op.addr.len())
        .build()
        .flags(squeue::Flags::IO_LINK)
}

pub(crate) fn limit_entry(op: &ConnectLimit) -> squeue::Entry {
    opcode::LinkTimeout::new(&raw const *op.timeout).build()
}
