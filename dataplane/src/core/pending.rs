//! The types with which `io.rs` tracks unfinished work: where a reply goes, which task an I/O
//! completion belongs to, and which task waits for a journal record to become durable. Tasks are
//! named by ids only. So each module of the core can queue work without importing the other
//! modules.

use super::event::IncomingConnId;
use ebb_dataplane_protocol::{ChunkIndex, CoreRef, Header, InodeId, PgId};
use ebb_store::{BLOCK_SIZE, CheckpointIoId, JournalBatchId};
use std::ops::Range;

/// How long a blocked request may wait before it is refused, usually with `Busy`, in ms. A request
/// may be blocked on a free buffer, on an earlier write to the same chunk, or on a newer cluster
/// map.
pub(crate) const BLOCKED_REQUEST_TIMEOUT_MS: u64 = 1000;

/// The id of a block range read: a task that collects a range of blocks in one buffer
/// (`assembly.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct BlockRangeReadId(pub(crate) u64);

/// The id of a control request in progress on this core (`control.rs`). Most control requests are
/// commands that the metadata leader sends to the data node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct ControlRequestId(pub(crate) u64);

/// The id of a cache fill: a task that fetches blocks and stores them as clean data (`fill.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct CacheFillTaskId(pub(crate) u64);

/// The id of one upload of file data to S3: a PUT, or one part of a multipart upload (`upload.rs`).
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

/// Says what an I/O command in flight was issued for. When the command completes, the core looks up
/// this value by the command's id, and resumes the task that it names.
#[derive(Debug)]
pub(crate) enum PendingIo {
    /// A device read that fetches one segment of a requested block range, directly into the buffer
    /// for the whole range. With `is_scratch`, it fetches the segment into a scratch buffer, from
    /// which the segment is copied later.
    SegmentRead { id: BlockRangeReadId, piece: DeviceReadSegment, is_scratch: bool },
    /// A device read of a block's current content, for a client's write that overwrites only a part
    /// of that block. The `usize` selects which of the write's partly written blocks this is.
    EdgeRead(WriteTaskId, usize),
    /// A device write that stores data of a client's write request. One request may need several
    /// device writes.
    WriteData(WriteTaskId),
    /// One device write of blocks that were fetched into the cache.
    FillData(CacheFillTaskId),
    /// A GET from S3, for blocks that the cache lacks.
    Fetch(CacheFillTaskId),
    /// A request to another core, for blocks that the cache lacks.
    PeerRead { fill_id: CacheFillTaskId, source: CoreRef, sent_at_ms: u64 },
    /// An upload to S3.
    Upload(UploadId),
    /// A device read, write or sync for the store's journal or for a checkpoint.
    Journal(JournalIoKind),
    /// A replication request from this primary to a backup. The fields are the placement group, the
    /// backup, the id of the replication stream, and the kind of request.
    ReplicationCall(PgId, CoreRef, u64, ReplicationRequestKind),
    /// The device write of a mutation that another core sent.
    ReplicatedData(ReplyTo),
    /// A device read of unflushed blocks that this primary copies to a backup (backfill). The
    /// fields are the id of the replication stream, and the number of this read within the chunk
    /// being copied.
    BackfillRead(u64, usize),
    /// A read of blocks that the scrub checks.
    Scrub(ebb_store::ScrubReadPlan),
}

/// A task that waits until a journal record is durable, or until the backups have a replicated
/// mutation.
#[derive(Debug)]
pub(crate) enum DurabilityWaiter {
    Write(WriteTaskId),
    Control(ControlRequestId),
    Fill(CacheFillTaskId),
    /// An eviction of clean data, whose space is free only once its journal record is durable.
    /// Writes that lacked space are then retried.
    Space,
    /// A block range read that found damaged clean data, and had that data evicted. Once the
    /// eviction is durable, the read starts again and fetches the data from S3.
    Repair(BlockRangeReadId),
    /// A partial-block write that waits for a repair. The cached block that it had to merge with
    /// was damaged, so the file's clean data is being evicted. Once the eviction is durable, the
    /// write starts again and fetches the block from S3.
    RepairWrite(WriteTaskId),
    /// On a backup: a mutation from the primary that is not acknowledged yet. The ack is sent once
    /// the mutation's journal record is durable.
    ReplicationAck(ReplyTo),
    /// A client's read whose reply is held back until the backups have the writes that it returns.
    /// The `u64` is the read's key in `reads_awaiting_replication_by_id`.
    Read(u64),
}

/// A part of a requested block range. Its blocks are adjacent on the device, so one device read
/// gets them all.
#[derive(Clone, Debug)]
pub(crate) struct DeviceReadSegment {
    pub(crate) device_offset: u64,
    /// The index of this segment's first block, counted from the start of the requested block
    /// range.
    pub(crate) first_block_index_in_result: u32,
    pub(crate) block_crcs: Vec<u32>,
    pub(crate) last_block_valid_bytes: u32,
    pub(crate) is_dirty: bool,
}

impl DeviceReadSegment {
    pub(crate) fn size_bytes(&self) -> usize {
        self.block_crcs.len() * BLOCK_SIZE
    }
    pub(crate) fn byte_range_in_result(&self) -> Range<usize> {
        let start = self.first_block_index_in_result as usize * BLOCK_SIZE;
        start..start + self.size_bytes()
    }
}

/// Says which device operation of the journal or of a checkpoint an I/O command performs. Each
/// variant describes what is true once the command has completed.
#[derive(Debug)]
pub(crate) enum JournalIoKind {
    /// An fdatasync has made durable the data blocks that the next journal batch refers to. So that
    /// batch can now be written.
    Synced,
    /// The write of the journal batch with this id has completed, so the batch's records are
    /// durable.
    Batch(JournalBatchId),
    /// The step that the store requested under this id, for its running checkpoint, has completed:
    /// a device write, a sync, or the sync after a copy of file data from the journal.
    Checkpoint(CheckpointIoId),
    /// A range of file data was read from the journal, in order to be copied to data blocks.
    RelocationReadDone(DataRelocationRead),
    /// File data from the journal was written to a contiguous run of data blocks.
    RelocationWriteDone,
}

/// A range of file data to read from the journal, in order to copy it to data blocks. Several
/// ranges share one device write: `target_write_index` names that write, and
/// `offset_in_write_buffer` is this range's position in it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DataRelocationRead {
    pub(crate) source_device_offset: u64,
    pub(crate) size_bytes: u32,
    pub(crate) target_write_index: usize,
    pub(crate) offset_in_write_buffer: usize,
}

/// The kind of a request that a primary sends to a backup in their replication stream. It tells the
/// primary what the backup's ack confirms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicationRequestKind {
    Begin,
    Op(u64),
    Copy,
    /// The request that completes the backfill of one chunk. Its ack confirms that the backup has
    /// all changes to the chunk with a sequence number below the `u64`. Those are the changes made
    /// before this request was queued.
    Chunk(InodeId, ChunkIndex, u64),
    /// The request that completes the backfill of one inode. Its ack confirms that the backup has
    /// all changes to the inode with a sequence number below the `u64`. Those are the changes made
    /// before this request was queued.
    Scope(InodeId, u64),
    /// The request that completes the backfill of the whole placement group. Its ack confirms that
    /// the backup has all changes with a sequence number below the `u64`. Those are the changes
    /// made before this request was queued.
    End(u64),
}
