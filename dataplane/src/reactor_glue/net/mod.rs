//! Adds TLS to the io_uring reactor's connections (I12, R111). `send`, `recv_some` and `recv_exact`
//! work like the reactor's own, so the rest of `reactor_glue` sees only plain bytes. A connection
//! that continues without TLS after its handshake (R112) has no state here: its operations go
//! straight to the reactor.
//!
//! This module runs the handshakes, and reports their results. It has no deadlines: the owner of a
//! connection closes the connection if the handshake takes too long.
//!
//! A request on an encrypted connection takes this path:
//!
//! 1. [`TlsReactor::start_server_handshake`] begins the handshake, and `share.rs` limits the CPU
//!    time of handshakes.
//! 2. [`TlsReactor::next_event`] reports the peer's hello message, and [`TlsReactor::accept_hello`]
//!    accepts it.
//! 3. `encrypted.rs` receives TLS records, and decrypts the request into the caller's buffer.
//! 4. [`TlsReactor::send`] queues the reply. In the next [`TlsReactor::prepare_to_wait`],
//!    `encrypted.rs` encrypts and sends it.

mod encrypted;
mod share;

use super::CoreReactor;
use ebb_dataplane_protocol::auth::{ConnectionAddresses, HelloRequest};
use ebb_dataplane_protocol::hash::HashMap;
use ebb_ring::{Buf, CompletionToken, ConnId, Event, IoSegments, OpRejectReason, RejectedOp};
use ebb_rpc::handshake::{
    self, ClientHandshake, HANDSHAKE_BYTES_MAX, HandshakeError, ListenerAuth, ServerHandshake,
};
use ebb_rpc::tls::Tls;
use ebb_rpc::{CallerIdentity, HandshakeQueue};
use encrypted::EncryptedConn;
pub(super) use encrypted::TLS_TAMPERED_ERROR;
use nix::time::{ClockId, clock_gettime};
use share::HandshakeCpuBudget;
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

/// The reactor token that marks the sends and receives of a TLS handshake.
const HANDSHAKE_IO_TOKEN: CompletionToken = CompletionToken(u64::MAX);

/// An event of the reactor or of a TLS handshake.
#[derive(Debug)]
pub(super) enum NetEvent {
    /// An event of the reactor. For an encrypted connection, the event has the decrypted bytes.
    Ring(Event),
    /// The peer of an incoming connection has authenticated itself in its hello message, with the
    /// cluster key or with its session's secret. The receiver of this event must call
    /// [`TlsReactor::accept_hello`] or [`TlsReactor::refuse_hello`].
    Hello(ConnId, Box<HelloRequest>),
    /// The other data node has accepted the handshake of this outgoing connection, so the
    /// connection can be used.
    Welcomed(ConnId),
    /// A handshake failed. The connection is being closed.
    Failed(ConnId, HandshakeError),
}

#[derive(Debug)]
enum TlsState {
    ClientHandshake(Box<ClientHandshake>),
    ServerHandshake(Box<ServerHandshake>),
    Encrypted(Box<EncryptedConn>),
}

/// Wraps a reactor, and adds TLS to its connections.
pub(super) struct TlsReactor {
    /// The reactor. Use it directly for everything except sending, receiving and gracefully
    /// closing, which must go through TLS.
    pub(super) reactor: Box<dyn CoreReactor>,
    tls_state_by_conn: HashMap<ConnId, TlsState>,
    /// The events from the last call of `Reactor::run_event_loop_turn` that are not handled yet.
    /// They are in reverse order, so that `pop` returns the oldest.
    reactor_events: Vec<Event>,
    /// Events that the TLS layer produced. They are delivered before the reactor's remaining
    /// events, so that `Closed` stays a connection's last event.
    tls_events: VecDeque<NetEvent>,
    /// Connections that may have queued messages. The next call of `prepare_to_wait` encrypts
    /// and sends these messages.
    conns_to_encrypt: Vec<ConnId>,
    /// Received bytes of incoming TLS handshakes that are not processed yet, as (connection,
    /// buffer, number of bytes). They are queued because handshakes get only a limited share of a
    /// busy thread's CPU time (`share.rs`). Each connection has at most one entry. If the
    /// queue drops an entry, that handshake times out.
    unprocessed_handshake_reads: HandshakeQueue<(ConnId, Buf, usize)>,
    handshake_cpu_budget: HandshakeCpuBudget,
}

impl TlsReactor {
    pub(super) fn new(reactor: Box<dyn CoreReactor>) -> Self {
        Self {
            reactor,
            tls_state_by_conn: HashMap::default(),
            reactor_events: Vec::with_capacity(1024),
            tls_events: VecDeque::new(),
            conns_to_encrypt: Vec::new(),
            unprocessed_handshake_reads: HandshakeQueue::default(),
            handshake_cpu_budget: HandshakeCpuBudget::default(),
        }
    }

    /// Encrypts the messages that were queued since the last call. Returns `timeout`, or less if
    /// this layer has work to do earlier.
    pub(super) fn prepare_to_wait(&mut self, timeout: Duration) -> Duration {
        debug_assert!(self.reactor_events.is_empty());
        for conn in self.conns_to_encrypt.drain(..) {
            if let Some(TlsState::Encrypted(encrypted)) = self.tls_state_by_conn.get_mut(&conn) {
                encrypted.encrypt_and_send_queued(&mut *self.reactor);
            }
        }
        if !self.tls_events.is_empty() {
            Duration::ZERO
        } else if !self.unprocessed_handshake_reads.is_empty() {
            timeout.min(Duration::from_millis(1))
        } else {
            timeout
        }
    }

    /// Runs one iteration of the reactor's event loop, with the timeout that
    /// [`Self::prepare_to_wait`] has returned. Afterwards, call [`Self::next_event`] until it
    /// returns `None`.
    pub(super) fn run_event_loop_turn(
        &mut self,
        timeout: Duration,
    ) -> Result<(), ebb_ring::EventLoopError> {
        self.reactor.run_event_loop_turn(Some(timeout), &mut self.reactor_events)?;
        self.reactor_events.reverse();
        Ok(())
    }

    pub(super) fn next_event(&mut self) -> Option<NetEvent> {
        loop {
            if let Some(event) = self.tls_events.pop_front() {
                return Some(event);
            }
            match self.reactor_events.pop()? {
                Event::Sent { token: HANDSHAKE_IO_TOKEN, .. } => {}
                Event::Received { conn, token: HANDSHAKE_IO_TOKEN, buf, result, .. } => {
                    match (result, self.tls_state_by_conn.get_mut(&conn)) {
                        (Ok(n), Some(TlsState::ServerHandshake(handshake))) => {
                            let is_server = handshake.claims_to_be_server(&buf[..n]);
                            self.unprocessed_handshake_reads.push((conn, buf, n), is_server)
                        }
                        (n, _) => self.process_handshake_bytes(conn, buf, n.unwrap_or(0)),
                    }
                }
                Event::Sent { conn, token: encrypted::TLS_RECORD_IO_TOKEN, result, .. } => {
                    if let Some(TlsState::Encrypted(encrypted)) =
                        self.tls_state_by_conn.get_mut(&conn)
                    {
                        encrypted.on_tls_records_sent(
                            &mut *self.reactor,
                            result,
                            &mut self.tls_events,
                        );
                        self.conns_to_encrypt.push(conn);
                    }
                }
                Event::Received {
                    conn,
                    token: encrypted::TLS_RECORD_IO_TOKEN,
                    buf,
                    result,
                    ..
                } => {
                    if let Some(TlsState::Encrypted(encrypted)) =
                        self.tls_state_by_conn.get_mut(&conn)
                    {
                        self.tls_events.extend(encrypted.on_tls_records_received(
                            &mut *self.reactor,
                            buf,
                            result,
                        ));
                    }
                }
                event @ Event::Closed { conn, .. } => {
                    if let Some(TlsState::Encrypted(encrypted)) =
                        self.tls_state_by_conn.remove(&conn)
                    {
                        self.tls_events.extend(encrypted.into_unsent_events());
                    }
                    self.tls_events.push_back(NetEvent::Ring(event));
                }
                event => return Some(NetEvent::Ring(event)),
            }
        }
    }

    // --- handshakes ------------------------------------------------------------------------------

    /// Begins the handshake of a connection that this side has made.
    pub(super) fn start_client_handshake(&mut self, conn: ConnId, identity: &CallerIdentity) {
        let addresses = self.reactor.local_addr(conn).zip(self.reactor.peer_addr(conn));
        let addresses = addresses.ok_or(HandshakeError::Closed);
        match addresses.and_then(|(local, server)| ClientHandshake::new(identity, local, server)) {
            Ok(mut handshake) => {
                self.send_handshake_bytes(conn, handshake.take_outgoing_bytes());
                self.tls_state_by_conn.insert(conn, TlsState::ClientHandshake(Box::new(handshake)));
                self.receive_handshake_bytes(conn, Buf::unpooled(HANDSHAKE_BYTES_MAX));
            }
            Err(why) => self.fail_handshake(conn, why),
        }
    }

    /// Begins the handshake of an accepted connection.
    pub(super) fn start_server_handshake(&mut self, conn: ConnId, listener_auth: &ListenerAuth) {
        match listener_auth.begin_handshake() {
            Ok(handshake) => {
                self.tls_state_by_conn.insert(conn, TlsState::ServerHandshake(Box::new(handshake)));
                self.receive_handshake_bytes(conn, Buf::unpooled(HANDSHAKE_BYTES_MAX));
            }
            Err(why) => self.fail_handshake(conn, why),
        }
    }

    /// Processes the received bytes of incoming TLS handshakes, in turns. `is_busy` says that
    /// this thread also has requests to serve. In that case, handshakes get at most a tenth of the
    /// thread's time, and the remaining bytes stay queued.
    pub(super) fn run_queued_handshakes(&mut self, now_ms: u64, is_busy: bool) {
        let used = || clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map(Duration::from);
        if !is_busy {
            self.handshake_cpu_budget = HandshakeCpuBudget::default();
        }
        while self.handshake_cpu_budget.is_handshake_allowed(now_ms) {
            let Some((conn, buf, n)) = self.unprocessed_handshake_reads.pop() else { return };
            let before = used().unwrap_or_default();
            self.process_handshake_bytes(conn, buf, n);
            self.handshake_cpu_budget
                .spend(now_ms, used().unwrap_or_default().saturating_sub(before));
        }
    }

    /// Processes `n` received bytes of a handshake. `n` is 0 if the connection has ended.
    fn process_handshake_bytes(&mut self, conn: ConnId, buf: Buf, n: usize) {
        let (step, output) = match self.tls_state_by_conn.get_mut(&conn) {
            Some(TlsState::ServerHandshake(handshake)) => {
                let hello = handshake.receive(&buf[..n]);
                (
                    hello.map(|h| h.map(|h| NetEvent::Hello(conn, Box::new(h)))),
                    handshake.take_outgoing_bytes(),
                )
            }
            Some(TlsState::ClientHandshake(handshake)) => {
                let (welcome, output) =
                    (handshake.receive(&buf[..n]), handshake.take_outgoing_bytes());
                if let Ok(Some(welcome)) = &welcome
                    && let Some(TlsState::ClientHandshake(handshake)) =
                        self.tls_state_by_conn.remove(&conn)
                {
                    self.enable_encryption(conn, handshake.finish(welcome));
                }
                (welcome.map(|w| w.map(|_| NetEvent::Welcomed(conn))), output)
            }
            Some(TlsState::Encrypted(_)) | None => return,
        };
        self.send_handshake_bytes(conn, output);
        match step {
            Ok(Some(end)) => self.tls_events.push_back(end),
            Ok(None) => self.receive_handshake_bytes(conn, buf),
            Err(why) => self.fail_handshake(conn, why),
        }
    }

    /// Returns the addresses of both ends of an incoming connection, as this side sees them.
    pub(super) fn endpoints(&self, conn: ConnId) -> Option<ConnectionAddresses> {
        Some(handshake::describe_connection_addresses(
            self.reactor.peer_addr(conn)?,
            self.reactor.local_addr(conn)?,
        ))
    }

    /// Accepts the peer's hello message, its first message after the TLS handshake, and so
    /// completes an incoming connection's handshake. With `skip_tls`, the connection continues
    /// unencrypted. Returns whether the connection can be used now.
    pub(super) fn accept_hello(&mut self, conn: ConnId, skip_tls: bool) -> bool {
        let Some(TlsState::ServerHandshake(handshake)) = self.tls_state_by_conn.remove(&conn)
        else {
            return false;
        };
        let Ok((output, tls)) = handshake.accept_hello(skip_tls) else { return false };
        self.send_handshake_bytes(conn, output);
        self.enable_encryption(conn, tls);
        true
    }

    /// Refuses a hello, and closes the connection.
    pub(super) fn refuse_hello(&mut self, conn: ConnId, why: &HandshakeError) {
        if let Some(TlsState::ServerHandshake(handshake)) = self.tls_state_by_conn.get_mut(&conn) {
            match why {
                HandshakeError::Full(why) => handshake.refuse_hello_as_full(why),
                why => handshake.refuse_hello(&why.to_string()),
            }
            let output = handshake.take_outgoing_bytes();
            self.send_handshake_bytes(conn, output);
        }
        self.reactor.close_when_sent(conn);
    }

    fn enable_encryption(&mut self, conn: ConnId, tls: Option<Tls>) {
        if let Some(tls) = tls {
            self.tls_state_by_conn
                .insert(conn, TlsState::Encrypted(Box::new(EncryptedConn::new(conn, tls))));
        }
    }

    fn send_handshake_bytes(&mut self, conn: ConnId, output: Vec<u8>) {
        // The ring refuses the send only if the connection has ended, which the next receive
        // reports.
        if !output.is_empty() {
            drop(self.reactor.send(conn, HANDSHAKE_IO_TOKEN, output.into()));
        }
    }

    fn receive_handshake_bytes(&mut self, conn: ConnId, buf: Buf) {
        if self
            .reactor
            .recv_available_bytes(conn, HANDSHAKE_IO_TOKEN, buf, 0..HANDSHAKE_BYTES_MAX)
            .is_err()
        {
            self.fail_handshake(conn, HandshakeError::Closed);
        }
    }

    fn fail_handshake(&mut self, conn: ConnId, why: HandshakeError) {
        self.tls_events.push_back(NetEvent::Failed(conn, why));
        self.reactor.close_when_sent(conn);
    }

    // --- Sending, receiving and closing, on connections whose handshake is complete ---

    /// Queues a message like [`CoreReactor::send`], and encrypts it if the connection uses TLS. The
    /// caller must limit the number of queued messages.
    pub(super) fn send(
        &mut self,
        conn: ConnId,
        segments: IoSegments,
    ) -> Result<(), OpRejectReason> {
        match self.tls_state_by_conn.get_mut(&conn) {
            None => self.reactor.send(conn, CompletionToken(0), segments).map_err(|r| r.reason),
            Some(TlsState::Encrypted(encrypted)) => {
                self.conns_to_encrypt.push(conn);
                encrypted.send(segments)
            }
            Some(_) => Err(OpRejectReason::NotConnected),
        }
    }

    /// Receives like [`CoreReactor::recv_available_bytes`], and decrypts if necessary.
    pub(super) fn recv_some(
        &mut self,
        conn: ConnId,
        buf: Buf,
        range: Range<usize>,
    ) -> Result<(), RejectedOp<Buf>> {
        self.recv(conn, buf, range, false)
    }

    /// Receives like [`CoreReactor::recv_exact`], and decrypts if the connection uses TLS.
    pub(super) fn recv_exact(
        &mut self,
        conn: ConnId,
        buf: Buf,
        range: Range<usize>,
    ) -> Result<(), RejectedOp<Buf>> {
        self.recv(conn, buf, range, true)
    }

    fn recv(
        &mut self,
        conn: ConnId,
        buf: Buf,
        range: Range<usize>,
        exact: bool,
    ) -> Result<(), RejectedOp<Buf>> {
        match self.tls_state_by_conn.get_mut(&conn) {
            None if exact => self.reactor.recv_exact(conn, CompletionToken(0), buf, range),
            None => self.reactor.recv_available_bytes(conn, CompletionToken(0), buf, range),
            Some(TlsState::Encrypted(encrypted)) => {
                self.tls_events.extend(encrypted.recv(&mut *self.reactor, buf, range, exact)?);
                Ok(())
            }
            Some(_) => {
                Err(RejectedOp { reason: OpRejectReason::NotConnected, returned_input: buf })
            }
        }
    }

    /// Closes the connection gracefully, once all queued messages are sent. Unlike
    /// [`CoreReactor::close_when_sent`], this also waits for messages that are still queued in the
    /// TLS layer for encryption.
    pub(super) fn close_when_sent(&mut self, conn: ConnId) {
        match self.tls_state_by_conn.get_mut(&conn) {
            Some(TlsState::Encrypted(encrypted)) => encrypted.close_when_sent(&mut *self.reactor),
            _ => self.reactor.close_when_sent(conn),
        }
    }
}
