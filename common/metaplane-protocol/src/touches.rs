//! The names, inodes and handles that each operation touches, in one place. Checks of names,
//! lookups in S3, recalls and caches all use this table, so a new operation is covered everywhere.

use crate::job::RESERVED;
use crate::op::{Op, RENAME_EXCHANGE, Replace, Source};
use ebb_dataplane_protocol::{HandleId, InodeId};

/// A name in a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place<'a> {
    /// The directory.
    pub dir: InodeId,
    /// The name.
    pub name: &'a [u8],
}

fn place(dir: InodeId, name: &[u8]) -> Option<Place<'_>> {
    Some(Place { dir, name })
}

/// Names, inodes and handles that an operation touches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Touches<'a> {
    /// The name that the operation adds. If the name exists, a create opens its file and a rename
    /// replaces it.
    pub adds: Option<Place<'a>>,
    /// Whether an existing file with the name `adds` is deleted.
    pub replaces: bool,
    /// The name that the operation removes.
    pub removes: Option<Place<'a>>,
    /// Whether the operation exchanges the inodes of the names `removes` and `adds`.
    pub exchanges: bool,
    /// The inode in the operation's arguments.
    pub inode: Option<InodeId>,
    /// The handle in the operation's arguments, or the first handle of a list.
    pub handle: Option<HandleId>,
    /// Whether the operation may change attributes of `inode`.
    pub changes: bool,
    /// Whether the file's attributes must be compared with S3 first. The file is `inode`, else the
    /// one with the name `adds`.
    pub opens: bool,
    /// Whether the operation may make a file shorter.
    pub truncates: bool,
    /// Whether the operation makes the metadata grow. If the Raft log is nearly full, such an
    /// operation is refused, unless the name `adds` exists already.
    pub grows: bool,
    /// Whether the operation changes nothing that other sessions see. If its reply was lost
    /// together with the session, the client may repeat it.
    pub is_private: bool,
}

impl<'a> Touches<'a> {
    /// All names that the operation touches.
    pub fn names(&self) -> impl Iterator<Item = Place<'a>> + use<'a> {
        [self.removes, self.adds].into_iter().flatten()
    }

    /// The inodes in the operation's arguments whose attributes it may change.
    pub fn changed(&self) -> impl Iterator<Item = InodeId> + use<'a> {
        self.names().map(|place| place.dir).chain(self.inode.filter(|_| self.changes))
    }

    /// The name whose inode may be deleted, because the name is removed or replaced.
    pub fn ends(&self) -> Option<Place<'a>> {
        let replaced = self.adds.filter(|_| self.replaces || self.removes.is_some());
        replaced.or(self.removes).filter(|_| !self.exchanges)
    }

    /// The name of the inode that the operation creates.
    pub fn makes(&self) -> Option<Place<'a>> {
        self.adds.filter(|_| self.inode.is_none() && self.removes.is_none())
    }

    /// Whether the operation moves a name.
    pub fn is_rename(&self) -> bool {
        self.removes.is_some() && self.adds.is_some()
    }
}

impl Op {
    /// The names, inodes and handles that the operation touches.
    pub fn touches(&self) -> Touches<'_> {
        let none = Touches::default();
        match self {
            Self::Create { parent, name, exclusive, open, .. } => Touches {
                adds: place(*parent, name),
                opens: !exclusive,
                truncates: open.truncate,
                grows: true,
                ..none
            },
            Self::Mkdir { parent, name, .. }
            | Self::Imply { parent, name, .. }
            | Self::Mknod { parent, name, .. } => {
                Touches { adds: place(*parent, name), grows: true, ..none }
            }
            Self::Link { inode, parent, name } => Touches {
                adds: place(*parent, name),
                inode: Some(*inode),
                changes: true,
                opens: true,
                grows: true,
                ..none
            },
            Self::Unlink { parent, name }
            | Self::Rmdir { parent, name }
            | Self::Delete { parent, name, .. } => {
                Touches { removes: place(*parent, name), ..none }
            }
            Self::Rename { parent, name, new_parent, new_name, flags } => Touches {
                removes: place(*parent, name),
                adds: place(*new_parent, new_name),
                exchanges: flags & RENAME_EXCHANGE != 0,
                ..none
            },
            Self::Publish(p) => Touches {
                adds: place(p.parent, &p.name),
                replaces: p.replace != Replace::Nothing,
                inode: match &p.source {
                    Source::InlineData(_) => None,
                    Source::Reserved { commit, .. } => Some(commit.inode),
                },
                changes: self.inline_data().is_none(),
                grows: true,
                ..none
            },
            // A batch lists no names here, because the checks for its changes were made when its
            // directories were delegated.
            Self::Batch(_) => none,
            Self::Open { inode, open } => Touches {
                inode: Some(*inode),
                changes: open.write || open.truncate,
                opens: true,
                truncates: open.truncate,
                is_private: !open.truncate,
                ..none
            },
            Self::Append { inode, handle } => Touches {
                inode: Some(*inode),
                handle: *handle,
                changes: handle.is_none(),
                opens: handle.is_none(),
                is_private: true,
                ..none
            },
            Self::SetAttr { inode, set } => Touches {
                inode: Some(*inode),
                changes: true,
                truncates: set.size.is_some(),
                ..none
            },
            Self::Extend { inode, .. } => Touches { inode: Some(*inode), changes: true, ..none },
            Self::SetXattr { inode, value, .. } => {
                Touches { inode: Some(*inode), changes: true, grows: value.is_some(), ..none }
            }
            Self::Commit(commit) => Touches { inode: Some(commit.inode), changes: true, ..none },
            Self::Regrant { handle, .. } => {
                Touches { handle: Some(*handle), is_private: true, ..none }
            }
            Self::Release { handles } => {
                Touches { handle: handles.first().copied(), is_private: true, ..none }
            }
            Self::Lock { inode, .. } | Self::ReleaseLocks { inode, .. } => {
                Touches { inode: Some(*inode), is_private: true, ..none }
            }
            Self::Reserve { .. } => Touches { grows: true, is_private: true, ..none },
            Self::Cancel { .. } => Touches { is_private: true, ..none },
            // With `hold_ms` 0 the operation is safe to repeat in a new session, because a job from
            // the first attempt ended with the old session.
            Self::BeginJob { hold_ms, .. } => Touches {
                adds: place(InodeId::ROOT, RESERVED),
                grows: true,
                is_private: *hold_ms == 0,
                ..none
            },
            Self::HoldJob { .. } | Self::EndJob { .. } => Touches { is_private: true, ..none },
        }
    }
}
