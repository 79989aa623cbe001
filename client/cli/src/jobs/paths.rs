//! Paths of jobs below a mount. If the cluster is mounted, `$EBB_JOB` is such a local path, and
//! each command accepts it in place of a path in the cluster.
//!
//! All other arguments are paths in the cluster, even if they begin with a mount point. Otherwise
//! `ebb rm -r /data` would remove everything as soon as the cluster is mounted on `/data`. In a
//! working directory inside a mount, a relative path could be meant from there or from the root, so
//! it is refused.

use crate::files::session::{below_mount, with_fs};
use ebb_cli::exit::CliError;
use ebb_cli::target::Target;
use ebb_client::FileSystem;
use nix::unistd::{AccessFlags, access};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Timeout for finding this cluster's mount, because a mount of another cluster may hang.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(5);
/// The directory of all jobs, below the root.
const JOBS: &str = ".ebb/jobs";

/// The first of `mounts` that belongs to this cluster, and for which `accepts` returns true.
async fn find_mount(
    fs: &FileSystem,
    mounts: Vec<PathBuf>,
    accepts: impl Fn(&Path) -> bool + Clone + Send + 'static,
) -> Option<PathBuf> {
    // The ctime of `.ebb` identifies the cluster: the directory is made with the first job and
    // never changes, and no other cluster has made its own in the same nanosecond.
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
    tokio::time::timeout(MOUNT_TIMEOUT, found.recv()).await.ok().flatten()
}

/// The value of `$EBB_JOB`: the job's directory below a mount in which this user may write to it.
/// Without such a mount, `ebb:/path`.
pub(crate) async fn job_directory(fs: &FileSystem, path: &str) -> PathBuf {
    let below = PathBuf::from(path.trim_start_matches('/'));
    let dir = below.clone();
    let is_writable = move |mount: &Path| access(&mount.join(&dir), AccessFlags::W_OK).is_ok();
    match find_mount(fs, ebb_fuse::mounts(), is_writable).await {
        Some(mount) => mount.join(below),
        None => format!("ebb:{path}").into(),
    }
}

/// The mounts in which `path` is at or below `dir`.
fn mounts_containing(path: &str, dir: &str) -> Vec<PathBuf> {
    let mut mounts = ebb_fuse::mounts();
    mounts.retain(|mount| Path::new(path).starts_with(mount.join(dir)));
    mounts
}

/// `path` as `ebb:/path`, if it is at or below `dir` in a mount of this cluster.
async fn to_cluster_path(fs: &FileSystem, path: &str, dir: &str) -> Option<String> {
    let mount = find_mount(fs, mounts_containing(path, dir), |_| true).await?;
    let below = Path::new(path).strip_prefix(mount).ok()?.to_str()?;
    Some(format!("ebb:/{below}{}", if path.ends_with('/') { "/" } else { "" }))
}

/// Resolves the target of `ebb job keep`. It is a path in the cluster. If the cluster has no such
/// directory, it may be a local path below a mount.
pub(crate) async fn keep_target(fs: &FileSystem, path: &str) -> String {
    let exists_in_cluster = match fs.resolve_parent(path.as_bytes()).await {
        // The root always exists, so it doesn't tell whether a mount point is meant.
        Ok((parent, name)) if parent.inode == ebb_client::InodeId::ROOT => {
            fs.lookup(parent.inode, &name).await.is_ok()
        }
        found => found.is_ok(),
    };
    let below_mount = if exists_in_cluster { None } else { to_cluster_path(fs, path, "").await };
    below_mount.unwrap_or_else(|| path.to_owned())
}

/// Refuses a relative path while the working directory is a folder in a mount. The command would
/// begin at the root, and might remove another file than the user means.
pub(crate) fn refuse_if_ambiguous(path: &str) -> Result<(), CliError> {
    if path.starts_with('/') || path.starts_with("ebb:") {
        return Ok(());
    }
    match std::env::current_dir().ok().and_then(|here| below_mount(&here)) {
        Some(here) if here != Path::new("") => Err(CliError::usage(format!(
            "{path}: paths begin at the cluster's root, not in this folder: write /{}",
            here.join(path).display()
        ))),
        _ => Ok(()),
    }
}

/// Replaces each argument that names a job's file below a mount by its `ebb:/path`.
pub(crate) async fn translate(cli: &Target, paths: Vec<&mut String>) -> Result<(), CliError> {
    if paths.iter().all(|path| !path.contains(JOBS) || mounts_containing(path, JOBS).is_empty()) {
        return Ok(());
    }
    with_fs(cli, async |fs| {
        for path in paths {
            if let Some(translated) = to_cluster_path(fs, path, JOBS).await {
                *path = translated;
            }
        }
        Ok(())
    })
    .await
}
