//! Mounts, serves until `shutdown` resolves, and unmounts.
//!
//! Root mounts directly, without libfuse and fusermount3; other users mount through fusermount3.
//! [`mount`] also ends when any process unmounts the file system. At `shutdown` it unmounts first,
//! so that no write can follow the last flush.

use crate::mountinfo::{self, Mounted};
use crate::shim::Shim;
use crate::stats::Meter;
use ebb_client::FileSystem;
use fuser::{Config, MountOption, Session, SessionACL};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags};
use std::ffi::OsStr;
use std::future::Future;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;

/// Settings of a mount.
#[derive(Clone, Debug)]
pub struct MountConfig {
    /// The file system. The kernel caches attributes and names only if it has leases on metadata
    /// ([`ebb_client::Config::lease_metadata`]).
    pub fs: FileSystem,
    /// An existing directory.
    pub mount_point: PathBuf,
    /// The source in the mount table.
    pub source: String,
    /// Refuse all changes.
    pub read_only: bool,
    /// Let other users use the mount; the kernel checks permissions. Default: only if root mounts.
    pub allow_other: bool,
    /// File locks hold on this machine only: programs on other mounts don't see them.
    pub local_locks: bool,
    /// Threads that read requests from the kernel.
    pub threads: usize,
    /// The kernel's readahead in KiB. Only root can change it; otherwise it is 128.
    pub read_ahead_kib: u32,
    /// Counts the kernel's calls.
    pub meter: Arc<Meter>,
}

impl MountConfig {
    /// The defaults.
    pub fn new(fs: FileSystem, mount_point: impl Into<PathBuf>) -> Self {
        Self {
            fs,
            mount_point: mount_point.into(),
            source: "ebb".to_owned(),
            read_only: false,
            allow_other: nix::unistd::geteuid().is_root(),
            local_locks: false,
            threads: 4,
            read_ahead_kib: 1024,
            meter: Arc::default(),
        }
    }
}

/// Why a file system is not mounted, or no longer.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The mount point does not exist.
    #[error("{0} does not exist: create it first (mkdir -p {0})")]
    Missing(PathBuf),
    /// The mount point is not a directory.
    #[error("{0} is not a directory: choose a directory as mount point")]
    NotDirectory(PathBuf),
    /// Something is already mounted there.
    #[error("{path} has {kind} ({source_name}) mounted already: unmount it first (umount {path})")]
    AlreadyMounted {
        /// The mount point.
        path: PathBuf,
        /// Type of that mount.
        kind: String,
        /// Its source.
        source_name: String,
    },
    /// The mount of another program's dead process is still there.
    #[error("{0} is the mount of a process that died: remove it first (umount -l {0})")]
    DeadMount(PathBuf),
    /// The kernel has no FUSE, or the container has no access to it.
    #[error(
        "/dev/fuse is missing: load the module (modprobe fuse), or give the container the device \
         (--device /dev/fuse --cap-add SYS_ADMIN)"
    )]
    NoFuse,
    /// The device's mode keeps this user out. fusermount3 opens it as the user, too.
    #[error("this user may not open /dev/fuse: as root, run `chmod 666 /dev/fuse`")]
    FuseDenied,
    /// The mount point cannot be read.
    #[error("cannot read {path}: {error}")]
    Look {
        /// The mount point.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The kernel or fusermount3 refuses.
    #[error("cannot mount at {path}: {error}")]
    Mount {
        /// The mount point.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The kernel refuses to change the mount.
    #[error("cannot remount {path}: {error}")]
    Remount {
        /// The mount point.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The connection to the kernel failed.
    #[error("serving {path} ended: {error}")]
    Serve {
        /// The mount point.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The file system cannot be unmounted.
    #[error("cannot unmount {path}: {error}")]
    Unmount {
        /// The mount point.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
}

/// The file system's type in the mount table.
const KIND: &str = "fuse.ebb";
/// Time limit for calls in flight when the mount stops.
const STOP_PATIENCE: Duration = Duration::from_secs(10);

/// Resolves at SIGTERM or SIGINT. For the `shutdown` of [`mount`].
pub async fn stop_signal() {
    use tokio::signal::unix::{SignalKind, signal};
    let (Ok(mut term), Ok(mut int)) =
        (signal(SignalKind::terminate()), signal(SignalKind::interrupt()))
    else {
        // Without handlers, the signals end the process by default.
        return std::future::pending().await;
    };
    tokio::select! {
        _ = term.recv() => {}
        _ = int.recv() => {}
    }
}

/// Mounts and serves until `shutdown` resolves or the mount is removed. Then flushes everything
/// that was written, and logs a failure of that. The file system can still be used afterwards.
pub async fn mount(
    config: MountConfig,
    shutdown: impl Future<Output = ()>,
) -> Result<(), MountError> {
    let fs = config.fs.clone();
    let path = prepare(&config.mount_point)?;
    let runtime = Handle::current();
    let begin = {
        let (config, path) = (config.clone(), path.clone());
        move || begin(config, &path, runtime)
    };
    let mount_error = |error| MountError::Mount { path: path.clone(), error };
    let session = tokio::task::spawn_blocking(begin)
        .await
        .map_err(|e| mount_error(io::Error::other(e)))?
        .map_err(mount_error)?;
    let (tx, mut ended) = tokio::sync::oneshot::channel();
    std::thread::Builder::new()
        .name("ebb-fuse".to_owned())
        .spawn(move || {
            // If the receiver is gone, the result isn't needed.
            let _ = tx.send(session.run());
        })
        .map_err(mount_error)?;
    raise_read_ahead(&path, config.read_ahead_kib);
    tracing::info!(path = %path.display(), "mounted");

    tokio::select! {
        end = &mut ended => {
            sync(&fs).await;
            return match end {
                Ok(Err(error)) => Err(MountError::Serve { path, error }),
                _ => Ok(()),
            };
        }
        () = shutdown => {}
    }
    let target = path.clone();
    let unmounted = tokio::task::spawn_blocking(move || unmount(&target)).await;
    sync(&fs).await;
    match unmounted {
        Ok(Ok(())) => {}
        Ok(Err(e)) => return Err(e),
        Err(e) => {
            return Err(MountError::Unmount { path, error: io::Error::other(e) });
        }
    }
    // An open file keeps the connection. Its program gets ENOTCONN when this process ends.
    match tokio::time::timeout(STOP_PATIENCE, &mut ended).await {
        Ok(Ok(Err(error))) => return Err(MountError::Serve { path, error }),
        Ok(_) => {}
        Err(_) => {
            tracing::warn!(path = %path.display(), "files are still open; their programs get ENOTCONN from now on")
        }
    }
    sync(&fs).await;
    Ok(())
}

async fn sync(fs: &FileSystem) {
    if let Err(e) = fs.sync_all().await {
        tracing::error!(error = %e, "some written data could not be flushed");
    }
}

/// Whether a file system is mounted at exactly this path.
pub fn is_mounted(point: &Path) -> bool {
    point.canonicalize().is_ok_and(|path| mountinfo::at(&path).is_some())
}

/// The mount points of all Ebbtide file systems, of any cluster.
pub fn mounts() -> Vec<PathBuf> {
    mountinfo::of_kind(KIND)
}

/// Checks a mount point, and returns its absolute path. Removes an Ebbtide mount without a process.
pub fn prepare(point: &Path) -> Result<PathBuf, MountError> {
    let look = |error: io::Error| match error.raw_os_error() {
        Some(libc::ENOENT) => MountError::Missing(point.to_owned()),
        Some(libc::ENOTCONN | libc::ECONNABORTED) => MountError::DeadMount(point.to_owned()),
        Some(libc::ENOTDIR) => MountError::NotDirectory(point.to_owned()),
        _ => MountError::Look { path: point.to_owned(), error },
    };
    let path = point.canonicalize().map_err(look)?;
    // The kernel may still have the attributes of a dead mount in its cache, but never a listing.
    let is_dead = || {
        let listed = std::fs::read_dir(&path);
        listed.is_err_and(|e| matches!(e.raw_os_error(), Some(libc::ENOTCONN | libc::ECONNABORTED)))
    };
    while let Some(Mounted { kind, source: source_name, .. }) = mountinfo::at(&path) {
        if !is_dead() {
            return Err(MountError::AlreadyMounted { path, kind, source_name });
        }
        if kind != KIND {
            return Err(MountError::DeadMount(path));
        }
        tracing::info!(path = %path.display(), "removing the mount of a process that died");
        unmount(&path)?;
    }
    if !std::fs::metadata(&path).map_err(look)?.is_dir() {
        return Err(MountError::NotDirectory(path));
    }
    check_device().map(|()| path)
}

/// Checks that this user can open /dev/fuse.
pub fn check_device() -> Result<(), MountError> {
    match std::fs::metadata("/dev/fuse") {
        Ok(m) if m.file_type().is_char_device() => {}
        _ => return Err(MountError::NoFuse),
    }
    match std::fs::OpenOptions::new().read(true).write(true).open("/dev/fuse") {
        Err(e) if e.raw_os_error() == Some(nix::libc::EACCES) => Err(MountError::FuseDenied),
        _ => Ok(()),
    }
}

fn begin(config: MountConfig, path: &Path, runtime: Handle) -> io::Result<Session<Shim>> {
    let mut options = Config::default();
    options.n_threads = Some(config.threads.clamp(1, 16));
    options.acl = if config.allow_other { SessionACL::All } else { SessionACL::Owner };
    let shim = Shim::new(&config, runtime);
    let (notifier, device) = (shim.notifier_slot(), shim.shared.device.clone());
    let session = if nix::unistd::geteuid().is_root() {
        let device = mount_directly(&config, path)?;
        Session::from_fd(shim, device, options.acl, options).inspect_err(|_| {
            let _ = unmount(path);
        })?
    } else {
        let mode = if config.read_only { MountOption::RO } else { MountOption::RW };
        options.mount_options = vec![
            MountOption::FSName(config.source.clone()),
            MountOption::Subtype("ebb".to_owned()),
            MountOption::DefaultPermissions,
            mode,
        ];
        Session::new(shim, path, &options)?
    };
    let _ = notifier.set(session.notifier());
    let _ = device.0.set(session.as_fd().try_clone_to_owned()?.into());
    Ok(session)
}

/// Calls mount(2) with a new connection to /dev/fuse.
fn mount_directly(config: &MountConfig, path: &Path) -> io::Result<OwnedFd> {
    let device = std::fs::OpenOptions::new().read(true).write(true).open("/dev/fuse")?;
    let (uid, gid) = (nix::unistd::getuid(), nix::unistd::getgid());
    let mut options = format!(
        "fd={},rootmode=40000,user_id={uid},group_id={gid},default_permissions",
        device.as_raw_fd()
    );
    if config.allow_other {
        options.push_str(",allow_other");
    }
    nix::mount::mount(
        Some(config.source.as_str()),
        path,
        Some(KIND),
        flags(config.read_only),
        Some(options.as_str()),
    )?;
    Ok(device.into())
}

fn flags(read_only: bool) -> MsFlags {
    let mut flags = MsFlags::MS_NODEV | MsFlags::MS_NOSUID | MsFlags::MS_NOATIME;
    flags.set(MsFlags::MS_RDONLY, read_only);
    flags
}

/// Makes the mount read-only, or writable again. Fails with EBUSY while files are open for writing.
pub fn remount(path: &Path, read_only: bool) -> Result<(), MountError> {
    let how = flags(read_only) | MsFlags::MS_REMOUNT;
    nix::mount::mount(None::<&str>, path, None::<&str>, how, None::<&str>)
        .map_err(|e| MountError::Remount { path: path.to_owned(), error: e.into() })
}

/// Unmounts `path`. A mount in use is detached: it disappears from the tree at once, and ends when
/// its last file is closed.
pub fn unmount(path: &Path) -> Result<(), MountError> {
    let failed = |error: io::Error| MountError::Unmount { path: path.to_owned(), error };
    match nix::mount::umount(path) {
        // EINVAL: another process has already unmounted it.
        Ok(()) | Err(Errno::EINVAL) => Ok(()),
        Err(Errno::EBUSY) => {
            tracing::warn!(path = %path.display(), "the mount is in use: detaching it");
            nix::mount::umount2(path, MntFlags::MNT_DETACH).map_err(|e| failed(e.into()))
        }
        Err(Errno::EPERM) => {
            let args = [OsStr::new("-u"), OsStr::new("-z"), OsStr::new("--"), path.as_os_str()];
            let out = std::process::Command::new("fusermount3").args(args).output();
            match out.map_err(failed)? {
                out if out.status.success() => Ok(()),
                out => Err(failed(io::Error::other(
                    String::from_utf8_lossy(&out.stderr).trim().to_owned(),
                ))),
            }
        }
        Err(e) => Err(failed(e.into())),
    }
}

/// Sets a larger readahead, as root, in the kernel's settings of the mount. Through FUSE itself 128
/// KiB is the maximum. If this fails, reads are only smaller.
fn raise_read_ahead(path: &Path, kib: u32) {
    let Some(m) = mountinfo::at(path) else { return };
    let file = format!("/sys/class/bdi/{}/read_ahead_kb", m.device);
    if let Err(e) = std::fs::write(&file, kib.to_string()) {
        tracing::debug!(file, error = %e, "cannot change the kernel's readahead");
    }
}
