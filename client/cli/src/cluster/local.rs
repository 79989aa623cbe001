//! Facts about the cluster on this machine: its directory, its controller, and how many data nodes
//! fit.

use ebb_cli::exit::CliError;
use ebb_cli::target::Target;
use ebb_cli::{find, output};
use ebb_controller::layout::{ClusterConfig, Layout};
use ebb_controller::process;
use ebb_controller::room::Room;
use ebb_controller::size::Limit;

/// The cluster's directory, unless the command names a cluster by its address.
pub(crate) fn local_layout(cli: &Target) -> Option<Layout> {
    find::layout(cli).ok().filter(|_| cli.cluster.is_none())
}

/// A warning if the controller of this machine's cluster doesn't run.
pub(crate) fn dead_controller(cli: &Target) -> Option<String> {
    dead_controller_of(&local_layout(cli)?)
}

pub(crate) fn dead_controller_of(layout: &Layout) -> Option<String> {
    process::living(layout, "controller").is_none().then(|| {
        let dir = layout.dir().display();
        format!(
            "the controller is dead: no server is restarted, and no node starts or stops; \
             `ebb up --dir {dir}` starts it"
        )
    })
}

/// Checks that the disk and the memory have room for so many data nodes.
pub(crate) fn check_room(
    layout: &Layout,
    config: &ClusterConfig,
    nodes: u32,
) -> Result<(), CliError> {
    let (room, limit) = Room::measure(layout).most(config);
    if nodes <= room || config.tuning.nodes_elsewhere {
        return Ok(());
    }
    Err(CliError::usage(match limit {
        Limit::Memory => format!(
            "{nodes} data nodes that use up to {} each: {}. docs/CONFIG.md has smaller settings",
            output::bytes(config.tuning.node_memory_bytes()),
            limit.clause(room),
        ),
        _ => format!(
            "{nodes} data nodes of {}: the disk of {} has room for {room}, beside a reserve for the metadata",
            output::bytes(config.node_capacity_bytes),
            layout.dir().display(),
        ),
    }))
}

/// Refuses more nodes than this machine has room for, if they would run here.
pub(crate) fn check_room_if_local(local: Option<&Layout>, nodes: u32) -> Result<(), CliError> {
    let local = local.and_then(|layout| Some((layout, layout.load().ok()?)));
    local.map_or(Ok(()), |(layout, config)| check_room(layout, &config, nodes))
}
