//! `ebb mount` and `ebb umount`. The file system itself is in the crate `ebb-fuse`.
//!
//! The path of `mount -t ebb HOST:PORT DIR`: mount(8) runs this program as `mount.ebb`, and
//! `helper.rs` turns its arguments into those of `ebb mount`. `commands.rs` checks the mount point
//! and the options (`options.rs`), starts `ebb mount --foreground` as a new process, and waits
//! until the mount appears. In `server.rs` that process becomes the mount's supervisor, which
//! starts the server, and replaces it if it dies. The server connects to the cluster, and answers
//! the kernel. With the option `metrics` it also serves `metrics.rs`.
//!
//! `ebb umount` (`commands.rs`) waits until the mount has sent its queued changes, and then
//! unmounts.

pub(crate) mod commands;
pub(crate) mod helper;
pub(crate) mod metrics;
pub(crate) mod options;
pub(crate) mod server;
