//! The kernel's FUSE protocol, as in `linux/fuse.h` and fuse(4). This folder knows no file system.
//! Numbers are in the machine's byte order.
//!
//! `device.rs` reads the bytes of one request from /dev/fuse. `request.rs` parses them into a
//! [`Request`] with its [`Operation`]. When the mount has the result, `reply.rs` encodes it as a
//! [`ReplyBody`], and `device.rs` writes that under the request's number. `device.rs` also sends
//! the notifications that drop or fill the kernel's caches.
//!
//! - `readers.rs` decides which thread reads the next request, and `drain.rs` pauses them all.
//! - `connection.rs` has the requests without a reply, so that a signal can interrupt them.
//!   `meter.rs` counts requests by kind, and `usage.rs` by file.
//! - `processes.rs` and `credentials.rs` look at a request's thread in /proc.
//! - `registrar.rs` gives the kernel the files of the option `passthrough`.

pub(crate) mod connection;
pub(crate) mod convert;
pub(crate) mod credentials;
mod device;
pub(crate) mod drain;
pub(crate) mod meter;
pub(crate) mod processes;
pub(crate) mod readers;
pub(crate) mod registrar;
pub(crate) mod remote_registrar;
mod reply;
mod request;
pub(crate) mod socket;
pub(crate) mod threads;
pub(crate) mod usage;

pub(crate) use device::Device;
pub(crate) use reply::{FuseEntryOut, ReaddirReply, ReplyBody, open};
pub(crate) use request::{Operation, RESENT_BIT, ReadWriteArgs, Request};

/// Maximum number of bytes in one read or write request from the kernel.
pub(crate) const IO_BYTES_MAX: u32 = 1 << 20;
/// The number of the device /dev/fuse.
pub(crate) const FUSE_DEVICE_NUMBER: u64 = nix::sys::stat::makedev(10, 229);
