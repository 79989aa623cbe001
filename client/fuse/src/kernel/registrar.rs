//! The one place where a mount registers a backing file with the kernel, and closes its id. In
//! Kubernetes it asks a privileged process to do that (`remote_registrar.rs`).

use crate::kernel::connection::Connection;
use crate::kernel::remote_registrar::{RemoteRegistrar, check_backing_file};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use tokio::task::spawn_blocking;

/// Makes the two ioctls of passthrough for one mount.
pub(crate) enum Registrar {
    Local(Arc<Connection>),
    Remote(Arc<RemoteRegistrar>),
}

impl Registrar {
    pub(crate) fn new(connection: &Arc<Connection>) -> Self {
        match RemoteRegistrar::from_env() {
            Some(remote) => Self::Remote(Arc::new(remote)),
            None => Self::Local(Arc::clone(connection)),
        }
    }

    /// Returns a new backing id for `file`.
    pub(crate) async fn register(&self, file: BorrowedFd<'_>) -> io::Result<u32> {
        match self {
            Self::Local(connection) => {
                check_backing_file(file, nix::unistd::geteuid().as_raw())?;
                ebb_ring::register_fuse_backing_file(connection.device.as_fd(), file)
            }
            Self::Remote(remote) => {
                let (remote, file) = (Arc::clone(remote), file.try_clone_to_owned()?);
                spawn_blocking(move || remote.register(file.as_fd())).await?
            }
        }
    }

    /// Fails with ENOENT if the mount has no such id.
    pub(crate) async fn close(&self, id: u32) -> io::Result<()> {
        match self {
            Self::Local(connection) => {
                ebb_ring::close_fuse_backing_id(connection.device.as_fd(), id)
            }
            Self::Remote(remote) => {
                let remote = Arc::clone(remote);
                spawn_blocking(move || remote.close(id)).await?
            }
        }
    }
}
