//! Translates the paths of a job's temporary files between two forms: the path in the cluster
//! (`/.ebb/jobs/…`), and the local path below a mount point. If the cluster is mounted, `$EBB_JOB`
//! has the local form, so the `ebb` file commands accept that form for a job's files.
//! `files/paths.rs` decides about all other paths.

use crate::files::session::with_session;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_client::FileSystem;
use nix::unistd::{AccessFlags, access};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Timeout for finding this cluster's mount, because a mount of another cluster may hang.
const FIND_MOUNT_TIMEOUT: Duration = Duration::from_secs(5);
/// The directory that contains all job directories, relative to the cluster's root directory.
const JOBS_DIR: &str = ".ebb/jobs";

/// Returns one of `mounts` that belongs to this cluster, and for which `accepts` returns true: the
/// one that answers first. `None` if none is found within `FIND_MOUNT_TIMEOUT`.
async fn find_mount(
    fs: &FileSystem,
    mounts: Vec<PathBuf>,
    accepts: impl Fn(&Path) -> bool + Clone + Send + 'static,
) -> Option<PathBuf> {
    // The ctime of the directory `.ebb` tells this cluster's mounts from those of other clusters.
    // The directory is created with the first job and never changes, and no other cluster creates
    // its `.ebb` in the same nanosecond.
    let created_ns = fs.resolve(b"/.ebb").await.ok()?.ctime.0;
    let is_this_cluster =
        move |m: std::fs::Metadata| m.ctime() * 1_000_000_000 + m.ctime_nsec() == created_ns;
    let (sender, mut found) = tokio::sync::mpsc::unbounded_channel();
    for mount in mounts {
        let (sender, accepts) = (sender.clone(), accepts.clone());
        // Each mount gets a thread, because a mount that hangs must not hide the others.
        std::thread::spawn(move || {
            if mount.join(".ebb").metadata().is_ok_and(is_this_cluster) && accepts(&mount) {
                let _ = sender.send(mount);
            }
        });
    }
    drop(sender);
    tokio::time::timeout(FIND_MOUNT_TIMEOUT, found.recv()).await.ok().flatten()
}

/// Returns the value for the variable `$EBB_JOB`, which tells a command where its job's temporary
/// directory is. `path` is that directory's path in the cluster.
///
/// The value is a local path, if this machine has a mount through which the user may write to the
/// directory. Otherwise the value has the form `ebb:/path`.
pub(crate) async fn job_dir_env_value(fs: &FileSystem, path: &str) -> PathBuf {
    let below = PathBuf::from(path.trim_start_matches('/'));
    let dir = below.clone();
    let is_writable = move |mount: &Path| access(&mount.join(&dir), AccessFlags::W_OK).is_ok();
    match find_mount(fs, ebb_fuse::mounts(), is_writable).await {
        Some(mount) => mount.join(below),
        None => format!("ebb:{path}").into(),
    }
}

/// Returns each Ebbtide mount point whose subdirectory `dir` contains the local path `path`, or is
/// that path.
fn mounts_containing(path: &str, dir: &str) -> Vec<PathBuf> {
    let mut mounts = ebb_fuse::mounts();
    mounts.retain(|mount| Path::new(path).starts_with(mount.join(dir)));
    mounts
}

/// Translates the local path `path` to the form `ebb:/path`, if it is at or below `MOUNT_POINT/dir`
/// for a mount of this cluster.
async fn mount_path_to_ebb_path(fs: &FileSystem, path: &str, dir: &str) -> Option<String> {
    let mount = find_mount(fs, mounts_containing(path, dir), |_| true).await?;
    let below = Path::new(path).strip_prefix(mount).ok()?.to_str()?;
    Some(format!("ebb:/{below}{}", if path.ends_with('/') { "/" } else { "" }))
}

/// Resolves the target argument of `ebb job keep`. The target is taken as a path in the cluster. If
/// the cluster has no such directory, the target may also be a local path below a mount.
pub(crate) async fn resolve_copy_out_target(fs: &FileSystem, path: &str) -> String {
    let exists_in_cluster = match fs.resolve_parent(path.as_bytes()).await {
        // The target is top-level, such as `/mnt`, and may be a local mount point. Its parent, the
        // root, always exists in the cluster and so proves nothing. Check that the target itself
        // exists in the cluster.
        Ok((parent, name)) if parent.inode == ebb_client::InodeId::ROOT => {
            fs.lookup(parent.inode, &name).await.is_ok()
        }
        found => found.is_ok(),
    };
    let below_mount =
        if exists_in_cluster { None } else { mount_path_to_ebb_path(fs, path, "").await };
    below_mount.unwrap_or_else(|| path.to_owned())
}

/// Rewrites each argument that is the local path of a job's file (below a mount) to the form
/// `ebb:/path`.
pub(crate) async fn translate_local_job_paths(
    cli: &GlobalOptions,
    paths: Vec<&mut String>,
) -> Result<(), CliError> {
    if paths
        .iter()
        .all(|path| !path.contains(JOBS_DIR) || mounts_containing(path, JOBS_DIR).is_empty())
    {
        return Ok(());
    }
    with_session(cli, async |fs| {
        for path in paths {
            if let Some(translated) = mount_path_to_ebb_path(fs, path, JOBS_DIR).await {
                *path = translated;
            }
        }
        Ok(())
    })
    .await
}
