//! The kernel's FUSE protocol, as in `linux/fuse.h` and fuse(4). This module knows no file system.
//! Numbers are in the machine's byte order.
//!
//! `device.rs` reads the bytes of one request from /dev/fuse. `request.rs` parses them into a
//! [`Request`] with its [`Operation`]. When the mount has the result, `reply.rs` encodes it as a
//! [`ReplyBody`], and `device.rs` writes that under the request's number. `device.rs` also sends
//! the notifications that drop or fill the kernel's caches.

mod device;
mod reply;
mod request;

pub(crate) use device::Device;
pub(crate) use reply::{FuseEntryOut, ReaddirReply, ReplyBody, open};
pub(crate) use request::{Operation, RESENT_BIT, ReadWriteArgs, Request};

/// Maximum number of bytes in one read or write request from the kernel.
pub(crate) const IO_BYTES_MAX: u32 = 1 << 20;
/// The number of the device /dev/fuse.
pub(crate) const FUSE_DEVICE_NUMBER: u64 = nix::sys::stat::makedev(10, 229);
