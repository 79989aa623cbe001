//! Removes set-user-ID and set-group-ID bits when a user other than root changes a file.

use crate::shim::Shared;
use ebb_client::{FileHandle, InodeId, Result};

impl Shared {
    /// Handles fallocate(2): grows the file to at least `end` bytes. With `ends_privileges`, first
    /// clears the set-user-ID and set-group-ID bits.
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
