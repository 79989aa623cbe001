//! One incoming connection: its handshake, its partly received frame, and its requests in progress.

use super::{CoreEventLoop, IncomingConnId};
use crate::core::PeerInfo;
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::{CoreRef, Header, Opcode, SessionId, UserId};
use ebb_ring::{Buf, BufferPool, BufferSizeClass, ConnId};
use std::net::SocketAddr;
use std::ops::Range;

/// Size in bytes of a connection's receive buffer, from which frames are parsed.
pub(super) const RECEIVE_BUFFER_BYTES: usize = 16 << 10;
/// Maximum number of requests of one connection whose reply is not sent yet. At this limit the
/// connection is not read.
pub(super) const REQUESTS_PER_CONN_MAX: usize = 256;
/// If fewer than this many connection slots are free after an accept, the oldest unauthenticated
/// connection is closed. So silent peers can't lock clients out (R83).
///
/// A few unauthenticated connections (half this constant) are always tolerated, so that real peers
/// can finish their handshakes.
const FREE_CONN_SLOTS_LOW_WATERMARK: usize = 64;
/// How long a new connection may take to authenticate itself before it is closed, in ms.
const HANDSHAKE_TIMEOUT_MS: u64 = 5000;
/// How long a frame may take to arrive completely before its connection is closed, in ms. An
/// incomplete frame holds a buffer.
const FRAME_TIMEOUT_MS: u64 = 30_000;
/// Maximum number of payload bytes that one receive waits for. Receiving a large payload in several
/// steps shows whether the sender makes progress.
pub(super) const PAYLOAD_BYTES_PER_RECV_MAX: usize = 256 << 10;
/// While the core is short of buffers, it closes a connection if the next 256 KiB of a write's
/// payload take this many ms to arrive. Otherwise stalled peers could hold all buffers, and block
/// the other clients (R103).
const PAYLOAD_RECV_STALL_TIMEOUT_MS: u64 = 2000;
/// While buffers are scarce, a connection is closed if its peer reads no reply for this many ms,
/// because unsent replies hold buffers.
const UNREAD_REPLY_TIMEOUT_MS: u64 = 10_000;
/// A client's connection is closed after this many ms without a request. A live client closes an
/// idle connection much earlier, so this one hangs, or its machine is gone (R182).
const IDLE_CLIENT_TIMEOUT_MS: u64 = 600_000;
/// The same, while half of the connections for clients are in use.
const CROWDED_IDLE_CLIENT_TIMEOUT_MS: u64 = 30_000;

/// The state of a connection's handshake.
#[derive(Debug)]
pub(super) enum IncomingConnState {
    /// The TLS handshake and authentication are still in progress, in the module `net`.
    Handshake,
    /// The peer is authenticated.
    Ready(PeerInfo),
}

/// A frame whose header was received.
#[derive(Debug)]
pub(super) struct PartialFrame {
    pub(super) header: Header,
    pub(super) body: Vec<u8>,
    pub(super) payload: PayloadReceiveState,
}

/// How far the receiving of a request's payload (its file data) has got.
#[derive(Debug)]
pub(super) enum PayloadReceiveState {
    /// No buffer has been requested for a payload. Either the frame has no payload, or the
    /// payload's first 4 KiB have not arrived yet.
    None,
    /// The payload has waited for a free buffer since `since_ms`.
    Waiting { since_ms: u64 },
    /// A receive of the payload's next bytes (up to 256 KiB) is in flight, and was started at
    /// `since_ms`. The reactor owns the payload's buffer meanwhile.
    Receiving { since_ms: u64 },
    /// The payload has timed out while waiting for a free buffer. Its remaining `left` bytes are
    /// read and discarded, and then the reply is `Busy`.
    Discarding { left: usize },
}

/// Identifies one of a caller's parallel connections. The caller is a client's session, or a thread
/// of another data node. A new connection with the same caller and index replaces the older
/// connection, which is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum CallerConnKey {
    /// A client's connection: the session, and the connection's number within the session.
    Session(SessionId, u32),
    /// A connection from another node's core: that core, and the connection's index. The index
    /// tells the connection for replication from the one for bulk reads (`PeerConnKind`).
    Core(CoreRef, u32),
}

#[derive(Debug)]
pub(super) struct IncomingConn {
    pub(super) id: ConnId,
    pub(super) peer_addr: SocketAddr,
    pub(super) state: IncomingConnState,
    /// The connection's receive buffer. `None` during the handshake, and while a receive into the
    /// buffer is in flight.
    pub(super) receive_buf: Option<Buf>,
    pub(super) unparsed_range: Range<usize>,
    pub(super) partial_frame: Option<PartialFrame>,
    /// Number of requests from this connection whose reply is not sent yet.
    pub(super) requests_in_flight: usize,
    /// Number of replies that are queued for sending on this connection.
    pub(super) queued_reply_count: usize,
    pub(super) last_send_progress_at_ms: u64,
    pub(super) opened_at_ms: u64,
    /// When the header of the partly received frame arrived, in ms.
    pub(super) frame_started_at_ms: u64,
    /// This connection's key in `CoreEventLoop::conn_by_caller_key`. If the same peer
    /// connects again with the same key, this connection is closed. Only clients with a session and
    /// other data nodes get a key, at the end of their handshake; otherwise this is `None`.
    pub(super) caller_conn_key: Option<CallerConnKey>,
    /// The user behind this connection, if the peer is a client with a user's access token. Such a
    /// client authenticates with a secret that the metadata plane issued for its session. `None` if
    /// the peer authenticated with the cluster key.
    pub(super) user: Option<UserId>,
    /// This connection's requests in progress that count against its user's limits.
    pub(super) user_request_counts: super::users::RequestCountsBySizeClass,
    /// Whether this connection is in its user's list of paused connections.
    pub(super) is_paused_by_user_limit: bool,
    pub(super) is_closing: bool,
}

impl IncomingConn {
    /// The buffer pool for the connection's current payload. Only other cores may use the
    /// replication pool.
    pub(super) fn payload_buffer_pool(&self) -> BufferPool {
        let is_core =
            matches!(self.state, IncomingConnState::Ready(PeerInfo { node_hello: Some(_), .. }));
        let replicates =
            self.partial_frame.as_ref().is_some_and(|p| p.header.opcode == Opcode::Replicate);
        if is_core && replicates { BufferPool::Replication } else { BufferPool::Clients }
    }

    /// Whether the peer has authenticated as a client.
    fn is_client(&self) -> bool {
        matches!(self.state, IncomingConnState::Ready(PeerInfo { role: CallerRole::Client, .. }))
    }

    /// For how many ms the connection has had no request in progress.
    fn idle_ms(&self, now_ms: u64) -> u64 {
        let is_idle = self.requests_in_flight == 0
            && self.partial_frame.is_none()
            && self.unparsed_range.is_empty();
        if is_idle { now_ms.saturating_sub(self.last_send_progress_at_ms) } else { 0 }
    }

    /// Whether the peer ties up buffers that other clients need, without making progress: it has
    /// stopped in the middle of sending a write's payload, or has stopped reading its replies.
    fn is_stalled(&self, now_ms: u64) -> bool {
        let receives = match self.partial_frame {
            Some(PartialFrame { payload: PayloadReceiveState::Receiving { since_ms }, .. }) => {
                self.payload_buffer_pool() == BufferPool::Clients
                    && now_ms >= since_ms + PAYLOAD_RECV_STALL_TIMEOUT_MS
            }
            _ => false,
        };
        receives
            || self.queued_reply_count > 0
                && now_ms >= self.last_send_progress_at_ms + UNREAD_REPLY_TIMEOUT_MS
    }
}

impl CoreEventLoop {
    pub(super) fn on_conn_accepted(&mut self, id: ConnId, peer_addr: SocketAddr) {
        let conn = IncomingConn {
            id,
            peer_addr,
            state: IncomingConnState::Handshake,
            receive_buf: None,
            unparsed_range: 0..0,
            partial_frame: None,
            requests_in_flight: 0,
            queued_reply_count: 0,
            last_send_progress_at_ms: self.now_ms,
            opened_at_ms: self.now_ms,
            frame_started_at_ms: self.now_ms,
            caller_conn_key: None,
            user: None,
            user_request_counts: Default::default(),
            is_paused_by_user_limit: false,
            is_closing: false,
        };
        self.conns.insert(Self::to_incoming_conn_id(id), conn);
        self.unauthenticated_conns.insert((self.now_ms, Self::to_incoming_conn_id(id).0));
        self.net.start_server_handshake(id, &self.listener_auth);
        if self.net.reactor.free_conn_slots() < FREE_CONN_SLOTS_LOW_WATERMARK {
            self.close_oldest_unauthenticated_conn();
        }
    }

    fn close_oldest_unauthenticated_conn(&mut self) {
        if self.unauthenticated_conns.len() > FREE_CONN_SLOTS_LOW_WATERMARK / 2
            && let Some((_, key)) = self.unauthenticated_conns.pop_first()
        {
            self.core.stats.refused_handshakes += 1;
            self.close_conn(IncomingConnId(key));
        }
    }

    /// Starts the next receive on a connection, unless the core is shutting down, or the connection
    /// is closing, is at its request limit, or is busy with a payload.
    pub(super) fn start_next_receive(&mut self, key: IncomingConnId) {
        let draining = self.draining_since_ms.is_some();
        let Some(conn) = self.conns.get_mut(&key) else { return };
        if conn.is_closing || draining || conn.requests_in_flight >= REQUESTS_PER_CONN_MAX {
            return;
        }
        if matches!(
            conn.partial_frame,
            Some(PartialFrame {
                payload: PayloadReceiveState::Waiting { .. }
                    | PayloadReceiveState::Receiving { .. },
                ..
            })
        ) {
            return;
        }
        let Some(buf) = conn.receive_buf.take() else { return };
        // All complete frames were parsed already. Move the remaining bytes to the front of the
        // buffer, to make room for the next receive.
        debug_assert!(conn.unparsed_range.end <= RECEIVE_BUFFER_BYTES);
        let mut buf = buf;
        let left = conn.unparsed_range.len();
        buf.copy_within(conn.unparsed_range.clone(), 0);
        conn.unparsed_range = 0..left;
        let id = conn.id;
        if let Err(r) = self.net.recv_some(id, buf, left..RECEIVE_BUFFER_BYTES) {
            if let Some(conn) = self.conns.get_mut(&key) {
                conn.receive_buf = Some(r.returned_input);
            }
            self.close_conn(key);
        }
    }

    /// Updates a connection's counters after a reply was sent or dropped, and resumes the
    /// connection if it was paused at its request limit.
    pub(super) fn on_reply_sent(&mut self, id: ConnId) {
        let key = Self::to_incoming_conn_id(id);
        self.uncount_answered_request(key);
        let Some(conn) = self.conns.get_mut(&key) else { return };
        conn.requests_in_flight = conn.requests_in_flight.saturating_sub(1);
        (conn.queued_reply_count, conn.last_send_progress_at_ms) =
            (conn.queued_reply_count.saturating_sub(1), self.now_ms);
        if conn.requests_in_flight + 1 == REQUESTS_PER_CONN_MAX {
            // The connection was paused at its request limit and may have unparsed bytes, so resume
            // parsing.
            self.parse_frames(key);
        }
    }

    pub(super) fn close_conn(&mut self, key: IncomingConnId) {
        let Some(conn) = self.conns.get_mut(&key) else { return };
        if !std::mem::replace(&mut conn.is_closing, true) {
            let id = conn.id;
            self.unauthenticated_conns.remove(&(conn.opened_at_ms, key.0));
            if let Some(caller_key) = conn.caller_conn_key.take()
                && self.conn_by_caller_key.get(&caller_key) == Some(&key)
            {
                self.conn_by_caller_key.remove(&caller_key);
            }
            self.net.reactor.close(id);
        }
    }

    pub(super) fn on_conn_closed(&mut self, id: ConnId) {
        let key = Self::to_incoming_conn_id(id);
        if let Some(conn) = self.conns.remove(&key) {
            self.unauthenticated_conns.remove(&(conn.opened_at_ms, key.0));
            self.client_conn_count -= usize::from(conn.is_client());
            if let Some(user) = conn.user {
                self.subtract_user_conns_and_requests(user, 1, conn.user_request_counts);
            }
            if let Some(caller_key) = conn.caller_conn_key
                && self.conn_by_caller_key.get(&caller_key) == Some(&key)
            {
                self.conn_by_caller_key.remove(&caller_key);
            }
            if !matches!(conn.state, IncomingConnState::Ready(_)) && !conn.is_closing {
                self.core.stats.refused_handshakes += 1;
            }
        }
    }

    /// Closes the connections that clients have left idle for long.
    pub(super) fn close_idle_client_conns(&mut self) {
        let timeout_ms = match self.client_conn_count * 2 >= self.client_conns_max {
            true => CROWDED_IDLE_CLIENT_TIMEOUT_MS,
            false => IDLE_CLIENT_TIMEOUT_MS,
        };
        let is_idle = |c: &IncomingConn| c.is_client() && c.idle_ms(self.now_ms) >= timeout_ms;
        let idle = Vec::from_iter(self.conns.iter().filter(|(_, c)| is_idle(c)).map(|(k, _)| *k));
        idle.into_iter().for_each(|key| self.close_conn(key));
    }

    /// Closes connections that took too long to authenticate or to complete a frame.
    ///
    /// Also closes a connection whose peer has stopped sending or reading, but only in these cases:
    /// - One of the buffer sizes in the clients' buffer pool has no free buffer left.
    /// - The peer's user has reached a per-user limit.
    pub(super) fn close_timed_out_conns(&mut self) {
        let now = self.now_ms;
        let arena = self.net.reactor.arena();
        let is_short = BufferSizeClass::ALL
            .into_iter()
            .any(|class| arena.free_buffer_count(class, BufferPool::Clients) == 0);
        let late: Vec<(IncomingConnId, bool)> = self
            .conns
            .iter()
            // Includes connections that are to close after their last reply, because the peer may
            // never read that reply.
            .filter(|(_, c)| !c.is_closing || c.queued_reply_count > 0)
            .filter_map(|(key, c)| {
                let ready = matches!(c.state, IncomingConnState::Ready(_));
                let silent = !ready && now >= c.opened_at_ms + HANDSHAKE_TIMEOUT_MS;
                let stuck = ready
                    && c.partial_frame.is_some()
                    && now >= c.frame_started_at_ms + FRAME_TIMEOUT_MS;
                let is_short = is_short || self.is_user_throttled(c.user);
                (silent || stuck || is_short && c.is_stalled(now)).then_some((*key, ready))
            })
            .collect();
        for (key, ready) in late {
            if ready {
                self.core.stats.refused_frames += 1;
            } else {
                self.core.stats.refused_handshakes += 1;
            }
            self.close_conn(key);
            if let Some(conn) = self.conns.get(&key) {
                self.net.reactor.close(conn.id);
            }
        }
    }
}
