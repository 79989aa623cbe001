//! The part of `ebb up --size` that changes the size of an existing cluster's data nodes. The
//! controller replaces the nodes ([`ebb_controller::node_size`]), also if this command is killed.

use super::local::{check_capacity, dead_controller_warning_for_dir};
use super::scale::count_active_nodes;
use super::up::CLUSTER_START_POLL_INTERVAL;
use ebb_cli::exit::CliError;
use ebb_cli::output::{self, format_bytes, format_count};
use ebb_controller::capacity::MachineCapacity;
use ebb_controller::layout::{ClusterConfig, ClusterDir};
use ebb_controller::node_size::nodes_of_another_size;
use ebb_controller::run::fetch_cluster_status;
use ebb_metaplane_protocol::ClusterStatus;
use ebb_rpc::MetaClient;
use ebb_rpc::awake::Instant;
use std::time::Duration;

/// The number of cores stays, so a smaller size must leave each core at least this many bytes.
const CORE_BYTES_MIN: u64 = 64 << 20;
/// `ebb up` stops waiting for the old nodes after this long without progress.
const REPLACEMENT_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Checks that the cluster can have nodes of the new size in `config`. `nodes` is `--nodes`.
pub(super) fn check_new_size(
    cluster_dir: &ClusterDir,
    config: &ClusterConfig,
    nodes: Option<u32>,
) -> Result<(), CliError> {
    if config.tuning.nodes_elsewhere {
        return Err(CliError::usage(
            "this cluster's data nodes run on other machines: leave out --size, and set \
             capacity_bytes in their data.toml",
        ));
    }
    let cores = config.tuning.node_core_count();
    let bytes_min = CORE_BYTES_MIN * u64::from(cores);
    if config.node_capacity_bytes < bytes_min {
        return Err(CliError::usage(format!(
            "this cluster's nodes have {cores} cores, so --size must be at least {}",
            format_bytes(bytes_min)
        )));
    }
    let (machine, running) = MachineCapacity::measure(cluster_dir).without_nodes();
    check_capacity(machine, cluster_dir, config, nodes.unwrap_or(config.nodes.max(running)))
}

fn has_all_nodes_and_copies(status: &ClusterStatus) -> bool {
    count_active_nodes(status) >= status.desired_nodes as usize
        && status.misplaced_pgs == 0
        && status.groups.syncing == 0
}

/// Waits until no data node has another size than that in `config`. Returns whether there was one.
pub(super) async fn wait_for_new_size(
    cluster_dir: &ClusterDir,
    config: &ClusterConfig,
    meta: &MetaClient,
    is_json: bool,
) -> Result<bool, CliError> {
    if nodes_of_another_size(cluster_dir, config).is_empty() {
        return Ok(false);
    }
    let size = format_bytes(config.node_capacity_bytes);
    output::print_note(&format!("ebb: new nodes of {size} replace the old ones and their cache"));
    let spinner = output::spinner("draining", is_json);
    let (mut left_before, mut progress_at) = ((usize::MAX, u64::MAX), Instant::now());
    let why = loop {
        let names = nodes_of_another_size(cluster_dir, config);
        let status = fetch_cluster_status(meta).await;
        let is_stalled = progress_at.elapsed() > REPLACEMENT_STALL_TIMEOUT;
        // With two copies, the last old node may be gone before its substitute serves. If that
        // never comes, the summary has the warnings.
        if names.is_empty() && (is_stalled || status.as_ref().is_ok_and(has_all_nodes_and_copies)) {
            spinner.finish_and_clear();
            return Ok(true);
        }
        if let Ok(status) = status {
            let old = status.nodes.iter().filter(|node| names.contains(&node.name));
            let dirty = old.flat_map(|node| &node.cores).map(|core| core.dirty_bytes).sum();
            let count = format_count(names.len() as u64, "old node");
            spinner.set_message(format!("{count} left, with {} dirty", format_bytes(dirty)));
            if (names.len(), dirty) < left_before {
                progress_at = Instant::now();
            }
            left_before = (names.len(), dirty);
        }
        if cluster_dir.load_config()?.node_capacity_bytes != config.node_capacity_bytes {
            break "another `ebb up` has set another size".to_owned();
        } else if let Some(warning) = dead_controller_warning_for_dir(cluster_dir) {
            break warning;
        } else if is_stalled {
            break format!(
                "{} can't hand over yet. The cluster runs with all its data, and goes on trying: \
                 see `ebb status`",
                names.join(", ")
            );
        }
        tokio::time::sleep(CLUSTER_START_POLL_INTERVAL).await;
    };
    spinner.finish_and_clear();
    Err(CliError::new(format!("not all data nodes have {size} yet: {why}")))
}
