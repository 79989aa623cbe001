//! Facts about the cluster on this machine: its directory, its controller, and how many data nodes
//! fit.

use ebb_cli::exit::CliError;
use ebb_cli::target::Target;
use ebb_cli::{find, output};
use ebb_controller::capacity::MachineCapacity;
use ebb_controller::layout::{ClusterConfig, Layout};
use ebb_controller::process;
use ebb_controller::size::Limit;

/// The cluster's directory, unless the command names a cluster by its address.
pub(crate) fn local_layout(cli: &Target) -> Option<Layout> {
    find::layout(cli).ok().filter(|_| cli.cluster.is_none())
}

/// Returns a warning if the command is for the local cluster, and that cluster's controller process
/// is not running.
pub(crate) fn dead_controller_warning(cli: &Target) -> Option<String> {
    dead_controller_warning_in(&local_layout(cli)?)
}

/// Returns a warning if the controller process of the cluster in `layout` is not running.
pub(crate) fn dead_controller_warning_in(layout: &Layout) -> Option<String> {
    process::running_pid(layout, "controller").is_none().then(|| {
        let dir = layout.dir().display();
        format!(
            "the controller is dead: no server is restarted, and no node starts or stops; \
             `ebb up --dir {dir}` starts it"
        )
    })
}

/// Checks that this machine has enough disk space and memory for `nodes` data nodes.
pub(crate) fn check_capacity(
    layout: &Layout,
    config: &ClusterConfig,
    nodes: u32,
) -> Result<(), CliError> {
    let (nodes_max, limit) = MachineCapacity::measure(layout).max_nodes(config);
    if nodes <= nodes_max || config.tuning.nodes_elsewhere {
        return Ok(());
    }
    Err(CliError::usage(match limit {
        Limit::Memory => format!(
            "{nodes} data nodes that use up to {} each: {}. docs/run/CONFIG.md has smaller settings",
            output::bytes(config.tuning.node_memory_bytes()),
            limit.clause(nodes_max),
        ),
        _ => format!(
            "{nodes} data nodes of {}: the disk of {} has room for {nodes_max}, beside a reserve for the metadata",
            output::bytes(config.node_capacity_bytes),
            layout.dir().display(),
        ),
    }))
}

/// Checks that this machine has enough disk space and memory for `nodes` data nodes. Always
/// succeeds if the cluster is not local (`local` is `None`).
pub(crate) fn check_capacity_if_local(local: Option<&Layout>, nodes: u32) -> Result<(), CliError> {
    let local = local.and_then(|layout| Some((layout, layout.load().ok()?)));
    local.map_or(Ok(()), |(layout, config)| check_capacity(layout, &config, nodes))
}
