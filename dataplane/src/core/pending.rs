//! What `io.rs` remembers about unfinished work: where a reply goes, which task a completion
//! belongs to, and which task waits for a ticket. Tasks are named by ids only. So each part of the
//! core can queue work without importing the other parts.

use super::event::ConnRef;
use ebb_dataplane_protocol::{ChunkIndex, CoreRef, Header, InodeId, PgId};
use ebb_store::{BLOCK, BatchId, CheckpointToken};
use std::ops::Range;

/// How long a request waits for a buffer or for another request before it is answered `Busy`.
pub(crate) const WAIT_TIMEOUT_MS: u64 = 1000;

/// The id of an assembly: a task that collects a range of blocks in one buffer (`assembly.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct AssemblyId(pub(crate) u64);

/// The id of a request of the metadata leader (`control.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct ControlId(pub(crate) u64);

/// The id of a cache fill: a task that fetches blocks and stores them as clean data (`fill.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct FillTaskId(pub(crate) u64);

/// The id of an upload (`upload.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct UploadId(pub(crate) u64);

/// The id of a write (`write.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct WriteKey(pub(crate) u64);

/// A request that has no reply yet: what is needed to send the reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyTo {
    pub(crate) conn: ConnRef,
    pub(crate) header: Header,
}

/// The operation that a completion's token belongs to.
#[derive(Debug)]
pub(crate) enum Pending {
    /// A device read of blocks straight into the buffer that has the result of a read.
    TargetBufferRead(AssemblyId, DevicePiece),
    /// A device read of blocks into a temporary buffer, from which they are copied into the result.
    TemporaryBufferRead(AssemblyId, DevicePiece),
    /// A read of an old block that a write covers only in part.
    EdgeRead(WriteKey, usize),
    /// One device write of a write.
    WriteData(WriteKey),
    /// One device write of blocks that were fetched into the cache.
    FillData(FillTaskId),
    /// A GET from S3, for blocks that the cache lacks.
    Fetch(FillTaskId),
    /// A request to a placement group's former primary, for blocks that the cache lacks.
    PeerRead(FillTaskId, PgId),
    /// An upload to S3.
    Upload(UploadId),
    /// A step of the journal or of a checkpoint.
    Journal(JournalStep),
    /// A replication message from the primary to another member of a placement group.
    ReplicationCall(PgId, CoreRef, u64, RequestKind),
    /// The device write of a mutation that another core sent.
    ShippedData(ReplyTo),
    /// A read of blocks that are copied to another core.
    CopyRead(u64, usize),
    /// A read of blocks that the scrub checks.
    Scrub(ebb_store::ScrubPiece),
}

/// A task that waits for a ticket to become durable.
#[derive(Debug)]
pub(crate) enum Waiter {
    Write(WriteKey),
    Control(ControlId),
    Fill(FillTaskId),
    /// An eviction: writes that wait for space try again.
    Space,
    /// A read that found damaged clean data. It begins again when that data is evicted.
    Repair(AssemblyId),
    /// A write that covers a damaged clean block in part. It goes on when the file's clean data is
    /// evicted.
    RepairWrite(WriteKey),
    /// The reply to a mutation that the primary sent.
    Shipped(ReplyTo),
    /// A read of data that not all members have yet.
    Read(u64),
}

/// Blocks that an assembly reads from the device at once.
#[derive(Clone, Debug)]
pub(crate) struct DevicePiece {
    pub(crate) offset: u64,
    /// First block, relative to the assembly's range.
    pub(crate) first_block: u32,
    pub(crate) crcs: Vec<u32>,
    pub(crate) last_block_valid_bytes: u32,
    pub(crate) is_dirty: bool,
}

impl DevicePiece {
    pub(crate) fn bytes(&self) -> usize {
        self.crcs.len() * BLOCK
    }
    pub(crate) fn range(&self) -> Range<usize> {
        let start = self.first_block as usize * BLOCK;
        start..start + self.bytes()
    }
}

/// A completed part of the journal's or the checkpoint's work.
#[derive(Debug)]
pub(crate) enum JournalStep {
    /// The data named by the batch is durable.
    Synced,
    /// The batch is durable.
    Batch(BatchId),
    /// A step of the checkpoint is done.
    Checkpoint(CheckpointToken),
    /// The data of a move was read.
    MoveRead(RelocationRead),
    /// A merged write of moves is done.
    MergedWriteDone,
    /// All moves of the step are durable.
    MovesSynced(CheckpointToken),
}

/// A move, and the position of its bytes in the buffer of its merged write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RelocationRead {
    pub(crate) from: u64,
    pub(crate) bytes: u32,
    pub(crate) merged_write_index: usize,
    pub(crate) buffer_offset: usize,
}

/// The kind of a stream's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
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
