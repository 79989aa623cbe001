//! What `ebb up` does without `--detach`: it stays until Ctrl-C or a signal, or runs a command.

use super::down::{DownArgs, shut_down_cluster};
use super::local::is_controller_running;
use super::orderly::{self, is_alive, local_process_of};
use super::permissions::set_private_umask;
use super::up::{CLUSTER_START_POLL_INTERVAL, UpArgs, start_cluster};
use crate::files::flush::flush_everything;
use crate::jobs::commands::fetch_all_jobs;
use crate::mount::commands::{MountProcess, mount_detached, prepare_mount_point, unmount};
use crate::mount::run::{exit_like_command, run_command_in_mount};
use ebb_cli::child::CaughtSignals;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_controller::run::send_admin_call;
use ebb_controller::{ClusterDir, process};
use ebb_metaplane_protocol::AdminCall;
use ebb_rpc::awake::Instant;
use nix::sys::signal::Signal::{SIGINT, SIGTERM, SIGUSR1, SIGUSR2};
use nix::sys::signal::kill;
use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::Duration;

/// The upload after the command gives up after this long without progress.
const UPLOAD_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the session of a client that was killed may last.
const DEAD_SESSION_WAIT_MAX: Duration = Duration::from_secs(45);

/// Waits for Ctrl-C, and then runs `ebb down`. If this command has started the cluster, it passes
/// other signals on, because a container's runtime signals only the first process (R292).
pub(super) async fn wait_and_stop(
    cli: &GlobalOptions,
    args: &UpArgs,
    has_started: bool,
    mount: Option<MountProcess>,
) -> Result<(), CliError> {
    let cluster_dir = find::local_cluster_dir(cli)?;
    let caught = if has_started { &[SIGINT, SIGTERM, SIGUSR1, SIGUSR2][..] } else { &[SIGINT] };
    let mut signals = CaughtSignals::catch(caught)?;
    if !cli.json {
        output::print_line(
            "running in the foreground: Ctrl-C flushes everything to the bucket and stops the \
             cluster; with --detach it keeps running",
        )?;
    }
    if signals.next().await != SIGINT {
        if let Some((mount, dir)) = mount.zip(args.mount.as_ref()) {
            mount.request_stop();
            output::print_note(&format!(
                "ebb: uploading. {0} stays mounted until the other programs of this job have \
                 ended; `ebb umount {0}` ends it now",
                dir.display()
            ));
        }
        tokio::select! {
            stopped = stop_in_order(cli, &cluster_dir) => return stopped,
            () = async { while signals.next().await != SIGINT {} } => {}
        }
    }
    if let Some(dir) = args.mount.as_ref().filter(|dir| ebb_fuse::is_mounted(dir)) {
        unmount(dir, false)?;
    }
    shut_down_cluster(cli, &DownArgs { keep: false, abandon: false, end_jobs: false, timeout: 60 })
        .await
}

/// One use of a cluster by `ebb up --run`.
struct ClusterUse {
    /// From [`lock_for_use`].
    lock: File,
    has_started: bool,
    /// The labels of the sessions that were left from a kill when the use began.
    dead_sessions: Vec<String>,
}

/// Runs `ebb up --mount DIR --run COMMAND…`.
pub(super) async fn run_command_in_cluster(
    cli: &GlobalOptions,
    args: &UpArgs,
    dir: &Path,
) -> Result<(), CliError> {
    let dir = prepare_mount_point(dir)?;
    let cluster_dir = find::local_cluster_dir(cli)?;
    let mut used = None;
    let mounting = async {
        let umask_of_user = set_private_umask();
        let lock = lock_for_use(&cluster_dir).await?;
        let has_started = start_cluster(cli, args).await?;
        let mut dead_sessions = fetch_client_labels(cli).await.unwrap_or_default();
        dead_sessions.retain(|label| seems_dead(label));
        used = Some(ClusterUse { lock, has_started, dead_sessions });
        nix::sys::stat::umask(umask_of_user);
        mount_detached(cli, &dir).await
    };
    let ran = run_command_in_mount(cli, &dir, mounting, &args.run).await;
    let stored = match used {
        Some(used) => tokio::select! {
            stored = upload_and_stop_if_unused(cli, &cluster_dir, &used) => stored,
            () = wait_for_ctrl_c() => Err(CliError::data_at_risk(
                "interrupted; the cluster goes on uploading: see `ebb status`",
            )),
        },
        None => Ok(()),
    };
    let (code, durable) = ran?;
    exit_like_command(code, durable.and(stored))
}

/// Takes a shared lock on the cluster's directory. An `ebb up --run` stops the cluster only with
/// the exclusive lock, so never under another one that is still starting.
async fn lock_for_use(cluster_dir: &ClusterDir) -> Result<File, CliError> {
    let dir = cluster_dir.dir();
    let failed = |e| CliError::at_path(dir, e);
    let file = std::fs::create_dir_all(dir).and_then(|()| File::open(dir)).map_err(failed)?;
    while matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
        tokio::time::sleep(CLUSTER_START_POLL_INTERVAL).await;
    }
    Ok(file)
}

/// Returns at a SIGINT that probably comes from the keyboard.
async fn wait_for_ctrl_c() {
    while tokio::signal::ctrl_c().await.is_ok() {
        if ebb_fuse::is_in_foreground_of_terminal() {
            return;
        }
    }
    std::future::pending().await
}

async fn upload_and_stop_if_unused(
    cli: &GlobalOptions,
    cluster_dir: &ClusterDir,
    used: &ClusterUse,
) -> Result<(), CliError> {
    // A signal to the whole job has reached the controller, too, which then stops by itself.
    let flushed = tokio::select! {
        biased;
        () = wait_for_end_of_controller(cluster_dir) => return report_stop(cli, cluster_dir),
        flushed = flush_everything(cli, UPLOAD_STALL_TIMEOUT) => flushed,
    };
    let is_stopping = || orderly::is_under_way(cluster_dir) || !is_controller_running(cluster_dir);
    let why = match flushed {
        Err(error) if !is_stopping() => {
            let advice = "The cluster keeps its data, and goes on uploading: see `ebb status`.";
            return Err(CliError::from_lines(&error.to_string(), 5).with_line(advice));
        }
        Ok(()) if !used.has_started && !is_stopping() => "this command hasn't started the cluster",
        Ok(()) if !is_stopping() && has_other_users(cli, used).await && !is_stopping() => {
            "others use the cluster"
        }
        _ => return stop_in_order(cli, cluster_dir).await,
    };
    output::print_note(&format!("ebb: everything is in the bucket; {why}, so it stays"));
    Ok(())
}

/// The labels of the cluster's sessions, without those of gateways.
async fn fetch_client_labels(cli: &GlobalOptions) -> Result<Vec<String>, CliError> {
    let call = AdminCall::Labels { prefix: String::new(), is_cluster_key_required: false };
    let mut labels = send_admin_call(&find::admin_meta_client(cli)?, call).await?.into_labels()?;
    labels.retain(|label| !label.starts_with(ebb_gateway::SESSION_LABEL_PREFIX));
    Ok(labels)
}

/// Whether a session's process is not on this machine. It may be in another PID namespace.
fn seems_dead(label: &str) -> bool {
    local_process_of(label).is_some_and(|pid| !is_alive(pid))
}

/// Whether the cluster has a job or another client. If not, the lock is exclusive afterwards.
async fn has_other_users(cli: &GlobalOptions, used: &ClusterUse) -> bool {
    let deadline = Instant::now() + DEAD_SESSION_WAIT_MAX;
    let ask = async {
        loop {
            let mut labels = fetch_client_labels(cli).await?;
            labels.retain(|label| !(used.dead_sessions.contains(label) && seems_dead(label)));
            if labels.is_empty() {
                return Ok::<_, CliError>(fetch_all_jobs(cli).await?.iter().any(|j| !j.has_ended));
            }
            if !labels.iter().all(|label| seems_dead(label)) || Instant::now() > deadline {
                return Ok(true);
            }
            tokio::time::sleep(CLUSTER_START_POLL_INTERVAL).await;
        }
    };
    matches!(used.lock.try_lock(), Err(TryLockError::WouldBlock)) || ask.await.unwrap_or(false)
}

/// Begins an orderly shutdown, and waits for its end.
async fn stop_in_order(cli: &GlobalOptions, cluster_dir: &ClusterDir) -> Result<(), CliError> {
    process::running_pid(cluster_dir, "controller").map(|pid| kill(pid, SIGTERM));
    let spinner = output::spinner("uploading, and stopping the servers", cli.json);
    wait_for_end_of_controller(cluster_dir).await;
    spinner.finish_and_clear();
    report_stop(cli, cluster_dir)
}

async fn wait_for_end_of_controller(cluster_dir: &ClusterDir) {
    while is_controller_running(cluster_dir) {
        tokio::time::sleep(CLUSTER_START_POLL_INTERVAL / 4).await;
    }
}

/// Fails unless the stopped cluster has released its bucket.
fn report_stop(cli: &GlobalOptions, cluster_dir: &ClusterDir) -> Result<(), CliError> {
    let dir = cluster_dir.dir().display();
    if orderly::released_incarnation(cluster_dir).is_none() && cluster_dir.has_metadata() {
        return Err(CliError::data_at_risk(format!(
            "the cluster has stopped, and may have data that the bucket lacks. Keep {dir}, and run \
             `ebb up`, then `ebb down`. The cause is in {}",
            cluster_dir.log_path("controller").display()
        )));
    }
    if !cli.json {
        output::print_note("ebb: the cluster is down; everything is in the bucket");
    }
    Ok(())
}
