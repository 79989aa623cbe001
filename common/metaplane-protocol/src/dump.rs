//! The file format in which `ebb meta dump` exports a namespace, and `ebb meta load` imports it.
//!
//! A dump is text with one JSON document per line:
//!
//! 1. a [`DumpHeader`]
//! 2. a [`DumpRecord`] for each path, with directories before their entries
//! 3. a [`DumpTrailer`] with the CRC-32C of all bytes before its line
//!
//! A dump describes paths and their S3 objects, not the state machine's tables. So a dump stays
//! valid when the tables change. Data that isn't flushed to S3 yet is missing from a dump, but the
//! affected files are marked ([`DumpRecord::unstored`]).

use crate::attr::{FileKind, UnixNanos};
use rkyv::{Archive, Deserialize, Serialize};

/// Version of the dump format. A reader refuses a dump with any other version.
pub const DUMP_VERSION: u32 = 1;
/// Maximum number of records that one request or reply carries while a namespace is dumped or
/// loaded. Chosen so that this many of the longest records fit into one network frame.
pub const DUMP_RECORDS_PER_PAGE_MAX: usize = 500;
/// Maximum length in bytes of one line of a namespace dump. That is enough for a [`DumpRecord`]
/// with a path, an S3 key and a symlink target, all escaped.
pub const DUMP_RECORD_BYTES_MAX: usize = 64 << 10;

fn is_false(b: &bool) -> bool {
    !b
}
fn is_zero(n: &u32) -> bool {
    *n == 0
}

/// The first line of a dump.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct DumpHeader {
    /// The version of the dump's format: [`DUMP_VERSION`].
    pub ebb_dump: u32,
    /// The cluster's id, as text.
    pub cluster: String,
    /// When the dump began by the leader's clock, in ns since 1970.
    pub taken_ns: i64,
    /// About how many records follow.
    pub records: u64,
}

/// The last line of a dump, which proves that the dump is complete.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct DumpTrailer {
    /// Number of records in the dump. The field is named `end`, so that this JSON key marks the
    /// dump's last line.
    pub end: u64,
    /// Number of files whose latest data may not have been in the bucket
    /// ([`DumpRecord::unstored`]).
    pub unstored: u64,
    /// CRC-32C of all lines before, line feeds included.
    pub crc32c: u32,
}

/// The S3 object that backs a file or directory in a dump of the namespace.
#[derive(
    Clone,
    Debug,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(deny_unknown_fields)]
pub struct DumpedS3Object {
    /// The object's S3 key.
    pub key: String,
    /// The object's etag.
    pub etag: String,
    /// The object's length in bytes.
    pub length: u64,
    /// How many bytes from the object's start the file uses; a truncate has removed the rest.
    pub valid: u64,
}

/// One line of a dump: a path and the attributes of its inode.
#[derive(
    Clone,
    Debug,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(deny_unknown_fields)]
pub struct DumpRecord {
    /// The path from the root directory, without a slash at either end. The root directory has an
    /// empty path.
    pub path: String,
    /// Kind of the inode.
    pub kind: FileKind,
    /// Permission bits.
    pub mode: u32,
    /// The owner's user id.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub uid: u32,
    /// The owning group's id.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub gid: u32,
    /// The file's size in bytes; 0 for a directory.
    pub size: u64,
    /// Last access, ns since 1970.
    pub atime: UnixNanos,
    /// Time of the last change of the content.
    pub mtime: UnixNanos,
    /// Time of the last change of the inode.
    pub ctime: UnixNanos,
    /// The target of a symbolic link, or a device's number. For a hard link: the path of the file
    /// that it names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub target: Vec<u8>,
    /// The S3 object with the file's bytes. For a directory: the object `dir/` that marks the
    /// directory in S3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object: Option<DumpedS3Object>,
    /// Whether the file is known only from an S3 listing, so that its attributes must still be read
    /// from the object.
    #[serde(default, skip_serializing_if = "is_false")]
    pub unseen: bool,
    /// Whether the inode has any change, such as a rename or new attributes, that isn't flushed to
    /// S3 yet.
    #[serde(default, skip_serializing_if = "is_false")]
    pub dirty: bool,
    /// Whether the file may have had bytes that the bucket didn't have: on data nodes, or as inline
    /// data in the metadata.
    #[serde(default, skip_serializing_if = "is_false")]
    pub unstored: bool,
    /// Whether the file's data was lost with a data node.
    #[serde(default, skip_serializing_if = "is_false")]
    pub lost: bool,
    /// Whether the inode is a directory that the cluster has fully listed from S3.
    #[serde(default, skip_serializing_if = "is_false")]
    pub listed: bool,
    /// Whether the S3 object has metadata that Ebbtide didn't write
    /// ([`crate::flush::AttrsFromS3Object::has_foreign_metadata`]).
    #[serde(default, skip_serializing_if = "is_false")]
    pub foreign: bool,
    /// Extended attributes, in the text form that S3 object metadata uses
    /// ([`crate::xattr::encode_xattrs`]).
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub xattrs: String,
}

/// One reply of the leader to `ebb meta dump`, with the next records of the namespace.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DumpPage {
    /// The number that identifies this run of `ebb meta dump`. The caller passes it to get the next
    /// page of the namespace.
    pub dump_id: u64,
    /// The cluster's id, as text.
    pub cluster_id: String,
    /// When the dump began.
    pub started_at: UnixNanos,
    /// Number of inodes.
    pub inode_count: u64,
    /// The records of this page. A directory comes before its entries.
    pub records: Vec<DumpRecord>,
    /// Where the next page begins; `None`: this is the last one.
    pub next_cursor: Option<Vec<u8>>,
}

/// The steps of loading a dump into an empty namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum DumpLoadStep {
    /// Begins to load a dump, or resumes an unfinished load. Until the load ends, the state machine
    /// refuses new sessions and imports from S3. A new load is refused if there is a session, or a
    /// name that isn't merely imported from the bucket.
    Begin,
    /// Adds the next records of the dump to the namespace. Skips records whose path exists already.
    Records,
    /// Ends the loading of the dump, so that clients may connect.
    End,
}
