//! The data node: serves chunks of files over io_uring. It runs one thread per device file, and
//! each of these threads is called a *core*. Where io_uring is forbidden, `ebb-ring` does the same
//! work with epoll and threads (ADR 0026).
//!
//! [`node`] starts and stops the process, in an [`environment`]. The real one is `machine.rs`, for
//! which `device_files.rs` opens the device files. A read that misses the cache takes this path:
//!
//! 1. The thread's io_uring event loop (`reactor_glue/`) receives the request.
//! 2. The module [`core`] decides what happens, without any I/O. It serves only under a lease and a
//!    cluster map, which `heartbeat.rs` renews.
//! 3. `ebb-store` says that the blocks are not on the device, so [`core`] asks for a fetch from S3.
//! 4. The tasks that call S3 (`mover/`) run the GET on a tokio thread. They return the bytes
//!    through the requesting thread's mailbox.
//! 5. [`core`] decides to reply and to cache the blocks. The event loop sends the reply and writes
//!    to the device.
//!
//! For connections to other nodes, `resolve.rs` looks up host names, on threads of its own.

mod blank;
mod clock;
pub mod config;
pub mod core;
mod device_files;
pub mod environment;
mod first_reads;
mod heartbeat;
mod machine;
mod mail;
mod metrics;
mod mover;
pub mod node;
mod reactor_glue;
mod resolve;

pub use config::{ConfigError, NodeConfig};
pub use device_files::{DeviceFileError, verify_checksums};
pub use heartbeat::HeartbeatError;
pub use machine::run;
pub use node::{NodeError, NodeReadyInfo, run_in};
pub use reactor_glue::CoreError;
