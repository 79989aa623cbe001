//! The orderly shutdown of a local cluster, after a signal from outside (docs/change/PROTOCOL.md,
//! R292). The machine may be about to go away, with the only copy of what the bucket lacks.
//!
//! 1. The controller creates `run/signalled`. A server that sees it ignores its own signal.
//! 2. The cluster uploads without a delay, and serves while a mount on this machine does.
//! 3. It blocks writes, uploads the rest and releases the bucket, as for `ebb down`.
//! 4. `run/down` records the release. The servers stop, and keep their data.
//! 5. The next controller deletes that data if another cluster has owned the bucket since.

use super::down::flush_until_clean;
use super::launch::{LocalServerLauncher, S3_START_TIMEOUT_S, bucket_config};
use super::local::is_controller_running;
use crate::files::flush::flush_everything;
use crate::files::session::with_session;
use crate::jobs::commands::fetch_all_jobs;
use crate::mount::commands::local_mount_points;
use ebb_cli::admin::STATUS_TIMEOUT;
use ebb_cli::child::CaughtSignals;
use ebb_cli::exit::CliError;
use ebb_cli::find;
use ebb_cli::target::GlobalOptions;
use ebb_controller::layout::write_atomically;
use ebb_controller::run::{
    KEEP_REQUEST_FILE, RELEASE_RECORD_PREFIX, SHUTDOWN_REQUEST_FILE, SIGNALLED_FILE,
    admin_call_with_timeout, fetch_cluster_status, fetch_mount_labels, lock_cluster_dir,
    send_admin_call,
};
use ebb_controller::{ClusterDir, LocalCluster, process};
use ebb_dataplane_protocol::{Incarnation, InodeId};
use ebb_fuse::MountStats;
use ebb_metaplane_protocol::AdminCall;
use ebb_rpc::MetaClient;
use ebb_rpc::awake::Instant;
use futures::FutureExt;
use nix::sys::signal::Signal::{SIGHUP, SIGINT, SIGTERM, SIGUSR1, SIGUSR2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

/// The signals with which a batch system or a service manager ends a job, or announces its end.
const STOP_SIGNALS: [Signal; 5] = [SIGTERM, SIGINT, SIGHUP, SIGUSR1, SIGUSR2];
/// How much later than a server the controller may get a signal that goes to the whole job.
const CONTROLLER_SIGNAL_DELAY_MAX: Duration = Duration::from_secs(1);
/// The last flush gives up after this long without progress.
const LAST_FLUSH_STALL_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Catches the signals that stop a cluster. SIGHUP stays ignored under `nohup`.
fn catch_stop_signals() -> Result<CaughtSignals, CliError> {
    let mut signals = STOP_SIGNALS.to_vec();
    signals.retain(|signal| *signal != SIGHUP || !ebb_fuse::is_signal_ignored(SIGHUP as i32));
    CaughtSignals::catch(&signals)
}

/// Whether an orderly shutdown runs.
pub(super) fn is_under_way(cluster_dir: &ClusterDir) -> bool {
    cluster_dir.path_in_run_dir(SIGNALLED_FILE).exists() && is_controller_running(cluster_dir)
}

/// The cluster's incarnation, if its last stop has released the bucket.
pub(super) fn released_incarnation(cluster_dir: &ClusterDir) -> Option<Incarnation> {
    let text = std::fs::read_to_string(cluster_dir.path_in_run_dir(SHUTDOWN_REQUEST_FILE)).ok()?;
    text.strip_prefix(RELEASE_RECORD_PREFIX)?.parse().ok().map(Incarnation)
}

/// Tells a controller to stop its servers at once, without a flush.
pub(super) fn request_stop_without_flush(
    cluster_dir: &ClusterDir,
    controller: Pid,
) -> Result<(), CliError> {
    let file = cluster_dir.path_in_run_dir(KEEP_REQUEST_FILE);
    // Without content, the file can be created on a full disk.
    std::fs::write(&file, "").map_err(|e| CliError::at_path(&file, e))?;
    kill(controller, SIGTERM)
        .map_err(|e| CliError::new(format!("cannot signal the controller: {e}")))
}

/// Returns a future that completes when a signal ends the server with this configuration file.
///
/// A controller stops its servers with SIGINT. Any other signal may have gone to the whole job, and
/// then ends no server before the controller does.
pub(crate) fn wait_for_server_stop_signal(
    config_file: &Path,
) -> Result<impl Future<Output = ()> + Send + use<>, CliError> {
    let cluster_dir = config_file.ancestors().nth(2).map(ClusterDir::new);
    let cluster_dir = cluster_dir.filter(is_controller_running);
    let mut signals = match cluster_dir {
        Some(_) => catch_stop_signals()?,
        None => CaughtSignals::catch(&[SIGTERM, SIGINT])?,
    };
    Ok(async move {
        let first = signals.next().await;
        let Some(cluster_dir) = cluster_dir.filter(|_| first != SIGINT) else { return };
        let deadline = Instant::now() + CONTROLLER_SIGNAL_DELAY_MAX;
        while is_under_way(&cluster_dir)
            || Instant::now() < deadline && is_controller_running(&cluster_dir)
        {
            if tokio::time::timeout(POLL_INTERVAL, signals.next()).await == Ok(SIGINT) {
                return;
            }
        }
    })
}

/// Runs the controller of the cluster in `cluster_dir`, until `ebb down` or a signal ends it.
pub(crate) async fn run_controller(cluster_dir: ClusterDir) -> Result<(), CliError> {
    let signals = catch_stop_signals()?;
    let _lock = lock_cluster_dir(&cluster_dir).await?;
    let ready_file = cluster_dir.path_in_run_dir("controller.ready");
    let checked = delete_data_if_bucket_was_taken(&cluster_dir).await;
    super::launch::write_start_error_file_if_failed(Some(ready_file), checked)?;
    // In a task of its own, the shutdown goes on while the controller restarts a server.
    let shutdown = tokio::spawn(shut_down_at_signal(cluster_dir.clone(), signals));
    Ok(ebb_controller::run(cluster_dir, LocalServerLauncher, shutdown.map(drop)).await?)
}

/// Makes a cluster start from its bucket if it has released it, and another cluster has owned it
/// since. Each controller removes the record of the release before a server starts, also one of the
/// previous release. So no data is deleted that the bucket lacks.
async fn delete_data_if_bucket_was_taken(cluster_dir: &ClusterDir) -> Result<(), CliError> {
    let config = cluster_dir.load_config()?;
    let is_shared = !config.embedded_s3 && !config.read_only;
    let Some(incarnation) = released_incarnation(cluster_dir).filter(|_| is_shared) else {
        return Ok(());
    };
    let bucket = bucket_config(&config).map_err(CliError::usage)?;
    let timeout = Duration::from_secs(S3_START_TIMEOUT_S);
    let owner = ebb_metaplane::read_last_bucket_owner(bucket, timeout).await;
    let owner = owner.map_err(CliError::s3)?;
    if owner != Some((config.cluster.0.to_string(), incarnation)) {
        tracing::info!("another cluster has owned the bucket: starting from the bucket");
        LocalCluster::attach_to_running_servers(cluster_dir.clone(), config, LocalServerLauncher)?
            .wipe_metadata_and_node_dirs()?;
    }
    Ok(())
}

/// Waits for a signal, and returns when the servers may stop. `ebb down --keep` may ask for that at
/// any time.
async fn shut_down_at_signal(cluster_dir: ClusterDir, mut signals: CaughtSignals) {
    let keep_request = cluster_dir.path_in_run_dir(KEEP_REQUEST_FILE);
    let signal = signals.next().await;
    let stop_without_flush = async {
        while !keep_request.exists() {
            signals.next().await;
        }
    };
    let upload = async {
        tracing::info!(%signal, "uploading everything before the servers stop");
        let _ = std::fs::write(cluster_dir.path_in_run_dir(SIGNALLED_FILE), "");
        upload_and_release(&cluster_dir).await
    };
    tokio::select! {
        biased;
        () = stop_without_flush => {}
        released = upload => match released {
            Ok(()) => tracing::info!("everything is in the bucket, and another cluster may take it"),
            Err(error) => {
                // The advice of `ebb down` is for a cluster that goes on.
                let why = error.to_string().replace("; the cluster still runs", "");
                let why = Vec::from_iter(why.lines().filter(|line| !line.starts_with("`ebb down")));
                tracing::error!("the servers stop, and keep the bucket: {}", why.join(" "));
            }
        },
    }
}

/// Steps 2 to 4, up to the stop.
async fn upload_and_release(cluster_dir: &ClusterDir) -> Result<(), CliError> {
    let dir = Some(cluster_dir.dir().to_owned());
    let cli = GlobalOptions { dir, cluster: None, key_file: None, token_file: None, json: true };
    let deadline = Instant::now() + Duration::from_secs(S3_START_TIMEOUT_S);
    while cluster_dir.load_endpoints().is_err() && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let meta = find::admin_meta_client(&cli)?;
    // Only this flush takes files that stay open, such as logs.
    let _ = send_admin_call(&meta, AdminCall::Flush { inode: InodeId::ROOT, wait: false }).await;
    // systemd stops a service after the mounts that need it, so one that is left would never end.
    let is_service = std::env::var("SYSTEMD_EXEC_PID") == Ok(std::process::id().to_string());
    while !is_service && has_local_mount(&cli, &meta).await {
        let _ = send_admin_call(&meta, AdminCall::SuspendFlushDelay(())).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    if let Some(job) = end_jobs_unless_one_has_files(&cli).await? {
        flush_everything(&cli, LAST_FLUSH_STALL_TIMEOUT).await?;
        return Err(CliError::data_at_risk(format!("the job {job} has files")));
    }
    flush_until_clean(&meta, false, LAST_FLUSH_STALL_TIMEOUT, &AtomicBool::new(false), drop)
        .await?;
    admin_call_with_timeout(&meta, AdminCall::ConfirmShutdown, STATUS_TIMEOUT).await?;
    let incarnation = fetch_cluster_status(&meta).await?.map.incarnation;
    let record = format!("{RELEASE_RECORD_PREFIX}{}", incarnation.0);
    Ok(write_atomically(&cluster_dir.path_in_run_dir(SHUTDOWN_REQUEST_FILE), record.as_bytes())?)
}

/// Returns the name of a job whose directory isn't empty. If there is none, ends all jobs.
async fn end_jobs_unless_one_has_files(cli: &GlobalOptions) -> Result<Option<String>, CliError> {
    let mut jobs = fetch_all_jobs(cli).await?;
    jobs.retain(|job| !job.has_ended);
    if jobs.is_empty() {
        return Ok(None);
    }
    with_session(cli, async |fs| {
        for job in &jobs {
            if !fs.readdir(job.dir, b"", 1).await?.0.is_empty() {
                return Ok(Some(job.dir_name()));
            }
        }
        for job in &jobs {
            fs.cluster().end_job(job.id).await?;
        }
        Ok(None)
    })
    .await
}

/// Whether a mount on this machine uses the cluster. If the cluster doesn't say, any mount counts.
async fn has_local_mount(cli: &GlobalOptions, meta: &MetaClient) -> bool {
    let Ok(labels) = fetch_mount_labels(meta, None, STATUS_TIMEOUT).await else {
        return !ebb_fuse::mounts().is_empty();
    };
    // The mount table lacks a mount that is detached, or is in another mount namespace.
    if labels.iter().any(|label| local_process_of(label).is_some_and(is_alive)) {
        return true;
    }
    let is_served = |dir: &String| {
        let stats = MountStats::read(Path::new(dir));
        !stats.is_err_and(|e| e.kind() == ErrorKind::NotConnected)
    };
    let dirs = local_mount_points(cli).await;
    tokio::task::spawn_blocking(move || dirs.iter().any(is_served)).await.unwrap_or(true)
}

/// The process id in a session's label, unless the label names another machine.
pub(super) fn local_process_of(label: &str) -> Option<Pid> {
    let (_, process) = label.rsplit_once(", pid ")?;
    let own_host = format!(" of {}", crate::mount::server::host_name());
    process.strip_suffix(&own_host).unwrap_or(process).parse().ok().map(Pid::from_raw)
}

pub(super) fn is_alive(pid: Pid) -> bool {
    process::process_start_time_ticks(pid).is_some()
}
