//! What `io.rs` remembers about unfinished work: where a reply goes, which task a completion
//! belongs to, and which task waits for a ticket. Tasks are named by ids only. So each part of the
//! core can queue work without importing the other parts.

use super::event::IncomingConnId;
use ebb_dataplane_protocol::{ChunkIndex, CoreRef, Header, InodeId, PgId};
use ebb_store::{BLOCK_SIZE, CheckpointIoId, JournalBatchId};
use std::ops::Range;

/// How long a request waits for a buffer or for another request before it is answered `Busy`.
pub(crate) const BLOCKED_REQUEST_TIMEOUT_MS: u64 = 1000;

/// The id of an assembly: a task that collects a range of blocks in one buffer (`assembly.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct BlockRangeReadId(pub(crate) u64);

/// The id of a request of the metadata leader (`control.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct ControlRequestId(pub(crate) u64);

/// The id of a cache fill: a task that fetches blocks and stores them as clean data (`fill.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct CacheFillTaskId(pub(crate) u64);

/// The id of an upload (`upload.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct UploadId(pub(crate) u64);

/// The id of a write (`write.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct WriteTaskId(pub(crate) u64);

/// A request that has no reply yet: what is needed to send the reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyTo {
    pub(crate) conn: IncomingConnId,
    pub(crate) header: Header,
}

/// The operation that a completion's token belongs to.
#[derive(Debug)]
pub(crate) enum PendingIo {
    /// A device read of blocks straight into the buffer that has the result of a read.
    ResultBufferRead(BlockRangeReadId, DeviceReadSegment),
    /// A device read of blocks into a temporary buffer, from which they are copied into the result.
    ScratchBufferRead(BlockRangeReadId, DeviceReadSegment),
    /// A read of an old block that a write covers only in part.
    EdgeRead(WriteTaskId, usize),
    /// One device write of a write.
    WriteData(WriteTaskId),
    /// One device write of blocks that were fetched into the cache.
    FillData(CacheFillTaskId),
    /// A GET from S3, for blocks that the cache lacks.
    Fetch(CacheFillTaskId),
    /// A request to a placement group's former primary, for blocks that the cache lacks.
    PeerRead(CacheFillTaskId, PgId),
    /// An upload to S3.
    Upload(UploadId),
    /// A step of the journal or of a checkpoint.
    Journal(JournalIoKind),
    /// A replication message from the primary to another member of a placement group.
    ReplicationCall(PgId, CoreRef, u64, ReplicationRequestKind),
    /// The device write of a mutation that another core sent.
    ReplicatedData(ReplyTo),
    /// A read of blocks that are copied to another core.
    BackfillRead(u64, usize),
    /// A read of blocks that the scrub checks.
    Scrub(ebb_store::ScrubReadPlan),
}

/// A task that waits for a ticket to become durable.
#[derive(Debug)]
pub(crate) enum DurabilityWaiter {
    Write(WriteTaskId),
    Control(ControlRequestId),
    Fill(CacheFillTaskId),
    /// An eviction: writes that wait for space try again.
    Space,
    /// A read that found damaged clean data. It begins again when that data is evicted.
    Repair(BlockRangeReadId),
    /// A write that covers a damaged clean block in part. It goes on when the file's clean data is
    /// evicted.
    RepairWrite(WriteTaskId),
    /// The reply to a mutation that the primary sent.
    ReplicationAck(ReplyTo),
    /// A read of data that not all members have yet.
    Read(u64),
}

/// Blocks that an assembly reads from the device at once.
#[derive(Clone, Debug)]
pub(crate) struct DeviceReadSegment {
    pub(crate) device_offset: u64,
    /// First block, relative to the assembly's range.
    pub(crate) first_block_in_result: u32,
    pub(crate) block_crcs: Vec<u32>,
    pub(crate) last_block_valid_bytes: u32,
    pub(crate) is_dirty: bool,
}

impl DeviceReadSegment {
    pub(crate) fn size_bytes(&self) -> usize {
        self.block_crcs.len() * BLOCK_SIZE
    }
    pub(crate) fn byte_range_in_result(&self) -> Range<usize> {
        let start = self.first_block_in_result as usize * BLOCK_SIZE;
        start..start + self.size_bytes()
    }
}

/// A completed part of the journal's or the checkpoint's work.
#[derive(Debug)]
pub(crate) enum JournalIoKind {
    /// The data named by the batch is durable.
    Synced,
    /// The batch is durable.
    Batch(JournalBatchId),
    /// A step of the checkpoint is done.
    Checkpoint(CheckpointIoId),
    /// The data of a move was read.
    RelocationReadDone(JournalRelocationRead),
    /// A merged write of moves is done.
    RelocationWriteDone,
    /// All moves of the step are durable.
    RelocationSynced(CheckpointIoId),
}

/// A move, and the position of its bytes in the buffer of its merged write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JournalRelocationRead {
    pub(crate) source_device_offset: u64,
    pub(crate) size_bytes: u32,
    pub(crate) relocation_write_index: usize,
    pub(crate) offset_in_write_buffer: usize,
}

/// The kind of a stream's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicationRequestKind {
    Begin,
    Op(u64),
    Copy,
    /// The end of a chunk's copy, and the number of the next mutation at that time.
    Chunk(InodeId, ChunkIndex, u64),
    /// The end of an inode's copy, and the number of the next mutation at that time.
    Scope(InodeId, u64),
    /// The end of the whole copy, and the number of the next mutation at that time.
    End(u64),
}
