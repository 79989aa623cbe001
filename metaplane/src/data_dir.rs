//! Checks the protocol versions of a metadata server's directory, before the server changes any of
//! its files (docs/change/PROTOCOL-VERSIONS.md, V5 and V6).
//!
//! The voters of all shards are checked together. Otherwise the first shard would run while a later
//! one is refused.

use crate::config::OTHER_SHARDS_DIR_NAME;
use crate::error::MetaError;
use ebb_dataplane_protocol::ProtocolVersion;
use ebb_voter::VoterError;
use ebb_voter::raft::disk::{Disk, HostDisk};
use ebb_voter::raft::identity::VoterIdentity;
use ebb_voter::raft::retire::find_too_old_log;
use std::io;
use std::path::{Path, PathBuf};

/// Checks that this program supports the protocol versions of a metadata server's directory. Writes
/// nothing, so the server may be running. A missing or empty directory passes.
pub fn check_data_dir_version(dir: &Path) -> Result<(), MetaError> {
    check_versions(&HostDisk, dir, ProtocolVersion::OLDEST)
}

/// Like [`check_data_dir_version`], for a program that applies no log before the version `oldest`.
pub(crate) fn check_versions(
    disk: &dyn Disk,
    dir: &Path,
    oldest: ProtocolVersion,
) -> Result<(), MetaError> {
    let mut dirs = Vec::new();
    let mut voters = Vec::new();
    for dir in shard_dirs(disk, dir).map_err(|e| MetaError::io(dir, e))? {
        if let Some(voter) = VoterIdentity::load(disk, &dir).map_err(|e| MetaError::io(&dir, e))? {
            voters.push(voter);
            dirs.push(dir);
        }
    }
    match find_too_old_log(&voters, oldest) {
        Some((position, why)) => {
            Err(VoterError::LogTooOld { dir: dirs.swap_remove(position), why }.into())
        }
        None => Ok(()),
    }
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
