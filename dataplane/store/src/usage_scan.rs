//! The usage scan, which reports how much space each file takes in a store, so that users can be
//! billed (docs/change/PROTOCOL.md, R124).
//!
//! A store may have millions of files. So if its index has more than 4,096 inode entries, small
//! files are only sampled. Let N be the stored bytes divided by 4,096; the code calls N the
//! *sampling interval*.
//!
//! - A file of at least N bytes is reported exactly.
//! - The sizes of smaller files are added up. Each time the sum passes a multiple of N, the current
//!   file is reported, as if it had N bytes.
//!
//! For any set of files, the expected sum of the reported sizes equals the true sum. Clean data of
//! groups that the core has left doesn't count: no user has asked for that copy.

use crate::Store;
use crate::types::BLOCK_SIZE;
use ebb_dataplane_protocol::control::{
    CachedBytes, FileUsage, FileUsageScanPage, USAGE_SCAN_FILES_MAX, UsageScanCursor,
};
use ebb_dataplane_protocol::{ChunkIndex, ContentId, InodeId};

/// About how many chunks one call of `scan_file_space_usage` or `file_usage` visits, which takes
/// about a millisecond. `scan_file_space_usage` may visit more, because it always finishes the file
/// that it has begun.
const CHUNKS_PER_USAGE_SCAN_CALL: usize = 16_384;

/// Decides whether and how the usage scan reports a file. A file of at least
/// `sampling_interval_bytes` is always reported as it is.
///
/// Smaller files are sampled: their sizes add up in `carried_bytes`. The file at which that sum
/// reaches the interval is reported, as if it had the size of the whole interval.
fn sample_file_usage(
    file: FileUsage,
    sampling_interval_bytes: u64,
    carried_bytes: &mut u64,
) -> Option<FileUsage> {
    if file.stored_bytes >= sampling_interval_bytes {
        return Some(file);
    }
    *carried_bytes = *carried_bytes % sampling_interval_bytes + file.stored_bytes;
    let dirty_bytes = u128::from(sampling_interval_bytes) * u128::from(file.dirty_bytes)
        / u128::from(file.stored_bytes);
    (*carried_bytes >= sampling_interval_bytes).then_some(FileUsage {
        stored_bytes: sampling_interval_bytes,
        dirty_bytes: dirty_bytes as u64,
        ..file
    })
}

impl Store {
    /// Returns the next page of the list of files in this store, with the space that each file
    /// takes. If the store has many files, only some of the small files are listed, with their
    /// sizes scaled up to represent the others.
    pub fn scan_file_space_usage(
        &self,
        UsageScanCursor { first_inode, mut small_file_sample_offset_bytes }: UsageScanCursor,
    ) -> FileUsageScanPage {
        let index = &self.index;
        let bytes = (index.usage.dirty_block_count + index.usage.clean_block_count)
            * BLOCK_SIZE as u64
            - self.clean_bytes_of_left_pgs();
        let sampling_interval_bytes = if index.entries_by_inode_and_pg.len() <= USAGE_SCAN_FILES_MAX
        {
            0
        } else {
            bytes / USAGE_SCAN_FILES_MAX as u64
        };
        small_file_sample_offset_bytes %= sampling_interval_bytes.max(1);
        let mut chunks = index.chunks.range((first_inode, ChunkIndex(0))..).peekable();
        let (mut files, mut seen) = (Vec::new(), 0);
        let inode_of = |key: &(InodeId, ChunkIndex)| key.0;
        while let Some(inode) = chunks.peek().map(|(key, _)| inode_of(key)) {
            if seen >= CHUNKS_PER_USAGE_SCAN_CALL {
                return FileUsageScanPage {
                    files,
                    next_page_cursor: Some(UsageScanCursor {
                        first_inode: inode,
                        small_file_sample_offset_bytes,
                    }),
                };
            }
            let mut file = FileUsage { inode, stored_bytes: 0, dirty_bytes: 0 };
            while let Some((key, chunk)) = chunks.next_if(|(key, _)| inode_of(key) == inode) {
                seen += 1;
                let has_left = index.pgs[usize::from(index.pg_of_chunk(*key).0)].has_core_left;
                for extent in
                    chunk.extents.0.iter().filter(|e| !has_left || e.dirty_state.is_dirty())
                {
                    let bytes = u64::from(extent.block_count()) * BLOCK_SIZE as u64;
                    file.stored_bytes += bytes;
                    file.dirty_bytes += if extent.dirty_state.is_dirty() { bytes } else { 0 };
                }
            }
            files.extend(
                (file.stored_bytes > 0)
                    .then(|| {
                        sample_file_usage(
                            file,
                            sampling_interval_bytes,
                            &mut small_file_sample_offset_bytes,
                        )
                    })
                    .flatten(),
            );
        }
        FileUsageScanPage { files, next_page_cursor: None }
    }

    /// Returns the bytes of a chunk that eviction can't free: those that are dirty or pinned.
    pub fn unevictable_bytes_of_chunk(&self, inode: InodeId, chunk: ChunkIndex) -> u64 {
        let chunk = self.index.chunks.get(&(inode, chunk));
        chunk.map_or(0, |chunk| u64::from(chunk.dirty_or_pinned_block_count()) * BLOCK_SIZE as u64)
    }

    /// Like [`Self::file_usage`], for several files, and with their kept bytes. Stops early after a
    /// bounded amount of work.
    pub fn cached_bytes_of_files(
        &self,
        files: &[(InodeId, ContentId, ChunkIndex)],
        includes_chunk: impl Fn(InodeId, ChunkIndex) -> bool,
    ) -> Vec<CachedBytes> {
        let marks = &self.index.eviction_policy.keep_marks.by_chunk;
        let (mut found, visited_chunks) = (Vec::new(), std::cell::Cell::new(0));
        for &(inode, content, from) in files {
            let (all, next_chunk) = self.file_usage(inode, content, from, |chunk| {
                visited_chunks.update(|count| count + 1);
                includes_chunk(inode, chunk)
            });
            let (kept, _) = self.file_usage(inode, content, from, |chunk| {
                marks.contains_key(&(inode, chunk)) && includes_chunk(inode, chunk)
            });
            let (stored_bytes, kept_bytes) = (all.stored_bytes, kept.stored_bytes);
            found.push(CachedBytes { stored_bytes, kept_bytes, next_chunk });
            if next_chunk.is_some() || visited_chunks.get() >= CHUNKS_PER_USAGE_SCAN_CALL {
                break;
            }
        }
        found
    }

    /// Sums up the cached and dirty bytes of one file, over a limited number of its chunks starting
    /// at `from`. Counts only the chunks that `includes_chunk` selects, and only cached data with
    /// the content id `content`. Also returns the chunk at which to continue, if any.
    pub fn file_usage(
        &self,
        inode: InodeId,
        content: ContentId,
        from: ChunkIndex,
        includes_chunk: impl Fn(ChunkIndex) -> bool,
    ) -> (FileUsage, Option<ChunkIndex>) {
        let mut file = FileUsage { inode, stored_bytes: 0, dirty_bytes: 0 };
        let mut chunks = self.index.chunks.range((inode, from)..).take_while(|c| c.0.0 == inode);
        for (_, chunk) in
            chunks.by_ref().take(CHUNKS_PER_USAGE_SCAN_CALL).filter(|c| includes_chunk(c.0.1))
        {
            for extent in &chunk.extents.0 {
                let bytes = u64::from(extent.block_count()) * BLOCK_SIZE as u64;
                let is_dirty = extent.dirty_state.is_dirty();
                file.stored_bytes += bytes
                    * u64::from(is_dirty || extent.dirty_state.clean_content_id() == Some(content));
                file.dirty_bytes += bytes * u64::from(is_dirty);
            }
        }
        (file, chunks.next().map(|(key, _)| key.1))
    }
}

#[test]
fn sampled_file_sizes_are_unbiased() {
    let (sampling_interval_bytes, sizes) = (100, [7, 250, 31, 99, 1, 100, 64, 12]);
    let mut sums = [0; 8];
    for mut phase in 0..sampling_interval_bytes {
        for (i, stored_bytes) in sizes.into_iter().enumerate() {
            let file = FileUsage { inode: InodeId(i as u64), stored_bytes, dirty_bytes: 0 };
            sums[i] += sample_file_usage(file, sampling_interval_bytes, &mut phase)
                .map_or(0, |file| file.stored_bytes);
        }
    }
    assert_eq!(sums.map(|sum| sum / sampling_interval_bytes), sizes);
}
