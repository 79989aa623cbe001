//! The settings of a mount, and why mounting fails.

use crate::kernel::meter::FuseRequestMeter;
use ebb_client::ClientError;
use nix::mount::MsFlags;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// The default of [`MountConfig::flags`]. Reads change no access time, whatever the flags say.
pub(crate) const DEFAULT_MOUNT_FLAGS: MsFlags = MsFlags::MS_NOATIME;
/// Maximum number of threads that read requests from the kernel.
pub(crate) const REQUEST_THREADS_MAX: usize = 16;

/// The files from which a mount has its cluster and its credential. They are no secret, because the
/// mount's command line has them, too.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MountOrigin {
    /// The directory of a cluster on this machine.
    pub cluster_dir: Option<PathBuf>,
    /// The file with the cluster's key.
    pub key_file: Option<PathBuf>,
    /// The file with a user's token.
    pub token_file: Option<PathBuf>,
}

/// Settings of a mount.
#[derive(Clone, Debug)]
pub struct MountConfig {
    /// The existing directory at which the file system is mounted.
    pub mount_point: PathBuf,
    /// The name that the mount table shows as the mount's source (its first column).
    pub source: String,
    /// The path of the cluster's directory that the mount shows. `None`: the root.
    pub subdirectory: Option<String>,
    /// The files from which the mount has its cluster, for the commands that are given its paths.
    pub origin: MountOrigin,
    /// Refuse all changes.
    pub read_only: bool,
    /// Further flags for mount(2), such as `MS_NOEXEC`. Each mount also has `MS_NOSUID` and
    /// `MS_NODEV`.
    pub flags: MsFlags,
    /// Options that the kernel passes to SELinux, such as `context=…`.
    pub security_options: Vec<String>,
    /// The kernel checks no owner and no mode: each process that may use the mount may do all that
    /// the mount's credential allows.
    pub noperm: bool,
    /// Let other users use the mount. Default: only if root mounts.
    pub allow_other: bool,
    /// File locks hold on this machine only: programs on other mounts don't see them.
    pub local_locks: bool,
    /// The kernel reads files that the local cache has whole by itself. Such a reader keeps the
    /// bytes that it has opened. Must not be combined with `local_locks`.
    pub passthrough: bool,
    /// Number of threads that read requests from the kernel. Default: a quarter of the processors,
    /// from 4 to 16.
    pub request_thread_count: usize,
    /// Counts and times the kernel's FUSE requests to this mount.
    pub request_meter: Arc<FuseRequestMeter>,
}

impl MountConfig {
    /// The default settings for a mount point.
    pub fn new(mount_point: impl Into<PathBuf>) -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            mount_point: mount_point.into(),
            source: "ebb".to_owned(),
            subdirectory: None,
            origin: MountOrigin::default(),
            read_only: false,
            flags: DEFAULT_MOUNT_FLAGS,
            security_options: Vec::new(),
            noperm: false,
            allow_other: nix::unistd::geteuid().is_root(),
            local_locks: false,
            passthrough: false,
            request_thread_count: (processors / 4).clamp(4, REQUEST_THREADS_MAX),
            request_meter: Arc::default(),
        }
    }

    /// The options that mount(2) and fusermount3 both take as text, each after a comma.
    pub(crate) fn text_options(&self) -> String {
        let mut options = Vec::from_iter((!self.noperm).then_some("default_permissions"));
        options.extend(self.allow_other.then_some("allow_other"));
        options.extend(self.security_options.iter().map(String::as_str));
        options.iter().flat_map(|option| [",", option]).collect()
    }
}

/// Why mounting, serving, remounting or unmounting has failed.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The mount point does not exist.
    #[error("{0} does not exist: create it first (mkdir -p {0})")]
    Missing(PathBuf),
    /// The mount point is not a directory.
    #[error("{0} is not a directory: choose a directory as mount point")]
    NotDirectory(PathBuf),
    /// The cluster lacks the subdirectory to mount, or hides it from the mount's token.
    #[error(
        "the cluster has no directory {0}, or your token doesn't reach it: check the path with \
         `ebb ls`, or create it with `ebb mkdir -p {0}`"
    )]
    MissingSubdirectory(String),
    /// The path of the subdirectory to mount has a name that is no directory.
    #[error("{0} has a file or a symbolic link in it: give the directory's own path")]
    SubdirectoryIsFile(String),
    /// Another file system is already mounted at the mount point.
    #[error("{path} has {kind} ({source_name}) mounted already: unmount it first (umount {path})")]
    AlreadyMounted {
        /// The mount point.
        path: PathBuf,
        /// The file system type of the existing mount.
        kind: String,
        /// The source of the existing mount, as in the mount table.
        source_name: String,
    },
    /// The mount point still has the mount of another FUSE program, whose process has died.
    #[error("{0} is the mount of a process that died: remove it first (umount -l {0})")]
    DeadMount(PathBuf),
    /// The kernel has no FUSE, or the container has no access to it.
    #[error(
        "/dev/fuse is missing: load the module (modprobe fuse), or give the container the device \
         (--device /dev/fuse --cap-add SYS_ADMIN)"
    )]
    NoFuse,
    /// The permissions of /dev/fuse don't let this user open it. fusermount3 doesn't help, because
    /// it opens the device as the same user.
    #[error("this user may not open /dev/fuse: as root, run `chmod 666 /dev/fuse`")]
    FuseDenied,
    /// The mount point cannot be read.
    #[error("cannot read {path}: {error}")]
    Inspect {
        /// The mount point.
        path: PathBuf,
        /// The error from inspecting the mount point.
        error: io::Error,
    },
    /// The kernel or fusermount3 has refused to mount.
    #[error("cannot mount at {path}: {error}")]
    Mount {
        /// The mount point.
        path: PathBuf,
        /// The error from mount(2) or fusermount3.
        error: io::Error,
    },
    /// The kernel refuses to change the mount.
    #[error("cannot remount {path}: {error}")]
    Remount {
        /// The mount point.
        path: PathBuf,
        /// The error from mount(2).
        error: io::Error,
    },
    /// The connection to the kernel failed.
    #[error("serving {path} ended: {error}")]
    Serve {
        /// The mount point.
        path: PathBuf,
        /// The error that has ended the serving.
        error: io::Error,
    },
    /// The cluster has refused the mount's client, or doesn't answer.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The file system cannot be unmounted.
    #[error("cannot unmount {path}: {error}")]
    Unmount {
        /// The mount point.
        path: PathBuf,
        /// The error from umount(2) or fusermount3.
        error: io::Error,
    },
}
