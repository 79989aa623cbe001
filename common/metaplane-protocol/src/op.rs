//! Operations of a client that change the namespace. Each is one command in the Raft log, and takes
//! effect atomically and exactly once.

use crate::attr::{Attr, FileKind, SetAttr, UnixNanos};
use crate::batch::{BatchReply, ChangeBatch};
use crate::job::{JobHints, JobInfo, TmpfileTargetDirKind};
use crate::lock::RangeLockRequest;
use crate::object::{DeleteTarget, GatewayPutMetadata};
use crate::xattr::SetXattrCondition;
use ebb_dataplane_protocol::codec::{Needs, Since};
use ebb_dataplane_protocol::{Generation, HandleId, InlineData, InodeId, Lineage, SignedGrant};
use rkyv::{Archive, Deserialize, Serialize};

/// Rename must not replace an existing target (RENAME_NOREPLACE).
pub const RENAME_NOREPLACE: u32 = 1;
/// Exchange the two names (RENAME_EXCHANGE).
pub const RENAME_EXCHANGE: u32 = 2;
/// Fail with `Busy` if the target is open for writing, or has unflushed data (R261). Linux has no
/// such flag.
pub const RENAME_KEEP_WRITTEN: u32 = 1 << 16;

/// The name of a directory entry: 1 to 255 bytes, without `/` and NUL.
pub type EntryName = Vec<u8>;

/// How a file is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct OpenMode {
    /// Whether the file is opened for writing. The same log entry then marks the file dirty, so
    /// that the metadata plane knows this before a data node gets any bytes (I2).
    pub write: bool,
    /// Whether to truncate the file to size zero (O_TRUNC). The truncate also raises the file's
    /// write generation, a number that each write carries. So data nodes can drop the writes from
    /// before the truncate, and keep the later ones.
    pub truncate: bool,
    /// Whether an open for writing leaves a clean file clean, so that local caches go on serving it
    /// (R248). The handle counts as a writer's, but its grant allows only reads until an
    /// [`Op::Regrant`]. A flush leaves each writer's handle in that state, too.
    #[rkyv(with = Since<2>)]
    pub defers_write_grant: bool,
    /// Whether the program has had the file open since earlier, as in NFS: under a delegation, or
    /// in a session that has ended. Its writes then continue the file, and don't replace it (R280).
    #[rkyv(with = Since<2>)]
    pub is_reclaim: bool,
}

/// A client's operation that changes the namespace or its open files.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Op {
    /// Creates a regular file, and opens it as `open` says. If the file exists already, the
    /// operation fails with `Exists` when `exclusive` is set, and otherwise opens the existing
    /// file. Reply [`OpReply::Opened`].
    Create {
        /// The directory in which the file is created.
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
        /// The inode of the file to open.
        inode: InodeId,
        /// How the file is opened.
        open: OpenMode,
    },
    /// Asks for a new signed access grant for an open handle. The grant lets the client read or
    /// write the file on data nodes. The client needs a new grant:
    ///
    /// - after a data node has replied `NeedGrant`, `StaleLayout` or `StaleGeneration`
    /// - after a change of the cluster map
    /// - before its first write through a handle whose grant so far allows only reads
    ///
    /// Fails with `Stale` if another S3 writer has replaced the file's object. Reply
    /// [`OpReply::Opened`].
    Regrant {
        /// The handle of the open file for which the client needs a new access grant.
        handle: HandleId,
        /// Whether the client also needs permission to write the file on data nodes, not only to
        /// read it.
        write: bool,
        /// The file offset in bytes up to which the client plans to write, or 0. The new access
        /// grant allows writes at least up to this offset.
        write_end: u64,
    },
    /// Tells the leader how far and when the client has written a file, so that the file's size and
    /// times are updated. Sent on close or fsync. Reply [`OpReply::Attr`] or
    /// [`OpReply::WriteThrough`].
    Commit(WriteCommitRequest),
    /// Changes attributes, for chmod, chown, utimens and truncate. Reply [`OpReply::Attr`].
    SetAttr {
        /// The inode whose attributes are changed.
        inode: InodeId,
        /// The attributes to change.
        set: SetAttr,
    },
    /// Creates a directory. Reply [`OpReply::Attr`].
    Mkdir {
        /// The directory in which the new directory is created.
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
        /// The directory that contains the entry to remove.
        parent: InodeId,
        /// The name in the directory.
        name: EntryName,
        /// A user who may remove or replace only its own names in a sticky directory (R293).
        #[rkyv(with = Since<3>)]
        caller_uid: Option<u32>,
    },
    /// Removes an empty directory. Reply [`OpReply::Done`].
    Rmdir {
        /// The directory that contains the directory to remove.
        parent: InodeId,
        /// The name in the directory.
        name: EntryName,
        /// A user who may remove or replace only its own names in a sticky directory (R293).
        #[rkyv(with = Since<3>)]
        caller_uid: Option<u32>,
    },
    /// Renames a file or directory. Reply [`OpReply::Done`].
    ///
    /// If the new name exists, the same log entry removes the replaced file, and schedules the
    /// deletion of its S3 object and dirty data. That deletion is tied to the replaced file, not to
    /// the name, so it never hits the renamed file (I6).
    Rename {
        /// The directory that contains the entry before the rename.
        parent: InodeId,
        /// The entry's name before the rename.
        name: EntryName,
        /// The directory that contains the entry after the rename.
        new_parent: InodeId,
        /// The entry's name after the rename.
        new_name: EntryName,
        /// A combination of [`RENAME_NOREPLACE`], [`RENAME_EXCHANGE`] and [`RENAME_KEEP_WRITTEN`].
        flags: u32,
        /// A user who may remove or replace only its own names in a sticky directory (R293).
        #[rkyv(with = Since<3>)]
        caller_uid: Option<u32>,
    },
    /// Closes up to [`HANDLES_PER_RELEASE_MAX`] file handles that have no unreported writes. No
    /// system call waits for this operation, so the client can collect many handles for one log
    /// entry. Unknown handles were closed before, and are ignored. Reply [`OpReply::Done`].
    Release {
        /// The handles to close.
        handles: Vec<HandleId>,
    },
    /// Creates a file without a name and opens it for writing, as O_TMPFILE does. The file is
    /// marked dirty at once, before a data node gets any bytes (I2). The file is deleted when its
    /// last handle is closed, unless [`Op::Publish`] or [`Op::Link`] gives it a name. Reply
    /// [`OpReply::Opened`].
    CreateTmpfile {
        /// The kind of directory in which the file will get its name: an ordinary directory, or the
        /// temporary directory of a job.
        purpose: TmpfileTargetDirKind,
        /// The metadata shard to which the client sends this operation first. The file can later be
        /// linked only into a directory of the shard that created it.
        shard: u8,
        /// The directory in which the tmpfile will later get its name. The file inherits the
        /// directory's volume and number of replicas. If the directory has moved to another
        /// metadata shard, that shard creates the file.
        dir: InodeId,
    },
    /// Creates a file under a name, so that it appears atomically with all its bytes. The bytes are
    /// either in the request, or already written to a tmpfile from [`Op::CreateTmpfile`].
    /// Reply [`OpReply::Attr`] or [`OpReply::WriteThrough`].
    Publish(AtomicFilePublishRequest),
    /// Locks or unlocks a byte range of a file that the session has open. If another owner's lock
    /// conflicts, the operation fails with [`FsError::Locked`](crate::FsError::Locked). With `wait`
    /// set, the error is `Again` instead, so that the request is retried. Reply [`OpReply::Done`].
    Lock {
        /// The inode of the file to lock or unlock.
        inode: InodeId,
        /// The client's id for the open file description on which the program called `fcntl` or
        /// `flock`. A session never reuses such an id.
        file: u64,
        /// The range, and the kind of lock.
        lock: RangeLockRequest,
        /// Whether to wait on a conflict. The leader then replies when the lock is free, or with
        /// `Again` after about a second.
        wait: bool,
    },
    /// Creates a hard link to a file or a symbolic link. An inode can have at most
    /// [`HARD_LINKS_PER_INODE_MAX`](crate::attr::HARD_LINKS_PER_INODE_MAX) names. Also gives a
    /// tmpfile ([`Op::CreateTmpfile`]) its first name. Reply [`OpReply::Attr`].
    Link {
        /// The file that gets another name.
        inode: InodeId,
        /// Directory of the new name.
        parent: InodeId,
        /// The name of the new hard link.
        name: EntryName,
    },
    /// Sets or removes an extended attribute ([`crate::xattr`]). `Exists` or `NoAttribute` if `how`
    /// doesn't allow it; `NoSpace` if the inode's attributes would not fit into an object's
    /// metadata. Reply [`OpReply::Attr`].
    SetXattr {
        /// The inode whose extended attribute is set or removed.
        inode: InodeId,
        /// The name of the extended attribute.
        name: EntryName,
        /// The attribute's new value; `None` removes the attribute.
        value: Option<Vec<u8>>,
        /// Whether setting the attribute requires that it exists already, or that it doesn't (the
        /// flags of `setxattr`). A removal always fails if the attribute doesn't exist.
        how: SetXattrCondition,
    },
    /// Makes a symbolic link, a named pipe, a socket or a device
    /// ([`FileKind::has_content_in_inode`]). Reply [`OpReply::Attr`].
    Mknod {
        /// The directory in which the new inode is created.
        parent: InodeId,
        /// The name in the directory.
        name: EntryName,
        /// The kind of inode to create.
        kind: FileKind,
        /// The content of the new inode: the target of a symbolic link, or a device's number as
        /// "MAJOR:MINOR" ([`format_device_number`](crate::attr::format_device_number)). Empty for a
        /// pipe or a socket.
        content: Vec<u8>,
        /// Permission bits.
        mode: u32,
        /// The owner's user id.
        uid: u32,
        /// The owning group's id.
        gid: u32,
    },
    /// Takes a file's append lock, so that only this session appends (docs/change/PROTOCOL.md,
    /// R71). While the session has the lock, no other session can open the file for writing or set
    /// its size. The lock ends when the session closes the file or unlocks it
    /// ([`crate::lock::new_append_lock_request`]). Reply [`OpReply::Opened`].
    Append {
        /// The file to which the session wants to append.
        inode: InodeId,
        /// The session's open handle of the file. `None`: the session has no handle yet, so the
        /// append operation also opens the file for writing.
        handle: Option<HandleId>,
    },
    /// Creates a job: a temporary directory that exists as long as this session keeps it alive
    /// ([`crate::job`]). Reply [`OpReply::Job`].
    BeginJob {
        /// A text chosen by the user. It becomes part of the name of the new temporary directory.
        label: String,
        /// The capacity, throughput and latency that the job will probably need.
        hints: JobHints,
        /// For how many ms from now the job's temporary directory stays, even if the calling
        /// client's session ends.
        hold_ms: u64,
    },
    /// Makes this session the one that keeps an existing job (a temporary directory) alive. Reply
    /// [`OpReply::Job`].
    HoldJob {
        /// The job's number.
        job: u64,
        /// For how many ms from now the job's temporary directory stays, even if the calling
        /// client's session ends.
        hold_ms: u64,
    },
    /// Ends a job, and so deletes its temporary directory. From now on no session can add a name in
    /// that directory, and its files are removed. Reply [`OpReply::Done`].
    EndJob {
        /// The job's number.
        job: u64,
    },
    /// Grows a file to at least `size` bytes, as fallocate does. Unlike a truncate, it keeps all
    /// writes of other clients. Reply [`OpReply::Attr`].
    Extend {
        /// The file to grow.
        inode: InodeId,
        /// The size in bytes to which the file grows. A file that is already larger keeps its size.
        size: u64,
    },
    /// Creates a directory like [`Op::Mkdir`], but writes no marker object `dir/` to S3
    /// (docs/change/PROTOCOL.md, R127).
    MkdirWithoutMarker {
        /// The directory in which the new directory is created.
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
    /// Removes a directory entry with the semantics of S3's DELETE. Reply [`OpReply::Done`].
    ///
    /// An unlink may write a marker object `dir/` to S3, so that the emptied parent directory
    /// survives there. This operation never writes that marker.
    Delete {
        /// The directory that contains the entry to delete.
        parent: InodeId,
        /// The name in the directory.
        name: EntryName,
        /// The kind of inode that the name must refer to.
        what: DeleteTarget,
    },
    /// Cancels an earlier operation of the session. The client sends the cancel under that
    /// operation's sequence number (docs/change/PROTOCOL.md, R131).
    ///
    /// If this metadata shard has already decided the operation, the client gets the operation's
    /// reply. Otherwise the reply is `Invalid`, and the shard will never carry the operation out.
    Cancel {
        /// The metadata shard that got the operation which is being cancelled.
        shard: u8,
    },
    /// Applies the changes that the client made locally in its delegated directories, and requests
    /// more delegations (R143). Reply [`OpReply::Batched`].
    Batch(ChangeBatch),
    /// Releases all byte-range locks that the session took through one open file description,
    /// whichever lock owner took them (R74). Reply [`OpReply::Done`].
    ReleaseLocks {
        /// The inode of the file whose locks are released.
        inode: InodeId,
        /// The client's number for the open file description, as in [`Op::Lock`].
        file: u64,
    },
    /// Gives grants for the files that a change batch will commit (R252). Reply
    /// [`OpReply::Staged`].
    Stage(crate::staging::StageRequest),
}

/// Which existing file a new file may replace. Any other existing file gives `Exists`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum FileReplaceCondition {
    /// The name must not exist yet: the new file never replaces an existing file.
    Nothing,
    /// The new file may replace any file, as in a rename.
    Any,
    /// The new file may replace only this inode, and only if the inode still has this ctime. Fails
    /// with `NotFound` if the name doesn't exist.
    Version(InodeId, UnixNanos),
    /// Like [`Self::Version`], but without a ctime any will do. Fails with `Busy` if the inode is
    /// open for writing, or has unflushed data (R261).
    WithoutWriter(#[rkyv(with = Needs<2>)] InodeId, #[rkyv(with = Needs<2>)] Option<UnixNanos>),
}

impl FileReplaceCondition {
    /// Whether the name must exist.
    pub fn needs_old_file(self) -> bool {
        matches!(self, Self::Version(..) | Self::WithoutWriter(..))
    }
}

/// The arguments of [`Op::Publish`], which makes a file appear atomically with all its bytes
/// (docs/change/PROTOCOL.md, R50).
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct AtomicFilePublishRequest {
    /// Says which existing file of the same name, if any, the new file may replace.
    pub replace_condition: FileReplaceCondition,
    /// The directory in which the new file appears.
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

/// Where the bytes of a new file are when [`Op::Publish`] gives the file its name: in the request
/// itself, or on data nodes.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum NewFileContentSource {
    /// The request itself carries the bytes of a small file. The metadata plane keeps them until
    /// the flush to S3 (R142). Fails with `TooLarge` above [`InlineData::BYTES_MAX`], or if the
    /// metadata plane has no room for more file content.
    InlineData(InlineData),
    /// The client has already written the new file's bytes to data nodes, into a file without a
    /// name that [`Op::CreateTmpfile`] created.
    Reserved {
        /// The client's handle of the tmpfile to which it has written the new file's content.
        handle: HandleId,
        /// The end offsets and the time of the client's writes to the file, as reported at a close.
        /// They give the new file's size and times.
        commit: WriteCommitRequest,
        /// The etag and HTTP headers, if the file comes from a PUT through the S3 gateway. Such a
        /// PUT doesn't create a marker object for the parent directory, just as in S3 itself.
        object: Option<Box<GatewayPutMetadata>>,
    },
}

impl Op {
    /// Returns the bytes of a small new file, if this operation is an [`Op::Publish`] that carries
    /// them in the request.
    pub fn inline_data(&self) -> Option<&InlineData> {
        match self {
            Self::Publish(AtomicFilePublishRequest {
                content_source: NewFileContentSource::InlineData(inline_data),
                ..
            }) => Some(inline_data),
            _ => None,
        }
    }
}

/// Maximum number of handles in one [`Op::Release`].
pub const HANDLES_PER_RELEASE_MAX: usize = 256;

/// A client's report of how far and when it has written a file (PROTOCOL R11–R17). The file grows
/// to the end of the highest write, but bytes that a later truncate has cut off don't count. So a
/// close never regrows a file that another client has truncated.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct WriteCommitRequest {
    /// The file that the client has written.
    pub inode: InodeId,
    /// The highest end offset of the client's acknowledged writes, for each write generation in
    /// which the client wrote. The generation shows whether the writes came before or after a
    /// truncate.
    pub end_offsets_by_generation: Vec<(Generation, u64)>,
    /// The time of the client's last change to the file. It becomes the file's ctime. It also
    /// becomes the mtime, unless `attr_changes` sets an mtime.
    pub mtime: Option<UnixNanos>,
    /// Attribute changes that the client sends together with the report of its writes. Never
    /// contains a size.
    pub attr_changes: SetAttr,
}

/// The reply to an open: the file's attributes, its handle, and the permission to access its data
/// on data nodes.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct OpenFileReply {
    /// The file's attributes after the open.
    pub attr: Attr,
    /// The handle that identifies this open file in the client's later requests.
    pub handle: HandleId,
    /// The signed access grant that the client shows to data nodes. It allows reads, and also
    /// writes if the client asked for write access.
    pub grant: SignedGrant,
    /// Whether Create made the file.
    pub is_newly_created: bool,
    /// The file's object lineage at the time of the open. This counter rises when another S3 writer
    /// replaces the file's object, and the handle is then stale.
    pub object_lineage: Lineage,
    /// Whether other sessions have the file open for writing. Set only in the reply to
    /// [`Op::Append`], and to an open for reading alone.
    pub has_other_writers: bool,
    /// Whether the file is write-through: fsync and close must wait until S3 has the data
    /// ([`OpReply::WriteThrough`]). Set only if the file is new or open for writing.
    pub is_write_through: bool,
    /// The newest write generation that a truncate has cut (R290). Set only with a write grant.
    #[rkyv(with = Since<3>)]
    pub last_truncated_generation: Option<Generation>,
}

/// The leader's reply to a client's mutation. The server builds it from the state machine's
/// [`crate::command::OpOutcome`], and signs any permission to access a file on data nodes.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum OpReply {
    /// The request succeeded, and has no further result.
    Done,
    /// The inode after the change.
    Attr(Attr),
    /// An opened file.
    Opened(Box<OpenFileReply>),
    /// The job (a temporary directory) that the operation created or took over. The client's
    /// session now keeps the job alive.
    Job(Box<JobInfo>),
    /// The file's attributes after [`Op::Commit`] or [`Op::Publish`], if the file is write-through.
    /// Each fsync and close of such a file must wait for S3. So before that call returns, the
    /// client must have the file flushed with [`AdminCall::Store`](crate::AdminCall::Store).
    WriteThrough(Attr),
    /// The reply to [`Op::Batch`]: the batch is in the Raft log.
    Batched(Box<BatchReply>),
    /// The reply to [`Op::Stage`]: a grant for each file. `None`: the batch can't commit that file,
    /// or was applied already.
    Staged(Vec<Option<SignedGrant>>),
}
