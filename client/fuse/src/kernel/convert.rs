//! Conversions between the kernel's types and the library's.

use crate::kernel::open;
use ebb_client::{ClientError, FileKind, OpenFlags};
use ebb_metaplane_protocol::FsError;

/// Returns the errno for the kernel's reply, and logs the error. `what` names the request. A
/// program gets only the errno, so the log is where a user finds the reason.
pub(crate) fn log_and_get_errno(what: &str, e: &ClientError) -> i32 {
    match (e, e.errno()) {
        // `FsError::NoSpace` can be very frequent, so log it only at debug level. The error means
        // either that an extended attribute is too large, or that a metadata server's disk is full.
        // The metadata server reports a full disk itself.
        (ClientError::Fs(FsError::NoSpace), n) => tracing::debug!(what, errno = n, "refused"),
        // Programs show only "Operation not permitted", so the reason is logged as a warning.
        (ClientError::Fs(FsError::NotPermitted(why)), _) => tracing::warn!(what, why, "refused"),
        (_, libc::EIO | libc::ENOSPC | libc::EACCES | libc::EUSERS) => {
            tracing::error!(what, error = %e, "failed")
        }
        (_, n) => tracing::debug!(what, errno = n, error = %e, "refused"),
    }
    e.errno()
}

pub(crate) fn parse_open_flags(flags: i32) -> OpenFlags {
    OpenFlags {
        write: flags & libc::O_ACCMODE != libc::O_RDONLY,
        truncate: flags & libc::O_TRUNC != 0,
        exclusive: flags & libc::O_EXCL != 0,
    }
}

/// Whether writes go to the end of the file.
pub(crate) fn is_append_mode(flags: i32) -> bool {
    flags & libc::O_APPEND != 0
}

/// The FOPEN flags for the reply to an open with `flags`. A file that is opened for appending
/// bypasses the page cache, because the kernel doesn't know at which offset the writes will land.
pub(crate) fn fopen_reply_flags(flags: i32) -> u32 {
    match is_append_mode(flags) && flags & libc::O_ACCMODE != libc::O_RDONLY {
        true => open::DIRECT_IO,
        false => 0,
    }
}

/// The kind of special file that mknod(2) asks for.
pub(crate) fn special_file_kind(mode: u32) -> Option<FileKind> {
    match mode & libc::S_IFMT {
        libc::S_IFIFO => Some(FileKind::Fifo),
        libc::S_IFSOCK => Some(FileKind::Socket),
        libc::S_IFCHR => Some(FileKind::CharDevice),
        libc::S_IFBLK => Some(FileKind::BlockDevice),
        _ => None,
    }
}
