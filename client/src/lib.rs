//! Ebbtide's client library: a file system over the metadata plane and the data nodes.
//!
//! Three layers, each usable alone:
//!
//! - [`Cluster`]: a session with the metadata plane (opened, renewed, reopened when it expired),
//!   the cluster map, and one connection per core and lane to the data nodes.
//! - [`FileSystem`]: files and directories by inode, with write buffers, readahead and
//!   close-to-open consistency. It has all that FUSE needs, but none of FUSE's types.
//! - [`path`]: functions on whole files by path, for the command line.
//!
//! Invariants kept here: I2 and I5 (writes carry the generation of a live grant; refused ones are
//! repeated only under a new grant), I7 (each change and each data write has one session and
//! sequence number, and a retry has the same), I9 ([`Config`] limits buffers, readahead and
//! retries), I10 (payloads carry a checksum per block, and the client checks those of replies).
//!
//! `docs/SEMANTICS.md` says what POSIX keeps here, and what it doesn't.

mod above;
mod advise;
mod append;
mod begin;
mod budget;
mod buffer;
mod call;
mod change;
mod cluster;
mod commit;
mod config;
mod copy;
mod deadline;
mod error;
mod figures;
mod files;
mod fs;
mod grant;
mod idle;
mod inode;
mod job;
mod journal;
mod leased;
mod lent;
mod locks;
mod map;
mod names;
mod object;
pub mod path;
mod pool;
mod readahead;
mod reader;
mod reserve;
mod saved;
mod sequence;
mod session;
mod status;
mod takeover;
mod transfer;
mod unnamed;
mod writer;
mod xattr;

pub use advise::{Advice, Reader};
pub use append::Appended;
pub use begin::begin;
pub use call::SystemCall;
pub use cluster::Cluster;
pub use config::Config;
pub use copy::Copied;
pub use ebb_dataplane_protocol::InodeId;
pub use ebb_metaplane_protocol::attr::{Attr, FileKind, SetAttr, Time, TimeChange};
pub use ebb_metaplane_protocol::job::{JobHints, JobInfo};
pub use ebb_metaplane_protocol::lease::Counts as LeaseCounts;
pub use ebb_metaplane_protocol::lock::{Lock, LockMode, Locked};
pub use ebb_metaplane_protocol::object::HEADERS;
pub use ebb_metaplane_protocol::op::Replace;
pub use ebb_metaplane_protocol::query::{DirEntry, KnownPart, StatFs};
pub use ebb_metaplane_protocol::xattr::{XattrMode, Xattrs};
pub use ebb_rpc::Credential;
pub use error::ClientError;
pub use figures::{Figures, Requests};
pub use files::{FileHandle, OpenFlags, OpenedFile};
pub use fs::{FileSystem, Owner};
pub use journal::{Inherited, JOURNAL_FORMAT, Journal, Note};
pub use leased::{Forget, Why};
pub use path::WalkEntry;
pub use sequence::first_number;
pub use takeover::Takeover;
pub use writer::{Unsent, WriteShare};

/// Result of a file-system call.
pub type Result<T> = std::result::Result<T, ClientError>;

/// The client's clock, in the metadata plane's format.
pub(crate) fn now() -> Time {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    Time(since.map_or(0, |d| i64::try_from(d.as_nanos()).unwrap_or(i64::MAX)))
}
