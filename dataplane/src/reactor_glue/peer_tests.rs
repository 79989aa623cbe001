//! Links to other cores over real sockets: a ring on this side, a scripted server on the other.
//! The server keeps its connections encrypted.

use super::link::CoreIdentity;
use super::net::{NetEvent, TlsReactor};
use super::peers::PeerConnPool;
use crate::clock::now_ms;
use crate::core::{
    IoCommandToken, PeerConnId, PeerConnKind, PeerRpcCall, PeerRpcError, PeerRpcResult,
    ReplyPayloadBuffer,
};
use crate::mail::{RequestReceiver, request_queue};
use crate::resolve;
use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
use ebb_dataplane_protocol::header::HEADER_BYTES;
use ebb_dataplane_protocol::*;
use ebb_ring::{Buf, BufferPool, BufferSizeClass, Event, Reactor};
use ebb_rpc::blocking::BlockingConnection;
use ebb_rpc::handshake::{HandshakeError, ListenerAuth};
use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::time::{Duration, Instant};

const DEADLINE: Duration = Duration::from_secs(20);
const LONG: u32 = 60_000;
const CLUSTER: ClusterId = ClusterId(0xebb);
const ME: CoreRef = CoreRef { node: NodeId(1), core: CoreId(0) };
const OTHER: CoreRef = CoreRef { node: NodeId(2), core: CoreId(1) };

fn key() -> ClusterKey {
    ClusterKey::new([7; 32])
}

fn map(version: u64, host: &str, port: u16) -> Arc<ClusterMap> {
    let other = NodeInfo {
        id: OTHER.node,
        store: 0xbeef,
        state: NodeState::Active,
        host: host.into(),
        ports: vec![1, port],
        capacity_bytes: 0,
        zone: String::new(),
        machine_id: 0,
    };
    let nodes = vec![other];
    Arc::new(ClusterMap {
        version: MapVersion(version),
        cluster: CLUSTER,
        nodes,
        ..Default::default()
    })
}

/// The part of a core's glue that handles links.
struct TestCore {
    net: TlsReactor,
    peers: PeerConnPool,
    names: RequestReceiver<String>,
    answers: Vec<PeerRpcResult<Buf>>,
    last: u64,
    /// The time of the last turn, and whether it stays.
    now: u64,
    stopped: bool,
}

impl TestCore {
    fn new(host: &str, port: u16) -> Self {
        let cfg =
            ebb_ring::ReactorConfig { arena_bytes: 128 << 20, conns_max: 8, ..Default::default() };
        let mut net = TlsReactor::new(Box::new(Reactor::new(cfg).expect("a ring")));
        let caller = CoreIdentity {
            cluster_key: key(),
            cluster_id: CLUSTER,
            local_core: ME,
            store_id: 1,
            boot_id: 2,
        };
        let (mut senders, names) = request_queue(1, resolve::QUEUED_LOOKUPS_MAX);
        let mut peers = PeerConnPool::new(caller, senders.pop().expect("one"));
        peers.set_map(&mut net, map(1, host, port), now_ms());
        Self { net, peers, names, answers: Vec::new(), last: 0, now: 0, stopped: false }
    }

    fn now(&self) -> u64 {
        if self.stopped { self.now } else { now_ms() }
    }

    fn call(&mut self, body: &[u8], edit: impl FnOnce(&mut PeerRpcCall<Buf>)) -> IoCommandToken {
        self.last += 1;
        let completion_token = IoCommandToken(self.last);
        let mut call = PeerRpcCall {
            completion_token,
            target_core: OTHER,
            conn_kind: PeerConnKind::Stream,
            required_conn: None,
            header: Header::request(Opcode::Ping, 0),
            body: body.to_vec(),
            payload: Vec::new(),
            reply_buffer: None,
            timeout_ms: LONG,
        };
        edit(&mut call);
        let now = self.now();
        self.peers.start_rpc(&mut self.net, call, now);
        completion_token
    }

    fn turn(&mut self) {
        let timeout = self.net.prepare_to_wait(Duration::from_millis(5));
        self.net.run_event_loop_turn(timeout).expect("turns");
        self.now = self.now();
        let (net, peers, now) = (&mut self.net, &mut self.peers, self.now);
        while let Some(event) = net.next_event() {
            let event = match event {
                NetEvent::Ring(event) => event,
                NetEvent::Welcomed(conn) => {
                    peers.on_handshake_done(net, conn, now);
                    continue;
                }
                NetEvent::Failed(conn, why) => {
                    peers.on_handshake_failed(net, conn, &why, now);
                    continue;
                }
                NetEvent::Hello(..) => panic!("nobody calls"),
            };
            match event {
                Event::Connected { conn, result, .. } => {
                    peers.on_connected(net, conn, result, now);
                }
                Event::Received { conn, buf, range, result, .. } => {
                    peers.on_bytes_received(net, conn, buf, range, result, now);
                }
                Event::Sent { conn, result, .. } => peers.on_message_sent(net, conn, result, now),
                Event::Closed { conn, .. } => {
                    peers.on_conn_closed(net, conn, now);
                    assert!(!peers.owns_conn(conn));
                }
                Event::Woken => {}
                other => panic!("{other:?}"),
            }
        }
        peers.close_timed_out_conns(net, now);
        self.answers.extend(peers.take_rpc_results());
    }

    /// Waits for the next `n` answers.
    fn answers(&mut self, n: usize) -> Vec<PeerRpcResult<Buf>> {
        let end = Instant::now() + DEADLINE;
        while self.answers.len() < n {
            assert!(Instant::now() < end, "{} of {n} answers", self.answers.len());
            self.turn();
        }
        assert_eq!(self.answers.len(), n, "one answer per call");
        std::mem::take(&mut self.answers)
    }

    /// Makes a call in the pause after a failure. The clock stands still for it, so that the pause
    /// lasts on a slow machine, too.
    fn call_too_soon(&mut self) -> Result<(Header, Vec<u8>), PeerRpcError> {
        self.stopped = true;
        self.call(b"too soon", |_| {});
        let soon = self.answers(1).remove(0);
        self.stopped = false;
        soon.reply
    }

    /// Waits until the pause after a failure is over.
    fn wait_out(&mut self, why: Result<(Header, Vec<u8>), PeerRpcError>) -> u32 {
        let Err(PeerRpcError::Unreachable { retry_after_ms }) = why else { panic!("{why:?}") };
        let end = now_ms() + u64::from(retry_after_ms);
        while now_ms() <= end {
            self.turn();
        }
        retry_after_ms
    }

    fn slot(&self) -> Buf {
        self.net.reactor.arena().alloc(BufferSizeClass::Mid1M, BufferPool::Clients).expect("a slot")
    }
}

// --- the other side -----------------------------------------------------------------------------

fn read_frame(s: &mut BlockingConnection) -> Option<(Header, Vec<u8>, Vec<u8>)> {
    let mut head = [0; HEADER_BYTES];
    s.read_exact(&mut head).ok()?;
    let h = Header::decode(&head, 1 << 20).expect("a header");
    let (mut body, mut payload) =
        (vec![0; h.body_bytes as usize], vec![0; h.payload_bytes as usize]);
    s.read_exact(&mut body).ok()?;
    s.read_exact(&mut payload).ok()?;
    assert_eq!(crc32c(&body), h.body_crc);
    Some((h, body, payload))
}

fn reply_bytes(h: &Header, body: &[u8], payload: &[u8]) -> Vec<u8> {
    let header = h.reply(ReplyStatus::Ok).with_body(body).with_payload_len(payload.len() as u32);
    [&header.encode()[..], body, payload].concat()
}

/// A server that does the handshake on each connection and passes it, with its number, to `script`.
fn server(
    connections: usize,
    script: impl Fn(usize, BlockingConnection) + Send + 'static,
) -> (u16, std::thread::JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
    let port = listener.local_addr().expect("an address").port();
    let thread = std::thread::spawn(move || {
        for n in 0..connections {
            let (s, _) = listener.accept().expect("accepted");
            s.set_read_timeout(Some(DEADLINE)).expect("set");
            let (s, hello) =
                BlockingConnection::accept(s, &ListenerAuth::new(key(), CLUSTER), false)
                    .expect("greeted");
            let peer = hello.core_to_core_hello.expect("a core");
            assert_eq!(
                (hello.caller_role, peer.caller_core, peer.callee_core),
                (CallerRole::Node, ME, OTHER)
            );
            assert_eq!(
                (peer.caller_store_id, peer.caller_boot_id, peer.callee_store_id),
                (1, 2, 0xbeef)
            );
            script(n, s);
        }
    });
    (port, thread)
}

fn number(body: &[u8]) -> u64 {
    u64::from_le_bytes(body.try_into().expect("eight bytes"))
}

#[test]
fn calls_leave_in_order_and_each_reply_finds_its_call_and_slot() {
    const CALLS: u64 = 400;
    let (port, thread) = server(1, |_, mut s| {
        let mut held = Vec::new();
        for n in 0..CALLS {
            let (h, body, payload) = read_frame(&mut s).expect("a call");
            assert_eq!(number(&body), n, "calls arrive in order");
            assert!(payload.len() == 5000 && payload.iter().all(|b| *b == n as u8), "call {n}");
            held.push((h, n));
            // Replies out of order, each tenth with a payload.
            if held.len() == 40 {
                for (h, n) in held.drain(..).rev() {
                    let long = if n % 10 == 3 { 300_000 + n as usize } else { 0 };
                    let reply = reply_bytes(&h, &n.to_le_bytes(), &vec![!(n as u8); long]);
                    s.write_all(&reply).expect("replied");
                }
            }
        }
        assert!(read_frame(&mut s).is_none());
    });
    let mut core = TestCore::new("127.0.0.1", port);
    let mut slots: Vec<Buf> = (0..4).map(|_| core.slot()).collect();
    let mut given = 0;
    let mut link = None;
    let mut seen = vec![false; CALLS as usize];
    let end = Instant::now() + DEADLINE;
    while seen.contains(&false) {
        assert!(Instant::now() < end, "not all answered");
        while given < CALLS && (given % 10 != 3 || !slots.is_empty()) {
            let mut bytes = Buf::unpooled(8192);
            bytes.fill(given as u8);
            let want = if given % 10 == 3 { slots.pop() } else { None };
            core.call(&given.to_le_bytes(), |c| {
                c.payload = vec![(Arc::new(bytes), 100..5100)];
                c.reply_buffer =
                    want.map(|buf| ReplyPayloadBuffer { buf, writable_range: 4096..600_000 });
                c.required_conn = link;
            });
            given += 1;
        }
        core.turn();
        for answer in std::mem::take(&mut core.answers) {
            let (header, body) = answer.reply.expect("answered");
            let n = number(&body);
            assert_eq!(answer.completion_token, IoCommandToken(n + 1));
            assert!(!std::mem::replace(&mut seen[n as usize], true), "answered twice");
            assert_eq!(*link.get_or_insert(answer.conn_id), answer.conn_id);
            if n % 10 == 3 {
                let buf = answer.payload_buf.expect("the buffer is returned");
                let payload = &buf[4096..4096 + header.payload_bytes as usize];
                assert_eq!(payload.len(), 300_000 + n as usize);
                assert!(payload.iter().all(|b| *b == !(n as u8)), "call {n}");
                slots.push(buf);
            } else {
                assert!(answer.payload_buf.is_none() && header.payload_bytes == 0);
            }
        }
    }
    drop(core);
    thread.join().expect("no panic");
}

#[test]
fn a_break_ends_every_call_once_and_nothing_of_the_link_comes_later() {
    let (port, thread) = server(2, |n, mut s| {
        if n == 1 {
            let (h, body, _) = read_frame(&mut s).expect("a call");
            assert_eq!(body, b"after", "no call of the old link arrives here");
            s.write_all(&reply_bytes(&h, b"again", &[])).expect("replied");
            assert!(read_frame(&mut s).is_none());
            return;
        }
        let calls: Vec<_> = (0..6).map(|_| read_frame(&mut s).expect("a call").0).collect();
        s.write_all(&reply_bytes(&calls[1], b"one", &[])).expect("replied");
        // The connection breaks in the middle of a payload.
        let half = reply_bytes(&calls[3], b"three", &[3; 500_000]);
        s.write_all(&half[..200_000]).expect("sent");
    });
    let mut core = TestCore::new("127.0.0.1", port);
    // The pause begins when the link breaks, so the clock stands from here on.
    (core.now, core.stopped) = (now_ms(), true);
    for _ in 0..6 {
        let buf = core.slot();
        core.call(b"before", |c| {
            c.reply_buffer = Some(ReplyPayloadBuffer { buf, writable_range: 0..600_000 })
        });
    }
    let answers = core.answers(6);
    let link = answers[0].conn_id;
    for a in answers {
        assert_eq!(a.conn_id, link);
        assert!(a.payload_buf.expect("the buffer is returned").len() >= 600_000);
        match (a.completion_token.0, a.reply) {
            (2, Ok((_, body))) => assert_eq!(body, b"one"),
            (_, outcome) => assert_eq!(outcome, Err(PeerRpcError::Broken)),
        }
    }
    // The next link has to wait for the pause, and has another id.
    let soon = core.call_too_soon();
    // A call for the old link ends at once as broken, and is never sent.
    core.call(b"late", |c| c.required_conn = Some(link));
    let late = core.answers(1).remove(0);
    assert_eq!(late.reply, Err(PeerRpcError::Broken));
    core.wait_out(soon);
    core.call(b"after", |_| {});
    let after = core.answers(1).remove(0);
    assert_eq!(after.reply.expect("answered").1, b"again");
    assert_ne!(after.conn_id, link);
    drop(core);
    thread.join().expect("no panic");
}

#[test]
fn a_call_without_an_answer_in_its_time_ends_the_link() {
    let (port, thread) = server(1, |_, mut s| {
        let (h, ..) = read_frame(&mut s).expect("a call");
        s.write_all(&reply_bytes(&h, b"", &[])).expect("replied");
        while read_frame(&mut s).is_some() {}
    });
    let mut core = TestCore::new("127.0.0.1", port);
    core.call(b"0", |_| {});
    let link = core.answers(1)[0].conn_id;
    // Uses the clock of the calls, which counts whole milliseconds.
    let started = now_ms();
    let slow = core.call(b"1", |_| {});
    let late = core.call(b"2", |c| c.timeout_ms = 150);
    let answers = core.answers(2);
    let took = now_ms() - started;
    assert!((150..5000).contains(&took), "{took} ms");
    for a in answers {
        assert_eq!(a.conn_id, link);
        let why =
            if a.completion_token == late { PeerRpcError::TimedOut } else { PeerRpcError::Broken };
        assert_eq!(a.reply, Err(why), "{:?} of {slow:?} {late:?}", a.completion_token);
    }
    drop(core);
    thread.join().expect("no panic");
}

#[test]
fn calls_behind_large_payloads_time_out_only_when_the_answers_stop() {
    let (answer, may_answer) = std::sync::mpsc::channel::<()>();
    let may_answer = std::sync::Mutex::new(may_answer);
    let (port, thread) = server(1, move |_, mut stream| {
        while let Some((h, ..)) = read_frame(&mut stream) {
            if may_answer.lock().expect("whole").recv().is_ok() {
                stream.write_all(&reply_bytes(&h, b"", &[])).expect("replied");
            }
        }
    });
    let mut core = TestCore::new("127.0.0.1", port);
    (core.now, core.stopped) = (now_ms(), true);
    let slot = Arc::new(core.slot());
    for _ in 0..7 {
        let payload = vec![(Arc::clone(&slot), 0..1 << 20)];
        core.call(b"", |c| (c.payload, c.timeout_ms) = (payload, 1_000));
    }
    // A link of 20 Mbit/s.
    for _ in 0..6 {
        core.now += 420;
        core.turn();
        answer.send(()).expect("a server");
        assert!(core.answers(1)[0].reply.is_ok());
    }
    core.now += 1_000;
    assert_eq!(core.answers(1)[0].reply, Err(PeerRpcError::TimedOut));
    drop((slot, core, answer));
    thread.join().expect("no panic");
}

#[test]
fn a_break_of_one_channel_leaves_the_other_alone() {
    let (port, thread) = server(1, move |_, mut stream| {
        while let Some((h, ..)) = read_frame(&mut stream) {
            stream.write_all(&reply_bytes(&h, b"", &[])).expect("replied");
        }
    });
    let mut core = TestCore::new("127.0.0.1", port);
    core.call(b"x", |_| {});
    let link = core.answers(1)[0].conn_id;
    // The server accepts only one connection, so the second handshake never ends.
    core.call(b"y", |c| (c.conn_kind, c.timeout_ms) = (PeerConnKind::Bulk, 100));
    let bulk = core.answers(1).remove(0);
    assert!(bulk.reply.is_err() && bulk.conn_id != link, "{bulk:?}");
    core.call(b"z", |c| c.required_conn = Some(link));
    assert!(core.answers(1)[0].reply.is_ok(), "the stream goes on");
    drop(core);
    thread.join().expect("no panic");
}

#[test]
fn an_unreachable_core_is_tried_less_and_less_often() {
    let mut core = TestCore::new("127.0.0.1", 1);
    let mut pauses = Vec::new();
    for _ in 0..5 {
        let buf = core.slot();
        core.call(b"x", |c| {
            c.reply_buffer = Some(ReplyPayloadBuffer { buf, writable_range: 0..1 })
        });
        let a = core.answers(1).remove(0);
        assert!(a.payload_buf.is_some());
        // Until the pause is over, no connection is tried.
        let soon = core.call_too_soon();
        assert!(matches!(soon, Err(PeerRpcError::Unreachable { .. })), "{soon:?}");
        pauses.push(core.wait_out(a.reply));
    }
    assert!(pauses.windows(2).all(|p| p[1] == 2 * p[0]), "{pauses:?}");
    // A core that no map names.
    let nobody = CoreRef { node: NodeId(77), core: CoreId(0) };
    core.call(b"x", |c| c.target_core = nobody);
    let a = core.answers(1).remove(0);
    assert!(matches!(a.reply, Err(PeerRpcError::Unreachable { .. })), "{a:?}");
}

#[test]
fn a_peer_without_the_key_gets_no_request() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
    let port = listener.local_addr().expect("addr").port();
    let thread = std::thread::spawn(move || {
        let (s, _) = listener.accept().expect("accepted");
        let port = ListenerAuth::new(ClusterKey::new([8; 32]), CLUSTER);
        let heard = BlockingConnection::accept(s, &port, false).expect_err("no hello, and no call");
        assert!(matches!(heard, HandshakeError::WrongKey | HandshakeError::Closed), "{heard}");
    });
    let mut core = TestCore::new("127.0.0.1", port);
    core.call(b"secret", |_| {});
    let a = core.answers(1).remove(0);
    assert!(matches!(a.reply, Err(PeerRpcError::Unreachable { .. })), "{a:?}");
    thread.join().expect("no panic");
}

#[test]
fn a_reply_that_makes_no_sense_ends_the_link() {
    type Script = fn(&Header) -> Vec<u8>;
    let scripts: [Script; 6] = [
        |_| vec![0xff; 64],
        |h| h.with_body(b"").encode().to_vec(),
        |h| reply_bytes(&Header { request_id: h.request_id + 1, ..*h }, b"", &[]),
        |h| reply_bytes(&Header { opcode: Opcode::Read, ..*h }, b"", &[]),
        |h| reply_bytes(h, b"", &[0; 101]),
        |h| {
            let mut bytes = reply_bytes(h, b"body", &[]);
            bytes[HEADER_BYTES] ^= 1;
            bytes
        },
    ];
    for (n, script) in scripts.into_iter().enumerate() {
        let (port, thread) = server(1, move |_, mut s| {
            let (h, ..) = read_frame(&mut s).expect("a call");
            s.write_all(&script(&h)).expect("sent");
            while read_frame(&mut s).is_some() {}
        });
        let mut core = TestCore::new("127.0.0.1", port);
        let buf = core.slot();
        core.call(b"x", |c| {
            c.reply_buffer = Some(ReplyPayloadBuffer { buf, writable_range: 0..100 })
        });
        let a = core.answers(1).remove(0);
        assert_eq!(a.reply, Err(PeerRpcError::Broken), "script {n}");
        assert!(a.payload_buf.is_some());
        drop(core);
        thread.join().expect("no panic");
    }
}

#[test]
fn calls_are_bounded_and_a_stale_link_takes_none() {
    // This server never answers the handshake, so all calls wait.
    let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
    let mut core = TestCore::new("127.0.0.1", listener.local_addr().expect("addr").port());
    core.call(b"x", |c| c.required_conn = Some(PeerConnId(5)));
    assert_eq!(core.answers(1)[0].reply, Err(PeerRpcError::Broken), "there was no such link");
    for _ in 0..1024 {
        core.call(b"x", |_| {});
    }
    core.call(b"x", |_| {});
    let full = core.answers(1).remove(0);
    assert_eq!(
        (full.completion_token, full.reply),
        (IoCommandToken(1026), Err(PeerRpcError::Full))
    );
}

#[test]
fn a_name_is_looked_up_elsewhere_and_a_new_address_ends_the_link() {
    let answer = |_: usize, mut s: BlockingConnection| {
        while let Some((h, ..)) = read_frame(&mut s) {
            if s.write_all(&reply_bytes(&h, b"", &[])).is_err() {
                return;
            }
        }
    };
    let (port, first) = server(1, answer);
    let mut core = TestCore::new("node-two.example", port);
    core.call(b"x", |_| {});
    let (requester, name) = core.names.try_recv().expect("asked");
    assert_eq!((requester, name.as_str()), (0, "node-two.example"));
    core.turn();
    assert!(core.answers.is_empty(), "it waits for the address");
    let here = Some("127.0.0.1".parse().expect("an address"));
    core.peers.on_host_resolved(&mut core.net, &name, here, now_ms());
    let link = core.answers(1).remove(0).conn_id;
    core.call(b"y", |c| c.required_conn = Some(link));
    assert!(core.answers(1)[0].reply.is_ok());
    // The core moves: the old link ends, and the next call goes to the new address at once.
    let (moved, second) = server(1, answer);
    core.peers.set_map(&mut core.net, map(2, "127.0.0.1", moved), now_ms());
    core.call(b"z", |c| c.required_conn = Some(link));
    assert_eq!(core.answers(1)[0].reply, Err(PeerRpcError::Broken));
    core.call(b"z", |_| {});
    let a = core.answers(1).remove(0);
    assert!(a.reply.is_ok() && a.conn_id != link, "{a:?}");
    first.join().expect("no panic");
    // A name without an address.
    core.peers.set_map(&mut core.net, map(3, "nowhere.example", moved), now_ms());
    second.join().expect("no panic");
    core.call(b"z", |_| {});
    while core.names.try_recv().is_err() {
        core.turn();
    }
    core.peers.on_host_resolved(&mut core.net, "nowhere.example", None, now_ms());
    let a = core.answers(1).remove(0);
    assert!(matches!(a.reply, Err(PeerRpcError::Unreachable { .. })), "{a:?}");
}
