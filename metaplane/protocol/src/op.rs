//! Operations of a client that change the namespace. Each is one log entry, atomic, exactly once.

use crate::attr::{Attr, FileKind, SetAttr, Time};
use crate::batch::{Batch, Batched, NewFile};
use crate::job::{JobHints, JobInfo, Purpose};
use crate::lock::Lock;
use crate::object::{Deleted, NewObject};
use crate::xattr::XattrMode;
use ebb_dataplane_protocol::{Generation, HandleId, InodeId, Lineage, SignedGrant};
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
        /// Asks for the directory's names as a [`Delegation`], if the file is new. The leader
        /// clears this flag if other sessions add names there ([`crate::own`]).
        delegate: bool,
    },
    /// Opens an existing file. Reply [`OpReply::Opened`].
    Open {
        /// The file.
        inode: InodeId,
        /// How.
        open: OpenMode,
    },
    /// Asks for a fresh grant for an open handle: after `NeedGrant`, `StaleView`,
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
    /// Ends a handle. Reply [`OpReply::Done`].
    Release {
        /// The handle.
        handle: HandleId,
        /// A commit to apply first.
        commit: Option<CommitWrite>,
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
    /// Creates a directory. Reply [`OpReply::Made`].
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
    /// Creates a symbolic link. Reply [`OpReply::Made`].
    Symlink {
        /// Directory.
        parent: InodeId,
        /// Name.
        name: Name,
        /// Target, at most 4095 bytes.
        target: Vec<u8>,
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
    /// ignored: they have ended before. No caller waits for a release, so many share a log entry.
    /// Reply [`OpReply::Done`].
    ReleaseMany {
        /// The handles.
        handles: Vec<HandleId>,
    },
    /// Makes files without a name, as O_TMPFILE does, opened for writing and so already dirty (I2).
    /// They end with their last handle unless [`Op::Publish`] or [`Op::Link`] names them. At most
    /// [`RESERVED_MAX`]. Reply [`OpReply::Reserved`].
    Reserve {
        /// How many.
        files: u32,
        /// What the files are for.
        purpose: Purpose,
        /// The metadata shard that is asked first. A file gets its name in the shard that made it.
        shard: u8,
        /// A directory that the files are for: they are in its volume. If it has moved, its new
        /// metadata shard makes them.
        dir: InodeId,
        /// The files get the copies that this directory asks for, and a name only in such a one.
        in_pool: bool,
    },
    /// Names a reserved file, and commits what was written. Reply [`OpReply::Published`].
    Publish(Publish),
    /// Returns delegations, at most [`RETURNS_MAX`]. Unknown ones are ignored: they were returned
    /// before. Reply [`OpReply::Done`].
    ReturnNames {
        /// Directories, with the stamp of each delegation.
        dirs: Vec<(InodeId, u64)>,
    },
    /// Locks or unlocks a range of a file that the session has open. If another owner's lock
    /// conflicts: `Again` with `wait`, else [`FsError::Locked`](crate::FsError::Locked). Reply
    /// [`OpReply::Done`].
    Lock {
        /// File.
        inode: InodeId,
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
    /// Makes a named pipe, a socket or a device ([`FileKind::is_special`]). Reply
    /// [`OpReply::Made`].
    Mknod {
        /// Directory.
        parent: InodeId,
        /// Name.
        name: Name,
        /// Kind of the special file.
        kind: FileKind,
        /// Number of a device ([`device_of`](crate::attr::device_of)); else 0.
        device: u32,
        /// Permission bits.
        mode: u32,
        /// Owner.
        uid: u32,
        /// Group.
        gid: u32,
    },
    /// Claims the end of a file, so that only this session appends (docs/PROTOCOL.md, R71). Until
    /// the session returns the claim ([`crate::lock::end`]) or closes the file, no other session
    /// opens it for writing or sets its size. Reply [`OpReply::Opened`].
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
    /// Grows a file to at least `size` bytes, as fallocate does. Unlike a truncate it makes no cut,
    /// so it keeps all writes of other clients. Reply [`OpReply::Attr`].
    Extend {
        /// The file.
        inode: InodeId,
        /// Its least size, in bytes.
        size: u64,
    },
    /// Like [`Op::Mkdir`], for a directory that gets no marker (docs/PROTOCOL-GATEWAY.md, R127).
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
    /// Takes the place of another operation with the same sequence number (docs/PROTOCOL.md, R131).
    /// The reply is that operation's, if this metadata shard has decided it. Otherwise the reply is
    /// `Invalid`, and the shard will never carry it out.
    Cancel {
        /// The metadata shard.
        shard: u8,
    },
    /// Makes a small file with all its bytes (docs/PROTOCOL.md, R142). `TooLarge` also if there is
    /// no room for more bodies. Reply [`OpReply::Published`].
    Put {
        /// The file.
        file: NewFile,
        /// What it may replace.
        replace: Replace,
        /// As in [`Op::Create`].
        delegate: bool,
    },
    /// Makes such files in directories that are delegated to the session: all, or none (R143).
    /// Reply [`OpReply::Batched`].
    Batch(Batch),
}

/// Files of one [`Op::Reserve`] at most.
pub const RESERVED_MAX: u32 = 64;
/// Directories of one [`Op::ReturnNames`] at most.
pub const RETURNS_MAX: usize = 256;

/// Gives the names of a directory to one session (docs/PROTOCOL.md, R49). Until it returns them, or
/// ends, no other session adds, removes or looks up a name there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Delegation {
    /// Identifies this delegation. A later delegation, of any directory, has a higher stamp.
    pub stamp: u64,
    /// Longest name that makes a valid S3 key there, in bytes.
    pub name_bytes_max: u32,
}

/// How a reserved file gets its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Naming {
    /// The directory's names are delegated to this session, which knows that this one is free.
    Delegated,
    /// In any directory, and in the place of an existing file if `replace` allows it.
    Added {
        /// What the file may replace.
        replace: Replace,
        /// As in [`Op::Create`].
        delegate: bool,
    },
}

/// Which existing file a new one may replace. If it may not: `Exists`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Replace {
    /// None.
    Nothing,
    /// Any file, as a rename does.
    Any,
    /// This inode, if its ctime is still this one. `NotFound` if the name doesn't exist.
    Version(InodeId, Time),
}

/// Gives a reserved file its name.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Publish {
    /// How.
    pub how: Naming,
    /// A handle of the reserved file.
    pub handle: HandleId,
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
    /// Ends and times of what was written so far.
    pub commit: CommitWrite,
    /// For a PUT of S3. The directory then gets no marker, and its names are not lent.
    pub object: Option<Box<NewObject>>,
}

/// Handles of one [`Op::ReleaseMany`] at most.
pub const RELEASES_MAX: usize = 256;

/// A client's report of its writes (PROTOCOL §4). Ends are merged by max and clipped by later cuts,
/// so a close never regrows a file that another client truncated.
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
    /// After a create: the directory's attributes, as of the create or later. Saves the client its
    /// next request.
    pub parent: Option<Attr>,
    /// After a create: for how many ms, from when the client sent the request, no other session
    /// adds a name to the directory ([`crate::own`]). 0: others may.
    pub names_ms: u32,
    /// After a create: the delegation of the directory's names, if this session got it.
    pub delegation: Option<Delegation>,
    /// After [`Op::Append`]: other sessions have the file open for writing.
    pub has_other_writers: bool,
    /// The file is new or open for writing, and write-through: see [`OpReply::Through`].
    pub is_through: bool,
}

/// Reply to [`Op::Publish`] and [`Op::Put`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Published {
    /// Its attributes.
    pub attr: Attr,
    /// As in [`Opened::parent`].
    pub parent: Option<Attr>,
    /// As in [`Opened::names_ms`]; 0 also recalls the delegation.
    pub names_ms: u32,
    /// The delegation of the directory's names, if the session asked for it and got it.
    pub delegation: Option<Delegation>,
    /// The file is write-through: see [`OpReply::Through`].
    pub is_through: bool,
}

/// Reply to Mkdir, Symlink and Mknod.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Made {
    /// Its attributes.
    pub attr: Attr,
    /// As in [`Opened::names_ms`].
    pub names_ms: u32,
    /// The same for the new directory itself, which is empty.
    pub own_names_ms: u32,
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
    /// A directory, a symbolic link or a special file.
    Made(Box<Made>),
    /// Files without a name, opened.
    Reserved(Vec<Opened>),
    /// A file that now has its name.
    Published(Box<Published>),
    /// A job that the session holds.
    Job(Box<JobInfo>),
    /// A write-through file after a commit. Each fsync and close of it has to end with
    /// [`AdminCall::Store`](crate::AdminCall::Store).
    Through(Attr),
    /// A batch is in the log.
    Batched(Box<Batched>),
}
