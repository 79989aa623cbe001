//! The connections on which primaries replicate. They keep their order, and may be slow or end.

use super::*;
use ebb_dataplane_protocol::auth::CoreToCoreHello;
use ebb_dataplane_protocol::replica::ReplicationMessage;
use std::collections::VecDeque;

/// The timeout of a call.
const CALL_MS: u64 = 3_000;

/// A connection from one core to another.
pub struct Link {
    id: PeerConnId,
    calls: VecDeque<PeerRpcCall<Slot>>,
    /// Calls that were delivered but not answered: request id and the caller's token.
    served: BTreeMap<u64, IoCommandToken>,
    answers: VecDeque<(IoCommandToken, Header, Vec<u8>)>,
    /// When each unanswered call was sent.
    sent: BTreeMap<IoCommandToken, u64>,
}

/// A call on the wire. It holds no buffer of the caller.
pub struct Frame {
    header: Header,
    body: Vec<u8>,
    payload: Vec<u8>,
}

/// Calls that were sent on a link that has ended.
pub type Late = (PeerConnId, VecDeque<Frame>);

impl Frame {
    fn of(call: &PeerRpcCall<Slot>) -> Self {
        let mut payload = Vec::new();
        for (buf, range) in &call.payload {
            payload.extend_from_slice(&buf.bytes()[range.clone()]);
        }
        assert_eq!(payload.len(), call.header.payload_bytes as usize);
        Self { header: call.header, body: call.body.clone(), payload }
    }
}

impl Link {
    pub fn is_idle(&self) -> bool {
        self.calls.is_empty() && self.answers.is_empty()
    }

    pub fn undelivered(&self) -> Late {
        (self.id, self.calls.iter().map(Frame::of).collect())
    }
}

/// The result of a call whose link had ended already, or of a read from another node's cache.
pub fn without_link(call: PeerRpcCall<Slot>) -> PeerRpcResult<Slot> {
    let (conn_id, error) = match call.required_conn {
        Some(link) => (link, PeerRpcError::Broken),
        None => (PeerConnId(0), PeerRpcError::Unreachable { retry_after_ms: 100 }),
    };
    PeerRpcResult {
        completion_token: call.completion_token,
        conn_id,
        reply: Err(error),
        payload_buf: call.reply_buffer.map(|room| room.buf),
    }
}

impl World {
    pub fn call(&mut self, from: u32, call: PeerRpcCall<Slot>) {
        let pair = (from, call.target_core.node.0);
        let known = self.links.get(&pair).map(|l| l.id);
        let elsewhere = call.header.opcode != Opcode::Replicate;
        if elsewhere || (call.required_conn.is_some() && call.required_conn != known) {
            // The answer comes later, never before the call has returned.
            return self.node(from).in_flight.push(IoCommand::Call(call));
        }
        let next = &mut self.next_link;
        let link = self.links.entry(pair).or_insert_with(|| {
            *next += 1;
            Link {
                id: PeerConnId(*next),
                calls: VecDeque::new(),
                served: BTreeMap::new(),
                answers: VecDeque::new(),
                sent: BTreeMap::new(),
            }
        });
        link.sent.insert(call.completion_token, self.now);
        link.calls.push_back(call);
    }

    /// Puts a core's reply to another core on their link, if that still exists.
    pub fn send_answer(&mut self, reply: Reply<Slot>) {
        if let Some(link) = self.links.values_mut().find(|l| IncomingConnId(l.id.0) == reply.conn)
            && let Some(token) = link.served.remove(&reply.header.request_id)
        {
            link.answers.push_back((token, reply.header, reply.body));
        }
    }

    pub fn random_link(&mut self) -> Option<(u32, u32)> {
        let pairs: Vec<(u32, u32)> = self.links.keys().copied().collect();
        (!pairs.is_empty()).then(|| pairs[self.rng.random_range(0..pairs.len())])
    }

    /// Delivers a call or an answer on a random link, unless a fault prevents that.
    pub fn drive_a_link(&mut self) {
        let Some(pair) = self.random_link() else { return };
        if self.cut_links.contains(&pair) || self.cut_links.contains(&(pair.1, pair.0)) {
            // Nothing gets through, and after a while the connection times out.
            if self.rng.random_bool(0.02) || self.calm {
                self.break_link(pair);
            }
            return;
        }
        if !self.calm && self.flaky_links.contains(&pair) && self.rng.random_bool(0.04) {
            return self.link_failed(pair);
        }
        if !self.calm && self.slow_links.contains(&pair) && self.rng.random_bool(0.93) {
            return;
        }
        if self.rng.random_bool(0.05) {
            self.deliver_late(pair);
        }
        if self.rng.random_bool(0.5) {
            return self.deliver(pair);
        }
        let link = self.links.get_mut(&pair).expect("known");
        if let Some((completion_token, header, body)) = link.answers.pop_front() {
            link.sent.remove(&completion_token);
            let (conn_id, reply) = (link.id, Ok((header, body)));
            let result = PeerRpcResult { completion_token, conn_id, reply, payload_buf: None };
            self.handle(pair.0, CoreEvent::Answer(result));
        }
    }

    fn deliver(&mut self, pair: (u32, u32)) {
        if self.nodes[&pair.1].core.is_none() {
            return self.break_link(pair);
        }
        let Some(link) = self.links.get_mut(&pair) else { return };
        let Some(call) = link.calls.pop_front() else { return };
        // A newer connection ends the older one before its first frame is handled (R41).
        self.late.remove(&pair);
        self.next_request += 1;
        let id = self.next_request;
        link.served.insert(id, call.completion_token);
        let conn = IncomingConnId(link.id.0);
        self.receive(pair, conn, id, Frame::of(&call));
    }

    /// Delivers a frame of a link that the caller has given up.
    fn deliver_late(&mut self, pair: (u32, u32)) {
        let Some((link, frames)) = self.late.get_mut(&pair) else { return };
        let (conn, Some(frame)) = (IncomingConnId(link.0), frames.pop_front()) else { return };
        if self.nodes[&pair.1].core.is_some() {
            self.tally.late_frames += 1;
            self.next_request += 1;
            self.receive(pair, conn, self.next_request, frame);
            self.relapse(pair.0);
        }
    }

    fn receive(&mut self, (from, to): (u32, u32), conn: IncomingConnId, id: u64, frame: Frame) {
        self.trace(|| match codec::decode::<ReplicationMessage>(&frame.body) {
            Ok(s) => format!(
                "{from} to {to}: group {} stream {}.{} {:?}",
                s.pg.0, s.stream_id, s.position_in_stream, s.op
            ),
            Err(e) => format!("{e}"),
        });
        let memory = &self.nodes[&to].memory;
        let payload = (!frame.payload.is_empty()).then(|| memory.payload(0, &frame.payload));
        let header = Header { request_id: id, ..frame.header.with_body(&frame.body) };
        let hello = CoreToCoreHello {
            caller_core: core(from),
            caller_store_id: 0,
            caller_boot_id: 0,
            callee_core: core(to),
            callee_store_id: 0,
        };
        let peer = PeerInfo {
            role: CallerRole::Node,
            session: SessionId(0),
            user: None,
            node_hello: Some(hello),
        };
        let request = Request { conn, peer, header, body: frame.body, payload };
        self.handle(to, CoreEvent::Request(request));
    }

    /// Fails links with a call that has timed out.
    pub fn time_out(&mut self) {
        let now = self.now;
        let late = |l: &Link| l.sent.values().any(|sent| sent + CALL_MS < now);
        let late: Vec<_> = self.links.iter().filter(|l| late(l.1)).map(|l| *l.0).collect();
        late.into_iter().for_each(|pair| self.break_link(pair));
    }

    pub fn break_link(&mut self, pair: (u32, u32)) {
        let Some(link) = self.links.remove(&pair) else { return };
        if self.nodes[&pair.1].core.is_some() && self.rng.random_bool(0.5) {
            self.late.insert(pair, link.undelivered());
        }
        let unsent = link.calls.into_iter().map(|call| call.completion_token);
        let answered = link.answers.into_iter().map(|answer| answer.0);
        let tokens = Vec::from_iter(unsent.chain(link.served.into_values()).chain(answered));
        for completion_token in tokens {
            let (conn_id, reply) = (link.id, Err(PeerRpcError::Broken));
            let result = PeerRpcResult { completion_token, conn_id, reply, payload_buf: None };
            self.handle(pair.0, CoreEvent::Answer(result));
        }
    }
}
