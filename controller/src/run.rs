//! The controller's loop: restarts servers, reads the cluster's status, and carries out the plan.

use crate::capacity::MachineCapacity;
use crate::error::ControllerError as Error;
use crate::exec::MachineCommandRunner;
use crate::layout::{ClusterDir, ClusterEndpoints, write_atomically};
use crate::local::{LocalCluster, ServerLauncher};
use crate::node_size::{nodes_of_another_size, plan_next_replacement};
use crate::plan::{
    ScalingAction, drop_node_starts_over_limit, plan_nodes_of_all_media,
    plan_scaling_of_remote_nodes,
};
use crate::process;
use crate::roll::{
    RestartPacer, RestartPermit, are_others_healthy, broken_outdated_server, next_outdated_server,
};
use crate::size::{NodeCountRecommendation, NodeLimitCause};
use crate::sizer::{Autoscaler, NodeProvisioningLimits};
use ebb_dataplane_protocol::auth::CallerRole as PeerRole;
use ebb_dataplane_protocol::{ClusterMap, MapVersion, StorageMedium};
use ebb_metaplane_protocol::admin::{AutoscaleLimits, VoterRole};
use ebb_metaplane_protocol::{AdminCall, AdminReply, ClusterStatus, Request};
use ebb_rpc::awake::Instant;
use ebb_rpc::{CallerIdentity, MetaClient};
use nix::fcntl::{Flock, FlockArg};
use std::fs::File;
use std::future::Future;
use std::time::Duration;

/// Pause between two iterations of the controller's loop while the cluster is idle. A dead server
/// is noticed after at most this time.
const IDLE_RECONCILE_INTERVAL: Duration = Duration::from_millis(200);
/// Pause after an iteration with actions. It is short, because the next action usually follows
/// soon. It doubles while the cluster's status doesn't change.
const BUSY_RECONCILE_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum pause between iterations while a placement group moves or a data node starts, if the
/// last iteration had no actions.
const MIGRATION_POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);
/// Timeout of a call to the metadata plane.
const ADMIN_CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The default for the maximum number of data nodes that autoscaling starts on other machines. The
/// number is low, because these machines may cost money.
const DEFAULT_REMOTE_NODES_MAX: u32 = 8;
/// Maximum number of data nodes that may be starting on this host at the same time. The limit slows
/// a large scale-up, so an operator who mistypes `ebb scale` has time to correct the number.
const CONCURRENT_NODE_STARTS_MAX: usize = 8;

/// The name of the file in `run/` by which `ebb down` asks the controller to exit. The controller
/// exits only once the metadata leader reports that the shutdown is confirmed, and can no longer be
/// cancelled.
pub const SHUTDOWN_REQUEST_FILE: &str = "down";

/// With this text and an incarnation, [`SHUTDOWN_REQUEST_FILE`] records instead that an orderly
/// shutdown has released the bucket (R292).
pub const RELEASE_RECORD_PREFIX: &str = "released by incarnation ";

/// The name of the file in `run/` which says that a signal comes from `ebb down --keep`.
pub const KEEP_REQUEST_FILE: &str = "keep";

/// The name of a file in `run/` that exists from a signal from outside until the controller ends.
pub const SIGNALLED_FILE: &str = "signalled";

/// The name of a file in `run/` that exists from the first restart of a rolling upgrade until the
/// last restarted server is ready. `ebb up` waits for its end.
pub const ROLL_IN_PROGRESS_FILE: &str = "rolling";

/// Makes this process the cluster's controller, for as long as the returned value lives. If the
/// former controller is just ending, this waits for its lock. Fails if another one runs.
pub async fn lock_cluster_dir(layout: &ClusterDir) -> Result<Flock<File>, Error> {
    let lock = wait_for_lock(layout).await?;
    for file in [KEEP_REQUEST_FILE, SIGNALLED_FILE] {
        let _ = std::fs::remove_file(layout.path_in_run_dir(file));
    }
    process::write_pid(layout, "controller", nix::unistd::getpid())?;
    Ok(lock)
}

async fn wait_for_lock(layout: &ClusterDir) -> Result<Flock<File>, Error> {
    let path = layout.path_in_run_dir("controller.lock");
    let open = File::options().create(true).truncate(false).write(true).open(&path);
    let mut file = open.map_err(Error::wrap_io_error("open", &path))?;
    let deadline = Instant::now() + ADMIN_CALL_TIMEOUT;
    loop {
        let (same, errno) = match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Ok(lock),
            Err(refused) => refused,
        };
        if errno != nix::errno::Errno::EWOULDBLOCK {
            return Err(Error::wrap_io_error("lock", path)(errno.into()));
        }
        let living = process::running_pid(layout, "controller");
        if living.is_some() || Instant::now() > deadline {
            let pid = living.map_or(0, nix::unistd::Pid::as_raw);
            return Err(Error::AlreadyRunning { dir: layout.dir().to_owned(), pid });
        }
        file = same;
        tokio::time::sleep(BUSY_RECONCILE_INTERVAL).await;
    }
}

/// Runs the controller for the cluster in the directory `layout`, until `stop` resolves or `ebb
/// down` has shut the cluster down. Then stops the cluster's servers. The caller must hold the
/// lock of [`lock_cluster_dir`].
///
/// After `ebb down`, all data is in S3. In that case the controller also stops the remote machines
/// that it started for data nodes, and deletes the data of local nodes and metadata servers.
pub async fn run(
    layout: ClusterDir,
    launch: impl ServerLauncher,
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    let request = layout.path_in_run_dir(SHUTDOWN_REQUEST_FILE);
    if request.exists() {
        // No crash may bring back the record of a release.
        write_atomically(&request, b"")?;
        let _ = std::fs::remove_file(request);
    }
    let config = layout.load_config()?;
    let key = layout.load_cluster_key()?;
    let program = config.tuning.exec.clone();
    let mut exec = match program.as_os_str().is_empty() {
        true => None,
        false => Some(MachineCommandRunner::recover_after_restart(layout.clone(), program, 0)?),
    };
    let mut cluster = LocalCluster::attach_to_running_servers(layout.clone(), config, launch)?;
    let mut meta: Option<MetaClient> = None;
    let mut published: Option<ClusterEndpoints> = None;
    let mut resumed = false;
    let mut pace = LoopPacer::default();
    let (mut sizer, mut poller) = (Autoscaler::default(), StatusPoller::default());
    // Only a controller's start can make a server outdated, so the roll ends for good.
    let mut roll = Some(RestartPacer::default());
    let started = Instant::now();
    tokio::pin!(stop);
    let is_clean = loop {
        tokio::select! {
            () = &mut stop => break false,
            () = tokio::time::sleep(pace.next_iteration_delay) => {}
        }
        if let Err(error) = cluster.supervise() {
            tracing::error!(%error, "cannot start the servers; trying again");
            continue;
        }
        if let Err(error) = cluster.retire_removed_voters().await {
            tracing::error!(%error, "cannot delete a removed voter's directory");
        }
        if let Some(pacer) = &mut roll {
            let now_ms = started.elapsed().as_millis() as u64;
            match roll_once(&mut cluster, meta.as_ref(), pacer, now_ms).await {
                Ok(true) => roll = None,
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "the upgrade waits"),
            }
        }
        let Some(addresses) = cluster.meta_addresses() else { continue };
        let endpoints = ClusterEndpoints {
            meta: addresses,
            s3: cluster.s3_url(),
            controller_pid: std::process::id() as i32,
        };
        if published.as_ref() != Some(&endpoints) {
            let text = serde_json::to_vec_pretty(&endpoints).unwrap_or_default();
            if let Err(error) = write_atomically(&layout.endpoints_file_path(), &text) {
                // Don't exit: the controller must survive a full disk, because nothing else
                // restarts the servers.
                tracing::error!(%error, "cannot publish the servers' addresses; trying again");
                continue;
            }
            let identity = CallerIdentity::new(key.clone(), PeerRole::Controller);
            meta = Some(MetaClient::new(endpoints.meta.clone(), identity));
            published = Some(endpoints);
        }
        let Some(meta) = &meta else { continue };
        if is_cluster_shutdown_confirmed(&layout, meta).await {
            break true;
        }
        let now_ms = started.elapsed().as_millis() as u64;
        match reconcile_once(
            &mut cluster,
            &mut exec,
            meta,
            &mut poller,
            !resumed,
            &mut sizer,
            now_ms,
        )
        .await
        {
            Ok(summary) => {
                resumed = true;
                pace.adapt_delay_to_progress(summary);
            }
            Err(error) => {
                tracing::warn!(%error, "this turn failed; trying again");
                pace.next_iteration_delay = IDLE_RECONCILE_INTERVAL;
            }
        }
    };
    tracing::info!("stopping");
    if let Err(error) = cluster.retire_removed_voters().await {
        tracing::error!(%error, "cannot delete a removed voter's directory");
    }
    if let Some(exec) = exec.as_mut().filter(|_| is_clean)
        && let Err(error) = exec.stop_all_machines(&cluster.config.meta_addresses(), started).await
    {
        tracing::error!(%error, "cannot note which machines were given back");
    }
    cluster.stop_all().await;
    if is_clean {
        cluster.wipe_metadata_and_node_dirs()?;
    }
    // The pid file stays: `ebb down` waits for this process, and must not assume that it has ended
    // while it still holds the lock.
    let request = is_clean.then_some(SHUTDOWN_REQUEST_FILE);
    for file in request.into_iter().chain([ROLL_IN_PROGRESS_FILE, "endpoints.json"]) {
        let _ = std::fs::remove_file(layout.path_in_run_dir(file));
    }
    Ok(())
}

/// Restarts the next outdated server if that is safe now. Returns `true` when none is left, and all
/// restarted servers are ready.
async fn roll_once<L: ServerLauncher>(
    cluster: &mut LocalCluster<L>,
    meta: Option<&MetaClient>,
    pacer: &mut RestartPacer,
    now_ms: u64,
) -> Result<bool, Error> {
    let servers = cluster.servers();
    let marker = cluster.cluster_dir.path_in_run_dir(ROLL_IN_PROGRESS_FILE);
    let Some(mut next) = next_outdated_server(&servers, None) else {
        let is_done = !marker.exists() || servers.iter().all(|server| server.is_ready);
        if is_done {
            let _ = std::fs::remove_file(marker);
        }
        return Ok(is_done);
    };
    // A server that isn't ready serves nobody, so it may restart at once.
    if next.is_ready {
        let mut reported = None;
        let ask = async {
            let Some(meta) = meta else { return Ok(false) };
            let status = fetch_cluster_status(meta).await?;
            let reported = reported.insert(status.upgrade.servers);
            let AdminReply::Voters(voters) = send_admin_call(meta, AdminCall::Voters).await? else {
                return Ok(false);
            };
            let leader = voters.iter().find(|v| v.role == VoterRole::Leader).map(|v| v.id);
            next = next_outdated_server(&servers, leader).unwrap_or(next);
            let is_serving = |node: &_| status.cut_off.iter().all(|lost| lost.node != *node);
            let is_in_sync = match next.node.filter(is_serving) {
                Some(node) => {
                    send_admin_call(meta, AdminCall::UnsyncedPgs(node)).await?
                        == AdminReply::UnsyncedPgs(0)
                }
                None => true,
            };
            Ok(is_in_sync && are_others_healthy(next, &servers, reported))
        };
        let health: Result<bool, Error> = ask.await;
        let permitted = match pacer.permit(matches!(health, Ok(true)), now_ms) {
            RestartPermit::Wait => None,
            RestartPermit::Next => Some(next),
            RestartPermit::Broken => broken_outdated_server(&servers, reported.as_deref()),
        };
        let Some(permitted) = permitted else { return health.map(|_| false) };
        next = permitted;
    }
    tracing::info!(name = %next.role.process_name(), "restarting from this program");
    write_atomically(&marker, b"")?;
    cluster.restart(&next.role).await.map(|()| false)
}

/// Whether the controller should exit because of `ebb down`. That command must have created
/// [`SHUTDOWN_REQUEST_FILE`], and the metadata leader must report the shutdown as final (R102).
///
/// If `ebb down` was killed midway, the leader cancels the shutdown. This function then removes the
/// leftover file.
async fn is_cluster_shutdown_confirmed(layout: &ClusterDir, meta: &MetaClient) -> bool {
    let file = layout.path_in_run_dir(SHUTDOWN_REQUEST_FILE);
    if !std::fs::read_to_string(&file).is_ok_and(|text| !text.starts_with(RELEASE_RECORD_PREFIX)) {
        return false;
    }
    let Ok(status) = fetch_cluster_status(meta).await else { return false };
    if !status.shutting_down {
        let _ = std::fs::remove_file(file);
    }
    status.is_down
}

/// The actions of one iteration of the controller's loop, and the state of the cluster before them.
/// Comparing two summaries shows whether the cluster makes progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ReconcileSummary {
    cluster_map_version: MapVersion,
    /// The number of placement groups that are migrating, plus the number of data nodes that are
    /// starting. While it isn't 0, the controller polls more often.
    in_progress_change_count: usize,
    actions: Vec<ScalingAction>,
}

/// Chooses the pause before the next iteration of the controller's loop. The pause is short while
/// the cluster makes progress.
struct LoopPacer {
    next_iteration_delay: Duration,
    previous_iteration: ReconcileSummary,
}

impl Default for LoopPacer {
    /// Starts with a pause of 50 ms rather than the idle 200 ms, because the cluster's servers are
    /// just starting.
    fn default() -> Self {
        Self {
            next_iteration_delay: MIGRATION_POLL_INTERVAL_MAX,
            previous_iteration: ReconcileSummary::default(),
        }
    }
}

impl LoopPacer {
    fn adapt_delay_to_progress(&mut self, summary: ReconcileSummary) {
        self.next_iteration_delay =
            match (summary.actions.is_empty(), summary.in_progress_change_count) {
                (true, 0) => IDLE_RECONCILE_INTERVAL,
                _ if summary != self.previous_iteration => BUSY_RECONCILE_INTERVAL,
                (true, _) => (self.next_iteration_delay * 2).min(MIGRATION_POLL_INTERVAL_MAX),
                (false, _) => (self.next_iteration_delay * 2).min(IDLE_RECONCILE_INTERVAL),
            };
        self.previous_iteration = summary;
    }
}

/// Runs one iteration of the controller's loop: reads the cluster's status, plans, and carries out
/// the actions. `first`: the controller has just started, so it resumes a cluster that was shutting
/// down.
async fn reconcile_once<L: ServerLauncher>(
    cluster: &mut LocalCluster<L>,
    exec: &mut Option<MachineCommandRunner>,
    meta: &MetaClient,
    poller: &mut StatusPoller,
    first: bool,
    sizer: &mut Autoscaler,
    now_ms: u64,
) -> Result<ReconcileSummary, Error> {
    let mut status = poller.fetch(meta).await?;
    if first && status.shutting_down {
        send_admin_call(meta, AdminCall::Resume).await?;
        status.shutting_down = false;
    }
    if status.desired_nodes == 0 && status.wake_nodes == 0 && !status.shutting_down {
        // A new cluster, or one that was restored from its bucket: no number of nodes was set yet.
        let nodes = cluster.config.nodes;
        let call = match cluster.config.automatic {
            true => AdminCall::Resize { nodes, reason: "the cluster is new".into() },
            false => AdminCall::SetDesiredNodes { nodes },
        };
        if cluster.config.automatic {
            send_admin_call(meta, AdminCall::EnableAutoSizing(AutoscaleLimits::default())).await?;
        }
        send_admin_call(meta, call.clone()).await?;
        return Ok(ReconcileSummary {
            actions: vec![ScalingAction::Admin(call)],
            ..ReconcileSummary::default()
        });
    }
    let machine = MachineCapacity::measure(&cluster.cluster_dir);
    let machine_max = machine.max_nodes_and_limiting_resource(&cluster.config);
    if !status.shutting_down {
        let status = status.with_only_medium(StorageMedium::Device);
        let smallest_node_capacity_bytes = status.map.nodes.iter().map(|n| n.capacity_bytes).min();
        let processors = std::thread::available_parallelism().map_or(1, |n| n.get() as u32);
        let unlimited = (u32::MAX, NodeLimitCause::Max);
        let provisioning_limits = match &exec {
            None => NodeProvisioningLimits {
                node_capacity_bytes: cluster.config.node_capacity_bytes,
                default_max_nodes_and_cause: (
                    machine.default_max_nodes(cluster.config.node_capacity_bytes, processors),
                    NodeLimitCause::Processors,
                ),
                hard_max_nodes_and_cause: if cluster.config.tuning.nodes_elsewhere {
                    unlimited
                } else {
                    machine_max
                },
                node_startup_duration_ms: None,
                has_machine_per_node: false,
            },
            Some(exec) => NodeProvisioningLimits {
                node_capacity_bytes: smallest_node_capacity_bytes
                    .unwrap_or(cluster.config.node_capacity_bytes),
                default_max_nodes_and_cause: (DEFAULT_REMOTE_NODES_MAX, NodeLimitCause::Max),
                hard_max_nodes_and_cause: unlimited,
                node_startup_duration_ms: Some(exec.machines.node_startup_duration_ms()),
                has_machine_per_node: true,
            },
        };
        // The autoscaler computes rates from the data nodes' request counters, which keep rising
        // while this process is stalled. `now_ms` excludes such stalls, so add them back. Otherwise
        // the rates would look too high.
        let now_including_stalls_ms =
            now_ms + ebb_rpc::awake::total_stall_time().as_millis() as u64;
        if let Some(desired) =
            sizer.recommend_node_count(&status, provisioning_limits, now_including_stalls_ms)
        {
            submit_node_count_recommendation(meta, &status, desired).await?;
        }
    }
    if let Some(exec) = exec {
        return reconcile_remote_machines_once(
            exec,
            cluster.config.meta_addresses(),
            meta,
            &status,
            now_ms,
        )
        .await;
    }
    let [devices, memory] =
        [StorageMedium::Device, StorageMedium::Memory].map(|m| cluster.node_processes(m));
    let actions = if cluster.config.tuning.nodes_elsewhere {
        plan_scaling_of_remote_nodes(&status).into_iter().map(ScalingAction::Admin).collect()
    } else {
        let desired = cluster.desired_memory_node_count(status.jobs.latency_sensitive, now_ms);
        let mut warnings = cluster.node_failure_warnings();
        warnings.extend(desired.clone().err());
        let mut actions = plan_nodes_of_all_media(&status, &devices, &memory, desired.unwrap_or(0));
        // Start no more nodes than fit into this machine's disk and memory, even if an operator has
        // set a higher node count with `ebb scale`.
        let (most, limit) = machine_max;
        if drop_node_starts_over_limit(&mut actions, (most as usize).saturating_sub(devices.len()))
        {
            let wanted = status.desired_nodes;
            warnings
                .push(format!("{wanted} data nodes are wanted, but {}", limit.explain_limit(most)));
        }
        let starting = devices.iter().filter(|p| p.node.is_none()).count();
        drop_node_starts_over_limit(
            &mut actions,
            CONCURRENT_NODE_STARTS_MAX.saturating_sub(starting),
        );
        let to_replace = nodes_of_another_size(&cluster.cluster_dir, &cluster.config);
        if !to_replace.is_empty() {
            // On a full disk, a substitute must wait for the space of the old node.
            let room = machine.max_new_nodes(cluster.config.node_capacity_bytes);
            drop_node_starts_over_limit(&mut actions, room.saturating_sub(starting));
            if actions.is_empty() {
                actions.extend(plan_next_replacement(&status, &devices, &to_replace));
            }
        }
        if warnings != status.controller_warnings {
            send_admin_call(meta, AdminCall::SetWarnings(warnings)).await?;
        }
        actions
    };
    let starting = devices.iter().chain(&memory).filter(|p| p.node.is_none()).count();
    let summary = ReconcileSummary {
        cluster_map_version: status.map.version,
        in_progress_change_count: status.moves.len() + starting,
        actions: actions.clone(),
    };
    for action in actions {
        tracing::info!(?action, "carrying out");
        match action {
            ScalingAction::Admin(call) => {
                send_admin_call(meta, call).await?;
            }
            ScalingAction::StartNode(medium) => cluster.add_data_node(medium)?,
            ScalingAction::StopNode(name) => cluster.retire_node(&name).await?,
        }
    }
    Ok(summary)
}

/// Runs one iteration of the controller's loop for data nodes on other machines. `exec` starts and
/// stops these machines by running a provisioning program that the operator supplies.
async fn reconcile_remote_machines_once(
    exec: &mut MachineCommandRunner,
    addresses: Vec<String>,
    meta: &MetaClient,
    status: &ClusterStatus,
    now_ms: u64,
) -> Result<ReconcileSummary, Error> {
    let actions = exec.machines.plan_scaling_actions(status, now_ms);
    let mut calls = Vec::new();
    for action in &actions {
        match action {
            ScalingAction::Admin(call) => calls.push(call.clone()),
            ScalingAction::StartNode(_) => exec.machines.request_new_machine(now_ms),
            ScalingAction::StopNode(name) => exec.machines.request_stop(name),
        }
    }
    exec.reap_and_start_commands(&addresses, now_ms)?;
    let warnings = exec.machines.warnings(status);
    if warnings != status.controller_warnings {
        calls.push(AdminCall::SetWarnings(warnings));
    }
    for call in calls {
        tracing::info!(?call, "carrying out");
        send_admin_call(meta, call).await?;
    }
    Ok(ReconcileSummary {
        cluster_map_version: status.map.version,
        in_progress_change_count: status.moves.len(),
        actions,
    })
}

/// Sends the autoscaler's recommended node count, with its reason, to the metadata leader. The
/// recommendation has no effect if an operator has set a fixed node count in the meantime. A
/// refusal by the leader isn't an error.
pub async fn submit_node_count_recommendation(
    meta: &MetaClient,
    status: &ClusterStatus,
    desired: NodeCountRecommendation,
) -> Result<(), Error> {
    let Some((sizing, last_reason)) = &status.sizing else { return Ok(()) };
    let (nodes, before, reason) =
        (desired.node_count, status.desired_nodes, desired.reason.to_string());
    if nodes == before && *last_reason == reason {
        return Ok(());
    }
    if nodes != before {
        tracing::info!(nodes, before, reason, dry_run = sizing.dry_run, "automatic sizing");
    }
    match send_admin_call(meta, AdminCall::Resize { nodes, reason }).await {
        Ok(_) | Err(Error::Refused(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Reads the cluster's status.
pub async fn fetch_cluster_status(meta: &MetaClient) -> Result<ClusterStatus, Error> {
    fetch_cluster_status_with_timeout(meta, ADMIN_CALL_TIMEOUT).await
}

/// Like [`fetch_cluster_status`], with the given timeout.
pub async fn fetch_cluster_status_with_timeout(
    meta: &MetaClient,
    timeout: Duration,
) -> Result<ClusterStatus, Error> {
    Ok(admin_call_with_timeout(meta, AdminCall::Status, timeout).await?.into_status()?)
}

/// Returns the labels of the mounts' sessions, up to 1,000: of the mounts on `dir`, on any machine,
/// or of all mounts. The status can't tell, because it lists only the first sessions.
pub async fn fetch_mount_labels(
    meta: &MetaClient,
    dir: Option<&str>,
    timeout: Duration,
) -> Result<Vec<String>, Error> {
    let rest = dir.map(|dir| format!("{dir}, pid")).unwrap_or_default();
    let call =
        AdminCall::Labels { prefix: format!("mount on {rest}"), is_cluster_key_required: false };
    Ok(admin_call_with_timeout(meta, call, timeout).await?.into_labels()?)
}

/// Fetches the cluster's status again and again. The leader sends the placement groups only when
/// the cluster map has changed (PROTOCOL R210).
#[derive(Debug, Default)]
pub struct StatusPoller {
    map: ClusterMap,
}

impl StatusPoller {
    /// Like [`fetch_cluster_status`].
    pub async fn fetch(&mut self, meta: &MetaClient) -> Result<ClusterStatus, Error> {
        let known = (self.map.incarnation, self.map.version);
        let call = AdminCall::PollStatus(known.0, known.1);
        let mut status = send_admin_call(meta, call).await?.into_status()?;
        if (status.map.incarnation, status.map.version) == known {
            status.map.clone_from(&self.map);
        } else {
            self.map.clone_from(&status.map);
        }
        Ok(status)
    }
}

/// Sends an admin call to the metadata plane, with a timeout of `ADMIN_CALL_TIMEOUT`.
pub async fn send_admin_call(meta: &MetaClient, call: AdminCall) -> Result<AdminReply, Error> {
    admin_call_with_timeout(meta, call, ADMIN_CALL_TIMEOUT).await
}

/// Like [`send_admin_call`], with the given timeout.
pub async fn admin_call_with_timeout(
    meta: &MetaClient,
    call: AdminCall,
    timeout: Duration,
) -> Result<AdminReply, Error> {
    Ok(meta.call(&Request::Admin(call), timeout).await?.into_admin()??)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_new_controller_waits_for_one_that_ends_and_gives_way_to_one_that_runs() {
        let dir = tempfile::tempdir().expect("a directory");
        let layout = ClusterDir::new(dir.path());
        std::fs::create_dir(dir.path().join("run")).expect("created");
        let first = wait_for_lock(&layout).await.expect("nobody else");
        let mut second = std::pin::pin!(wait_for_lock(&layout));
        tokio::select! {
            biased;
            _ = &mut second => panic!("two have the lock, or it was not waited for"),
            () = std::future::ready(()) => {}
        }
        drop(first);
        let _second = second.await.expect("its turn");
        let own = nix::unistd::getpid();
        process::write_pid(&layout, "controller", own).expect("written");
        let third = wait_for_lock(&layout).await.expect_err("one runs");
        assert!(
            matches!(third, Error::AlreadyRunning { pid, .. } if pid == own.as_raw()),
            "{third}"
        );
    }

    #[test]
    fn steps_follow_each_other_and_nothing_is_hammered() {
        let summary = |map, in_progress_change_count, actions| ReconcileSummary {
            cluster_map_version: MapVersion(map),
            in_progress_change_count,
            actions,
        };
        let start = || vec![ScalingAction::StartNode(StorageMedium::Device)];
        let mut pace = LoopPacer::default();
        let mut after = |summary: ReconcileSummary, times| {
            (0..times).for_each(|_| pace.adapt_delay_to_progress(summary.clone()));
            pace.next_iteration_delay
        };
        assert_eq!(after(summary(1, 0, Vec::new()), 1), IDLE_RECONCILE_INTERVAL, "nothing to do");
        assert_eq!(after(summary(1, 0, start()), 1), BUSY_RECONCILE_INTERVAL);
        assert_eq!(
            after(summary(1, 0, start()), 9),
            IDLE_RECONCILE_INTERVAL,
            "nothing comes of it"
        );
        assert_eq!(after(summary(1, 1, Vec::new()), 1), BUSY_RECONCILE_INTERVAL, "it begins");
        assert_eq!(after(summary(1, 1, Vec::new()), 9), MIGRATION_POLL_INTERVAL_MAX);
        assert_eq!(
            after(summary(2, 1, Vec::new()), 1),
            BUSY_RECONCILE_INTERVAL,
            "something happened"
        );
        assert_eq!(after(summary(2, 0, Vec::new()), 1), IDLE_RECONCILE_INTERVAL);
    }
}
