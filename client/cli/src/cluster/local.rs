//! Facts about the cluster on this machine: its directory, its controller, and how many data nodes
//! fit.

use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_controller::capacity::MachineCapacity;
use ebb_controller::layout::{ClusterConfig, ClusterDir};
use ebb_controller::process;
use ebb_controller::size::NodeLimitCause;
use ebb_controller::voters::process_name;

/// The cluster's directory, unless the command names a cluster by its address.
pub(crate) fn cluster_dir_if_local(cli: &GlobalOptions) -> Option<ClusterDir> {
    find::local_cluster_dir(cli).ok().filter(|_| cli.cluster.is_none())
}

pub(crate) fn is_controller_running(cluster_dir: &ClusterDir) -> bool {
    process::running_pid(cluster_dir, "controller").is_some()
}

/// Whether one of the metadata servers in `config` runs.
pub(crate) fn is_any_voter_running(cluster_dir: &ClusterDir, config: &ClusterConfig) -> bool {
    config.voters().iter().any(|v| process::running_pid(cluster_dir, &process_name(v.id)).is_some())
}

/// Returns a warning if the command is for the local cluster, and that cluster's controller process
/// is not running.
pub(crate) fn dead_controller_warning(cli: &GlobalOptions) -> Option<String> {
    dead_controller_warning_for_dir(&cluster_dir_if_local(cli)?)
}

/// Returns a warning if the controller process of the cluster in `cluster_dir` is not running.
pub(crate) fn dead_controller_warning_for_dir(cluster_dir: &ClusterDir) -> Option<String> {
    (!is_controller_running(cluster_dir)).then(|| {
        let dir = cluster_dir.dir().display();
        format!(
            "the controller is dead: no server is restarted, and no node starts or stops; \
             `ebb up --dir {dir}` starts it"
        )
    })
}

/// Checks that this machine has enough disk space and memory for `nodes` data nodes. Always
/// succeeds if the nodes run on other machines (the setting `nodes_elsewhere`).
pub(crate) fn check_machine_capacity(
    cluster_dir: &ClusterDir,
    config: &ClusterConfig,
    nodes: u32,
) -> Result<(), CliError> {
    check_capacity(MachineCapacity::measure(cluster_dir), cluster_dir, config, nodes)
}

/// Like [`check_machine_capacity`], for a given capacity.
pub(super) fn check_capacity(
    machine: MachineCapacity,
    cluster_dir: &ClusterDir,
    config: &ClusterConfig,
    nodes: u32,
) -> Result<(), CliError> {
    let (nodes_max, limit) = machine.max_nodes_and_limiting_resource(config);
    if nodes <= nodes_max || config.tuning.nodes_elsewhere {
        return Ok(());
    }
    Err(CliError::usage(match limit {
        NodeLimitCause::Memory => format!(
            "{nodes} data nodes that use up to {} each: {}. docs/run/CONFIG.md has smaller settings",
            output::format_bytes(config.tuning.node_memory_bytes_max(config.node_capacity_bytes)),
            limit.explain_limit(nodes_max),
        ),
        _ => format!(
            "{nodes} data nodes of {}: the disk of {} has room for {nodes_max}, beside a reserve for the metadata",
            output::format_bytes(config.node_capacity_bytes),
            cluster_dir.dir().display(),
        ),
    }))
}

/// Checks that this machine has enough disk space and memory for `nodes` data nodes. Always
/// succeeds if the cluster is not local (`local` is `None`), or if its configuration can't be read.
pub(crate) fn check_machine_capacity_if_local(
    local: Option<&ClusterDir>,
    nodes: u32,
) -> Result<(), CliError> {
    let local = local.and_then(|cluster_dir| Some((cluster_dir, cluster_dir.load_config().ok()?)));
    local
        .map_or(Ok(()), |(cluster_dir, config)| check_machine_capacity(cluster_dir, &config, nodes))
}
