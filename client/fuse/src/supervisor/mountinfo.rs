//! Reads /proc/self/mountinfo (proc(5)), which works even if a mounted file system hangs.

use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// An entry of the mount table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountTableEntry {
    /// major:minor of the device, as in /sys/class/bdi.
    pub device_number: String,
    /// The directory within the file system that appears at the mount point: `/`, unless this is a
    /// bind mount.
    pub root: String,
    pub(crate) fs_type: String,
    /// What was mounted, as the user has written it.
    pub source: String,
    /// The id of the user who has mounted the file system. Only FUSE mounts have it.
    pub owner_uid: Option<u32>,
}

/// The path and the device number of a mount. The device number tells whether another mount has
/// taken that path since.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct MountIdentity {
    path: OsString,
    /// The mount's device number, as `major:minor`. Empty if the mount isn't in this process's
    /// mount table.
    pub(crate) device: String,
}

impl MountIdentity {
    /// The path and device number of the mount that is currently at the absolute path `path`.
    pub(crate) fn from_mount_point(path: &Path) -> Self {
        Self {
            path: path.into(),
            device: find_mount_at(path).map(|m| m.device_number).unwrap_or_default(),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        self.path.as_ref()
    }

    /// Whether the path still leads to the mount.
    pub(crate) fn is_still_mounted(&self) -> bool {
        find_mount_at(self.path()).is_some_and(|mounted| mounted.device_number == self.device)
    }
}

/// The topmost mount at exactly this (absolute) path.
pub(crate) fn find_mount_at(path: &Path) -> Option<MountTableEntry> {
    let text = std::fs::read("/proc/self/mountinfo").ok()?;
    find_topmost_mount(&text, path.as_os_str().as_bytes())
}

/// All mounts of the file system type `kind`, with their mount points.
pub(crate) fn mounts_of_fs_type(kind: &str) -> Vec<(PathBuf, MountTableEntry)> {
    let text = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    let mounts = parse_mounts(&text).into_iter().filter(|(_, m)| m.fs_type == kind);
    mounts.map(|(path, mounted)| (OsString::from_vec(path).into(), mounted)).collect()
}

fn find_topmost_mount(text: &[u8], path: &[u8]) -> Option<MountTableEntry> {
    parse_mounts(text).into_iter().rfind(|(point, _)| point == path).map(|(_, mounted)| mounted)
}

/// Parses the text of /proc/self/mountinfo into mount points and their entries. If several mounts
/// have the same mount point, the last one in the list hides the others.
fn parse_mounts(text: &[u8]) -> Vec<(Vec<u8>, MountTableEntry)> {
    let mut found = Vec::new();
    for line in text.split(|b| *b == b'\n') {
        let fields: Vec<&[u8]> = line.split(|b| *b == b' ').collect();
        let Some(dash) = fields.iter().position(|f| *f == b"-") else { continue };
        let [_, _, device, root, point, ..] = fields[..] else { continue };
        let (Some(kind), Some(source)) = (fields.get(dash + 1), fields.get(dash + 2)) else {
            continue;
        };
        let text = |f: &[u8]| String::from_utf8_lossy(&unescape(f)).into_owned();
        let options = fields.get(dash + 3).map(|options| text(options)).unwrap_or_default();
        let owner_uid = options.split(',').find_map(|o| o.strip_prefix("user_id=")?.parse().ok());
        let mounted = MountTableEntry {
            device_number: text(device),
            root: text(root),
            fs_type: text(kind),
            source: text(source),
            owner_uid,
        };
        found.push((unescape(point), mounted));
    }
    found
}

/// Decodes a field of /proc/self/mountinfo, in which blanks, tabs, newlines and backslashes are
/// written as octal escapes.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(field.len());
    let mut rest = field;
    loop {
        let (byte, after) = match rest {
            [b'\\', a @ b'0'..=b'7', b @ b'0'..=b'7', c @ b'0'..=b'7', after @ ..] => {
                ((a - b'0') << 6 | (b - b'0') << 3 | (c - b'0'), after)
            }
            [byte, after @ ..] => (*byte, after),
            [] => return out,
        };
        out.push(byte);
        rest = after;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topmost_mount_of_a_path_is_found() {
        let text = b"22 1 8:1 / / rw - ext4 /dev/sda rw\n\
            40 22 0:35 / /mnt/a\\040b rw,nodev shared:1 - fuse.ebb ebb rw\n\
            41 40 0:36 / /mnt/a\\040b rw - tmpfs tmpfs rw\n";
        let m = find_topmost_mount(text, b"/mnt/a b").expect("there");
        assert_eq!((m.device_number.as_str(), m.fs_type.as_str()), ("0:36", "tmpfs"));
        assert_eq!(find_topmost_mount(text, b"/mnt"), None);
        assert_eq!(find_topmost_mount(b"garbage\n\n", b"/"), None);
    }
}
