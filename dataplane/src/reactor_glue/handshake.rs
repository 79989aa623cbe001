//! The server's side of the handshake (I12), from the moment that a caller has proved itself. Also
//! closes replaced connections (PROTOCOL §5).
//!
//! A newly authenticated connection closes the older one of the same (session, lane) on this core
//! before it can send a write. So delayed frames of the old one never land after newer ones. The
//! same holds for another node's core, which has one connection per channel to this core.

use super::Glue;
use super::conn::{Conn, Lane, RECEIVE_BYTES, Stage};
use super::link::CoreIdentity;
use crate::core::PeerInfo;
use ebb_dataplane_protocol::auth::{Hello, LiveSessions, PeerHello, Proof, Role};
use ebb_dataplane_protocol::{CoreRef, SessionId};
use ebb_ring::{Buf, ConnId};
use ebb_rpc::handshake::HandshakeError;
use std::sync::Arc;

impl Glue {
    pub(super) fn handle_hello(&mut self, id: ConnId, hello: &Hello) {
        let key = Self::conn_ref(id);
        let user = if let Proof::Pass(user, _) = hello.proof { Some(user) } else { None };
        let caller = self.verify_calling_core(hello).and_then(|node| match user {
            Some(_) if self.sessions.has_ended(hello.session) => {
                Err("the session has ended".into())
            }
            Some(user) => self.admit_user(key, user).map(|()| node),
            None => Ok(node),
        });
        let node = match caller {
            Ok(node) => node,
            Err(why) => {
                self.net.refuse(id, &why);
                return self.handshake_failed(id, &HandshakeError::Refused(why));
            }
        };
        let Some(conn) = self.conns.get_mut(&key).filter(|c| !c.is_closing) else { return };
        let clear =
            self.net.endpoints(id).is_some_and(|here| hello.may_skip_tls(&here, self.encrypt));
        if !self.net.welcome(id, clear) {
            return self.close_conn(key);
        }
        conn.stage = Stage::Ready(PeerInfo { role: hello.role, session: hello.session, node });
        conn.buf = Some(Buf::unpooled(RECEIVE_BYTES));
        let lane = match node {
            Some(peer) => Some(Lane::Core(peer.from, hello.lane)),
            None if hello.session != SessionId(0) => Some(Lane::Session(hello.session, hello.lane)),
            None => None,
        };
        if let Some(lane) = lane {
            conn.lane = Some(lane);
            if let Some(older) = self.conn_by_lane.insert(lane, key) {
                self.close_conn(older);
            }
        }
        self.start_next_receive(key);
    }

    /// Closes the connections of access tokens whose sessions have ended, so that the grants of
    /// these sessions can't be used any more (R118).
    pub(super) fn disconnect_ended_sessions(&mut self, sessions: Arc<LiveSessions>) {
        if Arc::ptr_eq(&sessions, &self.sessions) {
            return;
        }
        let has_ended = |conn: &Conn| {
            conn.user.is_some()
                && matches!(conn.stage, Stage::Ready(p) if sessions.has_ended(p.session))
        };
        let ended: Vec<_> =
            self.conns.iter().filter(|(_, c)| has_ended(c)).map(|(k, _)| *k).collect();
        ended.into_iter().for_each(|key| self.close_conn(key));
        self.core.forget_sessions(&sessions);
        self.sessions = sessions;
    }

    /// If the caller is another node's core, checks that it meant to reach this core, and returns
    /// the caller's identity. With an old cluster map, the caller may expect another core or store
    /// at this port.
    fn verify_calling_core(&self, hello: &Hello) -> Result<Option<PeerHello>, String> {
        match (hello.role, hello.peer) {
            (Role::Node, Some(peer)) => {
                let CoreIdentity { me, store, .. } = self.identity;
                if (peer.to, peer.callee_store_id) == (me, store) {
                    Ok(Some(peer))
                } else {
                    let CoreRef { node, core } = me;
                    Err(format!("this is core {core} of {node}, or its store is another one"))
                }
            }
            (Role::Node, None) => Err("a node must name the calling core".into()),
            (_, Some(_)) => Err("only nodes may name a calling core".into()),
            (_, None) => Ok(None),
        }
    }

    /// Counts and logs a failed handshake. Its connection closes when the refusal is sent.
    pub(super) fn handshake_failed(&mut self, id: ConnId, why: &HandshakeError) {
        let Some(conn) = self.conns.get_mut(&Self::conn_ref(id)) else { return };
        if std::mem::replace(&mut conn.is_closing, true) {
            return;
        }
        self.core.stats.refused_handshakes += 1;
        // Don't log a peer that just closed the connection: health checks do that all the time.
        if !matches!(why, HandshakeError::Closed)
            && let Some(others) = self.refusal_log_limiter.try_log()
        {
            let core = self.core_index;
            tracing::warn!(core, peer = %conn.peer, %why, others, "handshake refused");
        }
    }
}
