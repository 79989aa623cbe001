//! Change batches: a client makes changes locally in directories that are delegated to it, and
//! later sends them to the metadata leader in batches (docs/change/PROTOCOL.md, R143).
//! `client/src/queue/delegations` builds the batches.

use crate::attr::{Attr, FileKind, UnixNanos};
use crate::op::EntryName;
use crate::query::DirEntry;
use crate::staging::StagedWrite;
use ebb_dataplane_protocol::{BucketId, InlineData, InodeId, Lineage, PgCount, SessionId};
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of changes in one [`ChangeBatch`].
pub const CHANGES_PER_BATCH_MAX: usize = 512;
/// Maximum size of a [`ChangeBatch`] in bytes, as [`DelegatedChange::encoded_bytes_max`] counts
/// them.
pub const CHANGE_BATCH_BYTES_MAX: usize = 768 << 10;
/// Maximum size in bytes of a [`ChangeBatch`] from a client that authenticates with a user's token.
/// It is below [`CHANGE_BATCH_BYTES_MAX`], because a metadata server takes no request of more than
/// 192 KiB from such a client.
pub const BATCH_BYTES_WITH_TOKEN_AUTH_MAX: usize = 160 << 10;
/// Maximum number of directories whose delegation a client can request with one [`ChangeBatch`].
pub const DELEGATION_REQUEST_DIRS_MAX: usize = 32;
/// Maximum total number of entries in the directories that the leader delegates in reply to one
/// [`ChangeBatch`].
pub const DELEGATED_ENTRIES_PER_BATCH_MAX: u32 = 4_096;
/// How many bytes a client may add to a delegated directory's S3 key prefix, when it creates a file
/// there without asking the leader. The leader delegates a directory only if its prefix leaves this
/// much room below S3's limit on key length.
pub const DELEGATED_DIR_KEY_SUFFIX_BYTES_MAX: usize = 400;
/// A wildcard that is used in place of a directory's id. It stands for all directories that are
/// delegated to a session in one metadata shard. The root directory's id is free for this purpose,
/// because the root is never delegated.
pub const ALL_DELEGATED_DIRS_WILDCARD: InodeId = InodeId::ROOT;
/// The bytes that each [`DelegatedChange`] counts towards the size limit of a request, in addition
/// to its entry name and any file content.
const BATCH_OVERHEAD_BYTES_PER_CHANGE: usize = 160;
/// This many bytes of a staged file count as one byte of its batch. So the limit on what a client
/// may send after a recall also limits its staged bytes.
const STAGED_BYTES_PER_BATCH_BYTE: usize = 128;

/// The inode attributes that a client may set locally, without asking the leader, while it holds
/// the delegation of the inode's directory.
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

/// The kinds of change that a client can queue in a delegated directory, each with its arguments.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum DelegatedChangeKind {
    /// Creates a file, directory or symbolic link. A new directory is delegated to the session,
    /// too.
    ///
    /// The client chooses the new inode id. It takes a number that is reserved for its session
    /// ([`ReservedInodeRanges`]), and copies the upper 12 bits from the parent directory's id
    /// ([`InodeId::pg_pool_and_shard_bits`]).
    Make {
        /// The name of the new inode.
        name: EntryName,
        /// The new mtime and ctime of the directory.
        at: UnixNanos,
        /// A file, a directory or a symbolic link.
        kind: FileKind,
        /// The attributes of the new inode.
        stat: DelegatedInodeAttrs,
        /// The content of a small file, or the target of a symbolic link. `None`: the file is still
        /// open, and a later [`DelegatedChangeKind::Set`] may bring its content.
        inline_data: Option<InlineData>,
    },
    /// Sets the inode's attributes, unless another program has replaced its object in S3.
    Set {
        /// A counter of how often another S3 writer has replaced the inode's object, as the client
        /// knows it. If the state machine has another value, it skips this `Set`.
        lineage: Lineage,
        /// The new attributes.
        stat: DelegatedInodeAttrs,
        /// The content of a small new file. It is sent here if the file was still open when the
        /// client queued the change that creates it.
        inline_data: Option<InlineData>,
    },
    /// Removes a directory entry. Does nothing if another S3 writer has meanwhile replaced the
    /// inode's S3 object or, for a directory, has added an object inside it.
    Remove {
        /// The name of the directory entry to remove.
        name: EntryName,
        /// The new mtime and ctime of the directory.
        at: UnixNanos,
        /// A counter of how often another S3 writer has replaced the inode's object, as the client
        /// knows it. If the state machine has another value, it skips this removal.
        lineage: Lineage,
    },
    /// Gives the directory's delegation back to the leader. With [`ALL_DELEGATED_DIRS_WILDCARD`] as
    /// the directory, gives back all delegations of the session in the batch's metadata shard.
    Return {
        /// Unused. The leader empties the list before it logs the batch.
        kernel_cached_inodes: Vec<InodeId>,
    },
    /// Gives a new file the bytes that the client has written to the data nodes before it sent the
    /// batch ([`crate::staging`]), and sets its attributes.
    Commit {
        /// As in `Set`.
        lineage: Lineage,
        /// The new attributes.
        stat: DelegatedInodeAttrs,
        /// The file's size in bytes.
        size: u32,
    },
    /// Renames anything but a directory (R251).
    Rename(DelegatedRename),
}

/// The arguments of [`DelegatedChangeKind::Rename`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DelegatedRename {
    /// The old name, in the change's directory.
    pub name: EntryName,
    /// The directory of the new name. It is delegated to the session, too.
    pub new_dir: InodeId,
    /// The new name.
    pub new_name: EntryName,
    /// The new ctime of the file, and the new mtime and ctime of both directories.
    pub at: UnixNanos,
    /// The file that the client saw at the new name. The rename replaces no other file.
    pub replaced: Option<(InodeId, Lineage)>,
}

impl DelegatedChange {
    /// Builds a change that gives the delegation of `dir` back to the leader. If `dir` is
    /// [`ALL_DELEGATED_DIRS_WILDCARD`], the change gives back all delegations in one metadata
    /// shard.
    pub fn new_delegation_return(dir: InodeId) -> Self {
        let kind = DelegatedChangeKind::Return { kernel_cached_inodes: Vec::new() };
        Self { dir, inode: dir, kind }
    }

    /// Whether the change gives a delegation back to the leader.
    pub fn is_delegation_return(&self) -> bool {
        matches!(self.kind, DelegatedChangeKind::Return { .. })
    }

    /// The name that the change adds to its directory, or removes from it.
    pub fn entry_name(&self) -> Option<&[u8]> {
        match &self.kind {
            DelegatedChangeKind::Make { name, .. }
            | DelegatedChangeKind::Remove { name, .. }
            | DelegatedChangeKind::Rename(DelegatedRename { name, .. }) => Some(name),
            _ => None,
        }
    }

    /// The arguments of a rename. `None` for any other change.
    pub fn as_rename(&self) -> Option<&DelegatedRename> {
        if let DelegatedChangeKind::Rename(rename) = &self.kind { Some(rename) } else { None }
    }

    /// The change's directory, and for a rename also the directory of the new name.
    pub fn dirs(&self) -> impl Iterator<Item = InodeId> + use<> {
        [self.dir].into_iter().chain(self.as_rename().map(|rename| rename.new_dir))
    }

    /// The directory to which the change adds a name, if any.
    pub fn dir_of_added_name(&self) -> Option<InodeId> {
        match &self.kind {
            DelegatedChangeKind::Make { .. } => Some(self.dir),
            _ => self.as_rename().map(|rename| rename.new_dir),
        }
    }

    /// The size in bytes of the staged file that this change commits, if any.
    pub fn staged_bytes(&self) -> Option<usize> {
        match self.kind {
            DelegatedChangeKind::Commit { size, .. } => Some(size as usize),
            _ => None,
        }
    }

    /// Returns the content that this change carries, if any: the bytes of a small file, or the
    /// target of a symbolic link.
    pub fn inline_data(&self) -> Option<&InlineData> {
        match &self.kind {
            DelegatedChangeKind::Make { inline_data, .. }
            | DelegatedChangeKind::Set { inline_data, .. } => inline_data.as_ref(),
            _ => None,
        }
    }

    /// Returns an upper bound on the bytes that this queued change takes up in a request to the
    /// leader.
    pub fn encoded_bytes_max(&self) -> usize {
        if let DelegatedChangeKind::Return { kernel_cached_inodes } = &self.kind {
            return BATCH_OVERHEAD_BYTES_PER_CHANGE * (1 + kernel_cached_inodes.len());
        }
        BATCH_OVERHEAD_BYTES_PER_CHANGE
            + self.entry_name().map_or(0, <[u8]>::len)
            + self.inline_data().map_or(0, |data| data.0.len())
            + self.as_rename().map_or(0, |rename| rename.new_name.len())
            + self.staged_bytes().map_or(0, |bytes| bytes / STAGED_BYTES_PER_BATCH_BYTE)
    }
}

/// The directories that a client asks to have delegated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DelegationRequest {
    /// The directories that the client wants delegated, at most [`DELEGATION_REQUEST_DIRS_MAX`]. A
    /// system call on the client is waiting for the first directory.
    pub dirs: Vec<InodeId>,
    /// Whether the leader should also delegate the subdirectories, depth first.
    pub includes_subdirs: bool,
    /// Limits how much the leader delegates: the delegated directories together have at most this
    /// many entries. At most [`DELEGATED_ENTRIES_PER_BATCH_MAX`].
    pub total_dir_entries_max: u32,
}

/// The changes that a client has made in its delegated directories without asking the leader, in
/// their original order. All changes of a batch belong to one metadata shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ChangeBatch {
    /// The session in which the client made the batch's changes. That session may have ended since.
    /// 0 stands for the current session, which sends the batch.
    pub session: SessionId,
    /// The number of the metadata shard that has the directories of this batch.
    pub shard: u8,
    /// The batch's number, which rises within a session. The state machine uses it to ignore a
    /// batch that is sent again.
    pub batch_number: u64,
    /// The changes: at most [`CHANGES_PER_BATCH_MAX`], with at most [`CHANGE_BATCH_BYTES_MAX`]
    /// bytes in total.
    pub changes: Vec<DelegatedChange>,
    /// The directories that the client wants delegated to its session, once this batch has been
    /// applied.
    pub delegation_request: DelegationRequest,
    /// Tells the state machine to recall all delegations of the session, so that the client stops
    /// creating files locally. The leader sets this flag when its disk is nearly full, or when the
    /// cluster no longer owns the bucket.
    pub must_recall_all_delegations: bool,
    /// The acknowledged writes of the files that the batch commits.
    pub staged_writes: Vec<StagedWrite>,
}

impl ChangeBatch {
    /// Returns whether the batch's changes were made in an earlier session than `sender`, the
    /// session that sends the batch. Returns `false` if the batch's `session` is 0, which means the
    /// current session.
    pub fn is_from_ended_session(&self, sender: SessionId) -> bool {
        ![SessionId(0), sender].contains(&self.session)
    }

    /// Splits the changes into slices of consecutive changes in the same directory. A change that
    /// gives back a delegation always gets a slice of its own.
    pub fn split_by_directory(&self) -> impl Iterator<Item = &[DelegatedChange]> {
        self.changes.chunk_by(|a, b| {
            a.dir == b.dir && !a.is_delegation_return() && !b.is_delegation_return()
        })
    }

    /// Appends `change` to the batch. An attribute change (`Set`) may instead be merged into the
    /// batch's last change. That happens only if the last change:
    ///
    /// - is for the same inode;
    /// - is also a `Set`, or creates a regular file (`Make`) whose content `change` carries;
    /// - carries no file content yet.
    pub fn push(&mut self, mut change: DelegatedChange) {
        if let DelegatedChangeKind::Set { stat: new, inline_data: given, .. } = &mut change.kind
            && let Some(last) = self.changes.last_mut().filter(|last| last.inode == change.inode)
            // Merge an attribute change (`Set`) into a create (`Make`) only if the `Set` carries
            // the file's bytes. The file's etag is derived from the ctime of the create, or of the
            // change that carries the bytes. Any other merge would overwrite that ctime, and so
            // alter the etag.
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

/// Inode numbers that are reserved for one session, so that its client can create files locally.
/// The ranges are ascending and half-open.
///
/// The numbers lack the upper 12 bits of an inode id. The client copies those bits from the parent
/// directory's id ([`InodeId::pg_pool_and_shard_bits`]).
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ReservedInodeRanges(pub Vec<(u64, u64)>);

impl ReservedInodeRanges {
    /// Returns the lowest reserved inode number.
    pub fn first(&self) -> Option<u64> {
        self.0.first().map(|(start, _)| *start)
    }

    /// Returns how many inode numbers are reserved.
    pub fn count(&self) -> u64 {
        self.0.iter().map(|(start, end)| end - start).sum()
    }

    /// Whether `number` is one of the reserved inode numbers.
    pub fn contains(&self, number: u64) -> bool {
        self.0.iter().any(|(start, end)| (*start..*end).contains(&number))
    }

    /// Removes all reserved inode numbers below `next`.
    pub fn discard_numbers_below(&mut self, next: u64) {
        self.0.retain(|(_, end)| *end > next);
        if let Some((start, _)) = self.0.first_mut() {
            *start = next.max(*start);
        }
    }

    /// Takes `number` out of the session's reserved inode numbers, for a new inode. Also discards
    /// all lower numbers. Returns whether `number` was among the reserved ones.
    pub fn try_consume_inode_number(&mut self, number: u64) -> bool {
        self.discard_numbers_below(number);
        let is_there = self.first() == Some(number);
        self.discard_numbers_below(number.saturating_add(1));
        is_there
    }
}

/// What the state machine has done with a [`ChangeBatch`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BatchOutcome {
    /// All inode numbers that are now reserved for the session.
    pub reserved_inodes: ReservedInodeRanges,
    /// The requested directories that are now delegated to the session.
    pub delegated_dirs: Vec<InodeId>,
    /// The session has to return all delegations.
    pub are_delegations_recalled: bool,
    /// The directories in which the state machine dropped changes of the batch. A change is dropped
    /// if it is invalid, or if its directory belongs to a job (a temporary directory) that has
    /// ended.
    pub dirs_with_dropped_changes: Vec<InodeId>,
    /// Whether the client has lost changes: the batch comes from a session that has ended, and the
    /// state machine dropped some of its changes. Changes in the temporary directory of an ended
    /// job don't count as lost.
    pub has_lost_changes: bool,
    /// Nothing was applied, because the bytes of a staged file were discarded. The client must
    /// stage and write the files again, and then resend the batch (R253).
    pub must_stage_again: bool,
}

/// The attributes and entries of a directory that was just delegated.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DelegatedDirListing {
    /// The directory's attributes.
    pub dir_attr: Attr,
    /// The bucket of the directory's entries. No rename leads to another bucket.
    pub bucket: BucketId,
    /// All entries of the directory.
    pub entries: Vec<DirEntry>,
}

/// The leader's reply to a [`ChangeBatch`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BatchReply {
    /// The result of applying the change batch. The state machine remembers this result, so that a
    /// retry gets the same result.
    pub outcome: BatchOutcome,
    /// The attributes and entries of each directory that this reply newly delegates to the client.
    pub listings: Vec<DelegatedDirListing>,
    /// The leader's clock when it made this reply. The client estimates the leader's time from it,
    /// for the timestamps of changes that it makes locally.
    pub leader_time: UnixNanos,
    /// Whether S3 refuses the cluster's deletes. The client must then not queue removals in a
    /// change batch, but ask the leader for each removal, so that the leader can refuse it
    /// (docs/change/PROTOCOL.md, R106).
    pub is_s3_delete_denied: bool,
    /// Whether a memory node (a data node that keeps its data in RAM) is half full. The client then
    /// places new files on nodes with storage devices ([`device_pg_pool_and_shard_bits`]).
    pub is_memory_node_space_low: bool,
    /// Whether a data node is short of space, or silent. The client then stages no more files, so
    /// that a close can report ENOSPC, and the queue needn't wait for the node (R254).
    pub may_writes_wait: bool,
}

/// Returns the upper 12 bits of the inode id for a new file in `dir`, such that the file's data
/// isn't kept in RAM. These bits select the pool of placement groups and the metadata shard
/// ([`InodeId::pg_pool_and_shard_bits`]).
///
/// The result equals `dir`'s own bits, except that the pool for RAM-backed nodes is replaced by the
/// default pool.
pub fn device_pg_pool_and_shard_bits(dir: InodeId) -> u16 {
    if dir.pg_pool_index() == PgCount::MEMORY_NODE_PG_POOL_INDEX {
        dir.pg_pool_and_shard_bits() & 0xFF
    } else {
        dir.pg_pool_and_shard_bits()
    }
}
