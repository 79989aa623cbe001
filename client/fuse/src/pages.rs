//! Saves requests for small files: the first open for reading stores the file in the kernel's page
//! cache, and a new write-only file bypasses that cache (docs/change/PROTOCOL-CLIENTS.md, R135).

use crate::nodes::current_fuse_node_id;
use crate::shim::MountState;
use ebb_client::{Attr, FileHandle};
use std::sync::Arc;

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
            Some(_) => tokio::task::spawn_blocking(store).await.unwrap_or(false),
        };
        if is_stored {
            self.kernel_file_versions.confirm_page_drop_by_read(a.inode, file);
        }
        is_stored
    }

    /// Brings the page cache up to date after a write that has bypassed it, before the reply.
    ///
    /// The kernel drops the range's pages before it sends the write. Another open of the file may
    /// have read them again since then, and a mapping may have changed other bytes of them. So the
    /// written bytes are stored in these pages, as far as they are within `old_size`: a store would
    /// show readers the new size before the new bytes. Then the pages are dropped.
    pub(crate) async fn update_pages_after_direct_write(
        &self,
        node: u64,
        offset: u64,
        data: Vec<u8>,
        old_size: u64,
    ) {
        let connection = Arc::clone(&self.kernel_cache.connection);
        let update = move || {
            let overwritten =
                &data[..old_size.saturating_sub(offset).min(data.len() as u64) as usize];
            if !overwritten.is_empty() {
                connection.device.try_store_in_page_cache(node, offset, overwritten);
            }
            connection.device.invalidate_page_range(node, offset, data.len() as u64);
        };
        // The kernel waits for running reads of these pages, which this process must answer.
        let _ = tokio::task::spawn_blocking(update).await;
    }
}
