//! `ebb warm` has the data nodes fetch a subtree from S3, and shows how far they have come.

use super::flush::send_admin_call_per_subtree;
use super::session::resolve_subtree_roots;
use clap::Args;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::warm::WarmProgress;
use ebb_metaplane_protocol::{AdminCall, AdminReply, FsError, Request, Response};
use ebb_rpc::MetaClient;
use std::time::Duration;

/// How often `ebb warm --wait` asks for the progress.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout of each such call. It outlasts a change of leader.
const PROGRESS_CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The command-line arguments of `ebb warm`.
#[derive(Args, Debug)]
pub(crate) struct WarmArgs {
    /// Path in the file system
    pub path: String,
    /// Wait until the data nodes have fetched all data, and show the progress
    #[arg(long)]
    pub wait: bool,
}

/// Runs the command `ebb warm`.
pub(crate) async fn warm_cache_command(
    cli: &GlobalOptions,
    args: &WarmArgs,
) -> Result<(), CliError> {
    let subtrees = resolve_subtree_roots(cli, &args.path).await?;
    let meta = find::admin_meta_client(cli)?;
    send_admin_call_per_subtree(&meta, &subtrees, |inode| AdminCall::Warm { inode }).await?;
    if !args.wait {
        if !cli.json {
            output::print_note("ebb: the nodes fetch it now; `ebb warm --wait` shows how far");
        }
        return Ok(());
    }
    let bar = output::byte_progress_bar(0, cli.json);
    let mut shown = None;
    let end = loop {
        let progress = fetch_progress(&meta, &subtrees).await?;
        let files = output::format_count(progress.file_count, "file");
        bar.set_message(if progress.is_listed { files } else { format!("{files} so far") });
        bar.set_length(progress.total_bytes);
        bar.set_position(progress.fetched_bytes + progress.failed_bytes);
        if cli.json && shown.as_ref() != Some(&progress) {
            print_as_json_line(&progress)?;
        }
        if progress.is_done {
            break progress;
        }
        shown = Some(progress);
        tokio::time::sleep(PROGRESS_POLL_INTERVAL).await;
    };
    bar.finish_and_clear();
    let (files, bytes) =
        (output::format_count(end.file_count, "file"), output::format_bytes(end.fetched_bytes));
    match end.first_error {
        Some(why) => Err(CliError::s3(format!("only {bytes} of {files} are fetched: {why}"))),
        None if cli.json => Ok(()),
        None => output::print_line(&format!("{files}, {bytes} fetched")),
    }
}

/// Returns the progress of all subtrees together. Begins a run again if the leader doesn't know it,
/// as after a change of leader.
async fn fetch_progress(meta: &MetaClient, subtrees: &[InodeId]) -> Result<WarmProgress, CliError> {
    let mut sum = WarmProgress { is_listed: true, is_done: true, ..WarmProgress::default() };
    for &inode in subtrees {
        let call = Request::Admin(AdminCall::WarmProgress { inode });
        let progress = match meta.call_until_decided(&call, PROGRESS_CALL_TIMEOUT).await? {
            Response::Admin(Ok(AdminReply::Warming(Some(progress)))) => progress,
            Response::Admin(Ok(AdminReply::Warming(None))) => {
                send_admin_call_per_subtree(meta, &[inode], |inode| AdminCall::Warm { inode })
                    .await?;
                WarmProgress::default()
            }
            // As in `send_admin_call_per_subtree`.
            Response::Admin(Err(FsError::Denied(_))) if subtrees.len() > 1 => continue,
            Response::Admin(Err(e)) => return Err(e.into()),
            other => return Err(CliError::new(format!("unexpected reply {other:?}"))),
        };
        sum = sum.merged_with(progress);
    }
    Ok(sum)
}

fn print_as_json_line(progress: &WarmProgress) -> Result<(), CliError> {
    let line = serde_json::json!({
        "files": progress.file_count,
        "bytes": progress.total_bytes,
        "fetched_bytes": progress.fetched_bytes,
        "failed_bytes": progress.failed_bytes,
        "listed": progress.is_listed,
        "done": progress.is_done,
        "error": progress.first_error,
    });
    output::print_json_line(&line)
}
