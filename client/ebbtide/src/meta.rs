//! The metadata of a file.

use crate::{Error, ErrorKind};
use ebb_client::{Attr, FileKind, FileReplaceCondition, InodeId, UnixNanos};
use std::time::{Duration, SystemTime};

/// The metadata of a file or directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Meta {
    /// The path from the root, without a slash at the beginning.
    pub path: String,
    /// The file's type.
    pub kind: Kind,
    /// The size of a file in bytes; 0 for other kinds.
    pub size: u64,
    /// When the file was last written.
    pub modified: SystemTime,
    /// Identifies this version of the file. It changes whenever the file's content or attributes
    /// change.
    pub version: Version,
    /// Whether S3 has the whole file. If not, only the cluster has the file's latest changes.
    /// Always false for a file in the temporary directory of a [`crate::Job`].
    pub in_s3: bool,
}

/// The type of a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// A file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link, or a special file that a mount has made.
    Other,
}

/// Identifies one version of one file, like an ETag. See [`crate::WriteOptions::if_version`].
///
/// `to_string` and `parse` convert it to text and back. After `ebb down` and `ebb up`, an unchanged
/// file may have a different version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Version {
    inode: u64,
    ctime_ns: i64,
}

impl Version {
    pub(crate) fn to_replace_condition(self) -> FileReplaceCondition {
        FileReplaceCondition::Version(InodeId(self.inode), UnixNanos(self.ctime_ns))
    }
}

impl std::fmt::Display for Version {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:x}-{:x}", self.inode, self.ctime_ns)
    }
}

impl std::str::FromStr for Version {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parts = text.split_once('-').and_then(|(inode, ctime_ns)| {
            let inode = u64::from_str_radix(inode, 16).ok()?;
            Some(Self { inode, ctime_ns: i64::from_str_radix(ctime_ns, 16).ok()? })
        });
        parts.ok_or_else(|| Error::new(ErrorKind::Invalid, format!("'{text}' is no version")))
    }
}

impl Meta {
    pub(crate) fn new(path: String, attr: &Attr) -> Self {
        let kind = match attr.kind {
            FileKind::File => Kind::File,
            FileKind::Directory => Kind::Directory,
            _ => Kind::Other,
        };
        let since = Duration::from_nanos(attr.mtime.0.unsigned_abs());
        let modified = match attr.mtime.0 >= 0 {
            true => SystemTime::UNIX_EPOCH.checked_add(since),
            false => SystemTime::UNIX_EPOCH.checked_sub(since),
        };
        Self {
            path,
            kind,
            size: if kind == Kind::File { attr.size } else { 0 },
            modified: modified.unwrap_or(SystemTime::UNIX_EPOCH),
            version: Version { inode: attr.inode.0, ctime_ns: attr.ctime.0 },
            in_s3: !attr.is_dirty,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_read_as_it_was_printed() {
        for version in [Version { inode: 1, ctime_ns: 2 }, Version { inode: u64::MAX, ctime_ns: 0 }]
        {
            assert_eq!(version.to_string().parse::<Version>().expect("valid"), version);
        }
        for bad in ["", "1", "x-1", "1-2-3", "\"1-2\""] {
            assert!(bad.parse::<Version>().is_err(), "{bad}");
        }
    }
}
