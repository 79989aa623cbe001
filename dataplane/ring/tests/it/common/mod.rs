//! Runs a real reactor in a test, with a deadline instead of sleeps.
#![allow(dead_code, unreachable_pub)]

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd};
use std::time::{Duration, Instant};

use ebb_ring::{
    Buf, ConnId, DeviceFile, Event, FileId, ListenerId, OpenMode, Reactor, ReactorConfig,
};
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrStorage, sockopt};

pub const DEADLINE: Duration = Duration::from_secs(20);

pub fn small() -> ReactorConfig {
    ReactorConfig {
        backend: super::BACKEND,
        arena_bytes: 40 << 20,
        conns_max: 64,
        submission_queue_entries: 128,
        ..ReactorConfig::default()
    }
}

pub fn reactor() -> Reactor {
    Reactor::new(small()).unwrap_or_else(|e| panic!("{e}"))
}

/// Takes turns until `take` returns true; panics at the deadline. So a completion that doesn't end
/// the reactor's sleep fails the test.
pub fn until(reactor: &mut Reactor, mut take: impl FnMut(&mut Reactor, Event) -> bool) {
    let end = Instant::now() + DEADLINE;
    let mut events = Vec::new();
    loop {
        reactor.run_event_loop_turn(Some(DEADLINE), &mut events).unwrap();
        assert!(Instant::now() < end, "no expected event in {DEADLINE:?}: {reactor:?}");
        let mut done = false;
        for event in events.drain(..) {
            done |= take(reactor, event);
        }
        if done {
            return;
        }
    }
}

/// The next event of any kind.
pub fn next(reactor: &mut Reactor) -> Event {
    let mut got = None;
    until(reactor, |_, e| {
        assert!(got.is_none(), "two events where one was expected: {got:?}, {e:?}");
        got = Some(e);
        true
    });
    got.unwrap()
}

/// A new file in a directory on the build's disk, opened in `reactor`.
pub fn device(reactor: &mut Reactor, bytes: u64) -> (tempfile::TempDir, FileId) {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let file = DeviceFile::open(&dir.path().join("device"), OpenMode::CreateNew)
        .unwrap_or_else(|e| panic!("{e}"));
    if bytes > 0 {
        file.try_preallocate(bytes).unwrap();
        file.zero_filler().fill(0..bytes).unwrap();
    }
    let id = reactor.add_file(file).unwrap_or_else(|e| panic!("{e}"));
    (dir, id)
}

/// Gives a socket buffers of 4 KiB, if these tests run with small ones.
fn size_buffers(socket: &impl AsFd) {
    if super::HAS_SMALL_SOCKET_BUFFERS {
        socket::setsockopt(socket, sockopt::SndBuf, &4096).unwrap();
        socket::setsockopt(socket, sockopt::RcvBuf, &4096).unwrap();
        // A buffer must hold several segments, or each one waits for a delayed ack.
        socket::setsockopt(socket, sockopt::TcpMaxSeg, &1024).unwrap();
    }
}

/// A listening socket. Its connections inherit the size of its buffers.
pub fn bind(address: &str) -> std::io::Result<TcpListener> {
    TcpListener::bind(address).inspect(size_buffers)
}

/// Lets `reactor` listen on a free port.
pub fn listen(reactor: &mut Reactor) -> (ListenerId, SocketAddr) {
    let socket = bind("127.0.0.1:0").unwrap();
    let addr = socket.local_addr().unwrap();
    (reactor.add_listener(socket).unwrap(), addr)
}

/// A blocking client of an IPv4 address.
pub fn connect(addr: SocketAddr) -> TcpStream {
    let flags = SockFlag::SOCK_CLOEXEC;
    let client = socket::socket(AddressFamily::Inet, SockType::Stream, flags, None).unwrap();
    size_buffers(&client);
    socket::connect(client.as_raw_fd(), &SockaddrStorage::from(addr)).unwrap();
    client.into()
}

/// A connection from a blocking client, accepted by `reactor`.
pub fn pair(reactor: &mut Reactor) -> (ConnId, TcpStream) {
    let (listener, addr) = listen(reactor);
    let client = connect(addr);
    client.set_nodelay(true).unwrap();
    client.set_read_timeout(Some(DEADLINE)).unwrap();
    client.set_write_timeout(Some(DEADLINE)).unwrap();
    let mut conn = None;
    until(reactor, |_, e| match e {
        Event::Accepted { conn: c, peer, .. } => {
            assert_eq!(peer, client.local_addr().unwrap());
            conn = Some(c);
            true
        }
        other => panic!("{other:?}"),
    });
    reactor.close_listener(listener);
    (conn.unwrap(), client)
}

/// A small random generator, so that a failing seed can be repeated.
pub struct Rng(pub u64);

impl Rng {
    pub fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }
    pub fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }
}

pub fn fill(buf: &mut [u8], seed: u64) {
    let mut rng = Rng(seed | 1);
    for chunk in buf.chunks_mut(8) {
        let word = rng.next().to_le_bytes();
        chunk.copy_from_slice(&word[..chunk.len()]);
    }
}

pub fn heap(bytes: &[u8]) -> Buf {
    let mut buf = Buf::unpooled(bytes.len());
    buf[..bytes.len()].copy_from_slice(bytes);
    buf
}

/// Runs one test of this binary in a child process, whose limits may be changed.
pub fn child(module_path: &str, test: &str, mode: &str) -> String {
    let (_crate, module) = module_path.split_once("::").unwrap();
    let out = std::process::Command::new(std::env::current_exe().unwrap())
        .args([&format!("{module}::{test}"), "--exact", "--nocapture", "--test-threads=1"])
        .env("EBB_RING_CHILD", mode)
        .output()
        .unwrap();
    let text =
        format!("{}{}", String::from_utf8_lossy(&out.stdout), String::from_utf8_lossy(&out.stderr));
    assert!(out.status.success() && text.contains("1 passed"), "child {mode}:\n{text}");
    text
}
