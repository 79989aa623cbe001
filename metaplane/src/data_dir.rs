//! Checks the protocol versions of a metadata server's directory, before the server changes any of
//! its files (docs/change/PROTOCOL-VERSIONS.md, V5).
//!
//! The voters of all shards are checked together. Otherwise the first shard would run while a later
//! one is refused.

use crate::config::OTHER_SHARDS_DIR_NAME;
use crate::error::MetaError;
use ebb_voter::raft::disk::{Disk, HostDisk};
use ebb_voter::raft::identity::VoterIdentity;
use std::io;
use std::path::{Path, PathBuf};

/// Checks that this program supports the protocol versions of a metadata server's directory. Writes
/// nothing, so the server may be running. A missing or empty directory passes.
pub fn check_data_dir_version(dir: &Path) -> Result<(), MetaError> {
    check_versions(&HostDisk, dir)
}

/// Like [`check_data_dir_version`], on any disk.
pub(crate) fn check_versions(disk: &dyn Disk, dir: &Path) -> Result<(), MetaError> {
    for dir in shard_dirs(disk, dir).map_err(|e| MetaError::io(dir, e))? {
        VoterIdentity::load(disk, &dir).map_err(|e| MetaError::io(&dir, e))?;
    }
    Ok(())
}

/// Lists the directories of all shards. The configuration may be of another release, so it isn't
/// asked for their number.
fn shard_dirs(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<PathBuf>> {
    let others = match disk.list(&dir.join(OTHER_SHARDS_DIR_NAME)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
        listed => listed?,
    };
    let is_of_shard = |path: &PathBuf| {
        path.file_name().is_some_and(|name| name.to_string_lossy().parse::<u8>().is_ok())
    };
    Ok([dir.to_owned()].into_iter().chain(others.into_iter().filter(is_of_shard)).collect())
}
