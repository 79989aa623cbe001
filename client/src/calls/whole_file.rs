//! Whole files in the local cache, and the *warm* that fetches a file before a program asks (R273,
//! R274). [`crate::open::whole_file`] does the work.

use crate::Result;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::journal::call::{run_cancel_safe_interruptible, run_interruptible};
use crate::local_cache::{WHOLE_FILE_BYTES_MIN, WholeFile};
use crate::open::file::{FileHandle, OpenFlags};
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::{ClusterId, InodeId};

impl FileSystem {
    /// Returns the file of the local cache that has all of the open file's current bytes, if there
    /// is one. Sends no request, so the result is also `None` if the client has no lease.
    pub async fn whole_file(&self, handle: FileHandle) -> Option<WholeFile> {
        self.state.cluster.local_cache.as_ref()?;
        self.file(handle).ok()?.inode.whole_file().await
    }

    /// Like [`Self::whole_file`], but first fetches what the cache lacks. `None` if the client has
    /// no cache, or if the file is small, dirty, or has changed meanwhile.
    ///
    /// # Errors
    /// Those of a read, and [`ClientError::LocalCacheFull`] or [`ClientError::LocalCache`].
    #[boxed]
    pub async fn fetch_whole_file(&self, handle: FileHandle) -> Result<Option<WholeFile>> {
        let (file, cache) = (self.file(handle)?, self.state.cluster.local_cache.as_ref());
        let is_large = file.inode.state().size() >= WHOLE_FILE_BYTES_MIN;
        let Some(cache) = cache.filter(|_| is_large) else { return Ok(None) };
        let fetch = file.inode.fetch_current_content(cache);
        match cache.run_as_warm(self.cluster_id(), file.inode.id, None, fetch).await? {
            Some(key) => Ok(cache.whole_file(key).await),
            None => Ok(None),
        }
    }

    /// Fetches a file of any size into the local cache. Meanwhile its opens for reading wait, in
    /// all clients of that cache.
    ///
    /// # Errors
    /// Those of an open and of [`Self::fetch_whole_file`]. A dirty file is an error, too.
    #[boxed]
    pub async fn warm_file(&self, inode: InodeId) -> Result<()> {
        let failure = |why: &str| ClientError::LocalCache(why.to_owned());
        let cache = self.state.cluster.local_cache.as_ref();
        let cache = cache.ok_or_else(|| failure("there is no local cache: set cache_dir"))?;
        let warm = cache.announce_warm(self.cluster_id(), inode).await;
        // This open waits for no warm. It isn't journaled, because no program would close it.
        let opened = self.open_existing(inode, OpenFlags::default(), false).await?;
        let fetch = async {
            if opened.attr.size == 0 {
                return Ok(());
            }
            let file = self.file(opened.handle)?;
            let fetch = file.inode.fetch_current_content(cache);
            let key = if opened.attr.size >= WHOLE_FILE_BYTES_MIN {
                cache.run_as_warm(self.cluster_id(), inode, warm, fetch).await?
            } else {
                // The open of a small file gains nothing by a wait.
                drop(warm);
                fetch.await?
            };
            let why = "the bucket doesn't have this version yet: run `ebb flush --wait` first";
            key.map(drop).ok_or_else(|| failure(why))
        };
        let fetched = run_cancel_safe_interruptible(fetch).await;
        fetched.and(self.release(opened.handle).await)
    }

    /// Waits for a running warm of `inode`, so that an open finds the file whole.
    pub(super) async fn wait_for_warm(&self, inode: InodeId) -> Result<()> {
        let Some(cache) = &self.state.cluster.local_cache else { return Ok(()) };
        let wait = async {
            cache.wait_for_warm(self.cluster_id(), inode).await;
            Ok(())
        };
        Box::pin(run_interruptible(wait)).await
    }

    fn cluster_id(&self) -> ClusterId {
        self.state.cluster.cluster_map_cache.get().cluster
    }
}
