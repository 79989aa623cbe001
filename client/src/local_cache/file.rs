//! One file of the local cache, which has blocks of one version of one S3 object (R249).
//!
//! ```text
//!           0                                size, rounded up to 8
//! HASH      | the object's bytes, with holes | a checksum for each 4 KiB block, with holes |
//! ```
//!
//! From 1 MiB on, the checksums are in a second file. So the kernel can read and map the first one:
//!
//! ```text
//! HASH      | the object's bytes, with holes |
//! HASH.sums | the mark, 32 bytes | a checksum for each 4 KiB block, with holes |
//! ```
//!
//! A checksum is a little-endian `u64`: the block's CRC-32C, XOR a *tag* that follows from the
//! file's key and the block's number. So its upper half says whether the block was stored, and its
//! lower half whether the block is intact (I10). Readers take no lock.
//!
//! The *mark* says that the file is whole (R273). It is a SHA-256 of the boot id, the key, and the
//! first file's inode number, size and ctime. So it ends with a reboot, and with any change of that
//! file. The time of the last use is therefore the mtime of the file with the checksums.

use super::buffers::BufferPool;
use bytes::Bytes;
// The same checksum as in the protocol, by a library that is faster for blocks.
use crc_fast::crc32_iscsi as crc32c;
use ebb_dataplane_protocol::{BLOCK_BYTES, FileAccessGrant};
use ebb_metaplane_protocol::attr::Attr;
use sha2::{Digest, Sha256};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::SystemTime;

pub(super) const BLOCK: u64 = BLOCK_BYTES as u64;
const CHECKSUM_BYTES: usize = 8;
pub(super) const MARK_BYTES: usize = 32;
/// The smallest file that can be whole in the local cache. A smaller one isn't worth a second file.
pub const WHOLE_FILE_BYTES_MIN: u64 = 1 << 20;
/// Transfers of at least this size bypass the page cache. Otherwise a large file that is read
/// through a mount would be in memory twice.
const DIRECT_IO_BYTES_MIN: u64 = 256 << 10;
/// From this size on, a read for the kernel takes a reused buffer in place of a new one.
const SHARED_BUFFER_BYTES_MIN: u64 = 64 << 10;
/// Maximum size of the checksums that the kernel reads ahead for an open file: those of 2 GiB.
const PREFETCHED_CHECKSUM_BYTES_MAX: u64 = 4 << 20;

/// Names bytes that never change: one version of one S3 object (R247).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CacheKey {
    pub(super) hash: u128,
    /// The object's size in bytes.
    pub(crate) size: u64,
}

impl CacheKey {
    /// Returns the key of the object that `grant` names, if `attr` shows that the file has exactly
    /// that object's bytes.
    pub(crate) fn of(attr: &Attr, grant: &FileAccessGrant) -> Option<Self> {
        let object = grant.layout.backing_object.as_ref()?;
        Self::is_clean_content(attr, grant).then(|| {
            // An inode's number includes the cluster's incarnation. Two clusters may derive the
            // same id from one cluster key. Then only the etag tells their objects apart.
            let digest = Sha256::new()
                .chain_update(grant.cluster.0.to_le_bytes())
                .chain_update(grant.inode.0.to_le_bytes())
                .chain_update(grant.layout.content_id.0.to_le_bytes())
                .chain_update(attr.size.to_le_bytes())
                .chain_update(&object.etag)
                .finalize();
            Self { hash: u128::from_le_bytes(std::array::from_fn(|n| digest[n])), size: attr.size }
        })
    }

    /// Whether `attr` shows that the file has exactly the bytes of the object that `grant` names.
    pub(crate) fn is_clean_content(attr: &Attr, grant: &FileAccessGrant) -> bool {
        let layout = &grant.layout;
        // An unlinked file is never flushed, so its writes don't set `is_dirty`. A job's file
        // always has that flag.
        !attr.is_dirty
            && attr.nlink > 0
            && attr.content_id == layout.content_id
            && attr.object_lineage == layout.object_lineage
            && layout.backing_object.as_ref().is_some_and(|object| {
                object.length == attr.size && object.valid_bytes() == attr.size
            })
    }

    /// Whether the checksums and a mark are in a second file.
    pub(crate) fn can_be_whole(self) -> bool {
        self.size >= WHOLE_FILE_BYTES_MIN
    }

    /// The length of the file that has the object's bytes.
    pub(super) fn file_bytes(self) -> u64 {
        self.size.max(self.checksum_offset(self.size.div_ceil(BLOCK)))
    }

    /// An upper bound of the disk space that the blocks of `range` and their checksums take.
    pub(super) fn space_for(self, range: &Range<u64>) -> u64 {
        let blocks = blocks_of(range);
        let checksums = self.checksum_offset(blocks.start)..self.checksum_offset(blocks.end);
        let further = blocks_of(&checksums);
        let counted_until = if self.can_be_whole() { 0 } else { blocks.end };
        (blocks.end - blocks.start + further.end - further.start.max(counted_until)) * BLOCK
    }

    fn checksum_offset(self, block: u64) -> u64 {
        let start = if self.can_be_whole() { MARK_BYTES as u64 } else { self.size };
        start.next_multiple_of(CHECKSUM_BYTES as u64) + block * CHECKSUM_BYTES as u64
    }

    /// The highest bit is set, so a hole matches no tag. The factor is that of Fibonacci hashing.
    fn tag(self, block: u64) -> u64 {
        (self.hash as u64).wrapping_add(block).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1 << 63
    }
}

/// The numbers of the blocks that a byte range touches.
fn blocks_of(range: &Range<u64>) -> Range<u64> {
    range.start / BLOCK..range.end.div_ceil(BLOCK)
}

/// Copies `bytes` to an address that O_DIRECT accepts.
pub(super) fn aligned_copy(bytes: &[u8]) -> Bytes {
    let mut buffer = Vec::<u8>::with_capacity(bytes.len() + BLOCK as usize);
    let padding = buffer.as_ptr().align_offset(BLOCK as usize);
    buffer.resize(padding, 0);
    buffer.extend_from_slice(bytes);
    Bytes::from(buffer).slice(padding..)
}

/// An open file of the cache.
pub(super) struct CacheFile {
    pub(super) key: CacheKey,
    pub(super) buffered: File,
    /// The same file with O_DIRECT, if it is large and its file system allows that.
    pub(super) direct: Option<File>,
    /// The second file, if the key has one.
    pub(super) sums: Option<File>,
    /// Whether the file had a valid mark when it was opened.
    pub(super) is_whole: bool,
}

impl CacheFile {
    /// The file that has the checksums, and the time of the last use.
    pub(super) fn checksum_file(&self) -> &File {
        self.sums.as_ref().unwrap_or(&self.buffered)
    }

    /// The mark that is valid for the file as it is now.
    pub(super) fn mark_for(&self, boot_id: &[u8]) -> io::Result<[u8; MARK_BYTES]> {
        if boot_id.is_empty() {
            return Err(io::Error::other("this machine's boot id is unknown: mount /proc"));
        }
        let stat = self.buffered.metadata()?;
        let version = [stat.ino(), stat.size(), stat.ctime() as u64, stat.ctime_nsec() as u64];
        let digest = Sha256::new()
            .chain_update(boot_id)
            .chain_update(self.key.hash.to_le_bytes())
            .chain_update(version.map(u64::to_le_bytes).as_flattened())
            .finalize();
        Ok(std::array::from_fn(|n| digest[n]))
    }

    pub(super) fn has_valid_mark(&self, boot_id: &[u8]) -> bool {
        let mut mark = [0; MARK_BYTES];
        self.sums.as_ref().is_some_and(|sums| sums.read_exact_at(&mut mark, 0).is_ok())
            && mark != [0; MARK_BYTES]
            && self.mark_for(boot_id).is_ok_and(|valid| valid == mark)
    }

    pub(super) fn write_mark(&self, mark: &[u8; MARK_BYTES]) -> io::Result<()> {
        self.sums.as_ref().map_or(Ok(()), |sums| sums.write_all_at(mark, 0))
    }

    /// Returns whether `range` is intact. If not, erases its checksums, so that it is missing.
    pub(super) fn verify_or_forget(
        &self,
        range: &Range<u64>,
        buffers: &BufferPool,
    ) -> io::Result<bool> {
        if self.read(range, buffers).is_ok() {
            return Ok(true);
        }
        let blocks = blocks_of(range);
        let zeros = vec![0; (blocks.end - blocks.start) as usize * CHECKSUM_BYTES];
        self.checksum_file().write_all_at(&zeros, self.key.checksum_offset(blocks.start))?;
        Ok(false)
    }

    /// When any client has last stored blocks in this file.
    pub(super) fn last_store_time(&self) -> Option<SystemTime> {
        self.buffered.metadata().and_then(|stat| stat.modified()).ok()
    }

    /// The disk space of both files.
    pub(super) fn allocated_bytes(&self) -> io::Result<u64> {
        let files = std::iter::once(&self.buffered).chain(&self.sums);
        files.map(|file| file.metadata().map(|stat| stat.blocks() * 512)).sum()
    }

    /// Whether a file is large enough for direct I/O.
    pub(super) fn wants_direct_io(key: CacheKey) -> bool {
        key.size >= DIRECT_IO_BYTES_MIN
    }

    /// Runs a read or write of `length` bytes with the descriptor that suits it.
    fn transfer(
        &self,
        length: usize,
        direct_bytes_min: u64,
        mut io: impl FnMut(&File) -> io::Result<()>,
    ) -> io::Result<()> {
        let is_direct = length as u64 >= direct_bytes_min && (length as u64).is_multiple_of(BLOCK);
        match self.direct.as_ref().filter(|_| is_direct).map(&mut io) {
            // A file system may need a larger alignment.
            Some(Err(e)) if e.kind() == io::ErrorKind::InvalidInput => io(&self.buffered),
            Some(result) => result,
            None => io(&self.buffered),
        }
    }

    /// The CRC-32C of each block of `range`. Fails with `NotFound` if a block was never stored.
    fn read_crcs(&self, range: &Range<u64>) -> io::Result<Vec<u32>> {
        let blocks = blocks_of(range);
        let mut bytes = vec![0; (blocks.end - blocks.start) as usize * CHECKSUM_BYTES];
        self.checksum_file().read_exact_at(&mut bytes, self.key.checksum_offset(blocks.start))?;
        let crc =
            |(checksum, block): (&[u8; CHECKSUM_BYTES], u64)| match u64::from_le_bytes(*checksum) {
                0 => Err(io::ErrorKind::NotFound.into()),
                checksum => u32::try_from(checksum ^ self.key.tag(block))
                    .map_err(|_| io::ErrorKind::InvalidData.into()),
            };
        bytes.as_chunks().0.iter().zip(blocks).map(crc).collect()
    }

    /// Makes the kernel read a large file's checksums in the background. Otherwise the first hit in
    /// each 2 MiB waits for the disk twice.
    pub(super) fn prefetch_checksums(&self) {
        let (start, length) =
            (self.key.checksum_offset(0), PREFETCHED_CHECKSUM_BYTES_MAX.try_into());
        if self.key.size.div_ceil(BLOCK) * CHECKSUM_BYTES as u64 > BLOCK {
            let _ = rustix::fs::fadvise(
                self.checksum_file(),
                start,
                length.ok(),
                rustix::fs::Advice::WillNeed,
            );
        }
    }

    /// Whether all blocks of `range` were stored. Doesn't verify them.
    pub(super) fn contains(&self, range: &Range<u64>) -> bool {
        self.read_crcs(range).is_ok()
    }

    /// Reads and verifies `range`, which must lie in the object. Fails with `NotFound` if a block
    /// was never stored, or with `UnexpectedEof` if no later one was, and with `InvalidData` at
    /// damage.
    pub(super) fn read(&self, range: &Range<u64>, buffers: &BufferPool) -> io::Result<Bytes> {
        self.read_for(range, buffers, false)
    }

    /// Like [`Self::read`]. Bytes `for_kernel` are dropped after the reply, and always bypass the
    /// page cache: the kernel caches them if the program wants that.
    pub(super) fn read_for(
        &self,
        range: &Range<u64>,
        buffers: &BufferPool,
        for_kernel: bool,
    ) -> io::Result<Bytes> {
        let direct_bytes_min = if for_kernel { 0 } else { DIRECT_IO_BYTES_MIN };
        // The checksums are read first and written last, so a block that is being stored doesn't
        // look damaged.
        let crcs = self.read_crcs(range)?;
        let first = range.start / BLOCK * BLOCK;
        let length = (range.end.next_multiple_of(BLOCK).min(self.key.size) - first) as usize;
        let read = |blocks: &mut [u8]| {
            self.transfer(length, direct_bytes_min, |file| file.read_exact_at(blocks, first))
        };
        let blocks = if length as u64 >= direct_bytes_min {
            let mut buffer =
                buffers.take(length, for_kernel && length as u64 >= SHARED_BUFFER_BYTES_MIN);
            read(buffer.as_mut())?;
            Bytes::from_owner(buffer)
        } else {
            let mut buffer = vec![0; length];
            read(&mut buffer)?;
            Bytes::from(buffer)
        };
        if !blocks.chunks(BLOCK as usize).map(crc32c).eq(crcs) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(blocks.slice((range.start - first) as usize..(range.end - first) as usize))
    }

    /// Stores whole blocks. Only the object's last block may be short.
    pub(super) fn write(&self, offset: u64, blocks: &[u8]) -> io::Result<()> {
        let end = offset + blocks.len() as u64;
        assert!(offset.is_multiple_of(BLOCK) && end <= self.key.size);
        assert!(end.is_multiple_of(BLOCK) || end == self.key.size);
        let checksum = |(bytes, block)| u64::from(crc32c(bytes)) ^ self.key.tag(block);
        let checksums = blocks.chunks(BLOCK as usize).zip(offset / BLOCK..).map(checksum);
        let checksums = Vec::from_iter(checksums.flat_map(u64::to_le_bytes));
        self.transfer(blocks.len(), DIRECT_IO_BYTES_MIN, |file| file.write_all_at(blocks, offset))?;
        self.checksum_file().write_all_at(&checksums, self.key.checksum_offset(offset / BLOCK))
    }
}
