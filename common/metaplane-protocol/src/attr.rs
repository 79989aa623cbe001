//! Attributes of an inode.

use crate::object::Etag;
use ebb_dataplane_protocol::codec::Since;
use ebb_dataplane_protocol::{ContentId, Generation, InodeId, Lineage, VolumeId};
use rkyv::{Archive, Deserialize, Serialize};

/// Nanoseconds since the Unix epoch; may be negative.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct UnixNanos(pub i64);

/// Maximum number of names of one file (its hard links). Each has its own object in the bucket.
pub const HARD_LINKS_PER_INODE_MAX: u32 = 1_000;

/// Kind of an inode.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    Hash,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum FileKind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link.
    Symlink,
    /// An additional name of a file. This kind occurs only in dumps and inside the state machine:
    /// `stat` shows the kind of the file itself.
    HardLink,
    /// A named pipe.
    Fifo,
    /// A Unix domain socket.
    Socket,
    /// A character device.
    CharDevice,
    /// A block device.
    BlockDevice,
}

impl FileKind {
    /// Whether it is a named pipe, a socket or a device. Programs on one machine use these to
    /// communicate through their kernel; the file system only stores the name.
    pub const fn is_special(self) -> bool {
        matches!(self, Self::Fifo | Self::Socket | Self::CharDevice | Self::BlockDevice)
    }

    /// Whether inodes of this kind keep their content in the inode itself, as a short text, and not
    /// on data nodes. The text is a symlink's target or a device's number
    /// ([`format_device_number`]), and is empty for a pipe or a socket. The inode's S3 object has
    /// the same text.
    pub const fn has_content_in_inode(self) -> bool {
        self.is_special() || matches!(self, Self::Symlink)
    }

    /// Returns [`Attr::size`] for a symbolic link or a special file, whose content `text` is stored
    /// in the inode itself. The size is the length of `text` in bytes. For a character or block
    /// device, `text` is "MAJOR:MINOR", and the result is that device number instead.
    pub fn st_size_for_content(self, text: &[u8]) -> u64 {
        match self {
            Self::CharDevice | Self::BlockDevice => parse_device_number(text).map_or(0, u64::from),
            _ => text.len() as u64,
        }
    }

    /// Whether `text` is valid content for an inode of this kind. Always false for kinds that don't
    /// keep their content in the inode ([`Self::has_content_in_inode`]).
    pub fn is_valid_content_for_kind(self, text: &[u8]) -> bool {
        match self {
            Self::Symlink => !text.is_empty() && !text.contains(&0),
            Self::Fifo | Self::Socket => text.is_empty(),
            Self::CharDevice | Self::BlockDevice => parse_device_number(text).is_some(),
            Self::File | Self::Directory | Self::HardLink => false,
        }
    }
}

/// Major and minor number of a device, from the 32 bits of Linux and FUSE: 12 bits major, 20 bits
/// minor.
pub const fn device_major_minor(device: u32) -> (u32, u32) {
    ((device >> 8) & 0xfff, (device & 0xff) | ((device >> 12) & 0xf_ff00))
}

/// Formats a device number as "MAJOR:MINOR".
pub fn format_device_number(device: u32) -> Vec<u8> {
    let (major, minor) = device_major_minor(device);
    format!("{major}:{minor}").into_bytes()
}

/// Parses "MAJOR:MINOR" into a device number: the reverse of [`format_device_number`].
pub fn parse_device_number(text: &[u8]) -> Option<u32> {
    let (major, minor) = str::from_utf8(text).ok()?.split_once(':')?;
    let number = |t: &str, max: u32| t.parse().ok().filter(|n: &u32| *n <= max);
    let (major, minor) = (number(major, 0xfff)?, number(minor, 0xf_ffff)?);
    Some((minor & 0xff) | major << 8 | (minor & !0xff) << 12)
}

/// The attributes that `stat` shows, and some that a client needs for its cache.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Attr {
    /// The id of the inode that these attributes describe.
    pub inode: InodeId,
    /// The kind of inode.
    pub kind: FileKind,
    /// Permission bits (07777), without the type.
    pub mode: u32,
    /// The owner's user id.
    pub uid: u32,
    /// The owning group's id.
    pub gid: u32,
    /// Number of names; 0: unlinked but open.
    pub nlink: u32,
    /// The size in bytes; for a symlink, the length of its target. For a device, this field carries
    /// the device number instead ([`parse_device_number`]).
    pub size: u64,
    /// Last access, as a client set it explicitly (reads don't update it).
    pub atime: UnixNanos,
    /// Time of the last change of the content.
    pub mtime: UnixNanos,
    /// Time of the last change of the inode.
    pub ctime: UnixNanos,
    /// The etag that S3 clients see for the file's content.
    pub etag: Etag,
    /// Whether the inode is a directory without a marker object in S3, which exists only because
    /// there are keys below it.
    pub is_dir_without_s3_marker: bool,
    /// The inode's current write generation: the number of the flush to S3 that new writes belong
    /// to. The number shows whether a write came before or after a flush or a truncate.
    pub write_generation: Generation,
    /// Identifies the version of the file's content that S3 has. Data nodes tag cached chunks with
    /// this id.
    pub content_id: ContentId,
    /// A counter that rises each time that another S3 writer replaces the file's object. Handles
    /// that were opened before then get ESTALE.
    pub object_lineage: Lineage,
    /// Whether S3 lacks the inode's latest data, attributes or name. In a client's cache this flag
    /// may be outdated: it keeps the value from when the client fetched the attributes
    /// (docs/change/PROTOCOL.md, R52).
    pub is_dirty: bool,
    /// Whether the inode has extended attributes ([`crate::xattr`]).
    pub has_xattrs: bool,
    /// Whether the inode is in a job's temporary directory, which is deleted when the job ends
    /// (docs/use/JOBS.md).
    pub is_in_job_dir: bool,
    /// The volume that contains the inode. When an existing directory becomes a volume, the inodes
    /// below it are updated in the background, and show their old volume id until then.
    pub volume: VolumeId,
    /// Whether the file has the attribute [`crate::xattr::GAPS_XATTR`].
    #[rkyv(with = Since<3>)]
    pub has_gaps: bool,
}

impl Attr {
    /// Returns attributes with this inode id and kind, and zero in all other fields.
    pub fn blank(inode: InodeId, kind: FileKind) -> Self {
        Self {
            inode,
            kind,
            mode: 0,
            uid: 0,
            gid: 0,
            nlink: 0,
            size: 0,
            atime: UnixNanos(0),
            mtime: UnixNanos(0),
            ctime: UnixNanos(0),
            write_generation: Default::default(),
            content_id: Default::default(),
            object_lineage: Default::default(),
            is_dirty: false,
            has_xattrs: false,
            has_gaps: false,
            is_in_job_dir: false,
            etag: Default::default(),
            is_dir_without_s3_marker: false,
            volume: Default::default(),
        }
    }
}

/// The permission bits, owner and group of an inode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    /// Permission bits.
    pub mode: u32,
    /// The owner's user id.
    pub uid: u32,
    /// The owning group's id.
    pub gid: u32,
}

/// A change of attributes; `None` leaves a field as it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct SetAttr {
    /// Permission bits.
    pub mode: Option<u32>,
    /// The owner's user id.
    pub uid: Option<u32>,
    /// The owning group's id.
    pub gid: Option<u32>,
    /// The new size in bytes, which truncates or extends the file (PROTOCOL R11–R17).
    pub size: Option<u64>,
    /// Access time.
    pub atime: Option<TimeChange>,
    /// Modification time.
    pub mtime: Option<TimeChange>,
}

impl SetAttr {
    /// Returns the permission bits that an inode has after this change. `mode` is the inode's bits
    /// before the change.
    ///
    /// As in Linux, setting the owner or group clears set-user-ID, and also set-group-ID if the
    /// group may execute the file. That doesn't apply to directories, or if the change also sets
    /// new permission bits.
    pub fn mode_after_change(&self, mode: u32, kind: FileKind) -> u32 {
        let owned_anew = self.uid.is_some() || self.gid.is_some();
        match self.mode {
            Some(mode) => mode & 0o7777,
            None if owned_anew && kind != FileKind::Directory => without_setid_bits(mode),
            None => mode,
        }
    }
}

/// Returns the permission bits and group for a new inode. The caller asks for `mode` and `gid`; the
/// parent directory has `dir_mode` and `dir_gid`. As in Linux, if the parent has the set-group-ID
/// bit, the new inode gets the parent's group. A new subdirectory then also gets that bit.
pub fn inherited_mode_and_gid(
    dir_mode: u32,
    dir_gid: u32,
    kind: FileKind,
    mode: u32,
    gid: u32,
) -> (u32, u32) {
    const SET_GID: u32 = 0o2000;
    match (dir_mode & SET_GID, kind) {
        (0, _) => (mode, gid),
        (bit, FileKind::Directory) => (mode | bit, dir_gid),
        _ => (mode, dir_gid),
    }
}

/// Clears the set-user-ID and set-group-ID bits of `mode`. The set-group-ID bit stays if the group
/// may not execute the file, because the bit then means mandatory locking.
pub fn without_setid_bits(mode: u32) -> u32 {
    const SET_UID: u32 = 0o4000;
    const SET_GID: u32 = 0o2000;
    const GROUP_MAY_EXECUTE: u32 = 0o010;
    let gone = if mode & GROUP_MAY_EXECUTE == 0 { SET_UID } else { SET_UID | SET_GID };
    mode & !gone
}

/// The new value of a file's timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum TimeChange {
    /// The current time by the metadata leader's clock.
    Now,
    /// An explicit time that the client chose.
    At(UnixNanos),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_numbers_are_as_linux_has_them() {
        // The same numbers as from glibc's makedev and the kernel's new_encode_dev.
        for (device, text) in
            [(0x0801, "8:1"), (0x0103, "1:3"), (0, "0:0"), (0xffff_ffff, "4095:1048575")]
        {
            assert_eq!(format_device_number(device), text.as_bytes());
            assert_eq!(parse_device_number(text.as_bytes()), Some(device));
        }
        for bad in ["", "1", "1:", ":1", "4096:0", "0:1048576", "1:2:3", "-1:2", "a:b"] {
            assert_eq!(parse_device_number(bad.as_bytes()), None, "{bad}");
        }
        let mut device = 1u32;
        for _ in 0..1000 {
            device = device.wrapping_mul(2_654_435_761).rotate_left(7);
            assert_eq!(parse_device_number(&format_device_number(device)), Some(device));
        }
    }
}
