//! `ebb node`: lists and drains data nodes. It also abandons a node that will never come back,
//! which loses the data that only this node had (PROTOCOL R24).

use clap::{Args, Subcommand};
use ebb_cli::admin::{fetch_status, send_admin_call, send_long_admin_call};
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_controller::run::fetch_cluster_status_with_timeout;
use ebb_dataplane_protocol::{NodeId, NodeState};
use ebb_metaplane_protocol::admin::NodeAbandonReport;
use ebb_metaplane_protocol::shards::SHARDS_MAX;
use ebb_metaplane_protocol::{AdminCall, ClusterStatus};
use ebb_rpc::MetaClient;
use serde::Serialize;
use std::time::Duration;

/// Timeout of a status request while `ebb node drain --wait` waits.
const DRAIN_STATUS_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout of `ebb node abandon`. The shards work in turn, and each may wait a minute for uploads.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(120 * SHARDS_MAX as u64);
/// Pause between two status requests while `ebb node drain --wait` waits for the node to leave.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The subcommands of `ebb node`.
#[derive(Subcommand, Debug)]
pub(crate) enum NodeCommand {
    /// List the nodes: state, groups, dirty data, and how long each has been cut off
    List,
    /// Move a node's data to other nodes, or to S3, and remove it; then its process ends
    Drain {
        /// The node's name or number in `ebb node list`
        node: String,
        /// Wait until the node has left the cluster
        #[arg(long)]
        wait: bool,
    },
    /// Show the files at risk on a node that never comes back; with --yes, give the node up
    Abandon(NodeAbandonArgs),
}

/// The command-line arguments of `ebb node abandon`.
#[derive(Args, Debug)]
pub(crate) struct NodeAbandonArgs {
    /// The node's number in `ebb node list`, which must show it as cut off
    pub node: u32,
    /// DISCARD the data that only this node has: the affected files revert to their last version in
    /// S3, or are lost
    #[arg(long)]
    pub yes: bool,
}

/// One data node in the output of `ebb node list`.
#[derive(Serialize)]
struct NodeRow {
    node: u32,
    name: String,
    state: NodeState,
    address: String,
    groups: usize,
    dirty_bytes: u64,
    heartbeat_age_ms: Option<u64>,
    /// Milliseconds for which the node has been cut off from the metadata leader. `None`: the node
    /// still has a lease from the leader, or may have one.
    cut_off_ms: Option<u64>,
    /// Number of placement groups that wait for this node to return, because it is cut off and may
    /// have the only copy of some of their data.
    waiting_groups: usize,
}

/// Runs the command `ebb node`.
pub(crate) async fn node_command(
    cli: &GlobalOptions,
    subcommand: &NodeCommand,
) -> Result<(), CliError> {
    match subcommand {
        NodeCommand::List => print_nodes(cli).await,
        NodeCommand::Drain { node, wait } => drain_node(cli, node, *wait).await,
        NodeCommand::Abandon(args) => abandon_node(cli, args).await,
    }
}

fn node_rows(s: &ClusterStatus) -> Vec<NodeRow> {
    let mut nodes: Vec<NodeRow> = s
        .map
        .nodes
        .iter()
        .map(|n| {
            let report = s.nodes.iter().find(|r| r.node == n.id);
            let outage = s.cut_off.iter().find(|c| c.node == n.id);
            let ports = n.ports.iter().map(u16::to_string).collect::<Vec<_>>().join(",");
            NodeRow {
                node: n.id.0,
                name: s.node_name(n.id).to_owned(),
                state: n.state,
                address: format!("{}:{ports}", n.host),
                groups: s.map.pgs_of_node(n.id).count(),
                dirty_bytes: report.map_or(0, |r| r.cores.iter().map(|c| c.dirty_bytes).sum()),
                heartbeat_age_ms: report.and_then(|r| r.heartbeat_age_ms),
                cut_off_ms: outage.map(|c| c.since_ms),
                waiting_groups: outage.map_or(0, |c| c.waiting.len()),
            }
        })
        .collect();
    nodes.sort_by_key(|n| n.node);
    nodes
}

async fn print_nodes(cli: &GlobalOptions) -> Result<(), CliError> {
    let nodes = node_rows(&fetch_status(&find::admin_meta_client(cli)?).await?);
    if cli.json {
        return output::print_json(&nodes);
    }
    for n in &nodes {
        let cut_off = match n.cut_off_ms {
            None => String::new(),
            Some(ms) if n.state == NodeState::Leaving && n.groups == 0 => {
                format!(", stopped for {}", output::format_duration_ms(ms))
            }
            Some(ms) => {
                format!(
                    ", CUT OFF for {}, {} groups wait",
                    output::format_duration_ms(ms),
                    n.waiting_groups
                )
            }
        };
        let name =
            if n.address.starts_with(&n.name) { String::new() } else { format!("{} at ", n.name) };
        output::print_line(&format!(
            "node {:<3} {:<9} {name}{} {} groups, {} dirty, heartbeat {}{cut_off}",
            n.node,
            format!("{:?}", n.state).to_lowercase(),
            n.address,
            n.groups,
            output::format_bytes(n.dirty_bytes),
            n.heartbeat_age_ms
                .map_or("not yet".into(), |ms| format!("{} ago", output::format_duration_ms(ms))),
        ))?;
    }
    Ok(())
}

/// Returns the newest node with this name, or else the node with this number.
pub(super) fn find_node(status: &ClusterStatus, name: &str) -> Result<NodeId, CliError> {
    let by_number = || Some(status.map.node(NodeId(name.parse().ok()?))?.id);
    let node = status.nodes_named(name).pop().or_else(by_number);
    node.ok_or_else(|| CliError::usage(format!("there is no node {name}: see `ebb node list`")))
}

/// Removes a node that the planner would keep for a restart (R285). A failure is no error: the node
/// may just have returned, and otherwise the planner removes it later.
pub(super) async fn remove_stopped_node(meta: &MetaClient, node: NodeId) {
    if let Err(error) = send_admin_call(meta, AdminCall::ForgetNode { node }).await {
        tracing::debug!(%node, %error, "the stopped node stays");
    }
}

async fn drain_node(cli: &GlobalOptions, name: &str, wait: bool) -> Result<(), CliError> {
    let meta = find::admin_meta_client(cli)?;
    let mut status = fetch_status(&meta).await?;
    let node = find_node(&status, name)?;
    let spinner = output::spinner("draining", cli.json);
    while let Some(row) = node_rows(&status).into_iter().find(|n| n.node == node.0) {
        if row.waiting_groups > 0 {
            return Err(CliError::new(format!(
                "node {name} is cut off, and may have the only copy of some files: start it, or \
                 see `ebb node abandon {node}`"
            )));
        }
        if status.shutting_down {
            return Err(CliError::new("the cluster is shutting down, and moves no group"));
        }
        if row.state != NodeState::Leaving {
            let call = AdminCall::SetNodeState { node, state: NodeState::Leaving };
            send_admin_call(&meta, call).await?;
        }
        if row.cut_off_ms.is_some() && row.groups == 0 {
            remove_stopped_node(&meta, node).await;
        }
        if !wait {
            break;
        }
        let (groups, dirty) = (row.groups, output::format_bytes(row.dirty_bytes));
        let s3 = if status.s3_failing { "; the bucket fails, see `ebb status`" } else { "" };
        spinner.set_message(format!("node {name} still has {groups} groups, {dirty} dirty{s3}"));
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        status = fetch_cluster_status_with_timeout(&meta, DRAIN_STATUS_TIMEOUT).await?;
    }
    spinner.finish_and_clear();
    match cli.json {
        true => output::print_json(&serde_json::json!({ "node": node.0, "has_left": wait })),
        false if wait => output::print_line(&format!("node {name} has left")),
        false => output::print_line(&format!("node {name} is leaving")),
    }
}

async fn abandon_node(cli: &GlobalOptions, args: &NodeAbandonArgs) -> Result<(), CliError> {
    let call = AdminCall::Abandon { node: NodeId(args.node), yes: args.yes };
    let meta = find::admin_meta_client(cli)?;
    let report = send_long_admin_call(&meta, call, ABANDON_TIMEOUT).await?.into_abandoned()?;
    if cli.json {
        return output::print_json(&report);
    }
    print_abandon_report(args.node, &report)
}

fn print_abandon_report(node: u32, r: &NodeAbandonReport) -> Result<(), CliError> {
    let files = crate::files::revert::print_files_that_lose_data(r)?;
    match r.done {
        true => output::print_line(&format!(
            "node {node} was given up: {files}. Move its directory away before you start it again"
        )),
        false => output::print_line(&format!(
            "node {node} has {} groups. If you give it up, {files}. \
             Nothing has changed yet: `ebb node abandon {node} --yes` gives it up",
            r.groups
        )),
    }
}
