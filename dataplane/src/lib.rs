//! The data node: serves chunks of files over io_uring, with one thread (core) per device file.
//!
//! [`node`] starts and stops the process, and `device_files.rs` opens its stores. A read that
//! misses the cache takes this path:
//!
//! 1. `reactor_glue/` runs one io_uring per core. It receives the frame, and passes it to the core.
//! 2. [`core`] decides what happens, without any I/O. It serves only under a lease and a cluster
//!    map, which `heartbeat.rs` renews.
//! 3. `ebb-store` says that the blocks are not on the device, so the core asks for a fetch from S3.
//! 4. `mover/` runs the GET on a tokio thread, and returns the bytes through the core's mailbox.
//! 5. The core replies and caches the blocks. `reactor_glue/` sends the reply and writes to the
//!    device.
//!
//! For connections to other nodes, `resolve.rs` looks up host names, on threads of its own.

mod blank;
mod clock;
pub mod config;
pub mod core;
mod device_files;
mod heartbeat;
mod mail;
mod metrics;
mod mover;
pub mod node;
mod reactor_glue;
mod resolve;

pub use config::{ConfigError, NodeConfig};
pub use device_files::{DeviceFileError, verify_checksums};
pub use heartbeat::HeartbeatError;
pub use node::{NodeError, NodeReadyInfo, run};
pub use reactor_glue::CoreError;
