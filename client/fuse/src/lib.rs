//! Mounts an Ebbtide file system through FUSE.
//!
//! It turns the kernel's requests into calls of [`ebb_client::FileSystem`], and results into
//! replies. That library has the names, leases, queue and write buffers. This crate has the logic
//! that concerns the kernel. It records which nodes, opens, sizes and attributes the kernel has,
//! and keeps the kernel's caches right beside other clients' changes, direct writes and truncates
//! (`truncates.rs`). It also checks a file's mode where the kernel doesn't (`credentials.rs`).
//!
//! A look-up takes these steps:
//!
//! 1. A thread of `session.rs` reads the request, when `readers.rs` lets it. `kernel/` parses it.
//! 2. `connection.rs` records the request, so that a signal can interrupt it. `activity.rs` shows
//!    it while it waits, and `usage.rs` counts it for its file.
//! 3. `filesystem.rs` picks the library's call. `shim.rs` starts the call, and counts it in
//!    `stats.rs`.
//! 4. `answer.rs` builds the reply. `nodes.rs` gives the inode its FUSE node id, `versions.rs`
//!    records which version of the file the kernel gets, and `kernel_cache.rs` decides how long the
//!    kernel may cache the reply. For an open, `pages.rs` may also fill the page cache. If an open
//!    file (`open_files.rs`) has grown, `coherence.rs` first brings its pages up to date.
//!
//! With the option `passthrough`, `passthrough.rs` lets the kernel read cached files by itself.
//! `root.rs` lets a mount show a subdirectory. `commands.rs` lets `ebb` work through a mount.
//!
//! The FUSE thread that reads a request also starts it. If the result isn't ready at once, a tokio
//! task continues and replies later. So a read that waits for S3 blocks no other request.
//!
//! [`mount`] serves a mount in this process. With a supervisor ([`run_mount_supervisor`],
//! [`SupervisorLink`]) the mount outlives the process that serves it. The two processes exchange
//! messages through `link.rs`, and `processes.rs` finds them. `drain.rs` ends a server on purpose.

mod activity;
mod answer;
mod backing;
mod coherence;
mod commands;
mod connection;
mod convert;
mod create;
mod credentials;
mod directory;
mod drain;
mod file_nodes;
#[cfg(test)]
mod file_nodes_tests;
mod filesystem;
mod kernel;
mod kernel_cache;
mod link;
mod locks;
mod models;
mod mount;
mod mountinfo;
mod nodes;
mod notes;
mod open_files;
mod options;
mod pages;
mod passthrough;
mod privileges;
mod processes;
mod readers;
mod registrar;
mod remote_registrar;
mod root;
mod session;
mod shim;
mod stale;
mod stats;
mod sticky;
mod supervisor;
mod threads;
mod truncates;
mod usage;
mod versions;
mod write;
mod xattr;

pub use activity::{BusyFile, MountActivity, WaitingCalls};
pub use commands::{Location, MountOrigin, on_own_thread, subtree_in_mount};
pub use mount::{
    MountConfig, MountError, check_dev_fuse_access, is_mounted, mount, mounts, prepare_mount_point,
    remount, stop_signal, unmount,
};
pub use options::{GenericMountOptions, join_quoted_values};
pub use stats::{
    FuseRequestMeter, FuseRequestStats, LATENCY_BUCKET_BOUNDS_US, MountStats, PassthroughStats,
};
pub use supervisor::{
    BACKGROUND_MOUNT_ENV_VAR, MountHandover, MountProcessRole, StopSignals, SupervisorLink,
    child_programs, exec_as_mount_supervisor, is_in_foreground_of_terminal, is_signal_ignored,
    run_mount_supervisor, upgrade_mount_server,
};
pub use xattr::warm_file;

/// The parts of this crate that an external mounter, such as the CSI driver, needs. That program
/// mounts /dev/fuse itself, keeps the descriptors, and passes them to `ebb mount --fd`.
pub mod driver {
    pub use crate::drain::drain_servers;
    pub use crate::link::SeqpacketSocket;
    pub use crate::mount::{mount_dev_fuse, mount_table, set_page_cache_limits};
    pub use crate::mountinfo::MountTableEntry;
    pub use crate::remote_registrar::{REGISTRAR_ENV_VAR, RegistrarRequest};
    pub use crate::supervisor::{UNSEEN_SERVER_IS_DEAD_ENV_VAR, is_fuse_device_mounted};
}
