//! `ebb revert` undoes the changes that S3 refuses. With `--drop-data`, it gives up file data that
//! can't be uploaded.

use super::flush::RECURSIVE_ADMIN_CALL_TIMEOUT;
use super::session::{error_with_path, strip_ebb_prefix, with_session};
use clap::Args;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_metaplane_protocol::admin::NodeAbandonReport;
use ebb_metaplane_protocol::{AdminCall, Request};

/// The command-line arguments of `ebb revert`.
#[derive(Args, Debug)]
pub(crate) struct RevertArgs {
    /// List the files below this path whose upload keeps failing, and what each would lose
    #[arg(long, value_name = "PATH")]
    pub drop_data: Option<String>,
    /// With --drop-data: DISCARD the data that S3 lacks. Each file goes back to its last version in
    /// S3, or is lost if it has none
    #[arg(long, requires = "drop_data")]
    pub yes: bool,
}

/// Runs the command `ebb revert`.
pub(crate) async fn revert_command(cli: &GlobalOptions, args: &RevertArgs) -> Result<(), CliError> {
    match &args.drop_data {
        Some(path) => drop_stuck_data(cli, path, args.yes).await,
        None => revert_refused_changes(cli).await,
    }
}

async fn revert_refused_changes(cli: &GlobalOptions) -> Result<(), CliError> {
    let call = Request::Admin(AdminCall::Revert);
    let meta = find::admin_meta_client(cli)?;
    let response = meta.call_long(&call, RECURSIVE_ADMIN_CALL_TIMEOUT).await?;
    let report = response.into_admin()??.into_flushed()?;
    if cli.json {
        output::print_json(&serde_json::json!({
            "reverted": report.flushed_inode_count, "remaining": report.dirty_inode_count, "failed": report.failed_paths_and_reasons,
        }))?;
    } else {
        output::print_line(&match report.flushed_inode_count {
            0 => "no change was taken back".to_owned(),
            n => format!(
                "{n} changes taken back: in a few seconds these files have their old names and \
                 attributes. Files that S3 has moved keep their new names"
            ),
        })?;
        for (path, why) in &report.failed_paths_and_reasons {
            output::print_line(&format!("  {path}: {why}"))?;
        }
    }
    match report.dirty_inode_count {
        0 => Ok(()),
        n => Err(CliError::s3(format!(
            "S3 refuses {n} files that can't be taken back: see `ebb revert --drop-data /`"
        ))),
    }
}

async fn drop_stuck_data(cli: &GlobalOptions, path: &str, yes: bool) -> Result<(), CliError> {
    let top = with_session(cli, async |fs| {
        fs.resolve(strip_ebb_prefix(path)).await.map_err(error_with_path(path))
    });
    let call = Request::Admin(AdminCall::DropStuckData { inode: top.await?.inode, yes });
    let meta = find::admin_meta_client(cli)?;
    let response = meta.call_long(&call, RECURSIVE_ADMIN_CALL_TIMEOUT).await?;
    let report = response.into_admin()??.into_abandoned()?;
    if cli.json {
        output::print_json(&report)?;
    } else {
        let files = print_files_that_lose_data(&report)?;
        output::print_line(&match (report.reverted + report.lost, yes) {
            (0, false) => format!("no upload below {path} keeps failing; `ebb flush` tries all"),
            (0, true) => "no data was dropped".to_owned(),
            (_, false) => format!("if you drop the data, {files}. To do so, add --yes"),
            (_, true) => format!(
                "the data was dropped: {files}. Remove the lost files. If S3 also refuses \
                 directories or renames, run `ebb revert`"
            ),
        })?;
    }
    if yes && !report.done {
        return Err(CliError::s3(
            "some files keep their data, because they are being uploaded, a program keeps \
             removing files near them, or a metadata shard doesn't answer. Try again. Without \
             --yes, this lists them",
        ));
    }
    Ok(())
}

/// Prints a line for each file of the report, and returns their sum as a text.
pub(crate) fn print_files_that_lose_data(r: &NodeAbandonReport) -> Result<String, CliError> {
    for f in &r.files {
        let what = match f.stored_bytes {
            Some(stored) => format!(
                "goes back from {} to {} in S3",
                output::format_bytes(f.bytes),
                output::format_bytes(stored)
            ),
            None => format!("LOST, {}", output::format_bytes(f.bytes)),
        };
        output::print_line(&format!("{}: {what}", f.path))?;
    }
    let listed_files = r.files.len() as u64;
    if listed_files < r.reverted + r.lost {
        output::print_line(&format!("… and {} more", r.reverted + r.lost - listed_files))?;
    }
    for path in &r.restored_paths {
        output::print_line(&format!("{path}: was removed, and comes back from S3"))?;
    }
    let restored = match r.restored_count {
        0 => String::new(),
        count => format!(", {count} removed files come back"),
    };
    let (reverted, lost) = (r.reverted, r.lost);
    Ok(format!("{reverted} files go back to their last object in S3, {lost} are lost{restored}"))
}
