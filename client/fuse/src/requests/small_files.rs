//! Saves a request for a small file: its first open for reading stores it in the kernel's page
//! cache (docs/change/PROTOCOL.md, R135).

use crate::kernel::threads::PAGE_THREADS;
use crate::requests::state::MountState;
use ebb_client::{Attr, FileHandle};
use std::sync::Arc;

impl MountState {
    /// Stores a small file in the page cache, if the client has its bytes or is fetching them. Must
    /// be called before the reply to the open of `file`. Returns whether the pages are current now.
    pub(crate) async fn store_small_file(&self, node: u64, a: &Attr, file: FileHandle) -> bool {
        let Some(bytes) = self.fs.prefetched_content(file, a).await else { return false };
        // A later open or truncate waits for this guard. The checks find an earlier one.
        let _storing = self.files.begin_store(a.inode);
        if self.fs.has_other_opens(file)
            || !self.fs.is_prefetched_content_current(file, a)
            || !self
                .files
                .with_file(a.inode, |known, _| known.versions.is_only_open_of_version(a, file))
        {
            return false;
        }
        let connection = Arc::clone(&self.kernel_cache.connection);
        let store = move || connection.device.try_store_in_page_cache(node, 0, &bytes);
        // After a lost journal, the kernel may have opens that this process doesn't know. The store
        // would wait for their reads, which need a tokio worker.
        let is_stored = match tokio::task::try_id() {
            None => store(),
            Some(_) if PAGE_THREADS.are_all_busy() => false,
            Some(_) => PAGE_THREADS.run(store).await.unwrap_or(false),
        };
        if is_stored {
            self.files
                .with_file(a.inode, |known, _| known.versions.confirm_page_drop_by_read(file));
        }
        is_stored
    }
}
