//! The last step of the handshake on an incoming connection. The caller has already proved that it
//! may use the cluster (I12). This module accepts or refuses the connection, and closes the
//! connection that it replaces (PROTOCOL R18–R20).
//!
//! A client's session has several numbered connections to each core. A new connection closes the
//! older connection with the same session and number, before the new one can deliver a write. So
//! delayed frames of the old connection never land after newer frames. The same holds for another
//! node's core, which has one connection for replication and one for bulk reads.

use super::CoreEventLoop;
use super::conn::{CallerConnKey, IncomingConn, IncomingConnState, RECEIVE_BUFFER_BYTES};
use super::link::CoreIdentity;
use crate::core::{IncomingConnId, PeerInfo};
use ebb_dataplane_protocol::auth::{
    AuthProof, CallerRole, CoreToCoreHello, HelloRequest, LiveTokenSessions,
};
use ebb_dataplane_protocol::{CoreRef, SessionId, UserId};
use ebb_ring::{Buf, ConnId};
use ebb_rpc::handshake::HandshakeError;
use std::sync::Arc;

impl CoreEventLoop {
    pub(super) fn handle_hello(&mut self, id: ConnId, hello: &HelloRequest) {
        let key = Self::to_incoming_conn_id(id);
        let user = if let AuthProof::Pass(user, _) = hello.auth_proof { Some(user) } else { None };
        let caller = self.verify_peer_node_hello(hello).and_then(|node| match user {
            Some(_) if self.live_sessions.has_ended(hello.session) => {
                Err("the session has ended".into())
            }
            _ => Ok(node),
        });
        let is_client = hello.caller_role == CallerRole::Client;
        let admitted = caller.map_err(HandshakeError::Refused).and_then(|node| match is_client {
            true => {
                self.admit_client(key, hello, user).map(|()| node).map_err(HandshakeError::Full)
            }
            false => Ok(node),
        });
        let node = match admitted {
            Ok(node) => node,
            Err(why) => {
                self.net.refuse_hello(id, &why);
                return self.on_handshake_failed(id, &why);
            }
        };
        let Some(conn) = self.conns.get_mut(&key).filter(|c| !c.is_closing) else { return };
        let skip_tls = self
            .net
            .endpoints(id)
            .is_some_and(|here| hello.can_skip_tls(&here, self.should_encrypt_file_data));
        if !self.net.accept_hello(id, skip_tls) {
            return self.close_conn(key);
        }
        conn.state = IncomingConnState::Ready(PeerInfo {
            role: hello.caller_role,
            session: hello.session,
            user,
            node_hello: node,
        });
        self.unauthenticated_conns.remove(&(conn.opened_at_ms, key.0));
        self.client_conn_count += usize::from(is_client);
        conn.receive_buf = Some(Buf::unpooled(RECEIVE_BUFFER_BYTES));
        let caller_key = match node {
            Some(peer) => Some(CallerConnKey::Core(peer.caller_core, hello.connection_index)),
            None if hello.session != SessionId(0) => {
                Some(CallerConnKey::Session(hello.session, hello.connection_index))
            }
            None => None,
        };
        if let Some(caller_key) = caller_key {
            conn.caller_conn_key = Some(caller_key);
            if let Some(older) = self.conn_by_caller_key.insert(caller_key, key) {
                self.close_conn(older);
            }
        }
        self.start_next_receive(key);
    }

    /// Checks that the core has room for a client's new connection, and counts it for its user. The
    /// error says what is full, and what to do (R181).
    fn admit_client(
        &mut self,
        key: IncomingConnId,
        hello: &HelloRequest,
        user: Option<UserId>,
    ) -> Result<(), String> {
        // A connection that replaces an older one needs no room.
        let caller_key = CallerConnKey::Session(hello.session, hello.connection_index);
        if !self.conn_by_caller_key.contains_key(&caller_key) {
            let advice = "end some clients, or raise the data nodes' `connections_max`";
            let most = self.client_conns_max;
            if self.client_conn_count >= most {
                return Err(format!("all {most} connections of this core are in use: {advice}"));
            }
            if user.is_some_and(|user| !self.is_within_share_of_conns(user)) {
                return Err(format!("this user has too many connections to this core: {advice}"));
            }
        }
        if let Some(user) = user {
            self.count_user_conn(key, user);
        }
        Ok(())
    }

    /// Closes the connections of token users whose sessions have ended. A session's permissions to
    /// read and write files (its signed access grants) have no expiry of their own, so this is how
    /// they are revoked (R118).
    pub(super) fn disconnect_ended_sessions(&mut self, sessions: Arc<LiveTokenSessions>) {
        if Arc::ptr_eq(&sessions, &self.live_sessions) {
            return;
        }
        let has_ended = |conn: &IncomingConn| {
            conn.user.is_some()
                && matches!(conn.state, IncomingConnState::Ready(p) if sessions.has_ended(p.session))
        };
        let ended: Vec<_> =
            self.conns.iter().filter(|(_, c)| has_ended(c)).map(|(k, _)| *k).collect();
        ended.into_iter().for_each(|key| self.close_conn(key));
        self.core.forget_sessions(&sessions);
        self.live_sessions = sessions;
    }

    /// Checks that another data node or the leader has reached the node, thread and store that it
    /// meant to reach (R231). Returns the caller's identity if it is a data node. The cluster map
    /// can be wrong in two ways. Another node or thread may have this address now, or this node may
    /// have a new store.
    fn verify_peer_node_hello(
        &self,
        hello: &HelloRequest,
    ) -> Result<Option<CoreToCoreHello>, String> {
        match (hello.caller_role, hello.core_to_core_hello) {
            (role @ (CallerRole::Node | CallerRole::Meta), Some(peer)) => {
                let CoreIdentity { local_core, store_id, .. } = self.identity;
                if (peer.callee_core, peer.callee_store_id) == (local_core, store_id) {
                    Ok((role == CallerRole::Node).then_some(peer))
                } else {
                    let CoreRef { node, core } = local_core;
                    Err(format!("this is core {core} of {node}, or its store is another one"))
                }
            }
            (CallerRole::Node, None) => Err("a node must name the calling core".into()),
            (_, Some(_)) => Err("only nodes and metadata servers may name a core".into()),
            (_, None) => Ok(None),
        }
    }

    /// Counts and logs a failed handshake. Its connection closes when the refusal is sent.
    pub(super) fn on_handshake_failed(&mut self, id: ConnId, why: &HandshakeError) {
        let Some(conn) = self.conns.get_mut(&Self::to_incoming_conn_id(id)) else { return };
        if std::mem::replace(&mut conn.is_closing, true) {
            return;
        }
        self.unauthenticated_conns.remove(&(conn.opened_at_ms, Self::to_incoming_conn_id(id).0));
        self.core.stats.refused_handshakes += 1;
        // Don't log a peer that just closed the connection: health checks do that all the time.
        if !matches!(why, HandshakeError::Closed)
            && let Some(others) = self.refusal_log_limiter.try_log_and_take_omitted_count()
        {
            let core = self.core_index;
            tracing::warn!(core, peer = %conn.peer_addr, %why, others, "handshake refused");
        }
    }
}
