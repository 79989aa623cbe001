//! The load generator: a fixed number of reads in flight over a few connections, for a fixed time.
//!
//! The load generator has one blocking thread per connection, all on one CPU. It does as little as
//! possible, because the servers are to be compared. It drops the bytes of replies, except for the
//! first few of each connection: before the measurement begins, these are compared with the file's
//! content and with their checksums.

use super::child::Usage;
use super::job::{BLOCK, READ_BYTES_MAX, REQUEST_BYTES, is_content};
use crate::BenchError;
use crate::chunk::Slots;
use crate::measure::histogram;
use ebb_dataplane_protocol::data::{DataRequestContext, decode_checksums};
use ebb_dataplane_protocol::header::{DATA_NODE_BODY_BYTES_MAX, HEADER_BYTES};
use ebb_dataplane_protocol::{Header, ReplyStatus, crc32c};
use hdrhistogram::Histogram;
use nix::unistd::Pid;
use std::io::{BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};

/// Replies of each connection that are checked before the measurement.
const VERIFIED_REPLIES: usize = 4;
/// Timeout of each send and receive.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Size of the receive buffer. Larger payloads are received without it.
const READ_AHEAD_BYTES: usize = 64 << 10;

/// A server to measure.
pub(crate) trait Target: Sync {
    /// Opens a connection that is ready for reads. `lane` is different for each connection of a
    /// turn.
    fn connect(&self, lane: u32) -> Result<TcpStream, BenchError>;
    /// The request for a range of the file, without id, lengths and checksums.
    fn ask(&self, at: u64, bytes: u32) -> (Header, DataRequestContext);
    /// Whether replies have a checksum per block.
    fn checksums(&self) -> bool;
}

/// The load of one turn.
#[derive(Clone)]
pub(crate) struct Load {
    /// Bytes of a request.
    pub(crate) size: u32,
    /// Requests in flight, over all connections.
    pub(crate) depth: u32,
    /// Limit of connections.
    pub(crate) connections: u32,
    /// Length of the turn.
    pub(crate) duration: Duration,
    /// The CPU of the generator's threads.
    pub(crate) cpu: Option<usize>,
    /// The offsets to choose from.
    pub(crate) slots: Arc<Slots>,
}

/// The results of one turn.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample {
    /// Requests per second.
    pub(crate) iops: f64,
    /// 10^6 bytes per second.
    pub(crate) mb_per_s: f64,
    /// Number of bytes.
    pub(crate) bytes: f64,
    /// Median latency, µs.
    pub(crate) p50_us: f64,
    /// 99th percentile, µs.
    pub(crate) p99_us: f64,
    /// CPU seconds of the generator. If they are near `seconds`, the generator was the limit.
    pub(crate) client_cpu_s: f64,
    /// Length of the turn in seconds.
    pub(crate) seconds: f64,
}

fn failed(why: impl std::fmt::Display) -> BenchError {
    BenchError::Program { program: "the server", why: why.to_string() }
}

/// One connection.
struct Lane<'a> {
    target: &'a dyn Target,
    load: &'a Load,
    write: TcpStream,
    read: BufReader<TcpStream>,
    random: u64,
    /// Time and offset of each request in flight. The index is the request's id.
    sent: Vec<(Instant, u64)>,
    payload: Vec<u8>,
}

impl<'a> Lane<'a> {
    fn open(
        target: &'a dyn Target,
        load: &'a Load,
        lane: u32,
        window: u32,
    ) -> Result<Self, BenchError> {
        let write = target.connect(lane)?;
        write.set_nodelay(true).map_err(failed)?;
        write.set_read_timeout(Some(TIMEOUT)).map_err(failed)?;
        write.set_write_timeout(Some(TIMEOUT)).map_err(failed)?;
        let read = BufReader::with_capacity(READ_AHEAD_BYTES, write.try_clone().map_err(failed)?);
        let mut this = Self {
            target,
            load,
            write,
            read,
            random: u64::from(lane) + 1,
            sent: vec![(Instant::now(), 0); window as usize],
            payload: vec![0; READ_BYTES_MAX],
        };
        for _ in 0..VERIFIED_REPLIES {
            this.ask(0)?;
            let (_, crcs) = this.answer()?;
            this.verify(&crcs)?;
        }
        Ok(this)
    }

    /// Sends request `id`, for a random range.
    fn ask(&mut self, id: usize) -> Result<(), BenchError> {
        // xorshift64*: Vigna, "An experimental exploration of Marsaglia's xorshift generators".
        self.random ^= self.random >> 12;
        self.random ^= self.random << 25;
        self.random ^= self.random >> 27;
        let at = self.load.slots.offset(self.random.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 16);
        let (header, context) = self.target.ask(at, self.load.size);
        let body = context.encode();
        let header = Header { request_id: id as u64, ..header }.with_body(&body);
        let mut frame = [0u8; REQUEST_BYTES];
        frame[..HEADER_BYTES].copy_from_slice(&header.encode());
        frame[HEADER_BYTES..].copy_from_slice(&body);
        self.sent[id] = (Instant::now(), at);
        self.write.write_all(&frame).map_err(failed)
    }

    /// Receives a reply, with its bytes in `payload`. Returns its id and its body.
    fn answer(&mut self) -> Result<(usize, Vec<u8>), BenchError> {
        let mut head = [0u8; HEADER_BYTES];
        self.read.read_exact(&mut head).map_err(failed)?;
        let header = Header::decode(&head, DATA_NODE_BODY_BYTES_MAX).map_err(failed)?;
        let mut body = vec![0; header.body_bytes as usize];
        self.read.read_exact(&mut body).map_err(failed)?;
        if header.status != ReplyStatus::Ok {
            let text = String::from_utf8_lossy(&body);
            return Err(failed(format!("it replied {:?} {text}", header.status)));
        }
        let id = header.request_id as usize;
        if id >= self.sent.len() || header.payload_bytes != self.load.size {
            return Err(failed("unexpected reply"));
        }
        let payload = &mut self.payload[..header.payload_bytes as usize];
        self.read.read_exact(payload).map_err(failed)?;
        Ok((id, body))
    }

    /// Checks the last reply to request 0.
    fn verify(&self, body: &[u8]) -> Result<(), BenchError> {
        let payload = &self.payload[..self.load.size as usize];
        let at = self.sent[0].1;
        if !is_content(at, payload) {
            return Err(failed(format!("wrong bytes at {at}")));
        }
        let crcs = decode_checksums(body).unwrap_or_default();
        let blocks = payload.chunks(BLOCK);
        if crcs.len() != blocks.len() || (self.target.checksums() && !blocks.map(crc32c).eq(crcs)) {
            return Err(failed(format!("wrong checksums at {at}")));
        }
        Ok(())
    }

    /// Keeps all requests in flight until the time is over, then receives the remaining replies.
    /// Only replies within the time count.
    fn run(mut self, start: &Barrier) -> Result<Histogram<u64>, BenchError> {
        let mut times = histogram();
        start.wait();
        let end = Instant::now() + self.load.duration;
        for id in 0..self.sent.len() {
            self.ask(id)?;
        }
        let mut owed = self.sent.len();
        while owed > 0 {
            let (id, _) = self.answer()?;
            let now = Instant::now();
            if now < end {
                times.saturating_record((now - self.sent[id].0).as_nanos() as u64);
                self.ask(id)?;
            } else {
                owed -= 1;
            }
        }
        Ok(times)
    }
}

/// Runs the load on a server.
pub(crate) fn run(target: &dyn Target, load: &Load) -> Result<Sample, BenchError> {
    let connections = load.connections.min(load.depth).max(1);
    let mut lanes = Vec::new();
    for lane in 0..connections {
        // The first connections get one request more, if the depth can't be divided evenly.
        let window = load.depth / connections + u32::from(lane < load.depth % connections);
        lanes.push(Lane::open(target, load, lane, window)?);
    }
    let start = Barrier::new(lanes.len());
    let client = Usage::of(std::process::id() as i32);
    let times = std::thread::scope(|scope| {
        let threads: Vec<_> = lanes
            .into_iter()
            .map(|lane| {
                let start = &start;
                scope.spawn(move || {
                    if let Some(cpu) = load.cpu {
                        // If pinning isn't allowed, the results are worse for all servers alike.
                        let _ = super::pin(Pid::from_raw(0), cpu);
                    }
                    lane.run(start)
                })
            })
            .collect();
        let mut all = histogram();
        for thread in threads {
            let part = thread.join().map_err(|_| BenchError::Worker("a client".into()))??;
            all.add(&part).map_err(|e| BenchError::Worker(e.to_string()))?;
        }
        Ok::<_, BenchError>(all)
    })?;
    let seconds = load.duration.as_secs_f64();
    let bytes = times.len() as f64 * f64::from(load.size);
    let us = |q: f64| times.value_at_quantile(q) as f64 / 1000.0;
    Ok(Sample {
        iops: times.len() as f64 / seconds,
        mb_per_s: bytes / seconds / 1e6,
        bytes,
        p50_us: us(0.5),
        p99_us: us(0.99),
        client_cpu_s: Usage::of(std::process::id() as i32).since(&client).cpu_s,
        seconds,
    })
}
