//! Connections on loopback: complete transfers, ordered queues, and reused slots.

use std::collections::HashSet;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::common::*;
use ebb_ring::{
    Buf, BufferPool, BufferSizeClass, CloseReason, CompletionToken, Event, IoSegment, NetError,
    OpRejectReason, Reactor, ReactorConfig,
};

#[test]
fn header_stream_then_the_rest_of_a_payload_into_its_slot() {
    let mut reactor = reactor();
    let (conn, mut client) = pair(&mut reactor);
    let mut message = vec![0u8; 64 + (4 << 20)];
    fill(&mut message, 5);
    let copy = message.clone();
    let writer = std::thread::spawn(move || client.write_all(&copy).map(|()| client));
    reactor
        .recv_available_bytes(conn, CompletionToken(1), Buf::unpooled(16 << 10), 0..16 << 10)
        .unwrap();
    let Event::Received { buf, result, .. } = next(&mut reactor) else { panic!() };
    let got = result.unwrap();
    assert!((1..=16 << 10).contains(&got));
    assert_eq!(buf[..got], message[..got]);
    // Copy the part that came with the header; receive the rest directly into place.
    let mut slot = reactor.arena().alloc(BufferSizeClass::Large4M, BufferPool::Clients).unwrap();
    slot[..got].copy_from_slice(&buf[..got]);
    reactor.recv_exact(conn, CompletionToken(2), slot, got..message.len()).unwrap();
    let Event::Received { token, buf, range, result, .. } = next(&mut reactor) else { panic!() };
    assert_eq!(
        (token, range, result),
        (CompletionToken(2), got..message.len(), Ok(message.len() - got))
    );
    assert!(buf[..message.len()] == message[..]);
    drop(writer.join().unwrap().unwrap());
}

#[test]
fn large_messages_arrive_whole_and_in_order() {
    let mut reactor = reactor();
    let (conn, mut client) = pair(&mut reactor);
    let rounds = if super::HAS_SMALL_SOCKET_BUFFERS { 2 } else { 12usize };
    let mut want = Vec::new();
    let mut shared = reactor.arena().alloc(BufferSizeClass::Mid1M, BufferPool::Clients).unwrap();
    fill(&mut shared, 3);
    let shared = Arc::new(shared);
    for n in 0..rounds {
        let header = vec![n as u8; 64];
        let mut body = Buf::unpooled(3 << 20);
        fill(&mut body, 100 + n as u64);
        want.extend_from_slice(&header);
        want.extend_from_slice(&body[17..]);
        want.extend_from_slice(&shared[5..999_999]);
        want.extend_from_slice(&[0; 100]);
        let end = body.len();
        let segments = vec![
            IoSegment::Bytes(header),
            IoSegment::Buf(body, 17..end),
            IoSegment::Shared(shared.clone(), 5..999_999),
            IoSegment::Static(&[0; 100]),
        ];
        reactor.send(conn, CompletionToken(n as u64), segments).unwrap();
    }
    // The reader starts late and reads pieces of an odd size. The data is many times larger than
    // all socket buffers, so there must be partial sends.
    let total = want.len();
    let reader = std::thread::spawn(move || {
        let mut got = vec![0u8; total];
        let mut at = 0;
        while at < total {
            let end = (at + 70_001).min(total);
            let n = client.read(&mut got[at..end]).unwrap();
            assert!(n > 0);
            at += n;
        }
        (got, client)
    });
    let mut sent = 0;
    until(&mut reactor, |_, e| {
        let Event::Sent { token, result, segments, .. } = e else { panic!("{e:?}") };
        assert_eq!((token, result), (CompletionToken(sent), Ok(())));
        assert_eq!(segments.as_slice().len(), 4);
        sent += 1;
        sent == rounds as u64
    });
    let (got, _client) = reader.join().unwrap();
    assert!(got == want, "bytes differ");
    assert_eq!(Arc::strong_count(&shared), 1, "every segment was returned");
    assert_eq!(reactor.stats().unknown_completion_count, 0);
}

#[test]
fn messages_of_one_turn_leave_in_one_send() {
    let mut reactor = reactor();
    let (conn, mut client) = pair(&mut reactor);
    // Submit the cancel of the listener first.
    reactor.run_event_loop_turn(Some(Duration::ZERO), &mut Vec::new()).unwrap();
    let before = reactor.stats().submitted_op_count;
    for n in 0..50u8 {
        reactor.send(conn, CompletionToken(n.into()), vec![n; 10]).unwrap();
    }
    let mut sent = 0;
    until(&mut reactor, |_, e| {
        assert!(matches!(e, Event::Sent { result: Ok(()), .. }));
        sent += 1;
        sent == 50
    });
    assert_eq!(reactor.stats().submitted_op_count - before, 1);
    let mut got = vec![0; 500];
    client.read_exact(&mut got).unwrap();
    assert!(got.iter().enumerate().all(|(i, &b)| usize::from(b) == i / 10));
}

#[test]
fn a_full_send_queue_refuses_and_returns_the_message() {
    let mut reactor =
        Reactor::new(ReactorConfig { send_queue_messages_max: 3, ..small() }).unwrap();
    let (conn, _client) = pair(&mut reactor);
    for n in 0..3 {
        reactor.send(conn, CompletionToken(n), vec![1; 8]).unwrap();
    }
    let refused = reactor.send(conn, CompletionToken(3), vec![9; 8]).unwrap_err();
    assert_eq!(
        (refused.reason, refused.returned_input.total_bytes()),
        (OpRejectReason::QueueFull, 8)
    );
    let refused = reactor.send(conn, CompletionToken(3), Vec::<u8>::new()).unwrap_err();
    assert_eq!(refused.reason, OpRejectReason::QueueFull);
}

#[test]
fn the_end_of_the_stream_says_how_much_came() {
    let mut reactor = reactor();
    let (conn, mut client) = pair(&mut reactor);
    reactor.recv_exact(conn, CompletionToken(1), Buf::unpooled(4096), 0..1000).unwrap();
    let second = reactor
        .recv_available_bytes(conn, CompletionToken(2), Buf::unpooled(4096), 0..10)
        .unwrap_err();
    assert_eq!(second.reason, OpRejectReason::RecvBusy);
    client.write_all(&[5; 300]).unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    let Event::Received { result, .. } = next(&mut reactor) else { panic!() };
    assert_eq!(result, Err(NetError::Eof { got: 300 }));
    // Only one direction is closed: the other one still works.
    reactor.send(conn, CompletionToken(3), vec![6; 10]).unwrap();
    reactor.close_when_sent(conn);
    assert_eq!(
        reactor.send(conn, CompletionToken(4), vec![7; 1]).unwrap_err().reason,
        OpRejectReason::ConnClosed
    );
    let mut seen = Vec::new();
    until(&mut reactor, |_, e| match e {
        Event::Closed { reason, .. } => {
            assert_eq!(reason, CloseReason::Finished);
            true
        }
        e => {
            seen.push(e);
            false
        }
    });
    assert!(matches!(seen[..], [Event::Sent { token: CompletionToken(3), result: Ok(()), .. }]));
    let mut got = Vec::new();
    client.read_to_end(&mut got).unwrap();
    assert_eq!(got, [6; 10]);
}

#[test]
fn a_reset_peer_breaks_sends_and_returns_every_message() {
    let mut reactor = reactor();
    let (conn, client) = pair(&mut reactor);
    // Together more than loopback's buffers hold, so the last message can't have been sent.
    for n in 0..4 {
        reactor
            .send(conn, CompletionToken(n), IoSegment::Buf(Buf::unpooled(4 << 20), 0..4 << 20))
            .unwrap();
    }
    let mut events = Vec::new();
    reactor.run_event_loop_turn(Some(Duration::ZERO), &mut events).unwrap();
    assert!(events.is_empty());
    // Closing with unread data makes the peer answer with a reset.
    drop(client);
    let mut results = Vec::new();
    until(&mut reactor, |_, e| {
        let Event::Sent { token, segments, result, .. } = e else { panic!("{e:?}") };
        assert_eq!(
            (token, segments.total_bytes()),
            (CompletionToken(results.len() as u64), 4 << 20)
        );
        results.push(result);
        results.len() == 4
    });
    assert!(matches!(results[3], Err(NetError::Os(_))), "{results:?}");
    assert_eq!(
        reactor.send(conn, CompletionToken(9), vec![1]).unwrap_err().reason,
        OpRejectReason::ConnClosed
    );
    reactor.close(conn);
    assert!(matches!(next(&mut reactor), Event::Closed { .. }));
}

#[test]
fn a_connection_past_the_limit_is_closed_as_it_is_accepted() {
    let mut reactor = Reactor::new(ReactorConfig { conns_max: 2, ..small() }).unwrap();
    let (_listener, addr) = listen(&mut reactor);
    let clients: Vec<_> = (0..3).map(|_| connect(addr)).collect();
    let mut accepted = Vec::new();
    until(&mut reactor, |r, e| {
        if let Event::Accepted { conn, .. } = e {
            accepted.push(conn);
        }
        accepted.len() == 2 && r.stats().refused_conn_count == 1
    });
    let mut third = &clients[2];
    third.set_read_timeout(Some(DEADLINE)).unwrap();
    assert!(matches!(third.read(&mut [0; 1]), Ok(0) | Err(_)));
    // A free slot is used again, with a new generation.
    reactor.close(accepted[0]);
    until(&mut reactor, |_, e| matches!(e, Event::Closed { .. }));
    let _fourth = connect(addr);
    until(&mut reactor, |_, e| match e {
        Event::Accepted { conn, .. } => {
            assert_eq!(conn.index(), accepted[0].index());
            assert_ne!(conn, accepted[0]);
            true
        }
        _ => false,
    });
}

#[test]
fn a_burst_of_connections_is_accepted_without_a_further_one() {
    let mut reactor = Reactor::new(ReactorConfig { conns_max: 128, ..small() }).unwrap();
    let (_listener, addr) = listen(&mut reactor);
    reactor.run_event_loop_turn(Some(Duration::ZERO), &mut Vec::new()).unwrap();
    let clients: Vec<_> = (0..100).map(|_| connect(addr)).collect();
    until(&mut reactor, |reactor, _| reactor.conn_count() == clients.len());
}

/// Only the reactor takes connections from the listener's queue. So it closes each one that it
/// refuses before it takes the next, and a burst can't use up the process' open files.
#[test]
fn the_rest_of_a_burst_stays_in_the_queue_of_the_listener() {
    let mut reactor = Reactor::new(ReactorConfig { conns_max: 2, ..small() }).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (addr, queue) = (listener.local_addr().unwrap(), listener.try_clone().unwrap());
    reactor.add_listener(listener).unwrap();
    let _clients: Vec<_> = (0..100).map(|_| connect(addr)).collect();
    until(&mut reactor, |_, e| matches!(e, Event::Accepted { .. }));
    queue.set_nonblocking(true).unwrap();
    queue.accept().expect("a connection still waits");
}

#[test]
fn a_listener_that_waits_for_connections_frees_its_port_when_it_is_closed() {
    let mut reactor = Reactor::new(small()).unwrap();
    let (listener, addr) = listen(&mut reactor);
    let end = Instant::now() + DEADLINE;
    reactor.run_event_loop_turn(Some(Duration::ZERO), &mut Vec::new()).unwrap();
    reactor.close_listener(listener);
    // A connect would end the wait even without a cancel, so the test binds instead.
    while TcpListener::bind(addr).is_err() {
        assert!(Instant::now() < end, "the port is still taken");
        reactor.run_event_loop_turn(Some(Duration::from_millis(1)), &mut Vec::new()).unwrap();
    }
}

/// A close at any moment must return each buffer exactly once, with one `Closed` as the last event.
/// The next connection in the slot must not get events of the former one.
#[test]
fn close_with_operations_in_flight_frees_nothing_early() {
    let seed = std::env::var("EBB_SEED").ok().and_then(|s| s.parse().ok()).unwrap_or(0x5eed_u64);
    println!("EBB_SEED={seed}");
    let mut rng = Rng(seed);
    let cfg = ReactorConfig { conns_max: 4, ..small() };
    let mut reactor = Reactor::new(cfg).unwrap();
    let (_listener, addr) = listen(&mut reactor);
    let free_before =
        reactor.arena().free_buffer_count(BufferSizeClass::Small64K, BufferPool::Clients);
    let mut ids = HashSet::new();
    for round in 0..60 {
        let mut client = connect(addr);
        let mut conn = None;
        until(&mut reactor, |_, e| {
            if let Event::Accepted { conn: c, .. } = e {
                conn = Some(c);
            }
            conn.is_some()
        });
        let conn = conn.unwrap();
        assert!(ids.insert(conn.to_bits()), "an id was used twice");
        let mut owed_recv = 0;
        let mut owed_sent = 0;
        if rng.below(4) > 0 {
            let buf =
                reactor.arena().alloc(BufferSizeClass::Small64K, BufferPool::Clients).unwrap();
            reactor.recv_exact(conn, CompletionToken(round), buf, 0..65536).unwrap();
            owed_recv = 1;
        }
        for _ in 0..rng.below(4) {
            // More than loopback's buffers hold, so that the send stays in flight.
            let buf = Buf::unpooled(3 << 20);
            reactor.send(conn, CompletionToken(round), IoSegment::Buf(buf, 0..3 << 20)).unwrap();
            owed_sent += 1;
        }
        let mut closed = 0;
        let mut count = |e: Event, owed_recv: &mut i32, owed_sent: &mut i32| match e {
            Event::Received { conn: c, token, buf, .. } => {
                assert_eq!((c, token, closed), (conn, CompletionToken(round), 0));
                assert_eq!(buf.len(), 65536);
                *owed_recv -= 1;
                false
            }
            Event::Sent { conn: c, token, .. } => {
                assert_eq!((c, token, closed), (conn, CompletionToken(round), 0));
                *owed_sent -= 1;
                false
            }
            Event::Closed { conn: c, .. } => {
                assert_eq!(c, conn);
                closed += 1;
                true
            }
            e => panic!("{e:?}"),
        };
        let mut events = Vec::new();
        for _ in 0..rng.below(4) {
            reactor.run_event_loop_turn(Some(Duration::ZERO), &mut events).unwrap();
        }
        if rng.below(2) == 0 {
            // The reactor doesn't run meanwhile, so write only what the buffers take.
            client.set_nonblocking(true).unwrap();
            let _ = client.write_all(&vec![1; rng.below(40_000) as usize]);
        }
        if rng.below(3) == 0 {
            drop(client);
        }
        for e in events {
            count(e, &mut owed_recv, &mut owed_sent);
        }
        reactor.close(conn);
        reactor.close(conn);
        assert!(
            reactor.recv_available_bytes(conn, CompletionToken(0), Buf::unpooled(1), 0..1).is_err(),
            "a closed connection refuses operations"
        );
        until(&mut reactor, |_, e| count(e, &mut owed_recv, &mut owed_sent));
        assert_eq!((owed_recv, owed_sent, closed), (0, 0, 1));
        assert_eq!(reactor.conn_count(), 0);
        assert!(reactor.peer_addr(conn).is_none());
    }
    assert_eq!(
        reactor.arena().free_buffer_count(BufferSizeClass::Small64K, BufferPool::Clients),
        free_before
    );
    assert_eq!(reactor.stats().unknown_completion_count, 0);
}

#[test]
fn an_adopted_stream_is_a_connection_like_any_other() {
    let mut reactor = reactor();
    let server = bind("127.0.0.1:0").unwrap();
    let ours = connect(server.local_addr().unwrap());
    ours.set_nonblocking(true).unwrap();
    let (mut theirs, _) = server.accept().unwrap();
    let conn = reactor.adopt_stream(ours).unwrap();
    reactor.recv_exact(conn, CompletionToken(1), Buf::unpooled(5), 0..5).unwrap();
    reactor.send(conn, CompletionToken(2), b"hello".to_vec()).unwrap();
    assert!(matches!(next(&mut reactor), Event::Sent { result: Ok(()), .. }));
    let mut got = [0; 5];
    theirs.read_exact(&mut got).unwrap();
    theirs.write_all(&got).unwrap();
    let Event::Received { buf, result: Ok(5), .. } = next(&mut reactor) else { panic!() };
    assert_eq!(&buf[..5], b"hello");
}
