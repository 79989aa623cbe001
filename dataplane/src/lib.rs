//! The data node: serves chunks over io_uring, with one thread (core) per device file.
//!
//! The layers, from the top: [`node`] starts and stops the process. `heartbeat` renews the node's
//! lease. `reactor_glue` runs one ring per core and reads and writes frames. [`core`] decides what
//! happens with a request, without any I/O. `ebb-store` keeps the data on the device. `mover` calls
//! S3 and `resolve` calls the system's resolver, both on threads of their own.

mod blank;
mod clock;
pub mod config;
pub mod core;
mod device_files;
mod heartbeat;
mod mail;
mod mover;
pub mod node;
mod reactor_glue;
mod resolve;
mod watched;

pub use config::{ConfigError, NodeConfig};
pub use device_files::{BlockingDevice, DeviceFileError, check};
pub use heartbeat::HeartbeatError;
pub use node::{NodeError, Ready, run};
pub use reactor_glue::CoreError;
