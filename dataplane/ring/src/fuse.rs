//! The two ioctls of /dev/fuse for passthrough (Linux 6.9). They have nothing to do with the
//! reactor: they are here because this crate has all `unsafe` of `ebb`.
//!
//! Both need `CAP_SYS_ADMIN`, and a mount that has asked for passthrough in its reply to INIT.
//! Otherwise they fail with `EPERM`. An older kernel gives `ENOTTY`, and one that was built without
//! passthrough `EOPNOTSUPP`.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// The requests, as `linux/fuse.h` defines them.
mod request {
    const FUSE_DEV_IOC_MAGIC: u8 = 229;

    /// `struct fuse_backing_map`.
    #[repr(C)]
    pub(super) struct BackingMap {
        pub(super) fd: i32,
        pub(super) flags: u32,
        pub(super) padding: u64,
    }

    pub(super) const BACKING_OPEN: nix::sys::ioctl::ioctl_num_type =
        nix::request_code_write!(FUSE_DEV_IOC_MAGIC, 1, size_of::<BackingMap>());
    pub(super) const BACKING_CLOSE: nix::sys::ioctl::ioctl_num_type =
        nix::request_code_write!(FUSE_DEV_IOC_MAGIC, 2, size_of::<u32>());
}

/// Registers `file` as a backing file of the mount that `device`, an open /dev/fuse, serves.
/// Returns its backing id, which is above 0.
///
/// Whoever answers the mount's requests can then let programs read and write the file with the
/// credentials of this call's caller, even if `file` is open only for reading.
///
/// # Errors
///
/// Besides those in the module's head, `ELOOP` if the file is on a stacked file system, such as
/// overlayfs.
pub fn register_fuse_backing_file(device: BorrowedFd<'_>, file: BorrowedFd<'_>) -> io::Result<u32> {
    let map = request::BackingMap { fd: file.as_raw_fd(), flags: 0, padding: 0 };
    // SAFETY: both descriptors are open. The kernel only reads `map`, which has the size that the
    // request names, and outlives the call.
    let id = unsafe { libc::ioctl(device.as_raw_fd(), request::BACKING_OPEN, &raw const map) };
    u32::try_from(id).map_err(|_| io::Error::last_os_error())
}

/// Ends a backing id. Descriptors and mappings that use its file go on.
///
/// # Errors
///
/// Besides those in the module's head, `ENOENT` if the mount has no such id.
pub fn close_fuse_backing_id(device: BorrowedFd<'_>, id: u32) -> io::Result<()> {
    // SAFETY: the descriptor is open. The kernel only reads `id`, which has the size that the
    // request names, and outlives the call.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), request::BACKING_CLOSE, &raw const id) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
