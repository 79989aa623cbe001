//! The usage scan: which files a store holds, for the bill (docs/change/PROTOCOL.md, R124).
//!
//! A store may have millions of files. So it reports only the files of at least one *unit*, which
//! is 1/4,096 of the stored bytes. The smaller files are sampled systematically: they are laid end
//! to end, and the file at each unit's end represents that unit. For any set of files, the expected
//! sum equals the true sum.

use crate::Store;
use crate::extent::Origin;
use crate::types::BLOCK;
use ebb_dataplane_protocol::control::{
    FileUsage, USAGE_SCAN_FILES_MAX, UsageScan, UsageScanCursor,
};
use ebb_dataplane_protocol::{ChunkIndex, ContentId, InodeId};

/// One call of a usage scan visits about this many chunks, which takes about a millisecond. A scan
/// of all files stops only at the next file boundary.
const PAGE_CHUNKS: usize = 16_384;

/// Decides whether a file is reported. A file of at least `unit` bytes always is. Of the smaller
/// files, one per `unit` bytes is reported, scaled up to that size; `phase` carries the bytes left
/// over from the previous files.
fn sample(file: FileUsage, unit: u64, phase: &mut u64) -> Option<FileUsage> {
    if file.bytes >= unit {
        return Some(file);
    }
    *phase = *phase % unit + file.bytes;
    let dirty_bytes = u128::from(unit) * u128::from(file.dirty_bytes) / u128::from(file.bytes);
    (*phase >= unit).then_some(FileUsage { bytes: unit, dirty_bytes: dirty_bytes as u64, ..file })
}

impl Store {
    /// Returns the next part of the list of files in this store and the space that each takes.
    /// Small files are only sampled.
    pub fn usage_scan(
        &self,
        UsageScanCursor { from, mut sample_phase }: UsageScanCursor,
    ) -> UsageScan {
        let index = &self.index;
        let bytes = (index.counters.dirty_blocks + index.counters.clean_blocks) * BLOCK as u64;
        let unit = if index.inodes.len() <= USAGE_SCAN_FILES_MAX {
            0
        } else {
            bytes / USAGE_SCAN_FILES_MAX as u64
        };
        sample_phase %= unit.max(1);
        let mut chunks = index.chunks.range((from, ChunkIndex(0))..).peekable();
        let (mut files, mut seen) = (Vec::new(), 0);
        let next = |key: &(InodeId, ChunkIndex)| key.0;
        while let Some(inode) = chunks.peek().map(|(key, _)| next(key)) {
            if seen >= PAGE_CHUNKS {
                return UsageScan {
                    files,
                    next: Some(UsageScanCursor { from: inode, sample_phase }),
                };
            }
            let mut file = FileUsage { inode, bytes: 0, dirty_bytes: 0 };
            while let Some((_, chunk)) = chunks.next_if(|(key, _)| next(key) == inode) {
                seen += 1;
                for extent in &chunk.extents.0 {
                    let bytes = u64::from(extent.blocks()) * BLOCK as u64;
                    file.bytes += bytes;
                    file.dirty_bytes += if extent.origin.is_dirty() { bytes } else { 0 };
                }
            }
            files.extend((file.bytes > 0).then(|| sample(file, unit, &mut sample_phase)).flatten());
        }
        UsageScan { files, next: None }
    }

    /// Sums up the cached and dirty bytes of one file, over a limited number of its chunks starting
    /// at `from`. Only chunks that `counts` selects are included. Also returns the chunk at which
    /// to continue.
    pub fn file_usage(
        &self,
        inode: InodeId,
        content: ContentId,
        from: ChunkIndex,
        counts: impl Fn(ChunkIndex) -> bool,
    ) -> (FileUsage, Option<ChunkIndex>) {
        let mut file = FileUsage { inode, bytes: 0, dirty_bytes: 0 };
        let mut chunks = self.index.chunks.range((inode, from)..).take_while(|c| c.0.0 == inode);
        for (_, chunk) in chunks.by_ref().take(PAGE_CHUNKS).filter(|c| counts(c.0.1)) {
            for extent in &chunk.extents.0 {
                let bytes = u64::from(extent.blocks()) * BLOCK as u64;
                let is_dirty = extent.origin.is_dirty();
                file.bytes +=
                    bytes * u64::from(is_dirty || extent.origin == Origin::Clean(content));
                file.dirty_bytes += bytes * u64::from(is_dirty);
            }
        }
        (file, chunks.next().map(|(key, _)| key.1))
    }
}

#[test]
fn the_mean_of_all_samples_is_the_truth() {
    let (unit, sizes) = (100, [7, 250, 31, 99, 1, 100, 64, 12]);
    let mut sums = [0; 8];
    for mut phase in 0..unit {
        for (i, bytes) in sizes.into_iter().enumerate() {
            let file = FileUsage { inode: InodeId(i as u64), bytes, dirty_bytes: 0 };
            sums[i] += sample(file, unit, &mut phase).map_or(0, |file| file.bytes);
        }
    }
    assert_eq!(sums.map(|sum| sum / unit), sizes);
}
