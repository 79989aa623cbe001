//! Errors: one enum per kind of operation, with the data that a caller needs to react.

use crate::types::{BatchId, CheckpointToken, FillId, WriteId};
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
        /// In the superblock.
        found: ClusterId,
        /// The caller's cluster.
        expected: ClusterId,
    },
    /// Another version of the format.
    #[error("the store has format version {found}, this program reads version {expected}")]
    OtherVersion {
        /// In the superblock.
        found: u32,
        /// [`crate::geometry::FORMAT_VERSION`].
        expected: u32,
    },
    /// A feature that this program does not know.
    #[error("the store uses features that this program does not know (bits {bits:#x})")]
    UnknownFeatures {
        /// In the superblock.
        bits: u64,
    },
    /// The device is shorter than when it was formatted.
    #[error("the device has {found} bytes, the store was made on {expected}: it was cut short")]
    Shorter {
        /// Bytes now.
        found: u64,
        /// Bytes at format time.
        expected: u64,
    },
    /// Fewer than two identical valid superblocks.
    #[error("the superblocks are damaged: {valid} of 4 readable, no two agree")]
    Superblocks {
        /// Readable ones.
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
    /// A batch is damaged, but later ones exist: not a torn tail, acknowledged data is lost.
    #[error(
        "the journal is damaged at batch {missing} (byte {offset}): batch {later} exists after it"
    )]
    Journal {
        /// Sequence of the batch that cannot be read.
        missing: u64,
        /// Where the damaged batch should be.
        offset: u64,
        /// Sequence of a later batch that can be read.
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
        /// The cause.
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
    /// Too small.
    #[error("a store needs at least {least} bytes, the device has {found}")]
    TooSmall {
        /// Bytes needed.
        least: u64,
        /// Bytes given.
        found: u64,
    },
    /// A part is not aligned, too small or too large.
    #[error("{what} is {found}, must be {rule}")]
    Bad {
        /// The part.
        what: &'static str,
        /// Its value.
        found: u64,
        /// The allowed values.
        rule: &'static str,
    },
}

/// What a refused mutation has to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitFor {
    /// The same (session, sequence), or an overlapping write, is in flight. Retry after
    /// `batch_durable` returned any ticket or any plan was aborted.
    Overlap,
    /// A control record of the inode is not durable yet: retry after the next `batch_durable`.
    Control,
    /// The journal is full until a checkpoint completes: drive `checkpoint_step`.
    Journal,
    /// Too many records wait for a batch: take a batch.
    Backlog,
}

/// Why a write or fill was refused. Its plan, if there was one, is dropped and its space is free.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// Empty, or past the chunk's end, or more checksums or bytes than planned.
    #[error("malformed write: {0}")]
    Malformed(&'static str),
    /// The generation is sealed or truncated.
    #[error("generation is below the minimum generation {min_generation}")]
    StaleGeneration {
        /// The lowest generation that may write.
        min_generation: Generation,
    },
    /// The placement group is frozen.
    #[error("placement group {pg} is frozen in epoch {epoch}")]
    Frozen {
        /// The group.
        pg: PgId,
        /// Epoch of the freeze.
        epoch: PgEpoch,
    },
    /// This (session, sequence) is applied and durable. Reply that it is done, under the given
    /// generation (R19).
    #[error("already applied under generation {generation}")]
    Duplicate {
        /// The generation under which the write was applied.
        generation: Generation,
    },
    /// The session said that it has the answer to this sequence: the write is refused.
    #[error("the session already has the answer to this write")]
    Answered,
    /// The write has to wait for the given event.
    #[error("must wait: {0:?}")]
    Wait(WaitFor),
    /// No space. If `evictable` > 0, call `evict` and retry when its ticket is durable. Else wait
    /// for flushes.
    #[error("no space for {needed} bytes ({evictable} can be evicted)")]
    NoSpace {
        /// Bytes needed.
        needed: u64,
        /// Clean bytes that can be evicted.
        evictable: u64,
    },
    /// The session has too many unanswered sequences: it must raise `answered_below`.
    #[error("the session's window of unanswered writes is full")]
    WindowFull,
    /// The inode was dropped while the write was in flight.
    #[error("the inode was dropped")]
    Dropped,
    /// In-journal bytes do not match their checksum.
    #[error("block {block} of the payload does not match its checksum")]
    Corrupt {
        /// Block of the chunk.
        block: u32,
    },
    /// No such plan.
    #[error("unknown write plan {0:?}")]
    UnknownWrite(WriteId),
    /// No such plan.
    #[error("unknown fill plan {0:?}")]
    UnknownFill(FillId),
    /// A device error happened earlier: nothing is written any more.
    #[error("the store stopped after a device error")]
    Failed,
}

/// Why a control mutation was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControlError {
    /// The mutation has to wait for the given event.
    #[error("must wait: {0:?}")]
    Wait(WaitFor),
    /// A FlushDone for a generation that has dirty data here but was not sealed here.
    #[error("inode {inode}: generation {generation} is not sealed here")]
    NotSealed {
        /// The inode.
        inode: InodeId,
        /// The generation.
        generation: Generation,
    },
    /// Too many generations of the inode are pinned at once: finish or abort a flush.
    #[error("inode {inode} has too many sealed generations")]
    TooManySeals {
        /// The inode.
        inode: InodeId,
    },
    /// A group can't be released while it has dirty data, pins, or writes in flight.
    #[error("placement group {pg} still holds {dirty_bytes} dirty bytes and {pins} pins")]
    StillDirty {
        /// The group.
        pg: PgId,
        /// Dirty bytes.
        dirty_bytes: u64,
        /// Pinned inodes (plus writes in flight).
        pins: u64,
    },
    /// The windows of a group can be read only while it is frozen: else they may still change.
    #[error("placement group {pg} is not frozen in epoch {epoch}")]
    NotFrozen {
        /// The group.
        pg: PgId,
        /// The epoch.
        epoch: PgEpoch,
    },
    /// The index is too full to take over windows.
    #[error("no room in the index")]
    NoCapacity,
    /// The group number is past the store's count, or the layout has too many pending truncates.
    #[error("malformed request: {0}")]
    Malformed(&'static str),
    /// A device error happened earlier.
    #[error("the store stopped after a device error")]
    Failed,
}

/// The caller misused a completion call: a bug of the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CompletionError {
    /// Not the batch in flight.
    #[error("{0:?} is not the batch in flight")]
    Batch(BatchId),
    /// Not the checkpoint step in flight.
    #[error("{0:?} is not the checkpoint step in flight")]
    Checkpoint(CheckpointToken),
}

/// Why formatting failed.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// The sizes do not fit.
    #[error(transparent)]
    Geometry(#[from] GeometryError),
    /// The device failed.
    #[error("device error while formatting")]
    Io(#[from] std::io::Error),
}
