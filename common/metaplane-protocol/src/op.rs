//! Operations of a client that change the namespace. Each is one log entry, atomic, exactly once.

use crate::attr::{Attr, FileKind, SetAttr, Time};
use crate::batch::{Batch, Batched};
use crate::job::{JobHints, JobInfo, Purpose};
use crate::lock::Lock;
use crate::object::{Deleted, NewObject};
use crate::xattr::XattrMode;
use ebb_dataplane_protocol::{Generation, HandleId, InlineData, InodeId, Lineage, SignedGrant};
use rkyv::{Archive, Deserialize, Serialize};

/// Rename must not replace an existing target (RENAME_NOREPLACE).
pub const RENAME_NOREPLACE: u32 = 1;
/// Exchange the two names (RENAME_EXCHANGE).
pub const RENAME_EXCHANGE: u32 = 2;

/// Name bytes: anything but `/` and NUL, 1..=255.
pub type Name = Vec<u8>;

/// How a file is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct OpenMode {
    /// Asks for a write grant: the file becomes dirty in the same log entry (I2).
    pub write: bool,
    /// Truncate to zero (implies a generation step).
    pub truncate: bool,
}

/// A mutation.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Op {
    /// Creates a regular file and opens it for writing. If it exists: `Exists` when `exclusive`,
    /// else it is opened with `mode`. Reply [`OpReply::Opened`].
    Create {
        /// Directory.
        parent: InodeId,
        /// Name.
        name: Name,
        /// Permission bits.
        mode: u32,
        /// Owner.
        uid: u32,
        /// Group.
        gid: u32,
        /// O_EXCL.
        exclusive: bool,
        /// How it is opened.
        open: OpenMode,
    },
    /// Opens an existing file. Reply [`OpReply::Opened`].
    Open {
        /// The file.
        inode: InodeId,
        /// How.
        open: OpenMode,
    },
    /// Asks for a fresh grant for an open handle: after `NeedGrant`, `StaleLayout`,
    /// `StaleGeneration`, a new map, or for the first write of a handle opened without `write`.
    /// `Stale` if the lineage changed. Reply [`OpReply::Opened`].
    Regrant {
        /// The handle.
        handle: HandleId,
        /// Asks for a write grant.
        write: bool,
        /// End of the highest write that is planned, 0 for none. `alloc_limit` is raised to cover
        /// it.
        write_end: u64,
    },
    /// Reports ends and times of the client's writes (close, fsync). Reply [`OpReply::Attr`].
    Commit(CommitWrite),
    /// chmod, chown, utimens, truncate. Reply [`OpReply::Attr`], with a grant when the size changed
    /// and `handle` is open for writing.
    SetAttr {
        /// The inode.
        inode: InodeId,
        /// The changes.
        set: SetAttr,
    },
    /// Creates a directory. Reply [`OpReply::Attr`].
    Mkdir {
        /// Directory.
        parent: InodeId,
        /// Name.
        name: Name,
        /// Permission bits.
        mode: u32,
        /// Owner.
        uid: u32,
        /// Group.
        gid: u32,
    },
    /// Removes a file or symbolic link; an open file stays until it is closed. Reply
    /// [`OpReply::Done`].
    Unlink {
        /// Directory.
        parent: InodeId,
        /// Name.
        name: Name,
    },
    /// Removes an empty directory. Reply [`OpReply::Done`].
    Rmdir {
        /// Directory.
        parent: InodeId,
        /// Name.
        name: Name,
    },
    /// Renames. An existing target is removed in the same log entry, with its key and its dirtiness
    /// (I6). Reply [`OpReply::Done`].
    Rename {
        /// Old directory.
        parent: InodeId,
        /// Old name.
        name: Name,
        /// New directory.
        new_parent: InodeId,
        /// New name.
        new_name: Name,
        /// [`RENAME_NOREPLACE`], [`RENAME_EXCHANGE`].
        flags: u32,
    },
    /// Ends handles that have nothing to commit, at most [`RELEASES_MAX`]. Unknown handles are
    /// ignored: they have ended before. No caller waits for a release, this many share a log entry.
    /// Reply [`OpReply::Done`].
    Release {
        /// The handles.
        handles: Vec<HandleId>,
    },
    /// Creates a tmpfile, as O_TMPFILE does. The file is open for writing, and so already dirty
    /// (I2). It is deleted with its last handle, unless [`Op::Publish`] or [`Op::Link`] gives it a
    /// name. Reply [`OpReply::Opened`].
    Reserve {
        /// What the file is for.
        purpose: Purpose,
        /// The metadata shard that is asked first. A file gets its name in the shard that made it.
        shard: u8,
        /// The directory that the file is for. The file belongs to the directory's volume, and gets
        /// the directory's number of copies. If the directory has moved to another metadata shard,
        /// that shard creates the file.
        dir: InodeId,
    },
    /// Makes a file appear with all its bytes. Reply [`OpReply::Attr`].
    Publish(Publish),
    /// Locks or unlocks a range of a file that the session has open. If another owner's lock
    /// conflicts: `Again` with `wait`, else [`FsError::Locked`](crate::FsError::Locked). Reply
    /// [`OpReply::Done`].
    Lock {
        /// File.
        inode: InodeId,
        /// The client's number of the open file through which the owner locks. A session uses no
        /// such number twice.
        file: u64,
        /// The range, and the kind of lock.
        lock: Lock,
        /// On a conflict, the leader replies when the lock is free.
        wait: bool,
    },
    /// Gives a file or a symbolic link another name, at most [`LINKS_MAX`](crate::attr::LINKS_MAX)
    /// in all. A file of [`Op::Reserve`] gets its first name. Reply [`OpReply::Attr`].
    Link {
        /// The file.
        inode: InodeId,
        /// Directory of the new name.
        parent: InodeId,
        /// The new name.
        name: Name,
    },
    /// Sets or removes an extended attribute ([`crate::xattr`]). `Exists` or `NoAttribute` if `how`
    /// doesn't allow it; `NoSpace` if the inode's attributes would not fit into an object's
    /// metadata. Reply [`OpReply::Attr`].
    SetXattr {
        /// The inode.
        inode: InodeId,
        /// Its name.
        name: Name,
        /// Its value; `None` removes the attribute.
        value: Option<Vec<u8>>,
        /// Whether the attribute must exist, or must not. To be removed, it must exist.
        how: XattrMode,
    },
    /// Makes a symbolic link, a named pipe, a socket or a device ([`FileKind::is_inline`]). Reply
    /// [`OpReply::Attr`].
    Mknod {
        /// Directory.
        parent: InodeId,
        /// Name.
        name: Name,
        /// Its kind.
        kind: FileKind,
        /// The target of a link, or a [`device_text`](crate::attr::device_text); else empty.
        content: Vec<u8>,
        /// Permission bits.
        mode: u32,
        /// Owner.
        uid: u32,
        /// Group.
        gid: u32,
    },
    /// Claims the end of a file, so that only this session appends (docs/change/PROTOCOL.md, R71).
    /// Until the session returns the claim ([`crate::lock::end`]) or closes the file, no other
    /// session opens it for writing or sets its size. Reply [`OpReply::Opened`].
    Append {
        /// The file.
        inode: InodeId,
        /// A handle of the file; `None`: the file is opened for writing.
        handle: Option<HandleId>,
    },
    /// Begins a job, which the session holds: makes its record and its directory
    /// ([`crate::job`]). Reply [`OpReply::Job`].
    BeginJob {
        /// Its label.
        label: String,
        /// Its hints.
        hints: JobHints,
        /// For how long from now the job lives even if the session ends, in ms.
        hold_ms: u64,
    },
    /// Makes the session the holder of a live job. Reply [`OpReply::Job`].
    HoldJob {
        /// The job's number.
        job: u64,
        /// As in [`Op::BeginJob`].
        hold_ms: u64,
    },
    /// Ends a job: from now on no session adds a name in it, and its files are removed. Reply
    /// [`OpReply::Done`].
    EndJob {
        /// The job's number.
        job: u64,
    },
    /// Grows a file to at least `size` bytes, as fallocate does. Unlike a truncate, it keeps all
    /// writes of other clients. Reply [`OpReply::Attr`].
    Extend {
        /// The file.
        inode: InodeId,
        /// Its minimum size, in bytes.
        size: u64,
    },
    /// Like [`Op::Mkdir`], for a directory that gets no marker (docs/change/PROTOCOL-GATEWAY.md,
    /// R127).
    Imply {
        /// Directory.
        parent: InodeId,
        /// Name.
        name: Name,
        /// Permission bits.
        mode: u32,
        /// Owner.
        uid: u32,
        /// Group.
        gid: u32,
    },
    /// Removes a name as S3's DELETE does: its directory gets no marker. Reply [`OpReply::Done`].
    Delete {
        /// Directory.
        parent: InodeId,
        /// Name.
        name: Name,
        /// What the name must be.
        what: Deleted,
    },
    /// Cancels the operation with the same sequence number (docs/change/PROTOCOL.md, R131). If this
    /// metadata shard has already decided that operation, the reply is the operation's. Otherwise
    /// the reply is `Invalid`, and the shard will never carry the operation out.
    Cancel {
        /// The metadata shard.
        shard: u8,
    },
    /// Makes changes in directories that are delegated to the session, and asks for more (R143).
    /// Reply [`OpReply::Batched`].
    Batch(Batch),
    /// Unlocks the ranges that the session's owners have locked through an open file (R74). Reply
    /// [`OpReply::Done`].
    ReleaseLocks {
        /// File.
        inode: InodeId,
        /// As in [`Op::Lock`].
        file: u64,
    },
}

/// Which existing file a new file may replace. Any other existing file gives `Exists`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Replace {
    /// None.
    Nothing,
    /// Any file, as a rename does.
    Any,
    /// This inode, if its ctime is still this one. `NotFound` if the name doesn't exist.
    Version(InodeId, Time),
}

/// A file that appears with all its bytes (docs/change/PROTOCOL.md, R50).
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Publish {
    /// What the file may replace.
    pub replace: Replace,
    /// Directory.
    pub parent: InodeId,
    /// Name.
    pub name: Name,
    /// Permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Its bytes.
    pub source: Source,
}

/// Where the bytes of a [`Publish`] are.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Source {
    /// In the request, as inline data (R142). `TooLarge` above [`InlineData::BYTES_MAX`], and if
    /// the table of inline data is full.
    InlineData(InlineData),
    /// On the nodes, in a file of [`Op::Reserve`].
    Reserved {
        /// A handle of that file.
        handle: HandleId,
        /// Ends and times of what was written so far.
        commit: CommitWrite,
        /// For a PUT of S3. The directory then gets no marker.
        object: Option<Box<NewObject>>,
    },
}

impl Op {
    /// The inline data of the file that the operation publishes, if any.
    pub fn inline_data(&self) -> Option<&InlineData> {
        match self {
            Self::Publish(Publish { source: Source::InlineData(inline_data), .. }) => {
                Some(inline_data)
            }
            _ => None,
        }
    }
}

/// Maximum number of handles in one [`Op::Release`].
pub const RELEASES_MAX: usize = 256;

/// A client's report of its writes (PROTOCOL §4). The size becomes the highest end, but each end is
/// first clipped by later truncates. So a close never regrows a file that another client truncated.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct CommitWrite {
    /// The inode.
    pub inode: InodeId,
    /// Per generation written: one past the last byte of this writer's acked writes.
    pub ends: Vec<(Generation, u64)>,
    /// Time of the last change. It becomes the ctime, and also the mtime unless `set` has one.
    pub mtime: Option<Time>,
    /// Attribute changes sent with this commit (never a size).
    pub set: SetAttr,
}

/// An opened file.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Opened {
    /// Its attributes after the open.
    pub attr: Attr,
    /// The handle.
    pub handle: HandleId,
    /// The grant, of the mode that the client asked for.
    pub grant: SignedGrant,
    /// Whether Create made the file.
    pub created: bool,
    /// Lineage the handle is bound to.
    pub lineage: Lineage,
    /// After [`Op::Append`]: other sessions have the file open for writing.
    pub has_other_writers: bool,
    /// The file is new or open for writing, and write-through: see [`OpReply::WriteThrough`].
    pub is_write_through: bool,
}

/// Replies to mutations. The state machine returns [`crate::command::OpOutcome`]; the server signs
/// the grants in it and makes this reply.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum OpReply {
    /// Done.
    Done,
    /// The inode after the change.
    Attr(Attr),
    /// An opened file.
    Opened(Box<Opened>),
    /// A job that the session holds.
    Job(Box<JobInfo>),
    /// The attributes of a write-through file after a commit or a put. The client has to end each
    /// fsync and close of the file with [`AdminCall::Store`](crate::AdminCall::Store).
    WriteThrough(Attr),
    /// A batch is in the log.
    Batched(Box<Batched>),
}
