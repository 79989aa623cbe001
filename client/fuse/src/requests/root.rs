//! The directory that a mount shows at its mount point: the cluster's root, or a subdirectory.
//!
//! The kernel always calls it node 1, and `nodes.rs` records which inode that is, also in the
//! journal. So the mount stays with its directory through a rename and through a takeover.
//!
//! The inode may vanish, although its path comes back: after `ebb down`, or when another tool
//! uploads a folder anew. So the mount then looks the path up again. Until the path exists, the
//! mount point behaves like any removed directory.

use crate::config::{MountConfig, MountError};
use crate::requests::state::MountState;
use crate::view::nodes::ROOT_NODE_ID;
use ebb_client::{Attr, FileKind, FileSystem, InodeId, Result};

/// Looks up the subdirectory that `config` asks for, if any.
pub(crate) async fn find_root(
    fs: &FileSystem,
    config: &MountConfig,
) -> std::result::Result<Option<Attr>, MountError> {
    let Some(path) = &config.subdirectory else { return Ok(None) };
    find_subdirectory(fs, path).await.map(Some)
}

/// Follows no symbolic link, because whoever may write beside the directory could otherwise choose
/// what the mount shows.
async fn find_subdirectory(fs: &FileSystem, path: &str) -> std::result::Result<Attr, MountError> {
    let path = path.to_owned();
    match fs.resolve(path.as_bytes()).await {
        Ok(attr) if attr.kind == FileKind::Directory => Ok(attr),
        Ok(_) => Err(MountError::SubdirectoryIsFile(path)),
        Err(e) => Err(match e.errno() {
            libc::ENOTDIR => MountError::SubdirectoryIsFile(path),
            libc::ENOENT => MountError::MissingSubdirectory(path),
            _ => e.into(),
        }),
    }
}

impl MountState {
    /// Runs `call` on the inode of `node`. If that is the mounted subdirectory, and its inode is
    /// gone, runs it again on the directory that has the path now.
    pub(crate) async fn retry_if_root_is_replaced<T, F: Future<Output = Result<T>>>(
        &self,
        node: u64,
        call: impl Fn(InodeId) -> F,
    ) -> Result<T> {
        let mut may_retry = node == ROOT_NODE_ID;
        loop {
            let inode = self.fuse_nodes.inode_of(node);
            let result = call(inode).await;
            if !std::mem::take(&mut may_retry)
                || !result.as_ref().is_err_and(|e| e.errno() == libc::ESTALE)
                || !Box::pin(self.find_root_again(inode)).await?
            {
                return result;
            }
        }
    }

    /// Makes the directory at the mounted path the root, if the inode `old` is gone. Returns
    /// whether there is such a directory.
    async fn find_root_again(&self, old: InodeId) -> Result<bool> {
        let Some(path) = &self.config.subdirectory else { return Ok(false) };
        // ESTALE may also have been about an entry of the directory.
        if !self.fs.getattr(old).await.is_err_and(|e| e.errno() == libc::ESTALE) {
            return Ok(false);
        }
        match find_subdirectory(&self.fs, path).await {
            Ok(new) => {
                if self.fuse_nodes.try_replace_root(old, &new) {
                    tracing::warn!(path, "the mounted directory was replaced: showing the new one");
                }
                Ok(true)
            }
            Err(MountError::Client(e)) => Err(e),
            Err(_) => Ok(false),
        }
    }

    /// Handles the fsync of a directory. That of a mount's root has a further meaning, also if the
    /// root is a subdirectory: see [`FileSystem::sync_dir`].
    pub(crate) async fn sync_dir(&self, node: u64) -> Result<()> {
        let inode = self.fuse_nodes.inode_of(node);
        self.fs.sync_dir(inode).await?;
        match node == ROOT_NODE_ID && inode != InodeId::ROOT {
            true => self.fs.sync_dir(InodeId::ROOT).await,
            false => Ok(()),
        }
    }
}
