//! The one place where a mount registers a backing file with the kernel, and closes its id.

use crate::connection::Connection;
use crate::mount::MountConfig;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

/// Makes the two ioctls of passthrough for one mount.
pub(crate) struct Registrar {
    connection: Arc<Connection>,
}

impl Registrar {
    pub(crate) fn new(connection: &Arc<Connection>, _config: &MountConfig) -> Self {
        Self { connection: Arc::clone(connection) }
    }

    /// Returns a new backing id for `file`.
    pub(crate) async fn register(&self, file: BorrowedFd<'_>) -> io::Result<u32> {
        ebb_ring::register_fuse_backing_file(self.connection.device.as_fd(), file)
    }

    /// Fails with ENOENT if the mount has no such id.
    pub(crate) async fn close(&self, id: u32) -> io::Result<()> {
        ebb_ring::close_fuse_backing_id(self.connection.device.as_fd(), id)
    }
}
