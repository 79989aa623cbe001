//! A namespace outside of a cluster: `ebb meta dump` and `ebb meta load`.
//!
//! A dump is text, one JSON document per line: a [`Head`], a [`Record`] per name with directories
//! before their entries, and an [`End`] with the CRC-32C of all bytes before its line. It describes
//! names and their objects in the bucket, not the tables of the state machine, so it stays valid
//! when these change. It has no data that only data nodes had, but marks such files
//! ([`Record::unstored`]).

use crate::attr::{FileKind, Time};
use rkyv::{Archive, Deserialize, Serialize};

/// Version of the format; a reader refuses a higher one.
pub const DUMP_VERSION: u32 = 1;
/// Maximum number of records in one page or call, so that the longest ones fit into a frame.
pub const RECORDS_MAX: usize = 500;
/// Maximum size of a record: a path, a key, a link's target, all escaped.
pub const RECORD_BYTES_MAX: usize = 64 << 10;

fn is_false(b: &bool) -> bool {
    !b
}
fn is_zero(n: &u32) -> bool {
    *n == 0
}

/// First line.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Head {
    /// [`DUMP_VERSION`].
    pub ebb_dump: u32,
    /// The cluster, as text.
    pub cluster: String,
    /// The leader's clock, ns since 1970.
    pub taken_ns: i64,
    /// About how many records follow.
    pub records: u64,
}

/// Last line.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct End {
    /// Number of records.
    pub end: u64,
    /// Number of records with `unstored`.
    pub unstored: u64,
    /// CRC-32C of all lines before, line feeds included.
    pub crc32c: u32,
}

/// An object of the bucket.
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
pub struct Object {
    /// Its key.
    pub key: String,
    /// Its etag.
    pub etag: String,
    /// Its length.
    pub length: u64,
    /// How many bytes from the object's start the file uses; a truncate has removed the rest.
    pub valid: u64,
}

/// A name and its inode.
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
pub struct Record {
    /// From the root, without a slash at either end; empty: the root.
    pub path: String,
    /// Kind of the inode.
    pub kind: FileKind,
    /// Permission bits.
    pub mode: u32,
    /// Owner.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub uid: u32,
    /// Group.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub gid: u32,
    /// Bytes; 0 for directories.
    pub size: u64,
    /// Last access, ns since 1970.
    pub atime: Time,
    /// Last change of the content.
    pub mtime: Time,
    /// Last change of anything.
    pub ctime: Time,
    /// Target of a symbolic link.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub target: Vec<u8>,
    /// The object with its bytes; for a directory its marker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object: Option<Object>,
    /// Known only from a listing: the attributes must still be read from the object.
    #[serde(default, skip_serializing_if = "is_false")]
    pub unseen: bool,
    /// The object is not at the path, or lacks these attributes.
    #[serde(default, skip_serializing_if = "is_false")]
    pub dirty: bool,
    /// Data nodes had bytes of it that the bucket didn't have.
    #[serde(default, skip_serializing_if = "is_false")]
    pub unstored: bool,
    /// Its data was lost with a node.
    #[serde(default, skip_serializing_if = "is_false")]
    pub lost: bool,
    /// For a directory: everything below its prefix is known.
    #[serde(default, skip_serializing_if = "is_false")]
    pub listed: bool,
    /// The object has metadata of other programs ([`crate::flush::IngestAttrs::foreign`]).
    #[serde(default, skip_serializing_if = "is_false")]
    pub foreign: bool,
    /// Extended attributes, in the text form of an object's metadata ([`crate::xattr::text`]).
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub xattrs: String,
}

/// A page of a dump.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DumpPage {
    /// Number of the dump, for the next call.
    pub dump: u64,
    /// The cluster.
    pub cluster: String,
    /// When the dump began.
    pub taken: Time,
    /// Number of inodes.
    pub inodes: u64,
    /// Names, directories before their entries.
    pub records: Vec<Record>,
    /// Where the next page begins; `None`: this is the last one.
    pub next: Option<Vec<u8>>,
}

/// Steps of a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum LoadStep {
    /// Allows nothing but loads from now on. Refused unless the namespace is empty and has no
    /// session. Repeated, it continues an unfinished load.
    Begin,
    /// Loads records; skips those whose name exists already.
    Records,
    /// Ends the load: clients may connect.
    End,
}
