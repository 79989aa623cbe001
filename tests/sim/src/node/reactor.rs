//! Takes the place of a core's io_uring reactor, with the same limits and refusals. Its buffers are
//! the real ones.
//!
//! A task can't block, so a turn has two parts: [`SimReactor::wait_for_events`] does the I/O, and
//! `run_event_loop_turn` then returns the events at once.

use super::device::OpenDevice;
use super::sockets::{Receive, Sockets};
use crate::os::count;
use ebb_dataplane::environment::CoreReactor;
use ebb_ring::{
    Arena, Buf, CloseReason, CompletionToken, ConnId, DiskError, DiskOpKind, Durability, Errno,
    Event, EventLoopError, FileId, IO_BLOCK_BYTES, IoSegment, IoSegments, ListenerId, OpId,
    OpRejectReason, ReactorConfig, ReactorStats, RejectedOp, SetupError,
};
use ebb_rpc::host::Listener;
use futures::StreamExt;
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use futures::task::AtomicWaker;
use nix::time::{ClockId, clock_gettime};
use std::cell::RefCell;
use std::net::SocketAddr;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

/// The device counts as saturated while this many operations are in flight, as in the real reactor.
const SATURATED_DEVICE_OPS: usize = 16;

/// Wakes the core's task when its mailbox has got a message.
#[derive(Default)]
struct MailboxWaker {
    is_woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for MailboxWaker {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Relaxed);
        self.task.wake();
    }
}

struct ReactorState {
    sockets: Sockets,
    device: OpenDevice,
    device_ops: FuturesUnordered<LocalBoxFuture<'static, Event>>,
    device_ops_max: usize,
    stats: ReactorStats,
}

/// A simulated reactor. The event loop has one clone, and the core's task another.
#[derive(Clone)]
pub(super) struct SimReactor {
    arena: Arena,
    mailbox_waker: Arc<MailboxWaker>,
    state: Rc<RefCell<ReactorState>>,
}

impl SimReactor {
    pub(super) fn new(
        config: &ReactorConfig,
        device: OpenDevice,
        listener: Box<dyn Listener>,
    ) -> Result<Self, SetupError> {
        let state = ReactorState {
            sockets: Sockets::new(config, listener),
            device,
            device_ops: FuturesUnordered::new(),
            device_ops_max: config.disk_ops_in_flight_max as usize,
            stats: ReactorStats::default(),
        };
        let (arena, state) = (ebb_ring::create_arena(config)?, Rc::new(RefCell::new(state)));
        Ok(Self { arena, mailbox_waker: Arc::default(), state })
    }

    /// Carries out the started operations until there is an event, or until `timeout` has passed.
    /// It always yields, so that a busy core lets other tasks run and time pass.
    pub(super) async fn wait_for_events(&self, timeout: Duration) {
        let began = Instant::now();
        let is_saturated = self.state.borrow().device_ops.len() >= SATURATED_DEVICE_OPS;
        let has_events = std::future::poll_fn(|cx| Poll::Ready(self.poll_events(cx).is_ready()));
        if has_events.await || timeout.is_zero() {
            tokio::task::yield_now().await;
        } else {
            let events = std::future::poll_fn(|cx| self.poll_events(cx));
            let _ = tokio::time::timeout(timeout, events).await;
        }
        if is_saturated {
            self.state.borrow_mut().stats.disk_saturated_time += began.elapsed();
        }
    }

    fn poll_events(&self, cx: &mut Context<'_>) -> Poll<()> {
        let state = &mut *self.state.borrow_mut();
        state.sockets.advance(cx);
        let events = &mut state.sockets.events;
        while let Poll::Ready(Some(event)) = state.device_ops.poll_next_unpin(cx) {
            events.push(event);
        }
        self.mailbox_waker.task.register(cx.waker());
        if self.mailbox_waker.is_woken.swap(false, Relaxed) {
            events.push(Event::Woken);
        }
        if events.is_empty() { Poll::Pending } else { Poll::Ready(()) }
    }

    fn with_sockets<T>(&self, f: impl FnOnce(&mut Sockets) -> T) -> T {
        f(&mut self.state.borrow_mut().sockets)
    }

    /// Returns the device, if it takes another operation on `parts` at `offset`.
    fn admit_device_op<'a>(
        &self,
        offset: u64,
        parts: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<OpenDevice, OpRejectReason> {
        for part in parts {
            if part.is_empty() {
                return Err(OpRejectReason::BadRange);
            }
            let numbers = [offset as usize, part.as_ptr().addr(), part.len()];
            if !numbers.iter().all(|number| number.is_multiple_of(IO_BLOCK_BYTES)) {
                return Err(OpRejectReason::Misaligned);
            }
        }
        let state = self.state.borrow();
        if state.device_ops.len() >= state.device_ops_max {
            count("device operations refused by a full reactor", 1);
            return Err(OpRejectReason::TooManyOps);
        }
        Ok(state.device.clone())
    }

    fn start_device_op(&self, op: impl Future<Output = Event> + 'static) -> OpId {
        self.state.borrow().device_ops.push(Box::pin(op));
        OpId::default()
    }
}

fn ok_or_eio(is_ok: bool, op: DiskOpKind, offset: u64, len: usize) -> Result<(), DiskError> {
    is_ok.then_some(()).ok_or(DiskError::Os { op, offset, len, errno: Errno::EIO })
}

impl CoreReactor for SimReactor {
    fn run_event_loop_turn(
        &mut self,
        _: Option<Duration>,
        events: &mut Vec<Event>,
    ) -> Result<(), EventLoopError> {
        let mut state = self.state.borrow_mut();
        state.stats.event_loop_turn_count += 1;
        events.append(&mut state.sockets.events);
        Ok(())
    }

    /// Does nothing, because no time passes during a turn.
    fn submit_now(&mut self) {}

    fn arena(&self) -> &Arena {
        &self.arena
    }

    fn waker(&self) -> Waker {
        Arc::clone(&self.mailbox_waker).into()
    }

    fn stats(&self) -> ReactorStats {
        self.state.borrow().stats
    }

    fn read(
        &mut self,
        file: FileId,
        token: CompletionToken,
        mut buf: Buf,
        range: Range<usize>,
        offset: u64,
    ) -> Result<OpId, RejectedOp<Buf>> {
        let device = match self.admit_device_op(offset, [buf.get(range.clone()).unwrap_or(&[])]) {
            Ok(device) => device,
            Err(reason) => return Err(RejectedOp { reason, returned_input: buf }),
        };
        Ok(self.start_device_op(async move {
            device.read(offset, &mut buf[range.clone()]).await;
            Event::Read { op: OpId::default(), file, token, buf, result: Ok(range.len()), range }
        }))
    }

    fn write(
        &mut self,
        file: FileId,
        token: CompletionToken,
        segments: IoSegments,
        offset: u64,
        durability: Durability,
    ) -> Result<OpId, RejectedOp<IoSegments>> {
        let parts = || segments.as_slice().iter().map(IoSegment::bytes);
        let writing = match self.admit_device_op(offset, parts()) {
            Ok(device) => device.write(offset, parts(), durability == Durability::Dsync),
            Err(reason) => return Err(RejectedOp { reason, returned_input: segments }),
        };
        Ok(self.start_device_op(async move {
            let is_ok = writing.await;
            let result = ok_or_eio(is_ok, DiskOpKind::Write, offset, segments.total_bytes());
            Event::Written { op: OpId::default(), file, token, segments, result }
        }))
    }

    fn sync(&mut self, file: FileId, token: CompletionToken) -> Result<OpId, OpRejectReason> {
        let syncing = self.admit_device_op(0, [])?.start_sync();
        Ok(self.start_device_op(async move {
            let result = ok_or_eio(syncing.await, DiskOpKind::Sync, 0, 0);
            Event::Synced { op: OpId::default(), file, token, result }
        }))
    }

    fn close_listener(&mut self, _: ListenerId) {
        self.with_sockets(|sockets| sockets.listener = None);
    }

    fn connect(
        &mut self,
        address: SocketAddr,
        token: CompletionToken,
        timeout: Duration,
    ) -> Result<ConnId, OpRejectReason> {
        self.with_sockets(|sockets| sockets.connect(address, token, timeout))
    }

    fn free_conn_slots(&self) -> usize {
        self.with_sockets(|sockets| sockets.free_slots())
    }

    fn peer_addr(&self, conn: ConnId) -> Option<SocketAddr> {
        self.with_sockets(|sockets| sockets.peer_address(conn))
    }

    fn local_addr(&self, conn: ConnId) -> Option<SocketAddr> {
        self.with_sockets(|sockets| sockets.local_address(conn))
    }

    fn recv_available_bytes(
        &mut self,
        conn: ConnId,
        token: CompletionToken,
        buf: Buf,
        range: Range<usize>,
    ) -> Result<(), RejectedOp<Buf>> {
        self.with_sockets(|s| s.receive(conn, Receive { token, buf, range, is_exact: false }))
    }

    fn recv_exact(
        &mut self,
        conn: ConnId,
        token: CompletionToken,
        buf: Buf,
        range: Range<usize>,
    ) -> Result<(), RejectedOp<Buf>> {
        self.with_sockets(|s| s.receive(conn, Receive { token, buf, range, is_exact: true }))
    }

    fn send(
        &mut self,
        conn: ConnId,
        token: CompletionToken,
        segments: IoSegments,
    ) -> Result<(), RejectedOp<IoSegments>> {
        self.with_sockets(|sockets| sockets.send(conn, token, segments))
    }

    fn close(&mut self, conn: ConnId) {
        self.with_sockets(|sockets| sockets.close(conn, CloseReason::Asked));
    }

    fn close_when_sent(&mut self, conn: ConnId) {
        self.with_sockets(|sockets| sockets.close_when_sent(conn));
    }

    /// Returns the simulated processor time of the whole process.
    fn thread_runnable_time(&self) -> Duration {
        clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map(Duration::from).unwrap_or_default()
    }
}
