//! `ebb volume`: directories with an owner and a quota (docs/run/USERS.md).

use super::limit::{none_if_unlimited, parse_byte_limit, parse_count_limit};
use crate::files::session::{error_with_path, with_session};
use clap::{Args, Subcommand};
use ebb_cli::admin::send_admin_call;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_client::{ClientError, FileOwner};
use ebb_dataplane_protocol::token::is_volume_path;
use ebb_metaplane_protocol::user_table::{AccessRight, QuotaLimits, UserTableChange, VolumeStatus};
use ebb_metaplane_protocol::{AdminCall, FsError};
use ebb_rpc::MetaClient;
use std::time::{Duration, Instant};

/// Pause between two polls, such as those for the count of a new volume's files.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After this time each metadata shard knows that a volume is gone. A directory that is still busy
/// then is that of an added bucket, which stays.
const USER_TABLE_SPREAD_TIME: Duration = Duration::from_secs(4);

/// The subcommands of `ebb volume`.
#[derive(Subcommand, Clone, Debug)]
pub(crate) enum VolumeCommand {
    /// Make a directory a volume, creating it if necessary
    Create {
        /// The directory, such as /teams/vision
        path: String,
        /// User who owns the volume, may write to it, and is billed for it; default: no owner (for
        /// operators only)
        #[arg(long, value_name = "USER")]
        owner: Option<String>,
        #[command(flatten)]
        quota: QuotaArgs,
    },
    /// List the volumes that you may use, and how full they are
    List,
    /// Let a user read a volume
    Share {
        /// The volume's directory, such as /teams/vision
        path: String,
        /// User to share the volume with
        user: String,
        /// Give the user write access too
        #[arg(long)]
        write: bool,
        /// Stop sharing the volume with the user
        #[arg(long, conflicts_with = "write")]
        remove: bool,
    },
    /// Change the limits of a volume
    #[command(group = clap::ArgGroup::new("limit").args(["bytes", "names"]).required(true).multiple(true))]
    Quota {
        /// The volume's directory, such as /teams/vision
        path: String,
        #[command(flatten)]
        quota: QuotaArgs,
    },
    /// Make a volume an ordinary directory again; the files stay
    ///
    /// Its users lose a right, so all their clients get new sessions, and lose their locks.
    Remove {
        /// The volume's directory, such as /teams/vision
        path: String,
        /// Delete the directory and all its files, also in the bucket; no client loses its session
        #[arg(long)]
        with_files: bool,
        /// Confirm --with-files; without this it only says what it would delete
        #[arg(long, requires = "with_files")]
        yes: bool,
    },
}

impl VolumeCommand {
    /// The volume's path as the user has typed it. `None` for a command on all volumes.
    pub(crate) fn path_mut(&mut self) -> Option<&mut String> {
        match self {
            Self::Create { path, .. }
            | Self::Share { path, .. }
            | Self::Quota { path, .. }
            | Self::Remove { path, .. } => Some(path),
            Self::List => None,
        }
    }
}

/// Limits of a volume.
#[derive(Args, Clone, Debug)]
#[group(skip)]
pub(crate) struct QuotaArgs {
    /// Maximum total size of the volume's files, or "none" (the default for a new volume)
    #[arg(long, value_name = "BYTES", value_parser = parse_byte_limit)]
    pub bytes: Option<u64>,
    /// Maximum number of files and directories in the volume, or "none" (the default for a new
    /// volume)
    #[arg(long, value_name = "N", value_parser = parse_count_limit)]
    pub names: Option<u64>,
}

pub(crate) fn parse_volume_path(text: &str) -> Result<String, String> {
    let path = text.strip_prefix("ebb:").unwrap_or(text).trim_matches('/');
    match is_volume_path(path) {
        true => Ok(path.to_owned()),
        false => Err("a volume is a directory below the root, such as /teams/vision".into()),
    }
}

/// Runs the command `ebb volume`.
pub(crate) async fn volume_command(
    cli: &GlobalOptions,
    subcommand: &VolumeCommand,
) -> Result<(), CliError> {
    let Some(path) = subcommand.clone().path_mut().cloned() else {
        return print_volumes(cli, &fetch_volumes(&find::admin_meta_client(cli)?).await?);
    };
    let path = &parse_volume_path(&path).map_err(CliError::usage)?;
    let meta = find::admin_meta_client(cli)?;
    let change = match subcommand {
        VolumeCommand::Create { owner, quota, .. } => {
            let [bytes, names] = [quota.bytes, quota.names].map(|limit| limit.unwrap_or(u64::MAX));
            let (limits, owner) = (QuotaLimits { bytes, names }, owner.clone());
            UserTableChange::CreateVolume { path: path.clone(), owner, limits }
        }
        VolumeCommand::Share { user, write, remove, .. } => {
            let right =
                (!remove).then_some(if *write { AccessRight::Write } else { AccessRight::Read });
            UserTableChange::Share { path: path.clone(), user: user.clone(), right }
        }
        VolumeCommand::Quota { quota, .. } => {
            UserTableChange::Limit { path: path.clone(), bytes: quota.bytes, names: quota.names }
        }
        VolumeCommand::Remove { with_files: false, .. } => {
            UserTableChange::RemoveVolume(path.clone())
        }
        VolumeCommand::Remove { with_files: true, yes, .. } => {
            return delete_volume(cli, &meta, path, *yes).await;
        }
        VolumeCommand::List => return Ok(()),
    };
    send_admin_call(&meta, AdminCall::Change(change)).await?;
    let VolumeCommand::Create { .. } = subcommand else { return Ok(()) };
    create_volume_directory(cli, path).await?;
    let spinner = output::spinner("counting the volume's files", cli.json);
    while let Some(volume) =
        fetch_volumes(&meta).await?.iter().find(|v| v.path == *path && !v.counted)
    {
        spinner.set_message(format!("counting the volume's files: {}", volume.names));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    spinner.finish_and_clear();
    Ok(())
}

/// Removes a volume and its files. The files go first, because the users' sessions go on (R118).
async fn delete_volume(
    cli: &GlobalOptions,
    meta: &MetaClient,
    path: &str,
    is_confirmed: bool,
) -> Result<(), CliError> {
    // This changes nothing, but fails for a path that is no volume, and for a user.
    let limit = UserTableChange::Limit { path: path.into(), bytes: None, names: None };
    send_admin_call(meta, AdminCall::Change(limit)).await?;
    if !is_confirmed {
        let volume = fetch_volumes(meta).await?.into_iter().find(|volume| volume.path == path);
        let size = volume.filter(|volume| volume.counted).map_or(String::new(), |volume| {
            format!(" ({} names, {})", volume.names, output::format_bytes(volume.bytes))
        });
        return Err(CliError::new(format!(
            "this deletes all files below /{path}{size}, also in the bucket. Nothing has changed \
             yet: to delete them, add --yes"
        )));
    }
    let _spinner = output::spinner("deleting the volume's files", cli.json);
    with_session(cli, async |fs| {
        // Returns whether the directory itself is gone. That of a volume stays.
        let remove_tree = async || {
            let removed = async {
                let (parent, name) = fs.resolve_parent(path.as_bytes()).await?;
                fs.remove_tree(parent.inode, &name).await
            };
            match removed.await {
                Ok(()) | Err(ClientError::Fs(FsError::NotFound)) => Ok(true),
                Err(ClientError::Fs(FsError::Busy)) => Ok(false),
                Err(e) => Err(error_with_path(path)(e)),
            }
        };
        remove_tree().await?;
        let delete = UserTableChange::DeleteVolume(path.into());
        send_admin_call(meta, AdminCall::Change(delete)).await?;
        let began = Instant::now();
        while !remove_tree().await? && began.elapsed() < USER_TABLE_SPREAD_TIME {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    })
    .await
}

/// The volumes that the caller may use.
pub(crate) async fn fetch_volumes(meta: &MetaClient) -> Result<Vec<VolumeStatus>, CliError> {
    Ok(send_admin_call(meta, AdminCall::Volumes).await?.into_volumes()?)
}

/// Creates a volume's directory and its parents. The operator's command does this, because the
/// token of the volume's user has no right to create them.
async fn create_volume_directory(cli: &GlobalOptions, path: &str) -> Result<(), CliError> {
    with_session(cli, async |fs| {
        let mut dir = ebb_client::InodeId::ROOT;
        let depth = path.split('/').count();
        for (at, name) in path.split('/').map(str::as_bytes).enumerate() {
            // The mode lets every uid write in the volume, because the token decides who has
            // access.
            let mode = if at + 1 == depth { 0o777 } else { 0o755 };
            dir = match fs.mkdir(dir, name, mode, FileOwner::default()).await {
                Err(ClientError::Fs(FsError::Exists)) => fs.lookup(dir, name).await,
                made => made,
            }
            .map_err(error_with_path(path))?
            .inode;
        }
        Ok(())
    })
    .await
}

pub(crate) fn volume_json(v: &VolumeStatus) -> serde_json::Value {
    let shares: serde_json::Map<_, _> =
        v.shares.iter().map(|(user, right)| (user.clone(), serde_json::json!(right))).collect();
    serde_json::json!({
        "path": format!("/{}", v.path), "owner": v.owner, "shares": shares,
        "bytes": v.bytes, "names": v.names, "counted": v.counted, "overdue": v.overdue,
        "quota": { "bytes": none_if_unlimited(v.limits.bytes), "names": none_if_unlimited(v.limits.names) },
    })
}

fn print_volumes(cli: &GlobalOptions, all: &[VolumeStatus]) -> Result<(), CliError> {
    if cli.json {
        return output::print_json(&all.iter().map(volume_json).collect::<Vec<_>>());
    }
    let width = all.iter().map(|v| v.path.chars().count()).max().unwrap_or(0);
    for v in all {
        let of = |limit, text: fn(u64) -> String| {
            none_if_unlimited(limit).map_or(String::new(), |limit| format!(" of {}", text(limit)))
        };
        let shares = v.shares.iter().map(|(user, right)| match right {
            AccessRight::Read => format!("; {user} reads"),
            AccessRight::Write => format!("; {user} writes"),
        });
        output::print_line(&format!(
            "/{:<width$}  {:<12} {}{}, {}{} names{}{}",
            v.path,
            v.owner.as_deref().unwrap_or("-"),
            output::format_bytes(v.bytes),
            of(v.limits.bytes, output::format_bytes),
            v.names,
            of(v.limits.names, |n| n.to_string()),
            if v.counted { "" } else { " (still counting)" },
            shares.collect::<String>(),
        ))?;
        v.overdue.iter().try_for_each(|warning| output::print_line(&format!("  {warning}")))?;
    }
    Ok(())
}
