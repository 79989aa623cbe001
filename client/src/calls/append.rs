//! Calls that write at the current end of a file, as for O_APPEND. The logic is in
//! [`crate::open::append`].

use crate::Result;
use crate::calls::fs::FileSystem;
use crate::open::append::AppendResult;
use crate::open::file::FileHandle;

impl FileSystem {
    /// Appends `data` to a file by copying it into the write buffer. Never blocks. If the append
    /// would have to wait, copies nothing and returns `Ok(None)`; the caller must then use
    /// [`Self::append_returning_offset`].
    pub fn try_append(&self, handle: FileHandle, data: &[u8]) -> Result<Option<AppendResult>> {
        self.writable_file(handle)?.inode.try_append(data)
    }

    /// Writes `data` at the current end of a file, and returns the offset at which it was written.
    /// `data` must fit into the write buffer. Like [`Self::write`], this returns when the data is
    /// buffered.
    pub async fn append_returning_offset(&self, handle: FileHandle, data: &[u8]) -> Result<u64> {
        let file = self.writable_file(handle)?;
        loop {
            let changed = file.inode.write_or_truncate_finished.notified();
            if let Some(appended) = file.inode.try_append(data)? {
                return Ok(appended.offset);
            }
            file.inode.acquire_append_lock().await?;
            if file.inode.state().is_truncating {
                changed.await;
            } else {
                // Waits until the write buffer has space, but doesn't keep the reservation:
                // `try_append` makes its own. If another write takes the space first, the loop runs
                // again.
                let end = file.inode.state().size();
                file.inode.admit_write(end, data.len()).await?;
                file.inode.release_buffer(data.len());
            }
        }
    }
}
