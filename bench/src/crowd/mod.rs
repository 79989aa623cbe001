//! `ebb bench crowd`: many clients of the real library, in several processes. They stay idle, read
//! one model, or read a shuffled data set. The result says what each phase has cost the cluster.
//!
//! 1. [`run`] writes the files (`files.rs`), and starts the worker processes (`worker.rs`).
//! 2. It tells all workers to run one [`Phase`], and adds up the tallies that they report. Before
//!    and after the phase it reads the leader's counters. Their differences are a [`Record`].
//! 3. After the last phase, or at a signal, it closes the workers' standard input. The workers then
//!    close their sessions, and [`run`] removes the files.

mod files;
pub mod worker;

pub use files::Work;

use crate::BenchError;
use crate::report::{Report, Row, ToReport};
use ebb_rpc::MetaClient;
use ebbtide::{Client, Config};
use files::Files;
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::pin::pin;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use worker::{Tally, Task};

/// Time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How long the status may take. A crowd can keep the leader busy.
const STATUS_TIMEOUT: Duration = Duration::from_secs(60);

/// The options of a measurement.
#[derive(Clone)]
pub struct Plan {
    /// The cluster.
    pub cluster: Config,
    /// The same cluster, for its status.
    pub meta: MetaClient,
    /// Number of clients.
    pub clients: u32,
    /// Number of worker processes, among which the clients are divided.
    pub processes: u32,
    /// Number of clients in each process that connect or read at the same time.
    pub at_once: u32,
    /// What the clients do before they are idle.
    pub work: Work,
    /// Bytes of the model, or of each file of the data set.
    pub file_bytes: u64,
    /// Number of files in the data set.
    pub files: u32,
    /// Number of files that a client reads with one call.
    pub batch: u32,
    /// How often the clients read the data set.
    pub epochs: u32,
    /// The pause between the clients' last call and the measurement of the idle clients.
    pub settle: Duration,
    /// How long the idle clients are measured.
    pub idle: Duration,
    /// Whether the clients then stay until this process's standard input has a line, or ends.
    pub hold: bool,
}

/// One step that all clients take.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Phase {
    /// Each client opens its session.
    Connect,
    /// Each client reads the whole model.
    Model,
    /// The clients together read each file of the data set once. Epochs count from 1.
    Epoch(u32),
    /// Each client reads a small file, and so finds out whether it still has its session.
    Check,
}

/// The results of one phase.
#[derive(Clone, Debug, Serialize)]
pub struct Record {
    /// "connect", "model", "epoch N", "idle", "hold" or "check".
    pub phase: String,
    /// The duration.
    pub seconds: f64,
    /// Files that the clients have read.
    pub files: u64,
    /// Bytes of those files.
    pub bytes: u64,
    /// Connects and reads that have failed, or have returned wrong bytes.
    pub failures: u64,
    /// Requests that the leader's port has received, from clients and from servers. `None`, here
    /// and below, if the leader has changed during the phase.
    pub leader_requests: Option<u64>,
    /// Requests of all servers to S3.
    pub s3_requests: Option<u64>,
    /// New entries in the log of the first metadata shard.
    pub log_entries: Option<u64>,
    /// Processor time of the leader's process, in seconds.
    pub leader_cpu_s: Option<f64>,
}

/// The result of a measurement.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Outcome {
    /// Number of clients.
    pub clients: u32,
    /// Number of worker processes.
    pub processes: u32,
    /// The failures of all phases.
    pub failures: u64,
    /// Clients whose first session the cluster has ended.
    pub lost_sessions: u64,
    /// One row for each phase.
    pub rows: Vec<Record>,
    /// Notes for the reader, such as the first error of a phase.
    pub notes: Vec<String>,
}

/// Runs the plan. `progress` gets a line every few seconds, and `flush` must flush all changes to
/// S3. The run ends early when `stop` completes. The files are removed in any case.
pub async fn run(
    plan: &Plan,
    flush: impl AsyncFn() -> Result<(), String>,
    stop: impl Future<Output = ()>,
    progress: impl Fn(&str),
) -> Result<Outcome, BenchError> {
    let flush_all =
        async || flush().await.map_err(|why| BenchError::Program { program: "flush", why });
    let client = Client::connect(plan.cluster.clone()).await?;
    let files = Files::new(plan.work, plan.files, plan.file_bytes)?;
    let mut workers = Vec::new();
    let measured = async {
        progress("writing the files");
        files.write(&client).await?;
        flush_all().await?;
        progress("reading them once, so that the data nodes have them");
        files.warm(&client).await?;
        start_workers(plan, &files, &mut workers)?;
        measure(plan, &mut workers, &progress).await
    };
    let outcome = tokio::select! {
        outcome = measured => outcome,
        () = stop => Err(BenchError::Program { program: "crowd", why: "stopped".into() }),
    };
    progress("closing the sessions, and removing the files");
    stop_workers(workers).await;
    let removed = client.delete_all(files.dir()).await;
    let closed = client.close().await;
    let flushed = flush_all().await;
    let outcome = outcome?;
    removed.and(closed)?;
    flushed.map(|()| outcome)
}

async fn measure(
    plan: &Plan,
    workers: &mut [Worker],
    progress: &impl Fn(&str),
) -> Result<Outcome, BenchError> {
    let processes = workers.len() as u32;
    let mut outcome = Outcome { clients: plan.clients, processes, ..Outcome::default() };
    let mut phases = vec![("connect".to_owned(), Phase::Connect)];
    match plan.work {
        Work::Idle => {}
        Work::Model => phases.push(("model".to_owned(), Phase::Model)),
        Work::DataSet => {
            phases.extend((1..=plan.epochs).map(|n| (format!("epoch {n}"), Phase::Epoch(n))));
        }
    }
    for (name, phase) in phases {
        let work = run_phase(plan, workers, &name, phase, progress);
        outcome.record(&plan.meta, &name, work).await?;
    }
    if !plan.idle.is_zero() {
        progress(&format!("idle: a pause of {:?}, then {:?} are measured", plan.settle, plan.idle));
        tokio::time::sleep(plan.settle).await;
        let idle = async {
            tokio::time::sleep(plan.idle).await;
            Ok(Tally::default())
        };
        outcome.record(&plan.meta, "idle", idle).await?;
    }
    if plan.hold {
        let hold = async {
            // Also with `--json`, because a script waits for this line.
            eprintln!("hold: the clients stay until you press Enter");
            let _ = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await;
            Ok(Tally::default())
        };
        outcome.record(&plan.meta, "hold", hold).await?;
    }
    let check = run_phase(plan, workers, "check", Phase::Check, progress);
    outcome.record(&plan.meta, "check", check).await?;
    Ok(outcome)
}

/// The leader's counters at one moment.
struct Counters {
    /// The Raft term. Counters of different terms can't be compared.
    term: u64,
    requests: u64,
    s3_requests: u64,
    log_entries: u64,
    cpu_ms: u64,
}

impl Counters {
    async fn fetch(meta: &MetaClient) -> Result<Self, BenchError> {
        let status = ebb_controller::run::fetch_cluster_status_with_timeout(meta, STATUS_TIMEOUT)
            .await
            .map_err(|e| BenchError::Program { program: "status", why: e.to_string() })?;
        let named = |name: &str| {
            status.counters.iter().find(|(known, _)| known == name).map_or(0, |(_, n)| *n)
        };
        Ok(Self {
            term: named("term"),
            requests: named("requests"),
            s3_requests: status.totals.s3.by_kind().iter().map(|(_, n)| *n).sum(),
            log_entries: named("log_entries"),
            cpu_ms: named("cpu_ms"),
        })
    }
}

impl Outcome {
    /// Runs `work`, and adds a row with its cost.
    async fn record(
        &mut self,
        meta: &MetaClient,
        phase: &str,
        work: impl Future<Output = Result<Tally, BenchError>>,
    ) -> Result<(), BenchError> {
        let (before, begun) = (Counters::fetch(meta).await?, Instant::now());
        let tally = work.await?;
        let seconds = begun.elapsed().as_secs_f64();
        let after = Counters::fetch(meta).await?;
        let growth = |of: fn(&Counters) -> u64| {
            (before.term == after.term).then(|| of(&after).saturating_sub(of(&before)))
        };
        if before.term != after.term {
            self.notes.push(format!("{phase}: the leader has changed"));
        }
        self.notes.extend(tally.first_error.map(|error| format!("{phase}: {error}")));
        self.failures += tally.failures;
        self.lost_sessions += tally.lost_sessions;
        self.rows.push(Record {
            phase: phase.to_owned(),
            seconds,
            files: tally.files,
            bytes: tally.bytes,
            failures: tally.failures,
            leader_requests: growth(|c| c.requests),
            s3_requests: growth(|c| c.s3_requests),
            log_entries: growth(|c| c.log_entries),
            leader_cpu_s: growth(|c| c.cpu_ms).map(|ms| ms as f64 / 1e3),
        });
        Ok(())
    }
}

/// A worker process. It reads one [`Phase`] from each line of its standard input, and prints lines
/// with a [`Tally`].
struct Worker {
    process: Child,
    phases: ChildStdin,
    tallies: Lines<BufReader<ChildStdout>>,
}

fn worker_error(why: impl ToString) -> BenchError {
    BenchError::Program { program: "a worker", why: why.to_string() }
}

/// Starts the workers, and adds them to `workers`. Each is this program with the same arguments.
fn start_workers(plan: &Plan, files: &Files, workers: &mut Vec<Worker>) -> Result<(), BenchError> {
    let processes = plan.processes.min(plan.clients);
    for first_client in 0..processes {
        let (clients, at_once, batch) = (plan.clients, plan.at_once, plan.batch);
        let task = Task { files: files.clone(), first_client, processes, clients, at_once, batch };
        let mut process = Command::new("/proc/self/exe")
            .args(std::env::args_os().skip(1))
            .env(worker::TASK, serde_json::to_string(&task).map_err(worker_error)?)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            // Ctrl-C must not kill the worker before it has closed its sessions.
            .process_group(0)
            .spawn()
            .map_err(worker_error)?;
        let pipes = process.stdin.take().zip(process.stdout.take());
        let (phases, output) = pipes.ok_or_else(|| worker_error("it has no pipes"))?;
        workers.push(Worker { process, phases, tallies: BufReader::new(output).lines() });
    }
    Ok(())
}

/// Closes the workers' pipes, and waits until the workers have closed their sessions and ended.
async fn stop_workers(workers: Vec<Worker>) {
    let mut processes = Vec::new();
    for Worker { process, phases, tallies } in workers {
        drop((phases, tallies));
        processes.push(process);
    }
    for mut process in processes {
        // A worker that has failed has printed its error.
        let _ = process.wait().await;
    }
}

impl Worker {
    /// Has the worker run a phase. Keeps its newest tally in `latest`.
    async fn run(&mut self, phase: Phase, latest: &RefCell<Tally>) -> Result<(), BenchError> {
        let line = serde_json::to_string(&phase).map_err(worker_error)? + "\n";
        self.phases.write_all(line.as_bytes()).await.map_err(worker_error)?;
        while let Some(line) = self.tallies.next_line().await.map_err(worker_error)? {
            let tally: Tally = serde_json::from_str(&line).map_err(worker_error)?;
            let is_final = tally.is_final;
            latest.replace(tally);
            if is_final {
                return Ok(());
            }
        }
        Err(worker_error("it has ended early"))
    }
}

/// Has all workers run a phase, and returns the sum of their tallies.
async fn run_phase(
    plan: &Plan,
    workers: &mut [Worker],
    name: &str,
    phase: Phase,
    progress: &impl Fn(&str),
) -> Result<Tally, BenchError> {
    let tallies = vec![RefCell::new(Tally::default()); workers.len()];
    let sum = || tallies.iter().fold(Tally::default(), |sum, one| sum.plus(&one.borrow()));
    let each = workers.iter_mut().zip(&tallies).map(|(worker, tally)| worker.run(phase, tally));
    let mut all = pin!(try_join_all(each));
    loop {
        let ended = tokio::time::timeout(PROGRESS_INTERVAL, &mut all).await;
        let Tally { clients, files, failures, .. } = sum();
        let of = plan.clients;
        progress(&format!("{name}: {clients} of {of} clients, {files} files, {failures} failures"));
        if let Ok(result) = ended {
            return result.map(|_| sum());
        }
    }
}

impl ToReport for Outcome {
    fn to_report(&self) -> Report {
        let row = |r: &Record| {
            let per_s = |n: u64| (n > 0).then(|| n as f64 / r.seconds);
            Row::default()
                .text("phase", &r.phase)
                .number("s", r.seconds)
                .number("files/s", per_s(r.files))
                .number("MB/s", per_s(r.bytes).map(|bytes| bytes / 1e6))
                .count("failures", r.failures)
                .count("to leader", r.leader_requests.unwrap_or(0))
                .count("to S3", r.s3_requests.unwrap_or(0))
                .count("log entries", r.log_entries.unwrap_or(0))
                .number("leader's CPU %", r.leader_cpu_s.map(|cpu_s| 100.0 * cpu_s / r.seconds))
        };
        let Self { clients, processes, failures, lost_sessions, .. } = self;
        let title = format!(
            "clients: {clients}, processes: {processes}, failures: {failures}, lost sessions: \
             {lost_sessions}"
        );
        let rows = self.rows.iter().map(row).collect();
        Report { title: Some(title), rows, notes: self.notes.clone() }
    }
}
