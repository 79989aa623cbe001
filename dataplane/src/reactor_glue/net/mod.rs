//! The ring's connections with TLS (I12, R111). `send` and the two receives work as the ring's own
//! do, and the rest of the glue sees only plain bytes. A connection that continues without TLS
//! (R112) has no state here: its operations go straight to the ring.
//!
//! This module runs the handshakes, and reports their ends. It has no deadlines: the owner of a
//! connection closes it if the handshake takes too long.
//!
//! A request on an encrypted connection takes this path:
//!
//! 1. [`Net::start_server_handshake`] begins the handshake, and `share.rs` limits the CPU time of
//!    handshakes.
//! 2. [`Net::next_event`] reports the hello, and [`Net::welcome`] accepts it.
//! 3. `encrypted.rs` receives TLS records, and decrypts the request into the caller's buffer.
//! 4. [`Net::send`] queues the reply. In the next [`Net::turn`], `encrypted.rs` encrypts and sends
//!    it.

mod encrypted;
mod share;

use ebb_dataplane_protocol::auth::{ConnectionAddresses, Hello};
use ebb_dataplane_protocol::hash::HashMap;
use ebb_ring::{Buf, ConnId, Event, Reactor, Refusal, Rejected, Segments, Token};
use ebb_rpc::Identity;
use ebb_rpc::handshake::{
    self, ClientHandshake, HANDSHAKE_BYTES_MAX, HandshakeError, Port, ServerHandshake,
};
use ebb_rpc::tls::Tls;
use encrypted::EncryptedConn;
pub(super) use encrypted::TLS_TAMPERED_ERROR;
use nix::time::{ClockId, clock_gettime};
use share::HandshakeBudget;
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

/// The reactor token that marks the sends and receives of a TLS handshake.
const HANDSHAKE_TOKEN: Token = Token(u64::MAX);

/// An event of the reactor or of a TLS handshake.
#[derive(Debug)]
pub(super) enum NetEvent {
    /// An event of the reactor. For an encrypted connection, the event has the decrypted bytes.
    Ring(Event),
    /// A caller has proved that it has the key. [`Net::welcome`] or [`Net::refuse`] must follow.
    Hello(ConnId, Box<Hello>),
    /// The server that this core connected to has accepted the handshake, so the connection can be
    /// used.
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
pub(super) struct Net {
    /// The reactor. Use it directly for everything except sending, receiving and gracefully
    /// closing, which must go through TLS.
    pub(super) ring: Reactor,
    conns: HashMap<ConnId, TlsState>,
    /// The reactor's events of this turn that are not handled yet, in reverse order, so that `pop`
    /// returns the oldest.
    ring_events: Vec<Event>,
    /// Events that the TLS layer produced. They are delivered before the reactor's remaining
    /// events, so that `Closed` stays a connection's last event.
    own_events: VecDeque<NetEvent>,
    /// Connections that may have queued messages to encrypt in the next turn.
    conns_to_encrypt: Vec<ConnId>,
    /// Received handshake bytes that wait for CPU time (see `share.rs`): at most one receive per
    /// connection.
    waiting_handshakes: VecDeque<(ConnId, Buf, usize)>,
    handshake_budget: HandshakeBudget,
}

impl Net {
    pub(super) fn new(ring: Reactor) -> Self {
        Self {
            ring,
            conns: HashMap::default(),
            ring_events: Vec::with_capacity(1024),
            own_events: VecDeque::new(),
            conns_to_encrypt: Vec::new(),
            waiting_handshakes: VecDeque::new(),
            handshake_budget: HandshakeBudget::default(),
        }
    }

    /// Encrypts the messages that were queued since the last turn, and runs one turn of the
    /// reactor. Afterwards, call [`Self::next_event`] until it returns `None`.
    pub(super) fn turn(&mut self, mut timeout: Duration) -> Result<(), ebb_ring::TurnError> {
        debug_assert!(self.ring_events.is_empty());
        for conn in self.conns_to_encrypt.drain(..) {
            if let Some(TlsState::Encrypted(encrypted)) = self.conns.get_mut(&conn) {
                encrypted.send_batch(&mut self.ring);
            }
        }
        if !self.own_events.is_empty() {
            timeout = Duration::ZERO;
        } else if !self.waiting_handshakes.is_empty() {
            timeout = timeout.min(Duration::from_millis(1));
        }
        self.ring.turn(Some(timeout), &mut self.ring_events)?;
        self.ring_events.reverse();
        Ok(())
    }

    pub(super) fn next_event(&mut self) -> Option<NetEvent> {
        loop {
            if let Some(event) = self.own_events.pop_front() {
                return Some(event);
            }
            match self.ring_events.pop()? {
                Event::Sent { token: HANDSHAKE_TOKEN, .. } => {}
                Event::Received { conn, token: HANDSHAKE_TOKEN, buf, result, .. } => {
                    match (result, self.conns.get(&conn)) {
                        (Ok(n), Some(TlsState::ServerHandshake(_))) => {
                            self.waiting_handshakes.push_back((conn, buf, n))
                        }
                        (n, _) => self.continue_handshake(conn, buf, n.unwrap_or(0)),
                    }
                }
                Event::Sent { conn, token: encrypted::TLS_RECORDS_TOKEN, result, .. } => {
                    if let Some(TlsState::Encrypted(encrypted)) = self.conns.get_mut(&conn) {
                        encrypted.on_batch_sent(&mut self.ring, result, &mut self.own_events);
                        self.conns_to_encrypt.push(conn);
                    }
                }
                Event::Received {
                    conn, token: encrypted::TLS_RECORDS_TOKEN, buf, result, ..
                } => {
                    if let Some(TlsState::Encrypted(encrypted)) = self.conns.get_mut(&conn) {
                        self.own_events.extend(encrypted.on_records_received(
                            &mut self.ring,
                            buf,
                            result,
                        ));
                    }
                }
                event @ Event::Closed { conn, .. } => {
                    match self.conns.remove(&conn) {
                        Some(TlsState::Encrypted(encrypted)) => {
                            self.own_events.extend(encrypted.into_unsent_events())
                        }
                        Some(TlsState::ServerHandshake(_)) => {
                            self.waiting_handshakes.retain(|(of, ..)| *of != conn)
                        }
                        Some(TlsState::ClientHandshake(_)) | None => {}
                    }
                    self.own_events.push_back(NetEvent::Ring(event));
                }
                event => return Some(NetEvent::Ring(event)),
            }
        }
    }

    // --- handshakes ------------------------------------------------------------------------------

    /// Begins the handshake of a connection that this side has made.
    pub(super) fn start_client_handshake(&mut self, conn: ConnId, identity: &Identity) {
        let addresses = self.ring.local(conn).zip(self.ring.peer(conn));
        let addresses = addresses.ok_or(HandshakeError::Closed);
        match addresses.and_then(|(local, server)| ClientHandshake::new(identity, local, server)) {
            Ok(mut handshake) => {
                self.send_handshake_bytes(conn, handshake.output());
                self.conns.insert(conn, TlsState::ClientHandshake(Box::new(handshake)));
                self.receive_handshake_bytes(conn, Buf::unpooled(HANDSHAKE_BYTES_MAX));
            }
            Err(why) => self.fail_handshake(conn, why),
        }
    }

    /// Begins the handshake of an accepted connection.
    pub(super) fn start_server_handshake(&mut self, conn: ConnId, port: &Port) {
        match port.answer() {
            Ok(handshake) => {
                self.conns.insert(conn, TlsState::ServerHandshake(Box::new(handshake)));
                self.receive_handshake_bytes(conn, Buf::unpooled(HANDSHAKE_BYTES_MAX));
            }
            Err(why) => self.fail_handshake(conn, why),
        }
    }

    /// Continues the handshakes of incoming connections, oldest first. If `is_busy` (the core has
    /// requests to serve), stops when handshakes have used up their share of CPU time.
    pub(super) fn run_waiting_handshakes(&mut self, now_ms: u64, is_busy: bool) {
        let used = || clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map(Duration::from);
        if !is_busy {
            self.handshake_budget = HandshakeBudget::default();
        }
        while self.handshake_budget.has_time(now_ms) {
            let Some((conn, buf, n)) = self.waiting_handshakes.pop_front() else { return };
            let before = used().unwrap_or_default();
            self.continue_handshake(conn, buf, n);
            self.handshake_budget.spend(now_ms, used().unwrap_or_default().saturating_sub(before));
        }
    }

    /// Processes `n` received bytes of a handshake. `n` is 0 if the connection has ended.
    fn continue_handshake(&mut self, conn: ConnId, buf: Buf, n: usize) {
        let (step, output) = match self.conns.get_mut(&conn) {
            Some(TlsState::ServerHandshake(handshake)) => {
                let hello = handshake.receive(&buf[..n]);
                (hello.map(|h| h.map(|h| NetEvent::Hello(conn, Box::new(h)))), handshake.output())
            }
            Some(TlsState::ClientHandshake(handshake)) => {
                let (welcome, output) = (handshake.receive(&buf[..n]), handshake.output());
                if let Ok(Some(welcome)) = &welcome
                    && let Some(TlsState::ClientHandshake(handshake)) = self.conns.remove(&conn)
                {
                    self.enable_encryption(conn, handshake.finish(welcome));
                }
                (welcome.map(|w| w.map(|_| NetEvent::Welcomed(conn))), output)
            }
            Some(TlsState::Encrypted(_)) | None => return,
        };
        self.send_handshake_bytes(conn, output);
        match step {
            Ok(Some(end)) => self.own_events.push_back(end),
            Ok(None) => self.receive_handshake_bytes(conn, buf),
            Err(why) => self.fail_handshake(conn, why),
        }
    }

    /// Returns the addresses of both ends of an incoming connection, as this side sees them.
    pub(super) fn endpoints(&self, conn: ConnId) -> Option<ConnectionAddresses> {
        Some(handshake::ends(self.ring.peer(conn)?, self.ring.local(conn)?))
    }

    /// Accepts a hello. Returns whether the connection can be used now.
    pub(super) fn welcome(&mut self, conn: ConnId, clear: bool) -> bool {
        let Some(TlsState::ServerHandshake(handshake)) = self.conns.remove(&conn) else {
            return false;
        };
        let Ok((output, tls)) = handshake.welcome(clear) else { return false };
        self.send_handshake_bytes(conn, output);
        self.enable_encryption(conn, tls);
        true
    }

    /// Refuses a hello, and closes the connection.
    pub(super) fn refuse(&mut self, conn: ConnId, why: &str) {
        if let Some(TlsState::ServerHandshake(handshake)) = self.conns.get_mut(&conn) {
            handshake.refuse(why);
            let output = handshake.output();
            self.send_handshake_bytes(conn, output);
        }
        self.ring.close_when_sent(conn);
    }

    fn enable_encryption(&mut self, conn: ConnId, tls: Option<Tls>) {
        if let Some(tls) = tls {
            self.conns.insert(conn, TlsState::Encrypted(Box::new(EncryptedConn::new(conn, tls))));
        }
    }

    fn send_handshake_bytes(&mut self, conn: ConnId, output: Vec<u8>) {
        // The ring refuses the send only if the connection has ended, which the next receive
        // reports.
        if !output.is_empty() {
            drop(self.ring.send(conn, HANDSHAKE_TOKEN, output));
        }
    }

    fn receive_handshake_bytes(&mut self, conn: ConnId, buf: Buf) {
        if self.ring.recv_some(conn, HANDSHAKE_TOKEN, buf, 0..HANDSHAKE_BYTES_MAX).is_err() {
            self.fail_handshake(conn, HandshakeError::Closed);
        }
    }

    fn fail_handshake(&mut self, conn: ConnId, why: HandshakeError) {
        self.own_events.push_back(NetEvent::Failed(conn, why));
        self.ring.close_when_sent(conn);
    }

    // --- after the handshake ---------------------------------------------------------------------

    /// Queues a message like [`Reactor::send`], and encrypts it if the connection uses TLS. The
    /// caller must limit the number of queued messages.
    pub(super) fn send(&mut self, conn: ConnId, segments: Segments) -> Result<(), Refusal> {
        match self.conns.get_mut(&conn) {
            None => self.ring.send(conn, Token(0), segments).map_err(|r| r.why),
            Some(TlsState::Encrypted(encrypted)) => {
                self.conns_to_encrypt.push(conn);
                encrypted.send(segments)
            }
            Some(_) => Err(Refusal::NotConnected),
        }
    }

    /// Receives like [`Reactor::recv_some`], and decrypts if the connection uses TLS.
    pub(super) fn recv_some(
        &mut self,
        conn: ConnId,
        buf: Buf,
        range: Range<usize>,
    ) -> Result<(), Rejected<Buf>> {
        self.recv(conn, buf, range, false)
    }

    /// Receives like [`Reactor::recv_exact`], and decrypts if the connection uses TLS.
    pub(super) fn recv_exact(
        &mut self,
        conn: ConnId,
        buf: Buf,
        range: Range<usize>,
    ) -> Result<(), Rejected<Buf>> {
        self.recv(conn, buf, range, true)
    }

    fn recv(
        &mut self,
        conn: ConnId,
        buf: Buf,
        range: Range<usize>,
        exact: bool,
    ) -> Result<(), Rejected<Buf>> {
        match self.conns.get_mut(&conn) {
            None if exact => self.ring.recv_exact(conn, Token(0), buf, range),
            None => self.ring.recv_some(conn, Token(0), buf, range),
            Some(TlsState::Encrypted(encrypted)) => {
                self.own_events.extend(encrypted.recv(&mut self.ring, buf, range, exact)?);
                Ok(())
            }
            Some(_) => Err(Rejected { why: Refusal::NotConnected, back: buf }),
        }
    }

    /// Closes like [`Reactor::close_when_sent`], but also waits for messages that are not encrypted
    /// yet.
    pub(super) fn close_when_sent(&mut self, conn: ConnId) {
        match self.conns.get_mut(&conn) {
            Some(TlsState::Encrypted(encrypted)) => encrypted.close_when_sent(&mut self.ring),
            _ => self.ring.close_when_sent(conn),
        }
    }
}
