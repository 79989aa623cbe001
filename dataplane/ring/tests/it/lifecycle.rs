//! Waking, idling and shutting down.

use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::common::*;
use ebb_ring::{
    Buf, BufferPool, BufferSizeClass, CompletionToken, Durability, Event, IoSegment,
    MailboxSendError, Reactor, ReactorConfig, mailbox,
};
use nix::sys::resource::{UsageWho, getrusage};

#[test]
fn no_wake_up_is_lost() {
    const SENDERS: u64 = 3;
    const EACH: u64 = 20_000;
    let mut reactor = reactor();
    // With a tiny mailbox, the core empties it and goes back to sleep again and again.
    let (tx, rx) = mailbox::<(u64, u64)>(4, reactor.waker());
    let threads: Vec<_> = (0..SENDERS)
        .map(|id| {
            let tx = tx.clone();
            std::thread::spawn(move || {
                for n in 0..EACH {
                    let mut message = (id, n);
                    loop {
                        match tx.try_send(message) {
                            Ok(()) => break,
                            Err(MailboxSendError::Full(m)) => {
                                message = m;
                                std::thread::yield_now();
                            }
                            Err(MailboxSendError::Gone(_)) => panic!("the mailbox is gone"),
                        }
                    }
                }
            })
        })
        .collect();
    let mut next = [0u64; SENDERS as usize];
    let mut left = SENDERS * EACH;
    let mut events = Vec::new();
    while left > 0 {
        // A turn that reaches this timeout slept although a message was waiting.
        let started = Instant::now();
        reactor.run_event_loop_turn(Some(DEADLINE), &mut events).unwrap();
        assert!(started.elapsed() < DEADLINE, "a wake-up was lost with {left} messages to go");
        for event in events.drain(..) {
            assert!(matches!(event, Event::Woken));
            while let Some((id, n)) = rx.try_recv() {
                assert_eq!(next[id as usize], n, "messages of one sender keep their order");
                next[id as usize] += 1;
                left -= 1;
            }
        }
    }
    for t in threads {
        t.join().unwrap();
    }
    drop(rx);
    assert!(matches!(tx.try_send((0, 0)), Err(MailboxSendError::Gone(_))));
}

#[test]
fn an_idle_core_uses_no_cpu() {
    let mut reactor = reactor();
    let (_conn, _client) = pair(&mut reactor);
    let (_listener, _) = reactor.listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let (conn, _client) = pair(&mut reactor);
    reactor.recv_available_bytes(conn, CompletionToken(0), Buf::unpooled(4096), 0..4096).unwrap();
    let cpu = || {
        let usage = getrusage(UsageWho::RUSAGE_THREAD).unwrap();
        let us =
            |t: nix::sys::time::TimeVal| t.tv_sec() * 1_000_000 + i64::from(t.tv_usec() as i32);
        us(usage.user_time()) + us(usage.system_time())
    };
    let mut events = Vec::new();
    reactor.run_event_loop_turn(Some(Duration::ZERO), &mut events).unwrap();
    events.clear();
    let (cpu_before, turns_before, end) =
        (cpu(), reactor.stats().event_loop_turn_count, Instant::now() + Duration::from_secs(1));
    while Instant::now() < end {
        reactor.run_event_loop_turn(Some(end - Instant::now()), &mut events).unwrap();
        assert!(events.is_empty(), "{events:?}");
    }
    let (used, turns) = (cpu() - cpu_before, reactor.stats().event_loop_turn_count - turns_before);
    println!("one idle second: {used} us of CPU, {turns} turns");
    assert!(turns <= 5 && used < 10_000, "{used} us of CPU, {turns} turns");
}

#[test]
fn a_send_that_waits_for_its_peer_lets_the_core_sleep() {
    let mut reactor = reactor();
    let (conn, _client) = pair(&mut reactor);
    reactor.send(conn, CompletionToken(0), vec![0; 64 << 20]).unwrap();
    // The sockets' buffers fill in a few turns. From then on, each turn lasts its whole timeout.
    let (mut events, timeout) = (Vec::new(), Duration::from_millis(20));
    let end = Instant::now() + Duration::from_millis(300);
    while Instant::now() < end {
        reactor.run_event_loop_turn(Some(timeout), &mut events).unwrap();
        assert!(events.is_empty(), "{events:?}");
    }
    assert!(reactor.stats().event_loop_turn_count < 200, "{reactor:?}");
}

/// The CPU time of all threads: a kernel thread that submits must sleep, too.
#[test]
fn an_idle_process_uses_no_cpu() {
    if std::env::var_os("EBB_RING_CHILD").is_none() {
        println!("{}", child(module_path!(), "an_idle_process_uses_no_cpu", "idle"));
        return;
    }
    let mut reactor = reactor();
    let (conn, mut client) = pair(&mut reactor);
    let cpu = || {
        let usage = getrusage(UsageWho::RUSAGE_SELF).unwrap();
        let us =
            |t: nix::sys::time::TimeVal| t.tv_sec() * 1_000_000 + i64::from(t.tv_usec() as i32);
        us(usage.user_time()) + us(usage.system_time())
    };
    // Several rounds, because the kernel thread must also wake up again.
    for round in 0..3u64 {
        reactor.recv_exact(conn, CompletionToken(round), Buf::unpooled(100), 0..100).unwrap();
        client.write_all(&[1; 100]).unwrap();
        assert!(matches!(next(&mut reactor), Event::Received { result: Ok(100), .. }));
        let mut events = Vec::new();
        let quiet = |reactor: &mut Reactor, events: &mut Vec<Event>, ms: u64| {
            let end = Instant::now() + Duration::from_millis(ms);
            while Instant::now() < end {
                reactor.run_event_loop_turn(Some(end - Instant::now()), events).unwrap();
                assert!(events.is_empty(), "{events:?}");
            }
        };
        quiet(&mut reactor, &mut events, 100);
        let before = cpu();
        quiet(&mut reactor, &mut events, 500);
        let used = cpu() - before;
        println!("half an idle second, all threads: {used} us of CPU");
        assert!(used < 10_000, "{used} us of CPU");
    }
}

#[test]
fn a_timeout_is_kept() {
    let mut reactor = reactor();
    let mut events = Vec::new();
    reactor.run_event_loop_turn(Some(Duration::ZERO), &mut events).unwrap();
    let started = Instant::now();
    while started.elapsed() < Duration::from_millis(50) {
        reactor.run_event_loop_turn(Some(Duration::from_millis(50)), &mut events).unwrap();
    }
    assert!(events.is_empty());
    assert!(started.elapsed() < Duration::from_secs(5));
}

#[test]
fn shutdown_gives_everything_back() {
    let mut reactor = reactor();
    let arena = reactor.arena().clone();
    let (_dir, file) = device(&mut reactor, 16 << 20);
    let (_listener, _) = reactor.listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let (conn, _client) = pair(&mut reactor);
    let buf = arena.alloc(BufferSizeClass::Small64K, BufferPool::Clients).unwrap();
    reactor.recv_exact(conn, CompletionToken(1), buf, 0..65536).unwrap();
    let big = arena.alloc(BufferSizeClass::Large4M, BufferPool::Clients).unwrap();
    let len = big.len();
    reactor.send(conn, CompletionToken(2), IoSegment::Buf(big, 0..len)).unwrap();
    let mut events = Vec::new();
    reactor.run_event_loop_turn(Some(Duration::ZERO), &mut events).unwrap();
    for n in 0..8 {
        let buf = arena.alloc(BufferSizeClass::Small64K, BufferPool::Background).unwrap();
        reactor
            .write(
                file,
                CompletionToken(n),
                IoSegment::Buf(buf, 0..65536),
                n * 65536,
                Durability::Dsync,
            )
            .unwrap();
    }
    reactor.sync(file, CompletionToken(0)).unwrap();
    reactor.run_event_loop_turn(Some(Duration::ZERO), &mut events).unwrap();
    let buf = arena.alloc(BufferSizeClass::Small64K, BufferPool::Background).unwrap();
    reactor.read(file, CompletionToken(99), buf, 0..65536, 0).unwrap();
    let started = Instant::now();
    reactor.shutdown(&mut events);
    assert!(started.elapsed() < Duration::from_secs(4));
    let count = |f: fn(&Event) -> bool| events.iter().filter(|e| f(e)).count();
    assert_eq!(count(|e| matches!(e, Event::Received { .. })), 1);
    assert_eq!(count(|e| matches!(e, Event::Sent { .. })), 1);
    assert_eq!(count(|e| matches!(e, Event::Closed { .. })), 1);
    assert_eq!(count(|e| matches!(e, Event::Written { .. })), 8);
    assert_eq!(count(|e| matches!(e, Event::Read { .. })), 1);
    assert_eq!(count(|e| matches!(e, Event::Synced { .. })), 1);
    drop(events);
    for class in BufferSizeClass::ALL {
        for pool in BufferPool::ALL {
            assert_eq!(arena.free_buffer_count(class, pool), arena.total_buffer_count(class, pool));
        }
    }
}

#[test]
fn dropping_a_busy_reactor_drains_it() {
    for round in 0..20u64 {
        let mut reactor = reactor();
        let arena = reactor.arena().clone();
        let (_dir, file) = device(&mut reactor, 1 << 20);
        let (conn, mut client) = pair(&mut reactor);
        let buf = arena.alloc(BufferSizeClass::Small64K, BufferPool::Clients).unwrap();
        reactor.recv_exact(conn, CompletionToken(1), buf, 0..65536).unwrap();
        for n in 0..8 {
            let buf = arena.alloc(BufferSizeClass::Small64K, BufferPool::Clients).unwrap();
            reactor.read(file, CompletionToken(n), buf, 0..65536, n * 65536).unwrap();
        }
        if round % 2 == 0 {
            reactor.run_event_loop_turn(Some(Duration::ZERO), &mut Vec::new()).unwrap();
        }
        client.write_all(&[1; 100]).unwrap();
        drop(reactor);
        assert_eq!(
            arena.free_buffer_count(BufferSizeClass::Small64K, BufferPool::Clients),
            arena.total_buffer_count(BufferSizeClass::Small64K, BufferPool::Clients)
        );
    }
}

#[test]
fn many_wakers_survive_their_reactor() {
    let reactor = reactor();
    let waker = reactor.waker();
    let stop = AtomicBool::new(false);
    std::thread::scope(|s| {
        let handle = s.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                waker.wake();
            }
        });
        drop(reactor);
        stop.store(true, Ordering::Relaxed);
        handle.join().unwrap();
    });
}

#[test]
fn a_configuration_that_cannot_work_is_refused_in_words() {
    let refuse = |cfg: ReactorConfig| match Reactor::new(cfg) {
        Ok(_) => panic!("accepted"),
        Err(e) => e.to_string(),
    };
    assert!(refuse(ReactorConfig { submission_queue_entries: 1, ..small() }).contains("entries"));
    assert!(refuse(ReactorConfig { arena_bytes: 1 << 20, ..small() }).contains("too small"));
    assert!(
        refuse(ReactorConfig { percent_of_buffers_by_pool: [90, 20, 20], ..small() })
            .contains("percent")
    );
}
