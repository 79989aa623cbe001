//! Listening sockets. The backend reports that connections wait, and the reactor accepts them.
//!
//! The number of connections is bounded (I9): if `conns_max` connections are open, a further
//! connection is accepted and closed at once. A multishot accept of io_uring wouldn't keep that
//! bound: it gives a descriptor to each waiting connection before the reactor can close one.
//!
//! After a failure such as EMFILE, accepting pauses for a moment instead of spinning.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use nix::errno::Errno;

use crate::error::{OpRejectReason, RejectedOp};
use crate::event::Event;
use crate::op::{CancelTarget, Op};
use crate::reactor::Reactor;
use crate::setup::errno_of;
use crate::slab::SlabKey;

/// Maximum number of connections that a listener accepts in one turn of the event loop.
const ACCEPTS_PER_TURN_MAX: usize = 64;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Identifies one of the reactor's listening sockets. The default names no socket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ListenerId(pub(crate) SlabKey);

pub(crate) struct Listener {
    /// Non-blocking. It stays open while the fixed-file table refers to it.
    socket: TcpListener,
    ops_in_flight: u32,
    is_closing: bool,
    /// When to accept again after a failure.
    resume_at: Option<Instant>,
}

impl Reactor {
    /// Binds `addr` (port 0: any) and starts to accept. Returns the bound address.
    pub fn listen(&mut self, addr: SocketAddr) -> std::io::Result<(ListenerId, SocketAddr)> {
        let socket = TcpListener::bind(addr)?;
        let bound = socket.local_addr()?;
        let id = self.add_listener(socket).map_err(|r| match r.reason {
            OpRejectReason::Os(errno) => std::io::Error::from(errno),
            why => std::io::Error::other(why),
        })?;
        Ok((id, bound))
    }

    /// Takes over a bound socket, for example one bound before this core's thread started.
    pub fn add_listener(
        &mut self,
        socket: TcpListener,
    ) -> Result<ListenerId, RejectedOp<TcpListener>> {
        if self.is_stopping {
            return Err(RejectedOp {
                reason: OpRejectReason::ShuttingDown,
                returned_input: socket,
            });
        }
        if let Err(e) = socket.set_nonblocking(true) {
            let reason = OpRejectReason::Os(errno_of(&e));
            return Err(RejectedOp { reason, returned_input: socket });
        }
        let fd = socket.as_raw_fd();
        let listener = Listener { socket, ops_in_flight: 0, is_closing: false, resume_at: None };
        let key = match self.listeners.insert(listener) {
            Ok(key) => key,
            Err(l) => {
                return Err(RejectedOp {
                    reason: OpRejectReason::NoCapacity,
                    returned_input: l.socket,
                });
            }
        };
        if let Err(errno) = self.ring.set_fixed_file(self.fixed_files.listener_index(key), fd) {
            return match self.listeners.remove(key) {
                Some(l) => {
                    Err(RejectedOp { reason: OpRejectReason::Os(errno), returned_input: l.socket })
                }
                None => unreachable!("the listener was inserted above"),
            };
        }
        self.arm_accept(key);
        Ok(ListenerId(key))
    }

    /// Stops accepting and closes the socket; existing connections stay open.
    pub fn close_listener(&mut self, id: ListenerId) {
        let Some(l) = self.listeners.get_mut(id.0) else { return };
        if l.is_closing {
            return;
        }
        l.is_closing = true;
        l.resume_at = None;
        if l.ops_in_flight == 0 {
            self.free_listener(id.0);
        } else if self.start_op(Op::Cancel(CancelTarget::Listener(id.0))).is_ok()
            && let Some(l) = self.listeners.get_mut(id.0)
        {
            l.ops_in_flight += 1;
        }
    }

    fn arm_accept(&mut self, key: SlabKey) {
        let armed = self.start_op(Op::Accept { listener: key }).is_ok();
        let Some(l) = self.listeners.get_mut(key) else { return };
        if armed {
            l.ops_in_flight += 1;
            l.resume_at = None;
        } else {
            l.resume_at = Some(Instant::now() + ACCEPT_RETRY_DELAY);
            self.has_paused_listeners = true;
        }
    }

    pub(crate) fn is_listener_closing(&self, key: SlabKey) -> bool {
        self.listeners.get(key).is_none_or(|l| l.is_closing)
    }

    /// Handles the end of a wait for connections, and starts the next wait.
    pub(crate) fn on_accept_completion(
        &mut self,
        key: SlabKey,
        listener: SlabKey,
        res: i32,
    ) -> Option<Op> {
        if !self.is_stopping && !self.is_listener_closing(listener) {
            let accepted =
                if res < 0 { Err(Errno::from_raw(-res)) } else { self.accept_waiting(listener) };
            let Err(errno) = accepted else {
                self.ops_to_submit.push_back(key);
                return Some(Op::Accept { listener });
            };
            self.ready_events.push(Event::AcceptFailed { listener: ListenerId(listener), errno });
            if let Some(l) = self.listeners.get_mut(listener) {
                l.resume_at = Some(Instant::now() + ACCEPT_RETRY_DELAY);
                self.has_paused_listeners = true;
            }
        }
        self.on_listener_op_finished(listener);
        None
    }

    /// Accepts one turn's share of the waiting connections. The others end the next wait.
    fn accept_waiting(&mut self, listener: SlabKey) -> Result<(), Errno> {
        for _ in 0..ACCEPTS_PER_TURN_MAX {
            let Some(l) = self.listeners.get(listener) else { break };
            match l.socket.accept() {
                Ok((stream, _)) => self.adopt_accepted_stream(listener, stream),
                Err(e) if e.kind() == ErrorKind::WouldBlock => break,
                // Only this peer is gone.
                Err(e) if e.kind() == ErrorKind::ConnectionAborted => {}
                Err(e) => return Err(errno_of(&e)),
            }
        }
        Ok(())
    }

    fn adopt_accepted_stream(&mut self, listener: SlabKey, stream: TcpStream) {
        match self.adopt_stream(stream) {
            Ok(conn) => {
                let Some(peer) = self.peer_addr(conn) else { return };
                let listener = ListenerId(listener);
                self.ready_events.push(Event::Accepted { listener, conn, peer });
            }
            // The connection table is full, or the peer is already gone. Dropping `rejected` closes
            // the socket.
            Err(rejected) => {
                self.stats.refused_conn_count += 1;
                tracing::debug!(why = %rejected.reason, "connection refused");
            }
        }
    }

    pub(crate) fn on_listener_op_finished(&mut self, key: SlabKey) {
        let Some(l) = self.listeners.get_mut(key) else { return };
        l.ops_in_flight -= 1;
        if l.ops_in_flight == 0 && l.is_closing {
            self.free_listener(key);
        }
    }

    fn free_listener(&mut self, key: SlabKey) {
        self.clear_fixed_file(self.fixed_files.listener_index(key));
        self.listeners.remove(key);
    }

    /// Resumes accepting on the listeners whose pause after an error is over. Returns the time
    /// until the next pause ends, if any.
    pub(crate) fn resume_listeners(&mut self) -> Option<Duration> {
        if !self.has_paused_listeners {
            return None;
        }
        let mut next: Option<Duration> = None;
        for key in self.listeners.keys() {
            let now = Instant::now();
            if self.listeners.get(key).and_then(|l| l.resume_at).is_some_and(|at| at <= now) {
                self.arm_accept(key);
            }
            // The listener is still paused if its pause hasn't ended, or if that attempt failed.
            if let Some(at) = self.listeners.get(key).and_then(|l| l.resume_at) {
                let pause = at.saturating_duration_since(now);
                next = Some(next.map_or(pause, |shortest| shortest.min(pause)));
            }
        }
        self.has_paused_listeners = next.is_some();
        next
    }
}
