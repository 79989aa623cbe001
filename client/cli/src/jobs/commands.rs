//! `ebb job`: the arguments of its subcommands, and all subcommands but `run`.

use super::run::JobRunArgs;
use crate::files::session::{error_with_path, strip_ebb_prefix, with_session};
use clap::{Args, Subcommand};
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_client::{FileKind, InodeId, JobHints, JobInfo};
use ebb_dataplane_protocol::SessionId;
use ebb_metaplane_protocol::{Query, Request};
use ebb_values::{parse_bytes, parse_seconds};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Timeout of the query that lists all jobs.
const LIST_JOBS_TIMEOUT: Duration = Duration::from_secs(10);

/// The subcommands of `ebb job`.
#[derive(Subcommand, Debug)]
pub(crate) enum JobCommand {
    /// Begin a job, run a command in it, and end it with the command
    #[command(
        long_about = "Begins a job, runs a command, and ends the job with it. EBB_JOB has the job's directory: below a \
        writable mount of the cluster on this machine, or, without one, as ebb:/path. All commands of `ebb` take both. EBB_JOB_PATH has its path in \
        the cluster. The exit code is that of the command."
    )]
    Run(JobRunArgs),
    /// Begin a job, and print the path of its directory
    Begin(JobBeginArgs),
    /// Set a job's remaining time
    Hold(JobExtendExpiryArgs),
    /// End jobs, and remove their files
    End {
        /// Numbers or names of jobs in `ebb job list`, or their labels
        #[arg(required = true, value_name = "JOB")]
        jobs: Vec<String>,
    },
    /// List the jobs and their holders
    List,
    /// Show a job's files, bytes, holder and hints
    Show {
        /// Number or name of the job in `ebb job list`, or its label
        job: String,
    },
    /// Copy a file or directory of a job to an ordinary path
    Keep(JobCopyOutArgs),
}

/// The probable needs of a job. Hints limit nothing.
#[derive(Args, Debug)]
pub(crate) struct JobResourceHintArgs {
    /// Keep the job's files in memory while they fit; a reboot loses them
    #[arg(long)]
    pub latency_sensitive: bool,
    /// Expected number of the job's workers (a hint, not a limit)
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    pub concurrency: u32,
    /// Expected total size of the job's files (a hint, not a limit)
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes, default_value = "0", hide_default_value = true)]
    pub capacity: u64,
    /// Expected peak throughput of the job, in bytes per second (a hint, not a limit)
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes, default_value = "0", hide_default_value = true)]
    pub peak: u64,
}

/// The command-line arguments of `ebb job begin`.
#[derive(Args, Debug)]
pub(crate) struct JobBeginArgs {
    /// Label for the job; the name of the job's directory starts with it
    #[arg(long, value_name = "LABEL", default_value = "job")]
    pub label: String,
    /// The job ends after S seconds, unless `ebb job hold` extends it
    #[arg(long, value_name = "S", default_value_t = 3600, value_parser = parse_seconds)]
    pub hold: u64,
    #[command(flatten)]
    pub hints: JobResourceHintArgs,
}

/// The command-line arguments of `ebb job hold`.
#[derive(Args, Debug)]
pub(crate) struct JobExtendExpiryArgs {
    /// Number or name of the job in `ebb job list`, or its label
    pub job: String,
    /// End the job S seconds from now, unless another `ebb job hold` changes that
    #[arg(long, value_name = "S", default_value_t = 3600, value_parser = parse_seconds)]
    pub hold: u64,
}

/// The command-line arguments of `ebb job keep`.
#[derive(Args, Debug)]
pub(crate) struct JobCopyOutArgs {
    /// Path in the file system (ebb:/path or /path) of a file or directory in a job
    pub source: String,
    /// New path outside any job, or a directory to copy into
    pub target: String,
}

impl From<&JobResourceHintArgs> for JobHints {
    fn from(hints: &JobResourceHintArgs) -> Self {
        Self {
            latency_sensitive: hints.latency_sensitive,
            concurrency: hints.concurrency,
            capacity_bytes: hints.capacity,
            peak_bytes_per_s: hints.peak,
        }
    }
}

/// Runs the command `ebb job`.
pub(crate) async fn job_command(
    cli: &GlobalOptions,
    subcommand: &JobCommand,
) -> Result<(), CliError> {
    match subcommand {
        JobCommand::Run(args) => crate::jobs::run::job_run_command(cli, args).await,
        JobCommand::Begin(args) => begin_job(cli, args).await,
        JobCommand::Hold(args) => extend_job_expiry(cli, args).await,
        JobCommand::End { jobs } => end_jobs(cli, jobs).await,
        JobCommand::List => print_jobs(cli).await,
        JobCommand::Show { job } => print_job_details(cli, job).await,
        JobCommand::Keep(args) => copy_out_of_job(cli, args).await,
    }
}

async fn begin_job(cli: &GlobalOptions, args: &JobBeginArgs) -> Result<(), CliError> {
    let hold = Duration::from_secs(args.hold);
    let job = with_session(cli, async |fs| {
        Ok(fs.cluster().begin_job(&args.label, (&args.hints).into(), hold).await?)
    })
    .await?;
    if cli.json { output::print_json(&job_json(&job)) } else { output::print_line(&job.dir_path()) }
}

async fn extend_job_expiry(
    cli: &GlobalOptions,
    args: &JobExtendExpiryArgs,
) -> Result<(), CliError> {
    let hold = Duration::from_secs(args.hold);
    let job = with_session(cli, async |fs| {
        let jobs = fs.cluster().jobs().await?;
        Ok(fs.cluster().take_over_job_hold(find_job(&jobs, &args.job)?.id, hold).await?)
    })
    .await?;
    if cli.json { output::print_json(&job_json(&job)) } else { Ok(()) }
}

pub(crate) async fn end_jobs(cli: &GlobalOptions, names: &[String]) -> Result<(), CliError> {
    with_session(cli, async |fs| {
        let jobs = fs.cluster().jobs().await?;
        let wanted: Result<Vec<_>, _> = names.iter().map(|name| find_job(&jobs, name)).collect();
        for job in wanted? {
            end_job_and_print_usage(cli, fs, job.id).await?;
        }
        Ok(())
    })
    .await
}

/// Ends a job, and prints how much storage the job has used, if it has used any. The report goes to
/// standard error, because standard output belongs to the command that ran in the job.
pub(crate) async fn end_job_and_print_usage(
    cli: &GlobalOptions,
    fs: &ebb_client::FileSystem,
    number: u64,
) -> Result<(), ebb_client::ClientError> {
    let jobs = fs.cluster().jobs().await.unwrap_or_default();
    fs.cluster().end_job(number).await?;
    if let Some(job) = jobs.iter().find(|job| job.id == number && job.peak_total_file_bytes > 0) {
        let text = match cli.json {
            true => output::escape_control_chars(&job_json(job).to_string()),
            false => format!("ebb: {}", crate::users::usage::job_usage_text(job)),
        };
        output::print_note(&text);
    }
    Ok(())
}

async fn print_jobs(cli: &GlobalOptions) -> Result<(), CliError> {
    let jobs = fetch_all_jobs(cli).await?;
    if cli.json {
        return output::print_json(&jobs.iter().map(job_json).collect::<Vec<_>>());
    }
    for job in &jobs {
        output::print_line(&format!(
            "{:<24} {}",
            job.dir_name(),
            describe_job_age_and_holder(job)
        ))?;
    }
    Ok(())
}

async fn print_job_details(cli: &GlobalOptions, name: &str) -> Result<(), CliError> {
    with_session(cli, async |fs| {
        let jobs = fs.cluster().jobs().await?;
        let job = find_job(&jobs, name)?;
        let (mut files, mut bytes) = (0u64, 0);
        let path = job.dir_path();
        fs.walk(path.as_bytes(), |entry| {
            if entry.attr.kind == FileKind::File {
                (files, bytes) = (files + 1, bytes + entry.attr.size);
            }
            Ok(())
        })
        .await
        .map_err(error_with_path(&path))?;
        let capacity = fs.statfs().await?.capacity_bytes;
        if cli.json {
            let mut all = job_json(job);
            all["files"] = files.into();
            all["bytes"] = bytes.into();
            all["nodes_bytes"] = capacity.into();
            return output::print_json(&all);
        }
        output::print_line(&path)?;
        output::print_line(&format!("  {}", describe_job_age_and_holder(job)))?;
        output::print_line(&format!(
            "  {}, {}",
            output::format_count(files, "file"),
            output::format_bytes(bytes)
        ))?;
        let hints = &job.hints;
        let [hinted, peak, capacity] =
            [hints.capacity_bytes, hints.peak_bytes_per_s, capacity].map(output::format_bytes);
        let text = [
            hints.latency_sensitive.then(|| "latency-sensitive".to_owned()),
            (hints.concurrency > 0).then(|| format!("{} workers", hints.concurrency)),
            (hints.capacity_bytes > 0)
                .then(|| format!("{hinted} (the data nodes have {capacity})")),
            (hints.peak_bytes_per_s > 0).then(|| format!("{peak}/s")),
        ];
        let text = Vec::from_iter(text.into_iter().flatten());
        if text.is_empty() {
            Ok(())
        } else {
            output::print_line(&format!("  hints: {}", text.join(", ")))
        }
    })
    .await
}

async fn copy_out_of_job(cli: &GlobalOptions, args: &JobCopyOutArgs) -> Result<(), CliError> {
    let bytes = with_session(cli, async |fs| {
        let target = crate::jobs::paths::resolve_copy_out_target(fs, &args.target).await;
        let (from, mut to) = (
            strip_ebb_prefix(without_mount_point(&args.source)),
            strip_ebb_prefix(&target).to_vec(),
        );
        if fs.resolve_following_symlinks(&to).await.is_ok_and(|a| a.kind == FileKind::Directory) {
            let names = ebb_client::path::components(from)?;
            to = [&to[..], names.last().map_or(b"", Vec::as_slice)].join(&b'/');
        }
        Ok(fs.copy(from, &to).await.map_err(error_with_path(&args.source))?.total_bytes)
    })
    .await?;
    match cli.json {
        true => output::print_json(&serde_json::json!({ "bytes": bytes })),
        false => output::print_line(&format!("{} kept", output::format_bytes(bytes))),
    }
}

/// Strips the mount point from a path in a job, such as `$EBB_JOB/f`. Other paths stay as they are.
fn without_mount_point(path: &str) -> &str {
    path.find("/.ebb/jobs/").map_or(path, |at| &path[at..])
}

/// Finds the running job whose name, path or number is `wanted`, or else the only running job with
/// that label.
fn find_job<'a>(jobs: &'a [JobInfo], wanted: &str) -> Result<&'a JobInfo, CliError> {
    let wanted = without_mount_point(wanted);
    let wanted = wanted.strip_prefix("/.ebb/jobs/").unwrap_or(wanted).trim_end_matches('/');
    let live: Vec<&JobInfo> = jobs.iter().filter(|job| !job.has_ended).collect();
    let matches = |job: &&&JobInfo| job.dir_name() == wanted || job.id.to_string() == wanted;
    if let Some(job) = live.iter().find(matches) {
        return Ok(job);
    }
    let labelled: Vec<&JobInfo> = live.into_iter().filter(|job| job.label == wanted).collect();
    match labelled.as_slice() {
        [job] => Ok(job),
        [] => Err(CliError::new(format!("there is no job {wanted}: see `ebb job list`"))),
        several => {
            let names: Vec<String> = several.iter().map(|job| job.dir_name()).collect();
            let names = names.join(", ");
            Err(CliError::usage(format!("several jobs have the label {wanted}: {names}")))
        }
    }
}

fn now_ns() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
}

/// Milliseconds from `from_ns` to `to_ns`; 0 if `to_ns` is earlier.
fn ms_between(from_ns: i64, to_ns: i64) -> u64 {
    to_ns.saturating_sub(from_ns).max(0) as u64 / 1_000_000
}

/// Returns a line that says when a job began, and which session or time limit keeps the job alive.
pub(crate) fn describe_job_age_and_holder(job: &JobInfo) -> String {
    let begun = output::format_duration_ms(ms_between(job.started_at.0, now_ns()));
    if job.has_ended {
        return format!("began {begun} ago; its files are being removed");
    }
    let remaining_ms = ms_between(now_ns(), job.hold_expires_at.0);
    let until = if remaining_ms > 0 {
        format!("for {} more", output::format_duration_ms(remaining_ms))
    } else {
        String::new()
    };
    let held = match &job.job_holder_session_label {
        Some(holder) if remaining_ms > 0 => format!("by \"{holder}\", and {until}"),
        Some(holder) => format!("by \"{holder}\""),
        None => until,
    };
    format!("began {begun} ago, held {held}")
}

pub(crate) fn job_json(job: &JobInfo) -> serde_json::Value {
    serde_json::json!({
        "byte_seconds": crate::users::usage::byte_seconds_json(job.billed_usage), "peak_bytes": job.peak_total_file_bytes,
        "number": job.id, "name": job.dir_name(), "label": job.label, "path": job.dir_path(),
        "inode": InodeId::to_st_ino(job.dir), "holder": job.job_holder_session_label, "until_ns": job.hold_expires_at.0,
        "begun_ns": job.started_at.0, "hints": job.hints, "has_ended": job.has_ended,
    })
}

/// Lists all jobs. The query needs no session, so it works during a shutdown.
pub(crate) async fn fetch_all_jobs(cli: &GlobalOptions) -> Result<Vec<JobInfo>, CliError> {
    let query = Request::Query { session: SessionId(0), query: Query::Jobs };
    let meta = find::admin_meta_client(cli)?;
    Ok(meta.call_until_decided(&query, LIST_JOBS_TIMEOUT).await?.into_query()??.into_jobs()?)
}
