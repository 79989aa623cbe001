//! `ebb fsck`: checks the namespace of a running cluster, or the devices of a stopped node.
//!
//! With `--device`, this file has `ebb_dataplane::check` read each device, and prints the reports.
//! Without it, `namespace.rs` has the leader of each metadata shard check its records, and sends
//! the repairs if `--repair` asks for them. Then it compares the dirty data on the data nodes with
//! the namespace.

mod namespace;

use clap::Args;
use ebb_cli::exit::CliError;
use ebb_cli::output;
use ebb_cli::target::Target;
use ebb_store::{BLOCK, Report};
use serde_json::json;
use std::path::PathBuf;

/// Maximum number of damaged blocks that the text output lists for a device. The rest are only
/// counted.
const LISTED_BAD_BLOCKS_MAX: usize = 20;

/// The command-line arguments of `ebb fsck`.
#[derive(Args, Debug)]
pub(crate) struct FsckArgs {
    /// Device files (DIR/nodes/node-*/shard-*.ebb) or block devices of a stopped node
    #[arg(long, value_name = "FILE", num_args = 1.., conflicts_with = "repair")]
    pub device: Vec<PathBuf>,
    /// Repair the findings, where possible
    #[arg(long)]
    pub repair: bool,
}

/// Runs the command `ebb fsck`.
pub(crate) async fn fsck(cli: &Target, args: &FsckArgs) -> Result<(), CliError> {
    match args.device.as_slice() {
        [] => namespace::fsck(cli, args.repair).await,
        devices => fsck_devices(cli, devices).await,
    }
}

/// Checks every device, and fails if one is damaged or can't be read.
async fn fsck_devices(cli: &Target, devices: &[std::path::PathBuf]) -> Result<(), CliError> {
    let mut reports = Vec::new();
    let mut broken = Vec::new();
    for path in devices {
        let spinner = output::spinner(&format!("reading {}", path.display()), cli.json);
        let device = path.clone();
        let checked = tokio::task::spawn_blocking(move || ebb_dataplane::check(&device)).await;
        spinner.finish_and_clear();
        let report = match checked.map_err(|e| CliError::new(e.to_string()))? {
            Ok(report) => report,
            Err(e) => {
                broken.push(path.display().to_string());
                if cli.json {
                    reports.push(json!({ "device": path, "error": e.to_string() }));
                } else {
                    output::line(&format!("{e}"))?;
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
        output::json(&reports)?;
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

fn is_device_undamaged(r: &Report) -> bool {
    r.bad.is_empty() && r.used_blocks == r.reachable_blocks
}

fn device_report_json(path: &std::path::Path, r: &Report) -> serde_json::Value {
    let bad: Vec<_> = r
        .bad
        .iter()
        .map(|b| {
            json!({
                "inode": b.inode.0, "chunk": b.chunk.0, "block": b.block,
                "device_offset": b.offset, "dirty": b.dirty,
            })
        })
        .collect();
    json!({
        "device": path,
        "cluster": r.identity.cluster.to_string(),
        "node": r.identity.node.0,
        "core": r.identity.core.0,
        "device_bytes": r.geometry.device_bytes,
        "superblock_copies_valid": r.superblocks,
        "checkpoint": r.checkpoint,
        "journal_batches": r.batches,
        "inodes": r.inodes,
        "chunks": r.chunks,
        "extents": r.extents,
        "bytes_compared": r.blocks * BLOCK as u64,
        "used_bytes": r.used_blocks * BLOCK as u64,
        "reachable_bytes": r.reachable_blocks * BLOCK as u64,
        "bad_blocks": bad,
    })
}

fn print_device_report(path: &std::path::Path, r: &Report) -> Result<(), CliError> {
    let bytes = |blocks: u64| output::bytes(blocks * BLOCK as u64);
    output::line(&format!(
        "{}: node {} core {} of cluster {}; {}; superblock {} of 4 copies, checkpoint {}, {} journal batches \
         after it; {} inodes, {} chunks, {} extents; {} compared",
        path.display(),
        r.identity.node,
        r.identity.core,
        r.identity.cluster,
        output::bytes(r.geometry.device_bytes),
        r.superblocks,
        r.checkpoint,
        r.batches,
        r.inodes,
        r.chunks,
        r.extents,
        bytes(r.blocks)
    ))?;
    if r.used_blocks != r.reachable_blocks {
        let (used, reachable) = (bytes(r.used_blocks), bytes(r.reachable_blocks));
        output::line(&format!(
            "  space leaked: {used} in use, but only {reachable} belong to files"
        ))?;
    }
    for b in r.bad.iter().take(LISTED_BAD_BLOCKS_MAX) {
        output::line(&format!(
            "  bad block at {}: inode {} chunk {} block {}, {}",
            b.offset,
            b.inode,
            b.chunk.0,
            b.block,
            if b.dirty { "DIRTY: not in S3" } else { "clean: S3 has it" }
        ))?;
    }
    if r.bad.len() > LISTED_BAD_BLOCKS_MAX {
        output::line(&format!("  and {} more", r.bad.len() - LISTED_BAD_BLOCKS_MAX))?;
    }
    if is_device_undamaged(r) {
        output::line("  sound")?;
    }
    Ok(())
}
