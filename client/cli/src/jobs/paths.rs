//! Paths of jobs below a mount. `$EBB_JOB` is one if there is a mount, and each command takes it.
//!
//! Other paths below a mount keep their meaning as paths in the cluster. Else `ebb rm -r /data`
//! would remove everything as soon as the cluster is mounted on `/data`. Inside a mount a
//! relative path could mean either, so it is refused there.

use crate::files::session::{below_mount, with_fs};
use ebb_cli::exit::CliError;
use ebb_cli::target::Target;
use ebb_client::FileSystem;
use nix::unistd::{AccessFlags, access};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Timeout for finding the cluster's mount: a mount of another one may hang.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(5);
/// The directory of all jobs, below the root.
const JOBS: &str = ".ebb/jobs";

/// The first of these mounts that shows this cluster, and passes `is_good`.
async fn own_mount(
    fs: &FileSystem,
    mounts: Vec<PathBuf>,
    is_good: impl Fn(&Path) -> bool + Clone + Send + 'static,
) -> Option<PathBuf> {
    // `.ebb` is made with the first job, and never changes. That of another cluster is not from the
    // same nanosecond.
    let made = fs.resolve(b"/.ebb").await.ok()?.ctime.0;
    let is_it = move |m: std::fs::Metadata| m.ctime() * 1_000_000_000 + m.ctime_nsec() == made;
    let (tell, mut found) = tokio::sync::mpsc::unbounded_channel();
    for mount in mounts {
        let (tell, is_good) = (tell.clone(), is_good.clone());
        // A thread for each mount, because one that hangs must not hide the others.
        std::thread::spawn(move || {
            if mount.join(".ebb").metadata().is_ok_and(is_it) && is_good(&mount) {
                let _ = tell.send(mount);
            }
        });
    }
    drop(tell);
    tokio::time::timeout(MOUNT_TIMEOUT, found.recv()).await.ok().flatten()
}

/// A job's directory below a mount in which this user may write to it; else as `ebb:/path`.
pub(crate) async fn directory(fs: &FileSystem, path: &str) -> PathBuf {
    let below = PathBuf::from(path.trim_start_matches('/'));
    let dir = below.clone();
    let is_writable = move |mount: &Path| access(&mount.join(&dir), AccessFlags::W_OK).is_ok();
    match own_mount(fs, ebb_fuse::mounts(), is_writable).await {
        Some(mount) => mount.join(below),
        None => format!("ebb:{path}").into(),
    }
}

/// The mounts in which `path` is at or below `dir`.
fn mounts_of(path: &str, dir: &str) -> Vec<PathBuf> {
    let mut mounts = ebb_fuse::mounts();
    mounts.retain(|mount| Path::new(path).starts_with(mount.join(dir)));
    mounts
}

/// `path` as `ebb:/path`, if it is at or below `dir` in a mount of this cluster.
async fn in_cluster(fs: &FileSystem, path: &str, dir: &str) -> Option<String> {
    let mount = own_mount(fs, mounts_of(path, dir), |_| true).await?;
    let below = Path::new(path).strip_prefix(mount).ok()?.to_str()?;
    Some(format!("ebb:/{below}{}", if path.ends_with('/') { "/" } else { "" }))
}

/// The target of `ebb job keep`: a path in the cluster, or, if the cluster has no such place, one
/// below a mount.
pub(crate) async fn target(fs: &FileSystem, path: &str) -> String {
    let is_inside = match fs.resolve_parent(path.as_bytes()).await {
        // The root always exists, so it doesn't tell whether a mount point is meant.
        Ok((parent, name)) if parent.inode == ebb_client::InodeId::ROOT => {
            fs.lookup(parent.inode, &name).await.is_ok()
        }
        found => found.is_ok(),
    };
    let below_mount = if is_inside { None } else { in_cluster(fs, path, "").await };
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
    if paths.iter().all(|path| !path.contains(JOBS) || mounts_of(path, JOBS).is_empty()) {
        return Ok(());
    }
    with_fs(cli, async |fs| {
        for path in paths {
            if let Some(translated) = in_cluster(fs, path, JOBS).await {
                *path = translated;
            }
        }
        Ok(())
    })
    .await
}
