//! The connections of a simulated reactor, on the simulated TCP. They keep the contract of
//! `ebb_ring::Reactor`: each receive, message and connect ends with exactly one event, messages end
//! in order, and `Closed` is a connection's last event.

use crate::os::{count, rng};
use ebb_ring::{
    Buf, CloseReason, CompletionToken, ConnId, Errno, Event, IoSegment, IoSegments, ListenerId,
    NetError, OpRejectReason, ReactorConfig, RejectedOp,
};
use ebb_rpc::host::{self, Listener, Stream};
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use rand::RngExt;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, ErrorKind, IoSlice};
use std::net::SocketAddr;
use std::ops::Range;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// One in this many receives of available bytes ends early, so that frames are cut at any byte.
const RECEIVES_PER_SHORT_RECEIVE: u32 = 16;

/// The connections that may be able to go on, and the task that polls them.
#[derive(Default)]
struct ReadyConns {
    ids: BTreeSet<ConnId>,
    task: Option<Waker>,
}

fn lock(ready: &Mutex<ReadyConns>) -> MutexGuard<'_, ReadyConns> {
    ready.lock().unwrap_or_else(PoisonError::into_inner)
}

struct ConnWaker {
    id: ConnId,
    ready: Arc<Mutex<ReadyConns>>,
}

impl Wake for ConnWaker {
    fn wake(self: Arc<Self>) {
        let task = {
            let mut ready = lock(&self.ready);
            ready.ids.insert(self.id);
            ready.task.take()
        };
        if let Some(task) = task {
            task.wake();
        }
    }
}

pub(super) struct Receive {
    pub(super) token: CompletionToken,
    pub(super) buf: Buf,
    pub(super) range: Range<usize>,
    pub(super) is_exact: bool,
}

enum Socket {
    Connecting(CompletionToken, LocalBoxFuture<'static, io::Result<Stream>>),
    Open(Stream),
}

struct Conn {
    id: ConnId,
    socket: Socket,
    peer_address: SocketAddr,
    waker: Waker,
    receive: Option<Receive>,
    received_bytes: usize,
    send_queue: VecDeque<(CompletionToken, IoSegments)>,
    /// The bytes of the first queued message that are sent.
    sent_bytes: usize,
    is_broken: bool,
    should_close_when_sent: bool,
}

fn errno_of(error: &io::Error) -> Errno {
    match error.kind() {
        ErrorKind::ConnectionRefused => Errno::ECONNREFUSED,
        ErrorKind::ConnectionReset => Errno::ECONNRESET,
        ErrorKind::BrokenPipe => Errno::EPIPE,
        ErrorKind::TimedOut => Errno::ETIMEDOUT,
        _ => Errno::EHOSTUNREACH,
    }
}

impl Conn {
    /// Does all that is possible now. Returns a reason if the connection is to be closed.
    fn advance(&mut self, events: &mut Vec<Event>) -> Option<CloseReason> {
        let waker = self.waker.clone();
        let cx = &mut Context::from_waker(&waker);
        if let Socket::Connecting(token, connecting) = &mut self.socket {
            let Poll::Ready(result) = connecting.poll_unpin(cx) else { return None };
            let token = *token;
            match result {
                Ok(stream) => self.socket = Socket::Open(stream),
                Err(error) => return Some(CloseReason::Broken(errno_of(&error))),
            }
            events.push(Event::Connected { conn: self.id, token, result: Ok(()) });
        }
        if let Poll::Ready(result) = self.poll_receive(cx) {
            self.end_receive(result, events);
        }
        if let Poll::Ready(Err(error)) = self.poll_send(cx, events) {
            self.is_broken = true;
            self.fail_messages(NetError::Os(errno_of(&error)), events);
            return self.should_close_when_sent.then(|| CloseReason::Broken(errno_of(&error)));
        }
        (self.should_close_when_sent && self.send_queue.is_empty()).then_some(CloseReason::Finished)
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<Result<usize, NetError>> {
        let (Socket::Open(stream), Some(receive)) = (&mut self.socket, &mut self.receive) else {
            return Poll::Pending;
        };
        let mut wanted = receive.range.len();
        if !receive.is_exact && rng().random_ratio(1, RECEIVES_PER_SHORT_RECEIVE) {
            wanted = wanted.min(1 << rng().random_range(0..13));
        }
        let room = &mut receive.buf[receive.range.clone()][..wanted];
        while self.received_bytes < wanted {
            let mut into = ReadBuf::new(&mut room[self.received_bytes..]);
            let polled = Pin::new(&mut *stream).poll_read(cx, &mut into);
            self.received_bytes += into.filled().len();
            match polled {
                _ if !into.filled().is_empty() => {}
                _ if !receive.is_exact && self.received_bytes > 0 => break,
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(())) => {
                    return Poll::Ready(Err(NetError::Eof { got: self.received_bytes }));
                }
                Poll::Ready(Err(error)) => return Poll::Ready(Err(NetError::Os(errno_of(&error)))),
            }
        }
        Poll::Ready(Ok(self.received_bytes))
    }

    fn end_receive(&mut self, result: Result<usize, NetError>, events: &mut Vec<Event>) {
        if let Some(Receive { token, buf, range, .. }) = self.receive.take() {
            self.received_bytes = 0;
            events.push(Event::Received { conn: self.id, token, buf, range, result });
        }
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, events: &mut Vec<Event>) -> Poll<io::Result<()>> {
        let Socket::Open(stream) = &mut self.socket else { return Poll::Pending };
        while let Some((_, segments)) = self.send_queue.front() {
            let all = segments.as_slice().iter().map(|segment| IoSlice::new(segment.bytes()));
            let mut all = Vec::from_iter(all);
            let mut unsent = &mut all[..];
            IoSlice::advance_slices(&mut unsent, self.sent_bytes);
            let written = Pin::new(&mut *stream).poll_write_vectored(cx, unsent);
            self.sent_bytes += std::task::ready!(written)?;
            if self.sent_bytes == segments.total_bytes()
                && let Some((token, segments)) = self.send_queue.pop_front()
            {
                self.sent_bytes = 0;
                events.push(Event::Sent { conn: self.id, token, segments, result: Ok(()) });
            }
        }
        Poll::Ready(Ok(()))
    }

    fn fail_messages(&mut self, error: NetError, events: &mut Vec<Event>) {
        for (token, segments) in self.send_queue.drain(..) {
            events.push(Event::Sent { conn: self.id, token, segments, result: Err(error) });
        }
    }
}

/// The listening socket and the connections of one core.
pub(super) struct Sockets {
    pub(super) listener: Option<Box<dyn Listener>>,
    conns: BTreeMap<ConnId, Conn>,
    conns_max: usize,
    send_queue_messages_max: usize,
    /// How many connections there have been. No id is used twice.
    conn_count: u64,
    ready: Arc<Mutex<ReadyConns>>,
    /// The events that the reactor has not taken yet.
    pub(super) events: Vec<Event>,
}

impl Sockets {
    pub(super) fn new(config: &ReactorConfig, listener: Box<dyn Listener>) -> Self {
        Self {
            listener: Some(listener),
            conns: BTreeMap::new(),
            conns_max: config.conns_max as usize,
            send_queue_messages_max: config.send_queue_messages_max,
            conn_count: 0,
            ready: Arc::default(),
            events: Vec::new(),
        }
    }

    /// Accepts, connects, receives and sends as far as that is possible now.
    pub(super) fn advance(&mut self, cx: &mut Context<'_>) {
        while let Some(Poll::Ready(Ok(stream))) = self.listener.as_ref().map(|l| l.poll_accept(cx))
        {
            let peer = stream.peer_address;
            match self.add(Socket::Open(stream), peer) {
                Ok(conn) => self.events.push(Event::Accepted {
                    listener: ListenerId::default(),
                    conn,
                    peer,
                }),
                Err(_) => count("connections refused by a full core", 1),
            }
        }
        let ids = {
            let mut ready = lock(&self.ready);
            ready.task = Some(cx.waker().clone());
            std::mem::take(&mut ready.ids)
        };
        for id in ids {
            if let Some(reason) = self.conns.get_mut(&id).and_then(|c| c.advance(&mut self.events))
            {
                self.close(id, reason);
            }
        }
    }

    fn add(&mut self, socket: Socket, peer_address: SocketAddr) -> Result<ConnId, OpRejectReason> {
        if self.free_slots() == 0 {
            return Err(OpRejectReason::NoCapacity);
        }
        self.conn_count += 1;
        let id = ConnId::from_bits(self.conn_count);
        let conn = Conn {
            id,
            socket,
            peer_address,
            waker: Arc::new(ConnWaker { id, ready: Arc::clone(&self.ready) }).into(),
            receive: None,
            received_bytes: 0,
            send_queue: VecDeque::new(),
            sent_bytes: 0,
            is_broken: false,
            should_close_when_sent: false,
        };
        self.conns.insert(id, conn);
        lock(&self.ready).ids.insert(id);
        Ok(id)
    }

    pub(super) fn free_slots(&self) -> usize {
        self.conns_max - self.conns.len()
    }

    pub(super) fn peer_address(&self, id: ConnId) -> Option<SocketAddr> {
        Some(self.conns.get(&id)?.peer_address)
    }

    pub(super) fn local_address(&self, id: ConnId) -> Option<SocketAddr> {
        match &self.conns.get(&id)?.socket {
            Socket::Open(stream) => Some(stream.local_address),
            Socket::Connecting(..) => None,
        }
    }

    pub(super) fn connect(
        &mut self,
        address: SocketAddr,
        token: CompletionToken,
        timeout: Duration,
    ) -> Result<ConnId, OpRejectReason> {
        let connecting = async move {
            tokio::time::timeout(timeout, host::current().connect(&address.to_string())).await?
        };
        self.add(Socket::Connecting(token, Box::pin(connecting)), address)
    }

    pub(super) fn receive(&mut self, id: ConnId, receive: Receive) -> Result<(), RejectedOp<Buf>> {
        let reason = match self.conns.get_mut(&id) {
            None => OpRejectReason::ConnClosed,
            Some(Conn { socket: Socket::Connecting(..), .. }) => OpRejectReason::NotConnected,
            Some(Conn { receive: Some(_), .. }) => OpRejectReason::RecvBusy,
            Some(_) if receive.buf.get(receive.range.clone()).is_none_or(<[u8]>::is_empty) => {
                OpRejectReason::BadRange
            }
            Some(conn) => {
                conn.receive = Some(receive);
                lock(&self.ready).ids.insert(id);
                return Ok(());
            }
        };
        Err(RejectedOp { reason, returned_input: receive.buf })
    }

    pub(super) fn send(
        &mut self,
        id: ConnId,
        token: CompletionToken,
        segments: IoSegments,
    ) -> Result<(), RejectedOp<IoSegments>> {
        let is_outside_buffer = |segment: &IoSegment| match segment {
            IoSegment::Buf(_, range) | IoSegment::Shared(_, range) => segment.len() != range.len(),
            IoSegment::Bytes(_) | IoSegment::Static(_) => false,
        };
        let is_bad =
            segments.total_bytes() == 0 || segments.as_slice().iter().any(is_outside_buffer);
        let reason = match self.conns.get_mut(&id) {
            None => OpRejectReason::ConnClosed,
            Some(conn) if conn.should_close_when_sent || conn.is_broken => {
                OpRejectReason::ConnClosed
            }
            Some(Conn { socket: Socket::Connecting(..), .. }) => OpRejectReason::NotConnected,
            Some(conn) if conn.send_queue.len() >= self.send_queue_messages_max => {
                count("messages refused by a core's full send queue", 1);
                OpRejectReason::QueueFull
            }
            Some(_) if is_bad => OpRejectReason::BadRange,
            Some(conn) => {
                conn.send_queue.push_back((token, segments));
                lock(&self.ready).ids.insert(id);
                return Ok(());
            }
        };
        Err(RejectedOp { reason, returned_input: segments })
    }

    pub(super) fn close_when_sent(&mut self, id: ConnId) {
        let Some(conn) = self.conns.get_mut(&id) else { return };
        conn.should_close_when_sent = true;
        if conn.send_queue.is_empty() {
            self.close(id, CloseReason::Finished);
        }
    }

    pub(super) fn close(&mut self, id: ConnId, reason: CloseReason) {
        let Some(mut conn) = self.conns.remove(&id) else { return };
        if let Socket::Connecting(token, _) = conn.socket {
            let result = Err(match reason {
                CloseReason::Broken(errno) => NetError::Os(errno),
                CloseReason::Asked | CloseReason::Finished => NetError::Closed,
            });
            self.events.push(Event::Connected { conn: id, token, result });
        }
        conn.fail_messages(NetError::Closed, &mut self.events);
        conn.end_receive(Err(NetError::Closed), &mut self.events);
        self.events.push(Event::Closed { conn: id, reason });
    }
}
