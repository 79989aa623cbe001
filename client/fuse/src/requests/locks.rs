//! Handles the kernel's requests for file locks and closes, and drops cached pages when a new lock
//! needs current data.

use crate::requests::state::MountState;
use crate::view::file::KernelFile;
use ebb_client::{FileHandle, InodeId, LockMode, RangeLockRequest, Result};

impl MountState {
    /// Handles the close of a descriptor: flushes its writes, and ends all POSIX locks of the
    /// process on the file, including those made through other descriptors.
    pub(crate) async fn flush_and_unlock(&self, handle: FileHandle, owner: u64) -> Result<()> {
        let flushed = self.fs.flush(handle).await;
        let unlocked = self.fs.unlock_all(handle, owner).await;
        // Tell the metadata leader now that this open file's locks may be about to end. If this was
        // the file's last descriptor, its flock and OFD locks end with FUSE's RELEASE. But the
        // kernel sends RELEASE only after close(2) has returned. In between, the leader lets
        // another client's non-blocking lock request wait briefly, instead of refusing it.
        if let Err(e) = self.fs.notify_leader_of_close(handle).await {
            tracing::debug!(error = %e, "the metadata leader doesn't know of this close yet: a lock may be refused for a moment");
        }
        flushed.and(unlocked)
    }

    /// Takes or releases a file lock. After a lock, drops the kernel's pages of the file if the
    /// file has changed. A frozen node can't follow a change, so its lock fails with ESTALE (R276).
    pub(crate) async fn set_file_lock(
        &self,
        node: u64,
        handle: FileHandle,
        wanted: RangeLockRequest,
        waits: bool,
    ) -> Result<()> {
        if wanted.mode != LockMode::Unlock && self.files.is_frozen(node) {
            return Box::pin(self.lock_frozen_node(node, handle, wanted, waits)).await;
        }
        let Some(attr) = self.fs.lock(handle, wanted, waits).await? else { return Ok(()) };
        let record = |file: &mut KernelFile, _| file.versions.record_open(&attr, None, false);
        if !self.files.with_file(attr.inode, record).keep_cache {
            // The previous owner of the lock may have written to the file.
            self.preloader.stop_preload(attr.inode).await;
            self.files.invalidate_pages(node).await;
            self.files
                .with_file(attr.inode, |file, _| file.versions.confirm_page_drop_by_lock(&attr));
        }
        Ok(())
    }

    /// Takes a lock through a frozen open. No read follows that could notice a change, so the
    /// leader must confirm the version after the grant (R276).
    async fn lock_frozen_node(
        &self,
        node: u64,
        handle: FileHandle,
        wanted: RangeLockRequest,
        waits: bool,
    ) -> Result<()> {
        let inode = InodeId::from_st_ino(node);
        // An unlock of the range would also end the owner's earlier locks in it. So such an owner
        // is checked first, too. After a late refusal it keeps the new lock until its close.
        let has_other_locks = self.fs.may_hold_locks(inode, wanted.owner);
        if has_other_locks {
            self.check_frozen_lock(node, &self.fs.attr_from_leader(inode).await?)?;
        }
        self.fs.lock(handle, wanted, waits).await?;
        let attr = self.fs.attr_from_leader(inode).await;
        let checked = attr.and_then(|attr| self.check_frozen_lock(node, &attr));
        if checked.is_err() && !has_other_locks {
            let unlock = RangeLockRequest { mode: LockMode::Unlock, ..wanted };
            self.fs.lock(handle, unlock, false).await?;
        }
        checked
    }
}
