//! The part of `ebb up` that moves a running cluster to this executable: an upgrade, or a rollback.
//! It replaces the controller, which then restarts the servers ([`ebb_controller::roll`]).

use super::local::is_controller_running;
use super::up::{CLUSTER_START_POLL_INTERVAL, CLUSTER_START_TIMEOUT, spawn_controller};
use ebb_cli::exit::CliError;
use ebb_cli::output::format_count;
use ebb_controller::layout::ClusterDir;
use ebb_controller::run::{ROLL_IN_PROGRESS_FILE, fetch_cluster_status, send_admin_call};
use ebb_controller::{ControllerError, process, program};
use ebb_dataplane_protocol::ProtocolVersion;
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_metaplane_protocol::upgrade::{ServerProgram, UpgradeCall};
use ebb_metaplane_protocol::{AdminCall, ClusterStatus};
use ebb_rpc::awake::Instant;
use ebb_rpc::{CallerIdentity, MetaClient, RpcError};
use nix::sys::signal::{Signal, kill};
use std::time::Duration;

/// How long the old controller may take to die, and the new one to start.
const CONTROLLER_SWITCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Refuses a cluster whose protocol version this program doesn't support. Changes nothing.
pub(super) fn check_cluster_version(cluster_dir: &ClusterDir) -> Result<(), CliError> {
    if !cluster_dir.has_cluster_config() {
        return Ok(());
    }
    // Not by the configuration, because a later release's may be unreadable.
    let dirs = std::fs::read_dir(cluster_dir.dir()).into_iter().flatten().flatten();
    let mut of_voters =
        dirs.filter(|entry| entry.file_name().to_string_lossy().starts_with("meta"));
    of_voters.try_for_each(|entry| match entry.path().is_dir() {
        true => ebb_metaplane::check_data_dir_version(&entry.path())
            .map_err(|e| CliError::new(format!("nothing was changed: {e}"))),
        false => Ok(()),
    })
}

/// Returns `None` if the cluster has not published its servers' addresses.
fn controller_meta_client(cluster_dir: &ClusterDir) -> Result<Option<MetaClient>, CliError> {
    let Ok(endpoints) = cluster_dir.load_endpoints() else { return Ok(None) };
    let identity = CallerIdentity::new(cluster_dir.load_cluster_key()?, CallerRole::Controller);
    Ok(Some(MetaClient::new(endpoints.meta, identity)))
}

/// Says why this program can't replace the running one, and what to do. Each such program would
/// stop serving, or lose what a client has queued.
fn why_no_roll_is_possible(status: &Result<ClusterStatus, ControllerError>) -> Option<String> {
    const STOP_FIRST: &str = "Unmount, run `ebb down --keep` with the program that runs, and then `ebb up` with this one";
    let upgrade = match status {
        Ok(status) => &status.upgrade,
        Err(ControllerError::Meta(RpcError::Version { theirs, .. })) => {
            return Some(match theirs.newest < ProtocolVersion::OLDEST_PEER {
                true => format!("the cluster is more than one release older. {STOP_FIRST}"),
                false => "the cluster is more than one release newer than this program".to_owned(),
            });
        }
        Err(ControllerError::Meta(RpcError::Malformed(_))) => {
            return Some(format!("the cluster runs a build from before a release. {STOP_FIRST}"));
        }
        Err(_) => return None,
    };
    // The older clients of the previous release are two releases older than this program.
    let is_previous_release = |server: &ServerProgram| {
        server.program.as_ref().is_none_or(|p| p.versions.newest < ProtocolVersion::NEWEST)
    };
    if upgrade.older_client_count > 0 && upgrade.servers.iter().all(is_previous_release) {
        let clients = upgrade.older_clients.join("; ");
        return Some(format!(
            "these clients are too old for this program. Upgrade or stop them: {clients}"
        ));
    }
    (upgrade.cluster_version < ProtocolVersion::OLDEST_PEER)
        .then(|| "the last upgrade isn't finished: run `ebb upgrade finish` first".to_owned())
}

/// Moves all of the cluster's processes to this executable, and returns whether there were any to
/// move. After an error the cluster keeps running, and its controller keeps trying.
pub(super) async fn roll_to_own_executable(
    cluster_dir: &ClusterDir,
    has_nodes_elsewhere: bool,
    progress: impl Fn(&str),
) -> Result<bool, CliError> {
    let outdated = program::outdated_processes(cluster_dir);
    let controller = process::running_pid(cluster_dir, "controller");
    let is_unfinished = cluster_dir.path_in_run_dir(ROLL_IN_PROGRESS_FILE).exists();
    let some_pid = outdated.first().map(|(_, pid)| *pid).or(controller.filter(|_| is_unfinished));
    let Some(some_pid) = some_pid else { return Ok(false) };
    if let Some(meta) = controller_meta_client(cluster_dir)? {
        let status = fetch_cluster_status(&meta).await;
        if let Some(why) = why_no_roll_is_possible(&status) {
            return Err(CliError::new(format!("nothing was changed: {why} (docs/run/UPGRADE.md)")));
        }
        match status {
            // A new controller would cancel the shutdown.
            Ok(status) if status.shutting_down && controller.is_some() => return Ok(false),
            // The machines that start later may still have the old program, and the cluster doesn't
            // see them. So the operator must finish this upgrade.
            Ok(status)
                if has_nodes_elsewhere
                    && status.upgrade.cluster_version < ProtocolVersion::NEWEST =>
            {
                send_admin_call(&meta, AdminCall::Upgrade(UpgradeCall::Hold)).await?;
            }
            // A cluster that doesn't answer may need just this rollback.
            _ => {}
        }
    }
    let failed = super::up::failed_server_name_and_error(cluster_dir, &[]).map(|(name, _)| name);
    // The controller of an unfinished roll is replaced, too. Its servers inherit what may have made
    // them fail: its seccomp filter, its limits, and the settings that it has read.
    if is_unfinished || controller.is_none_or(program::is_outdated) {
        // The servers keep the environment that the cluster was started with, because this shell
        // may lack the bucket's credentials.
        let environment = program::environment_of(controller.unwrap_or(some_pid));
        // At SIGTERM the controller would shut the cluster down. It has no state to lose.
        controller.map(|pid| kill(pid, Signal::SIGKILL));
        let has_ended = || !is_controller_running(cluster_dir);
        wait_for(has_ended, cluster_dir, "the old controller does not end").await?;
        // The last controller may just have begun another start that will fail.
        let is_ready =
            |name: &String| cluster_dir.path_in_run_dir(&format!("{name}.ready")).exists();
        if let Some(name) = failed.filter(|name| !is_ready(name)) {
            let starting = || process::running_pid(cluster_dir, &name);
            starting().map(|pid| kill(pid, Signal::SIGKILL));
            wait_for(|| starting().is_none(), cluster_dir, "a failed server does not end").await?;
        }
        super::up::remove_start_error_files(cluster_dir);
        spawn_controller(cluster_dir, environment)?;
        let has_started = || is_controller_running(cluster_dir);
        wait_for(has_started, cluster_dir, "the controller does not start").await?;
    } else {
        super::up::remove_start_error_files(cluster_dir);
    }
    let (mut left_before, mut progress_at) = (usize::MAX, Instant::now());
    loop {
        let left = program::outdated_processes(cluster_dir).len();
        if left < left_before {
            (left_before, progress_at) = (left, Instant::now());
            progress(&format!(
                "restarting one server at a time: {} left",
                format_count(left as u64, "server")
            ));
        }
        let why = match super::up::failed_server_name_and_error(cluster_dir, &[]) {
            Some((name, message)) => super::up::server_start_error(cluster_dir, &name, &message),
            None if left == 0 && !cluster_dir.path_in_run_dir(ROLL_IN_PROGRESS_FILE).exists() => {
                return Ok(true);
            }
            None if process::running_pid(cluster_dir, "controller")
                .is_none_or(program::is_outdated) =>
            {
                CliError::new("the controller has ended, or another `ebb up` has replaced it")
            }
            None if progress_at.elapsed() > CLUSTER_START_TIMEOUT => CliError::new(
                "a server is down, or its data is not in sync, so no other may restart (`ebb status`)",
            ),
            None => {
                tokio::time::sleep(CLUSTER_START_POLL_INTERVAL).await;
                continue;
            }
        };
        return Err(why.context(format!(
            "the upgrade has stopped with {} to go. `ebb up` continues it, and `ebb up` of the \
             previous program undoes it",
            format_count(left as u64, "server")
        )));
    }
}

async fn wait_for(
    condition: impl Fn() -> bool,
    cluster_dir: &ClusterDir,
    otherwise: &str,
) -> Result<(), CliError> {
    let deadline = Instant::now() + CONTROLLER_SWITCH_TIMEOUT;
    while !condition() {
        if Instant::now() > deadline {
            let log = process::last_log_line(cluster_dir, "controller");
            return Err(CliError::new(format!("{otherwise}: {log}")));
        }
        tokio::time::sleep(CLUSTER_START_POLL_INTERVAL / 10).await;
    }
    Ok(())
}
