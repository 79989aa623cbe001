//! Linearizable reads.

use crate::attr::Attr;
use crate::job::JobInfo;
use crate::lease::CacheLease;
use crate::lock::{ConflictingLock, RangeLockRequest};
use crate::op::EntryName;
use crate::rights::TokenRights;
use crate::xattr::Xattrs;
use ebb_dataplane_protocol::codec::Needs;
use ebb_dataplane_protocol::{
    ClusterMapUpdate, HandleId, InodeId, Lineage, MapVersion, SignedGrant,
};
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of entries in one page of a directory.
pub const DIR_PAGE_ENTRIES_MAX: u32 = 1000;

/// Maximum number of files that a client can prefetch with one lookup or open, in addition to the
/// file that the request is for.
pub const PREFETCH_FILES_MAX: u32 = 64;

/// Maximum number of paths in one [`Query::FetchPaths`].
pub const FETCH_PATHS_MAX: usize = 256;
/// Maximum number of names in one of those paths.
pub const FETCH_PATH_DEPTH_MAX: usize = 32;

/// A linearizable read of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Query {
    /// Looks up a name in a directory. If the directory isn't completely listed, the leader asks S3
    /// first. Reply [`QueryReply::Attr`].
    Lookup {
        /// The directory in which the name is looked up.
        parent: InodeId,
        /// The name in the directory.
        name: EntryName,
        /// How many of the directory's entries that follow `name` to prefetch, at most
        /// [`PREFETCH_FILES_MAX`]. If not 0, the reply may be a [`QueryReply::LeasedPage`] that
        /// begins with `name`.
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
        /// The directory to list.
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
    /// The changes of the cluster map after `known_version`. Reply [`QueryReply::Map`].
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
    /// that the file's object was replaced, by another tool or by an upload whose reply is missing
    /// (PROTOCOL R35). Reply [`QueryReply::Attr`].
    CompareWithS3(InodeId),
    /// Finds a lock on the file that conflicts with the given lock, as F_GETLK does. Reply
    /// [`QueryReply::Locked`].
    Locked(InodeId, RangeLockRequest),
    /// Announces that the client has closed a descriptor of a locked file, and so may be about to
    /// release the file's locks.
    ///
    /// For a moment, the leader then delays other lock requests that conflict only with this
    /// session's locks, instead of refusing them at once (docs/change/PROTOCOL.md, R74). Reply
    /// [`QueryReply::Locked`] with `None`.
    AnnounceClose(InodeId),
    /// Reads an inode's extended attributes. Reply [`QueryReply::Xattrs`].
    Xattrs(InodeId),
    /// Asks whether an inode is write-through, which means that fsync and close wait until S3 has
    /// the data (docs/change/PROTOCOL.md, R109). Reply [`QueryReply::IsWriteThrough`].
    IsWriteThrough(InodeId),
    /// Opens a file for reading without a Raft log entry. Instead of a handle the client gets an
    /// *open lease*, which only the leader's memory records (docs/change/PROTOCOL.md, R59). The
    /// reply may also have open leases on files that the client is likely to open next. Only for
    /// sessions with a cache. Reply [`QueryReply::Fetched`].
    Fetch(InodeId, OpenPrefetchRequest),
    /// Looks up a name and opens its file for reading, in one request. As with [`Query::Fetch`],
    /// only the leader's memory records the open, so the client gets a lease instead of a handle.
    /// The client may also cache the directory entry under that lease.
    ///
    /// If the file can't be opened in this way, the reply is that of [`Query::Lookup`].
    FetchName {
        /// The directory in which the name is looked up.
        parent: InodeId,
        /// The name in the directory.
        name: EntryName,
    },
    /// Opens many files for reading as [`Query::Fetch`] does, by their paths
    /// (docs/change/PROTOCOL.md, R222). Follows no symbolic link. Reply
    /// [`QueryReply::FetchedPaths`].
    FetchPaths {
        /// The directory at which all paths begin.
        dir: InodeId,
        /// At most [`FETCH_PATHS_MAX`] paths, each with at most [`FETCH_PATH_DEPTH_MAX`] names. The
        /// first path chooses the metadata shard.
        paths: Vec<Vec<EntryName>>,
    },
    /// Lists all jobs, oldest first. A job is a temporary directory for one run of a program
    /// ([`crate::job`]). Reply [`QueryReply::Jobs`].
    Jobs,
    /// Reads a page of a directory like [`Query::ReadDir`], but sends no HEAD requests to S3. So
    /// entries may lack attributes ([`AttrCompleteness`]).
    ReadNames {
        /// The directory to list.
        inode: InodeId,
        /// The page starts after this name. An empty name gives the first page.
        after: EntryName,
        /// Maximum number of entries in the page. Capped at [`DIR_PAGE_ENTRIES_MAX`].
        limit: u32,
    },
    /// Asks what the caller's token allows now. An operator may instead pass the claims of another
    /// token ([`Claims::to_text`](ebb_dataplane_protocol::token::Claims::to_text)). Fails with
    /// `Denied` if the token was revoked or has expired. Reply [`QueryReply::Rights`].
    Rights(Option<String>),
    /// Asks how many bytes of a file the data nodes hold. Starts no data node, and sends no request
    /// to S3. Reply [`QueryReply::BytesOnNodes`].
    BytesOnNodes(InodeId),
    /// A page of the session's handles in one metadata shard, by inode and handle. Reply
    /// [`QueryReply::Handles`].
    Handles {
        /// The metadata shard whose open handles are listed.
        shard: u8,
        /// The last handle of the previous page.
        after: Option<(InodeId, HandleId)>,
    },
    /// Reads a file's attributes like [`Query::GetAttr`], but recalls no delegation. A client uses
    /// this to learn whether an open file's content has changed.
    ///
    /// If the reply has no cache lease, another client may have queued changes that the attributes
    /// lack. Only [`Attr::etag`] and [`Attr::object_lineage`] are reliable then, because queued
    /// changes can't alter them (docs/change/PROTOCOL.md, R153).
    Version(InodeId),
    /// Asks whether any session has the file open for writing. Such a file may be clean. Reply
    /// [`QueryReply::IsOpenForWriting`].
    IsOpenForWriting(#[rkyv(with = Needs<2>)] InodeId),
    /// Asks for the keys below a directory that no path shows. Reply [`QueryReply::HiddenKeys`].
    HiddenKeys(#[rkyv(with = Needs<3>)] InodeId),
    /// Asks for the URL of the cluster's first bucket. Reply [`QueryReply::BucketUrl`].
    BucketUrl(#[rkyv(with = Needs<3>)] ()),
}

/// The further files and directories that a client asks for when it opens a file with
/// [`Query::Fetch`], to save later requests. The leader may send fewer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct OpenPrefetchRequest {
    /// The inodes to prefetch. For a file, the client expects to open it next. For a directory, the
    /// leader should list it and descend into it, depth first.
    ///
    /// The leader looks only at the first [`PREFETCH_FILES_MAX`] inodes.
    pub candidate_inodes: Vec<InodeId>,
    /// Maximum number of files to prefetch. The same limit applies separately to the number of
    /// directories that are listed. Capped at [`PREFETCH_FILES_MAX`].
    pub files_max: u32,
}

/// A file that a session has open, as listed in the reply to [`Query::Handles`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct OpenHandleInfo {
    /// The inode of the open file.
    pub inode: InodeId,
    /// The id of the handle that the session got when it opened the file.
    pub handle: HandleId,
    /// The file's object lineage when the handle was opened. This counter rises when another S3
    /// writer replaces the file's object, and the handle is then stale.
    pub object_lineage: Lineage,
    /// Whether the client was ever granted write access to the file's data through this handle.
    pub has_had_write_grant: bool,
}

/// How much of a [`DirEntry`] is certain. S3's listing shows only an object's size and time; the
/// other attributes are defaults until a HEAD has shown them (docs/change/PROTOCOL.md, R108).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum AttrCompleteness {
    /// Only the entry's name is known, from an S3 listing. The S3 object may be a file, a symbolic
    /// link or a special file.
    Name,
    /// The entry's name and kind of inode are known. Other attributes may still be defaults,
    /// because no HEAD has read them from S3. They may also be outdated, if the entry is a
    /// directory that is delegated to another session.
    Kind,
    /// All attributes that `stat` shows have their real values, not defaults.
    Attrs,
}

/// An entry of a directory page.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DirEntry {
    /// The name in the directory.
    pub name: EntryName,
    /// The inode's attributes.
    pub attr: Attr,
    /// Which fields of `attr` have their real values. For an entry that is known only from an S3
    /// listing, the other fields are defaults.
    pub attr_completeness: AttrCompleteness,
}

/// Replies to [`Query`]s.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum QueryReply {
    /// The inode's attributes.
    Attr(Attr),
    /// An inode's attributes, with a lease that lets the client cache them. In the reply to
    /// [`Query::Lookup`], the client may also cache the directory entry. Attributes of `None` mean
    /// that the name doesn't exist.
    Leased(Option<Attr>, CacheLease),
    /// The attributes of the root directory, and one cache lease from each metadata shard. The
    /// client needs all these leases because the root's entries are spread over the shards.
    LeasedRoot(Attr, Vec<CacheLease>),
    /// A page of a directory.
    Page {
        /// Entries in name order.
        entries: Vec<DirEntry>,
        /// Whether this is the last page.
        end: bool,
    },
    /// A page of a directory's entries, with a lease that lets the client cache them.
    LeasedPage(LeasedDirPage),
    /// The target of a symbolic link.
    Link(Vec<u8>),
    /// The changes of the cluster map after the caller's version.
    Map(ClusterMapUpdate),
    /// The file system's capacity and usage, for statfs.
    StatFs(StatFs),
    /// The existing lock that conflicts with the lock in the query. `None`: there is no conflict.
    Locked(Option<ConflictingLock>),
    /// Extended attributes. Encoded as text, they take at most
    /// [`ENCODED_XATTRS_BYTES_MAX`](crate::xattr::ENCODED_XATTRS_BYTES_MAX) bytes.
    Xattrs(Xattrs),
    /// Whether the inode is write-through: fsync and close wait until S3 has the data.
    IsWriteThrough(bool),
    /// The file that [`Query::Fetch`] has opened for reading without a Raft log entry. `None`: that
    /// wasn't possible, and the client must send an ordinary `Op::Open`.
    Fetched(Option<Box<OpenWithLeaseReply>>),
    /// The files that [`Query::FetchPaths`] has opened. `None`: the leader has opened none.
    FetchedPaths(Option<FetchPathsReply>),
    /// All jobs (temporary directories), at most [`JOBS_MAX`](crate::job::JOBS_MAX).
    Jobs(Vec<JobInfo>),
    /// What a token allows.
    Rights(TokenRights),
    /// The file's attributes, and how many bytes of the file the data nodes hold. The count is
    /// `None` if a node doesn't answer.
    BytesOnNodes(Attr, Option<u64>),
    /// A page of the session's handles. A page with fewer than [`DIR_PAGE_ENTRIES_MAX`] is the last
    /// page.
    Handles(Vec<OpenHandleInfo>),
    /// Whether any session has the file open for writing.
    IsOpenForWriting(#[rkyv(with = Needs<2>)] bool),
    /// The keys that no path shows.
    HiddenKeys(#[rkyv(with = Needs<3>)] crate::admin::HiddenKeys),
    /// The URL of the cluster's first bucket, with its prefix.
    BucketUrl(#[rkyv(with = Needs<3>)] String),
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
    pub is_revalidated_against_s3: bool,
}

/// A file with an open lease: the client may open it for reading without a handle.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct FileWithOpenLease {
    /// The inode's attributes.
    pub attr: Attr,
    /// The signed access grant that lets the client read the file from data nodes.
    pub grant: SignedGrant,
}

/// The reply to [`Query::Fetch`]: the opened file, and prefetched files and listings. All of them
/// come from one consistent snapshot of the namespace. All were recently revalidated against S3, so
/// the client can open the files without a further check.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct OpenWithLeaseReply {
    /// The lease under which the client may cache the whole reply.
    ///
    /// The reply also permits the client to read each of its files without a handle. The same lease
    /// number identifies those permissions, the open leases.
    pub cache_lease: CacheLease,
    /// The file that the client asked to open.
    pub opened_file: FileWithOpenLease,
    /// Prefetched files, which the client may open next without a request.
    pub prefetched_files: Vec<FileWithOpenLease>,
    /// Directories, each with all its entries; at most [`DIR_PAGE_ENTRIES_MAX`] entries in all.
    pub prefetched_dirs: Vec<(InodeId, Vec<DirEntry>)>,
}

/// The reply to [`Query::FetchPaths`].
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct FetchPathsReply {
    /// The lease on the files' attributes. Its number is also that of their open leases. The names
    /// on the paths have no lease.
    pub cache_lease: CacheLease,
    /// The file at each path, in the request's order. `None`: the client must open that path in the
    /// ordinary way. A reply with much inline data covers only the first paths.
    pub files: Vec<Option<FileWithOpenLease>>,
}

/// The capacity and usage of the file system, for statfs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct StatFs {
    /// Number of inodes in the metadata.
    pub used_inode_count: u64,
    /// Total size in bytes of all files in the metadata. S3 objects that haven't been imported yet
    /// don't count.
    pub used_bytes: u64,
    /// Total capacity of the data nodes' devices, in bytes.
    pub capacity_bytes: u64,
    /// Bytes not yet in S3.
    pub dirty_bytes: u64,
    /// A counter that grows while uploads of large files make progress. `dirty_bytes` doesn't show
    /// that progress, because it falls only when an upload is complete.
    pub upload_progress_count: u64,
}
