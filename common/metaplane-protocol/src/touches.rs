//! The names, inodes and handles that each operation touches, in one place. Checks of names,
//! lookups in S3, recalls and caches all use this table, so a new operation is covered everywhere.

use crate::job::RESERVED_DIR_NAME;
use crate::op::{Op, RENAME_EXCHANGE, Replace, Source};
use ebb_dataplane_protocol::{HandleId, InodeId};

/// A name in a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NameInDir<'a> {
    /// The directory.
    pub dir: InodeId,
    /// The name.
    pub name: &'a [u8],
}

fn place(dir: InodeId, name: &[u8]) -> Option<NameInDir<'_>> {
    Some(NameInDir { dir, name })
}

/// Names, inodes and handles that an operation touches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Touches<'a> {
    /// The name that the operation adds. If the name exists, a create opens its file and a rename
    /// replaces it.
    pub added_name: Option<NameInDir<'a>>,
    /// Whether an existing file with the name `added_name` is deleted.
    pub replaces_file: bool,
    /// The name that the operation removes.
    pub removed_name: Option<NameInDir<'a>>,
    /// Whether the operation exchanges the inodes of the names `removed_name` and `added_name`.
    pub exchanges_names: bool,
    /// The inode in the operation's arguments.
    pub inode: Option<InodeId>,
    /// The handle in the operation's arguments, or the first handle of a list.
    pub handle: Option<HandleId>,
    /// Whether the operation may change attributes of `inode`.
    pub changes_attrs: bool,
    /// Whether the file's attributes must be compared with S3 first. The file is `inode`, else the
    /// one with the name `added_name`.
    pub needs_s3_check: bool,
    /// Whether the operation may make a file shorter.
    pub truncates: bool,
    /// Whether the operation makes the metadata grow. If the Raft log is nearly full, such an
    /// operation is refused, unless the name `added_name` exists already.
    pub grows_metadata: bool,
    /// Whether the operation changes nothing that other sessions see. If its reply was lost
    /// together with the session, the client may repeat it.
    pub is_invisible_to_others: bool,
}

impl<'a> Touches<'a> {
    /// All names that the operation touches.
    pub fn names(&self) -> impl Iterator<Item = NameInDir<'a>> + use<'a> {
        [self.removed_name, self.added_name].into_iter().flatten()
    }

    /// The inodes in the operation's arguments whose attributes it may change.
    pub fn changed_inodes(&self) -> impl Iterator<Item = InodeId> + use<'a> {
        self.names().map(|place| place.dir).chain(self.inode.filter(|_| self.changes_attrs))
    }

    /// The name whose inode may be deleted, because the name is removed or replaced.
    pub fn unlinked_name(&self) -> Option<NameInDir<'a>> {
        let replaced =
            self.added_name.filter(|_| self.replaces_file || self.removed_name.is_some());
        replaced.or(self.removed_name).filter(|_| !self.exchanges_names)
    }

    /// The name of the inode that the operation creates.
    pub fn created_name(&self) -> Option<NameInDir<'a>> {
        self.added_name.filter(|_| self.inode.is_none() && self.removed_name.is_none())
    }

    /// Whether the operation moves a name.
    pub fn is_rename(&self) -> bool {
        self.removed_name.is_some() && self.added_name.is_some()
    }
}

impl Op {
    /// The names, inodes and handles that the operation touches.
    pub fn touches(&self) -> Touches<'_> {
        let none = Touches::default();
        match self {
            Self::Create { parent, name, exclusive, open, .. } => Touches {
                added_name: place(*parent, name),
                needs_s3_check: !exclusive,
                truncates: open.truncate,
                grows_metadata: true,
                ..none
            },
            Self::Mkdir { parent, name, .. }
            | Self::MkdirWithoutMarker { parent, name, .. }
            | Self::Mknod { parent, name, .. } => {
                Touches { added_name: place(*parent, name), grows_metadata: true, ..none }
            }
            Self::Link { inode, parent, name } => Touches {
                added_name: place(*parent, name),
                inode: Some(*inode),
                changes_attrs: true,
                needs_s3_check: true,
                grows_metadata: true,
                ..none
            },
            Self::Unlink { parent, name }
            | Self::Rmdir { parent, name }
            | Self::Delete { parent, name, .. } => {
                Touches { removed_name: place(*parent, name), ..none }
            }
            Self::Rename { parent, name, new_parent, new_name, flags } => Touches {
                removed_name: place(*parent, name),
                added_name: place(*new_parent, new_name),
                exchanges_names: flags & RENAME_EXCHANGE != 0,
                ..none
            },
            Self::Publish(p) => Touches {
                added_name: place(p.parent, &p.name),
                replaces_file: p.replace != Replace::Nothing,
                inode: match &p.source {
                    Source::InlineData(_) => None,
                    Source::Reserved { commit, .. } => Some(commit.inode),
                },
                changes_attrs: self.inline_data().is_none(),
                grows_metadata: true,
                ..none
            },
            // A batch lists no names here, because the checks for its changes were made when its
            // directories were delegated.
            Self::Batch(_) => none,
            Self::Open { inode, open } => Touches {
                inode: Some(*inode),
                changes_attrs: open.write || open.truncate,
                needs_s3_check: true,
                truncates: open.truncate,
                is_invisible_to_others: !open.truncate,
                ..none
            },
            Self::Append { inode, handle } => Touches {
                inode: Some(*inode),
                handle: *handle,
                changes_attrs: handle.is_none(),
                needs_s3_check: handle.is_none(),
                is_invisible_to_others: true,
                ..none
            },
            Self::SetAttr { inode, set } => Touches {
                inode: Some(*inode),
                changes_attrs: true,
                truncates: set.size.is_some(),
                ..none
            },
            Self::Extend { inode, .. } => {
                Touches { inode: Some(*inode), changes_attrs: true, ..none }
            }
            Self::SetXattr { inode, value, .. } => Touches {
                inode: Some(*inode),
                changes_attrs: true,
                grows_metadata: value.is_some(),
                ..none
            },
            Self::Commit(commit) => {
                Touches { inode: Some(commit.inode), changes_attrs: true, ..none }
            }
            Self::Regrant { handle, .. } => {
                Touches { handle: Some(*handle), is_invisible_to_others: true, ..none }
            }
            Self::Release { handles } => {
                Touches { handle: handles.first().copied(), is_invisible_to_others: true, ..none }
            }
            Self::Lock { inode, .. } | Self::ReleaseLocks { inode, .. } => {
                Touches { inode: Some(*inode), is_invisible_to_others: true, ..none }
            }
            Self::CreateTmpfile { .. } => {
                Touches { grows_metadata: true, is_invisible_to_others: true, ..none }
            }
            Self::Cancel { .. } => Touches { is_invisible_to_others: true, ..none },
            // With `hold_ms` 0 the operation is safe to repeat in a new session, because a job from
            // the first attempt ended with the old session.
            Self::BeginJob { hold_ms, .. } => Touches {
                added_name: place(InodeId::ROOT, RESERVED_DIR_NAME),
                grows_metadata: true,
                is_invisible_to_others: *hold_ms == 0,
                ..none
            },
            Self::HoldJob { .. } | Self::EndJob { .. } => {
                Touches { is_invisible_to_others: true, ..none }
            }
        }
    }
}
