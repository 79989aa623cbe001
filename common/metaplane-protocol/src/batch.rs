//! Batches of changes that a client has made locally in directories delegated to it, and sends to
//! the leader
//! later (docs/change/PROTOCOL.md, R143). `client/src/delegated` makes them.

use crate::attr::{Attr, FileKind, UnixNanos};
use crate::op::EntryName;
use crate::query::DirEntry;
use ebb_dataplane_protocol::{InlineData, InodeId, Lineage, PgCount, SessionId};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeSet;

/// Maximum number of changes in one batch.
pub const CHANGES_PER_BATCH_MAX: usize = 512;
/// Maximum size of a batch in bytes ([`DelegatedChange::encoded_bytes_max`]).
pub const CHANGE_BATCH_BYTES_MAX: usize = 768 << 10;
/// Maximum size in bytes of a batch from a client with a token. Such clients have a lower limit for
/// all requests.
pub const TOKEN_USER_BATCH_BYTES_MAX: usize = 160 << 10;
/// Maximum number of directories whose delegation one batch can request.
pub const DELEGATION_REQUEST_DIRS_MAX: usize = 32;
/// Maximum total number of entries in the directories that are delegated in reply to one batch.
pub const DELEGATED_ENTRIES_PER_BATCH_MAX: u32 = 4_096;
/// Maximum number of bytes by which the S3 key of a locally created file may be longer than the key
/// prefix of the delegated directory.
pub const DELEGATED_S3_KEY_HEADROOM_BYTES: usize = 400;
/// A placeholder for a directory id that means all delegations of a session in a metadata shard.
/// The root directory's id is free for this purpose, because the root is never delegated.
pub const ALL_DELEGATED_DIRS_WILDCARD: InodeId = InodeId::ROOT;
/// The text of an `Again` error when the directory is delegated to another session.
pub const RETRY_REASON_DIR_DELEGATED: &str = "delegated";
/// Size of a change in bytes, without its name and its inline data.
const CHANGE_OVERHEAD_BYTES: usize = 160;
/// Maximum number of inodes that one [`DelegatedChangeKind::Return`] lists.
pub const DELEGATION_RETURN_INODES_MAX: usize = 1_000;
/// Maximum number of inodes that all returns of a batch can list within [`CHANGE_BATCH_BYTES_MAX`].
pub const RETURNED_INODES_PER_BATCH_MAX: usize = CHANGE_BATCH_BYTES_MAX / CHANGE_OVERHEAD_BYTES;
const _: () = assert!(
    (1 + DELEGATION_RETURN_INODES_MAX) * CHANGE_OVERHEAD_BYTES <= TOKEN_USER_BATCH_BYTES_MAX
);

/// The attributes of an inode that a client sets locally while it holds the directory's delegation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DelegatedInodeAttrs {
    /// Permission bits.
    pub mode: u32,
    /// The owner's user id.
    pub uid: u32,
    /// The owning group's id.
    pub gid: u32,
    /// Time of the last access.
    pub atime: UnixNanos,
    /// Time of the last change of the content.
    pub mtime: UnixNanos,
    /// Time of the last change of the inode.
    pub ctime: UnixNanos,
}

impl From<&Attr> for DelegatedInodeAttrs {
    fn from(&Attr { mode, uid, gid, atime, mtime, ctime, .. }: &Attr) -> Self {
        Self { mode, uid, gid, atime, mtime, ctime }
    }
}

/// A change in a delegated directory.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DelegatedChange {
    /// The delegated directory.
    pub dir: InodeId,
    /// The inode that the change creates, modifies or removes.
    pub inode: InodeId,
    /// The kind of change, with its arguments.
    pub kind: DelegatedChangeKind,
}

/// What a [`DelegatedChange`] does.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum DelegatedChangeKind {
    /// Creates the inode. The client builds the inode id from a number reserved for its session
    /// ([`ReservedInodeRanges`]) and the directory's [`InodeId::pool_and_shard`]. A new directory is
    /// delegated to the session.
    Make {
        /// The name of the new inode.
        name: EntryName,
        /// The new mtime and ctime of the directory.
        at: UnixNanos,
        /// A file, a directory or a symbolic link.
        kind: FileKind,
        /// The attributes of the new inode.
        stat: DelegatedInodeAttrs,
        /// The inline data of a file, or the target of a link. `None`: the file is still open, and
        /// a later `Set` may bring its inline data.
        inline_data: Option<InlineData>,
    },
    /// Sets the inode's attributes, unless another program has replaced its object in S3.
    Set {
        /// The inode's lineage as the client knows it. Another value means that the object was
        /// replaced.
        lineage: Lineage,
        /// The new attributes.
        stat: DelegatedInodeAttrs,
        /// The content of a small file that an earlier change created while the file was still
        /// open.
        inline_data: Option<InlineData>,
    },
    /// Removes a name, unless another program has replaced its object in S3, or has added an object
    /// below the name.
    Remove {
        /// The name.
        name: EntryName,
        /// The new mtime and ctime of the directory.
        at: UnixNanos,
        /// The inode's lineage as the client knows it. Another value means that the object was
        /// replaced.
        lineage: Lineage,
    },
    /// Returns the delegation of the directory. If the directory is [`ALL_DELEGATED_DIRS_WILDCARD`], returns
    /// all delegations.
    Return {
        /// The inodes that the holder's kernel may still have cached: the directory, and files in
        /// it. At most [`DELEGATION_RETURN_INODES_MAX`]. The leader gives them a grace period (R171), and leaves
        /// them out of the log.
        kernel_cached_inodes: Vec<InodeId>,
    },
}

impl DelegatedChange {
    /// Builds the change that returns the delegation of `dir`, or all delegations if `dir` is
    /// [`ALL_DELEGATED_DIRS_WILDCARD`].
    pub fn delegation_return(dir: InodeId) -> Self {
        Self::early_delegation_return(dir, Vec::new())
    }

    /// The return of a delegation, while the holder's kernel may still use these inodes.
    pub fn early_delegation_return(dir: InodeId, kernel_cached_inodes: Vec<InodeId>) -> Self {
        Self { dir, inode: dir, kind: DelegatedChangeKind::Return { kernel_cached_inodes } }
    }

    /// Whether the change returns a delegation.
    pub fn is_delegation_return(&self) -> bool {
        matches!(self.kind, DelegatedChangeKind::Return { .. })
    }

    /// The name that the change adds or removes.
    pub fn entry_name(&self) -> Option<&[u8]> {
        match &self.kind {
            DelegatedChangeKind::Make { name, .. } | DelegatedChangeKind::Remove { name, .. } => {
                Some(name)
            }
            DelegatedChangeKind::Set { .. } | DelegatedChangeKind::Return { .. } => None,
        }
    }

    /// The inline data of the change's file, or the target of its link.
    pub fn inline_data(&self) -> Option<&InlineData> {
        match &self.kind {
            DelegatedChangeKind::Make { inline_data, .. }
            | DelegatedChangeKind::Set { inline_data, .. } => inline_data.as_ref(),
            DelegatedChangeKind::Remove { .. } | DelegatedChangeKind::Return { .. } => None,
        }
    }

    /// An upper bound on the size of the change in a request.
    pub fn encoded_bytes_max(&self) -> usize {
        if let DelegatedChangeKind::Return { kernel_cached_inodes } = &self.kind {
            // The leader checks each of these inodes, so each counts as a change.
            return CHANGE_OVERHEAD_BYTES * (1 + kernel_cached_inodes.len());
        }
        CHANGE_OVERHEAD_BYTES
            + self.entry_name().map_or(0, <[u8]>::len)
            + self.inline_data().map_or(0, |data| data.0.len())
    }
}

/// The directories that a client asks to have delegated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DelegationRequest {
    /// The directories, at most [`DELEGATION_REQUEST_DIRS_MAX`]. A file system call of the client is waiting
    /// for the first directory.
    pub dirs: Vec<InodeId>,
    /// Whether the leader should also delegate the subdirectories, depth first.
    pub includes_subdirs: bool,
    /// Maximum total number of entries in the delegated directories; at most
    /// [`DELEGATED_ENTRIES_PER_BATCH_MAX`].
    pub total_dir_entries_max: u32,
}

/// A client's local changes for one metadata shard, in the order in which the client made them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ChangeBatch {
    /// The session in which the changes were made. 0: the session that sends the request.
    pub session: SessionId,
    /// The metadata shard.
    pub shard: u8,
    /// The batch's number, which rises within a session. The state machine uses it to ignore a
    /// batch that is sent again.
    pub batch_number: u64,
    /// The changes: at most [`CHANGES_PER_BATCH_MAX`], with at most [`CHANGE_BATCH_BYTES_MAX`] bytes in
    /// total.
    pub changes: Vec<DelegatedChange>,
    /// The directories to delegate to the session after the changes are applied.
    pub delegation_request: DelegationRequest,
    /// The leader sets this flag when it accepts no new names. The state machine then recalls all
    /// delegations of the session.
    pub must_recall_all_delegations: bool,
}

impl ChangeBatch {
    /// Whether the batch is late: its changes were made in an earlier session than `sender`.
    pub fn is_from_ended_session(&self, sender: SessionId) -> bool {
        ![SessionId(0), sender].contains(&self.session)
    }

    /// The inodes that its returns list, without duplicates. Those that don't fit into a batch of
    /// `bytes_max` are left out.
    pub fn kernel_cached_inodes(&self, bytes_max: usize) -> BTreeSet<InodeId> {
        let lists = self.changes.iter().filter_map(|change| match &change.kind {
            DelegatedChangeKind::Return { kernel_cached_inodes } => Some(kernel_cached_inodes),
            _ => None,
        });
        lists.flatten().copied().take(bytes_max / CHANGE_OVERHEAD_BYTES).collect()
    }

    /// Splits the changes into slices. A slice is either one return, or consecutive other changes
    /// in the same directory.
    pub fn split_by_directory(&self) -> impl Iterator<Item = &[DelegatedChange]> {
        self.changes.chunk_by(|a, b| {
            a.dir == b.dir && !a.is_delegation_return() && !b.is_delegation_return()
        })
    }

    /// Adds a change. If it sets attributes or inline data of the same inode as the last change,
    /// the two are merged where possible.
    pub fn push(&mut self, mut change: DelegatedChange) {
        if let DelegatedChangeKind::Set { stat: new, inline_data: given, .. } = &mut change.kind
            && let Some(last) = self.changes.last_mut().filter(|last| last.inode == change.inode)
            // The etag is derived from the ctime of a `Make`, or of the change that brings inline
            // data. So only such a change may be merged into a `Make`.
            && (given.is_some() || matches!(last.kind, DelegatedChangeKind::Set { .. }))
            && matches!(last.kind, DelegatedChangeKind::Make { kind: FileKind::File, .. } | DelegatedChangeKind::Set { .. })
            && let DelegatedChangeKind::Make { stat, inline_data, .. } | DelegatedChangeKind::Set { stat, inline_data, .. } = &mut last.kind
            && inline_data.is_none()
        {
            (*stat, *inline_data) = (*new, given.take());
            return;
        }
        self.changes.push(change);
    }
}

/// Inode numbers that are reserved for one session, as ascending, half-open ranges. The numbers
/// lack the upper bits of an inode id ([`InodeId::pool_and_shard`]).
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ReservedInodeRanges(pub Vec<(u64, u64)>);

impl ReservedInodeRanges {
    /// The lowest number.
    pub fn first(&self) -> Option<u64> {
        self.0.first().map(|(start, _)| *start)
    }

    /// The count of numbers in all ranges.
    pub fn count(&self) -> u64 {
        self.0.iter().map(|(start, end)| end - start).sum()
    }

    /// Whether `number` is in one of the ranges.
    pub fn contains(&self, number: u64) -> bool {
        self.0.iter().any(|(start, end)| (*start..*end).contains(&number))
    }

    /// Drops the numbers below `next`.
    pub fn discard_numbers_below(&mut self, next: u64) {
        self.0.retain(|(_, end)| *end > next);
        if let Some((start, _)) = self.0.first_mut() {
            *start = next.max(*start);
        }
    }

    /// Removes `number` and all lower numbers. Returns whether `number` was in one of the ranges.
    pub fn try_take_number(&mut self, number: u64) -> bool {
        self.discard_numbers_below(number);
        let is_there = self.first() == Some(number);
        self.discard_numbers_below(number.saturating_add(1));
        is_there
    }
}

/// What the state machine has done with a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BatchOutcome {
    /// All inode numbers that are now reserved for the session.
    pub reserved_inodes: ReservedInodeRanges,
    /// The requested directories that are now delegated to the session.
    pub delegated_dirs: Vec<InodeId>,
    /// The session has to return all delegations.
    pub are_delegations_recalled: bool,
    /// The directories in which changes were dropped, because the directory's job has ended or the
    /// change was invalid.
    pub dirs_with_dropped_changes: Vec<InodeId>,
    /// Whether changes were lost: the batch comes from an earlier session, and changes were dropped
    /// for a reason other than the end of a job.
    pub has_lost_changes: bool,
}

/// The attributes and entries of a directory that was just delegated.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DelegatedDirListing {
    /// The directory's attributes.
    pub dir_attr: Attr,
    /// All entries of the directory.
    pub entries: Vec<DirEntry>,
}

/// Reply to a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BatchReply {
    /// The state machine's result, which it remembers for retries.
    pub outcome: BatchOutcome,
    /// The contents of the newly delegated directories.
    pub listings: Vec<DelegatedDirListing>,
    /// The leader's time.
    pub leader_time: UnixNanos,
    /// Whether S3 refuses deletes. The client must then send each removal as a request of its own
    /// (docs/change/PROTOCOL.md, R106).
    pub is_s3_delete_denied: bool,
    /// Whether a memory node is half full. The client then places new files on nodes with devices
    /// ([`non_memory_pool_and_shard`]).
    pub is_memory_node_space_low: bool,
}

/// The upper bits of the inode id ([`InodeId::pool_and_shard`]) for a new file in `dir` that must not be
/// placed on a memory node.
pub fn non_memory_pool_and_shard(dir: InodeId) -> u16 {
    if dir.pg_pool_index() == PgCount::MEMORY_POOL_INDEX {
        dir.pool_and_shard() & 0xFF
    } else {
        dir.pool_and_shard()
    }
}
