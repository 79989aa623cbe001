//! Opens and closes the cluster session of a command that works on files, and resolves the
//! command's path arguments.

use ebb_cli::exit::CliError;
use ebb_cli::find;
use ebb_cli::target::GlobalOptions;
use ebb_client::{ChangeMode, ClientConfig, ClientError, Cluster, FileSystem, InodeId};
use std::path::{Path, PathBuf};

/// Connects to the cluster with a session for this command.
async fn connect(cli: &GlobalOptions, label_prefix: &str) -> Result<FileSystem, CliError> {
    let (addresses, credential) = find::meta_addresses_and_credential(cli)?;
    let label = format!("{label_prefix}, pid {}", std::process::id());
    let call_timeout = std::time::Duration::from_secs(30);
    let config =
        ClientConfig { call_timeout, change_mode: ChangeMode::Nowsync, ..ClientConfig::default() };
    let cluster = Cluster::connect(addresses, credential, &label, config).await?;
    Ok(FileSystem::new(&cluster))
}

/// Opens a session with the cluster, runs `work` in it, and closes the session, also after an
/// error.
pub(crate) async fn with_session<T>(
    cli: &GlobalOptions,
    work: impl AsyncFnOnce(&FileSystem) -> Result<T, CliError>,
) -> Result<T, CliError> {
    with_labelled_session(cli, "ebb command", work).await
}

/// Opens a session with the cluster, runs `work` in it, and closes the session, also after an
/// error. `ebb status --verbose` lists the session under `label_prefix` and the pid.
pub(crate) async fn with_labelled_session<T>(
    cli: &GlobalOptions,
    label_prefix: &str,
    work: impl AsyncFnOnce(&FileSystem) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let fs = connect(cli, label_prefix).await?;
    let result = work(&fs).await;
    let closed = fs.close().await;
    let value = result?;
    closed?;
    Ok(value)
}

/// A path argument without its prefix `ebb:`.
pub(crate) fn strip_ebb_prefix(path: &str) -> &[u8] {
    path.strip_prefix("ebb:").unwrap_or(path).as_bytes()
}

/// Returns a function that adds `path` to an error. If the user gave a local path below a mount,
/// the error says which path to write instead.
pub(crate) fn error_with_path(path: &str) -> impl Fn(ClientError) -> CliError + '_ {
    move |e| match path_relative_to_mount(path.as_ref()) {
        Some(below) if e.errno() == nix::libc::ENOENT => CliError::new(format!(
            "{path}: {e}; paths begin at the cluster's root, not at a mount: write /{}",
            below.display()
        )),
        _ => CliError::from(e).context(path),
    }
}

/// Parses a path argument of a command that creates the path. Refuses one that seems to be local,
/// because the command would make a stray directory in the cluster.
pub(crate) fn parse_cluster_path(text: &str) -> Result<String, String> {
    let rule = "paths begin at the cluster's root";
    match path_relative_to_mount(text.as_ref()) {
        Some(below) => Err(format!(
            "{rule}, not at a mount: write /{}. If the cluster has this very path, write ebb:{text}",
            below.display()
        )),
        None if matches!(text.split('/').next(), Some("." | ".." | "~")) => {
            Err(format!("{rule}, such as /train"))
        }
        None => Ok(text.to_owned()),
    }
}

/// Returns the root inodes of the directory trees that `path` names. Usually that is just the
/// path's own inode.
///
/// A user who logs in with a token sees only some volumes. The client makes up the directories
/// above these volumes, so the servers have no inodes for them. For such a directory, the result is
/// the root inodes of the volumes below it.
pub(crate) async fn resolve_subtree_roots(
    cli: &GlobalOptions,
    path: &str,
) -> Result<Vec<InodeId>, CliError> {
    with_session(cli, async |fs| {
        let mut pending =
            vec![fs.resolve(strip_ebb_prefix(path)).await.map_err(error_with_path(path))?.inode];
        let mut found = Vec::new();
        while let Some(inode) = pending.pop() {
            if fs.cluster().is_synthetic_ancestor(inode) {
                let (entries, _) =
                    fs.readdir(inode, b"", u32::MAX).await.map_err(error_with_path(path))?;
                pending.extend(entries.iter().map(|entry| entry.attr.inode));
            } else {
                found.push(inode);
            }
        }
        Ok(found)
    })
    .await
}

/// If the local path `path` is inside an Ebbtide mount, returns the path relative to the mount
/// point.
pub(crate) fn path_relative_to_mount(path: &Path) -> Option<PathBuf> {
    let mounts = ebb_fuse::mounts();
    mounts.iter().rev().find_map(|mount| path.strip_prefix(mount).ok()).map(Path::to_owned)
}
