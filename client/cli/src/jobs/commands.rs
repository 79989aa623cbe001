//! `ebb job`: directories that live as long as they are held (docs/JOBS.md).

use super::run::JobRun;
use crate::files::session::{inside, on, with_fs};
use clap::{Args, Subcommand};
use ebb_cli::exit::CliError;
use ebb_cli::target::{Target, parse_bytes};
use ebb_cli::{find, output};
use ebb_client::{FileKind, InodeId, JobHints, JobInfo};
use ebb_dataplane_protocol::SessionId;
use ebb_metaplane_protocol::{Query, QueryReply, Request, Response};
use std::io::Write;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Timeout of a request without a session.
const TIMEOUT: Duration = Duration::from_secs(10);

/// `ebb job`
#[derive(Args, Debug)]
pub(crate) struct Job {
    /// What to do
    #[command(subcommand)]
    pub what: JobWhat,
}

/// What to do with jobs.
#[derive(Subcommand, Debug)]
pub(crate) enum JobWhat {
    /// Begin a job, run a command in it, and end it with the command
    #[command(
        long_about = "Begins a job, runs a command, and ends the job with it. EBB_JOB has the job's directory: below a \
        writable mount of the cluster on this machine, or, without one, as ebb:/path. All commands of `ebb` take both. EBB_JOB_PATH has its path in \
        the cluster. The exit code is that of the command."
    )]
    Run(JobRun),
    /// Begin a job, and print the path of its directory
    Begin(JobBegin),
    /// Keep a job alive for longer
    Hold(JobHold),
    /// End jobs, and remove their files
    End(JobEnd),
    /// List the jobs and their holders
    List,
    /// Show a job's files, bytes, holder and hints
    Show(OneJob),
    /// Copy a file or directory of a job to an ordinary path
    Keep(JobKeep),
}

/// The probable needs of a job. Hints limit nothing.
#[derive(Args, Debug)]
pub(crate) struct Hints {
    /// Keep the job's files in memory while there is room; a reboot loses them
    #[arg(long)]
    pub latency_sensitive: bool,
    /// Number of its workers
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    pub concurrency: u32,
    /// Space for its files
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes, default_value = "0", hide_default_value = true)]
    pub capacity: u64,
    /// Bytes that it reads and writes in a second
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes, default_value = "0", hide_default_value = true)]
    pub peak: u64,
}

/// `ebb job begin`
#[derive(Args, Debug)]
pub(crate) struct JobBegin {
    /// First part of the directory's name
    #[arg(long, value_name = "LABEL", default_value = "job")]
    pub label: String,
    /// The job ends after S seconds, unless `ebb job hold` extends it
    #[arg(long, value_name = "S", default_value_t = 3600)]
    pub hold: u64,
    #[command(flatten)]
    pub hints: Hints,
}

/// `ebb job hold`
#[derive(Args, Debug)]
pub(crate) struct JobHold {
    /// Number or name of the job in `ebb job list`, or its label
    pub job: String,
    /// The job ends S seconds from now, unless it is held for longer
    #[arg(long, value_name = "S", default_value_t = 3600)]
    pub hold: u64,
}

/// `ebb job end`
#[derive(Args, Debug)]
pub(crate) struct JobEnd {
    /// Numbers or names of jobs in `ebb job list`, or their labels
    #[arg(required = true, value_name = "JOB")]
    pub jobs: Vec<String>,
}

/// A job.
#[derive(Args, Debug)]
pub(crate) struct OneJob {
    /// Number or name of the job in `ebb job list`, or its label
    pub job: String,
}

/// `ebb job keep`
#[derive(Args, Debug)]
pub(crate) struct JobKeep {
    /// Path in the file system (ebb:/path or /path) of a file or directory in a job
    pub source: String,
    /// New path outside of jobs, or a directory to copy into
    pub target: String,
}

impl From<&Hints> for JobHints {
    fn from(hints: &Hints) -> Self {
        Self {
            latency_sensitive: hints.latency_sensitive,
            concurrency: hints.concurrency,
            capacity_bytes: hints.capacity,
            peak_bytes_per_s: hints.peak,
        }
    }
}

/// `ebb job`
pub(crate) async fn job(cli: &Target, args: &Job) -> Result<(), CliError> {
    match &args.what {
        JobWhat::Run(args) => crate::jobs::run::run(cli, args).await,
        JobWhat::Begin(args) => begin(cli, args).await,
        JobWhat::Hold(args) => hold(cli, args).await,
        JobWhat::End(args) => end(cli, &args.jobs).await,
        JobWhat::List => list(cli).await,
        JobWhat::Show(args) => show(cli, &args.job).await,
        JobWhat::Keep(args) => keep(cli, args).await,
    }
}

async fn begin(cli: &Target, args: &JobBegin) -> Result<(), CliError> {
    let hold = Duration::from_secs(args.hold);
    let job = with_fs(cli, async |fs| {
        Ok(fs.cluster().begin_job(&args.label, (&args.hints).into(), hold).await?)
    })
    .await?;
    if cli.json { output::json(&describe(&job)) } else { output::line(&job.path()) }
}

async fn hold(cli: &Target, args: &JobHold) -> Result<(), CliError> {
    let hold = Duration::from_secs(args.hold);
    let job = with_fs(cli, async |fs| {
        let jobs = fs.cluster().jobs().await?;
        Ok(fs.cluster().hold_job(named(&jobs, &args.job)?.number, hold).await?)
    })
    .await?;
    if cli.json { output::json(&describe(&job)) } else { Ok(()) }
}

pub(crate) async fn end(cli: &Target, names: &[String]) -> Result<(), CliError> {
    with_fs(cli, async |fs| {
        let jobs = fs.cluster().jobs().await?;
        let asked: Result<Vec<_>, _> = names.iter().map(|name| named(&jobs, name)).collect();
        for job in asked? {
            end_and_tell(cli, fs, job.number).await?;
        }
        Ok(())
    })
    .await
}

/// Ends a job, and tells what it has used, on standard error: standard output is its command's.
pub(crate) async fn end_and_tell(
    cli: &Target,
    fs: &ebb_client::FileSystem,
    number: u64,
) -> Result<(), ebb_client::ClientError> {
    let jobs = fs.cluster().jobs().await.unwrap_or_default();
    fs.cluster().end_job(number).await?;
    if let Some(job) = jobs.iter().find(|job| job.number == number && job.peak_bytes > 0) {
        let text = match cli.json {
            true => describe(job).to_string(),
            false => format!("ebb: {}", crate::users::usage::of_job(job)),
        };
        let _ = writeln!(std::io::stderr(), "{text}");
    }
    Ok(())
}

async fn list(cli: &Target) -> Result<(), CliError> {
    let jobs = all(cli).await?;
    if cli.json {
        return output::json(&jobs.iter().map(describe).collect::<Vec<_>>());
    }
    for job in &jobs {
        output::line(&format!("{:<24} {}", job.name(), state(job)))?;
    }
    Ok(())
}

async fn show(cli: &Target, name: &str) -> Result<(), CliError> {
    with_fs(cli, async |fs| {
        let jobs = fs.cluster().jobs().await?;
        let job = named(&jobs, name)?;
        let (mut files, mut bytes) = (0u64, 0);
        let path = job.path();
        fs.walk(path.as_bytes(), |entry| {
            if entry.attr.kind == FileKind::File {
                (files, bytes) = (files + 1, bytes + entry.attr.size);
            }
            Ok(())
        })
        .await
        .map_err(on(&path))?;
        let room = fs.statfs().await?.capacity_bytes;
        if cli.json {
            let mut all = describe(job);
            all["files"] = files.into();
            all["bytes"] = bytes.into();
            all["nodes_bytes"] = room.into();
            return output::json(&all);
        }
        output::line(&path)?;
        output::line(&format!("  {}", state(job)))?;
        output::line(&format!("  {files} files, {}", output::bytes(bytes)))?;
        let hints = &job.hints;
        let text = [
            (hints.latency_sensitive, "latency-sensitive".to_owned()),
            (hints.concurrency > 0, format!("{} workers", hints.concurrency)),
            (
                hints.capacity_bytes > 0,
                format!(
                    "{} (the data nodes have {})",
                    output::bytes(hints.capacity_bytes),
                    output::bytes(room)
                ),
            ),
            (hints.peak_bytes_per_s > 0, format!("{}/s", output::bytes(hints.peak_bytes_per_s))),
        ];
        let text: Vec<String> = text.into_iter().filter(|h| h.0).map(|h| h.1).collect();
        if text.is_empty() {
            Ok(())
        } else {
            output::line(&format!("  hints: {}", text.join(", ")))
        }
    })
    .await
}

async fn keep(cli: &Target, args: &JobKeep) -> Result<(), CliError> {
    let bytes = with_fs(cli, async |fs| {
        let target = crate::jobs::paths::target(fs, &args.target).await;
        let (from, mut to) = (inside(in_jobs(&args.source)), inside(&target).to_vec());
        if fs.resolve_following(&to).await.is_ok_and(|a| a.kind == FileKind::Directory) {
            let names = ebb_client::path::components(from)?;
            to = [&to[..], names.last().map_or(b"", Vec::as_slice)].join(&b'/');
        }
        Ok(fs.copy(from, &to).await.map_err(on(&args.source))?.bytes)
    })
    .await?;
    match cli.json {
        true => output::json(&serde_json::json!({ "bytes": bytes })),
        false => output::line(&format!("{} kept", output::bytes(bytes))),
    }
}

/// The path in the cluster of a path in a job. It may be one below a mount, such as `$EBB_JOB/f`.
fn in_jobs(path: &str) -> &str {
    path.find("/.ebb/jobs/").map_or(path, |at| &path[at..])
}

/// The live job of this name, path or number, or the only one with this label.
fn named<'a>(jobs: &'a [JobInfo], asked: &str) -> Result<&'a JobInfo, CliError> {
    let asked = in_jobs(asked);
    let asked = asked.strip_prefix("/.ebb/jobs/").unwrap_or(asked).trim_end_matches('/');
    let live: Vec<&JobInfo> = jobs.iter().filter(|job| !job.has_ended).collect();
    let is_it = |job: &&&JobInfo| job.name() == asked || job.number.to_string() == asked;
    if let Some(job) = live.iter().find(is_it) {
        return Ok(job);
    }
    let labelled: Vec<&JobInfo> = live.into_iter().filter(|job| job.label == asked).collect();
    match labelled.as_slice() {
        [job] => Ok(job),
        [] => Err(CliError::new(format!("there is no job {asked}: see `ebb job list`"))),
        several => {
            let names: Vec<String> = several.iter().map(|job| job.name()).collect();
            let names = names.join(", ");
            Err(CliError::usage(format!("several jobs have the label {asked}: {names}")))
        }
    }
}

fn now_ns() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
}

/// Milliseconds between two times, 0 if they are in another order.
fn ms_between(from_ns: i64, to_ns: i64) -> u64 {
    to_ns.saturating_sub(from_ns).max(0) as u64 / 1_000_000
}

/// Describes a job's holder and age.
pub(crate) fn state(job: &JobInfo) -> String {
    let begun = output::age(ms_between(job.begun.0, now_ns()));
    if job.has_ended {
        return format!("began {begun} ago; its files are being removed");
    }
    let left = ms_between(now_ns(), job.until.0);
    let until = if left > 0 { format!("for {} more", output::age(left)) } else { String::new() };
    let held = match &job.holder {
        Some(holder) if left > 0 => format!("by \"{holder}\", and {until}"),
        Some(holder) => format!("by \"{holder}\""),
        None => until,
    };
    format!("began {begun} ago, held {held}")
}

pub(crate) fn describe(job: &JobInfo) -> serde_json::Value {
    serde_json::json!({
        "byte_seconds": crate::users::usage::used_json(job.used), "peak_bytes": job.peak_bytes,
        "number": job.number, "name": job.name(), "label": job.label, "path": job.path(),
        "inode": InodeId::number(job.dir), "holder": job.holder, "until_ns": job.until.0,
        "begun_ns": job.begun.0, "hints": job.hints, "has_ended": job.has_ended,
    })
}

/// All jobs. Needs no session, so it works during a shutdown.
pub(crate) async fn all(cli: &Target) -> Result<Vec<JobInfo>, CliError> {
    let query = Request::Query { session: SessionId(0), query: Query::Jobs };
    match find::meta(cli)?.call(&query, TIMEOUT).await? {
        Response::Query(reply) => match reply? {
            QueryReply::Jobs(jobs) => Ok(jobs),
            other => Err(CliError::new(format!("unexpected reply {other:?}"))),
        },
        other => Err(CliError::new(format!("unexpected reply {other:?}"))),
    }
}
