//! The plain data types of the store's API: operations, plans, pieces, journal tickets.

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
/// Maximum number of applied writes that are remembered per session to detect duplicates. At this
/// limit, the session's writes are refused until it confirms replies.
pub const DEDUP_ENTRIES_PER_SESSION_MAX: usize = 4096;
/// Maximum number of deduplication entries in one message between cores, and in one journal record.
/// That many fit into a batch of the smallest journal.
pub const DEDUP_ENTRIES_PER_RECORD_MAX: usize =
    ebb_dataplane_protocol::control::DEDUP_ENTRIES_PER_PAGE_MAX;
/// Maximum number of write generations of one inode that may be sealed for flushing at once in a
/// placement group.
pub const SEALED_GENERATIONS_PER_INODE_MAX: usize = 4;

/// An inode in one placement group. Minimum generations, layouts, seals and pins are kept per
/// scope, because groups move one by one, and a core may be primary of one group and backup of
/// another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileScope {
    /// The inode.
    pub inode: InodeId,
    /// The placement group that holds this part of the inode.
    pub pg: PgId,
}

impl FileScope {
    /// Returns the inode together with the placement group that the chunk belongs to.
    pub fn containing_chunk(
        inode: InodeId,
        chunk: ChunkIndex,
        pg_count: impl Into<PgCount>,
    ) -> Self {
        Self { inode, pg: PgId::of_chunk(inode, chunk, pg_count) }
    }
}

impl std::fmt::Display for FileScope {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "inode {} in group {}", self.inode, self.pg)
    }
}

/// The sequence number of a journal record. The record's mutation takes effect, and may be acked,
/// when `apply_durable_batch` returns its ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JournalTicket(pub u64);
/// Identifies a write between `begin_write` and `commit_write` or `abort_write`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteId(pub u64);
/// Identifies a cache fill between `begin_fill` and `commit_fill` or `abort_cache_fill`.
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
    /// The write was not applied here.
    New,
    /// The write was applied, under this generation.
    Applied(Generation),
    /// The session has confirmed that it got the reply to this write, or gave the write up, so
    /// nobody waits for a reply.
    Answered,
}

/// Says which part of a file is in S3, according to the caller's file layout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackingObjectLayout {
    /// The content id of the file's S3 object. Cached clean data with any other content id is
    /// ignored.
    pub content_id: ContentId,
    /// Number of bytes of the file that its S3 object supplies; 0 without an object. At or past
    /// this offset, blocks that are not dirty are holes (I4). Below it, blocks that the store lacks
    /// are cache misses.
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
    /// The write generation of the writer's grant.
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

/// How to carry a write out. The caller
/// 1. lays the payload at byte `payload_offset_in_buffer` of an aligned buffer of `blocks * 4096` bytes,
/// 2. fills each edge from its source,
/// 3. computes one CRC-32C per block,
/// 4. if not `in_journal`: writes every `device_writes` entry and waits for all of them (no sync needed),
/// 5. calls `commit_write(id, crcs, buffer if in_journal)`, or `abort_write(id)` after its I/O
///    ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WritePlan {
    /// The id to pass to `commit_write` or `abort_write`.
    pub id: WriteId,
    /// First block of the chunk that is written.
    pub first_block: u32,
    /// Number of blocks that the write touches.
    pub block_count: u32,
    /// Where the payload starts in the buffer (`offset % 4096`).
    pub payload_offset_in_buffer: usize,
    /// Whether the write is small enough to be stored in the journal with its record. If so,
    /// `device_writes` is empty.
    pub is_data_in_journal: bool,
    /// The device writes that the caller must do, in any order.
    pub device_writes: Vec<PlannedWrite>,
    /// The blocks that the write covers only partly: at most the first and the last.
    pub partial_blocks: Vec<PartialBlock>,
}

/// One device write of a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedWrite {
    /// Device offset, a multiple of 4096.
    pub device_byte_offset: u64,
    /// The byte range of the plan's buffer to write; its length is a multiple of 4096.
    pub buffer_byte_range: Range<usize>,
}

/// A block that a write covers only partly. The rest of the block must be filled with its old
/// bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartialBlock {
    /// The number of the block within the chunk.
    pub block_in_chunk: u32,
    /// Where the block starts in the plan's buffer.
    pub offset_in_buffer: usize,
    /// Byte ranges *of the block* to fill from the source (before and after the payload).
    pub preserved_byte_ranges: Vec<Range<usize>>,
    /// Where the old bytes are.
    pub old_data_source: OldBlockDataSource,
}

/// Where to get the old bytes of a block that a write covers only partly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OldBlockDataSource {
    /// The old bytes are a hole, so they are zeros.
    Zero,
    /// The old block is on the device, and stays readable until the write is committed or aborted.
    /// Check `crc` over the whole block as read, then treat bytes from `valid` on as zeros.
    Device {
        /// Device offset of the block.
        offset: u64,
        /// CRC-32C of the block.
        crc: u32,
        /// Bytes of the block that are valid; the rest reads as zeros.
        valid: u32,
    },
    /// In S3 only: fetch bytes `[0, valid)` of the block from the object; the rest is zeros.
    Miss {
        /// Bytes of the block that are in the object.
        valid: u32,
    },
}

/// How to cache blocks that were fetched from S3. Like a [`WritePlan`], but the blocks are always
/// whole, and never stored in the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheFillPlan {
    /// The id to pass to `commit_fill` or `abort_cache_fill`.
    pub id: CacheFillId,
    /// The number, within the chunk, of the first block to cache.
    pub first_block: u32,
    /// Number of blocks to cache.
    pub block_count: u32,
    /// The device writes that the caller must do before `commit_fill`.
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
    pub first_block: u32,
    /// Number of blocks to cache.
    pub block_count: u32,
    /// The content id of the S3 object that the data came from.
    pub content_id: ContentId,
    /// Bytes of the last block that are in the object (1..=4096).
    pub last_block_valid_bytes: u32,
}

/// Says where each block of a requested range is: on the device, in S3, or in a hole.
#[derive(Debug)]
pub struct ReadPlan {
    /// Pieces in order; they cover the range exactly.
    pub segments: Vec<ReadPlanSegment>,
    /// Keeps the device blocks of this plan from being reused until it is passed to
    /// `Store::release_read_guard`. `None` if no piece is on the device.
    pub block_reuse_guard: Option<BlockReadGuard>,
}

/// Consecutive blocks of a read that all come from the same place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadPlanSegment {
    /// The block numbers within the chunk.
    pub blocks: Range<u32>,
    /// Where the data of these blocks is.
    pub data_source: BlockDataSource,
}

/// Where the blocks of a piece are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BlockDataSource {
    /// The blocks are on the device, and contiguous.
    Device {
        /// Device offset of the first block.
        offset: u64,
        /// CRC-32C of each block as stored; check before use (I10).
        crcs: Vec<u32>,
        /// Valid bytes of the *last* block; if below 4096, zero the rest after the check and
        /// compute that block's checksum anew.
        last_block_valid_bytes: u32,
        /// Whether the data is dirty. S3 doesn't have dirty data, so a damaged block can't be
        /// repaired from S3.
        dirty: bool,
    },
    /// A known hole: zeros; each block's checksum is [`crate::zero_block_crc`].
    Zero,
    /// Must be fetched from S3 (bytes past the layout's `object_valid_bytes` are zeros).
    Miss,
}

/// Keeps the blocks of a read in progress from being reused. Return it to `release`.
#[derive(Debug, PartialEq, Eq)]
#[must_use = "return it to Store::release, or freed space is never reused"]
pub struct BlockReadGuard(pub(crate) u64);

/// A newer layout of an inode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileLayoutUpdate {
    /// The inode and the placement group that the file layout applies to.
    pub file_scope: FileScope,
    /// Version of the layout.
    pub version: LayoutVersion,
    /// The content id and the valid length of the file's S3 object under the new layout.
    pub backing_object: BackingObjectLayout,
    /// The layout's pending truncates, at most `PENDING_TRUNCATES_MAX`.
    pub truncates: Vec<PendingTruncate>,
}

/// The dirty data that was pinned for a flush when a write generation was sealed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealedDirtyRanges {
    /// Pinned dirty ranges in bytes of the file, coalesced.
    pub byte_ranges: Vec<ByteRange>,
    /// The end offset of the last byte that was written under the sealed write generation or an
    /// earlier one, and not truncated before the seal. 0 if there is no such byte.
    pub written_end_offset: u64,
}

/// A journal batch to write: first, if asked, one fdatasync of the device; then `bytes` at `offset`
/// with `RWF_DSYNC`; then `apply_durable_batch(id)`.
#[derive(Debug)]
pub struct JournalBatch {
    /// The id to pass to `apply_durable_batch` once the batch is written.
    pub id: JournalBatchId,
    /// Device offset, a multiple of 4096.
    pub device_byte_offset: u64,
    /// The encoded batch. Its address and its length are multiples of 4096.
    pub bytes: AlignedBuf,
    /// Whether the device must be synced before this batch is written, because its records refer to
    /// file data that may not be durable yet.
    pub needs_data_sync_first: bool,
    /// Whether the batch contains file data of small writes, which later moves to data blocks. A
    /// caller that keeps `bytes` until then doesn't have to read that data back.
    pub has_file_data: bool,
}

/// A range of live file data to copy from the journal to data blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JournalToDataAreaCopy {
    /// Device offset to read.
    pub source_byte_offset: u64,
    /// Device offset to write.
    pub target_byte_offset: u64,
    /// Number of bytes to copy, a multiple of 4096.
    pub bytes: u32,
}

/// The next step of the checkpoint. One step runs at a time; the caller reports each with
/// `checkpoint_done(token)`.
#[derive(Debug)]
pub enum CheckpointStep {
    /// No checkpoint is running.
    Idle,
    /// Waits until a journal batch is durable, a read is released, or the step in flight is done.
    Wait,
    /// Copy file data from the journal to data blocks unchanged, and make the copies durable. Don't
    /// verify the data: readers check the checksums, and a damaged block must not stop a
    /// checkpoint. Don't sync the copies together with a journal batch, or every write of that
    /// batch waits for them.
    Relocate {
        /// The token to pass to `checkpoint_done` when this step's I/O has completed.
        token: CheckpointIoId,
        /// The ranges to copy, at most 1 MiB in all.
        moves: Vec<JournalToDataAreaCopy>,
    },
    /// Write a part of the serialised index to the device, without a sync.
    Write {
        /// The token to pass to `checkpoint_done` when this step's I/O has completed.
        token: CheckpointIoId,
        /// The byte offset on the device.
        offset: u64,
        /// The checkpoint pages to write: aligned, and at most 1 MiB.
        bytes: AlignedBuf,
    },
    /// fdatasync the device.
    Sync {
        /// The token to pass to `checkpoint_done` when this step's I/O has completed.
        token: CheckpointIoId,
    },
    /// Write with `RWF_DSYNC` (a superblock; the four go one after another).
    WriteDurable {
        /// The token to pass to `checkpoint_done` when this step's I/O has completed.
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
    /// The part of `free_bytes` that still holds clean data of placement groups that moved to other
    /// nodes. That data is dropped when the space is needed.
    pub migrated_pg_cache_bytes: u64,
    /// Bytes of the blocks that are not in S3 yet, including blocks pinned for a flush. Each block
    /// counts once.
    pub dirty_bytes: u64,
    /// Bytes of cached data that S3 has too, and that can be evicted.
    pub clean_bytes: u64,
    /// Number of inodes that have data pinned for a flush.
    pub inodes_pinned_for_flush: u64,
    /// Bytes of live file data that are stored inside the journal.
    pub file_bytes_in_journal: u64,
    /// The size of the circular journal in bytes.
    pub journal_bytes: u64,
    /// Bytes of the journal that are in use.
    pub journal_used_bytes: u64,
    /// Number of inode entries in the index, one per inode and placement group. Includes entries
    /// without data.
    pub inode_entry_count: u64,
    /// Number of chunks in the index.
    pub chunk_count: u64,
    /// Number of extents in the index, over all chunks.
    pub extent_count: u64,
    /// Serialised size of the index: what a checkpoint takes.
    pub index_bytes: u64,
    /// The maximum of `index_bytes`: what fits into a checkpoint area.
    pub index_bytes_max: u64,
    /// Estimated bytes of RAM for the index and the block bitmap, within 15 % of the true value.
    pub memory_bytes: u64,
    /// Limit of `memory_bytes` ([`crate::Store::set_memory_limit`]).
    pub memory_bytes_max: u64,
    /// Number of journal batches written since the store was opened.
    pub journal_batches_written: u64,
    /// Number of journal records written since the store was opened.
    pub journal_records_written: u64,
    /// Checkpoints completed since open.
    pub checkpoints_completed: u64,
    /// Bytes of blocks that are freed, but can't be reused until running reads have ended.
    pub deferred_free_bytes: u64,
}

impl StoreStats {
    /// How much of the capacity for dirty data is used, in thousandths. This is the larger of two
    /// shares: that of the blocks, and that of the index (on the device and in RAM), which many
    /// small files fill first. Clean data doesn't count, because it is evicted when dirty data
    /// needs the space.
    pub fn dirty_permille(&self) -> u16 {
        let of = |part: u64, whole: u64| part.saturating_mul(1000) / whole.max(1);
        // Compare with half of the index space: writes leave the other half for extents that are
        // pinned for flushes.
        let index = of(self.index_bytes, self.index_bytes_max / 2)
            .max(of(self.memory_bytes, self.memory_bytes_max));
        // The index doesn't count dirty and clean entries separately: estimate by their bytes.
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
    /// Whether a caller waits for any of these records to become durable.
    pub has_durability_waiter: bool,
}

/// The blocks that bytes `[offset, offset + len)` of a chunk touch; `None` if empty or past its
/// end.
pub(crate) fn block_range(offset: u32, len: u32) -> Option<Range<u32>> {
    let end = offset.checked_add(len)?;
    if len == 0 || end > ebb_dataplane_protocol::CHUNK_BYTES {
        return None;
    }
    Some(offset / BLOCK_SIZE as u32..end.div_ceil(BLOCK_SIZE as u32))
}
