//! Removes set-user-ID and set-group-ID bits when a user other than root calls fallocate(2) on a
//! file.

use crate::requests::state::MountState;
use ebb_client::{FileHandle, InodeId, Result};

impl MountState {
    /// Handles fallocate(2): grows the file to at least `end` bytes. With `clears_setid_bits`,
    /// first clears the set-user-ID and set-group-ID bits.
    pub(crate) async fn fallocate(
        &self,
        inode: InodeId,
        handle: FileHandle,
        end: u64,
        clears_setid_bits: bool,
    ) -> Result<()> {
        if clears_setid_bits && self.fs.has_setid_bits(handle)? {
            self.fs.clear_setid_bits(self.fs.getattr(inode).await?).await?;
            self.kernel_cache.invalidate_attrs(inode);
        }
        self.fs.grow_file_to(handle, end).await
    }
}
