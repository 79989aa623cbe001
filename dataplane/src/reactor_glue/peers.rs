//! The links to other cores: a bounded table; each link is made when a call needs it.
//!
//! * A call belongs to one link. It waits until that link is ready, and calls are sent in order.
//!   Each call ends exactly once, with its reply or with an error.
//! * A link ends when its socket ends, when it receives an invalid frame, when a call times out, or
//!   when the map has another address. Its calls end when the ring reports `Closed`: by then the
//!   ring has returned all buffers, and nothing more can arrive on the link.
//! * The next call makes the next link, but not before a pause is over: until then, calls end as
//!   `Unreachable`. The core decides whether to retry.
//! * Everything is bounded (I9): cores, calls to each, and messages of each in the ring's queue.
//!
//! `resolve` looks up host names outside of this thread.

use super::link::{CoreIdentity, Link, Sent, Stage, Step, encode_frame};
use super::net::Net;
use crate::core::{Answer, Call, Channel, LinkId, PeerError};
use crate::resolve::ResolveSender;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::header::PAYLOAD_BYTES_MAX;
use ebb_dataplane_protocol::{ClusterMap, CoreRef, Header};
use ebb_ring::{Buf, ConnId, NetError, Segment, Segments, Token};
use ebb_rpc::handshake::HandshakeError;
use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of entries in the table of outgoing connections, which has one entry per other
/// core and channel.
const PEERS_MAX: usize = 512;
/// Maximum number of unanswered calls to one other core on one channel.
const CALLS_PER_PEER_MAX: usize = 1024;
/// Maximum number of messages of one connection that are handed to the reactor and not sent yet.
/// The reactor's send queue holds 256.
const QUEUED_MESSAGES_MAX: usize = 128;
/// The timeout to connect a socket.
const CONNECT_TIMEOUT_MS: u64 = 2000;
/// The timeout for setting up a connection to another core, in ms. It applies to the DNS lookup,
/// and again from the connect to the end of the handshake.
const LINK_SETUP_TIMEOUT_MS: u64 = 5000;
/// The pause before reconnecting to another core after the first failure, in ms. It doubles with
/// each further failure, up to `RECONNECT_PAUSE_MAX_MS`.
const RECONNECT_PAUSE_MS: u64 = 20;
const RECONNECT_PAUSE_MAX_MS: u64 = 2000;
/// The slowest transfer rate that is tolerated. When a call is answered, the deadlines of the calls
/// behind it are extended by the time that its payload takes at this rate.
const LINK_BYTES_PER_MS_MIN: usize = 2_000;
/// Minimum payload size, in bytes, for which an answered call extends the deadlines of later calls.
/// Smaller payloads need no extension: even on the slowest connection, all such calls to a core
/// take less than a timeout.
const DEADLINE_EXTENSION_BYTES_MIN: usize = 16 << 10;

/// Identifies an outgoing connection by the other core and the channel.
type PeerKey = (CoreRef, Channel);

#[derive(Debug)]
struct Peer {
    /// The id of the connection that new calls will use. That connection may not be open yet.
    link: LinkId,
    address: Address,
    state: PeerState,
    /// Calls that are not sent yet, oldest first.
    waiting_calls: VecDeque<WaitingCall>,
    consecutive_failures: u32,
    retry_at_ms: u64,
}

#[derive(Debug)]
struct WaitingCall {
    call: Call<Buf>,
    deadline_ms: u64,
}

/// Another core's host, port and store id, as the cluster map lists them.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Address {
    host: String,
    port: u16,
    store: u128,
}

#[derive(Debug)]
enum PeerState {
    Down,
    Resolving {
        since_ms: u64,
    },
    /// The link is open, or is being opened.
    Up(Box<Link>),
    /// The connection is being closed, and the reactor still holds some of its buffers. `late` is
    /// the request id of the call that timed out, if any.
    Closing {
        link: Box<Link>,
        late: Option<u64>,
    },
}

/// This core's outgoing connections to other cores, with their calls in progress.
#[derive(Debug)]
pub(super) struct Peers {
    caller: CoreIdentity,
    map: Option<Arc<ClusterMap>>,
    peers: HashMap<PeerKey, Peer>,
    conns: HashMap<ConnId, PeerKey>,
    resolver: ResolveSender,
    answers: Vec<Answer<Buf>>,
    last_link_id: u64,
    last_request_id: u64,
    /// When to check the deadlines again. No deadline is earlier than this.
    next_deadline_check_at_ms: u64,
}

impl Peers {
    pub(super) fn new(caller: CoreIdentity, resolver: ResolveSender) -> Self {
        Self {
            caller,
            map: None,
            peers: HashMap::default(),
            conns: HashMap::default(),
            resolver,
            answers: Vec::new(),
            last_link_id: 0,
            last_request_id: 0,
            next_deadline_check_at_ms: u64::MAX,
        }
    }

    /// Whether `conn` is an outgoing connection to another core.
    pub(super) fn owns_conn(&self, conn: ConnId) -> bool {
        self.conns.contains_key(&conn)
    }

    /// Removes and returns the results of all calls that have ended.
    pub(super) fn take_answers(&mut self) -> Vec<Answer<Buf>> {
        std::mem::take(&mut self.answers)
    }

    pub(super) fn has_answers(&self) -> bool {
        !self.answers.is_empty()
    }

    /// Returns the time in ms at which `end_timed_out_links` must be called next.
    pub(super) fn wake_at_ms(&self) -> u64 {
        self.next_deadline_check_at_ms
    }

    /// Installs a newer cluster map, and closes the connections to cores whose address has changed.
    pub(super) fn set_map(&mut self, net: &mut Net, map: Arc<ClusterMap>, now_ms: u64) {
        if self.map.as_ref().is_some_and(|known| known.version >= map.version) {
            return;
        }
        self.map = Some(map);
        let moved: Vec<PeerKey> = self
            .peers
            .iter()
            .filter(|(key, peer)| self.address(key.0).as_ref() != Some(&peer.address))
            .map(|(key, _)| *key)
            .collect();
        for key in moved {
            self.end_link(net, key, "the map names another address", None, now_ms);
            if let Some(peer) = self.peers.get_mut(&key) {
                // Reset the reconnect backoff: failures at the old address say nothing about the
                // new one.
                (peer.consecutive_failures, peer.retry_at_ms) = (0, 0);
            }
        }
        self.forget_idle_peers(now_ms);
    }

    fn address(&self, key: CoreRef) -> Option<Address> {
        let map = self.map.as_ref()?;
        let (host, port) = map.address(key)?;
        let store = map.node(key.node)?.store;
        Some(Address { host: host.to_owned(), port, store })
    }

    fn next_link_id(&mut self) -> LinkId {
        self.last_link_id += 1;
        LinkId(self.last_link_id)
    }

    /// Removes the table entries of cores that have no connection, no calls and no reconnect pause.
    /// The next call to such a core adds its entry again.
    fn forget_idle_peers(&mut self, now_ms: u64) {
        self.peers.retain(|_, p| {
            !matches!(p.state, PeerState::Down)
                || !p.waiting_calls.is_empty()
                || now_ms < p.retry_at_ms
        });
    }

    // --- calls -----------------------------------------------------------------------------------

    /// Queues a call to another core, and connects to that core if needed. A call that can't be
    /// queued gets an error as its answer.
    pub(super) fn call(&mut self, net: &mut Net, call: Call<Buf>, now_ms: u64) {
        let key = (call.peer, call.channel);
        let unreachable = PeerError::Unreachable { retry_after_ms: RECONNECT_PAUSE_MAX_MS as u32 };
        if !self.peers.contains_key(&key) {
            if call.link.is_some() {
                return self.refuse(call, LinkId(0), PeerError::Broken);
            }
            if self.peers.len() >= PEERS_MAX {
                self.forget_idle_peers(now_ms);
            }
            if self.peers.len() >= PEERS_MAX {
                return self.refuse(call, LinkId(0), PeerError::Full);
            }
            let Some(address) = self.address(key.0) else {
                return self.refuse(call, LinkId(0), unreachable);
            };
            let link = self.next_link_id();
            let peer = Peer {
                link,
                address,
                state: PeerState::Down,
                waiting_calls: VecDeque::new(),
                consecutive_failures: 0,
                retry_at_ms: 0,
            };
            self.peers.insert(key, peer);
        }
        let Some(peer) = self.peers.get_mut(&key) else { return };
        let link = peer.link;
        if call.link.is_some_and(|l| l != link) {
            return self.refuse(call, link, PeerError::Broken);
        }
        let sent = match &peer.state {
            PeerState::Up(l) => l.unanswered_calls.len(),
            _ => 0,
        };
        if peer.waiting_calls.len() + sent >= CALLS_PER_PEER_MAX {
            return self.refuse(call, link, PeerError::Full);
        }
        let payload: usize = call.payload.iter().map(|(_, r)| r.len()).sum();
        let slot = call.want.as_ref().is_none_or(|w| w.buf.get(w.range.clone()).is_some());
        debug_assert!(slot && payload <= PAYLOAD_BYTES_MAX as usize, "an invalid call");
        if matches!(peer.state, PeerState::Down | PeerState::Closing { .. })
            && now_ms < peer.retry_at_ms
        {
            let retry_after_ms = (peer.retry_at_ms - now_ms) as u32;
            return self.refuse(call, link, PeerError::Unreachable { retry_after_ms });
        }
        let deadline_ms = now_ms + u64::from(call.timeout_ms);
        peer.waiting_calls.push_back(WaitingCall { call, deadline_ms });
        self.next_deadline_check_at_ms = self.next_deadline_check_at_ms.min(deadline_ms);
        match peer.state {
            PeerState::Down => self.begin_link(net, key, now_ms),
            PeerState::Up(_) => self.send_waiting_calls(net, key, now_ms),
            PeerState::Resolving { .. } | PeerState::Closing { .. } => {}
        }
    }

    fn refuse(&mut self, call: Call<Buf>, link: LinkId, why: PeerError) {
        let buf = call.want.map(|w| w.buf);
        self.answers.push(Answer { token: call.token, link, outcome: Err(why), buf });
    }

    /// Hands the waiting calls of one connection to the reactor, as far as the send queue has room.
    fn send_waiting_calls(&mut self, net: &mut Net, key: PeerKey, now_ms: u64) {
        loop {
            let Some(peer) = self.peers.get_mut(&key) else { return };
            let PeerState::Up(link) = &mut peer.state else { return };
            if !matches!(link.stage, Stage::Ready) || link.queued_messages >= QUEUED_MESSAGES_MAX {
                return;
            }
            let Some(WaitingCall { call, deadline_ms }) = peer.waiting_calls.pop_front() else {
                return;
            };
            self.last_request_id += 1;
            let id = self.last_request_id;
            let payload: usize = call.payload.iter().map(|(_, r)| r.len()).sum();
            let header = Header { request_id: id, ..call.header }.with_payload(payload as u32);
            let head = Segment::Bytes(encode_frame(header, &call.body));
            let segments: Segments = if call.payload.is_empty() {
                head.into()
            } else {
                let parts = call.payload.into_iter().map(|(b, r)| Segment::Shared(b, r));
                std::iter::once(head).chain(parts).collect::<Vec<_>>().into()
            };
            let (token, opcode, want) = (call.token, header.opcode, call.want);
            let (timeout_ms, payload_bytes) = (call.timeout_ms, payload);
            let sent =
                Sent { token, opcode, deadline_ms, timeout_ms, payload_bytes, reply_buffer: want };
            link.unanswered_calls.insert(id, sent);
            link.queued_messages += 1;
            if net.send(link.conn, segments).is_err() {
                link.queued_messages -= 1;
                return self.end_link(net, key, "the ring refused a message", None, now_ms);
            }
        }
    }

    // --- the making of a link --------------------------------------------------------------------

    fn begin_link(&mut self, net: &mut Net, key: PeerKey, now_ms: u64) {
        let Some(address) = self.address(key.0) else {
            return self.record_link_failure(key, "the map does not name it", now_ms);
        };
        let Some(peer) = self.peers.get_mut(&key) else { return };
        peer.address = address;
        match peer.address.host.parse::<IpAddr>() {
            Ok(ip) => self.connect(net, key, ip, now_ms),
            Err(_) if self.resolver.try_send(&peer.address.host) => {
                peer.state = PeerState::Resolving { since_ms: now_ms };
                self.next_deadline_check_at_ms =
                    self.next_deadline_check_at_ms.min(now_ms + LINK_SETUP_TIMEOUT_MS);
            }
            Err(_) => self.record_link_failure(key, "too many names are being looked up", now_ms),
        }
    }

    /// Handles the result of a DNS lookup: connects to each core that waited for the address of
    /// `host`, or fails its calls.
    pub(super) fn on_host_resolved(
        &mut self,
        net: &mut Net,
        host: &str,
        ip: Option<IpAddr>,
        now_ms: u64,
    ) {
        let waiting: Vec<PeerKey> = self
            .peers
            .iter()
            .filter(|(_, p)| {
                matches!(p.state, PeerState::Resolving { .. }) && p.address.host == host
            })
            .map(|(key, _)| *key)
            .collect();
        for key in waiting {
            match ip {
                Some(ip) => self.connect(net, key, ip, now_ms),
                None => self.record_link_failure(key, "its name has no address", now_ms),
            }
        }
    }

    fn connect(&mut self, net: &mut Net, key: PeerKey, ip: IpAddr, now_ms: u64) {
        let Some(peer) = self.peers.get_mut(&key) else { return };
        let to = SocketAddr::new(ip, peer.address.port);
        match net.ring.connect(to, Token(0), Duration::from_millis(CONNECT_TIMEOUT_MS)) {
            Ok(conn) => {
                peer.state = PeerState::Up(Box::new(Link::new(peer.link, conn, now_ms)));
                self.conns.insert(conn, key);
                self.next_deadline_check_at_ms =
                    self.next_deadline_check_at_ms.min(now_ms + LINK_SETUP_TIMEOUT_MS);
            }
            Err(why) => {
                tracing::warn!(peer = ?key, %why, "the ring refused a connection");
                self.record_link_failure(key, "the ring has no room", now_ms);
            }
        }
    }

    pub(super) fn on_connected(
        &mut self,
        net: &mut Net,
        conn: ConnId,
        result: Result<(), NetError>,
        now_ms: u64,
    ) {
        let Some(&key) = self.conns.get(&conn) else { return };
        if let Err(error) = result {
            tracing::debug!(peer = ?key, %error, "no connection");
            return self.end_link(net, key, "it cannot be connected", None, now_ms);
        }
        let Some(peer) = self.peers.get_mut(&key) else { return };
        if matches!(peer.state, PeerState::Up(_)) {
            let (to, channel) = key;
            net.start_client_handshake(
                conn,
                &self.caller.identity(to, channel, peer.address.store),
            );
        }
    }

    /// Handles the successful handshake with another core: sends the waiting calls, and starts
    /// receiving replies.
    pub(super) fn on_handshake_done(&mut self, net: &mut Net, conn: ConnId, now_ms: u64) {
        let Some(&key) = self.conns.get(&conn) else { return };
        let Some(Peer { state: PeerState::Up(link), .. }) = self.peers.get_mut(&key) else {
            return;
        };
        link.stage = Stage::Ready;
        self.send_waiting_calls(net, key, now_ms);
        self.parse_replies(net, key, now_ms);
    }

    pub(super) fn handshake_failed(
        &mut self,
        net: &mut Net,
        conn: ConnId,
        why: &HandshakeError,
        now_ms: u64,
    ) {
        let Some(&key) = self.conns.get(&conn) else { return };
        if matches!(self.peers.get(&key), Some(Peer { state: PeerState::Up(_), .. })) {
            tracing::warn!(peer = ?key, %why, "the handshake with another core failed");
            self.end_link(net, key, "the handshake failed", None, now_ms);
        }
    }

    // --- the ring's events -----------------------------------------------------------------------

    pub(super) fn on_bytes_received(
        &mut self,
        net: &mut Net,
        conn: ConnId,
        buf: Buf,
        range: Range<usize>,
        result: Result<usize, NetError>,
        now_ms: u64,
    ) {
        let Some(&key) = self.conns.get(&conn) else { return };
        let Some(peer) = self.peers.get_mut(&key) else { return };
        let n = match (&mut peer.state, result) {
            (PeerState::Up(_), Ok(n)) => n,
            (PeerState::Up(link), Err(_)) => {
                link.return_buffer(buf);
                return self.end_link(net, key, "the other side ended it", None, now_ms);
            }
            // The connection is already closing, so ignore the received data and only take the
            // buffer back.
            (PeerState::Closing { link, .. }, _) => return link.return_buffer(buf),
            _ => return,
        };
        let PeerState::Up(link) = &mut peer.state else { return };
        if let Some(Step::Reply(sent, header, body)) = link.on_bytes_received(buf, &range, n) {
            self.on_reply(key, sent, header, body, now_ms);
        }
        self.parse_replies(net, key, now_ms);
    }

    /// Parses the received bytes, and starts the next receive.
    fn parse_replies(&mut self, net: &mut Net, key: PeerKey, now_ms: u64) {
        loop {
            let Some(peer) = self.peers.get_mut(&key) else { return };
            let PeerState::Up(link) = &mut peer.state else { return };
            let conn = link.conn;
            let posted = match link.parse_next() {
                Step::Wait => return,
                Step::Reply(sent, header, body) => {
                    self.on_reply(key, sent, header, body, now_ms);
                    continue;
                }
                Step::Bad(why) => return self.end_link(net, key, why, None, now_ms),
                Step::More(buf, range) => net.recv_some(conn, buf, range),
                Step::IntoSlot(buf, range) => net.recv_exact(conn, buf, range),
            };
            if let Err(r) = posted {
                link.return_buffer(r.back);
                self.end_link(net, key, "the ring refused a receive", None, now_ms);
            }
            return;
        }
    }

    fn on_reply(&mut self, key: PeerKey, sent: Sent, header: Header, body: Vec<u8>, now_ms: u64) {
        let Some(peer) = self.peers.get_mut(&key) else { return };
        let PeerState::Up(link) = &mut peer.state else { return };
        if !std::mem::replace(&mut link.has_had_reply, true) {
            peer.consecutive_failures = 0;
        }
        if sent.payload_bytes >= DEADLINE_EXTENSION_BYTES_MIN {
            // Extend the deadlines of later calls, which had to wait while this payload was sent.
            // No deadline moves past one timeout from now, so a core that stops answering is still
            // detected.
            let waited_ms = (sent.payload_bytes / LINK_BYTES_PER_MS_MIN) as u64;
            let extend = |deadline_ms: &mut u64, timeout_ms: u32| {
                *deadline_ms = (*deadline_ms + waited_ms).min(now_ms + u64::from(timeout_ms));
            };
            for (_, later) in
                link.unanswered_calls.iter_mut().filter(|(id, _)| **id > header.request_id)
            {
                extend(&mut later.deadline_ms, later.timeout_ms);
            }
            for later in &mut peer.waiting_calls {
                extend(&mut later.deadline_ms, later.call.timeout_ms);
            }
        }
        let (token, buf) = (sent.token, sent.reply_buffer.map(|w| w.buf));
        self.answers.push(Answer { token, link: link.link_id, outcome: Ok((header, body)), buf });
    }

    pub(super) fn on_message_sent(
        &mut self,
        net: &mut Net,
        conn: ConnId,
        result: Result<(), NetError>,
        now_ms: u64,
    ) {
        let Some(&key) = self.conns.get(&conn) else { return };
        let Some(peer) = self.peers.get_mut(&key) else { return };
        let PeerState::Up(link) = &mut peer.state else { return };
        link.queued_messages -= 1;
        match result {
            Ok(()) => self.send_waiting_calls(net, key, now_ms),
            Err(_) => self.end_link(net, key, "nothing can be sent", None, now_ms),
        }
    }

    /// Handles the reactor's `Closed` event, after which all buffers of the connection are back.
    /// Fails the calls that were sent on it, and reconnects if new calls wait.
    pub(super) fn on_conn_closed(&mut self, net: &mut Net, conn: ConnId, now_ms: u64) {
        let Some(key) = self.conns.remove(&conn) else { return };
        // The state is `Closing` here even if the other side closed the socket, because a failed
        // receive or send was reported first.
        let Some(peer) = self.peers.get_mut(&key) else { return };
        match std::mem::replace(&mut peer.state, PeerState::Down) {
            PeerState::Closing { link, late } => {
                let name = link.link_id;
                for (id, sent) in link.unanswered_calls {
                    let why =
                        if late == Some(id) { PeerError::TimedOut } else { PeerError::Broken };
                    let buf = sent.reply_buffer.map(|w| w.buf);
                    let (token, link) = (sent.token, name);
                    self.answers.push(Answer { token, link, outcome: Err(why), buf });
                }
            }
            other => {
                debug_assert!(false, "a connection closed before its link ended");
                peer.state = other;
            }
        }
        // Calls that arrived while the connection was closing need a new connection.
        if peer.waiting_calls.is_empty() {
            return;
        }
        if now_ms < peer.retry_at_ms {
            let retry_after_ms = (peer.retry_at_ms - now_ms) as u32;
            self.refuse_waiting(key, None, PeerError::Unreachable { retry_after_ms });
        } else {
            self.begin_link(net, key, now_ms);
        }
    }

    // --- the end of a link -----------------------------------------------------------------------

    /// Closes the connection to another core. Unsent calls fail now, and sent calls when the
    /// reactor has closed the socket. `late` is the request id of the call that timed out, if any.
    fn end_link(
        &mut self,
        net: &mut Net,
        key: PeerKey,
        why: &'static str,
        late: Option<u64>,
        now_ms: u64,
    ) {
        let Some(peer) = self.peers.get_mut(&key) else { return };
        match std::mem::replace(&mut peer.state, PeerState::Down) {
            PeerState::Up(link) => {
                let calls = link.unanswered_calls.len();
                tracing::debug!(peer = ?key, why, calls, "link ended");
                net.ring.close(link.conn);
                peer.state = PeerState::Closing { link, late };
            }
            PeerState::Closing { link, late } => {
                peer.state = PeerState::Closing { link, late };
                return;
            }
            PeerState::Down | PeerState::Resolving { .. } => {}
        }
        self.record_link_failure(key, why, now_ms);
    }

    /// Records a failure to reach another core: fails the unsent calls, and sets the pause before
    /// the next attempt to connect.
    fn record_link_failure(&mut self, key: PeerKey, why: &'static str, now_ms: u64) {
        let next = self.next_link_id();
        let Some(peer) = self.peers.get_mut(&key) else { return };
        if matches!(peer.state, PeerState::Resolving { .. }) {
            peer.state = PeerState::Down;
        }
        let pause =
            (RECONNECT_PAUSE_MS << peer.consecutive_failures.min(10)).min(RECONNECT_PAUSE_MAX_MS);
        peer.consecutive_failures = peer.consecutive_failures.saturating_add(1);
        peer.retry_at_ms = now_ms + pause;
        let over = std::mem::replace(&mut peer.link, next);
        tracing::debug!(peer = ?key, why, pause, "cannot reach another core");
        let error = PeerError::Unreachable { retry_after_ms: pause as u32 };
        self.refuse_waiting(key, Some(over), error);
    }

    fn refuse_waiting(&mut self, key: PeerKey, of: Option<LinkId>, why: PeerError) {
        let Some(peer) = self.peers.get_mut(&key) else { return };
        let link = of.unwrap_or(peer.link);
        for waiting in std::mem::take(&mut peer.waiting_calls) {
            self.refuse(waiting.call, link, why);
        }
    }

    /// Closes the connections to other cores whose handshake or calls have timed out.
    pub(super) fn end_timed_out_links(&mut self, net: &mut Net, now_ms: u64) {
        if now_ms < self.next_deadline_check_at_ms {
            return;
        }
        let mut next = u64::MAX;
        let mut late = Vec::new();
        for (key, peer) in &self.peers {
            let (greeting, sent) = match &peer.state {
                PeerState::Resolving { since_ms } => (since_ms + LINK_SETUP_TIMEOUT_MS, None),
                PeerState::Up(link) => {
                    let greeting = match link.stage {
                        Stage::Ready => u64::MAX,
                        _ => link.opened_at_ms + LINK_SETUP_TIMEOUT_MS,
                    };
                    let first = link.unanswered_calls.iter().min_by_key(|(_, s)| s.deadline_ms);
                    (greeting, first.map(|(id, s)| (*id, s.deadline_ms)))
                }
                PeerState::Down | PeerState::Closing { .. } => (u64::MAX, None),
            };
            let waiting =
                peer.waiting_calls.iter().map(|w| w.deadline_ms).min().unwrap_or(u64::MAX);
            let at = greeting.min(sent.map_or(u64::MAX, |s| s.1)).min(waiting);
            if at > now_ms {
                next = next.min(at);
            } else {
                let call = sent.filter(|s| s.1 <= now_ms).map(|s| s.0);
                late.push((*key, greeting <= now_ms || call.is_some(), call));
            }
        }
        self.next_deadline_check_at_ms = next;
        for (key, link_is_late, call) in late {
            if link_is_late {
                self.end_link(net, key, "it did not answer in time", call, now_ms);
            } else {
                self.expire_waiting(net, key, now_ms);
            }
        }
    }

    /// Fails all unsent calls to a core after one of them timed out, because calls must keep their
    /// order without a gap. Later calls get a new link id. A connection that is still being opened
    /// continues under the new id. An open connection is closed, because the calls already sent on
    /// it have the old id.
    fn expire_waiting(&mut self, net: &mut Net, key: PeerKey, now_ms: u64) {
        let next = self.next_link_id();
        let Some(peer) = self.peers.get_mut(&key) else { return };
        match &mut peer.state {
            PeerState::Up(link) if matches!(link.stage, Stage::Ready) => {
                return self.end_link(net, key, "it did not take a call in time", None, now_ms);
            }
            PeerState::Up(link) => link.link_id = next,
            PeerState::Down | PeerState::Resolving { .. } | PeerState::Closing { .. } => {}
        }
        let over = std::mem::replace(&mut peer.link, next);
        let retry_after_ms = RECONNECT_PAUSE_MS as u32;
        self.refuse_waiting(key, Some(over), PeerError::Unreachable { retry_after_ms });
    }
}
