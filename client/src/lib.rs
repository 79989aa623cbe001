//! Ebbtide's client library: a file system over the metadata plane and the data nodes.
//!
//! Three layers, each usable alone:
//!
//! - [`Cluster`]: a session with the metadata plane (opened, renewed, reopened when it expired),
//!   the cluster map, and several connections to each data node core.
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
//! 5. `queue` has the changes that need no request at once, because their directory is delegated to
//!    this client. The bytes of a small new file go there at its close.
//! 6. `metadata_cache` keeps the attributes in the replies, under leases. Beside it, `local_cache`
//!    keeps clean file data on this machine's disk. No write touches that cache.
//! 7. `journal` keeps a copy of all unacknowledged work, in case a mount's server dies.
//! 8. `base` has the errors, limits and counters that all steps use.
//!
//! [`delegations`] and [`lease`] are the parts of the queue and of the metadata cache that decide,
//! without I/O. They are public so that simulations can drive them.
//!
//! The invariants that this crate keeps:
//!
//! - I2 and I5: each write carries the write generation of a valid signed access grant. A refused
//!   write is repeated only under a new grant.
//! - I7: each change and each data write has one session and sequence number, and a retry has the
//!   same.
//! - I9: [`ClientConfig`] limits buffers, readahead and retries.
//! - I10: payloads carry a checksum per block, and the client verifies the checksums of replies.
//!
//! `docs/use/SEMANTICS.md` says which POSIX guarantees hold here, and which don't.

mod base;
mod calls;
mod connection;
mod journal;
mod local_cache;
mod metadata_cache;
mod open;
mod paths;
mod queue;

pub use base::begin::{poll_inline_then_spawn, run_in_background};
pub use base::budget::BufferReservation;
pub use base::config::{ChangeMode, ClientConfig, LocalCacheConfig};
pub use base::error::ClientError;
pub use base::scale::{BufferScaleLimit, ScaledPermit, ScaledSemaphore};
pub use base::stats::{ClientRequestStats, ClientStats, LocalCacheStats};
pub use calls::advise::{Advice, NoReadaheadReader};
pub use calls::fs::FileSystem;
pub use calls::takeover::SessionTakeoverInput;
pub use calls::tmpfile::PublishFileOptions;
pub use connection::cluster::Cluster;
pub use connection::waits::{WaitCause, WaitDiagnosis};
pub use ebb_dataplane_protocol::{InlineData, InodeId};
pub use ebb_metaplane_protocol::attr::{Attr, FileKind, SetAttr, TimeChange, UnixNanos};
pub use ebb_metaplane_protocol::batch::DelegatedInodeAttrs;
pub use ebb_metaplane_protocol::job::{JobHints, JobInfo};
pub use ebb_metaplane_protocol::lock::{ConflictingLock, LockMode, RangeLockRequest};
pub use ebb_metaplane_protocol::object::{HEADERS_XATTR, OBJECT_SETTINGS_XATTR};
pub use ebb_metaplane_protocol::op::FileReplaceCondition;
pub use ebb_metaplane_protocol::query::{AttrCompleteness, DirEntry, StatFs};
pub use ebb_metaplane_protocol::xattr::{SetXattrCondition, Xattrs};
pub use ebb_rpc::Credential;
pub use journal::call::{Syscall, run_interruptible};
pub use journal::file::{InheritedJournal, Journal, TakeoverNote};
pub use journal::sequence::first_unused_id_since_boot;
pub use local_cache::{
    WHOLE_FILE_BYTES_MIN, WholeFile, check_local_cache, check_room_for_warm, clear_local_cache,
};
pub use metadata_cache::lease;
pub use metadata_cache::lease::MetadataCacheStats as LeaseCounts;
pub use metadata_cache::shared::{CacheInvalidationCause, InvalidationCallback};
pub use open::append::AppendResult;
pub use open::file::{FileHandle, FileOwner, OpenFlags, OpenResult};
pub use open::refresh::DataInvalidationCallback;
pub use open::writer::{UnsentWriteSegments, UserWriteBudget};
pub use paths::copy::CopyStats;
pub use paths::path::{self, WalkEntry};
pub use paths::subtree::{Subtree, SubtreeCall, Warming, flush_subtrees};
pub use queue::delegations;

/// Result of a file-system call.
pub type Result<T> = std::result::Result<T, ClientError>;
