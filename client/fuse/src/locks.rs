//! Handles the kernel's requests for file locks and closes, and drops cached pages when a new lock
//! needs current data.

use crate::shim::Shared;
use ebb_client::{FileHandle, InodeId, Lock, Result};

impl Shared {
    /// Closes a descriptor. That ends all locks of the process on the file, including those made
    /// through other descriptors.
    pub(crate) async fn close(&self, handle: FileHandle, owner: u64) -> Result<()> {
        let flushed = self.fs.flush(handle).await;
        let unlocked = self.fs.unlock_all(handle, owner).await;
        // This may be the open file's last descriptor, but the kernel sends RELEASE only after
        // close(2) has returned. The leader is told now, so that another client's lock request
        // waits for that release instead of failing.
        if let Err(e) = self.fs.announce_possible_last_close(handle).await {
            tracing::debug!(error = %e, "the metadata leader doesn't know of this close yet: a lock may be refused for a moment");
        }
        flushed.and(unlocked)
    }

    /// Takes or releases a file lock. After a lock, drops the kernel's pages of the file if the
    /// file has changed.
    pub(crate) async fn lock(
        &self,
        inode: InodeId,
        handle: FileHandle,
        wanted: Lock,
        waits: bool,
    ) -> Result<()> {
        let attr = self.fs.lock(handle, wanted, waits).await?;
        if let Some(attr) = attr
            && !self.versions.opened(&attr, None, false).keep_cache
        {
            // The previous owner of the lock may have written to the file.
            self.models.stop_stream(inode).await;
            self.kernel.forget_pages(inode).await;
            self.versions.record_pages_dropped(&attr);
        }
        Ok(())
    }
}
