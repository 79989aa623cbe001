//! `ebb job run`: keeps a job alive for as long as a command runs (docs/use/JOBS.md).
//!
//! The job lives as long as this process's session with the cluster. A suspended process doesn't
//! renew its session. So before Ctrl-Z suspends this process, the process asks the metadata leader
//! to keep the job for [`SUSPENDED_JOB_GRACE_PERIOD`].

use super::commands::JobResourceHintArgs;
use crate::files::session::with_labelled_session;
use clap::Args;
use ebb_cli::child::{CaughtSignals, cluster_environment, exit_code, forward_signal};
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_client::{ClientError, FileSystem, JobInfo};
use ebb_metaplane_protocol::FsError;
use futures::FutureExt;
use nix::sys::signal::{Signal, raise};
use std::ffi::OsString;
use std::time::Duration;
use tokio::process::Command;

/// How long a job is kept alive after `ebb job run` was suspended (Ctrl-Z). The time is limited,
/// because a process that is killed while suspended can't end its job.
const SUSPENDED_JOB_GRACE_PERIOD: Duration = Duration::from_secs(24 * 3_600);
/// Timeout of the call that asks the metadata leader to keep a job alive while `ebb job run` is
/// suspended. The process makes this call when it gets Ctrl-Z.
const JOB_HOLD_CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The command-line arguments of `ebb job run`.
#[derive(Args, Debug)]
pub(crate) struct JobRunArgs {
    /// Label for the job; the name of the job's directory starts with it
    #[arg(long, value_name = "LABEL", default_value = "job")]
    pub label: String,
    #[command(flatten)]
    pub hints: JobResourceHintArgs,
    /// Command to run in the job, with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

/// Runs a command in a job, and exits with the command's exit code.
pub(crate) async fn job_run_command(
    cli: &GlobalOptions,
    args: &JobRunArgs,
) -> Result<(), CliError> {
    use Signal::{SIGHUP, SIGINT, SIGTERM, SIGTSTP, SIGTTIN, SIGTTOU};
    let session_label = format!("ebb job run {}", args.command[0].to_string_lossy());
    let (code, ended) = with_labelled_session(cli, &session_label, async |fs| {
        let cluster = fs.cluster();
        // Catch signals before the job begins, so that no signal ends this process and leaves the
        // job behind.
        let end_signals = CaughtSignals::catch(&[SIGTERM, SIGHUP, SIGINT])?;
        let stop_signals = CaughtSignals::catch(&[SIGTSTP, SIGTTIN, SIGTTOU])?;
        let job = cluster.begin_job(&args.label, (&args.hints).into(), Duration::ZERO).await?;
        let code = run_child_in_job(cli, fs, &args.command, &job, end_signals, stop_signals).await;
        let ended = crate::jobs::commands::end_job_and_print_usage(cli, fs, job.id).await;
        Ok((code?, ended))
    })
    .await?;
    match ended {
        Err(ClientError::Fs(FsError::NoJob(number))) => {
            let why = "a command ended it, this process was stopped for too long, or this machine \
                       was cut off from the cluster";
            Err(CliError::with_code(
                format!("job {number} ended before its command: {why}"),
                code.max(1),
            ))
        }
        Err(e) => Err(e.into()),
        Ok(()) if code == 0 => Ok(()),
        Ok(()) => std::process::exit(code.into()),
    }
}

/// Runs the command with the job's directory in its environment. Returns its exit code, as a shell
/// reports it.
async fn run_child_in_job(
    cli: &GlobalOptions,
    fs: &FileSystem,
    command: &[OsString],
    job: &JobInfo,
    mut end_signals: CaughtSignals,
    mut stop_signals: CaughtSignals,
) -> Result<u8, CliError> {
    let program = command[0].to_string_lossy();
    let failed = |e: std::io::Error| CliError::with_code(format!("cannot run {program}: {e}"), 127);
    let mut child = Command::new(&command[0])
        .args(&command[1..])
        .envs(cluster_environment(cli))
        .env("EBB_JOB", crate::jobs::paths::job_dir_env_value(fs, &job.dir_path()).await)
        .env("EBB_JOB_PATH", job.dir_path())
        .spawn()
        .map_err(failed)?;
    loop {
        tokio::select! {
            ended = child.wait() => return ended.map(exit_code).map_err(failed),
            signal = end_signals.next() => forward_signal(&child, signal),
            signal = stop_signals.next() => {
                suspend_self_keeping_job_alive(fs, job, &mut stop_signals, signal == Signal::SIGTSTP).await?;
            }
        }
    }
}

/// Asks the metadata leader to keep the job alive, and then suspends this process with SIGSTOP,
/// unless SIGCONT has arrived meanwhile. Returns when the process is continued. Tells the user
/// about the suspension only if `is_in_foreground` is set.
async fn suspend_self_keeping_job_alive(
    fs: &FileSystem,
    job: &JobInfo,
    stop_signals: &mut CaughtSignals,
    is_in_foreground: bool,
) -> Result<(), CliError> {
    let (cluster, name) = (fs.cluster(), job.dir_name());
    let notify = |text: String| ebb_cli::output::print_note(&format!("ebb: {text}"));
    let mut continued = CaughtSignals::catch(&[Signal::SIGCONT])?;
    let held = tokio::time::timeout(
        JOB_HOLD_CALL_TIMEOUT,
        cluster.take_over_job_hold(job.id, SUSPENDED_JOB_GRACE_PERIOD),
    )
    .await;
    if is_in_foreground {
        let hours = SUSPENDED_JOB_GRACE_PERIOD.as_secs() / 3_600;
        notify(match held {
            Ok(Ok(_)) => format!("job {name} waits {hours} hours for its command to continue"),
            Ok(Err(e)) => format!("cannot hold job {name}: {e}"),
            Err(_) => format!(
                "the cluster doesn't answer: job {name} ends in 30 s, unless its command continues"
            ),
        });
    }
    // Discard the stop signals that arrived while this process waited for the metadata leader
    // above, so that a second Ctrl-Z doesn't suspend the process twice.
    while stop_signals.next().now_or_never().is_some() {}
    if continued.next().now_or_never().is_none() {
        let _ = raise(Signal::SIGSTOP);
    }
    // A job (a directory of temporary files) lives as long as the session that holds it. The old
    // session may have expired while this process was suspended, so let the current session hold
    // the job.
    if let Err(e) = cluster.take_over_job_hold(job.id, Duration::ZERO).await {
        notify(format!("cannot hold job {name} again: {e}"));
    }
    Ok(())
}
