//! `ebb zone`: lists the zones, or assigns servers to one (docs/run/OPERATIONS.md).

use super::node::find_node;
use clap::{Args, Subcommand};
use ebb_cli::admin::{fetch_status, send_admin_call};
use ebb_cli::exit::CliError;
use ebb_cli::output::format_count;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_metaplane_protocol::upgrade::ServerId;
use ebb_metaplane_protocol::zones::{ZoneAssignment, ZoneStatus, asks_for_one_copy};
use ebb_metaplane_protocol::{AdminCall, ClusterStatus};

/// The command-line arguments of `ebb zone`.
#[derive(Args, Debug)]
pub(crate) struct ZoneArgs {
    /// What to do; default: list the zones, and say which may be lost
    #[command(subcommand)]
    pub subcommand: Option<ZoneCommand>,
}

/// The subcommands of `ebb zone`.
#[derive(Subcommand, Debug)]
pub(crate) enum ZoneCommand {
    /// Put servers into a zone; copies then move to different zones
    #[command(group = clap::ArgGroup::new("servers").required(true).multiple(true))]
    Set {
        /// The zone's name; "" takes the servers out of their zones
        zone: String,
        /// A data node's name or number in `ebb node list`
        #[arg(long, group = "servers")]
        node: Vec<String>,
        /// A metadata server's number in `ebb meta list`
        #[arg(long, group = "servers")]
        meta: Vec<u64>,
    },
}

/// Runs the command `ebb zone`.
pub(crate) async fn zone_command(cli: &GlobalOptions, args: &ZoneArgs) -> Result<(), CliError> {
    let client = find::admin_meta_client(cli)?;
    let mut status = fetch_status(&client).await?;
    if let Some(ZoneCommand::Set { zone, node, meta }) = &args.subcommand {
        let nodes = node.iter().map(|name| find_node(&status, name).map(ServerId::Node));
        let servers: Result<Vec<_>, _> =
            meta.iter().map(|id| Ok(ServerId::Meta(*id))).chain(nodes).collect();
        for server in servers? {
            let assignment = ZoneAssignment { server, zone: zone.clone() };
            send_admin_call(&client, AdminCall::AssignZone(assignment)).await?;
        }
        status = fetch_status(&client).await?;
    }
    if cli.json {
        return output::print_json(&status.zones);
    }
    let none = || "no server has a zone: see `ebb zone set --help`".to_owned();
    output::print_line(&describe_zones(&status).unwrap_or_else(none))?;
    let with_name = |server: &ServerId| match status
        .nodes
        .iter()
        .find(|n| ServerId::Node(n.node) == *server && !n.name.is_empty())
    {
        Some(node) => format!("{server} ({})", node.name),
        None => server.to_string(),
    };
    status.zones.iter().try_for_each(|zone| {
        let name = if zone.name.is_empty() { "without a zone" } else { &zone.name };
        let servers = Vec::from_iter(zone.servers.iter().map(with_name));
        output::print_line(&format!("{name}: {}", servers.join(", ")))
    })
}

/// Says in one line whether the cluster would survive the loss of a zone. `None`: it has no zones.
pub(crate) fn describe_zones(status: &ClusterStatus) -> Option<String> {
    let has_single_copies =
        status.map.pgs_in_use().any(|(pg, _)| asks_for_one_copy(&status.map, pg));
    let exception =
        if has_single_copies { "; files that ask for one copy are not protected" } else { "" };
    Some(describe(&status.zones, status.replicas)? + exception)
}

fn describe(zones: &[ZoneStatus], copies: u8) -> Option<String> {
    let (unknown, named): (Vec<_>, Vec<_>) = zones.iter().partition(|zone| zone.name.is_empty());
    if named.is_empty() {
        return None;
    }
    let names = |is_listed: fn(&ZoneStatus) -> bool, separator| {
        let listed = named.iter().filter(|zone| is_listed(zone)).map(|zone| zone.name.as_str());
        Some(Vec::from_iter(listed).join(separator)).filter(|names| !names.is_empty())
    };
    let mut parts = Vec::from_iter(names(|_| true, ", "));
    if named.iter().all(|zone| zone.may_be_lost()) {
        parts.push("any one of them may be lost".into());
    }
    let stops = names(|zone| zone.is_needed_to_serve, " or ");
    parts.extend(stops.map(|names| format!("the loss of {names} would stop the cluster")));
    let loses = names(|zone| zone.exposed_pgs > 0, " or ");
    parts.extend(
        loses.map(|names| format!("the loss of {names} could cost data that the bucket lacks")),
    );
    let has_nodes = |zone: &&&ZoneStatus| matches!(zone.servers.last(), Some(ServerId::Node(_)));
    let with_nodes = named.iter().filter(has_nodes).count();
    if (1..usize::from(copies)).contains(&with_nodes) {
        let zones = format_count(with_nodes as u64, "zone");
        parts.push(format!("the {copies} copies of the data share {zones}"));
    }
    parts.extend(
        unknown
            .iter()
            .map(|z| format!("{} without a zone", format_count(z.servers.len() as u64, "server"))),
    );
    Some(parts.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::NodeId;

    #[test]
    fn the_line_has_the_cost_of_losing_each_zone() {
        let zone = |name: &str, exposed_pgs, is_needed_to_serve| ZoneStatus {
            name: name.into(),
            servers: vec![ServerId::Node(NodeId(1))],
            exposed_pgs,
            is_needed_to_serve,
        };
        assert_eq!(describe(&[], 2), None);
        let safe = [zone("a", 0, false), zone("b", 0, false)];
        assert_eq!(describe(&safe, 2).as_deref(), Some("a, b; any one of them may be lost"));
        let expected = "a, b; the loss of a would stop the cluster; the loss of a or b could cost \
                        data that the bucket lacks; the 3 copies of the data share 2 zones; 1 \
                        server without a zone";
        let at_risk = [zone("", 0, false), zone("a", 1, true), zone("b", 1, false)];
        assert_eq!(describe(&at_risk, 3).as_deref(), Some(expected));
    }
}
