//! The user of a mount, for whom the mount asks the leader to walk a subtree (PROTOCOL R298).

use ebb_dataplane_protocol::InodeId;
use rkyv::{Archive, Deserialize, Serialize};

/// The bit of a mode that allows reading, for others.
pub const MAY_READ: u32 = 0o4;
/// The bit of a mode that allows looking a name up in a directory, for others.
pub const MAY_SEARCH: u32 = 0o1;

/// Who calls, by the ids of the mount's machine. It only narrows the rights of the mount's own key
/// or token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct MountUser {
    /// The user's id.
    pub uid: u32,
    /// The user's main group.
    pub gid: u32,
    /// The other groups, if they are known.
    pub groups: Option<Vec<u32>>,
    /// Whether modes don't bind the user, as with root or the mount option `noperm`.
    pub ignores_modes: bool,
    /// The directory at the mount point. No link is followed out of it.
    pub mount_root: InodeId,
}

impl MountUser {
    /// Whether a file with this `mode` and owner certainly gives the user all of `wanted`, which
    /// are bits like [`MAY_READ`].
    pub fn is_granted(&self, wanted: u32, mode: u32, uid: u32, gid: u32) -> bool {
        let granted = match &self.groups {
            _ if self.uid == uid => mode >> 6,
            _ if self.gid == gid => mode >> 3,
            Some(groups) if groups.contains(&gid) => mode >> 3,
            Some(_) => mode,
            None => (mode >> 3) & mode,
        };
        self.ignores_modes || granted & wanted == wanted
    }

    /// Whether the user has the rights `wanted` on a file.
    pub fn may(&self, wanted: u32, file: &crate::Attr) -> bool {
        self.is_granted(wanted, file.mode, file.uid, file.gid)
    }

    /// Whether the user may read a file, or list and enter a directory.
    pub fn may_read(&self, file: &crate::Attr) -> bool {
        match file.kind {
            crate::FileKind::Directory => self.may(MAY_READ | MAY_SEARCH, file),
            crate::FileKind::File => self.may(MAY_READ, file),
            _ => true,
        }
    }
}
