//! An open file: one open of an inode, by one program.

use crate::Result;
use crate::journal::file::JournalRecordGuard;
use crate::open::inode::OpenInode;
use crate::open::readahead::ReadPatternDetector;
use ebb_metaplane_protocol::attr::Attr;
use ebb_rpc::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

/// The user and group that own a new file or directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileOwner {
    /// The owner's user id.
    pub uid: u32,
    /// The owner's group id.
    pub gid: u32,
}

/// The number that identifies an open file in calls of this client, like a file descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct FileHandle(pub u64);

impl FileHandle {
    /// Returns whether the file was opened for writing. This is stored in the handle's lowest bit,
    /// so that it survives a restart of the mount's server process even without a journal.
    pub fn is_for_writing(self) -> bool {
        self.0 & 1 == 1
    }
}

/// How a file is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenFlags {
    /// Open for writing (O_WRONLY, O_RDWR).
    pub write: bool,
    /// Truncate the file to size 0 (O_TRUNC).
    pub truncate: bool,
    /// Make a create fail if the name exists (O_EXCL).
    pub exclusive: bool,
}

/// The result of an open or a create: the new handle, and the file's attributes.
#[derive(Clone, Debug)]
pub struct OpenResult {
    /// Identifies the open file in later calls.
    pub handle: FileHandle,
    /// The file's attributes at the time of the open. They include the effects of this client's own
    /// writes, even those that the metadata plane doesn't know yet.
    pub attr: Attr,
    /// Whether the call created the file.
    pub created: bool,
    /// Whether another client has the file open for writing. An open for reading alone asks that.
    pub has_other_writers: bool,
}

impl OpenResult {
    /// The open of an existing file, without a request that could tell of other writers.
    pub(crate) fn new(handle: FileHandle, attr: Attr) -> Self {
        Self { handle, attr, created: false, has_other_writers: false }
    }
}

/// The state behind a [`FileHandle`].
pub(crate) struct OpenFile {
    /// The number in the file's [`FileHandle`].
    pub(crate) id: u64,
    pub(crate) inode: Arc<OpenInode>,
    pub(crate) is_open_for_write: bool,
    pub(crate) opened_at: Instant,
    pub(crate) read_pattern_detector: Mutex<ReadPatternDetector>,
    /// The value of the inode's `write_failure_count` when this handle was opened, or last reported
    /// an error. If the inode's count is higher, a background write has failed since, and the
    /// handle must report that.
    pub(crate) reported_write_failure_count: AtomicU64,
    /// The file's record in the journal.
    pub(crate) journal_record: OnceLock<JournalRecordGuard>,
}

impl OpenFile {
    /// Returns the error of a failed background write, if this handle has not reported it yet, and
    /// marks the error as reported. So fsync returns each error once per handle.
    pub(crate) fn take_write_failure(&self) -> Result<()> {
        let state = self.inode.state();
        let reported =
            self.reported_write_failure_count.swap(state.write_failure_count, Ordering::AcqRel);
        state.check_write_failures_since(reported)
    }

    /// Returns the error of a failed background write, but leaves it pending for the next fsync,
    /// unlike [`Self::take_write_failure`]. Used by write and close. A close must not consume the
    /// error: a child process also closes inherited descriptors, and no program checks that result.
    pub(crate) fn peek_write_failure(&self) -> Result<()> {
        let state = self.inode.state();
        state.check_write_failures_since(self.reported_write_failure_count.load(Ordering::Acquire))
    }
}
