//! Removes set-user-ID and set-group-ID bits when a user other than root changes a file.

use crate::shim::Shared;
use ebb_client::{FileHandle, InodeId, Result};
use fuser::Request;

/// Whether a truncate by this process removes the file's set-user-ID and set-group-ID bits. The
/// kernel reports that only for writes. Here root stands for CAP_FSETID.
pub(crate) fn may_not_keep_privileges(req: &Request) -> bool {
    req.uid() != Some(0)
}

impl Shared {
    /// fallocate(2).
    pub(crate) async fn extend(
        &self,
        inode: InodeId,
        handle: FileHandle,
        end: u64,
        ends_privileges: bool,
    ) -> Result<()> {
        if ends_privileges && self.fs.has_privileges(handle)? {
            self.fs.end_privileges(self.fs.getattr(inode).await?).await?;
            self.kernel.forget(inode);
        }
        self.fs.extend(handle, end).await
    }
}
