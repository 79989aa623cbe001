//! Advice from a reader about its reads, as in `posix_fadvise(2)`.
//!
//! Advice never changes what a read returns. A mount doesn't need it: the kernel takes the advice
//! of programs, and changes its own readahead.

use crate::Result;
use crate::calls::fs::FileSystem;
use crate::connection::transfer;
use crate::open::file::FileHandle;
use crate::open::inode::OpenInode;
use crate::open::readahead::{ReadPattern, ReadPatternDetector};
use crate::open::reader::split_at_chunks;
use ebb_dataplane_protocol::header::SEQUENTIAL_GET_BYTES;
use ebb_rpc::Mutex;
use futures::{StreamExt, TryStreamExt, stream};
use std::ops::Range;
use std::sync::{Arc, Weak};

/// Maximum number of prefetch requests in flight for one byte range. Each thread of a data node
/// runs eight prefetches at a time, for all clients together, so more requests would only wait.
const PREFETCH_REQUESTS_IN_FLIGHT_MAX: usize = 8;

/// A hint about how a file will be read, as for `posix_fadvise(2)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Advice {
    /// No hint. The client detects from the handle's reads whether they are sequential.
    Normal,
    /// This handle reads from lower to higher offsets. Readahead starts with the first read, at any
    /// offset.
    Sequential,
    /// This handle reads at random offsets. The client and the nodes fetch only the requested data
    /// (the nodes in pieces of 256 KiB).
    Random,
    /// The caller will read exactly this range, and issues concurrent reads itself. So the client
    /// does no readahead.
    Exactly,
    /// The range will be read soon, so the data nodes fetch its missing parts from S3. The call
    /// doesn't wait for that, and only the later read reports errors. The hint is ignored if too
    /// many such fetches are running.
    WillNeed,
    /// The range won't be read again. The client drops its readahead data for the range; the data
    /// nodes keep their cached copy.
    DontNeed,
}

impl FileSystem {
    /// Creates a [`NoReadaheadReader`] for an open file, which reads without the client's
    /// readahead.
    pub fn reader_without_readahead(&self, handle: FileHandle) -> Result<NoReadaheadReader> {
        Ok(NoReadaheadReader(Arc::clone(&self.file(handle)?.inode)))
    }

    /// Takes advice for an open file, and returns at once. [`Advice::WillNeed`] and
    /// [`Advice::DontNeed`] apply to `range`, in bytes, up to the end of the file; the others apply
    /// to all reads through `handle`.
    ///
    /// # Errors
    /// [`crate::ClientError::BadHandle`].
    pub fn advise(&self, handle: FileHandle, range: Range<u64>, advice: Advice) -> Result<()> {
        let file = self.file(handle)?;
        let reads = |pattern| {
            *file.read_pattern_detector.lock() = ReadPatternDetector::with_advised_pattern(pattern);
        };
        match advice {
            Advice::Normal => reads(ReadPattern::Unknown),
            Advice::Sequential => reads(ReadPattern::Sequential),
            Advice::Random => reads(ReadPattern::Random),
            Advice::Exactly => {
                let is_whole = range.start == 0 && range.end >= file.inode.state().size();
                let is_long = range.end.saturating_sub(range.start) >= SEQUENTIAL_GET_BYTES;
                let sequential_until = (is_whole || is_long).then_some(range.end);
                reads(ReadPattern::CallerReadsAhead { sequential_until });
            }
            Advice::WillNeed => spawn_prefetch(&file.inode, range),
            Advice::DontNeed => {
                let content = file.inode.state().cached_content.take();
                content.and_then(|c| {
                    self.state.cluster.metadata_cache.small_file_cache.remove(&c.file_attr)
                });
                let freed = file
                    .inode
                    .state()
                    .readahead_blocks
                    .drop_range_returning_bytes_freed(range.start, range.end);
                self.state.read_budget.release(freed as usize);
            }
        }
        Ok(())
    }
}

/// Reads an open file without readahead, for a caller that will read all of the file, and
/// schedules its own reads in advance. The reader works until the file's last close.
#[derive(Clone)]
pub struct NoReadaheadReader(Arc<OpenInode>);

impl std::fmt::Debug for NoReadaheadReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Reader").field(&self.0.id).finish()
    }
}

impl NoReadaheadReader {
    /// Reads a range of bytes. Returns fewer bytes only at the end of the file.
    pub async fn read(&self, range: Range<u64>) -> Result<bytes::Bytes> {
        let pattern = ReadPattern::CallerReadsAhead { sequential_until: Some(range.end) };
        let detector = Mutex::new(ReadPatternDetector::with_advised_pattern(pattern));
        self.0.read(&detector, range.start, range.end.saturating_sub(range.start)).await
    }

    /// Whether the file still has `size` bytes, and no handle of this client has it open for
    /// writing.
    pub fn is_same_size_without_local_writer(&self, size: u64) -> bool {
        let state = self.0.state();
        state.size() == size && state.writers().next().is_none()
    }
}

fn spawn_prefetch(inode: &Arc<OpenInode>, range: Range<u64>) {
    let end = range.end.min(inode.state().size());
    let Some(one) = inode.fs_state.prefetch_permits.try_acquire() else { return };
    let weak = Arc::downgrade(inode);
    inode.fs_state.runtime.spawn(async move {
        if let Err(e) = prefetch_range_on_data_nodes(weak, range.start..end).await {
            tracing::debug!(error = %e, "could not fetch data that will be needed");
        }
        drop(one);
    });
}

async fn prefetch_range_on_data_nodes(inode: Weak<OpenInode>, range: Range<u64>) -> Result<()> {
    let parts = stream::iter(split_at_chunks(range.start, range.end));
    parts
        .map(|part| prefetch_chunk_part(inode.clone(), part))
        .buffer_unordered(PREFETCH_REQUESTS_IN_FLIGHT_MAX)
        .try_collect()
        .await
}

/// Makes the data node fetch the byte range `part` into its cache. Does nothing if the file was
/// closed meanwhile, or if the local cache has the range.
async fn prefetch_chunk_part(inode: Weak<OpenInode>, part: Range<u64>) -> Result<()> {
    match inode.upgrade() {
        Some(inode) if !inode.skips_prefetch_on_nodes(part.clone()).await => {
            transfer::prefetch_chunk_range(&*inode, part.start, part.end).await
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::split_at_chunks;

    const CHUNK: u64 = ebb_dataplane_protocol::CHUNK_BYTES as u64;

    #[test]
    fn parts_are_in_one_chunk_each_and_cover_the_range() {
        let parts: Vec<_> = split_at_chunks(7, 2 * CHUNK + 1).collect();
        assert_eq!(parts, [7..CHUNK, CHUNK..2 * CHUNK, 2 * CHUNK..2 * CHUNK + 1]);
        assert_eq!(split_at_chunks(CHUNK, 2 * CHUNK).count(), 1);
        assert_eq!(split_at_chunks(9, 9).count() + split_at_chunks(9, 3).count(), 0);
    }
}
