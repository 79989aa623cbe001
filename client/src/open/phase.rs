//! The phase of an open file: what keeps it open at the metadata plane (docs/change/PROTOCOL.md,
//! R49, R59 and R133).
//!
//! ```text
//! create in a delegated directory ──► Queued ────┐
//! open for reading under a lease ───► Leased ────┤
//! takeover that finds no handle ────► Restored ──┤
//! any other open or create ─────────► Handle ◄───┘
//! ```
//!
//! An open file's phase changes only to `Handle`, and never back. The file gets its handle when it
//! needs a grant, a commit or a lock, and before its delegation or its open lease is returned. A
//! close ends any phase.
//!
//! The phase belongs to an open file, not to its inode: one program may write a queued file while
//! another reads it under a lease. So the grant, the buffer and the cached bytes, which all open
//! files of an inode share, are in no phase.

use crate::known::leased::OpenFileLease;
use crate::open::inode::RemoteFileHandle;

/// The mechanism by which the metadata plane keeps an open file from being deleted: a delegation,
/// an open lease or a handle.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RegistrationAtLeader {
    /// The file was created without a request, and its directory's delegation protects it.
    Queued {
        /// Whether the file's content can still be queued as inline data at the close
        /// ([`crate::open::inline_data`]).
        awaits_inline_data: bool,
    },
    /// The file is open for reading under an open lease, which is recorded only in the leader's
    /// memory, not in its log.
    Leased(OpenFileLease),
    /// The file has a handle in the metadata plane's log. If the handle's session has expired, a
    /// new handle replaces it at the next use.
    Handle(RemoteFileHandle),
    /// The mount's previous server process has opened the file, and the current session has no
    /// handle for it: the old session has expired, or the file is gone. Nothing keeps the file from
    /// being deleted until it gets a handle.
    Restored,
}

impl RegistrationAtLeader {
    /// The file's handle, which may be of an expired session.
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

    /// Whether the metadata plane has no record of this open: neither a handle nor an open lease.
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
