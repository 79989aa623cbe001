//! How an open file is registered at the metadata leader, so that the file isn't deleted while it
//! is open (docs/change/PROTOCOL.md, R49, R59 and R133).
//!
//! ```text
//! new file in a delegated directory ───────► Queued ────┐
//! open for reading under a lease ──────────► Leased ────┤
//! crash recovery, open unknown to leader ──► Restored ──┤
//! any other open or create ────────────────► Handle ◄───┘
//! ```
//!
//! `Handle` means that the open is recorded in the leader's Raft log. A registration changes only
//! to `Handle`, and never back. That happens when the client:
//!
//! - needs permission to access the file on the data nodes;
//! - reports the file's size, or takes a file lock;
//! - gives back the delegation or the lease that covered the open.
//!
//! A close ends any registration.
//!
//! Each open has its own registration: one program may write a newly created file while another
//! reads it under a lease. The signed access grant, the write buffer and the cached bytes are
//! shared by all opens of an inode, and so are kept elsewhere. Around queued appends, several opens
//! have the same handle, and the last one releases it (R272).

use crate::metadata_cache::shared::OpenFileLease;
use crate::open::inode::ServerSideFileHandle;

/// How one open of a file is registered at the metadata leader, so that an unlink doesn't delete
/// the file while it is open. The open is covered by the parent directory's delegation, by a lease
/// in the leader's memory, or by a handle in the Raft log. Nothing covers a `Restored` open.
#[derive(Clone, Copy, Debug)]
pub(crate) enum OpenFileStateAtLeader {
    /// The client has created the file by itself, in a directory that is delegated to it. The
    /// leader doesn't know of the open, but no other client can delete the file while the
    /// delegation lasts.
    Queued,
    /// The file is open for reading under an open lease, which is recorded only in the leader's
    /// memory, not in its log.
    Leased(OpenFileLease),
    /// The open is recorded in the metadata plane's Raft log, and the leader has returned this
    /// handle for it. If the handle's session has expired, the client opens a new handle at the
    /// next use.
    Handle(ServerSideFileHandle),
    /// The mount's server process has crashed, and the next server has restored this open file from
    /// the journal. But the leader no longer knows that the file is open: the old session has
    /// expired, or the file is gone. Until the client opens the file at the leader again, nothing
    /// keeps the file from being deleted.
    Restored,
}

impl OpenFileStateAtLeader {
    /// Returns the metadata leader's handle for this open, if there is one. The handle may be
    /// invalid, if the session that opened it has expired.
    pub(crate) fn server_side_handle(&self) -> Option<ServerSideFileHandle> {
        match self {
            Self::Handle(handle) => Some(*handle),
            Self::Queued | Self::Leased(_) | Self::Restored => None,
        }
    }

    pub(crate) fn lacks_server_side_handle(&self) -> bool {
        self.server_side_handle().is_none()
    }

    pub(crate) fn is_opened_under_lease(&self) -> bool {
        matches!(self, Self::Leased(_))
    }

    /// Returns whether the metadata leader doesn't know that this file is open, so that only the
    /// client has a record of the open.
    pub(crate) fn is_unknown_to_leader(&self) -> bool {
        matches!(self, Self::Queued | Self::Restored)
    }
}
