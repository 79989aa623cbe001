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
//! A write takes this path. Each folder imports only the folders below it in the list.
//!
//! 1. `paths` resolves a path to an inode. A mount skips this step.
//! 2. `calls` has the public methods. [`FileSystem::write`] finds the open file by its handle.
//! 3. `open` copies the bytes into the inode's buffer, sends them to a data node, and commits the
//!    new size at the close.
//! 4. `connection` carries these requests, and has the session and the cluster map.
//! 5. `known` caches the attributes in the replies, under leases.
//! 6. `journal` keeps a copy of all unacknowledged work, in case a mount's server dies.
//! 7. `base` has the errors, limits and counters that all steps use.
//! 8. `delegated` and `lease` decide, without I/O, what the client may do without a request. They
//!    are public so that simulations can drive them.
//!
//! Invariants kept here: I2 and I5 (writes carry the generation of a live grant; refused ones are
//! repeated only under a new grant), I7 (each change and each data write has one session and
//! sequence number, and a retry has the same), I9 ([`Config`] limits buffers, readahead and
//! retries), I10 (payloads carry a checksum per block, and the client checks those of replies).
//!
//! `docs/use/SEMANTICS.md` says what POSIX keeps here, and what it doesn't.

mod base;
mod calls;
mod connection;
pub mod delegated;
mod journal;
mod known;
pub mod lease;
mod open;
mod paths;

pub use base::begin::begin;
pub use base::config::Config;
pub use base::error::ClientError;
pub use base::stats::{ClientStats, Requests};
pub use calls::advise::{Advice, Reader};
pub use calls::fs::FileSystem;
pub use calls::takeover::Takeover;
pub use calls::tmpfile::NewFile;
pub use connection::cluster::Cluster;
pub use ebb_dataplane_protocol::{InlineData, InodeId};
pub use ebb_metaplane_protocol::attr::{Attr, FileKind, SetAttr, Time, TimeChange};
pub use ebb_metaplane_protocol::batch::DelegatedAttrs;
pub use ebb_metaplane_protocol::job::{JobHints, JobInfo};
pub use ebb_metaplane_protocol::lock::{Lock, LockMode, Locked};
pub use ebb_metaplane_protocol::object::HEADERS_XATTR;
pub use ebb_metaplane_protocol::op::Replace;
pub use ebb_metaplane_protocol::query::{DirEntry, KnownPart, StatFs};
pub use ebb_metaplane_protocol::xattr::{XattrMode, Xattrs};
pub use ebb_rpc::Credential;
pub use journal::call::SystemCall;
pub use journal::file::{InheritedJournal, JOURNAL_FORMAT, Journal, Note};
pub use journal::sequence::first_number;
pub use known::leased::{Forget, InvalidationCause};
pub use lease::Counts as LeaseCounts;
pub use open::append::Appended;
pub use open::file::{FileHandle, OpenFlags, OpenedFile, Owner};
pub use open::refresh::DropBytes;
pub use open::writer::{UnsentSegments, WriteShare};
pub use paths::copy::Copied;
pub use paths::path::{self, WalkEntry};

/// Result of a file-system call.
pub type Result<T> = std::result::Result<T, ClientError>;
