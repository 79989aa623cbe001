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
        /// Number of the checkpoint.
        number: u64,
        /// Device offset of the page.
        offset: u64,
        /// The kind of damage.
        reason: String,
    },
    /// A journal batch is damaged, but later batches exist. So this is not a write torn by a crash:
    /// acknowledged data is lost.
    #[error(
        "the journal is damaged at batch {missing} (byte {offset}): batch {later} exists after it"
    )]
    Journal {
        /// Sequence number of the journal batch that cannot be read.
        missing: u64,
        /// The device offset at which the damaged journal batch should be.
        offset: u64,
        /// Sequence number of a later journal batch that can be read.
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
    /// Advice for the operator. No advice changes the data on the device.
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
        /// The name of the parameter.
        what: &'static str,
        /// The value that the parameter has.
        found: u64,
        /// The allowed values.
        rule: &'static str,
    },
}

/// What a refused mutation has to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MutationWaitReason {
    /// A write with the same session and sequence number, or to overlapping blocks, is in flight.
    /// Retry after `apply_durable_batch` returned any ticket, or after any write was aborted.
    Overlap,
    /// A control record of the inode is not durable yet: retry after the next `apply_durable_batch`.
    Control,
    /// The journal is full until a checkpoint completes: drive `checkpoint_step`.
    Journal,
    /// Too many records wait to be written to the journal. Retry after `take_batch`.
    Backlog,
}

/// Why a write or fill was refused. Its plan, if there was one, is dropped and its space is free.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// The write is empty, reaches past the chunk's end, or has other checksums or bytes than
    /// planned.
    #[error("malformed write: {0}")]
    Malformed(&'static str),
    /// The write's generation is below the inode's minimum, for example because that generation was
    /// sealed for a flush or truncated.
    #[error("generation is below the minimum generation {min_generation}")]
    StaleGeneration {
        /// The lowest generation that may write.
        min_generation: Generation,
    },
    /// The placement group is frozen.
    #[error("placement group {pg} is frozen in epoch {epoch}")]
    Frozen {
        /// The placement group.
        pg: PgId,
        /// The placement group's epoch in which it was frozen.
        epoch: PgEpoch,
    },
    /// The write with this session and sequence number is already applied and durable. Reply with
    /// success, and the given write generation (R19).
    #[error("already applied under generation {generation}")]
    Duplicate {
        /// The generation under which the write was applied.
        generation: Generation,
    },
    /// The write is a late duplicate: its session has already confirmed that it received the reply
    /// for this sequence number.
    #[error("the session already has the answer to this write")]
    Answered,
    /// The write has to wait for the given event.
    #[error("must wait: {0:?}")]
    Wait(MutationWaitReason),
    /// The device or the index has no space. If `evictable` > 0, call `evict` and retry when the
    /// eviction is durable. Otherwise only flushes can free space.
    #[error("no space for {needed} bytes ({evictable} can be evicted)")]
    NoSpace {
        /// Number of bytes that must be free.
        needed: u64,
        /// Clean bytes that can be evicted.
        evictable: u64,
    },
    /// The session has too many writes whose replies it has not confirmed. It must raise
    /// `lowest_unanswered_sequence` first.
    #[error("the session's window of unanswered writes is full")]
    WindowFull,
    /// The inode was dropped while the write was in flight.
    #[error("the inode was dropped")]
    Dropped,
    /// The data of a small write, which would be stored in the journal, does not match its
    /// checksum.
    #[error("block {block} of the payload does not match its checksum")]
    Corrupt {
        /// The number of the mismatching block within the chunk.
        block: u32,
    },
    /// No write with this id is planned and uncommitted.
    #[error("unknown write plan {0:?}")]
    UnknownWrite(WriteId),
    /// No cache fill with this id is planned and uncommitted.
    #[error("unknown fill plan {0:?}")]
    UnknownFill(CacheFillId),
    /// A device error happened earlier: nothing is written any more.
    #[error("the store stopped after a device error")]
    Failed,
}

/// Why a control mutation was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControlError {
    /// The mutation has to wait for the given event.
    #[error("must wait: {0:?}")]
    Wait(MutationWaitReason),
    /// A flush of a write generation was reported as done, but this store has dirty data of that
    /// generation which was never sealed.
    #[error("inode {inode}: generation {generation} is not sealed here")]
    NotSealed {
        /// The inode that was flushed.
        inode: InodeId,
        /// The write generation that was flushed.
        generation: Generation,
    },
    /// The inode has too many write generations sealed at once. A flush must finish or abort first.
    #[error("inode {inode} has too many sealed generations")]
    TooManySeals {
        /// The inode that was to be sealed.
        inode: InodeId,
    },
    /// The placement group can't be released, because it has dirty data, data pinned for a flush,
    /// or writes in flight.
    #[error("placement group {pg} still holds {dirty_bytes} dirty bytes and {pins} pins")]
    StillDirty {
        /// The placement group.
        pg: PgId,
        /// Number of dirty bytes that the placement group still has here.
        dirty_bytes: u64,
        /// Number of inodes with data pinned for a flush, or else the number of writes in flight.
        pins: u64,
    },
    /// A placement group's deduplication entries were requested while the group is not frozen, so
    /// they could still change.
    #[error("placement group {pg} is not frozen in epoch {epoch}")]
    NotFrozen {
        /// The placement group.
        pg: PgId,
        /// The epoch in which the placement group should have been frozen.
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

/// The caller misused a completion call: a bug of the caller.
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
