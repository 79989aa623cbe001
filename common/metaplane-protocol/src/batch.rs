//! Batches of changes that a client has made locally in directories delegated to it, and sends to
//! the leader
//! later (docs/change/PROTOCOL.md, R143). `client/src/delegated` makes them.

use crate::attr::{Attr, FileKind, Time};
use crate::op::Name;
use crate::query::DirEntry;
use ebb_dataplane_protocol::{InlineData, InodeId, Lineage, PgCount, SessionId};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeSet;

/// Maximum number of changes in one batch.
pub const CHANGES_PER_BATCH_MAX: usize = 512;
/// Maximum size of a batch in bytes ([`Change::bytes`]).
pub const BATCH_BYTES_MAX: usize = 768 << 10;
/// Maximum size in bytes of a batch from a client with a token. Such clients have a lower limit for
/// all requests.
pub const TOKEN_BATCH_BYTES_MAX: usize = 160 << 10;
/// Maximum number of directories whose delegation one batch can request.
pub const WANTED_DIRS_MAX: usize = 32;
/// Maximum total number of entries in the directories that are delegated in reply to one batch.
pub const DELEGATED_ENTRIES_MAX: u32 = 4_096;
/// Maximum number of bytes by which the S3 key of a locally created file may be longer than the key
/// prefix of the delegated directory.
pub const KEY_HEADROOM_BYTES: usize = 400;
/// A placeholder for a directory id that means all delegations of a session in a metadata shard.
/// The root directory's id is free for this purpose, because the root is never delegated.
pub const ALL_DELEGATIONS: InodeId = InodeId::ROOT;
/// The text of an `Again` error when the directory is delegated to another session.
pub const DELEGATED_REASON: &str = "delegated";
/// Size of a change in bytes, without its name and its inline data.
const CHANGE_OVERHEAD_BYTES: usize = 160;
/// Maximum number of inodes that one [`ChangeKind::Return`] lists.
pub const IN_KERNEL_MAX: usize = 1_000;
/// Maximum number of inodes that all returns of a batch can list within [`BATCH_BYTES_MAX`].
pub const IN_KERNEL_PER_BATCH_MAX: usize = BATCH_BYTES_MAX / CHANGE_OVERHEAD_BYTES;
const _: () = assert!((1 + IN_KERNEL_MAX) * CHANGE_OVERHEAD_BYTES <= TOKEN_BATCH_BYTES_MAX);

/// The attributes of an inode that a client sets locally while it holds the directory's delegation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DelegatedAttrs {
    /// Permission bits.
    pub mode: u32,
    /// The owner's user id.
    pub uid: u32,
    /// The owning group's id.
    pub gid: u32,
    /// Time of the last access.
    pub atime: Time,
    /// Time of the last change of the content.
    pub mtime: Time,
    /// Time of the last change of the inode.
    pub ctime: Time,
}

impl From<&Attr> for DelegatedAttrs {
    fn from(&Attr { mode, uid, gid, atime, mtime, ctime, .. }: &Attr) -> Self {
        Self { mode, uid, gid, atime, mtime, ctime }
    }
}

/// A change in a delegated directory.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Change {
    /// The delegated directory.
    pub dir: InodeId,
    /// The inode that the change creates, modifies or removes.
    pub inode: InodeId,
    /// The kind of change, with its arguments.
    pub act: ChangeKind,
}

/// What a [`Change`] does.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum ChangeKind {
    /// Creates the inode. The client builds the inode id from a number reserved for its session
    /// ([`ReservedInodeNumbers`]) and the directory's [`InodeId::origin`]. A new directory is
    /// delegated to the session.
    Make {
        /// The name of the new inode.
        name: Name,
        /// The new mtime and ctime of the directory.
        at: Time,
        /// A file, a directory or a symbolic link.
        kind: FileKind,
        /// The attributes of the new inode.
        stat: DelegatedAttrs,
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
        stat: DelegatedAttrs,
        /// The content of a small file that an earlier change created while the file was still
        /// open.
        inline_data: Option<InlineData>,
    },
    /// Removes a name, unless another program has replaced its object in S3, or has added an object
    /// below the name.
    Remove {
        /// The name.
        name: Name,
        /// The new mtime and ctime of the directory.
        at: Time,
        /// The inode's lineage as the client knows it. Another value means that the object was
        /// replaced.
        lineage: Lineage,
    },
    /// Returns the delegation of the directory. If the directory is [`ALL_DELEGATIONS`], returns
    /// all delegations.
    Return {
        /// The inodes that the holder's kernel may still have cached: the directory, and files in
        /// it. At most [`IN_KERNEL_MAX`]. The leader gives them a grace period (R171), and leaves
        /// them out of the log.
        in_kernel: Vec<InodeId>,
    },
}

impl Change {
    /// Builds the change that returns the delegation of `dir`, or all delegations if `dir` is
    /// [`ALL_DELEGATIONS`].
    pub fn delegation_return(dir: InodeId) -> Self {
        Self::returns_early(dir, Vec::new())
    }

    /// The return of a delegation, while the holder's kernel may still use these inodes.
    pub fn returns_early(dir: InodeId, in_kernel: Vec<InodeId>) -> Self {
        Self { dir, inode: dir, act: ChangeKind::Return { in_kernel } }
    }

    /// Whether the change returns a delegation.
    pub fn is_return(&self) -> bool {
        matches!(self.act, ChangeKind::Return { .. })
    }

    /// The name that the change adds or removes.
    pub fn name(&self) -> Option<&[u8]> {
        match &self.act {
            ChangeKind::Make { name, .. } | ChangeKind::Remove { name, .. } => Some(name),
            ChangeKind::Set { .. } | ChangeKind::Return { .. } => None,
        }
    }

    /// The inline data of the change's file, or the target of its link.
    pub fn inline_data(&self) -> Option<&InlineData> {
        match &self.act {
            ChangeKind::Make { inline_data, .. } | ChangeKind::Set { inline_data, .. } => {
                inline_data.as_ref()
            }
            ChangeKind::Remove { .. } | ChangeKind::Return { .. } => None,
        }
    }

    /// An upper bound on the size of the change in a request.
    pub fn bytes(&self) -> usize {
        if let ChangeKind::Return { in_kernel } = &self.act {
            // The leader checks each of these inodes, so each counts as a change.
            return CHANGE_OVERHEAD_BYTES * (1 + in_kernel.len());
        }
        CHANGE_OVERHEAD_BYTES
            + self.name().map_or(0, <[u8]>::len)
            + self.inline_data().map_or(0, |data| data.0.len())
    }
}

/// The directories that a client asks to have delegated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct WantedDelegations {
    /// The directories, at most [`WANTED_DIRS_MAX`]. A file system call of the client is waiting
    /// for the first directory.
    pub dirs: Vec<InodeId>,
    /// Whether the leader should also delegate the subdirectories, depth first.
    pub includes_subdirs: bool,
    /// Maximum total number of entries in the delegated directories; at most
    /// [`DELEGATED_ENTRIES_MAX`].
    pub names_max: u32,
}

/// A client's local changes for one metadata shard, in the order in which the client made them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Batch {
    /// The session in which the changes were made. 0: the session that sends the request.
    pub session: SessionId,
    /// The metadata shard.
    pub shard: u8,
    /// The batch's number, which rises within a session. The state machine uses it to ignore a
    /// batch that is sent again.
    pub number: u64,
    /// The changes: at most [`CHANGES_PER_BATCH_MAX`], with at most [`BATCH_BYTES_MAX`] bytes in
    /// total.
    pub changes: Vec<Change>,
    /// The directories to delegate to the session after the changes are applied.
    pub wanted_delegations: WantedDelegations,
    /// The leader sets this flag when it accepts no new names. The state machine then recalls all
    /// delegations of the session.
    pub must_recall_delegations: bool,
}

impl Batch {
    /// Whether the batch is late: its changes were made in an earlier session than `sender`.
    pub fn is_from_earlier_session(&self, sender: SessionId) -> bool {
        ![SessionId(0), sender].contains(&self.session)
    }

    /// The inodes that its returns list, without duplicates. Those that don't fit into a batch of
    /// `bytes_max` are left out.
    pub fn in_kernel(&self, bytes_max: usize) -> BTreeSet<InodeId> {
        let lists = self.changes.iter().filter_map(|change| match &change.act {
            ChangeKind::Return { in_kernel } => Some(in_kernel),
            _ => None,
        });
        lists.flatten().copied().take(bytes_max / CHANGE_OVERHEAD_BYTES).collect()
    }

    /// Splits the changes into slices. A slice is either one return, or consecutive other changes
    /// in the same directory.
    pub fn by_directory(&self) -> impl Iterator<Item = &[Change]> {
        self.changes.chunk_by(|a, b| a.dir == b.dir && !a.is_return() && !b.is_return())
    }

    /// Adds a change. If it sets attributes or inline data of the same inode as the last change,
    /// the two are merged where possible.
    pub fn push(&mut self, mut change: Change) {
        if let ChangeKind::Set { stat: new, inline_data: given, .. } = &mut change.act
            && let Some(last) = self.changes.last_mut().filter(|last| last.inode == change.inode)
            // The etag is derived from the ctime of a `Make`, or of the change that brings inline
            // data. So only such a change may be merged into a `Make`.
            && (given.is_some() || matches!(last.act, ChangeKind::Set { .. }))
            && matches!(last.act, ChangeKind::Make { kind: FileKind::File, .. } | ChangeKind::Set { .. })
            && let ChangeKind::Make { stat, inline_data, .. } | ChangeKind::Set { stat, inline_data, .. } = &mut last.act
            && inline_data.is_none()
        {
            (*stat, *inline_data) = (*new, given.take());
            return;
        }
        self.changes.push(change);
    }
}

/// Inode numbers that are reserved for one session, as ascending, half-open ranges. The numbers
/// lack the upper bits of an inode id ([`InodeId::origin`]).
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ReservedInodeNumbers(pub Vec<(u64, u64)>);

impl ReservedInodeNumbers {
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
    pub fn skip_to(&mut self, next: u64) {
        self.0.retain(|(_, end)| *end > next);
        if let Some((start, _)) = self.0.first_mut() {
            *start = next.max(*start);
        }
    }

    /// Removes `number` and all lower numbers. Returns whether `number` was in one of the ranges.
    pub fn take(&mut self, number: u64) -> bool {
        self.skip_to(number);
        let is_there = self.first() == Some(number);
        self.skip_to(number.saturating_add(1));
        is_there
    }
}

/// What the state machine has done with a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BatchOutcome {
    /// All inode numbers that are now reserved for the session.
    pub numbers: ReservedInodeNumbers,
    /// The requested directories that are now delegated to the session.
    pub delegated_dirs: Vec<InodeId>,
    /// The session has to return all delegations.
    pub is_recalled: bool,
    /// The directories in which changes were dropped, because the directory's job has ended or the
    /// change was invalid.
    pub dirs_with_dropped_changes: Vec<InodeId>,
    /// Whether changes were lost: the batch comes from an earlier session, and changes were dropped
    /// for a reason other than the end of a job.
    pub has_lost_changes: bool,
}

/// The attributes and entries of a directory that was just delegated.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Listing {
    /// The directory's attributes.
    pub attr: Attr,
    /// All entries of the directory.
    pub entries: Vec<DirEntry>,
}

/// Reply to a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BatchReply {
    /// The state machine's result, which it remembers for retries.
    pub applied: BatchOutcome,
    /// The contents of the newly delegated directories.
    pub listings: Vec<Listing>,
    /// The leader's time.
    pub now: Time,
    /// Whether S3 refuses deletes. The client must then send each removal as a request of its own
    /// (docs/change/PROTOCOL.md, R106).
    pub is_delete_denied: bool,
    /// Whether a memory node is half full. The client then places new files on nodes with devices
    /// ([`origin_on_devices`]).
    pub is_memory_short: bool,
}

/// The upper bits of the inode id ([`InodeId::origin`]) for a new file in `dir` that must not be
/// placed on a memory node.
pub fn origin_on_devices(dir: InodeId) -> u16 {
    if dir.pool() == PgCount::MEMORY_POOL { dir.origin() & 0xFF } else { dir.origin() }
}
