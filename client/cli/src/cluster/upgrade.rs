//! `ebb upgrade`: shows who runs which release, and holds or finishes a rolling upgrade
//! (docs/run/UPGRADE.md).

use clap::{Args, Subcommand};
use ebb_cli::admin::{fetch_status, send_admin_call};
use ebb_cli::exit::CliError;
use ebb_cli::output::{format_count, format_duration_ms};
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_dataplane_protocol::ProtocolVersion;
use ebb_metaplane_protocol::AdminCall;
use ebb_metaplane_protocol::upgrade::{UpgradeCall, UpgradeStatus};
use std::collections::BTreeMap;

/// The command-line arguments of `ebb upgrade`.
#[derive(Args, Debug)]
pub(crate) struct UpgradeArgs {
    /// What to do; default: show who runs which release
    #[command(subcommand)]
    pub subcommand: Option<UpgradeCommand>,
}

/// The subcommands of `ebb upgrade`.
#[derive(Subcommand, Debug)]
pub(crate) enum UpgradeCommand {
    /// Keep the way back to the previous release open, until `ebb upgrade finish`
    Hold,
    /// Turn the new release's features on now; after that there is no way back
    Finish,
}

/// Runs the command `ebb upgrade`.
pub(crate) async fn upgrade_command(
    cli: &GlobalOptions,
    args: &UpgradeArgs,
) -> Result<(), CliError> {
    let meta = find::admin_meta_client(cli)?;
    if let Some(command) = &args.subcommand {
        let call = match command {
            UpgradeCommand::Hold => UpgradeCall::Hold,
            UpgradeCommand::Finish => UpgradeCall::Finish,
        };
        send_admin_call(&meta, AdminCall::Upgrade(call)).await?;
    }
    let status = fetch_status(&meta).await?.upgrade;
    if cli.json {
        return output::print_json(&status);
    }
    output::print_line(&describe_upgrade(&status))?;
    if status.next_version().is_none() && status.cluster_version < ProtocolVersion::NEWEST {
        let advice =
            "this program is newer than all servers: upgrade them first (`ebb up` on one machine)";
        output::print_line(advice)?;
    }
    if args.subcommand.is_none() {
        describe_programs(&status).iter().try_for_each(|line| output::print_line(line))?;
    }
    Ok(())
}

/// Sums up in one line which releases run, and what an upgrade waits for.
pub(crate) fn describe_upgrade(status: &UpgradeStatus) -> String {
    let mut counts = BTreeMap::new();
    for program in status.servers.iter().filter_map(|server| server.program.as_ref()) {
        *counts.entry(program.release.as_str()).or_insert(0) += 1;
    }
    let on_servers = |(release, count): (&&str, &u64)| match counts.len() {
        1 => (*release).to_owned(),
        _ => format!("{release} on {}", format_count(*count, "server")),
    };
    let releases = Vec::from_iter(counts.iter().map(on_servers)).join(", ");
    let mut parts = vec![format!("{releases}, cluster version {}", status.cluster_version)];
    parts.extend(status.describe_servers_to_upgrade());
    parts.extend(match status.finishes_in_ms {
        _ if status.is_held => Some("upgrades are on hold until `ebb upgrade finish`".to_owned()),
        Some(ms) => Some(format!(
            "the upgrade finishes in {}, or with `ebb upgrade finish`. Until then it can be undone",
            format_duration_ms(ms)
        )),
        None => None,
    });
    if status.older_client_count > 0 {
        parts.push(format!(
            "{} of an older release",
            format_count(status.older_client_count, "client")
        ));
    }
    parts.join("; ")
}

/// Returns one line for each server, and for some of the older clients.
pub(crate) fn describe_programs(status: &UpgradeStatus) -> Vec<String> {
    let servers = status.servers.iter().map(|server| {
        let program = server.program.as_ref().map_or("not known".into(), ToString::to_string);
        format!("{}: {program}{}", server.server, if server.is_up { "" } else { ", down" })
    });
    // A label comes from a client, and must not send commands to the operator's terminal.
    let client = |label: &String| format!("older client: {label}");
    servers.chain(status.older_clients.iter().map(client)).collect()
}
