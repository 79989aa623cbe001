//! Why a voter can't read one of its files, and what the operator should do.
//!
//! Bytes with a right checksum are never called damaged. No advice erases a file, because this
//! voter's directory may be the only record of files that S3 lacks.

use std::io;
use std::path::Path;

/// Why bytes of the log, the vote or a snapshot can't be read. The text says what was found.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unreadable {
    /// The bytes aren't those that were written.
    #[error("is damaged ({0})")]
    Damaged(String),
    /// The bytes are intact, but no release up to this one writes them.
    #[error("has a form that this program doesn't know ({0})")]
    UnknownForm(String),
}

impl Unreadable {
    /// Returns the error for the operator about the file `path`.
    pub(super) fn in_file(self, path: &Path) -> io::Error {
        let advice = match self {
            Self::Damaged(_) => {
                "If a majority of the voters runs without this one, replace it (`ebb meta \
                 replace`). Otherwise keep its directory, which may be the only record of files \
                 that S3 lacks, and see docs/run/OPERATIONS.md"
            }
            Self::UnknownForm(_) => {
                "Keep the directory, and start the build of ebb that wrote it. After `ebb down` \
                 with that build, this program starts from the bucket"
            }
        };
        io::Error::new(io::ErrorKind::InvalidData, format!("{} {self}. {advice}", path.display()))
    }
}
