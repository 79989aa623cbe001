//! Conversions between the kernel's types and the library's.

use crate::kernel::open;
use ebb_client::{ClientError, FileKind, OpenFlags};
use ebb_metaplane_protocol::FsError;

/// The error's number. Errors that a user should know of are logged here, once.
pub(crate) fn errno(what: &str, e: &ClientError) -> i32 {
    match (e, e.errno()) {
        // This can happen very often: an extended attribute is too large, or the metadata server's
        // disk is full, which that server reports itself.
        (ClientError::Fs(FsError::NoSpace), n) => tracing::debug!(what, errno = n, "refused"),
        // Programs show only the number, so the reason is logged.
        (ClientError::Fs(FsError::NotPermitted(why)), _) => tracing::warn!(what, why, "refused"),
        (_, libc::EIO | libc::ENOSPC | libc::EACCES) => tracing::error!(what, error = %e, "failed"),
        (_, n) => tracing::debug!(what, errno = n, error = %e, "refused"),
    }
    e.errno()
}

pub(crate) fn open_flags(flags: i32) -> OpenFlags {
    OpenFlags {
        write: flags & libc::O_ACCMODE != libc::O_RDONLY,
        truncate: flags & libc::O_TRUNC != 0,
        exclusive: flags & libc::O_EXCL != 0,
    }
}

/// Whether writes go to the end of the file.
pub(crate) fn appends(flags: i32) -> bool {
    flags & libc::O_APPEND != 0
}

/// Open flags for the kernel's cache. Files for appending bypass it, because the kernel doesn't
/// know their end.
pub(crate) fn caches(flags: i32) -> u32 {
    match appends(flags) && flags & libc::O_ACCMODE != libc::O_RDONLY {
        true => open::DIRECT_IO,
        false => 0,
    }
}

/// The kind of special file that mknod(2) asks for.
pub(crate) fn special(mode: u32) -> Option<FileKind> {
    match mode & libc::S_IFMT {
        libc::S_IFIFO => Some(FileKind::Fifo),
        libc::S_IFSOCK => Some(FileKind::Socket),
        libc::S_IFCHR => Some(FileKind::CharDevice),
        libc::S_IFBLK => Some(FileKind::BlockDevice),
        _ => None,
    }
}
