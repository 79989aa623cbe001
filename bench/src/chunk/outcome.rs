//! Results of `ebb bench chunk`: rows, ratios, limits.
//!
//! A ratio is the median of all runs' ratios. Both results of a ratio are from the same run.

use super::{Job, Operation, Turn};
use crate::baseline::Sample;
use crate::report::{self, Bar, Limit, Report, Row, ToReport, median};
use serde::Serialize;
use std::collections::HashSet;

/// The results of one row: medians of all runs.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Record {
    /// "ours", "fio" or "iperf3"
    pub tool: &'static str,
    /// "read", "write", "write+fsync", or "stream" for `iperf3`
    pub operation: &'static str,
    /// When `fio` syncs its writes: "none", "each" (O_DSYNC) or "batch" (fdatasync).
    pub sync: Option<&'static str>,
    /// Bytes of a request.
    pub size_bytes: u64,
    /// Requests in flight.
    pub depth: u32,
    /// Number of server cores that got requests; 0 for other tools.
    pub server_cores: u32,
    /// Requests per second.
    pub iops: f64,
    /// 10^6 bytes per second.
    pub mb_per_s: f64,
    /// Median latency, µs.
    pub p50_us: f64,
    /// 99th percentile, µs. This and the following fields are 0 if they weren't measured.
    pub p99_us: f64,
    /// 99.9th percentile, µs.
    pub p999_us: f64,
    /// CPU seconds per 10^9 bytes, of all processes of this program on this machine.
    pub cpu_s_per_gb: f64,
    /// Writes that shared a sync: a batch of our journal, or an fdatasync of `fio`.
    pub writes_per_sync: f64,
    /// Journal batches; only for our rows.
    pub journal: Option<JournalBatches>,
    /// MB/s of each run.
    pub mb_per_s_runs: Vec<f64>,
}

/// Journal batches of the measured cores: medians of all runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct JournalBatches {
    /// Requests in one batch.
    pub requests_per_batch: f64,
    /// Mutations in one batch, of all kinds.
    pub mutations_per_batch: f64,
    /// Batches per run.
    pub batches: f64,
}

/// The baseline of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Against {
    /// The same reads by `fio`.
    Fio,
    /// The same reads by `fio`, or a stream of `iperf3`: whichever is slower.
    SmallerOfFioAndIperf3,
    /// The same writes by `fio`, with one fdatasync for as many as are in our batches.
    FioBatched,
    /// A single write and fdatasync at a time by `fio`, multiplied by the writes in our batches.
    FioSingleTimesGroup,
    /// A stream of `iperf3`.
    Iperf3,
    /// GETs of the same size from a Redis server.
    Redis,
    /// The 99th percentile of these GETs. A smaller ratio is better.
    RedisP99,
}

/// A comparison of one row with a baseline.
#[derive(Clone, Debug, Serialize)]
pub struct Verdict {
    /// "read", "write" or "write+fsync"
    pub operation: &'static str,
    /// Bytes of a request.
    pub size_bytes: u64,
    /// Requests in flight.
    pub depth: u32,
    /// The baseline.
    pub against: Against,
    /// Our value, as a median.
    pub ours: f64,
    /// The baseline's value, as a median. It may be scaled.
    pub theirs: f64,
    /// Unit of the two results: "MB/s" or "requests/s".
    pub unit: &'static str,
    /// Writes per batch of our journal, as a median.
    pub group: Option<f64>,
    /// Median of all runs' ratios, ours / theirs.
    pub ratio: f64,
    /// The ratio of each run.
    pub ratio_runs: Vec<f64>,
    /// The limit of the ratio, if there is one.
    pub bar: Option<Bar>,
}

/// The result of a measurement.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Outcome {
    /// Number of runs.
    pub runs: u32,
    /// All rows.
    pub rows: Vec<Record>,
    /// All comparisons.
    pub verdicts: Vec<Verdict>,
    /// Notes for the reader.
    pub notes: Vec<String>,
}

/// The baselines of one turn of ours.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FioTurns {
    /// The same requests, without sync.
    pub(crate) plain: Sample,
    /// Each write synced alone.
    pub(crate) each: Option<Sample>,
    /// One fdatasync for as many writes as are in our batches.
    pub(crate) batched: Option<Sample>,
    /// A single write and fdatasync at a time.
    pub(crate) single: Option<Sample>,
    /// GETs from a Redis server, for reads from memory.
    pub(crate) redis: Option<Sample>,
}

/// All runs of one row.
#[derive(Debug)]
pub(crate) struct Measured {
    pub(crate) job: Job,
    pub(crate) server_cores: u32,
    pub(crate) ours: Vec<Turn>,
    /// One entry for each run, or none.
    pub(crate) fio: Vec<FioTurns>,
}

/// Limits apply only to rows with at least this many requests in flight. With fewer, a core waits
/// for the network and the client, and each batch has only one write.
pub(super) const JUDGED_DEPTH: u32 = 16;

/// This depth means 8 connections to Redis with 4 requests in flight each.
const REDIS_DEPTH: u32 = 32;

/// Limits apply to requests of this size, and to those of one block.
pub(crate) const LARGE_BYTES: u64 = 1 << 20;
const BLOCK_BYTES: u64 = 4096;

/// The promised limits of one core, compared with the machine.
fn limit(job: Job, against: Against) -> Option<Limit> {
    if job.depth < JUDGED_DEPTH {
        return None;
    }
    match (job.operation, job.size, against) {
        (Operation::Read, LARGE_BYTES, Against::SmallerOfFioAndIperf3) => {
            Some(Limit::at_least(0.85))
        }
        (Operation::Read, BLOCK_BYTES, Against::Fio) => Some(Limit::at_least(0.6)),
        (Operation::ReadDram, LARGE_BYTES, Against::Iperf3) => Some(Limit::at_least(0.85)),
        (Operation::ReadDram, BLOCK_BYTES, Against::Redis) if job.depth == REDIS_DEPTH => {
            Some(Limit::at_least(1.0))
        }
        (Operation::ReadDram, BLOCK_BYTES, Against::RedisP99) if job.depth == REDIS_DEPTH => {
            Some(Limit::at_most(1.0))
        }
        (Operation::Write, BLOCK_BYTES, Against::FioSingleTimesGroup) => Some(Limit::at_least(0.5)),
        _ => None,
    }
}

impl Measured {
    pub(crate) fn new(job: Job) -> Self {
        Self { job, server_cores: 0, ours: Vec::new(), fio: Vec::new() }
    }

    fn our_row(&self) -> Record {
        let of = |f: fn(&Turn) -> f64| median(&self.ours.iter().map(f).collect::<Vec<_>>());
        let group = |t: &Turn| t.group.unwrap_or_default();
        let journal = self.ours.iter().any(|t| t.group.is_some()).then(|| {
            let of =
                |f: &dyn Fn(&Turn) -> f64| median(&self.ours.iter().map(f).collect::<Vec<_>>());
            JournalBatches {
                requests_per_batch: of(&|t| group(t).requests_per_batch()),
                mutations_per_batch: of(&|t| group(t).mutations_per_batch()),
                batches: of(&|t| group(t).batches as f64),
            }
        });
        let samples: Vec<Sample> = self.ours.iter().map(|t| t.sample).collect();
        Record {
            server_cores: self.server_cores,
            cpu_s_per_gb: of(|t| t.cpu_s_per_gb),
            journal,
            ..row("ours", self.job.operation.name(), self.job.size, self.job.depth, &samples)
        }
    }

    /// The baseline rows that belong to our row, except those that `reported` has already.
    fn fio_rows(&self, reported: &mut HashSet<(&'static str, u64, u32)>) -> Vec<Record> {
        let Job { operation, size, depth } = self.job;
        let mut rows = Vec::new();
        let mut add =
            |sync: Option<&'static str>, depth: u32, of: &dyn Fn(&FioTurns) -> Option<Sample>| {
                let samples: Vec<Sample> = self.fio.iter().filter_map(of).collect();
                let name = if operation.reads() { "read" } else { "write" };
                if !samples.is_empty() {
                    rows.push(Record { sync, ..row("fio", name, size, depth, &samples) });
                }
            };
        if operation == Operation::Read {
            add(None, depth, &|f| Some(f.plain));
            return rows;
        }
        if operation == Operation::ReadDram {
            let samples: Vec<Sample> = self.fio.iter().filter_map(|f| f.redis).collect();
            if !samples.is_empty() {
                rows.push(row("redis", "GET", size, depth, &samples));
            }
            return rows;
        }
        if reported.insert(("none", size, depth)) {
            add(Some("none"), depth, &|f| Some(f.plain));
            add(Some("each"), depth, &|f| f.each);
        }
        // At depth 1 the batched job is the same as the single one.
        if depth > 1 {
            add(Some("batch"), depth, &|f| f.batched);
        }
        if reported.insert(("single", size, 1)) {
            add(Some("batch"), 1, &|f| f.single);
        }
        rows
    }

    fn verdicts(&self, iperf3: &[Sample]) -> Vec<Verdict> {
        let runs = || self.ours.iter().zip(&self.fio);
        let mut all = Vec::new();
        let mut add = |against, unit, pairs: Vec<(f64, f64)>| {
            all.extend(verdict(self, against, unit, &pairs));
        };
        match self.job.operation {
            Operation::Read => {
                // Large reads can't be faster than the network.
                if self.job.size >= LARGE_BYTES && !iperf3.is_empty() {
                    let least = |f: &FioTurns, net: &Sample| f.plain.mb_per_s.min(net.mb_per_s);
                    let pairs = runs().zip(iperf3);
                    let pairs = pairs.map(|((o, f), net)| (o.sample.mb_per_s, least(f, net)));
                    add(Against::SmallerOfFioAndIperf3, "MB/s", pairs.collect());
                } else {
                    let pairs = runs().map(|(o, f)| (o.sample.iops, f.plain.iops));
                    add(Against::Fio, "requests/s", pairs.collect());
                }
            }
            Operation::ReadDram if self.job.size >= LARGE_BYTES => {
                let pairs = self.ours.iter().zip(iperf3);
                let pairs = pairs.map(|(o, net)| (o.sample.mb_per_s, net.mb_per_s));
                add(Against::Iperf3, "MB/s", pairs.collect());
            }
            Operation::ReadDram => {
                let of = |what: fn(&Sample) -> f64| {
                    runs().filter_map(|(o, f)| Some((what(&o.sample), what(&f.redis?)))).collect()
                };
                add(Against::Redis, "requests/s", of(|s| s.iops));
                add(Against::RedisP99, "µs", of(|s| s.p99_us));
            }
            Operation::Write | Operation::WriteFsync => {
                let pairs =
                    runs().filter_map(|(o, f)| Some((o.sample.mb_per_s, f.batched?.mb_per_s)));
                add(Against::FioBatched, "MB/s", pairs.collect());
                if self.job.depth == 1 {
                    return all;
                }
                let pairs = runs().filter_map(|(o, f)| {
                    Some((o.sample.iops, scaled(f.single?.iops, o.group?.requests_per_batch())))
                });
                add(Against::FioSingleTimesGroup, "requests/s", pairs.collect());
            }
        }
        all
    }
}

/// The requests per second of a journal that syncs as often as `fio`, with `group` writes per
/// batch.
fn scaled(syncs_per_s: f64, group: f64) -> f64 {
    syncs_per_s * group
}

fn verdict(
    measured: &Measured,
    against: Against,
    unit: &'static str,
    pairs: &[(f64, f64)],
) -> Option<Verdict> {
    let job = measured.job;
    let ratio_runs: Vec<f64> = pairs
        .iter()
        .filter(|(_, theirs)| *theirs > 0.0)
        .map(|(ours, theirs)| ours / theirs)
        .collect();
    if ratio_runs.is_empty() {
        return None;
    }
    let ratio = median(&ratio_runs);
    let groups: Vec<f64> =
        measured.ours.iter().filter_map(|t| Some(t.group?.requests_per_batch())).collect();
    Some(Verdict {
        operation: job.operation.name(),
        size_bytes: job.size,
        depth: job.depth,
        against,
        ours: median(&pairs.iter().map(|p| p.0).collect::<Vec<_>>()),
        theirs: median(&pairs.iter().map(|p| p.1).collect::<Vec<_>>()),
        unit,
        group: (!groups.is_empty()).then(|| median(&groups)),
        ratio,
        ratio_runs,
        bar: limit(job, against).map(|l| l.judge(ratio)),
    })
}

impl Outcome {
    /// Adds the rows and comparisons of all measurements.
    pub(crate) fn add(&mut self, measured: &[Measured], iperf3: &[Sample]) {
        let mut reported = HashSet::new();
        for m in measured {
            self.rows.push(m.our_row());
            self.rows.extend(m.fio_rows(&mut reported));
            self.verdicts.extend(m.verdicts(iperf3));
        }
        if !iperf3.is_empty() {
            self.rows.push(row("iperf3", "stream", 0, 1, iperf3));
        }
    }
}

fn row(
    tool: &'static str,
    operation: &'static str,
    size_bytes: u64,
    depth: u32,
    samples: &[Sample],
) -> Record {
    let of = |f: fn(&Sample) -> f64| median(&samples.iter().map(f).collect::<Vec<_>>());
    Record {
        tool,
        operation,
        size_bytes,
        depth,
        iops: of(|s| s.iops),
        mb_per_s: of(|s| s.mb_per_s),
        p50_us: of(|s| s.p50_us),
        p99_us: of(|s| s.p99_us),
        p999_us: of(|s| s.p999_us),
        writes_per_sync: of(|s| s.writes_per_sync),
        mb_per_s_runs: samples.iter().map(|s| s.mb_per_s).collect(),
        ..Record::default()
    }
}

impl ToReport for Outcome {
    fn to_report(&self) -> Report {
        let rows = self.rows.iter().map(Record::to_row);
        let rows = rows.chain(self.verdicts.iter().map(Verdict::to_row)).collect();
        Report { title: None, rows, notes: self.notes.clone() }
    }
}

impl Record {
    fn to_row(&self) -> Row {
        let sync = match self.sync {
            Some("none") => ", no sync",
            Some("each") => ", O_DSYNC",
            Some(_) => ", fdatasync",
            None => "",
        };
        Row::default()
            .text("operation", format!("{} {}{sync}", self.tool, self.operation))
            .count("bytes", self.size_bytes)
            .count("depth", self.depth)
            .count("cores", self.server_cores)
            .number("IOPS", report::measured(self.iops))
            .number("MB/s", self.mb_per_s)
            .number("p50 µs", report::measured(self.p50_us))
            .number("p99 µs", report::measured(self.p99_us))
            .number("p99.9 µs", report::measured(self.p999_us))
            .number("CPU s/GB", report::measured(self.cpu_s_per_gb))
            .number("writes/sync", report::measured(self.writes_per_sync))
            .runs("MB/s of each run", &self.mb_per_s_runs)
    }
}

impl Verdict {
    fn to_row(&self) -> Row {
        let baseline = match self.against {
            Against::Fio => "fio",
            Against::SmallerOfFioAndIperf3 => "the smaller of fio and iperf3",
            Against::Iperf3 => "iperf3",
            Against::Redis => "Redis",
            Against::RedisP99 => "Redis' 99th percentile",
            Against::FioBatched => "fio, one fdatasync per batch",
            Against::FioSingleTimesGroup => "fio's single fdatasyncs × writes/batch",
        };
        Row::default()
            .text("operation", self.operation)
            .count("bytes", self.size_bytes)
            .count("depth", self.depth)
            .text("baseline", baseline)
            .text("unit", self.unit)
            .number("ours", self.ours)
            .number("theirs", self.theirs)
            .number("ratio", self.ratio)
            .number("writes/batch", self.group)
            .limit("limit", self.bar.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::Group;

    fn sample(iops: f64) -> Sample {
        Sample { iops, mb_per_s: iops * 4096.0 / 1e6, ..Sample::default() }
    }

    fn ours(iops: f64, batches: u64, requests: u64) -> Turn {
        let group = Some(Group { batches, mutations: requests + 1, requests });
        Turn { sample: sample(iops), group, ..Turn::default() }
    }

    fn measured(operation: Operation, size: u64, ours: Vec<Turn>, fio: Vec<FioTurns>) -> Measured {
        let job = Job { operation, size, depth: 16 };
        Measured { ours, fio, server_cores: 1, ..Measured::new(job) }
    }

    #[test]
    fn small_writes_are_judged_by_batches_against_fdatasyncs() {
        let fio = |single| FioTurns {
            plain: sample(60_000.0),
            each: Some(sample(30_000.0)),
            batched: Some(sample(40_000.0)),
            single: Some(sample(single)),
            redis: None,
        };
        // Each run has its own group and its own `fio`: 4,000, 1,500 and 3,000 batches/s, compared
        // with 5,000, 5,000 and 10,000.
        let turns =
            vec![ours(20_000.0, 100, 500), ours(9_000.0, 100, 600), ours(12_000.0, 100, 400)];
        let m = measured(
            Operation::Write,
            4096,
            turns,
            vec![fio(5_000.0), fio(5_000.0), fio(10_000.0)],
        );
        let mut outcome = Outcome::default();
        outcome.add(&[m], &[]);
        let [batched, scaled] = &outcome.verdicts[..] else { panic!("{:?}", outcome.verdicts) };
        assert_eq!(batched.against, Against::FioBatched);
        assert_eq!((batched.ratio, &batched.bar), (0.3, &None));
        assert_eq!(scaled.against, Against::FioSingleTimesGroup);
        assert_eq!(scaled.ratio_runs, [0.8, 0.3, 0.3]);
        assert_eq!((scaled.ratio, scaled.group), (0.3, Some(5.0)));
        assert!(scaled.bar.as_ref().is_some_and(|b| !b.met && b.limit == 0.5));
        let text = outcome.to_report().to_string();
        assert!(text.contains("5.00  bar ≥ 0.50: MISSED"), "{text}");
        let json = serde_json::to_value(&outcome).expect("plain data");
        assert_eq!(json["rows"][0]["journal"]["requests_per_batch"], 5.0);
        assert_eq!(json["verdicts"][1]["against"], "fio_single_times_group");
    }

    #[test]
    fn a_read_is_judged_by_the_smaller_side_of_the_same_run() {
        let fio = |iops| FioTurns { plain: sample(iops), ..FioTurns::default() };
        let turn = |iops| Turn { sample: sample(iops), ..Turn::default() };
        let m = measured(
            Operation::Read,
            1 << 20,
            vec![turn(90.0), turn(90.0)],
            vec![fio(100.0), fio(300.0)],
        );
        let mut outcome = Outcome::default();
        outcome.add(&[m], &[sample(200.0), sample(150.0)]);
        let [smaller] = &outcome.verdicts[..] else { panic!("{:?}", outcome.verdicts) };
        assert_eq!(smaller.against, Against::SmallerOfFioAndIperf3);
        assert!(smaller.bar.as_ref().is_some_and(|b| !b.met && b.limit == 0.85));
        assert!((smaller.ratio - 0.75).abs() < 1e-9, "0.9 and 0.6: {smaller:?}");
        assert_eq!(smaller.group, None);
    }

    #[test]
    fn reads_from_memory_are_held_to_redis_or_the_network() {
        let turn =
            |iops, p99_us| Turn { sample: Sample { p99_us, ..sample(iops) }, ..Turn::default() };
        let redis = Some(Sample { p99_us: 200.0, ..sample(100.0) });
        let fio = vec![FioTurns { redis, ..FioTurns::default() }];
        let job = Job { operation: Operation::ReadDram, size: 4096, depth: REDIS_DEPTH };
        let small = Measured { ours: vec![turn(120.0, 300.0)], fio, ..Measured::new(job) };
        let job = Job { size: LARGE_BYTES, ..job };
        let large = Measured { ours: vec![turn(90.0, 1.0)], ..Measured::new(job) };
        let mut outcome = Outcome::default();
        outcome.add(&[small, large], &[sample(100.0)]);
        let told: Vec<_> = outcome
            .verdicts
            .iter()
            .map(|v| (v.against, v.ratio, v.bar.as_ref().is_some_and(|b| b.met)))
            .collect();
        assert_eq!(
            told,
            [
                (Against::Redis, 1.2, true),
                (Against::RedisP99, 1.5, false),
                (Against::Iperf3, 0.9, true)
            ]
        );
    }

    #[test]
    fn each_fio_run_has_one_row_and_without_fio_there_is_no_ratio() {
        let fio = FioTurns {
            each: Some(sample(2.0)),
            batched: Some(sample(3.0)),
            single: Some(sample(4.0)),
            plain: sample(1.0),
            redis: None,
        };
        let both = [Operation::Write, Operation::WriteFsync]
            .map(|op| measured(op, 4096, vec![ours(10.0, 1, 1)], vec![fio]));
        let mut outcome = Outcome::default();
        outcome.add(&both, &[]);
        let syncs: Vec<_> = outcome.rows.iter().map(|r| (r.tool, r.sync, r.depth)).collect();
        let batch = ("fio", Some("batch"), 16);
        let single = ("fio", Some("batch"), 1);
        let plain = [("fio", Some("none"), 16), ("fio", Some("each"), 16)];
        let mine = ("ours", None, 16);
        assert_eq!(syncs, [mine, plain[0], plain[1], batch, single, mine, batch]);
        let alone = measured(Operation::Write, 4096, vec![ours(10.0, 1, 1)], Vec::new());
        let mut outcome = Outcome::default();
        outcome.add(&[alone], &[]);
        assert!(outcome.verdicts.is_empty() && outcome.rows.len() == 1);
    }

    #[test]
    fn one_request_at_a_time_is_compared_and_not_judged() {
        let fio = FioTurns {
            batched: Some(sample(4.0)),
            single: Some(sample(4.0)),
            ..FioTurns::default()
        };
        let mut m = measured(Operation::Write, 4096, vec![ours(1.0, 1, 1)], vec![fio]);
        m.job.depth = 1;
        let mut outcome = Outcome::default();
        outcome.add(&[m], &[]);
        let [only] = &outcome.verdicts[..] else { panic!("{:?}", outcome.verdicts) };
        assert_eq!((only.against, only.ratio, &only.bar), (Against::FioBatched, 0.25, &None));
        let syncs: Vec<_> = outcome.rows.iter().filter(|r| r.sync == Some("batch")).collect();
        assert_eq!(syncs.len(), 1, "a batch of one is a single write");
    }
}
