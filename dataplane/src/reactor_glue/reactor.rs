//! What a core's event loop needs of its reactor. A real node has the io_uring [`Reactor`], and the
//! simulator (`tests/sim`) has its own.

use super::load;
use ebb_ring::{
    Arena, Buf, CompletionToken, ConnId, Durability, Event, EventLoopError, FileId, IoSegments,
    ListenerId, OpId, OpRejectReason, Reactor, ReactorStats, RejectedOp,
};
use std::net::SocketAddr;
use std::ops::Range;
use std::task::Waker;
use std::time::Duration;

/// The I/O of one core. Each method has the contract of [`Reactor`]'s method with the same name.
pub trait CoreReactor {
    fn run_event_loop_turn(
        &mut self,
        timeout: Option<Duration>,
        events: &mut Vec<Event>,
    ) -> Result<(), EventLoopError>;
    fn submit_now(&mut self);
    fn arena(&self) -> &Arena;
    fn waker(&self) -> Waker;
    fn stats(&self) -> ReactorStats;
    fn read(
        &mut self,
        file: FileId,
        token: CompletionToken,
        buf: Buf,
        range: Range<usize>,
        offset: u64,
    ) -> Result<OpId, RejectedOp<Buf>>;
    fn write(
        &mut self,
        file: FileId,
        token: CompletionToken,
        segments: IoSegments,
        offset: u64,
        durability: Durability,
    ) -> Result<OpId, RejectedOp<IoSegments>>;
    fn sync(&mut self, file: FileId, token: CompletionToken) -> Result<OpId, OpRejectReason>;
    fn close_listener(&mut self, listener: ListenerId);
    fn connect(
        &mut self,
        address: SocketAddr,
        token: CompletionToken,
        timeout: Duration,
    ) -> Result<ConnId, OpRejectReason>;
    fn free_conn_slots(&self) -> usize;
    fn peer_addr(&self, conn: ConnId) -> Option<SocketAddr>;
    fn local_addr(&self, conn: ConnId) -> Option<SocketAddr>;
    fn recv_available_bytes(
        &mut self,
        conn: ConnId,
        token: CompletionToken,
        buf: Buf,
        range: Range<usize>,
    ) -> Result<(), RejectedOp<Buf>>;
    fn recv_exact(
        &mut self,
        conn: ConnId,
        token: CompletionToken,
        buf: Buf,
        range: Range<usize>,
    ) -> Result<(), RejectedOp<Buf>>;
    fn send(
        &mut self,
        conn: ConnId,
        token: CompletionToken,
        segments: IoSegments,
    ) -> Result<(), RejectedOp<IoSegments>>;
    fn close(&mut self, conn: ConnId);
    fn close_when_sent(&mut self, conn: ConnId);
    /// Returns how long the calling thread has run or waited for a processor.
    fn thread_runnable_time(&self) -> Duration;
}

impl CoreReactor for Reactor {
    fn run_event_loop_turn(
        &mut self,
        timeout: Option<Duration>,
        events: &mut Vec<Event>,
    ) -> Result<(), EventLoopError> {
        Reactor::run_event_loop_turn(self, timeout, events)
    }
    fn submit_now(&mut self) {
        Reactor::submit_now(self)
    }
    fn arena(&self) -> &Arena {
        Reactor::arena(self)
    }
    fn waker(&self) -> Waker {
        Reactor::waker(self).into()
    }
    fn stats(&self) -> ReactorStats {
        Reactor::stats(self)
    }
    fn read(
        &mut self,
        file: FileId,
        token: CompletionToken,
        buf: Buf,
        range: Range<usize>,
        offset: u64,
    ) -> Result<OpId, RejectedOp<Buf>> {
        Reactor::read(self, file, token, buf, range, offset)
    }
    fn write(
        &mut self,
        file: FileId,
        token: CompletionToken,
        segments: IoSegments,
        offset: u64,
        durability: Durability,
    ) -> Result<OpId, RejectedOp<IoSegments>> {
        Reactor::write(self, file, token, segments, offset, durability)
    }
    fn sync(&mut self, file: FileId, token: CompletionToken) -> Result<OpId, OpRejectReason> {
        Reactor::sync(self, file, token)
    }
    fn close_listener(&mut self, listener: ListenerId) {
        Reactor::close_listener(self, listener)
    }
    fn connect(
        &mut self,
        address: SocketAddr,
        token: CompletionToken,
        timeout: Duration,
    ) -> Result<ConnId, OpRejectReason> {
        Reactor::connect(self, address, token, timeout)
    }
    fn free_conn_slots(&self) -> usize {
        Reactor::free_conn_slots(self)
    }
    fn peer_addr(&self, conn: ConnId) -> Option<SocketAddr> {
        Reactor::peer_addr(self, conn)
    }
    fn local_addr(&self, conn: ConnId) -> Option<SocketAddr> {
        Reactor::local_addr(self, conn)
    }
    fn recv_available_bytes(
        &mut self,
        conn: ConnId,
        token: CompletionToken,
        buf: Buf,
        range: Range<usize>,
    ) -> Result<(), RejectedOp<Buf>> {
        Reactor::recv_available_bytes(self, conn, token, buf, range)
    }
    fn recv_exact(
        &mut self,
        conn: ConnId,
        token: CompletionToken,
        buf: Buf,
        range: Range<usize>,
    ) -> Result<(), RejectedOp<Buf>> {
        Reactor::recv_exact(self, conn, token, buf, range)
    }
    fn send(
        &mut self,
        conn: ConnId,
        token: CompletionToken,
        segments: IoSegments,
    ) -> Result<(), RejectedOp<IoSegments>> {
        Reactor::send(self, conn, token, segments)
    }
    fn close(&mut self, conn: ConnId) {
        Reactor::close(self, conn)
    }
    fn close_when_sent(&mut self, conn: ConnId) {
        Reactor::close_when_sent(self, conn)
    }
    fn thread_runnable_time(&self) -> Duration {
        load::thread_runnable_time()
    }
}
