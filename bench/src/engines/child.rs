//! A minimal server's process: its start, its port, its CPU time and memory (from /proc), its end.
//!
//! Each engine gets a new process in each turn, so that its memory is measured alone, and no idle
//! server interferes. The process ends when its standard input closes, so it never outlives the
//! measurement.

use super::job::Request;
use super::load::Target;
use super::{Engine, pin, ring};
use crate::BenchError;
use ebb_dataplane_protocol::data::DataRequestContext;
use ebb_dataplane_protocol::{CHUNK_BYTES, ChunkIndex, Header, Opcode};
use nix::unistd::Pid;
use std::io::{BufRead, BufReader, Read};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// Limit of the error output that is shown: enough for a panic with its reason.
const STDERR_BYTES_MAX: u64 = 4096;

/// The arguments of a minimal server.
#[derive(Clone, Debug)]
pub struct ServerArgs {
    /// The engine.
    pub engine: Engine,
    /// The file to serve.
    pub file: PathBuf,
    /// The CPU of the server's only thread.
    pub cpu: usize,
    /// Compute a checksum per block, as our data node does.
    pub checksums: bool,
}

/// The settings of a minimal server.
#[derive(Clone, Debug)]
pub(crate) struct Service {
    pub(crate) file: PathBuf,
    pub(crate) checksums: bool,
}

/// Runs a minimal server on the calling thread, until standard input closes. It prints its port as
/// the only line on standard output.
pub fn serve(args: &ServerArgs) -> Result<(), BenchError> {
    std::thread::spawn(|| {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        std::process::exit(0);
    });
    pin(Pid::from_raw(0), args.cpu)
        .map_err(|e| BenchError::Plan(format!("cannot run on CPU {}: {e}", args.cpu)))?;
    let service = Service { file: args.file.clone(), checksums: args.checksums };
    serve_on(args.engine, &service, |port| println!("{port}"))
}

/// Serves without end. `ready` gets the port.
pub(crate) fn serve_on(
    engine: Engine,
    service: &Service,
    ready: impl FnOnce(u16),
) -> Result<(), BenchError> {
    match engine {
        Engine::Ring => ring::serve(service, ready),
        #[cfg(feature = "engines")]
        Engine::TokioUring => super::tokio_uring::serve(service, ready),
        #[cfg(feature = "engines")]
        Engine::Glommio => super::glommio::serve(service, ready),
        #[cfg(not(feature = "engines"))]
        _ => super::available(),
    }
}

/// A running minimal server. It is killed when this value is dropped.
pub(crate) struct Child {
    process: std::process::Child,
    pub(crate) port: u16,
}

impl Child {
    /// Starts the server and waits for its port.
    pub(crate) fn start(engine: Engine, mut command: Command) -> Result<Self, BenchError> {
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(BenchError::program(engine.name(), "start"))?;
        let mut line = String::new();
        if let Some(out) = process.stdout.take() {
            let _ = BufReader::new(out).read_line(&mut line);
        }
        if let Ok(port) = line.trim().parse() {
            return Ok(Self { process, port });
        }
        let server = Self { process, port: 0 };
        Err(server.explain(engine, "it did not start"))
    }

    /// Ends the server. Returns an error with `what` and the server's error output.
    pub(crate) fn explain(mut self, engine: Engine, what: impl std::fmt::Display) -> BenchError {
        // The server ends when its standard input closes.
        drop(self.process.stdin.take());
        let status = self.process.wait().map_or_else(|e| e.to_string(), |s| s.to_string());
        let mut said = String::new();
        if let Some(err) = self.process.stderr.take() {
            let _ = err.take(STDERR_BYTES_MAX).read_to_string(&mut said);
        }
        let why = format!("{what}; it ended with {status} and printed {:?}", said.trim());
        BenchError::Program { program: engine.name(), why }
    }

    pub(crate) fn pid(&self) -> i32 {
        self.process.id() as i32
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// CPU time and memory of a process.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    /// CPU seconds of all threads, with the kernel's work for them.
    pub(crate) cpu_s: f64,
    /// Peak of the resident memory.
    pub(crate) peak_bytes: u64,
}

impl Usage {
    /// Reads a process's usage so far; zeros if it has ended.
    pub(crate) fn of(pid: i32) -> Self {
        const TICKS_PER_SECOND: f64 = 100.0; // USER_HZ is 100 on every Linux architecture we build for.
        let read =
            |file: &str| std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
        let stat = read("stat");
        let ticks: u64 = stat.rfind(')').and_then(|i| stat.get(i + 2..)).map_or(0, |rest| {
            let fields: Vec<&str> = rest.split(' ').collect();
            [11, 12].iter().filter_map(|i| fields.get(*i)?.parse::<u64>().ok()).sum()
        });
        let peak_bytes = peak_bytes(&read("status")).unwrap_or(0);
        Self { cpu_s: ticks as f64 / TICKS_PER_SECOND, peak_bytes }
    }

    /// The CPU time since `before`. The peak stays as it is.
    pub(crate) fn since(self, before: &Self) -> Self {
        Self { cpu_s: self.cpu_s - before.cpu_s, ..self }
    }
}

/// The peak of resident memory, from the text of `/proc/PID/status`.
fn peak_bytes(status: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? * 1024)
}

/// Resets the peak of a process's memory (proc(5), clear_refs). If that isn't allowed, the peak is
/// that since its start.
pub(crate) fn reset_peak(pid: i32) {
    let _ = std::fs::write(format!("/proc/{pid}/clear_refs"), "5");
}

/// A minimal server, as a target of the load generator.
pub(crate) struct Minimal {
    pub(crate) port: u16,
    pub(crate) checksums: bool,
}

impl Target for Minimal {
    fn connect(&self, _lane: u32) -> Result<TcpStream, BenchError> {
        TcpStream::connect(("127.0.0.1", self.port))
            .map_err(BenchError::program("the server", "connect to"))
    }
    fn ask(&self, at: u64, bytes: u32) -> (Header, DataRequestContext) {
        let header = Header {
            chunk: ChunkIndex::of_offset(at),
            offset_in_chunk: (at % u64::from(CHUNK_BYTES)) as u32,
            length_in_chunk: bytes,
            ..Header::request(Opcode::Read, 0)
        };
        (header, DataRequestContext::default())
    }
    fn checksums(&self) -> bool {
        self.checksums
    }
}

/// Writes a reply's head directly before its payload at `at`. Returns the range of both, so that
/// they are sent in one piece, without a copy of the payload.
#[cfg_attr(not(feature = "engines"), allow(dead_code))]
pub(crate) fn put_head(
    buf: &mut [u8],
    at: usize,
    request: &Request,
    checksums: bool,
) -> std::ops::Range<usize> {
    let end = at + request.bytes;
    let head = request.head(&buf[at..end], checksums);
    let start = at - head.len();
    buf[start..at].copy_from_slice(&head);
    start..end
}
