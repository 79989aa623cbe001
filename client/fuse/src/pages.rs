//! Saves requests for small files: the first open for reading stores the file in the kernel's page
//! cache, and a new write-only file bypasses that cache (docs/change/PROTOCOL-CLIENTS.md, R135).

use crate::kernel::ReadWriteArgs;
use crate::nodes::current_fuse_node_id;
use crate::shim::MountState;
use ebb_client::{Attr, FileHandle, Result};
use std::borrow::Cow;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use tokio::task::spawn_blocking;

/// A write that replaces bytes of a file, and has bypassed the page cache.
struct DirectOverwrite {
    node: u64,
    offset: u64,
    data: Vec<u8>,
}

/// The unanswered [`DirectOverwrite`]s of files that have other opens. The kernel sends one at a
/// time for a file.
#[derive(Default)]
pub(crate) struct DirectOverwrites(Mutex<Vec<Weak<DirectOverwrite>>>);

impl DirectOverwrites {
    /// The write counts until it is dropped.
    fn register(&self, write: &Arc<DirectOverwrite>) {
        let mut writes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        writes.retain(|write| write.strong_count() > 0);
        writes.push(Arc::downgrade(write));
    }

    /// Returns the `pages` that the kernel writes back at `offset`, with these writes' bytes.
    pub(crate) fn apply_to<'a>(&self, node: u64, offset: u64, pages: &'a [u8]) -> Cow<'a, [u8]> {
        let mut pages = Cow::Borrowed(pages);
        let writes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for write in writes.iter().filter_map(Weak::upgrade).filter(|write| write.node == node) {
            let start = offset.max(write.offset);
            let end = (offset + pages.len() as u64).min(write.offset + write.data.len() as u64);
            let overlap = |base| (start - base) as usize..(end - base) as usize;
            if start < end {
                pages.to_mut()[overlap(offset)].copy_from_slice(&write.data[overlap(write.offset)]);
            }
        }
        pages
    }
}

impl MountState {
    /// Stores a small file in the page cache, if the client has its bytes or is fetching them. Must
    /// be called before the reply to the open of `file`. Returns whether the pages are current now.
    pub(crate) async fn store_small_file(&self, a: &Attr, file: FileHandle) -> bool {
        let Some(bytes) = self.fs.prefetched_content(file, a).await else { return false };
        // A later open or truncate waits for this guard. The checks find an earlier one.
        let _storing = self.preloader.begin_page_cache_write(a.inode).await;
        if self.fs.has_other_opens(file)
            || !self.fs.is_prefetched_content_current(file, a)
            || !self.kernel_file_versions.is_only_open_of_version(a, file)
        {
            return false;
        }
        let (connection, node) =
            (Arc::clone(&self.kernel_cache.connection), current_fuse_node_id(a));
        let store = move || connection.device.try_store_in_page_cache(node, 0, &bytes);
        // After a lost journal, the kernel may have opens that this process doesn't know. The store
        // would wait for their reads, which need a tokio worker.
        let is_stored = match tokio::task::try_id() {
            None => store(),
            Some(_) => spawn_blocking(store).await.unwrap_or(false),
        };
        if is_stored {
            self.kernel_file_versions.confirm_page_drop_by_read(a.inode, file);
        }
        is_stored
    }

    /// Brings the page cache up to date after a write that has bypassed it, before the reply.
    ///
    /// The kernel drops the range's pages before it sends the write. Another open of the file may
    /// have read them again since then, so they are dropped once more. If a mapping has changed
    /// such a page, its writeback has old bytes up to `old_size`, which must not undo the write.
    pub(crate) async fn update_pages_after_direct_write(
        &self,
        node: u64,
        io: &ReadWriteArgs,
        mut data: Vec<u8>,
        old_size: u64,
    ) -> Result<()> {
        let (offset, length) = (io.offset, data.len() as u64);
        // The kernel waits for running reads and writebacks, which this process must answer.
        let drop_pages = || {
            let connection = Arc::clone(&self.kernel_cache.connection);
            spawn_blocking(move || connection.device.invalidate_page_range(node, offset, length))
        };
        data.truncate(old_size.saturating_sub(offset) as usize);
        let overwrite = Arc::new(DirectOverwrite { node, offset, data });
        if !overwrite.data.is_empty() {
            // Later writebacks get the new bytes. Earlier ones end before the second write.
            self.direct_overwrites.register(&overwrite);
            let _ = drop_pages().await;
            self.fs.write(io.file_handle, offset, &overwrite.data).await?;
        }
        let _ = drop_pages().await;
        Ok(())
    }
}
