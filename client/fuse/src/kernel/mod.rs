//! The kernel's FUSE protocol, as in `linux/fuse.h` and fuse(4): requests, replies, and the device
//! that carries them. It knows no file system. Numbers are in the machine's byte order.

mod device;
mod reply;
mod request;

pub(crate) use device::Device;
pub(crate) use reply::{Body, Entry, Listing, open};
pub(crate) use request::{Io, Operation, RESENT, Request};

/// The largest read or write.
pub(crate) const REQUEST_BYTES: u32 = 1 << 20;
