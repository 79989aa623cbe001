//! Listening sockets. Each has one multishot accept, which is restarted when the backend ends it.
//!
//! The number of connections is bounded (I9): if `conns_max` connections are open, a further
//! connection is accepted and closed at once. After a failure such as EMFILE, accepting pauses for
//! a moment instead of spinning.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::time::{Duration, Instant};

use nix::errno::Errno;

use crate::error::{OpRejectReason, RejectedOp};
use crate::event::Event;
use crate::op::{CancelTarget, Op};
use crate::reactor::Reactor;
use crate::slab::SlabKey;

const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Identifies one of the reactor's listening sockets. The default names no socket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ListenerId(pub(crate) SlabKey);

pub(crate) struct Listener {
    // Keeps the socket's descriptor open while the fixed-file table refers to it.
    _socket: TcpListener,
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
        // On a non-blocking socket, io_uring would return EAGAIN instead of waiting.
        if let Err(e) = socket.set_nonblocking(false) {
            let errno = Errno::from_raw(e.raw_os_error().unwrap_or(libc::EIO));
            return Err(RejectedOp { reason: OpRejectReason::Os(errno), returned_input: socket });
        }
        let fd = socket.as_raw_fd();
        let listener =
            Listener { _socket: socket, ops_in_flight: 0, is_closing: false, resume_at: None };
        let key = match self.listeners.insert(listener) {
            Ok(key) => key,
            Err(l) => {
                return Err(RejectedOp {
                    reason: OpRejectReason::NoCapacity,
                    returned_input: l._socket,
                });
            }
        };
        if let Err(errno) = self.ring.set_fixed_file(self.fixed_files.listener_index(key), fd) {
            return match self.listeners.remove(key) {
                Some(l) => {
                    Err(RejectedOp { reason: OpRejectReason::Os(errno), returned_input: l._socket })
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

    /// Handles a completion of the accept operation; `more`: further ones will follow.
    pub(crate) fn on_accept_completion(
        &mut self,
        key: SlabKey,
        listener: SlabKey,
        res: i32,
        more: bool,
    ) -> Option<Op> {
        if res >= 0 {
            // SAFETY: a non-negative accept result is a descriptor that the kernel made for this
            // process just now and that no other code has.
            let fd = unsafe { OwnedFd::from_raw_fd(res) };
            self.adopt_accepted_stream(listener, TcpStream::from(fd));
        }
        if more {
            return Some(Op::Accept { listener });
        }
        let errno = Errno::from_raw(if res < 0 { -res } else { 0 });
        let closing = self.is_stopping || self.is_listener_closing(listener);
        if !closing && matches!(res, 0..) {
            self.ops_to_submit.push_back(key);
            return Some(Op::Accept { listener });
        }
        if !closing {
            self.ready_events.push(Event::AcceptFailed { listener: ListenerId(listener), errno });
            if let Some(l) = self.listeners.get_mut(listener) {
                l.resume_at = Some(Instant::now() + ACCEPT_RETRY_DELAY);
                self.has_paused_listeners = true;
            }
        }
        self.on_listener_op_finished(listener);
        None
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
