//! Errors: one enum per kind of operation, with the data that a caller needs to react.

use crate::types::{CacheFillId, CheckpointIoId, JournalBatchId, WriteId};
use ebb_dataplane_protocol::{ClusterId, Generation, InodeId, PgEpoch, PgId};

/// Why a device can't be opened. Nothing was written to it, unless the error says so.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// No superblock: the device was never formatted, or a format did not finish.
    #[error(
        "not a device file: no superblock found (something else, or a format that did not finish)"
    )]
    NotFormatted,
    /// The store belongs to another cluster.
    #[error("the store belongs to cluster {found}, not to {expected}")]
    OtherCluster {
        /// The cluster id in the superblock.
        found: ClusterId,
        /// The caller's cluster.
        expected: ClusterId,
    },
    /// The store was written with another version of the on-disk format.
    #[error("the store has format version {found}, this program reads version {expected}")]
    OtherVersion {
        /// The format version in the superblock.
        found: u32,
        /// The format version that this program reads: [`crate::geometry::FORMAT_VERSION`].
        expected: u32,
    },
    /// The superblock has feature bits that this program does not know.
    #[error("the store uses features that this program does not know (bits {bits:#x})")]
    UnknownFeatures {
        /// The feature bits in the superblock.
        bits: u64,
    },
    /// The device is shorter than when it was formatted.
    #[error("the device has {found} bytes, the store was made on {expected}: it was cut short")]
    Shorter {
        /// The device's size now, in bytes.
        found: u64,
        /// The device's size when it was formatted, in bytes.
        expected: u64,
    },
    /// Fewer than two identical valid superblocks.
    #[error("the superblocks are damaged: {valid} of 4 readable, no two agree")]
    Superblocks {
        /// Number of superblock copies that are valid.
        valid: usize,
    },
    /// A page of the live checkpoint is damaged.
    #[error("checkpoint {number} is damaged at byte {offset}: {reason}")]
    Checkpoint {
        /// The sequence number that identifies the damaged checkpoint.
        number: u64,
        /// Device offset of the checkpoint's damaged page, in bytes.
        offset: u64,
        /// The kind of damage.
        reason: String,
    },
    /// A journal batch can't be read, but the journal has the valid header of a later batch, or of
    /// this batch on the wrong page. So this is not a write torn by a crash: acknowledged data is
    /// lost.
    #[error(
        "the journal is damaged at batch {missing} (byte {offset}): batch {later} exists after it"
    )]
    Journal {
        /// Sequence number of the journal batch that cannot be read.
        missing: u64,
        /// The device offset at which the damaged journal batch should be.
        offset: u64,
        /// Sequence number in the valid batch header that revealed the damage; the rest of that
        /// batch is not checked. It is higher than `missing`, or equal to it if the header was
        /// found on the wrong page.
        later: u64,
    },
    /// The checksum is valid, but the contents are impossible: a bug or a forgery.
    #[error("inconsistent store: {0}")]
    Inconsistent(String),
    /// The device failed.
    #[error("device error while {doing}: {source}")]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The operating system's error.
        #[source]
        source: std::io::Error,
    },
}

impl OpenError {
    /// Returns a text that tells the operator what to do about this error. None of the suggested
    /// steps overwrites the data on the device.
    pub fn advice(&self) -> &'static str {
        match self {
            Self::NotFormatted => "correct the path, or move the file away to start empty",
            Self::OtherCluster { .. } => {
                "was a directory copied, or a cluster made anew? Start it with its own cluster's \
                 configuration and key, or move it away to start empty"
            }
            Self::OtherVersion { .. } | Self::UnknownFeatures { .. } => {
                "start the version of ebb that wrote it, empty the node (`ebb scale`), then start this \
                 version without the old file"
            }
            Self::Shorter { .. } => {
                "bring it back to its length (a copy that stopped early? a partition made smaller?), or \
                 restore it; moving it away to start empty gives up what was dirty on it"
            }
            Self::Superblocks { .. }
            | Self::Checkpoint { .. }
            | Self::Journal { .. }
            | Self::Inconsistent(_) => {
                "restore it, or move it away to start empty: its dirty data is then lost for good"
            }
            Self::Io { .. } => {
                "look at the kernel's log (`dmesg`) and the device's health; try again on a device that reads"
            }
        }
    }
}

/// Why a device can't be formatted with this geometry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GeometryError {
    /// The device is too small for a store.
    #[error("a store needs at least {least} bytes, the device has {found}")]
    TooSmall {
        /// The minimum size of the device, in bytes.
        least: u64,
        /// The actual size of the device, in bytes.
        found: u64,
    },
    /// A parameter of the geometry is not aligned, too small or too large.
    #[error("{what} is {found}, must be {rule}")]
    Bad {
        /// The name of the invalid parameter of the device geometry, such as the journal's size.
        what: &'static str,
        /// The invalid value of the geometry parameter.
        found: u64,
        /// The allowed values.
        rule: &'static str,
    },
}

/// Why the store can't accept a write or a control operation right now. Each variant says after
/// which event the caller should retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MutationWaitReason {
    /// Another write is in flight to overlapping blocks, or with the same session and request
    /// sequence number. Retry after a journal record has become durable (`apply_durable_batch`), or
    /// after any write was aborted.
    Overlap,
    /// An earlier control operation on the inode, such as a truncate or the start of a flush, is
    /// not durable in the journal yet. Retry after the next `apply_durable_batch`.
    Control,
    /// The journal is full until a checkpoint completes. Do the checkpoint's I/O, which
    /// `next_checkpoint_step` returns, and then retry.
    Journal,
    /// Too many records wait to be written to the journal. Retry after `take_journal_batch` has
    /// returned a batch.
    Backlog,
}

/// Why the store refused a client's write, or blocks fetched for the cache. If the operation had
/// already begun, the store has forgotten it and freed the space allocated for it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// The write is empty, or reaches past the chunk's end. Or the number of its checksums or bytes
    /// doesn't match the size that was given when the write began.
    #[error("malformed write: {0}")]
    Malformed(&'static str),
    /// The write comes too late. Each write carries a write generation, a per-file counter from its
    /// access grant, and the inode no longer accepts that value. For example, a flush to S3 or a
    /// truncate has ended that generation.
    #[error("generation is below the minimum generation {min_generation}")]
    StaleGeneration {
        /// The lowest write generation that the inode still accepts. The refused write carried a
        /// lower value of this per-file counter.
        min_generation: Generation,
    },
    /// The placement group refuses writes, because it is migrating to other nodes or changing its
    /// primary.
    #[error("placement group {pg} is frozen in epoch {epoch}")]
    Frozen {
        /// The placement group that refuses writes.
        pg: PgId,
        /// The placement group's epoch at the time when the group began to refuse writes.
        epoch: PgEpoch,
    },
    /// The write is a retry: a write with this session and request sequence number is already
    /// applied and durable. The caller should reply with success, and report `generation`. That
    /// tells the client which flush to S3 includes the write (R19).
    #[error("already applied under generation {generation}")]
    Duplicate {
        /// The refused write is a retry, and this is the write generation of its first attempt: the
        /// number of the flush to S3 that includes the write.
        generation: Generation,
    },
    /// The write is a late duplicate: its session has already confirmed that it received the reply
    /// for this sequence number.
    #[error("the session already has the answer to this write")]
    Answered,
    /// The write has to wait for the given event.
    #[error("must wait: {0:?}")]
    Wait(MutationWaitReason),
    /// The device or the index has no space. If `evictable` > 0, call `evict_clean_bytes` and retry
    /// when the eviction is durable. Otherwise only flushes to S3 can free space.
    #[error("no space for {needed} bytes ({evictable} can be evicted)")]
    NoSpace {
        /// Number of bytes that must be free for the refused operation to succeed.
        needed: u64,
        /// Clean bytes that can be evicted.
        evictable: u64,
    },
    /// The session's deduplication window is full. The store remembers each write until the client
    /// confirms that it has the reply. The client must confirm replies first, by sending a higher
    /// `lowest_unanswered_sequence`.
    #[error("the session's window of unanswered writes is full")]
    WindowFull,
    /// The file was deleted, and its data dropped from the store, while the write or cache fill was
    /// in flight. A cache fill also fails like this if its placement group was removed meanwhile.
    #[error("the inode was dropped")]
    Dropped,
    /// The data of a small write, which would be stored in the journal, does not match its
    /// checksum.
    #[error("block {block} of the payload does not match its checksum")]
    Corrupt {
        /// The number of the mismatching block within the chunk.
        block: u32,
    },
    /// No write in flight has this id: the write was never begun, or was already committed or
    /// aborted.
    #[error("unknown write plan {0:?}")]
    UnknownWrite(WriteId),
    /// No cache fill (the caching of fetched blocks) in flight has this id: the fill was never
    /// begun, or was already committed or aborted.
    #[error("unknown fill plan {0:?}")]
    UnknownFill(CacheFillId),
    /// A device error happened earlier: nothing is written any more.
    #[error("the store stopped after a device error")]
    Failed,
}

/// Why the store refused a control operation, such as a step of a flush, a truncate, an eviction or
/// the migration of a placement group.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControlOperationError {
    /// The mutation has to wait for the given event.
    #[error("must wait: {0:?}")]
    Wait(MutationWaitReason),
    /// A flush to S3 was reported as done, but this store never took part in it
    /// (`seal_write_generation`). The store has dirty data that belongs to that flush, and that
    /// data can't be in the uploaded object.
    #[error("inode {inode}: generation {generation} is not sealed here")]
    NotSealed {
        /// The inode that was flushed.
        inode: InodeId,
        /// The write generation (flush number) whose flush was reported as done.
        generation: Generation,
    },
    /// The inode has too many unfinished flushes to S3. One of them must finish or abort before
    /// another can begin.
    #[error("inode {inode} has too many sealed generations")]
    TooManySeals {
        /// The inode for which another flush could not begin.
        inode: InodeId,
    },
    /// The store can't drop the migrated placement group, because the group still has dirty data,
    /// data kept for a running flush, or writes in flight.
    #[error("placement group {pg} still holds {dirty_bytes} dirty bytes and {pins} pins")]
    StillDirty {
        /// The placement group that could not be dropped.
        pg: PgId,
        /// Number of dirty bytes that the placement group still has here.
        dirty_bytes: u64,
        /// What else prevents the drop, as one of two counts:
        /// - normally, the number of the placement group's inodes that have a running flush to S3;
        /// - if writes in flight to the group caused the error, the number of those writes.
        pins: u64,
    },
    /// A placement group's deduplication entries were requested, but the group is not durably
    /// frozen in the request's epoch. So the entries could still change.
    #[error("placement group {pg} is not frozen in epoch {epoch}")]
    NotFrozen {
        /// The placement group whose deduplication entries were requested.
        pg: PgId,
        /// The epoch that the request named. The request is allowed only once `freeze_pg_writes`
        /// with this epoch is durable.
        epoch: PgEpoch,
    },
    /// The index has no room for the deduplication entries of a placement group that moves here.
    #[error("no room in the index")]
    NoCapacity,
    /// The request is invalid: for example, its placement group doesn't exist, or its file layout
    /// has too many pending truncates.
    #[error("malformed request: {0}")]
    Malformed(&'static str),
    /// A device error happened earlier.
    #[error("the store stopped after a device error")]
    Failed,
}

/// The caller reported the completion of a device I/O that the store has not issued, or that has
/// already completed. This is a bug in the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnexpectedCompletionError {
    /// The journal batch that was reported as complete is not the one in flight.
    #[error("{0:?} is not the batch in flight")]
    Batch(JournalBatchId),
    /// The checkpoint step that was reported as complete is not the one in flight.
    #[error("{0:?} is not the checkpoint step in flight")]
    Checkpoint(CheckpointIoId),
}

/// Why formatting failed.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// The sizes of the store's areas are invalid, or don't fit on the device.
    #[error(transparent)]
    Geometry(#[from] GeometryError),
    /// The device failed.
    #[error("device error while formatting")]
    Io(#[from] std::io::Error),
}
