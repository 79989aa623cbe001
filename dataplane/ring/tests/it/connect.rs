//! Outgoing connections to real sockets that accept, refuse, never reply, or close early.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use super::common::*;
use ebb_ring::{
    Buf, BufferPool, BufferSizeClass, CloseReason, CompletionToken, ConnId, Errno, Event,
    IoSegment, NetError, OpRejectReason, Reactor, ReactorConfig,
};

const LONG: Duration = Duration::from_secs(60);

fn connected(reactor: &mut Reactor, conn: ConnId) {
    let Event::Connected { conn: c, token, result } = next(reactor) else { panic!() };
    assert_eq!((c, token, result), (conn, CompletionToken(7), Ok(())));
}

/// A listener whose queue is full: the kernel drops further attempts, as if the host were dead.
struct Silent {
    addr: SocketAddr,
    _listener: TcpListener,
    _queued: Vec<TcpStream>,
}

fn silent() -> Silent {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    nix::sys::socket::listen(&listener, nix::sys::socket::Backlog::new(0).unwrap()).unwrap();
    let mut queued = Vec::new();
    while let Ok(stream) = TcpStream::connect_timeout(&addr, Duration::from_millis(200)) {
        queued.push(stream);
        assert!(queued.len() < 100, "the queue never fills");
    }
    Silent { addr, _listener: listener, _queued: queued }
}

#[test]
fn a_connection_made_here_carries_bytes_both_ways() {
    let mut reactor = reactor();
    for listen in ["127.0.0.1:0", "[::1]:0"] {
        let Ok(listener) = bind(listen) else { continue };
        let addr = listener.local_addr().unwrap();
        let conn = reactor.connect(addr, CompletionToken(7), LONG).unwrap();
        // Sends and receives are refused before it is connected.
        let early = reactor.send(conn, CompletionToken(0), b"early".to_vec()).unwrap_err();
        assert_eq!(early.reason, OpRejectReason::NotConnected);
        let early = reactor
            .recv_available_bytes(conn, CompletionToken(0), Buf::unpooled(8), 0..8)
            .unwrap_err();
        assert_eq!(early.reason, OpRejectReason::NotConnected);
        connected(&mut reactor, conn);
        assert_eq!(reactor.peer_addr(conn), Some(addr));
        let (mut peer, _) = listener.accept().unwrap();
        let mut slot =
            reactor.arena().alloc(BufferSizeClass::Mid1M, BufferPool::Replication).unwrap();
        fill(&mut slot, 9);
        let want = slot.to_vec();
        let len = slot.len();
        let echo = std::thread::spawn(move || {
            let mut got = vec![0; len];
            peer.read_exact(&mut got).unwrap();
            peer.write_all(&got).unwrap();
            peer
        });
        reactor.send(conn, CompletionToken(1), IoSegment::Buf(slot, 0..len)).unwrap();
        let into = reactor.arena().alloc(BufferSizeClass::Mid1M, BufferPool::Clients).unwrap();
        reactor.recv_exact(conn, CompletionToken(2), into, 0..len).unwrap();
        let mut seen = 0;
        until(&mut reactor, |_, e| {
            match e {
                Event::Sent { result, .. } => assert_eq!(result, Ok(())),
                Event::Received { buf, result, .. } => {
                    assert_eq!(result, Ok(len));
                    assert!(buf[..len] == want[..]);
                }
                other => panic!("{other:?}"),
            }
            seen += 1;
            seen == 2
        });
        drop(echo.join().unwrap());
        reactor.close(conn);
        let Event::Closed { reason, .. } = next(&mut reactor) else { panic!() };
        assert_eq!(reason, CloseReason::Asked);
    }
    assert_eq!((reactor.conn_count(), reactor.stats().unknown_completion_count), (0, 0));
}

#[test]
fn a_refused_attempt_says_so_and_leaves_nothing() {
    let mut reactor = Reactor::new(ReactorConfig { conns_max: 1, ..small() }).unwrap();
    let addr = ([127, 0, 0, 1], 1).into();
    for _ in 0..20 {
        let conn = reactor.connect(addr, CompletionToken(7), LONG).unwrap();
        assert_eq!(
            reactor.connect(addr, CompletionToken(7), LONG),
            Err(OpRejectReason::NoCapacity)
        );
        let mut events = Vec::new();
        until(&mut reactor, |_, e| {
            events.push(e);
            events.len() == 2
        });
        let [Event::Connected { result, .. }, Event::Closed { conn: closed, reason }] = &events[..]
        else {
            panic!("{events:?}")
        };
        assert_eq!(*result, Err(NetError::Os(Errno::ECONNREFUSED)));
        assert_eq!((*closed, *reason), (conn, CloseReason::Broken(Errno::ECONNREFUSED)));
        // The old id is invalid, even when another connection uses its slot.
        assert_eq!(
            reactor.send(conn, CompletionToken(0), vec![1]).unwrap_err().reason,
            OpRejectReason::ConnClosed
        );
    }
    assert_eq!((reactor.conn_count(), reactor.stats().unknown_completion_count), (0, 0));
}

#[test]
fn an_unanswered_attempt_ends_at_its_limit() {
    let silent = silent();
    let mut reactor = reactor();
    let started = Instant::now();
    let limit = Duration::from_millis(300);
    let conn = reactor.connect(silent.addr, CompletionToken(7), limit).unwrap();
    let mut events = Vec::new();
    until(&mut reactor, |_, e| {
        events.push(e);
        events.len() == 2
    });
    let took = started.elapsed();
    assert!(took >= limit && took < Duration::from_secs(10), "{took:?}");
    let [Event::Connected { result, .. }, Event::Closed { conn: closed, .. }] = &events[..] else {
        panic!("{events:?}")
    };
    assert_eq!((*result, *closed), (Err(NetError::Os(Errno::ETIMEDOUT)), conn));
    assert_eq!((reactor.conn_count(), reactor.stats().unknown_completion_count), (0, 0));
}

#[test]
fn an_attempt_can_be_given_up() {
    let silent = silent();
    let mut reactor = reactor();
    // Close it before and after it reached the kernel.
    for turned in [false, true] {
        let conn = reactor.connect(silent.addr, CompletionToken(7), LONG).unwrap();
        let mut events = Vec::new();
        if turned {
            reactor.run_event_loop_turn(Some(Duration::ZERO), &mut events).unwrap();
            assert!(events.is_empty(), "{events:?}");
        }
        reactor.close(conn);
        let mut events = Vec::new();
        until(&mut reactor, |_, e| {
            events.push(e);
            events.len() == 2
        });
        let [Event::Connected { result, .. }, Event::Closed { reason, .. }] = &events[..] else {
            panic!("{events:?}")
        };
        assert_eq!((*result, *reason), (Err(NetError::Closed), CloseReason::Asked));
    }
    assert_eq!((reactor.conn_count(), reactor.stats().unknown_completion_count), (0, 0));
}

/// The time limit is a separate entry after the connect. Both are submitted together, also on a
/// busy machine.
#[test]
fn attempts_keep_their_limit_while_other_threads_want_the_processors() {
    let silent = silent();
    let mut reactor = reactor();
    let over = AtomicBool::new(false);
    std::thread::scope(|s| {
        for _ in 0..3 {
            s.spawn(|| {
                while !over.load(Relaxed) {
                    std::hint::spin_loop()
                }
            });
        }
        let _stop = Stop(&over);
        for _ in 0..200 {
            let conn = reactor.connect(silent.addr, CompletionToken(7), LONG).unwrap();
            let mut events = Vec::new();
            reactor.run_event_loop_turn(Some(Duration::ZERO), &mut events).unwrap();
            reactor.close(conn);
            until(&mut reactor, |_, e| matches!(e, Event::Closed { .. }));
        }
    });
    assert_eq!((reactor.conn_count(), reactor.stats().unknown_completion_count), (0, 0));
}

/// Ends the threads even if the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

#[test]
fn a_peer_that_goes_in_the_middle_gives_every_buffer_back() {
    let mut reactor = reactor();
    let listener = bind("127.0.0.1:0").unwrap();
    let conn = reactor.connect(listener.local_addr().unwrap(), CompletionToken(7), LONG).unwrap();
    connected(&mut reactor, conn);
    let (mut peer, _) = listener.accept().unwrap();
    let slot = reactor.arena().alloc(BufferSizeClass::Mid1M, BufferPool::Clients).unwrap();
    reactor.recv_exact(conn, CompletionToken(1), slot, 0..1 << 20).unwrap();
    // More data than the sockets hold: the send can't end while the peer doesn't read.
    for n in 0..8 {
        reactor.send(conn, CompletionToken(n), vec![0; 4 << 20]).unwrap();
    }
    let mut events = Vec::new();
    reactor.run_event_loop_turn(Some(Duration::ZERO), &mut events).unwrap();
    peer.write_all(&[1; 1000]).unwrap();
    drop(peer);
    drop(listener);
    let (mut received, mut sent) = (0, 0);
    until(&mut reactor, |reactor, e| {
        match e {
            Event::Received { buf, result, .. } => {
                assert!(result.is_err(), "{result:?}");
                assert!(buf.len() >= 1 << 20);
                received += 1;
                reactor.close(conn);
            }
            Event::Sent { .. } => sent += 1,
            Event::Closed { .. } => return true,
            other => panic!("{other:?}"),
        }
        false
    });
    assert_eq!((received, sent), (1, 8));
}

#[test]
fn shutdown_ends_an_attempt_under_way() {
    let silent = silent();
    for turned in [false, true] {
        let mut reactor = reactor();
        let ids: Vec<_> = (0..5)
            .map(|_| reactor.connect(silent.addr, CompletionToken(7), LONG).unwrap())
            .collect();
        let mut events = Vec::new();
        if turned {
            reactor.run_event_loop_turn(Some(Duration::ZERO), &mut events).unwrap();
        }
        let started = Instant::now();
        reactor.shutdown(&mut events);
        assert!(started.elapsed() < Duration::from_secs(4));
        let count = |f: fn(&Event) -> bool| events.iter().filter(|e| f(e)).count();
        assert_eq!(count(|e| matches!(e, Event::Connected { result: Err(_), .. })), ids.len());
        assert_eq!(count(|e| matches!(e, Event::Closed { .. })), ids.len());
    }
}

#[test]
fn more_attempts_than_the_queue_holds_all_end() {
    // A link needs two entries at once: in a queue of eight it often has to wait for room.
    let mut reactor =
        Reactor::new(ReactorConfig { submission_queue_entries: 8, ..small() }).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    let mut waiting: Vec<_> =
        (0..50).map(|_| reactor.connect(addr, CompletionToken(7), LONG).unwrap()).collect();
    until(&mut reactor, |_, e| {
        let Event::Connected { conn, result, .. } = e else { panic!("{e:?}") };
        assert_eq!(result, Ok(()));
        waiting.retain(|w| *w != conn);
        waiting.is_empty()
    });
    assert_eq!(reactor.conn_count(), 50);
}
