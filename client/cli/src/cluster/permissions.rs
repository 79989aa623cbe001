//! Makes files readable for their owner only: keys, data, logs, dumps.
//!
//! New files and directories get their modes from the process's umask. A server that starts also
//! removes the rights of others from older files.

use ebb_cli::exit::CliError;
use nix::sys::stat::{Mode, umask};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

/// The Unix permission bits for a file's group and for all other users.
const GROUP_AND_OTHERS_MODE_BITS: u32 = 0o077;
/// The Unix permission bits for users who are neither a file's owner nor in its group.
const OTHERS_MODE_BITS: u32 = 0o007;
/// The prefixes of the file names that metadata servers and data nodes create in their directories.
const SERVER_FILE_NAME_PREFIXES: &[&str] = &[
    "building.",
    "incoming.",
    "lock",
    "log",
    "lost+found",
    "registered.",
    "shard",
    "snapshots",
    "state.",
    "voter.",
];

/// Sets the process's umask, so that only the owner can open the files that this process creates
/// from now on. Returns the earlier umask.
pub(crate) fn set_private_umask() -> Mode {
    umask(Mode::from_bits_truncate(GROUP_AND_OTHERS_MODE_BITS))
}

/// Removes all permissions of the group and of other users from a directory that only Ebbtide uses.
/// A missing directory is no error: the umask gives it the right mode when it is created.
pub(crate) fn make_dir_private(dir: &Path) -> Result<(), CliError> {
    clear_mode_bits(dir, GROUP_AND_OTHERS_MODE_BITS)
}

/// Removes all permissions of the group and of other users from the directory of a metadata server
/// or a data node. If the directory also contains files of other programs, only Ebbtide's files in
/// it are changed.
pub(crate) fn make_server_dir_private(dir: &Path) -> Result<(), CliError> {
    let failed = |e| CliError::at_path(dir, e);
    let entries = match std::fs::read_dir(dir) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(failed)?,
    };
    let mut is_shared = false;
    for entry in entries {
        let entry = entry.map_err(failed)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !SERVER_FILE_NAME_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            let path = entry.path();
            tracing::warn!(path = %path.display(), "this file is not Ebbtide's, so others may still read its directory");
            is_shared = true;
        } else if !entry.file_type().map_err(failed)?.is_symlink() {
            clear_mode_bits(&entry.path(), GROUP_AND_OTHERS_MODE_BITS)?;
        }
    }
    if is_shared { Ok(()) } else { make_dir_private(dir) }
}

/// Removes the permissions of other users from a key file or a configuration file that the operator
/// wrote for a server. The file's group keeps its permissions.
pub(crate) fn hide_secret_file_from_others(file: &Path) -> Result<(), CliError> {
    clear_mode_bits(file, OTHERS_MODE_BITS)
}

fn clear_mode_bits(path: &Path, bits: u32) -> Result<(), CliError> {
    let change = || -> std::io::Result<()> {
        let mode = std::fs::metadata(path)?.mode() & 0o7777;
        if mode & bits == 0 {
            return Ok(());
        }
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode & !bits))
    };
    match change() {
        // A missing file is no error: it isn't created yet, or was a temporary file of a server
        // that is just exiting.
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(()),
        // A failed chmod is only a warning, not an error. The path may legitimately belong to
        // another user, for example if it is a Kubernetes Secret or the top directory of a mounted
        // volume.
        Err(e) if path.exists() => {
            let path = path.display();
            tracing::warn!(error = %e, "other users can read {path}, and its mode can't be changed");
            Ok(())
        }
        changed => changed.map_err(|e| CliError::at_path(path, e)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        std::fs::metadata(path).expect("there").mode() & 0o777
    }

    #[test]
    fn an_existing_directory_becomes_private_and_foreign_files_keep_their_modes() {
        let dir = tempfile::tempdir().expect("a directory");
        let make = |dir: &Path, name: &str| {
            let path = dir.join(name);
            std::fs::create_dir_all(dir).expect("made");
            std::fs::write(&path, "").expect("written");
            for (path, mode) in [(path.as_path(), 0o644), (dir, 0o755)] {
                let open = std::fs::Permissions::from_mode(mode);
                std::fs::set_permissions(path, open).expect("opened");
            }
            path
        };
        let (own, shared) = (dir.path().join("own"), dir.path().join("shared"));
        let ours = [make(&own, "shard-0.ebb"), make(&shared, "shard-0.ebb")];
        let theirs = make(&shared, "thesis.tex");
        make_server_dir_private(&own).expect("closed");
        make_server_dir_private(&shared).expect("closed");
        make_server_dir_private(&dir.path().join("missing")).expect("nothing to close");
        assert_eq!(ours.each_ref().map(|f| mode(f)), [0o600, 0o600]);
        assert_eq!((mode(&own), mode(&shared), mode(&theirs)), (0o700, 0o755, 0o644));
    }

    #[test]
    fn a_key_may_be_readable_by_its_group_but_not_by_others() {
        let dir = tempfile::tempdir().expect("a directory");
        let key = dir.path().join("key");
        std::fs::write(&key, "").expect("written");
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o644)).expect("opened");
        hide_secret_file_from_others(&key).expect("closed");
        assert_eq!(mode(&key), 0o640);
    }
}
