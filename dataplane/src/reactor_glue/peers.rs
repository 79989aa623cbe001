//! This core's outgoing connections to the cores of other nodes. A connection is opened when a call
//! needs it.
//!
//! - Each call belongs to one connection, and waits until that connection is ready. Calls are sent
//!   in order. Each call ends exactly once, with its reply or with an error.
//! - A connection ends when its socket fails, when it receives an invalid frame, when a call times
//!   out, or when the cluster map gives the other core a new address. The calls that were sent on
//!   it fail when the reactor reports `Closed`. By then the reactor has returned all buffers, and
//!   nothing more can arrive.
//! - The next call opens a new connection, but only after a backoff. Until then, calls fail as
//!   `Unreachable`. This module never repeats a call: the core decides whether to retry.
//! - Three limits bound the memory (I9): the number of connections, the unanswered calls on each
//!   connection, and each connection's messages in the reactor's send queue.
//!
//! `resolve.rs` looks up host names, on other threads.

use super::link::{
    CoreIdentity, InFlightPeerRpc, PeerConn, PeerConnState, ReplyParseResult,
    encode_header_and_body,
};
use super::net::TlsReactor;
use crate::core::{PeerConnId, PeerConnKind, PeerRpcCall, PeerRpcError, PeerRpcResult};
use crate::mail::RequestSender;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::header::PAYLOAD_BYTES_MAX;
use ebb_dataplane_protocol::{ClusterMap, CoreRef, Header};
use ebb_ring::{Buf, CompletionToken, ConnId, IoSegment, IoSegments, NetError};
use ebb_rpc::handshake::HandshakeError;
use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of entries in the table of outgoing connections. The table has one entry for each
/// other core and each kind of connection (replication or bulk reads).
const PEERS_MAX: usize = 512;
/// Maximum number of unanswered calls on one outgoing connection to another core, including calls
/// that are not sent yet.
const CALLS_PER_PEER_MAX: usize = 1024;
/// Maximum number of messages of one connection that are handed to the reactor and not sent yet.
/// The reactor's send queue holds 256.
const QUEUED_MESSAGES_MAX: usize = 128;
/// The timeout to connect a socket.
const CONNECT_TIMEOUT_MS: u64 = 2000;
/// The timeout for setting up a connection to another core, in ms. It applies to the DNS lookup,
/// and again from the connect to the end of the handshake.
const PEER_CONN_SETUP_TIMEOUT_MS: u64 = 5000;
/// The pause before reconnecting to another core after the first failure, in ms. It doubles with
/// each further failure, up to `RECONNECT_DELAY_MS_MAX`.
const RECONNECT_DELAY_INITIAL_MS: u64 = 20;
const RECONNECT_DELAY_MS_MAX: u64 = 2000;
/// The slowest network speed that must not cause timeouts, in bytes per ms (2 MB/s).
///
/// Sending a large payload delays the later calls on the same connection. So when a call is
/// answered, the deadlines of later calls are extended by its payload's size divided by this speed.
const NETWORK_BYTES_PER_MS_MIN: usize = 2_000;
/// The size in bytes from which a call's payload counts as large. Sending a large payload delays
/// the later calls on the same connection, so their deadlines are extended. Smaller payloads need
/// no extension: even at the slowest tolerated speed, all small calls to a peer together take less
/// than a timeout.
const LARGE_RPC_PAYLOAD_BYTES_MIN: usize = 16 << 10;

/// Identifies an outgoing connection by the other core and by its kind (replication or bulk reads).
type PeerKey = (CoreRef, PeerConnKind);

#[derive(Debug)]
struct PeerConnPoolEntry {
    /// The id of the connection that new calls will use. That connection may not be open yet.
    conn_id: PeerConnId,
    address: PeerAddress,
    state: PeerState,
    /// Calls that are not sent yet, oldest first.
    unsent_calls: VecDeque<UnsentPeerRpc>,
    consecutive_failures: u32,
    retry_at_ms: u64,
}

#[derive(Debug)]
struct UnsentPeerRpc {
    call: PeerRpcCall<Buf>,
    expires_at_ms: u64,
}

/// The address of one thread of another data node, and the id of that node's store, as the cluster
/// map lists them. Each thread has its own port.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PeerAddress {
    host: String,
    port: u16,
    store_id: u128,
}

#[derive(Debug)]
enum PeerState {
    Down,
    Resolving {
        since_ms: u64,
    },
    /// The connection is open, or is being opened.
    Up(Box<PeerConn>),
    /// The connection is being closed, and the reactor still holds some of its buffers. `late` is
    /// the request id of the call that timed out, if any.
    Closing {
        link: Box<PeerConn>,
        late: Option<u64>,
    },
}

/// This core's outgoing connections to other cores, with their calls in progress.
#[derive(Debug)]
pub(super) struct PeerConnPool {
    local_identity: CoreIdentity,
    map: Option<Arc<ClusterMap>>,
    peers: HashMap<PeerKey, PeerConnPoolEntry>,
    peer_by_socket: HashMap<ConnId, PeerKey>,
    resolver: RequestSender<String>,
    rpc_results: Vec<PeerRpcResult<Buf>>,
    last_conn_id: u64,
    last_request_id: u64,
    /// When to check the deadlines again. No deadline is earlier than this.
    next_timeout_check_at_ms: u64,
}

impl PeerConnPool {
    pub(super) fn new(local_identity: CoreIdentity, resolver: RequestSender<String>) -> Self {
        Self {
            local_identity,
            map: None,
            peers: HashMap::default(),
            peer_by_socket: HashMap::default(),
            resolver,
            rpc_results: Vec::new(),
            last_conn_id: 0,
            last_request_id: 0,
            next_timeout_check_at_ms: u64::MAX,
        }
    }

    /// Whether `conn` is an outgoing connection to another core.
    pub(super) fn owns_conn(&self, conn: ConnId) -> bool {
        self.peer_by_socket.contains_key(&conn)
    }

    /// Removes and returns the results of all calls that have ended.
    pub(super) fn take_rpc_results(&mut self) -> Vec<PeerRpcResult<Buf>> {
        std::mem::take(&mut self.rpc_results)
    }

    pub(super) fn has_rpc_results(&self) -> bool {
        !self.rpc_results.is_empty()
    }

    /// Returns the time in ms at which `close_timed_out_conns` must be called next.
    pub(super) fn next_timeout_check_at_ms(&self) -> u64 {
        self.next_timeout_check_at_ms
    }

    /// Installs a newer cluster map. Closes each connection to another data node whose host, port
    /// or store id has changed in that map.
    pub(super) fn set_map(&mut self, net: &mut TlsReactor, map: Arc<ClusterMap>, now_ms: u64) {
        if self.map.as_ref().is_some_and(|known| known.version >= map.version) {
            return;
        }
        self.map = Some(map);
        let moved: Vec<PeerKey> = self
            .peers
            .iter()
            .filter(|(key, peer)| self.address_of_core(key.0).as_ref() != Some(&peer.address))
            .map(|(key, _)| *key)
            .collect();
        for key in moved {
            self.close_conn(net, key, "the map names another address", None, now_ms);
            if let Some(peer) = self.peers.get_mut(&key) {
                // Reset the reconnect backoff: failures at the old address say nothing about the
                // new one.
                (peer.consecutive_failures, peer.retry_at_ms) = (0, 0);
            }
        }
        self.forget_idle_peers(now_ms);
    }

    fn address_of_core(&self, key: CoreRef) -> Option<PeerAddress> {
        let map = self.map.as_ref()?;
        let (host, port) = map.address(key)?;
        let store_id = map.node(key.node)?.store;
        Some(PeerAddress { host: host.to_owned(), port, store_id })
    }

    fn next_conn_id(&mut self) -> PeerConnId {
        self.last_conn_id += 1;
        PeerConnId(self.last_conn_id)
    }

    /// Removes idle entries from the table of other nodes' cores. An entry is idle if it has no
    /// connection, no waiting calls, and no running reconnect backoff. The next call to such a core
    /// adds its entry again.
    fn forget_idle_peers(&mut self, now_ms: u64) {
        self.peers.retain(|_, p| {
            !matches!(p.state, PeerState::Down)
                || !p.unsent_calls.is_empty()
                || now_ms < p.retry_at_ms
        });
    }

    // --- Queuing and sending calls to other data nodes ---

    /// Queues a call to a thread of another data node, and connects to that thread's port if
    /// needed. A call that can't be queued gets an error as its answer.
    pub(super) fn start_rpc(&mut self, net: &mut TlsReactor, call: PeerRpcCall<Buf>, now_ms: u64) {
        let key = (call.target_core, call.conn_kind);
        let unreachable =
            PeerRpcError::Unreachable { retry_after_ms: RECONNECT_DELAY_MS_MAX as u32 };
        if !self.peers.contains_key(&key) {
            if call.required_conn.is_some() {
                return self.fail_unsent_call(call, PeerConnId(0), PeerRpcError::Broken);
            }
            if self.peers.len() >= PEERS_MAX {
                self.forget_idle_peers(now_ms);
            }
            if self.peers.len() >= PEERS_MAX {
                return self.fail_unsent_call(call, PeerConnId(0), PeerRpcError::Full);
            }
            let Some(address) = self.address_of_core(key.0) else {
                return self.fail_unsent_call(call, PeerConnId(0), unreachable);
            };
            let conn_id = self.next_conn_id();
            let peer = PeerConnPoolEntry {
                conn_id,
                address,
                state: PeerState::Down,
                unsent_calls: VecDeque::new(),
                consecutive_failures: 0,
                retry_at_ms: 0,
            };
            self.peers.insert(key, peer);
        }
        let Some(peer) = self.peers.get_mut(&key) else { return };
        let conn_id = peer.conn_id;
        if call.required_conn.is_some_and(|l| l != conn_id) {
            return self.fail_unsent_call(call, conn_id, PeerRpcError::Broken);
        }
        let sent = match &peer.state {
            PeerState::Up(l) => l.unanswered_calls_by_request_id.len(),
            _ => 0,
        };
        if peer.unsent_calls.len() + sent >= CALLS_PER_PEER_MAX {
            return self.fail_unsent_call(call, conn_id, PeerRpcError::Full);
        }
        let payload: usize = call.payload.iter().map(|(_, r)| r.len()).sum();
        let is_reply_range_valid = call
            .reply_buffer
            .as_ref()
            .is_none_or(|w| w.buf.get(w.writable_range.clone()).is_some());
        debug_assert!(
            is_reply_range_valid && payload <= PAYLOAD_BYTES_MAX as usize,
            "an invalid call"
        );
        if matches!(peer.state, PeerState::Down | PeerState::Closing { .. })
            && now_ms < peer.retry_at_ms
        {
            let retry_after_ms = (peer.retry_at_ms - now_ms) as u32;
            return self.fail_unsent_call(
                call,
                conn_id,
                PeerRpcError::Unreachable { retry_after_ms },
            );
        }
        let expires_at_ms = now_ms + u64::from(call.timeout_ms);
        peer.unsent_calls.push_back(UnsentPeerRpc { call, expires_at_ms });
        self.next_timeout_check_at_ms = self.next_timeout_check_at_ms.min(expires_at_ms);
        match peer.state {
            PeerState::Down => self.open_conn(net, key, now_ms),
            PeerState::Up(_) => self.send_unsent_calls(net, key, now_ms),
            PeerState::Resolving { .. } | PeerState::Closing { .. } => {}
        }
    }

    fn fail_unsent_call(&mut self, call: PeerRpcCall<Buf>, conn_id: PeerConnId, why: PeerRpcError) {
        let payload_buf = call.reply_buffer.map(|w| w.buf);
        self.rpc_results.push(PeerRpcResult {
            completion_token: call.completion_token,
            conn_id,
            reply: Err(why),
            payload_buf,
        });
    }

    /// Hands the waiting calls of one connection to the reactor, as far as the send queue has room.
    fn send_unsent_calls(&mut self, net: &mut TlsReactor, key: PeerKey, now_ms: u64) {
        loop {
            let Some(peer) = self.peers.get_mut(&key) else { return };
            let PeerState::Up(link) = &mut peer.state else { return };
            if !matches!(link.state, PeerConnState::Ready)
                || link.queued_message_count >= QUEUED_MESSAGES_MAX
            {
                return;
            }
            let Some(UnsentPeerRpc { call, expires_at_ms }) = peer.unsent_calls.pop_front() else {
                return;
            };
            self.last_request_id += 1;
            let id = self.last_request_id;
            let payload: usize = call.payload.iter().map(|(_, r)| r.len()).sum();
            let header = Header { request_id: id, ..call.header }.with_payload_len(payload as u32);
            let head = IoSegment::Bytes(encode_header_and_body(header, &call.body));
            let segments: IoSegments = if call.payload.is_empty() {
                head.into()
            } else {
                let parts = call.payload.into_iter().map(|(b, r)| IoSegment::Shared(b, r));
                std::iter::once(head).chain(parts).collect::<Vec<_>>().into()
            };
            let sent = InFlightPeerRpc {
                completion_token: call.completion_token,
                opcode: header.opcode,
                expires_at_ms,
                timeout_ms: call.timeout_ms,
                request_payload_bytes: payload,
                reply_buffer: call.reply_buffer,
            };
            link.unanswered_calls_by_request_id.insert(id, sent);
            link.queued_message_count += 1;
            if net.send(link.socket, segments).is_err() {
                link.queued_message_count -= 1;
                return self.close_conn(net, key, "the ring refused a message", None, now_ms);
            }
        }
    }

    // --- Opening a connection to another data node: DNS lookup, connect, handshake ---

    fn open_conn(&mut self, net: &mut TlsReactor, key: PeerKey, now_ms: u64) {
        let Some(address) = self.address_of_core(key.0) else {
            return self.record_conn_failure(key, "the map does not name it", now_ms);
        };
        let Some(peer) = self.peers.get_mut(&key) else { return };
        peer.address = address;
        match peer.address.host.parse::<IpAddr>() {
            Ok(ip) => self.connect(net, key, ip, now_ms),
            Err(_) if self.resolver.try_send(peer.address.host.clone()).is_ok() => {
                peer.state = PeerState::Resolving { since_ms: now_ms };
                self.next_timeout_check_at_ms =
                    self.next_timeout_check_at_ms.min(now_ms + PEER_CONN_SETUP_TIMEOUT_MS);
            }
            Err(_) => self.record_conn_failure(key, "too many names are being looked up", now_ms),
        }
    }

    /// Handles the result of a DNS lookup for `host`. If the lookup found an address, starts each
    /// connection that was waiting for it. Otherwise fails the calls that are queued for these
    /// connections.
    pub(super) fn on_host_resolved(
        &mut self,
        net: &mut TlsReactor,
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
                None => self.record_conn_failure(key, "its name has no address", now_ms),
            }
        }
    }

    fn connect(&mut self, net: &mut TlsReactor, key: PeerKey, ip: IpAddr, now_ms: u64) {
        let Some(peer) = self.peers.get_mut(&key) else { return };
        let to = SocketAddr::new(ip, peer.address.port);
        match net.reactor.connect(to, CompletionToken(0), Duration::from_millis(CONNECT_TIMEOUT_MS))
        {
            Ok(conn) => {
                peer.state = PeerState::Up(Box::new(PeerConn::new(peer.conn_id, conn, now_ms)));
                self.peer_by_socket.insert(conn, key);
                self.next_timeout_check_at_ms =
                    self.next_timeout_check_at_ms.min(now_ms + PEER_CONN_SETUP_TIMEOUT_MS);
            }
            Err(why) => {
                tracing::warn!(peer = ?key, %why, "the ring refused a connection");
                self.record_conn_failure(key, "the ring has no room", now_ms);
            }
        }
    }

    pub(super) fn on_connected(
        &mut self,
        net: &mut TlsReactor,
        conn: ConnId,
        result: Result<(), NetError>,
        now_ms: u64,
    ) {
        let Some(&key) = self.peer_by_socket.get(&conn) else { return };
        if let Err(error) = result {
            tracing::debug!(peer = ?key, %error, "no connection");
            return self.close_conn(net, key, "it cannot be connected", None, now_ms);
        }
        let Some(peer) = self.peers.get_mut(&key) else { return };
        if matches!(peer.state, PeerState::Up(_)) {
            let (to, channel) = key;
            net.start_client_handshake(
                conn,
                &self.local_identity.to_handshake_identity(to, channel, peer.address.store_id),
            );
        }
    }

    /// Handles the successful handshake with another core: sends the waiting calls, and starts
    /// receiving replies.
    pub(super) fn on_handshake_done(&mut self, net: &mut TlsReactor, conn: ConnId, now_ms: u64) {
        let Some(&key) = self.peer_by_socket.get(&conn) else { return };
        let Some(PeerConnPoolEntry { state: PeerState::Up(link), .. }) = self.peers.get_mut(&key)
        else {
            return;
        };
        link.state = PeerConnState::Ready;
        self.send_unsent_calls(net, key, now_ms);
        self.parse_replies(net, key, now_ms);
    }

    pub(super) fn on_handshake_failed(
        &mut self,
        net: &mut TlsReactor,
        conn: ConnId,
        why: &HandshakeError,
        now_ms: u64,
    ) {
        let Some(&key) = self.peer_by_socket.get(&conn) else { return };
        if matches!(self.peers.get(&key), Some(PeerConnPoolEntry { state: PeerState::Up(_), .. })) {
            tracing::warn!(peer = ?key, %why, "the handshake with another core failed");
            self.close_conn(net, key, "the handshake failed", None, now_ms);
        }
    }

    // --- Handling the io_uring reactor's events for these connections ---

    pub(super) fn on_bytes_received(
        &mut self,
        net: &mut TlsReactor,
        conn: ConnId,
        buf: Buf,
        range: Range<usize>,
        result: Result<usize, NetError>,
        now_ms: u64,
    ) {
        let Some(&key) = self.peer_by_socket.get(&conn) else { return };
        let Some(peer) = self.peers.get_mut(&key) else { return };
        let n = match (&mut peer.state, result) {
            (PeerState::Up(_), Ok(n)) => n,
            (PeerState::Up(link), Err(_)) => {
                link.restore_receive_buffer(buf);
                return self.close_conn(net, key, "the other side ended it", None, now_ms);
            }
            // The connection is already closing, so ignore the received data and only take the
            // buffer back.
            (PeerState::Closing { link, .. }, _) => return link.restore_receive_buffer(buf),
            _ => return,
        };
        let PeerState::Up(link) = &mut peer.state else { return };
        if let Some(ReplyParseResult::Reply(sent, header, body)) =
            link.on_bytes_received(buf, &range, n)
        {
            self.on_reply(key, sent, header, body, now_ms);
        }
        self.parse_replies(net, key, now_ms);
    }

    /// Parses the received bytes, and starts the next receive.
    fn parse_replies(&mut self, net: &mut TlsReactor, key: PeerKey, now_ms: u64) {
        loop {
            let Some(peer) = self.peers.get_mut(&key) else { return };
            let PeerState::Up(link) = &mut peer.state else { return };
            let conn = link.socket;
            let posted = match link.parse_next_reply() {
                ReplyParseResult::Wait => return,
                ReplyParseResult::Reply(sent, header, body) => {
                    self.on_reply(key, sent, header, body, now_ms);
                    continue;
                }
                ReplyParseResult::Bad(why) => return self.close_conn(net, key, why, None, now_ms),
                ReplyParseResult::More(buf, range) => net.recv_some(conn, buf, range),
                ReplyParseResult::IntoPayloadBuffer(buf, range) => net.recv_exact(conn, buf, range),
            };
            if let Err(r) = posted {
                link.restore_receive_buffer(r.returned_input);
                self.close_conn(net, key, "the ring refused a receive", None, now_ms);
            }
            return;
        }
    }

    fn on_reply(
        &mut self,
        key: PeerKey,
        sent: InFlightPeerRpc,
        header: Header,
        body: Vec<u8>,
        now_ms: u64,
    ) {
        let Some(peer) = self.peers.get_mut(&key) else { return };
        let PeerState::Up(link) = &mut peer.state else { return };
        if !std::mem::replace(&mut link.has_received_reply, true) {
            peer.consecutive_failures = 0;
        }
        if sent.request_payload_bytes >= LARGE_RPC_PAYLOAD_BYTES_MIN {
            // Extend the deadlines of later calls, which had to wait while this payload was sent.
            // No deadline moves past one timeout from now, so a core that stops answering is still
            // detected.
            let waited_ms = (sent.request_payload_bytes / NETWORK_BYTES_PER_MS_MIN) as u64;
            let extend = |deadline_ms: &mut u64, timeout_ms: u32| {
                *deadline_ms = (*deadline_ms + waited_ms).min(now_ms + u64::from(timeout_ms));
            };
            for (_, later) in link
                .unanswered_calls_by_request_id
                .iter_mut()
                .filter(|(id, _)| **id > header.request_id)
            {
                extend(&mut later.expires_at_ms, later.timeout_ms);
            }
            for later in &mut peer.unsent_calls {
                extend(&mut later.expires_at_ms, later.call.timeout_ms);
            }
        }
        self.rpc_results.push(sent.into_result(link.id, Ok((header, body))));
    }

    pub(super) fn on_message_sent(
        &mut self,
        net: &mut TlsReactor,
        conn: ConnId,
        result: Result<(), NetError>,
        now_ms: u64,
    ) {
        let Some(&key) = self.peer_by_socket.get(&conn) else { return };
        let Some(peer) = self.peers.get_mut(&key) else { return };
        let PeerState::Up(link) = &mut peer.state else { return };
        link.queued_message_count -= 1;
        match result {
            Ok(()) => self.send_unsent_calls(net, key, now_ms),
            Err(_) => self.close_conn(net, key, "nothing can be sent", None, now_ms),
        }
    }

    /// Handles the reactor's `Closed` event, after which all buffers of the connection are back.
    /// Fails the calls that were sent on it, and reconnects if new calls wait.
    pub(super) fn on_conn_closed(&mut self, net: &mut TlsReactor, conn: ConnId, now_ms: u64) {
        let Some(key) = self.peer_by_socket.remove(&conn) else { return };
        // The peer's state is `Closing` here, even if the other side closed the socket. In that
        // case a receive or send has failed earlier, and its handler has called `close_conn`.
        let Some(peer) = self.peers.get_mut(&key) else { return };
        match std::mem::replace(&mut peer.state, PeerState::Down) {
            PeerState::Closing { link, late } => {
                for (id, sent) in link.unanswered_calls_by_request_id {
                    let why = if late == Some(id) {
                        PeerRpcError::TimedOut
                    } else {
                        PeerRpcError::Broken
                    };
                    self.rpc_results.push(sent.into_result(link.id, Err(why)));
                }
            }
            other => {
                debug_assert!(false, "a connection closed before its link ended");
                peer.state = other;
            }
        }
        // Calls that arrived while the connection was closing need a new connection.
        if peer.unsent_calls.is_empty() {
            return;
        }
        if now_ms < peer.retry_at_ms {
            let retry_after_ms = (peer.retry_at_ms - now_ms) as u32;
            let conn_id = peer.conn_id;
            self.fail_all_unsent_calls(key, conn_id, PeerRpcError::Unreachable { retry_after_ms });
        } else {
            self.open_conn(net, key, now_ms);
        }
    }

    // --- Closing a connection to another data node, after a failure or a timeout ---

    /// Closes the connection to another core. Calls that are not sent yet fail at once. Calls that
    /// were already sent fail later, in `on_conn_closed`, once the reactor has closed the socket.
    /// `late` is the request id of the call that timed out, if any.
    fn close_conn(
        &mut self,
        net: &mut TlsReactor,
        key: PeerKey,
        why: &'static str,
        late: Option<u64>,
        now_ms: u64,
    ) {
        let Some(peer) = self.peers.get_mut(&key) else { return };
        match std::mem::replace(&mut peer.state, PeerState::Down) {
            PeerState::Up(link) => {
                let calls = link.unanswered_calls_by_request_id.len();
                tracing::debug!(peer = ?key, why, calls, "link ended");
                net.reactor.close(link.socket);
                peer.state = PeerState::Closing { link, late };
            }
            PeerState::Closing { link, late } => {
                peer.state = PeerState::Closing { link, late };
                return;
            }
            PeerState::Down | PeerState::Resolving { .. } => {}
        }
        self.record_conn_failure(key, why, now_ms);
    }

    /// Records a failure to reach another core: fails the unsent calls, and sets the pause before
    /// the next attempt to connect.
    fn record_conn_failure(&mut self, key: PeerKey, why: &'static str, now_ms: u64) {
        let next = self.next_conn_id();
        let Some(peer) = self.peers.get_mut(&key) else { return };
        if matches!(peer.state, PeerState::Resolving { .. }) {
            peer.state = PeerState::Down;
        }
        let pause = (RECONNECT_DELAY_INITIAL_MS << peer.consecutive_failures.min(10))
            .min(RECONNECT_DELAY_MS_MAX);
        peer.consecutive_failures = peer.consecutive_failures.saturating_add(1);
        peer.retry_at_ms = now_ms + pause;
        let failed_conn_id = std::mem::replace(&mut peer.conn_id, next);
        tracing::debug!(peer = ?key, why, pause, "cannot reach another core");
        let error = PeerRpcError::Unreachable { retry_after_ms: pause as u32 };
        self.fail_all_unsent_calls(key, failed_conn_id, error);
    }

    fn fail_all_unsent_calls(&mut self, key: PeerKey, conn_id: PeerConnId, why: PeerRpcError) {
        let Some(peer) = self.peers.get_mut(&key) else { return };
        for waiting in std::mem::take(&mut peer.unsent_calls) {
            self.fail_unsent_call(waiting.call, conn_id, why);
        }
    }

    /// Closes the connections to other cores whose handshake or calls have timed out.
    pub(super) fn close_timed_out_conns(&mut self, net: &mut TlsReactor, now_ms: u64) {
        if now_ms < self.next_timeout_check_at_ms {
            return;
        }
        let mut next = u64::MAX;
        let mut late = Vec::new();
        for (key, peer) in &self.peers {
            let (setup_deadline_ms, sent) = match &peer.state {
                PeerState::Resolving { since_ms } => (since_ms + PEER_CONN_SETUP_TIMEOUT_MS, None),
                PeerState::Up(link) => {
                    let setup_deadline_ms = match link.state {
                        PeerConnState::Ready => u64::MAX,
                        _ => link.opened_at_ms + PEER_CONN_SETUP_TIMEOUT_MS,
                    };
                    let first = link
                        .unanswered_calls_by_request_id
                        .iter()
                        .min_by_key(|(_, s)| s.expires_at_ms);
                    (setup_deadline_ms, first.map(|(id, s)| (*id, s.expires_at_ms)))
                }
                PeerState::Down | PeerState::Closing { .. } => (u64::MAX, None),
            };
            let waiting =
                peer.unsent_calls.iter().map(|w| w.expires_at_ms).min().unwrap_or(u64::MAX);
            let at = setup_deadline_ms.min(sent.map_or(u64::MAX, |s| s.1)).min(waiting);
            if at > now_ms {
                next = next.min(at);
            } else {
                let call = sent.filter(|s| s.1 <= now_ms).map(|s| s.0);
                late.push((*key, setup_deadline_ms <= now_ms || call.is_some(), call));
            }
        }
        self.next_timeout_check_at_ms = next;
        for (key, link_is_late, call) in late {
            if link_is_late {
                self.close_conn(net, key, "it did not answer in time", call, now_ms);
            } else {
                self.time_out_unsent_calls(net, key, now_ms);
            }
        }
    }

    /// Handles the timeout of a call that was never sent. All other unsent calls for this
    /// connection fail too, because calls must arrive in order and without a gap.
    ///
    /// Later calls get a new connection id, so that callers can notice the gap. A connection that
    /// is still being opened just takes the new id. An open connection is closed, because the calls
    /// that were already sent on it belong to the old id.
    fn time_out_unsent_calls(&mut self, net: &mut TlsReactor, key: PeerKey, now_ms: u64) {
        let next = self.next_conn_id();
        let Some(peer) = self.peers.get_mut(&key) else { return };
        match &mut peer.state {
            PeerState::Up(link) if matches!(link.state, PeerConnState::Ready) => {
                return self.close_conn(net, key, "it did not take a call in time", None, now_ms);
            }
            PeerState::Up(link) => link.id = next,
            PeerState::Down | PeerState::Resolving { .. } | PeerState::Closing { .. } => {}
        }
        let failed_conn_id = std::mem::replace(&mut peer.conn_id, next);
        let retry_after_ms = RECONNECT_DELAY_INITIAL_MS as u32;
        self.fail_all_unsent_calls(
            key,
            failed_conn_id,
            PeerRpcError::Unreachable { retry_after_ms },
        );
    }
}
