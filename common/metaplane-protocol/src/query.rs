//! Linearizable reads.

use crate::attr::Attr;
use crate::job::JobInfo;
use crate::lease::Lease;
use crate::lock::{Lock, Locked};
use crate::op::Name;
use crate::rights::Rights;
use crate::xattr::Xattrs;
use ebb_dataplane_protocol::{ClusterMap, HandleId, InodeId, Lineage, MapVersion, SignedGrant};
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of entries in one page of a directory.
pub const PAGE_ENTRIES_MAX: u32 = 1000;

/// Maximum number of files that are prefetched with another file.
pub const AHEAD_MAX: u32 = 64;

/// A read.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Query {
    /// Looks up a name in a directory. If the directory isn't completely listed, the leader asks S3
    /// first. Reply [`QueryReply::Attr`].
    Lookup {
        /// Directory.
        parent: InodeId,
        /// Name.
        name: Name,
        /// How many following entries to prefetch, at most [`AHEAD_MAX`]. If not 0, the reply may
        /// be a [`QueryReply::LeasedPage`] with the entry and some of those after it.
        ahead: u32,
    },
    /// Looks up a path from the root; doesn't follow symbolic links. Reply [`QueryReply::Attr`].
    Resolve {
        /// Components.
        path: Vec<Name>,
    },
    /// Attributes. Reply [`QueryReply::Attr`].
    GetAttr(InodeId),
    /// A page of a directory in name order, with attributes. Reply [`QueryReply::Page`].
    ReadDir {
        /// Directory.
        inode: InodeId,
        /// Starts after this name; empty: from the start.
        after: Name,
        /// At most this many (and [`PAGE_ENTRIES_MAX`]).
        limit: u32,
    },
    /// Target of a symbolic link. Reply [`QueryReply::Link`].
    ReadLink(InodeId),
    /// The parent of a directory (for `..`). Reply [`QueryReply::Attr`].
    Parent(InodeId),
    /// The cluster map, if it is newer than `have`. Reply [`QueryReply::Map`].
    Map {
        /// Version that the caller has.
        have: MapVersion,
        /// The caller needs data of a group that has no member: start nodes again.
        wake: bool,
    },
    /// Space and counts. Reply [`QueryReply::StatFs`].
    StatFs,
    /// Compares the file with S3 now, because a core found another object at the file's key than
    /// the layout names (PROTOCOL §9, R35). Reply [`QueryReply::Attr`].
    Compare(InodeId),
    /// A lock that conflicts with this one, if any (F_GETLK). Reply [`QueryReply::Locked`].
    Locked(InodeId, Lock),
    /// Announces that a descriptor was closed, perhaps the last one of an open file with locks. For
    /// a moment, the leader refuses no other client because of this session's locks on the file
    /// (docs/change/PROTOCOL.md, R74). Reply [`QueryReply::Locked`], `None`.
    Closing(InodeId),
    /// Extended attributes. Reply [`QueryReply::Xattrs`].
    Xattrs(InodeId),
    /// Whether an inode is write-through (docs/change/PROTOCOL.md, R109). Reply
    /// [`QueryReply::IsWriteThrough`].
    IsWriteThrough(InodeId),
    /// Opens a file for reading under an open lease, which needs no log entry: the leader notes it
    /// in memory (docs/change/PROTOCOL.md, R59). Also grants open leases on files that may be
    /// opened next. Only for sessions with a cache. Reply [`QueryReply::Fetched`].
    Fetch(InodeId, Ahead),
    /// A [`Query::Fetch`] of the file at a name; the lease also covers the entry. If the name has
    /// no file that can be opened under a lease, the reply is that of [`Query::Lookup`].
    FetchName {
        /// Directory.
        parent: InodeId,
        /// Name.
        name: Name,
    },
    /// All jobs, oldest first ([`crate::job`]). Reply [`QueryReply::Jobs`].
    Jobs,
    /// Like [`Query::ReadDir`], but sends no HEAD: entries may lack attributes ([`KnownPart`]).
    ReadNames {
        /// Directory.
        inode: InodeId,
        /// Starts after this name; empty: from the start.
        after: Name,
        /// At most this many (and [`PAGE_ENTRIES_MAX`]).
        limit: u32,
    },
    /// What the caller's token allows now; or, for an operator, a token with these claims
    /// ([`Claims::text`](ebb_dataplane_protocol::token::Claims::text)). `Denied` if it was revoked
    /// or has ended. Reply [`QueryReply::Rights`].
    Rights(Option<String>),
    /// Where a file's data is. Asks data nodes, but starts none, and sends nothing to S3. Reply
    /// [`QueryReply::Held`].
    Held(InodeId),
    /// A page of the session's handles in one metadata shard, by inode and handle. Reply
    /// [`QueryReply::Handles`].
    Handles {
        /// The metadata shard.
        shard: u8,
        /// The last handle of the previous page.
        after: Option<(InodeId, HandleId)>,
    },
    /// Like [`Query::GetAttr`] of a file, but recalls no delegation. In a reply without a lease
    /// only the lineage and the etag are certain: no queued change alters those
    /// (docs/change/PROTOCOL.md, R153).
    Version(InodeId),
}

/// What a [`Query::Fetch`] prefetches. The leader may send less.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Ahead {
    /// Files to get open leases on, and directories to list and descend into, depth first. Only the
    /// first [`AHEAD_MAX`] count.
    pub next: Vec<InodeId>,
    /// At most this many files (and [`AHEAD_MAX`]), and as many directories.
    pub files: u32,
}

/// A handle of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct OpenHandle {
    /// The file.
    pub inode: InodeId,
    /// The handle.
    pub handle: HandleId,
    /// The file's lineage at the open.
    pub lineage: Lineage,
    /// Whether it has had a grant for writing.
    pub write: bool,
}

/// How much of a [`DirEntry`] is certain. S3's listing shows only an object's size and time; the
/// other attributes are defaults until a HEAD has shown them (docs/change/PROTOCOL.md, R108).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum KnownPart {
    /// Only the name: the object may be a symbolic link or a special file.
    Name,
    /// The name and the kind.
    Kind,
    /// All that `stat` shows.
    Attrs,
}

/// An entry of a directory page.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DirEntry {
    /// Name.
    pub name: Name,
    /// Attributes.
    pub attr: Attr,
    /// Which of them are certain.
    pub known: KnownPart,
}

/// Replies to [`Query`]s.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum QueryReply {
    /// Attributes.
    Attr(Attr),
    /// Attributes with a lease for the client's cache. After [`Query::Lookup`] the lease also
    /// covers the entry; `None`: no such entry.
    Leased(Option<Attr>, Lease),
    /// The attributes of a root with names in several metadata shards, and a lease from each shard.
    LeasedRoot(Attr, Vec<Lease>),
    /// A page of a directory.
    Page {
        /// Entries in name order.
        entries: Vec<DirEntry>,
        /// Whether this is the last page.
        end: bool,
    },
    /// A page, with a lease for the client's cache.
    LeasedPage(LeasedPage),
    /// Target of a link.
    Link(Vec<u8>),
    /// The map; `None`: the caller's version is current.
    Map(Option<ClusterMap>),
    /// Space and counts.
    StatFs(StatFs),
    /// The conflicting lock.
    Locked(Option<Locked>),
    /// Extended attributes, at most [`XATTRS_TEXT_BYTES_MAX`](crate::xattr::XATTRS_TEXT_BYTES_MAX).
    Xattrs(Xattrs),
    /// Whether the inode is write-through.
    IsWriteThrough(bool),
    /// An open file; `None`: open it with a handle instead.
    Fetched(Option<Box<Fetched>>),
    /// At most [`JOBS_MAX`](crate::job::JOBS_MAX) jobs.
    Jobs(Vec<JobInfo>),
    /// What a token allows.
    Rights(Rights),
    /// Attributes, and the bytes of the file that data nodes have. `None`: a node doesn't answer.
    Held(Attr, Option<u64>),
    /// Handles. A page with fewer than [`PAGE_ENTRIES_MAX`] is the last one.
    Handles(Vec<OpenHandle>),
}

/// A page of a directory that a client may cache.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct LeasedPage {
    /// Entries in name order.
    pub entries: Vec<DirEntry>,
    /// Whether this is the last page.
    pub end: bool,
    /// Covers the directory, the entries and their attributes.
    pub lease: Lease,
    /// The directory's objects were compared with the bucket recently enough for an open.
    pub compared: bool,
}

/// A file with an open lease: the client may open it for reading without a handle.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct LeasedFile {
    /// Attributes.
    pub attr: Attr,
    /// The grant to read it.
    pub grant: SignedGrant,
}

/// The reply to [`Query::Fetch`]. All its parts come from the same state, and were compared with
/// the bucket recently enough for an open.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct Fetched {
    /// Covers the whole reply. The open leases have this lease's number.
    pub lease: Lease,
    /// The file of the query.
    pub file: LeasedFile,
    /// Files that may be opened next.
    pub ahead: Vec<LeasedFile>,
    /// Directories, each with all its entries; at most [`PAGE_ENTRIES_MAX`] entries in all.
    pub listings: Vec<(InodeId, Vec<DirEntry>)>,
}

/// Space and counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct StatFs {
    /// Inodes known.
    pub inodes: u64,
    /// Bytes of all known files.
    pub used_bytes: u64,
    /// Bytes of the nodes' devices.
    pub capacity_bytes: u64,
    /// Bytes not yet in S3.
    pub dirty_bytes: u64,
    /// Grows while large files go to S3. Their bytes are dirty until the upload is complete.
    pub upload_steps: u64,
}
