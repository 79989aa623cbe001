//! Mounts, serves until `shutdown` resolves, and unmounts.
//!
//! Root mounts directly, without libfuse and fusermount3; other users mount through fusermount3.
//! [`mount`] also ends when any process unmounts the file system. At `shutdown` it unmounts first,
//! so that no write can follow the last flush.

use crate::config::{MountConfig, MountError};
use crate::requests::root::find_root;
use crate::requests::session::{FuseSession, PreviousServerState};
use crate::supervisor::find::{find_supervisor, has_dead_unsupervised_server};
use crate::supervisor::mountinfo::{self, MountIdentity, MountTableEntry};
use ebb_client::FileSystem;
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags};
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The flag of the option `nosymfollow`, which nix lacks.
pub(crate) const MS_NOSYMFOLLOW: MsFlags = MsFlags::from_bits_retain(libc::MS_NOSYMFOLLOW);
/// The flags that have an effect, or show one, with their names for fusermount3.
const FUSERMOUNT_FLAG_NAMES: [(MsFlags, &str); 6] = [
    (MsFlags::MS_RDONLY, "ro"),
    (MsFlags::MS_NOEXEC, "noexec"),
    (MsFlags::MS_SYNCHRONOUS, "sync"),
    (MsFlags::MS_DIRSYNC, "dirsync"),
    (MsFlags::MS_NOATIME, "noatime"),
    (MS_NOSYMFOLLOW, "nosymfollow"),
];

/// The file system's type in the mount table.
const FS_TYPE: &str = "fuse.ebb";
/// The readahead size that a mount sets in the kernel, in KiB. Only root can set it; other users'
/// mounts keep 128 KiB.
const READAHEAD_KIB: u32 = 1024;
/// Maximum size of the changed pages of a mount's mappings. The kernel may write all of them back
/// at once. Its own limit is about 0.2 % of the machine's memory.
const DIRTY_PAGE_BYTES_MAX: u32 = 64 << 20;
/// A mount's server process that is alive returns its stats within this time, even if the cluster
/// doesn't answer. A mount that takes longer may be stuck.
const STATS_REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the mount's server process waits, after it has unmounted, for programs to close their
/// remaining files.
const UNMOUNT_OPEN_FILES_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the mount's server process keeps trying to send its queued metadata changes after an
/// unmount, while the cluster is unreachable.
const QUEUED_CHANGES_DRAIN_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Returns a future that resolves at the first SIGTERM or SIGINT after this call. Pass it as
/// `shutdown` to [`mount`].
pub fn stop_signal() -> impl Future<Output = ()> {
    use tokio::signal::unix::{SignalKind, signal};
    let signals = (signal(SignalKind::terminate()), signal(SignalKind::interrupt()));
    async {
        // If the handlers can't be installed, the future never resolves. The signals then end the
        // process by their default action.
        let (Ok(mut term), Ok(mut int)) = signals else { return std::future::pending().await };
        tokio::select! {
            _ = term.recv() => {}
            _ = int.recv() => {}
        }
    }
}

/// Mounts the file system, and serves it until `shutdown` resolves or the mount is removed. Then
/// syncs all written data to the cluster; a failed sync is only logged. The client `fs` is not
/// closed, so the caller can keep using a clone of it.
pub async fn mount(
    fs: FileSystem,
    config: MountConfig,
    shutdown: impl Future<Output = ()>,
) -> Result<(), MountError> {
    let path = prepare_mount_point(&config.mount_point)?;
    let root = find_root(&fs, &config).await?;
    let mut session = FuseSession::start_request_threads(
        mount_dev_fuse(&config, &path)?,
        &config,
        PreviousServerState::default(),
    )
    .map_err(|error| {
        let _ = unmount(&path);
        MountError::Mount { path: path.clone(), error }
    })?;
    session.attach_file_system(&fs, root);
    serve_until_unmounted(session, &fs, &MountIdentity::from_mount_point(&path), shutdown).await
}

/// Serves an established mount until `shutdown` resolves or the mount is removed. Then unmounts if
/// necessary, and syncs all written data.
pub(crate) async fn serve_until_unmounted(
    mut session: FuseSession,
    fs: &FileSystem,
    identity: &MountIdentity,
    shutdown: impl Future<Output = ()>,
) -> Result<(), MountError> {
    let path = identity.path();
    let failed = |error| MountError::Serve { path: path.to_owned(), error };
    set_page_cache_limits(&identity.device);
    tracing::info!(path = %path.display(), "mounted");
    let mut shutdown = std::pin::pin!(shutdown);
    tokio::select! {
        end = session.wait_for_unmount() => {
            sync_all_and_log_error(fs).await;
            // The client may still have queued changes or stuck writes. Keep
            // sending them for a long time, even through an outage: programs have already closed
            // their files, so no system call is left that could report a loss.
            let sent = async {
                while fs.stats().queued_batches + fs.stats().write_buffer_bytes > 0 {
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
            };
            tokio::select! {
                _ = tokio::time::timeout(QUEUED_CHANGES_DRAIN_TIMEOUT, sent) => {}
                () = shutdown => {}
            }
            return end.map_err(failed);
        }
        () = &mut shutdown => {}
    }
    let target = identity.clone();
    let unmounted = tokio::task::spawn_blocking(move || unmount_if_still_mounted(&target)).await;
    sync_all_and_log_error(fs).await;
    unmounted
        .map_err(|e| MountError::Unmount { path: path.to_owned(), error: io::Error::other(e) })??;
    // A file that is still open keeps the FUSE connection alive after the unmount. After the
    // timeout this process ends anyway, and that file's program gets ENOTCONN.
    match tokio::time::timeout(UNMOUNT_OPEN_FILES_TIMEOUT, session.wait_for_unmount()).await {
        Ok(end) => end.map_err(failed)?,
        Err(_) => {
            tracing::warn!(path = %path.display(), "files are still open; their programs get ENOTCONN from now on")
        }
    }
    sync_all_and_log_error(fs).await;
    Ok(())
}

pub(crate) async fn sync_all_and_log_error(fs: &FileSystem) {
    if let Err(e) = fs.sync_all().await {
        tracing::error!(error = %e, "some written data could not be flushed");
    }
}

/// Whether a file system is mounted at exactly this path.
pub fn is_mounted(point: &Path) -> bool {
    point.canonicalize().is_ok_and(|path| mountinfo::find_mount_at(&path).is_some())
}

/// The mount points of all Ebbtide file systems, of any cluster.
pub fn mounts() -> Vec<PathBuf> {
    mount_table().into_iter().map(|(path, _)| path).collect()
}

/// Returns the mount point of each Ebbtide file system, together with its entry in the kernel's
/// mount table. Sends no request to a mount.
pub fn mount_table() -> Vec<(PathBuf, MountTableEntry)> {
    mountinfo::mounts_of_fs_type(FS_TYPE)
}

/// Checks that a mount point can be used, and returns its absolute path. Removes an old Ebbtide
/// mount at that path if its server process has died.
pub fn prepare_mount_point(point: &Path) -> Result<PathBuf, MountError> {
    let to_error = |error: io::Error| match error.raw_os_error() {
        Some(libc::ENOENT) => MountError::Missing(point.to_owned()),
        Some(libc::ENOTCONN | libc::ECONNABORTED) => MountError::DeadMount(point.to_owned()),
        Some(libc::ENOTDIR) => MountError::NotDirectory(point.to_owned()),
        _ => MountError::Inspect { path: point.to_owned(), error },
    };
    if let Ok(path) = std::path::absolute(point)
        && mounts().contains(&path)
        && is_hung_on_dead_server(&path)
    {
        tracing::info!(path = %path.display(), "ending the mount of a process that died");
        abort_fuse_connection(&MountIdentity::from_mount_point(&path));
    }
    let path = point.canonicalize().map_err(to_error)?;
    // Tests with a directory listing whether the mount's server is dead. A `stat` wouldn't do,
    // because the kernel may answer it from its cache.
    let is_dead = || {
        let listed = std::fs::read_dir(&path);
        listed.is_err_and(|e| matches!(e.raw_os_error(), Some(libc::ENOTCONN | libc::ECONNABORTED)))
    };
    while let Some(MountTableEntry { fs_type, source: source_name, .. }) =
        mountinfo::find_mount_at(&path)
    {
        if !is_dead() {
            return Err(MountError::AlreadyMounted { path, kind: fs_type, source_name });
        }
        if fs_type != FS_TYPE {
            return Err(MountError::DeadMount(path));
        }
        tracing::info!(path = %path.display(), "removing the mount of a process that died");
        unmount(&path)?;
    }
    if !std::fs::metadata(&path).map_err(to_error)?.is_dir() {
        return Err(MountError::NotDirectory(path));
    }
    check_dev_fuse_access().map(|()| path)
}

/// Whether system calls on a mount hang because its server process is dead, and no supervisor will
/// start another. A thread of the dead server may still be blocked in the kernel, which keeps the
/// FUSE connection open.
///
/// All three of these must hold: no supervisor is found, /proc shows a dead server, and a request
/// for the mount's stats times out. A timeout alone would prove nothing: the supervisor may be in
/// another namespace, and its server may be waiting for the cluster.
fn is_hung_on_dead_server(path: &Path) -> bool {
    let ((answer, answered), own) = (std::sync::mpsc::channel(), path.to_owned());
    find_supervisor(path).is_none() && has_dead_unsupervised_server() && {
        std::thread::spawn(move || answer.send(crate::MountStats::read(&own).is_ok()));
        answered.recv_timeout(STATS_REPLY_TIMEOUT).is_err()
    }
}

/// Tries to abort a mount's FUSE connection, no matter which process has /dev/fuse open. If that
/// succeeds, all calls on the mount fail from now on. A failure is ignored.
pub(crate) fn abort_fuse_connection(identity: &MountIdentity) {
    let (path, number) = (identity.path(), identity.device.trim_start_matches("0:"));
    if std::fs::write(format!("/sys/fs/fuse/connections/{number}/abort"), "1").is_err()
        && identity.is_still_mounted()
        && mountinfo::find_mount_at(path).is_some_and(|mounted| mounted.fs_type == FS_TYPE)
    {
        // A forced unmount aborts the FUSE connection. Open the mount point first, which makes the
        // mount busy and so keeps it in place. Programs then get errors, instead of writing to the
        // local directory beneath the mount.
        let _open = rustix::fs::open(path, rustix::fs::OFlags::PATH, rustix::fs::Mode::empty());
        let _ = nix::mount::umount2(path, MntFlags::MNT_FORCE);
    }
}

/// Checks that this user can open /dev/fuse.
pub fn check_dev_fuse_access() -> Result<(), MountError> {
    match std::fs::metadata("/dev/fuse") {
        Ok(m) if m.file_type().is_char_device() => {}
        _ => return Err(MountError::NoFuse),
    }
    match std::fs::OpenOptions::new().read(true).write(true).open("/dev/fuse") {
        Err(e) if e.raw_os_error() == Some(nix::libc::EACCES) => Err(MountError::FuseDenied),
        _ => Ok(()),
    }
}

/// Opens /dev/fuse, mounts it at the absolute path `path`, and returns its descriptor.
pub fn mount_dev_fuse(config: &MountConfig, path: &Path) -> Result<OwnedFd, MountError> {
    let mounted = match nix::unistd::geteuid().is_root() {
        true => mount_as_root(config, path),
        false => mount_as_user(config, path),
    };
    mounted.map_err(|error| MountError::Mount { path: path.to_owned(), error })
}

/// Mounts without root privileges, by running the helper fusermount3. The helper calls mount(2),
/// and sends the descriptor of /dev/fuse back over the socket named in `_FUSE_COMMFD`.
fn mount_as_user(config: &MountConfig, path: &Path) -> io::Result<OwnedFd> {
    let (own, other) = std::os::unix::net::UnixStream::pair()?;
    let source = config.source.replace('\\', "\\\\").replace(',', "\\,");
    let mut options = format!("fsname={source},subtype=ebb{}", config.text_options());
    for (flag, name) in FUSERMOUNT_FLAG_NAMES {
        if mount_flags(config.read_only, config.flags).contains(flag) {
            options += &format!(",{name}");
        }
    }
    let out = std::process::Command::new("fusermount3")
        .args(["-o", &options, "--"])
        .arg(path)
        .env("_FUSE_COMMFD", "0")
        .stdin(OwnedFd::from(other))
        .output()
        .map_err(|e| {
            io::Error::other(format!("cannot run fusermount3, of the package fuse3: {e}"))
        })?;
    let device = crate::kernel::socket::receive_with_fds(own.as_fd())?.1.pop();
    device.ok_or_else(|| io::Error::other(String::from_utf8_lossy(&out.stderr).trim().to_owned()))
}

/// Calls mount(2) with a new connection to /dev/fuse.
fn mount_as_root(config: &MountConfig, path: &Path) -> io::Result<OwnedFd> {
    let device = std::fs::OpenOptions::new().read(true).write(true).open("/dev/fuse")?;
    let (uid, gid) = (nix::unistd::getuid(), nix::unistd::getgid());
    let (fd, more) = (device.as_raw_fd(), config.text_options());
    let options = format!("fd={fd},rootmode=40000,user_id={uid},group_id={gid}{more}");
    nix::mount::mount(
        Some(config.source.as_str()),
        path,
        Some(FS_TYPE),
        mount_flags(config.read_only, config.flags),
        Some(options.as_str()),
    )?;
    Ok(device.into())
}

fn mount_flags(read_only: bool, further: MsFlags) -> MsFlags {
    let mut flags = MsFlags::MS_NODEV | MsFlags::MS_NOSUID | further;
    flags.set(MsFlags::MS_RDONLY, read_only);
    flags
}

/// Replaces the mount's [`MountConfig::read_only`] and [`MountConfig::flags`]. Making it read-only
/// fails with EBUSY while files are open for writing.
pub fn remount(path: &Path, read_only: bool, flags: MsFlags) -> Result<(), MountError> {
    let how = mount_flags(read_only, flags) | MsFlags::MS_REMOUNT;
    nix::mount::mount(None::<&str>, path, None::<&str>, how, None::<&str>)
        .map_err(|e| MountError::Remount { path: path.to_owned(), error: e.into() })
}

/// Unmounts the mount that `identity` identifies. Does nothing if the mount point no longer shows
/// this mount, so that another mount at the same path is left alone.
pub(crate) fn unmount_if_still_mounted(identity: &MountIdentity) -> Result<(), MountError> {
    if identity.is_still_mounted() { unmount(identity.path()) } else { Ok(()) }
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

/// Sets the kernel's limits on readahead and dirty pages for the mount with this device number
/// (`major:minor`), through sysfs, which needs root. FUSE's own negotiation allows a readahead of
/// only 128 KiB. If this fails, the mount works with the kernel's defaults.
pub fn set_page_cache_limits(device: &str) {
    for (name, value) in [("read_ahead_kb", READAHEAD_KIB), ("max_bytes", DIRTY_PAGE_BYTES_MAX)] {
        let file = format!("/sys/class/bdi/{device}/{name}");
        if let Err(e) = std::fs::write(&file, value.to_string()) {
            tracing::debug!(file, error = %e, "cannot change a limit of the page cache");
        }
    }
}
