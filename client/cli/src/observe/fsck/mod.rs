//! `ebb fsck`: checks the namespace of a running cluster, or the devices of a stopped data node.
//!
//! With `--device`, this module calls `ebb_dataplane::verify_checksums` for each device, and prints
//! the reports.
//!
//! Without `--device`, `namespace.rs` takes three steps:
//!
//! 1. Ask the leader of each metadata shard to check the shard's records.
//! 2. With `--repair`, send the repairs.
//! 3. Compare the dirty data on the data nodes with the namespace.

mod namespace;

use clap::Args;
use ebb_cli::exit::CliError;
use ebb_cli::output;
use ebb_cli::target::GlobalOptions;
use ebb_store::{BLOCK_SIZE, DeviceCheckReport};
use serde_json::json;
use std::path::PathBuf;

/// Maximum number of damaged blocks that the text output lists for a device. The rest are only
/// counted.
const LISTED_BAD_BLOCKS_MAX: usize = 20;

/// The command-line arguments of `ebb fsck`.
#[derive(Args, Debug)]
pub(crate) struct FsckArgs {
    /// Check these device files (DIR/nodes/node-*/shard-*.ebb) or block devices of a stopped data
    /// node, instead of the namespace
    #[arg(long, value_name = "FILE", num_args = 1.., conflicts_with = "repair")]
    #[arg(value_parser = ebb_cli::target::path_parser())]
    pub device: Vec<PathBuf>,
    /// Repair the problems found, where possible
    #[arg(long)]
    pub repair: bool,
}

/// Runs the command `ebb fsck`.
pub(crate) async fn fsck_command(cli: &GlobalOptions, args: &FsckArgs) -> Result<(), CliError> {
    match args.device.as_slice() {
        [] => namespace::fsck_namespace(cli, args.repair).await,
        devices => fsck_devices(cli, devices).await,
    }
}

/// Checks every device, and fails if one is damaged or can't be read.
async fn fsck_devices(cli: &GlobalOptions, devices: &[std::path::PathBuf]) -> Result<(), CliError> {
    let mut reports = Vec::new();
    let mut broken = Vec::new();
    for path in devices {
        let spinner = output::spinner(&format!("reading {}", path.display()), cli.json);
        let device = path.clone();
        let checked =
            tokio::task::spawn_blocking(move || ebb_dataplane::verify_checksums(&device)).await;
        spinner.finish_and_clear();
        let report = match checked.map_err(CliError::new)? {
            Ok(report) => report,
            Err(e) => {
                broken.push(path.display().to_string());
                if cli.json {
                    reports.push(json!({ "device": path, "error": e.to_string() }));
                } else {
                    output::print_line(&format!("{e}"))?;
                }
                continue;
            }
        };
        if !is_device_undamaged(&report) {
            broken.push(path.display().to_string());
        }
        if cli.json {
            reports.push(device_report_json(path, &report));
        } else {
            print_device_report(path, &report)?;
        }
    }
    if cli.json {
        output::print_json(&reports)?;
    }
    match broken.as_slice() {
        [] => Ok(()),
        some => Err(CliError::new(format!(
            "{} of {} devices are damaged or cannot be read: {}. Nodes never return damaged data: they fetch it from \
             S3 where possible, and otherwise report an error",
            some.len(),
            devices.len(),
            some.join(", ")
        ))),
    }
}

fn is_device_undamaged(r: &DeviceCheckReport) -> bool {
    r.bad_blocks.is_empty() && r.used_block_count == r.reachable_block_count
}

fn device_report_json(path: &std::path::Path, r: &DeviceCheckReport) -> serde_json::Value {
    let bad: Vec<_> = r
        .bad_blocks
        .iter()
        .map(|b| {
            json!({
                "inode": b.inode.0, "chunk": b.chunk.0, "block": b.block_in_chunk,
                "device_offset": b.device_byte_offset, "dirty": b.is_dirty,
            })
        })
        .collect();
    json!({
        "device": path,
        "cluster": r.store_identity.cluster_id.to_string(),
        "node": r.store_identity.node_id.0,
        "core": r.store_identity.core_id.0,
        "device_bytes": r.geometry.device_bytes,
        "superblock_copies_valid": r.matching_superblock_count,
        "checkpoint": r.checkpoint_number,
        "journal_batches": r.replayed_batch_count,
        "inodes": r.inode_entry_count,
        "chunks": r.chunk_count,
        "extents": r.extent_count,
        "bytes_compared": r.checked_block_count * BLOCK_SIZE as u64,
        "used_bytes": r.used_block_count * BLOCK_SIZE as u64,
        "reachable_bytes": r.reachable_block_count * BLOCK_SIZE as u64,
        "bad_blocks": bad,
    })
}

fn print_device_report(path: &std::path::Path, r: &DeviceCheckReport) -> Result<(), CliError> {
    let bytes = |blocks: u64| output::format_bytes(blocks * BLOCK_SIZE as u64);
    output::print_line(&format!(
        "{}: node {} core {} of cluster {}; {}; superblock {} of 4 copies, checkpoint {}, {} journal batches \
         after it; {} inodes, {} chunks, {} extents; {} compared",
        path.display(),
        r.store_identity.node_id,
        r.store_identity.core_id,
        r.store_identity.cluster_id,
        output::format_bytes(r.geometry.device_bytes),
        r.matching_superblock_count,
        r.checkpoint_number,
        r.replayed_batch_count,
        r.inode_entry_count,
        r.chunk_count,
        r.extent_count,
        bytes(r.checked_block_count)
    ))?;
    if r.used_block_count != r.reachable_block_count {
        let (used, reachable) = (bytes(r.used_block_count), bytes(r.reachable_block_count));
        output::print_line(&format!(
            "  space leaked: {used} in use, but only {reachable} belong to files"
        ))?;
    }
    for b in r.bad_blocks.iter().take(LISTED_BAD_BLOCKS_MAX) {
        output::print_line(&format!(
            "  bad block at {}: inode {} chunk {} block {}, {}",
            b.device_byte_offset,
            b.inode,
            b.chunk.0,
            b.block_in_chunk,
            if b.is_dirty { "DIRTY: not in S3" } else { "clean: S3 has it" }
        ))?;
    }
    if r.bad_blocks.len() > LISTED_BAD_BLOCKS_MAX {
        output::print_line(&format!("  and {} more", r.bad_blocks.len() - LISTED_BAD_BLOCKS_MAX))?;
    }
    if is_device_undamaged(r) {
        output::print_line("  sound")?;
    }
    Ok(())
}
