//! `ebb mount` and `ebb umount`. The file system itself is in the crate `ebb-fuse`.
//!
//! `mount -t ebb HOST:PORT DIR` takes these steps:
//!
//! 1. mount(8) runs this program as `mount.ebb`, and `helper.rs` turns the arguments into those of
//!    `ebb mount`.
//! 2. `commands.rs` checks the source (`source.rs`), the mount point and the options
//!    (`options.rs`). It starts `ebb mount --foreground`, and waits until the mount appears.
//! 3. In `server.rs` that process becomes the mount's supervisor. The supervisor starts the FUSE
//!    server, and replaces the server if it dies.
//! 4. The FUSE server connects to the cluster, and answers the kernel. With the option `metrics`
//!    the server also serves Prometheus metrics (`metrics.rs`).
//!
//! `ebb umount` (`commands.rs`) waits until the mount has sent its queued changes (except with
//! `--lazy`), and then unmounts. `ebb mount --run` (`run.rs`) mounts for the time of one command.

pub(crate) mod commands;
pub(crate) mod helper;
pub(crate) mod metrics;
pub(crate) mod options;
pub(crate) mod run;
pub(crate) mod server;
pub(crate) mod source;
