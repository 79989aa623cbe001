//! The minimal server on `ebb-ring`: our reactor without the data node above it.
//!
//! Like the data node it is a state machine that handles events. The arena's buffers limit the
//! reads in flight. Other requests wait in order (I9: as many as the connections' windows).

use super::IN_FLIGHT_MAX;
use super::child::Service;
use super::job::{BLOCK, READ_BYTES_MAX, REQUEST_BYTES, Request, requests};
use crate::BenchError;
use ebb_ring::{
    Buf, BufferPool, BufferSizeClass, CompletionToken, ConnId, DeviceFile, Event, FileError,
    FileId, IoSegment, OpenMode, Reactor, ReactorConfig,
};
use std::collections::{HashMap, VecDeque};
use std::path::Path;
use std::time::Duration;

/// Space for all requests that a connection may have in flight.
const RECEIVE_BYTES: usize = IN_FLIGHT_MAX * REQUEST_BYTES;
/// Enough for several dozen reads of 1 MiB at once.
const ARENA_BYTES: usize = 64 << 20;
const _: () = assert!(READ_BYTES_MAX <= BufferSizeClass::Mid1M.size_bytes());
/// Tries to lock the file, and the pause between them. After its process has ended, the ring of the
/// last server may hold the lock for a moment.
const LOCK_TRIES: u32 = 100;
const LOCK_PAUSE: Duration = Duration::from_millis(50);

fn failed(why: impl std::fmt::Display) -> BenchError {
    BenchError::Program { program: "ebb-ring", why: why.to_string() }
}

/// Serves without end. `ready` gets the port.
pub(super) fn serve(service: &Service, ready: impl FnOnce(u16)) -> Result<(), BenchError> {
    let device = open(&service.file)?;
    let file_bytes = device.size().map_err(failed)?;
    let config = ReactorConfig {
        arena_bytes: ARENA_BYTES,
        arena_percent_by_size_class: [10, 0, 90, 0],
        percent_of_buffers_by_pool: [100, 0, 0],
        ..ReactorConfig::default()
    };
    let mut reactor = Reactor::new(config).map_err(failed)?;
    let file = reactor.add_file(device).map_err(|r| failed(r.reason))?;
    let here = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
    let (_, address) = reactor.listen(here).map_err(failed)?;
    ready(address.port());
    let mut server = Server {
        file,
        file_bytes,
        checksums: service.checksums,
        next: 0,
        waiting: VecDeque::new(),
        reading: HashMap::new(),
    };
    let mut events = Vec::new();
    loop {
        reactor.run_event_loop_turn(None, &mut events).map_err(failed)?;
        for event in events.drain(..) {
            server.handle(&mut reactor, event)?;
        }
    }
}

fn open(path: &Path) -> Result<DeviceFile, BenchError> {
    let mut tries = 0;
    loop {
        match DeviceFile::open(path, OpenMode::Existing) {
            Err(FileError::Locked { .. }) if tries < LOCK_TRIES => {
                tries += 1;
                std::thread::sleep(LOCK_PAUSE);
            }
            other => return other.map_err(failed),
        }
    }
}

struct Server {
    file: FileId,
    file_bytes: u64,
    checksums: bool,
    next: u64,
    /// Requests that wait for a buffer.
    waiting: VecDeque<(ConnId, Request)>,
    /// Reads in flight.
    reading: HashMap<u64, (ConnId, Request)>,
}

impl Server {
    fn handle(&mut self, reactor: &mut Reactor, event: Event) -> Result<(), BenchError> {
        match event {
            Event::Accepted { conn, .. } => {
                receive(reactor, conn, Buf::unpooled(RECEIVE_BYTES), 0);
            }
            // The token says how many bytes are already in the buffer.
            Event::Received { conn, token, buf, result, .. } => match result {
                Ok(n) => self.received(reactor, conn, buf, token.0 as usize + n),
                Err(_) => reactor.close(conn),
            },
            Event::Read { token, buf, range, result, .. } => {
                let Some((conn, request)) = self.reading.remove(&token.0) else { return Ok(()) };
                if result.map_err(failed)? != request.bytes {
                    return Err(failed("a short read"));
                }
                let head = request.head(&buf[range.clone()], self.checksums);
                let message = vec![IoSegment::Bytes(head), IoSegment::Buf(buf, range)];
                // `send` refuses if the connection is closed. Then no client waits for the reply.
                let _ = reactor.send(conn, CompletionToken(0), message);
            }
            Event::Sent { segments, .. } => {
                drop(segments);
                self.admit(reactor)?;
            }
            Event::Closed { conn, .. } => self.waiting.retain(|(c, _)| *c != conn),
            _ => {}
        }
        Ok(())
    }

    fn received(&mut self, reactor: &mut Reactor, conn: ConnId, mut buf: Buf, have: usize) {
        let took = requests(&buf[..have], self.file_bytes, |request| {
            self.waiting.push_back((conn, request));
        });
        let Ok(took) = took else { return reactor.close(conn) };
        buf.copy_within(took..have, 0);
        receive(reactor, conn, buf, have - took);
        if self.admit(reactor).is_err() {
            reactor.close(conn);
        }
    }

    fn admit(&mut self, reactor: &mut Reactor) -> Result<(), BenchError> {
        while let Some(&(conn, request)) = self.waiting.front() {
            let class = if request.bytes <= BLOCK {
                BufferSizeClass::Block4K
            } else {
                BufferSizeClass::Mid1M
            };
            let Some(buf) = reactor.arena().alloc(class, BufferPool::Clients) else {
                return Ok(());
            };
            self.next += 1;
            let token = CompletionToken(self.next);
            reactor
                .read(self.file, token, buf, 0..request.bytes, request.offset)
                .map_err(|r| failed(r.reason))?;
            self.reading.insert(self.next, (conn, request));
            self.waiting.pop_front();
        }
        Ok(())
    }
}

fn receive(reactor: &mut Reactor, conn: ConnId, buf: Buf, have: usize) {
    let len = buf.len();
    // `recv_available_bytes` refuses if the connection is closed.
    let _ = reactor.recv_available_bytes(conn, CompletionToken(have as u64), buf, have..len);
}
