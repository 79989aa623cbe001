//! `ebb bench meta`: creates, stats, listings, renames and unlinks, as mdtest does them.
//!
//! Each client has a session, a connection and a directory of its own. There it makes empty files,
//! reads their attributes, lists them, renames them and removes them. All clients finish a phase
//! before the next one begins. A client has one request in flight. Creates, renames and unlinks are
//! answered when they are committed and applied, so their log entry is on the disks of a majority
//! of the voters. Handles are released as by the client library, many in one request; this is part
//! of the creates' time.
//!
//! Rows named "library" use the client library. It answers creates before the file has a name
//! (docs/change/PROTOCOL.md, R143), so their time ends with an fsync of the directory. Its stats
//! are of names that it knows already, under leases (R52).
//!
//! There are two baselines in the same run. The first is the local file system: as many threads do
//! the same phases with system calls, and then the creates again with an fsync of file and
//! directory each. The second is HSET and HGET of a Redis server that syncs each write, by its own
//! benchmark with as many connections: the least that one operation on a table costs.
//!
//! The path of a run: `known.rs` loads a large namespace, if one is asked for. `clients.rs` runs
//! the phases against the cluster, and `plain.rs` against the local file system. This file computes
//! the medians.

mod clients;
mod known;
mod plain;

use crate::BenchError;
use crate::baseline;
use crate::measure::Sample;
use crate::report::{Bar, Limit, Report, Row, ToReport, measured, median};
use clients::Clients;
pub(crate) use clients::name_in;
use ebb_rpc::CallerIdentity;
use hdrhistogram::Histogram;
use serde::Serialize;
use std::path::PathBuf;
use std::time::Instant;

/// The options of a measurement.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Number of clients.
    pub clients: u32,
    /// Files per client.
    pub files: u32,
    /// Number of runs. Results are their medians.
    pub runs: u32,
    /// Files to load into the cluster before the measurement. Their names stay. The cluster must
    /// have no files. 0: load none.
    pub known: u64,
    /// Entries of one directory that is filled and listed once; 0: none.
    pub entries: u32,
    /// A directory of the local file system for the baselines, which also include Redis.
    pub plain: Option<PathBuf>,
    /// The metadata servers.
    pub addresses: Vec<String>,
    /// The client's role and key.
    pub identity: CallerIdentity,
}

/// The operations on each file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    /// Makes the file.
    Create,
    /// Looks the file up by its name.
    Stat,
    /// Lists the directory. Results count entries.
    Readdir,
    /// Renames the file in its directory.
    Rename,
    /// Removes the file.
    Unlink,
}

impl Operation {
    const ALL: [Self; 5] = [Self::Create, Self::Stat, Self::Readdir, Self::Rename, Self::Unlink];

    const fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Stat => "stat",
            Self::Readdir => "readdir",
            Self::Rename => "rename",
            Self::Unlink => "unlink",
        }
    }
}

/// The system that carries out an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Side {
    /// Requests to our metadata servers.
    Ours,
    /// Our client library, with an fsync of the directory at the end.
    Library,
    /// System calls on the local file system.
    Local,
    /// System calls with an fsync of the file and of the directory each.
    LocalSynced,
    /// HSET and HGET of Redis, each write synced.
    Redis,
}

impl Side {
    const fn name(self) -> &'static str {
        match self {
            Self::Ours => "ours",
            Self::Library => "ours, library",
            Self::Local => "local",
            Self::LocalSynced => "local, synced",
            Self::Redis => "redis, synced",
        }
    }
}

/// An empty histogram for latencies in µs.
pub(crate) fn micros() -> Histogram<u64> {
    let mut h = Histogram::new(3).unwrap_or_else(|_| unreachable!("3 digits are allowed"));
    h.auto(true);
    h
}

/// The results of one phase: medians of all runs.
#[derive(Clone, Debug, Serialize)]
pub struct Record {
    /// The operation.
    pub operation: Operation,
    /// The system that carried it out.
    pub side: Side,
    /// Number of clients.
    pub clients: u32,
    /// Operations per second; for listings entries.
    pub per_s: f64,
    /// Median latency, µs; for listings that of a page. This and the next field are 0 if they
    /// weren't measured.
    pub p50_us: f64,
    /// 99th percentile, µs.
    pub p99_us: f64,
    /// The limit of `per_s`.
    pub bar: Option<Bar>,
    /// The limit of `p50_us`.
    pub p50_bar: Option<Bar>,
    /// `per_s` of each run.
    pub per_s_runs: Vec<f64>,
}

/// The results of loading a large namespace.
#[derive(Clone, Debug, Serialize)]
pub struct Known {
    /// Number of names.
    pub names: u64,
    /// Names per second.
    pub per_s: f64,
}

/// The results of a large directory.
#[derive(Clone, Debug, Serialize)]
pub struct Large {
    /// Number of entries.
    pub entries: u64,
    /// Creates per second, for the first tenth of the entries.
    pub first_per_s: f64,
    /// Creates per second, for the last tenth.
    pub last_per_s: f64,
    /// Seconds for one client to list all entries.
    pub list_s: f64,
    /// The limit of `list_s`.
    pub bar: Option<Bar>,
}

/// The result of a measurement.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Outcome {
    /// Number of runs.
    pub runs: u32,
    /// Number of voters of the metadata plane.
    pub voters: u32,
    /// The namespace that was loaded first.
    pub known: Option<Known>,
    /// All rows.
    pub rows: Vec<Record>,
    /// The large directory.
    pub large: Option<Large>,
    /// Notes for the reader.
    pub notes: Vec<String>,
}

/// The most files in the phases with a single client, which measure latency.
const ALONE_FILES: u32 = 2000;
/// Limit of clients that use the library, because each has several threads.
const LIBRARY_CLIENTS_MAX: u32 = 8;

type Measured = ((Operation, Side, u32), Sample);

/// Runs the plan. `progress` gets a line for each step. Everything that was made is removed
/// afterwards.
pub async fn run(plan: &Plan, progress: impl Fn(&str)) -> Result<Outcome, BenchError> {
    if plan.clients == 0 || plan.files == 0 || plan.runs == 0 {
        return Err(BenchError::Plan("clients, files and runs must be above zero".into()));
    }
    let known = match plan.known {
        0 => None,
        _ => Some(known::load(plan, &progress).await?),
    };
    let many = Clients::open(plan, plan.clients).await?;
    let result = measure(plan, &many, &progress).await;
    let removed = many.close().await;
    let outcome = result?;
    removed?;
    Ok(Outcome { known, ..outcome })
}

async fn measure(
    plan: &Plan,
    many: &Clients,
    progress: &impl Fn(&str),
) -> Result<Outcome, BenchError> {
    let voters = many.voters().await?;
    let mut outcome = Outcome { runs: plan.runs, voters, ..Outcome::default() };
    let redis = match &plan.plain {
        Some(_) => baseline::has_redis(&mut outcome.notes).await,
        None => false,
    };
    let mut all: Vec<Measured> = Vec::new();
    for run in 1..=plan.runs {
        for operation in Operation::ALL {
            progress(&format!("run {run}: {} by {} clients", operation.name(), plan.clients));
            let sample = many.phase(operation, plan.files, plan.clients).await?;
            all.push(((operation, Side::Ours, plan.clients), sample));
        }
        let alone = plan.files.min(ALONE_FILES);
        for operation in Operation::ALL {
            progress(&format!("run {run}: {} by one client", operation.name()));
            let sample = many.phase(operation, alone, 1).await?;
            all.push(((operation, Side::Ours, 1), sample));
        }
        let clients = plan.clients.min(LIBRARY_CLIENTS_MAX);
        progress(&format!(
            "run {run}: create, repeated lookup and unlink by {clients} clients through the library"
        ));
        for (operation, sample) in clients::library(plan, clients).await? {
            all.push(((operation, Side::Library, clients), sample));
        }
        let Some(dir) = &plan.plain else { continue };
        progress(&format!("run {run}: the same in {}", dir.display()));
        for clients in [plan.clients, 1] {
            let files = if clients == 1 { alone } else { plan.files };
            let work = plain::Work { under: dir.clone(), clients, files };
            let done = tokio::task::spawn_blocking(move || plain::run(&work));
            let done = done.await.map_err(|e| BenchError::Worker(e.to_string()))??;
            all.extend(done.into_iter().map(|(o, side, s)| ((o, side, clients), s)));
        }
        if redis {
            progress(&format!("run {run}: redis with appendfsync always"));
            for clients in [plan.clients, 1] {
                let (set, get) = baseline::redis_hash(dir, clients).await?;
                for (operation, s) in [(Operation::Create, set), (Operation::Stat, get)] {
                    let sample = Sample { per_s: s.iops, p50_us: s.p50_us, p99_us: s.p99_us };
                    all.push(((operation, Side::Redis, clients), sample));
                }
            }
        }
    }
    outcome.rows = rows(&all, plan, voters);
    if plan.entries > 0 {
        outcome.large = Some(many.large(plan.entries, progress).await?);
    }
    Ok(outcome)
}

/// The promised limits. They are for many clients.
fn limit(operation: Operation, side: Side, clients: u32, voters: u32) -> Option<Limit> {
    let many = clients >= 16;
    match (operation, side, voters) {
        (Operation::Create, Side::Ours, 1) if many => Some(Limit::at_least(20_000.0)),
        (Operation::Create, Side::Ours, 3) if many => Some(Limit::at_least(8_000.0)),
        (Operation::Stat, Side::Ours, 1) if many => Some(Limit::at_least(100_000.0)),
        _ => None,
    }
}

fn rows(all: &[Measured], plan: &Plan, voters: u32) -> Vec<Record> {
    let mut keys: Vec<_> = all.iter().map(|(key, _)| *key).collect();
    keys.sort_by_key(|(operation, side, clients)| {
        (*operation, std::cmp::Reverse(*clients > 1), *side)
    });
    keys.dedup();
    let row = |(operation, side, clients)| {
        let of: Vec<Sample> =
            all.iter().filter(|(k, _)| *k == (operation, side, clients)).map(|(_, s)| *s).collect();
        let value = |f: fn(&Sample) -> f64| median(&of.iter().map(f).collect::<Vec<_>>());
        let (per_s, p50_us) = (value(|s| s.per_s), value(|s| s.p50_us));
        let alone = (operation, side, clients, voters) == (Operation::Create, Side::Ours, 1, 1);
        Record {
            operation,
            side,
            clients,
            per_s,
            p50_us,
            p99_us: value(|s| s.p99_us),
            bar: limit(operation, side, clients, voters).map(|l| l.judge(per_s)),
            p50_bar: (alone && plan.clients > 1).then(|| Limit::at_most(400.0).judge(p50_us)),
            per_s_runs: of.iter().map(|s| s.per_s).collect(),
        }
    };
    keys.into_iter().map(row).collect()
}

impl ToReport for Outcome {
    fn to_report(&self) -> Report {
        let row = |r: &Record| {
            let same =
                |other: &&Record| (other.operation, other.clients) == (r.operation, r.clients);
            let ours = self.rows.iter().filter(same).find(|other| other.side == Side::Ours);
            let ours = ours.filter(|ours| r.side != Side::Ours && ours.per_s > 0.0);
            Row::default()
                .text("operation", r.operation.name())
                .text("by", r.side.name())
                .count("clients", r.clients)
                .number("/s", r.per_s)
                .number("p50 µs", measured(r.p50_us))
                .number("p99 µs", measured(r.p99_us))
                .number("ours/this", ours.map(|ours| ours.per_s / r.per_s))
                .limit("limit of /s", r.bar.as_ref())
                .limit("limit of p50", r.p50_bar.as_ref())
        };
        let mut rows: Vec<Row> = self.rows.iter().map(row).collect();
        rows.extend(self.known.as_ref().map(|known| {
            Row::default().count("names loaded before", known.names).number("/s", known.per_s)
        }));
        rows.extend(self.large.as_ref().map(|large| {
            Row::default()
                .count("entries of one directory", large.entries)
                .number("creates/s, first tenth", large.first_per_s)
                .number("last tenth", large.last_per_s)
                .number("listing, s", large.list_s)
                .limit("limit", large.bar.as_ref())
        }));
        let title = format!("voters: {}; medians of {} runs", self.voters, self.runs);
        Report { title: Some(title), rows, notes: self.notes.clone() }
    }
}

/// Microseconds since then.
pub(crate) fn us(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_medians_in_order_and_each_bar_judges_its_own_row() {
        let plan = Plan {
            clients: 64,
            files: 1,
            runs: 3,
            known: 0,
            entries: 0,
            plain: None,
            addresses: Vec::new(),
            identity: CallerIdentity::new(
                ebb_dataplane_protocol::auth::ClusterKey::from_hex(&"00".repeat(32)).unwrap(),
                ebb_dataplane_protocol::auth::CallerRole::Client,
            ),
        };
        let sample = |per_s| Sample { per_s, p50_us: 390.0, p99_us: 1.0 };
        let all = [
            ((Operation::Stat, Side::Ours, 64), sample(1.0)),
            ((Operation::Create, Side::Ours, 1), sample(2.0)),
            ((Operation::Create, Side::Ours, 64), sample(19_000.0)),
            ((Operation::Create, Side::Ours, 64), sample(21_000.0)),
            ((Operation::Create, Side::Ours, 64), sample(90_000.0)),
            ((Operation::Create, Side::Local, 64), sample(42_000.0)),
        ];
        let rows = rows(&all, &plan, 1);
        let keys: Vec<_> = rows.iter().map(|r| (r.operation, r.side, r.clients)).collect();
        assert_eq!(
            keys,
            [
                (Operation::Create, Side::Ours, 64),
                (Operation::Create, Side::Local, 64),
                (Operation::Create, Side::Ours, 1),
                (Operation::Stat, Side::Ours, 64),
            ]
        );
        assert_eq!(rows[0].per_s, 21_000.0);
        assert!(rows[0].bar.as_ref().is_some_and(|b| b.met) && rows[1].bar.is_none());
        assert!(rows[2].p50_bar.as_ref().is_some_and(|b| b.met) && rows[2].bar.is_none());
        assert!(rows[3].bar.as_ref().is_some_and(|b| !b.met));
        let text =
            Outcome { runs: 3, voters: 1, rows, ..Outcome::default() }.to_report().to_string();
        assert!(text.contains("0.50"), "{text}");
    }
}
