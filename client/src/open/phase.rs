//! How an open file is registered at the metadata leader, so that the file stays while it is open
//! (docs/change/PROTOCOL.md, R49, R59 and R133).
//!
//! ```text
//! create in a delegated directory ──► Queued ────┐
//! open for reading under a lease ───► Leased ────┤
//! takeover that finds no handle ────► Restored ──┤
//! any other open or create ─────────► Handle ◄───┘
//! ```
//!
//! A registration changes only to `Handle`, and never back. The file gets its handle when it needs
//! a signed access grant, a commit of its size or a file lock. It also gets one before its
//! delegation or its open lease is given back. A close ends any registration.
//!
//! The registration belongs to an open file, not to its inode: one program may write a queued file
//! while another reads it under a lease. The access grant, the write buffer and the cached bytes
//! are shared by all open files of an inode, and so are kept elsewhere.

use crate::known::leased::OpenFileLease;
use crate::open::inode::RemoteFileHandle;

/// How one open of a file is registered at the metadata leader, so that an unlink doesn't delete
/// the file while it is open. The open is covered by the parent directory's delegation, by a lease
/// in the leader's memory, or by a handle in the Raft log.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RegistrationAtLeader {
    /// The client has created the file by itself, in a directory that is delegated to it. The
    /// leader doesn't know of the open, but no other client can delete the file while the
    /// delegation lasts.
    Queued {
        /// Whether the close may still send the file's bytes to the metadata plane with the queued
        /// changes, instead of to a data node ([`crate::open::inline_data`]).
        awaits_inline_data: bool,
    },
    /// The file is open for reading under an open lease, which is recorded only in the leader's
    /// memory, not in its log.
    Leased(OpenFileLease),
    /// The open is recorded in the metadata plane's Raft log, and the leader has returned this
    /// handle for it. If the handle's session has expired, the client opens a new handle at the
    /// next use.
    Handle(RemoteFileHandle),
    /// The open was restored after the mount's server died, but the leader no longer knows of it:
    /// the old session has expired, or the file is gone. Until the client opens the file at the
    /// leader again, nothing keeps the file from being deleted.
    Restored,
}

impl RegistrationAtLeader {
    /// Returns the metadata leader's handle for this open, if there is one. The handle may be
    /// invalid, if the session that opened it has expired.
    pub(crate) fn remote_handle(&self) -> Option<RemoteFileHandle> {
        match self {
            Self::Handle(handle) => Some(*handle),
            Self::Queued { .. } | Self::Leased(_) | Self::Restored => None,
        }
    }

    pub(crate) fn lacks_remote_handle(&self) -> bool {
        self.remote_handle().is_none()
    }

    pub(crate) fn is_leased(&self) -> bool {
        matches!(self, Self::Leased(_))
    }

    /// Returns whether the metadata leader has no record of this open: neither a handle in its log
    /// nor a lease in its memory.
    pub(crate) fn is_unknown_to_leader(&self) -> bool {
        match self {
            Self::Queued { .. } | Self::Restored => true,
            Self::Leased(_) | Self::Handle(_) => false,
        }
    }

    pub(crate) fn awaits_inline_data(&self) -> bool {
        matches!(self, Self::Queued { awaits_inline_data: true })
    }
}
