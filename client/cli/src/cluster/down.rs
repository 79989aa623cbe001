//! `ebb down`: flushes all data to S3, and stops a cluster.

use super::local::{cluster_dir_if_local, is_any_voter_running, is_controller_running};
use super::orderly;
use crate::jobs::commands as jobs;
use crate::mount::commands::{has_writers, local_mount_points};
use clap::Args;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_client::JobInfo;
use ebb_controller::run::{
    SHUTDOWN_REQUEST_FILE, admin_call_with_timeout, fetch_cluster_status, send_admin_call,
};
use ebb_controller::{process, program};
use ebb_metaplane_protocol::AdminCall;
use ebb_metaplane_protocol::admin::FlushReport;
use ebb_rpc::MetaClient;
use ebb_rpc::awake::Instant;
use futures::future::join_all;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of one shutdown call to the metadata leader. The leader flushes for about a second, and
/// then replies with its progress.
const SHUTDOWN_CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The shortest timeout of a shutdown call, however short `--timeout` is: the call must be able to
/// report progress.
const SHUTDOWN_CALL_TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// Timeout for the controller to stop all machines and servers.
const CONTROLLER_STOP_TIMEOUT: Duration = Duration::from_secs(120);

/// The command-line arguments of `ebb down`.
#[derive(Args, Debug)]
pub(crate) struct DownArgs {
    /// Stop at once; data that is not in S3 yet stays in the cluster's directory for the next `ebb
    /// up`
    #[arg(long, conflicts_with = "abandon")]
    pub keep: bool,
    /// Stop, and DROP all data that is not in S3
    #[arg(long)]
    pub abandon: bool,
    /// End all jobs, and remove their files
    #[arg(long, conflicts_with = "keep")]
    pub end_jobs: bool,
    /// Give up, and change nothing, after S seconds without progress
    #[arg(long, value_name = "S", default_value_t = 60, value_parser = ebb_values::parse_seconds)]
    pub timeout: u64,
}

/// Runs the command `ebb down`. If the cluster runs another `ebb` executable, this process execs
/// that executable, because the two may be too many releases apart to work together.
pub(crate) async fn down_command(cli: &GlobalOptions, args: &DownArgs) -> Result<(), CliError> {
    let local = cluster_dir_if_local(cli);
    let Some(program) = local.as_ref().and_then(program::controller_executable_if_different) else {
        return shut_down_cluster(cli, args).await;
    };
    let error = program::command_with_own_argv0(&program).args(std::env::args_os().skip(1)).exec();
    Err(CliError::new(format!("cannot run the cluster's program, {}: {error}", program.display())))
}

/// Stops the cluster. Unless `--keep` or `--abandon` is given, first flushes all dirty data to S3.
pub(crate) async fn shut_down_cluster(
    cli: &GlobalOptions,
    args: &DownArgs,
) -> Result<(), CliError> {
    if cli.cluster.is_some() {
        return shut_down_remote_cluster(cli, args).await;
    }
    let cluster_dir = find::local_cluster_dir(cli)?;
    if !cluster_dir.has_cluster_config() {
        return Err(CliError::no_cluster(format!(
            "there is no cluster in {}",
            cluster_dir.dir().display()
        )));
    }
    let Some(pid) = process::running_pid(&cluster_dir, "controller") else {
        if is_any_voter_running(&cluster_dir, &cluster_dir.load_config()?)
            || process::running_pid(&cluster_dir, "s3").is_some()
        {
            return Err(CliError::new(
                "the controller is dead, but servers still run: run `ebb up`, which takes them over, then `ebb down`",
            ));
        }
        let mut why = format!("the cluster in {} is not running", cluster_dir.dir().display());
        if orderly::released_incarnation(&cluster_dir).is_some() {
            why += ". Everything is in the bucket";
        } else if cluster_dir.has_metadata() && !cluster_dir.load_config()?.read_only {
            why += ". It has not released its bucket, so keep that directory: it may have data \
                    that the bucket lacks. To upload it, run `ebb up`, and then `ebb down`";
        }
        return Err(CliError::no_cluster(why));
    };
    let mounts = local_mount_points(cli).await;
    if args.keep {
        orderly::request_stop_without_flush(&cluster_dir, pid)?;
    } else {
        let upgrade_state = match cluster_dir.load_config()?.read_only {
            true => Some(super::read_only::SavedUpgradeState::fetch(cli).await?),
            false => None,
        };
        let down_file = cluster_dir.path_in_run_dir(SHUTDOWN_REQUEST_FILE);
        block_writes_and_flush(cli, args, &mounts, Some(&down_file)).await?;
        upgrade_state.map(|state| state.save(&cluster_dir)).transpose()?;
    }
    let spinner = output::spinner("stopping the servers", cli.json);
    let deadline = Instant::now() + CONTROLLER_STOP_TIMEOUT;
    let log = cluster_dir.log_path("controller");
    while process::running_pid(&cluster_dir, "controller") == Some(pid) {
        if Instant::now() > deadline {
            let log = log.display();
            return Err(CliError::new(format!(
                "the controller (pid {pid}) does not stop: see {log}"
            )));
        }
        tokio::time::sleep(SHUTDOWN_POLL_INTERVAL).await;
    }
    spinner.finish_and_clear();
    // Check that the controller removed the cluster's metadata and stopped all machines before it
    // exited. Skip the check if a concurrent `ebb up` has already started a new controller.
    // An orderly shutdown that has come first keeps the directory.
    if !args.keep
        && !is_controller_running(&cluster_dir)
        && orderly::released_incarnation(&cluster_dir).is_none()
    {
        let machines = ebb_controller::exec::load_machines_file(&cluster_dir)?.names();
        let problem = match (cluster_dir.has_metadata(), machines.is_empty()) {
            (true, _) => {
                Some("the controller has ended before it cleared its directory".to_owned())
            }
            (_, false) => Some(format!("{} could not be stopped", machines.join(", "))),
            _ => None,
        };
        if let Some(problem) = problem {
            return Err(CliError::new(format!(
                "the cluster is shut down, but {problem}: see {}. `ebb up` and `ebb down` try again",
                log.display()
            )));
        }
    }
    for mount in mounts {
        output::print_note(&format!(
            "ebb: {mount} is still mounted. Its calls now fail after a minute, and so do writes to \
             files that are open there: stop their programs, and run `ebb umount {mount}`"
        ));
    }
    if cli.json {
        return output::print_json(&serde_json::json!({ "down": true, "kept": args.keep }));
    }
    output::print_line(if args.keep {
        "the cluster is down; dirty data stays in its directory for the next `ebb up`"
    } else if cluster_dir.load_config()?.read_only {
        "the cluster is down"
    } else if args.abandon {
        "the cluster is down; data that the bucket didn't have was dropped"
    } else {
        "the cluster is down; everything is in the bucket"
    })
}

/// Flushes and shuts down a cluster that is named by `--cluster`. No local controller manages its
/// servers, so the operator must stop them afterwards.
async fn shut_down_remote_cluster(cli: &GlobalOptions, args: &DownArgs) -> Result<(), CliError> {
    if args.keep {
        return Err(CliError::usage(
            "--keep needs no command for this cluster: just stop the servers on their machines",
        ));
    }
    let mounts = local_mount_points(cli).await;
    block_writes_and_flush(cli, args, &mounts, None).await?;
    if cli.json {
        return output::print_json(&serde_json::json!({ "down": false, "flushed": true }));
    }
    let state =
        if args.abandon { "dirty data was given up" } else { "everything is in the bucket" };
    output::print_line(&format!("{state}; now stop the servers on their machines"))
}

/// Blocks all writes to the cluster, and flushes dirty data to S3 (with `--abandon`: drops it). If
/// the flush fails or is interrupted, or one of `mounts` has a writer, writes are allowed again.
///
/// If the flush succeeds, creates `down_file`, which tells a local controller to stop the servers.
/// Then confirms the shutdown to the metadata leader, which otherwise would undo the shutdown after
/// a while (R102).
async fn block_writes_and_flush(
    cli: &GlobalOptions,
    args: &DownArgs,
    mounts: &[String],
    down_file: Option<&Path>,
) -> Result<(), CliError> {
    let mounts = if args.abandon { &[] } else { mounts };
    ensure_no_writers(mounts).await?;
    ensure_no_running_jobs(cli, args).await?;
    let meta = find::admin_meta_client(cli)?;
    if !args.abandon {
        crate::files::flush::retry_changes_refused_by_s3(&meta).await?;
    }
    // Catch SIGHUP, so that closing the terminal doesn't end the shutdown halfway.
    let _hangup = signal(SignalKind::hangup());
    let first_signal = ebb_cli::signals::wait_for_stop_signal()?;
    let interrupted = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&interrupted);
    tokio::spawn(async move {
        first_signal.await;
        flag.store(true, Ordering::Relaxed);
        output::print_note("ebb: finishing the current step; Ctrl-C again exits at once");
        if let Ok(second_signal) = ebb_cli::signals::wait_for_stop_signal() {
            second_signal.await;
        }
        std::process::exit(130);
    });
    let spinner = output::spinner("flushing to the bucket", cli.json);
    let (timeout, progress) = (Duration::from_secs(args.timeout), |m| spinner.set_message(m));
    let mut flushed = flush_until_clean(&meta, args.abandon, timeout, &interrupted, progress).await;
    spinner.finish_and_clear();
    if flushed.is_ok() {
        let conflicts = async {
            if !args.abandon && !cli.json {
                // A failure to print must not leave the shutdown halfway.
                let _ = crate::files::flush::print_recent_conflicts(&meta).await;
            }
        };
        // The first check may have fallen between two files of a program such as `cp -r`. Both
        // steps run together, to end within the shutdown's lease.
        let (no_writers, ()) = tokio::join!(ensure_no_writers(mounts), conflicts);
        flushed = no_writers.and(ensure_not_interrupted(&interrupted));
    }
    // `down_file` has no content, so that it can be created even on a full disk.
    let create = |file| std::fs::write(file, "").map_err(|e| CliError::at_path(file, e));
    if let Err(error) = flushed.and_then(|()| down_file.map_or(Ok(()), create)) {
        if let Err(e) = send_admin_call(&meta, AdminCall::Resume).await {
            output::print_note(&format!(
                "ebb: writers go on when the metadata servers can undo the shutdown: {e}"
            ));
        }
        return Err(error);
    }
    let timeout = timeout.max(SHUTDOWN_CALL_TIMEOUT_MIN);
    admin_call_with_timeout(&meta, AdminCall::ConfirmShutdown, timeout).await.map_err(|e| {
        CliError::data_at_risk(format!("the cluster may still run, see `ebb status`: {e}"))
    })?;
    Ok(())
}

/// Returns the last S3 errors of the metadata leader and the data nodes, one on each line, to be
/// included in an error message.
async fn describe_s3_errors(meta: &MetaClient) -> Vec<String> {
    let Ok(status) = fetch_cluster_status(meta).await else { return Vec::new() };
    let nodes = status.nodes.into_iter().filter_map(|n| n.s3_error);
    let mut errors: Vec<String> =
        status.s3_error.into_iter().chain(nodes).map(|(error, _)| error).collect();
    errors.sort();
    errors.dedup();
    errors.iter().map(|error| format!("bucket error: {error}")).collect()
}

/// Repeats the shutdown call until nothing is dirty. Fails if `timeout` passes without progress,
/// or if `interrupted` is set.
pub(super) async fn flush_until_clean(
    meta: &MetaClient,
    abandon: bool,
    timeout: Duration,
    interrupted: &AtomicBool,
    progress: impl Fn(String),
) -> Result<(), CliError> {
    // If several calls in a row fail, the first error is reported: the last call has only a short
    // timeout, so its error is less informative.
    let (mut fewest_remaining, mut first_error) = (u64::MAX, None);
    let mut last_progress = Instant::now();
    loop {
        let call = AdminCall::Shutdown { abandon };
        let call_timeout = timeout.saturating_sub(last_progress.elapsed());
        let call_timeout = call_timeout.clamp(SHUTDOWN_CALL_TIMEOUT_MIN, SHUTDOWN_CALL_TIMEOUT);
        let report = match admin_call_with_timeout(meta, call, call_timeout).await {
            Ok(reply) => {
                first_error = None;
                reply.into_flushed()?
            }
            // The call may have failed during a leader election, so retry until `--timeout` has
            // passed without progress.
            Err(e) if last_progress.elapsed() < timeout => {
                tracing::debug!(error = %e, "the shutdown call failed, trying again");
                first_error.get_or_insert(e);
                FlushReport { dirty_inode_count: fewest_remaining, ..FlushReport::default() }
            }
            Err(e) => {
                let (seconds, e) = (timeout.as_secs(), first_error.unwrap_or(e));
                let why = format!("the cluster did not shut down within {seconds} s: {e}");
                let advice = "`ebb down --keep` stops it without a flush. It then still owns the \
                              bucket, so another cluster needs --steal-bucket";
                let error = CliError::data_at_risk(why).with_list(describe_s3_errors(meta).await);
                return Err(error.with_line(advice));
            }
        };
        // Act on Ctrl-C only between two `AdminCall::Shutdown` calls. A shutdown call that is
        // still running may give up the cluster's ownership of the bucket. That must not happen
        // after an interrupt, when the caller has allowed writes again.
        ensure_not_interrupted(interrupted)?;
        if report.dirty_inode_count == 0 {
            return Ok(());
        }
        // The count is unknown while no call has succeeded.
        if report.dirty_inode_count != u64::MAX {
            progress(format!("flushing to the bucket: {} left", report.dirty_inode_count));
        }
        if report.dirty_inode_count < fewest_remaining
            || report.flushed_inode_count > 0
            || report.is_uploading
        {
            fewest_remaining = report.dirty_inode_count;
            last_progress = Instant::now();
        }
        if last_progress.elapsed() >= timeout {
            let s3_errors = describe_s3_errors(meta).await;
            return Err(CliError::data_at_risk(format!(
                "the bucket is not up to date: {} left, and no progress for {} s; the cluster \
                 still runs.",
                // Not each of them is a file: a request that S3 may still apply counts, too.
                output::format_count(report.dirty_inode_count, "bucket operation"),
                timeout.as_secs()
            ))
            .with_list(s3_errors)
            .with_paths(&report.failed_paths_and_reasons)
            .with_line(
                "`ebb down --keep` stops it and keeps this work for the next `ebb up`; \
                 `ebb down --abandon` drops it, with all data that is not in the bucket.",
            ));
        }
        tokio::time::sleep(SHUTDOWN_POLL_INTERVAL).await;
    }
}

/// Fails if a program writes to one of `mounts`, because the bucket would get only the beginning of
/// its file.
async fn ensure_no_writers(mounts: &[String]) -> Result<(), CliError> {
    let replies = join_all(mounts.iter().map(|mount| has_writers(mount))).await;
    let Some((mount, _)) = mounts.iter().zip(replies).find(|(_, is_written)| *is_written) else {
        return Ok(());
    };
    let why = format!("files in {mount} are open for writing; the cluster still runs.");
    Err(CliError::data_at_risk(why).with_line(&format!(
        "Stop the programs that `fuser -vm {mount}` lists, and run `ebb down`. If there are none, \
         the mount is still sending closed files: see `ebb status`."
    )))
}

/// Fails if the user has pressed Ctrl-C.
fn ensure_not_interrupted(interrupted: &AtomicBool) -> Result<(), CliError> {
    match interrupted.load(Ordering::Relaxed) {
        true => Err(CliError::data_at_risk("interrupted; the cluster still runs")),
        false => Ok(()),
    }
}

/// Fails if the cluster has running jobs (directories of temporary files), because a shutdown would
/// lose their files. With `--end-jobs`, ends these jobs instead. With `--abandon`, ignores them.
async fn ensure_no_running_jobs(cli: &GlobalOptions, args: &DownArgs) -> Result<(), CliError> {
    // A failed status request is treated as "no running jobs". That is safe: the
    // `AdminCall::Shutdown` request that follows waits longer for the leader, and checks for jobs
    // again.
    let has_no_jobs = fetch_cluster_status(&find::admin_meta_client(cli)?)
        .await
        .map_or(true, |s| s.jobs.jobs == 0);
    if has_no_jobs || args.abandon {
        return Ok(());
    }
    let jobs = jobs::fetch_all_jobs(cli).await?;
    let live: Vec<&JobInfo> = jobs.iter().filter(|job| !job.has_ended).collect();
    if live.is_empty() {
        return Ok(());
    }
    if args.end_jobs {
        return jobs::end_jobs(cli, &live.iter().map(|job| job.dir_name()).collect::<Vec<_>>())
            .await;
    }
    let lines = live
        .iter()
        .map(|job| format!("{} {}", job.dir_name(), jobs::describe_job_age_and_holder(job)));
    Err(CliError::data_at_risk("there are jobs, and S3 doesn't get their files:")
        .with_list(lines)
        .with_line(
            "`ebb down --end-jobs` ends them and removes their files; `ebb down --keep` keeps both \
             for the next `ebb up`",
        ))
}
