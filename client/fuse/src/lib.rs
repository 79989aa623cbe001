//! Mounts an Ebbtide file system through FUSE.
//!
//! It turns the kernel's requests into calls of [`ebb_client::FileSystem`], and results into
//! replies. That library has the names, leases, queue and write buffers. This crate has what
//! concerns the kernel. Each folder uses only those before it:
//!
//! | folder | job |
//! |---|---|
//! | `kernel/` | speaks to the kernel: /dev/fuse, signals, /proc |
//! | `view/` | records what the kernel has cached, and drops it in time |
//! | `requests/` | answers each kind of request |
//! | `supervisor/` | mounts and unmounts, and replaces a server that has died |
//!
//! [`mount`] serves a mount in this process. With a supervisor ([`run_mount_supervisor`],
//! [`SupervisorLink`]) the mount outlives the process that serves it.

mod config;
mod kernel;
mod requests;
mod supervisor;
mod view;

pub use config::MountOrigin;
pub use config::{MountConfig, MountError};
pub use kernel::meter::{
    FuseRequestMeter, FuseRequestStats, LATENCY_BUCKET_BOUNDS_US, PassthroughStats,
};
pub use requests::activity::{BusyFile, MountActivity, WaitingCalls};
pub use requests::commands::{Location, on_own_thread, subtree_in_mount};
pub use requests::stats::MountStats;
pub use requests::xattr::warm_file;
pub use supervisor::mount::{
    check_dev_fuse_access, is_mounted, mount, mounts, prepare_mount_point, remount, stop_signal,
    unmount,
};
pub use supervisor::options::{GenericMountOptions, join_quoted_values};
pub use supervisor::{
    BACKGROUND_MOUNT_ENV_VAR, ChildPrograms, MountHandover, MountProcessRole, StopSignals,
    SupervisorLink, child_programs, exec_as_mount_supervisor, is_in_foreground_of_terminal,
    is_signal_ignored, run_mount_supervisor, upgrade_mount_server,
};

/// The parts of this crate that an external mounter, such as the CSI driver, needs. That program
/// mounts /dev/fuse itself, keeps the descriptors, and passes them to `ebb mount --fd`.
pub mod driver {
    pub use crate::kernel::drain::drain_servers;
    pub use crate::kernel::remote_registrar::{REGISTRAR_ENV_VAR, RegistrarRequest};
    pub use crate::kernel::socket::SeqpacketSocket;
    pub use crate::supervisor::mount::{mount_dev_fuse, mount_table, set_page_cache_limits};
    pub use crate::supervisor::mountinfo::MountTableEntry;
    pub use crate::supervisor::{UNSEEN_SERVER_IS_DEAD_ENV_VAR, is_fuse_device_mounted};
}
