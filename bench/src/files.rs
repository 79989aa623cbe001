//! `ebb bench files`: whole files through the client library (the crate `ebbtide`), and SET and GET
//! of Redis beside them.
//!
//! Each client has a session, a directory in a job, and one call in flight. It puts files of
//! new names, and gets random ones of those that it has put. A put returns when a data node has the
//! bytes on its device. The Redis server writes its log without waiting for the disk
//! (`appendfsync no`), so it promises less.

use crate::BenchError;
use crate::baseline;
use crate::chunk::histogram;
use crate::meta::Sample;
use crate::report::{Bar, Limit, columns, median, number};
use ebbtide::{Client, Config};
use serde::Serialize;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// The options of a measurement.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The cluster.
    pub cluster: Config,
    /// Bytes of the files.
    pub sizes: Vec<u64>,
    /// Numbers of clients.
    pub clients: Vec<u32>,
    /// Seconds of each measurement.
    pub seconds: u64,
    /// Number of runs. Figures are their medians.
    pub runs: u32,
    /// A directory for the log of a Redis server, to measure it in turns. `None`: don't.
    pub redis: Option<PathBuf>,
}

/// One figure: medians of all runs.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// "put" or "get".
    pub call: &'static str,
    /// "ours" or "redis".
    pub by: &'static str,
    /// Bytes of a file.
    pub size: u64,
    /// Number of clients.
    pub clients: u32,
    /// Calls per second.
    pub per_s: f64,
    /// Throughput in 10^6 bytes per second.
    pub mb_per_s: f64,
    /// Median latency, µs.
    pub p50_us: f64,
    /// 99th percentile, µs.
    pub p99_us: f64,
    /// The limit of `p50_us`.
    pub bar: Option<Bar>,
}

/// The result of a measurement.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Outcome {
    /// Number of runs.
    pub runs: u32,
    /// All rows.
    pub rows: Vec<Row>,
    /// Notes for the reader.
    pub notes: Vec<String>,
}

/// Most bytes that all clients put in one measurement: as many as the Redis server keeps.
const BYTES_MAX: u64 = 512 << 20;

type Key = (u64, u32, &'static str, &'static str);

/// Runs the plan. `say` gets a line for each step. The files are removed afterwards.
pub async fn run(plan: &Plan, say: impl Fn(&str)) -> Result<Outcome, BenchError> {
    let mut outcome = Outcome { runs: plan.runs, ..Outcome::default() };
    let redis = match &plan.redis {
        Some(dir) if baseline::has_redis(&mut outcome.notes).await => Some(dir),
        _ => None,
    };
    let mut all: Vec<(Key, Sample)> = Vec::new();
    for run in 1..=plan.runs {
        for (&size, &clients) in
            plan.sizes.iter().flat_map(|s| plan.clients.iter().map(move |c| (s, c)))
        {
            say(&format!("run {run}: {size} bytes, clients: {clients}"));
            let [put, get] = ours(plan, size, clients).await?;
            all.push(((size, clients, "put", "ours"), put));
            all.push(((size, clients, "get", "ours"), get));
            let Some(dir) = redis else { continue };
            let [set, get] = baseline::redis_values(dir, size, clients, plan.seconds).await?;
            for (call, s) in [("put", set), ("get", get)] {
                let sample = Sample { per_s: s.iops, p50_us: s.p50_us, p99_us: s.p99_us };
                all.push(((size, clients, call, "redis"), sample));
            }
        }
    }
    let mut keys: Vec<Key> = all.iter().map(|(key, _)| *key).collect();
    keys.sort_by_key(|(size, clients, call, by)| (*size, *clients, *call == "get", *by == "redis"));
    keys.dedup();
    outcome.rows = keys.into_iter().map(|key| row(key, &all)).collect();
    Ok(outcome)
}

fn row(key: Key, all: &[(Key, Sample)]) -> Row {
    let of: Vec<Sample> = all.iter().filter(|(k, _)| *k == key).map(|(_, s)| *s).collect();
    let figure = |f: fn(&Sample) -> f64| median(&of.iter().map(f).collect::<Vec<_>>());
    let ((size, clients, call, by), per_s) = (key, figure(|s| s.per_s));
    let p50_us = figure(|s| s.p50_us);
    let is_small = size <= 1024 && clients == 1 && by == "ours";
    Row {
        call,
        by,
        size,
        clients,
        per_s,
        mb_per_s: per_s * size as f64 / 1e6,
        p50_us,
        p99_us: figure(|s| s.p99_us),
        bar: is_small.then(|| Limit::at_most(125.0).goal().judge(p50_us)),
    }
}

/// Puts, then gets, by as many clients.
async fn ours(plan: &Plan, size: u64, clients: u32) -> Result<[Sample; 2], BenchError> {
    let mut open = Vec::new();
    for _ in 0..clients {
        open.push(Client::connect(plan.cluster.clone()).await?);
    }
    let Some(first) = open.first() else { return Err(BenchError::Plan("no clients".into())) };
    let job = first.begin_job("bench-files", Default::default()).await?;
    let (dir, time) = (job.dir(), Duration::from_secs(plan.seconds));
    let most = (BYTES_MAX / u64::from(clients) / size.max(1)).max(2);
    let tasks = open.iter().cloned().enumerate();
    let puts =
        together(tasks.map(|(n, client)| puts(client, format!("{dir}/{n}"), (size, most), time)));
    let (put, counts) = puts.await?;
    let tasks = open.iter().cloned().zip(counts).enumerate();
    let gets =
        together(tasks.map(|(n, (client, count))| gets(client, format!("{dir}/{n}"), count, time)));
    let (get, _) = gets.await?;
    futures::future::try_join_all(open.iter().map(Client::sync)).await?;
    job.end().await?;
    for client in open {
        client.close().await?;
    }
    Ok([put, get])
}

/// Latencies in ns.
type Latencies = hdrhistogram::Histogram<u64>;

/// Runs tasks, and returns their common figures, and the number of each one's calls.
async fn together<F>(tasks: impl Iterator<Item = F>) -> Result<(Sample, Vec<u64>), BenchError>
where
    F: Future<Output = Result<Latencies, BenchError>> + Send + 'static,
{
    let begun = Instant::now();
    let tasks: Vec<_> = tasks.map(tokio::spawn).collect();
    let (mut sum, mut counts) = (histogram(), Vec::new());
    for task in tasks {
        let latencies = task.await.map_err(|e| BenchError::Worker(e.to_string()))??;
        counts.push(latencies.len());
        sum.add(&latencies).map_err(|e| BenchError::Worker(e.to_string()))?;
    }
    let micros = |quantile| sum.value_at_quantile(quantile) as f64 / 1e3;
    let per_s = sum.len() as f64 / begun.elapsed().as_secs_f64();
    Ok((Sample { per_s, p50_us: micros(0.5), p99_us: micros(0.99) }, counts))
}

async fn puts(
    client: Client,
    dir: String,
    (size, most): (u64, u64),
    time: Duration,
) -> Result<Latencies, BenchError> {
    let data = bytes::Bytes::from(vec![0x5a; size as usize]);
    // The first put makes the directory.
    client.put(&format!("{dir}/0"), data.clone()).await?;
    let (begun, mut latencies) = (Instant::now(), histogram());
    while begun.elapsed() < time && latencies.len() < most {
        let at = Instant::now();
        client.put(&format!("{dir}/{}", latencies.len()), data.clone()).await?;
        latencies.saturating_record(at.elapsed().as_nanos() as u64);
    }
    Ok(latencies)
}

async fn gets(
    client: Client,
    dir: String,
    count: u64,
    time: Duration,
) -> Result<Latencies, BenchError> {
    let (begun, mut latencies) = (Instant::now(), histogram());
    // Few enough that each is read again soon, as the results of a job are.
    let known = count.clamp(1, 1_000);
    while begun.elapsed() < time {
        let at = Instant::now();
        client.get(&format!("{dir}/{}", latencies.len().wrapping_mul(7919) % known)).await?;
        latencies.saturating_record(at.elapsed().as_nanos() as u64);
    }
    Ok(latencies)
}

/// The table of all rows.
pub fn table(outcome: &Outcome) -> String {
    let mut lines = Vec::new();
    for row in &outcome.rows {
        let same = |r: &&Row| (r.call, r.size, r.clients) == (row.call, row.size, row.clients);
        let ours = outcome.rows.iter().filter(same).find(|r| r.by == "ours");
        let ratio = ours.filter(|_| row.by != "ours").map(|ours| ours.per_s / row.per_s);
        lines.push(vec![
            format!("{} {}", row.call, ebb_cli::output::bytes(row.size)),
            row.by.to_owned(),
            row.clients.to_string(),
            number(row.per_s),
            number(row.mb_per_s),
            number(row.p50_us),
            number(row.p99_us),
            ratio.map_or_else(String::new, |ratio| format!("{ratio:.2}")),
            row.bar.as_ref().map_or_else(String::new, ToString::to_string),
        ]);
    }
    let header = ["call", "by", "clients", "/s", "MB/s", "p50 µs", "p99 µs", "ours/this", ""];
    let mut text = format!("medians of {} runs\n{}", outcome.runs, columns(&header, &lines));
    for note in &outcome.notes {
        text += &format!("\n{note}");
    }
    text
}
