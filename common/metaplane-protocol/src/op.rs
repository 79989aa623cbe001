//! Operations of a client that change the namespace. Each is one log entry, atomic, exactly once.

use crate::attr::{Attr, FileKind, SetAttr, UnixNanos};
use crate::batch::{BatchReply, ChangeBatch};
use crate::job::{JobHints, JobInfo, TmpfileDestination};
use crate::lock::RangeLockRequest;
use crate::object::{DeleteTarget, GatewayPutMetadata};
use crate::xattr::XattrMode;
use ebb_dataplane_protocol::{Generation, HandleId, InlineData, InodeId, Lineage, SignedGrant};
use rkyv::{Archive, Deserialize, Serialize};

/// Rename must not replace an existing target (RENAME_NOREPLACE).
pub const RENAME_NOREPLACE: u32 = 1;
/// Exchange the two names (RENAME_EXCHANGE).
pub const RENAME_EXCHANGE: u32 = 2;

/// The name of a directory entry: 1 to 255 bytes, without `/` and NUL.
pub type EntryName = Vec<u8>;

/// How a file is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct OpenMode {
    /// Asks for a write grant: the file becomes dirty in the same log entry (I2).
    pub write: bool,
    /// Truncates the file to size zero, which also starts a new generation of the file.
    pub truncate: bool,
}

/// A client's operation that changes the namespace or its open files.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Op {
    /// Creates a regular file and opens it for writing. If it exists: `Exists` when `exclusive`,
    /// else it is opened with `mode`. Reply [`OpReply::Opened`].
    Create {
        /// The directory.
        parent: InodeId,
        /// The name in the directory.
        name: EntryName,
        /// Permission bits.
        mode: u32,
        /// The owner's user id.
        uid: u32,
        /// The owning group's id.
        gid: u32,
        /// Whether the create fails if the name exists (O_EXCL).
        exclusive: bool,
        /// How the file is opened.
        open: OpenMode,
    },
    /// Opens an existing file. Reply [`OpReply::Opened`].
    Open {
        /// The file.
        inode: InodeId,
        /// How the file is opened.
        open: OpenMode,
    },
    /// Asks for a new grant for an open handle. The client needs one after a data node's
    /// `NeedGrant`, `StaleLayout` or `StaleGeneration`, after a new cluster map, and for the first
    /// write through a handle that was opened for reading. Fails with `Stale` if another program
    /// has replaced the file's object. Reply [`OpReply::Opened`].
    Regrant {
        /// The handle.
        handle: HandleId,
        /// Asks for a write grant.
        write: bool,
        /// The end offset of the highest write that the client plans, or 0. The grant's
        /// `alloc_limit` is raised to cover this offset.
        write_end: u64,
    },
    /// Reports the end offsets and the time of the client's writes, on close or fsync. Reply
    /// [`OpReply::Attr`].
    Commit(WriteCommitRequest),
    /// Changes attributes, for chmod, chown, utimens and truncate. Reply [`OpReply::Attr`].
    SetAttr {
        /// The inode.
        inode: InodeId,
        /// The attributes to change.
        set: SetAttr,
    },
    /// Creates a directory. Reply [`OpReply::Attr`].
    Mkdir {
        /// The directory.
        parent: InodeId,
        /// The name in the directory.
        name: EntryName,
        /// Permission bits.
        mode: u32,
        /// The owner's user id.
        uid: u32,
        /// The owning group's id.
        gid: u32,
    },
    /// Removes a file or symbolic link; an open file stays until it is closed. Reply
    /// [`OpReply::Done`].
    Unlink {
        /// The directory.
        parent: InodeId,
        /// The name in the directory.
        name: EntryName,
    },
    /// Removes an empty directory. Reply [`OpReply::Done`].
    Rmdir {
        /// The directory.
        parent: InodeId,
        /// The name in the directory.
        name: EntryName,
    },
    /// Renames a file or directory. An existing target is removed in the same log entry, which also
    /// takes care of the target's S3 key and dirty data (I6). Reply [`OpReply::Done`].
    Rename {
        /// Old directory.
        parent: InodeId,
        /// Old name.
        name: EntryName,
        /// New directory.
        new_parent: InodeId,
        /// New name.
        new_name: EntryName,
        /// A combination of [`RENAME_NOREPLACE`] and [`RENAME_EXCHANGE`].
        flags: u32,
    },
    /// Closes up to [`HANDLES_PER_RELEASE_MAX`] handles that have no writes to commit. No caller
    /// waits for a release, so many handles can share one log entry. Unknown handles were closed
    /// before, and are ignored. Reply [`OpReply::Done`].
    Release {
        /// The handles to close.
        handles: Vec<HandleId>,
    },
    /// Creates a tmpfile, as O_TMPFILE does. The file is open for writing, and so already dirty
    /// (I2). It is deleted with its last handle, unless [`Op::Publish`] or [`Op::Link`] gives it a
    /// name. Reply [`OpReply::Opened`].
    CreateTmpfile {
        /// Whether the file is meant for a job's directory.
        purpose: TmpfileDestination,
        /// The metadata shard that is asked first. A file gets its name in the shard that made it.
        shard: u8,
        /// The directory that the file is for. The file belongs to the directory's volume, and gets
        /// the directory's number of copies. If the directory has moved to another metadata shard,
        /// that shard creates the file.
        dir: InodeId,
    },
    /// Gives a name to a complete file, so that the file appears atomically with all its bytes.
    /// Reply [`OpReply::Attr`].
    Publish(PublishFileRequest),
    /// Locks or unlocks a range of a file that the session has open. If another owner's lock
    /// conflicts: `Again` with `wait`, else [`FsError::Locked`](crate::FsError::Locked). Reply
    /// [`OpReply::Done`].
    Lock {
        /// The file.
        inode: InodeId,
        /// The client's number for the open file description through which the owner locks. A
        /// session never reuses such a number.
        file: u64,
        /// The range, and the kind of lock.
        lock: RangeLockRequest,
        /// Whether to wait on a conflict. The leader then replies when the lock is free.
        wait: bool,
    },
    /// Gives a file or a symbolic link another name, at most [`LINKS_MAX`](crate::attr::LINKS_MAX)
    /// in all. A file of [`Op::CreateTmpfile`] gets its first name. Reply [`OpReply::Attr`].
    Link {
        /// The file.
        inode: InodeId,
        /// Directory of the new name.
        parent: InodeId,
        /// The new name.
        name: EntryName,
    },
    /// Sets or removes an extended attribute ([`crate::xattr`]). `Exists` or `NoAttribute` if `how`
    /// doesn't allow it; `NoSpace` if the inode's attributes would not fit into an object's
    /// metadata. Reply [`OpReply::Attr`].
    SetXattr {
        /// The inode.
        inode: InodeId,
        /// The name of the extended attribute.
        name: EntryName,
        /// The attribute's new value; `None` removes the attribute.
        value: Option<Vec<u8>>,
        /// Whether the attribute must exist, or must not. To be removed, it must exist.
        how: XattrMode,
    },
    /// Makes a symbolic link, a named pipe, a socket or a device ([`FileKind::has_content_in_inode`]). Reply
    /// [`OpReply::Attr`].
    Mknod {
        /// The directory.
        parent: InodeId,
        /// The name in the directory.
        name: EntryName,
        /// The kind of inode to create.
        kind: FileKind,
        /// The target of a link, or a [`format_device_number`](crate::attr::device_text); else empty.
        content: Vec<u8>,
        /// Permission bits.
        mode: u32,
        /// The owner's user id.
        uid: u32,
        /// The owning group's id.
        gid: u32,
    },
    /// Takes a file's append lock, so that only this session appends (docs/change/PROTOCOL.md,
    /// R71). Until the session releases the lock ([`crate::lock::end`]) or closes the file, no
    /// other session can open the file for writing or set its size. Reply [`OpReply::Opened`].
    Append {
        /// The file.
        inode: InodeId,
        /// The session's handle of the file. With `None`, the operation also opens the file for
        /// writing.
        handle: Option<HandleId>,
    },
    /// Creates a job ([`crate::job`]) with its directory, and makes the session the job's holder.
    /// Reply [`OpReply::Job`].
    BeginJob {
        /// The job's label.
        label: String,
        /// The job's expected needs.
        hints: JobHints,
        /// For how long from now the job lives even if the session ends, in ms.
        hold_ms: u64,
    },
    /// Makes the session the holder of a live job. Reply [`OpReply::Job`].
    HoldJob {
        /// The job's number.
        job: u64,
        /// For how long from now the job lives even if the session ends, in ms.
        hold_ms: u64,
    },
    /// Ends a job. From now on no session can add a name in the job's directory, and the job's
    /// files are removed. Reply [`OpReply::Done`].
    EndJob {
        /// The job's number.
        job: u64,
    },
    /// Grows a file to at least `size` bytes, as fallocate does. Unlike a truncate, it keeps all
    /// writes of other clients. Reply [`OpReply::Attr`].
    Extend {
        /// The file.
        inode: InodeId,
        /// The file's minimum size, in bytes.
        size: u64,
    },
    /// Creates a directory like [`Op::Mkdir`], but without a marker object in S3
    /// (docs/change/PROTOCOL-GATEWAY.md,
    /// R127).
    MkdirWithoutMarker {
        /// The directory.
        parent: InodeId,
        /// The name in the directory.
        name: EntryName,
        /// Permission bits.
        mode: u32,
        /// The owner's user id.
        uid: u32,
        /// The owning group's id.
        gid: u32,
    },
    /// Removes a name as S3's DELETE does: the parent directory gets no marker object in S3. Reply
    /// [`OpReply::Done`].
    Delete {
        /// The directory.
        parent: InodeId,
        /// The name in the directory.
        name: EntryName,
        /// The kind of inode that the name must refer to.
        what: DeleteTarget,
    },
    /// Cancels the operation with the same sequence number (docs/change/PROTOCOL.md, R131). If this
    /// metadata shard has already decided that operation, the reply is the operation's. Otherwise
    /// the reply is `Invalid`, and the shard will never carry the operation out.
    Cancel {
        /// The metadata shard.
        shard: u8,
    },
    /// Applies the changes that the client made locally in its delegated directories, and requests
    /// more delegations (R143). Reply [`OpReply::Batched`].
    Batch(ChangeBatch),
    /// Unlocks the ranges that the session's owners have locked through an open file (R74). Reply
    /// [`OpReply::Done`].
    ReleaseLocks {
        /// The file.
        inode: InodeId,
        /// The client's number for the open file description, as in [`Op::Lock`].
        file: u64,
    },
}

/// Which existing file a new file may replace. Any other existing file gives `Exists`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum ReplaceCondition {
    /// The new file may replace no file.
    Nothing,
    /// The new file may replace any file, as in a rename.
    Any,
    /// The new file may replace only this inode, and only if the inode still has this ctime. Fails
    /// with `NotFound` if the name doesn't exist.
    Version(InodeId, UnixNanos),
}

/// The arguments of [`Op::Publish`], which makes a file appear atomically with all its bytes
/// (docs/change/PROTOCOL.md, R50).
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PublishFileRequest {
    /// What the file may replace.
    pub replace_condition: ReplaceCondition,
    /// The directory.
    pub parent_dir: InodeId,
    /// The name in the directory.
    pub name: EntryName,
    /// Permission bits.
    pub mode: u32,
    /// The owner's user id.
    pub uid: u32,
    /// The owning group's id.
    pub gid: u32,
    /// Where the file's bytes are.
    pub content_source: NewFileContentSource,
}

/// Where the bytes of a [`Publish`] are.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum NewFileContentSource {
    /// The bytes are in the request, as inline data (R142). Fails with `TooLarge` above
    /// [`InlineData::BYTES_MAX`], or if the table of inline data is full.
    InlineData(InlineData),
    /// The bytes are on data nodes, in a tmpfile that [`Op::CreateTmpfile`] created.
    Reserved {
        /// A handle of the tmpfile.
        handle: HandleId,
        /// The end offsets and the time of the writes to the tmpfile.
        commit: WriteCommitRequest,
        /// The etag and headers, if the file comes from a PUT through the S3 gateway. The parent
        /// directory then gets no marker object.
        object: Option<Box<GatewayPutMetadata>>,
    },
}

impl Op {
    /// The inline data of the file that the operation publishes, if any.
    pub fn inline_data(&self) -> Option<&InlineData> {
        match self {
            Self::Publish(PublishFileRequest {
                content_source: NewFileContentSource::InlineData(inline_data),
                ..
            }) => Some(inline_data),
            _ => None,
        }
    }
}

/// Maximum number of handles in one [`Op::Release`].
pub const HANDLES_PER_RELEASE_MAX: usize = 256;

/// A client's report of its writes to a file (PROTOCOL §4). The file grows to the highest end
/// offset, after later truncates have clipped each offset. So a close never regrows a file that
/// another client has truncated.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct WriteCommitRequest {
    /// The inode.
    pub inode: InodeId,
    /// For each generation in which the client wrote, the highest end offset of its acknowledged
    /// writes.
    pub end_offsets_by_generation: Vec<(Generation, u64)>,
    /// Time of the last change. It becomes the ctime, and also the mtime unless `set` has one.
    pub mtime: Option<UnixNanos>,
    /// Attribute changes sent with this commit (never a size).
    pub attr_changes: SetAttr,
}

/// An opened file.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct OpenFileReply {
    /// The file's attributes after the open.
    pub attr: Attr,
    /// The handle.
    pub handle: HandleId,
    /// The grant to read or write the file on data nodes, as the client asked.
    pub grant: SignedGrant,
    /// Whether Create made the file.
    pub is_newly_created: bool,
    /// The file's lineage at the open. The handle becomes stale when the lineage changes, because
    /// another program has replaced the object.
    pub object_lineage: Lineage,
    /// Whether other sessions have the file open for writing. Set only in the reply to
    /// [`Op::Append`].
    pub has_other_writers: bool,
    /// Whether the file is write-through ([`OpReply::WriteThrough`]). Set only if the file is new
    /// or open for writing.
    pub is_write_through: bool,
}

/// Replies to mutations. The state machine returns [`crate::command::OpOutcome`]; the server signs
/// the grants in it and makes this reply.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum OpReply {
    /// The request succeeded, and has no further result.
    Done,
    /// The inode after the change.
    Attr(Attr),
    /// An opened file.
    Opened(Box<OpenFileReply>),
    /// A job that the session holds.
    Job(Box<JobInfo>),
    /// The attributes of a write-through file after a commit or a put. The client has to end each
    /// fsync and close of the file with [`AdminCall::Store`](crate::AdminCall::Store).
    WriteThrough(Attr),
    /// The reply to [`Op::Batch`]: the batch is in the Raft log.
    Batched(Box<BatchReply>),
}
