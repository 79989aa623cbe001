//! `ebb scale`: sets the number of data nodes.

use super::local::{check_machine_capacity_if_local, cluster_dir_if_local};
use super::node::remove_stopped_node;
use crate::files::flush::whole_cluster;
use clap::Args;
use ebb_cli::admin::{STATUS_TIMEOUT, fetch_status};
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_controller::run::admin_call_with_timeout;
use ebb_dataplane_protocol::{NodeInfo, NodeState};
use ebb_metaplane_protocol::admin::AutoscaleLimits;
use ebb_metaplane_protocol::{AdminCall, ClusterStatus};
use ebb_rpc::MetaClient;
use ebb_rpc::awake::Instant;
use std::time::Duration;

const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Assumed upper bound on the time that the controller takes from reading the cluster's status to
/// sending its autoscaling decision. During this time after `ebb scale` has set the node count, a
/// decision based on the old status may still overwrite the count.
const STALE_AUTOSCALE_DECISION_AGE_MAX: Duration = Duration::from_secs(1);

/// The command-line arguments of `ebb scale`.
#[derive(Args, Debug)]
pub(crate) struct ScaleArgs {
    /// Number of data nodes (0: none until a client needs one), or `auto` to scale with the load
    #[arg(value_name = "N|auto", value_parser = parse_node_count)]
    pub nodes: RequestedNodeCount,
    /// With auto: minimum number of data nodes; default: 0, but one machine keeps its last node
    #[arg(long, value_name = "N")]
    pub min: Option<u32>,
    /// With auto: maximum number of data nodes; default: one per processor, or 8 if the nodes run
    /// on other machines
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    pub max: u32,
    /// With auto: change nothing; `ebb status` shows what would be done
    #[arg(long)]
    pub dry_run: bool,
    /// Wait until the cluster has the requested number of data nodes
    #[arg(long)]
    pub wait: bool,
    /// With --wait: after S seconds, fail and restore the previous size
    #[arg(long, value_name = "S", default_value_t = 600, value_parser = ebb_values::parse_seconds)]
    pub deadline: u64,
}

/// The argument of `ebb scale`: a fixed number of data nodes, or autoscaling.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestedNodeCount {
    Number(u32),
    Auto,
}

fn parse_node_count(text: &str) -> Result<RequestedNodeCount, String> {
    match text {
        "auto" => Ok(RequestedNodeCount::Auto),
        _ => {
            text.parse().map(RequestedNodeCount::Number).map_err(|_| "a number, or auto".to_owned())
        }
    }
}

/// Returns the administrative call that sets the number of data nodes. Normally the call also turns
/// autoscaling off.
///
/// Autoscaling stays on only if `nodes` is 0, autoscaling is not a dry run, and it would not
/// restart a node at once: its minimum is 0, and the cluster has no jobs.
pub(crate) fn admin_call_for_node_count(status: &ClusterStatus, nodes: u32) -> AdminCall {
    let allows_zero = status.sizing.as_ref().is_some_and(|(s, _)| s.min == 0 && !s.dry_run);
    match nodes == 0 && status.jobs.jobs == 0 && allows_zero {
        true => AdminCall::Resize { nodes, reason: "`ebb scale 0` stops the nodes".into() },
        false => AdminCall::SetDesiredNodes { nodes },
    }
}

/// Runs the command `ebb scale`.
pub(crate) async fn scale_command(cli: &GlobalOptions, args: &ScaleArgs) -> Result<(), CliError> {
    let meta = find::admin_meta_client(cli)?;
    let send = |call| admin_call_with_timeout(&meta, call, STATUS_TIMEOUT);
    let local = cluster_dir_if_local(cli);
    let min = args.min.unwrap_or(0);
    let nodes = match args.nodes {
        RequestedNodeCount::Number(_) if min > 0 || args.max > 0 || args.dry_run => {
            return Err(CliError::usage("--min, --max and --dry-run are for `ebb scale auto`"));
        }
        RequestedNodeCount::Number(nodes) => nodes,
        RequestedNodeCount::Auto if args.wait => {
            return Err(CliError::usage("--wait is for a number of nodes: auto never ends"));
        }
        RequestedNodeCount::Auto => {
            check_machine_capacity_if_local(local.as_ref(), min)?;
            let sizing = AutoscaleLimits {
                min,
                max: args.max,
                dry_run: args.dry_run,
                is_zero_requested: args.min == Some(0),
            };
            send(AdminCall::EnableAutoSizing(sizing)).await?;
            return match cli.json {
                true => Ok(()),
                false => output::print_line("the load decides from now on: see `ebb status`"),
            };
        }
    };
    check_machine_capacity_if_local(local.as_ref(), nodes)?;
    let before = fetch_status(&meta).await?;
    let sizing = before.sizing.as_ref().map(|(sizing, _)| *sizing);
    let call = admin_call_for_node_count(&before, nodes);
    let autoscale_stays_on = matches!(call, AdminCall::Resize { .. });
    send(call.clone()).await?;
    match (sizing, autoscale_stays_on) {
        (None, _) => {}
        (_, true) => output::print_note(
            "ebb: automatic sizing stays on: the next read or write starts a node",
        ),
        (_, false) => {
            output::print_note("ebb: automatic sizing is off now; `ebb scale auto` turns it on")
        }
    }
    remove_stopped_nodes_if_surplus(&meta, &before, nodes).await;
    if !args.wait {
        if !cli.json {
            output::print_line(&format!("scaling to {nodes}: see `ebb status`"))?;
        }
        return Ok(());
    }
    let started = Instant::now();
    let spinner = output::spinner("scaling", cli.json);
    loop {
        let s = match fetch_status(&meta).await {
            Ok(s) => s,
            Err(e) if started.elapsed() < Duration::from_secs(args.deadline) => {
                tracing::debug!(error = %e, "asking again");
                tokio::time::sleep(STATUS_POLL_INTERVAL).await;
                continue;
            }
            Err(e) => return Err(e.into()),
        };
        if autoscale_stays_on
            && s.desired_nodes > 0
            && started.elapsed() < STALE_AUTOSCALE_DECISION_AGE_MAX
        {
            // The node count was just set to zero, and is already above zero again. Probably the
            // controller's autoscaling has overwritten the count, based on an outdated status. Set
            // the count again.
            send(call.clone()).await?;
        } else if nodes == 0 && s.desired_nodes > 0 {
            let why = "data nodes are wanted again, as when a client reads or writes; stop its \
                       programs, and repeat the command";
            return Err(CliError::new(why));
        }
        remove_stopped_nodes_if_surplus(&meta, &s, nodes).await;
        let placed = s.map.pgs_in_use().filter(|(_, g)| !g.members.is_empty()).count();
        let groups = if nodes == 0 { 0 } else { s.map.pgs_in_use().count() };
        // Scaling is done when the number of active nodes is the requested one, no node is
        // draining, no placement group is migrating, and each group has a node (at zero nodes: none
        // has). Memory nodes are not included in that number, and neither are spare nodes, which
        // have joined but are not active.
        let none_drains = s.map.nodes.iter().all(|n| !n.state.is_draining());
        let active = count_active_nodes(&s);
        let is_done =
            active == nodes as usize && none_drains && placed == groups && s.moves.is_empty();
        let remaining = Duration::from_secs(args.deadline).saturating_sub(started.elapsed());
        if is_done
            && (nodes > 0 || s.dirty_inodes == 0 || try_flush_all_within(&meta, remaining).await)
        {
            spinner.finish_and_clear();
            let ms = started.elapsed().as_millis() as u64;
            if cli.json {
                return output::print_json(&serde_json::json!({ "nodes": nodes, "ms": ms }));
            }
            return output::print_line(&format!(
                "{nodes} data nodes, after {}",
                output::format_duration_ms(ms)
            ));
        }
        spinner.set_message(format!(
            "{active} nodes, {placed} of {} groups held, {} moving, {} files not in the bucket",
            s.map.pgs_in_use().count(),
            s.moves.len(),
            s.dirty_inodes
        ));
        if started.elapsed() > Duration::from_secs(args.deadline) {
            send(AdminCall::SetDesiredNodes { nodes: before.desired_nodes }).await?;
            if let Some(sizing) = sizing {
                send(AdminCall::EnableAutoSizing(sizing)).await?;
            }
            let why =
                s.s3_error.map(|(e, _)| format!("; the bucket says: {e}")).unwrap_or_default();
            return Err(CliError::data_at_risk(format!(
                "not done after {} s: {} files are not in the bucket{why}; the wanted size is {} nodes again, and no data was dropped",
                args.deadline, s.dirty_inodes, before.desired_nodes
            )));
        }
        tokio::time::sleep(STATUS_POLL_INTERVAL).await;
    }
}

pub(crate) fn count_active_nodes(status: &ClusterStatus) -> usize {
    let serves = |n: &&NodeInfo| n.state == NodeState::Active && !status.map.is_memory_node(n.id);
    status.map.nodes.iter().filter(serves).count()
}

/// Removes the stopped nodes if `nodes` others are active. The planner can't do that: for it, the
/// active nodes may include a substitute (R285).
async fn remove_stopped_nodes_if_surplus(meta: &MetaClient, status: &ClusterStatus, nodes: u32) {
    if count_active_nodes(status) >= nodes as usize {
        for node in status.map.nodes.iter().filter(|n| status.is_node_stopped(n.id)) {
            remove_stopped_node(meta, node.id).await;
        }
    }
}

/// Flushes all dirty files to S3, and returns whether that succeeded within `limit`.
///
/// After `ebb scale 0 --wait`, all data should be in S3. Draining the data nodes is not enough for
/// that, because the metadata servers keep the content of small new files as inline data (R142).
async fn try_flush_all_within(meta: &MetaClient, limit: Duration) -> bool {
    let everything = [whole_cluster(meta)];
    let flush = tokio::time::timeout(limit, ebb_client::flush_subtrees(&everything, true));
    matches!(flush.await, Ok(Ok((report, _))) if report.dirty_inode_count == 0)
}
