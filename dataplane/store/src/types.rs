//! The plain data types of the store's API: the operations that a caller requests, the device I/O
//! that the store asks the caller to do for them, ids, and statistics.

use crate::device::AlignedBuf;
use ebb_dataplane_protocol::{
    ByteRange, ChunkIndex, ContentId, Generation, InodeId, LayoutVersion, PendingTruncate, PgCount,
    PgId, Sequence, SessionId,
};
use std::ops::Range;

/// Maximum size of a write whose data is stored inside the journal. Such a write needs one device
/// write, instead of two writes and a sync.
pub const JOURNALED_WRITE_BYTES_MAX: u32 = 32 << 10;
/// Number of blocks in a chunk.
pub const CHUNK_BLOCKS: u32 =
    ebb_dataplane_protocol::CHUNK_BYTES / ebb_dataplane_protocol::BLOCK_BYTES;
/// The size of a block in bytes, as a `usize`.
pub const BLOCK_SIZE: usize = ebb_dataplane_protocol::BLOCK_BYTES as usize;
/// Maximum number of applied writes that the store remembers per session to recognise retries. At
/// this limit the session's new writes are refused. The store forgets a write once the client
/// reports that it has received the write's reply.
pub const DEDUP_ENTRIES_PER_SESSION_MAX: usize = 4096;
/// Maximum number of deduplication entries in one message between cores, and in one `Windows`
/// journal record. A record of that size fits into a single journal write, even with a journal of
/// the minimum size.
pub const DEDUP_ENTRIES_PER_RECORD_MAX: usize =
    ebb_dataplane_protocol::control::DEDUP_ENTRIES_PER_PAGE_MAX;
/// Maximum number of unfinished flushes to S3 that one inode may have in a placement group. For
/// each of these flushes, the store keeps a snapshot of the file's dirty data.
pub const SEALED_GENERATIONS_PER_INODE_MAX: usize = 4;

/// The part of a file that lies in one placement group.
///
/// The store keeps a file's index entry, with the state of its flushes and truncates, separately
/// for each placement group. That is because groups migrate one by one, and the same store may be
/// the primary of one group and a backup of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileScopeInPg {
    /// The inode.
    pub inode: InodeId,
    /// The placement group that holds this part of the file. A large file has parts in many groups,
    /// because each of its 16 MiB stripes is assigned to a group separately.
    pub pg: PgId,
}

impl FileScopeInPg {
    /// Returns the (inode, placement group) pair under which the store keeps the state for this
    /// chunk of the file.
    pub fn for_chunk(inode: InodeId, chunk: ChunkIndex, pg_count: impl Into<PgCount>) -> Self {
        Self { inode, pg: PgId::of_chunk(inode, chunk, pg_count) }
    }
}

impl std::fmt::Display for FileScopeInPg {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "inode {} in group {}", self.inode, self.pg)
    }
}

/// The sequence number of a journal record, by which a caller waits until the record is durable.
/// The record's change takes effect, and may be acknowledged, when `apply_durable_batch` returns
/// this number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JournalTicket(pub u64);
/// Identifies a write between `begin_write` and `commit_write` or `abort_write`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteId(pub u64);
/// Identifies a cache fill (the caching of fetched blocks) between `begin_cache_fill` and
/// `commit_cache_fill` or `abort_cache_fill`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CacheFillId(pub u64);
/// Identifies a journal batch by its sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JournalBatchId(pub u64);
/// Identifies a checkpoint step whose I/O is in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CheckpointIoId(pub u64);

/// Whether the store has already seen a write with a given session and sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteDedupStatus {
    /// This store has no record of the write, so the write is not a retry and should be applied.
    New,
    /// The write was already applied, so this request is a retry. The value is the first attempt's
    /// write generation: the number of the flush to S3 that includes the write.
    Applied(Generation),
    /// The session has confirmed that it got the reply to this write, or gave the write up, so
    /// nobody waits for a reply.
    Answered,
}

/// Says which version of a file is in S3, and how many leading bytes of that S3 object are still
/// part of the file. A truncate can make that fewer than the object's size. The caller passes this
/// with each read and write, so that the store can tell cache misses from holes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackingObjectLayout {
    /// Names the version of the file that the S3 object holds. Cached clean data of any other
    /// version is ignored.
    pub content_id: ContentId,
    /// Number of bytes at the start of the file that its S3 object supplies; 0 without an object.
    ///
    /// - Below this offset, a block that the store lacks is a cache miss.
    /// - From this offset on, a block that is not dirty is a hole (I4).
    pub object_valid_bytes: u64,
}

/// A write to one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteOp {
    /// The file's inode.
    pub inode: InodeId,
    /// The index of the chunk within the file.
    pub chunk: ChunkIndex,
    /// The offset of the write's first byte within the chunk.
    pub byte_offset_in_chunk: u32,
    /// The length of the write in bytes, at least 1.
    pub len: u32,
    /// The write generation: the number of the flush to S3 that this write belongs to. It comes
    /// from the signed access grant that the metadata plane gave the client.
    pub write_generation: Generation,
    /// The writer's session.
    pub session: SessionId,
    /// The write's sequence number in its session. A write with the same session and sequence
    /// number is applied only once.
    pub request_sequence: Sequence,
    /// The client has received the replies to all of its writes with a lower sequence number than
    /// this, so the store may forget those writes.
    pub lowest_unanswered_sequence: Sequence,
    /// The file's S3 object. A partly overwritten block that is not on the device takes its other
    /// bytes from that object.
    pub backing_object: BackingObjectLayout,
}

/// Tells the caller how to carry out a write that `begin_write` has accepted. The caller must:
///
/// 1. Copy the client's data to byte `payload_offset_in_buffer` of an aligned buffer of
///    `block_count * 4096` bytes.
/// 2. Complete each block in `partial_blocks` with the file's old bytes.
/// 3. Compute one CRC-32C per block.
/// 4. Unless `is_data_in_journal` is set, do all `device_writes` and wait for them. No sync is
///    needed.
/// 5. Call `commit_write` with the checksums, and with the buffer if `is_data_in_journal` is set.
///    Or call `abort_write`, once no I/O of this write is in flight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WritePlan {
    /// The id to pass to `commit_write` or `abort_write`.
    pub id: WriteId,
    /// The number, within the chunk, of the first block that the write touches.
    pub first_block_in_chunk: u32,
    /// Number of blocks that the write touches.
    pub block_count: u32,
    /// The byte offset at which the client's data starts in the caller's buffer of whole blocks. It
    /// is the write's offset modulo 4096.
    pub payload_offset_in_buffer: usize,
    /// Whether the write is small enough to be stored in the journal with its record. If so,
    /// `device_writes` is empty.
    pub is_data_in_journal: bool,
    /// The device writes that the caller must do, in any order.
    pub device_writes: Vec<PlannedWrite>,
    /// The blocks that the write covers only partly: at most the first and the last.
    pub partial_blocks: Vec<PartiallyWrittenBlock>,
}

/// One device write that the store asks its caller to do: a part of the caller's data buffer, and
/// where on the device that part goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedWrite {
    /// Device offset, a multiple of 4096.
    pub device_byte_offset: u64,
    /// The bytes to write, as a range of the caller's data buffer. The length is a multiple of
    /// 4096.
    pub buffer_byte_range: Range<usize>,
}

/// A block that a write covers only partly. The rest of the block must be filled with its old
/// bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartiallyWrittenBlock {
    /// The number of the block within the chunk.
    pub block_in_chunk: u32,
    /// The byte offset at which this block starts in the caller's data buffer for the write.
    pub offset_in_buffer: usize,
    /// The parts of this block that the write doesn't cover, as byte ranges counted from the
    /// block's start. The caller fills them from `old_data_source`.
    pub preserved_byte_ranges: Vec<Range<usize>>,
    /// Where to get the block's old contents, which fill the parts that the write doesn't cover.
    pub old_data_source: ReadModifyWriteSource,
}

/// Where to get the old bytes of a block that a write covers only partly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadModifyWriteSource {
    /// The parts of the block that the write doesn't cover are zeros, as in a hole. Nothing has to
    /// be read.
    Zero,
    /// The old contents of the partly overwritten block are on the device. They stay readable until
    /// the write is committed or aborted.
    ///
    /// The caller must read the block, and verify all 4096 bytes against the field `crc`. The field
    /// `valid` says how many leading bytes are file data; the rest must be treated as zeros.
    Device {
        /// Device offset of the block.
        offset: u64,
        /// CRC-32C of the block.
        crc: u32,
        /// Bytes of the block that are valid; the rest reads as zeros.
        valid: u32,
    },
    /// The old contents of the partly overwritten block are not cached. The caller must fetch the
    /// block's first `valid` bytes from the file's S3 object; the rest is zeros.
    Miss {
        /// Number of bytes to fetch, from the start of the block. It is below 4096 if the S3
        /// object's data ends inside this block.
        valid: u32,
    },
}

/// How to cache blocks that were fetched from S3. Like a [`WritePlan`], but the blocks are always
/// whole, and never stored in the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheFillPlan {
    /// Identifies this caching operation. Pass it to `commit_cache_fill` after the device writes,
    /// or to `abort_cache_fill`.
    pub id: CacheFillId,
    /// The number, within the chunk, of the first block to cache.
    pub first_block_in_chunk: u32,
    /// Number of fetched 4 KiB blocks to write to the device.
    pub block_count: u32,
    /// The device writes that store the fetched blocks. The caller must complete them before it
    /// calls `commit_cache_fill` to add the blocks to the index.
    pub device_writes: Vec<PlannedWrite>,
}

/// Clean data fetched from S3, to be cached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheFillOp {
    /// The file's inode.
    pub inode: InodeId,
    /// The index of the chunk within the file.
    pub chunk: ChunkIndex,
    /// The number, within the chunk, of the first block to cache.
    pub first_block_in_chunk: u32,
    /// Number of blocks to cache.
    pub block_count: u32,
    /// Names the version of the file's S3 object from which the data was fetched.
    pub content_id: ContentId,
    /// Number of valid bytes in the last fetched block (1..=4096). It is below 4096 if the S3
    /// object's data ends inside that block.
    pub last_block_valid_bytes: u32,
}

/// Says where each block of a requested range is: on the device, in S3, or in a hole.
#[derive(Debug)]
pub struct ReadPlan {
    /// The requested range of blocks, split into segments by where the data is. The segments are in
    /// order, and cover the range without gaps.
    pub segments: Vec<ReadPlanSegment>,
    /// Keeps the device blocks of this read from being reused. Pass the guard to
    /// `Store::release_read_guard` after reading them. `None` if no segment is on the device.
    pub block_read_guard: Option<BlockReadGuard>,
}

/// Consecutive blocks of a read that have one source: a contiguous range of the device, the file's
/// S3 object, or a hole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadPlanSegment {
    /// The blocks that this segment of the read covers, numbered from the start of the chunk.
    pub blocks_in_chunk: Range<u32>,
    /// Where this segment's data is: on the device, only in S3, or nowhere because the segment is a
    /// hole.
    pub data_source: BlockDataSource,
}

/// Where the data for one segment of a read comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BlockDataSource {
    /// The segment's data is on the device, in contiguous blocks.
    Device {
        /// Device offset of the first block.
        offset: u64,
        /// CRC-32C of each block as stored. The caller must verify each block that it reads, so
        /// that damaged data is never served (I10).
        crcs: Vec<u32>,
        /// Number of valid bytes in the *last* block. If it is below 4096, the caller must first
        /// verify the block as stored, then zero the block's remaining bytes, and then compute a
        /// new checksum for the reply.
        last_block_valid_bytes: u32,
        /// Whether the data is dirty. S3 doesn't have dirty data, so a damaged block can't be
        /// repaired from S3.
        dirty: bool,
    },
    /// A known hole: zeros; each block's checksum is [`crate::zero_block_crc`].
    Zero,
    /// The blocks are not cached, and must be fetched from the file's S3 object. Bytes at file
    /// offsets from `object_valid_bytes` on are zeros.
    Miss,
}

/// Keeps the device blocks of a read in progress from being reused. Pass it to
/// `Store::release_read_guard` when the read is done.
#[derive(Debug, PartialEq, Eq)]
#[must_use = "return it to Store::release, or freed space is never reused"]
pub struct BlockReadGuard(pub(crate) u64);

/// A file layout from the metadata plane: the file's backing S3 object, and the truncates that data
/// nodes still have to apply. The store applies the layout if its version is higher than the
/// version that the store has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileLayoutUpdate {
    /// The file, and the placement group in which the store applies the update.
    pub file_scope: FileScopeInPg,
    /// The version number of this file layout. The store ignores the update unless this number is
    /// higher than that of the layout that it already has.
    pub version: LayoutVersion,
    /// The file's current S3 object: which version of the file it holds, and how many of its
    /// leading bytes are still part of the file after truncates.
    pub backing_object: BackingObjectLayout,
    /// The truncates of the file that not all data nodes have applied yet. There are at most
    /// `PENDING_TRUNCATES_MAX`.
    pub truncates: Vec<PendingTruncate>,
}

/// Describes the dirty data of one file that a flush must upload from this store to S3. This is the
/// state at the moment when the flush began; later writes belong to the next flush.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirtyRangesSealedForFlush {
    /// The file's dirty byte ranges that the flush must upload. Adjacent ranges are merged.
    pub byte_ranges: Vec<ByteRange>,
    /// The highest file offset reached by any write that this flush uploads, or 0 if there is none.
    /// That includes older writes that earlier flushes have not brought to S3. Bytes that were
    /// truncated before the flush began don't count.
    pub written_end_offset: u64,
}

/// A batch of journal records that the caller must write to the device:
///
/// 1. If `needs_data_sync_first` is set, fdatasync the device.
/// 2. Write `bytes` at `device_byte_offset` with `RWF_DSYNC`.
/// 3. Call `apply_durable_batch` with `id`.
#[derive(Debug)]
pub struct JournalBatch {
    /// The id to pass to `apply_durable_batch` once the batch is written.
    pub id: JournalBatchId,
    /// Device offset, a multiple of 4096.
    pub device_byte_offset: u64,
    /// The encoded batch of journal records. The buffer's memory address and length are multiples
    /// of 4096, as `O_DIRECT` requires.
    pub bytes: AlignedBuf,
    /// Whether the device must be synced before this batch is written, because its records refer to
    /// file data that may not be durable yet.
    pub needs_data_sync_first: bool,
    /// Whether this journal batch contains the file data of small writes. The store later asks the
    /// caller to copy such data from the journal to the data area. A caller that keeps `bytes` in
    /// memory can do that copy without reading the device.
    pub has_file_data: bool,
}

/// One copy within the device, from the journal to the data area. Small writes store their file
/// data in the journal, and data that is still in use must move out before that part of the journal
/// is reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JournalToDataAreaCopy {
    /// The byte offset on the device, inside the journal, to copy from.
    pub source_byte_offset: u64,
    /// The byte offset on the device, inside the data area, to copy to.
    pub target_byte_offset: u64,
    /// Number of bytes to copy, a multiple of 4096.
    pub bytes: u32,
}

/// The next step of the checkpoint. One step runs at a time; the caller reports each with
/// `complete_checkpoint_io(token)`.
#[derive(Debug)]
pub enum CheckpointStep {
    /// No checkpoint is running.
    Idle,
    /// There is no I/O to start now. Call `next_checkpoint_step` again after a journal batch has
    /// become durable, a read has ended, or the checkpoint's previous I/O has completed.
    Wait,
    /// The caller must copy file data from the journal to the data area, unchanged, and make the
    /// copies durable.
    ///
    /// The caller must not verify the data: readers check the checksums, and a damaged block must
    /// not stop a checkpoint. The caller should sync the copies separately from any journal batch;
    /// otherwise every write of that batch would wait for the copies.
    Relocate {
        /// Identifies this I/O. Pass it to `complete_checkpoint_io` once all data in `moves` is
        /// durable at its new place.
        token: CheckpointIoId,
        /// The ranges of file data to copy from the journal to the data area, at most 1 MiB in all.
        moves: Vec<JournalToDataAreaCopy>,
    },
    /// Write a part of the serialised index to the device, without a sync.
    Write {
        /// Identifies this I/O. Pass it to `complete_checkpoint_io` once the device write has
        /// completed.
        token: CheckpointIoId,
        /// The byte offset on the device.
        offset: u64,
        /// The checkpoint pages to write: aligned, and at most 1 MiB.
        bytes: AlignedBuf,
    },
    /// fdatasync the device.
    Sync {
        /// Identifies this I/O. Pass it to `complete_checkpoint_io` once the fdatasync has
        /// completed.
        token: CheckpointIoId,
    },
    /// Write one copy of the superblock with `RWF_DSYNC`. The superblock has four copies, and each
    /// is written in a step of its own.
    WriteDurable {
        /// Identifies this I/O. Pass it to `complete_checkpoint_io` once the superblock's write has
        /// completed.
        token: CheckpointIoId,
        /// The byte offset on the device.
        offset: u64,
        /// The encoded superblock, one block long.
        bytes: AlignedBuf,
    },
}

/// How full the store is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// The size of the data area in bytes.
    pub capacity_bytes: u64,
    /// Bytes that a write could take now without an eviction.
    pub free_bytes: u64,
    /// Bytes of the blocks that are not in S3 yet. This includes overwritten blocks that a running
    /// flush still has to upload. Each block counts once.
    pub dirty_bytes: u64,
    /// Bytes of cached data that S3 has too, and that can be evicted.
    pub clean_bytes: u64,
    /// Number of inodes whose dirty data the store keeps unchanged for a running flush to S3.
    pub inodes_pinned_for_flush: u64,
    /// Bytes of live file data that are stored inside the journal.
    pub file_bytes_in_journal: u64,
    /// The size of the circular journal in bytes.
    pub journal_capacity_bytes: u64,
    /// Bytes of the journal that are in use.
    pub journal_used_bytes: u64,
    /// Number of inode entries in the index, one per inode and placement group. Includes entries
    /// without data.
    pub inode_entry_count: u64,
    /// Number of chunks in the index.
    pub chunk_count: u64,
    /// Number of extents in the index, over all chunks. An extent is a run of a file's blocks that
    /// is contiguous on the device.
    pub extent_count: u64,
    /// Serialised size of the index: what a checkpoint takes.
    pub encoded_index_bytes: u64,
    /// The maximum size in bytes of the serialised index. The index must fit into the device area
    /// that is reserved for a checkpoint.
    pub encoded_index_bytes_max: u64,
    /// Estimated bytes of RAM for the index and the block bitmap, within 15 % of the true value.
    pub memory_bytes: u64,
    /// The most RAM, in bytes, that the index and the block bitmap may use
    /// ([`crate::Store::set_memory_limit`]).
    pub memory_bytes_max: u64,
    /// Number of journal batches written since the store was opened.
    pub journal_batches_written: u64,
    /// Number of journal records written since the store was opened.
    pub journal_records_written: u64,
    /// Number of checkpoints completed since the store was opened.
    pub checkpoints_completed: u64,
    /// Bytes of blocks that are freed, but can't be reused until running reads have ended.
    pub deferred_free_bytes: u64,
}

impl StoreStats {
    /// Returns how full of dirty data the store is, in thousandths. Clean data doesn't count,
    /// because it is evicted when dirty data needs the space.
    ///
    /// Dirty data takes both device blocks and index space (on the device and in RAM). The result
    /// is for whichever is fuller. With many small files, that is the index.
    pub fn dirty_permille(&self) -> u16 {
        let of = |part: u64, whole: u64| part.saturating_mul(1000) / whole.max(1);
        // Writes may use only half of `encoded_index_bytes_max`, hence the division by 2. The other
        // half is reserved for running flushes to S3, which each add a snapshot of a file's index
        // entries.
        let index = of(self.encoded_index_bytes, self.encoded_index_bytes_max / 2)
            .max(of(self.memory_bytes, self.memory_bytes_max));
        // Only the part of the index that describes dirty data should count, but that part isn't
        // measured. So assume that it is proportional to the dirty share of the stored file data.
        let held = (self.dirty_bytes + self.clean_bytes).max(1);
        let index = (u128::from(index) * u128::from(self.dirty_bytes) / u128::from(held)) as u64;
        of(self.dirty_bytes, self.capacity_bytes).max(index).min(1000) as u16
    }
}

/// The records that are appended to the journal but not yet part of a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JournalBacklog {
    /// Number of records that wait for a journal batch.
    pub record_count: usize,
    /// Whether a request waits for one of the queued journal records to become durable. If not, the
    /// journal write may be delayed.
    pub has_durability_waiter: bool,
}

/// Returns the blocks that the byte range `[offset, offset + len)` of a chunk touches. Returns
/// `None` if `len` is 0, or if the range reaches past the end of the chunk.
pub(crate) fn block_range(offset: u32, len: u32) -> Option<Range<u32>> {
    let end = offset.checked_add(len)?;
    if len == 0 || end > ebb_dataplane_protocol::CHUNK_BYTES {
        return None;
    }
    Some(offset / BLOCK_SIZE as u32..end.div_ceil(BLOCK_SIZE as u32))
}
