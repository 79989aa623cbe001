//! Results of `ebb bench engines`: rows, ratios, notes, and the table.

use super::{Contender, Job, Turn};
use crate::report::{Report, Row, ToReport, median};
use serde::Serialize;

/// The results of one server with one kind of request: medians of all runs.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Record {
    /// "ours", or the engine of a minimal server.
    pub engine: &'static str,
    /// Whether the server computes a CRC-32C per block.
    pub checksums: bool,
    /// Bytes of a request.
    pub size_bytes: u32,
    /// Requests in flight.
    pub depth: u32,
    /// Requests per second.
    pub iops: f64,
    /// 10^6 bytes per second.
    pub mb_per_s: f64,
    /// Median latency, µs.
    pub p50_us: f64,
    /// 99th percentile, µs.
    pub p99_us: f64,
    /// CPU seconds of the server's process per 10^9 bytes.
    pub cpu_s_per_gb: f64,
    /// CPU of the server's process per request, µs.
    pub cpu_us_per_request: f64,
    /// CPU seconds per second of the server's process. Near one, its CPU is the limit.
    pub server_busy: f64,
    /// CPU seconds per second of the load generator. Near one, the server could do more.
    pub client_busy: f64,
    /// Peak resident memory of the server's process, in 2^20 bytes.
    pub peak_mib: f64,
    /// Requests per second of each run.
    pub iops_runs: Vec<f64>,
}

/// Our results compared with those of another server.
#[derive(Clone, Debug, Serialize)]
pub struct Ratio {
    /// The other engine.
    pub engine: &'static str,
    /// Whether the other server computes checksums, as ours does.
    pub checksums: bool,
    /// Bytes of a request.
    pub size_bytes: u32,
    /// Requests in flight.
    pub depth: u32,
    /// Median of all runs' ratios of requests per second, ours / theirs.
    pub throughput: f64,
    /// Median of all runs' ratios of CPU time per byte. Below one, ours uses less.
    pub cpu: f64,
}

/// The result of a measurement.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Outcome {
    /// Number of runs.
    pub runs: u32,
    /// All rows.
    pub rows: Vec<Record>,
    /// Ours compared with each other row.
    pub ratios: Vec<Ratio>,
    /// Notes for the reader.
    pub notes: Vec<String>,
}

/// Notes that apply to every run.
pub(super) fn notes(server_cpu: usize, client_cpu: usize) -> Vec<String> {
    let mut notes = vec![
        "ours is a core of the running cluster as it is: it checks lease, epoch, grant and layout, finds \
         the blocks in its index, and compares their checksums with it; the others find the bytes at \
         their offset in a file and compute the same checksums, unless the row says otherwise"
            .to_owned(),
        "busy: CPU seconds per second, of the server's process and of the load generator; memory of ours \
         is a whole node with its arena and its index"
            .to_owned(),
        "no rows of durable writes: ours journals and never overwrites in place, and a server that \
         overwrites and syncs does another job"
            .to_owned(),
    ];
    if server_cpu == client_cpu {
        notes.push("server and load generator share one CPU: only the ratios are useful".into());
    } else {
        notes.push(format!(
            "servers ran on CPU {server_cpu}, the load generator on CPU {client_cpu}"
        ));
    }
    notes
}

fn cpu_s_per_gb(turn: &Turn) -> f64 {
    turn.usage.cpu_s / (turn.sample.bytes / 1e9).max(1e-9)
}

impl Outcome {
    /// Adds the rows and ratios of one kind of request.
    pub(super) fn add(&mut self, job: Job, order: &[Contender], turns: &[(Contender, Turn)]) {
        let of = |c: Contender| -> Vec<&Turn> {
            turns.iter().filter(|(who, _)| *who == c).map(|(_, turn)| turn).collect()
        };
        let ours = of(Contender::Ours);
        for &contender in order {
            let turns = of(contender);
            if turns.is_empty() {
                continue;
            }
            let mid = |f: fn(&Turn) -> f64| median(&turns.iter().map(|t| f(t)).collect::<Vec<_>>());
            self.rows.push(Record {
                engine: contender.name(),
                checksums: contender.checksums(),
                size_bytes: job.size,
                depth: job.depth,
                iops: mid(|t| t.sample.iops),
                mb_per_s: mid(|t| t.sample.mb_per_s),
                p50_us: mid(|t| t.sample.p50_us),
                p99_us: mid(|t| t.sample.p99_us),
                cpu_s_per_gb: mid(cpu_s_per_gb),
                cpu_us_per_request: mid(cpu_s_per_gb) * f64::from(job.size) / 1e3,
                server_busy: mid(|t| t.usage.cpu_s / t.sample.seconds),
                client_busy: mid(|t| t.sample.client_cpu_s / t.sample.seconds),
                peak_mib: mid(|t| t.usage.peak_bytes as f64 / f64::from(1 << 20)),
                iops_runs: turns.iter().map(|t| t.sample.iops).collect(),
            });
            if contender == Contender::Ours {
                continue;
            }
            let ratio = |f: fn(&Turn) -> f64| {
                let each = ours.iter().zip(&turns).map(|(a, b)| f(a) / f(b).max(1e-9));
                median(&each.collect::<Vec<_>>())
            };
            self.ratios.push(Ratio {
                engine: contender.name(),
                checksums: contender.checksums(),
                size_bytes: job.size,
                depth: job.depth,
                throughput: ratio(|t| t.sample.iops),
                cpu: ratio(cpu_s_per_gb),
            });
        }
    }
}

impl ToReport for Outcome {
    fn to_report(&self) -> Report {
        let row = |r: &Record| {
            let same = |x: &&Ratio| {
                (x.engine, x.checksums, x.size_bytes, x.depth)
                    == (r.engine, r.checksums, r.size_bytes, r.depth)
            };
            let ratio = self.ratios.iter().find(same);
            Row::default()
                .text("reads by", r.engine)
                .text("CRC", if r.checksums { "yes" } else { "no" })
                .count("bytes", r.size_bytes)
                .count("depth", r.depth)
                .number("IOPS", r.iops)
                .number("MB/s", r.mb_per_s)
                .number("p50 µs", r.p50_us)
                .number("p99 µs", r.p99_us)
                .number("CPU s/GB", r.cpu_s_per_gb)
                .number("µs/req", r.cpu_us_per_request)
                .number("busy", r.server_busy)
                .number("client", r.client_busy)
                .number("peak MiB", r.peak_mib)
                .number("ours/this", ratio.map(|x| x.throughput))
                .number("CPU ours/this", ratio.map(|x| x.cpu))
                .runs("IOPS of each run", &r.iops_runs)
        };
        let rows = self.rows.iter().map(row).collect();
        Report { title: None, rows, notes: self.notes.clone() }
    }
}
