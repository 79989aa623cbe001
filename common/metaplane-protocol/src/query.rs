//! Linearizable reads.

use crate::attr::Attr;
use crate::job::JobInfo;
use crate::lease::CacheLease;
use crate::lock::{ConflictingLock, RangeLockRequest};
use crate::op::EntryName;
use crate::rights::TokenRights;
use crate::xattr::Xattrs;
use ebb_dataplane_protocol::{ClusterMap, HandleId, InodeId, Lineage, MapVersion, SignedGrant};
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of entries in one page of a directory.
pub const DIR_PAGE_ENTRIES_MAX: u32 = 1000;

/// Maximum number of files that are prefetched with another file.
pub const PREFETCH_FILES_MAX: u32 = 64;

/// A linearizable read of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Query {
    /// Looks up a name in a directory. If the directory isn't completely listed, the leader asks S3
    /// first. Reply [`QueryReply::Attr`].
    Lookup {
        /// The directory.
        parent: InodeId,
        /// The name in the directory.
        name: EntryName,
        /// How many following entries to prefetch, at most [`PREFETCH_FILES_MAX`]. If not 0, the
        /// reply may be a [`QueryReply::LeasedPage`] with the entry and some of those after it.
        prefetch: u32,
    },
    /// Looks up a path from the root directory; doesn't follow symbolic links. Reply
    /// [`QueryReply::Attr`].
    Resolve {
        /// The names that make up the path.
        path: Vec<EntryName>,
    },
    /// Reads an inode's attributes. Reply [`QueryReply::Attr`].
    GetAttr(InodeId),
    /// Reads a page of a directory's entries in name order, with their attributes. Reply
    /// [`QueryReply::Page`].
    ReadDir {
        /// The directory.
        inode: InodeId,
        /// The page starts after this name. An empty name gives the first page.
        after: EntryName,
        /// Maximum number of entries in the page. Capped at [`DIR_PAGE_ENTRIES_MAX`].
        limit: u32,
    },
    /// Reads the target of a symbolic link. Reply [`QueryReply::Link`].
    ReadLink(InodeId),
    /// The parent of a directory (for `..`). Reply [`QueryReply::Attr`].
    Parent(InodeId),
    /// The cluster map, if it is newer than `known_version`. Reply [`QueryReply::Map`].
    Map {
        /// The version of the cluster map that the caller already has.
        known_version: MapVersion,
        /// Whether to start data nodes, because the caller needs data of a placement group that has
        /// no member.
        wake: bool,
    },
    /// Reads the file system's capacity and usage, for statfs. Reply [`QueryReply::StatFs`].
    StatFs,
    /// Makes the leader compare the file with S3 now. A client sends this after a data node found
    /// that the file's object was replaced (PROTOCOL §9, R35). Reply [`QueryReply::Attr`].
    CompareWithS3(InodeId),
    /// Finds a lock on the file that conflicts with the given lock, as F_GETLK does. Reply
    /// [`QueryReply::Locked`].
    Locked(InodeId, RangeLockRequest),
    /// Announces that the client closed a descriptor of a file with locks, so that a release of the
    /// locks may follow. For a moment, the leader doesn't refuse other clients because of this
    /// session's locks on the file (docs/change/PROTOCOL.md, R74). Reply [`QueryReply::Locked`]
    /// with `None`.
    AnnounceClose(InodeId),
    /// Reads an inode's extended attributes. Reply [`QueryReply::Xattrs`].
    Xattrs(InodeId),
    /// Whether an inode is write-through (docs/change/PROTOCOL.md, R109). Reply
    /// [`QueryReply::IsWriteThrough`].
    IsWriteThrough(InodeId),
    /// Opens a file for reading under an open lease. Unlike a handle, an open lease is kept in the
    /// leader's memory and needs no log entry (docs/change/PROTOCOL.md, R59). Also grants open
    /// leases on files that may be
    /// opened next. Only for sessions with a cache. Reply
    /// [`QueryReply::Fetched`].
    Fetch(InodeId, PrefetchRequest),
    /// Looks up a name and opens its file like [`Query::Fetch`]. The lease also covers the
    /// directory entry. If the file can't be opened under a lease, the reply is that of
    /// [`Query::Lookup`].
    FetchName {
        /// The directory.
        parent: InodeId,
        /// The name in the directory.
        name: EntryName,
    },
    /// All jobs, oldest first ([`crate::job`]). Reply [`QueryReply::Jobs`].
    Jobs,
    /// Reads a page of a directory like [`Query::ReadDir`], but sends no HEAD requests to S3. So
    /// entries may lack attributes ([`AttrCompleteness`]).
    ReadNames {
        /// The directory.
        inode: InodeId,
        /// The page starts after this name. An empty name gives the first page.
        after: EntryName,
        /// Maximum number of entries in the page. Capped at [`DIR_PAGE_ENTRIES_MAX`].
        limit: u32,
    },
    /// Asks what the caller's token allows now. An operator may instead pass the claims of another
    /// token ([`Claims::to_text`](ebb_dataplane_protocol::token::Claims::text)). Fails with `Denied`
    /// if the token was revoked or has expired. Reply [`QueryReply::Rights`].
    Rights(Option<String>),
    /// Asks how many bytes of a file the data nodes hold. Starts no data node, and sends no request
    /// to S3. Reply [`QueryReply::BytesOnNodes`].
    BytesOnNodes(InodeId),
    /// A page of the session's handles in one metadata shard, by inode and handle. Reply
    /// [`QueryReply::Handles`].
    Handles {
        /// The metadata shard.
        shard: u8,
        /// The last handle of the previous page.
        after: Option<(InodeId, HandleId)>,
    },
    /// Reads a file's attributes like [`Query::GetAttr`], but recalls no delegation. If the reply
    /// has no lease, only the lineage and the etag are certain, because the delegation holder's
    /// queued changes can't alter these two (docs/change/PROTOCOL.md, R153).
    Version(InodeId),
}

/// What a [`Query::Fetch`] prefetches. The leader may send less.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PrefetchRequest {
    /// Files to get open leases on, and directories to list and descend into, depth first. Only the
    /// first [`PREFETCH_FILES_MAX`] count.
    pub candidate_inodes: Vec<InodeId>,
    /// Maximum number of files to prefetch, and also of directories to list. Capped at
    /// [`PREFETCH_FILES_MAX`].
    pub files_max: u32,
}

/// A handle of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct OpenHandle {
    /// The file.
    pub inode: InodeId,
    /// The handle.
    pub handle: HandleId,
    /// The file's lineage when the handle was opened.
    pub object_lineage: Lineage,
    /// Whether the handle has ever had a write grant.
    pub has_had_write_grant: bool,
}

/// How much of a [`DirEntry`] is certain. S3's listing shows only an object's size and time; the
/// other attributes are defaults until a HEAD has shown them (docs/change/PROTOCOL.md, R108).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum AttrCompleteness {
    /// Only the name is certain: the object may be a file, a symbolic link or a special file.
    Name,
    /// The name and the kind of inode are certain.
    Kind,
    /// All attributes that `stat` shows are certain.
    Attrs,
}

/// An entry of a directory page.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DirEntry {
    /// The name in the directory.
    pub name: EntryName,
    /// The inode's attributes.
    pub attr: Attr,
    /// Which of the attributes are certain, and not just defaults.
    pub attr_completeness: AttrCompleteness,
}

/// Replies to [`Query`]s.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum QueryReply {
    /// The inode's attributes.
    Attr(Attr),
    /// Attributes with a lease for the client's cache. After [`Query::Lookup`] the lease also
    /// covers the entry; `None`: no such entry.
    Leased(Option<Attr>, CacheLease),
    /// The attributes of the root directory, whose entries are spread over several metadata shards,
    /// with a lease from each shard.
    LeasedRoot(Attr, Vec<CacheLease>),
    /// A page of a directory.
    Page {
        /// Entries in name order.
        entries: Vec<DirEntry>,
        /// Whether this is the last page.
        end: bool,
    },
    /// A page, with a lease for the client's cache.
    LeasedPage(LeasedDirPage),
    /// Target of a link.
    Link(Vec<u8>),
    /// The cluster map; `None`: the caller's version is current.
    Map(Option<ClusterMap>),
    /// Space and counts.
    StatFs(StatFs),
    /// The conflicting lock.
    Locked(Option<ConflictingLock>),
    /// Extended attributes, at most [`XATTRS_TEXT_BYTES_MAX`](crate::xattr::XATTRS_TEXT_BYTES_MAX).
    Xattrs(Xattrs),
    /// Whether the inode is write-through.
    IsWriteThrough(bool),
    /// The file that was opened under a lease. `None`: the client must open the file with a handle
    /// instead.
    Fetched(Option<Box<OpenWithLeaseReply>>),
    /// All jobs, at most [`JOBS_MAX`](crate::job::JOBS_MAX).
    Jobs(Vec<JobInfo>),
    /// What a token allows.
    Rights(TokenRights),
    /// Attributes, and the bytes of the file that data nodes have. `None`: a node doesn't answer.
    BytesOnNodes(Attr, Option<u64>),
    /// A page of the session's handles. A page with fewer than [`DIR_PAGE_ENTRIES_MAX`] is the last
    /// page.
    Handles(Vec<OpenHandle>),
}

/// A page of a directory that a client may cache.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct LeasedDirPage {
    /// Entries in name order.
    pub entries: Vec<DirEntry>,
    /// Whether this is the last page.
    pub is_last_page: bool,
    /// The lease under which the client may cache the directory, its entries and their attributes.
    pub cache_lease: CacheLease,
    /// Whether the directory's files were compared with S3 so recently that an open needs no
    /// further check.
    pub is_revalidated: bool,
}

/// A file with an open lease: the client may open it for reading without a handle.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct FileWithOpenLease {
    /// The inode's attributes.
    pub attr: Attr,
    /// The grant to read the file from data nodes.
    pub grant: SignedGrant,
}

/// The reply to [`Query::Fetch`]. All files and listings in it come from one state of the
/// namespace, and were compared with S3 so recently that an open needs no further check.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct OpenWithLeaseReply {
    /// The lease under which the client may cache the whole reply. The open leases in the reply
    /// have the same number.
    pub cache_lease: CacheLease,
    /// The file of the query.
    pub opened_file: FileWithOpenLease,
    /// Prefetched files, which the client may open next without a request.
    pub prefetched_files: Vec<FileWithOpenLease>,
    /// Directories, each with all its entries; at most [`DIR_PAGE_ENTRIES_MAX`] entries in all.
    pub prefetched_dirs: Vec<(InodeId, Vec<DirEntry>)>,
}

/// The capacity and usage of the file system, for statfs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct StatFs {
    /// Number of inodes in the metadata.
    pub used_inode_count: u64,
    /// Bytes of all known files.
    pub used_bytes: u64,
    /// Bytes of the nodes' devices.
    pub capacity_bytes: u64,
    /// Bytes not yet in S3.
    pub dirty_bytes: u64,
    /// A counter that grows while uploads of large files make progress. `dirty_bytes` doesn't show
    /// that progress, because it falls only when an upload is complete.
    pub upload_progress_count: u64,
}
