//! The plain data types of the store's API: operations, plans, pieces, tickets.

use crate::device::AlignedBuf;
use ebb_dataplane_protocol::{
    ByteRange, ChunkIndex, ContentId, Generation, InodeId, LayoutVersion, PendingTruncate, PgCount,
    PgId, Sequence, SessionId,
};
use std::ops::Range;

/// Payloads up to this size are stored inside the journal: one I/O instead of two and a flush.
pub const IN_JOURNAL_BYTES_MAX: u32 = 32 << 10;
/// Blocks of a chunk.
pub const CHUNK_BLOCKS: u32 =
    ebb_dataplane_protocol::CHUNK_BYTES / ebb_dataplane_protocol::BLOCK_BYTES;
/// Bytes of a block, as a length.
pub const BLOCK: usize = ebb_dataplane_protocol::BLOCK_BYTES as usize;
/// Applied sequences kept per session. Further unanswered writes of the session are refused.
pub const WINDOW_MAX: usize = 4096;
/// Window entries in one page of a hand-over, and in its record. A page fits into a batch of the
/// smallest journal.
pub const WINDOW_PAGE: usize = ebb_dataplane_protocol::control::WINDOW_PAGE;
/// Generations of one scope that may be sealed at once.
pub const SEALS_MAX: usize = 4;

/// An inode in one placement group. Minimum generations, layouts, seals and pins are kept per
/// scope, because groups move one by one, and a core may be primary of one group and backup of
/// another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Scope {
    /// The inode.
    pub inode: InodeId,
    /// The group.
    pub pg: PgId,
}

impl Scope {
    /// The scope of a chunk.
    pub fn of(inode: InodeId, chunk: ChunkIndex, pg_count: impl Into<PgCount>) -> Self {
        Self { inode, pg: PgId::of_chunk(inode, chunk, pg_count) }
    }
}

impl std::fmt::Display for Scope {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "inode {} in group {}", self.inode, self.pg)
    }
}

/// A mutation's number, in journal order. It takes effect, and may be acked, when
/// `batch_durable` returns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);
/// A write between `begin_write` and `commit_write` or `abort_write`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteId(pub u64);
/// A fill between `begin_fill` and `commit_fill` or `abort_fill`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FillId(pub u64);
/// A journal batch; also its sequence in the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BatchId(pub u64);
/// A checkpoint step in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CheckpointToken(pub u64);

/// What a session's deduplication window knows of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seen {
    /// The write was not applied here.
    New,
    /// The write was applied, under this generation.
    Applied(Generation),
    /// The session said that it has the answer to this write, or gave it up: no caller waits.
    Answered,
}

/// Which part of the file is in S3, according to the caller's layout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BaseLayout {
    /// Clean extents with any other content id are ignored.
    pub content: ContentId,
    /// `Backing::valid_bytes()`, 0 without a backing. At or past it, blocks that are not dirty are
    /// holes (I4). Below it, blocks that the store lacks are misses.
    pub valid_bytes: u64,
}

/// A write to one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteOp {
    /// The inode.
    pub inode: InodeId,
    /// The chunk.
    pub chunk: ChunkIndex,
    /// First byte in the chunk.
    pub offset: u32,
    /// Bytes, at least 1.
    pub len: u32,
    /// Generation of the writer's grant.
    pub generation: Generation,
    /// The writer's session.
    pub session: SessionId,
    /// Its sequence: (session, sequence) is applied once.
    pub sequence: Sequence,
    /// The session has the answers to all sequences below this one; the store may forget them.
    pub answered_below: Sequence,
    /// The object in S3 under the dirty data; partly written blocks take their other bytes from it.
    pub base: BaseLayout,
}

/// How to carry a write out. The caller
/// 1. lays the payload at byte `head` of an aligned buffer of `blocks * 4096` bytes,
/// 2. fills each edge from its source,
/// 3. computes one CRC-32C per block,
/// 4. if not `in_journal`: writes every `writes` entry and waits for all of them (no sync needed),
/// 5. calls `commit_write(id, crcs, buffer if in_journal)`, or `abort_write(id)` after its I/O
///    ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WritePlan {
    /// For commit or abort.
    pub id: WriteId,
    /// First block of the chunk that is written.
    pub first_block: u32,
    /// Blocks written.
    pub blocks: u32,
    /// Where the payload starts in the buffer (`offset % 4096`).
    pub head: usize,
    /// The buffer goes into the journal record; `writes` is empty.
    pub in_journal: bool,
    /// Device writes, in any order.
    pub writes: Vec<PlannedWrite>,
    /// At most two blocks that are written in part.
    pub edges: Vec<Edge>,
}

/// One device write of a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedWrite {
    /// Device offset, a multiple of 4096.
    pub offset: u64,
    /// Bytes of the plan's buffer, a multiple of 4096.
    pub range: Range<usize>,
}

/// A block of which the payload covers only a part. The rest comes from the old block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edge {
    /// Block of the chunk.
    pub block: u32,
    /// Where the block starts in the plan's buffer.
    pub at: usize,
    /// Byte ranges *of the block* to fill from the source (before and after the payload).
    pub fill: Vec<Range<usize>>,
    /// Where the old bytes are.
    pub source: EdgeSource,
}

/// Old bytes of an edge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EdgeSource {
    /// A hole: zeros.
    Zero,
    /// On the device. The block stays readable until the plan is committed or aborted. Check `crc`
    /// over the whole block as read, then treat bytes from `valid` on as zeros.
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

/// A fill's plan: like a [`WritePlan`], block-aligned, never in the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FillPlan {
    /// For commit or abort.
    pub id: FillId,
    /// First block of the chunk.
    pub first_block: u32,
    /// Blocks.
    pub blocks: u32,
    /// Device writes.
    pub writes: Vec<PlannedWrite>,
}

/// Clean data fetched from S3, to be cached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FillOp {
    /// The inode.
    pub inode: InodeId,
    /// The chunk.
    pub chunk: ChunkIndex,
    /// First block.
    pub first_block: u32,
    /// Blocks.
    pub blocks: u32,
    /// The content id of the object that the data came from.
    pub content: ContentId,
    /// Bytes of the last block that are in the object (1..=4096).
    pub tail_valid: u32,
}

/// How to read a range.
#[derive(Debug)]
pub struct ReadPlan {
    /// Pieces in order; they cover the range exactly.
    pub pieces: Vec<ReadPiece>,
    /// Keeps the device pieces from being reused until it is released; `None`: no device piece.
    pub guard: Option<ReadGuard>,
}

/// A part of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadPiece {
    /// Blocks of the chunk.
    pub blocks: Range<u32>,
    /// Where they are.
    pub source: PieceSource,
}

/// Where the blocks of a piece are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PieceSource {
    /// On the device, contiguous.
    Device {
        /// Device offset of the first block.
        offset: u64,
        /// CRC-32C of each block as stored; check before use (I10).
        crcs: Vec<u32>,
        /// Valid bytes of the *last* block; if below 4096, zero the rest after the check and
        /// compute that block's checksum anew.
        tail_valid: u32,
        /// Dirty data: S3 doesn't have it, so a damaged block can't be repaired from there.
        dirty: bool,
    },
    /// A known hole: zeros; each block's checksum is [`crate::zero_block_crc`].
    Zero,
    /// Must be fetched from S3 (bytes past the layout's `valid_bytes` are zeros).
    Miss,
}

/// Keeps the blocks of a read in progress from being reused. Return it to `release`.
#[derive(Debug, PartialEq, Eq)]
#[must_use = "return it to Store::release, or freed space is never reused"]
pub struct ReadGuard(pub(crate) u64);

/// A newer layout of an inode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayoutUpdate {
    /// The scope that the layout applies to.
    pub scope: Scope,
    /// Version of the layout.
    pub version: LayoutVersion,
    /// Content and valid bytes of the layout.
    pub base: BaseLayout,
    /// The layout's pending truncates, at most `PENDING_TRUNCATES_MAX`.
    pub truncates: Vec<PendingTruncate>,
}

/// The result of a seal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sealed {
    /// Pinned dirty ranges in bytes of the file, coalesced.
    pub extents: Vec<ByteRange>,
    /// One past the last byte that was written under generations ≤ g and not truncated before the
    /// seal. 0 if there is no such byte.
    pub high_water: u64,
}

/// A journal batch to write: first, if asked, one fdatasync of the device; then `bytes` at `offset`
/// with `RWF_DSYNC`; then `batch_durable(id)`.
#[derive(Debug)]
pub struct JournalBatch {
    /// For `batch_durable`.
    pub id: BatchId,
    /// Device offset, a multiple of 4096.
    pub offset: u64,
    /// A multiple of 4096 bytes, aligned to 4096.
    pub bytes: AlignedBuf,
    /// Data writes named by these records must be made durable first.
    pub sync_data_first: bool,
    /// The batch has in-journal data, which later moves to data blocks. A caller that keeps `bytes`
    /// until then doesn't have to read them back.
    pub in_journal: bool,
}

/// One move of live in-journal data from the journal to a data block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RelocationMove {
    /// Device offset to read.
    pub from: u64,
    /// Device offset to write.
    pub to: u64,
    /// Bytes, a multiple of 4096.
    pub bytes: u32,
}

/// The next step of the checkpoint. One step runs at a time; the caller reports each with
/// `checkpoint_done(token)`.
#[derive(Debug)]
pub enum CheckpointStep {
    /// No checkpoint is running.
    Idle,
    /// Waits until a batch is durable, a read is released, or the step in flight is done.
    Wait,
    /// Copy the bytes of each move unchanged, and make the copies durable. Don't verify them:
    /// readers check the checksums, and a damaged block must not stop a checkpoint. Don't sync them
    /// together with a batch, or every write of the batch waits for the copies.
    Relocate {
        /// For `checkpoint_done`.
        token: CheckpointToken,
        /// Moves, at most 1 MiB in all.
        moves: Vec<RelocationMove>,
    },
    /// Write without sync.
    Write {
        /// For `checkpoint_done`.
        token: CheckpointToken,
        /// Device offset.
        offset: u64,
        /// Aligned bytes, at most 1 MiB.
        bytes: AlignedBuf,
    },
    /// fdatasync the device.
    Sync {
        /// For `checkpoint_done`.
        token: CheckpointToken,
    },
    /// Write with `RWF_DSYNC` (a superblock; the four go one after another).
    WriteDurable {
        /// For `checkpoint_done`.
        token: CheckpointToken,
        /// Device offset.
        offset: u64,
        /// One block.
        bytes: AlignedBuf,
    },
}

/// How full the store is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// Bytes of the data area.
    pub capacity_bytes: u64,
    /// Bytes that a write could take now without an eviction.
    pub free_bytes: u64,
    /// The part of `free_bytes` that the handover cache uses.
    pub handover_bytes: u64,
    /// Dirty bytes, counted once per block that only this node holds (pins included).
    pub dirty_bytes: u64,
    /// Clean bytes.
    pub clean_bytes: u64,
    /// Inodes with pins.
    pub pinned_inodes: u64,
    /// Live bytes inside the journal.
    pub in_journal_bytes: u64,
    /// Bytes of the journal ring.
    pub journal_bytes: u64,
    /// Bytes of it that are in use.
    pub journal_used_bytes: u64,
    /// Known inodes, including those that have only a minimum generation left.
    pub inodes: u64,
    /// Chunks known.
    pub chunks: u64,
    /// Extents of all chunks.
    pub extents: u64,
    /// Serialised size of the index: what a checkpoint takes.
    pub index_bytes: u64,
    /// Limit of `index_bytes`.
    pub index_bytes_max: u64,
    /// RAM of index, bitmap and windows, within 15 % of what an allocator gives.
    pub memory_bytes: u64,
    /// Limit of `memory_bytes` ([`crate::Store::set_memory_limit`]).
    pub memory_bytes_max: u64,
    /// Batches written since open.
    pub batches: u64,
    /// Records in these batches.
    pub records: u64,
    /// Checkpoints completed since open.
    pub checkpoints: u64,
    /// Freed bytes that wait for readers.
    pub waiting_bytes: u64,
}

impl StoreStats {
    /// How much of the capacity for dirty data is used, in thousandths. This is the larger of two
    /// shares: that of the blocks, and that of the index (on the device and in RAM), which many
    /// small files fill first. Clean data doesn't count, because it is evicted when dirty data
    /// needs the space.
    pub fn dirty_permille(&self) -> u16 {
        let of = |part: u64, whole: u64| part.saturating_mul(1000) / whole.max(1);
        // Writes leave the other half of the index to pins.
        let index = of(self.index_bytes, self.index_bytes_max / 2)
            .max(of(self.memory_bytes, self.memory_bytes_max));
        // The index doesn't count dirty and clean entries separately: estimate by their bytes.
        let held = (self.dirty_bytes + self.clean_bytes).max(1);
        let index = (u128::from(index) * u128::from(self.dirty_bytes) / u128::from(held)) as u64;
        of(self.dirty_bytes, self.capacity_bytes).max(index).min(1000) as u16
    }
}

/// Records that wait for a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pending {
    /// How many.
    pub records: usize,
    /// A caller waits for one of them.
    pub urgent: bool,
}

/// The blocks that bytes `[offset, offset + len)` of a chunk touch; `None` if empty or past its
/// end.
pub(crate) fn block_range(offset: u32, len: u32) -> Option<Range<u32>> {
    let end = offset.checked_add(len)?;
    if len == 0 || end > ebb_dataplane_protocol::CHUNK_BYTES {
        return None;
    }
    Some(offset / BLOCK as u32..end.div_ceil(BLOCK as u32))
}
